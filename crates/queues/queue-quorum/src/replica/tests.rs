mod time_budget;

use std::collections::BTreeSet;

use bytes::BytesMut;
use client_api::request::Flow;
use model::id::ConnectionId;
use model::message::Message;
use model::time::Millis;
use queue_core::effect::Effect;
use queue_core::settings::{Semantics, Settings};
use queue_shard::command::Settlement;
use queue_shard::rpc::command::LEADER_SENDER;
use queue_shard::rpc::command::PublishedMessage;
use queue_shard::rpc::command::SeqRange;
use queue_shard::rpc::command::{AckMode, Admission, ConsumerSpec};
use queue_shard::rpc::version::LATEST;
use queue_shard::spec::Placement;

use super::*;

const LOST_BOOT: NodeBoot = NodeBoot { node: NodeId(7), boot: 3 };

fn consume(node_boot: NodeBoot, consumer: u64) -> QueueCommand {
    QueueCommand::Consume(Box::new(ConsumerSpec {
        node_boot,
        connection: ConnectionId(1),
        channel: 1,
        consumer: ConsumerId(consumer),
        tag: "tag".into(),
        acks: AckMode::Client,
        exclusive: false,
        priority: 0,
        timeout: None,
        flow: Flow::Prefetch(1),
        window: 1 << 20,
        credit: 0,
        arguments: amq_protocol_types::FieldTable::default().into(),
        user: "guest".into(),
        user_incarnation: 1,
    }))
}

fn batch(from: NodeBoot, command: &QueueCommand) -> Bytes {
    let mut out = BytesMut::new();
    command::write_batch(&mut out, from, 1, std::iter::once(command));
    out.freeze()
}

/// Runs `setup` on a leader, applies all its proposals and returns the nodes that have consumers.
fn holders_after(setup: impl Fn(&mut Replica)) -> BTreeSet<NodeId> {
    let mut replica = Replica::new(KeyspaceId(1), Arc::default());
    replica.leader = Some(leader_state());
    setup(&mut replica);
    let mut machine = QueueStateMachine::new(LATEST);
    while let Some(entry) = replica.next_proposal(Timestamp(1)) {
        machine.apply(entry, &mut Vec::new()).expect("valid entry");
    }
    machine.nodes()
}

#[test]
fn node_loss_is_ordered_after_pending_commands() {
    let next_boot = NodeBoot { node: LOST_BOOT.node, boot: 4 };
    let subscribe = |replica: &mut Replica| {
        // The leader has accepted the subscription but not applied it yet.
        replica.on_commands(batch(LOST_BOOT, &consume(LOST_BOOT, 1))).expect("valid batch");
    };
    assert_eq!(holders_after(subscribe), BTreeSet::from([LOST_BOOT.node]));
    let lost = |replica: &mut Replica| {
        subscribe(replica);
        replica.on_node_lost(LOST_BOOT.node);
    };
    assert_eq!(holders_after(lost), BTreeSet::new());
    let restarted = |replica: &mut Replica| {
        subscribe(replica);
        replica.on_node_up(next_boot);
    };
    assert_eq!(holders_after(restarted), BTreeSet::new());
    let resubscribed = |replica: &mut Replica| {
        lost(replica);
        replica.on_commands(batch(next_boot, &consume(next_boot, 2))).expect("valid batch");
    };
    assert_eq!(
        holders_after(resubscribed),
        BTreeSet::from([LOST_BOOT.node]),
        "the next boot is unaffected"
    );
}

#[test]
fn loss_of_uninvolved_node_is_not_proposed() {
    let mut replica = Replica::new(KeyspaceId(1), Arc::default());
    replica.leader = Some(leader_state());
    replica.on_node_lost(LOST_BOOT.node);
    replica.on_node_up(LOST_BOOT);
    assert!(replica.next_proposal(Timestamp(1)).is_none());
}

#[test]
fn node_loss_is_proposed_while_entry_is_in_flight() {
    let mut replica = Replica::new(KeyspaceId(1), Arc::default());
    replica.leader = Some(leader_state());
    replica.on_commands(batch(LOST_BOOT, &consume(LOST_BOOT, 1))).expect("valid batch");
    let mut machine = QueueStateMachine::new(LATEST);
    let entry = replica.next_proposal(Timestamp(1)).expect("a command is pending");
    machine.apply(entry, &mut Vec::new()).expect("valid entry");
    replica.on_node_lost(LOST_BOOT.node);
    let entry = replica.next_proposal(Timestamp(1)).expect("the node loss is proposed");
    machine.apply(entry, &mut Vec::new()).expect("valid entry");
    assert_eq!(machine.nodes(), BTreeSet::new());
}

#[test]
fn new_leader_restarts_queue_expiry() {
    let expires = Some(Millis(1500));
    let spec = QueueSpec {
        id: QueueId(9),
        vhost: "/".into(),
        name: "q".into(),
        durable: true,
        keeps_transient: false,
        settings: Settings { expires, ..Settings::new(Semantics::Quorum) }.into(),
        dead_letter: None,
        placement: Placement::Quorum {
            members: vec![metadata::objects::member::Member::initial(QueueId(1), NodeId(1))],
            initial_leader: None,
        },
    };
    let mut machine = QueueStateMachine::new(LATEST);
    let mut expired = |term: u64, now: u64| {
        let mut replica = Replica::new(KeyspaceId(1), Arc::default());
        replica.become_leader(term, &spec);
        replica.leader.as_mut().unwrap().proposals.tick();
        let entry = replica.next_proposal(Timestamp(now)).expect("a command is pending");
        let mut outputs = Vec::new();
        machine.apply(entry, &mut outputs).expect("valid entry");
        let has_expired =
            outputs.iter().any(|output| matches!(output, Output::Effect(Effect::Expired)));
        (has_expired, machine.queue().unwrap().next_deadline())
    };
    assert_eq!(expired(1, 1000), (false, Some(Timestamp(2500))));
    // A long election.
    assert_eq!(expired(2, 9000), (false, Some(Timestamp(10_500))));
}

#[test]
fn settings_that_are_reverted_before_they_commit_are_restored() {
    for is_proposed in [false, true] {
        let spec = at_least_once_spec();
        let changed =
            QueueSpec { settings: Settings::new(Semantics::Quorum).into(), ..spec.clone() };
        let mut replica = Replica::new(KeyspaceId(1), Arc::default());
        replica.leader = Some(leader_state());
        replica.configure(&spec);
        replica.leader.as_mut().unwrap().proposals.tick();
        let entry = replica.next_proposal(Timestamp(1)).expect("the settings are proposed");
        replica.machine.apply(entry, &mut Vec::new()).expect("valid entry");
        replica.leader = Some(leader_state());
        replica.configure(&changed);
        let first = if is_proposed { replica.next_proposal(Timestamp(1)) } else { None };
        replica.configure(&spec);
        for entry in first.into_iter().chain(replica.next_proposal(Timestamp(1))) {
            replica.machine.apply(entry, &mut Vec::new()).expect("valid entry");
        }
        assert_eq!(replica.machine.settings(), Some(&spec.settings));
    }
}

fn at_least_once_spec() -> QueueSpec {
    QueueSpec {
        id: QueueId(9),
        vhost: "/".into(),
        name: "q".into(),
        durable: true,
        keeps_transient: false,
        settings: Settings {
            dead_letter: true,
            at_least_once: true,
            overflow: model::settings::Overflow::RejectPublish,
            ..Settings::new(Semantics::Quorum)
        }
        .into(),
        dead_letter: None,
        placement: Placement::Quorum {
            members: vec![metadata::objects::member::Member::initial(QueueId(9), NodeId(1))],
            initial_leader: None,
        },
    }
}

#[test]
fn new_leader_takes_over_pending_dead_letters() {
    let spec = QueueSpec {
        settings: Settings { dead_letter: true, ..Settings::new(Semantics::Quorum) }.into(),
        ..at_least_once_spec()
    };
    let mut replica = Replica::new(KeyspaceId(1), Arc::default());
    let message = Message::from_parts("", "key", &[0, 0], b"body");
    let discarded = SeqRange { holder: Some(ConsumerId(1)), first: Seq(1), last: Seq(1) };
    let commands = [
        consume(LOST_BOOT, 1),
        QueueCommand::Publish(PublishedMessage {
            persistent: true,
            priority: None,
            ttl: None,
            restored: None,
            is_forwarded: false,
            admission: Admission::Normal,
            message,
        }),
        QueueCommand::Settle {
            ranges: vec![discarded],
            outcome: Settlement::Client(client_api::request::Outcome::Discard),
        },
    ];
    let mut entry = BytesMut::new();
    command::begin_entry(&mut entry, LATEST, Timestamp(1));
    let settings = QueueCommand::configure(&spec.settings);
    command::write_batch(&mut entry, LEADER_SENDER, 0, std::iter::once(&settings));
    command::write_batch(&mut entry, LOST_BOOT, 1, commands.iter());
    replica.machine.apply(entry.freeze(), &mut Vec::new()).expect("valid entry");
    replica.become_leader(2, &spec);
    replica.step_down();
    assert!(replica.is_live(Seq(1)));
    replica.become_leader(3, &spec);
    let leader = replica.leader.as_mut().expect("the replica is leader");
    assert_eq!(leader.forwarder.drop_unreadable(&[Seq(1)].into()), 1);
    let entry = replica.next_proposal(Timestamp(2)).expect("a command is pending");
    let mut outputs = Vec::new();
    replica.machine.apply(entry, &mut outputs).expect("valid entry");
    assert!(!replica.is_live(Seq(1)));
    let released =
        |output: &Output| matches!(output, Output::Effect(Effect::Release { first: Seq(1), .. }));
    assert!(outputs.iter().any(released), "{outputs:?}");
}

#[test]
fn leader_proposes_cluster_version_once() {
    let mut replica = Replica::new(KeyspaceId(1), Arc::default());
    replica.machine = QueueStateMachine::new(3);
    replica.follow_cluster_version(|| 3);
    replica.leader = Some(leader_state());
    assert_eq!(replica.next_proposal(Timestamp(1)), None, "a follower schedules no upgrade");
    for cluster_version in [1, 2, 2] {
        replica.follow_cluster_version(|| cluster_version);
    }
    assert_eq!(replica.next_proposal(Timestamp(1)), None, "the upgrade waits for the next command");
    replica.submit_internal(QueueCommand::Touch);
    let entry = replica.next_proposal(Timestamp(1)).expect("a command is pending");
    assert_eq!(entry[0], 1, "the new version is not effective yet");
    replica.machine.apply(entry, &mut Vec::new()).expect("valid entry");
    assert_eq!(replica.machine.version(), 2);
    replica.leader.as_mut().expect("the replica is leader").proposals.on_committed();
    replica.follow_cluster_version(|| 2);
    assert_eq!(replica.next_proposal(Timestamp(1)), None);
    replica.follow_cluster_version(|| 3);
    replica.submit_internal(QueueCommand::Touch);
    let entry = replica.next_proposal(Timestamp(1)).expect("a command is pending");
    assert_eq!(entry[0], 2);
    replica.machine.apply(entry, &mut Vec::new()).expect("valid entry");
    assert_eq!(replica.machine.version(), 3);
}

#[test]
fn stopped_replica_produces_no_snapshot() {
    let mut replica = Replica::new(KeyspaceId(1), Arc::default());
    let snapshot = |replica: &Replica| {
        let (reply_to, mut reply) = tokio::sync::oneshot::channel();
        replica.snapshot(reply_to);
        reply.try_recv().ok()
    };
    assert!(snapshot(&replica).is_some());
    replica.stop_reason = Some("unsupported version".into());
    assert_eq!(snapshot(&replica), None);
}

#[test]
fn leader_of_unused_queue_proposes_nothing() {
    let plain = QueueSpec {
        settings: Settings { max_length: Some(7), ..Settings::new(Semantics::Quorum) }.into(),
        ..at_least_once_spec()
    };
    let mut replica = Replica::new(KeyspaceId(1), Arc::default());
    replica.become_leader(1, &plain);
    assert_eq!(replica.next_proposal(Timestamp(1)), None, "the queue is unused");
    let shorter = Settings { max_length: Some(5), ..Settings::new(Semantics::Quorum) };
    replica.configure(&QueueSpec { settings: shorter.into(), ..plain.clone() });
    assert_eq!(replica.next_proposal(Timestamp(1)), None, "a policy change does not count as use");
    replica.submit_internal(QueueCommand::Tick);
    let mut machine = QueueStateMachine::new(LATEST);
    let entry = replica.next_proposal(Timestamp(1)).expect("a command is pending");
    machine.apply(entry, &mut Vec::new()).expect("valid entry");
    assert_eq!(
        machine.queue().unwrap().settings().max_length,
        Some(5),
        "the first entry has the latest settings"
    );
}

/// A policy can change while the queue has no leader, or the leader can fail before committing the
/// change.
#[test]
fn new_leader_proposes_the_settings_of_its_node() {
    let with_max_length = |max_length| QueueSpec {
        settings: Settings { max_length: Some(max_length), ..Settings::new(Semantics::Quorum) }
            .into(),
        ..at_least_once_spec()
    };
    let mut replica = Replica::new(KeyspaceId(1), Arc::default());
    let apply = |replica: &mut Replica| {
        if let Some(entry) = replica.next_proposal(Timestamp(1)) {
            replica.machine.apply(entry, &mut Vec::new()).expect("valid entry");
            replica.leader.as_mut().expect("only a leader proposes").proposals.on_committed();
        }
        replica.machine.queue().unwrap().settings().max_length
    };
    replica.become_leader(1, &with_max_length(7));
    replica.submit_internal(QueueCommand::Tick);
    assert_eq!(apply(&mut replica), Some(7));
    replica.step_down();
    replica.configure(&with_max_length(5));
    assert_eq!(apply(&mut replica), Some(7), "there is no leader");
    replica.become_leader(2, &with_max_length(5));
    assert_eq!(apply(&mut replica), Some(5));
    replica.configure(&with_max_length(3));
    assert!(
        replica.next_proposal(Timestamp(1)).is_some(),
        "the change is proposed but never committed"
    );
    replica.become_leader(4, &with_max_length(3));
    assert_eq!(apply(&mut replica), Some(3));
    replica.become_leader(5, &with_max_length(3));
    assert_eq!(replica.next_proposal(Timestamp(1)), None, "the settings are up to date");

    // The node of this leader catches up with the metadata.
    replica.become_leader(6, &with_max_length(7));
    replica.withhold_settings();
    replica.configure(&with_max_length(5));
    assert_eq!(apply(&mut replica), Some(3), "outdated settings are not proposed");
    replica.release_settings(&with_max_length(1));
    assert_eq!(apply(&mut replica), Some(1));
}

#[test]
fn empty_batch_skips_lost_commands() {
    let mut machine = QueueStateMachine::new(LATEST);
    for skips in [false, true] {
        let mut entry = BytesMut::new();
        command::begin_entry(&mut entry, LATEST, Timestamp(1));
        if skips {
            command::write_batch(&mut entry, LOST_BOOT, 9, std::iter::empty());
        }
        command::write_batch(&mut entry, LOST_BOOT, 9, std::iter::once(&consume(LOST_BOOT, 1)));
        machine.apply(entry.freeze(), &mut Vec::new()).expect("valid entry");
        assert_eq!(machine.subscriptions().len(), usize::from(skips));
    }
}

fn leader_state() -> LeaderState {
    let proposals = Proposals::new(command::TARGET_ENTRY_BYTES, Millis(20));
    LeaderState { term: 1, proposals, ..LeaderState::default() }
}

/// A leader that applies its proposals at once and lets acknowledgements wait for 20 ms.
struct DeferringLeader {
    replica: Replica,
    next_number: u64,
}

impl DeferringLeader {
    /// Consumer 1, with a prefetch of 1, holds the first of `count` messages.
    fn with_messages(count: usize) -> Self {
        let mut replica = Replica::new(KeyspaceId(1), Arc::default());
        replica.leader = Some(leader_state());
        let mut leader = Self { replica, next_number: 1 };
        leader.submit(&consume(LOST_BOOT, 1));
        (0..count).for_each(|_| leader.publish(1));
        assert!(leader.commit(0));
        leader
    }

    fn submit(&mut self, command: &QueueCommand) {
        let mut out = BytesMut::new();
        command::write_batch(&mut out, LOST_BOOT, self.next_number, std::iter::once(command));
        self.next_number += 1;
        self.replica.on_commands(out.freeze()).expect("valid batch");
    }

    fn publish(&mut self, bytes: usize) {
        let message = Message::from_parts("", "q", &[0, 0], &vec![0; bytes]);
        let (priority, ttl, restored) = (None, None, None);
        let publish = PublishedMessage {
            persistent: true,
            priority,
            ttl,
            restored,
            is_forwarded: false,
            admission: Admission::Normal,
            message,
        };
        self.submit(&QueueCommand::Publish(publish));
    }

    fn report_sent(&mut self, bytes: u64) {
        self.submit(&QueueCommand::Sent { consumer: ConsumerId(1), messages: 1, bytes });
    }

    fn settle_first(&mut self, outcome: client_api::request::Outcome) {
        let ranges = vec![SeqRange { holder: Some(ConsumerId(1)), first: Seq(1), last: Seq(1) }];
        self.submit(&QueueCommand::Settle { ranges, outcome: Settlement::Client(outcome) });
    }

    fn ack_first(&mut self) {
        self.settle_first(client_api::request::Outcome::Accept);
    }

    /// Returns whether an entry was due at `now`.
    fn commit(&mut self, now: u64) -> bool {
        let Some(entry) = self.replica.next_proposal(Timestamp(now)) else { return false };
        self.replica.machine.apply(entry, &mut Vec::new()).expect("valid entry");
        self.replica.leader.as_mut().expect("is the leader").proposals.on_committed();
        true
    }
}

#[test]
fn acknowledgement_shares_an_entry_with_the_next_publish() {
    let mut leader = DeferringLeader::with_messages(1);
    leader.report_sent(1);
    leader.ack_first();
    assert!(!leader.commit(1));
    leader.publish(1);
    assert!(leader.commit(2));
    let queue = leader.replica.machine.queue().unwrap();
    assert_eq!((queue.ready_count(), queue.unsettled_count()), (0, 1));
    assert_eq!(leader.replica.flush_deadline(), None);
}

#[test]
fn acknowledgement_is_proposed_after_the_delay() {
    let mut leader = DeferringLeader::with_messages(1);
    leader.ack_first();
    assert!(!leader.commit(5));
    assert_eq!(leader.replica.flush_deadline(), Some(Timestamp(25)));
    assert!(!leader.commit(24));
    assert!(leader.commit(25));
    assert_eq!(leader.replica.machine.queue().unwrap().unsettled_count(), 0);
}

#[test]
fn commands_that_a_delivery_depends_on_are_not_deferred() {
    let mut backlog = DeferringLeader::with_messages(2);
    backlog.report_sent(1);
    assert!(!backlog.commit(1), "the consumer is limited by its prefetch, not by its window");
    backlog.ack_first();
    assert!(backlog.commit(1));

    let mut in_flight = DeferringLeader::with_messages(1);
    in_flight.publish(1);
    assert!(in_flight.replica.next_proposal(Timestamp(1)).is_some());
    in_flight.ack_first();
    assert!(in_flight.replica.next_proposal(Timestamp(1)).is_some());

    let mut full_window = DeferringLeader::with_messages(0);
    full_window.publish(1 << 20);
    assert!(full_window.commit(1));
    full_window.report_sent(1 << 20);
    assert!(full_window.commit(1));

    let mut requeue = DeferringLeader::with_messages(1);
    requeue.settle_first(client_api::request::Outcome::Return);
    assert!(requeue.commit(1));
}

#[test]
fn acknowledgement_of_a_cancelled_consumer_is_not_deferred() {
    let mut leader = DeferringLeader::with_messages(1);
    leader.submit(&QueueCommand::Cancel { consumer: ConsumerId(1) });
    assert!(leader.commit(1));
    leader.ack_first();
    assert!(leader.commit(1));
}

#[test]
fn query_needs_no_entry_unless_it_has_an_effect_or_a_timer_is_due() {
    let get = QueueCommand::get(ConnectionId(1), AckMode::Client, u64::MAX);
    let ask = |expires: Option<Millis>, query: &QueueCommand, now: u64| {
        let spec = QueueSpec {
            id: QueueId(9),
            vhost: "/".into(),
            name: "q".into(),
            durable: true,
            keeps_transient: false,
            settings: Settings { expires, ..Settings::new(Semantics::Quorum) }.into(),
            dead_letter: None,
            placement: Placement::Quorum { members: Vec::new(), initial_leader: None },
        };
        let mut replica = Replica::new(KeyspaceId(1), Arc::default());
        replica.become_leader(1, &spec);
        if let Some(entry) = replica.next_proposal(Timestamp(1)) {
            replica.machine.apply(entry, &mut Vec::new()).expect("valid entry");
            replica.leader.as_mut().unwrap().proposals.on_committed();
        }
        let reply = replica.query(Timestamp(now), &spec, LOST_BOOT, query).unwrap_or(Reply::Lost);
        (reply, replica.next_proposal(Timestamp(now)).is_some())
    };
    let expires = Some(Millis(100));
    assert!(matches!(ask(None, &get, 2), (Reply::Empty, false)));
    assert!(matches!(ask(None, &QueueCommand::Purge, 2), (Reply::Lost, false)));
    assert!(matches!(ask(expires, &get, 2), (Reply::Lost, false)));
    assert!(matches!(ask(expires, &QueueCommand::Count, 2), (Reply::Counted(_), false)));
    assert!(matches!(ask(expires, &QueueCommand::Count, 200), (Reply::Lost, true)));
}
