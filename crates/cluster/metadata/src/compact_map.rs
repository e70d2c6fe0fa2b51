//! A persistent ordered map optimized for few entries.
//!
//! A routing table can contain hundreds of thousands of maps with one or two entries, such as the
//! children of a topic trie node or the queues bound to a key. A B-tree node takes 2 kB, so up to
//! [`MAX_LIST_LEN`] entries are stored as a sorted list instead.

use std::borrow::Borrow;

use imbl::OrdMap;
use smallvec::SmallVec;

/// The largest size that is kept as a list. Copying a list of this size on a write costs about as
/// much as copying the path to a leaf of a B-tree.
const MAX_LIST_LEN: usize = 16;

#[derive(Debug, Clone)]
pub(crate) enum CompactMap<K: Ord + Clone, V: Clone> {
    List(SmallVec<(K, V), 1>),
    Tree(OrdMap<K, V>),
}

impl<K: Ord + Clone, V: Clone> Default for CompactMap<K, V> {
    fn default() -> Self {
        Self::List(SmallVec::new())
    }
}

impl<K: Ord + Clone, V: Clone> CompactMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::List(entries) => entries.len(),
            Self::Tree(map) => map.len(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        match self {
            Self::List(entries) => Some(&entries[search(entries, key).ok()?].1),
            Self::Tree(map) => map.get(key),
        }
    }

    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        match self {
            Self::List(entries) => {
                let index = search(entries, key).ok()?;
                Some(&mut entries[index].1)
            }
            Self::Tree(map) => map.get_mut(key),
        }
    }

    pub(crate) fn get_or_insert_with(&mut self, key: K, default: impl FnOnce() -> V) -> &mut V {
        if let Self::List(entries) = self
            && entries.len() == MAX_LIST_LEN
            && entries.binary_search_by(|(entry_key, _)| entry_key.cmp(&key)).is_err()
        {
            *self = Self::Tree(std::mem::take(entries).into_iter().collect());
        }
        match self {
            Self::List(entries) => {
                let index = match entries.binary_search_by(|(entry_key, _)| entry_key.cmp(&key)) {
                    Ok(index) => index,
                    Err(index) => {
                        entries.insert(index, (key, default()));
                        index
                    }
                };
                &mut entries[index].1
            }
            Self::Tree(map) => map.entry(key).or_insert_with(default),
        }
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        match self {
            Self::List(entries) => {
                let index = search(entries, key).ok()?;
                Some(entries.remove(index).1)
            }
            Self::Tree(map) => {
                let removed = map.remove(key);
                // Convert at half the threshold, so that a map near it does not switch on every
                // write.
                if map.len() <= MAX_LIST_LEN / 2 {
                    *self = Self::List(std::mem::take(map).into_iter().collect());
                }
                removed
            }
        }
    }

    pub(crate) fn for_each<'a>(&'a self, mut visit: impl FnMut(&'a K, &'a V)) {
        match self {
            Self::List(entries) => entries.iter().for_each(|(key, value)| visit(key, value)),
            Self::Tree(map) => map.iter().for_each(|(key, value)| visit(key, value)),
        }
    }
}

fn search<K: Borrow<Q>, V, Q: Ord + ?Sized>(entries: &[(K, V)], key: &Q) -> Result<usize, usize> {
    entries.binary_search_by(|(entry_key, _)| entry_key.borrow().cmp(key))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn matches_btree_map(steps in proptest::collection::vec((0u8..40, any::<bool>()), 0..200)) {
            let mut compact = CompactMap::default();
            let mut model = BTreeMap::new();
            for (step, (key, insert)) in steps.into_iter().enumerate() {
                if insert {
                    *compact.get_or_insert_with(key, || 0) = step;
                    model.insert(key, step);
                } else {
                    prop_assert_eq!(compact.remove(&key), model.remove(&key));
                }
                let mut listed = Vec::new();
                compact.for_each(|key, value| listed.push((*key, *value)));
                prop_assert_eq!(listed, model.clone().into_iter().collect::<Vec<_>>());
                prop_assert_eq!(compact.get(&key), model.get(&key));
                prop_assert_eq!(compact.len(), model.len());
            }
        }
    }
}
