//! Recipients of the results of queue commands.

use std::sync::Arc;

use client_api::request::Event;

use crate::command::ConfirmTarget;
use crate::connection_handle::ConnectionHandle;
use crate::discards::DiscardReason;
use crate::rpc::reply_to::ReplyTo;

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
    /// A command that has a reply. That of a resubscription goes to [`ReplyTo::None`].
    Reply(ReplyTo),
}

/// Nacks a publish that the queue has refused.
pub(super) fn nack_refused(connection: Option<&ConnectionHandle>, confirm: ConfirmTarget) {
    match confirm {
        ConfirmTarget::None => {}
        ConfirmTarget::Confirm { channel, number, .. } => {
            if let Some(connection) = connection {
                connection.sink.post_one(Event::Confirmed { channel, number, accepted: false });
            }
        }
        ConfirmTarget::Fanout(group) => group.complete_one(false),
        ConfirmTarget::Forwarder(receipt) => receipt.complete(false),
    }
}

/// Nacks a publish whose queue is unavailable.
pub(super) fn nack_unavailable(
    connection: Option<&ConnectionHandle>,
    bytes: usize,
    confirm: ConfirmTarget,
) {
    // Dropping the receipt makes the forwarder retry.
    if !matches!(confirm, ConfirmTarget::Forwarder(_)) {
        nack_refused(connection, confirm);
    }
    if let Some(connection) = connection {
        connection.totals.discards.add(DiscardReason::QueueUnavailable, 1);
        connection.in_flight.release(bytes);
    }
}
