//! A Raft group: its ID, its address and its replica on this node.
//!
//! `Group` holds what outlives an openraft instance. This file opens it, and has the operations on
//! its term and membership. [`crate::hibernation`] wakes and stops it, and [`crate::host`] gives the
//! order of a start and of the locks.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use journal::op::PutClass;
use model::id::{KeyspaceId, NodeId, QueueId};
use openraft::Instant as _;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::api::StateMachine;
use crate::bootstrap::{self, Bootstrap};
use crate::group_log::GroupLog;
use crate::hibernation::{self, HibernationState};
use crate::host::{FailureDetection, GroupError, HostShared, StartError};
use crate::inbox::Inbox;
use crate::records::GroupRecords;
use crate::recovered::RecoveredLog;
use crate::session::{AppendSessions, FollowerResponse};
use crate::snapshot_transfer::IncomingTransfer;
use crate::state_machine_adapter::{AppliedState, restore_state_machine};
use crate::state_machine_handle::StateMachineHandle;
use crate::supervisor::ElectionState;
use crate::supervisor::ballot::Ballot;
use crate::types::{VoteRequest, log_id, vote};
use crate::vote_guard::ContactSource::Sessionless;
use crate::vote_guard::LeaderContact;

/// Identifies a Raft group; never reused. For a quorum queue the value equals the queue ID.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    derive_more::Display,
)]
#[display("group#{_0}")]
pub struct GroupId(pub u64);

impl GroupId {
    /// The keyspace used by the initial members. Members added later use other keyspaces.
    pub fn keyspace(self) -> KeyspaceId {
        KeyspaceId(self.0)
    }
}

impl From<QueueId> for GroupId {
    fn from(queue: QueueId) -> Self {
        Self(queue.0)
    }
}

/// The ID that members use for the group in messages.
///
/// Equal to the group ID until a forced shrink assigns a new address, which fences off the former
/// members.
#[derive(Debug, Clone)]
pub(crate) struct GroupAddress(Arc<AtomicU64>);

impl GroupAddress {
    pub(crate) fn new(group: GroupId) -> Self {
        Self(Arc::new(AtomicU64::new(group.0)))
    }

    pub(crate) fn get(&self) -> GroupId {
        GroupId(self.0.load(Ordering::Acquire))
    }

    pub(crate) fn set(&self, group: GroupId) {
        self.0.store(group.0, Ordering::Release);
    }
}

/// The local replica of a group.
pub(crate) struct Group {
    pub(crate) id: GroupId,
    pub(crate) address: GroupAddress,
    pub(crate) detection: FailureDetection,
    pub(crate) host: Weak<HostShared>,
    pub(crate) log: Arc<GroupLog>,
    pub(crate) state_machine: Arc<StateMachineHandle>,
    pub(crate) applied_state: Arc<Mutex<AppliedState>>,
    pub(crate) hibernation: HibernationState,
    /// Routes follower responses. Set before the openraft instance is created, because openraft
    /// starts sending before its constructor returns.
    pub(crate) sessions: Mutex<Option<Arc<AppendSessions>>>,
    pub(crate) inbox: Inbox,
    /// The latest contact with a leader.
    pub(crate) contact: Mutex<Option<LeaderContact>>,
    pub(crate) election: Mutex<ElectionState>,
    /// Held for reading by each [`Host::change`](crate::host::Host::change) that is in progress.
    pub(crate) changes: tokio::sync::RwLock<()>,
    pub(crate) incoming_snapshot: Mutex<Option<IncomingTransfer>>,
}

impl Group {
    /// Builds a hibernating group that is not yet registered with the host. It starts from
    /// `bootstrap` if given, and otherwise from its snapshot and committed entries.
    pub(crate) async fn open(
        shared: &Arc<HostShared>,
        id: GroupId,
        detection: FailureDetection,
        machine: Arc<dyn StateMachine>,
        recovered: RecoveredLog,
        bootstrap: Option<&Bootstrap>,
    ) -> Result<Arc<Self>, StartError> {
        let local_id = shared.options.local_id;
        let leader = bootstrap.filter(|it| it.has_leader).and_then(Bootstrap::initial_leader);
        let term = match bootstrap {
            Some(_) => bootstrap::INITIAL_TERM,
            None => recovered.vote.map_or(0, |(vote, _)| vote.leader_id.term),
        };
        let ballot = Ballot::new(id, Arc::clone(&shared.wakeup));
        let state_machine = Arc::new(StateMachineHandle::new(local_id, machine, term, ballot));
        let class = match detection {
            FailureDetection::Supervised => PutClass::Log,
            FailureDetection::Heartbeats => PutClass::Reserved,
        };
        let (storage, handle) = (shared.storage.clone(), Arc::clone(&state_machine));
        let keyspace = recovered.keyspace.unwrap_or_else(|| id.keyspace());
        let address = GroupAddress::new(recovered.address.unwrap_or(id));
        let log = Arc::new(GroupLog::new(keyspace, class, storage, handle, recovered));
        // The state machine needs its records before it is given a snapshot or entries.
        state_machine.call(|machine| machine.on_open(GroupRecords { log: Arc::clone(&log) }));
        let applied_state = Arc::<Mutex<AppliedState>>::default();
        let summary = if let Some(bootstrap) = bootstrap {
            log.bootstrap(bootstrap);
            state_machine.on_membership(&bootstrap.membership());
            let is_leader = leader == Some(local_id);
            if is_leader {
                state_machine.become_initial_leader(bootstrap::INITIAL_TERM);
            }
            bootstrap.summary(is_leader)
        } else {
            restore_state_machine(&log, &state_machine, &applied_state).await.map_err(|error| {
                match error.kind() {
                    io::ErrorKind::Interrupted => StartError::ShuttingDown(id),
                    _ => StartError::Failed(id, error.to_string()),
                }
            })?
        };
        let group = Arc::new(Self {
            id,
            address,
            detection,
            host: Arc::downgrade(shared),
            log,
            state_machine,
            applied_state,
            hibernation: HibernationState::new(summary),
            sessions: Mutex::default(),
            inbox: Inbox::default(),
            contact: Mutex::default(),
            election: Mutex::default(),
            changes: tokio::sync::RwLock::default(),
            incoming_snapshot: Mutex::default(),
        });
        // The initial leader sends nothing until the group is used. Without this contact, the
        // supervisor would take the group for leaderless.
        if let Some(leader) = leader.filter(|leader| *leader != local_id) {
            shared.on_leader_contact(&group, leader, bootstrap::INITIAL_TERM, Sessionless);
            group.state_machine.on_leader(bootstrap::INITIAL_TERM, leader);
        }
        Ok(group)
    }

    /// Milliseconds since the host was created.
    pub(crate) fn now_millis(&self) -> u64 {
        let uptime = self.host.upgrade().map(|shared| shared.started_at.elapsed());
        uptime.map_or(0, |elapsed| u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX))
    }

    pub(crate) fn on_append_response(&self, session: u64, response: FollowerResponse) {
        // A hibernating leader has no appends in flight.
        let sessions = self.sessions.lock().clone();
        if let Some(sessions) = sessions {
            sessions.on_response(session, response);
        }
    }

    /// Keeps the leader contact valid without a session, and lets this follower hibernate too.
    pub(crate) fn on_leader_hibernated(&self, leader: NodeId, term: u64) {
        let mut contact = self.contact.lock();
        if let Some(contact) = contact.as_mut()
            && (contact.leader, contact.term) == (leader, term)
        {
            contact.source = Sessionless;
        }
        drop(contact);
        self.mark_idle();
    }

    /// Starts an election in a term greater than `above_term`.
    pub(crate) async fn campaign(self: &Arc<Self>, above_term: u64) -> Result<(), GroupError> {
        if self.has_outdated_sole_membership() {
            return Err(GroupError::refused("the replica has not caught up with its leader"));
        }
        if self.log.term() < above_term {
            self.advance_term(above_term).await?;
        }
        self.state_machine.ballot.start_campaign(self.voter_sets());
        let result = self.wake().await?.raft.trigger().elect(false).await;
        result.map_err(GroupError::refused)
    }

    /// Returns whether the log names one voter although another node has led since its last entry.
    /// A member that was removed and added again passes through this state while it receives the
    /// entries from before the group grew, and would win an election on its own.
    fn has_outdated_sole_membership(&self) -> bool {
        let (Some(vote), [voter]) = (self.log.vote(), &self.voters()[..]) else { return false };
        // The vote of a mere candidate comes from a learner whose promotion this node has lost in a
        // crash, and which cannot win. With heartbeats, it can also have replaced a leader's vote.
        (vote.committed || self.detection == FailureDetection::Heartbeats)
            && ![voter.0, u64::MAX].contains(&vote.leader_id.voted_for)
            && self.log.last().is_some_and(|last| last.leader_id.term < vote.leader_id.term)
    }

    /// Advances to `term` by voting for a nonexistent node, which ends any earlier leadership or
    /// vote. This is safe because no candidate ever counts the vote.
    pub(crate) async fn advance_term(self: &Arc<Self>, term: u64) -> Result<(), GroupError> {
        let instance = self.wake().await?;
        let request = VoteRequest {
            vote: vote(term, u64::MAX, false),
            // Greater than any local log ID, even with concurrent appends.
            last_log_id: Some(log_id(term, u64::MAX)),
            // Bypass openraft's lease.
            leadership_transfer_from: self.log.vote(),
        };
        let result = instance.raft.vote(request).await;
        // A former leader's heartbeat must not wait for a member to return.
        instance.sessions.interrupt_disconnected();
        result.map(drop).map_err(GroupError::refused)
    }

    /// The voter sets of the latest membership, committed or not. A quorum needs a majority of
    /// each.
    pub(crate) fn voter_sets(&self) -> Vec<BTreeSet<NodeId>> {
        hibernation::voter_sets(&self.membership())
    }

    /// Returns whether `node` is a voter or learner in the latest membership, committed or not.
    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        self.membership().membership().get_node(&node.0).is_some()
    }

    /// The voters of the latest membership, committed or not.
    pub(crate) fn voters(&self) -> Vec<NodeId> {
        self.membership().membership().voter_ids().map(NodeId).collect()
    }
}
