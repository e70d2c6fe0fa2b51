//! Combines all conditions that block publishers: low memory, low disk space or a full journal, on
//! this node or any other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use model::id::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::alarms::Alarms;

/// This node's view of the resource alarms in the cluster.
#[derive(Debug, Default)]
pub struct ResourceAlarms {
    blocked: AtomicBool,
    sources: Mutex<AlarmSources>,
    /// The reason to send in `connection.blocked`; `None` while publishers are not blocked.
    reason: watch::Sender<Option<&'static str>>,
    /// This node's alarms, which are broadcast to its peers.
    local: watch::Sender<Alarms>,
}

#[derive(Debug, Default)]
struct AlarmSources {
    sampled: Alarms,
    journal_full: bool,
    /// Number of named journals that are active on this node and full.
    full_named_journals: usize,
    /// The peers that have an alarm raised.
    remote: BTreeMap<NodeId, Alarms>,
    /// The peers whose journal was full in their last report, even if they are now disconnected.
    full_peers: BTreeSet<NodeId>,
    /// The number of times that the last disk alarm in the cluster has cleared.
    disk_recoveries: u64,
}

impl ResourceAlarms {
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns whether publishers are blocked.
    pub fn is_blocked(&self) -> bool {
        self.blocked.load(Ordering::Acquire)
    }

    pub fn local_alarms(&self) -> Alarms {
        self.sources.lock().local()
    }

    /// Returns the alarms last reported by `node`.
    pub fn remote_alarms(&self, node: NodeId) -> Alarms {
        self.sources.lock().remote.get(&node).copied().unwrap_or_default()
    }

    /// Returns the alarms that are raised on any node.
    pub(crate) fn combined(&self) -> Alarms {
        self.sources.lock().combined()
    }

    /// If a journal is full, returns a number that stays the same until all disk alarms clear.
    pub(crate) fn full_disk_episode(&self) -> Option<u64> {
        let sources = self.sources.lock();
        sources.combined().journal_full.then_some(sources.disk_recoveries)
    }

    /// Returns the nodes whose journal is full, or was when they disconnected.
    pub fn full_journals(&self, local: NodeId) -> BTreeSet<NodeId> {
        let sources = self.sources.lock();
        sources.full_peers.iter().copied().chain(sources.journal_full.then_some(local)).collect()
    }

    /// Subscribes to changes of the reason for blocking.
    pub fn subscribe(&self) -> watch::Receiver<Option<&'static str>> {
        self.reason.subscribe()
    }

    /// Subscribes to changes of this node's alarms.
    pub(crate) fn subscribe_local(&self) -> watch::Receiver<Alarms> {
        self.local.subscribe()
    }

    /// Records the alarms reported by a peer, or `None` when the peer is lost.
    pub(crate) fn set_remote(&self, node: NodeId, alarms: Option<Alarms>) {
        self.update(|sources| {
            sources.remote.remove(&node);
            let Some(alarms) = alarms else { return };
            sources.remote.extend(alarms.any().then_some((node, alarms)));
            sources.full_peers.remove(&node);
            sources.full_peers.extend(alarms.journal_full.then_some(node));
        });
    }

    /// Records the alarms derived from memory and disk samples.
    pub fn set_sampled(&self, alarms: Alarms) {
        self.update(|sources| sources.sampled = alarms);
    }

    /// Records whether the node's journal is out of space for messages.
    pub fn set_journal_full(&self, full: bool) {
        self.update(|sources| sources.journal_full = full);
    }

    /// Counts a named journal becoming full or regaining space. Call once per transition.
    pub fn on_named_journal_full(&self, full: bool) {
        self.update(|sources| {
            let count = &mut sources.full_named_journals;
            *count = if full { *count + 1 } else { count.saturating_sub(1) };
        });
    }

    fn update(&self, update: impl FnOnce(&mut AlarmSources)) {
        let mut sources = self.sources.lock();
        let had_disk_alarm = sources.combined().disk;
        update(&mut sources);
        sources.disk_recoveries += u64::from(had_disk_alarm && !sources.combined().disk);
        let (local, reason) = (sources.local(), sources.combined().reason());
        self.blocked.store(reason.is_some(), Ordering::Release);
        self.reason.send_if_modified(|old| std::mem::replace(old, reason) != reason);
        self.local.send_if_modified(|old| std::mem::replace(old, local) != local);
    }
}

impl AlarmSources {
    fn local(&self) -> Alarms {
        let disk = self.sampled.disk || self.journal_full || self.full_named_journals > 0;
        Alarms { disk, journal_full: self.journal_full, ..self.sampled }
    }

    fn combined(&self) -> Alarms {
        self.remote.values().fold(self.local(), |combined, remote| Alarms {
            memory: combined.memory || remote.memory,
            disk: combined.disk || remote.disk,
            journal_full: combined.journal_full || remote.journal_full,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unblocks_when_last_alarm_clears() {
        let resource_alarms = ResourceAlarms::new();
        resource_alarms.set_journal_full(true);
        resource_alarms.set_sampled(Alarms { memory: true, disk: true, journal_full: false });
        assert_eq!(*resource_alarms.subscribe().borrow(), Some("low on memory & disk"));
        resource_alarms.set_sampled(Alarms::default());
        assert_eq!(*resource_alarms.subscribe().borrow(), Some("low on disk"));
        assert!(resource_alarms.is_blocked());
        resource_alarms.set_journal_full(false);
        assert_eq!(*resource_alarms.subscribe().borrow(), None);
        assert!(!resource_alarms.is_blocked());
    }

    #[test]
    fn unblocks_when_no_journal_is_full() {
        let resource_alarms = ResourceAlarms::new();
        for (full, is_blocked) in [(true, true), (true, true), (false, true), (false, false)] {
            resource_alarms.on_named_journal_full(full);
            assert_eq!(
                (resource_alarms.local_alarms().disk, resource_alarms.is_blocked()),
                (is_blocked, is_blocked)
            );
        }
        resource_alarms.on_named_journal_full(true);
        resource_alarms.set_journal_full(true);
        resource_alarms.set_journal_full(false);
        assert_eq!(
            *resource_alarms.subscribe().borrow(),
            Some("low on disk"),
            "journals are tracked separately"
        );
    }

    #[test]
    fn remote_alarms_block_but_are_not_reported_as_local() {
        let resource_alarms = ResourceAlarms::new();
        let (mut local, mut reason) =
            (resource_alarms.subscribe_local(), resource_alarms.subscribe());
        let [memory, disk] = [(true, false), (false, true)].map(|(memory, disk)| Alarms {
            memory,
            disk,
            journal_full: false,
        });
        let (b, c) = (NodeId(2), NodeId(3));
        resource_alarms.set_remote(b, Some(disk));
        resource_alarms.set_remote(c, Some(memory));
        assert_eq!(*reason.borrow_and_update(), Some("low on memory & disk"));
        assert_eq!(
            (resource_alarms.local_alarms(), resource_alarms.remote_alarms(c)),
            (Alarms::default(), memory)
        );
        assert!(!local.has_changed().expect("sender is alive"), "local alarms are unchanged");
        // Node c is lost or clears its alarm.
        resource_alarms.set_remote(c, None);
        assert_eq!(*reason.borrow_and_update(), Some("low on disk"));
        resource_alarms.set_sampled(disk);
        assert!(!reason.has_changed().expect("sender is alive"), "the reason is unchanged");
        assert_eq!(*local.borrow_and_update(), disk);
        resource_alarms.set_remote(b, Some(Alarms::default()));
        assert!(resource_alarms.is_blocked());
        resource_alarms.set_sampled(Alarms::default());
        assert_eq!(*reason.borrow_and_update(), None);
        assert!(!resource_alarms.is_blocked());
    }
}
