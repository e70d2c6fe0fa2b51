//! `reconcile` subcommands for quorum queue membership reconciliation.

use std::collections::BTreeMap;

use admin_api::body::members::ReconciliationResult;
use admin_api::body::with_fields;
use admin_api::view::reconciliation::{
    PlanBlocker, PlanReport, PlannedMember, ReconciliationReport,
};
use serde_json::{Value, json};

use crate::cli::ReconcileCommand;
use crate::client::decode;
use crate::exit::{CommandError, Result};
use crate::members::quorum_queue_path;
use crate::output::Table;
use crate::run::CommandContext;

pub(crate) fn execute(cx: &mut CommandContext<'_>, command: &ReconcileCommand) -> Result<()> {
    match command {
        ReconcileCommand::Status => cx.print_body(&cx.client.get("reconciliation")?, print_status),
        ReconcileCommand::Now => trigger(cx),
        ReconcileCommand::Plan { queue } => {
            let body = cx.client.get(&quorum_queue_path(cx, queue, "plan"))?;
            cx.print_body(&body, |cx, plan| print_plan(cx, queue, plan))
        }
    }
}

fn print_status(cx: &mut CommandContext<'_>, reports: Vec<ReconciliationReport>) -> Result<()> {
    cx.print_info("Status of quorum queue membership reconciliation ...")?;
    let row = |report: ReconciliationReport| {
        let last_pass = match report.last_pass.zip(report.last_duration) {
            Some((ended_at, duration)) => {
                format!("{} s ago, took {duration} ms", report.now.saturating_sub(ended_at) / 1000)
            }
            None => "never".to_owned(),
        };
        let next_pass = match report.next_pass {
            Some(starts_at) => {
                format!("in {} s", starts_at.saturating_sub(report.now).div_ceil(1000))
            }
            None if report.enabled => "now".to_owned(),
            None => "never".to_owned(),
        };
        let texts = json!({
            "blocked": format_counts(&report.blocked),
            "done": format_counts(&report.done),
            "failed": format_counts(&report.failed),
            "last_pass": last_pass,
            "next_pass": next_pass,
        });
        with_fields(report, texts)
    };
    let items: Vec<Value> = reports.into_iter().map(row).collect();
    let columns = [
        "node",
        "enabled",
        "auto_remove",
        "queues",
        "below_target",
        "remaining",
        "blocked",
        "running",
        "done",
        "failed",
        "last_pass",
        "next_pass",
    ];
    cx.print_columns(&items, &columns)
}

fn trigger(cx: &mut CommandContext<'_>) -> Result<()> {
    cx.print_info("Triggering membership reconciliation on all nodes ...")?;
    let results: Vec<ReconciliationResult> =
        decode(&cx.client.post("reconciliation/now", &json!({}))?)?;
    cx.print_columns(&results, &["node", "result", "reason"])?;
    let failed: Vec<String> =
        results.into_iter().filter_map(|it| it.reason.and(Some(it.node))).collect();
    if failed.is_empty() {
        return Ok(());
    }
    Err(CommandError::incomplete(format!(
        "failed to trigger reconciliation on {}",
        failed.join(", ")
    )))
}

fn print_plan(cx: &mut CommandContext<'_>, queue: &str, plan: PlanReport) -> Result<()> {
    cx.print_info(&format!(
        "Queue '{queue}' in vhost '{}': led by {}, target {}",
        cx.arguments.vhost, plan.leader, plan.target
    ))?;
    cx.print_columns(&plan.members, &["node", "state", "running", "behind"])?;
    let row = |when: &str, what: &str, why: &str| [when, what, why].map(Value::from).to_vec();
    let blocked = |when, blocker: &PlanBlocker| row(when, "nothing more", &blocker.reason);
    let mut rows = Vec::new();
    for (index, step) in plan.steps.iter().enumerate() {
        rows.push(row(if index == 0 { "next" } else { "then" }, &step.step, &step.reason));
    }
    rows.extend(plan.blockers.iter().map(|blocker| blocked("now", blocker)));
    rows.extend(plan.members.iter().filter_map(wait_reason).map(|why| row("now", "wait", &why)));
    if !plan.steps.is_empty() {
        rows.extend(plan.afterwards.iter().map(|blocker| blocked("afterwards", blocker)));
        rows.push(row("afterwards", &format!("{} members", plan.size_afterwards), ""));
    } else if rows.is_empty() {
        let reason = if plan.members.iter().any(|member| !member.running) {
            "members that are down are replaced only with replace_after; start or forget their \
             nodes, or check the log of a node that is running"
        } else {
            "no changes are needed"
        };
        rows.push(row("now", "nothing", reason));
    }
    rows.extend(plan.last_failure.map(|failure| row("before", "failed", &failure)));
    cx.print(&Table::new(&["when", "what", "why"], rows))
}

/// Explains why a running voter cannot acknowledge.
fn wait_reason(member: &PlannedMember) -> Option<String> {
    let cause = match member.state.as_str() {
        "lagging" => "it has caught up",
        "disk_full" => "disk space is freed on its node",
        "disk_stalled" => "its disk completes writes again; check that disk",
        _ => return None,
    };
    Some(format!("the member on {} cannot acknowledge until {cause}", member.node))
}

/// Formats counts as "add 3, remove 1".
fn format_counts(counts: &BTreeMap<String, u64>) -> String {
    let parts: Vec<String> = counts.iter().map(|(name, count)| format!("{name} {count}")).collect();
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}
