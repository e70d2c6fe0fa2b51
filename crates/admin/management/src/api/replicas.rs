//! `/queues/quorum/.../replicas/...`: adds and removes members of quorum queues.

use std::collections::BTreeMap;
use std::pin::Pin;

use admin_api::body::NumberOrText;
use admin_api::body::members::{
    AddMemberRequest, ForceShrinkRequest, GrowRequest, MemberRequest, QueueResult, QueueSelection,
    ShrinkRequest,
};
use admin_api::members::{MemberChangeResult, MemberError};
use admin_api::view::raft::RaftRole;
use axum::http::StatusCode;
use futures_util::{StreamExt as _, stream};
use metadata::objects::member::MemberStage;
use metadata::objects::node::Node;
use metadata::objects::queue::Queue;
use metadata::pattern::Matcher;
use model::id::{NodeId, QueueId};
use serde_json::json;

use super::access::Access;
use super::context::RequestContext;
use super::quorum;
use super::router::{Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;

pub(super) const MAX_CONCURRENT_CHANGES: usize = 16;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::ReplicaOperator, handler!(add)),
        Route::new(Access::ReplicaOperator, handler!(delete)),
        Route::new(Access::ReplicaOperator, handler!(grow)),
        Route::new(Access::ReplicaOperator, handler!(grow_to_count)),
        Route::new(Access::ReplicaOperator, handler!(shrink)),
        Route::new(Access::ReplicaOperator, handler!(force_shrink)),
        Route::new(Access::ReplicaOperator, handler!(force_shrink_all)),
    ]
}

/// Adds a member on `node` to a quorum queue.
#[utoipa::path(post, path = "/queues/quorum/{vhost}/{name}/replicas/add",
    request_body = AddMemberRequest, responses((status = 204), (status = 405)))]
async fn add(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = quorum::find(&cx, vhost, name)?;
    let AddMemberRequest { node, membership } = cx.decode()?;
    validate_membership(membership.as_deref())?;
    let node = resolve_node(&cx, &node)?;
    cx.node.add_member(queue.id, node).await.map_err(to_api_error)?;
    Ok(ApiResponse::NoContent)
}

/// Removes the member on `node` from a quorum queue, optionally with `force`.
#[utoipa::path(delete, path = "/queues/quorum/{vhost}/{name}/replicas/delete",
    request_body = MemberRequest, responses((status = 202), (status = 405)))]
async fn delete(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = quorum::find(&cx, vhost, name)?;
    let MemberRequest { node, force } = cx.decode()?;
    let nodes = resolve_incarnations(&cx, &node)?;
    let node = find_member_node(queue, &nodes).unwrap_or(nodes[0]);
    cx.node.delete_member(queue.id, node, force).await.map_err(to_api_error)?;
    Ok(ApiResponse::Accepted)
}

/// Adds a member on a node to the queues that match `vhost_pattern` and `queue_pattern`.
///
/// The `strategy` `even` selects only queues with an even member count.
#[utoipa::path(post, path = "/queues/quorum/replicas/on/{node}/grow", request_body = GrowRequest,
    responses((status = 200, body = Vec<QueueResult>), (status = 405)))]
async fn grow(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let request: GrowRequest = cx.decode()?;
    validate_membership(request.membership.as_deref())?;
    let node = resolve_node(&cx, name)?;
    let even_only = is_even_strategy(&request)?;
    let queues = matching_queues(&cx, &request.queues)?;
    let mut tasks: Vec<QueueTask<'_>> = Vec::new();
    for queue in queues {
        let size = queue.members.len();
        if queue.member(node).is_none() && (!even_only || size.is_multiple_of(2)) {
            tasks.push(Box::pin(add_members(&cx, queue, vec![node], 1)));
        }
    }
    Ok(ApiResponse::json(&run_tasks(tasks).await))
}

/// Adds members one at a time. Fails at the first error, or if `nodes` has fewer than `needed`.
async fn add_members(
    cx: &RequestContext,
    queue: &Queue,
    nodes: Vec<NodeId>,
    needed: usize,
) -> QueueResult {
    let missing = needed - nodes.len();
    let mut result: MemberChangeResult = Err(MemberError::NodeNotRunning);
    for node in nodes {
        // A queue with a lost member never becomes stable by itself.
        let is_repair = !queue.nodes().all(|node| has_copy(cx, queue, node));
        result = if is_repair || is_stable(cx, queue).await {
            cx.node.add_member(queue.id, node).await
        } else {
            Err(MemberError::NotStable)
        };
        if result.is_err() {
            return result_row(queue, &result);
        }
    }
    let row = result_row(queue, &result);
    if missing == 0 {
        return row;
    }
    let error = format!("too few nodes are available; start, revive or add {missing} more");
    QueueResult { size: row.size, ..QueueResult::new(queue, Some(&error)) }
}

/// Whether `node` has a member that is not known to have lost its data.
fn has_copy(cx: &RequestContext, queue: &Queue, node: NodeId) -> bool {
    queue.member(node).is_some_and(|member| member.stage != MemberStage::Lost)
        && cx.state.node(node).is_some_and(|node| !node.lost)
}

/// Removes members one at a time, stopping at the first error.
async fn remove_members(
    cx: &RequestContext,
    queue: &Queue,
    nodes: Vec<NodeId>,
    force: bool,
) -> QueueResult {
    let mut result: MemberChangeResult = Err(MemberError::NotFound);
    for node in nodes {
        result = cx.node.delete_member(queue.id, node, force).await;
        if result.is_err() {
            break;
        }
    }
    result_row(queue, &result)
}

/// Grows queues to `count` members, preferring the nodes with the fewest members.
///
/// `vhost_pattern`, `queue_pattern` and `strategy` select the queues. If too few nodes are
/// available, a queue grows as far as it can and its result is an error.
#[utoipa::path(post, path = "/queues/quorum/replicas/grow", request_body = GrowRequest,
    responses((status = 200, body = Vec<QueueResult>), (status = 405)))]
async fn grow_to_count(cx: RequestContext) -> ApiResult {
    let request: GrowRequest = cx.decode()?;
    validate_membership(request.membership.as_deref())?;
    let count = request.count.filter(|count| *count > 0).map(|count| count as usize);
    let count = count.ok_or_else(|| ApiError::bad_request("count must be a positive number"))?;
    let even_only = is_even_strategy(&request)?;
    let running = cx.node.running_nodes();
    let state = cx.node.state();
    let mut load: Vec<(usize, NodeId)> = running
        .iter()
        .map(|node| {
            (state.all_queues().filter(|queue| queue.member(*node).is_some()).count(), *node)
        })
        .collect();
    let mut tasks: Vec<QueueTask<'_>> = Vec::new();
    for queue in matching_queues(&cx, &request.queues)? {
        let size = queue.nodes().filter(|node| has_copy(&cx, queue, *node)).count();
        if size >= count || (even_only && !size.is_multiple_of(2)) {
            continue;
        }
        // Choose the nodes up front, so that placement does not depend on which changes finish
        // first.
        let name = |node: NodeId| state.node(node).map(|node| &node.name);
        // A new member replaces a lost one only on the node of that name.
        let is_new = |node: NodeId| queue.nodes().all(|member| name(member) != name(node));
        load.sort_unstable_by_key(|&(load, node)| (is_new(node), load, node));
        let candidates = load.iter_mut().filter(|(_, node)| !has_copy(&cx, queue, *node));
        let chosen: Vec<NodeId> = candidates
            .take(count - size)
            .map(|(load, node)| {
                *load += 1;
                *node
            })
            .collect();
        tasks.push(Box::pin(add_members(&cx, queue, chosen, count - size)));
    }
    Ok(ApiResponse::json(&run_tasks(tasks).await))
}

/// Removes a node's member from every queue. The node may be down.
#[utoipa::path(delete, path = "/queues/quorum/replicas/on/{node}/shrink",
    request_body = ShrinkRequest,
    responses((status = 202, body = Vec<QueueResult>), (status = 405)))]
async fn shrink(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let nodes = resolve_incarnations(&cx, name)?;
    let ShrinkRequest { force } = cx.decode()?;
    let rows = shrink_all(&cx, &nodes, force, |_| true).await;
    Ok(ApiResponse::Status(StatusCode::ACCEPTED, json!(rows)))
}

/// Removes the members on `nodes` from the selected queues. Returns one row per affected queue.
pub(super) async fn shrink_all(
    cx: &RequestContext,
    nodes: &[NodeId],
    force: bool,
    is_selected: impl Fn(&Queue) -> bool,
) -> Vec<QueueResult> {
    let mut tasks: Vec<QueueTask<'_>> = Vec::new();
    for queue in quorum_queues(cx).filter(|queue| is_selected(queue)) {
        let members: Vec<NodeId> = queue.nodes().filter(|node| nodes.contains(node)).collect();
        if !members.is_empty() {
            tasks.push(Box::pin(remove_members(cx, queue, members, force)));
        }
    }
    run_tasks(tasks).await
}

/// The nodes among `targets` that could take the place of `node` in `queue`, best first, and how many
/// of them it needs so that the other members are enough and an odd number.
pub(super) fn spares(
    cx: &RequestContext,
    queue: &Queue,
    node: &Node,
    targets: impl Iterator<Item = NodeId>,
) -> (Vec<NodeId>, u64) {
    let others =
        queue.nodes().filter(|id| *id != node.id && has_copy(cx, queue, *id)).count() as u64;
    let missing = cx.node.target_size(&cx.state, queue).saturating_sub(others);
    let spares = targets.filter(|id| !has_copy(cx, queue, *id));
    let mut spares: Vec<_> = spares.filter_map(|id| cx.state.node(id)).collect();
    // Node IDs are random, so the product spreads the queues.
    spares.sort_by_key(|spare| (spare.zone != node.zone, spare.id.0.wrapping_mul(queue.id.0)));
    let needed = missing.max(others.is_multiple_of(2).into()).min(spares.len() as u64);
    (spares.iter().map(|spare| spare.id).collect(), needed)
}

/// Makes one change to each queue with a member on `node`: adds the member that `successors` names, or
/// else removes that on `node`.
pub(super) async fn move_members(
    cx: &RequestContext,
    node: &Node,
    successors: &BTreeMap<QueueId, NodeId>,
) -> Vec<QueueResult> {
    let mut tasks: Vec<QueueTask<'_>> = Vec::new();
    for queue in quorum_queues(cx).filter(|queue| queue.member(node.id).is_some()) {
        let spare = successors.get(&queue.id).copied();
        tasks.push(Box::pin(async move {
            match spare {
                Some(spare) => add_members(cx, queue, vec![spare], 1).await,
                // The new member may still be catching up.
                None if has_copy(cx, queue, node.id) && !is_stable(cx, queue).await => {
                    result_row(queue, &Err(MemberError::NotStable))
                }
                None => remove_members(cx, queue, vec![node.id], false).await,
            }
        }));
    }
    run_tasks(tasks).await
}

/// Reduces a queue that has permanently lost its majority to the member on `node`. Needs `force`.
#[utoipa::path(post, path = "/queues/quorum/{vhost}/{name}/replicas/force-shrink",
    request_body = MemberRequest, responses((status = 204), (status = 405)))]
async fn force_shrink(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let queue = quorum::find(&cx, vhost, name)?;
    let MemberRequest { node, force } = cx.decode()?;
    let node = resolve_node(&cx, &node)?;
    require_force(force)?;
    cx.node.force_shrink(queue.id, node).await.map_err(to_api_error)?;
    Ok(ApiResponse::NoContent)
}

/// Force-shrinks the queues that have a member on a node. Needs `force`.
///
/// `vhost_pattern` and `queue_pattern` select the queues. Returns one row per queue.
#[utoipa::path(post, path = "/queues/quorum/replicas/on/{node}/force-shrink",
    request_body = ForceShrinkRequest,
    responses((status = 200, body = Vec<QueueResult>), (status = 405)))]
async fn force_shrink_all(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let node = resolve_node(&cx, name)?;
    let request: ForceShrinkRequest = cx.decode()?;
    let queues = matching_queues(&cx, &request.queues)?;
    require_force(request.force)?;
    let local = &cx.node;
    let mut tasks: Vec<QueueTask<'_>> = Vec::new();
    for queue in queues.into_iter().filter(|queue| queue.member(node).is_some()) {
        tasks.push(Box::pin(async move {
            result_row(queue, &local.force_shrink(queue.id, node).await)
        }));
    }
    Ok(ApiResponse::json(&run_tasks(tasks).await))
}

/// Force-shrinking can lose messages, so it needs explicit confirmation.
fn require_force(force: bool) -> ApiResult<()> {
    if force {
        return Ok(());
    }
    Err(ApiError::bad_request(
        "messages stored only on the other members will be lost: force must be true",
    ))
}

/// A membership change of one queue. Resolves to its result row.
type QueueTask<'a> = Pin<Box<dyn Future<Output = QueueResult> + Send + 'a>>;

async fn run_tasks(tasks: Vec<QueueTask<'_>>) -> Vec<QueueResult> {
    stream::iter(tasks).buffered(MAX_CONCURRENT_CHANGES).collect().await
}

fn result_row(queue: &Queue, outcome: &MemberChangeResult) -> QueueResult {
    let size = match outcome {
        Ok(outcome) => Some(outcome.size),
        // The change may still take effect.
        Err(MemberError::TimedOut) => None,
        Err(_) => Some(queue.members.len()),
    };
    let size = Some(NumberOrText::new(size.map(|size| size as u64), "?"));
    // RabbitMQ has sentences for these two, and codes for the others.
    let error = outcome.as_ref().err().map(|error| match error {
        MemberError::LastMember | MemberError::TimedOut => error.explanation(),
        _ => error.to_string(),
    });
    QueueResult { size, ..QueueResult::new(queue, error.as_deref()) }
}

fn to_api_error(error: MemberError) -> ApiError {
    match error {
        MemberError::NotFound | MemberError::UnknownNode => ApiError::not_found(),
        MemberError::NotQuorumQueue => ApiError::bad_request("not a quorum queue"),
        error if error.to_string() == error.explanation() => {
            ApiError::unavailable(error.to_string())
        }
        error => ApiError::unavailable(error.to_string()).with_detail(error.explanation()),
    }
}

/// Whether every member is a running voter.
async fn is_stable(cx: &RequestContext, queue: &Queue) -> bool {
    let reports = cx.node.quorum_status(queue.id).await;
    let is_stable = |role| matches!(role, RaftRole::Leader | RaftRole::Follower);
    reports.iter().all(|report| report.member.as_ref().is_ok_and(|member| is_stable(member.role)))
}

fn quorum_queues(cx: &RequestContext) -> impl Iterator<Item = &Queue> {
    let queues = cx.state.vhosts().flat_map(|vhost| cx.state.queues(&vhost.name));
    queues.map(|queue| &**queue).filter(|queue| queue.has_raft_group())
}

pub(super) fn matching_queues<'a>(
    cx: &'a RequestContext,
    selection: &QueueSelection,
) -> ApiResult<Vec<&'a Queue>> {
    let compile = |key: &str, pattern: Option<&str>| {
        Matcher::filter(pattern.unwrap_or(".*"))
            .map_err(|error| ApiError::bad_request(format!("{key}: {error}")))
    };
    let vhosts = compile("vhost_pattern", selection.vhost_pattern.as_deref())?;
    let queues = compile("queue_pattern", selection.queue_pattern.as_deref())?;
    let is_selected = |queue: &&Queue| vhosts.matches(&queue.vhost) && queues.matches(&queue.name);
    Ok(quorum_queues(cx).filter(is_selected).collect())
}

fn is_even_strategy(request: &GrowRequest) -> ApiResult<bool> {
    match request.strategy.as_deref().unwrap_or("all") {
        "all" => Ok(false),
        "even" => Ok(true),
        other => Err(ApiError::bad_request(format!("strategy '{other}' is not recognised."))),
    }
}

fn validate_membership(membership: Option<&str>) -> ApiResult<()> {
    match membership.unwrap_or("promotable") {
        "promotable" | "voter" => Ok(()),
        "non_voter" => Err(ApiError::bad_request("permanent non-voters are not supported")),
        other => Err(ApiError::bad_request(format!("voter status '{other}' is not recognised."))),
    }
}

/// Looks up a current cluster node by name.
pub(super) fn resolve_node(cx: &RequestContext, name: &str) -> ApiResult<NodeId> {
    cx.node.node_names().find(name).ok_or_else(|| ApiError::unknown_node(name))
}

/// Resolves a name to the node's current and previous incarnations. Also accepts a node ID (16
/// hexadecimal digits), since a forgotten node has no name.
pub(super) fn resolve_incarnations(cx: &RequestContext, name: &str) -> ApiResult<Vec<NodeId>> {
    let mut nodes = cx.node.node_names().incarnations(name);
    let id = model::address::short_node_name(name);
    if let (16, Ok(number)) = (id.len(), u64::from_str_radix(id, 16)) {
        nodes.push(NodeId(number));
    }
    if nodes.is_empty() { Err(ApiError::unknown_node(name)) } else { Ok(nodes) }
}

/// Finds the incarnation in `nodes` that is a member of `queue`, preferring previous incarnations.
fn find_member_node(queue: &Queue, nodes: &[NodeId]) -> Option<NodeId> {
    nodes.iter().rev().find(|node| queue.member(**node).is_some()).copied()
}
