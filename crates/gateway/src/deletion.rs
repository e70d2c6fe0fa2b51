//! The second step of deleting a queue.
//!
//! The queue first checks the conditions and stops. Only then is it removed from the metadata, which
//! can take until a majority is reachable again.

use std::sync::Arc;

use metadata::command::Command;
use metadata::objects::queue::{Location, Queue};
use metadata::refusal::Refusal;
use model::id::{NodeId, QueueId};
use queue_shard::command::{DeleteConditions, DeleteResult};
use queue_shard::rpc::command::QueueCommand;
use queue_shard::rpc::response::Reply;
use queue_shard::spec::journal_owner;
use tokio::sync::oneshot;

use crate::context::GatewayContext;

/// The command that removes `queue` from the metadata, but no newer queue of the same name.
/// `term` is that in which the queue has stopped, if it has.
pub fn delete_command(queue: &Queue, term: Option<u64>) -> Command {
    let (vhost, name) = (Arc::clone(&queue.vhost), Arc::clone(&queue.name));
    Command::DeleteQueue { vhost, name, id: Some(queue.id), term }
}

impl GatewayContext {
    /// Whether this is a classic queue on another node or in a journal pair. The reply "no queue"
    /// then also means that the queue cannot be reached.
    pub(crate) fn is_remote_classic(&self, queue: &Queue) -> bool {
        // A journal pair can be briefly unavailable even when this node is the active one.
        !queue.has_raft_group() && !queue.is_local_to(self.cluster.local.node)
    }

    /// Whether the queue is in a journal pair that no connected node serves.
    pub(crate) fn lacks_active_node(&self, queue: &Queue) -> bool {
        journal_owner(&self.router.state(), queue).is_some_and(|owner| {
            owner.active_node.is_none_or(|active| self.cluster.boot_of(active.node) != Some(active))
        })
    }

    /// Refuses to remove a durable queue that nodes which do not respond can serve by themselves.
    /// They would not learn of the deletion, and keep serving their clients.
    pub(crate) fn check_stopped(&self, queue: &Queue) -> Result<(), Refusal> {
        let state = self.router.state();
        let nodes: Vec<NodeId> = match queue.location() {
            Location::Node(home) => vec![home],
            // The active node of a pair stops when it loses its lock.
            Location::Pair(name) => {
                state.journal(name).filter(|it| !it.paired).map(|it| it.node).into_iter().collect()
            }
            Location::RaftGroup => queue.members.iter().map(|member| member.node).collect(),
        };
        let silent = nodes.iter().filter(|node| queue.durable && self.cluster.is_silent(**node));
        let silent: Vec<_> =
            silent.filter_map(|id| state.node(*id)).filter(|it| !it.lost).collect();
        // Half can be a majority, because a new member does not vote yet.
        let Some(node) = silent.first().filter(|_| 2 * silent.len() >= nodes.len()) else {
            return Ok(());
        };
        Err(Refusal::in_use(format!(
            "queue '{}' in vhost '{}' may still be running on node '{}', which does not \
             respond; try again when the node is back, or remove the node with `leveretctl \
             forget_cluster_node`",
            queue.name, queue.vhost, node.name
        )))
    }

    /// The command that follows a queue's reply to [`QueueCommand::Delete`], or `None` if the queue
    /// may still be running.
    pub(crate) fn deletion_after(&self, queue: &Queue, reply: &Reply) -> Option<Command> {
        let term = match *reply {
            Reply::Deleted(DeleteResult::Deleted(_)) => Some(0),
            Reply::Deleted(DeleteResult::Stopped { term, .. }) => Some(term),
            Reply::NoQueue if !self.is_remote_classic(queue) => None,
            _ => return None,
        };
        Some(delete_command(queue, term))
    }

    /// Removes `queue` from the metadata if the reply to its deletion shows that it has stopped.
    pub(crate) async fn complete_deletion(
        &self,
        queue: QueueId,
        reply_rx: oneshot::Receiver<Reply>,
    ) {
        if let Ok(reply) = reply_rx.await
            && let Some(queue) = self.router.state().queue_by_id(queue).map(Arc::clone)
            && let Some(command) = self.deletion_after(&queue, &reply)
            && let Err(refusal) = self.metadata_store.submit(command).await
        {
            tracing::warn!(
                vhost = %queue.vhost, queue = %queue.name, %refusal,
                "failed to remove a deleted queue from the metadata; delete it again if it is \
                 still listed when a majority is reachable"
            );
        }
    }

    /// Completes a deletion that has timed out, if it takes effect nevertheless.
    pub(crate) async fn complete_late_deletion(
        self: Arc<Self>,
        queue: Arc<Queue>,
        reply_rx: oneshot::Receiver<Reply>,
    ) {
        if !queue.has_raft_group() {
            return self.complete_deletion(queue.id, reply_rx).await;
        }
        // A request whose reply is awaited would be sent to the next leader, however late.
        drop(reply_rx);
        // Only a deleted queue answers `Empty`. Deleting it again removes it from the metadata.
        if let Ok(Reply::Empty) = self.shards.request(queue.id, QueueCommand::Count).await {
            self.delete_unused(queue.id, DeleteConditions::UNUSED).await;
        }
    }
}
