//! Messages that the broker sets aside instead of dropping them on its own.

use std::time::{SystemTime, UNIX_EPOCH};

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::codec::Table;
use e2e::content::Properties;
use e2e::http::Api;
use e2e::mqtt::{self, QoS};
use e2e::table;
use e2e::wait::{until, until_equal};
use serde_json::{Value, json};

const STORE: &str = "queues/%2F/amq.set-aside";

/// The body, reason and source of each message in the store, sorted.
fn stored(api: &Api) -> Vec<String> {
    let page = api.get(&format!("{STORE}/messages"));
    let page = if page.status == 200 { page.json() } else { Value::Null };
    let describe = |item: &Value| {
        let headers = &item["properties"]["headers"];
        let fields =
            [&item["payload"], &headers["x-set-aside-reason"], &headers["x-set-aside-source"]];
        fields.map(|field| field.as_str().unwrap_or("?")).join(" ")
    };
    let mut found: Vec<_> = page["items"].as_array().into_iter().flatten().map(describe).collect();
    found.sort();
    found
}

fn await_stored(api: &Api, expected: &[&str]) {
    let expected: Vec<String> = expected.iter().map(|&line| line.to_owned()).collect();
    until_equal("the messages are set aside", &expected, || stored(api));
}

fn confirming(cluster: &Cluster, node: usize) -> Client {
    let mut client = cluster.channel(node);
    client.confirm_select(1).unwrap();
    client
}

/// Returns whether the publish is acked.
fn publish(client: &mut Client, queue: &str, properties: &Properties, body: &str) -> bool {
    client.publish(1, "", queue, properties, body).unwrap();
    client.collect_confirms(1, 1).unwrap().nacked().is_empty()
}

fn declare_with(client: &mut Client, queue: &str, arguments: &Table, body: &str) {
    client.declare_queue(1, queue, DURABLE, arguments).unwrap();
    assert!(publish(client, queue, &Properties::default(), body));
}

fn reject(client: &mut Client, queue: &str, requeue: bool) {
    let message = client.await_get_unacked(1, queue);
    client.reject(1, message.tag, requeue).unwrap();
    client.round_trip(1).unwrap();
}

#[test]
fn what_the_broker_would_drop_is_kept_and_survives_the_loss_of_a_node() {
    let mut cluster = ClusterBuilder::new().start();
    let definition = json!({"dead-letter-exchange": "amq.fanout", "delivery-limit": 3});
    cluster.api(0).put("policies/%2F/p", &json!({"pattern": "skipped", "definition": definition}));
    let mut client = confirming(&cluster, 0);

    let chosen = table! { "x-queue-type" => "quorum", "x-delivery-limit" => 20 };
    for (queue, arguments) in [("chosen", chosen), ("default", quorum_arguments())] {
        declare_with(&mut client, queue, &arguments, "poison");
        for _ in 0..=20 {
            reject(&mut client, queue, true);
        }
    }
    let full = table! { "x-max-length" => 0, "x-overflow" => "reject-publish" };
    client.declare_queue(1, "full", DURABLE, &full).unwrap();
    for (queue, arguments) in [
        ("missing", table! { "x-dead-letter-exchange" => "nowhere" }),
        (
            "refused",
            table! { "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "full" },
        ),
        ("skipped", table! {}),
        ("plain", table! {}),
    ] {
        declare_with(&mut client, queue, &arguments, "rejected");
        reject(&mut client, queue, false);
    }
    let cycle = table! { "x-dead-letter-exchange" => "", "x-message-ttl" => 1 };
    declare_with(&mut client, "cycle", &cycle, "expired");

    let delayed = json!({"type": "x-delayed-message", "arguments": {"x-delayed-type": "direct"}});
    assert_eq!(cluster.api(0).put("exchanges/%2F/later", &delayed).status, 201);
    client
        .publish(1, "later", "key", &Properties::with_headers(table! { "x-delay" => 1 }), "due")
        .unwrap();
    client.collect_confirms(1, 1).unwrap();
    assert!(publish(&mut confirming(&cluster, 1), "orders", &Properties::default(), "early"));

    let expected = [
        "due delayed_unroutable later",
        "early no_queue orders",
        "expired dead_letter_cycle cycle",
        "poison delivery_limit default",
        "rejected dead_letter_refused refused",
        "rejected dead_letter_unroutable missing",
        "rejected policy_skipped skipped",
    ];
    await_stored(&cluster.api(2), &expected);
    let leader = cluster.await_leader("amq.set-aside");
    cluster.kill(leader);
    await_stored(&cluster.api((leader + 1) % 3), &expected);
}

#[test]
fn a_publish_to_a_missing_queue_is_kept_only_if_its_publisher_relies_on_that() {
    let cluster = ClusterBuilder::new().size(1).start();
    let (mut client, unmarked) = (confirming(&cluster, 0), Properties::default());
    let mut requester = cluster.channel(0);
    requester.declare_queue(1, "replies", e2e::client::topology::EXCLUSIVE, &table! {}).unwrap();
    requester.close().unwrap();
    until("the queue is gone", || cluster.api(0).get("queues/%2F/replies").status == 404);

    let transient = Properties { delivery_mode: Some(1), ..Properties::default() };
    assert!(publish(&mut client, "q", &transient, "transient"));
    assert!(publish(&mut client, "replies", &unmarked, "late"));
    assert!(publish(&mut client, "amq.gen-gone", &unmarked, "late"));
    let mut unconfirmed = cluster.channel(0);
    unconfirmed.publish(1, "", "q", &Properties::persistent(), "unconfirmed").unwrap();
    unconfirmed.round_trip(1).unwrap();
    assert_eq!(cluster.api(0).get(STORE).status, 404);

    unconfirmed.tx_select(1).unwrap();
    unconfirmed.publish(1, "", "q", &unmarked, "committed").unwrap();
    unconfirmed.tx_commit(1).unwrap();
    let reply = Properties { correlation_id: Some("7".into()), ..Properties::default() };
    assert!(publish(&mut client, "unknown", &reply, "reply"));
    await_stored(&cluster.api(0), &["committed no_queue q", "reply unclaimed_reply unknown"]);
    let error = client.consume(1, "amq.set-aside", "tag").unwrap_err();
    assert_eq!(error.reply().unwrap().0, 403);
}

#[test]
fn a_full_store_leaves_a_dead_letter_in_its_queue_until_there_is_room() {
    let cluster = ClusterBuilder::new().size(1).start();
    let api = cluster.api(0);
    let limit = json!({"pattern": "^amq\\.set-aside$", "definition": {"max-length": 4}});
    assert_eq!(api.put("operator-policies/%2F/small", &limit).status, 201);
    let mut client = confirming(&cluster, 0);
    for body in ["first", "second"] {
        declare_with(&mut client, "q", &table! { "x-dead-letter-exchange" => "nowhere" }, body);
        reject(&mut client, "q", false);
    }
    await_stored(&api, &["first dead_letter_unroutable q"]);
    for body in ["1", "2", "3", "4", "5"] {
        assert!(publish(&mut client, "missing", &Properties::default(), body));
    }
    let kept = ["5 no_queue missing"];
    await_stored(&api, &[&kept[..], &["first dead_letter_unroutable q"]].concat());
    assert_eq!(api.delete(&format!("{STORE}/contents")).status, 204);
    await_stored(&api, &["second dead_letter_unroutable q"]);
}

#[test]
fn a_confirmed_message_is_stored_unless_it_says_that_it_is_transient() {
    let mut cluster = ClusterBuilder::new().size(1).start();
    let mut client = confirming(&cluster, 0);
    declare_with(&mut client, "q", &table! {}, "unmarked");
    let transient = Properties { delivery_mode: Some(1), ..Properties::default() };
    assert!(publish(&mut client, "q", &transient, "transient"));
    cluster.kill(0);
    cluster.start(0);
    let kept = cluster.channel(0).drain_queue(1, "q").unwrap();
    let kept: Vec<_> = kept.iter().map(|it| (it.text(), it.properties.delivery_mode)).collect();
    assert_eq!(kept, [("unmarked".to_owned(), None)]);
}

#[test]
fn a_clock_that_is_ahead_at_a_start_destroys_nothing() {
    const HOUR_MS: u64 = 3_600_000;
    let mut cluster = ClusterBuilder::new().size(1).start();
    let mut client = confirming(&cluster, 0);
    for (queue, kind) in [("classic", "classic"), ("quorum", "quorum")] {
        let arguments = table! { "x-queue-type" => kind, "x-message-ttl" => 3_600_000, "x-expires" => 3_600_000 };
        declare_with(&mut client, queue, &arguments, "job");
    }
    declare_with(
        &mut client,
        "stream",
        &table! { "x-queue-type" => "stream", "x-max-age" => "1h" },
        "event",
    );
    cluster.node(0).stop();

    // What a start with a clock that is two hours ahead leaves behind, before any queue has run.
    let now =
        u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap();
    let directory = std::path::PathBuf::from(cluster.node(0).setting("data_dir"));
    let clock = [now + 2 * HOUR_MS, now].map(u64::to_le_bytes).concat();
    let checksum = crc32fast::hash(&clock).to_le_bytes();
    std::fs::write(directory.join("clock"), [&clock[..], &checksum].concat()).unwrap();
    let varint = |time: u64| {
        [0, 7, 14, 21, 28, 35].map(|shift| (time >> shift & 0x7f) as u8 | u8::from(shift < 35) << 7)
    };
    std::fs::write(directory.join("downtime"), [now, now + 2 * HOUR_MS].map(varint).concat())
        .unwrap();

    cluster.start(0);
    await_stored(
        &cluster.api(0),
        &["job unverified_expiry classic", "job unverified_expiry quorum"],
    );
    let mut client = confirming(&cluster, 0);
    for queue in ["classic", "quorum", "stream"] {
        assert!(publish(&mut client, queue, &Properties::default(), "later"));
        assert_eq!(
            client.inspect_queue(1, queue).unwrap().messages,
            1 + u32::from(queue == "stream")
        );
    }
}

#[tokio::test]
async fn an_mqtt_session_hands_over_its_messages_unless_it_chose_its_expiry() {
    let cluster = ClusterBuilder::new()
        .size(1)
        .listeners(&["mqtt"])
        .set("mqtt.max_session_expiry", "\"4s\"")
        .start();
    let options = |client_id| mqtt::Options::new(cluster.listener(0, "mqtt"), client_id);
    let mut office = options("office").connect().await.unwrap();
    for (client_id, expiry) in [("chosen", 1), ("imposed", u32::MAX)] {
        let mut device = options(client_id).session(expiry).connect().await.unwrap();
        device.subscribe(client_id, QoS::AtLeastOnce).await.unwrap();
        office.publish(mqtt::message(client_id, client_id, QoS::AtLeastOnce)).await.unwrap();
        device.next_message().await.unwrap();
    }
    let api = cluster.api(0);
    for queue in ["mqtt-subscription-chosenqos1", "mqtt-subscription-imposedqos1"] {
        until("the session expires", || api.get(&format!("queues/%2F/{queue}")).status == 404);
    }
    await_stored(&api, &["imposed session_expired mqtt-subscription-imposedqos1"]);
}
