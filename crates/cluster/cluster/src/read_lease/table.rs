//! The state of the read leases on one node, and their messages. Times are readings of that node's
//! lease clock.

use std::collections::BTreeMap;

use model::id::NodeId;
use model::time::Millis;
use serde::{Deserialize, Serialize};

/// How long the leader assumes that a lease is in use. After a node fails, changes wait this long.
pub(super) const LEASE: Millis = Millis(3_000);
/// How long the holder uses a lease. The difference allows for clocks that run at different rates.
const USABLE_LEASE: Millis = Millis(LEASE.0 / 10 * 9);

/// A request for a [`Grant`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Renewal {
    pub(super) applied: u64,
    /// If `false`, the sender has given up any earlier lease.
    pub(super) wants_lease: bool,
}

/// The leader's response to a [`Renewal`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Grant {
    /// Includes every change that was committed before the renewal was sent.
    pub(super) read_index: u64,
    /// The index that each member has applied, or `None` if it holds no lease.
    pub(super) members: Vec<(NodeId, Option<u64>)>,
}

/// A log entry whose request waits for propagation.
#[derive(Debug, Clone, Copy)]
pub struct Change {
    pub index: u64,
    pub(super) applied_at: Millis,
}

#[derive(Debug)]
pub(crate) struct Table {
    local_id: NodeId,
    /// Voters and learners.
    members: Vec<NodeId>,
    /// The term and its leader, if known.
    leader: Option<(u64, NodeId)>,
    /// The last term in which this node was the leader.
    pub(super) led_term: Option<u64>,
    pub(super) applied: u64,
    pub(super) last_change: Change,
    pub(crate) valid_until: Millis,
    /// Whether the last grant was applied in time. Changes wait for the holders of leases, so a
    /// node that lags does not ask for one.
    keeps_up: bool,
    is_stopped: bool,
    /// For each other node, an index that it applies before it next counts as current.
    propagated: BTreeMap<NodeId, u64>,
    /// The index that each other node has itself reported as applied.
    reported: BTreeMap<NodeId, u64>,
    /// The members that held no lease at the last grant. They may not report what they apply.
    pub(super) absent_members: usize,
    /// When that number last grew.
    pub(super) lease_lost_at: Option<Millis>,
    /// On the leader: the end of each lease that was requested in this term.
    granted_until: BTreeMap<NodeId, Millis>,
    /// On the leader: the end of the leases that earlier leaders may have granted.
    inherited_until: Millis,
}

impl Table {
    pub(super) fn new(local_id: NodeId, applied: u64, now: Millis) -> Self {
        Self {
            local_id,
            members: Vec::new(),
            leader: None,
            led_term: None,
            applied,
            last_change: Change { index: applied, applied_at: now },
            valid_until: Millis(0),
            keeps_up: false,
            is_stopped: false,
            propagated: BTreeMap::new(),
            reported: BTreeMap::new(),
            absent_members: 0,
            lease_lost_at: None,
            granted_until: BTreeMap::new(),
            inherited_until: Millis(0),
        }
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        self.leader.map(|(_, leader)| leader)
    }

    pub(super) fn other_members(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().copied().filter(|node| *node != self.local_id)
    }

    /// A leader is announced only once it has applied all earlier entries.
    pub(crate) fn on_leader_changed(&mut self, term: u64, leader: Option<NodeId>, now: Millis) {
        if leader == Some(self.local_id) {
            self.led_term = Some(term);
        }
        let leader = leader.map(|leader| (term, leader));
        if std::mem::replace(&mut self.leader, leader) != leader {
            self.granted_until.clear();
            self.inherited_until = now + LEASE;
        }
        self.update_sole_lease(now);
    }

    pub(crate) fn on_members_changed(&mut self, members: Vec<NodeId>, now: Millis) {
        self.propagated.retain(|node, _| members.contains(node));
        self.reported.retain(|node, _| members.contains(node));
        self.members = members;
        self.update_sole_lease(now);
    }

    /// The lease of the only member does not end, because no other node can change the metadata.
    fn update_sole_lease(&mut self, now: Millis) {
        if self.members != [self.local_id] {
            if self.has_sole_lease() {
                self.valid_until = now + LEASE;
                self.granted_until.insert(self.local_id, self.valid_until);
            }
        } else if self.leader() == Some(self.local_id) {
            (self.valid_until, self.keeps_up) = (Millis(u64::MAX), true);
        }
    }

    fn has_sole_lease(&self) -> bool {
        self.valid_until == Millis(u64::MAX)
    }

    /// Call before the change is visible, so that every request that sees it also waits for it.
    pub(crate) fn on_change(&mut self, index: u64, now: Millis) {
        self.last_change = Change { index, applied_at: now };
    }

    /// Records that the state at `index` is visible on `node`.
    pub(crate) fn on_applied(&mut self, node: NodeId, index: u64) {
        if node == self.local_id {
            self.applied = index.max(self.applied);
        } else {
            raise(&mut self.propagated, node, index);
            raise(&mut self.reported, node, index);
        }
    }

    /// The other nodes, with or without a lease, that have not reported `index` as applied.
    pub(super) fn behind(&self, index: u64) -> impl Iterator<Item = NodeId> {
        self.other_members().filter(move |node| self.reported.get(node) < Some(&index))
    }

    pub(super) fn is_propagated(&self, index: u64) -> bool {
        self.other_members().all(|node| self.propagated.get(&node) >= Some(&index))
    }

    pub(super) fn needs_renewals(&self) -> bool {
        self.leader.is_some() && !self.has_sole_lease() && !self.is_stopped
    }

    /// Returns the next request and its recipient.
    pub(super) fn renewal(&mut self) -> Option<(NodeId, Renewal)> {
        let wants_lease = self.keeps_up && !self.is_stopped;
        if !wants_lease {
            self.valid_until = Millis(0);
        }
        Some((self.leader()?, Renewal { applied: self.applied, wants_lease }))
    }

    /// Records that the read index for `renewal` is applied. Returns whether the lease was extended.
    pub(super) fn on_caught_up(&mut self, renewal: Renewal, sent_at: Millis, now: Millis) -> bool {
        let until = sent_at + USABLE_LEASE;
        self.keeps_up = now < until || self.has_sole_lease();
        let is_extended = renewal.wants_lease && self.keeps_up && !self.is_stopped;
        if is_extended {
            self.valid_until = until.max(self.valid_until);
        }
        is_extended
    }

    /// Records that this node was in every majority at `checked_at`, and had applied all changes in
    /// its log that may have completed. Later ones wait for it; see [`Self::assume_lease`].
    pub(super) fn on_log_checked(&mut self, checked_at: Millis) {
        if !self.is_stopped {
            self.keeps_up = true;
            self.valid_until = self.valid_until.max(checked_at + USABLE_LEASE);
        }
    }

    /// On the leader: counts `node` as a holder, because it can extend its lease without a grant.
    pub(super) fn assume_lease(&mut self, node: NodeId, now: Millis) {
        self.granted_until.insert(node, now + LEASE);
    }

    /// Ends the renewals. Returns whether the leader must be told.
    pub(super) fn stop(&mut self) -> bool {
        self.is_stopped = true;
        !self.has_sole_lease() && self.valid_until > Millis(0)
    }

    pub(super) fn on_grant(&mut self, grant: &Grant, now: Millis) {
        let absent = grant.members.iter().filter(|(_, applied)| applied.is_none()).count();
        if std::mem::replace(&mut self.absent_members, absent) < absent {
            self.lease_lost_at = Some(now);
        }
        for &(node, applied) in &grant.members {
            if node != self.local_id {
                // A node without a lease must apply at least this read index to obtain one.
                raise(&mut self.propagated, node, applied.unwrap_or(grant.read_index));
            }
        }
    }

    /// On the leader: records a renewal and returns the term. This precedes the choice of its read
    /// index, so that no grant with a higher index can report the sender as having no lease.
    pub(super) fn accept(&mut self, from: NodeId, renewal: Renewal, now: Millis) -> Option<u64> {
        let (term, leader) = self.leader?;
        if leader != self.local_id || !self.members.contains(&from) {
            return None;
        }
        self.on_applied(from, renewal.applied);
        self.granted_until.insert(from, if renewal.wants_lease { now + LEASE } else { Millis(0) });
        Some(term)
    }

    /// On the leader: answers a renewal that was accepted in `term`, once a majority has confirmed
    /// `read_index`.
    pub(super) fn grant(&self, term: u64, read_index: u64, now: Millis) -> Option<Grant> {
        let member = |&node: &NodeId| {
            let holds_lease = now < *self.granted_until.get(&node).unwrap_or(&self.inherited_until);
            let applied = if node == self.local_id {
                self.applied
            } else {
                self.propagated.get(&node).copied().unwrap_or(0)
            };
            (node, holds_lease.then_some(applied))
        };
        let members = self.members.iter().map(member).collect();
        (self.leader == Some((term, self.local_id))).then_some(Grant { read_index, members })
    }
}

fn raise(indexes: &mut BTreeMap<NodeId, u64>, node: NodeId, index: u64) {
    let known = indexes.entry(node).or_default();
    *known = index.max(*known);
}
