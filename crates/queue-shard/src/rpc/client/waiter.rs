//! Recipients of the results of queue commands.

use std::sync::Arc;

use admin_api::stream::{OffsetCommand, OffsetReply};
use client_api::request::Event;
use model::id::{ConnectionId, ConsumerId};
use tokio::sync::oneshot;

use crate::command::{
    ConfirmTarget, ConsumeResult, DeleteConditions, DeleteResult, GetResult, MoveResult,
    QueueCounts,
};
use crate::connection_handle::ConnectionHandle;
use crate::discards::DiscardReason;
use crate::rpc::command::{AckMode, QueueCommand};

/// The recipient of a command's result.
#[derive(Debug)]
pub enum Waiter {
    None,
    /// A publish, with its connection and the bytes it counts against the in-flight limit.
    Publisher {
        connection: Option<Arc<ConnectionHandle>>,
        bytes: usize,
        confirm: ConfirmTarget,
    },
    Consume(ConsumerId, oneshot::Sender<ConsumeResult>),
    /// A consumer that was subscribed with an earlier leader.
    Resubscribe(ConsumerId),
    Cancel(ConsumerId, oneshot::Sender<bool>),
    Get {
        connection: ConnectionId,
        acks: AckMode,
        max_bytes: u64,
        reply_to: oneshot::Sender<GetResult>,
    },
    /// Dropped if the reply is lost, so that the caller repeats the step.
    Move(oneshot::Sender<MoveResult>),
    CancelDelayed(oneshot::Sender<bool>),
    Count(oneshot::Sender<Option<QueueCounts>>),
    Offsets(OffsetCommand, oneshot::Sender<Option<OffsetReply>>),
    Purge(oneshot::Sender<Option<u64>>),
    Delete(DeleteConditions, oneshot::Sender<DeleteResult>),
}

impl Waiter {
    /// Whether the caller has stopped waiting for the reply, which makes the request pointless.
    pub(super) fn is_abandoned(&self) -> bool {
        match self {
            Self::Get { reply_to, .. } => reply_to.is_closed(),
            Self::CancelDelayed(reply_to) => reply_to.is_closed(),
            Self::Count(reply_to) => reply_to.is_closed(),
            Self::Offsets(_, reply_to) => reply_to.is_closed(),
            Self::Purge(reply_to) => reply_to.is_closed(),
            Self::Delete(_, reply_to) => reply_to.is_closed(),
            // These commands must be applied even if the reply is not awaited.
            Self::None
            | Self::Publisher { .. }
            | Self::Consume(..)
            | Self::Resubscribe(_)
            | Self::Move(_)
            | Self::Cancel(..) => false,
        }
    }

    /// The command to resubmit if the reply is lost and cannot be inferred.
    pub(super) fn retry_command(&self) -> Option<QueueCommand> {
        match self {
            Self::Get { connection, acks, max_bytes, .. } => {
                Some(QueueCommand::get(*connection, *acks, *max_bytes))
            }
            Self::Count(_) => Some(QueueCommand::Count),
            Self::Offsets(command, _) => Some(QueueCommand::Offsets(command.clone())),
            Self::Delete(conditions, _) => Some(QueueCommand::Delete(*conditions)),
            _ => None,
        }
    }
}

/// Nacks a publish that the queue has refused.
pub(super) fn nack_refused(connection: Option<&ConnectionHandle>, confirm: ConfirmTarget) {
    match confirm {
        ConfirmTarget::None => {}
        ConfirmTarget::Confirm { channel, number } => {
            if let Some(connection) = connection {
                connection.sink.post_one(Event::Confirmed { channel, number, accepted: false });
            }
        }
        ConfirmTarget::Fanout(group) => group.complete_one(false),
        ConfirmTarget::DeadLetter(receipt) => receipt.complete(false),
    }
}

/// Nacks a publish whose queue is unavailable.
pub(super) fn nack_unavailable(
    connection: Option<&ConnectionHandle>,
    bytes: usize,
    confirm: ConfirmTarget,
) {
    // Dropping the receipt of a dead letter makes its source retry.
    if !matches!(confirm, ConfirmTarget::DeadLetter(_)) {
        nack_refused(connection, confirm);
    }
    if let Some(connection) = connection {
        connection.totals.discards.add(DiscardReason::QueueUnavailable, 1);
        connection.in_flight.release(bytes);
    }
}
