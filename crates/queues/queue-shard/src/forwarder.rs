//! Forwards the messages that leave a queue through an exchange: the dead letters of a classic or
//! quorum queue, and the due messages of a delay queue. This module calls both *letters*.
//!
//! ```text
//!  unrouted ─► route ─┬─► one lane per target ─► every target has answered ─► finished
//!     ▲               │     ▲ retry │
//!     │               │     └───────┘ unavailable, or refused under at-least-once
//!     └─ unroutable ◄─┘ at-least-once; routed again when the routes change
//! ```
//!
//! A letter that would otherwise be dropped is routed once more, to the [store](model::set_aside) of
//! its virtual host, which it waits for like an at-least-once dead letter.
//!
//! The queue's state machine owns the letters, as a [`Backlog`], and the journal holds their bodies.
//! The forwarder holds only sequence numbers and is rebuilt after a restart or an election. Its
//! owner calls [`Forwarder::pump`], reads the bodies in [`Forwarder::missing_bodies`], and applies
//! [`Forwarder::take_progress`] to the state machine.

mod group_lanes;
mod lane;
mod pacer;
mod receipt;
mod route;
mod set_aside;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use metadata::routes::RouteResult;
use model::id::{QueueId, Seq};
use model::message::Message;
use model::set_aside::Reason;
use model::settings::Safeguards;
use model::time::{Millis, Timestamp};
use queue_core::effect::DeadLetterReason;
use queue_core::queue::Queue;
use queue_core::settings::Settings;
use runtime::account::BackgroundBudget;
use runtime::time_budget::LARGE_DEBT;
use serde::{Deserialize, Serialize};

use self::group_lanes::LaneId;
use self::lane::Lane;
pub use self::pacer::Pacer;
pub use self::receipt::{ForwardReceipt, ForwardResult};
use self::route::{RoutedLetter, RoutingVersion, needs_pacing};
use crate::body_cache::BodyCache;
use crate::command::{Batch, Command, ConfirmTarget, Enqueue};
use crate::context::ShardContext;
use crate::discards::DiscardReason;
use crate::memory::PoolKind;
use crate::rpc::command::Admission;
use crate::settings::TypeSettings;
use crate::spec::QueueSpec;
use crate::view::MessageTotals;
use crate::{dead_letter, delivery, returning};

/// Maximum number of messages handled by one pump, in flight to one target, or finished and not yet
/// taken.
const MAX_BATCH_MESSAGES: usize = 512;
/// Maximum number of copies of one [`BackgroundBudget`] that wait in inboxes. The
/// memory pool alone would admit millions of small ones, and many seconds of work.
const MAX_POSTED_LETTERS: usize = 8192;
/// The time after which a pump starts no further message.
const TIME_SLICE: Millis = Millis(5);
/// The same before a purge or deletion, which drops the remaining messages.
const LAST_TIME_SLICE: Millis = Millis(50);
/// The longest random delay after a pause. It gives each waiting queue the same chance of the next
/// turn.
pub const MAX_JITTER: Millis = Millis(20);
/// Only an expensive message makes a pass take longer than this.
const ORDINARY_PASS: Duration = Duration::from_millis(TIME_SLICE.0 + 1);
/// One lane may use this fraction of the node's dead-letter memory, or one message if that is more.
const LANE_SHARE: u64 = 16;
/// Milliseconds between checks for stalled lanes and routing changes while dead letters are
/// pending.
const CHECK_INTERVAL_MS: u64 = 500;
/// A target that completes no dead letter for this long is reported in the log.
const WARN_AFTER: Millis = Millis(3_000);
/// Minimum time between two warnings of the same kind for one queue.
const WARN_INTERVAL: Millis = Millis(60_000);

const WAITS_FOR_CONSUMERS: &str =
    "for lack of memory or disk space, forwarding waits for the consumers of the targets";

/// Why a message is forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    DeadLetter(DeadLetterReason),
    /// Its delay has ended.
    Due,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PendingLetter {
    seq: Seq,
    cause: Cause,
    /// Set once the letter is bound for the store.
    set_aside: Option<Reason>,
}

/// Decides the fate of a letter that cannot be delivered. An unavailable target is always retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardMode {
    /// Gives up a dead letter that is refused or unroutable.
    AtMostOnce,
    /// Keeps a dead letter that is refused or unroutable.
    AtLeastOnce,
    /// Keeps a due message that is refused, and gives up one that is unroutable.
    Delayed,
}

/// The letters that a state machine keeps until they have been forwarded.
pub trait Backlog: std::fmt::Debug {
    fn mode(&self) -> ForwardMode;

    /// The body size of a letter in bytes; `None` if `seq` is not in the backlog.
    fn letter_bytes(&self, seq: Seq) -> Option<u32>;

    fn totals(&self) -> MessageTotals;

    /// A time at which the letter `seq` had already entered its queue, if one is known.
    fn arrived_by(&self, _: Seq, _: &Message, _now: Timestamp) -> Option<Timestamp> {
        None
    }

    fn safeguards(&self) -> Option<Safeguards> {
        None
    }

    /// See [`Queue::last_error`].
    fn error(&self, _: Seq) -> Option<&str> {
        None
    }
}

impl Backlog for Queue {
    fn mode(&self) -> ForwardMode {
        if self.settings().at_least_once {
            ForwardMode::AtLeastOnce
        } else {
            ForwardMode::AtMostOnce
        }
    }

    fn letter_bytes(&self, seq: Seq) -> Option<u32> {
        self.dead_letter_reason(seq).and_then(|_| self.message_meta(seq)).map(|meta| meta.bytes)
    }

    fn totals(&self) -> MessageTotals {
        MessageTotals { messages: self.dead_letter_count(), bytes: self.dead_letter_bytes() }
    }

    fn arrived_by(&self, seq: Seq, _: &Message, now: Timestamp) -> Option<Timestamp> {
        let at = self.arrived_at(seq)?;
        Some(at + Millis((now.0.saturating_sub(at.0) / 16).max(1000)))
    }

    fn safeguards(&self) -> Option<Safeguards> {
        self.settings().safeguards
    }

    fn error(&self, seq: Seq) -> Option<&str> {
        self.last_error(seq)
    }
}

/// The results that the state machine of the source queue has yet to apply.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardProgress {
    /// The letters that the queue can release.
    pub finished: Vec<Seq>,
    /// Letters that wait for a full or unavailable target, each with another target that is done
    /// with it. A replicated queue records these, so that its next leader does not repeat them.
    pub confirmed: Vec<(Seq, QueueId)>,
}

impl ForwardProgress {
    pub fn len(&self) -> usize {
        self.finished.len() + self.confirmed.len()
    }
}

/// The queue whose letters are forwarded.
#[derive(Debug, Clone, Copy)]
pub struct SourceQueue<'a> {
    pub spec: &'a QueueSpec,
    pub backlog: &'a dyn Backlog,
    pub bodies: &'a BodyCache,
}

impl<'a> SourceQueue<'a> {
    /// A replicated queue applies new settings only once they are committed.
    fn mode(self) -> ForwardMode {
        let is_at_least_once = self.spec.settings.queue().is_some_and(Settings::is_at_least_once);
        if is_at_least_once { ForwardMode::AtLeastOnce } else { self.backlog.mode() }
    }

    /// The exchange that routes the letters; `None` if the dead letter exchange was removed.
    fn exchange(self) -> Option<&'a str> {
        match &self.spec.settings {
            TypeSettings::Delay(settings) => Some(&settings.exchange),
            _ => Some(&self.spec.dead_letter.as_ref()?.exchange),
        }
    }
}

fn fills_inboxes(budget: &BackgroundBudget) -> bool {
    Arc::strong_count(&budget.posted_letters) > MAX_POSTED_LETTERS
}

/// The progress of a dead letter with several targets.
#[derive(Debug, Default)]
struct Fanout {
    /// Sorted; includes the targets that have already given a final result.
    targets: Vec<QueueId>,
    unsettled: usize,
    /// The targets that have refused the letter, which is set aside once the others have answered.
    refused_by: Vec<QueueId>,
}

impl Fanout {
    fn is_refused(&self) -> bool {
        !self.refused_by.is_empty()
    }

    fn unrefused_targets(&self) -> Vec<QueueId> {
        self.targets.iter().copied().filter(|it| !self.refused_by.contains(it)).collect()
    }
}

/// The state of one call to [`Forwarder::send`].
#[derive(Debug)]
struct SendPass {
    budget: Arc<BackgroundBudget>,
    ends_at: Timestamp,
    /// Whether a purge or deletion follows, which drops the remaining messages.
    is_last: bool,
    steps: usize,
    /// The last message built, which the next lane often needs too.
    routed: Option<RoutedLetter>,
}

/// Why a dead letter cannot be sent now.
enum SendBlocked {
    /// The body must be read from the journal first.
    MissingBody,
    /// A work or memory limit was reached; a deadline or the memory pool resumes the queue.
    Throttled,
}

/// Routes the dead letters of one queue and tracks them until every target has responded.
#[derive(Debug, Default)]
pub struct Forwarder {
    unrouted: VecDeque<PendingLetter>,
    lanes: BTreeMap<LaneId, Lane>,
    fanouts: BTreeMap<Seq, Fanout>,
    /// For each fan-out that is now bound for the store, the targets that have accepted it.
    redirected: BTreeMap<Seq, Vec<QueueId>>,
    /// The final results for `fanouts` that are not in `progress` yet. While all targets keep up,
    /// the other results follow at once, so recording these would only cost log entries.
    unreported: BTreeSet<(Seq, QueueId)>,
    unroutable: Vec<PendingLetter>,
    /// The fan-outs that wait for the [`Pacer`], so that they do not hold up the other messages.
    held: VecDeque<PendingLetter>,
    /// Exists only during an alarm.
    pacer: Option<Box<Pacer>>,
    /// No newer than the routing table under which any of `unroutable` was tried.
    routing: RoutingVersion,
    reroute_at: Timestamp,
    /// The end of the pause that the [time budget](runtime::time_budget) has demanded.
    paused_until: Timestamp,
    missing_bodies: Vec<Seq>,
    progress: ForwardProgress,
    deadline: Option<Timestamp>,
    warn_pending_at: Timestamp,
    warn_dropped_at: Timestamp,
}

impl Forwarder {
    pub fn push(&mut self, seq: Seq, cause: Cause) {
        self.unrouted.push_back(PendingLetter { seq, cause, set_aside: None });
    }

    /// Adds a letter that an earlier leader has forwarded to the sorted targets `confirmed`.
    pub fn resume(&mut self, seq: Seq, cause: Cause, confirmed: &[QueueId]) {
        if !confirmed.is_empty() {
            self.fanouts.insert(seq, Fanout { targets: confirmed.to_vec(), ..Fanout::default() });
        }
        self.push(seq, cause);
    }

    /// Whether no dead letter is waiting or in flight.
    pub fn is_idle(&self) -> bool {
        self.unrouted.is_empty()
            && self.held.is_empty()
            && self.lanes.is_empty()
            && self.unroutable.is_empty()
    }

    /// Whether every dead letter has been routed.
    pub fn is_caught_up(&self) -> bool {
        self.unrouted.is_empty()
    }

    /// Whether letters wait to be routed, or for a target that has not refused them.
    pub fn is_forwarding(&self) -> bool {
        !self.is_caught_up() || self.lanes.values().any(|lane| !lane.is_refused)
    }

    /// Whether a target has yet to answer for a letter that was sent to it.
    pub fn has_in_flight(&self) -> bool {
        self.lanes.values().any(Lane::has_in_flight)
    }

    /// For each letter that still waits for some of its targets, the others in ascending order.
    pub fn confirmed_targets(&self) -> BTreeMap<Seq, Vec<QueueId>> {
        let mut confirmed = self.redirected.clone();
        confirmed.extend(self.fanouts.iter().map(|(seq, it)| (*seq, it.unrefused_targets())));
        for ((target, _), lane) in &self.lanes {
            for seq in lane.seqs() {
                confirmed.entry(seq).and_modify(|targets| targets.retain(|it| it != target));
            }
        }
        confirmed.retain(|_, targets| !targets.is_empty());
        confirmed
    }

    /// Since when the slowest target with waiting dead letters has confirmed none.
    pub fn stalled_since(&self) -> Option<Timestamp> {
        self.lanes.values().map(|lane| lane.progress_at).min()
    }

    /// When to call [`Forwarder::pump`] again at the latest.
    pub fn deadline(&self) -> Option<Timestamp> {
        self.deadline
    }

    /// The bodies that the last pump lacked, most urgent first.
    pub fn missing_bodies(&self) -> impl Iterator<Item = Seq> + '_ {
        self.missing_bodies.iter().copied()
    }

    pub fn take_progress(&mut self) -> ForwardProgress {
        std::mem::take(&mut self.progress)
    }

    /// Sends a bounded number of dead letters. Returns whether bodies must be read.
    pub fn pump(&mut self, cx: &mut ShardContext, source: SourceQueue<'_>) -> bool {
        self.deadline = None;
        self.missing_bodies = Vec::new();
        if self.is_idle() {
            return false;
        }
        self.retry_unroutable(cx, source);
        // A leader that cannot commit must not run ahead: the next leader would repeat everything.
        if self.progress.len() < MAX_BATCH_MESSAGES && self.has_turn(cx, &source.spec.vhost) {
            self.send(cx, source, false);
        }
        if !self.unreported.is_empty() && self.lanes.values().any(|lane| lane.is_lagging(cx.now)) {
            self.progress.confirmed.extend(std::mem::take(&mut self.unreported));
        }
        // A late result or a previous leader may have released a message that is still listed here.
        let is_released = |seq: &mut Seq| source.backlog.letter_bytes(*seq).is_none();
        let released = self.missing_bodies.extract_if(.., is_released).collect();
        self.remove(&released);
        self.lanes.retain(|_, lane| !lane.is_empty());
        if self.unrouted.is_empty() {
            self.unrouted.shrink_to(4);
        }
        if self.held.is_empty() {
            self.held.shrink_to_fit();
        }
        if !self.is_idle() {
            let check = Timestamp((cx.now.0 + 1).next_multiple_of(CHECK_INTERVAL_MS));
            let retries = self.lanes.values().map(|lane| lane.retry_at).filter(|at| *at > cx.now);
            self.deadline = retries.chain(self.deadline).chain([check]).min();
            self.warn_if_stuck(cx, source);
        }
        !self.missing_bodies.is_empty()
    }

    /// Records the result from a target. Call [`Forwarder::pump`] afterwards.
    pub fn on_result(&mut self, cx: &ShardContext, source: SourceQueue<'_>, result: ForwardResult) {
        let ForwardResult { seq, lane: id @ (target, _), accepted } = result;
        let Some(lane) = self.lanes.get_mut(&id) else { return };
        let mode = source.mode();
        let refusal = (accepted == Some(false)).then(|| route::target_settings(cx, target));
        let Some(letter) = lane.in_flight(seq) else { return };
        let must_arrive = mode != ForwardMode::AtMostOnce || letter.set_aside.is_some();
        let retry = accepted.is_none() || (refusal.is_some() && must_arrive);
        if let Some(groups) = refusal.as_ref().and_then(|it| it.scheduling.groups.as_deref()) {
            lane.limited_by = groups.rules.max_length.map(|_| groups.by.clone());
        }
        lane.on_result(cx.now, seq, retry);
        lane.is_refused = retry && refusal.is_some();
        if retry {
            // A message that can never fit must not block the smaller ones behind it. In a store,
            // messages with a source have only a share of the limit.
            if let Some(limit) = refusal.and_then(|target| target.max_bytes)
                && let Some(bytes) =
                    lane.backlog.front().and_then(|first| source.backlog.letter_bytes(first.seq))
                && u64::from(bytes) > if letter.set_aside.is_some() { limit / 4 } else { limit }
            {
                lane.backlog.rotate_left(1);
            }
            return;
        }
        let mut is_refused = refusal.is_some() && source.sets_aside(cx);
        if refusal.is_some() && !is_refused {
            let message = source.bodies.get(seq).map(|body| &body.message);
            self.record_drop(cx, source, DiscardReason::DeadLetterRefused, message);
        }
        if let Some(fanout) = self.fanouts.get_mut(&seq) {
            fanout.refused_by.extend(is_refused.then_some(target));
            if fanout.unsettled > 1 {
                fanout.unsettled -= 1;
                // The next leader must see the refusal for itself.
                if !is_refused && source.spec.placement.is_group() {
                    self.unreported.insert((seq, target));
                }
                return;
            }
            is_refused = fanout.is_refused();
        }
        if is_refused {
            let letter = self.redirect(letter, Reason::DeadLetterRefused);
            return self.unrouted.push_back(letter);
        }
        self.finish(seq);
        if mode == ForwardMode::AtLeastOnce {
            cx.discards.add_confirmed();
        }
    }

    /// Drops the waiting dead letters in `seqs`, whose bodies are unreadable, and returns their
    /// number.
    pub fn drop_unreadable(&mut self, seqs: &BTreeSet<Seq>) -> usize {
        let removed = self.remove(seqs);
        self.progress.finished.extend(&removed);
        removed.len()
    }

    /// Forgets everything after a purge or deletion, and counts and returns the number of dead
    /// letters lost. What can be sent at once is sent first, so that a rejection followed by a
    /// purge has the same outcome whether or not the two are applied in one batch.
    pub fn abandon(
        &mut self,
        cx: &mut ShardContext,
        source: SourceQueue<'_>,
        reason: DiscardReason,
    ) -> u64 {
        if cx.background(&source.spec.vhost).time.pause(cx.now + LARGE_DEBT).is_none() {
            self.send(cx, source, true);
        }
        let routed = self.lanes.values().flat_map(|lane| lane.undelivered(cx.now));
        let routed: BTreeSet<Seq> = routed.map(|letter| letter.seq).collect();
        let count =
            (self.unrouted.len() + self.held.len() + self.unroutable.len() + routed.len()) as u64;
        cx.discard(source.spec, reason, count);
        let Self { warn_pending_at, warn_dropped_at, .. } = *self;
        *self = Self { warn_pending_at, warn_dropped_at, ..Self::default() };
        count
    }

    /// Whether the virtual host has time left and room in the inboxes. Sets the deadline for the end
    /// of a pause.
    fn has_turn(&mut self, cx: &ShardContext, vhost: &str) -> bool {
        let budget = cx.background(vhost);
        if cx.now >= self.paused_until
            && let Some(pause) = (budget.time.pause(cx.now))
                .or_else(|| fills_inboxes(&budget).then_some(Duration::ZERO))
        {
            let jitter = Millis(rand::random_range(1..=MAX_JITTER.0));
            self.paused_until = cx.now + Millis::from(pause) + jitter;
        }
        self.deadline = Some(self.paused_until).filter(|until| cx.now < *until);
        self.deadline.is_none()
    }

    /// Runs one pass, and charges its duration.
    fn send(&mut self, cx: &mut ShardContext, source: SourceQueue<'_>, is_last: bool) {
        let started_at = cx.journal.now();
        let ends_at = started_at + if is_last { LAST_TIME_SLICE } else { TIME_SLICE };
        let budget = cx.background(&source.spec.vhost);
        let pass =
            SendPass { ends_at, is_last, budget: Arc::clone(&budget), steps: 0, routed: None };
        self.run_pass(cx, source, pass);
        let now = cx.journal.now();
        let spent = Duration::from_millis(now.0.saturating_sub(started_at.0));
        if !spent.is_zero() {
            budget.time.charge(now, spent, ORDINARY_PASS);
        }
    }

    /// Works through the backlogs of the lanes, then through the unrouted dead letters.
    fn run_pass(&mut self, cx: &mut ShardContext, source: SourceQueue<'_>, mut pass: SendPass) {
        let now = cx.now;
        let pauses_copies = cx.cluster.pauses_copies(&source.spec.vhost);
        let due = self.lanes.iter().filter(|(_, lane)| lane.peek_sendable(now).is_some());
        for id @ (target, _) in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            while let Some(letter) = self.lanes[&id].peek_sendable(now) {
                let routed = match self.route(cx, source, letter, &mut pass) {
                    Ok(routed) => routed,
                    Err(SendBlocked::Throttled) => return,
                    Err(SendBlocked::MissingBody) => {
                        add_missing(
                            &mut self.missing_bodies,
                            self.lanes[&id].letters_to_prefetch(),
                        );
                        break;
                    }
                };
                if routed.is_some_and(|routed| self.divert(id, routed.content.message())) {
                    continue;
                }
                let lane = self.lanes.get_mut(&id).expect("lanes outlive a pass");
                // The last copy replaces the message in the source, and so needs no more space.
                let is_copy = self.fanouts.get(&letter.seq).is_some_and(|it| it.unsettled > 1);
                if let Some(routed) = routed.filter(|it| it.targets.contains(&target))
                    && (is_copy && pauses_copies
                        || needs_pacing(cx, source.spec, target, is_copy)
                            && !lane.try_acquire(cx, source.spec.id, target, routed.bytes()))
                {
                    self.warn_pending(cx, source, WAITS_FOR_CONSUMERS);
                    break;
                }
                lane.backlog.pop_front();
                match routed {
                    Some(routed) if routed.targets.contains(&target) => {
                        publish(cx, source, lane, id, letter, routed);
                    }
                    // The target was deleted or unbound while the message waited for it.
                    _ => self.assign(cx, source, letter, routed, Some(target)),
                }
            }
        }
        if pauses_copies || cx.cluster.has_alarm() {
            self.send_held(cx, source, pauses_copies, &mut pass);
        } else if !self.held.is_empty() {
            self.held.append(&mut self.unrouted);
            (self.unrouted, self.pacer) = (std::mem::take(&mut self.held), None);
        }
        while let Some(&letter) = self.unrouted.front()
            && !self.lanes.values().any(|lane| lane.is_congested(now))
        {
            match self.route(cx, source, letter, &mut pass) {
                Ok(Some(routed)) if routed.is_restricted(cx, pauses_copies) => {
                    self.held.extend(self.unrouted.pop_front());
                }
                Ok(routed) => {
                    self.unrouted.pop_front();
                    self.assign(cx, source, letter, routed, None);
                }
                Err(SendBlocked::Throttled) => return,
                Err(SendBlocked::MissingBody) => {
                    return add_missing(&mut self.missing_bodies, self.unrouted.iter());
                }
            }
        }
    }

    /// Sends the fan-outs that the pacer allows during an alarm.
    fn send_held(
        &mut self,
        cx: &mut ShardContext,
        source: SourceQueue<'_>,
        pauses_copies: bool,
        pass: &mut SendPass,
    ) {
        while let Some(&letter) = self.held.front() {
            let routed = match self.route(cx, source, letter, pass) {
                Ok(routed) => routed,
                Err(SendBlocked::Throttled) => return,
                Err(SendBlocked::MissingBody) => {
                    return add_missing(&mut self.missing_bodies, self.held.iter());
                }
            };
            if let Some(routed) = routed.filter(|routed| routed.is_restricted(cx, pauses_copies)) {
                if pauses_copies {
                    return self.warn_pending(cx, source, WAITS_FOR_CONSUMERS);
                }
                let mut lanes = routed.targets.iter().filter_map(|it| self.lanes.get(&(*it, None)));
                let is_sending = lanes.any(|lane| !lane.is_empty());
                let pacer = self.pacer.get_or_insert_default();
                if let Err(at) = pacer.try_acquire(cx, &routed.targets, routed.bytes(), is_sending)
                {
                    self.deadline = Some(at);
                    return self.warn_pending(cx, source, WAITS_FOR_CONSUMERS);
                }
            }
            self.held.pop_front();
            self.assign(cx, source, letter, routed, None);
        }
    }

    /// Builds and routes a dead letter. `None`: the queue has no dead letter exchange.
    fn route<'p>(
        &mut self,
        cx: &mut ShardContext,
        source: SourceQueue<'_>,
        letter: PendingLetter,
        pass: &'p mut SendPass,
    ) -> Result<Option<&'p RoutedLetter>, SendBlocked> {
        let is_late = pass.steps > 0 && cx.journal.now() >= pass.ends_at;
        let is_full = !pass.is_last && fills_inboxes(&pass.budget);
        if is_late || is_full || pass.steps >= MAX_BATCH_MESSAGES {
            self.deadline = Some(cx.now + Millis(1));
            return Err(SendBlocked::Throttled);
        }
        let Some(exchange) = source.exchange().or(letter.set_aside.map(|_| "")) else {
            pass.steps += 1;
            return Ok(None);
        };
        // Only waits for free capacity: each copy is charged when it is published.
        drop(cx.reserve(PoolKind::DeadLetters, source.spec.id, 0).ok_or(SendBlocked::Throttled)?);
        if pass.routed.as_ref().is_none_or(|routed| routed.letter != letter) {
            let body = source.bodies.get(letter.seq).ok_or(SendBlocked::MissingBody)?;
            let message =
                delivery::with_error(body.message.clone(), source.backlog.error(letter.seq));
            let message =
                returning::mark(message, &source.spec.name, source.spec.settings.deduplication());
            let mut routed = RoutedLetter::new(cx, source.spec, exchange, letter, &message);
            if routed.admission == Admission::Normal
                && dead_letter::has_only_waited(routed.content.message())
            {
                let arrived_by = source.backlog.arrived_by(letter.seq, &message, cx.now);
                routed.admission =
                    Admission::Delayed { published_by: arrived_by.unwrap_or(cx.now) };
            }
            pass.routed = Some(routed);
        }
        pass.steps += 1;
        Ok(pass.routed.as_ref())
    }

    /// Adds a dead letter to the lanes of those targets that have not been given it yet. `obsolete`
    /// is a former target that it is no longer routed to.
    fn assign(
        &mut self,
        cx: &mut ShardContext,
        source: SourceQueue<'_>,
        letter: PendingLetter,
        routed: Option<&RoutedLetter>,
        obsolete: Option<QueueId>,
    ) {
        if let Some((routed, reason)) = routed.and_then(|it| Some((it, it.waiver()?))) {
            self.record_drop(cx, source, reason, Some(routed.content.message()));
            return self.finish(letter.seq);
        }
        // The store may have appeared since the earlier letters were routed.
        if letter.set_aside.is_some() && self.unroutable.iter().any(|it| it.set_aside.is_some()) {
            return self.wait_for_store(cx, source, letter);
        }
        let mut fanout = self.fanouts.remove(&letter.seq).unwrap_or_default();
        if let Some(index) = fanout.targets.iter().position(|target| Some(*target) == obsolete) {
            fanout.targets.remove(index);
            fanout.unsettled -= 1;
        }
        if let Some(routed) = routed {
            if let Some(exchanges) = &routed.exchanges {
                let (vhost, message) = (&source.spec.vhost, routed.content.message());
                cx.totals.taps.observe(vhost, exchanges, &routed.targets, message, || None);
            }
            let window = cx.memory.budget.dead_letters.capacity().div_ceil(LANE_SHARE);
            for &target in &routed.targets {
                let Err(index) = fanout.targets.binary_search(&target) else { continue };
                fanout.targets.insert(index, target);
                fanout.unsettled += 1;
                let id = self.lane_for(target, routed.content.message());
                let lane = self.lanes.entry(id).or_insert_with(|| Lane::new(cx.now, window));
                if lane.backlog.is_empty()
                    && lane.can_send(cx.now)
                    && !needs_pacing(cx, source.spec, target, false)
                    && cx.reserve(PoolKind::DeadLetters, source.spec.id, 0).is_some()
                {
                    publish(cx, source, lane, id, letter, routed);
                } else {
                    lane.backlog.push_back(letter);
                }
            }
        }
        // What an earlier leader has delivered does not make up for missing routes.
        let is_unroutable = routed.is_some_and(|routed| routed.targets.is_empty())
            && (fanout.targets.is_empty() || obsolete.is_none());
        let keeps_unroutable = route::keeps_unroutable(source);
        // Such a message may well have targets.
        let is_too_expensive = routed.is_some_and(|it| it.routing_steps > RouteResult::MAX_STEPS);
        if fanout.unsettled > 0 {
            if fanout.targets.len() > 1 {
                self.fanouts.insert(letter.seq, fanout);
            }
        } else if letter.set_aside.is_some() {
            self.wait_for_store(cx, source, letter);
        } else if is_too_expensive || is_unroutable && keeps_unroutable {
            self.routing.keeps_unroutable |= keeps_unroutable;
            self.unroutable.push(letter);
            if !fanout.targets.is_empty() {
                self.fanouts.insert(letter.seq, fanout);
            }
        } else if !fanout.targets.is_empty() && !fanout.is_refused() {
            self.finish(letter.seq);
        } else if source.sets_aside(cx) {
            let reason = source.reason_to_set_aside(letter.cause, routed, fanout.is_refused());
            let letter = self.redirect(letter, reason);
            self.unrouted.push_front(letter);
        } else {
            if let Some(routed) = routed {
                self.record_drop(cx, source, routed.discard_reason, Some(routed.content.message()));
            } else if let Cause::DeadLetter(reason) = letter.cause {
                let message = source.bodies.get(letter.seq).map(|body| &body.message);
                cx.discard_one(source.spec, reason.discard_reason(), message);
            }
            self.finish(letter.seq);
        }
    }

    fn finish(&mut self, seq: Seq) {
        self.fanouts.remove(&seq);
        self.redirected.remove(&seq);
        self.unreported
            .extract_if((seq, QueueId(0))..=(seq, QueueId(u64::MAX)), |_| true)
            .for_each(drop);
        self.progress.finished.push(seq);
    }

    /// Removes messages that wait to be sent, and returns those that were found.
    fn remove(&mut self, seqs: &BTreeSet<Seq>) -> BTreeSet<Seq> {
        let mut removed = BTreeSet::new();
        if seqs.is_empty() {
            return removed;
        }
        let backlogs = self.lanes.values_mut().map(|lane| &mut lane.backlog);
        for letters in backlogs.chain([&mut self.unrouted, &mut self.held]) {
            removed
                .extend(letters.iter().map(|letter| letter.seq).filter(|seq| seqs.contains(seq)));
            letters.retain(|letter| !seqs.contains(&letter.seq));
        }
        self.fanouts.retain(|seq, _| !removed.contains(seq));
        self.redirected.retain(|seq, _| !removed.contains(seq));
        self.unreported.retain(|(seq, _)| !removed.contains(seq));
        self.missing_bodies.retain(|seq| !removed.contains(seq));
        removed
    }

    /// Routes the unroutable dead letters again if the outcome may have changed.
    fn retry_unroutable(&mut self, cx: &ShardContext, source: SourceQueue<'_>) {
        if self.unroutable.is_empty() {
            if source.mode() != ForwardMode::AtMostOnce {
                self.routing = RoutingVersion::current(cx, source);
            }
            return;
        }
        let current = RoutingVersion::current(cx, source);
        if cx.now < self.reroute_at || current == self.routing {
            return;
        }
        self.routing = current;
        // Every body is read again, so under constant metadata churn the pause grows with the
        // backlog: one second per 5,000 messages or 20 MB, up to a minute.
        let backlog = source.backlog.totals();
        let delay_ms = backlog.messages / 5 + backlog.bytes / 20_000;
        self.reroute_at = cx.now + Millis(delay_ms.min(60_000));
        for letter in std::mem::take(&mut self.unroutable).into_iter().rev() {
            self.unrouted.push_front(letter);
        }
    }

    fn record_drop(
        &mut self,
        cx: &ShardContext,
        source: SourceQueue<'_>,
        reason: DiscardReason,
        message: Option<&Message>,
    ) {
        cx.discards.record_one(source.spec.into(), reason, message);
        if self.warn_dropped_at <= cx.now {
            self.warn_dropped_at = cx.now + WARN_INTERVAL;
            let (queue, vhost, reason) = (&source.spec.name, &source.spec.vhost, reason.label());
            if source.mode() == ForwardMode::Delayed {
                tracing::warn!(%queue, %vhost, reason,
                    "dropping delayed messages that are due; check the bindings of their exchange");
            } else {
                tracing::warn!(%queue, %vhost, reason,
                    "dropping dead letters; check the dead letter exchange, its bindings and its queues");
            }
        }
    }

    fn warn_if_stuck(&mut self, cx: &ShardContext, source: SourceQueue<'_>) {
        if cx.now < self.warn_pending_at {
            return;
        }
        let stuck = self.lanes.iter().find(|(_, lane)| lane.progress_at + WARN_AFTER <= cx.now);
        if let Some((&(target, _), _)) = stuck
            && let Some(target) = cx.router.state().queue_by_id(target)
        {
            let cause = format!("target queue '{}' is unavailable or full", target.name);
            self.warn_pending(cx, source, &cause);
        } else if self.unroutable.iter().any(|letter| letter.set_aside.is_none()) {
            self.warn_pending(
                cx,
                source,
                "they are unroutable, would form a cycle or take too many routing steps",
            );
        }
    }

    fn warn_pending(&mut self, cx: &ShardContext, source: SourceQueue<'_>, cause: &str) {
        if self.warn_pending_at <= cx.now {
            self.warn_pending_at = cx.now + WARN_INTERVAL;
            let (queue, vhost) = (&source.spec.name, &source.spec.vhost);
            let pending = source.backlog.totals().messages;
            if source.mode() == ForwardMode::Delayed {
                tracing::warn!(%queue, %vhost, pending, cause,
                    "cannot forward delayed messages that are due; they are kept until this is resolved");
            } else {
                tracing::warn!(%queue, %vhost, pending, cause,
                    "cannot forward dead letters; they are kept until this is resolved or the queue is purged");
            }
        }
    }
}

fn add_missing<'a>(
    missing_bodies: &mut Vec<Seq>,
    letters: impl Iterator<Item = &'a PendingLetter>,
) {
    // Several lanes may wait for the same bodies.
    let listed: BTreeSet<Seq> = missing_bodies.iter().copied().collect();
    let seqs =
        letters.take(MAX_BATCH_MESSAGES.saturating_sub(listed.len())).map(|letter| letter.seq);
    missing_bodies.extend(seqs.filter(|seq| !listed.contains(seq)));
}

fn publish(
    cx: &mut ShardContext,
    source: SourceQueue<'_>,
    lane: &mut Lane,
    id @ (target, _): LaneId,
    letter: PendingLetter,
    routed: &RoutedLetter,
) {
    let bytes = routed.bytes();
    lane.on_sent(letter, bytes);
    let receipt = ForwardReceipt::for_queue(cx, source.spec, letter.seq, id, bytes);
    let enqueue = Enqueue {
        queue: target,
        content: routed.content.clone(),
        persistent: routed.options.persistent,
        priority: routed.options.priority,
        ttl: routed.options.ttl,
        restored: None,
        admission: routed.admission,
        confirm_target: ConfirmTarget::Forwarder(Box::new(receipt)),
    };
    cx.shards.post(target, Batch::single(Command::Publish(enqueue)));
}
