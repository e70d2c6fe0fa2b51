//! Lets the only consumer of a Raft group *run ahead*: its node receives messages beyond the prefetch,
//! and passes each on when the consumer has room, without waiting for the log.
//!
//! Here those messages are ordinary deliveries. The queue sends them only while they are certain to be
//! the consumer's next ones, and otherwise recalls them. The node then answers with
//! [`Command::TakeBack`](crate::command::Command::TakeBack), as it does when the consumer slows down.

use std::cmp::Reverse;

use model::id::{ConsumerId, Seq};
use model::time::{Millis, Timestamp};
use serde::{Deserialize, Serialize};

use super::Queue;
use crate::command::Reply;
use crate::consumers::ConsumerSlot;
use crate::effect::Effect;
use crate::message::Message;

// Logs are replayed with these values, so a change needs a new cluster version.

/// The shortest TTL and consumer timeout that allow running ahead, which can take seconds of them.
const MIN_TIME_LEFT: Millis = Millis(60_000);
/// How long another client waits for the recalled messages, which precede the ready ones.
const RECALL_TIMEOUT: Millis = Millis(1000);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Ahead {
    consumer: ConsumerId,
    /// The most messages beyond the prefetch.
    count: u16,
    /// The priority and number of the last of them.
    last: (u8, Seq),
    is_recalled: bool,
    /// Until when the other consumers receive nothing.
    pub(super) holds_others_until: Option<Timestamp>,
    /// Whether the others no longer wait, so that the messages count as unsettled and return out of order.
    is_overdue: bool,
}

impl Queue {
    /// The consumer that runs ahead, and how many of its messages exceed its prefetch. To users these
    /// are still ready.
    pub fn ahead(&self) -> Option<(ConsumerId, u64)> {
        let consumer =
            self.consumers.get(self.ahead.as_ref().filter(|it| !it.is_overdue)?.consumer)?;
        let excess =
            consumer.assigned_count().saturating_sub(consumer.subscription.prefetch.into());
        Some((consumer.subscription.consumer, excess as u64))
    }

    /// The number in [`Self::ahead`], or 0.
    pub fn ahead_count(&self) -> u64 {
        self.ahead().map_or(0, |(_, count)| count)
    }

    /// The total body size of the messages that [`Self::ahead`] counts.
    pub fn ahead_bytes(&self) -> u64 {
        let Some(consumer) = self.ahead().and_then(|(id, _)| self.consumers.get(id)) else {
            return 0;
        };
        let excess = consumer.unsettled.deliveries().skip(consumer.subscription.prefetch.into());
        excess.map(|(message, _)| u64::from(message.bytes)).sum()
    }

    /// The unanswered [`Effect::Recall`] of a consumer, to repeat after a leader change.
    pub fn pending_recall(&self, consumer: ConsumerId) -> Option<Effect> {
        let ahead = self.ahead.as_ref().filter(|it| it.consumer == consumer && it.is_recalled);
        ahead.map(|_| Effect::Recall { consumer })
    }

    pub(super) fn begin_ahead(
        &mut self,
        consumer: ConsumerId,
        count: u16,
        effects: &mut Vec<Effect>,
    ) {
        if self.ahead.is_some() {
            return effects.push(Effect::Recall { consumer });
        }
        let last = (u8::MAX, Seq(0));
        self.ahead = Some(Box::new(Ahead {
            consumer,
            count,
            last,
            is_recalled: false,
            holds_others_until: None,
            is_overdue: false,
        }));
    }

    /// Delivers ahead as far as possible, or recalls. Follows every command while a consumer runs ahead.
    pub(super) fn run_ahead(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        self.ahead.take_if(|ahead| !self.consumers.contains(ahead.consumer));
        if self.consumers.is_held && self.ahead_deadline().is_none_or(|deadline| deadline <= now) {
            self.release_others();
            self.catch_up(now, effects);
        }
        while let Some(&Ahead { consumer, count, last, is_recalled, .. }) = self.ahead.as_deref() {
            let Some(slot) = self.consumers.find(consumer) else { return };
            let (excess, next) = (self.ahead_count(), self.ready.nth(0).and_then(Result::ok));
            let is_preceded = self.ready.has_requeued()
                || next
                    .is_some_and(|it| (Reverse(it.priority), it.seq) < (Reverse(last.0), last.1));
            if is_recalled || !self.may_run_ahead(slot) || (excess > 0 && is_preceded) {
                return self.recall(effects);
            }
            let is_suitable = |it: &Message| {
                !it.is_suspect()
                    && it.expires_at >= now + MIN_TIME_LEFT
                    && self.consumers.at(slot).takes_ahead(it)
            };
            if excess >= count.into()
                || self.ready.has_requeued()
                || !next.is_some_and(|it| is_suitable(&it))
            {
                return;
            }
            let (Some(message), Some(ahead)) = (self.ready.pop(), &mut self.ahead) else { return };
            ahead.last = (message.priority, message.seq);
            self.assign(now, slot, message, effects);
            self.consumers.on_served_ahead();
            self.expire(now, effects);
        }
    }

    /// Another consumer would have to wait for the messages, and a limit would have to count them.
    fn may_run_ahead(&self, slot: ConsumerSlot) -> bool {
        let has_length_limit =
            self.settings.max_length.is_some() || self.settings.max_length_bytes.is_some();
        let timeout = self.consumers.at(slot).timeout(&self.settings);
        self.consumers.is_only_receiver(slot)
            && !self.is_limited()
            && !has_length_limit
            && timeout.is_none_or(|timeout| timeout >= MIN_TIME_LEFT)
    }

    /// Keeps another client from receiving later messages before those that are ahead, and returns
    /// whether there are any.
    pub(super) fn hold_others(&mut self, now: Timestamp) -> bool {
        let must_wait = self.ahead_count() > 0;
        if must_wait && let Some(ahead) = &mut self.ahead {
            ahead.holds_others_until.get_or_insert(now + RECALL_TIMEOUT);
            self.consumers.is_held = true;
        }
        must_wait
    }

    fn release_others(&mut self) {
        self.consumers.is_held = false;
        if let Some(ahead) = &mut self.ahead {
            (ahead.holds_others_until, ahead.is_overdue) = (None, true);
        }
    }

    pub(super) fn ahead_deadline(&self) -> Option<Timestamp> {
        self.ahead.as_ref()?.holds_others_until
    }

    /// See [`Command::Recall`](crate::command::Command::Recall).
    pub(super) fn recall_for_client(&mut self, now: Timestamp, effects: &mut Vec<Effect>) -> Reply {
        self.recall(effects);
        if self.hold_others(now) { Reply::Recalling } else { Reply::Done }
    }

    fn recall(&mut self, effects: &mut Vec<Effect>) {
        if let Some(ahead) = self.ahead.as_mut().filter(|ahead| !ahead.is_recalled) {
            ahead.is_recalled = true;
            effects.push(Effect::Recall { consumer: ahead.consumer });
        }
    }

    pub(super) fn take_back(
        &mut self,
        now: Timestamp,
        id: ConsumerId,
        seen: &[(Seq, Seq)],
        effects: &mut Vec<Effect>,
    ) -> Reply {
        let ahead = self.ahead.take_if(|it| it.consumer == id);
        self.consumers.is_held &= ahead.is_none();
        let is_overdue = ahead.is_some_and(|it| it.is_overdue);
        let Some(slot) = self.consumers.find(id) else { return Reply::Count(0) };
        let consumer = self.consumers.at(slot);
        let is_seen = |seq: Seq| seen.iter().any(|(first, last)| (*first..=*last).contains(&seq));
        let deliveries = consumer.unsettled.deliveries().map(|(message, _)| message);
        let unseen: Vec<Message> = deliveries.filter(|message| !is_seen(message.seq)).collect();
        let prefetch = if consumer.cancelled { 0 } else { consumer.subscription.prefetch.into() };
        let room = usize::saturating_sub(prefetch, consumer.unsettled.len() - unseen.len());
        // These stay, because the consumer's connection may have reserved memory for them.
        let (repeated, returned) = unseen.split_at(room.min(unseen.len()));
        effects.extend(repeated.iter().map(|it| Effect::Deliver {
            consumer: id,
            seq: it.seq,
            redelivered: it.delivered,
            delivery_count: it.delivery_count,
        }));
        for message in returned {
            self.consumers.at_mut(slot).unsettled.take(message.seq, message.seq, |_| {});
            self.untrack_unsettled(message);
            let delivered = message.delivered || is_overdue;
            self.ready.requeue_in_place(Message { delivered, ..*message });
        }
        // The empty range settles nothing, and the returned messages leave the consumer's window.
        self.on_consumer_settled(now, slot, Seq(1), Seq(0));
        let bytes = returned.iter().map(|message| u64::from(message.bytes)).sum();
        self.on_sent(now, id, u32::try_from(returned.len()).unwrap_or(u32::MAX), bytes, effects);
        self.catch_up(now, effects);
        Reply::Count(unseen.len() as u64)
    }
}
