//! The state machine of one link.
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

mod consumer;
mod demand;
mod end;
mod status;
#[cfg(test)]
mod tests;
mod unforwardable;

use std::time::Duration;

use admin_api::links::{DeleteAfter, LinkSpec, StreamPosition, Target};
use message::properties::MessageExt as _;
use message::table;
use metadata::routes::federation::{HOPS_HEADER, HopFilter};
use model::message::Message;
use model::send_window::{RetryDelay, SendWindow};

use self::consumer::{Consumer, Contention, Flow, OnPause, STALL_TIMEOUT, Subscription};
use self::demand::Demand;
use self::end::{Connection, End};
use self::status::Remarks;
use self::unforwardable::Unforwardable;
use crate::budget::HeldMessage;
use crate::endpoint::{DestinationEvent, Publish, PublishRefusal, SourceCommand, SourceEvent};
use crate::redelivery::{DeliveryCounts, LostAcks};
use crate::stream::{StreamCursor, Verdict};

/// An instruction to the driver.
#[derive(Debug)]
pub(crate) enum Action {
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

/// Moves messages from a source to a destination. Times count from the link's start.
#[derive(Debug, Default)]
pub(crate) struct Link {
    rules: Rules,
    phase: Phase,
    source: End,
    destination: End,
    consumer: Consumer,
    demand: Demand,
    cursor: StreamCursor,
    counts: DeliveryCounts,
    window: SendWindow<HeldMessage>,
    retry: Retry,
    retry_delay: RetryDelay,
    blame: Blame,
    contention: Option<Contention>,
    unforwardable: Unforwardable,
    tally: Tally,
    remarks: Remarks,
    actions: Vec<Action>,
}

/// The parts of the definition that the state machine needs.
#[derive(Debug, Default)]
struct Rules {
    reconnect_delay: Option<Duration>,
    delete_after: DeleteAfter,
    keeps_messages: bool,
    max_prefetch: u16,
    /// The number of failed deliveries at which the link stops reconnecting.
    halt_threshold: Option<u64>,
    /// Whether messages with different routes may overtake each other.
    routes_vary: bool,
    hop_filter: Option<HopFilter>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Running,
    /// Publishes no more, but acknowledges what is still confirmed.
    Stopping,
}

/// The aftermath of a refused publish.
#[derive(Debug, Default)]
enum Retry {
    #[default]
    Idle,
    /// Nothing is published until this time.
    Waiting(Duration, PublishRefusal),
    /// No message has been confirmed since.
    Sending(PublishRefusal),
}

impl Retry {
    fn at(&self) -> Option<Duration> {
        if let Self::Waiting(at, _) = self { Some(*at) } else { None }
    }

    fn refusal(&self) -> Option<&PublishRefusal> {
        match self {
            Self::Idle => None,
            Self::Waiting(_, refusal) | Self::Sending(refusal) => Some(refusal),
        }
    }
}

/// The cause of the destination's next failure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Blame {
    #[default]
    Destination,
    /// It has refused a message, so it can reconnect at once.
    Message,
}

#[derive(Debug, Default)]
struct Tally {
    forwarded: u64,
    /// The value of `forwarded` when the source connected.
    forwarded_before: u64,
    /// Messages that were sent without a result.
    sent_again: u64,
    forwarded_again: u64,
    lost_acks: LostAcks,
}

impl Link {
    pub(crate) fn new(spec: &LinkSpec, cursor: StreamCursor) -> Self {
        let source = &spec.source;
        let limit = source.delivery_limit.filter(|_| source.is_remote() && !source.is_stream());
        let rules = Rules {
            reconnect_delay: spec.reconnect_delay,
            delete_after: source.delete_after,
            keeps_messages: source.keeps_messages,
            max_prefetch: source.prefetch,
            // The margin lets the operator try again.
            halt_threshold: limit.map(|limit| limit - limit / 4),
            routes_vary: matches!(
                spec.destination.target,
                Target::Exchange { name: None, .. } | Target::Exchange { routing_key: None, .. }
            ),
            hop_filter: spec.hop_filter.clone(),
        };
        let consumer = Consumer::new(source.prefetch);
        let demand = if spec.is_on_demand { Demand::Absent } else { Demand::Present };
        Self { rules, consumer, demand, cursor, ..Self::default() }
    }

    pub(crate) fn on_source_event(&mut self, now: Duration, event: SourceEvent) {
        match event {
            SourceEvent::Upstream(upstream) => self.remarks.upstream = upstream,
            SourceEvent::Impaired(reason) => self.remarks.impairment = reason,
            SourceEvent::Counted { ready, consumers } => self.on_counted(now, ready, consumers),
            SourceEvent::NotStream => self.cursor.on_ordinary_queue(),
            SourceEvent::KeepsConsumer => {
                self.consumer.on_pause = OnPause::Keep;
                self.consumer.prefetch = self.rules.max_prefetch;
            }
            SourceEvent::Opened { ready, stream_id } => {
                (self.source, self.consumer.on_pause) = (End::OPEN, OnPause::Cancel);
                self.cursor.on_opened(ready, stream_id);
                if self.rules.delete_after == DeleteAfter::QueueLength {
                    self.rules.delete_after = DeleteAfter::Count(ready);
                }
                self.tally.forwarded_before = self.tally.forwarded;
                self.counts.on_opened(ready);
                self.unforwardable.on_returned(self.cursor.is_stream());
            }
            SourceEvent::Delivery { held, body_len, refusal } => {
                self.on_delivery(now, held, body_len, refusal);
            }
            SourceEvent::Redelivery { tag, count } => self.counts.on_count(tag, count),
            SourceEvent::ConsumerRefused => self.counts = DeliveryCounts::default(),
            SourceEvent::Paused => self.on_paused(),
        }
    }

    fn on_delivery(
        &mut self,
        now: Duration,
        held: HeldMessage,
        body_len: u64,
        refusal: Option<String>,
    ) {
        self.counts.on_arrived(held.tag);
        if !matches!(self.consumer.subscription, Subscription::Active | Subscription::Finishing) {
            return;
        }
        if self.window.is_empty() {
            self.consumer.progress_at = now;
        }
        self.tally.forwarded_again +=
            u64::from(held.is_redelivered && self.tally.lost_acks.take(&held.message));
        match (self.cursor.on_delivery(&held.message, body_len), refusal) {
            _ if self.would_loop(&held.message) => self.acknowledge(held.tag),
            (Verdict::Forward, None) => self.window.backlog_mut().push_back(held),
            (Verdict::Forward, Some(reason)) => self.keep_unforwardable(&held, body_len, reason),
            // It may be the unforwardable message.
            (Verdict::Discard, _) if self.unforwardable.count > 0 => {}
            (Verdict::Discard, _) => self.acknowledge(held.tag),
            (Verdict::Resubscribe, _) => self.pause(),
        }
    }

    /// An upstream without federation of its own does not filter such messages.
    fn would_loop(&self, message: &Message) -> bool {
        let Some(filter) = &self.rules.hop_filter else { return false };
        let headers =
            message.headers().filter(|headers| table::get(headers, HOPS_HEADER).is_some());
        !filter.allows(headers.and_then(|headers| table::parse(headers).ok()).as_ref())
    }

    fn acknowledge(&mut self, tag: u64) {
        if let Demand::Fading { acks, .. } = &mut self.demand {
            acks.push(tag);
        } else if !self.rules.keeps_messages {
            self.counts.on_settled(tag);
            self.actions.push(Action::Source(SourceCommand::Ack(tag)));
        }
    }

    fn keep_unforwardable(&mut self, held: &HeldMessage, body_len: u64, reason: String) {
        if self.cursor.is_stream() {
            self.cursor.on_unforwardable(&held.message);
        }
        let tag = (!self.cursor.has_configured_offset()).then_some(held.tag);
        self.unforwardable.add(tag, &held.message, body_len, reason);
    }

    pub(crate) fn on_destination_event(&mut self, now: Duration, event: DestinationEvent) {
        match event {
            DestinationEvent::Opened => self.destination = End::OPEN,
            DestinationEvent::Settled(number, Ok(())) => self.on_confirmed(now, number),
            DestinationEvent::Settled(number, Err(PublishRefusal::Invalid(reason))) => {
                let Some(held) = self.window.on_confirmed(number) else { return };
                self.keep_unforwardable(&held, held.message.body().len() as u64, reason);
                (self.consumer.progress_at, self.consumer.flow) = (now, Flow::Moving);
                self.blame = Blame::Message;
            }
            DestinationEvent::Settled(number, Err(PublishRefusal::Suspected)) => {
                self.window.on_suspected(number);
                self.tally.sent_again += 1;
                self.blame = Blame::Message;
            }
            DestinationEvent::Settled(number, Err(refusal)) => {
                if self.window.on_failed(number) {
                    let at = self.retry.at().unwrap_or_else(|| now + self.retry_delay.take());
                    self.retry = Retry::Waiting(at, refusal);
                }
            }
            DestinationEvent::Blocked(alarm) => self.remarks.alarm = alarm,
        }
    }

    fn on_confirmed(&mut self, now: Duration, number: u64) {
        let Some(held) = self.window.on_confirmed(number) else { return };
        self.cursor.on_confirmed(&held.message);
        self.acknowledge(held.tag);
        if !self.cursor.is_stream() {
            self.tally.lost_acks.on_acknowledged(&held.message, self.rules.max_prefetch);
        }
        self.tally.forwarded += 1;
        self.blame = Blame::Destination;
        if let Some(contention) = &mut self.contention {
            contention.may_have_ended = true;
        }
        if self.tally.forwarded >= self.consumer.recovered_at {
            self.consumer.stall_timeout = STALL_TIMEOUT;
        }
        (self.consumer.progress_at, self.consumer.flow) = (now, Flow::Moving);
        if self.retry.at().is_none() {
            (self.retry, self.retry_delay) = (Retry::Idle, RetryDelay::default());
        }
    }

    /// The source requeues everything that it had delivered. The destination is reconnected too,
    /// because it may buffer copies that no longer count against the memory budget.
    pub(crate) fn on_source_failed(&mut self, now: Duration, error: &str) {
        self.source = self.failed_end(now, format!("source: {error}"));
        if self.consumer.subscription != Subscription::Inactive {
            self.on_deliveries_failed(error);
        }
        if self.window.has_in_flight() {
            self.close_destination(self.source.open_at());
        }
        self.tally.forwarded_again +=
            self.cursor.confirmed_after(self.cursor.resume_position().start.offset());
        self.window = SendWindow::default();
        self.cursor.on_source_failed(error);
        if let Demand::Fading { .. } = self.demand {
            self.demand = Demand::Absent;
        }
        (self.consumer.subscription, self.consumer.flow) = (Subscription::Inactive, Flow::Moving);
        (self.retry, self.consumer.resubscribe_at) = (Retry::Idle, None);
        self.remarks.on_source_failed();
    }

    /// Closes the destination until `open_at`, which frees the memory of its messages.
    fn close_destination(&mut self, open_at: Option<Duration>) {
        self.tally.sent_again += self.window.fail_all();
        self.destination.connection = Connection::Closed(open_at);
        self.actions.push(Action::CloseDestination);
    }

    fn halt_threshold(&self) -> Option<u64> {
        self.rules.halt_threshold.filter(|_| !self.remarks.upstream.is_unlimited)
    }

    /// Protects the messages of a lost connection from the delivery limit of their queue.
    fn on_deliveries_failed(&mut self, error: &str) {
        let forwarded = self.tally.forwarded - self.tally.forwarded_before;
        self.tally.lost_acks.on_connection_lost();
        let count = self.counts.on_connection_lost();
        let Some(halt_threshold) = self.halt_threshold() else { return };
        if count >= halt_threshold {
            let error = format!(
                "source: {error}. The link does not reconnect, because a message may have failed \
                 {count} deliveries and its queue could drop it. Fix the cause, or raise the \
                 queue's delivery limit and src-delivery-limit, and restart the link"
            );
            self.source = End { connection: Connection::Closed(None), error: Some(error) };
        }
        // Take only messages that the next connection is likely to finish.
        let max = self.rules.max_prefetch;
        let lowered = u16::try_from(forwarded / 4).unwrap_or(u16::MAX).clamp(1, max);
        self.consumer.prefetch = if count > halt_threshold / 8 { lowered } else { max };
    }

    pub(crate) fn on_destination_failed(&mut self, now: Duration, error: &str) {
        self.destination = match std::mem::take(&mut self.blame) {
            Blame::Destination => self.failed_end(now, format!("destination: {error}")),
            Blame::Message => End {
                connection: Connection::Closed(Some(now + self.retry_delay.take())),
                error: None,
            },
        };
        self.tally.sent_again += self.window.fail_all();
        self.remarks.alarm = None;
    }

    fn failed_end(&self, now: Duration, error: String) -> End {
        let open_at = self.rules.reconnect_delay.map(|delay| now.saturating_add(delay));
        End { connection: Connection::Closed(open_at), error: Some(error) }
    }

    /// Stops publishing. Confirms that still arrive are acknowledged, which avoids duplicates.
    pub(crate) fn stop(&mut self) {
        self.phase = Phase::Stopping;
        self.set_demand(Demand::Absent);
    }

    pub(crate) fn has_in_flight(&self) -> bool {
        self.window.has_in_flight()
    }

    /// Whether the link has forwarded as many messages as it was asked to.
    pub(crate) fn is_finished(&self) -> bool {
        self.remaining() == Some(0)
    }

    fn remaining(&self) -> Option<u64> {
        let DeleteAfter::Count(count) = self.rules.delete_after else { return None };
        Some(count.saturating_sub(self.tally.forwarded))
    }

    /// Returns what the driver must do now. Call after inputs and at [`Self::deadline`].
    /// `is_contended` says whether the link waits for memory, or holds some that another needs.
    pub(crate) fn poll(&mut self, now: Duration, is_contended: bool) -> Vec<Action> {
        self.actions.extend(self.cursor.poll(now).map(Action::Warn));
        self.contention.take_if(|it| {
            std::mem::take(&mut it.may_have_ended)
                && self.window.iter().all(|held| held.tag > it.last_tag)
        });
        if self.phase == Phase::Running && !self.is_finished() {
            if self.source.begin_opening(now) {
                self.actions.push(Action::OpenSource);
            }
            if self.destination.begin_opening(now) {
                self.remarks.alarm = None;
                self.actions.push(Action::OpenDestination);
            }
            self.begin_retry(now);
            self.update_delay_reason(now);
            self.follow_demand(now);
            self.update_subscription(now, is_contended);
            while self.destination.is_open()
                && self.retry.at().is_none()
                && self.remaining().is_none_or(|left| self.window.in_flight_count() < left)
                && let Some((number, held)) = self.window.send()
            {
                self.actions.push(Action::Publish(Publish { number, held: held.clone() }));
            }
        }
        std::mem::take(&mut self.actions)
    }

    fn begin_retry(&mut self, now: Duration) {
        if let Retry::Waiting(at, refusal) = &self.retry
            && *at <= now
        {
            self.retry = Retry::Sending(refusal.clone());
            if self.may_overtake_refused() {
                let backlog = self.window.backlog_mut().make_contiguous();
                let refused = backlog.first().map(|first| first.message.route().to_vec());
                backlog.sort_by_key(|held| Some(held.message.route()) == refused.as_deref());
            }
        }
    }

    /// Whether the first message of the backlog is unroutable, and those with other routes may not be.
    fn may_overtake_refused(&self) -> bool {
        self.rules.routes_vary
            && !self.cursor.is_stream()
            && self.retry.refusal() == Some(&PublishRefusal::Unroutable)
    }

    /// Where a stream source must resume after a restart.
    pub(crate) fn resume_position(&self) -> StreamPosition {
        self.cursor.restart_position()
    }

    /// When [`Self::poll`] must be called next at the latest.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        let deadlines = [
            self.source.open_at(),
            self.destination.open_at(),
            self.cursor.deadline(),
            self.retry.at(),
            self.stall_deadline(),
            self.consumer.resubscribe_at,
            self.demand.deadline(),
        ];
        deadlines.into_iter().flatten().min().filter(|_| self.phase == Phase::Running)
    }
}
