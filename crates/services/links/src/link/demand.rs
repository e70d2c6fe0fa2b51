//! Makes a queue link consume only while its destination wants messages.
//!
//! ```text
//!  Absent ── wanted ──► Present ── not wanted ──► Fading ── after `FADE_TIME`: cancel ──► Absent
//!                          ▲─────────── wanted ─────┘
//! ```
//!
//! The demand of a busy consumer changes with each message. Withholding acknowledgements stops the
//! source just as well as cancelling, and costs it nothing.

use std::time::Duration;

use super::consumer::{OnPause, Subscription};
use super::{Action, Link, Phase};
use crate::endpoint::SourceCommand;

const FADE_TIME: Duration = Duration::from_millis(200);

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Demand {
    /// Also the state of every link that does not depend on demand.
    #[default]
    Present,
    Fading {
        until: Duration,
        acks: Vec<u64>,
    },
    Absent,
}

impl Demand {
    pub(super) fn deadline(&self) -> Option<Duration> {
        if let Self::Fading { until, .. } = self { Some(*until) } else { None }
    }
}

impl Link {
    pub(crate) fn on_demand(&mut self, now: Duration, is_wanted: bool) {
        match (&self.demand, is_wanted) {
            _ if self.phase == Phase::Stopping => {}
            (_, true) => self.set_demand(Demand::Present),
            (Demand::Present, false) => {
                self.demand = Demand::Fading { until: now + FADE_TIME, acks: Vec::new() };
            }
            (Demand::Fading { .. } | Demand::Absent, false) => {}
        }
    }

    /// Sends the acknowledgements that were withheld.
    pub(super) fn set_demand(&mut self, new: Demand) {
        if let Demand::Fading { acks, .. } = std::mem::replace(&mut self.demand, new) {
            for tag in acks {
                self.acknowledge(tag);
            }
        }
    }

    pub(super) fn follow_demand(&mut self, now: Duration) {
        if self.demand.deadline().is_none_or(|until| now < until) {
            return;
        }
        match (self.consumer.subscription, self.consumer.on_pause) {
            // This precedes the acknowledgements, which would bring further messages.
            (Subscription::Active, OnPause::Cancel) => {
                self.actions.push(Action::Source(SourceCommand::Cancel));
                self.consumer.subscription = Subscription::Finishing;
            }
            (Subscription::Active, OnPause::Keep) => self.pause(),
            _ => {}
        }
        self.set_demand(Demand::Absent);
    }
}
