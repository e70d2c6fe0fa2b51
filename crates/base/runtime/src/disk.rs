//! File system abstraction. All I/O in the data directory goes through these traits, so that a
//! simulated disk can lose, tear and corrupt writes.

use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

pub mod preview;
pub mod real;

/// Returns the host's file system, unless this thread runs a [`preview`] or has a simulated
/// [`Env`](crate::env::Env).
pub fn current() -> Arc<dyn Disk> {
    let simulated = || crate::env::current().map(crate::env::Env::disk);
    preview::current().or_else(simulated).unwrap_or_else(|| Arc::new(real::RealDisk))
}

/// A file system. Paths are used as given.
///
/// Methods return operating system errors. Callers distinguish `StorageFull` and `QuotaExceeded`
/// (out of space; the file is unchanged), `NotFound`, `PermissionDenied` and `ReadOnlyFilesystem`.
pub trait Disk: Send + Sync + fmt::Debug {
    /// Creates a directory and its parents. Succeeds if the directory exists.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Returns the names of the files and directories in `dir`, in arbitrary order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates an empty file, replacing any existing file. The directory entry is durable after
    /// [`Disk::sync_dir`].
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    /// Opens an existing file.
    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn File>>;
    /// Renames a file or directory, replacing any file at `to`. Durable after [`Disk::sync_dir`].
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file. Durable after [`Disk::sync_dir`].
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory and its contents. Not atomic. Durable after [`Disk::sync_dir`].
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns whether `path` is a file or directory; `false` if that cannot be determined.
    fn exists(&self, path: &Path) -> bool;

    /// Syncs a file and drops it from the page cache, so that reads return only what is durable.
    ///
    /// A sync alone does not ensure that. After a failed write-back, Linux keeps the pages cached
    /// but marks them clean, so no later sync writes them, not even in another process.
    fn reload(&self, path: &Path) -> io::Result<()>;
    /// Makes the entries of `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Returns the free space available to unprivileged users.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;
    /// Returns a random number for identifying a journal or an open instance.
    fn random(&self) -> u64;
    /// Tries to acquire the lock file without blocking.
    fn lock(&self, path: &Path) -> io::Result<LockResult>;
    /// Returns the PID of the process that holds the lock file (0 if unknown), or `None` if the
    /// file is not locked.
    fn lock_holder(&self, path: &Path) -> io::Result<Option<u32>>;
}

/// How a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Read,
    /// Read and write access.
    Write,
}

/// The result of [`Disk::lock`].
#[derive(Debug)]
pub enum LockResult {
    /// The lock is held until the guard is dropped.
    Acquired(Box<dyn LockGuard>),
    /// The lock is held by the process with this PID (0 if unknown).
    Busy(u32),
}

/// Releases a file lock when dropped.
pub trait LockGuard: Send + Sync + fmt::Debug {}

/// An open file with positional I/O. Calls may run concurrently.
///
/// Methods return operating system errors. After a failed [`File::sync`], earlier writes can be
/// read, but may never become durable unless they are repeated; see [`Disk::reload`].
pub trait File: Send + Sync + fmt::Debug {
    fn length(&self) -> io::Result<u64>;
    /// Returns whether `path` refers to this file; `false` if it was deleted, moved or replaced.
    fn is_at(&self, path: &Path) -> io::Result<bool>;
    /// Reads at `offset` until the buffer is full or the file ends. Returns the number of bytes
    /// read.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes all of `bytes` at an offset, growing the file if need be.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Grows an empty file to `length` bytes that read as zeros, and reserves their space without
    /// writing them. Durable after [`File::sync`]. Returns `false` if the file system cannot
    /// reserve space, so that the caller must write the bytes.
    fn allocate(&self, length: u64) -> io::Result<bool>;
    /// Returns whether an overwrite needs free space, although it would not in a new file. Such a
    /// file must be replaced before the disk is full.
    fn is_copy_on_write(&self) -> bool;
    /// Makes all earlier writes durable (`fdatasync`).
    fn sync(&self) -> io::Result<()>;
}

/// Turns the error [`io::ErrorKind::NotFound`] into `None`, for a file or directory that may be
/// missing.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Whether the file system or a quota has no space left.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether a file could not be opened because the process or the system has no descriptor left.
/// Nothing was written, so the operation can be retried.
pub fn is_out_of_descriptors(error: &io::Error) -> bool {
    /// `ENFILE` and `EMFILE`, which have no [`io::ErrorKind`].
    const CODES: [i32; 2] = [23, 24];
    error.raw_os_error().is_some_and(|code| CODES.contains(&code))
}
