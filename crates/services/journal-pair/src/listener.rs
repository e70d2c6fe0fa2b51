//! Receives the callbacks of a named journal.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use cluster::resource_alarms::ResourceAlarms;
use journal::listener::Listener;
use journal::op::Lsn;
use model::id::{KeyspaceId, Seq};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::replicated_journal::ReplicatedJournal;

/// Further damaged records are left for the next scrub pass.
const MAX_DAMAGED_RECORDS: usize = 1 << 19;

/// Forwards a named journal's durable watermark, disk-full state and failures to the node.
#[derive(Debug)]
pub struct JournalListener {
    name: String,
    durable: watch::Sender<Lsn>,
    replicated: OnceLock<Weak<ReplicatedJournal>>,
    failed: watch::Sender<Option<String>>,
    alarms: Arc<ResourceAlarms>,
    space: Mutex<SpaceState>,
    damage: Mutex<Option<BTreeSet<(KeyspaceId, Seq)>>>,
}

/// The disk-full state of a journal and its effect on the disk alarm.
#[derive(Debug, Default)]
struct SpaceState {
    full: bool,
    /// Only a full active journal blocks publishers. A full backup drops out of the pair instead.
    is_active: bool,
    /// Whether this journal currently contributes to the disk alarm.
    is_alarm_raised: bool,
}

impl JournalListener {
    /// Creates a listener. A journal failure is sent to `failed`, which stops the node.
    pub fn new(
        name: &str,
        failed: watch::Sender<Option<String>>,
        alarms: Arc<ResourceAlarms>,
    ) -> Self {
        let (durable, _) = watch::channel(Lsn::default());
        let (replicated, space) = (OnceLock::new(), Mutex::default());
        Self {
            name: name.to_owned(),
            durable,
            replicated,
            failed,
            alarms,
            space,
            damage: Mutex::default(),
        }
    }

    pub(crate) fn watch_durable(&self) -> watch::Receiver<Lsn> {
        self.durable.subscribe()
    }

    /// Marks the journal as active and forwards its durable watermark to `replicated`.
    pub(crate) fn attach(&self, replicated: Weak<ReplicatedJournal>) {
        self.replicated.set(replicated).expect("a listener is attached only once");
        self.update_space(|space| space.is_active = true);
    }

    pub fn is_full(&self) -> bool {
        self.space.lock().full
    }

    /// Returns the damage reported since the last call. An empty set means an unknown extent.
    pub(crate) fn take_damage(&self) -> Option<BTreeSet<(KeyspaceId, Seq)>> {
        self.damage.lock().take()
    }

    fn update_space(&self, update: impl FnOnce(&mut SpaceState)) {
        let mut space = self.space.lock();
        update(&mut space);
        let should_block = space.full && space.is_active;
        if std::mem::replace(&mut space.is_alarm_raised, should_block) != should_block {
            self.alarms.on_named_journal_full(should_block);
        }
    }
}

/// Clears the closed journal's contribution to the disk alarm.
impl Drop for JournalListener {
    fn drop(&mut self) {
        self.update_space(|space| space.full = false);
    }
}

impl Listener for JournalListener {
    fn on_durable(&self, lsn: Lsn) {
        self.durable.send_replace(lsn);
        if let Some(replicated) = self.replicated.get().and_then(Weak::upgrade) {
            replicated.on_durable(lsn);
        }
    }

    fn on_full(&self, full: bool) {
        self.update_space(|space| space.full = full);
        let (journal, is_active) = (&self.name, self.space.lock().is_active);
        match (full, is_active) {
            (true, true) => tracing::warn!(
                journal,
                "journal is out of disk space; publishers are blocked until space is freed"
            ),
            (true, false) => tracing::warn!(
                journal,
                "backup copy is out of disk space; free disk space on this node"
            ),
            (false, _) => tracing::info!(journal, "journal has disk space again"),
        }
    }

    fn on_stalled(&self, duration: Duration) {
        tracing::warn!(
            journal = self.name,
            seconds = duration.as_secs(),
            "the local disk is not completing writes; check the disk of this node. A pair \
             continues without this copy if the other copy is in sync"
        );
    }

    fn on_damage(&self, records: &[(KeyspaceId, Seq)]) {
        let mut damage = self.damage.lock();
        let damaged = damage.get_or_insert_default();
        let capacity = MAX_DAMAGED_RECORDS - damaged.len();
        damaged.extend(records.iter().take(capacity));
    }

    fn on_failed(&self, error: &io::Error) {
        let journal = &self.name;
        tracing::error!(journal, %error, "journal failed; stopping the node because durability can no longer be guaranteed");
        self.failed.send_replace(Some(error.to_string()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listener(alarms: &Arc<ResourceAlarms>) -> JournalListener {
        JournalListener::new("orders", watch::channel(None).0, Arc::clone(alarms))
    }

    /// Each journal raises the alarm independently, for as long as it is open.
    #[test]
    fn full_active_journal_blocks_publishers() {
        let alarms = Arc::new(ResourceAlarms::new());
        let (first, second) = (listener(&alarms), listener(&alarms));
        first.attach(Weak::new());
        first.on_full(true);
        assert!(alarms.local_alarms().disk);
        second.on_full(true);
        // The journal was already full when it became active.
        second.attach(Weak::new());
        first.on_full(false);
        assert!(alarms.local_alarms().disk, "the second journal is still full");
        first.on_full(true);
        second.on_full(false);
        assert!(alarms.local_alarms().disk);
        drop(first);
        assert!(!alarms.local_alarms().disk, "closing the journal clears the alarm");
    }

    #[test]
    fn full_backup_copy_does_not_block_publishers() {
        let alarms = Arc::new(ResourceAlarms::new());
        let copy = listener(&alarms);
        copy.on_full(true);
        assert!(copy.is_full() && !alarms.local_alarms().disk);
        drop(copy);
        assert!(!alarms.has_alarm());
    }
}
