//! `activation list|set` against a running cluster.

use serde_json::{Value, json};
use ureq::http::Method;

use crate::activation_offline::validate_sequence;
use crate::cli::{ActivationCommand, Command, Formatter};
use crate::client::{elements, encode_segment, error_for_status_or_busy};
use crate::exit::Result;
use crate::output::to_text;
use crate::run::CommandContext;

/// Executes an `activation` command without a data directory. Returns `false` for any other
/// command.
///
/// # Errors
/// The exit status is `Unavailable` if no majority is reachable, `Busy` if the lock is held or the
/// copy is in use, and `Data` if the request is refused.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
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
fn list(cx: &mut CommandContext<'_>, journal: Option<&str>) -> Result<()> {
    let path = journal
        .map_or("activation".to_owned(), |name| format!("activation/{}", encode_segment(name)));
    let body = cx.client.get(&path)?;
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(&body);
    }
    cx.print_info("Listing activation sequences ...")?;
    let single = [body];
    let journals = single[0].as_array().map_or(&single[..], Vec::as_slice);
    let mut rows = Vec::new();
    for journal in journals {
        for copy in elements(&journal["copies"]) {
            rows.push(json!({
                "journal": journal["journal"],
                "coordinated_sequence": journal["coordinated_sequence"],
                "lock": journal["lock"]["node"],
                "node": copy["node"],
                "local_sequence": copy["local_sequence"],
                "class": copy["class"],
                "may_activate": copy["may_activate"],
                "state": copy["state"],
                "wait_reason": copy["wait_reason"],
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
        "may_activate",
        "state",
        "wait_reason",
    ];
    cx.print_columns(&rows, &columns)
}

fn set(cx: &mut CommandContext<'_>, journal: &str, kind: &str, body: &Value) -> Result<()> {
    let path = format!("activation/{}/{kind}", encode_segment(journal));
    let result =
        error_for_status_or_busy(cx.client.send(Method::PUT, &path, Some(body), &[])?)?.body;
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(&result);
    }
    let location = result["node"].as_str().map(|node| format!(" on {node}")).unwrap_or_default();
    let (from, to) = (to_text(&result["from"]), to_text(&result["to"]));
    writeln!(cx.out, "journal '{journal}' {kind} sequence{location} from {from} to {to}")?;
    for warning in elements(&result["risks"]) {
        writeln!(cx.out, "- {}", to_text(warning))?;
    }
    for copy in elements(&result["copies"]) {
        let (before, after) = (to_text(&copy["before"]), to_text(&copy["after"]));
        writeln!(cx.out, "copy on {}: {before}, then {after}", to_text(&copy["node"]))?;
    }
    if result["done"] == false {
        writeln!(cx.out, "nothing was changed")?;
    }
    Ok(())
}
