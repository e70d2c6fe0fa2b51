//! Measures the virtual hosts that have a `max-storage-bytes` limit.
//!
//! Queues know only the size of their bodies, so the size with properties comes from the journal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::storage_alarms::BytesByVhost;
use gateway::context::GatewayContext;
use journal::size::{PageSizes, SizeReader};
use metadata::objects::Name;
use metadata::objects::limit::VhostLimit;
use model::id::KeyspaceId;
use queue_shard::view::{QueueView, ShardView};
use tokio::task::JoinSet;

use crate::node::Node;

const INTERVAL: Duration = Duration::from_millis(500);
/// Added for each message outside a stream, so that the limit also bounds the memory of small ones,
/// and for each tracked offset.
const OVERHEAD_BYTES: u64 = 1024;
/// The publish windows that may be in flight without counting; more than a healthy load reaches.
const FREE_WINDOWS: usize = 8;
/// A virtual host may use this fraction of its limit in memory.
const MEMORY_DIVISOR: u64 = 8;
/// A smaller log is not compacted.
const MIN_LOG_BYTES: u64 = 16 << 10;

/// A queue that this node serves, and that is not empty.
struct ServedQueue {
    vhost: Name,
    keyspace: KeyspaceId,
    /// Transient messages, and the overhead.
    unstored_bytes: u64,
    /// At least this much of the Raft log is consumed. The logs have a budget of their own.
    consumed_bytes: u64,
}

/// Runs for the lifetime of the node.
pub(crate) async fn run(node: Arc<Node>) {
    let (mut sizes, mut full, mut had_limits) = (BTreeMap::new(), BTreeSet::new(), false);
    let mut compaction = JoinSet::new();
    loop {
        let state = node.router.state();
        let limit = |name: &Name| {
            Some((Name::clone(name), state.vhost_limit(name, VhostLimit::MaxStorageBytes)?))
        };
        let limits: BytesByVhost = state.vhosts().filter_map(|vhost| limit(&vhost.name)).collect();
        if std::mem::replace(&mut had_limits, !limits.is_empty()) || had_limits {
            let ids = limits.keys().flat_map(|vhost| state.queues(vhost)).map(|queue| queue.id);
            let ShardView { queues: views, deleted } = node.local_view(Some(ids.collect())).await;
            let existing = views.iter().filter_map(|view| {
                let queue = state.queue_by_id(view.id)?;
                served_queue(&node, &queue.vhost, queue.keyspace(node.cluster.local.node)?, view)
            });
            let deleted = deleted
                .iter()
                .filter_map(|(vhost, view)| served_queue(&node, vhost, view.id.into(), view));
            let queues = existing.chain(deleted).collect();
            let mut readers = node.subsystems.pairs.journals.size_readers();
            readers.push(node.journal.size_reader());
            let task = runtime::task::spawn_blocking(move || measure(queues, &readers, sizes));
            let Ok((mut used, new_sizes)) = task.await else { return };
            sizes = new_sizes;
            add_in_flight(&node.gateway, &limits, &mut used);
            node.cluster.report_storage(limits, used);
            let before = std::mem::replace(&mut full, node.resource_alarms.full_vhosts());
            compaction.try_join_next();
            if compaction.is_empty() && !full.is_empty() {
                let is_full = |view: &QueueView| {
                    state.queue_by_id(view.id).is_some_and(|queue| full.contains(&queue.vhost))
                };
                let views = views.into_iter().filter(is_full).collect();
                compaction.spawn(compact_logs(Arc::clone(&node), views));
            }
            for vhost in full.difference(&before) {
                tracing::warn!(%vhost, "blocking publishers: the vhost has reached max-storage-bytes");
            }
            for vhost in before.difference(&full) {
                tracing::info!(%vhost, "the vhost is below max-storage-bytes again");
            }
        }
        drop(state);
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Counts the publishes that wait in memory for an unavailable queue. The window of a connection
/// always admits one message, and a client can reconnect to send the next.
fn add_in_flight(cx: &GatewayContext, limits: &BytesByVhost, used: &mut BytesByVhost) {
    let free = cx.config.publish_window.saturating_mul(FREE_WINDOWS);
    for vhost in limits.keys() {
        if let Some(excess) = cx.in_flight.bytes(vhost).checked_sub(free) {
            *used.entry(Name::clone(vhost)).or_default() += excess as u64 * MEMORY_DIVISOR;
        }
    }
}

/// Discards the consumed entries of Raft logs, which could otherwise keep an alarm raised.
async fn compact_logs(node: Arc<Node>, views: Vec<QueueView>) {
    let host = &node.cluster.host;
    for view in views {
        // A snapshot takes about this much, and must not cost more than it frees.
        let worthwhile = MIN_LOG_BYTES + view.messages() * 16;
        if host.status(view.id.into()).is_some_and(|status| status.log_bytes > worthwhile) {
            // The next round tries again.
            drop(tokio::time::timeout(10 * INTERVAL, host.compact_log(view.id.into())).await);
        }
    }
}

fn served_queue(
    node: &Node,
    vhost: &Name,
    keyspace: KeyspaceId,
    view: &QueueView,
) -> Option<ServedQueue> {
    let items = view.stream.map_or(view.messages(), |stream| stream.tracked_offsets);
    let log = node.cluster.host.status(view.id.into());
    (view.messages() + items > 0 && !view.is_leaderless).then(|| ServedQueue {
        vhost: Name::clone(vhost),
        keyspace,
        unstored_bytes: view.memory_only_bytes + items * OVERHEAD_BYTES,
        consumed_bytes: log.map_or(0, |log| log.log_bytes.saturating_sub(log.body_bytes)),
    })
}

fn measure(
    queues: Vec<ServedQueue>,
    readers: &[SizeReader],
    mut known: BTreeMap<KeyspaceId, PageSizes>,
) -> (BytesByVhost, BTreeMap<KeyspaceId, PageSizes>) {
    let (mut used, mut sizes) = (BytesByVhost::new(), BTreeMap::new());
    for ServedQueue { vhost, keyspace, unstored_bytes, consumed_bytes } in queues {
        let pages = sizes.entry(keyspace).or_insert(known.remove(&keyspace).unwrap_or_default());
        let reader = readers.iter().find(|reader| reader.contains(keyspace));
        // The scrub and the queue itself report a journal that cannot be read.
        let stored = reader.and_then(|reader| reader.measure(keyspace, pages).ok()).unwrap_or(0);
        *used.entry(vhost).or_default() += stored.saturating_sub(consumed_bytes) + unstored_bytes;
    }
    (used, sizes)
}
