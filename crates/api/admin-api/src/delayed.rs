//! Listing of the pending messages of a delayed exchange, in due order.

use model::cursor::DelayedPosition;
use model::id::QueueId;
use serde::{Deserialize, Serialize};

/// A request for one page.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct DelayedQuery {
    /// The delay queue.
    pub queue: QueueId,
    /// Selects the messages after this position.
    pub after: DelayedPosition,
    pub max_messages: usize,
}

/// A message that has not reached all its queues yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayedMessage {
    pub position: DelayedPosition,
    /// Older nodes omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exchange: Option<String>,
    pub routing_key: String,
    pub message_id: Option<String>,
    /// The `x-delay-id` header, truncated to 255 bytes.
    pub delay_id: Option<String>,
    pub body_bytes: u32,
    /// It is due, and waits for a queue that is full or unavailable.
    #[serde(default)]
    pub is_overdue: bool,
}

/// The response to a [`DelayedQuery`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayedPage {
    /// May be shorter than requested even if `next` is set.
    pub messages: Vec<DelayedMessage>,
    /// Where to continue, or `None` at the end.
    pub next: Option<DelayedPosition>,
}
