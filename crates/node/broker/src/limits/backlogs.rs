//! Measures the queues of this node while its memory or disk is low, and marks those that
//! [fill it](super::shortage).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use admin_api::view::node::FillingQueue;
use journal::atomic_file;
use metadata::state::State;
use model::flow::FlowReason;
use model::id::{KeyspaceId, QueueId};
use model::scheduling::GroupTotals;
use queue_shard::view::Scope;
use runtime::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::shortage::{SavedMarks, Shortage, Space};
use super::storage::JournalMeter;
use crate::node::Node;

/// In the data directory. Holds the queues that are marked for disk space.
const MARKS_FILE: &str = "marks";
/// A publisher can fill the reserve of a small disk in a fraction of a second.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Queues are measured again when the journals have written this much, or after [`IDLE_INTERVAL`].
const WRITTEN_BYTES: u64 = 1 << 20;
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
/// Measuring pauses for this multiple of its duration, up to [`MAX_PAUSE`].
const PAUSE_FACTOR: u32 = 10;
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Disk space is taken one segment at a time, and compaction needs some too.
const RESERVE_SEGMENTS: u64 = 4;
/// A smaller `memory.limit` is meant to block publishers, and says nothing about the node's memory.
const MIN_MEMORY_CAPACITY: u64 = 64 << 20;
/// Like the cost of its snapshot, the memory of a Raft member grows with its messages.
const MEMORY_PER_SNAPSHOT_COST: u64 = 4;
const UNACKNOWLEDGED_BYTES: u64 = 110;
/// The queues that the node lists for each resource.
const MAX_REPORTED: usize = 10;

/// Runs for the lifetime of the node.
pub(crate) async fn run(node: Arc<Node>) {
    let directory = node.config.data_dir.clone();
    let mut saved =
        spawn_blocking(move || load_marks(&directory)).await.ok().flatten().unwrap_or_default();
    let (mut memory, mut disk) = (Shortage::default(), Shortage::restore(&saved));
    let (mut meter, mut usage) = (JournalMeter::default(), node.usage.clone());
    let journals = || node.subsystems.pairs.journals.total_with(&node.journal);
    let (mut had_disk_alarm, mut was_short) = (false, false);
    // There is no sample before the first change.
    if usage.changed().await.is_err() {
        return;
    }
    loop {
        let (sample, limits) = (*usage.borrow_and_update(), node.resource_limits.borrow().clone());
        let (started_at, stats, state) = (Instant::now(), journals(), node.router.state());
        let capacity = limits.memory_limit.max(MIN_MEMORY_CAPACITY);
        let headroom = capacity.saturating_sub(sample.resident);
        let memory_space = Space { capacity, headroom, min_reserve: 0 };
        let headroom = sample.disk_free.saturating_sub(limits.disk_free_limit);
        let disk_space = Space {
            capacity: stats.disk_bytes.saturating_add(headroom),
            headroom,
            min_reserve: RESERVE_SEGMENTS * node.config.journal.segment_size,
        };

        let sizes =
            if memory_space.is_low() { memory_sizes(&node, &state).await } else { Sizes::new() };
        memory.update(memory_space, sizes, true);
        let queues = if disk_space.is_low() { stored_queues(&node, &state) } else { Vec::new() };
        let Some(sizes) = meter.measure(&node, queues).await else { return };
        // During a disk alarm the local queues wait anyway, and the others may use their majority.
        let has_disk_alarm = node.resource_alarms.local_alarms().disk;
        let is_lasting = std::mem::replace(&mut had_disk_alarm, has_disk_alarm) && has_disk_alarm;
        disk.update(disk_space, sizes, !is_lasting);
        let causes = [
            (FlowReason::MemoryShortage, memory.causes(memory_space)),
            (FlowReason::DiskShortage, disk.causes(disk_space)),
        ];
        publish(&node, &state, &causes, disk.is_short);
        if std::mem::replace(&mut was_short, disk.is_short) != disk.is_short {
            node.cluster.report_space();
        }
        drop(state);
        let marks = disk.marks();
        if marks != saved {
            let (directory, bytes) = (node.config.data_dir.clone(), model::codec::encode(&marks));
            let save = move || {
                atomic_file::replace(&*runtime::disk::current(), &directory, MARKS_FILE, &bytes)
            };
            if let Ok(Err(error)) = spawn_blocking(save).await {
                tracing::warn!(%error, "failed to save the marked queues; a restart would release them");
            }
            saved = marks;
        }

        if !memory_space.is_low() && !disk_space.is_low() {
            if usage.changed().await.is_err() {
                return;
            }
            continue;
        }
        sleep((started_at.elapsed() * PAUSE_FACTOR).clamp(POLL_INTERVAL, MAX_PAUSE)).await;
        while journals().written_bytes < stats.written_bytes + WRITTEN_BYTES
            && started_at.elapsed() < IDLE_INTERVAL
        {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// A file that is missing or damaged only lets the queues grow a little further.
fn load_marks(directory: &Path) -> Option<SavedMarks> {
    let bytes = atomic_file::peek(&*runtime::disk::current(), directory, MARKS_FILE).ok()??;
    model::codec::peek(&bytes).ok()
}

type Sizes = BTreeMap<QueueId, u64>;
/// See [`Shortage::causes`].
type Causes = (FlowReason, Vec<(QueueId, u64, bool)>);

/// The queues of which this node keeps a copy.
fn stored_queues(node: &Node, state: &State) -> Vec<(QueueId, KeyspaceId)> {
    let local = node.cluster.local.node;
    let stored = state.all_queues().filter(|queue| state.storing_nodes(queue).contains(&local));
    stored.filter_map(|queue| Some((queue.id, queue.keyspace(local)?))).collect()
}

/// Estimates the memory that the messages of each queue take on this node.
async fn memory_sizes(node: &Node, state: &State) -> Sizes {
    let member_bytes = |(id, _): (QueueId, KeyspaceId)| {
        let status = node.cluster.host.status(id.into());
        (id, status.map_or(0, |status| status.snapshot_cost * MEMORY_PER_SNAPSHOT_COST))
    };
    let mut sizes: Sizes = stored_queues(node, state).into_iter().map(member_bytes).collect();
    for view in node.local_view(Scope::All).await.queues {
        let groups = view.groups.map_or(0, GroupTotals::table_bytes);
        let bytes = view.memory_only_bytes + view.unsettled * UNACKNOWLEDGED_BYTES + groups;
        sizes.entry(view.id).and_modify(|size| *size += bytes);
    }
    sizes
}

/// Tells the cluster about the marks, and operators about the causes.
fn publish(node: &Node, state: &State, causes: &[Causes], is_disk_short: bool) {
    let marks = causes.iter().flat_map(|(reason, queues)| {
        queues.iter().filter(|(.., is_marked)| *is_marked).map(|(id, ..)| (*id, *reason))
    });
    node.resource_alarms.set_shortage(marks.collect(), is_disk_short);
    let mut current = Vec::new();
    for (reason, queues) in causes {
        for &(id, bytes, is_held) in queues.iter().take(MAX_REPORTED) {
            let (vhost, name) = state.queue_label(id);
            let (vhost, name) = (vhost.to_string(), name.to_string());
            current.push(FillingQueue { vhost, name, reason: *reason, bytes, is_held });
        }
    }
    let before = std::mem::replace(&mut *node.filling_queues.lock(), current.clone());
    log_changes(&before, &current);
}

fn log_changes(before: &[FillingQueue], current: &[FillingQueue]) {
    // Whether the queue is held, if it is listed.
    let status = |list: &[FillingQueue], queue: &FillingQueue| {
        let is_same = |it: &&FillingQueue| {
            (&it.vhost, &it.name, it.reason) == (&queue.vhost, &queue.name, queue.reason)
        };
        list.iter().find(is_same).map(|it| it.is_held)
    };
    for queue @ FillingQueue { vhost, name, bytes, .. } in current {
        let reason = queue.reason.label();
        match (status(before, queue), queue.is_held) {
            (None, false) => tracing::warn!(
                %vhost, queue = %name, reason, bytes,
                "the queue is filling this node; consume or purge it before its publishers are blocked"
            ),
            (None | Some(false), true) => tracing::warn!(
                %vhost, queue = %name, reason, bytes,
                "blocking the publishers of a queue that is filling this node; consume or purge it"
            ),
            _ => {}
        }
    }
    for queue in before.iter().filter(|it| it.is_held && status(current, it) != Some(true)) {
        tracing::info!(vhost = %queue.vhost, queue = %queue.name, "this node no longer blocks the queue");
    }
}
