//! Journal pairs under crashes, pauses and partitions, in a cluster of two nodes and a
//! witness.

use std::time::{Duration, Instant};

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::ctl::leveretctl;
use e2e::pair::{
    activation_sequences, await_active, await_in_sync, await_state, declare_pair_queue,
    journal_info, journal_state, start_pair,
};
use e2e::table;
use e2e::wait::{scaled_count, until};
use e2e::workload::{Workload, WorkloadReport, WorkloadSpec};
use serde_json::json;

use crate::formation::unwritten_bytes;
use crate::statistics::metric;

/// Time allowed for consuming the remaining messages once publishing stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

fn workload_spec(
    cluster: &Cluster,
    publisher_nodes: &[usize],
    consumer_nodes: &[usize],
) -> WorkloadSpec {
    let addresses =
        |nodes: &[usize]| nodes.iter().map(|node| cluster.amqp(*node)).collect::<Vec<_>>();
    WorkloadSpec {
        rate: scaled_count(1000, 5000) as u32,
        timeout: Duration::from_secs(8),
        ..WorkloadSpec::new("q", &addresses(publisher_nodes), &addresses(consumer_nodes))
    }
}

/// Starts a workload on a new queue, so that it gets no messages of an earlier workload.
fn start_load(
    cluster: &Cluster,
    queue: &str,
    publisher_nodes: &[usize],
    consumer_nodes: &[usize],
) -> Workload {
    let mut client = cluster.channel(publisher_nodes[0]);
    client.declare_queue(1, queue, DURABLE, &table! { "x-journal" => "j" }).unwrap();
    let spec = workload_spec(cluster, publisher_nodes, consumer_nodes);
    WorkloadSpec { queue: queue.to_owned(), ..spec }.start()
}

fn verify(report: &WorkloadReport) {
    report.assert_valid();
}

#[test]
fn pair_survives_crashes_of_the_active_node() {
    let mut cluster = start_pair(ClusterBuilder::new());
    e2e::scenarios!(
        backup_takes_over_when_active_node_crashes_under_load(&mut cluster),
        repeated_failovers_lose_no_messages(&mut cluster),
    );
}

fn backup_takes_over_when_active_node_crashes_under_load(cluster: &mut Cluster) {
    let load = start_load(cluster, "takeover", &[1], &[1]);
    load.await_more_confirms(scaled_count(300, 5000));
    let started_at = Instant::now();
    cluster.kill(0);
    load.await_more_confirms(scaled_count(300, 5000));
    let ended_at = Instant::now();
    let report = load.finish(DRAIN_TIMEOUT);
    verify(&report);
    let gap = report.longest_gap_in(started_at, ended_at);
    eprintln!("longest gap when the active node was killed: {gap:?}");
    assert!(gap < Duration::from_secs(10), "{gap:?}");
    assert_eq!(journal_state(cluster, 1).as_deref(), Some("active_unreplicated"));
    cluster.start(0);
    await_in_sync(cluster, 1);
}

/// Node 1 is active at first, and the clients are connected to it.
fn repeated_failovers_lose_no_messages(cluster: &mut Cluster) {
    let load = start_load(cluster, "failovers", &[1, 0], &[1, 0]);
    for round in 1..=scaled_count(1, 50) {
        let active = round % 2;
        load.await_more_confirms(300);
        cluster.kill(active);
        load.await_more_confirms(300);
        cluster.start(active);
        await_in_sync(cluster, 1 - active);
    }
    verify(&load.finish(DRAIN_TIMEOUT));
}

#[test]
fn pair_survives_failures_of_the_backup_and_switches_over() {
    let mut cluster = start_pair(ClusterBuilder::new());
    e2e::scenarios!(
        frozen_backup_delays_confirms_until_timeout(&mut cluster),
        crashed_backup_resyncs_after_restart(&mut cluster),
        clean_stop_switches_over(&mut cluster),
    );
}

/// Confirms are delayed only until the active node continues without the unresponsive backup.
fn frozen_backup_delays_confirms_until_timeout(cluster: &mut Cluster) {
    // Without a consumer, every confirm waits for both disks.
    let load = start_load(cluster, "frozen-backup", &[0], &[]);
    load.await_more_confirms(300);
    let started_at = Instant::now();
    cluster.pause(1);
    await_state(cluster, 0, &["active_unreplicated"]);
    load.await_more_confirms(300);
    let ended_at = Instant::now();
    cluster.resume(1);
    await_in_sync(cluster, 0);
    let report = load.finish(DRAIN_TIMEOUT);
    verify(&report);
    let gap = report.longest_gap_in(started_at, ended_at);
    eprintln!("longest gap when the backup was paused: {gap:?}");
    assert!((Duration::from_millis(100)..Duration::from_secs(6)).contains(&gap), "{gap:?}");
}

fn crashed_backup_resyncs_after_restart(cluster: &mut Cluster) {
    let load = start_load(cluster, "crashed-backup", &[0], &[0]);
    load.await_more_confirms(300);
    let (coordinated, local) = activation_sequences(cluster, 0);
    assert_eq!(coordinated, local);
    let started_at = Instant::now();
    cluster.kill(1);
    load.await_more_confirms(300);
    let ended_at = Instant::now();
    await_state(cluster, 0, &["active_unreplicated"]);
    // The activation sequence is incremented, so the backup's stale copy cannot become active.
    let incremented = activation_sequences(cluster, 0);
    assert!(incremented.0 == incremented.1 && incremented.0 > coordinated, "{incremented:?}");
    cluster.start(1);
    await_in_sync(cluster, 0);
    load.await_more_confirms(300);
    // Reattaching the backup does not increment the sequence.
    assert_eq!(activation_sequences(cluster, 0), incremented);
    let report = load.finish(DRAIN_TIMEOUT);
    verify(&report);
    eprintln!(
        "longest gap when the backup was killed: {:?}",
        report.longest_gap_in(started_at, ended_at)
    );
}

fn clean_stop_switches_over(cluster: &mut Cluster) {
    let load = start_load(cluster, "switchover", &[1], &[1]);
    load.await_more_confirms(300);
    let started_at = Instant::now();
    cluster.node(0).stop();
    load.await_more_confirms(300);
    let ended_at = Instant::now();
    await_active(cluster, 1);
    let report = load.finish(DRAIN_TIMEOUT);
    verify(&report);
    eprintln!(
        "longest gap during a clean switchover: {:?}",
        report.longest_gap_in(started_at, ended_at)
    );
    cluster.start(0);
    await_in_sync(cluster, 1);
}

/// ARTEMIS-3340: the node that starts first has a stale copy and must not activate it.
#[test]
fn artemis_3340_a_stale_primary_that_starts_first_waits_for_the_newer_copy() {
    let mut cluster = start_pair(ClusterBuilder::new());
    let mut client = cluster.channel(0);
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "q", "with both").unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked(), [1]);
    assert_eq!(activation_sequences(&cluster, 0), (1, 1));
    drop(client);
    cluster.kill(0);
    await_active(&cluster, 1);
    assert_eq!(activation_sequences(&cluster, 1), (2, 2));
    let mut client = cluster.channel(1);
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "q", "with the backup alone").unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked(), [1]);
    drop(client);
    cluster.node(1).stop();
    // Start the stale node first.
    cluster.spawn(0);
    cluster.await_formed();
    await_state(&cluster, 0, &["discovering"]);
    assert_eq!(activation_sequences(&cluster, 0), (2, 1));
    cluster.start(1);
    await_active(&cluster, 1);
    await_in_sync(&cluster, 1);
    await_state(&cluster, 0, &["in_sync"]);
    assert_eq!(activation_sequences(&cluster, 0), (3, 3));
    let mut client = cluster.channel(0);
    assert_eq!(client.await_get(1, "q").text(), "with both");
    assert_eq!(client.await_get(1, "q").text(), "with the backup alone");
}

/// Runs `leveretctl`, which must succeed, and prints the command and its output.
fn run_and_print(cluster: &Cluster, node: usize, args: &[&str]) -> String {
    let output = leveretctl(&cluster.api(node), args);
    assert_eq!(output.code, 0, "{output:?}");
    eprintln!("$ leveretctl --url http://n{node}:15672 {}\n{}", args.join(" "), output.stdout);
    output.stdout
}

/// ARTEMIS-3430: the active node claims the next activation sequence and exits before writing it to
/// its state file. Without operator action, the backup repairs the claim, activates and increments
/// the sequence again, which marks the first node's copy as stale.
#[test]
fn artemis_3430_backup_repairs_unpersisted_claim() {
    let mut cluster = start_pair(ClusterBuilder::new());
    publish(&mut cluster, 0, "with both");
    let list = ["activation", "list"];
    run_and_print(&cluster, 0, &list);
    // Make further writes of the state file fail on n0.
    let journals = cluster.node(0).directory.join("journals");
    let journal_dir = std::fs::read_dir(journals).unwrap().next().unwrap().unwrap().path();
    let blocker = journal_dir.join("activation.new");
    std::fs::create_dir(&blocker).unwrap();
    cluster.kill(1);
    let status = cluster.node(0).await_exit();
    assert!(!status.success(), "a failed write stops the node: {status}");
    let log = cluster.node(0).log();
    assert!(log.contains("failed to write sequence 2 to the state file"), "{log}");
    // The witness reports the uncommitted claim as a negative sequence.
    run_and_print(&cluster, 2, &["journal", "list"]);
    assert_eq!(journal_info(&cluster, 2).unwrap()["coordinated_sequence"], -2);
    cluster.spawn(1);
    cluster.await_formed();
    await_active(&cluster, 1);
    assert_eq!(activation_sequences(&cluster, 1), (3, 3));
    run_and_print(&cluster, 1, &list);
    let counts = &journal_info(&cluster, 1).unwrap()["here"]["counts"];
    assert_eq!(
        (&counts["peer_claim_repairs"], &counts["own_claim_repairs"]),
        (&1.into(), &0.into())
    );
    assert_eq!(metric(&cluster, 1, "leveret_journal_peer_claim_repairs_total", ""), 1);
    publish(&mut cluster, 1, "with n1 alone");
    // n0 restarts with sequence 1.
    std::fs::remove_dir(&blocker).unwrap();
    cluster.start(0);
    await_in_sync(&cluster, 1);
    await_state(&cluster, 0, &["in_sync"]);
    run_and_print(&cluster, 0, &list);
    assert_eq!(
        (activation_sequences(&cluster, 0), activation_sequences(&cluster, 1)),
        ((3, 3), (3, 3))
    );
    cluster.kill(1);
    await_active(&cluster, 0);
    assert_eq!(activation_sequences(&cluster, 0), (4, 4));
    run_and_print(&cluster, 0, &list);
    until("n0 is reported as active", || {
        journal_info(&cluster, 0).is_some_and(|journal| journal["active"] == "leveret@n0")
    });
    let mut client = cluster.channel(0);
    assert_eq!(client.await_get(1, "q").text(), "with both");
    assert_eq!(client.await_get(1, "q").text(), "with n1 alone");
}

#[test]
fn pair_recovers_from_replication_link_partition() {
    let cluster = start_pair(ClusterBuilder::new().proxied());
    let load = workload_spec(&cluster, &[0], &[0]).start();
    load.await_more_confirms(300);
    let started_at = Instant::now();
    cluster.cut(0, 1, true);
    cluster.cut(1, 0, true);
    load.await_more_confirms(300);
    let ended_at = Instant::now();
    // If n1 leads the metadata group, n0 also loses its lease, and either node may become active.
    let is_unreplicated =
        |node| journal_state(&cluster, node).as_deref() == Some("active_unreplicated");
    until("one node is active without a backup", || is_unreplicated(0) || is_unreplicated(1));
    cluster.cut(0, 1, false);
    cluster.cut(1, 0, false);
    let is_replicated =
        |node| journal_state(&cluster, node).as_deref() == Some("active_replicated");
    until("replication has resumed", || is_replicated(0) || is_replicated(1));
    let report = load.finish(DRAIN_TIMEOUT);
    verify(&report);
    eprintln!(
        "longest gap when the link was cut: {:?}",
        report.longest_gap_in(started_at, ended_at)
    );
}

#[test]
fn a_frozen_active_node_confirms_nothing_that_its_successor_lacks() {
    let mut cluster = start_pair(ClusterBuilder::new());
    let load = workload_spec(&cluster, &[0, 1], &[1, 0]).start();
    load.await_more_confirms(300);
    cluster.pause(0);
    await_active(&cluster, 1);
    load.await_more_confirms(300);
    cluster.resume(0);
    await_in_sync(&cluster, 1);
    load.await_more_confirms(200);
    verify(&load.finish(DRAIN_TIMEOUT));
}

#[test]
fn backup_can_be_added_and_removed_under_load() {
    let mut cluster = ClusterBuilder::new().set_on(2, "node.role", "witness").start();
    let created = cluster.api(0).put("journals/j", &json!({ "node": "n0" }));
    assert_eq!(created.status, 201, "{}", created.text());
    await_state(&cluster, 0, &["unpaired"]);
    declare_pair_queue(&mut cluster, 0);
    let load = workload_spec(&cluster, &[0], &[0]).start();
    load.await_more_confirms(300);
    let set = cluster.api(1).put("journals/j/backup", &json!({ "node": "n1" }));
    assert_eq!(set.status, 204, "{}", set.text());
    await_in_sync(&cluster, 0);
    assert_eq!(activation_sequences(&cluster, 0), (1, 1));
    load.await_more_confirms(300);
    let removed = cluster.api(0).delete("journals/j/backup");
    assert_eq!(removed.status, 204, "{}", removed.text());
    await_state(&cluster, 0, &["active_unreplicated"]);
    assert_eq!(activation_sequences(&cluster, 0), (2, 2));
    load.await_more_confirms(300);
    let report = load.finish(DRAIN_TIMEOUT);
    verify(&report);
    assert_eq!((report.nacked, report.unknown, report.duplicates), (0, 0, 0), "{report}");
    until("the former backup no longer reports a local copy", || {
        journal_info(&cluster, 1).is_some_and(|journal| journal["here"].is_null())
    });
}

fn publish(cluster: &mut Cluster, node: usize, text: &str) {
    let mut client = cluster.channel(node);
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "q", text).unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked(), [1]);
}

/// When the node with the newest copy is lost, one command activates the older copy after warning
/// about the data loss. If the newer copy returns, it is blocked.
#[test]
fn operator_can_force_activation_of_stale_copy() {
    let mut cluster = start_pair(ClusterBuilder::new());
    publish(&mut cluster, 0, "with both");
    cluster.kill(0);
    await_active(&cluster, 1);
    publish(&mut cluster, 1, "with the backup alone");
    cluster.kill(1);
    cluster.spawn(0);
    cluster.await_formed();
    await_state(&cluster, 0, &["discovering"]);
    // The health check explains why the journal is not served.
    let check = leveretctl(&cluster.api(0), &["check_if_journals_are_served"]);
    assert_eq!(check.code, 69, "{check:?}");
    assert!(check.error.contains("may activate: start leveret@n1"), "{}", check.error);
    let stale = "leveret@n0: its copy is stale: it has sequence 1, but 2 is required";
    assert!(check.error.contains(stale), "{}", check.error);
    let list = leveretctl(&cluster.api(0), &["activation", "list"]);
    assert_eq!(list.code, 0, "{list:?}");
    assert!(list.stdout.contains("j\t2\t"), "{}", list.stdout);
    // A crashed node holds the lock until its lease expires.
    until("the lock is free", || {
        let activation = cluster.api(0).get("activation/j").json();
        activation["lock"].is_null()
    });
    let set = ["activation", "set", "--journal", "j", "--coordinated", "--to", "1"];
    let refused = leveretctl(&cluster.api(0), &set);
    assert_eq!(refused.code, 65, "{refused:?}");
    assert!(refused.error.contains("confirmed under sequence 2"), "{}", refused.error);
    let forced = [&set[..], &["--force", "--confirm", "j"]].concat();
    let forced = leveretctl(&cluster.api(0), &forced);
    assert_eq!(forced.code, 0, "{forced:?}");
    assert!(forced.stdout.contains("coordinated sequence from 2 to 1"), "{}", forced.stdout);
    await_active(&cluster, 0);
    assert_eq!(activation_sequences(&cluster, 0), (2, 2));
    until("n0 is reported as active", || {
        journal_info(&cluster, 0).is_some_and(|journal| journal["active"] == "leveret@n0")
    });
    let mut client = cluster.channel(0);
    assert_eq!(client.await_get(1, "q").text(), "with both");
    // The copy on n1 has a divergent history, even though its sequence is the same.
    cluster.start(1);
    await_state(&cluster, 1, &["blocked"]);
    assert_eq!(metric(&cluster, 1, "leveret_journal_blocked", ""), 1);
    let reason = journal_info(&cluster, 1).unwrap()["here"]["reason"].clone();
    assert_eq!(reason, "the copy is newer than the coordinated sequence");
    // The blocked copy is not in use, so its sequence can be set. Its history stays the same.
    let local = ["activation", "set", "--journal", "j", "--local", "--node", "n1", "--to", "1"];
    let set = leveretctl(&cluster.api(0), &[&local[..], &["--force", "--confirm", "j"]].concat());
    assert_eq!(set.code, 0, "{set:?}");
    assert!(set.stdout.contains("on leveret@n1 from 2 to 1"), "{}", set.stdout);
    // The copy now counts as a stale copy of the previous incarnation and is replaced by an initial
    // sync.
    await_in_sync(&cluster, 0);
    await_state(&cluster, 1, &["in_sync"]);
    assert_eq!(activation_sequences(&cluster, 1), (2, 2));
    // While the journal is active, neither the active copy's sequence nor the coordinated sequence
    // can be set.
    for (args, code) in [
        (["activation", "set", "--journal", "j", "--local", "--to", "0"], 75),
        (["activation", "set", "--journal", "j", "--coordinated", "--to", "2"], 75),
    ] {
        let refused =
            leveretctl(&cluster.api(0), &[&args[..], &["--force", "--confirm", "j"]].concat());
        assert_eq!(refused.code, code, "{refused:?}");
    }
}

#[test]
fn batches_for_a_lost_backup_are_discarded() {
    let setup = ClusterBuilder::new().set("cluster.silence_timeout", "60s");
    let mut cluster = start_pair(setup.set("journal.backup_timeout", "6s"));
    let mut clients: Vec<_> = (0..12).map(|_| cluster.channel(0)).collect();
    cluster.pause(1);
    for client in &mut clients {
        client.publish_to_queue(1, "q", vec![0; 2 << 20]).unwrap();
        client.flush().unwrap();
    }
    until("the link has a backlog", || unwritten_bytes(&cluster, 0) > 8 << 20);
    until("the backup is lost", || cluster.node(0).log().contains("lost the backup"));
    assert!(unwritten_bytes(&cluster, 0) < 6 << 20);
}

/// The witness is the first node, so it bootstraps and leads the metadata group. Its failure is
/// detected only after the lease has lapsed.
#[test]
fn silent_metadata_leader_does_not_close_healthy_pair() {
    let setup = ClusterBuilder::new().set("cluster.silence_timeout", "3s");
    let mut cluster = setup.set_on(0, "node.role", "witness").start();
    let created = cluster.api(1).put("journals/j", &json!({ "node": "n1", "backup": "n2" }));
    assert_eq!(created.status, 201, "{}", created.text());
    await_in_sync(&cluster, 1);
    declare_pair_queue(&mut cluster, 1);
    let load = workload_spec(&cluster, &[1, 2], &[2, 1]).start();
    load.await_more_confirms(200);
    let sequences = activation_sequences(&cluster, 1);
    cluster.pause(0);
    until("the queues resume", || cluster.node(1).log().contains("resuming the queues"));
    load.await_more_confirms(200);
    cluster.resume(0);
    cluster.await_formed();
    load.await_more_confirms(200);
    let report = load.finish(DRAIN_TIMEOUT);
    verify(&report);
    assert_eq!((report.nacked, report.unknown, report.duplicates), (0, 0, 0), "{report}");
    assert_eq!(activation_sequences(&cluster, 1), sequences);
}
