//! Delivers [suspects](super::blame) singly.
//!
//! A suspect goes to a consumer that holds nothing, and that consumer receives nothing else until
//! it has settled the suspect. This is limited in time, because a healthy consumer may run long
//! jobs, or acknowledge only full batches. Each trial that ends in a shared loss extends the limit.

use model::time::{Millis, Timestamp};

use super::Queue;
use super::blame::{PRIME_SUSPECT, SUSPECT};
use crate::consumers::{ConsumerSlot, Isolation};
use crate::effect::Effect;
use crate::message::Message;

/// How long the trials of new suspects may hold up a consumer, all together.
const TRIAL_TIME: Millis = Millis(5_000);
/// How long the consumer then receives suspects like other messages.
const TRIAL_PAUSE: Millis = Millis(60_000);

impl Message {
    #[inline]
    pub(crate) fn is_suspect(&self) -> bool {
        self.suspicion >= SUSPECT
    }
}

impl Queue {
    /// Isolates the consumer if the next message is a suspect whose trial it cannot begin yet.
    pub(super) fn wait_for_trial(
        &mut self,
        now: Timestamp,
        slot: ConsumerSlot,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let is_busy =
            self.consumers.at(slot).assigned_count() > 0 || self.consumers.has_sole_trial();
        let next = is_busy.then(|| self.offer(now, effects)).flatten();
        next.is_some_and(|(_, message)| {
            message.is_suspect() && self.isolate(now, slot, &message, Isolation::Waiting)
        })
    }

    /// Isolates the consumer to which `suspect` is being assigned.
    pub(super) fn begin_trial(&mut self, now: Timestamp, slot: ConsumerSlot, suspect: &Message) {
        let is_sole = suspect.suspicion >= PRIME_SUSPECT && !self.consumers.has_sole_trial();
        let isolation = if is_sole { Isolation::SoleTrial } else { Isolation::Trial };
        self.isolate(now, slot, suspect, isolation);
    }

    /// Returns `false` if the consumer has no time left for this suspect.
    fn isolate(
        &mut self,
        now: Timestamp,
        slot: ConsumerSlot,
        suspect: &Message,
        isolation: Isolation,
    ) -> bool {
        let consumer = self.consumers.at_mut(slot);
        // 4^10 times the first limit is two months.
        let limit = Millis(TRIAL_TIME.0 << (2 * (suspect.suspicion - SUSPECT).min(10)));
        let since = &mut consumer.conduct.trials_since;
        since.take_if(|since| *since + limit + TRIAL_PAUSE <= now);
        let until = *since.get_or_insert(now) + limit;
        if until <= now || consumer.subscription.no_ack {
            return false;
        }
        self.next_timeout = self.next_timeout.min(until);
        self.consumers.isolate(slot, isolation, until);
        true
    }

    /// Ends the consumer's isolation if its time is up, or else schedules that.
    pub(super) fn check_isolation(&mut self, now: Timestamp, slot: ConsumerSlot) {
        match self.consumers.at(slot).isolated_until() {
            Some(until) if until <= now => self.consumers.end_isolation(slot),
            Some(until) => self.next_timeout = self.next_timeout.min(until),
            None => {}
        }
    }
}
