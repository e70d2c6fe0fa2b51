//! Membership reconciliation: quorum queues converge on their target size without operator action.

use std::time::Duration;

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::hibernation::HibernationStats;
use e2e::http::Api;
use e2e::table;
use e2e::wait::{is_full_run, scaled_count, until, until_equal, until_some, until_some_within};
use e2e::workload::{Workload, WorkloadSpec};
use serde_json::{Value, json};

const CONFIG_PREFIX: &str = "quorum_queue.continuous_membership_reconciliation";
/// Time allowed for consuming the remaining messages once publishing stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Long enough to repair twenty queues on a busy machine.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_mins(2);

/// Configures a reconciler that reacts quickly to triggers. The periodic interval is too long to
/// elapse during a test.
fn setup(nodes: usize) -> ClusterBuilder {
    ClusterBuilder::new().size(nodes).set(&format!("{CONFIG_PREFIX}.trigger_interval"), "300ms")
}

/// Returns the member nodes of `queue` if it has a leader and all its members are running voters.
fn voters(cluster: &Cluster, node: usize, queue: &str) -> Option<Vec<String>> {
    let members = cluster.api(node).get(&format!("queues/quorum/%2F/{queue}/status")).json();
    let members = members.as_array()?;
    let is_running_voter = |member: &Value| {
        let state = member["Raft State"].as_str().unwrap_or_default();
        member["Membership"] == "voter" && ["leader", "follower"].contains(&state)
    };
    let name = |member: &Value| Some(member["Node Name"].as_str()?.to_owned());
    let has_leader = members.iter().filter(|member| member["Raft State"] == "leader").count() == 1;
    (has_leader && members.iter().all(is_running_voter))
        .then(|| members.iter().filter_map(name).collect())
}

fn await_size(cluster: &Cluster, node: usize, queue: &str, size: usize) -> Vec<String> {
    until_some_within(CONVERGENCE_TIMEOUT, &format!("{queue} has {size} running voters"), || {
        voters(cluster, node, queue).filter(|voters| voters.len() == size)
    })
}

fn plan(cluster: &Cluster, node: usize, queue: &str) -> Value {
    cluster.api(node).get(&format!("queues/quorum/%2F/{queue}/plan")).json()
}

fn publish(cluster: &Cluster, node: usize, queue: &str, messages: usize) {
    let mut client = cluster.channel(node);
    client.confirm_select(1).unwrap();
    for n in 0..messages {
        client.publish_to_queue(1, queue, n.to_string()).unwrap();
    }
    assert_eq!(client.collect_confirms(1, messages).unwrap().acked().len(), messages);
}

fn consume_all(cluster: &Cluster, node: usize, queue: &str, messages: usize) {
    let mut client = cluster.channel(node);
    for n in 0..messages {
        assert_eq!(client.await_get(1, queue).text(), n.to_string(), "queue {queue}");
    }
    assert!(client.get(1, queue, true).unwrap().is_none(), "{queue} has more than was published");
}

/// Starts a workload on the queue `load`. At reduced scale its rate is low, which leaves the CPU to
/// the membership changes.
pub(crate) fn start_load(cluster: &Cluster, publisher: usize, consumer: usize) -> Workload {
    let mut spec = WorkloadSpec::new("load", &[cluster.amqp(publisher)], &[cluster.amqp(consumer)]);
    if !is_full_run() {
        spec.rate = 50;
    }
    spec.start()
}

#[test]
fn members_of_wiped_node_are_restored_under_load() {
    let mut cluster = setup(4).start();
    let queues: Vec<String> = (0..scaled_count(4, 20)).map(|n| format!("q{n}")).collect();
    for (n, queue) in queues.iter().enumerate() {
        cluster.channel(n % 4).declare_queue(1, queue, DURABLE, &quorum_arguments()).unwrap();
        publish(&cluster, 0, queue, 20);
    }
    let before: Vec<Vec<String>> =
        queues.iter().map(|queue| await_size(&cluster, 0, queue, 3)).collect();
    let wiped = "leveret@n3".to_owned();
    let affected = before.iter().filter(|voters| voters.contains(&wiped)).count();
    assert!(affected * 4 >= queues.len(), "{before:?}");
    cluster.channel(3).declare_queue(1, "load", DURABLE, &quorum_arguments()).unwrap();
    let load = start_load(&cluster, 0, 1);
    load.await_more_confirms(scaled_count(20, 3000));
    cluster.kill(3);
    load.await_more_confirms(scaled_count(20, 3000));
    cluster.node(3).wipe();
    cluster.start(3);
    for (queue, before) in queues.iter().zip(&before) {
        let mut current = await_size(&cluster, 0, queue, 3);
        current.sort();
        let mut before = before.clone();
        before.sort();
        assert_eq!(current, before, "the members must be on the same nodes as before");
        // A new voter is reported slightly before the change is committed.
        until_equal("the plan is empty", &json!([[], []]), || {
            let plan = plan(&cluster, 0, queue);
            json!([plan["steps"], plan["blockers"]])
        });
    }
    await_size(&cluster, 0, "load", 3);
    load.await_more_confirms(scaled_count(20, 3000));
    load.finish(DRAIN_TIMEOUT).assert_valid();
    // The new members vote, so each queue keeps its majority after losing another node.
    cluster.kill(2);
    for queue in &queues {
        cluster.await_depth(0, queue, 20);
        consume_all(&cluster, 0, queue, 20);
    }
}

#[test]
fn status_counts_the_queues_of_a_wiped_node_until_they_are_restored() {
    // No pass starts until the test requests one.
    let mut cluster = setup(3).set(&format!("{CONFIG_PREFIX}.trigger_interval"), "30m").start();
    for queue in ["a", "b", "c"] {
        cluster.channel(0).declare_queue(1, queue, DURABLE, &quorum_arguments()).unwrap();
        publish(&cluster, 0, queue, 1);
        await_size(&cluster, 0, queue, 3);
    }
    cluster.kill(2);
    cluster.node(2).wipe();
    cluster.start(2);
    let totals = || {
        let reports = cluster.api(0).get_json("reconciliation");
        ["below_target", "remaining"].map(|field| {
            reports.as_array().unwrap().iter().filter_map(|it| it[field].as_u64()).sum::<u64>()
        })
    };
    until_equal("all queues are counted", &[3, 3], totals);
    cluster.api(0).post("reconciliation/now", &json!({}));
    until_equal("all queues are restored", &[0, 0], totals);
}

#[test]
fn setting_policy_grows_queues_and_clearing_does_not_shrink() {
    let cluster = setup(3).start();
    let single_member = table! { "x-queue-type" => "quorum", "x-quorum-initial-group-size" => 1 };
    cluster.channel(0).declare_queue(1, "small", DURABLE, &single_member).unwrap();
    cluster.channel(1).declare_queue(1, "other", DURABLE, &single_member).unwrap();
    let with_target = table! {
        "x-queue-type" => "quorum",
        "x-quorum-initial-group-size" => 1,
        "x-quorum-target-group-size" => 3
    };
    cluster.channel(2).declare_queue(1, "asks", DURABLE, &with_target).unwrap();
    publish(&cluster, 1, "small", 100);
    // The election of the first leader triggers reconciliation towards the target in the argument.
    await_size(&cluster, 0, "asks", 3);
    assert_eq!(voters(&cluster, 0, "small").unwrap().len(), 1);
    let policy = json!({
        "pattern": "^small$", "apply-to": "quorum_queues", "definition": {"target-group-size": 3}
    });
    // Set the policy through a node other than the leader.
    cluster.api(2).put("policies/%2F/p", &policy);
    await_size(&cluster, 0, "small", 3);
    consume_all(&cluster, 2, "small", 100);
    assert_eq!(voters(&cluster, 0, "other").unwrap().len(), 1);
    let deleted = cluster.api(1).request("DELETE", "/api/policies/%2F/p", None).unwrap();
    assert_eq!(deleted.status, 204);
    until("the plan no longer uses the policy's target", || {
        plan(&cluster, 0, "small")["target"] == 1
    });
    assert_eq!(await_size(&cluster, 0, "small", 3).len(), 3);
    assert_eq!(cluster.api(0).get_json("reconciliation").as_array().unwrap().len(), 3);
    // A step is counted on completion, slightly after its voter becomes visible.
    until_equal("a step is counted for each queue", &2, || {
        let reports = cluster.api(0).get_json("reconciliation");
        let nodes = reports.as_array().cloned().unwrap_or_default();
        nodes.iter().filter_map(|node| node["done"]["add"].as_u64()).sum::<u64>()
    });
}

/// Raises the target of `queue`, which has a member on the stopped one of four nodes.
fn down_member_blocks_growth_and_is_reported(cluster: &Cluster, queue: &str) {
    let policy = json!({
        "pattern": format!("^{queue}$"),
        "apply-to": "quorum_queues",
        "definition": {"target-group-size": 4}
    });
    until("the policy is set", || cluster.api(0).put("policies/%2F/p", &policy).status < 300);
    until("the plan reports the member as down and the size as even", || {
        let blockers = plan(cluster, 1, queue)["blockers"].as_array().cloned().unwrap_or_default();
        ["member_down", "even_size"]
            .into_iter()
            .all(|kind| blockers.iter().any(|blocker| blocker["kind"] == kind))
    });
    until("the queue is counted as blocked", || {
        sum_over_nodes(cluster, |node| node["blocked"]["member_down"].as_u64()) > 0
    });
}

#[test]
fn members_of_forgotten_node_are_replaced_under_load() {
    let mut cluster = setup(4).set(&format!("{CONFIG_PREFIX}.target_group_size"), "3").start();
    let queues: Vec<String> = (0..scaled_count(4, 20)).map(|n| format!("q{n}")).collect();
    for (n, queue) in queues.iter().enumerate() {
        cluster.channel(n % 4).declare_queue(1, queue, DURABLE, &quorum_arguments()).unwrap();
        publish(&cluster, 0, queue, 20);
        await_size(&cluster, 0, queue, 3);
    }
    cluster.channel(3).declare_queue(1, "load", DURABLE, &quorum_arguments()).unwrap();
    await_size(&cluster, 0, "load", 3);
    let load = start_load(&cluster, 0, 1);
    load.await_more_confirms(scaled_count(20, 3000));
    cluster.kill(3);
    cluster.await_down(0, 3);
    load.await_more_confirms(scaled_count(20, 3000));
    down_member_blocks_growth_and_is_reported(&cluster, "q3");
    let forgotten = until_some("the node is forgotten", || {
        let body = json!({}).to_string();
        let response = cluster.api(1).call("DELETE", "nodes/leveret%40n3", Some(&body));
        // The request can fail while a queue is electing a leader.
        (response.status == 200).then_some(response)
    });
    assert_eq!(forgotten.status, 200);
    for queue in queues.iter().map(String::as_str).chain(["load"]) {
        let mut current = await_size(&cluster, 0, queue, 3);
        current.sort();
        assert_eq!(current, ["leveret@n0", "leveret@n1", "leveret@n2"], "{queue}");
    }
    load.await_more_confirms(scaled_count(20, 3000));
    load.finish(DRAIN_TIMEOUT).assert_valid();
    for queue in &queues {
        cluster.await_depth(2, queue, 20);
        consume_all(&cluster, 2, queue, 20);
    }
}

#[test]
fn settings_are_reloaded_at_runtime() {
    let mut cluster = ClusterBuilder::new().prepare();
    for node in 0..3 {
        cluster.node(node).write_config(&format!("{CONFIG_PREFIX}.enabled = false\n"));
        cluster.spawn(node);
    }
    cluster.await_formed();
    let with_target = table! {
        "x-queue-type" => "quorum",
        "x-quorum-initial-group-size" => 1,
        "x-quorum-target-group-size" => 3
    };
    cluster.channel(0).declare_queue(1, "q", DURABLE, &with_target).unwrap();
    until_equal("the leader reports its plan", &json!("disabled"), || {
        plan(&cluster, 1, "q")["blockers"][0]["kind"].clone()
    });
    let triggered = cluster.api(1).post("reconciliation/now", &json!({}));
    assert_eq!(triggered.status, 200);
    assert_eq!(triggered.json()[0]["result"], "error", "reconciliation is disabled on all nodes");
    // An invalid configuration file is ignored.
    cluster.node(0).write_config(&format!("{CONFIG_PREFIX}.trigger_interval = \"1ms\"\n"));
    cluster.node(0).reload();
    until("the node logs the configuration error", || {
        cluster.node(0).log().contains("is not a duration")
    });
    let valid_config =
        format!("{CONFIG_PREFIX}.enabled = true\n{CONFIG_PREFIX}.trigger_interval = \"100ms\"\n");
    cluster.node(0).write_config(&valid_config);
    cluster.node(0).reload();
    await_size(&cluster, 0, "q", 3);
}

#[test]
fn a_pass_with_nothing_to_do_wakes_no_queue() {
    let queue_count = scaled_count(10, 50) as u64;
    let cluster = setup(3)
        .set(&format!("{CONFIG_PREFIX}.target_group_size"), "3")
        .set("quorum_queue.hibernate_after", "1s")
        .start();
    let mut client = cluster.channel(0);
    for number in 0..queue_count {
        client.declare_queue(1, format!("q{number}"), DURABLE, &quorum_arguments()).unwrap();
    }
    let total = |reports: &Value, key: &str| -> u64 {
        let nodes = reports.as_array().unwrap().iter();
        nodes.filter_map(|node| node[key].as_u64()).sum()
    };
    let all_hibernating = || HibernationStats::scrape(&cluster).all_hibernating(queue_count * 3);
    until_some_within(
        CONVERGENCE_TIMEOUT,
        "all queues hibernate and the reconcilers are idle",
        || {
            let reports = cluster.api(0).get_json("reconciliation");
            let pending = total(&reports, "waiting") + total(&reports, "running");
            (total(&reports, "queues") == queue_count && pending == 0 && all_hibernating())
                .then_some(())
        },
    );
    let before = (HibernationStats::scrape(&cluster), cluster.api(0).get_json("reconciliation"));
    let passes = |reports: &Value| -> Vec<u64> {
        let nodes = reports.as_array().unwrap().iter();
        nodes.filter_map(|node| node["passes"].as_u64()).collect()
    };
    for _ in 0..3 {
        let last = passes(&cluster.api(1).get_json("reconciliation"));
        assert_eq!(cluster.api(0).post("reconciliation/now", &json!({})).status, 200);
        until("all nodes have completed a pass", || {
            let current = passes(&cluster.api(1).get_json("reconciliation"));
            current.len() == 3 && current.iter().zip(&last).all(|(current, last)| current > last)
        });
    }
    let after = (HibernationStats::scrape(&cluster), cluster.api(0).get_json("reconciliation"));
    assert!(total(&after.1, "checked") >= total(&before.1, "checked") + 3 * queue_count);
    assert_eq!(after.0, before.0, "no queue may be woken");

    // A publish wakes only its own queue, which then hibernates again.
    publish(&cluster, 0, "q0", 1);
    until("the replicas of one queue have hibernated again", || {
        let current = HibernationStats::scrape(&cluster);
        current.hibernating == queue_count * 3 && current.hibernations == before.0.hibernations + 3
    });
}

/// Sums a field over the reconciliation reports of all nodes.
fn sum_over_nodes(cluster: &Cluster, field: impl Fn(&Value) -> Option<u64>) -> u64 {
    let nodes = cluster.api(0).get_json("reconciliation");
    nodes.as_array().unwrap().iter().filter_map(field).sum()
}

#[test]
fn failed_addition_is_rolled_back_and_retried_on_another_node() {
    // With this trigger interval, passes run only on request.
    let mut cluster = setup(5).set(&format!("{CONFIG_PREFIX}.trigger_interval"), "10m").start();
    let single_member = table! { "x-queue-type" => "quorum", "x-quorum-initial-group-size" => 1 };
    cluster.channel(0).declare_queue(1, "q", DURABLE, &single_member).unwrap();
    publish(&cluster, 0, "q", 20);
    await_size(&cluster, 0, "q", 1);
    let policy = json!({
        "pattern": "", "apply-to": "quorum_queues", "definition": {"target-group-size": 3}
    });
    assert!(cluster.api(0).put("policies/%2F/p", &policy).status < 300);
    let chosen = until_some("a node is chosen", || {
        let step = plan(&cluster, 0, "q")["steps"][0]["step"].as_str()?.to_owned();
        (0..5).find(|node| step.starts_with(&format!("add members on n{node} and ")))
    });
    // Pause the chosen node, so that it still appears to be up when the step starts.
    cluster.pause(chosen);
    let trigger_pass =
        || assert_eq!(cluster.api(0).post("reconciliation/now", &json!({})).status, 200);
    trigger_pass();
    until("the addition has failed", || {
        sum_over_nodes(&cluster, |node| node["failed"]["add"].as_u64()) > 0
    });
    let name = format!("leveret@n{chosen}");
    let failed = plan(&cluster, 0, "q");
    let failure = failed["last_failure"].as_str().unwrap_or_default();
    assert!(failure.starts_with(&format!("add members on n{chosen} and ")), "{failed}");
    until_equal("the addition is rolled back", &json!(["leveret@n0"]), || {
        cluster.queue_info(0, "q")["members"].clone()
    });
    assert_eq!(voters(&cluster, 0, "q").unwrap(), ["leveret@n0"]);

    // The queue stays available and grows on other nodes.
    publish(&cluster, 0, "q", 20);
    let final_voters = until_some_within(CONVERGENCE_TIMEOUT, "the queue has three voters", || {
        trigger_pass();
        voters(&cluster, 0, "q").filter(|voters| voters.len() == 3)
    });
    assert!(!final_voters.contains(&name), "{final_voters:?} without {name}");
    cluster.resume(chosen);
    until("the resumed node is reported as running", || {
        let nodes = cluster.api(0).get_json("nodes");
        nodes.as_array().unwrap().iter().all(|node| node["running"] == true)
    });
    until_equal("the resumed node has no member", &Some(final_voters), || {
        voters(&cluster, chosen, "q")
    });
    cluster.await_depth(chosen, "q", 40);
}

#[test]
fn all_queues_converge_when_leaders_move_during_a_pass() {
    let mut cluster = setup(3).set(&format!("{CONFIG_PREFIX}.concurrency"), "1").start();
    let queues: Vec<String> = (0..scaled_count(60, 300)).map(|n| format!("q{n}")).collect();
    for queue in &queues {
        cluster.channel(0).declare_queue(1, queue, DURABLE, &quorum_arguments()).unwrap();
        publish(&cluster, 0, queue, 5);
    }
    for queue in &queues {
        await_size(&cluster, 0, queue, 3);
    }
    cluster.channel(0).declare_queue(1, "load", DURABLE, &quorum_arguments()).unwrap();
    let load = start_load(&cluster, 1, 1);
    load.await_more_confirms(scaled_count(20, 3000));
    cluster.kill(2);
    cluster.node(2).wipe();
    cluster.start(2);
    let replaced =
        |cluster: &Cluster| sum_over_nodes(cluster, |node| node["done"]["replace"].as_u64());
    let total = queues.len() as u64 + 1;
    until_some_within(CONVERGENCE_TIMEOUT, "the pass has begun", || {
        (replaced(&cluster) >= 3).then_some(())
    });
    // Move all leaders away in the middle of the pass, then move some of them back.
    let drained = cluster.api(1).post("nodes/leveret%40n0/drain", &json!({}));
    assert_eq!(drained.status, 200, "{}", drained.text());
    let replaced_at_drain = replaced(&cluster);
    assert!(replaced_at_drain < total, "the pass was over before the leaders had moved");
    let queues_led = |by_drained: bool| {
        let is_selected = move |node: &Value| (node["node"] == "leveret@n0") == by_drained;
        sum_over_nodes(&cluster, |node| is_selected(node).then(|| node["queues"].as_u64())?)
    };
    until_equal("the other nodes reconcile all queues", &(0, total), || {
        (queues_led(true), queues_led(false))
    });
    assert_eq!(cluster.api(1).post("nodes/leveret%40n0/revive", &json!({})).status, 204);
    assert_eq!(cluster.api(1).post("rebalance/queues", &json!({})).status, 204);
    for queue in queues.iter().map(String::as_str).chain(["load"]) {
        let mut current = await_size(&cluster, 1, queue, 3);
        current.sort();
        assert_eq!(current, ["leveret@n0", "leveret@n1", "leveret@n2"], "{queue}");
        until_equal("the plan is empty", &json!([[], []]), || {
            let plan = plan(&cluster, 1, queue);
            json!([plan["steps"], plan["blockers"]])
        });
        assert_eq!(
            cluster.queue_info(1, queue)["members"],
            json!(current),
            "the metadata must match the Raft membership"
        );
    }
    load.await_more_confirms(scaled_count(20, 3000));
    load.finish(DRAIN_TIMEOUT).assert_valid();
    // The new members count towards the majority.
    cluster.kill(0);
    for queue in &queues {
        cluster.await_depth(1, queue, 5);
        consume_all(&cluster, 1, queue, 5);
    }
}

#[test]
fn unused_and_hibernating_queues_grow_to_their_target() {
    let cluster = setup(5).set("quorum_queue.hibernate_after", "1s").start();
    for queue in ["unused", "used"] {
        cluster.channel(0).declare_queue(1, queue, DURABLE, &quorum_arguments()).unwrap();
    }
    publish(&cluster, 0, "used", 1);
    until("both queues hibernate", || HibernationStats::scrape(&cluster).all_hibernating(6));
    let policy = json!({"pattern": "", "definition": {"target-group-size": 5}});
    assert!(cluster.api(0).put("policies/%2F/p", &policy).status < 300);
    for queue in ["unused", "used"] {
        await_size(&cluster, 0, queue, 5);
    }
}

#[test]
fn five_nodes_outlive_the_loss_of_two_without_an_operator() {
    const QUEUES: [&str; 6] = ["q0", "q1", "q2", "q3", "q4", "stream"];
    let mut cluster = setup(5).prepare();
    for node in 0..5 {
        cluster.node(node).write_config("");
        cluster.spawn(node);
    }
    cluster.await_formed();
    let set_delay = |cluster: &mut Cluster, delay: &str| {
        for node in cluster.reachable() {
            cluster
                .node(node)
                .write_config(&format!("{CONFIG_PREFIX}.replace_after = '{delay}'\n"));
            cluster.node(node).reload();
        }
    };
    // Each node leads a queue, and the node that is lost first also a stream and a delay queue.
    for (node, queue) in QUEUES[..5].iter().enumerate() {
        cluster.channel(node).declare_queue(1, queue, DURABLE, &quorum_arguments()).unwrap();
    }
    let mut client = cluster.channel(4);
    client.declare_queue(1, "stream", DURABLE, &table! { "x-queue-type" => "stream" }).unwrap();
    let delayed = table! { "x-delayed-type" => "fanout" };
    client.declare_exchange(1, "later", "x-delayed-message", DURABLE, &delayed).unwrap();
    let publish = |cluster: &Cluster| {
        for queue in QUEUES {
            crate::identity::fill(cluster, 0, queue, 1);
        }
    };
    let await_members_below = |cluster: &Cluster, lost: usize| {
        let is_left = |name: &String| (0..lost).any(|node| *name == format!("leveret@n{node}"));
        for queue in QUEUES.into_iter().chain(["amq.delayed.later"]) {
            until(&format!("{queue} has three voters on the first {lost} nodes"), || {
                voters(cluster, 0, queue)
                    .is_some_and(|all| all.len() == 3 && all.iter().all(is_left))
            });
        }
    };
    publish(&cluster);

    cluster.kill(4);
    set_delay(&mut cluster, "1h");
    until("the plan announces the replacement", || {
        let plan = cluster.api(0).get("queues/quorum/%2F/q4/plan").text();
        plan.contains("s, unless its node returns: replace the member on n4 with a new member")
    });
    set_delay(&mut cluster, "1s");
    publish(&cluster);
    await_members_below(&cluster, 4);
    cluster.kill(3);
    publish(&cluster);
    await_members_below(&cluster, 3);

    cluster.start(4);
    until("n4 has deleted its replicas", || {
        let response = Api::new(cluster.nodes[4].metrics).request("GET", "/metrics", None);
        response.unwrap().text().lines().any(|line| line == "leveret_raft_members 0")
    });
    cluster.kill(2);
    publish(&cluster);
    for queue in &QUEUES[..5] {
        cluster.await_depth(4, queue, 4);
    }
}
