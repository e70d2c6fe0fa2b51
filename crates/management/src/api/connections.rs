//! `/connections` and `/channels`.

use admin_api::AdminApi;
use admin_api::admin_request::StatsQuery;
use admin_api::view::connection::{ChannelInfo, ConnectionInfo};
use serde_json::{Value, json};
use utoipa_axum::routes;

use super::access::Access;
use super::context::RequestContext;
use super::history::HistoryWriter;
use super::router::Route;
use super::{consumers, stats};
use crate::history::readings::Object;
use crate::http::error::{ApiError, ApiResult};
use crate::http::range::RangeParams;
use crate::http::response::ApiResponse;
use crate::http::{list, table};
use crate::sampler::{Rates, rate_details};

const DEFAULT_CLOSE_REASON: &str = "Closed via management plugin";

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![
        Route::new(Access::Management, routes!(list)).alias("/vhosts/{vhost}/connections"),
        Route::new(Access::Management, routes!(list_for_user)),
        Route::new(Access::Management, routes!(get)),
        Route::new(Access::Management, routes!(close)),
        Route::new(Access::Management, routes!(close_for_user)),
        Route::new(Access::Management, routes!(list_connection_channels)),
        Route::new(Access::Management, routes!(list_channels)).alias("/vhosts/{vhost}/channels"),
        Route::new(Access::Management, routes!(get_channel)),
    ]
}

/// Lists connections.
#[utoipa::path(get, path = "/connections", params(list::ListParams, RangeParams))]
async fn list<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let vhost = cx.param("vhost");
    if let Some(vhost) = vhost {
        cx.require_vhost_visible(vhost)?;
    }
    let mut connections = cx.node.cluster_stats(StatsQuery::CLIENTS).await.connections;
    connections.retain(|connection| {
        cx.can_view_object(connection) && vhost.is_none_or(|name| connection.vhost == name)
    });
    respond_with_connections(&cx, connections)
}

/// Lists the connections of a user.
#[utoipa::path(get, path = "/connections/username/{user}", params(list::ListParams, RangeParams))]
async fn list_for_user<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [user] = cx.params();
    cx.require_owner_or_monitor(user == cx.username())?;
    let mut connections = cx.node.cluster_stats(StatsQuery::CLIENTS).await.connections;
    connections.retain(|connection| connection.user == user && cx.can_view_object(connection));
    respond_with_connections(&cx, connections)
}

/// Returns a connection.
#[utoipa::path(get, path = "/connections/{name}", params(RangeParams))]
async fn get<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [name] = cx.params();
    let connection = find(&cx, name).await?;
    let item = to_json(&connection, &cx.rates);
    HistoryWriter::new(&cx)?.respond_one(item, &[Object::Connection(connection.id)])
}

/// Closes a connection. The `X-Reason` header sets the reply text of `connection.close`.
#[utoipa::path(delete, path = "/connections/{name}", responses((status = 204)))]
async fn close<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [name] = cx.params();
    let connection = find(&cx, name).await?;
    if !cx.owns(&connection) {
        cx.require_administrator()?;
    }
    cx.node.close_connection(name, close_reason(&cx)).await;
    Ok(ApiResponse::NoContent)
}

/// Closes the connections of a user. Only administrators may close those of other users.
#[utoipa::path(delete, path = "/connections/username/{user}", responses((status = 204)))]
async fn close_for_user<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [user] = cx.params();
    if user != cx.username() {
        cx.require_administrator()?;
    }
    for connection in cx.node.cluster_stats(StatsQuery::CLIENTS).await.connections {
        if connection.user == user && (cx.user.is_administrator() || cx.owns(&connection)) {
            cx.node.close_connection(&connection.name, close_reason(&cx)).await;
        }
    }
    Ok(ApiResponse::NoContent)
}

/// Lists the channels of a connection.
#[utoipa::path(get, path = "/connections/{name}/channels", params(list::ListParams, RangeParams))]
async fn list_connection_channels<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [name] = cx.params();
    let connection = find(&cx, name).await?;
    let mut channels = cx.node.cluster_stats(StatsQuery::CLIENTS).await.channels;
    channels.retain(|channel| channel.connection == connection.id);
    respond_with_channels(&cx, channels)
}

/// Lists channels.
#[utoipa::path(get, path = "/channels", params(list::ListParams, RangeParams))]
async fn list_channels<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let vhost = cx.param("vhost");
    if let Some(vhost) = vhost {
        cx.require_vhost_visible(vhost)?;
    }
    let mut channels = cx.node.cluster_stats(StatsQuery::CLIENTS).await.channels;
    channels.retain(|channel| {
        cx.can_view_object(channel) && vhost.is_none_or(|name| channel.vhost == name)
    });
    respond_with_channels(&cx, channels)
}

/// Returns a channel with its consumers.
#[utoipa::path(get, path = "/channels/{name}", params(RangeParams))]
async fn get_channel<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [name] = cx.params();
    let cluster_stats = cx.node.cluster_stats(StatsQuery::ALL).await;
    let found = cluster_stats.channels.iter().find(|channel| channel.name() == name);
    let channel = found.ok_or_else(ApiError::not_found)?;
    cx.require_object_visible(channel)?;
    let channel_consumers = cluster_stats.consumers().filter(|consumer| {
        consumer.connection_name == channel.connection_name && consumer.channel == channel.number
    });
    let consumer_details: Value = channel_consumers.map(consumers::to_json).collect();
    let mut item = channel_to_json(channel, &cx.rates);
    item["consumer_details"] = consumer_details;
    item["publishes"] = json!([]);
    item["deliveries"] = json!([]);
    let object = Object::Channel(channel.connection, channel.number);
    HistoryWriter::new(&cx)?.respond_one(item, &[object])
}

fn respond_with_connections<N>(cx: &RequestContext<N>, items: Vec<ConnectionInfo>) -> ApiResult {
    HistoryWriter::new(cx)?.respond(
        items,
        |connection| to_json(connection, &cx.rates),
        |connection| Object::Connection(connection.id),
    )
}

fn respond_with_channels<N>(cx: &RequestContext<N>, items: Vec<ChannelInfo>) -> ApiResult {
    HistoryWriter::new(cx)?.respond(
        items,
        |channel| channel_to_json(channel, &cx.rates),
        |channel| Object::Channel(channel.connection, channel.number),
    )
}

fn close_reason<N>(cx: &RequestContext<N>) -> &str {
    cx.headers.get("x-reason").and_then(|value| value.to_str().ok()).unwrap_or(DEFAULT_CLOSE_REASON)
}

async fn find<N: AdminApi>(cx: &RequestContext<N>, name: &str) -> ApiResult<ConnectionInfo> {
    let connections = cx.node.cluster_stats(StatsQuery::CLIENTS).await.connections;
    let found = connections.into_iter().find(|connection| connection.name == name);
    let found = found.ok_or_else(ApiError::not_found)?;
    cx.require_object_visible(&found)?;
    Ok(found)
}

fn to_json(connection: &ConnectionInfo, rates: &Rates) -> Value {
    let id = connection.id;
    let received = rates.counter_rate(|sample| sample.connections.get(&id).map(|bytes| bytes.0));
    let sent = rates.counter_rate(|sample| sample.connections.get(&id).map(|bytes| bytes.1));
    let client_properties = table::to_json(&connection.client_properties);
    let mut item = json!({
        "name": connection.name,
        "node": connection.node,
        "vhost": connection.vhost,
        "user": connection.user,
        "user_who_performed_action": connection.user,
        "protocol": "AMQP 0-9-1",
        "type": "network",
        "host": connection.host,
        "port": connection.port,
        "peer_host": connection.peer_host,
        "peer_port": connection.peer_port,
        "ssl": connection.tls.is_some(),
        "ssl_protocol": null,
        "ssl_key_exchange": null,
        "ssl_cipher": null,
        "ssl_hash": null,
        "peer_cert_subject": null,
        "peer_cert_issuer": null,
        "peer_cert_validity": null,
        "auth_mechanism": connection.auth_mechanism,
        "state": connection.state.as_str(),
        "channels": connection.channels,
        "channel_max": connection.channel_max,
        "frame_max": connection.frame_max,
        "timeout": connection.heartbeat_s,
        "connected_at": connection.connected_at_ms,
        "recv_oct": connection.received_bytes,
        "recv_oct_details": rate_details(received),
        "recv_cnt": connection.received_count,
        "send_oct": connection.sent_bytes,
        "send_oct_details": rate_details(sent),
        "send_cnt": connection.sent_count,
        "send_pend": connection.send_pending,
        "reductions": 0,
        "reductions_details": rate_details(0.0),
        "garbage_collection": stats::PLACEHOLDER_GC_STATS,
    });
    if let Some(name) = client_properties.get("connection_name") {
        item["user_provided_name"] = name.clone();
    }
    if let Some(tls) = &connection.tls {
        item["ssl_protocol"] = json!(tls.protocol);
        item["ssl_cipher"] = json!(tls.cipher);
        item["ssl_hash"] = json!(tls.cipher.rsplit('_').next().map(str::to_ascii_lowercase));
        item["ssl_key_exchange"] = json!(tls.key_exchange);
        item["peer_cert_subject"] = json!(tls.peer_subject);
        item["peer_cert_issuer"] = json!(tls.peer_issuer);
        item["peer_cert_validity"] = json!(tls.peer_validity);
    }
    item["client_properties"] = client_properties;
    item
}

fn channel_to_json(channel: &ChannelInfo, rates: &Rates) -> Value {
    let key = (channel.connection, channel.number);
    json!({
        "name": channel.name(),
        "number": channel.number,
        "node": channel.node,
        "vhost": channel.vhost,
        "user": channel.user,
        "user_who_performed_action": channel.user,
        "state": if channel.in_flow { "flow" } else { "running" },
        "confirm": channel.confirm,
        "transactional": channel.transactional,
        "consumer_count": channel.consumers,
        "prefetch_count": channel.prefetch_count,
        "global_prefetch_count": channel.global_prefetch_count,
        "messages_unacknowledged": channel.unacknowledged,
        "messages_unconfirmed": channel.unconfirmed,
        "messages_uncommitted": channel.uncommitted,
        "acks_uncommitted": channel.acks_uncommitted,
        "pending_raft_commands": 0,
        "connection_details": {
            "name": channel.connection_name,
            "peer_host": channel.peer_host,
            "peer_port": channel.peer_port,
        },
        "message_stats": stats::for_channel(&channel.counters, rates, |sample| {
            sample.channels.get(&key)
        }),
        "reductions": 0,
        "reductions_details": rate_details(0.0),
        "garbage_collection": stats::PLACEHOLDER_GC_STATS,
    })
}
