//! The parts of the host that only the broker uses. Clocks, files and sockets are in [`runtime`].

use std::io;
use std::path::Path;
use std::sync::Arc;

use config::Config;
use config::rabbitmq::Host;
use metadata::store::{KvStore, StoreError};
use sd_notify::NotifyState::{ExtendTimeoutUsec, Ready, Status, Stopping};

use crate::limits::{ResourceLimits, memory, usage};
use crate::rocksdb_store::RocksDbStore;

/// How long systemd is asked to wait for the recovery of the data directory: one hour.
const RECOVERY_TIMEOUT_MICROS: u32 = 3_600_000_000;

/// A stage of the node's lifecycle, as reported to the service manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceState {
    /// Reading the data directory.
    Recovering,
    /// Unable to serve until other nodes are up. This counts as started, because an operator may
    /// start the other nodes only after the command that starts this one has returned.
    WaitingForCluster,
    /// The client listeners are open.
    Serving,
    Stopping,
}

/// Provides the key-value store, resource measurements and the service manager. The simulation has
/// its own.
pub trait Platform: Sync {
    /// Opens or creates the key-value store in `directory`. Succeeds on a full disk, where only
    /// writes fail. Blocks.
    fn open_store(&self, directory: &Path) -> Result<Arc<dyn KvStore>, StoreError>;

    fn resource_limits(&self, config: &Config) -> ResourceLimits;

    /// Returns the resident memory of the process.
    fn resident_bytes(&self) -> io::Result<u64>;

    /// Returns the space that is available to the process in `data_dir`. Blocks.
    fn free_bytes(&self, data_dir: &Path) -> io::Result<u64>;

    /// Informs the service manager, if there is one.
    fn notify(&self, _state: ServiceState) {}

    /// Whether the control socket can be opened.
    fn has_unix_sockets(&self) -> bool;
}

/// RocksDB and the operating system.
#[derive(Debug)]
pub struct System;

impl Platform for System {
    fn open_store(&self, directory: &Path) -> Result<Arc<dyn KvStore>, StoreError> {
        Ok(Arc::new(RocksDbStore::open(directory)?))
    }

    fn resource_limits(&self, config: &Config) -> ResourceLimits {
        ResourceLimits::detect(config)
    }

    fn resident_bytes(&self) -> io::Result<u64> {
        usage::resident_bytes()
    }

    fn free_bytes(&self, data_dir: &Path) -> io::Result<u64> {
        runtime::disk::current().free_bytes(data_dir)
    }

    fn notify(&self, state: ServiceState) {
        let message = match state {
            ServiceState::Recovering => {
                [ExtendTimeoutUsec(RECOVERY_TIMEOUT_MICROS), Status("Reading the data directory")]
            }
            ServiceState::WaitingForCluster => {
                [Ready, Status("Waiting for other nodes of the cluster; not serving clients yet")]
            }
            ServiceState::Serving => [Ready, Status("Serving clients")],
            ServiceState::Stopping => [Stopping, Status("Stopping")],
        };
        // Does nothing unless NOTIFY_SOCKET is set.
        if let Err(error) = sd_notify::notify(&message) {
            tracing::warn!(%error, "failed to notify the service manager; check NOTIFY_SOCKET");
        }
    }

    fn has_unix_sockets(&self) -> bool {
        true
    }
}

/// Describes the host and the environment of this process.
pub(crate) fn current_host() -> Host {
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
    let entries = hosts.lines().filter_map(|line| line.split('#').next());
    let mut names = entries.flat_map(|entry| entry.split_whitespace().skip(1));
    let domain = names.find_map(|full| full.strip_prefix(name.as_str())?.strip_prefix('.'));
    Host {
        domain: domain.map(str::to_owned),
        name,
        memory: memory::detect(Path::new("/")).bytes,
        variables: variables.collect(),
        plugins: None,
    }
}
