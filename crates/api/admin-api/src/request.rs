//! Management operations that run on a given node, each with the type of its response.
//!
//! Requests and responses are JSON. A node fails a request that has an unknown field. It ignores
//! those of a response, which only reports. New fields need `#[serde(default)]`, and a request must
//! omit them until the cluster version includes them.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use journal_activation::status::{CopyAmendment, NodeAbandonedJournals, NodeCopies};
use message::tap::{TapBatch, TapSpec};
use model::groups::{GroupList, MemberPage};
use model::id::{NodeId, QueueId, Seq};
use model::mqtt::TopicCursor;
use model::refusal::Refusal;
use model::scheduling::{GroupId, GroupSelection};
use model::unacknowledged::{UnacknowledgedPage, UnacknowledgedQuery};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::body::cluster::DrainReport;
use crate::browse::{BrowseError, BrowseQuery, Page};
use crate::delayed::{DelayedPage, DelayedQuery};
use crate::history::Settled;
use crate::links::LinkStatus;
use crate::member_health::NodeProgress;
use crate::members::MemberChangeResult;
use crate::moves::MoveStatus;
use crate::selector::MessageSelector;
use crate::stats_query::StatsQuery;
use crate::view::config::{ConfigSetting, ReloadReport};
use crate::view::discards::{DiscardQuery, SeriesReport};
use crate::view::log::LogEvent;
use crate::view::raft::RaftMember;
use crate::view::reconciliation::{PlanReport, ReconciliationReport};
use crate::view::report::NodeReport;

/// The timeout for statistics and status.
const QUERY: Duration = Duration::from_secs(3);
const ELECTION: Duration = Duration::from_secs(10);
/// The timeout for reading a page of messages.
const PAGE: Duration = Duration::from_secs(20);
/// The timeout for operations that can involve all queues of a node.
const OPERATION: Duration = Duration::from_mins(5);
/// The timeout for reading all messages of a journal.
const FULL_READ: Duration = Duration::from_hours(1);

/// Defines each request as a struct, and [`AdminRequest`] as any of them.
macro_rules! requests {
    ($($(#[$doc:meta])* $name:ident $({ $($field:ident: $type:ty),* })? -> $response:ty, $timeout:ident;)*) => {
        /// Any request, as it is sent to another node.
        #[derive(Debug, Clone, Serialize, Deserialize)]
        pub enum AdminRequest {
            $($name($name),)*
        }

        $(
            requests!(@define $(#[$doc])* $name $({ $($field: $type),* })?);

            impl From<$name> for AdminRequest {
                fn from(request: $name) -> Self {
                    Self::$name(request)
                }
            }

            impl Request for $name {
                type Response = $response;
                const TIMEOUT: Duration = $timeout;
            }
        )*
    };
    (@define $(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Serialize, Deserialize)]
        pub struct $name;
    };
    (@define $(#[$doc:meta])* $name:ident { $($field:ident: $type:ty),* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Serialize, Deserialize)]
        pub struct $name {
            $(pub $field: $type,)*
        }
    };
}

requests! {
    /// Collects statistics.
    Report { query: StatsQuery } -> NodeReport, QUERY;
    /// Reads the status of the node's member of a quorum queue.
    MemberStatus { queue: QueueId } -> Option<RaftMember>, QUERY;
    /// Reads the log position of the node's replica of `queue`, or of all its replicas.
    Progress { queue: Option<QueueId> } -> NodeProgress, QUERY;
    /// Transfers the leadership of a quorum queue that the node leads.
    TransferLeadership { queue: QueueId, to: NodeId } -> (), ELECTION;
    /// Adds a member to a quorum queue that the node leads.
    AddMember { queue: QueueId, node: NodeId } -> MemberChangeResult, OPERATION;
    /// Removes a member from a quorum queue that the node leads. With `force`, does so even if the
    /// remaining running members are not a majority.
    DeleteMember { queue: QueueId, node: NodeId, force: bool } -> MemberChangeResult, OPERATION;
    /// Reduces a quorum queue that has lost its majority to the node's member.
    ForceShrink { queue: QueueId } -> MemberChangeResult, OPERATION;
    /// Snapshots the node's members of these quorum queues, and returns the failures.
    Snapshot { queues: Vec<QueueId> } -> Vec<(QueueId, String)>, OPERATION;
    /// Reads messages of a queue that the node leads or hosts.
    Browse { query: BrowseQuery } -> Browsed, PAGE;
    /// Reads retained messages from a store that the node leads.
    Retained { store: QueueId, cursor: TopicCursor, max_bytes: u64 } -> Browsed, PAGE;
    /// Lists unacknowledged messages of a queue, if the node leads or hosts it.
    Unacknowledged { query: UnacknowledgedQuery } -> Option<UnacknowledgedPage>, PAGE;
    /// Lists message groups of a quorum queue that the node leads, unless it has none.
    Groups { queue: QueueId, selection: GroupSelection } -> Option<GroupList>, PAGE;
    /// Like [`Groups`], for the messages of one group from `first` on.
    GroupMembers { queue: QueueId, id: GroupId, first: Seq } -> Option<MemberPage>, PAGE;
    /// Searches the history of a queue that the node leads. From cluster version 2.
    SearchHistory { queue: QueueId, selector: MessageSelector } -> Vec<Settled>, PAGE;
    /// Lists pending messages of a delay queue, if the node leads it.
    Delayed { query: DelayedQuery } -> Option<DelayedPage>, PAGE;
    /// Lists the moves that the node runs or remembers.
    Moves -> Vec<MoveStatus>, QUERY;
    /// Reads one of the node's moves, after cancelling it if requested.
    Move { id: u64, cancel: bool } -> Option<MoveStatus>, QUERY;
    /// Empties and renews a tap, or creates it.
    PollTap { spec: TapSpec } -> TapBatch, QUERY;
    /// Lists the shovels and federation links that the node runs. One that is changing nodes may be on none or on two.
    Shovels -> Vec<LinkStatus>, QUERY;
    /// Begins to restart a shovel or, by its ID, a federation link. Returns whether the node runs it.
    RestartShovel { vhost: String, name: String } -> bool, QUERY;
    /// Waits a few seconds for the demand of a queue that the node leads or hosts to differ from `known`.
    /// From cluster version 2.
    Demand { queue: QueueId, known: Option<bool> } -> Option<bool>, PAGE;
    /// Waits until the node has applied all committed metadata.
    SyncMetadata -> (), OPERATION;
    /// Enters maintenance mode: closes the client connections and transfers the leaders.
    Drain -> DrainReport, OPERATION;
    /// Leaves maintenance mode.
    Revive -> (), OPERATION;
    /// Makes a node that is alone start empty, and then join `seed` if that is given.
    Reset { seed: Option<String>, force: bool } -> (), OPERATION;
    /// Like [`Revive`], unless a [`Reset`] with a seed has been refused.
    StartApp -> (), OPERATION;
    /// Lists the warnings and errors that the node remembers, oldest first.
    RecentWarnings -> Vec<LogEvent>, QUERY;
    /// Lists the discards that the node remembers.
    Discards { query: DiscardQuery } -> Vec<SeriesReport>, QUERY;
    /// Lists the configuration in use, with secrets hidden.
    Config -> Vec<ConfigSetting>, OPERATION;
    /// Reads the configuration again. Changes nothing if it is invalid.
    ReloadConfig -> ReloadReport, OPERATION;
    /// Overrides a reloadable key until the next reload or restart. `value` is plain text, such as
    /// `2GiB`.
    SetConfig { key: String, value: String } -> (), OPERATION;
    /// Begins a clean shutdown.
    Shutdown -> (), OPERATION;
    /// Removes a stopped node from the cluster, or only checks that it could. Sent to the metadata
    /// leader.
    Forget { node: NodeId, dry_run: bool } -> (), OPERATION;
    /// Reads the node's member of a quorum queue in full. Fails if it is damaged or not running.
    VerifyMember { queue: QueueId } -> (), OPERATION;
    /// Lists the quorum queues of which the node is a member but has no data.
    LostMembers -> Vec<QueueId>, QUERY;
    /// Reads the status of the reconciler.
    Reconciliation -> ReconciliationReport, QUERY;
    /// Starts a reconciliation pass.
    ReconcileNow -> (), QUERY;
    /// Performs a reconciliation dry run for a queue, if the node leads it.
    ReconciliationPlan { queue: QueueId } -> Option<PlanReport>, QUERY;
    /// Lists the node's copies of named journals.
    JournalCopies -> NodeCopies, QUERY;
    /// Lists the journals that are on the node's disk but not in the metadata.
    AbandonedJournals -> NodeAbandonedJournals, QUERY;
    /// Reads the text of the declarations that are stored with an abandoned journal.
    AbandonedDeclarations { uid: String } -> String, OPERATION;
    /// Modifies a journal copy that is not in use, and describes its previous state.
    AmendCopy { uid: String, amendment: CopyAmendment } -> String, OPERATION;
    /// Closes a connection with 320 and `reason`, and returns whether the node had it.
    CloseConnection { name: String, reason: String } -> bool, QUERY;
    /// Reads every message of a journal. Fails if one is unreadable or the node is not active.
    VerifyJournal { uid: String } -> (), FULL_READ;
    /// Begins to move a drained node's classic queues into a named journal, unless it is
    /// doing so. Fails if the last attempt has failed.
    Evacuate -> (), QUERY;
}

/// The response to a request, or the reason that it has failed.
pub type Outcome<R> = Result<<R as Request>::Response, Refusal>;

/// An operation that any node can run.
pub trait Request: Into<AdminRequest> + Send + 'static {
    type Response: Payload + Send;
    /// How long another node may take to respond.
    const TIMEOUT: Duration;

    /// Encodes the outcome of this request.
    fn reply(&self, outcome: Outcome<Self>) -> Bytes {
        Self::Response::encode_outcome(outcome).into()
    }
}

/// The encoding of a response.
pub trait Payload: Sized {
    fn encode_outcome(outcome: Result<Self, Refusal>) -> Vec<u8>;
    fn decode_outcome(bytes: Bytes) -> Result<Self, Refusal>;
}

impl<T: Serialize + DeserializeOwned> Payload for T {
    fn encode_outcome(outcome: Result<Self, Refusal>) -> Vec<u8> {
        serde_json::to_vec(&outcome).expect("all map keys are strings")
    }

    fn decode_outcome(bytes: Bytes) -> Result<Self, Refusal> {
        serde_json::from_slice(&bytes)
            .map_err(|error| Refusal::unavailable(format!("invalid response of a node: {error}")))?
    }
}

/// The response to [`Browse`]. A page keeps its binary encoding, which no JSON text has.
#[derive(Debug)]
pub struct Browsed(pub Result<Page, BrowseError>);

impl Payload for Browsed {
    fn encode_outcome(outcome: Result<Self, Refusal>) -> Vec<u8> {
        match outcome {
            Ok(Self(Ok(page))) => page.encode(),
            Ok(Self(Err(error))) => BrowseError::encode_outcome(Ok(error)),
            Err(refusal) => BrowseError::encode_outcome(Err(refusal)),
        }
    }

    fn decode_outcome(bytes: Bytes) -> Result<Self, Refusal> {
        let page = Page::decode(bytes.clone()).map(Ok);
        page.or_else(|_| BrowseError::decode_outcome(bytes).map(Err)).map(Self)
    }
}

/// The future of an operation that a node can refuse.
pub type Answer<'a, T> = BoxFuture<'a, Result<T, Refusal>>;

/// Runs requests on the nodes of a cluster, which include the local one.
pub trait Nodes: Sync {
    /// Runs a request on `node`, and returns its encoded outcome.
    ///
    /// # Errors
    /// Fails if another node does not respond within `timeout`.
    fn send(&self, node: NodeId, request: AdminRequest, timeout: Duration) -> Answer<'_, Bytes>;

    /// Like [`Self::send`] for the local node and then all connected ones, concurrently.
    fn send_to_all(
        &self,
        request: AdminRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Vec<(NodeId, Result<Bytes, Refusal>)>>;
}

/// The typed methods of [`Nodes`]. They are generic, so a trait object cannot have them.
pub trait NodesExt: Nodes {
    /// Runs a request on `node`.
    fn call<R: Request>(
        &self,
        node: NodeId,
        request: R,
    ) -> impl Future<Output = Outcome<R>> + Send {
        async move { Payload::decode_outcome(self.send(node, request.into(), R::TIMEOUT).await?) }
    }

    /// Runs a request on the local node and all connected ones.
    fn broadcast<R: Request>(
        &self,
        request: R,
    ) -> impl Future<Output = Vec<(NodeId, Outcome<R>)>> + Send {
        async move {
            let replies = self.send_to_all(request.into(), R::TIMEOUT).await.into_iter();
            replies.map(|(node, reply)| (node, reply.and_then(Payload::decode_outcome))).collect()
        }
    }

    /// Like [`Self::broadcast`], but omits the nodes on which the request fails.
    fn collect<R: Request>(&self, request: R) -> impl Future<Output = Vec<R::Response>> + Send {
        let outcomes = self.broadcast(request);
        async { outcomes.await.into_iter().filter_map(|(_, outcome)| outcome.ok()).collect() }
    }
}

impl<T: Nodes + ?Sized> NodesExt for T {}

impl AdminRequest {
    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("all map keys are strings").into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, metadata::json::JsonError> {
        metadata::json::decode(bytes)
    }
}
