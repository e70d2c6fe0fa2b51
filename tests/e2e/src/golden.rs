//! Writes and verifies the archives in `tests/golden`.
//!
//! An archive holds the exported definitions, and either one data directory per node or a backup.

mod content;
mod safeguards;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::{Cluster, ClusterBuilder, node_name};
use crate::ctl::leveretctl;
use crate::node::Node;
use crate::pair::{SYNC_TIMEOUT, await_state};
use crate::wait::until_ok_within;

pub const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../golden");
pub const BACKUP_ARCHIVE: &str = "backup.tar.gz";

/// The nodes of a golden archive. Every deployment has the named journal `j`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deployment {
    Single,
    /// Three nodes, each with a member of every quorum queue.
    Cluster,
    /// Two nodes with a copy of the journal, and a witness.
    Pair,
}

/// The way in which the nodes ended before they were archived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shutdown {
    Stopped,
    Killed,
}

fn archive_name(deployment: Deployment, shutdown: Shutdown) -> String {
    format!("{deployment:?}-{shutdown:?}.tar.gz").to_lowercase()
}

/// Returns the directory of each release. Panics if this build is a release without archives.
pub fn releases() -> Vec<PathBuf> {
    let entries = fs::read_dir(DIRECTORY).expect("list releases");
    let paths = entries.map(|entry| entry.expect("read entry").path());
    let releases: Vec<_> = paths.filter(|path| path.join(BACKUP_ARCHIVE).exists()).collect();
    let version = env!("CARGO_PKG_VERSION");
    let has_archives = releases.iter().any(|path| path.ends_with(version));
    assert!(
        has_archives || version.ends_with("-dev"),
        "{version} has no archives; run `make golden`"
    );
    releases
}

/// Writes an archive of data directories into `release`.
pub fn write_directories(release: &Path, deployment: Deployment, shutdown: Shutdown) {
    let root = TempDir::new().expect("create temporary directory");
    with_content(deployment, root.path(), |cluster| shut_down(cluster, shutdown));
    pack(root.path(), &release.join(archive_name(deployment, shutdown)));
}

/// Writes the archive of a backup into `release`.
pub fn write_backup(release: &Path) {
    let root = TempDir::new().expect("create temporary directory");
    with_content(Deployment::Pair, root.path(), |cluster| {
        run_with_backup_file(cluster, "backup", root.path());
        shut_down(cluster, Shutdown::Killed);
        cluster.nodes.iter().for_each(Node::wipe);
    });
    pack(root.path(), &release.join(BACKUP_ARCHIVE));
}

/// Starts the archived directories with other paths, ports, shard counts and segment sizes. The
/// returned directory contains them.
pub fn start_directories(
    release: &Path,
    deployment: Deployment,
    shutdown: Shutdown,
) -> (TempDir, Cluster) {
    let root = unpack(&release.join(archive_name(deployment, shutdown)));
    let mut cluster =
        prepare(ClusterBuilder::new().set("node.shards", "3"), deployment, root.path());
    start(&mut cluster);
    (root, cluster)
}

/// Starts the archived directories and verifies their content.
pub fn verify_directories(release: &Path, deployment: Deployment, shutdown: Shutdown) {
    let (root, mut cluster) = start_directories(release, deployment, shutdown);
    // An automatic rebuild would hide a metadata store that can no longer be read.
    for node in &cluster.nodes {
        assert!(!node.log().contains("rebuilding the metadata store"), "the store was discarded");
    }
    let check_redelivered = deployment == Deployment::Single && shutdown == Shutdown::Stopped;
    extend_and_verify(&mut cluster, root.path(), check_redelivered, false);
}

/// Restores the archived backup into a single node and verifies its content.
pub fn verify_backup(release: &Path) {
    let root = unpack(&release.join(BACKUP_ARCHIVE));
    let mut cluster = prepare(ClusterBuilder::new(), Deployment::Single, root.path());
    start(&mut cluster);
    run_with_backup_file(&cluster, "restore", root.path());
    extend_and_verify(&mut cluster, root.path(), true, true);
}

/// Fills a new deployment, and calls `callback` to end it while some messages are unacknowledged.
fn with_content(deployment: Deployment, root: &Path, callback: impl FnOnce(&mut Cluster)) {
    let builder = ClusterBuilder::new().set("node.shards", "2").set("journal.segment_size", "1MiB");
    let mut cluster = prepare(builder, deployment, root);
    start(&mut cluster);
    let (journal, state) = if deployment == Deployment::Pair {
        (json!({ "node": "n0", "backup": "n1" }), "active_replicated")
    } else {
        (json!({ "node": "n0" }), "unpaired")
    };
    assert_eq!(cluster.api(0).put("journals/j", &journal).status, 201);
    await_state(&cluster, 0, &[state]);
    safeguards::write(&cluster);
    let mut holder = content::write(&cluster);
    // A node closes its journal cleanly only if all clients reply to `connection.close`.
    let holder = std::thread::spawn(move || holder.await_close());
    await_state(&cluster, 0, &[state]);
    let definitions = cluster.api(0).get_json("definitions").to_string();
    fs::write(root.join("export.json"), definitions).expect("write definitions");
    callback(&mut cluster);
    holder.join().expect("the client thread panicked");
}

fn read_export(root: &Path) -> Value {
    let export = fs::read(root.join("export.json")).expect("read definitions");
    serde_json::from_slice(&export).expect("parse definitions")
}

fn extend_and_verify(
    cluster: &mut Cluster,
    root: &Path,
    check_redelivered: bool,
    is_restored: bool,
) {
    let definitions = read_export(root);
    content::verify_definitions(cluster, &definitions);
    content::extend(cluster);
    shut_down(cluster, Shutdown::Stopped);
    start(cluster);
    content::verify_definitions(cluster, &definitions);
    content::verify_messages(cluster, check_redelivered);
    content::verify_work_queues(cluster, &definitions, is_restored);
    safeguards::verify(cluster, &definitions, is_restored);
}

fn prepare(builder: ClusterBuilder, deployment: Deployment, root: &Path) -> Cluster {
    let builder = match deployment {
        Deployment::Single => {
            builder.size(1).set("cluster.secret", "").set("shutdown_timeout", "10s")
        }
        Deployment::Cluster => builder,
        Deployment::Pair => builder.set_on(2, "node.role", "witness"),
    };
    let builder = builder
        .listeners(&["mqtt"])
        .set("mqtt.max_session_expiry", "none")
        .set("definitions.path", safeguards::DEFINITIONS_FILE);
    let mut cluster = builder.prepare();
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        let directory = root.join(node_name(index));
        node.set("data_dir", &directory.to_string_lossy());
        node.directory = directory;
    }
    cluster
}

fn start(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(Node::spawn);
    cluster.await_formed();
    for node in cluster.reachable() {
        let check = |name: &str| {
            let response = cluster.api(node).get(&format!("health/checks/{name}"));
            (response.status == 200).then_some(()).ok_or_else(|| response.text())
        };
        check("journal-integrity").expect("the journals are intact");
        until_ok_within(SYNC_TIMEOUT, || check("journals-are-in-sync")).expect("journals in sync");
    }
}

fn shut_down(cluster: &mut Cluster, shutdown: Shutdown) {
    if shutdown == Shutdown::Killed {
        // Pausing first keeps the last nodes from reacting to the loss of the first.
        cluster.nodes.iter().for_each(Node::pause);
        cluster.nodes.iter_mut().for_each(Node::kill);
    } else {
        cluster.nodes.iter().for_each(Node::signal_stop);
        for node in &mut cluster.nodes {
            assert!(node.await_exit().success(), "a node did not stop cleanly");
        }
    }
}

fn run_with_backup_file(cluster: &Cluster, command: &str, root: &Path) {
    let path = root.join("backup");
    let output = leveretctl(&cluster.api(0), &[command, path.to_str().expect("UTF-8 path")]);
    assert_eq!(output.code, 0, "{output:?}");
}

fn pack(root: &Path, archive: &Path) {
    // RocksDB's diagnostic logs describe the machine, and a killed node leaves its socket. The
    // ballast file does not compress, and a node recreates it.
    let excludes =
        ["--exclude=LOG", "--exclude=LOG.old.*", "--exclude=control.sock", "--exclude=ballast"];
    let search = Command::new("grep").arg("-rlF").args(excludes).args([root, root]).status();
    assert_eq!(search.expect("run grep").code(), Some(1), "a file contains its own path");
    let mut tar = Command::new("tar");
    tar.args(["--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--mtime=@0"]);
    tar.args(excludes).arg("-czf").arg(archive).arg("-C").arg(root).arg(".");
    assert!(tar.status().expect("run tar").success(), "{tar:?} failed");
}

fn unpack(archive: &Path) -> TempDir {
    eprintln!("verifying {}", archive.display());
    let root = TempDir::new().expect("create temporary directory");
    let mut tar = Command::new("tar");
    tar.arg("-xmzf").arg(archive).arg("-C").arg(root.path());
    assert!(tar.status().expect("run tar").success(), "{tar:?} failed");
    root
}
