//! Tests of queue RPC between a [`RemoteQueue`] and the [`ClassicQueues`] of another node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use client_api::mailbox::Mailbox;
use client_api::request::{Event, Flow, Outcome};
use journal_activation::file::JournalUid;
use model::id::{ConnectionId, ConsumerId, NodeId, QueueId, Seq};
use model::message::Message;
use model::sequencing::NodeBoot;
use model::settings::Overflow;
use model::time::Millis;
use parking_lot::Mutex;
use queue_core::command::MAX_CUT_OFF_TIME;
use queue_core::settings::{Semantics, Settings};
use queue_shard::cluster_status::ClusterStatus;
use queue_shard::command::{
    ConfirmTarget, ConsumeRequest, Content, Enqueue, MoveCommand, MoveStep, QueueOp, Settlement,
    ShardEvent,
};
use queue_shard::connection_handle::{
    ConnectionHandle, FanoutConfirm, OnComplete, PublisherPolicy,
};
use queue_shard::context::ShardContext;
use queue_shard::credit::BaseCredit;
use queue_shard::event_sink::EventSink;
use queue_shard::queue_type::{Publisher, QueueType};
use queue_shard::rpc::command::{AckMode, Admission, ConsumerSpec, QueueCommand, SeqRange};
use queue_shard::rpc::queues::RpcQueues;
use queue_shard::rpc::reply_to::ReplyTo;
use queue_shard::rpc::response::{QueueResponse, Reply};
use queue_shard::rpc::transport::QueueTransport;
use queue_shard::spec::{JournalOwner, Placement, QueueSpec};
use tokio::sync::oneshot;

use crate::local_queues::ClassicQueues;
use crate::remote_queue::RemoteQueue;
use crate::tests::{test_context, test_spec};

const QUEUE: QueueId = QueueId(100);
const HOME: NodeBoot = NodeBoot { node: NodeId(1), boot: 1 };
const REMOTE: NodeBoot = NodeBoot { node: NodeId(2), boot: 1 };

/// Holds the traffic in both directions until the test delivers or drops it. Both sides see the
/// same term.
#[derive(Debug, Default)]
struct Link {
    commands: Mutex<Vec<Bytes>>,
    is_overloaded: AtomicBool,
    responses: Mutex<Vec<QueueResponse>>,
    is_in_minority: bool,
}

#[derive(Debug)]
struct Endpoint(NodeBoot, Arc<Link>);

impl ClusterStatus for Endpoint {
    fn has_alarm(&self) -> bool {
        false
    }

    fn has_current_metadata(&self) -> bool {
        !self.1.is_in_minority
    }

    fn may_consume(&self, _: &str, _: u64, _: &QueueSpec) -> bool {
        true
    }
}

impl QueueTransport for Endpoint {
    fn local_boot(&self) -> NodeBoot {
        self.0
    }

    fn boot_of(&self, _: NodeId) -> Option<NodeBoot> {
        Some(HOME)
    }

    fn is_overloaded(&self, _: NodeId, _: QueueId) -> bool {
        self.1.is_overloaded.load(Ordering::Relaxed) && !self.1.commands.lock().is_empty()
    }

    fn is_disk_full(&self, _: NodeId) -> bool {
        false
    }

    fn discard_commands(&self, _: QueueId) {
        self.1.commands.lock().clear();
    }

    fn send_commands(&self, _: NodeId, _: QueueId, batch: Bytes) {
        self.1.commands.lock().push(batch);
    }

    fn send_to_journal(&self, _: JournalUid, _: QueueId, _: Bytes) {}

    fn send_response(&self, _: NodeId, response: &QueueResponse) {
        self.1.responses.lock().push(response.clone());
    }
}

fn spec(id: QueueId) -> QueueSpec {
    QueueSpec { id, settings: Settings::new(Semantics::Classic).into(), ..test_spec("") }
}

fn connection(mailbox: &Mailbox, is_mqtt: bool) -> Arc<ConnectionHandle> {
    let sink = EventSink::new(mailbox.clone());
    let handle = ConnectionHandle::new(ConnectionId(1), sink, Arc::default());
    handle.set_policy(if is_mqtt { PublisherPolicy::MQTT } else { PublisherPolicy::default() });
    Arc::new(handle)
}

fn consume_request(mailbox: &Mailbox, acks: AckMode, reply_to: ReplyTo) -> ConsumeRequest {
    let connection = connection(mailbox, false);
    let spec = ConsumerSpec {
        node_boot: REMOTE,
        connection: connection.id,
        channel: 1,
        consumer: ConsumerId(1),
        tag: "tag".into(),
        acks,
        exclusive: false,
        priority: 0,
        timeout: None,
        flow: Flow::Prefetch(0),
        window: 0,
        credit: 0,
        arguments: amq_protocol_types::FieldTable::default().into(),
        user: "guest".into(),
        user_incarnation: 1,
    };
    ConsumeRequest { spec, connection, credit: BaseCredit::default(), reply_to }
}

struct Fixture {
    cx: ShardContext,
    link: Arc<Link>,
    home: ClassicQueues,
    remote: RpcQueues<RemoteQueue>,
    mailbox: Mailbox,
    is_mqtt: bool,
}

impl Fixture {
    /// The remote node uses [`QUEUE`], and the home node hosts `hosted`.
    fn new(hosted: QueueId) -> Self {
        let (mut cx, _) = test_context();
        let link = Arc::<Link>::default();
        let endpoint =
            |boot| Arc::new(Endpoint(boot, Arc::clone(&link))) as Arc<dyn QueueTransport>;
        let mut home = ClassicQueues::new(&mut cx, endpoint(HOME), Vec::new());
        home.open(&mut cx, spec(hosted));
        let mut remote = RpcQueues::new(endpoint(NodeBoot { node: NodeId(2), boot: 1 }));
        remote.open(&mut cx, spec(QUEUE));
        Self { cx, link, home, remote, mailbox: Mailbox::new(), is_mqtt: false }
    }

    fn with_durability(durable: bool) -> Self {
        let mut fixture = Self::new(QUEUE);
        fixture.cx.publish_timeout = Millis(30_000);
        let endpoint = Endpoint(REMOTE, Arc::clone(&fixture.link));
        fixture.remote = RpcQueues::new(Arc::new(endpoint) as Arc<dyn QueueTransport>);
        fixture.remote.open(&mut fixture.cx, QueueSpec { durable, ..spec(QUEUE) });
        fixture.advance(Millis(0), true);
        fixture
    }

    /// Lets time pass on the remote node, whose metadata is then current or not.
    fn advance(&mut self, elapsed: Millis, is_current: bool) {
        let link = Link { is_in_minority: !is_current, ..Link::default() };
        self.cx.cluster = Arc::new(Endpoint(REMOTE, Arc::new(link)));
        self.cx.now = self.cx.now + elapsed;
        self.remote.handle(&mut self.cx, QUEUE, QueueOp::Tick);
        self.remote.flush(&mut self.cx, QUEUE);
    }

    /// Tells the remote node that the home node serves the queue as a journal pair in `term`.
    fn configure_pair(&mut self, term: u64) {
        let owner = JournalOwner { journal: JournalUid(1), active_node: Some(HOME), term };
        let paired = QueueSpec { placement: Placement::Paired(owner), ..spec(QUEUE) };
        self.remote.handle(&mut self.cx, QUEUE, QueueOp::Configure(Box::new(paired)));
    }

    fn publish(&mut self, number: u64) {
        let confirm = ConfirmTarget::Confirm { channel: 1, number, requires_queue: false };
        self.publish_with(confirm);
    }

    fn publish_with(&mut self, confirm_target: ConfirmTarget) {
        let connection = connection(&self.mailbox, self.is_mqtt);
        let enqueue = Enqueue {
            queue: QUEUE,
            content: Content::Owned(Message::from_parts("", "q", &[0, 0], b"x")),
            persistent: true,
            priority: None,
            ttl: None,
            restored: None,
            admission: Admission::Normal,
            confirm_target,
        };
        let publisher = Publisher { connection: Some(&connection), is_charged: false };
        self.remote.publish(&mut self.cx, publisher, enqueue);
        self.remote.flush(&mut self.cx, QUEUE);
    }

    fn apply_commands(&mut self) {
        let commands = std::mem::take(&mut *self.link.commands.lock());
        for batch in commands {
            self.home.on_remote_commands(&mut self.cx, QUEUE, batch);
        }
        for (confirms, _) in self.cx.batch_confirms.drain(..) {
            confirms.send();
        }
        self.cx.outboxes.flush();
    }

    /// Delivers traffic until there is none. Returns the number of round trips.
    fn exchange(&mut self) -> usize {
        for round_trips in 0..10 {
            self.remote.flush(&mut self.cx, QUEUE);
            if self.link.commands.lock().is_empty() {
                return round_trips;
            }
            self.apply_commands();
            let responses = std::mem::take(&mut *self.link.responses.lock());
            for response in responses {
                self.remote.handle(&mut self.cx, QUEUE, QueueOp::Response(Box::new(response)));
            }
        }
        panic!("the nodes keep resending");
    }

    /// Returns the numbers of the publishes that were confirmed since the last call.
    fn take_confirmed(&self) -> Vec<u64> {
        let mut events = Vec::new();
        self.mailbox.take_events(&mut events);
        let confirmed = events.into_iter().filter_map(|event| match event {
            Event::Confirmed { number, .. } => Some(number),
            _ => None,
        });
        confirmed.collect()
    }

    /// Breaks the link, which loses the traffic in flight.
    fn disconnect(&mut self) {
        self.link.commands.lock().clear();
        self.link.responses.lock().clear();
        self.home.on_shard_event(&mut self.cx, ShardEvent::NodeDisconnected(REMOTE.node));
        self.remote.on_shard_event(&mut self.cx, ShardEvent::NodeDisconnected(HOME.node));
    }

    fn reconnect(&mut self) {
        self.home.on_shard_event(&mut self.cx, ShardEvent::NodeUp(REMOTE));
        self.remote.on_shard_event(&mut self.cx, ShardEvent::NodeUp(HOME));
        self.exchange();
    }

    /// Subscribes on the home node or the remote one, and returns the consumer's mailbox.
    fn consume(&mut self, acks: AckMode, is_remote: bool) -> Mailbox {
        let (mailbox, (reply_to, _reply_rx)) = (Mailbox::new(), ReplyTo::channel());
        let mut consume = consume_request(&mailbox, acks, reply_to);
        if is_remote {
            self.remote.handle(&mut self.cx, QUEUE, QueueOp::Consume(Box::new(consume)));
            self.exchange();
        } else {
            consume.spec.connection = ConnectionId::new(1, 1, 1);
            self.home.handle(&mut self.cx, QUEUE, QueueOp::Consume(Box::new(consume)));
        }
        mailbox
    }

    /// Returns the deliveries and the channel closures that `mailbox` has received.
    fn take_received(&mut self, mailbox: &Mailbox) -> Vec<&'static str> {
        self.cx.outboxes.flush();
        let mut events = Vec::new();
        mailbox.take_events(&mut events);
        let names = events.iter().filter_map(|event| match event {
            Event::Deliver(_) => Some("deliver"),
            Event::CloseChannel { .. } => Some("close"),
            _ => None,
        });
        names.collect()
    }

    fn request(&mut self, command: QueueCommand) -> Option<Reply> {
        let (reply_to, mut reply_rx) = ReplyTo::channel();
        self.remote.handle(&mut self.cx, QUEUE, QueueOp::Request(command, reply_to));
        self.exchange();
        reply_rx.try_recv().ok()
    }

    fn unsettled(&self) -> u64 {
        self.home.queues[&QUEUE].state_machine.unsettled_count()
    }

    fn stored(&self) -> u64 {
        self.home.queues[&QUEUE].ready()
    }
}

#[tokio::test]
async fn a_dropped_first_batch_is_resent_before_it_is_confirmed() {
    let mut fixture = Fixture::new(QUEUE);
    fixture.publish(1);
    fixture.link.commands.lock().clear();
    fixture.publish(2);
    fixture.exchange();
    assert_eq!((fixture.take_confirmed(), fixture.stored()), (vec![1, 2], 2));
}

#[tokio::test]
async fn an_overloaded_link_holds_neither_copies_nor_refused_publishes() {
    let mut fixture = Fixture::new(QUEUE);
    fixture.cx.publish_timeout = Millis(30_000);
    fixture.link.is_overloaded.store(true, Ordering::Relaxed);
    let waiting_after = |fixture: &mut Fixture, elapsed| {
        fixture.cx.now = fixture.cx.now + Millis(elapsed);
        fixture.remote.handle(&mut fixture.cx, QUEUE, QueueOp::Tick);
        fixture.remote.flush(&mut fixture.cx, QUEUE);
        fixture.link.commands.lock().len()
    };
    fixture.publish(1);
    assert_eq!(waiting_after(&mut fixture, 20_000), 1);
    fixture.publish(2);
    assert_eq!(waiting_after(&mut fixture, 11_000), 1);
    assert_eq!(fixture.exchange(), 1);
    assert_eq!((fixture.take_confirmed(), fixture.stored()), (vec![2], 1));
}

#[tokio::test]
async fn a_later_response_does_not_confirm_a_publish_whose_refusal_was_discarded() {
    let mut fixture = Fixture::new(QUEUE);
    let mut settings = Settings::new(Semantics::Classic);
    (settings.max_length, settings.overflow) = (Some(0), Overflow::RejectPublish);
    let full = QueueSpec { settings: settings.into(), ..spec(QUEUE) };
    fixture.home.handle(&mut fixture.cx, QUEUE, QueueOp::Configure(Box::new(full.clone())));
    fixture.remote.handle(&mut fixture.cx, QUEUE, QueueOp::Configure(Box::new(full)));
    fixture.publish(1);
    fixture.apply_commands();
    fixture.link.responses.lock().clear();
    fixture.publish(2);
    fixture.exchange();
    assert_eq!((fixture.take_confirmed(), fixture.stored()), (vec![], 0));
}

#[tokio::test]
async fn pair_gets_a_publish_again_only_if_its_current_term_lacks_it() {
    for is_reactivated in [false, true] {
        let mut fixture = Fixture::new(QUEUE);
        fixture.cx.publish_timeout = Millis(30_000);
        fixture.configure_pair(1);
        fixture.publish(1);
        fixture.link.commands.lock().clear();
        if is_reactivated {
            // The first term may have delivered the message. The sender does not know the second.
            let endpoint = Endpoint(NodeBoot { boot: 2, ..HOME }, Arc::clone(&fixture.link));
            fixture.home = ClassicQueues::new(&mut fixture.cx, Arc::new(endpoint), Vec::new());
            fixture.home.open(&mut fixture.cx, spec(QUEUE));
        }
        for _ in 0..2 {
            fixture.cx.now = fixture.cx.now + Millis(6_000);
            fixture.remote.handle(&mut fixture.cx, QUEUE, QueueOp::Tick);
            fixture.exchange();
        }
        assert_eq!(fixture.stored(), u64::from(!is_reactivated));
    }
}

#[tokio::test]
async fn only_a_failover_repeats_a_publish_in_the_next_term_and_marks_it() {
    let mut fixture = Fixture::new(QUEUE);
    fixture.configure_pair(1);
    fixture.publish(1);
    // The first term has applied the publish since it reported the gap.
    fixture.link.commands.lock().clear();
    let endpoint = Endpoint(NodeBoot { boot: 2, ..HOME }, Arc::clone(&fixture.link));
    fixture.home = ClassicQueues::new(&mut fixture.cx, Arc::new(endpoint), Vec::new());
    fixture.home.open(&mut fixture.cx, spec(QUEUE));
    let events = Vec::new();
    let gap =
        QueueResponse { queue: QUEUE, term: 1, boot: 1, first: 0, up_to: 0, expected: 1, events };
    fixture.remote.handle(&mut fixture.cx, QUEUE, QueueOp::Response(Box::new(gap)));
    fixture.exchange();
    assert_eq!(fixture.stored(), 0);
    fixture.configure_pair(2);
    fixture.publish(2);
    fixture.exchange();
    assert_eq!((fixture.take_confirmed(), fixture.stored()), (vec![1, 2], 2));
    let queue = &fixture.home.queues[&QUEUE].state_machine;
    assert_eq!([1, 2].map(|seq| queue.message_meta(Seq(seq)).unwrap().delivered), [true, false]);
}

#[tokio::test]
async fn restored_and_opened_queues_number_messages_above_the_base() {
    for is_restored in [true, false] {
        let mut fixture = Fixture::new(QUEUE);
        let restored = is_restored.then(|| crate::ClassicQueue::new(spec(QUEUE), fixture.cx.now));
        let endpoint = Arc::new(Endpoint(HOME, Arc::clone(&fixture.link)));
        fixture.home = ClassicQueues::new(&mut fixture.cx, endpoint, Vec::from_iter(restored))
            .with_base_seq(Seq(1 << 40));
        if !is_restored {
            fixture.home.open(&mut fixture.cx, spec(QUEUE));
        }

        fixture.publish(1);
        fixture.exchange();

        let queue = &fixture.home.queues[&QUEUE].state_machine;
        assert!(queue.message_meta(Seq(1 << 40).next()).is_some(), "restored: {is_restored}");
    }
}

#[tokio::test]
async fn only_the_move_that_holds_a_message_removes_it() {
    let mut fixture = Fixture::new(QUEUE);
    for number in 1..=3 {
        fixture.publish(number);
    }
    let mut apply = |counter, step, seqs: &[u64]| {
        let seqs = seqs.iter().copied().map(Seq).collect();
        let command = MoveCommand { connection: ConnectionId::new(2, 1, counter), step, seqs };
        let (reply_to, mut reply_rx) = ReplyTo::channel();
        let request = QueueOp::Request(QueueCommand::Move(command), reply_to);
        fixture.remote.handle(&mut fixture.cx, QUEUE, request);
        fixture.exchange();
        let Ok(Reply::Moved(seqs)) = reply_rx.try_recv() else { panic!("no reply to {step:?}") };
        seqs
    };
    assert_eq!(apply(1, MoveStep::Acquire, &[2, 3]), [Seq(2), Seq(3)]);
    assert_eq!(apply(2, MoveStep::Acquire, &[2]), []);
    assert_eq!(apply(2, MoveStep::Remove, &[1, 2]), []);
    assert_eq!(apply(1, MoveStep::Remove, &[3]), [Seq(3)]);
    assert_eq!(fixture.stored(), 1);
    fixture.home.on_shard_event(&mut fixture.cx, ShardEvent::NodeDisconnected(NodeId(2)));
    assert_eq!(fixture.stored(), 2, "the message of the lost node is put back");
}

#[tokio::test]
async fn a_resent_first_batch_is_applied_once() {
    let mut fixture = Fixture::new(QUEUE);
    fixture.publish(1);
    let batch = fixture.link.commands.lock()[0].clone();
    fixture.link.commands.lock().push(batch);
    fixture.exchange();
    assert_eq!((fixture.take_confirmed(), fixture.stored()), (vec![1], 1));
}

#[tokio::test]
async fn resends_add_one_response_while_the_disk_is_stalled() {
    let mut fixture = Fixture::with_durability(true);
    fixture.publish(1);
    for _ in 0..4 {
        let commands = std::mem::take(&mut *fixture.link.commands.lock());
        assert_eq!(commands.len(), 1);
        for batch in commands {
            fixture.home.on_remote_commands(&mut fixture.cx, QUEUE, batch);
        }
        fixture.advance(Millis(5000), true);
    }
    assert_eq!(fixture.cx.batch_confirms.len(), 2);

    // If these responses are lost, the next resend is answered.
    fixture.cx.batch_confirms.clear();
    fixture.exchange();
    assert_eq!((fixture.take_confirmed(), fixture.stored()), (vec![1], 1));
}

#[tokio::test]
async fn commands_abandoned_after_a_disconnect_are_skipped_without_a_resend() {
    let mut fixture = Fixture::new(QUEUE);
    fixture.publish(1);
    fixture.link.commands.lock().clear();
    for event in [ShardEvent::NodeDisconnected(HOME.node), ShardEvent::NodeUp(HOME)] {
        fixture.remote.on_shard_event(&mut fixture.cx, event);
    }
    fixture.publish(2);
    assert_eq!(fixture.exchange(), 1);
    assert_eq!((fixture.take_confirmed(), fixture.stored()), (vec![2], 1));
}

#[tokio::test]
async fn a_publish_that_is_resent_after_a_disconnect_is_stored_once() {
    for is_paired in [false, true] {
        let mut fixture = Fixture::new(QUEUE);
        fixture.is_mqtt = !is_paired;
        if is_paired {
            fixture.configure_pair(1);
        }
        fixture.publish(1);
        fixture.apply_commands();
        fixture.publish(2);
        fixture.disconnect();
        fixture.publish(3);
        fixture.reconnect();
        assert_eq!((fixture.take_confirmed(), fixture.stored()), (vec![1, 2, 3], 3));
    }
}

#[tokio::test]
async fn a_refusal_that_is_lost_with_the_link_is_repeated() {
    let mut fixture = Fixture::new(QUEUE);
    fixture.is_mqtt = true;
    let mut settings = Settings::new(Semantics::Classic);
    (settings.max_length, settings.overflow) = (Some(0), Overflow::RejectPublish);
    let full = QueueSpec { settings: settings.into(), ..spec(QUEUE) };
    fixture.home.handle(&mut fixture.cx, QUEUE, QueueOp::Configure(Box::new(full)));
    fixture.publish(1);
    fixture.apply_commands();
    fixture.disconnect();
    fixture.reconnect();
    let mut events = Vec::new();
    fixture.mailbox.take_events(&mut events);
    let results: Vec<_> = events.iter().filter_map(Event::confirm).collect();
    assert!(matches!(results[..], [(1, Some(_))]));
}

/// The shard takes a queue for deleted if it hosts a newer one, but the queue may be of a type that
/// the shard has not opened.
#[tokio::test]
async fn a_publish_to_an_unknown_queue_is_confirmed_only_once_the_queue_is_removed() {
    let mut fixture = Fixture::new(QueueId(QUEUE.0 + 1));
    fixture.publish(1);
    fixture.link.commands.lock().clear();
    fixture.publish(2);
    fixture.exchange();
    assert!(fixture.take_confirmed().is_empty());
    fixture.remote.handle(&mut fixture.cx, QUEUE, QueueOp::Remove);
    assert_eq!(fixture.take_confirmed(), [1, 2]);
}

#[tokio::test]
async fn the_loss_of_the_home_node_fails_a_publish_only_if_the_queue_is_durable() {
    for (durable, confirmed) in [(true, vec![]), (false, vec![1, 2])] {
        let mut fixture = Fixture::with_durability(durable);
        fixture.publish(1);
        fixture.disconnect();
        fixture.publish(2);
        fixture.advance(Millis(1000), true);
        let mut numbers = fixture.take_confirmed();
        numbers.sort_unstable();
        assert_eq!(numbers, confirmed);
    }
}

#[tokio::test]
async fn a_node_skips_no_temporary_queue_for_its_own_outage() {
    for (elapsed, is_current, confirmed) in
        [(999, true, vec![1, 2]), (10_000, false, vec![1, 2]), (31_000, false, vec![])]
    {
        let mut fixture = Fixture::with_durability(false);
        fixture.publish(1);
        fixture.disconnect();
        fixture.publish(2);
        fixture.advance(Millis(elapsed), is_current);
        assert!(fixture.take_confirmed().is_empty());
        fixture.reconnect();
        assert_eq!(fixture.stored(), confirmed.len() as u64);
        assert_eq!(fixture.take_confirmed(), confirmed);
    }
}

#[tokio::test]
async fn a_cut_off_consumer_is_cancelled_before_its_paired_queue_expires() {
    for sees_active_node in [false, true] {
        let mut fixture = Fixture::new(QueueId(1));
        let settings = Settings { expires: Some(Millis(1)), ..Settings::new(Semantics::Classic) };
        let owner = JournalOwner { journal: JournalUid(1), active_node: Some(HOME), term: 1 };
        let placement = Placement::Paired(owner);
        let paired = QueueSpec { placement, settings: settings.into(), ..spec(QUEUE) };
        let Fixture { cx, home, remote, mailbox, .. } = &mut fixture;
        home.open(cx, paired.clone());
        remote.handle(cx, QUEUE, QueueOp::Configure(Box::new(paired)));
        let consume = consume_request(mailbox, AckMode::Client, ReplyTo::None);
        remote.handle(cx, QUEUE, QueueOp::Consume(Box::new(consume)));
        fixture.exchange();

        let Fixture { cx, home, remote, mailbox, .. } = &mut fixture;
        home.on_shard_event(cx, ShardEvent::NodeDisconnected(NodeId(2)));
        // An active node in a minority stops, but cannot learn of its successor.
        let link = Link { is_in_minority: sees_active_node, ..Link::default() };
        cx.cluster = Arc::new(Endpoint(HOME, Arc::new(link)));
        let lost = if sees_active_node { NodeId(3) } else { HOME.node };
        remote.on_shard_event(cx, ShardEvent::NodeDisconnected(lost));
        for (elapsed, is_cancelled) in [(Millis(0), false), (MAX_CUT_OFF_TIME, true)] {
            cx.now = cx.now + elapsed;
            remote.handle(cx, QUEUE, QueueOp::Tick);
            remote.flush(cx, QUEUE);
            cx.outboxes.flush();
            let mut events = Vec::new();
            mailbox.take_events(&mut events);
            assert_eq!(matches!(events[..], [Event::ConsumerCancelled { .. }]), is_cancelled);
        }
        assert!(home.queues[&QUEUE].next_deadline().unwrap() > cx.now);
    }
}

#[tokio::test]
async fn a_no_ack_delivery_stays_in_its_queue_until_the_node_has_received_it() {
    for is_paired in [false, true] {
        let mut fixture = Fixture::new(QUEUE);
        if is_paired {
            fixture.configure_pair(1);
            fixture.advance(Millis(1000), true);
        }
        let consumer = fixture.consume(AckMode::Node, true);
        fixture.publish(1);
        fixture.exchange();
        assert_eq!(fixture.take_received(&consumer), ["deliver"]);
        assert_eq!((fixture.stored(), fixture.unsettled()), (0, 0));

        fixture.publish(2);
        fixture.apply_commands();
        fixture.disconnect();
        assert_eq!(fixture.stored(), 1);
        fixture.reconnect();
        // Only the consumer of a pair resubscribes.
        assert_eq!(fixture.take_received(&consumer).len(), usize::from(is_paired));
        assert_eq!((fixture.stored(), fixture.unsettled()), (u64::from(!is_paired), 0));
    }
}

#[tokio::test]
async fn a_former_holder_cannot_settle_a_fetched_message() {
    for outcome in [Outcome::Accept, Outcome::Return, Outcome::Discard] {
        let mut fixture = Fixture::new(QUEUE);
        fixture.publish(1);
        let [former, current] = [1, 2].map(|counter| ConnectionId::new(2, 1, counter));
        let get = |connection| QueueCommand::get(connection, AckMode::Client, u64::MAX);
        let settle = |connection| QueueCommand::SettleFetched {
            connection,
            ranges: vec![SeqRange::single(None, Seq(1))],
            outcome: Settlement::Client(outcome),
        };
        assert!(matches!(fixture.request(get(former)), Some(Reply::GetOk { .. })));
        fixture.disconnect();
        fixture.reconnect();
        assert!(matches!(fixture.request(get(current)), Some(Reply::GetOk { .. })));
        fixture.request(settle(former));
        assert_eq!(fixture.unsettled(), 1, "{outcome:?}");
        fixture.request(settle(current));
        assert_eq!(fixture.unsettled(), 0, "{outcome:?}");
    }
}

#[tokio::test]
async fn a_subscriber_is_told_only_if_a_confirmed_publish_has_missed_its_queue() {
    type Scenario = fn(&mut Fixture);
    let scenarios: [(Scenario, &[&str]); 5] = [
        (Fixture::disconnect, &["deliver"]),
        (|it| (it.publish(1), it.disconnect()).1, &["close"]),
        (|it| (it.disconnect(), it.publish(1), it.publish(2)).2, &["close"]),
        // Only the response is lost.
        (|it| (it.publish(1), it.apply_commands(), it.disconnect()).2, &["deliver"; 2]),
        (|it| (it.disconnect(), it.publish_with(ConfirmTarget::None)).1, &["deliver"]),
    ];
    for (index, (scenario, expected)) in scenarios.into_iter().enumerate() {
        let mut fixture = Fixture::with_durability(false);
        let subscriber = fixture.consume(AckMode::Untracked, false);
        scenario(&mut fixture);
        fixture.advance(Millis(1000), true);
        // The notice survives a reconnection that fails before it arrives.
        fixture.remote.on_shard_event(&mut fixture.cx, ShardEvent::NodeUp(HOME));
        fixture.remote.flush(&mut fixture.cx, QUEUE);
        fixture.disconnect();
        fixture.advance(Millis(60_000), true);
        fixture.reconnect();
        fixture.publish(3);
        fixture.exchange();
        assert_eq!(fixture.take_received(&subscriber), expected, "scenario {index}");
    }
}

#[tokio::test]
async fn a_publish_that_times_out_on_a_live_link_is_reported_only_if_it_was_lost() {
    for (has_arrived, expected) in [(true, "deliver"), (false, "close")] {
        let mut fixture = Fixture::with_durability(false);
        let subscriber = fixture.consume(AckMode::Untracked, false);
        fixture.publish(1);
        if has_arrived {
            fixture.apply_commands();
        }
        fixture.link.commands.lock().clear();
        fixture.link.responses.lock().clear();
        fixture.advance(Millis(31_000), true);
        assert_eq!(fixture.take_confirmed(), [1]);
        fixture.exchange();
        assert_eq!(fixture.take_received(&subscriber), [expected]);
    }
}

#[tokio::test]
async fn a_queue_without_consumers_reports_its_gap_to_the_next_one() {
    for is_remote in [false, true] {
        let mut fixture = Fixture::with_durability(false);
        fixture.disconnect();
        fixture.publish(1);
        fixture.advance(Millis(1000), true);
        fixture.reconnect();
        fixture.publish(2);
        fixture.exchange();
        for expected in ["close", "deliver"] {
            let subscriber = fixture.consume(AckMode::Client, is_remote);
            assert_eq!(fixture.take_received(&subscriber), [expected]);
        }
    }
}

#[tokio::test]
async fn a_mandatory_publish_is_refused_if_it_skips_all_its_queues() {
    for (is_mandatory, skipped) in [(true, 2), (true, 3), (false, 3)] {
        let mut fixture = Fixture::with_durability(false);
        let (outcome_tx, mut outcome_rx) = oneshot::channel();
        let fanout = FanoutConfirm::new(3, is_mandatory, OnComplete::Wake(outcome_tx));
        for _ in 0..skipped {
            fixture.publish_with(ConfirmTarget::Fanout(Arc::clone(&fanout)));
        }
        fixture.disconnect();
        fixture.advance(Millis(1000), true);
        (skipped..3).for_each(|_| fanout.complete_one(None));
        assert_eq!(outcome_rx.try_recv().unwrap().is_some(), is_mandatory && skipped == 3);
    }
}
