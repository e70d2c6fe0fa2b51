//! Test fixture: a queue, a manual clock and shorthands for commands and effects.

use std::collections::BTreeSet;

use model::id::{ConsumerId, Seq};
use model::scheduling::GroupId;
use model::time::{Millis, Timestamp};
use queue_core::command::{Command, Detach, NewMessage, Outcome, Reply, Subscription};
use queue_core::effect::{DeadLetterReason, Effect};
use queue_core::queue::Queue;
use queue_core::settings::{Semantics, Settings};

/// Drives one queue. Command methods return the effects and store the reply in `reply`.
pub(crate) struct Fixture {
    pub(crate) queue: Queue,
    pub(crate) now: u64,
    pub(crate) reply: Reply,
    next_seq: u64,
}

pub(crate) fn classic() -> Settings {
    Settings::new(Semantics::Classic)
}

pub(crate) fn quorum() -> Settings {
    Settings::new(Semantics::Quorum)
}

pub(crate) fn subscription(consumer: u64) -> Subscription {
    Subscription::new(ConsumerId(consumer))
}

/// Lists each of `held` both as fetched and as acquired.
pub(crate) fn detach(consumers: &[u64], held: &[u64], failed: bool) -> Command {
    let consumers = consumers.iter().copied().map(ConsumerId).collect();
    let gets: BTreeSet<Seq> = held.iter().copied().map(Seq).collect();
    Command::Detach(Box::new(Detach { consumers, acquired: gets.clone(), gets, failed }))
}

pub(crate) fn deliver(consumer: u64, seq: u64) -> Effect {
    Effect::Deliver {
        consumer: ConsumerId(consumer),
        seq: Seq(seq),
        redelivered: false,
        delivery_count: 0,
    }
}

pub(crate) fn redeliver(consumer: u64, seq: u64, delivery_count: u32) -> Effect {
    Effect::Deliver {
        consumer: ConsumerId(consumer),
        seq: Seq(seq),
        redelivered: true,
        delivery_count,
    }
}

pub(crate) fn release(first: u64, last: u64) -> Effect {
    Effect::Release { first: Seq(first), last: Seq(last) }
}

pub(crate) fn dead_lettered(seq: u64, reason: DeadLetterReason) -> Effect {
    Effect::DeadLetter { seq: Seq(seq), reason }
}

pub(crate) fn meta_changed(seq: u64) -> Effect {
    Effect::MetaChanged { seq: Seq(seq) }
}

/// Removes `Effect::MetaChanged`, which only classic queues emit.
pub(crate) fn without_meta_changes(mut effects: Vec<Effect>) -> Vec<Effect> {
    effects.retain(|effect| !matches!(effect, Effect::MetaChanged { .. }));
    effects
}

impl Fixture {
    /// Starts with sequence number 1 and the clock at 1,000 ms.
    pub(crate) fn new(settings: Settings) -> Self {
        let queue = Queue::new(settings, Timestamp(1_000));
        Self { queue, now: 1_000, reply: Reply::Done, next_seq: 1 }
    }

    pub(crate) fn apply(&mut self, command: Command) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.reply = self.queue.apply(Timestamp(self.now), command, &mut effects);
        effects
    }

    /// The ID of the single active consumer.
    pub(crate) fn active(&self) -> Option<u64> {
        self.queue.active_consumer().map(|consumer| consumer.0)
    }

    /// Publishes a 10-byte message without properties.
    pub(crate) fn publish(&mut self) -> Vec<Effect> {
        self.publish_with(10, None, None)
    }

    pub(crate) fn publish_many(&mut self, count: u64) {
        for _ in 0..count {
            self.publish();
        }
    }

    pub(crate) fn publish_ttl(&mut self, ttl: u64) -> Vec<Effect> {
        self.publish_with(10, None, Some(ttl))
    }

    pub(crate) fn publish_priority(&mut self, priority: u8) -> Vec<Effect> {
        self.publish_with(10, Some(priority), None)
    }

    pub(crate) fn publish_with(
        &mut self,
        bytes: u32,
        priority: Option<u8>,
        ttl: Option<u64>,
    ) -> Vec<Effect> {
        self.enqueue(None, bytes, priority, ttl)
    }

    /// Publishes one message for each of `keys`, and returns all effects.
    pub(crate) fn publish_keys(&mut self, keys: &[u64]) -> Vec<Effect> {
        keys.iter().flat_map(|key| self.enqueue(Some(*key), 10, None, None)).collect()
    }

    pub(crate) fn enqueue(
        &mut self,
        key: Option<u64>,
        bytes: u32,
        priority: Option<u8>,
        ttl: Option<u64>,
    ) -> Vec<Effect> {
        let message = self.next_message(key, bytes, priority, ttl);
        let effects = self.apply(Command::Enqueue(message));
        assert!(matches!(self.reply, Reply::Enqueued | Reply::Rejected));
        effects
    }

    fn next_message(
        &mut self,
        key: Option<u64>,
        bytes: u32,
        priority: Option<u8>,
        ttl: Option<u64>,
    ) -> NewMessage {
        self.next_seq += 1;
        NewMessage {
            seq: Seq(self.next_seq - 1),
            bytes,
            properties_bytes: 0,
            priority,
            ttl: ttl.map(Millis),
            group: key.map(GroupId),
            restored: None,
        }
    }

    pub(crate) fn consume(&mut self, subscription: Subscription) -> Vec<Effect> {
        self.apply(Command::Consume(subscription))
    }

    pub(crate) fn consume_prefetch(&mut self, consumer: u64, prefetch: u16) -> Vec<Effect> {
        self.consume(Subscription { prefetch, ..subscription(consumer) })
    }

    pub(crate) fn cancel(&mut self, consumer: u64) -> Vec<Effect> {
        self.apply(Command::Cancel { consumer: ConsumerId(consumer) })
    }

    pub(crate) fn disconnect(&mut self, consumer: u64) -> Vec<Effect> {
        self.apply(detach(&[consumer], &[], true))
    }

    pub(crate) fn lose_node(&mut self, consumer: u64) -> Vec<Effect> {
        self.apply(detach(&[consumer], &[], false))
    }

    pub(crate) fn settle(&mut self, consumer: u64, seq: u64, outcome: Outcome) -> Vec<Effect> {
        self.settle_range(consumer, seq, seq, outcome)
    }

    pub(crate) fn settle_range(
        &mut self,
        consumer: u64,
        first: u64,
        last: u64,
        outcome: Outcome,
    ) -> Vec<Effect> {
        self.settle_command(Some(consumer), first, last, outcome, false)
    }

    pub(crate) fn settle_command(
        &mut self,
        consumer: Option<u64>,
        first: u64,
        last: u64,
        outcome: Outcome,
        more: bool,
    ) -> Vec<Effect> {
        self.apply(Command::Settle {
            consumer: consumer.map(ConsumerId),
            first: Seq(first),
            last: Seq(last),
            outcome,
            more,
        })
    }

    pub(crate) fn grant(&mut self, consumer: u64, count: u32) -> Vec<Effect> {
        self.apply(Command::Grant { consumer: ConsumerId(consumer), count })
    }

    /// `basic.get` with manual settlement.
    pub(crate) fn get(&mut self) -> Reply {
        let effects = self.apply(Command::Get { no_ack: false });
        assert_eq!(effects, []);
        self.reply
    }

    /// Returns the delivery order of the ready messages by fetching and then requeueing them all.
    pub(crate) fn ready_order(&mut self) -> Vec<u64> {
        let mut seqs = Vec::new();
        while let Reply::GetOk { seq, .. } = self.get() {
            seqs.push(seq.0);
        }
        for seq in &seqs {
            self.settle_command(None, *seq, *seq, Outcome::Return, true);
        }
        self.tick();
        seqs
    }

    pub(crate) fn tick(&mut self) -> Vec<Effect> {
        self.apply(Command::Tick)
    }

    /// Advances the clock by `ms`, ticking at each deadline on the way.
    pub(crate) fn advance(&mut self, ms: u64) -> Vec<Effect> {
        let end = self.now + ms;
        let mut effects = Vec::new();
        while let Some(deadline) = self.queue.next_deadline()
            && deadline.0 <= end
        {
            self.now = self.now.max(deadline.0);
            effects.extend(self.tick());
            assert!(self.queue.next_deadline().is_none_or(|next| next.0 > self.now));
        }
        self.now = end;
        effects
    }

    pub(crate) fn configure(&mut self, settings: Settings) -> Vec<Effect> {
        self.apply(Command::Configure(settings))
    }

    /// Simulates a restart: consumers are dropped and unsettled messages become ready.
    pub(crate) fn restart(&mut self) {
        let mut restored = Queue::new(self.queue.settings().clone(), Timestamp(self.now));
        for seq in 1..self.next_seq {
            if let Some(meta) = self.queue.message_meta(Seq(seq)) {
                restored.restore_message(Seq(seq), &meta, None, false).unwrap();
            }
        }
        self.queue = restored;
    }

    /// Replaces the queue with a copy that has passed through a snapshot.
    pub(crate) fn reload(&mut self) {
        let mut snapshot = Vec::new();
        self.queue.encode(&mut snapshot);
        self.queue = Queue::decode(&snapshot).unwrap();
    }

    /// Publishes a message that returns to the front of the group `key`.
    pub(crate) fn replay(&mut self, key: u64) -> Vec<Effect> {
        let message = self.next_message(Some(key), 10, None, None);
        self.apply(Command::EnqueueReplayed(message))
    }

    /// Returns the ready and unsettled message counts.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.queue.ready_count(), self.queue.unsettled_count())
    }
}
