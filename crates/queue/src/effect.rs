//! What the driver has to do.

use model::id::{ConsumerId, Seq};

/// One thing that the driver owes, in the order in which they stand.
///
/// The buffer belongs to **one** queue until it is drained: releases are merged with those that
/// earlier commands left in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Send this message to this consumer. Unless the consumer is `no_ack` it holds the message
    /// from now on; if it is, a [`Effect::Release`] follows.
    Deliver {
        /// To whom.
        consumer: ConsumerId,
        /// Which message.
        seq: Seq,
        /// It was handed out before.
        redelivered: bool,
        /// How often it failed before (`x-delivery-count`, left out when 0).
        delivery_count: u32,
    },
    /// The messages from `first` to `last` are gone for good: accepted, purged, or dropped without
    /// a dead letter exchange. Every position in the range is gone; ranges never overlap.
    Release {
        /// The first message.
        first: Seq,
        /// The last message.
        last: Seq,
    },
    /// Forward this message to the dead letter exchange. It stays in the queue as a pending dead
    /// letter until `Command::Bury` or a purge releases it.
    DeadLetter {
        /// Which message. After `Reply::Rejected` it may be the arrival, which must be stored.
        seq: Seq,
        /// Why.
        reason: Reason,
    },
    /// A purge removed every pending dead letter: stop forwarding them. Their releases follow.
    DeadLettersPurged,
    /// The persistent part of a message changed (its delivery count, which only matters and is
    /// only noted if there is a delivery limit): record `Queue::head` of it before the next
    /// command is applied. If there is none the message has left the queue meanwhile. Only classic
    /// queues say so: what a quorum queue remembers is its log and its snapshots.
    Noted {
        /// Which message.
        seq: Seq,
    },
    /// Messages wait for this granted consumer, which may take none. Comes once until the next
    /// grant.
    Demand {
        /// The consumer.
        consumer: ConsumerId,
    },
    /// Messages assigned to this consumer exceed its standing credit. Answer with
    /// `Command::Credit` once there is memory for them. The request also ends when `last` is
    /// delivered under standing credit or the consumer ends.
    CreditRequest {
        /// The consumer.
        consumer: ConsumerId,
        /// The last of the messages.
        last: Seq,
        /// Their total size.
        bytes: u64,
    },
    /// A grant, or the rest of it, could not be used.
    GrantUnused {
        /// The consumer.
        consumer: ConsumerId,
        /// How much is given back.
        count: u32,
    },
    /// The queue was deleted under this consumer.
    ConsumerCancelled {
        /// The consumer.
        consumer: ConsumerId,
    },
    /// This consumer held a message for too long. That, or with a classic queue everything that it
    /// held, has come back to the queue, and it gets nothing more before it has settled all of that
    /// (which then means nothing) or is cancelled. Tell its client: cancel it, or close its
    /// channel. It may come again for what else a consumer of a quorum queue holds.
    TimedOut {
        /// The consumer.
        consumer: ConsumerId,
        /// How many messages came back.
        returned: u64,
    },
    /// With a single active consumer: another one, or none, is active now.
    ActiveChanged {
        /// The active one.
        consumer: Option<ConsumerId>,
    },
    /// The queue has been idle for too long: delete it. Comes once per idle period.
    Expired,
    /// The last consumer of an auto-delete queue is gone: delete it.
    LastConsumerGone,
}

/// Counts of messages that left a queue without being consumed, from `Queue::take_removals`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Removals {
    /// Dropped because the queue has no dead letter exchange, indexed like [`Reason::ALL`].
    pub dropped: [u64; 4],
    /// Turned into dead letters, indexed like [`Reason::ALL`].
    pub dead_lettered: [u64; 4],
    /// Ready and delayed messages removed by a purge.
    pub purged: u64,
    /// Ready, delayed and unsettled messages removed by deleting the queue.
    pub deleted: u64,
}

/// Why a message is dead-lettered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// A consumer discarded it.
    Rejected,
    /// It waited for too long.
    Expired,
    /// A length limit was reached.
    MaxLen,
    /// It failed more often than allowed.
    DeliveryLimit,
}

impl Reason {
    /// Every reason, in the order of the discriminants. Stored formats depend on this order.
    pub const ALL: [Self; 4] = [Self::Rejected, Self::Expired, Self::MaxLen, Self::DeliveryLimit];

    /// The word in the `x-death` header.
    pub fn name(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::Expired => "expired",
            Self::MaxLen => "maxlen",
            Self::DeliveryLimit => "delivery_limit",
        }
    }
}
