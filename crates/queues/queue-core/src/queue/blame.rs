//! Decides which requeues are failures of their message (`docs/design/queue-features.md`).
//!
//! A consumer that goes away with several messages does not reveal which of them is to blame. They
//! become *suspects*, and each gets a [trial](super::trial), in which a loss is its own.

use std::collections::BTreeSet;

use model::id::Seq;
use model::time::{Millis, Timestamp};

use super::{LOOPING_REQUEUES, Queue};
use crate::command::Outcome;
use crate::consumers::{Consumer, ConsumerSlot};
use crate::effect::Effect;
use crate::groups::Removal;
use crate::message::Message;
use crate::settings::{Semantics, Settings};

/// The [`Message::suspicion`] from which a message gets a trial.
pub(super) const SUSPECT: u8 = 3;
/// The suspicion from which no other trial begins beside the message's, because one process may run
/// several consumers.
pub(super) const PRIME_SUSPECT: u8 = SUSPECT + 1;
/// The failures up to which a shared loss counts, as in RabbitMQ.
const MAX_SHARED_FAILURES: u32 = 2;
/// Rejections this shortly before a cancel are part of the stop.
pub(super) const STOP_TIME: Millis = Millis(500);

/// Why a message is requeued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Returned,
    Failed,
    /// It has failed, unless its consumer is cancelled within [`STOP_TIME`].
    FailedUnlessStopping,
    /// Its consumer has probably not started it.
    Excused,
    /// Its consumer was lost with only this message.
    LostAlone,
    LostWithOthers,
    /// Its worker has said what happened, and perhaps when to try again.
    Reported {
        is_failure: bool,
        delay: Option<Millis>,
    },
}

impl Verdict {
    /// Updates the suspicion of `message`, and returns whether its delivery has failed.
    pub(super) fn apply(self, message: &mut Message, settings: &Settings) -> bool {
        let max_shared = match settings.delivery_limit {
            _ if settings.has_retry_multiplier() => 0,
            Some(limit) => MAX_SHARED_FAILURES.min(limit / 2),
            None => MAX_SHARED_FAILURES,
        };
        let raised = message.suspicion.saturating_add(1);
        let is_early = message.delivery_count.saturating_add(1) < max_shared;
        message.suspicion = match self {
            Self::Reported { .. } => 0,
            Self::Excused => after_stop(message.suspicion),
            Self::LostAlone if !is_early => {
                raised.clamp(SUSPECT, PRIME_SUSPECT).max(message.suspicion)
            }
            Self::LostWithOthers if !is_early => raised.max(SUSPECT),
            _ => message.suspicion,
        };
        match self {
            Self::Returned | Self::Excused => false,
            Self::Reported { is_failure, .. } => is_failure,
            Self::Failed | Self::FailedUnlessStopping | Self::LostAlone => true,
            Self::LostWithOthers => message.delivery_count < max_shared,
        }
    }
}

/// A worker that fails on a message may stop cleanly every time. But a healthy one may hold a message
/// across many deployments, so its trials stay short.
fn after_stop(suspicion: u8) -> u8 {
    suspicion + u8::from(suspicion <= PRIME_SUSPECT)
}

impl Consumer {
    /// Whether the consumer is stopping, or has been blamed for a timeout already.
    fn is_excused(&self) -> bool {
        self.conduct.is_stopping || !self.overdue.is_empty()
    }

    /// Whether the consumer can give back `message` alone in a clean stop. The message may also be
    /// the reason for the stop, so the consumer must have worked before, and the message must not
    /// have ended many others.
    fn may_stop_with(&self, message: &Message) -> bool {
        self.conduct.has_settled && message.acquired_count < LOOPING_REQUEUES
    }

    /// Judges one of the `held` messages, which the consumer has requeued as failed.
    pub(super) fn judge_failure(
        &mut self,
        now: Timestamp,
        message: &mut Message,
        outcome: Outcome,
        held: usize,
    ) -> Verdict {
        if self.conduct.is_stopping {
            return Verdict::Excused;
        }
        let may_stop = self.may_stop_with(message);
        let rejected = &mut self.conduct.rejected;
        while rejected.front().is_some_and(|(_, at)| *at + STOP_TIME < now) {
            rejected.pop_front();
        }
        let is_alone = held == 1 && (rejected.is_empty() || message.is_suspect());
        if is_alone {
            // The consumer has survived the message.
            message.suspicion = 0;
        }
        if outcome != Outcome::Retry || (is_alone && !may_stop) {
            return Verdict::Failed;
        }
        // pika rejects its unstarted messages, and then cancels.
        rejected.push_back((message.seq, now));
        Verdict::FailedUnlessStopping
    }
}

impl Queue {
    /// Judges the messages of the consumers in `slots`, which are lost together with `gets` fetched
    /// messages.
    pub(super) fn judge_loss(&self, slots: &[ConsumerSlot], gets: usize) -> Vec<Verdict> {
        let consumers = || slots.iter().map(|slot| self.consumers.at(*slot));
        if !self.settings.assigns_blame() {
            return vec![Verdict::Failed; slots.len()];
        }
        let held = || consumers().flat_map(|consumer| consumer.unsettled.deliveries());
        let total = gets + held().count();
        let suspects = held().filter(|(message, _)| message.is_suspect()).count();
        let judge = |consumer: &Consumer| {
            let is_on_trial = consumer.unsettled.len() == 1
                && consumer.unsettled.deliveries().all(|(it, _)| it.suspicion >= PRIME_SUSPECT);
            if consumer.is_excused() {
                Verdict::Excused
            } else if total == 1 || (is_on_trial && suspects == 1) {
                Verdict::LostAlone
            } else {
                Verdict::LostWithOthers
            }
        };
        consumers().map(judge).collect()
    }

    /// Judges the earliest delivery of a consumer that has timed out, and its other overdue ones.
    pub(super) fn judge_timeout(&mut self, slot: ConsumerSlot) -> [Verdict; 2] {
        let settings = &self.settings;
        let is_classic = settings.semantics == Semantics::Classic;
        let counts =
            is_classic || settings.scheduling.groups.is_some() || settings.has_retry_multiplier();
        if !(counts && settings.assigns_blame()) {
            return [if is_classic { Verdict::Failed } else { Verdict::Returned }; 2];
        }
        let consumer = self.consumers.at_mut(slot);
        let earliest = if consumer.is_excused() { Verdict::Excused } else { Verdict::Failed };
        // A cancelled consumer has no list of overdue messages.
        consumer.conduct.is_stopping |= consumer.cancelled;
        [earliest, Verdict::Excused]
    }

    /// Decides whether a consumer that is about to be cancelled stops cleanly. If so, nothing that
    /// it gives back has failed, including what its client has rejected just before the cancel.
    pub(super) fn begin_stop(
        &mut self,
        now: Timestamp,
        slot: ConsumerSlot,
        effects: &mut Vec<Effect>,
    ) {
        let consumer = self.consumers.at_mut(slot);
        if consumer.cancelled || !self.settings.assigns_blame() {
            return;
        }
        let rejected = std::mem::take(&mut consumer.conduct.rejected);
        let recent = rejected.into_iter().filter(|(_, at)| *at + STOP_TIME >= now);
        let mut unstarted: Vec<Seq> = recent.map(|(seq, _)| seq).collect();
        // A client that rejects a message twice is working on it.
        if unstarted.iter().collect::<BTreeSet<_>>().len() < unstarted.len() {
            unstarted.clear();
        }
        consumer.conduct.is_stopping = consumer.is_excused()
            || consumer.unsettled.len() > 1
            || !unstarted.is_empty()
            || consumer.unsettled.deliveries().all(|(it, _)| consumer.may_stop_with(&it));
        for seq in unstarted {
            self.excuse(slot, seq, effects);
        }
    }

    /// Takes back the failure and the back-off of a message that the consumer in `slot` rejected.
    fn excuse(&mut self, slot: ConsumerSlot, seq: Seq, effects: &mut Vec<Effect>) {
        let amend = |message: &mut Message, raise: bool| {
            message.delivery_count = message.delivery_count.saturating_sub(1);
            if raise {
                message.suspicion = after_stop(message.suspicion);
            }
        };
        let waiting = self.delayed.remove(seq).or_else(|| self.ready.remove(seq, Removal::Move));
        if let Some(mut message) = waiting {
            amend(&mut message, true);
            self.ready.requeue(message);
        } else {
            let holds = |slot: &_| self.consumers.at(*slot).unsettled.find(seq).is_some();
            let Some(holder) = self.consumers.slots().find(holds) else { return };
            // The stopping consumer is about to give it back once more.
            self.consumers.at_mut(holder).unsettled.update(seq, |it| amend(it, holder != slot));
        }
        if self.settings.semantics == Semantics::Classic {
            effects.push(Effect::MetaChanged { seq });
        }
    }
}
