//! The writer state machine: encodes operations as records, writes and syncs them, and advances the
//! watermarks.
//!
//! ```text
//!  submitted ─▶ backlog ─▶ records in the buffer ─▶ written ─▶ synced: durable
//!                  │                        ▲
//!                  ├──▶ blocked_puts ───────┤   bulk and log puts waiting for a segment
//!                  └──▶ blocked_reserved ───┘   reserved puts, and what follows in their keyspaces
//! ```
//!
//! Each [`Writer::step`] takes all pending operations, issues as few writes as the buffer size
//! allows, and syncs at most once unless it leaves a segment. A dedicated thread calls it in
//! production, and tests call it inline. The writer blocks only on the disk. The
//! [`crate::segment_worker`] prepares and frees files, and its results are inputs to later steps.
//!
//! When free segments run short, [`reserve`] decides which writes proceed. Its table also shows where
//! each class of write waits, and which of the three watermarks it holds back meanwhile.
//!
//! A new [`Op`] that needs a record changes the stored format, and so needs a cluster version. Apart
//! from the arms that the compiler asks for here, in `format`, `summary` and the replay, it needs:
//!
//! - a decision in `Op::is_urgent` and in the classes of [`reserve`];
//! - a row or a tombstone in the segment's summary, because recovery and compaction read only that;
//! - its encoding for the backup of a pair, in `ops.rs` of `journal-pair`.
//!
//! Invariants:
//!
//! - A record is synced before `StepOutput::durable` covers it.
//! - A segment is started only after all records of the previous segment are synced.
//! - A segment's header is synced before its first record is written.
//! - A failed write or sync stops the writer permanently.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use std::vec::IntoIter;

use model::id::{KeyspaceId, Seq};
use parking_lot::Mutex;

use crate::blocked_puts::{BlockedPut, BlockedPuts};
use crate::blocked_reserved::BlockedReserved;
use crate::disk::Disk;
use crate::format::{
    Encoder, Entry, PART_LEN, PREFIX_LEN, PUT_PREFIX_LEN, RECORDS_OFFSET, REF_PREFIX_LEN,
    RecordPrefix, SYNC_MARK_LEN, TRAILER_SPACE, Trailer, checksum_seed, padded,
};
use crate::index::{Index, SegmentState, Slot};
use crate::manifest::{Manifest, ManifestEntry};
use crate::op::{BodyLocation, Key, Lsn, Op, Payload, PutClass, RecordMeta};
use crate::options::Options;
use crate::position::{JournalPosition, PositionFile};
use crate::release_batch::ReleaseBatch;
use crate::scrub::Scrubber;
use crate::segment_worker::{Job, JobResult};
use crate::stats::Stats;
use crate::summary::{EMPTY_SUMMARY_BYTES, Layer, MAX_BYTES_PER_RECORD, Row};
use crate::writer::current_segment::CurrentSegment;
use crate::writer::reserve::{Reserve, WriteClass};

pub(crate) mod current_segment;
pub(crate) mod reclaim;
mod reserve;

/// Size limit of one write, unless a single record is larger.
const MAX_BUFFER_BYTES: usize = 1 << 20;
/// The buffer shrinks to this capacity after a very large record.
const MAX_RETAINED_BUFFER_BYTES: usize = 4 << 20;
/// After writing this many bytes, a step syncs and reports progress before taking more operations.
const MAX_STEP_BYTES: u64 = 4 << 20;
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Positions in [`Writer::blocked_puts`]. Log puts are resumed first.
const LOG: usize = 0;
const BULK: usize = 1;

/// The effects of a step, which the caller must perform.
#[derive(Debug, Default)]
pub(crate) struct StepOutput {
    /// New durable watermark for the listener.
    pub(crate) durable: Option<Lsn>,
    /// New log watermark.
    pub(crate) log_durable: Option<Lsn>,
    /// New reserved watermark, to be reported after the others.
    pub(crate) reserved_durable: Option<Lsn>,
    /// Change of the disk-full state for the listener.
    pub(crate) full: Option<bool>,
    /// A segment in use was deleted, replaced or truncated.
    pub(crate) has_lost_file: bool,
    /// Damaged live records for the listener.
    pub(crate) damaged_records: Vec<Key>,
    /// Jobs for the segment worker to run in order. Pass the results to a later step.
    pub(crate) jobs: Vec<Job>,
    /// Deadline for the next step, on the same clock as `now`.
    pub(crate) wake_at: Option<Duration>,
    /// Payload bytes written or cancelled.
    pub(crate) consumed_bytes: usize,
    /// All submitted operations are durable and no job is in flight.
    pub(crate) idle: bool,
}

/// Appends records to the current segment and schedules space reclamation.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
#[derive(Debug)]
pub(crate) struct Writer {
    options: Options,
    disk: Arc<dyn Disk>,
    uid: u64,
    manifest: Manifest,
    position_file: Option<Arc<PositionFile>>,
    /// Random ID, generated each time the journal is opened.
    instance: u64,
    index: Arc<Mutex<Index>>,
    stats: Arc<Mutex<Stats>>,
    /// Set while the caller of `open` iterates over recovered records, which must not move
    /// meanwhile.
    recovering: Arc<AtomicBool>,

    backlog: VecDeque<IntoIter<Op>>,
    /// LSN of the last operation taken from the backlog.
    processed: u64,
    blocked_puts: [BlockedPuts; 2],
    blocked_reserved: BlockedReserved,
    /// Reserved puts go to `blocked_reserved` until a segment is available.
    reserved_paused: bool,
    /// The number of free segments, counted when a segment is started and in each step while a
    /// reserve is in use. It can be out of date otherwise.
    free_segments: usize,

    current: Option<CurrentSegment>,
    next_generation: u64,
    buffer: Vec<u8>,
    releases: ReleaseBatch,
    /// Number of writes issued. `synced` counts those that are durable.
    written: u64,
    synced: u64,
    /// Time of the oldest unsynced write.
    unsynced_since: Option<Duration>,
    /// The current step must sync without waiting for the sync delay.
    urgent: bool,
    durable: u64,
    log_durable: u64,
    reserved_durable: u64,

    reclaim: reclaim::ReclaimState,
    /// When the next scrub job is due; `None` while one is in flight.
    scrub_at: Option<Duration>,
    /// Whether the last segment records a clean shutdown. Only used while `current` is `None`.
    clean: bool,
    closing: bool,
    failed: bool,
}

/// Arguments of [`Writer::new`].
#[derive(Debug)]
pub(crate) struct WriterParams {
    pub(crate) options: Options,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) uid: u64,
    pub(crate) manifest: Manifest,
    pub(crate) position_file: Option<Arc<PositionFile>>,
    pub(crate) instance: u64,
    pub(crate) index: Arc<Mutex<Index>>,
    pub(crate) stats: Arc<Mutex<Stats>>,
    pub(crate) recovering: Arc<AtomicBool>,
    pub(crate) next_generation: u64,
    /// Whether the last segment records a clean shutdown.
    pub(crate) clean: bool,
    /// The segment to continue appending to.
    pub(crate) resumed: Option<Slot>,
}

/// Upper bounds for the bytes that a write adds to a segment.
#[derive(Clone, Copy)]
struct Space {
    /// The padded length of its records.
    records: usize,
    /// The growth of the summary, which is written when the segment is sealed.
    summary: usize,
}

/// The reason why a record cannot be appended yet.
enum Stall {
    /// The buffer must be flushed first.
    BufferFull,
    /// The record requires a new segment of at least `needed` bytes.
    SegmentFull { needed: u64, write_class: WriteClass },
}

impl Writer {
    pub(crate) fn new(params: WriterParams) -> Self {
        let current = params.resumed.map(|resumed| {
            let mut index = params.index.lock();
            CurrentSegment::resume(resumed, &mut index, params.uid)
        });
        Self {
            scrub_at: Some(Scrubber::first_run(&params.options)),
            options: params.options,
            disk: params.disk,
            uid: params.uid,
            manifest: params.manifest,
            position_file: params.position_file,
            instance: params.instance,
            index: params.index,
            stats: params.stats,
            recovering: params.recovering,
            backlog: VecDeque::new(),
            processed: 0,
            blocked_puts: Default::default(),
            blocked_reserved: BlockedReserved::default(),
            reserved_paused: false,
            free_segments: 0,
            current,
            next_generation: params.next_generation,
            buffer: Vec::new(),
            releases: ReleaseBatch::default(),
            written: 0,
            synced: 0,
            unsynced_since: None,
            urgent: false,
            durable: 0,
            log_durable: 0,
            reserved_durable: 0,
            reclaim: reclaim::ReclaimState::default(),
            clean: params.clean,
            closing: false,
            failed: false,
        }
    }

    /// Processes pending operations and job results. `now` is the time since an arbitrary fixed
    /// epoch, and `force_sync` syncs all writes without delay.
    ///
    /// # Errors
    /// Returns an error if the disk fails. Later steps then do nothing.
    pub(crate) fn step(
        &mut self,
        now: Duration,
        batches: &mut Vec<Vec<Op>>,
        job_results: &mut Vec<JobResult>,
        force_sync: bool,
    ) -> io::Result<StepOutput> {
        let mut step = StepOutput::default();
        if self.failed {
            batches.clear();
            job_results.clear();
            return Ok(step);
        }
        let result = self.advance(now, batches, job_results, force_sync, &mut step);
        self.failed = result.is_err();
        self.publish_stats();
        result.map(|()| step)
    }

    /// Begins shutdown. No more operations may be submitted, and no new compaction starts.
    pub(crate) fn close(&mut self) {
        self.closing = true;
    }

    fn advance(
        &mut self,
        now: Duration,
        batches: &mut Vec<Vec<Op>>,
        job_results: &mut Vec<JobResult>,
        force_sync: bool,
        step: &mut StepOutput,
    ) -> io::Result<()> {
        if !batches.is_empty() {
            self.stats.lock().batches += 1;
        }
        self.backlog.extend(batches.drain(..).map(Vec::into_iter));
        self.urgent |= force_sync;
        for job_result in job_results.drain(..) {
            self.on_job_result(now, job_result, step)?;
        }
        self.drive_scrub(now, step)?;
        self.write_all(now, step)?;
        self.write_compaction_output(now, step)?;
        let due = self.unsynced_since.is_some_and(|since| now >= since + self.options.sync_delay);
        if self.synced < self.written && (self.urgent || due || self.closing) {
            self.sync()?;
        }
        if self.synced == self.written {
            self.urgent = false;
            self.report_durable(step);
        }
        self.plan(now, step);
        let sync_at = self.unsynced_since.map(|since| since + self.options.sync_delay);
        let timers = [sync_at, self.scrub_at, self.reclaim.wake_at(now)];
        debug_assert!(timers.iter().flatten().all(|at| *at > now), "{timers:?} at {now:?}");
        step.wake_at = timers.into_iter().chain([step.wake_at]).flatten().min();
        step.idle = self.is_drained() && self.synced == self.written && self.reclaim.is_idle();
        Ok(())
    }

    /// Whether no operation is waiting to be written.
    fn is_drained(&self) -> bool {
        self.backlog.is_empty()
            && self.blocked_puts.iter().all(BlockedPuts::is_empty)
            && self.blocked_reserved.is_empty()
    }

    /// Schedules the scrub, reports damaged records and leaves a damaged current segment.
    fn drive_scrub(&mut self, now: Duration, step: &mut StepOutput) -> io::Result<()> {
        if self.scrub_at.take_if(|at| *at <= now).is_some() && !self.closing {
            self.submit_job(Job::Scrub { now }, step);
        }
        let mut index = self.index.lock();
        step.damaged_records.extend(std::mem::take(&mut index.damaged_records));
        let current = self.current.as_ref();
        let is_damaged =
            current.is_some_and(|current| index.segments[current.slot as usize].damaged);
        drop(index);
        if is_damaged {
            self.roll_segment(0, WriteClass::Put(PutClass::Bulk), step)?;
        }
        Ok(())
    }

    /// Advances the watermarks. All writes must be synced, so that every processed operation is
    /// either durable or blocked.
    fn report_durable(&mut self, step: &mut StepOutput) {
        let reserved_durable =
            self.blocked_reserved.first().map_or(self.processed, |(lsn, _)| lsn - 1);
        let before = |queue: usize, limit: u64| {
            self.blocked_puts[queue].first().map_or(limit, |(lsn, _)| limit.min(lsn - 1))
        };
        let log_durable = before(LOG, reserved_durable);
        let durable = before(BULK, log_durable);
        let advance = |watermark: &mut u64, lsn: u64| {
            (lsn > *watermark).then(|| {
                *watermark = lsn;
                Lsn(lsn)
            })
        };
        step.reserved_durable = advance(&mut self.reserved_durable, reserved_durable);
        step.log_durable = advance(&mut self.log_durable, log_durable);
        step.durable = advance(&mut self.durable, durable);
    }

    // ---- record encoding ----

    fn write_all(&mut self, now: Duration, step: &mut StepOutput) -> io::Result<()> {
        let mut budget = MAX_STEP_BYTES;
        if self.is_reserve_low() {
            self.free_segments =
                reclaim::free_count(&self.index.lock(), self.options.segment_bytes);
        }
        self.try_unblock();
        loop {
            let index = Arc::clone(&self.index);
            let mut guard = index.lock();
            let stall = self.encode(&mut guard, step);
            self.encode_releases(&mut guard);
            drop(guard);
            budget = budget.saturating_sub(self.buffer.len() as u64);
            self.flush(now)?;
            match stall {
                // The first blocked put may just have been cancelled.
                None if self.try_unblock() => {}
                None => return Ok(()),
                Some(_) if budget == 0 => {
                    self.urgent = true;
                    step.wake_at = Some(now);
                    return Ok(());
                }
                Some(Stall::BufferFull) => {}
                Some(Stall::SegmentFull { needed, write_class }) => {
                    if !self.roll_segment(needed, write_class, step)? {
                        match write_class {
                            WriteClass::Put(PutClass::Bulk) => {
                                self.blocked_puts[BULK].is_paused = true;
                            }
                            WriteClass::Put(PutClass::Log) => {
                                self.blocked_puts[LOG].is_paused = true;
                            }
                            WriteClass::Put(PutClass::Reserved) => self.reserved_paused = true,
                            // The reserve is exhausted too, so all operations wait.
                            WriteClass::Release | WriteClass::Compaction => return Ok(()),
                        }
                    }
                }
            }
        }
    }

    /// Encodes operations into the buffer until none is left or the writer stalls.
    fn encode(&mut self, index: &mut Index, step: &mut StepOutput) -> Option<Stall> {
        if !self.reserved_paused {
            while let Some((_, op)) = self.blocked_reserved.first() {
                if let Some(stall) = self.check_space_for_op(op) {
                    return Some(stall);
                }
                let (lsn, op) = self.blocked_reserved.pop().expect("the queue is not empty");
                self.apply(index, lsn, op, step);
            }
        }
        for queue in [LOG, BULK] {
            while !self.blocked_puts[queue].is_paused
                && let Some((_, put)) = self.blocked_puts[queue].first()
            {
                if self.blocked_reserved.contains_keyspace(put.key.0) {
                    self.blocked_puts[queue].is_paused = true;
                    break;
                }
                if let Some(stall) = self.check_space_for_put(put) {
                    return Some(stall);
                }
                let put = self.blocked_puts[queue].pop().expect("the queue is not empty");
                step.consumed_bytes += put.payload.len();
                self.put(index, put.key, put.meta, put.payload);
            }
        }
        while let Some(list) = self.backlog.front() {
            let Some(op) = list.as_slice().first() else {
                self.backlog.pop_front();
                continue;
            };
            let must_wait = self.must_wait(op);
            if !must_wait && let Some(stall) = self.check_space_for_op(op) {
                return Some(stall);
            }
            let op = self.backlog.front_mut().and_then(Iterator::next);
            let op = op.expect("the batch is not empty");
            self.processed += 1;
            if must_wait {
                self.defer(op);
            } else {
                self.apply(index, self.processed, op, step);
            }
        }
        None
    }

    /// Whether `op` must queue behind operations that are waiting for disk space.
    fn must_wait(&self, op: &Op) -> bool {
        match op {
            Op::Put { class: PutClass::Bulk, .. } if self.blocked_puts[BULK].is_paused => true,
            Op::Put { class: PutClass::Log, .. } if self.blocked_puts[LOG].is_paused => true,
            Op::Put { class: PutClass::Reserved, .. } if self.reserved_paused => true,
            op => self.blocked_reserved.contains_keyspace(op.keyspace()),
        }
    }

    fn defer(&mut self, op: Op) {
        match op {
            Op::Put { keyspace, seq, class, meta, payload } if class != PutClass::Reserved => {
                let blocked =
                    &mut self.blocked_puts[if class == PutClass::Log { LOG } else { BULK }];
                // Later puts of the class must not overtake this put.
                blocked.is_paused = true;
                blocked.push(
                    self.processed,
                    BlockedPut { key: (keyspace, seq), class, meta, payload },
                );
            }
            op => self.blocked_reserved.push(self.processed, op),
        }
    }

    fn apply(&mut self, index: &mut Index, lsn: u64, op: Op, step: &mut StepOutput) {
        match op {
            Op::Put { keyspace, seq, meta, payload, .. } => {
                step.consumed_bytes += payload.len();
                self.put(index, (keyspace, seq), meta, payload);
            }
            Op::UpdateMeta { keyspace, seq, meta } => {
                self.update_meta(index, (keyspace, seq), meta);
            }
            Op::Release { keyspace, first, last } => {
                step.consumed_bytes += self.cancel_blocked(lsn, keyspace, first, last);
                self.release(index, keyspace, first, last);
            }
            Op::Drop { keyspace } => {
                step.consumed_bytes += self.cancel_blocked(lsn, keyspace, Seq(0), Seq(u64::MAX));
                self.drop_keyspace(index, keyspace);
            }
        }
    }

    fn cancel_blocked(&mut self, lsn: u64, keyspace: KeyspaceId, first: Seq, last: Seq) -> usize {
        self.blocked_puts
            .iter_mut()
            .map(|blocked| blocked.release(lsn, keyspace, first, last))
            .sum()
    }

    fn check_space_for_op(&self, op: &Op) -> Option<Stall> {
        let (records, summary) = match op {
            Op::Put { class, meta, payload, .. } => {
                return self.check_space(space_for_put(meta, payload), WriteClass::Put(*class));
            }
            Op::Release { .. } => {
                (ReleaseBatch::MAX_BYTES_PER_RANGE, ReleaseBatch::MAX_BYTES_PER_RANGE)
            }
            Op::UpdateMeta { meta, .. } => {
                (padded(PUT_PREFIX_LEN + meta.as_slice().len()), MAX_BYTES_PER_RECORD)
            }
            Op::Drop { .. } => (PREFIX_LEN + 8, PREFIX_LEN + 8),
        };
        self.check_space(Space { records, summary }, WriteClass::Release)
    }

    fn check_space_for_put(&self, put: &BlockedPut) -> Option<Stall> {
        self.check_space(space_for_put(&put.meta, &put.payload), WriteClass::Put(put.class))
    }

    /// Returns `None` if a write fits into the buffer, and into the part of the current segment that
    /// its class may use.
    fn check_space(&self, space: Space, write_class: WriteClass) -> Option<Stall> {
        let buffered = self.buffer.len();
        if buffered > 0 && buffered + space.records > MAX_BUFFER_BYTES
            || self.releases.should_flush()
        {
            return Some(Stall::BufferFull);
        }
        let (record, entry) = (space.records as u64, space.summary as u64);
        let full = || {
            let mark = SYNC_MARK_LEN as u64;
            let overhead =
                u64::from(RECORDS_OFFSET) + mark + EMPTY_SUMMARY_BYTES as u64 + TRAILER_SPACE;
            Some(Stall::SegmentFull { needed: record + entry + overhead, write_class })
        };
        let Some(current) = &self.current else { return full() };
        let mut usable = current.header.bytes;
        if current.from_reserve {
            usable = self.reserve(self.free_segments).usable_bytes(write_class, record, usable);
        }
        // The batched releases are not encoded yet, and will add to both the records and the summary.
        let release_bytes = self.releases.max_bytes() as u64;
        let mark = if buffered == 0 { SYNC_MARK_LEN as u64 } else { 0 };
        let records = u64::from(current.end) + buffered as u64 + mark + record + release_bytes;
        let summary = current.summary_bytes + entry + release_bytes;
        if records + summary + TRAILER_SPACE > usable { full() } else { None }
    }

    fn current(&self) -> &CurrentSegment {
        self.current.as_ref().expect("the space check ensures a current segment")
    }

    /// Returns the offsets of the next record in the buffer and in the segment.
    fn begin_record(&mut self) -> (usize, u32) {
        if self.buffer.is_empty() {
            // The sync mark is filled in once the length of the write is known.
            self.buffer.resize(SYNC_MARK_LEN, 0);
        }
        let start = self.buffer.len();
        (start, self.current().end + start as u32)
    }

    fn encoder(&mut self) -> Encoder<'_> {
        Encoder { seed: self.current().seed, out: &mut self.buffer }
    }

    /// Decodes the record that begins at `start` of the buffer.
    fn entry_at(&self, start: usize) -> Entry<'_> {
        let (offset, bytes) = (self.current().end + start as u32, &self.buffer[start..]);
        let entry = RecordPrefix::decode(bytes).and_then(|it| Entry::decode(offset, &it, bytes));
        entry.expect("the record was just encoded")
    }

    /// Adds the record that begins at `start` of the buffer to the summary and, unless it is a
    /// tombstone, to the index.
    fn index_record(&mut self, index: &mut Index, start: usize) {
        let (entry, slot) = (self.entry_at(start), self.current().slot);
        match Row::from_entry(&entry) {
            Some((page, row)) => index.insert(slot, page, &row),
            None => index.segments[slot as usize].builder().add_tombstone(&entry.fields),
        }
        self.measure_summary(index);
    }

    fn measure_summary(&mut self, index: &mut Index) {
        if let Some(current) = &mut self.current {
            current.summary_bytes = index.segments[current.slot as usize].builder().max_len();
        }
    }

    fn put(&mut self, index: &mut Index, key: Key, meta: RecordMeta, payload: Payload) {
        self.urgent = true;
        match payload {
            Payload::Message(message) => {
                self.put_plain(index, key, meta, &[], |out| message.encode_into(out));
            }
            Payload::Bytes(bytes) => {
                self.put_plain(index, key, meta, &[], |out| out.extend_from_slice(&bytes));
            }
            Payload::Divided(divided) => {
                let write = |out: &mut Vec<u8>| out.extend_from_slice(&divided.bytes);
                self.put_plain(index, key, meta, &divided.parts, write);
            }
            Payload::Shared(shared) => {
                let message = shared.message();
                let mut location = shared.location.lock();
                let (instance, generation) = (self.instance, self.current().header.generation);
                if (location.instance, location.generation) != (instance, generation) {
                    let (_, offset) = self.begin_record();
                    self.encoder().write_body(|out| message.encode_into(out));
                    *location = BodyLocation { instance, generation, offset };
                }
                let (start, _) = self.begin_record();
                let length = message.encoded_len() as u64;
                self.encoder().write_ref(key, &meta, 0, location.offset, length);
                self.index_record(index, start);
            }
        }
    }

    /// Encodes and indexes a put with an unshared payload.
    fn put_plain(
        &mut self,
        index: &mut Index,
        key: Key,
        meta: RecordMeta,
        parts: &[Range<u32>],
        payload: impl FnOnce(&mut Vec<u8>),
    ) {
        let (start, _) = self.begin_record();
        self.encoder().write_put(key, &meta, 0, parts, payload);
        self.index_record(index, start);
    }

    fn update_meta(&mut self, index: &mut Index, key: Key, meta: RecordMeta) {
        for blocked in &mut self.blocked_puts {
            blocked.update_meta(key, meta);
        }
        if index.slot_of(key, Layer::Records).is_some() {
            let (start, _) = self.begin_record();
            self.encoder().write_meta_update(key, &meta);
            self.index_record(index, start);
        }
    }

    fn release(&mut self, index: &mut Index, keyspace: KeyspaceId, first: Seq, last: Seq) {
        let Some(keyspace_index) = index.find_keyspace(keyspace) else { return };
        let last = Seq(last.0.min(index.keyspace(keyspace_index).highest_seq));
        if first > last || index.release(keyspace, first, last, self.current().slot) == 0 {
            return;
        }
        self.releases.add(index, keyspace_index, first.0, last.0);
    }

    fn drop_keyspace(&mut self, index: &mut Index, keyspace: KeyspaceId) {
        if index.find_keyspace(keyspace).is_none() {
            return;
        }
        self.urgent = true;
        // Batched releases refer to keyspace indexes, and this keyspace's index is about to become
        // reusable.
        self.encode_releases(index);
        if index.drop_keyspace(keyspace, self.current().slot) > 0 {
            let (start, _) = self.begin_record();
            self.encoder().write_drop(keyspace);
            self.index_record(index, start);
        }
    }

    fn encode_releases(&mut self, index: &mut Index) {
        if self.releases.is_empty() {
            return;
        }
        let (mut start, _) = self.begin_record();
        let seed = self.current().seed;
        self.releases.write(index, &mut Encoder { out: &mut self.buffer, seed });
        while start < self.buffer.len() {
            self.index_record(index, start);
            start += padded(self.entry_at(start).length as usize);
        }
    }

    // ---- disk I/O ----

    /// Writes the buffer to the current segment without syncing.
    fn flush(&mut self, now: Duration) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let current = self.current.as_mut().expect("the buffer belongs to a segment");
        let end = current.end + self.buffer.len() as u32;
        let mut mark = Vec::with_capacity(SYNC_MARK_LEN);
        Encoder { out: &mut mark, seed: current.seed }.write_sync_mark(current.synced, end);
        self.buffer[..SYNC_MARK_LEN].copy_from_slice(&mark);
        current.ensure_header(&self.manifest)?;
        let started = Instant::now();
        current.append(&self.buffer)?;
        let micros = started.elapsed().as_micros() as u64;
        self.written += 1;
        self.unsynced_since.get_or_insert(now);
        let mut index = self.index.lock();
        index.write_seq = self.written + 1;
        index.segments[current.slot as usize].written = end;
        drop(index);
        let mut stats = self.stats.lock();
        stats.writes += 1;
        stats.write_us += micros;
        stats.written_bytes += self.buffer.len() as u64;
        drop(stats);
        self.buffer.clear();
        self.buffer.shrink_to(MAX_RETAINED_BUFFER_BYTES);
        Ok(())
    }

    /// Makes everything that was written durable.
    fn sync(&mut self) -> io::Result<()> {
        if self.synced == self.written {
            return Ok(());
        }
        let current = self.current.as_mut().expect("unsynced writes are in the current segment");
        let started = Instant::now();
        current.file.sync()?;
        let entry = ManifestEntry::synced(current.header.generation, current.end);
        self.manifest.write(current.slot, Some(entry))?;
        if let Some(file) = &self.position_file {
            file.write(entry.position())?;
        }
        let position = JournalPosition { uid: current.header.uid, position: entry.position() };
        self.options.sync_tracker.on_sync(position);
        tracing::trace!(target: "message_path", "sync");
        current.synced = current.end;
        self.synced = self.written;
        self.unsynced_since = None;
        let micros = started.elapsed().as_micros() as u64;
        let mut stats = self.stats.lock();
        stats.syncs += 1;
        stats.sync_us += micros;
        stats.sync_latency.record(micros);
        Ok(())
    }

    /// Seals the current segment and starts a new segment. Returns `false` if none is available to
    /// `write_class`.
    fn roll_segment(
        &mut self,
        needed: u64,
        write_class: WriteClass,
        step: &mut StepOutput,
    ) -> io::Result<bool> {
        let Some(slot) = self.find_free_segment(needed, write_class) else { return Ok(false) };
        self.seal(false, step)?;
        let generation = self.next_generation;
        self.next_generation += 1;
        let mut index = self.index.lock();
        let segment = &mut index.segments[slot as usize];
        segment.written = RECORDS_OFFSET;
        segment.generation = generation;
        segment.seed = checksum_seed(self.uid, generation);
        self.current = Some(CurrentSegment {
            header_written: false,
            from_reserve: self.reserve(self.free_segments).may_draw_on_reserve(write_class, needed),
            filled: segment.filled,
            ..CurrentSegment::resume(slot, &mut index, self.uid)
        });
        self.free_segments = reclaim::free_count(&index, self.options.segment_bytes);
        drop(index);
        self.check_next_segment_fits(step)?;
        Ok(true)
    }

    /// Syncs the current segment and writes its summary and trailer.
    fn seal(&mut self, clean: bool, step: &mut StepOutput) -> io::Result<()> {
        assert!(self.buffer.is_empty(), "everything is written before a segment is sealed");
        // The records must be durable before the trailer declares them valid.
        self.sync()?;
        let Some(mut current) = self.current.take() else { return Ok(()) };
        current.ensure_header(&self.manifest)?;
        let started = Instant::now();
        let summary = self.index.lock().summarize(current.slot);
        let trailer = Trailer { clean, ..Trailer::new(current.header.generation, current.end) };
        let is_stored = summary.write(&*current.file, &current.header, current.seed, trailer)?;
        debug_assert!(is_stored, "each record reserves room for its part of the summary");
        let micros = started.elapsed().as_micros() as u64;
        if clean {
            current.file.sync()?;
            self.manifest.sync()?;
        } else {
            self.submit_job(Job::Sync { file: Arc::clone(&current.file) }, step);
        }
        let mut index = self.index.lock();
        let segment = &mut index.segments[current.slot as usize];
        segment.state = SegmentState::Sealed;
        segment.filled = current.filled;
        if is_stored {
            segment.use_stored(&summary);
        }
        drop(index);
        let mut stats = self.stats.lock();
        stats.writes += 1;
        stats.write_us += micros;
        stats.written_bytes += summary.len();
        drop(stats);
        self.reclaim.on_sealed();
        Ok(())
    }

    /// Whether operations are blocked on a full disk, so that closing cannot complete.
    pub(crate) fn is_stuck(&self) -> bool {
        !self.is_drained() && self.reclaim.is_full() && self.synced == self.written
    }

    /// Seals the journal. All submitted operations must be durable.
    pub(crate) fn finish(&mut self) -> io::Result<()> {
        if self.failed {
            let reason = "cannot close the journal cleanly after an earlier failure";
            return Err(io::Error::other(reason));
        }
        let result = self.finish_segment();
        self.failed = true;
        result
    }

    fn finish_segment(&mut self) -> io::Result<()> {
        let mut step = StepOutput::default();
        if self.current.is_none() && !self.clean {
            // Nothing was written since the last crash, so record the clean shutdown in an empty
            // segment. If no segment is free, the next open reports an unclean shutdown again.
            self.roll_segment(0, WriteClass::Compaction, &mut step)?;
        }
        self.seal(true, &mut step)
    }

    /// Resumes each blocked queue whose first operation can proceed. Returns whether there was one.
    fn try_unblock(&mut self) -> bool {
        let reserved = self.reserved_paused
            && self
                .blocked_reserved
                .first()
                .is_none_or(|(_, op)| self.can_resolve(self.check_space_for_op(op).as_ref()));
        self.reserved_paused &= !reserved;
        let mut any = reserved;
        for queue in [LOG, BULK] {
            let blocked = &self.blocked_puts[queue];
            let can_proceed = blocked.is_paused
                && blocked.first().is_none_or(|(_, put)| {
                    !self.blocked_reserved.contains_keyspace(put.key.0)
                        && self.can_resolve(self.check_space_for_put(put).as_ref())
                });
            self.blocked_puts[queue].is_paused &= !can_proceed;
            any |= can_proceed;
        }
        any
    }

    /// Whether flushing the buffer or starting a new segment would clear the stall.
    fn can_resolve(&self, stall: Option<&Stall>) -> bool {
        match stall {
            Some(&Stall::SegmentFull { needed, write_class }) => {
                self.find_free_segment(needed, write_class).is_some()
            }
            Some(Stall::BufferFull) | None => true,
        }
    }

    fn reserve(&self, free_segments: usize) -> Reserve<'_> {
        let (is_full, is_freeing) = (self.reclaim.is_full(), self.reclaim.is_freeing());
        Reserve { options: &self.options, free_segments, is_full, is_freeing }
    }

    fn is_reserve_low(&self) -> bool {
        self.free_segments < self.options.total_reserve()
    }

    /// Returns a free segment of at least `needed` bytes that `write_class` may use.
    fn find_free_segment(&self, needed: u64, write_class: WriteClass) -> Option<Slot> {
        let (index, segment_size) = (self.index.lock(), self.options.segment_bytes);
        let live = self.current.as_ref().map(|it| index.segments[it.slot as usize].usage.bytes);
        let reserve = self.reserve(reclaim::free_count(&index, segment_size));
        // An oversized record gets its own segment, which is no part of the reserves.
        if needed <= segment_size && !reserve.may_start_segment(write_class, needed, live) {
            return None;
        }
        reclaim::find_free(&index, segment_size, needed).map(|slot| slot as Slot)
    }

    fn publish_stats(&mut self) {
        let mut stats = self.stats.lock();
        stats.blocked_puts = self.blocked_puts.iter().map(|puts| puts.len() as u64).sum();
        stats.blocked_reserved_ops = self.blocked_reserved.len() as u64;
        stats.full = self.reclaim.is_full();
        stats.failed |= self.failed;
    }
}

fn space_for_put(meta: &RecordMeta, payload: &Payload) -> Space {
    let (meta_len, payload_len) = (meta.as_slice().len(), payload.len());
    let length = match payload {
        // The body may have to be written again.
        Payload::Shared(_) => padded(PREFIX_LEN + payload_len) + REF_PREFIX_LEN,
        Payload::Divided(divided) => PUT_PREFIX_LEN + divided.parts.len() * PART_LEN + payload_len,
        Payload::Message(_) | Payload::Bytes(_) => PUT_PREFIX_LEN + payload_len,
    };
    Space { records: padded(length + meta_len), summary: MAX_BYTES_PER_RECORD }
}
