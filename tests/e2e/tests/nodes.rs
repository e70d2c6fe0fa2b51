//! Draining, reviving and forgetting nodes, and rebalancing leaders.

use std::sync::Barrier;
use std::thread;

use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, channel, quorum_arguments};
use e2e::ctl::leveretctl;
use e2e::http::HttpResponse;
use e2e::table;
use e2e::wait::{until, until_equal};
use serde_json::{Value, json};

const NODE_NAMES: [&str; 3] = ["leveret@n0", "leveret@n1", "leveret@n2"];

fn leader(cluster: &Cluster, via: usize, queue: &str) -> Value {
    cluster.queue_info(via, queue)["leader"].clone()
}

fn members(cluster: &Cluster, via: usize, queue: &str) -> Value {
    cluster.queue_info(via, queue)["members"].clone()
}

#[test]
fn a_drained_node_that_became_metadata_leader_can_be_forgotten() {
    let cluster = ClusterBuilder::new().size(2).start();
    // Draining n0 transfers the leadership to n1, which is already drained.
    for args in [
        ["drain", NODE_NAMES[1]],
        ["drain", NODE_NAMES[0]],
        ["revive", NODE_NAMES[0]],
        ["forget_cluster_node", NODE_NAMES[1]],
    ] {
        until("the command succeeds", || leveretctl(&cluster.api(0), &args).code == 0);
    }
}

#[test]
fn a_drained_node_has_no_clients_and_no_leaders_until_it_is_revived() {
    let mut cluster = ClusterBuilder::new().start();
    let mut client = cluster.channel(0);
    let names: Vec<String> = (0..5).map(|number| format!("q{number}")).collect();
    for name in &names {
        client.declare_queue(1, name, DURABLE, &quorum_arguments()).unwrap();
        until_equal("n0 leads", &json!(NODE_NAMES[0]), || leader(&cluster, 1, name));
        until_equal("all members are online", &json!(NODE_NAMES), || {
            cluster.queue_info(1, name)["online"].clone()
        });
    }
    // Drain n0 through another node.
    let drained = cluster.api(1).post("nodes/leveret%40n0/drain", &json!({}));
    assert_eq!(drained.status, 200, "{}", drained.text());
    let report = drained.json();
    assert_eq!((&report["leaders_moved"], &report["leaders_stayed"]), (&json!(5), &json!([])));
    assert!(report["connections"].as_u64().unwrap() >= 1, "{report}");
    let failure = client.await_failure(1);
    assert_eq!(failure.reply().map(|(code, _)| code), Some(320), "{failure:?}");
    until("new connections are refused", || channel(cluster.amqp(0)).is_err());
    for name in &names {
        until("the leader has moved", || {
            [json!(NODE_NAMES[1]), json!(NODE_NAMES[2])].contains(&leader(&cluster, 1, name))
        });
    }
    let being_drained =
        |cluster: &Cluster| cluster.api(0).get_json("nodes/leveret%40n0")["being_drained"].clone();
    assert_eq!(being_drained(&cluster), true);
    assert_eq!(cluster.api(0).get("health/checks/is-in-service").status, 503);
    assert_eq!(cluster.api(0).get("health/checks/node-is-quorum-critical").status, 200);
    // A drained node follows a new queue that needs it, but cannot be added to an existing one.
    let mut other = cluster.channel(1);
    other.declare_queue(1, "new", DURABLE, &quorum_arguments()).unwrap();
    until("the new queue has a leader", || leader(&cluster, 1, "new") != Value::Null);
    assert_ne!(leader(&cluster, 1, "new"), json!(NODE_NAMES[0]));
    until_equal("all members are online", &json!(NODE_NAMES), || {
        cluster.queue_info(1, "new")["online"].clone()
    });
    let removed = leveretctl(&cluster.api(1), &["delete_member", "new", NODE_NAMES[0]]);
    assert_eq!(removed.code, 0, "{removed:?}");
    let refused =
        cluster.api(1).post("queues/quorum/%2F/new/replicas/add", &json!({"node": NODE_NAMES[0]}));
    assert_eq!(refused.status, 503);
    assert_eq!(refused.reason(), "the node is in maintenance mode");

    assert_eq!(cluster.api(2).post("nodes/leveret%40n0/revive", &json!({})).status, 204);
    until("clients can connect", || channel(cluster.amqp(0)).is_ok());
    assert_eq!(being_drained(&cluster), false);
    let added =
        cluster.api(1).post("queues/quorum/%2F/new/replicas/add", &json!({"node": NODE_NAMES[0]}));
    assert_eq!(added.status, 204, "{}", added.text());

    // A rebalance moves leaders back to the revived node.
    let report = cluster.api(1).post("rebalance/queues?report=true", &json!({}));
    assert_eq!(report.status, 200, "{}", report.text());
    let counts: Vec<u64> = report.json()["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| node["Number of quorum queues"].as_u64().unwrap())
        .collect();
    assert_eq!(counts.iter().sum::<u64>(), 6, "{counts:?}");
    assert!(counts.iter().all(|count| *count == 2), "{counts:?}");
    assert_eq!(cluster.api(1).post("rebalance/queues", &json!({})).status, 204);
    cluster.kill(0);
}

#[test]
fn concurrent_rebalance_is_refused_cluster_wide() {
    let cluster = ClusterBuilder::new().start();
    let mut client = cluster.channel(0);
    let names: Vec<String> = (0..60).map(|number| format!("q{number}")).collect();
    for name in &names {
        client.declare_queue(1, name, DURABLE, &quorum_arguments()).unwrap();
    }
    until("n0 leads all queues", || {
        let queues = cluster.api(1).get_json("queues?columns=leader,online");
        let is_led_by_n0 = |queue: &&Value| {
            queue["leader"] == NODE_NAMES[0] && queue["online"] == json!(NODE_NAMES)
        };
        queues.as_array().unwrap().iter().filter(is_led_by_n0).count() == names.len()
    });
    // Of two concurrent requests to different nodes, one is refused.
    let path = "rebalance/queues?report=true";
    let barrier = Barrier::new(2);
    let responses: Vec<HttpResponse> = thread::scope(|scope| {
        let handles: Vec<_> = (1..3)
            .map(|via| {
                let (api, barrier) = (cluster.api(via), &barrier);
                scope.spawn(move || {
                    barrier.wait();
                    api.post(path, &json!({}))
                })
            })
            .collect();
        handles.into_iter().map(|handle| handle.join().unwrap()).collect()
    });
    let (succeeded, refused): (Vec<_>, Vec<_>) =
        responses.iter().partition(|response| response.status == 200);
    assert_eq!(
        (succeeded.len(), refused.len()),
        (1, 1),
        "{:?}",
        refused.first().map(|response| response.text())
    );
    assert_eq!(refused[0].status, 503);
    let expected_prefix = "another rebalance is in progress, started on leveret@n";
    assert!(refused[0].reason().starts_with(expected_prefix), "{}", refused[0].reason());
    let report = succeeded[0].json();
    assert_eq!(report["failed"], 0);
    for node in report["nodes"].as_array().unwrap() {
        assert_eq!(node["Number of quorum queues"], 20, "{report}");
    }
    assert_eq!(cluster.api(2).post(path, &json!({})).status, 200);
}

#[test]
fn a_forgotten_node_leaves_no_member_behind() {
    let mut cluster = ClusterBuilder::new().single_copy().start();
    let mut client = cluster.channel(0);
    let names: Vec<String> = (0..5).map(|number| format!("q{number}")).collect();
    for name in &names {
        client.declare_queue(1, name, DURABLE, &quorum_arguments()).unwrap();
        until_equal("all members are online", &json!(NODE_NAMES), || {
            cluster.queue_info(1, name)["online"].clone()
        });
    }
    let mut n2_client = cluster.channel(2);
    n2_client.declare_queue(1, "classic", DURABLE, &table! {}).unwrap();
    let single_member = table! { "x-queue-type" => "quorum", "x-quorum-initial-group-size" => 1 };
    n2_client.declare_queue(1, "alone", DURABLE, &single_member).unwrap();
    until_equal("the only member is online", &json!([NODE_NAMES[2]]), || {
        cluster.queue_info(1, "alone")["online"].clone()
    });
    let forget = |cluster: &Cluster, via: usize, force: bool| {
        let body = json!({ "force": force }).to_string();
        cluster.api(via).call("DELETE", "nodes/leveret%40n2", Some(&body))
    };
    let running = forget(&cluster, 0, false);
    assert_eq!(running.status, 400, "{}", running.text());
    assert!(running.reason().contains("is running"), "{}", running.reason());
    cluster.kill(2);
    until("the member on n2 is offline", || {
        cluster.queue_info(0, "q0")["online"].as_array().unwrap().len() == 2
    });
    cluster.await_down(1, 2);
    let unforced = forget(&cluster, 1, false);
    assert_eq!(unforced.status, 412, "{}", unforced.text());
    assert!(unforced.reason().contains("'classic' in vhost '/'"), "{}", unforced.reason());
    assert!(unforced.reason().contains("'alone' in vhost '/'"), "{}", unforced.reason());
    assert_eq!(members(&cluster, 1, "q0"), json!(NODE_NAMES));
    let forgotten = forget(&cluster, 1, true);
    assert_eq!(forgotten.status, 200, "{}", forgotten.text());
    let rows = forgotten.json()["queues"].as_array().unwrap().clone();
    let lost = json!({"vhost": "/", "name": "alone", "size": 0, "result": "lost"});
    assert_eq!((rows.len(), rows.contains(&lost)), (7, true));
    for name in &names {
        assert_eq!(members(&cluster, 0, name), json!([NODE_NAMES[0], NODE_NAMES[1]]));
    }
    for lost in ["classic", "alone"] {
        assert_eq!(cluster.api(0).get(&format!("queues/%2F/{lost}")).status, 404, "{lost}");
    }
    let lost_check = "health/checks/quorum-queues-without-lost-members";
    assert_eq!(cluster.api(0).get(lost_check).status, 200);
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "q0", "x").unwrap();
    client.collect_confirms(1, 1).unwrap();
    // After a wipe, the node joins as a new node.
    cluster.node(2).wipe();
    cluster.start(2);
    let grown = cluster.api(0).post(
        "queues/quorum/replicas/on/leveret%40n2/grow",
        &json!({"strategy": "even", "queue_pattern": "^q"}),
    );
    assert_eq!(grown.status, 200, "{}", grown.text());
    let rows = grown.json();
    assert_eq!(rows.as_array().unwrap().len(), 5);
    for row in rows.as_array().unwrap() {
        assert_eq!((&row["size"], &row["result"]), (&json!(3), &json!("ok")), "{row}");
    }
    let shrunk =
        cluster.api(2).call("DELETE", "queues/quorum/replicas/on/leveret%40n1/shrink", Some("{}"));
    assert_eq!(shrunk.status, 202, "{}", shrunk.text());
    for name in &names {
        until_equal("the member on n1 is removed", &json!([NODE_NAMES[0], NODE_NAMES[2]]), || {
            members(&cluster, 2, name)
        });
    }
}
