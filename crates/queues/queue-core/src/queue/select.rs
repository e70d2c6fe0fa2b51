//! Decides which ready message may be delivered.
//!
//! Consumers, `basic.get` and statistics all ask `Queue::select`. It checks the pause, then the
//! limits of the queue, and then lets the groups choose.

use model::groups::MemberPage;
use model::id::Seq;
use model::scheduling::{GroupId, GroupSelection, GroupState, GroupTotals, Grouping, WaitReason};
use model::time::{Millis, Timestamp};
use serde::{Deserialize, Serialize};

use super::Queue;
use crate::effect::{DeadLetterReason, Effect};
pub use crate::groups::protection::MAX_DELAYED_PER_GROUP;
use crate::groups::{Groups, Next, Removal};
use crate::message::{Message, NEVER};
use crate::rate::RateLimiter;
use crate::settings::Settings;

/// While this many messages wait for a retry with a multiplier, only retries are delivered. Otherwise the outage of
/// another service would move a whole backlog into this state, at 140 bytes per message.
pub const MAX_DELAYED: u64 = 100_000;
/// Each tick of a quorum queue is a log entry, so a rate requests at most one in this time.
const MIN_TICK_INTERVAL: Millis = Millis(10);

/// The state of the limits of a whole queue. Stays at its default in a queue that never has any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Limits {
    /// The time for which [`Queue::select`] answers.
    now: Timestamp,
    pub(super) rate: RateLimiter,
}

/// How long each of [`WaitReason::LIMITS`] has held back ready messages.
#[derive(Debug, Clone, Copy, Default)]
pub struct LimitedTime {
    totals: [Millis; WaitReason::LIMITS.len()],
    current: Option<(WaitReason, Timestamp)>,
}

impl LimitedTime {
    /// The totals in the order of [`WaitReason::LIMITS`], including a wait that still lasts.
    pub fn totals(mut self, now: Timestamp) -> [Millis; WaitReason::LIMITS.len()] {
        self.record(now, None);
        self.totals
    }

    fn record(&mut self, now: Timestamp, reason: Option<WaitReason>) {
        if let Some((previous, since)) = self.current
            && let Some(total) = self.totals.get_mut(previous as usize)
        {
            *total = *total + Millis(now.0.saturating_sub(since.0));
        }
        self.current = reason.map(|reason| (reason, now));
    }
}

/// Why no message may be delivered.
#[derive(Debug, Clone, Copy)]
struct Wait {
    reason: WaitReason,
    /// When time alone may end the wait.
    until: Option<Timestamp>,
}

impl Queue {
    /// Whether a consumer waits for a message that the queue lacks, so that federation should fetch one.
    /// A link's own consumer has a negative priority, and passes on no demand.
    pub fn wants_messages(&self) -> bool {
        // A group that must wait would otherwise keep all other groups upstream.
        const MAX_WAITING_IN_GROUPS: u64 = 1000;
        let tolerated = if self.ready.groups().is_some() { MAX_WAITING_IN_GROUPS } else { 0 };
        self.ready_count() <= tolerated
            && !self.settings.scheduling.is_paused
            && self.consumers.has_idle()
    }

    /// Whether anything but the consumers can keep a ready message from being delivered.
    #[inline]
    pub fn is_limited(&self) -> bool {
        let scheduling = &self.settings.scheduling;
        scheduling.is_paused
            || scheduling.rate.is_some()
            || scheduling.max_unacked.is_some()
            || self.ready.groups().is_some()
            || self.delivers_only_retries()
    }

    /// Whether an acknowledgement can allow a delivery to another consumer.
    pub fn counts_unacknowledged(&self) -> bool {
        let scheduling = &self.settings.scheduling;
        let has_concurrency = |groups: &Grouping| groups.rules.concurrency.is_some();
        scheduling.max_unacked.is_some()
            || scheduling.groups.as_deref().is_some_and(has_concurrency)
    }

    #[inline]
    fn delivers_only_retries(&self) -> bool {
        let parked = || self.ready.groups().map_or(0, |groups| groups.parked().len() as u64);
        self.delayed.len() >= MAX_DELAYED
            && self.delayed.len() >= MAX_DELAYED + parked()
            && self.settings.has_retry_multiplier()
    }

    /// The message that may be delivered next, or `Ok(None)` if none is ready.
    fn select(&self) -> Result<Option<Next>, Wait> {
        let scheduling = &self.settings.scheduling;
        let wait = |reason, until| Err(Wait { reason, until });
        if self.ready.is_empty() {
            return Ok(None);
        }
        if scheduling.is_paused {
            return wait(WaitReason::Paused, None);
        }
        let unacked = self.unsettled_count - self.acquired.len() as u64;
        if scheduling.max_unacked.is_some_and(|max| unacked >= max.into()) {
            return wait(WaitReason::MaxUnacked, None);
        }
        let Some(next) = self.ready.select(self.unsettled_count) else {
            let reason = self.backlog_end().map_or(WaitReason::Groups, |_| WaitReason::Backlog);
            return wait(reason, self.ready.groups().and_then(Groups::next_timer));
        };
        // `delivered` does not identify a retry: a crash sets it for a classic queue's whole backlog.
        let is_first_attempt = |message: Message| message.acquired_count == 0;
        if self.delivers_only_retries() && self.ready.get(next).is_some_and(is_first_attempt) {
            return wait(WaitReason::Retries, None);
        }
        match scheduling.rate.map(|rate| self.limits.rate.allowed_at(rate)) {
            Some(time) if time > self.limits.now => wait(WaitReason::Rate, Some(time)),
            _ => Ok(Some(next)),
        }
    }

    /// Whether a consumer with capacity would receive a message.
    #[inline]
    pub(super) fn has_deliverable(&self) -> bool {
        !self.ready.is_empty()
            && (!self.is_limited() || self.select().is_ok())
            && !self.ready.is_head_paged()
    }

    /// Selects the next message that has not expired. Those that have cost no share of a rate.
    pub(super) fn offer(
        &mut self,
        now: Timestamp,
        effects: &mut Vec<Effect>,
    ) -> Option<(Next, Message)> {
        loop {
            self.expire(now, effects);
            let next = self.select().ok()??;
            let message = self.ready.get(next)?;
            if message.expires_at > now {
                return Some((next, message));
            }
            self.ready.remove(message.seq, Removal::Discard);
            self.discard(message, DeadLetterReason::Expired, effects);
        }
    }

    /// Removes the next message for its delivery.
    #[inline]
    pub(super) fn take_next(
        &mut self,
        now: Timestamp,
        effects: &mut Vec<Effect>,
    ) -> Option<Message> {
        if !self.is_limited() {
            self.expire(now, effects);
            return self.ready.pop();
        }
        // Without TTLs, the message need not be looked up before it is removed.
        let next = if self.ready.has_deadlines() {
            self.offer(now, effects)?.0
        } else {
            self.select().ok()??
        };
        self.take(now, next)
    }

    /// Removes the message that has just been enqueued, if it is the next one. Its TTL is not
    /// checked, because a TTL of 0 allows an immediate delivery.
    pub(super) fn take_new(&mut self, now: Timestamp, seq: Seq) -> Option<Message> {
        let is_new = |next: &Next| match next {
            Next::Keyed(other) => *other == seq,
            Next::Keyless => self.ready.get(*next).is_some_and(|message| message.seq == seq),
        };
        let next = self.select().ok()?.filter(is_new)?;
        self.take(now, next)
    }

    fn take(&mut self, now: Timestamp, next: Next) -> Option<Message> {
        let message = self.ready.take(next)?;
        self.limits.rate.charge(now, self.settings.scheduling.rate);
        Some(message)
    }

    /// Moves the limits to the time `now`.
    pub(super) fn advance_limits(&mut self, now: Timestamp) {
        self.limits.now = now;
        if self.has_finished_backlog() {
            self.set_backlog_end(None);
        }
        self.ready.advance(now, self.settings.scheduling.groups.is_some());
    }

    /// Makes new messages wait for the present ones, if the settings have just begun to order them by a
    /// key. The queue cannot read the key of a stored message.
    pub(super) fn separate_backlog(&mut self, previous: &Settings) {
        let groups = self.settings.scheduling.groups.as_ref();
        let previous = previous.scheduling.groups.as_ref().map(|it| &it.by);
        match groups
            .filter(|it| it.rules.concurrency == Some(1) && self.settings.safeguards.is_some())
        {
            Some(groups) if previous == Some(&groups.by) => {}
            ordered => self.set_backlog_end(ordered.and(self.last_seq)),
        }
    }

    fn backlog_end(&self) -> Option<Seq> {
        self.ready.groups()?.precedence.backlog_end
    }

    fn set_backlog_end(&mut self, end: Option<Seq>) {
        if let Some(groups) = self.ready.groups_mut() {
            groups.precedence.backlog_end = end;
        }
    }

    fn has_finished_backlog(&self) -> bool {
        let is_later = |oldest: Option<Seq>, end| oldest.is_none_or(|oldest| oldest > end);
        // The first test avoids a visit to each consumer.
        self.backlog_end()
            .is_some_and(|end| is_later(self.ready.oldest(), end) && is_later(self.oldest(), end))
    }

    /// When the limits need a tick, or [`NEVER`]. A queue that could deliver nothing needs none.
    pub(super) fn limits_deadline(&self) -> Timestamp {
        if self.ready.groups().is_some_and(Groups::can_admit) || self.has_finished_backlog() {
            return self.limits.now;
        }
        match self.select() {
            Err(Wait { until: Some(time), .. }) if self.consumers.is_any_waiting() => {
                time.max(self.limits.now + MIN_TICK_INTERVAL)
            }
            _ => NEVER,
        }
    }

    /// Why the ready messages are not being delivered. `None` if there are none.
    pub fn waiting_for(&self) -> Option<WaitReason> {
        match self.select() {
            // Without a consumer, no tick notices when the time has come.
            Err(Wait { reason, until }) if until.is_none() || self.consumers.is_any_waiting() => {
                Some(reason)
            }
            Ok(None) => None,
            _ => Some(WaitReason::Consumers),
        }
    }

    #[inline]
    pub(super) fn record_wait(&mut self, now: Timestamp) {
        if self.limited_time.is_some() || self.is_limited() {
            let reason = self.waiting_for();
            self.limited_time.get_or_insert_default().record(now, reason);
        }
    }

    /// Counts from the creation of this value, not of the queue.
    pub fn limited_time(&self) -> LimitedTime {
        self.limited_time.as_deref().copied().unwrap_or_default()
    }

    pub(super) fn record_publish(&mut self, lacks_key: bool) {
        self.recent_without_key = (self.recent_without_key << 1) | u64::from(lacks_key);
    }

    /// How many of the last 64 publishes had no key although the queue had groups. Unlike the ready
    /// messages without a key, this ignores a backlog that predates the groups.
    pub fn recent_without_key(&self) -> u64 {
        self.recent_without_key.count_ones().into()
    }

    /// Whether the queue has message groups, or messages that have kept their keys.
    pub fn has_groups(&self) -> bool {
        self.ready.groups().is_some()
    }

    /// `None` unless the queue [has groups](Self::has_groups). Visits every group.
    pub fn group_totals(&self) -> Option<GroupTotals> {
        Some(self.ready.groups()?.totals(self.ready.len()))
    }

    /// Describes at most `limit` groups. Visits every group.
    pub fn list_groups(&self, selection: GroupSelection, limit: usize) -> Vec<GroupState> {
        self.ready.groups().map_or_default(|it| it.list(selection, limit, &self.delayed))
    }

    /// The first ready and delayed messages of a group from `first` on. `None` unless the queue
    /// [has groups](Self::has_groups).
    pub fn group_members(&self, id: GroupId, first: Seq) -> Option<MemberPage> {
        let (seqs, next) = self.ready.groups()?.members(id, first);
        Some(MemberPage { seqs, next, last_seq: self.last_seq.unwrap_or(Seq(0)) })
    }

    /// `None` if the message has no key, or is a dead letter.
    pub fn group_of(&self, seq: Seq) -> Option<GroupId> {
        self.ready.groups()?.group_of(seq)
    }
}
