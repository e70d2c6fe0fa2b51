//! Simulated storage: the production journal state machine on an in-memory disk that can fail
//! writes and loses unsynced data on power loss.
//!
//! ```text
//!  submit ─► writer task waits for the drive's sync latency ─► durable, or lost in a crash
//! ```

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io};

use admin_api::view::copy::SavedCopy;
use bytes::{Bytes, BytesMut};
use journal::atomic_file;
use journal::disk::{Disk as _, LockResult};
use journal::error::ReadError;
use journal::inline::InlineJournal;
use journal::listener::Listener as _;
use journal::op::{Lsn, Op, Payload};
use journal::options::Options;
use journal::recovery::Recovery;
use journal::sim::SimDisk;
use journal_activation::copy_state::{CopyState, StateRecord};
use journal_activation::file::{self, JournalUid};
use journal_activation::register::Incarnation;
use journal_activation::sequence::ActivationSequence;
use journal_pair::active::{self, PairContext};
use journal_pair::dir::{DECLARATIONS_FILE, DirContents, STATE_FILE};
use journal_pair::io_progress::IoProgress;
use journal_pair::listener::JournalListener;
use journal_pair::storage::{JournalDir, JournalDirs, JournalStore, OpenFailure, OpenedJournal};
use model::id::{NodeId, Seq, StreamId};
use parking_lot::Mutex;
use runtime::task;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::oracle::{self, MessageId};
use super::world::World;
use crate::quorum_queue::rng::Rng;

/// Limit on state machine steps per writer wake-up and when closing the journal.
const MAX_JOURNAL_STEPS: u32 = 1000;

/// A node's drive, which persists across boots.
pub(super) struct Drive {
    pub(super) node: NodeId,
    pub(super) disk: SimDisk,
    latency: Mutex<(Rng, SyncLatency)>,
}

/// Inclusive range of the time that a sync takes.
#[derive(Debug, Clone, Copy)]
pub(super) struct SyncLatency {
    pub(super) min_ms: u64,
    pub(super) max_ms: u64,
}

impl fmt::Debug for Drive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Drive").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Drive {
    pub(super) fn new(node: NodeId, mut rng: Rng, latency: SyncLatency) -> Arc<Self> {
        let disk = SimDisk::new(rng.next());
        Arc::new(Self { node, disk, latency: Mutex::new((rng, latency)) })
    }

    pub(super) fn set_latency(&self, latency: SyncLatency) {
        self.latency.lock().1 = latency;
    }

    fn next_sync_delay(&self) -> Duration {
        let (rng, latency) = &mut *self.latency.lock();
        rng.millis(latency.min_ms, latency.max_ms)
    }
}

/// The journal directories on a drive, as used by one boot of the node.
#[derive(Debug)]
pub(super) struct SimJournalDirs {
    pub(super) drive: Arc<Drive>,
    pub(super) world: Weak<World>,
}

impl JournalDirs for SimJournalDirs {
    fn open_dir(
        &self,
        name: &str,
        journal: JournalUid,
    ) -> io::Result<(Arc<dyn JournalDir>, DirContents)> {
        let disk = &self.drive.disk;
        let path = Path::new("/journals").join(name);
        disk.create_dir(&path)?;
        let LockResult::Acquired(lock) = disk.lock(&atomic_file::lock_file(&path))? else {
            return Err(io::Error::other("journal directory is locked by another driver"));
        };
        let dir = SimJournalDir {
            dirs: Self { drive: Arc::clone(&self.drive), world: Weak::clone(&self.world) },
            journal,
            path,
            last_opened: Mutex::default(),
            _lock: lock,
        };
        let found = dir.inspect()?;
        Ok((Arc::new(dir), found))
    }
}

#[derive(Debug)]
struct SimJournalDir {
    dirs: SimJournalDirs,
    journal: JournalUid,
    path: PathBuf,
    /// The journal most recently opened in this directory.
    last_opened: Mutex<Weak<JournalWriter>>,
    _lock: Box<dyn journal::disk::LockGuard>,
}

impl SimJournalDir {
    fn data_dir(&self) -> PathBuf {
        self.path.join("data")
    }

    fn is_empty(&self) -> io::Result<bool> {
        let disk = &self.dirs.drive.disk;
        match disk.list(&self.data_dir()) {
            Ok(names) if names.is_empty() => Ok(true),
            Ok(_) => Ok(journal::inspect::inspect(disk, &self.data_dir(), false)
                .is_ok_and(|found| found.report.records == 0)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Fails the run if the copy is still open.
    fn check_closed(&self, operation: &str) {
        let (world, node) = (self.dirs.world.upgrade(), self.dirs.drive.node);
        let open = self.last_opened.lock().upgrade();
        if open.is_some_and(|open| open.journal.lock().is_some())
            && let Some(world) = world
        {
            world.fail(format!("attempt to {operation} on node {node} while it is open"));
        }
    }
}

impl JournalDir for SimJournalDir {
    fn inspect(&self) -> io::Result<DirContents> {
        let disk = &self.dirs.drive.disk;
        let (record, corruption) = match atomic_file::open(disk, &self.path, STATE_FILE)? {
            None => (StateRecord::NONE, None),
            Some(bytes) => match file::decode(self.journal, &bytes) {
                Ok(record) => (record, None),
                Err(error) => (StateRecord::NONE, Some(error)),
            },
        };
        let is_empty = self.is_empty()?;
        if let Some(world) = self.dirs.world.upgrade() {
            if let Some(corruption) = &corruption {
                world.fail(format!(
                    "corrupt state file on node {}: {corruption}",
                    self.dirs.drive.node
                ));
            }
            world.on_record(self.dirs.drive.node, &record);
        }
        Ok(DirContents {
            record,
            state_file_error: corruption,
            vacant: is_empty,
            saved: Vec::new(),
        })
    }

    fn set_sequence(&self, to: ActivationSequence, _: bool) -> io::Result<String> {
        let record = self.inspect()?.record;
        self.write_state(&StateRecord { state: CopyState::Valid(to), ..record })?;
        Ok(record.state.to_string())
    }

    fn write_state(&self, record: &StateRecord) -> io::Result<()> {
        let bytes = file::encode(self.journal, record);
        atomic_file::replace(&self.dirs.drive.disk, &self.path, STATE_FILE, &bytes)?;
        if let Some(world) = self.dirs.world.upgrade() {
            world.on_record(self.dirs.drive.node, record);
        }
        Ok(())
    }

    fn archive(&self, record: &StateRecord) -> io::Result<()> {
        self.check_closed("archive the copy");
        if let Some(world) = self.dirs.world.upgrade() {
            world.on_discard(self.dirs.drive.node, record, self.is_empty()?);
        }
        let (disk, data) = (&self.dirs.drive.disk, self.data_dir());
        let names = match disk.list(&data) {
            Ok(names) => names,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error),
        };
        for name in names {
            disk.remove(&data.join(name))?;
        }
        disk.sync_dir(&data)
    }

    fn prune(&self, _: Option<u64>) -> io::Result<()> {
        Ok(())
    }

    fn adopt(&self, sequence: ActivationSequence, incarnation: Incarnation) -> io::Result<String> {
        let before = self.inspect()?.record;
        let state = CopyState::Valid(sequence);
        self.write_state(&StateRecord { state, incarnation: Some(incarnation) })?;
        Ok(before.state.to_string())
    }

    fn discard(&self) -> io::Result<String> {
        let record = self.inspect()?.record;
        self.write_state(&StateRecord::NONE)?;
        self.archive(&record)?;
        Ok(record.state.to_string())
    }

    fn restore(&self, name: &str) -> io::Result<String> {
        Err(io::Error::other(format!("saved copy {name} not found")))
    }

    fn saved_copies(&self) -> io::Result<Vec<SavedCopy>> {
        Ok(Vec::new())
    }

    fn write_declarations(&self, text: &str) -> io::Result<()> {
        atomic_file::replace(&self.dirs.drive.disk, &self.path, DECLARATIONS_FILE, text.as_bytes())
    }

    fn open(
        &self,
        cx: &PairContext,
        name: &str,
        _: &IoProgress,
    ) -> Result<OpenedJournal, OpenFailure> {
        self.check_closed("open the copy");
        let listener =
            Arc::new(JournalListener::new(name, cx.failed.clone(), Arc::clone(&cx.alarms)));
        let mut options = Options::new(self.data_dir());
        options.segment_bytes = 1 << 20;
        let (disk, drive) = (self.dirs.drive.disk.clone(), Arc::clone(&self.dirs.drive));
        let (journal, recovery) = InlineJournal::open(options, Arc::new(disk))
            .map_err(|error| active::on_open_error(cx, name, &error))?;
        let ids = recovered_message_ids(&journal, &recovery).map_err(OpenFailure::other)?;
        if let Some(world) = self.dirs.world.upgrade() {
            world.on_opened(drive.node, ids);
        }
        let writer = Arc::new(JournalWriter {
            world: Weak::clone(&self.dirs.world),
            drive,
            journal: Mutex::new(Some(journal)),
            unsynced: Mutex::default(),
            reported_lsn: Mutex::default(),
            work: Notify::new(),
            sync_requested: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
            opened_at: Instant::now(),
            listener: Arc::clone(&listener),
        });
        *self.last_opened.lock() = Arc::downgrade(&writer);
        task::spawn(Arc::clone(&writer).run());
        Ok((Box::new(SimJournal { writer }), recovery, listener))
    }
}

fn recovered_message_ids(
    journal: &InlineJournal,
    recovery: &Recovery,
) -> io::Result<BTreeSet<MessageId>> {
    let mut ids = BTreeSet::new();
    for stream in recovery.streams() {
        let (mut seqs, mut read) = (Vec::new(), Vec::new());
        recovery.for_each_in_stream(stream.stream, |seq, _, _| seqs.push(seq))?;
        journal.read(stream.stream, &seqs, &mut read);
        ids.extend(read.iter().flatten().filter_map(|payload| oracle::find_message_id(payload)));
    }
    Ok(ids)
}

/// An open journal.
#[derive(Debug)]
struct SimJournal {
    writer: Arc<JournalWriter>,
}

struct JournalWriter {
    world: Weak<World>,
    drive: Arc<Drive>,
    journal: Mutex<Option<InlineJournal>>,
    /// Messages that are submitted but not yet durable.
    unsynced: Mutex<VecDeque<(Lsn, MessageId)>>,
    reported_lsn: Mutex<Lsn>,
    work: Notify,
    sync_requested: AtomicBool,
    /// Set when the journal is closed, dropped or has failed.
    stopped: AtomicBool,
    opened_at: Instant,
    listener: Arc<JournalListener>,
}

impl fmt::Debug for JournalWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").finish_non_exhaustive()
    }
}

impl JournalWriter {
    async fn run(self: Arc<Self>) {
        loop {
            let due = self.journal.lock().as_ref().and_then(InlineJournal::wake_at);
            let due = async {
                match due {
                    Some(due) => tokio::time::sleep_until(self.opened_at + due).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = self.work.notified() => {}
                () = due => {}
            }
            let delay = self.drive.next_sync_delay();
            if delay > Duration::ZERO {
                tokio::time::sleep(delay).await;
            }
            if self.stopped.load(Ordering::Acquire) {
                return;
            }
            if let Err(error) = self.step() {
                self.stopped.store(true, Ordering::Release);
                self.listener.on_failed(&error);
                return;
            }
        }
    }

    fn step(&self) -> io::Result<()> {
        let (durable, full) = {
            let mut guard = self.journal.lock();
            let Some(journal) = guard.as_mut() else { return Ok(()) };
            let now = self.opened_at.elapsed();
            let sync_requested = self.sync_requested.swap(false, Ordering::AcqRel);
            for _ in 0..MAX_JOURNAL_STEPS {
                journal.step(now, sync_requested)?;
                let mut worked = false;
                while journal.run_job() {
                    worked = true;
                }
                if !worked {
                    break;
                }
            }
            (journal.durable(), journal.is_full())
        };
        self.report_durable(durable);
        if self.listener.is_full() != full {
            self.listener.on_full(full);
        }
        Ok(())
    }

    fn report_durable(&self, durable: Lsn) {
        {
            let mut reported_lsn = self.reported_lsn.lock();
            if *reported_lsn >= durable {
                return;
            }
            *reported_lsn = durable;
        }
        let mut ids = Vec::new();
        {
            let mut unsynced = self.unsynced.lock();
            while let Some((_, id)) = unsynced.pop_front_if(|(op_lsn, _)| *op_lsn <= durable) {
                ids.push(id);
            }
        }
        if let Some(world) = self.world.upgrade() {
            world.on_stored(self.drive.node, ids);
        }
        self.listener.on_durable(durable);
    }
}

impl JournalStore for SimJournal {
    fn submit(&self, ops: Vec<Op>) -> Lsn {
        let mut guard = self.writer.journal.lock();
        let journal = guard.as_mut().expect("journal is open");
        let urgent = ops.iter().any(|op| matches!(op, Op::Put { .. } | Op::Drop { .. }));
        let before = journal.submitted().0;
        {
            let mut unsynced = self.writer.unsynced.lock();
            for (op_lsn, op) in (before + 1..).zip(&ops) {
                if let Op::Put { payload, .. } = op
                    && let Some(id) = oracle::find_message_id(&payload_bytes(payload))
                {
                    unsynced.push_back((Lsn(op_lsn), id));
                }
            }
        }
        let lsn = journal.submit(ops);
        drop(guard);
        if urgent || lsn.0 > before {
            self.writer.work.notify_one();
        }
        lsn
    }

    fn request_sync(&self) {
        self.writer.sync_requested.store(true, Ordering::Release);
        self.writer.work.notify_one();
    }

    fn read(&self, stream: StreamId, seqs: &[Seq], out: &mut Vec<Result<Bytes, ReadError>>) {
        let guard = self.writer.journal.lock();
        guard.as_ref().expect("journal is open").read(stream, seqs, out);
    }

    fn close(self: Box<Self>) -> io::Result<()> {
        self.writer.stopped.store(true, Ordering::Release);
        self.writer.work.notify_one();
        let journal = self.writer.journal.lock().take();
        let Some(mut journal) = journal else { return Ok(()) };
        let now = journal.run_until_idle(self.writer.opened_at.elapsed(), MAX_JOURNAL_STEPS)?;
        self.writer.report_durable(journal.durable());
        journal.close(now)
    }
}

impl Drop for SimJournal {
    fn drop(&mut self) {
        self.writer.stopped.store(true, Ordering::Release);
        self.writer.journal.lock().take();
        self.writer.work.notify_one();
    }
}

pub(super) fn payload_bytes(payload: &Payload) -> Bytes {
    let message = match payload {
        Payload::Bytes(bytes) => return bytes.clone(),
        Payload::Message(message) => message,
        Payload::Shared(shared) => shared.message(),
    };
    let mut out = BytesMut::with_capacity(message.encoded_len());
    message.encode_into(&mut out);
    out.freeze()
}
