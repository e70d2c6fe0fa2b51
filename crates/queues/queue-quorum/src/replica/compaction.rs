//! Compaction: moves the remaining messages out of mostly released records, so that the journal can
//! reclaim them.
//!
//! ```text
//!  log purged ─► pick a container ─► read live bodies ─► store each in its own record
//!                     ▲                  │ unreadable:           │ durable:
//!                     │                  │ keep the container    │ release the container
//!                     └──────────────────┴───────────────────────┘
//! ```
//!
//! A compaction continues across the installation of a snapshot, which can release messages of the
//! container but never revives or moves any.

use std::collections::BTreeMap;
use std::sync::Arc;

use journal::op::Payload;
use model::id::{QueueId, Seq};
use model::message::Message;
use queue_shard::command::{Batch, Command};
use queue_shard::context::ShardContext;
use queue_shard::memory::PoolKind;
use queue_shard::spec::QueueSpec;

use super::read::{MAX_READ_BYTES, ReadResult};
use super::{LeaderState, Replica};
use crate::body_index::{BodyLocation, encode_body_key};
use crate::queue::{QuorumEvent, RaftEvent};

/// Messages being relocated from a container to single-message records.
#[derive(Debug)]
pub struct Compaction {
    /// First sequence number of the container.
    first: Seq,
    messages: Vec<Seq>,
}

impl Replica {
    /// Starts compacting the next candidate, unless a compaction is already running.
    pub(crate) fn start_compaction(&mut self, cx: &mut ShardContext, queue: QueueId) {
        if self.compacting.is_some() {
            return;
        }
        let body_index = self.body_index.lock();
        // Retention is about to release the rest of a stream's oldest container.
        let oldest = self.machine.stream().and_then(|stream| stream.messages_from(0).next());
        let from = oldest.map_or(Seq(0), |message| message.seq);
        let Some((first, count)) = body_index.compaction_candidate(from) else { return };
        let locations = self.live_messages(first, count);
        let locations: Vec<(Seq, BodyLocation)> = locations
            .filter_map(|seq| body_index.locate(seq).map(|location| (seq, location)))
            .collect();
        drop(body_index);
        let Some(memory) = cx.reserve(PoolKind::Reads, queue, MAX_READ_BYTES) else { return };
        self.compacting = Some(first);
        self.start_read(cx, queue, locations, true, memory);
    }

    pub(super) fn live_messages(&self, first: Seq, count: u32) -> impl Iterator<Item = Seq> + '_ {
        (first.0..first.0 + u64::from(count)).map(Seq).filter(|seq| self.is_live(*seq))
    }

    pub(super) fn is_live(&self, seq: Seq) -> bool {
        let is_deferred = |leader: &LeaderState| leader.deliveries.keeps(seq);
        self.machine.is_live(seq) || self.leader.as_ref().is_some_and(is_deferred)
    }

    /// Stores the bodies read from a container in records of their own.
    /// [`Replica::on_compaction_stored`] follows when they are durable.
    pub(crate) fn on_compaction_read(
        &mut self,
        cx: &ShardContext,
        spec: &QueueSpec,
        bodies: Vec<(Seq, ReadResult)>,
    ) {
        let (Some(records), Some(first)) = (&self.group.records, self.compacting) else { return };
        let mut messages: BTreeMap<Seq, Message> =
            bodies.into_iter().filter_map(|(seq, message)| Some((seq, message.ok()?))).collect();
        messages.retain(|seq, _| self.is_live(*seq));
        let is_complete = match self.body_index.lock().count(first) {
            Some(count) => self.live_messages(first, count).all(|seq| messages.contains_key(&seq)),
            None => true,
        };
        if !is_complete {
            tracing::error!(queue = %spec.name, vhost = %spec.vhost, %first,
                "failed to read a quorum queue record; skipping its compaction");
            self.body_index.lock().mark_unreadable(first);
            self.compacting = None;
            return;
        }
        let compaction = Compaction { first, messages: messages.keys().copied().collect() };
        let payload = |(seq, message)| (encode_body_key(seq, false), Payload::Message(message));
        let (queue, keyspace, inbox) = (spec.id, self.keyspace, Arc::clone(&cx.inbox));
        records.relocate(messages.into_iter().map(payload).collect(), move |positions| {
            let input = RaftEvent::Compacted { compaction, positions };
            let event = QuorumEvent::Raft { keyspace, input };
            inbox.post(Batch::single(Command::internal(queue, event)));
        });
    }

    /// Updates the index once the relocated bodies are durable.
    pub(crate) fn on_compaction_stored(
        &mut self,
        cx: &mut ShardContext,
        queue: QueueId,
        compaction: &Compaction,
        positions: &[Seq],
    ) {
        let relocated = compaction.messages.iter().copied().zip(positions.iter().copied());
        self.body_index.lock().on_compacted(compaction.first, relocated, |seq| self.is_live(seq));
        self.compacting = None;
        self.start_compaction(cx, queue);
    }
}
