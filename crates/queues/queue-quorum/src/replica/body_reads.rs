//! Loads the bodies that the leader's deliveries and dead letters wait for, one read at a time.
//!
//! A body that the local journal cannot return is left to `fetch`.

use std::collections::{BTreeMap, BTreeSet};

use model::id::Seq;
use model::time::{Millis, Timestamp};
use queue_core::queue::Queue;
use queue_shard::body_cache::CachedBody;
use queue_shard::context::ShardContext;
use queue_shard::memory::PoolKind;
use queue_shard::read_retry::{READ_RETRY_DELAY, ReadAction};
use queue_shard::spec::QueueSpec;

use super::{MAX_READ_MESSAGES, Replica, read};
use crate::body_index::BodyLocation;
use crate::replica_host::ReplicaHost;

/// Delay before retrying the read of a record that was not yet durable.
const DURABILITY_DELAY: Millis = Millis(20);

/// Outlasts a term, because the result of a read arrives in any case.
#[derive(Debug, Default)]
pub(super) struct BodyReads {
    /// The bodies being read, with their locations when the read started.
    pending: Option<Vec<(Seq, BodyLocation)>>,
    /// When to retry a read of records that failed or were not yet durable.
    retry_at: Option<Timestamp>,
}

impl BodyReads {
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.retry_at
    }

    /// Allows the next read if its delay has passed.
    pub(super) fn run_timer(&mut self, now: Timestamp) {
        self.retry_at.take_if(|due| *due <= now);
    }
}

impl Replica {
    /// Reads the bodies that queued deliveries and dead letters need, with read-ahead.
    pub(super) fn read_bodies(&mut self, cx: &mut ShardContext, spec: &QueueSpec) {
        let Some(leader) = &self.leader else { return };
        if self.reads.pending.is_some()
            || self.reads.retry_at.is_some()
            || cx.memory.is_waiting(PoolKind::Reads, spec.id)
        {
            return;
        }
        let body_index = self.body_index.lock();
        let waiting = leader.deliveries.waiting();
        let dead_letters = leader.forwarder.missing_bodies();
        let ahead = self.machine.queue().into_iter().flat_map(Queue::upcoming);
        let ahead = ahead.take(MAX_READ_MESSAGES).map(|(seq, _)| seq);
        let needed = waiting.chain(dead_letters).map(|seq| (seq, None));
        let read_ahead_limit = cx.cache_free_bytes().min(read::MAX_READ_BYTES);
        let mut batch = read::ReadBatch::new(leader.proposals.target_entry_bytes());
        let mut locate = body_index.locator();
        for (seq, read_ahead_limit) in needed.chain(ahead.map(|seq| (seq, Some(read_ahead_limit))))
        {
            if self.bodies.get(seq).is_some() || self.fetch.contains(seq) {
                continue;
            }
            let Some(location) = locate(seq) else {
                if self.is_live(seq) {
                    // Journal recovery has dropped the record as corrupt.
                    self.fetch.require(seq, cx.now);
                }
                continue;
            };
            let size = self.machine.store().message_size(seq).unwrap_or(0);
            let only_ahead = read_ahead_limit.is_some() && batch.is_empty();
            let limit = read_ahead_limit.unwrap_or(read::MAX_READ_BYTES);
            if only_ahead || !batch.add_at(&body_index, (seq, location), size, limit) {
                break;
            }
        }
        // Groups and priorities deliver the neighbours of a message later. Reading them now saves a read
        // for each, but must leave room for the messages that are known to come next.
        let room =
            cx.cache_free_bytes().saturating_sub(cx.budget.cached / 4).min(read::MAX_READ_BYTES);
        if self.machine.queue().is_some() {
            batch.complete_records(&body_index, room, |seq| {
                let is_missing = self.bodies.get(seq).is_none() && !self.fetch.contains(seq);
                is_missing.then(|| locate(seq).zip(self.machine.store().message_size(seq)))?
            });
        }
        drop(locate);
        drop(body_index);
        if batch.is_empty() {
            return;
        }
        let (locations, bytes) = batch.finish();
        let Some(memory) = cx.reserve(PoolKind::Reads, spec.id, bytes) else { return };
        self.reads.pending = Some(locations.clone());
        self.counters.disk_reads += locations.len() as u64;
        self.start_read(cx, spec.id, locations, false, memory);
    }

    /// Handles a completed journal read.
    pub(crate) fn on_read(
        &mut self,
        cx: &mut ShardContext,
        host: &dyn ReplicaHost,
        spec: &QueueSpec,
        bodies: Vec<(Seq, read::ReadResult)>,
    ) {
        let requested: BTreeMap<Seq, BodyLocation> =
            self.reads.pending.take().into_iter().flatten().collect();
        let Some(leader) = &self.leader else { return };
        let body_index = self.body_index.lock();
        let (mut unreadable, mut to_log) = (BTreeSet::new(), None);
        for (seq, result) in bodies {
            match result {
                // A message that was read ahead may have been released meanwhile.
                Ok(_) if !self.machine.is_live(seq) && !leader.deliveries.needs(seq) => {}
                Ok(message) if self.bodies.get(seq).is_none() => {
                    self.bodies.insert(seq, CachedBody { message, journalled: true });
                }
                Ok(_) => {}
                // Compaction moved the body during the read; it will be read again.
                Err(_) if body_index.locate(seq) != requested.get(&seq).copied() => {}
                Err((_, ReadAction::GiveUp)) => {
                    unreadable.insert(seq);
                }
                Err((error, action)) => {
                    self.fetch.request(seq);
                    self.reads.retry_at = Some(cx.now + Millis::from(READ_RETRY_DELAY));
                    to_log = to_log.or((action == ReadAction::LogAndRetry).then_some(error));
                }
            }
        }
        drop(body_index);
        if let Some(error) = to_log {
            tracing::error!(
                queue = %spec.name, vhost = %spec.vhost, %error,
                "deliveries are waiting for a message that cannot be read; check this node's disk"
            );
        }
        if !unreadable.is_empty() && cx.journal.durable() < self.applied_lsn {
            // A new leader may have applied entries that are durable on a majority but not yet
            // locally.
            self.reads.retry_at = Some(cx.now + DURABILITY_DELAY);
            return;
        }
        self.fetch_unreadable(cx, host, spec, unreadable);
        self.resume(cx, spec);
    }
}
