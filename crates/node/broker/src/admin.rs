//! The node's backend for the HTTP API and the metrics endpoint.
//!
//! Declarations, publishes and gets go through a [`Gateway`] that acts as the requesting user, so
//! they are subject to the same checks as AMQP clients.

mod browse;
mod clients;
mod delayed;
mod get;
mod groups;
mod journals;
mod links;
mod member_health;
mod moves;
mod rebalance_lock;
mod reconciliation;
pub(crate) mod report;
pub(crate) mod retained;
pub(crate) mod rpc;
mod stream;
mod views;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use admin_api::browse::{BrowseError, BrowseQuery, BrowsedMessage, Page};
use admin_api::cluster_stats::NodeNames;
use admin_api::links::LinkStatus;
use admin_api::member_health::ClusterHealth;
use admin_api::members::MemberChangeResult;
use admin_api::moves::{MoveRequest, MoveStatus};
use admin_api::request::{
    AdminRequest, Answer, Drain, Forget, Nodes, NodesExt as _, Payload as _, SyncMetadata,
};
use admin_api::stats_query::StatsQuery;
use admin_api::view::message::{FetchedMessage, GetRequest, PeekedMessage, PublishRequest};
use admin_api::view::node::{ListenerCertificates, NodeStats, RemoteNodeStatus};
use admin_api::view::raft::{MemberReport, RaftMember};
use admin_api::view::reconciliation::{PlanReport, ReconciliationReport};
use admin_api::view::report::NodeReport;
use auth::{Principal, Secret};
use bytes::Bytes;
use client_api::request::{PublishOutcome, Reply, Request};
use client_api::session::ClientSession;
use cluster::proposer::no_majority;
use futures_util::future::BoxFuture;
use gateway::Gateway;
use gateway::deletion::delete_command;
use gateway::login::{self, Attempt, Protocol};
use journal_activation::status::JournalCopy;
use metadata::access::password;
use metadata::access::{Access, LoginRefusal};
use metadata::command::Command;
use metadata::limits::Limits;
use metadata::objects::queue::Queue;
use metadata::objects::user::{HashingAlgorithm, User};
use metadata::refusal::Refusal;
use metadata::state::State;
use model::address::{ClientAddress, qualified_node_name};
use model::counters::{GlobalCounters, QueueExchangeCounter};
use model::groups::ParkedAction;
use model::id::{NodeId, QueueId, Seq};
use model::scheduling::GroupId;
use model::stream::{OffsetCommand, OffsetReply};
use queue_shard::command::MoveStep;

use crate::admin::rpc::ReportFetcher;
use crate::audit;
use crate::node::Node;

/// How long forgetting a drained node waits for another node to become the metadata leader.
const LEADER_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Executes management requests on this node, or forwards them to the node responsible.
#[derive(Debug)]
pub(crate) struct AdminBackend {
    node: Arc<Node>,
    reports: ReportFetcher,
}

impl AdminBackend {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Self { node, reports: ReportFetcher::default() }
    }

    async fn gateway(&self, user: &Principal, vhost: &str) -> Result<Gateway, Refusal> {
        self.node.check_joined()?;
        Gateway::for_admin(Arc::clone(&self.node.gateway), user, vhost).await
    }

    fn check_shovel(&self, state: &State, command: Command) -> Result<Command, Refusal> {
        admin_api::links::check(state, command, admin_api::AdminApi::link_limit(self))
    }

    /// Returns the metadata leader that is to forget `node`. A leader cannot forget itself, so a
    /// node that has won an election since it was drained is drained again.
    async fn ensure_leader_other_than(&self, node: NodeId) -> Result<NodeId, Refusal> {
        let cluster = &self.node.cluster;
        let leader = cluster.metadata_leader().ok_or_else(no_majority)?;
        let is_drained =
            self.node.router.state().node(node).is_some_and(|record| record.maintenance);
        if leader != node || !is_drained {
            return Ok(leader);
        }
        self.call(node, Drain).await?;
        let successor = async {
            loop {
                if let Some(leader) = cluster.metadata_leader().filter(|leader| *leader != node) {
                    return leader;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(LEADER_CHANGE_TIMEOUT, successor).await.map_err(|_| {
            let state = self.node.router.state();
            let name = state.node_name(node);
            Refusal::unavailable(format!(
                "failed to transfer metadata leadership from node '{name}'; try again"
            ))
        })
    }

    async fn submit_audited(
        &self,
        command: Command,
        limits: Limits,
        by: &str,
    ) -> Result<bool, Refusal> {
        let entry = audit::Entry::begin(&self.node.router.state(), &command, by);
        let checked = self.check_finalisation(&command);
        let result = match checked.and(self.check_shovel(&self.node.router.state(), command)) {
            Ok(command) => self.node.metadata_store.submit_within(command, limits).await,
            Err(refusal) => Err(refusal),
        };
        entry.finish(result.as_ref().err());
        result.map(|outcome| outcome.created)
    }

    /// Every export and backup has the default password, with another salt. Importing it must not
    /// count as choosing it.
    fn keep_default_password(&self, mut command: Command) -> Command {
        if let Command::Atomic(parts) = command {
            return Command::Atomic(
                parts.into_iter().map(|it| self.keep_default_password(it)).collect(),
            );
        }
        let is_default = |user: &User| password::verify(user, auth::config::DEFAULT_PASSWORD);
        if let Command::PutUser(new) = &mut command
            && is_default(new)
        {
            let old =
                self.node.router.state().user(&new.name).filter(|old| is_default(old)).cloned();
            (new.password_hash, new.hashing_algorithm) = match old {
                Some(old) => (old.password_hash.clone(), old.hashing_algorithm),
                None => (User::IMPORTED_DEFAULT_HASH.to_owned(), HashingAlgorithm::Sha256),
            };
        }
        command
    }

    /// The registration of an earlier boot proves nothing, because the node may have been downgraded.
    fn check_finalisation(&self, command: &Command) -> Result<(), Refusal> {
        let Command::RaiseVersion(_) = command else { return Ok(()) };
        for (node, _) in self.node.router.state().supported_versions() {
            if self.node.cluster.boot_of(node.id).map(|it| it.boot) != Some(node.boot) {
                return Err(Refusal::precondition(format!(
                    "cannot finalise the upgrade, because node '{}' is down or starting; start or \
                     forget that node",
                    node.name
                )));
            }
        }
        Ok(())
    }
}

impl Nodes for AdminBackend {
    fn send(&self, node: NodeId, request: AdminRequest, timeout: Duration) -> Answer<'_, Bytes> {
        self.node.send(node, request, timeout)
    }

    fn send_to_all(
        &self,
        request: AdminRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Vec<(NodeId, Result<Bytes, Refusal>)>> {
        self.node.send_to_all(request, timeout)
    }
}

impl admin_api::AdminApi for AdminBackend {
    fn state(&self) -> Arc<State> {
        self.node.router.state()
    }

    fn memory(&self) -> &runtime::memory::MemoryBudget {
        &self.node.memory
    }

    fn submit<'a>(&'a self, command: Command, by: &'a str) -> Answer<'a, bool> {
        Box::pin(self.submit_audited(command, Limits::Client, by))
    }

    fn submit_imported<'a>(&'a self, command: Command, by: &'a str) -> Answer<'a, bool> {
        Box::pin(self.submit_audited(self.keep_default_password(command), Limits::Import, by))
    }

    fn dry_run(
        &self,
        state: &mut State,
        command: Command,
        limits: Limits,
    ) -> Result<bool, Refusal> {
        let command = self.check_shovel(state, command)?;
        self.node.metadata_store.dry_run(state, command, limits).map(|outcome| outcome.created)
    }

    fn authenticate<'a>(
        &'a self,
        user: &'a str,
        password: Option<&'a [u8]>,
        from: Option<ClientAddress>,
    ) -> BoxFuture<'a, Result<Principal, LoginRefusal>> {
        Box::pin(async move {
            let source = from.unwrap_or(ClientAddress::direct(Ipv4Addr::UNSPECIFIED.into()));
            let secret = password.map_or(Secret::Session, Secret::Password);
            let attempt = Attempt {
                protocol: Protocol::Http,
                source,
                user,
                secret,
                client_id: None,
                vhost: None,
            };
            login::authenticate(&self.node.gateway, attempt).await
        })
    }

    fn admit_client(&self) -> Answer<'_, ()> {
        Box::pin(async move {
            self.node.check_joined()?;
            self.node.cluster.admit_client().await
        })
    }

    fn nodes_behind(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async move {
            let (behind, state) =
                (self.node.cluster.nodes_behind().await, self.node.router.state());
            let nodes = behind.into_iter().filter_map(|id| state.node(id));
            nodes.filter(|node| !node.lost).map(|node| qualified_node_name(&node.name)).collect()
        })
    }

    fn hash_password<'a>(&'a self, password: &'a str) -> Answer<'a, (HashingAlgorithm, String)> {
        Box::pin(self.node.gateway.authenticator.passwords().hash(password.as_bytes()))
    }

    fn perform<'a>(
        &'a self,
        user: &'a Principal,
        vhost: &'a str,
        request: Request,
    ) -> Answer<'a, ()> {
        Box::pin(async move {
            let mut gateway = self.gateway(user, vhost).await?;
            let reply = gateway.call(request).await;
            gateway.wait_until_durable().await;
            if let Reply::Refused(error) = reply { Err(error) } else { Ok(()) }
        })
    }

    fn send_audited<'a>(
        &'a self,
        node: NodeId,
        request: AdminRequest,
        timeout: Duration,
        by: &'a str,
    ) -> Answer<'a, Bytes> {
        Box::pin(async move {
            let entry = audit::Entry::announce(&request, self.node_names().name_of(node), by);
            let reply = self.send(node, request, timeout).await;
            // The node's own refusal is encoded in the reply.
            let outcome = reply.clone().and_then(serde_json::Value::decode_outcome);
            entry.finish(outcome.as_ref().err());
            reply
        })
    }

    fn publish(&self, request: PublishRequest) -> Answer<'_, PublishOutcome> {
        Box::pin(async move {
            /// How long a publisher over HTTP waits for its confirm.
            const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
            /// Bytes of a content header frame besides the properties.
            const HEADER_FRAME_OVERHEAD: usize = 20;
            let size = request.message.body().len() as u64;
            let size_max = self.node.config.limits.message_size;
            if size > size_max {
                let text =
                    format!("message size {size} is larger than configured max size {size_max}");
                return Err(Refusal::precondition(text));
            }
            // AMQP carries the properties in one frame, so no consumer could receive larger ones.
            let size = request.message.encoded_properties().len() + HEADER_FRAME_OVERHEAD;
            let frame_max = self.node.config.limits.frame_size;
            if size > frame_max as usize {
                return Err(Refusal::precondition(format!(
                    "message properties need a frame of {size} bytes, but frame_max is {frame_max}"
                )));
            }
            let mut gateway = self.gateway(&request.user, &request.vhost).await?;
            let confirm = gateway.publish_and_wait(request.message);
            tokio::time::timeout(CONFIRM_TIMEOUT, confirm)
                .await
                .unwrap_or(Ok(PublishOutcome::TimedOut))
        })
    }

    fn get<'a>(
        &'a self,
        request: GetRequest,
        memory: &'a mut runtime::memory::Reservation,
    ) -> Answer<'a, Vec<FetchedMessage>> {
        Box::pin(async move {
            get::fetch(self.gateway(&request.user, &request.vhost).await?, &request, memory).await
        })
    }

    fn collect_reports(&self, query: StatsQuery) -> BoxFuture<'_, Vec<NodeReport>> {
        Box::pin(async move {
            let remote = async {
                if query.cluster_wide {
                    self.reports.fetch_reports(&self.node, query.clone()).await
                } else {
                    Vec::new()
                }
            };
            let (local, remote) = tokio::join!(report::node_report(&self.node, &query), remote);
            [local].into_iter().chain(remote).collect()
        })
    }

    fn node_names(&self) -> NodeNames {
        report::node_names(&self.node)
    }

    fn raft_members(&self) -> Vec<RaftMember> {
        report::raft_members(&self.node)
    }

    fn hibernations(&self) -> u64 {
        self.node.cluster.host.hibernation_stats().1
    }

    fn quorum_status(&self, queue: QueueId) -> BoxFuture<'_, Vec<MemberReport>> {
        Box::pin(rpc::quorum_status(&self.node, queue))
    }

    fn add_member(&self, queue: QueueId, node: NodeId) -> BoxFuture<'_, MemberChangeResult> {
        Box::pin(self.node.members.add(queue, node))
    }

    fn snapshot_queues(&self, queues: Vec<QueueId>) -> BoxFuture<'_, BTreeMap<QueueId, String>> {
        Box::pin(rpc::take_snapshots(&self.node, queues))
    }

    fn begin_rebalance(&self) -> Answer<'_, u64> {
        Box::pin(rebalance_lock::acquire(&self.node))
    }

    fn renew_rebalance(&self, token: u64) -> Answer<'_, ()> {
        Box::pin(rebalance_lock::renew(&self.node, token))
    }

    fn end_rebalance(&self, token: u64) -> BoxFuture<'_, ()> {
        Box::pin(rebalance_lock::release(&self.node, token))
    }

    fn peek(
        &self,
        queue: QueueId,
        position: u64,
        max_bytes: usize,
    ) -> BoxFuture<'_, Result<Option<PeekedMessage>, BrowseError>> {
        Box::pin(browse::peek(&self.node, queue, position, max_bytes))
    }

    fn browse(&self, query: BrowseQuery) -> BoxFuture<'_, Result<Page, BrowseError>> {
        Box::pin(browse::browse(&self.node, query))
    }

    fn find_server(&self, queue: QueueId) -> BoxFuture<'_, Option<NodeId>> {
        Box::pin(browse::find_server(&self.node, queue, true))
    }

    fn delete_messages<'a>(
        &'a self,
        user: &'a Principal,
        queue: &'a Queue,
        seqs: Vec<Seq>,
    ) -> Answer<'a, Vec<Seq>> {
        Box::pin(moves::change(&self.node, user, queue, MoveStep::Delete, seqs))
    }

    fn resolve_parked<'a>(
        &'a self,
        user: &'a Principal,
        queue: &'a Queue,
        action: ParkedAction,
        seqs: Vec<Seq>,
    ) -> Answer<'a, Vec<Seq>> {
        Box::pin(moves::change(&self.node, user, queue, MoveStep::Parked(action), seqs))
    }

    fn end_delays<'a>(
        &'a self,
        user: &'a Principal,
        queue: &'a Queue,
        group: Option<GroupId>,
        seqs: Vec<Seq>,
    ) -> Answer<'a, Vec<Seq>> {
        Box::pin(moves::change(&self.node, user, queue, MoveStep::EndDelay(group), seqs))
    }

    fn stream_offsets(&self, queue: QueueId, command: OffsetCommand) -> Answer<'_, OffsetReply> {
        Box::pin(stream::offsets(&self.node, queue, command))
    }

    fn cancel_delayed(&self, queue: QueueId, id: u64) -> Answer<'_, bool> {
        Box::pin(delayed::cancel(&self.node, queue, id))
    }

    fn purge_delayed(&self, queue: QueueId) -> Answer<'_, u64> {
        Box::pin(delayed::purge(&self.node, queue))
    }

    fn wait_for_settings(&self, queue: QueueId) -> Answer<'_, ()> {
        Box::pin(async move {
            /// Each attempt waits up to half a second, which a busy node can exceed.
            const ATTEMPTS: u32 = 10;
            let mut attempt = 1;
            let server = loop {
                // A node posts new settings to its shards before it reports them as applied, so
                // they precede the probe.
                let behind = self.node.cluster.nodes_behind().await;
                if browse::probe(&self.node, queue).await.is_none() {
                    return Ok(());
                }
                let server = browse::find_server(&self.node, queue, false).await;
                match server.filter(|node| behind.contains(node)) {
                    None => return Ok(()),
                    Some(server) if attempt == ATTEMPTS => break server,
                    Some(_) => attempt += 1,
                }
            };
            Err(Refusal::unavailable(format!(
                "the change is stored, but node '{}', which serves the queue, has not applied it \
                 yet; repeat the request to check again",
                self.node.router.state().node_name(server)
            )))
        })
    }

    fn restore_messages(&self, queue: QueueId, messages: Vec<BrowsedMessage>) -> Answer<'_, ()> {
        Box::pin(browse::restore(&self.node, queue, messages))
    }

    fn start_move(
        &self,
        user: Principal,
        access: Access,
        request: MoveRequest,
    ) -> Result<MoveStatus, Refusal> {
        moves::start(&self.node, user, access, request)
    }

    fn move_status(&self, id: u64, cancel: bool) -> Answer<'_, Option<MoveStatus>> {
        Box::pin(moves::status(&self.node, id, cancel))
    }

    fn link_limit(&self) -> Option<u64> {
        self.node.gateway.node_limits().shovels_per_vhost
    }

    fn local_links(&self) -> Vec<LinkStatus> {
        self.node.links.list()
    }

    fn force_shrink(&self, queue: QueueId, node: NodeId) -> BoxFuture<'_, MemberChangeResult> {
        Box::pin(self.node.members.force_shrink(queue, node))
    }

    fn delete_member(
        &self,
        queue: QueueId,
        node: NodeId,
        force: bool,
    ) -> BoxFuture<'_, MemberChangeResult> {
        Box::pin(self.node.members.delete(queue, node, force))
    }

    fn delete_lost_queue(&self, queue: QueueId) -> Answer<'_, ()> {
        Box::pin(async move {
            let state = self.node.metadata_store.state();
            let Some(queue) = state.queue_by_id(queue) else { return Ok(()) };
            tracing::warn!(
                queue = %queue.name, vhost = %queue.vhost,
                "deleting quorum queue because the nodes that hosted its members are being forgotten"
            );
            self.node.metadata_store.submit(delete_command(queue, None)).await.map(drop)
        })
    }

    fn forget(&self, node: NodeId, dry_run: bool) -> Answer<'_, ()> {
        Box::pin(async move {
            self.call(self.ensure_leader_other_than(node).await?, Forget { node, dry_run }).await
        })
    }

    fn sample_history_bytes(&self) -> usize {
        usize::try_from(self.node.config.memory.sample_history).unwrap_or(usize::MAX)
    }

    fn allows_replica_operations(&self) -> bool {
        self.node.config.replica_operations
    }

    fn running_nodes(&self) -> Vec<NodeId> {
        self.node.members.eligible_nodes()
    }

    fn journal_copies(&self) -> Vec<JournalCopy> {
        journals::copies(&self.node)
    }

    fn sync_metadata(&self) -> Answer<'_, ()> {
        Box::pin(self.call(self.node.cluster.local.node, SyncMetadata))
    }

    fn target_size(&self, state: &State, queue: &Queue) -> u64 {
        self.node.reconciler.settings().desired(state, queue).target.effective()
    }

    fn local_reconciliation_report(&self) -> ReconciliationReport {
        self.node.reconciler.report()
    }

    fn reconciliation_plan(&self, queue: QueueId) -> Answer<'_, PlanReport> {
        Box::pin(reconciliation::plan(&self.node, queue))
    }

    fn counters(&self) -> GlobalCounters {
        views::counters(&self.node)
    }

    fn queue_exchange_counters(&self) -> Vec<QueueExchangeCounter> {
        views::queue_exchange_counters(&self.node)
    }

    fn stats(&self) -> NodeStats {
        views::node_stats(&self.node)
    }

    fn certificates(&self) -> Vec<ListenerCertificates> {
        views::certificates(&self.node)
    }

    fn member_health(&self, queue: Option<QueueId>) -> BoxFuture<'_, ClusterHealth> {
        Box::pin(member_health::probe(&self.node, queue))
    }

    fn other_nodes(&self) -> Vec<RemoteNodeStatus> {
        views::other_nodes(&self.node)
    }
}
