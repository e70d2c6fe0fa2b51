//! Publishing and fetching messages over HTTP. Intended for testing and troubleshooting, not for
//! production traffic.

use std::iter::once;

use admin_api::AdminApi;
use admin_api::view::message::{
    FetchedMessage, GetMode, GetRequest, PublishOutcome, PublishRequest,
};
use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use metadata::refusal::Refusal;
use model::message::Message;
use serde_json::json;
use utoipa_axum::routes;

use super::access::Access;
use super::context::RequestContext;
use super::queues;
use super::router::{BodyKind, Route};
use crate::http::error::{ApiError, ApiResult};
use crate::http::name::validate_short_string;
use crate::http::properties;
use crate::http::reserved::{self, Chunks};
use crate::http::response::ApiResponse;

/// Maximum number of messages that one request fetches.
const MAX_GET_COUNT: i64 = 100_000;
/// Limit on the total size of fetched messages, which stay in memory until the response is sent.
/// The last message may exceed it.
const MAX_GET_BYTES: usize = 32 << 20;
/// Payload bytes encoded at a time. A multiple of three, so that base64 chunks need no padding.
const PAYLOAD_CHUNK_BYTES: usize = 12 << 10;
/// Maximum number of body bytes that a peek returns.
const MAX_PEEK_BYTES: usize = 1 << 20;

pub(super) fn routes<N: AdminApi>() -> Vec<Route<N>> {
    vec![
        Route::new(Access::VhostPermission, routes!(publish)).body(BodyKind::Message),
        Route::new(Access::VhostPermission, routes!(get)),
        Route::new(Access::Administrator, routes!(peek))
            .alias("/queues/{vhost}/{name}/peek/{position}"),
    ]
}

/// Publishes a message with `routing_key`, `properties`, `payload` and `payload_encoding`.
#[utoipa::path(post, path = "/exchanges/{vhost}/{exchange}/publish")]
async fn publish<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    if cx.state.exchange(vhost, name).is_none() {
        return Err(ApiError::new(StatusCode::NOT_FOUND, "not_found", "exchange_not_found"));
    }
    let routing_key = validate_short_string("routing_key", cx.body.string("routing_key")?)?;
    cx.body.required("properties")?;
    let properties = properties::from_json(&cx.body)?;
    let payload = cx.body.string("payload")?;
    let body = match cx.body.string("payload_encoding")?.as_str() {
        "string" => payload.into_bytes(),
        "base64" => {
            STANDARD.decode(payload).map_err(|_| ApiError::bad_request("payload is not base64"))?
        }
        other => return Err(ApiError::bad_request(format!("unsupported_encoding: {other}"))),
    };
    let request = PublishRequest {
        vhost: vhost.to_owned(),
        message: Message::from_parts(name, &routing_key, &properties, &body),
        user: cx.user.clone(),
    };
    match cx.node.publish(request).await.map_err(publish_error)? {
        PublishOutcome::Routed => Ok(ApiResponse::Json(json!({"routed": true}))),
        PublishOutcome::Unroutable => Ok(ApiResponse::Json(json!({"routed": false}))),
        PublishOutcome::Rejected => {
            Err(ApiError::bad_request("rejected: Unable to publish message. Check queue limits."))
        }
        PublishOutcome::TimedOut => Err(ApiError::bad_request(
            "confirm_timeout: Timed out waiting for the confirmation of the message.",
        )),
        PublishOutcome::Blocked => {
            Err(ApiError::unavailable("publishers are blocked: a resource alarm is in effect"))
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

/// Fetches up to `count` messages with `ackmode`, `encoding` and optionally `truncate`.
#[utoipa::path(post, path = "/queues/{vhost}/{name}/get")]
async fn get<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
    let [vhost, name] = cx.params();
    let Some(queue) = cx.state.queue(vhost, name) else {
        return Err(ApiError::new(StatusCode::NOT_FOUND, "not_found", "queue_not_found"));
    };
    queues::require_destructive_reads(queue, "basic.get")?;
    let count = cx.body.required_integer("count")?;
    let count = u32::try_from(count.min(MAX_GET_COUNT))
        .map_err(|_| ApiError::bad_request("count must not be negative"))?;
    let mode = match cx.body.string("ackmode")?.as_str() {
        "ack_requeue_true" => GetMode::NackRequeue,
        "ack_requeue_false" => GetMode::Ack,
        "reject_requeue_true" => GetMode::RejectRequeue,
        "reject_requeue_false" => GetMode::Reject,
        other => {
            return Err(ApiError::bad_request(format!(
                "Invalid ackmode value: {other}. Valid values are: ack_requeue_true, \
                 ack_requeue_false, reject_requeue_true, reject_requeue_false"
            )));
        }
    };
    let encoding = match cx.body.string("encoding")?.as_str() {
        "auto" => Encoding::Auto,
        "base64" => Encoding::Base64,
        _ => {
            return Err(ApiError::bad_request("Unsupported encoding. Please use auto or base64."));
        }
    };
    let truncate = match cx.body.integer("truncate")? {
        None => usize::MAX,
        Some(bytes) => usize::try_from(bytes)
            .map_err(|_| ApiError::bad_request("truncate must not be negative"))?,
    };
    let request = GetRequest {
        vhost: vhost.to_owned(),
        queue: name.to_owned(),
        count,
        max_bytes: MAX_GET_BYTES,
        mode,
        user: cx.user.clone(),
    };
    let mut memory = cx.node.memory().http.charge(0);
    let fetched = cx.node.get(request, &mut memory).await?;
    if memory.bytes() == 0 {
        return Ok(ApiResponse::RawJson(
            encode_messages(&fetched, encoding, truncate).collect::<String>().into_bytes(),
        ));
    }
    // JSON can be six times as large as the payload, so it is streamed.
    Ok(reserved::stream(fetched, move |all| encode_messages(all, encoding, truncate), memory))
}

/// Returns a ready message without dequeuing it. Positions start at 1, in delivery order.
#[utoipa::path(get, path = "/queues/quorum/{vhost}/{name}/peek/{position}",
    params(("truncate" = Option<u64>, Query)))]
async fn peek<N: AdminApi>(cx: RequestContext<N>) -> ApiResult {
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
    let body = peeked.message.body();
    let (payload, payload_encoding) = match std::str::from_utf8(body) {
        Ok(text) => (text.to_owned(), "string"),
        Err(_) => (STANDARD.encode(body), "base64"),
    };
    Ok(ApiResponse::Json(json!({
        "position": position,
        "payload_bytes": peeked.payload_bytes,
        "redelivered": peeked.redelivered,
        "exchange": peeked.message.exchange(),
        "routing_key": peeked.message.routing_key(),
        "properties": properties::to_json(peeked.message.properties()),
        "payload": payload,
        "payload_encoding": payload_encoding,
    })))
}

/// Encoding of payloads in a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Encoding {
    /// As text if it is UTF-8, else as base64.
    Auto,
    Base64,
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
    let mut prefix = json!({
        "payload_bytes": full_body.len(),
        "redelivered": fetched.redelivered,
        "exchange": message.exchange(),
        "routing_key": message.routing_key(),
        "message_count": fetched.message_count,
        "properties": properties::to_json(message.properties()),
        "payload_encoding": if text.is_some() { "string" } else { "base64" },
    })
    .to_string();
    prefix.pop();
    prefix.push_str(",\"payload\":\"");
    let mut binary = body.chunks(PAYLOAD_CHUNK_BYTES);
    let payload = std::iter::from_fn(move || {
        let Some(rest) = &mut text else {
            return binary.next().map(|chunk| STANDARD.encode(chunk));
        };
        let (chunk, remainder) = rest.split_at(rest.floor_char_boundary(PAYLOAD_CHUNK_BYTES));
        *rest = remainder;
        let quoted = json!(chunk).to_string();
        quoted.get(1..quoted.len() - 1).filter(|inner| !inner.is_empty()).map(str::to_owned)
    });
    once(prefix).chain(payload).chain(once("\"}".to_owned()))
}

#[cfg(test)]
mod tests {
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
