//! Detection of missing and truncated segments.
//!
//! An incomplete journal does not open, and stays unchanged, until its owner calls [`accept`].
//! That removes the evidence, so the owner first records durably that this copy lacks data.

use crate::disk::salvaged::Salvaged;
use crate::disk::{Access, Disk, File};
use crate::error::OpenError;
use crate::format::{
    BLOCK, BadBlock, RECORDS_AT, SegmentHeader, TRAILER_SPACE, Trailer, padded, seed,
};
use crate::index::Slot;
use crate::keeper::{file_name, fill_with_zeros, open_segment, slot_of};
use crate::recovery::LOCK_FILE;
use crate::recovery::replay::At;
use crate::scan::{read_header, read_segment};
use serde::Serialize;
use std::path::Path;
use std::{fmt, io};

/// A segment that was in use and has lost some or all of its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Loss {
    /// The number in the segment's file name.
    pub segment: u32,
    /// What is wrong with the file.
    pub kind: LossKind,
}

/// What is wrong with a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum LossKind {
    /// It does not exist.
    Missing,
    /// Its header is unreadable, or belongs to an earlier use of the file.
    Invalid,
    /// It is shorter than its header says.
    Truncated {
        /// Its length in bytes.
        length: u64,
        /// The length in its header.
        expected: u64,
    },
}

impl fmt::Display for Loss {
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
pub fn describe(losses: &[Loss]) -> String {
    const NAMED: usize = 8;
    let mut parts: Vec<String> = losses.iter().take(NAMED).map(Loss::to_string).collect();
    if losses.len() > NAMED {
        parts.push(format!("and {} more", losses.len() - NAMED));
    }
    parts.join(", ")
}

/// The result of [`check`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checked {
    /// The random number that identifies the journal.
    pub uid: u64,
    /// Empty if the journal is complete.
    pub losses: Vec<Loss>,
}

/// Checks the segment headers in `dir` against the manifest, without writing anything. Returns
/// `None` if `dir` holds no journal; only the owner knows whether it should.
///
/// # Errors
/// If the journal is in use, has another format version or cannot be read.
pub fn check(disk: &dyn Disk, dir: &Path) -> Result<Option<Checked>, OpenError> {
    let at = At { disk, dir };
    if disk.list(dir).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
        return Ok(None);
    }
    let Some(uid) = at.identity_among(&at.list()?)? else { return Ok(None) };
    if let Some(pid) = disk.holder(&dir.join(LOCK_FILE)).map_err(|error| at.io("locking", error))? {
        return Err(OpenError::Locked { dir: dir.into(), pid });
    }
    Ok(Some(Checked { uid, losses: at.losses()? }))
}

/// Gives up the lost records so that the journal in `dir` opens with the rest, and returns its uid.
/// Creates an empty journal if there is none. It can be repeated after a crash.
///
/// # Errors
/// As for opening the journal.
pub fn accept(disk: &dyn Disk, dir: &Path) -> Result<u64, OpenError> {
    let at = At { disk, dir };
    let (_lock, uid) = at.enter()?;
    let manifest = at.manifest(Access::Write)?;
    for Loss { segment, kind } in at.losses()? {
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
        repair().map_err(|error| at.io(format!("repairing {name}"), error))?;
    }
    Ok(uid)
}

/// Restores the length of a truncated segment and seals it after its last intact record.
fn seal_truncated(file: &dyn File) -> io::Result<()> {
    let readable = Salvaged::new(file);
    let header = read_header(&readable)?.map_err(|_| io::ErrorKind::InvalidData)?;
    let SegmentHeader { generation, bytes, uid, .. } = header;
    let mut records_end = RECORDS_AT;
    read_segment(&readable, &header, seed(uid, generation), false, &mut |entry| {
        records_end = entry.offset + padded(entry.length as usize) as u32;
    })?;
    let trailer =
        Trailer { generation, records_end, index_bytes: 0, index_crc: 0, entries: 0, clean: false };
    let trailer_at = bytes - TRAILER_SPACE;
    fill_with_zeros(file, file.length()?, trailer_at)?;
    file.write_at(&trailer.encode(), trailer_at)?;
    // The file stays short, and is repaired again after a crash, until the trailer is durable.
    file.sync()?;
    fill_with_zeros(file, trailer_at + BLOCK as u64, bytes)?;
    file.sync()
}

impl At<'_> {
    /// Compares the segment files with the manifest and with the lengths in their headers.
    pub(crate) fn losses(&self) -> Result<Vec<Loss>, OpenError> {
        let manifest = self.manifest(Access::Read)?;
        let mut listed = manifest.read().map_err(|error| self.io("reading the manifest", error))?;
        let mut losses = Vec::new();
        for name in self.list()? {
            let Some(segment) = slot_of(&name) else { continue };
            let reading = |error| self.io(format!("reading {name}"), error);
            let file = self.disk.open(&self.dir.join(&name), Access::Read).map_err(reading)?;
            let length = file.length().map_err(reading)?;
            let header = read_header(&Salvaged::new(&*file)).map_err(reading)?;
            let kind = match (header, listed.remove(&segment)) {
                (Err(BadBlock::Version(found)), _) => return Err(self.other_version(found)),
                (Err(BadBlock::Damaged), Some(_)) => LossKind::Invalid,
                (Ok(header), Some(listed)) if header.generation < listed => LossKind::Invalid,
                (Ok(header), _) if !header.free && length < header.bytes => {
                    LossKind::Truncated { length, expected: header.bytes }
                }
                _ => continue,
            };
            losses.push(Loss { segment, kind });
        }
        let missing = |segment: Slot| Loss { segment, kind: LossKind::Missing };
        losses.extend(listed.into_keys().map(missing));
        Ok(losses)
    }
}
