//! Replica snapshots: the encoded state machine and the log entries that have live messages.

use bytes::Bytes;
use model::{DecodeError, codec};
use queue_shard::body_cache::BodyCache;
use queue_shard::command::send_reply;
use queue_shard::context::ShardContext;
use queue_shard::rpc::version::FormatError;
use raft::api::BodyRecords;
use tokio::sync::oneshot;

use super::Replica;
use crate::body_index::BodyIndex;
use crate::entry_span::{EntrySpan, EntrySpans};
use crate::state_machine::QueueStateMachine;

/// The state of a queue with more messages is encoded on another thread, because that would delay
/// the other queues of the shard.
const MAX_INLINE_MESSAGES: u64 = 10_000;

impl Replica {
    /// Encodes a snapshot, without bodies. Drops `reply_to` if the replica has stopped: its state
    /// lacks committed entries, which would be lost if the snapshot replaced the log.
    pub(crate) fn snapshot(&self, reply_to: oneshot::Sender<Bytes>) {
        if self.stop_reason.is_some() {
            return;
        }
        let body_index = self.body_index.lock();
        let (containers, count) = (body_index.containers(), body_index.live_messages());
        drop(body_index);
        if count <= MAX_INLINE_MESSAGES {
            return send_reply(reply_to, encode(&self.machine, containers.spans()));
        }
        let machine = self.machine.clone();
        drop(runtime::task::spawn_blocking(move || {
            send_reply(reply_to, encode(&machine, containers.spans()));
        }));
    }

    /// Replaces the state with a snapshot whose bodies are in `records` or already indexed.
    pub(crate) fn install_snapshot(
        &mut self,
        cx: &mut ShardContext,
        state: Bytes,
        records: &BodyRecords,
    ) -> Result<(), FormatError> {
        self.step_down();
        let max_version = self.machine.max_version();
        self.machine = decode(state, max_version, records, &mut self.body_index.lock())?;
        self.bodies = BodyCache::default();
        self.report_stats(cx);
        self.stop_reason = None;
        Ok(())
    }
}

pub(crate) fn encode(machine: &QueueStateMachine, spans: impl Iterator<Item = EntrySpan>) -> Bytes {
    let mut out = machine.encode();
    codec::put(&mut out, &spans.collect::<EntrySpans>());
    out.freeze()
}

/// Decodes a snapshot and rebuilds `body_index` for it.
pub(crate) fn decode(
    mut state: Bytes,
    max_version: u8,
    records: &BodyRecords,
    body_index: &mut BodyIndex,
) -> Result<QueueStateMachine, FormatError> {
    let machine = QueueStateMachine::decode(&mut state, max_version)?;
    let spans: EntrySpans = codec::decode(&state)?;
    let mut end = 1;
    let is_valid =
        |span: EntrySpan| span.count > 0 && span.first.0 >= std::mem::replace(&mut end, span.end());
    if !spans.iter().all(is_valid) || end - 1 > machine.last_seq().0 {
        return Err(DecodeError("invalid list of log entries").into());
    }
    body_index
        .install(&spans, records, machine.store().live_ranges(), |seq| machine.is_live(seq))?;
    Ok(machine)
}
