//! The driver's backup role: registering with the active node and receiving its journal.

use std::sync::Arc;

use journal_activation::copy_state::StateRecord;
use journal_activation::event::{Event, Timer};
use journal_activation::machine::{PassivePhase, Phase};
use journal_activation::replication::receiver::Effect;
use model::time::Millis;
use parking_lot::Mutex;
use runtime::{lease_clock, task};
use tokio::task::JoinHandle;

use crate::active;
use crate::backup_copy::BackupCopy;
use crate::backup_session::BackupSession;
use crate::driver::{Driver, Input, OpenTask, Role, deadline_after};
use crate::listener::JournalListener;
use crate::storage::{JournalStore, OpenFailure};

/// How long to wait for the active node to accept this node as its backup.
const REGISTRATION_TIMEOUT: Millis = Millis(2000);

/// How long the active node must be silent before a free lock makes the backup take over.
const TAKEOVER_SILENCE_TIMEOUT: Millis = Millis(500);

/// The state of a node for one session with the active node.
pub(super) struct BackupRole {
    pub(super) session: BackupSession,
    /// When the last message of the session arrived.
    pub(super) last_received_at: Millis,
    /// The content of the state file before this session marks the copy as syncing.
    previous_record: StateRecord,
    stage: Stage,
}

/// How far a backup has got with replacing its copy. The session can end at any stage.
pub(super) enum Stage {
    /// Waiting for the active node to accept the registration.
    Registering { deadline: Millis },
    /// The state machine checks that the old copy may be overwritten, and marks it as syncing.
    Accepted,
    /// A task saves the old copy and opens an empty journal.
    Resetting(OpenTask<(Box<dyn JournalStore>, Arc<JournalListener>)>),
    /// The reset failed for this reason, which ends the session or stops the node.
    ResetFailed(String),
    /// The session writes to the new copy, both during the initial sync and once it is in sync.
    Receiving { listener: Arc<JournalListener>, durable_watcher: JoinHandle<()> },
}

impl BackupRole {
    pub(super) fn new(session: BackupSession, previous_record: StateRecord) -> Self {
        let stage = Stage::Registering { deadline: deadline_after(REGISTRATION_TIMEOUT) };
        Self { session, last_received_at: Millis(0), previous_record, stage }
    }
}

impl Driver {
    /// Returns the stage in the backup role.
    pub(super) fn backup_stage(&self) -> Option<&Stage> {
        let Role::Backup(backup) = &self.role else { return None };
        Some(&backup.stage)
    }

    /// Enters the backup role by registering with the other node, if that is possible now.
    pub(super) fn discover_active(&mut self, follow_ups: &mut Vec<Event>) {
        self.end_backup_session();
        debug_assert!(matches!(self.role, Role::Closed), "the copy is in use");
        let may_register = !self.sync_retry.is_postponed(lease_clock::now());
        let reachable_peer =
            self.peer().filter(|node| may_register && self.cx.transport.is_up(*node));
        let Some(peer) = reachable_peer else {
            follow_ups.push(Event::NotAccepted);
            return;
        };
        let (transport, mut effects) = (Arc::clone(&self.cx.transport), Vec::new());
        let session = BackupSession::register(self.new_session(peer), transport, &mut effects);
        self.role = Role::Backup(BackupRole::new(session, self.machine.local().record));
        self.execute_backup_effects(effects, follow_ups);
    }

    /// Ends the backup role, if that is the current role, and closes the copy, including a copy
    /// that is still being reset.
    pub(super) fn end_backup_session(&mut self) {
        let backup = match std::mem::replace(&mut self.role, Role::Closed) {
            Role::Backup(backup) => backup,
            other => {
                self.role = other;
                return;
            }
        };
        self.generation += 1;
        // It would otherwise end the next session.
        self.timers.remove(&Timer::Takeover);
        let reset_task = match backup.stage {
            Stage::Registering { .. } | Stage::Accepted | Stage::ResetFailed(_) => None,
            Stage::Resetting(reset_task) => Some(reset_task),
            Stage::Receiving { listener, durable_watcher } => {
                durable_watcher.abort();
                if listener.is_full() {
                    // An immediate retry would fill the disk again.
                    tracing::warn!(journal = %self.name, "not enough disk space for the backup copy; will retry");
                    self.postpone_sync();
                }
                None
            }
        };
        let name = Arc::clone(&self.name);
        if let Some(copy) = backup.session.end() {
            self.spawn_close(async move {
                active::close_journal(&name, active::into_unique(copy).await.journal).await;
            });
        } else if let Some(reset_task) = reset_task {
            self.spawn_close(async move {
                if let Ok(Ok((journal, _))) = reset_task.await {
                    active::close_journal(&name, journal).await;
                }
            });
        }
    }

    /// Calls `f` on the session in the backup role, and executes the resulting effects.
    pub(super) fn with_backup(&mut self, f: impl FnOnce(&mut BackupSession, &mut Vec<Effect>)) {
        let Role::Backup(backup) = &mut self.role else { return };
        let (mut effects, mut follow_ups) = (Vec::new(), Vec::new());
        f(&mut backup.session, &mut effects);
        self.execute_backup_effects(effects, &mut follow_ups);
        for event in follow_ups {
            self.step(event);
        }
    }

    fn execute_backup_effects(&mut self, effects: Vec<Effect>, follow_ups: &mut Vec<Event>) {
        let is_discovering = self.is_discovering();
        let Role::Backup(backup) = &mut self.role else { return };
        for effect in backup.session.execute(effects) {
            follow_ups.extend(match effect {
                Effect::Accepted => {
                    backup.stage = Stage::Accepted;
                    Some(Event::Accepted)
                }
                Effect::NotAccepted => Some(Event::NotAccepted),
                Effect::SyncDone(sequence) => Some(Event::SyncDone { sequence }),
                Effect::Stopping => Some(Event::ActiveStopping),
                Effect::SwitchedOver => Some(Event::SwitchedOver),
                // No active node had accepted the registration, so none was lost.
                Effect::Ended(_) if is_discovering => Some(Event::NotAccepted),
                Effect::Ended(reason) => {
                    tracing::warn!(journal = %self.name, %reason, "replication session with the active node ended");
                    Some(Event::ActiveLost)
                }
                Effect::Send(_) | Effect::Store(..) => None,
            });
        }
        if follow_ups.contains(&Event::NotAccepted) {
            self.end_backup_session();
        }
    }

    /// Saves the old copy and opens an empty journal.
    pub(super) fn reset_copy(&mut self) {
        let Role::Backup(BackupRole { previous_record, .. }) = self.role else { return };
        let (cx, name, dir) = (self.cx.clone(), self.name.clone(), Arc::clone(&self.dir));
        let (saved_tx, io_progress) = (self.sender.clone(), self.io_progress.clone());
        let reset_task = self.spawn_open(move || {
            dir.save_copy(&previous_record)
                .map_err(|error| OpenFailure::io(&error, error.to_string()))?;
            if let Ok(saved) = dir.saved_copies() {
                drop(saved_tx.send(Input::SavedCopies(saved)));
            }
            let (journal, recovery, listener) = dir.open(&cx, &name, &io_progress)?;
            drop(recovery);
            Ok((journal, listener))
        });
        if let Role::Backup(backup) = &mut self.role {
            backup.stage = Stage::Resetting(reset_task);
        }
    }

    /// Starts the initial sync into the empty journal.
    pub(super) async fn on_copy_reset(&mut self) {
        let Role::Backup(backup) = &mut self.role else { return };
        let Stage::Resetting(reset_task) = &mut backup.stage else { return };
        match reset_task.await.unwrap_or_else(|error| Err(OpenFailure::other(error))) {
            Ok((journal, listener)) => {
                self.sync_retry.on_sync_started();
                let durable = listener.watch_durable();
                let (generation, sender) = (self.generation, self.sender.clone());
                let mut watched = durable.clone();
                let durable_watcher = task::spawn(async move {
                    while watched.changed().await.is_ok() {
                        let lsn = *watched.borrow_and_update();
                        if sender.send(Input::Durable(generation, lsn)).is_err() {
                            return;
                        }
                    }
                });
                backup.stage = Stage::Receiving { listener, durable_watcher };
                let copy =
                    BackupCopy { journal, dir: Arc::clone(&self.dir), compared: Mutex::default() };
                self.with_backup(|backup, effects| backup.start_sync(copy, effects));
                self.with_backup(|backup, _| backup.serve_lookups(durable));
            }
            Err(OpenFailure { reason, disk_full: true, .. }) => {
                tracing::error!(journal = %self.name, %reason, "not enough disk space to start the initial sync; will retry");
                backup.stage = Stage::ResetFailed(reason);
                self.postpone_sync();
                // End the session so that the active node does not wait for this node.
                self.step(Event::ActiveLost);
            }
            Err(OpenFailure { reason, .. }) => {
                tracing::error!(journal = %self.name, %reason, "failed to replace the local copy for the initial sync");
                backup.stage = Stage::ResetFailed(reason);
                self.step(Event::WriteFailed);
            }
        }
    }

    /// Gives up a registration that the other node has not answered in time.
    pub(super) fn check_registration(&mut self, now: Millis) {
        if matches!(self.backup_stage(), Some(Stage::Registering { deadline }) if *deadline <= now)
            && self.is_discovering()
        {
            self.end_backup_session();
            self.step(Event::NotAccepted);
        }
    }

    /// Makes an in-sync backup take over once the lock has expired. An active node that cannot
    /// reach the metadata leader does not learn of the expiry, and keeps the session open.
    pub(super) fn check_active_holds_lock(&mut self, now: Millis) {
        let Role::Backup(backup) = &self.role else { return };
        // In a switchover, the active node ends the session after its last batch. The lock release
        // travels in the priority lane and can overtake both the batches and `Stopping`.
        if *self.machine.phase() == Phase::Passive(PassivePhase::InSync)
            && !self.timers.contains_key(&Timer::Takeover)
            && backup.last_received_at + TAKEOVER_SILENCE_TIMEOUT <= now
            && self.lock_client.is_released()
        {
            self.step(Event::ActiveLost);
        }
    }

    /// Ends the session if the copy has reported damage, so that the next session rebuilds it.
    pub(super) fn check_backup_damage(&mut self) {
        if let Some(Stage::Receiving { listener, .. }) = self.backup_stage()
            && let Some(records) = listener.take_damage()
        {
            tracing::warn!(
                journal = %self.name, records = records.len(),
                "the backup copy is damaged; ending replication to rebuild it; check the disk for \
                 errors"
            );
            self.with_backup(BackupSession::on_closed);
        }
    }
}
