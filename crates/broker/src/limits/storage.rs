//! Measures the virtual hosts that have a `max-storage-bytes` limit.
//!
//! Queues know only the size of their bodies, so the size with properties comes from the journal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::storage_alarms::BytesByVhost;
use journal::size::{PageSizes, SizeReader};
use metadata::objects::Name;
use metadata::objects::limit::VhostLimit;
use metadata::state::State;
use model::id::KeyspaceId;
use queue_shard::view::QueueView;

use crate::node::Node;

const INTERVAL: Duration = Duration::from_millis(500);
/// Added for each message outside a stream, so that the limit also bounds the memory of small ones.
const MESSAGE_OVERHEAD: u64 = 1024;

/// A queue that this node serves, and that has messages.
struct ServedQueue {
    vhost: Name,
    keyspace: KeyspaceId,
    overhead: u64,
    /// Includes transient messages, which may not be in the journal.
    body_bytes: u64,
    /// The consumed messages in the Raft log, which has a budget of its own.
    consumed_bytes: u64,
}

/// Runs for the lifetime of the node.
pub(crate) async fn run(node: Arc<Node>) {
    let (mut sizes, mut full, mut had_limits) = (BTreeMap::new(), BTreeSet::new(), false);
    loop {
        let state = node.router.state();
        let limit = |name: &Name| {
            Some((Name::clone(name), state.vhost_limit(name, VhostLimit::MaxStorageBytes)?))
        };
        let limits: BytesByVhost = state.vhosts().filter_map(|vhost| limit(&vhost.name)).collect();
        if std::mem::replace(&mut had_limits, !limits.is_empty()) || had_limits {
            let ids = limits.keys().flat_map(|vhost| state.queues(vhost)).map(|queue| queue.id);
            let views = node.local_queue_views(Some(ids.collect())).await;
            let queues =
                views.iter().filter_map(|view| served_queue(&node, &state, view)).collect();
            let mut readers = node.subsystems.pairs.journals.size_readers();
            readers.push(node.journal.size_reader());
            let task = runtime::task::spawn_blocking(move || measure(queues, &readers, sizes));
            let Ok((used, new_sizes)) = task.await else { return };
            sizes = new_sizes;
            node.cluster.report_storage(limits, used);
            let before = std::mem::replace(&mut full, node.resource_alarms.full_vhosts());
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

fn served_queue(node: &Node, state: &State, view: &QueueView) -> Option<ServedQueue> {
    let messages = view.ready + view.unsettled + view.delayed + view.dead_letters;
    let queue = state.queue_by_id(view.id).filter(|_| messages > 0 && !view.is_leaderless)?;
    let log = node.cluster.host.status(view.id.into());
    Some(ServedQueue {
        vhost: Name::clone(&queue.vhost),
        keyspace: queue.keyspace(node.cluster.local.node)?,
        overhead: if view.stream.is_some() { 0 } else { messages * MESSAGE_OVERHEAD },
        body_bytes: view.body_bytes(),
        consumed_bytes: log.map_or(0, |log| log.log_bytes.saturating_sub(log.body_bytes)),
    })
}

fn measure(
    queues: Vec<ServedQueue>,
    readers: &[SizeReader],
    mut known: BTreeMap<KeyspaceId, PageSizes>,
) -> (BytesByVhost, BTreeMap<KeyspaceId, PageSizes>) {
    let (mut used, mut sizes) = (BytesByVhost::new(), BTreeMap::new());
    for ServedQueue { vhost, keyspace, overhead, body_bytes, consumed_bytes } in queues {
        let pages = sizes.entry(keyspace).or_insert(known.remove(&keyspace).unwrap_or_default());
        let reader = readers.iter().find(|reader| reader.contains(keyspace));
        // The scrub and the queue itself report a journal that cannot be read.
        let stored = reader.and_then(|reader| reader.measure(keyspace, pages).ok()).unwrap_or(0);
        *used.entry(vhost).or_default() +=
            stored.saturating_sub(consumed_bytes).max(body_bytes) + overhead;
    }
    (used, sizes)
}
