//! `/metrics`: node-wide series, whose number does not depend on the number of queues.

use std::collections::BTreeMap;

use admin_api::set_aside;
use admin_api::view::node::NodeStats;
use admin_api::view::queue::QueueStats;
use admin_api::view::report::{NodeReport, QueueReport};
use metadata::state::State;
use model::cancel::CancelReason;
use model::counters::{GlobalCounters, MessageCounters};
use model::discards::{DeadLetterSource, DiscardCounters, DiscardReason};
use model::flow::{FlowAction, FlowReason};
use model::gauges::QueueGauges;

use super::detailed::{DELIVERY_COUNTERS, age_seconds};
use super::family::{MetricFamilies, to_f64, to_seconds};

/// Counters are not split by protocol. Dashboards written for RabbitMQ select this label.
const PROTOCOL: (&str, &str) = ("protocol", "amqp091");

pub fn write_object_counts(families: &mut MetricFamilies, state: &State, report: &NodeReport) {
    let (clients, queues) = (report.client_gauges(), report.queue_gauges.sums);
    let exchanges = state.vhosts().map(|vhost| state.exchanges(&vhost.name).count() as u64).sum();
    families.gauge("rabbitmq_connections", "Connections currently open", clients.connections);
    let mut by_protocol = BTreeMap::from([("AMQP 0-9-1", 0.0)]);
    let idle = report.idle_clients.iter().filter(|(_, sum)| sum.connections > 0);
    by_protocol.extend(idle.map(|(name, sum)| (name.as_str(), to_f64(sum.connections))));
    for connection in &report.connections {
        *by_protocol.entry(connection.protocol.as_str()).or_default() += 1.0;
    }
    let series = by_protocol.into_iter().map(|(name, count)| (vec![("protocol", name)], count));
    families.gauges("leveret_connections", "Connections currently open, by protocol", series);
    families.gauge("rabbitmq_channels", "Channels currently open", clients.channels);
    families.gauge("rabbitmq_consumers", "Consumers currently connected", queues.consumers);
    families.gauge("rabbitmq_queues", "Queues available", queues.queues);
    families.gauge("rabbitmq_exchanges", "Exchanges available", exchanges);
    let (mut counts, mut full) = (Vec::new(), Vec::new());
    for QueueReport { id, stats, .. } in &report.queues {
        if let Some(store) = state.queue_by_id(*id).filter(|it| it.is_set_aside_store()) {
            let is_full = set_aside::is_nearly_full(stats, &state.effective_queue(store));
            counts.push((vec![("vhost", &*store.vhost)], to_f64(set_aside::unresolved(stats))));
            full.push((vec![("vhost", &*store.vhost)], f64::from(is_full)));
        }
    }
    families.gauges("leveret_set_aside_messages", "Messages set aside, except replies", counts);
    families.gauges("leveret_set_aside_nearly_full", "1 if little or no room is left", full);
}

/// Writes uptime, CPU, memory, disk, file descriptor and alarm metrics.
pub fn write_node(families: &mut MetricFamilies, node: &NodeStats, now_ms: u64) {
    let uptime_ms = now_ms.saturating_sub(node.started_at_ms);
    let help = "Node uptime";
    families.float_gauge("rabbitmq_erlang_uptime_seconds", help, to_f64(uptime_ms) / 1000.0);
    let help = "Start time of the process since unix epoch in seconds";
    families.float_gauge("process_start_time_seconds", help, to_f64(node.started_at_ms) / 1000.0);
    let help = "User and system CPU time of the process in seconds";
    families.float_counter("process_cpu_seconds_total", help, node.cpu_time.as_secs_f64());
    let help = "Memory used in bytes";
    families.gauge("rabbitmq_process_resident_memory_bytes", help, node.memory_used);
    let help = "Memory high watermark in bytes";
    families.gauge("rabbitmq_resident_memory_limit_bytes", help, node.memory_limit);
    let help = "Disk space available in bytes";
    families.gauge("rabbitmq_disk_space_available_bytes", help, node.disk_free);
    let help = "Free disk space low watermark in bytes";
    families.gauge("rabbitmq_disk_space_available_limit_bytes", help, node.disk_free_limit);
    families.gauge("rabbitmq_process_open_fds", "Open file descriptors", node.fd_used);
    families.gauge("rabbitmq_process_max_fds", "Open file descriptors limit", node.fd_total);
    families.gauge("rabbitmq_process_open_tcp_sockets", "Open TCP sockets", node.sockets_used);
    let help = "is 1 if VM memory watermark alarm is in effect";
    families.gauge("rabbitmq_alarms_memory_used_watermark", help, u64::from(node.memory_alarm));
    let help = "is 1 if free disk space watermark alarm is in effect";
    families.gauge("rabbitmq_alarms_free_disk_space_watermark", help, u64::from(node.disk_alarm));
    let filling = node.filling_queues.iter().map(|queue| {
        let state = if queue.is_held { "blocked" } else { "filling" };
        let (vhost, name, reason) = (&*queue.vhost, &*queue.name, queue.reason.label());
        let labels = vec![("vhost", vhost), ("queue", name), ("reason", reason), ("state", state)];
        (labels, to_f64(queue.bytes))
    });
    let help = "Memory or disk space taken by a queue that is filling this node";
    families.gauges("leveret_shortage_queue_bytes", help, filling);
    let help = "is 1 once recovery is complete and clients are served";
    families.gauge("leveret_node_serving", help, u64::from(node.serving));
    let help = "1 if the node can confirm that its metadata is current";
    families.gauge("leveret_metadata_current", help, u64::from(node.metadata_current));
}

pub fn write_journal(families: &mut MetricFamilies, node: &NodeStats) {
    let journal = &node.journal;
    let help = "Total number of I/O bytes written";
    families.counter("rabbitmq_io_write_bytes_total", help, journal.written_bytes);
    let help = "Total number of I/O write operations";
    families.counter("rabbitmq_io_write_ops_total", help, journal.writes);
    let help = "Total number of I/O bytes read";
    families.counter("rabbitmq_io_read_bytes_total", help, journal.read_bytes);
    let help = "Total number of I/O read operations";
    families.counter("rabbitmq_io_read_ops_total", help, journal.reads);
    let help = "Total number of I/O sync operations";
    families.counter("rabbitmq_io_sync_ops_total", help, journal.syncs);
    let times = [
        ("read", journal.read_micros),
        ("write", journal.write_micros),
        ("sync", journal.sync_micros),
    ];
    for (operation, micros) in times {
        let name = format!("rabbitmq_io_{operation}_time_seconds_total");
        families.float_counter(&name, &format!("Total I/O {operation} time"), to_seconds(micros));
    }
    families.latencies(
        "leveret_journal_sync_duration_seconds",
        "Duration of journal syncs",
        &journal.sync_latency,
        journal.sync_micros,
    );
    let help = "Journal bytes verified by the scrub";
    families.counter("leveret_journal_scrubbed_bytes_total", help, journal.scrubbed_bytes);
    let help = "Completed scrub passes";
    families.counter("leveret_journal_scrub_passes_total", help, journal.scrub_passes);
    let help = "Journal files that the scrub found corrupt, truncated or deleted";
    families.counter("leveret_journal_damaged_files_total", help, journal.damaged_files);
    let help = "Journal records that have not been released";
    families.gauge("leveret_journal_live_records", help, journal.live_records);
    families.gauge("leveret_journal_segments", "Segment files of the journal", journal.segments);
    let help = "Bytes of the journal on disk";
    families.gauge("leveret_journal_disk_bytes", help, journal.disk_bytes);
    let help = "Bytes of journal records that have not been released";
    families.gauge("leveret_journal_live_bytes", help, journal.live_bytes);
}

/// Writes sums over queues. `counters` includes deleted and moved queues, so it never decreases.
pub fn write_queues(
    families: &mut MetricFamilies,
    gauges: &QueueGauges,
    counters: &MessageCounters,
    now_ms: u64,
) {
    let (sum, counted) = (gauges.sums, QueueStats { counters: *counters, ..<_>::default() });
    let sums = [
        ("messages", "Sum of ready and unacknowledged messages", sum.messages),
        ("messages_ready", "Messages ready to be delivered to consumers", sum.ready),
        (
            "messages_unacked",
            "Messages delivered to consumers but not yet acknowledged",
            sum.unsettled,
        ),
        ("messages_persistent", "Persistent messages", sum.persistent),
        ("messages_ram", "Ready and unacknowledged messages stored in memory", sum.in_memory),
        ("messages_bytes", "Size in bytes of ready and unacknowledged messages", sum.bytes),
        ("messages_ready_bytes", "Size in bytes of ready messages", sum.ready_bytes),
        (
            "messages_unacked_bytes",
            "Size in bytes of all unacknowledged messages",
            sum.unsettled_bytes,
        ),
        ("messages_persistent_bytes", "Size in bytes of persistent messages", sum.persistent_bytes),
        (
            "messages_ram_bytes",
            "Size of ready and unacknowledged messages stored in memory",
            sum.in_memory_bytes,
        ),
        ("consumers", "Consumers on a queue", sum.consumers),
        ("process_memory_bytes", "Memory used by queues in bytes", sum.memory),
    ];
    for (name, help, value) in sums {
        families.gauge(&format!("rabbitmq_queue_{name}"), help, value);
    }
    let help = "Sum of the consumer capacity of all queues";
    let capacity = to_f64(sum.consumer_capacity) / 1000.0;
    families.float_gauge("rabbitmq_queue_consumer_utilisation", help, capacity);
    for (name, help, value) in DELIVERY_COUNTERS {
        families.counter(&format!("rabbitmq_queue_{name}"), help, value(&counted));
    }
    let help = "Total number of times queues read messages from disk";
    families.counter("rabbitmq_queue_disk_reads_total", help, counters.disk_reads);
    let help = "Total number of times queues wrote messages to disk";
    families.counter("rabbitmq_queue_disk_writes_total", help, counters.disk_writes);
    families.float_gauge(
        "leveret_queue_oldest_ready_age_seconds",
        "Age of the oldest ready message in any queue",
        age_seconds(gauges.oldest_ready_at, now_ms),
    );
    families.float_gauge(
        "leveret_queue_oldest_unacked_age_seconds",
        "Time since the delivery of the oldest message that is not acknowledged",
        age_seconds(gauges.oldest_unsettled_at, now_ms),
    );
}

/// Writes the `rabbitmq_global_*` families, discard counters and message sizes.
#[expect(clippy::too_many_lines, reason = "a list of metrics")]
pub fn write_globals(families: &mut MetricFamilies, counters: &GlobalCounters, consumers: u64) {
    let messages = &counters.clients.publishes;
    let by_protocol = [
        (
            "messages_received_total",
            "Total number of messages received from publishers",
            messages.publish,
        ),
        (
            "messages_received_confirm_total",
            "Total number of messages received from publishers expecting confirmations",
            counters.received_confirm,
        ),
        (
            "messages_routed_total",
            "Total number of messages routed to queues or streams",
            counters.routed_copies,
        ),
        (
            "messages_confirmed_total",
            "Total number of messages confirmed to publishers",
            messages.confirm,
        ),
        (
            "messages_unroutable_dropped_total",
            "Total number of messages published as non-mandatory into an exchange and dropped as unroutable",
            messages.drop_unroutable,
        ),
        (
            "messages_unroutable_returned_total",
            "Total number of messages published as mandatory into an exchange and returned to the publisher as unroutable",
            messages.return_unroutable,
        ),
    ];
    for (name, help, value) in by_protocol {
        families.counters(&format!("rabbitmq_global_{name}"), help, [(vec![PROTOCOL], value)]);
    }
    families.gauges(
        "rabbitmq_global_publishers",
        "Publishers currently connected",
        [(vec![PROTOCOL], to_f64(counters.publishers))],
    );
    let help = "Consumers currently connected";
    families.gauges("rabbitmq_global_consumers", help, [(vec![PROTOCOL], to_f64(consumers))]);
    let by_queue_type = |messages: &MessageCounters| {
        [
            (
                "messages_delivered_total",
                "Total number of messages delivered to consumers",
                messages.deliver_get(),
            ),
            (
                "messages_delivered_consume_manual_ack_total",
                "Total number of messages delivered to consumers using basic.consume with manual acknowledgment",
                messages.deliver,
            ),
            (
                "messages_delivered_consume_auto_ack_total",
                "Total number of messages delivered to consumers using basic.consume with automatic acknowledgment",
                messages.deliver_no_ack,
            ),
            (
                "messages_delivered_get_manual_ack_total",
                "Total number of messages delivered to consumers using basic.get with manual acknowledgment",
                messages.get,
            ),
            (
                "messages_delivered_get_auto_ack_total",
                "Total number of messages delivered to consumers using basic.get with automatic acknowledgment",
                messages.get_no_ack,
            ),
            (
                "messages_get_empty_total",
                "Total number of times basic.get operations fetched no message",
                messages.get_empty,
            ),
            (
                "messages_redelivered_total",
                "Total number of messages redelivered to consumers",
                messages.redeliver,
            ),
            (
                "messages_acknowledged_total",
                "Total number of message acknowledgements received from consumers",
                messages.ack,
            ),
        ]
    };
    let classic = by_queue_type(&counters.clients.classic);
    let quorum = by_queue_type(&counters.clients.quorum);
    let stream = by_queue_type(&counters.clients.stream);
    for (((name, help, classic), (.., quorum)), (.., stream)) in
        classic.into_iter().zip(quorum).zip(stream)
    {
        let series = [
            ("rabbit_classic_queue", classic),
            ("rabbit_quorum_queue", quorum),
            ("rabbit_stream_queue", stream),
        ];
        let series = series.map(|(kind, value)| (vec![PROTOCOL, ("queue_type", kind)], value));
        families.counters(&format!("rabbitmq_global_{name}"), help, series);
    }
    write_discards(families, &counters.discards);
    families.message_sizes(&[PROTOCOL], &counters.sizes);
}

fn write_discards(families: &mut MetricFamilies, counters: &DiscardCounters) {
    families.counters(
        "leveret_messages_discarded_total",
        "Total number of messages discarded by the broker",
        DiscardReason::ALL
            .map(|reason| (vec![("reason", reason.label())], counters.discarded[reason as usize])),
    );
    let actions = [(FlowAction::Wait, "wait"), (FlowAction::Nack, "nack")];
    let held = actions.into_iter().flat_map(|(action, name)| {
        let all = FlowReason::ALL.into_iter().zip(counters.held[action as usize]);
        let possible = all.filter(move |(reason, _)| reason.can_cause(action));
        possible.map(move |(reason, sum)| (vec![("reason", reason.label()), ("action", name)], sum))
    });
    let help = "Total number of times that a publisher began to wait or got a nack";
    families.counters("leveret_publishes_held_total", help, held);
    let cancelled = |reason: CancelReason| counters.cancelled_consumers[reason as usize];
    families.counters(
        "leveret_consumers_cancelled_total",
        "Total number of consumers cancelled by the broker",
        CancelReason::ALL.map(|reason| (vec![("reason", reason.label())], cancelled(reason))),
    );
    for (index, reason) in DiscardReason::DEAD_LETTERED.into_iter().enumerate() {
        // At-least-once requires `reject-publish`, which does not dead-letter at a length limit.
        let possible = |source: &DeadLetterSource| {
            (*source, reason) != (DeadLetterSource::QuorumAtLeastOnce, DiscardReason::MaxLen)
        };
        let sources = DeadLetterSource::ALL.into_iter().filter(possible);
        families.counters(
            &format!("rabbitmq_global_messages_dead_lettered_{}_total", reason.label()),
            &format!("Total number of messages dead-lettered with reason {}", reason.label()),
            sources.map(|source| (source.labels(), counters.dead_lettered[source as usize][index])),
        );
    }
    families.counters(
        "rabbitmq_global_messages_dead_lettered_confirmed_total",
        "Total number of messages dead-lettered and confirmed by target queues",
        [(DeadLetterSource::QuorumAtLeastOnce.labels(), counters.confirmed)],
    );
}

pub fn write_churn(families: &mut MetricFamilies, counters: &GlobalCounters) {
    let churn = &counters.churn;
    let churn = [
        ("connections_opened", "connections opened", churn.connection_created),
        ("connections_closed", "connections closed or terminated", churn.connection_closed),
        ("channels_opened", "channels opened", churn.channel_created),
        ("channels_closed", "channels closed", churn.channel_closed),
        ("queues_declared", "queues declared", churn.queue_declared),
        ("queues_created", "queues created", churn.queue_created),
        ("queues_deleted", "queues deleted", churn.queue_deleted),
    ];
    for (name, description, value) in churn {
        let help = format!("Total number of {description}");
        families.counter(&format!("rabbitmq_{name}_total"), &help, value);
    }
}

pub fn write_auth(families: &mut MetricFamilies, counters: &GlobalCounters) {
    let auth = [counters.auth, counters.http_auth];
    let totals = [
        ("", "Total number of authorization attempts", auth.map(|a| a.succeeded + a.failed)),
        (
            "_succeeded",
            "Total number of successful authentication attempts",
            auth.map(|a| a.succeeded),
        ),
        ("_failed", "Total number of failed authentication attempts", auth.map(|a| a.failed)),
    ];
    for (name, help, [amqp, http]) in totals {
        let name = format!("rabbitmq_auth_attempts{name}_total");
        let series = [(vec![PROTOCOL], amqp), (vec![("protocol", "http")], http)];
        families.counters(&name, help, series);
    }
}

#[cfg(test)]
mod tests {
    use admin_api::view::node::FillingQueue;
    use model::flow::FlowReason;

    use super::*;

    #[test]
    fn each_queue_that_fills_the_node_has_a_series() {
        let series = |filling_queues| {
            let mut families = MetricFamilies::default();
            write_node(&mut families, &NodeStats { filling_queues, ..NodeStats::default() }, 0);
            let text = families.encode();
            let lines =
                text.lines().filter_map(|it| it.strip_prefix("leveret_shortage_queue_bytes"));
            lines.map(str::to_owned).collect::<Vec<_>>()
        };
        assert!(series(Vec::new()).is_empty());
        let queues =
            [("a", FlowReason::DiskShortage, 7, true), ("b", FlowReason::MemoryShortage, 5, false)];
        let queues = queues.map(|(name, reason, bytes, is_held)| FillingQueue {
            vhost: "/".into(),
            name: name.into(),
            reason,
            bytes,
            is_held,
        });
        let expected = [
            r#"{vhost="/",queue="a",reason="disk_shortage",state="blocked"} 7"#,
            r#"{vhost="/",queue="b",reason="memory_shortage",state="filling"} 5"#,
        ];
        assert_eq!(series(queues.into()), expected);
    }
}
