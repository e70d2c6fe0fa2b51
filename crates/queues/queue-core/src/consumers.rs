//! The consumers of a queue and their *rotation*: the round-robin list of consumers that can
//! receive a message. A consumer's *slot* is its index in the queue, reused after its removal.
//!
//! ```text
//!              ┌──────── served, can receive more ───────────────┐
//!              ▼                                                 │
//!  consume ► in the rotation ──── served, or paused ──► out of the rotation
//!              ▲                  (prefetch full, window full,   │
//!              │                   no grant, not active,         │
//!              └── unblocked ───── timed out, isolated) ◄────────┘
//!
//!  cancel  ► leaves the rotation permanently; kept while it has unsettled messages
//! ```
//!
//! Invariant: a consumer is in the rotation if and only if it can receive a message, so dispatch
//! never scans blocked consumers.

mod conduct;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use model::id::{ConsumerId, Seq};
use model::time::{Millis, Timestamp};

use self::conduct::Conduct;
pub(crate) use self::conduct::Isolation;
use crate::command::Subscription;
use crate::credit::Credit;
use crate::message::{Message, NEVER};
use crate::settings::Settings;
use crate::unsettled::Unsettled;

/// A burst assigned to one consumer is limited to [`BURST_BYTES`], clamped to this range of message
/// counts.
const BURST_MESSAGES: std::ops::Range<usize> = 200..65_536;
const BURST_BYTES: u64 = 64 << 20;
/// A consumer whose socket has accepted nothing for this long takes no burst.
const BURST_STALL_TIMEOUT: Millis = Millis(2_000);

/// Index of a consumer in [`Consumers`]. Reused after the consumer is removed.
pub(crate) type ConsumerSlot = u32;

/// The state of one subscription.
#[derive(Debug, Clone)]
pub(crate) struct Consumer {
    pub(crate) subscription: Subscription,
    /// Position in subscription order; breaks ties when electing the single active consumer.
    join_order: u64,
    pub(crate) unsettled: Unsettled,
    /// Remaining granted slots. Always 0 between commands.
    pub(crate) grant: u32,
    /// The deliveries that remain of all grants, if the subscription has link credit.
    pub(crate) link_credit: Option<u32>,
    /// `Effect::Demand` was emitted and no grant has arrived since.
    pub(crate) demand_sent: bool,
    /// Body size and overhead of deliveries not yet reported as sent.
    pub(crate) unsent_bytes: u64,
    pub(crate) credit: Credit,
    /// Cancelled, and kept only until its messages are settled.
    pub(crate) cancelled: bool,
    /// Messages requeued by a consumer timeout that the client has not settled yet.
    pub(crate) overdue: BTreeSet<Seq>,
    /// Lower bound on the delivery times of the unsettled messages; [`NEVER`] if there are none.
    pub(crate) unsettled_since: Timestamp,
    pub(crate) conduct: Conduct,
    in_rotation: bool,
}

impl Consumer {
    /// Whether the consumer could receive a message, ignoring prefetch and grants.
    fn is_unblocked(&self) -> bool {
        !self.cancelled
            && self.overdue.is_empty()
            && self.conduct.isolation.is_none()
            && !self.is_window_full()
    }

    fn can_receive(&self) -> bool {
        self.is_unblocked() && self.is_below_prefetch()
    }

    fn is_below_prefetch(&self) -> bool {
        if let Some(credit) = self.link_credit {
            credit > 0
        } else if self.subscription.no_ack {
            true
        } else if self.subscription.requires_grants {
            self.grant > 0
        } else {
            let prefetch = usize::from(self.subscription.prefetch);
            prefetch == 0 || self.assigned_count() < prefetch
        }
    }

    /// Whether only the prefetch keeps `message` from being delivered.
    pub(crate) fn takes_ahead(&self, message: &Message) -> bool {
        self.is_unblocked()
            && !self.is_below_prefetch()
            && self.credit.waiting().is_empty()
            && self.has_credit_for(message)
    }

    /// Number of messages that are unsettled or waiting for credit.
    pub(crate) fn assigned_count(&self) -> usize {
        self.unsettled.len() + self.credit.waiting().len()
    }

    fn in_flight_bytes(&self) -> u64 {
        self.unsent_bytes + self.credit.unsent_properties()
    }

    pub(crate) fn is_window_full(&self) -> bool {
        let window = u64::from(self.subscription.window_bytes);
        window > 0 && self.in_flight_bytes() + self.credit.waiting_bytes() >= window
    }

    pub(crate) fn has_credit_for(&self, message: &Message) -> bool {
        let credit = u64::from(self.subscription.credit_bytes);
        credit == 0 || self.in_flight_bytes() + message.size() <= credit
    }

    /// Whether the consumer is blocked only by its window and its client is still reading.
    fn accepts_burst(&self, now: Timestamp) -> bool {
        let (count, bytes) = (self.credit.waiting().len(), self.credit.waiting_bytes());
        self.subscription.credit_bytes > 0
            && self.is_window_full()
            && self.is_below_prefetch()
            && self.conduct.isolation.is_none()
            && now <= self.credit.progress_at + BURST_STALL_TIMEOUT
            && (count < BURST_MESSAGES.start || (count < BURST_MESSAGES.end && bytes < BURST_BYTES))
    }

    /// Records the late settlement of timed-out messages in `first..=last`.
    pub(crate) fn settle_overdue(&mut self, first: Seq, last: Seq) {
        if first > last {
            return;
        }
        while let Some(seq) = self.overdue.range(first..=last).next().copied() {
            self.overdue.remove(&seq);
        }
    }

    /// The consumer timeout: that of the subscription, or else that of the queue.
    pub(crate) fn timeout(&self, settings: &Settings) -> Option<Millis> {
        self.subscription.timeout.or(settings.consumer_timeout)
    }

    pub(crate) fn needs_grants(&self) -> bool {
        self.subscription.requires_grants && !self.subscription.no_ack
    }
}

/// Consumers of equal priority, served round-robin.
#[derive(Debug, Clone)]
struct PriorityGroup {
    priority: i32,
    /// Number of live (not cancelled) consumers with this priority, including blocked ones.
    members: usize,
    ring: VecDeque<ConsumerSlot>,
}

/// Election rule for the single active consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SingleActivePolicy {
    /// Whether a new consumer of higher priority takes over from the active one.
    pub(crate) preempts: bool,
}

/// All consumers of a queue, including cancelled consumers with unsettled messages.
#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent conditions")]
pub(crate) struct Consumers {
    slots: Vec<Option<Consumer>>,
    free_slots: Vec<ConsumerSlot>,
    by_id: BTreeMap<ConsumerId, ConsumerSlot>,
    /// Result of the last lookup. Consecutive settlements usually come from the same consumer.
    cached_slot: ConsumerSlot,
    /// Highest priority first.
    groups: Vec<PriorityGroup>,
    /// The priorities of the groups whose ring is not empty.
    ready_priorities: BTreeSet<i32>,
    /// Number of consumers that are not cancelled.
    live_count: usize,
    next_join_order: u64,
    exclusive: Option<ConsumerSlot>,
    single_active: Option<SingleActivePolicy>,
    active: Option<ConsumerSlot>,
    /// The active consumer receives nothing more, so that a consumer of higher priority can take
    /// over once its messages are settled.
    draining: bool,
    /// Number of live consumers that require grants and do not have `demand_sent` set.
    awaiting_demand: usize,
    /// While set, no consumer is [next](Self::next). A snapshot derives this from `queue::ahead`.
    pub(crate) is_held: bool,
    /// Caches that no window is full, so that [`Consumers::next_for_burst`] can skip its scan.
    no_full_window: bool,
    /// Whether a consumer is in an [`Isolation::SoleTrial`].
    has_sole_trial: bool,
    /// The consumers whose link credit is returned as soon as no message is available for them.
    pub(crate) drains: BTreeSet<ConsumerId>,
}

impl Consumers {
    pub(crate) fn live_count(&self) -> usize {
        self.live_count
    }

    /// Whether all consumers that have ever subscribed, of which there was one, are cancelled.
    pub(crate) fn have_all_left(&self) -> bool {
        self.next_join_order > 0 && self.live_count == 0
    }

    /// Resets [`Self::have_all_left`], unless a cancelled consumer remains.
    pub(crate) fn forget_departures(&mut self) {
        if self.is_empty() {
            self.next_join_order = 0;
        }
    }

    /// Whether a consumer whose priority is not negative could take a message. One that needs grants
    /// can until it has left a request unanswered.
    pub(crate) fn has_idle(&self) -> bool {
        let may_grant = |it: &Consumer| {
            it.needs_grants()
                && !it.demand_sent
                && it.is_unblocked()
                && it.subscription.priority >= 0
        };
        self.ready_priorities.last().is_some_and(|priority| *priority >= 0)
            || (self.awaiting_demand > 0 && self.iter().any(may_grant))
    }

    pub(crate) fn has_exclusive(&self) -> bool {
        self.exclusive.is_some()
    }

    pub(crate) fn contains(&self, id: ConsumerId) -> bool {
        self.by_id.contains_key(&id)
    }

    pub(crate) fn find(&mut self, id: ConsumerId) -> Option<ConsumerSlot> {
        let cached_slot = self.slots.get(self.cached_slot as usize).and_then(Option::as_ref);
        if cached_slot.is_some_and(|consumer| consumer.subscription.consumer == id) {
            return Some(self.cached_slot);
        }
        self.cached_slot = *self.by_id.get(&id)?;
        Some(self.cached_slot)
    }

    pub(crate) fn get(&self, id: ConsumerId) -> Option<&Consumer> {
        self.by_id.get(&id).map(|slot| self.at(*slot))
    }

    pub(crate) fn at(&self, slot: ConsumerSlot) -> &Consumer {
        self.slots[slot as usize].as_ref().expect("consumer slot is occupied")
    }

    pub(crate) fn at_mut(&mut self, slot: ConsumerSlot) -> &mut Consumer {
        self.slots[slot as usize].as_mut().expect("consumer slot is occupied")
    }

    /// Iterates over the occupied slots in consumer ID order.
    pub(crate) fn slots(&self) -> impl Iterator<Item = ConsumerSlot> {
        self.by_id.values().copied()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Consumer> {
        self.by_id.values().map(|slot| self.at(*slot))
    }

    pub(crate) fn active(&self) -> Option<ConsumerId> {
        self.active.map(|slot| self.at(slot).subscription.consumer)
    }

    /// Adds a consumer. The caller must check exclusivity first, and call
    /// [`Consumers::elect_active`] and [`Consumers::update_rotation`] afterwards.
    pub(crate) fn insert(&mut self, subscription: Subscription) -> ConsumerSlot {
        let consumer = Consumer {
            subscription,
            join_order: self.next_join_order,
            unsettled: Unsettled::default(),
            grant: 0,
            link_credit: subscription.has_link_credit.then_some(0),
            demand_sent: false,
            unsent_bytes: 0,
            credit: Credit::default(),
            cancelled: false,
            overdue: BTreeSet::new(),
            unsettled_since: NEVER,
            conduct: Conduct::default(),
            in_rotation: false,
        };
        self.next_join_order += 1;
        self.live_count += 1;
        self.awaiting_demand += usize::from(consumer.needs_grants());
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(None);
            ConsumerSlot::try_from(self.slots.len() - 1).expect("fewer than 2^32 consumers")
        });
        self.slots[slot as usize] = Some(consumer);
        self.by_id.insert(subscription.consumer, slot);
        if subscription.exclusive {
            self.exclusive = Some(slot);
        }
        let priority = subscription.priority;
        match self.groups.binary_search_by(|group| priority.cmp(&group.priority)) {
            Ok(index) => self.groups[index].members += 1,
            Err(index) => {
                let group = PriorityGroup { priority, members: 1, ring: VecDeque::new() };
                self.groups.insert(index, group);
            }
        }
        slot
    }

    /// Marks consumers as cancelled, with one pass over the others. [`Consumers::remove_if_drained`]
    /// removes them.
    pub(crate) fn cancel(&mut self, slots: &[ConsumerSlot]) {
        let (mut changed_rings, mut has_empty_group) = (BTreeSet::new(), false);
        for &slot in slots {
            let consumer = self.at_mut(slot);
            debug_assert!(!consumer.cancelled, "consumer cancelled twice");
            consumer.cancelled = true;
            consumer.overdue.clear();
            let awaiting_demand = consumer.needs_grants() && !consumer.demand_sent;
            let priority = consumer.subscription.priority;
            if std::mem::take(&mut consumer.in_rotation) {
                changed_rings.insert(priority);
            }
            self.live_count -= 1;
            self.awaiting_demand -= usize::from(awaiting_demand);
            self.exclusive.take_if(|exclusive| *exclusive == slot);
            let index = self.group_index(priority);
            self.groups[index].members -= 1;
            has_empty_group |= self.groups[index].members == 0;
        }
        for priority in changed_rings {
            let index = self.group_index(priority);
            let mut ring = std::mem::take(&mut self.groups[index].ring);
            ring.retain(|slot| self.at(*slot).in_rotation);
            if ring.is_empty() {
                self.ready_priorities.remove(&priority);
            }
            self.groups[index].ring = ring;
        }
        if has_empty_group {
            self.groups.retain(|group| group.members > 0);
        }
    }

    /// Whether there are no consumers, live or cancelled.
    pub(crate) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Removes the consumer if it is cancelled and has no unsettled messages. Returns whether it
    /// was removed.
    pub(crate) fn remove_if_drained(&mut self, slot: ConsumerSlot) -> bool {
        let consumer = self.at(slot);
        let is_drained = consumer.cancelled && consumer.unsettled.is_empty();
        if is_drained {
            let id = consumer.subscription.consumer;
            self.by_id.remove(&id);
            self.drains.remove(&id);
            self.slots[slot as usize] = None;
            self.free_slots.push(slot);
        }
        is_drained
    }

    /// The consumer that receives the next message.
    pub(crate) fn next(&self) -> Option<ConsumerSlot> {
        let priority = self.ready_priorities.last().filter(|_| !self.is_held)?;
        self.groups[self.group_index(*priority)].ring.front().copied()
    }

    /// Whether a consumer can receive a message, or would be asked for a grant.
    pub(crate) fn is_any_waiting(&self) -> bool {
        !self.ready_priorities.is_empty() || self.awaiting_demand > 0
    }

    /// The consumer to assign a message to beyond its window: by priority, then least loaded.
    pub(crate) fn next_for_burst(&mut self, now: Timestamp) -> Option<ConsumerSlot> {
        self.no_full_window = self.no_full_window || !self.iter().any(Consumer::is_window_full);
        if self.no_full_window || self.is_held {
            return None;
        }
        self.slots()
            .filter(|slot| self.is_eligible(*slot) && self.is_active(*slot))
            .filter(|slot| self.at(*slot).accepts_burst(now))
            .min_by_key(|slot| {
                let consumer = self.at(*slot);
                (std::cmp::Reverse(consumer.subscription.priority), consumer.credit.waiting_bytes())
            })
    }

    /// Advances the rotation after a message was assigned to [`Consumers::next`].
    pub(crate) fn on_served(&mut self, slot: ConsumerSlot) {
        let can_receive = self.can_receive(slot);
        let priority = self.at(slot).subscription.priority;
        let index = self.group_index(priority);
        let ring = &mut self.groups[index].ring;
        debug_assert_eq!(ring.front(), Some(&slot));
        if !can_receive {
            ring.pop_front();
            if ring.is_empty() {
                self.ready_priorities.remove(&priority);
            }
            self.at_mut(slot).in_rotation = false;
            self.no_full_window &= !self.at(slot).is_window_full();
        } else if ring.len() > 1 {
            ring.rotate_left(1);
        }
    }

    /// Like [`Self::on_served`], for a consumer that is beyond its prefetch, and so out of the rotation.
    pub(crate) fn on_served_ahead(&mut self) {
        self.no_full_window = false;
    }

    /// Whether every message goes to this consumer, as its prefetch allows.
    pub(crate) fn is_only_receiver(&self, slot: ConsumerSlot) -> bool {
        let is_alone =
            if self.single_active.is_some() { self.is_active(slot) } else { self.live_count == 1 };
        is_alone && self.is_eligible(slot) && !self.at(slot).needs_grants()
    }

    /// Whether nothing but flow control keeps messages from this consumer.
    pub(crate) fn is_entitled(&self, slot: ConsumerSlot) -> bool {
        self.is_eligible(slot) && self.is_active(slot) && self.at(slot).conduct.isolation.is_none()
    }

    /// Adds a consumer to the rotation or removes it, according to its current state.
    pub(crate) fn update_rotation(&mut self, slot: ConsumerSlot) {
        let can_receive = self.can_receive(slot);
        let consumer = self.at_mut(slot);
        if consumer.in_rotation == can_receive {
            return;
        }
        consumer.in_rotation = can_receive;
        let priority = consumer.subscription.priority;
        let index = self.group_index(priority);
        let ring = &mut self.groups[index].ring;
        if can_receive {
            ring.push_back(slot);
            self.ready_priorities.insert(priority);
        } else {
            ring.retain(|other| *other != slot);
            if ring.is_empty() {
                self.ready_priorities.remove(&priority);
            }
        }
    }

    /// Enables or disables single active consumer mode. Call [`Consumers::elect_active`]
    /// afterwards.
    pub(crate) fn set_single_active(&mut self, single_active: Option<SingleActivePolicy>) {
        self.single_active = single_active;
        if single_active.is_none() {
            self.active = None;
            self.draining = false;
        }
        for slot in self.slots().collect::<Vec<_>>() {
            self.update_rotation(slot);
        }
    }

    /// Whether a settlement could change the result of [`Consumers::elect_active`].
    pub(crate) fn needs_election(&self) -> bool {
        self.single_active.is_some() && (self.draining || self.active.is_none())
    }

    /// Elects the single active consumer after a subscription, cancellation, timeout or settlement.
    pub(crate) fn elect_active(&mut self) {
        let Some(single_active) = self.single_active else { return };
        let eligible = |slot: ConsumerSlot| self.is_eligible(slot);
        let rank = |slot: ConsumerSlot| {
            let consumer = self.at(slot);
            (std::cmp::Reverse(consumer.subscription.priority), consumer.join_order)
        };
        let incumbent = self.active.filter(|slot| eligible(*slot));
        let best = match incumbent {
            Some(slot) if !single_active.preempts => Some(slot),
            _ => self.slots().filter(|slot| eligible(*slot)).min_by_key(|slot| rank(*slot)),
        };
        let (next, draining) = match (incumbent, best) {
            (Some(slot), Some(best))
                if self.at(slot).subscription.priority < self.at(best).subscription.priority =>
            {
                if self.at(slot).assigned_count() == 0 {
                    (Some(best), false)
                } else {
                    (Some(slot), true)
                }
            }
            (Some(slot), _) => (Some(slot), false),
            (None, best) => (best, false),
        };
        let previous = self.active;
        self.active = next;
        self.draining = draining;
        for slot in [previous, next].into_iter().flatten() {
            self.update_rotation(slot);
        }
    }

    /// Switches a consumer to grant-based flow control. Returns whether anything changed.
    pub(crate) fn require_grants(&mut self, slot: ConsumerSlot) -> bool {
        let consumer = self.at_mut(slot);
        if consumer.cancelled || consumer.subscription.no_ack || consumer.needs_grants() {
            return false;
        }
        consumer.subscription.requires_grants = true;
        self.awaiting_demand += 1;
        self.update_rotation(slot);
        true
    }

    /// Adds granted slots and re-arms the consumer's demand signal.
    pub(crate) fn grant(&mut self, slot: ConsumerSlot, count: u32) {
        let consumer = self.at_mut(slot);
        let slots = consumer.link_credit.as_mut().unwrap_or(&mut consumer.grant);
        *slots = slots.saturating_add(count);
        if consumer.demand_sent {
            consumer.demand_sent = false;
            self.awaiting_demand += 1;
        }
        self.update_rotation(slot);
    }

    /// Takes the unused part of a consumer's grant.
    pub(crate) fn take_grant(&mut self, slot: ConsumerSlot) -> u32 {
        let unused = std::mem::take(&mut self.at_mut(slot).grant);
        self.update_rotation(slot);
        unused
    }

    /// Calls `notify` for each consumer that is blocked only by the lack of a grant, at most once
    /// per grant.
    pub(crate) fn signal_demand(&mut self, mut notify: impl FnMut(ConsumerId)) {
        if self.awaiting_demand == 0 {
            return;
        }
        let active = self.active.filter(|_| !self.draining);
        for slot in self.by_id.values() {
            let is_active = self.single_active.is_none() || active == Some(*slot);
            let consumer = self.slots[*slot as usize].as_mut().expect("consumer slot is occupied");
            let awaiting_demand = consumer.needs_grants() && !consumer.demand_sent;
            if is_active && awaiting_demand && consumer.is_unblocked() {
                consumer.demand_sent = true;
                self.awaiting_demand -= 1;
                notify(consumer.subscription.consumer);
            }
        }
    }

    /// Whether the consumer may become the single active consumer.
    fn is_eligible(&self, slot: ConsumerSlot) -> bool {
        let consumer = self.at(slot);
        !consumer.cancelled && consumer.overdue.is_empty()
    }

    /// Whether single active consumer mode allows deliveries to this consumer. Always true if the
    /// mode is off.
    fn is_active(&self, slot: ConsumerSlot) -> bool {
        self.single_active.is_none() || (self.active == Some(slot) && !self.draining)
    }

    fn can_receive(&self, slot: ConsumerSlot) -> bool {
        self.at(slot).can_receive() && self.is_active(slot)
    }

    fn group_index(&self, priority: i32) -> usize {
        self.groups
            .binary_search_by(|group| priority.cmp(&group.priority))
            .expect("the group of a live consumer exists")
    }
}
