//! Bounds the output of each kind of event, so that a client cannot fill a disk through the log.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

/// The sustained rate of one kind of event: about 25 ordinary lines a second.
const BYTES_PER_SECOND: u64 = 4 << 10;
/// Worth 4 MiB, which is enough for 25,000 clients that reconnect at once.
const BURST: Duration = Duration::from_secs(1024);
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct RateLimit<Kind> {
    /// When each kind will have paid for its lines.
    paid_at: HashMap<Kind, Instant>,
    suppressed: u64,
    reported_at: Option<Instant>,
}

impl<Kind: Eq + Hash> RateLimit<Kind> {
    pub(super) fn new() -> Self {
        Self { paid_at: HashMap::new(), suppressed: 0, reported_at: None }
    }

    /// Returns whether a line of `bytes` may be written, and counts it otherwise.
    pub(super) fn admit(&mut self, kind: Kind, bytes: usize, now: Instant) -> bool {
        let paid_at = self.paid_at.entry(kind).or_insert(now);
        let is_admitted = *paid_at < now + BURST;
        if is_admitted {
            let cost = Duration::from_micros(bytes as u64 * 1_000_000 / BYTES_PER_SECOND);
            *paid_at = now.max(*paid_at) + cost;
        } else {
            self.suppressed += 1;
        }
        is_admitted
    }

    /// Returns the number of lines that were suppressed since the last report, if one is due.
    pub(super) fn take_report(&mut self, now: Instant) -> Option<u64> {
        let is_due = self.reported_at.is_none_or(|at| at + REPORT_INTERVAL <= now);
        (is_due && self.suppressed > 0).then(|| {
            self.reported_at = Some(now);
            std::mem::take(&mut self.suppressed)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_limited_and_reported_without_affecting_other_kinds() {
        let (mut limit, start) = (RateLimit::new(), Instant::now());
        let mut flood = |kind, seconds| {
            let now = start + Duration::from_secs(seconds);
            let admitted = (0..5000).filter(|_| limit.admit(kind, 1024, now)).count();
            (admitted, limit.take_report(now))
        };
        assert_eq!(flood("a", 0), (4096, Some(904)));
        assert_eq!(flood("a", 1), (4, None));
        assert_eq!(flood("b", 10), (4096, Some(4996 + 904)));
    }
}
