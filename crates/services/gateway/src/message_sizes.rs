//! Histogram of published body sizes.

use std::sync::atomic::{AtomicU64, Ordering};

use model::counters::MESSAGE_SIZE_BOUNDS;

/// One bucket per bound, plus an overflow bucket.
const BUCKETS: usize = MESSAGE_SIZE_BOUNDS.len() + 1;

/// A connection's counts that have not been added to the histogram yet.
#[derive(Debug, Default)]
pub struct SizeMeter {
    buckets: [u64; BUCKETS],
    dirty: bool,
}

impl SizeMeter {
    pub(crate) fn record(&mut self, bytes: u64) {
        let bucket = MESSAGE_SIZE_BOUNDS.iter().position(|bound| bytes <= *bound);
        self.buckets[bucket.unwrap_or(BUCKETS - 1)] += 1;
        self.dirty = true;
    }
}

/// The node-wide histogram.
#[derive(Debug, Default)]
pub struct SizeHistogram {
    buckets: [AtomicU64; BUCKETS],
}

impl SizeHistogram {
    pub fn add(&self, meter: &mut SizeMeter) {
        if !std::mem::take(&mut meter.dirty) {
            return;
        }
        for (total, pending) in self.buckets.iter().zip(&mut meter.buckets) {
            if *pending > 0 {
                total.fetch_add(std::mem::take(pending), Ordering::Relaxed);
            }
        }
    }

    /// Returns the message count of each bucket (not cumulative).
    pub fn get(&self) -> [u64; BUCKETS] {
        std::array::from_fn(|index| self.buckets[index].load(Ordering::Relaxed))
    }
}
