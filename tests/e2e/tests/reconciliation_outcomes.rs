//! Reconciliation outcomes for combinations of cluster size, queue size and target size.
//!
//! The `reconciler-planner` crate tests more combinations against the planner in isolation.

use std::time::Duration;

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, node_name};
use e2e::ctl::leveretctl;
use e2e::table;
use e2e::wait::{scaled_count, until, until_equal, until_some_within};
use serde_json::{Value, json};

const CONFIG_PREFIX: &str = "quorum_queue.continuous_membership_reconciliation";
/// Long enough for a queue to converge on a busy machine.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_mins(3);

fn start_cluster(nodes: usize, auto_remove: bool) -> Cluster {
    ClusterBuilder::new()
        .size(nodes)
        .set(&format!("{CONFIG_PREFIX}.enabled"), "true")
        .set(&format!("{CONFIG_PREFIX}.auto_remove"), auto_remove.to_string())
        .set(&format!("{CONFIG_PREFIX}.trigger_interval"), "300ms")
        .start()
}

/// Declares a queue with the given initial and target sizes, and publishes one message to it.
fn declare(cluster: &Cluster, queue: &str, size: i32, target: i32) {
    let arguments = table! {
        "x-queue-type" => "quorum",
        "x-quorum-initial-group-size" => size,
        "x-quorum-target-group-size" => target
    };
    cluster.channel(0).declare_queue(1, queue, DURABLE, &arguments).unwrap();
    let mut client = cluster.channel(0);
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, queue, "kept").unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked().len(), 1);
}

/// Declares a few three-member queues, and continues until one has a member on `node`.
/// Placement depends on node IDs, which are random.
fn declare_until_on(cluster: &Cluster, node: &str, target: i32) -> Vec<String> {
    let mut queues: Vec<String> = Vec::new();
    while queues.len() < scaled_count(2, 6)
        || !queues.iter().any(|queue| has_member_on(cluster, queue, node))
    {
        assert!(queues.len() < 40, "no queue was placed on the node");
        let queue = format!("q{}", queues.len());
        declare(cluster, &queue, 3, target);
        await_converged(cluster, &queue, 3, &[]);
        queues.push(queue);
    }
    queues
}

fn has_member_on(cluster: &Cluster, queue: &str, node: &str) -> bool {
    let plan = plan(cluster, queue);
    plan["members"].as_array().unwrap().iter().any(|member| member["node"] == node)
}

fn plan(cluster: &Cluster, queue: &str) -> Value {
    cluster.api(0).get(&format!("queues/quorum/%2F/{queue}/plan")).json()
}

/// Returns the member count and the kinds of blockers, or `None` while the queue has planned
/// steps or learners.
fn converged_state(cluster: &Cluster, queue: &str) -> Option<(usize, Vec<String>)> {
    let plan = plan(cluster, queue);
    let members = plan["members"].as_array()?;
    let is_converged =
        plan["steps"] == json!([]) && !members.iter().any(|member| member["state"] == "learner");
    let kinds = plan["blockers"].as_array()?.iter();
    let kinds =
        kinds.map(|blocker| blocker["kind"].as_str().unwrap_or_default().to_owned()).collect();
    is_converged.then_some((members.len(), kinds))
}

/// Waits until `queue` has `size` voters, no planned steps and exactly these blockers.
fn await_converged(cluster: &Cluster, queue: &str, size: usize, reasons: &[&str]) {
    let expected = Some((size, reasons.iter().map(|kind| (*kind).to_owned()).collect::<Vec<_>>()));
    let mut last = None;
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        until_some_within(
            CONVERGENCE_TIMEOUT,
            &format!("{queue} converges to {expected:?}"),
            || {
                last = converged_state(cluster, queue);
                (last == expected).then_some(())
            },
        );
    }));
    assert!(
        result.is_ok(),
        "{queue}: got {last:?}, expected {expected:?}; plan: {}",
        plan(cluster, queue)
    );
}

/// Runs three more passes and asserts that each queue keeps its size and its message.
fn assert_stable(cluster: &Cluster, rows: &[(&str, usize)]) {
    let passes = || {
        let nodes = cluster.api(0).get_json("reconciliation");
        nodes.as_array().unwrap().iter().filter_map(|node| node["passes"].as_u64()).min()
    };
    for _ in 0..3 {
        let before = passes();
        assert_eq!(cluster.api(0).post("reconciliation/now", &json!({})).status, 200);
        until("all nodes have completed a pass", || passes() > before);
    }
    for (queue, size) in rows {
        assert_eq!(converged_state(cluster, queue).unwrap().0, *size, "{queue}");
        cluster.await_depth(0, queue, 1);
    }
}

fn set_drained(cluster: &Cluster, node: usize, drained: bool) {
    let action = if drained { "drain" } else { "revive" };
    let path = format!("nodes/leveret%40{}/{action}", node_name(node));
    let response = cluster.api(0).post(&path, &json!({}));
    assert!(response.status < 300, "{}", response.text());
}

fn kill_and_await_down(cluster: &mut Cluster, node: usize) {
    cluster.kill(node);
    for via in cluster.reachable() {
        cluster.await_down(via, node);
    }
}

fn forget(cluster: &Cluster, node: usize) {
    let node = format!("leveret@{}", node_name(node));
    let output = leveretctl(&cluster.api(0), &["forget_cluster_node", &node, "--keep-members"]);
    assert_eq!((output.code, output.error.as_str()), (0, ""));
}

/// Triggers `times` passes and waits for each to complete on all reachable nodes.
fn run_passes(cluster: &Cluster, times: u64) {
    let passes = |node: &Value| Some((node["node"].to_string(), node["passes"].as_u64()?));
    let pass_counts = || -> Vec<(String, u64)> {
        let nodes = cluster.api(0).get_json("reconciliation");
        nodes.as_array().into_iter().flatten().filter_map(passes).collect()
    };
    for _ in 0..times {
        let before = pass_counts();
        // The response lists unreachable nodes, but the others still run a pass.
        drop(cluster.api(0).post("reconciliation/now", &json!({})));
        until("all reachable nodes have completed a pass", || {
            let current = pass_counts();
            before.iter().all(|(node, passes)| {
                let same = current.iter().find(|(other, _)| other == node);
                same.is_none_or(|(_, current)| current > passes)
            })
        });
    }
}

#[test]
fn outcomes_with_one_node() {
    let cluster = start_cluster(1, false);
    declare(&cluster, "one-of-three", 1, 3);
    run_passes(&cluster, 1);
    await_converged(&cluster, "one-of-three", 1, &["no_candidate"]);
}

#[test]
fn a_queue_grows_as_nodes_join() {
    let setup = ClusterBuilder::new().size(4).joining_node(2, 0).joining_node(3, 1);
    let setup = setup.set(&format!("{CONFIG_PREFIX}.enabled"), "true");
    let mut cluster = setup.set(&format!("{CONFIG_PREFIX}.trigger_interval"), "300ms").prepare();
    for node in 0..2 {
        cluster.spawn(node);
    }
    cluster.await_formed();
    declare(&cluster, "q", 1, 3);
    declare(&cluster, "five", 1, 5);
    await_converged(&cluster, "q", 1, &["even_size"]);
    run_passes(&cluster, 3);
    await_converged(&cluster, "q", 1, &["even_size"]);
    cluster.start(2);
    await_converged(&cluster, "q", 3, &[]);
    await_converged(&cluster, "five", 3, &["no_candidate"]);
    // A fourth member would make the size even.
    cluster.start(3);
    await_converged(&cluster, "five", 3, &["even_size"]);
    for queue in ["q", "five"] {
        cluster.await_depth(2, queue, 1);
    }
}

#[test]
fn outcomes_with_five_nodes() {
    let setup =
        ClusterBuilder::new().size(5).proxied().set(&format!("{CONFIG_PREFIX}.enabled"), "true");
    let setup = setup.set(&format!("{CONFIG_PREFIX}.replace_after"), "none");
    let mut cluster = setup.set(&format!("{CONFIG_PREFIX}.trigger_interval"), "300ms").start();
    drained_leader_leaves_reconciliation_to_its_successor(&cluster);
    let queues = declare_until_on(&cluster, "n4", 3);
    e2e::scenarios!(
        partitioned_member_blocks_growth_until_it_rejoins(&mut cluster, &queues),
        members_of_two_forgotten_nodes_are_removed(&mut cluster, &queues),
    );
}

fn set_target(cluster: &Cluster, policy: &str, pattern: &str, size: u64) {
    let path = format!("policies/%2F/{policy}");
    let body = json!({
        "pattern": pattern, "apply-to": "quorum_queues", "definition": {"target-group-size": size}
    });
    until("the policy is set", || cluster.api(1).put(&path, &body).status < 300);
}

fn drained_leader_leaves_reconciliation_to_its_successor(cluster: &Cluster) {
    declare(cluster, "alone", 1, 0);
    declare(cluster, "moved", 3, 0);
    for (queue, size) in [("alone", 1), ("moved", 3)] {
        await_converged(cluster, queue, size, &[]);
    }
    set_drained(cluster, 0, true);
    set_target(cluster, "drained", "^(alone|moved)$", 5);
    // A single-member queue cannot move its leader off the drained node.
    await_converged(cluster, "alone", 1, &["maintenance"]);
    // The new leader of `moved` grows the queue. The drained node keeps its member.
    await_converged(cluster, "moved", 5, &[]);
    assert_ne!(cluster.queue_info(1, "moved")["leader"], "leveret@n0");
    run_passes(cluster, 3);
    await_converged(cluster, "alone", 1, &["maintenance"]);
    set_drained(cluster, 0, false);
    await_converged(cluster, "alone", 5, &[]);
    cluster.await_depth(0, "alone", 1);
}

fn partitioned_member_blocks_growth_until_it_rejoins(cluster: &mut Cluster, queues: &[String]) {
    let affected: Vec<&String> =
        queues.iter().filter(|queue| has_member_on(cluster, queue, "n4")).collect();
    cluster.isolate(4);
    // All nodes must see n4 as down before the target is increased.
    for via in 0..4 {
        cluster.await_down(via, 4);
    }
    set_target(cluster, "p", "^q", 5);
    // n4 may return, so its members are not replaced and their queues do not grow.
    for queue in &affected {
        await_converged(cluster, queue, 3, &["member_down"]);
    }
    run_passes(cluster, 3);
    for queue in &affected {
        await_converged(cluster, queue, 3, &["member_down"]);
        assert!(has_member_on(cluster, queue, "n4"));
    }
    cluster.rejoin(4);
    for queue in queues {
        await_converged(cluster, queue, 5, &[]);
        cluster.await_depth(4, queue, 1);
    }
}

fn members_of_two_forgotten_nodes_are_removed(cluster: &mut Cluster, queues: &[String]) {
    kill_and_await_down(cluster, 3);
    kill_and_await_down(cluster, 4);
    set_target(cluster, "p", "^q", 3);
    forget(cluster, 3);
    forget(cluster, 4);
    for queue in queues {
        await_converged(cluster, queue, 3, &[]);
    }
    until_equal("no members of forgotten nodes remain", &0, || {
        let nodes = cluster.api(0).get_json("reconciliation");
        let nodes = nodes.as_array().cloned().unwrap_or_default();
        nodes.iter().filter_map(|node| node["blocked"]["node_forgotten"].as_u64()).sum::<u64>()
    });
    let rows: Vec<(&str, usize)> = queues.iter().map(|queue| (queue.as_str(), 3)).collect();
    assert_stable(cluster, &rows);
}

#[test]
fn outcomes_with_three_nodes() {
    let mut cluster = start_cluster(3, true);
    declare(&cluster, "one-of-three", 1, 3);
    declare(&cluster, "two-of-three", 2, 3);
    declare(&cluster, "one-of-five", 1, 5);
    await_converged(&cluster, "one-of-three", 3, &[]);
    await_converged(&cluster, "two-of-three", 3, &[]);
    await_converged(&cluster, "one-of-five", 3, &["no_candidate"]);

    // With one node drained, the queue keeps a single member until the node is revived.
    set_drained(&cluster, 1, true);
    declare(&cluster, "drained", 1, 3);
    await_converged(&cluster, "drained", 1, &["even_size"]);
    assert_stable(&cluster, &[("drained", 1), ("one-of-three", 3)]);
    set_drained(&cluster, 1, false);
    await_converged(&cluster, "drained", 3, &[]);

    // With `auto_remove`, forgetting a node leaves two members and no eligible node.
    kill_and_await_down(&mut cluster, 2);
    assert_stable(&cluster, &[("one-of-three", 3), ("drained", 3)]);
    forget(&cluster, 2);
    for queue in ["one-of-three", "two-of-three", "drained"] {
        await_converged(&cluster, queue, 2, &["no_candidate"]);
    }
    // A new node joins under the same name.
    cluster.node(2).wipe();
    cluster.start(2);
    for queue in ["one-of-three", "two-of-three", "drained"] {
        await_converged(&cluster, queue, 3, &[]);
        cluster.await_depth(2, queue, 1);
    }
}
