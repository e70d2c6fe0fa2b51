//! Limits the share of a thread for work whose cost a client can choose.
//!
//! Routing or forwarding one message can take tens of milliseconds, on threads that all virtual
//! hosts share. Such work is charged afterwards, and pauses while its budget is in debt.

use std::time::Duration;

use model::time::{Millis, Timestamp};
use parking_lot::Mutex;

/// A debt that a steady load does not reach, but only very expensive messages do.
pub const LARGE_DEBT: Millis = Millis(1000);
/// The debt that causes no pause.
const BURST: Duration = Duration::from_millis(100);
/// Work that seems to take longer was probably suspended.
const MAX_CHARGE: Duration = Duration::from_secs(1);
/// The longest pause, so that a budget recovers soon after its load has ended.
const MAX_DEBT: Duration = Duration::from_mins(1);

/// When the work will have been paid for, since the Unix epoch.
#[derive(Debug, Default)]
pub struct TimeBudget(Mutex<Duration>);

impl TimeBudget {
    /// Charges work that has ended at `now`. Up to `ordinary` of it may use nine tenths of the
    /// thread, and the rest half.
    pub fn charge(&self, now: Timestamp, spent: Duration, ordinary: Duration) {
        let (now, spent) = (Duration::from_millis(now.0), spent.min(MAX_CHARGE));
        let pause = spent.min(ordinary) / 9 + spent.saturating_sub(ordinary);
        let mut paid_at = self.0.lock();
        let started = now.saturating_sub(spent).max(*paid_at);
        *paid_at = (started + spent + pause).min(now + MAX_DEBT);
    }

    /// How long the work must pause from `now`, if at all.
    pub fn pause(&self, now: Timestamp) -> Option<Duration> {
        let paid_at = *self.0.lock();
        paid_at.checked_sub(Duration::from_millis(now.0) + BURST).filter(|pause| !pause.is_zero())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_pauses_for_as_long_as_it_has_run_beyond_the_burst() {
        let budget = TimeBudget::default();
        let charge = |now, spent| {
            budget.charge(Timestamp(now), Duration::from_millis(spent), Duration::ZERO);
            budget.pause(Timestamp(now)).map(|pause| pause.as_millis())
        };
        let pauses = [1100, 1200, 1300].map(|now| charge(now, 100));
        assert_eq!(pauses, [None, Some(100), Some(200)]);
        assert_eq!(charge(1500, 0), None);
        assert_eq!(charge(90_000, 80_000), Some(900), "the node was suspended");
    }

    #[test]
    fn ordinary_work_may_use_nine_tenths_of_the_time() {
        let (budget, spent) = (TimeBudget::default(), Duration::from_millis(9));
        for round in 1..=300 {
            budget.charge(Timestamp(round * 9), spent, spent);
        }
        assert_eq!(budget.pause(Timestamp(2700)), Some(Duration::from_millis(200)));
    }
}
