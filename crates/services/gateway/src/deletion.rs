//! Deletion of queues.
//!
//! ```text
//!  gateway ── Delete ─► queue checks the conditions and stops ─► its node's reaper ─► metadata
//!     └───────────────────────── waits until the record is gone ◄───────────────────────┘
//! ```
//!
//! Only if the queue is unavailable does the gateway remove the record itself.

use std::sync::Arc;

use client_api::request::{Error, Reply};
use cluster::proposer::no_majority;
use metadata::access::Right;
use metadata::command::Command;
use metadata::objects::queue::{Location, Queue};
use metadata::refusal::Refusal;
use model::id::{NodeId, QueueId};
use queue_shard::command::{Command as ShardCommand, DeleteConditions, DeleteResult, IfEmpty};
use queue_shard::rpc::command::QueueCommand;
use queue_shard::rpc::response::Reply as QueueReply;

use crate::calls::{Preparation, count_reply, timeout_error};
use crate::context::GatewayContext;
use crate::{Gateway, VhostSession};

/// The command that removes `queue` from the metadata, but no newer queue of the same name.
/// `term` is that in which the queue has stopped, if it has.
pub fn delete_command(queue: &Queue, term: Option<u64>) -> Command {
    let (vhost, name) = (Arc::clone(&queue.vhost), Arc::clone(&queue.name));
    Command::DeleteQueue { vhost, name, id: Some(queue.id), term }
}

fn refuse(queue: &Queue, reason: &str) -> Error {
    Refusal::in_use(format!("queue '{}' in vhost '{}' {reason}", queue.name, queue.vhost))
}

impl Gateway {
    pub(super) async fn queue_delete(
        &mut self,
        queue: &str,
        if_unused: bool,
        if_empty: bool,
    ) -> Result<Reply, Error> {
        let id = self.id();
        let session @ VhostSession { state, vhost, .. } = self.phase.session()?;
        let existing = session
            .authorize(|access| state.check_delete_queue(vhost, queue, Some(id), access))
            .await?;
        let Some(queue) = existing else { return Ok(Reply::Count(0)) };
        // Such a queue can never elect a leader to process the deletion.
        if !if_empty && self.cx.replica_health.are_all_lost(&queue).await {
            return self.force_delete(&queue, 0).await;
        }
        // A client chooses to discard what it holds itself. aio-pika sets `if-empty` by default.
        let empty = match self.consumers.fetched_count(queue.id) {
            _ if !if_empty => IfEmpty::No,
            count @ 1.. if self.cx.router.state().has_safeguards() => IfEmpty::ExceptFetched(count),
            _ => IfEmpty::Yes,
        };
        let conditions = DeleteConditions { unused: if_unused, empty, expired: false };
        let preparation = self.prepare_removal(&queue).await?;
        // The removal from the metadata can overtake the queue's reply, so its count may not arrive.
        let last_count = match preparation {
            Preparation::Ready(ready) if queue.kind.capabilities().destructive_reads => ready,
            _ => 0,
        };
        // A refusal promises that the queue remains, so it cannot follow a request without a reply.
        let is_refused = preparation == Preparation::NotRunning && (if_unused || if_empty);
        let reply = if preparation == Preparation::Unresponsive {
            Err(timeout_error(&queue))
        } else if is_refused {
            Ok(QueueReply::NoQueue)
        } else {
            self.check_deletable(&queue).await?;
            let delete = |to| ShardCommand::request(queue.id, QueueCommand::Delete(conditions), to);
            self.call_shard_ignoring_close(queue.id, delete).await
        };
        match reply {
            Ok(QueueReply::Deleted(DeleteResult::InUse)) => Err(refuse(&queue, "in use")),
            Ok(QueueReply::Deleted(DeleteResult::NotEmpty)) => Err(refuse(&queue, "not empty")),
            Ok(QueueReply::Deleted(DeleteResult::Deleted(ready))) => {
                self.wait_removed(&queue).await?;
                if self.cx.router.state().queue_by_id(queue.id).is_some() {
                    return Err(Error::unavailable(format!(
                        "queue '{}' in vhost '{}' has restarted or failed over during its deletion; \
                         delete it again",
                        queue.name, queue.vhost
                    )));
                }
                Ok(count_reply(ready))
            }
            // As in RabbitMQ, a queue that cannot commit, such as on a full disk, is deleted anyway.
            _ if !if_unused && !if_empty => self.force_delete(&queue, last_count).await,
            Ok(_) if self.cx.router.state().queue_by_id(queue.id).is_none() => {
                Ok(count_reply(if if_empty { 0 } else { last_count }))
            }
            Ok(_) if is_refused => Err(refuse(
                &queue,
                "is unavailable, so if-unused and if-empty cannot be checked; try again, or delete \
                 it without conditions",
            )),
            Ok(_) => Err(timeout_error(&queue)),
            Err(error) => Err(error),
        }
    }

    /// The last check before a deletion takes effect. Without a majority, the queue would drop its
    /// messages and keep its name.
    async fn check_deletable(&mut self, queue: &Queue) -> Result<(), Error> {
        tokio::select! {
            biased;
            () = self.cx.metadata_store.local_node.proposer.wait_available() => {}
            () = self.wait_for_majority_timeout() => return Err(no_majority()),
        }
        self.reauthorize_removal(Right::Configure, &queue.name).await
    }

    /// Removes an unavailable queue from the metadata without its consent, and reports `count`
    /// deleted messages.
    async fn force_delete(&mut self, queue: &Queue, count: u64) -> Result<Reply, Error> {
        self.check_deletable(queue).await?;
        self.cx.check_stopped(queue)?;
        self.change_metadata(delete_command(queue, None)).await?;
        Ok(count_reply(count))
    }

    /// Waits until a queue that has stopped is no longer in the metadata, or runs again.
    pub(super) async fn wait_removed(&mut self, queue: &Queue) -> Result<(), Error> {
        let term = self.phase.session()?.state.term_of(queue);
        let lsn = tokio::select! {
            biased;
            lsn = self.cx.metadata_store.wait_removed(queue, term) => lsn,
            () = self.wait_for_majority_timeout() => return Err(Error::unavailable(format!(
                "queue '{}' in vhost '{}' has stopped for its deletion, but its node has failed or \
                 cannot reach a majority of the cluster; try again",
                queue.name, queue.vhost
            ))),
        };
        self.unsynced_lsn = self.unsynced_lsn.max(lsn);
        Ok(())
    }

    /// Stops the auto-delete queues that lost their last consumer to a channel close. Runs before
    /// `close-ok` is sent, so that a later declaration on any node creates a new queue.
    pub(super) async fn auto_delete(&mut self) {
        while let Some(queue) = self.consumers.pop_unsubscribed() {
            let is_auto =
                self.cx.router.state().queue_by_id(queue).is_some_and(|it| it.auto_delete);
            // No client waits for a forced close, and the home node deletes the queue in any case.
            if is_auto && !self.record.is_force_closed() {
                // Every batch allocates this future.
                drop(Box::pin(self.stop_unused(queue)).await);
            }
        }
    }

    /// Stops an auto-delete queue unless it has a consumer. A Raft group refuses that while it has dead
    /// letters, so they get time to leave.
    async fn stop_unused(&mut self, id: QueueId) -> Result<QueueReply, Error> {
        let queue = self.cx.router.state().queue_by_id(id).cloned();
        if let Some(queue) = queue.filter(|queue| queue.has_raft_group()) {
            self.prepare_removal(&queue).await?;
        }
        self.call_shard(id, QueueCommand::Delete(DeleteConditions::UNUSED)).await
    }

    /// Deletes an auto-delete queue after this connection cancelled its last consumer, unless a new
    /// consumer has subscribed since.
    pub(super) async fn delete_unused(&mut self, queue: QueueId) -> Result<(), Error> {
        let reply = self.stop_unused(queue).await?;
        if matches!(reply, QueueReply::Deleted(DeleteResult::Deleted(_)))
            && let Some(queue) = self.phase.session()?.state.queue_by_id(queue).cloned()
        {
            // The cancellation has succeeded even if the removal takes longer.
            drop(self.wait_removed(&queue).await);
        }
        Ok(())
    }
}

impl GatewayContext {
    /// Refuses to remove a durable queue that nodes which do not respond can serve by themselves.
    /// They would not learn of the deletion, and keep serving their clients.
    fn check_stopped(&self, queue: &Queue) -> Result<(), Refusal> {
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
}
