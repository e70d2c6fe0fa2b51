//! Previews of requests that remove messages.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The messages that a request would remove now.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Loss {
    /// The sum over all queues. It includes messages that a length limit would dead-letter, and is
    /// an estimate if that limit is in bytes.
    pub messages: u64,
    /// The number of queues that would or might lose messages.
    pub queue_count: usize,
    /// Up to 100 of them: those that `may_lose_more`, and then the largest losses.
    pub queues: Vec<QueueLoss>,
    /// The value of `shown` that limits the request to this loss.
    pub token: String,
}

/// The messages that one queue would lose.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct QueueLoss {
    pub vhost: String,
    pub name: String,
    pub messages: u64,
    /// An unknown number may be lost too, because the queue is unavailable or gets a shorter
    /// `max-age` or `expires`.
    pub may_lose_more: bool,
}
