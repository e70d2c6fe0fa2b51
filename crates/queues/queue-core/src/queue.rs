//! The state of one queue and its transitions.
//!
//! Life cycle of a message:
//!
//! ```text
//!            Enqueue                      Deliver, GetOk
//!  ┄ publish ───────► ready ──────────────────────────────────► unsettled
//!        │             │ ▲                                       │  │  │
//!        │             │ └── Return, Retry, Lost, TimedOut ──────┘  │  │
//!        │             │     (within the delivery limit;            │  │
//!        │             │      possibly after a retry delay)         │  │
//!        ▼             ▼                                            │  │
//!    Rejected     expired, dropped, purged          delivery limit, │  │ Accept
//!   (queue full)       │                            Discard         │  │
//!                      ▼                                            ▼  ▼
//!                  Release, or DeadLetter with a dead letter exchange
//! ```
//!
//! With `no_ack`, a message goes directly from ready to `Release`. A new message bypasses the ready
//! state if no other message is ready, a consumer can receive it and the queue is not *limited*.
//! A [limited](Queue::is_limited) queue has a pause, a rate, groups or another limit on deliveries.
//! That is independent of its *length limits*, at which the [`Overflow`] mode applies.
//!
//! Invariants between calls to [`Queue::apply`]:
//! - If a message [may be delivered](select), no consumer can receive one (except after a
//!   settlement with `more`).
//! - No message at the head of its priority level has expired.
//! - With `DropHead`, the queue is within its length limits or no message is ready.
//! - Every unsettled message is held by a known consumer, was fetched by `basic.get` or is
//!   acquired for a move.
//!
//! The first three can be suspended while the head of a level is [paged out](paging).
//!
//! # Versions, replay and snapshots
//!
//! Every member of a Raft group applies the same log to this state machine, again after each
//! restart, and possibly with a different release. Members that apply an entry differently diverge
//! silently (`docs/design/formats.md`). These rules cover all code that [`Queue::apply`] reaches:
//!
//! - **Replay.** The next state, the reply and the effects depend only on the state, the command and
//!   `now`. For existing commands and settings they must stay the same in every release. That
//!   includes constants, such as those of `is_backlogged`, and the order of steps, such as expiring
//!   before checking a length limit.
//! - **Versions.** Different behaviour needs a new [cluster version](model::version), and the old
//!   behaviour stays for old logs. The queue does not know the version. New behaviour is selected by
//!   a command or setting that drivers send only from that version on, as [`Settings::safeguards`]
//!   is.
//! - **Snapshots.** A member may start from a snapshot at any entry, so each field that influences a
//!   replicated queue's transitions must be stored or derived in `snapshot.rs`. A field that is missing
//!   there still compiles, and silently gets its value from [`Queue::new`]. Old snapshots must stay
//!   readable, and new data may be written only from the version that introduces it.
//!
//! # Adding an overflow mode
//!
//! `enqueue` first decides on *admission* (`admit`), and then on *placement* (`place` or
//! `place_limited`). A mode acts before or after placement:
//!
//! | Mode | `admit`, if the message does not fit | `drop_excess`, after placement |
//! |---|---|---|
//! | `DropHead` | admits it | discards ready messages until the rest fit |
//! | `RejectPublish` | rejects it | nothing |
//! | `RejectPublishDlx` | rejects it, and dead-letters it if there is an exchange | nothing |
//!
//! Add the variant last, because settings are stored, and treat it as a new version. The compiler
//! asks for its arm in `admit`, but not for comparisons with a variant: review those in
//! `drop_excess`, [`Queue::ready_count`], [`paging`], [`Settings`] and the crates that use [`Overflow`].

mod acquire;
mod ahead;
mod blame;
pub mod browse;
mod flow;
mod jobs;
mod lifecycle;
mod link;
pub mod paging;
mod parking;
mod safeguards;
pub mod select;
mod settle;
mod snapshot;
mod trial;

use std::ops::ControlFlow::{self, Break, Continue};

use model::balance::{Balance, Exit};
use model::id::{ConsumerId, Seq};
use model::scheduling::GroupId;
use model::settings::Overflow;
use model::time::Timestamp;

use self::select::{LimitedTime, Limits};
use crate::arrivals::ArrivalIndex;
use crate::command::{
    Command, Detach, NODE_LOSS_GRACE, NewMessage, Reply, RestoredState, Subscription,
};
use crate::consumers::{ConsumerSlot, Consumers, SingleActivePolicy};
use crate::dead_letters::PendingDeadLetters;
use crate::delayed::DelayedMessages;
use crate::effect::{DeadLetterReason, Effect, Removals};
use crate::error::DecodeError;
use crate::groups::{Next, Removal};
use crate::message::{Message, NEVER};
use crate::meta::{MessageMeta, SizeClass};
use crate::notes::Notes;
use crate::ready::ReadyMessages;
use crate::settings::{Semantics, Settings};
use crate::unsettled::Unsettled;

/// More than the default delivery limit of quorum queues, which ends a loop by itself.
pub const LOOPING_REQUEUES: u32 = 25;

/// A message that was delivered to a consumer and is not settled yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnsettledDelivery {
    pub seq: Seq,
    /// Whether another delivery preceded this one.
    pub redelivered: bool,
    /// Number of earlier failed deliveries.
    pub delivery_count: u32,
}

/// The state machine of a classic or quorum queue, driven by [`Queue::apply`].
#[derive(Debug, Clone)]
pub struct Queue {
    settings: Settings,
    ready: ReadyMessages,
    limits: Limits,
    arrivals: ArrivalIndex,
    delayed: DelayedMessages,
    dead_letters: PendingDeadLetters,
    consumers: Consumers,
    ahead: Option<Box<ahead::Ahead>>,
    notes: Option<Box<Notes>>,
    /// Unsettled messages fetched by `basic.get`.
    unsettled_gets: Unsettled,
    /// Messages held by [`Command::Acquire`].
    acquired: Unsettled,
    unsettled_count: u64,
    unsettled_bytes: u64,
    /// The highest sequence number enqueued so far.
    last_seq: Option<Seq>,
    highest_delivered: Option<Seq>,
    /// A settlement had `more` set, so `catch_up` has yet to run.
    dispatch_deferred: bool,
    /// Start of the `x-expires` idle period.
    last_used_at: Timestamp,
    /// `Effect::Expired` was emitted for the current idle period.
    expired: bool,
    /// Lower bound on the next consumer timeout, or end of an isolation.
    next_timeout: Timestamp,
    /// Scratch buffer, reused to avoid an allocation per requeue.
    requeue_buffer: Vec<Message>,
    evicted: u64,
    balance: Balance,
    /// The newest message at the time when dropping began to wait for a page. Not part of the
    /// snapshot, because a Raft group never pages out.
    dropping_up_to: Option<Seq>,
    /// See [`Self::redelivery_loop`]; not part of the snapshot.
    redelivery_loop: Option<(Seq, u32)>,
    /// For metrics only; not part of the snapshot.
    removals: Option<Box<Removals>>,
    /// For metrics only; not part of the snapshot.
    limited_time: Option<Box<LimitedTime>>,
    /// One bit for each of the last publishes. For problems only; not part of the snapshot.
    recent_without_key: u64,
}

impl Queue {
    /// Creates an empty queue whose idle period starts at `now`.
    pub fn new(settings: Settings, now: Timestamp) -> Self {
        let settings = settings.normalize();
        let mut consumers = Consumers::default();
        consumers.set_single_active(Self::single_active_policy(&settings));
        let mut ready = ReadyMessages::new(settings.semantics);
        ready.configure_groups(now, &settings);
        Self {
            ready,
            limits: Limits::default(),
            arrivals: ArrivalIndex::default(),
            delayed: DelayedMessages::default(),
            dead_letters: PendingDeadLetters::default(),
            settings,
            consumers,
            ahead: None,
            notes: None,
            unsettled_gets: Unsettled::default(),
            acquired: Unsettled::default(),
            unsettled_count: 0,
            unsettled_bytes: 0,
            last_seq: None,
            highest_delivered: None,
            dispatch_deferred: false,
            last_used_at: now,
            expired: false,
            next_timeout: NEVER,
            requeue_buffer: Vec::new(),
            evicted: 0,
            balance: Balance::default(),
            dropping_up_to: None,
            redelivery_loop: None,
            removals: None,
            limited_time: None,
            recent_without_key: 0,
        }
    }

    /// Restores a ready message or pending dead letter. Call in ascending order of `seq`.
    ///
    /// `redelivered` marks the message as delivered regardless of `meta`. No message expires or is
    /// dropped before the first command.
    ///
    /// # Errors
    /// Returns an error if `seq` is out of order.
    pub fn restore_message(
        &mut self,
        seq: Seq,
        meta: &MessageMeta,
        group: Option<GroupId>,
        redelivered: bool,
    ) -> Result<(), DecodeError> {
        if !self.is_new_seq(seq) {
            return Err(DecodeError::Value("messages are not in ascending order"));
        }
        self.last_seq = Some(seq);
        let mut message = Message::from_meta(seq, meta);
        message.delivered |= redelivered;
        self.balance.initial += u64::from(meta.dead_letter_reason.is_none());
        match (meta.dead_letter_reason, group) {
            (Some(reason), _) => self.dead_letters.push(message, reason),
            (None, Some(group)) => self.ready.push_keyed(message, group),
            (None, None) => self.ready.push(message),
        }
        Ok(())
    }

    /// Applies a command and appends its effects to `effects`. The driver must handle the reply
    /// first, then the effects in order.
    ///
    /// `effects` must be drained before it is used for another queue, since releases are merged
    /// with earlier ones. If `now` runs backwards, the only consequence is that deadlines fire
    /// late.
    #[inline]
    pub fn apply(&mut self, now: Timestamp, command: Command, effects: &mut Vec<Effect>) -> Reply {
        if let Some(notes) = &mut self.notes {
            notes.now = now;
        }
        let is_limited = self.is_limited();
        if is_limited {
            self.advance_limits(now);
        }
        let active = self.consumers.active();
        let reply = self.execute(now, command, effects);
        // Almost any command can lift a limit. `place_limited` also relies on this call.
        if is_limited && !self.dispatch_deferred {
            self.catch_up(now, effects);
        }
        if self.ahead.is_some() && !self.dispatch_deferred {
            self.run_ahead(now, effects);
        }
        if self.consumers.active() != active {
            for id in active.into_iter().chain(self.consumers.active()) {
                self.report_activity(id, effects);
            }
        }
        self.end_drains(effects);
        reply
    }

    fn execute(&mut self, now: Timestamp, command: Command, effects: &mut Vec<Effect>) -> Reply {
        let needs_catch_up = self.dispatch_deferred || self.delayed.deadline() <= now;
        if needs_catch_up && !matches!(command, Command::Settle { .. } | Command::Configure(_)) {
            self.catch_up(now, effects);
        }
        match command {
            Command::EnqueueExpendable(new) if self.is_backlogged() && self.is_new_seq(new.seq) => {
                self.on_entered(new.seq);
                self.discard(self.build_message(now, &new), DeadLetterReason::MaxLen, effects);
                return Reply::Enqueued;
            }
            Command::Enqueue(incoming) | Command::EnqueueExpendable(incoming) => {
                return self.enqueue(now, &incoming, self.settings.overflow, effects);
            }
            Command::EnqueueIfRoom(incoming) => {
                return self.enqueue(now, &incoming, Overflow::RejectPublish, effects);
            }
            Command::EnqueueReplayed(incoming) => {
                let reply = self.enqueue(now, &incoming, Overflow::RejectPublish, effects);
                if let (Reply::Enqueued, Some(groups)) = (reply, self.ready.groups_mut()) {
                    groups.on_replayed(incoming.seq);
                }
                return reply;
            }
            Command::Note(notes) => notes.into_iter().for_each(|note| self.add_note(now, note)),
            Command::Settle { consumer, first, last, outcome, more } => {
                self.settle(now, consumer, first, last, outcome, more, effects);
            }
            Command::Sent { consumer, messages, bytes } => {
                self.on_sent(now, consumer, messages, bytes, effects);
            }
            Command::Credit { consumer, last } => {
                if let Some(slot) = self.consumers.find(consumer) {
                    self.deliver_waiting(now, slot, Some(last), effects);
                }
            }
            Command::RequireGrants { consumer } => self.require_grants(now, consumer, effects),
            Command::Grant { consumer, count } => self.grant(now, consumer, count, effects),
            Command::Reclaim { consumer, drain } => self.reclaim(consumer, drain, effects),
            Command::RunAhead { consumer, count } => self.begin_ahead(consumer, count, effects),
            Command::TakeBack { consumer, seen } => {
                return self.take_back(now, consumer, &seen, effects);
            }
            Command::Recall => return self.recall_for_client(now, effects),
            Command::Get { no_ack } => return self.get(now, no_ack, effects),
            Command::Acquire { seq } => return self.acquire(now, seq, effects),
            Command::RemoveAcquired { seq } => self.remove_acquired(now, seq, effects),
            Command::DeleteMessage { seq } => return self.delete_message(now, seq, effects),
            Command::RetryParked { seq } => return self.retry_parked(seq),
            Command::SkipParked { seq } => return self.skip_parked(now, seq, effects),
            Command::Consume(subscription) => return self.consume(now, subscription, effects),
            Command::Cancel { consumer } => self.cancel(now, consumer, effects),
            Command::Detach(detach) => self.detach(now, &detach, effects),
            Command::AckDeadLetter { seq } => {
                if self.dead_letters.remove(seq) {
                    self.notes.iter_mut().for_each(|notes| drop(notes.remove(seq)));
                    release(effects, seq);
                }
            }
            Command::Purge => return self.purge(effects),
            Command::Delete { if_unused, if_empty } => {
                return self.delete(if_unused, if_empty, effects);
            }
            Command::Configure(settings) => self.configure(now, &settings, effects),
            Command::Touch => self.mark_used(now),
            Command::Tick => self.tick(now, effects),
        }
        Reply::Done
    }

    /// Computes the metadata to store with a message enqueued at `now`, without a lookup.
    pub fn initial_meta(&self, now: Timestamp, incoming: &NewMessage) -> MessageMeta {
        let dead_letter_reason = incoming.restored.and_then(|state| state.dead_letter_reason);
        MessageMeta { dead_letter_reason, ..self.build_message(now, incoming).meta() }
    }

    /// The bytes to report as [`Command::Sent`] for a delivery that is dropped before it reaches the
    /// connection. The size of a `no_ack` delivery is no longer known, so it frees the whole window.
    pub fn dropped_delivery_bytes(&self, seq: Seq) -> u64 {
        self.message_meta(seq).map_or(u32::MAX, |meta| meta.bytes).into()
    }

    /// Looks up a message in any state, including pending dead letters, unless it is paged out. May
    /// scan all consumers.
    pub fn message_meta(&self, seq: Seq) -> Option<MessageMeta> {
        let unsettled = || {
            let message = self.holders().find_map(|holder| holder.find(seq))?;
            Some(Message { delivered: message.delivered || !self.is_acquired(seq), ..message })
        };
        let assigned =
            || self.consumers.iter().find_map(|consumer| consumer.credit.waiting().find(seq));
        let live = self.ready.find(seq).or_else(|| self.delayed.find(seq));
        let to_meta = |message: Message| message.meta();
        live.map(to_meta)
            .or_else(|| self.dead_letters.meta(seq))
            .or_else(|| unsettled().or_else(assigned).map(to_meta))
    }

    pub fn ready_count(&self) -> u64 {
        // Messages that are dropped as soon as their page is loaded do not count.
        let is_dropping = self.settings.overflow == Overflow::DropHead && self.has_pages();
        self.ready.len().min(self.settings.max_length.filter(|_| is_dropping).unwrap_or(u64::MAX))
    }

    /// Number of ready messages of each priority that has any, highest first. Excludes the requeued
    /// messages of a quorum queue, which are delivered first whatever their priority.
    pub fn ready_by_priority(&self) -> impl Iterator<Item = (u8, u64)> {
        self.ready.level_lengths()
    }

    /// Total body size of the ready messages.
    pub fn ready_bytes(&self) -> u64 {
        self.ready.bytes()
    }

    /// Number of messages waiting for a delayed retry.
    pub fn delayed_count(&self) -> u64 {
        self.delayed.len()
    }

    /// Total body size of the delayed messages.
    pub fn delayed_bytes(&self) -> u64 {
        self.delayed.bytes()
    }

    /// Number of dead letters waiting to be forwarded.
    pub fn dead_letter_count(&self) -> u64 {
        self.dead_letters.len()
    }

    /// Total body size of the pending dead letters.
    pub fn dead_letter_bytes(&self) -> u64 {
        self.dead_letters.bytes()
    }

    /// Iterates over the pending dead letters in sequence number order.
    pub fn dead_letters(&self) -> impl Iterator<Item = (Seq, DeadLetterReason)> + '_ {
        self.dead_letters.iter().map(|(message, reason)| (message.seq, reason))
    }

    /// Returns `None` unless `seq` is a pending dead letter.
    pub fn dead_letter_reason(&self, seq: Seq) -> Option<DeadLetterReason> {
        self.dead_letters.reason(seq)
    }

    /// Number of unsettled messages, including assigned messages that wait for credit.
    pub fn unsettled_count(&self) -> u64 {
        self.unsettled_count
    }

    /// Total body size of the unsettled messages.
    pub fn unsettled_bytes(&self) -> u64 {
        self.unsettled_bytes
    }

    /// Total body size of the messages in all states.
    pub fn body_bytes(&self) -> u64 {
        self.ready.bytes() + self.delayed.bytes() + self.dead_letters.bytes() + self.unsettled_bytes
    }

    /// Whether the queue has a consumer and holds less than about 1 MiB, in messages of any state.
    pub fn is_draining(&self) -> bool {
        const OVERHEAD_BYTES: u64 = 256;
        let waiting = self.ready_count() + self.delayed_count() + self.dead_letter_count();
        let bytes = self.body_bytes() + (waiting + self.unsettled_count()) * OVERHEAD_BYTES;
        let properties = || self.browse(Seq(0)).map(|(_, meta, _)| meta.properties.bytes());
        let Some(room) = (1_u64 << 20).checked_sub(bytes) else { return false };
        self.consumer_count() > 0 && properties().sum::<u64>() < room
    }

    /// Number of consumers, excluding cancelled ones.
    pub fn consumer_count(&self) -> usize {
        self.consumers.live_count()
    }

    /// Whether `consumer` is subscribed and not cancelled.
    pub fn has_consumer(&self, consumer: ConsumerId) -> bool {
        self.consumers.get(consumer).is_some_and(|consumer| !consumer.cancelled)
    }

    /// Number of unsettled deliveries of a live or cancelled consumer.
    pub fn unsettled_count_for(&self, consumer: ConsumerId) -> usize {
        self.consumers.get(consumer).map_or(0, |consumer| consumer.unsettled.len())
    }

    /// The unsettled deliveries of a live or cancelled consumer, in delivery order.
    pub fn unsettled_deliveries(
        &self,
        consumer: ConsumerId,
    ) -> impl Iterator<Item = UnsettledDelivery> {
        let consumer = self.consumers.get(consumer);
        let unsettled = consumer.into_iter().flat_map(|consumer| consumer.unsettled.deliveries());
        unsettled.map(|(message, _)| UnsettledDelivery {
            seq: message.seq,
            redelivered: message.delivered,
            delivery_count: message.delivery_count,
        })
    }

    /// Number of deliveries of an unsettled message before the current one (`x-acquired-count`).
    /// `holder` is `None` for `basic.get`. Returns 0 if the holder does not hold `seq`.
    pub fn acquired_count(&self, holder: Option<ConsumerId>, seq: Seq) -> u32 {
        let message = match holder {
            Some(id) => self.consumers.get(id).and_then(|consumer| consumer.unsettled.find(seq)),
            None => self.unsettled_gets.find(seq),
        };
        message.map_or(0, |message| message.acquired_count)
    }

    /// Whether `Effect::Demand` was emitted for this consumer and no grant has arrived since.
    pub fn has_pending_demand(&self, consumer: ConsumerId) -> bool {
        self.consumers.get(consumer).is_some_and(|consumer| consumer.demand_sent)
    }

    /// Number of messages requeued by `Effect::TimedOut` that the consumer has not settled yet.
    pub fn overdue_count(&self, consumer: ConsumerId) -> usize {
        self.consumers.get(consumer).map_or(0, |consumer| consumer.overdue.len())
    }

    /// The single active consumer, if that mode is enabled and a consumer is active.
    pub fn active_consumer(&self) -> Option<ConsumerId> {
        self.consumers.active()
    }

    /// Records when the newest message arrived. Drivers call this after [`Queue::restore_message`];
    /// [`Queue::apply`] does it for new messages.
    #[inline]
    pub fn record_arrival(&mut self, seq: Seq, at: Timestamp) {
        if self.arrivals.needs_mark(at) {
            let oldest_dead_letter = self.dead_letters().next().map(|(seq, _)| seq);
            let oldest = self.oldest().into_iter().chain(oldest_dead_letter).min().unwrap_or(seq);
            self.arrivals.mark(seq, at, oldest);
        }
    }

    /// Like [`Queue::record_arrival`], for an older message whose arrival time was unknown.
    pub fn correct_arrival(&mut self, seq: Seq, at: Timestamp) {
        self.arrivals.insert(seq, at);
    }

    /// When a message that is in the queue arrived. The result is too early by at most one
    /// second or one sixteenth of the message's age, whichever is more.
    pub fn arrived_at(&self, seq: Seq) -> Option<Timestamp> {
        self.arrivals.get(seq)
    }

    /// The last message that was requeued for at least the [`LOOPING_REQUEUES`]th time, and its
    /// number of requeues, while it is in the queue.
    pub fn redelivery_loop(&self) -> Option<(Seq, u32)> {
        self.redelivery_loop.filter(|(seq, _)| self.message_meta(*seq).is_some())
    }

    /// The oldest message that is ready, delayed or unsettled.
    pub fn oldest(&self) -> Option<Seq> {
        let unsettled = self.holders().filter_map(Unsettled::oldest);
        unsettled.chain(self.ready.oldest()).chain(self.delayed.seqs().next()).min()
    }

    /// The time of the earliest delivery that is still unsettled.
    pub fn unsettled_since(&self) -> Option<Timestamp> {
        self.holders().filter_map(Unsettled::first_delivery).min()
    }

    fn holders(&self) -> impl Iterator<Item = &Unsettled> {
        let consumers = self.consumers.iter().map(|consumer| &consumer.unsettled);
        consumers.chain([&self.unsettled_gets, &self.acquired])
    }

    /// The lowest sequence number among the ready messages.
    pub fn oldest_ready(&self) -> Option<Seq> {
        self.ready.oldest()
    }

    /// Returns the ready message at the zero-based `position` in delivery order.
    pub fn peek(&self, position: u64) -> Option<(Seq, MessageMeta)> {
        self.ready.nth(position)?.ok().map(|message| (message.seq, message.meta()))
    }

    /// The ready messages that are likely to be delivered next, as far as they are in memory.
    pub fn upcoming(&self) -> impl Iterator<Item = (Seq, MessageMeta)> {
        self.ready.upcoming().map(|message| (message.seq, message.meta()))
    }

    /// The highest sequence number delivered since this state machine was created. The driver
    /// stores it at shutdown and flags messages up to it as redelivered after a restart.
    pub fn highest_delivered(&self) -> Option<Seq> {
        self.highest_delivered
    }

    /// The number of messages that a TTL, a length limit or a purge has removed, including those
    /// that were dead-lettered.
    pub fn evicted_count(&self) -> u64 {
        self.evicted
    }

    /// The messages that have entered and left, which add up to [`Self::present_count`].
    pub fn balance(&self) -> Balance {
        self.balance
    }

    /// The number of ready, delayed and unsettled messages.
    pub fn present_count(&self) -> u64 {
        self.ready.len() + self.delayed.len() + self.unsettled_count
    }

    /// Returns `None` if nothing has been removed. Call this before executing the releases among the
    /// effects, while the bodies are still available.
    #[inline]
    pub fn take_removals(&mut self) -> Option<Box<Removals>> {
        self.removals.take()
    }

    /// Whether [`Self::take_removals`] would list a message.
    #[inline]
    pub fn has_listed_removals(&self) -> bool {
        self.removals.as_ref().is_some_and(|removals| !removals.discarded.is_empty())
    }

    /// Only counts the messages with this exit, until the next [`Self::take_removals`].
    pub fn stop_listing(&mut self, exit: Exit) {
        self.removals.get_or_insert_default().unlisted = Some(exit);
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Admits and places a new message. `overflow` replaces the queue's mode for admission only.
    fn enqueue(
        &mut self,
        now: Timestamp,
        new: &NewMessage,
        overflow: Overflow,
        effects: &mut Vec<Effect>,
    ) -> Reply {
        if !self.is_new_seq(new.seq) {
            return Reply::Duplicate;
        }
        let message = self.build_message(now, new);
        // Expired messages must not count towards the length limits.
        self.expire(now, effects);
        // A pending dead letter from a backup never becomes ready, so it skips both stages.
        if let Some(reason) = new.restored.and_then(|state| state.dead_letter_reason) {
            self.on_entered(new.seq);
            let is_kept = self.settings.dead_letter || self.settings.safeguards.is_some();
            self.remove(message, reason, is_kept, effects);
            return Reply::Enqueued;
        }
        // This precedes admission, because it can make room by assigning ready messages.
        let burst_consumer = self.assign_burst(now, &message, effects);
        let has_groups = self.settings.scheduling.groups.is_some();
        let group = new.group.filter(|_| has_groups);
        // A message from a backup is never refused.
        let is_publish = new.restored.is_none();
        if is_publish && let Break(reply) = self.admit(message, group, overflow, effects) {
            return reply;
        }
        self.on_entered(new.seq);
        self.record_arrival(new.seq, now);
        if self.is_limited() {
            let needs_key = has_groups && is_publish && !self.settings.is_store();
            self.record_publish(needs_key && group.is_none());
            self.place_limited(now, message, group, burst_consumer, effects);
        } else {
            self.place(now, message, burst_consumer, effects);
        }
        Reply::Enqueued
    }

    /// Decides whether a publish goes on to placement, and otherwise breaks with its reply. A message
    /// that is discarded here must first be counted by `on_entered`; one that is only rejected is not.
    #[inline]
    fn admit(
        &mut self,
        message: Message,
        group: Option<GroupId>,
        overflow: Overflow,
        effects: &mut Vec<Effect>,
    ) -> ControlFlow<Reply> {
        // A full group rejects in every mode.
        if group.zip(self.ready.groups()).is_some_and(|(id, it)| it.is_full(id)) {
            return Break(Reply::Rejected);
        }
        let dead_letters_refusal = match overflow {
            Overflow::DropHead => return Continue(()),
            Overflow::RejectPublish => false,
            Overflow::RejectPublishDlx => self.settings.dead_letter,
        };
        // The store of messages that were set aside divides its length limits by its own rules.
        if self.settings.is_store() {
            return self.make_room(message, group.is_some(), effects).map_or(Continue(()), Break);
        }
        if !self.exceeds_limits(Some(&message)) {
            return Continue(());
        }
        if dead_letters_refusal {
            self.on_entered(message.seq);
            self.discard(message, DeadLetterReason::MaxLen, effects);
        }
        Break(Reply::Rejected)
    }

    /// Places an admitted message in a queue that is not limited. No `catch_up` follows, so this
    /// restores the invariants itself. A message that bypasses the ready state cannot break them.
    ///
    /// `burst` is the consumer that `assign_burst` chose for the message, outside the rotation.
    #[inline]
    fn place(
        &mut self,
        now: Timestamp,
        message: Message,
        burst: Option<ConsumerSlot>,
        effects: &mut Vec<Effect>,
    ) {
        if let Some(slot) = burst {
            self.assign(now, slot, message, effects);
        } else if self.ready.is_empty()
            && let Some(slot) = self.consumers.next()
        {
            self.assign(now, slot, message, effects);
            self.consumers.on_served(slot);
        } else {
            self.ready.push(message);
            self.drop_excess(effects);
            self.expire(now, effects);
            self.signal_demand(effects);
        }
    }

    /// Like `place`, for a limited queue. The message always becomes ready first, because only
    /// [`select`] can say whether it may be delivered.
    ///
    /// This does not call `drop_excess`, `expire` or `signal_demand`: [`Queue::apply`] follows the
    /// command with `catch_up`, which does. Dropping here would change the outcome, because a quorum
    /// queue dispatches before it drops. Only the immediate delivery cannot be left to `catch_up`,
    /// which would first expire a message with a TTL of 0.
    fn place_limited(
        &mut self,
        now: Timestamp,
        message: Message,
        group: Option<GroupId>,
        burst: Option<ConsumerSlot>,
        effects: &mut Vec<Effect>,
    ) {
        match group {
            Some(group) => self.push_keyed(message, group),
            None => self.ready.push(message),
        }
        if let Some(slot) = burst.or(self.consumers.next())
            && let Some(message) = self.take_new(now, message.seq)
        {
            self.assign(now, slot, message, effects);
            if burst.is_none() {
                self.consumers.on_served(slot);
            }
        }
    }

    /// Uses up `seq` and counts the message in the balance.
    #[inline]
    fn on_entered(&mut self, seq: Seq) {
        self.last_seq = Some(seq);
        self.balance.entered = self.balance.entered.wrapping_add(1);
    }

    /// Counts `count` messages that are discarded or dead-lettered. `listed` are the first of them
    /// with their sizes.
    fn on_removed(&mut self, exit: Exit, count: u64, listed: impl IntoIterator<Item = (Seq, u64)>) {
        self.balance.add_left(exit, count);
        let removals = self.removals.get_or_insert_default();
        removals.counts[exit as usize] += count;
        if removals.unlisted == Some(exit) {
            return;
        }
        let room = Removals::MAX_LISTED - removals.discarded.len();
        removals
            .discarded
            .extend(listed.into_iter().take(room).map(|(seq, size)| (seq, size, exit)));
    }

    fn get(&mut self, now: Timestamp, no_ack: bool, effects: &mut Vec<Effect>) -> Reply {
        // RabbitMQ's classic queues allow `basic.get` despite a single active consumer.
        if self.settings.single_active_consumer && self.settings.semantics == Semantics::Quorum {
            return Reply::SingleActiveConsumer;
        }
        self.mark_used(now);
        let Some(message) = self.take_next(now, effects) else { return Reply::Empty };
        let (seq, redelivered) = (message.seq, message.delivered);
        self.highest_delivered = self.highest_delivered.max(Some(seq));
        if no_ack {
            self.ready.on_finished(seq);
            self.close_notes(&message, Exit::Acknowledged, false);
            self.balance.add_left(Exit::Acknowledged, 1);
            release(effects, seq);
        } else {
            self.unsettled_count += 1;
            self.unsettled_bytes += u64::from(message.bytes);
            self.unsettled_gets.insert(message, now);
        }
        self.expire(now, effects);
        let remaining = self.ready.len();
        Reply::GetOk { seq, redelivered, delivery_count: message.delivery_count, remaining }
    }

    fn consume(
        &mut self,
        now: Timestamp,
        subscription: Subscription,
        effects: &mut Vec<Effect>,
    ) -> Reply {
        if self.consumers.contains(subscription.consumer) {
            return Reply::Done;
        }
        let single_active = self.settings.single_active_consumer;
        if self.consumers.has_exclusive()
            || (subscription.exclusive && (single_active || self.consumers.live_count() > 0))
        {
            return Reply::ExclusiveUse;
        }
        self.mark_used(now);
        if !single_active {
            self.hold_others(now);
        }
        let slot = self.consumers.insert(subscription);
        self.consumers.elect_active();
        self.consumers.update_rotation(slot);
        self.catch_up(now, effects);
        Reply::Done
    }

    fn cancel(&mut self, now: Timestamp, consumer: ConsumerId, effects: &mut Vec<Effect>) {
        if let Some(slot) = self.consumers.find(consumer) {
            self.begin_stop(now, slot, effects);
            self.unsubscribe(now, &[slot], effects);
        }
    }

    fn detach(&mut self, now: Timestamp, detach: &Detach, effects: &mut Vec<Effect>) {
        let slots: Vec<ConsumerSlot> =
            detach.consumers.iter().filter_map(|id| self.consumers.find(*id)).collect();
        self.put_back_acquired(now, &detach.acquired);
        self.requeue_detached(now, &slots, detach, effects);
        self.unsubscribe(now, &slots, effects);
    }

    /// Cancels all consumers in `slots` before dispatching to the remaining ones.
    fn unsubscribe(&mut self, now: Timestamp, slots: &[ConsumerSlot], effects: &mut Vec<Effect>) {
        let mut live = slots.to_vec();
        live.retain(|slot| !self.consumers.at(*slot).cancelled);
        self.consumers.cancel(&live);
        for &slot in &live {
            self.unassign(slot);
            self.consumers.end_isolation(slot);
        }
        let any_cancelled = !live.is_empty();
        if any_cancelled {
            self.consumers.elect_active();
        }
        for &slot in slots {
            self.remove_if_drained(now, slot);
        }
        if any_cancelled && self.consumers.live_count() == 0 {
            self.mark_used(now);
            if self.settings.auto_delete {
                effects.push(Effect::LastConsumerGone);
            }
        }
        self.catch_up(now, effects);
    }

    fn require_grants(&mut self, now: Timestamp, consumer: ConsumerId, effects: &mut Vec<Effect>) {
        if let Some(slot) = self.consumers.find(consumer)
            && self.consumers.require_grants(slot)
        {
            self.catch_up(now, effects);
        }
    }

    fn grant(&mut self, now: Timestamp, id: ConsumerId, count: u32, effects: &mut Vec<Effect>) {
        let slot = self.consumers.find(id);
        let Some(slot) = slot.filter(|slot| !self.consumers.at(*slot).cancelled) else {
            if count > 0 {
                effects.push(Effect::GrantUnused { consumer: id, count });
            }
            return;
        };
        if self.consumers.at(slot).link_credit == Some(0) {
            self.report_activity(id, effects);
        }
        self.consumers.grant(slot, count);
        self.dispatch(now, effects);
        let unused = self.consumers.take_grant(slot);
        if unused > 0 {
            effects.push(Effect::GrantUnused { consumer: id, count: unused });
        }
        self.catch_up(now, effects);
    }

    fn on_sent(
        &mut self,
        now: Timestamp,
        consumer: ConsumerId,
        messages: u32,
        bytes: u64,
        effects: &mut Vec<Effect>,
    ) {
        let Some(slot) = self.consumers.find(consumer) else { return };
        let overhead = u64::from(messages) * u64::from(Subscription::DELIVERY_OVERHEAD);
        let consumer = self.consumers.at_mut(slot);
        consumer.unsent_bytes =
            consumer.unsent_bytes.saturating_sub(bytes.saturating_add(overhead));
        consumer.credit.on_sent(now, messages.into());
        self.deliver_waiting(now, slot, None, effects);
        if self.consumers.at(slot).subscription.no_ack && self.consumers.needs_election() {
            self.consumers.elect_active();
        }
        self.consumers.update_rotation(slot);
        if !self.ready.is_empty() {
            self.catch_up(now, effects);
        }
    }

    /// Assigns ready messages for as long as a consumer can receive them.
    fn dispatch(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        while !self.ready.is_empty() {
            let Some(slot) = self.consumers.next() else { return };
            if !(self.ready.has_suspects() && self.wait_for_trial(now, slot, effects)) {
                let Some(message) = self.take_next(now, effects) else { return };
                self.assign(now, slot, message, effects);
            }
            self.consumers.on_served(slot);
        }
    }

    /// Delivers a message that is assigned to this consumer.
    #[inline]
    fn deliver(
        &mut self,
        now: Timestamp,
        slot: ConsumerSlot,
        message: Message,
        effects: &mut Vec<Effect>,
    ) {
        self.highest_delivered = self.highest_delivered.max(Some(message.seq));
        let consumer = self.consumers.at_mut(slot);
        let delivery = Effect::Deliver {
            consumer: consumer.subscription.consumer,
            seq: message.seq,
            redelivered: message.delivered,
            delivery_count: message.delivery_count,
        };
        if consumer.subscription.credit_bytes > 0 {
            consumer.credit.on_delivered(&message);
        }
        if consumer.subscription.window_bytes > 0 {
            consumer.unsent_bytes +=
                u64::from(message.bytes) + u64::from(Subscription::DELIVERY_OVERHEAD);
        }
        if consumer.subscription.no_ack {
            self.ready.on_finished(message.seq);
            self.close_notes(&message, Exit::Acknowledged, false);
            self.balance.add_left(Exit::Acknowledged, 1);
            deliver_and_release(effects, delivery, message.seq);
        } else {
            effects.push(delivery);
            self.unsettled_count += 1;
            self.unsettled_bytes += u64::from(message.bytes);
            if consumer.unsettled.is_empty() {
                consumer.unsettled_since = now;
                if let Some(timeout) = consumer.timeout(&self.settings) {
                    self.next_timeout = self.next_timeout.min(now + timeout);
                }
            }
            consumer.unsettled.insert(message, now);
        }
    }

    /// Restores the invariants: requeues due retries, expires messages, enforces length limits and
    /// dispatches.
    fn catch_up(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        self.dispatch_deferred = false;
        self.end_delays(now, effects);
        if self.is_limited() {
            self.advance_limits(now);
        }
        self.expire(now, effects);
        // If requeues exceed the length limit, a classic queue drops before it redelivers; a quorum
        // queue redelivers first.
        if self.settings.semantics == Semantics::Classic {
            self.drop_excess(effects);
        }
        self.dispatch(now, effects);
        if self.settings.semantics == Semantics::Quorum {
            self.drop_excess(effects);
        }
        self.expire(now, effects);
        self.signal_demand(effects);
        self.end_drains(effects);
        self.record_wait(now);
    }

    /// Discards expired messages at the head of each priority level.
    #[inline]
    fn expire(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        if self.ready.has_deadlines() {
            self.expire_heads(now, effects);
        }
    }

    fn expire_heads(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        while let Some(message) = self.ready.pop_expired(now) {
            self.discard(message, DeadLetterReason::Expired, effects);
        }
    }

    /// Enforces the length limits of a `drop-head` queue.
    #[inline]
    fn drop_excess(&mut self, effects: &mut Vec<Effect>) {
        if self.settings.overflow == Overflow::DropHead && self.finish_dropping(effects) {
            while self.exceeds_limits(None) {
                let Some(message) = self.take_excess() else {
                    self.dropping_up_to = self.last_seq.filter(|_| self.must_stay_loaded());
                    return;
                };
                self.discard(message, DeadLetterReason::MaxLen, effects);
            }
        }
    }

    fn take_excess(&mut self) -> Option<Message> {
        match self.ready.select_drop() {
            None => self.ready.drop_head(Seq(u64::MAX)),
            Some(Next::Keyless) => self.ready.drop_keyless(Seq(u64::MAX)),
            Some(Next::Keyed(seq)) => {
                self.delayed.remove(seq).or_else(|| self.ready.remove(seq, Removal::Discard))
            }
        }
    }

    /// Whether the queue exceeds a length limit, counting `incoming` if given.
    fn exceeds_limits(&self, incoming: Option<&Message>) -> bool {
        let (extra_count, extra_bytes) =
            incoming.map_or((0, 0), |message| (1, u64::from(message.bytes)));
        let mut len = self.ready.len() + self.delayed.len() + extra_count;
        let mut bytes = self.ready.bytes() + self.delayed.bytes() + extra_bytes;
        if self.settings.at_least_once {
            len += self.dead_letters.len();
            bytes += self.dead_letters.bytes();
        }
        self.is_over_limit(len, bytes)
    }

    /// Whether expendable messages are discarded. Logs are replayed with these limits, so a change
    /// needs a new cluster version.
    fn is_backlogged(&self) -> bool {
        self.ready.len() >= 100_000 || self.ready.bytes() >= 16 << 20
    }

    fn is_over_limit(&self, len: u64, bytes: u64) -> bool {
        self.settings.max_length.is_some_and(|max| len > max)
            || self.settings.max_length_bytes.is_some_and(|max| bytes > max)
    }

    /// Dead-letters a removed message, or releases it if the application or operator chose that.
    fn discard(&mut self, message: Message, reason: DeadLetterReason, effects: &mut Vec<Effect>) {
        let is_kept = self.settings.dead_letter || self.must_set_aside(&message, reason);
        self.remove(message, reason, is_kept, effects);
    }

    /// With `is_kept`, the message becomes a pending dead letter.
    fn remove(
        &mut self,
        message: Message,
        reason: DeadLetterReason,
        is_kept: bool,
        effects: &mut Vec<Effect>,
    ) {
        let seq = message.seq;
        self.ready.on_finished(seq);
        self.evicted +=
            u64::from(matches!(reason, DeadLetterReason::Expired | DeadLetterReason::MaxLen));
        let [dropped, dead_lettered] = reason.exits();
        self.close_notes(&message, if is_kept { dead_lettered } else { dropped }, is_kept);
        if is_kept {
            self.on_removed(dead_lettered, 1, []);
            self.dead_letters.push(message, reason);
            // A deletion that is already requested must wait for this dead letter too.
            self.expired = false;
            effects.push(Effect::DeadLetter { seq, reason });
        } else {
            self.on_removed(dropped, 1, [(seq, message.size())]);
            release(effects, seq);
        }
    }

    #[inline]
    fn signal_demand(&mut self, effects: &mut Vec<Effect>) {
        if self.has_deliverable() {
            self.consumers.signal_demand(|consumer| effects.push(Effect::Demand { consumer }));
        }
    }

    /// Removes the consumer if it is cancelled and has no unsettled messages.
    fn remove_if_drained(&mut self, now: Timestamp, slot: ConsumerSlot) {
        if self.consumers.remove_if_drained(slot) && self.settings.semantics == Semantics::Quorum {
            self.mark_used(now);
        }
    }

    /// Whether `Effect::Expired` was emitted and the queue has not been used since.
    pub fn has_expired(&self) -> bool {
        self.expired
    }

    /// An unreachable node may have consumers that the queue no longer knows. Their clients learn of
    /// it later, so the idle period starts only after [`NODE_LOSS_GRACE`].
    pub fn on_node_lost(&mut self, now: Timestamp) {
        self.mark_used(now + NODE_LOSS_GRACE);
    }

    fn mark_used(&mut self, now: Timestamp) {
        self.last_used_at = self.last_used_at.max(now);
        self.expired = false;
    }

    #[inline]
    fn build_message(&self, now: Timestamp, incoming: &NewMessage) -> Message {
        let (ttl, state) = match incoming.restored {
            Some(state) => (incoming.ttl, state),
            None => (self.settings.effective_ttl(incoming.ttl), RestoredState::default()),
        };
        Message {
            seq: incoming.seq,
            expires_at: ttl.map_or(NEVER, |ttl| now + ttl),
            bytes: incoming.bytes,
            properties: SizeClass::from_len(incoming.properties_bytes),
            delivery_count: state.delivery_count,
            acquired_count: 0,
            suspicion: 0,
            priority: self.settings.priority_level(incoming.priority),
            delivered: state.delivered,
        }
    }

    /// Whether `seq` is higher than every sequence number enqueued so far.
    fn is_new_seq(&self, seq: Seq) -> bool {
        self.last_seq.is_none_or(|last_seq| last_seq < seq)
    }

    fn single_active_policy(settings: &Settings) -> Option<SingleActivePolicy> {
        settings
            .single_active_consumer
            .then_some(SingleActivePolicy { preempts: settings.semantics == Semantics::Quorum })
    }
}

/// Emits a release of `seq`, extending the preceding release if they are contiguous.
#[inline]
fn release(effects: &mut Vec<Effect>, seq: Seq) {
    if let Some(Effect::Release { last, .. }) = effects.last_mut()
        && last.next() == seq
    {
        *last = seq;
    } else {
        effects.push(Effect::Release { first: seq, last: seq });
    }
}

/// Emits a `no_ack` delivery and its release. If `seq` extends a trailing release, the delivery is
/// inserted before it, so that consecutive deliveries share one release.
#[inline]
fn deliver_and_release(effects: &mut Vec<Effect>, delivery: Effect, seq: Seq) {
    if let Some(Effect::Release { first, last }) = effects.last().copied()
        && last.next() == seq
    {
        *effects.last_mut().expect("effects is not empty") = delivery;
        effects.push(Effect::Release { first, last: seq });
    } else {
        effects.push(delivery);
        effects.push(Effect::Release { first: seq, last: seq });
    }
}
