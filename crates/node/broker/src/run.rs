//! Process lifecycle: startup, listeners, signal handling and shutdown.

use std::pin::pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use config::Config;
use futures_util::future::LocalBoxFuture;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, watch};

use crate::definitions::DefinitionFiles;
use crate::listeners::{
    open_admin_listeners, open_client_listeners, pause_listeners_during_maintenance,
};
use crate::node::Node;
use crate::platform::{Platform, ServiceState, System, explain_permission_error};
use crate::reload::{self, Reloader};
use crate::start;

/// Time for joining the cluster, after which [`ServiceState::WaitingForCluster`] is reported.
const JOIN_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Time for the response to a shutdown request to be sent before the listeners and links close.
const SHUTDOWN_RESPONSE_DELAY: Duration = Duration::from_millis(250);
/// The result of [`run`] if the process is to start again.
pub const RESTART: u8 = 75;

/// Runs a node until it receives SIGTERM, SIGINT or a shutdown request, or hits a fatal error.
///
/// Returns exit code 0 after a clean shutdown, and 1 if startup, the journal or a critical task
/// failed.
pub fn run(config: Config, reloader: Reloader) -> ExitCode {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    // Idle threads take periodic work in turn, so with the default of 10 s none would ever end.
    let runtime = match builder.enable_all().thread_keep_alive(Duration::from_secs(1)).build() {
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
///
/// The future is boxed, because the caller's crate would otherwise compile most of the node again.
#[inline(never)]
pub fn run_node(
    config: Config,
    reloader: Reloader,
    platform: &'static dyn Platform,
    signals: Signals,
) -> LocalBoxFuture<'static, ExitCode> {
    Box::pin(start_and_serve(config, reloader, platform, signals))
}

async fn start_and_serve(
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
    let defined_users = &mut config.auth.backends.defined_users;
    defined_users.extend(definitions.iter().flat_map(DefinitionFiles::user_names));
    if !config.first_boot.is_user_explicit && !defined_users.is_empty() {
        config.first_boot.user = None;
    }
    platform.notify(ServiceState::Recovering);
    let data_dir = config.data_dir.clone();
    let started = tokio::select! {
        biased;
        started = Box::pin(start::start_node(config, reloader, platform)) => started,
        // A start can wait for other nodes indefinitely, and is safe to interrupt.
        () = signals.shutdown.notified() => return ExitCode::SUCCESS,
    };
    let mut running = match started {
        Ok(running) => running,
        Err(error) => {
            let error = error.to_string();
            return fail_startup(&explain_permission_error(&error, &data_dir).unwrap_or(error));
        }
    };
    let (stop, stopped) = watch::channel(false);
    // Open the admin listeners first, so that operators can inspect a node that has not joined yet.
    let mut listeners = match open_admin_listeners(&running.node, platform, &stopped).await {
        Ok(listeners) => listeners,
        Err(error) => {
            running.stop(shutdown_timeout).await;
            return fail_startup(&error);
        }
    };
    let node = Arc::clone(&running.node);
    let reload_task =
        runtime::task::spawn(reload::run(Arc::clone(&node), Arc::clone(&signals.reload)));
    runtime::task::spawn(forward_shutdown_request(
        Arc::clone(&node.shutdown_requested),
        signals.clone(),
    ));
    let serve = async {
        prepare_to_serve(&node, definitions, platform).await?;
        let tasks = open_client_listeners(&node).await?;
        node.has_started.store(true, Ordering::Release);
        // Testcontainers and CI scripts wait for these words, which RabbitMQ logs at this point.
        tracing::info!(name = %node.config.node.name, "Server startup complete");
        platform.notify(ServiceState::Serving);
        Ok::<_, String>(runtime::task::spawn(pause_listeners_during_maintenance(
            Arc::clone(&node),
            tasks,
        )))
    };
    let mut exit_code = ExitCode::SUCCESS;
    let clean_shutdown = tokio::select! {
        biased;
        clean_shutdown = signals.wait(&mut running.failed) => clean_shutdown,
        tasks = serve => match tasks {
            Ok(tasks) => {
                listeners.push(tasks);
                signals.wait(&mut running.failed).await
            }
            Err(error) => {
                exit_code = fail_startup(&error);
                true
            }
        },
    };
    if node.restarts.load(Ordering::Acquire) {
        exit_code = ExitCode::from(RESTART);
    } else {
        platform.notify(ServiceState::Stopping);
    }
    drop(node);
    reload_task.abort();
    tracing::info!("stopping");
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
    exit_code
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
        }
        node.check_default_queue_type();
        Ok(())
    });
    loop {
        if let Ok(result) = tokio::time::timeout(JOIN_GRACE_PERIOD, &mut prepared).await {
            return result;
        }
        // A candidate is about to form a cluster, for which it needs no other node.
        if !node.cluster.metadata_group.discovery.is_candidate() {
            break;
        }
    }
    if !node.cluster.is_only_voter() {
        tracing::warn!(
            "accepting no clients until this node has caught up with a majority; start the other \
             nodes of the cluster without waiting for this one to become healthy"
        );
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
            runtime::task::spawn(async move {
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
