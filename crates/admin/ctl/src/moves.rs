//! Commands that move messages and replay dead letters.

use std::thread;
use std::time::Duration;

use admin_api::body::messages::NewMove;
use admin_api::moves::{MoveState, MoveStatus};
use serde_json::{Value, json};

use crate::cli::{Formatter, MoveOptions};
use crate::client::{decode, path};
use crate::exit::{CommandError, Result};
use crate::output::escape_controls;
use crate::run::CommandContext;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Progress is printed at most once in this many polls.
const POLLS_PER_LINE: u64 = 4;

const COLUMNS: [&str; 10] =
    ["id", "source", "destination", "state", "total", "moved", "skipped", "user", "node", "error"];

pub(crate) fn list(cx: &mut CommandContext<'_>, path: &str) -> Result<()> {
    cx.print_body(&cx.client.get(path)?, |cx, moves: Vec<MoveStatus>| {
        cx.print_columns(&moves, &COLUMNS)
    })
}

/// Moves messages to `destination`, or replays them if there is none.
pub(crate) fn run(
    cx: &mut CommandContext<'_>,
    source: &str,
    destination: Option<&String>,
    options: &MoveOptions,
) -> Result<()> {
    let request = NewMove {
        source: source.to_owned(),
        destination: destination.cloned(),
        replay: destination.is_none(),
        ids: (!options.ids.is_empty()).then(|| options.ids.iter().map(u64::to_string).collect()),
        group: options.group.clone(),
        reason: options.reason.clone(),
        limit: options.limit,
    };
    let path = path!("moves/{}", cx.arguments.vhost);
    let mut status: MoveStatus = decode(&cx.client.post(path, &request)?)?;
    let id = status.id.clone();
    cx.print_info(&format!("Started move {id}; it continues if this command is interrupted"))?;
    let (mut polls, mut printed) = (0_u64, String::new());
    while !options.no_wait && status.finished_at.is_none() {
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
    match status.state {
        MoveState::Failed => {
            Err(CommandError::unavailable(escape_controls(&status.error.unwrap_or_default())))
        }
        MoveState::Cancelled => Err(CommandError::incomplete("the move was cancelled")),
        MoveState::Completed
            if status.skipped > 0 && options.limit.map(u64::from) != Some(status.moved) =>
        {
            Err(CommandError::incomplete(format!("{} messages were not moved", status.skipped)))
        }
        MoveState::Running | MoveState::Cancelling | MoveState::Completed => Ok(()),
    }
}

fn format_progress(status: &MoveStatus) -> String {
    let total = status.total.map_or_else(|| "?".to_owned(), |total| total.to_string());
    let counts = format!("{} of {total} moved, {} skipped", status.moved, status.skipped);
    match &status.waiting {
        Some(reason) => format!("{counts}; waiting because {}", escape_controls(reason)),
        None => counts,
    }
}

fn print_result(cx: &mut CommandContext<'_>, status: &MoveStatus) -> Result<()> {
    let status = json!(status);
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(&status);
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
