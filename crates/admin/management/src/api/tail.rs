//! `/tail/VHOST`: watching the messages of an exchange or a queue, through a tap on every node.

use std::collections::BTreeSet;

use admin_api::body::tail::{TailBatch, TailRequest, TailedMessage};
use admin_api::request::{NodesExt as _, PollTap};
use message::filter::MessageFilter;
use message::properties::Properties;
use message::tap::{TapSource, TapSpec, TappedMessage};
use metadata::access::{self, Right};
use model::discards::Source;
use model::refusal::RefusalKind;

use super::access::Access;
use super::browse::encode_payload;
use super::context::RequestContext;
use super::discards::may_read;
use super::exchanges;
use super::router::{Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::name::validate_short_string;
use crate::http::properties;
use crate::http::response::ApiResponse;

/// An estimate of the memory for the buffers of the nodes, encoded and parsed.
const RESPONSE_BYTES: usize = 4 << 20;

pub(super) fn routes() -> Vec<Route> {
    vec![Route::new(Access::VhostPermission, handler!(poll))]
}

/// Returns the messages that have passed through an exchange or were routed to a queue since the
/// previous request with the same body, without consuming them.
///
/// The first request starts watching, and ten seconds without one end it. Requires read permission
/// on the queue, or on the exchange and the topic of each message.
#[utoipa::path(post, path = "/tail/{vhost}", request_body = TailRequest,
    responses((status = 200, body = TailBatch)))]
async fn poll(cx: RequestContext) -> ApiResult {
    let [vhost] = cx.params();
    let access = cx.user.access(&cx.state, vhost).await?;
    let spec = authorize(&cx, &access, cx.decode()?).await?;
    let exchange = match &spec.source {
        TapSource::Exchange(name) => Some(Source::Exchange(name.clone())),
        TapSource::Queue(_) => None,
    };
    // Otherwise `skipped` would reveal whether hidden messages match the filter.
    let pattern = spec.filter.routing_key.as_deref().unwrap_or("#");
    if let Some(exchange) = exchange.as_ref().filter(|_| spec.filter != MessageFilter::default())
        && !may_read(&cx, &access, exchange, pattern).await
    {
        return Err(ApiError::not_authorised(format!(
            "a filter needs topic read permission for '{pattern}' in exchange '{}'; give a routing \
             key pattern with which the user could bind a queue",
            exchange.name()
        )));
    }
    let _memory = cx.memory.reserve(RESPONSE_BYTES).await?;
    let (mut result, mut responded) = (TailBatch::default(), BTreeSet::new());
    for (node, outcome) in cx.node.broadcast(PollTap { spec }).await {
        let batch = match outcome {
            Ok(batch) => batch,
            Err(refusal) if refusal.kind == RefusalKind::LimitReached => return Err(refusal.into()),
            Err(_) => continue,
        };
        responded.insert(node);
        result.skipped += batch.skipped;
        result.started_nodes.extend(batch.is_new.then(|| cx.state.node_name(node)));
        for message in batch.messages {
            if let Some(exchange) = &exchange
                && !may_read(&cx, &access, exchange, &message.routing_key).await
            {
                continue;
            }
            result.messages.push(describe(&cx, message)?);
        }
    }
    result.messages.sort_by_key(|message| message.time);
    let missing = cx.state.nodes().filter(|node| !node.lost && !responded.contains(&node.id));
    result.unreachable_nodes = missing.map(|node| node.name.to_string()).collect();
    Ok(ApiResponse::json(&result))
}

/// Validates a request, and checks that the user could consume from its queue or bind to its exchange.
async fn authorize(
    cx: &RequestContext,
    access: &access::Access,
    request: TailRequest,
) -> ApiResult<TapSpec> {
    let TailRequest { id, exchange, queue, routing_key, header, header_value, body } = request;
    if header_value.is_some() && header.is_none() {
        return Err(ApiError::bad_request("header_value requires header"));
    }
    for text in [&routing_key, &header, &header_value, &body].into_iter().flatten() {
        validate_short_string("a filter", text.clone())?;
    }
    let vhost = &*access.vhost;
    let source = match (exchange.as_deref(), queue.as_deref()) {
        (Some("" | "amq.default"), None) => {
            return Err(ApiError::bad_request(
                "the default exchange cannot be watched; watch the queue that the routing key names",
            ));
        }
        (Some(name), None) => {
            cx.user.authorize(access, |it| it.check_exchange(Right::Read, name)).await?;
            TapSource::Exchange(exchanges::find(cx, vhost, name)?.name.to_string())
        }
        (None, Some(name)) => {
            let check = |it: &access::Access| cx.state.check_use_queue(vhost, name, None, Some(it));
            TapSource::Queue(cx.user.authorize(access, check).await?.id)
        }
        _ => return Err(ApiError::bad_request("give either exchange or queue")),
    };
    Ok(TapSpec {
        id: validate_short_string("id", id)?,
        user: (cx.username().to_owned(), cx.user.user_backend().map(str::to_owned)),
        is_administrator: cx.user.is_administrator(),
        vhost: vhost.to_owned(),
        source,
        filter: MessageFilter { routing_key, header, header_value, body },
    })
}

fn describe(cx: &RequestContext, mut message: TappedMessage) -> ApiResult<TailedMessage> {
    // Text that was cut within a character must stay text.
    if let Some(error) = str::from_utf8(&message.body).err().filter(|it| it.error_len().is_none())
        && message.body.len() < message.body_bytes
    {
        message.body.truncate(error.valid_up_to());
    }
    let (payload, payload_encoding) = encode_payload(&message.body);
    let publisher = message.publisher.filter(|publisher| cx.can_view_object(publisher));
    let (user, connection) = publisher.map(|it| (it.user, it.connection)).unzip();
    let queues = message.queues.iter().filter_map(|id| cx.state.queue_by_id(*id));
    let parsed = Properties::parse(&message.properties)
        .map_err(|error| ApiError::unavailable(format!("invalid response of a node: {error}")))?;
    Ok(TailedMessage {
        time: message.at,
        exchange: message.exchange,
        routing_key: message.routing_key,
        queues: queues.map(|queue| queue.name.to_string()).collect(),
        queue_count: message.queue_count,
        connection,
        user,
        properties: properties::to_json(&parsed),
        headers_omitted: message.headers_omitted,
        payload,
        payload_encoding,
        payload_bytes: message.body_bytes,
    })
}
