//! Assignment of messages to consumers, and their delivery as credit allows (`crate::credit`).

use model::id::{ConsumerId, Seq};
use model::time::{Millis, Timestamp};

use super::Queue;
use crate::consumers::ConsumerSlot;
use crate::effect::Effect;
use crate::message::Message;

/// A message with at most this TTL could expire merely because a window is full for a moment.
const SHORT_TTL: Millis = Millis(1_000);

impl Queue {
    /// The size (see [`crate::meta::MessageMeta::size`]) of the message that `basic.get` would
    /// return now, or 0 if there is none. Like a command, this call may expire messages.
    pub fn next_size(&mut self, now: Timestamp, effects: &mut Vec<Effect>) -> u64 {
        self.catch_up(now, effects);
        self.offer(now, effects).map_or(0, |(_, message)| message.size())
    }

    /// The unanswered [`Effect::CreditRequest`] of a consumer, to repeat after a leader change.
    pub fn credit_request(&self, consumer: ConsumerId) -> Option<Effect> {
        let (last, bytes) = self.consumers.get(consumer)?.credit.request?;
        Some(Effect::CreditRequest { consumer, last, bytes })
    }

    /// Makes a `no_ack` consumer settle its further deliveries, without a limit on their number.
    pub fn track_deliveries(&mut self, consumer: ConsumerId, timeout: Option<Millis>) {
        if let Some(slot) = self.consumers.find(consumer) {
            let it = &mut self.consumers.at_mut(slot).subscription;
            (it.no_ack, it.requires_grants, it.prefetch, it.timeout) = (false, false, 0, timeout);
        }
    }

    /// Whether a consumer can take a message now.
    pub fn has_available_consumer(&self) -> bool {
        self.consumers.next().is_some()
    }

    /// Whether messages wait only because the window of a consumer that keeps reading is full.
    pub fn is_outrun(&mut self, now: Timestamp) -> bool {
        self.ready_count() > 0
            && !self.has_available_consumer()
            && self.consumers.next_for_burst(now).is_some()
    }

    /// Whether further deliveries to `consumer` depend on a [`Command::Sent`].
    ///
    /// [`Command::Sent`]: crate::command::Command::Sent
    pub fn is_waiting_for_socket(&self, consumer: ConsumerId) -> bool {
        let consumer = self.consumers.get(consumer);
        consumer.is_some_and(|state| state.is_window_full() || !state.credit.waiting().is_empty())
    }

    /// Gives `message` to a consumer, and delivers it if the consumer has credit.
    #[inline]
    pub(super) fn assign(
        &mut self,
        now: Timestamp,
        slot: ConsumerSlot,
        message: Message,
        effects: &mut Vec<Effect>,
    ) {
        if message.is_suspect() {
            self.begin_trial(now, slot, &message);
        }
        let consumer = self.consumers.at_mut(slot);
        if let Some(credit) = &mut consumer.link_credit {
            *credit -= 1;
        } else if consumer.needs_grants() {
            consumer.grant -= 1;
        }
        if consumer.credit.waiting().is_empty() {
            if consumer.unsent_bytes == 0 {
                consumer.credit.progress_at = now;
            }
            if consumer.has_credit_for(&message) {
                return self.deliver(now, slot, message, effects);
            }
        }
        if let Some(timeout) = consumer.timeout(&self.settings) {
            self.next_timeout = self.next_timeout.min(now + timeout);
        }
        self.unsettled_count += 1;
        self.unsettled_bytes += u64::from(message.bytes);
        consumer.credit.push(message);
        self.deliver_waiting(now, slot, None, effects);
    }

    /// Delivers the waiting messages that have credit, and requests credit for the rest. `granted`
    /// is the last sequence number of the credit request that was just answered, if any. Other
    /// messages need base credit.
    pub(super) fn deliver_waiting(
        &mut self,
        now: Timestamp,
        slot: ConsumerSlot,
        granted: Option<Seq>,
        effects: &mut Vec<Effect>,
    ) {
        loop {
            let consumer = self.consumers.at_mut(slot);
            let Some(&message) = consumer.credit.waiting().front() else { return };
            let is_granted = consumer.credit.request.is_some_and(|(last, _)| granted == Some(last));
            if !is_granted && !consumer.has_credit_for(&message) {
                let (batch_bytes, id) =
                    (consumer.subscription.window_bytes.into(), consumer.subscription.consumer);
                if let Some((last, bytes)) = consumer.credit.open_request(batch_bytes) {
                    effects.push(Effect::CreditRequest { consumer: id, last, bytes });
                }
                return;
            }
            consumer.credit.pop();
            self.untrack_unsettled(&message);
            self.deliver(now, slot, message, effects);
        }
    }

    /// Requeues the messages that wait for a consumer's credit at their original positions. The
    /// client never saw them, so they do not count as failed. They are flagged as redelivered
    /// because another consumer may already have received newer messages.
    pub(super) fn unassign(&mut self, slot: ConsumerSlot) {
        while let Some(message) = self.consumers.at_mut(slot).credit.pop() {
            if let Some(credit) = &mut self.consumers.at_mut(slot).link_credit {
                *credit = credit.saturating_add(1);
            }
            self.untrack_unsettled(&message);
            self.ready.requeue_in_place(Message { delivered: true, ..message });
        }
    }

    /// Prevents drops caused by a briefly full window. If `incoming` has a short TTL or exceeds a
    /// length limit, ready messages are assigned beyond the windows of consumers that are still
    /// reading. Returns a consumer for `incoming` itself if it still needs one.
    pub(super) fn assign_burst(
        &mut self,
        now: Timestamp,
        incoming: &Message,
        effects: &mut Vec<Effect>,
    ) -> Option<ConsumerSlot> {
        while self.consumers.next().is_none()
            && !self.ready.is_head_paged()
            && (incoming.expires_at <= now + SHORT_TTL || self.exceeds_limits(Some(incoming)))
        {
            let slot = self.consumers.next_for_burst(now)?;
            let Some(message) = self.take_next(now, effects) else { return Some(slot) };
            self.assign(now, slot, message, effects);
            self.expire(now, effects);
        }
        None
    }
}
