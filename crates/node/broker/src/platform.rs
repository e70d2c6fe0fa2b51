//! The parts of the host that only the broker uses. Clocks, files and sockets are in [`runtime`].

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::sync::Arc;

use config::Config;
use config::rabbitmq::Host;
use metadata::store::{KvStore, StoreError};

use crate::limits::{ResourceLimits, memory, usage};
use crate::rocksdb_store::RocksDbStore;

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
            // The recovery may take an hour.
            ServiceState::Recovering => {
                "EXTEND_TIMEOUT_USEC=3600000000\nSTATUS=Reading the data directory\n"
            }
            ServiceState::WaitingForCluster => {
                "READY=1\nSTATUS=Waiting for other nodes of the cluster; not serving clients yet\n"
            }
            ServiceState::Serving => "READY=1\nSTATUS=Serving clients\n",
            ServiceState::Stopping => "STOPPING=1\nSTATUS=Stopping\n",
        };
        let Ok(socket) = std::env::var("NOTIFY_SOCKET") else { return };
        let address = match socket.strip_prefix('@') {
            #[cfg(target_os = "linux")]
            Some(name) => {
                <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name)
            }
            _ => SocketAddr::from_pathname(&socket),
        };
        let send = || UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address?);
        if let Err(error) = send() {
            tracing::warn!(%error, "failed to notify the service manager; check NOTIFY_SOCKET");
        }
    }

    fn has_unix_sockets(&self) -> bool {
        true
    }
}

/// If `error` is a permission error in `data_dir`, adds the process's user and the directory's
/// owner. It examines the text, because RocksDB's errors have no error code. Blocks.
pub(crate) fn explain_permission_error(error: &str, data_dir: &Path) -> Option<String> {
    if !error.contains("Permission denied") || !error.contains(data_dir.to_str()?) {
        return None;
    }
    let data_dir = std::path::absolute(data_dir).ok()?;
    // The directory may not exist yet, or its parent may be inaccessible.
    let (path, owner) =
        data_dir.ancestors().find_map(|path| Some((path, path.metadata().ok()?.uid())))?;
    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let describe = |uid: u32| {
        let uid = uid.to_string();
        let entry = users.lines().find(|line| line.split(':').nth(2) == Some(uid.as_str()));
        let name = entry.and_then(|line| line.split(':').next());
        name.map_or_else(|| format!("UID {uid}"), |name| format!("{name} (UID {uid})"))
    };
    let (user, owner) = (describe(rustix::process::geteuid().as_raw()), describe(owner));
    Some(format!(
        "{error}. The process runs as {user}, and {} belongs to {owner}; make the process's user \
         the owner of data_dir and of all files in it, or set another data_dir",
        path.display()
    ))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permission_error_names_the_user_and_the_owner_of_the_nearest_directory() {
        let parent = tempfile::tempdir().unwrap();
        let data_dir = parent.path().join("absent");
        let denied = io::Error::from(rustix::io::Errno::ACCESS);
        let error = format!("data_dir {}: {denied}", data_dir.display());
        let text = explain_permission_error(&error, &data_dir).unwrap();
        let uid = format!("UID {}", rustix::process::geteuid().as_raw());
        assert_eq!(text.matches(&uid).count(), 2, "{text}");
        assert!(text.contains(&format!("{} belongs to", parent.path().display())), "{text}");
        assert_eq!(explain_permission_error(&format!("listeners.peer: {denied}"), &data_dir), None);
    }
}
