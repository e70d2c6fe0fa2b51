//! `leveretctl backup` and `leveretctl restore`, and the commands of their runbook.

use std::io::Read as _;
use std::num::NonZeroU32;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fs, thread};

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, channel, quorum_arguments};
use e2e::codec::Value;
use e2e::content::{Delivery, Properties};
use e2e::ctl::leveretctl;
use e2e::http::Api;
use e2e::mqtt::{self, Options, QoS};
use e2e::node::{self, NodeBuilder};
use e2e::pair::await_in_sync;
use e2e::table;
use e2e::wait::{until, until_some};
use memchr::memmem;
use serde_json::json;

const QUEUES: [&str; 3] = ["classic", "paired", "quorum"];
/// Fills more than one page.
const BACKLOG: usize = 1200;

/// Runs the `sh` blocks of a section of the runbook and returns their output.
fn run_runbook(section: &str, api: &Api, backup: &Path) -> String {
    let mut sections = include_str!("../../../docs/runbooks/backup-and-restore.md").split("\n## ");
    let text = sections.find(|text| text.lines().next() == Some(section)).unwrap();
    let script: String = text.split("```").filter_map(|block| block.strip_prefix("sh\n")).collect();
    let binaries = node::binary().with_file_name("");
    let output = Command::new("bash")
        .args(["-ec", &script])
        .env("PATH", format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap()))
        .env("LEVERET_URL", format!("http://{}", api.address))
        .env("BACKUP", backup)
        .output()
        .unwrap();
    assert!(output.status.success(), "{section}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// What an interrupted restore of the file leaves in its target: the checksum of the first frame.
fn marker_of(path: &Path) -> serde_json::Value {
    let file = fs::read(path).unwrap();
    let number = |at: usize| u32::from_le_bytes(file[at..at + 4].try_into().unwrap());
    json!({"value": format!("{:08x}-0", number(18 + number(10) as usize))})
}

#[track_caller]
fn assert_fails(api: &Api, args: &[&str], path: &Path, reason: &str) {
    let output = leveretctl(api, &[args, &[path.to_str().unwrap()]].concat());
    assert!(output.code != 0 && output.error.contains(reason), "{output:?}");
}

fn properties() -> Properties {
    Properties {
        headers: Some(table! { "origin" => "test" }),
        expiration: Some("86400000".into()),
        user_id: Some("guest".into()),
        ..Properties::persistent()
    }
}

fn body(number: usize) -> String {
    format!("<{number}>{:1000}", "")
}

/// Starts three nodes, with a backlog in a queue of each type on the first.
fn start_source() -> Cluster {
    let cluster = ClusterBuilder::new().single_copy().start();
    let api = cluster.api(0);
    assert_eq!(api.put("journals/j", &json!({"node": "n0", "backup": "n1"})).status, 201);
    await_in_sync(&cluster, 0);
    api.put("policies/%2F/p", &json!({"pattern": "paired", "definition": {"x-journal": "j"}}));
    let mut client = cluster.channel(0);
    client.declare_exchange(1, "events", "fanout", DURABLE, &table! {}).unwrap();
    for (queue, arguments) in QUEUES.into_iter().zip([table! {}, table! {}, quorum_arguments()]) {
        client.declare_queue(1, queue, DURABLE, &arguments).unwrap();
        client.bind(1, queue, "events", "", &table! {}).unwrap();
    }
    assert_eq!(api.delete("policies/%2F/p").status, 204);
    client.confirm_select(1).unwrap();
    for number in 0..BACKLOG {
        client.publish(1, "events", "key", &properties(), body(number)).unwrap();
    }
    assert_eq!(client.collect_confirms(1, BACKLOG).unwrap().acked().len(), BACKLOG);
    cluster
}

fn parse_number(text: &str) -> Option<usize> {
    text.trim_start_matches('<').split_once('>')?.0.parse().ok()
}

fn drain_texts(client: &mut Client, queue: &str) -> Vec<String> {
    client.drain_queue(1, queue).unwrap().iter().map(Delivery::text).collect()
}

#[test]
fn cluster_under_load_is_restored_into_one_node() {
    let cluster = start_source();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("backup");
    let mut holder = cluster.channel(1);
    for queue in QUEUES {
        holder.await_get_unacked(1, queue);
    }
    let (mut client, api, rounds) = (cluster.channel(1), cluster.api(2), AtomicUsize::new(0));
    let rounds_before = thread::scope(|scope| {
        let backup = scope.spawn(|| {
            until("the load has started", || rounds.load(Ordering::SeqCst) > 0);
            let rounds_before = rounds.load(Ordering::SeqCst);
            run_runbook("Take a backup", &api, &path);
            rounds_before
        });
        // Each round publishes one message and consumes one from every queue.
        client.tx_select(1).unwrap();
        for round in (0..BACKLOG / 3).take_while(|_| !backup.is_finished()) {
            client.publish(1, "events", "key", &properties(), body(BACKLOG + round)).unwrap();
            client.tx_commit(1).unwrap();
            for queue in QUEUES {
                assert_eq!(client.await_get(1, queue).text(), body(round + 1));
            }
            rounds.fetch_add(1, Ordering::SeqCst);
        }
        backup.join().unwrap()
    });
    let rounds = rounds.into_inner();
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    for queue in QUEUES {
        let remaining = cluster.channel(0).consume_ready(1, queue).unwrap();
        assert!(remaining.iter().map(Delivery::text).eq((rounds + 1..BACKLOG + rounds).map(body)));
        assert!(remaining.iter().all(|delivery| !delivery.redelivered), "{queue}");
    }
    drop(cluster);

    let mut target = ClusterBuilder::new().size(1).start();
    let output = run_runbook("Restore a backup", &target.api(0), &path);
    assert!(output.contains("journal 'j' will have no backup node"), "{output}");
    let marker = marker_of(&path);
    assert_eq!(target.api(0).put("global-parameters/restore_in_progress", &marker).status, 201);
    run_runbook("Repeat an interrupted restore", &target.api(0), &path);
    assert_eq!(target.api(0).delete("journals/j").status, 400, "the journal has its queue");
    target.kill(0);
    target.start(0);
    for queue in QUEUES {
        target.await_depth(0, queue, 1);
        let restored = target.channel(0).consume_ready(1, queue).unwrap();
        let numbers: Vec<usize> =
            restored.iter().map(|delivery| parse_number(&delivery.text()).unwrap()).collect();
        assert!(numbers[0] == 0 && restored[0].redelivered, "the unacknowledged message is first");
        let (first, last) = (numbers[1], *numbers.last().unwrap());
        assert!(first <= rounds + 1 && last + 1 >= BACKLOG + rounds_before, "{first}..={last}");
        assert!(numbers[1..].iter().copied().eq(first..=last), "{queue}: {numbers:?}");
        for delivery in &restored[restored.len() - BACKLOG / 4..] {
            assert_eq!((&*delivery.exchange, &*delivery.routing_key), ("events", "key"));
            assert_eq!(delivery.properties, properties());
        }
    }
}

/// Takes a backup, and runs `meanwhile` while it waits in the middle of a queue with a large message.
fn back_up_around(api: &Api, meanwhile: impl FnOnce()) -> Vec<u8> {
    let mut backup = Command::new(node::binary().with_file_name("leveretctl"))
        .args(["backup", "-"])
        .env("LEVERET_URL", format!("http://{}", api.address))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut bytes = vec![0; 1 << 20];
    backup.stdout.as_mut().unwrap().read_exact(&mut bytes).unwrap();
    meanwhile();
    let output = backup.wait_with_output().unwrap();
    let report = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success() && !report.contains("Warning"), "{report}");
    [bytes, output.stdout].concat()
}

#[test]
fn messages_that_move_during_a_backup_are_restored() {
    let source = NodeBuilder::new().start();
    let (api, mut client) = (Api::new(source.http), channel(source.amqp).unwrap());
    client.confirm_select(1).unwrap();
    let dead_letter_to = |queue: &str, kind: &str| {
        table! {
            "x-queue-type" => kind,
            "x-dead-letter-exchange" => "",
            "x-dead-letter-routing-key" => queue,
        }
    };
    // Whichever queue is read first, the jobs of the other move into it behind the backup.
    let pair = [("work", "retry", "quorum"), ("retry", "work", "classic")];
    for (queue, other, kind) in pair {
        client.declare_queue(1, queue, DURABLE, &dead_letter_to(other, kind)).unwrap();
        for text in [format!("job of {queue}"), format!("moved from {queue}"), "x".repeat(4 << 20)]
        {
            client.publish_to_queue(1, queue, text).unwrap();
        }
    }
    assert_eq!(client.collect_confirms(1, 6).unwrap().acked().len(), 6);
    let bytes = back_up_around(&api, || {
        client.declare_queue(1, "new", DURABLE, &table! {}).unwrap();
        for (queue, ..) in pair {
            let tag = client.await_get_unacked(1, queue).tag;
            client.reject(1, tag, false).unwrap();
            assert_eq!(leveretctl(&api, &["move_messages", queue, "new", "--limit", "1"]).code, 0);
        }
        for (queue, ..) in pair {
            until("the job arrives", || client.inspect_queue(1, queue).unwrap().messages == 2);
        }
    });
    let path = source.temp_dir().join("backup");
    fs::write(&path, bytes).unwrap();
    for script in ["$CTL restore $BACKUP", "cat $BACKUP | $CTL restore -"] {
        let target = NodeBuilder::new().start();
        let output = Command::new("bash")
            .args(["-c", script])
            .env("CTL", node::binary().with_file_name("leveretctl"))
            .env("BACKUP", &path)
            .env("LEVERET_URL", format!("http://{}", target.http))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        let mut client = channel(target.amqp).unwrap();
        assert_eq!(drain_texts(&mut client, "new"), ["moved from work", "moved from retry"]);
        for (queue, other, _) in pair {
            let texts = drain_texts(&mut client, queue);
            assert_eq!(texts.iter().filter(|text| text.len() > 100).count(), 1);
            assert!(texts.last() == Some(&format!("job of {other}")), "{queue}");
        }
    }
}

#[test]
fn backup_passes_through_pipes_and_a_truncated_one_leaves_the_restore_unfinished() {
    let (source, target) = (start_source(), NodeBuilder::new().start());
    let (directory, api) = (tempfile::tempdir().unwrap(), Api::new(target.http));
    let run = |api: &Api, script: &str| {
        let output = Command::new("bash")
            .args(["-o", "pipefail", "-c", script])
            .current_dir(directory.path())
            .env("CTL", node::binary().with_file_name("leveretctl"))
            .env("LEVERET_URL", format!("http://{}", api.address))
            .output()
            .unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let (code, text) =
        run(&source.api(0), "$CTL backup - | tee saved | $CTL restore --verify-only -");
    assert!(code == Some(0) && text.matches("checksum\t").count() == 2, "{text}");
    run_runbook("Use pipes", &source.api(0), &directory.path().join("compressed"));
    let (code, text) = run(&source.api(0), "$CTL backup - | true");
    assert!(code == Some(65) && text.contains("Broken pipe"), "{text}");

    // Every message arrives, but the last frame does not.
    let (code, text) = run(&api, "head -c -1 saved | $CTL restore -");
    assert!(code == Some(65) && text.contains("The restore is unfinished"), "{text}");
    assert_fails(&api, &["backup"], &directory.path().join("other"), "a restore is unfinished");
    let (code, text) = run(&api, "cat saved | $CTL restore --restart /dev/stdin");
    assert_eq!(code, Some(0), "{text}");
    for queue in QUEUES {
        let restored = channel(target.amqp).unwrap().consume_ready(1, queue).unwrap();
        assert!(restored.iter().map(Delivery::text).eq((0..BACKLOG).map(body)), "{queue}");
    }
}

#[test]
fn cursor_survives_failover_and_unavailable_queue_fails_backup_unless_skipped() {
    let mut cluster = start_source();
    let api = cluster.api(2);
    let definitions = api.get("backup/definitions").text();
    let read_page = |queue: &str, first: u64, last: u64| {
        let (before, _) =
            definitions.split_once(&format!(r#","vhost":"/","name":"{queue}""#)).unwrap();
        let id = before.rsplit(':').next().unwrap();
        until_some("the queue is readable", || {
            let response = api.get(&format!("backup/queues/{id}?first={first}&last={last}"));
            (response.status == 200).then_some(response)
        })
    };
    let first_pages = ["paired", "quorum"].map(|queue| (queue, read_page(queue, 0, u64::MAX)));
    cluster.kill(0);
    for (queue, page) in first_pages {
        let field = |at: usize| u64::from_le_bytes(page.body[at..at + 8].try_into().unwrap());
        let text = page.text() + &read_page(queue, field(2), field(10)).text();
        let bodies = text.split('<').filter(|part| part.contains(">        "));
        assert!(bodies.filter_map(parse_number).eq(0..BACKLOG), "{queue}");
    }
    let directory = tempfile::tempdir().unwrap();
    let reason = "failed to back up queue 'classic' in vhost '/'";
    assert_fails(&api, &["-t", "3", "backup"], &directory.path().join("backup"), reason);
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);

    let (named, partial) = (directory.path().join("named"), directory.path().join("partial"));
    let queue = "queue 'classic' in vhost '/'";
    let output = leveretctl(&api, &["backup", "--skip", queue, named.to_str().unwrap()]);
    assert!(output.code == 0 && output.stdout.contains("skipped_queues\t1"), "{output:?}");
    let target = NodeBuilder::new().start();
    for (api, arguments) in [
        (&api, ["-t", "3", "backup", "--skip-unavailable"].as_slice()),
        (&api, &["restore", "--verify-only"]),
        (&Api::new(target.http), &["restore"]),
    ] {
        let output = leveretctl(api, &[arguments, &[partial.to_str().unwrap()]].concat());
        assert!(output.code == 3 && output.error.contains(queue), "{output:?}");
    }
    let mut client = channel(target.amqp).unwrap();
    let counts = QUEUES.map(|queue| client.inspect_queue(1, queue).unwrap().messages as usize);
    assert_eq!(counts, [0, BACKLOG, BACKLOG]);
}

#[test]
fn restore_keeps_message_states_and_refuses_unsafe_input() {
    let source = NodeBuilder::new().start();
    let (api, mut client) = (Api::new(source.http), channel(source.amqp).unwrap());
    let arguments = table! {
        "x-queue-type" => "quorum",
        "x-overflow" => "reject-publish",
        "x-dead-letter-exchange" => "amq.fanout",
        "x-dead-letter-strategy" => "at-least-once",
        "x-delayed-retry-type" => "all",
        "x-delayed-retry-min" => 3_600_000,
    };
    client.declare_queue(1, "work", DURABLE, &arguments).unwrap();
    for (text, requeue) in [("dead", false), ("delayed", true)] {
        client.publish_to_queue(1, "work", text).unwrap();
        let tag = client.await_get_unacked(1, "work").tag;
        client.reject(1, tag, requeue).unwrap();
    }
    for (queue, overflow) in [("rejecting", "reject-publish"), ("dropping", "drop-head")] {
        let arguments = table! { "x-max-length" => 1, "x-overflow" => overflow };
        client.declare_queue(1, queue, DURABLE, &arguments).unwrap();
        client.publish(1, "", queue, &Properties::transient(), "transient").unwrap();
        for text in ["unacked", "ready"] {
            client.await_get_unacked(1, queue);
            client.publish_to_queue(1, queue, text).unwrap();
        }
        client.inspect_queue(1, queue).unwrap();
    }
    let (path, other) = (source.temp_dir().join("backup"), source.temp_dir().join("other"));
    assert_eq!(leveretctl(&api, &["backup", path.to_str().unwrap()]).code, 0);
    let reason = "queue 'dropping' in vhost '/' exceeds its length limit";
    assert_fails(&api, &["restore", "--verify-only"], &path, reason);
    assert_fails(&api, &["backup"], &path, "exists");
    assert_fails(
        &api,
        &["restore", "--restart", "--accept-message-loss"],
        &path,
        "the target is not empty",
    );

    assert!(api.post("restore/definitions?run=", &json!({})).reason().contains("not empty"));

    let target = ClusterBuilder::new().start();
    let (api, mut bytes) = (target.api(1), fs::read(&path).unwrap());
    let near_end = bytes.len() - 20;
    fs::write(&other, &bytes[..near_end]).unwrap();
    assert_fails(&api, &["restore"], &other, "the backup is incomplete");
    bytes[near_end] ^= 1;
    fs::write(&other, &bytes).unwrap();
    assert_fails(&api, &["restore"], &other, "the backup is damaged");
    assert_fails(&api, &["restore"], &path, "Use --accept-message-loss");
    api.put("users/guest", &json!({"password": "temporary", "tags": "administrator"}));
    let restored = leveretctl(
        &api,
        &["--password", "temporary", "restore", "--accept-message-loss", path.to_str().unwrap()],
    );
    assert_eq!(restored.code, 0, "{restored:?}");

    // With the marker, the target looks as if the last request had failed.
    let marked = api.put("global-parameters/restore_in_progress", &marker_of(&path));
    assert_eq!(marked.status, 201, "the password from the backup applies");
    assert!(api.post("restore/queues/%2F/work?run=old", &json!({})).reason().contains("replaced"));
    assert_fails(&api, &["restore", "--accept-message-loss"], &path, "Use --restart");
    assert_fails(&api, &["restore", "--restart"], &path, "Use --accept-message-loss");
    run_runbook("Accept the loss of messages", &api, &path);

    let mut client = target.channel(0);
    assert_eq!(target.queue_info(0, "work")["members"].as_array().unwrap().len(), 3);
    assert_eq!(drain_texts(&mut client, "rejecting"), ["unacked", "ready"]);
    assert_eq!(drain_texts(&mut client, "dropping"), ["ready"]);
    let delayed = api.get_json("queues/quorum/%2F/work/peek/1");
    assert_eq!(delayed["properties"]["headers"]["x-delivery-count"], 1);
    assert_eq!(drain_texts(&mut client, "work"), ["delayed"]);
    client.bind(1, "dropping", "amq.fanout", "", &table! {}).unwrap();
    let dead = client.await_get(1, "dropping");
    assert_eq!(dead.text(), "dead");
    assert_eq!(dead.properties.header("x-first-death-reason"), Some(&"rejected".into()));
}

#[test]
fn unreadable_message_fails_backup() {
    const BODY: &[u8] = b"a body that will be damaged";
    for arguments in [table! {}, quorum_arguments()] {
        let mut node = NodeBuilder::new().set("journal.segment_size", "1MiB").start();
        let (api, mut client) = (Api::new(node.http), channel(node.amqp).unwrap());
        client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
        client.confirm_select(1).unwrap();
        client.publish_to_queue(1, "q", BODY).unwrap();
        client.collect_confirms(1, 1).unwrap();
        drop(client);
        // Empties the body cache.
        node.restart();
        let output = run_runbook("Take a backup", &api, &node.temp_dir().join("intact"));
        assert!(output.contains("messages\t1\n"), "{output}");
        for entry in fs::read_dir(node.directory.join("journal")).unwrap() {
            let path = entry.unwrap().path();
            let bytes = fs::read(&path).unwrap_or_default();
            if let Some(offset) = memmem::find(&bytes, BODY) {
                let file = fs::File::options().write(true).open(path).unwrap();
                file.write_all_at(b"!", offset as u64).unwrap();
            }
        }
        let reason = "failed to back up queue 'q' in vhost '/'";
        assert_fails(&api, &["-t", "3", "backup"], &node.temp_dir().join("damaged"), reason);
    }
}

#[test]
fn unusual_names_and_messages_are_restored_in_every_queue_type() {
    let nested = (0..63).fold(Value::Void, |inner, _| Value::Array(vec![inner]));
    let headers = table! {
        "$serde_json::private::RawValue" => Value::Bytes(vec![0xff]),
        "infinite" => Value::F64(f64::INFINITY),
        "decimal" => Value::Decimal(255, 1),
        "time" => Value::Time(u64::MAX),
        "nested" => nested,
    };
    let properties = Properties { headers: Some(headers.clone()), ..Properties::persistent() };
    let long_name = "ü".repeat(127);
    let queues = [("..", "classic"), ("/%2F?#'\0", "quorum"), (&long_name, "stream")];
    let bodies = [String::new(), "x".repeat(3 << 20)];
    let source = NodeBuilder::new().start();
    let mut client = channel(source.amqp).unwrap();
    // A trace message has the headers of its original two levels deeper.
    let api = Api::new(source.http);
    assert_eq!(api.put("vhosts/%2F", &json!({"tracing": true})).status, 204);
    client.declare_queue(1, "trace", DURABLE, &quorum_arguments()).unwrap();
    client.bind(1, "trace", "amq.rabbitmq.trace", "#", &table! {}).unwrap();
    client.confirm_select(1).unwrap();
    for (queue, kind) in queues {
        let mut arguments = headers.clone();
        arguments.insert("x-queue-type", kind);
        client.declare_queue(1, queue, DURABLE, &arguments).unwrap();
        for body in &bodies {
            client.publish(1, "", queue, &properties, body).unwrap();
        }
    }
    assert_eq!(client.collect_confirms(1, 6).unwrap().acked().len(), 6);
    for path in ["vhosts/test", "vhosts/shop", "permissions/shop/guest", "queues/shop/orders"] {
        let body = json!({"configure": ".*", "write": ".*", "read": ".*", "durable": true});
        assert!(api.put(path, &body).status < 300, "{path}");
    }
    let path = source.temp_dir().join("backup");
    run_runbook("Take a backup", &api, &path);

    let target = NodeBuilder::new().start();
    let api = Api::new(target.http);
    run_runbook("Restore without an object", &api, &path);
    let statuses =
        ["vhosts/test", "vhosts/shop", "queues/shop/orders"].map(|path| api.get(path).status);
    assert_eq!(statuses, [404, 200, 404]);
    for (queue, kind) in queues {
        let mut client = channel(target.amqp).unwrap();
        client.qos(1, 10, false).unwrap();
        let start = if kind == "stream" {
            table! { "x-stream-offset" => "first" }
        } else {
            table! {}
        };
        client.consume_with(1, queue, "reader", 0, &start).unwrap();
        for body in &bodies {
            let delivery = client.await_delivery(1).unwrap();
            assert!(delivery.routing_key == queue && delivery.body == body.as_bytes(), "{kind}");
            for (name, value) in &headers.0 {
                assert_eq!(delivery.properties.header(name), Some(value), "{kind}");
            }
        }
    }
}

#[test]
fn definitions_that_fill_the_capacity_fit_a_slightly_smaller_node() {
    let start = |limit| NodeBuilder::new().set("memory.limit", limit).start();
    let (source, target) = (start("32MiB"), start("24MiB"));
    let exchange = json!({"type": "direct", "arguments": {"note": "x".repeat(200_000)}});
    let declare = |api: &Api, number| api.put(&format!("exchanges/%2F/{number}"), &exchange);
    let (api, path) = (Api::new(source.http), source.temp_dir().join("backup"));
    let count = (0..100).find(|number| declare(&api, *number).status != 201).unwrap();
    run_runbook("Take a backup", &api, &path);
    let api = Api::new(target.http);
    run_runbook("Restore a backup", &api, &path);
    assert_eq!(declare(&api, count - 1).status, 204);
    assert!(declare(&api, count).reason().contains("is exhausted"));
}

#[tokio::test]
async fn retained_messages_and_durable_mqtt_sessions_are_restored() {
    let start = || NodeBuilder::new().listeners(&["mqtt"]).start();
    let (source, target) = (start(), start());
    let options = |node: &node::Node, id| Options::new(node.listener("mqtt"), id);
    let mut durable = options(&source, "durable").session(3600).connect().await.unwrap();
    for filter in ["own", "$share/mixed/jobs"] {
        durable.subscribe(filter, QoS::AtLeastOnce).await.unwrap();
    }
    durable.disconnect().await.unwrap();
    let mut clean = options(&source, "clean").connect().await.unwrap();
    let mut expiring = mqtt::retained("state/v1.0", "expiring");
    expiring.properties.get_or_insert_default().message_expiry_interval = NonZeroU32::new(600);
    for message in [
        mqtt::message("own", "own", QoS::AtLeastOnce),
        mqtt::message("jobs", "job", QoS::AtLeastOnce),
        mqtt::Publish { qos: QoS::AtMostOnce, ..mqtt::retained("state/a", "lasting") },
        expiring,
    ] {
        clean.publish(message).await.unwrap();
    }
    // Without an acknowledgement, the job stays in the queue of its group.
    for filter in ["$share/mixed/jobs", "$share/transient/jobs"] {
        clean.subscribe(filter, QoS::AtLeastOnce).await.unwrap();
    }
    let (source_api, api) = (Api::new(source.http), Api::new(target.http));
    let path = source.temp_dir().join("backup");
    run_runbook("Take a backup", &source_api, &path);
    run_runbook("Restore a backup", &api, &path);

    assert_eq!(api.get("queues/%2F/mqtt-shared-transient%2Fjobs").status, 404);
    let [exported, restored] = [&source_api, &api].map(|api| api.get_json("definitions"));
    for section in ["queues", "bindings"] {
        assert_eq!(exported[section].as_array().unwrap().len(), 2, "{exported}");
        assert_eq!(exported[section], restored[section]);
    }
    let stored = api.get_json("queues/%2F/amq.mqtt.retained/messages");
    let lifetimes = [0, 1].map(|index| stored["items"][index]["expires_in_ms"].as_u64());
    assert!(matches!(lifetimes, [None, Some(1..600_000)]), "{stored}");

    let mut client = options(&target, "durable").session(3600).connect().await.unwrap();
    assert!(client.session_present);
    client.subscribe("state/#", QoS::AtLeastOnce).await.unwrap();
    client.publish(mqtt::message("jobs", "new job", QoS::AtLeastOnce)).await.unwrap();
    let mut received = Vec::new();
    for _ in 0..5 {
        let message = client.consume().await.unwrap();
        received.push(format!("{} {}", message.topic, String::from_utf8_lossy(&message.payload)));
    }
    received.sort();
    assert_eq!(
        received,
        ["jobs job", "jobs new job", "own own", "state/a lasting", "state/v1.0 expiring"]
    );
}
