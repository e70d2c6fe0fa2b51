//! Simulated metadata group: a single log that has a leader whenever a majority is connected, and
//! that each node applies at its own pace.
//!
//! Only consensus is simulated. Applying commands, expiring leases and proposing use the production
//! code.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::metadata_store::MetadataStore;
use model::id::{NodeId, Seq};
use raft::api::CommittedEntry;

use super::node::Node;
use super::world::World;
use crate::quorum_queue::rng::Rng;

/// Interval between election and commit checks.
const TICK_INTERVAL: Duration = Duration::from_millis(25);

/// Log and leadership state of the metadata group.
pub(super) struct MetadataGroup {
    pub(super) log: Vec<CommittedEntry>,
    pub(super) term: u64,
    pub(super) leader: Option<NodeId>,
    /// Proposals that the leader has accepted but not committed.
    pending: Vec<Bytes>,
    /// Ticks since the group last had a leader with a majority.
    leaderless_ticks: u64,
    election_timeout_ticks: u64,
    rng: Rng,
    /// A metadata store with every committed entry applied.
    pub(super) reference: Arc<MetadataStore>,
}

impl MetadataGroup {
    pub(super) fn new(rng: Rng, reference: Arc<MetadataStore>) -> Self {
        Self {
            log: Vec::new(),
            term: 0,
            leader: None,
            pending: Vec::new(),
            leaderless_ticks: 0,
            election_timeout_ticks: 0,
            rng,
            reference,
        }
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    fn commit(&mut self, payload: Bytes) {
        let index = self.log.len() as u64 + 1;
        let entry = CommittedEntry { index, term: self.term, position: Seq(index), payload };
        self.reference
            .apply_committed(std::slice::from_ref(&entry))
            .expect("committed entry is valid");
        self.log.push(entry);
    }
}

impl World {
    /// Commits the initial entry, without a leader.
    pub(super) fn bootstrap(&self, payload: Bytes) {
        self.group.lock().commit(payload);
    }

    /// Forwards a proposal to the presumed leader. Returns whether the leader acknowledged it.
    pub(super) async fn propose(&self, from: NodeId, leader: NodeId, proposal: Bytes) -> bool {
        tokio::time::sleep(self.delay(from, leader)).await;
        if !self.is_open(from, leader) || !self.accept_proposal(leader, proposal) {
            return false;
        }
        tokio::time::sleep(self.delay(leader, from)).await;
        // If the reply is lost, the proposer cannot tell that the proposal was accepted.
        self.is_open(leader, from)
    }

    /// Accepts a proposal if `leader` is the current leader and is running.
    pub(super) fn accept_proposal(&self, leader: NodeId, proposal: Bytes) -> bool {
        let mut group = self.group.lock();
        if group.leader != Some(leader) || !self.is_running(leader) {
            return false;
        }
        group.pending.push(proposal);
        drop(group);
        self.commit_pending();
        true
    }

    /// Returns whether the node is up and not paused.
    fn is_running(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|node| !node.process.is_paused())
    }

    /// Returns whether a voter can reach a majority, counting itself.
    fn has_majority(&self, node: NodeId) -> bool {
        let voters = self.voters_and_learners().0;
        let reached = voters.iter().copied().filter(|other| {
            *other == node
                || self.is_running(*other)
                    && self.is_open(node, *other)
                    && self.is_open(*other, node)
        });
        self.is_running(node) && reached.count() > voters.len() / 2
    }

    /// Commits the pending proposals if the leader has a majority.
    fn commit_pending(&self) {
        let before = {
            let mut group = self.group.lock();
            if !group.leader.is_some_and(|leader| self.has_majority(leader)) {
                return;
            }
            let pending = std::mem::take(&mut group.pending);
            if pending.is_empty() {
                return;
            }
            let before = group.log.len();
            for payload in pending {
                group.commit(payload);
                let state = group.reference.state();
                self.on_register(&state);
            }
            before
        };
        self.trace(20, &[before as u64, self.group.lock().log.len() as u64]);
        self.notify_changed();
    }

    /// Elects leaders and commits proposals until the run ends.
    pub(super) async fn run_elections(self: Arc<Self>) {
        loop {
            tokio::time::sleep(TICK_INTERVAL).await;
            self.elect();
            self.commit_pending();
        }
    }

    fn elect(self: &Arc<Self>) {
        let elected = {
            let mut group = self.group.lock();
            if group.leader.is_some_and(|leader| self.has_majority(leader)) {
                group.leaderless_ticks = 0;
                return;
            }
            if group.leaderless_ticks == 0 {
                group.election_timeout_ticks = group.rng.between(2, 40);
            }
            group.leaderless_ticks += 1;
            if group.leaderless_ticks < group.election_timeout_ticks {
                return;
            }
            let candidates = self.voters_and_learners().0;
            let candidates: Vec<NodeId> =
                candidates.into_iter().filter(|node| self.has_majority(*node)).collect();
            let Some(leader) = group.rng.pick(&candidates).copied() else { return };
            group.leaderless_ticks = 0;
            group.term += 1;
            group.leader = Some(leader);
            // A prefix of the old leader's uncommitted entries survives in the new leader's log.
            let pending = std::mem::take(&mut group.pending);
            let kept = group.rng.below(pending.len() as u64 + 1) as usize;
            for payload in pending.into_iter().take(kept) {
                group.commit(payload);
                let state = group.reference.state();
                self.on_register(&state);
            }
            (leader, group.term)
        };
        let (leader, term) = elected;
        self.trace(21, &[leader.0, term]);
        self.log(|| format!("node {leader} leads the metadata group in term {term}"));
        if let Some(node) = self.node(leader) {
            // A new leader has all committed entries.
            node.apply_all(self);
        }
        self.notify_changed();
    }

    /// Delivers leader changes and committed entries to a node until it crashes.
    pub(super) async fn run_follower(self: Arc<Self>, node: Arc<Node>) {
        let mut changed = self.changed.subscribe();
        let mut last_leader = (0, None);
        loop {
            let (leader, term, length) = {
                let group = self.group.lock();
                (group.leader, group.term, group.log.len() as u64)
            };
            if node.process.is_dead() {
                return;
            }
            let local = node.local.node;
            let is_connected = !node.process.is_paused()
                && leader.is_some_and(|leader| {
                    leader == local || self.is_running(leader) && self.is_open(leader, local)
                });
            if is_connected && last_leader != (term, leader) {
                last_leader = (term, leader);
                node.on_leader_changed(term, leader);
            }
            if is_connected && node.applied() < length {
                tokio::time::sleep(self.delay(local, local)).await;
                if node.process.is_dead() || node.process.is_paused() {
                    continue;
                }
                node.apply_up_to(&self, length);
                continue;
            }
            if changed.changed().await.is_err() {
                return;
            }
        }
    }
}
