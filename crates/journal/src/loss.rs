//! Detection of missing and truncated segments, which make a journal *incomplete*.
//!
//! An incomplete journal does not open, and stays unchanged, until the caller runs [`accept`].
//! That removes the evidence, so the caller first records durably that this copy lacks data.

use std::path::Path;
use std::{fmt, io};

use serde::Serialize;

use crate::disk::salvage::SalvageReader;
use crate::disk::{Access, Disk, File};
use crate::error::OpenError;
use crate::format::{
    BLOCK_LEN, BlockError, RECORDS_OFFSET, SegmentHeader, TRAILER_SPACE, Trailer, checksum_seed,
    padded,
};
use crate::index::Slot;
use crate::recovery::replay::Directory;
use crate::scan::{read_header, read_segment};
use crate::segment_worker::{file_name, fill_with_zeros, open_segment, parse_slot};

/// A segment that was in use and has lost some or all of its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct SegmentLoss {
    /// The number in the segment's file name.
    pub segment: u32,
    pub kind: LossKind,
}

/// The way in which a segment file lost data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum LossKind {
    /// The file does not exist.
    Missing,
    /// The header is unreadable or belongs to an earlier use of the file.
    Invalid,
    /// The file is shorter than the length in its header.
    Truncated {
        /// Actual length in bytes.
        length: u64,
        /// Length according to the header.
        expected: u64,
    },
}

impl fmt::Display for SegmentLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "segment {} ", file_name(self.segment))?;
        match self.kind {
            LossKind::Missing => f.write_str("is missing"),
            LossKind::Invalid => f.write_str("has a damaged or outdated header"),
            LossKind::Truncated { length, expected } => {
                write!(f, "is truncated to {length} of {expected} bytes")
            }
        }
    }
}

/// Describes losses in one line of bounded length.
pub fn describe(losses: &[SegmentLoss]) -> String {
    const MAX_LISTED: usize = 8;
    let mut parts: Vec<String> =
        losses.iter().take(MAX_LISTED).map(SegmentLoss::to_string).collect();
    if losses.len() > MAX_LISTED {
        parts.push(format!("and {} more", losses.len() - MAX_LISTED));
    }
    parts.join(", ")
}

/// The result of [`check`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckResult {
    /// The random number that identifies the journal.
    pub uid: u64,
    /// Empty if the journal is complete.
    pub losses: Vec<SegmentLoss>,
}

/// Checks the segment headers in `dir` against the manifest, without writing anything. Returns
/// `None` if `dir` holds no journal; only the caller knows whether it should.
///
/// # Errors
/// If the journal is in use, has another format version or cannot be read.
pub fn check(disk: &dyn Disk, dir: &Path) -> Result<Option<CheckResult>, OpenError> {
    let directory = Directory { disk, dir };
    if disk.list(dir).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
        return Ok(None);
    }
    let Some(uid) = directory.check_identity(&directory.list()?)? else { return Ok(None) };
    if let Some(pid) = directory.lock_holder()? {
        return Err(OpenError::Locked { dir: dir.into(), pid });
    }
    Ok(Some(CheckResult { uid, losses: directory.find_losses()? }))
}

/// Gives up the lost records so that the journal in `dir` opens with the rest, and returns its ID.
/// Creates an empty journal if there is none. It can be repeated after a crash.
pub fn accept(disk: &dyn Disk, dir: &Path) -> Result<u64, OpenError> {
    let directory = Directory { disk, dir };
    let (_lock, uid) = directory.lock_and_init()?;
    let manifest = directory.open_manifest(Access::Write)?;
    for SegmentLoss { segment, kind } in directory.find_losses()? {
        let name = file_name(segment);
        let repair = || match kind {
            LossKind::Missing => manifest.set(segment, None),
            LossKind::Invalid => {
                disk.rename(&dir.join(&name), &dir.join(format!("{name}.damaged")))?;
                disk.sync_dir(dir)?;
                manifest.set(segment, None)
            }
            LossKind::Truncated { .. } => seal_truncated(&*open_segment(disk, dir, segment)?),
        };
        repair().map_err(directory.io_error(format!("repairing {name}")))?;
    }
    Ok(uid)
}

/// Restores the length of a truncated segment and seals it after its last intact record.
fn seal_truncated(file: &dyn File) -> io::Result<()> {
    let readable = SalvageReader::new(file);
    let header = read_header(&readable)?.map_err(|_| io::ErrorKind::InvalidData)?;
    let SegmentHeader { generation, bytes, uid, .. } = header;
    let mut records_end = RECORDS_OFFSET;
    read_segment(&readable, &header, checksum_seed(uid, generation), false, &mut |entry| {
        records_end = entry.offset + padded(entry.length as usize) as u32;
    })?;
    let trailer =
        Trailer { generation, records_end, index_bytes: 0, index_crc: 0, entries: 0, clean: false };
    let trailer_offset = bytes - TRAILER_SPACE;
    fill_with_zeros(file, file.length()?, trailer_offset)?;
    file.write_at(&trailer.encode(), trailer_offset)?;
    // The file stays short, and is repaired again after a crash, until the trailer is durable.
    file.sync()?;
    fill_with_zeros(file, trailer_offset + BLOCK_LEN as u64, bytes)?;
    file.sync()
}

impl Directory<'_> {
    /// Compares the segment files with the manifest and with the lengths in their headers.
    pub(crate) fn find_losses(&self) -> Result<Vec<SegmentLoss>, OpenError> {
        let manifest = self.open_manifest(Access::Read)?;
        let mut listed = manifest.read().map_err(self.io_error("reading the manifest"))?;
        let mut losses = Vec::new();
        for name in self.list()? {
            let Some(segment) = parse_slot(&name) else { continue };
            let read_error = self.io_error(format!("reading {name}"));
            let file = self.disk.open(&self.dir.join(&name), Access::Read).map_err(&read_error)?;
            let length = file.length().map_err(&read_error)?;
            let header = read_header(&SalvageReader::new(&*file)).map_err(&read_error)?;
            let kind = match (header, listed.remove(&segment)) {
                (Err(BlockError::UnsupportedVersion(found)), _) => {
                    return Err(self.unsupported_version(found));
                }
                (Err(BlockError::Corrupt), Some(_)) => LossKind::Invalid,
                (Ok(header), Some(listed)) if header.generation < listed => LossKind::Invalid,
                (Ok(header), _) if !header.free && length < header.bytes => {
                    LossKind::Truncated { length, expected: header.bytes }
                }
                _ => continue,
            };
            losses.push(SegmentLoss { segment, kind });
        }
        let missing = |segment: Slot| SegmentLoss { segment, kind: LossKind::Missing };
        losses.extend(listed.into_keys().map(missing));
        Ok(losses)
    }
}
