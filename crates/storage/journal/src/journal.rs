//! The journal handle and its two background threads.

mod stall;
mod task;

use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fmt, io};

use bytes::Bytes;
use model::id::{KeyspaceId, Seq};
use parking_lot::Mutex;

use self::task::WriterTask;
use crate::disk::{Disk, LockGuard};
use crate::error::{OpenError, ReadError};
use crate::index::Index;
use crate::listener::Listener;
use crate::op::{Listing, Lsn, Op};
use crate::options::Options;
use crate::read::{self, ReadStats};
use crate::recovery::{self, JournalParts, Recovery};
use crate::segment_worker::{Job, JobResult, SegmentWorker};
use crate::size::SizeReader;
use crate::stats::Stats;
use crate::submit_queue::{ShutdownMode, SubmitQueue};
use crate::summary::Layer;
use crate::writer::{StepOutput, Writer};
use crate::{scrub, table};

/// An open journal, with a writer thread and a segment worker thread.
///
/// Dropping the handle without [`Journal::close`] is equivalent to killing the process: operations
/// that are not durable may be lost, and the next open has to scan the last segment.
pub struct Journal {
    shared: Arc<SharedState>,
    dir: PathBuf,
    /// `None` after shutdown.
    executor: Option<Executor>,
    /// Declared last so that the lock is released last.
    _lock: Box<dyn LockGuard>,
}

/// Runs the writer and the segment worker.
enum Executor {
    Threads { writer: JoinHandle<io::Result<()>>, worker: JoinHandle<()> },
    Task(Arc<Mutex<WriterTask>>),
}

/// State shared by the handle and both threads.
struct SharedState {
    submit_queue: Arc<SubmitQueue>,
    durable: AtomicU64,
    reserved_durable: AtomicU64,
    is_stalled: AtomicBool,
    reads: AtomicU64,
    read_bytes: AtomicU64,
    read_us: AtomicU64,
    index: Arc<Mutex<Index>>,
    stats: Arc<Mutex<Stats>>,
    listener: Arc<dyn Listener>,
}

impl fmt::Debug for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Journal").field("durable", &self.durable()).finish_non_exhaustive()
    }
}

impl Journal {
    /// Opens or creates the journal in `options.dir`. Blocks while reading the segment summaries and
    /// the last segment.
    pub fn open(
        options: Options,
        disk: Arc<dyn Disk>,
        listener: Arc<dyn Listener>,
    ) -> Result<(Self, Recovery), OpenError> {
        let (write_delay, dir) = (options.write_delay, options.dir.clone());
        let submit_queue = Arc::new(SubmitQueue::default());
        let JournalParts { writer, worker, recovery, lock, index, stats } =
            recovery::open(options, disk, &submit_queue)?;
        let shared = Arc::new(SharedState {
            submit_queue,
            durable: AtomicU64::new(0),
            reserved_durable: AtomicU64::new(0),
            is_stalled: AtomicBool::new(false),
            reads: AtomicU64::new(0),
            read_bytes: AtomicU64::new(0),
            read_us: AtomicU64::new(0),
            index,
            stats,
            listener,
        });
        let (jobs, job_queue) = mpsc::channel();
        let writer = WriterLoop {
            shared: Arc::clone(&shared),
            writer,
            jobs,
            write_delay,
            wake_at: Some(Duration::ZERO),
            batches: Vec::new(),
            job_results: Vec::new(),
        };
        let executor = if runtime::env::is_simulated() {
            Executor::Task(WriterTask::spawn(writer, worker, job_queue))
        } else {
            let shared = Arc::clone(&shared);
            Executor::Threads {
                worker: spawn("journal-worker", move || run_worker(&shared, worker, &job_queue)),
                writer: spawn("journal-writer", move || writer.run()),
            }
        };
        // Offline tools have no runtime.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(stall::watch(Arc::downgrade(&shared)));
        }
        let journal = Self { shared, dir, executor: Some(executor), _lock: lock };
        Ok((journal, recovery))
    }

    /// Submits operations, which take effect in order. Never blocks on the disk. Returns the LSN of
    /// the last operation submitted so far.
    ///
    /// Puts and drops are written and synced immediately, together with all other pending
    /// operations. Releases and metadata updates are otherwise delayed for batching
    /// ([`Options::write_delay`], [`Options::sync_delay`]), unless [`Journal::request_sync`] is
    /// called. A small log put first waits for the other ready tasks of the calling Tokio worker, so
    /// the caller must not block that worker until the put is durable.
    ///
    /// # Panics
    /// Panics if a payload is not smaller than [`Op::MAX_PAYLOAD_BYTES`].
    pub fn submit(&self, ops: Vec<Op>) -> Lsn {
        self.shared.submit_queue.submit(ops, false)
    }

    /// Like [`Journal::submit`], for operations that no client waits for. Puts wait up to
    /// [`Options::write_delay`], so that they share a sync.
    pub fn submit_deferred(&self, ops: Vec<Op>) -> Lsn {
        self.shared.submit_queue.submit(ops, true)
    }

    /// The durable watermark: all operations up to this LSN are on disk.
    pub fn durable(&self) -> Lsn {
        Lsn(self.shared.durable.load(Ordering::Acquire))
    }

    /// The reserved watermark: all operations up to this LSN are on disk, except other puts that are
    /// waiting for space. Never lower than [`Journal::durable`].
    pub fn reserved_durable(&self) -> Lsn {
        Lsn(self.shared.reserved_durable.load(Ordering::Acquire))
    }

    /// Requests an immediate sync of all submitted operations, including releases and metadata
    /// updates.
    pub fn request_sync(&self) {
        self.shared.submit_queue.request_sync();
    }

    /// While space is short, the journal also compacts segments that are only a quarter dead, and
    /// deletes the free segments that it can do without. It does the former on a full disk anyway.
    pub fn set_space_short(&self, is_short: bool) {
        self.shared.index.lock().is_space_short = is_short;
        self.shared.submit_queue.wake_writer();
    }

    /// Reads payloads and appends one result per sequence number to `out`. Blocks on disk I/O.
    ///
    /// A record is readable from the time its put is durable until it is released. Adjacent records
    /// are fetched with one read and share a buffer of at most 256 KiB.
    pub fn read(
        &self,
        keyspace: KeyspaceId,
        seqs: &[Seq],
        out: &mut Vec<Result<Bytes, ReadError>>,
    ) {
        self.count_reads(|stats| *stats = read::read(&self.shared.index, keyspace, seqs, out));
        for (seq, result) in seqs.iter().zip(&out[out.len() - seqs.len()..]) {
            if result.as_ref().is_err_and(ReadError::is_damage) {
                self.shared.index.lock().damaged_records.insert((keyspace, *seq));
                self.shared.submit_queue.wake_writer();
            }
        }
    }

    /// For each record, reads the [parts](crate::op::DividedBytes) with the given zero-based numbers.
    /// Blocks on disk I/O.
    ///
    /// The result is `None` if the record has no such parts or one cannot be read. [`Journal::read`]
    /// then returns the whole record, or the reason.
    pub fn read_parts(
        &self,
        keyspace: KeyspaceId,
        requests: &[(Seq, Vec<u32>)],
    ) -> Vec<Option<Vec<Bytes>>> {
        self.count_reads(|stats| read::read_parts(&self.shared.index, keyspace, requests, stats))
    }

    /// Lists the live records among `seqs` in ascending order, with their latest metadata. That is
    /// an error if neither the record nor the summary of its segment can be read. Blocks on disk I/O.
    pub fn list(&self, keyspace: KeyspaceId, seqs: &RangeInclusive<Seq>) -> io::Result<Listing> {
        self.count_reads(|stats| table::list(&self.shared.index, keyspace, seqs, stats))
    }

    /// Checks that no segment has been deleted or replaced. Reads cannot tell, because the file
    /// stays open until the scrub has moved its records. Blocks on disk I/O.
    ///
    /// # Errors
    /// Names the first such file.
    pub fn check_files(&self) -> io::Result<()> {
        scrub::check_present(&self.dir, &self.shared.index)
    }

    /// Returns a handle with which to measure keyspaces.
    pub fn size_reader(&self) -> SizeReader {
        SizeReader(Arc::clone(&self.shared.index))
    }

    fn count_reads<T>(&self, read: impl FnOnce(&mut ReadStats) -> T) -> T {
        let (started, mut stats) = (Instant::now(), ReadStats::default());
        let result = read(&mut stats);
        self.shared.read_us.fetch_add(started.elapsed().as_micros() as u64, Ordering::Relaxed);
        self.shared.reads.fetch_add(stats.preads, Ordering::Relaxed);
        self.shared.read_bytes.fetch_add(stats.bytes, Ordering::Relaxed);
        result
    }

    pub(crate) fn has_record(&self, keyspace: KeyspaceId, seq: Seq) -> bool {
        self.shared.index.lock().slot_of((keyspace, seq), Layer::Records).is_some()
    }

    /// Whether writes have been waiting for three seconds without progress. Updated every second.
    pub fn is_stalled(&self) -> bool {
        self.shared.is_stalled.load(Ordering::Relaxed)
    }

    pub fn stats(&self) -> Stats {
        let (bytes, submitted) = self.shared.submit_queue.load();
        let index = self.shared.index.lock();
        let counters = *self.shared.stats.lock();
        let mut stats = counters.with_index(&index);
        drop(index);
        stats.pending_bytes = bytes as u64;
        stats.pending_ops = submitted - self.durable().0.min(submitted);
        stats.reads = self.shared.reads.load(Ordering::Relaxed);
        stats.read_bytes = self.shared.read_bytes.load(Ordering::Relaxed);
        stats.read_us = self.shared.read_us.load(Ordering::Relaxed);
        stats
    }

    /// Waits until all submitted operations are durable, seals the journal and releases the lock.
    ///
    /// # Errors
    /// Returns an error if any write has failed. Returns `StorageFull` if puts are still waiting
    /// for space; all other operations are then durable, and the listener is not notified of a
    /// failure.
    pub fn close(mut self) -> io::Result<()> {
        self.shutdown(ShutdownMode::Close)
    }

    fn shutdown(&mut self, shutdown: ShutdownMode) -> io::Result<()> {
        self.shared.submit_queue.shutdown(shutdown);
        match self.executor.take() {
            Some(Executor::Threads { writer, worker }) => {
                let result = writer.join().unwrap_or_else(|_| Err(panic_error("writer")));
                worker.join().map_err(|_| panic_error("segment worker")).and(result)
            }
            Some(Executor::Task(task)) => task.lock().join(),
            None => Ok(()),
        }
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        // A no-op after `close`. Otherwise there is no caller to return an error to.
        drop(self.shutdown(ShutdownMode::Abort));
    }
}

fn spawn<T: Send + 'static>(
    name: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    thread::Builder::new().name(name.into()).spawn(body).expect("failed to spawn a journal thread")
}

fn panic_error(thread: &str) -> io::Error {
    io::Error::other(format!("journal {thread} thread panicked"))
}

fn run_worker(shared: &SharedState, mut worker: SegmentWorker, jobs: &mpsc::Receiver<Job>) {
    while let Ok(job) = jobs.recv() {
        // A panic must fail the journal, or the writer would wait for the result forever.
        let result = catch_unwind(AssertUnwindSafe(|| worker.run(job)));
        let result = result.unwrap_or_else(|_| {
            worker.failed = true;
            JobResult::Failed(panic_error("segment worker"))
        });
        shared.submit_queue.push_job_result(result);
    }
}

/// How the writer stopped, if it did not fail.
enum WriterExit {
    /// Closed cleanly or aborted.
    Normal,
    /// Puts that were waiting for disk space have been discarded.
    DiskFull,
}

/// Feeds the writer from the submit queue and publishes its progress.
struct WriterLoop {
    shared: Arc<SharedState>,
    writer: Writer,
    jobs: mpsc::Sender<Job>,
    write_delay: Duration,
    /// When a step is due even without input, measured from the start of the loop.
    wake_at: Option<Duration>,
    batches: Vec<Vec<Op>>,
    job_results: Vec<JobResult>,
}

impl WriterLoop {
    fn run(mut self) -> io::Result<()> {
        let epoch = Instant::now();
        let body = AssertUnwindSafe(|| {
            loop {
                if let Some(exit) =
                    self.step(self.wake_at.map(|at| epoch + at), || epoch.elapsed())?
                {
                    return Ok(exit);
                }
            }
        });
        let result = catch_unwind(body).unwrap_or_else(|_| Err(panic_error("writer")));
        self.finish(result)
    }

    /// Waits for input until `deadline` and runs one writer step. Returns `None` unless the writer
    /// has stopped.
    fn step(
        &mut self,
        deadline: Option<Instant>,
        now: impl FnOnce() -> Duration,
    ) -> io::Result<Option<WriterExit>> {
        let Self { shared, writer, batches, job_results, .. } = self;
        let (force_sync, shutdown) =
            shared.submit_queue.take(deadline, self.write_delay, |pending| {
                std::mem::swap(&mut pending.batches, batches);
                std::mem::swap(&mut pending.job_results, job_results);
                (std::mem::take(&mut pending.force_sync), pending.shutdown)
            });
        match shutdown {
            ShutdownMode::Running => {}
            ShutdownMode::Close => writer.close(),
            ShutdownMode::Abort => return Ok(Some(WriterExit::Normal)),
        }
        let step = writer.step(now(), batches, job_results, force_sync)?;
        self.wake_at = step.wake_at;
        let is_idle = step.idle;
        apply_step(shared, step, &self.jobs);
        match shutdown {
            ShutdownMode::Close if writer.is_stuck() => Ok(Some(WriterExit::DiskFull)),
            ShutdownMode::Close if is_idle => writer.finish().map(|()| Some(WriterExit::Normal)),
            _ => Ok(None),
        }
    }

    /// Rejects further input and reports a failure to the listener.
    fn finish(&self, result: io::Result<WriterExit>) -> io::Result<()> {
        let shared = &self.shared;
        shared.submit_queue.close();
        match result {
            Ok(WriterExit::Normal) => Ok(()),
            // A full disk is not a disk failure, so only the caller of `close` gets the error.
            Ok(WriterExit::DiskFull) => Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "disk is full; the journal was closed with unwritten records",
            )),
            Err(error) => {
                shared.stats.lock().failed = true;
                shared.listener.on_failed(&error);
                Err(error)
            }
        }
    }
}

fn apply_step(shared: &SharedState, step: StepOutput, jobs: &mpsc::Sender<Job>) {
    if step.consumed_bytes > 0 {
        shared.submit_queue.on_bytes_consumed(step.consumed_bytes);
    }
    for job in step.jobs {
        // The segment worker outlives the writer unless it panicked, which `close` reports.
        if jobs.send(job).is_err() {
            break;
        }
    }
    // Producers must learn of a full disk before a confirm lets them send more.
    if let Some(full) = step.full {
        shared.listener.on_full(full);
    }
    if let Some(lsn) = step.reserved_durable {
        shared.reserved_durable.store(lsn.0, Ordering::Release);
    }
    if let Some(lsn) = step.durable {
        shared.durable.store(lsn.0, Ordering::Release);
    }
    if let Some(lsn) = step.log_durable {
        shared.listener.on_log_durable(lsn);
    }
    if let Some(lsn) = step.durable {
        shared.listener.on_durable(lsn);
    }
    if let Some(lsn) = step.reserved_durable {
        shared.listener.on_reserved_durable(lsn);
    }
    if step.has_lost_file {
        shared.listener.on_damage(&[]);
    }
    if !step.damaged_records.is_empty() {
        shared.listener.on_damage(&step.damaged_records);
    }
}
