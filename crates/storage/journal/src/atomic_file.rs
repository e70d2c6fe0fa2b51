//! Atomic replacement of small files.
//!
//! ```text
//!  replace:  write NAME.new ─► sync file ─► rename to NAME ─► sync directory ─► return
//!  open:     remove NAME.new ─► reload NAME ─► sync directory ─► read NAME ─► return
//! ```
//!
//! A full disk has no space for `NAME.new`. A file of at most one sector whose length stays the
//! same is then overwritten in place, which is atomic because disks write whole sectors.
//!
//! If the last sync fails or its process dies first, the next process sees the new content, but a
//! power loss can still revert it. That process may already have acted on the content or reported
//! it to peers, so [`open`] returns only durable content.
//!
//! The caller interprets and validates the bytes. Only a missing file yields `None`; every other
//! problem is an error.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disk::{Access, Disk, File, if_exists, is_disk_full};
use crate::recovery::LOCK_FILE;

/// Maximum file size. State files take tens of bytes, and the declarations of ten thousand queues
/// take a few MiB.
pub const MAX_BYTES: u64 = 64 << 20;

/// The unit of atomic writes. A file of at most this size can be replaced on a full disk.
const SECTOR_BYTES: u64 = 512;

/// Reads the file at startup, makes its content durable and cleans up after an interrupted
/// [`replace`]. Blocks on disk I/O.
///
/// # Errors
/// Returns any I/O error. The state of the file is then unknown, and it must not be treated as
/// absent.
pub fn open(disk: &dyn Disk, dir: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    if if_exists(disk.remove(&temp_path(dir, name)))?.is_some() {
        disk.sync_dir(dir)?;
    }
    if if_exists(disk.reload(&dir.join(name)))?.is_some() {
        disk.sync_dir(dir)?;
    }
    peek(disk, dir, name)
}

/// Reads the file without writing or syncing, for tools that run alongside the owning process.
pub fn peek(disk: &dyn Disk, dir: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    let path = dir.join(name);
    let Some(file) = if_exists(disk.open(&path, Access::Read))? else { return Ok(None) };
    read(&*file, &path).map(Some)
}

/// Durably replaces or creates the file. Blocks on disk I/O. Calls for the same file must not
/// overlap. Needs no disk space if the file keeps its length of at most 512 bytes.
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
    let (path, temp_path) = (dir.join(name), temp_path(dir, name));
    let write = |file: Arc<dyn File>| file.write_at(bytes, 0).and_then(|()| file.sync());
    match disk.create(&temp_path).and_then(write).and_then(|()| disk.rename(&temp_path, &path)) {
        Err(error) if is_disk_full(&error) && length <= SECTOR_BYTES => {
            let has_same_length = |file: &Arc<dyn File>| file.length().ok() == Some(length);
            write(disk.open(&path, Access::Write).ok().filter(has_same_length).ok_or(error)?)?;
        }
        renamed => renamed?,
    }
    // An overwritten file needs this too, if an earlier call failed after its rename.
    disk.sync_dir(dir)
}

/// Like [`replace`], but needs no disk space for a file of any size that keeps its length.
///
/// A power loss can then tear the file. The caller must detect that with a checksum, and fall back
/// to `mirror`, a second copy in the same directory.
pub fn replace_mirrored(
    disk: &dyn Disk,
    dir: &Path,
    name: &str,
    mirror: &str,
    bytes: &[u8],
) -> io::Result<()> {
    let error = match replace(disk, dir, name, bytes) {
        Err(error) if is_disk_full(&error) => error,
        result => return result,
    };
    let open = |name: &str| disk.open(&dir.join(name), Access::Write).ok();
    let file = open(name).filter(|file| file.length().ok() == Some(bytes.len() as u64));
    let (file, copy) = file.zip(open(mirror)).ok_or(error)?;
    // An earlier process may have failed to sync the mirror, which the caller has since read.
    copy.write_at(&read(&*copy, &dir.join(mirror))?, 0)?;
    copy.sync()?;
    disk.sync_dir(dir)?;
    file.write_at(bytes, 0)?;
    file.sync()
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
    fn one_sector_is_replaced_atomically_and_durably_on_a_full_disk() {
        let (old, new) = ([b'o'; 512], [b'n'; 512]);
        // The last step is past the end of the call, which must then succeed.
        for step in 0..6 {
            for seed in 0..SEEDS {
                let disk = new_disk(seed, false);
                replace(&disk, test_dir(), NAME, &old).unwrap();
                disk.set_capacity(disk.used_bytes());
                disk.fail_at(disk.steps() + step, Fault::Offline);
                let result = replace(&disk, test_dir(), NAME, &new);
                assert!(result.is_ok() || disk.is_offline(), "step {step}: {result:?}");
                disk.crash();
                let found = reopen(&disk).unwrap();
                assert!(
                    found == new || (found == old && result.is_err()),
                    "step {step}, seed {seed}"
                );
            }
        }
    }

    #[test]
    fn overwrite_whose_sync_failed_is_opened_only_if_it_is_durable() {
        for seed in 0..SEEDS {
            let disk = new_disk(seed, true);
            disk.set_capacity(disk.used_bytes());
            disk.fail_at(disk.steps(), Fault::FailedSync);
            replace(&disk, test_dir(), NAME, &NEW[..OLD.len()]).unwrap_err();
            disk.kill();
            let first = reopen(&disk);
            disk.crash();
            assert_eq!(reopen(&disk), first, "seed {seed}");
        }
    }

    #[test]
    fn content_that_could_be_torn_is_not_overwritten_on_a_full_disk() {
        for (old_length, new_length) in [(513, 513), (20, 19), (20, 21)] {
            let (disk, old) = (new_disk(1, false), vec![b'o'; old_length]);
            replace(&disk, test_dir(), NAME, &old).unwrap();
            disk.set_capacity(disk.used_bytes());
            let error = replace(&disk, test_dir(), NAME, &NEW[..new_length]).unwrap_err();
            assert_eq!((error.kind(), reopen(&disk)), (io::ErrorKind::StorageFull, Some(old)));
        }
    }

    #[test]
    fn one_of_two_mirrored_files_survives_a_power_loss_on_a_full_disk() {
        const MIRROR: &str = "mirror";
        let (old, next) = ([b'o'; NEW.len()], [b'x'; NEW.len()]);
        let (mut torn, mut completed) = (0, 0);
        for step in 0..10 {
            for seed in 0..SEEDS {
                let disk = new_disk(seed, false);
                replace(&disk, test_dir(), NAME, &NEW).unwrap();
                replace(&disk, test_dir(), MIRROR, &old).unwrap();
                disk.set_capacity(disk.used_bytes());
                // The previous process died before it synced the mirror, or because that failed.
                let mirror = disk.open(&test_dir().join(MIRROR), Access::Write).unwrap();
                mirror.write_at(&NEW, 0).unwrap();
                if seed % 2 == 0 {
                    disk.fail_at(disk.steps(), Fault::FailedSync);
                    mirror.sync().unwrap_err();
                }
                disk.fail_at(disk.steps() + step, Fault::Offline);
                let result = replace_mirrored(&disk, test_dir(), NAME, MIRROR, &next);
                assert!(result.is_ok() || disk.is_offline(), "step {step}: {result:?}");
                disk.crash();
                disk.clear_faults();
                let found = reopen(&disk).unwrap();
                assert!(found == next || result.is_err(), "step {step}, seed {seed}");
                completed += u32::from(result.is_ok());
                if found != next && found != NEW {
                    torn += 1;
                    assert_eq!(peek(&disk, test_dir(), MIRROR).unwrap().unwrap(), NEW);
                }
            }
        }
        assert!(torn > 0 && completed > 0, "{torn} torn, {completed} completed");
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
