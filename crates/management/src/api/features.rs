//! Endpoints that exist for compatibility with RabbitMQ's tools: feature flags (always enabled),
//! deprecated features and unsupported plugins.

use admin_api::AdminApi;
use serde_json::{Value, json};
use utoipa_axum::routes;

use super::access::Access;
use super::context::RequestContext;
use super::router::Route;
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

/// Feature flags that tools check for: name, description, stability.
const FLAGS: [(&str, &str, &str); 8] = [
    ("detailed_queues_endpoint", "A detailed queues HTTP API endpoint", "required"),
    ("stream_queue", "Queues of the type stream", "required"),
    ("user_limits", "Connection and channel limits for a user", "required"),
    ("virtual_host_metadata", "Virtual hosts have metadata", "required"),
    ("rabbitmq_4.0.0", "The supported features of RabbitMQ 4.0", "stable"),
    ("rabbitmq_4.1.0", "The supported features of RabbitMQ 4.1", "stable"),
    ("rabbitmq_4.2.0", "The supported features of RabbitMQ 4.2", "stable"),
    ("rabbitmq_4.3.0", "The supported features of RabbitMQ 4.3", "stable"),
];

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![
        Route::new(Access::Management, routes!(list_flags)),
        Route::new(Access::Administrator, routes!(enable)),
        Route::new(Access::Management, routes!(list_deprecated)),
        Route::new(Access::Management, routes!(list_used_deprecated)),
        Route::new(Access::Management, routes!(list_unsupported))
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
        Route::new(Access::Administrator, routes!(reset_statistics))
            .alias("/reset/{node}")
            .alias("/auth/attempts/{node}")
            .alias("/auth/attempts/{node}/source"),
    ]
}

/// Lists feature flags.
#[utoipa::path(get, path = "/feature-flags", params(list::ListParams))]
async fn list_flags<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let to_json = |(name, desc, stability): &(&str, &str, &str)| {
        json!({
            "name": name,
            "desc": desc,
            "doc_url": "",
            "state": "enabled",
            "stability": stability,
            "provided_by": "leveret",
        })
    };
    list::respond(FLAGS.iter().map(to_json), &cx.query)
}

/// Enables a feature flag; a no-op for supported flags.
#[utoipa::path(put, path = "/feature-flags/{name}/enable", responses((status = 204)))]
async fn enable<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [name] = cx.params();
    if name == "all" || FLAGS.iter().any(|(flag, ..)| *flag == name) {
        return Ok(ApiResponse::NoContent);
    }
    Err(ApiError::bad_request(format!("unsupported feature flag: {name}")))
}

/// Lists the features that RabbitMQ has deprecated and Leveret continues to support.
#[utoipa::path(get, path = "/deprecated-features", params(list::ListParams))]
async fn list_deprecated<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    list::respond([deprecated_to_json(GLOBAL_QOS), deprecated_to_json(TRANSIENT_QUEUES)], &cx.query)
}

/// Lists the deprecated features in use.
///
/// Only detects transient queues, because the metadata does not record prefetch limits.
#[utoipa::path(get, path = "/deprecated-features/used", params(list::ListParams))]
async fn list_used_deprecated<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let is_used =
        cx.state.all_queues().any(|queue| !queue.durable && queue.exclusive_owner.is_none());
    list::respond(is_used.then(|| deprecated_to_json(TRANSIENT_QUEUES)), &cx.query)
}

/// Returns an empty list, for plugins and protocols that are not supported.
#[utoipa::path(get, path = "/extensions")]
async fn list_unsupported() -> ApiResponse {
    ApiResponse::Json(json!([]))
}

/// Does nothing, because there is no statistics database to reset.
#[utoipa::path(delete, path = "/reset", responses((status = 204)))]
async fn reset_statistics() -> ApiResponse {
    ApiResponse::NoContent
}

const GLOBAL_QOS: (&str, &str) = ("global_qos", "Prefetch limits per channel");
const TRANSIENT_QUEUES: (&str, &str) =
    ("transient_nonexcl_queues", "Transient queues that are not exclusive");

fn deprecated_to_json((name, desc): (&str, &str)) -> Value {
    json!({
        "name": name,
        "state": "permitted",
        "desc": desc,
        "deprecation_phase": "permitted_by_default",
        "doc_url": "",
        "provided_by": "leveret",
    })
}
