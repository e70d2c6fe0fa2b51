//! Detects a disk that hangs. The writer cannot report this, because it is blocked in the kernel.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::SharedState;

/// Seconds without progress before the first report. More than the longest sync delay.
const FIRST_REPORT_SECS: u64 = 3;
const REPORT_INTERVAL_SECS: u64 = 30;

/// Reports stalls to the listener until the journal is dropped.
pub(super) async fn watch(shared: Weak<SharedState>) {
    let mut detector = StallDetector::default();
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let Some(shared) = shared.upgrade() else { return };
        let (_, submitted) = shared.submit_queue.load();
        let durable = shared.reserved_durable.load(Ordering::Acquire);
        let stats = *shared.stats.lock();
        let is_waiting = durable < submitted && !stats.full && !stats.failed;
        if let Some(duration) = detector.on_second(is_waiting.then_some(durable)) {
            shared.listener.on_stalled(duration);
        }
        shared.is_stalled.store(detector.seconds >= FIRST_REPORT_SECS, Ordering::Relaxed);
    }
}

/// Counts samples instead of reading a clock, so that a paused process does not blame its disk.
#[derive(Default)]
struct StallDetector {
    waiting_at: Option<u64>,
    seconds: u64,
}

impl StallDetector {
    /// `waiting_at` is the watermark, if operations wait for the disk. Returns the duration of the
    /// stall when a report is due.
    fn on_second(&mut self, waiting_at: Option<u64>) -> Option<Duration> {
        let is_stalled = waiting_at.is_some() && waiting_at == self.waiting_at;
        *self = Self { waiting_at, seconds: if is_stalled { self.seconds + 1 } else { 0 } };
        (self.seconds % REPORT_INTERVAL_SECS == FIRST_REPORT_SECS)
            .then(|| Duration::from_secs(self.seconds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_waiting_without_progress_is_reported() {
        let reports = |sample: fn(u64) -> Option<u64>| -> Vec<Duration> {
            let mut detector = StallDetector::default();
            (0..40).filter_map(|second| detector.on_second(sample(second))).collect()
        };
        assert_eq!(reports(|_| None), []);
        assert_eq!(reports(Some), []);
        assert_eq!(reports(|_| Some(7)), [3, 33].map(Duration::from_secs));
    }
}
