//! A histogram of durations with fixed buckets.

/// Inclusive upper bounds of [`LatencyHistogram::buckets`], in microseconds.
pub const LATENCY_BOUNDS_MICROS: [u64; 15] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 10_000_000,
];

/// Counts operations by duration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LatencyHistogram {
    /// Operations per bucket (not cumulative): up to each bound, then the rest.
    pub buckets: [u64; LATENCY_BOUNDS_MICROS.len() + 1],
}

impl LatencyHistogram {
    pub fn record(&mut self, micros: u64) {
        self.buckets[LATENCY_BOUNDS_MICROS.partition_point(|bound| *bound < micros)] += 1;
    }

    pub fn add(&mut self, other: &Self) {
        for (total, count) in self.buckets.iter_mut().zip(other.buckets) {
            *total += count;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive() {
        let mut histogram = LatencyHistogram::default();
        for micros in [0, 100, 101, 10_000_000, u64::MAX] {
            histogram.record(micros);
        }
        assert_eq!(histogram.buckets, [2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1]);
    }
}
