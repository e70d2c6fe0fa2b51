//! The applied metadata, as kept in the key-value store and in Raft snapshots.
//!
//! ```text
//!  snapshot         version u8 (1) · dedup table · state dump
//!  owner record     "Ao"              → node u64
//!  position record  "Ap" · index u64  → version u8 (1) · term · dedup table
//! ```
//!
//! The term and the dedup table have the derived encoding.
//!
//! The two records reveal writes that the store has lost silently. Only a full rewrite puts the
//! owner, so losing the oldest writes loses the owner. Every batch deletes the previous position
//! record, so losing later writes leaves two. Losing the newest writes is harmless.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use metadata::outcome::Outcome;
use metadata::state::State;
use metadata::store::{self, CALLER_KEY_PREFIX, KvStore, StoreError, WriteOp, dump};
use model::codec;
use model::id::NodeId;
use model::sequencing::DedupTable;
use raft::offline::LogEnd;

use crate::metadata_store::ApplyError;

pub(crate) const VERSION: u8 = 1;
const OWNER_KEY: &[u8] = &[CALLER_KEY_PREFIX, b'o'];
const POSITION_PREFIX: &[u8] = &[CALLER_KEY_PREFIX, b'p'];

/// The result of applying a prefix of the metadata log.
#[derive(Debug, Clone)]
pub struct AppliedMetadata {
    pub state: State,
    /// The last applied entry. Its term is 0, meaning unknown, directly after a snapshot.
    pub last: LogEnd,
    /// Last applied sequence number of each proposer.
    pub(crate) dedup: DedupTable,
}

impl AppliedMetadata {
    pub(crate) fn empty() -> Self {
        Self { state: State::new(), last: LogEnd::default(), dedup: DedupTable::default() }
    }

    /// Reads the store of node `owner`.
    ///
    /// # Errors
    /// Fails if the store is empty, damaged or was written by another node.
    pub fn load(kv: &dyn KvStore, owner: NodeId) -> Result<Self, StoreError> {
        let error = |reason: &str| StoreError { reason: format!("the metadata store {reason}") };
        let (state, index) = store::load(kv)?.ok_or_else(|| error("is missing or empty"))?;
        let mut positions = Vec::new();
        kv.scan(POSITION_PREFIX, &mut |_, value| {
            positions.push(Bytes::copy_from_slice(value));
            true
        })?;
        let (Some(stored_owner), [position]) = (kv.get(OWNER_KEY)?, &positions[..]) else {
            return Err(error("has lost writes"));
        };
        if stored_owner != owner.0.to_le_bytes() {
            return Err(error("belongs to another node"));
        }
        match codec::decode(position) {
            Ok((VERSION, term, dedup)) => Ok(Self { state, last: LogEnd { term, index }, dedup }),
            _ => Err(error("has an invalid position record")),
        }
    }

    /// Returns whether this state includes entries that a log ending at `end` lacks.
    pub fn is_ahead_of(&self, end: LogEnd) -> bool {
        self.last.index > end.index || self.last.term > end.term
    }

    pub fn to_snapshot(&self) -> Bytes {
        let mut out = BytesMut::new();
        codec::put(&mut out, &(VERSION, &self.dedup));
        dump::write(&self.state, &mut out);
        out.freeze()
    }

    pub(crate) fn from_snapshot(index: u64, mut snapshot: Bytes) -> Result<Self, ApplyError> {
        let version = codec::take(&mut snapshot)?;
        if version != VERSION {
            return Err(ApplyError::SnapshotVersion(version));
        }
        let dedup = codec::take(&mut snapshot)?;
        let state =
            dump::read(&snapshot).map_err(|error| ApplyError::CorruptSnapshot(error.reason))?;
        Ok(Self { state, last: LogEnd { term: 0, index }, dedup })
    }

    fn position_record(&self) -> WriteOp {
        let value = codec::encode(&(VERSION, self.last.term, &self.dedup));
        WriteOp::Put(position_key(self.last.index), value.into())
    }
}

fn position_key(index: u64) -> Vec<u8> {
    [POSITION_PREFIX, &index.to_be_bytes()].concat()
}

/// Keeps the key-value store up to date, without syncing it. Its methods block.
pub(crate) struct StoreWriter {
    pub(crate) kv: Arc<dyn KvStore>,
    pub(crate) owner: NodeId,
    /// The stored log index. `None` while the store lacks changes and needs a rewrite.
    pub(crate) index: Option<u64>,
}

impl StoreWriter {
    /// Writes `records`, the changes that led to `applied`. Does nothing after a failed write.
    pub(crate) fn append(
        &mut self,
        applied: &AppliedMetadata,
        mut records: Vec<WriteOp>,
    ) -> Result<(), StoreError> {
        let index = applied.last.index;
        let Some(previous) = self.index.take_if(|stored| *stored != index) else { return Ok(()) };
        records.extend([WriteOp::Delete(position_key(previous)), applied.position_record()]);
        store::save(&*self.kv, &Outcome { records, ..Outcome::default() }, index)?;
        self.index = Some(index);
        Ok(())
    }

    pub(crate) fn rewrite(&mut self, applied: &AppliedMetadata) -> Result<(), StoreError> {
        self.index = None;
        store::save_all(&*self.kv, &applied.state, applied.last.index)?;
        let owner = WriteOp::Put(OWNER_KEY.to_vec(), self.owner.0.to_le_bytes().to_vec());
        self.kv.write(vec![owner, applied.position_record()])?;
        self.index = Some(applied.last.index);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use metadata::command::Command;
    use metadata::objects::vhost::Vhost;
    use metadata::store::MemoryStore;
    use model::sequencing::NodeBoot;

    use super::*;
    use crate::golden;

    const OWNER: NodeId = NodeId(7);

    /// Writes a rewrite and three batches, of which number `lost` does not reach the store.
    fn write_losing(lost: u64) -> (Arc<dyn KvStore>, AppliedMetadata) {
        let kv: Arc<dyn KvStore> = Arc::new(MemoryStore::new());
        let mut writer = StoreWriter { kv: Arc::clone(&kv), owner: OWNER, index: None };
        let mut applied = AppliedMetadata::empty();
        for index in 1..=4 {
            writer.kv = if index == lost { Arc::new(MemoryStore::new()) } else { Arc::clone(&kv) };
            let outcome = applied.state.apply(Command::PutVhost(Vhost::named(format!("v{index}"))));
            applied.last = LogEnd { term: 2, index };
            applied.dedup.check_and_record(NodeBoot { node: OWNER, boot: 1 }, index);
            match index {
                1 => writer.rewrite(&applied).unwrap(),
                _ => writer.append(&applied, outcome.unwrap().records).unwrap(),
            }
        }
        (kv, applied)
    }

    #[test]
    fn snapshot_matches_golden() {
        let snapshot = write_losing(0).1.to_snapshot();
        golden::assert_bytes("metadata-snapshots", &[("Snapshot", snapshot.clone())]);
        let decoded = AppliedMetadata::from_snapshot(4, snapshot.clone()).unwrap();
        assert_eq!(decoded.to_snapshot(), snapshot);
    }

    #[test]
    fn store_round_trips_for_its_owner_only() {
        let (kv, applied) = write_losing(0);
        let loaded = AppliedMetadata::load(&*kv, OWNER).unwrap();
        assert_eq!((loaded.last, loaded.to_snapshot()), (applied.last, applied.to_snapshot()));
        let error = AppliedMetadata::load(&*kv, NodeId(8)).unwrap_err();
        assert!(error.reason.contains("another node"), "{error}");
    }

    #[test]
    fn lost_writes_are_detected_unless_they_are_the_newest() {
        for lost in 1..=3 {
            let error = AppliedMetadata::load(&*write_losing(lost).0, OWNER).unwrap_err();
            assert!(error.reason.contains("lost writes"), "{lost}: {error}");
        }
        assert_eq!(AppliedMetadata::load(&*write_losing(4).0, OWNER).unwrap().last.index, 3);
    }
}
