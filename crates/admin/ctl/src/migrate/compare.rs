//! Accounts for the messages of each queue after the drain.
//!
//! A shovel acknowledges a message only once Leveret has confirmed it. So a message is accounted
//! for if it was acknowledged on RabbitMQ, and has not left its queue on Leveret without a
//! delivery. Arrivals prove nothing, because a duplicate would hide a loss.
//!
//! An interruption leaves gaps in the counters. A shortfall that a gap can explain is unverified.

use std::mem;
use std::time::Duration;

use serde::Serialize;

use super::plan::Snapshot;
use super::queues::Queue;
use super::state::{Record, Records};
use super::streams;
use crate::exit::{CommandError, Result};

pub(super) const COLUMNS: [&str; 16] = [
    "vhost",
    "queue",
    "outcome",
    "initial",
    "published",
    "forwarded",
    "arrived",
    "in_queue",
    "surplus",
    "possible_duplicates",
    "taken_by_others",
    "unverified",
    "unaccounted",
    "dropped",
    "left",
    "note",
];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    #[default]
    Equal,
    /// Every message is accounted for, but there may be duplicates, or other clients were active.
    Differs,
    /// No message is known to be missing, but the counters cannot account for all.
    Unverified,
    Missing,
    LeftBehind,
}

/// The result for one queue.
#[derive(Debug, Default, Serialize)]
pub(super) struct Row {
    vhost: String,
    queue: String,
    pub(super) outcome: Outcome,
    /// Messages on RabbitMQ at the start.
    initial: u64,
    /// Messages published on RabbitMQ since.
    published: u64,
    forwarded: u64,
    /// Messages that entered the queue on Leveret, even if they have left it since.
    pub(super) arrived: u64,
    /// Messages on Leveret now.
    in_queue: Option<u64>,
    /// Arrivals beyond those expected.
    pub(super) surplus: u64,
    /// Messages that were sent or delivered again.
    pub(super) possible_duplicates: u64,
    /// Messages that were consumed on RabbitMQ and not seen on Leveret.
    pub(super) taken_by_others: u64,
    /// Messages that are neither known to be missing nor accounted for.
    pub(super) unverified: u64,
    /// Messages that left RabbitMQ without an acknowledgement.
    pub(super) unaccounted: u64,
    /// Messages that left the queue on Leveret without a delivery.
    pub(super) dropped: u64,
    /// Messages that are only on RabbitMQ; `None` if unknown.
    pub(super) left: Option<u64>,
    pub(super) note: String,
    /// `forwarded` and `arrived` may have missed messages.
    #[serde(skip)]
    has_gaps: bool,
}

/// Returns a row for each queue that was drained or that has messages left.
pub(super) fn compare(records: &Records, snapshot: &Snapshot) -> Vec<Row> {
    let mut rows = Vec::new();
    let deleted = records.keys().filter(|key| !snapshot.source.contains_key(*key));
    for key in snapshot.source.keys().chain(deleted) {
        let (source, target) = (snapshot.source.get(key), snapshot.target.get(key));
        let record = records.get(key).filter(|record| !record.is_skipped);
        let left = source.map_or(Some(0), Queue::messages);
        let mut row = Row { left, ..Row::default() };
        (row.vhost, row.queue) = key.clone();
        if let Some(record) = record {
            row.count(record, source, target);
            let (outcome, note) = row.judge(record, target);
            (row.outcome, row.note) = (outcome, note.to_owned());
        }
        if row.left != Some(0) && row.outcome != Outcome::Missing {
            let reason = snapshot.skip_reason(key, records).or(record.and_then(Record::failure));
            row.outcome = Outcome::LeftBehind;
            reason.unwrap_or("some messages cannot be forwarded").clone_into(&mut row.note);
        }
        if record.is_some() || row.outcome != Outcome::Equal {
            rows.push(row);
        }
    }
    rows
}

impl Row {
    /// `left` must be the count of the source queue.
    fn count(&mut self, record: &Record, source: Option<&Queue>, target: Option<&Queue>) {
        (self.initial, self.published) = (record.initial, record.published.total);
        (self.forwarded, self.in_queue) = (record.forwarded.total, target.and_then(Queue::present));
        self.possible_duplicates = record.possible_duplicates.total;
        let in_queue = self.in_queue.unwrap_or(0);
        // Each of these is a lower bound.
        let growth = in_queue.saturating_sub(record.target_initial);
        self.arrived = record.arrived.total.max(self.forwarded).max(growth);
        // A shovel can restart before its first reading. That leaves arrivals it has not counted.
        let may_have_restarted = record.was_resumed || self.forwarded < record.consumed.total;
        self.has_gaps =
            record.has_restarted() || (may_have_restarted && self.forwarded < self.arrived);
        let is_stream = source.or(target).is_some_and(Queue::is_stream);
        if is_stream {
            self.left = streams::is_copied(record).then_some(record.unforwardable.total);
        }
        let left = self.left.unwrap_or(0);
        let expected = (self.initial + self.published).saturating_sub(left);
        self.surplus = self.arrived.saturating_sub(expected);
        if is_stream {
            self.dropped = (record.target_initial + self.arrived).saturating_sub(in_queue);
            // Otherwise the shovel has read every message, and the rest of RabbitMQ's count is
            // entries that are not messages.
            if self.left.is_some() && record.was_truncated {
                let distinct = self.arrived.saturating_sub(self.possible_duplicates);
                self.unverified = expected.saturating_sub(distinct + record.skipped.total);
            }
            self.unaccounted = record.skipped.total;
            return;
        }
        self.count_source(record, source, expected);
        self.count_target(record, target.is_some(), expected);
        let missing = self.unaccounted + self.dropped;
        self.unverified = self.unverified.min(expected.saturating_sub(missing));
    }

    /// Accounts for the `expected` messages that have left RabbitMQ.
    fn count_source(&mut self, record: &Record, source: Option<&Queue>, expected: u64) {
        let (consumed, left) = (record.consumed.total, self.left.unwrap_or(0));
        if record.was_interrupted() || self.forwarded < consumed {
            let redelivered = record.delivered.total.saturating_sub(consumed + left);
            self.possible_duplicates = self.possible_duplicates.max(redelivered);
        }
        // RabbitMQ's counters can restart, and can miss the acknowledgements of a lost connection.
        let distinct = self.forwarded.saturating_sub(record.forwarded_again.total);
        let acknowledged =
            if record.has_shovel_restarted { consumed } else { consumed.max(distinct) };
        self.taken_by_others = consumed.saturating_sub(self.arrived);
        let mut shortfall = expected.saturating_sub(acknowledged);
        // RabbitMQ samples the count and the publishes at different times, so `initial` and
        // `published` can overlap. Its totals since the queue was declared do not.
        if shortfall <= self.published
            && !record.has_source_restarted
            && record.published.last == record.consumed.last + left
            && !source.is_some_and(|queue| queue.may_discard(Duration::MAX))
        {
            shortfall = 0;
        }
        if record.has_source_restarted && record.published.last > 0 {
            // Publishes that the restart has hidden can take the place of lost messages.
            (self.unverified, self.taken_by_others) = (expected, 0);
        } else if record.has_source_restarted || record.has_target_restarted {
            self.unverified = shortfall + mem::take(&mut self.taken_by_others);
        } else if record.was_interrupted() {
            // Only acknowledgements can have gone uncounted, and not arrivals.
            self.unaccounted = shortfall.min(expected.saturating_sub(self.arrived));
            self.unverified = shortfall - self.unaccounted;
        } else {
            self.unaccounted = shortfall;
        }
    }

    /// Accounts for the messages that have arrived on Leveret, if their queue still `exists`.
    fn count_target(&mut self, record: &Record, exists: bool, expected: u64) {
        self.dropped = record.evicted.total;
        let known = self.in_queue.unwrap_or(0) + record.taken.total + self.dropped;
        let gap = (record.target_initial + self.arrived).saturating_sub(known);
        if !exists {
            self.dropped += gap + mem::take(&mut self.taken_by_others);
        } else if record.has_target_restarted || self.in_queue.is_none() {
            self.unverified += gap;
        } else {
            self.dropped += gap;
        }
        // What happened between the last reading and a restart shows only in the length of the
        // queue, where arrivals and removals can cancel out.
        let duplicates = self.possible_duplicates.max(record.has_shovel_restarted.into());
        let is_length_ambiguous = record.had_consumers
            || record.taken.total > 0
            || self.surplus > self.possible_duplicates
            || (record.may_have_discarded && self.surplus < duplicates);
        if record.has_target_restarted && is_length_ambiguous {
            self.unverified = expected;
        }
    }

    fn judge(&self, record: &Record, target: Option<&Queue>) -> (Outcome, &'static str) {
        let is_stream = target.is_some_and(Queue::is_stream);
        if target.is_none() && self.dropped > 0 {
            (Outcome::Missing, "the queue has expired or was deleted on Leveret")
        } else if self.unaccounted > 0 {
            let note = "expired, dropped, rejected or purged on RabbitMQ, unless its clients were \
                        active at the start";
            (Outcome::Missing, note)
        } else if self.dropped > 0 {
            (Outcome::Missing, "expired, dropped or purged on Leveret")
        } else if self.unverified > 0 && is_stream {
            let note = "retention acted on RabbitMQ during the copy, so messages may have been \
                        skipped; its count also includes entries that are not messages";
            (Outcome::Unverified, note)
        } else if self.unverified > 0 && record.has_target_restarted {
            let note = "the queue restarted on Leveret and lost its counters, so removals and \
                        duplicates cannot be counted";
            (Outcome::Unverified, note)
        } else if self.unverified > 0 {
            (Outcome::Unverified, "an interruption has left the counters incomplete")
        } else if self.possible_duplicates > 0 {
            (Outcome::Differs, "possible duplicates: messages were sent or delivered again")
        } else if self.has_gaps && record.was_interrupted() && self.arrived > 0 {
            (Outcome::Differs, "possible duplicates could not be counted during an interruption")
        } else if self.taken_by_others > 0 {
            (Outcome::Differs, "other consumers took messages on RabbitMQ")
        } else if self.surplus > 0 {
            (Outcome::Differs, "duplicates, dead letters or publishes to Leveret")
        } else {
            (Outcome::Equal, "")
        }
    }
}

pub(super) fn totals(rows: &[Row]) -> String {
    let sum = |field: fn(&Row) -> u64| rows.iter().map(field).sum::<u64>();
    let bound = if rows.iter().any(|row| row.has_gaps) { "at least " } else { "" };
    format!(
        "{} queues, of which {} differ, including {} that were left behind\n\
         RabbitMQ: {} messages at the start, {} published since, {} taken by other consumers, \
         {} left\n\
         Leveret: {bound}{} forwarded, {bound}{} arrived, {} in the queues now, \
         {} possible duplicates\n\
         Messages: {} unaccounted for on RabbitMQ, {} dropped on Leveret, {} unverified",
        rows.len(),
        sum(|row| u64::from(row.outcome != Outcome::Equal)),
        sum(|row| u64::from(row.outcome == Outcome::LeftBehind)),
        sum(|row| row.initial),
        sum(|row| row.published),
        sum(|row| row.taken_by_others),
        sum(|row| row.left.unwrap_or(0)),
        sum(|row| row.forwarded),
        sum(|row| row.arrived),
        sum(|row| row.in_queue.unwrap_or(0)),
        sum(|row| row.possible_duplicates.max(row.surplus)),
        sum(|row| row.unaccounted),
        sum(|row| row.dropped),
        sum(|row| row.unverified),
    )
}

/// Fails unless every message is accounted for, with the numbers of [`totals`].
///
/// # Errors
/// The exit status is `Incomplete` if messages are only unverified, and otherwise `Data`.
pub(super) fn verdict(rows: &[Row], has_delayed: bool) -> Result<()> {
    let missing: u64 = rows.iter().map(|row| row.unaccounted + row.dropped).sum();
    let unverified: u64 = rows.iter().map(|row| row.unverified).sum();
    let left = rows.iter().filter(|row| row.outcome == Outcome::LeftBehind).count();
    let problems = [
        (missing > 0).then(|| format!("{missing} messages are missing")),
        (unverified > 0).then(|| format!("{unverified} messages are unverified")),
        (left > 0).then(|| format!("{left} queues were left behind with messages")),
        has_delayed.then(|| "delayed messages are pending on RabbitMQ".to_owned()),
    ];
    let problems = problems.into_iter().flatten().collect::<Vec<_>>().join("; ");
    if missing > 0 || left > 0 || has_delayed {
        Err(CommandError::data(format!("{problems}. Keep RabbitMQ until these are dealt with")))
    } else if unverified > 0 {
        let advice = "None is known to be missing, and running the command again cannot tell more";
        Err(CommandError::incomplete(format!("{problems}. {advice}")))
    } else {
        Ok(())
    }
}
