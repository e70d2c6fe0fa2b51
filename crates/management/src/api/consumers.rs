//! `/consumers`.

use admin_api::AdminApi;
use admin_api::admin_request::StatsQuery;
use admin_api::view::consumer::ConsumerInfo;
use serde_json::{Value, json};
use utoipa_axum::routes;

use super::access::Access;
use super::context::RequestContext;
use super::router::Route;
use crate::http::error::ApiResult;
use crate::http::{list, table};

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![Route::new(Access::Management, routes!(list)).alias("/consumers/{vhost}")]
}

/// Lists consumers.
#[utoipa::path(get, path = "/consumers", params(list::ListParams))]
async fn list<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let vhost = cx.param("vhost");
    if let Some(vhost) = vhost {
        cx.require_vhost_monitoring(vhost)?;
    }
    let cluster_stats = cx.node.cluster_stats(StatsQuery::QUEUES).await;
    let consumers = cluster_stats.consumers().filter(|&consumer| {
        cx.can_view_object(consumer) && vhost.is_none_or(|name| consumer.vhost == name)
    });
    list::respond(consumers.map(to_json), &cx.query)
}

pub(super) fn to_json(consumer: &ConsumerInfo) -> Value {
    json!({
        "consumer_tag": consumer.tag,
        "active": consumer.activity.is_active(),
        "activity_status": consumer.activity.as_str(),
        "ack_required": consumer.ack_required,
        "exclusive": consumer.exclusive,
        "prefetch_count": consumer.prefetch_count,
        "arguments": table::to_json(&consumer.arguments),
        // Tools require a number; 0 is no timeout.
        "consumer_timeout": consumer.timeout_ms.unwrap_or(0),
        "queue": {"name": consumer.queue, "vhost": consumer.vhost},
        "channel_details": {
            "name": format!("{} ({})", consumer.connection_name, consumer.channel),
            "number": consumer.channel,
            "connection_name": consumer.connection_name,
            "node": consumer.node,
            "peer_host": consumer.peer_host,
            "peer_port": consumer.peer_port,
            "user": consumer.user,
        },
    })
}
