//! Computes the next steps from the desired and observed state.
//!
//! Mandatory steps resolve the differences between the member records and the Raft membership. The
//! membership is authoritative, except that the record of a member that has not started requests
//! its addition.
//!
//! ```text
//!  member record       Raft group                     step
//!  none                present                        remove
//!  replaced by a voter any                            remove
//!  started             absent                         remove
//!  not started, lost   absent, node forgotten         remove
//!  not started, lost   absent, node wiped             replace on the new incarnation
//!  lost                any                            replace
//!  started or not      learner                        promote
//!  not started         absent                         add
//!  not started         voter with a log               none; see Plan::started
//! ```
//!
//! If reconciliation is enabled and the leader's node is not in maintenance, the first optional
//! step that fits follows:
//!
//! 1. Replace a member whose node was wiped.
//! 2. Remove a member whose node was forgotten, if `auto_remove` is on.
//! 3. Relocate a member whose node has been down for `replace_after`.
//! 4. Add a member if the group is below its target size, or two if it has only one.
//!
//! Removals come first: growing while lost members still count can leave the group with an even
//! size or unable to commit.

use model::id::NodeId;
use model::time::Millis;

use crate::blocker::Blocker;
use crate::desired::DesiredState;
use crate::dry_run::apply_action;
use crate::observed::{Member, MemberRecord, MemberStage, Node, NodeLabel, ObservedState};
use crate::placement;
use crate::step::{Action, Step, StepReason};

/// The steps that a queue can take now, and what prevents others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// Number of members, including learners.
    pub size: u64,
    /// Number of voters that have not lost their data.
    pub voters: u64,
    /// The minimum group size, or 0 if unset.
    pub target: u64,
    /// The candidates for the next step, best first: the mandatory ones, then at most one optional
    /// step. The others become outdated once one is taken.
    pub steps: Vec<Step>,
    /// If this is empty and there is no step, the queue needs no change.
    pub blockers: Vec<Blocker>,
    /// Voters that have the log, and must be recorded as started so that they never start without
    /// it. This changes no membership, and is done for many queues at once.
    pub started: Vec<MemberRecord>,
}

impl Plan {
    /// Whether the queue needs no attention until the next external event.
    pub fn is_idle(&self) -> bool {
        self.steps.is_empty() && !self.blockers.iter().any(Blocker::is_transient)
    }

    /// Whether growth is waiting for a follower's replication progress. A hibernating leader does
    /// not track progress, so the driver must wake the group.
    pub fn awaits_progress(&self) -> bool {
        self.blockers.iter().any(|reason| matches!(reason, Blocker::MemberLags { .. }))
    }

    /// Whether an optional step copies the queue to a node, so that it must be planned again with
    /// [`ObservedState::disk_headroom`].
    pub fn needs_space(&self) -> bool {
        let action = self.steps.iter().find(|step| !step.is_mandatory()).map(|step| &step.action);
        action.and_then(Action::target_node).is_some()
    }

    /// Whether there are fewer voters than the target size.
    pub fn is_below_target(&self) -> bool {
        self.voters < self.target
    }

    /// Whether a change of members is in progress or can start.
    pub fn has_work(&self) -> bool {
        !self.steps.is_empty() || self.blockers.contains(&Blocker::Changing)
    }
}

/// Plans the next membership change for a queue.
pub fn plan(desired: &DesiredState, observed: &ObservedState) -> Plan {
    let is_intact_voter = |member: &&Member| member.is_voter && !observed.is_lost(member.node);
    let plan = Plan {
        size: observed.size(),
        voters: observed.members.iter().filter(is_intact_voter).count() as u64,
        target: desired.target.effective(),
        ..Plan::default()
    };
    let mut planner = Planner { desired, observed, plan };
    if let Err(blocker) = planner.run() {
        planner.plan.blockers.push(blocker);
    }
    planner.plan
}

struct Planner<'p> {
    desired: &'p DesiredState,
    observed: &'p ObservedState,
    plan: Plan,
}

impl<'p> Planner<'p> {
    /// Fails with the blocker that rules out all further steps.
    fn run(&mut self) -> Result<(), Blocker> {
        let observed = self.observed;
        // In an incomplete node list, every missing node would look forgotten.
        let local = observed.node(observed.local_id).ok_or(Blocker::NotInCluster)?;
        // A leader is always a member, so a membership that omits it is incomplete. Treating the
        // missing members as removed would delete their data.
        let is_incomplete = observed.member(local.id).is_none();
        // During a forced shrink, the other members must not be taken for unrecorded ones.
        let is_shrinking = observed.size() > 1
            && observed.records.iter().any(|record| record.stage == MemberStage::SoleSurvivor);
        if observed.is_changing || is_incomplete || is_shrinking {
            return Err(Blocker::Changing);
        }
        self.plan_mandatory();
        if !self.desired.enabled {
            return Err(Blocker::Disabled);
        }
        if local.is_drained {
            return Err(Blocker::Maintenance { node: observed.label(local.id) });
        }
        self.plan_optional();
        Ok(())
    }

    /// Adds a step or its blocker to the plan, once. Returns whether it was a step.
    fn propose(&mut self, step: Result<Step, Blocker>) -> bool {
        let is_possible = step.is_ok();
        match step {
            Ok(step) if !self.plan.steps.contains(&step) => self.plan.steps.push(step),
            Err(blocker) if !self.plan.blockers.contains(&blocker) => {
                self.plan.blockers.push(blocker);
            }
            Ok(_) | Err(_) => {}
        }
        is_possible
    }

    fn plan_mandatory(&mut self) {
        let observed = self.observed;
        for member in &observed.members {
            if observed.record(member.node).is_none() {
                self.propose(self.removal(member.node, StepReason::Unrecorded));
            }
        }
        for record in &observed.records {
            if self.has_just_started(record) {
                self.plan.started.push(*record);
            }
            if let Some(step) = self.plan_record(record) {
                self.propose(step);
            }
        }
        // Removals are quick, whereas the other steps copy the queue.
        self.plan.steps.sort_by_key(|step| step.action.target_node().is_some());
        self.combine_additions();
    }

    /// Lets two members that wait to join a sole voter do so in one step.
    fn combine_additions(&mut self) {
        let joining = |step: &Step| match &step.action {
            Action::Add { node } | Action::Promote { node } => Some(node.clone()),
            _ => None,
        };
        if let (1, [first, other]) = (self.plan.voters, &mut self.plan.steps[..])
            && let Some((node, second)) = joining(first).zip(joining(other))
        {
            first.action = Action::AddBoth { node, second };
            self.plan.steps.pop();
        }
    }

    /// Whether the member votes and has the log, although its record does not say so yet.
    fn has_just_started(&self, record: &MemberRecord) -> bool {
        let observed = self.observed;
        let voter = observed.member(record.node).filter(|member| member.is_voter);
        // The whole state of an unused queue can still be rebuilt from the records.
        let has_log =
            observed.last_index > 0 && voter.is_some_and(|voter| observed.lag(voter).is_some());
        has_log && !matches!(record.stage, MemberStage::Started | MemberStage::Lost)
    }

    /// Returns the mandatory step for one member record, if it needs one.
    fn plan_record(&self, record: &MemberRecord) -> Option<Result<Step, Blocker>> {
        let (observed, id) = (self.observed, record.node);
        let is_replacement = |other: &MemberRecord| {
            let is_voter = observed.member(other.node).is_some_and(|member| member.is_voter);
            other.replaces == Some(id) && other.stage == MemberStage::Started && is_voter
        };
        if observed.records.iter().any(is_replacement) {
            return Some(self.removal(id, StepReason::Relocated));
        }
        let node = match (observed.member(id), record.stage) {
            (Some(member), stage) if member.is_voter && stage != MemberStage::Lost => return None,
            (None, MemberStage::Started) => return Some(self.removal(id, StepReason::StaleRecord)),
            (None, _) if observed.node(id).is_none() => {
                let successor = observed.current_node(id);
                match successor
                    .filter(|node| node.hosts_queues && observed.record(node.id).is_none())
                {
                    Some(successor) => successor,
                    None => return Some(self.removal(id, StepReason::StaleRecord)),
                }
            }
            // If the node was wiped or forgotten, it takes an optional step to begin the change.
            _ => observed.node(id).filter(|node| node.hosts_queues)?,
        };
        Some(self.addition(node))
    }

    /// The mandatory step that ends with a voter on `node`. Unlike an optional step, it waits
    /// neither for lagging members nor for a smaller log.
    fn addition(&self, node: &Node) -> Result<Step, Blocker> {
        let (observed, label) = (self.observed, self.observed.label(node.id));
        self.check_node_ready(node)?;
        let mut ids = node.previous_ids.iter().copied().chain([node.id]);
        let lost = ids.find(|id| observed.record(*id).is_some() && observed.is_lost(*id));
        let (action, reason) = match (lost, observed.member(node.id)) {
            (Some(lost), _) => {
                self.check_removable(lost)?;
                (
                    Action::Replace { lost: observed.label(lost), replacement: label },
                    StepReason::Lost,
                )
            }
            (None, Some(_)) => (Action::Promote { node: label }, StepReason::Unpromoted),
            (None, None) => (Action::Add { node: label }, StepReason::Unstarted),
        };
        Ok(Step { action, reason })
    }

    fn removal(&self, id: NodeId, reason: StepReason) -> Result<Step, Blocker> {
        self.check_removable(id)?;
        Ok(Step { action: Action::Remove { node: self.observed.label(id) }, reason })
    }

    fn plan_optional(&mut self) {
        if self.plan_replace() || self.plan_remove() || self.plan_relocate() {
            return;
        }
        // Do not add members while a removal or replacement is outstanding.
        let (observed, auto_remove) = (self.observed, self.desired.auto_remove);
        let is_leaving = |member: &Member| {
            observed.is_lost(member.node) || auto_remove && observed.is_forgotten(member)
        };
        if !observed.members.iter().any(is_leaving) {
            self.plan_grow();
        }
    }

    /// Nodes that can take a new member of the queue.
    fn candidates(&self) -> impl Iterator<Item = &'p Node> + use<'p> {
        let observed = self.observed;
        observed.nodes.iter().filter(move |node| {
            let is_eligible = node.is_up && !node.is_drained && node.hosts_queues;
            is_eligible && observed.member(node.id).is_none()
        })
    }

    /// Chooses among `candidates`, of which at least `needed` must have space for the queue. Fails
    /// with `too_few` if there are not that many in the first place.
    fn choose_node(
        &self,
        candidates: impl Iterator<Item = &'p Node>,
        needed: usize,
        leaving: Option<NodeId>,
        too_few: Blocker,
    ) -> Result<NodeId, Blocker> {
        let observed = self.observed;
        let (mut nodes, full): (Vec<&Node>, Vec<&Node>) =
            candidates.partition(|node| observed.has_space(node.id));
        if nodes.len() < needed {
            let bytes = observed.transfer_bytes;
            return Err(full.first().map_or(too_few, |node| Blocker::NoSpace {
                node: observed.label(node.id),
                bytes,
            }));
        }
        let first = nodes[0].id;
        nodes.retain(|node| !observed.failed_nodes.contains(&node.id));
        placement::choose(&nodes, observed, leaving)
            .ok_or_else(|| Blocker::RecentFailure { node: observed.label(first) })
    }

    /// Replaces a member whose node was wiped. Returns whether a step was planned.
    fn plan_replace(&mut self) -> bool {
        let observed = self.observed;
        observed.members.iter().filter(|member| observed.is_lost(member.node)).any(|member| {
            // The replacement of a member that is lost on its own node is mandatory.
            let node = observed
                .current_node(member.node)
                .filter(|node| node.id != member.node || !node.hosts_queues);
            node.is_some_and(|node| self.propose(self.replacement(member.node, node)))
        })
    }

    fn replacement(&self, lost: NodeId, node: &Node) -> Result<Step, Blocker> {
        let (observed, replacement) = (self.observed, self.observed.label(node.id));
        if !node.hosts_queues {
            return self.removal(lost, StepReason::BecameWitness);
        }
        if observed.member(node.id).is_some() {
            return self.removal(lost, StepReason::Superseded);
        }
        self.check_removable(lost)?;
        self.check_node_ready(node)?;
        if observed.failed_nodes.contains(&node.id) {
            return Err(Blocker::RecentFailure { node: replacement });
        }
        self.check_can_copy()?;
        if !observed.has_space(node.id) {
            return Err(Blocker::NoSpace { node: replacement, bytes: observed.transfer_bytes });
        }
        let action = Action::Replace { lost: observed.label(lost), replacement };
        Ok(Step { action, reason: StepReason::Wiped })
    }

    /// Removes a member whose node was forgotten. Returns whether a step was planned.
    fn plan_remove(&mut self) -> bool {
        let observed = self.observed;
        observed.members.iter().filter(|member| observed.is_forgotten(member)).any(|member| {
            if !self.desired.auto_remove {
                return self
                    .propose(Err(Blocker::NodeForgotten { node: observed.label(member.node) }));
            }
            self.propose(self.removal(member.node, StepReason::NodeForgotten))
        })
    }

    /// Relocates a member whose node has been down for too long. Returns whether a step was planned.
    fn plan_relocate(&mut self) -> bool {
        let observed = self.observed;
        let Some(delay) = self.desired.replace_after else { return false };
        observed.members.iter().map(|member| member.node).chain(observed.unstarted()).any(|id| {
            let Some(node) = observed.current_node(id).filter(|node| !node.is_up) else {
                return false;
            };
            let action = self.relocation(id, node, delay);
            self.propose(action.map(|action| Step { action, reason: StepReason::NodeDown }))
        })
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
            Some(_) if observed.records.iter().any(|record| record.replaces == Some(id)) => {
                return Err(Blocker::Changing);
            }
            Some(_) => {
                self.check_removable(id)?;
                self.check_can_copy()?;
                let spares = self.candidates().filter(|node| observed.record(node.id).is_none());
                let no_spare = Blocker::NoSpare { node: from.clone() };
                Action::Relocate {
                    from,
                    to: observed.label(self.choose_node(spares, 1, Some(id), no_spare)?),
                }
            }
        };
        if downtime < delay {
            return Err(Blocker::Scheduled { action, remaining: Millis(delay.0 - downtime.0) });
        }
        Ok(action)
    }

    /// Adds a member if the group is below its target size.
    fn plan_grow(&mut self) {
        let (observed, size, target) = (self.observed, self.plan.size, self.plan.target);
        if size >= target {
            return;
        }
        let node = match self.candidates().count() {
            0 => Err(Blocker::NoCandidate { size, target }),
            // A group of odd size grows only if a second member could follow.
            _ => self.choose_node(
                self.candidates(),
                1 + usize::from(size % 2 == 1),
                None,
                Blocker::EvenSize { size, target },
            ),
        };
        let health = self.check_group_healthy();
        let is_worth_reporting = |blocker: &Blocker| match blocker {
            // Lag is retried on a short timer, which is pointless while no node can take a member.
            Blocker::MemberLags { .. } => node.is_ok(),
            Blocker::MemberDown { node } => {
                !self.plan.blockers.contains(&Blocker::NodeForgotten { node: node.clone() })
            }
            _ => true,
        };
        let member_blocker = health.clone().err().filter(is_worth_reporting);
        if let (Ok(node), Ok(())) = (&node, health) {
            let action = match (size == 1 && target > 2).then(|| self.second_node(*node)) {
                Some(Ok(second)) => Action::AddBoth { node: observed.label(*node), second },
                Some(Err(blocker)) => return self.plan.blockers.push(blocker),
                None => Action::Add { node: observed.label(*node) },
            };
            self.plan.steps.push(Step { action, reason: StepReason::BelowTarget { size, target } });
        }
        self.plan.blockers.extend(node.err().into_iter().chain(member_blocker));
    }

    /// The node that would be chosen once `first` has a member, so that the two differ in zone.
    fn second_node(&self, first: NodeId) -> Result<NodeLabel, Blocker> {
        let mut observed = self.observed.clone();
        apply_action(&mut observed, &Action::Add { node: self.observed.label(first) });
        let next = Planner { desired: self.desired, observed: &observed, plan: Plan::default() };
        let too_few = Blocker::EvenSize { size: self.plan.size, target: self.plan.target };
        next.choose_node(next.candidates(), 1, None, too_few).map(|node| observed.label(node))
    }

    /// Checks that the existing members and the transfer size allow adding a member.
    fn check_group_healthy(&self) -> Result<(), Blocker> {
        let (observed, limit) = (self.observed, self.desired.max_lag);
        let others = || observed.members.iter().filter(|member| member.node != observed.local_id);
        // Prefer members that may return; those of forgotten nodes are reported separately.
        let down = others().filter(|member| !observed.is_running(member));
        if let Some(down) = down.min_by_key(|member| observed.is_forgotten(member)) {
            return Err(Blocker::MemberDown { node: observed.label(down.node) });
        }
        self.check_can_copy()?;
        for member in others() {
            let lag = observed.lag(member);
            if lag.is_none_or(|lag| lag > limit) {
                return Err(Blocker::MemberLags { node: observed.label(member.node), lag, limit });
            }
        }
        Ok(())
    }

    /// Checks that `node` can accept a new member now.
    fn check_node_ready(&self, node: &Node) -> Result<(), Blocker> {
        if !node.is_up {
            return Err(Blocker::NodeDown { node: self.observed.label(node.id) });
        }
        if node.is_drained {
            return Err(Blocker::NodeDrained { node: self.observed.label(node.id) });
        }
        Ok(())
    }

    /// Checks that an optional step may copy the queue now.
    fn check_can_copy(&self) -> Result<(), Blocker> {
        let observed = self.observed;
        let is_learner = |member: &&Member| !member.is_voter && !observed.is_lost(member.node);
        if let Some(learner) = observed.members.iter().find(is_learner) {
            return Err(Blocker::MemberWithoutVote { node: observed.label(learner.node) });
        }
        let (bytes, limit) = (observed.transfer_bytes, self.desired.max_transfer_bytes);
        if limit != 0 && bytes > limit {
            return Err(Blocker::LogTooLarge { bytes, limit });
        }
        Ok(())
    }

    /// Checks that a majority of the remaining voters would be running without the member on `id`.
    fn check_removable(&self, id: NodeId) -> Result<(), Blocker> {
        let observed = self.observed;
        if observed.member(id).is_none_or(|member| !member.is_voter) {
            return Ok(());
        }
        let others = || observed.members.iter().filter(|other| other.is_voter && other.node != id);
        let running = others().filter(|other| observed.is_running(other)).count() as u64;
        let remaining = others().count() as u64;
        if running * 2 > remaining {
            return Ok(());
        }
        Err(Blocker::NoMajority { node: observed.label(id), running, remaining })
    }
}
