//! Computes the next step from the desired and observed state.
//!
//! ```text
//!  preconditions     nodes known → leader → not in maintenance → no change in progress
//!  first that fits   replace a member that lost its data
//!                    remove a member of a forgotten node, if auto_remove is on
//!                    relocate a member whose node has been down for replace_after
//!                    add a member whose node was down at declaration
//!                    promote a learner that has caught up
//!                    add a member if the group is below its target size
//! ```
//!
//! Removals come first: growing while lost members still count can leave the group with an even
//! size or unable to commit.

use model::id::NodeId;
use model::time::Millis;

use crate::blocker::Blocker;
use crate::desired::{DesiredState, SafetyLimits};
use crate::observed::{Leadership, Member, Node, ObservedState, ReplicaData};
use crate::placement;
use crate::step::{Action, Step, StepReason};

/// The next step for a queue, and the reasons other steps were skipped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Number of members, including learners.
    pub size: u64,
    pub voters: u64,
    /// The minimum group size, or 0 if unset.
    pub target: u64,
    pub step: Option<Step>,
    /// If this is empty and there is no step, the queue needs no change.
    pub blockers: Vec<Blocker>,
}

impl Plan {
    /// Whether the queue needs no attention until the next external event.
    pub fn is_idle(&self) -> bool {
        self.step.is_none() && !self.blockers.iter().any(Blocker::is_transient)
    }

    /// Whether growth is waiting for a follower's replication progress. A hibernating leader does
    /// not track progress, so the driver must wake the group.
    pub fn awaits_progress(&self) -> bool {
        self.blockers.iter().any(|reason| matches!(reason, Blocker::MemberLags { .. }))
    }

    /// Whether the step places a member on another node, so that it must be planned again with
    /// [`ObservedState::disk_headroom`].
    pub fn needs_space(&self) -> bool {
        let action = self.step.as_ref().map(|step| &step.action);
        matches!(action, Some(Action::Add { .. } | Action::Relocate { .. }))
    }

    /// Whether there are fewer voters than the target size.
    pub fn is_below_target(&self) -> bool {
        self.voters < self.target
    }
}

/// Plans the next membership change for a queue.
pub fn plan(desired: &DesiredState, observed: &ObservedState) -> Plan {
    let mut planner = Planner { desired, observed, blockers: Vec::new() };
    let step = match planner.check_preconditions() {
        Ok(()) => planner.next_step(),
        Err(blocker) => {
            planner.blockers.push(blocker);
            None
        }
    };
    Plan {
        size: observed.size(),
        voters: observed.members.iter().filter(|member| member.is_voter).count() as u64,
        target: desired.target.effective(),
        step,
        blockers: planner.blockers,
    }
}

struct Planner<'p> {
    desired: &'p DesiredState,
    observed: &'p ObservedState,
    blockers: Vec<Blocker>,
}

impl<'p> Planner<'p> {
    fn check_preconditions(&self) -> Result<(), Blocker> {
        let Self { desired, observed, .. } = self;
        if !desired.enabled {
            return Err(Blocker::Disabled);
        }
        if observed.nodes.is_empty() {
            return Err(Blocker::NodesUnknown);
        }
        match observed.leadership {
            Leadership::Local => {}
            Leadership::NotLeader(leader) => {
                let leader = leader.map(|leader| observed.label(leader));
                return Err(Blocker::NotLeader { leader });
            }
            Leadership::Unconfirmed => return Err(Blocker::Unconfirmed),
        }
        let local = observed.node(observed.local_id);
        if local.is_some_and(|local| local.is_drained) {
            return Err(Blocker::Maintenance { node: observed.label(observed.local_id) });
        }
        if desired.limits.is_none() {
            return Ok(());
        }
        if local.is_none() {
            return Err(Blocker::NotInCluster);
        }
        if observed.is_changing {
            return Err(Blocker::Changing);
        }
        Ok(())
    }

    fn next_step(&mut self) -> Option<Step> {
        if let Some(step) = self.plan_replace().or_else(|| self.plan_remove()) {
            return Some(step);
        }
        if let Some(step) = self.plan_relocate() {
            return Some(step);
        }
        // Do not add members while a removal or replacement is outstanding.
        let observed = self.observed;
        let removal_pending = self.desired.auto_remove && self.forgotten().next().is_some();
        let lost = observed.members.iter().any(|member| member.data != ReplicaData::Intact);
        if removal_pending || lost {
            return None;
        }
        self.plan_unstarted().or_else(|| self.plan_promote()).or_else(|| self.plan_grow())
    }

    /// Members whose node has left the cluster, including after being wiped.
    fn forgotten(&self) -> impl Iterator<Item = &'p Member> + use<'p> {
        let observed = self.observed;
        observed.members.iter().filter(move |member| observed.node(member.host()).is_none())
    }

    /// Nodes that can take a new member of the queue.
    fn candidates(&self) -> impl Iterator<Item = &'p Node> + use<'p> {
        let observed = self.observed;
        observed.nodes.iter().filter(move |node| {
            let is_eligible = node.is_up && !node.is_drained && node.hosts_queues;
            is_eligible && observed.member(node.id).is_none()
        })
    }

    fn no_space(&self, node: &Node) -> Blocker {
        let observed = self.observed;
        Blocker::NoSpace { node: observed.label(node.id), bytes: observed.transfer_bytes }
    }

    /// Replaces a member that lost its data and whose node is still in the cluster.
    fn plan_replace(&mut self) -> Option<Step> {
        let observed = self.observed;
        for member in &observed.members {
            let ReplicaData::Lost { replacement } = member.data else { continue };
            let Some(node) = observed.node(replacement) else { continue };
            match self.replacement_step(member, node) {
                Ok(step) => return Some(step),
                Err(blocker) => self.blockers.push(blocker),
            }
        }
        None
    }

    fn replacement_step(&self, member: &Member, node: &Node) -> Result<Step, Blocker> {
        let observed = self.observed;
        let lost = observed.label(member.node);
        self.check_removable(member)?;
        let remove = |reason| Step { action: Action::Remove { node: lost.clone() }, reason };
        if node.id != member.node && observed.member(node.id).is_some() {
            return Ok(remove(StepReason::Superseded));
        }
        if !node.hosts_queues {
            return Ok(remove(StepReason::BecameWitness));
        }
        self.check_node_ready(node)?;
        self.check_can_copy()?;
        let replacement = observed.label(node.id);
        Ok(Step { action: Action::Replace { lost, replacement }, reason: StepReason::Lost })
    }

    /// Removes a member of a forgotten node if `auto_remove` is on.
    fn plan_remove(&mut self) -> Option<Step> {
        for member in self.forgotten() {
            let node = self.observed.label(member.node);
            if !self.desired.auto_remove {
                self.blockers.push(Blocker::NodeForgotten { node });
                continue;
            }
            match self.check_removable(member) {
                Ok(()) => {
                    let action = Action::Remove { node };
                    return Some(Step { action, reason: StepReason::NodeForgotten });
                }
                Err(blocker) => self.blockers.push(blocker),
            }
        }
        None
    }

    /// Relocates a member whose node has been down for too long.
    fn plan_relocate(&mut self) -> Option<Step> {
        let (observed, delay) = (self.observed, self.desired.replace_after?);
        let members = observed.members.iter().map(|member| (member.node, member.host()));
        for (id, host) in members.chain(observed.unstarted.iter().map(|id| (*id, *id))) {
            let Some(node) = observed.node(host).filter(|node| !node.is_up) else { continue };
            match self.relocation(id, node, delay) {
                Ok(action) => return Some(Step { action, reason: StepReason::NodeDown }),
                Err(blocker) => self.blockers.push(blocker),
            }
        }
        None
    }

    /// The action for the member `id`, whose node is unreachable.
    fn relocation(&self, id: NodeId, node: &Node, delay: Millis) -> Result<Action, Blocker> {
        let (observed, from) = (self.observed, self.observed.label(id));
        if node.is_drained {
            return Err(Blocker::NodeDrained { node: from });
        }
        let Some(downtime) = node.downtime else {
            return Err(Blocker::DownUnconfirmed { node: from });
        };
        let action = match observed.member(id).filter(|member| member.is_voter) {
            // This ends an addition, which is then planned again with another node.
            None => Action::Remove { node: from },
            Some(_) if observed.outgoing.contains(&id) => return Err(Blocker::Changing),
            Some(member) => {
                self.check_removable(member)?;
                self.check_can_copy()?;
                Action::Relocate { from, to: observed.label(self.choose_spare(id)?) }
            }
        };
        if downtime < delay {
            return Err(Blocker::Scheduled { action, remaining: Millis(delay.0 - downtime.0) });
        }
        Ok(action)
    }

    fn choose_spare(&self, leaving: NodeId) -> Result<NodeId, Blocker> {
        let observed = self.observed;
        let spares = self.candidates().filter(|node| !observed.unstarted.contains(&node.id));
        let (spares, full): (Vec<&Node>, Vec<&Node>) =
            spares.partition(|node| observed.has_space(node.id));
        let (failed, usable): (Vec<&Node>, Vec<&Node>) =
            spares.into_iter().partition(|node| observed.failed_nodes.contains(&node.id));
        let chosen = placement::choose(&usable, observed, Some(leaving));
        chosen.ok_or_else(|| match (failed.first(), full.first()) {
            (Some(node), _) => Blocker::RecentFailure { node: observed.label(node.id) },
            (None, Some(node)) => self.no_space(node),
            (None, None) => Blocker::NoSpare { node: observed.label(leaving) },
        })
    }

    /// Adds a member on a node that was down when the queue was declared.
    fn plan_unstarted(&mut self) -> Option<Step> {
        let observed = self.observed;
        for id in &observed.unstarted {
            let Some(node) = observed.node(*id) else { continue };
            if observed.member(*id).is_some() || !node.hosts_queues {
                continue;
            }
            match self.check_node_ready(node).and_then(|()| self.check_group_healthy()) {
                Ok(()) => {
                    let action = Action::Add { node: observed.label(*id) };
                    return Some(Step { action, reason: StepReason::Unstarted });
                }
                Err(blocker) => self.blockers.push(blocker),
            }
        }
        None
    }

    /// Promotes a caught-up learner. The leader that added it may have failed before doing so.
    fn plan_promote(&self) -> Option<Step> {
        let limits = self.desired.limits.as_ref()?;
        let learner = self.learner()?;
        let caught_up = self.lag(learner).is_some_and(|lag| lag <= limits.max_lag);
        let is_running = self.observed.is_running(learner);
        let node = self.observed.label(learner.node);
        (caught_up && is_running)
            .then_some(Step { action: Action::Promote { node }, reason: StepReason::Unpromoted })
    }

    /// Adds a member if the group is below its target size.
    fn plan_grow(&mut self) -> Option<Step> {
        let observed = self.observed;
        let size = observed.size();
        let target = self.desired.target.effective();
        if size >= target {
            return None;
        }
        let (candidates, full): (Vec<&Node>, Vec<&Node>) =
            self.candidates().partition(|node| observed.has_space(node.id));
        let mut blockers = Vec::new();
        if candidates.is_empty() || size % 2 == 1 && candidates.len() < 2 {
            blockers.push(match full.first() {
                Some(node) => self.no_space(node),
                None if candidates.is_empty() => Blocker::NoCandidate { size, target },
                None => Blocker::EvenSize { size, target },
            });
        }
        let usable: Vec<&Node> = candidates
            .iter()
            .copied()
            .filter(|node| {
                self.desired.limits.is_none() || !observed.failed_nodes.contains(&node.id)
            })
            .collect();
        if let (Some(first), true) = (candidates.first(), usable.is_empty()) {
            blockers.push(Blocker::RecentFailure { node: observed.label(first.id) });
        }
        // Lag is retried on a short timer, which is pointless while no node can take a member.
        let blocker = self
            .check_group_healthy()
            .err()
            .filter(|reason| blockers.is_empty() || !matches!(reason, Blocker::MemberLags { .. }));
        // Do not also report a member of a forgotten node as down.
        let already_reported = blocker.as_ref().is_some_and(|reason| match reason {
            Blocker::MemberDown { node } => {
                self.blockers.contains(&Blocker::NodeForgotten { node: node.clone() })
            }
            _ => false,
        });
        let can_grow = blockers.is_empty() && blocker.is_none();
        blockers.extend(blocker.filter(|_| !already_reported));
        self.blockers.append(&mut blockers);
        if !can_grow {
            return None;
        }
        let chosen = placement::choose(&usable, observed, None)?;
        Some(Step {
            action: Action::Add { node: observed.label(chosen) },
            reason: StepReason::BelowTarget { size, target },
        })
    }

    /// Checks that the existing members and the transfer size allow adding a member.
    fn check_group_healthy(&self) -> Result<(), Blocker> {
        let observed = self.observed;
        let others = || observed.members.iter().filter(|member| member.node != observed.local_id);
        // Prefer members that may return; members of forgotten nodes are reported separately.
        let mut down: Vec<&Member> =
            others().filter(|member| !observed.is_running(member)).collect();
        down.sort_by_key(|member| observed.is_forgotten(member));
        if let Some(down) = down.first() {
            return Err(Blocker::MemberDown { node: observed.label(down.node) });
        }
        let Some(limits) = &self.desired.limits else { return Ok(()) };
        if let Some(learner) = self.learner() {
            return Err(Blocker::MemberWithoutVote { node: observed.label(learner.node) });
        }
        for member in others() {
            let lag = self.lag(member);
            if lag.is_none_or(|lag| lag > limits.max_lag) {
                let node = observed.label(member.node);
                return Err(Blocker::MemberLags { node, lag, limit: limits.max_lag });
            }
        }
        self.check_transfer_size(limits)
    }

    /// Checks that `node` can accept a new member now.
    fn check_node_ready(&self, node: &Node) -> Result<(), Blocker> {
        let label = || self.observed.label(node.id);
        if !node.is_up {
            return Err(Blocker::NodeDown { node: label() });
        }
        if node.is_drained {
            return Err(Blocker::NodeDrained { node: label() });
        }
        if self.observed.failed_nodes.contains(&node.id) {
            return Err(Blocker::RecentFailure { node: label() });
        }
        Ok(())
    }

    /// Checks that a replacement can be copied now.
    fn check_can_copy(&self) -> Result<(), Blocker> {
        let Some(limits) = &self.desired.limits else { return Ok(()) };
        if let Some(learner) = self.learner() {
            return Err(Blocker::MemberWithoutVote { node: self.observed.label(learner.node) });
        }
        self.check_transfer_size(limits)
    }

    fn check_transfer_size(&self, limits: &SafetyLimits) -> Result<(), Blocker> {
        let bytes = self.observed.transfer_bytes;
        if limits.max_transfer_bytes != 0 && bytes > limits.max_transfer_bytes {
            return Err(Blocker::LogTooLarge { bytes, limit: limits.max_transfer_bytes });
        }
        Ok(())
    }

    /// Checks that a majority of the remaining voters would be running without `member`.
    fn check_removable(&self, member: &Member) -> Result<(), Blocker> {
        if self.desired.limits.is_none() || !member.is_voter {
            return Ok(());
        }
        let observed = self.observed;
        let others: Vec<&Member> = observed
            .members
            .iter()
            .filter(|other| other.is_voter && other.node != member.node)
            .collect();
        let running = others.iter().filter(|other| observed.is_running(other)).count() as u64;
        let remaining = others.len() as u64;
        if running * 2 > remaining {
            return Ok(());
        }
        Err(Blocker::NoMajority { node: observed.label(member.node), running, remaining })
    }

    /// The first learner with intact data.
    fn learner(&self) -> Option<&Member> {
        let mut members = self.observed.members.iter();
        members.find(|member| !member.is_voter && member.data == ReplicaData::Intact)
    }

    /// Number of log entries by which `member` trails the leader, if known.
    fn lag(&self, member: &Member) -> Option<u64> {
        if member.node == self.observed.local_id {
            return Some(0);
        }
        member.match_index.map(|match_index| self.observed.last_index.saturating_sub(match_index))
    }
}
