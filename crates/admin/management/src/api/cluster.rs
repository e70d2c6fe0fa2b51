//! Node operations: `/nodes/NODE/drain`, `/nodes/NODE/revive`, `/rebalance/queues` and
//! `DELETE /nodes/NODE`. RabbitMQ exposes only rebalancing over HTTP; the others are CLI commands
//! there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin_api::body::cluster::{DrainReport, ForgetRequest, ForgetResult};
use admin_api::body::members::{LeaderCount, QueueResult, QueueSelection, RebalanceResult};
use admin_api::body::{NumberOrText, with_fields};
use admin_api::request::TransferLeadership;
use admin_api::request::{Drain, JournalCopies, NodesExt as _, Revive, VerifyMember};
use admin_api::stats_query::StatsQuery;
use axum::http::StatusCode;
use futures_util::{StreamExt as _, stream};
use metadata::command::Command;
use metadata::objects::journal::Journal;
use metadata::objects::member::{Member, MemberStage};
use metadata::objects::queue::{Location, Queue};
use metadata::state::State;
use model::id::NodeId;
use model::id::QueueId;
use model::version::V2;
use tokio::time::Instant;

use super::access::Access;
use super::context::RequestContext;
use super::journals::verify_copy;
use super::replicas;
use super::router::{Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;
use crate::journals::JournalInfo;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Administrator, handler!(drain)),
        Route::new(Access::Administrator, handler!(revive)),
        Route::new(Access::Administrator, handler!(forget)),
        Route::new(Access::Administrator, handler!(rebalance)),
    ]
}

/// Puts a node into maintenance mode.
#[utoipa::path(post, path = "/nodes/{node}/drain", responses((status = 200, body = DrainReport)))]
async fn drain(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let node = replicas::resolve_node(&cx, name)?;
    Ok(ApiResponse::json(&cx.node.call(node, Drain).await?))
}

/// Takes a node out of maintenance mode.
#[utoipa::path(post, path = "/nodes/{node}/revive", responses((status = 204)))]
async fn revive(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let node = replicas::resolve_node(&cx, name)?;
    cx.node.call(node, Revive).await?;
    Ok(ApiResponse::NoContent)
}

/// Removes a node's quorum queue members, then forgets the node.
#[utoipa::path(delete, path = "/nodes/{node}", request_body = ForgetRequest,
    responses((status = 200, body = ForgetResult), (status = 412)))]
async fn forget(mut cx: RequestContext) -> ApiResult {
    cx.refresh_state().await?;
    let [name] = &cx.params().map(str::to_owned);
    let nodes = replicas::resolve_incarnations(&cx, name)?;
    let request = cx.decode()?;
    let names = cx.node.node_names();
    let (local_name, others) = (cx.node.stats().name, cx.node.other_nodes());
    let is_running = |node: &NodeId| {
        let name = names.name_of(*node);
        let is_drained = cx.state.node(*node).is_some_and(|record| record.maintenance);
        name == local_name
            || (!is_drained && others.iter().any(|other| other.running && other.name == name))
    };
    if nodes.iter().any(is_running) {
        let reason = format!("node {name} is running; drain it, then forget it from another node");
        return Err(ApiError::bad_request(reason));
    }
    remove(cx, name, nodes, request).await
}

/// Forgets `nodes`, the incarnations of `name`. Responds with 503 if a member cannot be removed.
pub(super) async fn remove(
    mut cx: RequestContext,
    name: &str,
    nodes: Vec<NodeId>,
    ForgetRequest { force, keep_members }: ForgetRequest,
) -> ApiResult {
    // `leveretctl reset` deletes the node's data on success, so a node of another cluster must fail.
    let is_known = |node: &NodeId| {
        cx.state.node(*node).is_some()
            || cx.state.was_forgotten(*node)
            || cx.state.all_queues().any(|queue| queue.member(*node).is_some())
    };
    if !nodes.iter().any(is_known) {
        return Err(ApiError::unknown_node(name));
    }
    let mut journals = Ok(());
    if !force {
        journals = check_journals(&cx, &nodes).await;
        if journals.is_ok() {
            verify_remaining_copies(&cx, &nodes).await?;
        }
        cx.refresh_state().await?;
    }
    let is_only_on = |queue: &Queue| is_only_on(&cx.state, queue, &nodes);
    let queues = cx.state.all_queues().map(|queue| &**queue);
    let lost_queues: Vec<&Queue> = queues.filter(|queue| is_only_on(queue)).collect();
    let row = |queue: &Queue, result: &str| {
        let (result, size) = (result.to_owned(), Some(NumberOrText::Number(0)));
        QueueResult { result, size, ..QueueResult::new(queue, None) }
    };
    if !lost_queues.is_empty() && !force {
        let reason = format!(
            "{} queues are only on {name} and would be lost, such as {}; {}",
            lost_queues.len(),
            examples(&lost_queues),
            journals.err().map_or("use --force to accept the loss".to_owned(), |it| it.reason)
        );
        let queues = lost_queues.iter().map(|queue| row(queue, "would be lost")).collect();
        let error = ApiError::precondition_failed(reason);
        let body = with_fields(error.body(), ForgetResult { queues });
        return Ok(ApiResponse::Status(error.status, body));
    }
    journals?;
    let recorded: Vec<NodeId> =
        nodes.iter().copied().filter(|node| cx.state.node(*node).is_some()).collect();
    // The node may be unreachable only from here. Check with the metadata leader before removing
    // any members.
    for node in &recorded {
        cx.node.forget(*node, true).await?;
    }
    // Removing a member makes this check, but not once its node has been forgotten.
    if keep_members && !force {
        let at_risk = queues_at_risk(&cx, &nodes).await;
        if !at_risk.is_empty() {
            let reason = format!(
                "{name} may have the only intact copy of {} queues, such as {}, because fewer than \
                 half of the members run on other nodes, or the most up-to-date one is damaged; \
                 start the other nodes, or use --force to accept the loss",
                at_risk.len(),
                examples(&at_risk)
            );
            return Err(ApiError::precondition_failed(reason));
        }
    }
    let mut rows = if keep_members {
        Vec::new()
    } else {
        replicas::shrink_all(&cx, &nodes, false, |queue| !is_only_on(queue)).await
    };
    let failed = rows.iter().filter(|row| !row.is_ok()).count();
    if failed > 0 {
        let reason = format!(
            "{failed} quorum queues still have a member on {name}, so it was not forgotten; use \
             `forget_cluster_node --keep-members` to forget the node anyway, which abandons the \
             data of those members and also needs --force if they may have the only intact \
             copy"
        );
        let body = with_fields(ApiError::unavailable(reason).body(), ForgetResult { queues: rows });
        return Ok(ApiResponse::Status(StatusCode::SERVICE_UNAVAILABLE, body));
    }
    // A pair may have failed over in the meantime.
    if !force {
        check_journals(&cx, &nodes).await?;
    }
    // These quorum queues have no member left to lead them. Classic queues are deleted together
    // with the node record.
    for queue in lost_queues {
        if queue.has_raft_group() && !keep_members {
            cx.node.delete_lost_queue(queue.id).await?;
        }
        rows.push(row(queue, "lost"));
    }
    for node in recorded {
        cx.node.forget(node, false).await?;
    }
    Ok(ApiResponse::json(&ForgetResult { queues: rows }))
}

fn examples(queues: &[&Queue]) -> String {
    let label = |queue: &&Queue| format!("'{}' in vhost '{}'", queue.name, queue.vhost);
    queues.iter().take(5).map(label).collect::<Vec<_>>().join(", ")
}

/// Returns the quorum queues and streams whose only intact copy may be on `nodes`.
async fn queues_at_risk<'a>(cx: &'a RequestContext, nodes: &[NodeId]) -> Vec<&'a Queue> {
    // An unstarted member may already vote.
    let may_have_copy = |member: &Member| {
        nodes.contains(&member.node)
            && member.stage != MemberStage::Lost
            && cx.state.node(member.node).is_some_and(|record| !record.lost)
    };
    let mut checks = Vec::new();
    for queue in cx.state.all_queues().filter(|queue| queue.members.iter().any(may_have_copy)) {
        checks.push(
            async move { (!has_other_intact_copy(cx, queue, nodes).await).then_some(&**queue) },
        );
    }
    let results = stream::iter(checks).buffered(replicas::MAX_CONCURRENT_CHANGES);
    results.collect::<Vec<_>>().await.into_iter().flatten().collect()
}

/// Whether a voter that is not on `nodes` has all committed entries, and can read all its
/// records. The queue need not have a leader.
async fn has_other_intact_copy(cx: &RequestContext, queue: &Queue, nodes: &[NodeId]) -> bool {
    let (reports, names) = (cx.node.quorum_status(queue.id).await, cx.node.node_names());
    let voters: Vec<(NodeId, (u64, u64))> = reports
        .iter()
        .filter_map(|report| {
            let (node, member) = (names.find(&report.node)?, report.member.ok()?);
            let is_other = !nodes.contains(&node) && queue.member(node).is_some();
            // A longer log from an earlier term may lack committed entries.
            let last = (member.last_term, member.last_index);
            (is_other && member.role.is_voting()).then_some((node, last))
        })
        .collect();
    // Unless these voters intersect every majority, all of them may lack committed entries. Any
    // other member may be a voter, even one that has yet to learn of its promotion.
    if voters.len() * 2 < reports.len().max(queue.members.len()) {
        return false;
    }
    let newest = voters.iter().map(|(_, last)| *last).max();
    for (node, last) in voters {
        if Some(last) == newest
            && cx.node.call(node, VerifyMember { queue: queue.id }).await.is_ok()
        {
            return true;
        }
    }
    false
}

/// Fails with 412 if the newest copy of a journal may exist only on `nodes`.
async fn check_journals(cx: &RequestContext, nodes: &[NodeId]) -> ApiResult<()> {
    if !cx.state.journals().any(|journal| nodes.iter().any(|node| journal.is_on(*node))) {
        return Ok(());
    }
    let reports = cx.node.collect(JournalCopies).await;
    // A stale copy matches an outdated register.
    cx.node.sync_metadata().await?;
    let (state, names) = (cx.node.state(), cx.node.node_names());
    let is_at_risk = |journal: &&Arc<Journal>| {
        let info = JournalInfo::new(&state, &names, &reports, journal);
        let (leaving, others): (Vec<_>, Vec<_>) =
            info.members.iter().partition(|member| nodes.contains(&member.node));
        // The active node can drop its backup at any time.
        leaving.iter().any(|member| member.is_serving())
            || !(leaving.is_empty() || others.iter().any(|member| info.may_activate(member)))
    };
    let journals: Vec<String> =
        state.journals().filter(is_at_risk).map(|journal| format!("'{}'", journal.name)).collect();
    if journals.is_empty() {
        return Ok(());
    }
    Err(ApiError::precondition_failed(format!(
        "journals or their latest confirmed messages would be lost, because the node still serves \
         them or no other running node has a copy in sync: {}; stop the node while their backups \
         are in sync, or use --force to accept the loss",
        journals.join(", ")
    )))
}

/// Fails with 412 if a journal may need its copy on `nodes` to repair a message.
async fn verify_remaining_copies(cx: &RequestContext, nodes: &[NodeId]) -> ApiResult<()> {
    for journal in cx.state.journals() {
        let leaving = nodes.iter().find(|node| journal.paired && journal.is_on(**node));
        if let Some(remaining) = leaving.and_then(|node| journal.peer_of(*node)) {
            verify_copy(cx, journal, remaining).await?;
        }
    }
    Ok(())
}

fn is_only_on(state: &State, queue: &Queue, nodes: &[NodeId]) -> bool {
    match queue.location() {
        Location::Node(home) => queue.durable && nodes.contains(&home),
        Location::Pair(name) => {
            state.journal(name).is_some_and(|it| it.nodes().all(|node| nodes.contains(&node)))
        }
        Location::RaftGroup => queue.nodes().all(|node| nodes.contains(&node)),
    }
}

/// How often the rebalance lock is renewed while leaders are being transferred.
const LOCK_RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// Spreads the leaders of replicated queues evenly over the nodes, which become their homes. One
/// rebalance runs at a time.
///
/// As in RabbitMQ, the response is empty; `?report=true` returns the leader count of each node.
#[utoipa::path(post, path = "/rebalance/queues", params(("report" = Option<bool>, Query)),
    request_body = QueueSelection,
    responses((status = 200, body = RebalanceResult), (status = 204)))]
async fn rebalance(cx: RequestContext) -> ApiResult {
    let queues = replicas::matching_queues(&cx, &cx.decode()?)?;
    let token = cx.node.begin_rebalance().await?;
    let result = rebalance_leaders(&cx, queues, token).await;
    cx.node.end_rebalance(token).await;
    result
}

/// Records the node to which the leader of each queue returns. Before the upgrade is finalised,
/// leaders stay where they are.
pub(super) async fn set_homes(
    cx: &RequestContext,
    mut homes: Vec<(QueueId, NodeId)>,
) -> ApiResult<()> {
    const MAX_HOMES_PER_COMMAND: usize = 500;
    let is_new = |id, home| cx.state.queue_by_id(id).is_some_and(|queue| queue.home != home);
    homes.retain(|&(id, home)| cx.state.version() >= V2 && is_new(id, home));
    for chunk in homes.chunks(MAX_HOMES_PER_COMMAND) {
        cx.submit(Command::SetHomes(chunk.to_vec())).await?;
    }
    Ok(())
}

async fn rebalance_leaders(cx: &RequestContext, queues: Vec<&Queue>, token: u64) -> ApiResult {
    let names = cx.node.node_names();
    let running = cx.node.running_nodes();
    let cluster_stats = cx.cluster_stats(StatsQuery::QUEUES).await;
    let mut assignments = Vec::new();
    for queue in queues {
        let placement = cluster_stats.queues.get(&queue.id).map(|info| &info.placement);
        let leader = placement
            .filter(|placement| placement.has_leader)
            .and_then(|placement| placement.leader.as_deref());
        if let Some(leader) = leader.and_then(|leader| names.find(leader)) {
            let candidates: Vec<NodeId> =
                queue.nodes().filter(|node| running.contains(node)).collect();
            assignments.push(LeaderAssignment { queue, leader, candidates });
        }
    }
    let mut failed = 0;
    let mut renewed_at = Instant::now();
    let transfers = plan_transfers(&mut assignments, &running);
    set_homes(cx, assignments.iter().map(|it| (it.queue.id, it.leader)).collect()).await?;
    for (queue, to) in transfers {
        if renewed_at.elapsed() > LOCK_RENEWAL_INTERVAL {
            cx.node.renew_rebalance(token).await?;
            renewed_at = Instant::now();
        }
        let transfer = TransferLeadership { queue: queue.id, to };
        if cx.node.call_queue_server(queue.id, transfer).await.is_err() {
            failed += 1;
        }
    }
    if !cx.query.is_true("report") {
        return Ok(ApiResponse::NoContent);
    }
    let cluster_stats = cx.cluster_stats(StatsQuery::QUEUES).await;
    let mut counts: BTreeMap<&str, u64> =
        running.iter().map(|node| (names.name_of(*node), 0)).collect();
    for assignment in &assignments {
        let info = cluster_stats.queues.get(&assignment.queue.id);
        let leader = info.and_then(|info| info.placement.leader.as_deref());
        if let Some(count) = leader.and_then(|leader| counts.get_mut(leader)) {
            *count += 1;
        }
    }
    let nodes =
        counts.into_iter().map(|(node, count)| LeaderCount { node: node.to_owned(), count });
    Ok(ApiResponse::json(&RebalanceResult { nodes: nodes.collect(), failed }))
}

/// A queue, its leader, and the nodes eligible to lead it.
struct LeaderAssignment<'a> {
    queue: &'a Queue,
    leader: NodeId,
    candidates: Vec<NodeId>,
}

/// Plans leadership transfers until no queue has a candidate that leads at least two queues fewer
/// than its leader.
fn plan_transfers<'a>(
    assignments: &mut [LeaderAssignment<'a>],
    running: &[NodeId],
) -> Vec<(&'a Queue, NodeId)> {
    let mut counts: BTreeMap<NodeId, usize> = running.iter().map(|node| (*node, 0)).collect();
    for assignment in &*assignments {
        *counts.entry(assignment.leader).or_default() += 1;
    }
    let mut transfers: BTreeMap<usize, NodeId> = BTreeMap::new();
    loop {
        let mut moved = false;
        for (index, assignment) in assignments.iter_mut().enumerate() {
            let count = |node: &NodeId| counts.get(node).copied().unwrap_or_default();
            let least_loaded =
                assignment.candidates.iter().min_by_key(|node| (count(node), **node)).copied();
            let leader_load = count(&assignment.leader);
            // A leader that is drained or no longer a member is replaced regardless of load.
            let is_eligible = assignment.candidates.contains(&assignment.leader);
            let Some(to) = least_loaded.filter(|to| !is_eligible || count(to) + 1 < leader_load)
            else {
                continue;
            };
            *counts.entry(assignment.leader).or_default() -= 1;
            *counts.entry(to).or_default() += 1;
            assignment.leader = to;
            transfers.insert(index, to);
            moved = true;
        }
        if !moved {
            break;
        }
    }
    transfers.into_iter().map(|(index, to)| (assignments[index].queue, to)).collect()
}

#[cfg(test)]
mod tests {
    use amq_protocol_types::FieldTable;
    use model::id::QueueId;

    use super::*;

    fn queues(count: u64) -> Vec<Queue> {
        let queue = |id: u64| Queue {
            id: QueueId(id),
            vhost: "/".into(),
            name: format!("q{id}").into(),
            kind: metadata::objects::queue::QueueKind::Quorum,
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments: FieldTable::default(),
            user_who_performed_action: "guest".into(),
            home: NodeId(1),
            journal: None,
            delayed_exchange: None,
            is_paused: false,
            paused_groups: <_>::default(),
            overrides: <_>::default(),
            conversion: None,
            members: (1..=3).map(|node| Member::initial(QueueId(id), NodeId(node))).collect(),
        };
        (1..=count).map(queue).collect()
    }

    fn assert_balanced(
        count: u64,
        leader: impl Fn(u64) -> u64,
        running: &[u64],
        expected: &[usize],
    ) -> usize {
        let queues = queues(count);
        let running: Vec<NodeId> = running.iter().map(|node| NodeId(*node)).collect();
        let candidates =
            |queue: &Queue| queue.nodes().filter(|node| running.contains(node)).collect();
        let assignment = |queue| LeaderAssignment {
            queue,
            leader: NodeId(leader(queue.id.0)),
            candidates: candidates(queue),
        };
        let mut assignments: Vec<LeaderAssignment<'_>> = queues.iter().map(assignment).collect();
        let transfers = plan_transfers(&mut assignments, &running);
        let count = |node: &NodeId| {
            assignments.iter().filter(|assignment| assignment.leader == *node).count()
        };
        let mut counts: Vec<usize> = running.iter().map(count).collect();
        counts.sort_unstable();
        assert_eq!(counts, expected);
        transfers.len()
    }

    #[test]
    fn rebalance_uses_minimal_transfers() {
        assert_eq!(assert_balanced(9, |_| 1, &[1, 2, 3], &[3, 3, 3]), 6);
        assert_eq!(assert_balanced(10, |_| 2, &[1, 2, 3], &[3, 3, 4]), 6);
        assert_eq!(assert_balanced(9, |id| id % 3 + 1, &[1, 2, 3], &[3, 3, 3]), 0);
        assert_eq!(assert_balanced(4, |_| 1, &[1], &[4]), 0);
        assert_eq!(assert_balanced(0, |_| 1, &[1, 2], &[0, 0]), 0);
    }

    #[test]
    fn drained_node_transfers_all_leaders() {
        assert_eq!(assert_balanced(6, |_| 1, &[2, 3], &[3, 3]), 6);
    }
}
