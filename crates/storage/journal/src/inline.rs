//! A single-threaded journal for simulations and tests.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::id::{KeyspaceId, Seq};
use parking_lot::Mutex;

use crate::disk::{Disk, LockGuard};
use crate::error::{OpenError, ReadError};
use crate::index::Index;
use crate::op::{Listing, Lsn, Op};
use crate::options::Options;
use crate::read::{self, ReadStats};
use crate::recovery::{self, JournalParts, Recovery};
use crate::segment_worker::{Job, JobResult, SegmentWorker};
use crate::stats::Stats;
use crate::submit_queue::SubmitQueue;
use crate::table;
use crate::writer::Writer;

/// Runs the production writer and segment worker step by step, on the caller's thread and clock.
#[derive(Debug)]
pub struct InlineJournal {
    writer: Writer,
    worker: SegmentWorker,
    index: Arc<Mutex<Index>>,
    stats: Arc<Mutex<Stats>>,
    batches: Vec<Vec<Op>>,
    job_results: Vec<JobResult>,
    jobs: VecDeque<Job>,
    submitted: u64,
    durable: u64,
    log_durable: Lsn,
    reserved_durable: u64,
    full: bool,
    damaged_records: BTreeSet<(KeyspaceId, Seq)>,
    wake_at: Option<Duration>,
    idle: bool,
    _lock: Box<dyn LockGuard>,
}

impl InlineJournal {
    /// Opens or creates the journal in `options.dir`.
    pub fn open(options: Options, disk: Arc<dyn Disk>) -> Result<(Self, Recovery), OpenError> {
        let submit_queue = Arc::new(SubmitQueue::default());
        let JournalParts { writer, worker, recovery, lock, index, stats } =
            recovery::open(options, disk, &submit_queue)?;
        let journal = Self {
            writer,
            worker,
            index,
            stats,
            batches: Vec::new(),
            job_results: Vec::new(),
            jobs: VecDeque::new(),
            submitted: 0,
            durable: 0,
            log_durable: Lsn(0),
            reserved_durable: 0,
            full: false,
            damaged_records: BTreeSet::new(),
            wake_at: None,
            idle: false,
            _lock: lock,
        };
        Ok((journal, recovery))
    }

    /// Queues operations for the next step and returns the LSN of the last operation.
    pub fn submit(&mut self, ops: Vec<Op>) -> Lsn {
        self.submitted += ops.len() as u64;
        if !ops.is_empty() {
            self.batches.push(ops);
        }
        Lsn(self.submitted)
    }

    /// Runs one writer step at time `now`.
    ///
    /// # Errors
    /// Returns an error if the disk fails. The failure is permanent.
    pub fn step(&mut self, now: Duration, force_sync: bool) -> io::Result<()> {
        let step = self.writer.step(now, &mut self.batches, &mut self.job_results, force_sync)?;
        if let Some(lsn) = step.durable {
            assert!(lsn.0 > self.durable && lsn.0 <= self.submitted, "the watermark only grows");
            self.durable = lsn.0;
        }
        if let Some(lsn) = step.reserved_durable {
            assert!(
                lsn.0 > self.reserved_durable && lsn.0 <= self.submitted,
                "the watermark only grows"
            );
            self.reserved_durable = lsn.0;
        }
        assert!(
            self.reserved_durable >= self.durable,
            "the reserved watermark must not lag behind the durable watermark"
        );
        self.log_durable = step.log_durable.unwrap_or(self.log_durable);
        self.full = step.full.unwrap_or(self.full);
        self.damaged_records.extend(step.damaged_records);
        self.wake_at = step.wake_at;
        self.idle = step.idle;
        self.jobs.extend(step.jobs);
        Ok(())
    }

    /// Runs one segment worker job. Returns `false` if no job is queued.
    pub fn run_job(&mut self) -> bool {
        let Some(job) = self.jobs.pop_front() else { return false };
        self.job_results.push(self.worker.run(job));
        true
    }

    /// The durable watermark.
    pub fn durable(&self) -> Lsn {
        Lsn(self.durable)
    }

    /// The log watermark; see [`crate::listener::Listener::on_log_durable`].
    pub fn log_durable(&self) -> Lsn {
        self.log_durable
    }

    /// The reserved watermark; see [`crate::journal::Journal::reserved_durable`].
    pub fn reserved_durable(&self) -> Lsn {
        Lsn(self.reserved_durable)
    }

    /// The LSN of the last submitted operation.
    pub fn submitted(&self) -> Lsn {
        Lsn(self.submitted)
    }

    /// The records that the scrub has reported as damaged.
    pub fn damaged_records(&self) -> &BTreeSet<(KeyspaceId, Seq)> {
        &self.damaged_records
    }

    /// Whether the disk is full.
    pub fn is_full(&self) -> bool {
        self.full
    }

    /// The time at which a step is due even without new operations.
    pub fn wake_at(&self) -> Option<Duration> {
        self.wake_at
    }

    /// Whether the last step left nothing to do.
    pub fn is_idle(&self) -> bool {
        self.idle && self.batches.is_empty() && self.job_results.is_empty() && self.jobs.is_empty()
    }

    /// Reads payloads, as [`crate::journal::Journal::read`].
    pub fn read(
        &self,
        keyspace: KeyspaceId,
        seqs: &[Seq],
        out: &mut Vec<Result<Bytes, ReadError>>,
    ) {
        read::read(&self.index, keyspace, seqs, out);
    }

    /// See [`Journal::read_parts`](crate::journal::Journal::read_parts).
    pub fn read_parts(
        &self,
        keyspace: KeyspaceId,
        requests: &[(Seq, Vec<u32>)],
    ) -> Vec<Option<Vec<Bytes>>> {
        read::read_parts(&self.index, keyspace, requests, &mut ReadStats::default())
    }

    /// See [`Journal::list`](crate::journal::Journal::list).
    pub fn list(&self, keyspace: KeyspaceId, seqs: &RangeInclusive<Seq>) -> io::Result<Listing> {
        table::list(&self.index, keyspace, seqs, &mut ReadStats::default())
    }

    pub fn stats(&self) -> Stats {
        let index = self.index.lock();
        self.stats.lock().with_index(&index)
    }

    /// Runs steps and jobs until the journal is idle, for at most `max_steps` steps. Returns the
    /// advanced simulated time.
    pub fn run_until_idle(&mut self, mut now: Duration, max_steps: u32) -> io::Result<Duration> {
        for _ in 0..max_steps {
            self.step(now, true)?;
            while self.run_job() {}
            if self.is_idle() && self.durable == self.submitted {
                break;
            }
            now += Duration::from_millis(11);
        }
        Ok(now)
    }

    /// Makes everything durable and seals the journal.
    pub fn close(mut self, mut now: Duration) -> io::Result<()> {
        self.writer.close();
        loop {
            self.step(now, true)?;
            while self.run_job() {}
            if self.is_idle() {
                return self.writer.finish();
            }
            if self.writer.is_stuck() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            now += Duration::from_millis(11);
        }
    }
}
