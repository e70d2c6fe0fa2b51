//! An ordered map that packs only the rows which will stay for long.

use std::collections::BTreeMap;
use std::iter::from_fn;

use super::map::key_of;
use super::{PackedMap, Row};

/// Bounds the memory of the rows that are not packed.
const MAX_LOOSE_ROWS: usize = 1 << 15;

/// Like [`PackedMap`], in which each change encodes a block again.
#[derive(Debug, Clone)]
pub struct SplitMap<T, const N: usize, const K: usize = 1> {
    loose: BTreeMap<[u64; K], T>,
    packed: PackedMap<T, N, K>,
}

impl<T, const N: usize, const K: usize> Default for SplitMap<T, N, K> {
    fn default() -> Self {
        PackedMap::default().into()
    }
}

impl<T, const N: usize, const K: usize> From<PackedMap<T, N, K>> for SplitMap<T, N, K> {
    fn from(packed: PackedMap<T, N, K>) -> Self {
        Self { loose: BTreeMap::new(), packed }
    }
}

impl<T: Row<N>, const N: usize, const K: usize> SplitMap<T, N, K> {
    pub fn count(&self) -> u64 {
        self.loose.len() as u64 + self.packed.len()
    }

    pub fn get(&self, key: [u64; K]) -> Option<T> {
        self.loose.get(&key).copied().or_else(|| self.packed.get(key))
    }

    /// Adds a row whose key the map does not have.
    pub fn insert(&mut self, row: T, is_short_lived: bool) {
        if is_short_lived && self.loose.len() < MAX_LOOSE_ROWS {
            self.loose.insert(key_of(row.to_columns()), row);
        } else {
            self.packed.insert(row);
        }
    }

    pub fn remove(&mut self, key: [u64; K]) -> Option<T> {
        self.loose.remove(&key).or_else(|| self.packed.remove(key))
    }

    /// The rows whose key is at least `key`, in ascending order.
    pub fn iter_from(&self, key: [u64; K]) -> impl Iterator<Item = T> + use<'_, T, N, K> {
        let mut loose = self.loose.range(key..).peekable();
        let mut packed = self.packed.iter_from(key).peekable();
        from_fn(move || {
            let limit = packed.peek().map(|row| key_of(row.to_columns()));
            let first = loose.next_if(|(key, _)| limit.is_none_or(|limit| **key < limit));
            first.map(|(_, row)| *row).or_else(|| packed.next())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hash::split_mix;

    #[test]
    fn behaves_like_one_ordered_map() {
        let (mut map, mut model, mut seed) =
            (SplitMap::<[u64; 2], 2>::default(), BTreeMap::new(), 1);
        for step in 0..5000 {
            let key = split_mix(&mut seed) % 300;
            assert_eq!(map.get([key]), model.get(&key).copied());
            if let Some(row) = model.remove(&key) {
                assert_eq!(map.remove([key]), Some(row));
            } else {
                map.insert([key, step], split_mix(&mut seed).is_multiple_of(2));
                model.insert(key, [key, step]);
            }
            assert_eq!(map.count(), model.len() as u64);
            assert!(map.iter_from([key]).take(9).eq(model.range(key..).take(9).map(|it| *it.1)));
        }
    }
}
