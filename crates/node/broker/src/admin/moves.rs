//! Connects the mover to this node, finds the moves of other nodes, and deletes single messages.

use std::sync::Arc;

use admin_api::browse::{BrowseError, BrowseQuery, Page};
use admin_api::moves::{MoveRequest, MoveStatus};
use admin_api::request::{Move, NodesExt as _};
use auth::Principal;
use metadata::access::{Access, Right};
use metadata::objects::queue::Queue;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::address::qualified_node_name;
use model::flow::FlowCause;
use model::id::{ConnectionId, QueueId, Seq};
use mover::MoveHost;
use queue_shard::command::{Batch, Command, MoveCommand, MoveStep};
use queue_shard::rpc::command::QueueCommand;
use queue_shard::rpc::response::Reply;
use runtime::memory::Pool;

use crate::admin::browse;
use crate::node::Node;

impl MoveHost for Node {
    fn state(&self) -> Arc<State> {
        self.router.state()
    }

    fn hold(&self, source: &Queue, target: &Queue) -> Option<FlowCause> {
        let for_connection = self.resource_alarms.holds().of_connection(Some(&source.vhost));
        let for_target = || self.cluster.move_hold(&self.router.state(), source, target);
        for_connection.map(FlowCause::from).or_else(for_target)
    }

    fn memory_pool(&self) -> Pool {
        self.memory.moves.clone()
    }

    fn max_message_bytes(&self) -> u64 {
        self.config.limits.message_size
    }

    fn post(&self, queue: QueueId, commands: Vec<Command>) {
        let (state, taps) = (self.router.state(), &self.totals.taps);
        if let Some(target) = state.queue_by_id(queue).filter(|it| taps.is_watched(&it.vhost)) {
            for command in &commands {
                if let Command::Publish(enqueue) = command {
                    taps.observe(&target.vhost, &[], &[queue], enqueue.content.message(), || None);
                }
            }
        }
        self.shards.post(queue, Batch { connection: None, bytes: 0, commands });
    }

    async fn browse(&self, query: BrowseQuery) -> Result<Page, BrowseError> {
        browse::browse(self, query).await
    }
}

/// See [`admin_api::AdminApi::start_move`].
pub(super) fn start(
    node: &Arc<Node>,
    user: Principal,
    access: Access,
    request: MoveRequest,
) -> Result<MoveStatus, Refusal> {
    node.check_joined()?;
    let id = node.gateway.connections.internal().id;
    node.mover.start(Arc::clone(node), id, user, access, request)
}

/// See [`admin_api::AdminApi::move_status`].
pub(super) async fn status(
    node: &Node,
    id: u64,
    cancel: bool,
) -> Result<Option<MoveStatus>, Refusal> {
    let state = node.router.state();
    let owner = state.nodes().find(|peer| !peer.lost && peer.number == ConnectionId(id).node());
    let Some(owner) = owner else { return Ok(None) };
    node.call(owner.id, Move { id, cancel }).await.map_err(|_| {
        Refusal::unavailable(format!(
            "node '{}', which runs this move, is down or did not respond; a move ends with its \
             node and leaves the remaining messages in the source, so it can be started again",
            qualified_node_name(&owner.name)
        ))
    })
}

/// Serves [`admin_api::AdminApi::delete_messages`] and the other operations on listed messages.
pub(super) async fn change(
    node: &Node,
    user: &Principal,
    queue: &Queue,
    step: MoveStep,
    seqs: Vec<Seq>,
) -> Result<Vec<Seq>, Refusal> {
    let Queue { vhost, name, .. } = queue;
    let unavailable = |problem: &str| {
        Refusal::unavailable(format!("queue '{name}' in vhost '{vhost}' {problem}; try again"))
    };
    node.check_joined()?;
    // A deletion cannot be recalled, so it is authorised after the wait for the queue, like a purge.
    browse::probe(node, queue.id).await.ok_or_else(|| unavailable("is unavailable"))?;
    node.cluster.admit_client().await?;
    let state = node.router.state();
    let access = user.access(&state, vhost).await?;
    // The caller has checked the source of each message in the store, and the exchange of a delay queue.
    if !queue.is_set_aside_store() && queue.delayed_exchange.is_none() {
        user.authorize(&access, |access| access.check_queue(&state, Right::Read, name)).await?;
    }
    let connection = node.gateway.connections.internal().id;
    let command = MoveCommand { connection, step, seqs };
    match browse::call(node, queue.id, QueueCommand::Move(command)).await {
        Some(Reply::Moved(changed)) => Ok(changed),
        _ => Err(unavailable("did not confirm the change, which may still take effect")),
    }
}
