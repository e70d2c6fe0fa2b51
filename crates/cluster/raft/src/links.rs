//! Node connectivity, as reported by the transport's failure detector.
//!
//! Each connection has a generation, so a disconnect can be detected even after a reconnect.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use model::id::NodeId;
use parking_lot::{Mutex, RwLock};
use runtime::memory::LinkBudget;
use tokio::sync::watch;

/// The connection state of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Link {
    pub(crate) up: bool,
    /// Number of connections so far, including the current one.
    pub(crate) generation: u64,
}

/// The connection state of all other nodes.
#[derive(Debug, Default)]
pub(crate) struct Links {
    nodes: RwLock<BTreeMap<NodeId, watch::Sender<Link>>>,
    change_count: AtomicU64,
    budgets: Mutex<BTreeMap<NodeId, LinkBudget>>,
}

impl Links {
    /// A counter incremented on every connect and disconnect.
    pub(crate) fn change_count(&self) -> u64 {
        self.change_count.load(Ordering::Acquire)
    }

    /// Returns the generation of the connection to `node`, if connected.
    pub(crate) fn generation(&self, node: NodeId) -> Option<u64> {
        let nodes = self.nodes.read();
        let link = *nodes.get(&node)?.borrow();
        link.up.then_some(link.generation)
    }

    pub(crate) fn watch(&self, node: NodeId) -> watch::Receiver<Link> {
        if let Some(link) = self.nodes.read().get(&node) {
            return link.subscribe();
        }
        self.nodes.write().entry(node).or_default().subscribe()
    }

    pub(crate) fn append_budget(&self, node: NodeId) -> LinkBudget {
        self.budgets.lock().entry(node).or_default().clone()
    }

    pub(crate) fn connected_nodes(&self) -> Vec<NodeId> {
        let nodes = self.nodes.read();
        nodes.iter().filter(|(_, link)| link.borrow().up).map(|(node, _)| *node).collect()
    }

    pub(crate) fn on_up(&self, node: NodeId) {
        let mut nodes = self.nodes.write();
        let link = nodes.entry(node).or_default();
        link.send_modify(|link| *link = Link { up: true, generation: link.generation + 1 });
        self.change_count.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn on_down(&self, node: NodeId) {
        let mut nodes = self.nodes.write();
        nodes.entry(node).or_default().send_modify(|link| link.up = false);
        self.change_count.fetch_add(1, Ordering::Release);
    }
}
