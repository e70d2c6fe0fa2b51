//! Wire format of the traffic between hosts.
//!
//! One-way messages carry log replication; requests carry the infrequent operations. Both
//! have the derived encoding, as do the responses. It includes the fields of openraft's types, so
//! an upgrade of openraft can change it.
//!
//! # Adding a message or request
//!
//! 1. Add the variant at the end of its enum, because its index is encoded. A message must start with
//!    the group ([`message_group`]). List a request that concerns elections in
//!    [`is_election_request`].
//! 2. Send it only once the [cluster version](model::version) includes it: an older node drops the
//!    message or rejects the request as malformed. This crate does not know that version, so the
//!    caller of the host must check it. Accept the new variant at all times.
//! 3. Handle it in `Host::on_message` or `HostShared::handle_request`, and add a golden sample to
//!    `tests/codec.rs`.

use bytes::Bytes;
use model::{DecodeError, codec};
use serde::{Deserialize, Serialize};

use crate::codec::{decode_membership, encode_membership};
use crate::group::GroupId;
use crate::snapshot_transfer::Chunk;
use crate::types::{AppendRequest, AppendResult, LogId, Payload, TransferRequest, VoteRequest};

/// A one-way message of an append session. Every variant starts with the group.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// An append request; `seq` counts from 0 within the session.
    Append { group: GroupId, session: u64, seq: u64, request: AppendRequest },
    /// The response to the append with the same `seq`.
    AppendResponse { group: GroupId, session: u64, seq: u64, result: AppendResult },
    /// The follower accepts no more appends in this session.
    FollowerClosed { group: GroupId, session: u64 },
    /// The leader ended the session. A replica that stops also sends this with 0, which is the ID
    /// of no session, so that members that follow it without one look for a new leader.
    LeaderClosed { group: GroupId, session: u64 },
    /// The leader ended the session to hibernate and remains the leader of `term`.
    LeaderHibernated { group: GroupId, session: u64, term: u64 },
}

impl Message {
    pub(crate) fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    /// Decodes a message. The payloads of entries share `bytes`.
    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let message = codec::decode_shared(bytes)?;
        if let Self::Append { request, .. } = &message {
            for entry in &request.entries {
                // openraft decodes more memberships than recovery could read.
                if let Payload::Membership(membership) = &entry.payload {
                    decode_membership(&encode_membership(membership))?;
                }
            }
        }
        Ok(message)
    }
}

/// Returns the address of the group that a message passed to the transport belongs to.
pub fn message_group(message: &[u8]) -> Option<GroupId> {
    codec::peek(message.get(1..)?).ok()
}

/// Returns whether a request passed to the transport concerns elections. These requests are
/// small, and may overtake other traffic.
pub fn is_election_request(request: &[u8]) -> bool {
    // The variant indexes of `Vote`, `PreVote`, `LeaderProbe`, `LeadersWanted` and `Term`.
    matches!(request.first(), Some(0 | 1 | 3 | 5 | 6))
}

/// A request between hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Reports that clients are waiting for the leaders of these groups, given by ID, not address.
    LeadersWanted { groups: Vec<GroupId> },
    /// Queries the term of a replica without waking it.
    Term { group: GroupId },
}

impl Request {
    pub(crate) fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    /// Decodes a request. The data of a snapshot chunk shares `bytes`.
    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        codec::decode_shared(bytes)
    }
}
