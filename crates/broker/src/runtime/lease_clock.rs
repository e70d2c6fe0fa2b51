//! The lease clock. It is monotonic and keeps running while the system is suspended.

use model::time::Millis;
use rustix::time::{ClockId, clock_gettime};

/// Returns the milliseconds since system boot (`CLOCK_BOOTTIME`).
pub(crate) fn now() -> Millis {
    #[cfg(test)]
    if let Some(now) = crate::journal_pair::sim::virtual_now() {
        return now;
    }
    let now = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or_default();
    let nanoseconds = u64::try_from(now.tv_nsec).unwrap_or_default();
    Millis(seconds * 1000 + nanoseconds / 1_000_000)
}
