//! Tests of a classic queue with a stub journal and cluster.

use std::collections::VecDeque;
use std::sync::Arc;

use amq_protocol_types::FieldTable;
use bytes::Bytes;
use journal::error::ReadError;
use journal::handle::JournalHandle;
use journal::op::{Lsn, Op};
use journal::recovery::{RecordRun, RecordVisitor};
use journal_activation::file::JournalUid;
use metadata::boot::{self, DefaultUser};
use metadata::command::{Command as MetadataCommand, DeclareQueue};
use metadata::objects::user::HashingAlgorithm;
use metadata::state::State;
use model::id::{ConnectionId, ConsumerId, KeyspaceId, NodeId, QueueId, Seq};
use model::message::Message;
use model::sequencing::NodeBoot;
use model::settings::Overflow;
use model::time::{Millis, Timestamp};
use queue_core::settings::{Semantics, Settings};
use queue_shard::Shard;
use queue_shard::body_cache::MemoryUsage;
use queue_shard::cluster_status::ClusterStatus;
use queue_shard::command::{Batch, Command, ConfirmTarget, Content, Enqueue, QueueOp};
use queue_shard::context::{ShardConfig, ShardContext};
use queue_shard::inbox::Inbox;
use queue_shard::read_retry::MAX_READ_ATTEMPTS;
use queue_shard::router::Router;
use queue_shard::rpc::command::{Admission, QueueCommand};
use queue_shard::rpc::reply_to::ReplyTo;
use queue_shard::rpc::response::{QueueResponse, Reply};
use queue_shard::rpc::transport::QueueTransport;
use queue_shard::shards::Shards;
use queue_shard::spec::{DeadLetterTarget, Placement, QueueSpec};
use queue_shard::storage::ShardStorage;
use tokio::sync::oneshot;

use super::{ClassicQueue, Published};
use crate::local_queues::ClassicQueues;
use crate::outgoing::{PendingDelivery, Recipient};
use crate::persistence::{Restore, StoredMeta};

/// The length limit of the test queue.
const MAX_LENGTH: u64 = 2;

#[derive(Debug)]
struct NoopBackend;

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
        Timestamp(1000)
    }
}

/// Records the last acknowledged command number of each response.
#[derive(Debug, Default)]
pub(super) struct RecordingTransport(pub(super) parking_lot::Mutex<Vec<u64>>);

impl ClusterStatus for RecordingTransport {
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

impl QueueTransport for RecordingTransport {
    fn local_boot(&self) -> NodeBoot {
        NodeBoot { node: NodeId(1), boot: 1 }
    }

    fn boot_of(&self, _: NodeId) -> Option<NodeBoot> {
        None
    }

    fn is_overloaded(&self, _: NodeId, _: QueueId) -> bool {
        false
    }

    fn is_disk_full(&self, _: NodeId) -> bool {
        false
    }

    fn discard_commands(&self, _: QueueId) {}

    fn send_commands(&self, _: NodeId, _: QueueId, _: Bytes) {}

    fn send_to_journal(&self, _: JournalUid, _: QueueId, _: Bytes) {}

    fn send_response(&self, _: NodeId, response: &QueueResponse) {
        self.0.lock().push(response.up_to);
    }
}

/// Creates the context of a single-shard node with one queue, `dlq`. All posted commands arrive in
/// the returned inbox.
pub(super) fn test_context() -> (ShardContext, Arc<Inbox>) {
    let mut state = State::new();
    let user = DefaultUser {
        name: "guest".into(),
        password_hash: String::new(),
        hashing_algorithm: HashingAlgorithm::Sha256,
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
        home: NodeId(1),
        members: Vec::new(),
        offline_members: Vec::new(),
    };
    let declare = MetadataCommand::DeclareQueue(target);
    for command in boot::commands("/", user).into_iter().chain([declare]) {
        state.apply(command).expect("a valid command");
    }
    let shards = Arc::new(Shards::new(1));
    let inbox = Arc::clone(shards.inbox(0));
    let cx = ShardContext::new(ShardConfig {
        totals: Arc::default(),
        budget: MemoryUsage { cached: 1 << 20, memory_only: 1 << 20 },
        resident_messages: 1024,
        consumer_window: 0,
        memory: runtime::memory::MemoryBudget::default(),
        journal: Arc::new(NoopBackend),
        inbox: Arc::clone(&inbox),
        shards,
        router: Arc::new(Router::new(state)),
        cluster: Arc::<RecordingTransport>::default(),
        publish_timeout: Millis(1),
        ack_delay: Millis(0),
        reaper_requests: tokio::sync::mpsc::unbounded_channel().0,
    });
    (cx, inbox)
}

fn limited_settings(max_length: Option<u64>, overflow: Overflow) -> Settings {
    Settings { max_length, overflow, dead_letter: true, ..Settings::new(Semantics::Classic) }
}

/// Like [`test_spec`] for the default exchange, with another length limit.
pub(super) fn limited_spec(max_length: Option<u64>, overflow: Overflow) -> QueueSpec {
    QueueSpec { settings: limited_settings(max_length, overflow).into(), ..test_spec("") }
}

/// A queue that dead-letters its overflow to `exchange`.
pub(super) fn test_spec(exchange: &str) -> QueueSpec {
    QueueSpec {
        id: QueueId(100),
        vhost: "/".into(),
        name: "q".into(),
        durable: true,
        keeps_transient: false,
        settings: limited_settings(Some(MAX_LENGTH), Overflow::DropHead).into(),
        dead_letter: Some(DeadLetterTarget {
            exchange: exchange.into(),
            routing_key: Some("dlq".into()),
        }),
        placement: Placement::Home(NodeId(1)),
    }
}

/// A first delivery to a consumer.
pub(super) fn delivery(consumer: u64, seq: u64, no_ack: bool) -> PendingDelivery {
    let recipient = Recipient::Consumer(ConsumerId(consumer));
    PendingDelivery { seq: Seq(seq), redelivered: false, delivery_count: 0, no_ack, recipient }
}

fn publish(queue: &mut ClassicQueue, cx: &mut ShardContext, count: u64) {
    for _ in 0..count {
        let enqueue = Enqueue {
            queue: queue.spec.id,
            content: Content::Owned(Message::from_parts("", "q", &[0, 0], b"x")),
            persistent: true,
            priority: None,
            ttl: None,
            restored: None,
            admission: Admission::Normal,
            confirm_target: ConfirmTarget::None,
        };
        assert_eq!(
            queue.publish(cx, &enqueue, false),
            Published { accepted: true, needs_sync: true }
        );
    }
    queue.flush_dead_letters(cx);
    let mut ops = Vec::new();
    queue.flush(&mut ops);
}

#[test]
fn transient_backlogs_leave_memory_for_other_queues() {
    let (mut cx, _inbox) = test_context();
    let budget = cx.budget.memory_only;
    for _ in 0..70 {
        let mut queue = ClassicQueue::new(limited_spec(None, Overflow::DropHead), cx.now);
        let enqueue = Enqueue {
            queue: queue.spec.id,
            content: Content::Owned(Message::from_parts("", "q", &[0, 0], &[0; 1000])),
            persistent: false,
            priority: None,
            ttl: None,
            restored: None,
            admission: Admission::Normal,
            confirm_target: ConfirmTarget::None,
        };
        let others = cx.usage.memory_only;
        while !queue.publish(&mut cx, &enqueue, false).needs_sync {
            cx.usage.memory_only = others + queue.bodies.usage().memory_only;
        }
        assert!(cx.usage.memory_only > others.max(budget / 4), "a burst stays in memory");
    }
    assert!(!cx.should_spill(budget / 4, true), "{:?}", cx.usage);
    assert!(cx.should_spill(budget / 2, true), "{:?}", cx.usage);
}

#[test]
fn transient_messages_of_a_moving_queue_are_stored_and_recovered() {
    let (mut cx, _inbox) = test_context();
    let mut queue = ClassicQueue::new(test_spec(""), cx.now);
    let enqueue = Enqueue {
        queue: queue.spec.id,
        content: Content::Owned(Message::from_parts("", "q", &[0, 0], b"x")),
        persistent: false,
        priority: None,
        ttl: None,
        restored: None,
        admission: Admission::Normal,
        confirm_target: ConfirmTarget::None,
    };
    assert!(!queue.publish(&mut cx, &enqueue, false).needs_sync);
    let moving = |keeps_transient| QueueSpec { keeps_transient, ..test_spec("") };
    queue.configure(&mut cx, moving(true));
    assert!(queue.publish(&mut cx, &enqueue, false).needs_sync);
    queue.flush(&mut cx.ops);
    queue.on_submitted(Lsn(2), Lsn(0));
    queue.evict_synced(Lsn(1), 0);
    assert_eq!(queue.bodies.len(), 2, "the records are not readable yet");
    queue.evict_synced(Lsn(2), 0);
    assert_eq!(queue.bodies.len(), 0);

    for (keeps_transient, expected) in [(true, 2), (false, 0)] {
        let mut next = ClassicQueue::for_recovery(moving(keeps_transient), Seq(3), None, cx.now);
        for op in &cx.ops {
            let Op::Put { seq, meta, .. } = op else { panic!("unexpected {op:?}") };
            next.restore_message(*seq, meta.as_slice());
        }
        assert_eq!(next.ready(), expected);
    }
}

fn scanned_seqs(queue: &ClassicQueue) -> Vec<u64> {
    queue.scan(Seq(1), 100).unwrap().records.iter().map(|(seq, _)| seq.0).collect()
}

#[test]
fn scan_of_an_activated_queue_includes_a_recovered_run() {
    let (mut cx, _inbox) = test_context();
    let mut original = ClassicQueue::new(test_spec(""), cx.now);
    publish(&mut original, &mut cx, 1);
    let (_, meta) = original.scan(Seq(1), 1).unwrap().records[0];
    let message = StoredMeta::decode(meta.as_slice()).unwrap().meta;

    let mut queue = ClassicQueue::for_recovery(test_spec(""), Seq(3), None, cx.now);
    let weight = 2 * u64::from(message.bytes);
    let run = RecordRun { first: Seq(1), last: Seq(2), count: 2, weight, meta };
    assert!(Restore { queue: &mut queue, ops: &mut Vec::new(), count: 0 }.on_run(&run));
    queue.advance_seq_past(Seq(1 << 40));
    assert!(queue.scan(Seq(1), 100).is_none(), "the scan waits for the page");
    let page = queue.state_machine.page_at(0).unwrap();
    queue.state_machine.page_in(page, &[(Seq(1), message), (Seq(2), message)], false);
    assert_eq!(scanned_seqs(&queue), [1, 2]);
}

#[test]
fn scan_skips_the_unused_numbers_of_a_queue_that_is_already_past_the_base() {
    let (mut cx, _inbox) = test_context();
    let next = (5 << 40) + 3;
    let mut queue = ClassicQueue::for_recovery(test_spec(""), Seq(next), None, cx.now);
    queue.advance_seq_past(Seq(1 << 40));
    publish(&mut queue, &mut cx, 1);
    assert_eq!(scanned_seqs(&queue), [next]);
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
    for (seq, meta) in queue.scan(Seq(1), 100).unwrap().records {
        assert!(copy.restore_message(seq, meta.as_slice()));
    }
    assert_eq!((copy.ready(), copy.view(&cx).dead_letters), (MAX_LENGTH, 2));
    let first = batches.pop_front().unwrap().commands.remove(0);
    let Command::Publish(Enqueue { confirm_target: ConfirmTarget::Forwarder(receipt), .. }) = first
    else {
        panic!("{first:?}")
    };
    receipt.complete(true);
    inbox.drain_into(&mut batches);
    let Command::Queue(_, QueueOp::DeadLettered { result }) = batches[1].commands[0] else {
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
    queue.configure(
        &mut cx,
        QueueSpec { settings: no_limit().into(), ..test_spec("no such exchange") },
    );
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

#[test]
fn a_target_that_stores_a_refused_dead_letter_answers_after_the_sync() {
    let (mut cx, inbox) = test_context();
    publish(&mut ClassicQueue::new(test_spec(""), cx.now), &mut cx, MAX_LENGTH + 1);
    let mut batches = VecDeque::new();
    inbox.drain_into(&mut batches);
    let Command::Publish(dead_letter) = batches[0].commands.remove(0) else {
        panic!("expected a dead letter")
    };
    let target =
        QueueSpec { id: dead_letter.queue, ..limited_spec(Some(0), Overflow::RejectPublishDlx) };
    let queues = ClassicQueues::new(&mut cx, Arc::<RecordingTransport>::default(), Vec::new());
    let mut shard = Shard::new(cx, queues);
    shard.apply_commands(Batch::single(Command::Open(Box::new(target))));
    shard.apply_commands(Batch::single(Command::Publish(Enqueue {
        persistent: true,
        ..dead_letter
    })));
    assert!(
        matches!(&shard.cx.batch_confirms[..], [(pending, true)] if pending.receipts.len() == 1)
    );
}

#[tokio::test]
async fn shard_serves_only_statistics_until_the_clock_is_set() {
    runtime::clock::reset(Timestamp(1));
    let (mut cx, inbox) = test_context();
    let queue = ClassicQueue::new(test_spec(""), Timestamp(1));
    let id = queue.spec.id;
    let queues = ClassicQueues::new(&mut cx, Arc::<RecordingTransport>::default(), vec![queue]);
    runtime::task::spawn(Shard::new(cx, queues).run());
    let last_used_at = async || {
        let (reply_tx, reply_rx) = oneshot::channel();
        inbox.post(Batch::single(Command::ViewAll {
            scope: queue_shard::view::Scope::All,
            reply_tx,
        }));
        reply_rx.await.unwrap().queues[0].last_used_at
    };
    let (reply_to, mut count) = ReplyTo::channel();
    inbox.post(Batch::single(Command::request(id, QueueCommand::Count, reply_to)));
    assert_eq!(last_used_at().await, 1);
    assert!(count.try_recv().is_err());

    runtime::clock::adjust(0, 0);
    count.await.unwrap();
    assert_eq!(last_used_at().await, 1000, "the queue has been idle only since the shard started");
}

fn no_limit() -> Settings {
    limited_settings(None, Overflow::DropHead)
}

#[tokio::test]
async fn get_that_waits_for_its_body_ends_with_its_connection() {
    let (mut cx, _inbox) = test_context();
    let mut queue = ClassicQueue::new(test_spec(""), cx.now);
    publish(&mut queue, &mut cx, 1);
    queue.bodies.remove_range(Seq(1), Seq(1));
    let (reply_to, mut reply_rx) = ReplyTo::channel();
    queue.get(&mut cx, ConnectionId(1), true, u64::MAX, reply_to);
    queue.detach_connections(&mut cx, |_| true, false);
    assert_eq!(queue.ready(), 1);
    assert!(matches!(reply_rx.try_recv(), Ok(Reply::Empty)));
}

#[tokio::test]
async fn get_skips_an_unreadable_message_only_if_it_is_lost() {
    const EIO: i32 = 5;
    let io_error = ReadError::Io(Arc::new(std::io::Error::from_raw_os_error(EIO)));
    let transient = ReadError::Io(Arc::new(std::io::Error::other("injected")));
    for (error, failures, expected) in [
        (ReadError::Corrupt, 1, Seq(2)),
        (io_error.clone(), MAX_READ_ATTEMPTS - 1, Seq(1)),
        (io_error, MAX_READ_ATTEMPTS, Seq(2)),
        (transient, MAX_READ_ATTEMPTS, Seq(1)),
        (ReadError::Unavailable, 2 * MAX_READ_ATTEMPTS, Seq(1)),
    ] {
        let (mut cx, _inbox) = test_context();
        let mut queue = ClassicQueue::new(test_spec(""), cx.now);
        publish(&mut queue, &mut cx, 2);
        let mut stored = bytes::BytesMut::new();
        queue.bodies.get(Seq(1)).unwrap().message.encode_into(&mut stored);
        queue.bodies.remove_range(Seq(1), Seq(1));
        let (reply_to, mut reply_rx) = ReplyTo::channel();
        queue.get(&mut cx, ConnectionId(1), false, u64::MAX, reply_to);
        // Waiting for the other copy does not use up an attempt.
        queue.on_read(&mut cx, vec![(Seq(1), Err(ReadError::Unavailable))]);
        for _ in 0..failures {
            queue.on_read(&mut cx, vec![(Seq(1), Err(error.clone()))]);
        }
        queue.on_read(&mut cx, vec![(Seq(1), Ok(stored.freeze()))]);
        let Ok(Reply::GetOk { seq, .. }) = reply_rx.try_recv() else {
            panic!("no message after {error}")
        };
        assert_eq!(seq, expected, "{error}");
    }
}
