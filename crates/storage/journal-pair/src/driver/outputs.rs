//! Executes the outputs of the activation state machine.

use std::sync::Arc;
use std::time::Duration;

use journal_activation::copy_state::{CopyState, StateRecord};
use journal_activation::event::{Event, Timer};
use journal_activation::output::Output;
use journal_activation::register::FencingToken;
use journal_activation::replication::message::ActiveMessage;
use runtime::{lease_clock, task};
use tokio::task::JoinHandle;

use crate::active::ActiveJournal;
use crate::backup_session::BackupSession;
use crate::driver::{Driver, Input, WRITE_RETRY_DELAY, deadline_after, join};
use crate::replicated_journal::ReplicatedJournal;
use crate::storage::{self, OpenFailure};

/// Delay between attempts to record this node as active while the metadata group is unavailable.
const SERVE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long to wait for the lock release before notifying the successor anyway.
const SUCCESSOR_NOTIFY_TIMEOUT: Duration = Duration::from_millis(200);

impl Driver {
    pub(super) fn execute(&mut self, output: Output, follow_ups: &mut Vec<Event>) {
        match output {
            Output::Read { linearizable } => {
                let lock_client = Arc::clone(&self.lock_client);
                self.spawn_request(async move { lock_client.read(linearizable).await });
            }
            Output::Acquire => self.acquire_lock(),
            Output::Release(token) => self.release_lock(token),
            Output::Swap { from, to, incarnation, token } => {
                let lock_client = Arc::clone(&self.lock_client);
                let swap = async move { lock_client.swap(from, to, incarnation, token).await };
                self.spawn_request(swap);
            }
            Output::CreateRegister => {
                let lock_client = Arc::clone(&self.lock_client);
                self.spawn_request(async move { lock_client.create_register().await });
            }
            Output::Write(record) => {
                if record.state == CopyState::Syncing {
                    self.previous_record = self.machine.local().record;
                }
                self.spawn_state_write(record);
            }
            Output::Load => self.load(),
            Output::Close => self.close(),
            Output::SetGate(gate) => self.with_replicated(|replicated| replicated.set_gate(gate)),
            Output::Serve => self.serve(),
            Output::Accept => {
                if let (Some(session), Some(active)) =
                    (self.pending_registration.take(), &self.active)
                {
                    active.attach(&self.cx, &self.name, session, self.limits);
                }
            }
            Output::Decline => {
                if let Some(session) = self.pending_registration.take() {
                    let refused = ActiveMessage::Refused;
                    self.cx.transport.send(session.peer, session.encode_to_backup(&refused));
                }
            }
            Output::SendSyncDone(sequence) => {
                self.with_replicated(|replicated| replicated.send_sync_done(sequence));
            }
            Output::DropBackup => self.with_replicated(ReplicatedJournal::detach),
            Output::SendStopping => self.with_replicated(ReplicatedJournal::send_stopping),
            Output::SendSwitchover => {
                // The successor is notified when the lock is released.
                self.successor_to_notify = self.successor.take();
                self.counts.switchovers += u64::from(self.successor_to_notify.is_some());
            }
            Output::DiscoverActive => self.discover_active(follow_ups),
            Output::ReceiveCopy => self.reset_copy(),
            Output::SendInSync => {
                self.prune_saved_copies(self.cx.settings.max_saved_copies);
                self.with_backup(BackupSession::send_in_sync);
            }
            Output::Disconnect => self.end_backup_session(),
            Output::SetTimer(timer) => self.arm_timer(timer),
            Output::Report(diagnostic) => self.log_diagnostic(diagnostic),
            Output::Fail => {
                let reason = self.failure.take().unwrap_or_else(|| {
                    format!("failed to write the state file of journal {}", self.name)
                });
                self.fail(reason);
            }
        }
    }

    pub(super) fn with_replicated(&self, f: impl FnOnce(&ReplicatedJournal)) {
        if let Some(active) = &self.active {
            f(&active.replicated);
        }
    }

    /// Runs a request to the metadata group, superseding any earlier request.
    fn spawn_request(&mut self, request: impl Future<Output = Event> + Send + 'static) {
        self.request_id += 1;
        let (request_id, sender) = (self.request_id, self.sender.clone());
        task::spawn(async move {
            // The driver may have stopped.
            drop(sender.send(Input::LockResponse(request_id, request.await)));
        });
    }

    fn acquire_lock(&mut self) {
        self.request_id += 1;
        let (request_id, sender) = (self.request_id, self.sender.clone());
        let lock_client = Arc::clone(&self.lock_client);
        task::spawn(async move {
            let (event, sent_at) = lock_client.acquire().await;
            if let (Err(_), Event::Acquired(token)) =
                (sender.send(Input::AcquireResponse(request_id, event, sent_at)), event)
            {
                lock_client.release(token);
            }
        });
    }

    fn release_lock(&mut self, token: FencingToken) {
        self.lease = None;
        let lock_client = Arc::clone(&self.lock_client);
        let notification = self.successor_to_notify.take().map(|session| {
            let frame = session.encode_to_backup(&ActiveMessage::SwitchedOver);
            (Arc::clone(&self.cx.transport), session.peer, frame)
        });
        self.release_task = Some(task::spawn(async move {
            let mut release = std::pin::pin!(lock_client.release_and_wait(token));
            let mut is_released = false;
            if let Some((transport, to, frame)) = notification {
                // If notified earlier, the successor would find the lock busy and back off.
                is_released =
                    tokio::time::timeout(SUCCESSOR_NOTIFY_TIMEOUT, &mut release).await.is_ok();
                transport.send(to, frame);
            }
            if !is_released {
                release.await;
            }
        }));
    }

    pub(super) fn renew_lease(&self, token: FencingToken) {
        let (sender, lock_client) = (self.sender.clone(), Arc::clone(&self.lock_client));
        let sent_at = lease_clock::now();
        task::spawn(async move {
            let result = lock_client.renew(token).await;
            drop(sender.send(Input::RenewResponse(token, sent_at, result)));
        });
    }

    /// Writes the state file on a blocking thread.
    ///
    /// If the disk is full, the state machine waits as it would for a slow disk. The file then
    /// holds either the old or the new content until a retry succeeds.
    pub(super) fn spawn_state_write(&self, record: StateRecord) {
        let (sender, dir) = (self.sender.clone(), Arc::clone(&self.dir));
        let name = self.name.clone();
        let room = self.room_to_make();
        task::spawn_blocking(move || {
            if let Some(Err(error)) = room.map(|bytes| dir.make_room(bytes)) {
                tracing::warn!(journal = %name, %error, "failed to free disk space for the initial sync");
            }
            let input = match dir.write_state(&record) {
                Ok(()) => Input::Event(Event::Written(record)),
                Err(error) if storage::is_resource_exhausted(&error) => {
                    Input::StateWriteDeferred(record)
                }
                Err(error) => {
                    tracing::error!(journal = %name, %error, "failed to write the state file");
                    Input::Event(Event::WriteFailed)
                }
            };
            drop(sender.send(input));
        });
    }

    /// Schedules a retry of a state file write that failed because the disk was full.
    pub(super) fn defer_state_write(&mut self, record: StateRecord) {
        if self.deferred_state_write.is_none_or(|(deferred, _)| deferred != record) {
            tracing::warn!(journal = %self.name, %record.state, "failed to write the state file: out of disk space or file descriptors; will \
                 retry");
        }
        self.deferred_state_write = Some((record, deadline_after(WRITE_RETRY_DELAY)));
        if record.state == CopyState::Syncing {
            self.postpone_sync();
        }
    }

    /// Increments `generation`, which invalidates the results of earlier tasks, and runs `open` on
    /// a blocking thread once the previous journal is closed. Reports completion with the input
    /// `done(generation)`.
    pub(super) fn spawn_open<T: Send + 'static>(
        &mut self,
        done: fn(u64) -> Input,
        open: impl FnOnce() -> Result<T, OpenFailure> + Send + 'static,
    ) -> JoinHandle<Result<T, OpenFailure>> {
        self.generation += 1;
        let (generation, sender, close_task) =
            (self.generation, self.sender.clone(), self.close_task.take());
        task::spawn(async move {
            join(close_task).await;
            let result = task::spawn_blocking(open).await;
            drop(sender.send(done(generation)));
            result.unwrap_or_else(|error| Err(OpenFailure::other(error)))
        })
    }

    fn load(&mut self) {
        let (cx, name, uid) = (self.cx.clone(), self.name.clone(), self.uid);
        let (deadline, driver) = (Arc::clone(&self.deadline), self.sender.clone());
        let (dir, io_progress) = (Arc::clone(&self.dir), self.io_progress.clone());
        self.load_task = Some(self.spawn_open(Input::Loaded, move || {
            ActiveJournal::open(&cx, uid, &name, &*dir, &io_progress, deadline, driver)
        }));
    }

    pub(super) async fn on_loaded(&mut self, generation: u64) {
        if generation != self.generation {
            return;
        }
        let Some(load_task) = self.load_task.take() else { return };
        match load_task.await.unwrap_or_else(|error| Err(OpenFailure::other(error))) {
            Ok(active) => {
                self.active = Some(active);
                self.step(Event::Loaded);
            }
            Err(OpenFailure { reason, disk_full, incomplete }) => {
                self.cx.pairs.unregister_inbox(self.uid);
                tracing::error!(journal = %self.name, %reason, "failed to open the local copy");
                self.step(if disk_full { Event::DiskFull } else { Event::LoadFailed });
                if incomplete {
                    self.restart_after(None);
                }
            }
        }
    }

    fn close(&mut self) {
        self.generation += 1;
        if let Some(serve_task) = self.serve_task.take() {
            serve_task.abort();
        }
        let (active, load_task, pairs) =
            (self.active.take(), self.load_task.take(), Arc::clone(&self.cx.pairs));
        self.successor = active.as_ref().and_then(|active| active.replicated.session());
        let (sender, previous_close) = (self.sender.clone(), self.close_task.take());
        let name = Arc::clone(&self.name);
        self.close_task = Some(task::spawn(async move {
            join(previous_close).await;
            let loaded = join(load_task).await.and_then(Result::ok);
            for active in active.into_iter().chain(loaded) {
                active.close(&name, &pairs).await;
            }
            drop(sender.send(Input::Event(Event::Closed)));
        }));
    }

    fn serve(&mut self) {
        let (generation, sender, lock_client) =
            (self.generation, self.sender.clone(), Arc::clone(&self.lock_client));
        let token = self.machine.token();
        self.serve_task = Some(task::spawn(async move {
            let result = loop {
                match lock_client.serve(token).await {
                    Ok(Some(term)) => break Ok(term),
                    Ok(None) => tokio::time::sleep(SERVE_RETRY_DELAY).await,
                    Err(reason) => break Err(reason),
                }
            };
            drop(sender.send(Input::ServeResponse(generation, result)));
        }));
    }

    pub(super) fn on_serve_response(&mut self, generation: u64, result: Result<u64, String>) {
        if generation != self.generation {
            return;
        }
        match result {
            Ok(term) => {
                self.machine.mark_non_empty();
                if let Some(active) = &mut self.active {
                    active.serve(&self.cx, &self.deadline, term);
                    tracing::info!(journal = %self.name, term, "journal is active on this node");
                }
                // A backup may have been assigned before the journal became active.
                self.sender.send(Input::MetadataChanged).expect("the driver owns the receiver");
            }
            Err(reason) => {
                tracing::warn!(journal = %self.name, %reason, "failed to activate the journal on this node");
                self.deadline.expire();
                self.step(Event::LeaseExpired);
            }
        }
    }

    fn arm_timer(&mut self, timer: Timer) {
        self.last_timer_id += 1;
        let timer_id = self.last_timer_id;
        self.timers.insert(timer, timer_id);
        let (sender, delay) = (self.sender.clone(), Duration::from_millis(timer.default_ms()));
        task::spawn(async move {
            tokio::time::sleep(delay).await;
            drop(sender.send(Input::Timer(timer, timer_id)));
        });
    }

    /// Updates the lease deadline, confirms and status report from the new state of the state
    /// machine.
    pub(super) fn after_step(&mut self) {
        let gate = self.machine.gate();
        match &self.lease {
            _ if !self.machine.needs_lease() => {
                self.is_lease_published = false;
                if gate.is_open() {
                    self.deadline.set_unlimited();
                } else {
                    self.deadline.expire();
                }
            }
            Some((token, lease)) if self.machine.token() == Some(*token) => {
                if !self.is_lease_published {
                    self.is_lease_published = true;
                    self.deadline.grant(lease.expires_at());
                }
            }
            _ => {
                self.is_lease_published = false;
                self.deadline.expire();
            }
        }
        self.check_watchdog(lease_clock::now());
        self.with_replicated(ReplicatedJournal::recheck_lease);
        self.check_switchover();
        self.publish_report();
    }
}
