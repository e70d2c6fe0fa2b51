//! Bounds the memory of one kind of message that waits to be written to one node.

use super::Pool;

/// The largest message of each size class, and the budget of the class. With one budget for all, a
/// small message would wait until the link has carried the large ones of all other queues.
pub(super) const SIZE_CLASSES: [(u64, u64); 6] = [
    (16 << 10, 2 << 20),
    (64 << 10, 2 << 20),
    (256 << 10, 4 << 20),
    (1 << 20, 8 << 20),
    (4 << 20, 8 << 20),
    (u64::MAX, 24 << 20),
];

/// One pool for each size class, 48 MiB in all. Clones share the pools.
#[derive(Debug, Clone)]
pub struct LinkBudget([Pool; SIZE_CLASSES.len()]);

impl Default for LinkBudget {
    fn default() -> Self {
        Self(SIZE_CLASSES.map(|(_, budget)| Pool::new(budget)))
    }
}

impl LinkBudget {
    /// The pool for a message of `bytes`.
    pub fn pool(&self, bytes: u64) -> &Pool {
        &self.0[SIZE_CLASSES.partition_point(|(largest, _)| *largest < bytes)]
    }
}
