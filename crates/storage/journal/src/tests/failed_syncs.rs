//! Syncs that fail and leave their writes in the page cache, where the next process finds them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::support::{apply, open, open_only, options, put, read, recovered_records, release};
use crate::disk::{Access, Disk};
use crate::inline::InlineJournal;
use crate::manifest::{Manifest, ManifestEntry};
use crate::segment_worker::file_name;
use crate::sim::{Fault, SimDisk};

const RECORDS: u64 = 120;

fn dir() -> &'static Path {
    Path::new("/journal")
}

fn payload(seq: u64) -> Vec<u8> {
    vec![seq as u8; 1500]
}

/// A journal with several segments, of which compaction will move every tenth record.
fn populate(seed: u64, close: bool) -> (SimDisk, Arc<dyn Disk>) {
    let sim = SimDisk::new(seed);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let (mut journal, mut now) = (open_only(&disk, dir()), Duration::ZERO);
    apply(&mut journal, &mut now, (1..=RECORDS).map(|seq| put(1, seq, &payload(seq))).collect());
    if close {
        journal.close(now).unwrap();
    }
    sim.kill();
    (sim, disk)
}

/// Fails each sync of a recovery, a compaction and a shutdown in turn.
#[test]
fn restart_after_a_failed_sync_keeps_what_it_has_recovered() {
    let releases = || (0..RECORDS / 10).map(|it| release(1, it * 10 + 1, it * 10 + 9)).collect();
    let mut failures = 0;
    for (seed, step) in (0..).zip((0..90).flat_map(|step| [step; 2])) {
        let (sim, disk) = populate(seed, seed % 2 == 0);
        sim.fail_at(sim.steps() + step, Fault::FailedSync);
        if let Ok((mut journal, recovery)) = InlineJournal::open(options(dir()), Arc::clone(&disk))
        {
            drop(recovery);
            journal.submit(releases());
            drop(journal.run_until_idle(Duration::ZERO, 200).and_then(|now| journal.close(now)));
        }
        failures += sim.failed_syncs();
        sim.kill();

        let (mut journal, recovery) = open(&disk, dir());
        let recovered = recovered_records(recovery);
        let now = journal.run_until_idle(Duration::ZERO, 200).unwrap();
        sim.evict();
        for seq in (10..=RECORDS).step_by(10) {
            assert_eq!(read(&journal, 1, seq).ok(), Some(payload(seq).into()), "seed {seed}");
        }
        journal.close(now).unwrap();
        sim.crash();
        assert_eq!(recovered_records(open(&disk, dir()).1), recovered, "seed {seed}");
    }
    assert!(failures > 50, "only {failures} syncs failed");
}

#[test]
fn clean_restart_leaves_the_backlog_in_the_cache() {
    for close in [true, false] {
        let (sim, disk) = populate(0, close);
        // Bytes that are only in the cache show whether it was dropped.
        let path = dir().join(file_name(1));
        let (file, stored) = (disk.open(&path, Access::Write).unwrap(), sim.bytes(&path).unwrap());
        file.write_at(&vec![0xff; 20_000], 10_000).unwrap();
        sim.fail_at(sim.steps(), Fault::FailedSync);
        file.sync().unwrap_err();
        let cached = sim.bytes(&path).unwrap();
        assert_ne!(cached, stored);
        drop(open(&disk, dir()));
        assert_eq!(sim.bytes(&path).unwrap() == cached, close);
    }
}

/// The scrub and the preparation of a segment tolerate a sync that fails for lack of space.
#[test]
fn manifest_repeats_the_writes_of_a_failed_sync() {
    for seed in 0..20 {
        let (sim, _) = populate(seed, true);
        let open = || Manifest::open(&sim, dir(), Access::Write).unwrap().unwrap();
        let manifest = open();
        sim.fail_at(sim.steps(), Fault::FailedSync);
        manifest.set(100, Some(ManifestEntry::synced(100, 0))).unwrap_err();
        manifest.sync().unwrap();
        sim.crash();
        assert_eq!(open().entries(), manifest.entries(), "seed {seed}");
    }
}
