//! Fixture for journal pair tests and measurements: two nodes with a copy each, and a
//! witness.

use std::time::Duration;

use serde_json::{Value, json};

use crate::client::topology::DURABLE;
use crate::cluster::{Cluster, ClusterBuilder, node_name};
use crate::table;
use crate::wait::until_some_within;

/// How long a pair may take to get back in sync on a busy machine.
pub const SYNC_TIMEOUT: Duration = Duration::from_mins(1);

/// Starts a cluster with journal `j` on the first two nodes and queue `q` in that journal. The
/// third node is a witness.
///
/// # Panics
/// Panics if the pair does not get in sync.
pub fn start_pair(setup: ClusterBuilder) -> Cluster {
    let mut cluster = setup.set_on(2, "node.role", "witness").start();
    let response = cluster.api(0).put("journals/j", &json!({ "node": "n0", "backup": "n1" }));
    assert_eq!(response.status, 201, "{}", response.text());
    await_active(&cluster, 0);
    declare_pair_queue(&mut cluster, 0);
    await_in_sync(&cluster, 0);
    cluster
}

/// Declares queue `q` in journal `j` through `node`.
///
/// # Panics
/// Panics if the declaration is refused.
pub fn declare_pair_queue(cluster: &mut Cluster, node: usize) {
    let mut client = cluster.channel(node);
    client.declare_queue(1, "q", DURABLE, &table! { "x-journal" => "j" }).expect("declare");
}

/// Fetches journal `j` from a node's management API.
pub fn journal_info(cluster: &Cluster, node: usize) -> Option<Value> {
    let response = cluster.api(node).request("GET", "/api/journals/j", None).ok()?;
    (response.status == 200).then(|| response.json())
}

/// Returns the state of a node's copy, such as `active_replicated`.
pub fn journal_state(cluster: &Cluster, node: usize) -> Option<String> {
    Some(journal_info(cluster, node)?["here"]["state"].as_str()?.to_owned())
}

/// Returns the coordinated and the local activation sequence reported by `node`, or -1 for a
/// missing value.
///
/// # Panics
/// Panics if the node does not respond.
pub fn activation_sequences(cluster: &Cluster, node: usize) -> (i64, i64) {
    let journal = journal_info(cluster, node).expect("fetch journal status");
    let number = |value: &Value| value.as_i64().unwrap_or(-1);
    (number(&journal["coordinated_sequence"]), number(&journal["here"]["sequence"]))
}

/// Waits until a node's copy is in one of the `expected` states.
///
/// # Panics
/// Panics on timeout.
pub fn await_state(cluster: &Cluster, node: usize, expected: &[&str]) {
    until_some_within(
        SYNC_TIMEOUT,
        &format!("{} reports one of {expected:?}", node_name(node)),
        || journal_state(cluster, node).filter(|state| expected.contains(&state.as_str())),
    );
}

/// Waits until `node` is active.
///
/// # Panics
/// Panics on timeout.
pub fn await_active(cluster: &Cluster, node: usize) {
    let active =
        ["active_unreplicated", "active_syncing", "active_finishing_sync", "active_replicated"];
    await_state(cluster, node, &active);
}

/// Waits until the active node reports that its backup is in sync.
///
/// # Panics
/// Panics on timeout.
pub fn await_in_sync(cluster: &Cluster, active: usize) {
    await_state(cluster, active, &["active_replicated"]);
}
