//! A shard context with a stub journal and cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use journal::error::ReadError;
use journal::handle::JournalHandle;
use journal::op::{Lsn, Op};
use metadata::boot::{self, DefaultUser};
use metadata::objects::user::HashingAlgorithm;
use metadata::state::State;
use model::flow::FlowReason;
use model::id::QueueId;
use model::id::{KeyspaceId, Seq};
use model::time::{Millis, Timestamp};

use crate::body_cache::MemoryUsage;
use crate::cluster_status::ClusterStatus;
use crate::context::{ShardConfig, ShardContext};
use crate::router::Router;
use crate::shards::Shards;
use crate::spec::QueueSpec;
use crate::storage::ShardStorage;

#[derive(Debug, Default)]
pub(super) struct NoopBackend {
    /// The milliseconds that pass with each reading of the clock.
    pub(super) tick: u64,
    pub(super) elapsed: AtomicU64,
}

impl JournalHandle for NoopBackend {
    fn submit(&self, _: Vec<Op>) -> Lsn {
        Lsn(0)
    }

    fn read(&self, _: KeyspaceId, seqs: &[Seq], out: &mut Vec<Result<Bytes, ReadError>>) {
        out.extend(seqs.iter().map(|_| Err(ReadError::Missing)));
    }
}

impl ShardStorage for NoopBackend {
    fn durable(&self) -> Lsn {
        Lsn(0)
    }

    fn now(&self) -> Timestamp {
        Timestamp(1000 + self.elapsed.fetch_add(self.tick, Ordering::Relaxed))
    }
}

#[derive(Debug, Default)]
pub(super) struct StubCluster {
    pub(super) has_alarm: bool,
    pub(super) marked: Option<QueueId>,
}

impl ClusterStatus for StubCluster {
    fn has_alarm(&self) -> bool {
        self.has_alarm
    }

    fn hold_of(&self, queue: QueueId) -> Option<FlowReason> {
        let mark = (self.marked == Some(queue)).then_some(FlowReason::DiskShortage);
        mark.or(self.has_alarm.then_some(FlowReason::DiskAlarm))
    }

    fn has_current_metadata(&self) -> bool {
        true
    }

    fn may_consume(&self, _: &str, _: u64, _: &QueueSpec) -> bool {
        true
    }
}

pub(super) fn test_context() -> ShardContext {
    let mut state = State::new();
    let user = DefaultUser {
        name: "guest".into(),
        password_hash: String::new(),
        hashing_algorithm: HashingAlgorithm::Sha256,
        tags: vec!["administrator".into()],
    };
    for command in boot::commands("/", user) {
        state.apply(command).expect("a valid command");
    }
    let shards = Arc::new(Shards::new(1));
    let inbox = Arc::clone(shards.inbox(0));
    ShardContext::new(ShardConfig {
        totals: Arc::default(),
        budget: MemoryUsage { cached: 1 << 20, memory_only: 1 << 20 },
        resident_messages: 1024,
        consumer_window: 0,
        memory: runtime::memory::MemoryBudget::default(),
        journal: Arc::new(NoopBackend::default()),
        inbox,
        shards,
        router: Arc::new(Router::new(state)),
        cluster: Arc::new(StubCluster::default()),
        publish_timeout: Millis(1),
        ack_delay: Millis(0),
        reaper_requests: tokio::sync::mpsc::unbounded_channel().0,
    })
}
