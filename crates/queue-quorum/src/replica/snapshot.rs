//! Replica snapshots: the encoded state machine and the log entries that have live messages.

use bytes::Bytes;
use model::DecodeError;
use queue_shard::body_cache::BodyCache;
use queue_shard::context::ShardContext;
use queue_shard::rpc::version::FormatError;
use raft::api::BodyRecord;

use super::Replica;
use crate::body_index::BodyIndex;
use crate::entry_span::{self, EntrySpan};
use crate::state_machine::QueueStateMachine;

impl Replica {
    /// Encodes a snapshot, without bodies. Returns `None` if the replica has stopped: its state
    /// lacks committed entries, which would be lost if the snapshot replaced the log.
    pub(crate) fn snapshot(&self) -> Option<Bytes> {
        if self.stop_reason.is_some() {
            return None;
        }
        Some(encode(&self.machine, self.body_index.lock().spans()))
    }

    /// Replaces the state with a snapshot whose bodies are in `records` or already indexed.
    pub(crate) fn install_snapshot(
        &mut self,
        cx: &mut ShardContext,
        state: Bytes,
        records: Vec<BodyRecord>,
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
    out.extend_from_slice(&entry_span::encode(spans));
    out.freeze()
}

/// Decodes a snapshot and rebuilds `body_index` for it.
pub(crate) fn decode(
    mut state: Bytes,
    max_version: u8,
    records: Vec<BodyRecord>,
    body_index: &mut BodyIndex,
) -> Result<QueueStateMachine, FormatError> {
    let machine = QueueStateMachine::decode(&mut state, max_version)?;
    let spans = entry_span::decode(&state, machine.last_seq())
        .ok_or(DecodeError("invalid list of log entries"))?;
    body_index
        .install(&spans, records, machine.store().live_ranges(), |seq| machine.is_live(seq))?;
    Ok(machine)
}
