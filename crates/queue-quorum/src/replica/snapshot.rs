//! Replica snapshots: the encoded state machine and the list of containers that hold bodies.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use model::DecodeError;
use model::id::Seq;
use queue_rpc::command;
use queue_rpc::version::{self, FormatError};
use queue_shard::body_cache::BodyCache;
use queue_shard::context::ShardContext;
use raft::api::BodyRecord;

use super::{Replica, decode_body_key};
use crate::body_index::ContainerRecord;
use crate::state_machine::QueueStateMachine;

/// The first sequence numbers of the containers listed in a snapshot. Empty for a malformed
/// snapshot, which the receiver rejects anyway.
pub(crate) fn referenced_containers(state: &Bytes) -> BTreeSet<Seq> {
    let mut state = state.clone();
    let mut read = || -> Result<BTreeSet<Seq>, DecodeError> {
        state.try_get_u8()?;
        command::take_bytes(&mut state)?;
        let mut referenced = BTreeSet::new();
        for _ in 0..state.try_get_u32_le()? {
            referenced.insert(Seq(state.try_get_u64_le()?));
            state.try_get_u64_le()?;
            state.try_get_u32_le()?;
        }
        Ok(referenced)
    };
    read().unwrap_or_default()
}

impl Replica {
    /// Encodes a snapshot, without bodies. Returns `None` if the replica has stopped: its state
    /// lacks committed entries, which would be lost if the snapshot replaced the log.
    pub(crate) fn snapshot(&self) -> Option<Bytes> {
        if self.stop_reason.is_some() {
            return None;
        }
        let mut out = BytesMut::new();
        out.put_u8(self.machine.version());
        let machine = self.machine.encode();
        command::put_bytes(&mut out, &machine);
        let body_index = self.body_index.lock();
        let records: Vec<(Seq, ContainerRecord)> = body_index.records().collect();
        command::put_len(&mut out, records.len());
        for (first, record) in records {
            out.put_u64_le(first.0);
            out.put_u64_le(record.index);
            out.put_u32_le(record.count);
        }
        Some(out.freeze())
    }

    /// Replaces the state with a snapshot and rebuilds the body index from `records`.
    pub(crate) fn install_snapshot(
        &mut self,
        cx: &mut ShardContext,
        mut state: Bytes,
        records: Vec<BodyRecord>,
    ) -> Result<(), FormatError> {
        self.step_down();
        let max_version = self.machine.max_version();
        version::check(state.try_get_u8()?, max_version)?;
        let machine = QueueStateMachine::decode(command::take_bytes(&mut state)?, max_version)?;
        let (mut by_index, mut counts) = (BTreeMap::new(), BTreeMap::new());
        for _ in 0..state.try_get_u32_le()? {
            let (first, index) = (Seq(state.try_get_u64_le()?), state.try_get_u64_le()?);
            counts.insert(first, state.try_get_u32_le()?);
            if index > 0 {
                by_index.insert(index, first);
            }
        }
        let is_live = |seq: Seq| machine.queue().message_meta(seq).is_some();
        let count_live = |first: Seq, count: u32| {
            let alive = (first.0..first.0 + u64::from(count)).filter(|seq| is_live(Seq(*seq)));
            u32::try_from(alive.count()).unwrap_or(u32::MAX)
        };
        let mut body_index = self.body_index.lock();
        body_index.clear();
        for body in records {
            let (first, index, position) = match body {
                // The bootstrap entry has no messages, but must be kept until it is purged.
                BodyRecord::Entry { index: 0, position } => {
                    body_index.add_entry(0, position, Seq(0), 0);
                    continue;
                }
                BodyRecord::Entry { index, position } => {
                    (by_index.get(&index).copied(), index, position)
                }
                BodyRecord::Standalone { key, position } => match decode_body_key(key) {
                    (seq, false) if is_live(seq) => {
                        body_index.add_single(seq, position);
                        continue;
                    }
                    (_, false) => (None, 0, position),
                    (first, true) => (Some(first), 0, position),
                },
            };
            let container = first.and_then(|first| counts.get(&first).map(|count| (first, *count)));
            let count = container.map_or(0, |(_, count)| count);
            let live_count = container.map_or(0, |(first, count)| count_live(first, count));
            let record = ContainerRecord { position, index, count };
            body_index.restore_record(container.map(|(first, _)| first), record, live_count);
        }
        drop(body_index);
        self.machine = machine;
        self.snapshot_epoch += 1;
        self.compacting = None;
        self.bodies = BodyCache::default();
        self.report_stats(cx);
        self.stop_reason = None;
        Ok(())
    }
}
