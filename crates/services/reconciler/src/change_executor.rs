//! Executes quorum queue membership changes on the queue's leader.
//!
//! ```text
//!  add      record as unstarted ─► add learner ─► catch up ─► record as started ─► promote
//!  replace  node was wiped:     record new member ─► remove old member and its record
//!                                 ─► add learner ─► …
//!           replica lost data:  record as lost ─► remove from group
//!                                 ─► record as unstarted (new keyspace) ─► add learner ─► …
//!  relocate add, recording the member that is replaced ─► swap the votes ─► remove its record
//!  delete   remove from group ─► remove record
//! ```
//!
//! A sole voter promotes two members at once if it can, and a relocation swaps two in one change, so
//! that the group does not pass through an even size.
//!
//! If a change is interrupted, the member records in the metadata and the Raft membership determine
//! the remaining steps, and the reconciler of the next leader runs them. A lost member is
//! therefore never removed before the need for a replacement is recorded. A new member does not
//! start while the group still contains an earlier member on the same node.
//!
//! A change that fails is continued in the same way, unless `should_roll_back` has it undone:
//!
//! | The member was left | `Standing` | The next reconciliation |
//! |---|---|---|
//! | Recorded as unstarted, outside the group | `Recorded` | Adds it as a learner and promotes it |
//! | As a learner, started or not | `Learner` | Waits for it to catch up and promotes it |
//! | As a voter, beside the member that it relocates | `Voter` | Deletes that other member |
//! | Recorded as lost | `Lost` | Replaces it, with a new keyspace |
//! | Recorded as started, outside the group | `Removed` | Removes its record |
//! | In the group without a record | `Unrecorded` | Removes it from the group |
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
//!
//! The `group_view` module names the states of a member and chooses the steps. This one performs
//! them: `Health` says which voters count, and `promotion` waits for new members. The forced
//! shrink, which follows other rules, is in `force_shrink`.

mod force_shrink;
mod group_view;
mod promotion;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use admin_api::members::{MemberChangeOutcome, MemberChangeResult, MemberError};
use admin_api::view::raft::RaftRole;
use futures_util::future::join_all;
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
use tokio::time::{Instant, timeout};

use self::group_view::{Addition, BeforeRemoval, GroupView, Standing, is_majority};
use crate::membership_backend::MembershipBackend;
use crate::observer::observe;

/// Timeout for committing a Raft membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for asking a node about its replica. A running node responds quickly; without a response
/// the replica is assumed to be healthy.
const HEALTH_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long healthy voters may take to reach the commit index.
const MATCH_TIMEOUT: Duration = Duration::from_secs(2);
const DAMAGE_ADVICE: &str = "add a member or consume the queue first, or accept the loss of \
                             messages with `leveretctl delete_member --force`";

/// The result of a check or step within a change.
type StepResult<T = ()> = Result<T, MemberError>;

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

/// Whether a member can vote.
///
/// | Decision | Needs | Reason |
/// |---|---|---|
/// | Add or remove any member | A connected majority | Rejects a change that cannot commit, without sending probes. |
/// | Promote or remove a voter | A `Voting` majority afterwards | The new quorum must be able to commit. |
/// | Refuse a forced shrink | A `Voting` majority | Those members can repair the queue without losing messages. |
/// | Discard a member without verifying other copies | `Stopped` | Any other member may have the only intact copy of a record. |
///
/// Damage is not a level, because a node reports it independently: a member with unreadable records
/// or a full disk keeps voting. [`ChangeExecutor::needs_replacement`] asks for it, to replace the
/// member or to avoid it as the next leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Health {
    /// The member is recorded as lost, or its node reports that the replica is lost or has failed.
    Stopped,
    /// The node is not connected. It can return with its data.
    Disconnected,
    /// The node is connected and has not reported a stopped replica. This includes the local node,
    /// which is not asked, and a node that does not respond in time.
    Voting,
}

/// The result of one check in [`ChangeExecutor::poll_until`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    Done,
    Pending,
    /// Pending, and the group must be woken, because a hibernating leader does not replicate.
    NeedsWake,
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
    pub(crate) fn validate(&self, id: QueueId, node: NodeId, change: MemberChange) -> StepResult {
        let state = self.backend.state();
        let queue = state.queue_by_id(id).ok_or(MemberError::NotFound)?;
        if !queue.has_raft_group() {
            return Err(MemberError::NotQuorumQueue);
        }
        match state.node(node) {
            _ if change != MemberChange::Add => Ok(()),
            Some(record) if record.role != NodeRole::Full => Err(MemberError::Witness),
            Some(record) if record.lost => Err(MemberError::UnknownNode),
            Some(record) if record.maintenance => Err(MemberError::Maintenance),
            Some(_) => Ok(()),
            None => Err(MemberError::UnknownNode),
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
            Action::AddBoth { node, second } => self.add_both(queue, node.id, second.id).await,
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

    /// Grows a group of one to three. Both members are recorded at once, so that the promotion of
    /// either takes the other along, also after an interruption.
    async fn add_both(&self, id: QueueId, node: NodeId, second: NodeId) -> MemberChangeResult {
        let nodes = [node, second];
        let is_new = self.queue(id)?.member(node).is_none();
        let additions = nodes.map(|node| Command::AddMember { queue: id, node: node.0 });
        self.backend.submit(Command::Atomic(additions.into())).await.map_err(unavailable_error)?;
        let result = self.add_member(id, node, None).await;
        if let Err(error) = &result {
            let queue = self.queue(id)?;
            for member in nodes.iter().filter_map(|node| queue.member(*node)) {
                if self.should_roll_back(error, member, is_new) {
                    self.roll_back_add(id, member).await;
                }
            }
        }
        result
    }

    fn begin_change(&self, queue: QueueId) -> StepResult<ChangeGuard<'_>> {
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

    /// Gives `node` a working voter. In a relocation, `outgoing` is the node that it replaces.
    async fn add_member(
        &self,
        id: QueueId,
        node: NodeId,
        outgoing: Option<NodeId>,
    ) -> MemberChangeResult {
        self.validate(id, node, MemberChange::Add)?;
        let view = self.leader_view(id)?;
        let is_damaged = view.has_log(node) && self.needs_replacement(id, node).await;
        let addition = view.plan_addition(node, is_damaged);
        if addition == Addition::Unneeded {
            return Ok(MemberChangeOutcome { changed: false, size: view.queue.members.len() });
        }
        self.check_up(node)?;
        view.check_connected(|voter| self.backend.is_up(voter))?;
        view.check_settled()?;
        if matches!(addition, Addition::ReplaceDamaged(_))
            && self.health(&view.queue, node).await != Health::Stopped
        {
            self.wait_for_other_voters(id, node).await?;
            self.backend.verify_replica(id).await.map_err(|error| {
                MemberError::Failed(format!("failed to read the leader's replica: {error}"))
            })?;
            // Reading a long queue takes time.
            self.wait_for_other_voters(id, node).await?;
        }
        // The group may have changed during the waits above.
        let view = self.leader_view(id)?;
        let previous = view.previous_incarnations(&self.backend.state(), node);
        for &replaced in &previous {
            self.check_removal(&view, replaced, false).await?;
        }
        if let Addition::ReplaceLost(lost) | Addition::ReplaceDamaged(lost) = addition {
            self.check_removal(&view, node, false).await?;
            // Record the loss first so that the next leader knows a replacement is needed.
            let command = Command::MemberLost(MemberRef::new(id, &lost));
            self.backend.submit(command).await.map_err(unavailable_error)?;
        }
        // The record may just have changed.
        let view = GroupView { queue: self.queue(id)?, status: view.status };
        let (member, is_new) = self.ensure_record(&view, node, outgoing).await?;
        if let Err(error) = self.promote(id, &member, &previous).await {
            if self.should_roll_back(&error, &member, is_new) {
                self.roll_back_add(id, &member).await;
            }
            return Err(error);
        }
        let queue = self.queue(id)?;
        tracing::info!(
            queue = %queue.name, vhost = %queue.vhost,
            node = %self.backend.state().node_name(node), members = queue.members.len(),
            "added quorum queue member"
        );
        Ok(MemberChangeOutcome { changed: true, size: queue.members.len() })
    }

    /// Waits until a majority of the voters, not counting `node`, has every committed entry. Fails
    /// while another member is being added or replaced.
    async fn wait_for_other_voters(&self, id: QueueId, node: NodeId) -> StepResult {
        let committed = self.leader_status(id)?.committed;
        // No probes are sent after the deadline, so it is checked here.
        let deadline = Instant::now() + MATCH_TIMEOUT;
        let has_majority = || async {
            let view = self.leader_view(id)?;
            if view.has_pending_member() || Instant::now() > deadline {
                return Err(MemberError::NotStable);
            }
            let mut others = view.voters_with(committed);
            others.remove(&node);
            let is_safe = is_majority(self.count_voting(&view, &others).await, view.voters().len());
            Ok(if is_safe { Progress::Done } else { Progress::NeedsWake })
        };
        self.poll_until(id, None, has_majority).await
    }

    /// Records an unstarted member on `node` unless a usable record exists. Returns the record and
    /// whether it was created.
    async fn ensure_record(
        &self,
        view: &GroupView,
        node: NodeId,
        outgoing: Option<NodeId>,
    ) -> StepResult<(Member, bool)> {
        let id = view.queue.id;
        match view.standing(node) {
            Standing::Recorded(member) | Standing::Learner(member) | Standing::Voter(member) => {
                return Ok((member, false));
            }
            // The new member must not start while the group contains the old member on this node.
            Standing::Lost(_) | Standing::Unrecorded if view.contains(node) => {
                self.remove_from_group(id, node).await?;
            }
            Standing::Removed(member) => self.remove_record(id, &member).await?,
            Standing::Lost(_) | Standing::Unrecorded | Standing::Absent => {}
        }
        let add = match outgoing {
            None => Command::AddMember { queue: id, node: node.0 },
            Some(from) => Command::RelocateMember { queue: id, from: from.0, to: node.0 },
        };
        let outcome = self.backend.submit(add).await.map_err(unavailable_error)?;
        let member = outcome.queue.as_ref().and_then(|queue| queue.member(node)).copied();
        member.map(|member| (member, true)).ok_or(MemberError::NotFound)
    }

    /// Repeats `check` until it is done or fails. Leadership, the group and its nodes can change
    /// between the calls, so each call must observe them again.
    ///
    /// Fails with `TimedOut` if a check ends after `limit` without being done. Without a limit,
    /// `check` must end the wait itself.
    async fn poll_until<F: Future<Output = StepResult<Progress>>>(
        &self,
        id: QueueId,
        limit: Option<Duration>,
        check: impl Fn() -> F,
    ) -> StepResult {
        let deadline = limit.map(|limit| Instant::now() + limit);
        loop {
            let progress = check().await?;
            if progress == Progress::Done {
                return Ok(());
            }
            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                return Err(MemberError::TimedOut);
            }
            if progress == Progress::NeedsWake {
                self.backend.wake(id).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether to withdraw a member whose promotion has failed with `error`. `is_new` is
    /// whether this attempt has created its record. The first case that matches applies:
    ///
    /// | Case | Withdrawn | Reason |
    /// |---|---|---|
    /// | `TimedOut` | No | The change may still commit. |
    /// | Not [`Member::is_addition`] | No | The queue would be left with fewer members than it had. |
    /// | `is_new` | Yes | A failed request should leave nothing behind. |
    /// | Its node has a disk alarm | Yes | The copy does not fit, and would fill that node. |
    /// | Any other resumed addition | No | The reconciler tries again. |
    fn should_roll_back(&self, error: &MemberError, member: &Member, is_new: bool) -> bool {
        let may_roll_back = *error != MemberError::TimedOut && member.is_addition;
        may_roll_back && (is_new || self.backend.has_disk_alarm(member.node))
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

    /// Takes the member on `node` to [`Standing::Absent`].
    ///
    /// # Errors
    /// Two errors do not mean that nothing has happened:
    ///
    /// - `NotLeader` is also the result of a *successful* leadership transfer, if `node` was the
    ///   leader. The caller repeats the request on the new leader, which removes the member.
    /// - `TimedOut` also stands for any failure to remove the record. The member has left the group
    ///   by then, and this is the error that tells the caller that the change may still complete.
    async fn delete_member(&self, id: QueueId, node: NodeId, force: bool) -> MemberChangeResult {
        self.validate(id, node, MemberChange::Delete { force })?;
        let view = self.leader_view(id)?;
        let recorded = view.queue.member(node).copied();
        let is_member = view.contains(node);
        if is_member {
            self.check_removal(&view, node, force).await?;
            view.check_settled()?;
            let step = view.plan_removal(&self.backend.state(), node, force);
            if step == BeforeRemoval::TransferLeadership {
                self.transfer_leadership(&view, force).await?;
                return Err(MemberError::NotLeader);
            }
            if step == BeforeRemoval::VerifyLeader
                && self.probe_health(&view.queue, node).await != Health::Stopped
            {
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

    /// Checks that the group stays available without the member on `node`.
    async fn check_removal(&self, view: &GroupView, node: NodeId, force: bool) -> StepResult {
        let mut remaining = view.voters();
        let is_voter = remaining.remove(&node);
        if remaining.is_empty() {
            return Err(MemberError::LastMember);
        }
        view.check_connected(|voter| self.backend.is_up(voter))?;
        if !is_voter || force {
            return Ok(());
        }
        let running = self.count_voting(view, &remaining).await;
        if !is_majority(running, remaining.len()) {
            return Err(MemberError::WouldLoseQuorum { running, voters: remaining.len() });
        }
        Ok(())
    }

    fn check_up(&self, node: NodeId) -> StepResult {
        if self.backend.is_up(node) { Ok(()) } else { Err(MemberError::NodeNotRunning) }
    }

    /// Returns the health of the member on `node`. Asks that node unless the answer is known.
    async fn health(&self, queue: &Queue, node: NodeId) -> Health {
        if queue.member(node).is_some_and(|member| member.stage == MemberStage::Lost) {
            return Health::Stopped;
        }
        if !self.backend.is_up(node) {
            return Health::Disconnected;
        }
        match self.backend.fetch_replica(queue.id, node).await.map(|replica| replica.role) {
            Some(RaftRole::Lost | RaftRole::Failed) => Health::Stopped,
            Some(RaftRole::Leader | RaftRole::Follower | RaftRole::Learner) | None => {
                Health::Voting
            }
        }
    }

    /// Like [`Self::health`], but waits at most [`HEALTH_PROBE_TIMEOUT`].
    async fn probe_health(&self, queue: &Queue, node: NodeId) -> Health {
        timeout(HEALTH_PROBE_TIMEOUT, self.health(queue, node)).await.unwrap_or(Health::Voting)
    }

    /// Counts the `nodes` that are [`Health::Voting`]. Asks them concurrently.
    async fn count_voting(&self, view: &GroupView, nodes: &BTreeSet<NodeId>) -> usize {
        let probes = nodes.iter().copied().map(|node| self.probe_health(&view.queue, node));
        let results = join_all(probes).await;
        results.into_iter().filter(|health| *health == Health::Voting).count()
    }

    /// Returns whether `node` reports that its replica must be replaced, because it has lost data
    /// or cannot catch up on a full disk.
    async fn needs_replacement(&self, id: QueueId, node: NodeId) -> bool {
        let replica = self.backend.fetch_replica(id, node).await;
        replica.is_some_and(|replica| replica.needs_replacement())
    }

    /// Like [`Self::needs_replacement`], but waits at most [`HEALTH_PROBE_TIMEOUT`].
    pub(crate) async fn is_known_damaged(&self, id: QueueId, node: NodeId) -> bool {
        timeout(HEALTH_PROBE_TIMEOUT, self.needs_replacement(id, node)).await == Ok(true)
    }

    /// Removes a member from the Raft group if that is safe. The member record is not changed.
    async fn remove_from_group(&self, id: QueueId, node: NodeId) -> StepResult {
        let view = self.leader_view(id)?;
        self.check_removal(&view, node, false).await?;
        self.commit_change(id, MembershipChange::Remove(node)).await
    }

    /// Transfers leadership to the reachable voter with the longest log, preferring nodes without
    /// maintenance mode or a disk alarm. A damaged voter would hand leadership back, so it is chosen only
    /// with `force`, and only if there is no other.
    pub(crate) async fn transfer_leadership(&self, view: &GroupView, force: bool) -> StepResult {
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
            let has_space = !self.backend.has_disk_alarm(member.node);
            (!is_damaged, !in_maintenance(member.node), has_space, member.matched)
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

    async fn commit_change(&self, id: QueueId, change: MembershipChange) -> StepResult {
        let commit = self.backend.change_membership(id, change);
        match timeout(CHANGE_TIMEOUT, commit).await {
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
    async fn remove_record(&self, id: QueueId, member: &Member) -> StepResult {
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
    pub(crate) fn leader_view(&self, id: QueueId) -> StepResult<GroupView> {
        Ok(GroupView { queue: self.queue(id)?, status: self.leader_status(id)? })
    }

    fn queue(&self, id: QueueId) -> StepResult<Arc<Queue>> {
        self.backend.state().queue_by_id(id).map(Arc::clone).ok_or(MemberError::NotFound)
    }

    /// Returns the Raft status of a queue, or an error if this node does not lead it.
    fn leader_status(&self, id: QueueId) -> StepResult<GroupStatus> {
        let status = self.backend.status(id);
        let is_leader = |status: &GroupStatus| matches!(status.role, Role::Leader { .. });
        status.filter(is_leader).ok_or(MemberError::NotLeader)
    }
}

fn unavailable_error(refusal: Refusal) -> MemberError {
    MemberError::Unavailable(refusal.text)
}

#[cfg(test)]
mod tests;
