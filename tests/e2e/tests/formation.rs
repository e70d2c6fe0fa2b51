//! Cluster formation, joining and leaving, and metadata consistency across nodes.

use std::time::{Duration, Instant};

use e2e::client::ClientError;
use e2e::client::basic::NO_ACK;
use e2e::client::topology::{DURABLE, PASSIVE};
use e2e::cluster::{Cluster, ClusterBuilder, SECRET, quorum_arguments};
use e2e::content::Properties;
use e2e::ctl::leveretctl;
use e2e::http::Api;
use e2e::table;
use e2e::wait::{scaled_count, until, until_equal, until_some};
use serde_json::{Value, json};

use crate::command_line::{command, ctl, expect_exit};
use crate::identity::fill;
use crate::journal_loss::await_three_voters;

#[test]
fn nodes_become_ready_once_all_have_started_in_any_order() {
    // n0 bootstraps the cluster. The first three orders cover each of its positions.
    let orders = [[2, 0, 1], [1, 2, 0], [0, 1, 2], [0, 2, 1], [1, 0, 2], [2, 1, 0]];
    let readiness = |cluster: &Cluster, node: usize| {
        let path = "/api/health/checks/ready-to-serve-clients";
        cluster.api(node).anonymous().request("GET", path, None).ok().map(|it| it.status)
    };
    for order in orders.into_iter().take(scaled_count(3, orders.len())) {
        let mut cluster = ClusterBuilder::new().prepare();
        for node in order {
            cluster.spawn(node);
            // Wait until this node is up, so that the start order is deterministic.
            let status = until_some("the node responds", || readiness(&cluster, node));
            if node == order[0] {
                assert_eq!(status, 503, "n{node} is ready without its peers");
            }
        }
        cluster.await_formed();
        assert_eq!(readiness(&cluster, order[0]), Some(200));
    }
}

/// Lets each node discover the first `count` nodes at its next start, as if DNS listed them.
fn list_in_dns(cluster: &mut Cluster, count: usize) {
    let address =
        |node: &e2e::node::Node| node.setting("listeners.peer").replace("127.0.0.1", "localhost");
    let addresses: Vec<String> = cluster.nodes.iter().take(count).map(address).collect();
    for node in &mut cluster.nodes {
        node.set("cluster.discovery.addresses", &addresses.join(","));
    }
}

#[test]
fn nodes_that_discover_each_other_form_one_cluster() {
    let mut cluster = ClusterBuilder::new().set("cluster.peers", "[]").prepare();
    list_in_dns(&mut cluster, 3);
    for node in 0..3 {
        cluster.spawn(node);
    }
    // This also checks that each node sees the declarations of the others.
    cluster.await_formed();
}

/// The pods of a `StatefulSet` start one by one, and all but the first have it as their peer.
#[test]
fn a_seed_that_has_lost_its_data_waits_for_its_cluster() {
    let mut cluster = ClusterBuilder::new().joining_node(1, 0).joining_node(2, 0).prepare();
    for node in 0..3 {
        list_in_dns(&mut cluster, node + 1);
        cluster.start(node);
    }
    cluster.channel(1).declare_queue(1, "kept", DURABLE, &table! {}).unwrap();
    for node in 0..3 {
        cluster.kill(node);
    }
    cluster.node(0).wipe();
    cluster.spawn(0);
    cluster.node(0).await_log("cannot rule out that a cluster exists: failed to connect");
    cluster.spawn(1);
    cluster.node(0).await_log("the existing cluster has no metadata leader");
    cluster.start(2);
    cluster.channel(0).declare_queue(1, "kept", PASSIVE, &table! {}).unwrap();
}

/// Starts node 0 without peers, and lets the others join. Then kills it and empties its directory.
fn cluster_with_emptied_founder(size: usize) -> Cluster {
    let builder =
        (1..size).fold(ClusterBuilder::new().size(size), |it, node| it.joining_node(node, 0));
    let mut cluster = builder.start();
    cluster.channel(1).declare_queue(1, "kept", DURABLE, &table! {}).unwrap();
    cluster.kill(0);
    cluster.node(0).wipe();
    cluster
}

#[test]
fn an_emptied_node_without_peers_joins_the_members_that_dial_it() {
    let mut cluster = cluster_with_emptied_founder(3);
    cluster.node(0).set("cluster.discovery.size", "0");
    cluster.start(0);
    cluster.channel(0).inspect_queue(1, "kept").unwrap();
}

#[test]
fn a_second_cluster_stops_serving_and_keeps_its_messages() {
    const STOPPED: &str = "has formed a second cluster";
    let mut cluster = cluster_with_emptied_founder(2);
    cluster.kill(1);
    cluster.node(0).set("cluster.discovery.size", "0");
    cluster.start(0);
    let mut client = cluster.channel(0);
    client.declare_queue(1, "meanwhile", DURABLE, &quorum_arguments()).unwrap();
    fill(&cluster, 0, "meanwhile", 10);

    let assert_stopped = |cluster: &Cluster| {
        let node = &cluster.nodes[0];
        until("the node is drained", || node.log().contains("entering maintenance mode"));
        assert!(!node.accepts_amqp());
        let refused = cluster.api(0).put("queues/%2F/new", &json!({}));
        assert!(refused.status == 503 && refused.text().contains(STOPPED), "{}", refused.text());
    };
    cluster.spawn(1);
    assert_stopped(&cluster);
    assert!(client.inspect_queue(1, "meanwhile").is_err(), "the connection is still open");
    let node = &cluster.nodes[0];
    assert!(expect_exit(&mut command(node, "leveretctl revive"), 69).contains(STOPPED));
    let backup = ctl(node, &format!("backup {}", node.temp_dir().join("backup").display()));
    assert!(backup.contains("10"), "{backup}");

    // The node remembers the other cluster until an operator decides against it.
    cluster.kill(1);
    cluster.kill(0);
    let drains = |cluster: &Cluster| cluster.nodes[0].log().matches("entering maintenance").count();
    let before = drains(&cluster);
    cluster.spawn(0);
    until("the node is drained again", || drains(&cluster) > before);
    assert_stopped(&cluster);
    ctl(&cluster.nodes[0], "revive");
    cluster.node(0).await_ready();
    cluster.node(0).restart();
    cluster.await_depth(0, "meanwhile", 10);
}

/// The members dial the old address of the node, so only DNS can lead it to them.
#[test]
fn a_second_cluster_at_a_new_address_finds_the_first_in_dns() {
    let mut cluster = cluster_with_emptied_founder(2);
    let address = format!("127.0.0.1:{}", e2e::node::free_port());
    cluster.node(0).set("listeners.peer", &address);
    cluster.node(0).set("cluster.peers", "[]");
    cluster.node(0).start();
    list_in_dns(&mut cluster, 2);
    cluster.node(0).stop();
    cluster.spawn(0);
    cluster.node(0).await_log("has formed a second cluster");
}

#[test]
fn a_restart_does_not_wait_for_a_node_that_is_down() {
    let mut cluster = ClusterBuilder::new().start();
    cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    await_three_voters(&cluster, "q");
    let time_restart = |cluster: &mut Cluster| {
        cluster.kill(1);
        let started = Instant::now();
        cluster.spawn(1);
        cluster.node(1).await_ready();
        fill(cluster, 1, "q", 1);
        started.elapsed()
    };
    let with_all = time_restart(&mut cluster);
    cluster.kill(2);
    let with_one_down = time_restart(&mut cluster);
    // The margin covers elections, which only the second restart always needs.
    assert!(with_one_down < with_all + Duration::from_secs(5), "{with_all:?}, {with_one_down:?}");
}

#[test]
fn declarations_and_reply_addresses_are_usable_on_all_nodes() {
    let cluster = ClusterBuilder::new().start();
    e2e::scenarios!(
        declarations_are_immediately_usable_on_other_nodes(&cluster),
        a_direct_reply_reaches_its_requester_on_any_node(&cluster),
    );
}

fn declarations_are_immediately_usable_on_other_nodes(cluster: &Cluster) {
    let mut clients: Vec<_> = (0..3).map(|node| cluster.channel(node)).collect();
    for client in &mut clients {
        client.confirm_select(1).unwrap();
    }
    for round in 0..scaled_count(12, 30) {
        let (from, to) = (round % 3, (round + 1 + round / 3 % 2) % 3);
        let (queue, exchange) = (format!("q{round}"), format!("x{round}"));
        let arguments = if round % 2 == 0 {
            quorum_arguments()
        } else {
            table! {}
        };
        clients[from].declare_queue(1, &queue, DURABLE, &arguments).unwrap();
        clients[from].declare_exchange(1, &exchange, "direct", DURABLE, &table! {}).unwrap();
        clients[from].bind(1, &queue, &exchange, "k", &table! {}).unwrap();
        let body = format!("m{round}");
        let message = Properties::persistent();
        clients[to].publish(1, &exchange, "k", &message, &body).unwrap();
        assert_eq!(clients[to].await_get(1, &queue).text(), body);
    }
}

/// Behind a load balancer, requester and responder are usually on different nodes.
fn a_direct_reply_reaches_its_requester_on_any_node(cluster: &Cluster) {
    cluster.channel(0).declare_queue(1, "requests", DURABLE, &quorum_arguments()).unwrap();
    for (client_node, server_node) in [(0, 1), (1, 2), (2, 2), (2, 0)] {
        let (mut client, mut server) = (cluster.channel(client_node), cluster.channel(server_node));
        let name = "amq.rabbitmq.reply-to";
        client.consume_with(1, name, "me", NO_ACK, &table! {}).unwrap();
        let request = Properties { reply_to: Some(name.into()), ..Properties::default() };
        client.publish(1, "", "requests", &request, "question").unwrap();
        client.flush().unwrap();
        let address = server.await_get(1, "requests").properties.reply_to.expect("reply-to is set");
        assert_eq!(server.declare_queue(1, &address, PASSIVE, &table! {}).unwrap().consumers, 1);
        for number in 0..20 {
            server.publish(1, "", &address, &Properties::default(), number.to_string()).unwrap();
        }
        server.flush().unwrap();
        for number in 0..20 {
            assert_eq!(
                client.await_delivery(1).unwrap().text(),
                number.to_string(),
                "{client_node} {server_node}"
            );
        }
        client.close().unwrap();
        until("the reply address is removed", || {
            server.declare_queue(1, &address, PASSIVE, &table! {}).is_err()
        });
    }
}

#[test]
fn direct_replies_that_wait_for_a_link_stop_their_publisher() {
    let mut cluster = ClusterBuilder::new().set("cluster.silence_timeout", "60s").start();
    // Without the metadata leader, the publisher's node would stop it for another reason.
    let leader = until_some("the metadata group has a leader", || cluster.metadata_leader());
    let follower = (leader + 1) % 3;
    let (mut client, mut server) = (cluster.channel(follower), cluster.channel(leader));
    server.declare_queue(1, "requests", DURABLE, &table! {}).unwrap();
    let name = "amq.rabbitmq.reply-to";
    client.consume_with(1, name, "me", NO_ACK, &table! {}).unwrap();
    let request = Properties { reply_to: Some(name.into()), ..Properties::default() };
    client.publish(1, "", "requests", &request, "question").unwrap();
    client.flush().unwrap();
    let address = server.await_get(1, "requests").properties.reply_to.expect("reply-to is set");

    cluster.pause(follower);
    server.stream().set_write_timeout(Some(Duration::from_secs(1))).unwrap();
    let flood = (0..100).try_for_each(|_| {
        server.publish(1, "", &address, &Properties::default(), vec![0; 1 << 20])?;
        server.flush()
    });
    assert!(matches!(flood, Err(ClientError::Timeout)), "{flood:?}");
    assert!(unwritten_bytes(&cluster, leader) >= 1 << 20);

    // The storage limit bounds the total, also for connections that have closed.
    let api = cluster.api(leader);
    let limit = json!({ "value": 1_000_000 });
    assert!(api.put("vhost-limits/%2F/max-storage-bytes", &limit).status < 300);
    until("the replies raise the storage alarm", || {
        let mut server = cluster.channel(leader);
        server.publish(1, "", &address, &Properties::default(), vec![0; 1 << 20]).unwrap();
        server.flush().unwrap();
        cluster.nodes[leader].log().contains("has reached max-storage-bytes")
    });
}

#[test]
fn deleting_a_queue_discards_its_publishes_that_wait_for_a_link() {
    let mut cluster =
        ClusterBuilder::new().single_copy().set("cluster.silence_timeout", "60s").start();
    let leader = until_some("the metadata group has a leader", || cluster.metadata_leader());
    let follower = (leader + 1) % 3;
    cluster.channel(follower).declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let mut clients: Vec<_> = (0..16).map(|_| cluster.channel(leader)).collect();
    cluster.pause(follower);
    for client in &mut clients {
        client.publish(1, "", "q", &Properties::default(), vec![0; 2 << 20]).unwrap();
        client.flush().unwrap();
    }
    until("the publishes wait", || unwritten_bytes(&cluster, leader) >= 16 << 20);
    assert_eq!(cluster.api(leader).delete("vhosts/%2F").status, 204);
    until("the publishes are gone", || unwritten_bytes(&cluster, leader) < 8 << 20);
}

pub(crate) fn unwritten_bytes(cluster: &Cluster, node: usize) -> u64 {
    let metrics = Api::new(cluster.nodes[node].metrics).request("GET", "/metrics", None).unwrap();
    let value = |line: &str| {
        line.strip_prefix("leveret_peer_send_queue_bytes{")?.split_once("} ")?.1.parse::<u64>().ok()
    };
    metrics.text().lines().filter_map(value).sum()
}

#[test]
fn a_wrong_secret_is_refused() {
    let mut cluster =
        ClusterBuilder::new().set_on(2, "cluster.secret", "another-secret-than-theirs").prepare();
    for node in 0..3 {
        cluster.spawn(node);
    }
    until("a node logs the secret mismatch", || {
        (0..3).any(|node| cluster.node(node).log().to_lowercase().contains("secret"))
    });
    // Bootstrap needs all three nodes, so none of them serves clients.
    assert!((0..3).all(|node| !cluster.node(node).is_ready()));
    cluster.kill(2);
    cluster.node(2).set("cluster.secret", SECRET);
    cluster.spawn(2);
    cluster.await_formed();
    // After bootstrap, a node with the wrong secret does not affect the others.
    cluster.kill(2);
    cluster.node(2).set("cluster.secret", "another-secret-than-theirs");
    cluster.spawn(2);
    cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    cluster.await_available(1, "q");
    assert!(!cluster.node(2).is_ready() || cluster.channel(2).inspect_queue(1, "q").is_err());
}

#[test]
fn secret_is_rotated_with_two_rolling_restarts() {
    let mut cluster = ClusterBuilder::new().start();
    for (round, accepted) in [SECRET, ""].into_iter().enumerate() {
        for node in 0..3 {
            cluster.kill(node);
            cluster.node(node).set("cluster.secret", "the-secret-after-the-rotation");
            cluster.node(node).set("cluster.accepted_secret", accepted);
            cluster.start(node);
            cluster.await_formed();
            let queue = format!("q{round}{node}");
            cluster.channel(node).declare_queue(1, &queue, DURABLE, &quorum_arguments()).unwrap();
        }
    }
    assert!((0..3).all(|node| !cluster.node(node).log().contains("wrong secret")));
    cluster.kill(2);
    cluster.node(2).set("cluster.secret", SECRET);
    cluster.spawn(2);
    cluster.node(0).await_log("wrong secret");
}

#[test]
fn minority_refuses_metadata_changes_after_one_timeout_and_keeps_routing() {
    let mut cluster =
        ClusterBuilder::new().single_copy().set("quorum_queue.publish_timeout", "1s").start();
    let mut client = cluster.channel(0);
    client.declare_queue(1, "local", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    let mut others: Vec<_> = (0..4).map(|_| cluster.channel(0)).collect();
    cluster.kill(1);
    cluster.kill(2);
    // The first refusal may have to wait until the loss of the majority is detected.
    for (attempt, limit) in [2500, 1500, 1500].into_iter().enumerate() {
        let mut other = others.remove(0);
        let started_at = Instant::now();
        let refused = other.declare_queue(1, format!("new{attempt}"), DURABLE, &table! {});
        let took = started_at.elapsed();
        assert!(
            matches!(&refused, Err(ClientError::Connection { .. } | ClientError::Channel { .. })),
            "{refused:?}"
        );
        assert!(took < Duration::from_millis(limit), "refused after {took:?}: {refused:?}");
    }
    let started_at = Instant::now();
    let refused = others[0].delete_queue(1, "local");
    assert!(refused.is_err(), "{refused:?}");
    assert!(started_at.elapsed() < Duration::from_millis(1500), "{:?}", started_at.elapsed());
    // Local queues keep working on the existing connection.
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "local", "m").unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked(), [1]);
    assert_eq!(client.await_get(1, "local").text(), "m");
    // Only a passive declaration needs no majority, which could have deleted the queue.
    until("the node is not ready", || !cluster.node(0).is_ready());
    client.inspect_queue(1, "local").unwrap();
    assert!(client.declare_queue(1, "local", DURABLE, &table! {}).is_err());
    cluster.start(1);
    cluster.channel(0).declare_queue(1, "new", DURABLE, &table! {}).unwrap();
    cluster.await_available(0, "q");
}

/// The returning node has an outdated boot on record for each peer. It must still admit them,
/// because that boot is in their boot history.
#[test]
fn node_rejoins_after_missing_many_peer_restarts() {
    let mut cluster = ClusterBuilder::new().start();
    cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    cluster.node(2).stop();
    for node in [0, 1].repeat(scaled_count(2, 3)) {
        cluster.node(node).stop();
        cluster.start(node);
        cluster.await_available(node, "q");
    }
    cluster.start(2);
    for node in 0..3 {
        cluster.await_available(node, "q");
        assert!(cluster.node(node).try_wait().is_none());
    }
}

#[test]
fn witness_serves_clients_and_votes_on_metadata() {
    let mut cluster = ClusterBuilder::new().set_on(2, "node.role", "witness").start();
    let mut client = cluster.channel(2);
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    drop(client);
    cluster.await_available(2, "q");
    // The witness and the other remaining node form a majority of the metadata group.
    cluster.kill(1);
    until("metadata changes are accepted", || {
        e2e::cluster::channel(cluster.amqp(0))
            .is_ok_and(|mut client| client.declare_queue(1, "r", DURABLE, &table! {}).is_ok())
    });
}

/// One seed address is enough for all nodes to discover each other, whatever their configured peer
/// lists, and the seed is not needed for later restarts.
#[test]
fn node_joins_through_a_single_seed() {
    let mut cluster = ClusterBuilder::new().size(5).joining_node(3, 2).joining_node(4, 1).prepare();
    for node in 0..3 {
        cluster.spawn(node);
    }
    cluster.await_formed();
    cluster.start(3);
    cluster.start(4);
    cluster.kill(2);
    cluster.kill(3);
    // The seed is down, so n3 must use the peer addresses that it has stored.
    cluster.start(3);
    let running = |node: &Value| {
        (node["name"].as_str().unwrap().to_owned(), node["running"].as_bool().unwrap())
    };
    let expected: Vec<_> = (0..5).map(|node| (format!("leveret@n{node}"), node != 2)).collect();
    for observer in [0, 1, 3, 4] {
        until_equal(&format!("n{observer} lists all nodes"), &expected, || {
            let nodes = cluster.api(observer).get_json("nodes");
            let mut seen: Vec<_> = nodes.as_array().unwrap().iter().map(running).collect();
            seen.sort_unstable();
            seen
        });
    }
}

/// The joining node has no configured peers. `leveretctl join` stores the seed, which persists
/// across restarts.
#[test]
fn join_command_sets_the_seed() {
    let mut cluster =
        ClusterBuilder::new().size(4).joining_node(3, 1).set_on(3, "cluster.peers", "[]").prepare();
    for node in 0..3 {
        cluster.spawn(node);
    }
    let directory = cluster.node(3).directory.display().to_string();
    let peer = format!("n1@{}", cluster.node(1).setting("listeners.peer"));
    let joined = leveretctl(&cluster.api(0), &["join", &directory, &peer]);
    assert_eq!((joined.code, joined.error.as_str()), (0, ""));
    cluster.spawn(3);
    cluster.await_formed();
    let refused = leveretctl(&cluster.api(0), &["join", &directory, &peer]);
    assert_eq!(refused.code, 69, "the node is running: {refused:?}");
    cluster.kill(3);
    let refused = leveretctl(&cluster.api(0), &["join", &directory, &peer]);
    assert_eq!(refused.code, 65, "the node has already joined: {refused:?}");
    cluster.kill(1);
    cluster.start(3);
    let mut client = cluster.channel(3);
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
}

/// Raft allows one membership change at a time. A refused node must retry, even if it has already
/// been added as a learner.
#[test]
fn concurrently_joining_nodes_all_become_voters() {
    let mut cluster = ClusterBuilder::new()
        .size(6)
        .joining_node(3, 0)
        .joining_node(4, 1)
        .joining_node(5, 2)
        .prepare();
    for node in 0..3 {
        cluster.spawn(node);
    }
    cluster.await_formed();
    for node in 3..6 {
        cluster.spawn(node);
    }
    until("all new nodes are voters", || {
        let promotions =
            |node| cluster.node(node).log().matches("promoted node to metadata voter").count();
        (0..6).map(promotions).sum::<usize>() == 3
    });
}

/// A voter without a record could not be forgotten, and would count towards every majority.
#[test]
fn node_that_fails_to_register_does_not_become_a_voter() {
    let mut cluster = ClusterBuilder::new().size(2).joining_node(1, 0).prepare();
    cluster.start(0);
    // The zone makes the node record exceed the size limit of a metadata command.
    cluster.node(1).write_config(&format!("node.zone = \"{}\"", "z".repeat(600 << 10)));
    cluster.spawn(1);
    until("the registration fails", || cluster.node(1).log().contains("failed to register"));
    cluster.kill(1);
    let promotions = |cluster: &mut Cluster| {
        cluster.node(0).log().matches("promoted node to metadata voter").count()
    };
    assert_eq!(promotions(&mut cluster), 0);
    until("the learner is removed", || cluster.node(0).log().contains("did not finish joining"));
    cluster.await_formed();

    cluster.node(1).wipe();
    cluster.node(1).write_config("");
    cluster.start(1);
    until_equal("the new node is promoted", &1, || promotions(&mut cluster));
}

#[test]
fn bootstrap_voter_that_stops_before_it_registers_is_removed_and_can_join_again() {
    for is_wiped in [true, false] {
        let mut cluster = ClusterBuilder::new().prepare();
        // The zone makes the node record exceed the size limit of a metadata command.
        cluster.node(2).write_config(&format!("node.zone = \"{}\"", "z".repeat(600 << 10)));
        (0..3).for_each(|node| cluster.spawn(node));
        until("the registration fails", || cluster.node(2).log().contains("failed to register"));
        (0..2).for_each(|node| cluster.node(node).await_ready());
        cluster.kill(2);
        let await_log = |cluster: &Cluster, text: &str| {
            until(text, || cluster.nodes.iter().any(|node| node.log().contains(text)));
        };
        if is_wiped {
            cluster.node(2).wipe();
        } else {
            await_log(&cluster, "did not finish joining");
        }
        cluster.node(2).write_config("");
        cluster.start(2);
        await_log(&cluster, "did not finish joining");
        await_log(&cluster, "promoted node to metadata voter");
        // Two nodes would be no majority of four voters.
        cluster.kill(1);
        cluster.await_formed();
    }
}

#[test]
fn wiped_node_rejoins_as_new_incarnation() {
    let mut cluster = ClusterBuilder::new().start();
    let mut client = cluster.channel(0);
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    client.confirm_select(1).unwrap();
    for n in 0..50 {
        client.publish_to_queue(1, "q", n.to_string()).unwrap();
    }
    assert_eq!(client.collect_confirms(1, 50).unwrap().acked().len(), 50);
    drop(client);
    cluster.kill(2);
    cluster.node(2).wipe();
    cluster.start(2);
    // The wiped node joins the cluster, and the two remaining members still have all messages.
    cluster.await_depth(2, "q", 50);
    // The new incarnation is not a member of the queue, so killing n1 leaves one voter out of
    // three.
    cluster.kill(1);
    let mut client = cluster.channel(0);
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "q", "no majority").unwrap();
    client.timeout = Duration::from_secs(4);
    let confirmed = client.collect_confirms(1, 1);
    assert!(
        !confirmed.is_ok_and(|confirms| confirms.acked() == [1]),
        "the wiped node counted towards the queue's majority"
    );
    cluster.start(1);
    cluster.await_depth(0, "q", 50);
    until("each node is listed exactly once", || {
        let nodes = cluster.api(0).get_json("nodes");
        let rows = nodes.as_array().into_iter().flatten();
        let mut names: Vec<&str> = rows.filter_map(|node| node["name"].as_str()).collect();
        names.sort_unstable();
        names == ["leveret@n0", "leveret@n1", "leveret@n2"]
    });
    // The new incarnation is a voter in new queues.
    cluster.channel(0).declare_queue(1, "after", DURABLE, &quorum_arguments()).unwrap();
    cluster.kill(1);
    cluster.await_available(2, "after");
}

/// A forgotten node that starts on its old data exits and tells the operator to reset it.
#[test]
fn forgotten_node_must_be_reset_before_rejoining() {
    let mut cluster = ClusterBuilder::new().single_copy().start();
    let mut client = cluster.channel(2);
    client.declare_queue(1, "home", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "shared", DURABLE, &quorum_arguments()).unwrap();
    cluster.kill(2);
    let forget = |cluster: &Cluster| {
        leveretctl(&cluster.api(0), &["forget_cluster_node", "leveret@n2", "--force"])
    };
    until("the node is forgotten", || forget(&cluster).code == 0);
    // The node is still in `cluster.peers`, but must not be reported as down.
    until_equal("the node is no longer listed", &2, || {
        cluster.api(0).get_json("nodes").as_array().unwrap().len()
    });
    let running = |cluster: &Cluster| -> Vec<String> {
        let nodes = cluster.api(0).get_json("nodes");
        let running_nodes = nodes.as_array().unwrap().iter().filter(|node| node["running"] == true);
        running_nodes.map(|node| node["name"].as_str().unwrap().to_owned()).collect()
    };
    cluster.spawn(2);
    assert!(!cluster.node(2).await_exit().success());
    let log = cluster.node(2).log();
    assert!(log.contains("was forgotten") && log.contains("leveretctl reset"), "{log}");
    assert_eq!(running(&cluster), ["leveret@n0", "leveret@n1"]);
    let directory = cluster.node(2).directory.display().to_string();
    let reset = leveretctl(&cluster.api(0), &["reset", &directory]);
    assert_eq!((reset.code, reset.error.as_str()), (0, ""));
    cluster.start(2);
    until_equal("the node has rejoined and is listed once", &3, || running(&cluster).len());
    assert!(
        cluster.channel(2).inspect_queue(1, "home").is_err(),
        "the node's classic queue must be deleted"
    );
}

#[test]
fn rabbitmq_commands_join_an_empty_node_and_keep_a_refused_one_out_of_service() {
    let mut cluster = ClusterBuilder::new().size(2).joining_node(0, 0).joining_node(1, 1).prepare();
    cluster.node(0).start();
    cluster.node(1).start();
    let seed = format!("n0@{}", cluster.node(0).setting("listeners.peer"));
    let api = cluster.api(1);
    let run = |arguments: &[&str]| leveretctl(&api, arguments);
    assert_eq!(api.put("queues/%2F/local", &json!({"durable": true})).status, 201);
    let message = json!({"routing_key": "local", "payload": "m", "payload_encoding": "string", "properties": {}});
    assert_eq!(api.post("exchanges/%2F/amq.default/publish", &message).status, 200);

    assert!(run(&["force_reset"]).error.contains("run stop_app first"));
    assert!(run(&["join_cluster", "n1@127.0.0.2:1"]).error.contains("set another node.name"));
    assert_eq!(run(&["stop_app"]).code, 0);
    assert!(run(&["reset"]).error.contains("the messages of 'local'"));
    assert_eq!(run(&["join_cluster", &seed]).code, 65);
    assert!(run(&["start_app"]).error.contains("join_cluster failed"));
    assert!(!cluster.node(1).is_ready());
    assert_eq!(run(&["revive"]).code, 0);
    cluster.await_depth(1, "local", 1);

    assert_eq!(run(&["purge_queue", "local"]).code, 0);
    assert!(run(&["join_cluster", &seed]).error.contains("run reset first"));
    assert_eq!(api.post("exchanges/%2F/amq.default/publish", &message).status, 200);
    for command in ["stop_app", "force_reset", "start_app"] {
        assert_eq!(run(&[command]).error, "", "{command}");
    }
    assert_eq!(api.get("queues/%2F/local").status, 404);
    assert_eq!(run(&["set_policy", "p", "^a", r#"{"max-length":1}"#]).code, 0);
    assert!(run(&["join_cluster", &seed]).error.contains("run reset first"));

    assert_eq!(cluster.api(0).put("queues/%2F/shared", &json!({"durable": true})).status, 201);
    assert_eq!([run(&["stop_app"]).code, run(&["reset"]).code], [0, 0]);
    let misnamed = run(&["--timeout", "5", "join_cluster", &seed.replace("n0@", "n7@")]);
    assert!(misnamed.code == 75 && misnamed.error.contains("keeps trying"), "{misnamed:?}");
    // It has no users now, so only its control socket answers.
    let join = ["join_cluster", &*seed];
    until("the join is corrected", || {
        command(cluster.node(1), &format!("leveretctl join_cluster {seed}"))
            .status()
            .unwrap()
            .success()
    });
    for command in [&["start_app"][..], &join] {
        assert_eq!(run(command).error, "", "{command:?}");
    }
    cluster.await_formed();
    assert_eq!(api.get("queues/%2F/shared").status, 200);
    assert_eq!(run(&["stop_app"]).code, 0);
    assert!(run(&["reset"]).error.contains("member of a cluster"));
}

#[test]
fn previews_of_a_recovery_and_a_reincarnation_write_nothing() {
    fn read_all(directory: &std::path::Path) -> Vec<(std::path::PathBuf, Vec<u8>)> {
        let paths = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        let read = |path: std::path::PathBuf| match std::fs::read(&path) {
            Ok(bytes) => vec![(path, bytes)],
            Err(_) if path.is_dir() => read_all(&path),
            Err(_) => Vec::new(),
        };
        paths.flat_map(read).collect()
    }
    let mut cluster = ClusterBuilder::new().size(2).start();
    cluster.channel(0).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    cluster.kill(0);
    let directory = cluster.node(0).directory.display().to_string();
    let (before, setting) = (read_all(directory.as_ref()), format!("data_dir={directory}"));
    for arguments in [
        &["recover-metadata", "--from-this-node", "--set", &setting][..],
        &["reincarnate", &directory],
    ] {
        let output =
            std::process::Command::new(e2e::node::binary()).args(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(64), "{output:?}");
        assert!(read_all(directory.as_ref()) == before, "{arguments:?}");
    }
}

#[test]
fn publishers_that_retry_towards_a_silent_node_are_held_and_others_are_not() {
    let mut cluster = ClusterBuilder::new()
        .set("memory.limit", "256MiB")
        .set("cluster.silence_timeout", "60s")
        .start();
    let silent = (cluster.metadata_leader().unwrap() + 1) % 3;
    let healthy = (silent + 1) % 3;
    cluster.channel(silent).declare_queue(1, "silent", DURABLE, &table! {}).unwrap();
    cluster.channel(healthy).declare_queue(1, "healthy", DURABLE, &table! {}).unwrap();
    let (api, body) = (cluster.api(healthy), vec![0; 2 << 20]);
    let mut clients: Vec<_> = (0..20).map(|_| cluster.channel(healthy)).collect();
    cluster.pause(silent);
    for client in &mut clients {
        client.publish(1, "", "silent", &Properties::default(), &body).unwrap();
        client.flush().unwrap();
    }
    let mut late = cluster.channel(healthy);
    until("a publisher of the silent queue is blocked", || {
        late.publish(1, "", "silent", &Properties::default(), b"m").unwrap();
        late.flush().unwrap();
        let connections = api.get_json("connections");
        connections.as_array().unwrap().iter().any(|it| it["state"] == "blocked")
    });
    let message = json!({"routing_key": "healthy", "payload": "m", "payload_encoding": "string", "properties": {}});
    assert_eq!(api.post("exchanges/%2F/amq.default/publish", &message).status, 200);
    cluster.resume(silent);
}

#[test]
fn a_node_with_only_its_configured_defaults_joins_without_a_reset() {
    let builder = ClusterBuilder::new().size(2).joining_node(0, 0).joining_node(1, 1);
    let mut cluster = builder.set("cluster.name", "shop").prepare();
    cluster.node(0).start();
    cluster.node(1).start();
    let seed = format!("n0@{}", cluster.node(0).setting("listeners.peer"));
    assert_eq!(leveretctl(&cluster.api(1), &["join_cluster", &seed]).error, "");
    cluster.await_formed();
}
