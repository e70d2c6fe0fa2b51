//! Tests of the queue client's handling of responses and leader changes.

mod ahead;

use std::sync::Arc;

use client_api::mailbox::Mailbox;
use model::message::Message;
use queue_core::settings::{Semantics, Settings};
use runtime::memory::Pool;
use tokio::sync::oneshot;

use super::failover::{PairFailover, RESUBSCRIPTION_TIME};
use super::publishes::ABANDONED_CHECK_INTERVAL;
use super::*;
use crate::command::{DeleteConditions, DeleteResult, IfEmpty, QueueCounts};
use crate::connection_handle::PublisherPolicy;
use crate::event_sink::EventSink;
use crate::rpc::command::{Admission, PublishedMessage};
use crate::spec::Placement;

const LOCAL: NodeBoot = NodeBoot { node: NodeId(1), boot: 1 };
const LEADER: Leader = Leader { node: NodeId(2), term: 3 };
const NEXT_LEADER: Leader = Leader { node: NodeId(3), term: 4 };
const NOW: Timestamp = Timestamp(7);
/// The number of a publish that is mandatory.
const MANDATORY: u64 = 99;
const CONSUMER: ConsumerId = ConsumerId(5);

fn response(up_to: u64, events: Vec<QueueEvent>) -> QueueResponse {
    let queue = QueueId(9);
    QueueResponse { queue, term: LEADER.term, boot: 1, first: 1, up_to, expected: 0, events }
}

fn next_leader_response(up_to: u64, events: Vec<QueueEvent>) -> QueueResponse {
    QueueResponse { term: NEXT_LEADER.term, ..response(up_to, events) }
}

fn new_client() -> QueueClient {
    let spec = QueueSpec {
        id: QueueId(9),
        vhost: "/".into(),
        name: "q".into(),
        durable: true,
        keeps_transient: false,
        settings: Settings::new(Semantics::Quorum).into(),
        dead_letter: None,
        placement: Placement::Quorum { members: Vec::new(), initial_leader: None },
    };
    let mut client = QueueClient::new(&spec, LOCAL, Failover::for_placement(&spec.placement));
    client.switch_leader(NOW, Some(LEADER));
    client
}

/// A client and the mailbox of one connection.
struct Fixture {
    client: QueueClient,
    outboxes: Outboxes,
    connection: Arc<ConnectionHandle>,
    mailbox: Mailbox,
}

impl Fixture {
    fn new() -> Self {
        let mailbox = Mailbox::new();
        let connection = Arc::new(ConnectionHandle::new(
            ConnectionId(1),
            EventSink::new(mailbox.clone()),
            Arc::default(),
        ));
        Self { client: new_client(), outboxes: Outboxes::default(), connection, mailbox }
    }

    /// Creates a fixture with a `basic.get` in flight as command 2.
    fn with_pending_get() -> (Self, oneshot::Receiver<Reply>) {
        let mut fixture = Self::new();
        let get_result = fixture.request(get());
        assert!(fixture.client.next_batch().is_some());
        (fixture, get_result)
    }

    fn with_consumer(acks: AckMode) -> Self {
        Self::with_consumer_and_credit(acks, BaseCredit::default())
    }

    fn with_consumer_and_credit(acks: AckMode, credit: BaseCredit) -> Self {
        let mut fixture = Self::new();
        let spec = Box::new(ConsumerSpec {
            node_boot: LOCAL,
            connection: fixture.connection.id,
            channel: 1,
            consumer: CONSUMER,
            tag: "tag".to_owned(),
            acks,
            exclusive: false,
            priority: 0,
            timeout: None,
            flow: Flow::Prefetch(0),
            window: 0,
            credit: credit.bytes,
            arguments: amq_protocol_types::FieldTable::default().into(),
            user: "guest".to_owned(),
            user_incarnation: 0,
        });
        fixture.client.add_consumer(&mut fixture.outboxes, &fixture.connection, spec, credit);
        fixture.client.submit(NOW, QueueCommand::Count, Waiter::None);
        fixture
    }

    /// Makes the connection an MQTT client, and the queue that of a stored session.
    fn for_mqtt(failover: Failover) -> Self {
        Self::with_policy(PublisherPolicy::MQTT, failover)
    }

    fn with_policy(policy: PublisherPolicy, failover: Failover) -> Self {
        let mut fixture = Self::new();
        fixture.connection.set_policy(policy);
        fixture.client.destination.name = "mqtt-subscription-aqos1".into();
        fixture.client.set_failover(failover);
        fixture
    }

    /// Moves the queue into a journal pair.
    fn paired(mut self) -> Self {
        self.client.set_failover(Failover::Resubscribe(PairFailover::default()));
        self
    }

    fn set_leader(&mut self, now: Timestamp, leader: Option<Leader>) {
        self.client.set_leader(now, &mut self.outboxes, leader);
    }

    fn request(&mut self, command: QueueCommand) -> oneshot::Receiver<Reply> {
        let (reply_to, reply_rx) = ReplyTo::channel();
        self.client.submit(NOW, command, Waiter::Reply(reply_to));
        reply_rx
    }

    fn receive(&mut self, response: QueueResponse) {
        self.client.on_response(NOW, &mut self.outboxes, response);
    }

    fn settle(&mut self, seqs: std::ops::RangeInclusive<u64>) {
        let ranges = vec![SeqRange {
            holder: Some(CONSUMER),
            first: Seq(*seqs.start()),
            last: Seq(*seqs.end()),
        }];
        let outcome = Settlement::Client(Outcome::Accept);
        self.client.submit(NOW, QueueCommand::Settle { ranges, outcome }, Waiter::None);
    }

    /// Sequence numbers delivered to the session since the last call.
    async fn delivered(&mut self) -> Vec<u64> {
        self.outboxes.flush();
        self.mailbox.post_one(Event::Unblocked);
        let events = self.mailbox.recv().await;
        let seq = |event: &Event| match event {
            Event::Deliver(delivery) => Some(delivery.seq.0),
            _ => None,
        };
        events.iter().filter_map(seq).collect()
    }

    /// Submits a publish with this confirm number.
    fn publish(&mut self, number: u64) {
        let message = Message::from_parts("", "key", &[0, 0], b"body");
        let command = QueueCommand::Publish(PublishedMessage {
            persistent: true,
            priority: None,
            ttl: None,
            restored: None,
            is_forwarded: false,
            admission: Admission::Normal,
            message,
        });
        let confirm =
            ConfirmTarget::Confirm { channel: 1, number, requires_queue: number == MANDATORY };
        let connection = Some(Arc::clone(&self.connection));
        let publish = PendingPublish { connection, bytes: 0, confirm };
        self.client.submit(NOW, command, Waiter::Publisher(publish));
    }

    /// Confirms received since the last call, as `(number, accepted)`.
    async fn confirmed(&mut self) -> Vec<(u64, bool)> {
        self.mailbox.post_one(Event::Unblocked);
        let events = self.mailbox.recv().await;
        let confirm =
            |event: &Event| event.confirm().map(|(number, nack)| (number, nack.is_none()));
        events.iter().filter_map(confirm).collect()
    }

    /// The number and `Debug` output of the last pending command.
    fn last_command(&self) -> (u64, String) {
        let last = self.client.resend_buffer.pending().last().expect("a command is pending");
        (self.client.resend_buffer.next_number() - 1, format!("{:?}", last.command))
    }
}

fn get() -> QueueCommand {
    QueueCommand::get(ConnectionId(1), AckMode::Node, u64::MAX)
}

fn deliver(seq: u64, resent: bool) -> QueueEvent {
    let message = Message::from_parts("", "key", &[0, 0], b"body");
    QueueEvent::Deliver { consumer: CONSUMER, seq: Seq(seq), redelivered: false, resent, message }
}

#[test]
fn reply_may_precede_applied_range() {
    let (mut fixture, mut get_result) = Fixture::with_pending_get();
    fixture.receive(response(0, vec![QueueEvent::Reply { number: 2, reply: Reply::Empty }]));
    assert!(
        matches!(get_result.try_recv(), Ok(Reply::Empty)),
        "a reply implies that the command was applied"
    );
    fixture.receive(response(2, Vec::new()));
    assert_eq!(fixture.client.resend_buffer.len(), 0);
}

/// The applied range waits for publishes to reach the disk, but replies do not. Requests answered
/// early must not be repeated by the next leader.
#[tokio::test]
async fn requests_do_not_wait_for_publish_blocked_on_disk() {
    let mut fixture = Fixture::new();
    fixture.publish(1);
    let mut get_result = fixture.request(get());
    let mut purged = fixture.request(QueueCommand::Purge);
    assert!(fixture.client.next_batch().is_some());
    // Commands 1 and 2 are `Hello` and the publish.
    fixture.receive(response(0, vec![QueueEvent::Reply { number: 4, reply: Reply::Purged(3) }]));
    fixture.receive(response(0, vec![QueueEvent::Reply { number: 3, reply: Reply::Empty }]));
    assert!(matches!(get_result.try_recv(), Ok(Reply::Empty)));
    assert!(matches!(purged.try_recv(), Ok(Reply::Purged(3))));
    // A reply cannot confirm a publish.
    fixture.receive(response(0, vec![QueueEvent::Reply { number: 2, reply: Reply::Empty }]));
    assert_eq!(fixture.confirmed().await, []);
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    let commands =
        fixture.client.resend_buffer.pending().map(|pending| format!("{:?}", pending.command));
    let commands: Vec<_> = commands.collect();
    assert_eq!(commands[2..], ["Noop", "Noop", "Attach { consumers: [], received: [] }"]);
    fixture.receive(next_leader_response(5, Vec::new()));
    assert_eq!(fixture.confirmed().await, [(1, true)]);
}

#[tokio::test]
async fn mqtt_publishes_wait_in_order_for_the_home_node() {
    let mut fixture = Fixture::for_mqtt(Failover::Fail);
    fixture.publish(1);
    fixture.set_leader(NOW, None);
    fixture.publish(2);
    assert_eq!(fixture.client.expire_publishes(Timestamp(100_000)), 0);
    assert_eq!(fixture.confirmed().await, []);
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    assert!(fixture.client.next_batch().is_some());
    fixture.receive(next_leader_response(fixture.last_command().0, Vec::new()));
    assert_eq!(fixture.confirmed().await, [(1, true), (2, true)]);
}

#[test]
fn mqtt_publishes_expire_once_their_publisher_has_left() {
    for failover in [Failover::Fail, Failover::Resend { hint: None }] {
        let (mut fixture, cutoff) = (Fixture::for_mqtt(failover), Timestamp(100_000));
        fixture.publish(1);
        fixture.set_leader(NOW, None);
        assert_eq!(fixture.client.expire_publishes(cutoff), 0);
        assert_eq!(fixture.client.oldest_publish(), Some(cutoff + ABANDONED_CHECK_INTERVAL));
        fixture.mailbox.close();
        assert_eq!(fixture.client.expire_publishes(cutoff), 1);
        assert_eq!(fixture.client.oldest_publish(), None);
    }
}

#[test]
fn only_a_withdrawn_will_is_not_sent_to_the_next_leader() {
    for (is_will, is_closed) in [(true, true), (true, false), (false, true)] {
        for failover in [Failover::Fail, Failover::Resend { hint: None }] {
            let mut fixture = Fixture::with_policy(
                if is_will { PublisherPolicy::WILL } else { PublisherPolicy::MQTT },
                failover,
            );
            fixture.publish(1);
            fixture.set_leader(NOW, None);
            if is_closed {
                fixture.mailbox.close();
            }
            fixture.set_leader(NOW, Some(NEXT_LEADER));
            assert_eq!(fixture.client.oldest_publish().is_none(), is_will && is_closed);
        }
    }
}

#[tokio::test]
async fn the_deletion_of_a_session_confirms_the_publishes_that_wait_for_it() {
    let mut fixture = Fixture::for_mqtt(Failover::Fail);
    fixture.publish(1);
    fixture.set_leader(NOW, None);
    std::mem::replace(&mut fixture.client, new_client()).close(&mut fixture.outboxes);
    assert_eq!(fixture.confirmed().await, [(1, true)]);
}

#[tokio::test]
async fn only_a_full_session_is_hidden_from_an_mqtt_publisher() {
    for (name, is_confirmed) in [("mqtt-subscription-aqos1", true), ("orders", false)] {
        let mut fixture = Fixture::for_mqtt(Failover::Fail);
        fixture.client.destination.name = name.into();
        fixture.publish(1);
        assert!(fixture.client.next_batch().is_some());
        fixture.receive(response(2, vec![QueueEvent::Refused { number: 2 }]));
        assert_eq!(fixture.confirmed().await, [(1, is_confirmed)]);
        assert_eq!(fixture.client.take_refused().len(), 1, "the discard is recorded");
    }
}

#[test]
fn the_consumer_of_a_stored_session_outlasts_its_home_node() {
    let mut fixture = Fixture::with_consumer(AckMode::Client);
    fixture.client.set_failover(Failover::Fail);
    fixture.client.destination.keeps_consumers = true;
    for leader in [NEXT_LEADER, LEADER] {
        fixture.set_leader(NOW, None);
        assert!(fixture.client.is_active(CONSUMER));
        fixture.set_leader(NOW, Some(leader));
        assert!(fixture.last_command().1.starts_with("Consume"));
    }
}

/// The timeout starts again once the home node has free space.
#[tokio::test]
async fn publishes_do_not_expire_while_disk_is_full() {
    let mut fixture = Fixture::new();
    fixture.publish(1);
    let full_until = Timestamp(NOW.0 + 100_000);
    fixture.client.on_disk_full(full_until);
    assert_eq!(fixture.client.oldest_publish(), Some(full_until));
    assert_eq!(fixture.client.expire_publishes(full_until), 0);
    assert_eq!(fixture.client.expire_publishes(Timestamp(full_until.0 + 1)), 1);
    assert_eq!(fixture.confirmed().await, [(1, false)]);
}

/// An election winner is known before it is ready, and drops commands until then.
#[test]
fn commands_sent_to_hinted_leader_are_resent_on_announcement() {
    let at = |ms: u64| Timestamp(NOW.0 + ms);
    let (mut fixture, _got) = Fixture::with_pending_get();
    fixture.set_leader(at(0), None);
    fixture.client.set_leader_hint(at(20_000), Some(NEXT_LEADER));
    fixture.client.set_leader_hint(at(20_900), Some(NEXT_LEADER));
    // The delay counts from when the local replica reported the leader, however long the command
    // has waited.
    fixture.client.tick(at(20_999));
    assert_eq!(fixture.client.leader(), None);
    fixture.client.tick(at(21_000));
    assert_eq!(fixture.client.leader(), Some(NEXT_LEADER));
    let sent = fixture.client.next_batch().expect("a batch is sent to the hinted leader");
    assert_eq!(sent.0, NEXT_LEADER);
    assert_eq!(fixture.client.next_batch(), None);
    fixture.set_leader(at(21_300), Some(NEXT_LEADER));
    assert_eq!(fixture.client.next_batch(), Some(sent), "resent after the announcement");
    fixture.set_leader(at(21_400), Some(NEXT_LEADER));
    assert_eq!(fixture.client.next_batch(), None, "resent only once");
    // A response proves that the leader was ready, so nothing is resent.
    fixture.set_leader(at(21_500), None);
    fixture.client.tick(at(21_500 + LEADER_HINT_DELAY.0));
    assert!(fixture.client.next_batch().is_some());
    fixture.receive(next_leader_response(1, Vec::new()));
    fixture.set_leader(at(22_600), Some(NEXT_LEADER));
    assert_eq!(fixture.client.next_batch(), None);
}

/// A retry would fetch a message that no client receives.
#[test]
fn abandoned_get_is_not_retried() {
    let (mut fixture, get_result) = Fixture::with_pending_get();
    fixture.receive(response(2, Vec::new()));
    drop(get_result);
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    fixture.receive(next_leader_response(
        3,
        vec![QueueEvent::Attaching { number: 3 }, QueueEvent::Attached { number: 3 }],
    ));
    assert_eq!(fixture.client.resend_buffer.len(), 0);
}

/// Replying "empty" would be wrong, because the queue may have other messages.
#[test]
fn get_is_retried_after_lost_reply() {
    let (mut fixture, mut get_result) = Fixture::with_pending_get();
    fixture.receive(response(2, Vec::new()));
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    fixture.receive(next_leader_response(
        3,
        vec![QueueEvent::Attaching { number: 3 }, QueueEvent::Attached { number: 3 }],
    ));
    assert!(get_result.try_recv().is_err());
    assert!(fixture.last_command().1.starts_with("Get"));
    fixture.receive(next_leader_response(
        4,
        vec![QueueEvent::Reply { number: 4, reply: Reply::Lost }],
    ));
    assert!(get_result.try_recv().is_err());
    assert_eq!(fixture.last_command().0, 5);
    fixture.receive(next_leader_response(
        5,
        vec![QueueEvent::Reply { number: 5, reply: Reply::Empty }],
    ));
    assert!(matches!(get_result.try_recv(), Ok(Reply::Empty)));
}

#[test]
fn delete_is_retried_only_while_its_caller_has_no_reply() {
    let reply = |number, reply| response(number, vec![QueueEvent::Reply { number, reply }]);
    let mut fixture = Fixture::new();
    let mut result = fixture.request(QueueCommand::Delete(DeleteConditions::default()));
    assert!(fixture.client.next_batch().is_some());
    fixture.receive(reply(2, Reply::Lost));
    assert!(fixture.last_command().1.starts_with("Delete"));
    assert!(fixture.client.next_batch().is_some());
    fixture.receive(reply(3, Reply::Deleted(DeleteResult::InUse)));
    assert!(matches!(result.try_recv(), Ok(Reply::Deleted(DeleteResult::InUse))));
    // The reply to a resent copy.
    fixture.receive(reply(3, Reply::Lost));
    assert_eq!(fixture.client.resend_buffer.len(), 0);
}

/// Otherwise the session would wait for the grant forever and issue no new ones.
#[tokio::test]
async fn lost_grants_are_returned_after_attach() {
    let mut fixture = Fixture::with_consumer(AckMode::Client);
    let grant = |count| QueueCommand::Grant { consumer: CONSUMER, count };
    fixture.client.submit(NOW, grant(5), Waiter::None);
    fixture.receive(response(3, vec![deliver(1, false)]));
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    let (number, _) = fixture.last_command();
    fixture.client.submit(NOW, grant(7), Waiter::None);
    let resent =
        vec![QueueEvent::Attaching { number }, deliver(2, true), QueueEvent::Attached { number }];
    fixture.receive(next_leader_response(number, resent));
    fixture.outboxes.flush();
    fixture.mailbox.post_one(Event::Unblocked);
    let unused = fixture.mailbox.recv().await.into_iter().find_map(|event| match event {
        Event::GrantUnused { count, .. } => Some(count),
        _ => None,
    });
    assert_eq!(unused, Some(3), "two of five were used, and seven are in flight");
}

/// The delete may have been refused, in which case the queue must remain.
#[test]
fn delete_is_retried_after_lost_reply() {
    let mut fixture = Fixture::new();
    let conditions = DeleteConditions { empty: IfEmpty::Yes, ..DeleteConditions::default() };
    let mut deleted = fixture.request(QueueCommand::Delete(conditions));
    fixture.receive(response(2, Vec::new()));
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    fixture.receive(next_leader_response(
        3,
        vec![QueueEvent::Attaching { number: 3 }, QueueEvent::Attached { number: 3 }],
    ));
    assert!(deleted.try_recv().is_err());
    assert_eq!(fixture.last_command(), (4, format!("Delete({conditions:?})")));
    let reply = Reply::Deleted(DeleteResult::NotEmpty);
    fixture.receive(next_leader_response(4, vec![QueueEvent::Reply { number: 4, reply }]));
    assert!(matches!(deleted.try_recv(), Ok(Reply::Deleted(DeleteResult::NotEmpty))));
}

/// The previous leader may have refused some of them. The next leader reports that when they are
/// resent.
#[tokio::test]
async fn response_to_later_commands_does_not_confirm_publishes() {
    let mut fixture = Fixture::new();
    fixture.publish(1);
    fixture.publish(2);
    assert!(fixture.client.next_batch().is_some());
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    assert!(fixture.client.next_batch().is_some());
    // The previous leader's last proposal is applied.
    fixture.receive(QueueResponse { first: 3, ..next_leader_response(3, Vec::new()) });
    assert_eq!(fixture.confirmed().await, []);
    assert!(fixture.client.next_batch().is_some(), "everything is sent again");
    fixture.receive(next_leader_response(3, vec![QueueEvent::Refused { number: 2 }]));
    assert_eq!(fixture.confirmed().await, [(1, false), (2, true)]);
}

#[test]
fn consume_and_count_complete_after_lost_replies() {
    let mut fixture = Fixture::with_consumer(AckMode::Client);
    let spec = fixture.client.consumers[&CONSUMER].spec.clone();
    let mut consumed = fixture.request(QueueCommand::Consume(spec));
    let mut counted = fixture.request(QueueCommand::Count);
    fixture.receive(response(4, Vec::new()));
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    let (number, _) = fixture.last_command();
    fixture.receive(next_leader_response(
        number,
        vec![QueueEvent::Attaching { number }, QueueEvent::Attached { number }],
    ));
    assert!(matches!(consumed.try_recv(), Ok(Reply::Consumed(ConsumeResult::Subscribed))));
    assert!(counted.try_recv().is_err());
    let (number, command) = fixture.last_command();
    assert_eq!(command, "Count", "the count is retried");
    let reply = Reply::Counted(QueueCounts {
        ready: 3,
        consumers: 1,
        is_draining: false,
        is_forwarding: false,
    });
    fixture.receive(next_leader_response(number, vec![QueueEvent::Reply { number, reply }]));
    assert!(matches!(counted.try_recv(), Ok(Reply::Counted(QueueCounts { ready: 3, .. }))));
}

#[tokio::test]
async fn no_ack_deliveries_are_requeued_once_the_cancel_is_submitted() {
    let mut fixture = Fixture::with_consumer(AckMode::Node);
    let _cancelled = fixture.request(QueueCommand::Cancel { consumer: CONSUMER });
    fixture.receive(response(0, vec![deliver(1, false)]));
    assert_eq!(fixture.delivered().await, [0; 0]);
    assert!(fixture.last_command().1.contains("Return"));
}

#[tokio::test]
async fn deliveries_before_attach_are_skipped() {
    let mut fixture = Fixture::with_consumer(AckMode::Client);
    fixture.receive(response(0, vec![deliver(1, false), deliver(2, false)]));
    assert_eq!(fixture.delivered().await, [1, 2]);
    // The link to the leader reconnects while message 3 is in transit.
    fixture.set_leader(NOW, None);
    fixture.receive(response(0, vec![deliver(3, false)]));
    fixture.set_leader(NOW, Some(LEADER));
    fixture.receive(response(0, vec![deliver(4, false)]));
    assert_eq!(fixture.delivered().await, [0; 0], "3 would come after 4");
    let (number, _) = fixture.last_command();
    let resent = (1..=4).map(|seq| deliver(seq, true));
    fixture.receive(response(
        0,
        [QueueEvent::Attaching { number }].into_iter().chain(resent).collect(),
    ));
    fixture.receive(response(0, vec![QueueEvent::Attached { number }, deliver(5, false)]));
    assert_eq!(fixture.delivered().await, [3, 4, 5]);
}

#[tokio::test]
async fn untracked_deliveries_are_never_skipped() {
    let mut fixture = Fixture::with_consumer(AckMode::Untracked);
    fixture.set_leader(NOW, None);
    fixture.set_leader(NOW, Some(LEADER));
    fixture.receive(response(0, vec![deliver(4, false)]));
    assert_eq!(fixture.delivered().await, [4], "an untracked delivery is never resent");
}

/// Messages in transit survive a leader failure, and received ones are not resent.
#[tokio::test]
async fn node_acknowledges_no_ack_deliveries() {
    let mut fixture = Fixture::with_consumer(AckMode::Node);
    fixture.receive(response(2, vec![deliver(1, false), deliver(2, false), deliver(4, false)]));
    assert_eq!(fixture.delivered().await, [1, 2, 4]);
    let (_, settled) = fixture.last_command();
    let ranges = [(1, 2), (4, 4)];
    let ranges = ranges.map(|(first, last)| SeqRange {
        holder: Some(CONSUMER),
        first: Seq(first),
        last: Seq(last),
    });
    assert_eq!(settled, format!("Settle {{ ranges: {ranges:?}, outcome: AutoAck }}"));
    // Message 5 was in transit when the leader failed.
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    let (number, attach) = fixture.last_command();
    assert_eq!(attach, format!("Attach {{ consumers: [{CONSUMER:?}], received: [] }}"));
    fixture
        .receive(next_leader_response(0, vec![QueueEvent::Attaching { number }, deliver(5, true)]));
    assert_eq!(fixture.delivered().await, [5]);
}

#[tokio::test]
async fn abandoned_get_is_not_a_failed_delivery() {
    let (mut fixture, _) = Fixture::with_pending_get();
    let message = Message::from_parts("", "key", &[0, 0], b"body");
    let reply = Reply::GetOk { seq: Seq(7), redelivered: false, message, remaining: 0 };
    fixture.receive(response(2, vec![QueueEvent::Reply { number: 2, reply }]));
    let range = SeqRange { holder: None, first: Seq(7), last: Seq(7) };
    assert_eq!(
        fixture.last_command().1,
        format!("Settle {{ ranges: [{range:?}], outcome: Client(Return) }}")
    );
}

#[tokio::test]
async fn message_settled_during_attach_is_not_redelivered() {
    let mut fixture = Fixture::with_consumer(AckMode::Client);
    fixture.receive(response(0, (1..=4).map(|seq| deliver(seq, false)).collect()));
    assert_eq!(fixture.delivered().await, [1, 2, 3, 4]);
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    let (number, _) = fixture.last_command();
    fixture.settle(2..=2);
    // The session has acknowledged 3, but the queue client has not seen that yet.
    fixture.receive(next_leader_response(
        0,
        vec![QueueEvent::Attaching { number }, deliver(2, true), deliver(3, true)],
    ));
    fixture.settle(3..=4);
    fixture
        .receive(next_leader_response(0, vec![deliver(4, true), QueueEvent::Attached { number }]));
    // The attach was sent twice and is answered twice.
    fixture.receive(next_leader_response(
        0,
        vec![QueueEvent::Attaching { number }, deliver(1, true), deliver(2, true)],
    ));
    fixture.receive(next_leader_response(0, vec![QueueEvent::Attached { number }]));
    assert_eq!(fixture.delivered().await, [0; 0]);
}

#[tokio::test]
async fn undelivered_message_of_cancelled_consumer_is_requeued() {
    let mut fixture = Fixture::with_consumer(AckMode::Client);
    fixture.receive(response(0, vec![deliver(1, false)]));
    assert_eq!(fixture.delivered().await, [1]);
    let mut cancelled = fixture.request(QueueCommand::Cancel { consumer: CONSUMER });
    let (number, _) = fixture.last_command();
    let reply = QueueEvent::Reply { number, reply: Reply::Cancelled(false) };
    fixture.receive(response(number, vec![reply]));
    assert!(matches!(cancelled.try_recv(), Ok(Reply::Cancelled(false))));
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    let (number, attach) = fixture.last_command();
    let prefix = "Attach { consumers: [], received: [SeqRange";
    assert!(attach.starts_with(prefix), "the cancelled consumer still holds message 1: {attach}");
    fixture.receive(next_leader_response(
        number,
        vec![QueueEvent::Attaching { number }, deliver(1, true)],
    ));
    assert_eq!(fixture.client.resend_buffer.len(), 0, "the session holds message 1");
    fixture
        .receive(next_leader_response(0, vec![deliver(2, true), QueueEvent::Attached { number }]));
    let (_, command) = fixture.last_command();
    assert!(command.contains("first: Seq(2)") && command.contains("Client(Return)"), "{command}");
    fixture.settle(1..=1);
    assert!(fixture.client.consumers.is_empty(), "the consumer is removed");
}

#[test]
fn publish_timeout_does_not_expire_requests() {
    let mut fixture = Fixture::new();
    fixture.set_leader(NOW, None);
    let mut counted = fixture.request(QueueCommand::Count);
    let publish = PendingPublish { connection: None, bytes: 0, confirm: ConfirmTarget::None };
    fixture.client.submit(NOW, QueueCommand::Noop, Waiter::Publisher(publish));
    assert_eq!(fixture.client.expire_publishes(Timestamp(NOW.0 + 1)), 1);
    assert_eq!(
        fixture.client.expire_publishes(Timestamp(NOW.0 + 1)),
        0,
        "a publish expires only once"
    );
    fixture.set_leader(NOW, Some(LEADER));
    let counts = QueueCounts { ready: 3, consumers: 1, is_draining: false, is_forwarding: false };
    fixture
        .receive(response(3, vec![QueueEvent::Reply { number: 2, reply: Reply::Counted(counts) }]));
    assert!(matches!(counted.try_recv(), Ok(Reply::Counted(QueueCounts { ready: 3, .. }))));
}

#[tokio::test]
async fn a_nack_names_its_reason_and_its_queue() {
    let mut fixture = Fixture::new();
    fixture.publish(1);
    fixture.publish(2);
    assert!(fixture.client.next_batch().is_some());
    // Command 1 is `Hello`.
    fixture.receive(response(2, vec![QueueEvent::Refused { number: 2 }]));
    assert_eq!(fixture.client.expire_publishes(NOW + Millis(1)), 1);
    fixture.publish(MANDATORY);
    let Fixture { client, mut outboxes, mailbox, .. } = fixture;
    client.close(&mut outboxes);
    let events = mailbox.recv().await;
    let causes: Vec<_> = events.iter().filter_map(|event| event.confirm()?.1.cloned()).collect();
    let reasons = [QueueFull, QueueUnavailable, QueueDeleted];
    assert_eq!(causes, reasons.map(|reason| reason.of_queue(&"q".into())));
}

/// Every publish is answered once, whether it was enqueued, refused, in flight or unsent. Requests
/// get "no queue".
#[tokio::test]
async fn queue_deletion_completes_all_pending_commands() {
    let mut fixture = Fixture::new();
    for number in 1..=3 {
        fixture.publish(number);
    }
    // Command 1 is `Hello`.
    assert!(fixture.client.next_batch().is_some());
    fixture.receive(response(3, vec![QueueEvent::Refused { number: 3 }]));
    assert_eq!(fixture.confirmed().await, [(2, false), (1, true)]);
    fixture.publish(4);
    assert!(fixture.client.next_batch().is_some());
    fixture.publish(5);
    let mut get_result = fixture.request(get());
    let Fixture { client, mut outboxes, connection, mailbox } = fixture;
    client.close(&mut outboxes);
    let mut fixture = Fixture { client: new_client(), outboxes, connection, mailbox };
    assert_eq!(fixture.confirmed().await, [(3, true), (4, true), (5, true)]);
    assert!(matches!(get_result.try_recv(), Ok(Reply::NoQueue)));
}

/// A request that has timed out must not take effect minutes later.
#[test]
fn abandoned_requests_are_not_sent_to_next_leader() {
    let mut fixture = Fixture::new();
    // The leader fails before it replies.
    let abandoned = fixture.request(get());
    assert!(fixture.client.next_batch().is_some());
    fixture.set_leader(NOW, None);
    let purge = fixture.request(QueueCommand::Purge);
    let _waiting = fixture.request(get());
    fixture.publish(1);
    drop((abandoned, purge));
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    let commands: Vec<String> = fixture
        .client
        .resend_buffer
        .pending()
        .map(|pending| format!("{:?}", pending.command))
        .collect();
    let has_prefixes = |expected: &[&str]| {
        commands.len() == expected.len()
            && commands
                .iter()
                .zip(expected)
                .all(|(command, expected)| command.starts_with(expected))
    };
    assert!(has_prefixes(&["Hello", "Noop", "Noop", "Get", "Publish", "Attach"]), "{commands:?}");
}

#[tokio::test]
async fn publish_to_deleted_queue_is_confirmed_after_metadata_removal() {
    for (number, in_time, accepted) in
        [(1, true, true), (1, false, false), (MANDATORY, true, false)]
    {
        let mut fixture = Fixture::new();
        fixture.publish(number);
        assert!(fixture.client.next_batch().is_some());
        let reply = Reply::Stopped;
        fixture.receive(response(2, vec![QueueEvent::Reply { number: 2, reply }]));
        assert_eq!(fixture.confirmed().await, []);
        assert_eq!(fixture.client.oldest_publish(), Some(NOW));
        if !in_time {
            fixture.client.expire_publishes(Timestamp(NOW.0 + 1));
        }
        std::mem::replace(&mut fixture.client, new_client()).close(&mut fixture.outboxes);
        assert_eq!(fixture.confirmed().await, [(number, accepted)]);
    }
}

#[test]
fn cancelled_consumer_keeps_messages_across_leader_changes() {
    let mut fixture = Fixture::with_consumer(AckMode::Client);
    fixture.receive(response(
        0,
        vec![
            deliver(1, false),
            QueueEvent::Cancelled { consumer: CONSUMER, reason: CancelReason::Disconnected },
        ],
    ));
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    let (number, _) = fixture.last_command();
    fixture
        .receive(next_leader_response(0, vec![QueueEvent::Attaching { number }, deliver(1, true)]));
    assert_eq!(fixture.last_command().0, number, "the message was requeued");
}

#[test]
fn an_applied_purge_is_repeated_only_for_another_active_node() {
    for (next, is_repeated) in [(LEADER, false), (NEXT_LEADER, true)] {
        let mut fixture = Fixture::new().paired();
        let mut reply = fixture.request(QueueCommand::Purge);
        while fixture.client.next_batch().is_some() {}
        fixture.receive(response(fixture.last_command().0, Vec::new()));
        fixture.set_leader(NOW, None);
        fixture.set_leader(NOW, Some(next));
        assert!(reply.try_recv().is_err(), "the purge has failed");
        assert_eq!(fixture.last_command().1.starts_with("Purge"), is_repeated);
    }
}

#[test]
fn cancellation_during_a_pair_failover_ends_the_consumer() {
    let pool = Pool::new(1 << 20);
    let credit = BaseCredit::reserve(&pool, &Pool::new(1 << 20), 1024, false);
    let mut fixture = Fixture::with_consumer_and_credit(AckMode::Client, credit).paired();
    fixture.receive(response(0, vec![deliver(1, false)]));
    let mut reply = fixture.request(QueueCommand::Cancel { consumer: CONSUMER });

    fixture.set_leader(NOW, Some(NEXT_LEADER));
    assert!(matches!(reply.try_recv(), Ok(Reply::NoQueue)));
    assert!(fixture.last_command().1.starts_with("Attach"), "the consumer was subscribed again");
    fixture.settle(1..=1);
    assert_eq!(pool.used(), 0);
}

#[test]
fn resubscription_ends_the_consumer_only_if_it_is_refused() {
    let mut fixture = Fixture::with_consumer(AckMode::Client).paired();
    for leader in [NEXT_LEADER, LEADER] {
        fixture.set_leader(NOW, Some(leader));
    }
    assert!(fixture.client.is_active(CONSUMER), "a second failover is not a refusal");
    let (number, _) = fixture.last_command();
    let reply = Reply::Consumed(ConsumeResult::ExclusiveUse);
    fixture.receive(response(number, vec![QueueEvent::Reply { number, reply }]));
    assert!(fixture.client.consumers.is_empty());
}

#[test]
fn publishes_beyond_the_send_window_wait_for_a_response() {
    let mut fixture = Fixture::new();
    fixture.client.set_send_window(1);
    (1..=2).for_each(|number| fixture.publish(number));
    assert!(fixture.client.next_batch().is_some());
    assert!(fixture.client.next_batch().is_none());
    assert_eq!(fixture.client.first_never_sent, 3, "the hello and one publish");
    fixture.receive(response(2, Vec::new()));
    assert_eq!(fixture.client.in_flight_bytes(), 0);
    assert!(fixture.client.next_batch().is_some());
}

#[tokio::test]
async fn other_commands_overtake_held_publishes() {
    let mut fixture = Fixture::new();
    (1..=2).for_each(|number| fixture.publish(number));
    fixture.client.submit(NOW, QueueCommand::Purge, Waiter::None);
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    fixture.client.set_send_window(0);
    assert!(fixture.client.next_batch().is_some());
    assert_eq!(fixture.client.first_never_sent, 4, "the hello, the purge and the attach");
    fixture.receive(next_leader_response(3, vec![QueueEvent::Attached { number: 3 }]));
    assert!(fixture.client.attaching.is_none() && fixture.client.next_batch().is_none());
    assert_eq!(fixture.confirmed().await, []);
    fixture.client.set_send_window(1000);
    assert!(fixture.client.next_batch().is_some());
    fixture.receive(next_leader_response(5, Vec::new()));
    assert_eq!(fixture.confirmed().await.last(), Some(&(2, true)));
}

#[test]
fn requests_that_depend_on_consumers_wait_for_resubscriptions() {
    let mut fixture = Fixture::with_consumer(AckMode::Client).paired();
    fixture.set_leader(NOW, Some(NEXT_LEADER));
    let _deleted = fixture.request(QueueCommand::Delete(DeleteConditions::UNUSED));
    assert!(fixture.last_command().1.starts_with("Consume"));
    assert_eq!(fixture.client.deadline(), Some(NOW + RESUBSCRIPTION_TIME));
    fixture.client.tick(NOW + RESUBSCRIPTION_TIME);
    assert!(fixture.last_command().1.starts_with("Delete"));
}

#[test]
fn abandoned_deletion_is_not_held_with_the_publishes() {
    let mut fixture = Fixture::new();
    fixture.publish(1);
    let conditions = DeleteConditions { empty: IfEmpty::Yes, ..DeleteConditions::default() };
    drop(fixture.request(QueueCommand::Delete(conditions)));
    fixture.client.set_send_window(0);
    let mut pending = fixture.client.resend_buffer.pending();
    assert!(!pending.any(|pending| matches!(pending.command, QueueCommand::Delete(_))));
}

/// Registers a count as a query. Returns its reply and its number.
fn query_count(client: &mut QueueClient) -> (oneshot::Receiver<Reply>, u64) {
    let (reply_to, reply) = ReplyTo::channel();
    assert_eq!(client.query_target(&QueueCommand::Count), Some(LEADER));
    let request = client.query(NOW, QueueCommand::Count, Waiter::Reply(reply_to));
    let request = command::CommandRequest::decode(request).unwrap();
    (reply, command::read_query(&request.batches).unwrap().1)
}

#[test]
fn query_takes_no_number_and_does_not_overtake_a_change() {
    let mut client = new_client();
    let (mut reply, number) = query_count(&mut client);
    let event = QueueEvent::Reply { number, reply: Reply::Stopped };
    client.on_response(NOW, &mut Outboxes::default(), response(0, vec![event]));
    assert!(matches!(reply.try_recv(), Ok(Reply::Stopped)));
    assert!(client.is_unused() && client.deadline().is_none());
    client.submit(NOW, QueueCommand::Touch, Waiter::None);
    assert_eq!(client.query_target(&QueueCommand::Count), None);
}

#[test]
fn get_is_no_query_while_the_last_one_has_left_messages() {
    let mut fixture = Fixture::new();
    for (number, remaining) in [(2, 1), (3, 0)] {
        let _caller = fixture.request(get());
        let message = Message::from_parts("", "key", &[0, 0], b"body");
        let reply = Reply::GetOk { seq: Seq(number), redelivered: false, message, remaining };
        fixture.receive(response(number, vec![QueueEvent::Reply { number, reply }]));
        assert_eq!(fixture.client.query_target(&get()).is_some(), remaining == 0);
        assert_eq!(fixture.client.query_target(&QueueCommand::Count), Some(LEADER));
    }
}

#[test]
fn unanswered_query_becomes_a_numbered_command() {
    fn answer(client: &mut QueueClient, number: u64, reply: Reply) {
        let events = vec![QueueEvent::Reply { number, reply }];
        client.on_response(NOW, &mut Outboxes::default(), response(0, events));
    }
    let causes: [fn(&mut QueueClient, u64); 4] = [
        |client, number| answer(client, number, Reply::Lost),
        |client, _| client.switch_leader(NOW, Some(NEXT_LEADER)),
        |client, _| client.tick(NOW + RESEND_TIMEOUT),
        |client, _| client.submit(NOW, QueueCommand::Purge, Waiter::None),
    ];
    for cause in causes {
        let mut client = new_client();
        let (mut reply, number) = query_count(&mut client);
        cause(&mut client, number);
        let pending: Vec<_> = client.resend_buffer.pending().map(|it| &it.command).collect();
        assert!(matches!(pending[..], [QueueCommand::Hello, QueueCommand::Count, ..]));
        answer(&mut client, number, Reply::Stopped);
        assert!(reply.try_recv().is_err(), "a late answer is ignored");
    }
}

#[test]
fn polls_slow_down_behind_many_commands_that_are_not_durable() {
    let mut fixture = Fixture::new();
    fixture.publish(1);
    let mut poll = |number: u64, reply: Reply| {
        let result = fixture.request(get());
        fixture.receive(response(0, vec![QueueEvent::Reply { number, reply }]));
        result
    };
    let last = MAX_UNACKNOWLEDGED as u64;
    for number in 3..=last {
        assert!(poll(number, Reply::Empty).try_recv().is_ok());
    }
    let mut slow = poll(last + 1, Reply::Empty);
    assert!(slow.try_recv().is_err());
    let message = Message::from_parts("", "key", &[0, 0], b"body");
    let reply = Reply::GetOk { seq: Seq(1), redelivered: false, message, remaining: 0 };
    assert!(poll(last + 2, reply).try_recv().is_ok(), "a message is not delayed");
    assert_eq!(fixture.client.deadline(), Some(NOW + SLOW_POLL_DELAY));
    fixture.client.tick(NOW + SLOW_POLL_DELAY);
    assert!(matches!(slow.try_recv(), Ok(Reply::Empty)));
}

#[test]
fn commands_behind_a_stalled_disk_are_bounded_unless_it_is_full() {
    let mut fixture = Fixture::new();
    let send = |fixture: &mut Fixture, is_disk_full| {
        fixture.client.begin_flush(&mut fixture.outboxes, is_disk_full);
        while fixture.client.next_batch().is_some() {}
        fixture.client.resend_buffer.unsent().count()
    };
    while fixture.client.resend_buffer.len() < window::MAX_IN_FLIGHT_COMMANDS + 10 {
        fixture.client.requeue(NOW, None, Seq(1));
    }
    assert_eq!(send(&mut fixture, false), 10);
    fixture.client.on_response(NOW, &mut fixture.outboxes, response(4, Vec::new()));
    assert_eq!(send(&mut fixture, false), 6);
    assert_eq!(send(&mut fixture, true), 0);
}
