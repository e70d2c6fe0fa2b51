//! Sans-I/O state machine of one link: dialing, pings and failure detection.
//!
//! ```text
//!            both connections established to one process
//!    ┌──────┐ ─────────────────────────────────────▶ ┌────┐
//!    │ Down │                                        │ Up │
//!    └──────┘ ◀───────────────────────────────────── └────┘
//!       ▲       silence timeout, or peer restarted    │  ▲
//!       │                             connection lost │  │ both re-established:
//!       │   redial failed or timed out                ▼  │ down (Reset), then up
//!       └───────────────────────────────────── ┌──────────────┐
//!                                              │ Reconnecting │
//!                                              └──────────────┘
//! ```
//!
//! A *link session* is one period of being up, as seen by one end. Ending a session closes both
//! connections and increments the session number, which each end sends in every handshake. Two
//! connections with the same remote session number are therefore both open at the peer, while a
//! connection with a lower number has been closed there, even if the close has not arrived yet.
//! Without session numbers, a new connection could pair with such a stale connection and be torn
//! down with it, indefinitely.
//!
//! Invariants:
//!
//! - The link is up exactly when both connections exist and have the same process and session.
//! - A connection is always closed before it is replaced.
//! - At most one dial is in progress, and only while there is no outbound connection.
//!
//! Each end pings at a rate derived from its own *silence timeout* (how long it waits for data
//! before it considers the peer down), so nodes may use different settings. An end also pings while
//! data is arriving: the sender's own pings wait behind that data, so it would receive nothing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::handler::DisconnectReason;
use crate::identity::ProcessIdentity;
use crate::refusal::{Reason, Refusal};

#[cfg(test)]
mod tests;

/// The initial delay between dials. It doubles up to [`MAX_BACKOFF`].
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
const PINGS_PER_TIMEOUT: u32 = 4;
/// The number of consecutive late ticks (local stalls) that may restart the silence timeout.
const MAX_LATE_TICKS: u32 = 3;

/// One of the two connections of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// Dialed by this node.
    Outbound,
    /// Dialed by the peer.
    Inbound,
}

impl Side {
    pub(crate) const BOTH: [Self; 2] = [Self::Outbound, Self::Inbound];
}

/// An input to [`Link::step`].
#[derive(Debug)]
pub(crate) enum Event {
    /// A handshake succeeded and passed [`Link::validate_connection`]. A resulting `Close` for this
    /// side refers to the previous connection.
    Connected {
        side: Side,
        process: Arc<ProcessIdentity>,
        /// The peer's session number.
        session: u64,
    },
    /// The dial requested by [`Effect::Dial`] failed.
    DialFailed(DialFailure),
    /// The connection broke or was closed by the peer.
    Lost { side: Side },
    /// [`Link::wake_at`] was reached.
    Tick,
    /// The peer was removed locally.
    Removed,
}

/// The kind of a dial failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DialFailure {
    /// TCP connection refused: the host is up but the process is not running.
    Refused,
    /// The peer connected with a later session or boot during the dial, so it is alive.
    Superseded,
    Other,
}

/// An action for the driver. Effects must be applied in order.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Connect, and report the result with `Connected` or `DialFailed`.
    Dial,
    /// Close the connection, discarding in-flight data.
    Close(Side),
    Ping(Side),
    /// Notify the handler and start dispatching messages.
    Up(Arc<ProcessIdentity>),
    /// Notify the handler and stop dispatching messages from this process.
    Down(Arc<ProcessIdentity>, DisconnectReason),
    /// Notify the handler that a previously unreachable process is now known to be dead.
    Terminated(Arc<ProcessIdentity>),
}

#[derive(Debug)]
struct HalfLink {
    process: Arc<ProcessIdentity>,
    session: u64,
    last_received: Instant,
}

#[derive(Debug)]
enum Phase {
    Down {
        /// The last connected process, while it may still be alive.
        previous: Option<Arc<ProcessIdentity>>,
    },
    Up(Arc<ProcessIdentity>),
    Reconnecting {
        previous: Arc<ProcessIdentity>,
        deadline: Instant,
    },
}

#[derive(Debug)]
enum DialState {
    Scheduled(Instant),
    InProgress,
}

/// The link to one peer.
#[derive(Debug)]
pub(crate) struct Link {
    silence_timeout: Duration,
    session: u64,
    phase: Phase,
    outbound: Option<HalfLink>,
    inbound: Option<HalfLink>,
    dial: DialState,
    dial_failures: u32,
    ping_at: Instant,
    wake_at: Instant,
    late_ticks: u32,
}

impl Link {
    /// Creates a link that dials on its first tick. `session` must exceed every session number that
    /// this process has sent to the peer.
    pub(crate) fn new(silence_timeout: Duration, session: u64, now: Instant) -> Self {
        Self {
            silence_timeout,
            session,
            phase: Phase::Down { previous: None },
            outbound: None,
            inbound: None,
            dial: DialState::Scheduled(now),
            dial_failures: 0,
            ping_at: now,
            wake_at: now,
            late_ticks: 0,
        }
    }

    /// The time at which to deliver the next [`Event::Tick`].
    pub(crate) fn wake_at(&self) -> Instant {
        self.wake_at
    }

    /// The local session number to send in a handshake. For `Welcome`, read it after the
    /// `Connected` step.
    pub(crate) fn session(&self) -> u64 {
        self.session
    }

    /// The remote process, if the link is up.
    pub(crate) fn connected_peer(&self) -> Option<&Arc<ProcessIdentity>> {
        match &self.phase {
            Phase::Up(process) => Some(process),
            Phase::Down { .. } | Phase::Reconnecting { .. } => None,
        }
    }

    pub(crate) fn is_connected(&self, side: Side) -> bool {
        self.half(side).is_some()
    }

    /// Checks a new connection for conflicts with the existing connections.
    ///
    /// # Errors
    /// Returns the refusal to send. The conflicting connection may be dead but undetected, so the
    /// peer should retry.
    pub(crate) fn validate_connection(
        &self,
        process: &ProcessIdentity,
        session: u64,
    ) -> Result<(), Refusal> {
        let new = &process.identity;
        for existing in self.half_links() {
            let old = &existing.process.identity;
            let refusal = if old.id != new.id {
                let detail = format!("{:?} belongs to node {}", new.name, old.id);
                Refusal::new(Reason::NameTaken, detail)
            } else if new.boot < old.boot {
                let detail = format!("boot {} is older than connected boot {}", new.boot, old.boot);
                Refusal::new(Reason::StaleBoot, detail)
            } else if new.boot == old.boot && process.instance != existing.process.instance {
                let detail = format!("node {} is connected from {}", new.name, old.address);
                Refusal::new(Reason::DuplicateIdentity, detail)
            } else if process.is_same_process(&existing.process) && session < existing.session {
                let current = existing.session;
                let detail = format!("session {session} is older than connected session {current}");
                Refusal::new(Reason::StaleSession, detail)
            } else {
                continue;
            };
            return Err(refusal);
        }
        Ok(())
    }

    /// Restarts the silence timeout of `side`.
    pub(crate) fn on_received(&mut self, side: Side, now: Instant) {
        self.late_ticks = 0;
        if let Some(half) = self.half_mut(side) {
            half.last_received = now;
        }
    }

    /// Advances the link by one event.
    pub(crate) fn step(&mut self, now: Instant, event: Event, effects: &mut Vec<Effect>) {
        match event {
            Event::Connected { side, process, session } => {
                let new = HalfLink { process, session, last_received: now };
                self.on_connected(now, side, new, effects);
            }
            Event::DialFailed(failure) => {
                debug_assert!(matches!(self.dial, DialState::InProgress));
                debug_assert!(self.outbound.is_none());
                self.dial_later(now);
                match failure {
                    DialFailure::Refused => {
                        self.abort_reconnect(DisconnectReason::Refused, effects);
                        self.mark_terminated(effects);
                    }
                    DialFailure::Superseded => {}
                    DialFailure::Other => {
                        self.abort_reconnect(DisconnectReason::Unreachable, effects);
                    }
                }
            }
            Event::Lost { side } => self.on_lost(now, side, effects),
            Event::Tick => self.on_tick(now, effects),
            Event::Removed => {
                self.close_all(effects);
                self.mark_down(DisconnectReason::Removed, effects);
                self.mark_terminated(effects);
            }
        }
        self.schedule_wakeup(now);
        self.assert_invariants();
    }

    fn on_connected(&mut self, now: Instant, side: Side, new: HalfLink, effects: &mut Vec<Effect>) {
        debug_assert!(self.validate_connection(&new.process, new.session).is_ok());
        if side == Side::Outbound {
            debug_assert!(matches!(self.dial, DialState::InProgress));
            self.dial = DialState::Scheduled(now);
            self.dial_failures = 0;
        }
        // Find connections that the peer has abandoned or that predate its restart.
        let stale = Side::BOTH.map(|existing| {
            self.half(existing).is_some_and(|old| {
                existing == side
                    || !old.process.is_same_process(&new.process)
                    || old.session < new.session
            })
        });
        if stale != [false, false] {
            self.end_session(now, effects);
            for (side, stale) in Side::BOTH.into_iter().zip(stale) {
                if stale {
                    self.close(side, effects);
                }
            }
        }
        if let Phase::Reconnecting { previous, .. } = &self.phase
            && !previous.is_same_process(&new.process)
        {
            self.mark_down(DisconnectReason::Restarted, effects);
        }
        if let Phase::Down { previous: Some(previous) } = &self.phase
            && !previous.is_same_process(&new.process)
        {
            self.mark_terminated(effects);
        }
        let process = Arc::clone(&new.process);
        *self.half_mut(side) = Some(new);
        match (&self.outbound, &self.inbound) {
            (Some(_), Some(_)) => {
                self.mark_down(DisconnectReason::Reset, effects);
                self.phase = Phase::Up(Arc::clone(&process));
                effects.push(Effect::Up(process));
            }
            // The peer is alive, so skip the backoff.
            (None, _) => self.dial_now(effects),
            (Some(_), None) => {}
        }
    }

    fn on_lost(&mut self, now: Instant, side: Side, effects: &mut Vec<Effect>) {
        if self.half_mut(side).take().is_none() {
            return;
        }
        if let Phase::Up(_) = self.phase {
            self.end_session(now, effects);
            self.dial_failures = 0;
            self.dial_now(effects);
        } else if side == Side::Outbound {
            self.dial_later(now);
        }
    }

    fn on_tick(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        let ping_interval = self.silence_timeout / PINGS_PER_TIMEOUT;
        if now > self.wake_at + ping_interval && self.late_ticks < MAX_LATE_TICKS {
            // This process stalled, so data from the peer may be waiting unread in the socket.
            self.late_ticks += 1;
            for side in Side::BOTH {
                if let Some(half) = self.half_mut(side) {
                    half.last_received = now;
                }
            }
            self.ping_at = now;
        }
        if self.half_links().any(|half| half.last_received + self.silence_timeout <= now) {
            self.close_all(effects);
            if let DialState::Scheduled(_) = self.dial {
                self.dial_later(now);
            }
            match self.phase {
                Phase::Up(_) => self.mark_down(DisconnectReason::TimedOut, effects),
                Phase::Reconnecting { .. } => {
                    self.mark_down(DisconnectReason::Unreachable, effects);
                }
                Phase::Down { .. } => {}
            }
        }
        if let Phase::Reconnecting { deadline, .. } = self.phase
            && deadline <= now
        {
            self.abort_reconnect(DisconnectReason::Unreachable, effects);
        }
        if let DialState::Scheduled(at) = self.dial
            && at <= now
            && self.outbound.is_none()
        {
            self.dial_now(effects);
        }
        if self.ping_at <= now {
            self.ping_at = now + ping_interval;
            let to_ping = Side::BOTH.into_iter().filter(|side| self.is_connected(*side));
            effects.extend(to_ping.map(Effect::Ping));
        }
    }

    /// If the link is up, closes both connections and enters `Reconnecting`.
    fn end_session(&mut self, now: Instant, effects: &mut Vec<Effect>) {
        if let Phase::Up(previous) = &self.phase {
            let deadline = now + self.silence_timeout;
            self.phase = Phase::Reconnecting { previous: Arc::clone(previous), deadline };
            self.close_all(effects);
        }
    }

    /// Closes both connections and starts a new session.
    fn close_all(&mut self, effects: &mut Vec<Effect>) {
        self.session += 1;
        for side in Side::BOTH {
            self.close(side, effects);
        }
    }

    fn close(&mut self, side: Side, effects: &mut Vec<Effect>) {
        if self.half_mut(side).take().is_some() {
            effects.push(Effect::Close(side));
        }
    }

    /// Marks the link down if it is reconnecting.
    fn abort_reconnect(&mut self, reason: DisconnectReason, effects: &mut Vec<Effect>) {
        if let Phase::Reconnecting { .. } = self.phase {
            self.mark_down(reason, effects);
        }
    }

    fn mark_down(&mut self, reason: DisconnectReason, effects: &mut Vec<Effect>) {
        if let Phase::Up(previous) | Phase::Reconnecting { previous, .. } = &self.phase {
            let previous = Arc::clone(previous);
            let possibly_alive =
                matches!(reason, DisconnectReason::Unreachable | DisconnectReason::TimedOut)
                    .then(|| Arc::clone(&previous));
            self.phase = Phase::Down { previous: possibly_alive };
            effects.push(Effect::Down(previous, reason));
        }
    }

    /// Emits `Terminated` if the link is down and the previous process was considered possibly
    /// alive.
    fn mark_terminated(&mut self, effects: &mut Vec<Effect>) {
        if let Phase::Down { previous } = &mut self.phase {
            effects.extend(previous.take().map(Effect::Terminated));
        }
    }

    fn dial_now(&mut self, effects: &mut Vec<Effect>) {
        if let DialState::Scheduled(_) = self.dial {
            self.dial = DialState::InProgress;
            effects.push(Effect::Dial);
        }
    }

    fn dial_later(&mut self, now: Instant) {
        let backoff = MIN_BACKOFF.saturating_mul(1 << self.dial_failures.min(10)).min(MAX_BACKOFF);
        self.dial_failures = self.dial_failures.saturating_add(1);
        self.dial = DialState::Scheduled(now + backoff);
    }

    fn schedule_wakeup(&mut self, now: Instant) {
        let mut wake = now + self.silence_timeout;
        let mut consider = |at: Instant| wake = wake.min(at);
        for half in self.half_links() {
            consider(self.ping_at.max(now));
            consider(half.last_received + self.silence_timeout);
        }
        if let Phase::Reconnecting { deadline, .. } = self.phase {
            consider(deadline);
        }
        if let DialState::Scheduled(at) = self.dial
            && self.outbound.is_none()
        {
            consider(at);
        }
        self.wake_at = wake;
    }

    fn assert_invariants(&self) {
        if let Phase::Up(process) = &self.phase {
            let [outbound, inbound] =
                Side::BOTH.map(|side| self.half(side).expect("an up link has both connections"));
            assert!(outbound.process.is_same_process(process));
            assert!(inbound.process.is_same_process(process));
            assert_eq!(outbound.session, inbound.session);
        }
        assert!(self.outbound.is_none() || matches!(self.dial, DialState::Scheduled(_)));
    }

    fn half_links(&self) -> impl Iterator<Item = &HalfLink> {
        self.outbound.iter().chain(&self.inbound)
    }

    fn half(&self, side: Side) -> Option<&HalfLink> {
        match side {
            Side::Outbound => self.outbound.as_ref(),
            Side::Inbound => self.inbound.as_ref(),
        }
    }

    fn half_mut(&mut self, side: Side) -> &mut Option<HalfLink> {
        match side {
            Side::Outbound => &mut self.outbound,
            Side::Inbound => &mut self.inbound,
        }
    }
}
