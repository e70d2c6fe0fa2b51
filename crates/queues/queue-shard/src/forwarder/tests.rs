mod context;
mod group_lanes;
mod set_aside;

use amq_protocol_types::FieldTable;
use message::properties::Properties;
use metadata::command::{Command as MetadataCommand, DeclareQueue};
use metadata::objects::binding::{Binding, Destination};
use model::id::NodeId;
use model::message::Message;
use model::settings::Overflow;
use queue_core::command::{Command as QueueCommand, NewMessage as CoreEnqueue};
use queue_core::settings::{Semantics, Settings};
use runtime::memory::Pool;

use super::*;
use crate::body_cache::CachedBody;
use crate::command::{QueueCounts, QueueOp};
use crate::rpc;
use crate::spec::{DeadLetterTarget, Placement};

const EXPIRED: Cause = Cause::DeadLetter(DeadLetterReason::Expired);

/// A forwarder with simulated target queues.
struct Fixture {
    cx: ShardContext,
    spec: QueueSpec,
    queue: Queue,
    bodies: BodyCache,
    forwarder: Forwarder,
    last_seq: Seq,
    pending_receipts: Vec<ForwardReceipt>,
    /// The targets whose consumers keep up.
    draining: Vec<QueueId>,
    /// What the queue has recorded from [`ForwardProgress::confirmed`].
    confirmed: BTreeMap<Seq, Vec<QueueId>>,
    last_published: Option<Message>,
}

impl Fixture {
    fn new(at_least_once: bool) -> Self {
        let cx = context::test_context();
        let settings = Settings {
            dead_letter: true,
            at_least_once,
            overflow: Overflow::RejectPublish,
            ..Settings::new(Semantics::Quorum)
        };
        let dead_letter = Some(DeadLetterTarget { exchange: "".into(), routing_key: None });
        Self {
            queue: Queue::new(settings.clone(), cx.now),
            cx,
            spec: QueueSpec {
                id: QueueId(100),
                vhost: "/".into(),
                name: "q".into(),
                durable: true,
                keeps_transient: false,
                settings: settings.into(),
                dead_letter,
                placement: Placement::Quorum { members: Vec::new(), initial_leader: None },
            },
            bodies: BodyCache::default(),
            forwarder: Forwarder::default(),
            last_seq: Seq(0),
            pending_receipts: Vec::new(),
            draining: Vec::new(),
            confirmed: BTreeMap::new(),
            last_published: None,
        }
    }

    fn declare(&self, name: &str) -> QueueId {
        self.declare_with(name, FieldTable::default(), Vec::new())
    }

    fn declare_with(&self, name: &str, arguments: FieldTable, members: Vec<NodeId>) -> QueueId {
        let declare = DeclareQueue {
            vhost: "/".into(),
            name: name.into(),
            generated: false,
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments,
            user: "guest".into(),
            home: NodeId(1),
            members,
            offline_members: Vec::new(),
        };
        self.apply(MetadataCommand::DeclareQueue(declare));
        self.cx.router.state().queue("/", name).unwrap().id
    }

    fn apply(&self, command: MetadataCommand) {
        let mut state = (*self.cx.router.state()).clone();
        state.apply(command).unwrap();
        self.cx.router.state.store(state.into());
    }

    /// Also makes `amq.topic` the dead letter exchange.
    fn bind_to_topic(&mut self, queue: &str, key: &str) -> Binding {
        let exchange = "amq.topic".into();
        self.spec.dead_letter = Some(DeadLetterTarget { exchange, routing_key: None });
        let binding = Binding {
            vhost: "/".into(),
            source: "amq.topic".into(),
            destination: Destination::Queue(queue.into()),
            routing_key: key.into(),
            arguments: FieldTable::default(),
        };
        self.apply(MetadataCommand::Bind(binding.clone()));
        binding
    }

    /// Adds dead letters that are routed to the queues `a` and `b`, if declared.
    fn expire(&mut self, count: u64, bytes: u32) {
        self.expire_with_headers(count, bytes, b"\x02CCA\0\0\0\x06S\0\0\0\x01b");
    }

    fn expire_with_headers(&mut self, count: u64, bytes: u32, headers: &[u8]) {
        self.expire_with(
            count,
            bytes,
            &Properties { headers: Some(headers), ..Properties::default() },
        );
    }

    fn expire_with(&mut self, count: u64, bytes: u32, properties: &Properties<'_>) {
        let message = Message::from_parts("", "a", &properties.encode(), &vec![0; bytes as usize]);
        for _ in 0..count {
            self.last_seq = self.last_seq.next();
            let enqueue = CoreEnqueue {
                seq: self.last_seq,
                bytes,
                properties_bytes: 0,
                priority: None,
                ttl: Some(Millis(0)),
                group: None,
                restored: None,
            };
            self.queue.apply(self.cx.now, QueueCommand::Enqueue(enqueue), &mut Vec::new());
            self.bodies
                .insert(self.last_seq, CachedBody { message: message.clone(), journalled: true });
            self.forwarder.push(self.last_seq, EXPIRED);
        }
    }

    /// Advances the clock by `millis` and runs one batch.
    fn run_batch(&mut self, millis: u64) {
        self.cx.now = self.cx.now + Millis(millis);
        let source = SourceQueue { spec: &self.spec, backlog: &self.queue, bodies: &self.bodies };
        self.forwarder.pump(&mut self.cx, source);
        let mut batches = VecDeque::new();
        self.cx.inbox.drain_into(&mut batches);
        for command in batches.into_iter().flat_map(|batch| batch.commands) {
            match command {
                Command::Queue(_, QueueOp::DeadLettered { result }) => {
                    self.forwarder.on_result(&self.cx, source, result);
                }
                Command::Publish(Enqueue {
                    confirm_target: ConfirmTarget::Forwarder(receipt),
                    content,
                    ..
                }) => {
                    self.last_published = Some(content.message().clone());
                    self.pending_receipts.push(*receipt);
                }
                Command::Queue(
                    target,
                    QueueOp::Request(rpc::command::QueueCommand::Count, reply_to),
                ) => {
                    let is_draining = self.draining.contains(&target);
                    let counts =
                        QueueCounts { ready: 0, consumers: 1, is_draining, is_forwarding: false };
                    reply_to.send(rpc::response::Reply::Counted(counts));
                }
                other => panic!("{other:?}"),
            }
        }
        let progress = self.forwarder.take_progress();
        for (seq, target) in progress.confirmed {
            self.confirmed.entry(seq).or_default().push(target);
        }
        for seq in progress.finished {
            self.queue.apply(self.cx.now, QueueCommand::AckDeadLetter { seq }, &mut Vec::new());
        }
    }

    /// Simulates ten seconds in which only `target` responds. Returns the sequence numbers it
    /// received.
    fn serve(&mut self, target: QueueId, accepted: Option<bool>) -> Vec<u64> {
        let mut seen = Vec::new();
        for _ in 0..100 {
            self.run_batch(100);
            for mut receipt in
                self.pending_receipts.extract_if(.., |sent| sent.result.lane.0 == target)
            {
                seen.push(receipt.result.seq.0);
                receipt.result.accepted = accepted;
            }
        }
        seen
    }

    fn change_leader(&mut self) {
        self.forwarder = Forwarder::default();
        for (seq, _) in self.queue.dead_letters() {
            self.forwarder.resume(
                seq,
                EXPIRED,
                self.confirmed.get(&seq).map_or(&[], Vec::as_slice),
            );
        }
    }

    fn discarded(&self, reason: DiscardReason) -> u64 {
        self.cx.discards.get().discarded[reason as usize]
    }
}

#[test]
fn an_unavailable_target_is_probed_with_one_message_and_then_gets_all_in_order() {
    for at_least_once in [false, true] {
        let mut fixture = Fixture::new(at_least_once);
        let a = fixture.declare("a");
        fixture.expire(600, 1);
        let probes = fixture.serve(a, None).split_off(MAX_BATCH_MESSAGES);
        assert!(probes.len() < 12 && probes.iter().all(|seq| *seq == 1), "{probes:?}");
        assert_eq!(fixture.cx.memory.budget.dead_letters.used(), 0);
        assert!(fixture.serve(a, Some(true)).into_iter().eq(1..=600));
        assert_eq!((fixture.queue.dead_letter_count(), fixture.forwarder.deadline()), (0, None));
    }
}

#[test]
fn slow_forwarding_pauses() {
    let mut fixture = Fixture::new(false);
    fixture.cx.journal = Arc::new(context::NoopBackend { tick: 100, ..Default::default() });
    let target = fixture.declare("a");
    fixture.expire(3, 1);
    for _ in 0..3 {
        fixture.run_batch(1);
        assert_eq!(fixture.pending_receipts.len(), 1);
    }
    assert_eq!(fixture.serve(target, Some(true)), [1, 2, 3]);
}

#[test]
fn a_message_that_takes_too_many_routing_steps_is_kept() {
    let mut fixture = Fixture::new(false);
    let target = fixture.declare("a");
    let wildcard = fixture.bind_to_topic("a", &format!("#{}", ".a".repeat(100)));
    fixture.bind_to_topic("a", "a");
    let keys = [&b"S\0\0\0\xfd"[..], ["a"; 127].join(".").as_bytes()].concat().repeat(400);
    let length = u32::try_from(keys.len()).unwrap().to_be_bytes();
    fixture.expire_with_headers(1, 1, &[&b"\x02CCA"[..], &length, &keys].concat());
    assert!(fixture.serve(target, Some(true)).is_empty());
    fixture.apply(MetadataCommand::Unbind(wildcard));
    assert_eq!(fixture.serve(target, Some(true)), [1]);
}

#[test]
fn a_refusing_target_causes_no_duplicates_in_the_others() {
    for (at_least_once, pending) in [(false, 0), (true, 3)] {
        let mut fixture = Fixture::new(at_least_once);
        let (a, b) = (fixture.declare("a"), fixture.declare("b"));
        fixture.expire(3, 1);
        assert_eq!(fixture.serve(a, Some(true)), [1, 2, 3]);
        fixture.serve(b, Some(false));
        assert_eq!(fixture.queue.dead_letter_count(), pending);
        assert_eq!(fixture.discarded(DiscardReason::DeadLetterRefused), 3 - pending);
        assert!(fixture.serve(b, Some(true)).into_iter().eq(1..=pending));
        assert!(fixture.pending_receipts.is_empty());
        assert_eq!(fixture.queue.dead_letter_count(), 0);
    }
}

#[test]
fn a_new_leader_skips_the_targets_that_have_confirmed() {
    let mut fixture = Fixture::new(true);
    let (a, b) = (fixture.declare("a"), fixture.declare("b"));
    fixture.expire(3, 1);
    assert_eq!(fixture.serve(a, Some(true)), [1, 2, 3]);
    fixture.serve(b, Some(false));
    fixture.change_leader();
    assert_eq!(fixture.serve(b, Some(true)), [1, 2, 3]);
    assert!(fixture.pending_receipts.is_empty());
    assert_eq!(fixture.queue.dead_letter_count(), 0);
}

#[test]
fn a_new_leader_without_routes_keeps_a_partly_confirmed_letter() {
    let mut fixture = Fixture::new(true);
    fixture.expire(1, 1);
    fixture.confirmed.insert(Seq(1), vec![QueueId(77)]);
    fixture.change_leader();
    fixture.run_batch(0);
    let b = fixture.declare("b");
    assert_eq!(fixture.serve(b, Some(true)), [1]);
}

#[test]
fn confirmations_are_not_recorded_while_all_targets_keep_up() {
    let mut fixture = Fixture::new(true);
    fixture.declare("a");
    fixture.declare("b");
    fixture.expire(1, 1);
    fixture.run_batch(0);
    while let Some(receipt) = fixture.pending_receipts.pop() {
        receipt.complete(true);
        fixture.run_batch(1);
        fixture.run_batch(1);
    }
    assert_eq!((fixture.queue.dead_letter_count(), fixture.confirmed.len()), (0, 0));
    assert!(fixture.forwarder.unreported.is_empty());
}

#[test]
fn a_silent_target_holds_bounded_memory_and_does_not_block_the_others() {
    let mut fixture = Fixture::new(false);
    fixture.cx.memory.budget.dead_letters = Pool::new(1_000_000);
    let (a, b) = (fixture.declare("a"), fixture.declare("b"));
    fixture.expire(20, 100_000);
    assert!(fixture.serve(a, Some(true)).into_iter().eq(1..=20));
    assert_eq!(fixture.pending_receipts.len(), 1);
    assert!(fixture.serve(b, Some(true)).into_iter().eq(1..=20));
    assert_eq!(fixture.queue.dead_letter_count(), 0);
}

#[test]
fn every_copy_waits_for_the_memory_budget() {
    let mut fixture = Fixture::new(false);
    fixture.cx.memory.budget.dead_letters = Pool::new(1_000);
    fixture.declare("a");
    fixture.declare("b");
    fixture.expire(5, 1_000);
    fixture.run_batch(0);
    fixture.run_batch(5_000);
    assert_eq!(fixture.pending_receipts.len(), 1);
}

#[test]
fn unroutable_dead_letters_are_not_read_again_until_the_routes_change() {
    let mut fixture = Fixture::new(true);
    fixture.expire(3, 1);
    fixture.run_batch(0);
    let bodies = std::mem::take(&mut fixture.bodies);
    fixture.run_batch(100_000);
    assert_eq!(fixture.forwarder.missing_bodies().count(), 0);
    let a = fixture.declare("a");
    fixture.run_batch(0);
    assert_eq!(fixture.forwarder.missing_bodies().count(), 3);
    fixture.bodies = bodies;
    assert_eq!(fixture.serve(a, Some(true)), [1, 2, 3]);
}

#[test]
fn waiting_dead_letters_follow_a_changed_route() {
    let mut fixture = Fixture::new(false);
    let (a, c) = (fixture.declare("a"), fixture.declare("c"));
    fixture.expire(3, 1);
    fixture.serve(a, None);
    fixture.spec.dead_letter.as_mut().unwrap().routing_key = Some("c".into());
    assert_eq!(fixture.serve(c, Some(true)), [1, 2, 3]);
    assert!(fixture.forwarder.is_idle());
}

#[test]
fn only_large_fanout_loops_are_cut() {
    assert!((0..=6).all(|visited| !route::exceeds_loop_copy_limit(visited, 6 - visited)));
    assert!(!route::exceeds_loop_copy_limit(0, 5_000) && !route::exceeds_loop_copy_limit(1, 5_000));
    assert!(route::exceeds_loop_copy_limit(2, 10));
}

#[test]
fn during_an_alarm_a_letter_for_several_queues_waits() {
    let mut fixture = Fixture::new(true);
    fixture.cx.cluster = Arc::new(context::StubCluster { has_alarm: true, marked: None });
    let (a, _) = (fixture.declare("a"), fixture.declare("b"));
    fixture.expire(2, 1);
    assert!(fixture.serve(a, Some(true)).is_empty());
    fixture.cx.cluster = Arc::new(context::StubCluster::default());
    assert_eq!(fixture.serve(a, Some(true)), [1, 2]);
}

#[test]
fn an_alarm_also_stops_the_copies_that_their_targets_have_refused() {
    let mut fixture = Fixture::new(true);
    let (a, b) = (fixture.declare("a"), fixture.declare("b"));
    fixture.expire(1, 1);
    fixture.run_batch(1);
    fixture.cx.cluster = Arc::new(context::StubCluster { has_alarm: true, marked: None });
    assert_eq!((fixture.serve(a, Some(false)), fixture.serve(b, Some(false))), (vec![1], vec![1]));
    assert!(fixture.serve(a, Some(true)).is_empty());
    fixture.draining = vec![a];
    assert_eq!(fixture.serve(a, Some(true)), [1]);
    assert_eq!(fixture.serve(b, Some(true)), [1], "the last copy needs no more space");
}

#[test]
fn far_beyond_a_storage_limit_a_retry_loop_continues_but_a_long_chain_waits() {
    let fixture = Fixture::new(false);
    fixture.declare("a");
    let mut message = Message::from_parts("", "a", &[0, 0], b"");
    let exchange = fixture.spec.dead_letter.as_ref().unwrap().exchange.clone();
    let mut hops = 0;
    loop {
        let name = format!("orders.retry.{hops}").into();
        let spec = QueueSpec { name, ..QueueSpec::clone(&fixture.spec) };
        let letter = PendingLetter { seq: Seq(1), cause: EXPIRED, set_aside: None };
        let routed = RoutedLetter::new(&fixture.cx, &spec, &exchange, letter, &message);
        if routed.is_restricted(&fixture.cx, true) || hops == 100 {
            break;
        }
        (message, hops) = (routed.content.message().clone(), hops + 1);
    }
    assert!((12..20).contains(&hops), "{hops}");
}

#[test]
fn during_an_alarm_a_fanout_proceeds_only_while_all_targets_drain() {
    let mut fixture = Fixture::new(false);
    fixture.cx.cluster = Arc::new(context::StubCluster { has_alarm: true, marked: None });
    let a = fixture.declare("a");
    fixture.expire(1, 300_000);
    assert_eq!(fixture.serve(a, Some(true)), [1], "one target needs no more space");

    let b = fixture.declare("b");
    fixture.expire(5, 300_000);
    fixture.draining = vec![a];
    assert!(fixture.serve(a, Some(true)).is_empty());
    assert!(fixture.forwarder.is_caught_up(), "later messages are not held up");
    fixture.draining = vec![a, b];
    assert_eq!(fixture.serve(a, Some(true)), [2, 3], "b has not confirmed its allowance");
    fixture.draining = vec![b];
    assert_eq!(fixture.serve(b, Some(true)), [2, 3]);
    fixture.cx.cluster = Arc::new(context::StubCluster::default());
    assert_eq!(fixture.serve(b, Some(true)), [4, 5, 6]);
}

#[test]
fn letters_reach_a_marked_target_only_as_fast_as_its_consumers_take_them() {
    for at_least_once in [false, true] {
        let mut fixture = Fixture::new(at_least_once);
        let a = fixture.declare("a");
        fixture.cx.cluster = Arc::new(context::StubCluster { has_alarm: false, marked: Some(a) });
        fixture.expire(5, 300_000);
        assert!(fixture.serve(a, Some(true)).is_empty());
        assert_eq!(fixture.queue.dead_letter_count(), 5);

        fixture.draining = vec![a];
        (0..100).for_each(|_| fixture.run_batch(100));
        assert_eq!(fixture.pending_receipts.len(), 2, "the allowance is not confirmed yet");
        assert_eq!(fixture.serve(a, Some(true)), [1, 2, 3, 4, 5]);
    }
}

#[test]
fn a_marked_target_does_not_hold_up_the_others_and_gets_its_letters_when_the_mark_ends() {
    let mut fixture = Fixture::new(true);
    let (a, b) = (fixture.declare("a"), fixture.declare("b"));
    fixture.cx.cluster = Arc::new(context::StubCluster { has_alarm: false, marked: Some(a) });
    fixture.expire(3, 1);
    assert_eq!(fixture.serve(b, Some(true)), [1, 2, 3]);
    assert!(fixture.serve(a, Some(true)).is_empty());
    fixture.cx.cluster = Arc::new(context::StubCluster::default());
    assert_eq!(fixture.serve(a, Some(true)), [1, 2, 3]);
    assert_eq!(fixture.queue.dead_letter_count(), 0);
}

#[test]
fn a_marked_source_forwards_its_letters() {
    let mut fixture = Fixture::new(true);
    let (a, marked) = (fixture.declare("a"), Some(fixture.spec.id));
    fixture.cx.cluster = Arc::new(context::StubCluster { has_alarm: false, marked });
    fixture.expire(3, 1);
    assert_eq!(fixture.serve(a, Some(true)), [1, 2, 3]);
}

#[test]
fn a_virtual_host_cannot_flood_the_inboxes_with_small_copies() {
    let mut fixture = Fixture::new(false);
    for name in (0..32).map(|index| index.to_string()) {
        fixture.declare(&name);
        fixture.bind_to_topic(&name, "a");
    }
    fixture.expire(300, 1);
    (0..20).for_each(|_| fixture.run_batch(25));
    assert_eq!(fixture.pending_receipts.len(), MAX_POSTED_LETTERS);
    fixture.pending_receipts.iter_mut().for_each(ForwardReceipt::on_arrived);
    (0..20).for_each(|_| fixture.run_batch(25));
    assert_eq!(fixture.pending_receipts.len(), 32 * 300);
}
