//! The messages that nobody chose to discard: which of them a queue keeps as pending dead letters,
//! for its driver to [set aside](model::set_aside), and how their store stays within its limits.

use model::id::Seq;
use model::set_aside::REPLY_PRIORITY;
use model::settings::{AtLimit, DeadLetterFallback};

use super::Queue;
use crate::command::Reply;
use crate::effect::{DeadLetterReason, Effect};
use crate::message::Message;

// Quorum queues replay their logs with these limits, so a change needs a new cluster version.

/// Replies are kept only to explain a lost one, which a recent few do.
const MAX_REPLIES: u64 = 1_000;
/// Bounds the work of one tick.
const MAX_EVACUATED_AT_ONCE: usize = 4096;

impl Queue {
    /// Whether a removed message must be kept although there is no dead letter exchange.
    pub(super) fn must_set_aside(&self, message: &Message, reason: DeadLetterReason) -> bool {
        let Some(safeguards) = &self.settings.safeguards else { return false };
        safeguards.dead_letters == DeadLetterFallback::PolicySkipped
            || match reason {
                DeadLetterReason::DeliveryLimit => safeguards.at_delivery_limit != AtLimit::Discard,
                DeadLetterReason::Expired => safeguards.unverified_downtime.is_some_and(|it| {
                    let arrived_at = self.arrived_at(message.seq).unwrap_or(it.from);
                    it.has_hastened(arrived_at, message.expires_at)
                }),
                DeadLetterReason::Rejected | DeadLetterReason::MaxLen => false,
            }
    }

    /// Whether the queue has messages that its expiry must not take with it.
    pub(super) fn must_evacuate(&self) -> bool {
        self.settings.safeguards.is_some_and(|it| it.is_expiry_imposed)
            && self.ready.len() + self.delayed.len() > 0
    }

    /// Turns messages into pending dead letters. The queue expires again once those are forwarded,
    /// which continues this.
    pub(super) fn evacuate(&mut self, effects: &mut Vec<Effect>) {
        for _ in 0..MAX_EVACUATED_AT_ONCE {
            let delayed = self.delayed.seqs().next();
            let delayed = delayed.and_then(|seq| self.delayed.remove(seq));
            let Some(message) = delayed.or_else(|| self.ready.drop_head(Seq(u64::MAX))) else {
                return;
            };
            self.remove(message, DeadLetterReason::Expired, true, effects);
        }
    }

    /// Evicts messages from a store until `incoming` fits. Returns the reply if it does not.
    ///
    /// A message that `has_source` can wait there, so it evicts only replies, and leaves a quarter of
    /// the store to those that cannot. They evict each other by priority. A reply is never refused,
    /// because its publisher could do nothing about it.
    pub(super) fn make_room(
        &mut self,
        incoming: Message,
        has_source: bool,
        effects: &mut Vec<Effect>,
    ) -> Option<Reply> {
        let is_reply = !has_source && incoming.priority == REPLY_PRIORITY;
        let (quarters, evicts) =
            if has_source || is_reply { (3, REPLY_PRIORITY) } else { (4, incoming.priority) };
        let fits = |queue: &Self, len: u64, bytes: u64| {
            let (len, bytes) = (len + 1, bytes + u64::from(incoming.bytes));
            !queue.is_over_limit((len * 4).div_ceil(quarters), (bytes * 4).div_ceil(quarters))
        };
        while fits(self, 0, 0) {
            let has_too_many = is_reply
                && self
                    .ready_by_priority()
                    .any(|(priority, count)| priority == REPLY_PRIORITY && count >= MAX_REPLIES);
            if !has_too_many && fits(self, self.ready.len(), self.ready.bytes()) {
                return None;
            }
            let Some(evicted) = self.ready.evict(evicts) else { break };
            self.discard(evicted, DeadLetterReason::MaxLen, effects);
        }
        if !is_reply {
            return Some(Reply::Rejected);
        }
        self.on_entered(incoming.seq);
        self.discard(incoming, DeadLetterReason::MaxLen, effects);
        Some(Reply::Enqueued)
    }
}
