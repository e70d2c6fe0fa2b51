//! A minimal Raft model for the membership simulation. Each operation runs atomically across the
//! reachable members.
//!
//! The model keeps these properties of Raft: each member has its own log and votes once per term;
//! only an up-to-date candidate with a majority is elected; a configuration takes effect when
//! appended; and membership changes run one at a time, after the leader has committed an entry of
//! its own term.

use std::collections::{BTreeMap, BTreeSet};

use model::id::{NodeId, StreamId};
use raft::change::MembershipChange;

/// A Raft membership configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Config {
    pub(super) voters: BTreeSet<NodeId>,
    pub(super) learners: BTreeSet<NodeId>,
}

impl Config {
    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }

    pub(super) fn members(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.voters.iter().chain(&self.learners).copied()
    }

    /// Returns a copy with `change` applied. A change that does not apply is ignored.
    pub(super) fn with_change(&self, change: MembershipChange) -> Self {
        let mut config = self.clone();
        match change {
            MembershipChange::AddLearner(node) if !config.contains(node) => {
                config.learners.insert(node);
            }
            MembershipChange::Promote(node) if config.learners.remove(&node) => {
                config.voters.insert(node);
            }
            MembershipChange::Remove(node) => {
                config.voters.remove(&node);
                config.learners.remove(&node);
            }
            MembershipChange::AddLearner(_) | MembershipChange::Promote(_) => {}
        }
        config
    }

    pub(super) fn is_majority(&self, count: usize) -> bool {
        count * 2 > self.voters.len()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum EntryPayload {
    Blank,
    Message(u64),
    Members(Config),
}

/// A log entry: term and payload.
pub(super) type Entry = (u64, EntryPayload);

/// The Raft state of one member.
#[derive(Debug, Clone)]
pub(super) struct Replica {
    pub(super) stream: StreamId,
    pub(super) term: u64,
    pub(super) voted_for: Option<NodeId>,
    pub(super) is_leader: bool,
    pub(super) log: Vec<Entry>,
    /// Number of entries that this replica knows to be committed.
    pub(super) committed: usize,
}

impl Replica {
    pub(super) fn empty(stream: StreamId) -> Self {
        Self { stream, term: 0, voted_for: None, is_leader: false, log: Vec::new(), committed: 0 }
    }

    /// Returns the latest configuration in the log, committed or not, and its 1-based index.
    pub(super) fn config(&self) -> (Config, usize) {
        let found =
            self.log.iter().enumerate().rev().find_map(|(index, (_, payload))| match payload {
                EntryPayload::Members(config) => Some((config.clone(), index + 1)),
                EntryPayload::Blank | EntryPayload::Message(_) => None,
            });
        found.unwrap_or_default()
    }

    fn last_log_id(&self) -> (u64, usize) {
        (self.log.last().map_or(0, |(term, _)| *term), self.log.len())
    }

    pub(super) fn common_prefix_len(&self, other: &Self) -> usize {
        self.log.iter().zip(&other.log).take_while(|(left, right)| left == right).count()
    }
}

/// A Raft group, with the global history of commits, votes and leaders used for safety checks.
#[derive(Debug, Clone, Default)]
pub(super) struct Group {
    pub(super) replicas: BTreeMap<NodeId, Replica>,
    pub(super) committed_log: Vec<Entry>,
    /// Maps (voter, voter's stream, term) to the candidate voted for.
    votes: BTreeMap<(NodeId, StreamId, u64), NodeId>,
    leaders: BTreeMap<u64, NodeId>,
}

impl Group {
    pub(super) fn new(replicas: BTreeMap<NodeId, Replica>) -> Self {
        Self { replicas, ..Self::default() }
    }

    /// Returns the reachable leader with the highest term.
    pub(super) fn leader(&self, is_up: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let leaders =
            self.replicas.iter().filter(|(node, replica)| replica.is_leader && is_up(**node));
        leaders.max_by_key(|(_, replica)| replica.term).map(|(node, _)| *node)
    }

    /// Makes `node` campaign. Returns whether it won, or an error on a safety violation.
    pub(super) fn elect(
        &mut self,
        node: NodeId,
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> Result<bool, String> {
        let Some(candidate) = self.replicas.get(&node) else { return Ok(false) };
        let (config, _) = candidate.config();
        if !config.voters.contains(&node) {
            return Ok(false);
        }
        let is_available =
            |voter: &&NodeId| is_reachable(**voter) && self.replicas.contains_key(voter);
        let voters: Vec<NodeId> = config.voters.iter().filter(is_available).copied().collect();
        let terms = voters.iter().filter_map(|voter| Some(self.replicas.get(voter)?.term));
        let (term, last_log_id) = (terms.max().unwrap_or(0) + 1, candidate.last_log_id());
        let mut votes = 0;
        for voter in voters {
            let replica = self.replicas.get_mut(&voter).expect("voter has a replica");
            if replica.last_log_id() > last_log_id {
                continue;
            }
            let vote_key = (voter, replica.stream, term);
            if *self.votes.entry(vote_key).or_insert(node) != node {
                return Err(format!("{voter} voted twice in term {term}"));
            }
            (replica.term, replica.voted_for, replica.is_leader) = (term, Some(node), false);
            votes += 1;
        }
        if !config.is_majority(votes) {
            return Ok(false);
        }
        if *self.leaders.entry(term).or_insert(node) != node {
            return Err(format!("two leaders in term {term}"));
        }
        let leader = self.replicas.get_mut(&node).expect("candidate has a replica");
        leader.is_leader = true;
        leader.log.push((term, EntryPayload::Blank));
        self.replicate(node, is_reachable)?;
        Ok(true)
    }

    /// Appends an entry on the leader and replicates it. Returns whether the entry was committed.
    pub(super) fn append(
        &mut self,
        node: NodeId,
        payload: EntryPayload,
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> Result<bool, String> {
        let Some(leader) = self.replicas.get_mut(&node).filter(|replica| replica.is_leader) else {
            return Ok(false);
        };
        leader.log.push((leader.term, payload));
        let end = leader.log.len();
        self.replicate(node, is_reachable)?;
        Ok(self
            .replicas
            .get(&node)
            .is_some_and(|leader| leader.is_leader && leader.committed >= end))
    }

    /// Copies the leader's log to the reachable members and commits it if a majority has it.
    pub(super) fn replicate(
        &mut self,
        node: NodeId,
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> Result<(), String> {
        let Some(leader) = self.replicas.get(&node).filter(|replica| replica.is_leader).cloned()
        else {
            return Ok(());
        };
        let (config, _) = leader.config();
        let mut acks = 0;
        for member in config.members().filter(|member| *member != node) {
            let Some(replica) = self.replicas.get_mut(&member).filter(|_| is_reachable(member))
            else {
                continue;
            };
            if replica.term > leader.term {
                self.replicas.get_mut(&node).expect("leader has a replica").is_leader = false;
                return Ok(());
            }
            if replica.common_prefix_len(&leader) < replica.committed {
                return Err(format!(
                    "{member} has committed entries that are missing on leader {node}"
                ));
            }
            (replica.term, replica.is_leader) = (leader.term, false);
            replica.log.clone_from(&leader.log);
            replica.committed = replica.committed.max(leader.committed);
            acks += usize::from(config.voters.contains(&member));
        }
        acks += usize::from(config.voters.contains(&node));
        let is_current_term = leader.log.last().is_some_and(|(term, _)| *term == leader.term);
        if config.is_majority(acks) && is_current_term {
            self.commit(node, leader.log)?;
        }
        Ok(())
    }

    fn commit(&mut self, node: NodeId, log: Vec<Entry>) -> Result<(), String> {
        let common_len =
            self.committed_log.iter().zip(&log).take_while(|(left, right)| left == right).count();
        if common_len < self.committed_log.len() {
            let lost = &self.committed_log[common_len];
            return Err(format!("committed entry {lost:?} is missing on leader {node}"));
        }
        self.committed_log = log;
        let end = self.committed_log.len();
        let leader = self.replicas.get_mut(&node).expect("leader has a replica");
        leader.committed = end;
        let (config, _) = leader.config();
        // A leader steps down once its own removal is committed.
        if !config.voters.contains(&node) {
            leader.is_leader = false;
        }
        Ok(())
    }
}
