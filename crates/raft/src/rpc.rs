//! Wire format of the traffic between hosts.
//!
//! One-way messages carry log replication; requests carry the infrequent operations. Both start
//! with a type byte, normally followed by the group address.

use bytes::{BufMut, Bytes, BytesMut};
use model::DecodeError;
use model::id::NodeId;
use openraft::raft::StreamAppendError;

use crate::codec::{Reader, WriteExt};
use crate::group::GroupId;
use crate::group_log::{decode_payload, encode_payload};
use crate::record::EntryKind;
use crate::snapshot_transfer::Chunk;
use crate::supervisor::plan::LeaderProbeReply;
use crate::types::{
    AppendRequest, AppendResult, Entry, LogId, Payload, TransferRequest, Vote, VoteRequest,
    VoteResponse,
};

/// A one-way message of an append session.
#[derive(Debug)]
pub(crate) enum Message {
    /// An append request; `seq` counts from 0 within the session.
    Append { group: GroupId, session: u64, seq: u64, request: AppendRequest },
    /// The response to the append with the same `seq`.
    AppendResponse { group: GroupId, session: u64, seq: u64, result: AppendResult },
    /// The follower accepts no more appends in this session.
    FollowerClosed { group: GroupId, session: u64 },
    /// The leader ended the session.
    LeaderClosed { group: GroupId, session: u64 },
    /// The leader ended the session to hibernate and remains the leader of `term`.
    LeaderHibernated { group: GroupId, session: u64, term: u64 },
}

const APPEND: u8 = 1;
const APPEND_RESPONSE: u8 = 2;
const FOLLOWER_CLOSED: u8 = 3;
const LEADER_CLOSED: u8 = 4;
const LEADER_HIBERNATED: u8 = 5;

impl Message {
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::new();
        match self {
            Self::Append { group, session, seq, request } => {
                bytes.reserve(128 + estimate_encoded_len(&request.entries));
                put_session_header(&mut bytes, APPEND, *group, *session);
                bytes.put_u64_le(*seq);
                bytes.put_vote(&request.vote);
                bytes.put_optional_log_id(request.prev_log_id.as_ref());
                bytes.put_optional_log_id(request.leader_commit.as_ref());
                bytes.put_count(request.entries.len());
                request.entries.iter().for_each(|entry| put_entry(&mut bytes, entry));
            }
            Self::AppendResponse { group, session, seq, result } => {
                put_session_header(&mut bytes, APPEND_RESPONSE, *group, *session);
                bytes.put_u64_le(*seq);
                match result {
                    Ok(id) => {
                        bytes.put_u8(0);
                        bytes.put_optional_log_id(id.as_ref());
                    }
                    Err(StreamAppendError::Conflict(id)) => {
                        bytes.put_u8(1);
                        bytes.put_log_id(id);
                    }
                    Err(StreamAppendError::HigherVote(vote)) => {
                        bytes.put_u8(2);
                        bytes.put_vote(vote);
                    }
                }
            }
            Self::FollowerClosed { group, session } => {
                put_session_header(&mut bytes, FOLLOWER_CLOSED, *group, *session);
            }
            Self::LeaderClosed { group, session } => {
                put_session_header(&mut bytes, LEADER_CLOSED, *group, *session);
            }
            Self::LeaderHibernated { group, session, term } => {
                put_session_header(&mut bytes, LEADER_HIBERNATED, *group, *session);
                bytes.put_u64_le(*term);
            }
        }
        bytes.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let kind = reader.u8()?;
        let (group, session) = (GroupId(reader.u64()?), reader.u64()?);
        let message = match kind {
            APPEND => {
                let seq = reader.u64()?;
                let vote = reader.vote()?;
                let prev_log_id = reader.optional_log_id()?;
                let leader_commit = reader.optional_log_id()?;
                let count = reader.count(MIN_ENTRY_BYTES)?;
                let entries =
                    (0..count).map(|_| read_entry(&mut reader)).collect::<Result<_, _>>()?;
                let request = AppendRequest { vote, prev_log_id, entries, leader_commit };
                Self::Append { group, session, seq, request }
            }
            APPEND_RESPONSE => {
                let seq = reader.u64()?;
                let result = match reader.u8()? {
                    0 => Ok(reader.optional_log_id()?),
                    1 => Err(StreamAppendError::Conflict(reader.log_id()?)),
                    2 => Err(StreamAppendError::HigherVote(reader.vote()?)),
                    _ => return Err(DecodeError("unknown append result type")),
                };
                Self::AppendResponse { group, session, seq, result }
            }
            FOLLOWER_CLOSED => Self::FollowerClosed { group, session },
            LEADER_CLOSED => Self::LeaderClosed { group, session },
            LEADER_HIBERNATED => Self::LeaderHibernated { group, session, term: reader.u64()? },
            _ => return Err(DecodeError("unknown message type")),
        };
        reader.finish()?;
        Ok(message)
    }
}

/// Returns the address of the group that a message passed to the transport belongs to.
pub fn message_group(message: &[u8]) -> Option<GroupId> {
    Some(GroupId(u64::from_le_bytes(*message.get(1..)?.first_chunk()?)))
}

/// Returns whether a request passed to the transport is a leader probe or a vote request. These are
/// small, and may overtake other traffic.
pub fn is_election_request(request: &[u8]) -> bool {
    matches!(request.first(), Some(&(VOTE | PRE_VOTE | LEADER_PROBE)))
}

fn put_session_header(bytes: &mut BytesMut, kind: u8, group: GroupId, session: u64) {
    bytes.put_u8(kind);
    bytes.put_u64_le(group.0);
    bytes.put_u64_le(session);
}

/// Entry type, log ID and payload length.
const MIN_ENTRY_BYTES: usize = 1 + 16 + 4;

fn estimate_encoded_len(entries: &[Entry]) -> usize {
    let payload = |entry: &Entry| match &entry.payload {
        Payload::Normal(data) => data.bytes().len(),
        Payload::Blank | Payload::Membership(_) => 64,
    };
    entries.iter().map(|entry| MIN_ENTRY_BYTES + payload(entry)).sum()
}

fn put_entry(bytes: &mut BytesMut, entry: &Entry) {
    let (kind, payload) = encode_payload(&entry.payload);
    bytes.put_u8(kind.code());
    bytes.put_log_id(&entry.log_id);
    bytes.put_len_prefixed(&payload);
}

fn read_entry(reader: &mut Reader) -> Result<Entry, DecodeError> {
    let kind = EntryKind::from_code(reader.u8()?)?;
    let log_id = reader.log_id()?;
    let bytes = reader.slice()?;
    if kind == EntryKind::Blank && !bytes.is_empty() {
        return Err(DecodeError("unexpected payload in blank entry"));
    }
    Ok(Entry { log_id, payload: decode_payload(kind, bytes)? })
}

/// A request between hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Request {
    /// Requests a vote.
    Vote { group: GroupId, request: VoteRequest },
    /// Checks whether a vote would be granted.
    PreVote { group: GroupId, request: VoteRequest },
    /// Announces a leadership transfer.
    Transfer { group: GroupId, request: TransferRequest },
    /// Queries the leader of each group, and reports the sender's term and last applied entry.
    LeaderProbe { groups: Vec<(GroupId, u64, Option<LogId>)> },
    /// Chunk number `seq` of a snapshot transfer.
    SnapshotChunk { group: GroupId, session: u64, seq: u64, chunk: Chunk },
}

const VOTE: u8 = 1;
const PRE_VOTE: u8 = 2;
const TRANSFER: u8 = 3;
const LEADER_PROBE: u8 = 4;
const SNAPSHOT_CHUNK: u8 = 5;

impl Request {
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::new();
        match self {
            Self::Vote { group, request } => put_vote_request(&mut bytes, VOTE, *group, request),
            Self::PreVote { group, request } => {
                put_vote_request(&mut bytes, PRE_VOTE, *group, request);
            }
            Self::Transfer { group, request } => {
                bytes.put_u8(TRANSFER);
                bytes.put_u64_le(group.0);
                bytes.put_vote(request.from_leader());
                bytes.put_u64_le(*request.to_node_id());
                bytes.put_optional_log_id(request.last_log_id());
            }
            Self::LeaderProbe { groups } => {
                bytes.put_u8(LEADER_PROBE);
                bytes.put_count(groups.len());
                for (group, term, applied) in groups {
                    bytes.put_u64_le(group.0);
                    bytes.put_u64_le(*term);
                    bytes.put_optional_log_id(applied.as_ref());
                }
            }
            Self::SnapshotChunk { group, session, seq, chunk } => {
                put_session_header(&mut bytes, SNAPSHOT_CHUNK, *group, *session);
                bytes.put_u64_le(*seq);
                chunk.encode(&mut bytes);
            }
        }
        bytes.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let kind = reader.u8()?;
        let group = |reader: &mut Reader| reader.u64().map(GroupId);
        let request = match kind {
            VOTE => {
                Self::Vote { group: group(&mut reader)?, request: read_vote_request(&mut reader)? }
            }
            PRE_VOTE => Self::PreVote {
                group: group(&mut reader)?,
                request: read_vote_request(&mut reader)?,
            },
            TRANSFER => {
                let group = group(&mut reader)?;
                let (vote, to) = (reader.vote()?, reader.u64()?);
                let request = TransferRequest::new(vote, to, reader.optional_log_id()?);
                Self::Transfer { group, request }
            }
            LEADER_PROBE => {
                let count = reader.count(17)?;
                let mut read_probe =
                    || Ok((group(&mut reader)?, reader.u64()?, reader.optional_log_id()?));
                let groups =
                    (0..count).map(|_| read_probe()).collect::<Result<_, DecodeError>>()?;
                Self::LeaderProbe { groups }
            }
            SNAPSHOT_CHUNK => {
                let (group, session) = (group(&mut reader)?, reader.u64()?);
                let seq = reader.u64()?;
                Self::SnapshotChunk { group, session, seq, chunk: Chunk::decode(&mut reader)? }
            }
            _ => return Err(DecodeError("unknown request type")),
        };
        reader.finish()?;
        Ok(request)
    }
}

fn put_vote_request(bytes: &mut BytesMut, kind: u8, group: GroupId, request: &VoteRequest) {
    bytes.put_u8(kind);
    bytes.put_u64_le(group.0);
    bytes.put_vote(&request.vote);
    bytes.put_optional_log_id(request.last_log_id.as_ref());
    bytes.put_bool(request.leadership_transfer);
}

fn read_vote_request(reader: &mut Reader) -> Result<VoteRequest, DecodeError> {
    Ok(VoteRequest {
        vote: reader.vote()?,
        last_log_id: reader.optional_log_id()?,
        leadership_transfer: reader.bool()?,
    })
}

pub(crate) fn encode_vote_response(response: &VoteResponse) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_vote(&response.vote);
    bytes.put_bool(response.vote_granted);
    bytes.put_optional_log_id(response.last_log_id.as_ref());
    bytes.freeze()
}

pub(crate) fn decode_vote_response(bytes: Bytes) -> Result<VoteResponse, DecodeError> {
    let mut reader = Reader::new(bytes);
    let response = VoteResponse {
        vote: reader.vote()?,
        vote_granted: reader.bool()?,
        last_log_id: reader.optional_log_id()?,
    };
    reader.finish()?;
    Ok(response)
}

pub(crate) fn encode_vote(vote: &Vote) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_vote(vote);
    bytes.freeze()
}

pub(crate) fn encode_probe_replies(replies: &[LeaderProbeReply]) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_count(replies.len());
    for reply in replies {
        match reply {
            LeaderProbeReply::Unknown => bytes.put_u8(0),
            LeaderProbeReply::Leader { term } => {
                bytes.put_u8(1);
                bytes.put_u64_le(*term);
            }
            LeaderProbeReply::Following { leader, term } => {
                bytes.put_u8(2);
                bytes.put_u64_le(leader.0);
                bytes.put_u64_le(*term);
            }
            LeaderProbeReply::Leaderless { term, last, is_candidate } => {
                bytes.put_u8(3);
                bytes.put_u64_le(*term);
                bytes.put_optional_log_id(last.as_ref());
                bytes.put_bool(*is_candidate);
            }
        }
    }
    bytes.freeze()
}

pub(crate) fn decode_probe_replies(bytes: Bytes) -> Result<Vec<LeaderProbeReply>, DecodeError> {
    let mut reader = Reader::new(bytes);
    let count = reader.count(1)?;
    let mut read_reply = || {
        Ok(match reader.u8()? {
            0 => LeaderProbeReply::Unknown,
            1 => LeaderProbeReply::Leader { term: reader.u64()? },
            2 => LeaderProbeReply::Following { leader: NodeId(reader.u64()?), term: reader.u64()? },
            3 => {
                let (term, last) = (reader.u64()?, reader.optional_log_id()?);
                LeaderProbeReply::Leaderless { term, last, is_candidate: reader.bool()? }
            }
            _ => return Err(DecodeError("unknown leader probe reply type")),
        })
    };
    let replies = (0..count).map(|_| read_reply()).collect::<Result<_, _>>()?;
    reader.finish()?;
    Ok(replies)
}
