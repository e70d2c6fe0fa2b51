//! The requests with which an MQTT connection takes and releases its session.
//!
//! A session consists of ordinary queues and bindings, which [`model::mqtt`] names.

use amq_protocol_types::{AMQPValue, FieldTable};
use bytes::Bytes;

use crate::request::Publish;

/// Makes the connection the only one with its client ID in the virtual host. An earlier connection
/// is closed with 405, on whichever node it is.
#[derive(Debug)]
pub struct OpenSession {
    pub client_id: String,
    /// Delete the stored session instead of resuming it.
    pub clean_start: bool,
    pub expiry: SessionExpiry,
    pub will: Option<Will>,
}

/// How long a session outlives its connection, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionExpiry(pub u32);

impl SessionExpiry {
    /// The session ends with its connection.
    pub const AT_CLOSE: Self = Self(0);
    pub const NEVER: Self = Self(u32::MAX);

    /// The `x-expires` of the session's durable queues, in milliseconds.
    pub fn queue_expiry(self) -> Option<u64> {
        match self.0 {
            // The connection deletes the queues, unless its node fails.
            0 => Some(60_000),
            // `x-expires` is limited to ten years.
            seconds => (seconds <= 10 * 365 * 86_400).then(|| u64::from(seconds) * 1000),
        }
    }
}

/// A message that the broker publishes for a connection after it has ended.
#[derive(Debug)]
pub struct Will {
    pub publish: Publish,
    /// The message is not published if the session is resumed within this many seconds.
    pub delay_secs: u32,
    /// Other nodes publish the message if this one is down for 1.5 times as long.
    pub keep_alive_secs: u16,
}

/// The session that a connection has taken.
#[derive(Debug, Default)]
pub struct StoredSession {
    /// Whether each of [`model::mqtt::session_queues`] exists.
    pub has_queues: [bool; 2],
    pub subscriptions: Vec<StoredSubscription>,
    /// The [`CloseSession::state`] of the previous connection; empty if that is lost.
    pub state: Bytes,
    /// Whether the cluster version allows `Request::SaveSession`.
    pub can_save: bool,
    /// Whether the connection must send `Request::AcceptSession`.
    pub has_old_will: bool,
}

/// A binding from the MQTT exchange to a queue of the session, or to that of a shared subscription.
#[derive(Debug, Clone, PartialEq)]
pub struct StoredSubscription {
    pub queue: String,
    pub binding_key: String,
    pub arguments: FieldTable,
}

/// How a connection that was accepted has ended.
#[derive(Debug)]
pub struct CloseSession {
    pub publish_will: bool,
    pub expiry: SessionExpiry,
    /// Stored for the next connection of the session. The broker does not read it.
    pub state: Bytes,
}

/// Adds the arguments that make a durable queue for subscriptions a quorum queue or a classic one.
pub fn set_queue_type(arguments: &mut FieldTable, is_quorum: bool) {
    let kind = if is_quorum { "quorum" } else { "classic" };
    arguments.insert("x-queue-type".into(), AMQPValue::LongString(kind.into()));
    if is_quorum {
        // Each lost connection counts as a failed delivery, which must not drop the message.
        arguments.insert("x-delivery-limit".into(), AMQPValue::LongLongInt(-1));
    }
}
