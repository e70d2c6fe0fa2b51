//! Executes quorum queue membership changes on the queue's leader.
//!
//! ```text
//!  add      record as unstarted ─► add learner ─► catch up ─► record as started ─► promote
//!  replace  node was wiped:     record new member ─► remove old member and its record
//!                                 ─► add learner ─► …
//!           replica lost data:  record as lost ─► remove from group
//!                                 ─► record as unstarted (new keyspace) ─► add learner ─► …
//!  relocate add, recording the member that is replaced ─► delete that member
//!  delete   remove from group ─► remove record
//! ```
//!
//! If a change is interrupted, the member records in the metadata and the Raft membership determine
//! the remaining steps, and the reconciler of the next leader runs them. A lost member is
//! therefore never removed before the need for a replacement is recorded. A new member does not
//! start while the group still contains an earlier member on the same node.
//!
//! Raft identifies a member only by its node, and a node with outdated metadata may still run the
//! replica of an earlier member, which it is about to delete. A learner is therefore added only
//! once its node runs the new keyspace, and promoted only once that keyspace has the log. The node
//! then cannot restart with outdated metadata, because its journal has synced the metadata's commit
//! index before the first vote of the new replica.
//!
//! A learner whose node raises a disk alarm is withdrawn, because its copy would block all
//! publishers. One that replaces a member on its own node is kept: it takes the space that its
//! predecessor frees.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use admin_api::members::{MemberChangeOutcome, MemberChangeResult, MemberError};
use metadata::command::{Command, MemberRef};
use metadata::objects::member::{Member, MemberStage};
use metadata::objects::node::NodeRole;
use metadata::objects::queue::Queue;
use metadata::refusal::Refusal;
use model::id::{NodeId, QueueId};
use parking_lot::Mutex;
use raft::api::Role;
use raft::change::MembershipChange;
use raft::host::GroupError;
use raft::status::GroupStatus;
use reconciler_planner::desired::DesiredState;
use reconciler_planner::plan::plan;
use reconciler_planner::step::{Action, Step};
use tokio::time::Instant;

use crate::membership_backend::MembershipBackend;
use crate::observer::observe;

/// Timeout for committing a Raft membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a new learner to replicate the log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(10);
/// Timeout for a node to report the replica of a new member.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for asking a node whether its replica is lost or failed. A running node responds
/// quickly; without a response the replica is assumed to be healthy.
const HEALTH_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long healthy voters may take to reach the commit index.
const MATCH_TIMEOUT: Duration = Duration::from_secs(2);
const DAMAGE_ADVICE: &str = "add a member or consume the queue first, or accept the loss of \
                             messages with `leveretctl delete_member --force`";

/// Runs membership changes for locally led queues, one at a time per queue.
#[derive(Debug)]
pub struct ChangeExecutor<S> {
    pub backend: S,
    /// Queues with a change in progress.
    busy: Mutex<BTreeSet<QueueId>>,
}

/// The operation to perform on a queue member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberChange {
    Add,
    Delete { force: bool },
}

/// Exclusive right to change the membership of a queue. Released on drop.
struct ChangeGuard<'a>(&'a Mutex<BTreeSet<QueueId>>, QueueId);

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

impl<S: MembershipBackend> ChangeExecutor<S> {
    pub fn new(backend: S) -> Self {
        Self { backend, busy: Mutex::default() }
    }

    /// Checks the preconditions that depend only on the local metadata.
    pub(crate) fn validate(
        &self,
        id: QueueId,
        node: NodeId,
        change: MemberChange,
    ) -> Result<(), MemberError> {
        let state = self.backend.state();
        let queue = state.queue_by_id(id).ok_or(MemberError::NotFound)?;
        if !queue.kind.capabilities().raft_group {
            return Err(MemberError::NotQuorumQueue);
        }
        match (state.node(node), change) {
            (Some(record), MemberChange::Add) if record.role != NodeRole::Full => {
                Err(MemberError::Witness)
            }
            (None, MemberChange::Add) => Err(MemberError::UnknownNode),
            (Some(record), MemberChange::Add) if record.lost => Err(MemberError::UnknownNode),
            (Some(record), MemberChange::Add) if record.maintenance => {
                Err(MemberError::Maintenance)
            }
            _ => Ok(()),
        }
    }

    /// Applies `change` to a queue that this node leads.
    pub async fn execute(
        &self,
        queue: QueueId,
        node: NodeId,
        change: MemberChange,
    ) -> MemberChangeResult {
        let _guard = self.begin_change(queue)?;
        match change {
            MemberChange::Add => self.add_member(queue, node, None).await,
            MemberChange::Delete { force } => self.delete_member(queue, node, force).await,
        }
    }

    /// Takes a step of the planner for a queue that this node leads. Fails with `ChangeInProgress`
    /// if a mandatory step is no longer needed.
    pub(crate) async fn perform(&self, queue: QueueId, step: &Step) -> MemberChangeResult {
        if step.is_mandatory() {
            // The local metadata may lag. Once this no-op is applied, so are all earlier commands.
            self.backend.submit(Command::barrier()).await.map_err(unavailable_error)?;
        }
        let _guard = self.begin_change(queue)?;
        // Planning again under the lock also keeps the step from undoing an operator's change.
        if step.is_mandatory() {
            let observed = observe(&self.backend, queue).ok_or(MemberError::NotLeader)?;
            if !plan(&DesiredState::default(), &observed).steps.contains(step) {
                return Err(MemberError::ChangeInProgress);
            }
        }
        match &step.action {
            // For a replacement, the add finds the old member in the metadata and removes it first.
            Action::Add { node }
            | Action::Promote { node }
            | Action::Replace { replacement: node, .. } => {
                self.add_member(queue, node.id, None).await
            }
            Action::Relocate { from, to } => self.relocate(queue, from.id, to.id).await,
            Action::Remove { node } => self.delete_member(queue, node.id, false).await,
        }
    }

    /// Adds a voter on `to` to a queue that this node leads, and then removes the member on `from`,
    /// even if its node has returned meanwhile.
    async fn relocate(&self, queue: QueueId, from: NodeId, to: NodeId) -> MemberChangeResult {
        let added = self.add_member(queue, to, Some(from)).await?;
        // A member that existed before replaces nothing.
        if self.queue(queue)?.member(to).is_none_or(|member| member.replaces != Some(from)) {
            return Ok(added);
        }
        self.delete_member(queue, from, false).await
    }

    fn begin_change(&self, queue: QueueId) -> Result<ChangeGuard<'_>, MemberError> {
        let guard = self.try_lock(queue).ok_or(MemberError::ChangeInProgress)?;
        let record = self.queue(queue)?;
        if record.members.iter().any(|member| member.stage == MemberStage::SoleSurvivor) {
            return Err(MemberError::ChangeInProgress);
        }
        Ok(guard)
    }

    fn try_lock(&self, queue: QueueId) -> Option<ChangeGuard<'_>> {
        let is_free = self.busy.lock().insert(queue);
        // Construct the guard lazily: dropping an unused guard would release the current owner's
        // lock.
        is_free.then(|| ChangeGuard(&self.busy, queue))
    }

    /// Returns whether this node is changing the membership of `queue`.
    pub fn is_busy(&self, queue: QueueId) -> bool {
        self.busy.lock().contains(&queue)
    }

    /// Makes the local replica the only member of a queue that has permanently lost its majority.
    ///
    /// The metadata is updated first and assigns a new group address, which fences off the former
    /// members if they return.
    pub async fn force_shrink(&self, id: QueueId) -> MemberChangeResult {
        let local_id = self.backend.local_id();
        self.validate(id, local_id, MemberChange::Delete { force: true })?;
        let _guard = self.try_lock(id).ok_or(MemberError::ChangeInProgress)?;
        if self.check_survivor(id).await?.is_some() {
            // The other members delete their data as soon as they apply the command.
            self.backend.restore_replica(id).await.map_err(|error| {
                MemberError::Unavailable(format!(
                    "failed to copy records from other members: {error}"
                ))
            })?;
        }
        // A majority can return and confirm messages while the restore reads the whole queue.
        let Some(member) = self.check_survivor(id).await? else {
            return Ok(MemberChangeOutcome { changed: false, size: 1 });
        };
        let queue = self.queue(id)?;
        let newer = self.backend.find_newer_replica(&queue).await;
        if let Ok(Some(node)) | Err(node) = newer {
            let name = self.backend.state().node(node).map(|node| node.name.to_string());
            let reason = if newer.is_ok() {
                "has a more recent log, whose messages would be lost; shrink the queue to that member"
            } else {
                "has not responded, and may have a more recent log; try again, or stop that node"
            };
            let name = name.unwrap_or_else(|| node.to_string());
            return Err(MemberError::Failed(format!("the member on node '{name}' {reason}")));
        }
        let (last, committed) =
            self.backend.status(id).map_or((None, None), |status| (status.last, status.committed));
        tracing::warn!(
            queue = %queue.name, vhost = %queue.vhost, last, committed, members = queue.members.len(),
            "force-shrinking quorum queue to the local member"
        );
        self.commit_forced_shrink(id, &member).await
    }

    /// Returns the local member if a forced shrink is allowed, or `None` if it is unnecessary.
    async fn check_survivor(&self, id: QueueId) -> Result<Option<Member>, MemberError> {
        let local_id = self.backend.local_id();
        let queue = self.queue(id)?;
        if self.backend.can_salvage(id) {
            return self.check_lost_survivor(&queue).await.map(Some);
        }
        // The log shows whether the member has data, because its start is recorded only afterwards.
        let member = queue.member(local_id).filter(|member| member.stage != MemberStage::Lost);
        let member = member.copied();
        let status = self.backend.status(id);
        let (Some(member), Some(status)) = (member, status) else {
            return Err(MemberError::NoLocalMember);
        };
        let view = GroupView { queue, status };
        let voters: BTreeSet<NodeId> = view.voters().collect();
        if !voters.contains(&local_id) {
            return Err(MemberError::NoLocalMember);
        }
        if voters.len() == 1 && view.queue.members.len() == 1 {
            return Ok(None);
        }
        let running = self.count_healthy(&view, &voters).await;
        if running * 2 > voters.len() && !self.is_blocked_by_damage(&view).await {
            return Err(MemberError::HasQuorum { running, voters: voters.len() });
        }
        Ok(Some(member))
    }

    /// Returns whether the local member is damaged, follows no leader, and fails to replicate its
    /// log to a majority. Match indexes cannot be used, because an elected member reports them only
    /// after its first commit.
    async fn is_blocked_by_damage(&self, view: &GroupView) -> bool {
        let (id, local_id) = (view.queue.id, self.backend.local_id());
        let deadline = Instant::now() + MATCH_TIMEOUT;
        let voters: BTreeSet<NodeId> = view.voters().collect();
        loop {
            let mut current = voters.clone();
            for &node in &voters {
                if self.backend.is_replica_behind(id, node, view.status.last.unwrap_or(0)).await {
                    current.remove(&node);
                }
            }
            let leader = self.backend.status(id).and_then(|status| status.leader);
            if leader.is_some_and(|leader| leader != local_id)
                || self.count_healthy(view, &current).await * 2 > voters.len()
            {
                return false;
            }
            if Instant::now() > deadline {
                return self.backend.verify_replica(id).await.is_err();
            }
            self.backend.wake(id).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn check_lost_survivor(&self, queue: &Queue) -> Result<Member, MemberError> {
        let local = queue.member(self.backend.local_id()).ok_or(MemberError::NoLocalMember)?;
        let (mut running, mut voters) = (0, 0);
        for node in self.voters(queue).await {
            let is_running = node != local.node
                && queue.member(node).is_some_and(|member| member.stage != MemberStage::Lost)
                && self.backend.is_up(node)
                && !self.backend.is_replica_unhealthy(queue.id, node).await;
            running += usize::from(is_running);
            voters += 1;
        }
        if running * 2 > voters {
            return Err(MemberError::HasQuorum { running, voters });
        }
        Ok(*local)
    }

    /// Returns the voters of `queue`, also if the local replica has stopped. The records only stand
    /// in if no replica knows them, because an unstarted member may or may not be a voter.
    pub(crate) async fn voters(&self, queue: &Queue) -> Vec<NodeId> {
        let voters = self.backend.fetch_voters(queue).await;
        if !voters.is_empty() {
            return voters;
        }
        let started = queue.members.iter().filter(|member| member.stage != MemberStage::Unstarted);
        started.map(|member| member.node).collect()
    }

    async fn commit_forced_shrink(&self, id: QueueId, member: &Member) -> MemberChangeResult {
        let command = Command::ForceShrink(MemberRef::new(id, member));
        self.backend.submit(command).await.map_err(unavailable_error)?;
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        while !self.leader_status(id).is_ok_and(|status| status.members.len() == 1) {
            if Instant::now() > deadline {
                return Err(MemberError::TimedOut);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(MemberChangeOutcome { changed: true, size: 1 })
    }

    async fn add_member(
        &self,
        id: QueueId,
        node: NodeId,
        outgoing: Option<NodeId>,
    ) -> MemberChangeResult {
        self.validate(id, node, MemberChange::Add)?;
        let view = self.leader_view(id)?;
        let lost = self.find_lost_member(&view, node).await;
        let is_recorded = view.queue.member(node).is_some();
        if view.is_voter(node) && is_recorded && lost.is_none() {
            return Ok(MemberChangeOutcome { changed: false, size: view.queue.members.len() });
        }
        if !self.backend.is_up(node) {
            return Err(MemberError::NodeNotRunning);
        }
        self.check_majority(&view)?;
        if view.status.is_changing {
            return Err(MemberError::ChangeInProgress);
        }
        if lost.is_some_and(|member| member.stage != MemberStage::Lost)
            && !self.backend.is_replica_unhealthy(id, node).await
        {
            // A damaged member that still runs may have the only intact copy of other records.
            self.wait_for_other_voters(id, node).await?;
            self.backend.verify_replica(id).await.map_err(|error| {
                MemberError::Failed(format!("failed to read the leader's replica: {error}"))
            })?;
            // Reading a long queue takes time.
            self.wait_for_other_voters(id, node).await?;
        }
        let previous = self.previous_incarnations(&view, node);
        for replaced in previous.iter().copied().chain(lost.map(|_| node)) {
            self.check_removal(&view, replaced, false).await?;
        }
        if let Some(lost) = lost {
            // Record the loss first so that the next leader knows a replacement is needed.
            let command = Command::MemberLost(MemberRef::new(id, &lost));
            self.backend.submit(command).await.map_err(unavailable_error)?;
        }
        let (member, is_new) = self.ensure_record(&view, node, outgoing).await?;
        let result = match self.delete_members(id, &previous).await {
            Ok(()) => self.promote(id, &member).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(()) => {
                let queue = self.queue(id)?;
                tracing::info!(
                    queue = %queue.name, vhost = %queue.vhost,
                    node = %self.backend.state().node_name(node), members = queue.members.len(),
                    "added quorum queue member"
                );
                Ok(MemberChangeOutcome { changed: true, size: queue.members.len() })
            }
            // The change may still commit, so leave it to the reconciler.
            Err(MemberError::TimedOut) => Err(MemberError::TimedOut),
            Err(error) => {
                // The reconciler retries an addition that it has resumed, unless it does not fit.
                if member.is_addition && (is_new || self.backend.has_disk_alarm(node)) {
                    self.roll_back_add(id, &member).await;
                }
                Err(error)
            }
        }
    }

    /// Waits until a majority of the voters, not counting `node`, has every committed entry. Fails
    /// while another member is being added or replaced.
    async fn wait_for_other_voters(&self, id: QueueId, node: NodeId) -> Result<(), MemberError> {
        let (local_id, committed) = (self.backend.local_id(), self.leader_status(id)?.committed);
        let deadline = Instant::now() + MATCH_TIMEOUT;
        loop {
            let view = self.leader_view(id)?;
            let is_pending = |member: &Member| {
                member.stage == MemberStage::Lost
                    || member.stage == MemberStage::Unstarted && !view.is_voter(member.node)
            };
            if view.queue.members.iter().any(is_pending) || Instant::now() > deadline {
                return Err(MemberError::NotStable);
            }
            let current: BTreeSet<NodeId> = view
                .status
                .members
                .iter()
                .filter(|peer| peer.is_voter && peer.node != node)
                .filter(|peer| peer.node == local_id || peer.matched >= committed)
                .map(|peer| peer.node)
                .collect();
            let running = self.count_healthy(&view, &current).await;
            if running * 2 > view.voters().count() {
                return Ok(());
            }
            self.backend.wake(id).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the member on `node` if it must be replaced. A member of a new queue votes and has
    /// records before it is recorded as started, which never happens if it cannot catch up.
    async fn find_lost_member(&self, view: &GroupView, node: NodeId) -> Option<Member> {
        let member = view.queue.member(node).copied()?;
        let has_records = match member.stage {
            MemberStage::Lost => return Some(member),
            MemberStage::Started | MemberStage::Initial => view.contains(node),
            MemberStage::Unstarted => view.is_voter(node),
            MemberStage::SoleSurvivor => false,
        };
        (has_records && self.backend.is_replica_lost(view.queue.id, node).await).then_some(member)
    }

    /// Returns the members that belong to previous incarnations of `node`.
    fn previous_incarnations(&self, view: &GroupView, node: NodeId) -> Vec<NodeId> {
        let state = self.backend.state();
        let name = state.node(node).map(|node| &node.name);
        let is_previous = |member: &NodeId| {
            state.node(*member).is_some_and(|record| record.lost && Some(&record.name) == name)
        };
        view.queue.nodes().filter(is_previous).collect()
    }

    async fn delete_members(&self, id: QueueId, previous: &[NodeId]) -> Result<(), MemberError> {
        for member in previous {
            self.delete_member(id, *member, false).await?;
        }
        Ok(())
    }

    /// Records an unstarted member on `node` unless a usable record exists. Returns the record and
    /// whether it was created.
    async fn ensure_record(
        &self,
        view: &GroupView,
        node: NodeId,
        outgoing: Option<NodeId>,
    ) -> Result<(Member, bool), MemberError> {
        let id = view.queue.id;
        // Reload the queue: the caller may just have recorded the member as lost.
        let queue = self.queue(id)?;
        match queue.member(node) {
            // The new member must not start while the group contains the old member on this node.
            Some(member) if member.stage == MemberStage::Lost && view.contains(node) => {
                self.remove_from_group(id, node).await?;
            }
            Some(member) if member.stage == MemberStage::Lost => {}
            Some(member) if member.stage != MemberStage::Started || view.contains(node) => {
                return Ok((*member, false));
            }
            // Stale record of a member that was already removed from the group.
            Some(member) => self.remove_record(id, member).await?,
            // The record was removed, but the member is still in the group.
            None if view.contains(node) => self.remove_from_group(id, node).await?,
            None => {}
        }
        let add = match outgoing {
            None => Command::AddMember { queue: id, node: node.0 },
            Some(from) => Command::RelocateMember { queue: id, from: from.0, to: node.0 },
        };
        let outcome = self.backend.submit(add).await.map_err(unavailable_error)?;
        let member = outcome.queue.as_ref().and_then(|queue| queue.member(node)).copied();
        member.map(|member| (member, true)).ok_or(MemberError::NotFound)
    }

    /// Adds a recorded member as a learner, waits for it to catch up, records it as started and
    /// promotes it. An addition fails if its node has a disk alarm during the copy.
    async fn promote(&self, id: QueueId, member: &Member) -> Result<(), MemberError> {
        let node = member.node;
        self.wait_for_replica(id, member, 0).await?;
        if self.leader_status(id)?.members.iter().all(|peer| peer.node != node) {
            self.commit_change(id, MembershipChange::AddLearner(node)).await?;
        }
        // Includes the entry that added the learner, so that an empty replica never qualifies.
        let target_index = self.leader_status(id)?.last;
        self.wait_for_catch_up(id, node, target_index, member.is_addition).await?;
        // The match index does not show which replica acknowledged the entries: the node may have
        // restarted with outdated metadata, or another leader may have added the learner.
        self.wait_for_replica(id, member, target_index.unwrap_or(0)).await?;
        // The member may vote from here on, so it must never again start without its data.
        let mut started = vec![MemberRef::new(id, member)];
        // A forced shrink needs a started survivor, so the leader must not wait for the next scan.
        let leader = self.queue(id)?.member(self.backend.local_id()).copied();
        let leader = leader
            .filter(|leader| matches!(leader.stage, MemberStage::Initial | MemberStage::Unstarted));
        started.extend(leader.map(|leader| MemberRef::new(id, &leader)));
        let started = Command::MembersStarted(started);
        self.backend.submit(started).await.map_err(unavailable_error)?;
        let is_same_member = |current: &Member| {
            current.keyspace == member.keyspace && current.stage == MemberStage::Started
        };
        if !self.queue(id)?.member(node).is_some_and(is_same_member) {
            // The member was removed concurrently, and its node is deleting the log.
            return Err(MemberError::ChangeInProgress);
        }
        // Check again after the wait: an unavailable voter would only increase the quorum size.
        if !self.backend.is_up(node) {
            return Err(MemberError::NodeNotRunning);
        }
        let view = self.leader_view(id)?;
        let voters: BTreeSet<NodeId> = view.voters().chain([node]).collect();
        let running = self.count_healthy(&view, &voters).await;
        if running * 2 <= voters.len() {
            return Err(MemberError::NoQuorum { running, voters: voters.len() });
        }
        self.commit_change(id, MembershipChange::Promote(node)).await
    }

    /// Waits until the node of `member` reports that it runs this member's replica, with a log that
    /// reaches `index`. On timeout the learner is removed, so that the next attempt does not rely on
    /// what another replica acknowledged.
    async fn wait_for_replica(
        &self,
        id: QueueId,
        member: &Member,
        index: u64,
    ) -> Result<(), MemberError> {
        let node = member.node;
        let deadline = Instant::now() + REPLICA_TIMEOUT;
        while self.backend.fetch_last_index(id, member).await.is_none_or(|last| last < index) {
            let view = self.leader_view(id)?;
            if !self.backend.is_up(node) {
                return Err(MemberError::NodeNotRunning);
            }
            if Instant::now() > deadline {
                if view.contains(node) && !view.is_voter(node) {
                    self.remove_from_group(id, node).await?;
                }
                return Err(MemberError::Failed(format!(
                    "node {} does not run the new member; check that it is ready and try again",
                    self.backend.state().node_name(node)
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn wait_for_catch_up(
        &self,
        id: QueueId,
        node: NodeId,
        target_index: Option<u64>,
        needs_space: bool,
    ) -> Result<(), MemberError> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            let status = self.leader_status(id)?;
            let member = status.members.iter().find(|peer| peer.node == node);
            // The learner may have been removed concurrently.
            let member = member.ok_or(MemberError::ChangeInProgress)?;
            if self.queue(id)?.member(node).is_some_and(|record| record.stage == MemberStage::Lost)
            {
                return Err(MemberError::Failed("the new member has lost its data".into()));
            }
            if needs_space && self.backend.has_disk_alarm(node) {
                return Err(MemberError::Failed(format!(
                    "node {} has a disk alarm; free disk space there or choose another node",
                    self.backend.state().node_name(node)
                )));
            }
            if member.matched.is_some() && member.matched >= target_index {
                return Ok(());
            }
            if !self.backend.is_up(node) {
                return Err(MemberError::NodeNotRunning);
            }
            if Instant::now() > deadline {
                return Err(MemberError::TimedOut);
            }
            if status.is_hibernating {
                // A hibernating leader does not replicate, and learners do not probe for a leader.
                self.backend.wake(id).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Removes a member after a failed add. Does nothing if leadership was lost: the new leader
    /// finds the unstarted record and may already be completing the add.
    async fn roll_back_add(&self, id: QueueId, member: &Member) {
        let node = member.node;
        let Ok(status) = self.leader_status(id) else { return };
        let (vhost, name) = self.backend.state().queue_label(id);
        let is_member = status.members.iter().any(|peer| peer.node == node);
        if is_member && let Err(error) = self.remove_from_group(id, node).await {
            tracing::warn!(
                %vhost, queue = %name, node = %self.backend.state().node_name(node), %error,
                "failed to remove member from the Raft group during rollback"
            );
            return;
        }
        if let Err(error) = self.remove_record(id, member).await {
            tracing::warn!(
                %vhost, queue = %name, node = %self.backend.state().node_name(node), %error,
                "failed to remove member record during rollback"
            );
        }
    }

    async fn delete_member(&self, id: QueueId, node: NodeId, force: bool) -> MemberChangeResult {
        self.validate(id, node, MemberChange::Delete { force })?;
        let view = self.leader_view(id)?;
        let recorded = view.queue.member(node).copied();
        let is_member = view.contains(node);
        if is_member {
            self.check_removal(&view, node, force).await?;
            if view.status.is_changing {
                return Err(MemberError::ChangeInProgress);
            }
            if node == self.backend.local_id() && view.is_voter(node) {
                self.transfer_leadership(&view, force).await?;
                return Err(MemberError::NotLeader);
            }
            if !force && self.may_have_intact_copy(&view, node).await {
                self.backend.verify_replica(id).await.map_err(|error| {
                    MemberError::Failed(format!(
                        "the member may have the only intact copy of some messages, because the \
                         leader failed to read its own replica ({error}); {DAMAGE_ADVICE}"
                    ))
                })?;
                // Reading a long queue takes time.
                let view = self.leader_view(id)?;
                self.check_removal(&view, node, force).await?;
            }
            self.commit_change(id, MembershipChange::Remove(node)).await?;
        }
        if let Some(member) = &recorded {
            // The removal is committed. If this fails, the reconciler removes the record later.
            self.remove_record(id, member).await.map_err(|_| MemberError::TimedOut)?;
            // A member that has reported its start in the meantime can no longer be withdrawn.
            if let Some(current) = self.queue(id)?.member(node).copied()
                && current.keyspace == member.keyspace
                && current.stage != member.stage
            {
                self.remove_record(id, &current).await.map_err(|_| MemberError::TimedOut)?;
            }
        }
        let changed = is_member || recorded.is_some();
        let queue = self.queue(id)?;
        let is_same_member =
            |current: &Member| recorded.is_some_and(|member| member.keyspace == current.keyspace);
        if queue.member(node).is_some_and(is_same_member) {
            return Err(MemberError::TimedOut);
        }
        if changed {
            tracing::info!(
                queue = %queue.name, vhost = %queue.vhost,
                node = %self.backend.state().node_name(node), members = queue.members.len(),
                "removed quorum queue member"
            );
        }
        Ok(MemberChangeOutcome { changed, size: queue.members.len() })
    }

    /// Returns whether `node` is a voter that is not known to be lost or failed. A stopped node
    /// counts, because it can return.
    async fn may_have_intact_copy(&self, view: &GroupView, node: NodeId) -> bool {
        let is_recorded = self.backend.state().node(node).is_some_and(|record| !record.lost)
            && view.queue.member(node).is_some_and(|member| member.stage != MemberStage::Lost);
        if !is_recorded || !view.is_voter(node) {
            return false;
        }
        !self.backend.is_up(node) || self.count_healthy(view, &BTreeSet::from([node])).await > 0
    }

    /// Returns whether `node` promptly reports that its replica needs to be replaced.
    pub(crate) async fn is_known_damaged(&self, id: QueueId, node: NodeId) -> bool {
        let probe = self.backend.is_replica_lost(id, node);
        tokio::time::timeout(HEALTH_PROBE_TIMEOUT, probe).await == Ok(true)
    }

    /// Checks that a majority of the voters is reachable.
    fn check_majority(&self, view: &GroupView) -> Result<(), MemberError> {
        let voters = view.voters().count();
        let running = view.voters().filter(|voter| self.backend.is_up(*voter)).count();
        if running * 2 > voters { Ok(()) } else { Err(MemberError::NoQuorum { running, voters }) }
    }

    /// Checks that the group stays available without the member on `node`.
    async fn check_removal(
        &self,
        view: &GroupView,
        node: NodeId,
        force: bool,
    ) -> Result<(), MemberError> {
        let remaining: BTreeSet<NodeId> = view.voters().filter(|voter| *voter != node).collect();
        if remaining.is_empty() {
            return Err(MemberError::LastMember);
        }
        self.check_majority(view)?;
        if !view.is_voter(node) || force {
            return Ok(());
        }
        let running = self.count_healthy(view, &remaining).await;
        if running * 2 <= remaining.len() {
            return Err(MemberError::WouldLoseQuorum { running, voters: remaining.len() });
        }
        Ok(())
    }

    /// Counts the `voters` that can vote: the node is reachable and its replica is neither lost nor
    /// failed.
    async fn count_healthy(&self, view: &GroupView, voters: &BTreeSet<NodeId>) -> usize {
        let id = view.queue.id;
        let is_recorded_lost = |node: NodeId| {
            let member = view.queue.member(node);
            member.is_some_and(|member| member.stage == MemberStage::Lost)
        };
        let up = voters.iter().copied().filter(|node| self.backend.is_up(*node));
        let probes = up.filter(|node| !is_recorded_lost(*node)).map(|node| {
            tokio::time::timeout(HEALTH_PROBE_TIMEOUT, self.backend.is_replica_unhealthy(id, node))
        });
        let results = futures_util::future::join_all(probes).await;
        results.into_iter().filter(|unhealthy| !matches!(unhealthy, Ok(true))).count()
    }

    /// Removes a member from the Raft group if that is safe. The member record is not changed.
    async fn remove_from_group(&self, id: QueueId, node: NodeId) -> Result<(), MemberError> {
        let view = self.leader_view(id)?;
        self.check_removal(&view, node, false).await?;
        self.commit_change(id, MembershipChange::Remove(node)).await
    }

    /// Transfers leadership to the reachable voter with the longest log, preferring nodes that are
    /// not in maintenance mode. A damaged voter would hand leadership back, so it is chosen only
    /// with `force`, and only if there is no other.
    pub async fn transfer_leadership(
        &self,
        view: &GroupView,
        force: bool,
    ) -> Result<(), MemberError> {
        let state = self.backend.state();
        let local_id = self.backend.local_id();
        let mut candidates = Vec::new();
        for member in &view.status.members {
            if member.is_voter && member.node != local_id && self.backend.is_up(member.node) {
                let is_damaged = self.is_known_damaged(view.queue.id, member.node).await;
                candidates.push((*member, is_damaged));
            }
        }
        let in_maintenance = |node: NodeId| state.node(node).is_some_and(|node| node.maintenance);
        let successor = candidates.into_iter().max_by_key(|&(member, is_damaged)| {
            (!is_damaged, !in_maintenance(member.node), member.matched)
        });
        let (successor, is_damaged) = successor.ok_or(MemberError::NotStable)?;
        if is_damaged && !force {
            return Err(MemberError::Failed(format!(
                "the leader may have the only intact copy of some messages, because every other \
                 running member is damaged or has a full disk; {DAMAGE_ADVICE}"
            )));
        }
        let transfer = self.backend.transfer_leadership(view.queue.id, successor.node);
        // Raft errors refer to nodes by ID.
        let (id, name) = (successor.node.to_string(), state.node_name(successor.node));
        transfer.await.map_err(|error| MemberError::Failed(error.to_string().replace(&id, &name)))
    }

    async fn commit_change(
        &self,
        id: QueueId,
        change: MembershipChange,
    ) -> Result<(), MemberError> {
        let commit = self.backend.change_membership(id, change);
        match tokio::time::timeout(CHANGE_TIMEOUT, commit).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(GroupError::NotStarted(_))) => Err(MemberError::NotLeader),
            Ok(Err(GroupError::Interrupted)) | Err(_) => Err(MemberError::TimedOut),
            Ok(Err(GroupError::Refused(_))) if self.leader_status(id).is_err() => {
                Err(MemberError::NotLeader)
            }
            Ok(Err(GroupError::Refused(reason))) => Err(MemberError::Failed(reason)),
        }
    }

    /// Removes the record of a member that is not in the Raft group, which makes its node delete
    /// the replica.
    ///
    /// This node may have been deposed without knowing it. A newer leader may have promoted an
    /// unstarted member, so that record is removed only if it is still unstarted. A started member
    /// may be in a newer leader's group, so leadership is confirmed first.
    async fn remove_record(&self, id: QueueId, member: &Member) -> Result<(), MemberError> {
        let key = MemberRef::new(id, member);
        let remove = match member.stage {
            MemberStage::Initial | MemberStage::Unstarted => Command::WithdrawMember(key),
            MemberStage::Lost | MemberStage::SoleSurvivor => Command::RemoveMember(key),
            MemberStage::Started => {
                if !self.backend.confirm_leadership(id).await {
                    return Err(MemberError::NotLeader);
                }
                if self.leader_status(id)?.members.iter().any(|peer| peer.node == member.node) {
                    return Err(MemberError::ChangeInProgress);
                }
                Command::RemoveMember(key)
            }
        };
        self.backend.submit(remove).await.map(drop).map_err(unavailable_error)
    }

    /// Returns the metadata and Raft status of a queue, or an error if this node does not lead it.
    pub fn leader_view(&self, id: QueueId) -> Result<GroupView, MemberError> {
        Ok(GroupView { queue: self.queue(id)?, status: self.leader_status(id)? })
    }

    fn queue(&self, id: QueueId) -> Result<Arc<Queue>, MemberError> {
        self.backend.state().queue_by_id(id).map(Arc::clone).ok_or(MemberError::NotFound)
    }

    /// Returns the Raft status of a queue, or an error if this node does not lead it.
    fn leader_status(&self, id: QueueId) -> Result<GroupStatus, MemberError> {
        let status = self.backend.status(id);
        let is_leader = |status: &GroupStatus| matches!(status.role, Role::Leader { .. });
        status.filter(is_leader).ok_or(MemberError::NotLeader)
    }
}

/// A queue's metadata record together with the status of its local Raft replica.
pub struct GroupView {
    queue: Arc<Queue>,
    status: GroupStatus,
}

impl GroupView {
    fn voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.status.members.iter().filter(|member| member.is_voter).map(|member| member.node)
    }

    /// Returns whether `node` is a voter or a learner.
    fn contains(&self, node: NodeId) -> bool {
        self.status.members.iter().any(|member| member.node == node)
    }

    fn is_voter(&self, node: NodeId) -> bool {
        self.voters().any(|voter| voter == node)
    }
}

fn unavailable_error(refusal: Refusal) -> MemberError {
    MemberError::Unavailable(refusal.text)
}

#[cfg(test)]
mod tests;
