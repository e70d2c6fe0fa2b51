//! Messages, their routes, and the moves and shovels that forward them.

use std::num::NonZeroU64;

use message::properties::Properties;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

use super::NumberOrText;
use crate::links::{
    LinkKind, LinkSpec, LinkState, LinkStatus, Origin, Target, UnforwardableMessage,
};
use crate::response;

response! {
    /// The AMQP properties of a message. Strings have at most 255 bytes.
    #[derive(Deserialize)]
    pub struct MessageProperties(stored: &Properties<'_>, headers: Option<Map<String, Value>>) {
    } optional {
        content_type: String = stored.content_type.map(to_text),
        content_encoding: String = stored.content_encoding.map(to_text),
        headers: Map<String, Value> = headers,
        /// 2 is persistent.
        delivery_mode: u8 = stored.delivery_mode,
        priority: u8 = stored.priority,
        correlation_id: String = stored.correlation_id.map(to_text),
        reply_to: String = stored.reply_to.map(to_text),
        /// The lifetime in milliseconds, as a decimal string.
        expiration: String = stored.expiration.map(to_text),
        message_id: String = stored.message_id.map(to_text),
        /// Seconds since the Unix epoch.
        timestamp: u64 = stored.timestamp,
        r#type: String = stored.kind.map(to_text),
        user_id: String = stored.user_id.map(to_text),
        app_id: String = stored.app_id.map(to_text),
        cluster_id: String = stored.cluster_id.map(to_text),
    }
}

fn to_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// A message that was fetched or peeked at.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct FetchedMessage {
    pub exchange: String,
    pub routing_key: String,
    pub redelivered: bool,
    pub properties: MessageProperties,
    /// Messages left in the queue. Only for `get`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message_count: Option<u64>,
    /// Only for `peek`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<u64>,
    /// The size of the body before truncation.
    pub payload_bytes: u64,
    pub payload_encoding: PayloadEncoding,
    // Last, so that a long payload can be appended in chunks.
    pub payload: String,
}

/// How a body is encoded in `payload`. Only UTF-8 can be a `string`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PayloadEncoding {
    String,
    Base64,
}

/// The position at which a consumer of a stream resumes.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({"offset": 0})))]
pub struct OffsetRequest {
    /// The offset of the first message to deliver.
    pub offset: u64,
}

response! {
    /// The status of a shovel. Its counters restart when the shovel restarts or moves to another
    /// node.
    #[derive(Deserialize)]
    pub struct Shovel(status: LinkStatus, timestamp: String, definition: &Value) {
        #[serde(flatten)]
        endpoints: Option<ShovelEndpoints> = LinkSpec::of_shovel(&status.name, definition)
            .ok()
            .map(|spec| ShovelEndpoints::new(&spec, definition)),
        vhost: String = status.vhost,
        name: String = status.name,
        /// `static` for a shovel from the configuration, otherwise `dynamic`.
        r#type: String = if status.kind == LinkKind::Shovel { "dynamic" } else { "static" }.into(),
        /// The node that runs the shovel; empty if no node reports it.
        node: String = status.node,
        /// When the counters started, in milliseconds since the Unix epoch; 0 if `node` is empty.
        started_at: u64 = status.started_ms,
        state: LinkState = status.progress.state,
        /// When the state last changed, in UTC, such as `2026-12-25 0:07:50`.
        timestamp: String = timestamp,
        /// `blocked` if the shovel is running but cannot forward messages, otherwise `running`.
        blocked_status: String = match (status.progress.state, &status.progress.reason) {
            (LinkState::Running, Some(_)) => "blocked".into(),
            _ => "running".into(),
        },
        /// Messages that have been received and are not yet confirmed.
        pending: u64 = status.progress.pending,
        /// Messages that the destination has confirmed.
        forwarded: u64 = status.progress.forwarded,
        /// The number of messages to forward until the shovel deletes itself, or `unlimited`.
        remaining: NumberOrText = NumberOrText::new(status.progress.remaining, "unlimited"),
        /// The same as `remaining`.
        remaining_unacked: NumberOrText = NumberOrText::new(status.progress.remaining, "unlimited"),
        /// Messages that a stream source removed before the shovel had read them.
        skipped: u64 = status.progress.skipped,
        /// An upper bound on the messages that were forwarded twice because a connection failed.
        possible_duplicates: u64 = status.progress.possible_duplicates,
        /// Those of them that `forwarded` counts twice, because their acknowledgement was lost.
        forwarded_again: u64 = status.progress.forwarded_again,
        /// The shovel forwards nothing more until it is restarted.
        is_halted: bool = status.progress.is_halted,
        /// Messages that stay in the source because they can never be forwarded.
        unforwardable_count: u64 = status.progress.unforwardable_count,
        /// The first 100 of them.
        unforwardable: Vec<UnforwardableMessage> = status.progress.unforwardable,
    } optional {
        /// Why the shovel has terminated, is blocked or does not start.
        reason: String = status.progress.reason,
        /// The offset at which a stream source would resume. Absent until a message was received.
        src_offset: u64 = status.progress.source_offset,
    }
}

response! {
    /// The source and destination of a shovel.
    #[derive(Deserialize)]
    pub struct ShovelEndpoints(spec: &LinkSpec, definition: &Value) {
        /// `amqp091` or `local`.
        src_protocol: String = definition["src-protocol"].as_str().unwrap_or("amqp091").into(),
        /// `amqp091` or `local`.
        dest_protocol: String = definition["dest-protocol"].as_str().unwrap_or("amqp091").into(),
    } optional {
        /// The first URI of the source, without credentials and query parameters.
        src_uri: String = spec.source.uris.first().map(ToString::to_string),
        src_queue: String = source_names(spec)[0].cloned(),
        src_exchange: String = source_names(spec)[1].cloned(),
        src_exchange_key: String = source_names(spec)[2].cloned(),
        /// The first URI of the destination, without credentials and query parameters.
        dest_uri: String = spec.destination.uris.first().map(ToString::to_string),
        dest_queue: String = destination_names(spec)[0].cloned(),
        dest_exchange: String = destination_names(spec)[1].cloned(),
        dest_exchange_key: String = destination_names(spec)[2].cloned(),
    }
}

/// The queue, the exchange and the key of the source.
fn source_names(spec: &LinkSpec) -> [Option<&String>; 3] {
    match &spec.source.origin {
        Origin::Queue(queue) => [Some(&queue.name), None, None],
        Origin::Exchange { name, binding_key, .. } => [None, Some(name), Some(binding_key)],
    }
}

/// The queue, the exchange and the key of the destination.
fn destination_names(spec: &LinkSpec) -> [Option<&String>; 3] {
    match &spec.destination.target {
        Target::Queue { queue, .. } => [Some(&queue.name), None, None],
        Target::Exchange { name, routing_key } => [None, name.as_ref(), routing_key.as_ref()],
    }
}

/// The messages to move. Needs either `destination` or `replay`.
// A misspelled `ids` or `limit` must not select every message.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewMove {
    /// The queue that the messages leave.
    pub source: String,
    /// The queue that the messages go to.
    pub destination: Option<String>,
    /// Sends each message to the queue that dead-lettered it last.
    #[serde(default)]
    pub replay: bool,
    /// Up to 10,000 message IDs, as decimal strings. By default, all ready messages are moved.
    pub ids: Option<Vec<String>>,
    /// Only the messages with this group key. For dead letters, it is the key in their own queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// Only the messages that were last dead-lettered or set aside for this reason, such as `rejected`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Maximum number of messages to move, oldest first.
    #[schema(value_type = Option<u64>, minimum = 1)]
    pub limit: Option<NonZeroU64>,
}

/// The messages to delete. Needs exactly one of the fields.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"ids": ["17", "42"]})))]
pub struct MessageDeletion {
    /// Up to 10,000 message IDs, as browsing shows them.
    pub ids: Option<Vec<String>>,
    /// The key of a message group.
    pub group: Option<String>,
    /// The `id` of a listed group, for a key that is truncated, unknown or not UTF-8.
    pub group_id: Option<String>,
}

/// The result of deleting messages.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct DeletedMessages {
    /// The number of messages that were deleted.
    pub deleted: u64,
    /// Those of `ids` that are unacknowledged, being dead-lettered or not in the queue. Absent if
    /// there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_deleted: Vec<String>,
}

/// The parts of a message on which routing can depend.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RouteTestRequest {
    /// Empty by default.
    #[serde(default)]
    pub routing_key: String,
    /// Converted as for a publish over HTTP. The arrays `CC` and `BCC` add routing keys.
    #[serde(default)]
    pub headers: Map<String, Value>,
    /// For consistent-hash exchanges with `hash-property`.
    pub message_id: Option<String>,
    /// For consistent-hash exchanges with `hash-property`.
    pub correlation_id: Option<String>,
    /// In seconds. For consistent-hash exchanges with `hash-property`.
    pub timestamp: Option<u64>,
}

/// Where a message would go.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RouteTestResult {
    /// The names of the queues that the message is routed to, sorted.
    pub queues: Vec<String>,
    /// The routing key, followed by the keys from `CC` and `BCC`.
    pub routing_keys: Vec<RouteTestKey>,
    /// The exchanges that the message passes, starting with the tested one. Each appears once.
    pub steps: Vec<RouteTestStep>,
    /// Whether an exchange chose at random, so that this is only one of the possible results.
    pub random: bool,
    /// Whether `steps` omits some of the matching bindings. `queues` is complete regardless.
    pub truncated: bool,
    /// Why a publish would be refused, regardless of the publisher's permissions.
    pub refusal: Option<String>,
    /// Why the write or topic permissions of the requesting user would refuse a publish.
    pub permission_refusal: Option<String>,
    /// Up to five bindings of the exchanges at which none matches, the closest first.
    pub near_matches: Vec<RouteTestNearMatch>,
    /// Whether there were too many bindings to compare all of them for `near_matches`.
    pub near_matches_truncated: bool,
}

/// A binding that the message nearly matches.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RouteTestNearMatch {
    pub exchange: String,
    pub binding: RouteTestBinding,
    /// How the message differs, as text.
    pub reason: String,
}

/// A key with which the message is routed.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RouteTestKey {
    pub key: String,
    /// `routing_key`, `CC` or `BCC`.
    pub source: String,
}

/// The routing result of one exchange.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RouteTestStep {
    pub exchange: String,
    pub exchange_type: String,
    pub selection: RouteTestSelection,
    /// Whether anything is bound to the exchange.
    pub has_bindings: bool,
    /// The matching bindings. For `hash` and `random`, all bindings to the chosen destination.
    pub bindings: Vec<RouteTestBinding>,
    /// Set if no binding matches and the message goes to this alternate exchange.
    pub alternate_exchange: Option<String>,
}

/// Whether an exchange uses every matching binding, or chooses one by `hash` or at `random`. A
/// choice by hash can change when bindings change. With `delay`, the message is routed only when
/// it is due, and the delay queue is listed in place of a binding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RouteTestSelection {
    Match,
    Hash,
    Random,
    Delay,
}

/// A binding that the message follows or nearly matches.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RouteTestBinding {
    pub destination: String,
    /// `queue` or `exchange`.
    pub destination_type: String,
    /// The binding key.
    pub routing_key: String,
    pub arguments: Map<String, Value>,
    /// Identifies the binding, as in `/bindings`.
    pub properties_key: String,
    /// The first of the message's keys that matches. Set for direct and topic exchanges.
    pub matched_key: Option<String>,
}
