//! `find_message`: repeats the steps of a search, and prints their results.

use std::collections::BTreeMap;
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
use crate::discards::format_time;
use crate::exit::{CommandError, Exit, Result};
use crate::list::select_columns;
use crate::output::{escape_controls, to_text};
use crate::run::CommandContext;

const COLUMNS: &str = "source_type source state reason id routing_key message_id death_reason \
                       death_queue holder left_at correlation_id delivery_count last_error";
/// The number of skipped queues that are named for each reason, unless the output is JSON.
const MAX_NAMED: usize = 10;

/// The results of one step, or of all steps so far.
#[derive(Default, Serialize, Deserialize)]
struct Results {
    items: Vec<Value>,
    #[serde(default)]
    settled: Vec<Value>,
    discards: Vec<Value>,
    #[serde(default)]
    skipped_queues: BTreeMap<String, Vec<String>>,
    #[serde(default)]
    unreachable_nodes: Vec<String>,
    not_covered: Vec<String>,
    progress: Value,
    next: Option<String>,
}

impl Results {
    fn is_complete(&self) -> bool {
        self.next.is_none() && self.skipped_queues.is_empty() && self.unreachable_nodes.is_empty()
    }

    fn describe_progress(&self) -> String {
        let [done, queues, searched, messages] =
            ["queues_done", "queues", "messages_searched", "messages"]
                .map(|name| self.progress[name].as_u64().unwrap_or_default());
        let skipped: usize = self.skipped_queues.values().map(Vec::len).sum();
        let (done, messages) = (done.saturating_sub(skipped as u64), messages.max(searched));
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
        let cause = if all.items.len() + all.settled.len() < options.limit {
            "was stopped"
        } else {
            "reached --limit"
        };
        all.not_covered.push(format!("The remaining queues and messages: the search {cause}"));
    }
    print(cx, &all)?;
    // The signal may have interrupted a request.
    if !is_cancelled.load(Ordering::Relaxed) {
        outcome?;
    }
    if all.items.is_empty() && all.settled.is_empty() && all.discards.is_empty() {
        let reason = format!("no matching message was found in vhost '{}'", cx.arguments.vhost);
        return Err(if all.is_complete() {
            CommandError::new(Exit::NotFound, reason)
        } else {
            CommandError::incomplete(format!("{reason}, but the search is incomplete"))
        });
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
        all.settled.extend(step.settled);
        all.discards.extend(step.discards);
        for (reason, queues) in step.skipped_queues {
            all.skipped_queues.entry(reason).or_default().extend(queues);
        }
        all.unreachable_nodes.extend(step.unreachable_nodes);
        all.not_covered.extend(step.not_covered);
        (all.progress, all.next) = (step.progress, step.next);
        let found = all.items.len() + all.settled.len();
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
    rows.extend(all.settled.iter().map(|message| {
        let place = json!({
            "source_type": "queue", "state": "settled", "reason": message["outcome"],
            "left_at": message["settled_at"].as_u64().and_then(format_time),
        });
        with_fields(message, place)
    }));
    for group in &all.discards {
        rows.extend(elements(&group["messages"]).iter().map(|message| {
            let place = json!({
                "source_type": group["source_type"], "source": group["source"],
                "state": "discarded", "reason": group["reason"],
                "left_at": message["time"].as_u64().and_then(format_time),
            });
            with_fields(message, place)
        }));
    }
    for holder in rows.iter_mut().filter_map(|row| row.get_mut("holder")) {
        let parts = ["user", "consumer_tag", "connection_name"].map(|it| holder[it].as_str());
        *holder = parts.into_iter().flatten().collect::<Vec<_>>().join(", ").into();
    }
    let columns = COLUMNS.split(' ').map(str::to_owned).collect();
    cx.print(&select_columns(&rows, columns, &[]))?;
    let set_aside =
        |it: &Value| Some((it["set_aside_from"].as_str()?.to_owned(), it["id"].clone()));
    for (source, id) in all.items.iter().filter_map(set_aside) {
        let (source, id) = (escape_controls(&source), to_text(&id));
        cx.print_result(&format!(
            "Message {id} for '{source}' was set aside. Remove the reason above, then run \
             `replay_dead_letters amq.set-aside --ids {id}`."
        ))?;
    }
    cx.print_result(&format!("{}. Not covered:", all.describe_progress()))?;
    let skipped = all.skipped_queues.iter().map(|(reason, names)| {
        let listed = names[..names.len().min(MAX_NAMED)].join(", ");
        let more = if names.len() > MAX_NAMED { ", ..." } else { "" };
        format!("{} of the queues ({listed}{more}): {reason}", names.len())
    });
    for gap in skipped.chain(all.not_covered.iter().cloned()) {
        cx.print_result(&format!("- {}", escape_controls(&gap)))?;
    }
    Ok(())
}
