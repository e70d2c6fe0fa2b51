//! Queue-wide operations: purge, deletion, reconfiguration and timers.

use model::balance::Exit;
use model::id::Seq;
use model::time::Timestamp;

use super::browse::Stage;
use super::{Queue, release};
use crate::command::Reply;
use crate::consumers::{Consumer, Consumers};
use crate::delayed::DelayedMessages;
use crate::effect::{Effect, Removals};
use crate::message::NEVER;
use crate::settings::{Semantics, Settings};
use crate::unsettled::Unsettled;

impl Queue {
    /// The time at which [`crate::command::Command::Tick`] is due, if any. Cheap enough to call
    /// after every command. The deadline may be early, in which case the tick does nothing.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let next_message = self.ready.deadline().min(self.delayed.deadline());
        let limits = if self.is_limited() { self.limits_deadline() } else { NEVER };
        let next = next_message.min(limits).min(self.next_timeout).min(self.idle_deadline());
        let next = next.min(self.ahead_deadline().unwrap_or(NEVER));
        (next != NEVER).then_some(next)
    }

    /// Whether this is an auto-delete queue whose last consumer has gone. Unlike
    /// [`Effect::LastConsumerGone`], this lasts, so that a new leader can act on it.
    pub fn is_abandoned(&self) -> bool {
        self.settings.auto_delete && self.consumers.have_all_left()
    }

    /// Lets an [abandoned](Self::is_abandoned) queue that has messages wait for another consumer.
    pub fn postpone_auto_delete(&mut self) {
        if self.is_abandoned() && self.present_count() > 0 {
            self.consumers.forget_departures();
        }
    }

    pub(super) fn purge(&mut self, effects: &mut Vec<Effect>) -> Reply {
        let count = self.ready.len() + self.delayed.len();
        self.on_cleared(Exit::Purged, count, &[Stage::Ready, Stage::Delayed]);
        self.close_purged_notes();
        self.evicted += count;
        if !self.dead_letters.is_empty() {
            effects.push(Effect::DeadLettersPurged);
            for (message, _) in std::mem::take(&mut self.dead_letters).iter() {
                release(effects, message.seq);
            }
        }
        if self.has_pages() {
            self.purge_pages(effects);
        } else if self.delayed.is_empty() {
            self.ready.clear(|seq| release(effects, seq));
        } else {
            let mut seqs: Vec<Seq> = self.delayed.seqs().collect();
            self.ready.clear(|seq| seqs.push(seq));
            self.delayed = DelayedMessages::default();
            seqs.sort_unstable();
            for seq in seqs {
                release(effects, seq);
            }
        }
        Reply::Count(count)
    }

    /// Counts the `count` messages in `stages`, which are about to be removed.
    fn on_cleared(&mut self, exit: Exit, count: u64, stages: &[Stage]) {
        let oldest = self.browse(Seq(0)).take(Removals::MAX_LISTED);
        let cleared = oldest.filter(|(.., stage)| stages.contains(stage));
        let listed: Vec<_> = cleared.map(|(seq, meta, _)| (seq, meta.size())).collect();
        self.on_removed(exit, count, listed);
    }

    pub(super) fn delete(
        &mut self,
        if_unused: bool,
        if_empty: Option<u64>,
        effects: &mut Vec<Effect>,
    ) -> Reply {
        let count = self.ready.len() + self.delayed.len();
        let may_return = !self.acquired.is_empty()
            || (self.settings.safeguards.is_some() && Some(self.unsettled_count) > if_empty);
        if if_empty.is_some() && (count > 0 || may_return || !self.dead_letters.is_empty()) {
            return Reply::NotEmpty;
        }
        if if_unused && self.consumers.live_count() > 0 {
            return Reply::InUse;
        }
        let stages = [Stage::Ready, Stage::Delayed, Stage::Unsettled];
        self.on_cleared(Exit::QueueDeleted, self.present_count(), &stages);
        for consumer in self.consumers.iter().filter(|consumer| !consumer.cancelled) {
            effects.push(Effect::ConsumerCancelled { consumer: consumer.subscription.consumer });
        }
        for message in self.unsettled_messages() {
            self.ready.on_finished(message.seq);
        }
        self.ready.clear(|_| {});
        self.delayed = DelayedMessages::default();
        self.consumers = Consumers::default();
        self.consumers.set_single_active(Self::single_active_policy(&self.settings));
        self.unsettled_gets = Unsettled::default();
        self.acquired = Unsettled::default();
        self.unsettled_count = 0;
        self.unsettled_bytes = 0;
        self.next_timeout = NEVER;
        Reply::Count(count)
    }

    /// Applies new settings, except for the queue type, which is immutable.
    pub(super) fn configure(
        &mut self,
        now: Timestamp,
        settings: &Settings,
        effects: &mut Vec<Effect>,
    ) {
        let semantics = self.settings.semantics;
        let settings = Settings { semantics, ..settings.clone() }.normalize();
        let previous = std::mem::replace(&mut self.settings, settings);
        let scheduling = &self.settings.scheduling;
        self.limits.rate.on_rate_changed(now, scheduling.rate);
        self.ready.configure_groups(now, &self.settings);
        self.separate_backlog(&previous);
        if previous.delivery_limit != self.settings.delivery_limit {
            self.keep_promised_retries();
        }
        if let Some(notes) = &mut self.notes {
            notes.set_history_length(self.settings.history_length);
        }
        // Neither idle time before the change nor unverified downtime counts towards `x-expires`.
        let idle_rules =
            |it: &Settings| (it.expires, it.safeguards.and_then(|it| it.unverified_downtime));
        if idle_rules(&previous) != idle_rules(&self.settings) {
            self.mark_used(now);
        }
        if previous.single_active_consumer != self.settings.single_active_consumer {
            self.consumers.set_single_active(Self::single_active_policy(&self.settings));
            self.consumers.elect_active();
        }
        if previous.consumer_timeout != self.settings.consumer_timeout {
            let deadlines = self.consumers.iter().filter_map(|consumer| {
                let waiting_since = if consumer.credit.waiting().is_empty() { NEVER } else { now };
                let since = consumer.unsettled_since.min(waiting_since);
                Some(since + consumer.timeout(&self.settings)?)
            });
            let isolations = self.consumers.iter().filter_map(Consumer::isolated_until);
            self.next_timeout = deadlines.chain(isolations).min().unwrap_or(NEVER);
        }
        self.catch_up(now, effects);
    }

    pub(super) fn tick(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        self.check_consumer_timeouts(now, effects);
        self.catch_up(now, effects);
        let deadline = self.idle_deadline();
        if deadline > now {
            return;
        }
        if self.must_evacuate(deadline) {
            self.evacuate(effects);
        } else {
            self.expired = true;
            effects.push(Effect::Expired);
        }
    }

    fn idle_deadline(&self) -> Timestamp {
        match self.settings.expires {
            Some(expires) if self.is_unused() && !self.expired => self.last_used_at + expires,
            _ => NEVER,
        }
    }

    /// Whether the queue has no consumers, no pending dead letters, no acquired messages and, for a
    /// quorum queue or one whose expiry is imposed, no unsettled messages.
    fn is_unused(&self) -> bool {
        self.dead_letters.is_empty()
            && self.acquired.is_empty()
            && match self.settings.semantics {
                Semantics::Classic => {
                    let must_keep = self.settings.safeguards.is_some_and(|it| it.is_expiry_imposed);
                    self.consumers.live_count() == 0 && !(must_keep && self.unsettled_count > 0)
                }
                Semantics::Quorum => self.consumers.is_empty() && self.unsettled_gets.is_empty(),
            }
    }
}
