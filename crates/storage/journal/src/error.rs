//! Error types.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use thiserror::Error;

use crate::disk::tolerant::is_unreadable;
use crate::loss::{self, SegmentLoss};

/// An error from opening a journal. Nothing was changed on disk, except where noted.
#[derive(Debug, Error)]
pub enum OpenError {
    /// An option is outside its allowed range.
    #[error("{key} {value} is out of range: must be between {min} and {max}")]
    OutOfRange {
        /// The field of `Options`.
        key: &'static str,
        value: u64,
        min: u64,
        max: u64,
    },
    /// Another process has the journal open.
    #[error("journal {} is in use by process {pid}", dir.display())]
    Locked {
        dir: PathBuf,
        /// PID of the lock holder, or 0 if unknown.
        pid: u32,
    },
    /// The directory (or a file in it) cannot be written.
    #[error("journal {} cannot be written: {source}", dir.display())]
    ReadOnly { dir: PathBuf, source: io::Error },
    /// The path exists but does not contain a valid journal.
    #[error("cannot open {} as a journal: {reason}", dir.display())]
    NotAJournal { dir: PathBuf, reason: String },
    /// Synced records may be missing; see [`crate::loss`].
    #[error("journal {} is incomplete: {}", dir.display(), loss::describe(losses))]
    Incomplete { dir: PathBuf, losses: Vec<SegmentLoss> },
    /// The journal was written in another format version.
    #[error("journal {} has format version {found}; this program reads only version {supported}", dir.display())]
    UnsupportedVersion { dir: PathBuf, found: u32, supported: u32 },
    /// The file system failed.
    #[error("journal {}: I/O error while {operation}: {source}", dir.display())]
    Io {
        dir: PathBuf,
        /// The failed operation, such as "listing the directory".
        operation: String,
        source: io::Error,
    },
}

/// An error from reading a payload.
#[derive(Debug, Clone, Error)]
pub enum ReadError {
    /// No such record: never put, not yet written, or released.
    #[error("no such record")]
    Missing,
    /// The record failed validation. It stays in the journal; the caller should report and release
    /// it.
    #[error("the record is damaged on disk")]
    Corrupt,
    /// The file system failed.
    #[error("journal read failed: {0}")]
    Io(Arc<io::Error>),
    /// A replicated journal cannot supply the record now, but a copy may hold it. The caller must
    /// keep the record and retry.
    #[error("the record is waiting for repair from the other copy")]
    Unavailable,
}

impl ReadError {
    /// Whether the stored record is damaged, so that a retry is unlikely to succeed.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt) || matches!(self, Self::Io(error) if is_unreadable(error))
    }
}
