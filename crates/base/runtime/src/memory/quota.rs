//! A limit on memory whose holders cannot wait for it, but can give some back.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// A number of bytes that holders share. Once they exceed it, the largest holders must shrink, so
/// none can push another below an equal share. Clones refer to the same quota.
#[derive(Debug, Clone)]
pub struct Quota {
    usage: Arc<Mutex<Usage>>,
}

#[derive(Debug, Default)]
struct Usage {
    capacity: u64,
    by_holder: BTreeMap<u64, u64>,
    total: u64,
}

impl Quota {
    pub fn new(capacity: u64) -> Self {
        Self { usage: Arc::new(Mutex::new(Usage { capacity, ..Usage::default() })) }
    }

    pub(super) fn capacity(&self) -> u64 {
        self.usage.lock().capacity
    }

    /// Takes effect with the next report.
    pub(super) fn set_capacity(&self, capacity: u64) {
        self.usage.lock().capacity = capacity;
    }

    /// Records that `holder` uses `bytes`. If that exceeds the capacity, returns the holders that
    /// must shrink, each with the bytes that it may keep, and assumes that they do.
    pub fn report(&self, holder: u64, bytes: u64) -> Vec<(u64, u64)> {
        let Usage { capacity, by_holder, total } = &mut *self.usage.lock();
        let previous =
            if bytes == 0 { by_holder.remove(&holder) } else { by_holder.insert(holder, bytes) };
        *total = *total - previous.unwrap_or(0) + bytes;
        if *total <= *capacity {
            return Vec::new();
        }
        let mut holders: Vec<_> = by_holder.iter_mut().collect();
        holders.sort_by_key(|(_, bytes)| std::cmp::Reverse(**bytes));
        // The margin keeps the next report from exceeding the capacity again.
        let target = *capacity - *capacity / 8;
        let mut excess = Vec::new();
        *total = 0;
        // Smallest first, so that the larger holders share what the smaller ones leave.
        while let Some((holder, bytes)) = holders.pop() {
            let share = (target - *total) / (holders.len() as u64 + 1);
            if *bytes > share {
                *bytes = share;
                excess.push((*holder, share));
            }
            *total += *bytes;
        }
        excess
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_holders_shrink() {
        let quota = Quota::new(800);
        for (holder, bytes) in [(1, 100), (2, 400), (3, 300)] {
            assert_eq!(quota.report(holder, bytes), []);
        }
        assert_eq!(quota.report(3, 350), [(3, 300), (2, 300)]);
        assert_eq!(quota.report(2, 0), []);
        assert_eq!(quota.report(3, 700), []);
        assert_eq!(quota.report(1, 101), [(3, 599)]);
    }
}
