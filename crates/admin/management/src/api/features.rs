//! Feature flags, which present the [cluster version](model::version) as RabbitMQ's tools expect it,
//! and the endpoints for deprecated features and unsupported plugins.

use admin_api::response;
use metadata::command::Command;
use model::version::{FEATURE_FLAGS, INITIAL};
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

/// The state of a deprecated feature.
const PERMITTED: &str = "permitted";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Management, handler!(list_flags)),
        Route::new(Access::Administrator, handler!(enable)),
        Route::new(Access::Management, handler!(list_deprecated)),
        Route::new(Access::Management, handler!(list_used_deprecated)),
        Route::new(Access::Management, handler!(list_unsupported))
            .alias("/trace-files")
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
    struct Feature<'a>(name: &'a str, desc: &'a str, state: &'a str) {
        name: &'a str = name,
        desc: &'a str = desc,
        state: &'a str = state,
        doc_url: &'a str = "",
        provided_by: &'a str = "leveret",
    } optional {
        stability: &'a str = (state != PERMITTED).then_some(stability(name)),
        deprecation_phase: &'a str = (state == PERMITTED).then_some("permitted_by_default"),
    }
}

/// As in RabbitMQ, whose clients only offer to enable flags that are not `required`.
fn stability(flag: &str) -> &'static str {
    if flag.contains('.') { "stable" } else { "required" }
}

/// Lists feature flags.
#[utoipa::path(get, path = "/feature-flags", params(list::ListParams),
    responses((status = 200, body = Vec<Feature<'_>>)))]
async fn list_flags(cx: RequestContext) -> ApiResult {
    let own = FEATURE_FLAGS.iter().zip(INITIAL..).map(|(name, version)| {
        let state = if version <= cx.state.version() {
            "enabled"
        } else if cx.state.supported_versions().all(|(_, max)| max >= version) {
            "disabled"
        } else {
            "unavailable"
        };
        Feature::new(name, "Finalises the upgrade to this release", state)
    });
    let others = FLAGS.split(' ').map(|name| Feature::new(name, "Always enabled", "enabled"));
    list::respond(own.chain(others), &cx.query)
}

/// Enables a feature flag, or `all`.
///
/// Leveret's own flags finalise an upgrade, which cannot be undone. That needs every node to run,
/// with the new release. RabbitMQ's flags are always enabled.
#[utoipa::path(put, path = "/feature-flags/{name}/enable", responses((status = 204)))]
async fn enable(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let version = match FEATURE_FLAGS.iter().zip(INITIAL..).find(|(flag, _)| **flag == name) {
        Some((_, version)) => version,
        // An older node must not report success while others are newer.
        None if name == "all" => cx.state.supported_versions().fold(INITIAL, |a, (_, b)| a.max(b)),
        None if FLAGS.split(' ').any(|flag| flag == name) => INITIAL,
        None => return Err(ApiError::bad_request(format!("unsupported feature flag: {name}"))),
    };
    if version > cx.state.version() {
        cx.submit(Command::RaiseVersion(version)).await?;
    }
    Ok(ApiResponse::NoContent)
}

/// Lists the features that RabbitMQ has deprecated and Leveret continues to support.
#[utoipa::path(get, path = "/deprecated-features", params(list::ListParams),
    responses((status = 200, body = Vec<Feature<'_>>)))]
async fn list_deprecated(cx: RequestContext) -> ApiResult {
    let global_qos = Feature::new("global_qos", "Prefetch limits per channel", PERMITTED);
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
    Feature::new("transient_nonexcl_queues", "Transient queues that are not exclusive", PERMITTED)
}
