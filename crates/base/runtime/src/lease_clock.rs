//! The lease clock. It is monotonic and keeps running while the system is suspended.

use model::time::Millis;
use rustix::time::{ClockId, clock_gettime};

use crate::env;

/// Returns the milliseconds since system boot (`CLOCK_BOOTTIME`).
pub fn now() -> Millis {
    if let Some(env) = env::current() {
        return env.now();
    }
    let now = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or_default();
    let nanoseconds = u64::try_from(now.tv_nsec).unwrap_or_default();
    Millis(seconds * 1000 + nanoseconds / 1_000_000)
}
