//! Behaviour on a full disk: blocked operations, the reserve and automatic resumption.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use model::id::KeyspaceId;

use super::support::{
    SEGMENT_BYTES, apply, open, options, position_file, put, put_reserved, read, recovered_records,
    release,
};
use crate::disk::{Access, Disk};
use crate::error::ReadError;
use crate::inline::InlineJournal;
use crate::manifest::INITIAL_BYTES;
use crate::op::{Op, PutClass};
use crate::options::Options;
use crate::sim::SimDisk;

const DIR: &str = "/journal";
const PAYLOAD: [u8; 1500] = [7; 1500];

fn put_log(keyspace: u64, seq: u64, bytes: u64) -> Op {
    let mut op = put(keyspace, seq, &vec![7; bytes as usize]);
    if let Op::Put { class, .. } = &mut op {
        *class = PutClass::Log;
    }
    op
}

/// Limits the disk to seven segments and submits twice as many puts as fit. Returns the journal and
/// the highest durable sequence number.
fn fill_disk(sim: &SimDisk, now: &mut Duration) -> (InlineJournal, u64) {
    // `INITIAL_BYTES` accounts for the `JOURNAL` file.
    sim.set_capacity(INITIAL_BYTES + 7 * SEGMENT_BYTES + 100);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let mut journal = open(&disk, Path::new(DIR)).0;
    for seq in 1..=600 {
        journal.submit(vec![put(1, seq, &PAYLOAD)]);
    }
    *now = journal.run_until_idle(*now, 100).unwrap();
    assert!(journal.is_full());
    let durable_seq = journal.durable().0;
    assert!(durable_seq > 100 && durable_seq < 300, "{durable_seq}");
    (journal, durable_seq)
}

/// Blocked puts must not fill a segment that a release took from the reserve. Otherwise later
/// releases would block too, and space could never be freed.
#[test]
fn single_releases_proceed_while_puts_are_blocked() {
    let mut now = Duration::ZERO;
    let (mut journal, durable_seq) = fill_disk(&SimDisk::new(1), &mut now);
    for seq in 1..=durable_seq {
        journal.submit(vec![release(1, seq, seq)]);
        now = journal.run_until_idle(now, 5).unwrap();
        let is_released = matches!(read(&journal, 1, seq), Err(ReadError::Missing));
        assert!(is_released, "{seq} of {durable_seq}: {:?}", journal.stats());
    }
    let mut released = 0;
    while journal.durable() < journal.submitted() {
        let durable_seq = journal.durable().0.min(600);
        assert!(durable_seq > released, "stuck at {durable_seq}: {:?}", journal.stats());
        journal.submit(vec![release(1, released, durable_seq)]);
        released = durable_seq;
        now = journal.run_until_idle(now, 150).unwrap();
    }
    assert!(!journal.is_full());
}

#[test]
fn full_disk_is_reported_with_the_first_record_in_the_last_segment() {
    let sim = SimDisk::new(1);
    let mut journal =
        InlineJournal::open(options(Path::new(DIR)), Arc::new(sim.clone())).unwrap().0;
    let now = journal.run_until_idle(Duration::ZERO, 100).unwrap();
    sim.set_capacity(sim.used_bytes());
    assert!(!journal.is_full());
    let lsn = journal.submit(vec![put(1, 1, &PAYLOAD)]);
    journal.step(now, true).unwrap();
    assert_eq!((journal.durable(), journal.is_full()), (lsn, true));
}

/// Entries that were on their way when the disk filled must not hold up the ones that free it.
#[test]
fn log_puts_use_their_reserve_while_bulk_puts_are_blocked() {
    let sim = SimDisk::new(1);
    sim.set_capacity(INITIAL_BYTES + 9 * SEGMENT_BYTES + 100);
    let options = Options { log_reserve_segments: 2, ..options(Path::new(DIR)) };
    let mut journal = InlineJournal::open(options, Arc::new(sim)).unwrap().0;
    journal.submit((1..=600).map(|seq| put(1, seq, &PAYLOAD)).collect());
    let mut now = journal.run_until_idle(Duration::ZERO, 100).unwrap();
    let durable = journal.durable();
    let mut submit = |op| {
        let lsn = journal.submit(vec![op]);
        now = journal.run_until_idle(now, 20).unwrap();
        assert_eq!((journal.durable(), journal.reserved_durable()), (durable, lsn));
        journal.log_durable() == lsn
    };
    let half_segment = |seq| put_log(2, seq, SEGMENT_BYTES / 2);
    assert!(submit(half_segment(1)));
    assert!(submit(put_reserved(3, 1, b"does not take a segment of its own")));
    assert!(submit(half_segment(2)));
    assert!(!submit(half_segment(3)), "the other reserve is not available");
    assert!(!submit(put_reserved(3, 2, b"overtakes")));
    let lsn = journal.submit(vec![release(1, 1, 600)]);
    journal.run_until_idle(now, 300).unwrap();
    assert_eq!((journal.durable(), journal.is_full()), (lsn, false));
}

#[test]
fn oversized_log_put_proceeds_once_there_is_space_although_the_reserve_is_in_use() {
    let sim = SimDisk::new(1);
    let options = Options { log_reserve_segments: 1, ..options(Path::new(DIR)) };
    let mut journal = InlineJournal::open(options, Arc::new(sim.clone())).unwrap().0;
    let mut now = journal.run_until_idle(Duration::ZERO, 100).unwrap();
    sim.set_capacity(sim.used_bytes());
    journal.submit((1..=90).map(|seq| put_reserved(1, seq, &PAYLOAD)).collect());
    let lsn = journal.submit(vec![put_log(2, 1, 2 * SEGMENT_BYTES)]);
    now = journal.run_until_idle(now, 20).unwrap();
    assert_eq!((journal.stats().segments_free, journal.reserved_durable()), (1, lsn));
    sim.set_capacity(sim.used_bytes() + 8 * SEGMENT_BYTES);
    journal.run_until_idle(now, 100).unwrap();
    assert_eq!((journal.durable(), journal.is_full()), (lsn, false));
}

/// Each boot starts with a put, as on a real node, and may end in a crash.
#[test]
fn restarts_do_not_exhaust_reserve() {
    for close in [true, false] {
        let mut now = Duration::ZERO;
        let sim = SimDisk::new(1);
        let disk: Arc<dyn Disk> = Arc::new(sim.clone());
        let (journal, durable_seq) = fill_disk(&sim, &mut now);
        drop(journal);
        sim.kill();
        for boot in 1..=8 {
            let (mut journal, recovery) = open(&disk, Path::new(DIR));
            assert!(recovery.report().records >= durable_seq - boot, "{:?}", recovery.report());
            assert_eq!(recovery.report().quarantined, []);
            drop(recovery);
            journal.submit(vec![put(2, boot, b"begun")]);
            journal.submit(vec![release(1, boot, boot)]);
            now = journal.run_until_idle(now, 20).unwrap();
            let is_released = matches!(read(&journal, 1, boot), Err(ReadError::Missing));
            assert!(is_released, "boot {boot}: {:?}", journal.stats());
            if close {
                // Closing fails if the put is still blocked.
                let _full = journal.close(now).is_err();
            } else {
                drop(journal);
            }
            sim.kill();
        }
        let mut journal = open(&disk, Path::new(DIR)).0;
        for seq in 9..=durable_seq {
            assert_eq!(read(&journal, 1, seq).unwrap(), &PAYLOAD[..]);
        }
        journal.submit(vec![release(1, 1, durable_seq)]);
        journal.submit((1000..1100).map(|seq| put(3, seq, &PAYLOAD)).collect());
        journal.run_until_idle(now, 300).unwrap();
        assert_eq!(journal.durable(), journal.submitted(), "{:?}", journal.stats());
        assert!(!journal.is_full());
    }
}

/// Deleting a queue takes a reserved put and a drop, which must not wait behind publishes.
#[test]
fn reserved_puts_and_drops_overtake_blocked_puts() {
    for crash in [true, false] {
        let mut now = Duration::ZERO;
        let sim = SimDisk::new(1);
        let disk: Arc<dyn Disk> = Arc::new(sim.clone());
        let (mut journal, durable_seq) = fill_disk(&sim, &mut now);
        let lsn = journal.submit(vec![put_reserved(2, 1, b"delete 3")]);
        now = journal.run_until_idle(now, 5).unwrap();
        assert_eq!((journal.durable().0, journal.reserved_durable()), (durable_seq, lsn));
        assert!(journal.is_full());
        assert_eq!(read(&journal, 2, 1).unwrap(), "delete 3");
        // A reserved put also overtakes blocked bulk puts of its own keyspace.
        let lsn = journal.submit(vec![put_reserved(1, 700, b"past them")]);
        now = journal.run_until_idle(now, 5).unwrap();
        assert_eq!((journal.durable().0, journal.reserved_durable()), (durable_seq, lsn));
        if crash {
            sim.crash();
            drop(journal);
            let (_, recovery) = open(&disk, Path::new(DIR));
            assert_eq!(recovery.report().quarantined, []);
            let seqs = |keyspace| {
                let records = recovered_records(open(&disk, Path::new(DIR)).1);
                records
                    .iter()
                    .filter(|record| record.0 == keyspace)
                    .map(|record| record.1)
                    .collect::<Vec<_>>()
            };
            drop(recovery);
            assert_eq!(seqs(2), [1]);
            assert_eq!(seqs(1), (1..=durable_seq).chain([700]).collect::<Vec<_>>());
            continue;
        }
        // The drop cancels the blocked puts, so the remaining operations become durable.
        journal.submit(vec![Op::Drop { keyspace: KeyspaceId(1) }, put(4, 1, &PAYLOAD)]);
        now = journal.run_until_idle(now, 300).unwrap();
        assert_eq!(journal.durable(), journal.submitted(), "{:?}", journal.stats());
        assert_eq!(journal.stats().live_records, 2);
        journal.close(now).unwrap();
    }
}

/// Half of a reserve segment is kept for releases. Otherwise a flood of declarations could keep the
/// disk full forever.
#[test]
fn reserved_puts_leave_space_for_releases() {
    let mut now = Duration::ZERO;
    let (mut journal, durable_seq) = fill_disk(&SimDisk::new(1), &mut now);
    for seq in 1..=1000 {
        journal.submit(vec![put_reserved(2, seq, &[1; 200])]);
    }
    now = journal.run_until_idle(now, 5).unwrap();
    let stats = journal.stats();
    assert!(stats.blocked_reserved_ops > 500 && stats.blocked_reserved_ops < 950, "{stats:?}");
    assert_eq!(journal.reserved_durable().0, 600 + 1000 - stats.blocked_reserved_ops);
    for seq in 1..=durable_seq {
        journal.submit(vec![release(1, seq, seq)]);
        now = journal.run_until_idle(now, 5).unwrap();
        let is_released = matches!(read(&journal, 1, seq), Err(ReadError::Missing));
        assert!(is_released, "{seq} of {durable_seq}: {:?}", journal.stats());
    }
    now = journal.run_until_idle(now, 100).unwrap();
    assert_eq!(journal.stats().blocked_reserved_ops, 0, "{:?}", journal.stats());
    assert_eq!(read(&journal, 2, 1000).unwrap(), &[1; 200][..]);
    journal.submit(vec![release(1, 1, 600), release(2, 1, 990)]);
    journal.run_until_idle(now, 100).unwrap();
    assert_eq!(journal.durable(), journal.submitted(), "{:?}", journal.stats());
    assert!(!journal.is_full());
}

/// The log of a queue that is being consumed writes many times the size of the reserve.
#[test]
fn short_lived_reserved_puts_never_use_up_the_reserve() {
    let mut now = Duration::ZERO;
    let (mut journal, _) = fill_disk(&SimDisk::new(1), &mut now);
    for seq in 1..=300 {
        journal.submit(vec![put_reserved(2, seq, &PAYLOAD), release(2, 0, seq - 1)]);
        now = journal.run_until_idle(now, 20).unwrap();
        assert_eq!(journal.reserved_durable(), journal.submitted(), "{:?}", journal.stats());
    }
}

/// Purging one of three interleaved queues leaves every segment two thirds live.
#[test]
fn full_journal_compacts_even_if_no_put_is_blocked() {
    let mut now = Duration::ZERO;
    let (mut journal, durable_seq) = fill_disk(&SimDisk::new(1), &mut now);
    journal.submit(vec![release(1, durable_seq + 1, 600)]);
    journal.submit((1..=durable_seq).step_by(3).map(|seq| release(1, seq, seq)).collect());
    journal.run_until_idle(now, 300).unwrap();
    assert!(!journal.is_full(), "{:?}", journal.stats());
}

/// When a reserved put and a release replace a record, either the old or the new record must
/// survive a crash.
#[test]
fn blocked_reserved_put_blocks_its_keyspace() {
    let mut now = Duration::ZERO;
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let (mut journal, durable_seq) = fill_disk(&sim, &mut now);
    let mut newest = 0;
    while journal.stats().blocked_reserved_ops == 0 {
        newest += 1;
        let mut ops =
            vec![put_reserved(3, newest, &[1; 2000]), put_reserved(2, newest, &[1; 2000])];
        ops.extend((newest > 1).then(|| release(2, newest - 1, newest - 1)));
        journal.submit(ops);
        now = journal.run_until_idle(now, 5).unwrap();
    }
    let before = journal.reserved_durable();
    journal.submit(vec![release(1, 1, 1)]);
    now = journal.run_until_idle(now, 5).unwrap();
    assert!(
        matches!(read(&journal, 1, 1), Err(ReadError::Missing)),
        "other keyspaces should not be blocked"
    );
    assert_eq!(journal.reserved_durable(), before);
    assert_eq!(read(&journal, 2, newest - 1).unwrap(), &[1; 2000][..]);
    sim.crash();
    drop(journal);
    let (mut journal, recovery) = open(&disk, Path::new(DIR));
    let seqs: Vec<_> = recovered_records(recovery)
        .iter()
        .filter(|record| record.0 == 2)
        .map(|record| record.1)
        .collect();
    assert_eq!(seqs, [newest - 1]);
    // Block many operations on one keyspace, then free space. They must apply in order.
    journal.submit((newest..newest + 50).map(|seq| put_reserved(2, seq, &[1; 2000])).collect());
    journal.submit(vec![
        release(2, 1, newest + 48),
        release(3, 1, newest),
        release(1, 1, durable_seq),
    ]);
    journal.run_until_idle(now, 300).unwrap();
    assert_eq!(journal.durable(), journal.submitted(), "{:?}", journal.stats());
    assert_eq!(journal.stats().live_records, 1);
}

#[test]
fn large_reserved_put_cannot_use_reserve() {
    let mut now = Duration::ZERO;
    let sim = SimDisk::new(1);
    let (mut journal, _) = fill_disk(&sim, &mut now);
    for bytes in [SEGMENT_BYTES / 3, 2 * SEGMENT_BYTES] {
        let seq = bytes;
        let before = journal.reserved_durable();
        journal.submit(vec![
            put_reserved(2, seq, &vec![1; bytes as usize]),
            put_reserved(3, seq, b"small"),
        ]);
        now = journal.run_until_idle(now, 5).unwrap();
        let stats = journal.stats();
        assert_eq!((stats.blocked_reserved_ops, stats.segments_free), (2, 2), "{stats:?}");
        assert_eq!(journal.reserved_durable(), before);
        sim.set_capacity(u64::MAX);
        now = journal.run_until_idle(now, 300).unwrap();
        assert_eq!(journal.reserved_durable(), journal.submitted(), "{:?}", journal.stats());
        assert_eq!(read(&journal, 2, seq).unwrap().len() as u64, bytes);
        assert_eq!(read(&journal, 3, seq).unwrap(), "small");
        // Fill the disk again.
        sim.set_capacity(sim.used_bytes());
        journal.submit((1..=200).map(|offset| put(4, seq + offset, &PAYLOAD)).collect());
        now = journal.run_until_idle(now, 100).unwrap();
        assert!(journal.is_full());
    }
}

#[test]
fn blocked_release_does_not_affect_later_puts() {
    let mut now = Duration::ZERO;
    let (mut journal, durable_seq) = fill_disk(&SimDisk::new(1), &mut now);
    journal.submit((1..=1000).map(|seq| put_reserved(2, seq, &[1; 200])).collect());
    journal.submit(vec![
        release(2, 0, u64::MAX),
        put(2, 1001, b"bulk"),
        put_reserved(2, 1002, b"vital"),
    ]);
    journal.submit(vec![put(3, 1, b"behind it")]);
    now = journal.run_until_idle(now, 5).unwrap();
    assert!(journal.stats().blocked_reserved_ops > 500, "{:?}", journal.stats());
    journal.submit(vec![release(1, 1, durable_seq)]);
    now = journal.run_until_idle(now, 100).unwrap();
    journal.submit(vec![release(1, 1, 600)]);
    journal.run_until_idle(now, 100).unwrap();
    assert_eq!(journal.durable(), journal.submitted(), "{:?}", journal.stats());
    assert_eq!(journal.stats().live_records, 3);
    assert_eq!(read(&journal, 2, 1001).unwrap(), "bulk");
    assert_eq!(read(&journal, 2, 1002).unwrap(), "vital");
}

#[test]
fn puts_block_while_descriptors_are_exhausted() {
    // With one descriptor a segment is created, but its directory cannot be synced.
    for descriptors in [0, 1] {
        let sim = SimDisk::new(1);
        let disk: Arc<dyn Disk> = Arc::new(sim.clone());
        let mut journal = open(&disk, Path::new(DIR)).0;
        sim.set_descriptors(descriptors);
        for seq in 1..=600 {
            journal.submit(vec![put(1, seq, &PAYLOAD)]);
        }
        let now = journal.run_until_idle(Duration::ZERO, 100).unwrap();
        assert!(journal.is_full());
        sim.set_descriptors(u64::MAX);
        journal.run_until_idle(now, 150).unwrap();
        assert_eq!(journal.durable(), journal.submitted());
    }
}

/// Moving such records frees nothing, so the compaction would never end.
#[test]
fn records_that_cannot_share_a_segment_are_not_compacted() {
    for kib in [31, 40] {
        let sim = SimDisk::new(1);
        sim.set_capacity(INITIAL_BYTES + 9 * SEGMENT_BYTES + 100);
        let disk: Arc<dyn Disk> = Arc::new(sim);
        let mut journal = open(&disk, Path::new(DIR)).0;
        journal.submit((1..=20).map(|seq| put(1, seq, &vec![7; kib << 10])).collect());
        journal.run_until_idle(Duration::ZERO, 100).unwrap();
        assert!(journal.is_full());
        assert_eq!(journal.stats().relocated_records, 0, "{kib} KiB");
    }
}

/// Runs one step per millisecond. A deadline that has passed would make the writer thread spin.
fn assert_writer_sleeps(journal: &mut InlineJournal, start: Duration, runs_jobs: bool) {
    for now in (1..2500).map(|millis| start + Duration::from_millis(millis)) {
        journal.step(now, true).unwrap();
        assert!(journal.wake_at().is_none_or(|at| at > now), "{:?} at {now:?}", journal.wake_at());
        while runs_jobs && journal.run_job() {}
    }
}

/// The retry of a failed allocation becomes due while the writer waits for recycled segments.
#[test]
fn writer_sleeps_while_segments_are_being_freed() {
    let mut now = Duration::ZERO;
    let (mut journal, _) = fill_disk(&SimDisk::new(1), &mut now);
    journal.submit(vec![Op::Drop { keyspace: KeyspaceId(1) }]);
    assert_writer_sleeps(&mut journal, now, false);
}

#[test]
fn position_file_that_needs_space_does_not_stop_the_journal() {
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let (mut journal, mut now) = (open(&disk, Path::new(DIR)).0, Duration::ZERO);
    apply(&mut journal, &mut now, (1..=100).map(|seq| put(1, seq, &PAYLOAD)).collect());
    sim.set_copy_on_write(&position_file().unwrap());
    sim.set_capacity(sim.used_bytes());
    for seq in 1..=100 {
        apply(&mut journal, &mut now, vec![release(1, seq, seq)]);
    }
    assert!(sim.refused_writes() > 0);
    sim.crash();
    assert_eq!(recovered_records(open(&disk, Path::new(DIR)).1), []);
}

/// Such files were written by release 0.4.0 on btrfs, or copied there.
#[test]
fn copy_on_write_files_are_replaced_on_a_full_disk() {
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let (mut journal, mut now) = (open(&disk, Path::new(DIR)).0, Duration::ZERO);
    apply(&mut journal, &mut now, (1..=100).map(|seq| put(1, seq, &PAYLOAD)).collect());
    drop(journal);
    sim.kill();
    let files = || sim.paths().into_iter().filter(|path| path.starts_with(DIR));
    files().for_each(|path| sim.set_copy_on_write(&path));
    // The node releases its ballast in order to start.
    sim.set_capacity(sim.used_bytes() + 2 * INITIAL_BYTES);
    let options = Options { scrub_rate: 1 << 20, ..options(Path::new(DIR)) };
    let mut journal = InlineJournal::open(options, Arc::clone(&disk)).unwrap().0;
    now = journal.run_until_idle(Duration::from_secs(10), 200).unwrap();
    assert_eq!(journal.stats().damaged_files, 0);
    // Another program takes what is left.
    sim.set_capacity(sim.used_bytes());
    apply(&mut journal, &mut now, vec![release(1, 100, 100)]);
    apply(&mut journal, &mut now, vec![release(1, 1, 99)]);
    for path in files() {
        assert!(!disk.open(&path, Access::Read).unwrap().is_copy_on_write(), "{}", path.display());
    }
}
