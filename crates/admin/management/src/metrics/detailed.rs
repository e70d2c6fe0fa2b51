//! `/metrics/per-object` and `/metrics/detailed`: one series per queue.

use std::collections::{BTreeMap, BTreeSet};

use admin_api::view::queue::QueueStats;
use admin_api::view::raft::{RaftMember, RaftRole};
use metadata::objects::queue::{Queue, QueueKind};
use metadata::pattern::Matcher;
use metadata::state::State;
use model::id::QueueId;
use model::scheduling::WaitReason;
use model::stream::StreamStats;

use super::family::{MetricFamilies, to_f64};
use super::raft;
use crate::clock::now_ms;

/// A metric's name suffix, help text and accessor.
pub(super) type QueueMetric = (&'static str, &'static str, fn(&QueueStats) -> u64);

/// The query parameters of `/metrics/detailed`.
#[derive(Debug, Default)]
pub struct Selection {
    /// The requested metric groups, such as `queue_coarse_metrics`.
    pub families: BTreeSet<String>,
    /// Only queues and exchanges of these virtual hosts; all if empty.
    pub vhosts: Vec<String>,
    /// Only queues whose name matches.
    pub queue: Option<Matcher>,
}

impl Selection {
    pub fn includes_vhost(&self, vhost: &str) -> bool {
        self.vhosts.is_empty() || self.vhosts.iter().any(|name| name == vhost)
    }

    pub fn includes_queue(&self, vhost: &str, queue: &str) -> bool {
        self.includes_vhost(vhost)
            && self.queue.as_ref().is_none_or(|pattern| pattern.matches(queue))
    }
}

const COARSE_GAUGES: [QueueMetric; 3] = [
    ("messages_ready", "Messages ready to be delivered to consumers", |queue| queue.ready),
    ("messages_unacked", "Messages delivered to consumers but not yet acknowledged", |queue| {
        queue.unsettled
    }),
    ("messages", "Sum of ready and unacknowledged messages - total queue depth", |queue| {
        queue.messages()
    }),
];

const CONSUMER_GAUGES: [QueueMetric; 1] =
    [("consumers", "Consumers on a queue", |queue| queue.consumers)];

const DETAILED_GAUGES: [QueueMetric; 8] = [
    ("process_memory_bytes", "Memory in bytes used by the queue", |queue| queue.memory),
    ("messages_ram", "Ready and unacknowledged messages stored in memory", |queue| queue.in_memory),
    ("messages_ram_bytes", "Size of ready and unacknowledged messages stored in memory", |queue| {
        queue.in_memory_bytes
    }),
    ("messages_persistent", "Persistent messages", |queue| queue.persistent),
    ("messages_persistent_bytes", "Size in bytes of persistent messages", |queue| {
        queue.persistent_bytes
    }),
    ("messages_bytes", "Size in bytes of ready and unacknowledged messages", |queue| {
        queue.message_bytes()
    }),
    ("messages_ready_bytes", "Size in bytes of ready messages", |queue| queue.ready_bytes),
    ("messages_unacked_bytes", "Size in bytes of all unacknowledged messages", |queue| {
        queue.unsettled_bytes
    }),
];

/// A gauge by its full name. Queues for which it is undefined have no series.
type OptionalGauge = (&'static str, &'static str, fn(&QueueStats) -> Option<f64>);

const OPTIONAL_GAUGES: [OptionalGauge; 10] = [
    (
        "rabbitmq_queue_head_message_timestamp",
        "Timestamp property of the oldest message",
        |queue| queue.head_message_timestamp.map(to_f64),
    ),
    (
        "rabbitmq_queue_consumer_capacity",
        "Share of recent time in which consumers kept up",
        |queue| Some(queue.consumer_capacity),
    ),
    ("rabbitmq_queue_consumer_utilisation", "Same as consumer capacity", |queue| {
        Some(queue.consumer_capacity)
    }),
    ("leveret_queue_oldest_ready_age_seconds", "Age of the oldest ready message", |queue| {
        queue.stream.is_none().then(|| age_seconds(queue.oldest_ready_ms, now_ms()))
    }),
    (
        "leveret_queue_oldest_unacked_age_seconds",
        "Time since the earliest delivery that is not acknowledged",
        |queue| Some(age_seconds(queue.oldest_unsettled_ms, now_ms())),
    ),
    ("leveret_queue_deduplication_keys", "Keys that make a publish a duplicate", |queue| {
        queue.deduplication_keys.map(to_f64)
    }),
    ("leveret_queue_groups", "Message groups in the group table", |queue| {
        queue.groups.map(|totals| to_f64(totals.groups))
    }),
    (
        "leveret_queue_groups_eligible",
        "Message groups that have a ready message and are within their limits",
        |queue| queue.groups.map(|totals| to_f64(totals.eligible)),
    ),
    ("leveret_queue_groups_parked", "Message groups that wait for an operator", |queue| {
        queue.groups.map(|totals| to_f64(totals.parked))
    }),
    ("leveret_queue_messages_without_key", "Ready messages that have no group key", |queue| {
        queue.groups.map(|totals| to_f64(totals.without_key))
    }),
];

/// A gauge of streams by its full name.
type StreamGauge = (&'static str, &'static str, fn(&StreamStats) -> u64);

const STREAM_GAUGES: [StreamGauge; 3] = [
    ("leveret_stream_first_offset", "Offset of the oldest retained message", |stream| {
        stream.first_offset
    }),
    ("leveret_stream_next_offset", "Offset that the next message will get", |stream| {
        stream.next_offset
    }),
    (
        "leveret_stream_max_consumer_lag",
        "Retained messages from the lowest tracked offset on",
        |stream| stream.max_lag,
    ),
];

/// Seconds elapsed since `since_ms`, or 0 for `None`.
pub(super) fn age_seconds(since_ms: Option<u64>, now_ms: u64) -> f64 {
    since_ms.map_or(0.0, |since| to_f64(now_ms.saturating_sub(since)) / 1000.0)
}

const DISK_COUNTERS: [QueueMetric; 2] = [
    ("disk_reads_total", "Total number of times queue read messages from disk", |queue| {
        queue.counters.disk_reads
    }),
    ("disk_writes_total", "Total number of times queue wrote messages to disk", |queue| {
        queue.counters.disk_writes
    }),
];

pub(super) const DELIVERY_COUNTERS: [QueueMetric; 8] = [
    (
        "get_ack_total",
        "Total number of messages fetched from a queue with basic.get in manual acknowledgement mode",
        |queue| queue.counters.get,
    ),
    (
        "get_total",
        "Total number of messages fetched from a queue with basic.get in automatic acknowledgement mode",
        |queue| queue.counters.get_no_ack,
    ),
    (
        "messages_delivered_ack_total",
        "Total number of messages delivered from a queue to consumers in manual acknowledgement mode",
        |queue| queue.counters.deliver,
    ),
    (
        "messages_delivered_total",
        "Total number of messages delivered from a queue to consumers in automatic acknowledgement mode",
        |queue| queue.counters.deliver_no_ack,
    ),
    (
        "messages_redelivered_total",
        "Total number of messages redelivered from a queue to consumers",
        |queue| queue.counters.redeliver,
    ),
    (
        "messages_acked_total",
        "Total number of messages acknowledged by consumers on a queue",
        |queue| queue.counters.ack,
    ),
    (
        "get_empty_total",
        "Total number of times basic.get operations fetched no message on a queue",
        |queue| queue.counters.get_empty,
    ),
    ("messages_published_total", "Total number of messages published into a queue", |queue| {
        queue.counters.publish
    }),
];

/// A queue selected for a scrape, with its labels.
struct LabeledQueue<'a> {
    labels: Vec<(&'a str, &'a str)>,
    definition: &'a Queue,
    stats: &'a QueueStats,
}

/// Writes the requested families for the selected queues.
pub fn write_queues(
    families: &mut MetricFamilies,
    state: &State,
    stats: &BTreeMap<QueueId, QueueStats>,
    selection: &Selection,
) {
    let selected: Vec<LabeledQueue<'_>> = state
        .all_queues()
        .filter(|queue| selection.includes_queue(&queue.vhost, &queue.name))
        .filter_map(|queue| {
            let labels = vec![("vhost", &*queue.vhost), ("queue", &*queue.name)];
            Some(LabeledQueue { labels, definition: queue, stats: stats.get(&queue.id)? })
        })
        .collect();
    let mut gauges = |list: &[QueueMetric]| {
        for (name, help, value) in list {
            let series =
                selected.iter().map(|queue| (queue.labels.clone(), to_f64(value(queue.stats))));
            families.gauges(&format!("rabbitmq_queue_{name}"), help, series);
        }
    };
    let is_requested = |family: &str| selection.families.contains(family);
    if is_requested("queue_coarse_metrics") {
        gauges(&COARSE_GAUGES);
    }
    if is_requested("queue_consumer_count") || is_requested("queue_metrics") {
        gauges(&CONSUMER_GAUGES);
    }
    if is_requested("queue_metrics") {
        gauges(&DETAILED_GAUGES);
    }
    let defined = |value: fn(&QueueStats) -> Option<f64>| {
        selected.iter().filter_map(move |queue| Some((queue.labels.clone(), value(queue.stats)?)))
    };
    if is_requested("queue_metrics") {
        for (name, help, value) in OPTIONAL_GAUGES {
            families.gauges(name, help, defined(value));
        }
        let series = selected
            .iter()
            .filter_map(|queue| Some((queue.labels.clone(), queue.stats.messages_deduplicated()?)));
        families.counters(
            "leveret_queue_messages_deduplicated_total",
            "Total number of messages that a queue dropped as duplicates",
            series,
        );
        write_limits(families, state, &selected);
        write_balances(families, &selected);
    }
    // Also coarse, because alerts on the queue depth need these series to recognize streams.
    if is_requested("queue_coarse_metrics") || is_requested("queue_metrics") {
        for (name, help, value) in STREAM_GAUGES {
            let series = selected.iter().filter_map(|queue| {
                let stream = queue.stats.stream.as_ref()?;
                Some((queue.labels.clone(), to_f64(value(stream))))
            });
            families.gauges(name, help, series);
        }
    }
    if is_requested("ra_metrics") {
        raft::write_commit_latency(families, defined(|queue| queue.commit_latency));
    }
    let mut counters = |list: &[QueueMetric]| {
        for (name, help, value) in list {
            let series = selected.iter().map(|queue| (queue.labels.clone(), value(queue.stats)));
            families.counters(&format!("rabbitmq_queue_{name}"), help, series);
        }
    };
    if is_requested("queue_metrics") {
        counters(&DISK_COUNTERS);
    }
    if is_requested("queue_delivery_metrics") {
        counters(&DELIVERY_COUNTERS);
    }
}

/// Writes whether each queue is paused, and for how long its limits have held back messages.
fn write_limits(families: &mut MetricFamilies, state: &State, queues: &[LabeledQueue<'_>]) {
    let (mut paused, mut limited) = (Vec::new(), Vec::new());
    for LabeledQueue { labels, definition, stats } in queues {
        if !definition.kind.capabilities().destructive_reads {
            continue;
        }
        let scheduling = state.effective_queue(definition).scheduling;
        paused.push((labels.clone(), f64::from(u8::from(scheduling.is_paused))));
        // Starting at zero lets Prometheus see the first increase. Most queues need no series.
        let has_limits = scheduling.is_paused
            || scheduling.rate.is_some()
            || scheduling.max_unacked.is_some()
            || scheduling.groups.is_some();
        if has_limits || stats.limited_seconds.is_some() {
            let totals = stats.limited_seconds.unwrap_or_default();
            for (reason, seconds) in WaitReason::LIMITS.into_iter().zip(totals) {
                let mut labels = labels.clone();
                labels.push(("reason", reason.as_str()));
                limited.push((labels, seconds));
            }
        }
    }
    families.gauges("leveret_queue_paused", "1 while the queue is paused", paused);
    let help = "Total time for which a pause or a limit has held back ready messages";
    families.counters("leveret_queue_limited_seconds_total", help, limited);
}

/// Writes the messages that have entered and left each queue. A reason has no series until it
/// occurs, because most queues would have fourteen that stay at zero.
fn write_balances(families: &mut MetricFamilies, queues: &[LabeledQueue<'_>]) {
    let (mut entered, mut left) = (Vec::new(), Vec::new());
    for LabeledQueue { labels, stats, .. } in queues {
        let Some(balance) = &stats.balance else { continue };
        entered.push((labels.clone(), balance.entered));
        for (exit, count) in balance.exits() {
            let mut labels = labels.clone();
            labels.push(("reason", exit.label()));
            left.push((labels, count));
        }
    }
    let help = "Total number of messages that a queue has accepted";
    families.counters("leveret_queue_messages_entered_total", help, entered);
    let help = "Total number of messages that have left a queue, by reason";
    families.counters("leveret_queue_messages_left_total", help, left);
}

/// Writes `rabbitmq_queue_info` for the selected queues that this node hosts or is a member of.
pub fn write_queue_info(
    families: &mut MetricFamilies,
    state: &State,
    hosted: &BTreeMap<QueueId, QueueStats>,
    members: &[RaftMember],
    selection: &Selection,
) {
    let mut roles: BTreeMap<_, _> = hosted.keys().map(|id| (*id, RaftRole::Leader)).collect();
    roles.extend(members.iter().map(|member| (member.queue, member.role)));
    let series = roles.into_iter().filter_map(|(id, role)| {
        let queue = state.queue_by_id(id)?;
        let queue_type = match queue.kind {
            QueueKind::Classic => "rabbit_classic_queue",
            QueueKind::Quorum => "rabbit_quorum_queue",
            QueueKind::Stream => "rabbit_stream_queue",
        };
        let labels = vec![
            ("vhost", &*queue.vhost),
            ("queue", &*queue.name),
            ("queue_type", queue_type),
            ("membership", role.state()),
        ];
        selection.includes_queue(&queue.vhost, &queue.name).then_some((labels, 1.0))
    });
    families.gauges(
        "rabbitmq_queue_info",
        "The type of a queue and this node's role in it",
        series,
    );
}
