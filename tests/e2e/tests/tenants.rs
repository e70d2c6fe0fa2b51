//! The isolation of tenants, and operations on one tenant or a running queue.
//!
//! A body such as `a1` is the first message with the key `a`.

use e2e::client::topology::DURABLE;
use e2e::client::{Client, ClientError};
use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::codec::Table;
use e2e::content::Properties;
use e2e::ctl::{CtlOutput, leveretctl};
use e2e::table;
use e2e::wait::until;
use serde_json::json;

fn start(size: usize) -> (Cluster, Client) {
    let cluster = ClusterBuilder::new().size(size).start();
    let mut client = cluster.channel(0);
    client.confirm_select(1).unwrap();
    (cluster, client)
}

fn declare_grouped(client: &mut Client, mut arguments: Table) {
    arguments.insert("x-queue-type", "quorum");
    arguments.insert("x-group-by", "header:key");
    client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
}

/// Routes the messages of the exchange `later` to the queue `q`.
fn declare_delayed(client: &mut Client) {
    let arguments = table! { "x-delayed-type" => "direct" };
    client.declare_exchange(1, "later", "x-delayed-message", DURABLE, &arguments).unwrap();
    client.bind(1, "q", "later", "q", &table! {}).unwrap();
}

fn publish(client: &mut Client, exchange: &str, bodies: &[&str], headers: &Table) {
    for body in bodies {
        let mut headers = headers.clone();
        headers.insert("key", &body[..1]);
        client.publish(1, exchange, "q", &Properties::with_headers(headers), *body).unwrap();
        assert_eq!(client.collect_confirms(1, 1).unwrap().acked().len(), 1, "{body}");
    }
}

/// Fetches and acknowledges `bodies`, in this order.
#[track_caller]
fn expect(client: &mut Client, bodies: &[&str]) {
    for body in bodies {
        let job = client.await_get_unacked(1, "q");
        assert_eq!(job.text(), *body);
        client.ack(1, job.tag, false).unwrap();
    }
}

fn try_ctl(cluster: &Cluster, node: usize, line: &str) -> CtlOutput {
    leveretctl(&cluster.api(node), &line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn ctl(cluster: &Cluster, node: usize, line: &str) -> String {
    let output = try_ctl(cluster, node, line);
    assert_eq!(output.code, 0, "{line}: {}", output.error);
    output.stdout
}

#[test]
fn a_full_group_holds_up_only_its_own_delayed_messages() {
    let (cluster, mut client) = start(1);
    declare_grouped(&mut client, table! { "x-group-mode" => "fair", "x-group-max-length" => 1 });
    declare_delayed(&mut client);
    ctl(&cluster, 0, "pause_queue q --group a");
    publish(&mut client, "later", &["a1", "a2", "a3", "b1"], &table! { "x-delay" => 1 });
    expect(&mut client, &["b1"]);
    until("two messages are overdue", || {
        cluster.api(0).get("exchanges/%2F/later/delayed").text().matches(r#"due":true"#).count()
            == 2
    });
    ctl(&cluster, 0, "resume_queue q --group a");
    expect(&mut client, &["a1", "a2", "a3"]);
}

#[test]
fn a_delayed_message_is_replaced_deduplicated_and_delivered_early() {
    let (cluster, mut client) = start(3);
    let window = table! { "x-message-deduplication" => true, "x-cache-size" => 9 };
    declare_grouped(&mut client, window);
    declare_delayed(&mut client);
    publish(&mut client, "later", &["a1"], &table! { "x-delay" => 3_600_000, "x-delay-id" => "a" });
    publish(&mut client, "later", &["a2"], &table! { "x-delay" => 0, "x-delay-id" => "a" });
    expect(&mut client, &["a2"]);

    let keyed = table! { "x-delay" => 3_600_000, "x-deduplication-header" => "b" };
    publish(&mut client, "later", &["b1", "b2"], &keyed);
    publish(&mut client, "later", &["b3"], &table! { "x-delay" => 3_600_001 });
    ctl(&cluster, 1, "deliver_delayed_messages later --all");
    let first = client.await_get_unacked(1, "q");
    assert_eq!(first.text(), "b1");
    client.ack(1, first.tag, false).unwrap();
    expect(&mut client, &["b3"]);

    client.publish(1, "", "q", &first.properties, "b4").unwrap();
    expect(&mut client, &["b4"]);
}

#[test]
fn dead_letters_are_replayed_by_group_and_reason_to_the_front() {
    let (cluster, mut client) = start(3);
    client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    let arguments =
        table! { "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "dead" };
    declare_grouped(&mut client, arguments);
    publish(&mut client, "", &["a1", "b1", "a2", "a3"], &table! {});
    for _ in 0..3 {
        let job = client.await_get_unacked(1, "q");
        client.reject(1, job.tag, false).unwrap();
    }
    client.flush().unwrap();
    cluster.await_depth(1, "dead", 3);
    ctl(&cluster, 1, "replay_dead_letters dead --reason expired");
    ctl(&cluster, 1, "replay_dead_letters dead --group a --reason rejected");
    expect(&mut client, &["a1", "a2", "a3"]);
    assert_eq!(client.await_get(1, "dead").text(), "b1");
}

#[test]
fn an_ordered_queue_can_park_a_group_instead_of_dead_lettering() {
    let (cluster, mut client) = start(1);
    client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    let arguments = table! {
        "x-dead-letter-exchange" => "",
        "x-dead-letter-routing-key" => "dead",
        "x-group-on-dead-letter" => "park",
    };
    declare_grouped(&mut client, arguments);
    publish(&mut client, "", &["a1", "a2", "b1"], &table! {});
    let job = client.await_get_unacked(1, "q");
    client.reject(1, job.tag, false).unwrap();
    expect(&mut client, &["b1"]);
    ctl(&cluster, 0, "skip_parked q --group a");
    expect(&mut client, &["a2"]);
    assert_eq!(client.await_get(1, "dead").text(), "a1");
}

#[test]
fn changes_and_paused_groups_outlast_a_redeclaration_and_a_failover() {
    let (mut cluster, mut client) = start(3);
    let arguments = table! { "x-queue-type" => "quorum", "x-delivery-rate" => "1/h" };
    client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    publish(&mut client, "", &["a1", "a2"], &table! {});
    ctl(&cluster, 1, "change_queue q delivery-rate=1000/10s group-by=header:key");
    ctl(&cluster, 1, "pause_queue q --group b");
    publish(&mut client, "", &["b1", "a3"], &table! {});
    cluster.await_replicated(0, "q");
    cluster.kill(0);
    cluster.await_depth(2, "q", 4);

    let mut client = cluster.channel(2);
    client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    expect(&mut client, &["a1", "a2", "a3"]);
    assert_eq!(ctl(&cluster, 2, "list_groups q --paused"), "b\n");
    assert!(try_ctl(&cluster, 2, "change_queue q group-by=none").error.contains("paused groups"));
    assert!(try_ctl(&cluster, 2, "resume_queue q").error.contains("groups stay paused"));
    assert!(try_ctl(&cluster, 2, "resume_queue q --group c").error.contains("no group with"));
    ctl(&cluster, 2, "resume_queue q --group b");
    expect(&mut client, &["b1"]);

    let rate = || {
        let rows = cluster.api(2).get_json("queues/%2F/q/settings");
        rows.as_array().unwrap().iter().find(|row| row["name"] == "delivery-rate").cloned().unwrap()
    };
    let overruled = ["argument: 1/h"];
    let expected = json!({"name": "delivery-rate", "value": "1000/10s", "source": "override", "overruled": overruled});
    assert_eq!(rate(), expected);
    ctl(&cluster, 2, "change_queue q delivery-rate=");
    assert_eq!([&rate()["value"], &rate()["source"]], ["1/h", "argument"]);
}

#[test]
fn a_setting_without_an_effect_is_reported() {
    let (cluster, mut client) = start(1);
    client.declare_queue(1, "q", DURABLE, &table! { "x-delivery-rate" => "5/s" }).unwrap();
    for (change, advice) in [
        ("delivery_rate=9/s", "did you mean delivery-rate?"),
        ("delivery-rate=fast", "such as 100/s"),
        ("delayed-retry-min=100", "delayed-retry-multiplier"),
        ("group-by=routing-key", "needs a quorum queue"),
    ] {
        let output = try_ctl(&cluster, 0, &format!("change_queue q {change}"));
        assert!(output.code != 0 && output.error.contains(advice), "{}", output.error);
    }

    let policy = r#"set_policy p ^q$ {"delivery-rate":"9/s"}"#;
    let overruled = "delivery-rate is 5/s (argument), not 9/s";
    ctl(&cluster, 0, &format!("{policy} --dry-run"));
    assert_eq!(cluster.api(0).get_json("policies"), json!([]));
    assert!(try_ctl(&cluster, 0, policy).error.contains(overruled));
    let unmatched = try_ctl(&cluster, 0, r#"set_policy r ^r$ {"max-length":1}"#);
    assert!(unmatched.error.contains("applies to no existing queue"), "{unmatched:?}");

    let error =
        client.declare_queue(1, "r", DURABLE, &table! { "x-max_unacked" => 1 }).unwrap_err();
    let advice = "did you mean x-max-unacked?";
    assert!(
        matches!(&error, ClientError::Channel { text, .. } if text.contains(advice)),
        "{error:?}"
    );
}

#[test]
fn a_dead_letter_or_moved_message_returns_to_its_deduplicating_queue_after_a_wait() {
    let (cluster, mut client) = start(1);
    let to = |queue: &str| table! { "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => queue };
    let (mut wait, mut work) = (to("q"), to("dead"));
    wait.insert("x-message-ttl", 1);
    work.0.extend(table! { "x-message-deduplication" => true, "x-cache-size" => 9 }.0);
    client.declare_queue(1, "wait", DURABLE, &wait).unwrap();
    client.declare_queue(1, "dead", DURABLE, &table! {}).unwrap();
    declare_grouped(&mut client, work);
    publish(&mut client, "", &["a1"], &table! { "x-deduplication-header" => "a" });
    ctl(&cluster, 0, "move_messages q wait");
    expect(&mut client, &["a1"]);

    publish(&mut client, "", &["b1"], &table! { "x-deduplication-header" => "b" });
    let job = client.await_get_unacked(1, "q");
    client.reject(1, job.tag, false).unwrap();
    let letter = client.await_get(1, "dead");
    client.publish(1, "", "wait", &letter.properties, "b1").unwrap();
    expect(&mut client, &["b1"]);
}

#[test]
fn a_move_selects_dead_letters_by_the_routing_key_that_grouped_them() {
    let (cluster, mut client) = start(1);
    let arguments = table! {
        "x-queue-type" => "quorum",
        "x-group-by" => "routing-key",
        "x-message-ttl" => 0,
        "x-dead-letter-exchange" => "",
        "x-dead-letter-routing-key" => "dead",
    };
    client.declare_durable_queues(1, &["dead".into(), "other".into()]).unwrap();
    client.declare_queue(1, "q", DURABLE, &arguments).unwrap();
    publish(&mut client, "", &["a1"], &table! {});
    cluster.await_depth(0, "dead", 1);
    ctl(&cluster, 0, "move_messages dead other --group q");
    assert_eq!(client.await_get(1, "other").text(), "a1");
}

#[test]
fn a_lower_length_limit_removes_no_more_than_its_preview_has_shown() {
    let (cluster, mut client) = start(1);
    client.declare_queue(1, "q", DURABLE, &table! {}).unwrap();
    publish(&mut client, "", &["a1", "a2", "a3"], &table! {});
    let (api, change) = (cluster.api(0), json!({"max-length": 1}));
    let preview = api.put("loss/queues/%2F/q/settings", &change).json();
    assert_eq!(preview["messages"], 2);
    assert_eq!(api.put("queues/%2F/q/settings?shown=0-0-0-0", &change).status, 412);
    let token = preview["token"].as_str().unwrap();
    assert_eq!(api.put(&format!("queues/%2F/q/settings?shown={token}"), &change).status, 200);
    expect(&mut client, &["a3"]);
}
