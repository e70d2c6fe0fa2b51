//! The part of a classic queue in its conversion to a Raft group, which the crate `converter` drives.
//!
//! ```text
//!  Serving ── Read ──► Copying ── Seal ──► Sealed ── nothing in flight ──► Frozen ──► handed over
//!     ▲                   │                  │                               │
//!     └───────────────────┴───── Abandon ────┴───────────────────────────────┘
//! ```
//!
//! A sealed queue holds the commands of this node, and ignores those of other nodes, which resend
//! them. A frozen one has also exported its state, and must not change it.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use journal::error::ReadError;
use model::id::{NodeId, QueueId, Seq};
use queue_shard::command::{Batch, Command, Enqueue, QueueOp, send_reply};
use queue_shard::context::ShardContext;
use queue_shard::conversion::RunningQueue;
use queue_shard::forwarder::Forwarder;
use queue_shard::queue_type::{Enqueued, Publisher};
use queue_shard::rpc::client::QueueClient;
use tokio::sync::oneshot;

use crate::ClassicQueue;
use crate::local_queues::ClassicQueues;

/// Limits of one [`Step::Read`].
const MAX_READ_MESSAGES: usize = 4096;
const MAX_READ_BYTES: u64 = 4 << 20;

/// A request of the converter. A queue that is not running drops it.
#[derive(Debug)]
pub enum Step {
    /// Reads the next messages in all states, and records the progress so far.
    Read { from: Seq, percent: u8, reply_tx: oneshot::Sender<Bodies> },
    /// Seals the queue, and returns its state once nothing is in flight. Repeat it until then.
    /// Unless it `is_patient`, dead letters in flight are ignored, and the group forwards them again.
    Seal { is_patient: bool, reply_tx: oneshot::Sender<Option<Box<RunningQueue>>> },
    /// Serves the queue again.
    Abandon,
    /// The queue is a Raft group. The shard of a named journal learns that in no other way.
    Complete,
}

/// The result of [`Step::Read`].
#[derive(Debug)]
pub struct Bodies {
    /// The encoded messages. The record of one that has left the queue meanwhile is missing.
    pub messages: Vec<(Seq, Result<Bytes, ReadError>)>,
    /// Where to continue.
    pub next: Seq,
    /// Whether the queue had no later message.
    pub is_last: bool,
    /// The highest sequence number that the queue had assigned.
    pub last_seq: Seq,
}

/// How far a queue's conversion has come.
#[derive(Debug)]
pub(crate) enum Stage {
    Serving,
    Copying { percent: u8 },
    Sealed(Box<Held>),
    Frozen(Box<Held>),
}

/// What has arrived for a sealed queue. The windows of the connections bound it.
#[derive(Debug, Default)]
pub(crate) struct Held {
    batches: Vec<Batch>,
    /// The nodes that have disconnected.
    pub(crate) lost_nodes: BTreeSet<NodeId>,
}

impl Stage {
    pub(crate) fn is_sealed(&self) -> bool {
        matches!(self, Self::Sealed(_) | Self::Frozen(_))
    }

    pub(crate) fn is_frozen(&self) -> bool {
        matches!(self, Self::Frozen(_))
    }

    pub(crate) fn held(&mut self) -> Option<&mut Held> {
        if let Self::Sealed(held) | Self::Frozen(held) = self { Some(held) } else { None }
    }

    pub(crate) fn percent(&self) -> Option<u8> {
        match self {
            Self::Serving => None,
            Self::Copying { percent } => Some(*percent),
            Self::Sealed(_) | Self::Frozen(_) => Some(100),
        }
    }

    /// Returns to [`Self::Serving`].
    fn take_held(&mut self) -> Held {
        std::mem::replace(self, Self::Serving).held().map_or_default(std::mem::take)
    }
}

impl ClassicQueue {
    pub(crate) fn hold_publish(&mut self, publisher: Publisher<'_>, enqueue: Enqueue) -> Enqueued {
        let bytes = if publisher.is_charged { enqueue.in_flight_bytes() } else { 0 };
        // The source of a forwarded message keeps it, and tries again. That may be this queue.
        if let Some(held) = self.stage.held().filter(|_| !enqueue.is_forwarded()) {
            let (connection, commands) =
                (publisher.connection.cloned(), vec![Command::Publish(enqueue)]);
            held.batches.push(Batch { connection, bytes, commands });
        }
        Enqueued::Deferred { bytes }
    }

    fn read_bodies(&self, cx: &ShardContext, from: Seq, reply_tx: oneshot::Sender<Bodies>) {
        let last_seq = Seq(self.persistence.next_seq().0 - 1);
        let is_last = self.state_machine.loaded_until(from).is_none();
        let mut bodies = Bodies { messages: Vec::new(), next: from, is_last, last_seq };
        let (mut on_disk, mut bytes) = (Vec::new(), 0);
        for (count, (seq, meta, _)) in self.state_machine.browse(from).enumerate() {
            if count == MAX_READ_MESSAGES || bytes >= MAX_READ_BYTES {
                bodies.is_last = false;
                break;
            }
            (bodies.next, bytes) = (seq.next(), bytes + meta.size());
            // A body that is not cached is durable.
            match self.bodies.get(seq) {
                Some(body) => {
                    let mut encoded = BytesMut::with_capacity(body.message.encoded_len());
                    body.message.encode_into(&mut encoded);
                    bodies.messages.push((seq, Ok(encoded.freeze())));
                }
                None => on_disk.push(seq),
            }
        }
        let requested = on_disk.clone();
        let on_read = Box::new(move |records: Vec<_>| {
            bodies.messages.extend(on_disk.into_iter().zip(records));
            bodies.messages.sort_unstable_by_key(|(seq, _)| *seq);
            send_reply(reply_tx, bodies);
        });
        Arc::clone(&cx.journal).read_in_background(self.keyspace(), requested, on_read);
    }

    /// Whether a delivery, a reply or a page waits for the disk.
    fn is_busy(&self) -> bool {
        !self.outgoing.is_empty()
            || !self.paging.is_idle()
            || self.state_machine.loaded_until(Seq(0)).is_some()
    }
}

impl ClassicQueues {
    pub(super) fn convert(&mut self, cx: &mut ShardContext, id: QueueId, step: Step) {
        let is_paired = self.is_paired;
        let Some(queue) = self.mark_dirty(cx, id) else { return };
        match step {
            Step::Read { from, percent, reply_tx } => {
                if !queue.stage.is_sealed() {
                    queue.stage = Stage::Copying { percent };
                }
                queue.read_bodies(cx, from, reply_tx);
            }
            Step::Seal { is_patient, reply_tx } => {
                queue.stage = Stage::Sealed(Box::new(queue.stage.take_held()));
                queue.flush_dead_letters(cx);
                let is_busy = queue.is_busy() || (is_patient && queue.forwarder.has_in_flight());
                send_reply(reply_tx, if is_busy { None } else { self.freeze(id) });
            }
            Step::Abandon => {
                let Held { batches, lost_nodes } = queue.stage.take_held();
                cx.resumed.extend(batches);
                for node in lost_nodes {
                    self.on_node_lost(cx, node, id);
                }
            }
            Step::Complete if is_paired => self.drop_converted(cx, id, None),
            Step::Complete => {}
        }
    }

    fn freeze(&mut self, id: QueueId) -> Option<Box<RunningQueue>> {
        let queue = self.queues.get_mut(&id)?;
        queue.stage = Stage::Frozen(Box::new(queue.stage.take_held()));
        let mut running = Box::new(RunningQueue {
            settings: queue.spec.settings.clone(),
            queue: queue.state_machine.clone(),
            last_seq: Seq(queue.persistence.next_seq().0 - 1),
            subscriptions: Vec::new(),
            cancelled: Vec::new(),
            gets: Vec::new(),
            moves: Vec::new(),
            senders: self.remote_clients.senders(id),
            confirmed_targets: queue.forwarder.confirmed_targets(),
        });
        queue.holders.export(self.transport.local_boot(), &mut running);
        Some(running)
    }

    /// Returns `op` unless the queue is sealed and `op` could change it.
    pub(super) fn hold_if_sealed(
        &mut self,
        cx: &mut ShardContext,
        id: QueueId,
        op: QueueOp,
    ) -> Option<QueueOp> {
        let Some(queue) = self.queues.get_mut(&id) else { return Some(op) };
        let Some(held) = queue.stage.held() else { return Some(op) };
        match op {
            QueueOp::Request(..) | QueueOp::Consume(_) | QueueOp::Configure(_) => {
                held.batches.push(Batch::single(Command::Queue(id, op)));
            }
            QueueOp::RemoteCommands { .. } => {}
            QueueOp::Tick => queue.schedule.deadline = None,
            // The held commands then find no queue.
            QueueOp::Remove => {
                self.convert(cx, id, Step::Abandon);
                return Some(op);
            }
            op => return Some(op),
        }
        None
    }

    /// Drops a queue that a Raft group continues. `client` gets the consumers of this node, and the
    /// held commands follow.
    pub(super) fn drop_converted(
        &mut self,
        cx: &mut ShardContext,
        id: QueueId,
        client: Option<&mut QueueClient>,
    ) {
        let Some(mut queue) = self.queues.remove(&id) else { return };
        cx.unschedule(id, queue.schedule.deadline);
        self.remote_clients.remove_queue(id);
        let held = queue.stage.take_held().batches.into_iter();
        cx.resumed.extend(held.filter(|batch| batch.configured_queue().is_none()));
        std::mem::take(&mut queue.holders).hand_over(
            &mut cx.outboxes,
            &queue.state_machine,
            client,
        );
        queue.forwarder = Forwarder::default();
        queue.drop_if_forwarded(cx);
    }
}
