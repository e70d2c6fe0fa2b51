//! Damage to the files of the victim.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use journal::sim::SimDisk;
use rand::seq::IndexedRandom;
use runtime::disk::Disk;
use serde_json::json;
use tokio::time::sleep;

use super::{Fault, outage};
use crate::operator::Operator;
use crate::world::{self, host};

/// Damages files while the victim runs, while it is stopped, or in the worst case for Raft: the
/// victim and a lagging node form a majority before the node with the intact log returns.
pub(super) async fn damage_victim(operator: &Operator, fault: Fault) {
    let victim = operator.plan.victim;
    // A pair whose other node is down has only the victim's copy.
    let pair = operator.plan.pair.filter(|pair| pair.contains(&victim));
    let mut others = operator.nodes_except(victim);
    others.sort_by_key(|node| pair.is_some_and(|pair| pair.contains(node)));
    let snapshot = (fault == Fault::Revert).then(|| copy_disk(&host(victim).disk.borrow()));
    if snapshot.is_some() {
        // Even the lagging node must see a later write, or nothing could reveal the snapshot.
        let path = format!("exchanges/%2F/snapshot{}", world::now());
        operator.apply("PUT", &path, json!({"type": "fanout", "durable": true})).await;
        sleep(Duration::from_secs(2)).await;
        operator.wait_until_healthy().await;
    }
    let stopped = match rand::random_range(u8::from(snapshot.is_some())..4) {
        0 => vec![],
        1 => {
            host(victim).terminate().await;
            vec![victim]
        }
        2 => {
            host(victim).kill().await;
            vec![victim]
        }
        _ => {
            if pair.is_some() {
                // A healthy pair may be about to fail back. The victim would then have the only
                // current copy until the next initial sync, which the lagging node's failure delays.
                sleep(Duration::from_secs(2)).await;
                operator.wait_until_healthy().await;
            }
            host(others[0]).kill().await;
            sleep(Duration::from_secs(2)).await;
            others.insert(0, victim);
            join_all(others.iter().map(|node| host(*node).kill())).await;
            others
        }
    };
    if let Some(snapshot) = snapshot {
        host(victim).disk.replace(snapshot);
    } else if damage_file(&host(victim).disk.borrow(), fault).starts_with("/data/journals")
        && stopped.is_empty()
    {
        operator.has_latent_pair_damage.set(true);
    }
    operator.is_victim_damaged.set(true);
    crate::trace::expect_loss();
    for node in stopped {
        outage().await;
        operator.start(node);
    }
}

/// Damages a random file and returns its path.
fn damage_file(disk: &SimDisk, fault: Fault) -> PathBuf {
    // Segments are preallocated with zeros. Damage matters most where they hold data.
    let used = |bytes: &[u8]| bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let files: Vec<(PathBuf, Vec<u8>)> = disk
        .paths()
        .into_iter()
        // The ballast file is never read, and its size would attract much of the damage.
        .filter(|path| !path.ends_with("ballast"))
        .filter_map(|path| disk.bytes(&path).map(|bytes| (path, bytes)))
        .collect();
    let (path, bytes) = files
        .choose_weighted(&mut rand::rng(), |(_, bytes)| used(bytes).isqrt().isqrt())
        .expect("a node has files");
    let offset = rand::random_range(0..used(bytes));
    tracing::info!("{fault:?} in {} at {offset} of {}", path.display(), used(bytes));
    match fault {
        Fault::BitFlip => disk.flip_bit(path, offset as u64, rand::random_range(0..8)),
        Fault::TruncatedFile => disk.truncate(path, offset as u64),
        _ => disk.remove(path).expect("the file exists"),
    }
    path.clone()
}

pub(super) fn copy_disk(disk: &SimDisk) -> SimDisk {
    let copy = SimDisk::new(rand::random());
    for path in disk.paths() {
        write_file(&copy, &path, &disk.bytes(&path).expect("the file exists"));
    }
    copy
}

pub(super) fn write_file(disk: &SimDisk, path: &Path, bytes: &[u8]) {
    let write = || {
        let directory = path.parent().expect("the path is absolute");
        disk.create_dir(directory)?;
        let file = disk.create(path)?;
        file.write_at(bytes, 0)?;
        file.sync()?;
        disk.sync_dir(directory)
    };
    write().expect("the disk has no faults");
}
