//! Publishing and fetching messages over HTTP. Intended for testing and troubleshooting, not for
//! production traffic.

use std::iter::once;

use admin_api::body::messages::{self, MessageProperties, PayloadEncoding};
use admin_api::view::message::{FetchedMessage, GetMode, GetRequest, PublishRequest};
use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client_api::request::PublishOutcome;
use message::properties::MessageExt as _;
use metadata::refusal::Refusal;
use model::message::Message;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::access::Access;
use super::browse::encode_payload;
use super::context::RequestContext;
use super::queues;
use super::router::{BodyKind, Route, handler};
use crate::http::body::JsonObject;
use crate::http::error::{ApiError, ApiResult};
use crate::http::name::validate_short_string;
use crate::http::properties;
use crate::http::reserved::{self, Chunks};
use crate::http::response::ApiResponse;
use crate::http::streaming::CHUNK_BYTES;

/// Maximum number of messages that one request fetches.
const MAX_GET_COUNT: u32 = 100_000;
/// Limit on the total size of fetched messages, which stay in memory until the response is sent.
/// The last message may exceed it.
const MAX_GET_BYTES: usize = 32 << 20;
/// Payload bytes encoded at a time. A multiple of three, so that base64 chunks need no padding.
const PAYLOAD_CHUNK_BYTES: usize = 12 << 10;
/// Maximum number of body bytes that a peek returns.
const MAX_PEEK_BYTES: usize = 1 << 20;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::VhostPermission, handler!(publish)).body(BodyKind::Message),
        Route::new(Access::VhostPermission, handler!(get)),
        Route::new(Access::Administrator, handler!(peek))
            .alias("/queues/{vhost}/{name}/peek/{position}"),
    ]
}

/// A message to publish.
#[derive(Deserialize, ToSchema)]
#[schema(examples(json!({
    "routing_key": "created", "properties": {"delivery_mode": 2},
    "payload": "hello", "payload_encoding": "string",
})))]
struct NewMessage {
    routing_key: String,
    #[schema(value_type = MessageProperties)]
    properties: JsonObject,
    payload: String,
    payload_encoding: PayloadEncoding,
}

/// The result of a publish.
#[derive(Serialize, ToSchema)]
struct PublishResult {
    /// Whether the message reached a queue.
    routed: bool,
}

/// The messages to fetch.
#[derive(Deserialize, ToSchema)]
#[schema(examples(json!({"count": 10, "ackmode": "ack_requeue_true", "encoding": "auto"})))]
struct FetchRequest {
    /// The maximum number of messages. A request fetches at most 100,000 messages or about 32 MiB.
    count: u64,
    ackmode: GetMode,
    encoding: Encoding,
    /// The maximum number of bytes to return of each body.
    truncate: Option<usize>,
}

/// The encoding of payloads in a response. `auto` is text for UTF-8, and otherwise base64.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Encoding {
    Auto,
    Base64,
}

/// Publishes a message.
#[utoipa::path(post, path = "/exchanges/{vhost}/{exchange}/publish", request_body = NewMessage,
    responses((status = 200, body = PublishResult)))]
async fn publish(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    if cx.state.exchange(vhost, name).is_none() {
        let error = ApiError::new(StatusCode::NOT_FOUND, "not_found", "exchange_not_found");
        let detail =
            format!("Exchange '{name}' does not exist in vhost '{vhost}'; declare it first");
        return Err(error.with_detail(detail));
    }
    let NewMessage { routing_key, properties, payload, payload_encoding } = cx.decode()?;
    let routing_key = validate_short_string("routing_key", routing_key)?;
    let properties = properties::from_json(&properties)?;
    let body = match payload_encoding {
        PayloadEncoding::String => payload.into_bytes(),
        PayloadEncoding::Base64 => {
            // Encoders wrap their lines.
            STANDARD
                .decode(payload.replace(['\r', '\n'], ""))
                .map_err(|_| ApiError::bad_request("payload is not base64"))?
        }
    };
    let request = PublishRequest {
        vhost: vhost.to_owned(),
        message: Message::from_parts(name, &routing_key, &properties, &body),
        user: cx.user.clone(),
    };
    match cx.node.publish(request).await.map_err(publish_error)? {
        PublishOutcome::Routed => Ok(ApiResponse::json(&PublishResult { routed: true })),
        PublishOutcome::Unroutable => Ok(ApiResponse::json(&PublishResult { routed: false })),
        PublishOutcome::Rejected(cause) => Err(ApiError::bad_request(format!(
            "rejected: Unable to publish message. Check queue limits. Cause: {cause}"
        ))),
        PublishOutcome::TimedOut => Err(ApiError::bad_request(
            "confirm_timeout: Timed out waiting for the confirmation of the message.",
        )),
        PublishOutcome::Blocked(cause) => {
            Err(ApiError::unavailable(format!("publishers are blocked: {cause}")))
        }
    }
}

/// Formats a refusal as RabbitMQ does, which publishes on a temporary channel and reports its close
/// code and reason.
fn publish_error(refusal: Refusal) -> ApiError {
    if refusal.code == 541 {
        return refusal.into();
    }
    ApiError::bad_request(format!("{} {refusal}", refusal.code))
}

/// Fetches messages.
#[utoipa::path(post, path = "/queues/{vhost}/{name}/get", request_body = FetchRequest,
    responses((status = 200, body = Vec<messages::FetchedMessage>)))]
async fn get(cx: RequestContext) -> ApiResult {
    let [vhost, name] = cx.params();
    let Some(queue) = cx.state.queue(vhost, name) else {
        return Err(ApiError::new(StatusCode::NOT_FOUND, "not_found", "queue_not_found"));
    };
    queues::require_destructive_reads(queue, "basic.get")?;
    let FetchRequest { count, ackmode: mode, encoding, truncate } = cx.decode()?;
    let count = u32::try_from(count).unwrap_or(u32::MAX).min(MAX_GET_COUNT);
    let truncate = truncate.unwrap_or(usize::MAX);
    let request = GetRequest {
        vhost: vhost.to_owned(),
        queue: name.to_owned(),
        count,
        max_bytes: MAX_GET_BYTES,
        mode,
        user: cx.user.clone(),
    };
    let mut memory = cx.memory.pool.charge(0);
    let fetched = cx.node.get(request, &mut memory).await?;
    if memory.bytes() == 0 {
        let text: String = encode_messages(&fetched, encoding, truncate).collect();
        if text.len() <= CHUNK_BYTES {
            return Ok(ApiResponse::RawJson(text.into_bytes()));
        }
        memory.resize(CHUNK_BYTES as u64);
    }
    // JSON can be six times as large as the payload. Unlike a large text, a stream is never refused.
    let body =
        reserved::stream(fetched, move |all| encode_messages(all, encoding, truncate), memory);
    Ok(ApiResponse::Stream(body))
}

/// Returns a ready message without dequeuing it. Positions start at 1, in delivery order.
#[utoipa::path(get, path = "/queues/quorum/{vhost}/{name}/peek/{position}",
    params(
        ("truncate" = Option<u64>, Query,
            description = "The maximum number of body bytes to return."),
    ),
    responses((status = 200, body = messages::FetchedMessage)))]
async fn peek(cx: RequestContext) -> ApiResult {
    let [vhost, name, position] = cx.params();
    let queue = queues::find(&cx, vhost, name)?;
    if !queue.has_raft_group() {
        return Err(ApiError::bad_request("Cannot peek into a classic queue"));
    }
    let position: Option<u64> = position.parse().ok().filter(|position| *position > 0);
    let position = position
        .ok_or_else(|| ApiError::bad_request("position value must be a positive integer"))?;
    let max_bytes = match cx.query.get("truncate") {
        None => MAX_PEEK_BYTES,
        Some(bytes) => bytes
            .parse::<usize>()
            .map_err(|_| ApiError::bad_request("truncate must be a number of bytes"))?
            .min(MAX_PEEK_BYTES),
    };
    let peeked = cx.node.peek(queue.id, position - 1, max_bytes).await;
    let Some(peeked) = peeked.map_err(|error| ApiError::unavailable(error.to_string()))? else {
        return Err(ApiError::bad_request("Target queue does not have a message at that position"));
    };
    let (payload, payload_encoding) = encode_payload(peeked.message.body());
    Ok(ApiResponse::json(&messages::FetchedMessage {
        position: Some(position),
        payload_bytes: peeked.payload_bytes,
        payload,
        ..without_payload(&peeked.message, peeked.redelivered, payload_encoding)
    }))
}

fn without_payload(
    message: &Message,
    redelivered: bool,
    payload_encoding: PayloadEncoding,
) -> messages::FetchedMessage {
    messages::FetchedMessage {
        exchange: message.exchange().to_owned(),
        routing_key: message.routing_key().to_owned(),
        redelivered,
        properties: properties::to_json(&message.properties()),
        message_count: None,
        position: None,
        payload_bytes: message.body().len() as u64,
        payload_encoding,
        payload: String::new(),
    }
}

/// Encodes messages as a JSON array, in chunks of bounded size.
fn encode_messages(fetched: &[FetchedMessage], encoding: Encoding, truncate: usize) -> Chunks<'_> {
    let items = fetched.iter().enumerate().flat_map(move |(index, message)| {
        let separator = (index > 0).then(|| ",".to_owned());
        separator.into_iter().chain(encode_message(message, encoding, truncate))
    });
    Box::new(once("[".to_owned()).chain(items).chain(once("]".to_owned())))
}

fn encode_message(
    fetched: &FetchedMessage,
    encoding: Encoding,
    truncate: usize,
) -> impl Iterator<Item = String> {
    let message = &fetched.message;
    let full_body = message.body();
    let mut body = &full_body[..full_body.len().min(truncate)];
    // Truncate at a character boundary, so that a text payload stays valid UTF-8.
    if encoding == Encoding::Auto
        && body.len() < full_body.len()
        && std::str::from_utf8(full_body).is_ok()
    {
        while std::str::from_utf8(body).is_err() {
            body = &body[..body.len() - 1];
        }
    }
    let mut text = std::str::from_utf8(body).ok().filter(|_| encoding == Encoding::Auto);
    let encoding = if text.is_some() { PayloadEncoding::String } else { PayloadEncoding::Base64 };
    let mut fields = without_payload(message, fetched.redelivered, encoding);
    fields.message_count = Some(fetched.message_count);
    let mut prefix = serde_json::to_string(&fields).expect("all map keys are strings");
    // The empty payload is the last field. Its chunks go before the closing quote.
    prefix.truncate(prefix.len() - "\"}".len());
    let mut binary = body.chunks(PAYLOAD_CHUNK_BYTES);
    let payload = std::iter::from_fn(move || {
        let Some(rest) = &mut text else {
            return binary.next().map(|chunk| STANDARD.encode(chunk));
        };
        let (chunk, remainder) = rest.split_at(rest.floor_char_boundary(PAYLOAD_CHUNK_BYTES));
        *rest = remainder;
        let quoted = serde_json::to_string(chunk).ok()?;
        quoted.get(1..quoted.len() - 1).filter(|inner| !inner.is_empty()).map(str::to_owned)
    });
    once(prefix).chain(payload).chain(once("\"}".to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use serde_json::Value;

    use super::*;

    fn encoded_payload(body: &[u8], encoding: Encoding, truncate: usize) -> (Value, Value) {
        let fetched = FetchedMessage {
            message: Message::from_parts("", "q", &[0, 0], body),
            redelivered: false,
            message_count: 0,
        };
        let decoded: Value =
            serde_json::from_str(&encode_message(&fetched, encoding, truncate).collect::<String>())
                .unwrap();
        assert_eq!(decoded["payload_bytes"], body.len());
        assert_eq!(decoded["properties"], json!({}));
        (decoded["payload"].clone(), decoded["payload_encoding"].clone())
    }

    #[test]
    fn payloads_are_text_or_base64() {
        let max = usize::MAX;
        assert_eq!(encoded_payload(b"hi", Encoding::Auto, max), (json!("hi"), json!("string")));
        assert_eq!(encoded_payload(b"hi", Encoding::Base64, max), (json!("aGk="), json!("base64")));
        assert_eq!(encoded_payload(&[0xff], Encoding::Auto, max), (json!("/w=="), json!("base64")));
    }

    #[test]
    fn long_payloads_are_encoded_in_chunks() {
        let text = "€\"\0".repeat(PAYLOAD_CHUNK_BYTES);
        assert_eq!(encoded_payload(text.as_bytes(), Encoding::Auto, usize::MAX).0, text);
        assert_eq!(
            encoded_payload(text.as_bytes(), Encoding::Base64, usize::MAX).0,
            STANDARD.encode(&text)
        );
    }

    #[test]
    fn payloads_are_truncated() {
        assert_eq!(encoded_payload(b"hello", Encoding::Auto, 2), (json!("he"), json!("string")));
        assert_eq!(
            encoded_payload("aü".as_bytes(), Encoding::Auto, 2),
            (json!("a"), json!("string"))
        );
        assert_eq!(encoded_payload(b"hello", Encoding::Auto, 0), (json!(""), json!("string")));
        assert_eq!(
            encoded_payload(&[0xff, 0xfe], Encoding::Auto, 1),
            (json!("/w=="), json!("base64"))
        );
    }
}
