//! Recipients of the results of queue commands.

use std::sync::Arc;

use model::flow::FlowCause;

use crate::command::ConfirmTarget;
use crate::confirms::PendingConfirms;
use crate::connection_handle::ConnectionHandle;
use crate::discards::DiscardReason;
use crate::rpc::reply_to::ReplyTo;

/// The recipient of a command's result.
#[derive(Debug)]
pub enum Waiter {
    None,
    Publisher(PendingPublish),
    /// A command that has a reply. That of a resubscription goes to [`ReplyTo::None`].
    Reply(ReplyTo),
}

/// A publish that has not been confirmed or nacked yet.
#[derive(Debug)]
pub struct PendingPublish {
    pub(crate) connection: Option<Arc<ConnectionHandle>>,
    /// The bytes counted against the in-flight limit of the connection.
    pub(crate) bytes: usize,
    pub(crate) confirm: ConfirmTarget,
}

impl PendingPublish {
    /// Whether a publisher waits for the confirm.
    pub(super) fn has_confirm(&self) -> bool {
        matches!(self.confirm, ConfirmTarget::Confirm { .. } | ConfirmTarget::Fanout(_))
    }

    /// Nacks the publish for `cause`, or skips its queue if it `is_temporary`.
    pub(super) fn fail(self, is_temporary: bool, cause: FlowCause) {
        if is_temporary && self.confirm.may_skip_queue(self.connection.as_deref()) {
            return self.confirm_dropped(DiscardReason::TemporaryQueueSkipped);
        }
        // Dropping the receipt makes the forwarder retry.
        if !matches!(self.confirm, ConfirmTarget::Forwarder(_)) {
            self.confirm.refuse(self.connection.as_deref(), cause);
        }
        if let Some(connection) = self.connection {
            connection.totals.discards.add(DiscardReason::QueueUnavailable, 1);
            connection.in_flight.release(self.bytes);
        }
    }

    /// Confirms and counts a publish that its queue has not stored.
    pub(super) fn confirm_dropped(self, reason: DiscardReason) {
        let Self { connection, bytes, confirm } = self;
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
}
