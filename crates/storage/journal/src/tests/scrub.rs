//! Damage to the files of an open journal.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::support::{
    SEGMENT_BYTES, apply, open, options, position_file, put, read, recovered_records, release,
};
use crate::disk::Disk;
use crate::disk::real::RealDisk;
use crate::inline::InlineJournal;
use crate::inspect::verify;
use crate::options::Options;
use crate::sim::{SimDisk, SimRng};

fn open_scrubbed(disk: &Arc<dyn Disk>, dir: &Path, scrub_rate: u64) -> InlineJournal {
    let options = Options { scrub_rate, scrub_interval: Duration::from_secs(1), ..options(dir) };
    InlineJournal::open(options, Arc::clone(disk)).unwrap().0
}

fn run_for(journal: &mut InlineJournal, now: &mut Duration, seconds: u64) {
    for _ in 0..seconds * 20 {
        *now += Duration::from_millis(50);
        journal.step(*now, true).unwrap();
        while journal.run_job() {}
    }
}

#[test]
fn scrub_keeps_its_rate_and_finds_nothing_in_a_busy_journal() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let mut journal = open_scrubbed(&disk, Path::new("/journal"), SEGMENT_BYTES);
    let mut now = Duration::ZERO;
    for seq in 20..120 {
        journal.submit(vec![put(1, seq, &vec![7; 15_000]), release(1, 0, seq - 20)]);
        run_for(&mut journal, &mut now, 1);
    }
    let stats = journal.stats();
    assert!((70..=100).contains(&(stats.scrubbed_bytes / SEGMENT_BYTES)), "{stats:?}");
    assert!(stats.scrub_passes > 5 && stats.damaged_files == 0, "{stats:?}");
}

#[test]
fn scrub_restores_a_deleted_or_outdated_position_file() {
    let (sim, path) = (SimDisk::new(1), position_file().unwrap());
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let (mut journal, mut now) = (open_scrubbed(&disk, Path::new("/journal"), 1), Duration::ZERO);
    let outdated = sim.bytes(&path).unwrap();
    for (seq, is_replaced) in [(1, false), (2, true)] {
        apply(&mut journal, &mut now, vec![put(1, seq, b"x")]);
        let current = sim.bytes(&path);
        sim.remove(&path).unwrap();
        if is_replaced {
            sim.create(&path).unwrap().write_at(&outdated, 0).unwrap();
        }
        run_for(&mut journal, &mut now, 10);
        assert_eq!((sim.bytes(&path), journal.stats().damaged_files), (current, seq));
    }
}

#[test]
fn scrub_reports_only_unreadable_records_and_preserves_the_others() {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let mut reported = 0;
    for seed in 0..48 {
        let (scratch, mut rng) = (tempfile::tempdir().unwrap(), SimRng(seed));
        let (dir, mut now) = (scratch.path(), Duration::ZERO);
        let mut journal = open_scrubbed(&disk, dir, u64::MAX);
        let (count, size) = if seed < 24 { (100, 1500) } else { (1000, 100) };
        apply(&mut journal, &mut now, (1..=count).map(|seq| put(1, seq, &vec![7; size])).collect());
        apply(&mut journal, &mut now, vec![release(1, 1, 5)]);

        let path = match seed / 4 % 6 {
            0 => dir.join("JOURNAL"),
            slot => dir.join(format!("{slot:08}.seg")),
        };
        let mut bytes = fs::read(&path).unwrap();
        let offset = rng.below(bytes.len() as u64 / 2) as usize;
        match seed % 4 {
            0 => bytes[offset] ^= 1,
            1 => bytes[offset..].fill(0),
            2 => bytes.truncate(offset),
            _ => {}
        }
        if seed % 4 == 3 { fs::remove_file(path) } else { fs::write(path, bytes) }.unwrap();
        run_for(&mut journal, &mut now, 3);

        let (intact, unreadable): (BTreeSet<u64>, BTreeSet<u64>) =
            (6..=count).partition(|seq| read(&journal, 1, *seq).is_ok());
        let damaged: BTreeSet<u64> = journal.damaged_records().iter().map(|key| key.1.0).collect();
        assert_eq!(damaged, unreadable, "seed {seed}");
        assert!(seed % 4 != 3 || damaged.is_empty(), "seed {seed}");
        reported += damaged.len();

        journal.submit(damaged.iter().map(|seq| release(1, *seq, *seq)).collect());
        run_for(&mut journal, &mut now, 2);
        drop(journal);
        let verified = verify(&*disk, dir, false).unwrap();
        assert!(verified.losses.is_empty() && verified.live_damaged == 0, "{seed}: {verified:?}");
        let recovered = recovered_records(open(&disk, dir).1);
        assert!(recovered.iter().map(|record| record.1).eq(intact), "seed {seed}");
    }
    assert!(reported > 0);
}

fn replace_by_copy(sim: &SimDisk, path: &Path) {
    let bytes = sim.bytes(path).unwrap();
    let copy = sim.create(path).unwrap();
    copy.write_at(&bytes, 0).and_then(|()| copy.sync()).unwrap();
    sim.sync_dir(path.parent().unwrap()).unwrap();
}

#[test]
fn records_survive_the_replacement_of_all_files_by_copies() {
    for count in [1, 2] {
        let (sim, dir, mut now) = (SimDisk::new(1), Path::new("/journal"), Duration::ZERO);
        let disk: Arc<dyn Disk> = Arc::new(sim.clone());
        let options = Options { scrub_rate: u64::MAX, ..options(dir) };
        let mut journal = InlineJournal::open(options, Arc::clone(&disk)).unwrap().0;
        apply(&mut journal, &mut now, vec![put(1, 1, b"before")]);
        sim.paths().iter().for_each(|path| replace_by_copy(&sim, path));
        if count == 2 {
            apply(&mut journal, &mut now, vec![put(1, 2, b"after")]);
        }
        // The files are checked only once in this time.
        run_for(&mut journal, &mut now, 8);
        sim.crash();
        assert_eq!(recovered_records(open(&disk, dir).1).len(), count);
    }
}

#[test]
fn copy_that_replaced_a_segment_does_not_outlive_it() {
    for seed in 0..8 {
        let (sim, dir, mut now) = (SimDisk::new(seed), Path::new("/journal"), Duration::ZERO);
        let disk: Arc<dyn Disk> = Arc::new(sim.clone());
        let mut journal = open_scrubbed(&disk, dir, 0);
        apply(&mut journal, &mut now, (1..=100).map(|seq| put(1, seq, &[7; 1500])).collect());
        let path = dir.join("00000001.seg");
        replace_by_copy(&sim, &path);
        let copy = sim.bytes(&path);
        apply(&mut journal, &mut now, vec![release(1, 1, 100)]);
        run_for(&mut journal, &mut now, 2);
        sim.crash();
        assert!(sim.bytes(&path) != copy, "seed {seed}");
    }
}

#[test]
fn manifest_is_synced_while_the_scrub_is_disabled() {
    for seed in 0..16 {
        let (sim, dir, mut now) = (SimDisk::new(seed), Path::new("/journal"), Duration::ZERO);
        let disk: Arc<dyn Disk> = Arc::new(sim.clone());
        let mut journal = open_scrubbed(&disk, dir, 0);
        apply(&mut journal, &mut now, vec![put(1, 1, b"confirmed")]);
        run_for(&mut journal, &mut now, 6);
        assert_eq!(journal.stats().scrubbed_bytes, 0);
        let written = sim.bytes(&dir.join("JOURNAL")).unwrap();
        sim.crash();
        assert_eq!(sim.bytes(&dir.join("JOURNAL")).unwrap(), written, "seed {seed}");
    }
}
