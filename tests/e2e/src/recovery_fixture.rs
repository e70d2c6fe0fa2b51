//! Fixture for recovery procedures: quorum queues and journal `j` under confirmed load.

use serde_json::{Value, json};

use crate::client::topology::DURABLE;
use crate::cluster::{Cluster, ClusterBuilder, node_name, quorum_arguments};
use crate::pair::{await_state, journal_state};
use crate::table;
use crate::workload::{Workload, WorkloadSpec};

pub const QUORUM_QUEUES: [&str; 2] = ["quorum-backlog", "quorum-live"];
const PAIR_QUEUES: [&str; 2] = ["pair-backlog", "pair-live"];

/// Starts node 0 without a secret. Nodes 1 and 2 are configured to join it.
pub fn start_single(builder: ClusterBuilder) -> Cluster {
    let mut cluster =
        builder.joining_node(1, 0).joining_node(2, 0).set_on(0, "cluster.secret", "").prepare();
    cluster.start(0);
    cluster
}

/// Creates journal `j` on node 0, with a backup on node 1 if that node runs, and starts the load.
///
/// Each queue type gets a consumed queue, and a queue that starts with `backlog` messages and is
/// consumed only by [`Workload::finish`]. `rate` is in messages per second for each queue.
pub fn start_load(cluster: &Cluster, backlog: usize, rate: u32) -> Vec<Workload> {
    let (journal, state) = if cluster.nodes[1].is_running() {
        (json!({ "node": "n0", "backup": "n1" }), "active_replicated")
    } else {
        (json!({ "node": "n0" }), "unpaired")
    };
    let response = cluster.api(0).put("journals/j", &journal);
    assert_eq!(response.status, 201, "{}", response.text());
    await_state(cluster, 0, &[state]);
    let addresses = cluster.addresses();
    let mut loads = Vec::new();
    for (queues, arguments) in
        [(QUORUM_QUEUES, quorum_arguments()), (PAIR_QUEUES, table! { "x-journal" => "j" })]
    {
        for queue in queues {
            cluster.channel(0).declare_queue(1, queue, DURABLE, &arguments).expect("declare");
            let mut spec = WorkloadSpec::new(queue, &addresses, &addresses);
            spec.rate = rate;
            spec.size = 2000;
            if queue.ends_with("backlog") {
                spec.consumer.clear();
                spec.burst = backlog;
                spec.size = 200;
            }
            let burst = spec.burst;
            let load = spec.start();
            crate::wait::until("the backlog is confirmed", || load.confirmed() > burst);
            loads.push(load);
        }
    }
    loads
}

fn fetch(cluster: &Cluster, node: usize, path: &str) -> Result<Value, String> {
    match cluster.api(node).request("GET", &format!("/api/{path}"), None) {
        Ok(response) if response.status == 200 => Ok(response.json()),
        Ok(response) => Err(format!("{path} on {}: {}", node_name(node), response.text())),
        Err(error) => Err(format!("{path} on {}: {error}", node_name(node))),
    }
}

/// Checks that `node` reports exactly three members of `queue`, all of them working voters.
pub fn check_voters(cluster: &Cluster, node: usize, queue: &str) -> Result<(), String> {
    let status = fetch(cluster, node, &format!("queues/quorum/%2F/{queue}/status"))?;
    let is_voter = |row: &Value| {
        row["Membership"] == "voter"
            && matches!(row["Raft State"].as_str(), Some("leader" | "follower"))
    };
    let is_complete =
        status.as_array().is_some_and(|rows| rows.len() == 3 && rows.iter().all(is_voter));
    is_complete.then_some(()).ok_or_else(|| format!("{queue} lacks three voters: {status}"))
}

/// Checks that every running node serves clients and sees the fixture fully replicated.
pub fn check_health(cluster: &Cluster) -> Result<(), String> {
    let mut is_paired = false;
    for node in cluster.reachable() {
        for check in ["ready-to-serve-clients", "journals-are-in-sync", "node-is-quorum-critical"] {
            fetch(cluster, node, &format!("health/checks/{check}"))?;
        }
        for queue in QUORUM_QUEUES {
            check_voters(cluster, node, queue)?;
        }
        is_paired |= journal_state(cluster, node).as_deref() == Some("active_replicated");
    }
    is_paired.then_some(()).ok_or_else(|| "journal j has no in-sync backup".to_owned())
}
