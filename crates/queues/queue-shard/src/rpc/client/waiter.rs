//! Recipients of the results of queue commands.

use std::sync::Arc;

use client_api::request::Event;

use crate::command::ConfirmTarget;
use crate::confirms::PendingConfirms;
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

/// Nacks a publish whose queue is unavailable, or skips the queue if it `is_temporary`.
pub(super) fn fail_publish(
    connection: Option<Arc<ConnectionHandle>>,
    bytes: usize,
    confirm: ConfirmTarget,
    is_temporary: bool,
) {
    if is_temporary && confirm.may_skip_queue(connection.as_deref()) {
        return confirm_dropped(connection, bytes, confirm, DiscardReason::TemporaryQueueSkipped);
    }
    // Dropping the receipt makes the forwarder retry.
    if !matches!(confirm, ConfirmTarget::Forwarder(_)) {
        nack_refused(connection.as_deref(), confirm);
    }
    if let Some(connection) = connection {
        connection.totals.discards.add(DiscardReason::QueueUnavailable, 1);
        connection.in_flight.release(bytes);
    }
}

/// Confirms and counts a publish that its queue has not stored.
pub(super) fn confirm_dropped(
    connection: Option<Arc<ConnectionHandle>>,
    bytes: usize,
    confirm: ConfirmTarget,
    reason: DiscardReason,
) {
    if let Some(connection) = &connection {
        connection.totals.discards.add(reason, 1);
    }
    let mut confirms = PendingConfirms { connection, bytes, ..PendingConfirms::default() };
    // Dropping the receipt makes the forwarder route the message again.
    if !matches!(confirm, ConfirmTarget::Forwarder(_)) {
        confirms.add(confirm);
    }
    confirms.send();
}
