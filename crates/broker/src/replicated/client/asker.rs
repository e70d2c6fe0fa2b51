//! Who waits for what becomes of an order.

use std::sync::Arc;

use amqp::request::Event;
use model::id::{ConnectionId, ConsumerId};
use tokio::sync::oneshot;

use crate::discards::DiscardReason;
use crate::origin::Origin;
use crate::replicated::order::{Acks, Order};
use crate::shard::command::{Consumed, Counts, Deleted, Done, Got, OnlyIf};

/// Whom an order answers to.
#[derive(Debug)]
pub(crate) enum Asker {
    Nobody,
    /// A publish: its connection, and the bytes that it has in flight.
    Publisher {
        origin: Option<Arc<Origin>>,
        bytes: usize,
        done: Done,
    },
    Consume(ConsumerId, oneshot::Sender<Consumed>),
    /// A consumer that has subscribed with an earlier leader.
    Again(ConsumerId),
    Cancel(ConsumerId, oneshot::Sender<bool>),
    Get {
        connection: ConnectionId,
        acks: Acks,
        max_bytes: u64,
        to: oneshot::Sender<Got>,
    },
    Count(oneshot::Sender<Option<Counts>>),
    Purge(oneshot::Sender<Option<u64>>),
    Delete(OnlyIf, oneshot::Sender<Deleted>),
}

impl Asker {
    /// Whether nobody waits for the answer any more, without which there is no use in asking.
    pub(super) fn is_gone(&self) -> bool {
        match self {
            Self::Get { to, .. } => to.is_closed(),
            Self::Count(to) => to.is_closed(),
            Self::Purge(to) => to.is_closed(),
            Self::Delete(_, to) => to.is_closed(),
            // These stand for somebody who is there until it says that it is not.
            Self::Nobody
            | Self::Publisher { .. }
            | Self::Consume(..)
            | Self::Again(_)
            | Self::Cancel(..) => false,
        }
    }

    /// What has to be asked once more if the answer is lost: what it was cannot be told.
    pub(super) fn again(&self) -> Option<Order> {
        match self {
            Self::Get { connection, acks, max_bytes, .. } => {
                Some(Order::get(*connection, *acks, *max_bytes))
            }
            Self::Count(_) => Some(Order::Count),
            Self::Delete(only, _) => Some(Order::Delete(*only)),
            _ => None,
        }
    }
}

/// Answers a publish that the queue has refused.
pub(super) fn refuse(origin: Option<&Origin>, done: Done) {
    match done {
        Done::Nothing => {}
        Done::Confirm { channel, number } => {
            if let Some(origin) = origin {
                origin.outlet.post_one(Event::Confirmed { channel, number, accepted: false });
            }
        }
        Done::Group(group) => group.answer(false),
        Done::DeadLetter(receipt) => receipt.answer(false),
    }
}

/// Answers a publish whose queue is unavailable.
pub(super) fn fail(origin: Option<&Origin>, bytes: usize, done: Done) {
    // Dropping the receipt of a dead letter makes its source retry.
    if !matches!(done, Done::DeadLetter(_)) {
        refuse(origin, done);
    }
    if let Some(origin) = origin {
        origin.totals.discards.add(DiscardReason::QueueUnavailable, 1);
        origin.in_flight.settle(bytes);
    }
}
