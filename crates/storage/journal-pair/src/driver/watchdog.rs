//! Watchdog for disk operations that run while the lock is held.
//!
//! Nothing is confirmed during these operations, and the other copy may be equally current. If the
//! disk hangs, the driver stops renewing the lease so that the other node can take the lock without
//! waiting for this disk.

use journal_activation::machine::{IncrementStep, Phase};
use model::time::Millis;

use crate::driver::Driver;

/// How long the disk may make no progress while a journal is being opened. The total time is
/// unbounded because it depends on the journal's size.
const LOAD_STALL_TIMEOUT: Millis = Millis(10_000);

/// Tracks the progress of the disk operation that the state machine is waiting for.
#[derive(Debug, Default)]
pub(super) struct DiskWatchdog {
    /// The phase and I/O count last observed, or `None` if the phase does not wait for the disk.
    progress: Option<(Phase, u64)>,
    since: Millis,
    pub(super) is_hung: bool,
}

impl Driver {
    /// Checks the disk for progress. Also called after every step, so that no phase change is
    /// missed.
    pub(super) fn check_watchdog(&mut self, now: Millis) {
        let phase = *self.machine.phase();
        let progress = match phase {
            // Recovery progress is measured by completed I/O.
            Phase::Loading(_) => Some((phase, self.io_progress.count())),
            Phase::Incrementing {
                step: IncrementStep::WriteFile | IncrementStep::RepairFile,
                ..
            }
            | Phase::Closing { token: Some(_), .. } => Some((phase, 0)),
            _ => None,
        };
        if self.watchdog.progress != progress {
            self.watchdog = DiskWatchdog { progress, since: now, is_hung: false };
            return;
        }
        let backup_timeout = self.limits.backup_timeout;
        let timeout = match phase {
            Phase::Loading(_) => LOAD_STALL_TIMEOUT.max(backup_timeout),
            _ => backup_timeout,
        };
        if progress.is_none() || self.watchdog.is_hung || now.0 < self.watchdog.since.0 + timeout.0
        {
            return;
        }
        self.watchdog.is_hung = true;
        let operation = match phase {
            Phase::Loading(_) => "loading the queues",
            Phase::Closing { .. } => "closing the queues",
            _ => "writing the state file",
        };
        tracing::warn!(
            journal = %self.name, operation,
            "disk is making no progress; letting the lease expire so that the other copy can \
             take over"
        );
        if let Some(successor) = self.successor.take() {
            // The in-sync successor is waiting for a switchover that cannot complete. End the
            // session so that it takes over.
            self.cx.transport.send(successor.peer, successor.encode_end());
        }
    }
}
