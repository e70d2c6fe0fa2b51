//! Events that wake the reconciler.
//!
//! Producers never wait. Pending events are coalesced into one flag per kind and one entry per
//! queue, which bounds memory usage.

use std::collections::BTreeMap;

use model::id::QueueId;
use parking_lot::Mutex;
use queue_quorum::handle::LeadershipObserver;
use tokio::sync::Notify;

/// Collects events until the reconciler takes them.
#[derive(Debug, Default)]
pub struct Triggers {
    pending: Mutex<PendingTriggers>,
    notify: Notify,
}

/// Events since the last call to [`Triggers::take`].
#[derive(Debug, Default)]
pub struct PendingTriggers {
    /// Queues whose leadership this node gained (`true`) or lost (`false`).
    pub leadership: BTreeMap<QueueId, bool>,
    /// A peer connected or disconnected.
    pub(crate) peers_changed: bool,
    /// May be set spuriously.
    pub(crate) metadata_changed: bool,
    /// An immediate pass over all queues was requested.
    pub(crate) pass_requested: bool,
}

impl Triggers {
    fn set_leading(&self, queue: QueueId, is_leader: bool) {
        self.pending.lock().leadership.insert(queue, is_leader);
        self.notify.notify_one();
    }

    pub fn on_peers_changed(&self) {
        self.pending.lock().peers_changed = true;
        self.notify.notify_one();
    }

    pub fn on_metadata_changed(&self) {
        self.pending.lock().metadata_changed = true;
        self.notify.notify_one();
    }

    /// Requests an immediate pass over all queues.
    pub fn request_pass(&self) {
        self.pending.lock().pass_requested = true;
        self.notify.notify_one();
    }

    /// Returns and clears the pending events.
    pub fn take(&self) -> PendingTriggers {
        std::mem::take(&mut *self.pending.lock())
    }

    /// Waits for an event. Returns immediately if one has occurred since the previous call.
    pub async fn notified(&self) {
        self.notify.notified().await;
    }
}

impl LeadershipObserver for Triggers {
    fn on_leadership_gained(&self, queue: QueueId) {
        self.set_leading(queue, true);
    }

    fn on_leadership_lost(&self, queue: QueueId) {
        self.set_leading(queue, false);
    }
}
