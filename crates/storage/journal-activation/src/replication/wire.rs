//! The wire format of replication messages.
//!
//! ```text
//!  [version: u8][kind: u8][message in the derived encoding]
//!
//!  kind   message
//!    1    `BackupMessage`
//!    2    `ActiveMessage`
//!  32-36  merge messages, defined in the `journal-pair` crate
//! ```
//!
//! A node that cannot decode a message closes the connection before storing anything.

use bytes::{Buf, Bytes, BytesMut};
use model::{DecodeError, codec};
use serde::de::DeserializeOwned;

use crate::replication::message::{ActiveMessage, BackupMessage};

/// The only supported format version.
pub const VERSION: u8 = 1;

const FROM_BACKUP: u8 = 1;
const FROM_ACTIVE: u8 = 2;

/// Encodes a message from the backup.
pub fn encode_backup_message(message: &BackupMessage, out: &mut BytesMut) {
    codec::put(out, &(VERSION, FROM_BACKUP, message));
}

/// Encodes a message from the active node, copying its payload.
pub fn encode_active_message(message: &ActiveMessage, out: &mut BytesMut) {
    codec::put(out, &(VERSION, FROM_ACTIVE, message));
}

/// Decodes a message from the backup.
pub fn decode_backup_message(bytes: Bytes) -> Result<BackupMessage, DecodeError> {
    decode(FROM_BACKUP, bytes)
}

/// Decodes a message from the active node. The payload shares the input buffer.
pub fn decode_active_message(bytes: Bytes) -> Result<ActiveMessage, DecodeError> {
    decode(FROM_ACTIVE, bytes)
}

fn decode<T: DeserializeOwned>(kind: u8, mut bytes: Bytes) -> Result<T, DecodeError> {
    if bytes.try_get_u8()? != VERSION {
        return Err(DecodeError("unsupported format version"));
    }
    if bytes.try_get_u8()? != kind {
        return Err(DecodeError("unexpected message kind"));
    }
    codec::decode_shared(bytes)
}

#[cfg(test)]
mod tests {
    use model::id::{KeyspaceId, Seq};

    use super::*;
    use crate::file::JournalUid;
    use crate::replication::golden;
    use crate::replication::message::{Lookup, LookupResult, Request, RequestNumber};
    use crate::sequence::ActivationSequence;

    fn backup_bytes(message: &BackupMessage) -> Bytes {
        let mut out = BytesMut::new();
        encode_backup_message(message, &mut out);
        out.freeze()
    }

    fn active_bytes(message: &ActiveMessage) -> Bytes {
        let mut out = BytesMut::new();
        encode_active_message(message, &mut out);
        out.freeze()
    }

    #[test]
    fn backup_messages_match_golden() {
        use BackupMessage as M;
        let results = [
            LookupResult::Payload(Bytes::from_static(b"xyz")),
            LookupResult::Absent,
            LookupResult::Failed,
            LookupResult::Compared { highest: Seq(9), matches: vec![true, false] },
        ];
        golden::assert_covers! { results;
            LookupResult::Payload(..), LookupResult::Absent, LookupResult::Failed,
            LookupResult::Compared { .. },
        };
        let journal = JournalUid(0x0123_4567_89ab_cdef_0011_2233_4455_6677);
        let mut messages = vec![M::Register { journal }, M::Durable(RequestNumber(7)), M::InSync];
        messages.extend(results.map(|result| M::LookupResult(1, result)));
        golden::assert_covers! { messages;
            M::Register { .. }, M::Durable(..), M::InSync, M::LookupResult(..),
        };
        golden::assert_values("pair-backup", &messages, backup_bytes, |bytes| {
            decode_backup_message(bytes).unwrap()
        });
    }

    #[test]
    fn active_messages_match_golden() {
        use ActiveMessage as M;
        let request = |request| M::Request(RequestNumber(7), request);
        let messages = [
            M::Accepted,
            M::Refused,
            M::Stopping,
            M::SwitchedOver,
            request(Request::Chunk { keyspace: 8, offset: 9, bytes: Bytes::from_static(b"xyz") }),
            request(Request::Batch { position: 9, bytes: Bytes::from_static(b"xyz") }),
            request(Request::SyncDone { sequence: ActivationSequence::new(9).unwrap() }),
            M::Lookup(1, Lookup::Fetch(KeyspaceId(2), Seq(3))),
            M::Lookup(1, Lookup::Compare(KeyspaceId(2), vec![(Seq(3), 4), (Seq(5), u128::MAX)])),
        ];
        golden::assert_covers! { messages;
            M::Accepted, M::Refused, M::Stopping, M::SwitchedOver,
            M::Request(_, Request::Chunk { .. }), M::Request(_, Request::Batch { .. }),
            M::Request(_, Request::SyncDone { .. }), M::Lookup(_, Lookup::Fetch(..)),
            M::Lookup(_, Lookup::Compare(..)),
        };
        golden::assert_values("pair-active", &messages, active_bytes, |bytes| {
            decode_active_message(bytes).unwrap()
        });
    }

    #[test]
    fn other_versions_directions_and_sequences_are_rejected() {
        let accepted = active_bytes(&ActiveMessage::Accepted);
        let newer = [&[VERSION + 1][..], &accepted[1..]].concat();
        assert_eq!(
            decode_active_message(newer.into()),
            Err(DecodeError("unsupported format version"))
        );
        assert_eq!(decode_backup_message(accepted), Err(DecodeError("unexpected message kind")));
        let too_high = codec::encode(&(ActivationSequence::MAX.get() + 1));
        assert_eq!(codec::decode::<ActivationSequence>(&too_high), Err(codec::UNKNOWN_VALUE));
    }
}
