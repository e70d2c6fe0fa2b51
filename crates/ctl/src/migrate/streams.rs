//! Decides when a stream has been copied.
//!
//! A stream never empties, and RabbitMQ does not report the offset of its last message. Its count
//! includes entries that are not messages. A stream therefore counts as copied once its shovel has
//! been connected and idle for a while.

use std::time::Duration;

use serde_json::Value;

use super::plan::Snapshot;
use super::queues::Queue;
use super::state::{Record, Records};

const IDLE_PERIOD: Duration = Duration::from_secs(5);
/// Applies while the shovel's offset is below the stream's count. Either the last entries are not
/// messages, or the connection has stalled, which its heartbeats take longer to reveal.
const IDLE_PERIOD_BELOW_COUNT: Duration = Duration::from_mins(2);

/// The progress of a stream in this run of the command.
#[derive(Debug, Clone, Default)]
pub(super) struct CopyProgress {
    /// The stream's count and publish counter at the last reading.
    source_counts: (Option<u64>, Option<u64>),
    idle_since: Option<Duration>,
    pub(super) is_complete: bool,
}

/// Updates the records of streams. `now` is the time since the command started.
pub(super) fn observe(records: &mut Records, snapshot: &Snapshot, now: Duration) {
    for (key, stream) in snapshot.source.iter().filter(|(_, queue)| queue.is_stream()) {
        if let Some(record) = records.get_mut(key) {
            observe_stream(record, stream, snapshot.shovels.get(key), now);
        }
    }
}

fn observe_stream(record: &mut Record, stream: &Queue, shovel: Option<&Value>, now: Duration) {
    let source_counts = (stream.messages(), stream.counter("publish"));
    let offset = shovel.and_then(|shovel| shovel["src_offset"].as_u64()).or(record.offset);
    let is_idle = |shovel: &Value| {
        shovel["state"] == "running" && shovel["pending"] == 0 && shovel["reason"].is_null()
    };
    // Only growth matters: retention lowers the count, and a restart resets the counter.
    let (count, published) = record.copy.source_counts;
    let has_grown = source_counts.0 > count || source_counts.1 > published;
    if has_grown || offset != record.offset || shovel.is_some_and(|shovel| !is_idle(shovel)) {
        record.copy = CopyProgress::default();
    }
    (record.offset, record.copy.source_counts) = (offset, source_counts);
    if shovel.is_some_and(is_idle) {
        let is_below_count = offset.unwrap_or(0) < stream.messages().unwrap_or(0);
        let period = if is_below_count { IDLE_PERIOD_BELOW_COUNT } else { IDLE_PERIOD };
        record.copy.is_complete = now >= *record.copy.idle_since.get_or_insert(now) + period;
    } else {
        record.copy.idle_since = None;
    }
}

/// Estimates the messages to copy of a stream that reports `count`. Zero only if it is copied.
pub(super) fn remaining(record: Option<&Record>, count: u64) -> u64 {
    match record {
        Some(record) if record.copy.is_complete => 0,
        _ => count.saturating_sub(record.map_or(0, |record| record.forwarded.total)).max(1),
    }
}

/// The `x-stream-offset` of a new shovel, which continues where the previous one stopped.
pub(super) fn start(record: Option<&Record>) -> Value {
    record.and_then(|record| record.offset).map_or_else(|| "first".into(), Value::from)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the remaining messages after a reading at `secs`, with an idle shovel at `offset`.
    fn read(record: &mut Record, secs: u64, count: u64, offset: Option<u64>) -> u64 {
        let shovel = offset.map(|at| json!({"state": "running", "pending": 0, "src_offset": at}));
        let stream = Queue(json!({"type": "stream", "messages": count}));
        observe_stream(record, &stream, shovel.as_ref(), Duration::from_secs(secs));
        remaining(Some(&*record), count)
    }

    #[test]
    fn stream_is_copied_once_its_shovel_is_idle_and_until_it_grows() {
        let mut record = Record::default();
        assert_eq!(read(&mut record, 0, 0, None), 1, "a count of zero may be wrong");
        assert_eq!(start(Some(&record)), "first");
        assert_eq!(read(&mut record, 10, 10, Some(20)), 10);
        assert_eq!(read(&mut record, 15, 10, Some(30)), 10);
        assert_eq!(read(&mut record, 20, 10, Some(30)), 0);
        assert_eq!(read(&mut record, 21, 9, None), 0);
        assert_eq!(read(&mut record, 22, 11, None), 11);
        assert_eq!(start(Some(&record)), 30);
    }

    #[test]
    fn count_that_is_never_reached_only_delays_completion() {
        let mut record = Record::default();
        let remaining = [0, 119, 120].map(|secs| read(&mut record, secs, 111, Some(100)));
        assert_eq!(remaining, [111, 111, 0]);
    }

    #[test]
    fn failed_shovel_is_not_idle() {
        let (mut record, stream) = (Record::default(), Queue(json!({"messages": 0})));
        let shovel = json!({"state": "terminated", "pending": 0});
        for now in [Duration::ZERO, IDLE_PERIOD_BELOW_COUNT] {
            observe_stream(&mut record, &stream, Some(&shovel), now);
        }
        assert!(!record.copy.is_complete);
    }
}
