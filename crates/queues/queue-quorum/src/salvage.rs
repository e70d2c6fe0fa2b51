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
use model::scheduling::GroupId;
use model::time::Timestamp;
use queue_core::command::Command;
use queue_core::meta::MessageMeta;
use queue_core::queue::Queue;
use queue_shard::command::Settlement;
use queue_shard::router::Router;
use queue_shard::rpc::command::{self, Admission, PublishedMessage, QueueCommand};
use queue_shard::rpc::version::{self, FormatError};
use queue_shard::settings::TypeSettings;
use raft::offline::LogEnd;
use raft::salvage::StoredLog;

use crate::body_index::{BodyIndex, decode_body_key, encode_body_key};
use crate::entry_span::EntrySpan;
use crate::replica::snapshot;
use crate::state_machine::QueueStateMachine;
use crate::state_machine::delay::DelayStore;
use crate::state_machine::queue::{QueueStore, new_message};
use crate::state_machine::retained::RetainedStore;
use crate::state_machine::store::Store;
use crate::state_machine::stream::StreamStore;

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
        machine = snapshot::decode(state, version::LATEST, &log.body_records(), &mut body_index)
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
pub(crate) async fn salvage(log: &mut StoredLog, settings: &TypeSettings) -> io::Result<u64> {
    let Replayed { machine, body_index, to_copy } = replay(log).await?;
    // An interrupted salvage leaves bodies behind, whose keys must not be used again.
    let last_key = log.bodies().iter().max().map_or(Seq(0), |(key, _)| decode_body_key(*key).0);
    let mut found = FoundMessages::new(&machine, settings, &body_index, last_key);
    let mut spans: Vec<EntrySpan> = body_index.containers().spans().collect();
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
    let FoundMessages { settings, store, last_seq, .. } = found;
    let store = match store {
        FoundStore::Queue(mut queue, messages) => {
            for (seq, (meta, group)) in messages {
                queue.restore_message(seq, &meta, group, true).map_err(io::Error::other)?;
            }
            Store::Queue(Box::new(QueueStore::new(*queue)))
        }
        FoundStore::Stream(store) => Store::Stream(store),
        FoundStore::Delay(store) => Store::Delay(store),
        FoundStore::Retained(store) => Store::Retained(store),
    };
    let count =
        store.message_count() + store.backlog().map_or(0, |backlog| backlog.totals().messages);
    let machine = machine.with_store(settings, store, last_seq);
    log.replace(end, &snapshot::encode(&machine, spans.into_iter())).await?;
    Ok(count)
}

/// The messages of the rebuilt queue.
struct FoundMessages {
    /// The latest known settings.
    settings: TypeSettings,
    store: FoundStore,
    /// The messages up to this number have their original numbers.
    last_replayed: Seq,
    last_seq: Seq,
    now: Timestamp,
}

enum FoundStore {
    /// An empty queue, and the messages to restore in it. Settlements can still remove them.
    Queue(Box<Queue>, BTreeMap<Seq, (MessageMeta, Option<GroupId>)>),
    Stream(StreamStore),
    Delay(DelayStore),
    Retained(RetainedStore),
}

impl FoundMessages {
    fn new(
        machine: &QueueStateMachine,
        settings: &TypeSettings,
        body_index: &BodyIndex,
        last_key: Seq,
    ) -> Self {
        let unused = machine.is_new().then(|| Store::new(settings, machine.timestamp()));
        let is_stored = |seq| body_index.locate(seq).is_some();
        let store = match unused.as_ref().unwrap_or(machine.store()) {
            Store::Queue(store) => {
                let empty = Queue::new(store.queue().settings().clone(), machine.timestamp());
                let stored = store.queue().browse(Seq(0)).filter(|(seq, ..)| is_stored(*seq));
                FoundStore::Queue(
                    Box::new(empty),
                    stored
                        .map(|(seq, meta, _)| (seq, (meta, store.queue().group_of(seq))))
                        .collect(),
                )
            }
            Store::Stream(store) => {
                let mut store = store.clone();
                for consumer in machine.subscriptions().keys() {
                    store.log.unsubscribe(*consumer);
                }
                // If a snapshot is lost, each body beyond the replayed state may have used an offset.
                let unreplayed = last_key.0.saturating_sub(machine.last_seq().0);
                store.log.skip_to(store.log.next_offset() + unreplayed);
                store.log.skip_lost_offsets();
                FoundStore::Stream(store)
            }
            Store::Delay(store) => {
                let mut store = store.clone();
                store.retain(is_stored);
                FoundStore::Delay(store)
            }
            Store::Retained(store) => FoundStore::Retained(store.filtered(is_stored)),
        };
        Self {
            settings: machine.settings().unwrap_or(settings).clone(),
            store,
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
                admission: Admission::Normal,
                message,
            };
            // The time of the publish is unknown. A delay starts again, so that it cannot end early,
            // and a TTL does not apply.
            self.add_publish(self.now, &publish);
            if let FoundStore::Queue(_, messages) = &mut self.store {
                messages.entry(self.last_seq).and_modify(|(meta, _)| meta.expires_at = None);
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
            QueueCommand::Publish(publish) => self.add_publish(timestamp, &publish),
            QueueCommand::Invalid { is_publish: true, .. } => self.last_seq = self.last_seq.next(),
            QueueCommand::Settle {
                ranges,
                outcome: Settlement::AutoAck | Settlement::Client(Outcome::Accept),
            } => {
                let FoundStore::Queue(_, messages) = &mut self.store else { return };
                for range in ranges {
                    let settled = range.first..=range.last.min(self.last_replayed);
                    if !settled.is_empty() {
                        messages.extract_if(settled, |_, _| true).for_each(drop);
                    }
                }
            }
            QueueCommand::Configure(settings) => {
                if let Ok(settings) = model::codec::decode(&settings) {
                    self.configure(timestamp, settings);
                }
            }
            _ => {}
        }
    }

    fn configure(&mut self, timestamp: Timestamp, settings: TypeSettings) {
        match (&mut self.store, &settings) {
            (
                FoundStore::Queue(empty, _),
                TypeSettings::Classic(queue) | TypeSettings::Quorum { queue, .. },
            ) => {
                empty.apply(timestamp, Command::Configure(queue.clone()), &mut Vec::new());
            }
            (FoundStore::Stream(store), TypeSettings::Stream(settings)) => {
                *store = StreamStore::with_log(settings, std::mem::take(&mut store.log));
            }
            (FoundStore::Delay(store), TypeSettings::Delay(settings)) => {
                store.settings = settings.clone();
            }
            (FoundStore::Retained(store), TypeSettings::Retained(settings)) => {
                store.settings = *settings;
            }
            _ => return,
        }
        self.settings = settings;
    }

    fn add_publish(&mut self, timestamp: Timestamp, publish: &PublishedMessage) {
        self.last_seq = self.last_seq.next();
        let seq = self.last_seq;
        match &mut self.store {
            FoundStore::Queue(queue, messages) => {
                let new = new_message(queue, seq, publish);
                messages.insert(seq, (queue.initial_meta(timestamp, &new), new.group));
            }
            FoundStore::Stream(store) => store.append(timestamp, seq, publish),
            FoundStore::Delay(store) => store.add_salvaged(timestamp, seq, publish),
            FoundStore::Retained(store) => store.add_salvaged(timestamp, seq, publish),
        }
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
    use model::id::{KeyspaceId, NodeId};
    use parking_lot::Mutex;
    use queue_core::settings::{Semantics, Settings};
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

        fn read(&self, _: KeyspaceId, seqs: &[Seq], out: &mut Vec<Result<Bytes, ReadError>>) {
            let records = self.0.lock();
            out.extend(seqs.iter().map(|seq| records.get(seq).cloned().ok_or(ReadError::Missing)));
        }
    }

    impl Transport for StubBackend {
        fn send(&self, _: NodeId, _: Bytes) -> Result<(), NotConnected> {
            Err(NotConnected)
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
        let mut log = StoredLog::new(host, KeyspaceId(9), RecoveredLog::default());
        // This writes a snapshot whose last sequence number is `SEQ_GAP`.
        let settings = Settings::new(Semantics::Quorum).into();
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
