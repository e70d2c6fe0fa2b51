//! Arrival and delivery times, for monitoring.

use model::id::Seq;
use model::time::Timestamp;

use super::Queue;
use crate::unsettled::Unsettled;

impl Queue {
    /// Records when the newest message arrived. Drivers call this after [`Queue::restore_message`];
    /// [`Queue::apply`] does it for new messages.
    #[inline]
    pub fn record_arrival(&mut self, seq: Seq, at: Timestamp) {
        if self.arrivals.needs_mark(at) {
            let oldest_dead_letter = self.dead_letters().next().map(|(seq, _)| seq);
            let oldest = self.oldest().into_iter().chain(oldest_dead_letter).min().unwrap_or(seq);
            self.arrivals.mark(seq, at, oldest);
        }
    }

    /// When a message that is in the queue arrived. The result is too early by at most one
    /// second or one sixteenth of the message's age, whichever is more.
    pub fn arrived_at(&self, seq: Seq) -> Option<Timestamp> {
        self.arrivals.get(seq)
    }

    /// The oldest message that is ready, delayed or unsettled.
    pub fn oldest(&self) -> Option<Seq> {
        let unsettled = self.holders().filter_map(Unsettled::oldest);
        unsettled.chain(self.ready.oldest()).chain(self.delayed.seqs().next()).min()
    }

    /// The time of the earliest delivery that is still unsettled.
    pub fn unsettled_since(&self) -> Option<Timestamp> {
        self.holders().filter_map(Unsettled::first_delivery).min()
    }

    fn holders(&self) -> impl Iterator<Item = &Unsettled> {
        self.consumers.iter().map(|consumer| &consumer.unsettled).chain([&self.unsettled_gets])
    }
}
