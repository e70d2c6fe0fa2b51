//! JSON responses that count against the `http` memory pool until they have been sent.

use std::time::Duration;

use runtime::memory::{Pool, Reservation};
use serde::Serialize;

use super::error::{ApiError, ApiResult};
use super::response::ApiResponse;
use super::streaming::CHUNK_BYTES;

/// How long a request waits for memory.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(15);
/// A response is aborted if its client reads nothing for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The text of a response, in pieces of bounded size.
pub(crate) type Chunks<'a> = Box<dyn Iterator<Item = String> + Send + 'a>;

/// Waits for the memory to build a response. Fails with 503 if the pool stays full.
pub(crate) async fn reserve(pool: &Pool, bytes: usize) -> ApiResult<Reservation> {
    tokio::time::timeout(MEMORY_TIMEOUT, pool.reserve(bytes as u64)).await.map_err(|_| {
        ApiError::unavailable("the node's memory for HTTP bodies is exhausted; try again")
    })
}

/// Responds with `value`, and resizes `memory` to its text.
pub(crate) fn json(value: &impl Serialize, mut memory: Reservation) -> ApiResponse {
    let text = serde_json::to_string(value).expect("all map keys are strings");
    if text.len() <= CHUNK_BYTES {
        return ApiResponse::RawJson(text.into_bytes());
    }
    memory.resize(text.capacity() as u64);
    stream(text, |text| split(text), memory)
}

fn split(mut rest: &str) -> Chunks<'_> {
    Box::new(std::iter::from_fn(move || {
        let (chunk, remainder) = rest.split_at(rest.floor_char_boundary(CHUNK_BYTES));
        rest = remainder;
        (!chunk.is_empty()).then(|| chunk.to_owned())
    }))
}

/// Encodes `source` while it is sent. A separate task frees it even if the client stops reading.
pub(crate) fn stream<T: Send + Sync + 'static>(
    source: T,
    encode: impl FnOnce(&T) -> Chunks<'_> + Send + 'static,
    memory: Reservation,
) -> ApiResponse {
    let (sender, mut receiver) = tokio::sync::mpsc::channel::<Option<String>>(1);
    tokio::spawn(async move {
        for chunk in encode(&source) {
            if sender.send_timeout(Some(chunk), WRITE_TIMEOUT).await.is_err() {
                return;
            }
        }
        drop((source, memory));
        drop(sender.send_timeout(None, WRITE_TIMEOUT).await);
    });
    let stream = futures_util::stream::poll_fn(move |context| {
        let chunk = receiver.poll_recv(context);
        chunk.map(|chunk| chunk.ok_or("the client did not read the response in time").transpose())
    });
    ApiResponse::Stream(axum::body::Body::from_stream(stream))
}
