//! Repair and incremental resynchronisation of journal pairs.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::ctl::leveretctl;
use e2e::pair::{
    SYNC_TIMEOUT, await_in_sync, await_state, journal_info, journal_state, start_pair,
};
use e2e::wait::{scaled_count, until, until_some_within};
use serde_json::json;

const BODY_BYTES: usize = 16 << 10;

fn label(number: usize) -> String {
    format!("message {number:07};")
}

fn body(number: usize) -> String {
    label(number).repeat(BODY_BYTES / 16)
}

fn publish(cluster: &Cluster, node: usize, numbers: Range<usize>) {
    let mut client = cluster.channel(node);
    client.confirm_select(1).unwrap();
    let count = numbers.len();
    for number in numbers {
        client.publish_to_queue(1, "q", body(number)).unwrap();
    }
    assert_eq!(client.collect_confirms(1, count).unwrap().acked().len(), count);
}

fn consume(cluster: &Cluster, node: usize, numbers: impl IntoIterator<Item = usize>) {
    let mut client = cluster.channel(node);
    for number in numbers {
        let is_expected = client.await_get(1, "q").text() == body(number);
        assert!(is_expected, "expected message {number}");
    }
}

fn journal_dir(cluster: &Cluster, node: usize) -> PathBuf {
    let mut entries = fs::read_dir(cluster.nodes[node].directory.join("journals")).unwrap();
    entries.next().unwrap().unwrap().path()
}

fn overwrite(path: &Path, offset: usize) {
    let file = fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(b"????", offset as u64).unwrap();
}

fn damage_message(cluster: &Cluster, node: usize, number: usize) {
    let label = label(number);
    let files = fs::read_dir(journal_dir(cluster, node).join("data")).unwrap();
    let mut paths: Vec<PathBuf> = files.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    let found = paths.iter().find_map(|path| {
        let bytes = fs::read(path).ok()?;
        // Every message that a test damages starts near the beginning of a segment.
        let mut windows = bytes.windows(label.len()).take(1 << 20);
        Some((path, windows.position(|window| window == label.as_bytes())?))
    });
    let (segment, offset) = found.unwrap();
    overwrite(segment, offset);
}

fn await_alone(cluster: &Cluster, node: usize) {
    await_state(cluster, node, &["active_unreplicated"]);
    let name = format!("leveret@n{node}");
    until("the queue has moved", || {
        journal_info(cluster, node).is_some_and(|journal| journal["active"] == name)
    });
}

/// Stops a node cleanly and waits until the other node serves alone.
fn stop(cluster: &mut Cluster, node: usize) {
    assert!(cluster.node(node).stop().success());
    await_alone(cluster, 1 - node);
}

fn rejoin(cluster: &mut Cluster, node: usize) {
    cluster.start(node);
    await_in_sync(cluster, 1 - node);
}

fn await_log(cluster: &Cluster, node: usize, text: &str) {
    until(text, || cluster.nodes[node].log().contains(text));
}

#[test]
fn returning_node_receives_only_what_it_missed() {
    let mut cluster = start_pair(ClusterBuilder::new().proxied());
    // Sending the backlog again would exceed the bound below.
    let backlog = scaled_count(80, 300);
    publish(&cluster, 0, 0..backlog);
    // The backup crashes, and then the active node.
    for (node, consumed, first) in [(1, 0..10, backlog), (0, 10..20, backlog + 60)] {
        let missed = first..first + 60;
        cluster.kill(node);
        await_alone(&cluster, 1 - node);
        consume(&cluster, 1 - node, consumed);
        let missed_bytes = missed.len() * BODY_BYTES;
        publish(&cluster, 1 - node, missed);
        let before = cluster.peer_bytes();
        rejoin(&mut cluster, node);
        let sent = cluster.peer_bytes() - before;
        eprintln!("node {node} missed {missed_bytes} bytes; the cluster sent {sent}");
        assert!((missed_bytes..missed_bytes * 3 / 2).contains(&sent));
    }
    stop(&mut cluster, 1);
    cluster.await_depth(0, "q", backlog as u32 + 100);
    consume(&cluster, 0, 20..backlog + 120);
}

#[test]
fn damaged_messages_are_repaired_or_discarded_by_force() {
    let mut cluster = start_pair(ClusterBuilder::new());
    publish(&cluster, 0, 0..3);
    damaged_message_is_fetched_from_the_backup_and_rewritten(&mut cluster);
    damage_message(&cluster, 0, 1);
    assert_backup_is_removed_only_by_force(&cluster);
    consume(&cluster, 0, [0, 2]);
}

fn damaged_message_is_fetched_from_the_backup_and_rewritten(cluster: &mut Cluster) {
    // After a switchover, the bodies are only on disk.
    stop(cluster, 0);
    rejoin(cluster, 0);
    damage_message(cluster, 1, 0);
    assert_eq!(cluster.channel(1).await_get_unacked(1, "q").text(), body(0));
    await_log(cluster, 1, "repaired an unreadable message");
    // The rewritten record is now the only source for a new copy.
    stop(cluster, 0);
    fs::remove_dir_all(journal_dir(cluster, 0)).unwrap();
    rejoin(cluster, 0);
    stop(cluster, 1);
}

fn assert_backup_is_removed_only_by_force(cluster: &Cluster) {
    let remove = ["journal", "remove_backup", "j", "--force"];
    let codes = [&remove[..3], &remove].map(|args| leveretctl(&cluster.api(0), args).code);
    assert_eq!(codes, [65, 0]);
}

#[test]
fn resync_combines_the_intact_records_of_both_copies() {
    let mut cluster = start_pair(ClusterBuilder::new().set("journal.max_saved_copies", "0"));
    publish(&cluster, 0, 0..5);
    stop(&mut cluster, 0);
    for (node, number) in [(1, 0), (1, 1), (0, 2), (0, 3), (1, 3)] {
        damage_message(&cluster, node, number);
    }
    let mut client = cluster.channel(1);
    client.consume(1, "q", "waiting").unwrap();
    await_log(&cluster, 1, "deliveries are waiting for a message");
    rejoin(&mut cluster, 0);
    assert_eq!(client.await_delivery(1).unwrap().text(), body(0));
    stop(&mut cluster, 1);
    consume(&cluster, 0, [0, 1, 2, 4]);
}

#[test]
fn backup_is_not_given_up_while_the_active_copy_needs_it() {
    let mut cluster = start_pair(ClusterBuilder::new());
    publish(&cluster, 0, 0..3);
    stop(&mut cluster, 0);
    cluster.await_down(1, 0);
    damage_message(&cluster, 1, 1);
    for path in ["journals/j/backup", "nodes/leveret@n0"] {
        let refused = cluster.api(1).delete(path);
        assert_eq!(refused.status, 412, "{path}");
        assert!(refused.json()["reason"].to_string().contains("is unreadable"), "{path}");
    }
    // A backup that is running repairs the message before it is removed.
    rejoin(&mut cluster, 0);
    damage_message(&cluster, 1, 2);
    assert_eq!(cluster.api(1).delete("journals/j/backup").status, 204);
    await_alone(&cluster, 1);
    consume(&cluster, 1, 0..3);
}

/// The active node can still read a deleted segment, but would lose it in a restart.
#[test]
fn backup_is_not_given_up_while_a_segment_is_deleted_or_replaced() {
    let cluster = start_pair(ClusterBuilder::new().set("journal.scrub_rate", "0"));
    publish(&cluster, 0, 0..1);
    let entries = fs::read_dir(journal_dir(&cluster, 0).join("data")).unwrap();
    let mut segments: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "seg"));
    for is_replaced in [false, true] {
        for path in &segments {
            if is_replaced { fs::write(path, []) } else { fs::remove_file(path) }.unwrap();
        }
        let refused = cluster.api(0).delete("journals/j/backup");
        assert_eq!(refused.status, 412);
        assert!(refused.json()["reason"].to_string().contains("was deleted or replaced"));
    }
}

#[test]
fn copy_with_a_damaged_file_is_replaced() {
    let mut cluster = start_pair(ClusterBuilder::new());
    let faults: [fn(&Path); 4] = [
        |dir| overwrite(&dir.join("activation"), 30),
        |dir| fs::remove_file(dir.join("activation")).unwrap(),
        |dir| overwrite(&dir.join("data/JOURNAL"), 14),
        |dir| fs::write(dir.join("data/00000001.seg"), []).unwrap(),
    ];
    for (round, fault) in faults.into_iter().enumerate() {
        let active = round % 2;
        publish(&cluster, active, round..round + 1);
        stop(&mut cluster, active);
        fault(&journal_dir(&cluster, active));
        rejoin(&mut cluster, active);
    }
    stop(&mut cluster, 0);
    consume(&cluster, 1, 0..4);
}

#[test]
fn scrub_repairs_both_copies() {
    let mut cluster = start_pair(ClusterBuilder::new().set("journal.scrub_interval", "1s"));
    publish(&cluster, 0, 0..3);
    damage_message(&cluster, 0, 0);
    await_log(&cluster, 0, "repaired an unreadable message");
    damage_message(&cluster, 1, 1);
    until("the backup has a new copy", || {
        journal_info(&cluster, 1)
            .is_some_and(|journal| journal["here"]["counts"]["initial_syncs"].as_u64() > Some(1))
    });
    await_in_sync(&cluster, 0);
    stop(&mut cluster, 0);
    consume(&cluster, 1, 0..3);
}

#[test]
fn copies_damaged_in_different_messages_after_a_crash_are_merged() {
    let mut cluster = start_pair(ClusterBuilder::new());
    publish(&cluster, 0, 0..8);
    for node in [2, 0, 1] {
        cluster.kill(node);
    }
    for (node, number) in [(0, 1), (0, 5), (1, 3), (1, 5)] {
        damage_message(&cluster, node, number);
    }
    cluster.spawn(2);
    cluster.spawn(0);
    cluster.start(1);
    // A copy that does not notice its damage when it is opened becomes active first.
    let is_replicated =
        |node: &usize| journal_state(&cluster, *node).as_deref() == Some("active_replicated");
    let active =
        until_some_within(SYNC_TIMEOUT, "the pair is in sync", || (0..2).find(is_replicated));
    stop(&mut cluster, active);
    consume(&cluster, 1 - active, [0, 1, 2, 3, 4, 6, 7]);
}

#[test]
fn adoption_takes_lost_messages_from_a_stale_copy() {
    let mut cluster = start_pair(ClusterBuilder::new());
    publish(&cluster, 0, 0..4);
    stop(&mut cluster, 1);
    consume(&cluster, 0, [0]);
    publish(&cluster, 0, 4..5);
    cluster.kill(0);
    damage_message(&cluster, 0, 2);
    cluster.start(0);
    cluster.start(1);
    // A request through node 1 succeeds only once the two nodes are connected.
    let forced = json!({"node": "n0", "force": true, "confirm": "j"});
    until("the copy is adopted", || cluster.api(1).post("journals/j/adopt", &forced).status == 200);
    await_state(&cluster, 0, &["active_unreplicated", "active_replicated"]);
    consume(&cluster, 0, 1..5);
}

#[test]
fn messages_of_the_maximum_size_are_repaired_and_resynchronised() {
    let setup = ClusterBuilder::new().set("journal.backup_timeout", "30s");
    let mut cluster = start_pair(setup);
    let large = |number| label(number).repeat(1 << 20);
    let mut client = cluster.channel(0);
    client.confirm_select(1).unwrap();
    for number in 0..2 {
        client.publish_to_queue(1, "q", large(number)).unwrap();
    }
    assert_eq!(client.collect_confirms(1, 2).unwrap().acked().len(), 2);
    drop(client);
    stop(&mut cluster, 0);
    damage_message(&cluster, 1, 0);
    damage_message(&cluster, 0, 1);
    rejoin(&mut cluster, 0);
    await_log(&cluster, 1, "repaired an unreadable message");
    stop(&mut cluster, 1);
    let mut client = cluster.channel(0);
    for number in 0..2 {
        let is_expected = client.await_get(1, "q").text() == large(number);
        assert!(is_expected, "expected message {number}");
    }
}
