//! What the journal reads and keeps in memory, given the summaries of its segments.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::id::{KeyspaceId, Seq};

use super::support::{SEGMENT_BYTES, apply, open, open_only, put, read, release, update_meta};
use crate::disk::Disk;
use crate::error::ReadError;
use crate::format::{TRAILER_SPACE, Trailer};
use crate::inline::InlineJournal;
use crate::op::{DividedBytes, Op, Payload, PutClass, RecordMeta};
use crate::options::Options;
use crate::recovery::{RecordRun, RecordVisitor};
use crate::sim::SimDisk;

const DIR: &str = "/journal";
const KEYSPACE: KeyspaceId = KeyspaceId(1);

fn disks() -> (SimDisk, Arc<dyn Disk>) {
    let sim = SimDisk::new(1);
    (sim.clone(), Arc::new(sim))
}

fn put_with(seq: u64, meta: &[u8], payload: Payload) -> Op {
    let (class, meta) = (PutClass::Bulk, RecordMeta::new(meta));
    Op::Put { keyspace: KEYSPACE, seq: Seq(seq), class, meta, payload }
}

fn list(journal: &InlineJournal, last: u64) -> Vec<Option<RecordMeta>> {
    let listing = journal.list(KEYSPACE, &(Seq(0)..=Seq(last))).unwrap();
    listing.into_iter().map(|(_, meta)| meta.ok()).collect()
}

/// Passes data through another keyspace until the first segment has been compacted.
fn churn(journal: &mut InlineJournal, now: &mut Duration, mut between: impl FnMut(u64) -> Vec<Op>) {
    for seq in 1..=40 {
        let ops = [put(9, seq, &vec![0; 20_000]), release(9, 0, seq - 1)];
        journal.submit(ops.into_iter().chain(between(seq)).collect());
        *now += Duration::from_millis(11);
        journal.step(*now, true).unwrap();
        while journal.run_job() {}
    }
    apply(journal, now, vec![release(9, 0, 40)]);
}

#[derive(Default)]
struct Totals {
    records: u64,
    count: u64,
    weight: u64,
    last: u64,
}

impl RecordVisitor for Totals {
    fn on_run(&mut self, run: &RecordRun) -> bool {
        assert!(self.last < run.first.0);
        (self.last, self.count) = (run.last.0, self.count + run.count);
        self.weight += run.weight;
        true
    }

    fn on_record(&mut self, seq: Seq, meta: &[u8], _: u32) {
        let meta = RecordMeta::new(meta);
        self.on_run(&RecordRun {
            first: seq,
            last: seq,
            count: 1,
            weight: meta.weight().into(),
            meta,
        });
        self.records += 1;
    }
}

#[test]
fn backlog_takes_less_than_a_byte_per_record_and_is_recovered_in_runs() {
    const COUNT: u64 = 100_000;
    let (_, disk) = disks();
    let options = Options { segment_bytes: 1 << 20, ..Options::new(DIR) };
    let mut journal = InlineJournal::open(options.clone(), Arc::clone(&disk)).unwrap().0;
    let mut now = Duration::ZERO;
    let weight = |seq: u64| seq * 7919 % 50;
    let to_put = |seq| {
        let payload = Payload::Bytes(vec![0; weight(seq) as usize].into());
        put_with(seq, &(weight(seq) << 32).to_le_bytes(), payload)
    };
    apply(&mut journal, &mut now, (1..=COUNT).map(to_put).collect());
    let ops = vec![release(1, 1, 300), update_meta(1, 5000, &(weight(5000) << 32).to_le_bytes())];
    apply(&mut journal, &mut now, ops);
    drop(journal);

    let (journal, recovery) = InlineJournal::open(options, disk).unwrap();
    let mut totals = Totals::default();
    recovery.visit(KEYSPACE, &mut totals).unwrap();
    assert_eq!((totals.count, totals.weight), (COUNT - 300, (301..=COUNT).map(weight).sum()));
    assert!(totals.records < COUNT / 7, "only the last segment is restored record by record");
    assert!(journal.stats().index_bytes < COUNT * 2 / 3, "{:?}", journal.stats());
}

#[test]
fn segment_is_compacted_once_its_few_large_records_are_released() {
    let (mut journal, mut now) = (open_only(&disks().1, Path::new(DIR)), Duration::ZERO);
    let to_put = |seq: u64| put(1, seq, &vec![0; if seq.is_multiple_of(20) { 30_000 } else { 1 }]);
    apply(&mut journal, &mut now, (1..=1000).map(to_put).collect());
    apply(&mut journal, &mut now, (1..=50).map(|n| release(1, 20 * n, 20 * n)).collect());
    for _ in 0..5 {
        now = journal.run_until_idle(now + Duration::from_secs(1), 500).unwrap();
    }
    let stats = journal.stats();
    assert_eq!(stats.live_bytes, 950 * 48);
    assert!(stats.disk_bytes <= 8 * SEGMENT_BYTES, "{stats:?}");
}

#[test]
fn record_that_is_updated_all_the_time_is_relocated_with_its_latest_metadata() {
    let (mut journal, mut now) = (open_only(&disks().1, Path::new(DIR)), Duration::ZERO);
    apply(&mut journal, &mut now, vec![put(1, 1, b"commit index")]);
    churn(&mut journal, &mut now, |seq| vec![update_meta(1, 1, &[seq as u8])]);
    assert!(journal.stats().relocated_records > 0);
    assert_eq!(list(&journal, 9), [Some(RecordMeta::new(&[40]))]);
}

#[test]
fn parts_are_verified_separately_and_survive_relocation() {
    let (sim, disk) = disks();
    let (mut journal, mut now) = (open_only(&disk, Path::new(DIR)), Duration::ZERO);
    let divided = DividedBytes { bytes: Bytes::from("-first-second"), parts: vec![1..6, 7..13] };
    apply(&mut journal, &mut now, vec![put_with(1, b"", Payload::Divided(divided.into()))]);
    churn(&mut journal, &mut now, |_| Vec::new());
    assert!(journal.stats().relocated_records > 0);
    let read_parts =
        |parts: &[u32]| journal.read_parts(KEYSPACE, &[(Seq(1), parts.into())]).remove(0);
    assert_eq!(read(&journal, 1, 1).unwrap(), "-first-second");
    assert_eq!(read_parts(&[1, 0]).unwrap(), ["second", "first"]);
    assert_eq!(read_parts(&[2]), None);

    for path in sim.paths() {
        let bytes = sim.bytes(&path).unwrap();
        if let Some(offset) = bytes.windows(6).position(|window| window == b"second") {
            sim.flip_bit(&path, offset as u64, 0);
        }
    }
    assert_eq!((read_parts(&[0]).unwrap(), read_parts(&[1])), (vec![Bytes::from("first")], None));
    assert!(matches!(read(&journal, 1, 1), Err(ReadError::Corrupt)));
}

#[test]
fn damaged_table_loses_only_the_records_that_are_damaged_too() {
    let (sim, disk) = disks();
    let (mut journal, mut now) = (open_only(&disk, Path::new(DIR)), Duration::ZERO);
    apply(&mut journal, &mut now, (1..=100).map(|seq| put(1, seq, &[7; 1000])).collect());
    let path = Path::new(DIR).join("00000001.seg");
    let bytes = sim.bytes(&path).unwrap();
    let trailer = Trailer::decode(&bytes[(SEGMENT_BYTES - TRAILER_SPACE) as usize..]).unwrap();
    sim.flip_bit(&path, trailer.records_end.into(), 0);
    sim.flip_bit(&path, 4500, 0);

    assert_eq!(list(&journal, 2), [None, Some(RecordMeta::new(&2_u64.to_le_bytes()))]);
    assert!(matches!(read(&journal, 1, 1), Err(ReadError::Corrupt)));
    assert!((2..=100).all(|seq| read(&journal, 1, seq).is_ok()));
    now += Duration::from_secs(1);
    apply(&mut journal, &mut now, vec![put(2, 1, b"wakes the writer")]);
    assert!(journal.damaged_records().iter().eq(&[(KEYSPACE, Seq(1))]));
    assert_eq!(journal.stats().damaged_files, 1);

    // A repair, after which the segment is removed.
    apply(&mut journal, &mut now, vec![put(1, 1, &[7; 1000])]);
    churn(&mut journal, &mut now, |_| Vec::new());
    drop(journal);
    assert_eq!(open(&disk, Path::new(DIR)).1.report().records, 101);
}

#[test]
fn temporary_read_errors_neither_lose_nor_revive_records() {
    let (sim, disk) = disks();
    let (mut journal, mut now) = (open_only(&disk, Path::new(DIR)), Duration::ZERO);
    apply(&mut journal, &mut now, (1..=100).map(|seq| put(1, seq, &[7; 1000])).collect());
    for offset in (0..SEGMENT_BYTES).step_by(512) {
        sim.add_bad_sector(&Path::new(DIR).join("00000001.seg"), offset);
    }
    assert!(matches!(read(&journal, 1, 1), Err(ReadError::Io(_))));
    assert_eq!(list(&journal, 1), [None]);
    apply(&mut journal, &mut now, vec![release(1, 2, 3)]);
    churn(&mut journal, &mut now, |_| Vec::new());
    assert!(journal.damaged_records().is_empty());

    sim.clear_bad_sectors();
    assert!([1].into_iter().chain(4..=100).all(|seq| read(&journal, 1, seq).is_ok()));
    for _ in 0..5 {
        now = journal.run_until_idle(now + Duration::from_mins(5), 500).unwrap();
    }
    assert!(journal.stats().disk_bytes <= 12 * SEGMENT_BYTES, "{:?}", journal.stats());
    drop(journal);
    assert_eq!(open(&disk, Path::new(DIR)).1.report().records, 98);
}
