//! Identity and build information metrics.

use super::family::MetricFamilies;
use crate::version;

/// The identity of the scraped node.
#[derive(Debug, Clone)]
pub struct Identity {
    pub node: String,
    pub cluster: String,
    /// Stays the same when the cluster is renamed.
    pub cluster_id: String,
}

impl Identity {
    /// Writes `rabbitmq_identity_info` (exactly one series) and `rabbitmq_build_info`. `endpoint`
    /// is `aggregated`, `per-object` or `detailed`.
    pub fn write(&self, families: &mut MetricFamilies, endpoint: &str) {
        families.gauges(
            "rabbitmq_identity_info",
            "RabbitMQ node & cluster identity info",
            [(
                vec![
                    ("rabbitmq_node", self.node.as_str()),
                    ("rabbitmq_cluster", self.cluster.as_str()),
                    ("rabbitmq_cluster_permanent_id", self.cluster_id.as_str()),
                    ("rabbitmq_endpoint", endpoint),
                ],
                1.0,
            )],
        );
        families.gauges(
            "rabbitmq_build_info",
            "RabbitMQ & Erlang/OTP version info",
            [(
                vec![
                    ("rabbitmq_version", version::RABBITMQ_VERSION),
                    ("prometheus_plugin_version", version::RABBITMQ_VERSION),
                    ("prometheus_client_version", version::PRODUCT_VERSION),
                    ("erlang_version", version::ERLANG_VERSION),
                    ("product_name", version::PRODUCT_NAME),
                    ("product_version", version::PRODUCT_VERSION),
                ],
                1.0,
            )],
        );
    }
}
