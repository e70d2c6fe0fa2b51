//! Space reclamation: decides which segments to free, compact and prepare.
//!
//! A sealed segment is *dead* when it has no live records. It can be freed once its tombstones are
//! no longer needed, that is, when every segment in its `tombstones_for` has been freed. One
//! long-lived segment can therefore pin many dead segments. If that segment is sparse, *compaction*
//! relocates its live records. If it is dense, a *tombstone rewrite* appends new releases for its
//! dead records, which makes the earlier tombstones redundant.
//!
//! The target is to keep sealed segments below twice the live bytes plus one segment. Including the
//! current segment, the reserve and one segment in preparation, disk usage stays below 3 x live
//! bytes + 4 segments + the reserves.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{DISK_FULL_RETRY_DELAY, Space, Stall, StepOutput, WriteClass, Writer};
use crate::blocked_puts::BlockedPuts;
use crate::format::{
    PART_LEN, PREFIX_LEN, PUT_PREFIX_LEN, RECORDS_OFFSET, REF_PREFIX_LEN, SegmentHeader,
    decode_part, padded, push_range,
};
use crate::index::{Index, MAX_SLOT, Segment, SegmentState, Slot};
use crate::op::RecordMeta;
use crate::segment_worker::{
    DeadRecords, Job, JobResult, LiveRecord, LiveRecords, Relocation, RelocationKind,
};
use crate::summary::{Bitmap, Layer, MAX_BYTES_PER_RECORD, PageId, Row, decode_table};

/// Minimum interval between planning passes if no segment has changed state.
const PLAN_INTERVAL: Duration = Duration::from_millis(10);
/// A skipped pass runs with the next write, or after this delay. At low rates, that saves a wake-up.
const IDLE_PLAN_DELAY: Duration = Duration::from_millis(50);
/// Minimum interval between measurements of the live bytes, and that while space is short.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
const SHORT_MEASURE_INTERVAL: Duration = Duration::from_millis(50);
/// How long a segment is left alone after a read error, which may be temporary.
const UNREADABLE_RETRY_DELAY: Duration = Duration::from_mins(5);
/// Free segments beyond this are removed.
const MAX_FREE_SEGMENTS: usize = 16;
/// Size limit for the encoded ranges in one record of a tombstone rewrite.
const MAX_RANGES_BYTES: usize = 16 << 10;

/// The writer's view of background segment work.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
#[derive(Debug, Default)]
pub(crate) struct ReclaimState {
    jobs_in_flight: usize,
    preparing: bool,
    /// Number of segments being freed.
    retiring: usize,
    /// A `CollectLive` or `CollectDead` job is in flight.
    collecting: bool,
    live_records: Option<LiveRecords>,
    dead_records: Option<DeadRecords>,
    /// Creating a segment failed for lack of space or file descriptors, and none is free yet beyond
    /// the reserve.
    prepare_failed: bool,
    reported_full: bool,
    /// Time of the next attempt to create a segment.
    retry_at: Option<Duration>,
    /// Start of the wait for a segment to be freed instead of creating a new file.
    prepare_deferred_since: Option<Duration>,
    changed: bool,
    planned_at: Duration,
    /// A planning pass was skipped and is still due.
    plan_pending: bool,
    /// End of the backoff after compaction ran out of space.
    compact_after: Duration,
    /// When the segments that could not be read are tried again.
    retry_unreadable_at: Option<Duration>,
    measuring: bool,
    /// The time of the last measurement; `None` if a segment has been sealed since.
    measured_at: Option<Duration>,
    /// Time of the next measurement, if one is needed.
    measure_at: Option<Duration>,
}

impl ReclaimState {
    pub(crate) fn on_sealed(&mut self) {
        (self.changed, self.measured_at) = (true, None);
    }

    /// Whether collected records are waiting to be written.
    fn has_collected(&self) -> bool {
        self.live_records.is_some() || self.dead_records.is_some()
    }

    /// Whether a segment is being compacted or freed.
    pub(crate) fn is_freeing(&self) -> bool {
        self.retiring > 0 || self.collecting || self.has_collected()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.jobs_in_flight == 0 && !self.has_collected()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.reported_full
    }

    pub(crate) fn wake_at(&self, now: Duration) -> Option<Duration> {
        let next_plan =
            (self.has_collected() || self.changed).then_some(now + Duration::from_millis(1));
        let delay = if self.reported_full { PLAN_INTERVAL } else { IDLE_PLAN_DELAY };
        let next_plan = next_plan.or(self.plan_pending.then_some(self.planned_at + delay));
        let prepare = self.prepare_deferred_since.map(|_| self.planned_at + PLAN_INTERVAL);
        [next_plan, prepare, self.retry_at, self.retry_unreadable_at, self.measure_at]
            .into_iter()
            .flatten()
            .min()
    }
}

impl Writer {
    pub(super) fn on_job_result(
        &mut self,
        now: Duration,
        result: JobResult,
        step: &mut StepOutput,
    ) -> io::Result<()> {
        self.reclaim.jobs_in_flight -= 1;
        self.reclaim.changed = true;
        // Closing a deleted file frees its blocks, so it must wait until the index is unlocked.
        let mut deleted_file = None;
        let mut index = self.index.lock();
        match result {
            JobResult::Failed(error) => return Err(error),
            JobResult::Synced => {}
            JobResult::Measured => {
                self.reclaim.measuring = false;
                self.reclaim.measured_at = self.reclaim.measured_at.map(|_| now);
            }
            JobResult::Prepared { slot, bytes, file } => {
                let mut segment = Segment::absent();
                segment.state = SegmentState::Free;
                segment.bytes = bytes;
                segment.file = Some(file);
                index.segments[slot as usize] = segment;
                self.reclaim.preparing = false;
            }
            JobResult::PrepareFailed { slot } => {
                index.segments[slot as usize] = Segment::absent();
                self.reclaim.preparing = false;
                self.reclaim.prepare_failed = true;
                self.reclaim.retry_at = Some(now + DISK_FULL_RETRY_DELAY);
            }
            JobResult::Retired { slot, removed } => {
                index.on_retired(slot);
                index.segments[slot as usize].skip_compaction = false;
                index.segments[slot as usize].unreadable = false;
                // The freed segment may have held the clean shutdown flag.
                self.clean = false;
                let segment = &mut index.segments[slot as usize];
                segment.state = SegmentState::Free;
                if removed {
                    deleted_file = std::mem::replace(segment, Segment::absent()).file;
                    // Removing the file freed space, so retry now.
                    self.reclaim.retry_at = self.reclaim.retry_at.map(|_| now);
                }
                self.reclaim.retiring -= 1;
                self.stats.lock().recycled_segments += 1;
            }
            JobResult::Removed { slot } => {
                let segment = &mut index.segments[slot as usize];
                deleted_file = std::mem::replace(segment, Segment::absent()).file;
            }
            JobResult::LiveCollected(live_records) => {
                self.reclaim.collecting = false;
                index.quarantined += live_records.corrupt;
                self.reclaim.live_records = Some(live_records);
            }
            JobResult::DeadCollected(dead_records) => {
                self.reclaim.collecting = false;
                self.reclaim.dead_records = Some(dead_records);
            }
            JobResult::Unreadable { slot } => {
                self.reclaim.collecting = false;
                let segment = &mut index.segments[slot as usize];
                // The keys may be readable even if a payload is not, so only a second failure rules
                // out a tombstone rewrite.
                segment.unreadable = segment.skip_compaction;
                segment.skip_compaction = true;
                index.quarantined += 1;
                self.reclaim.retry_unreadable_at = Some(now + UNREADABLE_RETRY_DELAY);
            }
            JobResult::Scrubbed(outcome) => {
                self.scrub_at = Some(outcome.next_run);
                step.has_lost_file |= outcome.has_lost_file;
                let mut stats = self.stats.lock();
                stats.scrubbed_bytes += outcome.bytes;
                stats.scrub_passes += u64::from(outcome.ends_pass);
                stats.damaged_files += outcome.damaged_files;
            }
        }
        drop(index);
        drop(deleted_file);
        self.report_full(step);
        Ok(())
    }

    /// Reports a full disk as soon as the last spare segment is taken. The segment worker would
    /// notice only later, after the records in that segment have been confirmed and replaced by
    /// further publishes.
    pub(super) fn check_next_segment_fits(&mut self, step: &mut StepOutput) -> io::Result<()> {
        if self.free_segments <= self.options.total_reserve()
            && !self.reclaim.preparing
            && self.disk.free_bytes(&self.options.dir)? < self.options.segment_bytes
        {
            self.reclaim.prepare_failed = true;
            self.report_full(step);
        }
        Ok(())
    }

    fn report_full(&mut self, step: &mut StepOutput) {
        let full = self.reclaim.prepare_failed;
        if full != self.reclaim.reported_full {
            self.reclaim.reported_full = full;
            step.full = Some(full);
        }
    }

    /// Schedules the next jobs for the segment worker.
    pub(super) fn plan(&mut self, now: Duration, step: &mut StepOutput) {
        let index = Arc::clone(&self.index);
        let mut index = index.lock();
        let changed = std::mem::take(&mut self.reclaim.changed);
        let changed = std::mem::take(&mut index.segment_emptied) || changed;
        // Clear expired deadlines even if this pass cannot act on them, or the writer would spin.
        let retry = self.reclaim.retry_at.take_if(|at| now >= *at).is_some();
        self.reclaim.measure_at.take_if(|at| now >= *at);
        if !changed && !retry && now < self.reclaim.planned_at + PLAN_INTERVAL {
            self.reclaim.plan_pending = true;
            return;
        }
        self.reclaim.plan_pending = false;
        self.reclaim.planned_at = now;
        if self.closing {
            if self.has_blocked_puts() || !self.backlog.is_empty() {
                self.plan_prepare(now, &mut index, step);
            }
            return;
        }
        if self.reclaim.retry_unreadable_at.take_if(|at| now >= *at).is_some() {
            for segment in &mut index.segments {
                (segment.skip_compaction, segment.unreadable) = (false, false);
            }
        }
        let has_recovered = !self.recovering.load(Ordering::Acquire);
        if has_recovered {
            self.plan_retire(&mut index, step);
            self.plan_compaction(now, &index, step);
        }
        self.plan_prepare(now, &mut index, step);
        // Puts may soon wait for the new segment, so its job goes first.
        if has_recovered {
            self.plan_measurement(now, &index, step);
        }
        self.plan_trim(&mut index, step);
        let mut stats = self.stats.lock();
        let files = index.segments.iter().filter(|segment| segment.state != SegmentState::Absent);
        stats.segments = files.clone().count() as u64;
        stats.disk_bytes = files.clone().map(|segment| segment.bytes).sum();
        stats.segments_free = files.filter(|segment| segment.is_free()).count() as u64;
    }

    fn has_blocked_puts(&self) -> bool {
        self.reserved_paused || self.blocked_puts.iter().any(|blocked| blocked.is_paused)
    }

    /// The size of the segments that a steady workload cycles through. With fewer, files would be
    /// deleted and created constantly.
    fn working_set_bytes(&self) -> u64 {
        (4 + self.options.total_reserve() as u64) * self.options.segment_bytes
    }

    /// Whether disk usage is high enough to delete free segments.
    fn exceeds_disk_target(&self, index: &Index) -> bool {
        // The log reserve counts towards the allowance for dead data.
        let log_reserve = u64::from(self.options.log_reserve_segments) * self.options.segment_bytes;
        let (live, dead) = (index.live_bytes(), index.live_bytes().saturating_sub(log_reserve));
        index.is_space_short || disk_bytes(index) > live + dead + self.working_set_bytes()
    }

    pub(super) fn submit_job(&mut self, job: Job, step: &mut StepOutput) {
        self.reclaim.jobs_in_flight += 1;
        step.jobs.push(job);
    }

    fn header(&self, segment: &Segment) -> SegmentHeader {
        let (generation, bytes) = (segment.generation, segment.bytes);
        SegmentHeader { free: false, generation, bytes, uid: self.uid }
    }

    /// Frees dead segments, oldest first, so that no record outlives its tombstone. The worker runs
    /// jobs in order, so segments that are already retiring count as freed.
    fn plan_retire(&mut self, index: &mut Index, step: &mut StepOutput) {
        let mut dead: Vec<(u64, Slot)> = (0..)
            .zip(&index.segments)
            .filter(|(_, segment)| segment.is_sealed() && segment.live_records == 0)
            .map(|(slot, segment)| (segment.generation, slot))
            .collect();
        dead.sort_unstable();
        for (_, slot) in dead {
            let segment = &index.segments[slot as usize];
            let is_retiring =
                |&other: &Slot| index.segments[other as usize].state == SegmentState::Retiring;
            if segment.retire_after > self.synced || !segment.tombstones_for.iter().all(is_retiring)
            {
                continue;
            }
            let segment_size = self.options.segment_bytes;
            let remove = segment.damaged
                || segment.bytes != segment_size
                || free_count(index, segment_size) > self.options.total_reserve()
                    && self.exceeds_disk_target(index);
            let file = segment.file.clone().expect("a sealed segment has a file");
            let header = self.header(segment);
            index.segments[slot as usize].state = SegmentState::Retiring;
            self.reclaim.retiring += 1;
            self.submit_job(Job::Retire { slot, file, header, remove }, step);
        }
    }

    fn is_short(&self, index: &Index) -> bool {
        index.is_space_short || self.reclaim.is_full() || self.has_blocked_puts()
    }

    /// Corrects the estimates of live bytes, which are wrong if large records die before small ones.
    fn plan_measurement(&mut self, now: Duration, index: &Index, step: &mut StepOutput) {
        let is_urgent = self.is_short(index) || self.is_reserve_low();
        let interval = if is_urgent { SHORT_MEASURE_INTERVAL } else { MEASURE_INTERVAL };
        let is_needed = index.segments.iter().any(|segment| segment.usage.is_estimate);
        let due = self.reclaim.measured_at.map_or(now, |at| at + interval);
        self.reclaim.measure_at = (is_needed && !self.reclaim.measuring).then_some(due);
        if self.reclaim.measure_at.take_if(|at| now >= *at).is_some() {
            (self.reclaim.measuring, self.reclaim.measured_at) = (true, Some(now));
            self.submit_job(Job::Measure, step);
        }
    }

    /// Selects a segment for compaction or a tombstone rewrite if there is too much dead data, or
    /// a damaged segment to remove.
    fn plan_compaction(&mut self, now: Duration, index: &Index, step: &mut StepOutput) {
        let busy = self.reclaim.collecting || self.reclaim.has_collected();
        let sealed = || index.segments.iter().filter(|segment| segment.is_sealed());
        let sealed_bytes: u64 = sealed().map(|segment| segment.bytes).sum();
        let target_bytes = 2 * index.live_bytes() + self.options.segment_bytes;
        let is_short = self.is_short(index);
        let needs_space = sealed_bytes > target_bytes || is_short;
        // Compacting a damaged segment may free no space, so it must not use up the reserve.
        let has_damage = sealed().any(|segment| segment.damaged) && !self.is_reserve_low();
        if busy || now < self.reclaim.compact_after || !needs_space && !has_damage {
            return;
        }
        let live = (0..)
            .zip(&index.segments)
            .filter(|(_, segment)| segment.is_sealed() && segment.live_records > 0);
        let live = live.filter(|(_, segment)| !segment.skip_compaction);
        let damaged = live.clone().find(|(_, segment)| has_damage && segment.damaged);
        let sparsest = live
            .filter(|(_, segment)| is_worth_compacting(segment))
            .map(|(slot, segment): (Slot, _)| (segment.usage.bytes * 1000 / segment.bytes, slot))
            .min();
        let is_live = |&&slot: &&Slot| {
            let segment = &index.segments[slot as usize];
            segment.is_sealed() && segment.live_records > 0 && !segment.unreadable
        };
        // Find the live segment that pins the oldest dead segment.
        let (_, blocker) = sealed()
            .filter(|segment| segment.live_records == 0 && segment.retire_after <= self.synced)
            .filter_map(|segment| {
                segment.tombstones_for.iter().find(is_live).map(|&slot| (segment.generation, slot))
            })
            .min()
            .unzip();
        let max_live_permille = match (self.reserved_paused, is_short) {
            (true, _) => 900,
            (false, true) => 750,
            (false, false) => 500,
        };
        let must_unpin =
            needs_space || sealed().any(|segment| segment.damaged && segment.live_records == 0);
        let (slot, rewrite_tombstones) = match (damaged, sparsest.filter(|_| needs_space), blocker)
        {
            (Some((slot, _)), ..) => (slot, false),
            (_, Some((permille, slot)), None) if permille <= max_live_permille => (slot, false),
            (_, Some((permille, slot)), Some(_)) if permille <= 125 => (slot, false),
            (.., Some(slot)) if must_unpin => (slot, true),
            _ => return,
        };
        let job =
            if rewrite_tombstones { Job::CollectDead { slot } } else { Job::CollectLive { slot } };
        self.reclaim.collecting = true;
        self.submit_job(job, step);
    }

    fn plan_prepare(&mut self, now: Duration, index: &mut Index, step: &mut StepOutput) {
        let segment_size = self.options.segment_bytes;
        let reserved = self.blocked_reserved.first().map(|(_, op)| self.check_space_for_op(op));
        let others = self.blocked_puts.iter().filter_map(BlockedPuts::first);
        let others = others.map(|(_, put)| self.check_space_for_put(put));
        let blocked_size = reserved.into_iter().chain(others).find_map(|stall| match stall {
            Some(Stall::SegmentFull { needed, .. }) if self.has_blocked_puts() => Some(needed),
            _ => None,
        });
        let oversized = blocked_size.filter(|&needed| {
            needed > segment_size && find_free(index, segment_size, needed).is_none()
        });
        let bytes = match oversized {
            Some(needed) => needed.next_multiple_of(4096),
            None if free_count(index, segment_size) > self.options.total_reserve() => {
                self.reclaim.prepare_failed = false;
                self.reclaim.retry_at = None;
                self.reclaim.prepare_deferred_since = None;
                self.report_full(step);
                return;
            }
            None => segment_size,
        };
        if self.reclaim.preparing || self.reclaim.retry_at.is_some() {
            return;
        }
        // Rather than exceed the disk usage bound, wait briefly for a segment to be freed. The
        // bound discounts one segment of live data, which may be released while the file is being
        // created.
        let bound = 3 * index.live_bytes().saturating_sub(segment_size) + self.working_set_bytes();
        let dead = |segment: &Segment| segment.is_sealed() && segment.live_records == 0;
        let freeing = self.reclaim.is_freeing() || index.segments.iter().any(dead);
        if oversized.is_none() && freeing && disk_bytes(index) + bytes > bound {
            let since = *self.reclaim.prepare_deferred_since.get_or_insert(now);
            if now < since + DISK_FULL_RETRY_DELAY {
                return;
            }
        }
        self.reclaim.prepare_deferred_since = None;
        let absent = |segment: &Segment| segment.state == SegmentState::Absent;
        let slot = match index.segments.iter().skip(1).position(absent) {
            Some(pos) => pos + 1,
            None if index.segments.len() <= MAX_SLOT as usize => {
                index.segments.push(Segment::absent());
                index.segments.len() - 1
            }
            None => return,
        };
        // Reserve the slot for this job and count its size towards the bound.
        let segment = &mut index.segments[slot];
        segment.state = SegmentState::Retiring;
        segment.bytes = bytes;
        self.reclaim.preparing = true;
        self.submit_job(Job::Prepare { slot: slot as Slot, bytes }, step);
    }

    /// Removes one surplus, damaged or odd-sized free segment.
    fn plan_trim(&mut self, index: &mut Index, step: &mut StepOutput) {
        let segment_size = self.options.segment_bytes;
        let is_odd_sized = |segment: &Segment| segment.is_free() && segment.bytes != segment_size;
        let count = free_count(index, segment_size);
        let has_surplus = count > self.options.total_reserve() + 1
            && (count > MAX_FREE_SEGMENTS || self.exceeds_disk_target(index));
        let is_blocked = self.has_blocked_puts();
        let is_unusable = |segment: &Segment| {
            segment.state == SegmentState::Free && segment.damaged
                || is_odd_sized(segment) && !is_blocked
        };
        let slot = match index.segments.iter().position(is_unusable) {
            Some(slot) => slot,
            None if has_surplus => {
                find_free(index, segment_size, 0).expect("a surplus implies a free segment")
            }
            None => return,
        };
        index.segments[slot].state = SegmentState::Retiring;
        index.segments[slot].file = None;
        self.reclaim.changed = true;
        self.submit_job(Job::Remove { slot: slot as Slot }, step);
    }

    // ---- compaction ----

    /// Writes the live records or tombstones that the segment worker has collected.
    pub(super) fn write_compaction_output(
        &mut self,
        now: Duration,
        step: &mut StepOutput,
    ) -> io::Result<()> {
        if let Some(live_records) = self.reclaim.live_records.take() {
            self.relocate(now, &live_records, step)?;
        }
        if let Some(dead_records) = self.reclaim.dead_records.take() {
            self.rewrite_tombstones(now, &dead_records, step)?;
        }
        Ok(())
    }

    /// Flushes the buffer or starts a new segment until a record fits. Returns `false` if no
    /// segment is available.
    fn ensure_space(
        &mut self,
        now: Duration,
        needed: Space,
        step: &mut StepOutput,
        updates: &mut Vec<(PageId, Row)>,
    ) -> io::Result<bool> {
        loop {
            match self.check_space(needed, WriteClass::Compaction) {
                None => return Ok(true),
                // The summary has grown by less than the updates reserved.
                Some(_) if !updates.is_empty() => self.flush_and_update_index(now, updates)?,
                Some(Stall::BufferFull) => self.flush(now)?,
                Some(Stall::SegmentFull { needed, write_class }) => {
                    self.flush(now)?;
                    if !self.roll_segment(needed, write_class, step)? {
                        self.reclaim.compact_after = now + 10 * PLAN_INTERVAL;
                        return Ok(false);
                    }
                }
            }
        }
    }

    /// Flushes the buffer before updating the index, so that readers never see an unwritten
    /// location.
    fn flush_and_update_index(
        &mut self,
        now: Duration,
        updates: &mut Vec<(PageId, Row)>,
    ) -> io::Result<()> {
        self.flush(now)?;
        let index = Arc::clone(&self.index);
        let mut index = index.lock();
        index.write_seq = self.written;
        for (page, row) in updates.drain(..) {
            index.insert(self.current().slot, page, &row);
        }
        index.write_seq = self.written + 1;
        self.measure_summary(&mut index);
        Ok(())
    }

    fn relocate(
        &mut self,
        now: Duration,
        batch: &LiveRecords,
        step: &mut StepOutput,
    ) -> io::Result<()> {
        let (mut updates, mut recent) = (Vec::new(), RecentUpdates::new());
        let mut records = 0;
        for relocation in &batch.relocations {
            let needed = space_for_relocation(relocation);
            if (needed.records + needed.summary) as u64 > self.options.segment_bytes / 2
                && relocation.records.len() > 1
            {
                // The body and its refs are too large to move together, so give each ref its own
                // copy of the body.
                for record in &relocation.records {
                    let single =
                        Relocation { records: vec![record.clone()], kind: relocation.kind };
                    if !self.ensure_space(now, space_for_relocation(&single), step, &mut updates)? {
                        return self.flush_and_update_index(now, &mut updates);
                    }
                    self.encode_relocation(&single, batch, &mut recent, &mut updates);
                }
                continue;
            }
            if !self.ensure_space(now, needed, step, &mut updates)? {
                let mut index = self.index.lock();
                index.segments[batch.slot as usize].skip_compaction =
                    needed.records as u64 > self.options.segment_bytes / 2;
                break;
            }
            records += relocation.records.len() as u64;
            self.encode_relocation(relocation, batch, &mut recent, &mut updates);
        }
        self.flush_and_update_index(now, &mut updates)?;
        if batch.relocations.is_empty() {
            // The rows of the remaining live records are corrupt or unreadable.
            let segment = &mut self.index.lock().segments[batch.slot as usize];
            segment.skip_compaction |= segment.is_sealed();
        }
        // Sync promptly, because the source segment cannot be freed until the copies are durable.
        self.urgent = true;
        self.stats.lock().relocated_records += records;
        Ok(())
    }

    /// Returns the latest metadata of a collected record, or `None` if it has changed in a way that
    /// needs another collection.
    fn latest_meta(
        &self,
        index: &mut Index,
        (record, source): (&LiveRecord, Slot),
        recent: &mut RecentUpdates,
    ) -> Option<RecordMeta> {
        let (page, slot) = (PageId::of(record.key, Layer::Updates), self.current().slot);
        let update = index.slot_of(record.key, Layer::Updates);
        if index.slot_of(record.key, record.layer) != Some(source) {
            return None;
        }
        if update != Some(slot) {
            return (update == record.update).then_some(record.meta);
        }
        // A record that is updated all the time would otherwise never be relocated.
        let table = index.segments[slot as usize].builder().table(page);
        let rows =
            recent.entry((slot, page)).or_insert_with(|| decode_table(page, table, Bitmap::ALL));
        Some(rows[rows.binary_search_by_key(&record.key.1, |row| row.seq).ok()?].meta)
    }

    /// Encodes the records of `relocation` that are still live.
    fn encode_relocation(
        &mut self,
        relocation: &Relocation,
        batch: &LiveRecords,
        recent: &mut RecentUpdates,
        updates: &mut Vec<(PageId, Row)>,
    ) {
        let mut index = self.index.lock();
        let with_meta = |record: &LiveRecord| {
            Some((record.key, self.latest_meta(&mut index, (record, batch.slot), recent)?))
        };
        let records: Vec<_> = relocation.records.iter().filter_map(with_meta).collect();
        drop(index);
        let mut body = None;
        for (key, meta) in records {
            let (mut start, offset) = self.begin_record();
            match relocation.kind {
                RelocationKind::MetaUpdate => self.encoder().write_meta_update(key, &meta),
                RelocationKind::Payload { start: from, end, parts, shared: false, lost } => {
                    let (parts, payload) = batch.payloads[from..end].split_at(parts * PART_LEN);
                    let parts: Vec<_> =
                        parts.chunks(PART_LEN).map(|it| decode_part(it).0).collect();
                    let write = |out: &mut Vec<u8>| out.extend_from_slice(payload);
                    self.encoder().write_put(key, &meta, record_flags(lost), &parts, write);
                }
                RelocationKind::Payload { start: from, end, shared: true, lost, .. } => {
                    let payload = &batch.payloads[from..end];
                    if body.is_none() {
                        self.encoder().write_body(|out| out.extend_from_slice(payload));
                        start = self.buffer.len();
                    }
                    let (body, length) = (*body.get_or_insert(offset), payload.len() as u64);
                    self.encoder().write_ref(key, &meta, record_flags(lost), body, length);
                }
            }
            updates.extend(Row::from_entry(&self.entry_at(start)));
            if let Some(current) = &mut self.current {
                current.summary_bytes += MAX_BYTES_PER_RECORD as u64;
            }
        }
    }

    /// Appends new releases for the dead records of a segment, which unpins the segments that hold
    /// the earlier tombstones.
    fn rewrite_tombstones(
        &mut self,
        now: Duration,
        scan: &DeadRecords,
        step: &mut StepOutput,
    ) -> io::Result<()> {
        let mut tombstone_slots: Vec<Slot> = Vec::new();
        for (keyspace, ranges) in &scan.dead {
            let mut ranges = &ranges[..];
            while !ranges.is_empty() {
                let mut bytes = Vec::new();
                let (mut count, mut end) = (0, 0);
                while let Some((&(first, last), rest)) = ranges.split_first() {
                    if bytes.len() >= MAX_RANGES_BYTES {
                        break;
                    }
                    push_range(&mut bytes, end, first, last);
                    (count, end, ranges) = (count + 1, last, rest);
                }
                let length = crate::format::RELEASE_PREFIX_LEN + bytes.len();
                let needed = Space { records: padded(length), summary: length };
                if !self.ensure_space(now, needed, step, &mut Vec::new())? {
                    return self.flush(now);
                }
                let (start, _) = self.begin_record();
                self.encoder().write_release(*keyspace, count, &bytes);
                self.index_record(&mut Arc::clone(&self.index).lock(), start);
                tombstone_slots.push(self.current().slot);
            }
        }
        self.flush(now)?;
        self.urgent = true;
        let mut index = self.index.lock();
        for &key in &scan.moved {
            let Some(slot) = index.slot_of(key, Layer::Records) else {
                // The record was released after the scan. The segment with its tombstone is unknown
                // here, so keep all existing dependencies.
                return Ok(());
            };
            tombstone_slots.push(slot);
        }
        for segment in &mut index.segments {
            if segment.generation < scan.start_generation
                && segment.tombstones_for.contains(&scan.slot)
            {
                segment.tombstones_for.retain(|&slot| slot != scan.slot);
                segment.retire_after = segment.retire_after.max(self.written);
            }
        }
        tombstone_slots.sort_unstable();
        tombstone_slots.dedup();
        for slot in tombstone_slots.into_iter().filter(|&slot| slot != scan.slot) {
            index.segments[slot as usize].add_tombstone_for(scan.slot);
        }
        self.reclaim.changed = true;
        self.stats.lock().tombstone_rewrites += 1;
        Ok(())
    }
}

/// The metadata updates of the current segment that a relocation has decoded.
type RecentUpdates = BTreeMap<(Slot, PageId), Vec<Row>>;

/// Whether relocating the live records makes progress. A segment without dead records can be half
/// empty because the next record did not fit, and its copy would then be just as empty.
fn is_worth_compacting(segment: &Segment) -> bool {
    let used_bytes = u64::from(segment.written.saturating_sub(RECORDS_OFFSET));
    let dead_bytes = used_bytes.saturating_sub(segment.usage.bytes);
    dead_bytes >= segment.bytes / 16 || segment.usage.bytes <= segment.bytes * 2 / 5
}

fn record_flags(lost: bool) -> u16 {
    if lost { crate::format::FLAG_LOST } else { 0 }
}

fn space_for_relocation(relocation: &Relocation) -> Space {
    let (meta_len, records) = (RecordMeta::MAX_LEN, relocation.records.len());
    let length = match relocation.kind {
        RelocationKind::MetaUpdate => PUT_PREFIX_LEN + meta_len,
        RelocationKind::Payload { start, end, shared: false, .. } => {
            PUT_PREFIX_LEN + meta_len + end - start
        }
        RelocationKind::Payload { start, end, shared: true, .. } => {
            PREFIX_LEN + end - start + records * padded(REF_PREFIX_LEN + meta_len)
        }
    };
    Space { records: padded(length), summary: records * MAX_BYTES_PER_RECORD }
}

/// Counts the free segments of the configured size.
pub(crate) fn free_count(index: &Index, segment_size: u64) -> usize {
    index.segments.iter().filter(|it| it.is_free() && it.bytes == segment_size).count()
}

/// Finds a free segment of at least `needed` bytes. It has the configured size unless the record is
/// larger than that and needs a segment that was prepared for it.
pub(super) fn find_free(index: &Index, segment_size: u64, needed: u64) -> Option<usize> {
    let fits = |bytes| if needed > segment_size { bytes >= needed } else { bytes == segment_size };
    index.segments.iter().position(|segment| segment.is_free() && fits(segment.bytes))
}

fn disk_bytes(index: &Index) -> u64 {
    index.segments.iter().map(|segment| segment.bytes).sum()
}
