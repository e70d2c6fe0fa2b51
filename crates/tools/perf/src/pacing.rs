//! Publishing at a fixed rate. Times are nanoseconds since the Unix epoch, as in [`crate::stamp`].

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Messages are due at multiples of this interval, which limits a publisher to 5,000 wake-ups per
/// second. Higher rates are offered in small bursts.
const SLOT_NS: u64 = 200_000;
const SECOND_NS: u128 = 1_000_000_000;

/// The intended send times of a publisher's messages.
#[derive(Debug, Clone, Copy)]
pub struct Schedule {
    /// When message 0 is due.
    pub start: u64,
    /// Messages per second; not 0.
    pub rate: u64,
}

impl Schedule {
    /// When message `seq` is due.
    pub fn due_at(self, seq: u64) -> u64 {
        let offset = u128::from(seq) * SECOND_NS / u128::from(self.rate);
        self.start.saturating_add(u64::try_from(offset).unwrap_or(u64::MAX) / SLOT_NS * SLOT_NS)
    }

    /// The number of messages that are due at or before `now`.
    pub fn count_due(self, now: u64) -> u64 {
        let slot_end = (now.saturating_sub(self.start) / SLOT_NS + 1) * SLOT_NS;
        let count = (u128::from(slot_end) * u128::from(self.rate)).div_ceil(SECOND_NS);
        u64::try_from(count).unwrap_or(u64::MAX)
    }
}

/// A high-resolution timer. Tokio's timer fires a millisecond or more late, which would be added
/// to the broker's latency.
#[derive(Debug)]
pub struct Timer(AsyncFd<OwnedFd>);

impl Timer {
    #[expect(deprecated, reason = "sound for an owned descriptor; the replacement is unsafe")]
    pub fn new() -> io::Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Realtime, flags)?;
        Ok(Self(AsyncFd::with_interest(timer, Interest::READABLE)?))
    }

    /// Waits until `deadline`. Cancel safe, because setting the timer discards earlier expirations.
    pub async fn sleep_until(&self, deadline: u64) -> io::Result<()> {
        let setting = Itimerspec {
            it_interval: Timespec::default(),
            it_value: Duration::from_nanos(deadline).try_into().map_err(io::Error::other)?,
        };
        timerfd_settime(&self.0, TimerfdTimerFlags::ABSTIME, &setting)?;
        let read = |timer: &OwnedFd| Ok(rustix::io::read(timer, &mut [0_u8; 8])?);
        self.0.async_io(Interest::READABLE, read).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_count_agrees_with_the_due_times(rate in 1..3_000_000_u64, now in 7..1_u64 << 36) {
            let schedule = Schedule { start: 7, rate };
            let count = schedule.count_due(now);
            prop_assert!(schedule.due_at(count - 1) <= now && now < schedule.due_at(count));
        }
    }
}
