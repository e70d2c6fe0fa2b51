//! Polling helpers, so that tests wait for conditions instead of sleeping.

use std::fmt::Debug;
use std::thread;
use std::time::{Duration, Instant};

/// How long to wait for a condition before the test fails.
///
/// The value is high so that tests pass on a heavily loaded machine. It does not slow down passing
/// tests.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_mins(1);

/// Polls `probe` until it returns `Some`, for at most [`DEFAULT_TIMEOUT`].
///
/// # Panics
/// Panics on timeout, with `condition` in the message.
pub fn until_some<T>(condition: &str, probe: impl FnMut() -> Option<T>) -> T {
    until_some_within(DEFAULT_TIMEOUT, condition, probe)
}

/// Like [`until_some`], with a custom timeout.
pub fn until_some_within<T>(
    timeout: Duration,
    condition: &str,
    mut probe: impl FnMut() -> Option<T>,
) -> T {
    until_ok_within(timeout, || probe().ok_or(()))
        .unwrap_or_else(|()| panic!("timed out after {timeout:?} waiting until {condition}"))
}

/// Polls `probe` until it returns `true`, for at most [`DEFAULT_TIMEOUT`].
pub fn until(condition: &str, mut probe: impl FnMut() -> bool) {
    until_some(condition, || probe().then_some(()));
}

/// Polls `probe` until it returns `expected`. On timeout, panics with the last value.
pub fn until_equal<T: PartialEq + Debug>(
    condition: &str,
    expected: &T,
    mut probe: impl FnMut() -> T,
) {
    let compare = || Some(probe()).filter(|actual| actual != expected).map_or(Ok(()), Err);
    if let Err(actual) = until_ok_within(DEFAULT_TIMEOUT, compare) {
        panic!(
            "timed out after {DEFAULT_TIMEOUT:?} waiting until {condition}: expected \
             {expected:?}, last value {actual:?}"
        );
    }
}

/// Returns whether `CASES=full` is set.
pub fn is_full_run() -> bool {
    std::env::var("CASES").is_ok_and(|value| value == "full")
}

/// Returns `full_count` if `CASES=full` is set, and `reduced` otherwise.
pub fn scaled_count(reduced: usize, full_count: usize) -> usize {
    if is_full_run() { full_count } else { reduced }
}

/// Polls `probe` until it succeeds. On timeout, returns its last error.
pub fn until_ok_within<T, E>(
    timeout: Duration,
    mut probe: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let started = Instant::now();
    loop {
        let result = probe();
        let elapsed = started.elapsed();
        if result.is_ok() || elapsed >= timeout {
            return result;
        }
        // Backing off leaves the CPU to other tests, at the cost of a slightly longer wait.
        thread::sleep((elapsed / 8).clamp(Duration::from_millis(5), Duration::from_millis(100)));
    }
}
