//! Replicated MQTT sessions, retained messages and shared subscriptions on three nodes.

use std::collections::BTreeSet;
use std::num::NonZeroU16;
use std::time::{Duration, Instant};

use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::mqtt::{
    Client, DisconnectReasonCode as Reason, Options, Packet, Publish, QoS, ack, ack2, message,
    retained, v5, will,
};
use e2e::wait::{DEFAULT_TIMEOUT, until, until_equal, until_some};
use futures_util::future::select_all;
use serde_json::json;

use super::{
    HOUR, assert_accepted, connect, consume, is_accepted, publish, retain, retained_under,
    subscriber, text,
};

fn start() -> Cluster {
    ClusterBuilder::new().listeners(&["mqtt"]).start()
}

fn on(cluster: &Cluster, node: usize, client_id: &str) -> Options {
    Options::new(cluster.listener(node, "mqtt"), client_id)
}

/// Repeats a refused attempt to connect, as a real client does.
async fn reconnect(options: &Options) -> Client {
    let started = Instant::now();
    loop {
        match options.connect().await {
            Ok(client) => return client,
            Err(error) => assert!(started.elapsed() < DEFAULT_TIMEOUT, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Repeats a publish that is refused while a queue has no leader.
async fn publish_until_accepted(client: &mut Client, message: Publish) {
    let started = Instant::now();
    while !is_accepted(client.publish(message.clone()).await.unwrap()) {
        assert!(started.elapsed() < DEFAULT_TIMEOUT, "{} is still refused", message.topic);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn await_leader_n0(cluster: &Cluster, queue: &str) {
    until_equal("n0 leads the queue", &json!("leveret@n0"), || {
        cluster.queue_info(0, queue)["leader"].take()
    });
    cluster.await_replicated(0, queue);
}

#[tokio::test]
async fn sessions_move_between_nodes() {
    let mut cluster = start();
    only_mqtt_messages_with_qos_0_skip_an_offline_session(&cluster).await;
    a_takeover_from_another_node_continues_qos_2_exchanges(&cluster).await;
    clients_of_a_frozen_node_reconnect_elsewhere_within_ten_seconds(&mut cluster).await;
}

async fn only_mqtt_messages_with_qos_0_skip_an_offline_session(cluster: &Cluster) {
    let at_most_once = |payload| message("live", payload, QoS::AtMostOnce);
    let discarded = || cluster.metric([1], "leveret_messages_discarded_total");
    subscriber(&on(cluster, 0, "sleeper").session(HOUR), "live").await.disconnect().await.unwrap();
    let mut publisher = connect(&on(cluster, 1, "source")).await;
    // The client ID is released after the connection has closed.
    let (started, mut sent) = (Instant::now(), 0);
    while !discarded().contains_key("session_offline") {
        assert!(started.elapsed() < DEFAULT_TIMEOUT, "no message is discarded");
        publisher.publish(at_most_once("early")).await.unwrap();
        sent += 1;
    }
    publisher.publish(at_most_once("skipped")).await.unwrap();
    publish(&mut publisher, "live", "QoS 1").await;
    let transient = json!({
        "routing_key": "live", "payload": "AMQP", "payload_encoding": "string",
        "properties": {"delivery_mode": 1},
    });
    assert_eq!(cluster.api(1).post("exchanges/%2F/amq.topic/publish", &transient).status, 200);

    let mut client = connect(&on(cluster, 2, "sleeper").session(HOUR)).await;
    publisher.publish(at_most_once("online")).await.unwrap();
    let mut received = Vec::new();
    while received.last().is_none_or(|last| last != "online") {
        received.extend(consume(&mut client, 1).await);
    }
    let early = received.iter().take_while(|payload| *payload == "early").count();
    assert_eq!(received[early..], ["QoS 1", "AMQP", "online"]);
    until_equal(
        "each discard is counted",
        &(sent + 1 - early as u64),
        || discarded()["session_offline"],
    );
    client.disconnect().await.unwrap();
}

async fn a_takeover_from_another_node_continues_qos_2_exchanges(cluster: &Cluster) {
    let exactly_once = |topic, payload| message(topic, payload, QoS::ExactlyOnce);
    let mut peer = subscriber(&on(cluster, 2, "peer"), "up").await;
    let mut old = connect(&on(cluster, 0, "device").session(HOUR)).await;
    old.subscribe("down", QoS::ExactlyOnce).await.unwrap();

    // The client's message is not released.
    let id = old.send_publish(exactly_once("up", "once")).await.unwrap().unwrap();
    assert_accepted(old.await_ack(id).await.unwrap());
    // Of the broker's messages, one lacks PUBCOMP and one lacks PUBREC.
    for payload in ["released", "sent"] {
        assert_accepted(peer.publish(exactly_once("down", payload)).await.unwrap());
    }
    let released = old.next_message().await.unwrap().packet_id.unwrap();
    let sent = old.next_message().await.unwrap();
    old.send(Packet::PublishReceived(ack(released))).await.unwrap();
    assert_eq!(old.receive().await.unwrap(), Packet::PublishRelease(ack2(released)));

    let mut new = connect(&on(cluster, 1, "device").session(HOUR)).await;
    assert!(new.session_present);
    assert_eq!(old.closed().await.unwrap(), Some(Reason::SessionTakenOver));

    assert_eq!(new.receive().await.unwrap(), Packet::PublishRelease(ack2(released)));
    new.send(Packet::PublishComplete(ack2(released))).await.unwrap();
    assert_eq!(new.consume().await.unwrap(), Publish { dup: true, ..sent });
    publish(&mut peer, "down", "end").await;
    assert_eq!(consume(&mut new, 1).await, ["end"]);

    let resent = Publish { dup: true, packet_id: Some(id), ..exactly_once("up", "once") };
    new.send_publish(resent).await.unwrap();
    assert_accepted(new.await_ack(id).await.unwrap());
    assert_eq!(new.release(id).await.unwrap(), v5::PublishAck2Reason::Success);
    publish(&mut new, "up", "end").await;
    assert_eq!(consume(&mut peer, 2).await, ["once", "end"]);
}

async fn clients_of_a_frozen_node_reconnect_elsewhere_within_ten_seconds(cluster: &mut Cluster) {
    let mut watcher = subscriber(&on(cluster, 2, "watcher"), "wills/#").await;
    let old = |id| on(cluster, 0, id).will(will("wills/late", id));
    let old_clean = subscriber(&old("clean"), "news").await;
    let _abandoned = subscriber(&on(cluster, 0, "abandoned"), "wills/#").await;
    let mut old_stored = subscriber(&old("stored").session(HOUR), "jobs").await;
    // More than the broker sends without an acknowledgement.
    let jobs: Vec<String> = (0..15).map(|number| number.to_string()).collect();
    for job in &jobs {
        publish(&mut watcher, "jobs", job).await;
    }
    let unacknowledged = old_stored.next_message().await.unwrap();
    cluster.await_copies(0, "mqtt-subscription-storedqos1");

    cluster.pause(0);
    let paused_at = Instant::now();
    let (clean, stored) = (on(cluster, 1, "clean"), on(cluster, 2, "stored").session(HOUR));
    let (mut clean, mut stored) = tokio::join!(reconnect(&clean), reconnect(&stored));
    let elapsed = paused_at.elapsed();
    assert!(elapsed < Duration::from_secs(10), "reconnecting took {elapsed:?}");
    assert_eq!((clean.session_present, stored.session_present), (false, true));
    assert_eq!(stored.consume().await.unwrap(), Publish { dup: true, ..unacknowledged });
    assert_eq!(consume(&mut stored, jobs.len() - 1).await, jobs[1..]);
    clean.subscribe("news", QoS::AtLeastOnce).await.unwrap();
    publish(&mut stored, "news", "while frozen").await;
    assert_eq!(consume(&mut clean, 1).await, ["while frozen"]);
    // A clean session on the frozen node does not keep publishes from being acknowledged.
    let probe = message("wills/probe", "", QoS::AtLeastOnce);
    watcher.disconnect().await.unwrap();
    publish_until_accepted(&mut clean, probe).await;
    let mut watcher = subscriber(&on(cluster, 2, "watcher"), "wills/#").await;
    // The frozen node reads this after the session has moved.
    let unsubscribe = v5::Unsubscribe {
        packet_id: NonZeroU16::MAX,
        user_properties: Vec::new(),
        topic_filters: vec!["jobs".into()],
    };
    old_stored.send(Packet::Unsubscribe(unsubscribe)).await.unwrap();

    cluster.resume(0);
    old_clean.closed().await.unwrap();
    old_stored.closed().await.unwrap();
    until_equal("n0 has dropped both wills", &2, || {
        cluster.nodes[0].log().matches("failed to publish an MQTT will").count()
    });
    // The old connections have taken nothing from the new ones.
    let mut publisher = reconnect(&on(cluster, 0, "publisher")).await;
    for (client, topic) in
        [(&mut watcher, "wills/end"), (&mut clean, "news"), (&mut stored, "jobs")]
    {
        publish_until_accepted(&mut publisher, message(topic, "end", QoS::AtLeastOnce)).await;
        assert_eq!(consume(client, 1).await, ["end"], "{topic}");
    }
}

#[tokio::test]
async fn a_client_is_disconnected_while_its_node_cannot_keep_its_session_alive() {
    let mut cluster = ClusterBuilder::new()
        .listeners(&["mqtt"])
        .set("mqtt.durable_queue_type", "quorum")
        .set("quorum_queue.consumer_disconnected_timeout", "2s")
        .start();
    let client = subscriber(&on(&cluster, 0, "device").session(HOUR), "t").await;
    // MQTT 3 has no `DISCONNECT` from the server, so its socket must not wait for the queue.
    let options = on(&cluster, 0, "old").session(HOUR).v3().timeout(Duration::from_secs(20));
    let old_client = subscriber(&options, "t").await;
    cluster.kill(1);
    cluster.kill(2);
    assert_eq!(client.closed().await.unwrap(), Some(Reason::ServerBusy));
    assert_eq!(old_client.closed().await.unwrap(), None);
}

#[tokio::test]
async fn a_stored_session_survives_the_loss_of_its_node() {
    let mut cluster = start();
    subscriber(&on(&cluster, 0, "device").session(HOUR), "jobs").await.disconnect().await.unwrap();
    let mut office = connect(&on(&cluster, 1, "office")).await;
    publish(&mut office, "jobs", "before").await;

    cluster.kill(0);

    publish(&mut office, "jobs", "after").await;
    let mut device = reconnect(&on(&cluster, 2, "device").session(HOUR)).await;
    assert!(device.session_present);
    assert_eq!(consume(&mut device, 2).await, ["before", "after"]);
}

#[tokio::test]
async fn sessions_that_get_copies_keep_their_clients_and_messages() {
    let mut cluster = start();
    let one_copy = json!({"pattern": "", "definition": {"ha-mode": "exactly", "ha-params": 1}});
    assert_eq!(cluster.api(0).put("operator-policies/%2F/single", &one_copy).status, 201);
    let stored = |cluster: &Cluster, node, name| on(cluster, node, name).session(HOUR);
    subscriber(&stored(&cluster, 0, "offline"), "jobs").await.disconnect().await.unwrap();
    let mut online = subscriber(&stored(&cluster, 0, "online"), "jobs").await;
    let mut office = connect(&on(&cluster, 1, "office")).await;
    publish(&mut office, "jobs", "before").await;
    let unacknowledged = online.next_message().await.unwrap().packet_id.unwrap();
    let copies = |name: &str| {
        let queue = cluster.queue_info(1, &format!("mqtt-subscription-{name}qos1"));
        queue["members"].as_array().map_or(1, Vec::len)
    };
    assert_eq!(["offline", "online"].map(copies), [1, 1]);

    assert_eq!(cluster.api(0).delete("operator-policies/%2F/single").status, 204);

    until_equal("the sessions have copies", &[3, 3], || ["offline", "online"].map(copies));
    online.send(Packet::PublishAck(ack(unacknowledged))).await.unwrap();
    publish(&mut office, "jobs", "after").await;
    assert_eq!(consume(&mut online, 1).await, ["after"]);
    cluster.kill(0);
    let mut offline = reconnect(&stored(&cluster, 2, "offline")).await;
    assert_eq!(consume(&mut offline, 2).await, ["before", "after"]);
}

#[tokio::test]
async fn clients_of_running_nodes_wait_for_the_node_of_a_session_with_one_copy() {
    let mut cluster = ClusterBuilder::new().single_copy().listeners(&["mqtt"]).start();
    let stored = |node| on(&cluster, node, "archiver").session(HOUR);
    subscriber(&stored(2), "t").await.disconnect().await.unwrap();
    let mut archiver = connect(&stored(1)).await;
    let mut dashboard = subscriber(&on(&cluster, 1, "dashboard"), "t").await;
    let mut device = connect(&on(&cluster, 0, "device").v3()).await;

    cluster.kill(2);
    cluster.await_down(0, 2);
    let id = device.send_publish(message("t", "once", QoS::AtLeastOnce)).await.unwrap().unwrap();
    assert_eq!(consume(&mut dashboard, 1).await, ["once"]);
    device.ping().await.unwrap();
    archiver.ping().await.unwrap();
    drop(connect(&on(&cluster, 0, "sensor").will(will("t", "will"))).await);
    assert_eq!(consume(&mut dashboard, 1).await, ["will"]);

    cluster.start(2);
    assert_accepted(device.await_ack(id).await.unwrap());
    publish(&mut device, "t", "end").await;
    assert_eq!(consume(&mut dashboard, 1).await, ["end"]);
    assert_eq!(consume(&mut archiver, 3).await, ["once", "will", "end"]);
}

#[tokio::test]
async fn stored_sessions_follow_the_default_queue_type() {
    let cluster =
        ClusterBuilder::new().size(1).listeners(&["mqtt"]).set("default_queue_type", "stream");
    let cluster = cluster.start();
    let _client = subscriber(&on(&cluster, 0, "device").session(HOUR), "t").await;
    let arguments = cluster.queue_info(0, "mqtt-subscription-deviceqos1")["arguments"].take();
    assert_eq!(arguments["x-queue-type"], "quorum");
    assert_eq!(arguments["x-delivery-limit"], -1);
}

#[tokio::test]
async fn a_clean_start_does_not_need_the_node_of_the_previous_session() {
    let mut cluster = ClusterBuilder::new().single_copy().listeners(&["mqtt"]).start();
    drop(subscriber(&on(&cluster, 0, "device").session(HOUR), "jobs").await);

    cluster.pause(0);

    assert!(!reconnect(&on(&cluster, 1, "device")).await.session_present);
}

#[tokio::test]
async fn an_abandoned_clean_start_keeps_the_stored_session() {
    let mut cluster = start();
    let near = until_some("the metadata group has a leader", || cluster.metadata_leader());
    let far = (near + 1) % 3;
    let mut old = subscriber(&on(&cluster, far, "device").session(HOUR), "jobs").await;
    publish(&mut connect(&on(&cluster, near, "publisher")).await, "jobs", "kept").await;
    old.next_message().await.unwrap();

    // The takeover waits for the paused node for longer than the client does.
    cluster.pause(far);
    let impatient = on(&cluster, near, "device").timeout(Duration::from_millis(100));
    assert!(impatient.connect().await.is_err());
    cluster.node(near).await_log("was abandoned");

    let mut device = reconnect(&on(&cluster, near, "device").session(HOUR)).await;
    assert!(device.session_present);
    assert_eq!(consume(&mut device, 1).await, ["kept"]);
}

/// Acknowledges the next message of any member. Returns the index of the member and the payload.
async fn consume_any(members: &mut [Client]) -> (usize, String) {
    let waiting = members.iter_mut().map(|member| Box::pin(member.next_message()));
    let (message, member, others) = select_all(waiting).await;
    drop(others);
    let message = message.unwrap();
    members[member].acknowledge(&message).await.unwrap();
    (member, text(&message))
}

#[tokio::test]
async fn a_revocation_ends_a_read_of_retained_messages() {
    let mut cluster = ClusterBuilder::new()
        .listeners(&["mqtt"])
        .set("cluster.silence_timeout", "60s")
        .set("quorum_queue.initial_group_size", "1")
        .start();
    let near = until_some("the metadata group has a leader", || cluster.metadata_leader());
    let (far, api) = ((near + 1) % 3, cluster.api(near));
    retain(&mut connect(&on(&cluster, far, "publisher")).await, "secret", "value").await;
    let mut client = subscriber(&on(&cluster, near, "reader"), "public").await;
    client.ping().await.unwrap();
    cluster.pause(far);

    let revocation = std::thread::spawn(move || {
        until("the binding exists", || api.get("bindings").text().contains("secret"));
        // Like the binding, this change waits for the lease of the paused node.
        assert!(api.put("vhosts/barrier", &json!({})).status < 300);
        let rule = json!({ "exchange": "amq.topic", "write": "", "read": "^public" });
        assert!(api.put("topic-permissions/%2F/guest", &rule).status < 300);
        cluster.resume(far);
        cluster
    });

    client.subscribe("secret", QoS::AtLeastOnce).await.unwrap();
    let _cluster = revocation.join().unwrap();
    // The broker keeps the connection alive during the slow request.
    let select = |packet: &Packet| (*packet != Packet::PingResponse).then(|| packet.clone());
    let packet = client.receive_if(select).await.unwrap();
    let is_refusal =
        matches!(&packet, Packet::Disconnect(it) if it.reason_code == Reason::NotAuthorized);
    assert!(is_refusal, "{packet:?}");
}

#[tokio::test]
async fn retained_messages_and_shared_subscriptions_survive_the_loss_of_their_leader() {
    let mut cluster = start();
    let (mut members, mut publishers) = (Vec::new(), Vec::new());
    for node in 0..3 {
        let member = on(&cluster, node, &format!("member{node}"));
        members.push(subscriber(&member, "$share/g/jobs").await);
        let mut publisher = connect(&on(&cluster, node, &format!("publisher{node}"))).await;
        retain(&mut publisher, &format!("s/{node}"), "old").await;
        publishers.push(publisher);
    }
    for node in 0..3 {
        let stored = retained_under(&on(&cluster, node, "reader"), "s").await;
        assert_eq!(stored, ["s/0=old", "s/1=old", "s/2=old"], "through n{node}");
    }
    let mut served = BTreeSet::new();
    for job in 0..9 {
        publish(&mut publishers[job % 3], "jobs", &format!("before {job}")).await;
        let (member, payload) = consume_any(&mut members).await;
        assert_eq!(payload, format!("before {job}"));
        served.insert(member);
    }
    assert_eq!(served.len(), 3);
    await_leader_n0(&cluster, "amq.mqtt.retained");
    await_leader_n0(&cluster, "mqtt-shared-g/jobs");
    // Some of these are unacknowledged on the node that is killed.
    let mut missing: BTreeSet<String> = (0..6).map(|job| format!("pending {job}")).collect();
    for job in &missing {
        publish(&mut publishers[1], "jobs", job).await;
    }
    retain(&mut publishers[0], "s/0", "last").await;

    cluster.kill(0);

    publish_until_accepted(&mut publishers[1], retained("s/1", "new")).await;
    publish_until_accepted(&mut publishers[2], retained("s/2", "")).await;
    publish_until_accepted(&mut publishers[2], message("jobs", "after", QoS::AtLeastOnce)).await;
    missing.insert("after".into());
    while !missing.is_empty() {
        missing.remove(&consume_any(&mut members[1..]).await.1);
    }
    for node in 1..3 {
        let stored = retained_under(&on(&cluster, node, "reader"), "s").await;
        assert_eq!(stored, ["s/0=last", "s/1=new"], "through n{node}");
    }
}

#[tokio::test]
async fn a_refused_connect_keeps_the_will_of_a_killed_node() {
    let mut cluster = ClusterBuilder::new().single_copy().listeners(&["mqtt"]).start();
    let mut watcher = subscriber(&on(&cluster, 2, "watcher"), "wills/#").await;
    let mut device = on(&cluster, 0, "device").session(HOUR).will(will("wills/d", "gone"));
    device.connect.keep_alive = 600;
    let _device = subscriber(&device, "commands").await;

    cluster.kill(0);

    // The only copy of its session is on the killed node.
    assert!(on(&cluster, 1, "device").session(HOUR).connect().await.is_err());
    assert_eq!(consume(&mut watcher, 1).await, ["gone"]);
}

#[tokio::test]
async fn other_nodes_publish_the_wills_of_a_killed_node() {
    let mut cluster = start();
    let mut watcher = subscriber(&on(&cluster, 2, "watcher"), "wills/#").await;
    let device = |id: &str, keep_alive| {
        let mut options = on(&cluster, 0, id).will(will("wills/d", id));
        options.connect.keep_alive = keep_alive;
        options
    };
    let _clients = [connect(&device("patient", 600)).await, connect(&device("gone", 2)).await];

    cluster.kill(0);
    assert_eq!(consume(&mut watcher, 1).await, ["gone"]);

    // A restart proves that the other connection has ended. A will may be published twice.
    cluster.start(0);
    while consume(&mut watcher, 1).await != ["patient"] {}
}
