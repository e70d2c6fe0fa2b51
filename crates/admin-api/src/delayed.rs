//! Listing of the pending messages of a delayed exchange, in due order.

use model::id::QueueId;
use serde::{Deserialize, Serialize};

/// The place of a message in due order. The default precedes every message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DelayedPosition {
    /// Milliseconds since the Unix epoch, by the clock of the delay queue.
    pub due_ms: u64,
    /// The sequence number in the delay queue.
    pub id: u64,
}

/// A request for one page.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct DelayedQuery {
    /// The delay queue.
    pub queue: QueueId,
    /// Selects the messages after this position.
    pub after: DelayedPosition,
    pub max_messages: usize,
}

/// A message that is not due yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayedMessage {
    pub position: DelayedPosition,
    pub routing_key: String,
    pub message_id: Option<String>,
    /// The `x-delay-id` header, truncated to 255 bytes.
    pub delay_id: Option<String>,
    pub body_bytes: u32,
}

/// The response to a [`DelayedQuery`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayedPage {
    /// May be shorter than requested even if `next` is set.
    pub messages: Vec<DelayedMessage>,
    /// Where to continue, or `None` at the end.
    pub next: Option<DelayedPosition>,
}
