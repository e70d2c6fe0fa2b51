//! Missing and truncated segments. The crash and fault tests show the absence of false alarms:
//! they reopen the journal after every crash, and an incomplete journal does not open.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use model::id::{KeyspaceId, Seq};

use super::support::{
    SEGMENT_BYTES, apply, open, open_only, options, position_file, put, read, recovered_records,
    release,
};
use crate::disk::Disk;
use crate::error::OpenError;
use crate::inline::InlineJournal;
use crate::inspect::{inspect, verify};
use crate::loss::{self, LossKind};
use crate::options::Options;
use crate::read_only::ReadOnlyJournal;
use crate::sim::{Fault, SimDisk};

const RECORDS: u64 = 100;

fn dir() -> &'static Path {
    Path::new("/journal")
}

fn as_disk(sim: &SimDisk) -> Arc<dyn Disk> {
    Arc::new(sim.clone())
}

/// A journal with three segments in use.
fn populated_disk(seed: u64, close: bool) -> SimDisk {
    let sim = SimDisk::new(seed);
    let (mut journal, mut now) = (open_only(&as_disk(&sim), dir()), Duration::ZERO);
    apply(&mut journal, &mut now, (1..=RECORDS).map(|seq| put(1, seq, &[7; 1500])).collect());
    if close {
        journal.close(now).unwrap();
    }
    sim.crash();
    sim
}

/// The free segment files, or those in use in log order.
fn segments(sim: &SimDisk, free: bool) -> Vec<PathBuf> {
    let all = inspect(sim, dir(), false).unwrap().segments.into_iter();
    all.filter(|segment| (segment.state == "free") == free)
        .map(|segment| dir().join(segment.file))
        .collect()
}

fn overwrite(sim: &SimDisk, path: &Path, bytes: &[u8]) {
    let file = sim.create(path).unwrap();
    file.write_at(bytes, 0).unwrap();
    file.sync().unwrap();
    sim.sync_dir(dir()).unwrap();
}

fn truncate(sim: &SimDisk, path: &Path, length: u64) {
    overwrite(sim, path, &sim.bytes(path).unwrap()[..length as usize]);
}

fn assert_incomplete(sim: &SimDisk, expected: &[LossKind]) {
    let contents = || sim.paths().iter().map(|path| sim.bytes(path)).collect::<Vec<_>>();
    let before = contents();
    let error = InlineJournal::open(options(dir()), as_disk(sim)).unwrap_err();
    let OpenError::Incomplete { losses, .. } = error else { panic!("{error}") };
    assert_eq!(losses.iter().map(|loss| loss.kind).collect::<Vec<_>>(), expected);
    assert_eq!(
        loss::check(sim, dir(), position_file().as_deref()).unwrap().unwrap().losses,
        losses
    );
    assert!(!verify(sim, dir(), false).unwrap().is_intact());
    assert!(contents() == before, "an incomplete journal is left unchanged");
}

/// Accepts the loss and returns the number of remaining records.
fn accept(sim: &SimDisk) -> u64 {
    loss::accept(sim, dir(), position_file().as_deref()).unwrap();
    sim.crash();
    assert!(verify(sim, dir(), false).unwrap().is_intact());
    let (journal, recovery) = open(&as_disk(sim), dir());
    let records = recovered_records(recovery);
    for (keyspace, seq, ..) in &records {
        assert_eq!(read(&journal, *keyspace, *seq).unwrap(), vec![7; 1500]);
    }
    records.len() as u64
}

#[test]
fn missing_segment_is_detected_at_every_position() {
    for close in [false, true] {
        for removed in [0..1, 1..2, 2..3, 0..3] {
            let sim = populated_disk(1, close);
            for path in &segments(&sim, false)[removed.clone()] {
                sim.remove(path).unwrap();
            }
            assert_incomplete(&sim, &vec![LossKind::Missing; removed.len()]);
            assert_eq!(accept(&sim) == 0, removed.len() == 3);
        }
    }
}

#[test]
fn truncated_segment_is_detected_and_keeps_intact_records() {
    for close in [false, true] {
        for position in 0..3 {
            for length in [0, 100, 600, 4096, 10_000, SEGMENT_BYTES - 512, SEGMENT_BYTES - 1] {
                let sim = populated_disk(1, close);
                truncate(&sim, &segments(&sim, false)[position], length);
                let truncated = LossKind::Truncated { length, expected: SEGMENT_BYTES };
                assert_incomplete(
                    &sim,
                    &[if length < 600 { LossKind::Invalid } else { truncated }],
                );
                assert_eq!(accept(&sim) == RECORDS, length > 10_000);
            }
        }
    }
}

#[test]
fn outdated_segment_is_detected() {
    let sim = populated_disk(1, true);
    let unused = sim.bytes(&segments(&sim, true)[0]).unwrap();
    overwrite(&sim, &segments(&sim, false)[2], &unused);
    assert_incomplete(&sim, &[LossKind::Invalid]);
}

#[test]
fn losing_free_segments_is_not_a_loss() {
    let sim = populated_disk(1, false);
    let (mut journal, mut now) = (open_only(&as_disk(&sim), dir()), Duration::ZERO);
    apply(&mut journal, &mut now, vec![release(1, 1, 90)]);
    assert!(journal.stats().recycled_segments > 0);
    drop(journal);
    let free = segments(&sim, true);
    truncate(&sim, &free[0], 5000);
    for path in &free[1..] {
        sim.remove(path).unwrap();
    }
    assert_eq!(open(&as_disk(&sim), dir()).1.report().records, 10);
}

#[test]
fn corrupt_manifest_is_rebuilt() {
    let sim = populated_disk(1, true);
    sim.flip_bit(&dir().join("JOURNAL"), 4096 + 16, 7);
    assert_eq!(open(&as_disk(&sim), dir()).1.report().records, RECORDS);
    for path in segments(&sim, false) {
        sim.remove(&path).unwrap();
    }
    assert_incomplete(&sim, &[LossKind::Missing; 3]);
}

#[test]
fn earlier_copy_of_the_directory_is_detected() {
    // One more record stays in the segment that was current during the copy.
    // If the copy is put back while the journal is open, the later segments end up next to it.
    for (added, keeps_later_segments) in [(1, false), (RECORDS, false), (RECORDS, true)] {
        let sim = SimDisk::new(1);
        let (mut journal, mut now) = (open_only(&as_disk(&sim), dir()), Duration::ZERO);
        let puts =
            |first, count| (first..first + count).map(|seq| put(1, seq, &[7; 1500])).collect();
        let files = || sim.paths().into_iter().filter(|path| path.starts_with(dir()));
        apply(&mut journal, &mut now, puts(1, RECORDS));
        let copy: Vec<_> = files().filter_map(|path| Some((sim.bytes(&path)?, path))).collect();
        apply(&mut journal, &mut now, puts(RECORDS + 1, added));
        drop(journal);
        let latest = segments(&sim, false).pop().filter(|_| keeps_later_segments);
        let is_replaced = |path: &PathBuf| latest.as_ref() != Some(path);
        files().filter(is_replaced).for_each(|path| sim.remove(&path).unwrap());
        for (bytes, path) in copy.iter().filter(|(_, path)| is_replaced(path)) {
            overwrite(&sim, path, bytes);
        }
        let error = InlineJournal::open(options(dir()), as_disk(&sim)).unwrap_err();
        assert!(error.to_string().contains("replaced by an earlier copy"), "{error}");
        let checked = loss::check(&sim, dir(), position_file().as_deref()).unwrap().unwrap();
        assert_eq!(checked.losses[0].kind, LossKind::Rollback);
        assert!((RECORDS..RECORDS + added).contains(&accept(&sim)));
    }
}

#[test]
fn removal_of_the_latest_segments_is_not_a_rollback() {
    let sim = populated_disk(1, true);
    let (mut journal, mut now) = (open_only(&as_disk(&sim), dir()), Duration::ZERO);
    apply(&mut journal, &mut now, vec![release(1, 1, RECORDS)]);
    drop(journal);
    // The first start frees the last segment, and the second removes it because of its size.
    for factor in [1, 2, 1] {
        let options = Options { segment_bytes: factor * SEGMENT_BYTES, ..options(dir()) };
        let mut journal = InlineJournal::open(options, as_disk(&sim)).unwrap().0;
        now = journal.run_until_idle(now, 1000).unwrap();
        drop(journal);
        sim.crash();
        assert_eq!(segments(&sim, false), [] as [PathBuf; 0]);
    }
}

#[test]
fn lost_manifest_is_a_loss_and_keeps_all_records() {
    let faults: [fn(&SimDisk, &Path); 4] = [
        |sim, path| sim.remove(path).unwrap(),
        |sim, path| sim.flip_bit(path, 13, 0),
        |sim, path| sim.add_bad_sector(path, 4096),
        |sim, path| truncate(sim, path, 4096 + 40),
    ];
    for fault in faults {
        let sim = populated_disk(1, false);
        fault(&sim, &dir().join("JOURNAL"));
        assert_incomplete(&sim, &[LossKind::Manifest]);
        assert_eq!(accept(&sim), RECORDS);
    }
}

#[test]
fn zeroed_end_of_segment_is_detected_each_time_it_grows() {
    for position in 0..3 {
        let sim = populated_disk(1, true);
        let path = &segments(&sim, false)[position];
        for from in [20_000, 4096] {
            let mut bytes = sim.bytes(path).unwrap();
            bytes[from..].fill(0);
            overwrite(&sim, path, &bytes);
            assert_incomplete(&sim, &[LossKind::Corrupt]);
            loss::accept(&sim, dir(), position_file().as_deref()).unwrap();
            for _ in 0..2 {
                assert!(open(&as_disk(&sim), dir()).1.report().records < RECORDS);
            }
        }
    }
}

#[test]
fn accept_can_be_retried_after_power_loss() {
    for step in 0..12 {
        let sim = populated_disk(step, false);
        let in_use = segments(&sim, false);
        truncate(&sim, &in_use[0], 10_000);
        truncate(&sim, &in_use[1], 0);
        sim.fail_at(sim.steps() + step, Fault::Offline);
        drop(loss::accept(&sim, dir(), position_file().as_deref()));
        sim.crash();
        assert!(accept(&sim) > 0);
    }
}

/// Creates, reuses and removes segments. A segment sized for an unusually large record is removed
/// when it is freed.
fn churn(sim: &SimDisk) -> io::Result<()> {
    let mut journal =
        InlineJournal::open(options(dir()), as_disk(sim)).map_err(io::Error::other)?.0;
    let mut now = Duration::ZERO;
    for (seq, bytes) in (1..).zip([40_000, 40_000, 70_000, 40_000, 40_000, 40_000]) {
        journal.submit(vec![put(1, seq, &vec![7; bytes]), release(1, 0, seq - 1)]);
        now = journal.run_until_idle(now, 200)?;
    }
    assert!(journal.stats().recycled_segments >= 4);
    Ok(())
}

#[test]
fn crash_during_segment_lifecycle_is_not_a_loss() {
    let sim = SimDisk::new(0);
    churn(&sim).unwrap();
    for step in 0..sim.steps() {
        // Kill the process, then cut the power `reopen_step` steps into the next open.
        for reopen_step in 0..9 {
            let sim = SimDisk::new(step * 9 + reopen_step);
            sim.fail_at(step, Fault::Offline);
            drop(churn(&sim));
            sim.kill();
            sim.fail_at(sim.steps() + reopen_step, Fault::Offline);
            drop(InlineJournal::open(options(dir()), as_disk(&sim)));
            sim.crash();
            let losses = loss::check(&sim, dir(), position_file().as_deref())
                .unwrap()
                .map(|checked| checked.losses);
            assert_eq!(losses.unwrap_or_default(), [], "steps {step} and {reopen_step}");
        }
    }
}

#[test]
fn put_within_segment_costs_three_writes_and_one_sync() {
    let sim = SimDisk::new(1);
    let (mut journal, mut now) = (open_only(&as_disk(&sim), dir()), Duration::ZERO);
    apply(&mut journal, &mut now, vec![put(1, 1, b"first")]);
    let before = sim.steps();
    apply(&mut journal, &mut now, vec![put(1, 2, b"second")]);
    assert_eq!(sim.steps() - before, 4);
}

#[test]
fn records_after_damage_in_the_last_write_can_be_salvaged() {
    let sim = SimDisk::new(1);
    let (mut journal, mut now) = (open_only(&as_disk(&sim), dir()), Duration::ZERO);
    apply(&mut journal, &mut now, vec![put(1, 1, b"a"), put(1, 2, b"b")]);
    let puts = (3..=5).map(|seq| put(1, seq, &[7; 1500]));
    apply(&mut journal, &mut now, puts.chain([release(1, 1, 2)]).collect());
    drop(journal);
    let segment = &segments(&sim, false)[0];
    let third = sim.bytes(segment).unwrap().windows(100).position(|bytes| bytes == [7; 100]);
    sim.flip_bit(segment, third.unwrap() as u64 + 50, 0);

    let copy = ReadOnlyJournal::open(&sim, dir()).unwrap();
    assert!(copy.records().unwrap().iter().map(|record| record.1.0).eq([4, 5]));
    let released = copy.released().unwrap();
    assert!((1..=5).filter(|seq| released.contains(KeyspaceId(1), Seq(*seq))).eq([1, 2]));

    loss::seal_last_segment(&sim, dir()).unwrap();
    loss::accept(&sim, dir(), position_file().as_deref()).unwrap();
    let mut journal = open_only(&as_disk(&sim), dir());
    apply(&mut journal, &mut now, vec![put(1, 3, &[7; 1500])]);
    journal.close(now).unwrap();
    let recovered = recovered_records(open(&as_disk(&sim), dir()).1);
    assert!(recovered.iter().map(|record| record.1).eq([3, 4, 5]));
}
