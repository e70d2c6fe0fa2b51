//! The configuration and state shared by all gateways of a node.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use auth::Authenticator;
use cluster::Cluster;
use cluster::metadata_store::MetadataStore;
use cluster::resource_alarms::ResourceAlarms;
use futures_util::future::BoxFuture;
use metadata::objects::limit::VhostLimit;
use metadata::objects::queue::Queue;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::flow::FlowCause;
use model::id::ConsumerId;
use queue_shard::router::Router;
use queue_shard::shards::Shards;
use queue_shard::totals::Totals;
use runtime::memory::MemoryBudget;
use runtime::sockets::SocketBudget;
use tokio::sync::watch;

use crate::connection_limits::ConnectionLimits;
use crate::connections::Connections;
use crate::exchange_counts::ExchangeCounts;
use crate::id_generator::IdGenerator;
use crate::login::Throttle;
use crate::message_sizes::SizeHistogram;
use crate::mqtt::client_ids::ClientIds;
use crate::mqtt::retained::RetainedReader;
use crate::reply_to::ReplyToRegistry;

/// The limits of a node that can change at runtime. `None` means unlimited.
#[derive(Debug, Clone, Copy)]
pub struct NodeLimits {
    pub connections: Option<u64>,
    pub channels: Option<u64>,
    pub queues: Option<u64>,
    pub shovels_per_vhost: Option<u64>,
}

/// Limits and login settings that gateways enforce.
#[derive(Debug)]
pub struct GatewayConfig {
    /// Maximum bytes of in-flight publishes per connection.
    pub publish_window: usize,
    /// Maximum bytes in flight to one consumer.
    pub consumer_window: u32,
    /// How long a request waits for a quorum or paired queue.
    pub request_timeout: Duration,
    /// Replaced when the configuration is reloaded.
    pub limits: parking_lot::Mutex<NodeLimits>,
    pub loopback_users: Vec<String>,
    pub anonymous_user: Option<String>,
    pub interceptors: crate::interceptors::Interceptors,
    /// `limits.frame_size`, in bytes.
    pub frame_size: u32,
    /// `mqtt.exchange`
    pub mqtt_exchange: String,
    /// Such as `leveret@a`.
    pub node_name: String,
}

/// Detects replicated queues that can never respond again, so that clients can still delete them.
pub trait ReplicaHealth: Debug + Send + Sync {
    /// Whether `queue` is replicated and all its members are known to have lost their data.
    fn are_all_lost<'a>(&'a self, queue: &'a Queue) -> BoxFuture<'a, bool>;
}

/// The components that gateways call, and the node-wide state of client connections.
#[derive(Debug)]
pub struct GatewayContext {
    pub config: GatewayConfig,
    pub memory: MemoryBudget,
    pub sockets: SocketBudget,
    pub shards: Arc<Shards>,
    pub router: Arc<Router>,
    pub metadata_store: Arc<MetadataStore>,
    pub cluster: Arc<Cluster>,
    pub reply_to: Arc<ReplyToRegistry>,
    pub connection_limits: Arc<ConnectionLimits>,
    pub client_ids: Arc<ClientIds>,
    pub mqtt_turns: crate::mqtt::turns::Turns,
    pub retained_reader: Box<dyn RetainedReader>,
    pub replica_health: Box<dyn ReplicaHealth>,
    pub totals: Arc<Totals>,
    pub exchange_counts: Arc<ExchangeCounts>,
    pub authenticator: Authenticator,
    pub login_throttle: Throttle,
    pub connections: Connections,
    pub consumer_ids: IdGenerator,
    pub sizes: SizeHistogram,
    /// Number of channels that have published.
    pub publishers: AtomicU64,
    /// Whether the node is shutting down.
    pub stopping: AtomicBool,
}

impl GatewayContext {
    pub fn next_consumer_id(&self) -> ConsumerId {
        ConsumerId(self.consumer_ids.next())
    }

    /// Waits for the node number, then initialises the connection and consumer ID generators with
    /// it.
    pub async fn init_id_generators(
        self: Arc<Self>,
        mut number: watch::Receiver<Option<u16>>,
        boot: u64,
    ) {
        if let Ok(number) = number.wait_for(Option::is_some).await {
            let number = number.unwrap_or_default();
            self.connections.set_node_boot(number, boot);
            self.consumer_ids.set_node(number, boot);
        }
    }

    /// Confines the virtual hosts that now have a storage limit to their shares, and no others.
    pub(crate) fn update_accounts(&self) {
        let state = self.router.state();
        let names = state.vhosts().map(|vhost| Arc::clone(&vhost.name));
        let limited =
            names.filter(|name| state.vhost_limit(name, VhostLimit::MaxStorageBytes).is_some());
        self.memory.set_limited_vhosts(&limited.collect());
    }

    pub fn node_limits(&self) -> NodeLimits {
        *self.config.limits.lock()
    }

    /// Checks that `limits.queues` allows another queue.
    pub(crate) fn check_queue_limit(&self, state: &State) -> Result<(), Refusal> {
        let Some(limit) = self.node_limits().queues else { return Ok(()) };
        let count: usize = state.vhosts().map(|vhost| state.listed_queue_count(&vhost.name)).sum();
        if (count as u64) < limit {
            return Ok(());
        }
        Err(Refusal::precondition(format!("queue limit of this node ({limit}) is reached")))
    }

    /// Why nothing may be added to `queue` through this node.
    pub fn hold_of(&self, queue: &Queue) -> Option<FlowCause> {
        let for_connection = self.cluster.alarms.holds().of_connection(Some(&queue.vhost));
        let for_queue = || self.cluster.publisher_hold(&self.router.state(), queue);
        for_connection.map(FlowCause::from).or_else(for_queue)
    }

    /// Notifies all connections whenever an alarm is raised or cleared. Runs for the lifetime of
    /// the node.
    pub async fn notify_connections_of_alarms(self: Arc<Self>, alarms: Arc<ResourceAlarms>) {
        let mut holds = alarms.subscribe();
        loop {
            let current = holds.borrow_and_update().clone();
            self.connections.notify_alarms(current);
            if holds.changed().await.is_err() {
                return;
            }
        }
    }
}
