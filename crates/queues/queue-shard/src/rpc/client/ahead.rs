//! Keeps a fast consumer with a small prefetch from waiting for the log after each acknowledgement.
//!
//! The queue delivers beyond the prefetch, and this node passes each message on once the consumer has
//! room for it. Before anything that could tell the difference, the node gives the others back.
//!
//! ```text
//!  Watching ── fast acknowledgements ──► Running ── recalled, slow, or another command ──► Ending
//!     ▲                                                                                     │
//!     └──────────────────────── the queue has taken them back ──────────────────────────────┘
//! ```

use std::collections::VecDeque;

use client_api::request::{Delivery, Event, Outcome};
use model::id::ConsumerId;
use model::time::{Millis, Timestamp};

use super::{QueueClient, Waiter};
use crate::command::Settlement;
use crate::outboxes::Outboxes;
use crate::rpc::command::{AckMode, QueueCommand};

/// The most messages beyond the prefetch. Half of them must last for a round trip through the log.
const MAX_AHEAD: u16 = 128;
/// An acknowledgement is fast if it follows the last delivery within this time.
const FAST: Millis = Millis(10);
/// The messages go back when the consumer has taken none for this long.
const SLOW: Millis = Millis(50);
/// The fast acknowledgements that begin a run. Each short run doubles their number, up to the maximum.
const MIN_STREAK: u32 = 16;
const MAX_DOUBLINGS: u32 = 10;
/// The deliveries from which a run has been worth its commands.
const LONG_RUN: u32 = 2 * MAX_AHEAD as u32;

/// One consumer at most runs ahead, because it must be the only one that receives messages.
#[derive(Debug, Default)]
pub(super) struct Ahead {
    /// The consumer of the last delivery, or that of the run.
    consumer: Option<ConsumerId>,
    stage: Stage,
    /// When its session last received a delivery.
    delivered_at: Timestamp,
    /// Its consecutive fast acknowledgements, which begin a run.
    streak: u32,
    /// The deliveries of the current run.
    run_length: u32,
    doublings: u32,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Watching,
    /// `held` counts as received, so that a new leader does not resend it.
    Running { held: VecDeque<Delivery> },
    /// The leader that has taken the messages back may fail before it says so. A later attach then does.
    Ending { has_later_attach: bool },
}

impl Ahead {
    /// Whether the queue is about to take back the deliveries to `consumer` that arrive now.
    pub(super) fn drops(&self, consumer: ConsumerId) -> bool {
        matches!(self.stage, Stage::Ending { .. }) && self.consumer == Some(consumer)
    }

    pub(super) fn on_taken_back(&mut self, consumer: ConsumerId) {
        if self.drops(consumer) {
            self.stage = Stage::Watching;
        }
    }

    pub(super) fn on_attach_submitted(&mut self) {
        if let Stage::Ending { has_later_attach } = &mut self.stage {
            *has_later_attach = true;
        }
    }

    pub(super) fn on_attaching(&mut self) {
        if matches!(self.stage, Stage::Ending { has_later_attach: true }) {
            self.stage = Stage::Watching;
        }
    }

    /// When the consumer counts as slow.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        let is_holding = matches!(&self.stage, Stage::Running { held } if !held.is_empty());
        is_holding.then(|| self.delivered_at + SLOW)
    }
}

impl QueueClient {
    /// Passes an accepted delivery to its session, or holds it.
    pub(super) fn deliver(&mut self, now: Timestamp, outboxes: &mut Outboxes, delivery: Delivery) {
        let (ahead, Some(consumer)) = (&mut self.ahead, delivery.consumer) else { return };
        match &mut ahead.stage {
            Stage::Running { held } if ahead.consumer == Some(consumer) => {
                held.push_back(delivery);
                return self.release_ahead(now, outboxes);
            }
            Stage::Watching => {
                if ahead.consumer.replace(consumer) != Some(consumer) {
                    ahead.streak = 0;
                }
                ahead.delivered_at = now;
            }
            Stage::Running { .. } | Stage::Ending { .. } => {}
        }
        self.notify_consumer(outboxes, consumer, |_| Event::Deliver(delivery));
    }

    /// Ends the run if `command` could tell that messages are ahead. Call before it takes effect here.
    pub(crate) fn end_ahead_before(&mut self, now: Timestamp, command: &QueueCommand) {
        use QueueCommand as C;
        match command {
            C::Settle {
                outcome: Settlement::Client(Outcome::Accept | Outcome::Discard), ..
            } => {}
            C::Publish(_) | C::Sent { .. } | C::Credit { .. } | C::Count | C::Touch | C::Noop => {}
            _ => self.end_ahead(now),
        }
    }

    /// Begins or continues a run after a settlement. Call only for a queue that supports it.
    pub(crate) fn continue_ahead(&mut self, now: Timestamp, outboxes: &mut Outboxes) {
        let ahead = &mut self.ahead;
        if !matches!(ahead.stage, Stage::Watching) {
            return self.release_ahead(now, outboxes);
        }
        ahead.streak =
            if now <= ahead.delivered_at + FAST { ahead.streak.saturating_add(1) } else { 0 };
        if ahead.streak >= MIN_STREAK << ahead.doublings
            && let Some(state) = ahead.consumer.and_then(|id| self.consumers.get(&id))
            && state.spec.acks == AckMode::Client
            && (1..MAX_AHEAD).contains(&state.spec.flow.prefetch())
            && !state.is_cancelled()
        {
            (ahead.stage, ahead.streak) = (Stage::Running { held: VecDeque::new() }, 0);
            let command =
                QueueCommand::RunAhead { consumer: state.spec.consumer, count: MAX_AHEAD };
            self.push(now, command, Waiter::None);
        }
    }

    /// Passes on the held deliveries for which the consumer's prefetch has room.
    fn release_ahead(&mut self, now: Timestamp, outboxes: &mut Outboxes) {
        let Ahead { consumer, stage, delivered_at, run_length, .. } = &mut self.ahead;
        let Stage::Running { held } = stage else { return };
        let Some(state) = consumer.and_then(|id| self.consumers.get(&id)) else { return };
        let Some(outbox) = state.outbox else { return };
        let in_session = state.unsettled_count().saturating_sub(held.len());
        let room = usize::from(state.spec.flow.prefetch()).saturating_sub(in_session);
        for delivery in held.drain(..room.min(held.len())) {
            outboxes.push(outbox, Event::Deliver(delivery));
            (*delivered_at, *run_length) = (now, run_length.saturating_add(1));
        }
    }

    /// Gives the held deliveries back, together with those that are on their way.
    pub(super) fn end_ahead(&mut self, now: Timestamp) {
        let ahead = &mut self.ahead;
        let (Some(consumer), Stage::Running { held }) = (ahead.consumer, &mut ahead.stage) else {
            return;
        };
        let held = std::mem::take(held);
        let is_long = std::mem::take(&mut ahead.run_length) >= LONG_RUN;
        ahead.doublings = if is_long { 0 } else { MAX_DOUBLINGS.min(ahead.doublings + 1) };
        let Some(state) = self.consumers.get_mut(&consumer) else {
            ahead.stage = Stage::Watching;
            return;
        };
        ahead.stage = Stage::Ending { has_later_attach: false };
        for Delivery { seq, .. } in held {
            state.on_settled(seq, seq);
        }
        let seen = state.unsettled().collect();
        if state.is_finished() {
            self.consumers.remove(&consumer);
        }
        self.push(now, QueueCommand::TakeBack { consumer, seen }, Waiter::None);
    }
}
