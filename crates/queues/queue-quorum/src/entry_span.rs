//! The messages of a log entry.

use model::id::Seq;
use model::packed::{PackedMap, Row};

/// A committed log entry and the consecutive messages it published. The same on every member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EntrySpan {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) first: Seq,
    /// Number of messages, including released ones.
    pub(crate) count: u32,
}

/// Spans by their first message, as a snapshot lists them.
pub(crate) type EntrySpans = PackedMap<EntrySpan, 4>;

impl EntrySpan {
    /// The sequence number after the last message.
    pub(crate) fn end(&self) -> u64 {
        self.first.0.saturating_add(self.count.into())
    }
}

impl Row<4> for EntrySpan {
    fn to_columns(self) -> [u64; 4] {
        [self.first.0, self.index, self.count.into(), self.term]
    }

    fn from_columns([first, index, count, term]: [u64; 4]) -> Self {
        Self { index, term, first: Seq(first), count: u32::try_from(count).unwrap_or(u32::MAX) }
    }
}
