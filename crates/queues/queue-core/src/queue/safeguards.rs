//! Discards that no application or operator chose. A queue keeps such messages as pending dead letters
//! for its driver to [set aside](model::set_aside), and their store stays within its limits.

use model::id::Seq;
use model::set_aside::REPLY_PRIORITY;
use model::settings::{AtLimit, DeadLetterFallback};
use model::time::Timestamp;

use super::Queue;
use crate::command::Reply;
use crate::effect::{DeadLetterReason, Effect};
use crate::message::Message;

/// Bounds the work of one tick. Quorum queues replay their logs with it, so a change needs a new
/// cluster version.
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

    /// Whether the queue has messages that it must hand over before it expires at `deadline`. Later
    /// ones have missed their session, which would never end if it waited for a pause in them.
    pub(super) fn must_evacuate(&self, deadline: Timestamp) -> bool {
        let is_in_time = |seq| self.arrived_at(seq).is_none_or(|at| at <= deadline);
        self.settings.safeguards.is_some_and(|it| it.is_expiry_imposed)
            && self.ready.len() + self.delayed.len() > 0
            && self.oldest().is_some_and(is_in_time)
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
    /// Messages that have a source share three quarters of the limits, and are refused beyond them,
    /// because they can wait there. The others evict each other from the last quarter, by priority. A
    /// reply is never refused, because its publisher could do nothing about it.
    pub(super) fn make_room(
        &mut self,
        incoming: Message,
        has_source: bool,
        effects: &mut Vec<Effect>,
    ) -> Option<Reply> {
        let (len, bytes) = self.ready.groups().map_or((0, 0), |it| (it.len(), it.bytes));
        let fits = |queue: &Self, len: u64, bytes: u64, quarters: u64| {
            let (len, bytes) = (len + 1, bytes + u64::from(incoming.bytes));
            !queue.is_over_limit((len * 4).div_ceil(quarters), (bytes * 4).div_ceil(quarters))
        };
        if has_source {
            return (!fits(self, len, bytes, 3)).then_some(Reply::Rejected);
        }
        while fits(self, 0, 0, 1) {
            if fits(self, self.ready.len() - len, self.ready.bytes() - bytes, 1) {
                return None;
            }
            let Some(evicted) = self.ready.evict(incoming.priority) else { break };
            self.discard(evicted, DeadLetterReason::MaxLen, effects);
        }
        if incoming.priority != REPLY_PRIORITY {
            return Some(Reply::Rejected);
        }
        self.on_entered(incoming.seq);
        self.discard(incoming, DeadLetterReason::MaxLen, effects);
        Some(Reply::Enqueued)
    }
}
