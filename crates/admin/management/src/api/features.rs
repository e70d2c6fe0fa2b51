//! Endpoints that exist for compatibility with RabbitMQ's tools: feature flags (always enabled),
//! deprecated features and unsupported plugins.

use admin_api::response;
use serde_json::json;

use super::access::Access;
use super::context::RequestContext;
use super::router::{Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

/// RabbitMQ's feature flags, except those for filters and single active consumers of streams.
/// Provisioning tools enable them by name, also those that only concern RabbitMQ's internals.
const FLAGS: &str = "classic_mirrored_queue_version classic_queue_type_delivery_support \
    detailed_queues_endpoint direct_exchange_routing_v2 drop_unroutable_metric \
    empty_basic_get_metric feature_flags_v2 implicit_default_bindings khepri_db \
    listener_records_in_ets maintenance_mode_status message_containers \
    message_containers_deaths_v2 quorum_queue quorum_queue_non_voters \
    rabbit_exchange_type_local_random rabbitmq_4.0.0 rabbitmq_4.1.0 rabbitmq_4.2.0 rabbitmq_4.3.0 \
    restart_streams stream_queue stream_update_config_command tracking_records_in_ets user_limits \
    virtual_host_metadata";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Management, handler!(list_flags)),
        Route::new(Access::Administrator, handler!(enable)),
        Route::new(Access::Management, handler!(list_deprecated)),
        Route::new(Access::Management, handler!(list_used_deprecated)),
        Route::new(Access::Management, handler!(list_unsupported))
            .alias("/trace-files")
            .alias("/connections/{name}/sessions")
            .alias("/federation-links")
            .alias("/federation-links/{vhost}")
            .alias("/traces")
            .alias("/traces/{vhost}")
            .alias("/stream/connections")
            .alias("/stream/connections/{vhost}")
            .alias("/stream/publishers")
            .alias("/stream/publishers/{vhost}")
            .alias("/stream/consumers")
            .alias("/stream/consumers/{vhost}"),
        Route::new(Access::Administrator, handler!(reset_statistics))
            .alias("/reset/{node}")
            .alias("/auth/attempts/{node}")
            .alias("/auth/attempts/{node}/source"),
    ]
}

response! {
    /// A feature flag or deprecated feature.
    struct Feature<'a>(name: &'a str, desc: &'a str, is_flag: bool) {
        name: &'a str = name,
        desc: &'a str = desc,
        state: &'a str = if is_flag { "enabled" } else { "permitted" },
        doc_url: &'a str = "",
        provided_by: &'a str = "leveret",
    } optional {
        stability: &'a str = is_flag.then_some(stability(name)),
        deprecation_phase: &'a str = (!is_flag).then_some("permitted_by_default"),
    }
}

/// As in RabbitMQ, whose clients only offer to enable flags that are not `required`.
fn stability(flag: &str) -> &'static str {
    if flag.starts_with("rabbitmq_4.") { "stable" } else { "required" }
}

/// Lists feature flags.
#[utoipa::path(get, path = "/feature-flags", params(list::ListParams),
    responses((status = 200, body = Vec<Feature<'_>>)))]
async fn list_flags(cx: RequestContext) -> ApiResult {
    let flags = FLAGS.split(' ').map(|name| Feature::new(name, "Always enabled", true));
    list::respond(flags, &cx.query)
}

/// Enables a feature flag; a no-op for supported flags.
#[utoipa::path(put, path = "/feature-flags/{name}/enable", responses((status = 204)))]
async fn enable(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    if name == "all" || FLAGS.split(' ').any(|flag| flag == name) {
        return Ok(ApiResponse::NoContent);
    }
    Err(ApiError::bad_request(format!("unsupported feature flag: {name}")))
}

/// Lists the features that RabbitMQ has deprecated and Leveret continues to support.
#[utoipa::path(get, path = "/deprecated-features", params(list::ListParams),
    responses((status = 200, body = Vec<Feature<'_>>)))]
async fn list_deprecated(cx: RequestContext) -> ApiResult {
    let global_qos = Feature::new("global_qos", "Prefetch limits per channel", false);
    list::respond([global_qos, transient_queues()], &cx.query)
}

/// Lists the deprecated features in use.
///
/// Only detects transient queues, because the metadata does not record prefetch limits.
#[utoipa::path(get, path = "/deprecated-features/used", params(list::ListParams),
    responses((status = 200, body = Vec<Feature<'_>>)))]
async fn list_used_deprecated(cx: RequestContext) -> ApiResult {
    let is_used =
        cx.state.all_queues().any(|queue| !queue.durable && queue.exclusive_owner.is_none());
    list::respond(is_used.then(transient_queues), &cx.query)
}

/// Returns an empty list, for plugins and protocols that are not supported.
#[utoipa::path(get, path = "/extensions", responses((status = 200, body = Vec<Object>)))]
async fn list_unsupported() -> ApiResponse {
    ApiResponse::json(&json!([]))
}

/// Does nothing, because there is no statistics database to reset.
#[utoipa::path(delete, path = "/reset", responses((status = 204)))]
async fn reset_statistics() -> ApiResponse {
    ApiResponse::NoContent
}

fn transient_queues() -> Feature<'static> {
    Feature::new("transient_nonexcl_queues", "Transient queues that are not exclusive", false)
}
