//! The reasons for which the broker cancels a consumer.

use serde::{Deserialize, Serialize};

/// Why the broker cancelled a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CancelReason {
    QueueDeleted,
    /// The node that hosts the queue is down.
    QueueUnavailable,
    /// The subscription ended while the consumer's node had no connection to the queue.
    Disconnected,
    /// The user may no longer read the queue.
    AccessRevoked,
    /// The consumer did not acknowledge a delivery in time.
    Timeout,
}

impl CancelReason {
    pub const ALL: [Self; 5] = [
        Self::QueueDeleted,
        Self::QueueUnavailable,
        Self::Disconnected,
        Self::AccessRevoked,
        Self::Timeout,
    ];

    /// The value of `reason` in logs and metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::QueueDeleted => "queue_deleted",
            Self::QueueUnavailable => "queue_unavailable",
            Self::Disconnected => "disconnected",
            Self::AccessRevoked => "access_revoked",
            Self::Timeout => "timeout",
        }
    }
}
