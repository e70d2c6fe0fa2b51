//! The offsets of a stream, and the positions that it tracks for named consumers.

use serde::{Deserialize, Serialize};

/// A restored stream continues at this many offsets for each second since 1970, which is more than
/// a stream assigns on average.
pub const RESTORE_OFFSETS_PER_SECOND: u64 = 1 << 20;

/// The statistics that only streams have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamStats {
    /// The offset of the oldest retained message; `next_offset` if there is none.
    pub first_offset: u64,
    /// The offset that the next message will get.
    pub next_offset: u64,
    /// Arrival of the oldest retained message, in milliseconds since the Unix epoch, rounded down
    /// to a second.
    pub first_timestamp_ms: Option<u64>,
    /// The number of segments, the unit in which retention removes messages.
    pub segments: u64,
    /// The number of consumer names with a tracked offset.
    pub tracked_offsets: u64,
    /// The highest [`TrackedOffset::lag`].
    pub max_lag: u64,
    /// The number of messages from the lowest tracked offset on that retention has removed.
    pub max_missed: u64,
}

/// An operation on the offsets of a stream. Repeating it is harmless.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OffsetCommand {
    List,
    /// Sets the offset at which the named consumer resumes, forwards or backwards.
    Set {
        name: String,
        offset: u64,
    },
    Delete {
        name: String,
    },
    /// Reads the offset that the next message will get.
    NextOffset,
    /// Continues a restored stream at `next_offset`, unless it has passed that.
    SkipTo {
        next_offset: u64,
    },
    /// Lists only this name, or reports that it is not tracked.
    Find {
        name: String,
    },
}

/// The result of an [`OffsetCommand`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OffsetReply {
    /// Sorted by name.
    Listed(Vec<TrackedOffset>),
    /// The name was set or deleted, or the offsets were skipped.
    Changed,
    /// The name to find or delete is not tracked.
    NotFound,
    /// The stream already tracks the maximum number of names.
    LimitReached,
    NextOffset(u64),
}

/// The position of a named consumer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrackedOffset {
    /// The consumer tag.
    pub name: String,
    /// The first offset that the consumer has not acknowledged.
    pub offset: u64,
    /// The number of retained messages from `offset` on.
    pub lag: u64,
}
