//! Keeps a node that belongs to a [second cluster](cluster::second_cluster) in maintenance mode.
//!
//! The node keeps running, so that its messages can be backed up through the control socket. A file
//! records the finding, because the first cluster may be out of reach again after a restart. It
//! holds the node ID, and so does not apply to a new incarnation in the same directory.

use std::sync::Arc;
use std::time::Duration;

use cluster::Cluster;
use cluster::second_cluster::SecondCluster;
use journal::{atomic_file, disk};
use metadata::refusal::Refusal;

use crate::maintenance;
use crate::node::Node;

const FILE_NAME: &str = "second-cluster";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Restores the finding of an earlier boot. Blocks.
pub(crate) fn load(data_dir: &std::path::Path, cluster: &Cluster) -> std::io::Result<()> {
    let recorded = atomic_file::peek(&*disk::current(), data_dir, FILE_NAME)?;
    if recorded.is_some_and(|id| id == cluster.local.node.to_string().as_bytes()) {
        cluster.second_cluster.send_replace(SecondCluster::Recorded);
    }
    Ok(())
}

async fn store(node: &Node, content: String) -> Result<(), Refusal> {
    let data_dir = node.config.data_dir.clone();
    let write =
        move || atomic_file::replace(&*disk::current(), &data_dir, FILE_NAME, content.as_bytes());
    let written = runtime::task::spawn_blocking(write).await.unwrap_or_else(|it| Err(it.into()));
    written.map_err(|error| Refusal::unavailable(format!("failed to write {FILE_NAME}: {error}")))
}

/// Drains the node whenever it is found to belong to a second cluster. Runs until it is cancelled.
pub(crate) async fn run(node: Arc<Node>) {
    let mut changes = node.cluster.second_cluster.subscribe();
    loop {
        let Err(refusal) = node.cluster.check_first_cluster() else {
            drop(changes.changed().await);
            continue;
        };
        tracing::error!("{}", refusal.text);
        // A drain would first wait for the metadata.
        node.maintenance.send_replace(true);
        node.gateway.connections.close("Node belongs to a second cluster", |_| true);
        let stored = store(&node, node.cluster.local.node.to_string()).await;
        drop(node.number.clone().wait_for(Option::is_some).await);
        if let Err(error) = maintenance::drain(&node).await.and(stored) {
            tracing::warn!(%error, "failed to keep this node in maintenance mode; retrying");
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else {
            drop(changes.changed().await);
        }
    }
}

/// Forgets the finding of an earlier boot, at an operator's request.
///
/// # Errors
/// Fails if this boot has met the first cluster too.
pub(crate) async fn overrule(node: &Node) -> Result<(), Refusal> {
    let known = &node.cluster.second_cluster;
    if *known.borrow() == SecondCluster::Recorded {
        store(node, String::new()).await?;
        known.send_modify(|known| {
            if *known == SecondCluster::Recorded {
                *known = SecondCluster::No;
            }
        });
    }
    node.cluster.check_first_cluster()
}
