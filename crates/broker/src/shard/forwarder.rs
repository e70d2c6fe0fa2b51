//! Forwards the pending dead letters of a classic queue or of a quorum queue's leader.
//!
//! ```text
//!  unrouted ─► route ─┬─► one lane per target ─► every target has answered ─► finished
//!     ▲               │     ▲ retry │
//!     │               │     └───────┘ unavailable, or refused under at-least-once
//!     └─ unroutable ◄─┘ at-least-once only; routed again when the routes change
//! ```
//!
//! The queue state machine owns the dead letters and the journal holds their bodies. The forwarder
//! holds only sequence numbers and is rebuilt after a restart or an election. Its owner calls
//! [`Forwarder::pump`], reads the bodies in [`Forwarder::wanted`], and removes
//! [`Forwarder::take_finished`] from the state machine.

mod lane;
mod route;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use budget::Reservation;
use metadata::effective::Overflow;
use model::id::{QueueId, Seq};
use model::time::{Millis, Timestamp};
use queue::effect::Reason;
use queue::queue::Queue;

use self::lane::Lane;
use self::route::{Routed, RoutingVersion};
use crate::discards::DiscardReason;
use crate::inbox::Inbox;
use crate::shard::bodies::Bodies;
use crate::shard::command::{Arrival, Batch, Command, Done};
use crate::shard::desk::Desk;
use crate::shard::memory::Purpose;
use crate::shard::profile::Profile;

/// Most messages handled by one pump, in flight to one target, or finished and not yet taken.
const BATCH: usize = 512;
/// Routing steps that count as one more message of a pump, so that it cannot stall the shard.
const ROUTING_STEPS_PER_MESSAGE: usize = 1000;
/// One lane may use this fraction of the node's dead-letter memory, or one message if that is more.
const LANE_SHARE: u64 = 16;
/// Milliseconds between checks for stalled lanes and changed routes while dead letters are pending.
const CHECK_INTERVAL: u64 = 500;
/// A target that settles nothing for this long is reported in the log.
const WARN_AFTER: Millis = Millis(3_000);
/// Least time between two warnings of one kind about one queue.
const WARN_INTERVAL: Millis = Millis(60_000);

#[derive(Debug, Clone, Copy)]
struct Letter {
    seq: Seq,
    reason: Reason,
}

/// The queue whose dead letters are forwarded.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Source<'a> {
    pub(crate) profile: &'a Profile,
    pub(crate) queue: &'a Queue,
    pub(crate) bodies: &'a Bodies,
}

/// The result of publishing one dead letter to one target.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Answer {
    seq: Seq,
    target: QueueId,
    /// `None`: the target is unavailable, and may or may not have the message.
    accepted: Option<bool>,
}

/// Travels with a dead letter and answers its source when it is dropped, so that no failure path
/// can lose the answer or leak the memory reservation.
#[derive(Debug)]
pub(crate) struct Receipt {
    inbox: Arc<Inbox>,
    source: QueueId,
    answer: Answer,
    _memory: Reservation,
}

impl Receipt {
    /// Reports the decision of the target. Without this call the target counts as unavailable.
    pub(crate) fn answer(mut self, accepted: bool) {
        self.answer.accepted = Some(accepted);
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        let command = Command::DeadLettered { queue: self.source, answer: self.answer };
        self.inbox.post(Batch::one(command));
    }
}

/// The progress of a dead letter with several targets.
#[derive(Debug, Default)]
struct Fanout {
    /// Sorted; includes those that have settled it.
    targets: Vec<QueueId>,
    unsettled: usize,
}

/// The state of one call to [`Forwarder::send`].
#[derive(Debug, Default)]
struct Pass {
    steps: usize,
    /// The last message built, which the next lane often needs too.
    routed: Option<Routed>,
}

/// Why a dead letter cannot be sent now.
enum Blocked {
    /// Its body must be read first.
    Body,
    /// The pass is over; a deadline or the memory pool resumes the queue.
    Later,
}

/// See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct Forwarder {
    unrouted: VecDeque<Letter>,
    lanes: BTreeMap<QueueId, Lane>,
    fanouts: BTreeMap<Seq, Fanout>,
    unroutable: Vec<Letter>,
    /// No newer than the routes under which any of `unroutable` was tried.
    routing: RoutingVersion,
    reroute_at: Timestamp,
    wanted: Vec<Seq>,
    finished: Vec<Seq>,
    deadline: Option<Timestamp>,
    warn_pending_at: Timestamp,
    warn_dropped_at: Timestamp,
}

impl Forwarder {
    pub(crate) fn push(&mut self, seq: Seq, reason: Reason) {
        self.unrouted.push_back(Letter { seq, reason });
    }

    /// Whether no dead letter is waiting or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.unrouted.is_empty() && self.lanes.is_empty() && self.unroutable.is_empty()
    }

    /// Whether every dead letter has been routed.
    pub(crate) fn is_caught_up(&self) -> bool {
        self.unrouted.is_empty()
    }

    /// When to call [`Forwarder::pump`] again at the latest.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        self.deadline
    }

    /// The bodies that the last pump lacked, most urgent first.
    pub(crate) fn wanted(&self) -> impl Iterator<Item = Seq> + '_ {
        self.wanted.iter().copied()
    }

    /// Takes the dead letters that the queue can release.
    pub(crate) fn take_finished(&mut self) -> Vec<Seq> {
        std::mem::take(&mut self.finished)
    }

    /// Sends a bounded number of dead letters. Returns whether bodies must be read.
    pub(crate) fn pump(&mut self, desk: &mut Desk, source: Source<'_>) -> bool {
        self.deadline = None;
        self.wanted = Vec::new();
        if self.is_idle() {
            return false;
        }
        self.retry_unroutable(desk, source);
        // A leader that cannot commit must not run ahead: its successor would repeat everything.
        if self.finished.len() < BATCH {
            self.send(desk, source);
        }
        // A late answer or an earlier leader may have released a message that is still listed here.
        let released =
            self.wanted.extract_if(.., |seq| source.queue.death(*seq).is_none()).collect();
        self.remove(&released);
        self.lanes.retain(|_, lane| !lane.is_empty());
        if self.unrouted.is_empty() {
            self.unrouted.shrink_to(4);
        }
        if !self.is_idle() {
            let check = Timestamp((desk.now.0 + 1).next_multiple_of(CHECK_INTERVAL));
            let retries = self.lanes.values().map(|lane| lane.retry_at).filter(|at| *at > desk.now);
            self.deadline = retries.chain(self.deadline).chain([check]).min();
            self.warn_if_stuck(desk, source);
        }
        !self.wanted.is_empty()
    }

    /// Records the answer of a target. Follow with [`Forwarder::pump`].
    pub(crate) fn on_answer(&mut self, desk: &Desk, source: Source<'_>, answer: Answer) {
        let Answer { seq, target, accepted } = answer;
        let Some(lane) = self.lanes.get_mut(&target) else { return };
        let at_least_once = source.queue.settings().at_least_once;
        // A target that dead-letters what it refuses has taken over the message. Every retry would
        // add another copy behind it.
        let refusal =
            (accepted == Some(false)).then(|| route::settings_of(desk, target)).filter(|target| {
                target.overflow != Overflow::RejectPublishDlx
                    || target.dead_letter_exchange.is_none()
            });
        let retry = accepted.is_none() || (refusal.is_some() && at_least_once);
        if !lane.on_answer(desk.now, seq, retry) {
            return;
        }
        if retry {
            // A message that can never fit must not block the smaller ones behind it.
            if let Some(limit) = refusal.and_then(|target| target.max_bytes)
                && let Some(head) =
                    lane.backlog.front().and_then(|first| source.queue.head(first.seq))
                && u64::from(head.bytes) > limit
            {
                lane.backlog.rotate_left(1);
            }
            return;
        }
        if refusal.is_some() {
            self.count_drop(desk, source, DiscardReason::DeadLetterRefused);
        }
        if let Some(fanout) = self.fanouts.get_mut(&seq)
            && fanout.unsettled > 1
        {
            fanout.unsettled -= 1;
            return;
        }
        self.finish(seq);
        if at_least_once {
            desk.discards.add_confirmed();
        }
    }

    /// Drops those of `seqs` that wait here, because their bodies cannot be read. Returns how many.
    pub(crate) fn drop_unreadable(&mut self, seqs: &BTreeSet<Seq>) -> usize {
        let removed = self.remove(seqs);
        self.finished.extend(&removed);
        removed.len()
    }

    /// Forgets everything after a purge or deletion, and counts and returns the number of dead
    /// letters lost. What can be sent at once is sent first, so that a rejection followed by a
    /// purge has the same outcome whether or not the two are applied in one batch.
    pub(crate) fn abandon(
        &mut self,
        desk: &mut Desk,
        source: Source<'_>,
        reason: DiscardReason,
    ) -> u64 {
        self.send(desk, source);
        let routed = self.lanes.values().flat_map(|lane| lane.undelivered(desk.now));
        let routed: BTreeSet<Seq> = routed.map(|letter| letter.seq).collect();
        let count = (self.unrouted.len() + self.unroutable.len() + routed.len()) as u64;
        desk.discards.add(reason, count);
        let Self { warn_pending_at, warn_dropped_at, .. } = *self;
        *self = Self { warn_pending_at, warn_dropped_at, ..Self::default() };
        count
    }

    /// Works through the backlogs of the lanes, then through the unrouted dead letters.
    fn send(&mut self, desk: &mut Desk, source: Source<'_>) {
        let now = desk.now;
        let mut pass = Pass::default();
        let due = self.lanes.iter().filter(|(_, lane)| lane.next(now).is_some());
        for target in due.map(|(target, _)| *target).collect::<Vec<_>>() {
            while let Some(letter) = self.lanes[&target].next(now) {
                let routed = match self.route(desk, source, letter, &mut pass) {
                    Ok(routed) => routed,
                    Err(Blocked::Later) => return,
                    Err(Blocked::Body) => {
                        want(&mut self.wanted, self.lanes[&target].upcoming());
                        break;
                    }
                };
                let lane = self.lanes.get_mut(&target).expect("lanes outlive a pass");
                lane.backlog.pop_front();
                match routed {
                    Some(routed) if routed.targets.contains(&target) => {
                        publish(desk, source, lane, target, letter, routed);
                    }
                    // The target was deleted or unbound while the message waited for it.
                    _ => self.assign(desk, source, letter, routed, Some(target)),
                }
            }
        }
        while let Some(&letter) = self.unrouted.front()
            && !self.lanes.values().any(|lane| lane.is_congested(now))
        {
            match self.route(desk, source, letter, &mut pass) {
                // Blocking publishers does not stop this kind of growth.
                Ok(Some(routed)) if routed.amplifies && desk.fabric.has_alarm() => {
                    return self.warn_pending(
                        desk,
                        source,
                        "a resource alarm pauses their fan-out",
                    );
                }
                Ok(routed) => {
                    self.unrouted.pop_front();
                    self.assign(desk, source, letter, routed, None);
                }
                Err(Blocked::Later) => return,
                Err(Blocked::Body) => return want(&mut self.wanted, self.unrouted.iter()),
            }
        }
    }

    /// Builds and routes a dead letter. `None`: the queue no longer has a dead letter exchange.
    fn route<'p>(
        &mut self,
        desk: &mut Desk,
        source: Source<'_>,
        letter: Letter,
        pass: &'p mut Pass,
    ) -> Result<Option<&'p Routed>, Blocked> {
        if pass.steps >= BATCH {
            self.deadline = Some(desk.now + Millis(1));
            return Err(Blocked::Later);
        }
        let Some(to) = &source.profile.dead_letter else {
            pass.steps += 1;
            return Ok(None);
        };
        // Only waits for room: each copy is charged when it is published.
        drop(desk.reserve(Purpose::DeadLetters, source.profile.id, 0).ok_or(Blocked::Later)?);
        if pass.routed.as_ref().is_none_or(|routed| routed.seq != letter.seq) {
            let body = source.bodies.get(letter.seq).ok_or(Blocked::Body)?;
            let routed = Routed::new(desk, source.profile, to, letter, &body.message);
            pass.steps += routed.routing_steps / ROUTING_STEPS_PER_MESSAGE;
            pass.routed = Some(routed);
        }
        pass.steps += 1;
        Ok(pass.routed.as_ref())
    }

    /// Adds a dead letter to the lanes of those targets that have not been given it yet. `obsolete`
    /// is a former target that it is no longer routed to.
    fn assign(
        &mut self,
        desk: &mut Desk,
        source: Source<'_>,
        letter: Letter,
        routed: Option<&Routed>,
        obsolete: Option<QueueId>,
    ) {
        let mut fanout = self.fanouts.remove(&letter.seq).unwrap_or_default();
        if let Some(index) = fanout.targets.iter().position(|target| Some(*target) == obsolete) {
            fanout.targets.remove(index);
            fanout.unsettled -= 1;
        }
        if let Some(routed) = routed {
            let window = desk.memory.budget.dead_letters.capacity().div_ceil(LANE_SHARE);
            for &target in &routed.targets {
                let Err(index) = fanout.targets.binary_search(&target) else { continue };
                fanout.targets.insert(index, target);
                fanout.unsettled += 1;
                let lane = self.lanes.entry(target).or_insert_with(|| Lane::new(desk.now, window));
                if lane.backlog.is_empty()
                    && lane.can_send(desk.now)
                    && desk.reserve(Purpose::DeadLetters, source.profile.id, 0).is_some()
                {
                    publish(desk, source, lane, target, letter, routed);
                } else {
                    lane.backlog.push_back(letter);
                }
            }
        }
        if fanout.unsettled > 0 {
            if fanout.targets.len() > 1 {
                self.fanouts.insert(letter.seq, fanout);
            }
        } else if !fanout.targets.is_empty() {
            self.finish(letter.seq);
        } else if routed.is_some() && source.queue.settings().at_least_once {
            self.unroutable.push(letter);
        } else {
            let reason =
                routed.map_or(DiscardReason::DeadLetterUnroutable, |routed| routed.no_target);
            self.count_drop(desk, source, reason);
            self.finish(letter.seq);
        }
    }

    fn finish(&mut self, seq: Seq) {
        self.fanouts.remove(&seq);
        self.finished.push(seq);
    }

    /// Removes messages that wait to be sent, and returns those that were found.
    fn remove(&mut self, seqs: &BTreeSet<Seq>) -> BTreeSet<Seq> {
        let mut removed = BTreeSet::new();
        if seqs.is_empty() {
            return removed;
        }
        let backlogs = self.lanes.values_mut().map(|lane| &mut lane.backlog);
        for letters in backlogs.chain([&mut self.unrouted]) {
            removed
                .extend(letters.iter().map(|letter| letter.seq).filter(|seq| seqs.contains(seq)));
            letters.retain(|letter| !seqs.contains(&letter.seq));
        }
        self.fanouts.retain(|seq, _| !removed.contains(seq));
        self.wanted.retain(|seq| !removed.contains(seq));
        removed
    }

    /// Routes the unroutable dead letters again if the outcome may have changed.
    fn retry_unroutable(&mut self, desk: &Desk, source: Source<'_>) {
        if self.unroutable.is_empty() {
            if source.queue.settings().at_least_once {
                self.routing = RoutingVersion::current(desk, source);
            }
            return;
        }
        let current = RoutingVersion::current(desk, source);
        if desk.now < self.reroute_at || current == self.routing {
            return;
        }
        self.routing = current;
        // Every body is read again, so under constant topology churn the pause grows with the
        // backlog: one second per 5,000 messages or 20 MB, up to a minute.
        let pause = source.queue.dead() / 5 + source.queue.dead_bytes() / 20_000;
        self.reroute_at = desk.now + Millis(pause.min(60_000));
        for letter in std::mem::take(&mut self.unroutable).into_iter().rev() {
            self.unrouted.push_front(letter);
        }
    }

    fn count_drop(&mut self, desk: &Desk, source: Source<'_>, reason: DiscardReason) {
        desk.discards.add(reason, 1);
        if self.warn_dropped_at <= desk.now {
            self.warn_dropped_at = desk.now + WARN_INTERVAL;
            tracing::warn!(
                queue = %source.profile.name, vhost = %source.profile.vhost, reason = reason.label(),
                "dropping dead letters; check the dead letter exchange, its bindings and its queues"
            );
        }
    }

    fn warn_if_stuck(&mut self, desk: &Desk, source: Source<'_>) {
        if desk.now < self.warn_pending_at {
            return;
        }
        let stuck = self.lanes.iter().find(|(_, lane)| lane.progress_at + WARN_AFTER <= desk.now);
        if let Some((&target, _)) = stuck
            && let Some(target) = desk.router.state().queue_by_id(target)
        {
            let cause = format!("target queue '{}' is unavailable or full", target.name);
            self.warn_pending(desk, source, &cause);
        } else if !self.unroutable.is_empty() {
            self.warn_pending(desk, source, "they are unroutable or would form a cycle");
        }
    }

    fn warn_pending(&mut self, desk: &Desk, source: Source<'_>, cause: &str) {
        if self.warn_pending_at <= desk.now {
            self.warn_pending_at = desk.now + WARN_INTERVAL;
            tracing::warn!(
                queue = %source.profile.name, vhost = %source.profile.vhost,
                pending = source.queue.dead(), cause,
                "cannot forward dead letters; they are kept until this is resolved or the queue is purged"
            );
        }
    }
}

fn want<'a>(wanted: &mut Vec<Seq>, letters: impl Iterator<Item = &'a Letter>) {
    // Several lanes may wait for the same bodies.
    let known: BTreeSet<Seq> = wanted.iter().copied().collect();
    let seqs = letters.take(BATCH.saturating_sub(known.len())).map(|letter| letter.seq);
    wanted.extend(seqs.filter(|seq| !known.contains(seq)));
}

fn publish(
    desk: &Desk,
    source: Source<'_>,
    lane: &mut Lane,
    target: QueueId,
    letter: Letter,
    routed: &Routed,
) {
    let bytes = (routed.content.message().encoded_len() + Arrival::OVERHEAD) as u64;
    lane.on_sent(letter, bytes);
    let receipt = Receipt {
        inbox: Arc::clone(&desk.inbox),
        source: source.profile.id,
        answer: Answer { seq: letter.seq, target, accepted: None },
        _memory: desk.memory.budget.dead_letters.charge(bytes),
    };
    let arrival = Arrival {
        queue: target,
        content: routed.content.clone(),
        persistent: routed.facts.persistent,
        priority: routed.facts.priority,
        ttl: None,
        done: Done::DeadLetter(Box::new(receipt)),
    };
    desk.shards.post(target, Batch::one(Command::Publish(arrival)));
}
