//! Serializes calls to the state machine and tracks the node's role.
//!
//! The role is derived from the saved vote and the applied entries. A node leads a term once its
//! vote for itself is committed *and* an entry of that term, normally its no-op entry, is applied.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use model::id::NodeId;
use parking_lot::Mutex;

use crate::api::{CommittedEntry, Role, StateMachine};
use crate::supervisor::ballot::Ballot;
use crate::types::{Membership, Vote, vote};

/// The state machine of one group, together with this node's role in the group.
pub(crate) struct StateMachineHandle {
    /// See [`StateMachine::display_name`].
    pub(crate) display_name: String,
    local_id: NodeId,
    /// Held during state machine calls to serialize them.
    state: Mutex<State>,
    /// The term in which this node may propose, or 0 (which never has a leader).
    leader_term: AtomicU64,
    /// Value of [`USE_CLOCK`] at the last use.
    last_used: AtomicU64,
    pub(crate) ballot: Ballot,
}

/// Logical clock that orders groups by their last use.
static USE_CLOCK: AtomicU64 = AtomicU64::new(1);

struct State {
    /// Cleared on stop to break the reference cycle state machine → log → handle.
    machine: Option<Arc<dyn StateMachine>>,
    /// The latest vote saved since the group started. Votes of earlier boots are ignored.
    vote: Option<Vote>,
    role: Role,
    /// The last term in which this node gave up leadership.
    step_down_term: u64,
    failed: bool,
}

impl StateMachineHandle {
    /// `term` is the term of the last saved vote, or 0.
    pub(crate) fn new(
        local_id: NodeId,
        machine: Arc<dyn StateMachine>,
        term: u64,
        ballot: Ballot,
    ) -> Self {
        let role = Role::Follower { term, leader: None };
        let display_name = machine.display_name();
        let machine = Some(machine);
        let state =
            Mutex::new(State { machine, vote: None, role, step_down_term: 0, failed: false });
        let (leader_term, last_used) = (AtomicU64::new(0), AtomicU64::new(0));
        Self { display_name, local_id, state, leader_term, last_used, ballot }
    }

    pub(crate) fn role(&self) -> Role {
        self.state.lock().role
    }

    /// See [`StateMachine::body_bytes`].
    pub(crate) fn body_bytes(&self) -> u64 {
        let machine = self.state.lock().machine.clone();
        machine.map_or(0, |machine| machine.body_bytes())
    }

    /// The term in which this node may propose.
    pub(crate) fn leader_term(&self) -> Option<u64> {
        let term = self.leader_term.load(Ordering::Acquire);
        (term != 0).then_some(term)
    }

    /// Updates the role for a vote that is being saved.
    pub(crate) fn on_vote(&self, vote: Vote) {
        let mut state = self.state.lock();
        state.vote = Some(vote);
        self.ballot.on_vote(self.local_id, &vote);
        let term = vote.leader_id.term;
        let is_local = vote.leader_id.voted_for == self.local_id.0;
        if vote.committed && is_local && state.role == (Role::Leader { term }) {
            return;
        }
        let leader = (vote.committed && !is_local).then_some(NodeId(vote.leader_id.voted_for));
        self.set_role(&mut state, Role::Follower { term, leader });
    }

    /// Makes this node the leader of the bootstrap term, which no other node can win and which has
    /// no earlier entries to apply.
    pub(crate) fn become_initial_leader(&self, term: u64) {
        let mut state = self.state.lock();
        state.vote = Some(vote(term, self.local_id.0, true));
        self.set_role(&mut state, Role::Leader { term });
    }

    /// Applies entries. An elected node becomes leader with the first entry of its term.
    pub(crate) fn on_committed(&self, entries: Vec<CommittedEntry>) {
        let Some(last) = entries.last() else { return };
        let term = last.term;
        self.mark_used();
        let mut state = self.state.lock();
        state.call(|machine| machine.apply(entries));
        let is_elected = |vote: Vote| {
            vote.committed
                && vote.leader_id.voted_for == self.local_id.0
                && vote.leader_id.term == term
                // Term 0 belongs to the bootstrap entry and has no leader.
                && term != 0
        };
        if state.vote.is_some_and(is_elected) && state.step_down_term != term {
            self.set_role(&mut state, Role::Leader { term });
        }
    }

    /// Reports a new membership. A leader that is no longer a voter steps down.
    pub(crate) fn on_membership(&self, membership: &Membership) {
        let voters: BTreeSet<NodeId> = membership.voter_ids().map(NodeId).collect();
        let learners = membership.non_write_voter_ids().map(NodeId).collect();
        let mut state = self.state.lock();
        let is_voter = voters.contains(&self.local_id);
        state.call(|machine| machine.on_membership_change(voters.into_iter().collect(), learners));
        if let Role::Leader { term } = state.role
            && !is_voter
        {
            self.set_role(&mut state, Role::Follower { term, leader: None });
        }
    }

    /// Stops proposing for the rest of the term. Returns the term if this node was the leader.
    pub(crate) fn stop_proposing(&self) -> Option<u64> {
        let mut state = self.state.lock();
        let Role::Leader { term } = state.role else { return None };
        state.step_down_term = term;
        self.set_role(&mut state, Role::Follower { term, leader: None });
        Some(term)
    }

    /// Ends the leadership of a hibernating leader that has lost its majority.
    pub(crate) fn step_down(&self) {
        let mut state = self.state.lock();
        let Some(vote) = state.vote.take() else { return };
        let term = vote.leader_id.term;
        self.set_role(&mut state, Role::Follower { term, leader: None });
    }

    /// Records `leader` if `term` is current and has no known leader.
    pub(crate) fn on_leader(&self, term: u64, leader: NodeId) {
        let mut state = self.state.lock();
        if state.role == (Role::Follower { term, leader: None }) {
            self.set_role(&mut state, Role::Follower { term, leader: Some(leader) });
        }
    }

    /// Clears the known leader if it is `node`.
    pub(crate) fn on_node_lost(&self, node: NodeId) {
        let mut state = self.state.lock();
        if let Role::Follower { term, leader: Some(leader) } = state.role
            && leader == node
        {
            self.set_role(&mut state, Role::Follower { term, leader: None });
        }
    }

    /// Returns the current term if this node won its election. The node may not be able to propose
    /// yet.
    pub(crate) fn elected_term(&self) -> Option<u64> {
        let vote = self.state.lock().vote.filter(|vote| vote.committed)?;
        let term = vote.leader_id.term;
        // Term 0 belongs to the bootstrap entry and has no leader.
        (vote.leader_id.voted_for == self.local_id.0 && term != 0).then_some(term)
    }

    /// Marks the group as most recently used, which gives its election priority.
    pub(crate) fn mark_used(&self) {
        self.last_used.store(USE_CLOCK.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Logical time of the last use; higher is more recent.
    pub(crate) fn last_used(&self) -> u64 {
        self.last_used.load(Ordering::Relaxed)
    }

    /// Calls the state machine under the lock. Returns the default value if the group has stopped.
    pub(crate) fn call<T: Default>(&self, call: impl FnOnce(&dyn StateMachine) -> T) -> T {
        self.state.lock().call(call)
    }

    /// Marks the replica as failed and gives up any leadership so that another member can take
    /// over.
    pub(crate) fn fail(&self, error: String) {
        let mut state = self.state.lock();
        state.failed = true;
        state.call(|machine| machine.on_failure(error));
        let term = state.vote.take().map_or(0, |vote| vote.leader_id.term);
        if matches!(state.role, Role::Leader { .. }) {
            self.set_role(&mut state, Role::Follower { term, leader: None });
        }
        drop(state);
        self.ballot.changed.notify_one();
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.state.lock().failed
    }

    /// Drops the state machine after the group has stopped.
    pub(crate) fn close(&self) {
        let machine = self.state.lock().machine.take();
        drop(machine);
        self.leader_term.store(0, Ordering::Release);
        self.ballot.changed.notify_one();
    }

    fn set_role(&self, state: &mut State, role: Role) {
        if state.role == role {
            return;
        }
        state.role = role;
        let term = if let Role::Leader { term } = role { term } else { 0 };
        self.leader_term.store(term, Ordering::Release);
        state.call(|machine| machine.on_role_change(role));
        self.ballot.changed.notify_one();
    }
}

impl State {
    fn call<T: Default>(&self, call: impl FnOnce(&dyn StateMachine) -> T) -> T {
        self.machine.as_deref().map_or_default(call)
    }
}
