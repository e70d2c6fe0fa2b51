//! Adding and deleting members of quorum queues that are in use.

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::codec::Table;
use e2e::http::HttpResponse;
use e2e::wait::{until, until_equal};
use serde_json::{Value, json};

const NODE_NAMES: [&str; 3] = ["leveret@n0", "leveret@n1", "leveret@n2"];

/// Arguments for a quorum queue with one initial member.
fn single_member_args() -> Table {
    let mut arguments = quorum_arguments();
    arguments.insert("x-quorum-initial-group-size", 1_i32);
    arguments
}

fn add_member(cluster: &Cluster, via: usize, queue: &str, node: &str) -> HttpResponse {
    let path = format!("queues/quorum/%2F/{queue}/replicas/add");
    cluster.api(via).post(&path, &json!({ "node": node }))
}

fn delete_member(cluster: &Cluster, via: usize, queue: &str, node: &str) -> HttpResponse {
    let path = format!("queues/quorum/%2F/{queue}/replicas/delete");
    cluster.api(via).call("DELETE", &path, Some(&json!({ "node": node }).to_string()))
}

fn assert_status(response: &HttpResponse, status: u16) {
    assert_eq!(response.status, status, "{}", response.text());
}

fn fill(client: &mut Client, queue: &str, from: u32, count: u32) {
    client.confirm_select(1).unwrap();
    for number in from..from + count {
        client.publish_to_queue(1, queue, number.to_string()).unwrap();
    }
    client.collect_confirms(1, count as usize).unwrap();
}

/// Returns `[node, Raft state, membership]` for each member of `queue`.
fn members(cluster: &Cluster, via: usize, queue: &str) -> Value {
    let status = cluster.api(via).get_json(&format!("queues/quorum/%2F/{queue}/status"));
    let summarize =
        |member: &Value| json!([member["Node Name"], member["Raft State"], member["Membership"]]);
    status.as_array().unwrap().iter().map(summarize).collect()
}

fn expected_voters(nodes: &[usize], leader: usize) -> Value {
    let state = |node: usize| if node == leader { "leader" } else { "follower" };
    nodes.iter().map(|node| json!([NODE_NAMES[*node], state(*node), "voter"])).collect()
}

/// A change that directly follows an addition must not be refused as concurrent.
#[test]
fn members_can_be_added_and_deleted_through_any_node() {
    let mut cluster = ClusterBuilder::new().start();
    let mut client = cluster.channel(0);
    client.declare_queue(1, "q", DURABLE, &single_member_args()).unwrap();
    fill(&mut client, "q", 0, 20);
    until_equal("one member", &expected_voters(&[0], 0), || members(&cluster, 1, "q"));
    for node in [1, 2] {
        assert_status(&add_member(&cluster, 2, "q", NODE_NAMES[node]), 204);
        let expected = expected_voters(&(0..=node).collect::<Vec<_>>(), 0);
        assert_eq!(
            members(&cluster, 1, "q"),
            expected,
            "the change must be visible after the response"
        );
    }
    assert_status(&add_member(&cluster, 1, "q", NODE_NAMES[2]), 204);
    assert_eq!(
        members(&cluster, 0, "q"),
        expected_voters(&[0, 1, 2], 0),
        "adding a member must be idempotent"
    );

    // Deleting the leader's member moves leadership to another member.
    assert_status(&delete_member(&cluster, 1, "q", NODE_NAMES[0]), 202);
    until("two members remain", || {
        let current = members(&cluster, 0, "q");
        current == expected_voters(&[1, 2], 1) || current == expected_voters(&[1, 2], 2)
    });
    // n0 has dropped its replica, but still serves clients and can be added again.
    fill(&mut client, "q", 20, 5);
    assert_status(&delete_member(&cluster, 2, "q", NODE_NAMES[0]), 202);
    assert_status(&add_member(&cluster, 0, "q", NODE_NAMES[0]), 204);
    cluster.kill(1);
    cluster.await_depth(0, "q", 25);
    let mut n2_client = cluster.channel(2);
    let fetch = |client: &mut Client| client.get(1, "q", true).unwrap();
    for number in 0..25 {
        let message = fetch(&mut n2_client).expect("no confirmed message is lost");
        assert_eq!(message.text(), number.to_string());
    }
}

#[test]
fn queue_declared_while_a_node_was_down_is_available_on_any_two() {
    let mut cluster = ClusterBuilder::new().start();
    cluster.kill(2);
    cluster.await_down(0, 2);
    let mut client = cluster.channel(0);
    until("the queue is declared", || {
        client.declare_queue(1, "q", DURABLE, &quorum_arguments()).is_ok()
    });
    fill(&mut client, "q", 0, 10);
    cluster.kill(0);
    cluster.start(2);
    fill(&mut cluster.channel(1), "q", 10, 10);
    cluster.await_depth(2, "q", 20);
}

#[test]
fn add_member_and_grow_to_count_replace_lost_member_of_wiped_node() {
    let mut cluster = ClusterBuilder::new().start();
    let mut client = cluster.channel(0);
    for queue in ["q", "grown"] {
        client.declare_queue(1, queue, DURABLE, &quorum_arguments()).unwrap();
        fill(&mut client, queue, 0, 10);
    }
    cluster.kill(2);
    cluster.node(2).wipe();
    cluster.start(2);
    let lost = json!(["leveret@n2 (lost)", "nodedown", ""]);
    until("the previous incarnation's member is reported as lost", || {
        members(&cluster, 0, "q").as_array().unwrap().contains(&lost)
    });
    assert_status(&add_member(&cluster, 1, "q", NODE_NAMES[2]), 204);
    let output = e2e::ctl::leveretctl(&cluster.api(2), &["grow_to_count", "3", "all"]);
    assert_eq!(output.code, 0, "{output:?}");
    for queue in ["q", "grown"] {
        until_equal("the queue has three voters", &expected_voters(&[0, 1, 2], 0), || {
            members(&cluster, 2, queue)
        });
    }
    cluster.kill(1);
    fill(&mut client, "q", 10, 10);
    cluster.await_depth(2, "q", 20);
}

/// A redeclared queue must not pick up the data of its predecessor on a node that was down.
#[test]
fn restarted_node_drops_replicas_of_deleted_queues_and_members() {
    let mut cluster = ClusterBuilder::new().start();
    let mut client = cluster.channel(0);
    for queue in ["kept", "shrunk", "gone", "again"] {
        client.declare_queue(1, queue, DURABLE, &quorum_arguments()).unwrap();
        fill(&mut client, queue, 0, 10);
    }
    for queue in ["shrunk", "again"] {
        until_equal("the queue has three voters", &expected_voters(&[0, 1, 2], 0), || {
            members(&cluster, 0, queue)
        });
    }
    cluster.kill(2);
    cluster.await_down(0, 2);
    for queue in ["gone", "again"] {
        until("the queue is deleted", || client.delete_queue(1, queue).is_ok());
    }
    client.declare_queue(1, "again", DURABLE, &quorum_arguments()).unwrap();
    fill(&mut client, "again", 100, 3);
    // A member can be deleted while its node is down. The node learns of this when it restarts.
    until("the member is reported as down", || members(&cluster, 0, "shrunk")[2][1] == "nodedown");
    assert_status(&delete_member(&cluster, 1, "shrunk", NODE_NAMES[2]), 202);
    assert_eq!(members(&cluster, 1, "shrunk"), expected_voters(&[0, 1], 0));
    cluster.start(2);
    until_equal("n2 is no longer a member", &expected_voters(&[0, 1], 0), || {
        members(&cluster, 2, "shrunk")
    });
    assert_status(&add_member(&cluster, 2, "shrunk", NODE_NAMES[2]), 204);
    until_equal("the redeclared queue has three voters", &expected_voters(&[0, 1, 2], 0), || {
        members(&cluster, 0, "again")
    });
    cluster.await_replicated(0, "again");
    // No messages of the deleted queue reappear.
    cluster.kill(1);
    cluster.await_depth(2, "again", 3);
    let mut n2_client = cluster.channel(2);
    assert_eq!(n2_client.inspect_queue(1, "again").unwrap().messages, 3);
    assert_eq!(n2_client.inspect_queue(1, "kept").unwrap().messages, 10);
    cluster.await_depth(2, "shrunk", 10);
    fill(&mut client, "shrunk", 10, 1);
}
