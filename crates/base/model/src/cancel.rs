//! The reasons for which the broker cancels a consumer.

use serde::{Deserialize, Serialize};
use strum::VariantArray;

/// Why the broker cancelled a consumer.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr, VariantArray,
)]
#[strum(serialize_all = "snake_case")]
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
    pub const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.first_chunk().unwrap();

    /// The value of `reason` in logs and metrics.
    pub fn label(self) -> &'static str {
        self.into()
    }
}
