//! What the replicated state makes of orders of nodes that come, go and follow other leaders.

use bytes::BytesMut;
use model::message::Message;

use super::*;
use crate::replicated::version::{FIRST, NEWEST, REMEMBERS};

const A: Sender = Sender { node: NodeId(1), boot: 1 };
const B: Sender = Sender { node: NodeId(2), boot: 1 };

/// A machine, and how far each sender has come.
struct Rig {
    machine: Machine,
    last: BTreeMap<Sender, u64>,
}

impl Rig {
    fn new() -> Self {
        Self::with(&Settings::new(Style::Quorum))
    }

    fn with(settings: &Settings) -> Self {
        let mut rig = Self { machine: Machine::new(NEWEST), last: BTreeMap::new() };
        rig.own(Order::Version(NEWEST));
        rig.own(Order::Configure(settings.encode().into()));
        rig
    }

    fn apply(&mut self, sender: Sender, first: u64, orders: &[Order]) -> Vec<Output> {
        let mut entry = BytesMut::new();
        order::begin_entry(&mut entry, NEWEST, Timestamp(1));
        order::write_batch(&mut entry, sender, first, orders.iter());
        let mut outputs = Vec::new();
        self.machine.apply(entry.freeze(), &mut outputs).expect("it is well-formed");
        outputs
    }

    fn own(&mut self, order: Order) -> Vec<Output> {
        self.apply(OWN, 0, &[order])
    }

    /// The next orders of a sender.
    fn next(&mut self, sender: Sender, orders: &[Order]) -> Vec<Output> {
        let last = self.last.entry(sender).or_default();
        let first = *last + 1;
        *last += orders.len() as u64;
        self.apply(sender, first, orders)
    }
}

fn publish() -> Order {
    let message = Message::from_parts("", "key", &[0, 0], b"body");
    Order::Publish(Published { persistent: true, priority: None, ttl: None, message })
}

fn consume(at: Sender, consumer: u64, prefetch: u16) -> Order {
    Order::Consume(Box::new(Subscribed {
        at,
        connection: ConnectionId(at.node.0),
        channel: 1,
        consumer: ConsumerId(consumer),
        tag: "tag".into(),
        acks: Acks::Client,
        exclusive: false,
        priority: 0,
        timeout: None,
        flow: Flow::Prefetch(prefetch),
        window: 0,
        credit: 0,
        arguments: amq_protocol_types::FieldTable::default(),
        user: "guest".into(),
    }))
}

fn settle(holder: Option<u64>, seq: u64, outcome: Outcome) -> Order {
    let run = Run { holder: holder.map(ConsumerId), first: Seq(seq), last: Seq(seq) };
    Order::Settle { runs: vec![run], outcome: Settlement::Client(outcome) }
}

/// What is repeated, between the marks of its beginning and its end.
fn repeated(outputs: &[Output]) -> Vec<u64> {
    assert!(matches!(outputs.first(), Some(Output::Attaching { .. })), "{outputs:?}");
    let seq = |output: &Output| match output {
        Output::Again { seq, .. } => Some(seq.0),
        _ => None,
    };
    assert!(outputs.iter().any(|output| matches!(output, Output::Attached { .. })));
    outputs.iter().filter_map(seq).collect()
}

#[test]
fn a_late_settlement_does_not_touch_what_another_node_has_got_since() {
    let mut rig = Rig::new();
    let get =
        || Order::Get { connection: ConnectionId(9), acks: Acks::Client, max_bytes: u64::MAX };
    rig.next(A, &[publish(), get()]);
    rig.own(Order::Lost { node: A.node });
    rig.next(B, &[get()]);
    assert_eq!(rig.machine.queue().unsettled(), 1);
    let outputs = rig.next(A, &[settle(None, 1, Outcome::Return)]);
    assert_eq!(rig.machine.queue().unsettled(), 1, "it is B's: {outputs:?}");
    rig.next(B, &[settle(None, 1, Outcome::Accept)]);
    assert_eq!((rig.machine.queue().unsettled(), rig.machine.holders().count()), (0, 0));
}

#[test]
fn a_late_detach_does_not_requeue_a_message_that_another_node_fetched() {
    let mut rig = Rig::new();
    let connection = ConnectionId(9);
    rig.next(A, &[publish(), Order::get(connection, Acks::Client, u64::MAX)]);
    rig.own(Order::Lost { node: A.node });
    rig.next(B, &[Order::get(ConnectionId(10), Acks::Client, u64::MAX)]);
    let detach = Box::new(Detach { gets: [Seq(1)].into(), ..Detach::default() });
    rig.next(A, &[Order::Detach { connection, detach }]);
    assert_eq!(rig.machine.queue().unsettled(), 1);
}

#[test]
fn restarts_of_consumer_nodes_do_not_use_up_the_delivery_limit() {
    let mut rig = Rig::with(&Settings { delivery_limit: Some(0), ..Settings::new(Style::Quorum) });
    rig.next(A, &[consume(A, 1, 0), consume(A, 2, 0)]);
    rig.next(B, &[consume(B, 3, 0), consume(B, 4, 0)]);
    rig.next(A, &vec![publish(); 8]);
    rig.own(Order::Restarted { start: Sender { boot: 2, ..A } });
    rig.next(Sender { boot: 2, ..B }, &[Order::Hello]);
    let ready = (0..).map_while(|position| rig.machine.queue().waiting(position));
    assert_eq!(ready.map(|(seq, _)| seq.0).collect::<Vec<_>>(), [1, 2, 3, 4, 5, 6, 7, 8]);
}

#[test]
fn who_follows_another_leader_hears_of_all_that_it_holds_as_often_as_it_asks() {
    let mut rig = Rig::new();
    rig.next(A, &[consume(A, 1, 2), consume(A, 2, 1)]);
    rig.next(A, &[publish(), publish(), publish()]);
    rig.next(A, &[Order::Cancel { consumer: ConsumerId(2) }]);
    let reached = Vec::new();
    let attach = Order::Attach { consumers: vec![ConsumerId(1), ConsumerId(7)], reached };
    let outputs = rig.next(A, std::slice::from_ref(&attach));
    let mut seqs = repeated(&outputs);
    seqs.sort_unstable();
    assert_eq!(seqs, [1, 2, 3], "also what the cancelled one may lack");
    assert!(outputs.iter().any(|output| matches!(
        output,
        Output::Attached { unknown, .. } if unknown == &[ConsumerId(7)]
    )));
    let number = *rig.last.get(&A).expect("it has asked");
    assert_eq!(repeated(&rig.apply(A, number, &[attach])).len(), 3, "the answer may be lost");
}

#[test]
fn who_follows_another_leader_gets_nothing_that_has_reached_it() {
    let mut rig = Rig::new();
    rig.next(A, &[consume(A, 1, 0), consume(A, 2, 0)]);
    rig.next(A, &vec![publish(); 8]);
    let held = |rig: &Rig, consumer: u64| -> Vec<Seq> {
        rig.machine.queue().holdings(ConsumerId(consumer)).map(|held| held.seq).collect()
    };
    let (one, other) = (held(&rig, 1), held(&rig, 2));
    assert_eq!((one.len(), other.len()), (4, 4));
    let run =
        |consumer: u64, seq: Seq| Run { holder: Some(ConsumerId(consumer)), first: seq, last: seq };
    let reached = vec![run(1, one[0]), run(1, one[2]), run(2, other[3])];
    let consumers = vec![ConsumerId(1), ConsumerId(2)];
    let outputs = rig.next(A, &[Order::Attach { consumers, reached }]);
    let lacking = [one[1], one[3], other[0], other[1], other[2]].map(|seq| seq.0);
    assert_eq!(repeated(&outputs), lacking);
}

#[test]
fn who_follows_another_leader_hears_again_that_messages_wait_for_a_grant() {
    let mut rig = Rig::new();
    rig.next(A, &[consume(A, 1, 0), Order::Limit { consumer: ConsumerId(1) }]);
    let demands = |outputs: &[Output]| {
        let demand = |output: &&Output| matches!(output, Output::Effect(Effect::Demand { .. }));
        outputs.iter().filter(demand).count()
    };
    assert_eq!(demands(&rig.next(A, &[publish(), publish()])), 1);
    let attach = || Order::Attach { consumers: vec![ConsumerId(1)], reached: Vec::new() };
    assert_eq!(demands(&rig.next(A, &[attach()])), 1);
    rig.next(A, &[Order::Grant { consumer: ConsumerId(1), count: 2 }]);
    assert_eq!(demands(&rig.next(A, &[attach()])), 0);
}

/// It gets nothing more before it has settled what it lost, or is gone.
#[test]
fn who_follows_another_leader_hears_again_that_it_held_something_for_too_long() {
    let consumer_timeout = Some(Millis(100));
    let mut rig = Rig::with(&Settings { consumer_timeout, ..Settings::new(Style::Quorum) });
    rig.next(A, &[consume(A, 1, 0), publish()]);
    let timed_out = |outputs: &[Output]| {
        let is_told = |output: &&Output| {
            matches!(output, Output::Effect(Effect::TimedOut { returned: 1, .. }))
        };
        outputs.iter().filter(is_told).count()
    };
    let mut tick = BytesMut::new();
    order::begin_entry(&mut tick, NEWEST, Timestamp(10_000));
    order::write_batch(&mut tick, OWN, 0, std::iter::once(&Order::Tick));
    let mut outputs = Vec::new();
    rig.machine.apply(tick.freeze(), &mut outputs).expect("it is well-formed");
    assert_eq!(timed_out(&outputs), 1);
    let attach = || Order::Attach { consumers: vec![ConsumerId(1)], reached: Vec::new() };
    assert_eq!(timed_out(&rig.next(A, &[attach()])), 1);
    rig.next(A, &[settle(Some(1), 1, Outcome::Accept)]);
    assert_eq!(timed_out(&rig.next(A, &[attach()])), 0);
}

#[test]
fn a_queue_that_was_deleted_is_known_to_be() {
    let mut rig = Rig::new();
    rig.next(A, &[consume(A, 1, 1), publish()]);
    rig.next(A, &[Order::Delete(OnlyIf::default())]);
    let state = Bytes::from(rig.machine.encode());
    rig.machine = Machine::decode(state, NEWEST).expect("it was just written");
    assert!(rig.machine.is_deleted());
    let reply = |outputs: Vec<Output>| {
        let reply = outputs.into_iter().find_map(|output| match output {
            Output::Reply { reply, .. } => Some(reply),
            _ => None,
        });
        format!("{:?}", reply.expect("it answers"))
    };
    assert_eq!(reply(rig.next(A, &[Order::Count])), "Empty", "who declares it makes a new one");
    assert_eq!(reply(rig.next(A, &[consume(A, 2, 1)])), "Consumed(NoQueue)");
    let only = OnlyIf { unused: true, empty: true, expired: true };
    assert_eq!(reply(rig.next(A, &[Order::Delete(only)])), "Deleted(Done(0))");
}

#[test]
fn a_queue_that_is_in_use_again_does_not_expire() {
    let expires = Some(Millis(100));
    let mut rig = Rig::with(&Settings { expires, ..Settings::new(Style::Quorum) });
    let at = |rig: &mut Rig, now: u64, order: Order| {
        let mut entry = BytesMut::new();
        order::begin_entry(&mut entry, NEWEST, Timestamp(now));
        order::write_batch(&mut entry, OWN, 0, std::iter::once(&order));
        let mut outputs = Vec::new();
        rig.machine.apply(entry.freeze(), &mut outputs).expect("it is well-formed");
        outputs
    };
    let outputs = at(&mut rig, 200, Order::Tick);
    assert!(outputs.iter().any(|output| matches!(output, Output::Effect(Effect::Expired))));
    at(&mut rig, 201, Order::Touch);
    at(&mut rig, 202, Order::Delete(OnlyIf::EXPIRED));
    assert!(!rig.machine.is_deleted(), "it was declared in between");
    at(&mut rig, 400, Order::Tick);
    at(&mut rig, 401, Order::Delete(OnlyIf::EXPIRED));
    assert!(rig.machine.is_deleted());
}

/// As logs of earlier builds have them.
#[test]
fn what_nobody_settles_and_was_on_its_way_takes_no_room_in_a_window_after_its_leader() {
    let mut rig = Rig::new();
    let Order::Consume(mut subscribed) = consume(A, 1, 0) else { panic!("it subscribes") };
    (subscribed.acks, subscribed.window) = (Acks::Nobody, 100);
    rig.next(A, &[Order::Consume(subscribed)]);
    rig.next(A, &[publish(), publish(), publish()]);
    assert_eq!(rig.machine.queue().ready(), 1, "two fill the window");
    rig.next(A, &[Order::Attach { consumers: vec![ConsumerId(1)], reached: Vec::new() }]);
    assert_eq!(rig.machine.queue().ready(), 0);
}

/// The numbers of a sender's orders that were performed, and of publishes among them that were refused.
fn answers(outputs: &[Output]) -> ((u64, u64), Vec<u64>) {
    let done = outputs.iter().find_map(|output| match output {
        Output::Done { first, last, .. } => Some((*first, *last)),
        _ => None,
    });
    let refused = outputs.iter().filter_map(|output| match output {
        Output::Refused { number, .. } => Some(*number),
        _ => None,
    });
    (done.expect("there is an answer"), refused.collect())
}

#[test]
fn a_publish_that_was_refused_is_refused_when_it_comes_again() {
    let settings = Settings {
        max_length: Some(1),
        overflow: queue::settings::Overflow::RejectPublish,
        ..Settings::new(Style::Quorum)
    };
    let mut rig = Rig::with(&settings);
    let publishes = [publish(), publish(), publish(), publish()];
    assert_eq!(answers(&rig.next(A, &publishes)), ((1, 4), vec![2, 3, 4]));
    // There is room by now, for others.
    rig.own(Order::Configure(Settings::new(Style::Quorum).encode().into()));
    let state = Bytes::from(rig.machine.encode());
    rig.machine = Machine::decode(state, NEWEST).expect("it was just written");
    assert_eq!(answers(&rig.apply(A, 1, &publishes)), ((1, 4), vec![2, 3, 4]));
    assert_eq!(rig.machine.queue().ready(), 1);
    // Of the others nothing is said: that they were refused would be missing.
    assert_eq!(answers(&rig.apply(A, 1, &publishes[..2])), ((1, 2), vec![2]));
}

#[test]
fn a_deletion_that_was_refused_is_decided_when_it_comes_again() {
    let mut rig = Rig::new();
    rig.next(A, &[publish()]);
    let deleted = |outputs: &[Output]| {
        outputs.iter().find_map(|output| match output {
            Output::Reply { reply: Reply::Deleted(deleted), .. } => Some(*deleted),
            _ => None,
        })
    };
    let delete = [Order::Delete(OnlyIf { empty: true, ..OnlyIf::default() })];
    assert_eq!(deleted(&rig.next(A, &delete)), Some(Deleted::NotEmpty));
    assert_eq!(deleted(&rig.apply(A, 2, &delete)), Some(Deleted::NotEmpty));
    assert_eq!(rig.machine.queue().ready(), 1);
    rig.next(B, &[Order::Purge]);
    assert_eq!(deleted(&rig.apply(A, 2, &delete)), Some(Deleted::Done(0)));
}

/// An entry of that version with one order of the leader.
fn entry(version: u8, order: &Order) -> Bytes {
    let mut entry = BytesMut::new();
    order::begin_entry(&mut entry, version, Timestamp(1));
    order::write_batch(&mut entry, OWN, 0, std::iter::once(order));
    entry.freeze()
}

#[test]
fn a_version_comes_into_force_by_an_entry_and_stays() {
    let next = NEWEST + 1;
    let mut machine = Machine::new(next);
    let mut outputs = Vec::new();
    assert_eq!(machine.version(), FIRST);
    machine.apply(entry(FIRST, &Order::Version(next)), &mut outputs).expect("it is known");
    assert_eq!(machine.version(), next);
    // What was under way when it came, and what a leader proposed that had not seen it.
    for late in [Order::Tick, Order::Version(FIRST)] {
        machine.apply(entry(FIRST, &late), &mut outputs).expect("it is known");
    }
    machine.apply(entry(next, &Order::Tick), &mut outputs).expect("it is known");
    let state = Bytes::from(machine.encode());
    assert_eq!(Machine::decode(state.clone(), next).expect("it is known").version(), next);
    let newer = Unreadable::Newer { found: next, known: NEWEST };
    assert_eq!(Machine::decode(state, NEWEST).err(), Some(newer));
}

#[test]
fn what_is_of_a_newer_version_changes_nothing() {
    let mut rig = Rig::new();
    let before = rig.machine.encode();
    let next = NEWEST + 1;
    let newer = Unreadable::Newer { found: next, known: NEWEST };
    for bytes in [entry(next, &Order::Tick), entry(NEWEST, &Order::Version(next))] {
        assert_eq!(rig.machine.apply(bytes, &mut Vec::new()), Err(newer));
    }
    assert_eq!(rig.machine.encode(), before);
}

#[test]
fn malformed_entries_change_nothing() {
    let mut rig = Rig::new();
    let before = rig.machine.encode();
    let whole = entry(NEWEST, &publish());
    for bytes in [entry(0, &Order::Tick), whole.slice(..3), whole.slice(..whole.len() - 1)] {
        let mut outputs = Vec::new();
        assert_eq!(rig.machine.apply(bytes, &mut outputs), Ok(0));
        assert!(matches!(outputs[..], [Output::Malformed(_)]), "{outputs:?}");
    }
    assert_eq!(rig.machine.encode(), before);
}

#[test]
fn malformed_orders_are_rejected_and_the_rest_of_the_entry_is_applied() {
    let mut rig = Rig::new();
    let invalid = |is_publish| Order::Invalid { is_publish, error: Malformed("") };
    let orders = [invalid(true), invalid(false), publish()];
    let first = rig.apply(A, 1, &orders);
    // Bodies are found by their position among the publishes, so the rejected one counts.
    assert!(first.iter().any(|it| matches!(it, Output::Stored { seq: Seq(2), .. })));
    rig.machine = Machine::decode(rig.machine.encode().into(), NEWEST).unwrap();
    for outputs in [first, rig.apply(A, 1, &orders)] {
        assert!(outputs.iter().any(|it| matches!(it, Output::Refused { number: 1, .. })));
        assert!(outputs.iter().any(|it| matches!(it, Output::Reply { number: 2, .. })));
        assert!(matches!(outputs.last(), Some(Output::Done { last: 3, .. })));
    }
}

/// It says whether the queue may go, and what goes with it, as of its place in the log. What a publisher
/// puts behind it is not stored: the queue is in the topology for a while yet, but its log goes with it.
#[test]
fn a_deletion_is_answered_in_its_place_among_publishes() {
    let mut rig = Rig::new();
    let delete = |empty| Order::Delete(OnlyIf { empty, ..OnlyIf::default() });
    let outputs = rig.next(A, &[publish(), delete(true), publish(), delete(false), publish()]);
    let seen = outputs.iter().filter_map(|output| match output {
        Output::Stored { seq, .. } => Some(format!("stored {}", seq.0)),
        Output::Reply { number, reply, .. } => Some(format!("{number}: {reply:?}")),
        Output::Refused { number, .. } => Some(format!("{number}: refused")),
        _ => None,
    });
    let wanted = [
        "stored 1",
        "2: Deleted(NotEmpty)",
        "stored 2",
        "4: Deleted(Done(2))",
        "5: Deleted(NoQueue)",
    ];
    assert_eq!(seen.collect::<Vec<_>>(), wanted);

    // Members of earlier builds take it.
    let mut machine = Machine::new(REMEMBERS);
    let mut outputs = Vec::new();
    for order in [Order::Version(REMEMBERS), delete(false), publish()] {
        machine.apply(entry(REMEMBERS, &order), &mut outputs).expect("it is known");
    }
    assert!(matches!(outputs.last(), Some(Output::Stored { .. })), "{outputs:?}");
}
