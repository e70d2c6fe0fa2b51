//! Message counters of this node's clients, by virtual host and queue type.
//!
//! As in RabbitMQ, deliveries and acknowledgements count on the node that the client is connected
//! to, wherever the queue is. The counters outlive channels and queues.

use std::collections::BTreeMap;

use admin_api::view::counters::{ClientCounters, MessageCounters};
use metadata::objects::Name;
use metadata::objects::queue::QueueKind;
use metadata::state::State;
use model::id::QueueId;
use parking_lot::Mutex;

/// The totals of the node.
#[derive(Debug, Default)]
pub struct Traffic(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    node: ClientCounters,
    vhosts: BTreeMap<Name, MessageCounters>,
}

impl Traffic {
    pub fn node_totals(&self) -> ClientCounters {
        self.0.lock().node
    }

    pub fn by_vhost(&self) -> BTreeMap<String, MessageCounters> {
        self.0.lock().vhosts.iter().map(|(name, total)| (name.to_string(), *total)).collect()
    }

    /// Drops the counters of deleted virtual hosts.
    pub fn prune(&self, state: &State) {
        self.0.lock().vhosts.retain(|name, _| state.vhost(name).is_some());
    }
}

/// A connection's counts since its last flush, which happens once per batch.
#[derive(Debug, Default)]
pub struct TrafficMeter {
    vhost: Option<Name>,
    pending: Option<ClientCounters>,
    /// Saves a lookup for consecutive messages of one queue.
    last_queue: Option<(QueueId, QueueKind)>,
}

impl TrafficMeter {
    /// Starts counting for a virtual host.
    pub fn open(&mut self, traffic: &Traffic, vhost: &str) {
        let vhost = self.vhost.insert(vhost.into());
        traffic.0.lock().vhosts.entry(Name::clone(vhost)).or_default();
    }

    pub fn is_open(&self) -> bool {
        self.vhost.is_some()
    }

    /// The counters for publishes and their outcomes.
    pub fn publishes(&mut self) -> &mut MessageCounters {
        &mut self.pending.get_or_insert_default().publishes
    }

    /// The counters for the type of `queue`; `kind` looks the type up. Direct replies and messages
    /// of deleted queues count as classic.
    pub fn deliveries(
        &mut self,
        queue: QueueId,
        kind: impl FnOnce() -> Option<QueueKind>,
    ) -> &mut MessageCounters {
        let kind = match self.last_queue {
            Some((last, kind)) if last == queue => kind,
            _ => kind().unwrap_or(QueueKind::Classic),
        };
        self.last_queue = Some((queue, kind));
        let pending = self.pending.get_or_insert_default();
        match kind {
            QueueKind::Classic => &mut pending.classic,
            QueueKind::Quorum => &mut pending.quorum,
        }
    }

    pub fn flush(&mut self, traffic: &Traffic) {
        let (Some(vhost), Some(pending)) = (&self.vhost, self.pending.take()) else { return };
        let total = pending.total();
        let mut traffic = traffic.0.lock();
        traffic.node.add(&pending);
        if let Some(counters) = traffic.vhosts.get_mut(vhost) {
            counters.add(&total);
        }
    }
}
