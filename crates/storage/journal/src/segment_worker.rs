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

use crate::disk::{Access, Disk, File, if_exists, is_disk_full, is_out_of_descriptors};
use crate::error::ReadError;
use crate::format::{self, REF_PREFIX_LEN, SECOND_HEADER_OFFSET, SegmentHeader, is_intact};
use crate::index::{Index, Slot};
use crate::manifest::Manifest;
use crate::op::{Key, RecordMeta};
use crate::options::Options;
use crate::position::PositionFile;
use crate::read::ReadStats;
use crate::scrub::{ScrubOutcome, Scrubber};
use crate::summary::{Bitmap, Layer, PageId, Row};
use crate::table::{self, Table};

/// Write size for zero-filling a file. Larger writes make the kernel cache the file in large pages,
/// which slow down every later write and sync of a small record.
const ZERO_FILL_BYTES: usize = 64 << 10;
/// The length of the zeros that begin a new segment, and that the writer keeps ahead of its records.
pub(crate) const FILL_AHEAD_BYTES: u64 = 256 << 10;
/// A new segment is synced in steps of this size, because the writer's syncs wait behind each.
const PREPARE_STEP_BYTES: usize = 1 << 20;
/// A [`Job::Measure`] starts no further segment after this many records.
const MAX_MEASURED_RECORDS: u64 = 200_000;
/// The work for any segment, and for reading one table, as a number of records.
const WORK_PER_SEGMENT: u64 = 2000;
const WORK_PER_TABLE: u64 = 32;
/// Byte limit of a [`Job::CollectLive`]. The last record may exceed the limit.
const MAX_COLLECT_BYTES: usize = 1 << 20;
/// Record limit of a [`Job::CollectLive`].
const MAX_COLLECT_RECORDS: usize = 8192;

/// A request from the writer to the segment worker.
#[derive(Debug)]
pub(crate) enum Job {
    /// Create and preallocate a free segment file.
    Prepare { slot: Slot, bytes: u64 },
    /// Durably mark a segment as free, and delete the file if `remove` is set or it cannot be reused.
    Retire { slot: Slot, file: Arc<dyn File>, header: SegmentHeader, remove: bool },
    /// Remove a free segment.
    Remove { slot: Slot },
    /// Sync a segment that was just sealed.
    Sync { file: Arc<dyn File> },
    /// Read a batch of live records from a sealed segment, for compaction.
    CollectLive { slot: Slot },
    /// List the keys of the dead records in a sealed segment, so that they can be released again.
    CollectDead { slot: Slot },
    /// Measure the live bytes of some segments for which they are an estimate.
    Measure,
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
    Measured,
    Scrubbed(ScrubOutcome),
    LiveCollected(LiveRecords),
    DeadCollected(DeadRecords),
    /// An I/O error occurred while collecting records from the segment.
    Unreadable {
        slot: Slot,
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
}

/// A unit of compaction: a payload with the records that use it, or a metadata update.
#[derive(Debug)]
pub(crate) struct Relocation {
    pub(crate) records: Vec<LiveRecord>,
    pub(crate) kind: RelocationKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RelocationKind {
    /// A range of [`LiveRecords::payloads`], used by one put or shared by several refs. It
    /// starts with the descriptions of its `parts`.
    Payload { start: usize, end: usize, parts: usize, shared: bool, lost: bool },
    /// A metadata update whose put is in another segment.
    MetaUpdate,
}

#[derive(Debug, Clone)]
pub(crate) struct LiveRecord {
    pub(crate) key: Key,
    pub(crate) meta: RecordMeta,
    pub(crate) layer: Layer,
    /// The sealed segment with the metadata update that `meta` reflects, if any.
    pub(crate) update: Option<Slot>,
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
    pub(crate) last_measured: Slot,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    pub(crate) uid: u64,
    pub(crate) manifest: Manifest,
    pub(crate) position_file: Option<Arc<PositionFile>>,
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
                self.manifest.set_freed(header.generation)?;
                self.manifest.set(slot, None)?;
                // Marking such a file as free would need space, which a full disk lacks.
                let is_copy_on_write = file.is_copy_on_write();
                if !is_copy_on_write {
                    write_header(&*file, &SegmentHeader { free: true, ..header })?;
                    file.sync()?;
                }
                // A copy that has replaced the file is unmarked too, and neither may reappear.
                let is_unmarked = is_copy_on_write || self.is_unlinked(slot, &*file);
                let removed = remove || is_unmarked;
                if removed {
                    self.remove(slot)?;
                }
                match is_unmarked.then(|| self.disk.sync_dir(&self.dir)) {
                    Some(Err(error)) if !is_out_of_descriptors(&error) => Err(error),
                    _ => Ok(JobResult::Retired { slot, removed }),
                }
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
            Job::CollectLive { slot } => {
                Ok(self.collect_live(slot).unwrap_or(JobResult::Unreadable { slot }))
            }
            Job::CollectDead { slot } => {
                Ok(self.collect_dead(slot).unwrap_or(JobResult::Unreadable { slot }))
            }
            Job::Measure => {
                drop(self.measure());
                Ok(JobResult::Measured)
            }
            Job::Scrub { now } => self.scrub(now).map(JobResult::Scrubbed),
        }
    }

    /// Whether the segment's open file is known to have been deleted or replaced.
    pub(crate) fn is_unlinked(&self, slot: Slot, file: &dyn File) -> bool {
        matches!(file.is_at(&self.path(slot)), Ok(false))
    }

    fn path(&self, slot: Slot) -> PathBuf {
        self.dir.join(file_name(slot))
    }

    fn remove(&self, slot: Slot) -> io::Result<()> {
        if_exists(self.disk.remove(&self.path(slot))).map(drop)
    }

    fn prepare(&self, slot: Slot, bytes: u64) -> io::Result<JobResult> {
        let free_bytes = self.disk.free_bytes(&self.dir)?;
        // Failing early leaves more of the current segment to the puts that are under way.
        if free_bytes < bytes {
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
                if_exists(self.disk.remove(&temp_path)).map(|_| JobResult::PrepareFailed { slot })
            }
            Err(error) => Err(error),
        }
    }

    fn create_segment(&self, temp_path: &Path, bytes: u64) -> io::Result<Arc<dyn File>> {
        let file = self.disk.create(temp_path)?;
        let filled = if file.allocate(bytes)? { bytes.min(FILL_AHEAD_BYTES) } else { bytes };
        for from in (0..filled).step_by(PREPARE_STEP_BYTES) {
            if from > 0 {
                file.sync()?;
            }
            fill_with_zeros(&*file, from, filled.min(from + PREPARE_STEP_BYTES as u64))?;
        }
        write_header(&*file, &SegmentHeader { free: true, generation: 0, bytes, uid: self.uid })?;
        file.sync()?;
        Ok(file)
    }

    /// Measures segments in turn, so that none waits for others that change all the time.
    fn measure(&mut self) -> io::Result<()> {
        let mut stale: Vec<(Slot, u64)> = (0..)
            .zip(&self.index.lock().segments)
            .filter(|(_, segment)| segment.usage.is_estimate)
            .map(|(slot, segment)| (slot, segment.live_records))
            .collect();
        stale.sort_by_key(|(slot, _)| *slot <= self.last_measured);
        let mut work = 0;
        for (slot, records) in stale {
            if work >= MAX_MEASURED_RECORDS {
                break;
            }
            let tables = self.index.lock().segments[slot as usize].pages().len() as u64;
            work += WORK_PER_SEGMENT + tables * WORK_PER_TABLE + records;
            self.last_measured = slot;
            table::measure_live(&self.index, slot, |_, _| {})?;
        }
        Ok(())
    }

    fn collect_live(&self, slot: Slot) -> io::Result<JobResult> {
        // By layer and offset, so that the records are read in the order of the file.
        let mut pending: BTreeMap<(Layer, u32), (Row, Vec<LiveRecord>)> = BTreeMap::new();
        let (mut bytes, mut records) = (0, 0);
        table::measure_live(&self.index, slot, |page, row| {
            let (key, layer) = ((page.keyspace, row.seq), page.layer);
            // A shared body moves with all of its refs, so they are exempt from the budget.
            let is_new = !(row.is_shared && pending.contains_key(&(layer, row.offset)));
            if is_new && (bytes >= MAX_COLLECT_BYTES || records >= MAX_COLLECT_RECORDS) {
                return;
            }
            // If the put is in this segment too, the update is merged into its copy.
            let is_merged = || self.index.lock().slot_of(key, Layer::Records) == Some(slot);
            if layer == Layer::Updates && is_merged() {
                return;
            }
            bytes += if is_new { row.record_len() } else { REF_PREFIX_LEN };
            records += 1;
            let update = (layer == Layer::Updates).then_some(slot);
            let (_, users) = pending.entry((layer, row.offset)).or_insert((row, Vec::new()));
            users.push(LiveRecord { key, meta: row.meta, layer, update });
        })?;
        self.merge_updates(pending.values_mut().flat_map(|(_, records)| records))?;
        let (file, seed) = {
            let segment = &self.index.lock().segments[slot as usize];
            (segment.file.clone().ok_or(io::ErrorKind::NotFound)?, segment.seed)
        };
        let mut collected = LiveRecords { slot, ..LiveRecords::default() };
        for ((layer, _), (row, records)) in pending {
            let kind = match layer {
                Layer::Records => collected.read_payload(&*file, seed, &row)?,
                Layer::Updates => RelocationKind::MetaUpdate,
            };
            collected.relocations.push(Relocation { records, kind });
        }
        Ok(JobResult::LiveCollected(collected))
    }

    /// Applies the metadata updates in sealed segments. The writer applies later ones.
    fn merge_updates<'a>(
        &self,
        records: impl Iterator<Item = &'a mut LiveRecord>,
    ) -> io::Result<()> {
        let mut pages: BTreeMap<PageId, Vec<&mut LiveRecord>> = BTreeMap::new();
        for record in records.filter(|record| record.layer == Layer::Records) {
            pages.entry(PageId::of(record.key, Layer::Updates)).or_default().push(record);
        }
        for (page, mut records) in pages {
            let index = self.index.lock();
            let mut tables = Table::of_page(&index, page, Bitmap::ALL);
            tables.retain(|table| index.segments[table.slot as usize].is_sealed());
            drop(index);
            for table in tables {
                let rows = table.read(&self.index, &mut ReadStats::default())?.unwrap_or_default();
                for record in
                    records.iter_mut().filter(|it| table.wanted.contains(it.key.1.0 as u8))
                {
                    record.update = Some(table.slot);
                    match rows.get(record.key.1) {
                        Ok(update) => record.meta = update.meta,
                        Err(ReadError::Corrupt) => {}
                        Err(error) => return Err(io::Error::other(error)),
                    }
                }
            }
        }
        Ok(())
    }

    fn collect_dead(&self, slot: Slot) -> io::Result<JobResult> {
        let (start_generation, pages) = {
            let index = self.index.lock();
            let generations = index.segments.iter().map(|segment| segment.generation);
            (generations.max().unwrap_or(0), index.segments[slot as usize].pages())
        };
        let mut dead: BTreeMap<KeyspaceId, Vec<(u64, u64)>> = BTreeMap::new();
        let mut moved = Vec::new();
        for page in pages.into_iter().filter(|page| page.layer == Layer::Records) {
            let table = Table::new(&self.index.lock(), page, slot, Bitmap::ALL);
            let rows = table.read(&self.index, &mut ReadStats::default())?.unwrap_or_default();
            // A dead record that is overlooked would return with the next restart.
            if rows.is_partial {
                return Ok(JobResult::Unreadable { slot });
            }
            let index = self.index.lock();
            for Row { seq, .. } in rows.found {
                match index.slot_of((page.keyspace, seq), Layer::Records) {
                    Some(other) => moved.extend((other != slot).then_some((page.keyspace, seq))),
                    None => match dead.entry(page.keyspace).or_default() {
                        ranges if ranges.last().is_some_and(|(_, last)| last + 1 == seq.0) => {
                            ranges.last_mut().expect("it is not empty").1 = seq.0;
                        }
                        ranges => ranges.push((seq.0, seq.0)),
                    },
                }
            }
        }
        Ok(JobResult::DeadCollected(DeadRecords { slot, dead, moved, start_generation }))
    }
}

impl LiveRecords {
    /// Appends the parts and the payload of a record, unless it is corrupt.
    fn read_payload(
        &mut self,
        file: &dyn File,
        seed: u32,
        row: &Row,
    ) -> io::Result<RelocationKind> {
        let mut record = vec![0; row.record_len().min(Options::MAX_SEGMENT_BYTES as usize)];
        let read = file.read_at(&mut record, row.offset.into())?;
        let intact = read == record.len() && is_intact(seed, &record);
        self.corrupt += u64::from(!intact && !row.is_lost);
        let (lost, start) = (row.is_lost || !intact, self.payloads.len());
        if !lost {
            self.payloads.extend_from_slice(&record[row.header_len()..]);
        }
        let (end, parts) = (self.payloads.len(), if lost { 0 } else { row.parts as usize });
        Ok(RelocationKind::Payload { start, end, parts, shared: row.is_shared, lost })
    }
}

/// Opens an existing segment file for reading and writing.
pub(crate) fn open_segment(disk: &dyn Disk, dir: &Path, slot: Slot) -> io::Result<Arc<dyn File>> {
    disk.open(&dir.join(file_name(slot)), Access::Write)
}
