//! The memory of HTTP bodies, and responses that count against it until they have been sent.

use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::http::header;
use axum::response::Response;
use metadata::objects::user::User;
use runtime::memory::{MemoryBudget, Pool, Reservation};

use super::error::{ApiError, ApiResult};
use super::streaming::CHUNK_BYTES;

/// How long a request waits for memory.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(15);
/// A response is aborted if its client reads nothing for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The text of a response, in pieces of bounded size.
pub(crate) type Chunks<'a, C = String> = Box<dyn Iterator<Item = C> + Send + 'a>;

/// The memory for the bodies of one user.
///
/// Non-administrators have a pool of their own. Each has a quarter of it as a share, and one body
/// may take half of it, so no user can fill it alone.
#[derive(Debug, Clone)]
pub(crate) struct UserMemory {
    pub(crate) pool: Pool,
    /// The pool of which `pool` is a share; `None` for an administrator.
    parent: Option<Pool>,
}

impl UserMemory {
    pub(crate) fn new(budget: &MemoryBudget, user: &User) -> Self {
        let parent = (!user.is_administrator()).then(|| budget.http_users.clone());
        let pool = parent.as_ref().map_or_else(|| budget.http.clone(), |all| all.share(&user.name));
        Self { pool, parent }
    }

    /// The memory that one body may take, in bytes; `None` for an administrator.
    pub(crate) fn max_body_bytes(&self) -> Option<usize> {
        self.parent.as_ref().and_then(|all| usize::try_from(all.capacity() / 2).ok())
    }

    /// Waits for the memory to build a response. Fails with 503 if the pool stays full.
    pub(crate) async fn reserve(&self, bytes: usize) -> ApiResult<Reservation> {
        let reserve = self.pool.reserve(bytes as u64);
        tokio::time::timeout(MEMORY_TIMEOUT, reserve).await.map_err(|_| exhausted())
    }

    /// Accounts for a response that exists already. It waits only for its own user's responses,
    /// which limits the number of users who hold such uncounted memory.
    pub(crate) async fn admit(&self, bytes: usize) -> ApiResult<Reservation> {
        match &self.parent {
            Some(all) if bytes > CHUNK_BYTES && all.available() == 0 => {
                self.pool.try_reserve(bytes as u64).ok_or_else(exhausted)
            }
            Some(_) if bytes > CHUNK_BYTES => self.reserve(bytes).await,
            _ => Ok(self.pool.charge(bytes as u64)),
        }
    }

    /// Makes a large JSON response count until it has been sent or aborted.
    pub(crate) async fn account_for(&self, response: Response) -> ApiResult<Response> {
        let is_json = response
            .headers()
            .get(header::CONTENT_TYPE)
            .is_some_and(|kind| kind == "application/json");
        let length =
            response.body().size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok());
        let Some(length) = length.filter(|length| is_json && *length > CHUNK_BYTES) else {
            return Ok(response);
        };
        check_size(length, self.max_body_bytes())?;
        let memory = self.admit(length).await?;
        let (mut parts, body) = response.into_parts();
        let text = axum::body::to_bytes(body, length).await.expect("the body is in memory");
        parts.headers.insert(header::CONTENT_LENGTH, length.into());
        // A slice that the socket has not taken yet would keep the whole text in memory.
        let body =
            stream(text, |text| Box::new(text.chunks(CHUNK_BYTES).map(<[u8]>::to_vec)), memory);
        Ok(Response::from_parts(parts, body))
    }
}

fn exhausted() -> ApiError {
    ApiError::unavailable("the node's memory for HTTP bodies is exhausted; try again")
}

/// Fails with 400 if a response of `bytes` exceeds [`UserMemory::max_body_bytes`].
pub(crate) fn check_size(bytes: usize, max: Option<usize>) -> ApiResult<()> {
    let Some(max) = max.filter(|max| bytes > *max) else { return Ok(()) };
    Err(ApiError::bad_request(format!(
        "the response needs more than {max} bytes; request fewer columns, small unsorted pages or \
         truncated payloads, or raise memory.limit"
    )))
}

/// Encodes `source` while it is sent. A separate task frees it even if the client stops reading.
pub(crate) fn stream<T: Send + 'static, C: Into<Bytes> + Send>(
    mut source: T,
    encode: impl FnOnce(&mut T) -> Chunks<'_, C> + Send + 'static,
    memory: Reservation,
) -> Body {
    let (sender, mut receiver) = tokio::sync::mpsc::channel::<Option<Bytes>>(1);
    tokio::spawn(async move {
        for chunk in encode(&mut source) {
            if sender.send_timeout(Some(chunk.into()), WRITE_TIMEOUT).await.is_err() {
                return;
            }
        }
        drop((source, memory));
        drop(sender.send_timeout(None, WRITE_TIMEOUT).await);
    });
    let chunks = futures_util::stream::poll_fn(move |context| {
        let chunk = receiver.poll_recv(context);
        chunk.map(|chunk| chunk.ok_or("the client did not read the response in time").transpose())
    });
    // The compression layer polls a body again after its end.
    Body::from_stream(futures_util::StreamExt::fuse(chunks))
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn stream_can_be_polled_after_its_end() {
        let body = stream((), |()| Box::new(std::iter::empty::<String>()), Pool::new(1).charge(0));
        let mut chunks = body.into_data_stream();
        assert!(chunks.next().await.is_none() && chunks.next().await.is_none());
    }
}
