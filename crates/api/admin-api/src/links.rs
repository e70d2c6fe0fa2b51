//! Definitions and status of links, which move messages from a source to a destination.
//!
//! A shovel is a runtime parameter of the component [`SHOVEL`], stored as a [`StoredShovel`]. The links of
//! [federation] follow from upstreams and policies. Every node derives the same [`LinkSpec`] from either.

mod eligibility;
mod exchange_queue;
pub mod federation;
mod fields;
mod position;
mod shovel;
mod stored;
#[cfg(test)]
mod tests;
mod uri;

use std::time::Duration;

use amq_protocol_types::{AMQPValue, FieldTable};
use metadata::routes::federation::HopFilter;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

pub use self::eligibility::{Owner, check, refusals, with_exported_owner};
pub use self::exchange_queue::ExchangeQueue;
pub use self::position::{
    Fingerprint, LEASE_PREFIX, LOCK_PREFIX, Position, StreamPosition, lock_id, lock_of,
};
pub use self::stored::redacted_definition;
pub use self::uri::{Credentials, EndpointUri, RemoteUri, TlsOptions};

/// The parameter component of shovels.
pub const SHOVEL: &str = "shovel";
/// The component that a node gives to the shovels of its configuration. They are not in the metadata.
pub const STATIC_SHOVEL: &str = "static-shovel";
/// The consumer argument that selects the start in a stream, and the header with the offset.
pub const STREAM_OFFSET: &str = "x-stream-offset";

/// The value of a shovel's parameter in the metadata.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredShovel {
    /// The `value` that the user submitted, with RabbitMQ's keys. May contain credentials.
    pub definition: Value,
    /// The user whose current permissions apply to local URIs without credentials. `None` if an
    /// administrator created the shovel, which is then not restricted.
    pub owner: Option<Owner>,
    /// Changes with the source, and when the shovel is created again. A saved position is valid only
    /// for the revision that saved it.
    #[serde(default)]
    pub revision: u64,
    /// The position from a backup. Applies until the shovel has saved one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_position: Option<StreamPosition>,
    /// The name of its [`ExchangeQueue`] in a backup. Applies until the shovel has saved one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_queue: Option<String>,
}

/// A validated definition.
#[derive(Debug, Clone, PartialEq)]
pub struct LinkSpec {
    pub source: SourceSpec,
    pub destination: DestinationSpec,
    /// The pause after an endpoint has failed; 5 s by default. `None`: do not reconnect.
    pub reconnect_delay: Option<Duration>,
    /// Whether the link consumes only while its destination queue wants messages.
    pub is_on_demand: bool,
    /// Drops the messages that have crossed too many links, or would return to their origin.
    pub hop_filter: Option<HopFilter>,
}

/// Where a link consumes.
#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::struct_excessive_bools, reason = "independent settings")]
pub struct SourceSpec {
    /// Alternatives, which are tried in turn. Never empty.
    pub uris: Vec<EndpointUri>,
    pub origin: Origin,
    /// Maximum unacknowledged messages: 1,000 by default, and never 0.
    pub prefetch: u16,
    /// The delivery limit that a remote queue is assumed to have: 20 by default, or `None` if it
    /// does not count deliveries.
    pub delivery_limit: Option<u64>,
    /// Whether a remote queue may be auto-delete, so that the shovel must check; true by default.
    pub may_be_auto_delete: bool,
    /// Whether no message is acknowledged, so that all return to the source; false by default. The
    /// shovel then receives only `prefetch` messages for each subscription.
    pub keeps_messages: bool,
    /// Whether a remote queue may turn out to be a stream.
    pub may_be_stream: bool,
    /// Whether the source reports the length of its queue every few seconds.
    pub reports_backlog: bool,
    /// Never empty.
    pub consumer_tag: String,
    pub consumer_arguments: FieldTable,
    pub delete_after: DeleteAfter,
    /// The shovel deletes itself once it has run for this long.
    pub delete_after_duration: Option<Duration>,
}

impl SourceSpec {
    /// Whether the source is defined as a stream, with the consumer argument [`STREAM_OFFSET`].
    /// AMQP 0.9.1 cannot query the type of a queue.
    pub fn is_stream(&self) -> bool {
        self.start().is_some()
    }

    /// Whether any of the URIs leads to another broker.
    pub fn is_remote(&self) -> bool {
        self.uris.iter().any(|uri| uri.remote.is_some())
    }

    fn start(&self) -> Option<&AMQPValue> {
        self.consumer_arguments.inner().get(STREAM_OFFSET)
    }

    /// Whether both read the same queue from the same start.
    fn is_same_source(&self, other: &Self) -> bool {
        matches!((&self.origin, &other.origin), (Origin::Queue(a), Origin::Queue(b)) if a.name == b.name)
            && self.start() == other.start()
            && self.is_same_vhost(other)
    }

    /// Whether both connect to the same virtual host of the same broker. Alternative URIs lead to
    /// one cluster, so a single common address is enough.
    pub fn is_same_vhost(&self, other: &Self) -> bool {
        let address = |uri: &EndpointUri| {
            (
                uri.remote.as_ref().map(|remote| (remote.host.clone(), remote.port)),
                uri.vhost.clone(),
            )
        };
        let addresses: Vec<_> = self.uris.iter().map(address).collect();
        other.uris.iter().any(|uri| addresses.contains(&address(uri)))
    }
}

/// The queue or exchange from which messages are taken.
#[derive(Debug, Clone, PartialEq)]
pub enum Origin {
    Queue(QueueTarget),
    /// The shovel binds an [`ExchangeQueue`], which it declares with `arguments`.
    Exchange {
        name: String,
        binding_key: String,
        arguments: FieldTable,
    },
}

/// A queue at either end of a link.
#[derive(Debug, Clone, PartialEq)]
pub struct QueueTarget {
    pub name: String,
    /// The arguments with which a missing queue is declared, as a durable queue. `None` if the
    /// queue is predeclared, so that its absence is an error.
    pub arguments: Option<FieldTable>,
}

/// When a shovel deletes itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DeleteAfter {
    #[default]
    Never,
    /// After as many messages as were ready in the source when the shovel started.
    QueueLength,
    Count(u64),
}

/// Where a link publishes, and how it changes messages.
#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::struct_excessive_bools, reason = "independent settings")]
pub struct DestinationSpec {
    /// Alternatives, which are tried in turn. Never empty.
    pub uris: Vec<EndpointUri>,
    pub target: Target,
    /// Whether an unroutable message is retried. Otherwise the exchange treats it like any other.
    pub is_mandatory: bool,
    /// Whether a destination in this cluster accepts any `user_id`.
    pub trusts_user_id: bool,
    /// Adds the `x-shovelled` header.
    pub add_forward_headers: bool,
    /// Adds the `x-shovelled-timestamp` header.
    pub add_timestamp_header: bool,
    /// Validated properties that replace those of each message, by their names in the HTTP API.
    pub publish_properties: Map<String, Value>,
}

/// The queue or exchange to which messages are published.
#[derive(Debug, Clone, PartialEq)]
pub enum Target {
    /// With `keeps_route`, which needs local URIs, messages keep their exchange and routing key.
    /// Otherwise these become the default exchange and the name of the queue.
    Queue { queue: QueueTarget, keeps_route: bool },
    /// `None` keeps the exchange or routing key of each message.
    Exchange { name: Option<String>, routing_key: Option<String> },
}

/// The status of a link on the node that runs it. Contains no credentials.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkStatus {
    pub vhost: String,
    /// The name of a shovel, or the ID of a federation link.
    pub name: String,
    #[serde(skip_serializing_if = "LinkKind::is_shovel")]
    pub kind: LinkKind,
    /// The qualified name of the node.
    pub node: String,
    /// When this run of the link began, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// When `progress.state` last changed, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    pub progress: LinkProgress,
}

/// The origin of a link's definition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkKind {
    #[default]
    Shovel,
    /// With its definition, which other nodes may not know.
    StaticShovel(Value),
    /// With the local object and the name of the upstream.
    Federation { kind: federation::FederationKind, object: String, upstream: String },
}

impl LinkKind {
    fn is_shovel(&self) -> bool {
        *self == Self::Shovel
    }
}

/// The state and counters of a link. The counters restart when the link does.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkProgress {
    pub state: LinkState,
    /// Why the link has terminated, or why a running link is held up.
    pub reason: Option<String>,
    /// A remark that needs no action.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notice: Option<String>,
    /// The ready messages of the source, if it [reports](SourceSpec::reports_backlog) them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backlog: Option<u64>,
    /// Messages that have been received and are not yet confirmed.
    pub pending: u64,
    /// Messages that the destination has confirmed.
    pub forwarded: u64,
    /// Messages to forward until the shovel deletes itself.
    pub remaining: Option<u64>,
    /// The offset at which a stream source would resume; all earlier messages are confirmed or
    /// unforwardable.
    /// `None` until the shovel has received a message. Unlike the counters, it survives a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_offset: Option<u64>,
    /// Offsets that a stream source removed before the shovel had read them.
    pub skipped: u64,
    /// An upper bound on the messages that were forwarded twice because a connection failed.
    pub possible_duplicates: u64,
    /// Those of them that `forwarded` counts twice, because their acknowledgement was lost.
    pub forwarded_again: u64,
    /// The link forwards nothing more until it is restarted.
    pub is_halted: bool,
    /// Messages that stay in the source because they can never be forwarded.
    pub unforwardable_count: u64,
    /// The first 100 of them.
    pub unforwardable: Vec<UnforwardableMessage>,
}

/// A message that a link has left in its source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnforwardableMessage {
    /// Describes the message by its route, ID, stream offset and size.
    pub message: String,
    pub reason: String,
}

/// The states that RabbitMQ reports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum LinkState {
    #[default]
    Starting,
    Running,
    /// An endpoint has failed. The link reconnects unless that is disabled.
    Terminated,
}
