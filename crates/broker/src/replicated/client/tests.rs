//! What a client makes of what leaders tell it, and of leaders that are lost.

use std::sync::Arc;

use amqp::mailbox::Mailbox;
use model::message::Message;
use tokio::sync::oneshot;

use super::*;
use crate::origin::InFlight;
use crate::outlet::Outlet;
use crate::replicated::order::Published;
use crate::shard::command::{Counts, OnlyIf};

const ME: Sender = Sender { node: NodeId(1), boot: 1 };
const LEADER: Leader = Leader { node: NodeId(2), term: 3 };
const NEXT: Leader = Leader { node: NodeId(3), term: 4 };
const NOW: Timestamp = Timestamp(7);
const CONSUMER: ConsumerId = ConsumerId(5);

fn notice(upto: u64, items: Vec<Item>) -> Notice {
    let queue = QueueId(9);
    Notice { queue, term: LEADER.term, boot: 1, first: 1, upto, expected: 0, items }
}

fn next(upto: u64, items: Vec<Item>) -> Notice {
    Notice { term: NEXT.term, ..notice(upto, items) }
}

/// A client with a connection, which hears of what the client posts to it.
struct Rig {
    client: Client,
    outboxes: Outboxes,
    origin: Arc<Origin>,
    mailbox: Mailbox,
}

impl Rig {
    fn new() -> Self {
        let mailbox = Mailbox::new();
        let origin = Arc::new(Origin {
            id: ConnectionId(1),
            outlet: Outlet::new(mailbox.clone()),
            totals: Arc::default(),
            in_flight: InFlight::default(),
        });
        let mut client = Client::new(QueueId(9), ME);
        client.follow(NOW, Some(LEADER));
        Self { client, outboxes: Outboxes::default(), origin, mailbox }
    }

    /// One whose `basic.get`, the second of its orders, is on its way.
    fn getting() -> (Self, oneshot::Receiver<Got>) {
        let mut rig = Self::new();
        let (to, got) = oneshot::channel();
        let get = Order::get(ConnectionId(1), Acks::Node, u64::MAX);
        rig.client.order(
            NOW,
            get,
            Asker::Get { connection: ConnectionId(1), acks: Acks::Node, max_bytes: u64::MAX, to },
        );
        assert!(rig.client.batch().is_some());
        (rig, got)
    }

    /// One with a consumer.
    fn consuming(acks: Acks) -> Self {
        let mut rig = Self::new();
        rig.client.seat(
            &mut rig.outboxes,
            CONSUMER,
            &rig.origin,
            1,
            acks,
            StandingCredit::default(),
        );
        rig.client.order(NOW, Order::Count, Asker::Nobody);
        rig
    }

    fn tell(&mut self, notice: Notice) {
        self.client.notice(NOW, &mut self.outboxes, notice);
    }

    fn settle(&mut self, seqs: std::ops::RangeInclusive<u64>) {
        let runs =
            vec![Run { holder: Some(CONSUMER), first: Seq(*seqs.start()), last: Seq(*seqs.end()) }];
        let outcome = Settlement::Client(Outcome::Accept);
        self.client.order(NOW, Order::Settle { runs, outcome }, Asker::Nobody);
    }

    /// The names of messages that the session has got since it was last asked.
    async fn delivered(&mut self) -> Vec<u64> {
        self.outboxes.flush();
        self.mailbox.post_one(Event::Unblocked);
        let events = self.mailbox.next().await;
        let seq = |event: &Event| match event {
            Event::Deliver(delivery) => Some(delivery.seq.0),
            _ => None,
        };
        events.iter().filter_map(seq).collect()
    }

    /// A publish that is to be confirmed under this number.
    fn publish(&mut self, number: u64) {
        let message = Message::from_parts("", "key", &[0, 0], b"body");
        let order =
            Order::Publish(Published { persistent: true, priority: None, ttl: None, message });
        let done = Done::Confirm { channel: 1, number };
        let origin = Some(Arc::clone(&self.origin));
        self.client.order(NOW, order, Asker::Publisher { origin, bytes: 0, done });
    }

    /// The publishes that were answered since this was last asked, in order, and how.
    async fn confirmed(&mut self) -> Vec<(u64, bool)> {
        self.mailbox.post_one(Event::Unblocked);
        let events = self.mailbox.next().await;
        let answer = |event: &Event| match event {
            Event::Confirmed { number, accepted, .. } => Some((*number, *accepted)),
            _ => None,
        };
        events.iter().filter_map(answer).collect()
    }

    /// The last order, and its number.
    fn last(&self) -> (u64, String) {
        let last = self.client.courier.waiting().last().expect("something waits");
        (self.client.courier.next() - 1, format!("{:?}", last.order))
    }
}

fn deliver(seq: u64, again: bool) -> Item {
    let message = Message::from_parts("", "key", &[0, 0], b"body");
    Item::Deliver { consumer: CONSUMER, seq: Seq(seq), redelivered: false, again, message }
}

#[test]
fn an_answer_may_overtake_the_word_that_its_order_was_performed() {
    let (mut rig, mut got) = Rig::getting();
    rig.tell(notice(0, vec![Item::Reply { number: 2, reply: Reply::Empty }]));
    assert!(matches!(got.try_recv(), Ok(Got::Empty)), "who answers has performed it");
    rig.tell(notice(2, Vec::new()));
    assert_eq!(rig.client.courier.len(), 0);
}

/// The word that orders are performed waits for the disk if a publish is among them: those who read do
/// not, and nothing of theirs is done twice when somebody else leads.
#[tokio::test]
async fn who_reads_does_not_wait_for_a_publish_that_has_no_room() {
    let mut rig = Rig::new();
    rig.publish(1);
    let (to, mut got) = oneshot::channel();
    let get = Order::get(ConnectionId(1), Acks::Node, u64::MAX);
    rig.client.order(
        NOW,
        get,
        Asker::Get { connection: ConnectionId(1), acks: Acks::Node, max_bytes: u64::MAX, to },
    );
    let (to, mut purged) = oneshot::channel();
    rig.client.order(NOW, Order::Purge, Asker::Purge(to));
    assert!(rig.client.batch().is_some());
    // Hello and the publish are before them.
    rig.tell(notice(0, vec![Item::Reply { number: 4, reply: Reply::Purged(3) }]));
    rig.tell(notice(0, vec![Item::Reply { number: 3, reply: Reply::Empty }]));
    assert!(matches!(got.try_recv(), Ok(Got::Empty)));
    assert!(matches!(purged.try_recv(), Ok(Some(3))));
    // Nobody can answer a publish like that.
    rig.tell(notice(0, vec![Item::Reply { number: 2, reply: Reply::Empty }]));
    assert_eq!(rig.confirmed().await, []);
    rig.client.follow(NOW, Some(NEXT));
    let orders = rig.client.courier.waiting().map(|pending| format!("{:?}", pending.order));
    let orders: Vec<_> = orders.collect();
    assert_eq!(orders[2..], ["Nothing", "Nothing", "Attach { consumers: [], reached: [] }"]);
    rig.tell(next(5, Vec::new()));
    assert_eq!(rig.confirmed().await, [(1, true)]);
}

/// While whoever keeps the queue has no room publishes wait for it, and then as long as usual.
#[tokio::test]
async fn publishes_that_wait_for_room_are_not_refused() {
    let mut rig = Rig::new();
    rig.publish(1);
    let full_until = Timestamp(NOW.0 + 100_000);
    rig.client.excuse(full_until);
    assert_eq!(rig.client.oldest_publish(), Some(full_until));
    assert_eq!(rig.client.refuse_older(full_until), 0);
    assert_eq!(rig.client.refuse_older(Timestamp(full_until.0 + 1)), 1);
    assert_eq!(rig.confirmed().await, [(1, false)]);
}

/// Who has won an election is heard of before it is ready, and drops what comes until it is.
#[test]
fn what_was_sent_to_a_leader_on_hearsay_is_sent_again_when_it_says_itself_that_it_leads() {
    let at = |ms: u64| Timestamp(NOW.0 + ms);
    let (mut rig, _got) = Rig::getting();
    rig.client.follow(at(0), None);
    rig.client.hint(at(20_000), Some(NEXT));
    rig.client.hint(at(20_900), Some(NEXT));
    // It waited for long, but that somebody leads is news: it will say so itself.
    rig.client.tick(at(20_999));
    assert_eq!(rig.client.leader(), None);
    rig.client.tick(at(21_000));
    assert_eq!(rig.client.leader(), Some(NEXT));
    let sent = rig.client.batch().expect("it is tried");
    assert_eq!(sent.0, NEXT);
    assert_eq!(rig.client.batch(), None);
    rig.client.follow(at(21_300), Some(NEXT));
    assert_eq!(rig.client.batch(), Some(sent), "now it is heard");
    rig.client.follow(at(21_400), Some(NEXT));
    assert_eq!(rig.client.batch(), None, "once is enough");
    // One that has answered was ready.
    rig.client.follow(at(21_500), None);
    rig.client.tick(at(21_500 + TAKE_HINT));
    assert!(rig.client.batch().is_some());
    rig.tell(next(1, Vec::new()));
    rig.client.follow(at(22_600), Some(NEXT));
    assert_eq!(rig.client.batch(), None);
}

/// It would take a message that nobody gets.
#[test]
fn a_get_that_nobody_waits_for_is_not_asked_for_again() {
    let (mut rig, got) = Rig::getting();
    rig.tell(notice(2, Vec::new()));
    drop(got);
    rig.client.follow(NOW, Some(NEXT));
    rig.tell(next(3, vec![Item::Attaching { number: 3 }, Item::Attached { number: 3 }]));
    assert_eq!(rig.client.courier.len(), 0);
}

/// The queue may be full of others.
#[test]
fn a_get_whose_message_went_with_its_leader_is_asked_for_again() {
    let (mut rig, mut got) = Rig::getting();
    rig.tell(notice(2, Vec::new()));
    rig.client.follow(NOW, Some(NEXT));
    rig.tell(next(3, vec![Item::Attaching { number: 3 }, Item::Attached { number: 3 }]));
    assert!(got.try_recv().is_err());
    assert!(rig.last().1.starts_with("Get"));
    rig.tell(next(4, vec![Item::Reply { number: 4, reply: Reply::Lost }]));
    assert!(got.try_recv().is_err());
    assert_eq!(rig.last().0, 5);
    rig.tell(next(5, vec![Item::Reply { number: 5, reply: Reply::Empty }]));
    assert!(matches!(got.try_recv(), Ok(Got::Empty)));
}

/// Its session would wait for what it has granted for ever, and grant nothing more.
#[tokio::test]
async fn what_a_consumer_was_granted_comes_back_if_nobody_says_what_became_of_it() {
    let mut rig = Rig::consuming(Acks::Client);
    let grant = |count| Order::Grant { consumer: CONSUMER, count };
    rig.client.order(NOW, grant(5), Asker::Nobody);
    rig.tell(notice(3, vec![deliver(1, false)]));
    rig.client.follow(NOW, Some(NEXT));
    let (number, _) = rig.last();
    rig.client.order(NOW, grant(7), Asker::Nobody);
    let again = vec![Item::Attaching { number }, deliver(2, true), Item::Attached { number }];
    rig.tell(next(number, again));
    rig.outboxes.flush();
    rig.mailbox.post_one(Event::Unblocked);
    let unused = rig.mailbox.next().await.into_iter().find_map(|event| match event {
        Event::GrantUnused { count, .. } => Some(count),
        _ => None,
    });
    assert_eq!(unused, Some(3), "two of five were used, and seven are on their way");
}

/// It may have been refused, and then the queue must stay.
#[test]
fn a_deletion_whose_answer_is_lost_is_asked_for_again() {
    let mut rig = Rig::new();
    let (to, mut deleted) = oneshot::channel();
    let only = OnlyIf { empty: true, ..OnlyIf::default() };
    rig.client.order(NOW, Order::Delete(only), Asker::Delete(only, to));
    rig.tell(notice(2, Vec::new()));
    rig.client.follow(NOW, Some(NEXT));
    rig.tell(next(3, vec![Item::Attaching { number: 3 }, Item::Attached { number: 3 }]));
    assert!(deleted.try_recv().is_err());
    assert_eq!(rig.last(), (4, format!("Delete({only:?})")));
    let reply = Reply::Deleted(Deleted::NotEmpty);
    rig.tell(next(4, vec![Item::Reply { number: 4, reply }]));
    assert_eq!(deleted.try_recv(), Ok(Deleted::NotEmpty));
}

/// Some of them may have been refused by the leader that is lost, which the next one says when they
/// come again.
#[tokio::test]
async fn publishes_are_not_confirmed_by_the_answer_to_later_ones() {
    let mut rig = Rig::new();
    rig.publish(1);
    rig.publish(2);
    assert!(rig.client.batch().is_some());
    rig.client.follow(NOW, Some(NEXT));
    assert!(rig.client.batch().is_some());
    // What the former leader had proposed last is performed by now.
    rig.tell(Notice { first: 3, ..next(3, Vec::new()) });
    assert_eq!(rig.confirmed().await, []);
    assert!(rig.client.batch().is_some(), "everything is sent again");
    rig.tell(next(3, vec![Item::Refused { number: 2 }]));
    assert_eq!(rig.confirmed().await, [(1, false), (2, true)]);
}

#[test]
fn a_subscription_and_a_count_whose_answers_are_lost_are_answered() {
    let mut rig = Rig::consuming(Acks::Client);
    let (to, mut consumed) = oneshot::channel();
    rig.client.order(NOW, Order::Nothing, Asker::Consume(CONSUMER, to));
    let (to, mut counted) = oneshot::channel();
    rig.client.order(NOW, Order::Count, Asker::Count(to));
    rig.tell(notice(4, Vec::new()));
    rig.client.follow(NOW, Some(NEXT));
    let (number, _) = rig.last();
    rig.tell(next(number, vec![Item::Attaching { number }, Item::Attached { number }]));
    assert!(matches!(consumed.try_recv(), Ok(Consumed::Done)));
    assert!(counted.try_recv().is_err());
    let (number, order) = rig.last();
    assert_eq!(order, "Count", "it is asked once more");
    let reply = Reply::Counted(Counts { ready: 3, consumers: 1 });
    rig.tell(next(number, vec![Item::Reply { number, reply }]));
    assert_eq!(counted.try_recv().ok().flatten().map(|counts| counts.ready), Some(3));
}

#[tokio::test]
async fn what_comes_before_the_leader_has_begun_to_repeat_leaves_gaps_and_is_passed_over() {
    let mut rig = Rig::consuming(Acks::Client);
    rig.tell(notice(0, vec![deliver(1, false), deliver(2, false)]));
    assert_eq!(rig.delivered().await, [1, 2]);
    // The connection to the leader breaks and is made anew; 3 was under way.
    rig.client.follow(NOW, None);
    rig.tell(notice(0, vec![deliver(3, false)]));
    rig.client.follow(NOW, Some(LEADER));
    rig.tell(notice(0, vec![deliver(4, false)]));
    assert_eq!(rig.delivered().await, [0; 0], "3 would come after 4");
    let (number, _) = rig.last();
    let again = (1..=4).map(|seq| deliver(seq, true));
    rig.tell(notice(0, [Item::Attaching { number }].into_iter().chain(again).collect()));
    rig.tell(notice(0, vec![Item::Attached { number }, deliver(5, false)]));
    assert_eq!(rig.delivered().await, [3, 4, 5]);
}

#[tokio::test]
async fn a_consumer_for_whom_nobody_settles_gets_what_comes() {
    let mut rig = Rig::consuming(Acks::Nobody);
    rig.client.follow(NOW, None);
    rig.client.follow(NOW, Some(LEADER));
    rig.tell(notice(0, vec![deliver(4, false)]));
    assert_eq!(rig.delivered().await, [4], "nobody would repeat it");
}

/// It is not lost with a leader, and what has come is not repeated by the next one.
#[tokio::test]
async fn what_comes_for_those_who_do_not_settle_is_settled_for_them() {
    let mut rig = Rig::consuming(Acks::Node);
    rig.tell(notice(2, vec![deliver(1, false), deliver(2, false), deliver(4, false)]));
    assert_eq!(rig.delivered().await, [1, 2, 4]);
    let (_, settled) = rig.last();
    let runs = [(1, 2), (4, 4)];
    let runs = runs.map(|(first, last)| Run {
        holder: Some(CONSUMER),
        first: Seq(first),
        last: Seq(last),
    });
    assert_eq!(settled, format!("Settle {{ runs: {runs:?}, outcome: AutoAck }}"));
    // 5 was on its way when its leader went.
    rig.client.follow(NOW, Some(NEXT));
    let (number, attach) = rig.last();
    assert_eq!(attach, format!("Attach {{ consumers: [{CONSUMER:?}], reached: [] }}"));
    rig.tell(next(0, vec![Item::Attaching { number }, deliver(5, true)]));
    assert_eq!(rig.delivered().await, [5]);

    let (mut rig, mut got) = Rig::getting();
    let message = Message::from_parts("", "key", &[0, 0], b"body");
    let reply = Reply::Got { seq: Seq(7), redelivered: false, message, remaining: 0 };
    rig.tell(notice(2, vec![Item::Reply { number: 2, reply }]));
    assert!(matches!(got.try_recv(), Ok(Got::Message { seq: Seq(7), .. })));
    let run = Run { holder: None, first: Seq(7), last: Seq(7) };
    assert_eq!(rig.last().1, format!("Settle {{ runs: [{run:?}], outcome: AutoAck }}"));
}

#[tokio::test]
async fn what_is_settled_while_a_leader_repeats_it_is_not_delivered_again() {
    let mut rig = Rig::consuming(Acks::Client);
    rig.tell(notice(0, (1..=4).map(|seq| deliver(seq, false)).collect()));
    assert_eq!(rig.delivered().await, [1, 2, 3, 4]);
    rig.client.follow(NOW, Some(NEXT));
    let (number, _) = rig.last();
    rig.settle(2..=2);
    // The acknowledgement of 3 has left its session and has not reached the client.
    rig.tell(next(0, vec![Item::Attaching { number }, deliver(2, true), deliver(3, true)]));
    rig.settle(3..=4);
    rig.tell(next(0, vec![deliver(4, true), Item::Attached { number }]));
    // It was asked twice, and answers twice.
    rig.tell(next(0, vec![Item::Attaching { number }, deliver(1, true), deliver(2, true)]));
    rig.tell(next(0, vec![Item::Attached { number }]));
    assert_eq!(rig.delivered().await, [0; 0]);
}

#[tokio::test]
async fn what_a_cancelled_consumer_never_got_is_given_back() {
    let mut rig = Rig::consuming(Acks::Client);
    rig.tell(notice(0, vec![deliver(1, false)]));
    assert_eq!(rig.delivered().await, [1]);
    let (to, mut cancelled) = oneshot::channel();
    let cancel = Order::Cancel { consumer: CONSUMER };
    rig.client.order(NOW, cancel, Asker::Cancel(CONSUMER, to));
    let (number, _) = rig.last();
    let reply = Item::Reply { number, reply: Reply::Cancelled(false) };
    rig.tell(notice(number, vec![reply]));
    assert!(matches!(cancelled.try_recv(), Ok(false)));
    rig.client.follow(NOW, Some(NEXT));
    let (number, attach) = rig.last();
    let begin = "Attach { consumers: [], reached: [Run";
    assert!(attach.starts_with(begin), "it is no consumer any more, and has 1: {attach}");
    rig.tell(next(number, vec![Item::Attaching { number }, deliver(1, true)]));
    assert_eq!(rig.client.courier.len(), 0, "its session holds 1");
    rig.tell(next(0, vec![deliver(2, true), Item::Attached { number }]));
    let (_, order) = rig.last();
    assert!(order.contains("first: Seq(2)") && order.contains("Client(Return)"), "{order}");
    rig.settle(1..=1);
    assert!(rig.client.seats.is_empty(), "nothing is left of it");
}

#[test]
fn questions_wait_longer_than_publishes() {
    let mut rig = Rig::new();
    rig.client.follow(NOW, None);
    let (to, mut counted) = oneshot::channel();
    rig.client.order(NOW, Order::Count, Asker::Count(to));
    let publisher = Asker::Publisher { origin: None, bytes: 0, done: Done::Nothing };
    rig.client.order(NOW, Order::Nothing, publisher);
    assert_eq!(rig.client.refuse_older(Timestamp(NOW.0 + 1)), 1);
    assert_eq!(rig.client.refuse_older(Timestamp(NOW.0 + 1)), 0, "it is refused once");
    rig.client.follow(NOW, Some(LEADER));
    let counts = Counts { ready: 3, consumers: 1 };
    rig.tell(notice(3, vec![Item::Reply { number: 2, reply: Reply::Counted(counts) }]));
    assert_eq!(counted.try_recv().ok().flatten().map(|counts| counts.ready), Some(3));
}

/// Every publish is answered once, whether its queue had taken it, refused it, not performed it or not
/// even been sent it when it was deleted; and questions find no queue.
#[tokio::test]
async fn a_queue_that_is_deleted_under_a_publisher_answers_all() {
    let mut rig = Rig::new();
    for number in 1..=3 {
        rig.publish(number);
    }
    // The first order of a client says who it is.
    assert!(rig.client.batch().is_some());
    rig.tell(notice(3, vec![Item::Refused { number: 3 }]));
    assert_eq!(rig.confirmed().await, [(2, false), (1, true)]);
    rig.publish(4);
    assert!(rig.client.batch().is_some());
    rig.publish(5);
    let (to, mut got) = oneshot::channel();
    let get = Order::get(ConnectionId(1), Acks::Node, u64::MAX);
    rig.client.order(
        NOW,
        get,
        Asker::Get { connection: ConnectionId(1), acks: Acks::Node, max_bytes: u64::MAX, to },
    );
    let Rig { client, mut outboxes, origin, mailbox } = rig;
    assert_eq!(client.end(&mut outboxes), 3);
    let mut rig = Rig { client: Client::new(QueueId(9), ME), outboxes, origin, mailbox };
    assert_eq!(rig.confirmed().await, [(3, true), (4, true), (5, true)]);
    assert!(matches!(got.try_recv(), Ok(Got::NoQueue)));
}

/// Without a leader in time whoever asks is told so, and goes: nobody does it minutes later.
#[test]
fn what_nobody_waits_for_any_more_is_not_done_by_a_later_leader() {
    let mut rig = Rig::new();
    let get = || Order::get(ConnectionId(1), Acks::Node, u64::MAX);
    // The leader is lost before it answers.
    let (to, forsaken) = oneshot::channel();
    rig.client.order(
        NOW,
        get(),
        Asker::Get { connection: ConnectionId(1), acks: Acks::Node, max_bytes: u64::MAX, to },
    );
    assert!(rig.client.batch().is_some());
    rig.client.follow(NOW, None);
    let (to, purge) = oneshot::channel();
    rig.client.order(NOW, Order::Purge, Asker::Purge(to));
    let (to, _patient) = oneshot::channel();
    rig.client.order(
        NOW,
        get(),
        Asker::Get { connection: ConnectionId(1), acks: Acks::Node, max_bytes: u64::MAX, to },
    );
    rig.publish(1);
    drop((forsaken, purge));
    rig.client.follow(NOW, Some(NEXT));
    let orders: Vec<String> =
        rig.client.courier.waiting().map(|it| format!("{:?}", it.order)).collect();
    let begin = |wanted: &[&str]| {
        orders.len() == wanted.len()
            && orders.iter().zip(wanted).all(|(order, wanted)| order.starts_with(wanted))
    };
    assert!(begin(&["Hello", "Nothing", "Nothing", "Get", "Publish", "Attach"]), "{orders:?}");
}

#[tokio::test]
async fn a_publish_to_a_deleted_queue_is_confirmed_when_the_queue_leaves_the_topology() {
    for in_time in [true, false] {
        let mut rig = Rig::new();
        rig.publish(1);
        assert!(rig.client.batch().is_some());
        let reply = Reply::Deleted(Deleted::NoQueue);
        rig.tell(notice(2, vec![Item::Reply { number: 2, reply }]));
        assert_eq!(rig.confirmed().await, []);
        assert_eq!(rig.client.oldest_publish(), Some(NOW));
        if !in_time {
            rig.client.refuse_older(Timestamp(NOW.0 + 1));
        }
        std::mem::replace(&mut rig.client, Client::new(QueueId(9), ME)).end(&mut rig.outboxes);
        assert_eq!(rig.confirmed().await, [(1, in_time)]);
    }
}

#[test]
fn a_consumer_cancelled_during_a_leader_change_keeps_its_messages_through_the_next() {
    let mut rig = Rig::consuming(Acks::Client);
    rig.tell(notice(0, vec![deliver(1, false), Item::Cancelled { consumer: CONSUMER }]));
    rig.client.follow(NOW, Some(NEXT));
    let (number, _) = rig.last();
    rig.tell(next(0, vec![Item::Attaching { number }, deliver(1, true)]));
    assert_eq!(rig.last().0, number, "the message was requeued");
}
