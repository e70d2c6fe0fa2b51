//! Runs random commands against queues with retries, delivery limits and message groups, and judges
//! them by their effects and by scans of all messages.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use model::id::{ConsumerId, Seq};
use model::scheduling::{
    GroupBy, GroupId, GroupMode, GroupRules, GroupSelection, Grouping, Rate, RatePeriod, Scheduling,
};
use model::settings::{DelayedRetry, Multiplier, RetryType};
use model::time::{Millis, Timestamp};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use queue_core::command::{Command, NewMessage, Outcome, Reply, Subscription};
use queue_core::effect::{DeadLetterReason, Effect};
use queue_core::queue::Queue;
use queue_core::queue::browse::{HolderId, Stage};
use queue_core::settings::{Semantics, Settings};

use crate::fixture::{detach, subscription};

/// By how many milliseconds a rate may catch up.
const SLACK: u64 = 20;
/// The shortest time between two ticks for a rate, in milliseconds.
const TICK: u64 = 10;
const BODY_BYTES: u32 = 100;

/// `None` stands for the messages without a key.
type Key = Option<GroupId>;

/// A published message.
#[derive(Debug, Clone, Copy)]
struct Published {
    key: Key,
    priority: u8,
    expires_at: u64,
}

/// The deliveries under one rate since it last changed.
#[derive(Debug, Default)]
struct Meter {
    times: Vec<u64>,
    paid_until: u64,
}

fn interval(rate: Rate) -> u64 {
    1000 / u64::from(rate.count)
}

impl Meter {
    fn allows(&self, now: u64, rate: Option<Rate>) -> bool {
        rate.is_none_or(|it| {
            self.paid_until <= now + u64::from(it.burst - 1) * interval(it) + SLACK
        })
    }

    fn record(&mut self, now: u64, rate: Option<Rate>) {
        let Some(rate) = rate else { return };
        self.paid_until = self.paid_until.max(now) + interval(rate);
        self.times.push(now);
        for (count, start) in (1..).zip(self.times.iter().rev()) {
            let allowed = u64::from(rate.burst) + (now - start + SLACK) / interval(rate);
            assert!(count <= allowed, "a rate was exceeded");
        }
    }

    fn change(&mut self, now: u64, old: Option<Rate>, new: Option<Rate>) {
        if old != new {
            let latest = new.map_or(0, |it| now + u64::from(it.burst) * interval(it) + SLACK);
            *self = Self { times: Vec::new(), paid_until: self.paid_until.min(latest) };
        }
    }
}

/// The messages of one key.
#[derive(Debug, Default)]
struct Members {
    ready: Vec<Seq>,
    /// How many of `ready` the queue lists for the group. The others wait for the group table.
    admitted: usize,
    unsettled: u64,
    delayed: u64,
}

impl Members {
    /// The messages that count towards `concurrency`.
    fn busy(&self, concurrency: u32) -> u64 {
        self.unsettled + if concurrency == 1 { self.delayed } else { 0 }
    }
}

/// The state of a queue between two commands.
#[derive(Debug, Default)]
struct Scan {
    keys: BTreeMap<Key, Members>,
    holders: BTreeMap<Seq, HolderId>,
    /// Assigned messages that wait for credit.
    waiting: BTreeSet<(ConsumerId, Seq)>,
    listed: BTreeSet<GroupId>,
    table_len: u64,
}

impl Scan {
    fn unacked(&self) -> u64 {
        self.holders.values().filter(|holder| **holder != HolderId::Move).count() as u64
    }
}

struct Judge {
    leader: Queue,
    /// Applies the same commands, and is replaced by a snapshot from time to time.
    follower: Queue,
    now: u64,
    /// The number of commands so far.
    step: u64,
    /// The messages that are ready, unsettled or delayed.
    live: BTreeMap<Seq, Published>,
    scan: Scan,
    /// The consumers that are not cancelled.
    consumers: Vec<Subscription>,
    deliveries: Vec<(ConsumerId, Seq)>,
    meter: Meter,
    group_meters: BTreeMap<GroupId, Meter>,
    /// The step in which each key was last served.
    served_at: BTreeMap<Key, u64>,
    /// The last step in which each key was served or may have entered the group table.
    queued_at: BTreeMap<Key, u64>,
}

fn rules_of(settings: &Settings) -> GroupRules {
    settings.scheduling.groups.as_ref().map_or(GroupRules::UNLIMITED, |groups| groups.rules)
}

fn snapshot(queue: &Queue) -> Vec<u8> {
    let mut bytes = Vec::new();
    queue.encode(&mut bytes);
    bytes
}

fn settle(consumer: Option<ConsumerId>, seq: Seq, outcome: Outcome) -> Command {
    Command::Settle { consumer, first: seq, last: seq, outcome, more: false }
}

fn pick<T>(mut items: impl ExactSizeIterator<Item = T>, index: usize) -> Option<T> {
    items.nth(index % items.len().max(1))
}

impl Judge {
    fn new(settings: Settings) -> Self {
        let leader = Queue::new(settings, Timestamp(1_000));
        Self {
            follower: leader.clone(),
            leader,
            now: 1_000,
            step: 0,
            live: BTreeMap::new(),
            scan: Scan::default(),
            consumers: Vec::new(),
            deliveries: Vec::new(),
            meter: Meter::default(),
            group_meters: BTreeMap::new(),
            served_at: BTreeMap::new(),
            queued_at: BTreeMap::new(),
        }
    }

    fn rules(&self) -> GroupRules {
        rules_of(self.leader.settings())
    }

    fn is_tick_due(&self) -> bool {
        self.leader.next_deadline().is_some_and(|deadline| deadline.0 <= self.now)
    }

    fn run(&mut self, command: &Command) {
        // A message that one command assigns without credit and then takes back leaves no trace.
        if matches!(command, Command::Cancel { .. } | Command::Detach(_) | Command::Tick)
            && self.consumers.iter().any(|consumer| consumer.credit_bytes > 0)
        {
            self.run(&Command::Touch);
        }
        self.step += 1;
        self.prepare(command);
        let (was_due, old_rules) = (self.is_tick_due(), self.rules());
        let now = Timestamp(self.now);
        let [(reply, effects), on_follower] = [&mut self.leader, &mut self.follower].map(|queue| {
            let mut effects = Vec::new();
            (queue.apply(now, command.clone(), &mut effects), effects)
        });
        assert_eq!((reply, &effects), (on_follower.0, &on_follower.1), "the members diverged");
        assert_eq!(self.leader.next_deadline(), self.follower.next_deadline());
        let balance = self.leader.balance();
        assert_eq!(balance, self.follower.balance());
        assert!(balance.adds_up_to(self.leader.present_count()), "{balance:?} after {command:?}");

        let published = self.live.clone();
        self.check_removals(command, reply, &effects);
        let scan = self.take_scan();
        let before = std::mem::replace(&mut self.scan, scan);
        let assigned = self.assignments(&before, reply, &effects);
        for (index, seq) in assigned.iter().enumerate() {
            let is_overtaken =
                |other: &Seq| other < seq && published[other].key == published[seq].key;
            let overtakes = self.live.keys().chain(&assigned[index..]).any(is_overtaken);
            self.check_assignment(command, *seq, published[seq], overtakes);
        }
        let left = published.iter().filter(|(seq, _)| !self.live.contains_key(seq));
        let entered = self.scan.listed.difference(&before.listed).map(|id| Some(*id));
        self.queued_at
            .extend(left.map(|(_, it)| it.key).chain(entered).map(|key| (key, self.step)));
        if let Command::Enqueue(new) = command {
            let is_quiet = !was_due && assigned.is_empty() && effects.is_empty();
            self.check_group_length(&before, published[&new.seq].key, reply, is_quiet);
        }
        self.check_table(&before, old_rules, command);
        self.check_oldest_end();
        self.check_idleness();
        self.check_choice();
    }

    fn prepare(&mut self, command: &Command) {
        let settings = self.leader.settings();
        match command {
            Command::Enqueue(new) => {
                let message = Published {
                    key: new.group.filter(|_| settings.scheduling.groups.is_some()),
                    priority: settings.priority_level(new.priority),
                    expires_at: new.ttl.map_or(u64::MAX, |ttl| self.now + ttl.0),
                };
                self.live.insert(new.seq, message);
            }
            Command::Configure(new) => {
                self.meter.change(self.now, settings.scheduling.rate, new.scheduling.rate);
                for meter in self.group_meters.values_mut() {
                    meter.change(self.now, rules_of(settings).rate, rules_of(new).rate);
                }
            }
            Command::Consume(subscription) => self.consumers.push(*subscription),
            _ => {}
        }
    }

    /// Checks that each message that has left had a reason to.
    fn check_removals(&mut self, command: &Command, reply: Reply, effects: &[Effect]) {
        let is_no_ack = |id| self.consumers.iter().any(|it| it.consumer == id && it.no_ack);
        let is_auto_acked = |wanted| {
            effects.iter().any(|effect| {
                matches!(*effect, Effect::Deliver { consumer, seq, .. } if seq == wanted && is_no_ack(consumer))
            })
        };
        let is_removed = |seq: Seq| match *command {
            Command::Purge => !self.scan.holders.contains_key(&seq),
            Command::DeleteMessage { seq: removed } | Command::RemoveAcquired { seq: removed } => {
                seq == removed
            }
            Command::Get { no_ack } => {
                no_ack && matches!(reply, Reply::GetOk { seq: fetched, .. } if fetched == seq)
            }
            Command::Settle { consumer, first, last, outcome: Outcome::Accept, .. } => {
                let holder = consumer.map_or(HolderId::Get, HolderId::Consumer);
                (first..=last).contains(&seq) && self.scan.holders.get(&seq) == Some(&holder)
            }
            _ => false,
        };
        for effect in effects {
            match *effect {
                Effect::Release { first, last } => {
                    for (seq, _) in self.live.extract_if(first..=last, |_, _| true) {
                        assert!(is_removed(seq) || is_auto_acked(seq), "{seq:?} was lost");
                    }
                }
                Effect::DeadLetter { seq, reason } => {
                    let has_expired = self.live.remove(&seq).unwrap().expires_at <= self.now;
                    assert!(has_expired || reason != DeadLetterReason::Expired, "expired early");
                }
                _ => {}
            }
        }
        match command {
            Command::Enqueue(new) if reply == Reply::Rejected => _ = self.live.remove(&new.seq),
            Command::Cancel { consumer } => self.consumers.retain(|it| it.consumer != *consumer),
            Command::Detach(detach) => {
                self.consumers.retain(|it| !detach.consumers.contains(&it.consumer));
            }
            _ => {}
        }
    }

    /// Sorts the messages by key, and compares the result with the queue's own counts.
    fn take_scan(&self) -> Scan {
        let queue = &self.leader;
        let mut scan = Scan::default();
        let mut live = self.live.iter();
        for (seq, _, stage) in queue.browse(Seq(0)).filter(|it| it.2 != Stage::DeadLetter) {
            let (expected, message) = live.next().expect("a removed message is still there");
            assert_eq!(seq, *expected, "a message was lost");
            let members = scan.keys.entry(message.key).or_default();
            match stage {
                Stage::Ready => members.ready.push(seq),
                Stage::Delayed => members.delayed += 1,
                _ => members.unsettled += 1,
            }
        }
        assert!(live.next().is_none(), "a message was lost");
        for (seq, _, holder) in queue.browse_unsettled(Seq(0)) {
            scan.holders.insert(seq, holder);
            if let HolderId::Consumer(id) = holder
                && queue.unsettled_deliveries(id).all(|delivery| delivery.seq != seq)
            {
                scan.waiting.insert((id, seq));
            }
        }
        for group in queue.list_groups(GroupSelection::Largest, usize::MAX) {
            let members = scan.keys.get_mut(&Some(group.id)).unwrap();
            assert_eq!((group.unsettled, group.delayed), (members.unsettled, members.delayed));
            members.admitted = group.ready.try_into().unwrap();
            scan.listed.insert(group.id);
        }
        if let Some(keyless) = scan.keys.get_mut(&None) {
            keyless.admitted = keyless.ready.len();
        }
        scan.table_len = queue.group_totals().map_or(0, |totals| totals.groups);
        scan
    }

    /// The messages that the last command gave to a client. Limits apply at that moment, even if
    /// the delivery then waits for credit.
    fn assignments(&mut self, before: &Scan, reply: Reply, effects: &[Effect]) -> Vec<Seq> {
        let mut seqs = Vec::new();
        for effect in effects {
            if let Effect::Deliver { consumer, seq, .. } = *effect {
                self.deliveries.push((consumer, seq));
                seqs.extend((!before.waiting.contains(&(consumer, seq))).then_some(seq));
            }
        }
        seqs.extend(self.scan.waiting.difference(&before.waiting).map(|(_, seq)| *seq));
        if let Reply::GetOk { seq, .. } = reply {
            // Its position among the deliveries is unknown.
            seqs.insert(seqs.iter().rposition(|it| *it < seq).map_or(0, |it| it + 1), seq);
        }
        seqs
    }

    fn check_assignment(
        &mut self,
        command: &Command,
        seq: Seq,
        message: Published,
        overtakes: bool,
    ) {
        let (scheduling, rules) = (&self.leader.settings().scheduling, self.rules());
        assert!(!scheduling.is_paused, "delivered while paused");
        let is_new = matches!(command, Command::Enqueue(new) if new.seq == seq);
        assert!(is_new || message.expires_at > self.now, "delivered after its expiry");
        assert!(scheduling.max_unacked.is_none_or(|max| self.scan.unacked() <= max.into()));
        self.meter.record(self.now, scheduling.rate);
        self.served_at.insert(message.key, self.step);
        self.queued_at.insert(message.key, self.step);
        let Some(id) = message.key else { return };
        self.group_meters.entry(id).or_default().record(self.now, rules.rate);
        if let Some(limit) = rules.concurrency {
            assert!(limit > 1 || !overtakes, "{seq:?} was delivered out of order");
            let busy = self.scan.keys.get(&message.key).map_or(0, |members| members.busy(limit));
            let moved = u64::from(matches!(command, Command::Acquire { .. }));
            assert!(busy <= u64::from(limit) + moved, "a group exceeds its concurrency");
        }
    }

    /// `is_quiet`: nothing but the publish has happened since `before`.
    fn check_group_length(&self, before: &Scan, key: Key, reply: Reply, is_quiet: bool) {
        let max = key.and(self.rules().max_length).unwrap_or(u64::MAX);
        let members = before.keys.get(&key);
        if reply == Reply::Rejected {
            assert!(members.is_some_and(|it| it.ready.len() as u64 + it.delayed >= max));
        } else if is_quiet {
            assert!(members.is_none_or(|it| (it.admitted as u64) < max), "a group is too long");
        }
    }

    /// Messages enter the group table in order, and for as long as it has room.
    fn check_table(&self, before: &Scan, old_rules: GroupRules, command: &Command) {
        let max = u64::from(self.rules().max_groups);
        let moved = u64::from(matches!(command, Command::Acquire { .. }));
        // Before a change of settings takes effect, messages are admitted under the old ones.
        let bound = max.max(old_rules.max_groups.into()).max(before.table_len) + moved;
        assert!(self.scan.table_len <= bound, "the table overflows");
        let groups = || self.scan.keys.iter().filter_map(|(key, it)| Some(((*key)?, it)));
        let newest_admitted = groups().filter_map(|(_, it)| it.ready[..it.admitted].last()).max();
        let next = groups().filter_map(|(id, it)| Some((it.ready.get(it.admitted)?, id))).min();
        if let Some((seq, id)) = next {
            assert!(newest_admitted < Some(seq), "admission skipped {seq:?}");
            let has_room = self.scan.table_len < max || self.scan.listed.contains(&id);
            assert!(!has_room || self.is_tick_due(), "admission stopped early");
        }
    }

    /// Expiry and the length limit do not depend on what may be delivered.
    fn check_oldest_end(&self) {
        let keyed = self.scan.keys.iter().filter(|(key, _)| key.is_some());
        if let Some(oldest) = keyed.filter_map(|(_, members)| members.ready.first()).min() {
            let deadline = self.leader.next_deadline().map_or(u64::MAX, |deadline| deadline.0);
            let expires_at = self.live[oldest].expires_at;
            assert!(self.now < expires_at && deadline <= expires_at, "the oldest does not expire");
        }
        assert!(self.leader.settings().max_length.is_none_or(|it| self.leader.ready_count() <= it));
    }

    /// The keys that the limits allow to be served at `time`.
    fn eligible(&self, time: u64) -> Vec<(Key, &Members)> {
        let (scheduling, rules) = (&self.leader.settings().scheduling, self.rules());
        let is_open = !scheduling.is_paused
            && scheduling.max_unacked.is_none_or(|max| self.scan.unacked() < max.into())
            && self.meter.allows(time, scheduling.rate);
        let is_within_limits = |id, members: &Members| {
            rules.concurrency.is_none_or(|limit| members.busy(limit) < limit.into())
                && self.group_meters.get(&id).is_none_or(|meter| meter.allows(time, rules.rate))
        };
        let keys = self.scan.keys.iter().map(|(key, members)| (*key, members));
        keys.filter(|(_, members)| is_open && members.admitted > 0)
            .filter(|(key, members)| key.is_none_or(|id| is_within_limits(id, members)))
            .collect()
    }

    /// No consumer idles beside a deliverable message, now or before the next tick.
    fn check_idleness(&self) {
        let queue = &self.leader;
        let awaits_demand = |it: &Subscription| {
            it.requires_grants
                && !queue.settings().single_active_consumer
                && queue.overdue_count(it.consumer) == 0
                && !queue.has_pending_demand(it.consumer)
        };
        if queue.has_available_consumer() || self.consumers.iter().any(awaits_demand) {
            assert!(self.eligible(self.now).is_empty(), "a consumer idles");
            let deadline = queue.next_deadline().map_or(self.now + 1_000_000, |it| it.0);
            let is_in_time = deadline <= self.now + TICK || self.eligible(deadline - 1).is_empty();
            assert!(is_in_time, "the next tick is too late");
        }
    }

    /// Asks a copy of the queue for its next message.
    fn check_choice(&self) {
        if self.is_tick_due() {
            return;
        }
        let (mut copy, mut effects) = (self.leader.clone(), Vec::new());
        let reply = copy.apply(Timestamp(self.now), Command::Get { no_ack: false }, &mut effects);
        let eligible = self.eligible(self.now);
        let seq = match reply {
            _ if !effects.is_empty() => return,
            Reply::Empty => return assert!(eligible.is_empty(), "a message is withheld"),
            Reply::GetOk { seq, .. } => seq,
            _ => return,
        };
        let key = self.live[&seq].key;
        assert_eq!([self.leader.group_of(seq), copy.group_of(seq)], [key; 2]);
        let (_, chosen) = eligible.iter().find(|it| it.0 == key).expect("a limit was ignored");
        let is_redelivery = |seq: &Seq| self.leader.message_meta(*seq).unwrap().delivered;
        if key.is_some() {
            assert_eq!(seq, chosen.ready[0], "a group must offer its oldest message");
        } else if self.leader.settings().semantics == Semantics::Classic
            || !chosen.ready.iter().any(is_redelivery)
        {
            let first = chosen.ready.iter().min_by_key(|seq| Reverse(self.live[seq].priority));
            assert_eq!(Some(&seq), first, "priorities apply to messages without a key");
        }
        for (other_key, other) in eligible.iter().filter(|it| it.0 != key) {
            if self.rules().mode == GroupMode::Ordered {
                assert!(chosen.ready[0] < other.ready[0], "another group has an older message");
            } else if chosen.unsettled == other.unsettled {
                let other_turn = self.queued_at.get(other_key);
                assert!(self.served_at.get(&key) <= other_turn, "another group has waited longer");
            } else {
                assert!(chosen.unsettled < other.unsettled, "another group is less busy");
            }
        }
    }

    /// Turns three random numbers into a command that is likely to have an effect.
    fn command(&self, action: u8, a: usize, b: usize, settings: &[Settings]) -> Option<Command> {
        let consumer = pick(self.consumers.iter(), a).map(|it| it.consumer);
        let any_message = pick(self.live.keys().copied(), a);
        Some(match action {
            0..34 => Command::Enqueue(NewMessage {
                seq: Seq(self.step + 1),
                bytes: BODY_BYTES,
                properties_bytes: 0,
                priority: Some([1, 1, 2][b % 3]),
                ttl: [0, 5, 50, 50].get(b / 3 % 24).copied().map(Millis),
                group: [1, 1, 1, 2, 2, 3, 4, 5].get(a % 10).copied().map(GroupId),
                restored: None,
            }),
            34..62 => {
                use Outcome::{Accept, Discard, Nack, Retry, Return};
                let outcome = [Discard, Return, Nack, Retry, Retry].get(b % 10).unwrap_or(&Accept);
                match pick(self.scan.holders.iter(), a)? {
                    (&seq, HolderId::Consumer(id)) => settle(Some(*id), seq, *outcome),
                    (&seq, HolderId::Get) => settle(None, seq, *outcome),
                    (&seq, HolderId::Move) if b.is_multiple_of(2) => {
                        Command::RemoveAcquired { seq }
                    }
                    (seq, HolderId::Move) => detach(&[], &[seq.0], false),
                }
            }
            // Often too late.
            62..67 => {
                let (consumer, seq) = pick(self.deliveries.iter().rev().take(6), a)?;
                settle(Some(*consumer), *seq, Outcome::Accept)
            }
            67..73 if self.consumers.len() < 3 => {
                let plain = Subscription { prefetch: [1, 4][a % 2], ..subscription(self.step) };
                Command::Consume(match b % 10 {
                    0 => Subscription { no_ack: true, ..plain },
                    1 => Subscription { requires_grants: true, ..plain },
                    2 => Subscription { window_bytes: 300, credit_bytes: 200, ..plain },
                    3 => {
                        Subscription { window_bytes: 100, credit_bytes: 50, no_ack: true, ..plain }
                    }
                    4 => Subscription { timeout: Some(Millis(60)), ..plain },
                    5 => Subscription { priority: 1, ..plain },
                    _ => plain,
                })
            }
            73..75 => detach(&[consumer?.0], &[], b.is_multiple_of(2)),
            75 => Command::Cancel { consumer: consumer? },
            76..83 => {
                match (pick(self.consumers.iter(), a)?, self.leader.credit_request(consumer?)) {
                    (_, Some(Effect::CreditRequest { consumer, last, .. }))
                        if b.is_multiple_of(2) =>
                    {
                        Command::Credit { consumer, last }
                    }
                    (it, _) if it.requires_grants => {
                        Command::Grant { consumer: it.consumer, count: 2 }
                    }
                    _ => Command::Sent {
                        consumer: consumer?,
                        messages: 2,
                        bytes: (2 * BODY_BYTES).into(),
                    },
                }
            }
            83..86 => Command::Get { no_ack: b.is_multiple_of(3) },
            86..89 => Command::Acquire { seq: any_message? },
            89..91 => Command::DeleteMessage { seq: any_message? },
            91 if b.is_multiple_of(3) => Command::Purge,
            92 => Command::Configure(pick(settings.iter(), a)?.clone()),
            93..96 => self.pause(b.is_multiple_of(4)),
            _ => Command::Tick,
        })
    }

    fn pause(&self, is_paused: bool) -> Command {
        let mut settings = self.leader.settings().clone();
        settings.scheduling.is_paused = is_paused;
        Command::Configure(settings)
    }

    fn compare_snapshots(&self) -> Vec<u8> {
        let bytes = snapshot(&self.leader);
        assert_eq!(bytes, snapshot(&self.follower), "the snapshots of the members differ");
        bytes
    }

    /// One well-behaved consumer must empty the queue, with no ticks but those that it requests.
    fn drain(&mut self) {
        let consumers: Vec<u64> = (0..=self.step).collect();
        let held: Vec<u64> = self.live.keys().map(|seq| seq.0).collect();
        self.run(&detach(&consumers, &held, false));
        self.run(&self.pause(false));
        let consumer = Subscription { prefetch: 2, ..subscription(self.step) };
        self.run(&Command::Consume(consumer));
        for _ in 0..1_000 {
            if self.live.is_empty() {
                return;
            } else if let Some(&seq) = self.scan.holders.keys().next() {
                self.run(&settle(Some(consumer.consumer), seq, Outcome::Accept));
            } else {
                self.now = self.now.max(self.leader.next_deadline().expect("the queue is stuck").0);
                self.run(&Command::Tick);
            }
        }
        panic!("the queue does not drain");
    }
}

fn rate() -> impl Strategy<Value = Option<Rate>> {
    let rate = (select(&[500, 25, 5]), select(&[1, 3]));
    let rate = rate.prop_map(|(count, burst)| Rate { count, period: RatePeriod::Second, burst });
    proptest::option::weighted(0.3, rate)
}

fn grouping() -> impl Strategy<Value = Box<Grouping>> {
    use GroupMode::{Fair, Ordered};
    let order = select(&[(Ordered, Some(1)), (Fair, Some(1)), (Fair, Some(2)), (Fair, None)]);
    (order, rate(), select(&[None, None, Some(3)]), select(&[2, 3, 1000])).prop_map(
        |((mode, concurrency), rate, max_length, max_groups)| {
            let rules = GroupRules { mode, concurrency, rate, max_length, max_groups };
            Box::new(Grouping { by: GroupBy::RoutingKey, rules })
        },
    )
}

fn settings(semantics: Semantics) -> impl Strategy<Value = Settings> {
    let retry =
        (select(&[RetryType::Failed, RetryType::All]), select(vec![None, Multiplier::new(1.5)]));
    let retry = retry.prop_map(|(retry_type, multiplier)| DelayedRetry {
        multiplier,
        jitter_percent: 20,
        ..DelayedRetry::linear(retry_type, Millis(30), Millis(100))
    });
    let groups = proptest::option::weighted(0.9, grouping());
    let scheduling = (proptest::option::of(retry), rate(), select(&[None, None, Some(3)]), groups)
        .prop_map(move |(retry, rate, max_unacked, groups)| {
            let groups = groups.filter(|_| semantics == Semantics::Quorum);
            Scheduling { retry, is_paused: false, rate, max_unacked, groups }
        });
    (scheduling, select(&[None, None, Some(12)]), proptest::bool::weighted(0.15)).prop_map(
        move |(scheduling, max_length, single_active_consumer)| Settings {
            scheduling,
            max_length,
            single_active_consumer,
            dead_letter: true,
            delivery_limit: Some(3),
            max_priority: Some(2),
            ..Settings::new(semantics)
        },
    )
}

/// The milliseconds that pass, the arguments of [`Judge::command`], and whether the follower is
/// then replaced by a snapshot.
type Step = (u64, (u8, usize, usize), bool);

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let command = (0..100_u8, 0..720_usize, 0..720_usize);
    vec((select(&[0, 0, 1, 5, 40]), command, proptest::bool::weighted(0.1)), 0..300)
}

fn check(settings: &[Settings], steps: Vec<Step>) {
    let mut judge = Judge::new(settings[0].clone());
    for (delay, (action, a, b), installs_snapshot) in steps {
        judge.now += delay;
        let command = judge.command(action, a, b, settings);
        judge.run(&command.unwrap_or(Command::Tick));
        if installs_snapshot {
            judge.follower = Queue::decode(&judge.compare_snapshots()).unwrap();
        }
    }
    judge.drain();
    judge.compare_snapshots();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn quorum_queue_keeps_order_and_limits(
        settings in vec(settings(Semantics::Quorum), 1..4),
        steps in steps(),
    ) {
        check(&settings, steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(50))]

    #[test]
    fn classic_queue_keeps_its_limits(
        settings in vec(settings(Semantics::Classic), 1..4),
        steps in steps(),
    ) {
        check(&settings, steps);
    }
}
