//! The active node's side of the replication session.
//!
//! ```text
//!   Syncing ── all chunks acked; backlog small or timeout ──► Sent (confirms are paused)
//!                                                              │ SyncDone sent
//!                                                              ▼
//!   InSync ◄── InSync received ── Persisting ◄── acked ── AwaitingSyncAck
//!
//!   any phase ── timeout, no memory, closed, protocol violation, read error ──► Lost
//! ```
//!
//! Requests are numbered and acknowledged in order. The backup times out based on the oldest
//! unacknowledged request, so an idle backup never times out.
//!
//! The initial sync sends the existing data in chunks, interleaved with the *live batches* appended
//! in the meantime. The *backlog* is the unacknowledged data. `SyncDone` is sent when the backlog
//! is small, so that confirms pause for one round trip rather than for the whole sync. Under steady
//! load the backlog may never be small, so `SyncDone` is also sent after a timeout. Publishers then
//! receive no confirms and the backlog drains. [`Limits::max_backlog`] bounds how long that takes.

use std::collections::VecDeque;

use bytes::Bytes;
use model::time::Millis;

use crate::replication::message::{ActiveMessage, BackupMessage, Request, RequestNumber};
use crate::sequence::ActivationSequence;

/// Timeouts and flow control limits of a replication session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// How long a request may remain unacknowledged (`journal.backup_timeout`, default 3 s).
    pub backup_timeout: Millis,
    /// Limit on unacknowledged bytes of initial sync chunks (default 4 MiB).
    pub sync_window: usize,
    /// `SyncDone` is sent once at most this many bytes are unacknowledged (default 256 KiB).
    pub sync_done_threshold: usize,
    /// `SyncDone` is sent regardless this long after the last chunk is acknowledged (default 500
    /// ms).
    pub sync_done_timeout: Millis,
    /// Unacknowledged bytes of live batches above which publishers are throttled, until the backlog
    /// drops to half (default 8 MiB). Chunks are bounded by `sync_window` instead.
    pub max_backlog: usize,
    /// Replaces `backup_timeout` while publishers are throttled and memory is exhausted (default
    /// 1 s). A healthy backup absorbs a burst within this time.
    pub backlog_timeout: Millis,
}

impl Limits {
    pub const DEFAULT: Self = Self {
        backup_timeout: Millis(3000),
        sync_window: 4 << 20,
        sync_done_threshold: 256 << 10,
        sync_done_timeout: Millis(500),
        max_backlog: 8 << 20,
        backlog_timeout: Millis(1000),
    };
}

/// An action for the driver to execute, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    Send(ActiveMessage),
    /// Read the next initial sync chunk and pass it to [`Sender::send_chunk`].
    ReadChunk,
    /// Start (`true`) or stop throttling publishers.
    Throttle(bool),
    /// Report to the activation state machine that all chunks were sent
    /// ([`crate::event::Event::CopySent`]).
    SyncSent,
    /// Report to the activation state machine that the backup is in sync.
    InSync,
    /// All batches up to this position are durable on the backup.
    Acked(u64),
    /// Close the connection and report the loss of the backup. Emitted once, as the last effect.
    Lost(LossReason),
}

/// The reason a backup was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LossReason {
    /// The connection ended.
    #[error("the connection was closed")]
    Closed,
    /// A request was not acknowledged within `backup_timeout`.
    #[error("no acknowledgement within journal.backup_timeout")]
    Timeout,
    /// The unacknowledged requests took too much memory.
    #[error("it lags, and the backlogs of all pairs fill a quarter of memory.limit")]
    Backlog,
    /// The backup sent an unexpected or out-of-order message.
    #[error("the backup sent an unexpected message")]
    ProtocolViolation,
    /// The initial sync failed to read local data.
    #[error("the initial sync failed to read local data")]
    Unreadable,
}

/// The sender's protocol state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Sending chunks.
    Syncing {
        all_sent: bool,
        reading: bool,
    },
    /// [`Effect::SyncSent`] was emitted. Waiting for [`Sender::send_sync_done`].
    Sent,
    /// `SyncDone` was sent with this number.
    AwaitingSyncAck(RequestNumber),
    /// `SyncDone` was acknowledged. Waiting for the backup's `InSync`.
    Persisting,
    InSync,
    Lost,
}

/// A request in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct UnackedRequest {
    number: RequestNumber,
    sent_at: Millis,
    bytes: usize,
    is_chunk: bool,
    /// Set for batches only.
    position: Option<u64>,
}

/// The active node's protocol state machine for one backup, from acceptance to loss. Times must
/// come from a monotonic clock.
#[derive(Debug, Clone)]
pub struct Sender {
    limits: Limits,
    phase: Phase,
    last_sent: RequestNumber,
    unacked: VecDeque<UnackedRequest>,
    unacked_bytes: usize,
    unacked_chunk_bytes: usize,
    throttled: bool,
    /// When all chunks were first seen to be acknowledged.
    chunks_acked_since: Option<Millis>,
    /// The position of the last acknowledged batch.
    acked_position: Option<u64>,
}

impl Sender {
    /// Starts the session with an accepted backup. The caller must determine the data to sync
    /// atomically with this call, and pass all later batches to [`Sender::send_batch`].
    pub fn new(limits: Limits, out: &mut Vec<Effect>) -> Self {
        let mut sender = Self {
            limits,
            phase: Phase::Syncing { all_sent: false, reading: false },
            last_sent: RequestNumber(0),
            unacked: VecDeque::new(),
            unacked_bytes: 0,
            unacked_chunk_bytes: 0,
            throttled: false,
            chunks_acked_since: None,
            acked_position: None,
        };
        out.push(Effect::Send(ActiveMessage::Accepted));
        sender.advance_sync(out);
        sender
    }

    /// Completes [`Effect::ReadChunk`] with `(keyspace, offset, bytes)`, or `None` if no chunks
    /// remain.
    ///
    /// # Panics
    /// Panics if no chunk was requested.
    pub fn send_chunk(
        &mut self,
        now: Millis,
        chunk: Option<(u64, u64, Bytes)>,
        out: &mut Vec<Effect>,
    ) {
        match &mut self.phase {
            Phase::Lost => return,
            Phase::Syncing { all_sent, reading } => {
                assert!(*reading, "no chunk was requested");
                (*reading, *all_sent) = (false, chunk.is_none());
            }
            Phase::Sent | Phase::AwaitingSyncAck(_) | Phase::Persisting | Phase::InSync => {
                panic!("no chunk was requested")
            }
        }
        if let Some((keyspace, offset, bytes)) = chunk {
            self.send_request(now, Request::Chunk { keyspace, offset, bytes }, out);
        }
        self.advance_sync(out);
    }

    /// Sends a live batch. Call in journal order and only after the local journal has accepted the
    /// batch, so that the backup never holds a rejected batch.
    pub fn send_batch(&mut self, now: Millis, position: u64, bytes: Bytes, out: &mut Vec<Effect>) {
        if self.phase != Phase::Lost {
            self.send_request(now, Request::Batch { position, bytes }, out);
        }
    }

    /// Sends `SyncDone`. Call once confirms are paused.
    ///
    /// # Panics
    /// Panics unless [`Effect::SyncSent`] was emitted.
    pub fn send_sync_done(
        &mut self,
        now: Millis,
        sequence: ActivationSequence,
        out: &mut Vec<Effect>,
    ) {
        if self.phase == Phase::Lost {
            return;
        }
        assert_eq!(self.phase, Phase::Sent, "SyncDone must follow SyncSent");
        let number = self.send_request(now, Request::SyncDone { sequence }, out);
        self.phase = Phase::AwaitingSyncAck(number);
    }

    /// Notifies the backup that the active node has begun to stop.
    pub fn send_stopping(&mut self, out: &mut Vec<Effect>) {
        if self.phase != Phase::Lost {
            out.push(Effect::Send(ActiveMessage::Stopping));
        }
    }

    /// Handles a message from the backup.
    pub fn on_message(&mut self, message: &BackupMessage, out: &mut Vec<Effect>) {
        match message {
            _ if self.phase == Phase::Lost => {}
            BackupMessage::LookupResult(..) => {}
            BackupMessage::Durable(number) => self.on_ack(*number, out),
            BackupMessage::InSync if self.phase == Phase::Persisting => {
                self.phase = Phase::InSync;
                out.push(Effect::InSync);
                // Earlier acknowledgements now count towards confirms.
                out.extend(self.acked_position.map(Effect::Acked));
            }
            BackupMessage::InSync | BackupMessage::Register { .. } => {
                self.mark_lost(LossReason::ProtocolViolation, out);
            }
        }
    }

    /// Handles the loss of the connection.
    pub fn on_closed(&mut self, out: &mut Vec<Effect>) {
        self.mark_lost(LossReason::Closed, out);
    }

    /// Handles a lack of memory for the backlogs of all sessions. Throttling cannot prevent it,
    /// because a publisher stops waiting when it times out or its queue is deleted. The session
    /// ends unless its own backlog is small or recent.
    pub fn on_memory_exhausted(&mut self, now: Millis, out: &mut Vec<Effect>) {
        let is_old = |since: Millis| since.0 + self.limits.backlog_timeout.0 <= now.0;
        if self.throttled && self.unacked_since().is_some_and(is_old) {
            self.mark_lost(LossReason::Backlog, out);
        }
    }

    /// Ends the session because the requested chunk could not be read.
    pub fn on_read_failed(&mut self, out: &mut Vec<Effect>) {
        self.mark_lost(LossReason::Unreadable, out);
    }

    /// Checks the timeouts. Call periodically and at [`Sender::deadline`].
    pub fn tick(&mut self, now: Millis, out: &mut Vec<Effect>) {
        if self.deadline().is_some_and(|deadline| now >= deadline) {
            return self.mark_lost(LossReason::Timeout, out);
        }
        if matches!(self.phase, Phase::Syncing { all_sent: true, .. })
            && self.unacked_chunk_bytes == 0
        {
            let since = *self.chunks_acked_since.get_or_insert(now);
            if since.0 + self.limits.sync_done_timeout.0 <= now.0 {
                self.phase = Phase::Sent;
                out.push(Effect::SyncSent);
            }
        }
    }

    /// Changes the timeout, including for requests in flight.
    pub fn set_backup_timeout(&mut self, timeout: Millis) {
        self.limits.backup_timeout = timeout;
    }

    /// Returns when the backup times out unless it acknowledges a request.
    pub fn deadline(&self) -> Option<Millis> {
        let oldest = self.unacked.front()?;
        Some(Millis(oldest.sent_at.0.saturating_add(self.limits.backup_timeout.0)))
    }

    /// Returns when the oldest unacknowledged request was sent.
    pub fn unacked_since(&self) -> Option<Millis> {
        self.unacked.front().map(|oldest| oldest.sent_at)
    }

    pub fn unacked_bytes(&self) -> usize {
        self.unacked_bytes
    }

    fn unacked_live_bytes(&self) -> usize {
        self.unacked_bytes - self.unacked_chunk_bytes
    }

    fn send_request(
        &mut self,
        now: Millis,
        request: Request,
        out: &mut Vec<Effect>,
    ) -> RequestNumber {
        self.last_sent = RequestNumber(self.last_sent.0 + 1);
        let bytes = request.size();
        let (is_chunk, position) = match &request {
            Request::Chunk { .. } => (true, None),
            Request::Batch { position, .. } => (false, Some(*position)),
            Request::SyncDone { .. } => (false, None),
        };
        let number = self.last_sent;
        self.unacked.push_back(UnackedRequest { number, sent_at: now, bytes, is_chunk, position });
        self.unacked_bytes += bytes;
        self.unacked_chunk_bytes += if is_chunk { bytes } else { 0 };
        out.push(Effect::Send(ActiveMessage::Request(number, request)));
        if !self.throttled && self.unacked_live_bytes() > self.limits.max_backlog {
            self.throttled = true;
            out.push(Effect::Throttle(true));
        }
        number
    }

    fn on_ack(&mut self, through: RequestNumber, out: &mut Vec<Effect>) {
        let is_outstanding = self.unacked.front().is_some_and(|oldest| oldest.number <= through);
        if !is_outstanding || through > self.last_sent {
            return self.mark_lost(LossReason::ProtocolViolation, out);
        }
        while let Some(oldest) = self.unacked.pop_front_if(|oldest| oldest.number <= through) {
            self.unacked_bytes -= oldest.bytes;
            self.unacked_chunk_bytes -= if oldest.is_chunk { oldest.bytes } else { 0 };
            self.acked_position = oldest.position.or(self.acked_position);
            if self.phase == Phase::AwaitingSyncAck(oldest.number) {
                self.phase = Phase::Persisting;
            }
        }
        if self.throttled && self.unacked_live_bytes() <= self.limits.max_backlog / 2 {
            self.throttled = false;
            out.push(Effect::Throttle(false));
        }
        if self.phase == Phase::InSync {
            out.extend(self.acked_position.map(Effect::Acked));
        }
        self.advance_sync(out);
    }

    /// Requests the next chunk if the window allows, or reports that the sync has been sent.
    fn advance_sync(&mut self, out: &mut Vec<Effect>) {
        let Phase::Syncing { all_sent, reading } = &mut self.phase else { return };
        if !*all_sent && !*reading && self.unacked_chunk_bytes < self.limits.sync_window {
            *reading = true;
            out.push(Effect::ReadChunk);
        } else if *all_sent
            && self.unacked_chunk_bytes == 0
            && self.unacked_bytes <= self.limits.sync_done_threshold
        {
            self.phase = Phase::Sent;
            out.push(Effect::SyncSent);
        }
    }

    fn mark_lost(&mut self, reason: LossReason, out: &mut Vec<Effect>) {
        if self.phase == Phase::Lost {
            return;
        }
        self.phase = Phase::Lost;
        self.unacked.clear();
        (self.unacked_bytes, self.unacked_chunk_bytes) = (0, 0);
        if std::mem::take(&mut self.throttled) {
            out.push(Effect::Throttle(false));
        }
        out.push(Effect::Lost(reason));
    }
}

#[cfg(test)]
mod tests;
