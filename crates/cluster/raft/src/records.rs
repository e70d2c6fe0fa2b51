//! The state machine's access to the journal records of its group.

use std::sync::Arc;

use journal::op::{Lsn, Payload, PutClass};
use model::id::Seq;

use crate::group_log::GroupLog;

/// Lets a state machine relocate bodies and release records.
#[derive(Debug, Clone)]
pub struct GroupRecords {
    pub(crate) log: Arc<GroupLog>,
}

impl GroupRecords {
    /// Stores each body in its own record under the given key. Never blocks, and may use the
    /// reserve of a full disk.
    ///
    /// `on_stored` receives the positions once the records are durable and therefore readable. It
    /// may run on the journal's writer thread and must be short. It is not called if the journal
    /// fails.
    pub fn relocate(
        &self,
        bodies: Vec<(u64, Payload)>,
        on_stored: impl FnOnce(Vec<Seq>) + Send + 'static,
    ) {
        let (positions, lsn) = self.log.store_bodies(PutClass::Reserved, bodies);
        self.log.on_reserved_durable(lsn, move |result| {
            if result.is_ok() {
                on_stored(positions);
            }
        });
    }

    /// Makes later entries commit when they are submitted to the journal, without waiting for the
    /// sync. Returns the LSN of the last such entry, which a crash can undo until it is durable.
    ///
    /// Only for a group with one member. Before adding a learner, disable this and wait until the
    /// returned LSN is durable; otherwise the learner could apply an entry that the leader loses.
    pub fn set_early_commit(&self, enabled: bool) -> Lsn {
        self.log.set_early_commit(enabled)
    }

    /// Exempts the replica from repair, because it is stopping at data of a newer release.
    pub fn mark_needs_upgrade(&self) {
        self.log.mark_halted();
    }

    /// Releases entry or body records. Entries must have been purged first
    /// ([`on_purged`](crate::api::StateMachine::on_purged)). Ascending positions are cheapest.
    pub fn release(&self, positions: &[Seq]) {
        self.log.release(positions);
    }
}
