//! The [`QueueType`] implementation shared by all queues that are accessed through queue RPC.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use journal::op::Lsn;
use model::id::{NodeId, QueueId, Seq};
use model::time::Timestamp;
use model::version::V2;

use crate::command::{self, Enqueue, InternalEvent, QueueOp, ShardEvent};
use crate::context::ShardContext;
use crate::queue_type::{Enqueued, Publisher, QueueType};
use crate::returning;
use crate::rpc::client::{PendingPublish, QueueClient, Waiter};
use crate::rpc::command::{Admission, PublishedMessage, QueueCommand};
use crate::rpc::proxy::QueueProxy;
use crate::rpc::transport::QueueTransport;
use crate::spec::QueueSpec;
use crate::view::QueueView;

/// A queue that wraps a [`QueueProxy`] and tracks the leader on its behalf.
pub trait RpcQueue: fmt::Debug + Send {
    /// The cluster services that the queue uses.
    type Cluster: QueueTransport + ?Sized;

    /// The events that the queue receives through [`command::Command::internal`].
    type Event: InternalEvent;

    /// Whether a queue has this type on node `local_id`.
    fn accepts(spec: &QueueSpec, local_id: NodeId) -> bool;

    /// Opens the queue on this node.
    fn open(cx: &ShardContext, cluster: Arc<Self::Cluster>, spec: QueueSpec) -> Self;

    /// The proxy through which local connections use the queue.
    fn proxy(&mut self) -> &mut QueueProxy;

    /// The client of that proxy, for the type that continues the queue.
    fn into_client(self) -> QueueClient;

    /// Applies an operation, passing those of clients to [`QueueProxy::handle`].
    fn handle(&mut self, cx: &mut ShardContext, op: QueueOp);

    /// Handles an event of this queue type.
    fn on_event(&mut self, cx: &mut ShardContext, event: Self::Event);

    /// See [`QueueType::on_shard_event`].
    fn on_shard_event(&mut self, cx: &mut ShardContext, event: ShardEvent);

    /// Sends buffered output at the end of a batch. Returns when the next [`QueueOp::Tick`] is due.
    fn flush(&mut self, cx: &mut ShardContext) -> Option<Timestamp>;

    /// See [`QueueType::evict`].
    fn evict(&mut self, cx: &mut ShardContext, max_bytes: u64);

    /// Cleans up after the queue has been removed from the metadata.
    fn close(self, cx: &mut ShardContext);

    /// Whether this node reports the queue's statistics.
    fn reports_stats(&self) -> bool;

    /// The queue's statistics, as known to this node.
    fn view(&self, cx: &ShardContext) -> QueueView;

    /// See [`QueueType::wants_messages`].
    fn wants_messages(&self) -> Option<bool> {
        None
    }
}

/// All queues of type `Q` on one shard.
#[derive(Debug)]
pub struct RpcQueues<Q: RpcQueue> {
    cluster: Arc<Q::Cluster>,
    queues: HashMap<QueueId, Box<Q>>,
}

impl<Q: RpcQueue> RpcQueues<Q> {
    /// Creates an empty set of queues.
    pub fn new(cluster: Arc<Q::Cluster>) -> Self {
        Self { cluster, queues: HashMap::new() }
    }

    /// Looks up a queue and schedules it for flushing.
    fn mark_dirty(&mut self, cx: &mut ShardContext, id: QueueId) -> Option<&mut Q> {
        let queue = self.queues.get_mut(&id)?;
        cx.mark_dirty(id, &mut queue.proxy().dirty);
        Some(queue)
    }
}

impl<Q: RpcQueue> QueueType for RpcQueues<Q> {
    fn accepts(&self, spec: &QueueSpec) -> bool {
        Q::accepts(spec, self.cluster.local_boot().node)
    }

    fn open(&mut self, cx: &mut ShardContext, spec: QueueSpec) {
        let id = spec.id;
        let open = || Box::new(Q::open(cx, Arc::clone(&self.cluster), spec));
        self.queues.entry(id).or_insert_with(open);
        self.mark_dirty(cx, id);
    }

    fn hand_over(&mut self, cx: &mut ShardContext, spec: &QueueSpec) -> Option<QueueClient> {
        let mut queue = self.queues.remove(&spec.id)?;
        cx.unschedule(spec.id, queue.proxy().deadline);
        Some(queue.into_client())
    }

    fn take_over(&mut self, cx: &mut ShardContext, id: QueueId, mut client: QueueClient) {
        if let Some(queue) = self.queues.get_mut(&id) {
            let proxy = queue.proxy();
            client.continue_with_group(cx.now, &mut cx.outboxes, proxy.client.leader());
            proxy.client = client;
        }
    }

    fn publish(
        &mut self,
        cx: &mut ShardContext,
        publisher: Publisher<'_>,
        enqueue: Enqueue,
    ) -> Enqueued {
        let bytes = if publisher.is_charged { enqueue.in_flight_bytes() } else { 0 };
        let queue =
            self.mark_dirty(cx, enqueue.queue).expect("unknown queues go to the local type");
        let proxy = queue.proxy();
        proxy.used_at = cx.now;
        if enqueue.is_forwarded() && !proxy.client.is_responsive(cx.now) {
            // Leave the message on disk in its source queue instead of buffering it here.
            proxy.client.prompt_election(cx.now);
            return Enqueued::Deferred { bytes };
        }
        if let (Some(connection), Some(outage)) = (publisher.connection, &proxy.outage) {
            connection.in_flight.mark_stalled(outage);
        }
        let is_forwarded = enqueue.is_forwarded();
        let is_moved = publisher.connection.is_some_and(|it| it.policy().moves_messages);
        let is_old = || cx.cluster.cluster_version() < V2;
        let may_return = || {
            let (name, settings) = (&proxy.spec.name, proxy.spec.settings.deduplication());
            settings.map(|it| returning::may_return(enqueue.content.message(), name, it))
        };
        let admission = match enqueue.admission {
            Admission::Normal if is_moved || is_forwarded || may_return() == Some(true) => {
                Admission::Moved
            }
            Admission::Delayed { .. } if may_return() != Some(false) || is_old() => {
                Admission::Moved
            }
            admission if admission.needs_room() && is_old() => Admission::Moved,
            admission => admission,
        };
        let Enqueue {
            content, persistent, priority, ttl, restored, confirm_target: confirm, ..
        } = enqueue;
        let message = PublishedMessage {
            persistent,
            priority,
            ttl,
            restored,
            is_forwarded,
            admission,
            message: content.message().clone(),
        };
        let publish = PendingPublish { connection: publisher.connection.cloned(), bytes, confirm };
        proxy.client.submit(cx.now, QueueCommand::Publish(message), Waiter::Publisher(publish));
        Enqueued::Deferred { bytes }
    }

    fn handle(&mut self, cx: &mut ShardContext, id: QueueId, op: QueueOp) {
        let Some(queue) = self.mark_dirty(cx, id) else { return };
        match op {
            QueueOp::View { reply_tx } => command::send_reply(reply_tx, Some(queue.view(cx))),
            QueueOp::Leader { reply_tx } => {
                command::send_reply(reply_tx, queue.proxy().client.leader().map(|it| it.node));
            }
            QueueOp::Remove => {
                cx.unschedule(id, queue.proxy().deadline);
                if let Some(removed) = self.queues.remove(&id) {
                    removed.close(cx);
                }
            }
            QueueOp::Internal(event) => {
                if let Ok(event) = event.downcast() {
                    queue.on_event(cx, *event);
                }
            }
            op => queue.handle(cx, op),
        }
    }

    fn on_shard_event(&mut self, cx: &mut ShardContext, event: ShardEvent) {
        let mut ids: Vec<QueueId> = self.queues.keys().copied().collect();
        ids.sort_unstable();
        for id in ids {
            if let Some(queue) = self.mark_dirty(cx, id) {
                if matches!(event, ShardEvent::NodeDisconnected(_)) {
                    queue.proxy().on_node_disconnected(cx.now);
                }
                queue.on_shard_event(cx, event);
            }
        }
    }

    fn flush(&mut self, cx: &mut ShardContext, id: QueueId) -> bool {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.proxy().dirty = false;
            let deadline = queue.flush(cx);
            queue.proxy().check_available(cx);
            cx.set_deadline(id, &mut queue.proxy().deadline, deadline);
        }
        // Publishes are confirmed by the leader's response, not by the shard's journal write.
        false
    }

    fn on_submitted(&mut self, _: &mut ShardContext, _: QueueId, _: Lsn) {}

    fn on_batch_end(&mut self) {}

    fn evict(&mut self, cx: &mut ShardContext, max_bytes: u64) {
        #[expect(clippy::iter_over_hash_type, reason = "queues evict independently of each other")]
        for queue in self.queues.values_mut() {
            queue.evict(cx, max_bytes);
        }
    }

    fn queue_count(&self) -> usize {
        self.queues.len()
    }

    fn queue_ids(&self) -> Vec<QueueId> {
        let listed = self.queues.iter().filter(|(_, queue)| queue.reports_stats());
        listed.map(|(id, _)| *id).collect()
    }

    fn view(&self, cx: &ShardContext, id: QueueId) -> Option<QueueView> {
        self.queues.get(&id).filter(|queue| queue.reports_stats()).map(|queue| queue.view(cx))
    }

    fn wants_messages(&self, id: QueueId) -> Option<bool> {
        self.queues.get(&id)?.wants_messages()
    }

    fn highest_delivered(&self) -> Vec<(QueueId, Seq)> {
        Vec::new()
    }
}
