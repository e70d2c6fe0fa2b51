//! Commands of the queue state machine and their replies.

use std::collections::BTreeSet;

use model::id::{ConsumerId, Seq};
use model::job::DeliveryNote;
use model::scheduling::GroupId;
use model::time::Millis;
use serde::{Deserialize, Serialize};

use crate::effect::DeadLetterReason;
use crate::settings::Settings;

/// An input to the state machine. The reply is [`Reply::Done`] unless stated otherwise.
///
/// The effects of any command also include expiries and deliveries that have become due or
/// possible.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Adds a message. Replies [`Reply::Enqueued`], [`Reply::Rejected`] or [`Reply::Duplicate`].
    ///
    /// The effects of the same command may already deliver, expire or drop an enqueued message.
    Enqueue(NewMessage),
    /// Like `Enqueue`, but drops or dead-letters the message, as a length limit does, if 100,000
    /// messages or 16 MiB of bodies are ready. Other messages are never dropped to make room.
    EnqueueExpendable(NewMessage),
    /// Like `Enqueue`, but treats every length limit as `reject-publish`, so that no message is
    /// dropped or dead-lettered for this one.
    EnqueueIfRoom(NewMessage),
    /// Like `EnqueueIfRoom`, for a message that has been in the queue before. It precedes the other
    /// messages of its group.
    EnqueueReplayed(NewMessage),
    /// Adds a consumer, or replies [`Reply::ExclusiveUse`]. No-op if the consumer ID exists.
    Consume(Subscription),
    /// Cancels a consumer. Its messages stay unsettled and can still be settled under its ID. No-op
    /// if the consumer is unknown.
    Cancel { consumer: ConsumerId },
    /// Handles the loss of a channel, connection or node. All its consumers are removed and all its
    /// messages requeued before anything is redelivered.
    Detach(Box<Detach>),
    /// Restricts a consumer to the deliveries that [`Command::Grant`] allows, overriding its
    /// prefetch. It keeps its unsettled messages. No-op if the consumer is unknown.
    RequireGrants { consumer: ConsumerId },
    /// Allows a consumer that requires grants to take `count` messages. Slots that cannot be used
    /// immediately are returned by `Effect::GrantUnused`, unless the consumer has link credit.
    Grant { consumer: ConsumerId, count: u32 },
    /// Returns the link credit of a consumer by `Effect::GrantUnused`. With `drain`, it is first used for
    /// the messages that are available.
    Reclaim { consumer: ConsumerId, drain: bool },
    /// Reports deliveries that were passed to the client's socket, freeing their share of the
    /// consumer's window. No-op if the consumer is unknown.
    Sent {
        consumer: ConsumerId,
        messages: u32,
        /// Total body size.
        bytes: u64,
    },
    /// Answers an `Effect::CreditRequest`. No-op if the request is no longer open.
    Credit {
        consumer: ConsumerId,
        /// Identifies the request.
        last: Seq,
    },
    /// Delivers up to `count` messages beyond the prefetch of a consumer, which its node holds back,
    /// until `Effect::Recall` or [`Command::TakeBack`].
    RunAhead { consumer: ConsumerId, count: u16 },
    /// Ends [`Command::RunAhead`]. The deliveries outside the inclusive ranges `seen` have not reached
    /// the consumer, and become ready again unchanged, or are repeated if its prefetch has room for
    /// them. Replies [`Reply::Count`] with their number.
    TakeBack { consumer: ConsumerId, seen: Vec<(Seq, Seq)> },
    /// Recalls the messages that a consumer holds ahead, and replies [`Reply::Recalling`] until they
    /// are back or overdue. It must precede [`Command::Get`], [`Command::Purge`] and
    /// [`Command::Delete`], because only the consumer's node knows which are still ready.
    Recall,
    /// `basic.get`. Replies [`Reply::GetOk`], [`Reply::Empty`] or [`Reply::SingleActiveConsumer`].
    /// Unless `no_ack` is set, the message must be settled with `consumer: None`.
    Get {
        /// Settles the message on delivery. The same command emits its `Effect::Release`, so read
        /// the body before performing the effects.
        no_ack: bool,
    },
    /// Holds a ready message, wherever it is in the queue, while it is copied to another queue.
    /// Replies [`Reply::Acquired`], or [`Reply::Empty`] if the message is not ready or has expired.
    ///
    /// The message counts as unsettled, but this is not a delivery: [`Command::Settle`] ignores it,
    /// and [`Command::Detach`] puts it back unchanged.
    Acquire { seq: Seq },
    /// Releases an acquired message. No-op for any other message.
    RemoveAcquired { seq: Seq },
    /// Removes a ready or delayed message, like a purge. Replies [`Reply::Count`] with 1, or with 0
    /// for any other message.
    DeleteMessage { seq: Seq },
    /// Makes a parked message ready, without its failures. Replies like `DeleteMessage`.
    RetryParked { seq: Seq },
    /// Removes a parked message, as a dead letter if the queue has a dead letter exchange. Replies like
    /// `DeleteMessage`.
    SkipParked { seq: Seq },
    /// Records facts about unsettled messages.
    Note(Vec<DeliveryNote>),
    /// Settles a range of messages. Messages that the holder does not hold are skipped, since
    /// sessions validate delivery tags themselves.
    Settle {
        /// The holder, or `None` for messages fetched by [`Command::Get`].
        consumer: Option<ConsumerId>,
        first: Seq,
        /// Inclusive end of the range. All of the holder's messages in the range are settled in
        /// ascending order, so callers may only merge consecutive sequence numbers.
        last: Seq,
        outcome: Outcome,
        /// Another settlement for the same client action follows immediately. Dispatch, expiry and
        /// length limits are deferred until the last settlement, so that messages requeued in
        /// several ranges are redelivered in order.
        more: bool,
    },
    /// Releases a pending dead letter that was forwarded or dropped. No-op if it is unknown.
    AckDeadLetter { seq: Seq },
    /// Removes ready and delayed messages and pending dead letters. Replies [`Reply::Count`], which
    /// excludes the dead letters: only the driver knows which of them were already forwarded.
    Purge,
    /// Deletes the queue. Replies [`Reply::NotEmpty`] or [`Reply::InUse`] (checked in this order),
    /// or [`Reply::Count`] on success.
    ///
    /// Removes all messages and consumers without emitting releases, because the driver drops the
    /// whole stream. Pending dead letters remain so that the driver can finish forwarding them.
    Delete {
        /// Refuse if there are consumers.
        if_unused: bool,
        /// Refuse if there are messages in any state, except for this many unsettled ones.
        if_empty: Option<u64>,
    },
    /// Replaces the effective arguments.
    Configure(Settings),
    /// Restarts the `x-expires` idle period after a redeclaration.
    Touch,
    /// Runs the timers. Due at `Queue::next_deadline`.
    Tick,
}

/// How long a node keeps the consumers of an expiring queue that it cannot reach.
pub const MAX_CUT_OFF_TIME: Millis = Millis(60_000);
/// Adds the time that a node needs to notice that it is cut off, and to close connections.
pub const NODE_LOSS_GRACE: Millis = Millis(MAX_CUT_OFF_TIME.0 + 30_000);

/// The consumers to remove and the messages to requeue in one step. Unknown entries are ignored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Detach {
    /// The consumers, including cancelled ones that still hold messages.
    pub consumers: BTreeSet<ConsumerId>,
    /// Unsettled messages that were fetched by [`Command::Get`].
    pub gets: BTreeSet<Seq>,
    /// Messages that a move holds by [`Command::Acquire`]. They are put back unchanged.
    pub acquired: BTreeSet<Seq>,
    /// Whether the deliveries may count as failed: true if the client went away, false if its node was
    /// lost or the broker cancelled the consumer. If false, the next consumer may be about to
    /// detach as well, so a quorum queue also sorts its requeued messages back into queue order.
    pub failed: bool,
}

/// A message to enqueue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewMessage {
    /// Must be higher than every earlier sequence number of this queue.
    pub seq: Seq,
    /// Body size.
    pub bytes: u32,
    /// Size of the encoded properties.
    pub properties_bytes: usize,
    /// The `priority` property.
    pub priority: Option<u8>,
    /// The `expiration` property.
    pub ttl: Option<Millis>,
    /// The hash of the group key. Ignored unless the queue has groups.
    pub group: Option<GroupId>,
    /// Set for a message from a backup. Like a requeued message, it is never refused, and `ttl` is
    /// its remaining TTL regardless of the queue's TTL.
    pub restored: Option<RestoredState>,
}

/// The state that a message had in its queue when it was backed up.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredState {
    pub delivered: bool,
    /// Number of failed deliveries.
    pub delivery_count: u32,
    /// Set for a pending dead letter.
    pub dead_letter_reason: Option<DeadLetterReason>,
}

/// A consumer's ID and options.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the fields are a stored format")]
pub struct Subscription {
    /// IDs must not be reused.
    pub consumer: ConsumerId,
    /// Maximum number of unsettled messages, or 0 for no limit. Ignored with `no_ack` or
    /// `requires_grants`.
    pub prefetch: u16,
    /// Deliver only as [`Command::Grant`] allows (see also [`Command::RequireGrants`]). Ignored
    /// with `no_ack`.
    pub requires_grants: bool,
    /// Deliver only as [`Command::Grant`] allows, and keep grants until [`Command::Reclaim`]. Snapshots
    /// store this with the credit.
    #[serde(skip)]
    pub has_link_credit: bool,
    /// Settle messages on delivery.
    pub no_ack: bool,
    /// No other consumer may use the queue.
    pub exclusive: bool,
    /// Consumers of a higher priority are served first while they can take messages.
    pub priority: i32,
    /// Maximum time a message may stay unsettled (`x-consumer-timeout`). `None` uses the queue's
    /// setting.
    pub timeout: Option<Millis>,
    /// The consumer is paused while deliveries not yet reported by [`Command::Sent`] total at least
    /// this size. Each counts as its body plus [`Subscription::DELIVERY_OVERHEAD`]. 0 means no
    /// limit.
    pub window_bytes: u32,
    /// Base credit: the bytes that may be delivered and not yet [`Command::Sent`] without a
    /// [`Command::Credit`]. Needs a window. 0: no limit, and no assignment beyond the window.
    pub credit_bytes: u32,
}

impl Subscription {
    /// Bytes charged to the window per delivery, so that empty bodies are limited too.
    pub const DELIVERY_OVERHEAD: u32 = 64;

    /// Creates a subscription with priority 0, manual settlement and no limits.
    #[must_use]
    pub fn new(consumer: ConsumerId) -> Self {
        Self {
            consumer,
            prefetch: 0,
            requires_grants: false,
            has_link_credit: false,
            no_ack: false,
            exclusive: false,
            priority: 0,
            timeout: None,
            window_bytes: 0,
            credit_bytes: 0,
        }
    }
}

/// The outcome of a settlement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Acknowledge and remove the message.
    Accept,
    /// Requeue without counting a failed delivery.
    Return,
    /// Requeue and count a failed delivery.
    Retry,
    /// Like `Retry` if retries have a multiplier, and otherwise like `Return`.
    Nack,
    /// Drop the message, or dead-letter it as rejected.
    Discard,
    /// Requeue after the loss of a channel or connection. Counts as a failed delivery.
    Lost,
    /// Remove a message whose body cannot be read.
    Unreadable,
    /// Requeue as the worker says. Without a `delay`, the back-off of the queue applies.
    Reschedule { is_failure: bool, delay: Option<Millis> },
    /// Like `Discard`, but the message is parked or set aside instead of dropped.
    GiveUp,
}

/// The result of a [`Command`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    Done,
    Enqueued,
    /// The queue or the message's group is full, and the publisher must be nacked. With
    /// `reject-publish-dlx` the message becomes a pending dead letter; otherwise it is not stored
    /// and no `Effect::Release` follows.
    Rejected,
    /// The sequence number is not higher than the last one enqueued. Nothing changed.
    Duplicate,
    /// The subscription is refused because exclusive use is in effect or cannot be granted.
    ExclusiveUse,
    /// The message fetched by `basic.get`.
    GetOk {
        seq: Seq,
        redelivered: bool,
        /// Number of earlier failed deliveries.
        delivery_count: u32,
        /// Number of messages that are still ready.
        remaining: u64,
    },
    /// The message is held until it is removed or detached.
    Acquired,
    /// No message may be delivered by `basic.get`, or the message cannot be acquired.
    Empty,
    /// `basic.get` is refused on a quorum queue with `x-single-active-consumer`.
    SingleActiveConsumer,
    /// Some ready messages are with a consumer that runs ahead.
    Recalling,
    /// Number of ready and delayed messages that were purged or deleted.
    Count(u64),
    /// The queue was not deleted because it has consumers.
    InUse,
    /// The queue was not deleted because it has messages.
    NotEmpty,
}
