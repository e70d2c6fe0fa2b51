//! The manifest: a table in the `JOURNAL` file that lists the segments in use.
//!
//! A segment is listed after its header is durable and before its first record is written. It is
//! unlisted before its header is marked free. A crash can therefore leave a segment in use that is
//! not listed, but never a listed segment that is not in use. Entries are overwritten in place, so
//! that segments can be reused on a full disk.
//!
//! After each sync, the writer stores the synced length in the segment's entry, without syncing it.
//! That length is a lower bound which distinguishes a damaged last write from a torn one.
//!
//! No segment has slot 0. Its entry keeps the highest generation that was freed, so that the
//! journal's [position](crate::position) never decreases.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::disk::tolerant::TolerantReader;
use crate::disk::{Access, Disk, File, if_exists};
use crate::format::{Identity, checksum, u32_at};
use crate::index::{MAX_SLOT, Slot};
use crate::position::Position;
use crate::recovery::IDENTITY_FILE;
use crate::scan::ScanResult;

/// The table grows in pages. It starts in the second one, so the journal ID in the first page is
/// never rewritten.
const PAGE_BYTES: usize = 4096;
/// Size of an entry. It divides the sector size, so an entry is never torn.
const ENTRY_LEN: usize = 16;
/// The bits of a length, which is a multiple of eight, and so also the greatest length.
const LENGTH_MASK: u32 = !7;
/// Size of a new `JOURNAL` file.
pub(crate) const INITIAL_BYTES: u64 = 2 * PAGE_BYTES as u64;

/// A segment in use. The default stands for an entry with a wrong checksum.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ManifestEntry {
    /// Starts at 1.
    pub(crate) generation: u64,
    /// The synced length of the segment, less any accepted corruption. A multiple of eight.
    intact_bytes: u32,
    /// The owner has accepted the loss of corrupt records in this segment.
    has_accepted_loss: bool,
}

impl ManifestEntry {
    pub(crate) fn synced(generation: u64, intact_bytes: u32) -> Self {
        Self { generation, intact_bytes, has_accepted_loss: false }
    }

    pub(crate) fn position(self) -> Position {
        Position { generation: self.generation, bytes: self.intact_bytes }
    }

    /// The position that this scanned segment proves. A segment that the manifest does not list
    /// proves none, because the manifest and other segments may be from an earlier copy.
    pub(crate) fn position_if_listed(self, listed: Option<&Self>) -> Position {
        // An entry with a wrong checksum may be that of any generation.
        let is_listed =
            listed.is_some_and(|listed| [self.generation, 0].contains(&listed.generation));
        if is_listed { self.position() } else { Position::default() }
    }

    /// Describes a durable segment as a scan found it.
    pub(crate) fn scanned(generation: u64, scan: &ScanResult) -> Self {
        let corrupt = scan.corruptions.iter().filter(|found| found.offset < scan.records_end);
        let corrupt_bytes = corrupt.fold(0, |sum, found| found.bytes.saturating_add(sum));
        let intact_bytes = scan.records_end.saturating_sub(corrupt_bytes) & LENGTH_MASK;
        Self { generation, intact_bytes, has_accepted_loss: !scan.corruptions.is_empty() }
    }

    /// Whether this scanned segment lacks synced records whose loss has not been accepted.
    pub(crate) fn has_new_loss(self, listed: Option<&Self>) -> bool {
        let listed = listed.filter(|listed| listed.generation == self.generation);
        let listed = listed.copied().unwrap_or_default();
        self.intact_bytes < listed.intact_bytes
            || self.has_accepted_loss && !listed.has_accepted_loss
    }
}

/// A handle to the table. The writer and the segment worker never update the same slot
/// concurrently.
#[derive(Debug, Clone)]
pub(crate) struct Manifest(Arc<Mutex<ManifestFile>>);

#[derive(Debug)]
struct ManifestFile {
    file: Arc<dyn File>,
    /// The expected contents of the file.
    image: Vec<u8>,
    is_dirty: bool,
    /// Whether the last sync failed. Held during a sync, because only one of two concurrent syncs
    /// would get the error.
    has_sync_failed: Arc<Mutex<bool>>,
}

impl Manifest {
    /// Returns `None` if the file is missing, truncated, unreadable or without a valid journal ID.
    pub(crate) fn open(disk: &dyn Disk, dir: &Path, access: Access) -> io::Result<Option<Self>> {
        let Some(file) = if_exists(disk.open(&dir.join(IDENTITY_FILE), access))? else {
            return Ok(None);
        };
        let mut image = vec![0; file.length()?.min(offset(MAX_SLOT + 1) as u64) as usize];
        let reader = TolerantReader::new(&*file);
        let is_intact = reader.read_at(&mut image, 0)? as u64 >= INITIAL_BYTES
            && reader.unreadable_ranges().is_empty()
            && Identity::decode(&image).is_ok();
        let manifest =
            ManifestFile { file, image, is_dirty: false, has_sync_failed: Arc::default() };
        Ok(is_intact.then(|| Self(Arc::new(Mutex::new(manifest)))))
    }

    pub(crate) fn entries(&self) -> BTreeMap<Slot, ManifestEntry> {
        let manifest = self.0.lock();
        let slots = (1..).zip(manifest.image[offset(1)..].as_chunks::<ENTRY_LEN>().0);
        let listed = slots.filter(|(_, bytes)| **bytes != [0; ENTRY_LEN]);
        listed.map(|(slot, bytes)| (slot, decode(bytes))).collect()
    }

    /// The end of the latest segment that was freed, or whose loss was accepted.
    pub(crate) fn freed(&self) -> Position {
        decode(&self.0.lock().image[offset(0)..offset(1)]).position()
    }

    /// Durably records that the segment of `generation` is no longer needed.
    pub(crate) fn set_freed(&self, generation: u64) -> io::Result<()> {
        if generation > self.freed().generation {
            self.set(0, Some(ManifestEntry::synced(generation, LENGTH_MASK)))?;
        }
        Ok(())
    }

    /// Allocates disk space for the entry of `slot`.
    pub(crate) fn reserve(&self, slot: Slot) -> io::Result<()> {
        let (length, needed) = (self.0.lock().image.len(), offset(slot + 1));
        if length < needed {
            self.write_at(&vec![0; needed.next_multiple_of(PAGE_BYTES) - length], length)?;
            self.sync()?;
        }
        Ok(())
    }

    /// Lists or unlists `slot`, without syncing.
    pub(crate) fn write(&self, slot: Slot, entry: Option<ManifestEntry>) -> io::Result<()> {
        self.write_at(&entry.map_or([0; ENTRY_LEN], encode), offset(slot))
    }

    /// Durably lists or unlists `slot`.
    pub(crate) fn set(&self, slot: Slot, entry: Option<ManifestEntry>) -> io::Result<()> {
        self.write(slot, entry)?;
        self.sync()
    }

    /// Durably lists exactly the segments `in_use`, whose headers and records must be durable.
    pub(crate) fn reconcile(&self, in_use: &BTreeMap<Slot, ManifestEntry>) -> io::Result<()> {
        let listed = self.entries();
        for slot in listed.keys().chain(in_use.keys()) {
            if listed.get(slot) != in_use.get(slot) {
                self.write(*slot, in_use.get(slot).copied())?;
            }
        }
        self.sync_if_dirty()
    }

    /// Syncs pending updates, and writes the file again if it was damaged, deleted or replaced.
    /// Returns whether it was. Also replaces a file that could not be updated on a full disk.
    pub(crate) fn scrub(&self, disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
        self.sync_if_dirty()?;
        let mut manifest = self.0.lock();
        let mut is_intact = false;
        if let Some(found) = Self::open(disk, dir, Access::Read)? {
            let found = found.0.lock();
            is_intact = found.image.starts_with(&manifest.image)
                && manifest.file.is_at(&dir.join(IDENTITY_FILE))?;
            if is_intact && !manifest.file.is_copy_on_write() {
                return Ok(false);
            }
            if Identity::decode(&found.image) != Identity::decode(&manifest.image) {
                return Err(io::Error::other("the directory now holds another journal"));
            }
        }
        let temp_path = dir.join(format!("{IDENTITY_FILE}.new"));
        let file = disk.create(&temp_path)?;
        file.write_at(&manifest.image, 0)?;
        file.sync()?;
        disk.rename(&temp_path, &dir.join(IDENTITY_FILE))?;
        manifest.file = file;
        disk.sync_dir(dir).map(|()| !is_intact)
    }

    fn write_at(&self, bytes: &[u8], offset: usize) -> io::Result<()> {
        let mut manifest = self.0.lock();
        manifest.file.write_at(bytes, offset as u64)?;
        let end = offset + bytes.len();
        if manifest.image.len() < end {
            manifest.image.resize(end, 0);
        }
        manifest.image[offset..end].copy_from_slice(bytes);
        manifest.is_dirty = true;
        Ok(())
    }

    pub(crate) fn sync_if_dirty(&self) -> io::Result<()> {
        let is_dirty = self.0.lock().is_dirty;
        if is_dirty { self.sync() } else { Ok(()) }
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        let has_failed = Arc::clone(&self.0.lock().has_sync_failed);
        let mut has_failed = has_failed.lock();
        let mut manifest = self.0.lock();
        if *has_failed {
            // This sync would skip the pages that the last one has failed to write.
            manifest.file.write_at(&manifest.image[PAGE_BYTES..], PAGE_BYTES as u64)?;
        }
        manifest.is_dirty = false;
        let file = Arc::clone(&manifest.file);
        drop(manifest);
        let result = file.sync();
        *has_failed = result.is_err();
        result
    }
}

fn offset(slot: Slot) -> usize {
    PAGE_BYTES + slot as usize * ENTRY_LEN
}

fn encode(entry: ManifestEntry) -> [u8; ENTRY_LEN] {
    let generation = entry.generation.to_le_bytes();
    let length = entry.intact_bytes | u32::from(entry.has_accepted_loss);
    let mut bytes = [0; ENTRY_LEN];
    bytes[..8].copy_from_slice(&generation);
    bytes[8..12].copy_from_slice(&checksum(length, &generation).to_le_bytes());
    bytes[12..].copy_from_slice(&length.to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> ManifestEntry {
    let generation = u64::from_le_bytes(*bytes.first_chunk().expect("16 bytes"));
    let length = u32_at(bytes, 12);
    let entry = ManifestEntry {
        generation,
        intact_bytes: length & LENGTH_MASK,
        has_accepted_loss: length & 1 != 0,
    };
    if bytes == encode(entry) { entry } else { ManifestEntry::default() }
}
