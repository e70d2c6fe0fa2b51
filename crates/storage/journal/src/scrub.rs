//! The background scrub, which finds damage in an open journal. It runs on the segment worker.
//!
//! Every few seconds it checks that the files are in place and have their length. A *pass*
//! verifies the checksums of one segment after another, at a limited rate.
//!
//! The segment's tables identify the live records in a damaged range, which the writer reports to
//! the listener. The writer also compacts the segment and removes it. A deleted or replaced file
//! loses no record that way, because it is still open.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::disk::tolerant::TolerantReader;
use crate::disk::{File, is_disk_full, is_out_of_descriptors};
use crate::format::{RECORDS_OFFSET, SegmentHeader};
use crate::index::{Index, Segment, SegmentState, Slot};
use crate::options::Options;
use crate::scan::{find_corruptions, is_summary_intact, read_header};
use crate::segment_worker::{SegmentWorker, file_name};
use crate::table;

/// Maximum time between two checks of the files.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The schedule of the scrub. Times are on the writer's clock.
#[derive(Debug, Default)]
pub(crate) struct Scrubber {
    rate: u64,
    interval: Duration,
    check_files_at: Duration,
    next_pass_at: Duration,
    /// The rate limit allows the next segment to be read at this time.
    read_at: Duration,
    /// The segments that remain in this pass.
    remaining: Vec<Slot>,
}

/// The result of one scrub job.
#[derive(Debug, Default)]
pub(crate) struct ScrubOutcome {
    pub(crate) next_run: Duration,
    pub(crate) bytes: u64,
    pub(crate) ends_pass: bool,
    pub(crate) damaged_files: u64,
    /// A segment in use was deleted, replaced or truncated.
    pub(crate) has_lost_file: bool,
}

impl Scrubber {
    pub(crate) fn new(options: &Options) -> Self {
        Self { rate: options.scrub_rate, interval: options.scrub_interval, ..Self::default() }
    }

    pub(crate) fn first_run(options: &Options) -> Duration {
        options.scrub_interval.min(FILE_CHECK_INTERVAL)
    }

    fn next_read(&self) -> Duration {
        if self.remaining.is_empty() { self.read_at.max(self.next_pass_at) } else { self.read_at }
    }
}

fn has_records(segment: &Segment) -> bool {
    matches!(segment.state, SegmentState::Current | SegmentState::Sealed)
        && segment.written > RECORDS_OFFSET
}

/// Fails if the file of a segment was deleted or replaced. Can run on any thread.
pub(crate) fn check_present(dir: &Path, index: &Mutex<Index>) -> io::Result<()> {
    let file_in_use = |slot: Slot| {
        let segment = &index.lock().segments[slot as usize];
        segment.file.clone().filter(|_| segment.state != SegmentState::Retiring)
    };
    let slots = index.lock().segments.len();
    for slot in (0..).take(slots) {
        let Some(file) = file_in_use(slot) else { continue };
        let path = dir.join(file_name(slot));
        // The worker can remove the segment meanwhile.
        if !file.is_at(&path)? && file_in_use(slot).is_some_and(|now| Arc::ptr_eq(&now, &file)) {
            return Err(io::Error::other(format!("{} was deleted or replaced", path.display())));
        }
    }
    Ok(())
}

impl SegmentWorker {
    pub(crate) fn scrub(&mut self, now: Duration) -> io::Result<ScrubOutcome> {
        let mut outcome = ScrubOutcome::default();
        if self.scrubber.rate == 0 {
            // Recovery needs the synced lengths to distinguish damage from a torn write.
            outcome.next_run = now + FILE_CHECK_INTERVAL;
            return match self.manifest.sync_if_dirty() {
                Err(error) if !is_disk_full(&error) => Err(error),
                _ => Ok(outcome),
            };
        }
        if self.scrubber.check_files_at <= now {
            self.scrubber.check_files_at = now + self.scrubber.interval.min(FILE_CHECK_INTERVAL);
            match self.check_files(&mut outcome) {
                Err(error) if is_disk_full(&error) || is_out_of_descriptors(&error) => {}
                // The whole directory is gone, so no further write may be reported as durable.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    let dir = self.dir.display();
                    return Err(io::Error::other(format!("directory {dir} was deleted: {error}")));
                }
                checked => checked?,
            }
        }
        if self.scrubber.next_read() <= now {
            if self.scrubber.remaining.is_empty() {
                let index = self.index.lock();
                let in_use = (0..).zip(&index.segments).filter(|(_, segment)| has_records(segment));
                self.scrubber.remaining = in_use.map(|(slot, _)| slot).collect();
                self.scrubber.next_pass_at = now + self.scrubber.interval;
            }
            if let Some(slot) = self.scrubber.remaining.pop() {
                // Media errors count as corruption. Other read errors may be transient.
                drop(self.verify_segment(slot, &mut outcome));
            }
            outcome.ends_pass = self.scrubber.remaining.is_empty();
            let pause = outcome.bytes.saturating_mul(1_000_000) / self.scrubber.rate;
            self.scrubber.read_at = now + Duration::from_micros(pause);
        }
        outcome.next_run = self.scrubber.next_read().min(self.scrubber.check_files_at);
        Ok(outcome)
    }

    /// Only this worker creates and removes segment files, so any other change is damage.
    fn check_files(&self, outcome: &mut ScrubOutcome) -> io::Result<()> {
        // Fails if the whole directory is gone.
        self.disk.list(&self.dir)?;
        let files: Vec<(Slot, Arc<dyn File>, u64)> = (0..)
            .zip(&self.index.lock().segments)
            .filter(|(_, segment)| !segment.damaged && segment.state != SegmentState::Retiring)
            .filter_map(|(slot, segment)| Some((slot, segment.file.clone()?, segment.bytes)))
            .collect();
        for (slot, file, bytes) in files {
            if self.is_unlinked(slot, &*file) || file.length().is_ok_and(|length| length < bytes) {
                outcome.has_lost_file |= has_records(&self.index.lock().segments[slot as usize]);
                drop(self.verify_segment(slot, outcome));
                self.index.lock().mark_damaged(slot);
            }
        }
        outcome.damaged_files += u64::from(self.manifest.scrub(&*self.disk, &self.dir)?);
        if let Some(file) = &self.position_file {
            outcome.damaged_files += u64::from(file.scrub(&*self.disk));
        }
        Ok(())
    }

    /// Only this worker frees segments, so the segment cannot be reused meanwhile.
    fn verify_segment(&self, slot: Slot, outcome: &mut ScrubOutcome) -> io::Result<()> {
        let index = self.index.lock();
        let segment = &index.segments[slot as usize];
        let Some(file) = segment.file.clone().filter(|_| has_records(segment)) else {
            return Ok(());
        };
        let Segment { generation, bytes, seed, written, state, .. } = *segment;
        drop(index);
        let header = SegmentHeader { free: false, generation, bytes, uid: self.uid };
        let file = TolerantReader::new(&*file);
        outcome.bytes += u64::from(written);
        let corruptions = find_corruptions(&file, written, seed, &mut |_| {})?;
        let is_corrupt = |offset| {
            let next = corruptions.partition_point(|found| found.offset + found.bytes <= offset);
            corruptions.get(next).is_some_and(|found| found.offset <= offset)
        };
        let unreadable = table::measure_live(&self.index, slot, |page, row| {
            // Payloads that compaction found corrupt have valid checksums.
            if row.is_lost || is_corrupt(row.offset) {
                self.index.lock().damaged_records.insert((page.keyspace, row.seq));
            }
        })?;
        self.index.lock().damaged_records.extend(unreadable);
        if !corruptions.is_empty()
            || read_header(&file)? != Ok(header)
            || state == SegmentState::Sealed && !is_summary_intact(&file, &header, seed)?
        {
            self.index.lock().mark_damaged(slot);
        }
        Ok(())
    }
}
