//! Decides when a link subscribes, and when it returns messages to its source.

use std::time::Duration;

use super::demand::Demand;
use super::{Action, Link};
use crate::budget::HeldMessage;
use crate::endpoint::SourceCommand;
use crate::stream::offset_of;

/// After this long without a confirm, the messages that wait are returned to the source. That frees
/// their memory and keeps them from reaching the source's acknowledgement timeout.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout doubles up to this while the same messages are returned again and again, because
/// RabbitMQ before 4.3 counts each time against their delivery limit.
pub(super) const MAX_STALL_TIMEOUT: Duration = Duration::from_mins(20);
/// How long a link consumes with a lowered prefetch count, or leaves its memory to others.
pub(super) const BACKOFF_PERIOD: Duration = Duration::from_mins(1);
/// How long a link may take to forward the messages whose memory others wait for.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_mins(5);
/// Unforwardable messages are requeued and tried again before RabbitMQ's consumer timeout.
pub(super) const UNFORWARDABLE_RETRY_INTERVAL: Duration = Duration::from_mins(20);
/// Unroutable messages of this total size may wait while others pass them.
const MAX_UNROUTABLE_BYTES: usize = 1 << 20;
/// A queue with more unforwardable messages than this blocks the link.
pub(super) const MAX_UNFORWARDABLE: usize = 1000;

#[derive(Debug, Default)]
pub(super) struct Consumer {
    pub(super) subscription: Subscription,
    pub(super) on_pause: OnPause,
    pub(super) flow: Flow,
    pub(super) prefetch: u16,
    /// When to subscribe anew, with the full prefetch count and without unforwardable messages.
    pub(super) resubscribe_at: Option<Duration>,
    /// The last confirm, or the arrival of a message while none was held.
    pub(super) progress_at: Duration,
    pub(super) stall_timeout: Duration,
    /// The number of forwarded messages that includes all those of the last pause.
    pub(super) recovered_at: u64,
}

impl Consumer {
    pub(super) fn new(prefetch: u16) -> Self {
        Self { prefetch, stall_timeout: STALL_TIMEOUT, ..Self::default() }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Subscription {
    #[default]
    Inactive,
    Active,
    /// The consumer is cancelled. Deliveries that still arrive are forwarded.
    Finishing,
    /// Deliveries that still arrive have been requeued. If the messages to keep have changed
    /// meanwhile, the request `is_outdated`, and is repeated once the source has answered.
    Pausing {
        is_outdated: bool,
    },
    /// Subscribes again unless the link is stalled or lacks demand.
    Paused,
}

/// The effect of a pause on the consumer; see [`crate::endpoint::SourceEvent::KeepsConsumer`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum OnPause {
    #[default]
    Cancel,
    Keep,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Flow {
    #[default]
    Moving,
    /// The link takes no further messages until the next confirm.
    Stalled,
}

/// A period in which the link competes for memory.
#[derive(Debug, Clone, Copy)]
pub(super) struct Contention {
    pub(super) since: Duration,
    /// The period ends when the messages up to this one are confirmed.
    pub(super) last_tag: u64,
    /// Checking that takes a scan, so it is done once per poll, and only after a confirm.
    pub(super) may_have_ended: bool,
}

impl Link {
    pub(super) fn update_subscription(&mut self, now: Duration, is_contended: bool) {
        if self.stall_deadline().is_some_and(|deadline| deadline <= now) {
            self.on_stall(now, is_contended);
        }
        let begin = || {
            let last_tag = self.window.iter().map(|held| held.tag).max().unwrap_or(0);
            Contention { since: now, last_tag, may_have_ended: false }
        };
        self.contention = is_contended.then(|| self.contention.unwrap_or_else(begin));
        let is_stalled = self.consumer.flow == Flow::Stalled;
        let is_idle = is_stalled
            && !self.window.is_empty()
            && (!self.window.has_in_flight() || self.remarks.alarm.is_some());
        if self.contention.take_if(|it| is_idle || it.since + TRANSFER_TIMEOUT <= now).is_some() {
            self.release_memory(now);
        } else if self.consumer.resubscribe_at.take_if(|at| *at <= now).is_some() {
            // Subscribing again discards the message in transit, which may be the first to arrive.
            let has_forwarded = self.tally.forwarded > self.tally.forwarded_before;
            if self.may_requeue() && (self.unforwardable.are_held() || is_stalled || has_forwarded)
            {
                self.unforwardable.on_returned(self.cursor.is_stream());
                (self.consumer.prefetch, self.consumer.flow) =
                    (self.rules.max_prefetch, Flow::Moving);
                self.pause();
            }
        } else if self.consumer.subscription == Subscription::Active
            && (self.is_prefetch_blocked() && self.can_raise_prefetch()
                || self.cursor.is_overdue(now))
        {
            self.pause();
        }
        self.subscribe(now);
        let consumer = &mut self.consumer;
        if consumer.subscription == Subscription::Active && consumer.resubscribe_at.is_none() {
            let lowered = (consumer.prefetch < self.rules.max_prefetch).then_some(BACKOFF_PERIOD);
            let retry = self.unforwardable.are_held().then_some(UNFORWARDABLE_RETRY_INTERVAL);
            consumer.resubscribe_at = lowered.or(retry).map(|delay| now + delay);
        }
    }

    fn subscribe(&mut self, now: Duration) {
        if matches!(self.consumer.subscription, Subscription::Inactive | Subscription::Paused)
            && self.source.is_open()
            && self.destination.is_open()
            && self.consumer.flow == Flow::Moving
            && self.demand == Demand::Present
            && let Some(start) = self.cursor.subscribe(now)
        {
            if self.consumer.on_pause == OnPause::Keep {
                self.counts.retain(&self.held_tags());
            }
            // A broker may charge the messages of the earlier consumer to this one.
            // A stream may deliver an unforwardable message again.
            let kept = self.unforwardable.tags.len().max((self.unforwardable.count > 0).into());
            let kept = u16::try_from(kept).unwrap_or(0);
            self.unforwardable.blocked_slots = if self.has_fixed_prefetch() { kept } else { 0 };
            let prefetch = self.consumer.prefetch + kept;
            self.actions.push(Action::Source(SourceCommand::Subscribe(start, prefetch)));
            (self.consumer.subscription, self.consumer.progress_at) = (Subscription::Active, now);
        }
    }

    pub(super) fn has_fixed_prefetch(&self) -> bool {
        self.consumer.on_pause == OnPause::Keep && !self.cursor.is_stream()
    }

    /// Whether unforwardable messages take up the whole prefetch count.
    pub(super) fn is_prefetch_blocked(&self) -> bool {
        self.unforwardable.blocked_slots >= self.consumer.prefetch
    }

    pub(super) fn can_raise_prefetch(&self) -> bool {
        !self.has_fixed_prefetch() && self.unforwardable.tags.len() < MAX_UNFORWARDABLE
    }

    /// Some brokers count a requeue as a failed delivery.
    fn may_requeue(&self) -> bool {
        self.halt_threshold().is_none_or(|threshold| self.counts.highest() < threshold)
    }

    fn release_memory(&mut self, now: Duration) {
        // Even a destination that has confirmed everything may not have read it.
        if self.destination.is_open() {
            self.close_destination(Some(now));
        }
        match self.consumer.subscription {
            Subscription::Inactive => {}
            _ if self.may_requeue() => self.stall(0, Some(now + BACKOFF_PERIOD)),
            _ => {
                self.actions.push(Action::CloseSource);
                self.on_source_failed(now, "closed, because other links wait for its memory");
            }
        }
    }

    pub(super) fn stall_deadline(&self) -> Option<Duration> {
        let Consumer { subscription, flow, progress_at, stall_timeout, .. } = self.consumer;
        // A consumer that was cancelled for lack of demand has kept its messages.
        let is_watched = subscription == Subscription::Active
            || (self.demand == Demand::Absent && flow == Flow::Moving);
        (is_watched && !self.window.is_empty()).then(|| progress_at + stall_timeout)
    }

    fn on_stall(&mut self, now: Duration, is_contended: bool) {
        let bytes: usize = self.window.iter().map(|held| held.message.encoded_len()).sum();
        let slots = self.window.len() + usize::from(self.unforwardable.blocked_slots);
        let has_room = slots < self.consumer.prefetch.into() && bytes <= MAX_UNROUTABLE_BYTES;
        if self.may_overtake_refused() && has_room && !is_contended {
            self.consumer.progress_at = now;
            return;
        }
        if !self.may_requeue() {
            (self.consumer.progress_at, self.consumer.flow) = (now, Flow::Stalled);
            return;
        }
        self.consumer.recovered_at = self.tally.forwarded + self.window.len() as u64;
        self.consumer.stall_timeout = MAX_STALL_TIMEOUT.min(self.consumer.stall_timeout * 2);
        // One message is kept, to find out when the destination accepts it.
        let probes = usize::from(!self.window.has_in_flight());
        let is_overtaken =
            |held: &HeldMessage| self.cursor.confirmed_after(offset_of(&held.message)) > 0;
        let overtaken = self.window.backlog_mut().partition_point(is_overtaken);
        self.stall(probes.max(overtaken), None);
    }

    /// Returns the backlog to the source, except for its first `kept` messages. Subscribes again
    /// after the next confirm, or at `resubscribe_at`.
    fn stall(&mut self, kept: usize, resubscribe_at: Option<Duration>) {
        let backlog = self.window.backlog_mut();
        let first_dropped = backlog.get(kept).and_then(|held| offset_of(&held.message));
        self.tally.forwarded_again += self.cursor.confirmed_after(first_dropped);
        backlog.iter().skip(kept).rev().for_each(|held| self.cursor.rewind_to(&held.message));
        backlog.truncate(kept);
        self.pause();
        (self.consumer.flow, self.consumer.resubscribe_at) = (Flow::Stalled, resubscribe_at);
    }

    fn held_tags(&self) -> Vec<u64> {
        self.window.iter().map(|held| &held.tag).chain(&self.unforwardable.tags).copied().collect()
    }

    pub(super) fn pause(&mut self) {
        // The source would requeue the messages whose acknowledgements are withheld.
        if let Demand::Fading { .. } = self.demand {
            self.set_demand(Demand::Absent);
        }
        let is_outdated = matches!(
            self.consumer.subscription,
            Subscription::Pausing { .. } | Subscription::Finishing
        );
        if !is_outdated {
            self.actions.push(Action::Source(SourceCommand::Pause { keep: self.held_tags() }));
        }
        self.consumer.subscription = Subscription::Pausing { is_outdated };
    }

    pub(super) fn on_paused(&mut self) {
        if self.consumer.on_pause == OnPause::Cancel {
            self.counts.retain(&self.held_tags());
        }
        let before = std::mem::replace(&mut self.consumer.subscription, Subscription::Paused);
        if matches!(before, Subscription::Pausing { is_outdated: true }) {
            self.pause();
        }
    }
}
