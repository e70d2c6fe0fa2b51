//! Message and byte counters of this node's clients, by virtual host and queue type.
//!
//! As in RabbitMQ, deliveries and acknowledgements count on the node that the client is connected
//! to, wherever the queue is. The counters outlive channels and queues.

use std::collections::BTreeMap;

use metadata::objects::Name;
use metadata::objects::queue::QueueKind;
use metadata::state::State;
use model::counters::{ByteCounters, ClientCounters, MessageCounters};
use model::id::QueueId;
use parking_lot::Mutex;

/// The totals of the node.
#[derive(Debug, Default)]
pub struct Traffic(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    node: ClientCounters,
    vhosts: BTreeMap<Name, (MessageCounters, ByteCounters)>,
}

impl Traffic {
    pub fn node_totals(&self) -> ClientCounters {
        self.0.lock().node
    }

    pub fn by_vhost(&self) -> BTreeMap<String, MessageCounters> {
        self.0.lock().vhosts.iter().map(|(name, (total, _))| (name.to_string(), *total)).collect()
    }

    pub fn bytes_by_vhost(&self) -> BTreeMap<String, ByteCounters> {
        self.0.lock().vhosts.iter().map(|(name, (_, total))| (name.to_string(), *total)).collect()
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
    /// The bytes of the connection so far.
    transferred: ByteCounters,
    /// The part of `transferred` that has been added to the totals.
    flushed: ByteCounters,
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
            QueueKind::Stream => &mut pending.stream,
        }
    }

    /// Sets the bytes of the connection so far, which must not decrease.
    pub fn set_transferred(&mut self, total: ByteCounters) {
        self.transferred = total;
    }

    pub fn flush(&mut self, traffic: &Traffic) {
        let pending = self.pending.take();
        let Some(vhost) = &self.vhost else { return };
        if pending.is_none() && self.transferred == self.flushed {
            return;
        }
        let pending = pending.unwrap_or_default();
        let total = pending.total();
        let before = std::mem::replace(&mut self.flushed, self.transferred);
        let mut traffic = traffic.0.lock();
        traffic.node.add(&pending);
        if let Some((messages, bytes)) = traffic.vhosts.get_mut(vhost) {
            messages.add(&total);
            bytes.received += self.transferred.received - before.received;
            bytes.sent += self.transferred.sent - before.sent;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_include_the_handshake_and_closed_connections() {
        let traffic = Traffic::default();
        for _ in 0..2 {
            let mut meter = TrafficMeter::default();
            meter.set_transferred(ByteCounters { received: 8, sent: 500 });
            meter.flush(&traffic);
            meter.open(&traffic, "v");
            for received in [100, 100, 150] {
                meter.set_transferred(ByteCounters { received, sent: 600 });
                meter.flush(&traffic);
            }
        }
        assert_eq!(traffic.bytes_by_vhost()["v"], ByteCounters { received: 300, sent: 1200 });
    }
}
