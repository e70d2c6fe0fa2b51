//! The deadlines of a session, in milliseconds on the driver's monotonic clock.

use std::time::Duration;

use crate::outbox::Outbox;

/// Initial interval of the heartbeats that probe a blocked connection, regardless of the negotiated
/// interval. Its socket is not read, and a FIN may be stuck behind unread data, so only a failed
/// write reveals a disconnect.
const MIN_PROBE_INTERVAL_MS: u64 = 2_000;
/// The interval grows to this during a long alarm.
const MAX_PROBE_INTERVAL_MS: u64 = 30_000;
const NEVER: u64 = u64::MAX;

/// The handshake timeout, the close timeout and heartbeats.
#[derive(Debug)]
pub struct Timers {
    now: u64,
    /// The Unix time at which `now` was 0.
    epoch_ms: u64,
    /// When [`Protocol::on_deadline`](crate::protocol::Protocol::on_deadline) is called, once.
    pub protocol_deadline: u64,
    /// When the connection is closed regardless of the client, and why.
    close: Option<(u64, &'static str)>,
    /// A heartbeat is sent at this interval unless something else was.
    send_interval: u64,
    next_send_check: u64,
    last_queued_total: u64,
    /// How long the client may be silent.
    receive_timeout: u64,
    /// Not moved by every read, which would reset the driver's timer each time.
    next_receive_check: u64,
    last_read_total: u64,
    /// When input was last received, or reading was paused.
    last_received_at: u64,
    last_paused_at: u64,
    /// When the connection was last not blocked. The probe interval grows from this time.
    last_unblocked_at: u64,
    next_probe: u64,
}

/// The timers that have expired.
#[derive(Debug, Default)]
pub(crate) struct Due {
    pub(crate) close: Option<&'static str>,
    pub(crate) silence: Option<String>,
    pub(crate) protocol_deadline: bool,
    pub(crate) heartbeat: bool,
}

impl Timers {
    pub(crate) fn new(now: u64, handshake_timeout: u64) -> Self {
        Self {
            now,
            epoch_ms: 0,
            protocol_deadline: NEVER,
            close: Some((now.saturating_add(handshake_timeout), "handshake timeout")),
            send_interval: 0,
            next_send_check: NEVER,
            last_queued_total: 0,
            receive_timeout: 0,
            next_receive_check: NEVER,
            last_read_total: 0,
            last_received_at: now,
            last_paused_at: now,
            last_unblocked_at: now,
            next_probe: now + MIN_PROBE_INTERVAL_MS,
        }
    }

    /// The time last set by the driver.
    pub fn now(&self) -> u64 {
        self.now
    }

    /// When reading was last paused, or output was waiting to be written. The client may have been
    /// unable to respond until then.
    pub fn last_paused_at(&self) -> u64 {
        self.last_paused_at
    }

    /// Milliseconds since the Unix epoch.
    pub fn wall_time(&self) -> u64 {
        self.epoch_ms + self.now
    }

    /// Updates the time without acting on deadlines, so that the wait for a reply does not count
    /// towards a timeout that the reply starts.
    pub(crate) fn set_time(&mut self, now: u64) {
        self.now = now;
    }

    pub(crate) fn set_wall_time(&mut self, wall_time: u64) {
        self.epoch_ms = wall_time.saturating_sub(self.now);
    }

    /// Promises the client output at least every `send_interval`, and closes the connection after
    /// `receive_timeout` without input. 0 disables either.
    pub fn set_heartbeats(&mut self, send_interval: u64, receive_timeout: u64) {
        let after = |delay| if delay == 0 { NEVER } else { self.now + delay };
        (self.next_send_check, self.next_receive_check) =
            (after(send_interval / 2), after(receive_timeout));
        (self.send_interval, self.receive_timeout) = (send_interval / 2, receive_timeout);
        self.last_received_at = self.now;
    }

    pub fn end_handshake(&mut self) {
        self.close = None;
    }

    pub fn close_within(&mut self, ms: u64) {
        self.close = Some((self.now + ms, "closing timeout"));
    }

    pub(crate) fn deadline(&self, is_blocked: bool) -> u64 {
        let close = self.close.map_or(NEVER, |(at, _)| at);
        let probe = if is_blocked { self.next_probe } else { NEVER };
        let heartbeat = self.next_send_check.min(self.next_receive_check);
        close.min(probe).min(heartbeat).min(self.protocol_deadline)
    }

    /// When the next heartbeat may be due while a reply is pending.
    pub(crate) fn next_keep_alive(&self, is_running: bool) -> u64 {
        self.next_send_check.min(if is_running { self.next_probe } else { NEVER })
    }

    pub(crate) fn advance(
        &mut self,
        now: u64,
        read_total: u64,
        is_reading: bool,
        is_blocked: bool,
        outbox: &Outbox,
    ) -> Due {
        self.now = now;
        if !is_reading || !outbox.is_empty() {
            self.last_paused_at = now;
        }
        let close = self.close.take_if(|(at, _)| *at <= now).map(|(_, reason)| reason);
        let mut due = Due { close, ..Due::default() };
        if self.protocol_deadline <= now {
            (self.protocol_deadline, due.protocol_deadline) = (NEVER, true);
        }
        // If the server itself was suspended, the client's heartbeats may be waiting to be read.
        let is_late = self.next_receive_check.saturating_add(1000) < now;
        if std::mem::replace(&mut self.last_read_total, read_total) != read_total
            || !is_reading
            || is_late
        {
            self.last_received_at = now;
        }
        if self.next_receive_check <= now {
            self.next_receive_check = self.last_received_at + self.receive_timeout;
            if self.next_receive_check <= now {
                self.next_receive_check = NEVER;
                let timeout = Duration::from_millis(self.receive_timeout);
                due.silence = Some(format!("missed heartbeats from client for {timeout:?}"));
            }
        }
        if is_blocked {
            due.heartbeat = self.is_probe_due(now);
        } else {
            self.on_unblocked(now);
        }
        due.heartbeat |= self.is_heartbeat_due(now, outbox);
        // A heartbeat is pointless while earlier output is still buffered.
        due.heartbeat &= outbox.is_empty();
        due
    }

    pub(crate) fn on_unblocked(&mut self, now: u64) {
        if self.last_unblocked_at < now {
            (self.last_unblocked_at, self.next_probe) = (now, now + MIN_PROBE_INTERVAL_MS);
        }
    }

    /// Whether a connection that is not being read should send a heartbeat. That reveals a disconnect,
    /// and answers the pings of an MQTT client in time.
    pub(crate) fn is_probe_due(&mut self, now: u64) -> bool {
        if now < self.next_probe {
            return false;
        }
        let limit = if self.receive_timeout == 0 { u64::MAX } else { self.receive_timeout };
        let backoff = (now - self.last_unblocked_at).min(limit) / 3;
        self.next_probe = now + backoff.clamp(MIN_PROBE_INTERVAL_MS, MAX_PROBE_INTERVAL_MS);
        true
    }

    /// Whether a send interval has ended in which nothing was sent. Starts the next one.
    pub(crate) fn is_heartbeat_due(&mut self, now: u64, outbox: &Outbox) -> bool {
        if now < self.next_send_check {
            return false;
        }
        self.next_send_check = now + self.send_interval;
        let queued = outbox.queued_total();
        std::mem::replace(&mut self.last_queued_total, queued) == queued
    }

    pub(crate) fn on_heartbeat_written(&mut self, outbox: &Outbox) {
        self.last_queued_total = outbox.queued_total();
    }
}
