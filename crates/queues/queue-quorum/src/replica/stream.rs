//! Reads the messages of a stream from the local journal, on any member.

use std::sync::Arc;

use journal::error::ReadError;
use model::id::{QueueId, Seq};
use model::message::Message;
use queue_shard::context::ShardContext;
use queue_shard::memory::PoolKind;
use queue_shard::read_retry::ReadAction;
use stream_core::log::StoredMessage;

use super::Replica;
use super::read::ReadResult;
use crate::body_index::BodyLocation;

/// A read ends with the record in which it reaches one of these limits.
const TARGET_BYTES: u64 = 256 << 10;
const TARGET_MESSAGES: usize = 1024;
/// The memory that a decoded message takes in addition to its bytes.
const MESSAGE_OVERHEAD: u64 = 256;

/// The reason why a message of a stream was not read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadFailure {
    /// The entry was committed by other members and is about to be synced here.
    NotDurable,
    /// A later read may succeed.
    Transient,
    /// The local copy is lost.
    Damaged,
}

/// Consecutive retained messages with their offsets. Empty if none is retained from the requested
/// offset on.
pub type StreamRead = Vec<(u64, Result<Message, ReadFailure>)>;

/// The messages of one read, with their places in the journal.
#[derive(Debug, Default)]
pub struct StreamSelection(Vec<(StoredMessage, Option<BodyLocation>)>);

impl StreamSelection {
    /// An estimate of the memory that the messages take once they are read.
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(|(message, _)| message.estimated_bytes + MESSAGE_OVERHEAD).sum()
    }
}

impl Replica {
    /// See [`QuorumQueue::read_stream`](crate::queue::QuorumQueue::read_stream).
    pub(crate) fn read_stream(
        &mut self,
        cx: &mut ShardContext,
        queue: QueueId,
        selection: StreamSelection,
        on_read: impl FnOnce(StreamRead) + Send + 'static,
    ) -> bool {
        let (bytes, StreamSelection(selected)) = (selection.bytes(), selection);
        let Some(memory) = cx.reserve(PoolKind::Reads, queue, bytes) else { return false };
        let located = selected.iter().filter_map(|(message, at)| Some((message.seq, (*at)?)));
        let mut locations: Vec<(Seq, BodyLocation)> = located.collect();
        locations.sort_unstable_by_key(|(_, location)| *location);
        let is_durable = cx.journal.durable() >= self.applied_lsn;
        let body_index = Arc::clone(&self.body_index);
        self.read_in_background(cx, locations, move |mut bodies| {
            bodies.sort_unstable_by_key(|(seq, _)| *seq);
            let mut bodies = bodies.into_iter().map(|(_, result)| result);
            let classify = |seq, location, result: ReadResult| match result {
                Ok(message) => Ok(message),
                // Compaction or retention has released the record during the read.
                Err(_) if body_index.lock().locate(seq) != location => Err(ReadFailure::Transient),
                Err((ReadError::Missing, _)) if !is_durable => Err(ReadFailure::NotDurable),
                Err((_, ReadAction::GiveUp)) => Err(ReadFailure::Damaged),
                Err(_) => Err(ReadFailure::Transient),
            };
            let results = selected.into_iter().map(|(message, location)| {
                // Without a location, journal recovery has dropped the record as corrupt.
                let body = location.and_then(|_| bodies.next()).ok_or(ReadFailure::Damaged);
                (message.offset, body.and_then(|body| classify(message.seq, location, body)))
            });
            on_read(results.collect());
            drop(memory);
        });
        true
    }

    /// Selects the messages of one read. It covers whole records, so that none is read twice.
    pub(crate) fn select_from(&self, offset: u64) -> StreamSelection {
        let Some(stream) = self.machine.stream() else { return StreamSelection::default() };
        let body_index = self.body_index.lock();
        let (mut selected, mut bytes, mut last_record) = (Vec::new(), 0, None);
        let mut locate = body_index.locator();
        for message in stream.messages_from(offset) {
            let location = locate(message.seq);
            let record = location.map(|location| location.position);
            let is_full = bytes >= TARGET_BYTES || selected.len() >= TARGET_MESSAGES;
            if is_full && (record.is_none() || record != last_record) {
                break;
            }
            (bytes, last_record) = (bytes + message.estimated_bytes, record);
            selected.push((message, location));
        }
        StreamSelection(selected)
    }
}
