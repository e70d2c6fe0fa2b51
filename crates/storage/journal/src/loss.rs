//! Detection of damage that hides synced records from recovery and makes a journal *incomplete*.
//!
//! An incomplete journal does not open, and stays unchanged, until the caller runs [`accept`].
//! That removes the evidence, so the caller first records durably that this copy lacks data.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fmt, io};

use serde::Serialize;

use crate::disk::tolerant::TolerantReader;
use crate::disk::{Access, Disk, File};
use crate::error::OpenError;
use crate::format::{
    BLOCK_LEN, BlockError, RECORDS_OFFSET, SegmentHeader, TRAILER_SPACE, Trailer, checksum_seed,
    padded,
};
use crate::index::Slot;
use crate::manifest::ManifestEntry;
use crate::position::{self, JournalPosition, Position};
use crate::recovery::IDENTITY_FILE;
use crate::recovery::replay::Directory;
use crate::scan::{read_header, read_segment, read_trailer};
use crate::segment_worker::{file_name, fill_with_zeros, open_segment, parse_slot};

/// A segment that was in use and has lost some or all of its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct SegmentLoss {
    /// The number in the segment's file name, or 0 if the segment is unknown.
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
    /// Synced records are corrupt, and the segment has no summary that identifies them.
    Corrupt,
    /// The manifest is lost, so segments may be missing unnoticed.
    Manifest,
    /// The journal ends before the position in its position file.
    Rollback,
}

impl fmt::Display for SegmentLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = file_name(self.segment);
        match self.kind {
            LossKind::Missing => write!(f, "segment {name} is missing"),
            LossKind::Invalid => write!(f, "segment {name} has a damaged or outdated header"),
            LossKind::Truncated { length, expected } => {
                write!(f, "segment {name} is truncated to {length} of {expected} bytes")
            }
            LossKind::Corrupt => write!(f, "segment {name} has corrupt records"),
            LossKind::Manifest => {
                write!(f, "the list of segments in {IDENTITY_FILE} is missing or damaged")
            }
            LossKind::Rollback => f.write_str("it was replaced by an earlier copy"),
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
    /// Identifies the journal, and its last readable write.
    pub end: JournalPosition,
    /// Empty if the journal is complete.
    pub losses: Vec<SegmentLoss>,
}

/// Checks the segments in `dir` against the manifest and the
/// [position file](crate::options::Options::position_file), without writing anything. Returns `None`
/// if `dir` holds no journal; only the caller knows whether it should.
///
/// # Errors
/// If the journal is in use, has another format version or cannot be read.
pub fn check(
    disk: &dyn Disk,
    dir: &Path,
    position_file: Option<&Path>,
) -> Result<Option<CheckResult>, OpenError> {
    let directory = Directory { disk, dir };
    if disk.list(dir).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
        return Ok(None);
    }
    let Some(uid) = directory.check_identity(&directory.list()?)? else { return Ok(None) };
    if let Some(pid) = directory.lock_holder()? {
        return Err(OpenError::Locked { dir: dir.into(), pid });
    }
    let (mut losses, position) = directory.find_losses()?;
    if losses.is_empty() {
        losses = directory.find_rollback(position_file, uid, position)?;
    }
    Ok(Some(CheckResult { end: JournalPosition { uid, position }, losses }))
}

/// Gives up the lost records so that the journal in `dir` opens with the rest, and returns its ID.
/// Creates an empty journal if there is none. It can be repeated after a crash.
pub fn accept(disk: &dyn Disk, dir: &Path, position_file: Option<&Path>) -> Result<u64, OpenError> {
    let directory = Directory { disk, dir };
    let (_lock, uid) = directory.lock_and_init()?;
    if let Err(OpenError::Incomplete { .. }) = directory.open_manifest(Access::Read) {
        directory.create_identity(uid).map_err(directory.io_error("rebuilding the manifest"))?;
    }
    let manifest = directory.open_manifest(Access::Write)?;
    for SegmentLoss { segment, kind } in directory.check_files()?.losses {
        let name = file_name(segment);
        let repair = || match kind {
            LossKind::Missing => manifest.set(segment, None),
            LossKind::Invalid => {
                disk.rename(&dir.join(&name), &dir.join(format!("{name}.damaged")))?;
                disk.sync_dir(dir)?;
                manifest.set(segment, None)
            }
            LossKind::Truncated { .. } => seal_truncated(&*open_segment(disk, dir, segment)?),
            LossKind::Corrupt | LossKind::Manifest | LossKind::Rollback => Ok(()),
        };
        repair().map_err(directory.io_error(format!("repairing {name}")))?;
    }
    let (corrupt, position) = directory.find_corrupt(&directory.check_files()?)?;
    for (segment, entry) in corrupt {
        manifest.set(segment, Some(entry)).map_err(directory.io_error("updating the manifest"))?;
    }
    // Later segments get higher generations, so the lost data cannot pass for newer data.
    if let Some(recorded) = directory.recorded_position(position_file, uid)?
        && recorded > position
    {
        manifest
            .set_freed(recorded.generation)
            .map_err(directory.io_error("updating the manifest"))?;
    }
    Ok(uid)
}

/// Seals the last segment after its last intact record. Recovery would otherwise discard the intact
/// records that follow damage in the last write. Must be followed by [`accept`].
pub fn seal_last_segment(disk: &dyn Disk, dir: &Path) -> Result<(), OpenError> {
    if check(disk, dir, None)?.is_none_or(|checked| checked.losses.is_empty()) {
        return Ok(());
    }
    let directory = Directory { disk, dir };
    directory.reload().map_err(directory.io_error("syncing the files"))?;
    let present = directory.check_files()?.present;
    let Some((slot, header, _)) = present.iter().max_by_key(|(_, header, _)| header.generation)
    else {
        return Ok(());
    };
    let seal = || -> io::Result<()> {
        let file = open_segment(disk, dir, *slot)?;
        if read_trailer(&TolerantReader::new(&*file), header)?.is_none() {
            seal_truncated(&*file)?;
        }
        Ok(())
    };
    seal().map_err(directory.io_error("sealing the last segment"))
}

/// Restores the length of a truncated segment and seals it after its last intact record.
fn seal_truncated(file: &dyn File) -> io::Result<()> {
    let readable = TolerantReader::new(file);
    let header = read_header(&readable)?.map_err(|_| io::ErrorKind::InvalidData)?;
    let SegmentHeader { generation, bytes, uid, .. } = header;
    let mut records_end = RECORDS_OFFSET;
    let seed = checksum_seed(uid, generation);
    let (scanned, _) = read_segment(&readable, &header, seed, false, &mut |entry| {
        records_end = entry.offset + padded(entry.length as usize) as u32;
    })?;
    let records_end = if scanned.summarized { scanned.records_end } else { records_end };
    let trailer = Trailer::new(generation, records_end);
    let trailer_offset = bytes - TRAILER_SPACE;
    fill_with_zeros(file, file.length()?, trailer_offset)?;
    file.write_at(&trailer.encode(), trailer_offset)?;
    // The file stays short, and is repaired again after a crash, until the trailer is durable.
    file.sync()?;
    fill_with_zeros(file, trailer_offset + BLOCK_LEN as u64, bytes)?;
    file.sync()
}

/// The result of [`Directory::check_files`].
pub(crate) struct CheckedFiles {
    pub(crate) losses: Vec<SegmentLoss>,
    /// The other segments in use.
    present: Vec<(Slot, SegmentHeader, Option<ManifestEntry>)>,
    /// See [`Manifest::freed`](crate::manifest::Manifest::freed).
    freed: Position,
}

impl Directory<'_> {
    /// Finds the losses that the directory itself shows, and the journal's position. Reads as much
    /// as a replay does.
    pub(crate) fn find_losses(&self) -> Result<(Vec<SegmentLoss>, Position), OpenError> {
        let mut files = self.check_files()?;
        let (corrupt, position) = self.find_corrupt(&files)?;
        for (segment, _) in corrupt {
            files.losses.push(SegmentLoss { segment, kind: LossKind::Corrupt });
        }
        Ok((files.losses, position))
    }

    /// Returns a loss if the position file is ahead of the journal, which ends at `position`.
    pub(crate) fn find_rollback(
        &self,
        position_file: Option<&Path>,
        uid: u64,
        position: Position,
    ) -> Result<Vec<SegmentLoss>, OpenError> {
        let is_behind = self.recorded_position(position_file, uid)? > Some(position);
        Ok(Vec::from_iter(
            is_behind.then_some(SegmentLoss { segment: 0, kind: LossKind::Rollback }),
        ))
    }

    fn recorded_position(
        &self,
        file: Option<&Path>,
        uid: u64,
    ) -> Result<Option<Position>, OpenError> {
        let recorded = file.map_or(Ok(None), |file| position::read(self.disk, file, uid));
        recorded.map_err(self.io_error("reading the position file"))
    }

    /// Returns the segments that have lost records, each with the entry that accepts the loss, and
    /// the journal's position.
    fn find_corrupt(
        &self,
        files: &CheckedFiles,
    ) -> Result<(Vec<(Slot, ManifestEntry)>, Position), OpenError> {
        let last = files.present.iter().map(|(_, header, _)| header.generation).max();
        let (mut corrupt, mut position) = (Vec::new(), files.freed);
        for (slot, header, listed) in &files.present {
            let (name, generation) = (file_name(*slot), header.generation);
            let (seed, is_last) = (checksum_seed(header.uid, generation), last == Some(generation));
            let scan = self.disk.open(&self.dir.join(&name), Access::Read).and_then(|file| {
                read_segment(&TolerantReader::new(&*file), header, seed, is_last, &mut |_| {})
            });
            let (scan, _) = scan.map_err(self.io_error(format!("reading {name}")))?;
            let entry = ManifestEntry::scanned(generation, &scan);
            position = position.max(entry.position_if_listed(listed.as_ref()));
            if entry.has_new_loss(listed.as_ref()) {
                corrupt.push((*slot, entry));
            }
        }
        Ok((corrupt, position))
    }

    /// Compares the segment files with the manifest and with the lengths in their headers.
    pub(crate) fn check_files(&self) -> Result<CheckedFiles, OpenError> {
        let (mut listed, freed, mut losses) = match self.open_manifest(Access::Read) {
            Ok(manifest) => (manifest.entries(), manifest.freed(), Vec::new()),
            Err(OpenError::Incomplete { losses, .. }) => {
                (BTreeMap::new(), Position::default(), losses)
            }
            Err(error) => return Err(error),
        };
        let mut present = Vec::new();
        for name in self.list()? {
            let Some(segment) = parse_slot(&name) else { continue };
            let read_error = self.io_error(format!("reading {name}"));
            let file = self.disk.open(&self.dir.join(&name), Access::Read).map_err(&read_error)?;
            let length = file.length().map_err(&read_error)?;
            let header = read_header(&TolerantReader::new(&*file)).map_err(&read_error)?;
            let kind = match (header, listed.remove(&segment)) {
                (Err(BlockError::UnsupportedVersion(found)), _) => {
                    return Err(self.unsupported_version(found));
                }
                (Err(BlockError::Corrupt), Some(_)) => LossKind::Invalid,
                (Ok(header), Some(listed)) if header.generation < listed.generation => {
                    LossKind::Invalid
                }
                (Ok(header), _) if !header.free && length < header.bytes => {
                    LossKind::Truncated { length, expected: header.bytes }
                }
                (Ok(header), listed) if !header.free => {
                    present.push((segment, header, listed));
                    continue;
                }
                _ => continue,
            };
            losses.push(SegmentLoss { segment, kind });
        }
        let missing = |segment: Slot| SegmentLoss { segment, kind: LossKind::Missing };
        losses.extend(listed.into_keys().map(missing));
        Ok(CheckedFiles { losses, present, freed })
    }
}
