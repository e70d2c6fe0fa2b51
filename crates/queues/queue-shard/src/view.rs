//! Queue and consumer statistics reported by a shard.

use std::sync::Arc;

use amq_protocol_types::FieldTable;
use client_api::request::ChannelId;
use model::balance::Balance;
use model::gauges::{QueueCounts, QueueGauges, QueueSums};
use model::id::{ConnectionId, ConsumerId, NodeId, QueueId};
use model::scheduling::{GroupTotals, WaitReason};
use model::settings::Deduplication;
use model::stream::StreamStats;
use model::time::{Millis, Timestamp};
use queue_core::queue::Queue;
use queue_core::queue::select::LimitedTime;

use crate::capacity::ConsumerCapacity;
use crate::head_timestamp::HeadTimestamp;
use crate::rpc::command::ConsumerSpec;
use crate::totals::Counters;

/// The further memory that a ready message takes if it has a group key.
const GROUP_KEY_BYTES: u64 = 12;

/// A snapshot of one queue's statistics.
#[derive(Debug, Clone, Default)]
pub struct QueueView {
    pub id: QueueId,
    pub ready: u64,
    pub unsettled: u64,
    pub ready_bytes: u64,
    pub unsettled_bytes: u64,
    /// See [`Queue::ready_by_priority`]. Empty for a classic queue.
    pub ready_by_priority: Vec<(u8, u64)>,
    /// Requeued messages that are waiting for a retry, or the pending messages of a delay queue.
    pub delayed: u64,
    pub delayed_bytes: u64,
    /// Dead letters or due messages that their targets have not confirmed yet.
    pub dead_letters: u64,
    pub dead_letter_bytes: u64,
    /// Keys that make a publish a duplicate. `None` unless deduplication is in effect.
    pub deduplication_keys: Option<u64>,
    /// Publishes dropped as duplicates since the queue was created.
    pub duplicates: u64,
    /// The single active consumers of a stream that wait for another one to leave.
    pub standbys: Vec<ConsumerId>,
    /// See [`Queue::evicted_count`].
    pub evicted: u64,
    /// `None` for the internal queues of delayed and retained messages.
    pub balance: Option<Balance>,
    /// See [`Queue::waiting_for`].
    pub waiting_for: Option<WaitReason>,
    /// A wait can outlast the queue's last command, so the reader supplies the time.
    pub limited_time: LimitedTime,
    /// See [`Queue::group_totals`].
    pub groups: Option<GroupTotals>,
    /// See [`Queue::recent_without_key`].
    pub recent_without_key: u64,
    /// Set for a stream. Its retained messages count as ready.
    pub stream: Option<StreamStats>,
    /// Messages whose bodies are in memory.
    pub in_memory: u64,
    pub in_memory_bytes: u64,
    /// The memory of the messages that are not in the journal, with their properties.
    pub memory_only_bytes: u64,
    /// Messages that a restart would drop.
    pub transient: MessageTotals,
    /// Arrival time of the oldest ready message, in milliseconds since the Unix epoch.
    pub oldest_ready_at: Option<u64>,
    /// Time of the earliest unsettled delivery, in the same unit.
    pub oldest_unsettled_at: Option<u64>,
    /// Since when a target has confirmed none of a quorum queue's dead letters, in the same unit.
    pub forwarding_stalled_at: Option<u64>,
    pub head_timestamp: HeadTimestamp,
    pub capacity: ConsumerCapacity,
    /// Consumers that are suspended because they did not settle in time.
    pub timed_out: Vec<ConsumerId>,
    /// The unsettled messages of each of `consumers`. Empty for a stream.
    pub unsettled_by_consumer: Vec<u64>,
    /// See [`Queue::redelivery_loop`].
    pub redelivery_loop: Option<(u64, u32)>,
    /// This is the last known state of a quorum queue that has no leader.
    pub is_leaderless: bool,
    /// How much of a classic queue has been copied into its future Raft group.
    pub conversion_percent: Option<u8>,
    /// The state machine version of a quorum queue.
    pub machine_version: Option<u8>,
    /// Time from proposal to commit of the last entry of a quorum queue led by this node.
    pub commit_latency: Option<std::time::Duration>,
    pub consumers: Vec<ConsumerView>,
    pub active_consumer: Option<ConsumerId>,
    /// The Raft term, if this is a quorum queue led by this node.
    pub term: Option<u64>,
    /// Voting members; empty for a classic queue.
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    pub counters: Counters,
    /// Changes when `counters` and `evicted` start again from zero.
    pub counters_id: u64,
    /// Time of the last activity, in milliseconds since the Unix epoch.
    pub last_used_at: u64,
}

impl QueueView {
    /// The number of messages in all states.
    pub fn messages(&self) -> u64 {
        self.ready + self.unsettled + self.delayed + self.dead_letters
    }

    /// Whether this is the last known state of a replica, and not that of the queue.
    pub fn is_hearsay(&self) -> bool {
        self.is_leaderless && self.term.is_none()
    }

    pub fn gauges(&self, now: Timestamp) -> QueueGauges {
        let Self { ready, ready_bytes, unsettled, unsettled_bytes, transient, .. } = *self;
        let bytes = ready_bytes + unsettled_bytes + self.delayed_bytes + self.dead_letter_bytes;
        let persistent = self.messages().saturating_sub(transient.messages);
        let sums = QueueSums {
            queues: 1,
            messages: self.messages(),
            bytes,
            ready,
            ready_bytes,
            unsettled,
            unsettled_bytes,
            persistent,
            persistent_bytes: if persistent > 0 {
                bytes.saturating_sub(transient.bytes)
            } else {
                0
            },
            in_memory: self.in_memory,
            in_memory_bytes: self.in_memory_bytes,
            consumers: self.consumers.len() as u64,
            consumer_capacity: self.capacity.thousandths_at(now),
            memory: self.memory(),
            disk_reads: self.counters.disk_reads,
            disk_writes: self.counters.disk_writes,
        };
        QueueGauges {
            sums,
            oldest_ready_at: self.oldest_ready_at.filter(|_| self.stream.is_none()),
            oldest_unsettled_at: self.oldest_unsettled_at,
            commit_latency: self.commit_latency,
        }
    }

    fn memory(&self) -> u64 {
        let keys = self.deduplication_keys.unwrap_or(0) * Deduplication::KEY_BYTES;
        // A stream keeps no state per message.
        let ready = self.stream.map_or(self.ready * 9, |stream| stream.segments * 50);
        let groups = self.groups.map_or(0, |groups| {
            groups.table_bytes() + self.ready.saturating_sub(groups.without_key) * GROUP_KEY_BYTES
        });
        ready + keys + groups + (self.messages() - self.ready) * 40 + 1024
    }

    /// Fills in the statistics that are common to classic and quorum queues.
    pub fn from_state_machine(id: QueueId, queue: &Queue, consumers: Vec<ConsumerView>) -> Self {
        debug_assert!(queue.balance().adds_up_to(queue.present_count()), "{:?}", queue.balance());
        let arrived_at = queue.oldest_ready().and_then(|seq| queue.arrived_at(seq));
        let (ahead, ahead_bytes) = (queue.ahead_count(), queue.ahead_bytes());
        let unsettled_of = |id| {
            let ahead = queue.ahead().filter(|(consumer, _)| *consumer == id);
            queue.unsettled_count_for(id) as u64 - ahead.map_or(0, |(_, count)| count)
        };
        let ids = consumers.iter().map(|consumer| consumer.id);
        Self {
            id,
            ready: queue.ready_count() + ahead,
            unsettled: queue.unsettled_count() - ahead,
            ready_bytes: queue.ready_bytes() + ahead_bytes,
            unsettled_bytes: queue.unsettled_bytes() - ahead_bytes,
            delayed: queue.delayed_count(),
            delayed_bytes: queue.delayed_bytes(),
            dead_letters: queue.dead_letter_count(),
            dead_letter_bytes: queue.dead_letter_bytes(),
            counters_id: id.0,
            evicted: queue.evicted_count(),
            balance: Some(queue.balance()),
            waiting_for: queue.waiting_for(),
            limited_time: queue.limited_time(),
            groups: queue.group_totals(),
            recent_without_key: queue.recent_without_key(),
            oldest_ready_at: arrived_at.map(|at| at.0),
            oldest_unsettled_at: queue.unsettled_since().map(|at| at.0),
            unsettled_by_consumer: ids.clone().map(unsettled_of).collect(),
            redelivery_loop: queue.redelivery_loop().map(|(seq, count)| (seq.0, count)),
            timed_out: ids.filter(|id| queue.overdue_count(*id) > 0).collect(),
            consumers,
            ..Self::default()
        }
    }
}

/// A number of messages and the size of their bodies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MessageTotals {
    pub messages: u64,
    pub bytes: u64,
}

impl MessageTotals {
    pub fn add(&mut self, messages: u64, bytes: u64) {
        self.messages += messages;
        self.bytes += bytes;
    }

    pub fn remove(&mut self, messages: u64, bytes: u64) {
        self.messages -= messages;
        self.bytes -= bytes;
    }
}

/// A consumer's identity and subscription settings.
#[derive(Debug, Clone)]
pub struct ConsumerView {
    pub id: ConsumerId,
    pub connection: ConnectionId,
    pub channel: ChannelId,
    pub tag: String,
    pub no_ack: bool,
    pub exclusive: bool,
    pub prefetch: u16,
    pub arguments: Arc<FieldTable>,
    pub user: Arc<str>,
    /// Acknowledgement timeout in milliseconds.
    pub timeout: Option<u64>,
}

impl ConsumerView {
    /// `default_timeout` is that of the consumer's queue.
    pub fn new(spec: &ConsumerSpec, default_timeout: Option<Millis>) -> Self {
        Self {
            id: spec.consumer,
            connection: spec.connection,
            channel: spec.channel,
            tag: spec.tag.clone(),
            no_ack: spec.acks.no_ack(),
            exclusive: spec.exclusive,
            prefetch: spec.flow.prefetch(),
            arguments: Arc::clone(&spec.arguments),
            user: spec.user.as_str().into(),
            timeout: spec.timeout.or(default_timeout).map(|timeout| timeout.0),
        }
    }
}

/// The queues whose statistics a shard returns.
#[derive(Debug, Clone)]
pub enum Scope {
    All,
    /// The cost does not depend on the number of other queues.
    Only(Arc<[QueueId]>),
    /// Views only of leaderless replicas and of the broker's own queues, and sums of the others. The
    /// cost depends on the number of queues that have changed.
    Sums,
    /// Like `Sums`, with the counts of each queue in a sum.
    Counts,
}

/// The statistics of a shard's queues.
#[derive(Debug, Clone, Default)]
pub struct ShardView {
    /// Sorted by ID.
    pub queues: Vec<QueueView>,
    /// See [`Scope::Sums`]. Several shards can have a sum for one virtual host.
    pub sums: Vec<(Arc<str>, QueueGauges)>,
    /// See [`Scope::Counts`].
    pub counts: Vec<(QueueId, QueueCounts)>,
    /// Deleted queues that are still forwarding dead letters, with their virtual hosts.
    pub deleted: Vec<(Arc<str>, QueueView)>,
}
