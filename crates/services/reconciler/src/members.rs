//! Adds and removes quorum queue members.
//!
//! Both operations can be called on any node. They are forwarded to the queue's leader, where
//! [`change_executor`] runs one change at a time per queue.
//!
//! [`MembershipService::add`] records the member as unstarted, which makes its node start a
//! replica. The leader replicates the log, records the member as started and promotes it, so `Ok`
//! means that the member is a voter. A failed add is rolled back, with three exceptions. After
//! `TimedOut` the change may still complete. After `NotLeader`, `NoLeader` or `Unavailable` the
//! record may remain. The replacement of a lost member remains recorded, unless it continues a
//! relocation. The reconciler completes the add for every recorded member that is not yet a voter.
//!
//! [`MembershipService::delete`] removes the member from the Raft group and then removes its
//! record. The member's node deletes the replica immediately or when it returns. A leader transfers
//! leadership before its own member is removed. Removing the last voter is refused; so is leaving
//! the queue without a running majority, unless forced.
//!
//! Both operations are idempotent and return `changed: false` if there is nothing to do. A member
//! that is added again gets a new keyspace, which isolates it from the data of its predecessor.
//!
//! [`change_executor`]: crate::change_executor

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use admin_api::members::{MemberChangeResult, MemberError};
use admin_api::request::{AddMember, DeleteMember, ForceShrink, Request};
use admin_api::view::raft::RaftRole;
use cluster::Cluster;
use cluster::metadata_store::MetadataStore;
use cluster::proposer::no_majority;
use metadata::command::Command;
use metadata::objects::member::MemberStage;
use metadata::objects::queue::Queue;
use metadata::refusal::Refusal;
use model::id::{KeyspaceId, NodeId, QueueId};
use parking_lot::Mutex;
use queue_quorum::handle::NodeClusterHandle;
use raft::api::Role;
use raft::change::MembershipChange;
use raft::group::GroupId;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::change_executor::{ChangeExecutor, MemberChange};
use crate::membership_backend::{MembershipBackend as _, NodeBackend, fetch_member, request_peer};
use crate::triggers::Triggers;

/// Timeout for a forwarded change. The leader continues a copy that takes longer.
const REMOTE_CHANGE_TIMEOUT: Duration = Duration::from_mins(11);
pub(crate) const MAX_CONCURRENT_TRANSFERS: usize = 64;
/// How long a change is retried while the queue has no leader.
const LEADER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a change is retried while another change is in progress.
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long to wait for a leader with a higher term after the first leader has responded. Keeps a
/// stalled node from delaying the lookup.
const NEWER_TERM_TIMEOUT: Duration = Duration::from_millis(100);

/// Entry point for quorum queue membership changes, leadership transfers and node removal.
#[derive(Debug)]
pub struct MembershipService {
    pub(super) cluster: Arc<Cluster>,
    pub(super) metadata: Arc<MetadataStore>,
    pub(super) queues: Arc<NodeClusterHandle>,
    pub(super) triggers: Arc<Triggers>,
    pub(super) executor: ChangeExecutor<NodeBackend>,
    /// See [`Self::is_blocked`].
    pub(super) blocked: Mutex<BTreeSet<KeyspaceId>>,
    drain_lock: tokio::sync::Mutex<()>,
}

impl MembershipService {
    pub fn new(
        cluster: Arc<Cluster>,
        metadata: Arc<MetadataStore>,
        queues: Arc<NodeClusterHandle>,
        triggers: Arc<Triggers>,
    ) -> Self {
        let backend = NodeBackend {
            cluster: Arc::clone(&cluster),
            metadata: Arc::clone(&metadata),
            replicas: queues.replicas.clone(),
        };
        let executor = ChangeExecutor::new(backend);
        Self {
            cluster,
            metadata,
            queues,
            triggers,
            executor,
            blocked: Mutex::default(),
            drain_lock: tokio::sync::Mutex::new(()),
        }
    }

    /// Waits until no other drain is running. Hold the guard around
    /// [`Self::transfer_leaders`], since concurrent calls would report each other's
    /// transfers as failures.
    pub async fn lock_drain(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.drain_lock.lock().await
    }

    /// Transfers any queue leadership that this node has gained while in maintenance mode, unless
    /// all running nodes are drained and would only pass it around.
    pub(crate) async fn drain_if_in_maintenance(self: &Arc<Self>) {
        let state = self.metadata.state();
        if state.node(self.cluster.local.node).is_some_and(|node| node.maintenance)
            && !self.eligible_nodes().is_empty()
            && let Ok(_guard) = self.drain_lock.try_lock()
            && let (moved @ 1.., _) = self.transfer_leaders(|_| true).await
        {
            tracing::info!(
                moved,
                "transferred quorum queue leadership away from this drained node"
            );
        }
    }

    /// Adds a voter on `node` to `queue`.
    ///
    /// # Errors
    /// See [`MemberError`]. The module docs list the errors after which the add may still complete.
    pub async fn add(&self, queue: QueueId, node: NodeId) -> MemberChangeResult {
        self.execute_on_leader(queue, node, MemberChange::Add).await
    }

    /// Removes the member on `node` from `queue`. With `force`, does so even if no running majority
    /// remains.
    ///
    /// # Errors
    /// See [`MemberError`]. Except after `TimedOut`, the membership is unchanged, although
    /// leadership may have moved.
    pub async fn delete(&self, queue: QueueId, node: NodeId, force: bool) -> MemberChangeResult {
        self.execute_on_leader(queue, node, MemberChange::Delete { force }).await
    }

    /// Makes the replica on `node` the only member of a queue that has permanently lost its
    /// majority.
    pub async fn force_shrink(&self, queue: QueueId, node: NodeId) -> MemberChangeResult {
        self.executor.validate(queue, node, MemberChange::Delete { force: true })?;
        // Nodes that wait for a resync are connected, so their members appear to be running. An
        // empty command shows whether the cluster has the majority that the shrink needs.
        if let Err(refusal) = self.metadata.submit(Command::barrier()).await {
            return Err(MemberError::Unavailable(format!(
                "{}; if half or more of the nodes are permanently lost or wait to resynchronise, \
                 use `leveret recover-metadata` as in docs/runbooks/lost-majority.md",
                refusal.text
            )));
        }
        if node == self.cluster.local.node {
            return self.force_shrink_local(queue).await;
        }
        if !self.is_up(node) {
            return Err(MemberError::NodeNotRunning);
        }
        self.forward(node, ForceShrink { queue }).await
    }

    /// Force-shrinks `queue` to the local replica.
    pub async fn force_shrink_local(&self, queue: QueueId) -> MemberChangeResult {
        self.executor.force_shrink(queue).await
    }

    async fn execute_on_leader(
        &self,
        queue: QueueId,
        node: NodeId,
        change: MemberChange,
    ) -> MemberChangeResult {
        let deadline = Instant::now() + LEADER_LOOKUP_TIMEOUT;
        let busy_deadline = Instant::now() + BUSY_TIMEOUT;
        loop {
            self.executor.validate(queue, node, change)?;
            let result = match self.find_leader(queue).await {
                Some(leader) if leader == self.cluster.local.node => {
                    self.executor.execute(queue, node, change).await
                }
                Some(leader) => match change {
                    MemberChange::Add => self.forward(leader, AddMember { queue, node }).await,
                    MemberChange::Delete { force } => {
                        self.forward(leader, DeleteMember { queue, node, force }).await
                    }
                },
                None => Err(MemberError::NoLeader),
            };
            match result {
                Err(MemberError::NotLeader | MemberError::NoLeader)
                    if Instant::now() < deadline =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                // Usually brief: a new leader is committing its first entry, or the reconciler
                // is completing a change.
                Err(MemberError::ChangeInProgress) if Instant::now() < busy_deadline => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(MemberError::NotLeader) => return Err(MemberError::NoLeader),
                result => return result,
            }
        }
    }

    /// Returns the leader of `queue`, asking all peers if the local replica knows no reachable
    /// leader.
    pub async fn find_leader(&self, queue: QueueId) -> Option<NodeId> {
        let local_id = self.cluster.local.node;
        match self.cluster.host.role(GroupId::from(queue)) {
            Some(Role::Leader { .. }) => return Some(local_id),
            Some(Role::Follower { leader: Some(leader), .. })
                if leader != local_id && self.is_up(leader) =>
            {
                return Some(leader);
            }
            Some(Role::Follower { .. }) | None => {}
        }
        let mut requests = JoinSet::new();
        for peer in self.cluster.connected_peers() {
            let cluster = Arc::clone(&self.cluster);
            requests.spawn(async move {
                let member = fetch_member(&cluster, queue, peer.id).await;
                let claim = member.filter(|member| member.role == RaftRole::Leader)?;
                Some((claim.term, peer.id))
            });
        }
        newest_leader(requests).await
    }

    async fn forward(
        &self,
        to: NodeId,
        request: impl Request<Response = MemberChangeResult>,
    ) -> MemberChangeResult {
        // Without a response the outcome is unknown: the peer may have applied the change.
        request_peer(&self.cluster, to, request, REMOTE_CHANGE_TIMEOUT)
            .await
            .unwrap_or(Err(MemberError::TimedOut))
    }

    /// Adds a member to a queue that this node leads.
    pub async fn add_as_leader(&self, queue: QueueId, node: NodeId) -> MemberChangeResult {
        self.executor.execute(queue, node, MemberChange::Add).await
    }

    /// Removes a member from a queue that this node leads.
    pub async fn delete_as_leader(
        &self,
        queue: QueueId,
        node: NodeId,
        force: bool,
    ) -> MemberChangeResult {
        self.executor.execute(queue, node, MemberChange::Delete { force }).await
    }

    /// Transfers leadership of the locally led queues that are `selected`. Returns the number of
    /// successful transfers and the failures.
    pub async fn transfer_leaders(
        self: &Arc<Self>,
        selected: impl Fn(QueueId) -> bool,
    ) -> (usize, Vec<(QueueId, MemberError)>) {
        let (mut queues, mut moved, mut failed) = (self.queues.led_queues(), 0, Vec::new());
        queues.retain(|id| selected(*id));
        for chunk in queues.chunks(MAX_CONCURRENT_TRANSFERS) {
            let mut transfers = JoinSet::new();
            for id in chunk.iter().copied() {
                let Ok(view) = self.executor.leader_view(id) else { continue };
                let this = Arc::clone(self);
                transfers.spawn(async move {
                    (id, this.executor.transfer_leadership(&view, false).await)
                });
            }
            for (id, result) in transfers.join_all().await {
                match result {
                    Ok(()) => moved += 1,
                    Err(error) => failed.push((id, error)),
                }
            }
        }
        (moved, failed)
    }

    /// Checks that `node` can be forgotten, without changing anything. Must run on the metadata
    /// leader.
    ///
    /// # Errors
    /// Fails if the node is unknown or running without being drained, or if no majority is reachable.
    pub async fn check_forget(&self, node: NodeId) -> Result<(), Refusal> {
        let state = self.metadata.state();
        let Some(record) = state.node(node) else {
            return Err(Refusal::not_found(format!("no node '{node}'")));
        };
        // One of two nodes can be removed only with its own vote, so it must still be running.
        if node == self.cluster.local.node || (self.is_up(node) && !record.maintenance) {
            return Err(Refusal::precondition(format!(
                "node '{}' is running; drain it, then forget it from another node",
                record.name
            )));
        }
        let group = &self.cluster.metadata_group;
        if group.proposer.leader() != Some(self.cluster.local.node) {
            return Err(no_majority());
        }
        // Commit a no-op to confirm that a majority is reachable.
        self.metadata.submit(Command::barrier()).await.map(drop)
    }

    /// Removes `node` from the metadata group and deletes its record. Must run on the metadata
    /// leader, after the node's queue members have been removed.
    ///
    /// Queues hosted only on that node are deleted, and its remaining members are reported.
    /// An interrupted removal can be retried.
    ///
    /// # Errors
    /// See [`check_forget`](Self::check_forget).
    pub async fn forget_node(&self, node: NodeId) -> Result<(), Refusal> {
        self.check_forget(node).await?;
        let group = &self.cluster.metadata_group;
        let (voters, learners) = group.proposer.members();
        if voters.contains(&node) || learners.contains(&node) {
            self.cluster
                .change_metadata_members(MembershipChange::Remove(node))
                .await
                .map_err(|error| Refusal::unavailable(error.to_string()))?;
        }
        let state = self.metadata.state();
        let name = state.node(node).map_or_default(|record| &*record.name);
        tracing::warn!(node = name, id = %node, "forgetting node");
        self.metadata.submit(Command::ForgetNode { id: node.0 }).await.map(drop)
    }

    /// Returns the reachable nodes that accept new queues, which may include the local node.
    pub fn eligible_nodes(&self) -> Vec<NodeId> {
        let state = self.metadata.state();
        let eligible = state.nodes().filter(|node| node.accepts_new_queues());
        eligible.map(|node| node.id).filter(|node| self.is_up(*node)).collect()
    }

    /// Returns whether `node` is the local node or a connected peer.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.executor.backend.is_up(node)
    }

    /// Whether `queue` is a quorum queue whose members are all known to have lost their data. Only
    /// a last remaining member is asked, so that a replicated queue costs no request.
    pub async fn are_all_lost(&self, queue: &Queue) -> bool {
        let state = self.metadata.state();
        let remaining: Vec<NodeId> = queue
            .members
            .iter()
            .filter(|member| member.stage != MemberStage::Lost)
            .map(|member| member.node)
            .filter(|id| !state.was_forgotten(*id) && state.node(*id).is_none_or(|node| !node.lost))
            .collect();
        match remaining[..] {
            [] => queue.has_raft_group(),
            [last] if last == self.cluster.local.node => {
                self.queues.replicas.lost_reason(queue.id).is_some()
            }
            [last] => fetch_member(&self.cluster, queue.id, last)
                .await
                .is_some_and(|member| member.role == RaftRole::Lost),
            _ => false,
        }
    }

    /// Returns whether the local member on `keyspace` must be replaced because it cannot catch up
    /// on a full disk.
    pub fn is_blocked(&self, keyspace: KeyspaceId) -> bool {
        self.blocked.lock().contains(&keyspace)
    }

    /// Returns whether the peer `node` promptly reports that its member of `queue` must be replaced.
    pub async fn is_known_damaged(&self, queue: QueueId, node: NodeId) -> bool {
        self.executor.is_known_damaged(queue, node).await
    }

    /// Reads the local member of `queue` in full.
    ///
    /// # Errors
    /// Fails if the member is damaged or not running.
    pub async fn verify_local(&self, queue: QueueId) -> Result<(), String> {
        self.executor.backend.verify_replica(queue).await.map_err(|error| error.to_string())
    }
}

/// Returns the node with the highest term among the `(term, node)` leadership claims that arrive in
/// time.
async fn newest_leader(mut requests: JoinSet<Option<(u64, NodeId)>>) -> Option<NodeId> {
    let mut newest: Option<(u64, NodeId)> = None;
    let mut deadline = None;
    loop {
        let response = match deadline {
            None => requests.join_next().await,
            Some(deadline) => {
                tokio::time::timeout_at(deadline, requests.join_next()).await.ok().flatten()
            }
        };
        let Some(response) = response else { return newest.map(|(_, node)| node) };
        let Ok(Some(claim)) = response else { continue };
        deadline.get_or_insert_with(|| Instant::now() + NEWER_TERM_TIMEOUT);
        newest = newest.max(Some(claim));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a leader lookup against `(node, delay in ms, term if leader)` responses. Returns the
    /// leader and the elapsed time.
    async fn run_lookup(responses: &[(u64, u64, Option<u64>)]) -> (Option<u64>, Duration) {
        let mut requests = JoinSet::new();
        for (node, delay_ms, term) in responses.iter().copied() {
            requests.spawn(async move {
                tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                Some((term?, NodeId(node)))
            });
        }
        let started_at = Instant::now();
        let leader = newest_leader(requests).await;
        (leader.map(|node| node.0), started_at.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn leader_lookup_does_not_wait_for_stalled_node() {
        let (leader, elapsed) = run_lookup(&[(1, 3000, None), (2, 5, Some(4)), (3, 1, None)]).await;
        assert_eq!(leader, Some(2));
        assert!(elapsed <= Duration::from_millis(110), "{elapsed:?}");
        // The lookup ends early once all peers have responded.
        let (leader, elapsed) = run_lookup(&[(2, 5, Some(4)), (3, 1, None)]).await;
        assert_eq!(leader, Some(2));
        assert!(elapsed < NEWER_TERM_TIMEOUT, "{elapsed:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn leader_lookup_prefers_higher_term() {
        for (first, second) in [(4, 9), (9, 4)] {
            let (leader, _) = run_lookup(&[(1, 5, Some(first)), (2, 60, Some(second))]).await;
            assert_eq!(leader, Some(if first > second { 1 } else { 2 }));
        }
        // Until a leader responds, the lookup waits for every outstanding request.
        let (leader, elapsed) = run_lookup(&[(1, 5, None), (2, 2500, Some(3))]).await;
        assert_eq!(leader, Some(2));
        assert!(elapsed >= Duration::from_millis(2500));
        assert_eq!(run_lookup(&[(1, 5, None), (2, 3000, None)]).await.0, None);
        assert_eq!(run_lookup(&[]).await.0, None);
    }
}
