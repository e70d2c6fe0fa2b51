//! I/O errors, full disks and data corruption.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use model::id::{KeyspaceId, Seq};

use super::support::{
    SEGMENT_BYTES, apply, open, options, position_file, put, read, release, update_meta,
};
use crate::disk::Disk;
use crate::error::{OpenError, ReadError};
use crate::inline::InlineJournal;
use crate::inspect::verify;
use crate::loss;
use crate::manifest::INITIAL_BYTES;
use crate::op::Op;
use crate::sim::{Fault, SimDisk, SimRng};

const DIR: &str = "/journal";

/// Runs a fixed workload that starts, fills and recycles segments, and records its progress in
/// `outcome`. Stops at the first error.
fn run_workload(disk: &SimDisk, outcome: &mut Outcome) -> Result<(), String> {
    let (mut journal, recovery) =
        InlineJournal::open(options(Path::new(DIR)), Arc::new(disk.clone()))
            .map_err(|error| error.to_string())?;
    drop(recovery);
    let mut now = Duration::ZERO;
    let mut lsns: BTreeMap<u64, u64> = BTreeMap::new();
    let mut releases: Vec<(u64, std::ops::Range<u64>)> = Vec::new();
    for round in 0..30 {
        let first = 1 + round * 10;
        let ops = (first..first + 10).map(|seq| put(1, seq, &payload(seq))).collect();
        let last = journal.submit(ops).0;
        lsns.extend((first..first + 10).map(|seq| (seq, last - 9 + seq - first)));
        if round > 0 {
            // Release all but the first record of the previous round.
            outcome.released.extend(first - 9..first);
            let ops = vec![update_meta(1, first, b"noted"), release(1, first - 9, first - 1)];
            releases.push((journal.submit(ops).0, first - 9..first));
        }
        let result = (0..6).try_for_each(|_| {
            now += Duration::from_millis(11);
            let result = journal.step(now, true);
            while journal.run_job() {}
            result
        });
        let durable = journal.durable().0;
        let reached = lsns.iter().filter(|&(_, &lsn)| lsn <= durable);
        outcome.durable.extend(reached.map(|(&seq, _)| seq));
        let reached = releases.iter().filter(|(lsn, _)| *lsn <= durable);
        outcome.durably_released.extend(reached.flat_map(|(_, seqs)| seqs.clone()));
        outcome.was_full |= journal.is_full();
        if let Err(error) = result {
            // The failure is permanent, so the watermark must not advance.
            journal.submit(vec![put(1, 9999, b"late")]);
            for _ in 0..3 {
                now += Duration::from_secs(1);
                journal.step(now, true).unwrap();
                while journal.run_job() {}
            }
            assert_eq!(journal.durable().0, durable);
            return Err(error.to_string());
        }
    }
    now = journal.run_until_idle(now, 300).unwrap();
    assert_eq!(journal.durable(), journal.submitted(), "the journal should resume automatically");
    outcome.durable.extend(lsns.keys());
    journal.close(now).map_err(|error| error.to_string())
}

#[derive(Debug, Default)]
struct Outcome {
    durable: std::collections::BTreeSet<u64>,
    released: std::collections::BTreeSet<u64>,
    durably_released: std::collections::BTreeSet<u64>,
    was_full: bool,
}

fn payload(seq: u64) -> Vec<u8> {
    vec![seq as u8; 1500]
}

/// Checks that durable, unreleased records are intact and durably released records are absent.
fn check_recovery(disk: &SimDisk, outcome: &Outcome) {
    disk.clear_faults();
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let (journal, recovery) = open(&disk, Path::new(DIR));
    assert_eq!(recovery.report().quarantined, []);
    drop(recovery);
    for &seq in outcome.durable.difference(&outcome.released) {
        assert_eq!(read(&journal, 1, seq).unwrap(), payload(seq));
    }
    for &seq in &outcome.durably_released {
        assert!(
            matches!(read(&journal, 1, seq), Err(ReadError::Missing)),
            "record {seq} reappeared after a durable release"
        );
    }
}

#[test]
fn io_error_at_any_step_is_permanent() {
    let disk = SimDisk::new(1);
    run_workload(&disk, &mut Outcome::default()).unwrap();
    let steps = disk.steps();
    assert!(steps > 100);
    let mut failed = 0;
    for step in 0..steps {
        let disk = SimDisk::new(1);
        disk.fail_at(step, Fault::IoError);
        let mut outcome = Outcome::default();
        if let Err(error) = run_workload(&disk, &mut outcome) {
            assert!(error.contains("input/output error"), "{error}");
            failed += 1;
        }
        if step % 2 == 0 {
            disk.crash();
        } else {
            disk.kill();
        }
        check_recovery(&disk, &outcome);
    }
    // The last steps may belong to jobs whose results the writer never processes.
    assert!(failed > steps - 5, "{failed} of {steps}");
}

#[test]
fn full_disk_at_any_step_only_delays_writes() {
    let disk = SimDisk::new(1);
    run_workload(&disk, &mut Outcome::default()).unwrap();
    let steps = disk.steps();
    let mut full = 0;
    for step in 0..steps {
        let disk = SimDisk::new(1);
        disk.fail_at(step, Fault::Full(1 + step as u32 % 3));
        let mut outcome = Outcome::default();
        // Creating the journal fails if the disk is already full.
        match run_workload(&disk, &mut outcome) {
            Ok(()) => assert_eq!(outcome.durable.len(), 300),
            Err(error) => assert!(error.contains("creating the identity file"), "{error}"),
        }
        full += u64::from(outcome.was_full);
        disk.crash();
        check_recovery(&disk, &outcome);
    }
    assert!(full > 5, "{full} of {steps}");
}

#[test]
fn full_disk_blocks_puts_but_not_releases() {
    let disk = SimDisk::new(1);
    // Space for the `JOURNAL` file and seven segments.
    disk.set_capacity(INITIAL_BYTES + 7 * SEGMENT_BYTES + 100);
    let disk: Arc<dyn Disk> = Arc::new(disk);
    let mut journal = open(&disk, Path::new(DIR)).0;
    let mut now = Duration::ZERO;
    // Submit twice as much as fits.
    for seq in 1..=600 {
        journal.submit(vec![put(1, seq, &payload(seq))]);
    }
    now = journal.run_until_idle(now, 100).unwrap();
    let stats = journal.stats();
    assert!(journal.is_full() && stats.full, "{stats:?}");
    let durable_lsn = journal.durable().0;
    assert!(durable_lsn > 100 && durable_lsn < 300, "{durable_lsn}");
    assert_eq!(stats.blocked_puts, 600 - durable_lsn);
    assert!(stats.segments_free >= 2, "the reserve should be intact: {stats:?}");
    // Cancel blocked puts, release a written record and update the metadata of a blocked put.
    journal.submit(vec![release(1, 400, 499), release(1, 1, 1), update_meta(1, 600, b"noted")]);
    now = journal.run_until_idle(now, 5).unwrap();
    assert!(matches!(read(&journal, 1, 1), Err(ReadError::Missing)));
    assert_eq!(journal.stats().blocked_puts, 500 - durable_lsn);
    assert_eq!(journal.durable().0, durable_lsn, "the watermark must not pass blocked puts");
    // Releases free enough space without any added capacity.
    let mut released = 1;
    while journal.durable() < journal.submitted() {
        let durable_lsn = journal.durable().0.min(600);
        assert!(durable_lsn > released || !journal.is_full(), "stuck at {durable_lsn}");
        journal.submit(vec![release(1, released, durable_lsn)]);
        released = durable_lsn;
        now = journal.run_until_idle(now, 150).unwrap();
    }
    assert!(!journal.is_full());
    assert_eq!(read(&journal, 1, 600).unwrap(), payload(600));
    assert!(matches!(read(&journal, 1, 450), Err(ReadError::Missing)));
    journal.close(now).unwrap();
}

/// A journal with live and dead records in several segments, closed or not.
fn populated_disk(seed: u64, close: bool) -> SimDisk {
    let sim = SimDisk::new(seed);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let mut journal = open(&disk, Path::new(DIR)).0;
    let mut now = Duration::ZERO;
    for round in 0..20 {
        let first = 1 + round * 10;
        let ops = (first..first + 10).map(|seq| put(1, seq, &payload(seq))).collect();
        apply(&mut journal, &mut now, ops);
        apply(&mut journal, &mut now, vec![release(1, first, first + 2), put(2, first, b"tiny")]);
    }
    if close {
        journal.close(now).unwrap();
    }
    sim
}

#[test]
fn bit_flips_never_yield_wrong_payloads() {
    let seeds = std::env::var("SEEDS").map_or(300, |seeds| seeds.parse().unwrap());
    let mut damaged = 0;
    for seed in 0..seeds {
        let sim = populated_disk(1, seed % 2 == 0);
        sim.kill();
        let mut rng = SimRng(seed);
        for _ in 0..=rng.below(4) {
            let paths = sim.paths();
            let path = &paths[rng.below(paths.len() as u64) as usize];
            let length = sim.bytes(path).unwrap().len() as u64;
            if length > 0 {
                // Headers are a small part of the file, so target them occasionally.
                let limit = if rng.one_in(4) { length.min(1024) } else { length };
                sim.flip_bit(path, rng.below(limit), rng.below(8) as u8);
            }
        }
        let disk: Arc<dyn Disk> = Arc::new(sim.clone());
        loss::accept(&sim, Path::new(DIR), position_file().as_deref()).unwrap();
        let (journal, recovery) = open(&disk, Path::new(DIR));
        let mut keys = Vec::new();
        recovery.for_each(|keyspace, seq, _, _| keys.push((keyspace, seq))).unwrap();
        let mut out = Vec::new();
        for (keyspace, seq) in keys {
            out.clear();
            journal.read(keyspace, &[seq], &mut out);
            match &out[0] {
                Ok(bytes) if keyspace == KeyspaceId(1) => assert_eq!(bytes, &payload(seq.0)),
                Ok(bytes) => assert_eq!(bytes, "tiny"),
                Err(ReadError::Corrupt) => damaged += 1,
                Err(error) => panic!("seed {seed}: {error}"),
            }
        }
    }
    assert!(damaged > 0);
}

#[test]
fn corruption_affects_one_record_and_fails_verify() {
    for close in [true, false] {
        let sim = populated_disk(1, close);
        sim.kill();
        let found = verify(&sim, Path::new(DIR), false).unwrap();
        assert!(found.is_intact(), "{found:?}");
        // Corrupt the payload of record 4 of keyspace 1, in the first segment.
        let (path, offset) = find_bytes(&sim, &payload(4));
        sim.flip_bit(&path, offset + 700, 3);
        let found = verify(&sim, Path::new(DIR), false).unwrap();
        assert_eq!(found.live_damaged, 1, "{found:?}");
        assert_eq!(found.damage.len(), 1);
        assert_eq!(found.damage[0].keyspace, Some(1));
        let disk: Arc<dyn Disk> = Arc::new(sim);
        let (mut journal, recovery) = open(&disk, Path::new(DIR));
        drop(recovery);
        assert!(matches!(read(&journal, 1, 4), Err(ReadError::Corrupt)));
        assert_eq!(journal.stats().quarantined, 1);
        assert_eq!(read(&journal, 1, 5).unwrap(), payload(5));
        // The segment is still compacted, and the record is still reported as corrupt afterwards.
        let mut now = Duration::ZERO;
        apply(&mut journal, &mut now, vec![release(1, 5, 3000), release(2, 0, 3000)]);
        for round in 0..20 {
            let first = 1000 + round * 10;
            let ops: Vec<Op> = (first..first + 10).map(|seq| put(3, seq, &payload(seq))).collect();
            apply(&mut journal, &mut now, ops);
            apply(&mut journal, &mut now, vec![release(3, first, first + 9)]);
        }
        assert!(journal.stats().disk_bytes <= 7 * SEGMENT_BYTES, "{:?}", journal.stats());
        assert!(matches!(read(&journal, 1, 4), Err(ReadError::Corrupt)));
    }
}

/// Returns the file and offset of the first occurrence of `data`.
fn find_bytes(sim: &SimDisk, data: &[u8]) -> (std::path::PathBuf, u64) {
    for path in sim.paths() {
        let bytes = sim.bytes(&path).unwrap();
        if let Some(offset) = bytes.windows(data.len()).position(|window| window == data) {
            return (path, offset as u64);
        }
    }
    panic!("data not found in any file");
}

/// In an unsealed segment, the distinction relies on sync marks and, for the last write, on the
/// manifest.
#[test]
fn corruption_is_distinguished_from_torn_tail() {
    let setup = || {
        let sim = SimDisk::new(1);
        let disk: Arc<dyn Disk> = Arc::new(sim.clone());
        let mut journal = open(&disk, Path::new(DIR)).0;
        let mut now = Duration::ZERO;
        for seq in 1..=5 {
            apply(&mut journal, &mut now, vec![put(1, seq, &payload(seq))]);
        }
        drop(journal);
        sim.kill();
        (sim, disk)
    };
    let (sim, disk) = setup();
    let (path, offset) = find_bytes(&sim, &payload(2));
    sim.flip_bit(&path, offset, 0);
    let refused = InlineJournal::open(options(Path::new(DIR)), Arc::clone(&disk));
    assert!(matches!(refused, Err(OpenError::Incomplete { .. })));
    loss::accept(&sim, Path::new(DIR), position_file().as_deref()).unwrap();
    let (journal, recovery) = open(&disk, Path::new(DIR));
    let report = recovery.report();
    assert_eq!((report.records, report.torn.is_some()), (4, false), "{report:?}");
    assert_eq!(report.quarantined.len(), 1);
    assert_eq!(report.quarantined[0].keyspace, Some(1));
    drop(recovery);
    assert_eq!(read(&journal, 1, 3).unwrap(), payload(3));
    assert_eq!(read(&journal, 1, 5).unwrap(), payload(5));

    let (sim, disk) = setup();
    let (path, offset) = find_bytes(&sim, &payload(5));
    sim.flip_bit(&path, offset, 0);
    let refused = InlineJournal::open(options(Path::new(DIR)), Arc::clone(&disk));
    assert!(matches!(refused, Err(OpenError::Incomplete { .. })));
    loss::accept(&sim, Path::new(DIR), position_file().as_deref()).unwrap();
    let (journal, recovery) = open(&disk, Path::new(DIR));
    let report = recovery.report();
    assert_eq!((report.records, report.torn.is_some()), (4, true), "{report:?}");
    assert_eq!(report.quarantined, []);
    drop(recovery);
    assert!(matches!(read(&journal, 1, 5), Err(ReadError::Missing)));
    assert_eq!(read(&journal, 1, 4).unwrap(), payload(4));
}

#[test]
fn failed_read_returns_io_error() {
    let sim = populated_disk(1, false);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let (journal, recovery) = open(&disk, Path::new(DIR));
    drop(recovery);
    // Invalidate the open files.
    sim.kill();
    let mut out = Vec::new();
    journal.read(KeyspaceId(1), &[Seq(4), Seq(5)], &mut out);
    let is_io = |result: &Result<_, _>| matches!(result, Err(ReadError::Io(_)));
    assert!(out.len() == 2 && out.iter().all(is_io));
}

/// A bad sector loses only its own records. Compaction skips that segment without failing the
/// journal, and still compacts other segments.
#[test]
fn bad_sector_does_not_stop_compaction() {
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let mut journal = open(&disk, Path::new(DIR)).0;
    let mut now = Duration::ZERO;
    apply(&mut journal, &mut now, (1..=10).map(|seq| put(1, seq, &payload(seq))).collect());
    let (path, offset) = find_bytes(&sim, &payload(4));
    sim.add_bad_sector(&path, offset + 700);
    apply(&mut journal, &mut now, vec![release(1, 1, 3), release(1, 5, 9)]);
    churn(&mut journal, &mut now);
    let stats = journal.stats();
    assert!(stats.disk_bytes <= 8 * SEGMENT_BYTES, "{stats:?}");
    assert!(stats.relocated_records > 0 && stats.quarantined > 0, "{stats:?}");
    assert!(matches!(read(&journal, 1, 4), Err(ReadError::Io(_))));
    assert_eq!(read(&journal, 1, 10).unwrap(), payload(10));
}

#[test]
fn corruption_among_tiny_records_does_not_stop_compaction() {
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let mut journal = open(&disk, Path::new(DIR)).0;
    let mut now = Duration::ZERO;
    apply(&mut journal, &mut now, (1..=2000).map(|seq| put(4, seq, b"tiny")).collect());
    let (path, offset) = find_bytes(&sim, b"tiny");
    sim.flip_bit(&path, offset, 3);
    apply(&mut journal, &mut now, vec![release(4, 2, 2000)]);
    churn(&mut journal, &mut now);
    let stats = journal.stats();
    assert!(stats.disk_bytes <= 8 * SEGMENT_BYTES, "{stats:?}");
    assert!(matches!(read(&journal, 4, 1), Err(ReadError::Corrupt)));
    // Compaction must not keep retrying.
    let steps = sim.steps();
    // By then, the live bytes have been measured.
    now = journal.run_until_idle(now + Duration::from_secs(1), 50).unwrap();
    for _ in 0..100 {
        now += Duration::from_millis(11);
        journal.step(now, false).unwrap();
        assert!(journal.is_idle());
    }
    assert_eq!(sim.steps(), steps);
}

/// A page that is unreadable during recovery loses only its own records, and the loss is reported.
#[test]
fn unreadable_page_does_not_prevent_opening() {
    let (mut opened, mut quarantined, mut max_lost) = (0, 0, 0);
    for close in [true, false] {
        let good = populated_disk(1, close);
        good.kill();
        let disk: Arc<dyn Disk> = Arc::new(good.clone());
        let expected = super::support::recovered_records(open(&disk, Path::new(DIR)).1);
        let is_segment = |path: &std::path::PathBuf| path.extension().is_some_and(|it| it == "seg");
        for path in good.paths().into_iter().filter(is_segment) {
            for page in 0..SEGMENT_BYTES / 4096 {
                let sim = populated_disk(1, close);
                sim.kill();
                sim.add_bad_sector(&path, page * 4096 + page * 77 % 4096);
                // Either header copy is sufficient, so make both unreadable.
                if page == 0 {
                    sim.add_bad_sector(&path, 0);
                    sim.add_bad_sector(&path, 512);
                }
                let losses = loss::check(&sim, Path::new(DIR), position_file().as_deref())
                    .unwrap()
                    .unwrap()
                    .losses;
                loss::accept(&sim, Path::new(DIR), position_file().as_deref()).unwrap();
                let disk: Arc<dyn Disk> = Arc::new(sim.clone());
                let (mut journal, recovery) = open(&disk, Path::new(DIR));
                let report = recovery.report().clone();
                opened += 1;
                if page == 0 {
                    assert_eq!(report.quarantined.len() + losses.len(), 1, "{path:?}");
                    quarantined += 1;
                }
                let found = super::support::recovered_records(recovery);
                let mut lost = 0;
                for record in &expected {
                    let is_recovered = found.contains(record);
                    lost += usize::from(!is_recovered);
                    match read(&journal, record.0, record.1) {
                        Ok(bytes) if record.0 == 1 => assert_eq!(bytes, payload(record.1)),
                        Ok(bytes) => assert_eq!(bytes, "tiny"),
                        Err(ReadError::Io(_)) => assert!(is_recovered, "{path:?} {page}"),
                        Err(error) => assert!(!is_recovered, "{path:?} {page}: {error}"),
                    }
                }
                if page > 0 {
                    let is_reported = !report.quarantined.is_empty() || report.torn.is_some();
                    assert!(lost == 0 || is_reported, "{path:?} {page} lost {lost}: {report:?}");
                    max_lost = max_lost.max(lost);
                }
                // The journal accepts writes, and the next open recovers the same records.
                let mut now = Duration::ZERO;
                apply(&mut journal, &mut now, vec![put(9, 1, b"new")]);
                drop(journal);
                sim.kill();
                let (journal, recovery) = open(&disk, Path::new(DIR));
                let reopened = super::support::recovered_records(recovery);
                assert!(found.iter().all(|record| reopened.contains(record)), "{path:?} {page}");
                assert_eq!(read(&journal, 9, 1).unwrap(), "new");
            }
        }
    }
    assert!(opened > 100 && quarantined > 5, "{opened} {quarantined}");
    // A page overlaps up to four 1,500-byte records and the tiny records between them.
    assert!((1..=8).contains(&max_lost), "{max_lost}");
}

/// A process that dies right after creating a segment leaves an unsynced directory entry.
#[test]
fn open_syncs_directory_entries_left_by_crash() {
    for step in 0..40 {
        let sim = SimDisk::new(step);
        let disk: Arc<dyn Disk> = Arc::new(sim.clone());
        sim.fail_at(step, Fault::Offline);
        if let Ok((mut journal, _)) =
            InlineJournal::open(options(Path::new(DIR)), Arc::clone(&disk))
        {
            let _failed = journal.run_until_idle(Duration::ZERO, 20).is_err();
        }
        sim.kill();
        let mut journal = open(&disk, Path::new(DIR)).0;
        let mut now = Duration::ZERO;
        apply(&mut journal, &mut now, vec![put(1, 1, b"kept")]);
        drop(journal);
        sim.crash();
        let (journal, recovery) = open(&disk, Path::new(DIR));
        assert_eq!(recovery.report().quarantined, []);
        assert_eq!(read(&journal, 1, 1).unwrap(), "kept", "step {step}");
    }
}

/// Cycles through many segments, leaving a few long-lived records in each.
fn churn(journal: &mut InlineJournal, now: &mut Duration) {
    for round in 0..60 {
        let first = 1000 + round * 10;
        apply(journal, now, (first..first + 10).map(|seq| put(3, seq, &payload(seq))).collect());
        apply(journal, now, vec![release(3, first, first + 8 + round % 2)]);
        if round >= 10 {
            apply(journal, now, vec![release(3, first - 100, first - 91)]);
        }
    }
}

/// A segment in a newer format must not be treated as corrupt and renamed.
#[test]
fn segment_with_newer_version_is_rejected() {
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let mut journal = open(&disk, Path::new(DIR)).0;
    let mut now = Duration::ZERO;
    apply(&mut journal, &mut now, vec![put(1, 1, b"x")]);
    drop(journal);
    let (path, _) = find_bytes(&sim, b"LVTSEGMT");
    let file = disk.open(&path, crate::disk::Access::Write).unwrap();
    let mut block = [0; crate::format::BLOCK_LEN];
    file.read_at(&mut block, 0).unwrap();
    block[8] = 4;
    let crc = crc32fast::hash(&block[..60]);
    block[60..].copy_from_slice(&crc.to_le_bytes());
    file.write_at(&block, 512).unwrap();
    let before = sim.paths();
    let error = InlineJournal::open(options(Path::new(DIR)), Arc::clone(&disk)).err().unwrap();
    let text = "journal /journal has format version 4; this program reads only version 3";
    assert_eq!(error.to_string(), text);
    assert_eq!(sim.paths(), before);
}

#[test]
fn truncated_segment_does_not_panic_recovery() {
    let image = crate::fuzz::seed_image();
    // Truncate near the first records.
    for length in 4096 + 512 + 20..4096 + 512 + 120 {
        crate::fuzz::recover_image(&image[..length]);
    }
}

/// Two segments are freed in sequence, and the second holds the releases for the first. If freeing
/// the first fails, the second must be kept.
#[test]
fn tombstones_are_kept_if_freeing_older_segment_fails() {
    let mut failed = 0;
    for step in 0..8 {
        let sim = SimDisk::new(1);
        let disk: Arc<dyn Disk> = Arc::new(sim.clone());
        let mut journal = open(&disk, Path::new(DIR)).0;
        let mut now = Duration::ZERO;
        // 38 records fill a segment.
        apply(&mut journal, &mut now, (1..=40).map(|seq| put(1, seq, &payload(seq))).collect());
        apply(&mut journal, &mut now, vec![release(1, 1, 37)]);
        apply(&mut journal, &mut now, (41..=100).map(|seq| put(1, seq, &payload(seq))).collect());
        journal.submit(vec![release(1, 38, 90)]);
        now += Duration::from_millis(11);
        journal.step(now, true).unwrap();
        assert_eq!(journal.durable(), journal.submitted());
        sim.fail_at(sim.steps() + step, Fault::IoError);
        while journal.run_job() {}
        now += Duration::from_millis(11);
        failed += u64::from(journal.step(now, true).is_err());
        drop(journal);
        sim.kill();
        let (_, recovery) = open(&disk, Path::new(DIR));
        let seqs: Vec<_> =
            super::support::recovered_records(recovery).iter().map(|found| found.1).collect();
        assert_eq!(seqs, (91..=100).collect::<Vec<_>>(), "call {step} failed");
    }
    assert!(failed >= 4, "{failed}");
}

#[test]
fn bad_sector_does_not_fail_the_adjacent_records_of_a_read() {
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let (mut journal, mut now) = (open(&disk, Path::new(DIR)).0, Duration::ZERO);
    apply(&mut journal, &mut now, (1..=8).map(|seq| put(1, seq, &[7; 4096])).collect());
    for path in sim.paths() {
        sim.add_bad_sector(&path, 16 << 10);
    }
    let mut together = Vec::new();
    journal.read(KeyspaceId(1), &(1..=8).map(Seq).collect::<Vec<_>>(), &mut together);
    let alone: Vec<bool> = (1..=8).map(|seq| read(&journal, 1, seq).is_ok()).collect();
    assert!(alone.contains(&true) && alone.contains(&false), "{alone:?}");
    assert_eq!(together.iter().map(Result::is_ok).collect::<Vec<_>>(), alone);
}
