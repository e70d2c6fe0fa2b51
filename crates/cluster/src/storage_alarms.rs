//! Decides which virtual hosts have reached their `max-storage-bytes`.
//!
//! Every node reports the size of the queues that it serves, and adds up the reports of all nodes.

use std::collections::{BTreeMap, BTreeSet};

use metadata::objects::Name;
use model::id::NodeId;

/// A number of bytes for each virtual host that has a limit.
pub type BytesByVhost = BTreeMap<Name, u64>;

/// An alarm clears below this percentage of the limit.
const CLEAR_PERCENT: u64 = 95;

#[derive(Debug, Default)]
pub(crate) struct StorageAlarms {
    pub(crate) limits: BytesByVhost,
    pub(crate) local: BytesByVhost,
    pub(crate) remote: BTreeMap<NodeId, BytesByVhost>,
    raised: BTreeSet<Name>,
}

impl StorageAlarms {
    /// Raises and clears alarms, and returns the virtual hosts that have one.
    pub(crate) fn update(&mut self) -> &BTreeSet<Name> {
        let percent = |vhost| if self.raised.contains(vhost) { CLEAR_PERCENT } else { 100 };
        let full = self.limits.keys().filter(|vhost| self.has_reached(vhost, percent(*vhost)));
        self.raised = full.cloned().collect();
        &self.raised
    }

    /// Whether `vhost` uses at least `percent` of its limit.
    pub(crate) fn has_reached(&self, vhost: &str, percent: u64) -> bool {
        let reports = self.remote.values().chain([&self.local]);
        let used = reports.filter_map(|it| it.get(vhost)).fold(0, |sum, it| it.saturating_add(sum));
        let limit = self.limits.get(vhost);
        limit.is_some_and(|limit| used.saturating_mul(100) >= limit.saturating_mul(percent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sum_of_all_nodes_raises_an_alarm_that_clears_with_hysteresis() {
        let bytes = |bytes| BytesByVhost::from([("a".into(), bytes), ("unlimited".into(), 500)]);
        let mut alarms =
            StorageAlarms { limits: [("a".into(), 100)].into(), ..StorageAlarms::default() };
        for (local, remote, raised) in
            [(50, 49, 0), (50, 50, 1), (0, 95, 1), (0, 94, 0), (99, 0, 0)]
        {
            alarms.local = bytes(local);
            alarms.remote.insert(NodeId(2), bytes(remote));
            assert_eq!(alarms.update().len(), raised, "{local} + {remote}");
        }
    }
}
