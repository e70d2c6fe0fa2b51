//! Tests of the state machine under node failures, resends and leader changes.

use bytes::BytesMut;
use client_api::request::{Flow, Outcome};
use model::DecodeError;
use model::id::ConnectionId;
use model::id::NodeId;
use model::message::Message;
use model::time::Millis;
use queue_core::command::Detach;
use queue_shard::command::DeleteConditions;
use queue_shard::command::DeleteResult;
use queue_shard::command::{IfEmpty, MoveCommand, MoveStep, Settlement};
use queue_shard::rpc::command::PublishedMessage;
use queue_shard::rpc::command::SeqRange;
use queue_shard::rpc::command::{AckMode, Admission};
use queue_shard::rpc::response::Reply;
use queue_shard::rpc::version::{INITIAL, LATEST};

use super::*;
use crate::golden;

const A: NodeBoot = NodeBoot { node: NodeId(1), boot: 1 };
const B: NodeBoot = NodeBoot { node: NodeId(2), boot: 1 };

/// A state machine and the last command number of each sender.
struct Fixture {
    machine: QueueStateMachine,
    last: BTreeMap<NodeBoot, u64>,
}

impl Fixture {
    fn new() -> Self {
        Self::with_settings(&Settings::new(Semantics::Quorum))
    }

    fn with_settings(settings: &(impl Clone + Into<TypeSettings>)) -> Self {
        Self::at_version(LATEST, settings)
    }

    fn at_version(version: u8, settings: &(impl Clone + Into<TypeSettings>)) -> Self {
        let mut fixture = Self { machine: QueueStateMachine::new(LATEST), last: BTreeMap::new() };
        fixture.apply_internal(QueueCommand::Version(version));
        fixture.configure(settings);
        fixture
    }

    fn configure(&mut self, settings: &(impl Clone + Into<TypeSettings>)) {
        self.apply_internal(QueueCommand::configure(&settings.clone().into()));
    }

    /// Passes the state through a snapshot.
    fn reload(&mut self) {
        let state = self.machine.encode().freeze();
        self.machine = QueueStateMachine::decode(&mut state.clone(), LATEST).unwrap();
        assert_eq!(self.machine.encode(), state);
    }

    fn apply(&mut self, sender: NodeBoot, first: u64, commands: &[QueueCommand]) -> Vec<Output> {
        let mut entry = BytesMut::new();
        command::begin_entry(&mut entry, LATEST, Timestamp(1));
        command::write_batch(&mut entry, sender, first, commands.iter());
        let mut outputs = Vec::new();
        self.machine.apply(entry.freeze(), &mut outputs).expect("valid entry");
        self.check_live_ranges();
        outputs
    }

    /// A member that installs a snapshot keeps only the bodies in the live ranges.
    fn check_live_ranges(&self) {
        let ranges = self.machine.store().live_ranges();
        let mut listed: Vec<u64> = ranges.flat_map(|seqs| seqs.start().0..=seqs.end().0).collect();
        listed.sort_unstable();
        let published = 1..=self.machine.last_seq().0;
        let live: Vec<u64> = published.filter(|seq| self.machine.is_live(Seq(*seq))).collect();
        assert_eq!(listed, live, "the live ranges differ from the live messages");
    }

    fn apply_internal(&mut self, command: QueueCommand) -> Vec<Output> {
        self.apply(LEADER_SENDER, 0, &[command])
    }

    /// Applies commands with the sender's next numbers.
    fn apply_next(&mut self, sender: NodeBoot, commands: &[QueueCommand]) -> Vec<Output> {
        let last = self.last.entry(sender).or_default();
        let first = *last + 1;
        *last += commands.len() as u64;
        self.apply(sender, first, commands)
    }
}

fn publish() -> QueueCommand {
    let message = Message::from_parts("", "key", &[0, 0], b"body");
    QueueCommand::Publish(PublishedMessage {
        persistent: true,
        priority: None,
        ttl: None,
        restored: None,
        is_forwarded: false,
        admission: Admission::Normal,
        message,
    })
}

fn consume(node_boot: NodeBoot, consumer: u64, prefetch: u16) -> QueueCommand {
    QueueCommand::Consume(Box::new(ConsumerSpec {
        node_boot,
        connection: ConnectionId(node_boot.node.0),
        channel: 1,
        consumer: ConsumerId(consumer),
        tag: "tag".into(),
        acks: AckMode::Client,
        exclusive: false,
        priority: 0,
        timeout: None,
        flow: Flow::Prefetch(prefetch),
        window: 0,
        credit: 0,
        arguments: amq_protocol_types::FieldTable::default().into(),
        user: "guest".into(),
        user_incarnation: 1,
    }))
}

fn settle(holder: Option<u64>, seq: u64, outcome: Outcome) -> QueueCommand {
    let range = SeqRange { holder: holder.map(ConsumerId), first: Seq(seq), last: Seq(seq) };
    QueueCommand::Settle { ranges: vec![range], outcome: Settlement::Client(outcome) }
}

/// The sequence numbers resent by an attach. Also checks the start and end markers.
fn resent_seqs(outputs: &[Output]) -> Vec<u64> {
    assert!(matches!(outputs.first(), Some(Output::Attaching { .. })), "{outputs:?}");
    let seq = |output: &Output| match output {
        Output::Resend { seq, .. } => Some(seq.0),
        _ => None,
    };
    assert!(outputs.iter().any(|output| matches!(output, Output::Attached { .. })));
    outputs.iter().filter_map(seq).collect()
}

#[test]
fn late_settle_ignores_message_fetched_by_another_node() {
    let mut fixture = Fixture::new();
    let get = || QueueCommand::Get {
        connection: ConnectionId(9),
        acks: AckMode::Client,
        max_bytes: u64::MAX,
    };
    fixture.apply_next(A, &[publish(), get()]);
    fixture.apply_internal(QueueCommand::NodeLost { node: A.node });
    fixture.apply_next(B, &[get()]);
    assert_eq!(fixture.machine.queue().unwrap().unsettled_count(), 1);
    let outputs = fixture.apply_next(A, &[settle(None, 1, Outcome::Return)]);
    assert_eq!(
        fixture.machine.queue().unwrap().unsettled_count(),
        1,
        "B still holds the message: {outputs:?}"
    );
    fixture.apply_next(B, &[settle(None, 1, Outcome::Accept)]);
    assert_eq!(
        (fixture.machine.queue().unwrap().unsettled_count(), fixture.machine.holders().count()),
        (0, 0)
    );
}

#[test]
fn late_detach_ignores_message_fetched_by_another_node() {
    let mut fixture = Fixture::new();
    let connection = ConnectionId(9);
    fixture.apply_next(A, &[publish(), QueueCommand::get(connection, AckMode::Client, u64::MAX)]);
    fixture.apply_internal(QueueCommand::NodeLost { node: A.node });
    fixture.apply_next(B, &[QueueCommand::get(ConnectionId(10), AckMode::Client, u64::MAX)]);
    let detach = Box::new(Detach { gets: [Seq(1)].into(), ..Detach::default() });
    fixture.apply_next(A, &[QueueCommand::Detach { connection, detach }]);
    assert_eq!(fixture.machine.queue().unwrap().unsettled_count(), 1);
}

fn move_step(connection: u64, step: MoveStep, seqs: &[u64]) -> QueueCommand {
    let seqs = seqs.iter().copied().map(Seq).collect();
    QueueCommand::Move(MoveCommand { connection: ConnectionId(connection), step, seqs })
}

/// The replies among `outputs`, in debug format.
fn replies(outputs: &[Output]) -> Vec<String> {
    let format = |output: &Output| match output {
        Output::Reply { reply, .. } => Some(format!("{reply:?}")),
        _ => None,
    };
    outputs.iter().filter_map(format).collect()
}

#[test]
fn only_the_move_that_holds_a_message_removes_it() {
    let mut fixture = Fixture::new();
    fixture.apply_next(A, &vec![publish(); 3]);
    let commands = [
        move_step(7, MoveStep::Acquire, &[2, 9]),
        move_step(7, MoveStep::Acquire, &[2]),
        move_step(8, MoveStep::Acquire, &[2, 3]),
        settle(None, 2, Outcome::Accept),
        move_step(8, MoveStep::Remove, &[1, 2, 3]),
        QueueCommand::Attach { consumers: Vec::new(), received: Vec::new() },
    ];
    let outputs = fixture.apply_next(A, &commands);
    assert_eq!(replies(&outputs), [2, 2, 3, 3].map(|seq| format!("Moved([Seq({seq})])")));
    assert!(!outputs.iter().any(|output| matches!(output, Output::GetDelivery(_))));
    assert_eq!(replies(&fixture.apply(A, 4, &commands)), ["Empty"; 4], "duplicates change nothing");

    fixture.reload();
    fixture.apply_internal(QueueCommand::NodeLost { node: A.node });
    let late = fixture.apply_next(A, &[move_step(7, MoveStep::Remove, &[2])]);
    assert_eq!(replies(&late), ["Moved([])"]);
    let ready = (0..).map_while(|position| fixture.machine.queue().unwrap().peek(position));
    let ready: Vec<_> = ready.map(|(seq, meta)| (seq.0, meta.delivered)).collect();
    assert_eq!(ready, [(1, false), (2, false)]);
}

#[test]
fn a_deletion_removes_only_messages_that_nothing_holds() {
    let mut fixture = Fixture::new();
    fixture.apply_next(A, &vec![publish(); 3]);
    fixture.apply_next(A, &[move_step(7, MoveStep::Acquire, &[2])]);
    let delete = move_step(7, MoveStep::Delete, &[9, 3, 2]);
    let skip = move_step(7, MoveStep::Parked(model::groups::ParkedAction::Skip), &[1]);
    let outputs = fixture.apply_next(A, &[delete.clone(), delete, skip]);
    assert_eq!(replies(&outputs), ["Moved([Seq(3)])", "Moved([])", "Moved([])"]);
    assert_eq!([1, 2, 3].map(|seq| fixture.machine.is_live(Seq(seq))), [true, true, false]);
}

#[test]
fn acquired_message_is_put_back_only_by_its_own_move() {
    let mut fixture = Fixture::new();
    fixture.apply_next(A, &[publish(), move_step(7, MoveStep::Acquire, &[1])]);
    let as_get = Detach { gets: [Seq(1)].into(), ..Detach::default() };
    let as_move = Detach { acquired: [Seq(1)].into(), ..Detach::default() };
    for (connection, detach, held) in [(7, as_get, 1), (8, as_move.clone(), 1), (7, as_move, 0)] {
        let (connection, detach) = (ConnectionId(connection), Box::new(detach));
        fixture.apply_next(A, &[QueueCommand::Detach { connection, detach }]);
        assert_eq!(fixture.machine.holders().count(), held);
    }
    assert_eq!(fixture.machine.store().ready_count(), 1);
}

#[test]
fn restarts_of_consumer_nodes_do_not_use_up_the_delivery_limit() {
    let mut fixture = Fixture::with_settings(&Settings {
        delivery_limit: Some(0),
        ..Settings::new(Semantics::Quorum)
    });
    fixture.apply_next(A, &[consume(A, 1, 0), consume(A, 2, 0)]);
    fixture.apply_next(B, &[consume(B, 3, 0), consume(B, 4, 0)]);
    fixture.apply_next(A, &vec![publish(); 8]);
    fixture.apply_internal(QueueCommand::NodeRestarted { current: NodeBoot { boot: 2, ..A } });
    fixture.apply_next(NodeBoot { boot: 2, ..B }, &[QueueCommand::Hello]);
    let ready = (0..).map_while(|position| fixture.machine.queue().unwrap().peek(position));
    assert_eq!(ready.map(|(seq, _)| seq.0).collect::<Vec<_>>(), [1, 2, 3, 4, 5, 6, 7, 8]);
}

#[test]
fn any_node_evicts_a_connection_without_using_up_the_delivery_limit() {
    let mut fixture = Fixture::with_settings(&Settings {
        delivery_limit: Some(0),
        ..Settings::new(Semantics::Quorum)
    });
    fixture.apply_next(A, &[consume(A, 1, 2)]);
    fixture.apply_next(B, &[consume(B, 2, 1)]);
    fixture.apply_next(A, &vec![publish(); 3]);
    let evict = |node| QueueCommand::Evict { connection: ConnectionId(node) };
    fixture.apply_next(B, &[evict(9), evict(A.node.0)]);
    // The evicted connection does not know yet.
    fixture.apply_next(A, &[settle(Some(1), 1, Outcome::Accept)]);
    assert!(fixture.machine.subscriptions.keys().eq([&ConsumerId(2)]));
    let ready = (0..).map_while(|position| fixture.machine.queue().unwrap().peek(position));
    let ready: Vec<_> = ready.map(|(seq, meta)| (seq.0, meta.delivered)).collect();
    assert_eq!(ready, [(1, true), (3, true)]);
}

#[test]
fn every_attach_resends_unsettled_deliveries() {
    let mut fixture = Fixture::new();
    fixture.apply_next(A, &[consume(A, 1, 2), consume(A, 2, 1)]);
    fixture.apply_next(A, &[publish(), publish(), publish()]);
    fixture.apply_next(A, &[QueueCommand::Cancel { consumer: ConsumerId(2) }]);
    let received = Vec::new();
    let attach = QueueCommand::Attach { consumers: vec![ConsumerId(1), ConsumerId(7)], received };
    let outputs = fixture.apply_next(A, std::slice::from_ref(&attach));
    let mut seqs = resent_seqs(&outputs);
    seqs.sort_unstable();
    assert_eq!(seqs, [1, 2, 3], "includes the cancelled consumer's message");
    assert!(outputs.iter().any(|output| matches!(
        output,
        Output::Attached { unknown, .. } if unknown == &[ConsumerId(7)]
    )));
    let number = *fixture.last.get(&A).expect("A has sent commands");
    assert_eq!(
        resent_seqs(&fixture.apply(A, number, &[attach])).len(),
        3,
        "a duplicate attach is answered again"
    );
}

#[test]
fn attach_skips_received_deliveries() {
    let mut fixture = Fixture::new();
    fixture.apply_next(A, &[consume(A, 1, 0), consume(A, 2, 0)]);
    fixture.apply_next(A, &vec![publish(); 8]);
    let held = |fixture: &Fixture, consumer: u64| -> Vec<Seq> {
        fixture
            .machine
            .queue()
            .unwrap()
            .unsettled_deliveries(ConsumerId(consumer))
            .map(|held| held.seq)
            .collect()
    };
    let (first, second) = (held(&fixture, 1), held(&fixture, 2));
    assert_eq!((first.len(), second.len()), (4, 4));
    let range = |consumer: u64, seq: Seq| SeqRange {
        holder: Some(ConsumerId(consumer)),
        first: seq,
        last: seq,
    };
    let received = vec![range(1, first[0]), range(1, first[2]), range(2, second[3])];
    let consumers = vec![ConsumerId(1), ConsumerId(2)];
    let outputs = fixture.apply_next(A, &[QueueCommand::Attach { consumers, received }]);
    let missing = [first[1], first[3], second[0], second[1], second[2]].map(|seq| seq.0);
    assert_eq!(resent_seqs(&outputs), missing);
}

#[test]
fn attach_repeats_demand() {
    let mut fixture = Fixture::new();
    fixture.apply_next(A, &[consume(A, 1, 0), QueueCommand::Limit { consumer: ConsumerId(1) }]);
    let demands = |outputs: &[Output]| {
        let demand = |output: &&Output| matches!(output, Output::Effect(Effect::Demand { .. }));
        outputs.iter().filter(demand).count()
    };
    assert_eq!(demands(&fixture.apply_next(A, &[publish(), publish()])), 1);
    let attach = || QueueCommand::Attach { consumers: vec![ConsumerId(1)], received: Vec::new() };
    assert_eq!(demands(&fixture.apply_next(A, &[attach()])), 1);
    fixture.apply_next(A, &[QueueCommand::Grant { consumer: ConsumerId(1), count: 2 }]);
    assert_eq!(demands(&fixture.apply_next(A, &[attach()])), 0);
}

/// A timed-out consumer gets no deliveries until it settles the overdue messages, so it must be
/// notified.
#[test]
fn attach_repeats_consumer_timeout() {
    let consumer_timeout = Some(Millis(100));
    let mut fixture =
        Fixture::with_settings(&Settings { consumer_timeout, ..Settings::new(Semantics::Quorum) });
    fixture.apply_next(A, &[consume(A, 1, 0), publish()]);
    let timed_out = |outputs: &[Output]| {
        let is_timeout = |output: &&Output| {
            matches!(output, Output::Effect(Effect::TimedOut { returned: 1, .. }))
        };
        outputs.iter().filter(is_timeout).count()
    };
    let mut tick = BytesMut::new();
    command::begin_entry(&mut tick, LATEST, Timestamp(10_000));
    command::write_batch(&mut tick, LEADER_SENDER, 0, std::iter::once(&QueueCommand::Tick));
    let mut outputs = Vec::new();
    fixture.machine.apply(tick.freeze(), &mut outputs).expect("valid entry");
    assert_eq!(timed_out(&outputs), 1);
    let attach = || QueueCommand::Attach { consumers: vec![ConsumerId(1)], received: Vec::new() };
    assert_eq!(timed_out(&fixture.apply_next(A, &[attach()])), 1);
    fixture.apply_next(A, &[settle(Some(1), 1, Outcome::Accept)]);
    assert_eq!(timed_out(&fixture.apply_next(A, &[attach()])), 0);
}

#[test]
fn deletion_survives_snapshot() {
    let mut fixture = Fixture::new();
    fixture.apply_next(A, &[consume(A, 1, 1), publish()]);
    fixture.apply_next(A, &[QueueCommand::Delete(DeleteConditions::default())]);
    fixture.reload();
    assert!(fixture.machine.is_deleted());
    let reply = |outputs: Vec<Output>| {
        let reply = outputs.into_iter().find_map(|output| match output {
            Output::Reply { reply, .. } => Some(reply),
            _ => None,
        });
        format!("{:?}", reply.expect("a reply is emitted"))
    };
    assert_eq!(
        reply(fixture.apply_next(A, &[QueueCommand::Count])),
        "Stopped",
        "a declare must create a new queue"
    );
    assert_eq!(reply(fixture.apply_next(A, &[consume(A, 2, 1)])), "Consumed(NoQueue)");
    let conditions = DeleteConditions { unused: true, empty: IfEmpty::Yes, expired: true };
    assert_eq!(
        reply(fixture.apply_next(A, &[QueueCommand::Delete(conditions)])),
        "Deleted(Deleted(0))"
    );
}

fn apply_at(fixture: &mut Fixture, now: u64, command: QueueCommand) -> Vec<Output> {
    let mut entry = BytesMut::new();
    command::begin_entry(&mut entry, LATEST, Timestamp(now));
    command::write_batch(&mut entry, LEADER_SENDER, 0, [command].iter());
    let mut outputs = Vec::new();
    fixture.machine.apply(entry.freeze(), &mut outputs).expect("valid entry");
    outputs
}

fn expires_at(fixture: &mut Fixture, now: u64) -> bool {
    let outputs = apply_at(fixture, now, QueueCommand::Tick);
    outputs.iter().any(|output| matches!(output, Output::Effect(Effect::Expired)))
}

#[test]
fn a_queue_does_not_expire_before_the_clients_of_a_lost_node_are_disconnected() {
    for (lost, deadline) in [(A, 101 + queue_core::command::NODE_LOSS_GRACE.0), (B, 101)] {
        let expires = Some(Millis(100));
        let mut fixture =
            Fixture::with_settings(&Settings { expires, ..Settings::new(Semantics::Quorum) });
        fixture.apply_next(A, &[consume(A, 1, 1)]);
        fixture.apply_internal(QueueCommand::NodeLost { node: lost.node });
        fixture.apply_next(A, &[QueueCommand::Cancel { consumer: ConsumerId(1) }]);
        fixture.apply_internal(QueueCommand::Touch);
        fixture.reload();
        assert!(!expires_at(&mut fixture, deadline - 1) && expires_at(&mut fixture, deadline));
    }
}

#[test]
fn redeclared_queue_does_not_expire() {
    let expires = Some(Millis(100));
    let mut fixture =
        Fixture::with_settings(&Settings { expires, ..Settings::new(Semantics::Quorum) });
    assert!(expires_at(&mut fixture, 200));
    apply_at(&mut fixture, 201, QueueCommand::Touch);
    apply_at(&mut fixture, 202, QueueCommand::Delete(DeleteConditions::EXPIRED));
    assert!(!fixture.machine.is_deleted(), "the queue was redeclared");
    apply_at(&mut fixture, 400, QueueCommand::Tick);
    apply_at(&mut fixture, 401, QueueCommand::Delete(DeleteConditions::EXPIRED));
    assert!(fixture.machine.is_deleted());
}

/// The applied range and the numbers of the refused publishes.
fn applied_and_refused(outputs: &[Output]) -> ((u64, u64), Vec<u64>) {
    let applied = outputs.iter().find_map(|output| match output {
        Output::Applied { first, last, .. } => Some((*first, *last)),
        _ => None,
    });
    let refused = outputs.iter().filter_map(|output| match output {
        Output::Refused { number, .. } => Some(*number),
        _ => None,
    });
    (applied.expect("an applied range is emitted"), refused.collect())
}

#[test]
fn refused_publish_is_refused_again_on_resend() {
    let settings = Settings {
        max_length: Some(1),
        overflow: model::settings::Overflow::RejectPublish,
        ..Settings::new(Semantics::Quorum)
    };
    let mut fixture = Fixture::with_settings(&settings);
    let publishes = [publish(), publish(), publish(), publish()];
    assert_eq!(applied_and_refused(&fixture.apply_next(A, &publishes)), ((1, 4), vec![2, 3, 4]));
    // Remove the length limit.
    fixture.configure(&Settings::new(Semantics::Quorum));
    fixture.reload();
    assert_eq!(applied_and_refused(&fixture.apply(A, 1, &publishes)), ((1, 4), vec![2, 3, 4]));
    assert_eq!(fixture.machine.queue().unwrap().ready_count(), 1);
    // The applied range must not include commands whose refusals are not repeated.
    assert_eq!(applied_and_refused(&fixture.apply(A, 1, &publishes[..2])), ((1, 2), vec![2]));
}

/// The caller may already have the refusal, and then relies on the queue to remain.
#[test]
fn duplicate_of_a_refused_delete_does_not_delete() {
    let mut fixture = Fixture::new();
    fixture.apply_next(A, &[publish()]);
    let reply = |outputs: Vec<Output>| {
        outputs.into_iter().find_map(|output| match output {
            Output::Reply { reply, .. } => Some(reply),
            _ => None,
        })
    };
    let delete = [QueueCommand::Delete(DeleteConditions {
        empty: IfEmpty::Yes,
        ..DeleteConditions::default()
    })];
    let first = reply(fixture.apply_next(A, &delete));
    assert!(matches!(first, Some(Reply::Deleted(DeleteResult::NotEmpty))), "{first:?}");
    fixture.apply_next(B, &[QueueCommand::Purge]);
    let duplicate = reply(fixture.apply(A, 2, &delete));
    assert!(matches!(duplicate, Some(Reply::Lost)), "{duplicate:?}");
    assert!(!fixture.machine.is_deleted);
    let retried = reply(fixture.apply_next(A, &delete));
    assert!(matches!(retried, Some(Reply::Deleted(DeleteResult::Deleted(0)))), "{retried:?}");
}

/// Encodes an entry with one internal command.
fn entry(version: u8, command: &QueueCommand) -> Bytes {
    let mut entry = BytesMut::new();
    command::begin_entry(&mut entry, version, Timestamp(1));
    command::write_batch(&mut entry, LEADER_SENDER, 0, std::iter::once(command));
    entry.freeze()
}

#[test]
fn version_is_upgraded_by_entry_and_never_decreases() {
    let next = LATEST + 1;
    let mut machine = QueueStateMachine::new(next);
    let mut outputs = Vec::new();
    assert_eq!(machine.version(), INITIAL);
    machine
        .apply(entry(INITIAL, &QueueCommand::Version(next)), &mut outputs)
        .expect("supported version");
    assert_eq!(machine.version(), next);
    // An entry in flight during the upgrade, and a proposal from a leader that had not seen it.
    for late in [QueueCommand::Tick, QueueCommand::Version(INITIAL)] {
        machine.apply(entry(INITIAL, &late), &mut outputs).expect("supported version");
    }
    machine.apply(entry(next, &QueueCommand::Tick), &mut outputs).expect("supported version");
    let mut state = machine.encode().freeze();
    assert_eq!(
        QueueStateMachine::decode(&mut state.clone(), next).expect("supported version").version(),
        next
    );
    let newer = FormatError::UnsupportedVersion { found: next, max_version: LATEST };
    assert_eq!(QueueStateMachine::decode(&mut state, LATEST).err(), Some(newer));
}

#[test]
fn unsupported_version_leaves_state_unchanged() {
    let mut fixture = Fixture::new();
    let before = fixture.machine.encode();
    let next = LATEST + 1;
    let newer = FormatError::UnsupportedVersion { found: next, max_version: LATEST };
    for bytes in [entry(next, &QueueCommand::Tick), entry(LATEST, &QueueCommand::Version(next))] {
        assert_eq!(fixture.machine.apply(bytes, &mut Vec::new()), Err(newer));
    }
    assert_eq!(fixture.machine.encode(), before);
}

#[test]
fn malformed_entries_change_nothing() {
    let mut fixture = Fixture::new();
    let before = fixture.machine.encode();
    let valid = entry(LATEST, &publish());
    for bytes in [entry(0, &QueueCommand::Tick), valid.slice(..3), valid.slice(..valid.len() - 1)] {
        let mut outputs = Vec::new();
        assert_eq!(fixture.machine.apply(bytes, &mut outputs), Ok(0));
        assert!(matches!(outputs[..], [Output::Malformed(_)]), "{outputs:?}");
    }
    assert_eq!(fixture.machine.encode(), before);
}

#[test]
fn malformed_commands_are_rejected_and_rest_of_entry_is_applied() {
    let mut fixture = Fixture::new();
    let invalid = |is_publish| QueueCommand::Invalid { is_publish, error: DecodeError("") };
    let commands = [invalid(true), invalid(false), publish()];
    let first = fixture.apply(A, 1, &commands);
    // Bodies are found by their position among the publishes, so the rejected one counts.
    assert!(first.iter().any(|output| matches!(output, Output::Stored { seq: Seq(2), .. })));
    fixture.reload();
    for outputs in [first, fixture.apply(A, 1, &commands)] {
        assert!(outputs.iter().any(|output| matches!(output, Output::Refused { number: 1, .. })));
        assert!(outputs.iter().any(|output| matches!(output, Output::Reply { number: 2, .. })));
        assert!(matches!(outputs.last(), Some(Output::Applied { last: 3, .. })));
    }
}

/// A delete is evaluated at its position in the log. Later publishes are not stored, even though
/// the queue stays in the metadata for a while.
#[test]
fn delete_is_ordered_with_publishes() {
    let mut fixture = Fixture::new();
    let delete =
        |empty| QueueCommand::Delete(DeleteConditions { empty, ..DeleteConditions::default() });
    let outputs = fixture.apply_next(
        A,
        &[publish(), delete(IfEmpty::Yes), publish(), delete(IfEmpty::No), publish()],
    );
    let seen = outputs.iter().filter_map(|output| match output {
        Output::Stored { seq, .. } => Some(format!("stored {}", seq.0)),
        Output::Reply { number, reply, .. } => Some(format!("{number}: {reply:?}")),
        Output::Refused { number, .. } => Some(format!("{number}: refused")),
        _ => None,
    });
    let expected =
        ["stored 1", "2: Deleted(NotEmpty)", "stored 2", "4: Deleted(Deleted(2))", "5: Stopped"];
    assert_eq!(seen.collect::<Vec<_>>(), expected);
}

#[test]
fn a_queue_with_pending_dead_letters_is_not_empty() {
    let mut fixture = Fixture::with_settings(&Settings {
        message_ttl: Some(Millis(0)),
        dead_letter: true,
        at_least_once: true,
        ..Settings::new(Semantics::Quorum)
    });
    fixture.apply_next(A, &[publish()]);
    assert_eq!(fixture.machine.queue().unwrap().dead_letter_count(), 1);
    let delete =
        QueueCommand::Delete(DeleteConditions { empty: IfEmpty::Yes, ..Default::default() });
    fixture.apply_next(A, &[delete]);
    assert!(!fixture.machine.is_deleted);
}

#[test]
fn unknown_command_kinds_are_rejected_with_a_reply() {
    for kind in [0x80, u8::MAX] {
        for length in 1..=33 {
            let mut body = vec![0; length];
            body[0] = kind;
            let mut entry = BytesMut::new();
            command::begin_entry(&mut entry, INITIAL, Timestamp(1));
            command::put_sender(&mut entry, A);
            entry.extend_from_slice(&1_u64.to_le_bytes());
            command::put_len(&mut entry, 2);
            model::codec::put_frame(&mut entry, |out| out.extend_from_slice(&body));
            publish().encode(&mut entry);
            assert_eq!(command::check_batches(&entry[command::ENTRY_HEADER_LEN..]), Ok(()));

            let (mut machine, mut outputs) = (QueueStateMachine::new(LATEST), Vec::new());
            machine.apply(entry.freeze(), &mut outputs).expect("valid entry");
            let is_rejection =
                |output: &Output| matches!(output, Output::Reply { reply: Reply::Lost, .. });
            assert!(outputs.iter().any(is_rejection), "kind {kind}: {outputs:?}");
            assert!(
                machine.queue().unwrap().peek(0).is_some(),
                "kind {kind} blocked the next command"
            );
        }
    }
}

#[test]
fn snapshot_matches_golden() {
    let mut fixture = Fixture::at_version(INITIAL, &Settings::new(Semantics::Quorum));
    fixture.apply_next(A, &[consume(A, 1, 1), publish(), publish(), publish()]);
    fixture.apply_next(B, &[QueueCommand::get(ConnectionId(9), AckMode::Client, u64::MAX)]);
    fixture.apply_next(B, &[move_step(7, MoveStep::Acquire, &[3])]);
    let mut stream = Fixture::at_version(INITIAL, &stream::settings(0));
    stream.apply_next(A, &[consume(A, 1, 1), publish()]);
    let mut delay = Fixture::at_version(INITIAL, &delay::settings(None, None));
    delay.apply_next(A, &[delay::schedule("5", "a"), delay::schedule("50", "b")]);
    delay.tick(10);
    // Written before queues had a balance, which therefore starts with the messages in it.
    let none: [(&str, Bytes); 0] = [];
    let mut bytes = golden::load("queue-snapshots", &none).remove("Quorum").unwrap();
    let mut old = Fixture::new();
    old.machine = QueueStateMachine::decode(&mut bytes, LATEST).unwrap();
    assert_eq!(old.machine.queue().unwrap().balance(), Balance::starting_with(3));
    let states = [("Quorum", old), ("Quorum.2", fixture), ("Stream", stream), ("Delay", delay)];
    let states = states.map(|(name, mut fixture)| {
        fixture.reload();
        (name, fixture.machine.encode().freeze())
    });
    golden::assert_bytes("queue-snapshots", &states);
}

fn publish_with_headers(headers: &[(&str, &str)]) -> QueueCommand {
    let QueueCommand::Publish(mut publish) = publish() else { unreachable!() };
    for (name, value) in headers {
        let set = |headers: &mut _| {
            message::table::set(headers, name, message::table::Value::string(value.as_bytes()));
        };
        publish.message = message::properties::MessageExt::edit_headers(&publish.message, set);
    }
    QueueCommand::Publish(publish)
}

mod ahead;
mod deduplication;
mod delay;
mod retained;
mod scheduling;
mod stream;
mod version_2;
