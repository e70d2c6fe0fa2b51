//! `activation list|set` against a running cluster.

use serde_json::{Value, json};
use ureq::http::Method;

use crate::activation_offline::validate_sequence;
use crate::cli::{ActivationCommand, Command, Formatter};
use crate::client::{Response, encode_segment, error_for_status};
use crate::exit::{CommandError, Exit};
use crate::list;
use crate::run::CommandContext;

/// Executes an `activation` command without a data directory. Returns `false` for any other
/// command.
///
/// # Errors
/// Returns [`Exit::Unavailable`] if no majority is reachable, [`Exit::Busy`] if the lock is held or
/// the copy is in use, and [`Exit::Data`] if the request is refused.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool, CommandError> {
    match &cx.arguments.command {
        Command::Activation(ActivationCommand::List { directory: None, journal, .. }) => {
            list(cx, journal.as_deref())?;
        }
        Command::Activation(ActivationCommand::Set {
            directory: None,
            journal,
            to,
            local,
            coordinated,
            node,
            force,
            confirm,
            dry_run,
        }) => {
            validate_sequence(*to)?;
            let body = json!({
                "to": to, "node": node.as_deref().unwrap_or_default(), "force": force,
                "confirm": confirm.as_deref().unwrap_or_default(), "dry_run": dry_run,
            });
            // With neither flag, set both. The local sequence goes first because setting the
            // coordinated sequence looks for a matching copy.
            if *local || !*coordinated {
                set(cx, journal, "local", &body)?;
            }
            if *coordinated || !*local {
                set(cx, journal, "coordinated", &body)?;
            }
        }
        _ => return Ok(false),
    }
    Ok(true)
}

/// Prints one row per copy.
fn list(cx: &mut CommandContext<'_>, journal: Option<&str>) -> Result<(), CommandError> {
    let path = journal
        .map_or("activation".to_owned(), |name| format!("activation/{}", encode_segment(name)));
    let body = cx.client.get(&path)?;
    if cx.arguments.formatter == Formatter::Json {
        writeln!(cx.out, "{body}")?;
        return Ok(());
    }
    cx.print_info("Listing activation sequences ...")?;
    let single = [body];
    let journals = single[0].as_array().map_or(&single[..], Vec::as_slice);
    let mut rows = Vec::new();
    for journal in journals {
        for copy in journal["copies"].as_array().into_iter().flatten() {
            rows.push(json!({
                "journal": journal["journal"],
                "coordinated_sequence": journal["coordinated_sequence"],
                "lock": journal["lock"]["node"],
                "node": copy["node"],
                "local_sequence": copy["local_sequence"],
                "class": copy["class"],
                "may_start": copy["may_start"],
                "state": copy["state"],
                "waits_for": copy["waits_for"],
            }));
        }
    }
    let columns = [
        "journal",
        "coordinated_sequence",
        "lock",
        "node",
        "local_sequence",
        "class",
        "may_start",
        "state",
        "waits_for",
    ];
    cx.print(&list::select_columns(&rows, columns.map(str::to_owned).to_vec(), &[])?)
}

fn set(
    cx: &mut CommandContext<'_>,
    journal: &str,
    kind: &str,
    body: &Value,
) -> Result<(), CommandError> {
    let path = format!("activation/{}/{kind}", encode_segment(journal));
    let result =
        error_for_status_or_busy(cx.client.send(Method::PUT, &path, Some(body), &[])?)?.body;
    if cx.arguments.formatter == Formatter::Json {
        writeln!(cx.out, "{result}")?;
        return Ok(());
    }
    let to_text = |value: &Value| match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let location = result["node"].as_str().map(|node| format!(" on {node}")).unwrap_or_default();
    let (from, to) = (to_text(&result["from"]), to_text(&result["to"]));
    writeln!(cx.out, "journal '{journal}' {kind} sequence{location} from {from} to {to}")?;
    for warning in result["dangers"].as_array().into_iter().flatten() {
        writeln!(cx.out, "- {}", to_text(warning))?;
    }
    for copy in result["copies"].as_array().into_iter().flatten() {
        let (before, after) = (to_text(&copy["before"]), to_text(&copy["after"]));
        writeln!(cx.out, "copy on {}: {before}, then {after}", to_text(&copy["node"]))?;
    }
    if result["done"] == false {
        writeln!(cx.out, "nothing was changed")?;
    }
    Ok(())
}

/// Like [`error_for_status`], but maps 409 to [`Exit::Busy`].
///
/// # Errors
/// Returns an error if the status is not 2xx.
pub(crate) fn error_for_status_or_busy(response: Response) -> Result<Response, CommandError> {
    if response.status == 409 {
        return Err(CommandError::new(Exit::Busy, response.reason()));
    }
    error_for_status(response)
}
