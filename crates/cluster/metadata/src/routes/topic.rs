//! The topic exchange: a persistent trie of words.
//!
//! ```text
//!  bindings a.b.*, a.#      root ─ a ─┬─ b ─ * (hops)
//!                                     └─ # (hops)
//! ```
//!
//! Matching simulates a nondeterministic automaton: it advances a set of active nodes one word at a
//! time. A node is in the set at most once, so the cost per word is bounded by the trie size,
//! whereas backtracking would be exponential in the number of `#` wildcards. Words are separated by
//! dots. The empty key has no words and matches only `#` and the empty binding key.

use std::sync::Arc;

use smallvec::SmallVec;

use crate::compact_map::CompactMap;
use crate::objects::Name;
use crate::routes::hop::{Hop, HopSet};
use crate::routes::walk::{RouteSink, VisitedSet};

#[derive(Debug, Clone, Default)]
pub(crate) struct TopicTrie {
    root: TrieNode,
}

#[derive(Debug, Clone, Default)]
struct TrieNode {
    /// Children for literal words.
    children: CompactMap<Name, Arc<TrieNode>>,
    /// The child for `*`.
    star: Option<Arc<TrieNode>>,
    /// The child for `#`.
    hash: Option<Arc<TrieNode>>,
    /// Bindings that end here.
    hops: HopSet,
}

/// The nodes that match the words consumed so far. The flag marks `#` nodes, which stay active.
type ActiveNodes<'r> = SmallVec<(&'r TrieNode, bool), 16>;

impl TopicTrie {
    pub(crate) fn bind(&mut self, key: &str, hop: Hop) {
        let mut node = &mut self.root;
        for word in split_words(key) {
            let next = match word {
                "*" => node.star.get_or_insert_default(),
                "#" => node.hash.get_or_insert_default(),
                _ => node.children.get_or_insert_with(Name::from(word), Arc::default),
            };
            node = Arc::make_mut(next);
        }
        node.hops.add(hop);
    }

    pub(crate) fn unbind(&mut self, key: &str, hop: &Hop) {
        self.root.unbind(split_words(key), hop);
    }

    /// Adds the hops of all matching bindings to `sink`. Each node is added once, but different
    /// nodes may contain the same hop.
    pub(crate) fn route<'r>(&'r self, key: &str, sink: &mut RouteSink<'r, '_>) {
        let mut active = ActiveNodes::new();
        let mut next = ActiveNodes::new();
        let mut visited_hashes = VisitedSet::default();
        activate(&mut active, &mut visited_hashes, &self.root);
        for word in split_words(key) {
            if !sink.charge(active.len()) {
                return;
            }
            for &(node, is_hash) in &active {
                if is_hash {
                    next.push((node, true));
                }
                if let Some(child) = node.children.get(word) {
                    activate(&mut next, &mut visited_hashes, child);
                }
                if let Some(child) = &node.star {
                    activate(&mut next, &mut visited_hashes, child);
                }
            }
            std::mem::swap(&mut active, &mut next);
            next.clear();
            if active.is_empty() {
                return;
            }
        }
        for (node, _) in active {
            if !node.hops.is_empty() {
                sink.add_hops(&node.hops);
            }
        }
    }
}

/// Activates a node and the `#` nodes reachable from it without consuming a word. A `#` node stays
/// active until the end of the key, so `visited_hashes` records its address to avoid adding it
/// twice.
fn activate<'r>(
    active: &mut ActiveNodes<'r>,
    visited_hashes: &mut VisitedSet<usize>,
    mut node: &'r TrieNode,
) {
    active.push((node, false));
    while let Some(child) = &node.hash
        && visited_hashes.insert(Arc::as_ptr(child).addr())
    {
        node = child;
        active.push((node, true));
    }
}

impl TrieNode {
    /// Removes the hop and prunes nodes that become unused.
    fn unbind<'k>(&mut self, mut words: impl Iterator<Item = &'k str>, hop: &Hop) {
        let Some(word) = words.next() else {
            self.hops.remove(hop);
            return;
        };
        let child = match word {
            "*" => self.star.as_mut(),
            "#" => self.hash.as_mut(),
            _ => self.children.get_mut(word),
        };
        let Some(child) = child else { return };
        let child = Arc::make_mut(child);
        child.unbind(words, hop);
        if child.is_unused() {
            match word {
                "*" => self.star = None,
                "#" => self.hash = None,
                _ => drop(self.children.remove(word)),
            }
        }
    }

    fn is_unused(&self) -> bool {
        self.hops.is_empty()
            && self.star.is_none()
            && self.hash.is_none()
            && self.children.is_empty()
    }
}

/// Splits a key at dots. The empty key has no words.
pub(super) fn split_words(key: &str) -> impl Iterator<Item = &str> {
    key.split('.').take(if key.is_empty() { 0 } else { usize::MAX })
}
