//! Status reporting for the groups on this node.

use std::sync::atomic::Ordering;

use model::id::NodeId;

use crate::api::{Role, StateMachine};
use crate::group::{Group, GroupId};
use crate::host::{Host, HostShared};

/// The status of a group as seen by this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStatus {
    /// This node's role.
    pub role: Role,
    /// The known leader, which may be this node.
    pub leader: Option<NodeId>,
    /// The latest known term.
    pub term: u64,
    /// Index of the last log entry.
    pub last: Option<u64>,
    /// Term of the last log entry, or 0 if there is none.
    pub last_term: u64,
    /// Highest index known to be committed.
    pub committed: Option<u64>,
    /// Index of the last applied entry.
    pub applied: Option<u64>,
    /// Index of the latest snapshot.
    pub snapshot: Option<u64>,
    /// Index of the last purged entry.
    pub purged: Option<u64>,
    /// Total payload size of the entries in the log.
    pub log_bytes: u64,
    /// Approximate total size of the live bodies.
    pub body_bytes: u64,
    /// Approximate size of the data that a new member needs: the snapshot, live bodies and the log.
    /// Bodies still in the log are counted twice.
    pub catch_up_bytes: u64,
    /// Grows while a snapshot is being received, and is 0 otherwise.
    pub received_chunks: u64,
    /// See [`StateMachine::snapshot_cost`].
    pub snapshot_cost: u64,
    /// The latest membership, sorted by node ID.
    pub members: Vec<MemberStatus>,
    /// Whether a membership change is incomplete.
    pub is_changing: bool,
    /// A failed replica neither votes nor accepts entries until it is restarted.
    pub has_failed: bool,
    pub is_hibernating: bool,
}

/// The term and leader of a group, for bulk listings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderInfo {
    pub group: GroupId,
    /// The latest known term.
    pub term: u64,
    /// The known leader, which may be this node.
    pub leader: Option<NodeId>,
}

/// The status of one member of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberStatus {
    pub node: NodeId,
    /// `false` for a learner, and for a member whose promotion or removal is in progress: it adds
    /// no fault tolerance, because the other members must form a majority by themselves.
    pub is_voter: bool,
    /// Highest index replicated to the member. Known only on the leader.
    pub matched: Option<u64>,
}

impl Host {
    /// Returns the status of a group started on this node, without waking the group.
    pub fn status(&self, id: GroupId) -> Option<GroupStatus> {
        self.shared.group(id).map(|group| self.shared.status(&group))
    }

    /// Returns every node that votes in the latest membership, including during a change.
    pub fn voters(&self, id: GroupId) -> Vec<NodeId> {
        self.shared.group(id).map_or_default(|group| group.voters())
    }

    /// Returns the status of every started group, sorted by ID.
    pub fn statuses(&self) -> impl Iterator<Item = (GroupId, GroupStatus)> {
        let groups = self.shared.all_groups().into_iter();
        groups.map(|group| (group.id, self.shared.status(&group)))
    }

    /// Returns the term and leader of every started group that has not failed.
    pub fn leaders(&self) -> Vec<LeaderInfo> {
        let groups =
            self.shared.all_groups().into_iter().filter(|group| !group.state_machine.has_failed());
        let to_info = |group: std::sync::Arc<Group>| LeaderInfo {
            group: group.id,
            term: group.log.term(),
            leader: self.shared.leader_of(group.state_machine.role()),
        };
        groups.map(to_info).collect()
    }

    /// Returns the IDs of all started groups in ascending order.
    pub fn groups(&self) -> Vec<GroupId> {
        self.shared.all_groups().iter().map(|group| group.id).collect()
    }

    /// Returns the number of awake groups and the total number of hibernations. Groups that never
    /// hibernate are not counted.
    pub fn hibernation_stats(&self) -> (usize, u64) {
        let hibernations = self.shared.hibernation_count.load(Ordering::Relaxed);
        (self.shared.awake_groups.lock().len(), hibernations)
    }
}

impl HostShared {
    fn leader_of(&self, role: Role) -> Option<NodeId> {
        match role {
            Role::Leader { .. } => Some(self.options.local_id),
            Role::Follower { leader, .. } => leader,
        }
    }

    fn status(&self, group: &Group) -> GroupStatus {
        let role = group.state_machine.role();
        let view = group.view();
        let received_chunks = group.incoming_snapshot.lock().as_ref().map_or(0, |it| it.next_seq);
        let (log, body_bytes) = (group.log.stats(), group.state_machine.body_bytes());
        GroupStatus {
            role,
            leader: self.leader_of(role),
            term: log.vote.map_or(0, |vote| vote.leader_id.term),
            last: log.last.map(|id| id.index),
            last_term: log.last.map_or(0, |id| id.leader_id.term),
            committed: view.committed.map(|id| id.index),
            applied: view.applied.map(|id| id.index),
            snapshot: log.snapshot_id.map(|id| id.index),
            purged: log.purged.map(|id| id.index),
            log_bytes: log.bytes,
            body_bytes,
            catch_up_bytes: log.snapshot_bytes + body_bytes + log.bytes,
            received_chunks,
            snapshot_cost: group.state_machine.call(StateMachine::snapshot_cost),
            members: view.members,
            is_changing: view.is_changing,
            has_failed: group.state_machine.has_failed(),
            is_hibernating: view.is_hibernating,
        }
    }
}
