//! Bounds the processor time that each virtual host spends on expensive routing.
//!
//! Routing one message can take tens of milliseconds, on threads that all virtual hosts share.
//! Whoever has routed a message charges its steps here, and routes nothing more until the returned
//! time. Cheap messages are free, so they neither take the lock nor wait for others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metadata::objects::Name;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Up to this, routing costs no more than the rest of a publish.
const FREE_STEPS: usize = 200;
/// A step takes 10 to 30 ns, so a virtual host gets up to a third of one core.
const TIME_PER_STEP: Duration = Duration::from_nanos(100);
/// The debt that causes no pause.
const BURST: Duration = Duration::from_millis(100);
/// The longest pause, so that a virtual host recovers soon after its load has ended.
const MAX_DEBT: Duration = Duration::from_mins(1);

/// When each virtual host will have paid for its routing on this node.
#[derive(Debug, Default)]
pub struct RoutingBudget(Mutex<BTreeMap<Name, Instant>>);

impl RoutingBudget {
    /// Charges the steps of one message. Returns until when the caller must pause, if at all.
    #[inline]
    pub fn charge(&self, vhost: &Name, steps: usize) -> Option<Instant> {
        (steps > FREE_STEPS).then(|| self.add_debt(vhost, steps - FREE_STEPS))?
    }

    /// Waits until the virtual host has no debt, for callers that route only one message.
    pub async fn wait(&self, vhost: &Name) {
        while let Some(until) = self.add_debt(vhost, 0) {
            tokio::time::sleep_until(until).await;
        }
    }

    fn add_debt(&self, vhost: &Name, steps: usize) -> Option<Instant> {
        let (now, mut hosts) = (Instant::now(), self.0.lock());
        hosts.retain(|_, paid_at| *paid_at > now);
        let paid_at = hosts.entry(Arc::clone(vhost)).or_insert(now);
        let cost = TIME_PER_STEP * u32::try_from(steps).unwrap_or(u32::MAX);
        *paid_at = (*paid_at + cost).min(now + MAX_DEBT);
        paid_at.checked_sub(BURST).filter(|until| *until > now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_expensive_routing_of_a_virtual_host_in_debt_pauses() {
        let (budget, start) = (RoutingBudget::default(), Instant::now());
        let charge = |vhost: &str, steps| {
            budget.charge(&vhost.into(), FREE_STEPS + steps).map(|at| (at - start).as_millis())
        };
        assert_eq!([(); 3].map(|()| charge("a", 1_000_000)), [None, Some(100), Some(200)]);
        assert_eq!([charge("a", 0), charge("b", 1_000_000)], [None, None]);
        budget.wait(&"a".into()).await;
        assert_eq!(start.elapsed().as_millis(), 200);
        assert_eq!(charge("a", 1_000_000_000), Some(60_100));
    }
}
