//! Reads the bodies of a quorum queue from the journal in bounded batches.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use journal::error::ReadError;
use model::id::{QueueId, Seq};
use model::message::Message;
use parking_lot::Mutex;
use queue_shard::command::{Batch, Command};
use queue_shard::context::ShardContext;
use queue_shard::read_retry::{ReadAction, ReadFailures};
use queue_shard::rpc::command::{self, TARGET_ENTRY_BYTES};
use runtime::memory::Reservation;

use super::{MAX_READ_MESSAGES, Replica};
use crate::body_index::{BodyIndex, BodyLocation};
use crate::queue::QuorumEvent;

/// Bytes of messages in one batch, unless a single message is larger.
pub(super) const MAX_READ_BYTES: u64 = TARGET_ENTRY_BYTES as u64;
/// A record is read whole even if one message of it is needed. This bounds the estimated size of
/// such records in a batch.
const MAX_PARTIAL_BYTES: usize = 4 * TARGET_ENTRY_BYTES;

/// A body, or why it was not read and whether to read it again.
pub type ReadResult = Result<Message, (ReadError, ReadAction)>;

/// The records whose last read failed, by position.
pub(super) type FailedRecords = Mutex<BTreeMap<Seq, ReadFailures>>;

/// A batch that is bounded in messages and bytes.
#[derive(Debug)]
pub(super) struct ReadBatch {
    /// The estimated size of a record with several messages.
    record_bytes: usize,
    locations: Vec<(Seq, BodyLocation)>,
    bytes: u64,
    /// For each partly selected record, the number of its other messages.
    partial: BTreeMap<Seq, u32>,
}

impl ReadBatch {
    pub(super) fn new(record_bytes: usize) -> Self {
        Self { record_bytes, locations: Vec::new(), bytes: 0, partial: BTreeMap::new() }
    }

    /// Adds a message of `size` bytes unless the batch would exceed `limit` or is full; returns
    /// whether more may be added. The first message always fits.
    pub(super) fn add(&mut self, body_index: &BodyIndex, seq: Seq, size: u64, limit: u64) -> bool {
        let Some(location) = body_index.locate(seq) else { return true };
        let is_full = self.locations.len() >= MAX_READ_MESSAGES
            || self.bytes + size > limit
            || (self.partial.len() * self.record_bytes >= MAX_PARTIAL_BYTES
                && !self.partial.contains_key(&location.position));
        if is_full && !self.locations.is_empty() {
            return false;
        }
        let others = self.partial.entry(location.position).or_insert_with(|| {
            let first = location.ordinal.map(|ordinal| Seq(seq.0 - u64::from(ordinal)));
            first.and_then(|first| body_index.count(first)).unwrap_or(1)
        });
        *others = others.saturating_sub(1);
        if *others == 0 {
            self.partial.remove(&location.position);
        }
        self.bytes += size;
        self.locations.push((seq, location));
        true
    }

    pub(super) fn is_empty(&self) -> bool {
        self.locations.is_empty()
    }

    /// Returns the locations in journal order, and an estimate of the memory needed to read them.
    pub(super) fn finish(mut self) -> (Vec<(Seq, BodyLocation)>, u64) {
        self.locations.sort_unstable_by_key(|(_, location)| *location);
        self.locations.dedup();
        (self.locations, self.bytes + (self.partial.len() * self.record_bytes) as u64)
    }
}

impl Replica {
    /// Reads bodies in the background and posts them to the shard's inbox.
    pub(super) fn start_read(
        &self,
        cx: &ShardContext,
        queue: QueueId,
        locations: Vec<(Seq, BodyLocation)>,
        compact: bool,
        memory: Reservation,
    ) {
        let (inbox, keyspace) = (Arc::clone(&cx.inbox), self.keyspace);
        self.read_in_background(cx, locations, move |bodies| {
            let event = QuorumEvent::BodiesRead { keyspace, bodies, compact };
            inbox.post(Batch::single(Command::internal(queue, event)));
            drop(memory);
        });
    }

    /// Reads bodies on a blocking thread and passes them to `callback`. `locations` must be sorted
    /// by location.
    pub(super) fn read_in_background(
        &self,
        cx: &ShardContext,
        locations: Vec<(Seq, BodyLocation)>,
        callback: impl FnOnce(Vec<(Seq, ReadResult)>) + Send + 'static,
    ) {
        let mut positions: Vec<Seq> =
            locations.iter().map(|(_, location)| location.position).collect();
        positions.dedup();
        let (requested, failed) = (positions.clone(), Arc::clone(&self.failed_records));
        let on_read =
            move |results| callback(extract_bodies(&positions, results, &locations, &failed));
        Arc::clone(&cx.journal).read_in_background(self.keyspace, requested, Box::new(on_read));
    }
}

/// Extracts the bodies at the sorted `locations` from the records read at `positions`. An
/// unreadable record yields an error for each of its bodies.
fn extract_bodies(
    positions: &[Seq],
    results: Vec<Result<Bytes, ReadError>>,
    locations: &[(Seq, BodyLocation)],
    failed: &FailedRecords,
) -> Vec<(Seq, ReadResult)> {
    let mut bodies = Vec::with_capacity(locations.len());
    let mut rest = locations;
    for (position, record) in positions.iter().zip(results) {
        let count = rest.iter().take_while(|(_, location)| location.position == *position).count();
        let (in_record, tail) = rest.split_at(count);
        rest = tail;
        let seqs = in_record.iter().map(|(seq, _)| *seq);
        let decode = |bytes| {
            let messages = decode_messages(bytes, in_record);
            messages.filter(|messages| messages.len() == count).ok_or(ReadError::Corrupt)
        };
        match record.and_then(decode) {
            Ok(messages) => {
                failed.lock().remove(position);
                bodies.extend(seqs.zip(messages.into_iter().map(Ok)));
            }
            Err(error) => {
                let action = record_failure(failed, *position, &error);
                bodies.extend(seqs.map(|seq| (seq, Err((error.clone(), action)))));
            }
        }
    }
    bodies
}

/// Counts a failed read of the record at `position`.
pub(super) fn record_failure(
    failed: &FailedRecords,
    position: Seq,
    error: &ReadError,
) -> ReadAction {
    match error {
        // Reads often race with the release of a record, which must not leave an entry behind.
        ReadError::Missing => ReadAction::GiveUp,
        _ => failed.lock().entry(position).or_default().record(error),
    }
}

/// Decodes the messages at `locations`, which must all be in `record`.
fn decode_messages(record: Bytes, locations: &[(Seq, BodyLocation)]) -> Option<Vec<Message>> {
    let ordinals: Option<Vec<u32>> =
        locations.iter().map(|(_, location)| location.ordinal).collect();
    match ordinals {
        Some(ordinals) => {
            let record_len = record.len();
            let messages = command::messages_at(record, &ordinals).ok()?;
            // The cache counts only the messages, so a few must not keep a large record alive.
            let is_sparse =
                messages.iter().map(Message::encoded_len).sum::<usize>() < record_len / 2;
            Some(if is_sparse { messages.iter().map(Message::detach).collect() } else { messages })
        }
        None => Message::decode(record).ok().map(|message| vec![message]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry_span::EntrySpan;

    /// How many messages fit if every `step`th one is needed from records of two.
    fn count_selected(size: u64, step: usize) -> usize {
        let mut body_index = BodyIndex::default();
        for index in 1..=1_000 {
            let span = EntrySpan { index, term: 1, first: Seq(2 * index - 1), count: 2 };
            body_index.add_entry(span, Seq(index));
        }
        let mut batch = ReadBatch::new(TARGET_ENTRY_BYTES);
        let seqs = (1..=2_000).step_by(step).map(Seq);
        seqs.take_while(|seq| batch.add(&body_index, *seq, size, MAX_READ_BYTES)).count()
    }

    #[test]
    fn read_is_bounded_in_bytes_and_records() {
        assert_eq!(count_selected(100, 1), MAX_READ_MESSAGES);
        assert_eq!(count_selected(MAX_READ_BYTES / 8, 1), 8);
        assert_eq!(count_selected(16 << 20, 1), 1);
        assert_eq!(count_selected(100, 2), 4);
    }
}
