//! Limits the share of a thread that each virtual host gets for work whose cost a client can choose.
//!
//! Routing or forwarding one message can take tens of milliseconds, on threads that all virtual
//! hosts share. Such work is charged afterwards, and a virtual host in debt pauses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metadata::objects::Name;
use model::time::{Millis, Timestamp};

/// A debt that a steady load does not reach, but only very expensive messages do.
pub const LARGE_DEBT: Millis = Millis(1000);
/// The debt that causes no pause.
const BURST: Duration = Duration::from_millis(100);
/// Work that seems to take longer was probably suspended.
const MAX_CHARGE: Duration = Duration::from_secs(1);
/// The longest pause, so that a virtual host recovers soon after its load has ended.
const MAX_DEBT: Duration = Duration::from_mins(1);

/// When each virtual host will have paid for its work, since the Unix epoch.
#[derive(Debug, Default)]
pub struct TimeBudget(BTreeMap<Name, Duration>);

impl TimeBudget {
    /// Charges work that has ended at `now`. Up to `ordinary` of it may use nine tenths of the
    /// thread, and the rest half.
    pub fn charge(&mut self, vhost: &Name, now: Timestamp, spent: Duration, ordinary: Duration) {
        let (now, spent) = (Duration::from_millis(now.0), spent.min(MAX_CHARGE));
        let pause = spent.min(ordinary) / 9 + spent.saturating_sub(ordinary);
        let started = now.saturating_sub(spent);
        self.0.retain(|_, paid_at| *paid_at > started);
        let paid_at = self.0.entry(Arc::clone(vhost)).or_insert(started);
        *paid_at = (*paid_at + spent + pause).min(now + MAX_DEBT);
    }

    /// Whether any virtual host has not paid by `now`.
    pub fn has_debt(&self, now: Timestamp) -> bool {
        self.0.values().any(|paid_at| *paid_at > Duration::from_millis(now.0))
    }

    /// How long the virtual host must pause from `now`, if at all.
    pub fn pause(&self, vhost: &str, now: Timestamp) -> Option<Duration> {
        let paid_at = self.0.get(vhost)?;
        paid_at.checked_sub(Duration::from_millis(now.0) + BURST).filter(|pause| !pause.is_zero())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_virtual_host_pauses_for_as_long_as_it_has_worked_beyond_the_burst() {
        let mut budget = TimeBudget::default();
        let mut charge = |vhost: &str, now, spent| {
            budget.charge(
                &vhost.into(),
                Timestamp(now),
                Duration::from_millis(spent),
                Duration::ZERO,
            );
            budget.pause(vhost, Timestamp(now)).map(|pause| pause.as_millis())
        };
        let pauses = [1100, 1200, 1300].map(|now| charge("a", now, 100));
        assert_eq!(pauses, [None, Some(100), Some(200)]);
        assert_eq!([charge("b", 1300, 100), charge("a", 1500, 0)], [None, None]);
        assert_eq!(charge("a", 90_000, 80_000), Some(900), "the node was suspended");
    }

    #[test]
    fn ordinary_work_may_use_nine_tenths_of_the_time() {
        let (mut budget, spent) = (TimeBudget::default(), Duration::from_millis(9));
        for round in 1..=300 {
            budget.charge(&"a".into(), Timestamp(round * 9), spent, spent);
        }
        assert_eq!(budget.pause("a", Timestamp(2700)), Some(Duration::from_millis(200)));
    }
}
