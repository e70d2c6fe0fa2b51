//! A sparse map for clustered integer keys.
//!
//! Values are stored in chunks of 64 slots, and empty chunks are freed. Each operation looks up a
//! chunk in a B-tree, which stays small because only the head and tail of a queue are in memory.

use std::collections::BTreeMap;

const SLOTS_PER_CHUNK: usize = 64;
const KEYS_PER_CHUNK: u64 = SLOTS_PER_CHUNK as u64;

fn slot_index(key: u64) -> usize {
    usize::try_from(key % KEYS_PER_CHUNK).unwrap_or_default()
}

#[derive(Debug)]
struct Chunk<T> {
    occupied: u32,
    slots: [Option<T>; SLOTS_PER_CHUNK],
}

/// An ordered map from `u64` to `T`, optimized for runs of consecutive keys.
#[derive(Debug)]
pub(crate) struct SparseMap<T> {
    chunks: BTreeMap<u64, Box<Chunk<T>>>,
    len: usize,
}

impl<T> Default for SparseMap<T> {
    fn default() -> Self {
        Self { chunks: BTreeMap::new(), len: 0 }
    }
}

impl<T> SparseMap<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Inserts a value and returns the previous value, if any.
    pub(crate) fn insert(&mut self, key: u64, value: T) -> Option<T> {
        let chunk = self.chunks.entry(key / KEYS_PER_CHUNK).or_insert_with(|| {
            Box::new(Chunk { occupied: 0, slots: std::array::from_fn(|_| None) })
        });
        let old = chunk.slots[slot_index(key)].replace(value);
        if old.is_none() {
            chunk.occupied += 1;
            self.len += 1;
        }
        old
    }

    pub(crate) fn get(&self, key: u64) -> Option<&T> {
        self.chunks.get(&(key / KEYS_PER_CHUNK))?.slots[slot_index(key)].as_ref()
    }

    pub(crate) fn remove(&mut self, key: u64) -> Option<T> {
        let chunk_index = key / KEYS_PER_CHUNK;
        let chunk = self.chunks.get_mut(&chunk_index)?;
        let value = chunk.slots[slot_index(key)].take()?;
        chunk.occupied -= 1;
        self.len -= 1;
        if chunk.occupied == 0 {
            self.chunks.remove(&chunk_index);
        }
        Some(value)
    }

    /// Removes the entries in `first..=last` and passes them to `visit` in key order.
    pub(crate) fn remove_range(&mut self, first: u64, last: u64, mut visit: impl FnMut(u64, T)) {
        let mut next = first;
        while next <= last {
            let mut chunks = self.chunks.range(next / KEYS_PER_CHUNK..=last / KEYS_PER_CHUNK);
            let Some((&chunk_index, _)) = chunks.next() else {
                return;
            };
            let end = chunk_index * KEYS_PER_CHUNK + (KEYS_PER_CHUNK - 1);
            for key in next.max(chunk_index * KEYS_PER_CHUNK)..=last.min(end) {
                if let Some(value) = self.remove(key) {
                    visit(key, value);
                }
            }
            let Some(next_chunk) = end.checked_add(1) else { return };
            next = next_chunk;
        }
    }

    /// Visits the values in `first..=last` in key order.
    pub(crate) fn for_each_mut(&mut self, first: u64, last: u64, mut visit: impl FnMut(&mut T)) {
        for (&chunk_index, chunk) in
            self.chunks.range_mut(first / KEYS_PER_CHUNK..=last / KEYS_PER_CHUNK)
        {
            for (index, slot) in (0..KEYS_PER_CHUNK).zip(&mut chunk.slots) {
                if let Some(value) = slot
                    && (first..=last).contains(&(chunk_index * KEYS_PER_CHUNK + index))
                {
                    visit(value);
                }
            }
        }
    }

    /// Returns the keys with `floor < key <= last` in descending order.
    pub(crate) fn keys_between_rev(&self, floor: u64, last: u64) -> impl Iterator<Item = u64> + '_ {
        let chunk_indexes =
            floor / KEYS_PER_CHUNK..=(last / KEYS_PER_CHUNK).max(floor / KEYS_PER_CHUNK);
        self.chunks.range(chunk_indexes).rev().flat_map(move |(&chunk_index, chunk)| {
            (0..KEYS_PER_CHUNK).rev().filter_map(move |index| {
                let key = chunk_index * KEYS_PER_CHUNK + index;
                let inside = floor < key && key <= last;
                (inside && chunk.slots[slot_index(index)].is_some()).then_some(key)
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_operations_visit_only_keys_in_range() {
        let mut map = SparseMap::default();
        for key in [1, 63, 64, 65, 200, 1000] {
            assert!(map.insert(key, key).is_none());
        }
        let mut removed = Vec::new();
        map.remove_range(63, 999, |key, value| {
            assert_eq!(key, value);
            removed.push(value);
        });
        assert_eq!(removed, [63, 64, 65, 200]);
        assert_eq!(map.len(), 2);
        map.for_each_mut(1, 999, |value| *value += 1);
        assert_eq!((map.get(1), map.get(1000)), (Some(&2), Some(&1000)));
        assert_eq!(map.keys_between_rev(0, 999).collect::<Vec<_>>(), [1]);
        assert_eq!(map.keys_between_rev(1, 1000).collect::<Vec<_>>(), [1000]);
        assert_eq!(map.remove(1000), Some(1000));
        assert_eq!(map.remove(1000), None);
        assert!(map.get(1).is_some());
    }
}
