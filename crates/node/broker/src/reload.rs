//! Changes the configuration of a running node, on SIGHUP or through the HTTP API.
//!
//! ```text
//!  reload: read all sources ──┐
//!                             ├─► validate ─► apply ─► log filter, alarms, limits,
//!  set: override one key ─────┘                        pools, reconciler, journal pairs
//! ```
//!
//! To make a key reloadable, mark it in `config::keys` and pass its value on in `apply`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use admin_api::view::config::{ConfigSetting, ReloadReport};
use config::changes::Update;
use config::error::ConfigError;
use config::rabbitmq::Notice;
use config::{Config, EffectiveConfig};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cli::ConfigSources;
use crate::node::Node;
use crate::{logging, subsystem_config};

/// The sources of a node's configuration and the values in use.
///
/// The default has no file and the built-in values. It suits tests that construct a [`Config`]
/// directly and never reload it.
#[derive(Debug, Default)]
pub struct Reloader {
    pub(crate) sources: ConfigSources,
    /// Locked until an update has been applied, so that updates cannot interleave.
    running: Mutex<EffectiveConfig>,
    /// Orders reloads, so that an older version of a file cannot replace a newer one.
    loading: tokio::sync::Mutex<()>,
}

impl Reloader {
    /// `effective` is what `sources` yielded at startup.
    pub fn new(sources: ConfigSources, effective: EffectiveConfig) -> Self {
        Self { sources, running: Mutex::new(effective), loading: tokio::sync::Mutex::default() }
    }

    pub(crate) fn settings(&self) -> Vec<ConfigSetting> {
        self.running.lock().describe()
    }
}

/// Reloads the configuration whenever `requests` is notified.
pub(crate) async fn run(node: Arc<Node>, requests: Arc<Notify>) {
    loop {
        requests.notified().await;
        // The outcome has been logged, and a signal has no caller to report it to.
        drop(reload(&node).await);
    }
}

/// Reads the sources again, applies the reloadable keys and logs the outcome. Cancel safe.
///
/// # Errors
/// Fails without changing anything if the configuration is unreadable or invalid.
pub(crate) async fn reload(node: &Node) -> Result<ReloadReport, String> {
    let _loading = node.reloader.loading.lock().await;
    let sources = node.reloader.sources.clone();
    let result = match runtime::task::spawn_blocking(move || sources.load()).await {
        Ok(Ok((_, loaded))) => {
            loaded.notices.iter().for_each(Notice::log);
            update(node, |running| running.with_reloadable_from(&loaded))
        }
        Ok(Err(errors)) => Err(join_errors(&errors)),
        Err(error) => Err(error.to_string()),
    };
    let report = result.map_err(|error| {
        tracing::error!(%error, "invalid configuration; keeping the current settings");
        format!("invalid configuration; keeping the current settings: {error}")
    })?;
    let (applied, restart_required) = (&report.applied, &report.restart_required);
    if restart_required.is_empty() {
        tracing::info!(?applied, "configuration reloaded");
    } else {
        tracing::warn!(
            ?applied,
            ?restart_required,
            "configuration reloaded; some changes require a restart"
        );
    }
    Ok(report)
}

/// Overrides a reloadable key until the next reload or restart.
///
/// # Errors
/// Fails without changing anything if the key is unknown or not reloadable, or the value invalid.
pub(crate) fn set(node: &Node, key: &str, value: &str) -> Result<(), String> {
    update(node, |running| running.with_override(key, value))?;
    tracing::info!(key, value, "configuration key set until the next reload or restart");
    Ok(())
}

fn update(
    node: &Node,
    compute: impl FnOnce(&EffectiveConfig) -> Result<Update, Vec<ConfigError>>,
) -> Result<ReloadReport, String> {
    let mut running = node.reloader.running.lock();
    let Update { config, effective, report } =
        compute(&running).map_err(|errors| join_errors(&errors))?;
    apply(node, &config);
    *running = effective;
    Ok(report)
}

/// Passes the values of all reloadable keys to the components that use them.
fn apply(node: &Node, config: &Config) {
    logging::set_level(&config.log.level);
    node.resource_limits.send_modify(|limits| limits.set_alarm_thresholds(config));
    let resources = node.resource_limits.borrow().clone();
    // A limit of 0 only blocks publishers for a while, which must not evict deduplication keys.
    if resources.memory_limit > 0 {
        node.memory.set_limit(resources.memory_limit);
        node.metadata_store.set_capacity(resources.metadata_capacity());
    }
    *node.limits.lock() = config.limits;
    *node.gateway.config.limits.lock() = subsystem_config::node_limits(config);
    let local = &node.metadata_store.local_node;
    local.classic_group_size.store(config.classic_queues.group_size, Ordering::Relaxed);
    node.reconciler.reload(subsystem_config::reconciliation(config));
    node.subsystems.pairs.reload(subsystem_config::journal(config));
}

fn join_errors(errors: &[ConfigError]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}
