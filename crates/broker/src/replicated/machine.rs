//! The replicated state of one quorum queue: the queue machine, and what makes orders of many nodes
//! take effect once.
//!
//! ```text
//!  entry of the log ─► ledger: new, repeat, gap ─► queue machine ─► outputs
//! ```
//!
//! Every member applies every entry and comes to the same state; the leader alone performs the
//! outputs, except that bodies are released everywhere. It is pure: time is the leader's stamp.
//!
//! Every publish of an entry gets a name, also one that is refused or comes a second time, so that
//! a name and its place in the log follow from each other.

mod state;
mod stats;

use std::collections::{BTreeMap, BTreeSet};

use amqp::request::{Flow, Outcome};
use bytes::Bytes;
use model::id::{ConnectionId, ConsumerId, NodeId, Seq};
use model::time::{Millis, Timestamp};
use queue::command::{
    Arrival, Command, Detach, Outcome as QueueOutcome, Reply as QueueReply, Subscription,
};
use queue::effect::{Effect, Removals};
use queue::queue::Queue;
use queue::settings::{Settings, Style};

use crate::replicated::machine::stats::Stats;
use crate::replicated::notice::Reply;
use crate::replicated::numbered::{Ledger, Sender, Verdict};
use crate::replicated::order::{self, Acks, Malformed, OWN, Order, Published, Run, Subscribed};
use crate::replicated::refusals::Refusals;
#[cfg(test)]
use crate::replicated::sim::rules::{self, Rule};
use crate::replicated::version::{self, Unreadable};
use crate::shard::command::{Consumed, Counts, Deleted, OnlyIf, Settlement};

/// What an entry brings about, in order.
#[derive(Debug)]
pub(crate) enum Output {
    /// A publish got this name; the queue has taken it.
    Stored { seq: Seq, published: Published },
    /// A publish got this name and is not here: it was refused, or is here under another one.
    Dropped { seq: Seq },
    /// The queue machine's effects.
    Effect(Effect),
    /// The publisher is refused.
    Refused { sender: Sender, number: u64 },
    /// A question is answered.
    Reply { sender: Sender, number: u64, reply: Reply },
    /// A message for `basic.get`.
    Got(Got),
    /// What follows is all that the sender's consumers hold, and then what is new.
    Attaching { sender: Sender, number: u64 },
    /// A consumer that held this before may not have got it.
    Again { consumer: ConsumerId, seq: Seq, redelivered: bool, delivery_count: u32 },
    /// All of the sender's consumers have got what they hold once more; these are unknown here.
    Attached { sender: Sender, number: u64, unknown: Vec<ConsumerId> },
    /// A consumer is gone. Until then it was there, and settled nothing or not.
    Unsubscribed { consumer: ConsumerId, was: Option<(Sender, bool)> },
    /// Orders of a sender have been performed, the first and the last of them included.
    Done { sender: Sender, first: u64, last: u64 },
    /// A number is missing.
    Gap { sender: Sender, expected: u64 },
    /// An entry or an order was rejected as malformed.
    Malformed(Malformed),
}

/// A message that was taken by `basic.get`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Got {
    pub(crate) sender: Sender,
    pub(crate) number: u64,
    pub(crate) connection: ConnectionId,
    pub(crate) seq: Seq,
    pub(crate) redelivered: bool,
    pub(crate) delivery_count: u32,
    pub(crate) remaining: u64,
    pub(crate) no_ack: bool,
}

/// See the module head.
#[derive(Debug, Clone)]
pub(crate) struct Machine {
    /// The version in force.
    version: u8,
    /// The newest that this node knows.
    known: u8,
    queue: Queue,
    ledger: Ledger,
    refusals: Refusals,
    stats: Stats,
    /// The name of the last publish.
    last: Seq,
    /// The highest stamp: time never runs backwards here.
    stamp: Timestamp,
    /// No settings have come yet.
    is_new: bool,
    /// It was deleted: whoever did that removes it from the topology, and who asks until then finds
    /// nothing. Publishes are answered with [`Deleted::NoQueue`]; the publisher's node confirms them
    /// once the queue has left the topology.
    is_deleted: bool,
    subscribed: BTreeMap<ConsumerId, Subscribed>,
    /// Cancelled consumers that still hold something, and whose they were.
    parted: BTreeMap<ConsumerId, (Sender, ConnectionId)>,
    /// What is held by `basic.get`.
    gets: BTreeMap<Seq, Got>,
    /// The buffer that the queue machine fills; empty between commands.
    effects: Vec<Effect>,
}

impl Machine {
    /// An empty queue, without settings yet: the first leader's first entry brings them.
    pub(crate) fn new(known: u8) -> Self {
        Self {
            version: version::FIRST,
            known,
            queue: Queue::new(Settings::new(Style::Quorum), Timestamp(0)),
            ledger: Ledger::default(),
            refusals: Refusals::default(),
            stats: Stats::default(),
            last: Seq(0),
            stamp: Timestamp(0),
            is_new: true,
            is_deleted: false,
            subscribed: BTreeMap::new(),
            parted: BTreeMap::new(),
            gets: BTreeMap::new(),
            effects: Vec::new(),
        }
    }

    /// The version in force.
    pub(crate) fn version(&self) -> u8 {
        self.version
    }

    /// The newest version that this node knows.
    pub(crate) fn known(&self) -> u8 {
        self.known
    }

    /// Whether no settings have come yet: nothing has happened to it.
    pub(crate) fn is_new(&self) -> bool {
        self.is_new
    }

    /// Whether it was deleted, and is here until the topology says so.
    pub(crate) fn is_deleted(&self) -> bool {
        self.is_deleted
    }

    /// By how much the time that has been reached here is ahead of a clock.
    pub(crate) fn ahead_of(&self, now: Timestamp) -> Millis {
        Millis(self.stamp.0.saturating_sub(now.0))
    }

    /// The time of the last entry.
    pub(crate) fn stamp(&self) -> Timestamp {
        self.stamp
    }

    pub(crate) fn stats(&self) -> &Stats {
        &self.stats
    }

    /// The queue machine, to look at.
    pub(crate) fn queue(&self) -> &Queue {
        &self.queue
    }

    /// See [`Queue::take_removals`].
    pub(crate) fn take_removals(&mut self) -> Option<Box<Removals>> {
        self.queue.take_removals()
    }

    /// The name of the last publish.
    pub(crate) fn last(&self) -> Seq {
        self.last
    }

    /// Subscriptions, in order.
    pub(crate) fn subscribed(&self) -> &BTreeMap<ConsumerId, Subscribed> {
        &self.subscribed
    }

    /// Where a consumer is, which may have been cancelled, and whether it settles nothing.
    pub(crate) fn place_of(&self, consumer: ConsumerId) -> Option<(Sender, bool)> {
        let subscribed = self.subscribed.get(&consumer).map(|one| (one.at, one.acks.no_ack()));
        subscribed.or_else(|| self.parted.get(&consumer).map(|(at, _)| (*at, false)))
    }

    /// Who has consumers or holds messages here: starts of nodes, and their connections.
    pub(crate) fn holders(&self) -> impl Iterator<Item = (Sender, ConnectionId)> + '_ {
        let consumers = self.subscribed.values().map(|one| (one.at, one.connection));
        let gets = self.gets.values().map(|got| (got.sender, got.connection));
        consumers.chain(self.parted.values().copied()).chain(gets)
    }

    /// Nodes that have consumers or hold messages here.
    pub(crate) fn nodes(&self) -> BTreeSet<NodeId> {
        self.holders().map(|(at, _)| at.node).collect()
    }

    /// Applies an entry. Returns the number of publishes in it. Malformed entries and orders are
    /// rejected, identically on every member and in every replay.
    ///
    /// # Errors
    /// If it needs a newer version: the member must stop. Nothing has changed.
    pub(crate) fn apply(
        &mut self,
        entry: Bytes,
        outputs: &mut Vec<Output>,
    ) -> Result<u32, Unreadable> {
        let (stamp, batches) = match order::read_entry(entry, self.known) {
            Err(Unreadable::Malformed(error)) => {
                outputs.push(Output::Malformed(error));
                return Ok(0);
            }
            read => read?,
        };
        let mut decoded = Vec::with_capacity(batches.len());
        for mut batch in batches {
            let mut orders = Vec::with_capacity(batch.count as usize);
            let (sender, first) = (batch.sender, batch.first);
            while let Some(order) = batch.take() {
                if let Order::Version(next @ 1..) = order {
                    version::check(next, self.known)?;
                }
                orders.push(order);
            }
            decoded.push((sender, first, orders));
        }
        self.stamp = self.stamp.max(stamp);
        #[cfg(test)]
        if rules::broken(Rule::NoClock) {
            self.stamp = rules::clock();
        }
        let before = self.last;
        for (sender, first, orders) in decoded {
            self.batch(sender, first, orders, outputs);
        }
        Ok(u32::try_from(self.last.0 - before.0).expect("an entry is small"))
    }

    fn batch(&mut self, sender: Sender, first: u64, orders: Vec<Order>, outputs: &mut Vec<Output>) {
        if sender == OWN {
            for order in orders {
                self.perform(sender, 0, order, outputs);
            }
            return;
        }
        let mut gap = None;
        let mut done = None;
        for (number, order) in (first..).zip(orders) {
            let verdict = match gap {
                Some(expected) => Verdict::Gap { expected },
                None => self.ledger.take(sender, number),
            };
            match verdict {
                Verdict::New => self.perform(sender, number, order, outputs),
                Verdict::Repeat => self.repeat(sender, number, order, outputs),
                Verdict::Gap { expected } => {
                    gap = Some(expected);
                    self.pass_over(&order, outputs);
                    continue;
                }
            }
            done = Some(number);
        }
        // What else has been performed may have been refused: that is said when it comes again.
        if let Some(last) = done {
            outputs.push(Output::Done { sender, first, last });
        }
        if let Some(expected) = gap {
            outputs.push(Output::Gap { sender, expected });
        }
    }

    /// A publish that is not taken has a name all the same.
    fn pass_over(&mut self, order: &Order, outputs: &mut Vec<Output>) {
        if order.is_publish() {
            self.last = self.last.next();
            outputs.push(Output::Dropped { seq: self.last });
        }
    }

    /// An order that was performed before: whoever asked may not have had the answer.
    fn repeat(&mut self, sender: Sender, number: u64, order: Order, outputs: &mut Vec<Output>) {
        self.pass_over(&order, outputs);
        let was_refused = self.refusals.has(sender, number);
        let reply = match order {
            Order::Publish(_) | Order::Invalid { is_publish: true, .. } if was_refused => {
                outputs.push(Output::Refused { sender, number });
                return;
            }
            Order::Publish(_) if self.is_deleted => Reply::Deleted(Deleted::NoQueue),
            // It has changed nothing, so it may as well be decided now.
            Order::Delete(_) if was_refused => {
                return self.perform(sender, number, order, outputs);
            }
            Order::Attach { consumers, reached } => {
                return self.attach(sender, number, consumers, &reached, outputs);
            }
            Order::Consume(_) if self.is_deleted => Reply::Consumed(Consumed::NoQueue),
            Order::Consume(subscribed) => {
                let stands = self.subscribed.contains_key(&subscribed.consumer);
                Reply::Consumed(if stands { Consumed::Done } else { Consumed::ExclusiveUse })
            }
            Order::Invalid { is_publish: false, .. } => Reply::Lost,
            Order::Cancel { .. } => Reply::Cancelled(false),
            Order::Count => self.counted(),
            Order::Purge => Reply::Purged(0),
            Order::Delete(_) => Reply::Deleted(Deleted::Done(0)),
            Order::Get { .. } => {
                let held = self.gets.values().find(|it| it.sender == sender && it.number == number);
                match held {
                    Some(got) => {
                        outputs.push(Output::Got(*got));
                        return;
                    }
                    None => Reply::Lost,
                }
            }
            _ => return,
        };
        outputs.push(Output::Reply { sender, number, reply });
    }

    fn perform(&mut self, sender: Sender, number: u64, order: Order, outputs: &mut Vec<Output>) {
        let reply = |outputs: &mut Vec<Output>, reply| {
            if sender != OWN {
                outputs.push(Output::Reply { sender, number, reply });
            }
        };
        match order {
            Order::Publish(published) => self.publish(sender, number, published, outputs),
            Order::Settle { runs, outcome } => self.settle(sender, &runs, outcome, outputs),
            Order::Sent { consumer, messages, bytes } => {
                self.queue_does(Command::Sent { consumer, messages, bytes }, outputs);
            }
            Order::Grant { consumer, count } => {
                self.queue_does(Command::Grant { consumer, count }, outputs);
            }
            Order::Credit { consumer, last } => {
                self.queue_does(Command::Credit { consumer, last }, outputs);
            }
            Order::Limit { consumer } => {
                self.queue_does(Command::Limit { consumer }, outputs);
            }
            Order::Detach { connection, mut detach } => {
                // If the sender was considered lost, another connection may have fetched them since.
                let is_theirs = |got: &Got| got.sender == sender && got.connection == connection;
                detach.gets.retain(|seq| self.gets.get(seq).is_some_and(is_theirs));
                self.detach(*detach, outputs);
            }
            Order::Consume(_) if self.is_deleted => {
                reply(outputs, Reply::Consumed(Consumed::NoQueue));
            }
            Order::Consume(subscribed) => {
                let consumed = self.consume(*subscribed, outputs);
                reply(outputs, Reply::Consumed(consumed));
            }
            Order::Cancel { consumer } => {
                self.queue_does(Command::Cancel { consumer }, outputs);
                let was = self.place_of(consumer);
                if let Some(one) = self.subscribed.remove(&consumer)
                    && self.queue.held_by(consumer) > 0
                {
                    self.parted.insert(consumer, (one.at, one.connection));
                }
                outputs.push(Output::Unsubscribed { consumer, was });
                reply(outputs, Reply::Cancelled(false));
            }
            Order::Get { connection, acks, max_bytes } => {
                let size = self.queue.next_size(self.stamp, &mut self.effects);
                self.emit_effects(outputs);
                if size > max_bytes {
                    return reply(outputs, Reply::TooLarge(size));
                }
                self.get(sender, number, connection, acks, outputs);
            }
            Order::Left { connection } => {
                self.leave(|at, by| at == sender && by == connection, true, outputs);
            }
            Order::Count => reply(outputs, self.counted()),
            Order::Purge => {
                let count = match self.queue_does(Command::Purge, outputs) {
                    QueueReply::Count(count) => count,
                    _ => 0,
                };
                reply(outputs, Reply::Purged(count));
            }
            Order::Delete(only) => {
                let deleted = self.delete(only, outputs);
                if !matches!(deleted, Deleted::Done(_)) {
                    self.refuse(sender, number);
                }
                reply(outputs, Reply::Deleted(deleted));
            }
            Order::Hello => self.hello(sender, outputs),
            Order::Attach { consumers, reached } => {
                self.attach(sender, number, consumers, &reached, outputs);
            }
            Order::Invalid { is_publish, error } => {
                outputs.push(Output::Malformed(error));
                self.pass_over(&order, outputs);
                if is_publish {
                    outputs.push(Output::Refused { sender, number });
                    self.refuse(sender, number);
                } else if sender != OWN {
                    reply(outputs, Reply::Lost);
                }
            }
            Order::Nothing => {}
            Order::Configure(settings) => {
                // The leader encoded it with the version that all members know.
                if let Ok(settings) = Settings::decode(&settings) {
                    if self.is_new {
                        // It begins now, not when the member was made.
                        self.is_new = false;
                        self.queue = Queue::new(settings.clone(), self.stamp);
                    }
                    self.queue_does(Command::Configure(settings), outputs);
                }
            }
            Order::Touch => {
                self.queue_does(Command::Touch, outputs);
            }
            Order::Tick => {
                self.queue_does(Command::Tick, outputs);
            }
            Order::Restarted { start } => {
                self.leave(|at, _| at.node == start.node && at.boot < start.boot, false, outputs);
            }
            Order::Lost { node } => self.leave(|at, _| at.node == node, false, outputs),
            // It never falls: two leaders may have proposed it.
            Order::Version(next) => self.version = self.version.max(next),
            Order::Bury { seqs } => {
                for seq in seqs {
                    self.queue_does(Command::Bury { seq }, outputs);
                }
            }
        }
    }

    fn queue_does(&mut self, command: Command, outputs: &mut Vec<Output>) -> QueueReply {
        let reply = self.queue.apply(self.stamp, command, &mut self.effects);
        self.emit_effects(outputs);
        reply
    }

    fn emit_effects(&mut self, outputs: &mut Vec<Output>) {
        for effect in &self.effects {
            if let Effect::Deliver { consumer, redelivered, .. } = effect {
                let no_ack = self.subscribed.get(consumer).is_some_and(|one| one.acks.no_ack());
                self.stats.delivered += u64::from(!no_ack);
                self.stats.delivered_no_ack += u64::from(no_ack);
                self.stats.redelivered += u64::from(*redelivered);
            }
        }
        outputs.extend(self.effects.drain(..).map(Output::Effect));
    }

    fn publish(
        &mut self,
        sender: Sender,
        number: u64,
        published: Published,
        outputs: &mut Vec<Output>,
    ) {
        self.last = self.last.next();
        let seq = self.last;
        if self.is_deleted && self.version >= version::ENDS {
            outputs.push(Output::Dropped { seq });
            outputs.push(Output::Reply { sender, number, reply: Reply::Deleted(Deleted::NoQueue) });
            return;
        }
        let arrival = Arrival {
            seq,
            bytes: u32::try_from(published.message.body().len()).unwrap_or(u32::MAX),
            properties_bytes: published.message.properties().len(),
            priority: published.priority,
            ttl: published.ttl,
        };
        let reply = self.queue.apply(self.stamp, Command::Enqueue(arrival), &mut self.effects);
        if reply == QueueReply::Rejected {
            outputs.push(Output::Dropped { seq });
            outputs.push(Output::Refused { sender, number });
            self.refuse(sender, number);
        } else {
            self.stats.enqueued += 1;
            outputs.push(Output::Stored { seq, published });
        }
        self.emit_effects(outputs);
    }

    /// Remembers that an order was refused: the answer may be lost.
    fn refuse(&mut self, sender: Sender, number: u64) {
        let is_known = self.refusals.has(sender, number);
        if self.version >= version::REMEMBERS && !is_known {
            self.refusals.add(sender, number);
        }
    }

    fn settle(
        &mut self,
        sender: Sender,
        runs: &[Run],
        outcome: Settlement,
        outputs: &mut Vec<Output>,
    ) {
        if outcome == Settlement::Client(Outcome::Accept) && sender != OWN {
            // Runs come from other nodes: whatever they claim, the sum must not overflow.
            let held = self.queue.unsettled();
            let lengths =
                runs.iter().map(|run| run.last.0.saturating_sub(run.first.0).min(held) + 1);
            self.stats.acknowledged += lengths.sum::<u64>().min(held);
        }
        let outcome = match outcome {
            Settlement::Client(Outcome::Accept) | Settlement::AutoAck => QueueOutcome::Accept,
            Settlement::Client(Outcome::Return) => QueueOutcome::Return,
            Settlement::Client(Outcome::Retry) => QueueOutcome::Retry,
            Settlement::Client(Outcome::Discard) => QueueOutcome::Discard,
            Settlement::Lost => QueueOutcome::Lost,
        };
        for (index, run) in runs.iter().enumerate() {
            let more = index + 1 < runs.len();
            if run.holder.is_none() {
                self.settle_gets(sender, run, outcome, more, outputs);
                continue;
            }
            let command = Command::Settle {
                consumer: run.holder,
                first: run.first,
                last: run.last,
                outcome,
                more,
            };
            self.queue_does(command, outputs);
            if let Some(holder) = run.holder
                && !self.parted.is_empty()
                && self.queue.held_by(holder) == 0
            {
                self.parted.remove(&holder);
            }
        }
    }

    /// Settles what the sender got by `basic.get`: what was taken back from it meanwhile may be held
    /// by somebody else.
    fn settle_gets(
        &mut self,
        sender: Sender,
        run: &Run,
        outcome: QueueOutcome,
        more: bool,
        outputs: &mut Vec<Output>,
    ) {
        let held = self.gets.range(run.first..).take_while(|(seq, _)| **seq <= run.last);
        let is_theirs = |got: &Got| sender == OWN || got.sender == sender;
        let theirs: Vec<Seq> =
            held.filter(|(_, got)| is_theirs(got)).map(|(seq, _)| *seq).collect();
        for (index, &seq) in theirs.iter().enumerate() {
            self.gets.remove(&seq);
            let more = more || index + 1 < theirs.len();
            let (consumer, first, last) = (None, seq, seq);
            let command = Command::Settle { consumer, first, last, outcome, more };
            self.queue_does(command, outputs);
        }
        if theirs.is_empty() && !more {
            // The last of several: what was returned before goes out again now.
            let (consumer, first, last) = (None, Seq(1), Seq(0));
            self.queue_does(Command::Settle { consumer, first, last, outcome, more }, outputs);
        }
    }

    fn consume(&mut self, subscribed: Subscribed, outputs: &mut Vec<Output>) -> Consumed {
        let consumer = subscribed.consumer;
        let (prefetch, granted) = match subscribed.flow {
            Flow::Prefetch(count) => (count, false),
            Flow::Granted => (0, true),
        };
        let subscription = Subscription {
            consumer,
            prefetch,
            granted,
            no_ack: subscribed.acks == Acks::Nobody,
            exclusive: subscribed.exclusive,
            priority: subscribed.priority,
            timeout: subscribed.timeout,
            window_bytes: subscribed.window,
            credit_bytes: subscribed.credit,
        };
        let command = Command::Consume(subscription);
        let reply = self.queue.apply(self.stamp, command, &mut self.effects);
        if reply != QueueReply::ExclusiveUse {
            self.subscribed.insert(consumer, subscribed);
        }
        self.emit_effects(outputs);
        if reply == QueueReply::ExclusiveUse { Consumed::ExclusiveUse } else { Consumed::Done }
    }

    fn get(
        &mut self,
        sender: Sender,
        number: u64,
        connection: ConnectionId,
        acks: Acks,
        outputs: &mut Vec<Output>,
    ) {
        let no_ack = acks == Acks::Nobody;
        let reply = self.queue.apply(self.stamp, Command::Get { no_ack }, &mut self.effects);
        match reply {
            QueueReply::Got { seq, redelivered, delivery_count, remaining } => {
                let got = Got {
                    sender,
                    number,
                    connection,
                    seq,
                    redelivered,
                    delivery_count,
                    remaining,
                    no_ack,
                };
                if !no_ack {
                    self.gets.insert(seq, got);
                }
                self.stats.got += u64::from(!acks.no_ack());
                self.stats.got_no_ack += u64::from(acks.no_ack());
                self.stats.redelivered += u64::from(redelivered);
                // Before the release of its body.
                outputs.push(Output::Got(got));
            }
            QueueReply::SingleActive => {
                outputs.push(Output::Reply { sender, number, reply: Reply::SingleActive });
            }
            _ => {
                self.stats.got_empty += 1;
                outputs.push(Output::Reply { sender, number, reply: Reply::Empty });
            }
        }
        self.emit_effects(outputs);
    }

    fn delete(&mut self, only: OnlyIf, outputs: &mut Vec<Output>) -> Deleted {
        if self.is_deleted {
            return Deleted::Done(0);
        }
        if only.expired && !self.queue.has_expired() {
            return Deleted::InUse;
        }
        let delete = Command::Delete { if_unused: only.unused, if_empty: only.empty };
        match self.queue_does(delete, outputs) {
            QueueReply::Count(count) => {
                self.is_deleted = self.version >= version::REMEMBERS;
                Deleted::Done(count)
            }
            QueueReply::InUse => Deleted::InUse,
            _ => Deleted::NotEmpty,
        }
    }

    fn counted(&self) -> Reply {
        if self.is_deleted {
            return Reply::Empty;
        }
        let consumers = self.subscribed.len() as u64;
        Reply::Counted(Counts { ready: self.queue.ready(), consumers })
    }

    fn detach(&mut self, detach: Detach, outputs: &mut Vec<Output>) {
        self.queue_does(Command::Detach(Box::new(detach.clone())), outputs);
        for seq in detach.gets {
            self.gets.remove(&seq);
        }
        for consumer in detach.consumers {
            let was = self.place_of(consumer);
            self.subscribed.remove(&consumer);
            self.parted.remove(&consumer);
            outputs.push(Output::Unsubscribed { consumer, was });
        }
    }

    /// A node has started again: what its earlier starts held comes back.
    fn hello(&mut self, sender: Sender, outputs: &mut Vec<Output>) {
        self.leave(|at, _| at.node == sender.node && at.boot < sender.boot, false, outputs);
        self.ledger.forget_before(sender);
        self.refusals.forget_before(sender);
    }

    /// Consumers of these, also those that were cancelled and hold something still.
    fn consumers_of(
        &self,
        is_theirs: impl Fn(Sender, ConnectionId) -> bool,
    ) -> BTreeSet<ConsumerId> {
        let subscribed =
            self.subscribed.iter().map(|(consumer, one)| (*consumer, (one.at, one.connection)));
        let parted = self.parted.iter().map(|(consumer, of)| (*consumer, *of));
        let theirs = subscribed.chain(parted).filter(|(_, (at, by))| is_theirs(*at, *by));
        theirs.map(|(consumer, _)| consumer).collect()
    }

    /// Detaches all matching connections in one step. See [`Detach::failed`].
    fn leave(
        &mut self,
        is_gone: impl Fn(Sender, ConnectionId) -> bool,
        failed: bool,
        outputs: &mut Vec<Output>,
    ) {
        let consumers = self.consumers_of(&is_gone);
        let gets = self.gets.values().filter(|got| is_gone(got.sender, got.connection));
        let gets = gets.map(|got| got.seq).collect();
        self.detach(Detach { consumers, gets, failed }, outputs);
    }

    /// A node follows a new leader, which cannot know what the old one had sent.
    ///
    /// A consumer that was cancelled may lack something too: its node gives that back.
    fn attach(
        &mut self,
        sender: Sender,
        number: u64,
        consumers: Vec<ConsumerId>,
        reached: &[Run],
        outputs: &mut Vec<Output>,
    ) {
        outputs.push(Output::Attaching { sender, number });
        let has_reached = |consumer: ConsumerId, seq: Seq| {
            let behind =
                reached.partition_point(|run| (run.holder, run.first) <= (Some(consumer), seq));
            behind.checked_sub(1).is_some_and(|at| {
                let run = reached[at];
                run.holder == Some(consumer) && seq <= run.last
            })
        };
        for consumer in self.consumers_of(|at, _| at == sender) {
            let held = self.queue.holdings(consumer);
            let lacking = held.filter(|held| !has_reached(consumer, held.seq));
            outputs.extend(lacking.map(|held| Output::Again {
                consumer,
                seq: held.seq,
                redelivered: held.redelivered,
                delivery_count: held.delivery_count,
            }));
        }
        outputs.extend(
            self.gets.values().filter(|got| got.sender == sender).map(|got| Output::Got(*got)),
        );
        let unknown = consumers
            .into_iter()
            .filter(|consumer| !self.subscribed.contains_key(consumer))
            .collect();
        outputs.push(Output::Attached { sender, number, unknown });
        // They may not have heard that messages wait for them, or that they have lost some.
        let theirs = self.subscribed.values().filter(|one| one.at == sender);
        for consumer in theirs.map(|one| one.consumer) {
            if self.queue.is_demanded(consumer) {
                outputs.push(Output::Effect(Effect::Demand { consumer }));
            }
            outputs.extend(self.queue.credit_request(consumer).map(Output::Effect));
            let returned = self.queue.overdue(consumer) as u64;
            if returned > 0 {
                outputs.push(Output::Effect(Effect::TimedOut { consumer, returned }));
            }
        }
        // What nobody settles is gone with the leader, and takes no room in their windows any more. No
        // node subscribes like that now, but logs have it, and must come to the same state.
        let theirs = self.subscribed.values().filter(|one| one.at == sender);
        let forgotten = theirs.filter(|one| one.acks == Acks::Nobody).map(|one| one.consumer);
        for consumer in forgotten.collect::<Vec<_>>() {
            let (messages, bytes) = (u32::MAX, u64::MAX);
            self.queue_does(Command::Sent { consumer, messages, bytes }, outputs);
        }
    }
}

#[cfg(test)]
mod tests;
