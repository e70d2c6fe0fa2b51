//! Consumers: dispatch order, prefetch, priorities, timeouts, exclusivity and direct reply-to.

use std::time::{Duration, Instant};

use e2e::broker::Broker;
use e2e::client::basic::{EXCLUSIVE_CONSUMER, MANDATORY, NO_ACK};
use e2e::client::topology::{DURABLE, PASSIVE};
use e2e::client::{Client, ClientError, assert_channel_error, assert_connection_error};
use e2e::codec::Value;
use e2e::content::{Delivery, Properties};
use e2e::node::NodeBuilder;
use e2e::table;
use e2e::wait::{scaled_count, until, until_equal};

fn fill(client: &mut Client, queue: &str, total: usize) {
    for n in 0..total {
        client.publish_to_queue(1, queue, n.to_string()).unwrap();
    }
    client.round_trip(1).unwrap();
    until_equal("all messages are enqueued", &(total as u32), || {
        client.inspect_queue(1, queue).unwrap().messages
    });
}

#[test]
fn single_active_consumer_fails_over() {
    let broker = Broker::start();
    let mut first = broker.channel();
    let arguments = table! { "x-single-active-consumer" => true };
    first.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    first.consume(1, "q", "first").unwrap();
    let mut second = broker.channel();
    second.consume(1, "q", "second").unwrap();
    let mut publisher = broker.channel();
    for n in 0..5 {
        publisher.publish_to_queue(1, "q", n.to_string()).unwrap();
    }
    publisher.round_trip(1).unwrap();
    assert_eq!(first.await_deliveries(1, 5).unwrap().len(), 5);
    second.round_trip(1).unwrap();
    assert_eq!(second.pending_methods(1), [], "only one consumer is active");
    // `basic.get` is refused or, as with classic queues in RabbitMQ 4.3, finds no message.
    match publisher.get(1, "q", true) {
        Ok(None) => {}
        Err(ClientError::Channel { code: 405, .. }) => publisher.open_channel(1).unwrap(),
        other => panic!("{other:?}"),
    }
    first.stream().shutdown(std::net::Shutdown::Both).unwrap();
    publisher.publish_to_queue(1, "q", "5").unwrap();
    publisher.round_trip(1).unwrap();
    let deliveries = second.await_deliveries(1, 6).unwrap();
    let texts: Vec<_> = deliveries.iter().map(Delivery::text).collect();
    assert_eq!(texts, ["0", "1", "2", "3", "4", "5"]);
    assert!(deliveries[..5].iter().all(|message| message.redelivered));
}

#[test]
fn round_robin_is_fair() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let mut consumers: Vec<Client> = (0..3).map(|_| broker.channel()).collect();
    for consumer in &mut consumers {
        consumer.qos(1, 10, false).unwrap();
        consumer.consume(1, "q", "c").unwrap();
    }
    let mut counts = [0_usize; 3];
    for n in 0..300 {
        client.publish_to_queue(1, "q", n.to_string()).unwrap();
        client.flush().unwrap();
        if n % 30 == 29 {
            // Free all prefetch slots before publishing the next 30 messages.
            for (consumer, seen) in consumers.iter_mut().zip(&mut counts) {
                for message in consumer.await_deliveries(1, 10).unwrap() {
                    *seen += 1;
                    consumer.ack(1, message.tag, false).unwrap();
                }
                consumer.round_trip(1).unwrap();
            }
        }
    }
    assert_eq!(counts, [100; 3]);
}

#[test]
fn higher_priority_consumers_are_served_first() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let mut consumers: Vec<Client> = (0..3).map(|_| broker.channel()).collect();
    for (priority, consumer) in (0_i32..).zip(&mut consumers) {
        consumer.qos(1, 4, false).unwrap();
        let arguments = table! { "x-priority" => priority };
        consumer.consume_with(1, "q", "c", 0, &arguments).unwrap();
    }
    for n in 0..10 {
        client.publish_to_queue(1, "q", n.to_string()).unwrap();
    }
    client.flush().unwrap();
    let texts =
        |messages: Vec<Delivery>| -> Vec<String> { messages.iter().map(Delivery::text).collect() };
    assert_eq!(texts(consumers[2].await_deliveries(1, 4).unwrap()), ["0", "1", "2", "3"]);
    assert_eq!(texts(consumers[1].await_deliveries(1, 4).unwrap()), ["4", "5", "6", "7"]);
    assert_eq!(texts(consumers[0].await_deliveries(1, 2).unwrap()), ["8", "9"]);
    // A free prefetch slot of the highest-priority consumer is used first.
    consumers[2].ack(1, 1, false).unwrap();
    consumers[2].round_trip(1).unwrap();
    client.publish_to_queue(1, "q", "10").unwrap();
    client.flush().unwrap();
    assert_eq!(consumers[2].await_delivery(1).unwrap().text(), "10");
}

#[test]
fn requeued_message_is_delivered_next() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    fill(&mut client, "q", 3);
    client.qos(1, 1, false).unwrap();
    client.consume(1, "q", "c").unwrap();
    for round in 0..3 {
        let message = client.await_delivery(1).unwrap();
        assert_eq!((message.text().as_str(), message.redelivered), ("0", round > 0));
        client.nack(1, message.tag, false, true).unwrap();
    }
    for expected in ["0", "1", "2"] {
        let message = client.await_delivery(1).unwrap();
        assert_eq!(message.text(), expected);
        client.ack(1, message.tag, false).unwrap();
    }
}

#[test]
fn requeue_preserves_order() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    fill(&mut client, "q", 10);
    client.open_channel(2).unwrap();
    let unacked: Vec<_> = (0..6).map(|_| client.get(2, "q", false).unwrap().unwrap()).collect();
    for index in [4, 1, 3] {
        client.nack(2, unacked[index].tag, false, true).unwrap();
    }
    client.round_trip(2).unwrap();
    client.close_channel(2).unwrap();
    let all = client.drain_queue(1, "q").unwrap();
    let texts: Vec<_> = all.iter().map(Delivery::text).collect();
    assert_eq!(texts, ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"]);
    let redelivered: Vec<_> = all.iter().map(|message| message.redelivered).collect();
    assert_eq!(redelivered, [true, true, true, true, true, true, false, false, false, false]);
}

#[test]
fn channel_prefetch_can_be_lowered() {
    let broker = Broker::start();
    if !broker.is_leveret() {
        // RabbitMQ 4.3 applies a global prefetch limit per consumer.
        return;
    }
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    fill(&mut client, "q", 20);
    client.qos(1, 10, true).unwrap();
    client.consume(1, "q", "a").unwrap();
    client.consume(1, "q", "b").unwrap();
    let unacked = client.await_deliveries(1, 10).unwrap();
    client.round_trip(1).unwrap();
    assert_eq!(
        client.inspect_queue(1, "q").unwrap().messages,
        10,
        "both consumers share the limit"
    );
    client.qos(1, 3, true).unwrap();
    for message in &unacked[..7] {
        client.ack(1, message.tag, false).unwrap();
    }
    client.round_trip(1).unwrap();
    assert_eq!(client.inspect_queue(1, "q").unwrap().messages, 10, "still at the limit");
    assert_eq!(client.take_delivery(1), None);
    client.ack(1, unacked[7].tag, false).unwrap();
    assert_eq!(client.await_delivery(1).unwrap().text(), "10");
    client.qos(1, 0, true).unwrap();
    client.await_deliveries(1, 9).unwrap();
}

#[test]
fn consumer_prefetch_applies_to_new_consumers() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    fill(&mut client, "q", 20);
    client.qos(1, 2, false).unwrap();
    client.consume(1, "q", "two").unwrap();
    client.await_deliveries(1, 2).unwrap();
    client.qos(1, 5, false).unwrap();
    client.consume(1, "q", "five").unwrap();
    let deliveries = client.await_deliveries(1, 5).unwrap();
    assert!(
        deliveries.iter().all(|message| message.consumer == "five"),
        "applies to later consumers"
    );
    assert_eq!(client.inspect_queue(1, "q").unwrap().messages, 13);
    client.ack(1, 2, true).unwrap();
    let next = client.await_deliveries(1, 2).unwrap();
    assert!(next.iter().all(|message| message.consumer == "two"));
}

#[test]
fn single_active_consumer_fails_over_on_timeout() {
    let Some(broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let mut client = broker.channel();
    let arguments = table! { "x-single-active-consumer" => true, "x-consumer-timeout" => 500 };
    client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    fill(&mut client, "q", 3);
    let mut first = broker.channel();
    first.qos(1, 1, false).unwrap();
    first.consume(1, "q", "first").unwrap();
    let mut second = broker.channel();
    second.qos(1, 1, false).unwrap();
    second.consume(1, "q", "second").unwrap();
    assert_eq!(first.await_delivery(1).unwrap().text(), "0");
    assert_eq!(first.await_cancel(1).unwrap(), "first");
    let message = second.await_delivery(1).unwrap();
    assert_eq!((message.text().as_str(), message.redelivered), ("0", true));
    assert_eq!(second.await_cancel(1).unwrap(), "second");
    // A new consumer becomes active after both have timed out.
    let mut third = broker.channel();
    third.consume(1, "q", "third").unwrap();
    let message = third.await_delivery(1).unwrap();
    assert_eq!(message.text(), "0");
    third.ack(1, message.tag, false).unwrap();
}

#[test]
fn consumer_timeout_cancels_consumer_or_closes_channel() {
    let Some(broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! { "x-consumer-timeout" => 1000 }).unwrap();
    fill(&mut client, "q", 1);
    let started_at = Instant::now();
    client.consume(1, "q", "slow").unwrap();
    client.await_delivery(1).unwrap();
    assert_eq!(client.await_cancel(1).unwrap(), "slow");
    assert!(started_at.elapsed() >= Duration::from_secs(1), "{:?}", started_at.elapsed());
    let mut other = broker.channel();
    other.consume(1, "q", "other").unwrap();
    let message = other.await_delivery(1).unwrap();
    assert!(message.redelivered);
    // A client without `consumer_cancel_notify` gets a channel error instead.
    other.nack(1, message.tag, false, true).unwrap();
    other.cancel(1, "other").unwrap();
    let mut legacy_client = broker.options().without_capabilities().connect().unwrap();
    legacy_client.open_channel(3).unwrap();
    legacy_client.consume(3, "q", "slow").unwrap();
    legacy_client.await_delivery(3).unwrap();
    match legacy_client.await_failure(3) {
        ClientError::Channel { code: 406, text, .. } => assert!(
            text.starts_with(
                "PRECONDITION_FAILED - delivery acknowledgement on channel 3 timed out. Timeout \
                 value used: 1000 ms."
            ),
            "{text}"
        ),
        failure => panic!("{failure:?}"),
    }
    until_equal("the message is requeued", &1, || client.inspect_queue(1, "q").unwrap().messages);
}

#[test]
fn one_overdue_delivery_triggers_consumer_timeout() {
    let Some(broker) = Broker::start_local(NodeBuilder::new()) else { return };
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! { "x-consumer-timeout" => 800 }).unwrap();
    client.consume(1, "q", "c").unwrap();
    client.publish_to_queue(1, "q", "held").unwrap();
    client.await_delivery(1).unwrap();
    let mut publisher = broker.channel();
    until("the consumer is cancelled despite acking other messages", || {
        publisher.publish_to_queue(1, "q", "done").unwrap();
        publisher.flush().unwrap();
        client.read_available();
        while let Some(message) = client.take_delivery(1) {
            client.ack(1, message.tag, false).unwrap();
        }
        client.take_event(1, |event| event.id == (60, 30)).is_some()
    });
}

const REPLY_TO: &str = "amq.rabbitmq.reply-to";

#[test]
fn direct_reply_to_routes_replies_to_requester() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "requests", DURABLE, &table! {}).unwrap();
    let request = Properties { reply_to: Some(REPLY_TO.into()), ..Properties::default() };

    // Preconditions on the requester.
    assert_channel_error(
        client.consume_with(1, REPLY_TO, "", 0, &table! {}),
        406,
        "PRECONDITION_FAILED - reply consumer cannot acknowledge",
    );
    client.open_channel(1).unwrap();
    client.publish(1, "", "requests", &request, "m").unwrap();
    assert_channel_error(
        client.round_trip(1),
        406,
        "PRECONDITION_FAILED - fast reply consumer does not exist",
    );
    client.open_channel(1).unwrap();
    client.consume_with(1, REPLY_TO, "", NO_ACK, &table! {}).unwrap();
    assert_channel_error(
        client.consume_with(1, REPLY_TO, "", NO_ACK, &table! {}),
        406,
        "PRECONDITION_FAILED - reply consumer already set",
    );
    client.open_channel(1).unwrap();

    // Request and reply.
    client.consume_with(1, REPLY_TO, "me", NO_ACK, &table! {}).unwrap();
    client.publish(1, "", "requests", &request, "question").unwrap();
    client.flush().unwrap();
    let mut server = broker.channel();
    let received_request = server.await_get(1, "requests");
    let address = received_request.properties.reply_to.expect("reply-to is set");
    assert!(address.starts_with("amq.rabbitmq.reply-to."), "{address}");
    let reply_properties = Properties { correlation_id: Some("7".into()), ..Properties::default() };
    server.publish_with(1, "", &address, MANDATORY, &reply_properties, b"answer").unwrap();
    server.round_trip(1).unwrap();
    assert_eq!(server.pending_methods(1), [], "the reply must not be returned");
    let reply = client.await_delivery(1).unwrap();
    assert_eq!((reply.text().as_str(), reply.consumer.as_str()), ("answer", "me"));
    assert_eq!(reply.properties, reply_properties);
    assert_eq!(server.declare_queue(1, &address, PASSIVE, &table! {}).unwrap().consumers, 1);

    let reply = serde_json::json!({"properties": {}, "routing_key": address, "payload": "http", "payload_encoding": "string"});
    assert_eq!(
        broker
            .api
            .post(&format!("exchanges/{}/amq.default/publish", broker.vhost_segment()), &reply)
            .json()["routed"],
        true
    );
    assert_eq!(client.await_delivery(1).unwrap().text(), "http");

    // A reply addressed by both routing key and `CC` is delivered once.
    let mut with_cc = Properties::with_headers(table! { "CC" => vec![address.as_str()] });
    with_cc.correlation_id = Some("8".into());
    server.publish(1, "", &address, &with_cc, "once").unwrap();
    server.publish(1, "", &address, &reply_properties, "last").unwrap();
    server.flush().unwrap();
    assert_eq!(client.await_delivery(1).unwrap().text(), "once");
    assert_eq!(client.await_delivery(1).unwrap().text(), "last");

    // Replies are unroutable once the requester has disconnected.
    client.close().unwrap();
    if broker.is_leveret() {
        // RabbitMQ 4.3.6 drops them silently, even if they are mandatory.
        until("the reply is returned", || {
            server.publish_with(1, "", &address, MANDATORY, &reply_properties, b"late").unwrap();
            server.round_trip(1).unwrap();
            server.take_event(1, |event| event.id == (60, 50)).is_some()
        });
    }
    server.publish(1, "", &address, &reply_properties, "dropped").unwrap();
    server.round_trip(1).unwrap();
    let missing = server.declare_queue(1, &address, PASSIVE, &table! {}).unwrap_err();
    assert_eq!(missing.reply().map(|(code, _)| code), Some(404));
}

#[test]
fn api_reports_single_active_consumer() {
    let broker = Broker::start();
    let mut client = broker.channel();
    let arguments = table! { "x-single-active-consumer" => true };
    client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    client.consume(1, "q", "first").unwrap();
    client.consume(1, "q", "second").unwrap();
    let path = format!("consumers/{}", broker.vhost_segment());
    let list_consumers = || {
        let mut all: Vec<_> = broker
            .api
            .get_json(&path)
            .as_array()
            .into_iter()
            .flatten()
            .map(|consumer| {
                (
                    consumer["consumer_tag"].as_str().unwrap_or_default().to_owned(),
                    consumer["activity_status"].as_str().unwrap_or_default().to_owned(),
                    consumer["active"].as_bool().unwrap_or_default(),
                )
            })
            .collect();
        all.sort();
        all
    };
    let row = |tag: &str, status: &str, active| (tag.to_owned(), status.to_owned(), active);
    until_equal(
        "the first consumer is active",
        &vec![row("first", "single_active", true), row("second", "waiting", false)],
        list_consumers,
    );
    client.cancel(1, "first").unwrap();
    until_equal(
        "the second consumer is active",
        &vec![row("second", "single_active", true)],
        list_consumers,
    );
}

#[test]
fn single_active_consumer_with_priorities_redelivers() {
    let broker = Broker::start();
    if !broker.is_leveret() {
        // In RabbitMQ 4.3, only quorum queues let a higher-priority consumer take over.
        return;
    }
    let mut low = broker.channel();
    let arguments = table! { "x-single-active-consumer" => true };
    low.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    low.qos(1, 1, false).unwrap();
    low.consume_with(1, "q", "low", 0, &table! { "x-priority" => 1 }).unwrap();
    low.publish_to_queue(1, "q", "m").unwrap();
    let message = low.await_delivery(1).unwrap();
    let mut high = broker.channel();
    high.consume_with(1, "q", "high", 0, &table! { "x-priority" => 5 }).unwrap();
    low.nack(1, message.tag, false, true).unwrap();
    low.flush().unwrap();
    // Either consumer may be active, but the message must be redelivered.
    until("the message is redelivered", || {
        low.read_available();
        high.read_available();
        low.take_delivery(1).is_some() || high.take_delivery(1).is_some()
    });
}

#[test]
fn exclusive_consumer_excludes_other_consumers() {
    let broker = Broker::start();
    let text = format!("ACCESS_REFUSED - queue 'q' in vhost '{}' in exclusive use", broker.vhost);
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.consume_with(1, "q", "only", EXCLUSIVE_CONSUMER, &table! {}).unwrap();
    let mut other = broker.channel();
    assert_channel_error(other.consume(1, "q", "c"), 403, &text);
    client.cancel(1, "only").unwrap();
    other.open_channel(1).unwrap();
    other.consume(1, "q", "c").unwrap();
    assert_channel_error(
        client.consume_with(1, "q", "only", EXCLUSIVE_CONSUMER, &table! {}),
        403,
        &text,
    );
}

#[test]
fn quorum_queues_ignore_exclusive_consume_flag() {
    let broker = Broker::start();
    let mut clients = [broker.channel(), broker.channel()];
    clients[0].declare_queue(1, "q", DURABLE, &table! { "x-queue-type" => "quorum" }).unwrap();
    fill(&mut clients[0], "q", 2);
    for client in &mut clients {
        client.qos(1, 1, false).unwrap();
        client.consume_with(1, "q", "c", EXCLUSIVE_CONSUMER, &table! {}).unwrap();
        client.await_delivery(1).unwrap();
    }
}

#[test]
fn consumer_tags_are_generated_and_unique() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let tag = client.consume(1, "q", "").unwrap();
    assert!(tag.starts_with("amq.ctag-"), "{tag}");
    client.cancel(1, "unheard-of").unwrap();
    client.consume(1, "q", "c").unwrap();
    assert_connection_error(
        client.consume(1, "q", "c"),
        530,
        "NOT_ALLOWED - attempt to reuse consumer tag 'c'",
    );
}

#[test]
fn recover_and_disconnect_requeue_deliveries() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    fill(&mut client, "q", 3);
    client.consume(1, "q", "c").unwrap();
    client.await_deliveries(1, 3).unwrap();
    client.recover(1, true).unwrap();
    let redeliveries = client.await_deliveries(1, 3).unwrap();
    let texts: Vec<_> = redeliveries.iter().map(Delivery::text).collect();
    assert_eq!(texts, ["0", "1", "2"]);
    assert!(redeliveries.iter().all(|message| message.redelivered));
    // Losing the connection also requeues the messages.
    client.stream().shutdown(std::net::Shutdown::Both).unwrap();
    let mut client = broker.channel();
    until_equal("the messages are requeued", &3, || client.inspect_queue(1, "q").unwrap().messages);
    let all = client.drain_queue(1, "q").unwrap();
    assert!(all.iter().all(|message| message.redelivered));
}

#[test]
fn no_ack_consumer_receives_all_messages_in_order() {
    let broker = Broker::start();
    let total = scaled_count(20_000, 500_000);
    let mut consumer = broker.channel();
    consumer.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    consumer.consume_with(1, "q", "c", NO_ACK, &table! {}).unwrap();
    let mut publisher = broker.channel();
    let properties = Properties::with_headers(table! { "n" => Value::I64(1) });
    std::thread::scope(|scope| {
        scope.spawn(move || {
            for n in 0..total {
                publisher.publish(1, "", "q", &properties, n.to_string()).unwrap();
            }
            publisher.round_trip(1).unwrap();
        });
        for n in 0..total {
            assert_eq!(consumer.await_delivery(1).unwrap().text(), n.to_string());
        }
    });
}
