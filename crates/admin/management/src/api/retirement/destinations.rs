//! Chooses where the queues and journals of a retiring node go, so that no disk raises an alarm.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use admin_api::stats_query::StatsQuery;
use metadata::objects::Name;
use metadata::objects::node::Node;
use metadata::objects::queue::Queue;
use model::id::{NodeId, QueueId};
use model::version::V2;

use super::must_convert;
use crate::api::context::RequestContext;
use crate::api::replicas;
use crate::http::error::{ApiError, ApiResult};

/// An estimate of the properties of a message, and the journal's overhead for it.
const MESSAGE_OVERHEAD_BYTES: u64 = 256;
/// The disk space of an empty journal with the default segment size.
const JOURNAL_BYTES: u64 = 160 << 20;

/// The next new copy of each queue and journal that needs one.
#[derive(Debug, Default)]
pub(super) struct Destinations {
    pub(super) members: BTreeMap<QueueId, NodeId>,
    pub(super) journals: BTreeMap<Name, NodeId>,
}

/// The bytes that each node can still store before it raises a disk alarm.
struct Rooms(BTreeMap<NodeId, u64>);

impl Rooms {
    /// Charges the first of `candidates` that has room, and removes it from them.
    fn take(&mut self, candidates: &mut Vec<NodeId>, bytes: u64) -> Option<NodeId> {
        let index =
            candidates.iter().position(|id| self.0.get(id).is_some_and(|it| *it >= bytes))?;
        self.0.entry(candidates[index]).and_modify(|room| *room -= bytes);
        Some(candidates.remove(index))
    }
}

impl Destinations {
    /// Counts every copy that has yet to be made.
    ///
    /// # Errors
    /// 412 if one does not fit, no other node runs, or a conversion is not possible yet.
    pub(super) async fn choose(cx: &RequestContext, node: &Node) -> ApiResult<Self> {
        let (names, usage) = (cx.node.node_names(), cx.cluster_stats(StatsQuery::NODES).await);
        let room = |id: NodeId| {
            let stats = usage.nodes.get(names.name_of(id)).and_then(|info| info.stats.as_ref());
            (id, stats.map_or(0, |stats| stats.disk_free.saturating_sub(stats.disk_free_limit)))
        };
        let mut targets = cx.node.running_nodes();
        targets.retain(|id| *id != node.id);
        targets.sort_by_key(|id| Reverse(room(*id).1));
        if targets.is_empty() {
            let reason = "no other node can take queues; add or revive one";
            return Err(ApiError::precondition_failed(reason));
        }
        if cx.state.version() < V2 && cx.state.all_queues().any(|it| must_convert(it, node.id)) {
            return Err(ApiError::precondition_failed(
                "classic queues cannot move until the upgrade is finalised; upgrade all nodes, and \
                 run `leveretctl enable_feature_flag all`",
            ));
        }
        let mut rooms = Rooms(targets.iter().chain([&node.id]).map(|id| room(*id)).collect());
        let queues = cx.cluster_stats(StatsQuery::QUEUES).await.queues;
        let size = |queue: &Queue| {
            let stats = queues.get(&queue.id).map(|info| &info.stats);
            stats.map_or(0, |it| it.message_bytes() + it.messages() * MESSAGE_OVERHEAD_BYTES)
        };
        let lacks_room = |what: String, bytes: u64, place: &str| {
            ApiError::precondition_failed(format!(
                "{what} needs {} MiB above disk.free_limit on {place}; free disk space or add a node",
                bytes.div_ceil(1 << 20)
            ))
        };
        let mut chosen = Self::default();
        for journal in cx.state.journals().filter(|it| it.is_on(node.id)) {
            let mut spares =
                targets.iter().copied().filter(|id| !journal.is_on(*id)).collect::<Vec<_>>();
            if spares.is_empty() || (journal.is_moving && journal.peer_of(node.id).is_some()) {
                continue;
            }
            let queues = cx.state.queues_in_journal(&journal.name);
            let bytes = JOURNAL_BYTES + queues.map(|queue| size(queue)).sum::<u64>();
            let refusal =
                || lacks_room(format!("journal '{}'", journal.name), bytes, "another node");
            let to = rooms.take(&mut spares, bytes).ok_or_else(refusal)?;
            chosen.journals.insert(Name::clone(&journal.name), to);
        }
        for queue in cx.state.all_queues() {
            let (bytes, is_converted) = (size(queue), must_convert(queue, node.id));
            let refusal = |place| {
                lacks_room(
                    format!("queue '{}' in vhost '{}'", queue.name, queue.vhost),
                    bytes,
                    place,
                )
            };
            if is_converted {
                let place = names.name_of(node.id);
                rooms.take(&mut vec![node.id], bytes).ok_or_else(|| refusal(place))?;
            } else if queue.member(node.id).is_none() {
                continue;
            }
            let (mut spares, needed) = replicas::spares(cx, queue, node, targets.iter().copied());
            for _ in 0..needed {
                let to = rooms.take(&mut spares, bytes).ok_or_else(|| refusal("another node"))?;
                chosen.members.entry(queue.id).or_insert(to);
            }
        }
        Ok(chosen)
    }
}
