//! [`Disk`] implementation based on `std::fs`.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{
    Advice, FallocateFlags, IFlags, fadvise, fallocate, ioctl_getflags, ioctl_setflags,
};
use rustix::io::Errno;

use crate::disk::{Access, Disk, File, LockGuard, LockResult, if_exists};

/// The host file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

#[derive(Debug)]
struct RealFile(fs::File);

/// An flock, released when the file is closed.
#[derive(Debug)]
struct RealLock {
    _file: fs::File,
}

impl LockGuard for RealLock {}

impl Disk for RealDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        Ok(names)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let mut options = fs::OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        let file = RealFile(options.open(path)?);
        if file.is_copy_on_write() {
            // Only an empty file accepts the attribute, and only without inherited compression.
            // Where it is refused, the file is still usable until the disk is full.
            let set = |flags| ioctl_setflags(&file.0, flags);
            let _refused = set(IFlags::empty()).and_then(|()| set(IFlags::NOCOW));
        }
        Ok(Arc::new(file))
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn File>> {
        let mut options = fs::OpenOptions::new();
        options.read(true).write(access == Access::Write);
        Ok(Arc::new(RealFile(options.open(path)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir_all(dir)
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn reload(&self, path: &Path) -> io::Result<()> {
        let file = fs::File::open(path)?;
        // Dirty pages would stay in the cache.
        file.sync_data()?;
        Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        // The parent of a single-component relative path is the empty path.
        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        fs::File::open(dir)?.sync_all()
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(dir)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn random(&self) -> u64 {
        // The keys of the standard hasher come from the operating system.
        std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), std::process::id())
    }

    fn lock(&self, path: &Path) -> io::Result<LockResult> {
        let mut options = fs::OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        let mut file = options.open(path)?;
        match file.try_lock() {
            Ok(()) => {
                // The PID is informational, and writing it can fail on a full disk.
                let _written =
                    file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
                Ok(LockResult::Acquired(Box::new(RealLock { _file: file })))
            }
            Err(fs::TryLockError::WouldBlock) => Ok(LockResult::Busy(read_pid(&mut file))),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }

    fn lock_holder(&self, path: &Path) -> io::Result<Option<u32>> {
        let Some(mut file) = if_exists(fs::File::open(path))? else { return Ok(None) };
        match file.try_lock_shared() {
            Ok(()) => Ok(None),
            Err(fs::TryLockError::WouldBlock) => Ok(Some(read_pid(&mut file))),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }
}

fn read_pid(file: &mut fs::File) -> u32 {
    let mut text = String::new();
    match file.read_to_string(&mut text) {
        Ok(_) => text.trim().parse().unwrap_or(0),
        Err(_) => 0,
    }
}

impl File for RealFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        let identity = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        match fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            found => Ok(identity(found?) == identity(self.0.metadata()?)),
        }
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.0.read_at(&mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn allocate(&self, length: u64) -> io::Result<bool> {
        match fallocate(&self.0, FallocateFlags::empty(), 0, length) {
            // Some file systems report success for a sparse file. A block is 512 bytes.
            Ok(()) => Ok(self.0.metadata()?.blocks() >= length / 512),
            Err(error @ (Errno::NOSPC | Errno::DQUOT | Errno::IO)) => Err(error.into()),
            Err(_) => Ok(false),
        }
    }

    fn is_copy_on_write(&self) -> bool {
        const BTRFS_SUPER_MAGIC: rustix::fs::FsWord = 0x9123_683e;
        rustix::fs::fstatfs(&self.0).is_ok_and(|stat| stat.f_type == BTRFS_SUPER_MAGIC)
            && ioctl_getflags(&self.0).is_ok_and(|flags| !flags.contains(IFlags::NOCOW))
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}
