//! The publishes that wait in a client, and their timeout.
//!
//! A publish is in one of three places. They are listed from the oldest to the newest, and the
//! timeout relies on that order:
//!
//! | Place | It waits for | It leaves when |
//! |---|---|---|
//! | `after_deletion` | The removal of the queue from the metadata | The client closes, or it times out |
//! | `resend_buffer` | The leader to apply it | It is applied or parked, or it times out |
//! | `parked` | The home node to return | It gets a number again, or it times out |
//!
//! The first has been answered, so it shows no outage and is not counted as stalled. A further place
//! must be added to `unapplied_publishes`, `expire_publishes` and [`QueueClient::close`].

use std::sync::Arc;

use model::time::{Millis, Timestamp};

use super::{PendingCommand, QueueClient, Waiter};
use crate::connection_handle::ConnectionHandle;

/// How often the publishes without a timeout are checked for publishers that have left.
pub(super) const ABANDONED_CHECK_INTERVAL: Millis = Millis(1000);

impl QueueClient {
    fn unapplied_publishes(&self) -> impl Iterator<Item = &PendingCommand> {
        self.resend_buffer.pending().chain(&self.parked).filter(|it| it.is_publish())
    }

    /// The connection of each publish that the queue has not applied.
    pub(crate) fn publishers(&self) -> impl Iterator<Item = &Arc<ConnectionHandle>> {
        self.unapplied_publishes().filter_map(|pending| match &pending.waiter {
            Waiter::Publisher(publish) => publish.connection.as_ref(),
            _ => None,
        })
    }

    /// The size of each such publish and when it was submitted, oldest first.
    pub(crate) fn waiting_publishes(&self) -> impl Iterator<Item = (usize, Timestamp)> {
        self.unapplied_publishes().map(|it| (it.command.size_hint(), it.submitted_at))
    }

    /// Fails publishes that have been pending since before `cutoff`, and returns their number. They
    /// may or may not have reached the queue. Those with unlimited patience keep waiting.
    pub(crate) fn expire_publishes(&mut self, cutoff: Timestamp) -> u64 {
        let mut refused = 0;
        self.expired_until = cutoff;
        // These are never sent again, so waiting would not help them.
        let deleted = self.after_deletion.len();
        let older = self.after_deletion.iter_mut().chain(self.resend_buffer.pending_mut());
        let pending = older.chain(&mut self.parked).enumerate();
        for (index, pending) in pending.filter(|(_, pending)| pending.is_publish()) {
            if pending.submitted_at.max(self.disk_full_at) >= cutoff {
                break;
            }
            if index >= deleted && pending.outwaits(&self.destination) {
                continue;
            }
            pending.fail_publish(&self.destination);
            refused += 1;
        }
        self.after_deletion.retain(PendingCommand::is_publish);
        self.parked.retain(PendingCommand::is_publish);
        refused
    }

    /// Restarts publish timeouts while the queue's disk is full, so that publishers are blocked
    /// instead of nacked.
    pub fn on_disk_full(&mut self, now: Timestamp) {
        self.disk_full_at = now;
    }

    /// When the timeout of the oldest pending publish started.
    pub(crate) fn oldest_publish(&self) -> Option<Timestamp> {
        let oldest = self.after_deletion.iter().chain(self.unapplied_publishes()).next()?;
        let since = oldest.submitted_at.max(self.disk_full_at);
        let next_check = self.expired_until + ABANDONED_CHECK_INTERVAL;
        Some(if oldest.outwaits(&self.destination) { since.max(next_check) } else { since })
    }
}
