//! Monotonic clock for TTLs and timeouts, unaffected by steps of the system clock.
//!
//! ```text
//!  system clock   ──────────┐ stepped manually or after a suspend
//!                           └──────────────────────────
//!  this clock     ───────────────────────────___________   slews towards it at 1%
//! ```
//!
//! The clock starts at the system time, so stored timestamps remain meaningful after a restart.

use std::sync::LazyLock;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use model::time::Timestamp;
use parking_lot::Mutex;

use crate::env;

/// The clock is corrected by at most 1 ms per interval, the same rate as in the Erlang runtime.
const SLEW_INTERVAL_MS: u64 = 100;

/// Returns the current time in milliseconds since the Unix epoch.
pub fn now() -> Timestamp {
    static START: LazyLock<(Instant, Mutex<SlewingClock>)> =
        LazyLock::new(|| (Instant::now(), Mutex::new(SlewingClock::new(system_time_ms()))));
    if let Some(env) = env::current() {
        return env.wall_clock();
    }
    let (start, clock) = &*START;
    let elapsed = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
    Timestamp(clock.lock().advance(elapsed, system_time_ms()))
}

/// Returns the system clock in milliseconds since the Unix epoch. Unlike [`now`], it can jump.
pub fn system_time_ms() -> u64 {
    if let Some(env) = env::current() {
        return env.wall_clock().0;
    }
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// A monotonic clock that gradually converges on the system clock.
#[derive(Debug)]
pub struct SlewingClock {
    /// Unix time in milliseconds that corresponds to an elapsed time of zero. Adjusted by slewing.
    origin: u64,
    /// Elapsed time at the last correction.
    last_slew_ms: u64,
}

impl SlewingClock {
    /// Starts at the `system` time, in milliseconds since the Unix epoch.
    pub fn new(system: u64) -> Self {
        Self { origin: system, last_slew_ms: 0 }
    }

    /// Slews towards the `system` time and returns the reading `elapsed` milliseconds after
    /// startup.
    pub fn advance(&mut self, elapsed: u64, system: u64) -> u64 {
        let steps = elapsed.saturating_sub(self.last_slew_ms) / SLEW_INTERVAL_MS;
        if steps > 0 {
            self.last_slew_ms += steps * SLEW_INTERVAL_MS;
            let reading = self.origin.saturating_add(elapsed);
            if reading < system {
                self.origin += steps.min(system - reading);
            } else {
                self.origin = self.origin.saturating_sub(steps.min(reading - system));
            }
        }
        self.origin.saturating_add(elapsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_700_000_000_000;

    #[test]
    fn stays_monotonic_and_converges_after_system_clock_step() {
        for jump in [3_600_000_i64, -3_600_000] {
            let mut clock = SlewingClock::new(START_MS);
            let system = |elapsed: u64| (START_MS + elapsed).strict_add_signed(jump);
            let mut last = 0;
            for elapsed in (0..60_000).step_by(7) {
                let reading = clock.advance(elapsed, system(elapsed));
                assert!(reading >= last, "the clock went backwards");
                assert!(
                    reading.abs_diff(START_MS + elapsed) <= elapsed / SLEW_INTERVAL_MS,
                    "{elapsed}: {reading}"
                );
                last = reading;
            }
            // Corrections accumulate while the clock is not read.
            let day = 24 * 3_600_000;
            assert_eq!(clock.advance(10 * day, system(10 * day)), system(10 * day));
        }
    }

    #[test]
    fn tracks_system_clock_drift() {
        let mut clock = SlewingClock::new(START_MS);
        for elapsed in (0..10_000_000).step_by(1000) {
            let system = START_MS + elapsed + elapsed / 5000;
            assert!(clock.advance(elapsed, system).abs_diff(system) <= 1);
        }
    }
}
