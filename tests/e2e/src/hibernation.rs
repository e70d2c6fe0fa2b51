//! Reads quorum queue hibernation statistics from the nodes' metrics.

use crate::cluster::Cluster;
use crate::http::Api;

/// Hibernation metrics, summed over all running nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HibernationStats {
    /// Number of quorum queue members.
    pub members: u64,
    /// Number of members that are currently hibernating.
    pub hibernating: u64,
    /// Total transitions into hibernation. If all members hibernate in two samples and this counter
    /// is unchanged, none woke in between.
    pub hibernations: u64,
}

impl HibernationStats {
    /// Scrapes all running nodes.
    ///
    /// # Panics
    /// Panics if a request fails or a metric is missing.
    pub fn scrape(cluster: &Cluster) -> Self {
        let mut totals = Self::default();
        for node in cluster.nodes.iter().filter(|node| node.is_running()) {
            let response = Api::new(node.metrics).request("GET", "/metrics", None);
            let text = response.expect("scrape metrics").text();
            let value = |family: &str| -> u64 {
                let lines = text.lines().filter_map(|line| line.split_once(' '));
                let mut found = lines.filter(|(name, _)| *name == family);
                let value = found.next().and_then(|(_, value)| value.parse().ok());
                value.unwrap_or_else(|| panic!("no {family} in the metrics"))
            };
            totals.members += value("leveret_raft_members");
            totals.hibernating += value("leveret_raft_members_hibernated");
            totals.hibernations += value("leveret_raft_hibernations_total");
        }
        totals
    }

    /// Returns whether there are exactly `members` members and all are hibernating.
    pub fn all_hibernating(&self, members: u64) -> bool {
        (self.members, self.hibernating) == (members, members)
    }
}
