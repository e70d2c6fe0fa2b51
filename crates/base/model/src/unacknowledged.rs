//! Paged listing of a queue's unacknowledged messages and their holders, without bodies.

use serde::{Deserialize, Serialize};

use crate::cursor::SeqRange;
use crate::id::QueueId;

/// A request for one page.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct UnacknowledgedQuery {
    pub queue: QueueId,
    pub range: SeqRange,
    /// Clamped to between 1 and [`UnacknowledgedPage::MAX_MESSAGES`].
    pub max_messages: usize,
}

/// The response to an [`UnacknowledgedQuery`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct UnacknowledgedPage {
    /// In order of arrival.
    pub messages: Vec<HeldMessage>,
    /// Where to continue, or `None` at the end.
    pub next: Option<SeqRange>,
    /// The queue's clock, in milliseconds since the Unix epoch.
    pub now: u64,
}

impl UnacknowledgedPage {
    /// Bounds the size of a page, and the time for which a request occupies the shard.
    pub const MAX_MESSAGES: usize = 500;
}

/// An unacknowledged message.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HeldMessage {
    pub seq: u64,
    pub body_bytes: u32,
    /// Whether another delivery preceded this one.
    pub redelivered: bool,
    /// Number of earlier failed deliveries.
    pub delivery_count: u32,
    /// On the queue's clock. `None` while the message waits for its consumer's credit.
    pub delivered_at: Option<u64>,
    pub holder: Holder,
}

/// The holder of a message, as far as its queue knows. `connection` is a connection ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holder {
    Consumer { connection: u64, channel: u16, tag: String, user: String },
    CancelledConsumer { connection: Option<u64> },
    Get { connection: Option<u64> },
    Move,
}
