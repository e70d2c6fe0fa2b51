//! Hostile input gets an error, and other clients keep working.

use std::io::Read as _;
use std::net::TcpStream;
use std::time::Duration;

use e2e::client::connect::ConnectOptions;
use e2e::client::topology::DURABLE;
use e2e::cluster::{ClusterBuilder, channel, quorum_arguments};
use e2e::content::Properties;
use e2e::{node, table};

#[test]
fn deeply_nested_json_is_rejected_and_does_not_prevent_restart() {
    let mut cluster = ClusterBuilder::new().start();
    for depth in 122..128 {
        let value = "[".repeat(depth) + &"]".repeat(depth);
        for (path, body) in [
            ("/api/policies/%2F/p", format!(r#"{{"pattern":"x","definition":{{"k":{value}}}}}"#)),
            ("/api/global-parameters/p", format!(r#"{{"value":{value}}}"#)),
        ] {
            assert_eq!(cluster.api(0).request("PUT", path, Some(&body)).unwrap().status, 400);
        }
    }
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.await_formed();
    cluster.channel(1).declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
}

#[test]
fn http_publish_rejects_properties_that_exceed_one_frame() {
    let node = node::NodeBuilder::new().start();
    for (size, status) in [(100_000, 200), (200_000, 400)] {
        let message = serde_json::json!({
            "properties": {"headers": {"large": "x".repeat(size)}},
            "routing_key": "q", "payload": "", "payload_encoding": "string",
        });
        let api = e2e::http::Api::new(node.http);
        assert_eq!(api.post("exchanges/%2F/amq.default/publish", &message).status, status);
    }
}

#[test]
fn a_dead_letter_strategy_without_an_exchange_does_not_void_other_arguments() {
    let node = node::NodeBuilder::new().start();
    let mut client = channel(node.amqp).unwrap();
    let arguments = table! {
        "x-queue-type" => "quorum", "x-dead-letter-strategy" => "at-least-once", "x-max-length" => 1
    };
    client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    (0..3).for_each(|_| client.publish_to_queue(1, "q", "m").unwrap());
    assert_eq!(client.drain_queue(1, "q").unwrap().len(), 1);
}

#[test]
fn oversized_consumer_arguments_and_expensive_routing_close_only_the_channel() {
    let node = node::NodeBuilder::new().start();
    let mut client = channel(node.amqp).unwrap();
    client.declare_queue(1, "q", DURABLE, &quorum_arguments()).unwrap();
    let refused = client.consume_with(1, "q", "c", 0, &table! { "k" => vec![""; 5000] });
    assert_eq!(refused.unwrap_err().reply().unwrap().0, 406);

    client.open_channel(2).unwrap();
    client.bind(2, "q", "amq.topic", &format!("#{}", ".a".repeat(100)), &table! {}).unwrap();
    let key = ["a"; 127].join(".");
    let with_cc = |count| Properties::with_headers(table! { "CC" => vec![key.as_str(); count] });
    // These make the connection yield or pause, and it must then resume by itself.
    (0..3).for_each(|_| client.publish(2, "amq.topic", "", &with_cc(100), "m").unwrap());
    assert_eq!(client.drain_queue(2, "q").unwrap().len(), 3);
    client.publish(2, "amq.topic", "", &with_cc(400), "m").unwrap();
    assert_eq!(client.await_failure(2).reply().unwrap().0, 406);
}

#[test]
fn only_unauthenticated_connections_are_evicted() {
    let node = node::NodeBuilder::new()
        .set("memory.limit", "64MiB")
        .set("handshake_timeout", "600s")
        .start();
    let mut client = channel(node.amqp).unwrap();
    let mut silent: Vec<_> = (0..120).map(|_| TcpStream::connect(node.amqp).unwrap()).collect();
    silent[0].set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    assert_eq!(silent[0].read(&mut [0]).unwrap(), 0);
    client.round_trip(1).unwrap();
    channel(node.amqp).unwrap();
}

#[test]
fn channels_are_bounded_by_memory() {
    // A virtual host has room for 4,096.
    let node = node::NodeBuilder::new().set("memory.limit", "64MiB").start();
    let mut clients = [(); 3].map(|()| channel(node.amqp).unwrap());
    let results =
        clients.each_mut().map(|client| (2..=2000).try_for_each(|it| client.open_channel(it)));
    assert_eq!(results.map(|it| it.err().map(|it| it.reply().unwrap().0)), [None, None, Some(530)]);
    channel(node.amqp).unwrap();
}

#[test]
fn oversized_client_properties_are_rejected() {
    let node = node::NodeBuilder::new().start();
    let options = ConnectOptions {
        properties: table! { "k" => vec![""; 1000] },
        ..ConnectOptions::new(node.amqp)
    };
    assert_eq!(options.connect().unwrap_err().reply().unwrap().0, 530);
}
