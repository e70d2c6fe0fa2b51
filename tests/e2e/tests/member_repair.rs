//! Automatic repair of quorum queue members and of the metadata log after disk damage.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::ctl::leveretctl;
use e2e::http::Api;
use e2e::pair::SYNC_TIMEOUT;
use e2e::table;
use e2e::wait::{until, until_some_within};
use memchr::memmem;
use serde_json::json;

use crate::journal_loss::await_three_voters;

const BODY: &str = "the damaged message";

fn start_with_message(builder: ClusterBuilder) -> Cluster {
    let cluster = builder.start();
    let mut client = cluster.channel(0);
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "q", BODY).unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked(), [1]);
    cluster
}

/// Overwrites the first byte of the first occurrence of `pattern` in the node's journal.
pub(crate) fn corrupt(cluster: &Cluster, node: usize, pattern: impl AsRef<[u8]>) {
    let (directory, pattern) = (cluster.nodes[node].directory.join("journal"), pattern.as_ref());
    let (path, offset) = until_some_within(SYNC_TIMEOUT, "the record is written", || {
        let mut paths: Vec<_> =
            fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()).collect();
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "seg"));
        paths.sort();
        paths.into_iter().find_map(|path| {
            let bytes = fs::read(&path).ok()?;
            Some((path, memmem::find(&bytes, pattern)?))
        })
    });
    File::options().write(true).open(path).unwrap().write_all_at(b"?", offset as u64).unwrap();
}

fn await_log(cluster: &Cluster, text: &str) {
    until_some_within(SYNC_TIMEOUT, text, || {
        cluster.nodes.iter().any(|node| node.log().contains(text)).then_some(())
    });
}

#[test]
fn scrub_finds_damage_on_two_members_and_both_are_replaced() {
    let cluster = start_with_message(ClusterBuilder::new().set("journal.scrub_interval", "200ms"));
    corrupt(&cluster, 0, BODY);
    corrupt(&cluster, 1, BODY);
    await_log(&cluster, "added quorum queue member");
    await_three_voters(&cluster, "q");
    assert_eq!(cluster.channel(0).await_get(1, "q").text(), BODY);
}

#[test]
fn node_with_the_only_intact_copy_is_not_forgotten_even_if_its_members_are_kept() {
    let mut cluster = start_with_message(ClusterBuilder::new().set("journal.scrub_rate", "0"));
    cluster.await_replicated(0, "q");
    cluster.kill(2);
    for node in 0..2 {
        corrupt(&cluster, node, BODY);
        cluster.await_down(node, 2);
    }
    let output =
        leveretctl(&cluster.api(0), &["forget_cluster_node", "leveret@n2", "--keep-members"]);
    assert!(output.error.contains("only intact copy"), "{output:?}");
}

#[test]
fn damaged_metadata_log_is_rewritten_while_the_node_runs() {
    let mut cluster =
        start_with_message(ClusterBuilder::new().set("journal.scrub_interval", "200ms"));
    corrupt(&cluster, 2, "guest");
    await_log(&cluster, "replaced damaged records of the metadata log");
    until_some_within(SYNC_TIMEOUT, "the damage is counted", || {
        let metrics =
            Api::new(cluster.nodes[2].metrics).request("GET", "/metrics", None).unwrap().text();
        let damaged =
            metrics.lines().find(|line| line.starts_with("leveret_journal_damaged_files_total"));
        (!damaged?.ends_with(" 0")).then_some(())
    });
    cluster.node(2).restart();
    cluster.await_depth(2, "q", 1);
    assert!(!cluster.node(2).log().contains("resynchronised"));
}

#[test]
fn member_that_cannot_start_is_replaced_without_reconciliation() {
    let mut cluster = start_with_message(ClusterBuilder::new().set("journal.scrub_rate", "0"));
    corrupt(&cluster, 0, BODY);
    cluster.node(0).restart();
    await_log(&cluster, "added quorum queue member");
    await_three_voters(&cluster, "q");
    cluster.kill(1);
    cluster.await_depth(0, "q", 1);
}

#[test]
fn node_with_an_unreadable_metadata_entry_resynchronises() {
    let mut cluster = start_with_message(ClusterBuilder::new().set("journal.scrub_rate", "0"));
    corrupt(&cluster, 2, "guest");
    cluster.node(2).restart();
    await_log(&cluster, "resynchronised the metadata");
    cluster.await_depth(2, "q", 1);
}

#[test]
fn unreplicated_data_of_a_wiped_node_is_recreated_or_reported() {
    let mut cluster = ClusterBuilder::new().set("quorum_queue.publish_timeout", "5s").start();
    let api = cluster.api(0);
    let arguments = table! { "x-queue-type" => "quorum", "x-quorum-initial-group-size" => 1 };
    cluster.channel(2).declare_queue(1, "q", DURABLE, &arguments).unwrap();
    assert_eq!(leveretctl(&api, &["journal", "create", "j", "--node", "n2"]).code, 0);
    let mut client = cluster.channel(2);
    client.declare_queue(1, "jq", DURABLE, &table! { "x-journal" => "j" }).unwrap();
    let dead_letters = table! { "x-journal" => "j", "x-dead-letter-exchange" => "" };
    client.declare_queue(1, "source", DURABLE, &dead_letters).unwrap();
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "jq", BODY).unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked(), [1]);
    client.declare_queue(1, "classic", DURABLE, &table! {}).unwrap();
    assert_eq!(cluster.api(2).post("bindings/%2F/e/amq.fanout/q/classic", &json!({})).status, 201);
    drop(client);
    cluster.kill(2);
    cluster.node(2).wipe();
    cluster.start(2);
    e2e::scenarios!(
        classic_queue_returns_empty_with_its_bindings(&cluster),
        lost_queue_and_journal_name_the_remedy(&cluster),
    );
    cluster.channel(0).declare_queue(1, "q", DURABLE, &arguments).unwrap();
}

fn classic_queue_returns_empty_with_its_bindings(cluster: &Cluster) {
    cluster.await_depth(0, "classic", 0);
    let message =
        json!({"properties": {}, "routing_key": "", "payload": BODY, "payload_encoding": "string"});
    assert_eq!(cluster.api(0).post("exchanges/%2F/amq.fanout/publish", &message).status, 200);
    assert_eq!(cluster.channel(2).await_get(1, "classic").text(), BODY);
}

fn lost_queue_and_journal_name_the_remedy(cluster: &Cluster) {
    let api = cluster.api(0);
    await_log(cluster, "run `leveretctl delete_queue --vhost '/' 'q'` and declare");
    await_log(cluster, "leveretctl journal delete 'j'");
    let check = leveretctl(&api, &["check_if_journals_are_served"]);
    assert!(check.error.contains("leveretctl journal delete 'j'"), "{check:?}");

    for command in [
        &["delete_queue", "q"][..],
        &["delete_queue", "jq"],
        &["delete_queue", "source"],
        &["journal", "delete", "j"],
    ] {
        let output = leveretctl(&api, command);
        assert_eq!(output.code, 0, "{output:?}");
    }
}

/// Publishes each body in a log entry of its own.
fn publish_each(cluster: &Cluster, node: usize, bodies: &[&str]) {
    let mut client = cluster.channel(node);
    client.confirm_select(1).unwrap();
    for body in bodies {
        client.publish_to_queue(1, "q", *body).unwrap();
        client.collect_confirms(1, 1).unwrap();
    }
}

/// Starts a queue whose only member, on node 0, has a damaged entry between two intact messages.
fn start_with_damaged_only_member() -> Cluster {
    damage_only_member(ClusterBuilder::new().set("journal.scrub_rate", "0").start())
}

fn damage_only_member(cluster: Cluster) -> Cluster {
    let arguments = json!({"x-queue-type": "quorum", "x-quorum-initial-group-size": 1});
    let queue = json!({"durable": true, "arguments": arguments});
    assert_eq!(cluster.api(0).put("queues/%2F/q", &queue).status, 201);
    // Node 1 keeps running, so its command numbers are ahead of the salvaged queue.
    cluster.await_depth(1, "q", 0);
    publish_each(&cluster, 1, &["before", BODY, "after"]);
    corrupt(&cluster, 0, BODY);
    cluster
}

fn force_shrink_to_first_node(cluster: &Cluster) {
    let shrink = || {
        let output = leveretctl(&cluster.api(0), &["force_shrink", "q", "leveret@n0", "--force"]);
        if output.code == 0 { Ok(()) } else { Err(output) }
    };
    e2e::wait::until_ok_within(SYNC_TIMEOUT, shrink).expect("the queue is shrunk");
}

fn await_failed_integrity_check(cluster: &Cluster) {
    until_some_within(SYNC_TIMEOUT, "the health check fails", || {
        (cluster.api(0).get("health/checks/journal-integrity").status == 503).then_some(())
    });
}

#[test]
fn salvage_continues_from_a_snapshot() {
    // The first salvage writes a snapshot that references a purged entry and a copied body.
    let mut cluster = start_with_damaged_only_member();
    cluster.node(0).restart();
    cluster.await_depth(1, "q", 2);
    await_failed_integrity_check(&cluster);
    publish_each(&cluster, 1, &["replayed", "the second loss", "copied"]);
    corrupt(&cluster, 0, "the second loss");
    cluster.node(0).restart();
    cluster.await_depth(0, "q", 4);
    let mut client = cluster.channel(0);
    for body in ["before", "after", "replayed", "copied"] {
        assert_eq!(client.await_get(1, "q").text(), body);
    }
}

#[test]
fn only_member_with_a_lost_snapshot_waits_for_force_shrink() {
    let mut cluster = start_with_damaged_only_member();
    cluster.node(0).restart();
    cluster.await_depth(1, "q", 2);
    publish_each(&cluster, 1, &["new"]);
    // The last sequence number in the snapshot: two messages and the gap that a salvage leaves.
    // It is 2 + 2^30 as a variable-length integer.
    corrupt(&cluster, 0, [0x82, 0x80, 0x80, 0x80, 0x04]);
    cluster.node(0).restart();
    await_log(&cluster, "local quorum queue member is lost");
    force_shrink_to_first_node(&cluster);
    cluster.await_depth(0, "q", 3);
    let mut client = cluster.channel(0);
    // Bodies in records of their own precede those in log entries.
    for body in ["after", "before", "new"] {
        assert_eq!(client.await_get(1, "q").text(), body);
    }
}

#[test]
fn only_member_keeps_the_messages_around_a_damaged_entry_after_a_crash() {
    let mut cluster = start_with_damaged_only_member();
    cluster.kill(0);
    cluster.start(0);
    cluster.await_depth(1, "q", 2);
    await_failed_integrity_check(&cluster);
    publish_each(&cluster, 1, &["new"]);
    cluster.node(0).restart();
    cluster.await_depth(0, "q", 3);
    let mut client = cluster.channel(0);
    for body in ["before", "after", "new"] {
        assert_eq!(client.await_get(1, "q").text(), body);
    }
}

#[test]
fn force_shrink_salvages_a_queue_whose_members_are_all_damaged() {
    let mut cluster = start_with_message(ClusterBuilder::new().set("journal.scrub_rate", "0"));
    let bodies = ["damaged on n0", "damaged on n1", "damaged on n2", "the end of the log"];
    publish_each(&cluster, 0, &bodies);
    for (node, body) in bodies.iter().enumerate().take(3) {
        corrupt(&cluster, node, BODY);
        corrupt(&cluster, node, body);
    }
    corrupt(&cluster, 0, bodies[3]);
    for node in 0..3 {
        cluster.node(node).stop();
    }
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.await_formed();
    await_log(&cluster, "salvages the readable messages");
    await_failed_integrity_check(&cluster);
    force_shrink_to_first_node(&cluster);
    let mut client = cluster.channel(1);
    for body in bodies {
        assert_eq!(client.await_get(1, "q").text(), body);
    }
}

#[test]
fn force_shrink_restores_a_running_survivor_from_a_lost_member() {
    let mut cluster = start_with_message(ClusterBuilder::new().set("journal.scrub_rate", "0"));
    publish_each(&cluster, 0, &["the second message", "the third message"]);
    for node in 1..3 {
        corrupt(&cluster, node, "the second message");
    }
    // The leader stops last, so that no log is more recent.
    for node in (0..3).rev() {
        cluster.node(node).stop();
    }
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.await_formed();
    await_log(&cluster, "salvages the readable messages");
    corrupt(&cluster, 0, BODY);
    force_shrink_to_first_node(&cluster);
    assert_eq!(cluster.channel(0).await_get(1, "q").text(), BODY);
}

#[test]
fn force_shrink_refuses_an_intact_survivor_that_is_behind_a_lost_member() {
    let mut cluster = start_with_message(ClusterBuilder::new().set("journal.scrub_rate", "0"));
    cluster.await_replicated(0, "q");
    cluster.node(2).stop();
    let bodies = [BODY, "damaged on n0", "damaged on n1"];
    publish_each(&cluster, 0, &bodies[1..]);
    (0..2).for_each(|node| corrupt(&cluster, node, bodies[node + 1]));
    (0..2).for_each(|node| _ = cluster.node(node).stop());
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.await_formed();
    for node in &cluster.nodes[..2] {
        until("the member is lost", || node.log().contains("quorum queue member is lost"));
    }
    let output = leveretctl(&cluster.api(2), &["force_shrink", "q", "leveret@n2", "--force"]);
    assert!(output.error.contains("has a more recent log"), "{output:?}");
    force_shrink_to_first_node(&cluster);
    let mut client = cluster.channel(0);
    for body in bodies {
        assert_eq!(client.await_get(1, "q").text(), body);
    }
}

#[test]
fn backup_fetches_a_damaged_body_from_another_member() {
    let mut cluster = start_with_message(ClusterBuilder::new().set("journal.scrub_rate", "0"));
    publish_each(&cluster, 0, &["the second message"]);
    // The next leader has no cached bodies, and cannot read one of the two.
    corrupt(&cluster, 1, BODY);
    corrupt(&cluster, 2, "the second message");
    until_some_within(SYNC_TIMEOUT, "node 1 has both messages", || {
        let bytes = fs::read(cluster.nodes[1].directory.join("journal/00000001.seg")).unwrap();
        bytes.windows(18).any(|window| window == b"the second message").then_some(())
    });
    cluster.kill(0);
    cluster.await_depth(1, "q", 2);
    let path = cluster.node(1).temp_dir().join("backup");
    let output = leveretctl(&cluster.api(1), &["backup", path.to_str().unwrap()]);
    assert!(output.stdout.contains("messages\t2\n"), "{output:?}");
}

/// Returns a numeric column of `quorum_status` for the member on `node`.
fn member_status(cluster: &Cluster, node: usize, column: &str) -> Option<u64> {
    let rows = cluster.api(node).get_json("queues/quorum/%2F/q/status");
    let name = format!("leveret@n{node}");
    rows.as_array()?.iter().find(|row| row["Node Name"] == name.as_str())?[column].as_u64()
}

fn await_snapshot(cluster: &Cluster, node: usize) {
    until_some_within(SYNC_TIMEOUT, "the damaged member has a snapshot", || {
        member_status(cluster, node, "Snapshot Index").filter(|index| *index > 0)
    });
}

#[test]
fn member_is_added_although_no_member_can_read_a_message() {
    let mut cluster =
        damage_only_member(ClusterBuilder::new().set("journal.scrub_interval", "200ms").start());
    await_snapshot(&cluster, 0);
    // The restart empties the body cache.
    cluster.node(0).restart();
    cluster.await_depth(0, "q", 3);
    let output = leveretctl(&cluster.api(0), &["add_member", "q", "leveret@n1"]);
    assert_eq!(output.code, 0, "{output:?}");
    let mut client = cluster.channel(0);
    for body in ["before", "after"] {
        assert_eq!(client.await_get(1, "q").text(), body);
    }
}

#[test]
fn force_shrink_restores_the_entries_after_one_that_no_member_can_read() {
    let mut cluster = start_with_message(ClusterBuilder::new().set("journal.scrub_rate", "0"));
    corrupt(&cluster, 0, BODY);
    cluster.node(0).stop();
    cluster.await_depth(1, "q", 1);
    publish_each(&cluster, 1, &["before the gap", "in the gap", "after the gap"]);
    for node in 1..3 {
        corrupt(&cluster, node, "in the gap");
    }
    for node in 1..3 {
        cluster.node(node).stop();
    }
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.await_formed();
    await_log(&cluster, "salvages the readable messages");
    let last_indexes = until_some_within(SYNC_TIMEOUT, "the lost members are reported", || {
        let last_index = |node| member_status(&cluster, node, "Last Log Index");
        last_index(0).zip(last_index(1))
    });
    force_shrink_to_first_node(&cluster);
    let mut client = cluster.channel(0);
    for body in [BODY, "before the gap", "after the gap"] {
        assert_eq!(client.await_get(1, "q").text(), body);
    }
    assert!(last_indexes.0 < last_indexes.1, "{last_indexes:?}");
}

#[test]
fn force_shrink_recovers_a_body_that_blocks_the_only_running_follower() {
    let builder = ClusterBuilder::new().set_on(0, "journal.scrub_interval", "200ms");
    let mut cluster = builder.set_on(1, "journal.scrub_rate", "0").start();
    cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    publish_each(&cluster, 0, &["before"]);
    cluster.await_replicated(0, "q");
    cluster.node(2).stop();
    let bodies = ["before", BODY, "damaged on n1", "after"];
    publish_each(&cluster, 0, &bodies[1..]);
    corrupt(&cluster, 1, bodies[2]);
    cluster.node(1).restart();
    await_log(&cluster, "local quorum queue member is lost");
    corrupt(&cluster, 0, BODY);
    await_snapshot(&cluster, 0);
    // The restart empties the body cache.
    cluster.node(0).restart();
    cluster.start(2);
    cluster.await_formed();
    // The restored body can let the follower catch up at once. The shrink is then refused, because
    // the queue has a majority again.
    until_some_within(SYNC_TIMEOUT, "the queue has a leader", || {
        leveretctl(&cluster.api(0), &["force_shrink", "q", "leveret@n0", "--force"]);
        let status = leveretctl(&cluster.api(0), &["quorum_status", "q"]);
        status.stdout.contains("\tleader\t").then_some(())
    });
    let mut client = cluster.channel(0);
    for body in bodies {
        assert_eq!(client.await_get(1, "q").text(), body);
    }
}

#[test]
fn damaged_member_takes_a_snapshot_once_the_intact_member_is_gone() {
    let mut cluster =
        start_with_message(ClusterBuilder::new().set("journal.scrub_interval", "200ms"));
    cluster.await_replicated(0, "q");
    let output = leveretctl(&cluster.api(0), &["delete_member", "q", "leveret@n2"]);
    assert_eq!(output.code, 0, "{output:?}");
    corrupt(&cluster, 0, BODY);
    await_log(&cluster, "it keeps voting");
    cluster.kill(1);
    force_shrink_to_first_node(&cluster);
    await_snapshot(&cluster, 0);
}
