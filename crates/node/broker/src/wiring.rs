//! Connects a node's subsystems to the cluster's channels and observer hooks.
//!
//! The subsystems own the cluster, which refers back to them only weakly. A reference cycle would
//! keep the journal and the key-value store open after shutdown.

pub(crate) mod metadata_fanout;

use std::sync::Arc;

use cluster::observer::{ControllerObserver, PeerEvent, PeerObserver};
use cluster::{Cluster, channel};
use gateway::connection_limits::ConnectionLimits;
use gateway::mqtt::client_ids::ClientIds;
use gateway::reply_to::ReplyToRegistry;
use journal::journal::Journal;
use journal_pair::registry::PairRegistry;
use metadata::state::State;
use queue_quorum::handle::NodeClusterHandle;
use queue_quorum::local_replicas::{LocalReplicas, RecordLoss};
use queue_shard::command::{Batch, Command, ShardEvent};
use queue_shard::discards::Discards;
use queue_shard::router::Router;
use queue_shard::shards::Shards;
use reconciler::triggers::Triggers;

/// The cluster and the components that receive its traffic and events.
#[derive(Debug)]
pub(crate) struct Subsystems {
    pub(crate) cluster: Arc<Cluster>,
    shards: Arc<Shards>,
    pub(crate) queues: Arc<NodeClusterHandle>,
    pub(crate) pairs: Arc<PairRegistry>,
    pub(crate) triggers: Arc<Triggers>,
    pub(crate) reply_to: Arc<ReplyToRegistry>,
    pub(crate) connection_limits: Arc<ConnectionLimits>,
    pub(crate) client_ids: Arc<ClientIds>,
}

impl Subsystems {
    /// Creates the components and registers them with `cluster`. Call before the links start.
    pub(crate) fn connect(
        cluster: &Arc<Cluster>,
        journal: Arc<Journal>,
        shards: Arc<Shards>,
        pairs: Arc<PairRegistry>,
        router: Arc<Router>,
        discards: Arc<Discards>,
        record_loss: RecordLoss,
    ) -> Arc<Self> {
        let triggers = Arc::<Triggers>::default();
        let registry = Arc::clone(&pairs);
        let queues = Arc::new(NodeClusterHandle::new(
            Arc::clone(cluster),
            Arc::clone(&shards),
            LocalReplicas::new(cluster.host.clone(), journal, record_loss),
            Arc::clone(&triggers) as _,
            Box::new(move |journal, queue, batch| registry.post_commands(journal, queue, batch)),
        ));
        let this = Arc::new(Self {
            cluster: Arc::clone(cluster),
            shards,
            queues,
            pairs,
            triggers,
            client_ids: Arc::default(),
            reply_to: Arc::new(ReplyToRegistry::new(Arc::clone(cluster), router, discards)),
            connection_limits: Arc::new(ConnectionLimits::new(Arc::clone(cluster))),
        });
        for channel in NodeClusterHandle::CHANNELS {
            cluster.register_handler(channel, &this.queues);
        }
        cluster.register_handler(channel::PAIRS, &this.pairs);
        cluster.register_handler(channel::DIRECT_REPLIES, &this.reply_to);
        cluster.register_handler(channel::CLIENT_COUNTS, &this.connection_limits);
        cluster.register_handler(channel::SESSION_TAKEOVERS, &this.client_ids);
        cluster.set_observer(&this);
        this
    }

    /// Posts an event to every shard, including those of journal pairs.
    fn broadcast_to_shards(&self, event: impl Fn() -> ShardEvent) {
        let command = || Command::Event(event());
        self.pairs.post_all(command);
        for index in 0..self.shards.len() {
            self.shards.inbox(index).post(Batch::single(command()));
        }
    }
}

impl PeerObserver for Subsystems {
    fn on_peer_event(&self, event: PeerEvent) {
        match event {
            PeerEvent::Connected(node) => self.queues.announce_all(node),
            PeerEvent::Up(node) => self.broadcast_to_shards(|| ShardEvent::NodeUp(node)),
            PeerEvent::Ready(node) => {
                self.pairs.on_node_status(node, true);
                self.triggers.on_peers_changed();
            }
            PeerEvent::Disconnected(node) => self.queues.forget_announcements(node),
            PeerEvent::Down(node) => {
                self.triggers.on_peers_changed();
                self.broadcast_to_shards(|| ShardEvent::NodeDisconnected(node));
                self.pairs.on_node_status(node, false);
            }
            PeerEvent::Expired(node) => self.broadcast_to_shards(|| ShardEvent::NodeTimedOut(node)),
        }
    }
}

impl ControllerObserver for Subsystems {
    fn on_wakeup(&self) {
        self.triggers.on_metadata_changed();
    }

    fn on_caught_up(&self, state: &State) {
        self.queues.replicas.drop_orphaned_keyspaces(state, self.cluster.local.node);
    }
}
