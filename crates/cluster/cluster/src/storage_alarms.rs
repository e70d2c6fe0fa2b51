//! Decides which virtual hosts have reached their `max-storage-bytes`.
//!
//! Every node reports the size of the queues that it serves, and adds up the reports of all nodes.
//!
//! Dead letters and delayed messages can multiply without a publisher, but may also have to reach
//! their consumers before an alarm can end. They may therefore add the limit once more to what the
//! publishers have stored. Beyond that *ceiling*, consuming their copies makes room for more.

use std::collections::{BTreeMap, BTreeSet};

use metadata::objects::Name;
use model::id::NodeId;

/// A number of bytes for each virtual host that has a limit.
pub type BytesByVhost = BTreeMap<Name, u64>;

/// An alarm clears below this percentage of the limit.
const CLEAR_PERCENT: u64 = 95;
/// The local measurements after which the publishes that preceded an alarm are included.
const SETTLING_ROUNDS: u64 = 4;

#[derive(Debug, Default)]
pub(crate) struct StorageAlarms {
    limits: BytesByVhost,
    local: BytesByVhost,
    pub(crate) remote: BTreeMap<NodeId, BytesByVhost>,
    /// The number of local measurements.
    round: u64,
    raised: BTreeMap<Name, Alarm>,
}

#[derive(Debug, Clone, Copy)]
struct Alarm {
    /// The round from which the ceiling is known.
    settled_at: u64,
    ceiling: u64,
}

impl StorageAlarms {
    pub(crate) fn set_local(&mut self, limits: BytesByVhost, used: BytesByVhost) {
        if limits != self.limits {
            // A changed limit needs a new ceiling.
            self.raised.retain(|vhost, _| limits.get(vhost) == self.limits.get(vhost));
        }
        (self.limits, self.local, self.round) = (limits, used, self.round + 1);
    }

    /// Raises and clears alarms. Returns the virtual hosts that have one, and those among them whose
    /// messages must not multiply.
    pub(crate) fn update(&mut self) -> (BTreeSet<Name>, BTreeSet<Name>) {
        let mut paused = BTreeSet::new();
        for (vhost, &limit) in &self.limits {
            let reports = self.remote.values().chain([&self.local]);
            let used =
                reports.filter_map(|it| it.get(vhost)).fold(0, |sum, it| it.saturating_add(sum));
            let percent = if self.raised.contains_key(vhost) { CLEAR_PERCENT } else { 100 };
            if used.saturating_mul(100) < limit.saturating_mul(percent) {
                self.raised.remove(vhost);
                continue;
            }
            let new = Alarm { settled_at: self.round + SETTLING_ROUNDS, ceiling: 0 };
            let alarm = self.raised.entry(Name::clone(vhost)).or_insert(new);
            let is_settling = self.round < alarm.settled_at;
            if is_settling {
                alarm.ceiling = alarm.ceiling.max(used.saturating_add(limit));
            }
            if is_settling || used > alarm.ceiling {
                paused.insert(Name::clone(vhost));
            }
        }
        (self.raised.keys().cloned().collect(), paused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures a virtual host with a limit of 100, and returns whether it has an alarm and pauses copies.
    fn measure(alarms: &mut StorageAlarms, local: u64, remote: u64) -> (bool, bool) {
        let bytes = |bytes| BytesByVhost::from([("a".into(), bytes), ("unlimited".into(), 500)]);
        alarms.set_local([("a".into(), 100)].into(), bytes(local));
        alarms.remote.insert(NodeId(2), bytes(remote));
        let (full, paused) = alarms.update();
        (!full.is_empty(), !paused.is_empty())
    }

    #[test]
    fn the_sum_of_all_nodes_raises_an_alarm_that_clears_with_hysteresis() {
        let mut alarms = StorageAlarms::default();
        let sizes = [(50, 49), (50, 50), (0, 95), (0, 94), (99, 0)];
        let raised = sizes.map(|(local, remote)| measure(&mut alarms, local, remote).0);
        assert_eq!(raised, [false, true, true, false, false]);
    }

    #[test]
    fn forwarding_may_add_the_limit_to_what_publishers_have_stored() {
        let mut alarms = StorageAlarms::default();
        let sizes = [100, 250, 300, 300, 300, 400, 401, 400];
        let paused = sizes.map(|size| measure(&mut alarms, size, 0).1);
        assert_eq!(paused, [true, true, true, true, false, false, true, false]);
    }
}
