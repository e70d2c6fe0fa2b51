//! Reads the bodies of a quorum queue from the journal in bounded batches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use journal::error::ReadError;
use model::id::{QueueId, Seq};
use model::message::Message;
use parking_lot::Mutex;
use queue_shard::body_cache::CachedBody;
use queue_shard::command::{Batch, Command};
use queue_shard::context::ShardContext;
use queue_shard::read_retry::{ReadAction, ReadFailures};
use queue_shard::rpc::command::{self, QueueCommand, TARGET_ENTRY_BYTES};
use runtime::memory::Reservation;

use super::{MAX_READ_MESSAGES, Replica};
use crate::body_index::{BodyIndex, BodyLocation};
use crate::queue::QuorumEvent;

/// Bytes of messages in one batch, unless a single message is larger.
pub(super) const MAX_READ_BYTES: u64 = TARGET_ENTRY_BYTES as u64;
/// A record without parts is read whole even if one message of it is needed. This bounds the estimated size of
/// such records in a batch.
const MAX_PARTIAL_BYTES: usize = 4 * TARGET_ENTRY_BYTES;

/// The memory that a cached message takes in addition to its bytes.
const MESSAGE_OVERHEAD: u64 = size_of::<CachedBody>() as u64;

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
        body_index.locate(seq).is_none_or(|at| self.add_at(body_index, (seq, at), size, limit))
    }

    /// Like [`Self::add`], for a message that has been located.
    pub(super) fn add_at(
        &mut self,
        body_index: &BodyIndex,
        (seq, location): (Seq, BodyLocation),
        size: u64,
        limit: u64,
    ) -> bool {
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

    /// Adds the rest of the partly selected records, oldest first, while that takes at most `room` bytes.
    /// `find` returns the place and size of a message that is worth reading.
    pub(super) fn complete_records(
        &mut self,
        body_index: &BodyIndex,
        mut room: u64,
        mut find: impl FnMut(Seq) -> Option<(BodyLocation, u64)>,
    ) {
        let selected: BTreeSet<Seq> = self.locations.iter().map(|(seq, _)| *seq).collect();
        let first_of =
            |(seq, at): &(Seq, BodyLocation)| Some((seq.0 - u64::from(at.ordinal?), at.position));
        let records: BTreeSet<(u64, Seq)> = self.locations.iter().filter_map(first_of).collect();
        for (first, position) in records {
            let count = body_index.count(Seq(first)).unwrap_or(0);
            let others =
                (first..first + u64::from(count)).map(Seq).filter(|it| !selected.contains(it));
            for (seq, (location, size)) in others.filter_map(|seq| Some((seq, find(seq)?))) {
                let Some(rest) = room.checked_sub(size + MESSAGE_OVERHEAD) else { return };
                if location.position == position {
                    (room, self.bytes) = (rest, self.bytes + size);
                    self.locations.push((seq, location));
                }
            }
        }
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

    /// Reads bodies on a blocking thread and passes them to `callback`, in no particular order.
    pub(super) fn read_in_background(
        &self,
        cx: &ShardContext,
        mut locations: Vec<(Seq, BodyLocation)>,
        callback: impl FnOnce(Vec<(Seq, ReadResult)>) + Send + 'static,
    ) {
        locations.sort_unstable_by_key(|(_, location)| *location);
        let requests = self.sparse_records(&locations);
        let (journal, keyspace) = (Arc::clone(&cx.journal), self.keyspace);
        let (failed, positions): (_, Vec<Seq>) =
            (Arc::clone(&self.failed_records), requests.iter().map(|(at, _)| *at).collect());
        let read_rest = move |parts: Vec<Option<Vec<Bytes>>>| {
            let mut found: BTreeMap<Seq, _> = std::iter::zip(positions, parts)
                .filter_map(|(position, parts)| Some((position, decode_parts(parts?)?.into_iter())))
                .collect();
            let (mut bodies, mut rest) = (Vec::new(), Vec::new());
            for (seq, location) in locations {
                match found.get_mut(&location.position).and_then(Iterator::next) {
                    Some(message) => bodies.push((seq, Ok(message))),
                    None => rest.push((seq, location)),
                }
            }
            if rest.is_empty() && !bodies.is_empty() {
                return callback(bodies);
            }
            let mut positions: Vec<Seq> =
                rest.iter().map(|(_, location)| location.position).collect();
            positions.dedup();
            let requested = positions.clone();
            let on_read = move |results| {
                bodies.extend(extract_bodies(&positions, results, &rest, &failed));
                callback(bodies);
            };
            journal.read_in_background(keyspace, requested, Box::new(on_read));
        };
        if requests.is_empty() {
            read_rest(Vec::new());
        } else {
            Arc::clone(&cx.journal).read_parts_in_background(
                keyspace,
                requests,
                Box::new(read_rest),
            );
        }
    }

    /// The records of which at most a third is needed, with the ordinals of the needed messages.
    fn sparse_records(&self, locations: &[(Seq, BodyLocation)]) -> Vec<(Seq, Vec<u32>)> {
        let body_index = self.body_index.lock();
        let records = locations.chunk_by(|(_, one), (_, next)| one.position == next.position);
        let if_sparse = |needed: &[(Seq, BodyLocation)]| {
            let (seq, BodyLocation { position, ordinal }) = needed[0];
            let count = body_index.count(Seq(seq.0 - u64::from(ordinal?)))?;
            let ordinals = needed.iter().filter_map(|(_, location)| location.ordinal);
            (needed.len() * 3 <= count as usize).then(|| (position, ordinals.collect()))
        };
        records.filter_map(if_sparse).collect()
    }
}

/// Decodes the parts that [`command::scattered_publishes`] has defined.
fn decode_parts(parts: Vec<Bytes>) -> Option<Vec<Message>> {
    let decode = |part| match QueueCommand::decode(part) {
        Ok(QueueCommand::Publish(publish)) => Some(publish.message),
        _ => None,
    };
    parts.into_iter().map(decode).collect()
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
