//! The HTTP listeners and the sampler task.
//!
//! Listeners limit their connections and close idle connections, so that HTTP clients cannot
//! exhaust the file descriptors that AMQP clients need.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Duration;

use admin_api::AdminApi;
use admin_api::cluster_stats::sum_queues;
use admin_api::stats_query::StatsQuery;
use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::{Path, Request};
use axum::http::{StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use futures_util::future::{BoxFuture, join, join_all};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use model::address::ClientAddress;
use runtime::net::{TcpListener, TcpStream};
use runtime::sockets::transport::Listener;
use runtime::sockets::{Permit, Protocol, SocketBudget};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tower::ServiceExt as _;
use tower_http::compression::predicate::{NotForContentType, Predicate as _, SizeAbove};
use tower_http::compression::{CompressionLayer, CompressionLevel};

use crate::api::context::Api;
use crate::api::user_scheduler::UserScheduler;
use crate::clock::now_ms;
use crate::config::ManagementConfig;
use crate::http::browser;
use crate::http::client::Client;
use crate::http::error::ApiError;
use crate::http::upload::Upload;
use crate::sampler::{self, Sample, SharedRates};
use crate::session::SessionKey;
use crate::{console, scrape};

#[cfg(test)]
mod tests;

/// Maximum size of a request line with its headers, in bytes; more is answered with 431.
const MAX_HEADER_BYTES: usize = 16 << 10;
/// Maximum length of a path with its query, in bytes; more is answered with 414.
const MAX_URI_BYTES: usize = 8000;
/// The unread input behind which a disconnect is still seen, in bytes.
const READ_AHEAD_BYTES: usize = 16 << 10;
/// Scrapes that are computed at once; each holds the statistics of all objects.
const MAX_CONCURRENT_SCRAPES: usize = 2;
/// Bodies up to this size are read before routing. Responding without reading the body (401,
/// 404, 405) would close a connection that the client expects to reuse.
const MAX_BUFFERED_BODY_BYTES: u64 = 64 << 10;
/// Smaller responses fit in one packet without compression.
const MIN_COMPRESSED_BYTES: u64 = 1024;
/// Approximate memory that the gzip encoder of a response occupies until the response is sent.
const ENCODER_BYTES: u64 = 320 << 10;
/// Timeout for the request headers, measured from the accept or the previous response. Applies
/// again to a buffered body.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves the HTTP API and the console, and runs the sampler until `shutdown` completes. Requests
/// on `control`, a socket from [`runtime::sockets::control::bind`], act as an administrator.
///
/// Uses a dedicated thread, so that large listings do not delay messages. Call this on the runtime
/// that serves clients, because readiness probes check that runtime.
pub fn serve(
    node: Arc<dyn AdminApi>,
    config: ManagementConfig,
    session_key: SessionKey,
    listeners: Vec<Listener>,
    control: Option<UnixListener>,
    sockets: SocketBudget,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(async move {
        let client_runtime = Handle::current();
        let (config, session_key) = (Arc::new(config), Arc::new(session_key));
        let user_thread =
            if is_simulated(&listeners) { None } else { Some(UserThread::start(&client_runtime)?) };
        run_on_dedicated_thread("http", listeners, move |listeners| async move {
            let runtime = user_thread.as_ref().map(|thread| thread.runtime.clone());
            let scheduler = Arc::new(UserScheduler::new(runtime.unwrap_or_else(Handle::current)));
            let control =
                control.map(|socket| (socket, Arc::<str>::from(config.path_prefix.as_str())));
            let rates = Arc::new(SharedRates::default());
            let sampler = tokio::spawn(run_sampler(Arc::clone(&node), Arc::clone(&rates)));
            let router =
                router(Api { node, config, session_key, rates, client_runtime, scheduler });
            accept_loop(listeners, control, router, sockets, Protocol::Http, shutdown).await;
            sampler.abort();
        })
        .await
    })
}

/// Serves Prometheus metrics on a dedicated thread until `shutdown` completes.
pub fn serve_metrics(
    node: Arc<dyn AdminApi>,
    listeners: Vec<Listener>,
    sockets: SocketBudget,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(run_on_dedicated_thread("metrics", listeners, move |listeners| {
        accept_loop(listeners, None, metrics_router(node), sockets, Protocol::Metrics, shutdown)
    }))
}

/// Answers every request with 503 and `reason`, in the format of a failed health check, until the
/// future is dropped. For a node that cannot run its API yet.
pub fn serve_unavailable(
    listeners: Vec<Listener>,
    control: Option<UnixListener>,
    sockets: SocketBudget,
    reason: &str,
) -> BoxFuture<'static, ()> {
    let body = serde_json::json!({"status": "failed", "reason": reason}).to_string();
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CONNECTION, "close")];
    let respond = move || std::future::ready((StatusCode::SERVICE_UNAVAILABLE, headers, body));
    let router = Router::new().fallback(respond);
    let control = control.map(|socket| (socket, Arc::<str>::from("")));
    let shutdown = std::future::pending();
    Box::pin(accept_loop(listeners, control, router, sockets, Protocol::Http, shutdown))
}

/// A simulation has no threads.
fn is_simulated(listeners: &[Listener]) -> bool {
    listeners.iter().any(|listener| matches!(listener.socket, TcpListener::Simulated { .. }))
}

/// The thread of the [`UserScheduler`]. It ends when this is dropped.
struct UserThread {
    runtime: Handle,
    _stop: oneshot::Sender<()>,
}

impl UserThread {
    fn start(node_runtime: &Handle) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (handle, node_runtime) = (runtime.handle().clone(), node_runtime.clone());
        let (stop, stopped) = oneshot::channel();
        std::thread::Builder::new().name("http-users".to_owned()).spawn(move || {
            runtime::task::set_node_runtime(node_runtime);
            drop(runtime.block_on(stopped));
        })?;
        Ok(Self { runtime: handle, _stop: stop })
    }
}

/// Runs a server on a new thread with its own runtime. Dropping the future does not stop the
/// server.
async fn run_on_dedicated_thread<F>(
    name: &str,
    listeners: Vec<Listener>,
    serve: impl FnOnce(Vec<Listener>) -> F + Send + 'static,
) -> io::Result<()>
where
    F: Future<Output = ()>,
{
    if is_simulated(&listeners) {
        serve(listeners).await;
        return Ok(());
    }
    let mut detached = Vec::new();
    for Listener { socket, transport } in listeners {
        if let TcpListener::System(socket) = socket {
            detached.push((socket.into_std()?, transport));
        }
    }
    let (result_tx, result_rx) = oneshot::channel();
    let node_runtime = Handle::current();
    let run = move || {
        runtime::task::set_node_runtime(node_runtime);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let mut listeners = Vec::new();
            for (socket, transport) in detached {
                let socket = TcpListener::System(tokio::net::TcpListener::from_std(socket)?);
                listeners.push(Listener { socket, transport });
            }
            serve(listeners).await;
            Ok(())
        })
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        // The caller may have dropped the receiver.
        drop(result_tx.send(run()));
    })?;
    result_rx.await.unwrap_or_else(|_| Err(io::Error::other("the HTTP server thread panicked")))
}

/// Serves connections until `shutdown` completes, then waits for in-flight requests. `control` is
/// the control socket and the path prefix that `router` expects.
async fn accept_loop(
    listeners: Vec<Listener>,
    control: Option<(UnixListener, Arc<str>)>,
    router: Router,
    sockets: SocketBudget,
    protocol: Protocol,
    shutdown: impl Future<Output = ()>,
) {
    let connections = GracefulShutdown::new();
    let mut network = Vec::new();
    for listener in listeners {
        network.push(accept_clients(listener, &router, &connections, &sockets, protocol));
    }
    let accept = join(join_all(network), accept_control_clients(control, &router, &connections));
    tokio::select! {
        biased;
        () = shutdown => {}
        _ = accept => {}
    }
    connections.shutdown().await;
}

/// Serves the connections that `sockets` admits. Never returns.
async fn accept_clients(
    listener: Listener,
    router: &Router,
    connections: &GracefulShutdown,
    sockets: &SocketBudget,
    protocol: Protocol,
) {
    loop {
        let (stream, peer, permit) = sockets.accept(&listener.socket, protocol).await;
        let (transport, router) = (listener.transport.clone(), router.clone());
        let (watcher, eviction) = (connections.watcher(), permit.clone());
        let serve = async move {
            let Some(ready) = transport.establish(stream, peer, &permit).await else { return };
            let client = Client::Network {
                address: ClientAddress { ip: ready.remote.ip(), is_proxied: ready.is_proxied },
                is_tls: ready.tls.is_some(),
                has_certificate: ready.tls.as_ref().is_some_and(|tls| tls.certificate.is_some()),
                proxies: transport.trusted_proxies.clone(),
                permit,
            };
            serve_connection(ready.stream, client, router, watcher).await;
        };
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = eviction.evicted() => {}
                () = serve => {}
            }
        });
    }
}

/// Serves the control socket, if there is one. Never returns.
async fn accept_control_clients(
    control: Option<(UnixListener, Arc<str>)>,
    router: &Router,
    connections: &GracefulShutdown,
) {
    if let Some((socket, path_prefix)) = control {
        match tokio::net::UnixListener::from_std(socket) {
            Ok(listener) => loop {
                let stream = runtime::sockets::control::accept(&listener).await;
                let stream = TcpStream::new(stream, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
                let client = Client::Control { path_prefix: Arc::clone(&path_prefix) };
                tokio::spawn(serve_connection(
                    stream,
                    client,
                    router.clone(),
                    connections.watcher(),
                ));
            },
            Err(error) => tracing::warn!(%error, "failed to serve the control socket"),
        }
    }
    std::future::pending::<()>().await;
}

fn serve_connection(
    stream: TcpStream,
    client: Client,
    router: Router,
    watcher: Watcher,
) -> BoxFuture<'static, ()> {
    let service = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
        let mut request = request.map(Body::new);
        client.annotate(&mut request);
        let (router, permit) = (router.clone(), request.extensions().get::<Permit>().cloned());
        async move {
            if let Some(permit) = &permit {
                permit.pace().await;
            }
            match buffer_small_body(request).await {
                Ok(request) => router.oneshot(request).await.inspect(|response| {
                    if let Some(permit) = &permit {
                        permit.record_response(response_memory(response));
                    }
                }),
                Err(status) => Ok(status.into_response()),
            }
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT).max_buf_size(MAX_HEADER_BYTES);
    // A disconnect cancels the request in progress. hyper does not look for one behind a pipelined
    // request, so the socket is read separately.
    let (mut input, output) = tokio::io::split(stream);
    let (mut pipe_tx, pipe_rx) = tokio_util::io::simplex::new(READ_AHEAD_BYTES);
    let stream = TokioIo::new(tokio::io::join(pipe_rx, output));
    let connection = watcher.watch(http.serve_connection(stream, service));
    // Malformed requests and disconnects only affect that client, so errors are ignored.
    Box::pin(async move {
        tokio::select! {
            biased;
            _ = tokio::io::copy(&mut input, &mut pipe_tx) => {}
            _ = connection => {}
        }
    })
}

/// The bytes that a response occupies while a slow client reads it. A compressed body has no size
/// hint, but the large ones that need no credentials are embedded files, which are not copied.
fn response_memory(response: &Response) -> u64 {
    if response.headers().contains_key(header::CONTENT_ENCODING) {
        ENCODER_BYTES
    } else {
        response.body().size_hint().lower()
    }
}

/// Enforces [`MAX_URI_BYTES`] and reads a body of up to [`MAX_BUFFERED_BODY_BYTES`] into memory.
async fn buffer_small_body(request: Request) -> Result<Request, StatusCode> {
    let (parts, body) = request.into_parts();
    if parts.uri.path_and_query().is_some_and(|target| target.as_str().len() > MAX_URI_BYTES) {
        return Err(StatusCode::URI_TOO_LONG);
    }
    let is_small = body.size_hint().upper().is_some_and(|size| size <= MAX_BUFFERED_BODY_BYTES);
    if !is_small {
        return Ok(Request::from_parts(parts, body));
    }
    match tokio::time::timeout(READ_TIMEOUT, Upload::read(body, usize::MAX, None)).await {
        Ok(Ok(upload)) => Ok(Request::from_parts(parts, Body::from(upload.bytes))),
        Ok(Err(_)) => Err(StatusCode::BAD_REQUEST),
        Err(_) => Err(StatusCode::REQUEST_TIMEOUT),
    }
}

/// Builds the router for the API and the console.
pub fn router(api: Api) -> Router {
    let config = Arc::clone(&api.config);
    let index = format!("{}/", config.path_prefix);
    let file = async |Path(name): Path<String>| console_file(&name);
    let page = async |Path(name): Path<String>| console_file(&format!("docs/{name}"));
    let mut router = crate::api::router::build(api)
        .route(&index, get(async || console_file(console::INDEX)))
        .route(&format!("{index}{{file}}"), get(file))
        .route(&format!("{index}docs/{{*page}}"), get(page));
    if !config.path_prefix.is_empty() {
        // The console's relative URLs need the trailing slash.
        let redirect = move || std::future::ready(Redirect::temporary(&index));
        router = router.route(&config.path_prefix, get(redirect));
    }
    let is_compressible = SizeAbove::new(MIN_COMPRESSED_BYTES)
        .and(NotForContentType::const_new("application/octet-stream"))
        // An encoder would hold back the lines.
        .and(NotForContentType::const_new(crate::http::response::JSON_LINES))
        .and(NotForContentType::IMAGES);
    let compression = CompressionLayer::new().quality(CompressionLevel::Fastest);
    router
        .fallback(async || ApiError::not_found())
        .layer(from_fn_with_state(config, browser::protect))
        .layer(compression.compress_when(is_compressible))
}

pub fn metrics_router(node: Arc<dyn AdminApi>) -> Router {
    let scrapes = Arc::new(Semaphore::new(MAX_CONCURRENT_SCRAPES));
    Router::new().fallback(move |request: Request| async move {
        let (request, _) = request.into_parts();
        // A throttled login must not hold a permit.
        let has_names = scrape::may_see_names(&*node, &request).await?;
        let _permit = scrapes.acquire().await;
        Ok::<_, ApiError>(scrape::handle(node, &request, has_names).await)
    })
}

fn console_file(name: &str) -> Response {
    let Some(file) = console::file(name) else { return ApiError::not_found().into_response() };
    let is_page = file.content_type.starts_with("text/html");
    let caching = if is_page { "no-cache" } else { "max-age=31536000, immutable" };
    let headers = [(header::CONTENT_TYPE, file.content_type), (header::CACHE_CONTROL, caching)];
    (headers, Body::from(file.content)).into_response()
}

async fn run_sampler(node: Arc<dyn AdminApi>, rates: Arc<SharedRates>) {
    loop {
        let sample = take_sample(node.as_ref()).await;
        let interval = sampler::interval(sample.object_count());
        rates.push(sample, node.sample_history_bytes());
        // Sleep from the end of the sample: closely spaced samples would give erratic rates.
        tokio::time::sleep(interval).await;
    }
}

/// Collects the current counters of all nodes.
pub async fn take_sample(node: &dyn AdminApi) -> Sample {
    // Nodes that respond do so at once; the rest of the time is spent waiting for the others.
    let at_ms = now_ms();
    let (mut reports, state) = (node.collect_reports(StatsQuery::TOTALS).await, node.state());
    for report in &mut reports {
        report
            .queues
            .retain(|it| !state.queue_by_id(it.id).is_some_and(|it| it.is_set_aside_store()));
    }
    let readings = crate::api::history::read(&state, &reports);
    let sample = Sample::from_reports(at_ms, reports, &node.node_names());
    let queues = sample.queues.iter().map(|(id, (counters, depth))| (*id, counters, *depth));
    let vhosts = sum_queues(&state, queues).into_iter().map(|it| (it.vhost.clone(), it)).collect();
    Sample { readings, vhosts, ..sample }
}
