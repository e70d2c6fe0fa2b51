//! `/nodes/NODE/retire`. Each request derives the next steps from the metadata and keeps no state,
//! so any node can continue after an interruption.

mod destinations;

use admin_api::body::cluster::{ForgetRequest, Retirement};
use admin_api::body::journals::JournalHealth;
use admin_api::body::members::QueueResult;
use admin_api::request::{Drain, Evacuate, JournalCopies, NodesExt as _};
use metadata::command::{Command, JournalChange};
use metadata::objects::journal::Journal;
use metadata::objects::node::Node;
use metadata::objects::queue::Queue;
use model::id::NodeId;

use self::destinations::Destinations;
use super::access::Access;
use super::context::RequestContext;
use super::router::{Route, handler};
use super::{cluster, journals, replicas};
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;
use crate::journals::JournalInfo;

pub(super) fn routes() -> Vec<Route> {
    vec![Route::new(Access::Administrator, handler!(retire))]
}

/// Takes the next steps in moving a running node's queues to the other nodes and forgetting it.
///
/// Repeat the request until `is_member` is false.
#[utoipa::path(post, path = "/nodes/{node}/retire",
    responses((status = 200, body = Retirement), (status = 412)))]
async fn retire(mut cx: RequestContext) -> ApiResult {
    cx.refresh_state().await?;
    let [name] = &cx.params().map(str::to_owned);
    let names = cx.node.node_names();
    let respond = |is_member, progress| Ok(ApiResponse::json(&Retirement { is_member, progress }));
    let Some(node) = names.find(name).and_then(|id| cx.state.node(id)).cloned() else {
        let members = cx.state.nodes().map(|node| names.name_of(node.id)).collect::<Vec<_>>();
        let members = members.join(", ");
        let line = format!("{name} is not a member, so nothing was done; members: {members}");
        return respond(false, vec![line]);
    };
    // An interrupted removal leaves a node that cannot be drained again.
    let is_empty = node.maintenance
        && !cx.state.journals().any(|journal| journal.is_on(node.id))
        && !cx
            .state
            .all_queues()
            .any(|it| it.member(node.id).is_some() || must_convert(it, node.id));
    // The remaining nodes must also be a majority afterwards.
    for other in cx.node.other_nodes().iter().filter(|other| !other.running) {
        let record = names.find(&other.name).and_then(|id| cx.state.node(id));
        if record.is_some_and(|record| !(record.lost || is_empty && record.id == node.id)) {
            let advice = "start it, or remove it with forget_cluster_node";
            return Err(ApiError::unavailable(format!("{} is not running; {advice}", other.name)));
        }
    }
    let destinations = Destinations::choose(&cx, &node).await?;
    let progress = if is_empty {
        let (reports, running) = (cx.node.collect(JournalCopies).await, cx.node.running_nodes());
        let pairs = cx.state.journals().filter(|it| running.contains(&it.backup));
        let pairs = pairs.map(|journal| JournalInfo::new(&cx.state, &names, &reports, journal));
        let behind = pairs.filter(|info| info.health() != JournalHealth::Healthy);
        behind
            .map(|info| format!("journal '{}': waiting for its sync", info.journal.name))
            .collect()
    } else {
        move_queues(&cx, &node, &destinations).await?
    };
    if !is_empty || !progress.is_empty() {
        return respond(true, progress);
    }
    // The current incarnation goes last, because it may be serving this request.
    let nodes = names.incarnations(name).into_iter().rev().collect();
    match cluster::remove(cx, name, nodes, ForgetRequest::default()).await? {
        failure @ ApiResponse::Status(..) => Ok(failure),
        _ => respond(false, vec![format!("{name} has left the cluster and can be stopped")]),
    }
}

/// Whether `queue` can leave `node` only as a Raft group. Other queues in the node's journal end with
/// the node, as they do at a restart.
fn must_convert(queue: &Queue, node: NodeId) -> bool {
    queue.durable && queue.is_local_to(node)
}

/// Takes one step for everything that the node stores, and describes the steps.
async fn move_queues(
    cx: &RequestContext,
    node: &Node,
    to: &Destinations,
) -> ApiResult<Vec<String>> {
    // Also moves the leaders and journals that have got a successor since the last request.
    cx.node.call(node.id, Drain).await?;
    let mut progress = vec!["the node is in maintenance mode".to_owned()];
    let classic = cx.state.all_queues().filter(|it| must_convert(it, node.id)).count();
    if classic > 0 {
        cx.node.call(node.id, Evacuate).await?;
        progress.push(format!("converting {classic} classic queues"));
        // Everything then moves at once, while the free space that was measured is still right.
        return Ok(progress);
    }
    for journal in cx.state.journals().filter(|it| it.is_on(node.id)).collect::<Vec<_>>() {
        let to = to.journals.get(&journal.name).map_or(0, |id| id.0);
        let step = move_copy(cx, journal, node.id, to).await.unwrap_or_else(|error| error.reason);
        progress.push(format!("journal '{}': {step}", journal.name));
    }
    let (done, failed): (Vec<_>, Vec<_>) = replicas::move_members(cx, node, &to.members)
        .await
        .into_iter()
        .partition(QueueResult::is_ok);
    let count = done.len();
    progress.extend((count > 0).then(|| format!("changed the members of {count} queues")));
    let describe = |row: &QueueResult| {
        format!("queue '{}' in vhost '{}': {}; retrying", row.name, row.vhost, row.result)
    };
    progress.extend(failed.iter().take(10).map(describe));
    Ok(progress)
}

async fn move_copy(
    cx: &RequestContext,
    journal: &Journal,
    from: NodeId,
    to: u64,
) -> ApiResult<String> {
    let names = cx.node.node_names();
    let step = match journal.peer_of(from) {
        None => format!("replicating to {}", names.name_of(NodeId(to))),
        Some(peer) if journal.home() == from => {
            return Ok(format!("waiting for {} to sync and take over", names.name_of(peer)));
        }
        Some(peer) => {
            journals::verify_copy(cx, journal, peer).await?;
            let note = if to == 0 { ", without a backup" } else { "" };
            format!("continues on {}{note}", names.name_of(peer))
        }
    };
    let change = JournalChange::MoveCopy { name: journal.name.clone(), from: from.0, to };
    cx.submit(Command::ChangeJournal(change)).await?;
    Ok(step)
}
