//! Group identifiers and addresses.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use model::id::{KeyspaceId, QueueId};
use serde::{Deserialize, Serialize};

/// Identifies a Raft group; never reused. For a quorum queue the value equals the queue ID.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    derive_more::Display,
)]
#[display("group#{_0}")]
pub struct GroupId(pub u64);

impl GroupId {
    /// The keyspace used by the initial members. Members added later use other keyspaces.
    pub fn keyspace(self) -> KeyspaceId {
        KeyspaceId(self.0)
    }
}

impl From<QueueId> for GroupId {
    fn from(queue: QueueId) -> Self {
        Self(queue.0)
    }
}

/// The ID that members use for the group in messages.
///
/// Equal to the group ID until a forced shrink assigns a new address, which fences off the former
/// members.
#[derive(Debug, Clone)]
pub(crate) struct GroupAddress(Arc<AtomicU64>);

impl GroupAddress {
    pub(crate) fn new(group: GroupId) -> Self {
        Self(Arc::new(AtomicU64::new(group.0)))
    }

    pub(crate) fn get(&self) -> GroupId {
        GroupId(self.0.load(Ordering::Acquire))
    }

    pub(crate) fn set(&self, group: GroupId) {
        self.0.store(group.0, Ordering::Release);
    }
}
