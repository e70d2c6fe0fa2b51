//! Takes recorded members to [`Standing::Voter`], in one change of the voters.

use std::time::Duration;

use admin_api::members::MemberError;
use metadata::command::{Command, MemberRef};
use metadata::objects::member::{Member, MemberStage};
use model::id::{NodeId, QueueId};
use raft::change::MembershipChange;

use super::group_view::{Standing, check_quorum};
use super::{ChangeExecutor, Health, Progress, StepResult, unavailable_error};
use crate::membership_backend::MembershipBackend;

/// How long a new learner may go without receiving more of the queue.
pub(super) const NO_PROGRESS_TIMEOUT: Duration = Duration::from_mins(2);
/// Timeout for a node to report the replica of a new member.
pub(super) const REPLICA_TIMEOUT: Duration = Duration::from_secs(20);

impl<S: MembershipBackend> ChangeExecutor<S> {
    /// Deletes the members of the `previous` incarnations of the node of `member`, lets it catch up
    /// and gives it a vote.
    pub(super) async fn promote(
        &self,
        id: QueueId,
        member: &Member,
        previous: &[NodeId],
    ) -> StepResult {
        for &replaced in previous {
            self.delete_member(id, replaced, false).await?;
        }
        self.catch_up(id, member).await?;
        let node = member.node;
        let change = match self.companion(id, node)? {
            Some(second) => {
                self.catch_up(id, &second).await?;
                MembershipChange::PromoteBoth(node, second.node)
            }
            None => match member.replaces {
                Some(old) if self.can_swap_out(id, old).await? => {
                    MembershipChange::Swap { old, new: node }
                }
                _ => MembershipChange::Promote(node),
            },
        };
        // Check again after the waits: an unavailable voter would only increase the quorum size.
        self.check_up(node)?;
        let view = self.leader_view(id)?;
        let mut voters = view.voters();
        voters.insert(node);
        match change {
            MembershipChange::PromoteBoth(_, second) => {
                self.check_up(second)?;
                voters.insert(second);
            }
            MembershipChange::Swap { old, .. } => _ = voters.remove(&old),
            _ => {}
        }
        check_quorum(self.count_voting(&view, &voters).await, voters.len())?;
        self.commit_change(id, change).await
    }

    /// Another member that waits to join a sole voter, and must do so together with `node`. A declared
    /// member whose node is down is not awaited, because confirms need a second copy more urgently.
    fn companion(&self, id: QueueId, node: NodeId) -> StepResult<Option<Member>> {
        let view = self.leader_view(id)?;
        let others = view.queue.nodes().filter(|other| *other != node);
        let mut waiting = others.filter_map(|other| match view.standing(other) {
            Standing::Recorded(member) | Standing::Learner(member) => Some(member),
            _ => None,
        });
        let found = waiting.find(|member| member.is_addition || self.backend.is_up(member.node));
        Ok(found.filter(|_| view.voters().len() == 1))
    }

    /// Whether the voter on `old` can leave in the change that promotes its successor. If it leads, or
    /// may have the only intact copy of a message, its removal is a step of its own.
    async fn can_swap_out(&self, id: QueueId, old: NodeId) -> StepResult<bool> {
        let view = self.leader_view(id)?;
        Ok(view.is_voter(old)
            && old != self.backend.local_id()
            && (self.probe_health(&view.queue, old).await == Health::Stopped
                || self.backend.verify_replica(id).await.is_ok()))
    }

    /// Adds a recorded member as a learner, waits until it has the log, and records it as started.
    async fn catch_up(&self, id: QueueId, member: &Member) -> StepResult {
        let node = member.node;
        self.wait_for_replica(id, member, 0).await?;
        if self.leader_status(id)?.members.iter().all(|peer| peer.node != node) {
            self.commit_change(id, MembershipChange::AddLearner(node)).await?;
        }
        // Includes the entry that added the learner, so that an empty replica never qualifies.
        let target_index = self.leader_status(id)?.last;
        self.wait_for_catch_up(id, member, target_index).await?;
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
        Ok(())
    }

    /// Waits until the node of `member` reports that it runs this member's replica, with a log that
    /// reaches `index`. On timeout the learner is removed, so that the next attempt does not rely on
    /// what another replica acknowledged.
    async fn wait_for_replica(&self, id: QueueId, member: &Member, index: u64) -> StepResult {
        let node = member.node;
        let has_replica = || async {
            let replica = self.backend.fetch_replica(id, node).await;
            let replica = replica.filter(|replica| replica.keyspace == Some(member.keyspace.0));
            if replica.is_some_and(|replica| replica.last_index >= index) {
                return Ok(Progress::Done);
            }
            // Give up if this node no longer leads.
            self.leader_view(id)?;
            self.check_up(node)?;
            Ok(Progress::Pending)
        };
        let result = self.poll_until(id, Some(REPLICA_TIMEOUT), has_replica).await;
        if result != Err(MemberError::TimedOut) {
            return result;
        }
        let view = self.leader_view(id)?;
        if view.contains(node) && !view.is_voter(node) {
            self.remove_from_group(id, node).await?;
        }
        Err(MemberError::Failed(format!(
            "node {} does not run the new member; check that it is ready and try again",
            self.backend.state().node_name(node)
        )))
    }

    /// Waits until the learner has acknowledged the entries up to `index`, for as long as it makes
    /// progress. An addition fails if its node has a disk alarm meanwhile.
    async fn wait_for_catch_up(
        &self,
        id: QueueId,
        member: &Member,
        index: Option<u64>,
    ) -> StepResult {
        let node = member.node;
        let is_caught_up = || async {
            let status = self.leader_status(id)?;
            let learner = status.members.iter().find(|peer| peer.node == node);
            // The learner may have been removed concurrently.
            let matched = learner.ok_or(MemberError::ChangeInProgress)?.matched;
            if self.queue(id)?.member(node).is_some_and(|record| record.stage == MemberStage::Lost)
            {
                return Err(MemberError::Failed("the new member has lost its data".into()));
            }
            if member.is_addition && self.backend.has_disk_alarm(node) {
                return Err(MemberError::Failed(format!(
                    "node {} has a disk alarm; free disk space there or choose another node",
                    self.backend.state().node_name(node)
                )));
            }
            if matched.is_some() && matched >= index {
                return Ok(Progress::Done);
            }
            self.check_up(node)?;
            // Learners do not probe for a leader, so nothing else would wake it.
            Ok(if status.is_hibernating { Progress::NeedsWake } else { Progress::Pending })
        };
        let mut reached = (0, 0);
        loop {
            let result = self.poll_until(id, Some(NO_PROGRESS_TIMEOUT), is_caught_up).await;
            if result != Err(MemberError::TimedOut) {
                return result;
            }
            let replica = self.backend.fetch_replica(id, node).await;
            match replica.map(|replica| (replica.last_index, replica.received_chunks)) {
                Some(position) if position > reached => reached = position,
                _ => return result,
            }
        }
    }
}
