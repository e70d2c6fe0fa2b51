//! Node-wide memory budget for cached log entries.
//!
//! An entry must stay in memory until it is durable and applied. After that it is cached for
//! slightly lagging followers as long as the budget allows.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Tracks the bytes cached by all groups against a limit.
#[derive(Debug)]
pub(crate) struct EntryCacheBudget {
    used_bytes: AtomicUsize,
    limit: usize,
}

/// Cache size up to which a group keeps evictable entries.
pub(crate) const GROUP_ALLOWANCE_BYTES: usize = 256 * 1024;

impl EntryCacheBudget {
    pub(crate) fn new(limit: usize) -> Self {
        Self { used_bytes: AtomicUsize::new(0), limit }
    }

    pub(crate) fn add(&self, bytes: usize) {
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn sub(&self, bytes: usize) {
        self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Returns the current per-group allowance, which is 0 while the budget is exceeded.
    pub(crate) fn group_allowance(&self) -> usize {
        if self.used_bytes.load(Ordering::Relaxed) > self.limit { 0 } else { GROUP_ALLOWANCE_BYTES }
    }

    #[cfg(test)]
    pub(crate) fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }
}
