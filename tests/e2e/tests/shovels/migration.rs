//! `leveretctl migrate`, with another node in place of RabbitMQ.

use std::net::{Ipv4Addr, SocketAddr};
use std::thread;

use e2e::client::topology::DURABLE;
use e2e::cluster::channel;
use e2e::content::Properties;
use e2e::ctl::{CtlOutput, leveretctl};
use e2e::http::Api;
use e2e::node::{Node, NodeBuilder, free_port};
use e2e::proxy::{Direction, Proxy};
use e2e::table;
use e2e::wait::{until, until_equal};
use serde_json::{Value, json};

use super::streams::{declare_stream, start_with_stream};
use super::{assert_success, await_status, fill_source, is_idle, number, ready, start_node};

/// Migrates from `old`, whose AMQP listener is reached at `amqp`. Also returns the row of `source`.
fn migrate(old: &Node, amqp: SocketAddr, api: &Api) -> (CtlOutput, Value) {
    migrate_with(old, amqp, api, &[])
}

fn run(old: &Node, amqp: SocketAddr, api: &Api, args: &[&str]) -> CtlOutput {
    let (url, uri) = (format!("http://{}", old.http), format!("amqp://{amqp}"));
    let common = ["migrate", &url, "--formatter", "json"];
    let options = ["--source-amqp-uri", &uri, "--quiet-period", "0"];
    leveretctl(api, &[common.as_slice(), &options, args].concat())
}

fn migrate_with(old: &Node, amqp: SocketAddr, api: &Api, args: &[&str]) -> (CtlOutput, Value) {
    let output = run(old, amqp, api, args);
    let rows: Vec<Value> = serde_json::from_str(&output.stdout).expect(&output.error);
    (output, rows.into_iter().find(|row| row["queue"] == "source").unwrap())
}

#[test]
fn repeated_migration_copies_each_message_of_a_stream_once() {
    let (old, ..) = start_with_stream(20);
    let node = NodeBuilder::new().start();
    for range in [20..20, 20..30] {
        fill_source(old.amqp, range);
        let (output, row) = migrate(&old, old.amqp, &Api::new(node.http));
        assert_eq!((output.code, &row["left"]), (0, &json!(0)), "{output:?}");
    }

    let mut client = channel(node.amqp).unwrap();
    assert_eq!(ready(&mut client, "source"), 30);
    client.qos(1, 100, false).unwrap();
    client.consume_with(1, "source", "", 0, &table! { "x-stream-offset" => "first" }).unwrap();
    let messages = client.await_deliveries(1, 30).unwrap();
    assert!(messages.iter().map(number).eq(0..30));

    for range in [100..130, 100..140] {
        assert_success(&Api::new(old.http).delete("queues/%2F/source"));
        declare_stream(&mut channel(old.amqp).unwrap());
        fill_source(old.amqp, range);
        let (output, row) = migrate(&old, old.amqp, &Api::new(node.http));
        assert_eq!(output.code, 65, "{output:?}");
        assert!(row["note"].as_str().unwrap().contains("declared again"), "{row}");
    }
}

#[test]
fn rehearsal_leaves_the_source_and_its_sample_blocks_a_migration() {
    let (queue, ..) = start_node(NodeBuilder::new());
    let (stream, ..) = start_with_stream(0);
    for (old, removal) in [(queue, "queues/%2F/source/contents"), (stream, "queues/%2F/source")] {
        fill_source(old.amqp, 0..10);
        let mut source = channel(old.amqp).unwrap();
        until_equal("the messages are ready", &10, || ready(&mut source, "source"));
        let node = NodeBuilder::new().start();
        let api = Api::new(node.http);
        for (code, copied) in [(0, 4), (3, 0)] {
            let (output, row) =
                migrate_with(&old, old.amqp, &api, &["--rehearse", "--sample", "4"]);
            assert_eq!((output.code, &row["copied"]), (code, &json!(copied)), "{output:?}");
            until_equal("the shovel is gone", &json!([]), || api.get_json("shovels"));
            until_equal("the messages return", &10, || ready(&mut source, "source"));
        }
        let output = run(&old, old.amqp, &api, &[]);
        assert_eq!(output.code, 65, "{output:?}");
        assert_eq!(ready(&mut channel(node.amqp).unwrap(), "source"), 4);

        assert_success(&api.delete(removal));
        let (output, row) = migrate(&old, old.amqp, &api);
        assert_eq!((output.code, &row["in_queue"]), (0, &json!(10)), "{output:?}");
    }
}

#[test]
fn queues_wait_at_the_limit_of_shovels() {
    let (old, _, mut client) = start_node(NodeBuilder::new());
    client.publish(1, "", "destination", &Properties::persistent(), "0").unwrap();
    fill_source(old.amqp, 0..5);
    until_equal("the message is ready", &1, || ready(&mut client, "destination"));
    let node = NodeBuilder::new().set("limits.shovels_per_vhost", "1").start();
    let (output, row) = migrate(&old, old.amqp, &Api::new(node.http));
    assert_eq!((output.code, &row["in_queue"]), (0, &json!(5)), "{output:?}");
}

#[test]
fn message_that_cannot_be_forwarded_is_named_and_fails_the_migration() {
    let (queue, ..) = start_node(NodeBuilder::new());
    let (stream, ..) = start_with_stream(0);
    for old in [queue, stream] {
        let mut client = channel(old.amqp).unwrap();
        let properties =
            Properties { message_id: Some("big-1".into()), ..Properties::persistent() };
        client.confirm_select(1).unwrap();
        client.publish(1, "", "source", &properties, "x".repeat(2000)).unwrap();
        client.collect_confirms(1, 1).unwrap();
        fill_source(old.amqp, 0..5);

        let node = NodeBuilder::new().set("limits.message_size", "1KiB").start();
        let (output, row) = migrate(&old, old.amqp, &Api::new(node.http));
        assert_eq!(output.code, 65, "{output:?}");
        assert_eq!(
            json!([row["outcome"], row["left"], row["in_queue"]]),
            json!(["left_behind", 1, 5])
        );
        assert!(output.error.contains("big-1"), "{output:?}");
    }
}

#[test]
fn lost_acknowledgements_are_reported_as_possible_duplicates() {
    let (old, _, mut source) = start_node(NodeBuilder::new());
    let node = NodeBuilder::new().start();
    let (api, link) = (Api::new(node.http), SocketAddr::from((Ipv4Addr::LOCALHOST, free_port())));
    let proxy = Proxy::start(link.port(), old.amqp);
    until("the proxy listens", || channel(link).is_ok());
    fill_source(old.amqp, 0..10);
    // The command cannot finish while this client holds messages.
    for _ in 0..9 {
        source.await_get_unacked(1, "source");
    }
    thread::scope(|scope| {
        let command = scope.spawn(|| migrate(&old, link, &api));
        await_status(&api, |status| is_idle(status) && status["forwarded"] == 1);
        proxy.cut(Direction::Upstream, true);
        source.recover(1, true).unwrap();
        await_status(&api, |status| status["forwarded"] == 10);
        // Consumers leave no surplus in the queue.
        assert_eq!(channel(node.amqp).unwrap().consume_ready(1, "source").unwrap().len(), 10);
        proxy.reset();
        proxy.cut(Direction::Upstream, false);
        let (output, row) = command.join().unwrap();
        assert_eq!((output.code, &row["outcome"]), (0, &json!("differs")), "{output:?}");
        assert!(row["possible_duplicates"].as_u64() >= Some(9), "{row}");
    });
}

#[test]
fn migrated_dead_letters_can_be_replayed_and_keep_counting() {
    let old = NodeBuilder::new().start();
    let mut client = channel(old.amqp).unwrap();
    let arguments =
        table! { "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "dead" };
    client.declare_queue(1, "source", DURABLE, &arguments).unwrap();
    client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    fill_source(old.amqp, 0..1);
    let reject = |node: &Node| {
        let mut client = channel(node.amqp).unwrap();
        let tag = client.await_get_unacked(1, "source").tag;
        client.reject(1, tag, false).unwrap();
        until_equal("the message is dead-lettered", &1, || ready(&mut client, "dead"));
    };
    reject(&old);

    let node = NodeBuilder::new().start();
    let api = Api::new(node.http);
    let (output, _) = migrate(&old, old.amqp, &api);
    assert_eq!(output.code, 0, "{output:?}");
    assert_success(&api.post("moves/%2F", &json!({ "source": "dead", "replay": true })));
    until("the replay has ended", || api.get_json("moves/%2F")[0]["state"] != "running");
    reject(&node);
    let request = json!({ "count": 1, "ackmode": "ack_requeue_false", "encoding": "auto" });
    let messages = api.post("queues/%2F/dead/get", &request).json();
    assert_eq!(messages[0]["properties"]["headers"]["x-death"][0]["count"], 2, "{messages}");
}
