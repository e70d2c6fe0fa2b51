//! The interface through which the HTTP API accesses the broker.
//!
//! Metadata is read from immutable snapshots. Users, virtual hosts, policies and other plain
//! metadata are changed through [`AdminApi::submit`]. Queues, exchanges and bindings are changed through
//! [`AdminApi::perform`], with the same checks and errors as for AMQP clients; only a definitions
//! import bypasses it. Operations on one node, or on each, are [requests](crate::request).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use auth::Principal;
use bytes::Bytes;
use client_api::request::PublishOutcome;
use futures_util::future::BoxFuture;
use journal_activation::status::JournalCopy;
use metadata::access::{Access, LoginRefusal};
use metadata::command::Command;
use metadata::limits::Limits;
use metadata::objects::queue::Queue;
use metadata::objects::user::HashingAlgorithm;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::address::ClientAddress;
use model::counters::{GlobalCounters, QueueExchangeCounter};
use model::groups::ParkedAction;
use model::id::{NodeId, QueueId, Seq};
use model::scheduling::GroupId;
use model::stream::{OffsetCommand, OffsetReply};

use crate::browse::{BrowseError, BrowseQuery, BrowsedMessage, Page};
use crate::cluster_stats::{self, ClusterStats, NodeNames};
use crate::links::LinkStatus;
use crate::member_health::ClusterHealth;
use crate::members::MemberChangeResult;
use crate::moves::{MoveRequest, MoveStatus};
use crate::request::{AdminRequest, Answer, Nodes, Outcome, Payload, Request};
use crate::stats_query::StatsQuery;
use crate::view::message::{FetchedMessage, GetRequest, PeekedMessage, PublishRequest};
use crate::view::node::{ListenerCertificates, NodeStats, RemoteNodeStatus};
use crate::view::raft::{MemberReport, RaftMember};
use crate::view::reconciliation::{PlanReport, ReconciliationReport};
use crate::view::report::NodeReport;

/// Management operations on a running node.
///
/// A new operation is a [request](crate::request), not a further method.
///
/// Any returned future may be dropped. A change that has started may then complete or not, as after
/// a lost connection.
///
/// The futures are boxed by hand. With the lifetime bounds that `async_trait` adds, the compiler
/// proves again for each method that the whole node is `Sync`, which takes over a minute.
pub trait AdminApi: Nodes + Send + Sync {
    /// A snapshot of the local metadata state.
    fn state(&self) -> Arc<State>;

    /// The memory budget of this node.
    fn memory(&self) -> &runtime::memory::MemoryBudget;

    /// Applies a metadata command without checking permissions. Returns `true` if it created an
    /// object.
    ///
    /// On return, the command is durable and applied, and its side effects are complete: starting
    /// new queues, deleting the queues of a deleted virtual host, closing the connections of a
    /// deleted user. Any command except a queue deletion is allowed; a definitions import declares
    /// queues, exchanges and bindings this way. A shovel must pass [`crate::links::check`].
    ///
    /// # Errors
    /// Returns the refusal if the state machine rejects the command, in which case nothing changed.
    fn submit<'a>(&'a self, command: Command, user: &'a str) -> Answer<'a, bool>;

    /// Like [`AdminApi::submit`], for an import or restore, which may use twice the memory that
    /// declared objects are otherwise limited to.
    fn submit_imported<'a>(&'a self, command: Command, user: &'a str) -> Answer<'a, bool>;

    /// Checks a command like one that is submitted, but applies it only to `state`.
    fn dry_run(&self, state: &mut State, command: Command, limits: Limits)
    -> Result<bool, Refusal>;

    /// Verifies credentials as for an AMQP login from `peer` (`None` if unknown). Failures are
    /// logged and counted, and repeated failures delay the response. `password` is `None` if the
    /// caller has verified a login session of an internal user. With an empty `user`, only a
    /// token is accepted.
    ///
    /// # Errors
    /// Fails if the credentials are invalid or the user may not log in from that address.
    fn authenticate<'a>(
        &'a self,
        user: &'a str,
        password: Option<&'a [u8]>,
        peer: Option<ClientAddress>,
    ) -> BoxFuture<'a, Result<Principal, LoginRefusal>>;

    /// Waits until this node may authenticate a user who wants more than diagnostics.
    ///
    /// # Errors
    /// Fails if the node may have missed a change of users or permissions.
    fn admit_client(&self) -> Answer<'_, ()>;

    /// Returns the names of the nodes that have not applied the last completed change. Their queues
    /// follow the earlier policies until they do.
    fn nodes_behind(&self) -> BoxFuture<'_, Vec<String>>;

    /// Hashes a new password as `auth.password_hashing` specifies.
    fn hash_password<'a>(&'a self, password: &'a str) -> Answer<'a, (HashingAlgorithm, String)>;

    /// Performs a client's request, such as `queue.declare`, as `user` on a temporary connection.
    fn perform<'a>(
        &'a self,
        user: &'a Principal,
        vhost: &'a str,
        request: client_api::request::Request,
    ) -> Answer<'a, ()>;

    /// Like [`Nodes::send`], and writes the request to the audit log in the name of `user`.
    fn send_audited<'a>(
        &'a self,
        node: NodeId,
        request: AdminRequest,
        timeout: Duration,
        user: &'a str,
    ) -> Answer<'a, Bytes>;

    /// Performs a mandatory `basic.publish` on a temporary channel and waits for the confirm.
    fn publish(&self, request: PublishRequest) -> Answer<'_, PublishOutcome>;

    /// Fetches messages with `basic.get`, then settles them. Memory for large results is added to
    /// `memory`, a reservation from the `http` pool; fewer messages are returned when that pool is
    /// full.
    fn get<'a>(
        &'a self,
        request: GetRequest,
        memory: &'a mut runtime::memory::Reservation,
    ) -> Answer<'a, Vec<FetchedMessage>>;

    /// Collects a report from each queried node. The local report comes first, and nodes that time
    /// out are omitted.
    fn collect_reports(&self, query: StatsQuery) -> BoxFuture<'_, Vec<NodeReport>>;

    /// Collects and merges the node reports.
    fn cluster_stats(&self, query: StatsQuery) -> BoxFuture<'_, ClusterStats> {
        Box::pin(async move {
            let (state, names) = (self.state(), self.node_names());
            let reports = self.collect_reports(query.clone()).await;
            cluster_stats::merge(&state, &names, &query, reports)
        })
    }

    fn node_names(&self) -> NodeNames;

    /// This node's members of quorum queues.
    fn raft_members(&self) -> Vec<RaftMember>;

    /// The number of times a local member has entered hibernation since the node started.
    fn hibernations(&self) -> u64;

    /// Returns the Raft status of each member of a quorum queue.
    fn quorum_status(&self, queue: QueueId) -> BoxFuture<'_, Vec<MemberReport>>;

    /// Acquires the cluster-wide rebalance lock and returns the token for renewing and releasing
    /// it. The lock expires unless it is renewed.
    ///
    /// # Errors
    /// Fails if the lock is held or the metadata store is unavailable.
    fn begin_rebalance(&self) -> Answer<'_, u64>;

    /// Renews the rebalance lock for 30 s.
    ///
    /// # Errors
    /// Fails if the lock has expired or the metadata store is unavailable.
    fn renew_rebalance(&self, token: u64) -> Answer<'_, ()>;

    /// Releases the rebalance lock.
    fn end_rebalance(&self, token: u64) -> BoxFuture<'_, ()>;

    /// Adds a voter on `node` to a quorum queue, unless the node is already a member.
    fn add_member(&self, queue: QueueId, node: NodeId) -> BoxFuture<'_, MemberChangeResult>;

    /// Removes the member on `node`, if any. With `force`, does so even if the remaining running
    /// members are not a majority.
    fn delete_member(
        &self,
        queue: QueueId,
        node: NodeId,
        force: bool,
    ) -> BoxFuture<'_, MemberChangeResult>;

    /// Reduces a quorum queue that has permanently lost its majority to the member on `node`.
    fn force_shrink(&self, queue: QueueId, node: NodeId) -> BoxFuture<'_, MemberChangeResult>;

    /// Takes a snapshot on every member of these quorum queues. Returns an error message for each
    /// queue where a member failed.
    fn snapshot_queues(&self, queues: Vec<QueueId>) -> BoxFuture<'_, BTreeMap<QueueId, String>>;

    /// Reads the ready message at the zero-based `offset` of a quorum queue without dequeuing it.
    /// The body is truncated to `max_bytes`.
    fn peek(
        &self,
        queue: QueueId,
        offset: u64,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Option<PeekedMessage>, BrowseError>>;

    /// Reads a page of messages from a queue of any type, on any node, without changing them.
    fn browse(&self, query: BrowseQuery) -> BoxFuture<'_, Result<Page, BrowseError>>;

    /// The node that leads or hosts a queue. Wakes a hibernating queue only if it has no leader, and
    /// may therefore return a deposed one.
    fn find_server(&self, queue: QueueId) -> BoxFuture<'_, Option<NodeId>>;

    /// Deletes those of `seqs` that are ready or wait for a retry, in this order, from a classic or
    /// quorum queue. Returns them once the deletion is durable.
    ///
    /// # Errors
    /// Fails if `user` lacks read permission by the time that the queue responds. Also fails if the
    /// queue is unavailable, in which case the messages may still be deleted.
    fn delete_messages<'a>(
        &'a self,
        user: &'a Principal,
        queue: &'a Queue,
        seqs: Vec<Seq>,
    ) -> Answer<'a, Vec<Seq>>;

    /// Retries or skips those of `seqs` that are parked, and returns them. Needs cluster version 2.
    ///
    /// # Errors
    /// Those of [`Self::delete_messages`].
    fn resolve_parked<'a>(
        &'a self,
        user: &'a Principal,
        queue: &'a Queue,
        action: ParkedAction,
        seqs: Vec<Seq>,
    ) -> Answer<'a, Vec<Seq>>;

    /// Ends the wait of those of `seqs` that wait for a retry or in a delay queue, and returns them. With
    /// no `seqs`, selects all of `group` or of the queue, but at most [`model::job::MAX_ENDED_DELAYS`] of
    /// a delay queue. Needs cluster version 2.
    ///
    /// # Errors
    /// Those of [`Self::delete_messages`].
    fn end_delays<'a>(
        &'a self,
        user: &'a Principal,
        queue: &'a Queue,
        group: Option<GroupId>,
        seqs: Vec<Seq>,
    ) -> Answer<'a, Vec<Seq>>;

    /// Lists, sets or deletes the tracked consumer offsets of a stream, through any node. The caller
    /// checks permissions.
    ///
    /// # Errors
    /// 404 if the queue does not exist. 400 if it is not a stream, or if the name or offset to set is
    /// invalid. 503 if no majority responds in time; a change may then still take effect.
    fn stream_offsets(&self, queue: QueueId, command: OffsetCommand) -> Answer<'_, OffsetReply>;

    /// Removes a message from a delay queue. Returns `false` if it is unknown or already due.
    ///
    /// # Errors
    /// Fails if the queue is unavailable, in which case the message may still be removed.
    fn cancel_delayed(&self, queue: QueueId, id: u64) -> Answer<'_, bool>;

    /// Removes all messages from a delay queue, including due ones, and returns their number.
    fn purge_delayed(&self, queue: QueueId) -> Answer<'_, u64>;

    /// Waits until a queue has applied the metadata changes that have completed. Gives up on a queue
    /// that is unavailable, which applies them when it returns.
    ///
    /// # Errors
    /// Fails if the queue is served by a node that lags behind.
    fn wait_for_settings(&self, queue: QueueId) -> Answer<'_, ()>;

    /// Appends messages from a backup to a queue, restarts its `x-expires` period and waits for
    /// the confirms. A refusal of kind `Unavailable` means that nothing was enqueued.
    fn restore_messages(&self, queue: QueueId, messages: Vec<BrowsedMessage>) -> Answer<'_, ()>;

    /// Starts moving or replaying messages in the background on this node. `access` holds the
    /// permissions of the user in the virtual host of the request.
    ///
    /// # Errors
    /// Fails if the user lacks permission, a queue does not exist, too many moves are running, or a
    /// node of the cluster does not support moves.
    fn start_move(
        &self,
        user: Principal,
        access: Access,
        request: MoveRequest,
    ) -> Result<MoveStatus, Refusal>;

    /// Asks the node that runs a move for its status, after cancelling it if `cancel` is set.
    /// Returns `None` if that node does not know the move.
    ///
    /// # Errors
    /// Fails if that node does not respond.
    fn move_status(&self, id: u64, cancel: bool) -> Answer<'_, Option<MoveStatus>>;

    /// The shovels and federation links that run on this node.
    fn local_links(&self) -> Vec<LinkStatus>;

    /// The current value of `limits.shovels_per_vhost`.
    fn link_limit(&self) -> Option<u64>;

    /// The memory budget for the history of statistics.
    fn sample_history_bytes(&self) -> usize;

    /// Whether members of quorum queues may be changed over HTTP.
    fn allows_replica_operations(&self) -> bool;

    /// The connected nodes that are eligible to host queues, which may include this node.
    fn running_nodes(&self) -> Vec<NodeId>;

    /// Deletes a quorum queue, and with it all messages, whose members are all permanently lost.
    /// Only changes the metadata, since there is no leader to contact.
    fn delete_lost_queue(&self, queue: QueueId) -> Answer<'_, ()>;

    /// Removes a stopped node from the cluster, or with `dry_run` only checks that it could. The
    /// caller removes its quorum queue members first.
    ///
    /// # Errors
    /// Fails if the node is running, local or unknown, or if the metadata store is unavailable.
    fn forget(&self, node: NodeId, dry_run: bool) -> Answer<'_, ()>;

    /// The local status of each named journal assigned to this node.
    fn journal_copies(&self) -> Vec<JournalCopy>;

    /// Waits until [`AdminApi::state`] includes every change committed before this call.
    ///
    /// # Errors
    /// Fails if a majority of the cluster is not reachable.
    fn sync_metadata(&self) -> Answer<'_, ()>;

    /// The number of members that a quorum queue should have according to its policies, its
    /// arguments and this node's configuration, even if reconciliation is disabled.
    fn target_size(&self, state: &State, queue: &Queue) -> u64;

    /// The status of this node's reconciler.
    fn local_reconciliation_report(&self) -> ReconciliationReport;

    /// Performs a reconciliation dry run on the leader of a quorum queue.
    ///
    /// # Errors
    /// Fails if the queue has no leader or the leader does not respond.
    fn reconciliation_plan(&self, queue: QueueId) -> Answer<'_, PlanReport>;

    fn counters(&self) -> GlobalCounters;

    /// The publishes of this node's clients, by exchange and target queue.
    fn queue_exchange_counters(&self) -> Vec<QueueExchangeCounter>;

    /// The resource usage, limits and listeners of this node.
    fn stats(&self) -> NodeStats;

    /// The certificates of the open TLS listeners.
    fn certificates(&self) -> Vec<ListenerCertificates>;

    /// The other nodes of the cluster, by name.
    fn other_nodes(&self) -> Vec<RemoteNodeStatus>;

    /// Probes the voters of `queue`, or of all queues and the metadata group if it is `None`.
    /// Takes a few seconds if a voter lags or does not respond.
    fn member_health(&self, queue: Option<QueueId>) -> BoxFuture<'_, ClusterHealth>;
}

impl dyn AdminApi {
    /// Runs a request on the node that leads or hosts `queue`.
    pub async fn call_queue_server<R: Request>(&self, queue: QueueId, request: R) -> Outcome<R> {
        Ok(self.call_server(queue, request).await?.0)
    }

    /// Also returns the name of the node.
    async fn call_server<R: Request>(
        &self,
        queue: QueueId,
        request: R,
    ) -> Result<(R::Response, String), Refusal> {
        let server = self.find_server(queue).await.ok_or(BrowseError::NoLeader)?;
        let name = self.state().node_name(server);
        let reply = self.send(server, request.into(), R::TIMEOUT).await;
        let reply = reply.map_err(|_| BrowseError::Unreachable(name.clone()))?;
        Ok((Payload::decode_outcome(reply)?, name))
    }

    /// Like `call_queue_server`, for a request whose `None` means that the node has stopped
    /// serving the queue.
    pub async fn read_queue<T>(
        &self,
        queue: QueueId,
        request: impl Request<Response = Option<T>>,
    ) -> Result<T, Refusal> {
        let (response, node) = self.call_server(queue, request).await?;
        Ok(response.ok_or(BrowseError::NotServing(node))?)
    }

    /// Like [`AdminApi::send_audited`], and decodes the outcome.
    pub async fn call_audited<R: Request>(
        &self,
        node: NodeId,
        request: R,
        user: &str,
    ) -> Outcome<R> {
        Payload::decode_outcome(self.send_audited(node, request.into(), R::TIMEOUT, user).await?)
    }
}
