//! Settlement, requeueing and consumer timeouts.

use model::balance::Exit;
use model::capacity::KEPT_CAPACITY;
use model::id::{ConsumerId, Seq};
use model::time::{Millis, Timestamp};

use super::blame::{STOP_TIME, Verdict};
use super::{Queue, release};
use crate::command::{Detach, Outcome};
use crate::consumers::ConsumerSlot;
use crate::effect::{DeadLetterReason, Effect};
use crate::message::{Message, NEVER};
use crate::settings::{Semantics, Settings};

impl Queue {
    #[expect(clippy::too_many_arguments, reason = "mirrors the fields of Command::Settle")]
    pub(super) fn settle(
        &mut self,
        now: Timestamp,
        consumer: Option<ConsumerId>,
        first: Seq,
        last: Seq,
        outcome: Outcome,
        more: bool,
        effects: &mut Vec<Effect>,
    ) {
        let unsettled_before = self.unsettled_count;
        let slot = match consumer {
            Some(id) => match self.consumers.find(id) {
                Some(slot) => Some(slot),
                None => return self.finish_settlement(now, more, effects),
            },
            None => None,
        };
        let unsettled = match slot {
            Some(slot) => &mut self.consumers.at_mut(slot).unsettled,
            None => &mut self.unsettled_gets,
        };
        if matches!(outcome, Outcome::Accept | Outcome::Unreadable) {
            let exit =
                if outcome == Outcome::Accept { Exit::Acknowledged } else { Exit::Unreadable };
            let (mut messages, mut bytes) = (0, 0);
            unsettled.take(first, last, |message| {
                messages += 1;
                bytes += u64::from(message.bytes);
                self.ready.on_finished(message.seq);
                if let Some(notes) = &mut self.notes {
                    notes.on_left(message.seq, message.delivery_count, exit);
                }
                release(effects, message.seq);
            });
            self.unsettled_count -= messages;
            self.unsettled_bytes -= bytes;
            self.balance.add_left(exit, messages);
        } else {
            let held = unsettled.len();
            let mut requeued = std::mem::take(&mut self.requeue_buffer);
            unsettled.take(first, last, |message| requeued.push(*message));
            let failed = matches!(outcome, Outcome::Retry | Outcome::Lost)
                || (outcome == Outcome::Nack && self.settings.has_retry_multiplier());
            let judged = slot.filter(|_| failed && self.settings.assigns_blame());
            for mut message in requeued.drain(..) {
                self.untrack_unsettled(&message);
                let verdict = match (outcome, judged.map(|slot| self.consumers.at_mut(slot))) {
                    (Outcome::Discard | Outcome::GiveUp, _) => {
                        self.reject(message, outcome == Outcome::GiveUp, effects);
                        continue;
                    }
                    (Outcome::Reschedule { is_failure, delay }, _) => {
                        Verdict::Reported { is_failure, delay }
                    }
                    (_, Some(consumer)) => consumer.judge_failure(now, &mut message, outcome, held),
                    (_, None) if failed => Verdict::Failed,
                    (_, None) => Verdict::Returned,
                };
                self.requeue(now, message, verdict, effects);
            }
            requeued.shrink_to(KEPT_CAPACITY);
            self.requeue_buffer = requeued;
        }
        let is_judged = self.unsettled_count < unsettled_before && self.settings.assigns_blame();
        if let Some(slot) = slot.filter(|_| is_judged) {
            let conduct = &mut self.consumers.at_mut(slot).conduct;
            conduct.has_settled = true;
            if matches!(outcome, Outcome::Accept | Outcome::Discard | Outcome::GiveUp) {
                conduct.rejected.clear();
            }
        }
        match slot {
            Some(slot) => self.on_consumer_settled(now, slot, first, last),
            None if self.settings.semantics == Semantics::Quorum
                && self.unsettled_count < unsettled_before =>
            {
                self.mark_used(now);
            }
            None => {}
        }
        self.finish_settlement(now, more, effects);
    }

    /// Removes a message that its consumer does not want again, or parks it. With `is_reported`, the
    /// worker has asked for the attention of an operator, so the message is never dropped.
    fn reject(&mut self, mut message: Message, is_reported: bool, effects: &mut Vec<Effect>) {
        let may_park = is_reported || self.settings.safeguards.is_some_and(|it| it.parks_rejected);
        message.delivered |= may_park;
        if may_park && self.park(message) {
            return;
        }
        let reason = DeadLetterReason::Rejected;
        if is_reported {
            self.remove(message, reason, true, effects);
        } else {
            self.discard(message, reason, effects);
        }
    }

    /// Requeues everything that the consumers in `slots` hold, and the gets of `detach`. Each
    /// holder's messages keep their delivery order; holders are merged oldest message first.
    pub(super) fn requeue_detached(
        &mut self,
        now: Timestamp,
        slots: &[ConsumerSlot],
        detach: &Detach,
        effects: &mut Vec<Effect>,
    ) {
        let mut requeued = Vec::new();
        if !detach.gets.is_empty() {
            let all_gets = self.unsettled_gets.deliveries();
            let gets = all_gets.filter(|(message, _)| detach.gets.contains(&message.seq));
            // The client has asked for each of these, so it has started them.
            let verdict = if detach.failed { Verdict::Failed } else { Verdict::Returned };
            requeued.extend(with_merge_keys(gets, verdict));
            for &seq in &detach.gets {
                self.unsettled_gets.take(seq, seq, |_| {});
            }
        }
        let verdicts = if detach.failed {
            self.judge_loss(slots, requeued.len())
        } else {
            vec![Verdict::Returned; slots.len()]
        };
        for (&slot, verdict) in slots.iter().zip(verdicts) {
            let consumer = self.consumers.at_mut(slot);
            let unsettled = std::mem::take(&mut consumer.unsettled);
            requeued.extend(with_merge_keys(unsettled.deliveries(), verdict));
            consumer.unsettled_since = NEVER;
        }
        if requeued.is_empty() {
            return;
        }
        requeued.sort_by_key(|(key, ..)| *key);
        for (_, message, verdict) in requeued {
            self.untrack_unsettled(&message);
            self.requeue(now, message, verdict, effects);
        }
        if self.settings.semantics == Semantics::Quorum {
            self.mark_used(now);
            if !detach.failed {
                self.ready.sort_requeued();
            }
        }
    }

    /// Requeues messages that exceeded the consumer timeout. A classic queue requeues all messages
    /// of an affected consumer.
    pub(super) fn check_consumer_timeouts(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        if now < self.next_timeout {
            return;
        }
        self.next_timeout = NEVER;
        let mut timed_out = false;
        for slot in self.consumers.slots().collect::<Vec<_>>() {
            self.check_isolation(now, slot);
            let consumer = self.consumers.at_mut(slot);
            let Some(timeout) = consumer.timeout(&self.settings) else { continue };
            if !consumer.subscription.no_ack && !consumer.credit.waiting().is_empty() {
                // A stalled connection never grants credit: the first message times out as if
                // it had been delivered.
                let since = consumer.credit.progress_at;
                if since + timeout > now {
                    self.next_timeout = self.next_timeout.min(since + timeout);
                } else if let Some(message) = consumer.credit.pop() {
                    consumer.unsettled.insert(message, since);
                    consumer.unsettled_since = consumer.unsettled_since.min(since);
                }
            }
            if consumer.unsettled.is_empty() {
                continue;
            }
            if consumer.unsettled_since + timeout <= now {
                // The cached time is only a lower bound, because settlements do not advance it.
                consumer.unsettled_since = consumer.unsettled.min_delivered_at();
            }
            if consumer.unsettled_since + timeout > now {
                self.next_timeout = self.next_timeout.min(consumer.unsettled_since + timeout);
                continue;
            }
            timed_out = true;
            let cutoff = match self.settings.semantics {
                Semantics::Classic => NEVER,
                Semantics::Quorum => Timestamp(now.0.saturating_sub(timeout.0)),
            };
            let verdicts = self.judge_timeout(slot);
            let consumer = self.consumers.at_mut(slot);
            let overdue = consumer.unsettled.delivered_up_to(cutoff);
            if !consumer.cancelled {
                consumer.overdue.extend(&overdue);
            }
            let (id, returned) = (consumer.subscription.consumer, overdue.len() as u64);
            effects.push(Effect::TimedOut { consumer: id, returned });
            self.requeue_overdue(now, slot, &overdue, verdicts, effects);
            self.unassign(slot);
            self.consumers.end_isolation(slot);
            let consumer = self.consumers.at(slot);
            if !consumer.unsettled.is_empty() {
                self.next_timeout = self.next_timeout.min(consumer.unsettled_since + timeout);
            }
            self.consumers.update_rotation(slot);
            self.remove_if_drained(now, slot);
        }
        if timed_out {
            self.consumers.elect_active();
        }
    }

    fn requeue_overdue(
        &mut self,
        now: Timestamp,
        slot: ConsumerSlot,
        overdue: &[Seq],
        [earliest, others]: [Verdict; 2],
        effects: &mut Vec<Effect>,
    ) {
        let mut requeued = std::mem::take(&mut self.requeue_buffer);
        let consumer = self.consumers.at_mut(slot);
        let first = consumer.unsettled.deliveries().next().map(|(message, _)| message.seq);
        for seq in overdue {
            consumer.unsettled.take(*seq, *seq, |message| requeued.push(*message));
        }
        consumer.unsettled_since = consumer.unsettled.min_delivered_at();
        for message in requeued.drain(..) {
            self.untrack_unsettled(&message);
            let verdict = if Some(message.seq) == first { earliest } else { others };
            self.requeue(now, message, verdict, effects);
        }
        requeued.shrink_to(KEPT_CAPACITY);
        self.requeue_buffer = requeued;
    }

    /// Updates a consumer after a settlement, which may have unblocked it or left it without
    /// messages.
    pub(super) fn on_consumer_settled(
        &mut self,
        now: Timestamp,
        slot: ConsumerSlot,
        first: Seq,
        last: Seq,
    ) {
        let consumer = self.consumers.at_mut(slot);
        if consumer.unsettled.is_empty() {
            consumer.unsettled_since = NEVER;
            if consumer.cancelled {
                return self.remove_if_drained(now, slot);
            }
        }
        let mut recovered = false;
        if !consumer.overdue.is_empty() {
            consumer.settle_overdue(first, last);
            recovered = consumer.overdue.is_empty();
        }
        if consumer.isolated_until().is_some() && consumer.assigned_count() == 0 {
            self.consumers.end_isolation(slot);
        }
        if recovered || self.consumers.needs_election() {
            self.consumers.elect_active();
        }
        self.consumers.update_rotation(slot);
    }

    fn finish_settlement(&mut self, now: Timestamp, more: bool, effects: &mut Vec<Effect>) {
        if more {
            self.dispatch_deferred = true;
        } else if self.dispatch_deferred || !self.ready.is_empty() || self.delayed.deadline() <= now
        {
            self.catch_up(now, effects);
        }
    }

    pub(super) fn untrack_unsettled(&mut self, message: &Message) {
        self.unsettled_count -= 1;
        self.unsettled_bytes -= u64::from(message.bytes);
    }

    /// Requeues a message, possibly after a retry delay, or parks or discards it if it exceeds the
    /// delivery limit.
    fn requeue(
        &mut self,
        now: Timestamp,
        mut message: Message,
        verdict: Verdict,
        effects: &mut Vec<Effect>,
    ) {
        message.delivered = true;
        message.acquired_count = message.acquired_count.saturating_add(1);
        let requested = if let Verdict::Reported { delay, .. } = verdict { delay } else { None };
        if message.acquired_count >= super::LOOPING_REQUEUES && requested.is_none_or(|it| it.0 == 0)
        {
            self.redelivery_loop = Some((message.seq, message.acquired_count));
        }
        let failed = verdict.apply(&mut message, &self.settings);
        let Settings { delivery_limit, semantics, .. } = self.settings;
        let is_returned = matches!(verdict, Verdict::Returned | Verdict::Reported { .. });
        let retry = self.settings.scheduling.retry.filter(|_| failed || is_returned);
        if failed {
            message.delivery_count = message.delivery_count.saturating_add(1);
            if self.settings.is_over_delivery_limit(message.delivery_count) {
                if verdict != Verdict::FailedUnlessStopping {
                    return self.give_up(message, effects);
                }
                return self.delay(message, now + STOP_TIME + Millis(1));
            }
            if semantics == Semantics::Classic && (delivery_limit.is_some() || retry.is_some()) {
                effects.push(Effect::MetaChanged { seq: message.seq });
            }
        }
        match requested.or_else(|| retry?.delay(message.seq, failed, message.delivery_count)) {
            Some(delay) => self.delay(self.within_limit(message), now + delay),
            None => self.ready.requeue(message),
        }
    }

    fn delay(&mut self, message: Message, until: Timestamp) {
        if let Some(groups) = self.ready.groups_mut() {
            groups.on_delayed(&message);
        }
        self.delayed.push(message, until);
    }

    /// Requeues the messages whose delay has ended. One beyond its limit has only waited for a cancel.
    pub(super) fn end_delays(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        while let Some(message) = self.delayed.pop_due(now) {
            let settings = &self.settings;
            if settings.assigns_blame() && settings.is_over_delivery_limit(message.delivery_count) {
                self.give_up(message, effects);
            } else {
                self.ready.requeue(message);
            }
        }
    }

    /// Forgives the failures beyond a limit that has been lowered since. [`Self::end_delays`] would
    /// otherwise remove the message without the attempt that it waits for.
    fn within_limit(&self, message: Message) -> Message {
        let limit = self.settings.delivery_limit.filter(|_| self.settings.assigns_blame());
        Message { delivery_count: message.delivery_count.min(limit.unwrap_or(u32::MAX)), ..message }
    }

    /// Applies [`Self::within_limit`] to the messages that wait for a retry.
    pub(super) fn keep_promised_retries(&mut self) {
        let beyond = self
            .delayed
            .iter()
            .filter(|it| self.settings.is_over_delivery_limit(it.delivery_count));
        for message in beyond.copied().collect::<Vec<_>>() {
            if let Some(due) = self.delayed.due_at(message.seq).filter(|due| *due != NEVER) {
                self.delayed.remove(message.seq);
                self.delayed.push(self.within_limit(message), due);
            }
        }
    }

    /// Parks or discards a message that has exceeded the delivery limit.
    fn give_up(&mut self, message: Message, effects: &mut Vec<Effect>) {
        if !self.park(message) {
            self.discard(message, DeadLetterReason::DeliveryLimit, effects);
        }
    }
}

/// Pairs each delivery with the highest sequence number so far. The keys never decrease, so a stable
/// sort by them merges several holders without reordering any of them.
fn with_merge_keys(
    deliveries: impl Iterator<Item = (Message, Timestamp)>,
    verdict: Verdict,
) -> impl Iterator<Item = (Seq, Message, Verdict)> {
    deliveries.scan(Seq(0), move |highest, (message, _)| {
        *highest = message.seq.max(*highest);
        Some((*highest, message, verdict))
    })
}
