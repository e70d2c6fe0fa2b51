//! Executes the outputs of the activation state machine.

use std::sync::Arc;
use std::time::Duration;

use journal_activation::copy_state::{CopyState, StateRecord};
use journal_activation::event::{Event, Timer};
use journal_activation::output::Output;
use runtime::{lease_clock, task};

use crate::backup_session::BackupSession;
use crate::driver::backup::Stage;
use crate::driver::{DeferredWrite, Driver, Input, WRITE_RETRY_DELAY, deadline_after};
use crate::lock_client::LockClient;
use crate::replicated_journal::ReplicatedJournal;
use crate::storage;

impl Driver {
    pub(super) fn execute(&mut self, output: Output, follow_ups: &mut Vec<Event>) {
        match output {
            Output::Read { linearizable } => {
                self.spawn_request(|client| async move { client.read(linearizable).await });
            }
            Output::Acquire => self.spawn_request(|client| async move { client.acquire().await }),
            Output::Release(token) => self.release_lock(token),
            Output::Swap { from, to, incarnation, token } => {
                self.spawn_request(|client| async move {
                    client.swap(from, to, incarnation, token).await
                });
            }
            Output::CreateRegister => {
                self.spawn_request(|client| async move { client.create_register().await });
            }
            Output::Write(record) => self.spawn_state_write(record),
            Output::Load => self.load(),
            Output::Close => self.close(),
            Output::SetGate(gate) => self.with_replicated(|replicated| replicated.set_gate(gate)),
            Output::Serve => self.serve(),
            Output::Accept | Output::Decline => self.answer_registration(output == Output::Accept),
            Output::SendSyncDone(sequence) => {
                self.with_replicated(|replicated| replicated.send_sync_done(sequence));
            }
            Output::DropBackup => self.with_replicated(ReplicatedJournal::detach),
            Output::SendStopping => self.with_replicated(ReplicatedJournal::send_stopping),
            Output::SendSwitchover => {
                // `Output::Release` always follows, and notifies the successor.
                self.reporter.counts.switchovers += u64::from(self.switchover.successor.is_some());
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
            Output::Fail => self.fail(match self.backup_stage() {
                Some(Stage::ResetFailed(reason)) => {
                    format!("journal {}: failed to replace the local copy: {reason}", self.name)
                }
                _ => format!("failed to write the state file of journal {}", self.name),
            }),
        }
    }

    /// Runs a request to the metadata group, superseding any earlier request.
    fn spawn_request<F: Future<Output = Event> + Send + 'static>(
        &mut self,
        request: impl FnOnce(Arc<LockClient>) -> F,
    ) {
        self.request_id += 1;
        let (request_id, sender) = (self.request_id, self.sender.clone());
        let lock_client = Arc::clone(&self.lock_client);
        let request = request(Arc::clone(&lock_client));
        task::spawn(async move {
            // A lease is measured from before its request is sent.
            let sent_at = lease_clock::now();
            let event = request.await;
            let response = Input::LockResponse { request_id, event, sent_at };
            let has_stopped = sender.send(response).is_err();
            if has_stopped && let Event::Acquired(token) = event {
                lock_client.release(token);
            }
        });
    }

    /// Writes the state file on a blocking thread.
    ///
    /// If the disk is full, the state machine waits as it would for a slow disk. The file then
    /// holds either the old or the new content until a retry succeeds.
    pub(super) fn spawn_state_write(&self, record: StateRecord) {
        let (dir, name, sender) = (Arc::clone(&self.dir), self.name.clone(), self.sender.clone());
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
        if self.deferred_write.is_none_or(|deferred| deferred.record != record) {
            tracing::warn!(journal = %self.name, %record.state, "failed to write the state file: out of disk space or file descriptors; will \
                 retry");
        }
        let retry_at = Some(deadline_after(WRITE_RETRY_DELAY));
        self.deferred_write = Some(DeferredWrite { record, retry_at });
        if record.state == CopyState::Syncing {
            self.postpone_sync();
        }
    }

    fn arm_timer(&mut self, timer: Timer) {
        self.last_timer_id += 1;
        let timer_id = self.last_timer_id;
        self.timers.insert(timer, timer_id);
        let sender = self.sender.clone();
        task::spawn(async move {
            tokio::time::sleep(Duration::from_millis(timer.default_ms())).await;
            drop(sender.send(Input::Timer(timer, timer_id)));
        });
    }

    /// Updates the lease deadline, confirms and status report from the new state of the state
    /// machine.
    pub(super) fn after_step(&mut self) {
        self.lease.update_deadline(&self.machine);
        self.check_hung_operation(lease_clock::now());
        self.with_replicated(ReplicatedJournal::recheck_lease);
        self.check_switchover();
        self.publish_report();
    }
}
