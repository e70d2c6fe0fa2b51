//! One observation of a queue's group, and the decisions that follow from it.
//!
//! Nothing here waits or sends messages. A view is a copy, which does not show the changes that
//! happen while the executor waits.

use std::collections::BTreeSet;
use std::sync::Arc;

use admin_api::members::MemberError;
use metadata::objects::member::{Member, MemberStage};
use metadata::objects::queue::Queue;
use metadata::state::State;
use model::id::NodeId;
use raft::status::GroupStatus;

use super::StepResult;

/// A queue's metadata record together with the status of its local Raft replica.
pub(crate) struct GroupView {
    pub(super) queue: Arc<Queue>,
    pub(super) status: GroupStatus,
}

/// How far the membership of a node has progressed. The member record and the Raft group change
/// in separate steps, so an interrupted change can leave a node in any of these states.
///
/// ```text
///  add      Absent ─► Recorded ─► Learner ─► Voter
///  replace  Voter ─► Lost ─► Recorded (new keyspace) ─► Learner ─► Voter
///  delete   Voter ─► Removed ─► Absent
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// Has no record and is not in the group.
    Absent,
    /// Is not in the group, and has never been recorded as started.
    Recorded(Member),
    /// Is in the group but does not vote.
    Learner(Member),
    Voter(Member),
    /// Is recorded as lost. May still be in the group, even as a voter.
    Lost(Member),
    /// Has started and then left the group, so its record is stale.
    Removed(Member),
    /// Is still in the group, although its record was removed.
    Unrecorded,
}

/// The steps that give a node a working voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Addition {
    /// None: the node has one.
    Unneeded,
    /// Record a member, or continue with the recorded one, and promote it.
    Join,
    /// Remove this lost member from the group, then join with a new keyspace.
    ReplaceLost(Member),
    /// Like `ReplaceLost`, but the loss is not recorded yet. If this member still runs, it may have
    /// the only intact copy of some records, so the other copies are verified first.
    ReplaceDamaged(Member),
}

/// The step that precedes the removal of a member from the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BeforeRemoval {
    /// The member leads. Its successor removes it.
    TransferLeadership,
    /// Unless the member has stopped, it may have the only intact copy of some messages.
    VerifyLeader,
    Nothing,
}

impl GroupView {
    pub(super) fn voters(&self) -> BTreeSet<NodeId> {
        self.status.members.iter().filter(|peer| peer.is_voter).map(|peer| peer.node).collect()
    }

    /// Returns whether `node` is a voter or a learner.
    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.status.members.iter().any(|peer| peer.node == node)
    }

    pub(super) fn is_voter(&self, node: NodeId) -> bool {
        self.voters().contains(&node)
    }

    pub(super) fn standing(&self, node: NodeId) -> Standing {
        match self.queue.member(node).copied() {
            Some(member) if member.stage == MemberStage::Lost => Standing::Lost(member),
            Some(member) if self.is_voter(node) => Standing::Voter(member),
            Some(member) if self.contains(node) => Standing::Learner(member),
            Some(member) if member.stage == MemberStage::Started => Standing::Removed(member),
            Some(member) => Standing::Recorded(member),
            None if self.contains(node) => Standing::Unrecorded,
            None => Standing::Absent,
        }
    }

    /// Returns whether the member on `node` has a log that could be damaged. A member of a new
    /// queue votes and has a log before it is recorded as started, which never happens if it cannot
    /// catch up.
    pub(super) fn has_log(&self, node: NodeId) -> bool {
        self.queue.member(node).is_some_and(|member| match member.stage {
            MemberStage::Started | MemberStage::Initial => self.contains(node),
            MemberStage::Unstarted => self.is_voter(node),
            MemberStage::Lost | MemberStage::SoleSurvivor => false,
        })
    }

    /// Returns whether any member is being added or replaced.
    pub(super) fn has_pending_member(&self) -> bool {
        self.queue.members.iter().any(|member| {
            member.stage == MemberStage::Lost
                || member.stage == MemberStage::Unstarted && !self.is_voter(member.node)
        })
    }

    /// Returns the voters that the leader knows to have the entries up to `index`.
    pub(super) fn voters_with(&self, index: Option<u64>) -> BTreeSet<NodeId> {
        let voters = self.status.members.iter().filter(|peer| peer.is_voter);
        let current =
            voters.filter(|peer| Some(peer.node) == self.status.leader || peer.matched >= index);
        current.map(|peer| peer.node).collect()
    }

    /// Returns the members that belong to previous incarnations of `node`.
    pub(super) fn previous_incarnations(&self, state: &State, node: NodeId) -> Vec<NodeId> {
        let name = state.node(node).map(|node| &node.name);
        let is_previous = |member: &NodeId| {
            state.node(*member).is_some_and(|record| record.lost && Some(&record.name) == name)
        };
        self.queue.nodes().filter(is_previous).collect()
    }

    /// `is_damaged` is whether the member on `node` has a log and asks to be replaced.
    pub(super) fn plan_addition(&self, node: NodeId, is_damaged: bool) -> Addition {
        match self.standing(node) {
            Standing::Lost(member) => Addition::ReplaceLost(member),
            Standing::Voter(member) | Standing::Learner(member) if is_damaged => {
                Addition::ReplaceDamaged(member)
            }
            Standing::Voter(_) => Addition::Unneeded,
            _ => Addition::Join,
        }
    }

    pub(super) fn plan_removal(&self, state: &State, node: NodeId, force: bool) -> BeforeRemoval {
        let has_disk = state.node(node).is_some_and(|record| !record.lost);
        if self.status.leader == Some(node) && self.is_voter(node) {
            BeforeRemoval::TransferLeadership
        } else if !force && has_disk && matches!(self.standing(node), Standing::Voter(_)) {
            BeforeRemoval::VerifyLeader
        } else {
            BeforeRemoval::Nothing
        }
    }

    /// Checks that a majority of the voters is connected. Every change needs that to commit.
    pub(super) fn check_connected(&self, is_up: impl Fn(NodeId) -> bool) -> StepResult {
        let voters = self.voters();
        check_quorum(voters.iter().filter(|voter| is_up(**voter)).count(), voters.len())
    }

    /// Checks that the group is not in the middle of a Raft membership change.
    pub(super) fn check_settled(&self) -> StepResult {
        if self.status.is_changing { Err(MemberError::ChangeInProgress) } else { Ok(()) }
    }
}

pub(super) fn is_majority(running: usize, voters: usize) -> bool {
    running * 2 > voters
}

pub(super) fn check_quorum(running: usize, voters: usize) -> StepResult {
    if is_majority(running, voters) {
        Ok(())
    } else {
        Err(MemberError::NoQuorum { running, voters })
    }
}
