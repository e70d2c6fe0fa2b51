//! Positions in a journal.

use serde::{Deserialize, Serialize};

/// A point in the sequence of a journal's writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The generation of a segment.
    pub generation: u64,
    /// A length in that segment.
    pub bytes: u32,
}

/// How far a particular journal is synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalPosition {
    /// The random number that identifies the journal.
    pub uid: u64,
    pub position: Position,
}

impl JournalPosition {
    /// Returns whether `other` is a later position of the same journal.
    pub fn is_before(&self, other: &Self) -> bool {
        self.uid == other.uid && self.position < other.position
    }
}
