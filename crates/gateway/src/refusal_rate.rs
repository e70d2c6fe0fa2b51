//! Limits the rate at which the requests of a virtual host are refused.
//!
//! An accepted change waits for replication, which slows its sender. A refused one waits for
//! nothing, so a flood of them would occupy all threads and fill the log. Only the refusal is
//! delayed, so the other requests of the virtual host do not notice.

use std::time::Duration;

use metadata::objects::Name;
use model::time::Timestamp;
use parking_lot::Mutex;
use queue_shard::time_budget::TimeBudget;

/// The budget is half of a thread, which makes 1,000 refusals a second.
const REFUSAL_COST: Duration = Duration::from_micros(500);
/// A delayed refusal holds up its whole connection, including the heartbeats.
const MAX_PAUSE: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub struct RefusalRate(Mutex<TimeBudget>);

impl RefusalRate {
    /// Counts a refusal, and returns how long its reply must wait.
    pub(crate) fn charge(&self, vhost: &Name, now: Timestamp) -> Option<Duration> {
        let mut budget = self.0.lock();
        budget.charge(vhost, now, REFUSAL_COST, Duration::ZERO);
        budget.pause(vhost, now).map(|pause| pause.min(MAX_PAUSE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_after_a_burst_wait_only_in_their_virtual_host() {
        let (rate, now) = (RefusalRate::default(), Timestamp(1000));
        let pauses: Vec<_> = (0..5000).map(|_| rate.charge(&"a".into(), now)).collect();
        assert_eq!(pauses.iter().position(Option::is_some), Some(100));
        assert_eq!(pauses[1099].map(|pause| pause.as_millis()), Some(999));
        assert_eq!(pauses[4999], Some(MAX_PAUSE));
        assert_eq!(rate.charge(&"b".into(), now), None);
    }
}
