//! The openraft type configuration and aliases, private to this crate.

use std::fmt;

use bytes::Bytes;
use openraft::impls;
use openraft::raft::responder::Responder;
use openraft::type_config::alias;
use openraft::vote::RaftLeaderId;
use serde::{Deserialize, Serialize};

use crate::async_runtime::Runtime;

/// The type configuration of all groups. Tasks, timers and channels go through its runtime so that
/// simulations can replace them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Types {}

// `declare_raft_types!` cannot set the responder.
impl openraft::RaftTypeConfig for Types {
    type D = ProposalData;
    type R = ();
    type NodeId = u64;
    type Node = ();
    type Term = u64;
    type LeaderId = impls::leader_id_std::LeaderId<u64, u64>;
    type Vote = impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, ()>;
    type Payload = openraft::EntryPayload<ProposalData, Membership>;
    type Entry = openraft::Entry<<Self::LeaderId as RaftLeaderId>::Committed, Self::Payload>;
    type Responder<T: Send + 'static> = Callback<T>;
    type Batch<T: Send + 'static> = impls::InlineBatch<T>;
    type AsyncRuntime = Runtime;
    type ErrorSource = impls::BoxedErrorSource;
}

/// Receives the outcome of a proposal on one of openraft's tasks.
pub(crate) struct Callback<T>(pub(crate) Box<dyn FnOnce(T) + Send + Sync>);

impl<T: 'static> Responder<Types, T> for Callback<T> {
    fn on_complete(self, result: T) {
        self.0(result);
    }
}

/// The payload of a proposal.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ProposalData {
    Opaque(#[serde(with = "model::codec::byte_string")] Bytes),
    /// Stands in for an unreadable entry when replication reads it. Never sent, stored or applied.
    #[serde(skip)]
    Placeholder,
}

impl ProposalData {
    /// # Panics
    /// Panics for a placeholder, because any bytes in its place would make the logs diverge.
    pub(crate) fn bytes(&self) -> &Bytes {
        match self {
            Self::Opaque(bytes) => bytes,
            Self::Placeholder => panic!("the placeholder of an unreadable entry was not stripped"),
        }
    }
}

impl fmt::Debug for ProposalData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Opaque(bytes) => write!(f, "{} bytes", bytes.len()),
            Self::Placeholder => f.write_str("placeholder"),
        }
    }
}

impl fmt::Display for ProposalData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

pub(crate) type LogId = alias::LogIdOf<Types>;
pub(crate) type Vote = alias::VoteOf<Types>;
pub(crate) type Entry = alias::EntryOf<Types>;
pub(crate) type Payload = alias::PayloadOf<Types>;
pub(crate) type Membership = openraft::Membership<u64, ()>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<Types>;
pub(crate) type Snapshot = alias::SnapshotOf<Types, crate::snapshot::SnapshotPayload>;
pub(crate) type FlushCallback = openraft::storage::IOFlushed<Types>;
pub(crate) type AppendRequest = openraft::raft::AppendEntriesRequest<Types>;
/// The form that is sent between hosts. It lacks the optional hint of a conflict.
pub(crate) type AppendResult = openraft::raft::StreamAppendResult<Types>;
pub(crate) type VoteRequest = openraft::raft::VoteRequest<Types>;
pub(crate) type VoteResponse = openraft::raft::VoteResponse<Types>;
pub(crate) type TransferRequest = openraft::raft::TransferLeaderRequest<Types>;

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}

pub(crate) fn vote(term: u64, node: u64, committed: bool) -> Vote {
    if committed { Vote::new_committed(term, node) } else { Vote::new(term, node) }
}

/// Whether a voter change is between its two entries, so that it takes two majorities to commit.
pub(crate) fn is_joint(membership: &StoredMembership) -> bool {
    membership.membership().get_joint_config().len() > 1
}
