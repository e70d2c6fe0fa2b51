//! The rows of a queue listing.
//!
//! Tools poll listings of ten thousand queues every few seconds. Most of those have equal settings
//! and statistics, so a row has parts whose text can be copied from the previous row.

use std::collections::BTreeMap;
use std::sync::Arc;

use admin_api::body::NumberOrText;
use admin_api::body::statistics::{MessageStats, QueueTotals, SamplePair, Statistics as _};
use admin_api::cluster_stats::{ClusterStats, QueueInfo, QueuePlacement};
use admin_api::response;
use admin_api::view::consumer::ConsumerActivity;
use admin_api::view::queue::{QueueDepth, QueueStats};
use metadata::effective::QueueSettings;
use metadata::objects::Name;
use metadata::objects::queue::{self, QueueKind};
use metadata::state::State;
use model::balance::Balance;
use model::counters::MessageCounters;
use model::scheduling::{Grouping, WaitReason};
use serde::Serialize;
use utoipa::ToSchema;

use crate::api::connections::{ConnectionReference, Consumer};
use crate::api::erlang::{PROCESS_STATS, ProcessStats};
use crate::api::overview::format_timestamp;
use crate::api::scheduling::{MessageGroups, describe_retry};
use crate::http::body::JsonObject;
use crate::http::object::{CachedFields, append_fields};
use crate::http::streaming::{CHUNK_BYTES, JsonArrayStream};
use crate::http::table;
use crate::sampler::Rates;

/// A queue or stream. With `disable_stats` it has no `state` and no statistics. The statistics are
/// also absent while no replica reports them.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Queue<'a> {
    #[serde(flatten)]
    name: QueueName<'a>,
    #[serde(flatten)]
    settings: Settings<'a>,
    #[serde(flatten)]
    activity: Option<Activity<'a>>,
    #[serde(flatten)]
    statistics: Option<QueueStatistics>,
    #[serde(flatten)]
    pub(super) details: Option<Details<'a>>,
}

response! {
    struct QueueName<'a>(queue: &'a queue::Queue) {
        name: &'a str = &queue.name,
    } optional {
        /// The `x-delayed-message` exchange that owns this queue. Present only for a delay queue.
        delayed_exchange: &'a str = queue.delayed_exchange.as_deref(),
    }
}

response! {
    #[derive(PartialEq)]
    struct Settings<'a>(
        queue: &'a queue::Queue,
        settings: QueueSettings,
        placement: &'a QueuePlacement,
    ) {
        vhost: &'a str = &queue.vhost,
        /// `classic`, `quorum` or `stream`.
        r#type: &'a str = queue.kind.as_str(),
        durable: bool = queue.durable,
        auto_delete: bool = queue.auto_delete,
        exclusive: bool = queue.exclusive_owner.is_some(),
        #[schema(value_type = Object)]
        arguments: JsonObject = table::to_json(&queue.arguments),
        #[schema(value_type = Option<String>)]
        policy: Option<Name> = settings.policy,
        #[schema(value_type = Option<String>)]
        operator_policy: Option<Name> = settings.operator_policy,
        /// The policy merged with the operator policy.
        #[schema(value_type = Object)]
        effective_policy_definition: JsonObject = settings.effective_policy_definition,
        /// The home node or leader, or the first member if no leader is known.
        node: &'a str = &placement.node,
        leader: Option<&'a str> = placement.leader.as_deref(),
        /// The nodes that have a replica.
        members: &'a [String] = &placement.members,
        /// The members that responded.
        online: &'a [String] = &placement.online,
        /// Always 2.
        storage_version: u8 = 2,
        user_who_performed_action: &'a str = &queue.user_who_performed_action,
    } optional {
        /// The other members of a durable classic queue, as RabbitMQ 3 names its mirrors.
        slave_nodes: &'a [String] = has_mirrors(queue).then_some(&placement.followers[..]),
        /// Those of `slave_nodes` that run, vote and have caught up.
        synchronised_slave_nodes: &'a [String] =
            has_mirrors(queue).then_some(&placement.synchronised[..]),
        /// Whether deliveries are paused. Absent for a stream.
        paused: bool = queue.kind.capabilities().destructive_reads.then_some(queue.is_paused),
        /// The number of paused message groups. Absent if there are none.
        paused_groups: usize = Some(queue.paused_groups.len()).filter(|count| *count > 0),
        /// The effective limit, or `unlimited`. A classic queue reports it only with a retry
        /// multiplier.
        delivery_limit: NumberOrText = (queue.kind.capabilities().default_delivery_limit
            || settings.scheduling.retry.is_some_and(|retry| retry.multiplier.is_some()))
            .then(|| NumberOrText::new(settings.delivery_limit, "unlimited")),
        /// The redelivery delay settings, as text. Without any, a quorum queue has `disabled`.
        delayed_retry: String = settings.scheduling.retry.map(describe_retry)
            .or_else(|| (queue.kind == QueueKind::Quorum).then(|| "disabled".to_owned())),
        /// The effective limit of deliveries to all consumers together, such as `100/s`.
        delivery_rate: String = settings.scheduling.rate.map(|rate| rate.to_string()),
        /// The deliveries that `delivery_rate` allows at once.
        delivery_burst: u32 = settings.scheduling.rate.map(|rate| rate.burst),
        /// The effective limit of unacknowledged messages of all consumers together.
        max_unacked: u32 = settings.scheduling.max_unacked,
    }
}

response! {
    struct Activity<'a>(info: &'a QueueInfo, owner: Option<ConnectionReference<'a>>) {
        /// `running`, `minority` or `down`.
        state: &'a str = info.stats.state.as_str(),
        exclusive_consumer_tag: Option<&'a str> =
            info.consumers.iter().find(|consumer| consumer.exclusive).map(|found| &*found.tag),
        single_active_consumer_tag: Option<&'a str> = info.consumers.iter()
            .find(|consumer| consumer.activity == ConsumerActivity::SingleActive)
            .map(|found| &*found.tag),
    } optional {
        /// An RFC 3339 time. Absent while the queue is active.
        idle_since: String = info.stats.idle_since_ms.map(format_timestamp),
        /// The owner of an exclusive queue.
        owner_pid_details: ConnectionReference<'a> = owner,
    }
}

response! {
    #[derive(PartialEq)]
    struct QueueStatistics(
        kind: QueueKind,
        grouping: Option<&Grouping>,
        stats: &QueueStats,
        samples: &SamplePair<(MessageCounters, QueueDepth)>,
    ) {
        consumers: u64 = stats.consumers,
        /// The fraction of time, from 0 to 1, in which the queue could deliver immediately.
        consumer_capacity: f64 = consumer_capacity(stats),
        /// The same as `consumer_capacity`.
        consumer_utilisation: f64 = consumer_capacity(stats),
        #[serde(flatten)]
        totals: QueueTotals =
            QueueTotals::new(&QueueDepth::from_stats(stats), &samples.map(|sample| Some(sample.1))),
        /// Messages whose body is in memory.
        messages_ram: u64 = stats.in_memory,
        messages_paged_out: u64 = stats.messages().saturating_sub(stats.in_memory),
        /// Messages that survive a restart.
        messages_persistent: u64 = stats.persistent,
        /// Requeued messages that wait for their redelivery delay. In a delay queue, the pending
        /// messages.
        messages_delayed: u64 = stats.delayed,
        /// Dead letters that their target queues have not confirmed yet. In a delay queue, the
        /// messages that are due.
        messages_dlx: u64 = stats.dead_letters,
        /// Body bytes of all messages.
        message_bytes: u64 = stats.message_bytes(),
        message_bytes_ready: u64 = stats.ready_bytes,
        message_bytes_unacknowledged: u64 = stats.unsettled_bytes,
        message_bytes_ram: u64 = stats.in_memory_bytes,
        message_bytes_paged_out: u64 = stats.message_bytes().saturating_sub(stats.in_memory_bytes),
        message_bytes_persistent: u64 = stats.persistent_bytes,
        message_bytes_dlx: u64 = stats.dead_letter_bytes,
        /// Bytes in use, without message bodies.
        memory: u64 = stats.memory,
        /// The `timestamp` property of a classic queue's oldest message, in seconds.
        head_message_timestamp: Option<u64> = stats.head_message_timestamp,
        /// When the oldest ready message arrived, in milliseconds since the Unix epoch.
        oldest_ready_at: Option<u64> = stats.oldest_ready_ms,
        /// When the oldest unacknowledged message was delivered, in milliseconds since the Unix
        /// epoch.
        oldest_unacknowledged_at: Option<u64> = stats.oldest_unsettled_ms,
        message_stats: MessageStats =
            MessageStats::for_queue(&stats.counters, &samples.map(|sample| Some(sample.0))),
        #[serde(flatten)]
        stream: Option<StreamStatistics> = stats.stream.as_ref().map(StreamStatistics::new),
        #[serde(flatten)]
        #[schema(ignore)]
        erlang: ProcessStats = PROCESS_STATS,
    } optional {
        /// Why the ready messages are not being delivered: `paused`, `rate`, `max_unacked`,
        /// `groups`, `retries` or `consumers`. Absent if none is ready, and for a stream.
        waiting_for: String = stats.waiting_for.map(WaitReason::as_str).map(str::to_owned),
        /// Present while a classic queue with one copy is being converted to a replicated one.
        conversion_percent: u8 = stats.conversion_percent,
        /// Present only while `group-by` is in effect.
        message_groups: MessageGroups =
            grouping.map(|grouping| MessageGroups::new(grouping, stats.groups.unwrap_or_default())),
        /// Absent for the internal queues of delayed and retained messages.
        message_balance: QueueBalance =
            stats.balance.as_ref().map(|balance| QueueBalance::new(balance, stats)),
        /// Messages that a TTL, a length limit or a purge has removed, including dead-lettered
        /// ones. Absent for a stream.
        messages_evicted: u64 = kind.capabilities().destructive_reads.then_some(stats.evicted),
        /// Changes when `message_stats` and `messages_evicted` start again from zero: when the
        /// queue is declared again, or when a node begins to serve a queue without a Raft group.
        counters_id: String = (stats.counters_id > 0).then(|| stats.counters_id.to_string()),
        /// Messages dropped as duplicates since the queue was created. Present only while
        /// deduplication is in effect.
        messages_deduplicated: u64 = stats.messages_deduplicated(),
        /// Keys that make a publish a duplicate. Present only while deduplication is in effect.
        deduplication_keys: u64 = stats.deduplication_keys,
        /// Ready messages of a quorum queue by priority, without requeued ones.
        #[schema(value_type = Option<BTreeMap<String, u64>>)]
        messages_by_priority: BTreeMap<u8, u64> = match kind {
            QueueKind::Quorum => Some(stats.ready_by_priority.iter().copied().collect()),
            QueueKind::Classic | QueueKind::Stream => None,
        },
    }
}

response! {
    /// Where the messages of a queue went: `initial + entered` equals `present` plus the sum of
    /// `left`. A queue without a Raft group starts counting again when a node begins to serve it.
    #[derive(PartialEq)]
    struct QueueBalance(balance: &Balance, stats: &QueueStats) {
        /// Messages that were present when counting began.
        initial: u64 = balance.initial,
        /// Messages that the queue has accepted since, without refused ones and duplicates.
        entered: u64 = balance.entered,
        /// Ready, unacknowledged and delayed messages. Pending dead letters have already left.
        present: u64 = stats.ready + stats.unsettled + stats.delayed,
        /// Messages by the reason for which they left, such as `acknowledged`, `expired` or
        /// `dead_lettered_expired`. A reason without messages is absent.
        #[schema(value_type = BTreeMap<String, u64>)]
        left: BTreeMap<&'static str, u64> =
            balance.exits().map(|(exit, count)| (exit.label(), count)).collect(),
    }
}

fn has_mirrors(queue: &queue::Queue) -> bool {
    queue.kind == QueueKind::Classic && queue.durable
}

fn consumer_capacity(stats: &QueueStats) -> f64 {
    if stats.consumers == 0 { 0.0 } else { stats.consumer_capacity }
}

response! {
    #[derive(PartialEq)]
    struct StreamStatistics(stream: &model::stream::StreamStats) {
        /// The segments of a stream. Retention removes whole segments.
        segments: u64 = stream.segments,
        /// When the oldest message of a stream arrived, in milliseconds since the Unix epoch.
        first_timestamp: Option<u64> = stream.first_timestamp_ms,
        /// The offset of the oldest message that a stream retains, or `next_offset` if it is empty.
        first_offset: u64 = stream.first_offset,
        /// The offset that the next message of a stream will get.
        next_offset: u64 = stream.next_offset,
        /// The consumer names for which a stream tracks an offset.
        tracked_offsets: u64 = stream.tracked_offsets,
        /// The highest `lag` among the tracked offsets of a stream.
        max_lag: u64 = stream.max_lag,
    }
}

response! {
    pub(super) struct Details<'a>(info: &'a QueueInfo) {
        /// Not in listings.
        consumer_details: Vec<Consumer<'a>> = info.consumers.iter().map(Consumer::new).collect(),
    } optional {
        /// The consumers of a stream by the node that they are connected to. Not in listings.
        readers: BTreeMap<String, u64> = info.stats.stream.is_some().then(|| count_readers(info)),
    }
}

/// The number of consumers of a stream on each node that has a member or a consumer.
fn count_readers(info: &QueueInfo) -> BTreeMap<String, u64> {
    let mut readers: BTreeMap<String, u64> =
        info.placement.members.iter().map(|node| (node.clone(), 0)).collect();
    for consumer in &info.consumers {
        *readers.entry(consumer.node.clone()).or_default() += 1;
    }
    readers
}

/// Builds rows from snapshots of the metadata, statistics and rates.
pub(super) struct RowBuilder {
    pub(super) cluster_stats: ClusterStats,
    pub(super) state: Arc<State>,
    pub(super) rates: Arc<Rates>,
    pub(super) with_stats: bool,
}

impl RowBuilder {
    /// Returns `None` if `queue` was declared after the statistics were collected.
    pub(super) fn row<'a>(&'a self, queue: &'a queue::Queue) -> Option<Queue<'a>> {
        let info = self.cluster_stats.queues.get(&queue.id)?;
        let owner = queue.exclusive_owner.and_then(|owner| self.cluster_stats.clients.get(&owner));
        let owner =
            owner.map(|own| ConnectionReference::new(&own.name, &own.peer_host, own.peer_port));
        let settings = self.state.effective_queue(queue);
        let statistics = (self.with_stats && info.has_stats).then(|| {
            let samples = self.rates.map(|sample| sample.queues.get(&queue.id).copied());
            let grouping = settings.scheduling.groups.as_deref();
            QueueStatistics::new(queue.kind, grouping, &info.stats, &samples)
        });
        Some(Queue {
            name: QueueName::new(queue),
            settings: Settings::new(queue, settings, &info.placement),
            activity: self.with_stats.then(|| Activity::new(info, owner)),
            statistics,
            details: None,
        })
    }

    pub(super) fn stream_rows(self, queues: Vec<Arc<queue::Queue>>) -> JsonArrayStream {
        let mut next = 0;
        JsonArrayStream::new(move |out| {
            let mut caches = (CachedFields::default(), CachedFields::default());
            let chunk_end = out.len() + CHUNK_BYTES;
            while out.len() < chunk_end {
                let Some(queue) = queues.get(next) else { return false };
                next += 1;
                let Some(Queue { name, settings, activity, statistics, details: None }) =
                    self.row(queue)
                else {
                    continue;
                };
                let start = out.len();
                append_fields(out, &name);
                caches.0.append(out, settings);
                append_fields(out, &activity);
                caches.1.append(out, statistics);
                out[start] = b'{';
                out.extend_from_slice(b"},");
            }
            true
        })
    }
}
