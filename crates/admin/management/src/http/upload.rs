//! Reads request bodies within the node's memory budget, and measures JSON before it is parsed.

use std::fmt;
use std::time::Duration;

use axum::body::HttpBody as _;
use axum::http::StatusCode;
use futures_util::StreamExt as _;
use metadata::limits::{MAP_BYTES, VALUE_BYTES};
use runtime::memory::{Pool, Reservation};
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use tokio::time::timeout;

use super::body::{self, JsonObject, json_text};
use super::error::{ApiError, ApiResult};

/// Maximum size of any request body, in bytes.
pub(crate) const MAX_BODY_BYTES: usize = 20_000_000;
/// Maximum parsed size of JSON without its text, in bytes. Only definitions may take more.
pub(crate) const MAX_STRUCTURE_BYTES: usize = 2 << 20;
/// Bodies up to this size bypass the pool, so that ordinary requests never wait for uploads.
const MAX_UNCOUNTED_BYTES: usize = 16 << 10;
/// Copies of a body that exist while it is handled: raw, parsed, extracted and stored.
pub(crate) const BODY_COPIES: usize = 4;
/// Time for receiving a body, and for waiting for memory.
const TIMEOUT: Duration = Duration::from_mins(2);

/// A request body and the memory reserved for handling it.
#[derive(Debug)]
pub(crate) struct Upload {
    pub(crate) bytes: Vec<u8>,
    pub(crate) memory: Option<Reservation>,
}

impl Upload {
    /// Reads at most `max` bytes. A large body waits until `pool` has capacity.
    pub(crate) async fn read(
        body: axum::body::Body,
        max: usize,
        pool: Option<&Pool>,
    ) -> ApiResult<Self> {
        let expected = body.size_hint().upper().unwrap_or(u64::MAX).min(max as u64);
        let read = async {
            let (mut chunks, mut bytes, mut memory) = (body.into_data_stream(), Vec::new(), None);
            while let Some(chunk) = chunks.next().await {
                let chunk =
                    chunk.map_err(|_| ApiError::bad_request("the request body is incomplete"))?;
                let length = bytes.len() + chunk.len();
                if length > max {
                    drop((bytes, memory));
                    discard(axum::body::Body::from_stream(chunks)).await;
                    return Err(ApiError::bad_request(format!(
                        "Exceeded HTTP request body size limit of {max} bytes"
                    )));
                }
                if let Some(pool) =
                    pool.filter(|_| length > MAX_UNCOUNTED_BYTES && memory.is_none())
                {
                    memory = Some(pool.reserve(BODY_COPIES as u64 * expected).await);
                }
                bytes.extend_from_slice(&chunk);
            }
            Ok(Self { bytes, memory })
        };
        timeout(TIMEOUT, read).await.unwrap_or_else(|_| {
            let reason = "timed out reading the request body";
            Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, "request_timeout", reason))
        })
    }

    /// Parses the body if its structure takes at most `max` bytes. The caller keeps the reservation
    /// until the request is answered.
    pub(crate) async fn parse(
        self,
        max: usize,
        pool: &Pool,
    ) -> ApiResult<(JsonObject, Option<Reservation>)> {
        let Self { bytes, mut memory } = self;
        let structure = measure(&bytes, max)?;
        if structure > MAX_UNCOUNTED_BYTES {
            let needed = (BODY_COPIES * (bytes.len() + structure)) as u64;
            // A large body must not wait here: it would be in memory without being counted.
            let is_large = memory.take().is_some();
            memory = if is_large {
                pool.try_reserve(needed)
            } else {
                timeout(TIMEOUT, pool.reserve(needed)).await.ok()
            };
            if memory.is_none() {
                let reason = "too many large requests are in progress; retry";
                return Err(ApiError::unavailable(reason));
            }
        }
        Ok((body::parse(&bytes)?, memory))
    }
}

/// Reads and drops a body. Closing a socket with unread data would reset it before the client has
/// seen the response.
pub(crate) async fn discard(body: axum::body::Body) {
    let (mut chunks, mut length) = (body.into_data_stream(), 0);
    let read = async {
        while length <= MAX_BODY_BYTES
            && let Some(Ok(chunk)) = chunks.next().await
        {
            length += chunk.len();
        }
    };
    drop(timeout(Duration::from_secs(5), read).await);
}

/// Estimates the bytes that parsing `json` would allocate besides its text; 400 if more than `max`.
pub(super) fn measure(json: &[u8], max: usize) -> ApiResult<usize> {
    match serde_json::from_str(&json_text(json)?) {
        Ok(StructureSize(bytes)) if bytes <= max => Ok(bytes),
        Ok(StructureSize(bytes)) => Err(ApiError::bad_request(format!(
            "the request body takes {bytes} bytes when parsed, at most {max} are allowed"
        ))),
        Err(error) => Err(body::not_json(error)),
    }
}

/// The estimated size of a JSON value, and the visitor that computes it.
struct StructureSize(usize);

impl<'de> Deserialize<'de> for StructureSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self(VALUE_BYTES))
    }
}

impl<'de> Visitor<'de> for StructureSize {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        let mut bytes = self.0 + VALUE_BYTES;
        while let Some(Self(item)) = items.next_element()? {
            bytes += item;
        }
        Ok(Self(bytes))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self, A::Error> {
        let mut bytes = 0;
        while let Some((key, Self(value))) = fields.next_entry::<String, Self>()? {
            // `serde_json` parses the string under such a key as JSON again, which would bypass
            // both this estimate and its recursion limit.
            if key.starts_with(super::table::RESERVED_KEY_PREFIX) {
                return Err(A::Error::custom("reserved key"));
            }
            bytes += VALUE_BYTES / 2 + value;
        }
        Ok(Self(self.0 + if bytes == 0 { 0 } else { bytes + MAP_BYTES }))
    }
}
