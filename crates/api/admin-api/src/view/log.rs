//! Recent log events.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A warning or an error that a node has logged.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct LogEvent {
    pub node: String,
    /// Milliseconds since the Unix epoch, by the node's system clock.
    pub timestamp: u64,
    /// `warning` or `error`.
    pub level: String,
    /// The message and its fields, truncated to 1,000 characters.
    pub message: String,
}
