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
    /// Checks that the load, state file write or close that the state machine waits for makes
    /// progress. Also called after every step, so that no phase change is missed.
    pub(super) fn check_hung_operation(&mut self, now: Millis) {
        let phase = *self.machine.phase();
        let backup_timeout = Millis::from(self.cx.settings.backup_timeout);
        let (operation, io_count, timeout) = match phase {
            // Recovery progress is measured by completed I/O.
            Phase::Loading(_) => {
                let timeout = LOAD_STALL_TIMEOUT.max(backup_timeout);
                ("loading the queues", self.io_progress.count(), timeout)
            }
            Phase::Incrementing {
                step: IncrementStep::WriteFile | IncrementStep::RepairFile,
                ..
            } => ("writing the state file", 0, backup_timeout),
            Phase::Closing { token: Some(_), .. } => ("closing the queues", 0, backup_timeout),
            _ => {
                self.watchdog = DiskWatchdog::default();
                return;
            }
        };
        let progress = Some((phase, io_count));
        if self.watchdog.progress != progress {
            self.watchdog = DiskWatchdog { progress, since: now, is_hung: false };
            return;
        }
        if self.watchdog.is_hung || now < self.watchdog.since + timeout {
            return;
        }
        self.watchdog.is_hung = true;
        tracing::warn!(
            journal = %self.name, operation,
            "disk is making no progress; letting the lease expire so that the other copy can \
             take over"
        );
        if let Some(successor) = self.switchover.successor.take() {
            // The in-sync successor is waiting for a switchover that cannot complete. End the
            // session so that it takes over.
            self.cx.transport.send(successor.peer, successor.encode_end());
        }
    }
}
