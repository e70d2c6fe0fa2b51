//! Measures the virtual hosts that have a `max-storage-bytes` limit.
//!
//! Queues know only the size of their bodies, so the size with properties comes from the journal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cluster::storage_alarms::BytesByVhost;
use gateway::context::GatewayContext;
use journal::size::PageSizes;
use metadata::objects::Name;
use metadata::objects::limit::VhostLimit;
use model::id::{KeyspaceId, QueueId};
use queue_shard::view::{QueueView, Scope, ShardView};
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

/// Measures what queues take in the journals of this node. Keeps the sizes of unchanged pages.
#[derive(Debug, Default)]
pub(super) struct JournalMeter(BTreeMap<KeyspaceId, PageSizes>);

impl JournalMeter {
    /// Returns the bytes of each queue, without the consumed part of a Raft log, which has a budget of
    /// its own. Returns `None` during shutdown.
    pub(super) async fn measure(
        &mut self,
        node: &Node,
        queues: Vec<(QueueId, KeyspaceId)>,
    ) -> Option<BTreeMap<QueueId, u64>> {
        let with_consumed = |(id, keyspace): (QueueId, KeyspaceId)| {
            let log = node.cluster.host.status(id.into());
            (id, keyspace, log.map_or(0, |log| log.log_bytes.saturating_sub(log.body_bytes)))
        };
        let queues: Vec<_> = queues.into_iter().map(with_consumed).collect();
        let mut known = std::mem::take(&mut self.0);
        if queues.is_empty() {
            return Some(BTreeMap::new());
        }
        let mut readers = node.subsystems.pairs.journals.size_readers();
        readers.push(node.journal.size_reader());
        let task = runtime::task::spawn_blocking(move || {
            let (mut sizes, mut meter) = (BTreeMap::new(), Self::default());
            for (id, keyspace, consumed_bytes) in queues {
                let pages =
                    meter.0.entry(keyspace).or_insert(known.remove(&keyspace).unwrap_or_default());
                let reader = readers.iter().find(|reader| reader.contains(keyspace));
                // The scrub and the queue itself report a journal that cannot be read.
                let stored = reader.and_then(|reader| reader.measure(keyspace, pages).ok());
                sizes.insert(id, stored.unwrap_or(0).saturating_sub(consumed_bytes));
            }
            (sizes, meter)
        });
        let (sizes, meter) = task.await.ok()?;
        *self = meter;
        Some(sizes)
    }
}

/// Runs for the lifetime of the node.
pub(crate) async fn run(node: Arc<Node>) {
    let (mut meter, mut full, mut had_limits) = (JournalMeter::default(), BTreeSet::new(), false);
    let mut compaction = JoinSet::new();
    loop {
        let state = node.router.state();
        let limit = |name: &Name| {
            Some((Name::clone(name), state.vhost_limit(name, VhostLimit::MaxStorageBytes)?))
        };
        let limits: BytesByVhost = state.vhosts().filter_map(|vhost| limit(&vhost.name)).collect();
        if std::mem::replace(&mut had_limits, !limits.is_empty()) || had_limits {
            let ids = limits.keys().flat_map(|vhost| state.queues(vhost)).map(|queue| queue.id);
            let ShardView { queues: views, deleted, .. } =
                node.local_view(Scope::Only(ids.collect())).await;
            let existing = views.iter().filter_map(|view| {
                let queue = state.queue_by_id(view.id)?;
                Some((&queue.vhost, queue.keyspace(node.cluster.local.node)?, view))
            });
            let deleted = deleted.iter().map(|(vhost, view)| (vhost, view.id.into(), view));
            let queues: Vec<_> =
                existing.chain(deleted).filter(|(.., view)| is_counted(view)).collect();
            let keyspaces: Vec<_> =
                queues.iter().map(|(_, keyspace, view)| (view.id, *keyspace)).collect();
            let Some(stored) = meter.measure(&node, keyspaces).await else { return };
            let mut used = BytesByVhost::new();
            for (vhost, _, view) in queues {
                let unstored = view.memory_only_bytes + items(view) * OVERHEAD_BYTES;
                *used.entry(Name::clone(vhost)).or_default() += stored[&view.id] + unstored;
            }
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
        let in_flight = cx.memory.account(vhost).in_flight.load(Ordering::Relaxed);
        if let Some(excess) = in_flight.checked_sub(free) {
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

/// The messages or tracked offsets that count [`OVERHEAD_BYTES`] each.
fn items(view: &QueueView) -> u64 {
    view.stream.map_or(view.messages(), |stream| stream.tracked_offsets)
}

/// Whether this node serves the queue, and it is not empty.
fn is_counted(view: &QueueView) -> bool {
    view.messages() + items(view) > 0 && !view.is_leaderless
}
