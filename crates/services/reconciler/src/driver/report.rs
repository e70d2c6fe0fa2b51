//! Reconciliation reports for the management API.

use admin_api::view::reconciliation::{
    PlanBlocker, PlanReport, PlannedMember, PlannedStep, ReconciliationReport,
};
use model::address::qualified_node_name;
use model::id::QueueId;
use model::time::Timestamp;
use reconciler_planner::blocker::Blocker;
use reconciler_planner::dry_run::dry_run;
use reconciler_planner::observed::{Member, MemberStage, ObservedState};
use reconciler_planner::step::Step;
use runtime::clock::system_time_ms;

use crate::membership_backend::fetch_members;
use crate::{Reconciler, clock};

/// Higher than any queue needs to converge.
const MAX_DRY_RUN_STEPS: usize = 64;

impl Reconciler {
    /// Returns the settings and counters of this node's reconciler.
    pub fn report(&self) -> ReconciliationReport {
        let settings = self.settings();
        let counts = self.scheduler.lock().stats();
        let backlog = *self.backlog.lock();
        let now = system_time_ms();
        let origin = now.saturating_sub(clock::now().0);
        let to_system_time = |at: Timestamp| origin.saturating_add(at.0);
        ReconciliationReport {
            node: qualified_node_name(&self.cluster.name),
            now,
            enabled: settings.enabled,
            auto_remove: settings.auto_remove,
            target_group_size: settings.target_group_size,
            queues: counts.queues,
            below_target: backlog.below_target,
            remaining: backlog.remaining,
            blocked: counts.blocked.into_iter().map(|(kind, n)| (kind.into(), n)).collect(),
            done: counts.done.into_iter().map(|(kind, n)| (kind.into(), n)).collect(),
            failed: counts.failed.into_iter().map(|(kind, n)| (kind.into(), n)).collect(),
            running: counts.running,
            waiting: counts.waiting,
            checked: counts.checked,
            passes: counts.passes,
            last_pass: counts.last_pass.map(to_system_time),
            last_duration: counts.last_duration.map(|span| span.0),
            next_pass: counts.next_pass.map(to_system_time),
        }
    }

    /// Returns a dry run of the steps for `queue`, or `None` if this node does not lead it.
    pub async fn plan_report(&self, queue: QueueId) -> Option<PlanReport> {
        let (desired, mut observed) = self.observe(queue)?;
        // The metadata does not record a damaged member until it can be replaced.
        let nodes = observed.members.iter().map(|member| member.node).collect();
        let (statuses, headroom) =
            tokio::join!(fetch_members(&self.cluster, queue, nodes), self.fetch_headroom(queue));
        observed.disk_headroom = headroom;
        for record in &mut observed.records {
            if statuses.get(&record.node).is_some_and(|status| status.damaged) {
                record.stage = MemberStage::Lost;
            }
        }
        let members = observed.members.iter().map(|member| member_report(&observed, member));
        let unstarted = observed.unstarted().map(|node| PlannedMember {
            node: observed.label(node).to_string(),
            state: "unstarted".to_owned(),
            running: observed.node(node).is_some_and(|node| node.is_up),
            behind: None,
        });
        let members: Vec<PlannedMember> = members.chain(unstarted).collect();
        let plans = dry_run(&desired, observed, MAX_DRY_RUN_STEPS);
        let (first, last) = (plans.first()?, plans.last()?);
        Some(PlanReport {
            leader: qualified_node_name(&self.cluster.name),
            target: first.target,
            members,
            steps: plans.iter().filter_map(|plan| plan.steps.first()).map(step_report).collect(),
            blockers: first.blockers.iter().map(blocker_report).collect(),
            afterwards: last.blockers.iter().map(blocker_report).collect(),
            size_afterwards: last.size,
            last_failure: self.failures.lock().get(&queue).cloned(),
        })
    }
}

fn member_report(observed: &ObservedState, member: &Member) -> PlannedMember {
    let state = match member.is_voter {
        _ if observed.is_forgotten(member) => "node_forgotten",
        _ if observed.is_lost(member.node) => "lost",
        true => "voter",
        false => "learner",
    };
    PlannedMember {
        node: observed.label(member.node).to_string(),
        state: state.to_owned(),
        running: observed.is_running(member),
        behind: observed.lag(member),
    }
}

fn step_report(step: &Step) -> PlannedStep {
    PlannedStep {
        kind: step.action.kind().to_owned(),
        step: step.action.to_string(),
        reason: step.reason.to_string(),
    }
}

fn blocker_report(reason: &Blocker) -> PlanBlocker {
    PlanBlocker { kind: reason.kind().to_owned(), reason: reason.to_string() }
}
