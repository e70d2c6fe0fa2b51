//! The chunks that the consumers of a stream are reading on this node.
//!
//! Consumers at nearby offsets share a chunk. Chunks count towards the shard's body cache, so a
//! stalled consumer cannot hold memory: its chunk is evicted, and read again when it continues.

use std::collections::{BTreeMap, BTreeSet};

use queue_shard::context::ShardContext;
use stream_core::protocol::Chunk;

/// Chunks by their first offset, each with its size in bytes.
#[derive(Debug, Default)]
pub(crate) struct Chunks(BTreeMap<u64, (Chunk, u64)>);

impl Chunks {
    pub(crate) fn insert(&mut self, cx: &mut ShardContext, chunk: Chunk) {
        let bytes = chunk.bytes() as u64;
        cx.usage.cached += bytes;
        cx.bodies_loaded = true;
        if let Some((_, replaced)) = self.0.insert(chunk.offset, (chunk, bytes)) {
            cx.usage.cached -= replaced;
        }
    }

    /// A chunk that covers `offset`.
    pub(crate) fn find(&self, offset: u64) -> Option<&Chunk> {
        let (_, (chunk, _)) = self.0.range(..=offset).next_back()?;
        (offset < chunk.next).then_some(chunk)
    }

    /// Drops the chunks that cover none of `positions`.
    pub(crate) fn retain(&mut self, cx: &mut ShardContext, positions: impl Iterator<Item = u64>) {
        if self.0.is_empty() {
            return;
        }
        let used = positions.filter_map(|offset| Some(self.find(offset)?.offset));
        let used: BTreeSet<u64> = used.collect();
        for (_, (_, bytes)) in self.0.extract_if(.., |offset, _| !used.contains(offset)) {
            cx.usage.cached -= bytes;
        }
    }

    /// Drops the chunks of the consumers that are furthest behind, down to `max_bytes`.
    pub(crate) fn evict(&mut self, cx: &mut ShardContext, max_bytes: u64) {
        let (_, mut total) = self.in_memory();
        while total > max_bytes
            && let Some((_, (_, bytes))) = self.0.pop_first()
        {
            total -= bytes;
            cx.usage.cached -= bytes;
        }
    }

    /// The number of cached messages and their size in bytes.
    pub(crate) fn in_memory(&self) -> (u64, u64) {
        let messages = self.0.values().map(|(chunk, _)| chunk.messages.len() as u64).sum();
        (messages, self.0.values().map(|(_, bytes)| bytes).sum())
    }
}
