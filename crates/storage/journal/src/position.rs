//! The position file, which records outside a journal's directory how far the journal was synced.
//!
//! An earlier copy of the directory is complete in itself, so only this file reveals it. The writer
//! overwrites the file after each sync, without syncing it, so its content is a lower bound. A file
//! that is missing or damaged, or belongs to another journal, says nothing.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use model::position::{JournalPosition, Position};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::disk::tolerant::TolerantReader;
use crate::disk::{Access, Disk, File, if_exists, is_disk_full, is_out_of_descriptors};
use crate::format::{u32_at, u64_at};

/// The journal ID, the generation, the length and a CRC-32 of these, all little-endian.
const FILE_LEN: usize = 24;

/// The positions of the journals that were synced last, oldest first, each with the number of its
/// sync. The numbers are shared by all journals, and start at 1.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Syncs(Vec<(u64, JournalPosition)>);

impl Syncs {
    /// Older entries are dropped, because deleted and replaced journals would accumulate.
    pub const MAX_JOURNALS: usize = 32;

    /// Returns the number of the last sync, or 0.
    pub fn last(&self) -> u64 {
        self.0.last().map_or(0, |(number, _)| *number)
    }

    pub fn positions(&self) -> impl Iterator<Item = &JournalPosition> {
        self.0.iter().map(|(_, position)| position)
    }

    /// Adds the syncs of `other` that follow the last one.
    pub fn merge(&mut self, other: &Self) {
        for &(number, position) in &other.0 {
            if number > self.last() {
                self.push(number, position);
            }
        }
    }

    fn push(&mut self, number: u64, position: JournalPosition) {
        self.0.retain(|(_, known)| known.uid != position.uid);
        if self.0.len() >= Self::MAX_JOURNALS {
            self.0.remove(0);
        }
        self.0.push((number, position));
    }
}

/// Follows the syncs of several journals. It is updated before their listeners are called. Clones
/// share their state.
#[derive(Debug, Clone, Default)]
pub struct SyncTracker(Arc<Mutex<Syncs>>);

impl SyncTracker {
    /// Returns the journals that were synced after sync `number`.
    pub fn after(&self, number: u64) -> Syncs {
        Syncs(self.0.lock().0.iter().copied().filter(|(sync, _)| *sync > number).collect())
    }

    /// Records that a journal is durable up to `position`.
    pub fn on_sync(&self, position: JournalPosition) {
        let mut syncs = self.0.lock();
        let number = syncs.last() + 1;
        syncs.push(number, position);
    }
}

/// Durably sets the position file `path` beyond `end`, which makes the closed journal that ends
/// there [incomplete](crate::loss).
///
/// # Errors
/// If the file cannot be written.
pub fn mark_incomplete(disk: &dyn Disk, path: &Path, end: JournalPosition) -> io::Result<()> {
    let beyond = Position { generation: end.position.generation + 1, bytes: 0 };
    store(disk, path, end.uid, beyond).map(drop)
}

/// The position file of one journal. The writer updates it, and the scrub restores it.
#[derive(Debug)]
pub(crate) struct PositionFile {
    path: PathBuf,
    uid: u64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// `None` while the file cannot be written.
    file: Option<Arc<dyn File>>,
    position: Position,
}

impl PositionFile {
    /// Opens or creates the file, and durably stores `position` in it.
    pub(crate) fn open(
        disk: &dyn Disk,
        path: &Path,
        uid: u64,
        position: Position,
    ) -> io::Result<Self> {
        let file = match store(disk, path, uid, position) {
            // A journal must open on a full disk, so that its consumers can free space.
            Err(error) if is_disk_full(&error) => {
                warn_unwritten(path, &error);
                None
            }
            stored => Some(stored?),
        };
        Ok(Self { path: path.into(), uid, state: Mutex::new(State { file, position }) })
    }

    /// Stores `position`, up to which the journal must be durable.
    pub(crate) fn write(&self, position: Position) -> io::Result<()> {
        let mut state = self.state.lock();
        state.position = position;
        match state.file.as_ref().map(|file| file.write_at(&encode(self.uid, position), 0)) {
            // On btrfs, even an overwrite of so small a file needs space.
            Some(Err(error)) if is_disk_full(&error) => {
                warn_unwritten(&self.path, &error);
                state.file = None;
                Ok(())
            }
            written => written.unwrap_or(Ok(())),
        }
    }

    /// Writes the file again if it was damaged, deleted or replaced, and returns whether it was. A
    /// failure does not endanger the journal, and is retried by the next call.
    pub(crate) fn scrub(&self, disk: &dyn Disk) -> bool {
        let mut state = self.state.lock();
        let position = state.position;
        match read(disk, &self.path, self.uid) {
            Ok(found) if found == Some(position) && state.file.is_some() => return false,
            Err(error) if is_out_of_descriptors(&error) => return false,
            _ => {}
        }
        // The writer must not wait for the repair, or extend a truncated file on a full disk.
        let was_open = state.file.take().is_some();
        drop(state);
        let repair = store(disk, &self.path, self.uid, position).and_then(|file| {
            let mut state = self.state.lock();
            file.write_at(&encode(self.uid, state.position), 0)?;
            state.file = Some(file);
            Ok(())
        });
        if let Some(error) = repair.err().filter(|_| was_open) {
            warn_unwritten(&self.path, &error);
        }
        was_open
    }
}

fn warn_unwritten(path: &Path, error: &io::Error) {
    tracing::warn!(
        file = %path.display(), %error,
        "failed to write the position file, without which an earlier copy of the journal goes \
         unnoticed; the next scrub or start will retry"
    );
}

fn store(disk: &dyn Disk, path: &Path, uid: u64, position: Position) -> io::Result<Arc<dyn File>> {
    let file = match read(disk, path, uid)? {
        Some(_) => disk.open(path, Access::Write)?,
        // A partial write to an unreadable block would fail.
        None => create(disk, path)?,
    };
    file.write_at(&encode(uid, position), 0)?;
    file.sync()?;
    Ok(file)
}

fn create(disk: &dyn Disk, path: &Path) -> io::Result<Arc<dyn File>> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    disk.create_dir(dir)?;
    let file = disk.create(path)?;
    dir.ancestors().take(2).try_for_each(|dir| disk.sync_dir(dir))?;
    Ok(file)
}

/// Returns the position that the file `path` records for the journal `uid`.
pub(crate) fn read(disk: &dyn Disk, path: &Path, uid: u64) -> io::Result<Option<Position>> {
    let Some(file) = if_exists(disk.open(path, Access::Read))? else { return Ok(None) };
    let mut bytes = [0; FILE_LEN];
    TolerantReader::new(&*file).read_at(&mut bytes, 0)?;
    let position = Position { generation: u64_at(&bytes, 8), bytes: u32_at(&bytes, 16) };
    Ok((bytes == encode(uid, position)).then_some(position))
}

fn encode(uid: u64, position: Position) -> [u8; FILE_LEN] {
    let mut bytes = [0; FILE_LEN];
    bytes[..8].copy_from_slice(&uid.to_le_bytes());
    bytes[8..16].copy_from_slice(&position.generation.to_le_bytes());
    bytes[16..20].copy_from_slice(&position.bytes.to_le_bytes());
    let checksum = crc32fast::hash(&bytes[..20]);
    bytes[20..].copy_from_slice(&checksum.to_le_bytes());
    bytes
}
