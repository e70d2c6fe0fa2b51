//! Property tests: under random commands, the state machine matches the model and keeps its
//! invariants.

use std::collections::BTreeSet;

use model::id::{ConsumerId, Seq};
use model::scheduling::Scheduling;
use model::settings::{DelayedRetry, Overflow, RetryType};
use model::time::{Millis, Timestamp};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use queue_core::command::{Command, NewMessage, Outcome, Reply, Subscription};
use queue_core::effect::Effect;
use queue_core::queue::browse::Stage;
use queue_core::queue::{Queue, UnsettledDelivery};
use queue_core::settings::{Semantics, Settings};

use crate::fixture::detach;
use crate::model::{MessageState, Model};

/// A generated action. Indices select among the consumers and messages that exist when it runs.
#[derive(Debug, Clone)]
enum Step {
    Enqueue { bytes: u32, priority: Option<u8>, ttl: Option<u64> },
    Consume(Subscription),
    Cancel(usize),
    Detach([usize; 2], bool),
    RequireGrants(usize),
    Grant(usize, u32),
    Sent(usize, u32, u64),
    Get { no_ack: bool },
    Acquire(usize),
    RemoveAcquired(usize),
    Settle { holder: usize, start: usize, span: usize, outcome: Outcome, more: bool },
    SettleAll { holder: usize, outcome: Outcome },
    AckDeadLetter(usize),
    Purge,
    Delete { if_unused: bool, if_empty: bool },
    Configure(Settings),
    Touch,
    Tick,
    Advance(u64),
    Restart,
    Snapshot,
}

fn settings(semantics: Semantics) -> impl Strategy<Value = Settings> {
    let limits = (
        option::weighted(0.3, 0..8_u64),
        option::weighted(0.2, 0..200_u64),
        prop_oneof![
            3 => Just(Overflow::DropHead),
            1 => Just(Overflow::RejectPublish),
            1 => Just(Overflow::RejectPublishDlx),
        ],
    );
    let times = (
        option::weighted(0.3, (0..40_u64).prop_map(Millis)),
        option::weighted(0.3, (1..60_u64).prop_map(Millis)),
        option::weighted(0.3, (1..30_u64).prop_map(Millis)),
        option::weighted(0.3, (0..3_u8, 0..20_u64, 0..40_u64)),
    );
    let rest = (
        any::<bool>(),
        option::weighted(0.3, 0..4_u32),
        option::weighted(0.5, 0..6_u8),
        any::<bool>(),
        proptest::bool::weighted(0.3),
    );
    (limits, times, rest).prop_map(move |(limits, times, rest)| Settings {
        max_length: limits.0,
        max_length_bytes: limits.1,
        overflow: limits.2,
        message_ttl: times.0,
        expires: times.1,
        consumer_timeout: times.2,
        scheduling: Scheduling {
            retry: times.3.map(|(index, min, max)| {
                let types = [RetryType::Failed, RetryType::Returned, RetryType::All];
                DelayedRetry::linear(types[usize::from(index)], Millis(min), Millis(max))
            }),
            ..Scheduling::default()
        },
        auto_delete: rest.0,
        delivery_limit: rest.1,
        max_priority: rest.2,
        dead_letter: rest.0 != rest.3,
        at_least_once: rest.2.is_some(),
        single_active_consumer: rest.4,
        ..Settings::new(semantics)
    })
}

fn subscription() -> impl Strategy<Value = Subscription> {
    (
        0..4_u16,
        proptest::bool::weighted(0.25),
        proptest::bool::weighted(0.15),
        proptest::bool::weighted(0.05),
        -1..2_i32,
        option::weighted(0.2, (1..30_u64).prop_map(Millis)),
        prop_oneof![3 => Just(0_u32), 1 => 1..300_u32],
    )
        .prop_map(
            |(prefetch, requires_grants, no_ack, exclusive, priority, timeout, window_bytes)| {
                let consumer = ConsumerId(0);
                Subscription {
                    consumer,
                    prefetch,
                    requires_grants,
                    has_link_credit: false,
                    no_ack,
                    exclusive,
                    priority,
                    timeout,
                    window_bytes,
                    credit_bytes: 0,
                }
            },
        )
}

fn outcome() -> impl Strategy<Value = Outcome> {
    prop_oneof![
        4 => Just(Outcome::Accept),
        2 => Just(Outcome::Return),
        1 => Just(Outcome::Retry),
        1 => Just(Outcome::Discard),
        1 => Just(Outcome::Lost),
        1 => Just(Outcome::Unreadable),
    ]
}

fn step(semantics: Semantics) -> impl Strategy<Value = Step> {
    let ttl = option::weighted(0.3, 0..40_u64);
    let enqueue = (0..60_u32, option::of(0..12_u8), ttl);
    let settle = (any::<usize>(), 0..8_usize, 0..4_usize, outcome());
    prop_oneof![
        30 => enqueue
            .prop_map(|(bytes, priority, ttl)| Step::Enqueue { bytes, priority, ttl }),
        8 => subscription().prop_map(Step::Consume),
        3 => any::<usize>().prop_map(Step::Cancel),
        3 => any::<([usize; 2], bool)>().prop_map(|(picks, failed)| Step::Detach(picks, failed)),
        2 => any::<usize>().prop_map(Step::RequireGrants),
        6 => (any::<usize>(), 0..4_u32).prop_map(|(pick, count)| Step::Grant(pick, count)),
        5 => (any::<usize>(), 0..4_u32, 0..90_u64)
            .prop_map(|(pick, messages, bytes)| Step::Sent(pick, messages, bytes)),
        5 => any::<bool>().prop_map(|no_ack| Step::Get { no_ack }),
        8 => any::<usize>().prop_map(Step::Acquire),
        3 => any::<usize>().prop_map(Step::RemoveAcquired),
        25 => (settle, proptest::bool::weighted(0.2)).prop_map(|(settle, more)| {
            let (holder, start, span, outcome) = settle;
            Step::Settle { holder, start, span, outcome, more }
        }),
        4 => (any::<usize>(), outcome())
            .prop_map(|(holder, outcome)| Step::SettleAll { holder, outcome }),
        3 => any::<usize>().prop_map(Step::AckDeadLetter),
        1 => Just(Step::Purge),
        1 => any::<(bool, bool)>()
            .prop_map(|(if_unused, if_empty)| Step::Delete { if_unused, if_empty }),
        2 => settings(semantics).prop_map(Step::Configure),
        1 => Just(Step::Touch),
        4 => Just(Step::Tick),
        10 => (0..25_u64).prop_map(Step::Advance),
        1 => Just(Step::Restart),
        2 => Just(Step::Snapshot),
    ]
}

struct Harness {
    queue: Queue,
    model: Model,
    /// A queue decoded from the last snapshot that has received the same commands since.
    replica: Option<Queue>,
    now: Timestamp,
    next_seq: u64,
    next_consumer: u64,
    /// Messages that were enqueued and not yet released.
    present: BTreeSet<Seq>,
}

impl Harness {
    fn new(settings: Settings) -> Self {
        let now = Timestamp(1_000);
        Self {
            queue: Queue::new(settings.clone(), now),
            model: Model::new(settings, now),
            replica: None,
            now,
            next_seq: 1,
            next_consumer: 1,
            present: BTreeSet::new(),
        }
    }

    /// Picks an existing consumer or, occasionally, an unknown ID.
    fn consumer(&self, pick: usize) -> ConsumerId {
        let consumers = &self.model.consumers;
        match consumers.get(pick % (consumers.len() + 1)) {
            Some(consumer) => consumer.subscription.consumer,
            None => ConsumerId(9_999),
        }
    }

    fn holder(&self, pick: usize) -> Option<ConsumerId> {
        if pick % 7 == 6 { None } else { Some(self.consumer(pick)) }
    }

    fn perform(&mut self, step: Step) {
        let command = match step {
            Step::Enqueue { bytes, priority, ttl } => {
                let seq = Seq(self.next_seq);
                // Sequence numbers may have gaps.
                self.next_seq += if bytes % 10 == 0 { 3 } else { 1 };
                Command::Enqueue(NewMessage {
                    seq,
                    bytes,
                    properties_bytes: 0,
                    priority,
                    ttl: ttl.map(Millis),
                    group: None,
                    restored: None,
                })
            }
            Step::Consume(subscription) => {
                let consumer = ConsumerId(self.next_consumer);
                self.next_consumer += 1;
                Command::Consume(Subscription { consumer, ..subscription })
            }
            Step::Cancel(pick) => Command::Cancel { consumer: self.consumer(pick) },
            Step::Detach(picks, failed) => {
                let gets: Vec<u64> = (0..self.next_seq).step_by(1 + picks[0] % 5).collect();
                detach(&picks.map(|pick| self.consumer(pick).0), &gets, failed)
            }
            Step::RequireGrants(pick) => Command::RequireGrants { consumer: self.consumer(pick) },
            Step::Grant(pick, count) => Command::Grant { consumer: self.consumer(pick), count },
            Step::Sent(pick, messages, bytes) => {
                Command::Sent { consumer: self.consumer(pick), messages, bytes }
            }
            Step::Get { no_ack } => Command::Get { no_ack },
            Step::Acquire(pick) => {
                let seq = self.present.iter().nth(pick % self.present.len().max(1));
                Command::Acquire { seq: seq.copied().unwrap_or(Seq(1)) }
            }
            Step::RemoveAcquired(pick) => {
                let count = self.model.unsettled().count().max(1);
                let held = self.model.unsettled().nth(pick % count);
                Command::RemoveAcquired { seq: held.map_or(Seq(1), |message| message.seq) }
            }
            Step::Settle { holder, start, span, outcome, more } => {
                let consumer = self.holder(holder);
                let unsettled: Vec<Seq> =
                    self.model.held_by(consumer).map(|message| message.seq).collect();
                let first =
                    unsettled.get(start % unsettled.len().max(1)).copied().unwrap_or(Seq(1));
                let last = Seq(first.0 + span as u64);
                Command::Settle { consumer, first, last, outcome, more }
            }
            Step::SettleAll { holder, outcome } => Command::Settle {
                consumer: self.holder(holder),
                first: Seq(0),
                last: Seq(u64::MAX),
                outcome,
                more: false,
            },
            Step::AckDeadLetter(pick) => {
                let dead = &self.model.dead_letters;
                let seq = dead.get(pick % dead.len().max(1)).map_or(Seq(1), |message| message.seq);
                Command::AckDeadLetter { seq }
            }
            Step::Purge => Command::Purge,
            Step::Delete { if_unused, if_empty } => {
                Command::Delete { if_unused, if_empty: if_empty.then_some(0) }
            }
            Step::Configure(settings) => Command::Configure(settings),
            Step::Touch => Command::Touch,
            Step::Tick => Command::Tick,
            Step::Advance(ms) => {
                self.now = self.now + Millis(ms);
                return;
            }
            Step::Restart => return self.restart(),
            Step::Snapshot => {
                self.replica = Some(Queue::decode(&snapshot(&self.queue)).unwrap());
                return self.check_replica();
            }
        };
        self.apply(&command);
    }

    fn apply(&mut self, command: &Command) {
        let mut effects = Vec::new();
        let meta = match command {
            Command::Enqueue(incoming) => Some(self.queue.initial_meta(self.now, incoming)),
            _ => None,
        };
        let reply = self.queue.apply(self.now, command.clone(), &mut effects);
        if let Some(replica) = &mut self.replica {
            let mut replica_effects = Vec::new();
            assert_eq!(replica.apply(self.now, command.clone(), &mut replica_effects), reply);
            assert_eq!(replica_effects, effects, "after {command:?}");
            self.check_replica();
        }
        let expected = self.model.apply(self.now, command.clone());
        assert_eq!(reply, expected, "reply to {command:?}");
        let released = |effects: &[Effect]| {
            let mut seqs = Vec::new();
            for effect in effects {
                if let Effect::Release { first, last } = effect {
                    seqs.extend((first.0..=last.0).map(Seq));
                }
            }
            seqs
        };
        let others = |effects: &[Effect]| {
            let other = |effect: &&Effect| !matches!(effect, Effect::Release { .. });
            effects.iter().filter(other).copied().collect::<Vec<_>>()
        };
        assert_eq!(others(&effects), others(&self.model.effects), "effects of {command:?}");
        assert_eq!(released(&effects), released(&self.model.effects), "releases of {command:?}");
        if let (Command::Enqueue(incoming), Some(meta)) = (command, meta)
            && let Some(found) = self.queue.message_meta(incoming.seq)
            && found.dead_letter_reason.is_none()
        {
            let delivered = found.delivered;
            assert_eq!(found, queue_core::meta::MessageMeta { delivered, ..meta });
        }
        self.check_conservation(command, reply, &effects);
        self.check_state();
    }

    /// Checks that the queue decoded from a snapshot has not diverged from the original.
    fn check_replica(&self) {
        let (queue, replica) = (&self.queue, self.replica.as_ref().unwrap());
        assert_eq!(snapshot(queue), snapshot(replica));
        assert_eq!(queue.next_deadline(), replica.next_deadline());
        assert_eq!(queue.unsettled_bytes(), replica.unsettled_bytes());
        assert_eq!(queue.balance(), replica.balance());
        assert!(replica.balance().adds_up_to(replica.present_count()), "{:?}", replica.balance());
        for consumer in &self.model.consumers {
            let id = consumer.subscription.consumer;
            assert!(queue.unsettled_deliveries(id).eq(replica.unsettled_deliveries(id)));
        }
    }

    /// Checks that every enqueued message is present until it is released, and is released once.
    fn check_conservation(&mut self, command: &Command, reply: Reply, effects: &[Effect]) {
        if let (Command::Enqueue(incoming), Reply::Enqueued) = (command, reply) {
            assert!(self.present.insert(incoming.seq));
        }
        let newest = match command {
            Command::Enqueue(incoming) => incoming.seq.0,
            _ => u64::MAX,
        };
        for effect in effects {
            match *effect {
                Effect::Deliver { seq, .. } | Effect::MetaChanged { seq } => {
                    assert!(self.present.contains(&seq), "{seq} was already released");
                }
                Effect::Release { first, last } => {
                    for seq in first.0..=last.0 {
                        assert!(self.present.remove(&Seq(seq)), "{seq} was released twice");
                    }
                }
                Effect::DeadLetter { seq, .. } => {
                    let refused = reply == Reply::Rejected && seq.0 >= newest;
                    assert_eq!(self.present.insert(seq), refused, "{seq} was already released");
                }
                _ => {}
            }
        }
        if let (Command::Delete { .. }, Reply::Count(_)) = (command, reply) {
            self.present.retain(|seq| self.queue.dead_letter_reason(*seq).is_some());
        }
        let queue = &self.queue;
        let present = queue.ready_count()
            + queue.delayed_count()
            + queue.unsettled_count()
            + queue.dead_letter_count();
        assert_eq!(present, self.present.len() as u64);
        if let Some(&first) = self.present.iter().nth(self.present.len() / 3) {
            let expected = self.present.range(first..).map(|seq| (*seq, queue.message_meta(*seq)));
            assert!(queue.browse(first).map(|(seq, meta, _)| (seq, Some(meta))).eq(expected));
            let unsettled = queue.browse(first).filter(|(.., stage)| *stage == Stage::Unsettled);
            let listed = queue.browse_unsettled(first).map(|(seq, ..)| seq);
            assert!(listed.eq(unsettled.map(|(seq, ..)| seq)));
        }
    }

    fn check_state(&self) {
        let (queue, model) = (&self.queue, &self.model);
        let bytes = |message: &crate::model::Message| u64::from(message.meta.bytes);
        assert_eq!(queue.present_count(), model.messages.len() as u64);
        assert!(queue.balance().adds_up_to(queue.present_count()), "{:?}", queue.balance());
        assert_eq!(queue.ready_count(), model.ready().count() as u64);
        assert_eq!(queue.ready_bytes(), model.ready().map(bytes).sum::<u64>());
        assert_eq!(queue.delayed_count(), model.delayed().count() as u64);
        assert!(queue.dead_letters().map(|(seq, _)| seq).eq({
            let dead: BTreeSet<Seq> =
                model.dead_letters.iter().map(|message| message.seq).collect();
            dead
        }));
        for message in &model.dead_letters {
            assert_eq!(queue.message_meta(message.seq), Some(message.meta));
        }
        assert_eq!(queue.live_seqs().count(), model.messages.len() + model.dead_letters.len());
        assert!(queue.live_seqs().all(|seq| queue.message_meta(seq).is_some()));
        assert_eq!(queue.delayed_bytes(), model.delayed().map(bytes).sum::<u64>());
        assert_eq!(queue.unsettled_count(), model.unsettled().count() as u64);
        assert_eq!(queue.unsettled_bytes(), model.unsettled().map(bytes).sum::<u64>());
        assert_eq!(queue.consumer_count(), model.live_count());
        assert_eq!(queue.active_consumer(), model.active);
        assert_eq!(queue.oldest_ready(), model.ready().map(|message| message.seq).min());
        for message in &model.messages {
            assert_eq!(queue.message_meta(message.seq), Some(message.meta));
            if let MessageState::Unsettled(Some(consumer), _) = message.state {
                assert!(queue.unsettled_count_for(consumer) > 0, "the holder is a known consumer");
                assert!(queue.highest_delivered() >= Some(message.seq));
            }
        }
        for consumer in &model.consumers {
            let id = consumer.subscription.consumer;
            assert_eq!(queue.unsettled_count_for(id), model.held_by(Some(id)).count());
            let mut unsettled: Vec<_> = model.held_by(Some(id)).collect();
            unsettled.sort_unstable_by_key(|message| message.delivery.0);
            let unsettled = unsettled.into_iter().map(|message| UnsettledDelivery {
                seq: message.seq,
                redelivered: message.delivery.1,
                delivery_count: message.meta.delivery_count,
            });
            assert!(queue.unsettled_deliveries(id).eq(unsettled), "unsettled deliveries of {id:?}");
        }
        if !model.dispatch_deferred {
            match (queue.next_deadline(), model.deadline()) {
                // Consumer timeout deadlines may be reported early.
                (Some(reported), Some(due)) => {
                    assert!(reported <= due, "{reported:?} is after {due:?}");
                }
                (None, Some(due)) => panic!("{due:?} would be missed"),
                (_, None) => {}
            }
        }
    }

    fn restart(&mut self) {
        let mut restored = Queue::new(self.model.settings.clone(), self.now);
        self.model.restart(self.now);
        let mut stored: Vec<_> =
            self.model.messages.iter().chain(&self.model.dead_letters).collect();
        stored.sort_unstable_by_key(|message| message.seq);
        for message in stored {
            let meta = self
                .queue
                .message_meta(message.seq)
                .expect("the queue has every message of the model");
            let delivered = message.meta.delivered;
            restored.restore_message(message.seq, &meta, None, delivered).unwrap();
        }
        self.queue = restored;
        self.replica = None;
        self.check_state();
    }
}

fn snapshot(queue: &Queue) -> Vec<u8> {
    let mut out = Vec::new();
    queue.encode(&mut out);
    out
}

/// Applies a broad mix of commands to check that none of them panics.
fn exercise(mut queue: Queue) {
    let mut effects = Vec::new();
    let mut apply = |now, command| queue.apply(Timestamp(now), command, &mut effects);
    let seq = Seq(u64::MAX - 1);
    apply(
        1_000,
        Command::Enqueue(NewMessage {
            seq,
            bytes: 9,
            properties_bytes: 0,
            priority: Some(1),
            ttl: None,
            group: None,
            restored: None,
        }),
    );
    let (first, last) = (Seq(0), Seq(u64::MAX));
    for outcome in [Outcome::Return, Outcome::Lost, Outcome::Accept] {
        apply(1_000, Command::Get { no_ack: false });
        for consumer in (0..60).map(|id| (id > 0).then_some(ConsumerId(id))) {
            if let Some(consumer) = consumer {
                apply(1_001, Command::Grant { consumer, count: 2 });
                apply(1_001, Command::RequireGrants { consumer });
                apply(1_001, Command::Sent { consumer, messages: 3, bytes: 100 });
            }
            apply(1_002, Command::Settle { consumer, first, last, outcome, more: false });
        }
        apply(100_000, Command::Tick);
    }
    apply(100_000, Command::Consume(Subscription::new(ConsumerId(10_000))));
    for consumer in (0..60).map(ConsumerId) {
        apply(100_000, detach(&[consumer.0], &[], true));
    }
    apply(u64::MAX - 1, Command::Tick);
    apply(u64::MAX - 1, Command::Purge);
    apply(u64::MAX - 1, Command::Delete { if_unused: false, if_empty: None });
}

fn check(settings: Settings, steps: Vec<Step>) {
    let mut harness = Harness::new(settings);
    for step in steps {
        harness.perform(step);
    }
    // Ticking at each deadline must eventually leave no deadline.
    harness.apply(&Command::Tick);
    for _ in 0..1_000 {
        let Some(deadline) = harness.queue.next_deadline() else { break };
        assert!(deadline > harness.now, "a tick leaves nothing due");
        harness.now = deadline;
        harness.apply(&Command::Tick);
    }
    assert_eq!(harness.queue.next_deadline(), None);
}

fn scenario(semantics: Semantics) -> impl Strategy<Value = (Settings, Vec<Step>)> {
    (settings(semantics), vec(step(semantics), 1..150))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn classic_queue_matches_model((settings, steps) in scenario(Semantics::Classic)) {
        check(settings, steps);
    }

    #[test]
    fn quorum_queue_matches_model((settings, steps) in scenario(Semantics::Quorum)) {
        check(settings, steps);
    }
    #[test]
    fn corrupt_snapshot_is_rejected_or_usable(
        (settings, steps) in scenario(Semantics::Classic).prop_union(scenario(Semantics::Quorum)),
        corruptions in vec((any::<usize>(), any::<u8>(), 0..4_u8), 1..4),
    ) {
        let mut harness = Harness::new(settings);
        for step in steps {
            harness.perform(step);
        }
        let mut bytes = snapshot(&harness.queue);
        for (index, value, kind) in corruptions {
            let index = index % bytes.len().max(1);
            match kind {
                0 => bytes.truncate(index),
                1 => bytes.insert(index, value),
                2 if !bytes.is_empty() => drop(bytes.remove(index)),
                _ if !bytes.is_empty() => bytes[index] = value,
                _ => {}
            }
        }
        if let Ok(queue) = Queue::decode(&bytes) {
            prop_assert_eq!(Queue::decode(&snapshot(&queue)).map(|queue| snapshot(&queue)), Ok(snapshot(&queue)));
            exercise(queue);
        }
    }

    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(bytes in vec(any::<u8>(), 0..60)) {
        drop(Queue::decode(&bytes));
    }
}
