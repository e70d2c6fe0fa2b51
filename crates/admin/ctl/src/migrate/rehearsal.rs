//! Copies a sample of each queue with shovels that acknowledge nothing.
//!
//! RabbitMQ has no remote way to read a queue without a delivery, and a delivery that is never
//! acknowledged can count as failed. A queue is therefore sampled only if no number of failed
//! deliveries can remove a message.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use ureq::http::Method;

use super::check::{Finding, Level};
use super::plan::{self, Shovels};
use super::queues::{self, Key, Queue, Queues};
use super::source::Source;
use super::{http, is_selected, text};
use crate::cli::MigrateOptions;
use crate::client::{Client, elements, encode_segment};
use crate::exit::{CommandError, Result};
use crate::run::CommandContext;

/// With a virtual host's name appended, the global parameter that says that it may hold samples. It
/// is not part of a migration's state, because the samples outlast `--abort`.
const MARKER: &str = "leveret_rehearsal.";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for a sample. Consumers on RabbitMQ may have taken the expected messages.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A shovel returns its messages and deletes itself after this time, in case the command is killed.
const SHOVEL_LIFETIME_SECS: u64 = 120;
const SIDE_EFFECTS: &str = "sampled messages stay on RabbitMQ, but they are held for a moment, so \
    consumers can get later ones first. They become redelivered, their delivery counts rise and \
    delayed retries apply to them. Quorum queues can reorder them, and x-expires timers restart";

/// Whether a queue has messages to sample, and if so how many, or why they must not be read.
pub(super) type Samples = BTreeMap<Key, Result<u64, &'static str>>;

pub(super) fn select(queues: &Queues, size: u16) -> Samples {
    let is_limited = |it: &Queue| it.delivery_limit().or(it.setting("delivery-limit")).is_some();
    let limited = queues.iter().filter(|(_, queue)| is_limited(queue));
    let limited_vhosts: BTreeSet<&String> = limited.map(|((vhost, _), _)| vhost).collect();
    let sample = |key: &Key, queue: &Queue| {
        let ready = queue.ready().ok_or("it has no statistics")?;
        // RabbitMQ 4 passes the delivery count on to a dead letter.
        let has_route = queue.value("dead-letter-exchange").is_some();
        let feeds_limit = has_route && limited_vhosts.contains(&key.0);
        let hazards = [
            (is_limited(queue), "a returned message could exceed its delivery limit"),
            (feeds_limit, "its dead letters could exceed the delivery limit of another queue"),
            (queue.drops_head(), "its length limit could drop a returned message"),
            (queue.has_sole_consumer(), "it admits only one active consumer"),
        ];
        let hazard = hazards.into_iter().find_map(|(applies, reason)| applies.then_some(reason));
        queue.skip_reason().or(hazard).map_or(Ok(ready.min(size.into())), Err)
    };
    let filled = queues.iter().filter(|(_, queue)| queue.ready() != Some(0));
    filled.map(|(key, queue)| (key.clone(), sample(key, queue))).collect()
}

/// Returns findings that describe a rehearsal's side effects on RabbitMQ and the queues that it skips.
pub(super) fn announce(queues: &Queues, size: u16) -> Vec<Finding> {
    let samples = select(queues, size);
    let empty = Finding::new(Level::Info, "", "rehearsal", &describe_empty(queues, samples.len()));
    let skipped = samples.iter().filter_map(|(key, sample)| {
        let detail = format!("not sampled: {}", sample.err()?);
        Some(Finding::about(Level::Warning, "queue", key, &detail))
    });
    skipped.chain([empty, Finding::new(Level::Warning, "", "rehearsal", SIDE_EFFECTS)]).collect()
}

fn describe_empty(queues: &Queues, filled: usize) -> String {
    let empty = queues.len() - filled;
    format!("{empty} queues have no ready messages according to RabbitMQ's statistics")
}

/// The virtual hosts that may hold samples, according to a listing of global parameters.
fn marked_vhosts(parameters: &Value) -> impl Iterator<Item = &str> {
    elements(parameters).iter().filter_map(|entry| text(entry, "name").strip_prefix(MARKER))
}

fn marker_path(vhost: &str) -> String {
    format!("global-parameters/{MARKER}{}", encode_segment(vhost))
}

/// Returns an error for each queue to migrate that may hold a sample, or dead letters of one. They
/// are not deleted, because they cannot be told from other messages.
pub(super) fn check(client: &Client, parameters: &Value, source: &Queues) -> Result<Vec<Finding>> {
    let vhosts: Vec<String> = marked_vhosts(parameters).map(str::to_owned).collect();
    if vhosts.is_empty() {
        return Ok(Vec::new());
    }
    let shovels = plan::parse_shovels(&http::get(client, "shovels")?);
    let mut targets = queues::parse(&http::get(client, queues::PATH)?, &vhosts);
    targets.retain(|key, queue| queue.messages() != Some(0) || shovels.contains_key(key));
    let finding = |key: &Key| {
        let has_shovel = shovels.contains_key(key);
        let stop = if has_shovel { "Stop its shovel with `migrate --abort`. " } else { "" };
        let detail = format!(
            "may hold copies from a rehearsal. {stop}Purge or delete it on Leveret, which over \
             HTTP needs permissions in the virtual host. To keep the messages, run \
             `clear_global_parameter {MARKER}{}`",
            key.0
        );
        Finding::about(Level::Error, "queue", key, &detail)
    };
    Ok(targets.keys().filter(|key| source.contains_key(*key)).map(finding).collect())
}

/// Call when the selected virtual hosts have passed [`check`].
pub(super) fn forget(client: &Client, parameters: &Value, only_vhosts: &[String]) -> Result<()> {
    let mut vhosts = marked_vhosts(parameters).filter(|vhost| is_selected(only_vhosts, vhost));
    vhosts.try_for_each(|vhost| http::delete(client, &marker_path(vhost)))
}

/// Copies the samples, except those of the queues that the import has `skipped`.
///
/// # Errors
/// The exit status is `Data` if a shovel has failed, and `Incomplete` if a queue was left out.
pub(super) fn run(
    cx: &mut CommandContext<'_>,
    source: &Source<'_>,
    options: &MigrateOptions,
    skipped: &BTreeSet<Key>,
) -> Result<()> {
    let client = &cx.client;
    let listing = source.queues()?;
    let keys: Vec<Key> = select(&listing, options.sample).into_keys().collect();
    let mut rows = Vec::new();
    for batch in keys.chunks(options.parallel.get()) {
        let targets = queues::parse(&http::get(client, queues::PATH)?, &[]);
        // A policy may have added a limit since the last batch.
        let sources = source.queues()?;
        let samples = select(&sources, options.sample);
        let mut sizes = BTreeMap::new();
        for (key, sample) in batch.iter().filter_map(|key| samples.get_key_value(key)) {
            let target = targets.get(key).filter(|_| !skipped.contains(key));
            match (*sample, target.map(|queue| queue.messages().unwrap_or(0))) {
                (Err(reason), _) => rows.push(row(key, "skipped", 0, reason)),
                (_, None) => rows.push(row(key, "skipped", 0, "it was not imported")),
                (_, Some(1..)) => rows.push(row(key, "skipped", 0, "it has messages on Leveret")),
                (Ok(size), Some(0)) => {
                    let marker = json!({"value": true});
                    http::send(client, Method::PUT, &marker_path(&key.0), Some(&marker))?;
                    let body = shovel_parameter(key, &sources[key], &source.amqp.uri(&key.0), size);
                    http::send(client, Method::PUT, &plan::shovel_path(key), Some(&body))?;
                    sizes.insert(key, size);
                }
            }
        }
        let shovels = await_samples(client, &sizes)?;
        for key in sizes.into_keys() {
            http::retry(|| http::delete(client, &plan::shovel_path(key)))?;
            let status = shovels.get(key).unwrap_or(&Value::Null);
            rows.push(match (count(status, "forwarded"), text(status, "reason")) {
                (0, "") => row(key, "failed", 0, "RabbitMQ delivered no message in time"),
                (copied, "") => row(key, "sampled", copied, ""),
                (copied, reason) => row(key, "failed", copied, reason),
            });
        }
    }
    cx.print_columns(&rows, &["vhost", "queue", "outcome", "copied", "note"])?;
    let [sampled, left_out, failed] = ["sampled", "skipped", "failed"]
        .map(|outcome| rows.iter().filter(|row| row["outcome"] == outcome).count());
    let empty = describe_empty(&listing, rows.len());
    let summary = format!(
        "The rehearsal has sampled {sampled} queues, skipped {left_out} and failed for {failed}. \
         Another {empty}. All messages stay on RabbitMQ. Remove the copies from Leveret before \
         you migrate."
    );
    match (left_out, failed) {
        (0, 0) => cx.print_result(&summary),
        (_, 0) => Err(CommandError::incomplete(summary)),
        _ => Err(CommandError::data(summary)),
    }
}

fn row((vhost, queue): &Key, outcome: &str, copied: u64, note: &str) -> Value {
    json!({"vhost": vhost, "queue": queue, "outcome": outcome, "copied": copied, "note": note})
}

fn count(status: &Value, field: &str) -> u64 {
    status[field].as_u64().unwrap_or(0)
}

/// The shovel of a migration, except that it stops at `size` messages and does not reconnect.
pub(super) fn shovel_parameter(key: &Key, source: &Queue, source_uri: &str, size: u64) -> Value {
    let mut parameter = plan::shovel_parameter(key, source, source_uri, None);
    let value = &mut parameter["value"];
    value["src-keep-messages"] = json!(true);
    value["src-prefetch-count"] = json!(size);
    value["src-delete-after-duration"] = json!(SHOVEL_LIFETIME_SECS);
    value["reconnect-delay"] = json!(0);
    parameter
}

/// Returns the status of the shovels once each has its sample or has failed, or at the timeout.
fn await_samples(client: &Client, sizes: &BTreeMap<&Key, u64>) -> Result<Shovels> {
    let started_at = Instant::now();
    loop {
        let shovels = plan::parse_shovels(&http::retry(|| http::get(client, "shovels"))?);
        let is_done = sizes.iter().all(|(key, size)| {
            let status = shovels.get(*key).unwrap_or(&Value::Null);
            let received = count(status, "forwarded") + count(status, "unforwardable_count");
            received >= *size || status["is_halted"] == true
        });
        if is_done || started_at.elapsed() >= TIMEOUT {
            return Ok(shovels);
        }
        thread::sleep(POLL_INTERVAL);
    }
}
