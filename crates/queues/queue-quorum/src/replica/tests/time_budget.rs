//! Searches for retained messages are limited by the time budget of their virtual host.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use journal::error::ReadError;
use journal::handle::JournalHandle;
use journal::op::{Lsn, Op};
use model::cursor::{Cursor, SeqRange};
use model::id::{KeyspaceId, Seq};
use model::mqtt::TopicCursor;
use model::time::{Millis, Timestamp};
use queue_shard::body_cache::MemoryUsage;
use queue_shard::browse::{BrowseBatch, BrowseRequest, TopicSearch};
use queue_shard::cluster_status::ClusterStatus;
use queue_shard::command::{Command, QueueOp};
use queue_shard::context::{ShardConfig, ShardContext};
use queue_shard::router::Router;
use queue_shard::shards::Shards;
use queue_shard::spec::QueueSpec;
use queue_shard::storage::ShardStorage;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::{at_least_once_spec, leader_state};
use crate::replica::Replica;

/// An empty journal, whose clock advances by `tick_ms` with each reading.
#[derive(Debug)]
struct StubStorage {
    now_ms: AtomicU64,
    tick_ms: u64,
}

impl JournalHandle for StubStorage {
    fn submit(&self, _: Vec<Op>) -> Lsn {
        Lsn(0)
    }

    fn read(&self, _: KeyspaceId, seqs: &[Seq], out: &mut Vec<Result<Bytes, ReadError>>) {
        out.extend(seqs.iter().map(|_| Err(ReadError::Missing)));
    }
}

impl ShardStorage for StubStorage {
    fn durable(&self) -> Lsn {
        Lsn(0)
    }

    fn now(&self) -> Timestamp {
        Timestamp(self.now_ms.fetch_add(self.tick_ms, Ordering::Relaxed))
    }
}

#[derive(Debug)]
struct StubCluster;

impl ClusterStatus for StubCluster {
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

fn context(tick_ms: u64) -> ShardContext {
    let shards = Arc::new(Shards::new(1));
    let inbox = Arc::clone(shards.inbox(0));
    ShardContext::new(ShardConfig {
        totals: Arc::default(),
        budget: MemoryUsage { cached: 1 << 20, memory_only: 1 << 20 },
        resident_messages: 1024,
        consumer_window: 0,
        memory: runtime::memory::MemoryBudget::default(),
        journal: Arc::new(StubStorage { now_ms: AtomicU64::new(10_000), tick_ms }),
        inbox,
        shards,
        router: Arc::new(Router::new(metadata::state::State::new())),
        cluster: Arc::new(StubCluster),
        publish_timeout: Millis(1),
        ack_delay: Millis(0),
        reaper_requests: mpsc::unbounded_channel().0,
    })
}

/// Returns a context in which the virtual host has used up its budget, and the resulting pause.
fn exhausted_context() -> (ShardContext, Duration) {
    let cx = context(0);
    let budget = cx.background("/");
    budget.time.charge(cx.now, Duration::from_secs(1), Duration::ZERO);
    let pause = budget.time.pause(cx.now).expect("the budget is used up");
    (cx, pause)
}

/// Passes a request to the leader of an empty queue in the virtual host `/`.
fn serve(cx: &ShardContext, request: Box<BrowseRequest>) {
    let mut replica = Replica::new(KeyspaceId(1), Arc::default());
    replica.leader = Some(leader_state());
    replica.browse(cx, &at_least_once_spec(), request);
}

/// Starts a search for retained messages if there is a `filter`, and otherwise an ordinary browse.
fn browse(cx: &ShardContext, filter: Option<&str>) -> oneshot::Receiver<BrowseBatch> {
    let (reply_tx, reply_rx) = oneshot::channel();
    let cursor = filter.map(|filter| TopicCursor { filter: filter.into(), after: String::new() });
    let request = BrowseRequest {
        cursor: Cursor::Range(SeqRange::ALL),
        topics: cursor.map(|cursor| TopicSearch { cursor, max_body_bytes: 1 }),
        max_messages: 1,
        max_bytes: 1,
        reply_tx,
    };
    serve(cx, Box::new(request));
    reply_rx
}

#[tokio::test(start_paused = true)]
async fn only_a_search_is_charged() {
    for filter in [None, Some("#")] {
        let cx = context(200);
        browse(&cx, filter).await.expect("the request is served");
        assert_eq!(cx.background("/").time.pause(cx.now).is_some(), filter.is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn deferred_search_is_posted_again_after_the_pause() {
    let (cx, pause) = exhausted_context();
    let started_at = Instant::now();
    let reply_rx = browse(&cx, Some("#"));
    timeout(pause * 2, cx.inbox.notified()).await.expect("the search is posted again");
    let delay = started_at.elapsed();
    assert!(delay >= pause + Duration::from_millis(20), "forwarders go first: {delay:?}");

    let mut batches = VecDeque::new();
    cx.inbox.drain_into(&mut batches);
    let command = batches.pop_front().and_then(|mut batch| batch.commands.pop());
    let Some(Command::Queue(queue, QueueOp::Browse(request))) = command else {
        panic!("expected a browse request")
    };
    assert_eq!(queue, at_least_once_spec().id);
    // A limited virtual host has a budget of its own, which is unused.
    cx.memory.budget.set_limited_vhosts(&["/".into()].into());
    serve(&cx, request);
    reply_rx.await.expect("the search is served");
}

#[tokio::test(start_paused = true)]
async fn deferred_search_is_dropped_if_its_reply_channel_is_closed() {
    let (cx, pause) = exhausted_context();
    let mut reply_rx = browse(&cx, Some("#"));
    assert!(timeout(pause / 2, &mut reply_rx).await.is_err(), "the search is deferred");
    drop(reply_rx);
    assert!(timeout(pause * 2, cx.inbox.notified()).await.is_err(), "nothing is posted");
}

#[tokio::test(start_paused = true)]
async fn ordinary_browse_is_not_deferred() {
    let (cx, pause) = exhausted_context();
    let reply = timeout(pause / 2, browse(&cx, None)).await;
    assert!(matches!(reply, Ok(Ok(_))), "{reply:?}");
}
