//! The backup's side of the replication session.
//!
//! ```text
//!   Waiting ── Accepted ──► Ready ── copy marked as syncing ──► Syncing ── SyncDone ──► Flushing
//!                                                                                         │ all durable
//!                                                                                         ▼
//!   Ended ◄── closed, refused, protocol violation ◄── InSync ◄── sequence written ── Persisting
//! ```
//!
//! Requests are stored in order and acknowledged cumulatively once durable. `SyncDone` is passed to
//! the activation state machine only when all earlier requests are durable. After that,
//! acknowledgements count towards confirms on the active node.
//!
//! Request numbers and batch positions must be consecutive. A gap would leave a hole in the copy,
//! so it ends the connection.

use crate::file::JournalUid;
use crate::replication::message::{ActiveMessage, BackupMessage, Request, RequestNumber};
use crate::sequence::ActivationSequence;

/// An action for the driver to execute, in order. All but `Send` and `Store` are events for the
/// activation state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    Send(BackupMessage),
    /// Store the request, and call [`Receiver::on_durable`] once it is durable. One call may cover
    /// many requests.
    Store(RequestNumber, Request),
    /// The active node accepted the registration.
    Accepted,
    /// The registration was refused.
    NotAccepted,
    /// The copy is complete and durable ([`crate::event::Event::SyncDone`]).
    SyncDone(ActivationSequence),
    /// The active node has begun to stop.
    Stopping,
    /// The active node has stopped.
    SwitchedOver,
    /// The active node is lost and the connection must be closed. Emitted once, as the last effect.
    Ended(EndReason),
}

/// The reason a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EndReason {
    #[error("the connection was closed")]
    Closed,
    /// The active node sent an unexpected message, such as an out-of-order request.
    #[error("the active node sent an unexpected message")]
    ProtocolViolation,
}

/// The receiver's protocol state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Waiting for the response to the registration.
    Waiting,
    /// Accepted. Requests are buffered until the copy may be overwritten.
    Ready,
    /// Receiving the initial sync.
    Syncing,
    /// `SyncDone` has arrived, but earlier requests are not all durable yet.
    Flushing(RequestNumber, ActivationSequence),
    /// The activation sequence is being written to the state file.
    Persisting,
    InSync,
    Ended,
}

/// The backup's protocol state machine for one connection.
#[derive(Debug, Clone)]
pub struct Receiver {
    phase: Phase,
    /// The last request received.
    received: RequestNumber,
    /// The last request that is durable.
    durable: RequestNumber,
    /// The last request acknowledged.
    acked: RequestNumber,
    /// The position of the last batch received.
    last_position: Option<u64>,
    /// Requests received before the copy may be overwritten.
    buffered: Vec<(RequestNumber, Request)>,
}

impl Receiver {
    /// Limit on requests buffered before the copy may be overwritten. Far above what the sender's
    /// `Limits::sync_window` allows.
    pub const MAX_BUFFERED_REQUESTS: usize = 100_000;

    /// Registers with an active node.
    pub fn new(journal: JournalUid, out: &mut Vec<Effect>) -> Self {
        out.push(Effect::Send(BackupMessage::Register { journal }));
        Self {
            phase: Phase::Waiting,
            received: RequestNumber(0),
            durable: RequestNumber(0),
            acked: RequestNumber(0),
            last_position: None,
            buffered: Vec::new(),
        }
    }

    /// Handles a message from the active node.
    pub fn on_message(&mut self, message: ActiveMessage, out: &mut Vec<Effect>) {
        match (message, self.phase) {
            (_, Phase::Ended) | (ActiveMessage::Lookup(..), _) => {}
            (ActiveMessage::Accepted, Phase::Waiting) => {
                self.phase = Phase::Ready;
                out.push(Effect::Accepted);
            }
            (ActiveMessage::Refused, Phase::Waiting) => {
                self.phase = Phase::Ended;
                out.push(Effect::NotAccepted);
            }
            (ActiveMessage::Accepted | ActiveMessage::Refused, _) | (_, Phase::Waiting) => {
                self.end(EndReason::ProtocolViolation, out);
            }
            (ActiveMessage::Request(number, request), _) => self.on_request(number, request, out),
            (ActiveMessage::Stopping, _) => out.push(Effect::Stopping),
            (ActiveMessage::SwitchedOver, _) => {
                self.phase = Phase::Ended;
                out.push(Effect::SwitchedOver);
            }
        }
    }

    /// Starts storing requests. Call once the state file marks the copy as syncing
    /// ([`crate::output::Output::ReceiveCopy`]).
    pub fn start_sync(&mut self, out: &mut Vec<Effect>) {
        if self.phase != Phase::Ready {
            return;
        }
        self.phase = Phase::Syncing;
        for (number, request) in std::mem::take(&mut self.buffered) {
            self.store(number, request, out);
        }
    }

    /// Records that all requests up to `through` are durable, including directory entries.
    ///
    /// # Panics
    /// Panics if `through` was never received.
    pub fn on_durable(&mut self, through: RequestNumber, out: &mut Vec<Effect>) {
        let received = self.received;
        assert!(through <= received, "durable {through:?} exceeds received {received:?}");
        if self.phase == Phase::Ended || through <= self.durable {
            return;
        }
        self.durable = through;
        self.advance(out);
    }

    /// Reports that the activation sequence is persisted
    /// ([`crate::output::Output::SendInSync`]).
    pub fn send_in_sync(&mut self, out: &mut Vec<Effect>) {
        if self.phase == Phase::Persisting {
            self.phase = Phase::InSync;
            out.push(Effect::Send(BackupMessage::InSync));
            self.advance(out);
        }
    }

    /// Handles the loss of the connection.
    pub fn on_closed(&mut self, out: &mut Vec<Effect>) {
        self.end(EndReason::Closed, out);
    }

    fn on_request(&mut self, number: RequestNumber, request: Request, out: &mut Vec<Effect>) {
        let in_order = number.0 == self.received.0 + 1;
        let is_valid = match &request {
            Request::Chunk { .. } | Request::SyncDone { .. } => {
                matches!(self.phase, Phase::Ready | Phase::Syncing)
            }
            Request::Batch { position, .. } => {
                self.last_position.is_none_or(|last| *position == last + 1)
            }
        };
        if !in_order || !is_valid || self.buffered.len() >= Self::MAX_BUFFERED_REQUESTS {
            return self.end(EndReason::ProtocolViolation, out);
        }
        self.received = number;
        if let Request::Batch { position, .. } = &request {
            self.last_position = Some(*position);
        }
        if self.phase == Phase::Ready {
            self.buffered.push((number, request));
        } else {
            self.store(number, request, out);
        }
    }

    fn store(&mut self, number: RequestNumber, request: Request, out: &mut Vec<Effect>) {
        if let Request::SyncDone { sequence } = request {
            if self.phase != Phase::Syncing {
                return self.end(EndReason::ProtocolViolation, out);
            }
            self.phase = Phase::Flushing(number, sequence);
            // `SyncDone` has no data, so it is durable as soon as the earlier requests are.
            self.advance(out);
        } else {
            out.push(Effect::Store(number, request));
        }
    }

    /// Acknowledges newly durable requests and completes the sync if possible.
    fn advance(&mut self, out: &mut Vec<Effect>) {
        if let Phase::Flushing(number, sequence) = self.phase
            && self.durable.0 + 1 >= number.0
        {
            self.durable = self.durable.max(number);
            self.phase = Phase::Persisting;
            self.send_ack(out);
            out.push(Effect::SyncDone(sequence));
            return;
        }
        self.send_ack(out);
    }

    fn send_ack(&mut self, out: &mut Vec<Effect>) {
        if self.durable > self.acked {
            self.acked = self.durable;
            out.push(Effect::Send(BackupMessage::Durable(self.durable)));
        }
    }

    fn end(&mut self, reason: EndReason, out: &mut Vec<Effect>) {
        if self.phase != Phase::Ended {
            self.phase = Phase::Ended;
            self.buffered = Vec::new();
            out.push(Effect::Ended(reason));
        }
    }
}

#[cfg(test)]
mod tests;
