//! Time: the handshake's limit, heartbeats both ways, the end of waiting for `close-ok`.

use super::{Phase, Session};

/// Interval of heartbeats to a blocked connection, whatever was negotiated. Its socket is not
/// read, and a FIN may be stuck behind unread data, so only a failed write reveals a hang-up.
const PROBE_MS: u64 = 2_000;
/// The interval grows to this during a long alarm.
const PROBE_MAX_MS: u64 = 30_000;

/// All that depends on the time, which is in milliseconds of the driver's monotonic clock.
#[derive(Debug)]
pub(super) struct Clock {
    pub(super) now: u64,
    /// No acknowledgement deadline of any channel is earlier than this.
    pub(super) ack_check: u64,
    /// `open-ok` must have been sent by then.
    handshake_end: Option<u64>,
    /// The connection ends then, whatever the client does.
    end: Option<u64>,
    /// Negotiated interval; 0 is none.
    heartbeat_ms: u64,
    /// When the next look at the traffic is due.
    look: u64,
    /// What had been read and queued at the last look.
    read: u64,
    queued: u64,
    /// When something was read, as far as the looks tell.
    heard: u64,
    /// When the connection was last not blocked, and when it is probed next if it is.
    unblocked: u64,
    probe: u64,
}

impl Clock {
    pub(super) fn new(now: u64, handshake_timeout: u64) -> Self {
        Self {
            now,
            ack_check: u64::MAX,
            handshake_end: Some(now.saturating_add(handshake_timeout)),
            end: None,
            heartbeat_ms: 0,
            look: u64::MAX,
            read: 0,
            queued: 0,
            heard: now,
            unblocked: now,
            probe: now + PROBE_MS,
        }
    }

    pub(super) fn set_heartbeat(&mut self, seconds: u16) {
        self.heartbeat_ms = u64::from(seconds) * 1000;
        self.heard = self.now;
        self.look = match seconds {
            0 => u64::MAX,
            _ => self.now + self.heartbeat_ms / 2,
        };
    }

    pub(super) fn heartbeat_s(&self) -> u64 {
        self.heartbeat_ms / 1000
    }

    pub(super) fn end_handshake(&mut self) {
        self.handshake_end = None;
    }

    pub(super) fn close_within(&mut self, ms: u64) {
        self.end = Some(self.now + ms);
        self.handshake_end = None;
    }
}

impl Session {
    /// When [`Session::on_tick`] is to be called at the latest; `u64::MAX` for never.
    pub fn deadline(&self) -> u64 {
        let clock = &self.clock;
        let end = clock.end.unwrap_or(u64::MAX).min(clock.handshake_end.unwrap_or(u64::MAX));
        let probe = if self.alarm.blocks { clock.probe } else { u64::MAX };
        end.min(clock.look).min(clock.ack_check).min(probe)
    }

    /// The time that the session was last told.
    pub(crate) fn time(&self) -> u64 {
        self.clock.now
    }

    /// Updates the time without acting on deadlines. Call it before [`Session::on_reply`], so that
    /// the wait for a reply does not count towards a timeout that the reply starts.
    pub fn set_time(&mut self, now_ms: u64) {
        self.clock.now = now_ms;
    }

    /// Tells the time, in the milliseconds of [`Session::new`], and how many bytes were ever read.
    /// `reading`: the driver has not stopped reading of its own accord, so that silence is the
    /// client's.
    ///
    /// Cheap if nothing is due, so it may be called before each batch.
    pub fn on_tick(&mut self, now_ms: u64, read_total: u64, reading: bool) {
        self.clock.now = now_ms;
        if self.clock.end.is_some_and(|end| end <= now_ms) {
            self.clock.end = None;
            self.close_now("closing timeout");
        }
        if self.clock.handshake_end.is_some_and(|end| end <= now_ms) {
            self.clock.handshake_end = None;
            self.close_now("handshake timeout");
        }
        if self.clock.ack_check <= now_ms {
            self.check_ack_timeouts();
        }
        if !self.alarm.blocks {
            (self.clock.unblocked, self.clock.probe) = (now_ms, now_ms + PROBE_MS);
        } else if self.clock.probe <= now_ms {
            let backoff = ((now_ms - self.clock.unblocked) / 3).clamp(PROBE_MS, PROBE_MAX_MS);
            self.clock.probe = now_ms + backoff;
            if self.outbox.is_empty() {
                self.outbox.heartbeat();
            }
        }
        if self.clock.look > now_ms {
            return;
        }
        self.clock.look = now_ms + (self.clock.heartbeat_ms / 2).max(1);
        if self.phase == Phase::Closed {
            self.clock.look = u64::MAX;
            return;
        }
        if self.clock.read != read_total || !reading || !self.takes_input() {
            self.clock.read = read_total;
            self.clock.heard = now_ms;
        } else if now_ms - self.clock.heard >= 2 * self.clock.heartbeat_ms {
            let seconds = self.clock.heartbeat_s();
            self.close_now(&format!("missed heartbeats from client, timeout: {seconds}s"));
            return;
        }
        // while bytes are stuck, one more would not help
        if self.outbox.is_empty() && self.outbox.queued_total() == self.clock.queued {
            self.outbox.heartbeat();
        }
        self.clock.queued = self.outbox.queued_total();
    }
}
