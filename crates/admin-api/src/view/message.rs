//! Requests and results for publishing, fetching and peeking over HTTP.

use auth::Principal;
use model::message::Message;

/// `POST /exchanges/VHOST/NAME/publish`: a mandatory publish in confirm mode.
#[derive(Debug)]
pub struct PublishRequest {
    pub vhost: String,
    /// An empty exchange name means the default exchange.
    pub message: Message,
    /// The user whose AMQP permissions apply.
    pub user: Principal,
}

/// The result of a publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PublishOutcome {
    /// At least one queue accepted the message, durably if it is persistent.
    Routed,
    /// The message was not routed to any queue.
    Unroutable,
    /// A full queue with `reject-publish` refused the message (`basic.nack`).
    Rejected,
    /// The confirm did not arrive in time.
    TimedOut,
    /// Publishers are blocked by a resource alarm.
    Blocked,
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

/// How fetched messages are settled (`ackmode`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GetMode {
    /// `ack_requeue_true`: requeued with `basic.nack`.
    NackRequeue,
    /// `ack_requeue_false`: removed, as with `no_ack`.
    Ack,
    /// `reject_requeue_true`: requeued with `basic.reject`.
    RejectRequeue,
    /// `reject_requeue_false`: dead-lettered or dropped.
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
