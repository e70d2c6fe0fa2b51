//! The driver of one journal on this node: feeds events to the activation state machine and
//! executes its outputs.
//!
//! All inputs arrive on one channel and are handled in order. Anything that can block or wait runs
//! in a separate task and reports back as an input. Responses to superseded lock and register
//! requests are ignored, except that a lock granted too late is released.

pub mod amend;
mod backup;
mod declarations;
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
use journal_activation::class::CopyClass;
use journal_activation::copy_state::{LocalState, StateRecord};
use journal_activation::diagnostic::Diagnostic;
use journal_activation::event::{Event, Timer};
use journal_activation::file::{JournalUid, StateFileError};
use journal_activation::lease::Lease;
use journal_activation::machine::{
    ActivationMachine, ActiveMode, AfterClose, PassivePhase, Phase, Settings,
};
use journal_activation::register::FencingToken;
use journal_activation::replication::message::{ActiveMessage, BackupMessage};
use journal_activation::replication::sender::Limits;
use journal_activation::replication::wire;
use journal_activation::status::{CopyAmendment, CopyCounters, SavedCopy};
use metadata::objects::Name;
use metadata::objects::journal::Journal as JournalEntry;
use model::id::{NodeId, QueueId, Seq};
use model::time::Millis;
use queue_shard::command;
pub use report::CopyReport;
use runtime::lease_clock;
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
use crate::driver::backup::ResetResult;
use crate::driver::declarations::DeclarationsState;
use crate::driver::merge::MergeState;
use crate::driver::watchdog::DiskWatchdog;
use crate::io_progress::IoProgress;
use crate::lease_deadline::LeaseDeadline;
use crate::listener::JournalListener;
use crate::lock_client::LockClient;
use crate::replicated_journal::{ReplicatedJournal, ReplicationEvent};
use crate::storage::{JournalDir, OpenFailure};
use crate::transport::{Kind, PairSession};

/// How often deadlines are checked.
const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for the active node to accept this node as its backup.
const REGISTRATION_TIMEOUT: Millis = Millis(2000);

/// How long the active node must be silent before a free lock makes the backup take over.
const TAKEOVER_SILENCE_TIMEOUT: Millis = Millis(500);

/// How long registrations are refused after a read error during initial sync.
const READ_RETRY_DELAY: Millis = Millis(10_000);

/// Delay before retrying a write that failed because the disk was full.
const WRITE_RETRY_DELAY: Millis = Millis(1000);

/// How long a stopping driver waits for the lock release to complete.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// A message to a journal's driver.
#[derive(Debug)]
pub enum Input {
    /// An event for the activation state machine.
    Event(Event),
    /// The response to the register request with this ID.
    LockResponse(u64, Event),
    /// The response to the lock request with this ID, and the time the request was sent.
    AcquireResponse(u64, Event, Millis),
    /// The outcome of a lease renewal sent at this time, or `None` if there was no response.
    RenewResponse(FencingToken, Millis, Option<bool>),
    /// The outcome of recording this node as active: `Driver::generation`, and the term or an
    /// error.
    ServeResponse(u64, Result<u64, String>),
    /// `Driver::load_task` of this generation has finished.
    Loaded(u64),
    /// `Driver::reset_task` of this generation has finished.
    CopyReset(u64),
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

/// Arguments of [`Driver::new`].
pub(crate) struct DriverParams {
    pub(crate) cx: PairContext,
    pub(crate) dir: Arc<dyn JournalDir>,
    pub(crate) entry: Arc<JournalEntry>,
    pub(crate) uid: JournalUid,
    pub(crate) local_state: LocalState,
    /// The decoding error, if the state file is corrupt.
    pub(crate) state_file_error: Option<StateFileError>,
    pub(crate) saved: Vec<SavedCopy>,
}

/// Runs the activation state machine of one journal and owns the local copy.
pub(crate) struct Driver {
    cx: PairContext,
    name: Name,
    uid: JournalUid,
    local_id: NodeId,
    dir: Arc<dyn JournalDir>,
    state_file_error: Option<StateFileError>,
    lock_client: Arc<LockClient>,
    machine: ActivationMachine,
    limits: Limits,
    lease_duration: Millis,
    /// The fencing token and lease of the lock, if held.
    lease: Option<(FencingToken, Lease)>,
    /// Whether the expiry time of `lease` has been copied to `deadline`.
    is_lease_published: bool,
    renewal_sent_at: Millis,
    deadline: Arc<LeaseDeadline>,
    sender: UnboundedSender<Input>,
    /// ID of the latest lock or register request. Responses to earlier requests are stale.
    request_id: u64,
    /// Incremented whenever the journal is opened or closed, to detect stale task results.
    generation: u64,
    load_task: Option<JoinHandle<Result<ActiveJournal, OpenFailure>>>,
    /// Saves the old copy and opens an empty journal.
    reset_task: Option<JoinHandle<ResetResult>>,
    active: Option<ActiveJournal>,
    serve_task: Option<JoinHandle<()>>,
    backup: Option<BackupSession>,
    /// When the last message of the `backup` session arrived.
    last_received_at: Millis,
    registration_deadline: Option<Millis>,
    /// Forwards the durable watermark of the backup copy.
    durable_watcher: Option<JoinHandle<()>>,
    /// Closes the journal. The next open waits for this task.
    close_task: Option<JoinHandle<()>>,
    /// The content of the state file before the copy was marked as syncing.
    previous_record: StateRecord,
    /// A backup's registration that the state machine has yet to accept or decline.
    pending_registration: Option<PairSession>,
    /// The backup that takes over in a switchover.
    successor: Option<PairSession>,
    /// The successor, once only the lock release remains.
    successor_to_notify: Option<PairSession>,
    timers: BTreeMap<Timer, u64>,
    last_timer_id: u64,
    release_task: Option<JoinHandle<()>>,
    /// Whether the lease was lapsed at the last tick.
    is_lease_lapsed: bool,
    /// The retry time and description of the last read error during initial sync.
    read_failure: Option<(Millis, String)>,
    /// No initial sync is requested before this time, because the disk was full.
    disk_full_until: Option<Millis>,
    /// How often an initial sync has run out of space since the last one that succeeded.
    failed_syncs: u32,
    verification: verify::VerifyState,
    /// Since when both copies have been in sync.
    in_sync_since: Option<Millis>,
    next_prune_at: Millis,
    /// The listener of the copy being received.
    backup_listener: Option<Arc<JournalListener>>,
    /// A state file record that could not be written to a full disk, and the retry time.
    deferred_state_write: Option<(StateRecord, Millis)>,
    watchdog: DiskWatchdog,
    /// Counts completed disk operations while the journal is being opened.
    io_progress: IoProgress,
    /// The reason for stopping the node, if other than a failed state file write.
    failure: Option<String>,
    stop_waiters: Vec<oneshot::Sender<()>>,
    last_report: Option<CopyReport>,
    last_diagnostic: Option<Diagnostic>,
    /// The classification of the copy when it became a candidate.
    candidate: Option<CopyClass>,
    counts: CopyCounters,
    saved: Vec<SavedCopy>,
    switchover_waiters: Vec<oneshot::Sender<SwitchoverResult>>,
    /// Since when the primary has been eligible for failback.
    failback_since: Option<Millis>,
    declarations: DeclarationsState,
    merge: MergeState,
}

impl Driver {
    /// Creates a driver and the receiver to pass to [`Self::run`].
    pub(crate) fn new(params: DriverParams) -> (Self, UnboundedReceiver<Input>) {
        let DriverParams { cx, dir, entry, uid, local_state, state_file_error, saved } = params;
        let (sender, inputs) = mpsc::unbounded_channel();
        let local = cx.local;
        let lease_duration = Millis::from(cx.settings.lease);
        let backup_timeout = Millis::from(cx.settings.backup_timeout);
        let id = Name::clone(&entry.uid);
        let lock_client =
            Arc::new(LockClient::new(Arc::clone(&cx.metadata), id, local, lease_duration));
        let settings = settings(&cx, &entry);
        let driver = Self {
            cx,
            name: Name::clone(&entry.name),
            uid,
            local_id: local.node,
            dir,
            state_file_error,
            lock_client,
            machine: ActivationMachine::new(settings, local_state),
            limits: Limits { backup_timeout, ..Limits::DEFAULT },
            lease_duration,
            lease: None,
            is_lease_published: false,
            renewal_sent_at: Millis(0),
            deadline: Arc::default(),
            sender,
            request_id: 0,
            generation: 0,
            load_task: None,
            reset_task: None,
            active: None,
            serve_task: None,
            backup: None,
            last_received_at: Millis(0),
            registration_deadline: None,
            durable_watcher: None,
            close_task: None,
            previous_record: local_state.record,
            pending_registration: None,
            successor: None,
            successor_to_notify: None,
            timers: BTreeMap::new(),
            last_timer_id: 0,
            release_task: None,
            is_lease_lapsed: false,
            read_failure: None,
            disk_full_until: None,
            failed_syncs: 0,
            verification: verify::VerifyState::default(),
            in_sync_since: None,
            next_prune_at: Millis(0),
            backup_listener: None,
            deferred_state_write: None,
            watchdog: DiskWatchdog::default(),
            io_progress: IoProgress::default(),
            failure: None,
            stop_waiters: Vec::new(),
            last_report: None,
            last_diagnostic: None,
            candidate: None,
            counts: CopyCounters::default(),
            saved,
            switchover_waiters: Vec::new(),
            failback_since: None,
            declarations: DeclarationsState::default(),
            merge: MergeState::default(),
        };
        (driver, inputs)
    }

    pub(crate) fn sender(&self) -> UnboundedSender<Input> {
        self.sender.clone()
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
        if let Some(release_task) = self.release_task.take() {
            // If the release times out, the lease expires anyway.
            drop(tokio::time::timeout(LOCK_RELEASE_TIMEOUT, release_task).await);
        }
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
        let is_done = match self.machine.phase() {
            Phase::Stopped | Phase::Failed => true,
            // The disk may stay full. Giving up the write between two attempts is as safe as a crash.
            Phase::Closing { after_close: AfterClose::AwaitWrite { .. }, .. } => {
                self.deferred_state_write.is_some_and(|(_, retry_at)| retry_at < Millis(u64::MAX))
            }
            _ => false,
        };
        is_done && self.load_task.is_none()
    }

    async fn handle_input(&mut self, input: Input) {
        match input {
            Input::Event(event) => {
                if matches!(event, Event::Written(_)) {
                    self.state_file_error = None;
                }
                self.step(event);
            }
            Input::LockResponse(request_id, event) if request_id == self.request_id => {
                self.step(event);
            }
            Input::AcquireResponse(request_id, event, sent_at) => {
                self.on_acquire_response(request_id, event, sent_at);
            }
            Input::RenewResponse(token, sent_at, result) => {
                self.on_renew_response(token, sent_at, result);
            }
            Input::ServeResponse(generation, result) => self.on_serve_response(generation, result),
            Input::Loaded(generation) => self.on_loaded(generation).await,
            Input::CopyReset(generation) => self.on_copy_reset(generation).await,
            Input::Durable(generation, lsn) if generation == self.generation => {
                self.with_backup(|backup, effects| backup.on_durable(lsn, effects));
            }
            // Superseded by a later request or generation.
            Input::LockResponse(..) | Input::Durable(..) => {}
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

    fn on_config_reloaded(&mut self, settings: JournalConfig) {
        self.cx.settings = self.cx.settings.with_reloadable_from(settings);
        self.limits.backup_timeout = Millis::from(self.cx.settings.backup_timeout);
        self.machine.set_allow_failback(self.cx.settings.allow_failback);
        let timeout = self.limits.backup_timeout;
        self.with_replicated(|replicated| replicated.set_backup_timeout(timeout));
    }

    /// Returns the journal's entry in the local metadata state.
    fn entry(&self) -> Option<Arc<JournalEntry>> {
        self.cx.router.state().journal(&self.name).map(Arc::clone)
    }

    /// Returns the session of the backup that is attached to this node.
    fn attached_session(&self) -> Option<PairSession> {
        self.active.as_ref()?.replicated.session()
    }

    fn is_discovering(&self) -> bool {
        *self.machine.phase() == Phase::Passive(PassivePhase::Discovering)
    }

    /// Returns the other node of the pair.
    fn peer(&self) -> Option<NodeId> {
        self.entry()?.peer_of(self.local_id)
    }

    fn on_acquire_response(&mut self, request_id: u64, event: Event, sent_at: Millis) {
        if let Event::Acquired(token) = event {
            if request_id != self.request_id {
                // The request was superseded.
                return self.lock_client.release(token);
            }
            self.lease = Some((token, Lease::new(self.lease_duration, sent_at)));
            self.is_lease_published = false;
            self.renewal_sent_at = sent_at;
        }
        if request_id == self.request_id {
            self.step(event);
        }
    }

    fn on_renew_response(&mut self, token: FencingToken, sent_at: Millis, result: Option<bool>) {
        let Some((_, lease)) = self.lease.as_mut().filter(|(current, _)| *current == token) else {
            return;
        };
        match result {
            Some(true) => {
                lease.on_renewed(sent_at);
                self.deadline.extend(lease.expires_at());
                self.with_replicated(ReplicatedJournal::recheck_lease);
            }
            Some(false) => {
                self.deadline.expire();
                self.step(Event::LeaseExpired);
            }
            None => {}
        }
    }

    fn tick(&mut self) {
        let now = lease_clock::now();
        self.check_watchdog(now);
        if let Some((record, retry_at)) = &mut self.deferred_state_write
            && *retry_at <= now
        {
            *retry_at = Millis(u64::MAX);
            let record = *record;
            self.spawn_state_write(record);
        }
        self.check_lease(now);
        self.with_replicated(ReplicatedJournal::tick);
        self.check_disk_stall(now);
        if self.registration_deadline.is_some_and(|until| until <= now) && self.is_discovering() {
            self.end_backup_session();
            self.step(Event::NotAccepted);
        }
        self.check_active_holds_lock(now);
        self.check_damage();
        self.check_saved_copies(now);
        self.offer_merge();
        self.check_failback(now);
        self.check_declarations(now);
        self.publish_report();
    }

    /// Gives up the lease if the local disk lags behind the backup for longer than
    /// `backup_timeout` plus `sync_delay`. Does nothing if both disks are slow.
    fn check_disk_stall(&mut self, now: Millis) {
        let is_replicated = matches!(
            self.machine.phase(),
            Phase::Active { mode: ActiveMode::Replicated { .. }, .. }
        );
        let since = self.active.as_ref().and_then(|active| active.replicated.stalled_since());
        let Some(since) = since.filter(|_| is_replicated) else { return };
        let max_stall_ms =
            self.limits.backup_timeout.0 + Millis::from(self.cx.settings.sync_delay).0;
        if since.0 + max_stall_ms <= now.0 {
            // Stop renewing and let the lease expire.
            self.lease = None;
            self.deadline.expire();
            self.step(Event::DiskStalled);
        }
    }

    /// Renews the lease, or gives it up if it has lapsed and no renewal is expected.
    fn check_lease(&mut self, now: Millis) {
        let was_lapsed = std::mem::take(&mut self.is_lease_lapsed);
        let Some((token, lease)) = self.lease else { return };
        if !lease.is_usable(now) {
            // Closing waits for the shard, which is paused until the lease ends.
            let is_closing = matches!(self.machine.phase(), Phase::Closing { .. });
            if is_closing || self.watchdog.is_hung || !lease.is_renewable(now) {
                self.lease = None;
                self.deadline.expire();
                return self.step(Event::LeaseExpired);
            }
            self.is_lease_lapsed = true;
        }
        let journal = &self.name;
        if self.is_lease_lapsed && !was_lapsed {
            tracing::warn!(%journal, "the lease was not renewed in time; pausing the queues");
        } else if was_lapsed && !self.is_lease_lapsed {
            tracing::info!(%journal, "the lease was renewed; resuming the queues");
        }
        if self.renewal_sent_at.0 + self.lease_duration.0 / 4 <= now.0 && !self.watchdog.is_hung {
            self.renewal_sent_at = now;
            self.renew_lease(token);
        }
    }

    /// Makes an in-sync backup take over once the lock has expired. An active node that cannot
    /// reach the metadata leader does not learn of the expiry, and keeps the session open.
    fn check_active_holds_lock(&mut self, now: Millis) {
        // In a switchover, the active node ends the session after its last batch. The lock release
        // travels in the priority lane and can overtake both the batches and `Stopping`.
        if *self.machine.phase() == Phase::Passive(PassivePhase::InSync)
            && !self.timers.contains_key(&Timer::Takeover)
            && self.last_received_at.0 + TAKEOVER_SILENCE_TIMEOUT.0 <= now.0
            && self.lock_client.is_released()
        {
            self.step(Event::ActiveLost);
        }
    }

    /// Repairs the damage that the open copy has reported.
    fn check_damage(&mut self) {
        if let Some(active) = &mut self.active {
            active.repair_damage();
        }
        if let Some(records) =
            self.backup_listener.as_ref().and_then(|listener| listener.take_damage())
        {
            tracing::warn!(
                journal = %self.name, records = records.len(),
                "the backup copy is damaged; ending replication to rebuild it; check the disk for \
                 errors"
            );
            self.with_backup(BackupSession::on_closed);
        }
    }

    fn on_peer_message(&mut self, session: PairSession, message: Bytes) {
        if let Some(active) = &self.active
            && active.replicated.session() == Some(session)
        {
            if message.is_empty() {
                return active.replicated.on_closed();
            }
            match wire::decode_backup_message(message) {
                Ok(message) => active.replicated.on_message(&message),
                Err(error) => {
                    tracing::error!(journal = %self.name, %error, "failed to decode a message from the backup; closing the session");
                    active.replicated.on_closed();
                }
            }
            return;
        }
        if self.backup.as_ref().is_some_and(|backup| backup.session() == session) {
            self.last_received_at = lease_clock::now();
            return self.with_backup(|backup, effects| backup.on_message(message, effects));
        }
        if let Ok(BackupMessage::Register { .. }) = wire::decode_backup_message(message.clone()) {
            return self.on_registration(session);
        }
        let is_peer = self.peer() == Some(session.peer);
        match Kind::decode(message) {
            Some((Kind::Verify, _)) if is_peer => self.verify_for_backup(session),
            Some((Kind::Verified, _)) if is_peer => self.on_peer_verified(),
            message => self.on_merge_message(session, message),
        }
    }

    /// Handles a node's request to become the backup.
    fn on_registration(&mut self, session: PairSession) {
        let is_backing_off =
            self.read_failure.as_ref().is_some_and(|(until, _)| lease_clock::now() < *until);
        if self.peer() != Some(session.peer) || self.active.is_none() || is_backing_off {
            let refused = ActiveMessage::Refused;
            self.cx.transport.send(session.peer, session.encode_to_backup(&refused));
            return;
        }
        if self.attached_session().is_some_and(|current| current.peer == session.peer) {
            // The backup opened a new session before this node noticed the end of the old session.
            self.with_replicated(ReplicatedJournal::on_closed);
        }
        self.pending_registration = Some(session);
        let is_primary = self.entry().is_some_and(|entry| entry.node == session.peer);
        self.step(Event::Registration { is_primary });
    }

    fn on_replication_event(&mut self, session: PairSession, event: ReplicationEvent) {
        if self.attached_session() != Some(session) {
            return;
        }
        match event {
            ReplicationEvent::Unreadable(queue, seq) => self.on_unreadable_message(queue, seq),
            ReplicationEvent::Fetched(queue, seq) => {
                let (vhost, queue) = self.cx.router.state().queue_label(queue);
                tracing::warn!(
                    journal = %self.name, %vhost, %queue, %seq,
                    "repaired an unreadable message from the backup; check the disk for errors"
                );
            }
            ReplicationEvent::Lost(queue, seq) => {
                let (vhost, queue) = self.cx.router.state().queue_label(queue);
                tracing::error!(
                    journal = %self.name, %vhost, %queue, %seq,
                    "a message is damaged and the backup has no intact copy, so the initial sync \
                     skips it; check the disk for errors"
                );
            }
            ReplicationEvent::SyncSent => self.step(Event::CopySent),
            ReplicationEvent::InSync => {
                self.read_failure = None;
                self.step(Event::BackupInSync);
            }
            ReplicationEvent::BackupLost(loss) => {
                tracing::warn!(journal = %self.name, reason = %loss, "lost the backup");
                self.step(Event::BackupLost);
            }
        }
    }

    /// Postpones initial sync, which cannot complete without the message. The read error may be
    /// transient, or an operator may remove the message.
    fn on_unreadable_message(&mut self, queue: QueueId, seq: Seq) {
        let (vhost, name) = self.cx.router.state().queue_label(queue);
        let reason = format!(
            "message {seq} of queue '{name}' in vhost '{vhost}' cannot be read; the backup cannot \
             sync until the message is readable or removed"
        );
        tracing::error!(journal = %self.name, %reason, "initial sync failed");
        self.read_failure = Some((deadline_after(READ_RETRY_DELAY), reason));
    }

    fn on_node_down(&mut self, node: NodeId) {
        drop(self.merge.link.take_if(|(session, _)| session.peer == node));
        if self.attached_session().is_some_and(|session| session.peer == node) {
            self.with_replicated(ReplicatedJournal::on_closed);
        }
        if self.backup.as_ref().is_some_and(|backup| backup.session().peer == node) {
            self.with_backup(BackupSession::on_closed);
        }
    }

    fn on_metadata_changed(&mut self) {
        let Some(entry) = self.entry() else { return };
        let is_only_copy = !entry.paired || self.peer().is_none();
        self.with_replicated(|replicated| replicated.set_only_copy(is_only_copy));
        let is_unpaired = *self.machine.phase() == (Phase::Unpaired { serving: true });
        if is_unpaired && !entry.paired && entry.backup.0 != 0 {
            self.step(Event::Pair);
        }
        if self.attached_session().is_some_and(|current| Some(current.peer) != self.peer()) {
            // An operator removed the backup from the pair.
            self.with_replicated(ReplicatedJournal::on_closed);
        }
        self.retry_discovery();
    }

    /// Fires the discovery timer early, because an active node may have become available.
    fn retry_discovery(&mut self) {
        if self.backup.is_none()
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
