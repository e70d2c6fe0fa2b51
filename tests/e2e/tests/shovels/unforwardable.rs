//! Messages that a shovel cannot forward, and connections that keep failing.

use e2e::client::topology::AUTO_DELETE;
use e2e::proxy::Proxy;

use super::*;

#[test]
fn unforwardable_messages_stay_in_the_source_and_the_others_pass() {
    let (small, small_api, mut small_client) =
        start_node(NodeBuilder::new().set("limits.message_size", "1KiB"));
    let (large, large_api, mut large_client) = start_node(NodeBuilder::new());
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
    let (small, _, mut receiver) =
        start_node(NodeBuilder::new().set("limits.message_size", "1KiB"));
    let (node, api, mut client) = start_node(NodeBuilder::new());
    assert_success(&api.put("users/reader", &json!({ "password": "secret", "tags": "" })));
    let permissions = json!({ "configure": "", "write": "", "read": ".*" });
    assert_success(&api.put("permissions/%2F/reader", &permissions));
    // This header must not make the shovel take the queue for a stream.
    let properties = Properties::with_headers(table! { "x-stream-offset" => 7_i64 });
    for (uri, is_predeclared) in [
        (LOCAL.to_owned(), false),
        (remote_uri(node.amqp), false),
        (remote_uri(node.amqp), true),
        (format!("amqp://reader:secret@{}/%2F", node.amqp), false),
    ] {
        client.declare_queue(1, "temporary", DURABLE | AUTO_DELETE, &table! {}).unwrap();
        // Each large message takes the whole prefetch, so the shovel pauses to raise it.
        for range in [0..10, 10..20] {
            client.publish(1, "", "temporary", &properties, vec![0; 2000]).unwrap();
            client.round_trip(1).unwrap();
            publish(node.amqp, ("", "temporary"), &properties, range);
        }
        let overrides = json!({
            "src-uri": uri, "src-queue": "temporary", "src-prefetch-count": 1,
            "src-predeclared": is_predeclared, "dest-uri": remote_uri(small.amqp),
        });
        put_shovel(&api, &overrides);
        take_distinct(&mut receiver, 20);
        until_equal("one consumer remains", &1, || {
            client.inspect_queue(1, "temporary").unwrap().consumers
        });
        assert_success(&api.delete(PARAMETER));
        until("the queue is deleted", || api.get("queues/%2F/temporary").status == 404);
        receiver.purge(1, "destination").unwrap();
    }
}

#[test]
fn single_active_consumer_resumes_with_a_new_tag() {
    let (small, _, mut receiver) =
        start_node(NodeBuilder::new().set("limits.message_size", "1KiB"));
    let (node, api, mut client) = start_node(NodeBuilder::new());
    let arguments = table! { "x-queue-type" => "quorum", "x-single-active-consumer" => true };
    client.declare_queue(1, "ordered", DURABLE, &arguments).unwrap();
    client.publish_to_queue(1, "ordered", vec![0; 2000]).unwrap();
    until_equal("the large message is first", &1, || ready(&mut client, "ordered"));
    publish(node.amqp, ("", "ordered"), &Properties::persistent(), 0..10);
    let overrides = json!({
        "src-uri": remote_uri(node.amqp), "src-queue": "ordered", "src-prefetch-count": 1,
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
