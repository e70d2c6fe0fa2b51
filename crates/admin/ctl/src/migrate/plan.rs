//! Decides which shovels to start and delete, and when the migration has finished.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use super::queues::{Key, Queue, Queues, describe};
use super::state::{Record, Records, State};
use super::{streams, text};
use crate::client::{elements, encode_segment};

const MAX_NAME_BYTES: usize = 255;
/// RabbitMQ emits statistics every 5 seconds. Those of a quorum queue can take twice as long.
const STATISTICS_LAG: Duration = Duration::from_secs(10);
/// The delivery limit for a quorum queue that has none, but still counts deliveries in headers.
const NO_DELIVERY_LIMIT: i32 = i32::MAX;
/// A shovel cannot halt with a margin before a lower delivery limit.
const MIN_SAFE_DELIVERY_LIMIT: u64 = 4;
const NO_TARGET: &str = "it does not exist on Leveret";

/// The status of the migration's shovels, by the queue that each drains.
pub(super) type Shovels = BTreeMap<Key, Value>;

/// One reading of both brokers.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    pub(super) source: Queues,
    pub(super) target: Queues,
    pub(super) shovels: Shovels,
    /// Leveret has refused the last shovel, for example at its limit per virtual host.
    pub(super) is_full: bool,
    /// The time since the migration began, including earlier runs of the command.
    pub(super) age: Duration,
}

impl Snapshot {
    /// Why the source queue cannot be drained.
    pub(super) fn skip_reason(&self, key: &Key, records: &Records) -> Option<&'static str> {
        let Some(queue) = self.source.get(key) else { return Some("it was deleted on RabbitMQ") };
        let is_skipped = records.get(key).is_some_and(|record| record.is_skipped);
        queue
            .skip_reason()
            .or(is_skipped.then_some("it was not imported"))
            .or((!self.target.contains_key(key)).then_some(NO_TARGET))
    }
}

pub(super) fn shovel_name(queue: &str) -> String {
    let mut name = format!("migrate.{queue}");
    if name.len() > MAX_NAME_BYTES {
        let suffix = format!(".{:08x}", crc32fast::hash(queue.as_bytes()));
        name.truncate(name.floor_char_boundary(MAX_NAME_BYTES - suffix.len()));
        name.push_str(&suffix);
    }
    name
}

pub(super) fn shovel_path((vhost, queue): &Key) -> String {
    format!("parameters/shovel/{}/{}", encode_segment(vhost), encode_segment(&shovel_name(queue)))
}

/// The body of the request that creates a shovel. A stream is read from `offset`, if given.
pub(super) fn shovel_parameter(
    (vhost, queue): &Key,
    source: &Queue,
    source_uri: &str,
    offset: Option<u64>,
) -> Value {
    let without_limit = if source.is_quorum() { NO_DELIVERY_LIMIT } else { -1 };
    let mut parameter = json!({"value": {
        "src-uri": source_uri,
        "src-queue": queue,
        "src-predeclared": true,
        "src-auto-delete": false,
        "src-delivery-limit": source.delivery_limit().map_or(json!(without_limit), Value::from),
        "dest-uri": format!("amqp:///{}", encode_segment(vhost)),
        "dest-queue": queue,
        "dest-predeclared": true,
        "dest-keep-route": true,
    }});
    if source.delivery_limit().is_some_and(|limit| limit < MIN_SAFE_DELIVERY_LIMIT) {
        parameter["value"]["src-prefetch-count"] = json!(1);
    }
    if source.is_stream() {
        let start = offset.map_or(json!("first"), Value::from);
        parameter["value"]["src-consumer-args"]["x-stream-offset"] = start;
    }
    parameter
}

/// Selects the migration's shovels from a listing.
pub(super) fn parse_shovels(listing: &Value) -> Shovels {
    let own = |shovel: &Value| {
        let queue = shovel["src_queue"].as_str()?;
        let is_own = text(shovel, "name") == shovel_name(queue) && shovel["dest_queue"] == queue;
        is_own.then(|| ((text(shovel, "vhost").to_owned(), queue.to_owned()), shovel.clone()))
    };
    elements(listing).iter().filter_map(own).collect()
}

/// Adds a record for each queue that had messages in the `first` listing and disappeared from
/// RabbitMQ before its baseline, so that the comparison reports them as missing.
pub(super) fn record_deleted(state: &mut State, first: &Queues, snapshot: &Snapshot) {
    for (key, queue) in first {
        let initial = queue.messages().unwrap_or(0);
        if initial > 0 && queue.skip_reason().is_none() && !snapshot.source.contains_key(key) {
            state.insert(key.clone(), Record { initial, ..Record::default() });
        }
    }
}

/// Updates the records, and adds those of queues that can be drained. Returns the queues that have
/// been published to on RabbitMQ since the last reading.
pub(super) fn observe(state: &mut State, snapshot: &Snapshot) -> Vec<Key> {
    for (key, source) in &snapshot.source {
        if snapshot.skip_reason(key, &state.records).is_none()
            && let Some(record) = snapshot.target.get(key).and_then(|to| Record::new(source, to))
        {
            state.insert(key.clone(), record);
        }
    }
    let mut published = Vec::new();
    for (key, record) in state.records.iter_mut().filter(|(_, record)| !record.is_skipped) {
        if snapshot.source.get(key).is_some_and(|source| record.observe_source(source)) {
            published.push(key.clone());
        }
        if let Some(target) = snapshot.target.get(key) {
            record.observe_target(target, snapshot.age);
        }
        record.observe_shovel(snapshot.shovels.get(key));
        if let Some(stream) = snapshot.source.get(key).filter(|queue| queue.is_stream()) {
            streams::observe(record, stream);
        }
    }
    published
}

/// The next changes, and what remains to be done.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) start: Vec<Key>,
    pub(super) delete: Vec<Key>,
    /// Queues that have messages to forward.
    backlog: Vec<Key>,
    messages: u64,
    /// The part of the backlog that has delayed retries.
    delayed: Vec<Key>,
    /// Queues for which either broker has no statistics, and streams whose end is unknown.
    unknown: Vec<Key>,
    /// Queues that could be drained if they existed on Leveret.
    without_target: Vec<Key>,
}

impl Plan {
    pub(super) fn new(records: &Records, snapshot: &Snapshot, parallel: usize) -> Self {
        let mut plan = Self::default();
        let mut waiting: Vec<&Key> = Vec::new();
        let mut expiring: Vec<&Key> = Vec::new();
        let mut idle: Vec<&Key> = Vec::new();
        let mut is_full = snapshot.is_full;
        for (key, source) in &snapshot.source {
            if let Some(reason) = snapshot.skip_reason(key, records) {
                plan.without_target.extend((reason == NO_TARGET).then(|| key.clone()));
                continue;
            }
            let shovel = snapshot.shovels.get(key);
            let is_target_up = snapshot.target.get(key).and_then(Queue::messages).is_some();
            let record = records.get(key).filter(|_| is_target_up);
            match record.and_then(|record| remaining(record, source, shovel)) {
                None => plan.unknown.push(key.clone()),
                Some(0) => idle.extend(shovel.map(|_| key)),
                Some(count) => {
                    // The cause may be a connection limit.
                    is_full |= shovel.is_some_and(|shovel| shovel["state"] == "terminated");
                    plan.messages += count;
                    plan.backlog.push(key.clone());
                    plan.delayed.extend(source.has_delayed().then(|| key.clone()));
                    let list =
                        if source.expires().is_some() { &mut expiring } else { &mut waiting };
                    list.extend(shovel.is_none().then_some(key));
                }
            }
        }
        let obsolete = |key: &&Key| snapshot.skip_reason(key, records).is_some();
        plan.delete = snapshot.shovels.keys().filter(obsolete).cloned().collect();
        // A queue that could expire on RabbitMQ while it waits starts regardless of `parallel`.
        let running = snapshot.shovels.len() + expiring.len();
        // An idle shovel stays for late messages, unless another queue needs its place.
        let wanted = running - plan.delete.len() + waiting.len();
        let excess = if is_full { idle.len() } else { wanted.saturating_sub(parallel) };
        plan.delete.extend(idle.into_iter().take(excess).cloned());
        let free = parallel.saturating_sub(running - plan.delete.len());
        plan.start = expiring.into_iter().chain(waiting.into_iter().take(free)).cloned().collect();
        plan
    }

    pub(super) fn is_drained(&self) -> bool {
        self.backlog.is_empty() && self.unknown.is_empty()
    }

    /// The lines of a progress report. `published` are the queues with active publishers.
    pub(super) fn progress(
        &self,
        records: &Records,
        shovels: &Shovels,
        published: &[Key],
    ) -> Vec<String> {
        let forwarded: u64 = records.values().map(|record| record.forwarded.total).sum();
        let mut lines = vec![format!(
            "Forwarded {forwarded} messages; {} remain in {} queues",
            self.messages,
            self.backlog.len()
        )];
        let mut by_reason: BTreeMap<&str, Vec<Key>> = BTreeMap::new();
        for (key, shovel) in shovels {
            if let Some(reason) = shovel["reason"].as_str() {
                by_reason.entry(reason).or_default().push(key.clone());
            }
        }
        for (reason, keys) in by_reason {
            lines.push(format!("  blocked: {}: {reason}", describe_some(&keys)));
        }
        for (keys, state) in [
            (&self.without_target, "not drained, because they do not exist on Leveret"),
            (&self.unknown, "waiting for statistics or for the end of a stream"),
            (&self.delayed, "waiting until delayed retries are due"),
        ] {
            lines.extend((!keys.is_empty()).then(|| format!("  {state}: {}", describe_some(keys))));
        }
        if !published.is_empty() {
            lines.push(format!(
                "  still receiving messages on RabbitMQ: {}",
                describe_some(published)
            ));
        } else if self.is_drained() {
            lines.push("  verifying that RabbitMQ stays empty and idle".to_owned());
        }
        lines
    }
}

/// The messages that a shovel can still forward, if that is known.
fn remaining(record: &Record, source: &Queue, shovel: Option<&Value>) -> Option<u64> {
    if record.failure().is_some() {
        return Some(0);
    }
    let count = source.messages()?;
    let count = if source.is_stream() {
        streams::remaining(record, count)?
    } else {
        count.saturating_sub(record.most_unforwardable)
    };
    Some(count.max(shovel.and_then(|shovel| shovel["pending"].as_u64()).unwrap_or(0)))
}

fn describe_some(keys: &[Key]) -> String {
    const SHOWN: usize = 5;
    let mut names: Vec<String> = keys.iter().take(SHOWN).map(describe).collect();
    if keys.len() > SHOWN {
        names.push(format!("and {} more", keys.len() - SHOWN));
    }
    names.join(", ")
}

/// How long it takes until RabbitMQ's statistics show a change.
pub(super) fn statistics_lag(quiet_period: Duration) -> Duration {
    quiet_period.min(STATISTICS_LAG)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Continue,
    DeleteShovels,
    Finish,
}

/// Waits for the quiet period, and then verifies that no messages are requeued once the shovels
/// are gone.
#[derive(Debug, Default)]
pub(super) struct Completion {
    quiet_since: Option<Duration>,
    is_verifying: bool,
}

impl Completion {
    /// `now` is the time since the command started.
    pub(super) fn advance(
        &mut self,
        now: Duration,
        period: Duration,
        is_quiet: bool,
        has_shovels: bool,
    ) -> Step {
        if !is_quiet {
            *self = Self::default();
            return Step::Continue;
        }
        let required = if self.is_verifying { statistics_lag(period) } else { period };
        if now < *self.quiet_since.get_or_insert(now) + required {
            Step::Continue
        } else if has_shovels {
            *self = Self { quiet_since: None, is_verifying: true };
            Step::DeleteShovels
        } else {
            Step::Finish
        }
    }
}
