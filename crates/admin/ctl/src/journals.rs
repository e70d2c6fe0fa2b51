//! `journal` subcommands that manage and recover named journals through the HTTP API.

use admin_api::body::TargetNode;
use admin_api::body::journals::{CopyChange, CopyRequest, Journal, JournalRequest};
use serde_json::Value;

use crate::cli::{Confirmation, JournalCommand};
use crate::client::encode_segment;
use crate::exit::Result;
use crate::nodes::bulk_client;
use crate::offline;
use crate::output::Table;
use crate::run::CommandContext;

pub(crate) fn execute(cx: &mut CommandContext<'_>, command: &JournalCommand) -> Result<()> {
    match command {
        JournalCommand::List => cx.print_body(&cx.client.get("journals")?, list_journals)?,
        JournalCommand::Create { name, node, backup } => {
            cx.print_info(&format!("Creating journal \"{name}\" ..."))?;
            let body = JournalRequest { node: node.clone().into(), backup: backup.clone().into() };
            cx.client.put(&journal_path(name, ""), &body)?;
        }
        JournalCommand::SetBackup { name, node } => {
            cx.print_info(&format!("Setting the backup of journal \"{name}\" to {node} ..."))?;
            let body = TargetNode { node: node.clone() };
            cx.client.put(&journal_path(name, "/backup"), &body)?;
        }
        JournalCommand::RemoveBackup { name, force } => {
            cx.print_info(&format!("Removing the backup of journal \"{name}\" ..."))?;
            bulk_client(cx).delete(&journal_path(name, &format!("/backup?force={force}")))?;
        }
        JournalCommand::Delete { name } => {
            cx.print_info(&format!("Deleting journal \"{name}\" ..."))?;
            cx.client.delete(&journal_path(name, ""))?;
        }
        JournalCommand::ListAbandoned => cx
            .print_body(&cx.client.get("abandoned-journals")?, |cx, rows: Vec<Value>| {
                list_abandoned(cx, &rows)
            })?,
        JournalCommand::Adopt { name, node, uid, confirmation } => {
            cx.print_info(&format!("Adopting journal \"{name}\" ..."))?;
            let body = CopyRequest { uid: Some(uid.clone()), ..copy_request(node, confirmation) };
            run_recovery(cx, &journal_path(name, "/adopt"), &body)?;
        }
        JournalCommand::RestoreCopy { name, sequence, node, confirmation } => {
            cx.print_info(&format!("Restoring copy {sequence} of journal \"{name}\" ..."))?;
            let body =
                CopyRequest { sequence: Some(*sequence), ..copy_request(node, confirmation) };
            run_recovery(cx, &journal_path(name, "/restore-copy"), &body)?;
        }
        JournalCommand::DiscardCopy { name, node, confirmation } => {
            cx.print_info(&format!(
                "Discarding a copy of journal \"{name}\" (it is kept as a saved copy) ..."
            ))?;
            let body = copy_request(node, confirmation);
            run_recovery(cx, &journal_path(name, "/discard-copy"), &body)?;
        }
        JournalCommand::Inspect { directory, even_if_in_use } => {
            offline::inspect_journal(cx, directory, *even_if_in_use)?;
        }
        JournalCommand::Verify { directory, even_if_in_use } => {
            offline::verify_journal(cx, directory, *even_if_in_use)?;
        }
    }
    Ok(())
}

fn copy_request(node: &str, confirmation: &Confirmation) -> CopyRequest {
    let &Confirmation { force, ref confirm, dry_run } = confirmation;
    let (node, confirm) = (node.to_owned(), confirm.clone());
    CopyRequest { node, force, confirm, dry_run, ..CopyRequest::default() }
}

/// Requests a recovery operation that may lose data, and prints its result.
fn run_recovery(cx: &mut CommandContext<'_>, path: &str, request: &CopyRequest) -> Result<()> {
    let body = cx.client.post(path, request)?;
    cx.print_body(&body, |cx, change: CopyChange| {
        let fields = body.as_object().into_iter().flatten();
        let pairs = fields.map(|(name, value)| (name.as_str(), value.clone()));
        let pairs = pairs.filter(|(name, _)| !matches!(*name, "done" | "risks"));
        cx.print_pairs(&pairs.collect::<Vec<_>>())?;
        print_outcome(cx, &change.risks, change.done)
    })
}

pub(crate) fn print_outcome(
    cx: &mut CommandContext<'_>,
    risks: &[String],
    done: bool,
) -> Result<()> {
    for risk in risks {
        writeln!(cx.out, "- {risk}")?;
    }
    if !done {
        writeln!(cx.out, "nothing was changed")?;
    }
    Ok(())
}

fn list_abandoned(cx: &mut CommandContext<'_>, journals: &[Value]) -> Result<()> {
    cx.print_info("Listing abandoned journals ...")?;
    let columns = ["name", "uid", "node", "sequence", "state_file_summary", "queues", "reason"];
    cx.print_columns(journals, &columns)
}

fn journal_path(name: &str, suffix: &str) -> String {
    format!("journals/{}{suffix}", encode_segment(name))
}

fn list_journals(cx: &mut CommandContext<'_>, journals: Vec<Journal>) -> Result<()> {
    cx.print_info("Listing journals ...")?;
    let row = |journal: Journal| {
        let state = journal.here.as_ref().map(|copy| match &copy.reason {
            Some(reason) => format!("{}: {reason}", copy.state),
            None => copy.state.to_string(),
        });
        vec![
            journal.name.into(),
            journal.active.into(),
            journal.backup.into(),
            journal.coordinated_sequence.into(),
            journal.queues.into(),
            journal.here.and_then(|copy| copy.sequence).into(),
            state.into(),
        ]
    };
    let columns = [
        "name",
        "active",
        "backup",
        "coordinated_sequence",
        "queues",
        "local_sequence",
        "state_here",
    ];
    cx.print(&Table::new(&columns, journals.into_iter().map(row).collect()))
}
