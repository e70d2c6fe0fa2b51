//! Network partitions, injected by proxies in front of the peer listeners, and paused nodes.

use std::time::{Duration, Instant};

use e2e::client::Client;
use e2e::client::basic::MANDATORY;
use e2e::client::connect::ConnectOptions;
use e2e::client::topology::{DURABLE, EXCLUSIVE};
use e2e::cluster::{Cluster, ClusterBuilder, channel, quorum_arguments};
use e2e::codec::Writer;
use e2e::content::Properties;
use e2e::ctl::leveretctl;
use e2e::table;
use e2e::wait::{scaled_count, until, until_some};
use e2e::workload::WorkloadSpec;
use serde_json::json;

use crate::failover::start_light_load;

const DRAIN_TIMEOUT: Duration = Duration::from_mins(1);

fn declare(cluster: &Cluster, node: usize, queue: &str) {
    cluster.channel(node).declare_queue(1, queue, DURABLE, &quorum_arguments()).unwrap();
}

fn discarded(cluster: &Cluster, node: usize, reason: &str) -> Option<u64> {
    cluster.metric([node], "leveret_messages_discarded_total").remove(reason)
}

#[test]
fn isolated_leader_is_replaced_under_load() {
    let mut cluster = ClusterBuilder::new().proxied().start();
    declare(&cluster, 0, "q");
    let load = WorkloadSpec::new("q", &[cluster.amqp(1)], &[cluster.amqp(2)]).start();
    load.await_more_confirms(300);
    let started_at = Instant::now();
    cluster.isolate(0);
    load.await_more_confirms(300);
    let (cut, healed) = (started_at, Instant::now());
    cluster.rejoin(0);
    load.await_more_confirms(300);
    cluster.await_formed();
    let report = load.finish(DRAIN_TIMEOUT);
    report.assert_valid();
    let gap = report.longest_gap_in(cut, healed);
    eprintln!("longest gap while the leader was isolated: {gap:?}");
    assert_eq!((report.nacked, report.unknown, report.duplicates), (0, 0, 0), "{report}");
    // Allow for two seconds of failure detection plus an election.
    assert!(gap < Duration::from_secs(6), "{gap:?}");
}

#[test]
fn isolated_leader_confirms_nothing_and_its_clients_lose_no_messages() {
    let mut cluster =
        ClusterBuilder::new().proxied().set("quorum_queue.publish_timeout", "3s").start();
    declare(&cluster, 0, "q");
    let mut publisher = cluster.channel(0);
    publisher.confirm_select(1).unwrap();
    publisher.publish_to_queue(1, "q", "before").unwrap();
    let mut confirms = publisher.collect_confirms(1, 1).unwrap();
    assert_eq!(confirms.acked(), [1]);
    declare(&cluster, 0, "load");
    let load = start_light_load("load", &[cluster.amqp(0)], &[cluster.amqp(0)]);
    load.await_more_confirms(300);
    cluster.isolate(0);
    let heals_at = Instant::now() + Duration::from_secs(6);
    publisher.publish_to_queue(1, "q", "alone").unwrap();
    publisher.await_confirms(1, &mut confirms, 2).unwrap();
    assert_eq!(confirms.nacked(), [2], "an isolated leader must not confirm");
    // The election can take longer than the publish timeout.
    cluster.await_depth(1, "q", 1);
    let mut other = cluster.channel(1);
    other.confirm_select(1).unwrap();
    other.publish_to_queue(1, "q", "majority").unwrap();
    assert_eq!(other.collect_confirms(1, 1).unwrap().acked(), [1]);
    cluster.await_depth(1, "load", 0);
    until("the partition has outlasted the publish timeout", || Instant::now() >= heals_at);
    cluster.rejoin(0);
    cluster.await_formed();
    let mut client = cluster.channel(0);
    cluster.await_depth(0, "q", 2);
    assert_eq!(client.await_get(1, "q").text(), "before");
    assert_eq!(client.await_get(1, "q").text(), "majority");
    load.await_more_confirms(300);
    let report = load.finish(DRAIN_TIMEOUT);
    report.assert_valid();
    assert_eq!(report.sessions, (1, 1), "{:?}", report.disconnects);
}

#[test]
fn cluster_recovers_from_one_way_and_partial_partitions() {
    let mut cluster = ClusterBuilder::new().proxied().start();
    declare(&cluster, 0, "q");
    let load = start_light_load("q", &[cluster.amqp(1)], &[cluster.amqp(2)]);
    load.await_more_confirms(200);
    for (from, to, bidirectional) in
        [(0, 1, false), (1, 0, false), (0, 2, true), (1, 2, true), (0, 1, true)]
    {
        cluster.cut(from, to, true);
        if bidirectional {
            cluster.cut(to, from, true);
        }
        std::thread::sleep(Duration::from_secs(4));
        cluster.cut(from, to, false);
        cluster.cut(to, from, false);
        load.await_more_confirms(200);
    }
    cluster.await_formed();
    load.finish(DRAIN_TIMEOUT).assert_valid();
}

#[test]
fn reset_peer_connections_are_reestablished() {
    let mut cluster = ClusterBuilder::new().proxied().start();
    declare(&cluster, 0, "q");
    let load = WorkloadSpec::new("q", &[cluster.amqp(1)], &[cluster.amqp(2)]).start();
    for round in 0..scaled_count(9, 30) {
        load.await_more_confirms(50);
        cluster.reset_connections(round % 3, (round + 1) % 3);
    }
    load.await_more_confirms(200);
    cluster.await_formed();
    let report = load.finish(DRAIN_TIMEOUT);
    report.assert_valid();
    assert_eq!((report.nacked, report.unknown), (0, 0), "{report}");
    assert_eq!(report.sessions, (1, 1), "{:?}", report.disconnects);
}

#[test]
fn frozen_leader_sends_no_stale_confirms_after_resuming() {
    let mut cluster =
        ClusterBuilder::new().set("quorum_queue.consumer_disconnected_timeout", "3s").start();
    declare(&cluster, 0, "q");
    let load = WorkloadSpec::new("q", &[cluster.amqp(1)], &[cluster.amqp(2)]).start();
    load.await_more_confirms(300);
    // n0 is the leader in the first round, and a follower in the second.
    for _ in 0..2 {
        cluster.pause(0);
        load.await_more_confirms(300);
        cluster.resume(0);
        load.await_more_confirms(300);
    }
    cluster.await_formed();
    load.finish(DRAIN_TIMEOUT).assert_valid();
}

#[test]
fn deliveries_held_on_isolated_node_are_requeued_after_timeout() {
    let mut cluster = ClusterBuilder::new()
        .proxied()
        .set("quorum_queue.consumer_disconnected_timeout", "6s")
        .start();
    declare(&cluster, 0, "q");
    let mut publisher = cluster.channel(0);
    publisher.confirm_select(1).unwrap();
    for n in 0..5 {
        publisher.publish_to_queue(1, "q", n.to_string()).unwrap();
    }
    publisher.collect_confirms(1, 5).unwrap();
    let mut holder = cluster.channel(1);
    holder.consume(1, "q", "holder").unwrap();
    holder.await_deliveries(1, 5).unwrap();
    let mut other = cluster.channel(2);
    other.consume(1, "q", "other").unwrap();
    let started_at = Instant::now();
    cluster.isolate(1);
    let redeliveries = other.await_deliveries(1, 5).unwrap();
    let waited = started_at.elapsed();
    assert!(
        waited > Duration::from_secs(6) && waited < Duration::from_secs(20),
        "redelivered after {waited:?}"
    );
    assert!(redeliveries.iter().all(|message| message.redelivered));
    other.ack(1, redeliveries[4].tag, true).unwrap();
    other.round_trip(1).unwrap();
    cluster.rejoin(1);
    // Late acks from the previous holder have no effect. Its channel may stay open or be closed.
    holder.ack(1, 5, true).unwrap();
    cluster.await_formed();
    until("the queue is empty", || {
        let mut client = cluster.channel(0);
        client.inspect_queue(1, "q").is_ok_and(|queue| queue.messages == 0)
    });
}

#[test]
fn node_that_missed_a_binding_is_not_ready_and_confirms_nothing_for_it() {
    let mut cluster =
        ClusterBuilder::new().proxied().set("quorum_queue.publish_timeout", "2s").start();
    declare(&cluster, 0, "q");
    let message = json!({"routing_key": "key", "payload": "m", "payload_encoding": "string", "properties": {}});
    let publish_over_http = |cluster: &Cluster| {
        cluster.api(2).post("exchanges/%2F/amq.direct/publish", &message).status
    };
    let mut client = cluster.channel(2);
    client.declare_queue(1, "known", DURABLE, &table! {}).unwrap();
    client.bind(1, "known", "amq.direct", "key", &table! {}).unwrap();
    cluster.isolate(2);
    until("the majority adds the binding", || {
        cluster.channel(0).bind(1, "q", "amq.direct", "key", &table! {}).is_ok()
    });
    assert!(!cluster.node(2).is_ready());
    client.confirm_select(1).unwrap();
    client.publish(1, "amq.direct", "key", &Properties::persistent(), b"m").unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().nacked(), [1]);
    assert_eq!(discarded(&cluster, 2, "no_majority"), Some(1));
    assert!(cluster.metric([2], "leveret_publishes_held_total").contains_key("no_majority"));
    assert_eq!(publish_over_http(&cluster), 503);
    let redeclared = client.declare_queue(1, "q", DURABLE, &quorum_arguments());
    assert!(redeclared.is_err(), "the majority may have deleted the queue");

    // After a restart, it serves no messaging clients at all.
    cluster.kill(2);
    cluster.spawn(2);
    until("the node waits", || cluster.node(2).log().contains("accepting no clients"));
    until("the node responds", || cluster.api(2).request("GET", "/api/version", None).is_ok());
    assert!(!cluster.node(2).accepts_amqp());
    assert_eq!(publish_over_http(&cluster), 503);
    cluster.rejoin(2);
    cluster.await_formed();
    assert_eq!(publish_over_http(&cluster), 200);
    cluster.await_depth(0, "q", 1);
}

#[test]
fn publisher_without_confirms_is_blocked_beyond_the_publish_timeout() {
    let mut cluster =
        ClusterBuilder::new().proxied().set("quorum_queue.publish_timeout", "1s").start();
    let [mut client, mut confirming] = [2, 2].map(|node| cluster.channel(node));
    client.declare_queue(1, "own", EXCLUSIVE, &table! {}).unwrap();
    client.consume(1, "own", "tag").unwrap();
    confirming.confirm_select(1).unwrap();
    cluster.isolate(2);
    until("the node is not ready", || !cluster.node(2).is_ready());

    client.publish_to_queue(1, "own", "held").unwrap();

    assert!(client.await_blocked().unwrap().contains("majority"));
    confirming.publish_to_queue(1, "own", "refused").unwrap();
    assert_eq!(confirming.collect_confirms(1, 1).unwrap().nacked(), [1]);
    cluster.rejoin(2);
    client.await_unblocked().unwrap();
    assert_eq!(client.await_delivery(1).unwrap().text(), "held");
}

#[test]
fn temporary_queue_of_an_unreachable_node_is_skipped_and_can_be_declared_again() {
    let mut cluster = ClusterBuilder::new().proxied().start();
    declare(&cluster, 0, "q");
    let subscribe = |cluster: &Cluster, node| {
        let mut client = cluster.channel(node);
        client.declare_queue(1, "own", EXCLUSIVE, &table! {}).unwrap();
        client.bind(1, "own", "amq.fanout", "", &table! {}).unwrap();
        client.consume(1, "own", "tag").unwrap();
        client
    };
    let mut old = subscribe(&cluster, 2);
    let (mut publisher, properties) = (cluster.channel(0), Properties::persistent());
    publisher.bind(1, "q", "amq.fanout", "", &table! {}).unwrap();
    publisher.confirm_select(1).unwrap();
    cluster.isolate(2);

    publisher.publish(1, "amq.fanout", "", &properties, b"skipped").unwrap();
    let mut confirms = publisher.collect_confirms(1, 1).unwrap();
    publisher.publish_with(1, "", "own", MANDATORY, &properties, b"returned").unwrap();
    assert_eq!(publisher.await_return(1).unwrap().code, 312);
    assert_eq!(discarded(&cluster, 0, "temporary_queue_skipped"), Some(2));

    let mut new = subscribe(&cluster, 1);
    cluster.rejoin(2);
    assert_eq!(old.await_cancel(1).unwrap(), "tag");
    // The cleanup after the earlier owner must spare the new queue.
    old.close().unwrap();
    publisher.publish(1, "amq.fanout", "", &properties, b"received").unwrap();
    publisher.await_confirms(1, &mut confirms, 3).unwrap();
    assert_eq!(confirms.acked(), [1, 2, 3]);
    assert_eq!(new.await_delivery(1).unwrap().text(), "received");
    cluster.await_depth(0, "q", 2);
}

#[test]
fn node_whose_links_are_reset_skips_no_temporary_queue() {
    let mut cluster = ClusterBuilder::new().proxied().start();
    let [mut subscriber, mut publisher] = [0, 2].map(|node| cluster.channel(node));
    subscriber.declare_queue(1, "own", EXCLUSIVE, &table! {}).unwrap();
    subscriber.consume(1, "own", "tag").unwrap();
    publisher.confirm_select(1).unwrap();
    cluster.reject_connections(2, true);

    // The node accepts this publish, because its lease outlasts its links.
    publisher.publish_to_queue(1, "own", "held").unwrap();
    publisher.flush().unwrap();
    until("the lease ends", || cluster.node(2).log().contains("cannot confirm that the metadata"));
    cluster.reject_connections(2, false);

    assert_eq!(publisher.collect_confirms(1, 1).unwrap().acked(), [1]);
    assert_eq!(discarded(&cluster, 2, "temporary_queue_skipped").unwrap_or(0), 0);
    assert_eq!(subscriber.await_delivery(1).unwrap().text(), "held");
}

#[test]
fn broken_link_skips_no_temporary_queue_of_a_healthy_node() {
    for size in [2, 3] {
        let cluster = ClusterBuilder::new().size(size).proxied().start();
        // The publisher's node keeps its lease, whichever link fails.
        let near = until_some("the metadata group has a leader", || cluster.metadata_leader());
        let far = (near + 1) % size;
        let [mut publisher, mut subscriber] = [near, far].map(|node| cluster.channel(node));
        subscriber.declare_queue(1, "own", EXCLUSIVE, &table! {}).unwrap();
        subscriber.consume(1, "own", "tag").unwrap();
        publisher.confirm_select(1).unwrap();
        let cut = |cluster: &Cluster, is_cut| {
            cluster.cut(near, far, is_cut);
            cluster.cut(far, near, is_cut);
        };
        cut(&cluster, true);
        cluster.await_down(near, far);

        publisher.publish_to_queue(1, "own", "held").unwrap();
        publisher.flush().unwrap();
        // A correct node does nothing here. A faulty one would skip the queue after a second.
        std::thread::sleep(Duration::from_secs(3));
        cut(&cluster, false);

        assert_eq!(publisher.collect_confirms(1, 1).unwrap().acked(), [1]);
        assert_eq!(subscriber.await_delivery(1).unwrap().text(), "held");
    }
}

#[test]
fn only_a_subscriber_that_was_skipped_loses_its_channel() {
    let mut cluster = ClusterBuilder::new().proxied().start();
    let [mut skipped, mut idle] = ["skipped", "idle"].map(|queue| {
        let mut client = cluster.channel(2);
        client.declare_queue(1, queue, EXCLUSIVE, &table! {}).unwrap();
        client.consume(1, queue, "tag").unwrap();
        client
    });
    let mut publisher = cluster.channel(0);
    publisher.confirm_select(1).unwrap();
    cluster.isolate(2);
    publisher.publish_to_queue(1, "skipped", "missed").unwrap();
    assert_eq!(publisher.collect_confirms(1, 1).unwrap().acked(), [1]);
    cluster.rejoin(2);

    let error = skipped.await_failure(1);
    assert!(matches!(error.reply(), Some((406, text)) if text.contains("missed messages")));
    publisher.publish_to_queue(1, "idle", "received").unwrap();
    publisher.flush().unwrap();
    assert_eq!(idle.await_delivery(1).unwrap().text(), "received");
}

#[test]
fn late_requeue_of_a_fetched_message_is_ignored() {
    let cluster = ClusterBuilder::new().single_copy().proxied().start();
    let mut home = cluster.channel(0);
    home.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    home.publish_to_queue(1, "q", "job").unwrap();
    home.round_trip(1).unwrap();
    let (mut first, mut second) = (cluster.channel(1), cluster.channel(1));
    let refetch = |client: &mut Client, channel| {
        cluster.reset_connections(0, 1);
        cluster.await_depth(0, "q", 1);
        until("the link is up", || cluster.channel(1).inspect_queue(1, "q").is_ok());
        client.await_get_unacked(channel, "q").tag
    };
    let of_other_connection = first.await_get_unacked(1, "q").tag;
    let of_other_channel = refetch(&mut second, 1);
    second.open_channel(2).unwrap();
    let current = refetch(&mut second, 2);

    for (client, tag) in [(&mut first, of_other_connection), (&mut second, of_other_channel)] {
        client.reject(1, tag, true).unwrap();
        assert_eq!(client.inspect_queue(1, "q").unwrap().messages, 0);
    }
    second.reject(2, current, true).unwrap();
    assert_eq!(second.inspect_queue(2, "q").unwrap().messages, 1);
}

#[test]
fn a_refused_declaration_keeps_the_queue_of_an_unreachable_node() {
    let mut cluster = ClusterBuilder::new().proxied().start();
    let mut owner = cluster.channel(2);
    owner.declare_queue(1, "q", 0, &table! {}).unwrap();
    owner.publish_to_queue(1, "q", "kept").unwrap();
    owner.round_trip(1).unwrap();
    cluster.isolate(2);
    let arguments = table! {"x-journal" => "misspelt"};
    let error = cluster.channel(0).declare_queue(1, "q", DURABLE, &arguments).unwrap_err();
    assert!(matches!(error.reply(), Some((406, text)) if text.contains("misspelt")), "{error:?}");
    cluster.rejoin(2);
    until("the link is up", || cluster.channel(0).inspect_queue(1, "q").is_ok());
    assert_eq!(owner.await_get(1, "q").text(), "kept");
}

#[test]
fn a_declaration_waits_to_learn_that_the_owner_of_its_name_is_gone() {
    let mut cluster = ClusterBuilder::new().proxied().start();
    let mut old = cluster.channel(2);
    let queues = [("exclusive", EXCLUSIVE), ("transient", 0)];
    let declare = |client: &mut Client, (name, flags)| {
        client.declare_queue(1, name, flags, &table! {}).map(drop)
    };
    queues.into_iter().try_for_each(|queue| declare(&mut old, queue)).unwrap();
    let error = declare(&mut cluster.channel(1), queues[0]).unwrap_err();
    assert_eq!(error.reply().unwrap().0, 405);
    let clients = queues.map(|queue| (cluster.channel(1), queue));
    cluster.isolate(2);
    std::thread::scope(|scope| {
        for (mut client, queue) in clients {
            scope.spawn(move || declare(&mut client, queue).unwrap());
        }
    });
}

#[test]
fn held_publishes_wait_for_all_links_after_a_partition() {
    let mut cluster = ClusterBuilder::new().proxied().start();
    let leader = until_some("the metadata group has a leader", || cluster.metadata_leader());
    let (near, far) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.channel(far).declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let mut publisher = cluster.channel(near);
    publisher.confirm_select(1).unwrap();
    cluster.isolate(near);
    until("the node is not ready", || !cluster.node(near).is_ready());
    publisher.publish_to_queue(1, "q", "held").unwrap();
    publisher.await_blocked().unwrap();

    for peer in [leader, far] {
        let links = cluster.node(near).log().matches("peer connected").count();
        cluster.cut(near, peer, false);
        cluster.cut(peer, near, false);
        until("the link is up", || {
            cluster.node(near).log().matches("peer connected").count() > links
        });
        if peer == leader {
            // A correct node does nothing here, so there is no condition to wait for. A faulty one
            // would renew its lease and nack the publish.
            std::thread::sleep(Duration::from_millis(300));
        }
    }

    assert_eq!(publisher.collect_confirms(1, 1).unwrap().acked(), [1]);
}

#[test]
fn minority_refuses_logins_and_metadata_changes_and_catches_up() {
    let mut cluster =
        ClusterBuilder::new().proxied().set("quorum_queue.publish_timeout", "2s").start();
    let api = cluster.api(0);
    assert_eq!(api.put("users/u", &json!({"password": "u", "tags": "management"})).status, 201);
    let grant = json!({"configure": ".*", "write": ".*", "read": ".*"});
    assert_eq!(api.put("permissions/%2F/u", &grant).status, 201);
    let policy = json!({ "pattern": "^q$", "definition": { "max-length": 1 } });
    let response = api.put("policies/%2F/p", &policy);
    assert_eq!((response.status, response.header("leveret-nodes-behind")), (201, None));
    let mut client = cluster.channel(2);
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let address = cluster.amqp(2);
    let log_in = || ConnectOptions::new(address).login("u", "u").connect().map(drop);
    log_in().unwrap();
    cluster.isolate(2);
    until("the majority deletes the user", || matches!(api.delete("users/u").status, 204 | 404));

    let refusal = log_in().unwrap_err();
    let is_explained = |(code, text): (u16, &str)| code == 320 && text.contains("use another node");
    assert!(refusal.reply().is_some_and(is_explained), "{refusal:?}");
    assert_eq!(cluster.api(2).login("u", "u").get("queues/%2F/q/messages").status, 503);
    assert_eq!(cluster.api(2).get("users").status, 503);
    assert_eq!(cluster.api(2).post("nodes/leveret@n2/shutdown", &json!({})).status, 503);
    for command in [&["status"][..], &["cluster_status"], &["list_queues", "name", "state"]] {
        let output = leveretctl(&cluster.api(2), command);
        assert_eq!(output.code, 0, "{output:?}");
    }
    let socket = cluster.node(2).directory.join("control.sock");
    let users = leveretctl(&cluster.api(2), &["--socket", socket.to_str().unwrap(), "list_users"]);
    assert_eq!(users.code, 0, "{users:?}");

    until("the node is not ready", || !cluster.node(2).is_ready());
    assert!(client.declare_queue(1, "new", DURABLE, &table! {}).is_err());
    cluster.channel(0).declare_queue(1, "theirs", DURABLE, &table! {}).unwrap();

    // A policy change names the nodes that have not applied it.
    let output = leveretctl(&api, &["clear_policy", "p"]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.error.contains("has not been applied on leveret@n2."), "{output:?}");

    cluster.rejoin(2);
    until("the minority has caught up", || {
        channel(cluster.amqp(2)).is_ok_and(|mut client| client.inspect_queue(1, "theirs").is_ok())
    });
    cluster.await_formed();
}

#[test]
fn nodes_at_the_ends_of_a_broken_link_are_not_ready() {
    let mut cluster = ClusterBuilder::new().proxied().start();
    let cut = |cluster: &Cluster, is_cut| {
        cluster.cut(0, 2, is_cut);
        cluster.cut(2, 0, is_cut);
    };
    cut(&cluster, true);
    until("the node between them reports the link", || {
        cluster.api(1).get_json("problems").to_string().contains("link_broken")
    });
    until("only that node is ready", || {
        [0, 1, 2].map(|node| cluster.node(node).is_ready()) == [false, true, false]
    });
    cut(&cluster, false);
    cluster.await_formed();
}

#[test]
fn a_consumer_is_cancelled_when_its_expiring_queue_moves_behind_a_broken_link() {
    let timeout = "quorum_queue.consumer_disconnected_timeout";
    let cluster = ClusterBuilder::new().proxied().set(timeout, "1s").start();
    let arguments = table! {
        "x-queue-type" => "quorum", "x-quorum-initial-group-size" => 1, "x-expires" => 60_000,
    };
    cluster.channel(1).declare_queue(1, "q", DURABLE, &arguments).unwrap();
    cluster.await_available(2, "q");
    let mut consumer = cluster.channel(2);
    consumer.consume(1, "q", "tag").unwrap();
    cluster.cut(0, 2, true);
    cluster.cut(2, 0, true);
    for [command, node] in [["add_member", "n0"], ["delete_member", "n1"]] {
        until(command, || leveretctl(&cluster.api(1), &[command, "q", node]).code == 0);
    }
    assert_eq!(consumer.await_cancel(1).unwrap(), "tag");
}

#[test]
fn failed_deletion_does_not_run_after_the_partition() {
    let mut cluster =
        ClusterBuilder::new().proxied().set("quorum_queue.publish_timeout", "2s").start();
    let queues = [("conditional", true), ("unconditional", false)];
    let deletions = queues.map(|(queue, if_unused)| {
        declare(&cluster, 1, queue);
        (cluster.channel(0), queue, if_unused)
    });
    cluster.isolate(0);
    // Both deletions must start before the node notices the partition.
    std::thread::scope(|scope| {
        for (mut client, queue, if_unused) in deletions {
            scope.spawn(move || client.delete_queue_if(1, queue, if_unused, false).unwrap_err());
        }
    });
    cluster.rejoin(0);
    cluster.await_formed();
    for (queue, _) in queues {
        // These requests follow any deletion that the node still has to send.
        cluster.await_available(0, queue);
        declare(&cluster, 0, &format!("after-{queue}"));
        cluster.channel(0).inspect_queue(1, queue).unwrap();
    }
}

#[test]
fn queues_of_a_silent_node_are_not_deleted() {
    let mut cluster = ClusterBuilder::new()
        .single_copy()
        .proxied()
        .set("quorum_queue.publish_timeout", "2s")
        .start();
    let mut publisher = cluster.channel(0);
    let single = table! { "x-queue-type" => "quorum", "x-quorum-initial-group-size" => 1 };
    publisher.declare_queue(1, "classic", DURABLE, &table! {}).unwrap();
    publisher.declare_queue(1, "quorum", DURABLE, &single).unwrap();
    publisher.confirm_select(1).unwrap();
    for queue in ["classic", "quorum"] {
        publisher.publish_to_queue(1, queue, "kept").unwrap();
    }
    assert_eq!(publisher.collect_confirms(1, 2).unwrap().acked().len(), 2);
    cluster.isolate(0);
    cluster.await_down(1, 0);
    for queue in ["classic", "quorum"] {
        until("the deletion is refused", || {
            let Ok(mut client) = channel(cluster.amqp(1)) else { return false };
            let error = client.delete_queue(1, queue).unwrap_err();
            format!("{error:?}").contains("may still be running on node 'n0'")
        });
    }
    for command in [&["list_queues"][..], &["close_all_user_connections", "guest", "test"]] {
        let output = leveretctl(&cluster.api(1), command);
        assert_eq!(output.code, 3, "{output:?}");
    }
    cluster.rejoin(0);
    cluster.await_depth(1, "classic", 1);
    cluster.await_depth(1, "quorum", 1);
}

#[test]
fn a_cut_off_node_expires_no_queue_and_its_publishes_reach_a_replaced_queue() {
    let mut cluster = ClusterBuilder::new().proxied().start();
    declare(&cluster, 1, "replaced");
    let mut publisher = cluster.channel(0);
    publisher.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    publisher.publish_to_queue(1, "q", "kept").unwrap();
    assert_eq!(publisher.inspect_queue(1, "q").unwrap().messages, 1);
    publisher.confirm_select(1).unwrap();
    let policy = json!({ "pattern": "^q$", "definition": { "expires": 4000 } });
    assert_eq!(cluster.api(1).put("policies/%2F/p", &policy).status, 201);
    cluster.isolate(0);
    let expired_at = Instant::now() + Duration::from_millis(4500);
    until("the majority accepts changes", || cluster.api(1).delete("policies/%2F/p").status < 500);
    until("the queue is deleted", || {
        channel(cluster.amqp(1)).is_ok_and(|mut client| client.delete_queue(1, "replaced").is_ok())
    });
    declare(&cluster, 1, "replaced");
    until("the queue has expired on n0", || Instant::now() >= expired_at);
    publisher.publish_to_queue(1, "replaced", "late").unwrap();
    publisher.flush().unwrap();

    cluster.rejoin(0);

    assert_eq!(publisher.collect_confirms(1, 1).unwrap().acked(), [1]);
    cluster.await_depth(1, "replaced", 1);
    cluster.await_formed();
    declare(&cluster, 0, "barrier");
    cluster.await_depth(1, "q", 1);
}

#[test]
fn a_purge_waits_for_the_election_of_the_dead_letter_target() {
    const COUNT: u32 = 1000;
    let mut cluster = ClusterBuilder::new().start();
    let near = until_some("the metadata group has a leader", || cluster.metadata_leader());
    let far = (near + 1) % 3;
    declare(&cluster, far, "dead");
    let mut client = cluster.channel(near);
    let arguments =
        table! { "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "dead" };
    client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    (0..COUNT).for_each(|_| client.publish_to_queue(1, "q", "kept").unwrap());
    client.consume(1, "q", "tag").unwrap();
    client.await_deliveries(1, COUNT as usize).unwrap();

    cluster.pause(far);
    client.nack(1, COUNT.into(), true, false).unwrap();

    assert_eq!(client.purge(1, "q").unwrap(), 0);
    cluster.await_depth(near, "dead", COUNT);
}

#[test]
fn a_purge_succeeds_only_if_it_has_reached_the_backup() {
    let builder = ClusterBuilder::new().proxied().set("quorum_queue.publish_timeout", "3s");
    let mut cluster = e2e::pair::start_pair(builder);
    let mut client = cluster.channel(0);
    client.confirm_select(1).unwrap();
    for is_isolated in [false, true] {
        client.publish(1, "", "q", &Properties::persistent(), "stored").unwrap();
        assert_eq!(client.collect_confirms(1, 1).unwrap().acked().len(), 1);
        if is_isolated {
            cluster.isolate(0);
        }
        assert_eq!(client.purge(1, "q").ok(), (!is_isolated).then_some(1));
    }
    cluster.await_depth(1, "q", 1);
}

#[test]
fn either_of_two_nodes_stays_current_without_the_other() {
    let mut cluster = ClusterBuilder::new().size(2).proxied().start();
    for node in 0..2 {
        cluster.channel(node).declare_queue(1, format!("q{node}"), DURABLE, &table! {}).unwrap();
    }
    let declaring = [0, 1].map(|node| cluster.channel(node));
    cluster.isolate(1);
    // On the metadata leader, this declaration enters the log and stays pending.
    let _declaring = declaring.map(|mut client| {
        let declare = Writer::method(50, 10).u16(0).short_str("").u8(EXCLUSIVE).u32(0);
        client.send(1, &declare).and_then(|()| client.flush()).unwrap();
        client
    });
    let lease_ends_at = Instant::now() + Duration::from_secs(3);
    until("the last grant has ended", || Instant::now() >= lease_ends_at);
    for node in 0..2 {
        let mut client = cluster.channel(node);
        client.confirm_select(1).unwrap();
        client.publish_to_queue(1, &format!("q{node}"), "kept").unwrap();
        assert_eq!(client.collect_confirms(1, 1).unwrap().acked(), [1]);
        assert!(cluster.node(node).is_ready());
    }
}
