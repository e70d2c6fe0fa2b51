//! A classic queue that is hosted elsewhere: on another node, or by the shard of a journal pair.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use model::id::NodeId;
use model::sequencing::NodeBoot;
use model::time::Timestamp;
use queue_core::command::MAX_CUT_OFF_TIME;
use queue_shard::command::{QueueOp, ShardEvent};
use queue_shard::context::ShardContext;
use queue_shard::rpc::client::{Leader, QueueClient};
use queue_shard::rpc::proxy::QueueProxy;
use queue_shard::rpc::queues::RpcQueue;
use queue_shard::rpc::transport::QueueTransport;
use queue_shard::spec::{JournalOwner, Placement, QueueSpec};
use queue_shard::view::QueueView;

/// Forwards the operations of local connections to the node that serves a classic queue.
#[derive(Debug)]
pub struct RemoteQueue {
    proxy: QueueProxy,
    transport: Arc<dyn QueueTransport>,
}

impl RemoteQueue {
    fn journal(&self) -> Option<JournalOwner> {
        self.proxy.spec.placement.journal()
    }

    fn is_home_disk_full(&self) -> bool {
        self.proxy.client.leader().is_some_and(|home| self.transport.is_disk_full(home.node))
    }

    fn send_to_journal(&self, batch: Bytes) {
        if let Some(owner) = self.journal() {
            self.transport.send_to_journal(owner.journal, self.proxy.spec.id, batch);
        }
    }

    fn update_doubt(&mut self, cx: &ShardContext, is_link_lost: bool) -> Option<Timestamp> {
        let Placement::Home(home) = self.proxy.spec.placement else { return None };
        self.proxy.client.update_doubt(cx, home, is_link_lost)
    }

    fn on_node_up(&mut self, cx: &mut ShardContext, node: NodeBoot) {
        let term = match self.proxy.spec.placement {
            Placement::Paired(owner) if owner.active_node == Some(node) => owner.term,
            Placement::Home(home) if home == node.node => node.boot,
            _ => return,
        };
        let leader = Leader { node: node.node, term };
        self.proxy.client.set_leader(cx.now, &mut cx.outboxes, Some(leader));
    }

    fn on_node_disconnected(&mut self, cx: &mut ShardContext, node: NodeId) {
        let is_lost = match self.proxy.spec.placement {
            Placement::Home(home) => home == node,
            _ => self.proxy.client.leader().is_some_and(|leader| leader.node == node),
        };
        if is_lost {
            self.update_doubt(cx, true);
            self.proxy.client.set_leader(cx.now, &mut cx.outboxes, None);
        }
    }
}

/// The home node or the active node of the journal pair, if it is connected.
fn find_leader(placement: &Placement, transport: &dyn QueueTransport) -> Option<Leader> {
    if let Placement::Home(home) = *placement {
        return Some(Leader { node: home, term: transport.boot_of(home)?.boot });
    }
    let owner = placement.journal()?;
    let active = owner.active_node?;
    // A different boot of that node has not activated the journal.
    let is_connected = transport.boot_of(active.node) == Some(active);
    is_connected.then_some(Leader { node: active.node, term: owner.term })
}

impl RpcQueue for RemoteQueue {
    type Cluster = dyn QueueTransport;
    type Event = Infallible;

    fn accepts(QueueSpec { placement, .. }: &QueueSpec, local_id: NodeId) -> bool {
        matches!(placement, Placement::Home(_) | Placement::Paired(_))
            && !placement.is_local(local_id)
    }

    fn open(cx: &ShardContext, transport: Arc<dyn QueueTransport>, spec: QueueSpec) -> Self {
        let leader = find_leader(&spec.placement, &*transport);
        Self { proxy: QueueProxy::new(spec, transport.local_boot(), leader, cx.now), transport }
    }

    fn proxy(&mut self) -> &mut QueueProxy {
        &mut self.proxy
    }

    fn into_client(self) -> QueueClient {
        self.proxy.client
    }

    fn handle(&mut self, cx: &mut ShardContext, op: QueueOp) {
        match op {
            QueueOp::Configure(spec) => {
                self.proxy.configure(*spec);
                if self.journal().is_some() {
                    let leader = find_leader(&self.proxy.spec.placement, &*self.transport);
                    self.proxy.client.set_leader(cx.now, &mut cx.outboxes, leader);
                }
            }
            QueueOp::RemoteCommands { batch } => self.send_to_journal(batch),
            QueueOp::Tick => {
                self.update_doubt(cx, false);
                if self.is_home_disk_full() {
                    self.proxy.client.on_disk_full(cx.now);
                }
                self.proxy.tick(cx, &*self.transport);
            }
            op => self.proxy.handle(cx, op),
        }
    }

    fn on_event(&mut self, _: &mut ShardContext, event: Infallible) {
        match event {}
    }

    fn on_shard_event(&mut self, cx: &mut ShardContext, event: ShardEvent) {
        match event {
            ShardEvent::NodeUp(node) => self.on_node_up(cx, node),
            ShardEvent::NodeDisconnected(node) => self.on_node_disconnected(cx, node),
            ShardEvent::NodeTimedOut(_) => {}
        }
    }

    fn flush(&mut self, cx: &mut ShardContext) -> Option<Timestamp> {
        let has_home = self.journal().is_none();
        let next_cut_off_check = self.proxy.cancel_if_cut_off(cx, MAX_CUT_OFF_TIME, has_home);
        let doubt_until = self.update_doubt(cx, false);
        let is_disk_full = self.is_home_disk_full();
        self.proxy.client.begin_flush(&mut cx.outboxes, is_disk_full);
        while let Some((leader, batch)) = self.proxy.client.next_batch() {
            if leader.node == self.proxy.client.local_boot().node {
                self.send_to_journal(batch);
            } else {
                self.transport.send_commands(leader.node, self.proxy.spec.id, batch);
            }
        }
        for command in self.proxy.client.take_refused() {
            cx.discard_refused(&self.proxy.spec, command.message());
        }
        self.proxy.next_deadline(cx).into_iter().chain(next_cut_off_check).chain(doubt_until).min()
    }

    fn evict(&mut self, _: &mut ShardContext, _: u64) {}

    fn close(self, cx: &mut ShardContext) {
        self.proxy.client.close(&mut cx.outboxes);
    }

    fn reports_stats(&self) -> bool {
        false
    }

    fn view(&self, _: &ShardContext) -> QueueView {
        self.proxy.view()
    }
}
