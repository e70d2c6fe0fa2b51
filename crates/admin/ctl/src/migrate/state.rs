//! The state of a migration, which is saved in global parameters so that the command can resume.
//!
//! [`PARAMETER`] holds the header, and `PARAMETER.N` holds page N of the per-queue records.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::{Duration, UNIX_EPOCH};

use admin_api::links::Fingerprint;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use ureq::http::Method;

use super::queues::{Key, Queue};
use super::streams::CopyProgress;
use super::{http, text};
use crate::client::{Client, elements, encode_segment};
use crate::exit::{CommandError, Result};

pub(super) const PARAMETER: &str = "leveret_migration";
/// A parameter may take 256 KiB of memory when parsed, and a record takes about 16 KiB.
const RECORDS_PER_PAGE: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    Importing,
    Draining,
    Finished,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Header {
    /// The source's internal cluster ID, which is the same through all of its nodes.
    pub(super) source_id: String,
    pub(super) source_url: String,
    pub(super) source_user: String,
    /// The sorted values of `--only-vhost`.
    pub(super) vhosts: Vec<String>,
    pub(super) phase: Phase,
    /// When the first run began, in seconds since the Unix epoch.
    #[serde(default)]
    pub(super) started_at: u64,
}

pub(super) fn unix_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

impl Header {
    /// Whether this run continues the saved migration. Fails if another one is unfinished.
    pub(super) fn resumes(&self, saved: Option<&Self>) -> Result<bool> {
        match saved {
            Some(saved) if saved.source_id == self.source_id && saved.vhosts == self.vhosts => {
                Ok(true)
            }
            Some(saved) if saved.phase != Phase::Finished => {
                let vhosts =
                    saved.vhosts.iter().flat_map(|vhost| [" --only-vhost ", vhost.as_str()]);
                Err(CommandError::data(format!(
                    "another migration is unfinished. Continue it with `migrate {} --source-user \
                     {}{}`, or end it with `migrate --abort`",
                    saved.source_url,
                    saved.source_user,
                    vhosts.collect::<String>()
                )))
            }
            _ => Ok(false),
        }
    }
}

/// The growth of a broker's counter, which may restart from zero.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Counter {
    /// The last value that was read.
    pub(super) last: u64,
    /// A lower bound, because increments between the last reading and a restart are not seen.
    pub(super) total: u64,
}

impl Counter {
    fn starting_at(value: Option<u64>) -> Self {
        Self { last: value.unwrap_or(0), ..Self::default() }
    }

    pub(super) fn observe(&mut self, value: Option<u64>) {
        let Some(value) = value else { return };
        self.total += value.checked_sub(self.last).unwrap_or(value);
        self.last = value;
    }
}

/// The baselines and counters of one queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about a queue")]
pub(super) struct Record {
    /// A record never changes its page, so an interrupted save loses none.
    pub(super) page: usize,
    /// The import skipped the queue, so a queue of this name on Leveret is a different one.
    pub(super) is_skipped: bool,
    /// Messages on RabbitMQ at the start.
    pub(super) initial: u64,
    /// Messages on Leveret at the start.
    pub(super) target_initial: u64,
    /// Publishes on RabbitMQ.
    pub(super) published: Counter,
    /// Messages that any consumer, including the shovel, removed on RabbitMQ.
    pub(super) consumed: Counter,
    /// Deliveries on RabbitMQ, including those that were rejected.
    pub(super) delivered: Counter,
    /// One of RabbitMQ's counters has fallen or disappeared, so they are incomplete.
    pub(super) has_source_restarted: bool,
    /// The command was interrupted, so a restart of a broker or a shovel may have gone unnoticed.
    pub(super) was_resumed: bool,
    /// Messages that entered the queue on Leveret, including the shovel's.
    pub(super) arrived: Counter,
    /// Messages that left it after a delivery.
    pub(super) taken: Counter,
    /// Messages that left it without one.
    pub(super) evicted: Counter,
    /// The last `counters_id` of the queue on Leveret.
    pub(super) counters_id: Option<String>,
    /// That ID has changed, so Leveret's counters are incomplete.
    pub(super) has_target_restarted: bool,
    /// At some reading, a length limit or TTL on Leveret could have removed a forwarded message.
    pub(super) may_have_discarded: bool,
    /// The queue on Leveret has had consumers at some reading.
    pub(super) had_consumers: bool,
    pub(super) forwarded: Counter,
    pub(super) forwarded_again: Counter,
    pub(super) possible_duplicates: Counter,
    /// Offsets of a stream that retention removed before they were read.
    pub(super) skipped: Counter,
    /// Its total counts the messages of a stream that were not copied.
    pub(super) unforwardable: Counter,
    /// The `started_at` of the queue's shovel, while there is one.
    pub(super) shovel_started_at: Option<u64>,
    /// A shovel has restarted, so its counters are incomplete.
    pub(super) has_shovel_restarted: bool,
    /// The offset on RabbitMQ up to which a stream has been copied, exclusive.
    pub(super) offset: Option<u64>,
    /// The offset in the definition of a stream's shovel. Changing it would discard the shovel's
    /// position, which stays before any message that it could not forward.
    pub(super) shovel_offset: Option<u64>,
    /// The last message of a stream at the last search. It identifies the stream.
    pub(super) last_message: Option<Fingerprint>,
    /// The time of a stream's oldest message on RabbitMQ, which changes when retention acts.
    pub(super) first_timestamp: Option<u64>,
    /// Retention acted on RabbitMQ while a stream was not known to be copied.
    pub(super) was_truncated: bool,
    /// Not saved, so that every run looks for new messages in a stream.
    #[serde(skip)]
    pub(super) copy: CopyProgress,
    /// The last status of the queue's shovel, even if that has been deleted. Not saved, so that
    /// every run tries the messages again that were left on RabbitMQ.
    #[serde(skip)]
    pub(super) shovel: Value,
    /// The most such messages that a shovel has had at once. It counts anew on each connection.
    #[serde(skip)]
    pub(super) most_unforwardable: u64,
    /// The descriptions of such messages, with the reason. Too large to be saved.
    #[serde(skip)]
    pub(super) unforwardable_messages: BTreeSet<String>,
}

impl Record {
    /// Takes the baselines. Returns `None` unless both queues have statistics.
    pub(super) fn new(source: &Queue, target: &Queue) -> Option<Self> {
        Some(Self {
            initial: source.messages()?,
            target_initial: target.present()?,
            published: Counter::starting_at(source.counter("publish")),
            consumed: Counter::starting_at(source.consumed()),
            delivered: Counter::starting_at(source.counter("deliver_get")),
            arrived: Counter::starting_at(target.arrivals()),
            taken: Counter::starting_at(target.exits(true)),
            evicted: Counter::starting_at(target.exits(false)),
            first_timestamp: source.0["first_timestamp"].as_u64(),
            ..Self::default()
        })
    }

    /// Updates the counters from the status of the queue's shovel, if it has one.
    pub(super) fn observe_shovel(&mut self, shovel: Option<&Value>) {
        // No node reports the shovel, so its counters are unknown.
        if shovel.is_some_and(|shovel| text(shovel, "node").is_empty()) {
            return;
        }
        let started_at = shovel.and_then(|shovel| shovel["started_at"].as_u64());
        let previous = mem::replace(&mut self.shovel_started_at, started_at);
        let has_restarted = previous.zip(started_at).is_some_and(|(old, new)| old != new);
        if has_restarted {
            self.has_shovel_restarted = true;
            // The shovel tries these messages again.
            self.unforwardable.total -= self.unforwardable.last;
        }
        for (counter, field) in [
            (&mut self.forwarded, "forwarded"),
            (&mut self.forwarded_again, "forwarded_again"),
            (&mut self.possible_duplicates, "possible_duplicates"),
            (&mut self.skipped, "skipped"),
            (&mut self.unforwardable, "unforwardable_count"),
        ] {
            if has_restarted || shovel.is_none() {
                counter.last = 0;
            }
            counter.observe(shovel.and_then(|shovel| shovel[field].as_u64()));
        }
        let Some(shovel) = shovel else { return };
        self.shovel = shovel.clone();
        self.most_unforwardable = self.most_unforwardable.max(self.unforwardable.last);
        for entry in elements(&shovel["unforwardable"]) {
            let line = format!("{}: {}", text(entry, "message"), text(entry, "reason"));
            self.unforwardable_messages.insert(line);
        }
    }

    /// Updates the counters from the queue on RabbitMQ. Returns whether it may have been published to.
    pub(super) fn observe_source(&mut self, source: &Queue) -> bool {
        let published = self.published.last;
        for (counter, value) in [
            (&mut self.published, source.counter("publish")),
            (&mut self.consumed, source.consumed()),
            (&mut self.delivered, source.counter("deliver_get")),
        ] {
            self.has_source_restarted |= value.unwrap_or(0) < counter.last;
            // RabbitMQ sums the counters of its nodes, so what remains after a fall is not new.
            counter.last = counter.last.min(value.unwrap_or(u64::MAX));
            counter.observe(value);
        }
        self.published.last != published
    }

    /// Updates the counters from the queue on Leveret. `age` is that of the migration.
    pub(super) fn observe_target(&mut self, target: &Queue, age: Duration) {
        if let Some(id) = target.0["counters_id"].as_str()
            && self.counters_id.replace(id.to_owned()).is_some_and(|previous| previous != id)
        {
            self.has_target_restarted = true;
            (self.arrived.last, self.taken.last, self.evicted.last) = (0, 0, 0);
        }
        self.may_have_discarded |= target.may_discard(age);
        self.had_consumers |= target.consumers() > 0;
        for (counter, value) in [
            (&mut self.arrived, target.arrivals()),
            (&mut self.taken, target.exits(true)),
            (&mut self.evicted, target.exits(false)),
        ] {
            // A member that is catching up can report an earlier value.
            counter.observe(value.max(Some(counter.last)));
        }
    }

    /// Whether a counter may have missed messages, or counted them twice.
    pub(super) fn was_interrupted(&self) -> bool {
        self.was_resumed || self.has_restarted() || self.possible_duplicates.total > 0
    }

    /// Whether a broker or a shovel is known to have lost its counters.
    pub(super) fn has_restarted(&self) -> bool {
        self.has_source_restarted || self.has_target_restarted || self.has_shovel_restarted
    }

    /// Why this run has given up on the queue.
    pub(super) fn failure(&self) -> Option<&str> {
        let is_halted = self.shovel["is_halted"] == true;
        self.copy.error.as_deref().or(is_halted.then(|| text(&self.shovel, "reason")))
    }
}

pub(super) type Records = BTreeMap<Key, Record>;

#[derive(Debug)]
pub(super) struct State {
    pub(super) header: Header,
    pub(super) records: Records,
    /// The values on Leveret, by parameter name.
    saved: BTreeMap<String, Value>,
}

impl State {
    pub(super) fn new(header: Header) -> Self {
        Self { header, records: Records::new(), saved: BTreeMap::new() }
    }

    /// Reads the state from a listing of global parameters.
    pub(super) fn parse(parameters: &Value) -> Result<Option<Self>> {
        let invalid = |error: serde_json::Error| {
            CommandError::data(format!(
                "the global parameter {PARAMETER} or one of its pages is invalid: {error}. Delete \
                 them with `migrate --abort`"
            ))
        };
        let saved = select(parameters);
        let Some(header) = saved.get(PARAMETER) else { return Ok(None) };
        let header = Header::deserialize(header).map_err(invalid)?;
        let mut records = Records::new();
        for (_, page) in saved.iter().filter(|(name, _)| *name != PARAMETER) {
            records.extend(Vec::<(Key, Record)>::deserialize(page).map_err(invalid)?);
        }
        Ok(Some(Self { header, records, saved }))
    }

    /// Adds a record, unless the queue has one.
    pub(super) fn insert(&mut self, key: Key, mut record: Record) {
        record.page = self.records.len() / RECORDS_PER_PAGE;
        self.records.entry(key).or_insert(record);
    }

    /// The names and values of the parameters. The header is last, because its phase depends on
    /// the records.
    pub(super) fn to_parameters(&self) -> Vec<(String, Value)> {
        let mut pages: BTreeMap<usize, Vec<(&Key, &Record)>> = BTreeMap::new();
        for (key, record) in &self.records {
            pages.entry(record.page).or_default().push((key, record));
        }
        let pages = pages.iter().map(|(index, page)| (format!("{PARAMETER}.{index}"), json!(page)));
        pages.chain([(PARAMETER.to_owned(), json!(self.header))]).collect()
    }

    /// Writes the parameters that have changed. Fails if the migration has been aborted.
    pub(super) fn save(&mut self, client: &Client) -> Result<()> {
        if self.saved.contains_key(PARAMETER) && !http::exists(client, &path(PARAMETER))? {
            return Err(CommandError::data(
                "the migration was aborted: its saved state is gone. Run `migrate --abort` again \
                 to delete any shovel that was started meanwhile",
            ));
        }
        for (name, value) in self.to_parameters() {
            if self.saved.get(&name) != Some(&value) {
                http::send(client, Method::PUT, &path(&name), Some(&json!({"value": value})))?;
                self.saved.insert(name, value);
            }
        }
        Ok(())
    }
}

/// Deletes the saved state. The header goes first, so that partial state is never resumed.
pub(super) fn delete(client: &Client) -> Result<()> {
    let saved = select(&http::get(client, "global-parameters")?);
    saved.keys().try_for_each(|name| http::delete(client, &path(name)))
}

pub(super) fn is_state_parameter(name: &str) -> bool {
    name.split('.').next() == Some(PARAMETER)
}

fn select(parameters: &Value) -> BTreeMap<String, Value> {
    let own = elements(parameters).iter().filter(|entry| is_state_parameter(text(entry, "name")));
    own.map(|entry| (text(entry, "name").to_owned(), entry["value"].clone())).collect()
}

fn path(name: &str) -> String {
    format!("global-parameters/{}", encode_segment(name))
}
