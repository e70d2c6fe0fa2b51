//! Session configuration.

use amq_protocol::types::{AMQPValue, FieldTable};
use client_api::status::SaslMechanism;
use connection_driver::protocol::Limits;

/// The smallest `frame_max` that a client may ask for.
pub const MIN_FRAME_MAX: u32 = 4096;
/// The smallest `channel_max` that a client may ask for.
pub const MIN_CHANNEL_MAX: u16 = 1;

/// Limits and server properties, shared by all sessions of a listener.
#[derive(Debug, Clone)]
pub struct SessionConfig {
    /// `frame_size` is proposed as `frame_max`.
    pub limits: Limits,
    /// Maximum number of channels per connection; 0 means 65535. Default 2047.
    pub channel_max: u16,
    /// Proposed heartbeat interval in seconds; 0 disables heartbeats. Default 60.
    pub heartbeat: u16,
    /// Mechanisms to offer, in order. Default `PLAIN` and `AMQPLAIN`.
    pub mechanisms: Vec<SaslMechanism>,
    /// `server_properties` of `connection.start`, see [`server_properties`].
    pub server_properties: FieldTable,
}

impl Default for SessionConfig {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            channel_max: 2047,
            heartbeat: 60,
            mechanisms: vec![SaslMechanism::Plain, SaslMechanism::Amqplain],
            server_properties: server_properties("0", "4.3.0", "leveret"),
        }
    }
}

/// Builds the `server_properties` of `connection.start`.
///
/// Some clients enable features by `product` and `version` rather than by `capabilities`, so these
/// two fields name the RabbitMQ version whose behaviour Leveret follows. `platform` and
/// `leveret_version` identify the actual server.
pub fn server_properties(
    leveret_version: &str,
    rabbitmq_version: &str,
    cluster_name: &str,
) -> FieldTable {
    let mut capabilities = FieldTable::default();
    for name in [
        "publisher_confirms",
        "exchange_exchange_bindings",
        "basic.nack",
        "consumer_cancel_notify",
        "connection.blocked",
        "consumer_priorities",
        "authentication_failure_close",
        "per_consumer_qos",
        "direct_reply_to",
        "message_groups",
        "job_commands",
    ] {
        capabilities.insert(name.into(), AMQPValue::Boolean(true));
    }
    let mut table = FieldTable::default();
    for (name, value) in [
        ("product", "RabbitMQ"),
        ("version", rabbitmq_version),
        ("platform", "Leveret"),
        ("leveret_version", leveret_version),
        ("cluster_name", cluster_name),
        ("copyright", "Copyright (c) the Leveret authors"),
        ("information", "Licensed under the Apache License 2.0"),
    ] {
        table.insert(name.into(), AMQPValue::LongString(value.into()));
    }
    table.insert("capabilities".into(), AMQPValue::FieldTable(capabilities));
    table
}
