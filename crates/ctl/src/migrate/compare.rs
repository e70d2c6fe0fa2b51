//! Compares the message counts of both brokers after the drain.

use serde::Serialize;

use super::plan::Snapshot;
use super::queues::{Key, Queue};
use super::state::{Record, Records};

pub(super) const COLUMNS: [&str; 13] = [
    "vhost",
    "queue",
    "outcome",
    "initial",
    "published",
    "forwarded",
    "arrived",
    "in_queue",
    "surplus",
    "taken_by_others",
    "unaccounted",
    "left",
    "note",
];

pub(super) const ACCURACY: &str = "RabbitMQ's figures are exact only if its clients were idle at \
    the start. `forwarded` and `arrived` are too low if a shovel or node restarted. `arrived` and \
    `surplus` include messages that clients published to Leveret.";

/// The most messages that clients are assumed to publish or consume while the statistics lag.
const MAX_BASELINE_ERROR: u64 = 200_000;
/// With active clients, a shortfall up to this size never counts as a loss.
const MIN_TOLERANCE: u64 = 1000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    #[default]
    Equal,
    /// The counts differ for a reason that does not prove a loss.
    Differs,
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
    /// Arrivals beyond those expected: possible duplicates.
    pub(super) surplus: u64,
    /// Messages that were consumed on RabbitMQ and not seen on Leveret.
    pub(super) taken_by_others: u64,
    pub(super) unaccounted: u64,
    /// Messages on RabbitMQ now; `None` if unknown, and 0 for a stream that is copied.
    left: Option<u64>,
    note: &'static str,
}

/// Returns a row for each queue that was drained or that has messages left.
pub(super) fn compare(records: &Records, snapshot: &Snapshot) -> Vec<Row> {
    let mut rows = Vec::new();
    let deleted = records.keys().filter(|key| !snapshot.source.contains_key(*key));
    for key in snapshot.source.keys().chain(deleted) {
        let record = records.get(key).filter(|record| !record.is_skipped);
        let mut row = record.map_or_else(Row::default, |record| count(key, record, snapshot));
        (row.vhost, row.queue) = key.clone();
        row.left = snapshot.source.get(key).map_or(Some(0), Queue::messages);
        if record.is_some_and(|record| record.copy.is_complete) {
            row.left = Some(0);
        }
        if row.left != Some(0) && row.outcome != Outcome::Missing {
            row.outcome = Outcome::LeftBehind;
            row.note = snapshot.skip_reason(key, records).unwrap_or_default();
        }
        if record.is_some() || row.outcome != Outcome::Equal {
            rows.push(row);
        }
    }
    rows
}

fn count(key: &Key, record: &Record, snapshot: &Snapshot) -> Row {
    let (source, target) = (snapshot.source.get(key), snapshot.target.get(key));
    let (published, forwarded) = (record.published.total, record.forwarded.total);
    let in_queue = target.and_then(Queue::messages);
    let growth = in_queue.unwrap_or(0).saturating_sub(record.target_initial);
    // Each of these is a lower bound.
    let arrived = record.arrived.total.max(forwarded).max(growth);
    if let Some(stream) = source.filter(|queue| queue.is_stream()) {
        let (outcome, note) = judge_stream(stream, arrived, in_queue);
        let initial = record.initial;
        return Row {
            outcome,
            initial,
            published,
            forwarded,
            arrived,
            in_queue,
            note,
            ..Row::default()
        };
    }
    let left = source.and_then(Queue::messages).unwrap_or(0);
    let expected = (record.initial + published).saturating_sub(left);
    let taken_by_others = record.consumed.total.saturating_sub(arrived);
    let unaccounted = expected.saturating_sub(arrived + taken_by_others);
    let surplus = arrived.saturating_sub(expected);

    // With active clients, the baselines were not read at one instant.
    let is_exact = published == 0 && !record.had_other_consumers;
    // Other consumers may have rejected what was delivered to them.
    let undelivered = unaccounted.min(expected.saturating_sub(record.delivered.total));
    let is_lost = if is_exact { unaccounted > 0 } else { undelivered > tolerance(record, source) };
    let removed = in_queue.map_or(0, |count| arrived.saturating_sub(count));
    let deliveries = target.and_then(|queue| queue.counter("deliver_get")).unwrap_or(0);
    // After a restart, the counters no longer show whether messages were consumed.
    let should_retain_all_messages = target.is_some_and(|queue| {
        // The counter may include publishes that a length limit rejected.
        !queue.may_discard()
            && !queue.has_length_limit()
            && queue.counter("publish").is_some_and(|count| count >= arrived)
    });
    let (outcome, note) = if target.is_none() && arrived + taken_by_others > 0 {
        (Outcome::Missing, "the queue has expired or was deleted on Leveret")
    } else if removed > 0 && deliveries == 0 && should_retain_all_messages {
        (Outcome::Missing, "messages have expired or were removed on Leveret, but not consumed")
    } else if is_lost && !source.is_some_and(Queue::may_discard) {
        (Outcome::Missing, "expired, purged, deleted or dropped at the delivery limit on RabbitMQ")
    } else if unaccounted > 0 {
        (Outcome::Differs, "expired, dropped or rejected on RabbitMQ, or its statistics lagged")
    } else if removed > deliveries {
        (
            Outcome::Differs,
            "expired, dropped or purged on Leveret, or its counters restarted or lagged",
        )
    } else if taken_by_others > 0 {
        (Outcome::Differs, "other consumers took messages on RabbitMQ, or a counter restarted")
    } else if surplus > 0 {
        (Outcome::Differs, "duplicates, dead letters or publishes to Leveret")
    } else {
        (Outcome::Equal, "")
    };
    Row {
        outcome,
        initial: record.initial,
        published,
        forwarded,
        arrived,
        in_queue,
        surplus,
        taken_by_others,
        unaccounted,
        note,
        ..Row::default()
    }
}

/// RabbitMQ's count of a stream is inexact, so a difference does not prove a loss.
fn judge_stream(stream: &Queue, arrived: u64, in_queue: Option<u64>) -> (Outcome, &'static str) {
    if in_queue.is_none() && arrived > 0 {
        (Outcome::Missing, "the stream was deleted or is unavailable on Leveret")
    } else if in_queue == stream.messages() {
        (Outcome::Equal, "")
    } else {
        (
            Outcome::Differs,
            "inexact count on RabbitMQ, retention, duplicates or publishes to Leveret",
        )
    }
}

/// The shortfall that the statistics of a queue with active clients can explain.
fn tolerance(record: &Record, source: Option<&Queue>) -> u64 {
    let Record { published, consumed, delivered, .. } = record;
    if consumed.has_restarted || delivered.has_restarted {
        return u64::MAX;
    }
    // `initial` may include messages that were already delivered, or that `published` counts too.
    let delivered_before =
        if record.had_other_consumers { delivered.last.saturating_sub(delivered.total) } else { 0 };
    let baseline_error = (published.total + delivered_before).min(MAX_BASELINE_ERROR);
    let rejected = if source.is_some_and(Queue::has_length_limit) { published.total } else { 0 };
    MIN_TOLERANCE + baseline_error + rejected
}

pub(super) fn totals(rows: &[Row]) -> String {
    let sum = |field: fn(&Row) -> u64| rows.iter().map(field).sum::<u64>();
    format!(
        "{} queues, of which {} differ\n\
         RabbitMQ: {} messages at the start, {} published since, {} taken by other consumers, \
         {} unaccounted for, {} left\n\
         Leveret: {} forwarded, {} arrived, {} in the queues now, {} surplus (possible duplicates)",
        rows.len(),
        sum(|row| u64::from(row.outcome != Outcome::Equal)),
        sum(|row| row.initial),
        sum(|row| row.published),
        sum(|row| row.taken_by_others),
        sum(|row| row.unaccounted),
        sum(|row| row.left.unwrap_or(0)),
        sum(|row| row.forwarded),
        sum(|row| row.arrived),
        sum(|row| row.in_queue.unwrap_or(0)),
        sum(|row| row.surplus),
    )
}
