//! Converts the running classic queues that only this node stores into Raft groups of one member,
//! which reconciliation then grows. See `docs/design/queues.md` for the reasons.
//!
//! This module chooses the queues, smallest first and as far as the disks and the capacity for
//! queues have room. `conversion` converts one.

mod conversion;
mod source;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cluster::metadata_store::MetadataStore;
use futures_util::StreamExt as _;
use journal_pair::registry::PairRegistry;
use metadata::command::{Command, JournalChange};
use metadata::copies::MIN_GROUP_SIZE;
use metadata::objects::queue::Queue;
use metadata::refusal::Refusal;
use metadata::state::State;
use model::id::QueueId;
use parking_lot::Mutex;
use queue_quorum::local_replicas::LocalReplicas;
use queue_shard::shards::Shards;
use reconciler::Reconciler;
use tokio::time::Instant;

use crate::conversion::Conversion;
use crate::source::Source;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Queues up to this size are converted concurrently, so that they share their syncs.
const SMALL_BYTES: u64 = 1 << 20;
const MAX_CONCURRENT: usize = 32;
/// The delay after a failure doubles up to this, because each attempt may copy a whole backlog.
const MAX_RETRY_DELAY: Duration = Duration::from_hours(1);

/// The parts of the node that conversions use.
#[derive(Debug)]
pub struct Services {
    pub metadata: Arc<MetadataStore>,
    pub shards: Arc<Shards>,
    pub pairs: Arc<PairRegistry>,
    pub replicas: LocalReplicas,
    pub reconciler: Arc<Reconciler>,
    /// The journal takes disk space in steps of this size.
    pub segment_bytes: u64,
}

/// Converts the queues of one node.
#[derive(Debug)]
pub struct Converter {
    services: Services,
    evacuation: Mutex<Evacuation>,
}

/// A request to convert every durable queue, so that it can leave the node.
#[derive(Debug, Default)]
enum Evacuation {
    #[default]
    Idle,
    Requested,
    Failed(String),
}

/// The disk space that the conversions of one round may still take.
struct Room<'a> {
    left: AtomicU64,
    /// Other writers take space too.
    headroom: &'a (dyn Fn() -> u64 + Sync),
    margin: u64,
}

impl Room<'_> {
    fn fits(&self, bytes: u64) -> bool {
        self.left.load(Ordering::Relaxed).min((self.headroom)()) >= bytes + self.margin
    }

    fn take(&self, bytes: u64) -> bool {
        self.fits(bytes) && self.left.fetch_sub(bytes, Ordering::Relaxed) >= bytes
    }
}

/// For each queue whose conversion has failed, when to try again and the delay until then.
type Retries = BTreeMap<QueueId, (Instant, Duration)>;

impl Converter {
    pub fn new(services: Services) -> Self {
        Self { services, evacuation: Mutex::default() }
    }

    /// Converts all durable queues of this drained node soon, whatever their number of copies.
    ///
    /// # Errors
    /// Reports once that the last request has failed.
    pub fn evacuate(&self) -> Result<(), Refusal> {
        let mut evacuation = self.evacuation.lock();
        match std::mem::replace(&mut *evacuation, Evacuation::Requested) {
            Evacuation::Failed(reason) => {
                *evacuation = Evacuation::Idle;
                Err(Refusal::precondition(reason))
            }
            Evacuation::Idle | Evacuation::Requested => Ok(()),
        }
    }

    /// Runs until shutdown. `headroom` returns the bytes that the node can store without an alarm.
    pub async fn run(&self, headroom: &(dyn Fn() -> u64 + Sync)) {
        let Services { metadata, reconciler, segment_bytes, .. } = &self.services;
        // The inputs of the last round that found nothing to do.
        let (mut settled, mut retries) = ((Weak::new(), None), Retries::new());
        let mut was_held = false;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (state, settings) = (metadata.state(), reconciler.settings());
            let copies = settings.enabled.then_some(settings.classic_group_size);
            let is_evacuating = matches!(*self.evacuation.lock(), Evacuation::Requested);
            let is_unchanged = settled.0.as_ptr() == Arc::as_ptr(&state) && settled.1 == copies;
            if (is_unchanged && !is_evacuating) || !metadata.read_lease.is_valid() {
                continue;
            }
            let is_due = |queue: &&Arc<Queue>| match copies {
                _ if queue.home != metadata.local_id() => false,
                _ if is_evacuating => state.is_convertible(queue),
                Some(copies) => state.needs_conversion(queue, copies),
                None => state.lacks_group_for_history(queue),
            };
            let mut due: Vec<_> = state.all_queues().filter(is_due).cloned().collect();
            if due.is_empty() && self.delete_empty_journals(&state).await {
                settled = (Arc::downgrade(&state), copies);
                retries.clear();
            }
            let is_held = !due.is_empty() && !is_evacuating && self.is_capacity_low();
            if is_held && !was_held {
                tracing::warn!(
                    queues = due.len(),
                    "classic queues keep one copy, because the capacity for queues is running \
                     out; raise memory.limit"
                );
            }
            was_held = is_held;
            if is_held {
                continue;
            }
            let now = Instant::now();
            due.retain(|it| is_evacuating || retries.get(&it.id).is_none_or(|(at, _)| *at <= now));
            let room = Room { left: headroom().into(), headroom, margin: 2 * segment_bytes };
            let mut evacuation = Evacuation::Idle;
            for (queue, error) in self.convert_all(&state, due, &room, is_evacuating).await {
                let delay = retries.get(&queue.id).map_or(CHECK_INTERVAL, |(_, delay)| *delay * 2);
                let delay = delay.min(MAX_RETRY_DELAY);
                retries.insert(queue.id, (Instant::now() + delay, delay));
                tracing::warn!(vhost = %queue.vhost, queue = %queue.name, error,
                    "failed to convert a classic queue, which keeps serving from one copy; retrying");
                evacuation = Evacuation::Failed(format!(
                    "failed to convert queue '{}' in vhost '{}': {error}",
                    queue.name, queue.vhost
                ));
            }
            if is_evacuating {
                *self.evacuation.lock() = evacuation;
            }
        }
    }

    /// Converts the `queues` that have room, or with `is_forced` tries all. Returns the failures.
    async fn convert_all(
        &self,
        state: &State,
        queues: Vec<Arc<Queue>>,
        room: &Room<'_>,
        is_forced: bool,
    ) -> Vec<(Arc<Queue>, String)> {
        let Some(first) = queues.first() else { return Vec::new() };
        let room_on_peers =
            if is_forced { u64::MAX } else { self.room_on_peers(state, first.id).await };
        let mut sources = Vec::new();
        for queue in queues.into_iter().filter(|it| room_on_peers > 0 || state.keeps_history(it)) {
            sources.extend(Source::measure(&self.services, state, queue).await);
        }
        sources.sort_by_key(|source| source.bytes);
        // Without a history, a conversion gains nothing unless the group can then grow.
        let mut total = room.margin;
        sources.retain(|source| {
            total += source.bytes;
            (total <= room_on_peers || state.keeps_history(&source.queue))
                && (is_forced || room.fits(total - room.margin))
        });
        let large = sources.split_off(sources.partition_point(|it| it.bytes <= SMALL_BYTES));
        let (mut converted, mut failures) = (0_usize, Vec::new());
        for (sources, concurrency) in [(sources, MAX_CONCURRENT), (large, 1)] {
            let conversions: Vec<_> = sources
                .into_iter()
                .map(|source| async move {
                    if !is_forced && self.is_capacity_low() {
                        return None;
                    }
                    let result = Conversion { source: &source, room }.run().await;
                    Some(result.map_err(|error| (source.queue, error)))
                })
                .collect();
            let results = futures_util::stream::iter(conversions).buffer_unordered(concurrency);
            for result in results.collect::<Vec<_>>().await.into_iter().flatten() {
                match result {
                    Ok(()) => converted += 1,
                    Err(failure) => failures.push(failure),
                }
            }
        }
        if converted > 0 {
            tracing::info!(
                queues = converted,
                "converted classic queues, which can now get further copies"
            );
        }
        failures
    }

    /// A group takes more of the capacity for queues than one copy, so converting them all could
    /// make the cluster refuse the declarations of applications.
    fn is_capacity_low(&self) -> bool {
        let metadata = &self.services.metadata;
        let capacity = metadata.local_node.capacity.load(Ordering::Relaxed);
        let [queues, _] = metadata.state().capacity_reports(capacity);
        queues.usage.is_low()
    }

    /// The bytes for which enough running peers have room to complete a group.
    async fn room_on_peers(&self, state: &State, any_queue: QueueId) -> u64 {
        let mut rooms: Vec<u64> = (self.services.reconciler.fetch_headroom(any_queue).await)
            .into_iter()
            .filter(|(node, _)| state.node(*node).is_some_and(|it| it.accepts_new_queues()))
            .map(|(_, bytes)| bytes)
            .collect();
        rooms.sort_unstable();
        let needed = (1..MIN_GROUP_SIZE).map(|_| rooms.pop().unwrap_or(0));
        needed.min().unwrap_or(0)
    }

    /// Deletes the journals from retirements whose queues have all left. Returns whether that is done.
    async fn delete_empty_journals(&self, state: &State) -> bool {
        let (metadata, mut is_done) = (&self.services.metadata, true);
        for journal in state.journals().filter(|it| it.nodes().eq([metadata.local_id()])) {
            if journal.is_from_retirement()
                && state.queues_in_journal(&journal.name).next().is_none()
            {
                let change = JournalChange::Delete { name: Arc::clone(&journal.name) };
                is_done &= metadata.submit(Command::ChangeJournal(change)).await.is_ok();
            }
        }
        is_done
    }
}
