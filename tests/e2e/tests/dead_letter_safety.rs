//! Dead letters under faults, and the counters of discarded messages.

use std::collections::BTreeSet;

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::codec::Table;
use e2e::content::Properties;
use e2e::http::Api;
use e2e::wait::{until, until_equal};
use e2e::{pair, table};
use serde_json::json;

fn declare(client: &mut Client, queue: &str, arguments: &[&Table]) {
    let arguments = Table(arguments.iter().flat_map(|part| part.0.clone()).collect());
    client.declare_queue(1, queue, DURABLE, &arguments).unwrap();
}

fn dead_letter_to(queue: &str) -> Table {
    table! { "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => queue }
}

fn at_least_once() -> Table {
    table! {
        "x-queue-type" => "quorum", "x-overflow" => "reject-publish",
        "x-dead-letter-strategy" => "at-least-once",
    }
}

/// Publishes one message, whose body is the name of its queue, and waits for the ack or nack.
fn publish(cluster: &Cluster, node: usize, queue: &str) {
    publish_with(cluster, node, queue, &Properties::persistent());
}

fn publish_with(cluster: &Cluster, node: usize, queue: &str, properties: &Properties) {
    let mut client = cluster.channel(node);
    client.confirm_select(1).unwrap();
    client.publish(1, "", queue, properties, queue).unwrap();
    client.collect_confirms(1, 1).unwrap();
}

fn reject(client: &mut Client, queue: &str, requeue: bool) {
    let message = client.await_get_unacked(1, queue);
    client.reject(1, message.tag, requeue).unwrap();
    client.round_trip(1).unwrap();
}

fn await_pending(cluster: &Cluster, node: usize, queue: &str, count: u64) {
    until_equal(queue, &Some(count), || {
        let queues = cluster.api(node).get_json("queues");
        queues.as_array()?.iter().find(|row| row["name"] == queue)?["messages_dlx"].as_u64()
    });
}

/// The sum over all nodes of the samples whose lines contain all of `parts`.
fn sum_metric(cluster: &mut Cluster, parts: &[&str]) -> u64 {
    let mut sum = 0;
    for node in cluster.reachable() {
        let text =
            Api::new(cluster.node(node).metrics).request("GET", "/metrics", None).unwrap().text();
        for line in text.lines().filter(|line| parts.iter().all(|part| line.contains(part))) {
            sum += line.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
        }
    }
    sum
}

#[test]
fn dead_letters_outlast_a_full_or_unavailable_target() {
    let mut cluster = ClusterBuilder::new().single_copy().start();
    let response = cluster.api(0).put("journals/j", &json!({ "node": "n0", "backup": "n1" }));
    assert_eq!(response.status, 201, "{}", response.text());
    pair::await_in_sync(&cluster, 0);
    e2e::scenarios!(
        target_that_dead_letters_its_refusals_takes_over_each_message_once(&cluster),
        pending_dead_letters_survive_a_source_restart_and_can_be_purged(&mut cluster),
    );
}

fn pending_dead_letters_survive_a_source_restart_and_can_be_purged(cluster: &mut Cluster) {
    declare(&mut cluster.channel(2), "dead", &[]);
    let sources = [
        ("classic", table! {}),
        ("refusing", table! { "x-max-length" => 0, "x-overflow" => "reject-publish-dlx" }),
        ("pair", table! { "x-journal" => "j" }),
        ("quorum", table! { "x-queue-type" => "quorum" }),
        ("at-least-once", at_least_once()),
    ];
    let mut client = cluster.channel(0);
    for (name, arguments) in &sources {
        declare(&mut client, name, &[arguments, &dead_letter_to("dead")]);
    }
    cluster.kill(2);
    for purge in [true, false] {
        for (name, _) in &sources {
            publish(cluster, 0, name);
            if *name != "refusing" {
                reject(&mut client, name, false);
            }
            await_pending(cluster, 0, name, 1);
        }
        if purge {
            // Each purge first waits for the target.
            std::thread::scope(|scope| {
                for (name, _) in &sources {
                    let mut client = cluster.channel(0);
                    scope.spawn(move || client.purge(1, name).unwrap());
                }
            });
            for (name, _) in &sources {
                await_pending(cluster, 0, name, 0);
            }
        }
    }
    until("the node warns", || {
        cluster.node(0).log().contains("target queue 'dead' is unavailable")
    });
    drop(client);
    cluster.node(0).stop();
    cluster.spawn(0);
    cluster.start(2);
    cluster.await_depth(2, "dead", 5);
    // The depth can include dead letters that were forwarded twice.
    let (mut client, mut arrived) = (cluster.channel(2), BTreeSet::new());
    while arrived.len() < sources.len() {
        arrived.insert(client.await_get(1, "dead").text());
    }
    assert_eq!(arrived, sources.map(|(name, _)| name.to_owned()).into());
}

fn target_that_dead_letters_its_refusals_takes_over_each_message_once(cluster: &Cluster) {
    let mut client = cluster.channel(0);
    let full = table! { "x-max-length" => 0, "x-overflow" => "reject-publish-dlx" };
    for (source, node, placement) in [
        ("local", 0, table! {}),
        ("remote", 2, table! {}),
        ("paired", 0, table! { "x-journal" => "j" }),
    ] {
        let (target, last) = (format!("{source}-target"), format!("{source}-last"));
        declare(&mut client, &last, &[]);
        declare(&mut cluster.channel(node), &target, &[&full, &placement, &dead_letter_to(&last)]);
        declare(&mut client, source, &[&at_least_once(), &dead_letter_to(&target)]);
        publish(cluster, 0, source);
        reject(&mut client, source, false);
        assert_eq!(client.await_get(1, &last).text(), source);
        await_pending(cluster, 0, source, 0);
        await_pending(cluster, 0, &target, 0);
        cluster.await_depth(0, &last, 0);
    }
}

#[test]
fn fanout_dead_letter_cycle_terminates() {
    let cluster = ClusterBuilder::new().size(1).start();
    let mut client = cluster.channel(0);
    let arguments = table! { "x-message-ttl" => 0, "x-dead-letter-exchange" => "amq.fanout" };
    for name in (0..12).map(|number| format!("q{number}")) {
        declare(&mut client, &name, &[&arguments]);
        client.bind(1, &name, "amq.fanout", "", &table! {}).unwrap();
    }
    publish(&cluster, 0, "q0");
    until_equal("the copies are set aside", &Some(11), || {
        let store = cluster.api(0).get("queues/%2F/amq.set-aside");
        store.json()["messages"].as_u64()
    });
}

#[test]
fn discarded_messages_are_counted_once_per_cluster() {
    let mut cluster = ClusterBuilder::new().start();
    let mut client = cluster.channel(0);
    let expiring = table! { "x-message-ttl" => 0 };
    for (total, kind) in [(1, "classic"), (2, "quorum")] {
        let name = |reason: &str| format!("{kind}-{reason}");
        let cases: [(&str, &[&Table]); 11] = [
            ("expired", &[&expiring]),
            ("maxlen", &[&table! { "x-max-length" => 0 }]),
            ("rejected", &[]),
            ("delivery_limit", &[&table! { "x-delivery-limit" => 0 }]),
            ("purged", &[]),
            ("queue_deleted", &[]),
            ("unroutable", &[]),
            (
                "publish_refused",
                &[&table! { "x-max-length" => 0, "x-overflow" => "reject-publish" }],
            ),
            ("dead_letter_refused", &[&expiring, &dead_letter_to(&name("publish_refused"))]),
            ("dead_letter_unroutable", &[&expiring, &dead_letter_to("missing")]),
            ("dead_letter_cycle", &[&expiring, &dead_letter_to(&name("dead_letter_cycle"))]),
        ];
        for (reason, arguments) in cases {
            let queue = name(reason);
            if reason != "unroutable" {
                declare(
                    &mut client,
                    &queue,
                    &[arguments, &[&table! { "x-queue-type" => kind }]].concat(),
                );
            }
            // Some of these would be set aside if they were persistent.
            publish_with(&cluster, 0, &queue, &Properties::transient());
            match reason {
                "rejected" => reject(&mut client, &queue, false),
                "delivery_limit" => reject(&mut client, &queue, true),
                "purged" => assert_eq!(client.purge(1, &queue).unwrap(), 1),
                "queue_deleted" => assert_eq!(client.delete_queue(1, &queue).unwrap(), 1),
                _ => {}
            }
        }
        for (reason, _) in cases {
            let sample = format!("leveret_messages_discarded_total{{reason=\"{reason}\"");
            until_equal(&name(reason), &total, || sum_metric(&mut cluster, &[&sample]));
        }
        for (strategy, count) in [("disabled", 1), ("at_most_once", 3)] {
            until_equal(strategy, &count, || {
                sum_metric(&mut cluster, &["lettered_expired", kind, strategy])
            });
        }
    }
    publish(&cluster, 0, "amq.rabbitmq.reply-to.nobody");
    assert_eq!(sum_metric(&mut cluster, &["discarded_total{", "direct_reply"]), 1);
    declare(&mut client, "safe", &[&at_least_once(), &expiring, &dead_letter_to("classic-purged")]);
    publish(&cluster, 0, "safe");
    until_equal("the dead letter is confirmed", &1, || {
        sum_metric(&mut cluster, &["lettered_confirmed_total{"])
    });

    drop(client);
    cluster.kill(0);
    cluster.start(0);
    cluster.await_available(0, "quorum-rejected");
    let replayed = sum_metric(&mut cluster, &["discarded_total{", "rejected"]);
    assert_eq!(replayed, 0, "neither followers nor a replay of the log count");
}

#[test]
fn an_import_can_add_a_length_limit_and_its_dead_letter_target() {
    let cluster = ClusterBuilder::new().size(1).start();
    let mut client = cluster.channel(0);
    for kind in ["classic", "quorum"] {
        declare(&mut client, kind, &[&table! { "x-queue-type" => kind }]);
        publish(&cluster, 0, kind);
    }
    let limit = json!({"max-length": 0, "dead-letter-exchange": "dead"});
    let definitions = json!({
        "policies": [{"name": "limit", "pattern": "^(classic|quorum)$", "definition": limit}],
        "exchanges": [{"name": "dead", "type": "fanout"}],
        "queues": [{"name": "dead", "type": "quorum"}],
        "bindings": [{"source": "dead", "destination": "dead", "routing_key": ""}],
    });
    assert_eq!(cluster.api(0).post("definitions/%2F", &definitions).status, 204);
    cluster.await_depth(0, "dead", 2);
}
