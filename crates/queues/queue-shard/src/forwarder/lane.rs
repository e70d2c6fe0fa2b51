//! The dead letters of one source queue for one target queue: order, window and backoff.

use std::collections::{BTreeMap, VecDeque};

use model::flow::FlowReason;
use model::id::{QueueId, Seq};
use model::scheduling::GroupBy;
use model::time::{Millis, Timestamp};

use super::pacer::Pacer;
use super::{MAX_BATCH_MESSAGES, PendingLetter};
use crate::context::ShardContext;

/// The retry delay doubles after each failure, from the minimum to the maximum.
const MIN_BACKOFF_MS: u64 = 50;
const MAX_BACKOFF_MS: u64 = 2_000;
/// A target that completes no dead letter for this long no longer holds up the other targets.
const STALL_TIMEOUT: Millis = Millis(1_000);

#[derive(Debug)]
struct InFlight {
    /// Position in the order of sending.
    position: u64,
    letter: PendingLetter,
    bytes: u64,
}

/// The send queue for one target. Dropped when empty.
#[derive(Debug)]
pub(super) struct Lane {
    /// Not sent yet, or to be sent again.
    pub(super) backlog: VecDeque<PendingLetter>,
    in_flight: BTreeMap<Seq, InFlight>,
    bytes: u64,
    sent: u64,
    /// Failed attempts by send position. They rejoin the backlog once nothing is in flight, which
    /// preserves their order.
    failed: BTreeMap<u64, PendingLetter>,
    /// Maximum messages in flight: reset to 1 after a failure, and incremented on each success.
    window: usize,
    window_bytes: u64,
    backoff: u64,
    pub(super) retry_at: Timestamp,
    /// When the lane was created or last completed a dead letter.
    pub(super) progress_at: Timestamp,
    /// Whether the lane has failed or stalled and has not cleared its backlog since.
    catching_up: bool,
    /// Whether the target has refused the last dead letter, which waits for a retry.
    pub(super) is_refused: bool,
    /// The group key of a target that limits the length of its groups, once it has refused a letter.
    pub(super) limited_by: Option<GroupBy>,
    pacer: Pacer,
}

impl Lane {
    pub(super) fn new(now: Timestamp, window_bytes: u64) -> Self {
        Self {
            backlog: VecDeque::new(),
            in_flight: BTreeMap::new(),
            bytes: 0,
            sent: 0,
            failed: BTreeMap::new(),
            window: MAX_BATCH_MESSAGES,
            window_bytes,
            backoff: 0,
            retry_at: Timestamp(0),
            progress_at: now,
            catching_up: false,
            is_refused: false,
            limited_by: None,
            pacer: Pacer::default(),
        }
    }

    /// Returns an empty lane that takes over the refusal of this one, which then continues at full
    /// speed. Nothing may be in flight.
    pub(super) fn split_off(&mut self) -> Self {
        let fresh = Self::new(self.retry_at, self.window_bytes);
        let backlog = std::mem::take(&mut self.backlog);
        let mut refused = std::mem::replace(self, Self { backlog, ..fresh });
        refused.retry_at = refused.retry_at + Millis(refused.backoff);
        refused
    }

    pub(super) fn is_empty(&self) -> bool {
        self.backlog.is_empty() && self.in_flight.is_empty() && self.failed.is_empty()
    }

    pub(super) fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// The letters that the target has not accepted yet.
    pub(super) fn seqs(&self) -> impl Iterator<Item = Seq> {
        let waiting = self.backlog.iter().chain(self.failed.values());
        waiting.map(|letter| letter.seq).chain(self.in_flight.keys().copied())
    }

    pub(super) fn can_send(&self, now: Timestamp) -> bool {
        self.failed.is_empty()
            && self.retry_at <= now
            && self.in_flight.len() < self.window
            && self.bytes < self.window_bytes
    }

    /// The first dead letter of the backlog, if it may be sent now.
    pub(super) fn peek_sendable(&self, now: Timestamp) -> Option<PendingLetter> {
        self.backlog.front().copied().filter(|_| self.can_send(now))
    }

    /// Returns whether a copy of `bytes` may be sent to a held target. If not, the lane pauses.
    pub(super) fn try_acquire(
        &mut self,
        cx: &ShardContext,
        source: QueueId,
        target: QueueId,
        bytes: u64,
    ) -> bool {
        let is_marked = |queue| cx.cluster.hold_of(queue).is_some_and(FlowReason::is_shortage);
        self.pacer.ignores_dead_letters = is_marked(source) && is_marked(target);
        let result = self.pacer.try_acquire(cx, &[target], bytes, !self.in_flight.is_empty());
        result.map_err(|at| self.retry_at = at).is_ok()
    }

    /// The dead letters whose bodies are worth reading: only one while the target keeps failing.
    pub(super) fn letters_to_prefetch(&self) -> impl Iterator<Item = &PendingLetter> {
        self.backlog.iter().take(self.window)
    }

    /// Whether the target has failed or stalled, and has not caught up since.
    pub(super) fn is_lagging(&self, now: Timestamp) -> bool {
        self.catching_up || self.progress_at + STALL_TIMEOUT <= now
    }

    /// Whether routing should wait for this lane. Running ahead of a healthy target would only
    /// read every body twice.
    pub(super) fn is_congested(&self, now: Timestamp) -> bool {
        let has_capacity = self.backlog.is_empty() && self.can_send(now);
        !has_capacity && !self.is_lagging(now)
    }

    /// The lane's dead letters, except those in flight to a healthy target.
    pub(super) fn undelivered(&self, now: Timestamp) -> impl Iterator<Item = &PendingLetter> {
        let in_doubt = self.in_flight.values().filter(move |_| self.is_lagging(now));
        self.backlog.iter().chain(self.failed.values()).chain(in_doubt.map(|sent| &sent.letter))
    }

    pub(super) fn on_sent(&mut self, letter: PendingLetter, bytes: u64) {
        self.sent += 1;
        self.bytes += bytes;
        self.in_flight.insert(letter.seq, InFlight { position: self.sent, letter, bytes });
    }

    pub(super) fn in_flight(&self, seq: Seq) -> Option<PendingLetter> {
        self.in_flight.get(&seq).map(|sent| sent.letter)
    }

    /// Ends an attempt.
    pub(super) fn on_result(&mut self, now: Timestamp, seq: Seq, retry: bool) {
        let Some(sent) = self.in_flight.remove(&seq) else { return };
        self.bytes -= sent.bytes;
        if retry {
            self.failed.insert(sent.position, sent.letter);
            self.catching_up = true;
        } else {
            self.catching_up = self.is_lagging(now) && self.backlog.len() + self.failed.len() > 0;
            self.progress_at = now;
            self.backoff = 0;
            self.window = MAX_BATCH_MESSAGES.min(self.window + 1);
        }
        if self.in_flight.is_empty() && !self.failed.is_empty() {
            while let Some((_, letter)) = self.failed.pop_last() {
                self.backlog.push_front(letter);
            }
            self.window = 1;
            self.backoff = (self.backoff * 2).clamp(MIN_BACKOFF_MS, MAX_BACKOFF_MS);
            // The first refusal may be that of a group, for which the other letters must not wait.
            let may_divert = self.limited_by.is_some() && self.backoff == MIN_BACKOFF_MS;
            self.retry_at = now + Millis(if may_divert { 0 } else { self.backoff });
        }
    }
}
