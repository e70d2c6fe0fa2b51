//! Generates cluster-wide unique IDs (see [`model::id::unique_id`]).

use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};

/// Generates IDs for one kind of object from the node number, the boot number and a counter.
#[derive(Debug, Default)]
pub struct IdGenerator {
    node: AtomicU16,
    boot: AtomicU64,
    last: AtomicU64,
}

impl IdGenerator {
    /// Sets the node and boot numbers of subsequent IDs.
    pub(crate) fn set_node(&self, node: u16, boot: u64) {
        self.boot.store(boot, Ordering::Release);
        self.node.store(node, Ordering::Release);
    }

    /// Returns the next ID, which is never 0.
    pub fn next(&self) -> u64 {
        let counter = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        let (node, boot) = (self.node.load(Ordering::Acquire), self.boot.load(Ordering::Acquire));
        model::id::unique_id(node, boot, counter)
    }
}
