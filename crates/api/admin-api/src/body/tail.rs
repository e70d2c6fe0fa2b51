//! Watching the messages of an exchange or a queue.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::messages::{MessageProperties, PayloadEncoding};

/// What to watch. Needs either `exchange` or `queue`. A message must match all filters, which are
/// case-sensitive. Strings have at most 255 bytes.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TailRequest {
    /// Any text that distinguishes this viewer from the others of the same user.
    pub id: String,
    /// Selects the messages that pass through this exchange, which cannot be the default one.
    pub exchange: Option<String>,
    /// Selects the messages that are routed to this queue, which cannot be exclusive.
    pub queue: Option<String>,
    /// A pattern for the routing key, with `*` and `#` as in a topic binding.
    pub routing_key: Option<String>,
    /// The name of a header that the message must have.
    pub header: Option<String>,
    /// Text that `header` must contain, if it is a string, an integer or a boolean.
    pub header_value: Option<String>,
    /// Text that the first 64 KiB of the body must contain.
    pub body: Option<String>,
}

/// The messages since the previous request.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct TailBatch {
    /// Oldest first.
    pub messages: Vec<TailedMessage>,
    /// The messages that passed while a node's buffer was full, whether or not they match.
    pub skipped: u64,
    /// The nodes that have started watching with this request. After the first request, they have
    /// missed an unknown number of messages.
    pub started_nodes: Vec<String>,
    /// The nodes whose messages are missing, because they are down or did not respond.
    pub unreachable_nodes: Vec<String>,
}

/// A message as it was routed. A queue can still refuse it.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct TailedMessage {
    /// Milliseconds since the Unix epoch.
    pub time: u64,
    /// The exchange to which it was published or dead-lettered.
    pub exchange: String,
    pub routing_key: String,
    /// Up to ten of its target queues. For a watched queue, only that one.
    pub queues: Vec<String>,
    /// The number of target queues, including those not listed; 0 if it is unroutable.
    pub queue_count: usize,
    /// The publisher's connection, if there is one and the user may view it.
    pub connection: Option<String>,
    /// The user of `connection`.
    pub user: Option<String>,
    /// The `BCC` header is hidden.
    pub properties: MessageProperties,
    /// Whether the headers were left out because they exceed 4 KiB.
    pub headers_omitted: bool,
    /// The first 4 KiB of the body.
    pub payload: String,
    pub payload_encoding: PayloadEncoding,
    /// The size of the complete body.
    pub payload_bytes: usize,
}
