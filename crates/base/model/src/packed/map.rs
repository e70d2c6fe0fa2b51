//! An ordered map whose rows stay encoded.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::{Encoder, Run, runs};

/// The size at which a block is full. Reading a row decodes its block, and changing it encodes the
/// block again.
const BLOCK_BYTES: usize = 160;

/// A value that consists of `N` integers.
pub trait Row<const N: usize>: Copy {
    fn to_columns(self) -> [u64; N];

    /// Must accept any input.
    fn from_columns(columns: [u64; N]) -> Self;
}

impl<const N: usize> Row<N> for [u64; N] {
    fn to_columns(self) -> [u64; N] {
        self
    }

    fn from_columns(columns: [u64; N]) -> Self {
        columns
    }
}

/// Rows of `N` columns, ordered by a key that consists of the first `K`.
///
/// A row takes about two bytes for each column that changes irregularly, and regular rows take
/// almost nothing. Clones share their blocks. The encoding depends only on the history of the map,
/// even if it was serialized in between.
#[derive(Debug, Clone)]
pub struct PackedMap<T, const N: usize, const K: usize = 1> {
    /// Non-empty blocks by their first key.
    blocks: BTreeMap<[u64; K], Arc<[u8]>>,
    /// The encoder of the last block, kept while rows are only appended to it.
    tail: Option<Box<Encoder<N>>>,
    len: u64,
    row: PhantomData<T>,
}

impl<T, const N: usize, const K: usize> Default for PackedMap<T, N, K> {
    fn default() -> Self {
        Self { blocks: BTreeMap::new(), tail: None, len: 0, row: PhantomData }
    }
}

pub(super) fn key_of<const N: usize, const K: usize>(row: [u64; N]) -> [u64; K] {
    std::array::from_fn(|column| row[column])
}

impl<const N: usize> Run<N> {
    /// The number of leading rows whose key satisfies `is_before`.
    fn partition_point<const K: usize>(&self, is_before: impl Fn([u64; K]) -> bool) -> u64 {
        if is_before(key_of(self.last())) {
            return self.count;
        }
        let (mut low, mut high) =
            (0, if is_before(key_of(self.first)) { self.count - 1 } else { 0 });
        while low < high {
            let middle = u64::midpoint(low, high);
            if is_before(key_of(self.row(middle))) { low = middle + 1 } else { high = middle }
        }
        low
    }
}

impl<T: Row<N>, const N: usize> PackedMap<T, N> {
    /// The rows from the first one for which `is_before` is false. It must be true for all rows up
    /// to some key, and for none after it.
    pub fn iter_after<F: Fn(T) -> bool>(
        &self,
        is_before: F,
    ) -> impl Iterator<Item = T> + use<'_, T, N, F> {
        let key = |row: T| row.to_columns()[0];
        let (mut low, mut high) = match (self.first(), self.last()) {
            (Some(first), Some(last)) if is_before(first) => (key(first), key(last)),
            _ => (0, 0),
        };
        while low < high {
            let middle = u64::midpoint(low, high);
            match self.iter_from([middle]).next() {
                Some(row) if is_before(row) => low = key(row).saturating_add(1),
                _ => high = middle,
            }
        }
        self.iter_from([low]).skip_while(move |row| is_before(*row))
    }
}

impl<T: Row<N>, const N: usize, const K: usize> PackedMap<T, N, K> {
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn get(&self, key: [u64; K]) -> Option<T> {
        self.floor(key).filter(|row| key_of(row.to_columns()) == key)
    }

    /// The last row whose key is at most `key`.
    pub fn floor(&self, key: [u64; K]) -> Option<T> {
        let (_, block) = self.blocks.range(..=key).next_back()?;
        let run = runs::<N>(block).take_while(|run| key_of(run.first) <= key).last()?;
        Some(T::from_columns(run.row(run.partition_point(|other| other <= key) - 1)))
    }

    pub fn first(&self) -> Option<T> {
        runs(self.blocks.first_key_value()?.1).next().map(|run| T::from_columns(run.first))
    }

    pub fn last(&self) -> Option<T> {
        match &self.tail {
            Some(tail) => Some(T::from_columns(tail.last)),
            None => self.floor([u64::MAX; K]),
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = T> + use<'_, T, N, K> {
        self.iter_from([0; K])
    }

    /// The rows whose key is at least `key`, in ascending order.
    pub fn iter_from(&self, key: [u64; K]) -> impl Iterator<Item = T> + use<'_, T, N, K> {
        let start = self.blocks.range(..=key).next_back().map_or(key, |(start, _)| *start);
        self.blocks.range(start..).flat_map(|(_, block)| runs(block)).flat_map(move |run| {
            let rows = run.partition_point(|other| other < key)..run.count;
            rows.map(move |index| T::from_columns(run.row(index)))
        })
    }

    /// Adds a row, and returns the one that had its key.
    pub fn insert(&mut self, row: T) -> Option<T> {
        let row = row.to_columns();
        let key = key_of(row);
        let last_block = self.blocks.last_key_value();
        if last_block.is_some_and(|(start, _)| *start >= key)
            || self.last().is_some_and(|last| key_of(last.to_columns()) >= key)
        {
            return self.replace(key, Some(row));
        }
        let (start, mut tail) = match last_block.filter(|(_, block)| block.len() < BLOCK_BYTES) {
            Some((start, block)) => {
                (*start, self.tail.take().unwrap_or_else(|| Box::new(encode(runs(block)))))
            }
            None => (key, Box::default()),
        };
        tail.push(row);
        self.blocks.insert(start, tail.bytes().into());
        (self.tail, self.len) = (Some(tail), self.len + 1);
        None
    }

    pub fn remove(&mut self, key: [u64; K]) -> Option<T> {
        self.replace(key, None)
    }

    /// Replaces each row in `keys` with the result of `update`, which must keep its key, or removes
    /// it. Much faster than changing the rows one by one.
    pub fn update_range(
        &mut self,
        keys: RangeInclusive<[u64; K]>,
        mut update: impl FnMut(T) -> Option<T>,
    ) {
        let (first, last) = keys.into_inner();
        let start = self.blocks.range(..=first).next_back().map_or(first, |(start, _)| *start);
        let old: Vec<_> = self.blocks.extract_if(start..=last, |_, _| true).collect();
        self.tail = None;
        let mut out = Encoder::default();
        for run in old.iter().flat_map(|(_, block)| runs::<N>(block)) {
            let from = run.partition_point(|key| key < first);
            let to = run.partition_point(|key| key <= last);
            out.push_run(&run, 0..from);
            for index in from..to {
                match update(T::from_columns(run.row(index))) {
                    Some(row) => out.push(row.to_columns()),
                    None => self.len -= 1,
                }
                self.store_if_full(&mut out);
            }
            out.push_run(&run, to..run.count);
            self.store_if_full(&mut out);
        }
        self.store(&out);
    }

    fn store_if_full(&mut self, block: &mut Encoder<N>) {
        if block.bytes.len() >= BLOCK_BYTES {
            self.store(&std::mem::take(block));
        }
    }

    /// Rewrites the block in which `key` belongs.
    fn replace(&mut self, key: [u64; K], mut new: Option<[u64; N]>) -> Option<T> {
        let before = self.blocks.range(..=key).next_back();
        let (&start, block) = before.or_else(|| self.blocks.first_key_value())?;
        let is_insert = new.is_some();
        let mut out = Encoder { bytes: Vec::with_capacity(2 * BLOCK_BYTES), ..Encoder::default() };
        let mut old = None;
        for run in runs::<N>(block) {
            let mut next = run.partition_point(|other| other < key);
            out.push_run(&run, 0..next);
            if next < run.count {
                if let Some(row) = new.take() {
                    out.push(row);
                }
                if key_of(run.row(next)) == key {
                    (old, next) = (Some(run.row(next)), next + 1);
                }
                out.push_run(&run, next..run.count);
            }
        }
        if let Some(row) = new {
            out.push(row);
        }
        if !is_insert {
            old?;
        }
        self.len = self.len + u64::from(is_insert) - u64::from(old.is_some());
        self.blocks.remove(&start);
        // Merging keeps the overhead per row low while scattered rows are removed.
        if let Some((&next, block)) = self.blocks.range(start..).next()
            && out.bytes.len() + block.len() <= BLOCK_BYTES * 3 / 4
        {
            runs(block).for_each(|run| out.push_run(&run, 0..run.count));
            self.blocks.remove(&next);
        }
        // While rows are removed in ascending order, only the previous block is sparse.
        if let Some((&previous, block)) = self.blocks.range(..start).next_back()
            && !out.bytes.is_empty()
            && out.bytes.len() + block.len() <= BLOCK_BYTES
        {
            out = encode(runs(block).chain(runs(&out.bytes)));
            self.blocks.remove(&previous);
        }
        if self.blocks.range(start..).next().is_none() {
            self.tail = None;
        }
        if out.bytes.len() > BLOCK_BYTES * 5 / 4 {
            let half = runs::<N>(&out.bytes).count() / 2;
            self.store(&encode(runs(&out.bytes).take(half)));
            self.store(&encode(runs(&out.bytes).skip(half)));
        } else {
            self.store(&out);
        }
        old.map(T::from_columns)
    }

    fn store(&mut self, block: &Encoder<N>) {
        if let Some(run) = runs::<N>(block.bytes()).next() {
            self.blocks.insert(key_of(run.first), block.bytes().into());
        }
    }

    /// Appends a serialized block. Returns `None` unless its keys ascend from `last`, which it
    /// updates.
    fn push_block(&mut self, block: &[u8], last: &mut Option<[u64; K]>) -> Option<()> {
        for run in runs::<N>(block) {
            if run.count > 1 {
                let column = (0..K).find(|&column| run.step[column] != 0)?;
                run.first[column].checked_add(run.step[column].checked_mul(run.count - 1)?)?;
            }
            (*last < Some(key_of(run.first))).then_some(())?;
            (*last, self.len) = (Some(key_of(run.last())), self.len.checked_add(run.count)?);
        }
        self.blocks.insert(key_of(runs::<N>(block).next()?.first), block.into());
        Some(())
    }
}

fn encode<const N: usize>(runs: impl Iterator<Item = Run<N>>) -> Encoder<N> {
    let mut out = Encoder::default();
    runs.for_each(|run| out.push_run(&run, 0..run.count));
    out
}

impl<T: Row<N>, const N: usize, const K: usize> Extend<T> for PackedMap<T, N, K> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, rows: I) {
        for row in rows {
            self.insert(row);
        }
    }
}

impl<T: Row<N>, const N: usize, const K: usize> FromIterator<T> for PackedMap<T, N, K> {
    fn from_iter<I: IntoIterator<Item = T>>(rows: I) -> Self {
        let mut map = Self::default();
        map.extend(rows);
        map
    }
}

/// A block, serialized as one byte string.
struct Block<'a>(&'a [u8]);

impl Serialize for Block<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

impl<T, const N: usize, const K: usize> Serialize for PackedMap<T, N, K> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.blocks.values().map(|block| Block(block)))
    }
}

impl<'de, T: Row<N>, const N: usize, const K: usize> Deserialize<'de> for PackedMap<T, N, K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (mut map, mut last) = (Self::default(), None);
        for block in Vec::<&[u8]>::deserialize(deserializer)? {
            map.push_block(block, &mut last)
                .ok_or_else(|| de::Error::custom("rows are not in order"))?;
        }
        Ok(map)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::codec;

    type Map = PackedMap<[u64; 3], 3, 2>;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn behaves_like_a_tree_and_encodes_deterministically(
            steps in vec((0..8_u8, 0..12_u64, 0..40_u64, prop_oneof![Just(7), any::<u64>()]), 0..300),
        ) {
            let (mut map, mut decoded, mut model) = (Map::default(), Map::default(), BTreeMap::new());
            for (action, major, minor, value) in steps {
                let length = if action % 2 == 0 { 1 } else { 9 };
                for key in (minor..minor + length).map(|minor| [major, minor]) {
                    let row = [key[0], key[1], value];
                    if action < 5 {
                        prop_assert_eq!(map.insert(row), model.insert(key, row));
                        decoded.insert(row);
                    } else {
                        prop_assert_eq!(map.remove(key), model.remove(&key));
                        decoded.remove(key);
                    }
                }
                decoded = codec::decode(&codec::encode(&decoded)).unwrap();
                let key = [minor % 12, major * 3];
                prop_assert_eq!(map.get(key), model.get(&key).copied());
                prop_assert_eq!(map.floor(key), model.range(..=key).next_back().map(|it| *it.1));
                prop_assert!(map.iter_from(key).eq(model.range(key..).map(|it| *it.1)));
                prop_assert_eq!(map.first(), model.values().next().copied());
                prop_assert_eq!(map.last(), model.values().next_back().copied());
                prop_assert_eq!((map.len(), decoded.len()), (model.len() as u64, model.len() as u64));
            }
            prop_assert_eq!(codec::encode(&map), codec::encode(&decoded));
        }

        #[test]
        fn decoded_input_is_ordered(blocks in vec(vec(0..16_u8, 0..12), 0..3)) {
            if let Ok(map) = codec::decode::<Map>(&codec::encode(&blocks)) {
                prop_assert!(map.iter().is_sorted_by(|row, next| row[..2] < next[..2]));
                prop_assert_eq!(map.iter().count() as u64, map.len());
            }
        }
    }

    #[test]
    fn range_is_updated_across_blocks() {
        let rows = || (0..2000_u64).map(|row| [row, 0, if row < 900 { row * row % 77 } else { 5 }]);
        let update = |[key, _, value]: [u64; 3]| (key % 3 > 0).then_some([key, 0, value + key % 2]);
        for (first, last) in [(0, 0), (0, 2500), (301, 1400), (1000, 1001), (2100, 2200)] {
            let mut map: Map = rows().collect();
            map.update_range([first, 0]..=[last, 0], update);
            map.insert([3000, 0, 0]);
            let apply = |row: [u64; 3]| {
                if (first..=last).contains(&row[0]) { update(row) } else { Some(row) }
            };
            let expected: Vec<_> = rows().filter_map(apply).chain([[3000, 0, 0]]).collect();
            assert_eq!((map.len(), &map.iter().collect()), (expected.len() as u64, &expected));
            assert!(expected.iter().all(|row| map.get([row[0], 0]) == Some(*row)));
        }
    }

    #[test]
    fn rows_that_outlast_their_neighbours_share_blocks() {
        let mut map: Map = (0..5000_u64).map(|row| [row, 0, row.wrapping_pow(9)]).collect();
        for row in (0..5000).filter(|row| row % 100 > 0) {
            map.remove([row, 0]);
        }
        assert!(map.len() == 50 && map.blocks.len() <= 7, "{} blocks", map.blocks.len());
    }

    #[test]
    fn regular_rows_take_one_block() {
        let mut map: Map = (0..100_000).map(|row| [2 * row, 5, 3 * row]).collect();
        map.insert([70_000, 5, 1]);
        assert_eq!(map.blocks.len(), 1);
        assert_eq!(map.floor([70_003, 0]), Some([70_002, 5, 105_003]));
    }
}
