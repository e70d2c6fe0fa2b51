//! Atomic replacement of small files.
//!
//! ```text
//!  replace:  write NAME.new ─► sync file ─► rename to NAME ─► sync directory ─► return
//!  open:     remove NAME.new ─► read NAME ─► sync file and directory ─► return
//! ```
//!
//! If a process dies between the rename and the directory sync, the next process sees the new
//! content, but a power loss can still revert it. That process may already have acted on the
//! content or reported it to peers, so [`open`] makes the content durable before returning it.
//!
//! The caller interprets and validates the bytes. Only a missing file yields `None`; every other
//! problem is an error.

use std::io;
use std::path::{Path, PathBuf};

use crate::disk::{Access, Disk, File};
use crate::recovery::LOCK_FILE;

/// Maximum file size. State files take tens of bytes, and the declarations of ten thousand queues
/// take a few MiB.
pub const MAX_BYTES: u64 = 64 << 20;

/// Reads the file at startup, makes its content durable and cleans up after an interrupted
/// [`replace`]. Blocks on disk I/O.
///
/// # Errors
/// Returns any I/O error. The state of the file is then unknown, and it must not be treated as
/// absent.
pub fn open(disk: &dyn Disk, dir: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    match disk.remove(&temp_path(dir, name)) {
        Ok(()) => disk.sync_dir(dir)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let path = dir.join(name);
    let file = match disk.open(&path, Access::Write) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let bytes = read(&*file, &path)?;
    file.sync()?;
    disk.sync_dir(dir)?;
    Ok(Some(bytes))
}

/// Reads the file without writing or syncing, for tools that run alongside the owning process.
pub fn peek(disk: &dyn Disk, dir: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    let path = dir.join(name);
    match disk.open(&path, Access::Read) {
        Ok(file) => read(&*file, &path).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Durably replaces or creates the file. Blocks on disk I/O. Calls for the same file must not
/// overlap.
///
/// # Errors
/// Returns any I/O error. The file may then have either the old or the new content, so the process
/// must stop. Only an out-of-space error may be retried.
///
/// # Panics
/// Panics if `bytes` is longer than [`MAX_BYTES`].
pub fn replace(disk: &dyn Disk, dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let length = bytes.len() as u64;
    assert!(length <= MAX_BYTES, "atomic file of {length} bytes exceeds the size limit");
    let temp_path = temp_path(dir, name);
    let file = disk.create(&temp_path)?;
    file.write_at(bytes, 0)?;
    file.sync()?;
    disk.rename(&temp_path, &dir.join(name))?;
    disk.sync_dir(dir)
}

/// The lock file of a journal's directory, held by the process that uses it.
pub fn lock_file(directory: &Path) -> PathBuf {
    directory.join(LOCK_FILE)
}

fn temp_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.new"))
}

fn read(file: &dyn File, path: &Path) -> io::Result<Vec<u8>> {
    let length = file.length()?;
    if length > MAX_BYTES {
        let reason = format!(
            "{} is {length} bytes long, which exceeds the limit of {MAX_BYTES}",
            path.display()
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    let mut bytes = vec![0; usize::try_from(length).expect("the length was checked above")];
    let read = file.read_at(&mut bytes, 0)?;
    bytes.truncate(read);
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::real::RealDisk;
    use crate::sim::{Fault, SimDisk};

    const NAME: &str = "state";
    const OLD: &[u8] = b"the old content";
    /// Longer than a sector, so that a torn write is detectable.
    const NEW: [u8; 1300] = [b'n'; 1300];
    const SEEDS: u64 = 60;

    fn test_dir() -> &'static Path {
        Path::new("journals/j")
    }

    /// A disk with the old content, or with no file.
    fn new_disk(seed: u64, has_old: bool) -> SimDisk {
        let disk = SimDisk::new(seed);
        disk.create_dir(test_dir()).unwrap();
        if has_old {
            replace(&disk, test_dir(), NAME, OLD).unwrap();
        }
        disk.sync_dir(test_dir()).unwrap();
        disk
    }

    fn reopen(disk: &SimDisk) -> Option<Vec<u8>> {
        open(disk, test_dir(), NAME).unwrap()
    }

    fn check_contract(disk: &dyn Disk, dir: &Path) {
        assert_eq!(open(disk, dir, NAME).unwrap(), None);
        assert_eq!(peek(disk, dir, NAME).unwrap(), None);
        for bytes in [OLD, &NEW, b"", OLD] {
            replace(disk, dir, NAME, bytes).unwrap();
            assert_eq!(peek(disk, dir, NAME).unwrap().as_deref(), Some(bytes));
            assert_eq!(open(disk, dir, NAME).unwrap().as_deref(), Some(bytes));
        }
        assert_eq!(disk.list(dir).unwrap(), [NAME]);
    }

    #[test]
    fn replace_round_trips_on_real_disk() {
        let dir = tempfile::tempdir().unwrap();
        check_contract(&RealDisk, dir.path());
        std::fs::create_dir(dir.path().join("other")).unwrap();
        let error = open(&RealDisk, dir.path(), "other").unwrap_err();
        assert_ne!(
            error.kind(),
            io::ErrorKind::NotFound,
            "a directory must not be reported as a missing file"
        );
    }

    #[test]
    fn replace_round_trips_on_simulated_disk() {
        check_contract(&new_disk(1, false), test_dir());
    }

    /// After any fault at any step, the file has the old or the new content, and the new content if
    /// `replace` succeeded.
    #[test]
    fn replace_is_atomic_under_faults() {
        let mut faults = 0;
        for has_old in [false, true] {
            let old = has_old.then_some(OLD);
            for fault in [Fault::IoError, Fault::Offline, Fault::Full(3)] {
                for step in 0..8 {
                    for seed in 0..SEEDS {
                        let disk = new_disk(seed, has_old);
                        disk.fail_at(disk.steps() + step, fault);
                        let result = replace(&disk, test_dir(), NAME, &NEW);
                        faults += u32::from(result.is_err());
                        if seed % 2 == 0 {
                            disk.crash();
                        } else {
                            disk.kill();
                        }
                        disk.clear_faults();
                        let found = reopen(&disk);
                        let found = found.as_deref();
                        assert!(
                            found == Some(&NEW[..]) || (found == old && result.is_err()),
                            "{fault:?} at {step}, seed {seed}: {result:?}, {found:?}"
                        );
                    }
                }
            }
        }
        assert!(faults > 500, "only {faults} replacements failed");
    }

    /// Covers the case in which the previous process died before syncing the directory.
    #[test]
    fn opened_content_survives_power_loss() {
        let mut unsynced_reads = 0;
        for step in 0..8 {
            for seed in 0..SEEDS {
                let disk = new_disk(seed, true);
                disk.fail_at(disk.steps() + step, Fault::Offline);
                let durable = replace(&disk, test_dir(), NAME, &NEW).is_ok();
                disk.kill();
                disk.clear_faults();
                let first = reopen(&disk);
                unsynced_reads += u32::from(!durable && first.as_deref() == Some(&NEW[..]));
                disk.crash();
                assert_eq!(reopen(&disk), first, "step {step}, seed {seed}");
            }
        }
        assert!(unsynced_reads > 0, "no run opened an unsynced replacement");
    }

    #[test]
    fn unreadable_file_is_not_treated_as_absent() {
        let bad_sector = new_disk(1, true);
        bad_sector.add_bad_sector(&test_dir().join(NAME), 0);
        open(&bad_sector, test_dir(), NAME).unwrap_err();
        peek(&bad_sector, test_dir(), NAME).unwrap_err();
        let offline = new_disk(1, true);
        offline.fail_at(offline.steps(), Fault::Offline);
        open(&offline, test_dir(), NAME).unwrap_err();
        let large = new_disk(1, false);
        large.create(&test_dir().join(NAME)).unwrap().write_at(&[0], MAX_BYTES).unwrap();
        let error = open(&large, test_dir(), NAME).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
