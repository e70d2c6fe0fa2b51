//! Requests and results for publishing, fetching and peeking over HTTP.

use auth::Principal;
use model::message::Message;
use serde::Deserialize;
use utoipa::ToSchema;

/// `POST /exchanges/VHOST/NAME/publish`: a mandatory publish in confirm mode.
#[derive(Debug)]
pub struct PublishRequest {
    pub vhost: String,
    /// An empty exchange name means the default exchange.
    pub message: Message,
    /// The user whose AMQP permissions apply.
    pub user: Principal,
}

/// `POST /queues/VHOST/NAME/get`: fetches up to `count` messages, then settles them.
#[derive(Debug, Clone)]
pub struct GetRequest {
    pub vhost: String,
    pub queue: String,
    pub count: u32,
    /// Fetching stops once the properties and bodies reach this total size.
    pub max_bytes: usize,
    pub mode: GetMode,
    /// The user whose AMQP permissions apply.
    pub user: Principal,
}

/// How fetched messages are settled. The `false` modes remove the messages, and
/// `reject_requeue_false` dead-letters them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, ToSchema)]
pub enum GetMode {
    /// Requeued with `basic.nack`.
    #[serde(rename = "ack_requeue_true")]
    NackRequeue,
    /// Removed, as with `no_ack`.
    #[serde(rename = "ack_requeue_false")]
    Ack,
    /// Requeued with `basic.reject`.
    #[serde(rename = "reject_requeue_true")]
    RejectRequeue,
    /// Dead-lettered or dropped.
    #[serde(rename = "reject_requeue_false")]
    Reject,
}

/// A message returned for a [`GetRequest`].
#[derive(Debug, Clone)]
pub struct FetchedMessage {
    pub message: Message,
    pub redelivered: bool,
    /// The number of ready messages remaining in the queue.
    pub message_count: u64,
}

/// A ready message of a quorum queue, read without dequeuing it.
#[derive(Debug, Clone)]
pub struct PeekedMessage {
    /// The message, with `x-delivery-count` set and the body truncated as requested.
    pub message: Message,
    /// The body size before truncation.
    pub payload_bytes: u64,
    pub redelivered: bool,
}
