//! Converts between STOMP headers and the properties of a stored message.

use connection_driver::protocol::Limits;
use message::properties::{MessageExt as _, Properties};
use message::table::{self, Value};
use model::message::Message;

use crate::destination::REPLY_QUEUE_PREFIX;
use crate::frame::{Failure, Frame, Head};

/// Headers that belong to the frame or stand for a property. They are not stored as headers, and a
/// stored header of such a name is not delivered.
const RESERVED: [&str; 20] = [
    "ack",
    "amqp-message-id",
    "app-id",
    "content-encoding",
    "content-length",
    "content-type",
    "correlation-id",
    "destination",
    "expiration",
    "message-id",
    "persistent",
    "priority",
    "receipt",
    "redelivered",
    "reply-to",
    "subscription",
    "timestamp",
    "transaction",
    "type",
    "user-id",
];

/// Builds the message of a `SEND`.
pub(crate) fn to_message(
    frame: &Frame<'_>,
    (exchange, key): (&str, &str),
    reply_to: Option<&str>,
    limits: &Limits,
) -> Result<Message, Failure> {
    if frame.header("message-id").is_some() {
        return Err(Failure::new("Invalid header", "'message-id' is not allowed on 'SEND'.\n"));
    }
    let mut headers = Vec::new();
    for (name, value) in frame.headers.iter().filter(|(name, _)| !RESERVED.contains(&&**name)) {
        if name.len() > 255 {
            return Err(Failure::new(
                "Invalid header",
                "A header name is longer than 255 bytes.\n",
            ));
        }
        table::append(&mut headers, name, Value::string(value.as_bytes()));
    }
    let text = |name| frame.header(name).map(str::as_bytes);
    let properties = Properties {
        content_type: text("content-type"),
        content_encoding: text("content-encoding"),
        headers: (!headers.is_empty()).then_some(&headers),
        delivery_mode: frame.value("persistent")?.map(|persistent: bool| 1 + u8::from(persistent)),
        priority: frame.value("priority")?,
        correlation_id: text("correlation-id"),
        reply_to: reply_to.map(str::as_bytes),
        expiration: text("expiration"),
        message_id: text("amqp-message-id"),
        timestamp: frame.value("timestamp")?,
        kind: text("type"),
        user_id: text("user-id"),
        app_id: text("app-id"),
        cluster_id: None,
    };
    limits
        .build_message(exchange, key, &properties, frame.body)
        .map_err(|error| Failure::from(&error))
}

/// Whether a client could take a stored header for one that the broker sets or has checked, such as
/// `user-id`. Some clients trim names, or end a line at a carriage return.
fn is_forgery_risk(name: &str) -> bool {
    let is_padding = |it: char| it.is_whitespace() || it.is_control() || it == '\u{feff}';
    RESERVED.contains(&name) || name.trim_matches(is_padding) != name || name.contains('\r')
}

/// Adds the headers and properties of a message to its `MESSAGE` frame. Values that have no text
/// form are left out.
pub(crate) fn describe(head: &mut Head, message: &Message) {
    let properties = message.properties();
    for (name, value) in table::entries(properties.headers.unwrap_or_default()) {
        if let (Ok(name), Some(value)) = (str::from_utf8(name), value.as_text())
            && !is_forgery_risk(name)
        {
            head.header(name, &value);
        }
    }
    let text = |bytes: Option<&[u8]>| String::from_utf8(bytes?.to_vec()).ok();
    let address =
        |to: String| if to.starts_with('/') { to } else { format!("{REPLY_QUEUE_PREFIX}{to}") };
    for (name, value) in [
        ("app-id", text(properties.app_id)),
        ("user-id", text(properties.user_id)),
        ("type", text(properties.kind)),
        ("timestamp", properties.timestamp.map(|seconds| seconds.to_string())),
        ("amqp-message-id", text(properties.message_id)),
        ("expiration", text(properties.expiration)),
        ("reply-to", text(properties.reply_to).map(address)),
        ("correlation-id", text(properties.correlation_id)),
        ("priority", properties.priority.map(|priority| priority.to_string())),
        ("persistent", properties.is_persistent().then(|| "true".to_owned())),
        ("content-encoding", text(properties.content_encoding)),
        ("content-type", text(properties.content_type)),
    ] {
        if let Some(value) = value {
            head.header(name, &value);
        }
    }
}
