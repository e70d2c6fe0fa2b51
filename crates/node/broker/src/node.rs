//! The shared state of a running node.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use admin_api::view::node::FillingQueue;
use cluster::Cluster;
use cluster::metadata_store::MetadataStore;
use cluster::resource_alarms::ResourceAlarms;
use config::{Config, Limits};
use converter::Converter;
use futures_util::future::BoxFuture;
use gateway::context::{GatewayContext, ReplicaHealth};
use journal::journal::Journal;
use links::supervisor::Supervisor;
use metadata::objects::queue::Queue;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::address::qualified_node_name;
use mover::Mover;
use queue_shard::command::{Batch, Command};
use queue_shard::router::Router;
use queue_shard::shards::Shards;
use queue_shard::totals::Totals;
use queue_shard::view::{Scope, ShardView};
use reconciler::Reconciler;
use reconciler::members::MembershipService;
use tokio::sync::{Notify, oneshot, watch};

use crate::admin::report::ReportTurns;
use crate::limits::ResourceLimits;
use crate::limits::usage::Usage;
use crate::reload::Reloader;
use crate::wiring::Subsystems;

/// The protocol and bound address of an open listener.
#[derive(Debug, Clone)]
pub(crate) struct BoundListener {
    /// RabbitMQ's protocol name: `amqp`, `amqp/ssl`, `http`, `https`, `http/prometheus`,
    /// `https/prometheus` or `clustering`.
    pub(crate) protocol: &'static str,
    pub(crate) address: std::net::SocketAddr,
    /// Not set for `clustering`, whose certificates belong to the peer links.
    pub(crate) tls: Option<Arc<runtime::sockets::tls::TlsLoader>>,
}

/// Handles to the components of a running node, shared by listeners, the admin backend and
/// background tasks.
#[derive(Debug)]
pub(crate) struct Node {
    /// The configuration at startup. Reloadable keys may have changed since.
    pub(crate) config: Config,
    pub(crate) config_file: Option<PathBuf>,
    pub(crate) reloader: Reloader,
    /// The current `limits.*` settings.
    pub(crate) limits: parking_lot::Mutex<Limits>,
    pub(crate) resource_limits: watch::Sender<ResourceLimits>,
    /// Notified when an administrator requests a shutdown.
    pub(crate) shutdown_requested: Arc<Notify>,
    /// Whether the process starts again after that shutdown.
    pub(crate) restarts: AtomicBool,
    /// Why the last `join_cluster` has failed, until the node is revived.
    pub(crate) refused_join: parking_lot::Mutex<Option<Refusal>>,
    pub(crate) memory: runtime::memory::MemoryBudget,
    pub(crate) report_turns: ReportTurns,
    pub(crate) sockets: runtime::sockets::SocketBudget,
    pub(crate) gateway: Arc<GatewayContext>,
    /// Set during shutdown to end the AMQP connection tasks, which keep the journal open.
    pub(crate) abort_connections: watch::Sender<bool>,
    pub(crate) started_at_ms: u64,
    pub(crate) shards: Arc<Shards>,
    pub(crate) router: Arc<Router>,
    pub(crate) metadata_store: Arc<MetadataStore>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) subsystems: Arc<Subsystems>,
    /// Executes membership changes of quorum queues.
    pub(crate) members: Arc<MembershipService>,
    /// Keeps quorum queues at their target group size.
    pub(crate) reconciler: Arc<Reconciler>,
    /// Moves and replays messages.
    pub(crate) mover: Mover,
    pub(crate) links: Supervisor,
    /// The node number assigned by the cluster: `None` until the node has caught up in this boot.
    pub(crate) number: watch::Receiver<Option<u16>>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) totals: Arc<Totals>,
    pub(crate) resource_alarms: Arc<ResourceAlarms>,
    /// The queues that are filling the memory or the disk of this node.
    pub(crate) filling_queues: parking_lot::Mutex<Vec<FillingQueue>>,
    pub(crate) usage: watch::Receiver<Usage>,
    /// Describes a loss of journal data that no operator has acknowledged.
    pub(crate) journal_loss: watch::Receiver<Option<String>>,
    pub(crate) listeners: parking_lot::Mutex<Vec<BoundListener>>,
    /// Set when the client listeners have been opened for the first time.
    pub(crate) has_started: AtomicBool,
    /// Whether the node is in maintenance mode.
    pub(crate) maintenance: watch::Sender<bool>,
    pub(crate) converter: Converter,
}

impl Node {
    /// The bytes that the node can store before it raises a disk alarm.
    pub(crate) fn disk_headroom(&self) -> u64 {
        let free = self.usage.borrow().disk_free;
        let headroom = free.saturating_sub(self.resource_limits.borrow().disk_free_limit);
        if self.resource_alarms.local_alarms().disk { 0 } else { headroom }
    }

    pub(crate) fn cluster_name(&self) -> String {
        cluster_name(&self.router.state(), &self.config)
    }

    /// Refuses clients until the node has caught up with the metadata and has its node number.
    pub(crate) fn check_joined(&self) -> Result<(), Refusal> {
        let text =
            "this node has not caught up with its cluster yet; use another node or try again";
        self.number.borrow().map(drop).ok_or_else(|| Refusal::unavailable(text))
    }

    /// Warns if `default_queue_type` was set after the default virtual host had been created.
    pub(crate) fn check_default_queue_type(&self) {
        let (state, name) = (self.router.state(), &self.config.first_boot.vhost);
        let actual = state.vhost(name).and_then(|vhost| vhost.default_queue_type.as_deref());
        let configured = self.config.default_queue_type.as_str();
        if actual == Some("classic") && configured != "classic" {
            tracing::warn!(
                vhost = name,
                "default_queue_type applies only to new virtual hosts; for this one, run \
                 `leveretctl update_vhost_metadata {name} --default-queue-type {configured}`"
            );
        }
    }

    /// Returns statistics (views) of the queues that this node hosts or leads, and of its
    /// leaderless replicas, sorted by ID. Shards that are stopping are skipped.
    pub(crate) async fn local_view(&self, scope: Scope) -> ShardView {
        let mut receivers = Vec::with_capacity(self.shards.len());
        let inboxes = (0..self.shards.len()).map(|index| Arc::clone(self.shards.inbox(index)));
        for inbox in inboxes.chain(self.subsystems.pairs.inboxes()) {
            let (reply_tx, reply_rx) = oneshot::channel();
            inbox.post(Batch::single(Command::ViewAll { scope: scope.clone(), reply_tx }));
            receivers.push(reply_rx);
        }
        let ShardView { queues: mut views, mut sums, mut counts, mut deleted } =
            ShardView::default();
        for reply_rx in receivers {
            if let Ok(mut shard) = reply_rx.await {
                deleted.append(&mut shard.deleted);
                sums.append(&mut shard.sums);
                counts.append(&mut shard.counts);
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
        ShardView { queues: views, sums, counts, deleted }
    }
}

/// Returns the `cluster_name` global parameter, falling back to `cluster.name` and then to the
/// name of the first node.
pub(crate) fn cluster_name(state: &State, config: &Config) -> String {
    let parameter = state.global_parameter("cluster_name");
    if let Some(name) = parameter.and_then(|parameter| parameter.value.as_str()) {
        return name.to_owned();
    }
    let configured = &config.cluster.name;
    if !configured.is_empty() {
        return configured.clone();
    }
    let first = state.nodes().min_by_key(|node| node.number);
    let first = first.map_or(config.node.name.as_str(), |node| &node.name);
    qualified_node_name(first)
}

/// Implements the gateways' [`ReplicaHealth`] with the membership service.
#[derive(Debug)]
pub(crate) struct QuorumReplicaHealth(pub(crate) Arc<MembershipService>);

impl ReplicaHealth for QuorumReplicaHealth {
    fn are_all_lost<'a>(&'a self, queue: &'a Queue) -> BoxFuture<'a, bool> {
        Box::pin(self.0.are_all_lost(queue))
    }
}
