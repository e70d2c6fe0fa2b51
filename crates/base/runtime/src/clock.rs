//! The node's copy of the cluster time, which all queues use (`docs/design/cluster.md`).
//!
//! ```text
//!  system clock   ──────────┐ stepped by an operator or NTP
//!                           └──────────────────────────
//!  cluster time   ───────────────────────────___________   slews towards it at 1%
//! ```
//!
//! Until the difference has been slewed away, [`to_wall_time`] and [`from_wall_time`] convert the
//! timestamps that users see. A process that runs no node starts at its system time.

use std::sync::LazyLock;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use model::time::{Millis, Timestamp};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::env;

/// The clock is corrected by at most 1 ms per interval, the same rate as in the Erlang runtime.
const SLEW_INTERVAL_MS: u64 = 100;
/// Conversions ignore a smaller correction, so that jitter does not change reported timestamps.
const MIN_CONVERSION_MS: i64 = 1000;

/// The clock of one process.
#[derive(Debug)]
pub struct Clock {
    time: Mutex<SlewingClock>,
    is_set: watch::Sender<bool>,
}

impl Clock {
    pub fn new(start: Timestamp) -> Self {
        let time = SlewingClock { origin: start.0, last_slew_ms: 0, correction_ms: 0 };
        Self { time: Mutex::new(time), is_set: watch::Sender::new(true) }
    }
}

/// Returns the clock of this process and the monotonic milliseconds that drive it.
fn current() -> (&'static Clock, u64) {
    static PROCESS: LazyLock<(Clock, Instant)> =
        LazyLock::new(|| (Clock::new(Timestamp(system_time_ms())), Instant::now()));
    match env::current() {
        Some(env) => (env.clock(), env.now().0),
        None => (&PROCESS.0, Millis::from(PROCESS.1.elapsed()).0),
    }
}

/// Returns the cluster time in milliseconds since the Unix epoch. Once it [is set](is_set), it never
/// goes backwards.
pub fn now() -> Timestamp {
    let (clock, elapsed) = current();
    Timestamp(clock.time.lock().advance(elapsed))
}

/// Returns the system clock in milliseconds since the Unix epoch. It can jump in both directions.
pub fn system_time_ms() -> u64 {
    if let Some(env) = env::current() {
        return env.system_time().0;
    }
    Millis::from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()).0
}

/// Returns `false` between [`reset`] and [`adjust`], while [`now`] is an unchecked estimate.
pub fn is_set() -> bool {
    *current().0.is_set.borrow()
}

pub async fn wait_until_set() {
    drop(current().0.is_set.subscribe().wait_for(|is_set| *is_set).await);
}

/// Restarts the clock from an estimate. No queue may be running.
pub fn reset(estimate: Timestamp) {
    let (clock, elapsed) = current();
    let origin = estimate.0.saturating_sub(elapsed);
    *clock.time.lock() = SlewingClock { origin, last_slew_ms: elapsed, correction_ms: 0 };
    clock.is_set.send_replace(false);
}

/// Sets the clock: moves it by `step_ms` at once, and then slews it by `correction_ms`.
pub fn adjust(step_ms: i64, correction_ms: i64) {
    let (clock, elapsed) = current();
    let mut time = clock.time.lock();
    time.advance(elapsed);
    (time.origin, time.correction_ms) = (time.origin.saturating_add_signed(step_ms), correction_ms);
    drop(time);
    clock.is_set.send_if_modified(|is_set| !std::mem::replace(is_set, true));
}

/// Returns how far the wall-clock time is ahead of the cluster time, in milliseconds.
pub fn correction_ms() -> i64 {
    current().0.time.lock().correction_ms
}

fn conversion_ms() -> i64 {
    Some(correction_ms()).filter(|ms| ms.saturating_abs() >= MIN_CONVERSION_MS).unwrap_or(0)
}

/// Converts a cluster time to the wall-clock time, both in milliseconds since the Unix epoch.
pub fn to_wall_time(time_ms: u64) -> u64 {
    time_ms.saturating_add_signed(conversion_ms())
}

/// The inverse of [`to_wall_time`].
pub fn from_wall_time(time_ms: u64) -> u64 {
    time_ms.saturating_sub_signed(conversion_ms())
}

/// A monotonic clock that applies a correction gradually.
#[derive(Debug)]
struct SlewingClock {
    /// The reading that corresponds to an elapsed time of zero. Adjusted by slewing.
    origin: u64,
    /// Elapsed time at the last correction.
    last_slew_ms: u64,
    /// The part of the correction that has not yet been added to `origin`.
    correction_ms: i64,
}

impl SlewingClock {
    /// Returns the reading at `elapsed` milliseconds.
    fn advance(&mut self, elapsed: u64) -> u64 {
        let steps = elapsed.saturating_sub(self.last_slew_ms) / SLEW_INTERVAL_MS;
        self.last_slew_ms += steps * SLEW_INTERVAL_MS;
        let slew = self.correction_ms.clamp(-steps.cast_signed(), steps.cast_signed());
        self.correction_ms -= slew;
        self.origin = self.origin.saturating_add_signed(slew);
        self.origin.saturating_add(elapsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_700_000_000_000;

    #[test]
    fn stays_monotonic_while_it_applies_a_correction() {
        for correction_ms in [3_600_000, -3_600_000] {
            let mut clock = SlewingClock { origin: START_MS, last_slew_ms: 0, correction_ms };
            let mut last = 0;
            for elapsed in (0..60_000).step_by(7) {
                let reading = clock.advance(elapsed);
                assert!(reading >= last, "the clock went backwards");
                assert_eq!(reading.abs_diff(START_MS + elapsed), elapsed / SLEW_INTERVAL_MS);
                last = reading;
            }
            // Corrections accumulate while the clock is not read.
            let later = 240 * 3_600_000;
            assert_eq!(clock.advance(later), (START_MS + later).strict_add_signed(correction_ms));
        }
    }
}
