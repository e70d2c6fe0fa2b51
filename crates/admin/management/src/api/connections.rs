//! `/connections`, `/channels` and `/consumers`.

use std::collections::BTreeMap;

use admin_api::body::statistics::{MessageStats, Statistics as _, Traffic};
use admin_api::cluster_stats::ClusterStats;
use admin_api::request::{CloseConnection, NodesExt as _};
use admin_api::response;
use admin_api::stats_query::{ClientDetail, StatsQuery};
use admin_api::view::connection::{ChannelInfo, ConnectionInfo, TlsInfo};
use admin_api::view::consumer::ConsumerInfo;
use futures_util::future::join_all;
use serde_json::{Map, Value, json};

use super::access::Access;
use super::context::RequestContext;
use super::erlang::{PROCESS_STATS, ProcessStats};
use super::history::HistoryWriter;
use super::replicas::resolve_node;
use super::router::{Route, handler};
use crate::history::readings::Object;
use crate::http::error::{ApiError, ApiResult};
use crate::http::object::{Joined, ListItem as _};
use crate::http::range::RangeParams;
use crate::http::response::ApiResponse;
use crate::http::{list, table};
use crate::sampler::Rates;

const DEFAULT_CLOSE_REASON: &str = "Closed via management plugin";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Management, handler!(list)).alias("/vhosts/{vhost}/connections"),
        Route::new(Access::Management, handler!(list_for_user)),
        Route::new(Access::Management, handler!(get)),
        Route::new(Access::Management, handler!(close)),
        Route::new(Access::Management, handler!(close_for_user)),
        Route::new(Access::Administrator, handler!(close_in_vhost)),
        Route::new(Access::Management, handler!(list_connection_channels)),
        Route::new(Access::Management, handler!(list_channels)).alias("/vhosts/{vhost}/channels"),
        Route::new(Access::Management, handler!(get_channel)),
        Route::new(Access::Management, handler!(list_consumers)).alias("/consumers/{vhost}"),
    ]
}

response! {
    /// A client connection.
    struct Connection<'a>(info: &'a ConnectionInfo, tls: Option<&'a TlsInfo>, rates: &Rates) {
        name: &'a str = &info.name,
        node: &'a str = &info.node,
        vhost: &'a str = &info.vhost,
        user: &'a str = &info.user,
        user_who_performed_action: &'a str = &info.user,
        /// Such as `AMQP 0-9-1`, `STOMP 1.2` or `Web MQTT 5-0`.
        protocol: &'a str = &info.protocol,
        r#type: &'a str = "network",
        host: &'a str = &info.host,
        port: u16 = info.port,
        peer_host: &'a str = &info.peer_host,
        peer_port: u16 = info.peer_port,
        ssl: bool = tls.is_some(),
        ssl_protocol: Option<&'a str> = tls.map(|tls| &*tls.protocol),
        ssl_key_exchange: Option<&'a str> = tls.and_then(|tls| tls.key_exchange.as_deref()),
        ssl_cipher: Option<&'a str> = tls.map(|tls| &*tls.cipher),
        ssl_hash: Option<String> =
            tls.and_then(|tls| tls.cipher.rsplit('_').next()).map(str::to_ascii_lowercase),
        peer_cert_subject: Option<&'a str> = tls.and_then(|tls| tls.peer_subject.as_deref()),
        peer_cert_issuer: Option<&'a str> = tls.and_then(|tls| tls.peer_issuer.as_deref()),
        peer_cert_validity: Option<&'a str> = tls.and_then(|tls| tls.peer_validity.as_deref()),
        auth_mechanism: &'a str = &info.auth_mechanism,
        /// `running`, `flow`, `blocking`, `blocked` or `closing`.
        state: &'a str = info.state.as_str(),
        channels: u32 = info.channels,
        channel_max: u16 = info.channel_max,
        /// In bytes.
        frame_max: u32 = info.frame_max,
        /// The heartbeat timeout in seconds; 0 if disabled.
        timeout: u16 = info.heartbeat_s,
        /// Milliseconds since the Unix epoch.
        connected_at: u64 = info.connected_at_ms,
        client_properties: Map<String, Value> = table::to_json(&info.client_properties),
        #[serde(flatten)]
        traffic: Traffic = Traffic::new(
            &info.bytes(),
            &rates.map(|sample| sample.connections.get(&info.id).copied()),
        ),
        /// Frames received.
        recv_cnt: u64 = info.received_count,
        /// Frames sent.
        send_cnt: u64 = info.sent_count,
        /// Bytes waiting to be sent.
        send_pend: u64 = info.send_pending,
        #[serde(flatten)]
        #[schema(ignore)]
        erlang: ProcessStats = PROCESS_STATS,
    } optional {
        /// The client property `connection_name`, normally a string, or else the MQTT client ID.
        user_provided_name: Value = ["connection_name", "client_id"].into_iter()
            .find_map(|key| info.client_properties.inner().get(key))
            .map(table::value_to_json),
        /// Why publishes wait, such as `low on disk (node 'a', queue 'orders')`.
        wait_cause: &'a str = info.wait_cause.as_deref(),
        /// The cause of the latest nack or failed commit, such as `a queue is full (queue 'orders')`.
        last_nack_cause: &'a str = info.last_nack_cause.as_deref(),
    }
}

response! {
    /// Identifies a connection.
    pub(super) struct ConnectionReference<'a>(name: &'a str, host: &'a str, port: u16) {
        name: &'a str = name,
        peer_host: &'a str = host,
        peer_port: u16 = port,
    }
}

response! {
    /// An AMQP channel.
    struct Channel<'a>(info: &'a ChannelInfo, rates: &Rates) {
        name: String = info.name(),
        number: u16 = info.number,
        node: &'a str = &info.node,
        vhost: &'a str = &info.vhost,
        user: &'a str = &info.user,
        user_who_performed_action: &'a str = &info.user,
        /// `running` or `flow`.
        state: &'a str = if info.in_flow { "flow" } else { "running" },
        /// Whether publisher confirms are enabled.
        confirm: bool = info.confirm,
        transactional: bool = info.transactional,
        consumer_count: u32 = info.consumers,
        /// The limit per consumer; 0 is unlimited.
        prefetch_count: u32 = info.prefetch_count,
        /// The limit for the channel; 0 is unlimited.
        global_prefetch_count: u32 = info.global_prefetch_count,
        /// Deliveries that the client has not acknowledged.
        messages_unacknowledged: u64 = info.unacknowledged,
        /// Publishes that the broker has not confirmed.
        messages_unconfirmed: u64 = info.unconfirmed,
        /// Publishes in the open transaction.
        messages_uncommitted: u64 = info.uncommitted,
        /// Acknowledgements in the open transaction.
        acks_uncommitted: u64 = info.acks_uncommitted,
        #[schema(ignore)]
        pending_raft_commands: u64 = 0,
        connection_details: ConnectionReference<'a> =
            ConnectionReference::new(&info.connection_name, &info.peer_host, info.peer_port),
        message_stats: MessageStats = MessageStats::for_channel(
            &info.counters,
            &rates.map(|sample| sample.channels.get(&(info.connection, info.number)).copied()),
        ),
        #[serde(flatten)]
        #[schema(ignore)]
        erlang: ProcessStats = PROCESS_STATS,
    } optional {
        /// The client property `connection_name` of the connection, or else its MQTT client ID.
        user_provided_name: &'a str = info.client_name.as_deref(),
        /// Not in listings.
        consumer_details: Vec<Consumer<'a>>,
    }
}

response! {
    /// A consumer of a queue.
    pub(super) struct Consumer<'a>(info: &'a ConsumerInfo) {
        consumer_tag: &'a str = &info.tag,
        /// Whether the consumer receives deliveries.
        active: bool = info.activity.is_active(),
        /// `up`, `single_active`, `waiting` or `timeout`.
        activity_status: &'a str = info.activity.as_str(),
        ack_required: bool = info.ack_required,
        exclusive: bool = info.exclusive,
        /// 0 is unlimited.
        prefetch_count: u32 = info.prefetch_count,
        arguments: Map<String, Value> = table::to_json(&info.arguments),
        /// In milliseconds; 0 is no timeout.
        consumer_timeout: u64 = info.timeout_ms.unwrap_or(0),
        queue: QueueReference<'a> = QueueReference::new(info),
        channel_details: ChannelReference<'a> = ChannelReference::new(info),
    } optional {
        /// Absent for a consumer of a stream.
        messages_unacknowledged: u64 = info.unsettled,
    }
}

response! {
    /// The queue of a consumer.
    pub(super) struct QueueReference<'a>(info: &'a ConsumerInfo) {
        vhost: &'a str = &info.vhost,
        name: &'a str = &info.queue,
    }
}

response! {
    /// The channel of a consumer.
    pub(super) struct ChannelReference<'a>(info: &'a ConsumerInfo) {
        name: String = format!("{} ({})", info.connection_name, info.channel),
        number: u16 = info.channel,
        connection_name: &'a str = &info.connection_name,
        node: &'a str = &info.node,
        peer_host: &'a str = &info.peer_host,
        peer_port: u16 = info.peer_port,
        user: &'a str = &info.user,
    }
}

/// Lists connections.
#[utoipa::path(get, path = "/connections", params(list::ListParams, RangeParams),
    responses((status = 200, body = Vec<Connection<'_>>)))]
async fn list(cx: RequestContext) -> ApiResult {
    let vhost = cx.param("vhost");
    if let Some(vhost) = vhost {
        cx.require_vhost_visible(vhost)?;
    }
    let is_listed = |it: &ConnectionInfo| vhost.is_none_or(|name| it.vhost == name);
    list_connections(&cx, cx.visible_connections(), is_listed).await
}

/// Lists the connections of a user.
#[utoipa::path(get, path = "/connections/username/{user}", params(list::ListParams, RangeParams),
    responses((status = 200, body = Vec<Connection<'_>>)))]
async fn list_for_user(cx: RequestContext) -> ApiResult {
    let [user] = cx.params();
    cx.require_owner_or_monitor(user == cx.username())?;
    let query = StatsQuery { only_user: Some(user.to_owned()), ..StatsQuery::CONNECTIONS };
    list_connections(&cx, query, |connection| connection.user == user).await
}

/// Returns a connection.
#[utoipa::path(get, path = "/connections/{name}", params(RangeParams, list::ItemParams),
    responses((status = 200, body = Connection<'_>)))]
async fn get(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let (connection, _) = find(&cx, name).await?;
    let item = Connection::new(&connection, connection.tls.as_ref(), &cx.rates);
    HistoryWriter::new(&cx)?.respond_one(item, &[Object::Connection(connection.id)])
}

/// Closes a connection. The `X-Reason` header sets the reply text of `connection.close`.
#[utoipa::path(delete, path = "/connections/{name}", params(("X-Reason" = Option<String>, Header)),
    responses((status = 204)))]
async fn close(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let query = StatsQuery { client_detail: ClientDetail::Names, ..StatsQuery::connection(name) };
    let stats = cx.cluster_stats(query).await;
    if stats.connections.iter().all(|connection| connection.name != name) {
        require_all_reported(&cx, &stats)?;
    }
    let connection = find_in(&cx, &stats, name)?;
    if !cx.owns(&connection) {
        cx.require_administrator()?;
    }
    close_on_its_node(&cx, &connection).await?;
    Ok(ApiResponse::NoContent)
}

/// Closes the connections of a user. Only administrators may close those of other users.
#[utoipa::path(delete, path = "/connections/username/{user}",
    params(("X-Reason" = Option<String>, Header)), responses((status = 204)))]
async fn close_for_user(cx: RequestContext) -> ApiResult {
    let [user] = cx.params();
    if user != cx.username() {
        cx.require_administrator()?;
    }
    close_all(&cx, |it| it.user == user && (cx.user.is_administrator() || cx.owns(it))).await
}

/// Closes the connections to a virtual host.
#[utoipa::path(delete, path = "/vhosts/{vhost}/connections",
    params(("X-Reason" = Option<String>, Header)), responses((status = 204)))]
async fn close_in_vhost(cx: RequestContext) -> ApiResult {
    let [vhost] = cx.params();
    cx.require_vhost_visible(vhost)?;
    close_all(&cx, |connection| connection.vhost == vhost).await
}

async fn close_all(
    cx: &RequestContext,
    is_selected: impl Fn(&ConnectionInfo) -> bool,
) -> ApiResult {
    let query = StatsQuery { client_detail: ClientDetail::Names, ..cx.visible_connections() };
    let stats = cx.cluster_stats(query).await;
    let mut requests = Vec::new();
    for connection in &stats.connections {
        if is_selected(connection) {
            requests.push(close_on_its_node(cx, connection));
        }
    }
    // One node that does not respond must not keep the connections on the others open.
    join_all(requests).await.into_iter().collect::<ApiResult<()>>()?;
    require_all_reported(cx, &stats)?;
    Ok(ApiResponse::NoContent)
}

/// Fails if `stats` lacks a node that may have clients.
fn require_all_reported(cx: &RequestContext, stats: &ClusterStats) -> ApiResult<()> {
    let mut others = cx.node.other_nodes().into_iter();
    match others.find(|node| !node.has_stopped && !stats.nodes.contains_key(&node.name)) {
        Some(node) => Err(ApiError::unavailable(format!(
            "node {} did not respond, so its connections may still be open; repeat the request \
             when it is reachable or has stopped",
            node.name
        ))),
        None => Ok(()),
    }
}

/// Lists the channels of a connection.
#[utoipa::path(get, path = "/connections/{name}/channels", params(list::ListParams, RangeParams),
    responses((status = 200, body = Vec<Channel<'_>>)))]
async fn list_connection_channels(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let (_, channels) = find(&cx, name).await?;
    respond_with_channels(&cx, &channels)
}

/// Lists channels.
#[utoipa::path(get, path = "/channels", params(list::ListParams, RangeParams),
    responses((status = 200, body = Vec<Channel<'_>>)))]
async fn list_channels(cx: RequestContext) -> ApiResult {
    let vhost = cx.param("vhost");
    if let Some(vhost) = vhost {
        cx.require_vhost_visible(vhost)?;
    }
    let query = StatsQuery { channels: true, ..cx.visible_connections() };
    let mut channels = cx.cluster_stats(query).await.channels;
    channels.retain(|channel| {
        cx.can_view_object(channel) && vhost.is_none_or(|name| channel.vhost == name)
    });
    respond_with_channels(&cx, &channels)
}

/// Returns a channel with its consumers.
#[utoipa::path(get, path = "/channels/{name}", params(RangeParams, list::ItemParams),
    responses((status = 200, body = Channel<'_>)))]
async fn get_channel(cx: RequestContext) -> ApiResult {
    let [name] = cx.params();
    let connection = name.rsplit_once(" (").map_or(name, |(connection, _)| connection);
    let clients = cx.cluster_stats(StatsQuery::connection(connection)).await;
    let found = clients.channels.iter().find(|channel| channel.name() == name).cloned();
    let channel = &found.ok_or_else(|| missing(&cx, &clients, ApiError::not_found()))?;
    drop(clients);
    cx.require_object_visible(channel)?;
    let has_queues = channel.consumed_queues.len() == channel.consumers as usize;
    let query = if has_queues && cx.can_monitor_vhost(&channel.vhost) {
        StatsQuery::consumers_of(channel.consumed_queues.clone())
    } else {
        consumers_query(&cx, Some(&channel.vhost))
    };
    let cluster_stats = cx.cluster_stats(query).await;
    let channel_consumers = cluster_stats.consumers().filter(|consumer| {
        consumer.connection_name == channel.connection_name && consumer.channel == channel.number
    });
    let consumer_details = Some(channel_consumers.map(Consumer::new).collect());
    let item = Channel { consumer_details, ..Channel::new(channel, &cx.rates) };
    let item = Joined(item, json!({"publishes": [], "deliveries": []}));
    let object = Object::Channel(channel.connection, channel.number);
    HistoryWriter::new(&cx)?.respond_one(item, &[object])
}

/// Lists consumers.
#[utoipa::path(get, path = "/consumers", params(list::ListParams),
    responses((status = 200, body = Vec<Consumer<'_>>)))]
async fn list_consumers(cx: RequestContext) -> ApiResult {
    let vhost = cx.param("vhost");
    if let Some(vhost) = vhost {
        cx.require_vhost_monitoring(vhost)?;
    }
    let cluster_stats = cx.cluster_stats(consumers_query(&cx, vhost)).await;
    let consumers = cluster_stats.consumers().filter(|&consumer| {
        cx.can_view_object(consumer) && vhost.is_none_or(|name| consumer.vhost == name)
    });
    list::respond(consumers.map(Consumer::new), &cx.query)
}

/// Selects the consumers of `vhost`, or those of all virtual hosts that the user monitors.
fn consumers_query(cx: &RequestContext, vhost: Option<&str>) -> StatsQuery {
    let mut vhosts = cx.monitored_vhosts();
    vhosts.retain(|candidate| vhost.is_none_or(|name| &*candidate.name == name));
    let queues = vhosts.iter().flat_map(|vhost| cx.state.queues(&vhost.name));
    StatsQuery::consumers_of(queues.map(|queue| queue.id.0).collect())
}

/// A page that is selected by name wakes only the connections on it.
async fn list_connections(
    cx: &RequestContext,
    query: StatsQuery,
    is_listed: impl Fn(&ConnectionInfo) -> bool,
) -> ApiResult {
    let mut history = HistoryWriter::new(cx)?;
    let is_by_name = list::is_page_by_name(&cx.query);
    let client_detail = if is_by_name { ClientDetail::Names } else { ClientDetail::Full };
    let all = cx.cluster_stats(StatsQuery { client_detail, ..query }).await.connections;
    let describe = |it| Connection::new(it, Option::as_ref(&it.tls), &cx.rates);
    let listed = all.iter().filter(|it| cx.can_view_object(*it) && is_listed(it));
    let (mut page, envelope) =
        list::select(listed, &cx.query, |it, columns| describe(*it).select(columns), |_| 0)?;
    let detailed;
    if is_by_name {
        let only_connections = Some(page.iter().map(|it| it.name.clone()).collect());
        let query = StatsQuery { only_connections, ..StatsQuery::CONNECTIONS };
        detailed = cx.cluster_stats(query).await.connections;
        let by_id: BTreeMap<_, _> = detailed.iter().map(|it| (it.id, it)).collect();
        page = page.into_iter().filter_map(|it| by_id.get(&it.id).copied()).collect();
    }
    let items =
        page.into_iter().map(|it| history.extended(describe(it), Object::Connection(it.id)));
    envelope.respond(items)
}

fn respond_with_channels(cx: &RequestContext, items: &[ChannelInfo]) -> ApiResult {
    HistoryWriter::new(cx)?.respond(
        items,
        |channel| Channel::new(channel, &cx.rates),
        |channel| Object::Channel(channel.connection, channel.number),
    )
}

/// Names are unique only within a node, because clients on different hosts can use loopback.
async fn close_on_its_node(cx: &RequestContext, connection: &ConnectionInfo) -> ApiResult<()> {
    let reason = cx.headers.get("x-reason").and_then(|value| str::from_utf8(value.as_bytes()).ok());
    let reason = reason.unwrap_or(DEFAULT_CLOSE_REASON).to_owned();
    let node = resolve_node(cx, &connection.node)?;
    cx.node.call(node, CloseConnection { name: connection.name.clone(), reason }).await?;
    Ok(())
}

/// Returns a connection and its channels.
pub(super) async fn find(
    cx: &RequestContext,
    name: &str,
) -> ApiResult<(ConnectionInfo, Vec<ChannelInfo>)> {
    let mut stats = cx.cluster_stats(StatsQuery::connection(name)).await;
    let connection = find_in(cx, &stats, name)?;
    stats.channels.retain(|channel| channel.connection == connection.id);
    Ok((connection, stats.channels))
}

fn find_in(cx: &RequestContext, stats: &ClusterStats, name: &str) -> ApiResult<ConnectionInfo> {
    let found = stats.connections.iter().find(|connection| connection.name == name);
    let found = found.ok_or_else(|| missing(cx, stats, ApiError::missing("Connection", name)))?;
    cx.require_object_visible(found)?;
    Ok(found.clone())
}

/// The error for a client that `stats` lacks: `not_found`, unless a connected node did not respond.
fn missing(cx: &RequestContext, stats: &ClusterStats, not_found: ApiError) -> ApiError {
    let mut others = cx.node.other_nodes().into_iter();
    let silent = others.find(|node| node.running && !stats.nodes.contains_key(&node.name));
    silent.map_or(not_found, |node| {
        ApiError::unavailable(format!("node {} did not report its clients; try again", node.name))
    })
}
