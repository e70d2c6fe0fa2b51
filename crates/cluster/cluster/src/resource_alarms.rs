//! Combines all conditions that block publishers: low memory, low disk space or a full journal, on
//! this node or any other, and the storage limit of their virtual host.

use std::collections::{BTreeMap, BTreeSet};

use metadata::objects::Name;
use model::id::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::alarms::Alarms;
use crate::storage_alarms::{BytesByVhost, StorageAlarms};

/// The publishers that are blocked.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Blocked {
    /// The reason, if a memory or disk alarm blocks all publishers.
    pub all: Option<&'static str>,
    /// The virtual hosts that have reached their storage limit.
    pub vhosts: BTreeSet<Name>,
    /// See [`ResourceAlarms::pauses_copies`].
    paused: BTreeSet<Name>,
}

impl Blocked {
    /// The reason to send in `connection.blocked`; `None` if the publishers of `vhost` may publish.
    pub fn reason(&self, vhost: &str) -> Option<&'static str> {
        self.all.or_else(|| self.vhosts.contains(vhost).then_some("vhost storage limit reached"))
    }
}

/// This node's view of the resource alarms in the cluster.
#[derive(Debug, Default)]
pub struct ResourceAlarms {
    sources: Mutex<AlarmSources>,
    blocked: watch::Sender<Blocked>,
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
    storage: StorageAlarms,
}

impl ResourceAlarms {
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns whether any node has a memory or disk alarm.
    pub fn blocks_all(&self) -> bool {
        self.blocked.borrow().all.is_some()
    }

    /// Returns whether the publishers of `vhost` are blocked.
    pub fn blocks(&self, vhost: &str) -> bool {
        self.blocked.borrow().reason(vhost).is_some()
    }

    /// Returns whether the storage limit of `vhost` pauses the forwarding that multiplies messages.
    pub fn pauses_copies(&self, vhost: &str) -> bool {
        self.blocked.borrow().paused.contains(vhost)
    }

    /// Returns the virtual hosts that have reached their storage limit.
    pub fn full_vhosts(&self) -> BTreeSet<Name> {
        self.blocked.borrow().vhosts.clone()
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

    /// Subscribes to changes of the blocked publishers.
    pub fn subscribe(&self) -> watch::Receiver<Blocked> {
        self.blocked.subscribe()
    }

    /// Subscribes to changes of this node's alarms.
    pub(crate) fn subscribe_local(&self) -> watch::Receiver<Alarms> {
        self.local.subscribe()
    }

    /// Records the alarms reported by a peer, or `None` when the peer is lost.
    pub(crate) fn set_remote(&self, node: NodeId, alarms: Option<Alarms>) {
        self.update(|sources| {
            sources.remote.remove(&node);
            let Some(alarms) = alarms else { return drop(sources.storage.remote.remove(&node)) };
            sources.remote.extend(alarms.any().then_some((node, alarms)));
            sources.full_peers.remove(&node);
            sources.full_peers.extend(alarms.journal_full.then_some(node));
        });
    }

    /// Records the storage limits, and the size of the queues that this node serves.
    pub(crate) fn set_local_storage(&self, limits: BytesByVhost, used: BytesByVhost) {
        self.update(|sources| sources.storage.set_local(limits, used));
    }

    /// Records the size of the queues that a peer serves.
    pub(crate) fn set_remote_storage(&self, node: NodeId, used: BytesByVhost) {
        self.update(|sources| drop(sources.storage.remote.insert(node, used)));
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
        let (local, all) = (sources.local(), sources.combined().reason());
        let (vhosts, paused) = sources.storage.update();
        let new = Blocked { all, vhosts, paused };
        self.blocked.send_if_modified(|old| std::mem::replace(old, new) != *old);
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
        assert_eq!(resource_alarms.subscribe().borrow().all, Some("low on memory & disk"));
        resource_alarms.set_sampled(Alarms::default());
        assert_eq!(resource_alarms.subscribe().borrow().all, Some("low on disk"));
        assert!(resource_alarms.blocks_all());
        resource_alarms.set_journal_full(false);
        assert_eq!(resource_alarms.subscribe().borrow().all, None);
        assert!(!resource_alarms.blocks_all());
    }

    #[test]
    fn unblocks_when_no_journal_is_full() {
        let resource_alarms = ResourceAlarms::new();
        for (full, is_blocked) in [(true, true), (true, true), (false, true), (false, false)] {
            resource_alarms.on_named_journal_full(full);
            assert_eq!(
                (resource_alarms.local_alarms().disk, resource_alarms.blocks_all()),
                (is_blocked, is_blocked)
            );
        }
        resource_alarms.on_named_journal_full(true);
        resource_alarms.set_journal_full(true);
        resource_alarms.set_journal_full(false);
        assert_eq!(
            resource_alarms.subscribe().borrow().all,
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
        assert_eq!(reason.borrow_and_update().all, Some("low on memory & disk"));
        assert_eq!(
            (resource_alarms.local_alarms(), resource_alarms.remote_alarms(c)),
            (Alarms::default(), memory)
        );
        assert!(!local.has_changed().expect("sender is alive"), "local alarms are unchanged");
        // Node c is lost or clears its alarm.
        resource_alarms.set_remote(c, None);
        assert_eq!(reason.borrow_and_update().all, Some("low on disk"));
        resource_alarms.set_sampled(disk);
        assert!(!reason.has_changed().expect("sender is alive"), "the reason is unchanged");
        assert_eq!(*local.borrow_and_update(), disk);
        resource_alarms.set_remote(b, Some(Alarms::default()));
        assert!(resource_alarms.blocks_all());
        resource_alarms.set_sampled(Alarms::default());
        assert_eq!(reason.borrow_and_update().all, None);
        assert!(!resource_alarms.blocks_all());
    }
}
