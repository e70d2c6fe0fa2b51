//! Messages that a shovel cannot forward, and connections that keep failing.

use e2e::client::topology::AUTO_DELETE;
use e2e::proxy::Proxy;

use super::*;

fn reset_both(small: &Node, large: &Node) -> [(Api, Client); 2] {
    // The shovel of either node can be connected to the other.
    Api::new(large.http).delete(PARAMETER);
    [small, large].map(reset)
}

#[test]
fn messages_exceed_the_size_limit_of_the_destination() {
    let small = NodeBuilder::new().set("limits.message_size", "1KiB").start();
    let large = NodeBuilder::new().start();
    e2e::scenarios!(
        single_active_consumer_resumes_with_a_new_tag(&small, &large),
        unforwardable_messages_stay_in_the_source_and_the_others_pass(&small, &large),
        shovel_that_keeps_its_consumer_halts_when_unforwardable_messages_fill_its_prefetch(
            &small, &large,
        ),
    );
}

fn unforwardable_messages_stay_in_the_source_and_the_others_pass(small: &Node, large: &Node) {
    let [(small_api, mut small_client), (large_api, mut large_client)] = reset_both(small, large);
    let named = Properties { message_id: Some("odd".into()), ..Properties::persistent() };
    for (api, overrides, cause) in [
        (&small_api, json!({ "src-uri": remote_uri(large.amqp) }), "limits.message_size"),
        (&large_api, json!({ "dest-uri": remote_uri(small.amqp) }), "406"),
        // Each one takes the whole prefetch.
        (&large_api, json!({ "dest-uri": remote_uri(small.amqp), "src-prefetch-count": 1 }), "406"),
    ] {
        for range in [0..10, 10..20] {
            large_client.publish(1, "", "source", &named, vec![0; 2000]).unwrap();
            large_client.round_trip(1).unwrap();
            fill_source(large.amqp, range);
        }
        put_shovel(api, &overrides);
        assert_first_arrivals(&mut small_client, 20);
        let status = await_status(api, |status| {
            status["pending"] == 0 && status["unforwardable_count"] == 2
        });
        assert!(reason(&status).contains("ID 'odd', 2000 bytes"), "{status}");
        assert!(reason(&status).contains(cause), "{status}");
        until("doctor names the message", || {
            api.get("problems?fresh=true").text().contains("'odd'")
        });
        delete_shovel(api, &mut large_client);
        until_equal("the source keeps them", &2, || ready(&mut large_client, "source"));
        large_client.purge(1, "source").unwrap();
        small_client.purge(1, "destination").unwrap();
    }
}

#[test]
fn pause_does_not_delete_an_auto_delete_source() {
    let (node, api, mut client) =
        start_node(NodeBuilder::new().set("limits.consumers_per_channel", "1"));
    assert_success(&api.put("users/reader", &json!({ "password": "secret", "tags": "" })));
    let permissions = json!({ "configure": "", "write": "", "read": ".*" });
    assert_success(&api.put("permissions/%2F/reader", &permissions));
    // This header must not make the shovel take the queue for a stream.
    let properties = Properties::with_headers(table! { "x-stream-offset" => 7_i64 });
    let sources = [
        ("local", LOCAL.to_owned()),
        ("remote", remote_uri(node.amqp)),
        ("predeclared", remote_uri(node.amqp)),
        ("read-only", format!("amqp://reader:secret@{}/%2F", node.amqp)),
    ];
    for (name, uri) in &sources {
        client.declare_queue(1, name, DURABLE | AUTO_DELETE, &table! {}).unwrap();
        publish(node.amqp, ("", name), &properties, 0..20);
        let value = definition(&json!({
            "src-uri": uri, "src-queue": name, "src-prefetch-count": 5,
            "src-predeclared": *name == "predeclared",
            "dest-queue": null, "dest-exchange": "amq.direct", "dest-exchange-key": name,
        }));
        assert_success(
            &api.put(&format!("parameters/shovel/%2F/{name}"), &json!({ "value": value })),
        );
    }
    for (what, pending) in [("the shovels are blocked", 5), ("the shovels pause", 1)] {
        until(what, || {
            let shovels = api.get_json("shovels");
            (0..sources.len()).all(|index| shovels[index]["pending"] == pending)
        });
    }
    for (name, _) in &sources {
        declare(&mut client, &format!("{name}.out"));
        let path = format!("bindings/%2F/e/amq.direct/q/{name}.out");
        assert_success(&api.post(&path, &json!({ "routing_key": name })));
    }
    for (name, _) in &sources {
        until_equal("all messages arrive", &20, || ready(&mut client, &format!("{name}.out")));
        assert_success(&api.delete(&format!("parameters/shovel/%2F/{name}")));
        until("the queue is deleted", || api.get(&format!("queues/%2F/{name}")).status == 404);
    }
}

fn shovel_that_keeps_its_consumer_halts_when_unforwardable_messages_fill_its_prefetch(
    small: &Node,
    large: &Node,
) {
    let [(api, mut receiver), (_, mut client)] = reset_both(small, large);
    for range in [0..10, 10..20] {
        client.publish_to_queue(1, "source", vec![0; 2000]).unwrap();
        client.round_trip(1).unwrap();
        fill_source(large.amqp, range);
    }
    let mut overrides = json!({ "src-uri": remote_uri(large.amqp), "src-predeclared": true, "src-prefetch-count": 2 });
    put_shovel(&api, &overrides);
    await_status(&api, |status| status["is_halted"] == true && status["unforwardable_count"] == 2);
    take_exactly(&mut receiver, "destination", 0..10);

    overrides["src-auto-delete"] = false.into();
    put_shovel(&api, &overrides);
    take_exactly(&mut receiver, "destination", 10..20);
}

fn single_active_consumer_resumes_with_a_new_tag(small: &Node, large: &Node) {
    let [(_, mut receiver), (api, mut client)] = reset_both(small, large);
    let arguments = table! { "x-queue-type" => "quorum", "x-single-active-consumer" => true };
    client.declare_queue(1, "ordered", DURABLE, &arguments).unwrap();
    client.publish_to_queue(1, "ordered", vec![0; 2000]).unwrap();
    until_equal("the large message is first", &1, || ready(&mut client, "ordered"));
    publish(large.amqp, ("", "ordered"), &Properties::persistent(), 0..10);
    let overrides = json!({
        "src-uri": remote_uri(large.amqp), "src-queue": "ordered", "src-prefetch-count": 1,
        "src-predeclared": true, "dest-uri": remote_uri(small.amqp),
    });
    put_shovel(&api, &overrides);
    take_exactly(&mut receiver, "destination", 0..10);
    until("the tag is new", || api.get("consumers").json()[0]["consumer_tag"] == "shovel-1");
}

#[test]
fn shovel_halts_before_lost_connections_use_up_the_delivery_limit() {
    let (node, api, mut client) = start_node(NodeBuilder::new());
    let arguments = table! { "x-queue-type" => "quorum", "x-delivery-limit" => 4 };
    client.declare_queue(1, "limited", DURABLE, &arguments).unwrap();
    publish(node.amqp, ("", "limited"), &Properties::persistent(), 0..5);
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let proxy = Proxy::start(address.port(), node.amqp);
    let overrides = json!({
        "src-uri": remote_uri(address), "src-queue": "limited", "src-delivery-limit": 4,
        "dest-queue": null, "dest-exchange": "amq.fanout", "reconnect-delay": 0.1,
    });
    put_shovel(&api, &overrides);
    await_status(&api, |status| {
        if is_blocked(status) {
            proxy.reset();
        }
        status["is_halted"] == true
    });
    until_equal("the queue keeps its messages", &5, || ready(&mut client, "limited"));

    client.bind(1, "destination", "amq.fanout", "", &table! {}).unwrap();
    assert_success(&api.delete("shovels/vhost/%2F/s/restart"));
    until_equal("all messages arrive", &5, || ready(&mut client, "destination"));
    // A quorum queue redelivers messages in the order in which they were returned.
    let messages = client.consume_ready(1, "destination").unwrap();
    assert_eq!(messages.iter().map(number).collect::<BTreeSet<_>>(), (0..5).collect());
    assert!(messages.iter().all(|message| message.properties == Properties::persistent()));
}
