//! `reconcile` subcommands for quorum queue membership reconciliation.

use serde_json::{Value, json};
use ureq::http::Method;

use crate::cli::{Command, Formatter, ReconcileCommand};
use crate::client::{elements, error_for_status};
use crate::exit::{CommandError, Result};
use crate::members::{queue_response_body, quorum_queue_path};
use crate::output::Table;
use crate::run::CommandContext;

/// Executes the command. Returns `false` if it belongs to another module.
///
/// # Errors
/// The exit status is `Unavailable` if a node could not be triggered.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    let Command::Reconcile(command) = &cx.arguments.command else { return Ok(false) };
    match command {
        ReconcileCommand::Status => print_status(cx)?,
        ReconcileCommand::Now => trigger(cx)?,
        ReconcileCommand::Plan { queue } => print_plan(cx, queue)?,
    }
    Ok(true)
}

fn print_status(cx: &mut CommandContext<'_>) -> Result<()> {
    let reports = cx.client.get("reconciliation")?;
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(&reports);
    }
    cx.print_info("Status of quorum queue membership reconciliation ...")?;
    let row = |report: &Value| {
        let last_pass = match (report["last_pass"].as_u64(), report["last_duration"].as_u64()) {
            (Some(ended_at), Some(duration_ms)) => {
                format!("{}, took {duration_ms} ms", format_past(report, ended_at))
            }
            _ => "never".to_owned(),
        };
        let next_pass = match report["next_pass"].as_u64() {
            Some(starts_at) => format_future(report, starts_at),
            None if report["enabled"] == true => "now".to_owned(),
            None => "never".to_owned(),
        };
        json!({
            "node": report["node"],
            "enabled": report["enabled"],
            "auto_remove": report["auto_remove"],
            "queues": report["queues"],
            "below_target": report["below_target"],
            "blocked": format_counts(&report["blocked"]),
            "running": report["running"],
            "done": format_counts(&report["done"]),
            "failed": format_counts(&report["failed"]),
            "last_pass": last_pass,
            "next_pass": next_pass,
        })
    };
    let items: Vec<Value> = elements(&reports).iter().map(row).collect();
    let columns = [
        "node",
        "enabled",
        "auto_remove",
        "queues",
        "below_target",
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
    let body = json!({});
    let response = cx.client.send(Method::POST, "reconciliation/now", Some(&body), &[])?;
    let response = error_for_status(response)?.body;
    let row = |item: &Value| {
        let reason = item["reason"].as_str().unwrap_or_default();
        json!({"node": item["node"], "result": item["result"], "reason": reason})
    };
    let items: Vec<Value> = elements(&response).iter().map(row).collect();
    cx.print_columns(&items, &["node", "result", "reason"])?;
    let failed: Vec<&str> = items
        .iter()
        .filter(|item| item["result"] != "ok")
        .filter_map(|item| item["node"].as_str())
        .collect();
    if failed.is_empty() {
        return Ok(());
    }
    Err(CommandError::unavailable(format!(
        "failed to trigger reconciliation on {}",
        failed.join(", ")
    )))
}

fn print_plan(cx: &mut CommandContext<'_>, queue: &str) -> Result<()> {
    let response = cx.client.get_response(&quorum_queue_path(cx, queue, "plan"))?;
    let plan = queue_response_body(cx, queue, "", response)?;
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(&plan);
    }
    let leader = plan["leader"].as_str().unwrap_or_default();
    let size = plan["size_afterwards"].as_u64().unwrap_or(0);
    cx.print_info(&format!(
        "Queue '{queue}' in vhost '{}': led by {leader}, target {}",
        cx.arguments.vhost, plan["target"]
    ))?;
    cx.print_columns(elements(&plan["members"]), &["node", "state", "running", "behind"])?;
    let mut rows = Vec::new();
    for (index, step) in elements(&plan["steps"]).iter().enumerate() {
        let when = if index == 0 { "next" } else { "then" };
        rows.push(vec![json!(when), step["step"].clone(), step["reason"].clone()]);
    }
    let push_blockers = |reasons: &Value, when: &str, rows: &mut Vec<Vec<Value>>| {
        for skip in elements(reasons) {
            rows.push(vec![json!(when), json!("nothing more"), skip["reason"].clone()]);
        }
    };
    push_blockers(&plan["blockers"], "now", &mut rows);
    for reason in elements(&plan["members"]).iter().filter_map(wait_reason) {
        rows.push(vec![json!("now"), json!("wait"), json!(reason)]);
    }
    if rows.iter().any(|row| row[0] == "next") {
        push_blockers(&plan["afterwards"], "afterwards", &mut rows);
        rows.push(vec![json!("afterwards"), json!(format!("{size} members")), json!("")]);
    } else if rows.is_empty() {
        let reason = if elements(&plan["members"]).iter().any(|member| member["running"] == false) {
            "members that are down are replaced only with replace_after; start or forget their \
             nodes, or check the log of a node that is running"
        } else {
            "no changes are needed"
        };
        rows.push(vec![json!("now"), json!("nothing"), json!(reason)]);
    }
    if let Some(failure) = plan["last_failure"].as_str() {
        rows.push(vec![json!("before"), json!("failed"), json!(failure)]);
    }
    cx.print(&Table::new(&["when", "what", "why"], rows))
}

/// Explains why a running voter cannot acknowledge.
fn wait_reason(member: &Value) -> Option<String> {
    let cause = match member["state"].as_str()? {
        "lagging" => "it has caught up",
        "disk_full" => "disk space is freed on its node",
        "disk_stalled" => "its disk completes writes again; check that disk",
        _ => return None,
    };
    Some(format!("the member on {} cannot acknowledge until {cause}", member["node"].as_str()?))
}

/// Formats `{"add": 3, "remove": 1}` as "add 3, remove 1".
fn format_counts(counts: &Value) -> String {
    let counts = counts.as_object().into_iter().flatten();
    let parts: Vec<String> = counts.map(|(name, count)| format!("{name} {count}")).collect();
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}

fn format_past(report: &Value, timestamp_ms: u64) -> String {
    let now = report["now"].as_u64().unwrap_or(timestamp_ms);
    format!("{} s ago", now.saturating_sub(timestamp_ms) / 1000)
}

fn format_future(report: &Value, timestamp_ms: u64) -> String {
    let now = report["now"].as_u64().unwrap_or(timestamp_ms);
    format!("in {} s", timestamp_ms.saturating_sub(now).div_ceil(1000))
}
