//! Snapshot transfer to a member that lags behind the purged log.
//!
//! The snapshot and message bodies are sent in chunks. Each chunk is a request, and its response
//! permits the next chunk and reports the receiver's last applied entry. The receiver still has the
//! live bodies of the entries it applied, so only those of later entries are sent.
//!
//! The receiver stores bodies on arrival, under the keys chosen by the sender's state machine. They
//! pass to its state machine with the snapshot, and are released if the transfer is aborted.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use journal::error::ReadError;
use journal::op::{Lsn, Payload, PutClass};
use model::id::{NodeId, Seq};
use model::{DecodeError, codec};
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::api::{EntryBodies, RequestError, Transport, UnreadableRecord};
use crate::codec::{encode_meta, take_meta};
use crate::group::{Group, GroupAddress};
use crate::group_log::GroupLog;
use crate::rpc::Request;
use crate::snapshot::{ReceivedBodies, SnapshotPayload};
use crate::state_machine_handle::StateMachineHandle;
use crate::types::{LogId, Snapshot, Types, Vote};

const CHUNK_BYTES: usize = 1 << 20;
/// Response timeouts for a regular chunk and for the final chunk, which includes installing the
/// snapshot.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
const INSTALL_TIMEOUT: Duration = Duration::from_mins(10);

static NEXT_TRANSFER_ID: AtomicU64 = AtomicU64::new(1);

/// One request of a snapshot transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Chunk {
    /// A fragment of the serialized state.
    State(#[serde(with = "codec::byte_string")] Bytes),
    Bodies(Vec<BodyFragment>),
    /// The final chunk: the leader's vote and the encoded snapshot metadata.
    End(Vote, #[serde(with = "codec::byte_string")] Bytes),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BodyFragment {
    pub(crate) key: u64,
    /// Whether the fragment completes the body.
    pub(crate) is_last: bool,
    #[serde(with = "codec::byte_string")]
    pub(crate) part: Bytes,
}

/// Sends the snapshots of one group.
#[derive(Clone)]
pub(crate) struct SnapshotSender {
    pub(crate) address: GroupAddress,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) log: Arc<GroupLog>,
    pub(crate) state_machine: Arc<StateMachineHandle>,
}

/// The cause of a failed snapshot transfer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("failed to read from the journal: {0}")]
    Disk(#[from] io::Error),
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    #[error("the Raft group has stopped")]
    Stopped,
}

/// The sender's state of one snapshot transfer.
struct OutgoingTransfer<'a> {
    sender: &'a SnapshotSender,
    to: NodeId,
    session: u64,
    seq: u64,
    bodies: Vec<BodyFragment>,
    bytes: usize,
}

impl SnapshotSender {
    /// Sends a snapshot and waits until the receiver has installed or rejected it. Returns the
    /// receiver's vote.
    pub(crate) async fn send(
        &self,
        to: NodeId,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<Vote, SendError> {
        let session = NEXT_TRANSFER_ID.fetch_add(1, Ordering::Relaxed);
        let (bodies, bytes) = (Vec::new(), 0);
        let mut transfer = OutgoingTransfer { sender: self, to, session, seq: 0, bodies, bytes };
        let state = snapshot.snapshot.state().clone();
        // The first chunk opens the transfer, so send it even if the state is empty.
        let first_chunk = Chunk::State(state.slice(..state.len().min(CHUNK_BYTES)));
        let applied = codec::peek(&transfer.send_chunk(first_chunk).await?)?;
        for offset in (CHUNK_BYTES..state.len()).step_by(CHUNK_BYTES) {
            let end = state.len().min(offset + CHUNK_BYTES);
            transfer.send_chunk(Chunk::State(state.slice(offset..end))).await?;
        }
        let next_index = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
        transfer.send_bodies(next_index(applied)..next_index(snapshot.meta.last_log_id)).await?;
        let response = transfer.send_chunk(Chunk::End(vote, encode_meta(&snapshot.meta))).await?;
        Ok(codec::decode(&response)?)
    }
}

impl OutgoingTransfer<'_> {
    async fn send_chunk(&mut self, chunk: Chunk) -> Result<Bytes, SendError> {
        let timeout = if matches!(chunk, Chunk::End(..)) { INSTALL_TIMEOUT } else { CHUNK_TIMEOUT };
        let group = self.sender.address.get();
        let (session, seq) = (self.session, self.seq);
        self.seq += 1;
        let request = Request::SnapshotChunk { group, session, seq, chunk };
        Ok(self.sender.transport.request(self.to, request.encode(), timeout).await?)
    }

    /// Sends the bodies of the entries in `indexes` that are still live. The entries after the
    /// snapshot release the others on the receiver too.
    ///
    /// Bodies can be relocated or settled concurrently, so after a failed read the state machine is
    /// queried again. If the location has not changed, the bodies are fetched from another member.
    async fn send_bodies(&mut self, mut indexes: Range<u64>) -> Result<(), SendError> {
        let (mut sent, mut unreadable) = (BTreeSet::new(), None);
        'export: while let Some(EntryBodies { index, mut records }) =
            self.export(indexes.clone())?
        {
            records.retain(|(key, _)| !sent.contains(key));
            // The size of an entry bounds this read, which may be of a thousand small records.
            let positions = records.iter().map(|(_, position)| *position).collect();
            let bodies = self.sender.log.read_payloads(positions).await?;
            for ((key, position), body) in records.into_iter().zip(bodies) {
                match body {
                    Ok(body) => self.send_body(key, body).await?,
                    Err(error) if unreadable == Some(position) => {
                        let fetched =
                            self.fetch_bodies(key, position, &error).await.ok_or(error)?;
                        for (key, body) in fetched {
                            self.send_body(key, body).await?;
                        }
                    }
                    Err(_) => {
                        unreadable = Some(position);
                        continue 'export;
                    }
                }
                sent.insert(key);
            }
            sent.clear();
            indexes.start = index + 1;
        }
        self.flush().await
    }

    async fn fetch_bodies(
        &self,
        key: u64,
        position: Seq,
        error: &io::Error,
    ) -> Option<Vec<(u64, Bytes)>> {
        let error = error.get_ref()?.downcast_ref::<ReadError>()?.clone();
        let record = UnreadableRecord { key, position, error, receiver: self.to };
        let (reply, fetched) = oneshot::channel();
        self.sender.state_machine.call(|machine| machine.fetch_bodies(record, reply));
        Types::timeout(CHUNK_TIMEOUT, fetched).await.ok()?.ok()
    }

    fn export(&self, indexes: Range<u64>) -> Result<Option<EntryBodies>, SendError> {
        // A stopped state machine must not pass for one without bodies.
        let bodies = self.sender.state_machine.call(|machine| Some(machine.export_bodies(indexes)));
        bodies.ok_or(SendError::Stopped)
    }

    async fn send_body(&mut self, key: u64, mut data: Bytes) -> Result<(), SendError> {
        loop {
            let part = data.split_to(data.len().min(CHUNK_BYTES - self.bytes));
            self.bytes += part.len() + 16;
            let is_last = data.is_empty();
            self.bodies.push(BodyFragment { key, is_last, part });
            if self.bytes >= CHUNK_BYTES {
                self.flush().await?;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    async fn flush(&mut self) -> Result<(), SendError> {
        self.bytes = 0;
        let bodies = std::mem::take(&mut self.bodies);
        if !bodies.is_empty() {
            self.send_chunk(Chunk::Bodies(bodies)).await?;
        }
        Ok(())
    }
}

/// The receiver's state of one snapshot transfer.
#[derive(Debug)]
pub(crate) struct IncomingTransfer {
    from: NodeId,
    session: u64,
    pub(crate) next_seq: u64,
    state: BytesMut,
    bodies: Vec<(u64, Seq)>,
    /// LSN of the most recently stored bodies.
    last_lsn: Lsn,
    /// Fragments received so far of a body that spans chunks.
    partial_body: BytesMut,
}

/// The state of an incoming transfer after a chunk.
pub(crate) enum TransferProgress {
    /// Acknowledge the chunk once all earlier chunks are durable.
    InProgress {
        /// LSN of the last put of the earlier chunks.
        last_lsn: Lsn,
    },
    /// The snapshot is ready to install.
    Complete(Box<ReceivedSnapshot>),
}

/// A fully received snapshot.
pub(crate) struct ReceivedSnapshot {
    /// The sender's vote.
    vote: Vote,
    snapshot: Snapshot,
    bodies: ReceivedBodies,
}

impl IncomingTransfer {
    /// Adds a chunk to the transfer in `slot`; chunk 0 starts a new transfer. Returns `None` if the
    /// chunk is out of sequence or malformed.
    pub(crate) fn on_chunk(
        slot: &mut Option<Self>,
        log: &GroupLog,
        from: NodeId,
        session: u64,
        seq: u64,
        chunk: Chunk,
    ) -> Option<TransferProgress> {
        if seq == 0 {
            Self::abort(slot, log);
            let (state, partial_body) = (BytesMut::new(), BytesMut::new());
            let (bodies, last_lsn) = (Vec::new(), Lsn(0));
            *slot =
                Some(Self { from, session, next_seq: 0, state, bodies, last_lsn, partial_body });
        }
        let is_expected = |transfer: &&mut Self| {
            transfer.from == from && transfer.session == session && transfer.next_seq == seq
        };
        let transfer = slot.as_mut().filter(is_expected)?;
        transfer.next_seq += 1;
        let last_lsn = transfer.last_lsn;
        match chunk {
            Chunk::State(part) => transfer.state.put_slice(&part),
            Chunk::Bodies(parts) => transfer.store_bodies(log, parts),
            Chunk::End(vote, mut meta) => {
                let transfer = slot.take()?;
                let Ok(meta) = take_meta(&mut meta) else {
                    Self::abort(&mut Some(transfer), log);
                    return None;
                };
                let (state, bodies) =
                    (transfer.state.freeze(), Arc::new(Mutex::new(transfer.bodies)));
                let data = SnapshotPayload::Received { state, bodies: Arc::clone(&bodies) };
                let snapshot = Snapshot { meta, snapshot: data };
                let received = ReceivedSnapshot { vote, snapshot, bodies };
                return Some(TransferProgress::Complete(Box::new(received)));
            }
        }
        Some(TransferProgress::InProgress { last_lsn })
    }

    fn store_bodies(&mut self, log: &GroupLog, parts: Vec<BodyFragment>) {
        let mut complete = Vec::new();
        for BodyFragment { key, is_last, part } in parts {
            if is_last && self.partial_body.is_empty() {
                complete.push((key, part));
            } else {
                self.partial_body.put_slice(&part);
                if is_last {
                    complete.push((key, self.partial_body.split().freeze()));
                }
            }
        }
        let keys: Vec<u64> = complete.iter().map(|(key, _)| *key).collect();
        let to_record = |(key, body)| (key, Payload::Bytes(body));
        let complete = complete.into_iter().map(to_record).collect();
        let (positions, lsn) = log.store_bodies(PutClass::Log, complete);
        self.last_lsn = lsn;
        self.bodies.extend(keys.into_iter().zip(positions));
    }

    /// Aborts the transfer if `node` is its sender.
    pub(crate) fn on_down(slot: &mut Option<Self>, log: &GroupLog, node: NodeId) {
        if slot.as_ref().is_some_and(|transfer| transfer.from == node) {
            Self::abort(slot, log);
        }
    }

    /// Discards an unfinished transfer and releases the bodies stored so far.
    pub(crate) fn abort(slot: &mut Option<Self>, log: &GroupLog) {
        if let Some(transfer) = slot.take() {
            release_bodies(log, &transfer.bodies);
        }
    }
}

impl Group {
    /// Handles a snapshot chunk. Returns the response, or `None` to reject the chunk.
    pub(crate) async fn on_snapshot_chunk(
        self: &Arc<Self>,
        from: NodeId,
        session: u64,
        seq: u64,
        chunk: Chunk,
    ) -> Option<Bytes> {
        let instance = self.wake().await.ok()?;
        let progress = {
            let mut transfer = self.incoming_snapshot.lock();
            IncomingTransfer::on_chunk(&mut transfer, &self.log, from, session, seq, chunk)?
        };
        match progress {
            TransferProgress::InProgress { last_lsn } => {
                // Apply backpressure if the disk is full or slower than the network.
                self.log.wait_durable(last_lsn).await.ok()?;
                Some(codec::encode(&self.applied()))
            }
            TransferProgress::Complete(complete) => {
                let ReceivedSnapshot { vote, snapshot, bodies } = *complete;
                let response = instance.raft.install_full_snapshot(vote, snapshot).await.ok()?;
                release_bodies(&self.log, &bodies.lock());
                Some(codec::encode(&response.vote))
            }
        }
    }
}

fn release_bodies(log: &GroupLog, bodies: &[(u64, Seq)]) {
    let positions: Vec<Seq> = bodies.iter().map(|(_, position)| *position).collect();
    log.release(&positions);
}
