//! Accounts for the messages of each queue after the drain.
//!
//! A shovel acknowledges a message only once Leveret has confirmed it. So a message is accounted
//! for if it was acknowledged on RabbitMQ, and has not left its queue on Leveret without a
//! delivery. Arrivals prove nothing, because a duplicate would hide a loss.

use serde::Serialize;

use super::plan::Snapshot;
use super::queues::Queue;
use super::state::{Record, Records};
use super::streams;

pub(super) const COLUMNS: [&str; 15] = [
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
    /// Messages that left RabbitMQ without an acknowledgement.
    pub(super) unaccounted: u64,
    /// Messages that left the queue on Leveret without a delivery.
    pub(super) dropped: u64,
    /// Messages that are only on RabbitMQ; `None` if unknown.
    pub(super) left: Option<u64>,
    pub(super) note: String,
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
        (self.forwarded, self.in_queue) =
            (record.forwarded.total, target.and_then(Queue::messages));
        self.possible_duplicates = record.possible_duplicates.total;
        let in_queue = self.in_queue.unwrap_or(0);
        // Each of these is a lower bound.
        let growth = in_queue.saturating_sub(record.target_initial);
        self.arrived = record.arrived.total.max(self.forwarded).max(growth);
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
                self.unaccounted = expected.saturating_sub(distinct);
            }
            self.unaccounted = self.unaccounted.max(record.skipped.total);
            return;
        }
        let consumed = record.consumed.total;
        // RabbitMQ's counters can restart, and can miss the acknowledgements of a lost connection.
        let mut acknowledged = consumed;
        if record.has_shovel_restarted || self.forwarded < consumed {
            let redelivered = record.delivered.total.saturating_sub(consumed + left);
            self.possible_duplicates = self.possible_duplicates.max(redelivered);
        } else {
            acknowledged =
                consumed.max(self.forwarded.saturating_sub(record.forwarded_again.total));
        }
        self.taken_by_others = consumed.saturating_sub(self.arrived);
        self.unaccounted = expected.saturating_sub(acknowledged);
        // RabbitMQ samples the count and the publishes at different times, so `initial` and
        // `published` can overlap. Its totals since the queue was declared do not.
        if self.unaccounted <= self.published
            && record.published.last == record.consumed.last + left
            && !source.is_some_and(Queue::may_discard)
        {
            self.unaccounted = 0;
        }
        self.dropped = record.evicted.total;
        // A restart loses transient messages and the last evictions. Counting what remains is exact
        // only without consumers, because the count of deliveries lags.
        if record.has_target_restarted || target.is_none_or(|queue| queue.consumers() == 0) {
            // Leveret's counter includes the publishes that a length limit has rejected.
            let has_limit = target.is_some_and(Queue::has_length_limit);
            let added = if has_limit { self.forwarded } else { self.arrived };
            let kept = target.and_then(Queue::ready).unwrap_or(0) + record.taken.total;
            self.dropped = self.dropped.max((record.target_initial + added).saturating_sub(kept));
        }
    }

    fn judge(&self, record: &Record, target: Option<&Queue>) -> (Outcome, &'static str) {
        let is_stream = target.is_some_and(Queue::is_stream);
        let has_other_clients = record.taken.total > 0 || self.surplus > self.possible_duplicates;
        // Unless they are all in the queue, duplicates can have replaced messages that were dropped
        // after the last reading before a restart.
        let may_hide_drops = !is_stream
            && record.may_have_discarded
            && self.surplus < self.possible_duplicates.max(record.has_shovel_restarted.into());
        if target.is_none() && self.arrived + self.taken_by_others > 0 {
            (Outcome::Missing, "the queue has expired or was deleted on Leveret")
        } else if self.unaccounted > 0 && is_stream {
            let note = "retention acted on RabbitMQ during the copy, so messages may have been \
                        skipped; its count also includes entries that are not messages";
            (Outcome::Missing, note)
        } else if self.unaccounted > 0 {
            let note = "expired, dropped, rejected or purged on RabbitMQ, unless its counters \
                        restarted or its clients were active at the start";
            (Outcome::Missing, note)
        } else if self.dropped > 0 && is_stream {
            (Outcome::Missing, "removed by retention on Leveret")
        } else if record.has_target_restarted && has_other_clients {
            let note = "the queue restarted or was declared again on Leveret while other clients \
                        used it, so a loss cannot be ruled out";
            (Outcome::Missing, note)
        } else if self.dropped > 0 {
            (Outcome::Missing, "expired, dropped or purged on Leveret")
        } else if record.has_target_restarted && may_hide_drops {
            let note = "the queue restarted on Leveret, and duplicates may have replaced messages \
                        that its length limit or TTL removed";
            (Outcome::Missing, note)
        } else if record.has_shovel_restarted {
            (Outcome::Differs, "possible duplicates: the shovel or its node restarted")
        } else if self.possible_duplicates > 0 {
            (Outcome::Differs, "possible duplicates: messages were sent or delivered again")
        } else if self.taken_by_others > 0 {
            (Outcome::Differs, "other consumers took messages on RabbitMQ, or a counter restarted")
        } else if self.surplus > 0 {
            (Outcome::Differs, "duplicates, dead letters or publishes to Leveret")
        } else {
            (Outcome::Equal, "")
        }
    }
}

pub(super) fn totals(rows: &[Row]) -> String {
    let sum = |field: fn(&Row) -> u64| rows.iter().map(field).sum::<u64>();
    format!(
        "{} queues, of which {} differ\n\
         RabbitMQ: {} messages at the start, {} published since, {} taken by other consumers, \
         {} unaccounted for, {} left\n\
         Leveret: {} forwarded, {} arrived, {} in the queues now, {} dropped, {} possible duplicates",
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
        sum(|row| row.dropped),
        sum(|row| row.possible_duplicates.max(row.surplus)),
    )
}
