//! A cluster of one: growing, shrinking, and repair of the metadata store and log.

use std::fs;
use std::net::TcpStream;
use std::path::Path;

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, SECRET, quorum_arguments};
use e2e::ctl::leveretctl;
use e2e::node::NodeBuilder;
use e2e::table;
use e2e::wait::until;
use memchr::memmem;

use crate::identity::{assert_startup_fails, copy_dir, fill, run_leveret};
use crate::journal_loss::await_three_voters;

const RECONCILIATION: &str = "quorum_queue.continuous_membership_reconciliation";
const REBUILDING: &str = "rebuilding the metadata store";

/// Starts node 0 without a secret and fills two queues. Nodes 1 and 2 are ready to join it.
fn start_single() -> Cluster {
    let mut cluster = ClusterBuilder::new()
        .joining_node(1, 0)
        .joining_node(2, 0)
        .set_on(0, "cluster.secret", "")
        .set(&format!("{RECONCILIATION}.trigger_interval"), "200ms")
        .prepare();
    cluster.start(0);
    for (queue, arguments) in [("classic", table! {}), ("quorum", quorum_arguments())] {
        cluster.channel(0).declare_queue(1, queue, DURABLE, &arguments).unwrap();
        fill(&cluster, 0, queue, 10);
    }
    cluster
}

fn grow(cluster: &mut Cluster) {
    cluster.spawn(1);
    cluster.spawn(2);
    cluster.node(0).stop();
    cluster.node(0).set("cluster.secret", SECRET);
    cluster.start(0);
    await_three_voters(cluster, "quorum");
    // Both groups need node 0 for a majority until their last promotion is committed.
    for (message, count) in
        [("promoted node to metadata voter", 2), ("added quorum queue member", 1)]
    {
        until(message, || {
            cluster.nodes.iter().map(|node| node.log().matches(message).count()).sum::<usize>()
                >= count
        });
    }
}

fn await_messages(cluster: &Cluster, node: usize) {
    cluster.await_depth(node, "classic", 10);
    cluster.await_depth(node, "quorum", 10);
}

/// Flips one bit in each file of `dir` for which `locate` returns an offset.
pub(crate) fn flip(dir: &Path, extension: &str, locate: impl Fn(&[u8]) -> Option<usize>) {
    let mut flipped = 0;
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.extension().is_some_and(|found| found == extension) {
            let mut bytes = fs::read(&path).unwrap();
            let Some(offset) = locate(&bytes) else { continue };
            bytes[offset] ^= 1;
            fs::write(path, bytes).unwrap();
            flipped += 1;
        }
    }
    assert!(flipped > 0);
}

#[test]
fn a_single_node_grows_to_three_and_shrinks_back() {
    let mut cluster = start_single();
    assert!(TcpStream::connect(cluster.node(0).setting("listeners.peer")).is_err());
    grow(&mut cluster);
    await_messages(&cluster, 1);
    for node in [2, 1] {
        let name = format!("leveret@n{node}");
        until("the drained node is forgotten", || {
            leveretctl(&cluster.api(0), &["drain", &name]).code == 0
                && leveretctl(&cluster.api(0), &["forget_cluster_node", &name]).code == 0
        });
        assert_startup_fails(cluster.node(node), "was forgotten");
    }
    let identity = cluster.node(0).directory.join("identity");
    until("the node is the sole member", || {
        fs::read_to_string(&identity).unwrap().contains("sole")
    });
    cluster.kill(0);
    cluster.node(0).set("cluster.secret", "");
    cluster.node(0).set("cluster.peers", "[]");
    cluster.node(0).set("node.name", "renamed");
    cluster.node(0).start();
    await_messages(&cluster, 0);
}

#[test]
fn a_grown_node_does_not_continue_alone_from_its_old_store() {
    let mut cluster = start_single();
    let (dir, old) = (cluster.node(0).directory.clone(), cluster.node(0).temp_dir().join("old"));
    cluster.node(0).stop();
    copy_dir(&dir.join("metadata"), &old);
    cluster.start(0);
    grow(&mut cluster);
    cluster.kill(0);
    cluster.await_depth(1, "quorum", 10);
    for lost in ["journal", "metadata"] {
        fs::remove_dir_all(dir.join(lost)).unwrap();
    }
    copy_dir(&old, &dir.join("metadata"));
    cluster.node(0).set("cluster.secret", "");
    cluster.spawn(0);
    assert_startup_fails(cluster.node(0), "belongs to a cluster with other nodes");
    cluster.node(0).set("cluster.secret", SECRET);
    cluster.start(0);
    cluster.await_depth(0, "quorum", 10);
}

#[test]
fn an_unusable_store_is_rebuilt_from_the_log() {
    let mut cluster = start_single();
    let mut other = NodeBuilder::new().start();
    other.stop();
    let store = cluster.node(0).directory.join("metadata");
    let remove = || fs::remove_dir_all(&store).unwrap();
    let faults: [&dyn Fn(); 4] = [
        &|| flip(&store, "sst", |_| Some(10)),
        &|| fs::write(store.join("CURRENT"), "x").unwrap(),
        &remove,
        &|| {
            remove();
            copy_dir(&other.directory.join("metadata"), &store);
        },
    ];
    for (count, fault) in (1..).zip(faults) {
        cluster.node(0).stop();
        fault();
        cluster.node(0).start();
        // The second start loads the rebuilt store.
        cluster.node(0).restart();
        assert_eq!(cluster.node(0).log().matches(REBUILDING).count(), count);
        await_messages(&cluster, 0);
    }
}

#[test]
fn an_earlier_copy_of_the_journal_is_reported_as_a_loss() {
    for (is_grown, has_position) in [(false, true), (false, false), (true, false)] {
        let mut cluster = start_single();
        if is_grown {
            grow(&mut cluster);
        }
        let journal = cluster.node(0).directory.join("journal");
        let old = cluster.node(0).temp_dir().join("old");
        cluster.node(0).stop();
        copy_dir(&journal, &old);
        cluster.start(0);
        cluster.channel(0).declare_queue(1, "late", DURABLE, &table! {}).unwrap();
        cluster.node(0).stop();
        fs::remove_dir_all(&journal).unwrap();
        copy_dir(&old, &journal);
        if !has_position {
            fs::remove_dir_all(journal.with_file_name("positions")).unwrap();
        }
        if is_grown {
            // Without position files, its other journals could be earlier copies too.
            cluster.spawn(0);
            cluster.node(0).await_log("it was reverted to a snapshot");
            cluster.node(0).await_exit();
        }
        cluster.start(0);
        cluster.node(0).await_log(if has_position {
            "has lost data: it was replaced by an earlier copy"
        } else {
            "has lost data: it is older than the metadata store"
        });
        cluster.await_depth(0, "late", 0);
        await_messages(&cluster, 0);
    }
}

#[test]
fn a_damaged_log_is_repaired_from_the_store_and_can_be_replicated() {
    let mut cluster = start_single();
    let dir = cluster.node(0).directory.clone();
    cluster.node(0).stop();
    flip(&dir.join("journal"), "seg", |bytes| memmem::find(bytes, b"Bootstrap"));
    cluster.node(0).start();
    cluster.node(0).await_log("repairing the metadata log");
    cluster.kill(0);
    fs::remove_dir_all(dir.join("metadata")).unwrap();
    cluster.node(0).start();
    grow(&mut cluster);
    await_messages(&cluster, 2);
}

#[test]
fn definitions_survive_the_loss_of_the_journal_but_not_of_both_copies() {
    let mut cluster = start_single();
    let dir = cluster.node(0).directory.clone();
    // The metadata store is written in the background, so a kill can leave it behind.
    cluster.node(0).stop();
    fs::remove_dir_all(dir.join("journal")).unwrap();
    cluster.node(0).start();
    fill(&cluster, 0, "classic", 1);
    cluster.await_depth(0, "classic", 1);
    cluster.kill(0);
    for lost in ["journal", "metadata"] {
        fs::remove_dir_all(dir.join(lost)).unwrap();
    }
    cluster.spawn(0);
    assert_startup_fails(cluster.node(0), "cannot be repaired from the metadata store");
}

#[test]
fn a_recovery_preview_leaves_the_identity_unchanged() {
    let mut node = NodeBuilder::new().start();
    node.stop();
    let identity = || fs::read_to_string(node.directory.join("identity")).unwrap();
    let (before, data_dir) = (identity(), format!("data_dir={}", node.directory.display()));
    let preview = run_leveret(&["recover-metadata", "--from-this-node", "--set", &data_dir]);
    assert!(String::from_utf8_lossy(&preview.stdout).contains("Recovery plan"), "{preview:?}");
    assert_eq!(identity(), before);
}

#[test]
fn existing_classic_queue_survives_the_first_node_after_growth() {
    let mut cluster = start_single();
    grow(&mut cluster);
    cluster.await_copies(1, "classic");
    cluster.kill(0);
    cluster.node(0).wipe();
    await_messages(&cluster, 2);
    let mut client = cluster.channel(2);
    for number in 0..10 {
        assert_eq!(client.await_get(1, "classic").text(), number.to_string());
    }
}
