//! The base credit of consumers that have ended while their deliveries may still wait for a
//! congested link. If it were released at once, new consumers could add to that backlog without
//! limit.

use model::time::{Millis, Timestamp};

use crate::credit::BaseCredit;

/// The leader reports no applied commands while its disk is full, but consumers come and go.
const TIMEOUT: Millis = Millis(60_000);

/// Holds credit for two round trips. The report that a consumer is detached can precede the last
/// deliveries, but the report of a command that is sent after it cannot.
#[derive(Debug, Default)]
pub(super) struct EndedCredit(Vec<Entry>);

#[derive(Debug)]
struct Entry {
    _credit: BaseCredit,
    ended_at: Timestamp,
    /// The command whose report is awaited.
    number: u64,
    is_detached: bool,
}

impl EndedCredit {
    /// Adds the credit of a consumer that the command `number` detaches.
    pub(super) fn push(&mut self, now: Timestamp, number: u64, credit: BaseCredit) {
        self.0.push(Entry { _credit: credit, ended_at: now, number, is_detached: false });
    }

    /// Handles the report of all commands before `first_pending`. Returns whether a command must be
    /// sent with the number `next`.
    pub(super) fn on_applied(&mut self, now: Timestamp, first_pending: u64, next: u64) -> bool {
        let mut needs_command = false;
        self.0.retain_mut(|entry| {
            if entry.number < first_pending && !entry.is_detached {
                (entry.number, entry.is_detached, needs_command) = (next, true, true);
            }
            entry.number >= first_pending && now < entry.ended_at + TIMEOUT
        });
        needs_command
    }
}
