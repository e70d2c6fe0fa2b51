//! Durability, wills, sessions, permissions and retained messages on one node.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use e2e::broker::Broker;
use e2e::content::Properties;
use e2e::mqtt::{
    Client, DisconnectReasonCode as Reason, LastWill, Options, Packet, QoS, ack, ack2, message,
    retained, v5, will,
};
use e2e::node::NodeBuilder;
use e2e::wait::{scaled_count, until, until_equal};
use e2e::{stomp, table};
use serde_json::json;

use super::{
    HOUR, assert_accepted, connect, consume, publish, retain, retained_under, subscriber, text,
};

const LISTENERS: [&str; 4] = ["mqtt", "stomp", "web_mqtt", "web_stomp"];

/// Returns the broker and its MQTT address.
fn start() -> Option<(Broker, SocketAddr)> {
    let mut broker = Broker::start_local(NodeBuilder::new().listeners(&LISTENERS))?;
    let address = broker.node().listener("mqtt");
    Some((broker, address))
}

fn set_topic_permission(broker: &Broker, user: &str, write: &str, read: &str) {
    let rule = json!({ "exchange": "amq.topic", "write": write, "read": read });
    let response = broker.api.put(&format!("topic-permissions/%2F/{user}"), &rule);
    assert!(response.status < 300, "{}", response.text());
}

#[track_caller]
fn assert_not_authorized<T: std::fmt::Debug>(result: std::io::Result<T>) {
    let error = result.unwrap_err();
    assert!(error.to_string().contains("NotAuthorized"), "{error}");
}

#[tokio::test]
async fn acknowledged_messages_survive_a_kill() {
    let Some((mut broker, address)) = start() else { return };
    let sessions =
        [Options::new(address, "v5").session(HOUR), Options::new(address, "v3").session(HOUR).v3()];
    for session in &sessions {
        subscriber(session, "events/#").await.disconnect().await.unwrap();
    }
    let options = Options::new(address, "publisher");
    let mut publisher = connect(&options).await;
    for (topic, payload) in [("s/a", "old"), ("s/b", "old"), ("s/a", "new"), ("s/b", "")] {
        retain(&mut publisher, topic, payload).await;
    }
    publish(&mut publisher, "events/1", "first").await;
    assert_accepted(
        publisher.publish(message("events/2", "second", QoS::ExactlyOnce)).await.unwrap(),
    );
    let stomp_address = broker.node().listener("stomp");
    let mut sender = stomp::Client::connect(stomp_address).unwrap();
    sender.call("SEND", &[("destination", "/queue/q"), ("persistent", "true")], "job").unwrap();

    broker.node().kill_and_restart();

    for session in &sessions {
        let mut client = connect(session).await;
        assert!(client.session_present);
        assert_eq!(consume(&mut client, 2).await, ["first", "second"]);
    }
    assert_eq!(retained_under(&options, "s").await, ["s/a=new"]);
    let mut receiver = stomp::Client::connect(stomp_address).unwrap();
    receiver.send("SUBSCRIBE", &[("destination", "/queue/q"), ("id", "1")], "").unwrap();
    assert_eq!(receiver.receive("MESSAGE").unwrap().body, "job");
}

#[tokio::test]
async fn wills_and_session_expiry() {
    let Some((broker, address)) = start() else { return };
    a_delayed_will_waits_for_its_delay_or_the_end_of_the_session(address).await;
    wills_are_published_unless_the_client_disconnects_normally(address).await;
    an_ended_session_is_not_resumed_by_an_immediate_reconnect(address).await;
    a_session_expires_after_the_interval_that_was_set_last(&broker, address).await;
}

#[tokio::test]
async fn wills_survive_a_crash_unless_their_user_was_deleted() {
    let Some((mut broker, address)) = start() else { return };
    let device = |id: &str| {
        let will = LastWill { retain: true, ..will(&format!("wills/{id}"), "off") };
        Options::new(address, id).will(will)
    };
    broker.add_user("former", ".*", ".*", ".*");
    let mut delayed = device("deleted").login("former", "secret").session(HOUR);
    delayed.connect.last_will.as_mut().unwrap().will_delay_interval_sec = Some(2);
    let _clients = [connect(&delayed).await, connect(&device("crashed")).await];
    broker.api.delete("users/former");
    broker.add_user("former", ".*", ".*", ".*");

    broker.node().kill();
    broker.node().start();

    until("the will of the deleted user is refused", || {
        broker.node().log().contains("failed to publish an MQTT will")
    });
    let mut watcher =
        subscriber(&Options::new(broker.node().listener("mqtt"), "watcher"), "wills/#").await;
    assert_eq!(watcher.consume().await.unwrap().topic, "wills/crashed");
}

async fn wills_are_published_unless_the_client_disconnects_normally(address: SocketAddr) {
    let mut watcher = subscriber(&Options::new(address, "watcher"), "wills/#").await;
    let device = |payload: &str| Options::new(address, "device").will(will("wills/d", payload));

    connect(&device("discarded")).await.disconnect().await.unwrap();
    drop(connect(&device("lost").v3()).await);
    assert_eq!(consume(&mut watcher, 1).await, ["lost"]);

    let replaced = connect(&device("taken over")).await;
    let mut client = connect(&device("requested")).await;
    assert_eq!(replaced.closed().await.unwrap(), Some(Reason::SessionTakenOver));
    let disconnect = v5::Disconnect::new(Reason::DisconnectWithWillMessage);
    client.send(Packet::Disconnect(disconnect)).await.unwrap();
    assert_eq!(consume(&mut watcher, 2).await, ["taken over", "requested"]);

    let stored = LastWill { retain: true, ..will("wills/d", "stored") };
    let mut silent = Options::new(address, "device").will(stored);
    silent.connect.keep_alive = 1;
    assert_eq!(connect(&silent).await.closed().await.unwrap(), Some(Reason::KeepAliveTimeout));
    assert_eq!(consume(&mut watcher, 1).await, ["stored"]);
    // The next connection waits until the will is confirmed.
    assert_eq!(retained_under(&Options::new(address, "device"), "wills").await, ["wills/d=stored"]);
}

async fn a_delayed_will_waits_for_its_delay_or_the_end_of_the_session(address: SocketAddr) {
    let mut watcher = subscriber(&Options::new(address, "watcher"), "wills/#").await;
    let clean = Options::new(address, "device");
    let device = |payload: &str, delay, expiry| {
        let will = LastWill { will_delay_interval_sec: Some(delay), ..will("wills/d", payload) };
        clean.clone().session(expiry).will(will)
    };
    for (payload, delay, expiry) in [("delayed", 1, HOUR), ("expired", HOUR, 1)] {
        let client = connect(&device(payload, delay, expiry)).await;
        let lost_at = Instant::now();
        drop(client);
        assert_eq!(consume(&mut watcher, 1).await, [payload]);
        assert!(lost_at.elapsed() >= Duration::from_secs(1), "{payload}");
    }
    // Resuming the session cancels a will. A clean start ends the session, which publishes it.
    drop(connect(&device("cancelled", HOUR, HOUR)).await);
    drop(connect(&device("ended", HOUR, HOUR)).await);
    publish(&mut connect(&clean).await, "wills/d", "end").await;
    assert_eq!(consume(&mut watcher, 2).await, ["ended", "end"]);
}

#[tokio::test]
async fn a_client_is_accepted_while_its_session_expires() {
    let Some((_broker, address)) = start() else { return };
    // The pauses are the input: they spread the reconnections around the moment of expiry.
    let clients = (0..scaled_count(75, 200) as u64).map(|index| async move {
        let options = Options::new(address, &format!("c{index}")).session(HOUR);
        tokio::time::sleep(Duration::from_millis(index * 5)).await;
        // On a busy machine, so short an expiry could pass before the first `CONNACK`.
        let packet = v5::Disconnect { session_expiry_interval_secs: Some(1), ..Default::default() };
        let mut client = connect(&options).await;
        client.send(Packet::Disconnect(packet)).await.unwrap();
        client.closed().await.unwrap();
        tokio::time::sleep(Duration::from_millis(990 + index % 15)).await;
        connect(&options).await;
    });
    clients.collect::<tokio::task::JoinSet<_>>().join_all().await;
}

async fn a_session_expires_after_the_interval_that_was_set_last(
    broker: &Broker,
    address: SocketAddr,
) {
    async fn disconnect(mut client: Client, expiry: u32) -> Option<Reason> {
        let packet =
            v5::Disconnect { session_expiry_interval_secs: Some(expiry), ..Default::default() };
        client.send(Packet::Disconnect(packet)).await.unwrap();
        client.closed().await.unwrap()
    }
    let session = |id: &str, expiry| Options::new(address, id).session(expiry);
    // These two are created first, so they would have expired before the others.
    disconnect(subscriber(&session("extended", 2), "t").await, HOUR).await;
    let mut connected = subscriber(&session("connected", 2), "t").await;
    drop(subscriber(&session("unchanged", 2), "t").await);
    disconnect(subscriber(&session("shortened", HOUR), "t").await, 2).await;
    disconnect(subscriber(&session("ended", HOUR), "t").await, 0).await;
    drop(subscriber(&session("reconnected", HOUR), "t").await);
    let reconnected = connect(&session("reconnected", 2)).await;
    assert!(reconnected.session_present);
    drop(reconnected);

    for id in ["unchanged", "shortened", "ended", "reconnected"] {
        let path = broker.queue_path(&format!("mqtt-subscription-{id}qos1"));
        until(&format!("session {id} has expired"), || broker.api.get(&path).status == 404);
        assert!(!connect(&session(id, 0)).await.session_present, "{id}");
    }
    publish(&mut connected, "t", "kept").await;
    assert_eq!(consume(&mut connected, 1).await, ["kept"]);
    assert_eq!(consume(&mut connect(&session("extended", HOUR)).await, 1).await, ["kept"]);
    let transient = connect(&session("transient", 0)).await;
    assert_eq!(disconnect(transient, HOUR).await, Some(Reason::ProtocolError));
}

#[tokio::test]
async fn topic_permissions() {
    let Some((mut broker, address)) = start() else { return };
    subscriptions_are_authorised_again_on_resumption_and_revocation(&broker, address).await;
    topic_permissions_expand_the_client_id(&broker, address).await;
    other_protocols_reach_the_topics_that_a_client_may_read(&broker, address).await;
    // These come last because they restrict `guest`.
    a_stomp_subscription_ends_with_its_topic_permission(&mut broker);
    topic_permissions_separate_a_name_from_one_that_extends_it_with_a_dot(&mut broker, address)
        .await;
}

async fn subscriptions_are_authorised_again_on_resumption_and_revocation(
    broker: &Broker,
    address: SocketAddr,
) {
    for user in ["alice", "bob"] {
        broker.add_user(user, ".*", ".*", ".*");
    }
    set_topic_permission(broker, "bob", ".*", "^public");
    let session = |user| Options::new(address, "device").login(user, "secret").session(HOUR);
    let mut publisher = connect(&Options::new(address, "publisher")).await;
    let mut client = subscriber(&session("alice"), "private/#").await;

    assert_not_authorized(session("bob").connect().await);
    let mut other = connect(&Options::new(address, "device").login("bob", "secret")).await;
    assert!(!other.session_present);
    assert_not_authorized(other.subscribe("public", QoS::AtLeastOnce).await);
    client.ping().await.expect("the client of another user does not disconnect the owner");

    set_topic_permission(broker, "alice", ".*", "^public");
    assert_eq!(client.closed().await.unwrap(), Some(Reason::NotAuthorized));
    publish(&mut publisher, "private/a", "kept").await;
    assert_not_authorized(session("alice").connect().await);

    set_topic_permission(broker, "alice", ".*", ".*");
    assert_eq!(consume(&mut connect(&session("alice")).await, 1).await, ["kept"]);
}

async fn topic_permissions_expand_the_client_id(broker: &Broker, address: SocketAddr) {
    broker.add_user("fleet", ".*", ".*", ".*");
    let pattern = r"^devices\.{client_id}\.";
    set_topic_permission(broker, "fleet", pattern, pattern);
    let device = |id| Options::new(address, id).login("fleet", "secret");

    let mut client = subscriber(&device("one"), "devices/one/#").await;
    publish(&mut client, "devices/one/state", "on").await;
    assert_eq!(consume(&mut client, 1).await, ["on"]);

    // The last ID would match as a regular expression.
    for id in ["two", "[a-z]*"] {
        let mut other = connect(&device(id)).await;
        assert_not_authorized(other.subscribe("devices/one/#", QoS::AtLeastOnce).await);
        let mut other = connect(&device(id)).await;
        assert_not_authorized(other.publish(retained("devices/one/state", "off")).await);
        assert_not_authorized(device(id).will(will("devices/one/state", "off")).connect().await);
    }
}

async fn other_protocols_reach_the_topics_that_a_client_may_read(
    broker: &Broker,
    address: SocketAddr,
) {
    broker.add_user("edge.1", ".*", ".*", ".*");
    set_topic_permission(broker, "edge.1", "^$", r"^(spBv1[./]0|open|{username})\.");
    let device = Options::new(address, "edge").login("edge.1", "secret").session(HOUR);
    let mut client = subscriber(&device, "spBv1.0/#").await;
    client.subscribe("edge.1/#", QoS::AtLeastOnce).await.unwrap();
    let (mut backend, queue) = (broker.channel(), "mqtt-subscription-edgeqos1");
    backend.bind(1, queue, "amq.topic", "open.*", &table! {}).unwrap();
    backend.bind(1, queue, "amq.fanout", "", &table! {}).unwrap();
    for (exchange, key) in [
        ("amq.topic", "spBv1.0.plant.NCMD"),
        // This is also the key of `edge/1/state`, which belongs to the user `edge`.
        ("amq.topic", "edge.1.state"),
        ("amq.fanout", "private.a"),
        ("amq.fanout", "open.#"),
        ("amq.fanout", "open.a"),
        ("amq.topic", "open.b"),
    ] {
        backend.publish(1, exchange, key, &Properties::persistent(), "m").unwrap();
    }
    backend.flush().unwrap();
    for topic in ["spBv1/0/plant/NCMD", "open/a", "open/b"] {
        assert_eq!(client.consume().await.unwrap().topic, topic);
    }
    client.disconnect().await.unwrap();
    until_equal("the client has left", &json!(0), || {
        broker.api.get_json(&broker.queue_path(queue))["consumers"].clone()
    });

    backend.confirm_select(1).unwrap();
    backend.publish(1, "amq.topic", "open.c", &Properties::persistent(), "m").unwrap();
    backend.collect_confirms(1, 1).unwrap();
    backend.unbind(1, queue, "amq.topic", "open.*", &table! {}).unwrap();
    let mut client = connect(&device).await;
    let count = |query: &str| {
        broker.api.get_json(&format!("discards/%2F?{query}"))["series"][0]["count"].clone()
    };
    for (reason, expected) in [("access_refused", 2), ("invalid_topic", 1), ("unsubscribed", 1)] {
        until_equal(reason, &json!(expected), || count(&format!("queue={queue}&reason={reason}")));
    }
    let refused = || count("exchange=amq.topic&reason=access_refused").as_u64().unwrap_or(0);
    let before = refused();
    client.send_publish(message("open/d", "m", QoS::AtMostOnce)).await.unwrap();
    assert_eq!(client.closed().await.unwrap(), Some(Reason::NotAuthorized));
    assert_eq!(refused(), before + 1);
}

async fn topic_permissions_separate_a_name_from_one_that_extends_it_with_a_dot(
    broker: &mut Broker,
    address: SocketAddr,
) {
    for (user, foreign) in [("john.doe", "devices/john/doe"), ("john", "devices/john.doe")] {
        broker.add_user(user, ".*", ".*", ".*");
        let pattern = r"^devices\.{username}\.";
        set_topic_permission(broker, user, pattern, pattern);
        let device = || Options::new(address, user).login(user, "secret");

        let own = format!("devices/{user}/v1.2");
        let mut client = connect(&device().will(will(&own, "off"))).await;
        retain(&mut client, &own, user).await;
        client.subscribe(&format!("devices/{user}/#"), QoS::AtLeastOnce).await.unwrap();
        assert_eq!(consume(&mut client, 1).await, [user]);
        client.subscribe(&format!("$share/g.h/{own}"), QoS::AtLeastOnce).await.unwrap();
        client.disconnect().await.unwrap();

        let topic = format!("{foreign}/state");
        for filter in [format!("{foreign}/#"), format!("$share/g/{topic}")] {
            let mut client = connect(&device()).await;
            assert_not_authorized(client.subscribe(&filter, QoS::AtLeastOnce).await);
        }
        for forged in [message(&topic, "off", QoS::AtLeastOnce), retained(&topic, "off")] {
            assert_not_authorized(connect(&device()).await.publish(forged).await);
        }
        assert_not_authorized(device().will(will(&topic, "off")).connect().await);
        // The two users cannot have this permission at once.
        assert_eq!(broker.api.delete(&format!("users/{user}")).status, 204);
    }
    // Other protocols can select the topic with a header.
    set_topic_permission(broker, "guest", r"^devices\.john\.", "");
    let mut sender = stomp::Client::connect(broker.node().listener("stomp")).unwrap();
    let destination = ("destination", "/topic/devices.john.doe.state");
    sender.call("SEND", &[destination], "off").unwrap();
    let forged = [destination, ("x-mqtt-topic", "devices/john.doe/state")];
    let error = sender.call("SEND", &forged, "off").unwrap_err();
    assert!(error.to_string().contains("access_refused"), "{error}");
}

#[tokio::test]
async fn wildcards_and_retained_messages() {
    let Some((broker, address)) = start() else { return };
    dots_in_a_topic_do_not_separate_levels(address).await;
    a_wildcard_receives_thousands_of_retained_messages(address).await;
    only_a_policymaker_deletes_all_retained_messages(&broker, address).await;
}

async fn dots_in_a_topic_do_not_separate_levels(address: SocketAddr) {
    let mut client = subscriber(&Options::new(address, "one level"), "a/+/c").await;
    let mut other = subscriber(&Options::new(address, "two levels"), "a/+/+/c").await;
    for topic in ["a/1.5/c", "a/1/5/c", "a/2.5/c"] {
        publish(&mut client, topic, "m").await;
    }
    assert_eq!(client.consume().await.unwrap().topic, "a/1.5/c");
    assert_eq!(client.consume().await.unwrap().topic, "a/2.5/c");
    assert_eq!(other.consume().await.unwrap().topic, "a/1/5/c");
}

async fn a_wildcard_receives_thousands_of_retained_messages(address: SocketAddr) {
    // Together they fill several pages, and one alone exceeds a page.
    let stored: Vec<_> = (0..3000)
        .map(|number| {
            let length = if number == 1500 { 1 << 20 } else { 500 };
            retained(&format!("r/{number:04}/state"), vec![number as u8; length])
        })
        .collect();
    let mut publisher = connect(&Options::new(address, "publisher")).await;
    retain(&mut publisher, "r/1000/other", "does not match").await;
    for batch in stored.chunks(500) {
        let mut ids = Vec::new();
        for message in batch {
            ids.extend(publisher.send_publish(message.clone()).await.unwrap());
        }
        for id in ids {
            assert_accepted(publisher.await_ack(id).await.unwrap());
        }
    }
    for qos in [QoS::AtMostOnce, QoS::AtLeastOnce] {
        let mut client = connect(&Options::new(address, "subscriber")).await;
        client.subscribe("r/+/state", qos).await.unwrap();
        publish(&mut publisher, "r/live/state", "live").await;
        for expected in &stored {
            let message = client.consume().await.unwrap();
            assert_eq!((&message.topic, message.retain, message.qos), (&expected.topic, true, qos));
            assert!(message.payload == expected.payload, "wrong payload for {}", message.topic);
        }
        assert_eq!(text(&client.consume().await.unwrap()), "live");
    }
}

#[tokio::test]
async fn connections_are_listed_and_closed_for_maintenance() {
    let Some((mut broker, address)) = start() else { return };
    let addresses = LISTENERS.map(|name| broker.node().listener(name));
    let v5_client = connect(&Options::new(address, "v5")).await;
    let v3_client = connect(&Options::new(address, "v3").v3()).await;
    let mut stomp_client = stomp::Client::connect(addresses[1]).unwrap();
    let expected = json!([["MQTT 3-1-1", "v3"], ["MQTT 5-0", "v5"], ["STOMP 1.2", null]]);
    until_equal("the connections are listed", &expected, || {
        let listed = broker.api.get_json("connections");
        let rows = listed.as_array().unwrap().iter();
        let mut rows: Vec<_> = rows
            .map(|row| json!([row["protocol"], row["client_properties"]["client_id"]]))
            .collect();
        rows.sort_by_key(ToString::to_string);
        json!(rows)
    });

    let name = broker.api.get_json("overview")["node"].take();
    let post = |action| {
        let path = format!("nodes/{}/{action}", name.as_str().unwrap());
        let response = broker.api.post(&path, &json!({}));
        assert!(response.status < 300, "{}", response.text());
    };
    post("drain");
    assert_eq!(v5_client.closed().await.unwrap(), Some(Reason::AdministrativeAction));
    assert_eq!(v3_client.closed().await.unwrap(), None);
    stomp_client.receive("ERROR").unwrap();
    let listening = || addresses.map(|address| TcpStream::connect(address).is_ok());
    until_equal("the listeners are closed", &[false; 4], listening);

    post("revive");
    until_equal("the listeners are open", &[true; 4], listening);
    connect(&Options::new(address, "v5")).await;
    stomp::Client::connect(addresses[1]).unwrap();
}

fn a_stomp_subscription_ends_with_its_topic_permission(broker: &mut Broker) {
    let mut client = stomp::Client::connect(broker.node().listener("stomp")).unwrap();
    client.call("SUBSCRIBE", &[("destination", "/topic/private.#"), ("id", "1")], "").unwrap();

    set_topic_permission(broker, "guest", ".*", "^public");

    client.receive("ERROR").unwrap();
}

#[test]
fn a_limited_virtual_host_has_few_consumers() {
    let setup = NodeBuilder::new().listeners(&["stomp"]).set("memory.limit", "1GiB");
    let Some(mut broker) = Broker::start_local(setup) else { return };
    broker.api.put("vhost-limits/%2F/max-storage-bytes", &json!({ "value": 1 << 30 }));
    let mut client = stomp::Client::connect(broker.node().listener("stomp")).unwrap();

    let refused = (0..5000).find(|id| {
        let headers = [("destination", "/queue/q"), ("id", &id.to_string())];
        client.call("SUBSCRIBE", &headers, "").is_err()
    });

    assert!(matches!(refused, Some(1000..)), "{refused:?}");
}

#[test]
fn one_connection_cannot_use_up_the_consumers_of_a_node() {
    let setup = NodeBuilder::new().listeners(&["stomp"]).set("memory.limit", "128MiB");
    let Some(mut broker) = Broker::start_local(setup) else { return };
    let address = broker.node().listener("stomp");
    let subscribe = |client: &mut stomp::Client, id: u32| {
        client.call("SUBSCRIBE", &[("destination", "/queue/q"), ("id", &id.to_string())], "")
    };
    let mut greedy = stomp::Client::connect(address).unwrap();

    let error = (0..10_000).try_for_each(|id| subscribe(&mut greedy, id)).unwrap_err();

    assert!(error.to_string().contains("as many consumers"), "{error}");
    subscribe(&mut stomp::Client::connect(address).unwrap(), 0).unwrap();
}

async fn only_a_policymaker_deletes_all_retained_messages(broker: &Broker, address: SocketAddr) {
    let options = Options::new(address, "client");
    let store = broker.queue_path("amq.mqtt.retained");
    broker.add_user("app", ".*", ".*", ".*");
    broker.api.put("users/app", &json!({ "password": "secret", "tags": "management" }));

    for path in [format!("{store}/contents"), store] {
        retain(&mut connect(&options).await, "s/a", "kept").await;
        let refusal = broker.api.login("app", "secret").delete(&path).reason();
        assert!(refusal.contains("only a policymaker"), "{refusal}");
        assert_eq!(retained_under(&options, "s").await, ["s/a=kept"]);

        assert_eq!(broker.api.delete(&path).status, 204);
        assert_eq!(retained_under(&options, "s").await, [""; 0]);
    }
}

async fn an_ended_session_is_not_resumed_by_an_immediate_reconnect(address: SocketAddr) {
    let options = Options::new(address, "device").session(HOUR);
    for round in 0..20 {
        let mut client = connect(&options).await;
        assert!(!client.session_present, "round {round}");
        client.subscribe("t", QoS::AtLeastOnce).await.unwrap();
        let end = v5::Disconnect { session_expiry_interval_secs: Some(0), ..Default::default() };
        client.send(Packet::Disconnect(end)).await.unwrap();
        client.closed().await.unwrap();
    }
}

#[tokio::test]
async fn a_packet_id_is_released_before_its_reuse_even_if_its_message_is_gone() {
    let Some((mut broker, address)) = start() else { return };
    let options = Options::new(address, "device").session(HOUR);
    for is_crash in [false, true] {
        let mut client = connect(&options).await;
        client.subscribe("down", QoS::ExactlyOnce).await.unwrap();
        assert_accepted(client.publish(message("down", "gone", QoS::ExactlyOnce)).await.unwrap());
        let id = client.next_message().await.unwrap().packet_id.unwrap();
        client.send(Packet::PublishReceived(ack(id))).await.unwrap();
        assert_eq!(client.receive().await.unwrap(), Packet::PublishRelease(ack2(id)));
        let node = broker.node();
        let _ = if is_crash { node.kill_and_restart() } else { node.restart() };
        broker.api.delete("queues/%2F/mqtt-subscription-deviceqos1/contents");

        let mut client = connect(&options).await;
        assert_eq!(client.receive().await.unwrap(), Packet::PublishRelease(ack2(id)));
        client.send(Packet::PublishComplete(ack2(id))).await.unwrap();
        assert_accepted(client.publish(message("down", "new", QoS::ExactlyOnce)).await.unwrap());
        let Packet::Publish(new) = client.receive().await.unwrap() else {
            panic!("the node knows which IDs the client holds, so it releases no others");
        };
        client.acknowledge(&new).await.unwrap();
        client.disconnect().await.unwrap();
    }
}

#[tokio::test]
async fn a_backlog_keeps_its_order_and_loses_only_messages_with_qos_0() {
    let Some((broker, address)) = start() else { return };
    let options = Options::new(address, "device").session(HOUR);
    let mut client = subscriber(&options, "t/kept").await;
    client.subscribe("t/#", QoS::AtMostOnce).await.unwrap();
    client.disconnect().await.unwrap();
    let path = broker.queue_path("mqtt-subscription-deviceqos1");
    until_equal("the client has left", &json!(0), || {
        broker.api.get_json(&path)["consumers"].clone()
    });

    let mut publisher = connect(&Options::new(address, "publisher")).await;
    let large = "x".repeat(8 << 20);
    for (topic, payload) in
        [("t/1", &*large), ("t/kept", ""), ("t/2", &*large), ("t/lost", ""), ("t/kept", "")]
    {
        publish(&mut publisher, topic, payload).await;
    }
    let mut client = connect(&options).await;
    for topic in ["t/1", "t/kept", "t/2", "t/kept"] {
        let received = client.consume().await.unwrap();
        assert_eq!(received.topic, topic);
        assert_eq!(received.qos == QoS::AtLeastOnce, topic == "t/kept");
    }
}

#[tokio::test]
async fn another_user_does_not_cancel_a_delayed_will() {
    let Some((broker, address)) = start() else { return };
    let mut watcher = subscriber(&Options::new(address, "watcher"), "wills/#").await;
    broker.add_user("ann", ".*", ".*", ".*");
    let will = LastWill { will_delay_interval_sec: Some(HOUR), ..will("wills/d", "off") };
    let device = Options::new(address, "device").session(HOUR);
    drop(connect(&device.clone().login("ann", "secret").will(will)).await);
    let _successor = connect(&device).await;
    assert_eq!(consume(&mut watcher, 1).await, ["off"]);
}
