//! Taps, which copy the messages of an exchange or a queue for a viewer on any node.

use model::discards::Publisher;
use model::id::QueueId;
use serde::{Deserialize, Serialize};

use crate::filter::MessageFilter;

/// Describes a tap. All fields together identify it, so no user can poll the tap of another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TapSpec {
    /// Chosen by the viewer.
    pub id: String,
    /// The name of the user, and the authentication backend of an external one.
    pub user: (String, Option<String>),
    pub is_administrator: bool,
    pub vhost: String,
    pub source: TapSource,
    pub filter: MessageFilter,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TapSource {
    Queue(QueueId),
    Exchange(String),
}

/// What a tap has collected since the previous poll.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TapBatch {
    pub messages: Vec<TappedMessage>,
    /// The messages that passed while the buffer was full. The filter has not examined them.
    pub skipped: u64,
    /// Whether this poll has created the tap.
    pub is_new: bool,
}

/// A truncated copy of a message, which keeps no other buffer alive.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TappedMessage {
    /// The wall-clock time in milliseconds since the Unix epoch.
    pub at: u64,
    pub exchange: String,
    pub routing_key: String,
    /// Encoded as in AMQP, without the `BCC` header.
    pub properties: Vec<u8>,
    pub headers_omitted: bool,
    /// The first bytes of `body_bytes`.
    pub body: Vec<u8>,
    pub body_bytes: usize,
    /// The first of `queue_count` target queues.
    pub queues: Vec<QueueId>,
    pub queue_count: usize,
    pub publisher: Option<Publisher>,
}
