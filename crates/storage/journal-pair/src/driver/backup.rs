//! The driver's backup role: registering with the active node and receiving its journal.

use std::sync::Arc;

use journal::op::Lsn;
use journal_activation::event::Event;
use journal_activation::machine::{ActiveMode, PassivePhase, Phase};
use journal_activation::replication::receiver::Effect;
use model::time::Millis;
use parking_lot::Mutex;
use runtime::{lease_clock, task};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::active;
use crate::backup_copy::BackupCopy;
use crate::backup_session::BackupSession;
use crate::driver::{Driver, Input, REGISTRATION_TIMEOUT, deadline_after, join};
use crate::listener::JournalListener;
use crate::storage::{JournalStore, OpenFailure};
use crate::transport::PairSession;

/// Delay before requesting another initial sync after the disk was full.
const DISK_FULL_RETRY_DELAY: Millis = Millis(5000);

/// How long a pair must be in sync before its saved copies expire. They can hold messages that a
/// forced recovery gave up, so an operator needs time to notice.
pub(super) const SAVED_COPY_LIFETIME: Millis = Millis(24 * 60 * 60 * 1000);

/// The outcome of opening an empty journal for initial sync.
pub(super) type ResetResult = Result<(Box<dyn JournalStore>, Arc<JournalListener>), OpenFailure>;

impl Driver {
    /// Registers with the other node as its backup.
    pub(super) fn discover_active(&mut self, follow_ups: &mut Vec<Event>) {
        self.end_backup_session();
        let may_register = self.disk_full_until.is_none_or(|until| until <= lease_clock::now());
        let reachable_peer =
            self.peer().filter(|node| may_register && self.cx.transport.is_up(*node));
        let Some(peer) = reachable_peer else {
            follow_ups.push(Event::NotAccepted);
            return;
        };
        let session = PairSession { journal: self.uid, peer, id: rand::random() };
        let mut effects = Vec::new();
        self.backup =
            Some(BackupSession::register(session, Arc::clone(&self.cx.transport), &mut effects));
        self.registration_deadline = Some(deadline_after(REGISTRATION_TIMEOUT));
        self.execute_backup_effects(effects, follow_ups);
    }

    /// Ends the session with the active node and closes the copy, including a copy that is still
    /// being reset. The next open waits for the close.
    pub(super) fn end_backup_session(&mut self) {
        self.registration_deadline = None;
        if let Some(watcher) = self.durable_watcher.take() {
            watcher.abort();
        }
        if self.backup_listener.take().is_some_and(|listener| listener.is_full()) {
            // An immediate retry would fill the disk again.
            tracing::warn!(journal = %self.name, "not enough disk space for the backup copy; will retry");
            self.postpone_sync();
        }
        let (backup, reset_task) = (self.backup.take(), self.reset_task.take());
        if backup.is_none() && reset_task.is_none() {
            return;
        }
        self.generation += 1;
        let copy = backup.and_then(BackupSession::end);
        if copy.is_none() && reset_task.is_none() {
            return;
        }
        let previous = self.close_task.take();
        let name = Arc::clone(&self.name);
        self.close_task = Some(task::spawn(async move {
            join(previous).await;
            if let Some(copy) = copy {
                active::close_journal(&name, active::into_unique(copy).await.journal).await;
            }
            if let Some(Ok((journal, _))) = join(reset_task).await {
                active::close_journal(&name, journal).await;
            }
        }));
    }

    pub(super) fn with_backup(&mut self, f: impl FnOnce(&mut BackupSession, &mut Vec<Effect>)) {
        let mut effects = Vec::new();
        if let Some(backup) = &mut self.backup {
            f(backup, &mut effects);
        }
        let mut follow_ups = Vec::new();
        self.execute_backup_effects(effects, &mut follow_ups);
        for event in follow_ups {
            self.step(event);
        }
    }

    fn execute_backup_effects(&mut self, effects: Vec<Effect>, follow_ups: &mut Vec<Event>) {
        let Some(backup) = &mut self.backup else { return };
        for effect in backup.execute(effects) {
            follow_ups.extend(match effect {
                Effect::Accepted => {
                    self.registration_deadline = None;
                    Some(Event::Accepted)
                }
                Effect::NotAccepted => Some(Event::NotAccepted),
                Effect::SyncDone(sequence) => Some(Event::SyncDone { sequence }),
                Effect::Stopping => Some(Event::ActiveStopping),
                Effect::SwitchedOver => Some(Event::SwitchedOver),
                // No active node had accepted the registration, so none was lost.
                Effect::Ended(_) if self.is_discovering() => Some(Event::NotAccepted),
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
        let (cx, name, dir) = (self.cx.clone(), self.name.clone(), Arc::clone(&self.dir));
        let previous = self.previous_record;
        let (saved_tx, io_progress) = (self.sender.clone(), self.io_progress.clone());
        self.reset_task = Some(self.spawn_open(Input::CopyReset, move || {
            dir.save_copy(&previous).map_err(|error| OpenFailure::io(&error, error.to_string()))?;
            if let Ok(saved) = dir.saved_copies() {
                drop(saved_tx.send(Input::SavedCopies(saved)));
            }
            let (journal, recovery, listener) = dir.open(&cx, &name, &io_progress)?;
            drop(recovery);
            Ok((journal, listener))
        }));
    }

    pub(super) async fn on_copy_reset(&mut self, generation: u64) {
        if generation != self.generation {
            // The session has ended, and `end_backup_session` closes the copy.
            return;
        }
        let Some(reset_task) = self.reset_task.take() else { return };
        match reset_task.await.unwrap_or_else(|error| Err(OpenFailure::other(error))) {
            Ok((journal, listener)) => {
                self.disk_full_until = None;
                let durable = listener.watch_durable();
                self.watch_durable(durable.clone());
                self.backup_listener = Some(listener);
                let copy =
                    BackupCopy { journal, dir: Arc::clone(&self.dir), compared: Mutex::default() };
                self.with_backup(|backup, effects| backup.start_sync(copy, effects));
                self.with_backup(|backup, _| backup.serve_lookups(durable));
            }
            Err(OpenFailure { reason, disk_full: true, .. }) => {
                tracing::error!(journal = %self.name, %reason, "not enough disk space to start the initial sync; will retry");
                self.postpone_sync();
                // End the session so that the active node does not wait for this node.
                self.step(Event::ActiveLost);
            }
            Err(OpenFailure { reason, .. }) => {
                tracing::error!(journal = %self.name, %reason, "failed to replace the local copy for the initial sync");
                let reason =
                    format!("journal {}: failed to replace the local copy: {reason}", self.name);
                self.failure = Some(reason);
                self.step(Event::WriteFailed);
            }
        }
    }

    /// Forwards the copy's durable watermark to the driver.
    fn watch_durable(&mut self, mut durable: watch::Receiver<Lsn>) {
        let (generation, sender) = (self.generation, self.sender.clone());
        self.durable_watcher = Some(task::spawn(async move {
            while durable.changed().await.is_ok() {
                let lsn = *durable.borrow_and_update();
                if sender.send(Input::Durable(generation, lsn)).is_err() {
                    return;
                }
            }
        }));
    }

    /// Notes that an initial sync has run out of space.
    pub(super) fn postpone_sync(&mut self) {
        self.disk_full_until = Some(deadline_after(DISK_FULL_RETRY_DELAY));
        self.failed_syncs = self.failed_syncs.saturating_add(1);
        if self.failed_syncs >= 2 {
            self.request_verification();
        }
    }

    /// Whether the newest old copy may be deleted to make room for an initial sync. It may be the
    /// only copy besides that of the active node, so removing the others is tried first.
    fn may_delete_last_copy(&self) -> bool {
        // Without an active node, a forced recovery may need the stale copy.
        let has_active_peer = self.peer().is_some_and(|peer| self.cx.transport.is_up(peer))
            && !self.lock_client.is_released();
        self.failed_syncs >= 2 && has_active_peer && self.is_peer_verified()
    }

    /// Returns the free bytes that an initial sync needs, if all local copies may be removed to get
    /// them. On a full disk, the old copy can be neither marked as syncing nor saved.
    pub(super) fn room_to_make(&self) -> Option<u64> {
        // In this phase, a linearizable read has shown that the copy may be overwritten.
        let is_discardable =
            matches!(self.machine.phase(), Phase::Passive(PassivePhase::Invalidating { .. }));
        let is_closed = self.close_task.as_ref().is_none_or(JoinHandle::is_finished);
        let segments = u64::from(self.cx.settings.reserve_segments) + 2;
        (is_discardable && is_closed && self.may_delete_last_copy())
            .then_some(segments * self.cx.settings.segment_size)
    }

    /// Removes saved copies when they expire or disk space is short.
    pub(super) fn check_saved_copies(&mut self, now: Millis) {
        let is_in_sync = matches!(
            self.machine.phase(),
            Phase::Active { mode: ActiveMode::Replicated { .. }, .. }
                | Phase::Passive(PassivePhase::InSync)
        );
        self.in_sync_since = is_in_sync.then(|| self.in_sync_since.unwrap_or(now));
        if is_in_sync {
            self.reset_failed_syncs();
        }
        if let Some((max_copies, reason)) = self.saved_copy_limit(now)
            && self.saved.len() as u64 > max_copies
            && self.next_prune_at <= now
        {
            tracing::warn!(journal = %self.name, reason, max_copies, "removing saved copies");
            self.next_prune_at = now + DISK_FULL_RETRY_DELAY;
            self.prune_saved_copies(Some(max_copies));
        }
    }

    /// Returns how many saved copies may remain and why, if there is a reason to remove any.
    fn saved_copy_limit(&self, now: Millis) -> Option<(u64, &'static str)> {
        if self.cx.settings.max_saved_copies.is_some()
            && self.in_sync_since.is_some_and(|since| since + SAVED_COPY_LIFETIME <= now)
        {
            return Some((0, "they have expired"));
        }
        let has_alarm = self.cx.alarms.local_alarms().disk;
        let has_failed_sync = self.disk_full_until.is_some_and(|until| now < until);
        let is_short = |listener: &Arc<JournalListener>| has_alarm || listener.is_full();
        let max_copies = match self.machine.phase() {
            Phase::Active { .. } | Phase::Passive(PassivePhase::InSync) => {
                has_alarm.then_some(0)?
            }
            // A reset is moving the old copy among the saved copies.
            _ if self.reset_task.is_some() => return None,
            Phase::Passive(_) if has_failed_sync => {
                u64::from(!(has_alarm && self.may_delete_last_copy()))
            }
            Phase::Passive(_) if self.backup_listener.as_ref().is_some_and(is_short) => 1,
            // No active node has accepted this one, so a recovery may need any of the copies.
            _ => return None,
        };
        Some((max_copies, "disk space is short"))
    }

    /// Removes the oldest saved copies in excess of `max_copies`.
    pub(super) fn prune_saved_copies(&self, max_copies: Option<u64>) {
        let (dir, name, sender) = (Arc::clone(&self.dir), self.name.clone(), self.sender.clone());
        task::spawn_blocking(move || {
            if let Err(error) = dir.prune(max_copies) {
                tracing::warn!(journal = %name, %error, "failed to remove a saved copy");
            }
            if let Ok(saved) = dir.saved_copies() {
                drop(sender.send(Input::SavedCopies(saved)));
            }
        });
    }
}
