//! The driver of one journal on this node: feeds events to the activation state machine and
//! executes its outputs.
//!
//! All inputs arrive on one channel and are handled in order. Anything that can block or wait runs
//! in a separate task and reports back as an input. Responses to superseded lock and register
//! requests are ignored, except that a lock granted too late is released.
//!
//! # Roles
//!
//! The state machine makes the decisions. The driver's `Role` says what the local copy is open for,
//! and owns the tasks, sessions and deadlines that end with that use. Capitalised labels are
//! outputs of the state machine.
//!
//! ```text
//!           DiscoverActive                Load                  loaded
//!  Backup ◄───────────────── Closed ───────────────► Loading ───────────► Active
//!    │                        ▲  ▲                      │                   │
//!    │ Disconnect,            │  │  Close, load failed  │       Close       │
//!    │ not accepted           │  └──────────────────────┴───────────────────┘
//!    └────────────────────────┘
//! ```
//!
//! - `Closed`: the copy is not in use. The state machine may be reading the register, acquiring the
//!   lock, waiting or blocked. Amendments and merges change the files in this role (`amend`,
//!   `merge`).
//! - `Loading`: a task recovers the journal and its queues (`active`).
//! - `Active`: the journal is open. The state machine increments the sequence, then has the queues
//!   served and accepts a backup (`active`). Its gate and the lease decide what is confirmed.
//! - `Backup`: a session with the active node, from the registration through the initial sync to
//!   replication (`backup`).
//!
//! The phase of the state machine determines the role:
//!
//! | Phase | Role |
//! |---|---|
//! | `Loading`, `Unpaired { serving: false }` | `Loading` |
//! | `Incrementing`, `Active`, `Pairing`, `Unpaired { serving: true }` | `Active` |
//! | `Passive` | `Backup` while there is a session. `Closed` between two attempts to register, and if the session ended during a write of the state file |
//! | All others, including `Closing` | `Closed` |
//!
//! Test the role to reach the journal or a session, and the phase to learn what is permitted.
//!
//! A backup that must give up an accepted session reports `Event::ActiveLost`, even if the cause is
//! its own disk. The state machine then reads the register again. A copy that was in sync competes
//! for the lock, which it gets only if the active node has lost it. Any other copy registers again.
//!
//! Every change of role passes through `Closed`, except from `Loading` to `Active`. A backup that
//! takes over therefore closes its copy and loads it again. After a failed write, the role stays as
//! it is until the node has stopped.
//!
//! # Closing overlaps with the next role
//!
//! A role ends at once, but its journal is closed in the background, possibly after an open that
//! cannot be cancelled. Two rules keep the next role apart from it:
//!
//! - Closes, amendments and opens run one after the other: each waits for `Driver::close_task`.
//! - The results of a role's tasks carry `Driver::generation`, and those of an earlier role are
//!   ignored. A close, an amendment or a write of the state file needs none: the state machine waits
//!   for its result before it starts another.
//!
//! # State that outlives a role
//!
//! - A paired journal acquires the lock before `Loading`, and releases it after the close unless the
//!   close hangs or a write has failed (`lease`, `watchdog`).
//! - A switchover completes after the close (`switchover`).
//! - An initial sync that failed delays the next session (`disk_space`, `Driver::read_failure`).

mod active;
pub mod amend;
mod backup;
mod declarations;
mod disk_space;
mod lease;
mod merge;
mod outputs;
pub mod report;
pub mod switchover;
mod verify;
mod watchdog;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

pub use amend::{AmendError, AmendResult};
use bytes::Bytes;
use journal::op::Lsn;
use journal_activation::copy_state::{LocalState, StateRecord};
use journal_activation::event::{Event, Timer};
use journal_activation::file::{JournalUid, StateFileError};
use journal_activation::machine::{
    ActivationMachine, ActiveMode, AfterClose, PassivePhase, Phase, Settings,
};
use journal_activation::register::FencingToken;
use journal_activation::replication::message::BackupMessage;
use journal_activation::replication::wire;
use journal_activation::status::{CopyAmendment, SavedCopy};
use metadata::objects::Name;
use metadata::objects::journal::Journal as JournalEntry;
use model::id::NodeId;
use model::time::Millis;
use queue_shard::command;
pub use report::CopyReport;
use runtime::{lease_clock, task};
pub use switchover::SwitchoverResult;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
pub use verify::VerifyError;

use crate::active::{ActiveJournal, PairContext};
use crate::backup_session::BackupSession;
use crate::config::JournalConfig;
use crate::dir::DirContents;
use crate::io_progress::IoProgress;
use crate::lock_client::LockClient;
use crate::replicated_journal::{ReplicatedJournal, ReplicationEvent};
use crate::storage::{JournalDir, OpenFailure};
use crate::transport::{Kind, PairSession};

/// How often deadlines are checked.
const TICK_INTERVAL: Duration = Duration::from_millis(50);

/// Delay before retrying a write that failed because the disk was full.
const WRITE_RETRY_DELAY: Millis = Millis(1000);

/// How long a stopping driver waits for the lock release to complete.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// A message to a journal's driver.
#[derive(Debug)]
pub enum Input {
    /// An event for the activation state machine.
    Event(Event),
    /// The response to a lock or register request that was sent at `sent_at`.
    LockResponse {
        request_id: u64,
        event: Event,
        sent_at: Millis,
    },
    /// The outcome of a lease renewal sent at this time, or `None` if there was no response.
    RenewResponse(FencingToken, Millis, Option<bool>),
    /// The outcome of recording this node as active: `Driver::generation`, and the term or an
    /// error.
    ServeResponse(u64, Result<u64, String>),
    /// The task of this generation that loads or resets the copy has finished.
    Opened(u64),
    /// The backup copy of this generation is durable up to the LSN.
    Durable(u64, Lsn),
    /// A message from the other node. An empty message ends the session.
    PeerMessage(PairSession, Bytes),
    /// An event from the replication session with the backup.
    Replication(PairSession, ReplicationEvent),
    NodeUp,
    NodeDown(NodeId),
    /// The timer armed with this ID has expired.
    Timer(Timer, u64),
    /// The journal's metadata entry may have changed.
    MetadataChanged,
    /// An operator request to change the local copy.
    Amend(CopyAmendment, oneshot::Sender<AmendResult>),
    /// A request to switch the journal over to its backup.
    SwitchOver(oneshot::Sender<SwitchoverResult>),
    /// A request to read every message of the active copy.
    Verify(oneshot::Sender<Result<(), VerifyError>>),
    /// The current list of saved copies.
    SavedCopies(Vec<SavedCopy>),
    ConfigReloaded(JournalConfig),
    /// The queues or bindings of a named journal have changed.
    DeclarationsChanged,
    /// The outcome of writing the declarations file, with the text written.
    DeclarationsWritten(io::Result<String>),
    /// This record could not be written to the state file because the disk is full.
    StateWriteDeferred(StateRecord),
    /// The directory contents after an attempted amendment.
    Amended(io::Result<DirContents>),
    /// The node is stopping or no longer hosts the journal. The reply is sent once the journal is
    /// closed.
    Stop(oneshot::Sender<()>),
}

/// A task that opens the local copy; see [`Driver::spawn_open`].
type OpenTask<T> = JoinHandle<Result<T, OpenFailure>>;

/// The mode in which the local copy is open. The module documentation describes the transitions.
enum Role {
    Closed,
    Loading(OpenTask<ActiveJournal>),
    Active(active::ActiveRole),
    Backup(backup::BackupRole),
}

/// A state file write that failed because the disk was full.
#[derive(Clone, Copy)]
struct DeferredWrite {
    record: StateRecord,
    /// `None` once the retry has started.
    retry_at: Option<Millis>,
}

/// Runs the activation state machine of one journal and owns the local copy.
pub(crate) struct Driver {
    cx: PairContext,
    name: Name,
    uid: JournalUid,
    dir: Arc<dyn JournalDir>,
    lock_client: Arc<LockClient>,
    pub(crate) sender: UnboundedSender<Input>,
    /// Counts completed disk operations while the journal is being opened.
    io_progress: IoProgress,

    machine: ActivationMachine,
    /// ID of the latest lock or register request. Responses to earlier requests are stale.
    request_id: u64,
    /// The ID with which each running timer was last armed.
    timers: BTreeMap<Timer, u64>,
    last_timer_id: u64,
    /// The decoding error, if the state file is corrupt.
    state_file_error: Option<StateFileError>,
    /// The latest write that was deferred.
    deferred_write: Option<DeferredWrite>,

    role: Role,
    /// Incremented whenever the copy is opened or a role ends, to detect stale task results.
    generation: u64,
    /// The latest task that closes or amends the copy. The next open and shutdown wait for it.
    close_task: Option<JoinHandle<()>>,

    lease: lease::LeaseState,
    /// Releases the lock. Shutdown waits for it.
    release_task: Option<JoinHandle<()>>,
    watchdog: watchdog::DiskWatchdog,
    switchover: switchover::Switchover,

    /// The retry time and description of the last read error while sending an initial sync.
    read_failure: Option<(Millis, String)>,
    /// Answers the backup's request to verify the copy.
    verify_task: Option<JoinHandle<()>>,
    sync_retry: disk_space::SyncRetry,
    saved: Vec<SavedCopy>,
    pruning: disk_space::Pruning,
    merge: merge::MergeState,
    declarations: declarations::DeclarationsState,
    reporter: report::Reporter,
    /// Not empty once the driver has been asked to stop.
    stop_waiters: Vec<oneshot::Sender<()>>,
}

impl Driver {
    /// Creates a driver and the receiver to pass to [`Self::run`].
    pub(crate) fn new(
        cx: PairContext,
        dir: Arc<dyn JournalDir>,
        entry: &JournalEntry,
        uid: JournalUid,
        local_state: LocalState,
        contents: DirContents,
    ) -> (Self, UnboundedReceiver<Input>) {
        let (sender, inputs) = mpsc::unbounded_channel();
        let lock_client = Arc::new(LockClient::new(&cx, Name::clone(&entry.uid)));
        let machine = ActivationMachine::new(settings(&cx, entry), local_state);
        let driver = Self {
            cx,
            name: Name::clone(&entry.name),
            uid,
            dir,
            lock_client,
            sender,
            io_progress: IoProgress::default(),
            machine,
            request_id: 0,
            timers: BTreeMap::new(),
            last_timer_id: 0,
            state_file_error: contents.state_file_error,
            deferred_write: None,
            role: Role::Closed,
            generation: 0,
            close_task: None,
            lease: lease::LeaseState::default(),
            release_task: None,
            watchdog: watchdog::DiskWatchdog::default(),
            switchover: switchover::Switchover::default(),
            read_failure: None,
            verify_task: None,
            sync_retry: disk_space::SyncRetry::default(),
            saved: contents.saved,
            pruning: disk_space::Pruning::default(),
            merge: merge::MergeState::default(),
            declarations: declarations::DeclarationsState::default(),
            reporter: report::Reporter::default(),
            stop_waiters: Vec::new(),
        };
        (driver, inputs)
    }

    /// Handles inputs until [`Input::Stop`] has closed the journal.
    pub(crate) async fn run(mut self, mut inputs: UnboundedReceiver<Input>) {
        self.declarations.mark_dirty();
        self.start();
        let mut tick = tokio::time::interval(TICK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = tick.tick() => self.tick(),
                input = inputs.recv() => match input {
                    Some(input) => self.handle_input(input).await,
                    None => return,
                },
            }
            if !self.stop_waiters.is_empty() && self.is_stopped() {
                break;
            }
        }
        join(self.close_task.take()).await;
        // If the release times out, the lease expires anyway.
        drop(tokio::time::timeout(LOCK_RELEASE_TIMEOUT, join(self.release_task.take())).await);
        self.flush_declarations().await;
        self.cx.pairs.unregister(self.uid);
        for reply_tx in self.stop_waiters {
            command::send_reply(reply_tx, ());
        }
    }

    /// Stops the node.
    fn fail(&self, reason: String) {
        tracing::error!(
            journal = %self.name, %reason,
            "stopping the node after a journal failure"
        );
        self.cx.failed.send_replace(Some(reason));
    }

    fn start(&mut self) {
        if let Some(error @ StateFileError::WrongJournal(_)) = self.state_file_error {
            tracing::error!(
                journal = %self.name, %error,
                "the local copy is neither served nor replaced; check that the correct volume is \
                 mounted"
            );
        } else if let Some(state_file_error) = &self.state_file_error {
            tracing::error!(
                journal = %self.name, %state_file_error,
                "failed to decode the state file of the local copy; it will be replaced once \
                 another copy is active; if there is none, use `leveretctl journal adopt`"
            );
        }
        // `supervisor::local_state` has marked the copy as damaged if it belongs to a pair.
        let is_blocked =
            self.state_file_error.is_some() && self.machine.local().record == StateRecord::NONE;
        self.step(if is_blocked { Event::Unreadable } else { Event::Start });
    }

    fn is_stopped(&self) -> bool {
        match self.machine.phase() {
            Phase::Stopped | Phase::Failed => true,
            // The disk may stay full. Giving up the write between two attempts is as safe as a crash.
            Phase::Closing { after_close: AfterClose::AwaitWrite { .. }, .. } => {
                self.deferred_write.is_some_and(|write| write.retry_at.is_some())
            }
            _ => false,
        }
    }

    async fn handle_input(&mut self, input: Input) {
        match input {
            Input::Event(event) => {
                if matches!(event, Event::Written(_)) {
                    self.state_file_error = None;
                }
                self.step(event);
            }
            Input::LockResponse { request_id, event, sent_at } if request_id == self.request_id => {
                if let Event::Acquired(token) = event {
                    self.lease.on_acquired(token, self.lock_client.lease_duration, sent_at);
                }
                self.step(event);
            }
            // The lock was granted to a superseded request.
            Input::LockResponse { event: Event::Acquired(token), .. } => {
                self.lock_client.release(token);
            }
            Input::RenewResponse(token, sent_at, result) => {
                self.on_renew_response(token, sent_at, result);
            }
            Input::ServeResponse(generation, result) if generation == self.generation => {
                self.on_serve_response(result);
            }
            // These await the result of the open task. That does not hold up the driver, because
            // the task returns right after it has sent this input.
            Input::Opened(generation) if generation == self.generation => match self.role {
                Role::Loading(_) => self.on_loaded().await,
                Role::Backup(_) => self.on_copy_reset().await,
                // These roles have no open task.
                Role::Closed | Role::Active(_) => {}
            },
            Input::Durable(generation, lsn) if generation == self.generation => {
                self.with_backup(|backup, effects| backup.on_durable(lsn, effects));
            }
            // Superseded by a later request or generation. `close_task` closes what was opened.
            Input::LockResponse { .. }
            | Input::ServeResponse(..)
            | Input::Opened(_)
            | Input::Durable(..) => {}
            Input::PeerMessage(session, message) => self.on_peer_message(session, message),
            Input::Replication(session, event) => self.on_replication_event(session, event),
            Input::NodeUp => self.retry_discovery(),
            Input::NodeDown(node) => self.on_node_down(node),
            Input::Timer(timer, timer_id) => {
                if self.timers.get(&timer) == Some(&timer_id) {
                    self.timers.remove(&timer);
                    self.step(Event::Timer(timer));
                }
            }
            Input::MetadataChanged => self.on_metadata_changed(),
            Input::Amend(amendment, reply_tx) => self.amend(amendment, reply_tx),
            Input::Amended(contents) => self.on_amended(contents),
            Input::SwitchOver(reply_tx) => self.switch_over(reply_tx),
            Input::Verify(reply_tx) => self.verify_for_operator(reply_tx),
            Input::SavedCopies(saved) => {
                self.saved = saved;
                self.publish_report();
            }
            Input::ConfigReloaded(settings) => self.on_config_reloaded(settings),
            Input::DeclarationsChanged => self.declarations.mark_dirty(),
            Input::DeclarationsWritten(result) => self.on_declarations_written(result),
            Input::StateWriteDeferred(record) => self.defer_state_write(record),
            Input::Stop(reply_tx) => {
                self.stop_waiters.push(reply_tx);
                self.merge.link = None;
                self.step(Event::Stop);
            }
        }
    }

    /// Feeds an event to the state machine and executes its outputs.
    ///
    /// All outputs of one event must be executed before the next event. An output that causes an
    /// event therefore adds it to `follow_ups` instead of calling this function. `SendInSync` may
    /// use [`Self::with_backup`], which does, because it is the last output of its event.
    fn step(&mut self, event: Event) {
        let mut outputs = Vec::new();
        self.machine.step(event, &mut outputs);
        let mut follow_ups = Vec::new();
        for output in outputs {
            self.execute(output, &mut follow_ups);
        }
        self.after_step();
        for event in follow_ups {
            self.step(event);
        }
    }

    /// Starts a new generation, and runs `open` on a blocking thread once the copy is closed.
    /// [`Input::Opened`] follows.
    ///
    /// If the role ends before then, [`Self::spawn_close`] must await the returned task and close
    /// its result. The open cannot be cancelled, and the task has taken over
    /// `close_task`, so the next open would otherwise overlap with both.
    fn spawn_open<T: Send + 'static>(
        &mut self,
        open: impl FnOnce() -> Result<T, OpenFailure> + Send + 'static,
    ) -> OpenTask<T> {
        self.generation += 1;
        let (generation, sender) = (self.generation, self.sender.clone());
        let close_task = self.close_task.take();
        task::spawn(async move {
            join(close_task).await;
            let result = task::spawn_blocking(open).await;
            drop(sender.send(Input::Opened(generation)));
            result.unwrap_or_else(|error| Err(OpenFailure::other(error)))
        })
    }

    /// Runs `work`, which closes or amends the copy, after all earlier such work and before the
    /// next open.
    fn spawn_close(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        let previous = self.close_task.take();
        self.close_task = Some(task::spawn(async move {
            join(previous).await;
            work.await;
        }));
    }

    fn on_config_reloaded(&mut self, settings: JournalConfig) {
        self.cx.settings = self.cx.settings.with_reloadable_from(settings);
        self.machine.set_allow_failback(self.cx.settings.allow_failback);
        let timeout = Millis::from(self.cx.settings.backup_timeout);
        self.with_replicated(|replicated| replicated.set_backup_timeout(timeout));
    }

    /// Returns the journal's entry in the local metadata state.
    fn entry(&self) -> Option<Arc<JournalEntry>> {
        self.cx.router.state().journal(&self.name).map(Arc::clone)
    }

    /// Whether this node is active and has a backup that is in sync.
    fn is_replicated(&self) -> bool {
        matches!(self.machine.phase(), Phase::Active { mode: ActiveMode::Replicated { .. }, .. })
    }

    fn is_discovering(&self) -> bool {
        *self.machine.phase() == Phase::Passive(PassivePhase::Discovering)
    }

    /// Returns the other node of the pair.
    fn peer(&self) -> Option<NodeId> {
        self.entry()?.peer_of(self.cx.local.node)
    }

    /// Checks the deadlines. Each check tests the role or phase itself, because an earlier one may
    /// have changed it.
    fn tick(&mut self) {
        let now = lease_clock::now();

        // Any role. The watchdog must precede the lease, which is not renewed for a hung disk. The
        // lease must precede the active role, which ends if it has expired.
        self.check_hung_operation(now);
        if let Some(write) = &mut self.deferred_write
            && write.retry_at.take_if(|retry_at| *retry_at <= now).is_some()
        {
            let record = write.record;
            self.spawn_state_write(record);
        }
        self.check_lease(now);

        // The active role.
        self.with_replicated(ReplicatedJournal::tick);
        self.check_lag_behind_backup(now);
        self.repair_active_copy();

        // The backup role.
        self.check_registration(now);
        self.check_active_holds_lock(now);
        self.check_backup_damage();

        // Background work, which depends on the phase that the checks above have left.
        self.check_saved_copies(now);
        self.offer_merge();
        self.check_failback(now);
        self.check_declarations(now);

        // Last, so that it shows the effects of this tick.
        self.publish_report();
    }

    fn on_peer_message(&mut self, session: PairSession, message: Bytes) {
        if let Some(replicated) = self.replicated()
            && replicated.session() == Some(session)
        {
            if message.is_empty() {
                return replicated.on_closed();
            }
            match wire::decode_backup_message(message) {
                Ok(message) => replicated.on_message(&message),
                Err(error) => {
                    tracing::error!(journal = %self.name, %error, "failed to decode a message from the backup; closing the session");
                    replicated.on_closed();
                }
            }
            return;
        }
        if let Role::Backup(backup) = &mut self.role
            && backup.session.session() == session
        {
            backup.last_received_at = lease_clock::now();
            return self.with_backup(|backup, effects| backup.on_message(message, effects));
        }
        if let Ok(BackupMessage::Register { .. }) = wire::decode_backup_message(message.clone()) {
            return self.on_registration(session);
        }
        let is_peer = self.peer() == Some(session.peer);
        match Kind::decode(message) {
            Some((Kind::Verify, _)) if is_peer => self.verify_for_backup(session),
            Some((Kind::Verified, _)) if is_peer => self.sync_retry.on_peer_verified(),
            message => self.on_merge_message(session, message),
        }
    }

    fn on_node_down(&mut self, node: NodeId) {
        drop(self.merge.link.take_if(|(session, _)| session.peer == node));
        self.close_attached_session_if(|peer| peer == node);
        if matches!(&self.role, Role::Backup(backup) if backup.session.session().peer == node) {
            self.with_backup(BackupSession::on_closed);
        }
    }

    fn on_metadata_changed(&mut self) {
        let Some(entry) = self.entry() else { return };
        // `paired` is set some time after a backup is added, and stays set when it is removed.
        let (has_register, has_backup) = (entry.paired, entry.backup != NodeId(0));
        let is_only_copy = !has_register || self.peer().is_none();
        self.with_replicated(|replicated| replicated.set_only_copy(is_only_copy));
        let is_unpaired = *self.machine.phase() == (Phase::Unpaired { serving: true });
        if is_unpaired && has_backup && !has_register {
            self.step(Event::Pair);
        }
        // An operator may have removed the backup from the pair.
        self.close_attached_session_if(|peer| Some(peer) != self.peer());
        self.retry_discovery();
    }

    /// Fires the discovery timer early, because an active node may have become available.
    fn retry_discovery(&mut self) {
        if matches!(self.role, Role::Closed)
            && self.is_discovering()
            && self.timers.remove(&Timer::Discovery).is_some()
        {
            self.step(Event::Timer(Timer::Discovery));
        }
    }
}

fn settings(cx: &PairContext, entry: &JournalEntry) -> Settings {
    Settings { paired: entry.paired, allow_failback: cx.settings.allow_failback }
}

/// Returns the time on `runtime::lease_clock` `delay` from now.
fn deadline_after(delay: Millis) -> Millis {
    Millis(delay.0 + lease_clock::now().0)
}

/// Waits for `task`, if any. Returns `None` if it panicked or was cancelled.
async fn join<T>(task: Option<JoinHandle<T>>) -> Option<T> {
    task?.await.ok()
}

#[cfg(test)]
mod tests;
