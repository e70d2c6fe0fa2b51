//! The [time budget](queue_shard::time_budget) for the expensive routing of a node's connections.
//!
//! A connection pauses after its own expensive message. Many connections can each have one at the
//! same moment, so a large debt pauses all connections of the virtual host.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metadata::objects::Name;
use parking_lot::Mutex;
use queue_shard::time_budget::{LARGE_DEBT, TimeBudget};
use runtime::clock;

#[derive(Debug, Default)]
pub struct RoutingTime {
    budget: Mutex<TimeBudget>,
    /// Whether any virtual host may have a large debt. Written under the lock.
    has_large_debt: AtomicBool,
}

impl RoutingTime {
    /// Charges the routing of a message, and returns how long its connection must pause.
    pub(crate) fn charge(&self, vhost: &Name, spent: Duration) -> Option<Duration> {
        let (now, mut budget) = (clock::now(), self.budget.lock());
        budget.charge(vhost, now, spent, Duration::ZERO);
        self.has_large_debt.store(budget.has_debt(now + LARGE_DEBT), Ordering::Relaxed);
        budget.pause(vhost, now)
    }

    /// Waits out a large debt before a single message, which no pause of its own can follow. Returns
    /// whether there was one.
    pub(crate) async fn wait(&self, vhost: &str) -> bool {
        let mut has_waited = false;
        while let Some(pause) = self.pause_of_all(vhost) {
            tokio::time::sleep(pause).await;
            has_waited = true;
        }
        has_waited
    }

    /// How long every connection of the virtual host must pause. Normally takes no lock.
    #[inline]
    pub(crate) fn pause_of_all(&self, vhost: &str) -> Option<Duration> {
        if !self.has_large_debt.load(Ordering::Relaxed) {
            return None;
        }
        let (now, budget) = (clock::now(), self.budget.lock());
        self.has_large_debt.store(budget.has_debt(now + LARGE_DEBT), Ordering::Relaxed);
        budget.pause(vhost, now + LARGE_DEBT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_debt_pauses_the_other_connections_of_its_virtual_host() {
        let (time, vhost) = (RoutingTime::default(), "a".into());
        assert!(time.charge(&vhost, Duration::from_millis(500)).is_some());
        assert_eq!(time.pause_of_all("a"), None);
        (0..20).for_each(|_| _ = time.charge(&vhost, Duration::from_secs(1)));
        assert_eq!(["b", "a"].map(|vhost| time.pause_of_all(vhost).is_some()), [false, true]);
    }
}
