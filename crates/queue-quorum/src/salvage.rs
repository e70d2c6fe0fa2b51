//! Rebuilds a queue from the readable records of a damaged log.
//!
//! ```text
//!  snapshot │ entries: replayed │ damaged entry │ entries: publishes copied under new numbers
//! ```
//!
//! The damaged entry has used an unknown count of sequence numbers, so replaying later settlements
//! could remove the wrong messages. Every later publish is therefore kept, and all messages are
//! marked as delivered. A stream likewise skips offsets, which lost entries may have assigned.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use client_api::request::Outcome;
use model::id::Seq;
use model::message::Message;
use model::time::Timestamp;
use queue_core::command::Command;
use queue_core::meta::MessageMeta;
use queue_core::queue::Queue;
use queue_core::settings::Settings;
use queue_shard::command::Settlement;
use queue_shard::router::Router;
use queue_shard::rpc::command::{self, PublishedMessage, QueueCommand};
use queue_shard::rpc::version::{self, FormatError};
use raft::offline::LogEnd;
use raft::salvage::StoredLog;
use stream_core::log::StreamLog;

use crate::body_index::{BodyIndex, decode_body_key, encode_body_key};
use crate::entry_span::EntrySpan;
use crate::replica::snapshot;
use crate::state_machine::keys::MessageKeys;
use crate::state_machine::publish::PublishAction;
use crate::state_machine::{QueueStateMachine, stream};

/// Sequence numbers skipped, because clients may still settle those that lost entries assigned.
const SEQ_GAP: u64 = 1 << 30;

/// The state of the queue before the first missing or unreadable entry.
pub(crate) struct Replayed {
    pub(crate) machine: QueueStateMachine,
    pub(crate) body_index: BodyIndex,
    /// Position of each remaining record, and whether it holds a whole entry.
    to_copy: Vec<(Seq, bool)>,
}

pub(crate) async fn replay(log: &StoredLog) -> io::Result<Replayed> {
    let mut machine = QueueStateMachine::new(version::LATEST);
    let mut body_index = BodyIndex::default();
    let mut next = LogEnd::default();
    let mut to_copy: Vec<(Seq, bool)> = Vec::new();
    let bodies: BTreeMap<u64, Seq> = log.bodies().iter().copied().collect();
    let stored = log.read_snapshot().await?;
    let has_lost_snapshot = stored.is_none() && log.may_have_had_snapshot();
    if let Some((end, state)) = stored {
        machine = snapshot::decode(state, version::LATEST, log.body_records(), &mut body_index)
            .map_err(io::Error::other)?;
        next = LogEnd { index: end.index + 1, ..end };
    }
    let mut entries = log.entries();
    entries.retain(|entry| entry.index >= next.index);
    // `next` stops at the first missing or unreadable entry, so all later entries are copied.
    for entry in entries {
        if entry.index != next.index || entry.term < next.term {
            to_copy.extend(entry.is_proposal.then_some((entry.position, true)));
            continue;
        }
        if entry.is_proposal {
            let Some(payload) = log.read(entry.position).await? else { continue };
            let first = machine.last_seq().next();
            let count = machine.apply(payload, &mut Vec::new()).map_err(io::Error::other)?;
            let span = EntrySpan { index: entry.index, term: entry.term, first, count };
            body_index.add_entry(span, entry.position);
        }
        next = LogEnd { term: entry.term, index: entry.index + 1 };
    }
    // Bodies beyond the replayed state may belong to a later snapshot that is lost. Those beyond
    // the gap are copies made by an interrupted salvage.
    let not_replayed = machine.last_seq().next()..Seq(machine.last_seq().0 + SEQ_GAP);
    let bodies = bodies.into_iter().filter_map(|(key, position)| {
        let (first, is_entry) = decode_body_key(key);
        (has_lost_snapshot || not_replayed.contains(&first)).then_some((position, is_entry))
    });
    Ok(Replayed { machine, body_index, to_copy: bodies.chain(to_copy).collect() })
}

/// Rewrites `log` for a group with only the local member. Returns the number of messages.
/// `settings` apply if the log has lost its own.
pub(crate) async fn salvage(log: &mut StoredLog, settings: &Settings) -> io::Result<u64> {
    let Replayed { machine, body_index, to_copy } = replay(log).await?;
    // An interrupted salvage leaves bodies behind, whose keys must not be used again.
    let last_key = log.bodies().iter().max().map_or(Seq(0), |(key, _)| decode_body_key(*key).0);
    let mut found = FoundMessages::new(&machine, settings, &body_index, last_key);
    let mut spans: Vec<EntrySpan> = body_index.spans().collect();
    let mut end = log.unused_id();
    for (position, is_entry) in to_copy {
        let Some(payload) = log.read(position).await? else { continue };
        let first = found.last_seq.next();
        match found.add_record(payload.clone(), is_entry) {
            Ok(()) | Err(FormatError::Malformed(_)) => {}
            Err(error) => return Err(io::Error::other(error)),
        }
        let count = u32::try_from(found.last_seq.0 + 1 - first.0).map_err(io::Error::other)?;
        if count > 0 {
            log.store_body(encode_body_key(first, is_entry), payload).await?;
            spans.push(EntrySpan { index: end.index, term: end.term, first, count });
            end.index += 1;
        }
    }
    let FoundMessages { mut queue, stream, messages, mut keys, last_seq, .. } = found;
    keys.retain(|seq| messages.contains_key(&seq));
    for (seq, meta) in &messages {
        queue.restore_message(*seq, &meta.encode(), true).map_err(io::Error::other)?;
    }
    let machine = machine.with_contents(queue, stream, keys, last_seq);
    log.replace(end, &snapshot::encode(&machine, spans.into_iter())).await?;
    Ok(machine.stream().map_or(messages.len() as u64, |stream| stream.count_from(0)))
}

/// The messages of the rebuilt queue.
struct FoundMessages {
    /// An empty queue with the latest known settings.
    queue: Queue,
    /// Set for a stream, which keeps its messages here instead of in `messages`.
    stream: Option<StreamLog>,
    messages: BTreeMap<Seq, MessageMeta>,
    keys: MessageKeys,
    /// The messages up to this number have their original numbers.
    last_replayed: Seq,
    last_seq: Seq,
    now: Timestamp,
}

impl FoundMessages {
    fn new(
        machine: &QueueStateMachine,
        settings: &Settings,
        body_index: &BodyIndex,
        last_key: Seq,
    ) -> Self {
        let settings = if machine.is_new() { settings } else { machine.queue().settings() };
        let stored =
            machine.queue().browse(Seq(0)).filter(|(seq, ..)| body_index.locate(*seq).is_some());
        let stream = settings.retention.map(|_| {
            let mut stream = machine.stream().cloned().unwrap_or_default();
            // If a snapshot is lost, each body beyond the replayed state may have used an offset.
            let unreplayed = last_key.0.saturating_sub(machine.last_seq().0);
            stream.skip_to(stream.next_offset() + unreplayed);
            stream.skip_lost_offsets();
            stream
        });
        Self {
            queue: Queue::new(settings.clone(), machine.timestamp()),
            stream,
            keys: machine.keys().clone(),
            messages: stored.map(|(seq, meta, _)| (seq, meta)).collect(),
            now: runtime::clock::now(),
            last_replayed: machine.last_seq(),
            last_seq: Seq(machine.last_seq().max(last_key).0 + SEQ_GAP),
        }
    }

    fn add_record(&mut self, payload: Bytes, is_entry: bool) -> Result<(), FormatError> {
        if !is_entry {
            let message = Message::decode(payload)?;
            let priority = Router::delivery_options(&message).priority;
            let publish = PublishedMessage {
                persistent: true,
                priority,
                ttl: None,
                restored: None,
                is_forwarded: false,
                is_moved: false,
                message,
            };
            // The time of the publish is unknown. A delay starts again, so that it cannot end early.
            let is_delay_queue = self.queue.settings().is_delay_queue;
            if let Some(meta) = self.add_publish(self.now, &publish) {
                meta.expires_at = meta.expires_at.filter(|_| is_delay_queue);
            }
            return Ok(());
        }
        let (timestamp, batches) = command::read_entry(payload, version::LATEST)?;
        for mut batch in batches {
            while let Some(command) = batch.next_command() {
                self.add_command(timestamp, command);
            }
        }
        Ok(())
    }

    fn add_command(&mut self, timestamp: Timestamp, command: QueueCommand) {
        match command {
            QueueCommand::Publish(publish) => {
                self.add_publish(timestamp, &publish);
            }
            QueueCommand::Invalid { is_publish: true, .. } => self.last_seq = self.last_seq.next(),
            QueueCommand::Settle {
                ranges,
                outcome: Settlement::AutoAck | Settlement::Client(Outcome::Accept),
            } => {
                for range in ranges {
                    let settled = range.first..=range.last.min(self.last_replayed);
                    if !settled.is_empty() {
                        self.messages.extract_if(settled, |_, _| true).for_each(drop);
                    }
                }
            }
            QueueCommand::Configure(settings) => {
                if let Ok(settings) = Settings::decode(&settings) {
                    self.queue.apply(timestamp, Command::Configure(settings), &mut Vec::new());
                }
            }
            _ => {}
        }
    }

    fn add_publish(
        &mut self,
        timestamp: Timestamp,
        publish: &PublishedMessage,
    ) -> Option<&mut MessageMeta> {
        self.last_seq = self.last_seq.next();
        if let (Some(log), Some(retention)) = (&mut self.stream, self.queue.settings().retention) {
            stream::append(log, retention, timestamp, self.last_seq, publish);
            return None;
        }
        // Cancellations and replacements are not replayed: they may be resent duplicates, which
        // would remove a later message.
        let action = PublishAction::new(self.queue.settings(), self.last_seq, publish);
        let PublishAction::Enqueue(message, key) = action else { return None };
        if let Some(key) = key {
            self.keys.insert(key, message.seq);
        }
        let meta = self.queue.initial_meta(timestamp, &message);
        Some(self.messages.entry(message.seq).or_insert(meta))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use bytes::BytesMut;
    use journal::error::ReadError;
    use journal::handle::JournalHandle;
    use journal::op::{Lsn, Op, Payload};
    use model::id::{NodeId, StreamId};
    use parking_lot::Mutex;
    use raft::api::{BoxedFuture, NotConnected, RequestError, Transport};
    use raft::host::{Host, Options};
    use raft::recovered::RecoveredLog;

    use super::*;

    /// A journal in memory, and a transport without peers.
    #[derive(Default)]
    struct StubBackend(Mutex<BTreeMap<Seq, Bytes>>);

    impl JournalHandle for StubBackend {
        fn submit(&self, ops: Vec<Op>) -> Lsn {
            for op in ops {
                if let Op::Put { seq, payload: Payload::Bytes(bytes), .. } = op {
                    self.0.lock().insert(seq, bytes);
                }
            }
            Lsn(0)
        }

        fn read(&self, _: StreamId, seqs: &[Seq], out: &mut Vec<Result<Bytes, ReadError>>) {
            let records = self.0.lock();
            out.extend(seqs.iter().map(|seq| records.get(seq).cloned().ok_or(ReadError::Missing)));
        }
    }

    impl Transport for StubBackend {
        fn send(&self, _: NodeId, _: Bytes) -> Result<(), NotConnected> {
            Err(NotConnected)
        }

        fn has_capacity(&self, _: NodeId) -> bool {
            true
        }

        fn wait_for_capacity(&self, _: NodeId) -> BoxedFuture<()> {
            Box::pin(std::future::ready(()))
        }

        fn request(
            &self,
            _: NodeId,
            _: Bytes,
            _: Duration,
        ) -> BoxedFuture<Result<Bytes, RequestError>> {
            Box::pin(std::future::ready(Err(RequestError::NotConnected)))
        }
    }

    #[tokio::test]
    async fn bodies_of_a_lost_later_snapshot_are_kept() {
        let backend = Arc::new(StubBackend::default());
        let journal = Arc::clone(&backend) as Arc<dyn JournalHandle>;
        let host = Host::new(Options::new(NodeId(1)), journal, Arc::default(), backend);
        let mut log = StoredLog::new(host, StreamId(9), RecoveredLog::default());
        // This writes a snapshot whose last sequence number is `SEQ_GAP`.
        let settings = Settings::new(queue_core::settings::Semantics::Quorum);
        assert_eq!(salvage(&mut log, &settings).await.unwrap(), 0);
        let mut body = BytesMut::new();
        Message::from_parts("", "q", &[0, 0], b"body").encode_into(&mut body);
        let (settled, published_later, left_by_salvage) = (SEQ_GAP, SEQ_GAP + 1, 2 * SEQ_GAP + 1);
        for seq in [settled, published_later, left_by_salvage] {
            log.store_body(encode_body_key(Seq(seq), false), body.clone().freeze()).await.unwrap();
        }
        assert_eq!(salvage(&mut log, &settings).await.unwrap(), 1);
    }
}
