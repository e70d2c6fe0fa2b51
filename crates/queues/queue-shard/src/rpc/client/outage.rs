//! Handling of pending commands and consumers while a classic queue's home node is unreachable.
//!
//! Commands fail and consumers are cancelled, with these exceptions:
//!
//! - MQTT publishes that await a confirm, and the consumers of stored MQTT sessions, wait for the
//!   home node to return (ADR 0116).
//! - Publishes to a temporary queue skip it. Those that await a confirm first wait until this node
//!   knows that it is not the one that is cut off (ADR 0104).

use model::cancel::CancelReason;
use model::time::{Millis, Timestamp};

use super::{PendingCommand, QueueClient, QueueUnavailable, Request, Waiter};
use crate::context::ShardContext;
use crate::outboxes::Outboxes;
use crate::rpc::response::Reply;

/// Within this time of losing a link, a node that was paused has reconnected, and one that is cut
/// off has lost its lease or its other links.
const DOUBT_TIME: Millis = Millis(1000);

impl QueueClient {
    /// Keeps publishes from skipping a temporary queue until `DOUBT_TIME` after this node has lost
    /// the link to it, has been cut off or has lacked current metadata. Returns when to call it again.
    pub fn update_doubt(&mut self, cx: &mut ShardContext, is_link_lost: bool) -> Option<Timestamp> {
        let is_cut_off = || self.leader().is_none() && cx.cluster.may_be_cut_off();
        let is_in_doubt = || is_link_lost || is_cut_off() || !cx.cluster.has_current_metadata();
        if self.destination.is_temporary && is_in_doubt() {
            self.destination.doubt_until = Some(cx.now + DOUBT_TIME);
        } else if self.destination.doubt_until.take_if(|until| *until <= cx.now).is_some() {
            for pending in std::mem::take(&mut self.parked) {
                self.fail(&mut cx.outboxes, pending.command, pending.waiter);
            }
        }
        self.destination.doubt_until.filter(|_| self.oldest_publish().is_some())
    }

    /// Fails the wills that no longer wait. Their clients may have returned, and the next leader
    /// could store them after newer messages.
    pub(super) fn fail_withdrawn_wills(&mut self) {
        for pending in self.parked.iter_mut().chain(self.resend_buffer.pending_mut()) {
            let Waiter::Publisher(publish) = &pending.waiter else { continue };
            if publish.connection.as_ref().is_some_and(|it| it.is_will && !it.outwaits_queues())
                && let (command, Waiter::Publisher(publish)) = pending.withdraw()
            {
                publish.fail(&self.destination, &command, QueueUnavailable);
            }
        }
        self.parked.retain(PendingCommand::is_publish);
    }

    /// Fails the commands and cancels the consumers that do not wait for the home node.
    pub(super) fn fail_without_home(&mut self, outboxes: &mut Outboxes) {
        let mut failed = Vec::new();
        let (queue, numbers) = (&self.destination, self.resend_buffer.first_number()..);
        for (number, pending) in numbers.zip(self.resend_buffer.pending_mut()) {
            let waits = matches!(&pending.waiter, Waiter::Publisher(it) if it.awaits_home(queue));
            // The home node may have applied it, and recognizes it only by its number.
            if waits && number < self.first_never_sent {
                continue;
            }
            match pending.withdraw() {
                (command, waiter) if waits => {
                    self.parked.push(PendingCommand { command, waiter, ..*pending });
                }
                (command, Waiter::Reply(reply_to)) => failed.push(Request { command, reply_to }),
                (command, Waiter::Publisher(it)) => it.fail(queue, &command, QueueUnavailable),
                (_, Waiter::None) => {}
            }
        }
        if self.resend_buffer.pending().any(PendingCommand::is_publish) {
            self.resend_buffer.truncate(self.first_never_sent);
        } else {
            self.resend_buffer.take_all();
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
}
