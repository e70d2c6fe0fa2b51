//! Derives the memory and disk alarms from usage samples. Performs no I/O.

use std::time::Duration;

use cluster::alarms::Alarms;

use super::usage::Usage;

/// Minimum time between samples. Taking a sample costs tens of microseconds.
pub const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
pub const MAX_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Assumed upper bound on the growth of memory and disk usage: 2 GB/s.
const MAX_GROWTH_BYTES_PER_MS: u64 = 2_000_000;

/// Raises and clears alarms based on usage samples.
///
/// ```text
///            resident >= limit                     free < limit
///      off ──────────────────▶ on            off ─────────────────▶ on
///       ▲    resident < 95 %   │              ▲    free >= 105 %    │
///       └──────────────────────┘              └─────────────────────┘
/// ```
///
/// The hysteresis keeps an alarm from flapping while usage is near its threshold.
#[derive(Debug, Default)]
pub struct AlarmMonitor {
    memory_limit: u64,
    disk_free_limit: u64,
    alarms: Alarms,
}

impl AlarmMonitor {
    /// Creates a monitor with no alarm raised. Limits are in bytes. A `memory_limit` of 0 is always
    /// exceeded; a `disk_free_limit` of 0 disables the disk alarm.
    pub fn new(memory_limit: u64, disk_free_limit: u64) -> Self {
        Self { memory_limit, disk_free_limit, alarms: Alarms::default() }
    }

    /// Changes the limits. The next sample raises or clears alarms accordingly.
    pub fn set_limits(&mut self, memory_limit: u64, disk_free_limit: u64) {
        *self = Self { memory_limit, disk_free_limit, alarms: self.alarms };
    }

    /// Processes a sample and returns the alarms if they changed.
    pub fn update(&mut self, sample: Usage) -> Option<Alarms> {
        let memory_threshold = if self.alarms.memory {
            self.memory_limit - self.memory_limit / 20
        } else {
            self.memory_limit
        };
        let disk_threshold = if self.alarms.disk {
            self.disk_free_limit.saturating_add(self.disk_free_limit / 20)
        } else {
            self.disk_free_limit
        };
        let current = Alarms {
            memory: sample.resident >= memory_threshold,
            disk: sample.disk_free < disk_threshold,
            journal_full: false,
        };
        let changed = current != self.alarms;
        self.alarms = current;
        changed.then_some(current)
    }

    /// Returns the delay until the next sample: half the time in which the headroom could be
    /// exhausted, clamped to [`MIN_SAMPLE_INTERVAL`] and [`MAX_SAMPLE_INTERVAL`]. Returns the
    /// minimum while an alarm is raised.
    pub fn sample_interval(&self, sample: Usage) -> Duration {
        if self.alarms.any() {
            return MIN_SAMPLE_INTERVAL;
        }
        let memory = self.memory_limit.saturating_sub(sample.resident);
        let disk = sample.disk_free.saturating_sub(self.disk_free_limit);
        let headroom_ms = memory.min(disk) / MAX_GROWTH_BYTES_PER_MS;
        Duration::from_millis(headroom_ms / 2).clamp(MIN_SAMPLE_INTERVAL, MAX_SAMPLE_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_interval_shrinks_near_limits() {
        const GB: u64 = 1_000_000_000;
        let sample_interval = |resident: u64, disk_free: u64| {
            let mut monitor = AlarmMonitor::new(10 * GB, GB);
            let sample = Usage { resident, disk_free };
            monitor.update(sample);
            monitor.sample_interval(sample).as_millis()
        };
        assert_eq!(sample_interval(GB, 100 * GB), 1000);
        assert_eq!(sample_interval(8 * GB, 100 * GB), 500);
        assert_eq!(sample_interval(GB, 3 * GB), 500);
        assert_eq!(sample_interval(9_900_000_000, 100 * GB), 100);
        assert_eq!(sample_interval(10 * GB, 100 * GB), 100, "the alarm is on");
        assert_eq!(sample_interval(GB, 0), 100);
    }

    /// Steps through (resident, free) samples and compares the reasons after each.
    fn check(limits: (u64, u64), samples: &[(u64, u64, Option<&str>)]) {
        let mut monitor = AlarmMonitor::new(limits.0, limits.1);
        let mut reason = None;
        for &(resident, disk_free, expected) in samples {
            let before = reason;
            match monitor.update(Usage { resident, disk_free }) {
                Some(alarms) => {
                    reason = match (alarms.memory, alarms.disk) {
                        (false, false) => None,
                        (true, false) => Some("low on memory"),
                        (false, true) => Some("low on disk"),
                        (true, true) => Some("low on memory & disk"),
                    };
                    assert_ne!(reason, before, "only changes are reported");
                }
                None => assert_eq!(reason, before),
            }
            assert_eq!(reason, expected, "at {resident}, {disk_free}");
        }
    }

    #[test]
    fn alarms_raise_at_threshold_and_clear_with_hysteresis() {
        check(
            (1000, 100),
            &[
                (999, 100, None),
                (1000, 100, Some("low on memory")),
                (950, 100, Some("low on memory")),
                (949, 100, None),
                (999, 99, Some("low on disk")),
                (999, 104, Some("low on disk")),
                (1000, 104, Some("low on memory & disk")),
                (1000, 105, Some("low on memory")),
                (0, 105, None),
            ],
        );
    }

    #[test]
    fn zero_limit_always_raises_memory_alarm_and_disables_disk_alarm() {
        check((0, 0), &[(0, 0, Some("low on memory")), (1, 1, Some("low on memory"))]);
    }
}
