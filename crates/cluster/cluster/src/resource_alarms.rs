//! Collects the conditions from which [`Holds`] decides: the alarms and marked queues of every node,
//! and the storage limits of the virtual hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use metadata::objects::Name;
use model::id::{NodeId, QueueId};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::alarms::{Alarms, Marks, ResourceReport};
use crate::holds::Holds;
use crate::storage_alarms::{BytesByVhost, StorageAlarms};

/// This node's view of the resource alarms in the cluster.
#[derive(Debug, Default)]
pub struct ResourceAlarms {
    sources: Mutex<AlarmSources>,
    holds: watch::Sender<Holds>,
    /// See [`Self::may_hold_queues`].
    may_hold_queues: AtomicBool,
    /// The report that is broadcast to the peers.
    local: watch::Sender<ResourceReport>,
}

#[derive(Debug, Default)]
struct AlarmSources {
    sampled: Alarms,
    journal_full: bool,
    is_disk_stalled: bool,
    /// Number of named journals that are active on this node and full.
    full_named_journals: usize,
    marks: Marks,
    /// Whether this node has begun to use the last part of its disk.
    is_disk_short: bool,
    /// The last report of each connected peer.
    remote: BTreeMap<NodeId, ResourceReport>,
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

    /// Returns the current holds. Changes wait until the result is dropped.
    pub fn holds(&self) -> watch::Ref<'_, Holds> {
        self.holds.borrow()
    }

    /// Returns whether any node has an alarm, or a queue is marked or stalled. Takes no lock.
    #[inline]
    pub fn may_hold_queues(&self) -> bool {
        self.may_hold_queues.load(Ordering::Acquire)
    }

    /// Returns whether any node has a memory or disk alarm.
    pub fn has_alarm(&self) -> bool {
        self.may_hold_queues() && self.holds().reports().any(|report| report.alarms.any())
    }

    /// Returns whether the storage limit of `vhost` pauses the forwarding that multiplies messages.
    pub fn pauses_copies(&self, vhost: &str) -> bool {
        self.holds().paused_vhosts.contains(vhost)
    }

    /// Returns the virtual hosts that have reached their storage limit.
    pub fn full_vhosts(&self) -> BTreeSet<Name> {
        self.holds().full_vhosts.clone()
    }

    pub fn local_alarms(&self) -> Alarms {
        self.sources.lock().local()
    }

    /// Returns the alarms last reported by `node`.
    pub fn remote_alarms(&self, node: NodeId) -> Alarms {
        self.sources.lock().remote.get(&node).map_or_default(|report| report.alarms)
    }

    /// Returns whether this node has a shortage of disk space or a disk alarm.
    pub(crate) fn is_disk_short(&self) -> bool {
        let sources = self.sources.lock();
        sources.is_disk_short || sources.local().disk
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

    /// Subscribes to changes of the holds.
    pub fn subscribe(&self) -> watch::Receiver<Holds> {
        self.holds.subscribe()
    }

    /// Subscribes to changes of this node's report.
    pub(crate) fn subscribe_local(&self) -> watch::Receiver<ResourceReport> {
        self.local.subscribe()
    }

    /// Records the report of a peer, or `None` when the peer is lost.
    pub(crate) fn set_remote(&self, node: NodeId, report: Option<ResourceReport>) {
        self.update(|sources| {
            sources.remote.remove(&node);
            let Some(report) = report else { return drop(sources.storage.remote.remove(&node)) };
            sources.full_peers.remove(&node);
            sources.full_peers.extend(report.alarms.journal_full.then_some(node));
            sources.remote.insert(node, report);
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

    /// Records the queues that cause a shortage on this node, and whether its disk has one.
    pub fn set_shortage(&self, marks: Marks, is_disk_short: bool) {
        self.update(|sources| (sources.marks, sources.is_disk_short) = (marks, is_disk_short));
    }

    /// Records whether too many of this node's publishes wait for an unresponsive queue.
    pub fn set_stalled(&self, queue: QueueId, is_stalled: bool) {
        self.holds.send_modify(|holds| {
            holds.stalled.remove(&queue);
            holds.stalled.extend(is_stalled.then_some(queue));
            self.may_hold_queues.store(holds.may_hold_queues(), Ordering::Release);
        });
    }

    /// Records whether the node's journal is out of space for messages.
    pub fn set_journal_full(&self, full: bool) {
        self.update(|sources| sources.journal_full = full);
    }

    /// Records whether the node's disk hangs.
    pub fn set_disk_stalled(&self, is_stalled: bool) {
        self.update(|sources| sources.is_disk_stalled = is_stalled);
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
        let local = ResourceReport {
            alarms: sources.local(),
            marks: sources.marks.clone(),
            is_disk_stalled: sources.is_disk_stalled,
        };
        let (full_vhosts, paused_vhosts) = sources.storage.update();
        self.holds.send_if_modified(|holds| {
            let (peers, stalled) = (sources.remote.clone(), std::mem::take(&mut holds.stalled));
            let new = Holds {
                local: local.clone(),
                peers,
                full_vhosts,
                paused_vhosts,
                ..Holds::default()
            };
            let is_changed = *holds != new;
            *holds = Holds { stalled, ..new };
            self.may_hold_queues.store(holds.may_hold_queues(), Ordering::Release);
            is_changed
        });
        self.local.send_if_modified(|old| std::mem::replace(old, local) != *old);
    }
}

impl AlarmSources {
    fn local(&self) -> Alarms {
        let disk = self.sampled.disk || self.journal_full || self.full_named_journals > 0;
        Alarms { disk, journal_full: self.journal_full, ..self.sampled }
    }

    fn combined(&self) -> Alarms {
        self.remote.values().fold(self.local(), |combined, ResourceReport { alarms, .. }| Alarms {
            memory: combined.memory || alarms.memory,
            disk: combined.disk || alarms.disk,
            journal_full: combined.journal_full || alarms.journal_full,
        })
    }
}

#[cfg(test)]
mod tests {
    use model::flow::FlowReason;
    use model::id::QueueId;

    use super::*;

    #[test]
    fn the_disk_alarm_clears_when_no_journal_is_full() {
        let alarms = ResourceAlarms::new();
        for (full, is_raised) in [(true, true), (true, true), (false, true), (false, false)] {
            alarms.on_named_journal_full(full);
            assert_eq!((alarms.local_alarms().disk, alarms.has_alarm()), (is_raised, is_raised));
        }
        alarms.on_named_journal_full(true);
        alarms.set_journal_full(true);
        alarms.set_journal_full(false);
        alarms.set_sampled(Alarms::default());
        assert!(alarms.local_alarms().disk, "the sources are tracked separately");
    }

    #[test]
    fn the_report_of_a_peer_applies_until_it_is_lost_and_is_not_passed_on() {
        let alarms = ResourceAlarms::new();
        let (local, holds) = (alarms.subscribe_local(), alarms.subscribe());
        let (peer, memory) = (NodeId(2), Alarms { memory: true, ..Alarms::default() });
        alarms.set_remote(peer, Some(ResourceReport { alarms: memory, ..Default::default() }));
        assert!(alarms.has_alarm() && holds.has_changed().unwrap());
        assert_eq!(
            (alarms.local_alarms(), alarms.remote_alarms(peer)),
            (Alarms::default(), memory)
        );
        let marks = Marks::from([(QueueId(7), FlowReason::DiskShortage)]);
        alarms.set_remote(peer, Some(ResourceReport { marks, ..Default::default() }));
        assert!(alarms.may_hold_queues() && !alarms.has_alarm());
        alarms.set_remote(peer, None);
        assert!(!alarms.may_hold_queues());
        assert!(!local.has_changed().unwrap());
    }
}
