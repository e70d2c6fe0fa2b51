//! Connects shovels and federation to this node.

use std::sync::Arc;
use std::time::Duration;

use admin_api::request::{Demand, NodesExt as _};
use futures_util::future::BoxFuture;
use links::LinkHost;
use links::budget::NodeBudget;
use metadata::state::State;
use model::address::qualified_node_name;
use model::id::QueueId;
use queue_shard::command::Command;
use queue_shard::demand::DemandRequest;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::browse;
use crate::node::{Node, cluster_name};

/// How long a request for a change of demand waits. A link then looks for the queue's leader again.
const DEMAND_WAIT: Duration = Duration::from_secs(5);

impl Node {
    /// Runs this node's share of the links. Their connection IDs need the node number.
    pub(crate) async fn run_links(self: Arc<Self>) {
        let is_joined = self.number.clone().wait_for(Option::is_some).await.is_ok();
        // Without a supervisor the node takes no lease, so other nodes run its share.
        if self.config.shovels_suspended {
            tracing::warn!(
                "this node runs no shovels or federation links, because shovels.suspended is set"
            );
        } else if is_joined {
            let (gateway, name) =
                (Arc::clone(&self.gateway), qualified_node_name(&self.config.node.name));
            let (memory, sockets) = (self.memory.shovels.clone(), self.sockets.clone());
            let budget = NodeBudget::new(memory, sockets, self.config.limits.message_size);
            let host = Arc::clone(&self) as Arc<dyn LinkHost>;
            self.links.run(gateway, host, budget, name, &self.config.static_shovels).await;
        }
    }
}

impl LinkHost for Node {
    fn cluster_name(&self, state: &State) -> String {
        cluster_name(state, &self.config)
    }

    fn has_cluster_name(&self, state: &State) -> bool {
        state.global_parameter("cluster_name").is_some() || !self.config.cluster.name.is_empty()
    }

    fn demand(&self, queue: QueueId, known: Option<bool>) -> BoxFuture<'_, Option<bool>> {
        Box::pin(async move {
            // A group that hibernates without a leader has no consumers.
            let server = browse::find_server(self, queue, false).await?;
            self.call(server, Demand { queue, known }).await.ok()?
        })
    }
}

/// Serves [`Demand`].
pub(super) async fn demand_local(node: &Node, queue: QueueId, known: Option<bool>) -> Option<bool> {
    let queue = node.router.state().queue_by_id(queue).cloned()?;
    let (reply_tx, reply_rx) = oneshot::channel();
    browse::post_local(node, &queue, Command::Demand(queue.id, DemandRequest { known, reply_tx }))?;
    timeout(DEMAND_WAIT, reply_rx).await.map_or(known, Result::ok)
}
