//! Maintenance mode, which moves work off a node before it is stopped.
//!
//! ```text
//!  drain   close listeners ─► hand over shovels ─► close connections ─► move leaders and journals
//!  revive  reopen client listeners; the node is eligible for new queues, members and shovels
//! ```
//!
//! The mode is recorded in the metadata so that all nodes prefer other nodes for new queues. It
//! does not survive a restart. Quorum queue members stay on the node and keep voting.

use std::sync::Arc;
use std::time::Duration;

use admin_api::body::cluster::{DrainFailure, DrainReport};
use metadata::command::Command;
use metadata::objects::queue::Queue;
use metadata::refusal::Refusal;
use model::id::NodeId;

use crate::node::Node;
use crate::reset;

/// Sent to clients in `connection.close`.
const CLOSE_REASON: &str = "Node was put into maintenance mode";
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Transfers the leadership of queues while the node's disk hangs or its journal is full. Runs until it
/// is cancelled.
///
/// Such a leader still commits with its followers, so Raft would keep it. It cannot read what it
/// must deliver, though.
pub(crate) async fn leave_stalled_disk(node: Arc<Node>) {
    loop {
        tokio::time::sleep(STALL_CHECK_INTERVAL).await;
        let (state, is_stalled) = (node.router.state(), node.journal.is_stalled());
        node.resource_alarms.set_disk_stalled(is_stalled);
        // Without a majority that has space, the members would only pass the leadership around.
        let full = node.resource_alarms.full_journals(node.cluster.local.node);
        let has_space = |id: &NodeId| !full.contains(id) && node.cluster.boot_of(*id).is_some();
        let has_majority =
            |it: &Arc<Queue>| it.nodes().filter(has_space).count() * 2 > it.members.len();
        let is_useful = |id| is_stalled || state.queue_by_id(id).is_some_and(has_majority);
        if (is_stalled || full.contains(&node.cluster.local.node))
            && let (moved @ 1.., _) = node.members.transfer_leaders(is_useful).await
        {
            tracing::warn!(
                queues = moved,
                "transferred leadership because the local disk hangs or is full"
            );
        }
    }
}

/// Enters maintenance mode. Calling it again transfers any leadership acquired in the meantime.
///
/// # Errors
/// Fails without draining anything if the metadata cannot be updated.
pub(crate) async fn drain(node: &Node) -> Result<DrainReport, Refusal> {
    // Taken first, because the reconciler starts its own transfers once it sees the flag.
    let guard = node.members.lock_drain().await;
    set_maintenance(node, true).await?;
    tracing::warn!(
        "entering maintenance mode: closing client connections and transferring leadership"
    );
    node.maintenance.send_replace(true);
    // The supervisor follows the metadata. Shovels settle their messages before connections close.
    node.links.wait_for_handover().await;
    let connections = node.gateway.connections.close(CLOSE_REASON, |_| true);
    let (leaders_moved, failed_transfers) = node.members.transfer_leaders(|_| true).await;
    drop(guard);
    let journals = node.subsystems.pairs.switch_over_all().await;
    node.cluster.transfer_metadata_leadership().await;
    let state = node.router.state();
    let remaining = failed_transfers.into_iter().filter_map(|(id, error)| {
        let queue = state.queue_by_id(id)?;
        let (vhost, name) = (Some(queue.vhost.to_string()), queue.name.to_string());
        Some(DrainFailure { vhost, name, reason: error.to_string() })
    });
    let leaders_stayed: Vec<_> = remaining.collect();
    if !leaders_stayed.is_empty() {
        tracing::warn!(
            count = leaders_stayed.len(),
            "failed to transfer leadership of some quorum queues; see the drain result"
        );
    }
    let (mut journals_moved, mut journals_stayed) = (0, Vec::new());
    for (uid, switchover) in journals {
        match switchover {
            Ok(moved) => journals_moved += usize::from(moved),
            Err(reason) => {
                let journal = state.journal_by_uid(&uid.to_string());
                let name =
                    journal.map_or_else(|| uid.to_string(), |journal| journal.name.to_string());
                tracing::warn!(journal = %name, %reason, "failed to switch over journal during drain");
                journals_stayed.push(DrainFailure {
                    vhost: None,
                    name,
                    reason: reason.to_string(),
                });
            }
        }
    }
    Ok(DrainReport { connections, leaders_moved, leaders_stayed, journals_moved, journals_stayed })
}

/// Leaves maintenance mode, by a restart if the node has been [reset].
///
/// # Errors
/// Fails and keeps the listeners closed if the metadata cannot be updated, or the node has met the
/// cluster that it should have joined.
pub(crate) async fn revive(node: &Node) -> Result<(), Refusal> {
    *node.refused_join.lock() = None;
    if reset::restart_if_pending(node)? {
        return Ok(());
    }
    crate::second_cluster::overrule(node).await?;
    set_maintenance(node, false).await?;
    node.maintenance.send_replace(false);
    tracing::info!("left maintenance mode");
    Ok(())
}

async fn set_maintenance(node: &Node, enabled: bool) -> Result<(), Refusal> {
    let local_id = node.cluster.local.node;
    node.metadata_store.submit(Command::SetMaintenance { id: local_id.0, enabled }).await.map(drop)
}
