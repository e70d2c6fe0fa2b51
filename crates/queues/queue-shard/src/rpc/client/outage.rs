//! What outlasts the absence of a classic queue's home node (ADR 0116): the publishes of MQTT clients
//! that await a confirm, and the consumers of stored sessions.

use model::cancel::CancelReason;
use model::time::Timestamp;

use super::{PendingCommand, QueueClient, Request, Waiter};
use crate::outboxes::Outboxes;
use crate::rpc::command::QueueCommand;
use crate::rpc::reply_to::ReplyTo;
use crate::rpc::response::Reply;

impl QueueClient {
    /// Fails the commands and cancels the consumers that do not wait for the home node.
    pub(super) fn fail_without_home(&mut self, outboxes: &mut Outboxes) {
        let mut failed = Vec::new();
        for pending in self.resend_buffer.take_all() {
            if pending.outwaits(&self.destination) {
                self.parked.push(pending);
            } else if let Waiter::Reply(reply_to) = pending.waiter {
                failed.push(Request { command: pending.command, reply_to });
            } else {
                self.fail(outboxes, pending.command, pending.waiter);
            }
        }
        failed.extend(std::mem::take(&mut self.awaiting_reply).into_values());
        // A resubscription has no caller, and is repeated when the node returns.
        for request in failed.into_iter().filter(|request| !request.reply_to.is_none()) {
            self.complete(outboxes, request, Reply::NoQueue);
        }
        if !self.destination.is_stored_session {
            self.drop_consumers(outboxes, CancelReason::QueueUnavailable);
        }
    }

    /// Subscribes the consumers of a stored session again. Call after the attach, which removes them.
    pub(super) fn resubscribe_session(&mut self, now: Timestamp) {
        if self.destination.is_stored_session {
            for spec in self.active_consumers().cloned().collect::<Vec<_>>() {
                self.push(now, QueueCommand::Consume(Box::new(spec)), Waiter::Reply(ReplyTo::None));
            }
        }
    }

    /// Buffers the parked publishes for a new leader. One that had been sent before the outage may be
    /// stored twice.
    pub(super) fn unpark(&mut self, now: Timestamp) {
        for PendingCommand { command, waiter, .. } in std::mem::take(&mut self.parked) {
            self.push(now, command, waiter);
        }
    }
}
