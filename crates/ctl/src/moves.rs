//! Commands that move messages and replay dead letters.

use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use ureq::http::Method;

use crate::cli::{Command, Formatter, MoveOptions, QueueCommand};
use crate::client::{elements, encode_segment, error_for_status};
use crate::exit::{CommandError, Result};
use crate::output::to_text;
use crate::run::CommandContext;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Progress is printed at most once in this many polls.
const POLLS_PER_LINE: u64 = 4;

const COLUMNS: [&str; 10] =
    ["id", "source", "destination", "state", "total", "moved", "skipped", "user", "node", "error"];

/// Executes the command. Returns `false` if it belongs to another module.
///
/// # Errors
/// The exit status is `Unavailable` if a move fails or is cancelled while the command waits for it.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    let path = format!("moves/{}", encode_segment(&cx.arguments.vhost));
    match &cx.arguments.command {
        Command::Queue(QueueCommand::MoveMessages { source, destination, options }) => {
            run(cx, &path, json!({"source": source, "destination": destination}), options)?;
        }
        Command::Queue(QueueCommand::ReplayDeadLetters { source, options }) => {
            run(cx, &path, json!({"source": source, "replay": true}), options)?;
        }
        Command::Queue(QueueCommand::ListMoves) => {
            let moves = cx.client.get(&path)?;
            if cx.arguments.formatter == Formatter::Json {
                cx.print_json(&moves)?;
            } else {
                cx.print_columns(elements(&moves), &COLUMNS)?;
            }
        }
        Command::Queue(QueueCommand::CancelMove { id }) => {
            cx.print_info(&format!("Cancelling move {id} ..."))?;
            cx.client.delete(&format!("{path}/{}", encode_segment(id)))?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn run(
    cx: &mut CommandContext<'_>,
    path: &str,
    mut body: Value,
    options: &MoveOptions,
) -> Result<()> {
    if !options.ids.is_empty() {
        body["ids"] = options.ids.iter().map(u64::to_string).collect();
    }
    if let Some(limit) = options.limit {
        body["limit"] = json!(limit);
    }
    let mut status = error_for_status(cx.client.send(Method::POST, path, Some(&body), &[])?)?.body;
    let id = to_text(&status["id"]);
    cx.print_info(&format!("Started move {id}; it continues if this command is interrupted"))?;
    let (mut polls, mut printed) = (0_u64, String::new());
    while !options.no_wait && status["finished_at"].is_null() {
        thread::sleep(POLL_INTERVAL);
        status = cx.client.get(&format!("{path}/{id}"))?;
        polls += 1;
        let line = format_progress(&status);
        if polls.is_multiple_of(POLLS_PER_LINE) && line != printed {
            cx.print_info(&line)?;
            printed = line;
        }
    }
    print_result(cx, &status)?;
    match status["state"].as_str() {
        Some("failed") => Err(CommandError::unavailable(to_one_line(&status["error"]))),
        Some("cancelled") => Err(CommandError::unavailable("the move was cancelled")),
        _ => Ok(()),
    }
}

fn format_progress(status: &Value) -> String {
    let total = status["total"].as_u64().map_or_else(|| "?".to_owned(), |total| total.to_string());
    let counts = format!("{} of {total} moved, {} skipped", status["moved"], status["skipped"]);
    if status["waiting"].is_null() {
        return counts;
    }
    format!("{counts}; waiting because {}", to_one_line(&status["waiting"]))
}

/// The reasons contain queue names, which may contain terminal escape sequences.
fn to_one_line(reason: &Value) -> String {
    to_text(reason).replace(char::is_control, " ")
}

fn print_result(cx: &mut CommandContext<'_>, status: &Value) -> Result<()> {
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(status);
    }
    let totals = ["id", "state", "moved", "skipped"].map(|name| (name, status[name].clone()));
    let reasons = status["skip_reasons"].as_object().into_iter().flatten();
    let counts = reasons
        .map(|(name, count)| (name.as_str(), count.clone()))
        .chain([("possible_duplicates", status["possible_duplicates"].clone())])
        .filter(|(_, count)| count.as_u64() > Some(0));
    let pairs: Vec<(&str, Value)> = totals.into_iter().chain(counts).collect();
    cx.print_pairs(&pairs)
}
