//! Node startup and shutdown.
//!
//! ```text
//!  identity ─► journal ─► metadata ─► peer links ─► queues ─► shards ─► listeners
//! ```
//!
//! Shutdown stops the components in reverse order.

mod ballast;
mod integrity;
mod interrupted;
pub(crate) mod join_file;
mod launch;
mod local_metadata;
mod metadata_group;
pub(crate) mod recover;
pub(crate) mod reincarnate;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fmt, io};

use cluster::clock::ClusterClock;
use cluster::declaration_allowance::DeclarationAllowance;
use cluster::identity::{self, IdentityError, NodeIdentity};
use cluster::metadata_store::{LocalNode, MetadataStore, MetadataStoreDeps};
use cluster::proposer::Proposer;
use cluster::resource_alarms::ResourceAlarms;
use cluster::rollback::RollbackDetector;
use cluster::stored_metadata::AppliedMetadata;
use cluster::transport::PeerTransport;
use cluster::{Cluster, ClusterDeps, METADATA_GROUP, MetadataGroup};
use config::Config;
use gateway::exchange_counts::ExchangeCounts;
use journal::journal::Journal;
use journal::listener::Listener;
use journal::op::{Lsn, Op};
use journal::recovery::Recovery;
use journal_pair::registry::PairRegistry;
use metadata::objects::queue::QueueKind;
use metadata::state::State;
use metadata::store::{CALLER_KEY_PREFIX, KvStore, StoreError};
use model::id::{KeyspaceId, QueueId, Seq};
use model::sequencing::NodeBoot;
use model::settings::NodeDefaults;
use model::time::Millis;
use queue_classic::ClassicQueue;
use queue_shard::command::{Batch, Command as ShardCommand};
use queue_shard::router::Router;
use queue_shard::shards::Shards;
use queue_shard::spec::QueueSpec;
use queue_shard::totals::Totals;
use raft::hibernation::policy::HibernationPolicy;
use raft::recovered::RecoveredLog;
use raft::watermark::Watermark;
use runtime::{clock, disk};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use crate::limits::ResourceLimits;
use crate::node::Node;
use crate::platform::{Platform, System};
use crate::reload::Reloader;
use crate::subsystem_config;
use crate::wiring::Subsystems;
use crate::wiring::metadata_fanout::MetadataFanout;

/// How long shutdown waits for other tasks to drop their handles to the journal.
const JOURNAL_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stopping node waits for its links and Raft groups.
const CLUSTER_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Store key under which a clean shutdown records its boot nonce and how far each queue has
/// delivered.
const DELIVERY_MARKS_KEY: &[u8] = &[CALLER_KEY_PREFIX, b'm'];

/// A startup failure, described in one sentence for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct StartError(String);

impl StartError {
    fn new(error: impl fmt::Display) -> Self {
        Self(error.to_string())
    }
}

impl From<IdentityError> for StartError {
    fn from(error: IdentityError) -> Self {
        Self::new(error)
    }
}

/// A started node and its background tasks.
#[derive(Debug)]
pub(crate) struct RunningNode {
    pub(crate) node: Arc<Node>,
    kv: Arc<dyn KvStore>,
    shard_tasks: Vec<JoinHandle<()>>,
    queue_reaper: JoinHandle<()>,
    /// The task that changes the members of queues.
    reconciler_task: JoinHandle<()>,
    tasks: Vec<JoinHandle<()>>,
    pair_supervisor: JoinHandle<()>,
    stop_pairs: oneshot::Sender<oneshot::Sender<()>>,
    /// Set to the reason when the journal or a critical task fails.
    pub(crate) failed: watch::Receiver<Option<String>>,
}

/// Forwards events from the journal's writer thread to the node's components.
#[derive(Debug)]
struct NodeJournalListener {
    shards: Arc<Shards>,
    /// Durable watermark of reserved puts. The metadata store uses it so that it does not wait
    /// behind messages that are blocked by a full journal.
    reserved_durable: watch::Sender<Lsn>,
    watermark: Arc<Watermark>,
    resource_alarms: Arc<ResourceAlarms>,
    failed: watch::Sender<Option<String>>,
}

impl Listener for NodeJournalListener {
    fn on_durable(&self, _: Lsn) {
        self.shards.on_sync();
    }

    fn on_log_durable(&self, lsn: Lsn) {
        self.watermark.advance(lsn);
    }

    fn on_damage(&self, records: &[(KeyspaceId, Seq)]) {
        if records.is_empty() {
            tracing::error!(
                "a file of the node's journal was deleted, replaced or truncated; moving its \
                 readable records to other files (check this node's disk)"
            );
        }
        for (keyspace, position) in records {
            self.watermark.damaged.insert_record(*keyspace, *position);
        }
    }

    fn on_reserved_durable(&self, lsn: Lsn) {
        self.reserved_durable.send_replace(lsn);
        self.watermark.advance_reserved(lsn);
    }

    fn on_full(&self, full: bool) {
        if full {
            tracing::warn!(
                "the journal is full; publishes to this node's queues wait until disk space is freed"
            );
        } else {
            tracing::info!("the journal has free space again");
        }
        self.watermark.on_full(full);
        self.resource_alarms.set_journal_full(full);
    }

    fn on_stalled(&self, duration: Duration) {
        tracing::warn!(
            seconds = duration.as_secs(),
            "the local disk is not completing writes; check the disk of this node. Confirms \
             that depend on it are delayed"
        );
    }

    fn on_failed(&self, error: &io::Error) {
        tracing::error!(%error, "the journal has failed; stopping the node because durability can no longer be \
             guaranteed");
        self.watermark.fail(error);
        self.failed.send_replace(Some(error.to_string()));
    }
}

/// The first stage of startup: the data directory is open, but the metadata is not loaded yet.
struct OpenedStorage {
    config: Config,
    config_file: Option<PathBuf>,
    platform: &'static dyn Platform,
    resource_limits: ResourceLimits,
    local: NodeBoot,
    /// The identity file as written at the start of this boot.
    identity: NodeIdentity,
    /// The cluster ID, if the journal is expected to hold a metadata replica.
    cluster_id: Option<u64>,
    clock: Arc<ClusterClock>,
    rollback: Arc<RollbackDetector>,
    shards: Arc<Shards>,
    resource_alarms: Arc<ResourceAlarms>,
    durable: watch::Receiver<Lsn>,
    watermark: Arc<Watermark>,
    failed_sender: watch::Sender<Option<String>>,
    failed: watch::Receiver<Option<String>>,
    journal: Arc<Journal>,
    recovery: Recovery,
    totals: Arc<Totals>,
    exchange_counts: Arc<ExchangeCounts>,
    pairs: Arc<PairRegistry>,
}

/// The second stage of startup: the metadata is loaded, but no queue is running yet.
struct ClusterComponents {
    kv: Arc<dyn KvStore>,
    router: Arc<Router>,
    metadata_store: Arc<MetadataStore>,
    subsystems: Arc<Subsystems>,
    /// The node number; `None` until the node has joined the cluster.
    number: watch::Receiver<Option<u16>>,
    tasks: Vec<JoinHandle<()>>,
}

/// Opens the data directory and starts everything except the client and admin listeners.
pub(crate) async fn start_node(
    mut config: Config,
    reloader: Reloader,
    platform: &'static dyn Platform,
) -> Result<RunningNode, StartError> {
    crate::reset::complete(&config)
        .map_err(|error| StartError(format!("data_dir {}: {error}", config.data_dir.display())))?;
    join_file::add_seed(&mut config)?;
    if config.cluster.secret.is_empty() && !config.cluster.discovery.addresses.is_empty() {
        // Discovery needs the peer listener to show that this node is the only one.
        tracing::warn!("cluster.secret is not set, so no other node can join this one");
        config.cluster.secret = format!("{:032x}", rand::random::<u128>());
    }
    let config_file = reloader.sources.config.clone();
    let mut opened =
        OpenedStorage::open(config, config_file, platform, true)?.ensure_startable()?;
    let local = local_metadata::load(&mut opened).await?;
    let delivery_marks = read_delivery_marks(&*local.kv, &opened.identity);
    let components = metadata_group::join(&opened, local).await?;
    opened.launch(components, delivery_marks, reloader).await
}

impl OpenedStorage {
    /// Waits until the journal or a critical task has failed, and returns the reason.
    async fn wait_for_failure(&self) -> StartError {
        let mut failed = self.failed.clone();
        let reason = failed.wait_for(Option::is_some).await.expect("self holds a sender");
        StartError(reason.clone().unwrap_or_default())
    }

    /// Opens the directory of a stopped node without counting a boot.
    fn open_offline(config: Config) -> Result<Self, StartError> {
        Self::open(config, None, &System, false)
    }

    fn open(
        config: Config,
        config_file: Option<PathBuf>,
        platform: &'static dyn Platform,
        is_boot: bool,
    ) -> Result<Self, StartError> {
        let resource_limits = platform.resource_limits(&config);
        let data_dir = std::path::absolute(&config.data_dir).unwrap_or_default();
        let (version, data_dir) = (env!("CARGO_PKG_VERSION"), data_dir.display());
        tracing::info!(%version, %data_dir, "starting Leveret");
        tracing::info!("{resource_limits}");
        // An unsupported format is refused before anything is created.
        let is_new = identity::read(&config.data_dir)?.is_none();
        disk::current().create_dir(&config.data_dir).map_err(|error| {
            StartError(format!("data_dir {}: {error}", config.data_dir.display()))
        })?;
        ballast::release_if_needed(&*disk::current(), &config.data_dir);
        let journal_dir = config.data_dir.join("journal");
        let (journal_uid, history) = integrity::prepare_journal(&config.data_dir, &journal_dir)?;

        let shard_count =
            if config.node.shards == 0 { resource_limits.processors } else { config.node.shards };
        let shards = Arc::new(Shards::new(shard_count));
        let resource_alarms = Arc::new(ResourceAlarms::new());
        let watermark = Arc::new(Watermark::default());
        let (durable_sender, durable) = watch::channel(Lsn::default());
        let (failed_sender, failed) = watch::channel(None);
        let listener = Arc::new(NodeJournalListener {
            shards: Arc::clone(&shards),
            reserved_durable: durable_sender,
            watermark: Arc::clone(&watermark),
            resource_alarms: Arc::clone(&resource_alarms),
            failed: failed_sender.clone(),
        });

        let position_file = Some(integrity::position_file(&config.data_dir));
        let mut options = subsystem_config::journal(&config).options(journal_dir, position_file);
        options.log_reserve_segments = config.journal.log_reserve_segments;
        let syncs = options.sync_tracker.clone();
        let (journal, recovery) =
            Journal::open(options, disk::current(), listener).map_err(StartError::new)?;
        log_recovery(&recovery);

        let has_group = has_keyspace(&recovery, METADATA_GROUP.keyspace());
        if is_new && has_group {
            // Raft members are tied to the node id. No new identity is written, so that the next
            // start is refused too.
            return Err(integrity::lost_identity_error(&config.data_dir));
        }
        let update = |identity: &mut NodeIdentity| {
            identity.journal = Some(journal_uid);
            // An interrupted resync may have discarded the damaged metadata log.
            identity.resync |= identity.formed && !has_group && !identity.metadata_damaged;
            if !has_group && !identity.needs_resync() {
                // An attempt to join a cluster, if any, ended before the first Raft record.
                identity.sole_member = is_boot && config.starts_alone();
                identity.cluster_id =
                    if identity.sole_member { rand::random_range(1..=u64::MAX) } else { 0 };
            }
        };
        let identity = if is_boot {
            identity::begin_boot(&config.data_dir, update)?
        } else {
            identity::update(&config.data_dir, update)?;
            identity::read(&config.data_dir)?
                .ok_or_else(|| integrity::lost_identity_error(&config.data_dir))?
        };
        Ok(Self {
            rollback: Arc::new(RollbackDetector::open(&config.data_dir, &identity, history, syncs)),
            clock: Arc::new(ClusterClock::open(&config.data_dir)),
            config,
            config_file,
            platform,
            resource_limits,
            local: identity.local,
            cluster_id: (has_group || identity.needs_resync() || identity.sole_member)
                .then_some(identity.cluster_id),
            identity,
            shards,
            resource_alarms,
            durable,
            watermark,
            failed_sender,
            failed,
            journal: Arc::new(journal),
            recovery,
            totals: Arc::default(),
            exchange_counts: Arc::default(),
            pairs: Arc::default(),
        })
    }

    /// Refuses to start from a stale copy of a data directory or after an interrupted recovery.
    fn ensure_startable(self) -> Result<Self, StartError> {
        if self.identity.superseded {
            return Err(StartError(format!(
                "the cluster has refused data_dir {0}. If it has diverged from the cluster, it may \
                 hold the only copy of some messages; see 'Reverted nodes' in the manual. If it is \
                 a copy or was restored from a backup, start the node from its current directory, \
                 or run `leveret reincarnate {0}`",
                self.config.data_dir.display()
            )));
        }
        if self.identity.recovering {
            return Err(StartError(format!(
                "metadata recovery in data_dir {} was interrupted; run `leveret \
                 recover-metadata --from-this-node` again",
                self.config.data_dir.display()
            )));
        }
        Ok(self)
    }

    /// Creates the metadata store and the router that reads its published state.
    fn metadata_store(
        &self,
        kv: Arc<dyn KvStore>,
        stored: Option<AppliedMetadata>,
        transport: PeerTransport,
    ) -> (Arc<MetadataStore>, Arc<Router>) {
        let router = Arc::new(Router::new(State::new()));
        // The store must not keep the journal from being closed.
        let journal = Arc::downgrade(&self.journal);
        let deps = MetadataStoreDeps {
            published: Arc::clone(&router.state),
            kv,
            last_submitted: Box::new(move |sync| {
                let Some(journal) = journal.upgrade() else { return Lsn(u64::MAX) };
                let lsn = journal.submit(Vec::new());
                if sync {
                    journal.request_sync();
                }
                lsn
            }),
            durable: self.durable.clone(),
            observer: Box::new(MetadataFanout {
                shards: Arc::clone(&self.shards),
                pairs: Arc::clone(&self.pairs),
                transport,
                totals: Arc::clone(&self.totals),
                exchange_counts: Arc::clone(&self.exchange_counts),
                unpublished: parking_lot::Mutex::default(),
            }),
            local_node: LocalNode {
                local: self.local,
                default_group_size: self.config.quorum_queues.initial_group_size,
                classic_group_size: self.config.classic_queues.group_size.into(),
                alarms: Arc::clone(&self.resource_alarms),
                default_locator: self.config.queue_leader_locator,
                default_queue_type: self.config.default_queue_type,
                vhost_defaults: self.config.vhost_defaults.clone(),
                queue_defaults: NodeDefaults {
                    consumer_timeout: self.config.consumer_timeout.map(Millis::from),
                    max_session_expiry: self.config.mqtt.max_session_expiry.map(Millis::from),
                    downtime: self.clock.downtime(),
                },
                outage_timeout: self.config.quorum_queues.publish_timeout,
                capacity: self.resource_limits.metadata_capacity().into(),
                allowance: Arc::new(DeclarationAllowance::new(
                    Arc::clone(&self.resource_alarms),
                    self.config.journal.segment_size,
                )),
                proposer: Arc::new(Proposer::new(self.local)),
            },
        };
        (Arc::new(MetadataStore::new(deps, stored)), router)
    }

    /// Creates the cluster and the components attached to it.
    fn subsystems(&self, group: MetadataGroup, router: Arc<Router>) -> Arc<Subsystems> {
        let deps = ClusterDeps {
            journal: Arc::clone(&self.journal),
            watermark: Arc::clone(&self.watermark),
            node_grace_period: self.config.quorum_queues.consumer_disconnected_timeout,
            segment_bytes: self.config.journal.segment_size,
            entry_cache_bytes: self.resource_limits.entry_cache(),
            hibernation: HibernationPolicy {
                idle_timeout: self.config.quorum_queues.hibernate_after,
                max_awake: self
                    .config
                    .quorum_queues
                    .awake_max
                    .and_then(|count| count.try_into().ok())
                    .unwrap_or(usize::MAX),
                max_bytes: self.resource_limits.sizes().awake_groups,
            },
            alarms: Arc::clone(&self.resource_alarms),
            clock: Arc::clone(&self.clock),
            rollback: Arc::clone(&self.rollback),
            boot_nonces: self.identity.boot_nonces.clone(),
            cluster_id: self.cluster_id,
            stored_version: self.identity.version,
        };
        let data_dir = self.config.data_dir.clone();
        Subsystems::connect(
            &Arc::new(Cluster::new(self.local, &self.config.node.name, deps, group)),
            Arc::clone(&self.journal),
            Arc::clone(&self.shards),
            Arc::clone(&self.pairs),
            router,
            Arc::clone(&self.totals.discards),
            Arc::new(move |loss: &str| {
                journal_pair::loss_log::record(&data_dir, &data_dir.join("journal"), loss)
            }),
        )
    }
}

fn has_keyspace(recovery: &Recovery, keyspace: KeyspaceId) -> bool {
    recovery.keyspaces().iter().any(|info| info.keyspace == keyspace && info.records > 0)
}

/// Returns the highest sequence number in `keyspace`, or 0 if the journal has no such keyspace.
fn highest_seq(recovery: &Recovery, keyspace: KeyspaceId) -> Seq {
    let info = recovery.keyspaces().iter().find(|info| info.keyspace == keyspace);
    info.map_or(Seq(0), |info| info.highest_seq)
}

fn log_recovery(recovery: &Recovery) {
    let report = recovery.report();
    tracing::info!(
        clean = report.clean,
        records = report.records,
        segments = report.segments,
        scanned = report.scanned,
        took_ms = report.took.as_millis(),
        "journal opened"
    );
    if let Some(torn) = &report.torn {
        tracing::warn!(file = %torn.file, offset = torn.offset, "truncated the torn tail of the journal: the last write was interrupted or is corrupt");
    }
    for damage in &report.quarantined {
        tracing::error!(
            file = %damage.file, offset = damage.offset, bytes = damage.bytes,
            keyspace = ?damage.keyspace,
            "quarantined a corrupt part of the journal; continuing with the remaining data"
        );
    }
}

/// Queue state recovered from the journal.
struct RestoredQueues {
    /// The classic queues, indexed by shard.
    shards: Vec<Vec<ClassicQueue>>,
    /// The Raft logs of the local quorum queue members.
    groups: BTreeMap<KeyspaceId, RecoveredLog>,
    /// Keyspaces that belong to no known queue.
    orphaned_keyspaces: Vec<KeyspaceId>,
}

/// Restores the durable queues from their keyspaces.
fn restore_queues(
    metadata_store: &MetadataStore,
    state: &State,
    journal: &Journal,
    recovery: Recovery,
    delivery_marks: Option<&HashMap<QueueId, Seq>>,
    shards: &Shards,
) -> Result<RestoredQueues, StartError> {
    let now = clock::now();
    // Without the marks of a clean shutdown, any message may already have been delivered.
    let marks = delivery_marks.filter(|_| recovery.is_clean());
    let mut queues: HashMap<KeyspaceId, ClassicQueue> = HashMap::new();
    let mut ops = Vec::new();
    let mut used: BTreeSet<KeyspaceId> = BTreeSet::new();
    let mut groups: BTreeMap<KeyspaceId, RecoveredLog> = BTreeMap::new();
    let highest: HashMap<KeyspaceId, Seq> =
        recovery.keyspaces().iter().map(|info| (info.keyspace, info.highest_seq)).collect();
    for queue in state.all_queues() {
        // Skip queues that are hosted elsewhere. A keyspace left by a former local member is
        // treated as orphaned below.
        let Some(keyspace) = queue.keyspace(metadata_store.local_id()) else { continue };
        used.insert(keyspace);
        if queue.is_paired() && highest.contains_key(&keyspace) {
            // The queue has been moved into a named journal.
            ops.push(Op::Drop { keyspace });
        }
        if queue.has_raft_group() {
            let highest = highest.get(&keyspace).copied().unwrap_or(Seq(0));
            groups.insert(keyspace, RecoveredLog::new(highest));
        }
        if !queue.is_local_to(metadata_store.local_id()) {
            continue;
        }
        let spec = QueueSpec::new(state, queue, metadata_store.local_node.queue_defaults);
        let next = highest.get(&keyspace).map_or(Seq(1), |highest| highest.next());
        let mark = marks.map(|marks| marks.get(&queue.id).copied().unwrap_or(Seq(0)));
        queues.insert(keyspace, ClassicQueue::for_recovery(spec, next, mark, now));
    }
    let mut orphaned_keyspaces = Vec::new();
    for info in recovery.keyspaces() {
        if info.keyspace.0 >= State::FIRST_QUEUE_ID.0 && !used.contains(&info.keyspace) {
            orphaned_keyspaces.push(info.keyspace);
            // The local metadata may be stale, so the keyspace could still belong to a member.
            groups.insert(info.keyspace, RecoveredLog::new(info.highest_seq));
        }
    }
    for keyspace in recovery.keyspaces().iter().map(|info| info.keyspace) {
        let recovered = match (groups.get_mut(&keyspace), queues.get_mut(&keyspace)) {
            (Some(log), _) => recovery.visit(keyspace, log),
            (_, Some(queue)) => queue.recover(&recovery, &mut ops),
            (None, None) => Ok(()),
        };
        recovered.map_err(|error| StartError(format!("journal: {error}")))?;
    }
    drop(recovery);
    if !ops.is_empty() {
        journal.submit(ops);
    }
    let mut by_shard: Vec<Vec<ClassicQueue>> = (0..shards.len()).map(|_| Vec::new()).collect();
    let messages: u64 = queues.values().map(ClassicQueue::ready).sum();
    // Raft groups and journal pairs learn their number of messages only once they are started.
    let local =
        || state.all_queues().filter(|queue| queue.keyspace(metadata_store.local_id()).is_some());
    let count = |kind| local().filter(|queue| queue.has_raft_group() && queue.kind == kind).count();
    tracing::info!(
        classic = queues.len(),
        classic_messages = messages,
        replicated_classic = count(QueueKind::Classic),
        quorum = count(QueueKind::Quorum),
        streams = count(QueueKind::Stream),
        paired = state
            .all_queues()
            .filter(|queue| {
                let journal = queue.journal.as_deref().and_then(|name| state.journal(name));
                journal.is_some_and(|journal| journal.is_on(metadata_store.local_id()))
            })
            .count(),
        "queues restored"
    );
    for queue in queues.into_values() {
        by_shard[shards.index_of(queue.spec.id)].push(queue);
    }
    Ok(RestoredQueues { shards: by_shard, groups, orphaned_keyspaces })
}

/// Reads how far each queue had delivered, which determines the messages to flag as redelivered.
/// Returns `None` unless the previous boot recorded that at shutdown.
fn read_delivery_marks(kv: &dyn KvStore, identity: &NodeIdentity) -> Option<HashMap<QueueId, Seq>> {
    let record = kv.get(DELIVERY_MARKS_KEY).ok()??;
    let bytes = record.strip_prefix(&identity.boot_nonces.iter().nth_back(1)?.to_le_bytes())?;
    let read_u64 = |bytes: &[u8]| bytes.try_into().map_or_default(u64::from_le_bytes);
    let read_mark = |pair: &[u8; 16]| (QueueId(read_u64(&pair[..8])), Seq(read_u64(&pair[8..])));
    Some(bytes.as_chunks().0.iter().map(read_mark).collect())
}

async fn wait_until_disconnected(node: &Node) {
    while node.gateway.connections.count() > 0 || !node.gateway.client_ids.is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

impl RunningNode {
    /// Shuts the node down cleanly: closes client connections, stops all tasks and flushes to disk.
    /// `timeout` applies to each phase separately.
    pub(crate) async fn stop(self, timeout: Duration) {
        let Self {
            node,
            kv,
            shard_tasks,
            queue_reaper,
            reconciler_task,
            tasks,
            pair_supervisor,
            stop_pairs,
            ..
        } = self;
        node.gateway.stopping.store(true, Ordering::Release);
        node.subsystems.pairs.stop_backups();
        // This node could not finish a repair, and would leave the queue with one copy fewer.
        reconciler_task.abort();
        drop(reconciler_task.await);
        node.links.stop().await;
        node.mover.stop().await;
        let reason = "broker forced connection closure with reason 'shutdown'";
        node.gateway.connections.close(reason, |_| true);
        node.gateway.client_ids.stop();
        if tokio::time::timeout(timeout, wait_until_disconnected(&node)).await.is_err() {
            tracing::warn!(
                connections = node.gateway.connections.count(),
                "timed out waiting for connections to close; dropping them"
            );
            node.abort_connections.send_replace(true);
            drop(tokio::time::timeout(timeout, wait_until_disconnected(&node)).await);
        }
        node.cluster.host.stop_snapshots();
        drop(tokio::time::timeout(timeout, node.cluster.end_boot()).await);
        // Stop the journal pairs while the links are still up, so that peers can be notified.
        let (reply_tx, reply_rx) = oneshot::channel();
        drop(stop_pairs.send(reply_tx));
        if tokio::time::timeout(timeout, reply_rx).await.is_err() {
            tracing::warn!("timed out waiting for journal pairs to stop");
            pair_supervisor.abort();
        }
        drop(pair_supervisor.await);
        let mut delivery_marks = node.cluster.boot_nonce().to_le_bytes().to_vec();
        for index in 0..node.shards.len() {
            let (reply_tx, reply_rx) = oneshot::channel();
            node.shards.inbox(index).post(Batch::single(ShardCommand::Stop { reply_tx }));
            for (queue, seq) in reply_rx.await.unwrap_or_default() {
                delivery_marks.extend_from_slice(&queue.0.to_le_bytes());
                delivery_marks.extend_from_slice(&seq.0.to_le_bytes());
            }
        }
        for task in shard_tasks {
            drop(task.await);
        }
        // The reaper exits once it has drained its channel, because all senders are gone.
        if tokio::time::timeout(timeout, queue_reaper).await.is_err() {
            tracing::warn!("timed out waiting for queue deletions to finish");
        }
        // A Raft group cannot stop while its vote waits behind entries that do not fit on the disk.
        if tokio::time::timeout(CLUSTER_STOP_TIMEOUT, node.cluster.stop()).await.is_err() {
            tracing::warn!("timed out waiting for the Raft groups to stop");
        }
        drop(tokio::time::timeout(timeout, node.cluster.clock.save()).await);
        // The first flush may rewrite the store, which would delete the marks.
        let flushed =
            tokio::time::timeout(timeout.max(CLUSTER_STOP_TIMEOUT), node.metadata_store.flush())
                .await;
        let flushed = flushed
            .unwrap_or_else(|_| Err(StoreError { reason: "the disk is slow or full".into() }));
        let marked = flushed.and_then(|()| kv.put(DELIVERY_MARKS_KEY, &delivery_marks));
        if let Err(error) = marked.and_then(|()| kv.flush()) {
            tracing::error!(%error, "failed to flush the metadata store during shutdown");
        }
        for task in tasks {
            task.abort();
            drop(task.await);
        }
        // Sockets that linger or are in a TLS handshake were not counted as connections above.
        node.abort_connections.send_replace(true);
        let journal = Arc::clone(&node.journal);
        drop(node);
        // Tasks of the Raft groups drop their journal handles shortly after the groups stop.
        let journal_released = async {
            while Arc::strong_count(&journal) > 1 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        drop(tokio::time::timeout(JOURNAL_RELEASE_TIMEOUT, journal_released).await);
        match Arc::into_inner(journal).map(Journal::close) {
            Some(Ok(())) => tracing::info!("stopped"),
            Some(Err(error)) => tracing::error!(%error, "failed to close the journal cleanly"),
            None => tracing::warn!(
                "stopped while the journal was still in use; the next startup will take longer"
            ),
        }
    }
}
