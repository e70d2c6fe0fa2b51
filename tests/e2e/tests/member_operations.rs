//! Failure handling in member and node operations: refusals, timeouts, interruptions and forced
//! recovery from the permanent loss of a majority.

use std::time::{Duration, Instant};

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::ctl::leveretctl;
use e2e::table;
use e2e::wait::{scaled_count, until, until_equal, until_some, until_some_within};
use serde_json::{Value, json};

use crate::member_refusals::{bulk_cases, refusal_cases};
use crate::reconciliation::start_load;

const NODE_NAMES: [&str; 5] =
    ["leveret@n0", "leveret@n1", "leveret@n2", "leveret@n3", "leveret@n4"];
const CONFIG_PREFIX: &str = "quorum_queue.continuous_membership_reconciliation";
/// Long enough for many queues to converge on a busy machine.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_mins(3);

fn single_member_args() -> e2e::codec::Table {
    table! { "x-queue-type" => "quorum", "x-quorum-initial-group-size" => 1 }
}

fn publish(cluster: &Cluster, node: usize, queue: &str, numbers: std::ops::Range<usize>) {
    let mut client = cluster.channel(node);
    client.confirm_select(1).unwrap();
    let count = numbers.len();
    for number in numbers {
        client.publish_to_queue(1, queue, number.to_string()).unwrap();
    }
    assert_eq!(client.collect_confirms(1, count).unwrap().acked().len(), count);
}

/// Returns `[node, Raft state, membership]` for each member of `queue`.
fn members(cluster: &Cluster, via: usize, queue: &str) -> Value {
    let status = cluster.api(via).get(&format!("queues/quorum/%2F/{queue}/status")).json();
    let summarize =
        |member: &Value| json!([member["Node Name"], member["Raft State"], member["Membership"]]);
    status.as_array().cloned().unwrap_or_default().iter().map(summarize).collect()
}

/// Returns the nodes that have a running voter of `queue`.
fn voters(cluster: &Cluster, via: usize, queue: &str) -> Vec<String> {
    running_voters(&members(cluster, via, queue))
}

fn running_voters(members: &Value) -> Vec<String> {
    let is_running_voter = |member: &&Value| {
        member[2] == "voter" && (member[1] == "leader" || member[1] == "follower")
    };
    let name = |member: &Value| member[0].as_str().unwrap_or_default().to_owned();
    members
        .as_array()
        .cloned()
        .unwrap_or_default()
        .iter()
        .filter(is_running_voter)
        .map(name)
        .collect()
}

fn await_voters(cluster: &Cluster, via: usize, queue: &str, nodes: &[usize]) {
    let expected: Vec<&str> = nodes.iter().map(|node| NODE_NAMES[*node]).collect();
    until_some_within(
        CONVERGENCE_TIMEOUT,
        &format!("{queue} has its voters on {expected:?}"),
        || {
            let status = members(cluster, via, queue);
            let member_count = status.as_array()?.len();
            (running_voters(&status) == expected && member_count == expected.len()).then_some(())
        },
    );
}

#[test]
fn http_and_cli_refuse_invalid_operations_without_side_effects() {
    let mut cluster = ClusterBuilder::new().single_copy().start();
    let mut client = cluster.channel(0);
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    client.declare_queue(1, "one", DURABLE, &single_member_args()).unwrap();
    client.declare_queue(1, "classic", DURABLE, &table! {}).unwrap();
    await_voters(&cluster, 0, "q", &[0, 1, 2]);
    await_voters(&cluster, 0, "one", &[0]);
    publish(&cluster, 0, "q", 0..10);
    cluster.kill(2);
    for via in [0, 1] {
        cluster.await_down(via, 2);
    }
    // The queue's leader may see the failure slightly later than the node listing does.
    until("the leader reports the member as down", || {
        members(&cluster, 0, "q")[2][1] == "nodedown"
    });
    let snapshot = |cluster: &Cluster| {
        let record = |queue: &str| cluster.queue_info(1, queue)["members"].clone();
        json!([record("q"), record("one"), members(cluster, 1, "one"), members(cluster, 1, "q")])
    };
    let before = snapshot(&cluster);
    let mut mismatches = Vec::new();
    for case in refusal_cases() {
        for via in [0, 1] {
            let body = (case.method != "GET").then(|| case.body.to_string());
            let response = cluster.api(via).call(case.method, case.path, body.as_deref());
            let is_expected =
                (response.status, response.reason().as_str()) == (case.status, case.reason);
            if !is_expected {
                let (status, reason) = (response.status, response.reason());
                mismatches
                    .push(format!("{} {} at n{via}: {status} {reason}", case.method, case.path));
            }
        }
        let output = leveretctl(&cluster.api(1), case.cli_args);
        if (output.code, output.error.as_str()) != (case.exit_code, case.error) {
            mismatches.push(format!("{:?}: {output:?}", case.cli_args));
        }
    }
    assert_eq!(snapshot(&cluster), before, "a refused operation changed the members");
    for case in bulk_cases() {
        let response = cluster.api(1).call(case.method, case.path, Some(&case.body.to_string()));
        let row = |row: &Value| json!([row["name"], row["size"], row["result"]]);
        let found: Value = response.json().as_array().into_iter().flatten().map(row).collect();
        if found != case.expected {
            mismatches.push(format!("{} {}: {found}", case.method, case.path));
        }
        let args: Vec<&str> =
            case.cli_args.iter().copied().chain(["--formatter", "json"]).collect();
        let output = leveretctl(&cluster.api(1), &args);
        let printed: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        let printed: Value = printed.as_array().into_iter().flatten().map(row).collect();
        if (output.code, &printed) != (3, &case.expected) {
            mismatches.push(format!("{:?}: {output:?}", case.cli_args));
        }
    }
    assert_eq!(snapshot(&cluster), before, "a refused bulk operation changed the members");
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    // Adding an existing member or deleting an absent one succeeds without changing anything.
    let repeated = leveretctl(&cluster.api(1), &["add_member", "q", "leveret@n1"]);
    assert_eq!((repeated.code, repeated.error.as_str()), (0, ""));
    let absent = leveretctl(&cluster.api(1), &["delete_member", "one", "leveret@n1"]);
    assert_eq!((absent.code, absent.error.as_str()), (0, ""));
    assert_eq!(snapshot(&cluster), before);
    publish(&cluster, 0, "q", 10..20);
    cluster.await_depth(1, "q", 20);
}

#[test]
fn timed_out_add_member_completes_in_background() {
    // Keep a paused node from being detected as down.
    let mut cluster = ClusterBuilder::new().set("cluster.silence_timeout", "60s").start();
    cluster.channel(0).declare_queue(1, "one", DURABLE, &single_member_args()).unwrap();
    await_voters(&cluster, 0, "one", &[0]);
    publish(&cluster, 0, "one", 0..10);
    cluster.pause(2);
    // A node without a member probes all nodes for the leader. It must not wait for the paused
    // node.
    let started_at = Instant::now();
    let body = json!({ "node": NODE_NAMES[1] }).to_string();
    let path = "queues/quorum/%2F/one/replicas/delete";
    let absent = cluster.api(1).call("DELETE", path, Some(&body));
    assert!(absent.status < 300, "{}", absent.text());
    assert!(
        started_at.elapsed() < Duration::from_secs(2),
        "the request took {:?}",
        started_at.elapsed()
    );
    let slow = leveretctl(&cluster.api(1), &["--timeout", "3", "add_member", "one", NODE_NAMES[2]]);
    assert_eq!(slow.code, 75, "{slow:?}");
    assert!(slow.error.contains("timeout"), "{slow:?}");
    // A second change is refused while the first is in progress.
    let body = json!({ "node": NODE_NAMES[1] });
    let other = cluster.api(1).post("queues/quorum/%2F/one/replicas/add", &body);
    assert_eq!((other.status, other.reason().as_str()), (503, "cluster_change_not_permitted"));
    let other = leveretctl(&cluster.api(0), &["add_member", "one", NODE_NAMES[1]]);
    let reason = "another membership change is in progress (cluster_change_not_permitted)";
    assert_eq!((other.code, other.error.as_str()), (69, reason));
    // The queue stays available, and the change completes when the node resumes.
    publish(&cluster, 1, "one", 10..20);
    cluster.resume(2);
    await_voters(&cluster, 0, "one", &[0, 2]);
    cluster.await_depth(2, "one", 20);
}

#[test]
fn removal_without_majority_times_out_and_can_be_retried() {
    let mut cluster = ClusterBuilder::new().start();
    cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    await_voters(&cluster, 0, "q", &[0, 1, 2]);
    until("n0 is the leader", || members(&cluster, 0, "q")[0][1] == "leader");
    publish(&cluster, 0, "q", 0..10);
    cluster.pause(1);
    cluster.pause(2);
    let path = "queues/quorum/%2F/q/replicas/delete";
    let body = json!({ "node": NODE_NAMES[2] }).to_string();
    let timed_out = cluster.api(0).call("DELETE", path, Some(&body));
    assert_eq!((timed_out.status, timed_out.reason().as_str()), (503, "timeout"));
    cluster.resume(1);
    cluster.resume(2);
    // The removal may have committed in the meantime. Retrying is safe.
    let try_remove = || cluster.api(0).call("DELETE", path, Some(&body)).status < 300;
    until("the member is removed", try_remove);
    await_voters(&cluster, 0, "q", &[0, 1]);
    publish(&cluster, 2, "q", 10..20);
    cluster.await_depth(1, "q", 20);
}

#[test]
fn force_shrink_recovers_queue_and_excludes_former_members() {
    let mut cluster = ClusterBuilder::new().size(5).start();
    let mut client = cluster.channel(0);
    let names: Vec<String> = (0..4).map(|number| format!("q{number}")).collect();
    let add = |queue: &str, node: usize| {
        let body = json!({ "node": NODE_NAMES[node] });
        let response =
            cluster.api(0).post(&format!("queues/quorum/%2F/{queue}/replicas/add"), &body);
        assert_eq!(response.status, 204, "{}", response.text());
    };
    // Place all members on the first three nodes, so that the queues can lose their majority while
    // the metadata group keeps its own.
    for name in &names {
        client.declare_queue(1, name, DURABLE, &single_member_args()).unwrap();
        until("n0 is the only voter", || voters(&cluster, 0, name) == [NODE_NAMES[0]]);
        add(name, 1);
        add(name, 2);
        publish(&cluster, 0, name, 0..20);
        cluster.await_replicated(0, name);
    }
    // Add a queue that is never used, on the same nodes. Placement is random, so retry until it
    // matches.
    let unused = (0..200).map(|number| format!("never{number}")).find(|name| {
        cluster.channel(2).declare_queue(1, name, DURABLE, &quorum_arguments()).unwrap();
        let mut found: Vec<String> =
            serde_json::from_value(cluster.queue_info(2, name)["members"].clone()).unwrap();
        found.sort();
        let is_match = found == NODE_NAMES[..3];
        if !is_match {
            client.delete_queue(1, name).unwrap();
        }
        is_match
    });
    let unused = unused.expect("a queue is placed on the first three nodes");
    // Kill two of the three members, including the leader.
    cluster.kill(0);
    cluster.kill(1);
    for name in &names {
        until("the queue has lost its majority", || voters(&cluster, 2, name).len() <= 1);
        until("both members are reported as down", || {
            let states = members(&cluster, 2, name);
            states.as_array().unwrap().iter().filter(|member| member[1] == "nodedown").count() == 2
        });
    }
    for args in [["add_member", "q0", NODE_NAMES[3]], ["delete_member", "q0", NODE_NAMES[0]]] {
        let refused = leveretctl(&cluster.api(3), &args);
        assert_eq!((refused.code, refused.error.as_str()), (69, "the queue has no leader"));
    }
    let unforced = leveretctl(&cluster.api(3), &["force_shrink", "q0", NODE_NAMES[2]]);
    assert_eq!(unforced.code, 65, "{unforced:?}");
    let forced = leveretctl(&cluster.api(3), &["force_shrink", "q0", NODE_NAMES[2], "--force"]);
    assert_eq!((forced.code, forced.error.as_str()), (0, ""));
    let repeated = leveretctl(&cluster.api(2), &["force_shrink", "q0", NODE_NAMES[2], "--force"]);
    assert_eq!((repeated.code, repeated.error.as_str()), (0, ""));
    let args = ["force_shrink_all", NODE_NAMES[2], "--queue-pattern", "^q[12]$", "--force"];
    let forced = leveretctl(&cluster.api(3), &args);
    assert_eq!(forced.code, 0, "{forced:?}");
    assert!(
        forced.stdout.contains("q1\t1\tok") && forced.stdout.contains("q2\t1\tok"),
        "{forced:?}"
    );
    for name in &names[..3] {
        await_voters(&cluster, 3, name, &[2]);
        publish(&cluster, 3, name, 20..40);
    }
    let forced = leveretctl(&cluster.api(3), &["force_shrink", &unused, NODE_NAMES[2], "--force"]);
    assert_eq!((forced.code, forced.error.as_str()), (0, ""));
    await_voters(&cluster, 3, &unused, &[2]);
    publish(&cluster, 3, &unused, 0..40);
    // q3 was not force-shrunk and still waits for its majority.
    assert_eq!(voters(&cluster, 3, "q3").len(), 1);

    // Restart both nodes. Together they are a majority of the old configuration.
    cluster.spawn(0);
    cluster.spawn(1);
    cluster.await_formed();
    for name in names[..3].iter().chain([&unused]) {
        await_voters(&cluster, 0, name, &[2]);
    }
    await_voters(&cluster, 0, "q3", &[0, 1, 2]);
    // Former members can be added as new members, and receive all of the survivor's messages.
    for name in &names[..3] {
        let body = json!({ "node": NODE_NAMES[0] });
        let path = format!("queues/quorum/%2F/{name}/replicas/add");
        let response = cluster.api(1).post(&path, &body);
        assert_eq!(response.status, 204, "{}", response.text());
        await_voters(&cluster, 1, name, &[0, 2]);
    }
    // The forced shrink persists across a restart of the survivor.
    cluster.kill(2);
    cluster.start(2);
    for name in &names[..3] {
        await_voters(&cluster, 1, name, &[0, 2]);
        let mut client = cluster.channel(1);
        cluster.await_depth(1, name, 40);
        for number in 0..40 {
            assert_eq!(client.await_get(1, name).text(), number.to_string(), "queue {name}");
        }
    }
    publish(&cluster, 4, "q3", 20..21);
    cluster.await_depth(4, "q3", 21);
}

#[test]
fn interrupted_forget_leaves_members_until_auto_remove() {
    let mut cluster = ClusterBuilder::new()
        .size(4)
        .set(&format!("{CONFIG_PREFIX}.enabled"), "true")
        .set(&format!("{CONFIG_PREFIX}.trigger_interval"), "300ms")
        .set(&format!("{CONFIG_PREFIX}.target_group_size"), "3")
        .prepare();
    for node in 0..4 {
        cluster.node(node).write_config(&format!("{CONFIG_PREFIX}.auto_remove = false\n"));
        cluster.spawn(node);
    }
    cluster.await_formed();
    let queues: Vec<String> = (0..scaled_count(8, 600)).map(|n| format!("q{n}")).collect();
    for (number, queue) in queues.iter().enumerate() {
        cluster.channel(number % 4).declare_queue(1, queue, DURABLE, &quorum_arguments()).unwrap();
        publish(&cluster, 0, queue, 0..3);
    }
    let queues_with_member_on = |cluster: &Cluster, node_name: &str| -> Vec<String> {
        let has_member = |queue: &&String| {
            let members = members(cluster, 0, queue);
            members.as_array().unwrap().iter().any(|member| member[0] == node_name)
        };
        queues.iter().filter(has_member).cloned().collect()
    };
    let affected = queues_with_member_on(&cluster, NODE_NAMES[3]);
    // n3 is a member of at least the queues it declared. Other placements depend on its random node
    // ID.
    assert!(affected.len() * 4 >= queues.len(), "{} of {}", affected.len(), queues.len());
    cluster.kill(3);
    cluster.await_down(1, 3);
    let args = ["forget_cluster_node", NODE_NAMES[3], "--keep-members"];
    let forgotten = leveretctl(&cluster.api(1), &args);
    assert_eq!((forgotten.code, forgotten.error.as_str()), (0, ""));
    // Restart the node that ran the operation.
    cluster.kill(1);
    cluster.start(1);

    // Without `auto_remove`, members of forgotten nodes are reported but kept.
    let forgotten = |cluster: &Cluster| -> u64 {
        let nodes = cluster.api(0).get_json("reconciliation");
        let nodes = nodes.as_array().cloned().unwrap_or_default();
        nodes.iter().filter_map(|node| node["blocked"]["node_forgotten"].as_u64()).sum()
    };
    until_equal("all members of forgotten nodes are reported", &(affected.len() as u64), || {
        forgotten(&cluster)
    });
    let lost_check = leveretctl(&cluster.api(0), &["check_for_quorum_queues_with_lost_members"]);
    assert_eq!(lost_check.code, 69, "{lost_check:?}");
    let plan = until_some("the plan reports the member of a forgotten node", || {
        let path = format!("queues/quorum/%2F/{}/plan", affected[0]);
        let plan = cluster.api(0).get(&path).json();
        let kinds = plan["blockers"].as_array()?.iter().map(|blocker| blocker["kind"].clone());
        let kinds: Vec<Value> = kinds.collect();
        kinds.contains(&json!("node_forgotten")).then_some(plan)
    });
    assert_eq!(plan["steps"], json!([]));
    assert!(plan["members"].to_string().contains("node_forgotten"), "{plan}");
    for queue in &affected {
        assert_eq!(members(&cluster, 0, queue).as_array().unwrap().len(), 3, "{queue}");
    }
    cluster.channel(0).declare_queue(1, "load", DURABLE, &quorum_arguments()).unwrap();
    let load = start_load(&cluster, 0, 2);
    load.await_more_confirms(scaled_count(20, 100));

    // With `auto_remove`, each member of a forgotten node is replaced by one on another node.
    for node in 0..3 {
        cluster.node(node).write_config(&format!("{CONFIG_PREFIX}.auto_remove = true\n"));
        cluster.node(node).reload();
    }
    for queue in &queues {
        await_voters(&cluster, 0, queue, &[0, 1, 2]);
    }
    until_equal("no member of a forgotten node is reported", &0, || forgotten(&cluster));
    until_equal("the lost member check passes", &0, || {
        leveretctl(&cluster.api(0), &["check_for_quorum_queues_with_lost_members"]).code
    });
    load.await_more_confirms(scaled_count(20, 100));
    load.finish(CONVERGENCE_TIMEOUT).assert_valid();
    for queue in &queues {
        cluster.await_depth(2, queue, 3);
    }
}

/// No target is set, so the queues return to their declared size.
#[test]
fn queues_are_repaired_after_any_order_of_wipe_and_forget() {
    let mut cluster = ClusterBuilder::new()
        .set(&format!("{CONFIG_PREFIX}.enabled"), "true")
        .set(&format!("{CONFIG_PREFIX}.trigger_interval"), "300ms")
        .start();
    let names: Vec<String> = (0..scaled_count(3, 6)).map(|number| format!("q{number}")).collect();
    for (number, name) in names.iter().enumerate() {
        cluster.channel(number % 3).declare_queue(1, name, DURABLE, &quorum_arguments()).unwrap();
        publish(&cluster, 0, name, 0..10);
    }
    let assert_repaired = |cluster: &Cluster, numbers: std::ops::Range<usize>| {
        for name in &names {
            await_voters(cluster, 0, name, &[0, 1, 2]);
            publish(cluster, 1, name, numbers.clone());
        }
    };
    assert_repaired(&cluster, 10..11);
    let forget =
        |cluster: &Cluster| leveretctl(&cluster.api(0), &["forget_cluster_node", NODE_NAMES[2]]);

    // Stop, wipe, start, without forgetting the node.
    cluster.kill(2);
    cluster.node(2).wipe();
    cluster.start(2);
    assert_repaired(&cluster, 11..12);
    // While the node is running, neither its current nor its previous incarnation can be forgotten.
    assert_eq!(forget(&cluster).code, 65);

    // Stop, forget, wipe, start.
    cluster.kill(2);
    cluster.await_down(0, 2);
    let forgotten = forget(&cluster);
    assert_eq!((forgotten.code, forgotten.error.as_str()), (0, ""));
    for name in &names {
        assert_eq!(cluster.queue_info(0, name)["members"], json!([NODE_NAMES[0], NODE_NAMES[1]]));
    }
    cluster.node(2).wipe();
    cluster.start(2);
    assert_repaired(&cluster, 12..13);

    // Stop, wipe, forget, start.
    cluster.kill(2);
    cluster.node(2).wipe();
    cluster.await_down(0, 2);
    assert_eq!(forget(&cluster).code, 0);
    cluster.start(2);
    assert_repaired(&cluster, 13..14);

    // Stop, reset, start. `reset` also forgets the node.
    let directory = cluster.node(2).directory.display().to_string();
    let running = leveretctl(&cluster.api(0), &["reset", &directory]);
    assert_eq!(running.code, 69, "the node is running: {running:?}");
    cluster.kill(2);
    cluster.await_down(0, 2);
    let reset = leveretctl(&cluster.api(0), &["reset", &directory]);
    assert_eq!((reset.code, reset.error.as_str()), (0, ""));
    assert_eq!(cluster.queue_info(0, "q0")["members"], json!([NODE_NAMES[0], NODE_NAMES[1]]));
    assert!(
        std::fs::read_dir(&directory).unwrap().next().is_none(),
        "the data directory must be empty"
    );
    cluster.start(2);
    assert_repaired(&cluster, 14..15);

    // Stop, wipe and start twice, without waiting for the repair in between.
    for _ in 0..2 {
        cluster.kill(2);
        cluster.node(2).wipe();
        cluster.start(2);
    }
    assert_repaired(&cluster, 15..16);

    // The repaired members have all messages.
    for name in &names {
        cluster.await_replicated(0, name);
    }
    cluster.kill(0);
    for name in &names {
        cluster.await_depth(2, name, 16);
        let mut client = cluster.channel(2);
        for number in 0..16 {
            assert_eq!(client.await_get(1, name).text(), number.to_string(), "queue {name}");
        }
    }
}
