//! Side effects that the state machine asks its driver to perform.

use model::balance::{Exit, ExitCounts};
use model::discards::DiscardReason;
use model::id::{ConsumerId, Seq};
use serde::{Deserialize, Serialize};

/// An action for the driver. Effects must be performed in order.
///
/// An effect buffer belongs to **one** queue until it is drained, because releases are merged with
/// those of earlier commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Send a message to a consumer. The message is now unsettled, unless the consumer is `no_ack`,
    /// in which case an [`Effect::Release`] follows.
    Deliver {
        consumer: ConsumerId,
        seq: Seq,
        redelivered: bool,
        /// Number of earlier failed deliveries (`x-delivery-count`, omitted when 0).
        delivery_count: u32,
    },
    /// Every message in `first..=last` was removed permanently, so its storage can be freed. Ranges
    /// never overlap.
    Release { first: Seq, last: Seq },
    /// Forward a message to the dead letter exchange. It stays in the queue as a pending dead
    /// letter until `Command::AckDeadLetter` or a purge releases it.
    DeadLetter {
        /// After `Reply::Rejected` this may be the rejected message, which must then be stored.
        seq: Seq,
        reason: DeadLetterReason,
    },
    /// A purge removed every pending dead letter: stop forwarding them. Their releases follow.
    DeadLettersPurged,
    /// A message's delivery count changed: persist `Queue::message_meta` before applying the next
    /// command. That returns `None` if the message has since left the queue.
    ///
    /// Emitted only by classic queues with a delivery limit or delayed retries. A Raft group
    /// recovers the count from its log and snapshots instead.
    MetaChanged { seq: Seq },
    /// A message may be delivered, but this consumer needs a grant to receive it. Not repeated until
    /// after the next grant.
    Demand { consumer: ConsumerId },
    /// Messages assigned to this consumer exceed its base credit. Apply `Command::Credit` once
    /// there is memory for them. The request is also closed when `last` is delivered under base
    /// credit or the consumer is cancelled.
    CreditRequest {
        consumer: ConsumerId,
        /// The last message that the request covers.
        last: Seq,
        /// Total size of the covered messages.
        bytes: u64,
    },
    /// The consumer may not run ahead: its node must answer with `Command::TakeBack`.
    Recall { consumer: ConsumerId },
    /// Returns granted slots that could not be used.
    GrantUnused { consumer: ConsumerId, count: u32 },
    /// Whether a consumer with link credit is the single active consumer. May be repeated.
    Activity { consumer: ConsumerId, is_active: bool },
    /// The consumer was cancelled because the queue was deleted.
    ConsumerCancelled { consumer: ConsumerId },
    /// The consumer timeout elapsed: cancel the consumer or close its channel.
    ///
    /// A classic queue has requeued all of the consumer's messages. A quorum queue has requeued
    /// only the overdue ones, and may emit this effect again for the rest. The consumer receives
    /// nothing until it has settled the requeued messages; those settlements have no other effect.
    TimedOut {
        consumer: ConsumerId,
        /// Number of requeued messages.
        returned: u64,
    },
    /// The queue was idle for `x-expires`: delete it. Emitted once per idle period.
    Expired,
    /// The last consumer of an auto-delete queue is gone: delete it.
    LastConsumerGone,
}

/// The messages that have been discarded or dead-lettered since the last `Queue::take_removals`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Removals {
    pub counts: ExitCounts,
    /// The first [`Self::MAX_LISTED`] of the discarded ones, with their `MessageMeta::size`.
    pub discarded: Vec<(Seq, u64, Exit)>,
    /// `discarded` omits the messages with this exit.
    pub(crate) unlisted: Option<Exit>,
}

impl Removals {
    pub const MAX_LISTED: usize = 1000;
}

/// The reason a message is dead-lettered or dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum DeadLetterReason {
    /// A consumer rejected the message without requeueing it.
    Rejected = 0,
    /// The TTL elapsed.
    Expired = 1,
    /// A length limit was reached.
    #[strum(serialize = "maxlen")]
    MaxLen = 2,
    /// The delivery limit was exceeded.
    DeliveryLimit = 3,
}

impl DeadLetterReason {
    /// Every reason, by its number, which is part of stored formats.
    pub const ALL: [Self; 4] = [Self::Rejected, Self::Expired, Self::MaxLen, Self::DeliveryLimit];

    /// How a message leaves its queue without and with a dead letter exchange.
    pub fn exits(self) -> [Exit; 2] {
        match self {
            Self::Rejected => [Exit::Rejected, Exit::DeadLetteredRejected],
            Self::Expired => [Exit::Expired, Exit::DeadLetteredExpired],
            Self::MaxLen => [Exit::MaxLen, Exit::DeadLetteredMaxLen],
            Self::DeliveryLimit => [Exit::DeliveryLimit, Exit::DeadLetteredDeliveryLimit],
        }
    }

    /// Why a dead letter that reaches no queue is discarded.
    pub fn discard_reason(self) -> DiscardReason {
        match self {
            Self::Rejected => DiscardReason::Rejected,
            Self::Expired => DiscardReason::Expired,
            Self::MaxLen => DiscardReason::MaxLen,
            Self::DeliveryLimit => DiscardReason::DeliveryLimit,
        }
    }

    /// The `reason` value in the `x-death` header.
    pub fn name(self) -> &'static str {
        self.into()
    }
}
