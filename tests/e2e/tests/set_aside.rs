//! Messages that the broker sets aside instead of dropping them on its own.

use std::time::{SystemTime, UNIX_EPOCH};

use e2e::client::Client;
use e2e::client::topology::{DURABLE, EXCLUSIVE};
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::codec::Table;
use e2e::content::Properties;
use e2e::ctl::leveretctl;
use e2e::http::Api;
use e2e::mqtt::{self, QoS};
use e2e::table;
use e2e::wait::{until, until_equal};
use serde_json::{Value, json};

const STORE: &str = "queues/%2F/amq.set-aside";

pub(crate) fn await_stored(api: &Api, expected: &[&str]) {
    let expected: Vec<String> = expected.iter().map(|&line| line.to_owned()).collect();
    until_equal("the messages are set aside", &expected, || api.set_aside());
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
    requester.declare_queue(1, "replies", EXCLUSIVE, &table! {}).unwrap();
    requester.close().unwrap();
    until("the queue is gone", || cluster.api(0).get("queues/%2F/replies").status == 404);

    let transient = Properties::transient();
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
    let transient = Properties::transient();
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

/// Returns the standard output of a command that must succeed.
#[track_caller]
fn ctl(api: &Api, args: &[&str]) -> String {
    let output = leveretctl(api, args);
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout
}

/// Adds a user who may read the names that start with the user's own.
fn add_user(api: &Api, name: &str) -> Api {
    api.put(&format!("users/{name}"), &json!({"password": "secret", "tags": "management"}));
    let permission = json!({"configure": "", "write": ".*", "read": format!("^{name}")});
    assert_eq!(api.put(&format!("permissions/%2F/{name}"), &permission).status, 201);
    api.login(name, "secret")
}

/// Returns the finished move.
fn run_move(api: &Api, mut request: Value) -> Value {
    request["source"] = json!("amq.set-aside");
    let started = api.post("moves/%2F", &request);
    assert_eq!(started.status, 201, "{}", started.text());
    let path = format!("moves/%2F/{}", started.json()["id"].as_str().unwrap());
    until("the move ends", || !api.get_json(&path)["finished_at"].is_null());
    api.get_json(&path)
}

/// The kind of each problem, with the detail of its first example.
fn problems(api: &Api) -> Vec<String> {
    let list = api.get_json("problems?fresh=true");
    let describe = |it: &Value| {
        let detail = it["examples"][0]["detail"].as_str().unwrap_or("-");
        format!("{} {detail}", it["kind"].as_str().unwrap())
    };
    list["problems"].as_array().unwrap().iter().map(describe).collect()
}

#[test]
fn a_user_sees_and_removes_only_the_messages_of_sources_that_it_may_read() {
    let cluster = ClusterBuilder::new().size(1).start();
    let (api, mut client) = (cluster.api(0), confirming(&cluster, 0));
    let [ann, eve] = ["ann", "eve"].map(|name| add_user(&api, name));
    let properties = Properties { message_id: Some("m".into()), ..Properties::default() };
    // More than a page, so that the first one has nothing for the user.
    for _ in 0..1100 {
        client.publish(1, "", "bob", &properties, "secret").unwrap();
    }
    client.collect_confirms(1, 1100).unwrap();
    for queue in ["ann1", "ann2", "ann3", "ann4"] {
        assert!(publish(&mut client, queue, &properties, "own"));
    }
    assert_eq!((ann.set_aside().len(), eve.set_aside().len()), (4, 0));
    assert_eq!(ann.get_json(&format!("{STORE}/messages?body=secret"))["scanned"], 4);
    let first_id = |api: &Api| api.get_json(&format!("{STORE}/messages"))["items"][0]["id"].clone();
    let (foreign, own) = (first_id(&api), first_id(&ann));
    let get = |id: &Value| ann.get(&format!("{STORE}/messages/{}", id.as_str().unwrap())).status;
    assert_eq!((get(&foreign), get(&own)), (404, 200));
    for view in ["groups", "unacknowledged"] {
        assert!(ann.get(&format!("{STORE}/{view}")).status >= 400, "{view}");
    }
    let found = ann.get_json("find/%2F?message_id=m")["items"].clone();
    assert_eq!(found.as_array().unwrap().len(), 4);
    assert_eq!([&found[0]["reason"], &found[0]["set_aside_from"]], ["no_queue", "ann1"]);
    assert_eq!(problems(&eve), [""; 0]);
    assert!(!problems(&ann).concat().contains("bob"));

    let delete = |body| ann.post(&format!("{STORE}/messages/delete"), &body).json();
    assert_eq!(
        delete(json!({"ids": [foreign, own]})),
        json!({"deleted": 1, "not_deleted": [foreign]})
    );
    assert_eq!(delete(json!({"group": "bob"}))["deleted"], 0);
    assert_eq!(delete(json!({"group": "ann2"}))["deleted"], 1);
    let preview = ann.delete(&format!("loss/{STORE}/contents")).json();
    assert_eq!(preview["messages"], 2);
    assert!(publish(&mut client, "ann5", &properties, "late"));
    let purge = format!("{STORE}/contents?shown={}", preview["token"].as_str().unwrap());
    assert_eq!(ann.delete(&purge).status, 204);
    assert_eq!(ann.set_aside(), ["late no_queue ann5"]);
    assert_eq!(ann.delete(&format!("{STORE}/contents")).status, 204);
    assert_eq!(api.delete(&format!("loss/{STORE}/contents")).json()["messages"], 1100);
}

#[test]
fn a_replay_returns_each_message_to_its_source_without_its_label() {
    let cluster = ClusterBuilder::new().start();
    let (api, mut client) = (cluster.api(1), confirming(&cluster, 0));
    let ann = add_user(&api, "ann");
    until("the user exists", || ann.get("vhosts").json() != json!([]));
    declare_with(&mut client, "ann-dead", &table! { "x-dead-letter-exchange" => "nowhere" }, "a");
    reject(&mut client, "ann-dead", false);
    let delayed = json!({"type": "x-delayed-message", "arguments": {"x-delayed-type": "fanout"}});
    assert_eq!(cluster.api(0).put("exchanges/%2F/ann-later", &delayed).status, 201);
    let delay = Properties::with_headers(table! { "x-delay" => 1 });
    client.publish(1, "ann-later", "key", &delay, "b").unwrap();
    client.collect_confirms(1, 1).unwrap();
    for queue in ["ann-new", "ann-never", "bob"] {
        assert!(publish(&mut client, queue, &Properties::default(), "c"));
    }
    until("all are set aside", || api.set_aside().len() == 5);
    for queue in ["ann-new", "bob", "due1", "due2"] {
        client.declare_queue(1, queue, DURABLE, &table! {}).unwrap();
    }
    for queue in ["due1", "due2"] {
        client.bind(1, queue, "ann-later", "", &table! {}).unwrap();
    }
    until("the bindings are known", || api.get_json("queues/%2F/due2/bindings")[1].is_object());

    let replay = run_move(&ann, json!({"replay": true}));
    let counts = [&replay["moved"], &replay["skipped"], &replay["skip_reasons"]["queue_deleted"]];
    assert_eq!(counts, [3, 1, 1], "{replay}");
    assert_eq!(run_move(&ann, json!({"destination": "ann-new"}))["moved"], 1);
    await_stored(&api, &["c no_queue bob"]);
    for (queue, body) in
        [("ann-dead", "a"), ("due1", "b"), ("due2", "b"), ("ann-new", "c"), ("ann-new", "c")]
    {
        let message = client.await_get_unacked(1, queue);
        assert_eq!(message.text(), body);
        assert!(!format!("{:?}", message.properties).contains("x-set-aside"), "{message:?}");
    }

    let into_store = json!({"source": "ann-new", "destination": "amq.set-aside"});
    assert!(api.post("moves/%2F", &into_store).reason().contains("cannot be used directly"));
    assert!(publish(&mut client, "bob", &Properties::default(), "stays"));
    for (name, from, to) in [("in", "bob", "amq.set-aside"), ("out", "amq.set-aside", "bob")] {
        let value = json!({"src-uri": "amqp://", "src-queue": from, "dest-uri": "amqp://", "dest-queue": to});
        assert_eq!(
            api.put(&format!("parameters/shovel/%2F/{name}"), &json!({"value": value})).status,
            201
        );
    }
    until("both shovels are refused", || {
        let all = api.get_json("shovels");
        all.as_array().unwrap().iter().filter(|it| it["reason"].is_string()).count() == 2
    });
    assert_eq!(api.set_aside(), ["c no_queue bob"]);
    assert_eq!(api.get_json("queues/%2F/bob/messages")["items"][0]["payload"], "stays");
}

#[tokio::test]
async fn the_messages_of_an_mqtt_session_stay_with_its_owner() {
    let setup = ClusterBuilder::new().size(1).listeners(&["mqtt"]);
    let cluster = setup.set("mqtt.max_session_expiry", "\"3s\"").start();
    let api = cluster.api(0);
    let [ann, eve] = ["ann", "eve"].map(|name| {
        let user = add_user(&api, name);
        let all = json!({"configure": ".*", "write": ".*", "read": ".*"});
        api.put(&format!("permissions/%2F/{name}"), &all);
        user
    });
    let connect = |user| {
        let options = mqtt::Options::new(cluster.listener(0, "mqtt"), "device");
        options.login(user, "secret").session(u32::MAX)
    };
    let mut device = connect("ann").connect().await.unwrap();
    device.subscribe("t", QoS::AtLeastOnce).await.unwrap();
    let office = mqtt::Options::new(cluster.listener(0, "mqtt"), "office");
    let mut office = office.connect().await.unwrap();
    office.publish(mqtt::message("t", "private", QoS::AtLeastOnce)).await.unwrap();
    device.next_message().await.unwrap();
    drop(device);
    let queue = "queues/%2F/mqtt-subscription-deviceqos1";
    until("the session expires", || api.get(queue).status == 404);

    let mut device = connect("eve").connect().await.unwrap();
    device.subscribe("t", QoS::AtLeastOnce).await.unwrap();
    assert_eq!([&api, &ann, &eve].map(|user| user.set_aside().len()), [1, 1, 0]);
    assert_eq!(run_move(&api, json!({"replay": true}))["skip_reasons"]["access_refused"], 1);
}

#[test]
fn a_store_is_reported_unless_it_has_only_replies_and_is_not_listed() {
    let cluster = ClusterBuilder::new().size(1).listeners(&["metrics"]).start();
    let (api, mut client) = (cluster.api(0), confirming(&cluster, 0));
    let metrics = || {
        let text = Api::new(cluster.listener(0, "metrics")).request("GET", "/metrics", None);
        let text = text.unwrap().text();
        let lines = text.lines().filter(|line| line.starts_with("leveret_set_aside"));
        lines.map(|line| line.rsplit(' ').next().unwrap()).collect::<Vec<_>>().join(" ")
    };
    let limit = json!({"pattern": "^amq\\.set-aside$", "definition": {"max-length": 12}});
    api.put("operator-policies/%2F/small", &limit);
    let reply = Properties { correlation_id: Some("7".into()), ..Properties::default() };
    for _ in 0..20 {
        assert!(publish(&mut client, "gone", &reply, "reply"));
    }
    assert_eq!((problems(&api), metrics()), (Vec::new(), "0 0".to_owned()));
    assert_eq!(api.get_json("queues"), json!([]));
    assert_eq!(api.get_json("definitions")["queues"], json!([]));
    let overview = api.get_json("overview");
    assert_eq!(
        [&overview["object_totals"]["queues"], &overview["queue_totals"]["messages"]],
        [0, 0]
    );

    // Its own priority must not make a dead letter count as a reply.
    client
        .declare_queue(
            1,
            "q",
            DURABLE,
            &table! { "x-dead-letter-exchange" => "" , "x-dead-letter-routing-key" => "q2" },
        )
        .unwrap();
    let lowest =
        Properties { priority: Some(0), message_id: Some("m".into()), ..Properties::default() };
    assert!(publish(&mut client, "q", &lowest, "dead"));
    reject(&mut client, "q", false);
    until_equal("the dead letter counts", &"1 0".to_owned(), metrics);
    client.declare_queue(1, "q2", DURABLE, &table! {}).unwrap();
    assert_eq!(problems(&api), ["messages_set_aside 1 for 'q' (dead_letter_unroutable)"]);
    assert!(leveretctl(&api, &["doctor"]).stdout.contains("1 for 'q'"));
    let found = ctl(&api, &["find_message", "m"]);
    assert!(found.contains("amq.set-aside") && found.contains("dead_letter_unroutable"), "{found}");
    for _ in 0..2 {
        assert!(publish(&mut client, "missing", &Properties::default(), "early"));
    }
    assert_eq!(
        (&*problems(&api)[0], &*metrics()),
        ("set_aside_store_full 19 discarded so far", "3 1")
    );
    ctl(&api, &["purge_queue", "amq.set-aside"]);
    assert_eq!(problems(&api), [""; 0]);
}

#[test]
fn a_restore_adds_the_messages_of_a_backup_to_the_store_of_its_target() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("backup");
    let (path, source) = (path.to_str().unwrap(), ClusterBuilder::new().size(1).start());
    let mut client = confirming(&source, 0);
    declare_with(&mut client, "q", &table! { "x-dead-letter-exchange" => "nowhere" }, "dead");
    reject(&mut client, "q", false);
    assert!(publish(&mut client, "missing", &Properties::default(), "saved"));
    let saved = ["dead dead_letter_unroutable q", "saved no_queue missing"];
    await_stored(&source.api(0), &saved);
    source.api(0).put("vhosts/other", &json!({}));
    ctl(&source.api(0), &["backup", path]);

    let target = ClusterBuilder::new().size(1).start();
    ctl(&target.api(0), &["restore", "--skip", "vhost 'other'", path]);
    assert_eq!(target.api(0).set_aside(), saved);

    let target = ClusterBuilder::new().size(1).start();
    assert!(publish(&mut confirming(&target, 0), "q", &Properties::default(), "early"));
    ctl(&target.api(0), &["restore", path]);
    assert_eq!(target.api(0).set_aside(), [saved[0], "early no_queue q", saved[1]]);
}

#[test]
fn setting_a_policy_names_the_queues_that_it_skips() {
    let cluster = ClusterBuilder::new().size(1).start();
    let (api, mut client) = (cluster.api(0), cluster.channel(0));
    client.declare_queue(1, "jobs-\u{e4}", DURABLE, &table! {}).unwrap();
    client.declare_queue(1, "jobs-quorum", DURABLE, &quorum_arguments()).unwrap();
    let warning = |definition| leveretctl(&api, &["set_policy", "p", "^jobs", definition]).error;
    assert_eq!(warning(r#"{"dead-letter-exchange": "dlx"}"#), "");
    let text = warning(r#"{"delivery-limit": 3}"#);
    assert!(text.contains("skips 1 ") && text.ends_with("(classic)."), "{text}");
    let text = warning(r#"{"delivery-limit": 3, "dead-letter-exchange": "dlx"}"#);
    assert!(text.contains("'jobs-") && text.contains("set aside"), "{text}");
}

#[tokio::test]
async fn a_shared_subscription_hands_over_its_messages_when_its_last_session_expires() {
    let builder = ClusterBuilder::new().size(1).listeners(&["mqtt"]);
    let cluster = builder.set("mqtt.max_session_expiry", "\"4s\"").start();
    let options = |client_id| mqtt::Options::new(cluster.listener(0, "mqtt"), client_id);
    let mut worker = options("worker").session(u32::MAX).connect().await.unwrap();
    worker.subscribe("$share/g/jobs", QoS::AtLeastOnce).await.unwrap();
    let mut office = options("office").connect().await.unwrap();
    office.publish(mqtt::message("jobs", "job", QoS::AtLeastOnce)).await.unwrap();
    worker.next_message().await.unwrap();
    drop(worker);
    let api = cluster.api(0);
    await_stored(&api, &["job session_expired mqtt-shared-g/jobs"]);
    until("the group ends", || api.get("queues/%2F/mqtt-shared-g%2Fjobs").status == 404);
}

#[test]
fn a_replay_of_delayed_messages_waits_for_room_in_their_target() {
    let cluster = ClusterBuilder::new().size(1).start();
    let (api, mut client) = (cluster.api(0), confirming(&cluster, 0));
    let delayed = json!({"type": "x-delayed-message", "arguments": {"x-delayed-type": "fanout"}});
    assert_eq!(api.put("exchanges/%2F/later", &delayed).status, 201);
    let properties = Properties::with_headers(table! { "x-delay" => 1 });
    client.publish(1, "later", "", &properties, "due").unwrap();
    client.collect_confirms(1, 1).unwrap();
    await_stored(&api, &["due delayed_unroutable later"]);
    declare_with(&mut client, "q", &table! { "x-max-length" => 1 }, "live");
    client.bind(1, "q", "later", "", &table! {}).unwrap();
    run_move(&api, json!({"replay": true}));
    until("the target refuses the message", || {
        api.get_json("discards/%2F?queue=q")["series"].as_array().is_some_and(|it| !it.is_empty())
            || cluster.queue_info(0, "amq.delayed.later")["messages_dlx"] == 1
    });
    for body in ["live", "due"] {
        assert_eq!(client.await_get(1, "q").text(), body);
    }
}

#[tokio::test]
async fn a_replay_waits_until_the_session_has_subscribed_to_the_topic() {
    let builder = ClusterBuilder::new().size(1).listeners(&["mqtt"]);
    let cluster = builder.set("mqtt.max_session_expiry", "\"3s\"").start();
    let options = |client_id| mqtt::Options::new(cluster.listener(0, "mqtt"), client_id);
    let mut device = options("device").session(u32::MAX).connect().await.unwrap();
    device.subscribe("jobs/+", QoS::AtLeastOnce).await.unwrap();
    let mut office = options("office").connect().await.unwrap();
    office.publish(mqtt::message("jobs/1.5", "job", QoS::AtLeastOnce)).await.unwrap();
    device.next_message().await.unwrap();
    drop(device);
    let api = cluster.api(0);
    let queue = "queues/%2F/mqtt-subscription-deviceqos1";
    until("the session expires", || api.get(queue).status == 404);

    let mut device = options("device").session(u32::MAX).connect().await.unwrap();
    for (filter, moved) in [("news", 0), ("jobs/+", 1)] {
        device.subscribe(filter, QoS::AtLeastOnce).await.unwrap();
        assert_eq!(run_move(&api, json!({"replay": true}))["moved"], moved, "{filter}");
    }
    assert_eq!(device.next_message().await.unwrap().payload, "job");
}

#[test]
fn what_looked_like_a_reply_is_reported_once_its_queue_exists() {
    let cluster = ClusterBuilder::new().size(1).start();
    let (api, mut client) = (cluster.api(0), confirming(&cluster, 0));
    let traced = Properties { correlation_id: Some("7".into()), ..Properties::default() };
    assert!(publish(&mut client, "late", &traced, "job"));
    assert_eq!(problems(&api), [""; 0]);
    let limit = json!({"pattern": "^amq\\.set-aside$", "definition": {"max-length": 2}});
    let loss = api.put("loss/operator-policies/%2F/small", &limit).json();
    assert_eq!(loss["queues"][0]["may_lose_more"], true);
    client.declare_queue(1, "late", DURABLE, &table! {}).unwrap();
    assert_eq!(problems(&api), ["messages_set_aside 1 for 'late' (unclaimed_reply)"]);
}

#[test]
fn the_messages_of_an_exclusive_queue_stay_private_after_its_end() {
    let cluster = ClusterBuilder::new().size(1).start();
    let (api, mut client) = (cluster.api(0), confirming(&cluster, 0));
    let arguments = table! { "x-dead-letter-exchange" => "missing", "x-message-ttl" => 0 };
    client.declare_queue(1, "ann.own", EXCLUSIVE, &arguments).unwrap();
    assert!(publish(&mut client, "ann.own", &Properties::persistent(), "secret"));
    await_stored(&api, &["secret dead_letter_unroutable ann.own"]);
    drop(client);
    until("the queue ends", || api.get("queues/%2F/ann.own").status == 404);
    assert_eq!(add_user(&api, "ann").set_aside().len(), 0);
    assert_eq!(api.put("queues/%2F/ann.own", &json!({"durable": true})).status, 201);
    assert_eq!(run_move(&api, json!({"replay": true}))["skip_reasons"]["access_refused"], 1);
}

#[tokio::test]
async fn a_shared_subscription_keeps_its_messages_for_a_member_that_was_cut_short() {
    let builder = ClusterBuilder::new().size(1).listeners(&["mqtt"]);
    let cluster = builder.set("mqtt.max_session_expiry", "\"3s\"").start();
    let options = |client_id| mqtt::Options::new(cluster.listener(0, "mqtt"), client_id);
    let api = cluster.api(0);
    let mut keeper = options("keeper").session(u32::MAX).connect().await.unwrap();
    let mut visitor = options("visitor").session(1).connect().await.unwrap();
    for member in [&mut keeper, &mut visitor] {
        member.subscribe("$share/g/jobs", QoS::AtLeastOnce).await.unwrap();
    }
    drop(keeper);
    let session = "queues/%2F/mqtt-subscription-keeperqos1";
    until("the session expires", || api.get(session).status == 404);
    let mut office = options("office").connect().await.unwrap();
    office.publish(mqtt::message("jobs", "job", QoS::AtLeastOnce)).await.unwrap();
    visitor.next_message().await.unwrap();
    drop(visitor);
    await_stored(&api, &["job session_expired mqtt-shared-g/jobs"]);
}
