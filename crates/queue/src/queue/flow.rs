//! Assignment of messages to consumers, and their release under byte credit (`crate::credit`).

use model::id::{ConsumerId, Seq};
use model::time::{Millis, Timestamp};

use super::Queue;
use crate::consumers::Slot;
use crate::effect::Effect;
use crate::message::Message;

/// A message with at most this TTL could expire merely because a window is full for a moment.
const SHORT_TTL: Millis = Millis(1_000);

impl Queue {
    /// The size (see [`crate::head::Head::size`]) of the message that `basic.get` would return
    /// now; 0 if there is none. Like a command, it may expire messages.
    pub fn next_size(&mut self, now: Timestamp, effects: &mut Vec<Effect>) -> u64 {
        self.catch_up(now, effects);
        self.ready.nth(0).map_or(0, |message| message.size())
    }

    /// The unanswered [`Effect::CreditRequest`] of a consumer, to repeat after a leader change.
    pub fn credit_request(&self, consumer: ConsumerId) -> Option<Effect> {
        let (last, bytes) = self.consumers.get(consumer)?.credit.request?;
        Some(Effect::CreditRequest { consumer, last, bytes })
    }

    /// Gives `message` to a consumer, and delivers it if the consumer has credit.
    #[inline]
    pub(super) fn assign(
        &mut self,
        now: Timestamp,
        slot: Slot,
        message: Message,
        effects: &mut Vec<Effect>,
    ) {
        let consumer = self.consumers.at_mut(slot);
        if consumer.terms.granted && !consumer.terms.no_ack {
            consumer.grant -= 1;
        }
        if consumer.credit.waiting().is_empty() {
            if consumer.unsent == 0 {
                consumer.credit.progress_at = now;
            }
            if consumer.has_credit_for(&message) {
                return self.deliver(now, slot, message, effects);
            }
        }
        if let Some(timeout) = consumer.terms.timeout.or(self.settings.consumer_timeout) {
            self.next_timeout = self.next_timeout.min(now + timeout);
        }
        self.unsettled += 1;
        self.unsettled_bytes += u64::from(message.bytes);
        consumer.credit.push(message);
        self.deliver_waiting(now, slot, None, effects);
    }

    pub(super) fn credit(
        &mut self,
        now: Timestamp,
        consumer: ConsumerId,
        last: Seq,
        effects: &mut Vec<Effect>,
    ) {
        let Some(slot) = self.consumers.find(consumer) else { return };
        self.deliver_waiting(now, slot, Some(last), effects);
    }

    /// Delivers waiting messages that the request `granted` or standing credit covers, and
    /// requests credit for the rest.
    pub(super) fn deliver_waiting(
        &mut self,
        now: Timestamp,
        slot: Slot,
        granted: Option<Seq>,
        effects: &mut Vec<Effect>,
    ) {
        loop {
            let consumer = self.consumers.at_mut(slot);
            let Some(&message) = consumer.credit.waiting().front() else { return };
            let is_granted = consumer.credit.request.is_some_and(|(last, _)| granted == Some(last));
            if !is_granted && !consumer.has_credit_for(&message) {
                let (batch, id) = (consumer.terms.window_bytes.into(), consumer.terms.consumer);
                if let Some((last, bytes)) = consumer.credit.open_request(batch) {
                    effects.push(Effect::CreditRequest { consumer: id, last, bytes });
                }
                return;
            }
            consumer.credit.pop();
            self.no_longer_held(&message);
            self.deliver(now, slot, message, effects);
        }
    }

    /// Returns a consumer's waiting messages to their places. The client never saw them, so they
    /// have not failed. They are flagged as redelivered because another consumer may already have
    /// received younger messages.
    pub(super) fn unassign(&mut self, slot: Slot) {
        while let Some(message) = self.consumers.at_mut(slot).credit.pop() {
            self.no_longer_held(&message);
            self.ready.put_in_place(Message { delivered: true, ..message });
        }
    }

    /// Keeps a full window from causing drops. If `arrival` has a short TTL or exceeds a length
    /// limit, ready messages go to reading consumers beyond their windows. Returns a consumer for
    /// `arrival` itself if it still needs one.
    pub(super) fn absorb_burst(
        &mut self,
        now: Timestamp,
        arrival: &Message,
        effects: &mut Vec<Effect>,
    ) -> Option<Slot> {
        while self.consumers.next().is_none()
            && (arrival.expires_at <= now + SHORT_TTL || self.is_over(Some(arrival)))
        {
            let slot = self.consumers.next_for_burst(now)?;
            let Some(message) = self.ready.pop() else { return Some(slot) };
            self.assign(now, slot, message, effects);
            self.expire(now, effects);
        }
        None
    }
}
