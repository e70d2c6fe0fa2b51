//! Counters of discarded and dead-lettered messages, and of cancelled consumers.

use crate::cancel::CancelReason;
use crate::flow::FlowReason;

/// Why the broker discarded a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiscardReason {
    /// Rejected by a consumer, in a queue without a dead letter exchange.
    Rejected,
    /// TTL exceeded, in a queue without a dead letter exchange.
    Expired,
    /// Dropped by `drop-head`, in a queue without a dead letter exchange.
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
    /// Assigned to a `no_ack` consumer that left before the body was read from disk.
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
}

impl DiscardReason {
    pub const ALL: [Self; 23] = [
        Self::Rejected,
        Self::Expired,
        Self::MaxLen,
        Self::DeliveryLimit,
        Self::Unroutable,
        Self::PublishRefused,
        Self::QueueUnavailable,
        Self::Purged,
        Self::QueueDeleted,
        Self::Unreadable,
        Self::ConsumerGone,
        Self::DirectReply,
        Self::DeadLetterUnroutable,
        Self::DeadLetterCycle,
        Self::DeadLetterRefused,
        Self::DelayedUnroutable,
        Self::DelayedCancelled,
        Self::Duplicate,
        Self::StreamRetention,
        Self::SessionOffline,
        Self::TemporaryQueueSkipped,
        Self::NoMajority,
        Self::Shortage,
    ];

    /// The reasons for which a queue dead-letters, in the order of the queue state machine.
    pub const DEAD_LETTERED: [Self; 4] =
        [Self::Rejected, Self::Expired, Self::MaxLen, Self::DeliveryLimit];

    /// The value of the `reason` label.
    pub fn label(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::Expired => "expired",
            Self::MaxLen => "maxlen",
            Self::DeliveryLimit => "delivery_limit",
            Self::Unroutable => "unroutable",
            Self::PublishRefused => "publish_refused",
            Self::QueueUnavailable => "queue_unavailable",
            Self::Purged => "purged",
            Self::QueueDeleted => "queue_deleted",
            Self::Unreadable => "unreadable",
            Self::ConsumerGone => "consumer_gone",
            Self::DirectReply => "direct_reply",
            Self::DeadLetterUnroutable => "dead_letter_unroutable",
            Self::DeadLetterCycle => "dead_letter_cycle",
            Self::DeadLetterRefused => "dead_letter_refused",
            Self::DelayedUnroutable => "delayed_unroutable",
            Self::DelayedCancelled => "delayed_cancelled",
            Self::Duplicate => "duplicate",
            Self::StreamRetention => "stream_retention",
            Self::SessionOffline => "session_offline",
            Self::TemporaryQueueSkipped => "temporary_queue_skipped",
            Self::NoMajority => "no_majority",
            Self::Shortage => "shortage",
        }
    }
}

/// The type and dead-letter strategy of a source queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
    pub const ALL: [Self; 5] = [
        Self::ClassicDisabled,
        Self::ClassicAtMostOnce,
        Self::QuorumDisabled,
        Self::QuorumAtMostOnce,
        Self::QuorumAtLeastOnce,
    ];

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
