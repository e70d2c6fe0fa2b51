//! `upgrade`: follows the upgrade runbook from the binary in `OLD_BIN`, under confirmed load.

use std::fs;
use std::path::Path;

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, node_name, quorum_arguments};
use e2e::ctl::leveretctl;
use e2e::pair::{SYNC_TIMEOUT, await_active, await_in_sync};
use e2e::recovery_fixture::{QUORUM_QUEUES, check_health, start_load};
use e2e::runbook::Runbook;
use e2e::table;
use e2e::wait::{until, until_ok_within};
use e2e::workload::{Workload, WorkloadReport};
use serde_json::json;

use crate::Measurement;

const NEW_VERSION: &str = env!("CARGO_PKG_VERSION");

pub(crate) fn measure(backlog: usize) -> Measurement {
    let old = std::env::var_os("OLD_BIN").expect("set OLD_BIN, or run `make upgrade-test`");
    let old = fs::canonicalize(old).expect("find the old binary");
    let new = fs::canonicalize(e2e::node::binary()).expect("find the new binary");
    assert_ne!(old, new, "OLD_BIN is the binary under test");

    let mut cluster = ClusterBuilder::new().prepare();
    for node in &mut cluster.nodes {
        node.binary.clone_from(&old);
        node.spawn();
    }
    cluster.await_formed();
    assert_binaries(&cluster, 0, &old, &new);
    let overview = cluster.api(0).get_json("overview");
    let old_version = overview["product_version"].as_str().expect("version");
    let loads = start_load(&cluster, backlog, 50);
    let mut names = exercise(&cluster, &loads, 0);

    let upgrade = if old_version == "0.3.0" { restart_all } else { restart_in_turn };
    names.extend(upgrade(&mut cluster, &loads, &old, &new));

    for name in &names {
        await_metadata(&cluster, name);
        assert_eq!(cluster.channel(0).await_get(1, name).text(), *name);
    }
    let reports: Vec<_> = loads.into_iter().map(|load| load.finish(SYNC_TIMEOUT)).collect();
    let passed = reports.iter().all(WorkloadReport::is_valid);
    if !passed {
        cluster.save_logs();
    }
    let details: Vec<_> = reports.iter().map(ToString::to_string).collect();
    Measurement {
        summary: format!("from {old_version} to {NEW_VERSION}\n  {}", details.join("\n  ")),
        passed,
    }
}

/// Upgrades from a version with another peer protocol. Returns the names from [`exercise`].
fn restart_all(cluster: &mut Cluster, loads: &[Workload], old: &Path, new: &Path) -> Vec<String> {
    let mut runbook = Runbook::open("upgrade.md");
    runbook.target(cluster, 0);
    runbook.run("Prepare the cluster");

    // An attempt at a rolling upgrade must tell the operator what to do, and harm nothing.
    assert!(cluster.node(2).stop().success(), "the node did not stop cleanly");
    cluster.node(2).binary = new.into();
    cluster.spawn(2);
    for node in [0, 2] {
        cluster.node(node).await_log("Stop all nodes, and start them with the same version");
    }

    for node in &mut cluster.nodes {
        assert!(node.stop().success(), "the node did not stop cleanly");
        node.binary = new.into();
    }
    (0..3).for_each(|node| cluster.spawn(node));
    for node in 0..3 {
        runbook.target(cluster, node);
        assert!(runbook.run("Restart all nodes").contains(NEW_VERSION), "wrong version");
    }
    assert_binaries(cluster, 3, old, new);
    exercise(cluster, loads, 1)
}

/// Performs a rolling upgrade. Returns the names from [`exercise`].
fn restart_in_turn(
    cluster: &mut Cluster,
    loads: &[Workload],
    old: &Path,
    new: &Path,
) -> Vec<String> {
    let mut runbook = Runbook::open("upgrade.md");
    let mut names = Vec::new();
    for node in 0..3 {
        eprintln!("upgrading {}", node_name(node));
        runbook.target(cluster, node);
        runbook.set("NODE", node_name(node));
        runbook.run("Check that the node can stop");
        runbook.run("Drain the node");
        assert!(cluster.node(node).stop().success(), "the node did not stop cleanly");
        await_progress(loads);
        cluster.node(node).binary = new.into();
        cluster.start(node);
        assert!(runbook.run("Restart the node").contains(NEW_VERSION), "wrong version");
        assert_binaries(cluster, node + 1, old, new);
        names.extend(exercise(cluster, loads, node + 1));
        if node == 0 {
            // The old version has replicated the pair to the new version. Reverse the direction.
            run_until_success(cluster, 1, &["drain", "leveret@n1"]);
            await_active(cluster, 0);
            cluster.node(1).stop();
            cluster.start(1);
            await_in_sync(cluster, 0);
            await_progress(loads);
        }
    }
    runbook.run("Rebalance the leaders");
    names
}

/// Checks the executable of each process, because two builds can report the same version.
fn assert_binaries(cluster: &Cluster, upgraded: usize, old: &Path, new: &Path) {
    for (index, node) in cluster.nodes.iter().enumerate() {
        let running = fs::read_link(format!("/proc/{}/exe", node.pid())).expect("read executable");
        assert_eq!(running.as_path(), if index < upgraded { new } else { old }, "n{index}");
    }
}

/// Makes each node lead the quorum queues and change the metadata. Each returned name identifies a
/// new user, a policy, and a queue with one message.
fn exercise(cluster: &Cluster, loads: &[Workload], stage: usize) -> Vec<String> {
    until_ok_within(SYNC_TIMEOUT, || check_health(cluster)).expect("healthy cluster");
    let mut names = Vec::new();
    for node in 0..3 {
        for queue in QUORUM_QUEUES {
            transfer_leadership(cluster, queue, node);
        }
        run_until_success(cluster, node, &["force_checkpoint"]);

        let (api, name) = (cluster.api(node), format!("stage-{stage}-{node}"));
        let user = json!({ "password": "secret", "tags": "management" });
        assert_eq!(api.put(&format!("users/{name}"), &user).status, 201);
        let policy = json!({ "pattern": name, "definition": { "max-length": 10 } });
        assert_eq!(api.put(&format!("policies/%2F/{name}"), &policy).status, 201);
        let mut client = cluster.channel(node);
        client.declare_queue(1, &name, DURABLE, &quorum_arguments()).expect("declare");
        client.bind(1, &name, "amq.direct", &name, &table! {}).expect("bind");
        client.confirm_select(1).expect("enable confirms");
        client.publish_to_queue(1, &name, &name).expect("publish");
        assert_eq!(client.collect_confirms(1, 1).expect("confirm").acked(), [1]);
        await_metadata(cluster, &name);
        await_progress(loads);
        names.push(name);
    }
    names
}

fn transfer_leadership(cluster: &Cluster, queue: &str, node: usize) {
    let leader = format!("leveret@{}", node_name(node));
    until("the leader has moved", || {
        leveretctl(&cluster.api(node), &["transfer_leadership", queue, &leader]);
        cluster.queue_info(node, queue)["leader"] == leader.as_str()
    });
}

fn await_metadata(cluster: &Cluster, name: &str) {
    let binding = format!("bindings/%2F/e/amq.direct/q/{name}/{name}");
    for path in [format!("users/{name}"), format!("policies/%2F/{name}"), binding] {
        for node in 0..3 {
            until(&format!("n{node} has {path}"), || cluster.api(node).get(&path).status == 200);
        }
    }
}

fn run_until_success(cluster: &Cluster, node: usize, arguments: &[&str]) {
    until_ok_within(SYNC_TIMEOUT, || {
        let output = leveretctl(&cluster.api(node), arguments);
        if output.code == 0 { Ok(()) } else { Err(output) }
    })
    .unwrap_or_else(|output| panic!("{arguments:?}: {output:?}"));
}

fn await_progress(loads: &[Workload]) {
    for load in loads {
        load.await_more_confirms(20);
    }
}
