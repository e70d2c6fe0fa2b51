//! The hibernation state of a group.
//!
//! ```text
//!               use          openraft started        idle              stopped, synced
//!  Hibernating ────▶ Waking ───────────────▶ Awake ─────▶ Suspending ──────────────▶ Hibernating
//!                                              ▲              │ new activity
//!                                              └──────────────┘
//! ```
//!
//! Work that arrives while a group is not awake is held back: proposals in this module, append
//! sessions in `crate::inbox`, and everything else in `Group::wake`.
//!
//! A hibernating leader resumes its term without an election if its vote is unchanged. This is safe
//! because it is the same process and its log was fully synced. Proposals are passed to openraft
//! once a majority has acknowledged the resumed leader.
//!
//! A sole member that commits early needs no consensus, so it handles proposals without waking.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use model::id::NodeId;
use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::api::CommittedEntry;
use crate::bootstrap;
use crate::group::Group;
use crate::host::{GroupError, NotLeader};
use crate::inbox::Raft;
use crate::maintenance::MaintenanceEvent;
use crate::session::AppendSessions;
use crate::status::MemberStatus;
use crate::supervisor::plan::is_majority;
use crate::types::{LogId, StoredMembership, Types, is_joint};

pub mod policy;
pub(crate) mod task;
mod transition;

/// Tracks whether a group has a running openraft instance. Groups start out hibernating.
pub(crate) struct HibernationState {
    phase: Mutex<Phase>,
}

enum Phase {
    Hibernating(MembershipSummary),
    Waking(Transition, MembershipSummary),
    Awake(Arc<RaftInstance>, Option<ProposalGate>),
    Suspending(Transition, Arc<RaftInstance>),
    /// Permanently stopped, with the reason and the last known membership.
    Stopped(String, MembershipSummary),
}

/// Work waiting for a wake-up or suspension to finish.
#[derive(Default)]
struct Transition {
    wake_requested: bool,
    waiters: Vec<oneshot::Sender<()>>,
    proposals: Vec<Bytes>,
    /// The leader that caused this wake-up has since hibernated.
    leader_hibernated: bool,
    /// Set while only proposals wait for this wake-up. Dropping it ends the wait for a permit, so
    /// that votes, appends and stops are never throttled.
    throttle: Option<oneshot::Sender<Infallible>>,
}

/// Holds back the proposals of a resumed leader until a majority has acknowledged it.
struct ProposalGate {
    proposals: Vec<Bytes>,
}

/// Membership and replication progress, retained during hibernation.
#[derive(Debug, Clone, Default)]
pub(crate) struct MembershipSummary {
    /// The latest membership, committed or not.
    pub(crate) membership: Arc<StoredMembership>,
    /// Whether `membership` is not known to be committed.
    pub(crate) is_changing: bool,
    /// Match index of each member; empty unless this node is the leader.
    pub(crate) matched: Vec<(NodeId, Option<u64>)>,
}

/// The running openraft instance of an awake group.
pub(crate) struct RaftInstance {
    pub(crate) raft: Raft,
    pub(crate) sessions: Arc<AppendSessions>,
    /// Distinguishes successive instances of a group.
    pub(crate) id: u64,
    /// The index of the last entry when the instance started.
    pub(crate) first_index: u64,
    /// Whether it started as the leader, with a no-op entry after `first_index`.
    pub(crate) is_resumed: bool,
    /// Time of the last use, as returned by [`Group::now_millis`].
    last_used: AtomicU64,
    /// Closes when openraft drops the state machine adapter.
    adapter_dropped: Mutex<Option<oneshot::Receiver<Infallible>>>,
}

impl HibernationState {
    pub(crate) fn new(summary: MembershipSummary) -> Self {
        Self { phase: Mutex::new(Phase::Hibernating(summary)) }
    }
}

impl RaftInstance {
    fn with_metrics<T>(&self, read: impl FnOnce(&RaftMetrics<Types>) -> T) -> T {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        read(&metrics)
    }

    fn touch(&self, now: u64) {
        self.last_used.store(now, Ordering::Relaxed);
    }

    pub(crate) fn last_used(&self) -> u64 {
        self.last_used.load(Ordering::Relaxed)
    }

    /// Captures the state to retain during hibernation.
    fn summary(&self, group: &Group) -> MembershipSummary {
        self.with_metrics(|metrics| {
            let membership = Arc::clone(&metrics.membership_config);
            let replication = metrics.replication.iter().flatten();
            let matched = replication
                .map(|(node, matched)| (NodeId(*node), matched.map(|id| id.index)))
                .collect();
            let is_changing = metrics.membership_config != metrics.committed_membership_config
                || is_joint(&metrics.membership_config);
            let is_leader = group.state_machine.leader_term().is_some();
            let matched = if is_leader { matched } else { Vec::new() };
            MembershipSummary { membership, is_changing, matched }
        })
    }
}

/// Returns the voter sets of a membership. A quorum needs a majority of each.
pub(crate) fn voter_sets(membership: &StoredMembership) -> Vec<BTreeSet<NodeId>> {
    let sets = membership.membership().get_joint_config();
    sets.iter().map(|set| set.iter().copied().map(NodeId).collect()).collect()
}

fn member_statuses(summary: &MembershipSummary) -> Vec<MemberStatus> {
    let membership = summary.membership.membership();
    let matched = |node| summary.matched.iter().find(|(peer, _)| *peer == node)?.1;
    let member = |(node, ()): (&u64, &())| MemberStatus {
        node: NodeId(*node),
        is_voter: membership.get_joint_config().iter().all(|set| set.contains(node)),
        matched: matched(NodeId(*node)),
    };
    membership.nodes().map(member).collect()
}

/// Group status that is available whether or not the group is awake.
pub(crate) struct GroupView {
    pub(crate) is_hibernating: bool,
    pub(crate) members: Vec<MemberStatus>,
    pub(crate) is_changing: bool,
    pub(crate) committed: Option<LogId>,
    pub(crate) applied: Option<LogId>,
}

impl Group {
    /// The ID of the last applied entry.
    pub(crate) fn applied(&self) -> Option<LogId> {
        self.applied_state.lock().applied
    }

    /// Returns the status without waking the group.
    pub(crate) fn view(&self) -> GroupView {
        let applied = self.applied();
        let phase = self.hibernation.phase.lock();
        let view = |is_hibernating, summary: &MembershipSummary, committed| {
            let members = member_statuses(summary);
            let is_changing = summary.is_changing;
            GroupView { is_hibernating, members, is_changing, committed, applied }
        };
        match &*phase {
            Phase::Hibernating(summary) => view(true, summary, applied),
            Phase::Waking(_, summary) | Phase::Stopped(_, summary) => view(false, summary, applied),
            Phase::Awake(instance, _) | Phase::Suspending(_, instance) => {
                let committed = instance.with_metrics(|metrics| metrics.local_committed);
                view(false, &instance.summary(self), committed)
            }
        }
    }

    /// The latest membership, committed or not.
    pub(crate) fn membership(&self) -> Arc<StoredMembership> {
        match &*self.hibernation.phase.lock() {
            Phase::Hibernating(summary)
            | Phase::Waking(_, summary)
            | Phase::Stopped(_, summary) => Arc::clone(&summary.membership),
            Phase::Awake(instance, _) | Phase::Suspending(_, instance) => {
                instance.with_metrics(|metrics| Arc::clone(&metrics.membership_config))
            }
        }
    }

    /// Returns the openraft instance, if there is one, without waking the group.
    pub(crate) fn instance(&self) -> Option<Arc<RaftInstance>> {
        match &*self.hibernation.phase.lock() {
            Phase::Awake(instance, _) | Phase::Suspending(_, instance) => {
                Some(Arc::clone(instance))
            }
            Phase::Hibernating(_) | Phase::Waking(..) | Phase::Stopped(..) => None,
        }
    }

    /// Returns the instance with this ID if it is still running and not being suspended.
    pub(crate) fn instance_with_id(&self, id: u64) -> Option<Arc<RaftInstance>> {
        match &*self.hibernation.phase.lock() {
            Phase::Awake(instance, _) => (instance.id == id).then(|| Arc::clone(instance)),
            _ => None,
        }
    }

    /// Returns whether a hibernating or suspending leader must wake to send `node` missing entries
    /// or the commit index. `applied` is the last entry that `node` has applied.
    pub(crate) fn needs_catch_up(&self, node: NodeId, applied: Option<LogId>) -> bool {
        let last = self.log.last();
        if bootstrap::is_initial_log(last) {
            // Every replica already has the bootstrap entry.
            return false;
        }
        let last = last.map(|id| id.index);
        let is_behind = |summary: &MembershipSummary| {
            // A removed member is not replicated to, so waking would not help.
            let mut members = summary.membership.membership().nodes();
            let is_matched =
                |(peer, matched): &(NodeId, Option<u64>)| *peer != node || *matched >= last;
            members.any(|(member, ())| *member == node.0)
                && (applied.map(|id| id.index) < last || !summary.matched.iter().all(is_matched))
        };
        match &*self.hibernation.phase.lock() {
            Phase::Hibernating(summary) => is_behind(summary),
            // Only connected followers were sent the final commit index, and `node` may have missed
            // it.
            Phase::Suspending(_, instance) => is_behind(&instance.summary(self)),
            Phase::Waking(..) | Phase::Awake(..) | Phase::Stopped(..) => false,
        }
    }

    /// Wakes the group. It stays awake while the returned handle is held.
    pub(crate) async fn wake(self: &Arc<Self>) -> Result<Arc<RaftInstance>, GroupError> {
        loop {
            let finished = {
                let mut phase = self.hibernation.phase.lock();
                match &mut *phase {
                    Phase::Awake(instance, _) => {
                        instance.touch(self.now_millis());
                        return Ok(Arc::clone(instance));
                    }
                    Phase::Stopped(error, _) => return Err(GroupError::Refused(error.clone())),
                    Phase::Hibernating(_) => self.start_waking(&mut phase, Transition::default()),
                    Phase::Waking(..) | Phase::Suspending(..) => {}
                }
                let (Phase::Waking(transition, _) | Phase::Suspending(transition, _)) = &mut *phase
                else {
                    continue;
                };
                (transition.wake_requested, transition.throttle) = (true, None);
                let (sender, finished) = oneshot::channel();
                transition.waiters.push(sender);
                finished
            };
            // The transition has finished even if the sender was dropped.
            drop(finished.await);
        }
    }

    /// Proposes an entry. A hibernating leader buffers the proposal and wakes.
    pub(crate) fn propose(self: &Arc<Self>, payload: Bytes) -> Result<(), NotLeader> {
        let mut phase = self.hibernation.phase.lock();
        self.state_machine.leader_term().ok_or(NotLeader)?;
        match &mut *phase {
            Phase::Awake(instance, None) => {
                instance.touch(self.now_millis());
                self.submit_proposal(instance, payload)
            }
            Phase::Awake(_, Some(gate)) => {
                gate.proposals.push(payload);
                Ok(())
            }
            Phase::Hibernating(_) if self.commit_without_waking(&payload) => Ok(()),
            Phase::Hibernating(_) => {
                let transition = Transition { proposals: vec![payload], ..Transition::default() };
                self.start_waking(&mut phase, transition);
                Ok(())
            }
            Phase::Waking(transition, _) | Phase::Suspending(transition, _) => {
                transition.proposals.push(payload);
                Ok(())
            }
            Phase::Stopped(..) => Err(NotLeader),
        }
    }

    /// Commits and applies a proposal if early commit is enabled. The caller must hold the phase
    /// lock of the hibernating group.
    fn commit_without_waking(&self, payload: &Bytes) -> bool {
        let Some(term) = self.state_machine.leader_term() else { return false };
        let Some((id, position)) = self.log.commit_early(term, payload) else { return false };
        let entry = CommittedEntry { index: id.index, term, position, payload: payload.clone() };
        self.state_machine.on_committed(vec![entry]);
        self.applied_state.lock().applied = Some(id);
        if self.log.on_applied(id.index)
            && let Some(host) = self.host.upgrade()
        {
            host.events.send(MaintenanceEvent::SnapshotDue(self.id)).ok();
        }
        true
    }

    /// Runs the callback, which passes an append to the inbox, with the openraft instance if the
    /// group is awake. Wakes a hibernating group if the append opens a session.
    pub(crate) fn deliver_append(self: &Arc<Self>, deliver: impl FnOnce(Option<&Raft>)) {
        let mut phase = self.hibernation.phase.lock();
        match &mut *phase {
            Phase::Awake(instance, _) => {
                instance.touch(self.now_millis());
                deliver(Some(&instance.raft));
            }
            Phase::Hibernating(_) => {
                deliver(None);
                if self.inbox.has_pending() {
                    self.start_waking(&mut phase, Transition::default());
                }
            }
            Phase::Waking(transition, _) => {
                (transition.leader_hibernated, transition.throttle) = (false, None);
                deliver(None);
            }
            Phase::Suspending(..) => deliver(None),
            Phase::Stopped(..) => {}
        }
    }

    /// Makes a hibernating leader step down, without waking, if it has lost its majority. Returns
    /// whether the group is hibernating.
    pub(crate) fn check_quorum_if_hibernating(&self, is_up: impl Fn(NodeId) -> bool) -> bool {
        // Hold the lock to prevent a concurrent wake-up.
        let phase = self.hibernation.phase.lock();
        let Phase::Hibernating(summary) = &*phase else { return false };
        if self.state_machine.elected_term().is_some()
            && !is_majority(&voter_sets(&summary.membership), is_up)
        {
            self.state_machine.step_down();
        }
        true
    }

    /// Lets a follower hibernate without waiting for the idle timeout, because its leader has.
    pub(crate) fn mark_idle(&self) {
        match &mut *self.hibernation.phase.lock() {
            Phase::Awake(instance, _) | Phase::Suspending(_, instance) => instance.touch(0),
            Phase::Waking(transition, _) => transition.leader_hibernated = true,
            Phase::Hibernating(_) | Phase::Stopped(..) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Membership;

    #[test]
    fn member_is_not_reported_as_voter_during_its_promotion() {
        let joint = Membership::new_with_defaults(vec![[1, 2].into(), [1, 2, 3].into()], []);
        let membership = Arc::new(StoredMembership::new(None, joint));
        let members =
            member_statuses(&MembershipSummary { membership, ..MembershipSummary::default() });
        assert!(members.iter().map(|member| member.is_voter).eq([true, true, false]));
    }
}
