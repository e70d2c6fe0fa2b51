//! Identity and build information metrics.

use admin_api::{AdminApi, version};

use super::family::MetricFamilies;

/// Writes `rabbitmq_identity_info` (exactly one series) and `rabbitmq_build_info`. `endpoint` is
/// `aggregated`, `per-object` or `detailed`.
pub fn write(node: &dyn AdminApi, families: &mut MetricFamilies, endpoint: &str) {
    let (stats, state) = (node.stats(), node.state());
    // Stays the same when the cluster is renamed.
    let cluster_id = state.global_parameter("internal_cluster_id").and_then(|id| id.value.as_str());
    let labels = vec![
        ("rabbitmq_node", stats.name.as_str()),
        ("rabbitmq_cluster", stats.cluster_name.as_str()),
        ("rabbitmq_cluster_permanent_id", cluster_id.unwrap_or_default()),
        ("rabbitmq_endpoint", endpoint),
    ];
    let help = "RabbitMQ node & cluster identity info";
    families.gauges("rabbitmq_identity_info", help, [(labels, 1.0)]);
    let labels = vec![
        ("rabbitmq_version", version::RABBITMQ_VERSION),
        ("prometheus_plugin_version", version::RABBITMQ_VERSION),
        ("prometheus_client_version", version::PRODUCT_VERSION),
        ("erlang_version", version::ERLANG_VERSION),
        ("product_name", version::PRODUCT_NAME),
        ("product_version", version::PRODUCT_VERSION),
    ];
    families.gauges("rabbitmq_build_info", "RabbitMQ & Erlang/OTP version info", [(labels, 1.0)]);
}
