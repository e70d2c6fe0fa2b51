//! The state machine of one shovel.
//!
//! ```text
//!  open both ends ─► Subscribe ─► Delivery ─► Publish ─► Confirmed ─► Ack
//!                        ▲                       ▲ back off │
//!                        │                       └──────────┤ Refused, or the destination failed
//!                        └─ next confirm ◄─ Pause ◄─────────┘ for `STALL_TIMEOUT`
//! ```
//!
//! A source is never reconnected because of its destination: every lost connection counts as a
//! failed delivery, and a quorum queue drops a message after too many of those. For the same
//! reason, an unforwardable message stays unacknowledged while the others continue. Not even a
//! stream gets an acknowledgement for it, because AMQP cannot prove that a queue is one.

use std::time::Duration;

use admin_api::shovels::{
    DeleteAfter, ShovelProgress, ShovelSpec, ShovelState, StreamPosition, Target,
    UnforwardableMessage,
};
use message::properties::MessageExt as _;
use model::message::Message;

use super::budget::HeldMessage;
use super::endpoint::{DestinationEvent, Publish, PublishRefusal, SourceCommand, SourceEvent};
use super::redelivery::{DeliveryCounts, LostAcks};
use super::stream::{StreamCursor, Verdict, offset_of};
use crate::window::{RetryDelay, SendWindow};

/// After this long without a confirm, the messages that wait are returned to the source. That frees
/// their memory and keeps them from reaching the source's acknowledgement timeout.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout doubles up to this while the same messages are returned again and again, because
/// RabbitMQ before 4.3 counts each time against their delivery limit.
const MAX_STALL_TIMEOUT: Duration = Duration::from_mins(20);
/// How long a shovel consumes with a lowered prefetch count, or leaves its memory to others.
const BACKOFF_PERIOD: Duration = Duration::from_mins(1);
/// How long a shovel may take to forward the messages whose memory others wait for.
const TRANSFER_TIMEOUT: Duration = Duration::from_mins(5);
/// A shovel that has competed for memory this long without a confirm says so in its status.
const STARVATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Unforwardable messages are requeued and tried again before RabbitMQ's consumer timeout.
const UNFORWARDABLE_RETRY_INTERVAL: Duration = Duration::from_mins(20);
/// Unroutable messages of this total size may wait while others pass them.
const MAX_UNROUTABLE_BYTES: usize = 1 << 20;
/// A queue with more unforwardable messages than this blocks the shovel.
const MAX_UNFORWARDABLE: usize = 1000;
const MAX_LISTED: usize = 100;

/// An instruction to the driver.
#[derive(Debug)]
pub(super) enum Action {
    /// Starts the source, in place of any earlier one.
    OpenSource,
    /// Drops the connection of the source, and its remaining events.
    CloseSource,
    /// Starts the destination, in place of any earlier one.
    OpenDestination,
    /// Closes the destination. Its remaining events must be dropped.
    CloseDestination,
    Source(SourceCommand),
    /// Logs a warning.
    Warn(String),
    Publish(Publish),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Connection {
    /// To be opened at this time; never if `None`.
    Closed(Option<Duration>),
    Opening,
    Open,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Subscription {
    #[default]
    Inactive,
    Active,
    /// Deliveries that still arrive have been requeued. If the messages to keep have changed
    /// meanwhile, the request `is_outdated`, and is repeated once the source has answered.
    Pausing {
        is_outdated: bool,
    },
    /// Subscribes again unless the shovel is stalled.
    Paused,
}

/// One end of the shovel.
#[derive(Debug)]
struct End {
    connection: Connection,
    /// The last failure. Kept while reconnecting, so that the status does not flicker.
    error: Option<String>,
}

impl Default for End {
    fn default() -> Self {
        Self { connection: Connection::Closed(Some(Duration::ZERO)), error: None }
    }
}

impl End {
    fn is_open(&self) -> bool {
        self.connection == Connection::Open
    }

    fn open_at(&self) -> Option<Duration> {
        if let Connection::Closed(at) = self.connection { at } else { None }
    }

    fn begin_opening(&mut self, now: Duration) -> bool {
        let is_due = self.open_at().is_some_and(|at| at <= now);
        if is_due {
            self.connection = Connection::Opening;
        }
        is_due
    }
}

/// Moves messages from a source to a destination. Times count from the shovel's start.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the conditions are independent")]
pub(super) struct Link {
    reconnect_delay: Option<Duration>,
    delete_after: DeleteAfter,
    keeps_messages: bool,
    max_prefetch: u16,
    /// The number of failed deliveries at which the shovel stops reconnecting.
    halt_threshold: Option<u64>,
    /// Whether messages with different routes may overtake each other.
    routes_vary: bool,
    source: End,
    destination: End,
    subscription: Subscription,
    window: SendWindow<HeldMessage>,
    cursor: StreamCursor,
    retry_delay: RetryDelay,
    /// Set after a refusal, until the next attempt.
    retry_at: Option<Duration>,
    /// The last confirm, or the arrival of a message while none was held.
    progress_at: Duration,
    refusal: Option<PublishRefusal>,
    alarm: Option<String>,
    is_stalled: bool,
    stall_timeout: Duration,
    /// The value of `forwarded` at which the messages of the last pause have all been forwarded.
    recovered_at: u64,
    is_stopping: bool,
    forwarded: u64,
    /// Messages that were sent without a result.
    sent_again: u64,
    forwarded_again: u64,
    lost_acks: LostAcks,
    /// The value of `forwarded` when the source connected.
    forwarded_before: u64,
    counts: DeliveryCounts,
    prefetch: u16,
    /// When to subscribe anew, with the full prefetch count and without unforwardable messages.
    resubscribe_at: Option<Duration>,
    /// Since when the shovel has competed for memory, and the last tag that it held then.
    contention: Option<(Duration, u64)>,
    /// Confirms can end the contention. Checking takes a scan, so it is done once per poll.
    has_new_confirms: bool,
    /// The last time at which the shovel had a consumer, or an end that was not open.
    responsive_at: Duration,
    /// The tags of the unforwardable messages. A defined stream keeps them without one.
    unforwardable_tags: Vec<u64>,
    /// The unforwardable messages that count against the prefetch of the current consumer.
    blocked_slots: u16,
    /// See [`SourceEvent::KeepsConsumer`].
    keeps_consumer: bool,
    unforwardable: Vec<UnforwardableMessage>,
    unforwardable_count: u64,
    /// The destination is about to fail because of a message, so it can reconnect at once.
    is_message_at_fault: bool,
    /// The reason in the status while the shovel makes no progress.
    delay_reason: Option<&'static str>,
    actions: Vec<Action>,
}

impl Link {
    pub(super) fn new(spec: &ShovelSpec, cursor: StreamCursor) -> Self {
        let source = &spec.source;
        let limit = source.delivery_limit.filter(|_| source.is_remote() && !source.is_stream());
        let routes_vary = matches!(
            spec.destination.target,
            Target::Exchange { name: None, .. } | Target::Exchange { routing_key: None, .. }
        );
        Self {
            reconnect_delay: spec.reconnect_delay,
            delete_after: source.delete_after,
            keeps_messages: source.keeps_messages,
            max_prefetch: source.prefetch,
            // The margin lets the operator try again.
            halt_threshold: limit.map(|limit| limit - limit / 4),
            routes_vary,
            cursor,
            stall_timeout: STALL_TIMEOUT,
            prefetch: source.prefetch,
            ..Self::default()
        }
    }

    pub(super) fn on_source_event(&mut self, now: Duration, event: SourceEvent) {
        match event {
            SourceEvent::NotStream => self.cursor.on_ordinary_queue(),
            SourceEvent::KeepsConsumer => {
                (self.keeps_consumer, self.prefetch) = (true, self.max_prefetch);
            }
            SourceEvent::Opened { ready, stream_id } => {
                self.keeps_consumer = false;
                self.source = End { connection: Connection::Open, error: None };
                self.cursor.on_opened(ready, stream_id);
                if self.delete_after == DeleteAfter::QueueLength {
                    self.delete_after = DeleteAfter::Count(ready);
                }
                self.forwarded_before = self.forwarded;
                self.counts.on_opened(ready);
                self.forget_unforwardable();
            }
            SourceEvent::Delivery { held, is_redelivered, body_len, refusal } => {
                self.counts.on_arrived(held.tag);
                if self.subscription != Subscription::Active {
                    return;
                }
                if self.window.len() == 0 {
                    self.progress_at = now;
                }
                self.forwarded_again +=
                    u64::from(is_redelivered && self.lost_acks.take(&held.message));
                match (self.cursor.on_delivery(&held.message, body_len), refusal) {
                    (Verdict::Forward, None) => self.window.backlog_mut().push_back(held),
                    (Verdict::Forward, Some(reason)) => {
                        self.keep_unforwardable(&held, body_len, reason);
                    }
                    // It may be the unforwardable message.
                    (Verdict::Discard, _) if self.unforwardable_count > 0 => {}
                    (Verdict::Discard, _) => self.acknowledge(held.tag),
                    (Verdict::Resubscribe, _) => self.pause(),
                }
            }
            SourceEvent::Redelivery { tag, count } => self.counts.on_count(tag, count),
            SourceEvent::ConsumerRefused => self.counts = DeliveryCounts::default(),
            SourceEvent::Paused => {
                if !self.keeps_consumer {
                    self.counts.retain(&self.held_tags());
                }
                let before = std::mem::replace(&mut self.subscription, Subscription::Paused);
                if matches!(before, Subscription::Pausing { is_outdated: true }) {
                    self.pause();
                }
            }
        }
    }

    fn acknowledge(&mut self, tag: u64) {
        if !self.keeps_messages {
            self.counts.on_settled(tag);
            self.actions.push(Action::Source(SourceCommand::Ack(tag)));
        }
    }

    /// Call when the messages return to the source. Only a queue delivers them again.
    fn forget_unforwardable(&mut self) {
        self.unforwardable_tags.clear();
        if !self.cursor.is_stream() {
            (self.unforwardable, self.unforwardable_count) = (Vec::new(), 0);
        }
    }

    fn keep_unforwardable(&mut self, held: &HeldMessage, body_len: u64, reason: String) {
        if self.cursor.is_stream() {
            self.cursor.on_unforwardable(&held.message);
        }
        self.unforwardable_tags.extend((!self.cursor.has_configured_offset()).then_some(held.tag));
        self.blocked_slots = self.blocked_slots.saturating_add(1);
        self.unforwardable_count += 1;
        if self.unforwardable.len() < MAX_LISTED {
            let message = describe(&held.message, body_len);
            self.unforwardable.push(UnforwardableMessage { message, reason });
        }
    }

    pub(super) fn on_destination_event(&mut self, now: Duration, event: DestinationEvent) {
        match event {
            DestinationEvent::Opened => {
                self.destination = End { connection: Connection::Open, error: None };
            }
            DestinationEvent::Settled(number, Ok(())) => {
                let Some(held) = self.window.on_confirmed(number) else { return };
                self.cursor.on_confirmed(&held.message);
                self.acknowledge(held.tag);
                if !self.cursor.is_stream() {
                    self.lost_acks.on_acknowledged(&held.message, self.max_prefetch);
                }
                self.forwarded += 1;
                self.is_message_at_fault = false;
                self.has_new_confirms = true;
                if self.forwarded >= self.recovered_at {
                    self.stall_timeout = STALL_TIMEOUT;
                }
                (self.progress_at, self.is_stalled) = (now, false);
                if self.retry_at.is_none() {
                    (self.refusal, self.retry_delay) = (None, RetryDelay::default());
                }
            }
            DestinationEvent::Settled(number, Err(PublishRefusal::Invalid(reason))) => {
                let Some(held) = self.window.on_confirmed(number) else { return };
                self.keep_unforwardable(&held, held.message.body().len() as u64, reason);
                (self.progress_at, self.is_stalled, self.is_message_at_fault) = (now, false, true);
            }
            DestinationEvent::Settled(number, Err(PublishRefusal::Suspected)) => {
                self.window.on_suspected(number);
                self.sent_again += 1;
                self.is_message_at_fault = true;
            }
            DestinationEvent::Settled(number, Err(refusal)) => {
                if self.window.on_failed(number) {
                    self.refusal = Some(refusal);
                    self.retry_at = self.retry_at.or_else(|| Some(now + self.retry_delay.take()));
                }
            }
            DestinationEvent::Blocked(alarm) => self.alarm = alarm,
        }
    }

    /// The source requeues everything that it had delivered. The destination is reconnected too,
    /// because it may buffer copies that no longer count against the memory budget.
    pub(super) fn on_source_failed(&mut self, now: Duration, error: &str) {
        self.source = self.failed_end(now, format!("source: {error}"));
        if self.subscription != Subscription::Inactive {
            self.on_deliveries_failed(error);
        }
        if self.window.has_in_flight() {
            self.close_destination(self.source.open_at());
        }
        self.forwarded_again +=
            self.cursor.confirmed_after(self.cursor.resume_position().start.offset());
        self.window = SendWindow::default();
        self.cursor.on_source_failed(error);
        (self.subscription, self.is_stalled) = (Subscription::Inactive, false);
        (self.refusal, self.retry_at, self.resubscribe_at) = (None, None, None);
    }

    /// Closes the destination until `open_at`, which frees the memory of its messages.
    fn close_destination(&mut self, open_at: Option<Duration>) {
        self.sent_again += self.window.fail_all();
        self.destination.connection = Connection::Closed(open_at);
        self.actions.push(Action::CloseDestination);
    }

    /// Protects the messages of a lost connection from the delivery limit of their queue.
    fn on_deliveries_failed(&mut self, error: &str) {
        let forwarded = self.forwarded - self.forwarded_before;
        self.lost_acks.on_connection_lost();
        let count = self.counts.on_connection_lost();
        let Some(halt_threshold) = self.halt_threshold else { return };
        if count >= halt_threshold {
            let error = format!(
                "source: {error}. The shovel does not reconnect, because a message may have failed \
                 {count} deliveries and its queue could drop it. Fix the cause, or raise the \
                 queue's delivery limit and src-delivery-limit, and restart the shovel"
            );
            self.source = End { connection: Connection::Closed(None), error: Some(error) };
        }
        // Take only messages that the next connection is likely to finish.
        let lowered = u16::try_from(forwarded / 4).unwrap_or(u16::MAX).clamp(1, self.max_prefetch);
        self.prefetch = if count > halt_threshold / 8 { lowered } else { self.max_prefetch };
    }

    pub(super) fn on_destination_failed(&mut self, now: Duration, error: &str) {
        self.destination = self.failed_end(now, format!("destination: {error}"));
        if std::mem::take(&mut self.is_message_at_fault) {
            let connection = Connection::Closed(Some(now + self.retry_delay.take()));
            self.destination = End { connection, error: None };
        }
        self.sent_again += self.window.fail_all();
        self.alarm = None;
    }

    fn failed_end(&self, now: Duration, error: String) -> End {
        let open_at = self.reconnect_delay.map(|delay| now.saturating_add(delay));
        End { connection: Connection::Closed(open_at), error: Some(error) }
    }

    /// Stops publishing. Confirms that still arrive are acknowledged, which avoids duplicates.
    pub(super) fn stop(&mut self) {
        self.is_stopping = true;
    }

    pub(super) fn has_in_flight(&self) -> bool {
        self.window.has_in_flight()
    }

    /// Whether the shovel has forwarded as many messages as it was asked to.
    pub(super) fn is_finished(&self) -> bool {
        self.remaining() == Some(0)
    }

    fn remaining(&self) -> Option<u64> {
        let DeleteAfter::Count(count) = self.delete_after else { return None };
        Some(count.saturating_sub(self.forwarded))
    }

    /// Returns what the driver must do now. Call after inputs and at [`Self::deadline`].
    /// `is_contended` says whether the shovel waits for memory, or holds some that another needs.
    pub(super) fn poll(&mut self, now: Duration, is_contended: bool) -> Vec<Action> {
        self.actions.extend(self.cursor.poll(now).map(Action::Warn));
        if std::mem::take(&mut self.has_new_confirms) {
            self.contention.take_if(|(_, last)| self.window.iter().all(|held| held.tag > *last));
        }
        if !self.is_stopping && !self.is_finished() {
            if self.source.begin_opening(now) {
                self.actions.push(Action::OpenSource);
            }
            if self.destination.begin_opening(now) {
                self.alarm = None;
                self.actions.push(Action::OpenDestination);
            }
            if self.retry_at.take_if(|at| *at <= now).is_some() && self.may_overtake_refused() {
                let backlog = self.window.backlog_mut().make_contiguous();
                let refused = backlog.first().map(|first| first.message.route().to_vec());
                backlog.sort_by_key(|held| Some(held.message.route()) == refused.as_deref());
            }
            self.update_delay_reason(now);
            self.update_subscription(now, is_contended);
            while self.destination.is_open()
                && self.retry_at.is_none()
                && self.remaining().is_none_or(|left| self.window.in_flight_count() < left)
                && let Some((number, held)) = self.window.send()
            {
                self.actions.push(Action::Publish(Publish { number, held: held.clone() }));
            }
        }
        std::mem::take(&mut self.actions)
    }

    /// Whether the first message of the backlog is unroutable, and those with other routes may not be.
    fn may_overtake_refused(&self) -> bool {
        self.routes_vary
            && !self.cursor.is_stream()
            && self.refusal == Some(PublishRefusal::Unroutable)
    }

    fn update_subscription(&mut self, now: Duration, is_contended: bool) {
        if self.stall_deadline().is_some_and(|deadline| deadline <= now) {
            self.on_stall(now, is_contended);
        }
        let last_tag = || self.window.iter().map(|held| held.tag).max().unwrap_or(0);
        self.contention =
            is_contended.then(|| self.contention.unwrap_or_else(|| (now, last_tag())));
        let is_idle = self.is_stalled
            && self.window.len() > 0
            && (!self.window.has_in_flight() || self.alarm.is_some());
        if self.contention.take_if(|(at, _)| is_idle || *at + TRANSFER_TIMEOUT <= now).is_some() {
            self.release_memory(now);
        } else if self.resubscribe_at.take_if(|at| *at <= now).is_some() {
            // Subscribing again discards the message in transit, which may be the first to arrive.
            let has_forwarded = self.forwarded > self.forwarded_before;
            if self.may_requeue() && (self.has_unforwardable() || self.is_stalled || has_forwarded)
            {
                self.forget_unforwardable();
                (self.prefetch, self.is_stalled) = (self.max_prefetch, false);
                self.pause();
            }
        } else if self.subscription == Subscription::Active
            && (self.blocked_slots >= self.prefetch && self.can_raise_prefetch()
                || self.cursor.is_overdue(now))
        {
            self.pause();
        }
        if matches!(self.subscription, Subscription::Inactive | Subscription::Paused)
            && self.source.is_open()
            && self.destination.is_open()
            && !self.is_stalled
            && let Some(start) = self.cursor.subscribe(now)
        {
            if self.keeps_consumer {
                self.counts.retain(&self.held_tags());
            }
            // A broker may charge the messages of the earlier consumer to this one.
            // A stream may deliver an unforwardable message again.
            let kept = self.unforwardable_tags.len().max((self.unforwardable_count > 0).into());
            let kept = u16::try_from(kept).unwrap_or(0);
            self.blocked_slots = if self.has_fixed_prefetch() { kept } else { 0 };
            let prefetch = self.prefetch + kept;
            self.actions.push(Action::Source(SourceCommand::Subscribe(start, prefetch)));
            (self.subscription, self.progress_at) = (Subscription::Active, now);
        }
        if self.subscription == Subscription::Active && self.resubscribe_at.is_none() {
            let lowered = (self.prefetch < self.max_prefetch).then_some(BACKOFF_PERIOD);
            let delay =
                lowered.or(self.has_unforwardable().then_some(UNFORWARDABLE_RETRY_INTERVAL));
            self.resubscribe_at = delay.map(|delay| now + delay);
        }
    }

    fn has_fixed_prefetch(&self) -> bool {
        self.keeps_consumer && !self.cursor.is_stream()
    }

    fn can_raise_prefetch(&self) -> bool {
        !self.has_fixed_prefetch() && self.unforwardable_tags.len() < MAX_UNFORWARDABLE
    }

    /// Some brokers count a requeue as a failed delivery.
    fn may_requeue(&self) -> bool {
        self.halt_threshold.is_none_or(|threshold| self.counts.highest() < threshold)
    }

    fn release_memory(&mut self, now: Duration) {
        // Even a destination that has confirmed everything may not have read it.
        if self.destination.is_open() {
            self.close_destination(Some(now));
        }
        if !self.may_requeue() && self.subscription != Subscription::Inactive {
            self.actions.push(Action::CloseSource);
            self.on_source_failed(now, "closed, because other shovels wait for its memory");
        } else if self.subscription != Subscription::Inactive {
            self.stall(0, Some(now + BACKOFF_PERIOD));
        }
    }

    fn update_delay_reason(&mut self, now: Duration) {
        if self.subscription == Subscription::Active
            || !(self.source.is_open() && self.destination.is_open())
        {
            self.responsive_at = now;
        }
        let is_starved = |(since, _)| self.progress_at.max(since) + STARVATION_TIMEOUT <= now;
        self.delay_reason = if self.contention.is_some_and(is_starved) {
            Some("the memory for shovels is in use; raise memory.limit")
        } else {
            (self.responsive_at + STALL_TIMEOUT <= now)
                .then_some("the shovel cannot subscribe again, because an end does not respond")
        };
    }

    fn has_unforwardable(&self) -> bool {
        self.blocked_slots > 0 || !self.unforwardable_tags.is_empty()
    }

    fn on_stall(&mut self, now: Duration, is_contended: bool) {
        let bytes: usize = self.window.iter().map(|held| held.message.encoded_len()).sum();
        let has_room = self.window.len() + usize::from(self.blocked_slots) < self.prefetch.into();
        if self.may_overtake_refused() && has_room && bytes <= MAX_UNROUTABLE_BYTES && !is_contended
        {
            self.progress_at = now;
            return;
        }
        if !self.may_requeue() {
            (self.progress_at, self.is_stalled) = (now, true);
            return;
        }
        self.recovered_at = self.forwarded + self.window.len() as u64;
        self.stall_timeout = MAX_STALL_TIMEOUT.min(self.stall_timeout * 2);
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
        self.forwarded_again += self.cursor.confirmed_after(first_dropped);
        backlog.iter().skip(kept).rev().for_each(|held| self.cursor.rewind_to(&held.message));
        backlog.truncate(kept);
        self.pause();
        (self.is_stalled, self.resubscribe_at) = (true, resubscribe_at);
    }

    fn held_tags(&self) -> Vec<u64> {
        self.window.iter().map(|held| &held.tag).chain(&self.unforwardable_tags).copied().collect()
    }

    fn pause(&mut self) {
        let is_outdated = matches!(self.subscription, Subscription::Pausing { .. });
        if !is_outdated {
            self.actions.push(Action::Source(SourceCommand::Pause { keep: self.held_tags() }));
        }
        self.subscription = Subscription::Pausing { is_outdated };
    }

    /// Where a stream source must resume after a restart.
    pub(super) fn resume_position(&self) -> StreamPosition {
        self.cursor.restart_position()
    }

    fn stall_deadline(&self) -> Option<Duration> {
        let is_waiting = self.subscription == Subscription::Active && self.window.len() > 0;
        is_waiting.then(|| self.progress_at + self.stall_timeout)
    }

    /// When [`Self::poll`] must be called next at the latest.
    pub(super) fn deadline(&self) -> Option<Duration> {
        let (source, destination) = (self.source.open_at(), self.destination.open_at());
        let cursor = self.cursor.deadline();
        let deadlines = [
            source,
            destination,
            cursor,
            self.retry_at,
            self.stall_deadline(),
            self.resubscribe_at,
        ];
        deadlines.into_iter().flatten().min().filter(|_| !self.is_stopping)
    }

    pub(super) fn progress(&self) -> ShovelProgress {
        let error = self.source.error.as_ref().or(self.destination.error.as_ref());
        let state = match error {
            Some(_) => ShovelState::Terminated,
            None if self.source.is_open() && self.destination.is_open() => ShovelState::Running,
            None => ShovelState::Starting,
        };
        ShovelProgress {
            state,
            reason: error.cloned().or_else(|| self.blocked_reason()),
            pending: self.window.len() as u64,
            forwarded: self.forwarded,
            remaining: self.remaining(),
            source_offset: self.cursor.resume_position().start.offset(),
            skipped: self.cursor.skipped(),
            possible_duplicates: self.sent_again + self.forwarded_again,
            forwarded_again: self.forwarded_again,
            is_halted: [&self.source, &self.destination]
                .iter()
                .any(|end| end.connection == Connection::Closed(None))
                || (self.blocked_slots >= self.prefetch && !self.can_raise_prefetch()),
            unforwardable_count: self.unforwardable_count,
            unforwardable: self.unforwardable.clone(),
        }
    }

    fn blocked_reason(&self) -> Option<String> {
        if let Some(alarm) = &self.alarm {
            return Some(format!("the destination is blocked: {alarm}"));
        }
        let reason = match self.refusal {
            Some(PublishRefusal::Unroutable) => {
                "the destination returned a message as unroutable; declare or bind its queue"
            }
            Some(_) => "the destination refused a message; its queue is full or unavailable",
            None if self.is_stalled => "the destination does not confirm messages",
            None if self.delay_reason.is_some() => self.delay_reason?,
            None if self.unforwardable.is_empty() => self.cursor.blocked_reason()?,
            None => {
                let UnforwardableMessage { message, reason } = self.unforwardable.first()?;
                let is_full = self.has_fixed_prefetch() && self.blocked_slots >= self.prefetch;
                let effect =
                    if is_full { "; they fill src-prefetch-count and stop the shovel" } else { "" };
                return Some(format!(
                    "the source keeps {} unforwardable message(s), such as the one with {message}: {reason}{effect}",
                    self.unforwardable_count
                ));
            }
        };
        Some(reason.to_owned())
    }
}

/// Identifies a message for an operator, without revealing its content.
fn describe(message: &Message, body_len: u64) -> String {
    let (exchange, key) = message.raw_route();
    let id = message.properties().message_id;
    let names = [("exchange", Some(exchange)), ("routing key", Some(key)), ("ID", id)];
    let names = names.into_iter().filter_map(|(label, name)| {
        name.map(|name| format!("{label} '{}', ", name[..name.len().min(80)].escape_ascii()))
    });
    let offset = offset_of(message).map(|offset| format!("offset {offset}, "));
    names.chain(offset).chain([format!("{body_len} bytes")]).collect()
}

#[cfg(test)]
mod tests;
