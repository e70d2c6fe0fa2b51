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
//! failed delivery, and a quorum queue drops a message after too many of those.

use std::collections::VecDeque;
use std::time::Duration;

use admin_api::shovels::{DeleteAfter, ShovelProgress, ShovelState};
use model::message::Message;

use super::endpoint::{DestinationEvent, PublishRefusal, SourceCommand, SourceEvent};
use super::stream::{Position, StreamCursor};
use crate::window::{RetryDelay, SendWindow};

/// After this long without a confirm, the messages that wait are returned to the source. That frees
/// their memory and keeps them from reaching the source's acknowledgement timeout.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout doubles up to this while the same messages are returned again and again, because
/// RabbitMQ before 4.3 counts each time against their delivery limit.
const MAX_STALL_TIMEOUT: Duration = Duration::from_mins(20);

/// An instruction to the driver.
#[derive(Debug)]
pub(super) enum Action {
    /// Starts the source, in place of any earlier one.
    OpenSource,
    /// Starts the destination, in place of any earlier one.
    OpenDestination,
    /// Closes the destination. Its remaining events must be dropped.
    CloseDestination,
    Source(SourceCommand),
    Publish {
        number: u64,
        message: Message,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Connection {
    /// To be opened at this time; never if `None`.
    Closed(Option<Duration>),
    Opening,
    Open,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Subscription {
    Inactive,
    Active,
    /// Deliveries that still arrive have been requeued.
    Pausing,
    /// Subscribes again after the next confirm.
    Paused,
}

/// One end of the shovel.
#[derive(Debug)]
struct End {
    connection: Connection,
    /// The last failure. Kept while reconnecting, so that the status does not flicker.
    error: Option<String>,
}

impl End {
    fn new() -> Self {
        Self { connection: Connection::Closed(Some(Duration::ZERO)), error: None }
    }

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

/// Moves messages of type `M` from a source to a destination. Times count from the shovel's start.
#[derive(Debug)]
pub(super) struct Link<M> {
    reconnect_delay: Option<Duration>,
    delete_after: DeleteAfter,
    source: End,
    destination: End,
    subscription: Subscription,
    /// Unacknowledged messages with their delivery tags.
    window: SendWindow<(u64, M)>,
    /// Set if the source is a stream.
    cursor: Option<StreamCursor>,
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
    actions: Vec<Action>,
}

impl<M: AsRef<Message>> Link<M> {
    pub(super) fn new(
        reconnect_delay: Option<Duration>,
        delete_after: DeleteAfter,
        cursor: Option<StreamCursor>,
    ) -> Self {
        Self {
            reconnect_delay,
            delete_after,
            source: End::new(),
            destination: End::new(),
            subscription: Subscription::Inactive,
            window: SendWindow::new(VecDeque::new()),
            cursor,
            retry_delay: RetryDelay::new(),
            retry_at: None,
            progress_at: Duration::ZERO,
            refusal: None,
            alarm: None,
            is_stalled: false,
            stall_timeout: STALL_TIMEOUT,
            recovered_at: 0,
            is_stopping: false,
            forwarded: 0,
            actions: Vec::new(),
        }
    }

    pub(super) fn on_source_event(&mut self, now: Duration, event: SourceEvent<M>) {
        match event {
            SourceEvent::Opened { ready } => {
                self.source = End { connection: Connection::Open, error: None };
                if self.delete_after == DeleteAfter::QueueLength {
                    self.delete_after = DeleteAfter::Count(ready);
                }
            }
            SourceEvent::Delivery { tag, message } => {
                let held = self.window.len() as u64;
                // A message beyond the limit stays unacknowledged until the source requeues it.
                if self.subscription == Subscription::Active
                    && self.remaining().is_none_or(|remaining| held < remaining)
                {
                    if held == 0 {
                        self.progress_at = now;
                    }
                    if let Some(cursor) = &mut self.cursor {
                        cursor.on_delivery(message.as_ref());
                    }
                    self.window.backlog_mut().push_back((tag, message));
                }
            }
            SourceEvent::Paused => self.subscription = Subscription::Paused,
        }
    }

    pub(super) fn on_destination_event(&mut self, now: Duration, event: DestinationEvent) {
        match event {
            DestinationEvent::Opened => {
                self.destination = End { connection: Connection::Open, error: None };
            }
            DestinationEvent::Confirmed { number } => {
                let Some((tag, message)) = self.window.on_confirmed(number) else { return };
                if let Some(cursor) = &mut self.cursor {
                    cursor.on_confirmed(message.as_ref());
                }
                self.actions.push(Action::Source(SourceCommand::Ack(tag)));
                self.forwarded += 1;
                if self.forwarded >= self.recovered_at {
                    self.stall_timeout = STALL_TIMEOUT;
                }
                (self.progress_at, self.is_stalled) = (now, false);
                if self.retry_at.is_none() {
                    (self.refusal, self.retry_delay) = (None, RetryDelay::new());
                }
            }
            DestinationEvent::Refused { number, refusal } => {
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
        if self.window.has_in_flight() {
            self.destination.connection = self.source.connection.clone();
            self.actions.push(Action::CloseDestination);
        }
        self.window = SendWindow::new(VecDeque::new());
        if let Some(cursor) = &mut self.cursor {
            cursor.reset();
        }
        (self.subscription, self.is_stalled) = (Subscription::Inactive, false);
        (self.refusal, self.retry_at) = (None, None);
    }

    pub(super) fn on_destination_failed(&mut self, now: Duration, error: &str) {
        self.destination = self.failed_end(now, format!("destination: {error}"));
        self.window.fail_all();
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
    pub(super) fn poll(&mut self, now: Duration) -> Vec<Action> {
        if !self.is_stopping && !self.is_finished() {
            if self.source.begin_opening(now) {
                self.actions.push(Action::OpenSource);
            }
            if self.destination.begin_opening(now) {
                self.alarm = None;
                self.actions.push(Action::OpenDestination);
            }
            self.retry_at.take_if(|at| *at <= now);
            self.update_subscription(now);
            while self.destination.is_open()
                && self.retry_at.is_none()
                && let Some((number, (_, message))) = self.window.send()
            {
                self.actions.push(Action::Publish { number, message: message.as_ref().clone() });
            }
        }
        std::mem::take(&mut self.actions)
    }

    fn update_subscription(&mut self, now: Duration) {
        if self.stall_deadline().is_some_and(|deadline| deadline <= now) {
            self.recovered_at = self.forwarded + self.window.len() as u64;
            self.stall_timeout = MAX_STALL_TIMEOUT.min(self.stall_timeout * 2);
            self.drop_backlog();
            let keep = self.window.iter().map(|(tag, _)| *tag).collect();
            self.actions.push(Action::Source(SourceCommand::Pause { keep }));
            (self.subscription, self.is_stalled) = (Subscription::Pausing, true);
        }
        if matches!(self.subscription, Subscription::Inactive | Subscription::Paused)
            && self.source.is_open()
            && self.destination.is_open()
            && !self.is_stalled
        {
            let start = self.cursor.as_mut().map(StreamCursor::subscribe).unwrap_or_default();
            self.actions.push(Action::Source(SourceCommand::Subscribe(start)));
            self.subscription = Subscription::Active;
        }
    }

    /// Drops the waiting messages that the source can deliver again.
    fn drop_backlog(&mut self) {
        // At least one message is kept, to find out when the destination accepts it.
        let mut kept = usize::from(!self.window.has_in_flight());
        let backlog = self.window.backlog_mut();
        if let Some(cursor) = &mut self.cursor {
            kept =
                kept.max(backlog.partition_point(|(_, held)| cursor.is_overtaken(held.as_ref())));
            if let Some((_, first_dropped)) = backlog.get(kept) {
                cursor.rewind_to(first_dropped.as_ref());
            }
        }
        backlog.truncate(kept);
    }

    /// Where a stream source must resume after a restart.
    pub(super) fn resume_position(&self) -> Position {
        self.cursor.as_ref().map(StreamCursor::resume_position).unwrap_or_default()
    }

    fn stall_deadline(&self) -> Option<Duration> {
        let is_waiting = self.subscription == Subscription::Active && self.window.len() > 0;
        is_waiting.then(|| self.progress_at + self.stall_timeout)
    }

    /// When [`Self::poll`] must be called next at the latest.
    pub(super) fn deadline(&self) -> Option<Duration> {
        let (source, destination) = (self.source.open_at(), self.destination.open_at());
        let deadlines = [source, destination, self.retry_at, self.stall_deadline()];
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
            reason: error.cloned().or_else(|| self.hold_up_reason()),
            pending: self.window.len() as u64,
            forwarded: self.forwarded,
            remaining: self.remaining(),
            source_offset: self.resume_position().offset(),
        }
    }

    fn hold_up_reason(&self) -> Option<String> {
        if let Some(alarm) = &self.alarm {
            return Some(format!("the destination is blocked by a resource alarm: {alarm}"));
        }
        let reason = match self.refusal {
            Some(PublishRefusal::Unroutable) => {
                "the destination returned a message as unroutable; declare or bind its queue"
            }
            Some(PublishRefusal::Nacked) => {
                "the destination refused a message; its queue is full or unavailable"
            }
            None if self.is_stalled => "the destination does not confirm messages",
            None => return None,
        };
        Some(reason.to_owned())
    }
}

#[cfg(test)]
mod tests;
