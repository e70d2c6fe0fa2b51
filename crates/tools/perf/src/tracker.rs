//! Detects lost, duplicated and reordered messages.

/// A consumer's position in one publisher's sequence, used to detect reordering.
#[derive(Debug, Clone, Copy, Default)]
pub struct OrderCursor {
    next: u64,
}

/// A bitmap of the messages received from one publisher.
#[derive(Debug, Default)]
pub struct DeliveryTracker {
    seen: Vec<u64>,
    /// Messages received at least once.
    pub distinct: u64,
    /// Duplicates without the redelivered flag.
    pub duplicated: u64,
    /// Duplicates with the redelivered flag, which at-least-once delivery allows.
    pub repeated: u64,
    /// Messages that reached a consumer after a later message, without the redelivered flag.
    pub reordered: u64,
}

impl DeliveryTracker {
    #[inline]
    pub fn record(&mut self, cursor: &mut OrderCursor, seq: u64, redelivered: bool) {
        let word = usize::try_from(seq / 64).expect("sequence numbers have 40 bits");
        let bit = 1 << (seq % 64);
        if word >= self.seen.len() {
            self.seen.resize(word + 1, 0);
        }
        if self.seen[word] & bit != 0 {
            *(if redelivered { &mut self.repeated } else { &mut self.duplicated }) += 1;
            return;
        }
        self.seen[word] |= bit;
        self.distinct += 1;
        if seq >= cursor.next {
            cursor.next = seq + 1;
        } else if !redelivered {
            self.reordered += 1;
        }
    }

    pub fn contains(&self, seq: u64) -> bool {
        let word = usize::try_from(seq / 64).ok().and_then(|index| self.seen.get(index));
        word.is_some_and(|word| word & 1 << (seq % 64) != 0)
    }

    /// Counts the sequence numbers below `published` that were never received.
    pub fn lost(&self, published: u64) -> u64 {
        (0..published).filter(|seq| !self.contains(*seq)).count() as u64
    }

    /// The highest received sequence number plus one.
    pub fn next_seq(&self) -> u64 {
        let last = self.seen.last().map_or(0, |word| 64 - u64::from(word.leading_zeros()));
        (self.seen.len() as u64).saturating_sub(1) * 64 + last
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn track(deliveries: &[(u64, bool)]) -> DeliveryTracker {
        let (mut tracker, mut cursor) = (DeliveryTracker::default(), OrderCursor::default());
        for &(seq, redelivered) in deliveries {
            tracker.record(&mut cursor, seq, redelivered);
        }
        tracker
    }

    #[test]
    fn loss_duplication_and_reordering_are_counted_separately() {
        let check = |deliveries: &[(u64, bool)], expected: [u64; 4]| {
            let tracker = track(deliveries);
            let actual = [tracker.lost(3), tracker.duplicated, tracker.repeated, tracker.reordered];
            assert_eq!(actual, expected, "{deliveries:?}");
        };
        check(&[(0, false), (1, false), (2, false)], [0, 0, 0, 0]);
        check(&[(0, false), (2, false)], [1, 0, 0, 0]);
        check(&[(0, false), (1, false), (1, false), (2, false)], [0, 1, 0, 0]);
        check(&[(0, false), (1, false), (1, true), (2, false)], [0, 0, 1, 0]);
        check(&[(0, false), (2, false), (1, false)], [0, 0, 0, 1]);
        check(&[(0, false), (2, false), (1, true)], [0, 0, 0, 0]);
        check(&[], [3, 0, 0, 0]);
    }

    proptest! {
        #[test]
        fn counts_match_set_model(
            deliveries in prop::collection::vec((0..300_u64, any::<bool>()), 0..400),
            published in 0..400_u64,
        ) {
            let tracker = track(&deliveries);
            let set: BTreeSet<u64> = deliveries.iter().map(|&(seq, _)| seq).collect();
            prop_assert_eq!(tracker.distinct, set.len() as u64);
            let repeats = deliveries.len() - set.len();
            prop_assert_eq!(tracker.duplicated + tracker.repeated, repeats as u64);
            let lost = (0..published).filter(|seq| !set.contains(seq)).count();
            prop_assert_eq!(tracker.lost(published), lost as u64);
            prop_assert_eq!(tracker.contains(published), set.contains(&published));
            prop_assert_eq!(tracker.next_seq(), set.last().map_or(0, |last| last + 1));
        }
    }
}
