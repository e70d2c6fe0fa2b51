//! Snapshots of a connection and its channels, for the management API.

use amq_protocol_types::FieldTable;
use model::gauges::ClientGauges;
use model::id::{ConsumerId, QueueId};

use crate::request::ChannelId;

/// A snapshot of a connection for the management API.
#[derive(Debug, Clone)]
pub struct ConnectionStatus {
    pub session: SessionStatus,
    /// Bytes read from the socket.
    pub bytes_in: u64,
    /// Bytes written to the socket.
    pub bytes_out: u64,
    /// Bytes waiting to be written.
    pub bytes_pending: u64,
    /// Whether reading is paused by broker backpressure, unread replies or the memory budget.
    pub is_throttled: bool,
}

impl ConnectionStatus {
    pub fn gauges(&self) -> ClientGauges {
        let channels = &self.session.channels;
        let sum = |value: fn(&ChannelStatus) -> u64| channels.iter().map(value).sum();
        ClientGauges {
            connections: 1,
            channels: channels.len() as u64,
            consumers: sum(|it| it.consumers.len() as u64),
            received_bytes: self.bytes_in,
            sent_bytes: self.bytes_out,
            received_frames: self.session.frames_in,
            sent_frames: self.session.frames_out,
            pending_bytes: self.bytes_pending,
            unacknowledged: sum(|it| it.unsettled as u64),
            unconfirmed: sum(|it| it.unconfirmed),
            uncommitted: sum(|it| it.uncommitted as u64),
            acks_uncommitted: sum(|it| it.uncommitted_settlements as u64),
            prefetch: sum(|it| it.prefetch.into()),
            global_prefetch: sum(|it| it.global_prefetch.into()),
        }
    }
}

/// The [`SessionStatus::protocol`] of AMQP 0.9.1.
pub const AMQP_PROTOCOL: &str = "AMQP 0-9-1";

/// A snapshot of a connection.
#[derive(Debug, Clone, Default)]
pub struct SessionStatus {
    /// The protocol and its version as RabbitMQ names them, such as `Web MQTT 5-0`.
    pub protocol: String,
    /// `starting`, `tuning`, `opening`, `running`, `blocking` (an alarm is active, but the
    /// connection has not published), `blocked`, `closing` or `closed`.
    pub state: &'static str,
    /// Empty before authentication.
    pub user: String,
    /// The virtual host; empty before `open`.
    pub vhost: String,
    /// The SASL mechanism; empty before the login.
    pub mechanism: &'static str,
    /// From `connection.start-ok`.
    pub client_properties: FieldTable,
    /// The negotiated limit in bytes; 0 means unlimited.
    pub frame_max: u32,
    /// The negotiated limit; 0 means unlimited.
    pub channel_max: u16,
    /// The negotiated interval in seconds; 0 means disabled.
    pub heartbeat: u64,
    /// Frames received. A publish decoded in one piece counts once.
    pub frames_in: u64,
    /// Methods queued for writing. Content frames are not counted separately.
    pub frames_out: u64,
    /// Sorted by channel number.
    pub channels: Vec<ChannelStatus>,
}

/// A snapshot of a channel.
#[derive(Debug, Clone, Default)]
pub struct ChannelStatus {
    pub number: ChannelId,
    /// The prefetch count for new consumers; 0 means unlimited.
    pub prefetch: u16,
    /// The prefetch count shared by all consumers; 0 means unlimited.
    pub global_prefetch: u32,
    /// Unsettled deliveries, excluding those settled in an open transaction.
    pub unsettled: usize,
    /// Publishes without a confirm.
    pub unconfirmed: u64,
    /// In confirm mode.
    pub confirm: bool,
    /// In tx mode.
    pub transactional: bool,
    /// Publishes that wait for a commit.
    pub uncommitted: usize,
    /// Settlements that wait for a commit.
    pub uncommitted_settlements: usize,
    pub counts: ChannelCounts,
    /// Oldest first.
    pub consumers: Vec<ConsumerStatus>,
    pub links: Vec<LinkStatus>,
}

/// A snapshot of a link of AMQP 1.0.
#[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize)]
pub struct LinkStatus {
    pub handle: u32,
    pub name: String,
    /// The target of a sender, or the source of a receiver.
    pub address: Option<String>,
    /// Whether the client sends.
    pub is_sender: bool,
    pub delivery_count: u32,
    pub credit: u32,
}

/// Message counters of a channel since it was opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChannelCounts {
    pub published: u64,
    /// Publishes confirmed with `basic.ack`.
    pub confirmed: u64,
    /// Publishes returned as unroutable.
    pub returned: u64,
    /// Publishes dropped as unroutable. Counted by the broker and filled in by the driver.
    pub dropped: u64,
    /// Deliveries to consumers with manual acknowledgement.
    pub delivered: u64,
    /// Deliveries to consumers with automatic acknowledgement.
    pub delivered_no_ack: u64,
    /// Messages fetched by `basic.get` with manual acknowledgement.
    pub get: u64,
    /// Messages fetched by `basic.get` with automatic acknowledgement.
    pub get_no_ack: u64,
    /// `basic.get` calls that found the queue empty.
    pub get_empty: u64,
    /// Delivered or fetched messages with the `redelivered` flag.
    pub redelivered: u64,
    /// Acknowledged messages, including uncommitted acknowledgements.
    pub acked: u64,
}

/// A snapshot of a consumer.
#[derive(Debug, Clone)]
pub struct ConsumerStatus {
    pub id: ConsumerId,
    pub queue: QueueId,
    pub queue_name: String,
    pub tag: String,
    /// Messages are settled when they are sent.
    pub no_ack: bool,
    /// The only consumer of its queue.
    pub exclusive: bool,
    /// The per-consumer prefetch count; 0 means unlimited.
    pub prefetch: u16,
}

/// The protocol of a client listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ClientProtocol {
    Amqp,
    Mqtt,
    Stomp,
}

impl ClientProtocol {
    /// Whether the broker has declared and bound `queue` for one consumer of this protocol, so that
    /// the bindings belong to that consumer.
    pub fn has_bound(self, queue: &str) -> bool {
        match self {
            Self::Stomp => queue.starts_with(crate::request::STOMP_SUBSCRIPTION_PREFIX),
            Self::Amqp => queue.starts_with(crate::request::LINK_SUBSCRIPTION_PREFIX),
            Self::Mqtt => false,
        }
    }
}

impl ClientProtocol {
    /// The value of `protocol` in logs.
    pub fn label(self) -> &'static str {
        self.into()
    }
}

/// A SASL mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SaslMechanism {
    /// User name and password in one string.
    Plain,
    /// User name and password in a field table.
    Amqplain,
    /// The client's certificate.
    External,
    /// No credentials; logs in as the configured anonymous user.
    Anonymous,
}

impl SaslMechanism {
    /// The mechanism's name on the wire.
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::Amqplain => "AMQPLAIN",
            Self::External => "EXTERNAL",
            Self::Anonymous => "ANONYMOUS",
        }
    }
}

/// The negotiated parameters and client identity from a TLS handshake.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsPeer {
    /// Such as `TLSv1.3`.
    pub protocol: String,
    /// Such as `TLS13_AES_256_GCM_SHA384`.
    pub cipher: String,
    /// The common name of the verified client certificate.
    pub common_name: Option<String>,
    /// The subject of the verified client certificate, most specific part first: `CN=a,O=b`.
    pub distinguished_name: Option<String>,
    /// The subject alternative names of the verified client certificate, in its order. A value that
    /// is not text is `None`.
    pub alternative_names: Vec<(AlternativeNameType, Option<String>)>,
    /// The distinguished name of the client certificate's issuer.
    pub issuer: Option<String>,
    /// The client certificate's validity, such as `2026-01-01T00:00:00Z - 2027-01-01T00:00:00Z`.
    pub validity: Option<String>,
    /// The key exchange group, such as `X25519`.
    pub key_exchange: Option<String>,
}

/// The type of a subject alternative name; see RFC 5280, section 4.2.1.6.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlternativeNameType {
    Other,
    Email,
    Dns,
    Uri,
    Ip,
}
