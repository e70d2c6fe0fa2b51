//! Cluster-wide listings, health checks and queue inspection through any node.

use std::collections::BTreeSet;

use e2e::client::ClientError;
use e2e::client::confirms::Confirms;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::ctl::leveretctl;
use e2e::hibernation::HibernationStats;
use e2e::http::Api;
use e2e::table;
use e2e::wait::{until, until_equal};
use serde_json::{Value, json};

const NODE_NAMES: [&str; 3] = ["leveret@n0", "leveret@n1", "leveret@n2"];

#[test]
fn listings_and_health_checks_cover_the_cluster() {
    let mut cluster = ClusterBuilder::new().single_copy().start();
    every_node_shows_the_whole_cluster(&cluster);
    // The health checks below must list only their own queues.
    cluster.channel(0).delete_queue(1, "quorum").unwrap();
    member_status_and_health_checks_track_failures(&mut cluster);
}

fn every_node_shows_the_whole_cluster(cluster: &Cluster) {
    let mut first = cluster.channel(0);
    first.declare_queue(1, "quorum", DURABLE, &quorum_arguments()).unwrap();
    first.declare_queue(1, "classic", DURABLE, &table! {}).unwrap();
    first.confirm_select(1).unwrap();
    for queue in ["quorum", "quorum", "classic"] {
        first.publish_to_queue(1, queue, "x").unwrap();
    }
    first.collect_confirms(1, 3).unwrap();
    let mut second = cluster.channel(1);
    second.consume(1, "classic", "tag").unwrap();
    for node in 0..3 {
        let api = cluster.api(node);
        let description = format!("through node {node}");
        until_equal(&description, &json!(["running", 2, NODE_NAMES]), || {
            let queue = cluster.queue_info(node, "quorum");
            json!([queue["state"], queue["messages"], queue["online"]])
        });
        until_equal("the connections that checked cluster formation are closed", &2, || {
            api.get_json("connections").as_array().unwrap().len()
        });
        let queue = cluster.queue_info(node, "quorum");
        assert_eq!(queue["type"], "quorum");
        assert_eq!(
            (&queue["leader"], &queue["node"]),
            (&json!(NODE_NAMES[0]), &json!(NODE_NAMES[0]))
        );
        assert_eq!((&queue["members"], &queue["online"]), (&json!(NODE_NAMES), &json!(NODE_NAMES)));
        let classic = cluster.queue_info(node, "classic");
        assert_eq!((&classic["node"], &classic["consumers"]), (&json!(NODE_NAMES[0]), &json!(1)));
        assert_eq!(classic["consumer_details"][0]["channel_details"]["node"], NODE_NAMES[1]);
        let consumers = api.get_json("consumers");
        assert_eq!(consumers[0]["queue"]["name"], "classic");
        assert_eq!(consumers[0]["channel_details"]["node"], NODE_NAMES[1]);
        let mut nodes: Vec<Value> = api
            .get_json("connections")
            .as_array()
            .unwrap()
            .iter()
            .map(|connection| connection["node"].clone())
            .collect();
        nodes.sort_by_key(Value::to_string);
        assert_eq!(nodes, [NODE_NAMES[0], NODE_NAMES[1]]);
        assert_eq!(api.get_json("channels").as_array().unwrap().len(), 2);
        let overview = api.get_json("overview");
        assert_eq!(overview["object_totals"]["connections"], 2);
        assert_eq!(overview["object_totals"]["consumers"], 1);
        assert_eq!(overview["message_stats"]["publish"], 3);
        assert_eq!(overview["cluster_name"], cluster.api(0).get_json("overview")["cluster_name"]);
        // Each node's entry comes from that node, regardless of which node serves the request.
        let processes = |api: &Api| -> Vec<Value> {
            let nodes = api.get_json("nodes");
            nodes.as_array().unwrap().iter().map(|entry| entry["os_pid"].clone()).collect()
        };
        let pids = (0..3).map(|index| json!(cluster.nodes[index].pid().to_string()));
        assert_eq!(processes(&api), pids.collect::<Vec<_>>());
        let listeners = overview["listeners"].as_array().unwrap();
        let listener_nodes: BTreeSet<_> =
            listeners.iter().map(|listener| listener["node"].as_str().unwrap()).collect();
        assert_eq!(listener_nodes, NODE_NAMES.into());
    }
    // A connection of one node is closed through another.
    let name = cluster.api(0).get_json("connections?sort=node")[1]["name"].clone();
    let path = format!("connections/{}", e2e::http::encode_segment(name.as_str().unwrap()));
    assert_eq!(cluster.api(2).delete(&path).status, 204);
    // The client must send `close-ok`. Otherwise the broker's close timeout would race with the
    // test's timeout.
    match second.await_failure(1) {
        ClientError::Connection { code: 320, text, .. } => {
            assert_eq!(text, "CONNECTION_FORCED - Closed via management plugin");
        }
        other => panic!("expected connection.close with 320, got {other:?}"),
    }
    until("the connection is no longer listed", || {
        cluster.api(0).get_json("connections").as_array().unwrap().len() == 1
    });
}

fn member_status_and_health_checks_track_failures(cluster: &mut Cluster) {
    let mut client = cluster.channel(0);
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    // Publish a message, because the Raft log of an unused queue is empty.
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "q", "m").unwrap();
    client.collect_confirms(1, 1).unwrap();
    let states = |cluster: &Cluster, node: usize| -> Vec<(String, String)> {
        let members = cluster.api(node).get_json("queues/quorum/%2F/q/status");
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let summarize = |member: &Value| (text(&member["Node Name"]), text(&member["Raft State"]));
        members.as_array().unwrap().iter().map(summarize).collect()
    };
    let led_by = |leader: usize| -> Vec<(String, String)> {
        let state = |node: usize| if node == leader { "leader" } else { "follower" };
        (0..3).map(|node| (NODE_NAMES[node].to_owned(), state(node).to_owned())).collect()
    };
    until_equal("n0 leads", &led_by(0), || states(cluster, 1));
    // Followers learn the commit index slightly after the leader.
    until("all members are voters with a commit index", || {
        let members = cluster.api(1).get_json("queues/quorum/%2F/q/status");
        members.as_array().unwrap().iter().all(|member| {
            member["Membership"] == "voter"
                && member["Term"].as_u64() > Some(0)
                && member["Commit Index"].as_u64() > Some(0)
        })
    });
    let critical = "health/checks/node-is-quorum-critical";
    until("n0 is not quorum critical", || cluster.api(0).get(critical).status == 200);
    // Ask a follower to transfer leadership to the other follower.
    let body = json!({ "node": NODE_NAMES[2] });
    let moved = cluster.api(1).put("queues/quorum/%2F/q/leader", &body);
    assert_eq!(moved.status, 204, "{}", moved.text());
    until_equal("n2 leads", &led_by(2), || states(cluster, 0));
    until_equal("the new leader is reported", &json!(NODE_NAMES[2]), || {
        cluster.queue_info(0, "q")["leader"].clone()
    });

    cluster.kill(2);
    until("a new leader is elected", || {
        let queue = cluster.queue_info(1, "q");
        queue["state"] == "running" && queue["online"] == json!([NODE_NAMES[0], NODE_NAMES[1]])
    });
    let down = ("leveret@n2".to_owned(), "nodedown".to_owned());
    until("n2 is reported as down", || states(cluster, 0).contains(&down));
    until("n0 is quorum critical", || {
        let response = cluster.api(0).get(critical);
        response.status == 503 && response.json()["queues"][0]["name"] == "q"
    });
    // Cover both roles of the last surviving node: leader of `q` and follower of `p`.
    cluster.channel(0).declare_queue(1, "p", DURABLE, &quorum_arguments()).unwrap();
    for (queue, leader) in [("q", 0), ("p", 1)] {
        let has_expected_leader =
            || cluster.queue_info(0, queue)["leader"] == json!(NODE_NAMES[leader]);
        until("leadership is transferred", || {
            let body = json!({ "node": NODE_NAMES[leader] });
            has_expected_leader()
                || cluster.api(0).put(&format!("queues/quorum/%2F/{queue}/leader"), &body).status
                    == 204
        });
        until("the new leader is reported", has_expected_leader);
    }
    let leaderless = "health/checks/quorum-queues-without-elected-leaders/all-vhosts/";
    until("all queues have a leader", || cluster.api(0).get(leaderless).status == 200);
    cluster.kill(1);
    for queue in ["q", "p"] {
        until_equal("the queue is in a minority", &json!("minority"), || {
            cluster.queue_info(0, queue)["state"].clone()
        });
    }
    let leaderless_queues = || -> Vec<Value> {
        let response = cluster.api(0).get(leaderless);
        let queues = response.json()["queues"].as_array().cloned().unwrap_or_default();
        let mut names: Vec<Value> = queues.iter().map(|queue| queue["name"].clone()).collect();
        names.sort_by_key(Value::to_string);
        names
    };
    until_equal("both queues are leaderless", &vec![json!("p"), json!("q")], leaderless_queues);
    for queue in ["q", "p"] {
        until("no member reports itself as leader", || {
            let states = cluster.api(0).get_json(&format!("queues/quorum/%2F/{queue}/status"));
            let leads = |member: &Value| member["Raft State"] == "leader";
            !states.as_array().unwrap().iter().any(leads)
        });
    }
}

#[test]
fn peek_works_through_any_node_without_side_effects() {
    let cluster = ClusterBuilder::new().set("quorum_queue.hibernate_after", "1s").start();
    let mut client = cluster.channel(0);
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    let long = "ü".repeat(50);
    client.confirm_select(1).unwrap();
    for number in 0..200 {
        client.publish_to_queue(1, "q", number.to_string()).unwrap();
    }
    client.publish_to_queue(1, "q", &long).unwrap();
    assert_eq!(client.collect_confirms(1, 201).unwrap().acked().len(), 201);
    let peek = |via: usize, position: u64| -> Value {
        let response = cluster.api(via).get(&format!("queues/quorum/%2F/q/peek/{position}"));
        assert_eq!(response.status, 200, "{}", response.text());
        response.json()
    };
    for via in 0..3 {
        for position in [1, 2, 100, 200] {
            let message = peek(via, position);
            assert_eq!(message["payload"], (position - 1).to_string());
            assert_eq!(
                (&message["redelivered"], &message["routing_key"]),
                (&json!(false), &json!("q"))
            );
            assert_eq!(message["properties"]["headers"], json!({"x-delivery-count": 0}));
        }
        assert_eq!(peek(via, 201)["payload"], long);
        let past_end = cluster.api(via).get("queues/quorum/%2F/q/peek/202");
        let text = "Target queue does not have a message at that position";
        assert_eq!((past_end.status, past_end.reason().as_str()), (400, text));
    }
    let printed = leveretctl(&cluster.api(2), &["peek", "q", "201"]);
    assert_eq!(printed.code, 0, "{printed:?}");
    assert!(printed.stdout.contains(&format!("payload (max 64 bytes)\t{}\n", "ü".repeat(32))));
    assert!(printed.stdout.contains("\nheader.x-delivery-count\t0\n"), "{printed:?}");

    // Unacked messages are skipped, and requeued messages come first.
    let unacked: Vec<_> = (0..3).map(|_| client.get(1, "q", false).unwrap().unwrap()).collect();
    until_equal("the first ready message is at the head", &json!("3"), || {
        peek(1, 1)["payload"].clone()
    });
    client.reject(1, unacked[1].tag, true).unwrap();
    client.round_trip(1).unwrap();
    until_equal("the requeued message is at the head", &json!("1"), || {
        peek(1, 1)["payload"].clone()
    });
    assert_eq!((&peek(2, 1)["redelivered"], &peek(2, 2)["payload"]), (&json!(true), &json!("3")));
    assert_eq!(peek(2, 1)["properties"]["headers"], json!({"x-delivery-count": 1}));
    drop(client);
    cluster.await_depth(0, "q", 201);

    // Peeking into a hibernating queue does not wake it.
    until("the queue hibernates", || HibernationStats::scrape(&cluster).all_hibernating(3));
    let before = HibernationStats::scrape(&cluster);
    for via in 0..3 {
        assert_eq!(peek(via, 201)["payload"], long);
    }
    assert_eq!(HibernationStats::scrape(&cluster), before);
}

/// `member_status_and_health_checks_track_failures` covers three nodes.
#[test]
fn quorum_critical_check_depends_on_running_members() {
    for (size, tolerated_failures) in [(1, 0), (2, 0), (5, 2)] {
        let mut cluster = ClusterBuilder::new().size(size).start();
        let arguments = table! {
            "x-queue-type" => "quorum",
            "x-quorum-initial-group-size" => i32::try_from(size).unwrap()
        };
        let mut client = cluster.channel(0);
        client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
        client.confirm_select(1).unwrap();
        let mut confirms = Confirms::default();
        client.publish_to_queue(1, "q", "m").unwrap();
        client.await_confirms(1, &mut confirms, 1).unwrap();
        let status =
            |cluster: &Cluster| cluster.api(0).get("health/checks/node-is-quorum-critical").status;
        // The only node of a queue is not reported as critical, since there are no other members to
        // keep available.
        let initial_status = if size == 2 { 503 } else { 200 };
        until_equal(&format!("all {size} nodes are running"), &initial_status, || status(&cluster));
        for stopped in 1..=tolerated_failures {
            cluster.kill(size - stopped);
            let expected_status = if stopped == tolerated_failures { 503 } else { 200 };
            let description = format!("{stopped} of {size} nodes are down");
            until("the node is reported as down", || {
                let nodes = cluster.api(0).get_json("nodes");
                let nodes = nodes.as_array().unwrap();
                nodes.iter().filter(|node| node["running"] == false).count() == stopped
            });
            until_equal(&description, &expected_status, || status(&cluster));
        }
        client.publish_to_queue(1, "q", "m").unwrap();
        client.await_confirms(1, &mut confirms, 2).unwrap();
        assert_eq!(confirms.acked().len(), 2, "the queue of {size} members must stay available");
    }
}
