//! Reports the capacities that users share, and logs when one runs low.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::holders::Report;

use crate::node::Node;

const INTERVAL: Duration = Duration::from_secs(1);
/// Well below the use at which a capacity is low, so that the warning is not repeated.
const RECOVERED_PERCENT: u64 = 70;

pub(crate) fn reports(node: &Node) -> Vec<Report> {
    let capacity = node.metadata_store.local_node.capacity.load(Ordering::Relaxed);
    let declared = node.router.state().capacity_reports(capacity);
    node.gateway.capacity_reports().into_iter().chain(declared).collect()
}

/// Runs for the lifetime of the node.
pub(crate) async fn run(node: Arc<Node>) {
    let mut low = BTreeSet::new();
    loop {
        for report in reports(&node) {
            if report.usage.percent(report.usage.used) < RECOVERED_PERCENT {
                low.remove(&report.resource);
            } else if let Some(cause) = report.describe()
                && low.insert(report.resource)
            {
                tracing::warn!(
                    "a capacity is running out: {cause} Fix any leak, or raise memory.limit"
                );
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
