//! The unsettled messages of one holder.
//!
//! ```text
//!  in_order       7 8 · 10 · · 13 14    ascending; · = hole left by a settlement
//!  out_of_order   9 3                   delivered after a newer message
//! ```
//!
//! Sequence numbers usually ascend and settlements usually follow delivery order, so only the ends
//! of the deque are touched. A message in the middle is found by binary search and leaves a hole
//! when it is settled. The deque is compacted when more than half of its entries are holes.

use std::collections::{BTreeMap, VecDeque};

use model::capacity::shrink_if_sparse;
use model::id::Seq;
use model::time::Timestamp;

use crate::error::DecodeError;
use crate::message::{Message, NEVER, SortedRun};
use crate::run_length;
use crate::varint::{self, Reader};

/// An unsettled message and its delivery time.
#[derive(Debug, Clone, Copy)]
struct Delivery {
    message: Message,
    /// [`NEVER`] marks a hole.
    delivered_at: Timestamp,
}

impl Delivery {
    fn is_hole(&self) -> bool {
        self.delivered_at == NEVER
    }
}

/// A message that was delivered after a newer message.
#[derive(Debug, Clone, Copy)]
struct OutOfOrderDelivery {
    delivery: Delivery,
    /// The generation and last sequence number of `in_order` at the time of delivery.
    after: (u64, Seq),
    /// Position among the out-of-order deliveries.
    ordinal: u64,
}

/// Compaction is not worthwhile up to this number of holes.
const COMPACTION_MIN_HOLES: usize = 32;

/// The unsettled messages of one consumer, or of all `basic.get` calls.
#[derive(Debug, Clone, Default)]
pub(crate) struct Unsettled {
    /// Never starts with a hole. The last entry is kept until the deque is empty, even as a hole,
    /// so that the delivery order can be reconstructed together with `out_of_order`.
    in_order: VecDeque<Delivery>,
    holes: usize,
    /// Incremented whenever `in_order` becomes non-empty.
    generation: u64,
    out_of_order: BTreeMap<Seq, OutOfOrderDelivery>,
    last_ordinal: u64,
}

impl Unsettled {
    pub(crate) fn len(&self) -> usize {
        self.in_order.len() - self.holes + self.out_of_order.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.in_order.is_empty() && self.out_of_order.is_empty()
    }

    pub(crate) fn insert(&mut self, message: Message, delivered_at: Timestamp) {
        debug_assert!(delivered_at != NEVER, "NEVER is reserved for holes");
        let delivery = Delivery { message, delivered_at };
        match self.in_order.back() {
            Some(newest) if newest.message.seq >= message.seq => {
                let after = (self.generation, newest.message.seq);
                self.last_ordinal += 1;
                let entry = OutOfOrderDelivery { delivery, after, ordinal: self.last_ordinal };
                self.out_of_order.insert(message.seq, entry);
            }
            Some(_) => self.in_order.push_back(delivery),
            None => {
                self.generation += 1;
                self.in_order.push_back(delivery);
            }
        }
    }

    /// Removes the messages in `first..=last`, passing them to `on_removed` in ascending order.
    pub(crate) fn take(&mut self, first: Seq, last: Seq, mut on_removed: impl FnMut(&Message)) {
        if self.out_of_order.is_empty() {
            self.take_in_order(first, last, on_removed);
        } else if first == last {
            match self.out_of_order.remove(&first) {
                Some(entry) => on_removed(&entry.delivery.message),
                None => self.take_in_order(first, last, on_removed),
            }
        } else if first < last {
            let in_range = self.out_of_order.range(first..=last);
            let mut messages: Vec<_> = in_range.map(|(_, entry)| entry.delivery.message).collect();
            for message in &messages {
                self.out_of_order.remove(&message.seq);
            }
            self.take_in_order(first, last, |message| messages.push(*message));
            messages.sort_unstable_by_key(|message| message.seq);
            messages.iter().for_each(on_removed);
        }
        shrink_if_sparse(&mut self.in_order);
    }

    /// The lowest sequence number.
    pub(crate) fn oldest(&self) -> Option<Seq> {
        let front = self.in_order.front().map(|delivery| delivery.message.seq);
        front.into_iter().chain(self.out_of_order.keys().next().copied()).min()
    }

    /// The time of the earliest delivery, assuming that time has not run backwards.
    pub(crate) fn first_delivery(&self) -> Option<Timestamp> {
        let out_of_order = self.out_of_order.values().map(|entry| &entry.delivery);
        out_of_order.chain(self.in_order.front()).map(|delivery| delivery.delivered_at).min()
    }

    /// The earliest delivery time, or [`NEVER`]. Scans all messages.
    pub(crate) fn min_delivered_at(&self) -> Timestamp {
        let out_of_order = self.out_of_order.values().map(|entry| &entry.delivery);
        let deliveries = self.in_order.iter().chain(out_of_order);
        deliveries.map(|delivery| delivery.delivered_at).min().unwrap_or(NEVER)
    }

    /// The sorted sequence numbers of messages delivered at or before `cutoff`. Scans all messages.
    pub(crate) fn delivered_up_to(&self, cutoff: Timestamp) -> Vec<Seq> {
        let due = self.deliveries().filter(|(_, delivered_at)| *delivered_at <= cutoff);
        let mut seqs: Vec<Seq> = due.map(|(message, _)| message.seq).collect();
        seqs.sort_unstable();
        seqs
    }

    /// Iterates over the messages and their delivery times in delivery order.
    pub(crate) fn deliveries(&self) -> impl Iterator<Item = (Message, Timestamp)> {
        let mut out_of_order: Vec<&OutOfOrderDelivery> = self.out_of_order.values().collect();
        out_of_order.sort_unstable_by_key(|entry| entry.ordinal);
        let mut out_of_order = out_of_order.into_iter().peekable();
        let mut in_order = self.in_order.iter().filter(|delivery| !delivery.is_hole()).peekable();
        std::iter::from_fn(move || {
            let is_out_of_order = match (out_of_order.peek(), in_order.peek()) {
                (Some(entry), Some(delivery)) => {
                    entry.after < (self.generation, delivery.message.seq)
                }
                (entry, _) => entry.is_some(),
            };
            let delivery =
                if is_out_of_order { &out_of_order.next()?.delivery } else { in_order.next()? };
            Some((delivery.message, delivery.delivered_at))
        })
    }

    /// The messages from sequence number `first` on.
    pub(crate) fn runs_from(&self, first: Seq) -> [SortedRun<'_>; 2] {
        let start = self.in_order.partition_point(|delivery| delivery.message.seq < first);
        let in_order = self.in_order.range(start..).filter(|delivery| !delivery.is_hole());
        [
            Box::new(in_order.map(|delivery| delivery.message)),
            Box::new(self.out_of_order.range(first..).map(|(_, entry)| entry.delivery.message)),
        ]
    }

    pub(crate) fn find(&self, seq: Seq) -> Option<Message> {
        self.find_delivery(seq).map(|delivery| delivery.message)
    }

    /// Changes a message, if it is here.
    pub(crate) fn update(&mut self, seq: Seq, change: impl FnOnce(&mut Message)) {
        let index = self.in_order.binary_search_by_key(&seq, |delivery| delivery.message.seq).ok();
        let in_order = index.map(|index| &mut self.in_order[index]);
        let out_of_order = self.out_of_order.get_mut(&seq).map(|entry| &mut entry.delivery);
        if let Some(delivery) = out_of_order.or(in_order) {
            change(&mut delivery.message);
        }
    }

    /// Counts `seq` and the later deliveries, which may be waiting for it, as delivered `now`.
    pub(crate) fn renew_from(&mut self, seq: Seq, now: Timestamp) {
        let mut is_later = false;
        for (message, delivered_at) in std::mem::take(self).deliveries() {
            is_later |= message.seq == seq;
            self.insert(message, if is_later { now } else { delivered_at });
        }
    }

    pub(crate) fn delivered_at(&self, seq: Seq) -> Option<Timestamp> {
        self.find_delivery(seq).map(|delivery| delivery.delivered_at)
    }

    fn find_delivery(&self, seq: Seq) -> Option<&Delivery> {
        let index = self.in_order.binary_search_by_key(&seq, |delivery| delivery.message.seq).ok();
        let found = index.map(|index| &self.in_order[index]).filter(|delivery| !delivery.is_hole());
        found.or_else(|| self.out_of_order.get(&seq).map(|entry| &entry.delivery))
    }

    /// Encodes the messages in delivery order.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        varint::put_len(out, self.len());
        run_length::encode(out, 0, self.deliveries());
    }

    /// Decodes at most `max_count` messages, failing if there are more.
    pub(crate) fn decode(max_count: u64, reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let count = reader.take()?;
        if count > max_count {
            return Err(DecodeError::Value("holder exceeds the total unsettled count"));
        }
        let mut unsettled = Self::default();
        run_length::decode(reader, 0, count, |(message, delivered_at)| {
            if delivered_at == NEVER || unsettled.find(message.seq).is_some() {
                return Err(DecodeError::Value("duplicate or invalid unsettled message"));
            }
            unsettled.insert(message, delivered_at);
            Ok(())
        })?;
        Ok(unsettled)
    }

    fn take_in_order(&mut self, first: Seq, last: Seq, mut on_removed: impl FnMut(&Message)) {
        while let Some(front) = self.in_order.front() {
            if front.is_hole() {
                self.holes -= 1;
            } else if front.message.seq < first {
                break;
            } else if front.message.seq > last {
                return;
            } else {
                on_removed(&front.message);
            }
            self.in_order.pop_front();
        }
        if self.in_order.is_empty() {
            return;
        }
        let start = self.in_order.partition_point(|delivery| delivery.message.seq < first);
        for delivery in self.in_order.range_mut(start..) {
            if delivery.message.seq > last {
                break;
            }
            if !delivery.is_hole() {
                delivery.delivered_at = NEVER;
                self.holes += 1;
                on_removed(&delivery.message);
            }
        }
        if self.holes > COMPACTION_MIN_HOLES && self.holes * 2 > self.in_order.len() {
            let end = self.in_order.back().map(|delivery| delivery.message.seq);
            self.in_order
                .retain(|delivery| !delivery.is_hole() || Some(delivery.message.seq) == end);
            self.holes = self.in_order.back().map_or(0, |delivery| usize::from(delivery.is_hole()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(seq: u64) -> Message {
        Message {
            seq: Seq(seq),
            properties: crate::meta::SizeClass(0),
            expires_at: NEVER,
            bytes: 1,
            delivery_count: 0,
            acquired_count: 0,
            suspicion: 0,
            priority: 0,
            delivered: true,
        }
    }

    fn take(unsettled: &mut Unsettled, first: u64, last: u64) -> Vec<u64> {
        let mut seqs = Vec::new();
        unsettled.take(Seq(first), Seq(last), |message| seqs.push(message.seq.0));
        seqs
    }

    #[test]
    fn take_yields_ascending_seqs() {
        let mut unsettled = Unsettled::default();
        for seq in [5, 6, 9, 2, 7, 12] {
            unsettled.insert(message(seq), Timestamp(seq));
        }
        assert_eq!(unsettled.len(), 6);
        assert_eq!(unsettled.min_delivered_at(), Timestamp(2));
        assert_eq!(take(&mut unsettled, 6, 9), [6, 7, 9]);
        assert_eq!(take(&mut unsettled, 6, 9), [0; 0]);
        assert_eq!(unsettled.find(Seq(9)), None);
        assert_eq!(unsettled.find(Seq(2)), Some(message(2)));
        assert_eq!(take(&mut unsettled, 9, 3), [0; 0], "an inverted range is empty");
        assert_eq!(take(&mut unsettled, 0, u64::MAX), [2, 5, 12]);
        assert!(unsettled.is_empty());
        assert_eq!(unsettled.len(), 0);
    }

    #[test]
    fn deliveries_iterate_in_delivery_order() {
        let mut unsettled = Unsettled::default();
        let order = |unsettled: &Unsettled| {
            unsettled.deliveries().map(|(message, _)| message.seq.0).collect::<Vec<_>>()
        };
        for seq in [5, 6, 9, 7, 2, 12] {
            unsettled.insert(message(seq), Timestamp(seq));
        }
        assert_eq!(order(&unsettled), [5, 6, 9, 7, 2, 12]);
        take(&mut unsettled, 5, 6);
        take(&mut unsettled, 9, 12);
        assert_eq!(order(&unsettled), [7, 2]);
        for seq in [11, 8, 13] {
            unsettled.insert(message(seq), Timestamp(seq));
        }
        assert_eq!(order(&unsettled), [7, 2, 11, 8, 13]);
        take(&mut unsettled, 13, 13);
        unsettled.insert(message(12), Timestamp(0));
        take(&mut unsettled, 11, 11);
        assert_eq!(order(&unsettled), [7, 2, 8, 12]);
        for seq in [1, 9, 3] {
            unsettled.insert(message(seq), Timestamp(0));
        }
        assert_eq!(order(&unsettled), [7, 2, 8, 12, 1, 9, 3], "order holds across generations");
        assert_eq!(unsettled.in_order.len(), 2);
        assert_eq!(take(&mut unsettled, 0, 20), [1, 2, 3, 7, 8, 9, 12]);
    }

    #[test]
    fn compaction_preserves_delivery_order() {
        let mut unsettled = Unsettled::default();
        for seq in 1..=200 {
            unsettled.insert(message(seq), Timestamp(0));
        }
        unsettled.insert(message(0), Timestamp(0));
        take(&mut unsettled, 2, 200);
        assert!(unsettled.in_order.len() < 100, "the deque was compacted");
        for seq in [150, 201] {
            unsettled.insert(message(seq), Timestamp(0));
        }
        let order: Vec<u64> = unsettled.deliveries().map(|(message, _)| message.seq.0).collect();
        assert_eq!(order, [1, 0, 150, 201]);
        assert_eq!(unsettled.len(), 4);
    }

    #[test]
    fn stuck_message_does_not_pin_settled_entries() {
        let mut unsettled = Unsettled::default();
        for seq in 0..100_000 {
            unsettled.insert(message(seq), Timestamp(0));
            if seq > 0 {
                assert_eq!(take(&mut unsettled, seq, seq), [seq]);
            }
            assert!(unsettled.in_order.len() <= 2 * COMPACTION_MIN_HOLES + 2);
        }
        assert_eq!(unsettled.len(), 1);
        assert_eq!(take(&mut unsettled, 0, 0), [0]);
        assert!(unsettled.is_empty());
    }
}
