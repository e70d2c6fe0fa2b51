//! Positions from which the messages of a queue are read without consuming them.

use serde::{Deserialize, Serialize};

/// Selects messages. The broker keeps no state for a cursor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cursor {
    /// Messages in all states, in order of arrival. The page reflects every confirmed publish.
    Range(SeqRange),
    /// The ready message at a zero-based position in delivery order. Does not wake a hibernating
    /// queue, and may therefore be served by a deposed leader.
    Position(u64),
    /// The first message that a stream received in or after the second of this time, in milliseconds
    /// since the Unix epoch by the system clock.
    Since(u64),
    /// The pending messages of a delay queue after a position, in due order. Not sent to peers.
    #[serde(skip)]
    Due(DelayedPosition),
}

/// An inclusive range of sequence numbers. It stays valid across restarts and failovers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeqRange {
    pub first: u64,
    pub last: u64,
}

impl SeqRange {
    pub const ALL: Self = Self { first: 0, last: u64::MAX };
}

/// The place of a message in due order. The default precedes every message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DelayedPosition {
    /// Milliseconds since the Unix epoch, by the clock of the delay queue.
    pub due_ms: u64,
    /// The sequence number in the delay queue.
    pub id: u64,
}
