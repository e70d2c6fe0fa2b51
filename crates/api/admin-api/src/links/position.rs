//! The position of a shovel in a stream, which is saved as the value of the shovel's lock.

use amq_protocol_types::{AMQPValue, FieldTable};
use metadata::objects::Name;
use metadata::objects::parameter::Parameter;
use metadata::state::State;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{STATIC_SHOVEL, STREAM_OFFSET, StoredShovel};

/// The start of every [`lock_id`].
pub const LOCK_PREFIX: &str = "shovel/";

/// The start of the ID of the lease under which a node runs its links.
pub const LEASE_PREFIX: &str = "shovel-lease/";

/// The ID of a shovel's lock. Names may be too long for an ID, and the hash is cryptographic so
/// that a user cannot block a shovel in another virtual host.
pub fn lock_id(vhost: &str, name: &str) -> Name {
    let hash = Sha256::digest(format!("{}:{vhost}{name}", vhost.len()));
    format!("{LOCK_PREFIX}{}", hex::encode(hash)).into()
}

/// The lock of a shovel of either kind. Nodes ignore the lock of a static shovel that they do not have,
/// and may have different ones of the same name.
pub fn lock_of(shovel: &Parameter) -> Name {
    let id = lock_id(&shovel.vhost, &shovel.name);
    match &*shovel.component {
        STATIC_SHOVEL => format!("static-{id}/{}", shovel.value["revision"]).into(),
        _ => id,
    }
}

/// Where a subscription starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Position {
    /// As the definition says. Always the position of a source that is not a stream.
    #[default]
    Initial,
    /// The shovel has subscribed at about this Unix time in seconds, and has received nothing.
    Time(u64),
    /// This offset, or the oldest message if the stream no longer has it.
    Offset(u64),
}

impl Position {
    pub fn offset(self) -> Option<u64> {
        if let Self::Offset(offset) = self { Some(offset) } else { None }
    }

    /// Returns the `defined` consumer arguments, adjusted to start at this position.
    pub fn consumer_arguments(self, defined: &FieldTable) -> FieldTable {
        let start = match (self, defined.inner().get(STREAM_OFFSET)) {
            (Self::Offset(offset), _) => i64::try_from(offset).ok().map(AMQPValue::LongLongInt),
            // Evaluating a relative start again would skip the messages that arrived meanwhile.
            (Self::Time(secs), None) => Some(AMQPValue::Timestamp(secs)),
            (Self::Time(secs), Some(AMQPValue::LongString(text))) => {
                let age_secs = match &*String::from_utf8_lossy(text.as_bytes()) {
                    "next" | "last" => Some(0),
                    text => metadata::interval::parse(text).map(|age| age.0 / 1000),
                };
                age_secs.map(|age_secs| AMQPValue::Timestamp(secs.saturating_sub(age_secs)))
            }
            _ => None,
        };
        let mut arguments = defined.clone();
        if let Some(start) = start {
            arguments.insert(STREAM_OFFSET.into(), start);
        }
        arguments
    }
}

/// Identifies a message of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    pub offset: u64,
    /// The CRC-32 of the properties, the length of the body, and the body unless it was too large.
    pub checksum: u32,
}

/// A position with the identity of its stream. Backups contain it in its serialized form.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamPosition {
    /// All earlier messages are confirmed.
    pub start: Position,
    /// The ID of the stream, if it is in this cluster and has not been restored since.
    pub queue_id: Option<u64>,
    /// The message at or just before `start`. It identifies a stream whose ID is unknown.
    pub fingerprint: Option<Fingerprint>,
}

impl StreamPosition {
    /// The start of the stream `queue_id`.
    pub fn first(queue_id: Option<u64>) -> Self {
        Self { start: Position::Offset(0), queue_id, fingerprint: None }
    }

    /// The position at which the shovel `parameter` resumes according to `state`.
    pub fn load(state: &State, parameter: &Parameter) -> Self {
        let saved = |shovel: StoredShovel| {
            let lock = state.lock(&lock_of(parameter));
            let value = lock.and_then(|lock| serde_json::from_str(lock.value.as_ref()?).ok());
            let current = value.filter(|(revision, _): &(u64, Self)| *revision == shovel.revision);
            current.map(|(_, position)| position).or(shovel.restored_position)
        };
        StoredShovel::from_parameter(parameter).and_then(saved).unwrap_or_default()
    }

    /// The value that saves this position in the lock of the shovel `parameter`.
    pub fn to_lock_value(self, parameter: &Parameter) -> String {
        json!([parameter.value["revision"].as_u64().unwrap_or(0), self]).to_string()
    }
}
