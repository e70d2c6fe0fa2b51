//! Client connections and their channels.

use amq_protocol_types::FieldTable;
pub use client_api::status::LinkStatus;
use model::counters::{ByteCounters, MessageCounters};
use model::gauges::ClientGauges;
use model::id::ConnectionId;
use serde::{Deserialize, Serialize};

/// A client connection that has completed `connection.open`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ConnectionInfo {
    /// Unique in the cluster.
    pub id: ConnectionId,
    /// The node that the client is connected to.
    pub node: String,
    /// `PEER_HOST:PEER_PORT -> HOST:PORT`.
    pub name: String,
    pub vhost: String,
    pub user: String,
    /// The authentication backend that defines the user; `None` for an internal user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_backend: Option<String>,
    /// Local address of the socket.
    pub host: String,
    /// Local port of the socket.
    pub port: u16,
    pub peer_host: String,
    pub peer_port: u16,
    /// Present if the connection is encrypted.
    pub tls: Option<TlsInfo>,
    /// Such as `AMQP 0-9-1` or `Web MQTT 5-0`.
    pub protocol: String,
    /// SASL mechanism, such as `PLAIN`.
    pub auth_mechanism: String,
    pub state: ConnectionState,
    /// The text of the [`FlowCause`](model::flow::FlowCause) for which publishes wait.
    pub wait_cause: Option<String>,
    /// The same for the latest nack.
    pub last_nack_cause: Option<String>,
    /// Open channels.
    pub channels: u32,
    /// The consumers of all channels.
    pub consumers: u64,
    /// Negotiated channel limit.
    pub channel_max: u16,
    /// Negotiated frame size limit, in bytes.
    pub frame_max: u32,
    /// Negotiated heartbeat timeout in seconds; 0 if disabled.
    pub heartbeat_s: u16,
    pub connected_at_ms: u64,
    /// The properties from `connection.start-ok`.
    #[serde(with = "metadata::arguments::text")]
    pub client_properties: FieldTable,
    pub received_bytes: u64,
    /// Frames received.
    pub received_count: u64,
    pub sent_bytes: u64,
    /// Frames sent.
    pub sent_count: u64,
    /// Bytes waiting to be sent.
    pub send_pending: u64,
}

impl ConnectionInfo {
    /// Without those that only its channels have.
    pub fn gauges(&self) -> ClientGauges {
        ClientGauges {
            connections: 1,
            channels: self.channels.into(),
            consumers: self.consumers,
            received_bytes: self.received_bytes,
            sent_bytes: self.sent_bytes,
            received_frames: self.received_count,
            sent_frames: self.sent_count,
            pending_bytes: self.send_pending,
            ..ClientGauges::default()
        }
    }

    pub fn bytes(&self) -> ByteCounters {
        ByteCounters { received: self.received_bytes, sent: self.sent_bytes }
    }
}

/// The `state` field of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ConnectionState {
    Running,
    /// Reading is paused because a publish waits for memory, disk space or a majority.
    Blocked,
    /// A resource alarm is in effect, but the client has not published since it began.
    Blocking,
    /// Reading is paused by backpressure from a queue.
    Flow,
    /// The close handshake is in progress.
    Closing,
}

impl ConnectionState {
    /// The name used by RabbitMQ.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The TLS parameters of a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsInfo {
    /// Such as `tlsv1.3`.
    pub protocol: String,
    /// The cipher suite.
    pub cipher: String,
    /// The key exchange group, such as `X25519`.
    pub key_exchange: Option<String>,
    /// Subject of the client's certificate, if the client presented one.
    pub peer_subject: Option<String>,
    /// Issuer of the client's certificate.
    pub peer_issuer: Option<String>,
    /// Validity of the client's certificate, as text.
    pub peer_validity: Option<String>,
}

/// An open channel.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChannelInfo {
    /// The node that the client is connected to.
    pub node: String,
    pub connection: ConnectionId,
    pub connection_name: String,
    /// The client property `connection_name` or else `client_id`, if it is a string.
    pub client_name: Option<String>,
    pub peer_host: String,
    pub peer_port: u16,
    pub number: u16,
    pub user: String,
    /// The authentication backend that defines the user; `None` for an internal user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_backend: Option<String>,
    pub vhost: String,
    /// Whether publisher confirms are enabled.
    pub confirm: bool,
    pub transactional: bool,
    /// Whether the channel is throttled by flow control.
    pub in_flow: bool,
    pub consumers: u32,
    /// Prefetch limit for each new consumer; 0 means unlimited.
    pub prefetch_count: u32,
    /// Prefetch limit for the whole channel; 0 means unlimited.
    pub global_prefetch_count: u32,
    /// Unsettled deliveries.
    pub unacknowledged: u64,
    /// Publishes that are not confirmed yet.
    pub unconfirmed: u64,
    /// Publishes in the open transaction.
    pub uncommitted: u64,
    /// Settlements in the open transaction.
    pub acks_uncommitted: u64,
    #[serde(default, skip_serializing_if = "MessageCounters::is_zero")]
    pub counters: MessageCounters,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<LinkStatus>,
    /// The ID of each consumer's queue. A node of 0.4.0 sends none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub consumed_queues: Vec<u64>,
}

impl ChannelInfo {
    pub fn gauges(&self) -> ClientGauges {
        ClientGauges {
            consumers: self.consumers.into(),
            unacknowledged: self.unacknowledged,
            unconfirmed: self.unconfirmed,
            uncommitted: self.uncommitted,
            acks_uncommitted: self.acks_uncommitted,
            prefetch: self.prefetch_count.into(),
            global_prefetch: self.global_prefetch_count.into(),
            ..ClientGauges::default()
        }
    }

    /// The channel's name, formatted as `CONNECTION (NUMBER)`.
    pub fn name(&self) -> String {
        format!("{} ({})", self.connection_name, self.number)
    }
}
