//! `find_message`: repeats the steps of a search, and prints their results.

use std::io::{self, IsTerminal as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use admin_api::body::with_fields;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use signal_hook::consts::SIGINT;

use crate::browse::encode_query;
use crate::cli::{FindOptions, Formatter};
use crate::client::{elements, path};
use crate::exit::{CommandError, Exit, Result};
use crate::list::select_columns;
use crate::output::escape_controls;
use crate::run::CommandContext;

const COLUMNS: &str =
    "source_type source state reason id routing_key message_id death_reason death_queue holder";

/// The results of one step, or of all steps so far.
#[derive(Default, Serialize, Deserialize)]
struct Results {
    items: Vec<Value>,
    discards: Vec<Value>,
    not_covered: Vec<String>,
    progress: Value,
    next: Option<String>,
}

impl Results {
    fn describe_progress(&self) -> String {
        let [done, queues, searched, messages] =
            ["queues_done", "queues", "messages_searched", "messages"]
                .map(|name| self.progress[name].as_u64().unwrap_or_default());
        format!("Searched {done} of {queues} queues and {searched} of {messages} messages")
    }
}

pub(crate) fn run(cx: &mut CommandContext<'_>, options: &FindOptions) -> Result<()> {
    // The first Ctrl-C ends the search, and the second the process.
    let is_cancelled = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register_conditional_default(SIGINT, Arc::clone(&is_cancelled))?;
    signal_hook::flag::register(SIGINT, Arc::clone(&is_cancelled))?;
    let mut all = Results::default();
    let outcome = search(cx, options, &is_cancelled, &mut all);
    if all.progress.is_null() {
        return outcome;
    }
    if all.next.is_some() {
        all.not_covered.push("The remaining queues and messages: the search was stopped".into());
    }
    print(cx, &all)?;
    // The signal may have interrupted a request.
    if !is_cancelled.load(Ordering::Relaxed) {
        outcome?;
    }
    if all.items.is_empty() && all.discards.is_empty() {
        let reason = format!("no matching message was found in vhost '{}'", cx.arguments.vhost);
        return Err(CommandError::new(Exit::NotFound, reason));
    }
    Ok(())
}

fn search(
    cx: &CommandContext<'_>,
    options: &FindOptions,
    is_cancelled: &AtomicBool,
    all: &mut Results,
) -> Result<()> {
    let shows_progress = !cx.arguments.quiet && !cx.arguments.silent && io::stderr().is_terminal();
    loop {
        let query = encode_query(&[
            ("term", &options.term),
            ("header", &options.header),
            ("message_id", &options.message_id),
            ("correlation_id", &options.correlation_id),
            ("cursor", &all.next),
        ]);
        let url = format!("{}?{}", path!("find/{}", cx.arguments.vhost), query.join("&"));
        let step = cx.client.get::<Results>(&url);
        if shows_progress {
            eprint!("\r\x1b[K");
        }
        let step = step?;
        all.items.extend(step.items);
        all.discards.extend(step.discards);
        all.not_covered.extend(step.not_covered);
        (all.progress, all.next) = (step.progress, step.next);
        let found = all.items.len();
        if all.next.is_none() || found >= options.limit || is_cancelled.load(Ordering::Relaxed) {
            return Ok(());
        }
        if shows_progress {
            eprint!("{}; press Ctrl-C to stop", all.describe_progress());
        }
    }
}

fn print(cx: &mut CommandContext<'_>, all: &Results) -> Result<()> {
    if cx.arguments.formatter == Formatter::Json {
        return cx.print_json(&json!(all));
    }
    let mut rows = all.items.clone();
    for group in &all.discards {
        let place = json!({
            "source_type": group["source_type"], "source": group["source"],
            "state": "discarded", "reason": group["reason"],
        });
        rows.extend(elements(&group["messages"]).iter().map(|it| with_fields(it, &place)));
    }
    let columns = COLUMNS.split(' ').map(str::to_owned).collect();
    cx.print(&select_columns(&rows, columns, &[("holder", "holder.connection_name")]))?;
    cx.print_result(&format!("{}. Not covered:", all.describe_progress()))?;
    for gap in &all.not_covered {
        cx.print_result(&format!("- {}", escape_controls(gap)))?;
    }
    Ok(())
}
