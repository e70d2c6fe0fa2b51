//! Consumers.

use amq_protocol_types::FieldTable;

/// A consumer, with details of its queue and connection.
#[derive(Debug, Clone)]
pub struct ConsumerInfo {
    pub tag: String,
    pub vhost: String,
    pub queue: String,
    pub ack_required: bool,
    pub exclusive: bool,
    /// Maximum number of unsettled deliveries; 0 means unlimited.
    pub prefetch_count: u32,
    /// Deliveries that are not settled yet; `None` for a stream.
    pub unsettled: Option<u64>,
    /// Arguments of `basic.consume`.
    pub arguments: FieldTable,
    pub activity: ConsumerActivity,
    /// The effective consumer timeout, if any.
    pub timeout_ms: Option<u64>,
    /// The node that the client is connected to.
    pub node: String,
    pub channel: u16,
    pub connection_name: String,
    pub peer_host: String,
    pub peer_port: u16,
    pub user: String,
    /// The authentication backend that defines the user; `None` for an internal user.
    pub user_backend: Option<String>,
}

/// The `activity_status` field of a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ConsumerActivity {
    /// A regular consumer.
    Up,
    /// The active consumer of a single-active-consumer queue.
    SingleActive,
    /// A standby consumer of a single-active-consumer queue.
    Waiting,
    /// Suspended because it did not settle a delivery in time.
    #[strum(serialize = "timeout")]
    TimedOut,
}

impl ConsumerActivity {
    /// The name used by RabbitMQ.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether the consumer receives deliveries.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Up | Self::SingleActive)
    }
}
