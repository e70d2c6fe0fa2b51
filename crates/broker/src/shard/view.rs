//! What a shard shows of its queues.

use amq_protocol_types::FieldTable;
use amqp::request::ChannelId;
use model::id::{ConnectionId, ConsumerId, NodeId, QueueId};
use queue::queue::Queue;

use crate::shard::capacity::Capacity;
use crate::shard::head_timestamp::HeadTimestamp;
use crate::totals::Counters;

/// One queue, now.
#[derive(Debug, Clone)]
pub(crate) struct QueueView {
    pub(crate) id: QueueId,
    pub(crate) ready: u64,
    pub(crate) unsettled: u64,
    pub(crate) ready_bytes: u64,
    pub(crate) unsettled_bytes: u64,
    /// Of a quorum queue: messages that came back and wait, and their bytes.
    pub(crate) delayed: u64,
    pub(crate) delayed_bytes: u64,
    /// Messages that are dead and stay until their targets have them.
    pub(crate) dead: u64,
    pub(crate) dead_bytes: u64,
    /// Messages whose bodies are in memory, and the bytes of these.
    pub(crate) in_memory: u64,
    pub(crate) in_memory_bytes: u64,
    /// Messages that a restart would drop.
    pub(crate) transient: Tally,
    /// Arrival time of the oldest ready message, in milliseconds since the Unix epoch.
    pub(crate) oldest_ready_at: Option<u64>,
    /// Time of the earliest unsettled delivery, in the same unit.
    pub(crate) oldest_unsettled_at: Option<u64>,
    pub(crate) head_timestamp: HeadTimestamp,
    pub(crate) capacity: Capacity,
    /// Consumers that are suspended because they did not settle in time.
    pub(crate) timed_out: Vec<ConsumerId>,
    /// This is the last known state of a quorum queue that has no leader.
    pub(crate) is_leaderless: bool,
    /// The state machine version of a quorum queue.
    pub(crate) machine_version: Option<u8>,
    /// Time from proposal to commit of the last entry of a quorum queue led by this node.
    pub(crate) commit_latency: Option<std::time::Duration>,
    pub(crate) consumers: Vec<ConsumerView>,
    pub(crate) active: Option<ConsumerId>,
    /// Of a quorum queue: the term in which this node leads it, if it does.
    pub(crate) term: Option<u64>,
    /// Of a quorum queue: its members with and without a vote.
    pub(crate) voters: Vec<NodeId>,
    pub(crate) learners: Vec<NodeId>,
    pub(crate) counters: Counters,
    /// When it last did anything, in milliseconds since the Unix epoch.
    pub(crate) used_at: u64,
}

impl QueueView {
    /// The part that the state machine of any queue type knows.
    pub(crate) fn of(id: QueueId, queue: &Queue, consumers: Vec<ConsumerView>) -> Self {
        let arrived_at = queue.oldest_ready().and_then(|seq| queue.arrived_at(seq));
        let ids = consumers.iter().map(|consumer| consumer.id);
        Self {
            ready: queue.ready(),
            unsettled: queue.unsettled(),
            ready_bytes: queue.ready_bytes(),
            unsettled_bytes: queue.unsettled_bytes(),
            delayed: queue.delayed(),
            delayed_bytes: queue.delayed_bytes(),
            dead: queue.dead(),
            dead_bytes: queue.dead_bytes(),
            oldest_ready_at: arrived_at.map(|at| at.0),
            oldest_unsettled_at: queue.unsettled_since().map(|at| at.0),
            timed_out: ids.filter(|id| queue.overdue(*id) > 0).collect(),
            consumers,
            ..Self::empty(id)
        }
    }

    /// A queue that nothing is known of.
    pub(crate) fn empty(id: QueueId) -> Self {
        Self {
            id,
            ready: 0,
            unsettled: 0,
            ready_bytes: 0,
            unsettled_bytes: 0,
            delayed: 0,
            delayed_bytes: 0,
            dead: 0,
            dead_bytes: 0,
            in_memory: 0,
            in_memory_bytes: 0,
            transient: Tally::default(),
            oldest_ready_at: None,
            oldest_unsettled_at: None,
            head_timestamp: HeadTimestamp::Known(None),
            capacity: Capacity::default(),
            timed_out: Vec::new(),
            is_leaderless: false,
            machine_version: None,
            commit_latency: None,
            consumers: Vec::new(),
            active: None,
            term: None,
            voters: Vec::new(),
            learners: Vec::new(),
            counters: Counters::default(),
            used_at: 0,
        }
    }
}

/// A number of messages and the size of their bodies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

impl Tally {
    pub(crate) fn add(&mut self, messages: u64, bytes: u64) {
        self.messages += messages;
        self.bytes += bytes;
    }

    pub(crate) fn remove(&mut self, messages: u64, bytes: u64) {
        self.messages -= messages;
        self.bytes -= bytes;
    }
}

/// One consumer, now.
#[derive(Debug, Clone)]
pub(crate) struct ConsumerView {
    pub(crate) id: ConsumerId,
    pub(crate) connection: ConnectionId,
    pub(crate) channel: ChannelId,
    pub(crate) tag: String,
    pub(crate) no_ack: bool,
    pub(crate) exclusive: bool,
    pub(crate) prefetch: u16,
    pub(crate) arguments: FieldTable,
    pub(crate) user: std::sync::Arc<str>,
    /// Its time-out in milliseconds, if it has one.
    pub(crate) timeout: Option<u64>,
}

/// A whole shard, now.
#[derive(Debug, Clone)]
pub(crate) struct ShardView {
    pub(crate) queues: Vec<QueueView>,
}
