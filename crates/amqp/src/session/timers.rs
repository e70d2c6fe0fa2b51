//! Session timers: the handshake timeout, heartbeats and the close timeout.

use super::{Phase, Session};

/// Initial interval of the heartbeats that probe a blocked connection, regardless of the negotiated
/// interval. Its socket is not read, and a FIN may be stuck behind unread data, so only a failed
/// write reveals a disconnect.
const MIN_PROBE_INTERVAL_MS: u64 = 2_000;
/// The interval grows to this during a long alarm.
const MAX_PROBE_INTERVAL_MS: u64 = 30_000;

/// The deadlines of a session, in milliseconds on the driver's monotonic clock.
#[derive(Debug)]
pub(super) struct Timers {
    pub(super) now: u64,
    /// No acknowledgement deadline of any channel is earlier than this.
    pub(super) next_ack_check: u64,
    /// The deadline for sending `open-ok`.
    handshake_deadline: Option<u64>,
    /// When the connection is closed regardless of the client.
    close_deadline: Option<u64>,
    /// The negotiated interval; 0 means disabled.
    heartbeat_ms: u64,
    next_heartbeat_check: u64,
    /// Total bytes read and queued as of the last heartbeat check.
    last_read_total: u64,
    last_queued_total: u64,
    /// The time of the last heartbeat check that found new input or paused reading.
    last_received_at: u64,
    /// When the connection was last not blocked. The probe interval grows from this time.
    last_unblocked_at: u64,
    next_probe: u64,
}

impl Timers {
    pub(super) fn new(now: u64, handshake_timeout: u64) -> Self {
        Self {
            now,
            next_ack_check: u64::MAX,
            handshake_deadline: Some(now.saturating_add(handshake_timeout)),
            close_deadline: None,
            heartbeat_ms: 0,
            next_heartbeat_check: u64::MAX,
            last_read_total: 0,
            last_queued_total: 0,
            last_received_at: now,
            last_unblocked_at: now,
            next_probe: now + MIN_PROBE_INTERVAL_MS,
        }
    }

    pub(super) fn set_heartbeat(&mut self, seconds: u16) {
        self.heartbeat_ms = u64::from(seconds) * 1000;
        self.last_received_at = self.now;
        self.next_heartbeat_check = match seconds {
            0 => u64::MAX,
            _ => self.now + self.heartbeat_ms / 2,
        };
    }

    pub(super) fn heartbeat_secs(&self) -> u64 {
        self.heartbeat_ms / 1000
    }

    pub(super) fn end_handshake(&mut self) {
        self.handshake_deadline = None;
    }

    pub(super) fn close_within(&mut self, ms: u64) {
        self.close_deadline = Some(self.now + ms);
        self.handshake_deadline = None;
    }
}

impl Session {
    /// The latest time for the next call of [`Session::on_tick`]; `u64::MAX` if no timer is set.
    pub fn deadline(&self) -> u64 {
        let timers = &self.timers;
        let next_probe = self.alarm.blocked.then_some(timers.next_probe);
        let optional = [timers.close_deadline, timers.handshake_deadline, next_probe];
        let earliest = optional.into_iter().flatten().min().unwrap_or(u64::MAX);
        earliest.min(timers.next_heartbeat_check).min(timers.next_ack_check)
    }

    /// The time last set by the driver.
    pub(crate) fn now_ms(&self) -> u64 {
        self.timers.now
    }

    /// Updates the time without acting on deadlines. Call it before [`Session::on_reply`], so that
    /// the wait for a reply does not count towards a timeout that the reply starts.
    pub fn set_time(&mut self, now_ms: u64) {
        self.timers.now = now_ms;
    }

    /// Advances the time and handles expired timers. Cheap if nothing is due, so it may be called
    /// before each batch.
    ///
    /// `now_ms` uses the same clock as [`Session::new`], and `read_total` counts all bytes read.
    /// `reading` is `false` while the driver has paused reading; missed heartbeats are ignored
    /// then.
    pub fn on_tick(&mut self, now_ms: u64, read_total: u64, reading: bool) {
        self.timers.now = now_ms;
        if self.timers.close_deadline.take_if(|deadline| *deadline <= now_ms).is_some() {
            self.close_now("closing timeout");
        }
        if self.timers.handshake_deadline.take_if(|deadline| *deadline <= now_ms).is_some() {
            self.close_now("handshake timeout");
        }
        if self.timers.next_ack_check <= now_ms {
            self.check_ack_timeouts();
        }
        if !self.alarm.blocked {
            (self.timers.last_unblocked_at, self.timers.next_probe) =
                (now_ms, now_ms + MIN_PROBE_INTERVAL_MS);
        } else if self.timers.next_probe <= now_ms {
            let backoff = ((now_ms - self.timers.last_unblocked_at) / 3)
                .clamp(MIN_PROBE_INTERVAL_MS, MAX_PROBE_INTERVAL_MS);
            self.timers.next_probe = now_ms + backoff;
            if self.outbox.is_empty() {
                self.outbox.write_heartbeat();
            }
        }
        if self.timers.next_heartbeat_check > now_ms {
            return;
        }
        self.timers.next_heartbeat_check = now_ms + (self.timers.heartbeat_ms / 2).max(1);
        if self.phase == Phase::Closed {
            self.timers.next_heartbeat_check = u64::MAX;
            return;
        }
        if self.timers.last_read_total != read_total || !reading || !self.wants_read() {
            self.timers.last_read_total = read_total;
            self.timers.last_received_at = now_ms;
        } else if now_ms - self.timers.last_received_at >= 2 * self.timers.heartbeat_ms {
            let seconds = self.timers.heartbeat_secs();
            self.close_now(&format!("missed heartbeats from client, timeout: {seconds}s"));
            return;
        }
        // A heartbeat is pointless while earlier output is still buffered.
        if self.outbox.is_empty() && self.outbox.queued_total() == self.timers.last_queued_total {
            self.outbox.write_heartbeat();
        }
        self.timers.last_queued_total = self.outbox.queued_total();
    }
}
