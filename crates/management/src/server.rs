//! Listeners and the sampler's clock: the edge of this crate.
//!
//! A listener takes a bounded number of connections, and one on which no request comes is closed, so
//! that nobody can hold the file descriptors that AMQP's clients need.

use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::{ConnectInfo, Request};
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse};
use axum::routing::get;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use sockets::{Protocol, SocketBudget};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;
use tower::ServiceExt as _;

use crate::api::call::Api;
use crate::clock::now_ms;
use crate::http::failure::Failure;
use crate::http::upload::Upload;
use crate::inquiry::Wanted;
use crate::node::Node;
use crate::sampler::{self, Board, Sample};
use crate::scrape;

#[cfg(test)]
mod tests;

/// Maximum size of a request line with its headers, in bytes; more is answered with 431.
const HEAD_MAX: usize = 16 << 10;
/// Maximum length of a path with its query, in bytes; more is answered with 414.
const URI_MAX: usize = 8000;
/// Scrapes that are computed at once; each holds the statistics of all objects.
const SCRAPES_MAX: usize = 2;
/// A body up to this size is read before the request is looked at: one that is answered without it
/// (401, 404, 405) would end the connection, on which the client sends its next request.
const SMALL_BODY: u64 = 64 << 10;
/// How long the head of a request may take to come, counted from the accept or the last answer; and
/// then a small body.
const HEAD_PATIENCE: Duration = Duration::from_secs(30);

/// Serves the HTTP API until `shutdown` is ready, and takes samples for its rates.
///
/// All of it runs on a thread of its own, so that a list of ten thousand queues delays no message.
/// Call it on the runtime that serves clients: readiness probes check that runtime.
///
/// # Errors
/// If the thread cannot be made or the listener fails.
pub async fn serve<N: Node>(
    node: Arc<N>,
    listener: TcpListener,
    sockets: SocketBudget,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let clients = Handle::current();
    on_own_thread("http", listener, move |listener| async move {
        let rates = Arc::new(Board::default());
        let sampler = tokio::spawn(sample_for_ever(Arc::clone(&node), Arc::clone(&rates)));
        answer(listener, router(Api { node, rates, clients }), sockets, Protocol::Http, shutdown)
            .await;
        sampler.abort();
    })
    .await
}

/// Serves Prometheus metrics until `shutdown` is ready, on a thread of its own.
///
/// # Errors
/// If the thread cannot be made or the listener fails.
pub async fn serve_metrics<N: Node>(
    node: Arc<N>,
    listener: TcpListener,
    sockets: SocketBudget,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    on_own_thread("metrics", listener, move |listener| async move {
        answer(listener, metrics_router(node), sockets, Protocol::Metrics, shutdown).await;
    })
    .await
}

/// Answers every request with 503 and `reason`, in the format of a failed health check, until the
/// future is dropped. For a node that cannot run its API yet.
pub async fn serve_unavailable(listener: TcpListener, sockets: SocketBudget, reason: &str) {
    let body = serde_json::json!({"status": "failed", "reason": reason}).to_string();
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CONNECTION, "close")];
    let respond = move || std::future::ready((StatusCode::SERVICE_UNAVAILABLE, headers, body));
    answer(
        listener,
        Router::new().fallback(respond),
        sockets,
        Protocol::Http,
        std::future::pending(),
    )
    .await;
}

/// Runs a server with a runtime of its own. If the caller stops waiting, the server goes on until
/// its own end.
async fn on_own_thread<F>(
    name: &str,
    listener: TcpListener,
    serve: impl FnOnce(TcpListener) -> F + Send + 'static,
) -> io::Result<()>
where
    F: Future<Output = ()>,
{
    let listener = listener.into_std()?;
    let (done, ended) = oneshot::channel();
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            serve(TcpListener::from_std(listener)?).await;
            Ok(())
        })
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        // Nobody may be waiting any more, and then nobody cares.
        drop(done.send(run()));
    })?;
    ended.await.unwrap_or_else(|_| Err(io::Error::other("the server's thread panicked")))
}

/// Answers the requests of the connections that `sockets` admits until `shutdown` is ready,
/// then ends those that are under way.
async fn answer(
    listener: TcpListener,
    router: Router,
    sockets: SocketBudget,
    protocol: Protocol,
    shutdown: impl Future<Output = ()>,
) {
    let connections = GracefulShutdown::new();
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_PATIENCE).max_buf_size(HEAD_MAX);
    let mut shutdown = pin!(shutdown);
    loop {
        let (stream, peer, permit) = tokio::select! {
            accepted = sockets.accept(&listener, protocol) => accepted,
            () = &mut shutdown => break,
        };
        // An answer is written in one go and must not wait for the one before to be acknowledged.
        if stream.set_nodelay(true).is_err() {
            continue;
        }
        let (router, socket) = (router.clone(), permit.clone());
        let service = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(ConnectInfo(peer));
            request.extensions_mut().insert(socket.clone());
            let (router, socket) = (router.clone(), socket.clone());
            async move {
                match with_small_body(request).await {
                    Ok(request) => router.oneshot(request).await.inspect(|response| {
                        socket.responding(response.body().size_hint().lower());
                    }),
                    Err(status) => Ok(status.into_response()),
                }
            }
        });
        let connection = connections.watch(http.serve_connection(TokioIo::new(stream), service));
        tokio::spawn(async move {
            // A client that sends nonsense or hangs up is its own affair.
            tokio::select! {
                _ = connection => {}
                () = permit.evicted() => {}
            }
        });
    }
    drop(listener);
    connections.shutdown().await;
}

/// Applies [`URI_MAX`] and [`SMALL_BODY`].
async fn with_small_body(request: Request) -> Result<Request, StatusCode> {
    let (head, body) = request.into_parts();
    if head.uri.path_and_query().is_some_and(|target| target.as_str().len() > URI_MAX) {
        return Err(StatusCode::URI_TOO_LONG);
    }
    let is_small = body.size_hint().upper().is_some_and(|size| size <= SMALL_BODY);
    if !is_small {
        return Ok(Request::from_parts(head, body));
    }
    match tokio::time::timeout(HEAD_PATIENCE, Upload::read(body, usize::MAX, None)).await {
        Ok(Ok(upload)) => Ok(Request::from_parts(head, Body::from(upload.bytes))),
        Ok(Err(_)) => Err(StatusCode::BAD_REQUEST),
        Err(_) => Err(StatusCode::REQUEST_TIMEOUT),
    }
}

/// The paths of the API's listener.
pub fn router<N: Node>(api: Api<N>) -> Router {
    let handler = move |request: Request| {
        let api = api.clone();
        async move {
            let path = request.uri().path();
            if path == "/api" || path.starts_with("/api/") {
                api.handle(request).await
            } else {
                Failure::not_found().into_response()
            }
        }
    };
    Router::new()
        .route("/", get(page))
        .route("/page.js", get(script))
        .fallback(handler)
        .layer(axum::middleware::from_fn(crate::http::browser::protect))
}

/// The paths of the metrics listener.
pub fn metrics_router<N: Node>(node: Arc<N>) -> Router {
    let scrapes = Arc::new(Semaphore::new(SCRAPES_MAX));
    Router::new().fallback(move |request: Request| async move {
        let _running = scrapes.acquire().await;
        scrape::handle(node, request).await
    })
}

/// The page, which reads the API itself.
async fn page() -> impl IntoResponse {
    Html(include_str!("page.html"))
}

async fn script() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/javascript")], include_str!("page.js"))
}

async fn sample_for_ever<N: Node>(node: Arc<N>, rates: Arc<Board>) {
    loop {
        let begin = Instant::now();
        if rates.is_watched() || node.other_nodes().is_empty() {
            rates.push(sample(node.as_ref()).await);
        }
        // Counted from here, so that none comes so soon after another one that rates are wild.
        tokio::time::sleep(sampler::interval(begin.elapsed())).await;
    }
}

/// All totals of the cluster, now.
pub async fn sample<N: Node>(node: &N) -> Sample {
    let parts = node.parts(Wanted::TOTALS).await;
    Sample::of(now_ms(), parts, &node.names())
}
