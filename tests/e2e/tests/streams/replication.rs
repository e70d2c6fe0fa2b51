//! Streams in a cluster: remote reads, failover, membership changes, damage and backups.

use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::content::{Delivery, Properties};
use e2e::ctl::leveretctl;
use e2e::pair::SYNC_TIMEOUT;
use e2e::table;
use e2e::wait::{DEFAULT_TIMEOUT, until, until_equal, until_ok_within, until_some_within};
use serde_json::json;

use super::{
    STREAM, assert_reads, assert_replays, await_tracked, await_trimmed, body, offsets_of, publish,
    publish_all, recreate, retained, set_offset, set_policy, start, starting_at, subscribe,
};
use crate::identity::run_leveret;
use crate::journal_loss::await_three_voters;
use crate::member_repair::corrupt;

const DAMAGED: &str = "the damaged message";

/// Publishes each text in a log entry of its own.
fn publish_each(cluster: &Cluster, texts: &[&str]) {
    let mut client = cluster.channel(0);
    for text in texts {
        publish_all(&mut client, [(Properties::persistent(), (*text).to_owned())]);
    }
}

fn read_from_start(cluster: &Cluster, node: usize, count: usize) -> Vec<Delivery> {
    subscribe(cluster, node, 100, &starting_at("first")).await_deliveries(1, count).unwrap()
}

fn texts_of(deliveries: &[Delivery]) -> Vec<String> {
    deliveries.iter().map(Delivery::text).collect()
}

/// Runs `add_member` or `delete_member`, which are refused while an earlier change is in progress.
fn change_member(cluster: &Cluster, command: &str, node: usize) {
    let name = format!("leveret@n{node}");
    until_ok_within(DEFAULT_TIMEOUT, || {
        let output = leveretctl(&cluster.api(0), &[command, STREAM, &name]);
        if output.code == 0 { Ok(()) } else { Err(output) }
    })
    .unwrap();
}

pub(super) fn node_without_a_member_replays_and_follows_the_stream(cluster: &Cluster) {
    recreate(cluster, table! { "x-initial-cluster-size" => 1 });
    until("n0 is the only member", || {
        cluster.queue_info(2, STREAM)["members"] == json!(["leveret@n0"])
    });
    publish(cluster, 1, 0..2000);
    let mut replaying = subscribe(cluster, 2, 500, &starting_at("first"));
    let mut following = subscribe(cluster, 1, 10, &table! {});
    assert_reads(&mut replaying, 0..2000);
    for offset in 2000..2003 {
        publish(cluster, 0, offset..offset + 1);
        assert_reads(&mut replaying, [offset]);
        assert_reads(&mut following, [offset]);
    }
    let mut client = cluster.channel(0);
    let mut counts = || {
        let declared = client.inspect_queue(1, STREAM).unwrap();
        (declared.messages, declared.consumers)
    };
    until_equal("the consumers of all nodes are counted", &(2003, 2), &mut counts);
    following.close().unwrap();
    until_equal("the closed consumer is not counted", &(2003, 1), counts);
}

#[test]
fn consumers_see_no_gap_or_duplicate_when_the_leader_is_killed() {
    // One of the four nodes has no member.
    let mut cluster =
        start(ClusterBuilder::new().size(4), table! { "x-initial-cluster-size" => 3 });
    until("n0 leads the stream", || cluster.queue_info(0, STREAM)["leader"] == "leveret@n0");
    publish(&cluster, 1, 0..200);
    let mut consumers: Vec<_> =
        (0..4).map(|node| subscribe(&cluster, node, 20, &starting_at("first"))).collect();
    // The consumers of the surviving nodes have unacknowledged messages and more to read.
    for client in &mut consumers {
        assert_reads(client, 0..50);
    }
    let mut waiting: Vec<_> =
        (1..4).map(|node| subscribe(&cluster, node, 500, &table! {})).collect();

    let mut publisher = cluster.channel(1);
    publisher.confirm_select(1).unwrap();
    for offset in 200..400 {
        publisher.publish_to_queue(1, STREAM, body(offset)).unwrap();
        if offset == 300 {
            publisher.flush().unwrap();
            cluster.kill(0);
        }
    }
    assert_eq!(publisher.collect_confirms(1, 200).unwrap().acked().len(), 200);
    // A duplicate at the end of the earlier messages would precede this one.
    publish(&cluster, 2, 400..401);
    for client in &mut consumers[1..] {
        assert_reads(client, 50..401);
    }
    for client in &mut waiting {
        assert_reads(client, 200..401);
    }
    cluster.spawn(0);
    cluster.await_depth(0, STREAM, 401);
    assert_reads(&mut subscribe(&cluster, 0, 100, &starting_at(50)), 50..401);
}

#[test]
fn replaced_member_has_the_retained_messages_and_the_tracked_offsets() {
    let cluster = start(ClusterBuilder::new(), table! { "x-max-length-bytes" => 100_000 });
    publish(&cluster, 0, 0..10);
    let mut consumer = subscribe(&cluster, 2, 500, &starting_at("first"));
    assert_reads(&mut consumer, 0..10);
    // The consumer continues without the member on its node.
    change_member(&cluster, "delete_member", 2);
    publish(&cluster, 0, 10..20);
    assert_reads(&mut consumer, 10..20);
    drop(consumer);

    publish(&cluster, 0, 20..300);
    let first = 300 - await_trimmed(&cluster, 100);
    set_offset(&cluster, 0, "reader", 290);
    change_member(&cluster, "add_member", 2);
    await_three_voters(&cluster, STREAM);
    for node in [1, 0] {
        change_member(&cluster, "delete_member", node);
    }
    until("n2 is the only member", || {
        cluster.queue_info(2, STREAM)["members"] == json!(["leveret@n2"])
    });
    assert_replays(&cluster, 2, first..300);
    await_tracked(&cluster, 2, 290, 10);
}

#[test]
fn record_that_is_damaged_on_one_member_is_read_from_another() {
    let cluster = start(ClusterBuilder::new().set("journal.scrub_rate", "0"), table! {});
    let texts = ["before", DAMAGED, "after"];
    publish_each(&cluster, &texts);
    cluster.await_replicated(0, STREAM);
    // Nothing has been read yet, so the follower has no cached copy.
    corrupt(&cluster, 2, DAMAGED);
    let deliveries = read_from_start(&cluster, 2, 3);
    assert_eq!(texts_of(&deliveries), texts);
    assert_eq!(offsets_of(&deliveries), [0, 1, 2]);
}

#[test]
fn members_that_are_all_damaged_in_different_records_heal() {
    let mut cluster =
        start(ClusterBuilder::new().set("journal.scrub_interval", "200ms"), table! {});
    let texts = ["damaged on n0", "damaged on n1", "damaged on n2"];
    publish_each(&cluster, &texts);
    cluster.await_replicated(0, STREAM);
    for (node, text) in texts.iter().enumerate() {
        corrupt(&cluster, node, text);
    }
    for node in 0..3 {
        until("the damage is found", || cluster.node(node).log().contains("member is damaged"));
    }
    for node in 0..3 {
        until_some_within(SYNC_TIMEOUT, "the member is intact", || {
            (cluster.api(node).get("health/checks/journal-integrity").status == 200).then_some(())
        });
    }
    await_three_voters(&cluster, STREAM);
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.await_formed();
    for node in 0..3 {
        cluster.await_depth(node, STREAM, 3);
        assert_eq!(texts_of(&read_from_start(&cluster, node, 3)), texts);
    }
}

#[test]
fn only_member_is_salvaged_without_reusing_offsets() {
    let builder = ClusterBuilder::new().set("journal.scrub_rate", "0");
    let mut cluster = start(builder, table! { "x-initial-cluster-size" => 1 });
    publish_each(&cluster, &["before", DAMAGED, "after"]);
    corrupt(&cluster, 0, DAMAGED);
    cluster.node(0).restart();
    cluster.await_depth(1, STREAM, 2);
    publish_each(&cluster, &["new"]);
    let deliveries = read_from_start(&cluster, 1, 3);
    assert_eq!(texts_of(&deliveries), ["before", "after", "new"]);
    let offsets = offsets_of(&deliveries);
    assert!(
        offsets[0] == 0 && offsets[1] >= 2 && offsets[2] > offsets[1].max(1 << 29),
        "{offsets:?}"
    );

    cluster.node(0).restart();
    cluster.await_depth(0, STREAM, 3);
    assert_eq!(retained(&cluster, 0), 3);
    assert_eq!(offsets_of(&read_from_start(&cluster, 0, 3)), offsets);
    // A consumer that asks for the lost message starts at the next one.
    let next = subscribe(&cluster, 0, 1, &starting_at(1)).await_delivery(1).unwrap();
    assert_eq!(next.text(), "after");
}

#[test]
fn forced_shrink_does_not_reuse_the_offsets_of_lost_messages() {
    let mut cluster = start(ClusterBuilder::new(), table! {});
    publish(&cluster, 0, 0..5);
    set_offset(&cluster, 0, "reader", 5);
    cluster.await_replicated(0, STREAM);
    // The stream then loses its majority with one node, while the metadata keeps its own.
    change_member(&cluster, "delete_member", 1);
    cluster.node(0).kill();
    let arguments = ["force_shrink", STREAM, "leveret@n2", "--force"];
    until("the stream is shrunk", || leveretctl(&cluster.api(2), &arguments).code == 0);
    until("offsets are skipped", || {
        cluster.queue_info(2, STREAM)["next_offset"].as_u64() > Some(1 << 30)
    });
    publish_all(&mut cluster.channel(1), [(Properties::persistent(), "new".to_owned())]);
    await_tracked(&cluster, 1, 5, 1);
    let next = subscribe(&cluster, 1, 1, &starting_at(9)).await_delivery(1).unwrap();
    assert_eq!(next.text(), "new");
}

#[test]
fn recovery_from_one_node_does_not_reuse_the_offsets_of_lost_messages() {
    let mut cluster = start(ClusterBuilder::new().set("cluster.name", "shop"), table! {});
    publish(&cluster, 0, 0..5);
    cluster.await_replicated(0, STREAM);
    cluster.node(2).stop();
    publish(&cluster, 0, 5..10);
    cluster.node(0).kill();
    cluster.node(1).kill();
    let options = cluster.node(2).command_line();
    let mut arguments = vec!["recover-metadata", "--from-this-node", "--confirm", "shop"];
    arguments.extend(options.iter().map(String::as_str));
    let output = run_leveret(&arguments);
    assert!(output.status.success(), "{output:?}");
    cluster.start(2);
    cluster.await_depth(2, STREAM, 5);
    publish_all(&mut cluster.channel(2), [(Properties::persistent(), "new".to_owned())]);
    let next = subscribe(&cluster, 2, 1, &starting_at(10)).await_delivery(1).unwrap();
    assert_eq!(next.text(), "new");
}

#[test]
fn restored_messages_keep_their_offsets() {
    let source = start(ClusterBuilder::new(), table! {});
    set_policy(&source, &json!({ "max-length-bytes": 1_500_000 }));
    // The retained messages fill more than one page of the backup.
    publish(&source, 0, 0..2000);
    let first = 2000 - await_trimmed(&source, 1500);
    assert_eq!(source.api(1).delete("policies/%2F/retention").status, 204);
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("backup");
    let output = leveretctl(&source.api(1), &["backup", path.to_str().unwrap()]);
    assert!(output.stdout.contains(&format!("messages\t{}\n", 2000 - first)), "{output:?}");
    drop(source);

    let mut target = ClusterBuilder::new().size(1).start();
    let output = leveretctl(&target.api(0), &["restore", path.to_str().unwrap()]);
    assert_eq!(output.code, 0, "{output:?}");
    target.node(0).kill_and_restart();
    publish(&target, 0, 2000..2001);
    assert_eq!(retained(&target, 0), 2001 - first);
    assert_replays(&target, 0, first..2000);
    let next = subscribe(&target, 0, 1, &starting_at(2500)).await_delivery(1).unwrap();
    assert_eq!(next.text(), body(2000));
}

#[test]
fn restored_stream_never_reuses_an_offset() {
    let directory = tempfile::tempdir().unwrap();
    let run = |cluster: &Cluster, command: &str, file: u64| {
        let path = directory.path().join(file.to_string());
        let output = leveretctl(&cluster.api(0), &[command, path.to_str().unwrap()]);
        assert_eq!(output.code, 0, "{output:?}");
    };
    let mut cluster = start(ClusterBuilder::new().size(1), table! {});
    set_offset(&cluster, 0, "reader", 0);
    let mut resume_at = 0;
    // Each round loses a message. The stream is empty in the first two backups, and the last backup
    // is restored twice.
    for (round, (file, is_new, kept)) in
        (0..).zip([(0, true, 0), (1, true, 0), (2, true, 1), (2, false, 1)])
    {
        if is_new {
            publish(&cluster, 0, 0..kept);
            run(&cluster, "backup", file);
        }
        let mut client = subscribe(&cluster, 0, 10, &table! {});
        publish(&cluster, 0, round..round + 1);
        let lost = client.await_delivery(1).unwrap().offset();
        assert!(lost >= resume_at, "round {round} reuses offset {lost}");
        resume_at = lost + 1;
        cluster = ClusterBuilder::new().size(1).start();
        run(&cluster, "restore", file);
        await_tracked(&cluster, 0, 0, kept);
    }
    let start = starting_at(i64::try_from(resume_at).unwrap());
    let mut client = subscribe(&cluster, 0, 10, &start);
    publish(&cluster, 0, 9..10);
    assert_eq!(client.await_delivery(1).unwrap().text(), body(9));
}
