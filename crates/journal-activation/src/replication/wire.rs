//! The wire format of replication messages.
//!
//! ```text
//!  [version: u8 = 1][kind: u8][fields, big-endian][payload to the end]
//!
//!  kind  message          fields
//!    1   register         journal u128
//!    2   durable          number u64
//!    3   in sync
//!    4   payload          lookup u64 · payload
//!    5   absent           lookup u64
//!    6   failed           lookup u64
//!    7   compared         lookup u64 · highest seq u64 · (match u8)*
//!   16   accepted
//!   17   refused
//!   18   chunk            number u64 · stream u64 · offset u64 · payload
//!   19   batch            number u64 · position u64 · payload
//!   20   sync done        number u64 · activation sequence u64
//!   21   stopping
//!   22   switched over
//!   23   fetch            lookup u64 · stream u64 · seq u64
//!   24   compare          lookup u64 · stream u64 · (seq u64 · digest u128)*
//!   32-36 merge messages, defined in the `journal-pair` crate
//! ```
//!
//! A node that receives a different version rejects the connection before storing anything.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};
use model::id::{Seq, StreamId};

use crate::file::JournalUid;
use crate::replication::message::{
    ActiveMessage, BackupMessage, Lookup, LookupResult, Request, RequestNumber,
};
use crate::sequence::ActivationSequence;

/// The only supported format version.
pub const VERSION: u8 = 1;

/// The reason a message could not be decoded. The caller must close the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DecodeError {
    /// The peer runs a release with a different format version.
    UnsupportedVersion(u8),
    /// The kind is unknown or belongs to the opposite direction.
    UnexpectedKind(u8),
    /// The message is truncated, has trailing bytes or contains an invalid value.
    InvalidFields,
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnsupportedVersion(version) => {
                write!(f, "the peer uses format version {version}, this node uses {VERSION}")
            }
            Self::UnexpectedKind(kind) => write!(f, "unexpected message kind {kind}"),
            Self::InvalidFields => f.write_str("the message is malformed"),
        }
    }
}

impl From<TryGetError> for DecodeError {
    fn from(_: TryGetError) -> Self {
        Self::InvalidFields
    }
}

/// Encodes a message from the backup.
pub fn encode_backup_message(message: &BackupMessage, out: &mut BytesMut) {
    out.put_u8(VERSION);
    match message {
        BackupMessage::Register { journal } => {
            out.put_u8(1);
            out.put_u128(journal.0);
        }
        BackupMessage::Durable(number) => {
            out.put_u8(2);
            out.put_u64(number.0);
        }
        BackupMessage::InSync => out.put_u8(3),
        BackupMessage::LookupResult(id, result) => match result {
            LookupResult::Payload(payload) => {
                put_fields(4, &[*id], out);
                out.put_slice(payload);
            }
            LookupResult::Absent => put_fields(5, &[*id], out),
            LookupResult::Failed => put_fields(6, &[*id], out),
            LookupResult::Compared { highest, matches } => {
                put_fields(7, &[*id, highest.0], out);
                out.extend(matches.iter().copied().map(u8::from));
            }
        },
    }
}

/// Encodes a message from the active node, copying its payload.
pub fn encode_active_message(message: &ActiveMessage, out: &mut BytesMut) {
    out.put_u8(VERSION);
    match message {
        ActiveMessage::Accepted => out.put_u8(16),
        ActiveMessage::Refused => out.put_u8(17),
        ActiveMessage::Request(number, Request::Chunk { stream, offset, bytes }) => {
            put_fields(18, &[number.0, *stream, *offset], out);
            out.put_slice(bytes);
        }
        ActiveMessage::Request(number, Request::Batch { position, bytes }) => {
            put_fields(19, &[number.0, *position], out);
            out.put_slice(bytes);
        }
        ActiveMessage::Request(number, Request::SyncDone { sequence }) => {
            put_fields(20, &[number.0, sequence.get()], out);
        }
        ActiveMessage::Stopping => out.put_u8(21),
        ActiveMessage::SwitchedOver => out.put_u8(22),
        ActiveMessage::Lookup(id, Lookup::Fetch(stream, seq)) => {
            put_fields(23, &[*id, stream.0, seq.0], out);
        }
        ActiveMessage::Lookup(id, Lookup::Compare(stream, digests)) => {
            put_fields(24, &[*id, stream.0], out);
            for (seq, digest) in digests {
                out.put_u64(seq.0);
                out.put_u128(*digest);
            }
        }
    }
}

fn put_fields(kind: u8, fields: &[u64], out: &mut BytesMut) {
    out.put_u8(kind);
    for field in fields {
        out.put_u64(*field);
    }
}

/// Decodes a message from the backup.
pub fn decode_backup_message(mut bytes: Bytes) -> Result<BackupMessage, DecodeError> {
    let message = match decode_header(&mut bytes)? {
        1 => BackupMessage::Register { journal: JournalUid(bytes.try_get_u128()?) },
        2 => BackupMessage::Durable(RequestNumber(bytes.try_get_u64()?)),
        3 => BackupMessage::InSync,
        kind @ 4..=7 => {
            let id = bytes.try_get_u64()?;
            let result = match kind {
                4 => LookupResult::Payload(std::mem::take(&mut bytes)),
                5 => LookupResult::Absent,
                6 => LookupResult::Failed,
                _ => LookupResult::Compared {
                    highest: Seq(bytes.try_get_u64()?),
                    matches: std::mem::take(&mut bytes).iter().map(|byte| *byte == 1).collect(),
                },
            };
            BackupMessage::LookupResult(id, result)
        }
        kind => return Err(DecodeError::UnexpectedKind(kind)),
    };
    if bytes.is_empty() { Ok(message) } else { Err(DecodeError::InvalidFields) }
}

/// Decodes a message from the active node. The payload shares the input buffer.
pub fn decode_active_message(mut bytes: Bytes) -> Result<ActiveMessage, DecodeError> {
    let message = match decode_header(&mut bytes)? {
        16 => ActiveMessage::Accepted,
        17 => ActiveMessage::Refused,
        18 => {
            let (number, stream) = (RequestNumber(bytes.try_get_u64()?), bytes.try_get_u64()?);
            let offset = bytes.try_get_u64()?;
            let bytes = std::mem::take(&mut bytes);
            ActiveMessage::Request(number, Request::Chunk { stream, offset, bytes })
        }
        19 => {
            let (number, position) = (RequestNumber(bytes.try_get_u64()?), bytes.try_get_u64()?);
            let bytes = std::mem::take(&mut bytes);
            ActiveMessage::Request(number, Request::Batch { position, bytes })
        }
        20 => {
            let (number, sequence) = (RequestNumber(bytes.try_get_u64()?), bytes.try_get_u64()?);
            let sequence = ActivationSequence::new(sequence).ok_or(DecodeError::InvalidFields)?;
            ActiveMessage::Request(number, Request::SyncDone { sequence })
        }
        21 => ActiveMessage::Stopping,
        22 => ActiveMessage::SwitchedOver,
        23 => {
            let (id, stream) = (bytes.try_get_u64()?, StreamId(bytes.try_get_u64()?));
            ActiveMessage::Lookup(id, Lookup::Fetch(stream, Seq(bytes.try_get_u64()?)))
        }
        24 => {
            let (id, stream) = (bytes.try_get_u64()?, StreamId(bytes.try_get_u64()?));
            let mut digests = Vec::new();
            while bytes.has_remaining() {
                digests.push((Seq(bytes.try_get_u64()?), bytes.try_get_u128()?));
            }
            ActiveMessage::Lookup(id, Lookup::Compare(stream, digests))
        }
        kind => return Err(DecodeError::UnexpectedKind(kind)),
    };
    if bytes.is_empty() { Ok(message) } else { Err(DecodeError::InvalidFields) }
}

fn decode_header(bytes: &mut Bytes) -> Result<u8, DecodeError> {
    match bytes.try_get_u8()? {
        VERSION => Ok(bytes.try_get_u8()?),
        version => Err(DecodeError::UnsupportedVersion(version)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::replication::golden;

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
            request(Request::Chunk { stream: 8, offset: 9, bytes: Bytes::from_static(b"xyz") }),
            request(Request::Batch { position: 9, bytes: Bytes::from_static(b"xyz") }),
            request(Request::SyncDone { sequence: ActivationSequence::new(9).unwrap() }),
            M::Lookup(1, Lookup::Fetch(StreamId(2), Seq(3))),
            M::Lookup(1, Lookup::Compare(StreamId(2), vec![(Seq(3), 4), (Seq(5), u128::MAX)])),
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
    fn decode_errors_are_distinguished() {
        let frame = |bytes: &'static [u8]| Bytes::from_static(bytes);
        assert_eq!(decode_backup_message(frame(&[2, 3])), Err(DecodeError::UnsupportedVersion(2)));
        assert_eq!(decode_active_message(frame(&[0, 16])), Err(DecodeError::UnsupportedVersion(0)));
        assert_eq!(decode_backup_message(frame(&[1, 16])), Err(DecodeError::UnexpectedKind(16)));
        assert_eq!(decode_active_message(frame(&[1, 3])), Err(DecodeError::UnexpectedKind(3)));
        assert_eq!(decode_backup_message(frame(&[1, 3, 0])), Err(DecodeError::InvalidFields));
        assert_eq!(decode_active_message(frame(&[1, 20, 0])), Err(DecodeError::InvalidFields));
        assert_eq!(decode_active_message(frame(&[1, 17, 2])), Err(DecodeError::InvalidFields));
    }

    fn requests() -> impl Strategy<Value = Request> {
        let bytes = || proptest::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from);
        prop_oneof![
            (any::<u64>(), any::<u64>(), bytes())
                .prop_map(|(stream, offset, bytes)| Request::Chunk { stream, offset, bytes }),
            (any::<u64>(), bytes())
                .prop_map(|(position, bytes)| Request::Batch { position, bytes }),
            (0..=ActivationSequence::MAX.get()).prop_map(|sequence| Request::SyncDone {
                sequence: ActivationSequence::new(sequence).expect("in range")
            }),
        ]
    }

    proptest! {
        #[test]
        fn requests_round_trip(number in any::<u64>(), request in requests()) {
            let message = ActiveMessage::Request(RequestNumber(number), request);
            prop_assert_eq!(decode_active_message(active_bytes(&message)), Ok(message));
        }

        #[test]
        fn backup_messages_round_trip(number in any::<u64>(), journal in any::<u128>()) {
            for message in [
                BackupMessage::Durable(RequestNumber(number)),
                BackupMessage::Register { journal: JournalUid(journal) },
                BackupMessage::InSync,
            ] {
                prop_assert_eq!(decode_backup_message(backup_bytes(&message)), Ok(message));
            }
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
            let bytes = Bytes::from(bytes);
            let _from_backup = decode_backup_message(bytes.clone());
            let _from_active = decode_active_message(bytes);
        }
    }
}
