//! Enforces a [`Rate`] with one timestamp (the generic cell rate algorithm).
//!
//! Any period *t* has at most `burst + (t + SLACK) / interval` deliveries.

use model::scheduling::Rate;
use model::time::Timestamp;
use serde::{Deserialize, Serialize};

const NANOS_PER_MILLI: u64 = 1_000_000;
/// Lets a late tick catch up. Without it, each tick would allow only one delivery.
const SLACK_NANOS: u64 = 20 * NANOS_PER_MILLI;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RateLimiter {
    /// Each delivery moves this one interval into the future. Nanoseconds since the Unix epoch.
    paid_until: u64,
}

impl RateLimiter {
    /// When `rate` allows the next delivery.
    pub(crate) fn allowed_at(self, rate: Rate) -> Timestamp {
        let paid_until = self.paid_until.saturating_add(rate.interval_nanos());
        Timestamp(paid_until.saturating_sub(max_debt(rate)).div_ceil(NANOS_PER_MILLI))
    }

    /// From when this limiter behaves like a new one.
    pub(crate) fn idle_at(self) -> Timestamp {
        Timestamp(self.paid_until.div_ceil(NANOS_PER_MILLI))
    }

    /// Records a delivery.
    pub(crate) fn charge(&mut self, now: Timestamp, rate: Option<Rate>) {
        if let Some(rate) = rate {
            self.paid_until = self.paid_until.max(nanos(now)).saturating_add(rate.interval_nanos());
        }
    }

    /// Forgets the waiting time that `rate` could not have caused, so that a higher rate takes
    /// effect at once.
    pub(crate) fn on_rate_changed(&mut self, now: Timestamp, rate: Option<Rate>) {
        let latest = rate.map_or(0, |rate| nanos(now).saturating_add(max_debt(rate)));
        self.paid_until = self.paid_until.min(latest);
    }
}

/// How far `paid_until` can be in the future, in nanoseconds.
fn max_debt(rate: Rate) -> u64 {
    rate.interval_nanos().saturating_mul(rate.burst.max(1).into()).saturating_add(SLACK_NANOS)
}

fn nanos(time: Timestamp) -> u64 {
    time.0.saturating_mul(NANOS_PER_MILLI)
}
