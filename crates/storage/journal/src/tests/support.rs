//! Helper functions for the journal tests.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::id::{KeyspaceId, Seq};
use model::message::Message;

use crate::disk::Disk;
use crate::disk::real::RealDisk;
use crate::error::ReadError;
use crate::inline::InlineJournal;
use crate::op::{Op, Payload, PutClass, RecordMeta, SharedMessage};
use crate::options::Options;
use crate::recovery::Recovery;
use crate::sim::SimDisk;

pub(super) const SEGMENT_BYTES: u64 = 64 << 10;

/// Runs `test` on the real disk and on the simulated disk.
pub(super) fn on_both_disks(test: impl Fn(&Arc<dyn Disk>, &Path)) {
    let dir = tempfile::tempdir().unwrap();
    let real: Arc<dyn Disk> = Arc::new(RealDisk);
    test(&real, &dir.path().join("journal"));
    let sim: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    test(&sim, &PathBuf::from("/journal"));
}

/// The position file of the journal in `/journal`.
pub(super) fn position_file() -> Option<PathBuf> {
    options(Path::new("/journal")).position_file
}

pub(super) fn options(dir: &Path) -> Options {
    let position_file = Some(dir.with_extension("position"));
    Options { position_file, segment_bytes: SEGMENT_BYTES, scrub_rate: 0, ..Options::new(dir) }
}

pub(super) fn open(disk: &Arc<dyn Disk>, dir: &Path) -> (InlineJournal, Recovery) {
    InlineJournal::open(options(dir), Arc::clone(disk)).unwrap()
}

/// Opens the journal and discards the [`Recovery`].
pub(super) fn open_only(disk: &Arc<dyn Disk>, dir: &Path) -> InlineJournal {
    open(disk, dir).0
}

pub(super) fn put(keyspace: u64, seq: u64, payload: &[u8]) -> Op {
    Op::Put {
        keyspace: KeyspaceId(keyspace),
        seq: Seq(seq),
        class: PutClass::Bulk,
        meta: RecordMeta::new(&seq.to_le_bytes()),
        payload: Payload::Bytes(Bytes::copy_from_slice(payload)),
    }
}

pub(super) fn put_reserved(keyspace: u64, seq: u64, payload: &[u8]) -> Op {
    let Op::Put { keyspace, seq, meta, payload, .. } = put(keyspace, seq, payload) else {
        panic!("expected Op::Put");
    };
    Op::Put { keyspace, seq, class: PutClass::Reserved, meta, payload }
}

pub(super) fn put_shared(keyspace: u64, seq: u64, shared: &Arc<SharedMessage>) -> Op {
    Op::Put {
        keyspace: KeyspaceId(keyspace),
        seq: Seq(seq),
        class: PutClass::Bulk,
        meta: RecordMeta::new(&seq.to_le_bytes()),
        payload: Payload::Shared(Arc::clone(shared)),
    }
}

pub(super) fn shared_message(body: &[u8]) -> Arc<SharedMessage> {
    Arc::new(SharedMessage::new(Message::from_parts("exchange", "key", &[0, 0], body)))
}

pub(super) fn update_meta(keyspace: u64, seq: u64, meta: &[u8]) -> Op {
    Op::UpdateMeta { keyspace: KeyspaceId(keyspace), seq: Seq(seq), meta: RecordMeta::new(meta) }
}

pub(super) fn release(keyspace: u64, first: u64, last: u64) -> Op {
    Op::Release { keyspace: KeyspaceId(keyspace), first: Seq(first), last: Seq(last) }
}

pub(super) fn read(journal: &InlineJournal, keyspace: u64, seq: u64) -> Result<Bytes, ReadError> {
    let mut out = Vec::new();
    journal.read(KeyspaceId(keyspace), &[Seq(seq)], &mut out);
    out.pop().unwrap()
}

/// Reads a stored message and returns its body.
pub(super) fn read_body(journal: &InlineJournal, keyspace: u64, seq: u64) -> Bytes {
    Message::decode(read(journal, keyspace, seq).unwrap()).unwrap().body_bytes()
}

pub(super) fn recovered_records(recovery: Recovery) -> Vec<(u64, u64, Vec<u8>, u32)> {
    let mut records = Vec::new();
    recovery
        .for_each(|keyspace, seq, meta, payload| {
            records.push((keyspace.0, seq.0, meta.to_vec(), payload));
        })
        .unwrap();
    records
}

/// Submits `ops`, runs the journal until it is idle and asserts that they are durable.
pub(super) fn apply(journal: &mut InlineJournal, now: &mut Duration, ops: Vec<Op>) {
    let lsn = journal.submit(ops);
    *now = journal.run_until_idle(*now, 200).unwrap();
    assert!(journal.durable() >= lsn, "{:?}", journal.stats());
}
