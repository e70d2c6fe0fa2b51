//! In-memory model of a node's journal, with sync latency and crash semantics.
//!
//! ```text
//!  submit ─► pending, in order ─► [a sync covers all operations pending at its start] ─► durable
//!                │                 on a full disk: all except bulk puts
//!                └── a crash keeps a random, possibly empty prefix
//! ```
//!
//! With zero latency, `submit` syncs before it returns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::{Bytes, BytesMut};
use journal::error::ReadError;
use journal::handle::{JournalHandle, ReadCallback};
use journal::op::{Lsn, Op, Payload, PutClass};
use model::id::{Seq, StreamId};
use model::time::Timestamp;
use parking_lot::Mutex;
use queue_shard::shards::Shards;
use queue_shard::storage::ShardStorage;
use raft::group::GroupId;
use raft::recovered::RecoveredLog;
use raft::watermark::Watermark;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::rng::Rng;

/// The disk contents that survive a crash.
#[derive(Debug, Clone, Default)]
pub(super) struct DurableState {
    records: BTreeMap<(StreamId, Seq), (Vec<u8>, Bytes)>,
    highest: BTreeMap<StreamId, Seq>,
}

/// Inclusive range of the time that a sync takes.
#[derive(Debug, Clone, Copy)]
pub(super) struct SyncLatency {
    pub(super) min_ms: u64,
    pub(super) max_ms: u64,
}

/// The simulated journal and clock of one boot of a node.
pub(super) struct Disk {
    state: Mutex<DiskInner>,
    work: Notify,
    watermark: Arc<Watermark>,
    shards: Arc<Shards>,
    start: Instant,
    /// How far this node's clock is ahead of the simulation time.
    clock_skew_ms: u64,
}

struct DiskInner {
    durable_state: DurableState,
    pending: Vec<(Lsn, Op)>,
    /// Ranges that pending operations release. These records are already unreadable.
    pending_releases: Vec<(StreamId, Seq, Seq)>,
    last_lsn: u64,
    durable: Lsn,
    latency: SyncLatency,
    /// While set, bulk puts wait for free space and all other operations overtake them.
    full: bool,
    rng: Rng,
    dead: bool,
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk").finish_non_exhaustive()
    }
}

impl Disk {
    pub(super) fn new(
        durable_state: DurableState,
        shards: Arc<Shards>,
        rng: Rng,
        start: Instant,
        clock_skew_ms: u64,
    ) -> Arc<Self> {
        let state = DiskInner {
            durable_state,
            pending: Vec::new(),
            pending_releases: Vec::new(),
            last_lsn: 0,
            durable: Lsn(0),
            latency: SyncLatency { min_ms: 0, max_ms: 2 },
            full: false,
            rng,
            dead: false,
        };
        let (state, work) = (Mutex::new(state), Notify::new());
        let disk =
            Arc::new(Self { state, work, watermark: Arc::default(), shards, start, clock_skew_ms });
        tokio::spawn(Arc::clone(&disk).run_sync_loop());
        disk
    }

    pub(super) fn watermark(&self) -> Arc<Watermark> {
        Arc::clone(&self.watermark)
    }

    pub(super) fn set_latency(&self, latency: SyncLatency) {
        self.state.lock().latency = latency;
    }

    pub(super) fn set_full(&self, full: bool) {
        self.state.lock().full = full;
        self.work.notify_one();
    }

    /// Returns the recovered records of each Raft group.
    pub(super) fn recovered(&self) -> BTreeMap<GroupId, RecoveredLog> {
        let state = self.state.lock();
        let DurableState { records, highest } = &state.durable_state;
        let mut found: BTreeMap<GroupId, RecoveredLog> = highest
            .iter()
            .map(|(stream, highest)| (GroupId(stream.0), RecoveredLog::new(*highest)))
            .collect();
        for ((stream, seq), (meta, payload)) in records {
            if let Some(group) = found.get_mut(&GroupId(stream.0)) {
                group.add_record(
                    *seq,
                    meta,
                    u32::try_from(payload.len()).expect("payload length fits in u32"),
                );
            }
        }
        found
    }

    /// Simulates a power loss. Returns the synced state plus a random prefix of the pending
    /// operations.
    pub(super) fn crash(&self) -> DurableState {
        let mut state = self.state.lock();
        state.dead = true;
        let mut pending = std::mem::take(&mut state.pending);
        if state.full {
            pending.retain(|(_, op)| !is_bulk(op));
        }
        let total = pending.len() as u64;
        let kept = match state.rng.below(4) {
            0 => total,
            1 => state.rng.below(total + 1),
            _ => 0,
        };
        let mut durable_state = state.durable_state.clone();
        drop(state);
        self.work.notify_one();
        for (_, op) in pending.into_iter().take(kept as usize) {
            durable_state.apply(op);
        }
        self.watermark.fail(&io::Error::other("simulated power loss"));
        durable_state
    }

    /// Syncs pending operations until the node crashes.
    async fn run_sync_loop(self: Arc<Self>) {
        loop {
            self.work.notified().await;
            loop {
                let (up_to, delay) = {
                    let mut state = self.state.lock();
                    if state.dead {
                        return;
                    }
                    let is_due = |op: &Op| is_urgent(op) && !(state.full && is_bulk(op));
                    if !state.pending.iter().any(|(_, op)| is_due(op)) {
                        break;
                    }
                    let SyncLatency { min_ms, max_ms } = state.latency;
                    (Lsn(state.last_lsn), state.rng.millis(min_ms, max_ms))
                };
                tokio::time::sleep(delay).await;
                let durable = {
                    let mut state = self.state.lock();
                    if state.dead {
                        return;
                    }
                    state.sync_up_to(up_to);
                    state.durable
                };
                self.notify_durable(up_to, durable);
            }
        }
    }

    /// Advances both watermarks and wakes the shards. `reserved` ignores blocked bulk puts, whereas
    /// `durable` covers all operations.
    fn notify_durable(&self, reserved: Lsn, durable: Lsn) {
        self.watermark.advance_reserved(reserved);
        self.watermark.advance(durable);
        self.shards.wake_all();
    }

    fn read_now(&self, stream: StreamId, seqs: &[Seq]) -> Vec<Result<Bytes, ReadError>> {
        let state = self.state.lock();
        let read = |seq: &Seq| {
            let is_released = |(op_stream, first, last): &(StreamId, Seq, Seq)| {
                *op_stream == stream && (*first..=*last).contains(seq)
            };
            if state.pending_releases.iter().any(is_released) {
                return Err(ReadError::Missing);
            }
            let record = state.durable_state.records.get(&(stream, *seq));
            record.map(|(_, payload)| payload.clone()).ok_or(ReadError::Missing)
        };
        seqs.iter().map(read).collect()
    }
}

/// Returns whether `op` blocks on a full disk.
fn is_bulk(op: &Op) -> bool {
    matches!(op, Op::Put { class: PutClass::Bulk, .. })
}

/// Returns whether `op` triggers a sync. Other operations wait for the next sync.
fn is_urgent(op: &Op) -> bool {
    matches!(op, Op::Put { .. } | Op::Drop { .. })
}

impl DiskInner {
    fn sync_up_to(&mut self, up_to: Lsn) {
        let count = self.pending.partition_point(|(lsn, _)| *lsn <= up_to);
        let mut blocked: Vec<(Lsn, Op)> = Vec::new();
        for (lsn, op) in self.pending.drain(..count) {
            if self.full && is_bulk(&op) {
                blocked.push((lsn, op));
                continue;
            }
            if let Op::Release { stream, first, last } = &op {
                let released = |blocked_op: &Op| {
                    matches!(blocked_op, Op::Put { stream: op_stream, seq, .. }
                        if op_stream == stream && (first..=last).contains(&seq))
                };
                blocked.retain(|(_, blocked_op)| !released(blocked_op));
            }
            self.durable_state.apply(op);
        }
        let durable = blocked.first().map_or(up_to, |(lsn, _)| Lsn(lsn.0 - 1));
        self.durable = self.durable.max(durable);
        self.pending.splice(..0, blocked);
        let releases = self.pending.iter().filter_map(|(_, op)| match op {
            Op::Release { stream, first, last } => Some((*stream, *first, *last)),
            _ => None,
        });
        self.pending_releases = releases.collect();
    }
}

impl DurableState {
    fn apply(&mut self, op: Op) {
        match op {
            Op::Put { stream, seq, class, meta, payload } => {
                let highest = self.highest.entry(stream).or_insert(Seq(0));
                let late = *highest >= seq;
                assert!(
                    !late || class == PutClass::Bulk,
                    "out-of-order put: {seq} after {highest}"
                );
                *highest = seq.max(*highest);
                self.records
                    .insert((stream, seq), (meta.as_slice().to_vec(), payload_bytes(payload)));
            }
            Op::UpdateMeta { stream, seq, meta: bytes } => {
                if let Some((meta, _)) = self.records.get_mut(&(stream, seq)) {
                    *meta = bytes.as_slice().to_vec();
                }
            }
            Op::Release { stream, first, last } => {
                let range = (stream, first)..=(stream, last);
                let released: Vec<_> = self.records.range(range).map(|(key, _)| *key).collect();
                for key in released {
                    self.records.remove(&key);
                }
            }
            Op::Drop { stream } => self.records.retain(|(other, _), _| *other != stream),
        }
    }
}

fn payload_bytes(payload: Payload) -> Bytes {
    let message = match &payload {
        Payload::Bytes(bytes) => return bytes.clone(),
        Payload::Message(message) => message,
        Payload::Shared(shared) => shared.message(),
    };
    let mut out = BytesMut::with_capacity(message.encoded_len());
    message.encode_into(&mut out);
    out.freeze()
}

impl JournalHandle for Disk {
    fn submit(&self, ops: Vec<Op>) -> Lsn {
        let mut state = self.state.lock();
        let urgent = ops.iter().any(is_urgent);
        for op in ops {
            state.last_lsn += 1;
            let lsn = Lsn(state.last_lsn);
            if let Op::Release { stream, first, last } = op {
                state.pending_releases.push((stream, first, last));
            }
            if !state.dead {
                state.pending.push((lsn, op));
            }
        }
        let (lsn, dead) = (Lsn(state.last_lsn), state.dead);
        let is_instant = urgent && !dead && state.latency.max_ms == 0;
        if is_instant {
            state.sync_up_to(lsn);
        }
        let durable = state.durable;
        drop(state);
        if is_instant {
            self.notify_durable(lsn, durable);
        } else if urgent {
            self.work.notify_one();
        }
        lsn
    }

    fn read(&self, stream: StreamId, seqs: &[Seq], out: &mut Vec<Result<Bytes, ReadError>>) {
        out.extend(self.read_now(stream, seqs));
    }

    fn read_in_background(
        self: Arc<Self>,
        stream: StreamId,
        seqs: Vec<Seq>,
        callback: ReadCallback,
    ) {
        let delay = {
            let mut state = self.state.lock();
            let max_ms = state.latency.max_ms;
            state.rng.millis(0, max_ms / 2)
        };
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            if !self.state.lock().dead {
                callback(self.read_now(stream, &seqs));
            }
        });
    }
}

impl ShardStorage for Disk {
    fn durable(&self) -> Lsn {
        self.state.lock().durable
    }

    fn now(&self) -> Timestamp {
        let since = Instant::now().duration_since(self.start) + Duration::from_secs(1_000_000);
        Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX) + self.clock_skew_ms)
    }
}
