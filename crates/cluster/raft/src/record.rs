//! Headers of a group's journal records.
//!
//! A group occupies one keyspace. Positions only increase, and later records take precedence:
//!
//! ```text
//! Entry(index)        A log entry with its proposed payload. Supersedes (truncates) every
//!                     earlier Entry with the same or a higher index.
//! RestoredEntry       Another member's copy of an Entry. Supersedes only the same index.
//! Vote                The latest vote. Writing it releases the previous vote.
//! Purged(index)       The log starts after this index. Purged Entry records remain as message
//!                     bodies until the state machine releases them.
//! Committed           The commit index, updated lazily in place. Ignored if beyond the log.
//! Snapshot            The state and membership at an index. The highest index takes precedence.
//! Body(key)           A body that the state machine relocated or that a snapshot transfer brought.
//! ```
//!
//! [`crate::group_log`] lists when each record is written, and the steps to add one.

use bytes::{Buf, BufMut, Bytes};
use journal::op::{self, Op, PutClass};
use model::DecodeError;
use model::id::{KeyspaceId, Seq};

use crate::types::{LogId, Vote, log_id, vote};

/// The type of a log entry, which determines its payload format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryKind {
    /// A leader's no-op entry, without payload.
    Blank,
    /// A proposal.
    Normal,
    /// An encoded membership.
    Membership,
}

/// The type and metadata of a journal record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RecordHeader {
    Entry { kind: EntryKind, id: LogId },
    RestoredEntry { kind: EntryKind, id: LogId },
    Vote(Vote),
    Purged(LogId),
    Committed(LogId),
    Snapshot(LogId),
    Body { key: u64 },
}

const BLANK: u8 = 1;
const NORMAL: u8 = 2;
const MEMBERSHIP: u8 = 3;
const VOTE: u8 = 4;
const PURGED: u8 = 5;
const COMMITTED: u8 = 6;
const SNAPSHOT: u8 = 7;
const BODY: u8 = 8;
const RESTORED_ENTRY: u8 = 9;

impl EntryKind {
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Blank => BLANK,
            Self::Normal => NORMAL,
            Self::Membership => MEMBERSHIP,
        }
    }

    pub(crate) fn from_code(code: u8) -> Result<Self, DecodeError> {
        match code {
            BLANK => Ok(Self::Blank),
            NORMAL => Ok(Self::Normal),
            MEMBERSHIP => Ok(Self::Membership),
            _ => Err(DecodeError("unknown entry type")),
        }
    }
}

impl RecordHeader {
    /// Returns the operation that stores a record with this header at position `seq`.
    pub(crate) fn put(&self, keyspace: KeyspaceId, seq: Seq, class: PutClass, bytes: Bytes) -> Op {
        Op::Put { keyspace, seq, class, meta: self.encode(), payload: op::Payload::Bytes(bytes) }
    }

    pub(crate) fn encode(&self) -> op::RecordMeta {
        let mut bytes = Vec::with_capacity(op::RecordMeta::MAX_LEN);
        let put_id = |bytes: &mut Vec<u8>, code: u8, id: &LogId| {
            bytes.put_u8(code);
            bytes.put_u64_le(id.leader_id.term);
            bytes.put_u64_le(id.index);
        };
        match self {
            Self::Entry { kind, id } => put_id(&mut bytes, kind.code(), id),
            Self::RestoredEntry { kind, id } => {
                bytes.put_u8(RESTORED_ENTRY);
                put_id(&mut bytes, kind.code(), id);
            }
            Self::Vote(vote) => {
                bytes.put_u8(VOTE);
                bytes.put_u64_le(vote.leader_id.term);
                bytes.put_u64_le(vote.leader_id.voted_for);
                bytes.put_u8(vote.committed.into());
            }
            Self::Purged(id) => put_id(&mut bytes, PURGED, id),
            Self::Committed(id) => put_id(&mut bytes, COMMITTED, id),
            Self::Snapshot(id) => put_id(&mut bytes, SNAPSHOT, id),
            Self::Body { key } => {
                bytes.put_u8(BODY);
                bytes.put_u64_le(*key);
            }
        }
        op::RecordMeta::new(&bytes)
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Result<Self, DecodeError> {
        let take_id = |bytes: &mut &[u8]| -> Result<LogId, DecodeError> {
            Ok(log_id(bytes.try_get_u64_le()?, bytes.try_get_u64_le()?))
        };
        let header = match bytes.try_get_u8()? {
            code @ (BLANK | NORMAL | MEMBERSHIP) => {
                Self::Entry { kind: EntryKind::from_code(code)?, id: take_id(&mut bytes)? }
            }
            RESTORED_ENTRY => Self::RestoredEntry {
                kind: EntryKind::from_code(bytes.try_get_u8()?)?,
                id: take_id(&mut bytes)?,
            },
            VOTE => match (bytes.try_get_u64_le()?, bytes.try_get_u64_le()?, bytes.try_get_u8()?) {
                (term, node, committed @ (0 | 1)) => Self::Vote(vote(term, node, committed == 1)),
                _ => return Err(DecodeError("invalid vote")),
            },
            PURGED => Self::Purged(take_id(&mut bytes)?),
            COMMITTED => Self::Committed(take_id(&mut bytes)?),
            SNAPSHOT => Self::Snapshot(take_id(&mut bytes)?),
            BODY => Self::Body { key: bytes.try_get_u64_le()? },
            _ => return Err(DecodeError("unknown record type")),
        };
        if bytes.is_empty() { Ok(header) } else { Err(DecodeError("trailing bytes")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_round_trip() {
        let id = log_id(u64::MAX, u64::MAX - 1);
        let headers = [
            RecordHeader::Entry { kind: EntryKind::Blank, id },
            RecordHeader::Entry { kind: EntryKind::Normal, id },
            RecordHeader::Entry { kind: EntryKind::Membership, id },
            RecordHeader::Vote(vote(7, u64::MAX, true)),
            RecordHeader::Vote(vote(0, 0, false)),
            RecordHeader::RestoredEntry { kind: EntryKind::Normal, id },
            RecordHeader::Purged(id),
            RecordHeader::Committed(id),
            RecordHeader::Snapshot(id),
            RecordHeader::Body { key: u64::MAX },
        ];
        for header in headers {
            assert_eq!(RecordHeader::decode(header.encode().as_slice()), Ok(header));
        }
    }

    #[test]
    fn malformed_headers_are_rejected() {
        let valid = RecordHeader::Purged(log_id(1, 2)).encode();
        let valid = valid.as_slice();
        for end in 0..valid.len() {
            assert!(RecordHeader::decode(&valid[..end]).is_err());
        }
        assert!(RecordHeader::decode(&[valid, &[0]].concat()).is_err());
        assert!(RecordHeader::decode(&[99; 17]).is_err());
    }
}
