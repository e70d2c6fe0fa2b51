//! Listings of the message groups of a quorum queue. Times are on the queue's clock.

use serde::{Deserialize, Serialize};

use crate::id::Seq;
use crate::scheduling::{GroupBy, GroupState};
use crate::time::Timestamp;
use crate::unacknowledged::Holder;

/// The groups that match a [`GroupSelection`](crate::scheduling::GroupSelection).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GroupList {
    pub groups: Vec<ListedGroup>,
    /// `None` if the setting was removed, and the remaining groups drain.
    pub by: Option<GroupBy>,
    pub now: Timestamp,
}

impl GroupList {
    pub const MAX_GROUPS: usize = 100;
}

/// One group of a [`GroupList`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListedGroup {
    pub state: GroupState,
    /// The queue stores only a hash, so this is `None` until it has been read from a message.
    pub key: Option<GroupKey>,
    /// When the oldest message arrived.
    pub arrived_at: Option<Timestamp>,
    /// The holder of the oldest unsettled message.
    pub holder: Option<Holder>,
}

/// The first [`Self::MAX_BYTES`] of a group key.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GroupKey {
    pub bytes: Vec<u8>,
    pub is_truncated: bool,
}

impl GroupKey {
    pub const MAX_BYTES: usize = 255;
}

/// An operator's decision about [parked](GroupState::parked) messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ParkedAction {
    /// Delivers the listed messages again, with a delivery count of 0.
    Retry,
    /// Like `Retry`, for all parked messages.
    RetryAll,
    /// Deletes the listed messages.
    Skip,
}

/// Messages of one group that are ready or wait for a retry.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MemberPage {
    /// At most [`Self::MAX_MESSAGES`], in ascending order.
    pub seqs: Vec<Seq>,
    /// Where the next page starts, if there is one. That can be so even if `seqs` is empty.
    pub next: Option<Seq>,
    /// No message in the queue has a higher sequence number.
    pub last_seq: Seq,
}

impl MemberPage {
    /// Bounds the time for which deleting a page occupies the shard.
    pub const MAX_MESSAGES: usize = 4096;
}
