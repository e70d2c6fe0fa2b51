//! Records and counters of discarded and dead-lettered messages, and of cancelled consumers.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strum::VariantArray;

use crate::cancel::CancelReason;
use crate::flow::FlowReason;
use crate::message::Message;
use crate::time::{Millis, Timestamp};

/// Why the broker discarded a message.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    strum::IntoStaticStr,
    VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum DiscardReason {
    /// Rejected by a consumer, in a queue without a dead letter exchange.
    Rejected,
    /// TTL exceeded, in a queue without a dead letter exchange.
    Expired,
    /// Dropped by `drop-head`, in a queue without a dead letter exchange.
    #[strum(serialize = "maxlen")]
    MaxLen,
    /// Delivery limit exceeded, in a queue without a dead letter exchange.
    DeliveryLimit,
    /// Published without `mandatory` and routed to no queue.
    Unroutable,
    /// Refused by a full queue (`reject-publish`); nacked in confirm mode.
    PublishRefused,
    /// Published to a queue that did not respond, so possibly not enqueued; nacked in confirm mode.
    QueueUnavailable,
    /// Removed by a purge.
    Purged,
    /// In a queue, or on its way there, when the queue was deleted or expired.
    QueueDeleted,
    /// Damaged on disk, with no intact replica.
    Unreadable,
    /// Assigned to a `no_ack` consumer that left before the body was read from disk, or due for a
    /// redelivery to an MQTT client with QoS 0.
    ConsumerGone,
    /// A direct reply that could not be handed to its requester.
    DirectReply,
    /// A dead letter that was routed to no queue.
    DeadLetterUnroutable,
    /// A dead letter whose only targets would form a cycle.
    DeadLetterCycle,
    /// A dead letter refused by a full target queue.
    DeadLetterRefused,
    /// A delayed message that was routed to no queue when it was due.
    DelayedUnroutable,
    /// A delayed message that was cancelled or replaced.
    DelayedCancelled,
    /// Published to a deduplicating queue that already had its key; acked in confirm mode.
    Duplicate,
    /// Removed from a stream before a consumer read it; counted for each such consumer.
    StreamRetention,
    /// Published with MQTT QoS 0 and routed to a session without a connection; counted for each.
    SessionOffline,
    /// Routed to an exclusive or transient queue on an unreachable node; acked in confirm mode.
    TemporaryQueueSkipped,
    /// Nacked, because the node was cut off from the majority for `quorum_queue.publish_timeout`.
    NoMajority,
    /// Nacked for lack of memory or disk space, as the `shortage-action` of its queue demands.
    Shortage,
    /// Published with `mandatory` and routed to no queue, and therefore returned to its publisher.
    Returned,
    /// Deleted by an operator, who selected it by its ID or its group.
    Deleted,
    /// Refused by a permission, when it was published or was to be sent to an MQTT client.
    AccessRefused,
    /// Queued for an MQTT subscription that has ended since.
    Unsubscribed,
    /// Queued for an MQTT client, with a routing key that is not a valid topic.
    InvalidTopic,
    /// Larger than the Maximum Packet Size of an MQTT client.
    PacketTooLarge,
}

impl DiscardReason {
    pub const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.first_chunk().unwrap();

    /// The reasons for which a queue dead-letters, in the order of the queue state machine.
    pub const DEAD_LETTERED: [Self; 4] =
        [Self::Rejected, Self::Expired, Self::MaxLen, Self::DeliveryLimit];

    /// The value of the `reason` label.
    pub fn label(self) -> &'static str {
        self.into()
    }
}

/// The queue or exchange that has discarded a message, by its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Source<Name> {
    Queue(Name),
    Exchange(Name),
}

impl<Name> Source<Name> {
    pub fn name(&self) -> &Name {
        let (Self::Queue(name) | Self::Exchange(name)) = self;
        name
    }

    pub fn map<Other>(self, convert: impl FnOnce(Name) -> Other) -> Source<Other> {
        match self {
            Self::Queue(name) => Source::Queue(convert(name)),
            Self::Exchange(name) => Source::Exchange(convert(name)),
        }
    }
}

/// The discards of one source for one reason that a node remembers. Times are in cluster time.
#[derive(Debug, Clone)]
pub struct DiscardSeries {
    pub vhost: Arc<str>,
    pub source: Source<Arc<str>>,
    pub reason: DiscardReason,
    /// Whether the source is a temporary or internal queue. Read permission would not let a user
    /// consume from an exclusive or internal one.
    pub is_private: bool,
    /// The exact number of discards since `first_at`.
    pub count: u64,
    pub first_at: Timestamp,
    pub last_at: Timestamp,
    /// The discards since the last [`Self::RUN_GAP`], and the time of the first of them.
    pub run_count: u64,
    pub run_started_at: Timestamp,
    /// A sample of the messages, oldest first.
    pub messages: VecDeque<DiscardedMessage>,
}

impl DiscardSeries {
    /// A pause of this length ends a run of discards.
    pub const RUN_GAP: Millis = Millis(600_000);

    /// Creates a series without discards.
    pub fn new(
        vhost: Arc<str>,
        source: Source<Arc<str>>,
        reason: DiscardReason,
        now: Timestamp,
    ) -> Self {
        Self {
            vhost,
            source,
            reason,
            is_private: false,
            count: 0,
            first_at: now,
            last_at: now,
            run_count: 0,
            run_started_at: now,
            messages: VecDeque::new(),
        }
    }
}

/// What a node remembers of a discarded message.
#[derive(Debug, Clone)]
pub struct DiscardedMessage {
    pub at: Timestamp,
    pub body_bytes: u64,
    /// Known only if the message was discarded before it reached a queue.
    pub publisher: Option<Publisher>,
    /// Has no body, and no headers if they were large.
    pub message: Message,
}

/// The client that has published a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publisher {
    pub user: String,
    /// The authentication backend that defines the user; `None` for an internal user.
    pub user_backend: Option<String>,
    /// The name of the connection.
    pub connection: String,
}

/// The type and dead-letter strategy of a source queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
pub enum DeadLetterSource {
    /// A classic queue without a dead letter exchange.
    ClassicDisabled,
    /// A classic queue with a dead letter exchange.
    ClassicAtMostOnce,
    /// A quorum queue without a dead letter exchange.
    QuorumDisabled,
    /// A quorum queue with the default strategy.
    QuorumAtMostOnce,
    /// A quorum queue with the at-least-once strategy.
    QuorumAtLeastOnce,
}

impl DeadLetterSource {
    pub const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.first_chunk().unwrap();

    /// The metric labels used by RabbitMQ.
    pub fn labels(self) -> Vec<(&'static str, &'static str)> {
        let (queue_type, strategy) = match self {
            Self::ClassicDisabled => ("rabbit_classic_queue", "disabled"),
            Self::ClassicAtMostOnce => ("rabbit_classic_queue", "at_most_once"),
            Self::QuorumDisabled => ("rabbit_quorum_queue", "disabled"),
            Self::QuorumAtMostOnce => ("rabbit_quorum_queue", "at_most_once"),
            Self::QuorumAtLeastOnce => ("rabbit_quorum_queue", "at_least_once"),
        };
        vec![("queue_type", queue_type), ("dead_letter_strategy", strategy)]
    }
}

/// Counts since the node started. One node counts each message, so the nodes' counts can be summed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiscardCounters {
    /// Indexed by [`DiscardReason`].
    pub discarded: [u64; DiscardReason::ALL.len()],
    /// Indexed by [`DeadLetterSource`], then like [`DiscardReason::DEAD_LETTERED`].
    pub dead_lettered: [[u64; 4]; DeadLetterSource::ALL.len()],
    /// At-least-once dead letters confirmed by all their targets.
    pub confirmed: u64,
    /// Consumers that the broker has cancelled, indexed by [`CancelReason`].
    pub cancelled_consumers: [u64; CancelReason::ALL.len()],
    /// Waits and nacks, indexed by [`FlowAction`](crate::flow::FlowAction), then by [`FlowReason`].
    pub held: [[u64; FlowReason::ALL.len()]; 2],
}
