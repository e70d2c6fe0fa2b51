//! JSON serialization of the rows of a queue listing.
//!
//! Tools poll listings of ten thousand queues every few seconds, so rows are written directly as
//! text instead of allocating a `Value` for each of about a hundred fields.

use std::collections::BTreeMap;
use std::sync::Arc;

use admin_api::cluster_stats::{ClusterStats, QueuePlacement};
use admin_api::view::consumer::{ConsumerActivity, ConsumerInfo};
use admin_api::view::counters::MessageCounters;
use admin_api::view::queue::QueueStats;
use amq_protocol_types::FieldTable;
use metadata::effective::QueueSettings;
use metadata::objects::queue::{Queue, QueueKind};
use metadata::state::State;
use model::settings::DelayedRetry;
use serde::{Serialize, Serializer};

use crate::api::{overview, stats};
use crate::http::object::{CachedFields, ListItem, ObjectWriter};
use crate::http::streaming::{CHUNK_BYTES, JsonArrayStream};
use crate::http::table;
use crate::sampler::{QueueDepth, Rates, SamplePair};

/// Builds rows from snapshots of the metadata, statistics and rates.
pub(super) struct RowBuilder {
    pub(super) cluster_stats: ClusterStats,
    pub(super) state: Arc<State>,
    pub(super) rates: Arc<Rates>,
}

/// A row without statistics: the metadata and placement of a queue.
pub(super) struct DefinitionRow<'a> {
    name: &'a str,
    delayed_exchange: Option<&'a str>,
    common: CommonFields<'a>,
}

/// The definition fields other than the name, which are often identical across queues.
#[derive(PartialEq)]
struct CommonFields<'a> {
    vhost: &'a str,
    kind: QueueKind,
    durable: bool,
    auto_delete: bool,
    exclusive: bool,
    arguments: &'a FieldTable,
    user: &'a str,
    settings: QueueSettings,
    placement: Arc<QueuePlacement>,
}

/// A full row: definition and statistics.
pub(super) struct Row<'a> {
    definition: DefinitionRow<'a>,
    stats: StatsFields,
    idle_since_ms: Option<u64>,
    exclusive_consumer_tag: Option<&'a str>,
    single_active_consumer_tag: Option<&'a str>,
    owner: Option<ExclusiveOwner<'a>>,
}

/// The statistics of a queue. Excludes the idle time, so that idle queues compare equal.
#[derive(PartialEq)]
struct StatsFields {
    kind: QueueKind,
    stats: QueueStats,
    has_stats: bool,
    sampled: SamplePair<QueueSample>,
}

/// The connection that owns an exclusive queue.
#[derive(Serialize)]
struct ExclusiveOwner<'a> {
    name: &'a str,
    peer_host: &'a str,
    peer_port: u16,
}

/// The values sampled for one queue.
type QueueSample = (MessageCounters, QueueDepth);

/// The fields of the previous row, whose text is reused if the next row has the same values.
#[derive(Default)]
struct RowCache<'a> {
    definition: CachedFields<CommonFields<'a>>,
    stats: CachedFields<StatsFields>,
}

impl RowBuilder {
    /// Builds the row for `queue`, or returns `None` if it was declared after the statistics were
    /// collected.
    pub(super) fn row<'r>(&'r self, queue: &'r Queue) -> Option<Row<'r>> {
        let info = self.cluster_stats.queues.get(&queue.id)?;
        let tag = |predicate: fn(&ConsumerInfo) -> bool| {
            let found = info.consumers.iter().find(|consumer| predicate(consumer));
            found.map(|consumer| &*consumer.tag)
        };
        let owner = queue.exclusive_owner.and_then(|owner| self.cluster_stats.clients.get(&owner));
        let sampled = self.rates.map(|sample| sample.queues.get(&queue.id).copied());
        Some(Row {
            definition: DefinitionRow::new(&self.state, queue, Arc::clone(&info.placement)),
            stats: StatsFields {
                kind: queue.kind,
                stats: QueueStats { idle_since_ms: None, ..info.stats.clone() },
                has_stats: info.has_stats,
                sampled: sampled.both_or_default(),
            },
            idle_since_ms: info.stats.idle_since_ms,
            exclusive_consumer_tag: tag(|consumer| consumer.exclusive),
            single_active_consumer_tag: tag(|consumer| {
                consumer.activity == ConsumerActivity::SingleActive
            }),
            owner: owner.map(|owner| ExclusiveOwner {
                name: &owner.name,
                peer_host: &owner.peer_host,
                peer_port: owner.peer_port,
            }),
        })
    }

    pub(super) fn stream_rows(self, queues: Vec<Arc<Queue>>) -> JsonArrayStream {
        let mut next = 0;
        JsonArrayStream::new(move |out| {
            let mut cache = RowCache::default();
            let chunk_end = out.len() + CHUNK_BYTES;
            while out.len() < chunk_end {
                let Some(queue) = queues.get(next) else { return false };
                next += 1;
                if let Some(row) = self.row(queue) {
                    row.write_cached(&mut cache, out);
                    out.push(b',');
                }
            }
            true
        })
    }
}

impl<'a> DefinitionRow<'a> {
    pub(super) fn new(state: &State, queue: &'a Queue, placement: Arc<QueuePlacement>) -> Self {
        let common = CommonFields {
            vhost: &queue.vhost,
            kind: queue.kind,
            durable: queue.durable,
            auto_delete: queue.auto_delete,
            exclusive: queue.exclusive_owner.is_some(),
            arguments: &queue.arguments,
            user: &queue.user_who_performed_action,
            settings: state.effective_queue(queue),
            placement,
        };
        Self { name: &queue.name, delayed_exchange: queue.delayed_exchange.as_deref(), common }
    }

    fn write_fields(
        self,
        cache: &mut CachedFields<CommonFields<'a>>,
        writer: &mut ObjectWriter<'_>,
    ) {
        writer.field("name", self.name);
        writer.optional_field("delayed_exchange", self.delayed_exchange);
        writer.cached_fields(cache, self.common, CommonFields::write_fields);
    }
}

impl CommonFields<'_> {
    fn write_fields(&self, writer: &mut ObjectWriter<'_>) {
        let Self { settings, placement, .. } = self;
        writer.field("vhost", self.vhost);
        writer.field("type", self.kind.as_str());
        writer.field("durable", &self.durable);
        writer.field("auto_delete", &self.auto_delete);
        writer.field("exclusive", &self.exclusive);
        writer.field("arguments", &Arguments(self.arguments));
        writer.field("policy", &settings.policy);
        writer.field("operator_policy", &settings.operator_policy);
        writer.field("effective_policy_definition", &settings.effective_policy_definition);
        let capabilities = self.kind.capabilities();
        match settings.delivery_limit {
            _ if !capabilities.default_delivery_limit => {}
            Some(limit) => writer.field("delivery_limit", &limit),
            None => writer.field("delivery_limit", "unlimited"),
        }
        match settings.delayed_retry {
            _ if !capabilities.delayed_retry => {}
            Some(DelayedRetry { retry_type, min, max }) => {
                let text = format!("{} (min: {}ms, max: {}ms)", retry_type.as_str(), min.0, max.0);
                writer.field("delayed_retry", &text);
            }
            None => writer.field("delayed_retry", "disabled"),
        }
        writer.field("node", &placement.node);
        writer.field("leader", &placement.leader);
        writer.field("members", &placement.members);
        writer.field("online", &placement.online);
        writer.field("storage_version", &2);
        writer.field("user_who_performed_action", self.user);
    }
}

impl StatsFields {
    fn write_fields(&self, writer: &mut ObjectWriter<'_>) {
        let stats = &self.stats;
        let rate =
            |value: fn(&QueueDepth) -> u64| self.sampled.signed_rate(|(_, depth)| value(depth));
        let capacity = if stats.consumers == 0 { 0.0 } else { stats.consumer_capacity };
        let (messages, bytes) = (stats.messages(), stats.message_bytes());
        writer.field("state", stats.state.as_str());
        if !self.has_stats {
            return;
        }
        writer.field("consumers", &stats.consumers);
        writer.field("consumer_capacity", &capacity);
        writer.field("consumer_utilisation", &capacity);
        writer.field("messages", &messages);
        writer.rate("messages_details", rate(|depth| depth.total));
        writer.field("messages_ready", &stats.ready);
        writer.rate("messages_ready_details", rate(|depth| depth.ready));
        writer.field("messages_unacknowledged", &stats.unsettled);
        writer.rate("messages_unacknowledged_details", rate(|depth| depth.unsettled));
        writer.field("messages_ram", &stats.in_memory);
        writer.field("messages_persistent", &stats.persistent);
        writer.field("messages_delayed", &stats.delayed);
        writer.field("messages_dlx", &stats.dead_letters);
        let can_evict = self.kind.capabilities().destructive_reads;
        writer.optional_field("messages_evicted", can_evict.then_some(&stats.evicted));
        let counters_id = (stats.counters_id > 0).then(|| stats.counters_id.to_string());
        writer.optional_field("counters_id", counters_id.as_deref());
        writer.optional_field("messages_deduplicated", stats.messages_deduplicated().as_ref());
        writer.optional_field("deduplication_keys", stats.deduplication_keys.as_ref());
        match self.kind {
            QueueKind::Classic | QueueKind::Stream => {}
            QueueKind::Quorum => {
                let counts: BTreeMap<u8, u64> = stats.ready_by_priority.iter().copied().collect();
                writer.field("messages_by_priority", &counts);
            }
        }
        if let Some(stream) = &stats.stream {
            writer.field("segments", &stream.segments);
            writer.field("first_timestamp", &stream.first_timestamp_ms);
            writer.field("first_offset", &stream.first_offset);
            writer.field("next_offset", &stream.next_offset);
            writer.field("tracked_offsets", &stream.tracked_offsets);
            writer.field("max_lag", &stream.max_lag);
        }
        writer.field("messages_paged_out", &messages.saturating_sub(stats.in_memory));
        writer.field("message_bytes", &bytes);
        writer.field("message_bytes_ready", &stats.ready_bytes);
        writer.field("message_bytes_unacknowledged", &stats.unsettled_bytes);
        writer.field("message_bytes_ram", &stats.in_memory_bytes);
        writer.field("message_bytes_persistent", &stats.persistent_bytes);
        writer.field("message_bytes_dlx", &stats.dead_letter_bytes);
        writer.field("message_bytes_paged_out", &bytes.saturating_sub(stats.in_memory_bytes));
        writer.field("memory", &stats.memory);
        writer.field("reductions", &0);
        writer.rate("reductions_details", 0.0);
        writer.field("head_message_timestamp", &stats.head_message_timestamp);
        writer.field("oldest_ready_at", &stats.oldest_ready_ms);
        writer.field("oldest_unacknowledged_at", &stats.oldest_unsettled_ms);
        writer.field("garbage_collection", &stats::PLACEHOLDER_GC_STATS);
        write_message_stats(writer, &stats.counters, &self.sampled);
    }
}

/// Writes the counters and their rates, omitting groups that are all zero.
fn write_message_stats(
    writer: &mut ObjectWriter<'_>,
    counters: &MessageCounters,
    sampled: &SamplePair<QueueSample>,
) {
    let mut message_stats = writer.begin_nested("message_stats");
    for group in stats::QUEUE_FIELD_GROUPS {
        if group.iter().all(|(_, _, value)| value(counters) == 0) {
            continue;
        }
        for (name, details, value) in group {
            message_stats.field(name, &value(counters));
            message_stats
                .rate(details, sampled.signed_rate(|(counters, _)| value(counters)).max(0.0));
        }
    }
    message_stats.end();
}

impl<'a> Row<'a> {
    fn write_cached(self, cache: &mut RowCache<'a>, out: &mut Vec<u8>) {
        let mut object = ObjectWriter::begin(out);
        self.definition.write_fields(&mut cache.definition, &mut object);
        object.cached_fields(&mut cache.stats, self.stats, StatsFields::write_fields);
        let idle_since = self.idle_since_ms.map(overview::format_timestamp);
        object.optional_field("idle_since", idle_since.as_ref());
        object.field("exclusive_consumer_tag", &self.exclusive_consumer_tag);
        object.field("single_active_consumer_tag", &self.single_active_consumer_tag);
        object.optional_field("owner_pid_details", self.owner.as_ref());
        object.end();
    }
}

impl ListItem for DefinitionRow<'_> {
    fn write_json(self, out: &mut Vec<u8>) {
        let mut object = ObjectWriter::begin(out);
        self.write_fields(&mut None, &mut object);
        object.end();
    }
}

impl ListItem for Row<'_> {
    fn write_json(self, out: &mut Vec<u8>) {
        self.write_cached(&mut RowCache::default(), out);
    }
}

/// Serializes queue arguments as a plain JSON object.
struct Arguments<'a>(&'a FieldTable);

impl Serialize for Arguments<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(
            self.0
                .into_iter()
                .map(|(key, value)| (table::escape_key(key.as_str()), table::value_to_json(value))),
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// The keys written to `message_stats`, without the `*_details` keys.
    fn counter_names(counters: MessageCounters) -> Vec<String> {
        let mut text = Vec::new();
        let mut object = ObjectWriter::begin(&mut text);
        write_message_stats(&mut object, &counters, &SamplePair::default());
        object.end();
        let message_stats: Value = serde_json::from_slice(&text).unwrap();
        let message_stats = message_stats["message_stats"].as_object().unwrap();
        let (rates, names): (Vec<_>, Vec<_>) =
            message_stats.keys().cloned().partition(|name| name.ends_with("_details"));
        assert_eq!(rates.len(), names.len());
        names
    }

    #[test]
    fn counter_groups_are_omitted_while_zero() {
        let zero = MessageCounters::default();
        assert!(counter_names(zero).is_empty());
        let published = MessageCounters { publish: 1, disk_writes: 1, ..zero };
        assert_eq!(counter_names(published), ["disk_reads", "disk_writes", "publish"]);
        let names = [
            "ack",
            "deliver",
            "deliver_get",
            "deliver_no_ack",
            "get",
            "get_empty",
            "get_no_ack",
            "redeliver",
        ];
        assert_eq!(counter_names(MessageCounters { get_empty: 1, ..zero }), names);
        assert_eq!(counter_names(MessageCounters { deliver: 1, ..zero }), names);
    }
}
