//! `/feature-flags` and `/deprecated-features`. All features are always enabled; these endpoints
//! exist for compatibility with RabbitMQ's tools.

use admin_api::node::Node;
use serde_json::{Value, json};

use super::context::RequestContext;
use crate::http::error::{ApiError, ApiResult};
use crate::http::list;
use crate::http::response::ApiResponse;

/// Feature flags that tools check for: name, description, stability.
const FLAGS: [(&str, &str, &str); 7] = [
    ("detailed_queues_endpoint", "A detailed queues HTTP API endpoint", "required"),
    ("user_limits", "Connection and channel limits for a user", "required"),
    ("virtual_host_metadata", "Virtual hosts have metadata", "required"),
    ("rabbitmq_4.0.0", "The supported features of RabbitMQ 4.0", "stable"),
    ("rabbitmq_4.1.0", "The supported features of RabbitMQ 4.1", "stable"),
    ("rabbitmq_4.2.0", "The supported features of RabbitMQ 4.2", "stable"),
    ("rabbitmq_4.3.0", "The supported features of RabbitMQ 4.3", "stable"),
];

/// `GET /feature-flags`.
pub(super) fn list_flags<N: Node>(cx: &RequestContext<'_, N>) -> ApiResult<ApiResponse> {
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

/// `PUT /feature-flags/NAME/enable`.
pub(super) fn enable<N: Node>(cx: &RequestContext<'_, N>, name: &str) -> ApiResult<ApiResponse> {
    cx.require_administrator()?;
    if name == "all" || FLAGS.iter().any(|(flag, ..)| *flag == name) {
        return Ok(ApiResponse::NoContent);
    }
    Err(ApiError::bad_request(format!("unsupported feature flag: {name}")))
}

/// `GET /deprecated-features`: features that RabbitMQ has deprecated and Leveret continues to
/// support.
pub(super) fn list_deprecated<N: Node>(cx: &RequestContext<'_, N>) -> ApiResult<ApiResponse> {
    list::respond([deprecated_to_json(GLOBAL_QOS), deprecated_to_json(TRANSIENT_QUEUES)], &cx.query)
}

/// `GET /deprecated-features/used`. Only detects transient queues, because per-channel prefetch
/// limits are not recorded in the metadata.
pub(super) fn list_used_deprecated<N: Node>(cx: &RequestContext<'_, N>) -> ApiResult<ApiResponse> {
    let is_used =
        cx.state.all_queues().any(|queue| !queue.durable && queue.exclusive_owner.is_none());
    list::respond(is_used.then(|| deprecated_to_json(TRANSIENT_QUEUES)), &cx.query)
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
