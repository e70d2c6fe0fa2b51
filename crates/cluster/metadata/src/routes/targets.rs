//! The target queues of a routed message.

use model::id::QueueId;

use crate::objects::Name;

/// A queue that a message is routed to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    pub id: QueueId,
    pub durable: bool,
    /// If a binding has routed the message to the queue of an MQTT session, the highest QoS of those
    /// that match.
    pub mqtt_qos: Option<u8>,
}

impl Target {
    pub fn new(id: QueueId, durable: bool) -> Self {
        Self { id, durable, mqtt_qos: None }
    }

    /// Sorts `targets`, and keeps the one with the highest QoS for each queue.
    pub fn dedup(targets: &mut Vec<Self>) {
        targets.sort_unstable_by_key(|it| (it.id, std::cmp::Reverse(it.mqtt_qos)));
        targets.dedup_by_key(|it| it.id);
    }
}

/// The distinct target queues of a message. Clear and reuse the set between messages to avoid
/// allocations.
#[derive(Debug, Clone, Default)]
pub struct RouteSet {
    targets: Vec<Target>,
    /// If set, routing appends the exchanges that it visits. [`Self::clear`] keeps them.
    pub exchanges: Option<Vec<Name>>,
}

impl RouteSet {
    pub fn new() -> Self {
        Self::default()
    }

    /// Removes all targets and keeps the allocation.
    pub fn clear(&mut self) {
        self.targets.clear();
    }

    /// Returns the distinct targets in no particular order.
    pub fn targets(&self) -> &[Target] {
        &self.targets
    }

    pub fn is_empty(&self) -> bool {
        self.targets.is_empty()
    }

    pub(super) fn push(&mut self, target: Target) {
        self.targets.push(target);
    }

    /// Removes duplicates, which can occur if more than one hop set was added.
    pub(super) fn dedup(&mut self) {
        if self.targets.len() > 1 {
            Target::dedup(&mut self.targets);
            // The set lives as long as its connection, so release the capacity used by duplicates.
            self.targets.shrink_to(1024.max(4 * self.targets.len()));
        }
    }
}
