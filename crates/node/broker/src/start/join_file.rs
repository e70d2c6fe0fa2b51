//! The `join` file, in which `leveretctl join` stores the address of a seed node.
//!
//! The file holds one entry in the format of `cluster.peers` and is treated as part of that list,
//! so the configuration need not name any peer. Resetting the node deletes the file, which makes
//! the node start a cluster of one.

use std::path::Path;

use cluster::identity;
use config::{Config, MIN_SECRET_LEN};
use journal::{atomic_file, disk};
use model::address::Peer;

use crate::start::StartError;

const FILE_NAME: &str = "join";

/// Adds the seed node from the `join` file, if present, to the configured peers.
///
/// # Errors
/// Fails if the file is unreadable or invalid, or if `cluster.secret` or `listeners.peer` is
/// missing. A node that has already joined ignores the file in these cases.
pub(crate) fn add_seed(config: &mut Config) -> Result<(), StartError> {
    let Err(error) = try_add_seed(config) else { return Ok(()) };
    if !identity::read(&config.data_dir)?.is_some_and(|stored| stored.formed) {
        return Err(error);
    }
    tracing::warn!(%error, "ignoring the join file, because this node has already joined; delete it");
    Ok(())
}

fn try_add_seed(config: &mut Config) -> Result<(), StartError> {
    let path = config.data_dir.join(FILE_NAME);
    let Some(peer) = read_seed(&config.data_dir)? else { return Ok(()) };
    if peer.name == config.node.name {
        let (path, name) = (path.display(), &peer.name);
        return Err(StartError(format!("{path}: node {name} cannot join itself")));
    }
    if config.cluster.secret.len() < MIN_SECRET_LEN {
        return Err(StartError(format!(
            "cluster.secret: must have at least {MIN_SECRET_LEN} characters to join {}",
            peer.name
        )));
    }
    if config.listeners.peer.is_none() {
        return Err(StartError(format!("listeners.peer: required to join {}", peer.name)));
    }
    if !config.cluster.peers.iter().any(|listed| listed.name == peer.name) {
        config.cluster.peers.push(peer);
    }
    Ok(())
}

fn read_seed(data_dir: &Path) -> Result<Option<Peer>, StartError> {
    let path = data_dir.join(FILE_NAME);
    let text = match atomic_file::peek(&*disk::current(), data_dir, FILE_NAME) {
        Ok(Some(bytes)) => String::from_utf8_lossy(&bytes).into_owned(),
        Ok(None) => return Ok(None),
        Err(error) => return Err(StartError(format!("{}: {error}", path.display()))),
    };
    let entry = text.trim();
    let peer = Peer::parse(entry).ok_or_else(|| {
        StartError(format!("{}: {entry:?} is not \"NAME@ADDRESS:PORT\"", path.display()))
    })?;
    Ok(Some(peer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_file_is_ignored_only_after_joining() {
        let directory = tempfile::tempdir().unwrap();
        let mut config = Config { data_dir: directory.path().to_owned(), ..Config::default() };
        std::fs::write(directory.path().join(FILE_NAME), "damaged").unwrap();
        for formed in [false, true] {
            identity::begin_boot(directory.path(), |stored| stored.formed = formed).unwrap();
            assert_eq!(add_seed(&mut config).is_ok(), formed);
        }
    }

    #[test]
    fn seed_is_validated_and_added_to_peers() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = directory.path().to_owned();
        let mut config = Config { data_dir, ..Config::default() };
        add_seed(&mut config).unwrap();
        assert_eq!(config.cluster.peers, []);
        let write_file =
            |text: &str| std::fs::write(directory.path().join(FILE_NAME), text).unwrap();
        write_file("a@10.0.0.1:25672\n");
        let error_message = |config: &mut Config| add_seed(config).unwrap_err().0;
        assert_eq!(
            error_message(&mut config),
            "cluster.secret: must have at least 16 characters to join a"
        );
        config.cluster.secret = "0123456789abcdef".into();
        let listener = config.listeners.peer.take();
        assert_eq!(error_message(&mut config), "listeners.peer: required to join a");
        config.listeners.peer = listener;
        for _ in 0..2 {
            add_seed(&mut config).unwrap();
            let peers: Vec<String> = config
                .cluster
                .peers
                .iter()
                .map(|peer| format!("{}@{}", peer.name, peer.address))
                .collect();
            assert_eq!(peers, ["a@10.0.0.1:25672"]);
        }
        write_file("a@10.0.0.1\n");
        let reason = error_message(&mut config);
        assert!(reason.ends_with("join: \"a@10.0.0.1\" is not \"NAME@ADDRESS:PORT\""), "{reason}");
        write_file(&format!("{}@10.0.0.1:25672", config.node.name));
        assert!(error_message(&mut config).contains("cannot join itself"));
    }
}
