//! Recent discards. Times are in milliseconds since the Unix epoch.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The recent discards in one or all virtual hosts.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RecentDiscards {
    /// At most 200, ordered by their last discard, newest first.
    pub series: Vec<DiscardGroup>,
    /// The number of older series that are omitted.
    pub omitted: u64,
    /// The nodes whose discards are missing, because they are down or did not respond.
    pub unreachable_nodes: Vec<String>,
}

/// The discards of one queue or exchange for one reason, summed over the nodes.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct DiscardGroup {
    pub vhost: String,
    /// `queue` or `exchange`.
    pub source_type: String,
    /// Its name. It may have been deleted since.
    pub source: String,
    /// Such as `expired`, `delivery_limit` or `unroutable`.
    pub reason: String,
    /// The exact number since `first_at`.
    pub count: u64,
    /// How many of them the nodes list. The others were not sampled, or have been evicted.
    pub listed: u64,
    pub first_at: u64,
    pub last_at: u64,
    /// The newest of the listed messages that the user may read.
    pub messages: Vec<Discard>,
}

/// A discarded message. Its body is not kept.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Discard {
    pub time: u64,
    /// The exchange to which it was published or dead-lettered.
    pub exchange: String,
    pub routing_key: String,
    pub message_id: Option<String>,
    pub correlation_id: Option<String>,
    pub payload_bytes: u64,
    /// The user of `connection`, or else the `user_id` property.
    pub user: Option<String>,
    /// The publisher's connection, if the message reached no queue and the user may view it.
    pub connection: Option<String>,
    pub app_id: Option<String>,
}
