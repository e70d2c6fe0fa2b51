//! Less common AMQP methods and RabbitMQ extensions.

use e2e::broker::Broker;
use e2e::client::basic::MANDATORY;
use e2e::client::topology::{DURABLE, PASSIVE};
use e2e::client::{ClientError, assert_channel_error, assert_connection_error};
use e2e::codec::{Value, Writer};
use e2e::content::{Delivery, Properties};
use e2e::table;
use e2e::wait::{until, until_equal};
use serde_json::json;

#[test]
fn server_advertises_properties_and_capabilities() {
    let broker = Broker::start();
    let client = broker.connect();
    let properties = &client.server_properties;
    for name in ["product", "version", "platform", "cluster_name", "copyright", "information"] {
        assert!(properties.get(name).and_then(Value::as_str).is_some(), "{name}");
    }
    let capabilities = properties.get("capabilities").and_then(Value::as_table).unwrap();
    for name in [
        "publisher_confirms",
        "exchange_exchange_bindings",
        "basic.nack",
        "consumer_cancel_notify",
        "connection.blocked",
        "consumer_priorities",
        "authentication_failure_close",
        "per_consumer_qos",
        "direct_reply_to",
        "message_groups",
    ] {
        assert_eq!(capabilities.get(name), Some(&Value::Bool(true)), "{name}");
    }
}

#[test]
fn no_wait_methods_get_no_reply() {
    let broker = Broker::start();
    let mut client = broker.channel();
    let no_arguments = table! {};
    let queue = Writer::method(50, 10).u16(0).short_str("q").u8(DURABLE | 16).table(&no_arguments);
    client.send(1, &queue).unwrap();
    let exchange = Writer::method(40, 10)
        .u16(0)
        .short_str("x")
        .short_str("fanout")
        .u8(DURABLE | 16)
        .table(&no_arguments);
    client.send(1, &exchange).unwrap();
    let bind = Writer::method(50, 20)
        .u16(0)
        .short_str("q")
        .short_str("x")
        .short_str("")
        .u8(1)
        .table(&no_arguments);
    client.send(1, &bind).unwrap();
    let consume =
        Writer::method(60, 20).u16(0).short_str("q").short_str("c").u8(8).table(&no_arguments);
    client.send(1, &consume).unwrap();
    client.send(1, &Writer::method(85, 10).u8(1)).unwrap();
    client.publish(1, "x", "", &Properties::persistent(), "m").unwrap();
    assert_eq!(client.collect_confirms(1, 1).unwrap().acked(), [1]);
    assert_eq!(client.await_delivery(1).unwrap().text(), "m");
    client.send(1, &Writer::method(60, 30).short_str("c").u8(1)).unwrap();
    client.send(1, &Writer::method(50, 30).u16(0).short_str("q").u8(1)).unwrap();
    client.round_trip(1).unwrap();
    assert_eq!(client.pending_methods(1), [], "no-wait methods must get no reply");
    assert_eq!(client.inspect_queue(1, "q").unwrap().consumers, 0);
    client.send(1, &Writer::method(50, 40).u16(0).short_str("q").u8(4)).unwrap();
    let text = format!("NOT_FOUND - no queue 'q' in vhost '{}'", broker.vhost);
    assert_channel_error(client.inspect_queue(1, "q"), 404, &text);
    // Errors are reported even with `no-wait`.
    client.open_channel(1).unwrap();
    let queue =
        Writer::method(50, 10).u16(0).short_str("amq.own").u8(DURABLE | 16).table(&no_arguments);
    client.send(1, &queue).unwrap();
    assert_eq!(client.round_trip(1).unwrap_err().reply().map(|(code, _)| code), Some(403));
}

#[test]
fn channel_flow_and_access_request() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.call(1, &Writer::method(20, 20).u8(1), (20, 21)).unwrap();
    let access = Writer::method(30, 10).short_str("/data").u8(0);
    client.call(1, &access, (30, 11)).unwrap();
    assert_connection_error(
        client.call(1, &Writer::method(20, 20).u8(0), (20, 21)),
        540,
        "NOT_IMPLEMENTED - active=false",
    );
}

#[test]
fn recover_async_requeues_deliveries() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    client.publish_to_queue(1, "q", "m").unwrap();
    client.consume(1, "q", "c").unwrap();
    assert!(!client.await_delivery(1).unwrap().redelivered);
    client.send(1, &Writer::method(60, 100).u8(1)).unwrap();
    assert!(client.await_delivery(1).unwrap().redelivered);
}

#[test]
fn reject_publish_dlx_dead_letters_rejected_publishes() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    let arguments = table! {
        "x-max-length" => 1, "x-overflow" => "reject-publish-dlx",
        "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "dead",
    };
    client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    client.confirm_select(1).unwrap();
    let mut confirms = e2e::client::confirms::Confirms::default();
    for n in 1..=4 {
        client.publish_to_queue(1, "q", n.to_string()).unwrap();
        client.await_confirms(1, &mut confirms, n).unwrap();
    }
    let nacked = confirms.nacked().len();
    assert!(nacked >= 2, "{confirms:?}");
    until_equal("the nacked messages are dead-lettered", &(nacked as u32), || {
        client.inspect_queue(1, "dead").unwrap().messages
    });
    let dead = client.get(1, "dead", true).unwrap().unwrap();
    assert_eq!(dead.properties.deaths()[0].get("reason"), Some(&"maxlen".into()));
}

#[test]
fn random_exchange_distributes_messages() {
    let broker = Broker::start();
    if !broker.is_leveret() {
        return; // RabbitMQ needs a plugin for this.
    }
    let mut client = broker.channel();
    client.declare_exchange(1, "x", "x-random", DURABLE, &table! {}).unwrap();
    for queue in ["q1", "q2"] {
        client.declare_queue(1, queue, DURABLE, &table! {}).unwrap();
        client.bind(1, queue, "x", "any", &table! {}).unwrap();
    }
    for _ in 0..200 {
        client.publish_with(1, "x", "k", MANDATORY, &Properties::persistent(), b"m").unwrap();
    }
    client.round_trip(1).unwrap();
    let (q1_count, q2_count) = (client.purge(1, "q1").unwrap(), client.purge(1, "q2").unwrap());
    assert_eq!(q1_count + q2_count, 200);
    assert!(q1_count > 50 && q2_count > 50, "{q1_count} and {q2_count}");
}

#[test]
fn dead_lettering_by_policy() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let definition = json!({
        "dead-letter-exchange": "", "dead-letter-routing-key": "dead", "message-ttl": 50,
    });
    broker.set_policy("p", "^q$", &definition);
    until("the policy applies", || {
        client.publish_to_queue(1, "q", "m").unwrap();
        client.round_trip(1).unwrap();
        client.inspect_queue(1, "dead").unwrap().messages > 0
    });
    let dead = client.get(1, "dead", true).unwrap().unwrap();
    assert_eq!(dead.properties.deaths()[0].get("reason"), Some(&"expired".into()));
}

#[test]
fn user_connection_and_channel_limits_are_enforced() {
    let broker = Broker::start();
    let user = "limited";
    broker.add_user(user, ".*", ".*", ".*");
    let options = broker.options().login(user, "secret");
    let set_limit = |name: &str, value: i32| {
        let response =
            broker.api.put(&format!("user-limits/{user}/{name}"), &json!({ "value": value }));
        assert!(response.status < 300, "{}", response.text());
    };
    set_limit("max-connections", 1);
    let mut first = options.connect().unwrap();
    match options.connect() {
        Err(ClientError::Connection { code: 530, text, .. }) => assert_eq!(
            text,
            format!(
                "NOT_ALLOWED - connection refused for user '{user}': user connection limit (1) is \
                 reached"
            )
        ),
        other => panic!("{other:?}"),
    }
    set_limit("max-channels", 2);
    first.open_channel(1).unwrap();
    first.open_channel(2).unwrap();
    match first.open_channel(3) {
        Err(ClientError::Connection { code: 530, text, .. }) => assert_eq!(
            text,
            format!(
                "NOT_ALLOWED - number of channels opened for user '{user}' has reached the \
                 maximum allowed user limit of 2"
            )
        ),
        other => panic!("{other:?}"),
    }
    broker.api.delete(&format!("users/{user}"));
}

#[test]
fn large_body_is_split_at_frame_max() {
    let broker = Broker::start();
    let mut options = broker.options();
    options.frame_max = Some(8192);
    let mut client = options.connect().unwrap();
    client.open_channel(1).unwrap();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    let body: Vec<u8> = (0..1_000_000_u32).map(|n| (n % 251) as u8).collect();
    client.publish_to_queue(1, "q", &body).unwrap();
    assert_eq!(client.await_get(1, "q").body, body);
    assert!(client.largest_frame <= 8192);
}

#[test]
fn channel_error_does_not_affect_other_channels() {
    let broker = Broker::start();
    let mut client = broker.channel();
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    for channel in 2..=50 {
        client.open_channel(channel).unwrap();
        client.qos(channel, 1, false).unwrap();
        client.consume(channel, "q", &format!("c{channel}")).unwrap();
    }
    for n in 0..49 {
        client.publish_to_queue(1, "q", n.to_string()).unwrap();
    }
    let mut seen: Vec<String> =
        (2..=50).map(|channel| client.await_delivery(channel).unwrap().text()).collect();
    seen.sort_by_key(|text| text.parse::<u32>().unwrap());
    assert_eq!(seen, (0..49).map(|n| n.to_string()).collect::<Vec<_>>());
    // When a channel fails, its message goes to the next consumer with a free prefetch slot.
    client.ack(2, 99, false).unwrap();
    assert_channel_error(
        client.round_trip(2),
        406,
        "PRECONDITION_FAILED - unknown delivery tag 99",
    );
    client.ack(3, 1, false).unwrap();
    let redelivery: Delivery = client.await_delivery(3).unwrap();
    assert!(redelivery.redelivered);
    client.declare_queue(4, "q", PASSIVE, &table! {}).unwrap();
}
