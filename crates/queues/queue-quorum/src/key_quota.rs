//! Keeps the deduplication windows and histories of a node's members within their share of its memory.
//!
//! Keys outlive their messages, so neither consumers nor length limits could end a memory alarm that
//! keys have raised. A window is replicated, so a member that must shrink it submits a command.

use model::id::QueueId;
use model::settings::Deduplication;
use queue_shard::context::ShardContext;
use queue_shard::rpc::client::Waiter;
use queue_shard::rpc::command::QueueCommand;
use queue_shard::rpc::proxy::QueueProxy;

use crate::queue::QuorumEvent;

/// Windows are reported in multiples of this many keys, because the quota is behind a lock.
const REPORT_STEP: u64 = 64;

/// The part of the node's quota that one queue uses.
#[derive(Debug, Default)]
pub(crate) struct KeyUsage {
    reported_bytes: u64,
}

impl KeyUsage {
    /// Reports the size of the local member's window, and notifies the queues that must shrink.
    pub(crate) fn report(&mut self, cx: &ShardContext, queue: QueueId, keys: u64) {
        let bytes = (keys - keys % REPORT_STEP) * Deduplication::KEY_BYTES;
        if std::mem::replace(&mut self.reported_bytes, bytes) == bytes {
            return;
        }
        for (queue, bytes) in cx.memory.budget.deduplication.report(queue.0, bytes) {
            let keep = u32::try_from(bytes / Deduplication::KEY_BYTES).unwrap_or(u32::MAX);
            cx.shards.post_event(QueueId(queue), QuorumEvent::KeyQuotaExceeded { keep });
        }
    }
}

/// Asks all members to keep only the newest `keep` keys.
pub(crate) fn shrink_window(cx: &ShardContext, proxy: &mut QueueProxy, keep: u32) {
    tracing::warn!(
        queue = %proxy.spec.name, vhost = %proxy.spec.vhost, keep,
        "forgetting the oldest deduplication keys or history, because those of all queues together \
         exceed a quarter of memory.limit; raise it, or lower cache-size, cache-ttl or history-length"
    );
    proxy.client.submit(cx.now, QueueCommand::ForgetKeys { keep }, Waiter::None);
}
