//! Simulated node and member failures.

use std::sync::atomic::Ordering;

use model::id::{NodeId, QueueId};

use super::FakeNode;

impl FakeNode {
    pub(crate) fn disable_replica_operations(&self) {
        self.replica_operations_disabled.store(true, Ordering::Relaxed);
    }

    /// Sets the queues for which a node has lost its member's data.
    pub(crate) fn set_lost_members(&self, queues: &[QueueId]) {
        self.inner.lock().lost_members = queues.iter().copied().collect();
    }

    /// Refuses to forget nodes with `reason`. `None` allows it again.
    pub(crate) fn set_forget_refusal(&self, reason: Option<&str>) {
        self.inner.lock().forget_refusal = reason.map(str::to_owned);
    }

    pub(crate) fn mark_lagging(&self, node: NodeId) {
        self.inner.lock().lagging_node = Some(node);
    }

    pub(crate) fn mark_stopped(&self, node: NodeId) {
        self.inner.lock().stopped.push(node);
    }

    pub(crate) fn mark_running(&self, node: NodeId) {
        self.inner.lock().stopped.retain(|stopped| *stopped != node);
    }
}
