//! Journals with missing or truncated segments.

use std::fs;
use std::path::{Path, PathBuf};

use e2e::client::basic::NO_ACK;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, channel, quorum_arguments};
use e2e::ctl::leveretctl;
use e2e::http::Api;
use e2e::pair::{
    SYNC_TIMEOUT, await_active, await_in_sync, await_state, declare_pair_queue, start_pair,
};
use e2e::wait::{until, until_some_within};
use e2e::{node, table};
use memchr::memmem;
use serde_json::json;

use crate::identity::{copy_dir, fill, run_leveret};
use crate::single_node::flip;

const INTEGRITY_CHECK: &str = "health/checks/journal-integrity";
const MARKER: &str = "the journal is cut here";

/// Publishes the message at which [`truncate`] cuts.
fn publish_marker(cluster: &Cluster, node: usize) {
    let mut client = cluster.channel(node);
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "q", MARKER).unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked(), [1]);
}

fn truncate(journal: &Path) {
    let segment = journal.join("00000001.seg");
    let bytes = fs::read(&segment).unwrap();
    let offset = memmem::find(&bytes, MARKER.as_bytes()).unwrap();
    fs::write(segment, &bytes[..offset]).unwrap();
}

/// The directory with the segments of the node's only named journal.
fn named_journal_dir(cluster: &Cluster, node: usize) -> PathBuf {
    let mut entries = fs::read_dir(cluster.nodes[node].directory.join("journals")).unwrap();
    entries.next().unwrap().unwrap().path().join("data")
}

pub(crate) fn await_three_voters(cluster: &Cluster, queue: &str) {
    until_some_within(SYNC_TIMEOUT, "the lost member is replaced", || {
        let rows = cluster.api(0).get_json(&format!("queues/quorum/%2F/{queue}/status"));
        let voters = rows.as_array()?.iter().filter(|row| {
            row["Membership"] == "voter"
                && (row["Raft State"] == "leader" || row["Raft State"] == "follower")
        });
        (voters.count() == 3).then_some(())
    });
}

#[test]
fn a_node_with_a_truncated_journal_does_not_vote_until_it_has_resynchronised() {
    let mut cluster = ClusterBuilder::new().single_copy().start();
    cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    cluster.channel(2).declare_queue(1, "local", DURABLE, &table! {}).unwrap();
    fill(&cluster, 2, "local", 3);
    cluster.kill(1);
    cluster.await_formed();
    publish_marker(&cluster, 0);
    fill(&cluster, 0, "q", 10);
    cluster.channel(0).declare_queue(1, "late", DURABLE, &table! {}).unwrap();
    cluster.kill(0);
    cluster.kill(2);
    truncate(&cluster.node(2).directory.join("journal"));

    // Nodes 1 and 2 would be a majority that lacks the messages and the last queue.
    cluster.spawn(1);
    for _ in 0..2 {
        cluster.spawn(2);
        until("the readiness check reports the data loss", || {
            let ready = "/api/health/checks/ready-to-serve-clients";
            let response = cluster.api(2).request("GET", ready, None);
            response.is_ok_and(|response| {
                response.status == 503 && response.reason().contains("has lost data")
            })
        });
        cluster.kill(2);
    }
    cluster.spawn(2);
    cluster.start(0);
    await_three_voters(&cluster, "q");
    cluster.await_depth(2, "late", 0);
    cluster.await_depth(1, "local", 3);
    assert_eq!(cluster.api(2).get(INTEGRITY_CHECK).status, 503);
    assert_eq!(cluster.api(1).get(INTEGRITY_CHECK).status, 200);

    // The node votes in the metadata group and the queue's group again, even after a restart.
    cluster.kill(2);
    cluster.start(2);
    cluster.kill(0);
    cluster.await_formed();
    cluster.await_depth(2, "q", 11);
}

#[test]
fn a_node_with_a_damaged_metadata_record_keeps_its_queues() {
    let mut cluster = ClusterBuilder::new().start();
    let queues = [
        ("classic", table! {}),
        ("one", table! { "x-queue-type" => "quorum", "x-quorum-initial-group-size" => 1 }),
        ("two", table! { "x-queue-type" => "quorum", "x-quorum-initial-group-size" => 1 }),
    ];
    for (queue, arguments) in &queues {
        cluster.channel(2).declare_queue(1, queue, DURABLE, arguments).unwrap();
        fill(&cluster, 2, queue, 10);
    }
    // The queue with two members has no majority without the member on the damaged node.
    until("the queue has two members", || {
        leveretctl(&cluster.api(2), &["add_member", "two", "leveret@n1"]).code == 0
    });
    cluster.node(2).stop();
    let journal = cluster.node(2).directory.join("journal");
    flip(&journal, "seg", |bytes| memmem::find(bytes, b"Bootstrap"));
    cluster.start(2);
    cluster.node(2).await_log("the metadata log is damaged");
    for (queue, _) in &queues {
        cluster.await_depth(2, queue, 10);
    }
    assert!(!cluster.node(2).log().contains("quorum queue member is lost"));
}

#[test]
fn both_nodes_of_a_cluster_of_two_keep_their_queues_after_metadata_damage() {
    let mut cluster = ClusterBuilder::new().size(2).set("cluster.name", "shop").start();
    let queues = [(0, "intact"), (1, "damaged")];
    for (index, queue) in queues {
        cluster.channel(index).declare_queue(1, queue, DURABLE, &table! {}).unwrap();
        fill(&cluster, index, queue, 10);
    }
    cluster.node(1).stop();
    let journal = cluster.node(1).directory.join("journal");
    flip(&journal, "seg", |bytes| memmem::find(bytes, b"Bootstrap"));
    cluster.spawn(1);
    until("the node waits for a resync", || cluster.nodes[1].log().contains("does not vote"));
    for (index, _) in queues {
        cluster.kill(index);
        let data_dir = format!("data_dir={}", cluster.node(index).directory.display());
        let mut args = vec!["recover-metadata", "--from-this-node", "--confirm", "shop"];
        args.extend(["--set", &data_dir, "--set", "cluster.name=shop"]);
        let output = run_leveret(&args);
        assert!(output.status.success(), "{output:?}");
    }
    for (index, queue) in queues {
        cluster.start(index);
        cluster.await_depth(index, queue, 10);
        cluster.kill(index);
    }
}

#[test]
fn a_recovery_from_an_earlier_copy_of_the_journal_keeps_the_newer_metadata() {
    let mut cluster = ClusterBuilder::new().set("cluster.name", "shop").start();
    let dir = cluster.node(0).directory.clone();
    let (journal, old) = (dir.join("journal"), cluster.node(0).temp_dir().join("old"));
    cluster.node(0).stop();
    copy_dir(&journal, &old);
    cluster.start(0);
    cluster.channel(0).declare_queue(1, "late", DURABLE, &table! {}).unwrap();
    // The metadata store is written in the background, so a kill can leave it behind.
    cluster.node(0).stop();
    cluster.kill(1);
    cluster.kill(2);
    fs::remove_dir_all(&journal).unwrap();
    copy_dir(&old, &journal);
    // Only the metadata store may reveal the loss.
    fs::remove_dir_all(dir.join("positions")).ok();

    let data_dir = format!("data_dir={}", dir.display());
    let mut args = vec!["recover-metadata", "--from-this-node", "--confirm", "shop"];
    args.extend(["--set", &data_dir, "--set", "cluster.name=shop"]);
    let output = run_leveret(&args);
    assert!(output.status.success(), "{output:?}");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("This node's journal has lost data"), "{report}");
    assert!(report.contains("The metadata log is repaired from the metadata store"), "{report}");
    cluster.start(0);
    cluster.await_depth(0, "late", 0);
}

#[test]
fn force_shrink_names_the_recovery_when_most_nodes_wait_for_a_resync() {
    let mut cluster = ClusterBuilder::new().start();
    cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    fill(&cluster, 0, "q", 10);
    for index in [1, 2] {
        cluster.kill(index);
        fs::remove_dir_all(cluster.node(index).directory.join("journal")).unwrap();
    }
    for index in [1, 2] {
        cluster.spawn(index);
        until("the node waits for a resync", || {
            cluster.nodes[index].log().contains("does not vote")
        });
    }
    let socket = cluster.node(0).directory.join("control.sock");
    let args = ["--socket", socket.to_str().unwrap(), "force_shrink", "q", "leveret@n0", "--force"];
    let output = leveretctl(&cluster.api(0), &args);
    assert!(output.error.contains("recover-metadata"), "{}", output.error);
}

#[test]
fn a_node_without_its_journal_directory_gets_new_members() {
    let mut cluster = ClusterBuilder::new().start();
    for queue in ["q", "unused"] {
        cluster.channel(2).declare_queue(1, queue, DURABLE, &quorum_arguments()).unwrap();
    }
    fill(&cluster, 2, "q", 10);
    cluster.kill(2);
    fs::remove_dir_all(cluster.node(2).directory.join("journal")).unwrap();
    cluster.start(2);
    await_three_voters(&cluster, "q");
    await_three_voters(&cluster, "unused");
    cluster.await_depth(2, "q", 10);
    until("the repair is complete", || cluster.api(2).get(INTEGRITY_CHECK).status == 200);

    // An earlier loss still needs its acknowledgement.
    cluster.kill(2);
    let losses = cluster.node(2).directory.join("journal-losses");
    fs::write(&losses, "1 unreadable messages discarded: 1\n").unwrap();
    fs::remove_dir_all(cluster.node(2).directory.join("journal")).unwrap();
    cluster.start(2);
    assert!(losses.exists());
}

#[test]
fn a_single_node_serves_the_rest_and_reports_the_loss_until_it_is_acknowledged() {
    const QUEUES: [&str; 2] = ["classic", "quorum"];
    let mut node = node::NodeBuilder::new().start();
    for body in ["kept", MARKER] {
        for queue in QUEUES {
            let mut client = channel(node.amqp).unwrap();
            client.declare_queue(1, queue, DURABLE, &table! { "x-queue-type" => queue }).unwrap();
            client.confirm_select(1).unwrap();
            client.publish_to_queue(1, queue, body).unwrap();
            client.collect_confirms(1, 1).unwrap();
        }
    }
    node.kill();
    truncate(&node.directory.join("journal"));
    node.start();
    node.await_log("segment 00000001.seg is truncated");
    node.restart();
    for queue in QUEUES {
        assert_eq!(channel(node.amqp).unwrap().await_get(1, queue).text(), "kept", "{queue}");
    }
    assert_eq!(Api::new(node.http).get(INTEGRITY_CHECK).status, 503);
    fs::remove_file(node.directory.join("journal-losses")).unwrap();
    until("the check passes", || Api::new(node.http).get(INTEGRITY_CHECK).status == 200);
}

#[test]
fn a_quorum_queue_whose_only_member_is_lost_can_be_deleted() {
    let mut node = node::NodeBuilder::new().start();
    let mut client = channel(node.amqp).unwrap();
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "q", "lost").unwrap();
    client.collect_confirms(1, 1).unwrap();
    // No API shows the stage of a member, so look for the command in the metadata log.
    until("the member is recorded as started", || {
        let segment = fs::read(node.directory.join("journal/00000001.seg")).unwrap();
        String::from_utf8_lossy(&segment).contains("MembersStarted")
    });
    // Another queue fills the segment, because a later snapshot would let the member continue.
    client.declare_queue(1, "filler", DURABLE, &quorum_arguments()).unwrap();
    for _ in 0..2 {
        client.publish_to_queue(1, "filler", vec![b'x'; 3 << 20]).unwrap();
        client.collect_confirms(1, 1).unwrap();
    }
    node.kill();
    fs::remove_file(node.directory.join("journal/00000001.seg")).unwrap();
    node.start();
    until("the member is lost", || node.log().contains("delete the queue and declare it again"));
    let mut client = channel(node.amqp).unwrap();
    client.delete_queue(1, "q").unwrap();
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
}

/// Each step starts with node 0 active and its backup in sync, and adds messages to the same queue.
#[test]
fn a_pair_replaces_a_copy_that_has_lost_data() {
    let mut cluster = start_pair(ClusterBuilder::new().set("journal.scrub_rate", "0"));
    e2e::scenarios!(
        a_backup_that_lost_a_segment_while_running_does_not_take_over(&mut cluster),
        an_earlier_copy_of_the_backup_does_not_take_over(&mut cluster),
        an_incomplete_active_copy_is_replaced_from_the_backup(&mut cluster),
    );
}

fn a_backup_that_lost_a_segment_while_running_does_not_take_over(cluster: &mut Cluster) {
    fill(cluster, 0, "q", 10);
    fs::remove_file(named_journal_dir(cluster, 1).join("00000001.seg")).unwrap();
    cluster.kill(0);
    await_state(cluster, 1, &["discovering"]);
    cluster.start(0);
    await_in_sync(cluster, 0);
    cluster.await_depth(1, "q", 10);
}

fn an_earlier_copy_of_the_backup_does_not_take_over(cluster: &mut Cluster) {
    let (copy, old) = (named_journal_dir(cluster, 1), cluster.node(1).temp_dir().join("old"));
    fill(cluster, 0, "q", 10);
    copy_dir(&copy, &old);
    fill(cluster, 0, "q", 1);
    for node in [2, 0, 1] {
        cluster.kill(node);
    }
    fs::remove_dir_all(&copy).unwrap();
    copy_dir(&old, &copy);
    cluster.spawn(2);
    cluster.start(1);
    await_state(cluster, 1, &["discovering"]);
    cluster.start(0);
    await_in_sync(cluster, 0);
    cluster.await_depth(1, "q", 21);
}

fn an_incomplete_active_copy_is_replaced_from_the_backup(cluster: &mut Cluster) {
    fill(cluster, 0, "q", 10);
    for node in [2, 0, 1] {
        cluster.kill(node);
    }
    fs::remove_dir_all(named_journal_dir(cluster, 0)).unwrap();
    cluster.spawn(2);
    for _ in 0..2 {
        cluster.start(0);
        await_state(cluster, 0, &["discovering"]);
        let served = cluster.api(0).get("health/checks/journals-are-served");
        assert!(served.text().contains("its copy has lost data"), "{}", served.text());
        cluster.kill(0);
    }
    cluster.spawn(0);
    cluster.start(1);
    await_state(cluster, 0, &["in_sync", "active_replicated"]);
    cluster.await_depth(0, "q", 31);
}

/// Copies the whole data directory of a running node at one instant.
fn take_snapshot(node: &node::Node) {
    node.pause();
    copy_dir(&node.directory, &node.temp_dir().join("snapshot"));
    node.resume();
}

fn revert_to_snapshot(node: &node::Node) {
    fs::remove_dir_all(&node.directory).unwrap();
    copy_dir(&node.temp_dir().join("snapshot"), &node.directory);
}

fn await_rollback_exit(node: &mut node::Node) {
    node.await_log("it was reverted to a snapshot");
    assert!(!node.await_exit().success());
}

#[test]
fn a_node_that_is_reverted_to_a_snapshot_does_not_overwrite_its_backup() {
    let mut cluster = start_pair(ClusterBuilder::new());
    take_snapshot(cluster.node(0));
    await_in_sync(&cluster, 0);
    fill(&cluster, 0, "q", 10);
    fill(&cluster, 0, "q", 1);
    // Without a majority, the backup cannot take over and make the snapshot's sequence outdated.
    cluster.kill(2);
    cluster.kill(0);
    revert_to_snapshot(cluster.node(0));
    cluster.spawn(0);
    await_rollback_exit(cluster.node(0));
    cluster.spawn(0);
    cluster.start(2);
    await_state(&cluster, 0, &["in_sync", "active_replicated"]);
    cluster.await_depth(0, "q", 11);
    assert_eq!(cluster.api(0).get(INTEGRITY_CHECK).status, 503);

    // The repaired rollback is not detected again.
    cluster.kill(0);
    cluster.start(0);
    cluster.await_depth(0, "q", 11);
}

/// Leaves node 0 paused with 11 messages, node 1 stopped with none, and node 2 reverted to one.
fn revert_beside_a_lagging_node(to_earlier_boot: bool) -> Cluster {
    let mut cluster = ClusterBuilder::new().start();
    cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    await_three_voters(&cluster, "q");
    cluster.kill(1);
    cluster.await_formed();
    fill(&cluster, 0, "q", 1);
    take_snapshot(cluster.node(2));
    if to_earlier_boot {
        for _ in 0..2 {
            cluster.kill(2);
            cluster.start(2);
        }
        cluster.await_formed();
    }
    fill(&cluster, 0, "q", 10);
    cluster.pause(0);
    cluster.kill(2);
    revert_to_snapshot(cluster.node(2));
    cluster
}

/// Starts the reverted node after the lagging node has met the intact node, which is gone again.
fn revert_beside_an_informed_node(to_earlier_boot: bool) -> Cluster {
    let mut cluster = revert_beside_a_lagging_node(to_earlier_boot);
    cluster.resume(0);
    cluster.start(1);
    cluster.kill(0);
    cluster.spawn(2);
    cluster
}

#[test]
fn a_node_that_was_offline_reveals_a_snapshot() {
    await_rollback_exit(revert_beside_an_informed_node(false).node(2));
}

#[test]
fn a_node_that_was_offline_refuses_a_snapshot_of_an_earlier_boot() {
    revert_beside_an_informed_node(true).node(2).await_log("a copy or a restored backup");
}

fn assert_diverged_node_is_refused(to_earlier_boot: bool) {
    let mut cluster = revert_beside_a_lagging_node(to_earlier_boot);
    cluster.spawn(2);
    cluster.start(1);
    fill(&cluster, 2, "q", 2);
    cluster.kill(2);
    until("the lease has expired", || channel(cluster.nodes[1].amqp).is_err());

    cluster.resume(0);
    cluster.node(0).await_log("only some nodes have continued");
    assert!(channel(cluster.nodes[0].amqp).is_err());
    cluster.spawn(2);
    cluster.node(0).await_log("diverged from the cluster");
    assert!(!cluster.node(0).await_exit().success());
    cluster.await_formed();
    cluster.await_depth(1, "q", 3);
}

#[test]
fn a_majority_that_has_continued_from_a_snapshot_refuses_the_other_node() {
    assert_diverged_node_is_refused(false);
}

#[test]
fn a_majority_that_has_continued_from_an_earlier_boot_refuses_the_other_node() {
    assert_diverged_node_is_refused(true);
}

#[test]
fn a_restarted_peer_reveals_a_snapshot_that_has_since_run_alone() {
    let mut cluster = ClusterBuilder::new().start();
    cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    cluster.kill(1);
    take_snapshot(cluster.node(2));
    cluster.await_formed();
    fill(&cluster, 0, "q", 10);
    let reports = cluster.node(0).directory.join("peer-positions");
    let mut messages = 10;
    // The first write may have been in progress before the messages.
    for _ in 0..2 {
        let before = fs::read(&reports).ok();
        until("the reports are saved", || {
            fill(&cluster, 0, "q", 1);
            messages += 1;
            fs::read(&reports).ok() != before
        });
    }
    cluster.kill(0);
    cluster.kill(2);
    revert_to_snapshot(cluster.node(2));
    cluster.spawn(2);
    until("the node runs", || cluster.api(2).request("GET", "/api/overview", None).is_ok());
    cluster.node(2).stop();

    cluster.spawn(0);
    cluster.spawn(2);
    await_rollback_exit(cluster.node(2));
    cluster.spawn(2);
    cluster.start(1);
    await_three_voters(&cluster, "q");
    cluster.await_depth(2, "q", messages);
}

#[test]
fn an_operator_can_adopt_an_incomplete_copy() {
    let mut cluster = start_pair(ClusterBuilder::new());
    fill(&cluster, 0, "q", 10);
    publish_marker(&cluster, 0);
    for node in [2, 0, 1] {
        cluster.kill(node);
    }
    truncate(&named_journal_dir(&cluster, 0));
    cluster.spawn(2);
    cluster.start(0);
    until("the operator is warned", || {
        let refused = cluster.api(0).post("journals/j/adopt", &json!({"node": "n0"}));
        String::from_utf8_lossy(&refused.body).contains("cannot be merged")
    });
    let forced = json!({"node": "n0", "force": true, "confirm": "j"});
    until("the copy is adopted", || cluster.api(0).post("journals/j/adopt", &forced).status == 200);
    await_active(&cluster, 0);
    cluster.await_depth(0, "q", 10);
}

#[test]
fn a_named_journal_without_a_backup_reports_its_loss() {
    let mut cluster = ClusterBuilder::new().size(1).start();
    assert_eq!(cluster.api(0).put("journals/j", &json!({"node": "n0"})).status, 201);
    declare_pair_queue(&mut cluster, 0);
    fill(&cluster, 0, "q", 1);
    assert_eq!(cluster.api(0).get(INTEGRITY_CHECK).status, 200);
    cluster.kill(0);
    fs::remove_dir_all(cluster.node(0).directory.join("journals")).unwrap();
    cluster.start(0);
    cluster.await_depth(0, "q", 0);
    until("the check fails", || cluster.api(0).get(INTEGRITY_CHECK).status == 503);
}

#[test]
fn unreadable_messages_are_skipped_and_reported_until_acknowledged() {
    const DAMAGED: usize = 6;
    let label = |number: usize| format!("message {number:02}");
    for (kind, flags) in [("quorum", 0), ("quorum", NO_ACK), ("classic", 0), ("classic", NO_ACK)] {
        let mut node = node::NodeBuilder::new().set("journal.scrub_rate", "0").start();
        let mut client = channel(node.amqp).unwrap();
        client.declare_queue(1, "q", DURABLE, &table! { "x-queue-type" => kind }).unwrap();
        client.confirm_select(1).unwrap();
        // A snapshot covers the damaged messages, and they exceed the consumer's window.
        for number in 0..30 {
            client.publish_to_queue(1, "q", label(number).repeat(20_000)).unwrap();
            client.collect_confirms(1, 1).unwrap();
        }
        node.stop();
        let segment = node.directory.join("journal/00000001.seg");
        let mut bytes = fs::read(&segment).unwrap();
        for text in (0..DAMAGED).map(label) {
            let offset = memmem::find(&bytes, text.as_bytes());
            bytes[offset.unwrap()] ^= 1;
        }
        fs::write(segment, bytes).unwrap();
        node.start();

        let mut client = channel(node.amqp).unwrap();
        client.consume_with(1, "q", "consumer", flags, &table! {}).unwrap();
        for number in DAMAGED..30 {
            assert!(client.await_delivery(1).unwrap().text().starts_with(&label(number)), "{kind}");
        }
        let losses = node.directory.join("journal-losses");
        until("every discard is recorded", || {
            let text = fs::read_to_string(&losses).unwrap_or_default();
            let counts =
                text.split([':', ';']).filter_map(|part| part.trim().parse::<usize>().ok());
            counts.sum::<usize>() == DAMAGED
        });
        until("the check fails", || Api::new(node.http).get(INTEGRITY_CHECK).status == 503);
        fs::remove_file(losses).unwrap();
        until("the check passes", || Api::new(node.http).get(INTEGRITY_CHECK).status == 200);
    }
}
