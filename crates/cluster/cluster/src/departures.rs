//! Logs why a peer has gone, and what became of the queues that it led.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use model::id::NodeId;
use peer::handler::DisconnectReason;
use peer::identity::Identity;
use peer::responder::Responder;
use raft::group::GroupId;
use tokio::time::Instant;

use crate::{Cluster, METADATA_GROUP, channel};

/// How long a stopping node waits for its peers to learn of that.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(200);
/// How long the summary of a failover waits for the last election.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Cluster {
    pub(crate) async fn announce_stop(&self) {
        let announce = |peer: Identity| {
            self.transport.request(peer.id, channel::STOPPING, Bytes::new(), ANNOUNCEMENT_TIMEOUT)
        };
        join_all(self.connected_peers().into_iter().map(announce)).await;
    }

    pub(crate) fn on_stop_announced(&self, from: NodeId, responder: Responder) {
        self.stopping_peers.lock().insert(from);
        responder.send(Bytes::new());
    }

    /// Call before the Raft groups learn that `peer` is down.
    pub(crate) fn log_departure(self: &Arc<Self>, peer: &Identity, reason: DisconnectReason) {
        if self.stopping_peers.lock().remove(&peer.id) {
            tracing::info!(node = %peer.name, "peer has stopped");
        } else {
            tracing::warn!(node = %peer.name, %reason, "lost connection to peer");
        }
        let led = self.host.leaders().into_iter().filter(|info| info.leader == Some(peer.id));
        let queues: BTreeSet<_> =
            led.map(|info| info.group).filter(|group| *group != METADATA_GROUP).collect();
        if !queues.is_empty() && reason != DisconnectReason::Reset {
            runtime::task::spawn(log_failover(Arc::downgrade(self), peer.clone(), queues));
        }
    }
}

/// Logs one line for the `queues` with a local member that `peer` led.
async fn log_failover(cluster: Weak<Cluster>, peer: Identity, queues: BTreeSet<GroupId>) {
    let started_at = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(cluster) = cluster.upgrade() else { return };
        let (mut led_here, mut without_leader) = (0, 0);
        for info in cluster.host.leaders().iter().filter(|info| queues.contains(&info.group)) {
            led_here += usize::from(info.leader == Some(cluster.local.node));
            without_leader +=
                usize::from(info.leader.and_then(|node| cluster.boot_of(node)).is_none());
        }
        if without_leader == 0 || started_at.elapsed() >= SUMMARY_TIMEOUT {
            // A hibernating queue elects a leader only when it is used, so this is no warning.
            return tracing::info!(
                node = %peer.name, queues = queues.len(), led_here, without_leader,
                within_ms = started_at.elapsed().as_millis(),
                "failover of the queues that a peer led"
            );
        }
    }
}
