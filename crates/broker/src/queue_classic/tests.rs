//! Tests of a classic queue with a stub journal and cluster.

use std::collections::VecDeque;
use std::sync::Arc;

use amq_protocol_types::FieldTable;
use bytes::Bytes;
use journal::error::ReadError;
use journal::op::{Lsn, Op};
use metadata::boot::{self, DefaultUser};
use metadata::command::{Command as MetadataCommand, DeclareQueue};
use metadata::state::State;
use model::id::{NodeId, QueueId, Seq, StreamId};
use model::message::Message;
use model::sequencing::NodeBoot;
use model::time::{Millis, Timestamp};
use queue_core::settings::{QueueType, Settings};
use raft::api::StateMachine;
use raft::group::GroupId;
use raft::log::RaftJournal;

use super::ClassicQueue;
use crate::queue_rpc::client::Leader;
use crate::queue_rpc::cluster_handle::{ClusterHandle, ReplicaSpec};
use crate::queue_rpc::response::QueueResponse;
use crate::queue_shard::body_cache::MemoryUsage;
use crate::queue_shard::command::{Command, ConfirmTarget, Content, Enqueue};
use crate::queue_shard::context::ShardContext;
use crate::queue_shard::inbox::Inbox;
use crate::queue_shard::memory::ShardMemory;
use crate::queue_shard::outboxes::Outboxes;
use crate::queue_shard::router::Router;
use crate::queue_shard::shards::Shards;
use crate::queue_shard::spec::{DeadLetterTarget, QueueSpec};
use crate::queue_shard::storage::ShardStorage;
use crate::queue_shard::totals::Counters;

/// The length limit of the test queue.
const MAX_LENGTH: u64 = 2;

#[derive(Debug)]
struct NoopBackend;

impl RaftJournal for NoopBackend {
    fn submit(&self, _: Vec<Op>) -> Lsn {
        Lsn(0)
    }

    fn read(&self, _: StreamId, seqs: &[Seq], out: &mut Vec<Result<Bytes, ReadError>>) {
        out.extend(seqs.iter().map(|_| Err(ReadError::Missing)));
    }
}

impl ShardStorage for NoopBackend {
    fn durable(&self) -> Lsn {
        Lsn(0)
    }
}

impl ClusterHandle for NoopBackend {
    fn local_boot(&self) -> NodeBoot {
        NodeBoot { node: NodeId(1), boot: 1 }
    }

    fn boot_of(&self, _: NodeId) -> Option<NodeBoot> {
        None
    }

    fn max_machine_version(&self, _: NodeId) -> Option<u8> {
        None
    }

    fn node_loss_timeout(&self) -> Millis {
        Millis(0)
    }

    fn send_commands(&self, _: NodeId, _: QueueId, _: Bytes) {}

    fn send_response(&self, _: NodeId, _: &QueueResponse) {}

    fn propose(&self, _: QueueId, _: Bytes) -> bool {
        false
    }

    fn announce_leader(&self, _: QueueId, _: Leader) {}

    fn start_replica(&self, _: QueueId, _: Arc<dyn StateMachine>, _: ReplicaSpec) {}

    fn change_group(&self, _: QueueId, _: GroupId, _: bool) {}

    fn delete_replica(&self, _: QueueId, _: StreamId) {}
}

/// Creates the context of a single-shard node with one queue, `dlq`. All posted commands arrive in
/// the returned inbox.
pub(crate) fn test_context() -> (ShardContext, Arc<Inbox>) {
    let mut state = State::new();
    let user = DefaultUser {
        name: "guest".into(),
        password_hash: String::new(),
        tags: vec!["administrator".into()],
    };
    let target = DeclareQueue {
        vhost: "/".into(),
        name: "dlq".into(),
        generated: false,
        durable: true,
        auto_delete: false,
        exclusive_owner: None,
        arguments: FieldTable::default(),
        user: "guest".into(),
        home: NodeId(0),
        members: Vec::new(),
        offline_members: Vec::new(),
    };
    let declare = MetadataCommand::DeclareQueue(target);
    for command in boot::commands("/", user).into_iter().chain([declare]) {
        state.apply(command).expect("a valid command");
    }
    let shards = Arc::new(Shards::new(1));
    let inbox = Arc::clone(shards.inbox(0));
    let cx = ShardContext {
        now: Timestamp(1000),
        discards: Arc::default(),
        outboxes: Outboxes::default(),
        ops: Vec::new(),
        effects: Vec::new(),
        pending_counters: Counters::default(),
        usage: MemoryUsage::default(),
        budget: MemoryUsage { cached: 1 << 20, memory_only: 1 << 20 },
        pinned_buffers: VecDeque::new(),
        consumer_window: 0,
        memory: ShardMemory::default(),
        journal: Arc::new(NoopBackend),
        inbox: Arc::clone(&inbox),
        shards,
        router: Arc::new(Router::new(state)),
        cluster: Arc::new(NoopBackend),
        publish_timeout: Millis(1),
        delete_requests: tokio::sync::mpsc::unbounded_channel().0,
    };
    (cx, inbox)
}

/// A queue that dead-letters its overflow to `exchange`.
pub(crate) fn test_spec(exchange: &str) -> QueueSpec {
    QueueSpec {
        id: QueueId(100),
        vhost: "/".into(),
        name: "q".into(),
        durable: true,
        home: NodeId(1),
        journal: None,
        settings: Settings {
            max_length: Some(MAX_LENGTH),
            dead_letter: true,
            ..Settings::new(QueueType::Classic)
        },
        dead_letter: Some(DeadLetterTarget {
            exchange: exchange.into(),
            routing_key: Some("dlq".into()),
        }),
        quorum: None,
        initial_leader: None,
    }
}

fn publish(queue: &mut ClassicQueue, cx: &mut ShardContext, count: u64) {
    for _ in 0..count {
        let enqueue = Enqueue {
            queue: queue.spec.id,
            content: Content::Owned(Message::from_parts("", "q", &[0, 0], b"x")),
            persistent: true,
            priority: None,
            ttl: None,
            confirm_target: ConfirmTarget::None,
        };
        assert_eq!(queue.publish(cx, &enqueue), (true, true));
    }
    queue.flush_dead_letters(cx);
    let mut ops = Vec::new();
    queue.flush(&mut ops);
}

fn scanned_seqs(queue: &ClassicQueue) -> Vec<u64> {
    queue.scan(Seq(1), 100).records.iter().map(|(seq, _)| seq.0).collect()
}

#[test]
fn scan_includes_pending_dead_letters() {
    let (mut cx, inbox) = test_context();
    let mut queue = ClassicQueue::new(test_spec(""), cx.now);
    publish(&mut queue, &mut cx, MAX_LENGTH + 2);
    let mut batches = VecDeque::new();
    inbox.drain_into(&mut batches);
    let posted: Vec<&Command> = batches.iter().flat_map(|batch| &batch.commands).collect();
    assert!(matches!(posted[..], [Command::Publish(_), Command::Publish(_)]), "{posted:?}");
    assert_eq!(scanned_seqs(&queue), [1, 2, 3, 4], "both dead letters are in flight");
    assert_eq!(queue.ready(), MAX_LENGTH);
    // After a failover or restart, both messages are restored as pending dead letters.
    let mut copy = ClassicQueue::for_recovery(test_spec(""), Seq(5), None, cx.now);
    for (seq, meta) in queue.scan(Seq(1), 100).records {
        assert!(copy.restore_message(seq, meta.as_slice()));
    }
    assert_eq!((copy.ready(), copy.view(&cx).dead_letters), (MAX_LENGTH, 2));
    let first = batches.pop_front().unwrap().commands.remove(0);
    let Command::Publish(Enqueue { confirm_target: ConfirmTarget::DeadLetter(receipt), .. }) =
        first
    else {
        panic!("{first:?}")
    };
    receipt.complete(true);
    inbox.drain_into(&mut batches);
    let Command::DeadLettered { result, .. } = batches[1].commands[0] else {
        panic!("expected `DeadLettered`")
    };
    queue.on_dead_lettered(&cx, result);
    queue.flush_dead_letters(&mut cx);
    assert_eq!(scanned_seqs(&queue), [2, 3, 4]);
    let mut ops = Vec::new();
    queue.flush(&mut ops);
    let released = |op: &Op| matches!(op, Op::Release { first: Seq(1), last: Seq(1), .. });
    assert!(ops.len() == 1 && ops.iter().all(released), "{ops:?}");
}

#[test]
fn large_backlog_of_unroutable_dead_letters_is_released() {
    const MESSAGE_COUNT: u64 = 50_000;
    let (mut cx, _inbox) = test_context();
    let mut queue = ClassicQueue::new(test_spec("no such exchange"), cx.now);
    queue.configure(&mut cx, QueueSpec { settings: no_limit(), ..test_spec("no such exchange") });
    publish(&mut queue, &mut cx, MESSAGE_COUNT);
    queue.configure(&mut cx, test_spec("no such exchange"));
    assert_eq!(queue.ready(), MAX_LENGTH);
    while queue.next_deadline().is_some() {
        queue.flush_dead_letters(&mut cx);
    }
    assert_eq!(scanned_seqs(&queue), [MESSAGE_COUNT - 1, MESSAGE_COUNT]);
    let mut ops = Vec::new();
    queue.flush(&mut ops);
    let released = |op: &Op| matches!(op, Op::Release { first: Seq(1), last, .. } if last.0 == MESSAGE_COUNT - MAX_LENGTH);
    assert!(ops.len() == 1 && ops.iter().all(released), "{}", ops.len());
}

fn no_limit() -> Settings {
    Settings { max_length: None, ..test_spec("").settings }
}
