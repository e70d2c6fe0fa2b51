//! Process lifecycle: startup, listeners, signal handling and shutdown.

use std::net::SocketAddr;
use std::pin::pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use amqp::listener::listen;
use amqp::tls::{Tls, TlsFiles};
use management::server;
use management::session::SessionKey;
use model::address::Address;
use runtime::net::TcpListener;
use sockets::SocketBudget;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use crate::acceptor::AmqpAcceptor;
use crate::admin::AdminBackend;
use crate::config::{Config, Verify};
use crate::definitions::DefinitionFiles;
use crate::node::{BoundListener, Node};
use crate::platform::{Platform, ServiceState, System};
use crate::reload::{self, Reloader};
use crate::start;

/// How long a node may take to join its cluster before the service manager is told that it waits.
const JOIN_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Time for the response to a shutdown request to be sent before the listeners and links close.
const SHUTDOWN_RESPONSE_DELAY: Duration = Duration::from_millis(250);

/// Runs a node until it receives SIGTERM, SIGINT or a shutdown request, or hits a fatal error.
///
/// Returns exit code 0 after a clean shutdown, and 1 if startup, the journal or a critical task
/// failed.
pub fn run(config: Config, reloader: Reloader) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(%error, "failed to start the async runtime");
            return ExitCode::FAILURE;
        }
    };
    let code = runtime.block_on(async {
        match Signals::register() {
            Ok(signals) => run_node(config, reloader, &System, signals).await,
            Err(error) => fail_startup(&format!("failed to register signal handlers: {error}")),
        }
    });
    // Abandoned blocking reads of message bodies must not delay the exit.
    runtime.shutdown_background();
    code
}

/// Like [`run`], within a Tokio runtime that the caller shuts down afterwards.
pub async fn run_node(
    mut config: Config,
    reloader: Reloader,
    platform: &'static dyn Platform,
    signals: Signals,
) -> ExitCode {
    let shutdown_timeout = config.shutdown_timeout;
    let definitions = match DefinitionFiles::read(&config) {
        Ok(definitions) => definitions,
        Err(error) => return fail_startup(&error),
    };
    if !config.first_boot.is_user_explicit
        && definitions.as_ref().is_some_and(DefinitionFiles::has_users)
    {
        config.first_boot.user = None;
    }
    platform.notify(ServiceState::Recovering);
    let started = tokio::select! {
        biased;
        started = start::start_node(config, reloader, platform) => started,
        // A start can wait for other nodes indefinitely, and is safe to interrupt.
        () = signals.shutdown.notified() => return ExitCode::SUCCESS,
    };
    let mut running = match started {
        Ok(running) => running,
        Err(error) => return fail_startup(&error.to_string()),
    };
    let (stop, stopped) = watch::channel(false);
    // Open the admin listeners first, so that operators can inspect a node that has not joined yet.
    let mut listeners = match open_admin_listeners(&running.node, &stopped).await {
        Ok(listeners) => listeners,
        Err(error) => {
            running.stop(shutdown_timeout).await;
            return fail_startup(&error);
        }
    };
    let node = Arc::clone(&running.node);
    let reload_task = tokio::spawn(reload::run(Arc::clone(&node), Arc::clone(&signals.reload)));
    tokio::spawn(forward_shutdown_request(Arc::clone(&node.shutdown_requested), signals.clone()));
    let serve = async {
        prepare_to_serve(&node, definitions, platform).await?;
        let tasks = open_client_listeners(&node).await?;
        tracing::info!(name = %node.config.node.name, "serving");
        platform.notify(ServiceState::Serving);
        Ok::<_, String>(tokio::spawn(pause_listeners_during_maintenance(Arc::clone(&node), tasks)))
    };
    let clean_shutdown = tokio::select! {
        biased;
        clean_shutdown = signals.wait(&mut running.failed) => clean_shutdown,
        tasks = serve => match tasks {
            Ok(tasks) => {
                listeners.push(tasks);
                signals.wait(&mut running.failed).await
            }
            Err(error) => {
                running.stop(shutdown_timeout).await;
                return fail_startup(&error);
            }
        },
    };
    drop(node);
    reload_task.abort();
    tracing::info!("stopping");
    platform.notify(ServiceState::Stopping);
    stop.send_replace(true);
    for listener in listeners {
        listener.abort();
        drop(listener.await);
    }
    if !clean_shutdown {
        // After a fatal error nothing more can be flushed, so skip the clean shutdown.
        return ExitCode::FAILURE;
    }
    running.stop(shutdown_timeout).await;
    ExitCode::SUCCESS
}

/// Waits until the node has joined its cluster and imported its definitions.
async fn prepare_to_serve(
    node: &Arc<Node>,
    definitions: Option<DefinitionFiles>,
    platform: &dyn Platform,
) -> Result<(), String> {
    let mut prepared = pin!(async {
        drop(node.number.clone().wait_for(Option::is_some).await);
        if let Some(definitions) = definitions {
            definitions.import(node).await?;
            node.awaits_definitions.store(false, Ordering::Release);
        }
        node.check_default_queue_type();
        Ok(())
    });
    if let Ok(result) = tokio::time::timeout(JOIN_GRACE_PERIOD, &mut prepared).await {
        return result;
    }
    if !node.cluster.is_only_voter() {
        platform.notify(ServiceState::WaitingForCluster);
    }
    prepared.await
}

async fn forward_shutdown_request(requested: Arc<Notify>, signals: Signals) {
    requested.notified().await;
    tracing::info!("an administrator requested a shutdown");
    tokio::time::sleep(SHUTDOWN_RESPONSE_DELAY).await;
    signals.shutdown.notify_one();
}

fn fail_startup(reason: &str) -> ExitCode {
    tracing::error!("cannot start: {reason}");
    ExitCode::FAILURE
}

/// Requests to a running node. Send them with [`Notify::notify_one`], so that a request made before
/// the node waits for it is not lost.
#[derive(Debug, Clone, Default)]
pub struct Signals {
    /// SIGTERM or SIGINT.
    pub shutdown: Arc<Notify>,
    /// SIGHUP.
    pub reload: Arc<Notify>,
}

impl Signals {
    fn register() -> std::io::Result<Self> {
        let signals = Self::default();
        for (kind, target) in [
            (SignalKind::terminate(), &signals.shutdown),
            (SignalKind::interrupt(), &signals.shutdown),
            (SignalKind::hangup(), &signals.reload),
        ] {
            let (mut stream, target) = (signal(kind)?, Arc::clone(target));
            tokio::spawn(async move {
                while stream.recv().await.is_some() {
                    target.notify_one();
                }
            });
        }
        Ok(signals)
    }

    /// Waits for a shutdown request (`true`) or a fatal error (`false`). Cancel safe.
    async fn wait(&self, failed: &mut watch::Receiver<Option<String>>) -> bool {
        tokio::select! {
            () = self.shutdown.notified() => true,
            _ = failed.wait_for(Option::is_some) => false,
        }
    }
}

/// Listener tasks, aborted on drop.
struct ListenerTasks(Vec<JoinHandle<()>>);

impl Drop for ListenerTasks {
    fn drop(&mut self) {
        for listener in &self.0 {
            listener.abort();
        }
    }
}

/// Closes the client listeners when the node enters maintenance mode and reopens them when it
/// leaves.
async fn pause_listeners_during_maintenance(node: Arc<Node>, tasks: Vec<JoinHandle<()>>) {
    let mut maintenance = node.maintenance.subscribe();
    let mut listeners = ListenerTasks(tasks);
    while maintenance.wait_for(|on| *on).await.is_ok() {
        for listener in std::mem::take(&mut listeners.0) {
            listener.abort();
            drop(listener.await);
        }
        node.listeners.lock().retain(|bound| !bound.protocol.starts_with("amqp"));
        if maintenance.wait_for(|on| !*on).await.is_err() {
            return;
        }
        match open_client_listeners(&node).await {
            Ok(tasks) => listeners.0 = tasks,
            Err(error) => tracing::error!("failed to reopen client listeners: {error}"),
        }
    }
}

/// Opens the configured AMQP and AMQPS listeners.
async fn open_client_listeners(node: &Arc<Node>) -> Result<Vec<JoinHandle<()>>, String> {
    let listeners = &node.config.listeners;
    let mut tasks = Vec::new();
    if let Some(address) = &listeners.amqp {
        let listener = bind(node, "listeners.amqp", "amqp", address).await?;
        let acceptor = Arc::new(AmqpAcceptor::new(Arc::clone(node), false));
        tasks.push(tokio::spawn(listen(listener, None, acceptor, node.sockets.clone())));
    }
    if let Some(address) = &listeners.amqps {
        let tls = Tls::load(tls_files(&node.config)?).map_err(|error| format!("tls: {error}"))?;
        let tls = Arc::clone(node.amqps.lock().insert(Arc::new(tls)));
        let listener = bind(node, "listeners.amqps", "amqp/ssl", address).await?;
        let acceptor = Arc::new(AmqpAcceptor::new(Arc::clone(node), true));
        tasks.push(tokio::spawn(listen(listener, Some(tls), acceptor, node.sockets.clone())));
    }
    Ok(tasks)
}

/// Opens the configured HTTP API and metrics listeners.
async fn open_admin_listeners(
    node: &Arc<Node>,
    stopped: &watch::Receiver<bool>,
) -> Result<Vec<JoinHandle<()>>, String> {
    let listeners = &node.config.listeners;
    let mut tasks = Vec::new();
    let backend = Arc::new(AdminBackend::new(Arc::clone(node)));
    if let Some(address) = &listeners.http {
        let listener = bind(node, "listeners.http", "http", address).await?;
        let stop = wait_for_stop(stopped.clone());
        let config = node.config.management.clone();
        let key = SessionKey::new(&node.config.cluster.secret);
        let serve =
            server::serve(Arc::clone(&backend), config, key, listener, node.sockets.clone(), stop);
        tasks.push(tokio::spawn(log_listener_failure("listeners.http", serve)));
    }
    if let Some(address) = &listeners.metrics {
        let listener = bind(node, "listeners.metrics", "http/prometheus", address).await?;
        let stop = wait_for_stop(stopped.clone());
        let serve = server::serve_metrics(backend, listener, node.sockets.clone(), stop);
        tasks.push(tokio::spawn(log_listener_failure("listeners.metrics", serve)));
    }
    Ok(tasks)
}

/// Responds to HTTP requests with 503 and `reason` until the future is dropped. Returns only if the
/// address cannot be bound, with the error message.
pub(crate) async fn serve_unavailable(
    config: &Config,
    sockets: SocketBudget,
    reason: &str,
) -> String {
    if let Some(address) = &config.listeners.http {
        match TcpListener::bind(&address.to_string()).await {
            Ok(listener) => server::serve_unavailable(listener, sockets, reason).await,
            Err(error) => return format!("listeners.http {address}: {error}"),
        }
    }
    std::future::pending().await
}

async fn log_listener_failure(key: &str, serve: impl Future<Output = std::io::Result<()>>) {
    if let Err(error) = serve.await {
        tracing::error!(%error, "{key}: listener failed");
    }
}

async fn wait_for_stop(mut stopped: watch::Receiver<bool>) {
    drop(stopped.wait_for(|stopped| *stopped).await);
}

fn tls_files(config: &Config) -> Result<TlsFiles, String> {
    let tls = &config.tls;
    let (Some(certificate), Some(key)) = (tls.certificate.clone(), tls.key.clone()) else {
        return Err("listeners.amqps requires tls.certificate and tls.key".into());
    };
    Ok(TlsFiles {
        certificate,
        key,
        client_authorities: if tls.verify == Verify::None { None } else { tls.ca.clone() },
        client_certificate_required: tls.verify == Verify::Required,
    })
}

async fn bind(
    node: &Node,
    key: &str,
    protocol: &'static str,
    address: &Address,
) -> Result<TcpListener, String> {
    let bind_error = |error: std::io::Error| format!("{key} {address}: {error}");
    let listener = TcpListener::bind(&address.to_string()).await.map_err(bind_error)?;
    let address: SocketAddr = listener.local_addr().map_err(bind_error)?;
    node.listeners.lock().push(BoundListener { protocol, address });
    tracing::info!(%address, "{protocol} listener started");
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use rustix::process::{Signal, getpid, kill_process};

    use super::*;

    #[tokio::test]
    async fn signal_received_before_wait_is_not_lost() {
        let signals = Signals::register().unwrap();
        let (_sender, mut failed) = watch::channel(None);
        let mut observer = signal(SignalKind::terminate()).unwrap();
        kill_process(getpid(), Signal::TERM).unwrap();
        // Wait until the signal has been delivered. Streams registered after this point miss it.
        observer.recv().await;
        let mut late = signal(SignalKind::terminate()).unwrap();
        let result = tokio::time::timeout(Duration::from_secs(10), signals.wait(&mut failed)).await;
        assert_eq!(result, Ok(true));
        let late_result = tokio::time::timeout(Duration::from_millis(10), late.recv()).await;
        assert!(late_result.is_err(), "a stream registered after the signal must not receive it");
    }
}
