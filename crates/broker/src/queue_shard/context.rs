//! State shared by the queues of a shard: outgoing events, the next journal write, memory
//! accounting and handles to other components.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use journal::error::ReadError;
use journal::op::Op;
use memory_budget::Reservation;
use model::id::{NodeId, QueueId, Seq, StreamId};
use model::message::Message;
use model::time::Timestamp;
use queue_core::effect::Effect;
use tokio::sync::mpsc::UnboundedSender;

use crate::queue_quorum::body_fetch;
use crate::queue_quorum::body_index::BodyLocation;
use crate::queue_rpc::cluster_handle::ClusterHandle;
use crate::queue_rpc::command;
use crate::queue_shard::body_cache::{self, MemoryUsage};
use crate::queue_shard::command::{Batch, Command, DeleteConditions};
use crate::queue_shard::discards::Discards;
use crate::queue_shard::inbox::Inbox;
use crate::queue_shard::memory::ShardMemory;
use crate::queue_shard::outboxes::Outboxes;
use crate::queue_shard::router::Router;
use crate::queue_shard::shards::Shards;
use crate::queue_shard::storage::ShardStorage;
use crate::queue_shard::totals::Counters;

/// Number of read buffers that may stay pinned regardless of the cache budget, so that short-lived
/// messages are not copied.
const MIN_PINNED_BUFFERS: u64 = 16;

/// A request from a shard to the queue reaper.
#[derive(Debug)]
pub(crate) enum DeleteRequest {
    /// Deletes the queue if the conditions still hold.
    Queue { queue: QueueId, conditions: DeleteConditions },
}

/// The shard state that is passed to every queue operation.
#[derive(Debug)]
pub(crate) struct ShardContext {
    /// The time at the start of the current batch.
    pub(crate) now: Timestamp,
    pub(crate) discards: Arc<Discards>,
    pub(crate) outboxes: Outboxes,
    /// Operations for the next journal write.
    pub(crate) ops: Vec<Op>,
    /// Scratch buffer for state machine effects; empty between commands.
    pub(crate) effects: Vec<Effect>,
    /// Counts not yet added to the node's totals.
    pub(crate) pending_counters: Counters,
    /// Memory used by the bodies of all queues of the shard.
    pub(crate) usage: MemoryUsage,
    /// The limits for `usage`.
    pub(crate) budget: MemoryUsage,
    /// The queue that pins each read buffer, oldest first.
    pub(crate) pinned_buffers: VecDeque<QueueId>,
    /// How far deliveries to one consumer may be ahead of its socket, in bytes.
    pub(crate) consumer_window: u32,
    pub(crate) memory: ShardMemory,
    pub(crate) journal: Arc<dyn ShardStorage>,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) router: Arc<Router>,
    pub(crate) cluster: Arc<dyn ClusterHandle>,
    /// How long a publish may wait for the leader of a quorum queue.
    pub(crate) publish_timeout: model::time::Millis,
    pub(crate) delete_requests: UnboundedSender<DeleteRequest>,
}

impl ShardContext {
    /// Whether memory-only bodies exceed their budget, so that new transient messages must be
    /// spilled to the journal.
    pub(crate) fn should_spill(&self) -> bool {
        self.usage.memory_only > self.budget.memory_only
    }

    /// Bytes that may be read ahead without overfilling the cache.
    pub(crate) fn cache_free_bytes(&self) -> u64 {
        self.budget.cached.saturating_sub(self.usage.cached)
    }

    /// Whether cached journalled bodies exceed their budget.
    pub(crate) fn should_evict(&self) -> bool {
        self.usage.cached > self.budget.cached
    }

    /// If too many read buffers are pinned, removes the oldest pin and returns the queue that must
    /// detach its bodies. Pinned buffers may use as much memory as the cache budget.
    pub(crate) fn pop_excess_pin(&mut self) -> Option<QueueId> {
        let max_buffers =
            (self.budget.cached / body_cache::READ_BUFFER_BYTES as u64).max(MIN_PINNED_BUFFERS);
        if self.pinned_buffers.len() as u64 <= max_buffers {
            return None;
        }
        self.pinned_buffers.pop_front()
    }

    pub(crate) fn request_delete(&self, request: DeleteRequest) {
        // The send fails only during shutdown.
        drop(self.delete_requests.send(request));
    }

    /// Reads bodies of a classic queue on a blocking thread and posts them to the shard's inbox.
    pub(crate) fn read_bodies(&self, queue: QueueId, seqs: Vec<Seq>, memory: Reservation) {
        let inbox = Arc::clone(&self.inbox);
        let requested = seqs.clone();
        let callback = Box::new(move |results: Vec<Result<Bytes, ReadError>>| {
            let bodies = requested
                .into_iter()
                .zip(results)
                .map(|(seq, result)| match result {
                    Ok(bytes) => (seq, Some(bytes)),
                    Err(error) => {
                        tracing::debug!(%queue, %seq, %error, "failed to read message from the journal");
                        (seq, None)
                    }
                })
                .collect();
            inbox.post(Batch::single(Command::BodiesRead { queue, bodies }));
            drop(memory);
        });
        Arc::clone(&self.journal).read_in_background(queue.into(), seqs, callback);
    }

    /// Reads bodies from a quorum queue replica's log on a blocking thread and posts them to the
    /// shard's inbox. `locations` must be sorted by location.
    pub(crate) fn read_replica_bodies(
        &self,
        queue: QueueId,
        stream: StreamId,
        locations: Vec<(Seq, BodyLocation)>,
        compact: bool,
        memory: Reservation,
    ) {
        let inbox = Arc::clone(&self.inbox);
        let mut positions: Vec<Seq> =
            locations.iter().map(|(_, location)| location.position).collect();
        positions.dedup();
        let requested = positions.clone();
        let callback = Box::new(move |results: Vec<Result<Bytes, ReadError>>| {
            let bodies = extract_bodies(&positions, results, &locations, queue);
            inbox.post(Batch::single(Command::ReplicaBodiesRead {
                queue,
                stream,
                bodies,
                compact,
            }));
            drop(memory);
        });
        Arc::clone(&self.journal).read_in_background(stream, requested, callback);
    }

    /// Reads one body on a blocking thread and passes it to `callback`.
    pub(crate) fn read_replica_body(
        &self,
        queue: QueueId,
        stream: StreamId,
        location: (Seq, BodyLocation),
        callback: impl FnOnce(Option<Message>) + Send + 'static,
    ) {
        let positions = vec![location.1.position];
        let requested = positions.clone();
        let callback = Box::new(move |results: Vec<Result<Bytes, ReadError>>| {
            let mut bodies = extract_bodies(&positions, results, &[location], queue);
            callback(bodies.pop().and_then(|(_, body)| body));
        });
        Arc::clone(&self.journal).read_in_background(stream, requested, callback);
    }

    /// Reads the bodies at `locations` on a blocking thread and sends them, together with
    /// `available`, to the replica on node `to`. See [`body_fetch::build_response`] for the size
    /// limit.
    pub(crate) fn serve_bodies(
        &self,
        queue: QueueId,
        stream: StreamId,
        to: NodeId,
        mut available: Vec<(Seq, Option<Message>)>,
        locations: Vec<(Seq, BodyLocation)>,
        missing_is_final: bool,
    ) {
        let cluster = Arc::clone(&self.cluster);
        let respond = move |bodies| {
            cluster.send_bodies(to, queue, body_fetch::build_response(bodies, missing_is_final))
        };
        if locations.is_empty() {
            return respond(available);
        }
        let mut positions: Vec<Seq> =
            locations.iter().map(|(_, location)| location.position).collect();
        positions.dedup();
        let requested = positions.clone();
        let callback = Box::new(move |results: Vec<Result<Bytes, ReadError>>| {
            available.extend(extract_bodies(&positions, results, &locations, queue));
            respond(available);
        });
        Arc::clone(&self.journal).read_in_background(stream, requested, callback);
    }
}

/// Extracts the bodies at the sorted `locations` from the records read at `positions`. An
/// unreadable record yields `None` for each of its bodies.
fn extract_bodies(
    positions: &[Seq],
    results: Vec<Result<Bytes, ReadError>>,
    locations: &[(Seq, BodyLocation)],
    queue: QueueId,
) -> Vec<(Seq, Option<Message>)> {
    let mut bodies = Vec::with_capacity(locations.len());
    let mut rest = locations;
    for (position, record) in positions.iter().zip(results) {
        let count = rest.iter().take_while(|(_, location)| location.position == *position).count();
        let (in_record, tail) = rest.split_at(count);
        rest = tail;
        let messages = record.ok().and_then(|bytes| decode_messages(bytes, in_record));
        if messages.is_none() {
            tracing::debug!(%queue, %position, "failed to read message bodies from a journal record");
        }
        let mut messages = messages.into_iter().flatten();
        bodies.extend(in_record.iter().map(|(seq, _)| (*seq, messages.next())));
    }
    bodies
}

/// Decodes the messages at `locations`, which must all be in `record`.
fn decode_messages(record: Bytes, locations: &[(Seq, BodyLocation)]) -> Option<Vec<Message>> {
    let ordinals: Option<Vec<u32>> =
        locations.iter().map(|(_, location)| location.ordinal).collect();
    match ordinals {
        Some(ordinals) => {
            let record_len = record.len();
            let messages = command::messages_at(record, &ordinals).ok()?;
            // The cache counts only the messages, so a few must not keep a large record alive.
            let is_sparse =
                messages.iter().map(Message::encoded_len).sum::<usize>() < record_len / 2;
            Some(if is_sparse { messages.iter().map(Message::detach).collect() } else { messages })
        }
        None => Message::decode(record).ok().map(|message| vec![message]),
    }
}
