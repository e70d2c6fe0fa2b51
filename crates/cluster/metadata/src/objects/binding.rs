//! Bindings from an exchange to a queue or another exchange.

use amq_protocol_types::FieldTable;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use model::mqtt::{MEMBER_ARGUMENT, SHARED_QUEUE_PREFIX};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::arguments;
use crate::objects::Name;

/// A binding, identified by all its fields. Arguments are compared by value.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Binding {
    pub vhost: Name,
    /// The source exchange.
    pub source: Name,
    pub destination: Destination,
    /// The binding key.
    pub routing_key: Name,
    #[serde(with = "crate::arguments::text")]
    pub arguments: FieldTable,
}

/// The destination of a binding, in the same vhost as the source.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Destination {
    Queue(Name),
    Exchange(Name),
}

impl Destination {
    /// The name of the queue or exchange.
    pub fn name(&self) -> &Name {
        match self {
            Self::Queue(name) | Self::Exchange(name) => name,
        }
    }

    /// Returns `queue` or `exchange`, as in the HTTP API.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Queue(_) => "queue",
            Self::Exchange(_) => "exchange",
        }
    }
}

impl Binding {
    /// If the binding makes an MQTT session a member of a shared subscription, the session's queue.
    /// The binding is removed with that queue.
    pub fn member_queue(&self) -> Option<Name> {
        let is_shared = matches!(&self.destination, Destination::Queue(name) if name.starts_with(SHARED_QUEUE_PREFIX));
        let member = is_shared.then(|| arguments::string(&self.arguments, MEMBER_ARGUMENT))??;
        // Otherwise a deletion could cascade without bound.
        (!member.starts_with(SHARED_QUEUE_PREFIX)).then(|| member.into())
    }

    /// Returns the key that the HTTP API uses to distinguish bindings with the same source and
    /// destination: the percent-encoded routing key, `key~hash` if there are arguments, or `~` if
    /// both are empty.
    pub fn properties_key(&self) -> String {
        let key = percent_encode(&self.routing_key);
        if self.arguments.inner().is_empty() {
            return if key.is_empty() { "~".into() } else { key };
        }
        let hash = Sha256::digest(arguments::canonical(&self.arguments).as_bytes());
        format!("{key}~{}", URL_SAFE_NO_PAD.encode(&hash[..16]))
    }
}

/// Keeps RFC 3986's unreserved characters, except for the separator `~`.
fn percent_encode(text: &str) -> String {
    use std::fmt::Write as _;
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' => out.push(byte as char),
            _ => write!(out, "%{byte:02X}").expect("writing to a string does not fail"),
        }
    }
    out
}
