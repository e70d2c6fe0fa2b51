//! The forced shrink, which makes the local replica the only member of a queue.
//!
//! Unlike the other changes, it needs no leader and does not go through the queue's Raft log. **It
//! can lose confirmed messages**: those that only the other members have. Only an operator starts
//! it.
//!
//! ```text
//!  check ─► copy unreadable records from other members ─► check again ─► look for a newer log
//!    ─► record as sole survivor ─► wait until this node leads alone
//! ```
//!
//! It is refused while a majority can commit, and if a connected member has or may have a more
//! recent log. The record is the point of no return, because the other members then delete their
//! data.

use admin_api::members::{MemberChangeOutcome, MemberChangeResult, MemberError};
use metadata::command::{Command, MemberRef};
use metadata::objects::member::Member;
use metadata::objects::queue::Queue;
use model::id::QueueId;
use tokio::time::timeout;

use super::group_view::{GroupView, Standing, is_majority};
use super::{
    CHANGE_TIMEOUT, ChangeExecutor, Health, MATCH_TIMEOUT, MemberChange, Progress, StepResult,
    unavailable_error,
};
use crate::membership_backend::{MembershipBackend, POLL_TIMEOUT};

impl<S: MembershipBackend> ChangeExecutor<S> {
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
            let name = self.backend.state().node_name(node);
            let reason = if newer.is_ok() {
                "has a more recent log, whose messages would be lost; shrink the queue to that member"
            } else {
                "has not responded, and may have a more recent log; try again, or stop that node"
            };
            return Err(MemberError::Failed(format!("the member on node '{name}' {reason}")));
        }
        let (last, committed) =
            self.backend.status(id).map_or((None, None), |status| (status.last, status.committed));
        tracing::warn!(
            queue = %queue.name, vhost = %queue.vhost, last, committed, members = queue.members.len(),
            "force-shrinking quorum queue to the local member"
        );
        let command = Command::ForceShrink(MemberRef::new(id, &member));
        self.backend.submit(command).await.map_err(unavailable_error)?;
        let is_shrunk = || async {
            let leads_alone = self.leader_status(id).is_ok_and(|status| status.members.len() == 1);
            Ok(if leads_alone { Progress::Done } else { Progress::Pending })
        };
        self.poll_until(id, Some(CHANGE_TIMEOUT), is_shrunk).await?;
        Ok(MemberChangeOutcome { changed: true, size: 1 })
    }

    /// Returns the local member if a forced shrink is allowed, or `None` if it is unnecessary.
    async fn check_survivor(&self, id: QueueId) -> StepResult<Option<Member>> {
        let queue = self.queue(id)?;
        if self.backend.can_salvage(id) {
            return self.check_lost_survivor(&queue).await.map(Some);
        }
        let status = self.backend.status(id).ok_or(MemberError::NoLocalMember)?;
        let view = GroupView { queue, status };
        // The log shows whether the member has data, because its start is recorded only afterwards.
        let Standing::Voter(member) = view.standing(self.backend.local_id()) else {
            return Err(MemberError::NoLocalMember);
        };
        let voters = view.voters();
        if voters.len() == 1 && view.queue.members.len() == 1 {
            return Ok(None);
        }
        let running = self.count_voting(&view, &voters).await;
        if is_majority(running, voters.len()) && !self.is_blocked_by_damage(&view).await {
            return Err(MemberError::HasQuorum { running, voters: voters.len() });
        }
        Ok(Some(member))
    }

    /// Returns whether the local member is damaged, follows no leader, and fails to replicate its
    /// log to a majority. Match indexes cannot be used, because an elected member reports them only
    /// after its first commit.
    async fn is_blocked_by_damage(&self, view: &GroupView) -> bool {
        let (id, voters, last) = (view.queue.id, view.voters(), view.status.last.unwrap_or(0));
        let is_available = || async {
            let mut current = voters.clone();
            for &node in &voters {
                let replica = timeout(POLL_TIMEOUT, self.backend.fetch_replica(id, node)).await;
                if replica.ok().flatten().is_some_and(|replica| replica.last_index < last) {
                    current.remove(&node);
                }
            }
            let leader = self.backend.status(id).and_then(|status| status.leader);
            let can_commit = leader.is_some_and(|leader| leader != self.backend.local_id())
                || is_majority(self.count_voting(view, &current).await, voters.len());
            Ok(if can_commit { Progress::Done } else { Progress::NeedsWake })
        };
        self.poll_until(id, Some(MATCH_TIMEOUT), is_available).await.is_err()
            && self.backend.verify_replica(id).await.is_err()
    }

    /// Returns the local member, whose replica is lost, unless the others are a voting majority.
    async fn check_lost_survivor(&self, queue: &Queue) -> StepResult<Member> {
        let local = queue.member(self.backend.local_id()).ok_or(MemberError::NoLocalMember)?;
        let (voters, mut running) = (self.voters(queue).await, 0);
        for &node in &voters {
            if node != local.node && queue.member(node).is_some() {
                running += usize::from(self.health(queue, node).await == Health::Voting);
            }
        }
        if is_majority(running, voters.len()) {
            return Err(MemberError::HasQuorum { running, voters: voters.len() });
        }
        Ok(*local)
    }
}
