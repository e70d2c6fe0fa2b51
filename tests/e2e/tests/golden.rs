//! Starts the current build on the data directories and backups of every release.

use e2e::golden::{Deployment, Shutdown, releases, verify_backup, verify_directories};

fn verify(deployment: Deployment, shutdown: Shutdown) {
    for release in releases() {
        verify_directories(&release, deployment, shutdown);
    }
}

#[test]
fn stopped_node_keeps_its_content() {
    verify(Deployment::Single, Shutdown::Stopped);
}

#[test]
fn killed_node_keeps_its_content() {
    verify(Deployment::Single, Shutdown::Killed);
}

#[test]
fn stopped_cluster_keeps_its_content() {
    verify(Deployment::Cluster, Shutdown::Stopped);
}

#[test]
fn killed_cluster_keeps_its_content() {
    verify(Deployment::Cluster, Shutdown::Killed);
}

#[test]
fn stopped_pair_keeps_its_content() {
    verify(Deployment::Pair, Shutdown::Stopped);
}

#[test]
fn killed_pair_keeps_its_content() {
    verify(Deployment::Pair, Shutdown::Killed);
}

#[test]
fn backup_is_restored() {
    for release in releases() {
        verify_backup(&release);
    }
}
