//! Requests that check or describe objects for the links of AMQP 1.0.

use std::sync::Arc;

use client_api::request::{Binding as BindingRequest, Error, QueueDeclare, QueueDetails, Reply};
use metadata::access::{Access, Right};
use metadata::objects::queue::Queue;
use model::address::qualified_node_name;
use model::id::NodeId;
use queue_shard::command::{Batch, Command, QueueOp};
use queue_shard::shards::Shards;
use tokio::sync::oneshot;

use crate::declare::to_binding;
use crate::{Gateway, VhostSession, reply_to};

impl Gateway {
    /// Checks that the user may publish to `exchange`, and that it and the `queue` exist.
    pub(crate) async fn check_target(
        &mut self,
        exchange: &str,
        queue: Option<&str>,
    ) -> Result<(), Error> {
        let VhostSession { principal, access, state, vhost, .. } = self.phase.session()?;
        principal
            .authorize(access, |it: &Access| it.check_exchange(Right::Write, exchange))
            .await?;
        self.phase.session()?.publishable_exchange(exchange)?;
        let exists = |queue: &&str| {
            queue.starts_with(reply_to::ADDRESS_PREFIX)
                || state.queue(vhost, queue).is_some_and(|it| !it.is_internal())
        };
        let missing = queue.filter(|queue| !exists(queue));
        missing.map_or(Ok(()), |queue| Err(self.queue_not_found_error(queue)))
    }

    /// Declares a queue, or only looks it up, and describes it.
    pub(crate) async fn inspect_queue(&mut self, declare: QueueDeclare) -> Result<Reply, Error> {
        let VhostSession { state, vhost, .. } = self.phase.session()?;
        let earlier = state.queue(vhost, &declare.queue).map(|queue| queue.id);
        let reply = self.queue_declare(declare).await?;
        let Reply::QueueDeclared { queue: name, messages, consumers } = reply else {
            return Ok(reply);
        };
        self.refresh_metadata();
        let VhostSession { state, vhost, .. } = self.phase.session()?;
        let queue = state.queue(vhost, &name).ok_or_else(|| self.queue_not_found_error(&name))?;
        let node_name = |id: NodeId| Some(qualified_node_name(&state.node(id)?.name));
        let members = queue.members.iter().map(|member| member.node);
        let nodes = members.chain((!queue.has_raft_group()).then_some(queue.home));
        Ok(Reply::Queue(Box::new(QueueDetails {
            declaration: QueueDeclare {
                queue: name,
                durable: queue.durable,
                exclusive: queue.exclusive_owner.is_some(),
                auto_delete: queue.auto_delete,
                arguments: queue.arguments.clone(),
                ..QueueDeclare::default()
            },
            is_new: earlier != Some(queue.id),
            kind: queue.kind.as_str(),
            leader: node_name(leader_of(&self.cx.shards, queue).await),
            replicas: nodes.filter_map(node_name).collect(),
            messages,
            consumers,
        })))
    }

    /// Lists the arguments of the bindings that otherwise equal `request`, for a user who may remove them.
    pub(crate) async fn list_bindings(&mut self, request: BindingRequest) -> Result<Reply, Error> {
        self.wait_current().await?;
        let id = self.id();
        let session @ VhostSession { state, vhost, .. } = self.phase.session()?;
        let wanted = to_binding(Arc::clone(vhost), request);
        session.authorize(|access| state.check_unbind(&wanted, Some(id), access)).await?;
        let found = state
            .bindings_to(vhost, &wanted.destination)
            .filter(|it| it.source == wanted.source && it.routing_key == wanted.routing_key);
        Ok(Reply::Bindings(found.map(|binding| binding.arguments.clone()).collect()))
    }
}

/// The leader as this node knows it. A new group has none yet, and is about to elect its first member.
async fn leader_of(shards: &Shards, queue: &Queue) -> NodeId {
    let (reply_tx, reply_rx) = oneshot::channel();
    let request = Command::Queue(queue.id, QueueOp::Leader { reply_tx });
    shards.post(queue.id, Batch::single(request));
    let initial = queue.members.first().map_or(queue.home, |member| member.node);
    reply_rx.await.ok().flatten().unwrap_or(initial)
}
