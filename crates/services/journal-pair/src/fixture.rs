//! A pair context for unit tests.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::metadata_store::{LocalNode, MetadataStore, MetadataStoreDeps};
use cluster::observer::MetadataObserver;
use cluster::proposer::Proposer;
use journal::op::Lsn;
use journal_activation::file::JournalUid;
use metadata::command::{Command, JournalChange, PutNode};
use metadata::objects::node::NodeRole;
use metadata::outcome::Outcome;
use metadata::state::State;
use metadata::store::MemoryStore;
use model::id::{NodeId, QueueId};
use model::sequencing::NodeBoot;
use model::time::Millis;
use queue_shard::body_cache::MemoryUsage;
use queue_shard::cluster_status::ClusterStatus;
use queue_shard::router::Router;
use queue_shard::rpc::response::QueueResponse;
use queue_shard::rpc::transport::QueueTransport;
use queue_shard::shards::Shards;
use queue_shard::spec::QueueSpec;
use tokio::sync::{mpsc, watch};

use crate::active::PairContext;
use crate::config::JournalConfig;
use crate::registry::PairRegistry;
use crate::transport::PairTransport;

/// Creates a context for testing a pair driver or shard without a cluster. Its proposals are never
/// answered.
pub(super) fn isolated_pair_context(
    local: NodeBoot,
    transport: Arc<dyn PairTransport>,
) -> PairContext {
    let (shards, pairs) = (Arc::new(Shards::new(1)), Arc::<PairRegistry>::default());
    let router = Arc::new(Router::new(State::new()));
    let local_node = LocalNode {
        outage_timeout: Duration::ZERO,
        local,
        default_group_size: 3,
        classic_group_size: 1.into(),
        alarms: Arc::default(),
        default_locator: metadata::placement::Locator::ClientLocal,
        default_queue_type: metadata::objects::queue::QueueKind::Classic,
        vhost_defaults: metadata::vhost_defaults::VhostDefaults::default(),
        queue_defaults: model::settings::NodeDefaults::default(),
        capacity: (usize::MAX).into(),
        allowance: Arc::new(cluster::declaration_allowance::DeclarationAllowance::new(
            Arc::default(),
            1 << 20,
        )),
        proposer: Arc::new(Proposer::new(local)),
    };
    let parts = MetadataStoreDeps {
        published: Arc::clone(&router.state),
        observer: Box::new(NoopObserver),
        kv: Arc::new(MemoryStore::new()),
        last_submitted: Box::new(|_| Lsn::default()),
        durable: watch::channel(Lsn(0)).1,
        local_node,
    };
    PairContext {
        local,
        transport,
        cluster: Arc::new(NoPeers(local)),
        data_dir: "/dev/null".into(),
        sync_tracker: journal::position::SyncTracker::default(),
        metadata: Arc::new(MetadataStore::new(parts, None)),
        router,
        shards,
        pairs,
        totals: Arc::default(),
        reaper_requests: mpsc::unbounded_channel().0,
        failed: watch::channel(None).0,
        alarms: Arc::default(),
        body_budget: MemoryUsage { cached: 1 << 20, memory_only: 1 << 20 },
        resident_messages: 1024,
        consumer_window: 1 << 20,
        memory: runtime::memory::MemoryBudget::default(),
        publish_timeout: Millis(10_000),
        settings: JournalConfig {
            segment_size: 1 << 20,
            reserve_segments: 2,
            log_reserve_segments: 0,
            sync_delay: Duration::from_millis(20),
            write_delay: Duration::from_millis(2),
            scrub_rate: 0,
            scrub_interval: Duration::ZERO,
            lease: Duration::from_millis(500),
            backup_timeout: Duration::from_millis(300),
            allow_failback: false,
            max_saved_copies: Some(2),
        },
    }
}

/// Returns a state with two nodes and the journal `orders`.
pub(super) fn state_with_pair(primary: NodeId, backup: NodeId) -> State {
    let mut state = State::new();
    for NodeId(id) in [primary, backup] {
        let node = PutNode {
            id,
            name: format!("node{id}").into(),
            address: format!("node{id}:1"),
            role: NodeRole::Full,
            boot: 1,
            zone: None,
            max_version: None,
            boot_nonces: Vec::new(),
            boot_ends: Vec::new(),
        };
        state.apply(Command::PutNode(node)).unwrap();
    }
    let (name, uid) = ("orders".into(), "7".repeat(32).into());
    let create =
        JournalChange::Create { name, uid, node: primary.0, backup: backup.0, incarnation: 1 };
    state.apply(Command::ChangeJournal(create)).unwrap();
    state
}

/// A transport that discards all frames and has no connected node.
#[derive(Debug)]
pub(super) struct NullTransport;

impl PairTransport for NullTransport {
    fn send(&self, _: NodeId, _: Bytes) -> bool {
        true
    }

    fn discard(&self, _: JournalUid) {}

    fn is_up(&self, _: NodeId) -> bool {
        false
    }
}

struct NoopObserver;

impl MetadataObserver for NoopObserver {
    fn before_publish(&self, _: &LocalNode, _: &State, _: &Outcome, _: bool) {}

    fn after_publish(&self) {}
}

/// A cluster in which no other node is reachable.
#[derive(Debug)]
struct NoPeers(NodeBoot);

impl ClusterStatus for NoPeers {
    fn has_alarm(&self) -> bool {
        false
    }

    fn has_current_metadata(&self) -> bool {
        true
    }

    fn may_consume(&self, _: &str, _: u64, _: &QueueSpec) -> bool {
        true
    }
}

impl QueueTransport for NoPeers {
    fn local_boot(&self) -> NodeBoot {
        self.0
    }

    fn boot_of(&self, node: NodeId) -> Option<NodeBoot> {
        (node == self.0.node).then_some(self.0)
    }

    fn is_overloaded(&self, _: NodeId, _: QueueId) -> bool {
        false
    }

    fn is_disk_full(&self, _: NodeId) -> bool {
        false
    }

    fn send_to_journal(&self, _: JournalUid, _: QueueId, _: Bytes) {}

    fn discard_commands(&self, _: QueueId) {}

    fn send_commands(&self, _: NodeId, _: QueueId, _: Bytes) {}

    fn send_response(&self, _: NodeId, _: &QueueResponse) {}
}
