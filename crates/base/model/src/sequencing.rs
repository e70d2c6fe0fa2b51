//! Numbers the commands of each sender, so that they take effect exactly once and in order.
//!
//! ```text
//!  sender's node                       leader             every replica
//!  ResendBuffer ── 7, 8, 9 ──────────► proposes ──log───► DedupTable: 7, 8 new
//!     ▲  leader lost: resend 7, 8, 9 ► new leader ──────► DedupTable: 7, 8 duplicate, 9 new
//!     └───────────── "applied up to 9" ──────────────────────┘
//! ```
//!
//! A sender is one boot of one node. The deduplication table is part of the replicated state and
//! holds one number per sender, not one per command or connection.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// Identifies one run of a node, from startup to shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeBoot {
    pub node: NodeId,
    /// Increases with every restart of the node.
    pub boot: u64,
}

/// The result of checking a command number against a [`DedupTable`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeqCheck {
    /// The next command in sequence, which must be applied.
    New,
    /// The command was already applied.
    Duplicate,
    /// An earlier command is missing. This command is skipped and the sender resends from
    /// `expected`.
    Gap { expected: u64 },
}

/// The number of the last applied command of each sender.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DedupTable {
    last: BTreeMap<NodeBoot, u64>,
}

impl DedupTable {
    /// Classifies `number`, and records it as applied if it is next in sequence.
    pub fn check_and_record(&mut self, sender: NodeBoot, number: u64) -> SeqCheck {
        let last = self.last.entry(sender).or_default();
        let expected = *last + 1;
        match number.cmp(&expected) {
            Ordering::Equal => {
                *last = number;
                SeqCheck::New
            }
            Ordering::Less => SeqCheck::Duplicate,
            Ordering::Greater => SeqCheck::Gap { expected },
        }
    }

    /// Treats the sender's commands before `next` as applied.
    pub fn skip_to(&mut self, sender: NodeBoot, next: u64) {
        let last = self.last.entry(sender).or_default();
        *last = next.saturating_sub(1).max(*last);
    }

    /// The number of the sender's last applied command, or 0.
    pub fn last_applied(&self, sender: NodeBoot) -> u64 {
        self.last.get(&sender).copied().unwrap_or_default()
    }

    /// Removes the earlier boots of the sender's node, which can send no more commands.
    pub fn remove_earlier_boots(&mut self, sender: NodeBoot) {
        self.last.retain(|other, _| other.node != sender.node || other.boot >= sender.boot);
    }
}

/// A sender's unacknowledged items, numbered from 1.
#[derive(Debug)]
pub struct ResendBuffer<T> {
    /// Number of the first item in `pending`.
    first: u64,
    pending: VecDeque<T>,
    /// How many items of `pending` have been sent to the current leader.
    sent: usize,
}

impl<T> Default for ResendBuffer<T> {
    fn default() -> Self {
        Self { first: 1, pending: VecDeque::new(), sent: 0 }
    }
}

impl<T> ResendBuffer<T> {
    /// Appends an item and returns its number.
    pub fn push(&mut self, item: T) -> u64 {
        self.pending.push_back(item);
        self.next_number() - 1
    }

    /// Marks up to `max_items` unsent items as sent and returns them with the number of the first.
    pub fn take_unsent(
        &mut self,
        max_items: usize,
    ) -> Option<(u64, impl ExactSizeIterator<Item = &T>)> {
        let from = self.sent;
        let to = self.pending.len().min(from.saturating_add(max_items));
        if from == to {
            return None;
        }
        self.sent = to;
        Some((self.first + from as u64, self.pending.range(from..to)))
    }

    /// Like [`Self::take_unsent`], with a size limit that only a single item may exceed.
    pub fn take_unsent_within(
        &mut self,
        max_items: usize,
        max_bytes: usize,
        item_size: impl Fn(&T) -> usize,
    ) -> Option<(u64, impl ExactSizeIterator<Item = &T>)> {
        let mut size = 0;
        let fits = self.pending.range(self.sent.min(self.pending.len())..).take(max_items);
        let fits = fits.take_while(|item| {
            let is_first = size == 0;
            size += item_size(item);
            is_first || size <= max_bytes
        });
        let count = fits.count();
        self.take_unsent(count)
    }

    /// Number of the oldest unacknowledged item, or of the next item if the buffer is empty.
    pub fn first_number(&self) -> u64 {
        self.first
    }

    pub fn next_number(&self) -> u64 {
        self.first + self.pending.len() as u64
    }

    /// The unacknowledged items from `number` on. Reordering them changes their numbers.
    pub fn items_from(&mut self, number: u64) -> &mut [T] {
        let skipped = usize::try_from(number.saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.pending.make_contiguous().get_mut(skipped..).unwrap_or_default()
    }

    /// The items that have yet to be sent to the current leader, with their numbers.
    pub fn unsent(&self) -> impl Iterator<Item = (u64, &T)> {
        (self.first + self.sent as u64..).zip(self.pending.range(self.sent..))
    }

    /// The item with this number, if it is unacknowledged.
    pub fn get_mut(&mut self, number: u64) -> Option<&mut T> {
        let index = number.checked_sub(self.first)?;
        self.pending.get_mut(usize::try_from(index).ok()?)
    }

    /// The unacknowledged items, in order.
    pub fn pending(&self) -> impl Iterator<Item = &T> {
        self.pending.iter()
    }

    pub fn pending_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.pending.iter_mut()
    }

    pub fn len(&self) -> usize {
        self.pending.len()
    }

    /// Number of unacknowledged items sent to the current leader.
    pub fn in_flight(&self) -> usize {
        self.sent
    }

    /// Marks all items as unsent, for example after a leader change.
    pub fn rewind(&mut self) {
        self.sent = 0;
    }

    /// Marks the items from `number` on as unsent.
    pub fn rewind_to(&mut self, number: u64) {
        let keep = usize::try_from(number.saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.sent = self.sent.min(keep);
    }

    /// Removes and returns the items up to and including `number`.
    pub fn acknowledge(&mut self, number: u64) -> impl Iterator<Item = (u64, T)> {
        let count = usize::try_from((number + 1).saturating_sub(self.first))
            .unwrap_or(usize::MAX)
            .min(self.pending.len());
        let first = self.first;
        self.first += count as u64;
        self.sent = self.sent.saturating_sub(count);
        (first..).zip(self.pending.drain(..count).collect::<Vec<_>>())
    }

    /// Drops the items from `number` on, which must never have been sent. Their numbers are reused.
    pub fn truncate(&mut self, number: u64) {
        self.pending.truncate(usize::try_from(number - self.first).unwrap_or(usize::MAX));
    }

    /// Removes and returns all items. Their numbers are not reused.
    pub fn take_all(&mut self) -> Vec<T> {
        self.first += self.pending.len() as u64;
        self.sent = 0;
        self.pending.drain(..).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LOCAL: NodeBoot = NodeBoot { node: NodeId(7), boot: 1 };

    #[test]
    fn dedup_table_accepts_each_number_once_in_order() {
        let mut dedup = DedupTable::default();
        assert_eq!(dedup.check_and_record(LOCAL, 2), SeqCheck::Gap { expected: 1 });
        assert_eq!(dedup.check_and_record(LOCAL, 1), SeqCheck::New);
        assert_eq!(dedup.check_and_record(LOCAL, 1), SeqCheck::Duplicate);
        assert_eq!(dedup.check_and_record(LOCAL, 2), SeqCheck::New);
        let next = NodeBoot { boot: 2, ..LOCAL };
        assert_eq!(
            dedup.check_and_record(next, 1),
            SeqCheck::New,
            "each boot is numbered separately"
        );
        dedup.remove_earlier_boots(next);
        assert_eq!((dedup.last_applied(LOCAL), dedup.last_applied(next)), (0, 1));
    }

    #[test]
    fn batch_respects_limits_except_for_one_oversized_item() {
        let mut buffer = ResendBuffer::default();
        for size in [3, 4, 3, 12, 1, 1, 1] {
            buffer.push(size);
        }
        let mut next = || {
            let (first, batch) = buffer.take_unsent_within(2, 10, |size| *size)?;
            Some((first, batch.copied().collect::<Vec<usize>>()))
        };
        assert_eq!(next(), Some((1, vec![3, 4])), "limited to two items");
        assert_eq!(next(), Some((3, vec![3])));
        assert_eq!(next(), Some((4, vec![12])));
        assert_eq!(next(), Some((5, vec![1, 1])));
        assert_eq!(next(), Some((7, vec![1])));
        assert_eq!(next(), None);
    }

    #[derive(Debug, Clone)]
    enum Step {
        Push,
        /// Sends the unsent items. A leader that `fails` commits only the first `commits` of them.
        Send {
            commits: usize,
            fails: bool,
        },
        Acknowledge,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            Just(Step::Push),
            (0usize..5, any::<bool>()).prop_map(|(commits, fails)| Step::Send { commits, fails }),
            Just(Step::Acknowledge),
        ]
    }

    proptest! {
        /// Despite leader failures, items are applied without duplicates or gaps and are eventually
        /// acknowledged.
        #[test]
        fn every_item_takes_effect_once(steps in prop::collection::vec(step(), 1..200)) {
            let (mut buffer, mut dedup) = (ResendBuffer::default(), DedupTable::default());
            let (mut pushed, mut applied) = (0u64, Vec::new());
            let mut commit = |dedup: &mut DedupTable, number: u64, item: u64| {
                if dedup.check_and_record(LOCAL, number) == SeqCheck::New {
                    applied.push(item);
                }
            };
            for step in steps.into_iter().chain([
                Step::Send { commits: 0, fails: true },
                Step::Send { commits: usize::MAX, fails: false },
                Step::Acknowledge,
            ]) {
                match step {
                    Step::Push => {
                        pushed += 1;
                        prop_assert_eq!(buffer.push(pushed), pushed);
                    }
                    Step::Send { commits, fails } => {
                        if let Some((first, items)) = buffer.take_unsent(usize::MAX) {
                            let sent: Vec<u64> = items.copied().collect();
                            let commits = if fails { commits.min(sent.len()) } else { sent.len() };
                            for (number, item) in (first..).zip(sent).take(commits) {
                                commit(&mut dedup, number, item);
                            }
                        }
                        if fails {
                            buffer.rewind();
                        }
                    }
                    Step::Acknowledge => {
                        for (number, item) in buffer.acknowledge(dedup.last_applied(LOCAL)) {
                            prop_assert_eq!(number, item);
                        }
                    }
                }
            }
            prop_assert_eq!(applied, (1..=pushed).collect::<Vec<_>>());
            prop_assert_eq!(buffer.len(), 0);
        }
    }
}
