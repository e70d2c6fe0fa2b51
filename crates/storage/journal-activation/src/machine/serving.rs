//! Active phases: attaching and losing a backup, stepping down and closing.

use crate::diagnostic::Diagnostic;
use crate::event::Timer;
use crate::machine::{
    ActivationMachine, ActiveMode, AfterClose, IncrementReason, IncrementStep, Phase,
};
use crate::output::Output;
use crate::register::FencingToken;

impl ActivationMachine {
    /// Accepts at most one backup at a time. `is_primary` means that the registering node is the
    /// primary, and therefore the target of a failback.
    pub(super) fn on_registration(&mut self, is_primary: bool, out: &mut Vec<Output>) {
        match self.phase {
            Phase::Active { token, mode: ActiveMode::Unreplicated } => {
                self.phase = Phase::Active { token, mode: ActiveMode::Syncing { is_primary } };
                out.push(Output::Accept);
            }
            _ => out.push(Output::Decline),
        }
    }

    /// From here on the backup may be a candidate, even if its acknowledgement never arrives.
    pub(super) fn on_copy_sent(&mut self, out: &mut Vec<Output>) {
        if let Phase::Active { token, mode: ActiveMode::Syncing { is_primary } } = self.phase {
            self.phase = Phase::Active { token, mode: ActiveMode::FinishingSync { is_primary } };
            out.push(Output::SendSyncDone(self.sequence()));
        }
    }

    pub(super) fn on_backup_in_sync(&mut self, out: &mut Vec<Output>) {
        let Phase::Active { token, mode: ActiveMode::FinishingSync { is_primary } } = self.phase
        else {
            return;
        };
        out.push(Output::Report(Diagnostic::BackupInSync(self.sequence())));
        let failback = is_primary && self.settings.allow_failback;
        if failback {
            out.push(Output::SetTimer(Timer::Announcement));
        } else if is_primary {
            out.push(Output::Report(Diagnostic::FailbackNotAllowed));
        }
        self.phase = Phase::Active { token, mode: ActiveMode::Replicated { failback } };
    }

    /// Increments the sequence unless the backup cannot have been in sync. No increment is needed
    /// while closing, because nothing more is confirmed.
    pub(super) fn on_backup_lost(&mut self, out: &mut Vec<Output>) {
        let Phase::Active { token, mode } = self.phase else { return };
        let reason = match mode {
            ActiveMode::Unreplicated => return,
            ActiveMode::Syncing { .. } => None,
            ActiveMode::FinishingSync { .. } => Some(IncrementReason::SyncUnacknowledged),
            ActiveMode::Replicated { .. } => Some(IncrementReason::BackupLost),
        };
        out.push(Output::DropBackup);
        match reason {
            None => self.phase = Phase::Active { token, mode: ActiveMode::Unreplicated },
            Some(reason) => {
                out.push(Output::Report(Diagnostic::BackupLost(self.sequence())));
                self.start_increment_step(token, IncrementStep::Claim, reason, out);
            }
        }
    }

    /// Stops serving, so that the in-sync backup can take over.
    ///
    /// No switchover message is sent: closing needs the disk, so the lease may expire long before
    /// the journal is closed. If the disk recovers sooner, this node releases the lock and waits
    /// for the backup, because an immediate retry would always acquire the lock first.
    pub(super) fn on_disk_stalled(&mut self, out: &mut Vec<Output>) {
        if let Phase::Active { token, mode: ActiveMode::Replicated { .. } } = self.phase {
            out.push(Output::Report(Diagnostic::DiskStalled));
            self.close(Some(token), AfterClose::Yield, out);
        }
    }

    pub(super) fn on_backup_announced(&mut self, out: &mut Vec<Output>) {
        if let Phase::Active { mode: ActiveMode::Replicated { failback: true }, .. } = self.phase {
            self.on_step_down(true, out);
        }
    }

    pub(super) fn on_step_down(&mut self, rejoin: bool, out: &mut Vec<Output>) {
        match self.phase {
            Phase::Active { token, mode: ActiveMode::Replicated { .. } } => {
                out.push(Output::SendStopping);
                self.close(Some(token), AfterClose::SwitchOver { rejoin }, out);
            }
            Phase::Active { .. } | Phase::Incrementing { .. } | Phase::Unpaired { .. } => {
                out.push(Output::Report(Diagnostic::CannotStepDown));
            }
            _ => {}
        }
    }

    /// Stops serving. The lock is released only after the queues are closed.
    pub(super) fn close(
        &mut self,
        token: Option<FencingToken>,
        after_close: AfterClose,
        out: &mut Vec<Output>,
    ) {
        let has_backup =
            matches!(self.phase, Phase::Active { mode, .. } if mode != ActiveMode::Unreplicated);
        if has_backup && !matches!(after_close, AfterClose::SwitchOver { .. }) {
            out.push(Output::DropBackup);
        }
        self.phase = Phase::Closing { token, after_close };
        out.push(Output::Close);
    }

    pub(super) fn on_closed(&mut self, out: &mut Vec<Output>) {
        let Phase::Closing { token, after_close } = self.phase else { return };
        match after_close {
            // The local sequence is unknown until the write completes.
            AfterClose::Restart | AfterClose::Stop if self.pending_write.is_some() => {
                let after_close = AfterClose::AwaitWrite { stop: after_close == AfterClose::Stop };
                self.phase = Phase::Closing { token, after_close };
            }
            AfterClose::Restart
            | AfterClose::Stop
            | AfterClose::Yield
            | AfterClose::SwitchOver { .. } => {
                self.finish_close(token, after_close, out);
            }
            AfterClose::AwaitWrite { .. } => {}
        }
    }

    pub(super) fn finish_close(
        &mut self,
        token: Option<FencingToken>,
        after_close: AfterClose,
        out: &mut Vec<Output>,
    ) {
        if matches!(after_close, AfterClose::SwitchOver { .. }) {
            out.push(Output::SendSwitchover);
        }
        out.extend(token.map(Output::Release));
        match after_close {
            AfterClose::SwitchOver { rejoin: true } | AfterClose::Yield => {
                self.phase = Phase::AwaitingSuccessor { sequence: self.sequence() };
                out.push(Output::SetTimer(Timer::Successor));
                out.push(Output::SetTimer(Timer::Retry));
            }
            AfterClose::SwitchOver { rejoin: false }
            | AfterClose::Stop
            | AfterClose::AwaitWrite { stop: true } => {
                self.phase = Phase::Stopped;
            }
            AfterClose::Restart | AfterClose::AwaitWrite { stop: false } => self.read_register(out),
        }
    }
}
