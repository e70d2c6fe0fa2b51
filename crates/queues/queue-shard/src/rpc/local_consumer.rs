//! The queue client's record of a local consumer.
//!
//! Posting to a session is reliable, so a message that a new leader resends can be skipped if it
//! was posted before, even while its acknowledgement is in transit.

use std::collections::BTreeMap;

use model::id::Seq;

use crate::credit::BaseCredit;
use crate::outboxes::{OutboxId, Outboxes};
use crate::rpc::command::{AckMode, ConsumerSpec};

/// A consumer's outbox, outstanding grants and unsettled deliveries.
#[derive(Debug)]
pub(super) struct LocalConsumer {
    /// `None` if the consumer was cancelled but its session still has unsettled messages.
    pub(super) outbox: Option<OutboxId>,
    pub(super) spec: Box<ConsumerSpec>,
    unsettled: RangeSet,
    /// Granted deliveries that have been neither used nor returned.
    pub(super) granted: u32,
    /// The first offset of a stream consumer, once the leader has reported it.
    pub(super) start_offset: Option<u64>,
    /// Whether deliveries are requeued although the consumer is not cancelled yet.
    pub(super) refuses_deliveries: bool,
    _credit: BaseCredit,
}

impl LocalConsumer {
    pub(super) fn new(
        outbox: Option<OutboxId>,
        spec: Box<ConsumerSpec>,
        credit: BaseCredit,
    ) -> Self {
        Self {
            outbox,
            spec,
            unsettled: RangeSet::default(),
            granted: 0,
            start_offset: None,
            refuses_deliveries: false,
            _credit: credit,
        }
    }

    /// Stops deliveries to the session.
    pub(super) fn deactivate(&mut self, outboxes: &mut Outboxes) {
        if let Some(outbox) = self.outbox.take() {
            outboxes.release(outbox);
        }
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.outbox.is_none()
    }

    /// Whether the consumer is cancelled and has no unsettled messages.
    pub(super) fn is_finished(&self) -> bool {
        self.is_cancelled() && self.unsettled.is_empty()
    }

    pub(super) fn on_delivered(&mut self, seq: Seq) {
        if self.spec.acks != AckMode::Untracked {
            self.unsettled.insert(seq.0);
            self.granted = self.granted.saturating_sub(1);
        }
    }

    pub(super) fn add_grant(&mut self, count: u32) {
        self.granted = self.granted.saturating_add(count);
    }

    pub(super) fn return_grant(&mut self, count: u32) {
        self.granted = self.granted.saturating_sub(count);
    }

    /// Whether the session has received `seq` and not settled it.
    pub(super) fn holds(&self, seq: Seq) -> bool {
        self.unsettled.contains(seq.0)
    }

    /// The unsettled messages, as ascending inclusive ranges.
    pub(super) fn unsettled(&self) -> impl Iterator<Item = (Seq, Seq)> {
        self.unsettled.0.iter().map(|(first, last)| (Seq(*first), Seq(*last)))
    }

    pub(super) fn unsettled_count(&self) -> usize {
        let count: u64 = self.unsettled().map(|(first, last)| last.0 - first.0 + 1).sum();
        usize::try_from(count).unwrap_or(usize::MAX)
    }

    pub(super) fn on_settled(&mut self, first: Seq, last: Seq) {
        self.unsettled.remove(first.0, last.0);
    }
}

/// A set of integers, stored as a map from range start to inclusive range end.
#[derive(Debug, Default)]
struct RangeSet(BTreeMap<u64, u64>);

impl RangeSet {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn contains(&self, number: u64) -> bool {
        self.0.range(..=number).next_back().is_some_and(|(_, last)| *last >= number)
    }

    fn insert(&mut self, number: u64) {
        let before = self.0.range_mut(..=number).next_back();
        let before = match before {
            Some((_, last)) if *last >= number => return,
            Some((&first, last)) if *last + 1 == number => {
                *last = number;
                Some(first)
            }
            _ => None,
        };
        if let Some(last) = self.0.remove(&(number + 1)) {
            self.0.insert(before.unwrap_or(number), last);
        } else if before.is_none() {
            self.0.insert(number, number);
        }
    }

    fn remove(&mut self, first: u64, last: u64) {
        while let Some((&start, &end)) = self.0.range(..=last).next_back()
            && end >= first
        {
            self.0.remove(&start);
            if start < first {
                self.0.insert(start, first - 1);
            }
            if end > last {
                self.0.insert(last + 1, end);
            }
            if start <= first {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn range_set_matches_btree_set(steps in prop::collection::vec((any::<bool>(), 0u64..30, 0u64..5), 0..200)) {
            let (mut ranges, mut set) = (RangeSet::default(), BTreeSet::new());
            for (is_insert, number, width) in steps {
                if is_insert {
                    ranges.insert(number);
                    set.insert(number);
                } else {
                    ranges.remove(number, number + width);
                    set.retain(|value| !(number..=number + width).contains(value));
                }
                for number in 0..40 {
                    prop_assert_eq!(ranges.contains(number), set.contains(&number));
                }
                prop_assert_eq!(ranges.is_empty(), set.is_empty());
                let neighbours = ranges.0.iter().zip(ranges.0.keys().skip(1));
                for ((_, last), next) in neighbours {
                    prop_assert!(last + 1 < *next, "adjacent ranges must be merged");
                }
            }
        }
    }
}
