//! Prometheus endpoints. Every scrape also checks that no metric family is repeated.

use std::collections::BTreeSet;

use serde_json::json;

use crate::support::{TestApi, test_api};

async fn scrape(api: &TestApi, path: &str) -> String {
    let response = api.scrape(path).await;
    assert_eq!(response.status, 200);
    assert_eq!(response.headers["content-type"], "text/plain; version=0.0.4; charset=utf-8");
    let mut families = BTreeSet::new();
    for line in response.text.lines() {
        if let Some(family) = line.strip_prefix("# TYPE ") {
            let name = family.split(' ').next().unwrap();
            assert!(families.insert(name.to_owned()), "duplicate family {name}");
        } else if !line.starts_with('#') {
            let value = line.rsplit(' ').next().unwrap();
            assert!(value.parse::<f64>().unwrap().is_finite(), "{line}");
        }
    }
    assert_eq!(response.text.matches("rabbitmq_identity_info{").count(), 1);
    response.text
}

#[tokio::test]
async fn dashboard_metrics_are_exported() {
    let api = test_api();
    let text = scrape(&api, "/metrics").await;
    for name in [
        "rabbitmq_build_info{",
        "rabbitmq_erlang_uptime_seconds",
        "rabbitmq_connections ",
        "rabbitmq_channels ",
        "rabbitmq_queues ",
        "rabbitmq_consumers ",
        "rabbitmq_connections_opened_total",
        "rabbitmq_connections_closed_total",
        "rabbitmq_channels_opened_total",
        "rabbitmq_channels_closed_total",
        "rabbitmq_queues_declared_total",
        "rabbitmq_queues_created_total",
        "rabbitmq_queues_deleted_total",
        "rabbitmq_queue_messages_ready ",
        "rabbitmq_queue_messages_unacked ",
        "rabbitmq_process_resident_memory_bytes",
        "rabbitmq_resident_memory_limit_bytes",
        "rabbitmq_disk_space_available_bytes",
        "rabbitmq_disk_space_available_limit_bytes",
        "rabbitmq_process_max_fds",
        "rabbitmq_process_open_fds",
        "rabbitmq_global_publishers{protocol=\"amqp091\"}",
        "rabbitmq_global_consumers{",
        "rabbitmq_global_messages_received_total{",
        "rabbitmq_global_messages_received_confirm_total{",
        "rabbitmq_global_messages_routed_total{",
        "rabbitmq_global_messages_confirmed_total{",
        "rabbitmq_global_messages_unroutable_dropped_total{",
        "rabbitmq_global_messages_unroutable_returned_total{",
        "rabbitmq_global_messages_delivered_total{",
        "rabbitmq_global_messages_delivered_consume_manual_ack_total{",
        "rabbitmq_global_messages_delivered_consume_auto_ack_total{",
        "rabbitmq_global_messages_delivered_get_manual_ack_total{",
        "rabbitmq_global_messages_delivered_get_auto_ack_total{",
        "rabbitmq_global_messages_get_empty_total{",
        "rabbitmq_global_messages_redelivered_total{",
        "rabbitmq_global_messages_acknowledged_total{",
        "rabbitmq_message_size_bytes_bucket{",
        "rabbitmq_global_messages_dead_lettered_maxlen_total{",
        "rabbitmq_alarms_memory_used_watermark",
        "rabbitmq_auth_attempts_total{protocol=\"amqp091\"}",
        "rabbitmq_channel_messages_unconfirmed ",
        "rabbitmq_channel_messages_published_total ",
        "rabbitmq_channel_get_ack_total ",
        "rabbitmq_connection_incoming_bytes_total ",
        "rabbitmq_connection_channels ",
        "rabbitmq_exchange_messages_published_total ",
        "rabbitmq_queue_messages_delivered_ack_total ",
        "rabbitmq_queue_messages_published_total ",
        "process_start_time_seconds ",
    ] {
        assert!(text.contains(name), "{name} is missing");
    }
    assert!(text.contains("rabbitmq_endpoint=\"aggregated\""));
    assert!(text.contains("queue_type=\"rabbit_classic_queue\""));
}

#[tokio::test]
async fn per_object_metrics_have_labels() {
    let api = test_api();
    api.put("queues/%2F/a%22b", json!({})).await;
    api.node.add_connection(5003);
    let text = scrape(&api, "/metrics/per-object").await;
    assert!(text.contains("rabbitmq_queue_messages_ready{vhost=\"/\",queue=\"a\\\"b\"} 0"));
    assert!(text.contains("rabbitmq_connection_incoming_bytes_total{connection=\""));
    assert!(text.contains("rabbitmq_channel_messages_unacked{channel=\""));
    assert!(text.contains("rabbitmq_channel_messages_acked_total{channel=\""));
}

#[tokio::test]
async fn detailed_endpoint_filters_by_family() {
    let api = test_api();
    api.put("queues/%2F/one", json!({})).await;
    api.put("queues/%2F/two", json!({})).await;
    let text = scrape(&api, "/metrics/detailed").await;
    assert!(!text.contains("rabbitmq_detailed_"));
    let text = scrape(&api, "/metrics/detailed?family=queue_coarse_metrics&queue=^o").await;
    assert!(text.contains("rabbitmq_detailed_queue_messages{vhost=\"/\",queue=\"one\"} 0"));
    assert!(!text.contains("two") && !text.contains("queue_consumers"));
    let text = scrape(&api, "/metrics/detailed?family=queue_exchange_metrics&queue=^o").await;
    let series = "queue_exchange_messages_published_total{vhost=\"/\",exchange=\"\",queue=\"one\"}";
    assert!(text.contains(series) && !text.contains("two") && !text.contains("queue_info"));
    let text = scrape(&api, "/metrics/detailed?family=vhost_status&family=exchange_names").await;
    assert!(text.contains("rabbitmq_cluster_vhost_status{vhost=\"/\"} 1"));
    let families =
        "family=node_metrics&family=connection_churn_metrics&family=auth_attempt_metrics";
    let text = scrape(&api, &format!("/metrics/detailed?{families}")).await;
    assert!(text.contains("rabbitmq_detailed_process_open_fds 30"));
    assert!(text.contains("rabbitmq_detailed_connections_opened_total 0"));
    assert!(text.contains("rabbitmq_detailed_auth_attempts_total{protocol=\"amqp091\"} 0"));
    assert_eq!(api.scrape("/metrics/detailed?queue=(").await.status, 400);
    assert_eq!(api.scrape("/nothing").await.status, 404);
}

#[tokio::test]
async fn names_need_a_monitoring_user_on_another_host() {
    let api = test_api();
    api.put("vhosts/acme", json!({})).await;
    api.put("queues/acme/invoices", json!({})).await;
    let monitor = api.create_user("prometheus", "monitoring", false).await;
    assert!(monitor.scrape_remotely("/metrics/per-object").await.text.contains("invoices"));
    let tenant = api.create_user("tenant", "management", true).await;
    for client in [api.anonymous(), tenant, api.with_credentials("prometheus", "wrong")] {
        for path in ["/metrics/per-object", "/metrics/detailed?family=vhost_status"] {
            assert_eq!(client.scrape_remotely(path).await.status, 401);
        }
    }
    let open = api.anonymous().scrape_remotely("/metrics").await.text;
    assert!(open.contains("rabbitmq_queues 1") && !open.contains("vhost="), "{open}");
}
