//! `journal` subcommands that manage and recover named journals through the HTTP API.

use serde_json::{Value, json};
use ureq::http::Method;

use crate::cli::{Command, Confirmation, Formatter, JournalCommand};
use crate::client::{elements, encode_segment, error_for_status_or_busy};
use crate::exit::Result;
use crate::run::CommandContext;

/// Executes the command. Returns `false` if it belongs to another module.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    let Command::Journal(command) = &cx.arguments.command else { return Ok(false) };
    match command {
        JournalCommand::List => list_journals(cx)?,
        JournalCommand::Create { name, node, backup } => {
            cx.print_info(&format!("Creating journal \"{name}\" ..."))?;
            let body = json!({ "node": node, "backup": backup });
            cx.client.put(&journal_path(name, ""), &body)?;
        }
        JournalCommand::SetBackup { name, node } => {
            cx.print_info(&format!("Setting the backup of journal \"{name}\" to {node} ..."))?;
            let body = json!({ "node": node });
            cx.client.put(&journal_path(name, "/backup"), &body)?;
        }
        JournalCommand::RemoveBackup { name } => {
            cx.print_info(&format!("Removing the backup of journal \"{name}\" ..."))?;
            cx.client.delete(&journal_path(name, "/backup"))?;
        }
        JournalCommand::Delete { name } => {
            cx.print_info(&format!("Deleting journal \"{name}\" ..."))?;
            cx.client.delete(&journal_path(name, ""))?;
        }
        JournalCommand::ListAbandoned => list_abandoned(cx)?,
        JournalCommand::Adopt { name, node, uid, confirmation } => {
            cx.print_info(&format!("Adopting journal \"{name}\" ..."))?;
            let body = with_confirmation(confirmation, json!({ "node": node, "uid": uid }));
            run_recovery(cx, &journal_path(name, "/adopt"), &body)?;
        }
        JournalCommand::RestoreCopy { name, sequence, node, confirmation } => {
            cx.print_info(&format!("Restoring copy {sequence} of journal \"{name}\" ..."))?;
            let body =
                with_confirmation(confirmation, json!({ "node": node, "sequence": sequence }));
            run_recovery(cx, &journal_path(name, "/restore-copy"), &body)?;
        }
        JournalCommand::DiscardCopy { name, node, confirmation } => {
            cx.print_info(&format!(
                "Discarding a copy of journal \"{name}\" (it is kept as a saved copy) ..."
            ))?;
            let body = with_confirmation(confirmation, json!({ "node": node }));
            run_recovery(cx, &journal_path(name, "/discard-copy"), &body)?;
        }
        JournalCommand::Inspect { .. } | JournalCommand::Verify { .. } => return Ok(false),
    }
    Ok(true)
}

fn with_confirmation(confirmation: &Confirmation, mut body: Value) -> Value {
    body["force"] = json!(confirmation.force);
    body["confirm"] = json!(confirmation.confirm);
    body["dry_run"] = json!(confirmation.dry_run);
    body
}

/// Requests a recovery operation that may lose data, and prints its result and warnings.
fn run_recovery(cx: &mut CommandContext<'_>, path: &str, body: &Value) -> Result<()> {
    let result =
        error_for_status_or_busy(cx.client.send(Method::POST, path, Some(body), &[])?)?.body;
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(&result);
    }
    let fields = result.as_object().into_iter().flatten();
    let visible = fields
        .filter(|(name, value)| !value.is_null() && !matches!(name.as_str(), "done" | "risks"));
    let pairs: Vec<(&str, Value)> =
        visible.map(|(name, value)| (name.as_str(), value.clone())).collect();
    cx.print_pairs(&pairs)?;
    for warning in elements(&result["risks"]) {
        writeln!(cx.out, "- {}", warning.as_str().unwrap_or_default())?;
    }
    if result["done"] == false {
        writeln!(cx.out, "nothing was changed")?;
    }
    Ok(())
}

fn list_abandoned(cx: &mut CommandContext<'_>) -> Result<()> {
    let journals = cx.client.get("abandoned-journals")?;
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(&journals);
    }
    cx.print_info("Listing abandoned journals ...")?;
    let columns = ["name", "uid", "node", "sequence", "state_file_summary", "queues", "reason"];
    cx.print_columns(elements(&journals), &columns)
}

fn journal_path(name: &str, suffix: &str) -> String {
    format!("journals/{}{suffix}", encode_segment(name))
}

fn list_journals(cx: &mut CommandContext<'_>) -> Result<()> {
    let journals = cx.client.get("journals")?;
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(&journals);
    }
    cx.print_info("Listing journals ...")?;
    let row = |journal: &Value| {
        let local = &journal["here"];
        let state = match (local["state"].as_str(), local["reason"].as_str()) {
            (Some(state), Some(reason)) => format!("{state}: {reason}"),
            (Some(state), None) => state.to_owned(),
            (None, _) => String::new(),
        };
        json!({
            "name": journal["name"],
            "active": journal["active"],
            "backup": journal["backup"],
            "coordinated_sequence": journal["coordinated_sequence"],
            "queues": journal["queues"],
            "local_sequence": local["sequence"],
            "state_here": state,
        })
    };
    let items: Vec<Value> = elements(&journals).iter().map(row).collect();
    let columns = [
        "name",
        "active",
        "backup",
        "coordinated_sequence",
        "queues",
        "local_sequence",
        "state_here",
    ];
    cx.print_columns(&items, &columns)
}
