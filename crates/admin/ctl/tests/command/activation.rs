//! Offline `activation` commands.

use std::fs;
use std::path::Path;

use ctl::exit::Exit;
use journal::atomic_file;
use journal::disk::real::RealDisk;
use journal::disk::{Disk as _, LockResult};
use journal_activation::copy_state::{CopyState, StateRecord};
use journal_activation::file::{self, JournalUid};
use journal_activation::register::Incarnation;
use journal_activation::sequence::ActivationSequence;
use tempfile::TempDir;

use crate::run_ctl;

const UID: &str = "0123456789abcdef0011223344556677";

struct DataDir(TempDir);

impl DataDir {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("create temp directory"))
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn journal_dir(&self, name: &str) -> std::path::PathBuf {
        self.path().join("journals").join(format!("{name}-{UID}"))
    }

    fn with_copy(self, name: &str, state: CopyState) -> Self {
        let dir = self.journal_dir(name);
        fs::create_dir_all(&dir).expect("create journal directory");
        let uid = JournalUid(u128::from_str_radix(UID, 16).expect("valid UID"));
        let record = StateRecord { state, incarnation: Some(Incarnation(0xab)) };
        atomic_file::replace(&RealDisk, &dir, "activation", &file::encode(uid, &record))
            .expect("write state file");
        self
    }

    fn run(&self, command: &str, args: &[&str]) -> (Exit, String, String) {
        let directory = self.path().to_str().expect("UTF-8 path");
        let args: Vec<&str> =
            ["activation", command, directory].into_iter().chain(args.iter().copied()).collect();
        let (exit, out, err, requests) = run_ctl(&args, &[]);
        assert!(requests.is_empty(), "offline commands must not send requests");
        (exit, out, err)
    }

    fn list(&self, args: &[&str]) -> String {
        let (exit, out, err) = self.run("list", &[&["-s"], args].concat());
        assert_eq!((exit, err.as_str()), (Exit::Success, ""));
        out.replace(UID, "UID")
    }

    fn files(&self) -> Vec<(String, Vec<u8>)> {
        let mut files = Vec::new();
        let mut dirs = vec![self.path().to_owned()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir).expect("read directory") {
                let path = entry.expect("read directory entry").path();
                if path.is_dir() {
                    dirs.push(path);
                } else {
                    files.push((path.display().to_string(), fs::read(&path).expect("read file")));
                }
            }
        }
        files.sort();
        files
    }
}

fn valid(sequence: u64) -> CopyState {
    CopyState::Valid(ActivationSequence::new(sequence).expect("valid sequence"))
}

#[test]
fn list_classifies_copies() {
    let data = DataDir::new()
        .with_copy("a-b", valid(5))
        .with_copy("c", CopyState::Syncing)
        .with_copy("d", CopyState::Quarantined(ActivationSequence::new(7)));
    fs::create_dir_all(data.journal_dir("empty")).unwrap();
    fs::create_dir_all(data.path().join("journals/other")).unwrap();
    let before = data.files();
    assert_eq!(
        data.list(&[]),
        "a-b\tUID\t5\tvalid\t00000000000000ab\t\t\n\
         c\tUID\t\tsyncing\t00000000000000ab\t\t\n\
         d\tUID\t7\tquarantined at 7\t00000000000000ab\t\t\n\
         empty\tUID\t\tnone\t\t\t\n"
    );
    // A claim is negative.
    for (coordinated, class) in [
        ("5", "in_sync"),
        ("-5", "in_sync_own_claim"),
        ("-6", "in_sync_peer_claim"),
        ("6", "stale"),
        ("-7", "stale"),
        ("4", "blocked: the copy is newer than the coordinated sequence"),
    ] {
        let out = data.list(&["--coordinated", coordinated, "--journal", "a-b"]);
        assert_eq!(out, format!("a-b\tUID\t5\tvalid\t00000000000000ab\t\t{class}\n"));
    }
    let out = data.list(&["--coordinated", "3", "--journal", "c"]);
    assert!(out.ends_with("\tincomplete\n"), "{out}");
    assert_eq!(data.files(), before, "list must not write any file");
    // An empty listing is not an error, but an unknown journal name is.
    assert_eq!(DataDir::new().list(&[]), "");
    let (exit, _, err) = data.run("list", &["--journal", "x"]);
    assert_eq!(exit, Exit::Data);
    assert!(err.contains("there is no copy of journal 'x' in "), "{err}");
}

#[test]
fn corrupt_state_file_is_not_treated_as_missing() {
    let data = DataDir::new().with_copy("j", valid(5));
    let path = data.journal_dir("j").join("activation");
    let mut bytes = fs::read(&path).unwrap();
    bytes[31] ^= 1;
    fs::write(&path, bytes).unwrap();
    assert_eq!(
        data.list(&["--coordinated", "5"]),
        "j\tUID\t\tunreadable: the checksum of the state file is wrong\t\t\t\
         blocked: the state file is unreadable\n"
    );
    let (exit, _, err) = data.run("set", &["--journal", "j", "--to", "5"]);
    assert_eq!(exit, Exit::Data);
    assert!(err.contains("leveretctl journal adopt"), "{err}");
}

#[test]
fn changing_the_sequence_requires_confirmation() {
    let data = DataDir::new().with_copy("j", valid(5));
    assert_eq!(data.run("set", &["--journal", "j", "--to", "4"]).0, Exit::Data);
    let (exit, out, _) =
        data.run("set", &["--journal", "j", "--to", "4", "--force", "--confirm", "j"]);
    assert_eq!((exit, out.as_str()), (Exit::Success, "journal 'j' local sequence from 5 to 4\n"));
    let before = data.files();
    for args in [&["--force"][..], &["--confirm", "j"], &["--force", "--confirm", "J"], &[]] {
        let (exit, out, err) = data.run("set", &[&["--journal", "j", "--to", "6"], args].concat());
        assert_eq!((exit, out.as_str()), (Exit::Data, ""), "{args:?}");
        assert!(err.contains("can lose confirmed messages"), "{err}");
        assert!(err.contains("repeat with --force --confirm j"), "{err}");
    }
    let args = ["--journal", "j", "--to", "6", "--dry-run"];
    let (exit, out, _) = data.run("set", &args);
    assert_eq!(exit, Exit::Success);
    assert!(out.contains("can lose confirmed messages") && out.contains("was changed"), "{out}");
    assert_eq!(data.files(), before, "nothing was changed");
    let args = ["--journal", "j", "--to", "6", "--force", "--confirm", "j"];
    assert_eq!(data.run("set", &args).0, Exit::Success);
    // The incarnation is preserved.
    assert_eq!(data.list(&[]), "j\tUID\t6\tvalid\t00000000000000ab\t\t\n");
    let audit = fs::read_to_string(data.journal_dir("j").join("activation.audit")).unwrap();
    let lines: Vec<&str> =
        audit.lines().map(|line| line.split_once(' ').expect("timestamp prefix").1).collect();
    assert_eq!(
        lines,
        [
            format!("journal 'j' {UID} local sequence from 5 to 4"),
            format!("journal 'j' {UID} local sequence from 4 to 6"),
        ]
    );
    let (exit, _, err) = data.run("set", &["--journal", "j", "--to", "9223372036854775807"]);
    assert_eq!(exit, Exit::Usage);
    assert!(err.contains("exceeds the maximum activation sequence"), "{err}");
}

#[test]
fn set_refuses_incomplete_copies() {
    let args = ["--journal", "j", "--to", "1", "--force", "--confirm", "j"];
    for (state, forced) in [
        (CopyState::Syncing, Exit::Data),
        (CopyState::Damaged(ActivationSequence::new(1)), Exit::Data),
        (CopyState::Quarantined(ActivationSequence::new(1)), Exit::Success),
    ] {
        let data = DataDir::new().with_copy("j", state);
        assert_eq!((data.run("set", &args[..4]).0, data.run("set", &args).0), (Exit::Data, forced));
    }
}

#[test]
fn set_refuses_locked_directory() {
    let data = DataDir::new().with_copy("j", valid(5));
    let node = data.path().join("journal");
    fs::create_dir_all(&node).unwrap();
    for directory in [node, data.journal_dir("j")] {
        let lock = RealDisk.lock(&atomic_file::lock_file(&directory)).unwrap();
        assert!(matches!(lock, LockResult::Acquired(_)));
        let (exit, _, err) = data.run("set", &["--journal", "j", "--to", "5"]);
        assert_eq!(exit, Exit::Unavailable);
        let pid = std::process::id();
        assert!(err.contains(&format!("is in use by process {pid}")), "{err}");
        assert!(data.list(&[]).starts_with("j\tUID\t5\tvalid\t"), "listing works");
        drop(lock);
    }
    assert_eq!(data.run("set", &["--journal", "j", "--to", "5", "--dry-run"]).0, Exit::Success);
}

#[test]
fn set_leaves_other_format_versions_unchanged() {
    let data = DataDir::new().with_copy("j", valid(5));
    let identity = data.path().join("identity");
    let args = ["--journal", "j", "--to", "4", "--force", "--confirm", "j"];
    for (text, expected) in [
        ("leveret identity 2\nchecksum 2e6d0613\n", "has format version 2,"),
        ("leveret identity 99\nchecksum 4e79a09a\n", "has format version 99,"),
        ("nonsense", "is damaged"),
    ] {
        fs::write(&identity, text).unwrap();
        let before = data.files();
        let (exit, _, err) = data.run("set", &args);
        assert_eq!(exit, Exit::Data);
        assert!(err.contains(expected), "{err}");
        assert_eq!(data.files(), before);
    }
    let header = format!("leveret identity {}\n", journal::data_dir::NEWEST_FORMAT);
    let checksum = crc32fast::hash(header.as_bytes());
    fs::write(&identity, format!("{header}checksum {checksum:08x}\n")).unwrap();
    assert_eq!(data.run("set", &args).0, Exit::Success);
}
