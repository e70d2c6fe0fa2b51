//! Node-to-node requests for management operations.
//!
//! Requests and responses are JSON. A node fails a request that it cannot decode, and ignores
//! unknown fields. New fields need `#[serde(default)]`, because older nodes omit them.

use model::id::{NodeId, QueueId};
use serde::{Deserialize, Serialize};

use crate::browse::BrowseQuery;
use crate::delayed::DelayedQuery;
use crate::members::{MemberChangeOutcome, MemberError};
use crate::unacknowledged::UnacknowledgedQuery;
use crate::view::copy::CopyAmendment;

/// A management query or command sent to another node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum AdminRequest {
    /// Collects statistics. Response: [`NodeReport`](crate::view::report::NodeReport).
    Report(StatsQuery),
    /// Reads the status of the node's member of a quorum queue. Response: an optional
    /// [`RaftMember`](crate::view::raft::RaftMember).
    MemberStatus(QueueId),
    /// Reads the log position of the node's replica of `queue`, or of all its replicas. Response:
    /// [`NodeProgress`](crate::member_health::NodeProgress).
    Progress { queue: Option<u64> },
    /// Transfers the leadership of a quorum queue. Response: [`AdminResult`].
    TransferLeadership { queue: QueueId, to: NodeId },
    /// Adds a member to a quorum queue that the node leads. Response: [`MemberChangeResult`].
    AddMember { queue: QueueId, node: NodeId },
    /// Removes a member from a quorum queue that the node leads. Response: [`MemberChangeResult`].
    DeleteMember {
        queue: QueueId,
        node: NodeId,
        /// Remove the member even if the remaining running members are not a majority.
        force: bool,
    },
    /// Reduces a quorum queue that has lost its majority to the node's member. Response:
    /// [`MemberChangeResult`].
    ForceShrink(QueueId),
    /// Snapshots the node's members of these quorum queues. Response: the queue ID and error of
    /// each failure.
    Snapshot(Vec<u64>),
    /// Reads messages of a queue that the node leads or hosts. Response: an encoded
    /// [`Page`](crate::browse::Page), or a [`BrowseError`](crate::browse::BrowseError) as JSON.
    Browse(BrowseQuery),
    /// Lists unacknowledged messages of a queue that the node leads or hosts. Response: an optional
    /// [`UnacknowledgedPage`](crate::unacknowledged::UnacknowledgedPage).
    Unacknowledged(UnacknowledgedQuery),
    /// Lists pending messages of a delay queue that the node leads. Response: an optional
    /// [`DelayedPage`](crate::delayed::DelayedPage).
    Delayed(DelayedQuery),
    /// Lists the moves that the node runs or remembers. Response: a list of
    /// [`MoveStatus`](crate::moves::MoveStatus).
    Moves,
    /// Reads one of the node's moves, after cancelling it if requested. Response: an optional
    /// [`MoveStatus`](crate::moves::MoveStatus).
    Move { id: u64, cancel: bool },
    /// Lists the shovels that the node runs. Response: a list of
    /// [`ShovelStatus`](crate::shovels::ShovelStatus).
    Shovels,
    /// Restarts a shovel. Response: whether the node runs it.
    RestartShovel { vhost: String, name: String },
    /// Waits until the node has applied all committed metadata. Response: [`AdminResult`].
    SyncMetadata,
    /// Enters maintenance mode. Response: [`DrainReport`](crate::members::DrainReport) or an error.
    Drain,
    /// Leaves maintenance mode. Response: [`AdminResult`].
    Revive,
    /// Lists the configuration in use. Response: a list of
    /// [`ConfigSetting`](crate::view::config::ConfigSetting), or an error.
    Config,
    /// Reloads the configuration. Response: [`ReloadReport`](crate::view::config::ReloadReport) or
    /// an error.
    ReloadConfig,
    /// Overrides a reloadable key. Response: [`AdminResult`].
    SetConfig { key: String, value: String },
    /// Begins a clean shutdown. Response: [`AdminResult`].
    Shutdown,
    /// Removes a stopped node from the cluster. Sent to the metadata leader. Response:
    /// [`AdminResult`].
    Forget(NodeId),
    /// Checks whether `Forget` would be accepted. Response: [`AdminResult`].
    CheckForget(NodeId),
    /// Reads the node's member of a quorum queue in full. Response: [`AdminResult`].
    VerifyMember(QueueId),
    /// Lists the quorum queues of which the node is a member but has no data. Response: queue IDs.
    LostMembers,
    /// Reads the reconciler status. Response:
    /// [`ReconciliationReport`](crate::view::reconciliation::ReconciliationReport).
    Reconciliation,
    /// Starts a reconciliation pass. Response: [`AdminResult`].
    ReconcileNow,
    /// Performs a reconciliation dry run for a queue that the node leads. Response: an optional
    /// [`PlanReport`](crate::view::reconciliation::PlanReport).
    ReconciliationPlan(QueueId),
    /// Lists the node's copies of named journals. Response:
    /// [`NodeCopies`](crate::view::copy::NodeCopies).
    JournalCopies,
    /// Lists journals that are on the node's disk but not in the metadata. Response:
    /// [`NodeAbandonedJournals`](crate::view::copy::NodeAbandonedJournals).
    AbandonedJournals,
    /// Reads the declarations stored with an abandoned journal. Response: their text, or an error.
    AbandonedDeclarations { uid: String },
    /// Modifies a journal copy that is not in use. Response: a description of its previous state,
    /// or an error.
    AmendCopy { uid: String, amendment: CopyAmendment },
    /// Closes a client connection. Response: [`AdminResult`].
    CloseConnection {
        name: String,
        /// The reply text sent to the client.
        reason: String,
    },
}

/// The result of a command, with an error message on failure.
pub type AdminResult = Result<(), String>;

/// The result of a quorum queue membership change.
pub type MemberChangeResult = Result<MemberChangeOutcome, MemberError>;

/// Selects the statistics to collect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent selection flags")]
pub struct StatsQuery {
    /// Query all nodes instead of only the local node.
    #[serde(skip)]
    pub cluster_wide: bool,
    /// Queues with their consumers.
    pub queues: bool,
    /// Quorum queue members, used to determine which are online.
    pub members: bool,
    /// Only this queue.
    pub only_queue: Option<u64>,
    /// Only these queues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_queues: Option<Vec<u64>>,
    /// [`NodeReport::queue_sums`](crate::view::report::NodeReport::queue_sums).
    #[serde(default)]
    pub queue_sums: bool,
    /// Connections and channels.
    pub clients: bool,
    /// Node statistics.
    pub nodes: bool,
    /// Exchange counters.
    pub exchanges: bool,
    /// Read the oldest message of classic queues from disk if their timestamp needs it.
    pub head_timestamps: bool,
}

impl StatsQuery {
    /// Everything except exchange counters, `queue_sums` and `head_timestamps`.
    pub const ALL: Self = Self {
        cluster_wide: true,
        queues: true,
        members: true,
        only_queue: None,
        only_queues: None,
        queue_sums: false,
        clients: true,
        nodes: true,
        exchanges: false,
        head_timestamps: false,
    };
    /// All counters, for the sampler and for metrics.
    pub const TOTALS: Self = Self { members: false, exchanges: true, ..Self::ALL };
    pub const EXCHANGES: Self =
        Self { queues: false, clients: false, nodes: false, ..Self::TOTALS };
    /// Queues and consumers.
    pub const QUEUES: Self =
        Self { clients: false, nodes: false, head_timestamps: true, ..Self::ALL };
    /// Connections and channels.
    pub const CLIENTS: Self = Self { queues: false, nodes: false, ..Self::ALL };
    pub const NODES: Self = Self { queues: false, clients: false, ..Self::ALL };

    /// One queue and its consumers.
    pub fn queue(queue: QueueId) -> Self {
        Self { only_queue: Some(queue.0), ..Self::QUEUES }
    }

    /// Restricts the query to the local node.
    #[must_use]
    pub fn local_only(self) -> Self {
        Self { cluster_wide: false, ..self }
    }

    /// The queues to which the query is restricted, in ascending order; `None` means all queues.
    pub fn selected_queues(&self) -> Option<Vec<QueueId>> {
        let ids = self.only_queue.map(|id| vec![id]).or_else(|| self.only_queues.clone())?;
        let mut ids: Vec<QueueId> = ids.into_iter().map(QueueId).collect();
        ids.sort_unstable();
        Some(ids)
    }
}

impl AdminRequest {
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all map keys are strings")
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(bytes)
    }
}

/// Encodes a response.
pub fn encode<T: Serialize>(response: &T) -> Vec<u8> {
    serde_json::to_vec(response).expect("all map keys are strings")
}

/// Decodes a response.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, serde_json::Error> {
    serde_json::from_slice(bytes)
}
