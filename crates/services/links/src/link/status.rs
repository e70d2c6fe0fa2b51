//! Describes a link for its operator.

use std::time::Duration;

use admin_api::links::{LinkProgress, LinkState, UnforwardableMessage};

use super::Link;
use super::consumer::{Contention, Flow, STALL_TIMEOUT, Subscription};
use super::demand::Demand;
use crate::endpoint::{PublishRefusal, Upstream};

/// A link that has competed for memory this long without a confirm says so in its status.
pub(super) const STARVATION_TIMEOUT: Duration = Duration::from_secs(10);
/// An upstream may take this long to notice that an earlier connection of the link has gone.
const RIVAL_TIMEOUT: Duration = Duration::from_mins(2);

/// Facts that the endpoints have reported, and conclusions from them.
#[derive(Debug, Default)]
pub(super) struct Remarks {
    /// Why the destination makes publishes wait.
    pub(super) alarm: Option<String>,
    pub(super) upstream: Upstream,
    pub(super) impairment: Option<String>,
    backlog: Option<u64>,
    /// Since when the queue of an exchange link has had another consumer.
    rival_since: Option<Duration>,
    /// The last time at which the link had a consumer or needed none.
    responsive_at: Duration,
    /// The reason in the status while the link makes no progress.
    delay_reason: Option<&'static str>,
}

impl Remarks {
    pub(super) fn on_source_failed(&mut self) {
        (self.impairment, self.backlog, self.rival_since) = (None, None, None);
    }
}

impl Link {
    pub(super) fn on_counted(&mut self, now: Duration, ready: u64, consumers: u64) {
        let has_rival = consumers > 1 && self.rules.hop_filter.is_some();
        self.remarks.rival_since = has_rival.then(|| self.remarks.rival_since.unwrap_or(now));
        self.remarks.backlog = Some(ready);
    }

    pub(super) fn update_delay_reason(&mut self, now: Duration) {
        if self.consumer.subscription == Subscription::Active
            || self.demand != Demand::Present
            || !(self.source.is_open() && self.destination.is_open())
        {
            self.remarks.responsive_at = now;
        }
        let is_starved =
            |it: Contention| self.consumer.progress_at.max(it.since) + STARVATION_TIMEOUT <= now;
        self.remarks.delay_reason = if self.contention.is_some_and(is_starved) {
            Some("the memory for shovels and federation is in use; raise memory.limit")
        } else if self.remarks.responsive_at + STALL_TIMEOUT <= now {
            Some("the link cannot subscribe again, because an end does not respond")
        } else {
            self.remarks.rival_since.is_some_and(|since| since + RIVAL_TIMEOUT <= now).then_some(
                "another consumer takes messages from the link's upstream queue; if that is a \
                 cluster of the same name, rename one with `leveretctl set_cluster_name`",
            )
        };
    }

    pub(crate) fn progress(&self) -> LinkProgress {
        let error = self.source.error.as_ref().or(self.destination.error.as_ref());
        let state = match error {
            Some(_) => LinkState::Terminated,
            None if self.source.is_open() && self.destination.is_open() => LinkState::Running,
            None => LinkState::Starting,
        };
        LinkProgress {
            state,
            reason: error.cloned().or_else(|| self.blocked_reason()),
            notice: self.remarks.upstream.notice.clone(),
            backlog: self.remarks.backlog,
            pending: self.window.len() as u64,
            forwarded: self.tally.forwarded,
            remaining: self.remaining(),
            source_offset: self.cursor.resume_position().start.offset(),
            skipped: self.cursor.skipped(),
            possible_duplicates: self.tally.sent_again + self.tally.forwarded_again,
            forwarded_again: self.tally.forwarded_again,
            is_halted: self.source.is_halted()
                || self.destination.is_halted()
                || (self.is_prefetch_blocked() && !self.can_raise_prefetch()),
            unforwardable_count: self.unforwardable.count,
            unforwardable: self.unforwardable.listed.clone(),
        }
    }

    fn blocked_reason(&self) -> Option<String> {
        if let Some(alarm) = &self.remarks.alarm {
            return Some(format!("the destination is blocked: {alarm}"));
        }
        let reason = match (self.retry.refusal(), self.unforwardable.listed.first()) {
            (Some(PublishRefusal::Unroutable), _) => {
                "the destination returned a message as unroutable; declare or bind its queue"
            }
            (Some(_), _) => "the destination refused a message; its queue is full or unavailable",
            _ if self.consumer.flow == Flow::Stalled => "the destination does not confirm messages",
            _ if let Some(reason) = self.remarks.delay_reason => reason,
            (_, None) => self.cursor.blocked_reason().or(self.remarks.impairment.as_deref())?,
            (_, Some(UnforwardableMessage { message, reason })) => {
                let is_full = self.has_fixed_prefetch() && self.is_prefetch_blocked();
                let effect =
                    if is_full { "; they fill the prefetch count and stop the link" } else { "" };
                return Some(format!(
                    "the source keeps {} unforwardable message(s), such as the one with {message}: {reason}{effect}",
                    self.unforwardable.count
                ));
            }
        };
        Some(reason.to_owned())
    }
}
