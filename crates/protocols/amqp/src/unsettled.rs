//! The unsettled messages of a channel, indexed by delivery tag.
//!
//! ```text
//!   tags   7   8   9       12  13  14        (10 and 11 went to a no-ack consumer)
//!          ■   ·   ■       ■   ■   ■          ■ unsettled, · tombstone
//!          └ the front is always unsettled
//! ```
//!
//! Tags increase, so the list is sorted and usually dense. A lookup tries the tag's offset from the
//! front and falls back to binary search. Settling in order costs O(1) per message. Tombstones are
//! removed once they outnumber the unsettled entries, so a message that is never settled does not
//! make the list grow.

use std::collections::VecDeque;

use client_api::request::Unsettled;
use model::capacity::shrink_if_sparse;
use model::id::ConsumerId;

/// A message and its delivery tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TaggedMessage {
    pub(crate) tag: u64,
    pub(crate) message: Unsettled,
}

#[derive(Debug)]
struct Entry {
    tag: u64,
    message: Option<Unsettled>,
}

/// An ordered map from delivery tag to message, optimized for in-order settlement.
#[derive(Debug, Default)]
pub(crate) struct UnsettledMap {
    entries: VecDeque<Entry>,
    len: usize,
}

/// The delivery tag does not refer to an unsettled message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct UnknownTag;

impl UnsettledMap {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Appends a message. `tag` must be higher than all earlier tags.
    pub(crate) fn push(&mut self, tag: u64, message: Unsettled) {
        debug_assert!(
            self.entries.back().is_none_or(|last| last.tag < tag),
            "delivery tags must increase"
        );
        self.entries.push_back(Entry { tag, message: Some(message) });
        self.len += 1;
    }

    pub(crate) fn take(&mut self, tag: u64) -> Result<Unsettled, UnknownTag> {
        let index = self.find(tag).ok_or(UnknownTag)?;
        let message = self.entries[index].message.take().ok_or(UnknownTag)?;
        self.len -= 1;
        if index == 0 {
            self.drop_settled_front();
        } else if self.entries.len() > 64 && self.entries.len() > 2 * self.len {
            self.entries.retain(|entry| entry.message.is_some());
            shrink_if_sparse(&mut self.entries);
        }
        Ok(message)
    }

    /// Removes all messages up to and including `tag`, in order. `tag` must be unsettled, or 0 for
    /// all messages.
    pub(crate) fn take_up_to(
        &mut self,
        tag: u64,
        mut callback: impl FnMut(TaggedMessage),
    ) -> Result<(), UnknownTag> {
        if tag == 0 {
            self.take_all(callback);
            return Ok(());
        }
        let index = self.find(tag).ok_or(UnknownTag)?;
        if self.entries[index].message.is_none() {
            return Err(UnknownTag);
        }
        for entry in self.entries.drain(..=index) {
            if let Some(message) = entry.message {
                self.len -= 1;
                callback(TaggedMessage { tag: entry.tag, message });
            }
        }
        self.drop_settled_front();
        Ok(())
    }

    /// Removes all messages, in tag order.
    pub(crate) fn take_all(&mut self, mut callback: impl FnMut(TaggedMessage)) {
        self.len = 0;
        for Entry { tag, message } in self.entries.drain(..) {
            if let Some(message) = message {
                callback(TaggedMessage { tag, message });
            }
        }
        shrink_if_sparse(&mut self.entries);
    }

    /// Reinserts removed messages, for `tx.rollback`.
    pub(crate) fn restore(&mut self, messages: impl IntoIterator<Item = TaggedMessage>) {
        let mut all: Vec<Entry> = self.entries.drain(..).collect();
        all.retain(|entry| entry.message.is_some());
        for TaggedMessage { tag, message } in messages {
            all.push(Entry { tag, message: Some(message) });
        }
        all.sort_unstable_by_key(|entry| entry.tag);
        self.len = all.len();
        self.entries = all.into();
    }

    /// Iterates in tag order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Unsettled> + '_ {
        self.entries.iter().filter_map(|entry| entry.message)
    }

    pub(crate) fn contains(&self, tag: u64) -> bool {
        self.get(tag).is_some()
    }

    pub(crate) fn get(&self, tag: u64) -> Option<Unsettled> {
        self.entries[self.find(tag)?].message
    }

    /// The highest tag below `tag`.
    pub(crate) fn last_before(&self, tag: u64) -> Option<u64> {
        let earlier = self.entries.range(..self.entries.partition_point(|entry| entry.tag < tag));
        earlier.rev().find(|entry| entry.message.is_some()).map(|entry| entry.tag)
    }

    /// The tags of a consumer's unsettled deliveries.
    pub(crate) fn tags_for_consumer(&self, consumer: ConsumerId) -> Vec<u64> {
        let matches_consumer = |entry: &&Entry| {
            entry.message.is_some_and(|message| message.consumer == Some(consumer))
        };
        self.entries.iter().filter(matches_consumer).map(|entry| entry.tag).collect()
    }

    fn find(&self, tag: u64) -> Option<usize> {
        let front = self.entries.front()?.tag;
        let guess = usize::try_from(tag.checked_sub(front)?).ok()?;
        if self.entries.get(guess).is_some_and(|entry| entry.tag == tag) {
            return Some(guess);
        }
        self.entries.binary_search_by_key(&tag, |entry| entry.tag).ok()
    }

    fn drop_settled_front(&mut self) {
        while self.entries.front().is_some_and(|entry| entry.message.is_none()) {
            self.entries.pop_front();
        }
        shrink_if_sparse(&mut self.entries);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use model::id::{QueueId, Seq};
    use proptest::prelude::*;

    use super::*;

    fn message(tag: u64) -> Unsettled {
        Unsettled { queue: QueueId(1), seq: Seq(tag), consumer: None }
    }

    #[test]
    fn memory_of_a_burst_is_returned() {
        let mut unsettled = UnsettledMap::default();
        (1..=10_000).for_each(|tag| unsettled.push(tag, message(tag)));
        unsettled.take_up_to(9999, |_| {}).unwrap();
        assert!(unsettled.entries.capacity() <= 64);
    }

    #[test]
    fn old_unsettled_message_does_not_cause_unbounded_growth() {
        let mut unsettled = UnsettledMap::default();
        unsettled.push(1, message(1));
        for tag in 2..100_000 {
            unsettled.push(tag, message(tag));
            unsettled.take(tag).unwrap();
        }
        assert_eq!(unsettled.len(), 1);
        assert!(unsettled.entries.len() <= 65, "{}", unsettled.entries.len());
    }

    proptest! {
        #[test]
        fn matches_btree_map_model(steps in prop::collection::vec((0..5_u8, 0..40_u64), 0..200)) {
            let mut unsettled = UnsettledMap::default();
            let mut model = BTreeMap::new();
            let mut next = 1;
            for (kind, tag) in steps {
                match kind {
                    0 | 1 => {
                        next += u64::from(kind) * (tag % 3); // No-ack consumers leave gaps.
                        unsettled.push(next, message(next));
                        model.insert(next, message(next));
                        next += 1;
                    }
                    2 | 3 => {
                        prop_assert_eq!(unsettled.take(tag).ok(), model.remove(&tag));
                    }
                    _ => {
                        let mut taken = Vec::new();
                        let result = unsettled.take_up_to(tag, |tagged| taken.push(tagged.tag));
                        if tag == 0 || model.contains_key(&tag) {
                            let rest = if tag == 0 { BTreeMap::new() } else { model.split_off(&(tag + 1)) };
                            let expected: Vec<u64> = model.into_keys().collect();
                            model = rest;
                            prop_assert_eq!(taken, expected);
                            prop_assert_eq!(result, Ok(()));
                        } else {
                            prop_assert_eq!(result, Err(UnknownTag));
                            prop_assert!(taken.is_empty());
                        }
                    }
                }
                prop_assert_eq!(unsettled.len(), model.len());
                prop_assert_eq!(unsettled.iter().collect::<Vec<_>>(), model.values().copied().collect::<Vec<_>>());
            }
        }
    }
}
