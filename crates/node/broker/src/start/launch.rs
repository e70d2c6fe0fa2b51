//! The last stage of startup: builds the node, restores its queues and starts its tasks.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use client_api::status::ClientProtocol;
use cluster::alarms::Alarms;
use cluster::channel;
use cluster::resource_alarms::ResourceAlarms;
use config::Config;
use converter::Converter;
use gateway::context::{GatewayConfig, GatewayContext};
use journal::position::SyncTracker;
use journal::recovery::Recovery;
use journal_pair::active::PairContext;
use links::supervisor::Supervisor;
use metadata::state::State;
use model::address::qualified_node_name;
use model::id::{QueueId, Seq};
use model::time::Millis;
use mover::Mover;
use queue_classic::ClassicQueue;
use queue_shard::body_cache::MemoryUsage;
use queue_shard::command::{Batch, Command as ShardCommand};
use queue_shard::context::ReaperRequest;
use queue_shard::context::{ShardConfig, ShardContext};
use queue_shard::spec::QueueSpec;
use queue_shard::storage::ShardStorage;
use reconciler::Reconciler;
use reconciler::members::MembershipService;
use runtime::clock;
use runtime::critical_task::spawn_critical;
use runtime::memory::Sizes;
use runtime::sockets::SocketBudget;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::{
    ClusterComponents, OpenedStorage, RestoredQueues, RunningNode, StartError, ballast, integrity,
    restore_queues,
};
use crate::admin::report::ReportTurns;
use crate::admin::retained::LeaderReader;
use crate::limits::Sampler;
use crate::limits::usage::Usage;
use crate::node::{BoundListener, Node, QuorumReplicaHealth};
use crate::reload::Reloader;
use crate::{queue_types, subsystem_config};

/// Enough for bursts and for the unacknowledged messages of busy queues. Longer backlogs belong on
/// disk, however much memory the host has.
const MAX_TRANSIENT_BYTES_PER_SHARD: u64 = 32 << 20;

/// The senders of the values that a node publishes, for the tasks that update them.
struct NodeSenders {
    usage: watch::Sender<Usage>,
    journal_loss: watch::Sender<Option<String>>,
    number: watch::Sender<Option<u16>>,
}

impl OpenedStorage {
    /// Restores the queues and spawns the shards and background tasks.
    pub(super) async fn launch(
        self,
        components: ClusterComponents,
        marks: Option<HashMap<QueueId, Seq>>,
        reloader: Reloader,
    ) -> Result<RunningNode, StartError> {
        let (node, senders) = self.new_node(&components, reloader)?;
        let (state, restored) = open_queues(&node, self.recovery, marks).await?;
        let (data_dir, failed) = (&node.config.data_dir, &self.failed_sender);
        senders.journal_loss.send_replace(journal_pair::loss_log::unacknowledged(data_dir));
        let mut sampler = Sampler::new(self.platform, data_dir.clone());
        node.resource_alarms.set_sampled(sampler.initial_alarms(&self.resource_limits));
        if let Some(links) = node.cluster.transport.links() {
            let address = links.local_addr();
            node.listeners.lock().push(BoundListener {
                protocol: "clustering",
                address,
                tls: None,
            });
        }
        node.cluster.register_handler(channel::ADMIN_REQUESTS, &node);

        let (reaper_tx, reaper_rx) = mpsc::unbounded_channel();
        let sync_tracker = self.rollback.sync_tracker.clone();
        let (shard_tasks, pairs) =
            start_shards(&node, &state, restored, reaper_tx, sync_tracker, failed);
        let mut tasks = start_tasks(&node, senders, components.number, sampler, failed);
        tasks.extend(components.tasks);
        let reconciler_task =
            spawn_critical("reconciler", failed, Arc::clone(&node.reconciler).run());
        let queue_reaper = Arc::clone(&node.gateway).run_queue_reaper(reaper_rx);
        let queue_reaper = spawn_critical("queue reaper", failed, queue_reaper);
        let (stop_pairs, stop_pairs_rx) = oneshot::channel();
        let supervisor = journal_pair::supervisor::run(pairs, stop_pairs_rx);
        let pair_supervisor = spawn_critical("journal pair supervisor", failed, supervisor);
        Ok(RunningNode {
            node,
            kv: components.kv,
            shard_tasks,
            queue_reaper,
            reconciler_task,
            tasks,
            pair_supervisor,
            stop_pairs,
            failed: self.failed,
        })
    }

    /// Builds the node without starting anything.
    fn new_node(
        &self,
        components: &ClusterComponents,
        reloader: Reloader,
    ) -> Result<(Arc<Node>, NodeSenders), StartError> {
        let Self { config, resource_limits, shards, totals, .. } = self;
        let ClusterComponents { router, metadata_store, subsystems, .. } = components;
        let cluster = &subsystems.cluster;
        let authenticator =
            auth::Authenticator::new(config.auth.backends.clone()).map_err(StartError)?;
        let members = Arc::new(MembershipService::new(
            Arc::clone(cluster),
            Arc::clone(metadata_store),
            Arc::clone(&subsystems.queues),
            Arc::clone(&subsystems.triggers),
        ));
        let reconciliation = subsystem_config::reconciliation(config);
        let reconciler = Arc::new(Reconciler::new(Arc::clone(&members), reconciliation));
        let converter = Converter::new(converter::Services {
            metadata: Arc::clone(metadata_store),
            shards: Arc::clone(shards),
            pairs: Arc::clone(&subsystems.pairs),
            replicas: subsystems.queues.replicas.clone(),
            reconciler: Arc::clone(&reconciler),
            segment_bytes: config.journal.segment_size,
        });
        let memory = runtime::memory::MemoryBudget::new(resource_limits.sizing_limit());
        let sockets = SocketBudget::new(resource_limits.open_files, memory.handshakes.clone());
        let retained_reader = LeaderReader::default();
        let gateway = Arc::new(GatewayContext {
            client_ids: Arc::clone(&subsystems.client_ids),
            mqtt_turns: gateway::mqtt::turns::Turns::default(),
            retained_reader: Box::new(retained_reader.clone()),
            config: gateway_config(config),
            memory: memory.clone(),
            sockets: sockets.clone(),
            shards: Arc::clone(shards),
            router: Arc::clone(router),
            metadata_store: Arc::clone(metadata_store),
            cluster: Arc::clone(cluster),
            reply_to: Arc::clone(&subsystems.reply_to),
            connection_limits: Arc::clone(&subsystems.connection_limits),
            replica_health: Box::new(QuorumReplicaHealth(Arc::clone(&members))),
            totals: Arc::clone(totals),
            exchange_counts: Arc::clone(&self.exchange_counts),
            authenticator,
            login_throttle: gateway::login::Throttle::default(),
            connections: gateway::connections::Connections::default(),
            consumer_ids: gateway::id_generator::IdGenerator::default(),
            sizes: gateway::message_sizes::SizeHistogram::default(),
            publishers: AtomicU64::new(0),
            stopping: AtomicBool::new(false),
        });
        let (loss_sender, journal_loss) = watch::channel(None);
        let (usage_sender, usage) = watch::channel(Usage::default());
        let (number_sender, published_number) = watch::channel(None);
        let node = Arc::new(Node {
            members,
            reconciler,
            mover: Mover::new(qualified_node_name(&config.node.name)),
            links: Supervisor::default(),
            report_turns: ReportTurns::default(),
            gateway,
            config_file: self.config_file.clone(),
            sockets,
            reloader,
            limits: parking_lot::Mutex::new(config.limits),
            resource_limits: watch::Sender::new(resource_limits.clone()),
            shutdown_requested: Arc::default(),
            restarts: false.into(),
            refused_join: parking_lot::Mutex::default(),
            memory,
            started_at_ms: clock::system_time_ms(),
            shards: Arc::clone(shards),
            router: Arc::clone(router),
            metadata_store: Arc::clone(metadata_store),
            cluster: Arc::clone(cluster),
            subsystems: Arc::clone(subsystems),
            abort_connections: watch::Sender::new(false),
            number: published_number,
            journal: Arc::clone(&self.journal),
            totals: Arc::clone(totals),
            resource_alarms: Arc::clone(&self.resource_alarms),
            filling_queues: parking_lot::Mutex::default(),
            usage,
            journal_loss,
            listeners: parking_lot::Mutex::default(),
            has_started: AtomicBool::new(false),
            maintenance: watch::channel(false).0,
            converter,
            config: config.clone(),
        });
        retained_reader.0.get_or_init(|| Arc::downgrade(&node));
        let senders =
            NodeSenders { usage: usage_sender, journal_loss: loss_sender, number: number_sender };
        Ok((node, senders))
    }
}

/// Opens the proxies of other nodes' queues, and restores the local queues from the journal.
/// Returns the metadata that it went by, and the classic queues of each shard.
async fn open_queues(
    node: &Arc<Node>,
    recovery: Recovery,
    marks: Option<HashMap<QueueId, Seq>>,
) -> Result<(State, Vec<Vec<ClassicQueue>>), StartError> {
    let (Node { config, metadata_store, shards, subsystems, .. }, local) =
        (&**node, node.cluster.local);
    let state = metadata_store.finish_startup(|state| {
        for queue in state.all_queues().filter(|queue| !queue.is_local_to(local.node)) {
            let spec = QueueSpec::new(state, queue, metadata_store.local_node.queue_defaults);
            let open = ShardCommand::Open(Box::new(spec));
            shards.post(queue.id, Batch::single(open));
        }
    });
    integrity::report_loss(&config.data_dir, &state, local.node);
    let restore = {
        let (node, state) = (Arc::clone(node), state.clone());
        move || {
            let Node { metadata_store, journal, shards, .. } = &*node;
            restore_queues(metadata_store, &state, journal, recovery, marks.as_ref(), shards)
        }
    };
    let RestoredQueues { shards: restored, groups, orphaned_keyspaces } =
        runtime::task::spawn_blocking(restore).await.map_err(StartError::new)??;
    subsystems.queues.replicas.add_recovered(groups);
    subsystems.queues.replicas.set_orphaned_keyspaces(orphaned_keyspaces);
    if state.node(local.node).is_some_and(|record| record.boot == local.boot) {
        subsystems.queues.replicas.drop_orphaned_keyspaces(&state, local.node);
    }
    Ok((state, restored))
}

/// Starts a task for each shard. Returns these, and what the shards of journal pairs will need.
fn start_shards(
    node: &Node,
    state: &State,
    restored: Vec<Vec<ClassicQueue>>,
    reaper_tx: mpsc::UnboundedSender<(QueueId, ReaperRequest)>,
    sync_tracker: SyncTracker,
    failed: &watch::Sender<Option<String>>,
) -> (Vec<JoinHandle<()>>, PairContext) {
    let (Node { shards, subsystems, .. }, limits) = (node, node.resource_limits.borrow().clone());
    let shard_count = shards.len() as u64;
    let body_budget = MemoryUsage {
        cached: limits.message_cache / shard_count,
        memory_only: MAX_TRANSIENT_BYTES_PER_SHARD
            .min(Sizes::new(limits.memory_limit).transient_bodies / shard_count),
    };
    shards.accept_peers();
    let base_seq = base_seq_of_boot(state, node.cluster.local.boot);
    let mut shard_tasks = Vec::new();
    for (index, queues) in restored.into_iter().enumerate() {
        let cx = ShardContext::new(ShardConfig {
            totals: Arc::clone(&node.totals),
            budget: body_budget,
            resident_messages: node.config.memory.resident_messages,
            consumer_window: node.config.limits.consumer_window,
            memory: node.memory.clone(),
            journal: Arc::clone(&node.journal) as Arc<dyn ShardStorage>,
            inbox: Arc::clone(shards.inbox(index)),
            shards: Arc::clone(shards),
            router: Arc::clone(&node.router),
            cluster: Arc::clone(&subsystems.queues) as _,
            publish_timeout: Millis::from(node.config.quorum_queues.publish_timeout),
            ack_delay: Millis::from(node.config.journal.sync_delay),
            reaper_requests: reaper_tx.clone(),
        });
        let host = Arc::clone(&subsystems.queues);
        let shard = queue_types::new_shard(cx, host, queues, base_seq).run();
        shard_tasks.push(spawn_critical("shard", failed, shard));
    }
    let pair_context = PairContext {
        local: node.cluster.local,
        transport: Arc::clone(&node.cluster) as _,
        cluster: Arc::clone(&subsystems.queues) as _,
        data_dir: node.config.data_dir.clone(),
        metadata: Arc::clone(&node.metadata_store),
        router: Arc::clone(&node.router),
        shards: Arc::clone(shards),
        pairs: Arc::clone(&subsystems.pairs),
        totals: Arc::clone(&node.totals),
        reaper_requests: reaper_tx,
        failed: failed.clone(),
        alarms: Arc::clone(&node.resource_alarms),
        body_budget,
        resident_messages: node.config.memory.resident_messages,
        consumer_window: node.config.limits.consumer_window,
        memory: node.memory.clone(),
        publish_timeout: Millis::from(node.config.quorum_queues.publish_timeout),
        settings: subsystem_config::journal(&node.config),
        sync_tracker,
    };
    (shard_tasks, pair_context)
}

/// Starts the background tasks that need no particular order at shutdown.
fn start_tasks(
    node: &Arc<Node>,
    senders: NodeSenders,
    number: watch::Receiver<Option<u16>>,
    sampler: Sampler,
    failed: &watch::Sender<Option<String>>,
) -> Vec<JoinHandle<()>> {
    let (gateway, data_dir) = (|| Arc::clone(&node.gateway), || node.config.data_dir.clone());
    let set_ids = gateway().init_id_generators(number.clone(), node.cluster.local.boot);
    // Clients are accepted once the number is published. Other nodes find the consumers of this
    // node by the number in their connection IDs, so no ID may be generated without it.
    let init_ids = async move {
        set_ids.await;
        senders.number.send_replace(*number.borrow());
    };
    let (alarms_sender, alarms) = watch::channel(Alarms::default());
    let losses = integrity::record_discards(data_dir(), Arc::clone(&node.totals.discards));
    let loss_monitor = integrity::watch_loss_log(data_dir(), senders.journal_loss);
    let notifier = gateway().notify_connections_of_alarms(Arc::clone(&node.resource_alarms));
    let limits = node.resource_limits.subscribe();
    let monitor = crate::limits::run_monitor(sampler, limits, alarms_sender, senders.usage);
    let alarm_forwarder = forward_alarms(alarms, Arc::clone(&node.resource_alarms));
    let shared = || Arc::clone(node);
    let convert = {
        let node = shared();
        async move { node.converter.run(&|| node.disk_headroom()).await }
    };
    let mut tasks = vec![
        spawn_critical("loss log", failed, losses),
        spawn_critical("loss log monitor", failed, loss_monitor),
        spawn_critical("ID generator setup", failed, init_ids),
        spawn_critical("access revocation", failed, gateway::revocation::run(gateway())),
        spawn_critical("alarm notifier", failed, notifier),
        spawn_critical("alarm broadcaster", failed, Arc::clone(&node.cluster).broadcast_alarms()),
        spawn_critical("resource monitor", failed, monitor),
        spawn_critical("storage monitor", failed, crate::limits::storage::run(shared())),
        spawn_critical("backlog monitor", failed, crate::limits::backlogs::run(shared())),
        spawn_critical("link supervisor", failed, shared().run_links()),
        spawn_critical("alarm forwarder", failed, alarm_forwarder),
        spawn_critical("ballast", failed, ballast::maintain(data_dir())),
        spawn_critical(
            "stalled disk watch",
            failed,
            crate::maintenance::leave_stalled_disk(shared()),
        ),
        spawn_critical("second cluster", failed, crate::second_cluster::run(shared())),
        spawn_critical("converter", failed, convert),
        spawn_critical("capacity monitor", failed, crate::limits::capacities::run(shared())),
    ];
    if node.config.listeners.has(ClientProtocol::Mqtt) {
        let sweeper = gateway().close_replaced_connections();
        let wills = gateway().publish_pending_wills(node.number.clone());
        tasks.push(spawn_critical("MQTT sessions", failed, async {
            _ = tokio::join!(sweeper, wills);
        }));
    }
    tasks
}

fn gateway_config(config: &Config) -> GatewayConfig {
    GatewayConfig {
        publish_window: usize::try_from(config.limits.publish_window).unwrap_or(usize::MAX),
        consumer_window: config.limits.consumer_window,
        request_timeout: config.quorum_queues.publish_timeout,
        limits: parking_lot::Mutex::new(subsystem_config::node_limits(config)),
        loopback_users: config.auth.loopback_users.clone(),
        anonymous_user: config.auth.anonymous_user.clone(),
        interceptors: config.interceptors,
        frame_size: config.limits.frame_size,
        mqtt_exchange: config.mqtt.exchange.clone(),
        node_name: qualified_node_name(&config.node.name),
    }
}

async fn forward_alarms(mut alarms: watch::Receiver<Alarms>, resource_alarms: Arc<ResourceAlarms>) {
    while alarms.changed().await.is_ok() {
        resource_alarms.set_sampled(*alarms.borrow_and_update());
    }
}

/// In a cluster, each boot has its own range of sequence numbers for classic queues. The ranges of
/// journal pairs begin at even multiples of 2^32.
fn base_seq_of_boot(state: &State, boot: u64) -> Seq {
    let has_peers = state.nodes().nth(1).is_some();
    Seq(if has_peers { (2 * boot + 1) << 32 } else { 0 })
}
