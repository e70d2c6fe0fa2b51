//! `/queues/VHOST/NAME/messages`: reading and searching messages without changing them.
//!
//! The node that receives the request applies the filters to pages from [`AdminApi::browse`], so a
//! search does not need support from the node that stores the queue.

use std::time::Duration;

use admin_api::body::messages::{MessageProperties, PayloadEncoding};
use admin_api::browse::{BrowseQuery, BrowsedMessage, MessageState, Page, truncated_len};
use admin_api::selector::MessageSelector;
use admin_api::set_aside;
use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use message::filter::MessageFilter;
use message::properties::{MessageExt as _, Properties};
use metadata::access::{self, Right};
use metadata::objects::queue::QueueKind;
use metadata::refusal::Refusal;
use model::cursor::{Cursor, SeqRange};
use model::id::QueueId;
use model::message::Message;
use serde::{Deserialize, Serialize, Serializer};
use tokio::time::Instant;
use utoipa::ToSchema;

use super::access::Access;
use super::context::RequestContext;
use super::router::{Route, handler};
use super::{loss, queues};
use crate::http::error::{ApiError, ApiResult};
use crate::http::properties;
use crate::http::response::ApiResponse;

const DEFAULT_COUNT: usize = 50;
const MAX_COUNT: usize = 500;
/// Body bytes per message of a listing.
const DEFAULT_LISTED_BYTES: usize = 1 << 10;
const MAX_LISTED_BYTES: usize = 64 << 10;
/// Body bytes of a single message.
const DEFAULT_BODY_BYTES: usize = 1 << 20;
const MAX_BODY_BYTES: usize = 4 << 20;
/// A listing ends once its properties and payloads reach this size.
const MAX_RESULT_BYTES: usize = 1 << 20;
/// Larger header tables are not shown, because parsing multiplies their size.
const MAX_HEADER_BYTES: usize = 256 << 10;
/// A search examines this many bytes of each body.
const SEARCHED_BODY_BYTES: usize = 1 << 20;
/// Limits on the scan of one request. The time is checked between pages.
const MAX_SCAN_MESSAGES: usize = 10_000;
const MAX_SCAN_BYTES: usize = 32 << 20;
const MAX_SCAN_TIME: Duration = Duration::from_secs(2);
/// Messages per page of a search.
const SCAN_PAGE_MESSAGES: usize = 1000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::VhostPermission, handler!(list)),
        Route::new(Access::VhostPermission, handler!(get))
            .alias("/exchanges/{vhost}/{exchange}/delayed/{id}"),
    ]
}

/// The query of a message listing. A message must match all filters, which are case-sensitive.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct BrowseParams {
    /// The `next` value of the previous page, or the ID of the first message to examine.
    cursor: Option<String>,
    /// Without `cursor`, starts a stream at this time, in milliseconds since the Unix epoch.
    since: Option<u64>,
    /// Maximum number of messages to return: 50 by default, at most 500.
    count: Option<usize>,
    /// Maximum bytes of each payload: 1 KiB by default, at most 64 KiB.
    truncate: Option<usize>,
    /// Selects messages in this state.
    #[param(inline)]
    state: Option<QueuedState>,
    /// The exact `message_id` property.
    message_id: Option<String>,
    /// The exact `correlation_id` property.
    correlation_id: Option<String>,
    /// Selects messages that have a header with exactly this name.
    header: Option<String>,
    /// Text that the value of `header` must contain, or one of its items or fields.
    header_value: Option<String>,
    /// A pattern that the routing key must match, with `*` and `#` as in a topic binding.
    routing_key: Option<String>,
    /// Text that the first 1 MiB of the body must contain.
    body: Option<String>,
}

/// The query for a single message.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct MessageParams {
    /// Maximum bytes of the payload: 1 MiB by default, at most 4 MiB.
    truncate: Option<usize>,
}

/// Messages in order of arrival, which differs from delivery order with priorities or requeues.
#[derive(Debug, Default, Serialize, ToSchema)]
struct QueuedMessagePage {
    items: Vec<QueuedMessage>,
    /// The number of messages that this request examined.
    scanned: usize,
    /// The `cursor` that continues the scan, or null at its end. It can be set although `items` is
    /// empty. A scan excludes messages that were published after its first page.
    next: Option<String>,
    /// As `shown`, makes a deletion or move fail if these IDs may have been reused.
    token: String,
}

/// A message as its queue stores it.
#[derive(Debug, Serialize, ToSchema)]
struct QueuedMessage {
    /// The sequence number in the queue, in decimal. IDs ascend, but are not consecutive. In a
    /// stream, the ID is the offset.
    id: String,
    state: QueuedState,
    /// For a `dead_letter`: `rejected`, `expired`, `maxlen` or `delivery_limit`.
    dead_letter_reason: Option<String>,
    /// Whether the message has been delivered, so that a further delivery would be a redelivery.
    redelivered: bool,
    /// The number of failed deliveries.
    delivery_count: u32,
    /// When the queue received the message, in milliseconds since the Unix epoch. It can be early by
    /// a second. In a classic or quorum queue, it can also be early by a sixteenth of the age.
    arrived_at: Option<u64>,
    /// Milliseconds until the message expires.
    expires_in_ms: Option<u64>,
    exchange: String,
    routing_key: String,
    /// The AMQP properties, with the headers in `headers`. `BCC` and `x-amqp-1.0-*` are hidden.
    #[serde(serialize_with = "serialize_properties")]
    #[schema(value_type = MessageProperties)]
    properties: Vec<u8>,
    /// Whether `headers` was left out because it exceeds 256 KiB.
    headers_omitted: bool,
    /// The body, possibly truncated.
    payload: String,
    payload_encoding: PayloadEncoding,
    /// The size of the complete body.
    payload_bytes: u32,
    payload_truncated: bool,
}

/// The state of a message. A `dead_letter` waits for its target queues to confirm it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum QueuedState {
    Ready,
    Unacknowledged,
    Delayed,
    DeadLetter,
}

/// Lists or searches the messages of a queue without changing them.
///
/// Requires read permission on the queue, which must not be exclusive, or in `amq.set-aside` on the
/// source of each message. One request examines up to 10,000 messages or about 32 MiB, for about two
/// seconds.
#[utoipa::path(get, path = "/queues/{vhost}/{name}/messages", params(BrowseParams),
    responses((status = 200, body = QueuedMessagePage)))]
async fn list(cx: RequestContext) -> ApiResult {
    let queue = find_readable(&cx).await?;
    let params: BrowseParams = cx.query.decode()?;
    if params.header_value.is_some() && params.header.is_none() {
        return Err(ApiError::bad_request("header_value requires header"));
    }
    let mut range = parse_cursor(params.cursor.as_deref())?;
    let [vhost, name] = cx.params();
    let token = loss::listing_token(&cx, queues::find(&cx, vhost, name)?).await;
    let _memory = cx.memory.reserve(peak_bytes(MAX_RESULT_BYTES)).await?;
    if let (Some(time), None) = (params.since, &params.cursor) {
        if cx.state.queue_by_id(queue).is_none_or(|queue| queue.kind != QueueKind::Stream) {
            return Err(ApiError::bad_request("since is supported only for streams"));
        }
        let page = read_page(&cx, queue, Cursor::Since(time), 1, 0).await?;
        let Some(first) = page.messages.first() else {
            return Ok(ApiResponse::json(&QueuedMessagePage { token, ..Default::default() }));
        };
        range.first = first.seq.0;
    }
    let page = scan(&cx, queue, range, &params).await?;
    Ok(ApiResponse::json(&QueuedMessagePage { token, ..page }))
}

/// Returns a message without changing it.
///
/// Requires read permission on the queue, which must not be exclusive, or on the delayed exchange
/// and the routing key.
#[utoipa::path(get, path = "/queues/{vhost}/{name}/messages/{id}", params(MessageParams),
    responses((status = 200, body = QueuedMessage)))]
async fn get(cx: RequestContext) -> ApiResult {
    let queue = match cx.param("exchange") {
        Some(_) => super::delayed::find_delay_queue(&cx, Right::Read).await?.id,
        None => find_readable(&cx).await?,
    };
    let params: MessageParams = cx.query.decode()?;
    let truncate = params.truncate.unwrap_or(DEFAULT_BODY_BYTES).min(MAX_BODY_BYTES);
    let not_found = || ApiError::new(StatusCode::NOT_FOUND, "not_found", "message_not_found");
    let [_, _, id] = cx.params();
    let seq: u64 = id.parse().map_err(|_| not_found())?;
    let _memory = cx.memory.reserve(peak_bytes(truncate)).await?;
    let cursor = Cursor::Range(SeqRange { first: seq, last: seq });
    let page = read_page(&cx, queue, cursor, 1, truncate).await?;
    let entry = page.messages.first().ok_or_else(not_found)?;
    if let [vhost, exchange] = cx.params()
        && cx.param("exchange").is_some()
    {
        let (access, key) = (cx.user.access(&cx.state, vhost).await?, entry.message.routing_key());
        cx.user
            .authorize(&access, |it| it.check_exchange_message(&cx.state, exchange, key))
            .await?;
    }
    Ok(ApiResponse::json(&QueuedMessage::new(entry, truncate)))
}

/// Looks up the queue with the checks of `basic.get`.
pub(super) async fn find_readable(cx: &RequestContext) -> ApiResult<QueueId> {
    let [vhost, name] = cx.params();
    let access = cx.user.access(&cx.state, vhost).await?;
    Ok(check_readable(cx, &access, name).await?)
}

/// Like [`find_readable`], for a queue in the virtual host of `access`.
pub(super) async fn check_readable(
    cx: &RequestContext,
    access: &access::Access,
    name: &str,
) -> Result<QueueId, Refusal> {
    let (user, state, vhost) = (&cx.user, &cx.state, &*access.vhost);
    // `read_page` checks each of its messages.
    if let Some(store) = state.queue(vhost, name).filter(|it| it.is_set_aside_store()) {
        return Ok(store.id);
    }
    // Only administrators may read the retained messages, because no topic permission is checked.
    if let Some(store) = state.queue(vhost, name).filter(|it| it.is_retained_store())
        && user.is_administrator()
    {
        user.authorize(access, |access| access.check_queue(state, Right::Read, name)).await?;
        return Ok(store.id);
    }
    let queue =
        user.authorize(access, |access| state.check_use_queue(vhost, name, None, Some(access)));
    Ok(queue.await?.id)
}

/// Estimates the memory for a page and a result, whose JSON can be six times as large.
fn peak_bytes(result_bytes: usize) -> usize {
    2 * Page::TARGET_BYTES + 7 * result_bytes
}

/// Parses `FIRST-LAST` or `FIRST`.
pub(super) fn parse_cursor(cursor: Option<&str>) -> ApiResult<SeqRange> {
    let Some(cursor) = cursor else { return Ok(SeqRange::ALL) };
    let parse = |text: &str| {
        text.parse::<u64>().map_err(|_| {
            ApiError::bad_request("cursor must be a message ID or the next value of a page")
        })
    };
    Ok(match cursor.split_once('-') {
        Some((first, last)) => SeqRange { first: parse(first)?, last: parse(last)? },
        None => SeqRange { first: parse(cursor)?, last: u64::MAX },
    })
}

pub(super) fn format_cursor(range: SeqRange) -> String {
    format!("{}-{}", range.first, range.last)
}

/// Reads a page. From a store of messages that were set aside, it has only those that the user may
/// read, so it can be empty before the end.
pub(super) async fn read_page(
    cx: &RequestContext,
    queue: QueueId,
    cursor: Cursor,
    max_messages: usize,
    max_body_bytes: usize,
) -> ApiResult<Page> {
    let max_body_bytes = Some(max_body_bytes);
    let page = cx.node.browse(BrowseQuery { queue, cursor, max_messages, max_body_bytes }).await;
    let mut page = page.map_err(|error| ApiError::unavailable(error.to_string()))?;
    if let Some(store) = cx.state.queue_by_id(queue).filter(|it| it.is_set_aside_store()) {
        let access = cx.user.access(&cx.state, &store.vhost).await?;
        set_aside::retain_readable(&cx.user, &access, &cx.state, &mut page).await?;
    }
    Ok(page)
}

/// Collects matching messages until the result is full or the scan reaches a limit.
async fn scan(
    cx: &RequestContext,
    queue: QueueId,
    mut range: SeqRange,
    params: &BrowseParams,
) -> ApiResult<QueuedMessagePage> {
    let count = params.count.unwrap_or(DEFAULT_COUNT).clamp(1, MAX_COUNT);
    let truncate = params.truncate.unwrap_or(DEFAULT_LISTED_BYTES).min(MAX_LISTED_BYTES);
    let body_bytes = if params.body.is_some() { SEARCHED_BODY_BYTES } else { truncate };
    let selector = MessageSelector {
        message_id: params.message_id.clone(),
        correlation_id: params.correlation_id.clone(),
        ..MessageSelector::default()
    };
    let filter = MessageFilter {
        routing_key: params.routing_key.clone(),
        header: params.header.clone(),
        header_value: params.header_value.clone(),
        body: params.body.clone(),
    };
    let is_selected = |entry: &BrowsedMessage| {
        params.state.is_none_or(|state| state == describe_state(entry.state).0)
            && selector.matches(&entry.message)
            && filter.matches(&entry.message, SEARCHED_BODY_BYTES)
    };
    let deadline = Instant::now() + MAX_SCAN_TIME;
    let mut result = QueuedMessagePage::default();
    let (mut scanned_bytes, mut result_bytes) = (0, 0);
    let is_search = params.state.is_some()
        || selector != MessageSelector::default()
        || filter != MessageFilter::default()
        || cx.param("name") == Some(model::set_aside::QUEUE);
    loop {
        let wanted = if is_search { SCAN_PAGE_MESSAGES } else { count - result.scanned };
        let wanted = wanted.min(MAX_SCAN_MESSAGES - result.scanned);
        let page = read_page(cx, queue, Cursor::Range(range), wanted, body_bytes).await?;
        // A page without a continuation ends with the last message of the range.
        let last_listed = page.messages.last().map(|entry| entry.seq.0);
        let Some(last) = page.next.map(|next| next.last).or(last_listed) else { return Ok(result) };
        let mut is_done = false;
        for entry in &page.messages {
            result.scanned += 1;
            scanned_bytes += entry.untruncated_len();
            if is_selected(entry) {
                let item = QueuedMessage::new(entry, truncate);
                result_bytes += item.properties.len() + item.payload.len();
                result.items.push(item);
            }
            if entry.seq.0 >= last {
                return Ok(result);
            }
            range = SeqRange { first: entry.seq.0 + 1, last };
            is_done = result.items.len() == count
                || result_bytes >= MAX_RESULT_BYTES
                || result.scanned == MAX_SCAN_MESSAGES
                || scanned_bytes >= MAX_SCAN_BYTES;
            if is_done {
                break;
            }
        }
        match page.next {
            _ if is_done => {}
            Some(next) => range = next,
            None => return Ok(result),
        }
        if is_done || Instant::now() >= deadline {
            return Ok(QueuedMessagePage { next: Some(format_cursor(range)), ..result });
        }
    }
}

fn visible_headers(message: &Message) -> Option<Vec<u8>> {
    let headers = message.headers()?;
    let is_shown = headers.len() <= MAX_HEADER_BYTES && message.check_properties().is_ok();
    is_shown.then(|| message::table::visible(headers))
}

/// Returns the state and the dead-letter reason, named as in `x-death`.
pub(super) fn describe_state(state: MessageState) -> (QueuedState, Option<&'static str>) {
    match state {
        MessageState::Ready => (QueuedState::Ready, None),
        MessageState::Unacknowledged => (QueuedState::Unacknowledged, None),
        MessageState::Delayed => (QueuedState::Delayed, None),
        MessageState::Rejected => (QueuedState::DeadLetter, Some("rejected")),
        MessageState::Expired => (QueuedState::DeadLetter, Some("expired")),
        MessageState::MaxLen => (QueuedState::DeadLetter, Some("maxlen")),
        MessageState::DeliveryLimit => (QueuedState::DeadLetter, Some("delivery_limit")),
    }
}

impl QueuedMessage {
    fn new(entry: &BrowsedMessage, truncate: usize) -> Self {
        let message = &entry.message;
        let (state, reason) = describe_state(entry.state);
        let stored = message.properties();
        let headers = visible_headers(message);
        let body = &message.body()[..truncated_len(message.body(), truncate)];
        let (payload, payload_encoding) = encode_payload(body);
        Self {
            id: entry.seq.to_string(),
            state,
            dead_letter_reason: reason.map(str::to_owned),
            redelivered: entry.delivered,
            delivery_count: entry.delivery_count,
            arrived_at: entry.arrived_at,
            expires_in_ms: entry.ttl.map(|ttl| ttl.0),
            exchange: message.exchange().to_owned(),
            routing_key: message.routing_key().to_owned(),
            properties: Properties { headers: headers.as_deref(), ..stored }.encode(),
            headers_omitted: stored.headers.is_some() && headers.is_none(),
            payload,
            payload_encoding,
            payload_bytes: entry.body_bytes,
            payload_truncated: body.len() < entry.body_bytes as usize,
        }
    }
}

pub(super) fn encode_payload(body: &[u8]) -> (String, PayloadEncoding) {
    match std::str::from_utf8(body) {
        Ok(text) => (text.to_owned(), PayloadEncoding::String),
        Err(_) => (STANDARD.encode(body), PayloadEncoding::Base64),
    }
}

/// Parses the properties of one message at a time, because they are much larger once parsed.
fn serialize_properties<S: Serializer>(encoded: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    let parsed = Properties::parse_unchecked(encoded).map_err(serde::ser::Error::custom)?;
    properties::to_json(&parsed).serialize(serializer)
}
