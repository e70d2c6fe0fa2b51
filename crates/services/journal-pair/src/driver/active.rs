//! The driver's loading and active roles: opening the journal, serving it and accepting a backup.

use std::sync::Arc;
use std::time::Duration;

use journal_activation::event::Event;
use journal_activation::replication::message::ActiveMessage;
use model::id::{NodeId, QueueId, Seq};
use model::time::Millis;
use runtime::{lease_clock, task};
use tokio::task::JoinHandle;

use crate::active::ActiveJournal;
use crate::driver::{Driver, Input, Role, deadline_after};
use crate::replicated_journal::{ReplicatedJournal, ReplicationEvent};
use crate::storage::OpenFailure;
use crate::transport::PairSession;

/// Delay between attempts to record this node as active while the metadata group is unavailable.
const SERVE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long registrations are refused after a read error during initial sync.
const READ_RETRY_DELAY: Millis = Millis(10_000);

/// The state of a node that has loaded the journal and serves it, or is about to.
pub(super) struct ActiveRole {
    journal: ActiveJournal,
    /// Records this node as active in the metadata, after which the queues are served.
    serve_task: Option<JoinHandle<()>>,
    /// The registration that the state machine accepts or declines in the current step.
    registration: Option<PairSession>,
}

impl Driver {
    /// Returns the journal in the active role.
    pub(super) fn replicated(&self) -> Option<&Arc<ReplicatedJournal>> {
        let Role::Active(active) = &self.role else { return None };
        Some(&active.journal.replicated)
    }

    pub(super) fn with_replicated(&self, f: impl FnOnce(&ReplicatedJournal)) {
        if let Some(replicated) = self.replicated() {
            f(replicated);
        }
    }

    /// Returns the session of the backup that is attached to this node.
    pub(super) fn attached_session(&self) -> Option<PairSession> {
        self.replicated()?.session()
    }

    /// Treats the attached backup as disconnected if `is_gone` holds for its node.
    pub(super) fn close_attached_session_if(&self, is_gone: impl FnOnce(NodeId) -> bool) {
        if self.attached_session().is_some_and(|session| is_gone(session.peer)) {
            self.with_replicated(ReplicatedJournal::on_closed);
        }
    }

    /// Enters the loading role.
    pub(super) fn load(&mut self) {
        debug_assert!(matches!(self.role, Role::Closed), "the copy is in use");
        let (cx, name, uid) = (self.cx.clone(), self.name.clone(), self.uid);
        let (deadline, driver) = (Arc::clone(&self.lease.deadline), self.sender.clone());
        let (dir, io_progress) = (Arc::clone(&self.dir), self.io_progress.clone());
        self.role = Role::Loading(self.spawn_open(move || {
            ActiveJournal::open(&cx, uid, &name, &*dir, &io_progress, deadline, driver)
        }));
    }

    /// Enters the active role, or the closed role if loading failed.
    pub(super) async fn on_loaded(&mut self) {
        let Role::Loading(load_task) = &mut self.role else { return };
        match load_task.await.unwrap_or_else(|error| Err(OpenFailure::other(error))) {
            Ok(journal) => {
                let active = ActiveRole { journal, serve_task: None, registration: None };
                self.role = Role::Active(active);
                self.step(Event::Loaded);
            }
            Err(OpenFailure { reason, disk_full, incomplete }) => {
                self.role = Role::Closed;
                self.cx.pairs.unregister_inbox(self.uid);
                tracing::error!(journal = %self.name, %reason, "failed to open the local copy");
                self.step(if disk_full { Event::DiskFull } else { Event::LoadFailed });
                if incomplete {
                    self.restart_after(None);
                }
            }
        }
    }

    /// Ends the loading or active role. [`Event::Closed`] follows once the journal is closed.
    pub(super) fn close(&mut self) {
        debug_assert!(!matches!(self.role, Role::Backup(_)), "a backup is disconnected instead");
        self.generation += 1;
        // Unless this is a switchover, the state machine has already dropped the backup.
        self.switchover.successor = self.attached_session();
        let role = std::mem::replace(&mut self.role, Role::Closed);
        if let Role::Active(ActiveRole { serve_task: Some(serve_task), .. }) = &role {
            serve_task.abort();
        }
        let (name, pairs) = (Arc::clone(&self.name), Arc::clone(&self.cx.pairs));
        let sender = self.sender.clone();
        self.spawn_close(async move {
            let journal = match role {
                Role::Loading(load_task) => load_task.await.ok().and_then(Result::ok),
                Role::Active(active) => Some(active.journal),
                Role::Closed | Role::Backup(_) => None,
            };
            if let Some(journal) = journal {
                journal.close(&name, &pairs).await;
            }
            drop(sender.send(Input::Event(Event::Closed)));
        });
    }

    /// Starts recording this node as active, which assigns the term in which it serves.
    pub(super) fn serve(&mut self) {
        let Role::Active(active) = &mut self.role else { return };
        let (generation, token) = (self.generation, self.machine.token());
        let (lock_client, sender) = (Arc::clone(&self.lock_client), self.sender.clone());
        active.serve_task = Some(task::spawn(async move {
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

    pub(super) fn on_serve_response(&mut self, result: Result<u64, String>) {
        let Role::Active(active) = &mut self.role else { return };
        match result {
            Ok(term) => {
                self.machine.mark_non_empty();
                active.journal.serve(&self.cx, &self.lease.deadline, term);
                tracing::info!(journal = %self.name, term, "journal is active on this node");
                // A backup may have been assigned before the journal became active.
                self.sender.send(Input::MetadataChanged).expect("the driver owns the receiver");
            }
            Err(reason) => {
                tracing::warn!(journal = %self.name, %reason, "failed to activate the journal on this node");
                self.on_lock_lost();
            }
        }
    }

    /// Repairs the damage that the active journal has reported.
    pub(super) fn repair_active_copy(&mut self) {
        if let Role::Active(active) = &mut self.role {
            active.journal.repair_damage();
        }
    }

    /// Handles a node's request to become the backup.
    pub(super) fn on_registration(&mut self, session: PairSession) {
        let is_backing_off =
            self.read_failure.as_ref().is_some_and(|(until, _)| lease_clock::now() < *until);
        let is_eligible = self.peer() == Some(session.peer) && !is_backing_off;
        match &mut self.role {
            Role::Active(active) if is_eligible => active.registration = Some(session),
            _ => return self.refuse(session),
        }
        // The backup may open a new session before this node notices the end of the old session.
        self.close_attached_session_if(|peer| peer == session.peer);
        let is_primary = self.entry().is_some_and(|entry| entry.node == session.peer);
        self.step(Event::Registration { is_primary });
    }

    /// Executes the state machine's decision about the registration.
    pub(super) fn answer_registration(&mut self, is_accepted: bool) {
        let Role::Active(active) = &mut self.role else { return };
        match active.registration.take() {
            Some(session) if is_accepted => active.journal.attach(&self.cx, &self.name, session),
            Some(session) => self.refuse(session),
            None => {}
        }
    }

    fn refuse(&self, session: PairSession) {
        self.cx.transport.send(session.peer, session.encode_to_backup(&ActiveMessage::Refused));
    }

    pub(super) fn on_replication_event(&mut self, session: PairSession, event: ReplicationEvent) {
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
}
