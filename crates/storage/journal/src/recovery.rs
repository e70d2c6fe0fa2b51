//! Opening a journal and rebuilding its index.
//!
//! 1. Acquire the lock, drop from the page cache what may not be durable, and read the journal ID.
//!    Fail if segments are missing or truncated.
//! 2. Read the segment headers and sort the segments in use by generation (log order).
//! 3. Replay their summaries into the index, and scan those that have none. Fail if synced records
//!    are lost.
//! 4. After a crash, seal the last segment: discard the torn tail and write its summary.
//!    If free segments are scarce, resume appending to that segment instead.
//! 5. Let the caller iterate over the live records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, io};

use model::id::{KeyspaceId, Seq};
use parking_lot::Mutex;
use serde::Serialize;

use crate::disk::{Access, Disk, LockGuard};
use crate::error::OpenError;
use crate::index::{Index, IndexedKeyspace, Slot};
use crate::loss::{LossKind, SegmentLoss};
use crate::manifest::ManifestEntry;
use crate::op::RecordMeta;
use crate::options::Options;
use crate::position::PositionFile;
use crate::read::ReadStats;
use crate::recovery::replay::{Directory, Runs};
use crate::scrub::Scrubber;
use crate::segment_worker::SegmentWorker;
use crate::stats::Stats;
use crate::submit_queue::SubmitQueue;
use crate::summary::{Bitmap, Layer, PAGE_LEN, PageId};
use crate::table::read_page;
use crate::writer::reclaim::free_count;
use crate::writer::{Writer, WriterParams};

pub(crate) mod replay;

/// The file that holds the journal ID and the manifest.
pub(crate) const IDENTITY_FILE: &str = "JOURNAL";
/// Locked while the journal is open. Contains the holder's PID.
pub(crate) const LOCK_FILE: &str = "LOCK";

/// A summary of recovery, for logging and for the caller to decide how to handle corruption.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct RecoveryReport {
    /// Whether the journal was closed cleanly.
    pub clean: bool,
    /// Number of live records.
    pub records: u64,
    /// Number of segments in use.
    pub segments: u64,
    /// Number of segments that were scanned because they have no usable summary.
    pub scanned: u64,
    /// The discarded torn tail, if any.
    pub torn: Option<TornTail>,
    /// Corruption that lost no records, or whose loss has been accepted.
    pub quarantined: Vec<CorruptRange>,
    /// Duration of the recovery.
    pub took: Duration,
}

/// An incomplete write left by a crash or power loss. None of its records had been reported
/// durable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct TornTail {
    /// The segment file.
    pub file: String,
    /// Offset of the first discarded byte.
    pub offset: u64,
}

/// A corrupt byte range before the tail of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CorruptRange {
    /// The segment file.
    pub file: String,
    pub offset: u64,
    /// Length of the range.
    pub bytes: u64,
    /// The keyspace ID in the record header, if readable. The value may itself be corrupt.
    pub keyspace: Option<u64>,
}

/// A keyspace that has records, or had some in segments that still exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecoveredKeyspace {
    /// A dropped keyspace may still appear, with no records.
    pub keyspace: KeyspaceId,
    /// Number of live records.
    pub records: u64,
    /// The highest sequence number found; new puts must exceed it. Higher numbers that left no
    /// trace on disk are safe to reuse.
    pub highest_seq: Seq,
}

/// All live records from `first` to `last`, which have the same [tag](RecordMeta).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordRun {
    pub first: Seq,
    pub last: Seq,
    /// At most 256.
    pub count: u64,
    /// The total [weight](RecordMeta).
    pub weight: u64,
    /// The metadata of the record that was written first.
    pub meta: RecordMeta,
}

/// Receives the live records of a keyspace in ascending order.
pub trait RecordVisitor {
    /// Offers several records at once, which spares reading them. If this returns `false`, each is
    /// passed to [`Self::on_record`] instead.
    fn on_run(&mut self, _run: &RecordRun) -> bool {
        false
    }

    /// Receives the latest metadata and the payload length of a record.
    fn on_record(&mut self, seq: Seq, meta: &[u8], payload_len: u32);
}

impl<F: FnMut(Seq, &[u8], u32)> RecordVisitor for F {
    fn on_record(&mut self, seq: Seq, meta: &[u8], payload_len: u32) {
        self(seq, meta, payload_len);
    }
}

/// Access to the records of a newly opened journal. Compaction is suspended until this value is
/// dropped.
pub struct Recovery {
    report: RecoveryReport,
    keyspaces: Vec<RecoveredKeyspace>,
    runs: Runs,
    /// The segment in which the writer resumed appending, if any.
    pub(crate) resumed: Option<Slot>,
    index: Arc<Mutex<Index>>,
    recovering: Arc<AtomicBool>,
    submit_queue: Arc<SubmitQueue>,
}

impl fmt::Debug for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recovery").field("report", &self.report).finish_non_exhaustive()
    }
}

impl Drop for Recovery {
    fn drop(&mut self) {
        self.recovering.store(false, Ordering::Release);
        self.submit_queue.wake_writer();
    }
}

impl Recovery {
    /// Whether the journal was closed cleanly.
    pub fn is_clean(&self) -> bool {
        self.report.clean
    }

    pub fn report(&self) -> &RecoveryReport {
        &self.report
    }

    /// The keyspaces, in ascending order.
    pub fn keyspaces(&self) -> &[RecoveredKeyspace] {
        &self.keyspaces
    }

    /// Calls `visit` with the keyspace, sequence number, latest metadata and payload length of each
    /// live record, in ascending order. Records released concurrently may or may not be visited.
    pub fn for_each(self, mut visit: impl FnMut(KeyspaceId, Seq, &[u8], u32)) -> io::Result<()> {
        self.keyspaces.iter().try_for_each(|&RecoveredKeyspace { keyspace, .. }| {
            self.visit(keyspace, &mut |seq, meta: &[u8], bytes| visit(keyspace, seq, meta, bytes))
        })
    }

    /// Like [`Recovery::for_each`], but visits one keyspace and can be repeated.
    pub fn visit(&self, keyspace: KeyspaceId, visitor: &mut dyn RecordVisitor) -> io::Result<()> {
        let Ok(found) = self.keyspaces.binary_search_by_key(&keyspace, |it| it.keyspace) else {
            return Ok(());
        };
        // Records above this have been appended since the journal was opened.
        let seqs = Seq(0)..=self.keyspaces[found].highest_seq;
        let mut from = 0;
        while let Some(number) = self.next_page(keyspace, from)
            && number <= seqs.end().0 / PAGE_LEN
        {
            let page = PageId { keyspace, layer: Layer::Records, number };
            let mut remaining = Bitmap::within(number, &seqs);
            for run in self.runs_of(page).iter().take_while(|run| visitor.on_run(run)) {
                remaining = remaining - Bitmap::within(number, &(run.first..=run.last));
            }
            for (seq, row) in read_page(&self.index, page, remaining, &mut ReadStats::default())? {
                let row = row.map_err(|_| {
                    io::Error::other(format!(
                        "record {seq} of keyspace {} was damaged during recovery; check the disk \
                         and start again",
                        keyspace.0
                    ))
                })?;
                visitor.on_record(seq, row.meta.as_slice(), row.payload_len);
            }
            from = number + 1;
        }
        Ok(())
    }

    fn next_page(&self, keyspace: KeyspaceId, from: u64) -> Option<u64> {
        self.index.lock().next_page(keyspace, from)
    }

    /// The runs of a page in ascending order, if they describe all its live records.
    fn runs_of(&self, page: PageId) -> Vec<RecordRun> {
        let index = self.index.lock();
        let run_in = |(slot, live): (Slot, Bitmap)| {
            let runs = self.runs.get(&slot).filter(|_| self.resumed != Some(slot))?;
            let (_, run) = runs[runs.binary_search_by_key(&page, |(page, _)| *page).ok()?];
            (run.count == live.len()).then_some(run)
        };
        let runs: Option<Vec<RecordRun>> = index.bitmaps(page).map(run_in).collect();
        let mut runs = runs.unwrap_or_default();
        runs.sort_unstable_by_key(|run| run.first);
        let has_updates = index.bitmaps(PageId { layer: Layer::Updates, ..page }).next().is_some();
        if has_updates || !runs.is_sorted_by(|run, next| run.last < next.first) {
            runs.clear();
        }
        runs
    }
}

/// The components created by [`open`].
pub(crate) struct JournalParts {
    pub(crate) writer: Writer,
    pub(crate) worker: SegmentWorker,
    pub(crate) recovery: Recovery,
    pub(crate) lock: Box<dyn LockGuard>,
    pub(crate) index: Arc<Mutex<Index>>,
    pub(crate) stats: Arc<Mutex<Stats>>,
}

/// Opens or creates a journal without starting its threads.
pub(crate) fn open(
    options: Options,
    disk: Arc<dyn Disk>,
    submit_queue: &Arc<SubmitQueue>,
) -> Result<JournalParts, OpenError> {
    let started = Instant::now();
    options.validate()?;
    let directory = Directory { disk: &*disk, dir: &options.dir };
    let (lock, uid) = directory.lock_and_init()?;
    let refuse_if_any = |losses: Vec<SegmentLoss>| {
        let dir = options.dir.clone();
        if losses.is_empty() { Ok(()) } else { Err(OpenError::Incomplete { dir, losses }) }
    };
    refuse_if_any(directory.check_files()?.losses)?;
    let mut replayed = directory.replay(uid, Some(options.segment_bytes), true)?;
    let manifest = directory.open_manifest(Access::Write)?;
    let listed = manifest.entries();
    let in_use: BTreeMap<Slot, ManifestEntry> = std::iter::zip(&replayed.sources, &replayed.scans)
        .map(|(source, scan)| (source.slot, ManifestEntry::scanned(source.header.generation, scan)))
        .collect();
    let corrupt = in_use.iter().filter(|(slot, entry)| entry.has_new_loss(listed.get(slot)));
    let kind = LossKind::Corrupt;
    refuse_if_any(corrupt.map(|(&segment, _)| SegmentLoss { segment, kind }).collect())?;
    let positions = in_use.iter().map(|(slot, entry)| entry.position_if_listed(listed.get(slot)));
    let position = positions.fold(manifest.freed(), Ord::max);
    refuse_if_any(directory.find_rollback(options.position_file.as_deref(), uid, position)?)?;
    let mut resumed = None;
    if let Some(tail) = replayed.tail.take() {
        let segment_size = options.segment_bytes;
        let is_low_on_segments =
            free_count(&replayed.index, segment_size) <= options.total_reserve();
        if is_low_on_segments {
            let reopened = tail.reopen(&mut replayed.index);
            resumed = reopened.map_err(directory.io_error("reopening the last segment"))?;
        }
        if resumed.is_none() {
            tail.seal(&mut replayed.index)
                .map_err(directory.io_error("sealing the last segment"))?;
        }
    }
    manifest
        .reserve(replayed.index.segments.len().saturating_sub(1) as Slot)
        .and_then(|()| manifest.reconcile(&in_use))
        .map_err(directory.io_error("updating the manifest"))?;
    let position_file = (options.position_file.as_ref())
        .map(|path| PositionFile::open(&*disk, path, uid, position).map(Arc::new))
        .transpose()
        .map_err(directory.io_error("writing the position file"))?;
    replayed.report.took = started.elapsed();

    let next_generation = replayed.max_generation.max(position.generation).saturating_add(1);
    let mut index = replayed.index;
    index.write_seq = 1;
    index.segment_emptied = true;
    index.quarantined = replayed.report.quarantined.len() as u64;
    let keyspaces = recovered_keyspaces(&index);
    let clean = replayed.report.clean;
    let index = Arc::new(Mutex::new(index));
    let stats = Arc::new(Mutex::new(Stats::default()));
    let recovering = Arc::new(AtomicBool::new(true));
    let recovery = Recovery {
        report: replayed.report,
        keyspaces,
        runs: replayed.runs,
        resumed,
        index: Arc::clone(&index),
        recovering: Arc::clone(&recovering),
        submit_queue: Arc::clone(submit_queue),
    };
    let instance = disk.random();
    let worker = SegmentWorker {
        failed: false,
        last_measured: 0,
        scrubber: Scrubber::new(&options),
        disk: Arc::clone(&disk),
        dir: options.dir.clone(),
        uid,
        manifest: manifest.clone(),
        position_file: position_file.clone(),
        index: Arc::clone(&index),
    };
    let params = WriterParams {
        options,
        disk,
        uid,
        manifest,
        position_file,
        instance,
        index: Arc::clone(&index),
        stats: Arc::clone(&stats),
        recovering,
        next_generation,
        clean,
        resumed,
    };
    Ok(JournalParts { writer: Writer::new(params), worker, recovery, lock, index, stats })
}

fn recovered_keyspaces(index: &Index) -> Vec<RecoveredKeyspace> {
    let summarize = |keyspace: &&IndexedKeyspace| RecoveredKeyspace {
        keyspace: keyspace.id,
        records: keyspace.records,
        highest_seq: Seq(keyspace.highest_seq),
    };
    index.sorted_keyspaces().iter().map(summarize).collect()
}
