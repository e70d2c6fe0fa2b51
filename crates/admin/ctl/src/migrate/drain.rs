//! The loop that polls both brokers and applies each [`Plan`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{mem, thread};

use ureq::http::Method;

use super::plan::{self, Completion, Plan, Snapshot, Step};
use super::queues::{self, Key, Queues};
use super::source::Source;
use super::state::{Records, State, unix_time};
use super::streams::{self, Found};
use super::{http, is_selected, print_line, stream_end};
use crate::cli::MigrateOptions;
use crate::client::{Client, encode_segment};
use crate::exit::Result;
use crate::run::CommandContext;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Applies with `--quiet-period 0`.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval of progress reports and of saving the counters.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The ends of some streams, or why they cannot be found.
type Ends = Vec<(Key, Result<Found, String>)>;

pub(super) struct Drain<'a> {
    source: &'a Source<'a>,
    options: &'a MigrateOptions,
    started_at: Instant,
    snapshot: Snapshot,
    completion: Completion,
    /// The delayed messages on RabbitMQ; `None` if it has no exchange that delays.
    delayed: Option<u64>,
    /// When each expiring queue was last redeclared.
    redeclared_at: BTreeMap<Key, Instant>,
    /// The queues that could not be redeclared, so that each is reported once.
    unprotected: BTreeSet<Key>,
    /// The shovels that this run has defined.
    defined: BTreeSet<Key>,
    /// Runs beside the loop, because the last message of a stream can take long to arrive.
    search: Option<JoinHandle<Ends>>,
}

impl<'a> Drain<'a> {
    pub(super) fn new(
        source: &'a Source<'a>,
        options: &'a MigrateOptions,
        source_queues: Queues,
        started_at: Instant,
    ) -> Self {
        Self {
            source,
            options,
            started_at,
            snapshot: Snapshot { source: source_queues, ..Snapshot::default() },
            completion: Completion::default(),
            delayed: Some(0),
            redeclared_at: BTreeMap::new(),
            unprotected: BTreeSet::new(),
            defined: BTreeSet::new(),
            search: None,
        }
    }

    /// Returns the last reading, once the source is drained and the shovels are deleted.
    pub(super) fn run(
        mut self,
        cx: &mut CommandContext<'_>,
        state: &mut State,
    ) -> Result<Snapshot> {
        let period = Duration::from_secs(self.options.quiet_period.into());
        // The baselines must include everything that was published before the command started.
        if state.records.values().all(|record| record.is_skipped) {
            print_line(cx, "Waiting for current statistics from RabbitMQ ...")?;
            while self.started_at.elapsed() < plan::statistics_lag(period) {
                http::retry(|| self.read_target(&cx.client))?;
                thread::sleep(POLL_INTERVAL);
            }
        }
        let first_listing = self.snapshot.source.clone();
        let mut reported_at: Option<Instant> = None;
        let mut recently_published = BTreeSet::new();
        loop {
            http::retry(|| self.read(&cx.client))?;
            let first_run_at = Duration::from_secs(state.header.started_at);
            self.snapshot.age = unix_time().saturating_sub(first_run_at);
            let known = state.records.len();
            plan::record_deleted(state, &first_listing, &self.snapshot);
            let published = plan::observe(state, &self.snapshot);
            let now = self.started_at.elapsed();
            self.search_ends(&mut state.records);
            let mut plan = Plan::new(&state.records, &self.snapshot, self.options.parallel.get());
            let is_quiet = plan.is_drained() && published.is_empty();
            recently_published.extend(published);
            let shovels = &self.snapshot.shovels;
            match self.completion.advance(now, period, is_quiet, !shovels.is_empty()) {
                Step::Continue => {}
                Step::DeleteShovels => {
                    plan.delete = shovels.keys().cloned().collect();
                    // With retention, a stream can grow without a change in its statistics.
                    state.records.values_mut().for_each(|record| record.copy.search_again());
                }
                Step::Finish => return Ok(self.snapshot),
            }
            let is_report_due = reported_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL);
            if is_report_due {
                reported_at = Some(Instant::now());
                let published: Vec<Key> = mem::take(&mut recently_published).into_iter().collect();
                for line in plan.progress(&state.records, shovels, &published) {
                    print_line(cx, &line)?;
                }
            }
            for key in &plan.start {
                state
                    .records
                    .entry(key.clone())
                    .and_modify(|record| record.shovel_offset = record.offset);
            }
            // Baselines are saved before a shovel starts, and its counter before it is deleted.
            // Saving also detects an abort, whose shovels must not be started again.
            let has_changes = !plan.start.is_empty() || !plan.delete.is_empty();
            if is_report_due || state.records.len() > known || has_changes {
                http::retry(|| state.save(&cx.client))?;
            }
            http::retry(|| self.apply(&cx.client, &plan, &state.records))?;
            thread::sleep(period.clamp(MIN_POLL_INTERVAL, POLL_INTERVAL));
        }
    }

    fn read(&mut self, client: &Client) -> Result<()> {
        // The time of an outage does not count as quiet.
        let mut completion = mem::take(&mut self.completion);
        self.read_target(client)?;
        let source = self.source;
        // Leveret's queues must not expire while RabbitMQ does not respond.
        self.snapshot.source = thread::scope(|scope| {
            let (sender, receiver) = mpsc::channel();
            scope.spawn(move || drop(sender.send(source.queues())));
            loop {
                match receiver.recv_timeout(POLL_INTERVAL) {
                    Err(RecvTimeoutError::Timeout) => self.read_target(client)?,
                    result => return result.expect("the request does not panic"),
                }
            }
        })?;
        // A delayed message that has become due is not in the statistics of its queue yet.
        if let Some(previous) = self.delayed {
            let counts =
                source.exchanges()?.into_iter().map(|row| row["messages_delayed"].as_u64());
            self.delayed = counts.flatten().reduce(u64::saturating_add);
            if self.delayed != Some(previous) {
                completion = Completion::default();
            }
        }
        let mut shovels = plan::parse_shovels(&http::get(client, "shovels")?);
        shovels.retain(|(vhost, _), _| is_selected(&self.options.only_vhosts, vhost));
        self.snapshot.shovels = shovels;
        self.completion = completion;
        Ok(())
    }

    /// Lists Leveret's queues and redeclares those that expire, because publishing does not reset
    /// the expiry timer.
    fn read_target(&mut self, client: &Client) -> Result<()> {
        let listing = http::get(client, queues::PATH)?;
        self.snapshot.target = queues::parse(&listing, &self.options.only_vhosts);
        for (key, queue) in &self.snapshot.target {
            let Some(expires) = queue.expires() else { continue };
            let is_due = self.redeclared_at.get(key).is_none_or(|at| at.elapsed() >= expires / 4);
            // Keep redeclaring a drained queue after it is deleted on RabbitMQ.
            let is_migrated =
                self.redeclared_at.contains_key(key) || self.snapshot.source.contains_key(key);
            if !is_due || !is_migrated || queue.skip_reason().is_some() {
                continue;
            }
            let path = format!("queues/{}/{}", encode_segment(&key.0), encode_segment(&key.1));
            if let Err(error) = http::send(client, Method::PUT, &path, Some(&queue.declaration())) {
                if http::is_transient(&error) {
                    continue;
                }
                if self.unprotected.insert(key.clone()) {
                    eprintln!(
                        "Warning: a queue may expire on Leveret: {}. Grant this user permission to \
                         declare it",
                        error.reason
                    );
                }
            }
            self.redeclared_at.insert(key.clone(), Instant::now());
        }
        Ok(())
    }

    /// Collects the results of the last search for the ends of streams, and starts the next.
    fn search_ends(&mut self, records: &mut Records) {
        if self.search.as_ref().is_some_and(|search| !search.is_finished()) {
            return;
        }
        if let Some(search) = self.search.take() {
            for (key, end) in search.join().expect("the search does not panic") {
                records.entry(key).and_modify(|record| streams::finish_search(record, end));
            }
        }
        let mut due = Vec::new();
        for (key, stream) in self.snapshot.source.iter().filter(|(_, queue)| queue.is_stream()) {
            if let Some((record, count)) = records.get_mut(key).zip(stream.messages())
                && !record.is_skipped
                && record.copy.begin_search(record.offset)
            {
                due.push((key.clone(), count, record.last_message.map(|known| known.offset)));
            }
        }
        let address = self.source.amqp.clone();
        let find = move |(key, count, known): (Key, u64, Option<u64>)| {
            let end = http::retry(|| stream_end::find(&address, &key, count, known));
            // The rest of the text is advice for a command that has stopped.
            (key, end.map_err(|error| error.reason.lines().take(1).collect()))
        };
        self.search =
            (!due.is_empty()).then(|| thread::spawn(|| due.into_iter().map(find).collect()));
    }

    fn apply(&mut self, client: &Client, plan: &Plan, records: &Records) -> Result<()> {
        for key in &plan.delete {
            http::delete(client, &plan::shovel_path(key))?;
            self.defined.remove(key);
        }
        // A failing shovel of an earlier run may have an address or password that is now corrected.
        let outdated = self.snapshot.shovels.iter().filter(|(key, shovel)| {
            shovel["state"] == "terminated"
                && !self.defined.contains(*key)
                && !plan.delete.contains(*key)
        });
        let keys: Vec<&Key> = plan.start.iter().chain(outdated.map(|(key, _)| key)).collect();
        self.snapshot.is_full = false;
        for key in keys {
            let Some(source) = self.snapshot.source.get(key) else { continue };
            let offset = records.get(key).and_then(|record| record.shovel_offset);
            let parameter =
                plan::shovel_parameter(key, source, &self.source.amqp.uri(&key.0), offset);
            let path = plan::shovel_path(key);
            let response = client.send(Method::PUT, &path, Some(&parameter), &[])?;
            // At the limit of its virtual host, a queue waits until another shovel is deleted.
            let mut others = self.defined.iter().chain(self.snapshot.shovels.keys());
            if response.is_error("limit_reached")
                && others.any(|other| other.0 == key.0 && other != key)
            {
                self.snapshot.is_full = true;
                break;
            }
            http::into_body(response, &path)?;
            self.defined.insert(key.clone());
        }
        Ok(())
    }
}
