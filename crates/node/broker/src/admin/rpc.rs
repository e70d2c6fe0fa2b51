//! Admin requests between nodes: the client and the server side.
//!
//! A listing sends one request per node, regardless of the number of queues. Nodes that do not
//! respond in time are omitted; the first of consecutive failures is logged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use admin_api::body::cluster::DrainReport;
use admin_api::request::{
    AdminRequest, Answer, MemberStatus, Nodes, NodesExt as _, Report, Request as _, Snapshot,
};
use admin_api::stats_query::StatsQuery;
use admin_api::view::raft::{MemberReport, RaftMember, RaftRole};
use admin_api::view::report::NodeReport;
use bytes::Bytes;
use cluster::channel::{self, ChannelHandler};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use metadata::command::Command;
use metadata::refusal::Refusal;
use model::id::{ConnectionId, NodeId, QueueId};
use parking_lot::Mutex;
use peer::frame::MAX_PAYLOAD_BYTES;
use peer::identity::Identity;
use peer::responder::Responder;
use raft::group::GroupId;
use tokio::time::timeout;

use crate::admin::{
    browse, delayed, groups, journals, links, member_health, reconciliation, report, retained,
};
use crate::node::Node;
use crate::{maintenance, reload, reset};

/// Smaller responses do not wait for room in the send queue.
const UNRESERVED_REPORT_BYTES: usize = 64 << 10;

/// Fetches the statistics of other nodes.
#[derive(Debug, Default)]
pub(crate) struct ReportFetcher {
    /// Connected nodes whose last statistics request failed. Used to log each outage once.
    unresponsive: Mutex<BTreeSet<NodeId>>,
}

impl ReportFetcher {
    /// Fetches the statistics of all connected nodes.
    pub(super) async fn fetch_reports(&self, node: &Node, query: StatsQuery) -> Vec<NodeReport> {
        let is_finalised = node.router.state().version() >= model::version::V2;
        let query = if is_finalised { query } else { query.for_version_1() };
        let fetch = |peer: Identity| {
            node.call(peer.id, Report { query: query.clone() }).map(move |report| (peer.id, report))
        };
        let mut reports = Vec::new();
        for (from, report) in join_all(node.cluster.connected_peers().into_iter().map(fetch)).await
        {
            match report {
                Ok(report) => {
                    self.unresponsive.lock().remove(&from);
                    reports.push(report);
                }
                Err(Refusal { text: reason, .. }) => {
                    if self.unresponsive.lock().insert(from) {
                        tracing::warn!(
                            node = %node.router.state().node_name(from), reason,
                            "failed to fetch node statistics; listings are incomplete"
                        );
                    }
                }
            }
        }
        reports
    }
}

/// Returns the status of every member of a quorum queue, including unreachable members.
pub(super) async fn quorum_status(node: &Node, queue: QueueId) -> Vec<MemberReport> {
    let names = report::node_names(node);
    let statuses = node.broadcast(MemberStatus { queue }).await;
    let leader_term = |member: &Option<RaftMember>| {
        member.filter(|member| member.role == RaftRole::Leader).map(|member| member.term)
    };
    let leader = statuses
        .iter()
        .filter_map(|(node, member)| Some((leader_term(member.as_ref().ok()?)?, *node)));
    let mut members = member_nodes(node, queue, leader.max().map(|(_, node)| node));
    for (node, member) in &statuses {
        if matches!(member, Ok(Some(_))) && !members.contains(node) {
            members.push(*node);
        }
    }
    let report = |member: NodeId| {
        let entry = statuses.iter().find(|(node, _)| *node == member);
        MemberReport {
            node: names.name_of(member).to_owned(),
            member: match entry {
                None | Some((_, Err(_))) => Err("nodedown"),
                Some((_, Ok(None))) => Err("noproc"),
                Some((_, Ok(Some(member)))) => Ok(*member),
            },
        }
    };
    let mut reports: Vec<MemberReport> = members.into_iter().map(report).collect();
    reports.sort_by(|a, b| a.node.cmp(&b.node));
    reports
}

/// Takes a snapshot on every member of `queues`. Returns the first error for each queue on
/// which a member failed.
pub(super) async fn take_snapshots(node: &Node, queues: Vec<QueueId>) -> BTreeMap<QueueId, String> {
    let (names, state) = (report::node_names(node), node.router.state());
    let mut by_member: BTreeMap<NodeId, Vec<QueueId>> = BTreeMap::new();
    for queue in queues.iter().filter_map(|id| state.queue_by_id(*id)) {
        queue.nodes().for_each(|member| by_member.entry(member).or_default().push(queue.id));
    }
    let requests = by_member
        .iter()
        .map(|(member, queues)| node.call(*member, Snapshot { queues: queues.clone() }));
    let outcomes = join_all(requests.collect::<Vec<_>>()).await;
    let mut errors = BTreeMap::new();
    for ((member, queues), outcome) in by_member.into_iter().zip(outcomes) {
        let all_failed =
            |_| queues.iter().map(|id| (*id, "the node did not respond".into())).collect();
        for (queue, reason) in outcome.unwrap_or_else(all_failed) {
            errors.entry(queue).or_insert(format!("on {}: {reason}", names.name_of(member)));
        }
    }
    errors
}

/// Returns a queue's members according to the local replica or, without one, the metadata.
fn member_nodes(node: &Node, queue: QueueId, leader: Option<NodeId>) -> Vec<NodeId> {
    let status = node.cluster.host.status(GroupId::from(queue));
    let raft_members: Vec<NodeId> =
        status.map_or_default(|status| status.members.iter().map(|member| member.node).collect());
    if !raft_members.is_empty() {
        return raft_members;
    }
    let state = node.router.state();
    let declared = state.queue_by_id(queue).map(|queue| queue.nodes().collect());
    let mut members: Vec<NodeId> = declared.unwrap_or_default();
    members.extend(leader.filter(|leader| !members.contains(leader)));
    members
}

impl Nodes for Node {
    fn send(&self, to: NodeId, request: AdminRequest, timeout: Duration) -> Answer<'_, Bytes> {
        Box::pin(async move {
            if to == self.cluster.local.node {
                return Ok(handle_request(self, request).await);
            }
            let response = self.cluster.transport.request(
                to,
                channel::ADMIN_REQUESTS,
                request.encode(),
                timeout,
            );
            response.await.ok_or_else(|| {
                Refusal::unavailable(format!(
                    "node {} did not respond",
                    self.router.state().node_name(to)
                ))
            })
        })
    }

    fn send_to_all(
        &self,
        request: AdminRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Vec<(NodeId, Result<Bytes, Refusal>)>> {
        Box::pin(async move {
            let cluster = &self.cluster;
            let mut nodes = vec![cluster.local.node];
            nodes.extend(cluster.connected_peers().iter().map(|peer| peer.id));
            let requests: Vec<_> =
                nodes.iter().map(|to| self.send(*to, request.clone(), timeout)).collect();
            nodes.into_iter().zip(join_all(requests).await).collect()
        })
    }
}

/// Handles admin requests from other nodes.
impl ChannelHandler for Node {
    fn on_request(self: Arc<Self>, from: NodeId, _: u8, request: Bytes, responder: Responder) {
        let request = match AdminRequest::decode(&request) {
            Ok(request) => request,
            // Dropping the responder fails the request at the caller.
            Err(error) => {
                return tracing::warn!(
                    node = %self.cluster.peer_name(from), %error,
                    "failed to decode admin request"
                );
            }
        };
        runtime::task::spawn(async move {
            let bytes = handle_request(&self, request).await;
            if bytes.len() > MAX_PAYLOAD_BYTES {
                tracing::warn!(
                    node = %self.cluster.peer_name(from), bytes = bytes.len(),
                    "dropping admin response that exceeds the maximum payload size"
                );
            } else {
                responder.send_paced(bytes).await;
            }
        });
    }
}

/// Encodes a report for another node, and keeps a large one reserved until it has been written.
///
/// This node does not learn that a request was cancelled, so it must bound the work itself. Clients
/// decide how large the reports on consumers are, so those take turns, as do all reports for
/// non-administrators.
async fn serve_report(node: &Node, request: Report) -> Bytes {
    let busy = || request.reply(Err(Refusal::unavailable("it is busy with other reports")));
    let views = timeout(Report::TIMEOUT, report::collect_views(node, &request.query)).await;
    let Ok(views) = views else { return busy() };
    let (mut pool, mut turn) = (node.memory.reports.clone(), None);
    if request.query.consumers || request.query.for_non_administrator {
        let share = report::share_name(node, &request.query);
        turn = timeout(Report::TIMEOUT / 2, node.report_turns.for_encoding(&share)).await.ok();
        if turn.is_none() {
            return busy();
        }
        pool = pool.share(&share);
    }
    let report = views.into_report(node, &request.query);
    let encode = move || {
        let (encoded, _turn) = (request.reply(Ok(report)), turn);
        if encoded.len() <= UNRESERVED_REPORT_BYTES {
            return encoded;
        }
        match pool.try_reserve(encoded.len() as u64) {
            Some(memory) => Bytes::from_owner(runtime::memory::attach(encoded, memory)),
            None => request.reply(Err(Refusal::unavailable(
                "its earlier reports are still waiting to be sent; check the link between the nodes",
            ))),
        }
    };
    // Encoding thousands of queues would block the runtime.
    runtime::task::spawn_blocking(encode).await.unwrap_or_default()
}

/// Runs a request on this node and returns its encoded outcome. The future is boxed, because it is
/// as large as the largest operation.
#[expect(clippy::too_many_lines, reason = "an arm for each request")]
fn handle_request(node: &Node, request: AdminRequest) -> BoxFuture<'_, Bytes> {
    Box::pin(async move {
        match request {
            AdminRequest::Report(request) => serve_report(node, request).await,
            AdminRequest::MemberStatus(it) => {
                it.reply(Ok(report::member_status(node, it.queue).await))
            }
            AdminRequest::Progress(it) => {
                it.reply(Ok(member_health::local_progress(node, it.queue)))
            }
            AdminRequest::TransferLeadership(it) => it.reply(
                transfer_local_leadership(node, it.queue, it.to)
                    .await
                    .map_err(Refusal::unavailable),
            ),
            AdminRequest::AddMember(it) => {
                it.reply(Ok(node.members.add_as_leader(it.queue, it.node).await))
            }
            AdminRequest::DeleteMember(it) => {
                it.reply(Ok(node.members.delete_as_leader(it.queue, it.node, it.force).await))
            }
            AdminRequest::ForceShrink(it) => {
                it.reply(Ok(node.members.force_shrink_local(it.queue).await))
            }
            AdminRequest::Snapshot(it) => {
                it.reply(Ok(take_local_snapshots(node, &it.queues).await))
            }
            AdminRequest::Browse(it) => {
                browse::reply(&it, browse::browse_local(node, it.query).await)
            }
            AdminRequest::Retained(it) => {
                let page = retained::read_local(node, it.store, it.cursor.clone(), it.max_bytes);
                browse::reply(&it, page.await)
            }
            AdminRequest::Unacknowledged(it) => {
                it.reply(Ok(browse::unacknowledged_local(node, it.query).await))
            }
            AdminRequest::Groups(it) => {
                it.reply(groups::list_local(node, it.queue, it.selection).await)
            }
            AdminRequest::GroupMembers(it) => {
                it.reply(groups::members_local(node, it.queue, it.id, it.first).await)
            }
            AdminRequest::SearchHistory(it) => {
                it.reply(groups::search_history(node, it.queue, it.selector.clone()).await)
            }
            AdminRequest::Delayed(it) => it.reply(Ok(delayed::list_local(node, it.query).await)),
            AdminRequest::Moves(it) => it.reply(Ok(node.mover.list())),
            AdminRequest::Move(it) => {
                it.reply(Ok(node.mover.status(ConnectionId(it.id), it.cancel)))
            }
            AdminRequest::PollTap(it) => it.reply(node.totals.taps.poll(&it.spec)),
            AdminRequest::Shovels(it) => it.reply(Ok(node.links.list())),
            AdminRequest::RestartShovel(it) => {
                it.reply(Ok(node.links.restart(&it.vhost, &it.name)))
            }
            AdminRequest::Demand(it) => {
                it.reply(Ok(links::demand_local(node, it.queue, it.known).await))
            }
            AdminRequest::SyncMetadata(it) => {
                it.reply(node.metadata_store.submit(Command::barrier()).await.map(drop))
            }
            // `stop_app` must work before a join is corrected.
            AdminRequest::Drain(it) if reset::is_joining(node) => {
                it.reply(Ok(DrainReport::default()))
            }
            AdminRequest::Drain(it) => it.reply(maintenance::drain(node).await),
            AdminRequest::Evacuate(it) => it.reply(node.converter.evacuate()),
            AdminRequest::Revive(it) => it.reply(maintenance::revive(node).await),
            AdminRequest::Reset(it) => {
                it.reply(Box::pin(reset::request(node, it.seed.as_deref(), it.force)).await)
            }
            AdminRequest::StartApp(it) => it.reply(reset::start_app(node).await),
            AdminRequest::RecentWarnings(it) => {
                it.reply(Ok(crate::logging::recent::list(&node.gateway.config.node_name)))
            }
            AdminRequest::Discards(it) => {
                let describe = |series: &_| it.query.describe(series, runtime::clock::to_wall_time);
                it.reply(Ok(node.totals.discards.recent(describe)))
            }
            AdminRequest::Config(it) => it.reply(Ok(node.reloader.settings())),
            AdminRequest::ReloadConfig(it) => {
                it.reply(reload::reload(node).await.map_err(Refusal::invalid))
            }
            AdminRequest::SetConfig(it) => {
                it.reply(reload::set(node, &it.key, &it.value).map_err(Refusal::invalid))
            }
            AdminRequest::Shutdown(it) => {
                node.shutdown_requested.notify_one();
                it.reply(Ok(()))
            }
            AdminRequest::Forget(it) if it.dry_run => {
                it.reply(node.members.check_forget(it.node).await)
            }
            AdminRequest::Forget(it) => it.reply(node.members.forget_node(it.node).await),
            AdminRequest::VerifyMember(it) => {
                it.reply(node.members.verify_local(it.queue).await.map_err(Refusal::unavailable))
            }
            AdminRequest::LostMembers(it) => {
                it.reply(Ok(node.subsystems.queues.replicas.lost_queues()))
            }
            AdminRequest::Reconciliation(it) => it.reply(Ok(node.reconciler.report())),
            AdminRequest::ReconcileNow(it) => it.reply(reconciliation::trigger(node)),
            AdminRequest::ReconciliationPlan(it) => {
                it.reply(Ok(node.reconciler.plan_report(it.queue).await))
            }
            AdminRequest::JournalCopies(it) => it.reply(Ok(journals::local_copies(node))),
            AdminRequest::AbandonedJournals(it) => {
                it.reply(journals::local_abandoned(node).await.map_err(Refusal::invalid))
            }
            AdminRequest::AbandonedDeclarations(it) => it.reply(
                journals::abandoned_declarations(node, it.uid.clone())
                    .await
                    .map_err(Refusal::invalid),
            ),
            AdminRequest::VerifyJournal(it) => {
                it.reply(journals::verify(node, &it.uid).await.map_err(Refusal::unavailable))
            }
            AdminRequest::AmendCopy(it) => it.reply(
                journals::amend(node, &it.uid, it.amendment.clone())
                    .await
                    .map_err(Refusal::invalid),
            ),
            AdminRequest::CloseConnection(it) => {
                let records = node.gateway.connections.named(&it.name);
                for record in &records {
                    record.close(&it.reason);
                }
                it.reply(Ok(!records.is_empty()))
            }
        }
    })
}

/// Snapshots the local members of `queues` sequentially and returns the failures.
async fn take_local_snapshots(node: &Node, queues: &[QueueId]) -> Vec<(QueueId, String)> {
    let mut failed = Vec::new();
    for &queue in queues {
        if let Err(error) = node.cluster.host.compact_log(GroupId::from(queue)).await {
            failed.push((queue, error.to_string()));
        }
    }
    failed
}

/// Transfers leadership of a queue that this node leads to `to`.
async fn transfer_local_leadership(node: &Node, queue: QueueId, to: NodeId) -> Result<(), String> {
    if to == node.cluster.local.node {
        return Ok(());
    }
    // A transfer makes the leader step down, so do not start one to a node that is down.
    if !node.members.is_up(to) {
        return Err("the node is not running".to_owned());
    }
    if node.members.is_known_damaged(queue, to).await {
        return Err(
            "the member is damaged or its disk is full; choose another or wait for its repair"
                .to_owned(),
        );
    }
    let transferred = node.cluster.host.transfer_leadership(GroupId::from(queue), to).await;
    // Raft errors refer to nodes by ID.
    let with_node_name =
        |text: String| text.replace(&to.to_string(), report::node_names(node).name_of(to));
    transferred.map_err(|error| with_node_name(error.to_string()))?;
    match node.cluster.host.status(GroupId::from(queue)).and_then(|status| status.leader) {
        Some(leader) if leader != to => {
            Err(format!("{} was elected instead", report::node_names(node).name_of(leader)))
        }
        _ => Ok(()),
    }
}
