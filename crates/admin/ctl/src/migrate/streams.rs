//! Decides when a stream has been copied.
//!
//! A stream never empties, and RabbitMQ's HTTP API reports no offsets, only a count that includes
//! entries that are not messages. The end of a stream is therefore found by reading its last
//! messages, and the stream is copied once its shovel has reached that offset.

use admin_api::links::Fingerprint;

use super::queues::Queue;
use super::state::Record;

/// The state of the search for the end of a stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Search {
    /// The stream may have grown since the last search began.
    #[default]
    Due,
    Running,
    Done,
}

/// The result of a search.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Found {
    /// `None` if the stream is empty.
    pub(super) last: Option<Fingerprint>,
    /// The first message at or after the offset of [`Record::last_message`].
    pub(super) known: Option<Fingerprint>,
}

/// The progress of a stream in this run of the command.
#[derive(Debug, Clone, Default)]
pub(super) struct CopyProgress {
    /// The stream's count and publish counter at the last reading.
    source_counts: (Option<u64>, Option<u64>),
    search: Search,
    /// The shovel's offset when the last search began.
    searched_at: u64,
    /// The offset after the last message, or 0 if the stream is empty.
    end: u64,
    /// Why the end cannot be found.
    pub(super) error: Option<String>,
}

impl CopyProgress {
    pub(super) fn search_again(&mut self) {
        self.search = Search::Due;
    }

    /// Returns whether to search for the end now. Call only while no search is running.
    pub(super) fn begin_search(&mut self, offset: Option<u64>) -> bool {
        let is_due = self.search == Search::Due && self.error.is_none();
        if is_due {
            (self.search, self.searched_at) = (Search::Running, offset.unwrap_or(0));
        }
        is_due
    }
}

pub(super) fn finish_search(record: &mut Record, found: Result<Found, String>) {
    let copy = &mut record.copy;
    if copy.search == Search::Running {
        copy.search = Search::Done;
    }
    let found = match found {
        Ok(found) => found,
        Err(error) => {
            return copy.error = Some(format!("failed to find the stream's end: {error}"));
        }
    };
    let Some(last) = found.last else { return copy.end = 0 };
    let known = record.last_message;
    let is_replaced = known.is_some_and(|known| {
        found.known.is_none_or(|next| next.offset <= known.offset && next != known)
    });
    if is_replaced || last.offset + 1 < copy.searched_at {
        let error = "the stream was deleted and declared again; to copy it, run `migrate --abort` \
                     and start again";
        return copy.error = Some(error.to_owned());
    }
    // Retention has removed the known message. A new shovel would not notice what else is gone.
    if let Some(next) = found.known.filter(|next| Some(*next) != known && copy.searched_at > 0) {
        record.skipped.total =
            record.skipped.total.max(next.offset.saturating_sub(copy.searched_at));
    }
    (copy.end, record.last_message) = (last.offset + 1, Some(last));
}

/// Updates the record of a stream, which must have the latest status of its shovel.
pub(super) fn observe(record: &mut Record, stream: &Queue) {
    let counts = (stream.messages(), stream.counter("publish"));
    let offset = record.shovel["src_offset"].as_u64().or(record.offset);
    let has_passed_end = offset != record.offset && offset > Some(record.copy.end);
    if counts != record.copy.source_counts || has_passed_end {
        record.copy.search_again();
    }
    let first_timestamp = stream.0["first_timestamp"].as_u64().or(record.first_timestamp);
    record.was_truncated |=
        stream.has_retention() && first_timestamp != record.first_timestamp && !is_copied(record);
    (record.offset, record.first_timestamp) = (offset, first_timestamp);
    record.copy.source_counts = counts;
}

/// Estimates the messages to copy of a stream that reports `count`. Returns zero only if it is
/// copied, and `None` if that depends on a search.
pub(super) fn remaining(record: &Record, count: u64) -> Option<u64> {
    match record.copy.end.saturating_sub(record.offset.unwrap_or(0)) {
        0 => (record.copy.search == Search::Done && record.copy.error.is_none()).then_some(0),
        offsets => Some(offsets.min(count.max(1))),
    }
}

pub(super) fn is_copied(record: &Record) -> bool {
    remaining(record, 0) == Some(0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the remaining messages after a reading with the shovel at `offset`.
    fn read(record: &mut Record, count: u64, offset: Option<u64>) -> Option<u64> {
        record.shovel = json!({"src_offset": offset});
        observe(record, &Queue(json!({"type": "stream", "messages": count})));
        remaining(record, count)
    }

    fn search(record: &mut Record, end: u64) {
        assert!(record.copy.begin_search(record.offset));
        let last = end.checked_sub(1).map(message);
        finish_search(record, Ok(Found { last, known: record.last_message }));
    }

    fn message(offset: u64) -> Fingerprint {
        Fingerprint { offset, checksum: 0 }
    }

    #[test]
    fn later_run_notices_a_new_stream_and_removed_messages() {
        let other = Fingerprint { checksum: 1, ..message(4) };
        for (known, is_failure, skipped) in [
            (Some(message(4)), false, 0),
            (Some(other), true, 0),
            (None, true, 0),
            (Some(message(5)), false, 0),
            (Some(message(7)), false, 2),
        ] {
            let mut record =
                Record { offset: Some(5), last_message: Some(message(4)), ..Record::default() };
            record.copy.begin_search(record.offset);
            finish_search(&mut record, Ok(Found { last: Some(message(9)), known }));
            assert_eq!((record.failure().is_some(), record.skipped.total), (is_failure, skipped));
        }
    }

    #[test]
    fn stream_is_copied_only_at_its_end() {
        let mut record = Record::default();
        assert_eq!(read(&mut record, 0, None), None, "a count of zero may be wrong");
        search(&mut record, 1000);
        assert_eq!(read(&mut record, 0, None), Some(1));
        assert_eq!(read(&mut record, 100, Some(910)), Some(90), "the offset exceeds the count");
        assert_eq!(read(&mut record, 100, Some(1000)), None, "the count has changed");
        search(&mut record, 1000);
        assert_eq!(read(&mut record, 100, None), Some(0));
        assert_eq!(read(&mut record, 100, Some(1001)), None, "retention can hide growth");
    }

    #[test]
    fn growth_during_a_search_needs_another() {
        let mut record = Record::default();
        read(&mut record, 5, Some(5));
        assert!(record.copy.begin_search(record.offset));
        read(&mut record, 6, Some(5));
        finish_search(&mut record, Ok(Found { last: Some(message(4)), known: None }));
        assert!(!is_copied(&record));
        search(&mut record, 6);
        assert_eq!(read(&mut record, 6, Some(5)), Some(1));
    }

    #[test]
    fn end_below_the_offset_is_a_failure_unless_the_stream_is_empty() {
        for (end, is_failure) in [(0, false), (4, true)] {
            let mut record = Record { offset: Some(5), ..Record::default() };
            search(&mut record, end);
            assert_eq!((record.failure().is_some(), is_copied(&record)), (is_failure, !is_failure));
        }
    }
}
