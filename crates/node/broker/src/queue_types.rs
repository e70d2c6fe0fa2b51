//! Registers the queue types that a node runs.

use std::sync::Arc;

use model::id::Seq;
use queue_classic::ClassicQueue;
use queue_classic::local_queues::ClassicQueues;
use queue_classic::remote_queue::RemoteQueue;
use queue_quorum::queue::QuorumQueue;
use queue_quorum::replica_host::ReplicaHost;
use queue_quorum::stream::StreamQueue;
use queue_shard::Shard;
use queue_shard::context::ShardContext;
use queue_shard::rpc::queues::RpcQueues;

/// Creates a shard with all queue types and the classic queues recovered from the journal.
pub(crate) fn new_shard(
    mut cx: ShardContext,
    host: Arc<dyn ReplicaHost>,
    restored: Vec<ClassicQueue>,
    base_seq: Seq,
) -> Shard {
    let classic = ClassicQueues::new(&mut cx, Arc::clone(&host) as _, restored);
    Shard::new(cx, classic.with_base_seq(base_seq))
        .with_type(RpcQueues::<RemoteQueue>::new(Arc::clone(&host) as _))
        .with_type(RpcQueues::<QuorumQueue>::new(Arc::clone(&host)))
        .with_type(RpcQueues::<StreamQueue>::new(host))
}

#[cfg(test)]
mod tests;
