//! Encoding of the replicated state for snapshots.

use bytes::{Bytes, BytesMut};
use model::{DecodeError, codec};
use queue_shard::rpc::version::{self, FormatError};

use super::QueueStateMachine;

impl QueueStateMachine {
    /// Encodes the state. Replicas that applied the same entries produce the same bytes.
    pub fn encode(&self) -> BytesMut {
        let mut out = BytesMut::new();
        codec::put(&mut out, self);
        out
    }

    /// Decodes the output of [`Self::encode`], and removes it from the front of `bytes`.
    ///
    /// # Errors
    /// Returns an error if the input is malformed or its version exceeds `max_version`.
    pub fn decode(bytes: &mut Bytes, max_version: u8) -> Result<Self, FormatError> {
        version::check(*bytes.first().ok_or(DecodeError("empty snapshot"))?, max_version)?;
        Ok(Self { max_version, ..codec::take(bytes)? })
    }
}

/// Embeds the encoding that a stream's log defines for itself.
pub(super) mod stream_log {
    use serde::{Deserialize, Deserializer, Serializer, de};
    use stream_core::log::StreamLog;

    pub(crate) fn serialize<S: Serializer>(log: &StreamLog, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(&log.encode())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<StreamLog, D::Error> {
        StreamLog::decode(Deserialize::deserialize(from)?).map_err(de::Error::custom)
    }
}
