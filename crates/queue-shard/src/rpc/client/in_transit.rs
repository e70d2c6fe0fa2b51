//! Keeps memory reserved for abandoned messages until they have crossed the link. If it were
//! released at once, new consumers and gets could add to the backlog of a congested link without
//! limit.

use std::any::Any;

use model::time::{Millis, Timestamp};

/// A congested link cannot be told from a leader that has lost its majority and stays silent.
const TIMEOUT: Millis = Millis(600_000);
/// The leader reports no applied commands while its disk is full, but consumers come and go.
const DISK_FULL_TIMEOUT: Millis = Millis(60_000);
const CHECK_INTERVAL: Millis = Millis(10_000);

/// Holds memory for two round trips. The report of a command can precede the deliveries of its
/// batch, but the report of a command that is sent after it cannot.
#[derive(Debug, Default)]
pub(super) struct InTransitMemory {
    /// Oldest first.
    entries: Vec<Entry>,
    checked_at: Timestamp,
}

#[derive(Debug)]
struct Entry {
    _memory: Box<dyn Any + Send>,
    ended_at: Timestamp,
    /// The command whose report is awaited.
    number: u64,
    is_second: bool,
}

impl InTransitMemory {
    /// Adds the memory for the messages that commands up to `number` may cause.
    pub(super) fn push(&mut self, now: Timestamp, number: u64, memory: Box<dyn Any + Send>) {
        self.entries.push(Entry { _memory: memory, ended_at: now, number, is_second: false });
    }

    /// When [`Self::expire`] must be called next.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        let oldest = self.entries.first()?;
        Some((oldest.ended_at + DISK_FULL_TIMEOUT).max(self.checked_at + CHECK_INTERVAL))
    }

    pub(super) fn expire(&mut self, now: Timestamp, is_disk_full: bool) {
        let timeout = if is_disk_full { DISK_FULL_TIMEOUT } else { TIMEOUT };
        self.entries.retain(|entry| now < entry.ended_at + timeout);
        self.checked_at = now;
    }

    /// Handles the report of all commands before `first_pending`. Returns whether a command must be
    /// sent with the number `next`.
    pub(super) fn on_applied(&mut self, first_pending: u64, next: u64) -> bool {
        let mut needs_command = false;
        self.entries.retain_mut(|entry| {
            if entry.number < first_pending && !entry.is_second {
                (entry.number, entry.is_second, needs_command) = (next, true, true);
            }
            entry.number >= first_pending
        });
        needs_command
    }
}
