//! A naive reference model of the queue: one list of messages, one list of consumers and linear
//! scans.
//!
//! The model follows the specified behaviour, not the data structures of the state machine. It does
//! not merge releases or implement byte credit.

use model::id::{ConsumerId, Seq};
use model::settings::{Overflow, RetryType};
use model::time::{Millis, Timestamp};
use queue_core::command::{Command, Detach, NewMessage, Outcome, Reply, Subscription};
use queue_core::effect::{DeadLetterReason, Effect};
use queue_core::meta::MessageMeta;
use queue_core::settings::{Semantics, Settings};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageState {
    Ready,
    /// Ready after a requeue to a quorum queue, with its position in requeue order.
    Requeued(u64),
    /// Waiting for a delayed retry until the given time.
    Delayed(Timestamp),
    /// Delivered, with the holder and the delivery time.
    Unsettled(Option<ConsumerId>, Timestamp),
    /// Held for a move.
    Acquired,
}

#[derive(Debug, Clone)]
pub(crate) struct Message {
    pub(crate) seq: Seq,
    pub(crate) meta: MessageMeta,
    pub(crate) state: MessageState,
    /// Ordinal and `redelivered` flag of the latest delivery.
    pub(crate) delivery: (u64, bool),
}

#[derive(Debug, Clone)]
pub(crate) struct Consumer {
    pub(crate) subscription: Subscription,
    join_order: u64,
    grant: u32,
    demand_sent: bool,
    unsent_bytes: u64,
    pub(crate) cancelled: bool,
    overdue: Vec<Seq>,
    /// Counter value when the consumer was last served or unblocked. The lowest is served next.
    rotation_order: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct Model {
    pub(crate) settings: Settings,
    pub(crate) messages: Vec<Message>,
    pub(crate) dead_letters: Vec<Message>,
    pub(crate) consumers: Vec<Consumer>,
    pub(crate) active: Option<ConsumerId>,
    draining: bool,
    pub(crate) dispatch_deferred: bool,
    last_used_at: Timestamp,
    expired: bool,
    counter: u64,
    now: Timestamp,
    pub(crate) effects: Vec<Effect>,
}

impl Model {
    pub(crate) fn new(settings: Settings, now: Timestamp) -> Self {
        let settings = Self::normalize(settings);
        Self {
            settings,
            messages: Vec::new(),
            dead_letters: Vec::new(),
            consumers: Vec::new(),
            active: None,
            draining: false,
            dispatch_deferred: false,
            last_used_at: now,
            expired: false,
            counter: 0,
            now,
            effects: Vec::new(),
        }
    }

    /// Quorum queues do not support `reject-publish-dlx`. At-least-once dead-lettering needs a
    /// quorum queue with an exchange and `reject-publish`.
    fn normalize(mut settings: Settings) -> Settings {
        if settings.semantics == Semantics::Quorum
            && settings.overflow == Overflow::RejectPublishDlx
        {
            settings.overflow = Overflow::DropHead;
        }
        let refuses = settings.overflow == Overflow::RejectPublish;
        if settings.semantics == Semantics::Classic || !refuses || !settings.dead_letter {
            settings.at_least_once = false;
        }
        settings
    }

    pub(crate) fn ready(&self) -> impl Iterator<Item = &Message> {
        let is_ready = |state| matches!(state, MessageState::Ready | MessageState::Requeued(_));
        self.messages.iter().filter(move |message| is_ready(message.state))
    }

    pub(crate) fn delayed(&self) -> impl Iterator<Item = &Message> {
        self.messages.iter().filter(|message| matches!(message.state, MessageState::Delayed(_)))
    }

    pub(crate) fn unsettled(&self) -> impl Iterator<Item = &Message> {
        let is_held = |state| matches!(state, MessageState::Unsettled(..) | MessageState::Acquired);
        self.messages.iter().filter(move |message| is_held(message.state))
    }

    fn has_acquired(&self) -> bool {
        self.messages.iter().any(|message| message.state == MessageState::Acquired)
    }

    fn is_acquired(&self, seq: Seq) -> bool {
        self.unsettled()
            .any(|message| message.seq == seq && message.state == MessageState::Acquired)
    }

    pub(crate) fn held_by(&self, holder: Option<ConsumerId>) -> impl Iterator<Item = &Message> {
        let holds =
            move |state| matches!(state, MessageState::Unsettled(owner, _) if owner == holder);
        self.messages.iter().filter(move |message| holds(message.state))
    }

    pub(crate) fn live_count(&self) -> usize {
        self.consumers.iter().filter(|consumer| !consumer.cancelled).count()
    }

    fn find(&self, id: ConsumerId) -> Option<usize> {
        self.consumers.iter().position(|consumer| consumer.subscription.consumer == id)
    }

    /// The first message of each level, highest priority first. Requeued messages of a quorum queue
    /// form a level above all others.
    fn heads(&self) -> Vec<Seq> {
        let mut heads = Vec::new();
        let is_requeued = |message: &&Message| matches!(message.state, MessageState::Requeued(_));
        let order = |message: &&Message| match message.state {
            MessageState::Requeued(order) => order,
            _ => unreachable!(),
        };
        heads.extend(self.ready().filter(is_requeued).min_by_key(order).map(|message| message.seq));
        for priority in (0..=255).rev() {
            let level = self.ready().filter(|message| !is_requeued(message));
            let level = level.filter(|message| message.meta.priority == priority);
            heads.extend(level.map(|message| message.seq).min());
        }
        heads
    }

    fn message(&mut self, seq: Seq) -> &mut Message {
        self.messages.iter_mut().find(|message| message.seq == seq).unwrap()
    }

    fn remove(&mut self, seq: Seq) -> Message {
        let index = self.messages.iter().position(|message| message.seq == seq).unwrap();
        self.messages.remove(index)
    }

    fn discard(&mut self, seq: Seq, reason: DeadLetterReason) {
        let message = self.remove(seq);
        if self.settings.dead_letter {
            self.dead_letters.push(Message {
                meta: MessageMeta::dead_letter(message.meta.bytes, message.meta.properties, reason),
                ..message
            });
            self.expired = false;
        }
        self.effects.push(if self.settings.dead_letter {
            Effect::DeadLetter { seq, reason }
        } else {
            Effect::Release { first: seq, last: seq }
        });
    }

    fn expire(&mut self) {
        loop {
            let now = self.now;
            let heads = self.heads();
            let expired = heads.into_iter().find(|seq| {
                self.message(*seq).meta.expires_at.is_some_and(|expires_at| expires_at <= now)
            });
            match expired {
                Some(seq) => self.discard(seq, DeadLetterReason::Expired),
                None => return,
            }
        }
    }

    fn exceeds_limits(&self, extra_count: u64, extra_bytes: u64) -> bool {
        let dead = self.dead_letters.iter().filter(|_| self.settings.at_least_once);
        let counted: Vec<_> = self.ready().chain(self.delayed()).chain(dead).collect();
        let count = counted.len() as u64 + extra_count;
        let bytes = counted.iter().map(|message| u64::from(message.meta.bytes)).sum::<u64>();
        self.settings.max_length.is_some_and(|max| count > max)
            || self.settings.max_length_bytes.is_some_and(|max| bytes + extra_bytes > max)
    }

    fn drop_excess(&mut self) {
        while self.settings.overflow == Overflow::DropHead && self.exceeds_limits(0, 0) {
            let heads = self.heads();
            if heads.is_empty() {
                return;
            }
            let is_requeued = matches!(self.message(heads[0]).state, MessageState::Requeued(_));
            let head = if is_requeued { heads[0] } else { *heads.last().unwrap() };
            self.discard(head, DeadLetterReason::MaxLen);
        }
    }

    fn is_unblocked(&self, consumer: &Consumer) -> bool {
        let single_active = self.settings.single_active_consumer;
        let window = u64::from(consumer.subscription.window_bytes);
        !consumer.cancelled
            && consumer.overdue.is_empty()
            && (window == 0 || consumer.unsent_bytes < window)
            && (!single_active
                || (self.active == Some(consumer.subscription.consumer) && !self.draining))
    }

    fn can_receive(&self, consumer: &Consumer) -> bool {
        let subscription = consumer.subscription;
        let unsettled_count = self.held_by(Some(subscription.consumer)).count();
        let has_capacity = match subscription {
            Subscription { no_ack: true, .. } => true,
            Subscription { requires_grants: true, .. } => consumer.grant > 0,
            _ => subscription.prefetch == 0 || unsettled_count < usize::from(subscription.prefetch),
        };
        has_capacity && self.is_unblocked(consumer)
    }

    /// Updates which consumers are in the rotation, in ID order.
    fn update_rotation(&mut self) {
        let mut order: Vec<usize> = (0..self.consumers.len()).collect();
        order.sort_by_key(|index| self.consumers[*index].subscription.consumer);
        for index in order {
            let can_receive = self.can_receive(&self.consumers[index]);
            if !can_receive {
                self.consumers[index].rotation_order = None;
            } else if self.consumers[index].rotation_order.is_none() {
                self.counter += 1;
                self.consumers[index].rotation_order = Some(self.counter);
            }
        }
    }

    fn next(&self) -> Option<usize> {
        (0..self.consumers.len())
            .filter(|index| self.consumers[*index].rotation_order.is_some())
            .min_by_key(|index| {
                let consumer = &self.consumers[*index];
                (-i64::from(consumer.subscription.priority), consumer.rotation_order)
            })
    }

    fn deliver(&mut self, index: usize, seq: Seq) {
        let now = self.now;
        let subscription = self.consumers[index].subscription;
        let consumer = subscription.consumer;
        let meta = self.message(seq).meta;
        self.effects.push(Effect::Deliver {
            consumer,
            seq,
            redelivered: meta.delivered,
            delivery_count: meta.delivery_count,
        });
        if subscription.window_bytes > 0 {
            self.consumers[index].unsent_bytes += u64::from(meta.bytes) + 64;
        }
        if subscription.no_ack {
            self.remove(seq);
            self.effects.push(Effect::Release { first: seq, last: seq });
        } else {
            let delivery = (self.counter, meta.delivered);
            let message = self.message(seq);
            message.delivery = delivery;
            message.meta.delivered = true;
            message.state = MessageState::Unsettled(Some(consumer), now);
            if subscription.requires_grants {
                self.consumers[index].grant -= 1;
            }
        }
        self.counter += 1;
        self.consumers[index].rotation_order = Some(self.counter);
        self.update_rotation();
    }

    fn dispatch(&mut self) {
        while let Some(index) = self.next() {
            self.expire();
            let Some(seq) = self.heads().first().copied() else { return };
            self.deliver(index, seq);
        }
    }

    fn signal_demand(&mut self) {
        if self.ready().next().is_none() {
            return;
        }
        let mut order: Vec<usize> = (0..self.consumers.len()).collect();
        order.sort_by_key(|index| self.consumers[*index].subscription.consumer);
        for index in order {
            let consumer = &self.consumers[index];
            let granted = consumer.subscription.requires_grants && !consumer.subscription.no_ack;
            if granted && !consumer.demand_sent && self.is_unblocked(consumer) {
                self.effects.push(Effect::Demand { consumer: consumer.subscription.consumer });
                self.consumers[index].demand_sent = true;
            }
        }
    }

    fn catch_up(&mut self) {
        self.dispatch_deferred = false;
        let mut due: Vec<(Timestamp, Seq)> = self
            .delayed()
            .filter_map(|message| match message.state {
                MessageState::Delayed(due) if due <= self.now => Some((due, message.seq)),
                _ => None,
            })
            .collect();
        due.sort_unstable();
        for (_, seq) in due {
            self.make_ready_again(seq);
        }
        self.expire();
        if self.settings.semantics == Semantics::Classic {
            self.drop_excess();
        }
        self.dispatch();
        if self.settings.semantics == Semantics::Quorum {
            self.drop_excess();
        }
        self.expire();
        self.signal_demand();
    }

    fn elect_active(&mut self) {
        if !self.settings.single_active_consumer {
            self.active = None;
            self.draining = false;
            return self.update_rotation();
        }
        let quorum = self.settings.semantics == Semantics::Quorum;
        let eligible: Vec<&Consumer> = self
            .consumers
            .iter()
            .filter(|consumer| !consumer.cancelled && consumer.overdue.is_empty())
            .collect();
        let rank = |consumer: &&Consumer| {
            (-i64::from(consumer.subscription.priority), consumer.join_order)
        };
        let best = eligible.iter().copied().min_by_key(rank);
        let incumbent = eligible
            .iter()
            .copied()
            .find(|consumer| Some(consumer.subscription.consumer) == self.active);
        let (next, draining) = match (incumbent, best) {
            (Some(incumbent), Some(best))
                if quorum && best.subscription.priority > incumbent.subscription.priority =>
            {
                match self.held_by(Some(incumbent.subscription.consumer)).count() {
                    0 => (Some(best), false),
                    _ => (Some(incumbent), true),
                }
            }
            (Some(incumbent), _) => (Some(incumbent), false),
            (None, best) => (best, false),
        };
        self.active = next.map(|consumer| consumer.subscription.consumer);
        self.draining = draining;
        self.update_rotation();
    }

    fn requeue(&mut self, seq: Seq, failed: bool) {
        let limit = self.settings.delivery_limit;
        let message = self.message(seq);
        if failed {
            message.meta.delivery_count += 1;
            if limit.is_some_and(|limit| message.meta.delivery_count > limit) {
                return self.discard(seq, DeadLetterReason::DeliveryLimit);
            }
            if (limit.is_some() || self.settings.scheduling.retry.is_some())
                && self.settings.semantics == Semantics::Classic
            {
                self.effects.push(Effect::MetaChanged { seq });
            }
        }
        if let Some(retry) = self.settings.scheduling.retry {
            let is_delayed = match retry.retry_type {
                RetryType::Failed => failed,
                RetryType::Returned => !failed,
                RetryType::All => true,
            };
            if is_delayed {
                let failures = u64::from(self.message(seq).meta.delivery_count).max(1);
                let delay = retry.max.0.min(retry.min.0 * failures);
                self.message(seq).state = MessageState::Delayed(self.now + Millis(delay));
                return;
            }
        }
        self.make_ready_again(seq);
    }

    fn make_ready_again(&mut self, seq: Seq) {
        self.counter += 1;
        self.message(seq).state = match self.settings.semantics {
            Semantics::Quorum => MessageState::Requeued(self.counter),
            Semantics::Classic => MessageState::Ready,
        };
    }

    fn remove_drained(&mut self) {
        let before = self.consumers.len();
        let holders: Vec<_> = self.unsettled().map(|message| message.state).collect();
        self.consumers.retain(|consumer| {
            let holds = |state: &MessageState| matches!(state, MessageState::Unsettled(owner, _) if *owner == Some(consumer.subscription.consumer));
            !consumer.cancelled || holders.iter().any(holds)
        });
        if self.consumers.len() < before && self.settings.semantics == Semantics::Quorum {
            self.mark_used();
        }
    }

    /// No consumers, pending dead letters or acquired messages; in a quorum queue, none unsettled.
    fn is_unused(&self) -> bool {
        let quorum = self.settings.semantics == Semantics::Quorum;
        self.dead_letters.is_empty()
            && self.live_count() == 0
            && !self.has_acquired()
            && !(quorum && self.unsettled().next().is_some())
    }

    fn mark_used(&mut self) {
        self.last_used_at = self.now;
        self.expired = false;
    }

    /// The latest acceptable time for the next tick.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        let heads = self.heads();
        let heads = self.messages.iter().filter(|message| heads.contains(&message.seq));
        let expiry = heads.filter_map(|message| message.meta.expires_at);
        let timeouts = self.unsettled().filter_map(|message| match message.state {
            MessageState::Unsettled(Some(consumer), since) => Some(since + self.timeout(consumer)?),
            _ => None,
        });
        let idle = self.settings.expires.filter(|_| self.is_unused() && !self.expired);
        let delayed = self.messages.iter().filter_map(|message| match message.state {
            MessageState::Delayed(due) => Some(due),
            _ => None,
        });
        expiry
            .chain(delayed)
            .chain(timeouts)
            .chain(idle.map(|expires| self.last_used_at + expires))
            .min()
    }

    fn timeout(&self, consumer: ConsumerId) -> Option<Millis> {
        let consumer = &self.consumers[self.find(consumer)?];
        consumer.subscription.timeout.or(self.settings.consumer_timeout)
    }

    /// Simulates a restart: consumers are dropped and all messages are ready in enqueue order.
    pub(crate) fn restart(&mut self, now: Timestamp) {
        let fresh = Self::new(self.settings.clone(), now);
        let before = std::mem::replace(self, fresh);
        let mut messages = before.messages;
        self.dead_letters = before.dead_letters;
        messages.sort_unstable_by_key(|message| message.seq);
        for message in &mut messages {
            message.state = MessageState::Ready;
        }
        self.messages = messages;
    }

    pub(crate) fn apply(&mut self, now: Timestamp, command: Command) -> Reply {
        self.now = now;
        self.effects.clear();
        let due =
            |message: &Message| matches!(message.state, MessageState::Delayed(due) if due <= now);
        let needs_catch_up = self.dispatch_deferred || self.delayed().any(due);
        if needs_catch_up && !matches!(command, Command::Settle { .. } | Command::Configure(_)) {
            self.catch_up();
        }
        match command {
            // No scenario reaches the backlog at which they differ.
            Command::Enqueue(incoming) | Command::EnqueueExpendable(incoming) => {
                self.enqueue(incoming)
            }
            Command::Consume(subscription) => self.consume(subscription),
            Command::Cancel { consumer } if self.find(consumer).is_none() => Reply::Done,
            Command::Cancel { consumer } => self.cancel(|id| id == consumer),
            Command::Detach(detach) => self.detach(&detach),
            Command::RequireGrants { consumer } => {
                let index = self.find(consumer).filter(|index| {
                    let Consumer { subscription, cancelled, .. } = &self.consumers[*index];
                    !cancelled && !subscription.no_ack && !subscription.requires_grants
                });
                if let Some(index) = index {
                    self.consumers[index].subscription.requires_grants = true;
                    self.update_rotation();
                    self.catch_up();
                }
                Reply::Done
            }
            Command::Grant { consumer, count } => self.grant(consumer, count),
            Command::Sent { consumer, messages, bytes } => {
                if let Some(index) = self.find(consumer) {
                    let size = bytes + u64::from(messages) * 64;
                    let consumer = &mut self.consumers[index];
                    consumer.unsent_bytes = consumer.unsent_bytes.saturating_sub(size);
                    self.update_rotation();
                    self.catch_up();
                }
                Reply::Done
            }
            Command::Credit { .. } => Reply::Done,
            Command::Get { no_ack } => self.get(no_ack),
            Command::Acquire { seq } => self.acquire(seq),
            Command::RemoveAcquired { seq } => {
                if self.is_acquired(seq) {
                    self.remove(seq);
                    self.effects.push(Effect::Release { first: seq, last: seq });
                    self.mark_used();
                }
                Reply::Done
            }
            Command::Settle { consumer, first, last, outcome, more } => {
                self.settle(consumer, first, last, outcome, more)
            }
            Command::AckDeadLetter { seq } => {
                if let Some(index) = self.dead_letters.iter().position(|dead| dead.seq == seq) {
                    self.dead_letters.remove(index);
                    self.effects.push(Effect::Release { first: seq, last: seq });
                }
                Reply::Done
            }
            Command::Purge => {
                if !self.dead_letters.is_empty() {
                    self.effects.push(Effect::DeadLettersPurged);
                }
                self.dead_letters.sort_unstable_by_key(|message| message.seq);
                for Message { seq, .. } in self.dead_letters.drain(..) {
                    self.effects.push(Effect::Release { first: seq, last: seq });
                }
                let waiting = self.ready().chain(self.delayed());
                let mut seqs: Vec<Seq> = waiting.map(|message| message.seq).collect();
                seqs.sort_unstable();
                for seq in &seqs {
                    self.remove(*seq);
                    self.effects.push(Effect::Release { first: *seq, last: *seq });
                }
                Reply::Count(seqs.len() as u64)
            }
            Command::Delete { if_unused, if_empty } => self.delete(if_unused, if_empty.is_some()),
            Command::Configure(settings) => {
                if settings.expires != self.settings.expires {
                    self.mark_used();
                }
                let semantics = self.settings.semantics;
                self.settings = Self::normalize(Settings { semantics, ..settings });
                self.elect_active();
                self.catch_up();
                Reply::Done
            }
            Command::Touch => {
                self.mark_used();
                Reply::Done
            }
            Command::Tick => self.tick(),
            _ => unreachable!("another module covers {command:?}"),
        }
    }

    fn enqueue(&mut self, incoming: NewMessage) -> Reply {
        self.expire();
        let refused = self.settings.overflow != Overflow::DropHead
            && self.exceeds_limits(1, incoming.bytes.into());
        let forwards =
            self.settings.overflow == Overflow::RejectPublishDlx && self.settings.dead_letter;
        if refused && !forwards {
            return Reply::Rejected;
        }
        let meta = MessageMeta {
            properties: queue_core::meta::SizeClass::default(),
            bytes: incoming.bytes,
            priority: self.settings.priority_level(incoming.priority),
            expires_at: self.settings.effective_ttl(incoming.ttl).map(|ttl| self.now + ttl),
            delivery_count: 0,
            delivered: false,
            dead_letter_reason: None,
        };
        let was_empty = self.ready().next().is_none();
        self.messages.push(Message {
            seq: incoming.seq,
            meta,
            state: MessageState::Ready,
            delivery: (0, false),
        });
        if refused {
            self.discard(incoming.seq, DeadLetterReason::MaxLen);
            return Reply::Rejected;
        }
        if was_empty && let Some(index) = self.next() {
            self.deliver(index, incoming.seq);
            return Reply::Enqueued;
        }
        self.drop_excess();
        self.expire();
        self.signal_demand();
        Reply::Enqueued
    }

    fn consume(&mut self, subscription: Subscription) -> Reply {
        if self.find(subscription.consumer).is_some() {
            return Reply::Done;
        }
        let mut live_consumers = self.consumers.iter().filter(|consumer| !consumer.cancelled);
        let single_active = self.settings.single_active_consumer;
        if live_consumers.clone().any(|consumer| consumer.subscription.exclusive)
            || (subscription.exclusive && (single_active || live_consumers.next().is_some()))
        {
            return Reply::ExclusiveUse;
        }
        self.mark_used();
        self.counter += 1;
        self.consumers.push(Consumer {
            subscription,
            join_order: self.counter,
            grant: 0,
            demand_sent: false,
            unsent_bytes: 0,
            cancelled: false,
            overdue: Vec::new(),
            rotation_order: None,
        });
        self.elect_active();
        self.catch_up();
        Reply::Done
    }

    fn detach(&mut self, detach: &Detach) -> Reply {
        for &seq in &detach.acquired {
            if self.is_acquired(seq) {
                self.message(seq).state = MessageState::Ready;
                self.mark_used();
            }
        }
        let mut requeued = false;
        loop {
            let next_of = |holder: Option<ConsumerId>| {
                self.held_by(holder)
                    .filter(|message| holder.is_some() || detach.gets.contains(&message.seq))
                    .min_by_key(|message| message.delivery.0)
                    .map(|message| message.seq)
            };
            let holders = detach.consumers.iter().copied().map(Some).chain([None]);
            let Some(seq) = holders.filter_map(next_of).min() else { break };
            self.requeue(seq, detach.failed);
            requeued = true;
        }
        if requeued && self.settings.semantics == Semantics::Quorum {
            self.mark_used();
        }
        if requeued && !detach.failed {
            let mut messages: Vec<&mut Message> = self.messages.iter_mut().collect();
            messages.sort_by_key(|message| (u8::MAX - message.meta.priority, message.seq));
            for message in messages {
                if let MessageState::Requeued(order) = &mut message.state {
                    self.counter += 1;
                    *order = self.counter;
                }
            }
        }
        self.cancel(|id| detach.consumers.contains(&id))
    }

    fn cancel(&mut self, is_selected: impl Fn(ConsumerId) -> bool) -> Reply {
        let mut any_cancelled = false;
        for consumer in
            self.consumers.iter_mut().filter(|consumer| is_selected(consumer.subscription.consumer))
        {
            any_cancelled |= !std::mem::replace(&mut consumer.cancelled, true);
            consumer.overdue.clear();
        }
        self.elect_active();
        self.remove_drained();
        if any_cancelled && self.live_count() == 0 {
            self.mark_used();
            if self.settings.auto_delete {
                self.effects.push(Effect::LastConsumerGone);
            }
        }
        self.catch_up();
        Reply::Done
    }

    fn grant(&mut self, id: ConsumerId, count: u32) -> Reply {
        let index = self.find(id).filter(|index| !self.consumers[*index].cancelled);
        let Some(index) = index else {
            if count > 0 {
                self.effects.push(Effect::GrantUnused { consumer: id, count });
            }
            return Reply::Done;
        };
        self.consumers[index].grant += count;
        self.consumers[index].demand_sent = false;
        self.update_rotation();
        self.dispatch();
        let unused = std::mem::take(&mut self.consumers[index].grant);
        if unused > 0 {
            self.effects.push(Effect::GrantUnused { consumer: id, count: unused });
        }
        self.update_rotation();
        self.catch_up();
        Reply::Done
    }

    fn get(&mut self, no_ack: bool) -> Reply {
        if self.settings.single_active_consumer && self.settings.semantics == Semantics::Quorum {
            return Reply::SingleActiveConsumer;
        }
        self.mark_used();
        self.expire();
        let Some(seq) = self.heads().first().copied() else { return Reply::Empty };
        let MessageMeta { delivered: redelivered, delivery_count, .. } = self.message(seq).meta;
        if no_ack {
            self.remove(seq);
            self.effects.push(Effect::Release { first: seq, last: seq });
        } else {
            self.counter += 1;
            let (now, delivery) = (self.now, (self.counter, redelivered));
            let message = self.message(seq);
            message.delivery = delivery;
            message.meta.delivered = true;
            message.state = MessageState::Unsettled(None, now);
        }
        self.expire();
        let remaining = self.ready().count() as u64;
        Reply::GetOk { seq, redelivered, delivery_count, remaining }
    }

    fn acquire(&mut self, seq: Seq) -> Reply {
        self.mark_used();
        let is_live = |message: &Message| message.meta.expires_at.is_none_or(|at| at > self.now);
        if !self.ready().any(|message| message.seq == seq && is_live(message)) {
            return Reply::Empty;
        }
        self.message(seq).state = MessageState::Acquired;
        self.expire();
        Reply::Acquired
    }

    fn settle(
        &mut self,
        id: Option<ConsumerId>,
        first: Seq,
        last: Seq,
        outcome: Outcome,
        more: bool,
    ) -> Reply {
        let unsettled = self.held_by(id).map(|message| message.seq);
        let mut seqs: Vec<Seq> = unsettled.filter(|seq| *seq >= first && *seq <= last).collect();
        seqs.sort_unstable();
        if id.is_none() && !seqs.is_empty() && self.settings.semantics == Semantics::Quorum {
            self.mark_used();
        }
        for seq in seqs {
            match outcome {
                Outcome::Accept | Outcome::Unreadable => {
                    self.remove(seq);
                    self.effects.push(Effect::Release { first: seq, last: seq });
                }
                Outcome::Return | Outcome::Nack => self.requeue(seq, false),
                Outcome::Retry | Outcome::Lost => self.requeue(seq, true),
                Outcome::Discard => self.discard(seq, DeadLetterReason::Rejected),
                Outcome::Reschedule { .. } | Outcome::GiveUp => unreachable!("`jobs` covers them"),
            }
        }
        if let Some(index) = id.and_then(|id| self.find(id)) {
            self.consumers[index].overdue.retain(|seq| *seq < first || *seq > last);
        }
        self.remove_drained();
        self.elect_active();
        if more {
            self.dispatch_deferred = true;
        } else {
            self.catch_up();
        }
        Reply::Done
    }

    fn delete(&mut self, if_unused: bool, if_empty: bool) -> Reply {
        let count = (self.ready().count() + self.delayed().count()) as u64;
        if if_empty && (count > 0 || self.has_acquired() || !self.dead_letters.is_empty()) {
            return Reply::NotEmpty;
        }
        if if_unused && self.live_count() > 0 {
            return Reply::InUse;
        }
        let live_consumers = self.consumers.iter().filter(|consumer| !consumer.cancelled);
        let mut live_consumers: Vec<ConsumerId> =
            live_consumers.map(|consumer| consumer.subscription.consumer).collect();
        live_consumers.sort_unstable();
        let cancelled = |consumer| Effect::ConsumerCancelled { consumer };
        self.effects.extend(live_consumers.into_iter().map(cancelled));
        self.messages.clear();
        self.consumers.clear();
        self.active = None;
        self.draining = false;
        Reply::Count(count)
    }

    fn tick(&mut self) -> Reply {
        let mut ids: Vec<ConsumerId> =
            self.consumers.iter().map(|consumer| consumer.subscription.consumer).collect();
        ids.sort_unstable();
        let mut timed_out = false;
        for id in ids {
            let Some(timeout) = self.timeout(id) else { continue };
            let now = self.now;
            let is_overdue = |message: &Message| matches!(message.state, MessageState::Unsettled(_, since) if since + timeout <= now);
            if !self.held_by(Some(id)).any(is_overdue) {
                continue;
            }
            timed_out = true;
            let classic = self.settings.semantics == Semantics::Classic;
            let taken = self.held_by(Some(id)).filter(|message| classic || is_overdue(message));
            let mut seqs: Vec<Seq> = taken.map(|message| message.seq).collect();
            seqs.sort_unstable();
            self.effects.push(Effect::TimedOut { consumer: id, returned: seqs.len() as u64 });
            let index = self.find(id).unwrap();
            if !self.consumers[index].cancelled {
                self.consumers[index].overdue.extend(&seqs);
            }
            for seq in seqs {
                self.requeue(seq, classic);
            }
        }
        if timed_out {
            self.remove_drained();
            self.elect_active();
        }
        self.catch_up();
        let idle = self.settings.expires.filter(|_| self.is_unused() && !self.expired);
        if idle.is_some_and(|expires| self.last_used_at + expires <= self.now) {
            self.expired = true;
            self.effects.push(Effect::Expired);
        }
        Reply::Done
    }
}
