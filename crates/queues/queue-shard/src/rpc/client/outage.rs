//! Handling of pending commands and consumers while a classic queue's home node is unreachable.
//!
//! Commands fail and consumers are cancelled, with these exceptions:
//!
//! - Publishes wait as their [`Patience`] says.
//! - The consumers of a subscriber's durable queue wait for the home node to return.
//! - Publishes that skip a temporary queue leave a notice for its return.

use model::cancel::CancelReason;
use model::id::NodeId;
use model::time::{Millis, Timestamp};

use super::waiter::Patience;
use super::{PendingCommand, QueueClient, QueueUnavailable, Request, Waiter};
use crate::context::ShardContext;
use crate::outboxes::Outboxes;
use crate::rpc::command::QueueCommand;
use crate::rpc::response::Reply;

/// Within this time of losing a link, a node that was paused has reconnected, and one that is cut
/// off has lost its lease or its other links.
const DOUBT_TIME: Millis = Millis(1000);

impl QueueClient {
    /// Keeps publishes from skipping a temporary queue until `DOUBT_TIME` after this node has lost
    /// the link to it, has lacked current metadata, or could not rule out that its `home` node is
    /// healthy. Call it before [`Self::begin_flush`]. Returns when to call it again.
    pub fn update_doubt(
        &mut self,
        cx: &ShardContext,
        home: NodeId,
        is_link_lost: bool,
    ) -> Option<Timestamp> {
        if !self.destination.is_temporary {
            return None;
        }
        self.destination.cluster_version = cx.cluster.cluster_version();
        let may_be_healthy = || self.leader().is_none() && cx.cluster.may_be_healthy(home);
        if is_link_lost || may_be_healthy() || !cx.cluster.has_current_metadata() {
            self.destination.doubt_until = Some(cx.now + DOUBT_TIME);
        } else if self.destination.doubt_until.take_if(|until| *until <= cx.now).is_some() {
            self.unpark(cx.now);
        }
        self.destination.doubt_until.filter(|_| self.oldest_publish().is_some())
    }

    /// Numbers the publishes that have waited for the home node.
    pub(super) fn unpark(&mut self, now: Timestamp) {
        for PendingCommand { command, waiter, .. } in std::mem::take(&mut self.parked) {
            self.push(now, command, waiter);
        }
    }

    /// Fails the publishes that a closed connection has withdrawn. Its client may have
    /// returned, and the next leader could store them after newer messages.
    pub(super) fn fail_withdrawn(&mut self) {
        for pending in self.parked.iter_mut().chain(self.resend_buffer.pending_mut()) {
            let Waiter::Publisher(publish) = &pending.waiter else { continue };
            if publish
                .connection
                .as_ref()
                .is_some_and(|it| it.policy().withdraws_on_close && !it.outwaits_queues())
                && let (command, Waiter::Publisher(publish)) = pending.withdraw()
            {
                publish.fail(&self.destination, &command, QueueUnavailable);
            }
        }
        self.parked.retain(PendingCommand::is_publish);
    }

    /// Fails the commands and cancels the consumers that do not wait for the home node.
    pub(super) fn fail_without_home(&mut self, outboxes: &mut Outboxes) {
        let (mut failed, mut has_sent, mut has_skipped) = (Vec::new(), false, false);
        let (queue, numbers) = (&self.destination, self.resend_buffer.first_number()..);
        for (number, pending) in numbers.zip(self.resend_buffer.pending_mut()) {
            let waits = matches!(&pending.waiter, Waiter::Publisher(it) if it.patience(queue) != Patience::None);
            if pending.is_publish() && !waits {
                pending.fail_publish(queue);
            }
            let is_notice = matches!(pending.command, QueueCommand::Skipped);
            // The home node may have applied it, and recognizes it only by its number.
            if (waits || is_notice) && number < self.first_never_sent {
                has_sent = true;
                continue;
            }
            match pending.withdraw() {
                (command, waiter) if waits => {
                    self.parked.push(PendingCommand { command, waiter, ..*pending });
                }
                (command, Waiter::Reply(reply_to)) => failed.push(Request { command, reply_to }),
                _ => has_skipped |= is_notice,
            }
        }
        if has_sent {
            self.resend_buffer.truncate(self.first_never_sent);
        } else {
            self.resend_buffer.take_all();
        }
        // One notice stands for all publishes that were never sent.
        if has_skipped {
            self.push(self.last_progress, QueueCommand::Skipped, Waiter::None);
        }
        failed.extend(std::mem::take(&mut self.awaiting_reply).into_values());
        // A resubscription has no caller, and is repeated when the node returns.
        for request in failed.into_iter().filter(|request| !request.reply_to.is_none()) {
            self.complete(outboxes, request, Reply::NoQueue);
        }
        if !self.destination.keeps_consumers {
            self.drop_consumers(outboxes, CancelReason::QueueUnavailable);
        }
    }
}
