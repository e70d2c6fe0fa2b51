//! Admin requests between nodes: the client and the server side.
//!
//! A listing sends one request per node, regardless of the number of queues. Nodes that do not
//! respond in time are omitted; the first of consecutive failures is logged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use admin_api::admin_request::{AdminRequest, AdminResult, StatsQuery, decode, encode};
use admin_api::view::raft::{MemberReport, RaftMember, RaftRole};
use admin_api::view::report::NodeReport;
use bytes::Bytes;
use cluster::channel::{self, ChannelHandler};
use metadata::refusal::Refusal;
use model::id::{ConnectionId, NodeId, QueueId};
use parking_lot::Mutex;
use peer::frame::MAX_PAYLOAD_BYTES;
use peer::responder::Responder;
use raft::group::GroupId;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;

use crate::admin::{browse, journals, member_health, reconciliation, report};
use crate::node::Node;
use crate::{maintenance, reload};

/// Timeout for statistics and status requests.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for operations that can involve all queues of a node, such as a drain.
const OPERATION_TIMEOUT: Duration = Duration::from_mins(5);

/// Fetches the statistics of other nodes.
#[derive(Debug, Default)]
pub(crate) struct ReportFetcher {
    /// Connected nodes whose last statistics request failed. Used to log each outage once.
    unresponsive: Mutex<BTreeSet<NodeId>>,
}

impl ReportFetcher {
    /// Fetches the statistics of all connected nodes.
    pub(super) async fn fetch_reports(&self, node: &Node, query: StatsQuery) -> Vec<NodeReport> {
        let responses = broadcast(node, &AdminRequest::Report(query)).await;
        let mut reports = Vec::new();
        for (from, response) in responses {
            let report = response.ok_or_else(|| "no response".to_owned()).and_then(|bytes| {
                let report = NodeReport::decode(&bytes).map_err(|error| error.to_string())?;
                (report.id == from).then_some(report).ok_or("node ID mismatch in response".into())
            });
            match report {
                Ok(report) => {
                    self.unresponsive.lock().remove(&from);
                    reports.push(report);
                }
                Err(reason) => {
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
    let local_id = node.cluster.local.node;
    let mut statuses = vec![(local_id, Ok(report::member_status(node, queue).await))];
    for (from, response) in broadcast(node, &AdminRequest::MemberStatus(queue)).await {
        let member = response.and_then(|bytes| decode(&bytes).ok());
        statuses.push((from, member.ok_or("nodedown")));
    }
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
                None => Err("nodedown"),
                Some((_, Err(reason))) => Err(*reason),
                Some((_, Ok(None))) => Err("noproc"),
                Some((_, Ok(Some(member)))) => Ok(*member),
            },
        }
    };
    let mut reports: Vec<MemberReport> = members.into_iter().map(report).collect();
    reports.sort_by(|a, b| a.node.cmp(&b.node));
    reports
}

/// Finds the leader of `queue` and asks it to transfer leadership to `to`.
pub(super) async fn transfer_leadership(node: &Node, queue: QueueId, to: NodeId) -> AdminResult {
    let local_id = node.cluster.local.node;
    let local_member = report::local_raft_member(node, queue);
    if local_member.is_some_and(|member| member.role == RaftRole::Leader) {
        return transfer_local_leadership(node, queue, to).await;
    }
    let status = node.cluster.host.status(GroupId::from(queue));
    let mut leader = status.and_then(|status| status.leader).filter(|leader| *leader != local_id);
    if leader.is_none() {
        let decode_leader = |bytes: &Bytes| {
            let member: Option<RaftMember> = decode(bytes).ok()?;
            member.filter(|member| member.role == RaftRole::Leader)
        };
        let responses = broadcast(node, &AdminRequest::MemberStatus(queue)).await.into_iter();
        let leaders =
            responses.filter_map(|(from, response)| Some((decode_leader(&response?)?.term, from)));
        leader = leaders.max().map(|(_, from)| from);
    }
    let leader = leader.ok_or("the queue has no leader")?;
    let request = AdminRequest::TransferLeadership { queue, to };
    let response = send(node, leader, request, TRANSFER_TIMEOUT).await;
    let response = response.ok_or("the leader's node did not respond")?;
    decode::<AdminResult>(&response).map_err(|error| error.to_string())?
}

/// Takes a snapshot on every member of `queues`. Returns the first error for each queue on
/// which a member failed.
pub(super) async fn take_snapshots(node: &Node, queues: Vec<QueueId>) -> BTreeMap<QueueId, String> {
    let (names, state) = (report::node_names(node), node.router.state());
    let local_id = node.cluster.local.node;
    let mut local = Vec::new();
    let mut remote: BTreeMap<NodeId, Vec<u64>> = BTreeMap::new();
    for queue in queues.iter().filter_map(|id| state.queue_by_id(*id)) {
        for member in queue.nodes() {
            if member == local_id {
                local.push(queue.id);
            } else {
                remote.entry(member).or_default().push(queue.id.0);
            }
        }
    }
    let mut requests = JoinSet::new();
    for (member, queues) in remote {
        let transport = node.cluster.transport.clone();
        requests.spawn(async move {
            let request = Bytes::from(AdminRequest::Snapshot(queues.clone()).encode());
            let response = transport
                .request(member, channel::ADMIN_REQUESTS, request, OPERATION_TIMEOUT)
                .await;
            let failed: Option<Vec<(u64, String)>> = response.and_then(|bytes| decode(&bytes).ok());
            let all_failed = || {
                let reason = || "the node did not respond".to_owned();
                queues.into_iter().map(|queue| (queue, reason())).collect()
            };
            (member, failed.unwrap_or_else(all_failed))
        });
    }
    let mut failed = vec![(local_id, take_local_snapshots(node, local).await)];
    failed.extend(requests.join_all().await);
    let mut errors = BTreeMap::new();
    for (member, queues) in failed {
        for (queue, reason) in queues {
            let reason = format!("on {}: {reason}", names.name_of(member));
            errors.entry(QueueId(queue)).or_insert(reason);
        }
    }
    errors
}

/// Sends `request` to node `to`. Returns the encoded response, or `None` on failure or timeout.
pub(super) async fn send(
    node: &Node,
    to: NodeId,
    request: AdminRequest,
    timeout: Duration,
) -> Option<Bytes> {
    let request = Bytes::from(request.encode());
    node.cluster.transport.request(to, channel::ADMIN_REQUESTS, request, timeout).await
}

/// Runs a long operation on node `to`. The inner result is that of the operation.
pub(super) async fn call<T: DeserializeOwned>(
    node: &Node,
    to: NodeId,
    request: AdminRequest,
) -> Result<Result<T, String>, Refusal> {
    let response = send(node, to, request, OPERATION_TIMEOUT).await;
    let response = response.ok_or_else(|| {
        let name = node.router.state().node_name(to);
        Refusal::unavailable(format!("node {name} did not respond"))
    })?;
    decode(&response).map_err(|error| Refusal::unavailable(error.to_string()))
}

/// Like [`broadcast`], but decodes the responses and omits nodes without a valid response.
pub(super) async fn broadcast_and_decode<T: DeserializeOwned>(
    node: &Node,
    request: &AdminRequest,
) -> Vec<T> {
    let responses = broadcast(node, request).await;
    responses.into_iter().filter_map(|(_, response)| decode(&response?).ok()).collect()
}

/// Asks all peers to close the named connection. Returns whether any peer had it.
pub(super) async fn close_connection(node: &Node, name: &str, reason: &str) -> bool {
    let request =
        AdminRequest::CloseConnection { name: name.to_owned(), reason: reason.to_owned() };
    broadcast_and_decode::<AdminResult>(node, &request).await.iter().any(Result::is_ok)
}

/// Returns a queue's members according to the local replica or, without one, the metadata.
fn member_nodes(node: &Node, queue: QueueId, leader: Option<NodeId>) -> Vec<NodeId> {
    let status = node.cluster.host.status(GroupId::from(queue));
    let raft_members: Vec<NodeId> = status
        .map(|status| status.members.iter().map(|member| member.node).collect())
        .unwrap_or_default();
    if !raft_members.is_empty() {
        return raft_members;
    }
    let state = node.router.state();
    let declared = state.queue_by_id(queue).map(|queue| queue.nodes().collect());
    let mut members: Vec<NodeId> = declared.unwrap_or_default();
    members.extend(leader.filter(|leader| !members.contains(leader)));
    members
}

/// Sends `request` to all connected nodes concurrently. Returns the responses ordered by node ID,
/// with `None` for nodes that did not respond.
pub(super) async fn broadcast(node: &Node, request: &AdminRequest) -> Vec<(NodeId, Option<Bytes>)> {
    let connected = node.cluster.connected_peers();
    if connected.is_empty() {
        return Vec::new();
    }
    let request = Bytes::from(request.encode());
    let mut requests = JoinSet::new();
    for peer in connected {
        let (transport, request) = (node.cluster.transport.clone(), request.clone());
        requests.spawn(async move {
            let response =
                transport.request(peer.id, channel::ADMIN_REQUESTS, request, QUERY_TIMEOUT).await;
            (peer.id, response)
        });
    }
    let mut responses = requests.join_all().await;
    responses.sort_by_key(|(from, _)| *from);
    responses
}

/// Returns the queues whose member on this node or a connected node is lost.
pub(super) async fn lost_members(node: &Node) -> BTreeSet<QueueId> {
    let local = node.subsystems.queues.replicas.lost_queues();
    let remote: Vec<Vec<u64>> = broadcast_and_decode(node, &AdminRequest::LostMembers).await;
    remote.into_iter().flatten().map(QueueId).chain(local).collect()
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
                responder.send(bytes.into());
            }
        });
    }
}

/// Executes a request on this node and returns the encoded response.
pub(super) async fn handle_request(node: &Arc<Node>, request: AdminRequest) -> Vec<u8> {
    let to_text = |refusal: Refusal| refusal.text;
    match request {
        AdminRequest::Report(query) => {
            let report = report::node_report(node, &query).await;
            // Encoding thousands of queues would block the runtime.
            runtime::task::spawn_blocking(move || report.encode()).await.unwrap_or_default()
        }
        AdminRequest::MemberStatus(queue) => encode(&report::member_status(node, queue).await),
        AdminRequest::Progress { queue } => {
            encode(&member_health::local_progress(node, queue.map(QueueId)))
        }
        AdminRequest::TransferLeadership { queue, to } => {
            encode(&transfer_local_leadership(node, queue, to).await)
        }
        AdminRequest::AddMember { queue, node: member } => {
            encode(&node.members.add_as_leader(queue, member).await)
        }
        AdminRequest::DeleteMember { queue, node: member, force } => {
            encode(&node.members.delete_as_leader(queue, member, force).await)
        }
        AdminRequest::ForceShrink(queue) => encode(&node.members.force_shrink_local(queue).await),
        AdminRequest::Snapshot(queues) => {
            let queues = queues.into_iter().map(QueueId).collect();
            encode(&take_local_snapshots(node, queues).await)
        }
        AdminRequest::Browse(query) => match browse::browse_local(node, query).await {
            Ok(page) => page.encode(),
            Err(error) => encode(&error),
        },
        AdminRequest::Unacknowledged(query) => {
            encode(&browse::unacknowledged_local(node, query).await)
        }
        AdminRequest::Delayed(query) => encode(&super::delayed::list_local(node, query).await),
        AdminRequest::Moves => encode(&node.mover.list()),
        AdminRequest::Move { id, cancel } => encode(&node.mover.status(ConnectionId(id), cancel)),
        AdminRequest::Shovels => encode(&node.shovels.list()),
        AdminRequest::RestartShovel { vhost, name } => encode(&node.shovels.restart(&vhost, &name)),
        AdminRequest::SyncMetadata => encode(&super::sync_metadata(node).await.map_err(to_text)),
        AdminRequest::Drain => encode(&maintenance::drain(node).await.map_err(to_text)),
        AdminRequest::Revive => encode(&maintenance::revive(node).await.map_err(to_text)),
        AdminRequest::Config => encode(&Ok::<_, String>(node.reloader.settings())),
        AdminRequest::ReloadConfig => encode(&reload::reload(node).await),
        AdminRequest::SetConfig { key, value } => encode(&reload::set(node, &key, &value)),
        AdminRequest::Shutdown => {
            node.shutdown_requested.notify_one();
            encode(&Ok::<(), String>(()))
        }
        AdminRequest::CheckForget(target) => {
            encode(&node.members.check_forget(target).await.map_err(to_text))
        }
        AdminRequest::Forget(target) => {
            encode(&node.members.forget_node(target).await.map_err(to_text))
        }
        AdminRequest::VerifyMember(queue) => encode(&node.members.verify_local(queue).await),
        AdminRequest::LostMembers => {
            let lost: Vec<u64> =
                node.subsystems.queues.replicas.lost_queues().iter().map(|queue| queue.0).collect();
            encode(&lost)
        }
        AdminRequest::Reconciliation => encode(&node.reconciler.report()),
        AdminRequest::ReconcileNow => encode(&reconciliation::trigger_local(node)),
        AdminRequest::ReconciliationPlan(queue) => {
            encode(&node.reconciler.plan_report(queue).await)
        }
        AdminRequest::JournalCopies => encode(&journals::local_copies(node)),
        AdminRequest::AbandonedJournals => encode(&journals::local_abandoned(node).await),
        AdminRequest::AbandonedDeclarations { uid } => {
            encode(&journals::abandoned_declarations(node, uid).await)
        }
        AdminRequest::AmendCopy { uid, amendment } => {
            encode(&journals::amend(node, &uid, amendment).await)
        }
        AdminRequest::CloseConnection { name, reason } => {
            let closed = node.gateway.connections.close(&reason, |record| record.name == name);
            let result: AdminResult =
                if closed > 0 { Ok(()) } else { Err("no such connection".into()) };
            encode(&result)
        }
    }
}

/// Snapshots the local members of `queues` sequentially and returns the failures.
async fn take_local_snapshots(node: &Node, queues: Vec<QueueId>) -> Vec<(u64, String)> {
    let mut failed = Vec::new();
    for queue in queues {
        if let Err(error) = node.cluster.host.compact_log(GroupId::from(queue)).await {
            failed.push((queue.0, error.to_string()));
        }
    }
    failed
}

/// Transfers leadership of a queue that this node leads to `to`.
async fn transfer_local_leadership(node: &Node, queue: QueueId, to: NodeId) -> AdminResult {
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
