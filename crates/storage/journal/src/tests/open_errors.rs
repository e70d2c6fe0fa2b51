//! Errors from opening a journal, and offline inspection.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::support::{SEGMENT_BYTES, apply, on_both_disks, open, open_only, options, put, release};
use crate::disk::Disk;
use crate::error::OpenError;
use crate::inline::InlineJournal;
use crate::inspect::{inspect, verify};
use crate::options::Options;
use crate::sim::SimDisk;

fn open_error(disk: &Arc<dyn Disk>, options: Options) -> OpenError {
    match InlineJournal::open(options, Arc::clone(disk)) {
        Ok(_) => panic!("opening the journal should have failed"),
        Err(error) => error,
    }
}

#[test]
fn locked_journal_cannot_be_opened() {
    on_both_disks(|disk, dir| {
        let journal = open_only(disk, dir);
        let error = open_error(disk, options(dir));
        let OpenError::Locked { pid, .. } = &error else { panic!("{error}") };
        assert!(*pid == std::process::id() || *pid == 4711);
        let expected = format!("journal {} is in use by process {pid}", dir.display());
        assert_eq!(error.to_string(), expected);
        assert!(matches!(inspect(&**disk, dir, false), Err(OpenError::Locked { .. })));
        assert_eq!(inspect(&**disk, dir, true).unwrap().holder, Some(*pid));
        drop(journal);
        drop(open_only(disk, dir));
        assert_eq!(inspect(&**disk, dir, false).unwrap().holder, None);
    });
}

#[test]
fn unrelated_directory_is_rejected_unchanged() {
    on_both_disks(|disk, dir| {
        disk.create_dir(dir).unwrap();
        disk.create(&dir.join("holiday.jpg")).unwrap();
        let error = open_error(disk, options(dir));
        let expected = format!(
            "cannot open {} as a journal: it contains holiday.jpg but no JOURNAL file",
            dir.display()
        );
        assert_eq!(error.to_string(), expected);
        assert_eq!(disk.list(dir).unwrap(), ["holiday.jpg"]);
        let error = open_error(disk, options(&dir.join("holiday.jpg")));
        assert!(error.to_string().ends_with("as a journal: it is a file"), "{error}");
        let error = inspect(&**disk, dir, false).unwrap_err();
        assert_eq!(error.to_string(), expected);
    });
}

#[test]
fn older_format_is_rejected() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let dir = Path::new("/journal");
    drop(open_only(&disk, dir));
    let file = disk.open(&dir.join("JOURNAL"), crate::disk::Access::Write).unwrap();
    let mut block = [0; crate::format::BLOCK_LEN];
    file.read_at(&mut block, 0).unwrap();
    block[8] = 1;
    let crc = crc32fast::hash(&block[..60]);
    block[60..].copy_from_slice(&crc.to_le_bytes());
    file.write_at(&block, 0).unwrap();
    let error = open_error(&disk, options(dir));
    let expected = "journal /journal has format version 1; this program reads only version 3";
    assert_eq!(error.to_string(), expected);
    file.write_at(&[1], 20).unwrap();
    let error = open_error(&disk, options(dir));
    assert_eq!(error.to_string(), "cannot open /journal as a journal: JOURNAL is damaged");
}

#[test]
fn read_only_error_names_directory() {
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    drop(open_only(&disk, Path::new("/journal")));
    sim.set_read_only(true);
    let error = open_error(&disk, options(Path::new("/journal")));
    assert_eq!(error.to_string(), "journal /journal cannot be written: permission denied");
}

#[test]
fn out_of_range_error_names_option() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let mut invalid = options(Path::new("/journal"));
    invalid.segment_bytes = 2 << 30;
    let expected = "segment_bytes 2147483648 is out of range: must be between 65536 and 1073741824";
    assert_eq!(open_error(&disk, invalid).to_string(), expected);
    let mut invalid = options(Path::new("/journal"));
    invalid.reserve_segments = 1;
    let expected = "reserve_segments 1 is out of range: must be between 2 and 64";
    assert_eq!(open_error(&disk, invalid).to_string(), expected);
}

#[test]
fn foreign_segment_is_rejected() {
    let sim = SimDisk::new(1);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    for dir in ["/a", "/b"] {
        let mut journal = open_only(&disk, Path::new(dir));
        apply(&mut journal, &mut Duration::from_millis(0), vec![put(1, 1, b"x")]);
    }
    let bytes = sim.bytes(Path::new("/b/00000001.seg")).unwrap();
    let file = disk.create(Path::new("/a/00000009.seg")).unwrap();
    file.write_at(&bytes, 0).unwrap();
    let error = open_error(&disk, options(Path::new("/a")));
    let expected = "cannot open /a as a journal: 00000009.seg belongs to another journal";
    assert_eq!(error.to_string(), expected);
}

#[test]
fn segment_size_can_change_between_runs() {
    on_both_disks(|disk, dir| {
        let mut now = Duration::ZERO;
        let mut journal = open_only(disk, dir);
        apply(&mut journal, &mut now, (1..100).map(|seq| put(1, seq, &[1; 2000])).collect());
        journal.close(now).unwrap();
        let larger = Options { segment_bytes: 2 * SEGMENT_BYTES, ..options(dir) };
        let (mut journal, recovery) = InlineJournal::open(larger, Arc::clone(disk)).unwrap();
        assert_eq!(recovery.report().records, 99);
        drop(recovery);
        apply(&mut journal, &mut now, (100..200).map(|seq| put(1, seq, &[1; 2000])).collect());
        apply(&mut journal, &mut now, vec![release(1, 1, 150)]);
        journal.run_until_idle(now, 100).unwrap();
        journal.close(now).unwrap();
        let (_, recovery) = open(disk, dir);
        assert_eq!(recovery.report().records, 49);
    });
}

#[test]
fn inspect_reports_segments_and_keyspaces() {
    on_both_disks(|disk, dir| {
        let mut now = Duration::ZERO;
        let mut journal = open_only(disk, dir);
        apply(&mut journal, &mut now, (1..=100).map(|seq| put(3, seq, &[1; 1000])).collect());
        apply(&mut journal, &mut now, vec![release(3, 1, 30), put(4, 1, b"x")]);
        journal.close(now).unwrap();
        let inspection = inspect(&**disk, dir, false).unwrap();
        assert_eq!(
            (inspection.version, inspection.report.clean, inspection.report.records),
            (3, true, 71)
        );
        let keyspaces: Vec<_> =
            inspection.keyspaces.iter().map(|s| (s.keyspace, s.records, s.highest)).collect();
        assert_eq!(keyspaces, [(3, 70, 100), (4, 1, 1)]);
        let states: Vec<_> = inspection.segments.iter().map(|segment| segment.state).collect();
        assert_eq!(states, ["free", "free", "free", "sealed", "sealed"]);
        assert_eq!(inspection.segments[4].waits_for, [inspection.segments[3].file.clone()]);
        let json = serde_json::to_value(&inspection).unwrap();
        assert_eq!(json["segments"][3]["summarized"], true);
        let verified = verify(&**disk, dir, false).unwrap();
        assert!(verified.is_intact());
        assert_eq!((verified.live, verified.intact), (71, 102));
    });
}

#[test]
fn fuzzed_images_neither_panic_nor_hang() {
    let image = crate::fuzz::seed_image();
    crate::fuzz::recover_image(&image);
    crate::fuzz::recover_image(&[]);
    crate::fuzz::recover_image(&image[..5000]);
    let mut rng = crate::sim::SimRng(7);
    // `make fuzz` tries many more.
    for _ in 0..60 {
        let mut image = image.clone();
        for _ in 0..=rng.below(7) {
            // Target the header, trailer, records and index.
            let offset = match rng.below(4) {
                0 => rng.below(1024),
                1 => image.len() as u64 - 512 + rng.below(64),
                _ => 4096 + rng.below(1200),
            };
            let byte = [0, 1, 0x7f, 0xff, rng.next_u64() as u8][rng.below(5) as usize];
            image[offset as usize] = byte;
        }
        crate::fuzz::recover_image(&image);
    }
}
