//! Runs recovery on arbitrary segment images, for unit tests and the `recovery` fuzz target.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::disk::{Disk, File};
use crate::format::{
    Identity, RECORDS_OFFSET, RecordPrefix, SECOND_HEADER_OFFSET, SegmentHeader, checksum_seed,
    padded, update_checksum,
};
use crate::inline::InlineJournal;
use crate::options::Options;
use crate::sim::SimDisk;

/// The ID of the journal that images belong to.
const UID: u64 = 0;

/// Opens a journal whose only segment file contains `bytes`, reads the recovered records and runs
/// the writer until it is idle.
///
/// Must not panic or hang, or allocate more than a constant plus a small multiple of the input
/// length.
pub fn recover_image(bytes: &[u8]) {
    // Try the input's own header first, then a valid header so that the records are parsed.
    run(bytes, None);
    let bytes_len = bytes.len() as u64;
    let header = SegmentHeader { free: false, generation: 1, bytes: bytes_len, uid: UID };
    run(bytes, Some(header));
    // A fuzzer cannot guess checksums, so fix them to reach the code after validation.
    let mut checksummed = bytes.to_vec();
    let mut offset = RECORDS_OFFSET as usize;
    while let Some(prefix) = checksummed.get(offset..).and_then(RecordPrefix::decode)
        && let Some(record) = checksummed.get_mut(offset..offset + prefix.length as usize)
    {
        update_checksum(checksum_seed(UID, 1), record);
        offset += padded(prefix.length as usize);
    }
    run(&checksummed, Some(header));
}

fn run(bytes: &[u8], header: Option<SegmentHeader>) {
    let disk = SimDisk::new(1);
    let dir = Path::new("/journal");
    let write = |name: &str, bytes: &[u8]| -> std::io::Result<Arc<dyn File>> {
        let file = disk.create(&dir.join(name))?;
        file.write_at(bytes, 0)?;
        Ok(file)
    };
    let prepared = disk
        .create_dir(dir)
        .and_then(|()| write("JOURNAL", &Identity { uid: UID }.encode()))
        .and_then(|_| write("00000001.seg", bytes));
    let file = prepared.expect("the simulated disk has no capacity limit");
    if let Some(header) = header
        && bytes.len() as u64 >= SECOND_HEADER_OFFSET
    {
        file.write_at(&header.encode(), 0).expect("the simulated disk has no capacity limit");
    }
    if crate::loss::accept(&disk, dir, None).is_err() {
        return;
    }
    let options = Options { segment_bytes: 1 << 20, ..Options::new(dir) };
    let Ok((journal, recovery)) = InlineJournal::open(options, Arc::new(disk.clone())) else {
        return;
    };
    let mut keys = Vec::new();
    let visited = recovery.for_each(|keyspace, seq, _, _| {
        if keys.len() < 1000 {
            keys.push((keyspace, seq));
        }
    });
    visited.expect("the simulated disk does not fail");
    let mut out = Vec::new();
    for (keyspace, seq) in keys {
        journal.read(keyspace, &[seq], &mut out);
        out.clear();
    }
    let mut journal = journal;
    journal.run_until_idle(Duration::ZERO, 50).expect("the simulated disk does not fail");
}

/// A well-formed segment image to start fuzzing from.
pub fn seed_image() -> Vec<u8> {
    use bytes::Bytes;
    use model::id::{KeyspaceId, Seq};
    use model::message::Message;

    use crate::op::{Op, Payload, PutClass, RecordMeta, SharedMessage};
    let disk = SimDisk::new(1);
    let options = Options { segment_bytes: 1 << 20, ..Options::new("/journal") };
    let identity = disk
        .create_dir(Path::new("/journal"))
        .and_then(|()| disk.create(Path::new("/journal/JOURNAL")))
        .and_then(|file| file.write_at(&Identity { uid: UID }.encode(), 0));
    identity.expect("the simulated disk has no capacity limit");
    crate::loss::accept(&disk, &options.dir, None).expect("the disk does not fail");
    let (mut journal, recovery) =
        InlineJournal::open(options, Arc::new(disk.clone())).expect("the disk does not fail");
    drop(recovery);
    let shared = Arc::new(SharedMessage::new(Message::from_parts("e", "k", &[0, 0], b"shared")));
    let put = |keyspace, seq, payload| Op::Put {
        keyspace: KeyspaceId(keyspace),
        seq: Seq(seq),
        class: PutClass::Bulk,
        meta: RecordMeta::new(b"head"),
        payload,
    };
    journal.submit(vec![
        put(1, 1, Payload::Bytes(Bytes::from_static(b"one"))),
        put(1, 2, Payload::Shared(Arc::clone(&shared))),
        put(2, 1, Payload::Shared(shared)),
        put(3, 1, Payload::Bytes(Bytes::from_static(b"gone"))),
    ]);
    let now = journal.run_until_idle(Duration::ZERO, 50).expect("the disk does not fail");
    journal.submit(vec![
        Op::UpdateMeta { keyspace: KeyspaceId(1), seq: Seq(1), meta: RecordMeta::new(b"note") },
        Op::Release { keyspace: KeyspaceId(1), first: Seq(2), last: Seq(2) },
        Op::Drop { keyspace: KeyspaceId(3) },
    ]);
    let now = journal.run_until_idle(now, 50).expect("the disk does not fail");
    journal.close(now).expect("the disk does not fail");
    let used = disk
        .paths()
        .into_iter()
        .filter_map(|path| disk.bytes(&path))
        .find(|bytes| SegmentHeader::decode(bytes).is_some_and(|header| !header.free));
    used.expect("one segment was used")
}
