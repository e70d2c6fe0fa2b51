//! Checks that journals in format version 3 stay readable.
//!
//! `testdata/v3-closed` was closed cleanly and `testdata/v3-killed` was not. `write_golden`
//! generated both fixtures; do not regenerate them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use model::id::KeyspaceId;

use super::support::{
    apply, open, open_only, put, put_shared, read, read_body, recovered_records, release,
    shared_message, update_meta,
};
use crate::disk::Disk;
use crate::disk::real::RealDisk;
use crate::op::Op;

fn testdata(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(name)
}

fn real_disk() -> Arc<dyn Disk> {
    Arc::new(RealDisk)
}

/// Writes every record kind, across two segments.
fn write_fixture(dir: &Path, close: bool) {
    let disk = real_disk();
    let mut journal = open_only(&disk, dir);
    let mut now = Duration::ZERO;
    let message = shared_message(b"shared body");
    let ops = vec![
        put(1, 1, b"first"),
        put(1, 2, b"second"),
        put(1, 300, &[3; 40_000]),
        put_shared(1, 301, &message),
        put_shared(2, 1, &message),
        put(3, 1, b"dropped"),
        put(4, 1, b""),
    ];
    apply(&mut journal, &mut now, ops);
    let ops = vec![
        update_meta(1, 1, b"noted"),
        release(1, 2, 2),
        Op::Drop { keyspace: KeyspaceId(3) },
        put(4, 2, &[4; 30_000]),
        update_meta(4, 1, b""),
        release(2, 1, 1),
    ];
    apply(&mut journal, &mut now, ops);
    if close {
        journal.close(now).unwrap();
    }
}

#[test]
#[ignore = "generates the fixtures; run only for a new format version"]
fn write_golden() {
    for (name, close) in [("v3-closed", true), ("v3-killed", false)] {
        write_fixture(&testdata(name), close);
        RealDisk.remove(&testdata(name).join("LOCK")).unwrap();
    }
}

#[test]
fn journals_of_version_3_are_readable() {
    for (name, clean) in [("v3-closed", true), ("v3-killed", false)] {
        let scratch = tempfile::tempdir().unwrap();
        for entry in std::fs::read_dir(testdata(name)).unwrap() {
            let entry = entry.unwrap();
            std::fs::copy(entry.path(), scratch.path().join(entry.file_name())).unwrap();
        }
        let disk = real_disk();
        let verification = crate::inspect::verify(&*disk, scratch.path(), false).unwrap();
        assert!(verification.is_intact(), "{verification:?}");
        let (journal, recovery) = open(&disk, scratch.path());
        assert_eq!(recovery.is_clean(), clean);
        assert_eq!(recovery.report().quarantined, []);
        let meta = |seq: u64| seq.to_le_bytes().to_vec();
        let mut records = recovered_records(recovery);
        records.sort();
        let expected = [
            (1, 1, b"noted".to_vec(), 5),
            (1, 300, meta(300), 40_000),
            (1, 301, meta(301), 32),
            (4, 1, vec![], 0),
            (4, 2, meta(2), 30_000),
        ];
        assert_eq!(records, expected);
        assert_eq!(read(&journal, 1, 1).unwrap(), "first");
        assert_eq!(read(&journal, 1, 300).unwrap(), vec![3; 40_000]);
        assert_eq!(read_body(&journal, 1, 301), "shared body");
        assert_eq!(read(&journal, 4, 2).unwrap(), vec![4; 30_000]);
    }
}
