//! The shared state of a running node.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use journal::journal::Journal;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::id::{ConsumerId, QueueId};
use tokio::sync::{oneshot, watch};

use crate::cluster::Cluster;
use crate::cluster::metadata_store::MetadataStore;
use crate::cluster::resource_alarms::ResourceAlarms;
use crate::config::Config;
use crate::gateway::connections::Connections;
use crate::gateway::declare::delete_command;
use crate::gateway::exchange_counts::ExchangeCounts;
use crate::gateway::id_generator::IdGenerator;
use crate::gateway::login::Throttle;
use crate::gateway::message_sizes::SizeHistogram;
use crate::limits::ResourceLimits;
use crate::limits::usage::Usage;
use crate::queue_shard::command::{Batch, Command};
use crate::queue_shard::router::Router;
use crate::queue_shard::shards::Shards;
use crate::queue_shard::totals::Totals;
use crate::queue_shard::view::QueueView;
use crate::reconciler::Reconciler;
use crate::reconciler::members::MembershipService;

/// Configured limits and login settings that gateways enforce.
#[derive(Debug, Clone)]
pub(crate) struct GatewayLimits {
    /// Maximum bytes of in-flight publishes per connection.
    pub(crate) publish_window: usize,
    pub(crate) connections: Option<u64>,
    pub(crate) channels: Option<u64>,
    pub(crate) queues: Option<u64>,
    pub(crate) loopback_users: Vec<String>,
    pub(crate) anonymous_user: Option<String>,
}

/// Returns `leveret@<name>`. RabbitMQ tools expect to split node names at the `@`.
pub(crate) fn qualified_node_name(name: &str) -> String {
    format!("leveret@{name}")
}

/// The protocol and bound address of an open listener.
#[derive(Debug, Clone)]
pub(crate) struct BoundListener {
    /// RabbitMQ's protocol name: `amqp`, `amqp/ssl`, `http`, `http/prometheus` or `clustering`.
    pub(crate) protocol: &'static str,
    pub(crate) address: std::net::SocketAddr,
}

/// Handles to the components of a running node, shared by gateways, the admin backend and
/// background tasks.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) config: Config,
    pub(crate) config_file: Option<PathBuf>,
    pub(crate) resource_limits: ResourceLimits,
    pub(crate) memory: memory_budget::MemoryBudget,
    pub(crate) sockets: sockets::SocketBudget,
    pub(crate) limits: GatewayLimits,
    pub(crate) started_at_ms: u64,
    pub(crate) shards: Arc<Shards>,
    pub(crate) router: Arc<Router>,
    pub(crate) metadata_store: Arc<MetadataStore>,
    pub(crate) cluster: Arc<Cluster>,
    /// Executes membership changes of quorum queues.
    pub(crate) members: Arc<MembershipService>,
    /// Keeps quorum queues at their target group size.
    pub(crate) reconciler: Arc<Reconciler>,
    /// The node number assigned by the cluster: `None` until the node has joined, 0 if standalone.
    pub(crate) number: watch::Receiver<Option<u16>>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) totals: Arc<Totals>,
    pub(crate) login_throttle: Throttle,
    pub(crate) connections: Connections,
    pub(crate) exchange_counts: Arc<ExchangeCounts>,
    pub(crate) sizes: SizeHistogram,
    /// Number of channels that have published.
    pub(crate) publishers: AtomicU64,
    pub(crate) resource_alarms: Arc<ResourceAlarms>,
    pub(crate) usage: watch::Receiver<Usage>,
    pub(crate) listeners: parking_lot::Mutex<Vec<BoundListener>>,
    /// The TLS configuration of the `amqps` listener, once that has been opened.
    pub(crate) amqps: parking_lot::Mutex<Option<Arc<amqp::tls::Tls>>>,
    pub(crate) stopping: AtomicBool,
    /// Whether the node is in maintenance mode.
    pub(crate) maintenance: watch::Sender<bool>,
    pub(crate) consumer_ids: IdGenerator,
}

impl Node {
    pub(crate) fn next_consumer_id(&self) -> ConsumerId {
        ConsumerId(self.consumer_ids.next())
    }

    /// Waits for the node number, then initialises the connection and consumer ID generators with
    /// it.
    pub(crate) async fn init_id_generators(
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

    /// Returns the `cluster_name` global parameter, falling back to `cluster.name` and then to the
    /// name of the first node.
    pub(crate) fn cluster_name(&self) -> String {
        let state = self.router.state();
        let parameter = state.global_parameter("cluster_name");
        if let Some(name) = parameter.and_then(|parameter| parameter.value.as_str()) {
            return name.to_owned();
        }
        let configured = &self.config.cluster.configured_name;
        if !configured.is_empty() {
            return configured.clone();
        }
        let first = state.nodes().min_by_key(|node| node.number);
        let first = first.map_or(self.config.node.name.as_str(), |node| &node.name);
        qualified_node_name(first)
    }

    /// Returns whether the node has its node number and can therefore accept clients.
    pub(crate) fn is_joined(&self) -> bool {
        self.number.borrow().is_some()
    }

    /// Checks that `limits.queues` allows another queue.
    ///
    /// # Errors
    /// Returns a 406 refusal, worded like that for a virtual host's queue limit.
    pub(crate) fn check_queue_limit(&self, state: &State) -> Result<(), Refusal> {
        let Some(limit) = self.limits.queues else { return Ok(()) };
        if (state.all_queues().count() as u64) < limit {
            return Ok(());
        }
        Err(Refusal::precondition(format!("queue limit of this node ({limit}) is reached")))
    }

    /// Sends a command to the shard of `queue` and awaits the reply. Returns `None` if the node is
    /// stopping.
    pub(crate) async fn call_shard<T>(
        &self,
        queue: QueueId,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Option<T> {
        let (reply, reply_rx) = oneshot::channel();
        self.shards.post(queue, Batch::single(command(reply)));
        reply_rx.await.ok()
    }

    /// Deletes a queue unconditionally.
    ///
    /// # Errors
    /// Returns the refusal of the metadata store.
    pub(crate) async fn delete_queue_by_id(&self, queue: QueueId) -> Result<(), Refusal> {
        let Some(record) = self.router.state().queue_by_id(queue).map(Arc::clone) else {
            return Ok(());
        };
        self.metadata_store.submit(delete_command(&record)).await.map(|_| ())
    }

    /// Notifies all connections whenever an alarm is raised or cleared. Runs for the lifetime of
    /// the node.
    pub(crate) async fn notify_connections_of_alarms(self: Arc<Self>) {
        let mut reason = self.resource_alarms.subscribe();
        loop {
            let current = *reason.borrow_and_update();
            self.connections.notify_alarm(current);
            if reason.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns this node's view of every queue.
    #[cfg(test)]
    pub(crate) async fn all_queue_views(&self) -> Vec<QueueView> {
        self.collect_queue_views(true).await
    }

    /// Returns views of the queues that this node hosts or leads, and of its leaderless replicas.
    pub(crate) async fn local_queue_views(&self) -> Vec<QueueView> {
        self.collect_queue_views(false).await
    }

    /// Collects queue views from all shards, skipping those that are stopping. `include_followers`
    /// adds queues that other nodes lead.
    async fn collect_queue_views(&self, include_followers: bool) -> Vec<QueueView> {
        let mut receivers = Vec::with_capacity(self.shards.len());
        for index in 0..self.shards.len() {
            let (reply, reply_rx) = oneshot::channel();
            self.shards
                .inbox(index)
                .post(Batch::single(Command::ViewAll { include_followers, reply_tx: reply }));
            receivers.push(reply_rx);
        }
        for inbox in self.cluster.pairs.inboxes() {
            let (reply, reply_rx) = oneshot::channel();
            inbox.post(Batch::single(Command::ViewAll { include_followers, reply_tx: reply }));
            receivers.push(reply_rx);
        }
        let mut views = Vec::new();
        for reply_rx in receivers {
            if let Ok(mut shard) = reply_rx.await {
                if views.is_empty() {
                    views = shard.queues;
                } else {
                    views.append(&mut shard.queues);
                }
            }
        }
        // Sorting is cheap because each shard's views are already sorted. If several shards report
        // a queue, the last view wins.
        views.sort_by_key(|queue| queue.id);
        views.dedup_by(|later, kept| {
            let is_same = later.id == kept.id;
            if is_same {
                std::mem::swap(later, kept);
            }
            is_same
        });
        views
    }
}
