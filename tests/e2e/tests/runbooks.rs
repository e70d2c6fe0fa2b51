//! Executes the commands in `docs/runbooks` and checks that confirmed messages survive.

use std::fs;

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, SECRET, node_name, quorum_arguments};
use e2e::ctl::leveretctl;
use e2e::pair::SYNC_TIMEOUT;
use e2e::recovery_fixture::{check_health, start_load, start_single};
use e2e::runbook::{DIRECTORY, Runbook, rebuild_node};
use e2e::table;
use e2e::wait::{is_full_run, until, until_ok_within};
use e2e::workload::Workload;

use crate::identity::fill;
use crate::journal_loss::await_three_voters;

/// Runs `test` and fails if it leaves a step of the runbook unexecuted.
fn follow(file: &str, test: impl FnOnce(&mut Runbook)) {
    let mut runbook = Runbook::open(file);
    test(&mut runbook);
    assert!(runbook.pending().is_empty(), "untested steps in {file}: {:?}", runbook.pending());
}

fn await_healthy(cluster: &Cluster) {
    until_ok_within(SYNC_TIMEOUT, || check_health(cluster)).unwrap();
}

/// Runs the cluster checks on every node, where a runbook asks for them.
fn check_cluster(cluster: &Cluster) {
    await_healthy(cluster);
    follow("README.md", |runbook| {
        for node in cluster.reachable() {
            runbook.target(cluster, node);
            runbook.run("Check the cluster");
        }
    });
}

/// Kills `node` before consuming, so that the backlog depends on the newly made copies.
fn assert_survives_loss(cluster: &mut Cluster, node: usize, loads: Vec<Workload>) {
    check_cluster(cluster);
    cluster.kill(node);
    for load in loads {
        load.await_more_confirms(10);
        load.finish(SYNC_TIMEOUT).assert_valid();
    }
}

fn assert_ten_messages(cluster: &Cluster, node: usize) {
    cluster.await_depth(node, "q", 10);
    let mut client = cluster.channel(node);
    for number in 0..10 {
        assert_eq!(client.await_get(1, "q").text(), number.to_string());
    }
}

fn start_light_load(cluster: &Cluster) -> Vec<Workload> {
    start_load(cluster, 100, if is_full_run() { 50 } else { 10 })
}

#[test]
fn every_runbook_has_a_test() {
    for entry in fs::read_dir(DIRECTORY).unwrap() {
        let file = entry.unwrap().file_name().into_string().unwrap();
        if file == "backup-and-restore.md" {
            for step in Runbook::open(&file).pending() {
                let call = format!("run_runbook(\"{step}\"");
                assert!(include_str!("backup.rs").contains(&call), "untested step: {step}");
            }
        } else if file == "kubernetes.md" {
            let test = include_str!("../../packages/chart_test.py");
            for step in Runbook::open(&file).pending() {
                assert!(test.contains(&format!("follow(\"{step}\"")), "untested step: {step}");
            }
        } else if file == "damaged-nodes.md" {
            // This page repeats the commands of two runbooks that are executed.
            let read = |name: &str| fs::read_to_string(format!("{DIRECTORY}/{name}")).unwrap();
            let tested = [read("lost-majority.md"), read("lost-queue.md")].concat();
            for block in read(&file).split("```").skip(1).step_by(2) {
                assert!(tested.contains(block), "untested commands in {file}: {block}");
            }
        } else {
            let call = format!("follow(\"{file}\"");
            assert!(include_str!("runbooks.rs").contains(&call), "untested runbook: {file}");
        }
    }
}

#[test]
fn grown_cluster_survives_its_first_node() {
    follow("grow.md", |runbook| {
        let mut cluster = start_single(ClusterBuilder::new());
        let loads = start_light_load(&cluster);
        runbook.target(&cluster, 0);
        cluster.channel(0).declare_queue(1, "q", DURABLE, &table! {}).unwrap();
        fill(&cluster, 0, "q", 10);
        runbook.set("JOURNAL", "j");
        runbook.set("NEW_NODE", "n1");
        cluster.node(0).set("cluster.secret", SECRET);
        cluster.node(0).restart();
        runbook.run("Open the peer port");
        cluster.spawn(1);
        cluster.start(2);
        for node in [1, 2] {
            runbook.target(&cluster, node);
            assert!(runbook.run("Start the new nodes").contains("leveret@n2"));
        }
        runbook.target(&cluster, 0);
        runbook.run("Give each journal a backup");
        assert_survives_loss(&mut cluster, 0, loads);
        assert_ten_messages(&cluster, 2);
    });
}

#[test]
fn replacement_node_receives_all_messages() {
    follow("replace-node.md", |runbook| {
        let mut cluster = ClusterBuilder::new().size(4).joining_node(3, 1).prepare();
        cluster.spawn(0);
        cluster.spawn(1);
        cluster.start(2);
        let loads = start_light_load(&cluster);
        await_healthy(&cluster);
        runbook.target(&cluster, 1);
        runbook.set("JOURNAL", "j");
        runbook.set("OLD_NODE", "n0");
        runbook.set("NEW_NODE", "n3");
        cluster.kill(0);
        runbook.run("Forget the old node");
        cluster.start(3);
        runbook.target(&cluster, 3);
        assert!(runbook.run("Start the new node").contains("leveret@n3"));
        runbook.target(&cluster, 1);
        runbook.run("Restore the journal pairs");
        assert_survives_loss(&mut cluster, 1, loads);
    });
}

#[test]
fn damaged_node_is_repaired_or_rebuilt() {
    follow("damaged-disk.md", |runbook| {
        let mut cluster = ClusterBuilder::new().single_copy().start();
        let loads = start_light_load(&cluster);
        let directory = cluster.node(0).directory.clone();
        cluster.channel(0).declare_queue(1, "unreplicated", DURABLE, &table! {}).unwrap();
        await_healthy(&cluster);
        cluster.kill(0);
        fs::remove_dir_all(directory.join("journal")).unwrap();
        cluster.start(0);
        check_cluster(&cluster);
        runbook.set("DATA_DIR", &directory);
        runbook.run("Acknowledge a repaired loss");
        until("the loss is acknowledged", || {
            cluster.api(0).get("health/checks/journal-integrity").status == 200
        });

        cluster.kill(0);
        for name in ["identity", "identity.copy"] {
            fs::write(directory.join(name), "damaged").unwrap();
        }
        rebuild_node(runbook, &mut cluster, 0);
        assert_survives_loss(&mut cluster, 1, loads);
    });
}

#[test]
fn queue_and_cluster_are_recovered_from_one_survivor() {
    let mut cluster = ClusterBuilder::new().set("cluster.name", "shop").start();
    follow("lost-queue.md", |runbook| {
        let arguments = table! { "x-queue-type" => "quorum", "x-quorum-initial-group-size" => 1 };
        cluster.channel(0).declare_queue(1, "q", DURABLE, &arguments).unwrap();
        fill(&cluster, 0, "q", 10);
        // With two members, the queue loses its majority while the cluster keeps its own.
        until("the queue has two members", || {
            leveretctl(&cluster.api(0), &["add_member", "q", "leveret@n1"]).code == 0
        });
        cluster.kill(1);
        cluster.await_formed();
        runbook.target(&cluster, 0);
        runbook.set("QUEUE", "q");
        runbook.set("NODE", "n0");
        assert!(runbook.run("Choose the survivor").contains("leveret@n0"));
        runbook.run("Shrink the queue");
        cluster.await_depth(0, "q", 10);
        cluster.start(1);
        runbook.run("Restore redundancy");
        await_three_voters(&cluster, "q");
    });

    follow("lost-majority.md", |runbook| {
        for node in [1, 2] {
            cluster.kill(node);
            cluster.node(node).wipe();
        }
        // A wiped node cannot restore the majority, and names this runbook.
        cluster.spawn(1);
        until("the wiped node names the runbook", || {
            let log = cluster.node(1).log();
            log.lines()
                .any(|line| line.contains("cannot join") && line.contains("lost-majority.md"))
        });
        assert_ne!(leveretctl(&cluster.api(1), &["--timeout", "1", "await_startup"]).code, 0);
        cluster.kill(1);
        cluster.node(1).wipe();
        cluster.node(0).stop();
        let config = cluster.node(0).temp_dir().join("recovery.toml");
        let directory = cluster.node(0).directory.display();
        let text = format!("data_dir = '{directory}'\nnode.name = 'n0'\ncluster.name = 'shop'\n");
        fs::write(&config, text).unwrap();
        runbook.set("CONFIG", config);
        runbook.set("CLUSTER", "shop");
        assert!(runbook.run("Preview the recovery").contains("Recovery plan"));
        runbook.run("Confirm the recovery");
        for node in 0..3 {
            cluster.start(node);
        }
        for node in [2, 1, 0] {
            runbook.target(&cluster, node);
            runbook.run("Start the nodes");
        }
        runbook.run("Restore redundancy");
        await_three_voters(&cluster, "q");
        assert_ten_messages(&cluster, 1);
    });
}

#[test]
fn upgrades_keep_confirmed_messages() {
    follow("upgrade.md", |runbook| {
        let mut cluster = ClusterBuilder::new().start();
        cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
        fill(&cluster, 0, "q", 10);
        let loads = start_light_load(&cluster);
        runbook.target(&cluster, 0);
        runbook.run("Prepare the cluster");
        (0..3).for_each(|node| assert!(cluster.node(node).stop().success()));
        (0..3).for_each(|node| cluster.spawn(node));
        for node in 0..3 {
            runbook.target(&cluster, node);
            runbook.run("Restart all nodes");
        }
        check_cluster(&cluster);

        for node in 0..3 {
            runbook.target(&cluster, node);
            runbook.set("NODE", node_name(node));
            runbook.run("Check that the node can stop");
            runbook.run("Drain the node");
            cluster.node(node).restart();
            runbook.run("Restart the node");
        }
        check_cluster(&cluster);
        assert!(runbook.run("Finalise the upgrade").contains("leveret_0.5.0\tenabled"));
        for load in loads {
            load.finish(SYNC_TIMEOUT).assert_valid();
        }
    });
}
