//! The segment worker: creates, frees and removes segment files, and reads records for compaction.
//! Jobs run one at a time, in submission order.
//!
//! No job writes to the current segment, so the worker runs concurrently with the writer.
//!
//! A failed write or sync is permanent, because later jobs depend on earlier jobs. For example, a
//! segment may be freed only after the segments for which it holds tombstones.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use model::id::KeyspaceId;
use parking_lot::Mutex;

use crate::disk::{Access, Disk, File, is_out_of_descriptors};
use crate::format::{
    self, PUT_PREFIX_LEN, REF_PREFIX_LEN, RecordFields, SECOND_HEADER_OFFSET, SegmentHeader,
    checksum_seed, is_intact,
};
use crate::index::{Index, Location, Slot};
use crate::manifest::Manifest;
use crate::op::{Key, RecordMeta};
use crate::scan::read_segment;
use crate::scrub::{ScrubOutcome, Scrubber};

/// Write size for zero-filling a file.
const ZERO_FILL_BYTES: usize = 1 << 20;
/// Byte limit of a [`Job::CollectLive`]. The last record may exceed the limit.
const MAX_COLLECT_BYTES: usize = 1 << 20;
/// Record limit of a [`Job::CollectLive`].
const MAX_COLLECT_RECORDS: usize = 8192;

/// A request from the writer to the segment worker.
#[derive(Debug)]
pub(crate) enum Job {
    /// Create and preallocate a free segment file.
    Prepare { slot: Slot, bytes: u64 },
    /// Durably mark a segment as free, and delete the file if `remove` is set.
    Retire { slot: Slot, file: Arc<dyn File>, header: SegmentHeader, remove: bool },
    /// Remove a free segment.
    Remove { slot: Slot },
    /// Sync a segment that was just sealed.
    Sync { file: Arc<dyn File> },
    /// Read a batch of live records from a sealed segment, for compaction.
    CollectLive { slot: Slot, file: Arc<dyn File>, header: SegmentHeader },
    /// List the keys of the dead records in a sealed segment, so that they can be released again.
    CollectDead { slot: Slot, file: Arc<dyn File>, header: SegmentHeader },
    /// Query the free space of the file system.
    CheckSpace,
    /// Run the part of the scrub that is due at `now`, on the writer's clock.
    Scrub { now: Duration },
}

/// The outcome of a [`Job`].
#[derive(Debug)]
pub(crate) enum JobResult {
    Prepared {
        slot: Slot,
        bytes: u64,
        file: Arc<dyn File>,
    },
    /// The disk is full or file descriptors are exhausted. The job can be retried.
    PrepareFailed {
        slot: Slot,
    },
    Retired {
        slot: Slot,
        removed: bool,
    },
    Removed {
        slot: Slot,
    },
    Synced,
    Scrubbed(ScrubOutcome),
    LiveCollected(LiveRecords),
    DeadCollected(DeadRecords),
    /// An I/O error occurred while collecting records from the segment.
    Unreadable {
        slot: Slot,
    },
    FreeSpace {
        free: u64,
    },
    /// A permanent failure.
    Failed(io::Error),
}

/// Live records to relocate from a segment.
#[derive(Debug, Default)]
pub(crate) struct LiveRecords {
    pub(crate) slot: Slot,
    pub(crate) relocations: Vec<Relocation>,
    /// The concatenated payloads of `relocations`.
    pub(crate) payloads: Vec<u8>,
    /// The number of records found corrupt.
    pub(crate) corrupt: u64,
    /// Records were skipped because their latest metadata update is not written yet.
    pub(crate) has_deferred: bool,
}

/// A unit of compaction: a payload with the records that use it, or a metadata update.
#[derive(Debug)]
pub(crate) struct Relocation {
    pub(crate) records: Vec<LiveRecord>,
    pub(crate) kind: RelocationKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RelocationKind {
    /// A range of [`LiveRecords::payloads`], used by one put or shared by several refs.
    Payload { start: usize, end: usize, shared: bool, lost: bool },
    /// A metadata update whose put is in another segment.
    MetaUpdate,
}

#[derive(Debug, Clone)]
pub(crate) struct LiveRecord {
    pub(crate) key: Key,
    pub(crate) meta: RecordMeta,
    /// The location at collection time. The record is relocated only if this is still current.
    pub(crate) location: Location,
    /// Location of the update merged into `meta`, if any. Must also still be current.
    pub(crate) meta_update: Location,
}

/// The keys of the dead records in a segment.
#[derive(Debug)]
pub(crate) struct DeadRecords {
    pub(crate) slot: Slot,
    /// Ascending, inclusive sequence number ranges per keyspace.
    pub(crate) dead: BTreeMap<KeyspaceId, Vec<(u64, u64)>>,
    /// Keys of records that have been relocated.
    pub(crate) moved: Vec<Key>,
    /// The current generation when the scan started.
    pub(crate) start_generation: u64,
}

/// The name of a segment's file.
pub(crate) fn file_name(slot: Slot) -> String {
    format!("{slot:08}.seg")
}

/// The inverse of [`file_name`].
pub(crate) fn parse_slot(name: &str) -> Option<Slot> {
    let digits = name.strip_suffix(".seg")?;
    let slot = digits.parse().ok().filter(|&slot| slot > 0 && slot <= crate::index::MAX_SLOT)?;
    (file_name(slot) == name).then_some(slot)
}

pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Zeroes the byte range `from..to` without syncing.
pub(crate) fn fill_with_zeros(file: &dyn File, from: u64, to: u64) -> io::Result<()> {
    let zeros = vec![0; ZERO_FILL_BYTES];
    let mut offset = from;
    while offset < to {
        let length = zeros.len().min(usize::try_from(to - offset).unwrap_or(usize::MAX));
        file.write_at(&zeros[..length], offset)?;
        offset += length as u64;
    }
    Ok(())
}

/// Writes both copies of a segment's header. Not synced.
pub(crate) fn write_header(file: &dyn File, header: &SegmentHeader) -> io::Result<()> {
    let block = header.encode();
    let mut copies = [0; SECOND_HEADER_OFFSET as usize + format::BLOCK_LEN];
    copies[..format::BLOCK_LEN].copy_from_slice(&block);
    copies[SECOND_HEADER_OFFSET as usize..].copy_from_slice(&block);
    file.write_at(&copies, 0)
}

/// Executes [`Job`]s for the writer.
#[derive(Debug)]
pub(crate) struct SegmentWorker {
    /// Once set, all further jobs fail.
    pub(crate) failed: bool,
    pub(crate) scrubber: Scrubber,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    pub(crate) uid: u64,
    pub(crate) manifest: Manifest,
    /// Free space that must remain after creating a segment.
    pub(crate) min_free_bytes: u64,
    pub(crate) index: Arc<Mutex<Index>>,
}

impl SegmentWorker {
    pub(crate) fn run(&mut self, job: Job) -> JobResult {
        if self.failed {
            let reason = "journal segment worker stopped after an earlier failure";
            return JobResult::Failed(io::Error::other(reason));
        }
        self.try_run(job).unwrap_or_else(|error| {
            self.failed = true;
            JobResult::Failed(error)
        })
    }

    fn try_run(&mut self, job: Job) -> io::Result<JobResult> {
        match job {
            Job::Prepare { slot, bytes } => self.prepare(slot, bytes),
            Job::Retire { slot, file, header, remove } => {
                self.manifest.set(slot, None)?;
                write_header(&*file, &SegmentHeader { free: true, ..header })?;
                file.sync()?;
                if remove {
                    self.remove(slot)?;
                }
                Ok(JobResult::Retired { slot, removed: remove })
            }
            Job::Remove { slot } => {
                self.remove(slot)?;
                Ok(JobResult::Removed { slot })
            }
            Job::Sync { file } => {
                file.sync()?;
                Ok(JobResult::Synced)
            }
            // Read errors are not fatal: they may be transient, and durability does not depend on
            // these jobs.
            Job::CollectLive { slot, file, header } => Ok(self
                .collect_live(slot, &*file, &header)
                .unwrap_or(JobResult::Unreadable { slot })),
            Job::CollectDead { slot, file, header } => Ok(self
                .collect_dead(slot, &*file, &header)
                .unwrap_or(JobResult::Unreadable { slot })),
            Job::Scrub { now } => self.scrub(now).map(JobResult::Scrubbed),
            Job::CheckSpace => Ok(JobResult::FreeSpace { free: self.disk.free_bytes(&self.dir)? }),
        }
    }

    fn path(&self, slot: Slot) -> PathBuf {
        self.dir.join(file_name(slot))
    }

    fn remove(&self, slot: Slot) -> io::Result<()> {
        match self.disk.remove(&self.path(slot)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    fn prepare(&self, slot: Slot, bytes: u64) -> io::Result<JobResult> {
        let free_bytes = self.disk.free_bytes(&self.dir)?;
        // Failing early leaves more of the current segment to the puts that are under way.
        if free_bytes < self.min_free_bytes.saturating_add(bytes) {
            return Ok(JobResult::PrepareFailed { slot });
        }
        let temp_path = self.dir.join(format!("{slot:08}.new"));
        // A rename can also fail on a full disk.
        let rename = |file| self.disk.rename(&temp_path, &self.path(slot)).map(|()| file);
        let reserved = self.manifest.reserve(slot);
        match reserved.and_then(|()| self.create_segment(&temp_path, bytes)).and_then(rename) {
            Ok(file) => match self.disk.sync_dir(&self.dir) {
                Err(error) if is_out_of_descriptors(&error) => {
                    self.disk.remove(&self.path(slot))?;
                    Ok(JobResult::PrepareFailed { slot })
                }
                synced => synced.map(|()| JobResult::Prepared { slot, bytes, file }),
            },
            Err(error) if is_disk_full(&error) || is_out_of_descriptors(&error) => {
                // Free the space used by the partial file.
                match self.disk.remove(&temp_path) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                    _ => Ok(JobResult::PrepareFailed { slot }),
                }
            }
            Err(error) => Err(error),
        }
    }

    fn create_segment(&self, temp_path: &Path, bytes: u64) -> io::Result<Arc<dyn File>> {
        let file = self.disk.create(temp_path)?;
        fill_with_zeros(&*file, 0, bytes)?;
        write_header(&*file, &SegmentHeader { free: true, generation: 0, bytes, uid: self.uid })?;
        file.sync()?;
        Ok(file)
    }

    fn collect_live(
        &self,
        slot: Slot,
        file: &dyn File,
        header: &SegmentHeader,
    ) -> io::Result<JobResult> {
        let seed = checksum_seed(self.uid, header.generation);
        let mut pending: Vec<PendingRead> = Vec::new();
        let mut bodies: BTreeMap<u32, usize> = BTreeMap::new();
        let mut bytes = 0;
        let mut records = 0;
        let mut has_deferred = false;
        read_segment(file, header, seed, false, &mut |entry| {
            // The lock is taken per record so that the writer never waits for the disk here.
            let index = self.index.lock();
            // A shared body moves with all of its refs, so refs are exempt from the budget.
            let has_budget = bytes < MAX_COLLECT_BYTES && records < MAX_COLLECT_RECORDS;
            let mut add_read = |records, kind, lost| {
                let (offset, length) = (entry.offset, entry.length);
                pending.push(PendingRead { records, offset, length, kind, lost });
            };
            match entry.fields {
                RecordFields::Put { key, meta, lost, .. } if has_budget => {
                    let location = index.location(key);
                    if location.is_at(slot, entry.offset) && !location.is_shared() {
                        let Some(record) = live_record(&index, key, meta, location) else {
                            has_deferred = true;
                            return;
                        };
                        bytes += entry.length as usize;
                        records += 1;
                        add_read(vec![record], ReadKind::Put { meta_len: meta.len() }, lost);
                    }
                }
                RecordFields::Body { .. } if has_budget => {
                    add_read(Vec::new(), ReadKind::Body, false);
                    bodies.insert(entry.offset, pending.len() - 1);
                }
                RecordFields::Ref { key, meta, body_offset, lost, .. } => {
                    let Some(&read_index) = bodies.get(&body_offset) else { return };
                    let body = &mut pending[read_index];
                    body.lost |= lost;
                    let location = index.location(key);
                    if location.is_at(slot, body_offset) && location.is_shared() {
                        let Some(record) = live_record(&index, key, meta, location) else {
                            has_deferred = true;
                            return;
                        };
                        if body.records.is_empty() {
                            bytes += body.length as usize;
                        }
                        // A ref that was written twice counts once.
                        if body.records.iter().all(|other| other.key != key) {
                            body.records.push(record);
                        }
                        bytes += REF_PREFIX_LEN;
                        records += 1;
                    }
                }
                RecordFields::MetaUpdate { key, meta } if has_budget => {
                    let meta_update = index.meta_update_location(key);
                    let location = index.location(key);
                    // If the put is in this segment too, the update is merged into its copy.
                    if meta_update.is_at(slot, entry.offset) && location.slot() != slot {
                        records += 1;
                        let meta = RecordMeta::new(meta);
                        let record = LiveRecord { key, meta, location, meta_update };
                        add_read(vec![record], ReadKind::MetaUpdate, false);
                    }
                }
                _ => {}
            }
        })?;
        // Merge in the latest metadata updates, which may be in any segment.
        let index = self.index.lock();
        let mut meta_updates = Vec::new();
        for read in pending.iter_mut().filter(|read| read.kind != ReadKind::MetaUpdate) {
            for record in read.records.iter_mut().filter(|record| !record.meta_update.is_none()) {
                let segment = &index.segments[record.meta_update.slot() as usize];
                meta_updates.push((record, segment.seed, segment.file.clone()));
            }
        }
        drop(index);
        for (record, seed, file) in meta_updates {
            let file = file.expect("a segment with a live metadata update has a file");
            if let Some(meta) = read_meta_update(&*file, record.meta_update.offset(), seed)? {
                record.meta = meta;
            }
        }
        let mut collected = LiveRecords { slot, has_deferred, ..LiveRecords::default() };
        for pending in pending {
            if !pending.records.is_empty() {
                pending.read(file, seed, &mut collected)?;
            }
        }
        Ok(JobResult::LiveCollected(collected))
    }

    fn collect_dead(
        &self,
        slot: Slot,
        file: &dyn File,
        header: &SegmentHeader,
    ) -> io::Result<JobResult> {
        let start_generation = {
            let index = self.index.lock();
            index.segments.iter().map(|segment| segment.generation).max().unwrap_or(0)
        };
        let mut dead: BTreeMap<KeyspaceId, Vec<(u64, u64)>> = BTreeMap::new();
        let mut moved = Vec::new();
        let seed = checksum_seed(self.uid, header.generation);
        read_segment(file, header, seed, false, &mut |entry| {
            let ((keyspace, seq), offset) = match entry.fields {
                RecordFields::Put { key, .. } => (key, entry.offset),
                RecordFields::Ref { key, body_offset, .. } => (key, body_offset),
                _ => return,
            };
            let location = self.index.lock().location((keyspace, seq));
            if location.is_none() {
                let ranges = dead.entry(keyspace).or_default();
                match ranges.last_mut() {
                    Some((_, last)) if *last + 1 == seq.0 => *last = seq.0,
                    _ => ranges.push((seq.0, seq.0)),
                }
            } else if !location.is_at(slot, offset) {
                moved.push((keyspace, seq));
            }
        })?;
        Ok(JobResult::DeadCollected(DeadRecords { slot, dead, moved, start_generation }))
    }
}

/// Returns `None` if the record's latest metadata update is not written yet. A later job collects
/// the record.
fn live_record(index: &Index, key: Key, meta: &[u8], location: Location) -> Option<LiveRecord> {
    let meta_update = index.meta_update_location(key);
    let is_readable = meta_update.is_none() || index.is_written(meta_update);
    is_readable.then(|| LiveRecord { key, meta: RecordMeta::new(meta), location, meta_update })
}

/// Reads the metadata update at `offset`. Returns `None` if the record is corrupt.
pub(crate) fn read_meta_update(
    file: &dyn File,
    offset: u32,
    seed: u32,
) -> io::Result<Option<RecordMeta>> {
    let mut bytes = [0; PUT_PREFIX_LEN + RecordMeta::MAX_LEN];
    let read = file.read_at(&mut bytes, offset.into())?;
    let Some(prefix) = format::RecordPrefix::decode(&bytes[..read]) else { return Ok(None) };
    let Some(record) = bytes[..read].get(..prefix.length as usize) else { return Ok(None) };
    if !is_intact(seed, record) {
        return Ok(None);
    }
    match format::Entry::decode(offset, &prefix, record).map(|entry| entry.fields) {
        Some(RecordFields::MetaUpdate { meta, .. }) => Ok(Some(RecordMeta::new(meta))),
        _ => Ok(None),
    }
}

/// A live record selected for relocation whose payload has not been read yet.
struct PendingRead {
    records: Vec<LiveRecord>,
    offset: u32,
    length: u32,
    kind: ReadKind,
    lost: bool,
}

#[derive(PartialEq)]
enum ReadKind {
    Put { meta_len: usize },
    Body,
    MetaUpdate,
}

impl PendingRead {
    fn read(self, file: &dyn File, seed: u32, collected: &mut LiveRecords) -> io::Result<()> {
        let payload_start = match self.kind {
            ReadKind::Put { meta_len } => PUT_PREFIX_LEN + meta_len,
            ReadKind::Body => format::PREFIX_LEN,
            ReadKind::MetaUpdate => {
                let kind = RelocationKind::MetaUpdate;
                collected.relocations.push(Relocation { records: self.records, kind });
                return Ok(());
            }
        };
        let mut record = vec![0; self.length as usize];
        let read = file.read_at(&mut record, self.offset.into())?;
        let intact = read == record.len() && is_intact(seed, &record);
        if !intact && !self.lost {
            collected.corrupt += 1;
        }
        let lost = self.lost || !intact;
        let start = collected.payloads.len();
        if !lost {
            collected.payloads.extend_from_slice(&record[payload_start..]);
        }
        let (end, shared) = (collected.payloads.len(), self.kind == ReadKind::Body);
        let kind = RelocationKind::Payload { start, end, shared, lost };
        collected.relocations.push(Relocation { records: self.records, kind });
        Ok(())
    }
}

/// Opens an existing segment file for reading and writing.
pub(crate) fn open_segment(disk: &dyn Disk, dir: &Path, slot: Slot) -> io::Result<Arc<dyn File>> {
    disk.open(&dir.join(file_name(slot)), Access::Write)
}
