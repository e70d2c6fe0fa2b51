//! Dead-lettering: routing, `x-death` headers, cycles and ordering.

use e2e::broker::Broker;
use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::codec::{Table, Value};
use e2e::content::{Delivery, Properties};
use e2e::node::NodeBuilder;
use e2e::table;
use e2e::wait::{scaled_count, until_equal};

fn dead_letter_to(queue: &str) -> Table {
    table! { "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => queue }
}

/// Returns the queue, reason and count of each `x-death` entry.
fn death_entries(message: &Delivery) -> Vec<(String, String, i64)> {
    let text = |death: &Table, name: &str| {
        death.get(name).and_then(Value::as_str).unwrap_or_default().to_owned()
    };
    message
        .properties
        .deaths()
        .into_iter()
        .map(|death| {
            let count = death.get("count").and_then(Value::as_i64).unwrap_or_default();
            (text(death, "queue"), text(death, "reason"), count)
        })
        .collect()
}

#[test]
fn missing_dead_letter_exchange_drops_message() {
    let broker = Broker::start();
    let mut client = broker.channel();
    let arguments = table! { "x-dead-letter-exchange" => "missing" };
    client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    client
        .publish_with(1, "", "q", e2e::client::basic::MANDATORY, &Properties::persistent(), b"m")
        .unwrap();
    let message = client.await_get_unacked(1, "q");
    client.reject(1, message.tag, false).unwrap();
    client.round_trip(1).unwrap();
    assert_eq!(client.pending_methods(1), [], "nothing is returned");
    assert_eq!(client.delete_queue(1, "q").unwrap(), 0);
}

#[test]
fn overlong_dead_letter_routing_key_is_truncated() {
    let broker = Broker::start();
    let mut client = broker.channel();
    let long = "k".repeat(300);
    let key = table! { "x-dead-letter-exchange" => "amq.topic", "x-dead-letter-routing-key" => long.as_str() };
    let exchange = table! { "x-dead-letter-exchange" => long.as_str() };
    client.declare_queue(1, "key", DURABLE, &key).unwrap();
    client.declare_queue(1, "exchange", DURABLE, &exchange).unwrap();
    client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    client.bind(1, "dead", "amq.topic", "#", &table! {}).unwrap();
    for queue in ["exchange", "key"] {
        client.publish_to_queue(1, queue, "m").unwrap();
        let message = client.await_get_unacked(1, queue);
        client.reject(1, message.tag, false).unwrap();
    }
    if broker.is_leveret() {
        // RabbitMQ fails to encode the key and closes the connection.
        assert_eq!(client.await_get_unacked(1, "dead").routing_key, "k".repeat(255));
    }
}

#[test]
fn cycle_with_rejection_continues() {
    let broker = Broker::start();
    let mut client = broker.channel();
    let mut retry = dead_letter_to("work");
    retry.insert("x-message-ttl", 50);
    client.declare_queue(1, "retry", DURABLE, &retry).unwrap();
    client.declare_queue(1, "work", DURABLE, &dead_letter_to("retry")).unwrap();
    for body in ["a", "b"] {
        client.publish_to_queue(1, "work", body).unwrap();
    }
    for round in 0..3 {
        let mut seen = Vec::new();
        for _ in 0..2 {
            let message = client.await_get_unacked(1, "work");
            let deaths = death_entries(&message);
            if round > 0 {
                assert_eq!(
                    deaths,
                    [
                        ("retry".to_owned(), "expired".to_owned(), round),
                        ("work".to_owned(), "rejected".to_owned(), round),
                    ]
                );
            }
            seen.push(message.text());
            client.reject(1, message.tag, false).unwrap();
        }
        assert_eq!(seen, ["a", "b"], "round {round}");
    }
}

#[test]
fn cycle_without_rejection_terminates() {
    let broker = Broker::start();
    let mut client = broker.channel();
    for (queue, target) in [("q1", "q2"), ("q2", "q1")] {
        let mut arguments = dead_letter_to(target);
        arguments.insert("x-message-ttl", 20);
        client.declare_queue(1, queue, DURABLE, &arguments).unwrap();
    }
    // A queue that dead-letters to itself.
    let mut self_arguments = dead_letter_to("self");
    self_arguments.insert("x-message-ttl", 20);
    client.declare_queue(1, "self", DURABLE, &self_arguments).unwrap();
    client.confirm_select(1).unwrap();
    client.publish_to_queue(1, "q1", "m").unwrap();
    client.publish_to_queue(1, "self", "m").unwrap();
    client.collect_confirms(1, 2).unwrap();
    let mut empty_polls = 0;
    e2e::wait::until("all queues stay empty", || {
        let all = ["q1", "q2", "self"]
            .map(|queue| broker.api.get_json(&broker.queue_path(queue))["messages"].as_i64());
        empty_polls = if all == [Some(0); 3] { empty_polls + 1 } else { 0 };
        empty_polls > 20
    });
    for queue in ["q1", "q2", "self"] {
        assert_eq!(client.inspect_queue(1, queue).unwrap().messages, 0, "{queue}");
    }
}

#[test]
fn republished_x_death_is_preserved() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "q", DURABLE, &dead_letter_to("dead")).unwrap();
    client.publish_to_queue(1, "q", "m").unwrap();
    let message = client.await_get_unacked(1, "q");
    client.reject(1, message.tag, false).unwrap();
    let dead_letter = client.await_get(1, "dead");
    assert_eq!(death_entries(&dead_letter), [("q".to_owned(), "rejected".to_owned(), 1)]);
    // Republish the dead letter with all its headers.
    client.publish(1, "", "q", &dead_letter.properties, "m").unwrap();
    let message = client.await_get_unacked(1, "q");
    assert_eq!(death_entries(&message), death_entries(&dead_letter), "x-death must be unchanged");
    client.reject(1, message.tag, false).unwrap();
    let second_dead_letter = client.await_get(1, "dead");
    let newest = death_entries(&second_dead_letter)[0].clone();
    assert_eq!((newest.0.as_str(), newest.1.as_str()), ("q", "rejected"));
    assert!(newest.2 >= 1, "{newest:?}");
}

#[test]
fn malformed_x_death_is_tolerated() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "q", DURABLE, &dead_letter_to("dead")).unwrap();
    let malformed = [
        Value::Str("text".into()),
        Value::Array(Vec::new()),
        Value::Array(vec![Value::Table(Table::default())]),
        Value::Array(vec![Value::Str("text".into()), Value::Void]),
        Value::Array(vec![Value::Table(table! { "queue" => 1, "count" => "many" })]),
        Value::I64(-1),
        Value::Void,
    ];
    for value in malformed {
        let headers = table! { "x-death" => value.clone(), "x-first-death-queue" => 7 };
        client.publish(1, "", "q", &Properties::with_headers(headers), "m").unwrap();
        let message = client.await_get_unacked(1, "q");
        client.reject(1, message.tag, false).unwrap();
        let dead_letter = client.await_get(1, "dead");
        assert_eq!(dead_letter.text(), "m", "{value:?}");
    }
}

#[test]
fn properties_survive_dead_lettering() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    client.declare_exchange(1, "dlx", "fanout", DURABLE, &table! {}).unwrap();
    client.bind(1, "dead", "dlx", "", &table! {}).unwrap();
    let arguments = table! { "x-dead-letter-exchange" => "dlx" };
    client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    let properties = Properties {
        content_type: Some("text/plain".into()),
        headers: Some(table! { "own" => "header", "n" => 7 }),
        delivery_mode: Some(2),
        priority: Some(4),
        correlation_id: Some("correlation".into()),
        expiration: Some("600000".into()),
        message_id: Some("id".into()),
        timestamp: Some(1_700_000_000),
        app_id: Some("app".into()),
        ..Properties::default()
    };
    client.publish(1, "", "q", &properties, "body").unwrap();
    let message = client.await_get_unacked(1, "q");
    client.nack(1, message.tag, false, false).unwrap();
    let dead_letter = client.await_get(1, "dead");
    assert_eq!(dead_letter.text(), "body");
    assert_eq!((dead_letter.exchange.as_str(), dead_letter.routing_key.as_str()), ("dlx", "q"));
    let headers = dead_letter.properties.headers.clone().unwrap();
    assert_eq!(headers.get("own"), Some(&"header".into()));
    assert_eq!(headers.get("n"), Some(&7.into()));
    for (name, value) in [
        ("x-first-death-queue", "q"),
        ("x-first-death-reason", "rejected"),
        ("x-first-death-exchange", ""),
        ("x-last-death-queue", "q"),
        ("x-last-death-reason", "rejected"),
        ("x-last-death-exchange", ""),
    ] {
        assert_eq!(headers.get(name), Some(&value.into()), "{name}");
    }
    let death = dead_letter.properties.deaths()[0].clone();
    assert_eq!(death.get("reason"), Some(&"rejected".into()));
    assert_eq!(death.get("queue"), Some(&"q".into()));
    assert_eq!(death.get("exchange"), Some(&"".into()));
    assert_eq!(death.get("routing-keys"), Some(&vec!["q"].into()));
    assert_eq!(death.get("count"), Some(&Value::I64(1)));
    assert_eq!(death.get("original-expiration"), Some(&"600000".into()));
    assert!(matches!(death.get("time"), Some(Value::Time(seconds)) if *seconds > 1_700_000_000));
    let rest = Properties { headers: None, ..dead_letter.properties };
    assert_eq!(rest, Properties { headers: None, expiration: None, ..properties });
}

#[test]
fn dead_letter_uses_all_original_keys_unless_overridden() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_exchange(1, "dlx", "direct", DURABLE, &table! {}).unwrap();
    let keys = ["q", "seen", "blind", "own"];
    for key in keys {
        let queue = format!("dead {key}");
        client.declare_queue(1, &queue, DURABLE, &table! {}).unwrap();
        client.bind(1, &queue, "dlx", key, &table! {}).unwrap();
    }
    let mut properties = Properties::persistent();
    properties.headers = Some(table! { "BCC" => vec!["blind"], "CC" => vec!["seen"], "n" => 1 });
    for kind in ["classic", "quorum"] {
        let plain = table! { "x-queue-type" => kind, "x-dead-letter-exchange" => "dlx" };
        let mut keyed = plain.clone();
        keyed.insert("x-dead-letter-routing-key", "own");
        for (arguments, targets) in [(plain, &keys[..3]), (keyed, &keys[3..])] {
            client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
            client.publish(1, "", "q", &properties, "m").unwrap();
            let message = client.await_get_unacked(1, "q");
            assert_eq!(message.properties.header("BCC"), None);
            client.reject(1, message.tag, false).unwrap();
            for key in targets {
                let dead_letter = client.await_get(1, &format!("dead {key}"));
                assert_eq!(dead_letter.routing_key, targets[0], "{kind}");
                assert_eq!(
                    dead_letter.properties.header("CC"),
                    Some(&vec!["seen"].into()),
                    "{kind}"
                );
                assert_eq!(dead_letter.properties.header("BCC"), None, "{kind}");
                let keys = dead_letter.properties.deaths()[0].get("routing-keys");
                assert_eq!(keys, Some(&vec!["q", "seen"].into()), "{kind}");
            }
            for key in keys {
                let queue = format!("dead {key}");
                assert_eq!(client.inspect_queue(1, &queue).unwrap().messages, 0, "{kind}: {queue}");
            }
            client.delete_queue(1, "q").unwrap();
        }
    }
}

#[test]
fn cycle_detection_does_not_affect_other_targets() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_exchange(1, "dlx", "fanout", DURABLE, &table! {}).unwrap();
    let arguments = table! {
        "x-dead-letter-exchange" => "dlx", "x-message-ttl" => 30,
        "x-dead-letter-strategy" => "at-least-once", "x-overflow" => "reject-publish",
    };
    // Only quorum queues support `at-least-once`. A classic queue ignores or refuses the argument.
    let arguments = if client.declare_queue(1, "probe", DURABLE, &arguments).is_ok() {
        arguments
    } else {
        client.open_channel(1).unwrap();
        table! { "x-dead-letter-exchange" => "dlx", "x-message-ttl" => 30 }
    };
    client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    client.declare_queue(1, "other", DURABLE, &table! {}).unwrap();
    client.bind(1, "q", "dlx", "", &table! {}).unwrap();
    client.bind(1, "other", "dlx", "", &table! {}).unwrap();
    for _ in 0..20 {
        client.publish_to_queue(1, "q", "m").unwrap();
    }
    until_equal("all messages have expired", &20, || {
        client.inspect_queue(1, "other").unwrap().messages
    });
    until_equal("the source queue is empty", &0, || client.inspect_queue(1, "q").unwrap().messages);
    assert_eq!(client.inspect_queue(1, "other").unwrap().messages, 20);
}

fn publish_numbered(client: &mut Client, queue: &str, total: usize, properties: &Properties) {
    for n in 0..total {
        client.publish(1, "", queue, properties, n.to_string()).unwrap();
    }
    client.round_trip(1).unwrap();
}

fn assert_drains_in_order(client: &mut Client, queue: &str, total: usize) {
    until_equal("all messages are dead-lettered", &(total as u32), || {
        client.inspect_queue(1, queue).unwrap().messages
    });
    let order: Vec<usize> = client
        .drain_queue(1, queue)
        .unwrap()
        .iter()
        .map(|message| message.text().parse().unwrap())
        .collect();
    assert_eq!(order, (0..total).collect::<Vec<_>>());
}

#[test]
fn dead_lettering_preserves_order() {
    let broker = Broker::start();
    let total = scaled_count(300, 1000);
    let mut client = broker.channel();
    client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();

    let mut arguments = dead_letter_to("dead");
    arguments.insert("x-max-length", 1);
    client.declare_queue(1, "maxlen", DURABLE, &arguments).unwrap();
    publish_numbered(&mut client, "maxlen", total + 1, &Properties::persistent());
    assert_drains_in_order(&mut client, "dead", total);

    client.declare_queue(1, "rejected", DURABLE, &dead_letter_to("dead")).unwrap();
    publish_numbered(&mut client, "rejected", total, &Properties::persistent());
    client.consume(1, "rejected", "c").unwrap();
    let unacked = client.await_deliveries(1, total).unwrap();
    client.nack(1, unacked[total / 2].tag, true, false).unwrap();
    for message in &unacked[total / 2 + 1..] {
        client.reject(1, message.tag, false).unwrap();
    }
    assert_drains_in_order(&mut client, "dead", total);

    let mut arguments = dead_letter_to("dead");
    arguments.insert("x-message-ttl", 50);
    client.declare_queue(1, "expired", DURABLE, &arguments).unwrap();
    publish_numbered(&mut client, "expired", total, &Properties::persistent());
    assert_drains_in_order(&mut client, "dead", total);

    if broker.is_leveret() {
        // Classic queues in RabbitMQ 4.3 have no delivery limit.
        let mut arguments = dead_letter_to("dead");
        arguments.insert("x-delivery-limit", 1);
        client.declare_queue(1, "limited", DURABLE, &arguments).unwrap();
        publish_numbered(&mut client, "limited", total, &Properties::persistent());
        client.open_channel(2).unwrap();
        client.consume(2, "limited", "c").unwrap();
        for _ in 0..2 {
            for message in client.await_deliveries(2, total).unwrap() {
                client.reject(2, message.tag, true).unwrap();
            }
        }
        assert_drains_in_order(&mut client, "dead", total);
    }
}

#[test]
fn delivery_count_survives_restart() {
    for crash in [false, true] {
        // Writes of different queues are ordered only within a shard.
        let setup = NodeBuilder::new().set("node.shards", "1");
        let Some(mut broker) = Broker::start_local(setup) else { return };
        let mut client = broker.channel();
        let mut arguments = dead_letter_to("dead");
        arguments.insert("x-delivery-limit", 3);
        client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
        client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
        client.confirm_select(1).unwrap();
        client.publish_to_queue(1, "q", "m").unwrap();
        client.collect_confirms(1, 1).unwrap();
        let reject_twice = |client: &mut Client, first: i64| {
            for n in 0..2 {
                let message = client.await_get_unacked(1, "q");
                let delivery_count =
                    message.properties.header("x-delivery-count").and_then(Value::as_i64);
                assert_eq!(delivery_count.unwrap_or(0), first + n);
                assert_eq!(message.redelivered, first + n > 0);
                client.reject(1, message.tag, true).unwrap();
            }
            client.round_trip(1).unwrap();
        };
        reject_twice(&mut client, 0);
        if crash {
            // The delivery count is durable only once a later group commit has covered it.
            client.declare_queue(1, "barrier", DURABLE, &table! {}).unwrap();
            client.publish_to_queue(1, "barrier", "m").unwrap();
            client.await_event(1, |event| event.id == (60, 80)).unwrap();
            broker.node().kill_and_restart();
        } else {
            broker.node().restart();
        }
        let mut client = broker.channel();
        reject_twice(&mut client, 2);
        let dead_letter = client.await_get(1, "dead");
        assert_eq!(death_entries(&dead_letter), [("q".to_owned(), "delivery_limit".to_owned(), 1)]);
    }
}
