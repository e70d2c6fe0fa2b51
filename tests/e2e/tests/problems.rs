//! `leveretctl doctor`, the stop check and the replica overview on a real cluster.

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::ctl::leveretctl;
use e2e::hibernation::HibernationStats;
use e2e::table;
use e2e::wait::{until, until_equal};
use serde_json::{Value, json};

/// Waits until node 0 reports exactly these kinds, then runs `doctor` and each suggested command.
/// Returns the exit code of `doctor`.
fn await_problems(cluster: &Cluster, expected: &[&str]) -> i32 {
    let api = cluster.api(0);
    let (mut code, mut problems) = (0, Vec::new());
    until_equal("the problems are reported", &json!(expected), || {
        let output = leveretctl(&api, &["doctor", "--formatter", "json"]);
        let response: Value = serde_json::from_str(&output.stdout).unwrap();
        code = output.code;
        problems.clear();
        for problem in response["problems"].as_array().unwrap() {
            problems.push(problem.clone());
            problems.extend_from_slice(problem["consequences"].as_array().unwrap());
        }
        problems.iter().map(|problem| problem["kind"].clone()).collect::<Value>()
    });
    for command in problems.iter().filter_map(|problem| problem["command"].as_str()) {
        let args: Vec<&str> = command.split(' ').skip(1).collect();
        let output = leveretctl(&api, &args);
        assert_eq!(output.code, 0, "{command}: {output:?}");
    }
    code
}

#[test]
fn doctor_and_stop_check_follow_node_failures_without_waking_queues() {
    let mut cluster =
        ClusterBuilder::new().single_copy().set("quorum_queue.hibernate_after", "1s").start();
    let api = cluster.api(0);
    let mut client = cluster.channel(0);
    client.declare_queue(1, "quorum", DURABLE, &quorum_arguments()).unwrap();
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "quorum", "m").unwrap();
    client.collect_confirms(1, 1).unwrap();
    drop(client);
    cluster.channel(2).declare_queue(1, "classic", DURABLE, &table! {}).unwrap();
    let stop_check = |node: &str| api.get_json(&format!("nodes/leveret@{node}/stop-check"));
    until("n1 can be stopped", || stop_check("n1")["safe"] == true);

    until("the queue hibernates", || HibernationStats::scrape(&cluster).all_hibernating(3));
    let before = HibernationStats::scrape(&cluster);
    assert_eq!(await_problems(&cluster, &[]), 0);
    assert_eq!(stop_check("n2")["reasons"][0]["object"]["name"], "classic");
    let replicas = api.get_json("replicas");
    let counts = |node: &Value| json!([node["leaders"], node["members"], node["max_lag"]]);
    let counts: Value = replicas["nodes"].as_array().unwrap().iter().map(counts).collect();
    assert_eq!(counts, json!([[1, 1, 0], [0, 1, 0], [0, 1, 0]]));
    assert_eq!(HibernationStats::scrape(&cluster), before);

    // The suggested command revives the node.
    assert_eq!(api.post("nodes/leveret@n1/drain", &json!({})).status, 200);
    assert_eq!(await_problems(&cluster, &["node_drained"]), 0);
    await_problems(&cluster, &[]);

    cluster.pause(2);
    let expected = ["node_unreachable", "queue_unavailable", "queue_member_down"];
    assert_eq!(await_problems(&cluster, &expected), 69);
    assert_eq!(stop_check("n1")["safe"], false);

    cluster.kill(1);
    let expected =
        ["node_unreachable", "metadata_no_majority", "queue_no_majority", "queue_unavailable"];
    assert_eq!(await_problems(&cluster, &expected), 69);
    assert_eq!(api.get_json("problems?fresh=true")["problems"][1], Value::Null, "one cause");
}

#[test]
fn doctor_recognises_wiped_nodes_from_both_sides() {
    let mut cluster = ClusterBuilder::new().start();
    for node in [1, 2] {
        cluster.kill(node);
        cluster.node(node).wipe();
    }
    cluster.spawn(1);
    cluster.spawn(2);
    assert_eq!(await_problems(&cluster, &["node_wiped", "metadata_no_majority"]), 69);

    // A wiped node has no users, so only its control socket answers.
    let socket = std::path::Path::new(cluster.node(1).setting("data_dir")).join("control.sock");
    let mut doctor = std::process::Command::new(e2e::node::binary().with_file_name("leveretctl"));
    doctor.arg("--socket").arg(socket).arg("doctor");
    until("the wiped node refers to the survivor", || {
        let output = doctor.output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        output.status.code() == Some(69)
            && text.contains("`leveretctl doctor` on leveret@n0")
            && !text.contains("Missing: unknown")
    });
    let refused = leveretctl(&cluster.api(1), &["doctor"]);
    assert!(refused.code == 69 && refused.error.contains("no metadata yet"), "{refused:?}");
}

#[test]
fn redelivery_loop_is_reported_until_its_message_is_settled() {
    let cluster = ClusterBuilder::new().start();
    let mut client = cluster.channel(1);
    for (queue, arguments) in [("classic", table! {}), ("quorum", quorum_arguments())] {
        cluster.channel(2).declare_queue(1, queue, DURABLE, &arguments).unwrap();
        client.publish_to_queue(1, queue, "poison").unwrap();
        for _ in 0..25 {
            let tag = client.await_get_unacked(1, queue).tag;
            client.nack(1, tag, false, true).unwrap();
        }
        client.round_trip(1).unwrap();
        await_problems(&cluster, &["message_redelivered_in_loop"]);
        client.await_get(1, queue);
        await_problems(&cluster, &[]);
    }
}
