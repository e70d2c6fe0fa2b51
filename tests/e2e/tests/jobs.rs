//! The commands of workers, the history of a queue, and standby consumers of a stream.

use std::time::{Duration, Instant};

use e2e::client::topology::DURABLE;
use e2e::client::{Client, ClientError};
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::codec::{Table, Value};
use e2e::content::{Delivery, Properties};
use e2e::ctl::leveretctl;
use e2e::table;
use e2e::wait::{until, until_some};
use serde_json::json;

/// Declares `queue` through the first node, and publishes messages whose IDs are their bodies.
fn fill(cluster: &Cluster, queue: &str, arguments: &Table, bodies: &[&str]) {
    let mut client = cluster.channel(0);
    client.declare_queue(1, queue, DURABLE, arguments).unwrap();
    client.confirm_select(1).unwrap();
    for body in bodies {
        let properties = Properties { message_id: Some((*body).into()), ..Properties::default() };
        client.publish(1, "", queue, &properties, *body).unwrap();
    }
    assert_eq!(client.collect_confirms(1, bodies.len()).unwrap().acked().len(), bodies.len());
}

fn worker(cluster: &Cluster, node: usize, queue: &str) -> Client {
    let mut client = cluster.channel(node);
    client.consume(1, queue, "worker").unwrap();
    client
}

fn report(client: &mut Client, command: &str, job: &Delivery, error: &str, mut headers: Table) {
    headers.insert("x-delivery-tag", job.tag.cast_signed());
    client.publish(1, "amq.jobs", command, &Properties::with_headers(headers), error).unwrap();
    client.flush().unwrap();
}

fn last_error(job: &Delivery) -> Option<Value> {
    job.properties.header("x-last-error").cloned()
}

fn start_one() -> Cluster {
    ClusterBuilder::new().size(1).start()
}

#[test]
fn a_job_is_retried_returned_and_failed_in_every_queue_type_through_any_node() {
    let cluster = ClusterBuilder::new().start();
    let one_copy = json!({"pattern": "^one", "definition": {"ha-mode": "exactly", "ha-params": 1}});
    assert_eq!(cluster.api(0).put("policies/%2F/one", &one_copy).status, 201);
    fill(&cluster, "dead", &table! {}, &[]);
    for (name, kind) in [("one", "classic"), ("three", "classic"), ("quorum", "quorum")] {
        for (node, is_polled) in [(0, false), (1, false), (1, true)] {
            let queue = format!("{name}-{node}-{is_polled}");
            eprintln!("testing with queue {queue}");
            let arguments = table! {
                "x-queue-type" => kind,
                "x-delayed-retry-min" => 1,
                "x-delayed-retry-max" => 1,
                "x-delayed-retry-multiplier" => "1.5",
                "x-delivery-limit" => 1,
                "x-dead-letter-exchange" => "",
                "x-dead-letter-routing-key" => "dead",
            };
            fill(&cluster, &queue, &arguments, &["job"]);
            let mut client =
                if is_polled { cluster.channel(node) } else { worker(&cluster, node, &queue) };
            let next = |client: &mut Client| {
                if is_polled {
                    return client.await_get_unacked(1, &queue);
                }
                client.await_delivery(1).unwrap()
            };

            let (first, start) = (next(&mut client), Instant::now());
            report(&mut client, "retry", &first, "429", table! { "x-delay" => 200 });
            client.ack(1, first.tag, false).unwrap();
            let mut job = next(&mut client);
            assert!(start.elapsed() >= Duration::from_millis(180));
            for _ in 0..3 {
                assert_eq!(last_error(&job), Some("429".into()));
                report(&mut client, "working", &job, "", table! {});
                report(&mut client, "return", &job, "", table! {});
                job = next(&mut client);
            }
            report(&mut client, "fail", &job, "410", table! {});
            let letter = client.await_get(1, "dead");
            assert_eq!(last_error(&letter), Some("410".into()));
            assert_eq!(letter.properties.header("x-first-death-reason"), Some(&"rejected".into()));
        }
    }
}

#[test]
fn a_failed_job_is_set_aside_without_a_dead_letter_exchange() {
    let cluster = start_one();
    for (queue, arguments) in [("classic", table! {}), ("quorum", quorum_arguments())] {
        fill(&cluster, queue, &arguments, &[queue]);
        let mut client = worker(&cluster, 0, queue);
        let job = client.await_delivery(1).unwrap();
        report(&mut client, "fail", &job, "410", table! {});
        let found = until_some("the job is set aside", || {
            let step = cluster.api(0).get_json(&format!("find/%2F?term={queue}"));
            Some(step["items"][0].clone()).filter(|it| it["set_aside_from"] == queue)
        });
        assert_eq!([&found["reason"], &found["last_error"]], ["failed", "410"]);
    }
}

#[test]
fn an_invalid_command_names_its_fault_and_costs_the_job_nothing() {
    let cluster = start_one();
    fill(&cluster, "q", &table! { "x-queue-type" => "quorum", "x-delivery-limit" => 0 }, &["job"]);
    let tag = "x-delivery-tag";
    for (command, headers, fault) in [
        ("retyr", table! { tag => 1 }, "the routing key must be"),
        ("retry", table! {}, "x-delivery-tag must be"),
        ("retry", table! { tag => 2 }, "x-delivery-tag 2 is not"),
        ("retry", table! { tag => 1, "x-delay" => -1 }, "x-delay must be"),
        ("retry", table! { tag => 1, "x-delay" => "soon" }, "x-delay must be"),
        ("retry", table! { tag => 1, "Retry-After" => 5 }, "unknown header 'Retry-After'"),
        ("fail", table! { tag => 1, "x-delay" => 5 }, "fail takes no x-delay"),
    ] {
        let mut client = worker(&cluster, 0, "q");
        assert_eq!(client.await_delivery(1).unwrap().text(), "job");
        client.publish(1, "amq.jobs", command, &Properties::with_headers(headers), "").unwrap();
        let error = client.await_failure(1);
        assert!(
            matches!(&error, ClientError::Channel { code: 406, text, .. } if text.contains(fault)),
            "{error:?}"
        );
    }
    assert_eq!(cluster.channel(0).await_get(1, "q").text(), "job");
}

#[test]
fn a_command_needs_no_write_permission_and_passes_an_alarm() {
    let cluster = start_one();
    fill(&cluster, "q", &quorum_arguments(), &["job"]);
    let (api, read_only) = (cluster.api(0), json!({"configure": "", "write": "", "read": "^q$"}));
    assert_eq!(api.put("permissions/%2F/guest", &read_only).status, 204);
    let mut client = worker(&cluster, 0, "q");
    let job = client.await_delivery(1).unwrap();
    assert_eq!(leveretctl(&api, &["set_vm_memory_high_watermark", "0"]).code, 0);
    until("the alarm is raised", || api.get("health/checks/alarms").status == 503);
    report(&mut client, "retry", &job, "busy", table! {});
    assert_eq!(last_error(&client.await_delivery(1).unwrap()), Some("busy".into()));
}

#[test]
fn a_command_in_a_transaction_waits_for_the_commit() {
    let cluster = start_one();
    fill(&cluster, "q", &quorum_arguments(), &["job"]);
    let mut client = worker(&cluster, 0, "q");
    client.tx_select(1).unwrap();
    let job = client.await_delivery(1).unwrap();
    report(&mut client, "fail", &job, "", table! {});
    client.tx_rollback(1).unwrap();
    report(&mut client, "retry", &job, "", table! {});
    client.tx_commit(1).unwrap();
    assert!(client.await_delivery(1).unwrap().redelivered);
}

/// Waits for the only record of the message `id`.
fn record(cluster: &Cluster, node: usize, id: &str) -> serde_json::Value {
    until_some("the history has the message", || {
        let step = cluster.api(node).get(&format!("find/%2F?message_id={id}")).json();
        assert!(step["settled"][1].is_null(), "{step}");
        Some(step["settled"][0].clone()).filter(|record| !record.is_null())
    })
}

#[test]
fn the_history_survives_a_failover_and_a_restart() {
    let mut cluster = ClusterBuilder::new().start();
    for kind in ["classic", "quorum"] {
        fill(&cluster, kind, &table! { "x-queue-type" => kind, "x-history-length" => 9 }, &[kind]);
        let mut client = worker(&cluster, 1, kind);
        let job = client.await_delivery(1).unwrap();
        report(&mut client, "retry", &job, "timeout", table! {});
        let job = client.await_delivery(1).unwrap();
        client.ack(1, job.tag, false).unwrap();
        client.close().unwrap();
        record(&cluster, 2, kind);
    }
    let check = |cluster: &Cluster| {
        for kind in ["classic", "quorum"] {
            let found = record(cluster, 2, kind);
            let fields = ["/outcome", "/last_error", "/holder/user", "/holder/consumer_tag"];
            let values = fields.map(|field| found.pointer(field).unwrap());
            assert_eq!(values, ["acknowledged", "timeout", "guest", "worker"]);
            assert_eq!(found["delivery_count"], 1);
        }
    };
    cluster.kill(0);
    check(&cluster);
    (1..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.spawn(node));
    cluster.await_formed();
    check(&cluster);
}

#[test]
fn a_classic_queue_on_one_node_gets_a_history_that_only_its_readers_see() {
    let cluster = start_one();
    fill(&cluster, "q", &table! {}, &["job"]);
    let api = cluster.api(0);
    assert_eq!(api.put("queues/%2F/q/settings", &json!({"history-length": 9})).status, 200);
    until("the queue is converted", || {
        api.get("health/checks/new-quorum-queue-replicas-have-finished-initial-sync").status == 200
    });
    assert_eq!(cluster.channel(0).await_get(1, "q").text(), "job");
    assert_eq!(record(&cluster, 0, "job")["outcome"], "acknowledged");

    api.put("users/ada", &json!({"password": "secret", "tags": "management"}));
    api.put("permissions/%2F/ada", &json!({"configure": ".*", "write": ".*", "read": "^other$"}));
    assert_eq!(api.login("ada", "secret").get_json("find/%2F?term=job")["settled"], json!([]));
}

#[test]
fn the_standby_of_a_stream_continues_where_the_active_consumer_stopped() {
    let cluster = ClusterBuilder::new().start();
    fill(&cluster, "s", &table! { "x-queue-type" => "stream" }, &["a", "b", "c"]);
    let arguments = table! { "x-stream-offset" => "first", "x-single-active-consumer" => true };
    let [mut active, mut standby] = [1, 2].map(|node| {
        let mut client = cluster.channel(node);
        client.qos(1, 10, false).unwrap();
        client.consume_with(1, "s", "billing", 0, &arguments).unwrap();
        client
    });
    let seen = active.await_deliveries(1, 3).unwrap();
    active.ack(1, seen[1].tag, true).unwrap();
    active.close().unwrap();
    assert_eq!(standby.await_delivery(1).unwrap().text(), "c");
}
