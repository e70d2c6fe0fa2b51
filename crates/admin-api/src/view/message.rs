//! Requests and results for publishing, fetching and peeking over HTTP.

use model::message::Message;
use serde::{Deserialize, Serialize};

/// `POST /exchanges/VHOST/NAME/publish`: a mandatory publish in confirm mode.
#[derive(Debug)]
pub struct PublishRequest {
    pub vhost: String,
    /// An empty exchange name means the default exchange.
    pub message: Message,
    /// The user whose AMQP permissions apply.
    pub user: String,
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
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetRequest {
    pub vhost: String,
    pub queue: String,
    pub count: u32,
    /// Fetching stops once the properties and bodies reach this total size.
    pub max_bytes: usize,
    pub mode: GetMode,
    /// The user whose AMQP permissions apply.
    pub user: String,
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
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PeekedMessage {
    /// The message, with `x-delivery-count` set and the body truncated as requested.
    #[serde(with = "encoded")]
    pub message: Message,
    /// The body size before truncation.
    pub payload_bytes: u64,
    pub redelivered: bool,
}

/// A failed peek.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PeekError {
    /// The position is past the last ready message.
    #[error("Target queue does not have a message at that position")]
    NoMessage,
    /// The queue has no reachable leader.
    #[error("the queue has no leader")]
    NoLeader,
    /// The node that received the request is not the leader.
    #[error("the leader has changed")]
    NotLeader,
    #[error("the leader's node did not respond")]
    LeaderUnreachable,
    /// The body is missing from the leader's disk, or has not been written yet.
    #[error("the leader cannot currently read the message from disk")]
    Unreadable,
}

/// Serializes a message as a base64 string.
mod encoded {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use model::message::Message;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(
        message: &Message,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut bytes = Vec::with_capacity(message.encoded_len());
        message.encode_into(&mut bytes);
        serializer.serialize_str(&STANDARD.encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Message, D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = STANDARD.decode(text).map_err(D::Error::custom)?;
        Message::decode(bytes.into()).map_err(|_| D::Error::custom("invalid message encoding"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin_request::{decode, encode};

    #[test]
    fn peeked_message_round_trips() {
        let message = Message::from_parts("x", "k", &[0, 0], &[0, 0xff, b'a']);
        let peeked = PeekedMessage { message, payload_bytes: 70, redelivered: true };
        let decoded: PeekedMessage = decode(&encode(&peeked)).unwrap();
        assert_eq!((decoded.payload_bytes, decoded.redelivered), (70, true));
        assert_eq!((decoded.message.exchange(), decoded.message.routing_key()), ("x", "k"));
        assert_eq!(decoded.message.body(), [0, 0xff, b'a']);
        assert!(decode::<PeekedMessage>(br#"{"message":"AA"}"#).is_err());
    }
}
