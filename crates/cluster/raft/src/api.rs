//! The traits that users of this crate implement: [`StateMachine`] and [`Transport`].

use std::fmt;
use std::ops::Range;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use journal::error::ReadError;
use model::id::{NodeId, Seq};
use model::packed::{PackedMap, Row};
use tokio::sync::oneshot;

use crate::group::GroupId;
use crate::records::GroupRecords;
pub use crate::rpc::{is_election_request, message_group};

/// A node's role in a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The node may propose. All entries of earlier terms that can ever commit have been applied.
    Leader { term: u64 },
    /// The node is not the leader; this includes candidates and learners.
    Follower {
        /// The latest known term.
        term: u64,
        /// The leader of that term, if known.
        leader: Option<NodeId>,
    },
}

/// A committed log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedEntry {
    /// Log index; entries are applied without gaps.
    pub index: u64,
    /// The term in which the entry was proposed.
    pub term: u64,
    /// Position in the group's keyspace of the record that holds `payload`.
    pub position: Seq,
    /// The proposed bytes. Empty for a leader's no-op entry and for membership changes.
    pub payload: Bytes,
}

/// A journal record that may hold message bodies referenced by a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyRecord {
    /// A log entry with its entire payload. The entry may never have been committed, so the state
    /// machine must compare both index and term with those of the entry it needs.
    Entry { index: u64, term: u64, position: Seq },
    /// A single body, relocated locally or received in a snapshot transfer, finished or not.
    Standalone {
        /// The key passed to [`GroupRecords::relocate`] or returned by
        /// [`StateMachine::export_bodies`].
        key: u64,
        position: Seq,
    },
}

/// Records in the order of their positions. A queue can have one for each of its messages.
pub type BodyRecords = PackedMap<BodyRecord, 4>;

impl Row<4> for BodyRecord {
    fn to_columns(self) -> [u64; 4] {
        match self {
            Self::Entry { index, term, position } => [position.0, index, term, 0],
            Self::Standalone { key, position } => [position.0, key, 0, 1],
        }
    }

    fn from_columns([position, key, term, kind]: [u64; 4]) -> Self {
        let position = Seq(position);
        if kind == 0 {
            Self::Entry { index: key, term, position }
        } else {
            Self::Standalone { key, position }
        }
    }
}

/// The records that hold the live bodies of one log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryBodies {
    pub index: u64,
    /// Key and position of each record. A key must denote the same content on every member.
    pub records: Vec<(u64, Seq)>,
}

/// A body record that a snapshot transfer has failed to read.
#[derive(Debug)]
pub struct UnreadableRecord {
    pub key: u64,
    pub position: Seq,
    pub error: ReadError,
    /// The member that receives the snapshot.
    pub receiver: NodeId,
}

/// The term of a log entry and the consecutive messages that it published.
#[derive(Debug, Clone, Copy)]
pub struct BodySpan {
    pub term: u64,
    pub first: Seq,
    pub count: u32,
}

/// A group's state machine on one node.
///
/// Calls are serialized and ordered, but may come from different threads. Methods must return
/// promptly and must not wait for the host.
pub trait StateMachine: Send + Sync + 'static {
    /// Names the group in log messages, such as `queue 'orders' in vhost '/'`. Read once, before
    /// the group starts.
    fn display_name(&self) -> String;

    /// Called first when the group starts, with a handle to its journal records.
    fn on_open(&self, records: GroupRecords);

    /// Applies committed entries.
    fn apply(&self, entries: Vec<CommittedEntry>);

    /// Called when this node's role changes.
    ///
    /// `Leader` is reported only after the first entry of the term was applied. After a subsequent
    /// `Follower`, proposals not yet applied may be lost or may still commit.
    fn on_role_change(&self, new_role: Role);

    /// Requests the serialized state after all entries applied so far. The state should be small
    /// and reference bodies rather than contain them. Dropping `reply` stops the group.
    fn snapshot(&self, reply: oneshot::Sender<Bytes>);

    /// Replaces the state with a snapshot taken at `index`, on this or another node.
    ///
    /// The snapshot may reference the records that the state machine already owns and those in
    /// `bodies`: the log entries through `index`, and recovered or received records.
    /// The state machine releases those it does not need; entry records only after
    /// `on_purged` covers them.
    /// Dropping `done` stops the group.
    fn install_snapshot(
        &self,
        index: u64,
        state: Bytes,
        bodies: BodyRecords,
        done: oneshot::Sender<()>,
    );

    /// Returns the first applied entry in `indexes` that still has live bodies, whether or not the
    /// entry has been purged. The default suits snapshots that reference no bodies.
    fn export_bodies(&self, _indexes: Range<u64>) -> Option<EntryBodies> {
        None
    }

    /// Like [`Self::export_bodies`], and also describes the entry.
    fn export_span(&self, _indexes: Range<u64>) -> Option<(BodySpan, EntryBodies)> {
        None
    }

    /// Takes ownership of durable records, given as key and position, that replace unreadable bodies.
    fn on_bodies_restored(&self, _records: Vec<(u64, Seq)>) {}

    /// Requests the live bodies of `record` from other members, each with its own key. Bodies that
    /// are lost may be omitted. Dropping `reply` fails the snapshot transfer.
    fn fetch_bodies(&self, _record: UnreadableRecord, _reply: oneshot::Sender<Vec<(u64, Bytes)>>) {}

    /// The work of taking a snapshot now, as the log growth in bytes that justifies it. Needed only
    /// if the size of the serialized state understates that work.
    fn snapshot_cost(&self) -> u64 {
        0
    }

    /// Whether a proposal adds bodies. Such an entry never uses the reserve of a full disk.
    fn has_bodies(&self, _payload: &[u8]) -> bool {
        false
    }

    /// The [parts](journal::op::DividedBytes) of a large proposal, if it has bodies that will be read
    /// one at a time.
    fn parts(&self, _payload: &[u8]) -> Option<Vec<Range<u32>>> {
        None
    }

    /// Approximate total size of the live bodies.
    fn body_bytes(&self) -> u64 {
        0
    }

    /// Called when the log is purged through index `up_to`. The state machine now owns those
    /// records and may release them at any time.
    fn on_purged(&self, up_to: u64);

    /// Reports the committed membership.
    fn on_membership_change(&self, voters: Vec<NodeId>, learners: Vec<NodeId>);

    /// Called when the group has failed permanently on this node.
    fn on_failure(&self, error: String);
}

/// A message could not be sent: there is no connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not connected")]
pub struct NotConnected;

/// Error returned by [`Transport::request`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// There is no connection, or it was lost.
    #[error("not connected")]
    NotConnected,
    #[error("request timed out")]
    TimedOut,
    /// The peer rejected the request.
    #[error("{0}")]
    Refused(String),
}

/// A boxed `Send` future.
pub type BoxedFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Delivers Raft traffic to other nodes.
pub trait Transport: Send + Sync + 'static {
    /// Sends a message without blocking. Messages of one group are delivered in order. A disconnect
    /// loses the messages in flight and is reported to both hosts through `on_down`.
    ///
    /// `payload` must be dropped once it is written, because it holds memory that later appends need.
    fn send(&self, to: NodeId, payload: Bytes) -> Result<(), NotConnected>;

    /// Returns whether the messages of `group` overtake the send queue, and so need not wait for
    /// the appends of other groups.
    fn has_priority(&self, _group: GroupId) -> bool {
        false
    }

    /// Returns the name of `node` for log messages, or its ID if the name is unknown.
    fn node_name(&self, node: NodeId) -> String {
        node.to_string()
    }

    /// Sends a request and waits up to `timeout` for the response.
    fn request(
        &self,
        to: NodeId,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxedFuture<Result<Bytes, RequestError>>;
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leader { term } => write!(f, "leader of term {term}"),
            Self::Follower { term, leader: Some(leader) } => {
                write!(f, "follower of {leader} in term {term}")
            }
            Self::Follower { term, leader: None } => {
                write!(f, "awaiting the election of a leader in term {term}")
            }
        }
    }
}
