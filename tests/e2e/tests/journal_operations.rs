//! Operator procedures for journal pairs: drain, failback and manual recovery from losses that
//! automatic failover cannot handle.

use std::fs;
use std::process::Command;

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::content::Properties;
use e2e::ctl::leveretctl;
use e2e::node::{self, Node};
use e2e::pair::{
    SYNC_TIMEOUT, activation_sequences, await_active, await_in_sync, await_state, journal_info,
    journal_state, start_pair,
};
use e2e::table;
use e2e::wait::{scaled_count, until, until_some_within};
use e2e::workload::{Workload, WorkloadSpec};

fn persistent() -> Properties {
    Properties::persistent()
}

fn publish(cluster: &Cluster, node: usize, text: &str) {
    let mut client = cluster.channel(node);
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "q", text).unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked(), [1]);
}

/// Waits until node `observer` reports the journal as active on `active_node`.
fn await_served(cluster: &Cluster, observer: usize, active_node: &str) {
    until_some_within(SYNC_TIMEOUT, "the journal is active on the expected node", || {
        journal_info(cluster, observer).filter(|journal| journal["active"] == active_node)
    });
}

fn journal_counter(cluster: &Cluster, node: usize, name: &str) -> i64 {
    let journal = journal_info(cluster, node).expect("the node responds");
    journal["here"]["counts"][name].as_i64().expect("the counter exists")
}

/// Fetches the next message of queue `q` through `node` and asserts its body.
fn assert_next_message(cluster: &Cluster, node: usize, expected: &str) {
    let mut client = cluster.channel(node);
    assert_eq!(client.await_get(1, "q").text(), expected);
}

fn start_load(cluster: &Cluster, node: usize) -> Workload {
    let addresses = [cluster.amqp(node)];
    let rate = scaled_count(1000, 5000) as u32;
    WorkloadSpec { rate, ..WorkloadSpec::new("q", &addresses, &addresses) }.start()
}

#[test]
fn drained_node_switches_over_and_can_be_forgotten() {
    let mut cluster = start_pair(ClusterBuilder::new());
    let load = start_load(&cluster, 1);
    load.await_more_confirms(300);
    let drained = leveretctl(&cluster.api(0), &["drain", "leveret@n0"]);
    assert_eq!(drained.code, 0, "{drained:?}");
    assert!(drained.stdout.contains("journals moved\t1\n"), "{}", drained.stdout);
    await_active(&cluster, 1);
    await_in_sync(&cluster, 1);
    load.await_more_confirms(300);
    let report = load.finish(SYNC_TIMEOUT);
    report.assert_valid();
    assert_eq!(journal_counter(&cluster, 0, "switchovers"), 1);
    // A node without journals can be drained too.
    let witness = leveretctl(&cluster.api(2), &["drain", "leveret@n2"]);
    assert!(witness.stdout.contains("journals moved\t0\n"), "{witness:?}");
    // n1 has a complete copy, so n0 can be forgotten.
    assert!(cluster.node(0).stop().success());
    await_state(&cluster, 1, &["active_unreplicated"]);
    cluster.await_down(1, 0);
    let forgotten = leveretctl(&cluster.api(1), &["forget_cluster_node", "leveret@n0"]);
    assert_eq!(forgotten.code, 0, "{forgotten:?}");
    let status = journal_info(&cluster, 1).unwrap();
    assert_eq!(
        (status["nodes"].as_array().map(Vec::len), &status["paired"]),
        (Some(1), &true.into())
    );
    publish(&cluster, 1, "still available");
    // A journal without a backup does not prevent maintenance.
    for command in ["check_if_journals_are_in_sync", "drain"] {
        let output = leveretctl(&cluster.api(1), &[command]);
        assert_eq!(output.code, 0, "{output:?}");
    }
}

#[test]
fn the_only_current_copy_is_protected() {
    let mut cluster = start_pair(ClusterBuilder::new());
    e2e::scenarios!(
        a_node_with_the_only_newest_copy_is_not_forgotten(&mut cluster),
        the_last_copy_of_a_journal_is_not_given_up_by_accident(&mut cluster),
    );
}

fn a_node_with_the_only_newest_copy_is_not_forgotten(cluster: &mut Cluster) {
    cluster.kill(1);
    await_state(cluster, 0, &["active_unreplicated"]);
    publish(cluster, 0, "n0 alone");
    let critical = leveretctl(&cluster.api(0), &["check_if_node_is_quorum_critical"]);
    assert_eq!(critical.code, 69, "{critical:?}");
    cluster.kill(0);
    cluster.start(1);
    await_state(cluster, 1, &["discovering"]);
    let refused = leveretctl(&cluster.api(1), &["forget_cluster_node", "leveret@n0"]);
    assert_eq!(refused.code, 65, "{refused:?}");
    assert!(refused.error.contains("'j'"), "{}", refused.error);
    cluster.start(0);
    await_in_sync(cluster, 0);
    assert_next_message(cluster, 0, "n0 alone");
}

fn the_last_copy_of_a_journal_is_not_given_up_by_accident(cluster: &mut Cluster) {
    publish(cluster, 0, "kept");
    cluster.kill(0);
    until("the failed node is removed", || {
        cluster.api(2).delete("journals/j/backup").status == 204
    });
    await_active(cluster, 1);
    assert_eq!(cluster.channel(1).await_get(1, "q").text(), "kept");

    assert!(cluster.node(1).stop().success());
    let directory = &cluster.node(1).directory;
    let refused = Command::new(node::binary()).arg("reincarnate").arg(directory).output().unwrap();
    assert!(!refused.status.success(), "{refused:?}");
}

/// The activation sequence starts at 1, becomes 2 on failover and 3 on failback, and then stays
/// there.
#[test]
fn journal_fails_back_to_preferred_node_once() {
    let mut cluster = start_pair(ClusterBuilder::new().set("journal.allow_failback", "true"));
    assert_eq!(activation_sequences(&cluster, 0), (1, 1));
    let load = start_load(&cluster, 1);
    load.await_more_confirms(300);
    cluster.kill(0);
    await_active(&cluster, 1);
    assert_eq!(activation_sequences(&cluster, 1), (2, 2));
    load.await_more_confirms(300);
    cluster.start(0);
    await_in_sync(&cluster, 0);
    await_state(&cluster, 1, &["in_sync"]);
    load.await_more_confirms(300);
    assert_eq!(
        (activation_sequences(&cluster, 0), activation_sequences(&cluster, 1)),
        ((3, 3), (3, 3))
    );
    assert_eq!(
        (journal_counter(&cluster, 1, "failbacks"), journal_counter(&cluster, 1, "switchovers")),
        (1, 1)
    );
    assert_eq!(crate::statistics::metric(&cluster, 1, "leveret_journal_failbacks_total", ""), 1);
    // n1 stays in sync but is not the primary, so no further switchover may happen.
    let target = load.confirmed() + scaled_count(500, 2000);
    until("more messages are confirmed without a switchover", || {
        assert_eq!(activation_sequences(&cluster, 0), (3, 3));
        load.confirmed() > target
    });
    load.finish(SYNC_TIMEOUT).assert_valid();
    assert_eq!(journal_counter(&cluster, 0, "switchovers"), 0);
    assert_eq!(journal_state(&cluster, 0).as_deref(), Some("active_replicated"));
}

/// Deletes everything in the node's data directory except its named journals.
fn delete_metadata(node: &Node) {
    for entry in fs::read_dir(&node.directory).unwrap() {
        let path = entry.unwrap().path();
        if path.file_name().is_some_and(|name| name == "journals") {
            continue;
        }
        if path.is_dir() {
            fs::remove_dir_all(&path).unwrap();
        } else {
            fs::remove_file(&path).unwrap();
        }
    }
}

#[test]
fn adopt_restores_queues_after_total_metadata_loss() {
    let mut cluster = start_pair(ClusterBuilder::new());
    let mut client = cluster.channel(0);
    let arguments = table! { "x-journal" => "j", "x-max-length" => 100_i32 };
    client.declare_queue(1, "bound", DURABLE, &arguments).unwrap();
    client.bind(1, "bound", "amq.topic", "a.*", &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    client.publish(1, "amq.topic", "a.b", &persistent(), "by a binding").unwrap();
    client.publish_to_queue(1, "q", "routed by name").unwrap();
    assert_eq!(client.collect_confirms(1, 2).unwrap().acked(), [1, 2]);
    drop(client);
    // Leave the backup one activation sequence behind before the metadata is lost.
    assert!(cluster.node(1).stop().success());
    await_state(&cluster, 0, &["active_unreplicated"]);
    publish(&cluster, 0, "n0 alone");
    for node in [0, 2] {
        assert!(cluster.node(node).stop().success());
    }
    for node in &cluster.nodes {
        delete_metadata(node);
    }
    for node in 0..3 {
        cluster.spawn(node);
    }
    cluster.await_formed();
    let listed = leveretctl(&cluster.api(1), &["journal", "list_abandoned"]);
    assert_eq!((listed.code, listed.stdout.lines().count()), (0, 2), "{listed:?}");
    let adopt = ["journal", "adopt", "j", "--node", "n1"];
    let refused = leveretctl(&cluster.api(1), &adopt);
    assert_eq!(refused.code, 65, "{refused:?}");
    assert!(refused.error.contains("n0 has sequence 2"), "{}", refused.error);
    let adopt = ["journal", "adopt", "j", "--force", "--confirm", "j"];
    assert_eq!(leveretctl(&cluster.api(1), &adopt[..3]).code, 65);
    let adopted = leveretctl(&cluster.api(1), &adopt);
    assert_eq!(adopted.code, 0, "{adopted:?}");
    assert!(adopted.stdout.contains("node\tleveret@n0\n"), "{}", adopted.stdout);
    await_state(&cluster, 0, &["unpaired"]);
    await_served(&cluster, 0, "leveret@n0");
    assert_next_message(&cluster, 0, "routed by name");
    assert_next_message(&cluster, 0, "n0 alone");
    let mut client = cluster.channel(0);
    assert_eq!(client.await_get(1, "bound").text(), "by a binding");
    // The binding is restored too.
    client.confirm_select(1).unwrap();
    client.publish(1, "amq.topic", "a.c", &persistent(), "once more").unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked(), [1]);
    assert_eq!(client.await_get(1, "bound").text(), "once more");
    // Pair the journal again. The backup's old copy has to be discarded first.
    let paired = leveretctl(&cluster.api(0), &["journal", "set_backup", "j", "leveret@n1"]);
    assert_eq!(paired.code, 0, "{paired:?}");
    await_state(&cluster, 1, &["blocked"]);
    let discard = ["journal", "discard_copy", "j", "--force", "--confirm", "j", "--node", "n1"];
    let discarded = leveretctl(&cluster.api(0), &discard);
    assert_eq!(discarded.code, 0, "{discarded:?}");
    await_in_sync(&cluster, 0);
}

/// The node with the newest copy is lost and the other node's copy is corrupt, so the operator
/// restores a saved copy.
#[test]
fn saved_copy_can_be_restored_as_last_resort() {
    let mut cluster = start_pair(ClusterBuilder::new());
    publish(&cluster, 0, "old");
    cluster.kill(1);
    await_state(&cluster, 0, &["active_unreplicated"]);
    publish(&cluster, 0, "new");
    cluster.start(1);
    await_in_sync(&cluster, 0);
    cluster.kill(1);
    cluster.kill(0);
    let journals = cluster.node(1).directory.join("journals");
    let journal_dir = fs::read_dir(journals).unwrap().next().unwrap().unwrap().path();
    fs::write(journal_dir.join("activation"), b"nonsense").unwrap();
    cluster.spawn(1);
    cluster.await_formed();
    await_state(&cluster, 1, &["discovering"]);
    let inspected = leveretctl(
        &cluster.api(1),
        &["journal", "inspect", journal_dir.to_str().unwrap(), "--even-if-in-use"],
    );
    assert!(inspected.stdout.contains("saved copy\t1-1\tsequence 1\t"), "{inspected:?}");
    // A crashed node holds the lock until its lease expires.
    until("the lock is free", || cluster.api(1).get_json("activation/j")["lock"].is_null());
    let restore = ["journal", "restore_copy", "j", "1"];
    let refused = leveretctl(&cluster.api(1), &restore);
    assert_eq!(refused.code, 65, "{refused:?}");
    assert!(refused.error.contains("all messages confirmed after"), "{}", refused.error);
    let restored =
        leveretctl(&cluster.api(1), &[&restore[..], &["--force", "--confirm", "j"]].concat());
    assert_eq!(restored.code, 0, "{restored:?}");
    await_active(&cluster, 1);
    await_served(&cluster, 1, "leveret@n1");
    assert_eq!(activation_sequences(&cluster, 1), (2, 2));
    assert_next_message(&cluster, 1, "old");
    // n0 returns with a divergent history. Its copy is blocked until the operator discards it.
    cluster.start(0);
    await_state(&cluster, 0, &["blocked"]);
    let discarded =
        leveretctl(&cluster.api(0), &["journal", "discard_copy", "j", "--force", "--confirm", "j"]);
    assert_eq!(discarded.code, 0, "{discarded:?}");
    await_in_sync(&cluster, 1);
}

/// A wiped node rejoins as a new incarnation and becomes the backup without operator action,
/// whatever its previous role.
#[test]
fn wiped_node_rejoins_as_backup() {
    let mut cluster = start_pair(ClusterBuilder::new().set("journal.max_saved_copies", "0"));
    publish(&cluster, 0, "before");
    // Losing the backup causes no failover, unlike losing the active node.
    for wiped in [1, 0] {
        let other = 1 - wiped;
        cluster.kill(wiped);
        await_state(&cluster, other, &["active_unreplicated"]);
        publish(&cluster, other, &format!("without n{wiped}"));
        cluster.node(wiped).wipe();
        let current = activation_sequences(&cluster, other);
        cluster.start(wiped);
        await_in_sync(&cluster, other);
        await_state(&cluster, wiped, &["in_sync"]);
        // The initial sync also transfers the activation sequence.
        assert_eq!(
            (activation_sequences(&cluster, other), activation_sequences(&cluster, wiped)),
            (current, current)
        );
        publish(&cluster, wiped, &format!("with n{wiped} again"));
    }
    // The data has now been copied from the first incarnation of n0 to n1 and back to n0.
    let stale_sequence = activation_sequences(&cluster, 1).1.to_string();
    cluster.kill(1);
    await_active(&cluster, 0);
    publish(&cluster, 0, "n0 alone");
    let mut client = cluster.channel(0);
    for text in ["before", "without n1", "with n1 again", "without n0", "with n0 again", "n0 alone"]
    {
        assert_eq!(client.await_get(1, "q").text(), text);
    }
    drop(client);
    // Wipe the only node with the newest copy. Neither the stale copy nor the empty one may become
    // active, because both lack confirmed messages.
    publish(&cluster, 0, "lost");
    cluster.kill(0);
    cluster.node(0).wipe();
    for node in [0, 1] {
        cluster.spawn(node);
    }
    cluster.await_formed();
    for node in [0, 1] {
        await_state(&cluster, node, &["discovering"]);
    }
    // A crashed node holds the lock until its lease expires, even if it was wiped.
    until("the lock is free", || cluster.api(1).get_json("activation/j")["lock"].is_null());
    let set =
        ["activation", "set", "--journal", "j", "--coordinated", "--to", stale_sequence.as_str()];
    let refused = leveretctl(&cluster.api(1), &set);
    assert_eq!(refused.code, 65, "{refused:?}");
    let forced = leveretctl(&cluster.api(1), &[&set[..], &["--force", "--confirm", "j"]].concat());
    assert_eq!(forced.code, 0, "{forced:?}");
    await_in_sync(&cluster, 1);
}

/// Runs an offline `leveret` subcommand, asserts that it succeeds and returns its output.
fn run_leveret(arguments: &[&str]) -> String {
    let output =
        Command::new(node::binary()).args(arguments).output().expect("failed to run leveret");
    let printed = [&output.stdout[..], &output.stderr[..]].concat();
    let printed = String::from_utf8_lossy(&printed).into_owned();
    assert!(output.status.success(), "{printed}");
    printed
}

/// The copy in a restored data directory may be stale, so the new incarnation does not use it
/// without an operator's decision.
#[test]
fn copy_of_reincarnated_node_is_blocked_until_discarded() {
    let mut cluster = start_pair(ClusterBuilder::new());
    publish(&cluster, 0, "before");
    // Stopping the backup causes no switchover, unlike stopping the active node.
    for node in [1, 0] {
        let other = 1 - node;
        assert!(cluster.node(node).stop().success());
        await_state(&cluster, other, &["active_unreplicated"]);
        let directory = cluster.node(node).directory.display().to_string();
        let printed = run_leveret(&["reincarnate", &directory]);
        assert!(printed.contains("The copy of journal 'j' is quarantined"), "{printed}");
        cluster.start(node);
        await_state(&cluster, node, &["blocked"]);
        let name = format!("n{node}");
        let discarded = leveretctl(
            &cluster.api(other),
            &["journal", "discard_copy", "j", "--force", "--confirm", "j", "--node", &name],
        );
        assert_eq!(discarded.code, 0, "{discarded:?}");
        await_in_sync(&cluster, other);
        publish(&cluster, node, &format!("with n{node}"));
    }
    cluster.kill(1);
    await_active(&cluster, 0);
    publish(&cluster, 0, "n0 alone");
    let mut client = cluster.channel(0);
    for text in ["before", "with n1", "with n0", "n0 alone"] {
        assert_eq!(client.await_get(1, "q").text(), text);
    }
}

/// After `recover-metadata`, the survivor's journals are blocked until `journal adopt` is run.
#[test]
fn survivor_of_majority_loss_can_adopt_its_journals() {
    let mut cluster = start_pair(ClusterBuilder::new().set("cluster.name", "shop"));
    publish(&cluster, 0, "with both");
    assert!(cluster.node(1).stop().success());
    await_state(&cluster, 0, &["active_unreplicated"]);
    publish(&cluster, 0, "n0 alone");
    for node in [0, 2] {
        assert!(cluster.node(node).stop().success());
    }
    let arguments = cluster.node(0).command_line();
    let mut recover = vec!["recover-metadata", "--from-this-node", "--confirm", "shop"];
    recover.extend(arguments.iter().map(String::as_str));
    let printed = run_leveret(&recover);
    assert!(
        printed.contains("Journal 'j' with 1 queues is blocked until an operator runs"),
        "{printed}"
    );
    cluster.start(0);
    await_state(&cluster, 0, &["blocked"]);
    let adopt = ["journal", "adopt", "j", "--node", "n0", "--force", "--confirm", "j"];
    assert_eq!(leveretctl(&cluster.api(0), &adopt[..5]).code, 65);
    let adopted = leveretctl(&cluster.api(0), &adopt);
    assert_eq!(adopted.code, 0, "{adopted:?}");
    await_active(&cluster, 0);
    publish(&cluster, 0, "the survivor");
    let mut client = cluster.channel(0);
    for text in ["with both", "n0 alone", "the survivor"] {
        assert_eq!(client.await_get(1, "q").text(), text);
    }
    drop(client);
    // The other nodes join as new nodes, and the journal gets a backup again.
    for node in [1, 2] {
        cluster.node(node).wipe();
        cluster.spawn(node);
    }
    cluster.await_formed();
    let paired = leveretctl(&cluster.api(0), &["journal", "set_backup", "j", "leveret@n1"]);
    assert_eq!(paired.code, 0, "{paired:?}");
    await_in_sync(&cluster, 0);
    publish(&cluster, 1, "with both again");
    // Until both are promoted, killing n0 could cost the metadata group its majority.
    until("both nodes are voters", || {
        cluster.node(0).log().matches("promoted node to metadata voter").count() == 2
    });
    cluster.kill(0);
    await_active(&cluster, 1);
    await_served(&cluster, 1, "leveret@n1");
    assert_next_message(&cluster, 1, "with both again");
}

#[test]
fn max_saved_copies_is_reloadable() {
    let mut cluster = start_pair(ClusterBuilder::new());
    publish(&cluster, 0, "first");
    cluster.kill(1);
    cluster.node(1).write_config("journal.max_saved_copies = 1\n");
    await_state(&cluster, 0, &["active_unreplicated"]);
    cluster.start(1);
    await_in_sync(&cluster, 0);
    let journals = cluster.node(1).directory.join("journals");
    let journal_dir = fs::read_dir(journals).unwrap().next().unwrap().unwrap().path();
    let saved = || fs::read_dir(journal_dir.join("saved")).map_or(0, Iterator::count);
    assert_eq!(saved(), 1);
    until("the saved copy is listed", || {
        journal_info(&cluster, 1).unwrap()["here"]["saved"][0].is_object()
    });
    cluster.node(1).write_config("journal.max_saved_copies = 0\n");
    cluster.node(1).reload();
    until("the configuration is reloaded", || {
        cluster.node(1).log().contains("configuration reloaded")
    });
    assert_eq!(saved(), 1, "saved copies are pruned only after the next initial sync");
    let remove = leveretctl(&cluster.api(0), &["journal", "remove_backup", "j"]);
    assert_eq!(remove.code, 0, "{remove:?}");
    await_state(&cluster, 0, &["active_unreplicated"]);
    publish(&cluster, 0, "second");
    let set = leveretctl(&cluster.api(0), &["journal", "set_backup", "j", "leveret@n1"]);
    assert_eq!(set.code, 0, "{set:?}");
    await_in_sync(&cluster, 0);
    until("the saved copies are pruned", || saved() == 0);
}
