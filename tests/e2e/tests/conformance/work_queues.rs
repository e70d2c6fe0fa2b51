//! Back-off, delivery limits, pausing and deletion, for each queue type that has them and each way
//! of receiving messages.
//!
//! A body such as `a1` is the first message with the key `a`. Times are checked only against lower
//! bounds, which hold on a machine of any speed.

mod groups;

use std::time::{Duration, Instant};

use e2e::client::Client;
use e2e::client::topology::DURABLE;
use e2e::cluster::{Cluster, ClusterBuilder, quorum_arguments};
use e2e::codec::{self, Table};
use e2e::content::{Delivery, Properties};
use e2e::ctl::leveretctl;
use e2e::node::Node;
use e2e::pair::start_pair;
use e2e::wait::{until, until_equal, until_some};
use e2e::{stomp, table};
use serde_json::{Value, json};

use super::{put, set_policy};

/// A way of receiving messages.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Via {
    Consumer,
    Get,
    Stomp,
    Shovel,
}

impl Via {
    const ALL: [Self; 4] = [Self::Consumer, Self::Get, Self::Stomp, Self::Shovel];
    /// Those with which the test decides when and how a message is settled.
    const MANUAL: [Self; 3] = [Self::Consumer, Self::Get, Self::Stomp];

    /// The value of `waiting_for` at a rate limit, which is `reason` only while a consumer waits.
    fn at_rate(self, reason: &str) -> &str {
        if self == Self::Get { "consumers" } else { reason }
    }
}

/// A received message.
struct Job {
    body: String,
    /// The delivery tag, or STOMP's `ack` header.
    tag: String,
}

enum Worker {
    Consumer(Client),
    /// Polls the named queue.
    Get(Client, String),
    Stomp(stomp::Client),
}

impl Worker {
    fn receive(&mut self) -> Job {
        let delivery = match self {
            Self::Consumer(client) => client.await_delivery(1).unwrap(),
            Self::Get(client, queue) => client.await_get_unacked(1, queue),
            Self::Stomp(client) => {
                let frame = client.receive("MESSAGE").unwrap();
                return Job { tag: frame.header("ack").unwrap().to_owned(), body: frame.body };
            }
        };
        Job { body: delivery.text(), tag: delivery.tag.to_string() }
    }

    /// Receives `bodies` in this order, and leaves them unacknowledged.
    #[track_caller]
    fn expect<const N: usize>(&mut self, bodies: [&str; N]) -> [Job; N] {
        let jobs = bodies.map(|_| self.receive());
        assert_eq!(jobs.each_ref().map(|job| job.body.as_str()), bodies);
        jobs
    }

    fn ack(&mut self, job: &Job) {
        match self {
            Self::Consumer(client) | Self::Get(client, _) => {
                client.ack(1, job.tag.parse().unwrap(), false).unwrap();
                client.flush().unwrap();
            }
            Self::Stomp(client) => client.send("ACK", &[("id", job.tag.as_str())], "").unwrap(),
        }
    }

    fn requeue(&mut self, job: &Job) {
        match self {
            Self::Consumer(client) | Self::Get(client, _) => {
                client.nack(1, job.tag.parse().unwrap(), false, true).unwrap();
                client.flush().unwrap();
            }
            Self::Stomp(client) => client.send("NACK", &[("id", job.tag.as_str())], "").unwrap(),
        }
    }
}

/// A cluster whose queues are declared on the first node.
struct Fixture {
    cluster: Cluster,
    /// The node that clients use.
    node: usize,
    /// The arguments that select the type of the queues.
    kind: Table,
}

impl Fixture {
    fn client(&self) -> Client {
        self.cluster.channel(self.node)
    }

    fn declare(&self, queue: &str, arguments: &Table) {
        eprintln!("testing with queue {queue}");
        let arguments = Table(self.kind.0.iter().chain(&arguments.0).cloned().collect());
        self.cluster.channel(0).declare_queue(1, queue, DURABLE, &arguments).unwrap();
        self.cluster.await_depth(self.node, queue, 0);
    }

    /// Publishes pairs of a key and a body, and returns the positions, from 1, of the nacked ones.
    fn publish_keyed(&self, queue: &str, messages: &[(Option<&str>, &str)]) -> Vec<u64> {
        let mut client = self.client();
        client.confirm_select(1).unwrap();
        for &(key, body) in messages {
            let headers = key.map(|key| table! { "key" => key });
            let properties = Properties { headers, ..Properties::persistent() };
            client.publish(1, "", queue, &properties, body).unwrap();
        }
        client.collect_confirms(1, messages.len()).unwrap().nacked()
    }

    fn publish(&self, queue: &str, bodies: &[&str]) {
        let messages: Vec<_> = bodies.iter().map(|body| (Some(&body[..1]), *body)).collect();
        let nacked = self.publish_keyed(queue, &messages);
        assert!(nacked.is_empty(), "{queue} refused {nacked:?}");
    }

    fn stomp(&self) -> stomp::Client {
        stomp::Client::connect(self.cluster.listener(self.node, "stomp")).unwrap()
    }

    /// Returns once the worker has subscribed. That of a shovel consumes from its destination.
    fn worker(&self, queue: &str, via: Via) -> Worker {
        let mut client = self.client();
        let worker = match via {
            Via::Consumer => {
                client.consume(1, queue, "").unwrap();
                return Worker::Consumer(client);
            }
            Via::Get => return Worker::Get(client, queue.to_owned()),
            Via::Stomp => {
                let (mut client, source) = (self.stomp(), format!("/amq/queue/{queue}"));
                let headers =
                    [("destination", source.as_str()), ("id", "1"), ("ack", "client-individual")];
                client.send("SUBSCRIBE", &headers, "").unwrap();
                Worker::Stomp(client)
            }
            Via::Shovel => {
                let destination = format!("{queue}-out");
                client.declare_queue(1, &destination, DURABLE, &table! {}).unwrap();
                let value = json!({
                    "src-uri": "amqp://", "src-queue": queue,
                    "dest-uri": "amqp://", "dest-queue": destination,
                });
                let path = format!("parameters/shovel/%2F/{queue}");
                put(&self.cluster, &path, &json!({ "value": value }));
                self.worker(&destination, Via::Consumer)
            }
        };
        until("the worker has subscribed", || {
            client.inspect_queue(1, queue).unwrap().consumers > 0
        });
        worker
    }

    /// Waits until the queue's object in the HTTP API has `expected` at a JSON pointer.
    fn await_field(&self, queue: &str, pointer: &str, expected: impl Into<Value>) {
        until_equal(&format!("{queue} reports {pointer}"), &Some(expected.into()), || {
            self.cluster.queue_info(self.node, queue).pointer(pointer).cloned()
        });
    }

    /// Checks that exactly `ready` messages wait for `reason`, and that no other client gets one.
    fn assert_waiting(&self, queue: &str, ready: u32, reason: &str) {
        self.cluster.await_depth(self.node, queue, ready);
        self.await_field(queue, "/messages_ready", ready);
        self.await_field(queue, "/waiting_for", reason);
        assert_eq!(self.client().get(1, queue, false).unwrap(), None, "{queue}");
    }

    /// Runs `leveretctl` and returns its output.
    fn ctl(&self, arguments: &[&str]) -> String {
        let output = leveretctl(&self.cluster.api(self.node), arguments);
        assert_eq!(output.code, 0, "{output:?}");
        output.stdout
    }

    fn kill_and_restart(&mut self) {
        self.cluster.nodes.iter_mut().for_each(Node::kill);
        self.cluster.nodes.iter_mut().for_each(Node::spawn);
        self.cluster.await_formed();
    }

    fn assert_refuses_groups(&self) {
        let mut arguments = self.kind.clone();
        arguments.insert("x-group-by", "header:key");
        let error = self.client().declare_queue(1, "grouped", DURABLE, &arguments).unwrap_err();
        let (code, text) = error.reply().unwrap();
        assert!(code == 406 && text.contains("x-group-by"), "{error:?}");
    }
}

fn builder() -> ClusterBuilder {
    ClusterBuilder::new().listeners(&["stomp"])
}

#[track_caller]
fn assert_took_at_least(started: Instant, millis: u128) {
    // The broker's clock counts whole milliseconds.
    let elapsed = started.elapsed();
    assert!(elapsed.as_millis() + 2 >= millis, "took {elapsed:?} instead of {millis} ms");
}

fn back_off_grows_and_ends_at_the_delivery_limit(fixture: &Fixture, via: Via) {
    let queue = &format!("retry-{via:?}");
    let arguments = table! {
        "x-delayed-retry-min" => 20, "x-delayed-retry-max" => 250,
        "x-delayed-retry-multiplier" => 4, "x-delayed-retry-jitter" => 0, "x-delivery-limit" => 3,
        "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "dead",
    };
    fixture.declare(queue, &arguments);
    fixture.publish(queue, &["a1"]);
    let started = Instant::now();
    let mut worker = fixture.worker(queue, via);
    for total_delay in [0, 20, 20 + 80, 20 + 80 + 250] {
        let [job] = worker.expect(["a1"]);
        assert_took_at_least(started, total_delay);
        worker.requeue(&job);
    }
    let dead = fixture.client().await_get(1, "dead").properties;
    let header = |name: &str| dead.header(name).and_then(codec::Value::as_str);
    assert_eq!(header("x-first-death-reason"), Some("delivery_limit"));
    assert_eq!(header("x-first-death-queue"), Some(queue.as_str()));
    fixture.await_field(queue, "/messages", 0);
}

fn only_the_job_that_ends_its_worker_reaches_the_limit(fixture: &Fixture, via: Via) {
    let queue = &format!("crash-{via:?}");
    let arguments = table! {
        "x-delivery-limit" => 2, "x-dead-letter-exchange" => "", "x-dead-letter-routing-key" => "dead",
    };
    fixture.declare(queue, &arguments);
    fixture.publish(queue, &["a1", "a2", "a3"]);
    // Each worker is dropped with what it has received.
    fixture.worker(queue, via).expect(["a1", "a2", "a3"]);
    let mut finished = 0;
    for _ in 0..2 {
        fixture.cluster.await_depth(fixture.node, queue, 3 - finished);
        let mut worker = fixture.worker(queue, via);
        while let Some(job) = Some(worker.receive()).filter(|job| job.body != "a1") {
            worker.ack(&job);
            finished += 1;
        }
    }
    assert_eq!(fixture.client().await_get(1, "dead").text(), "a1");
    let mut worker = fixture.worker(queue, via);
    for _ in finished..2 {
        let job = worker.receive();
        worker.ack(&job);
    }
    fixture.await_field(queue, "/messages", 0);
}

fn clean_stop_delays_no_job(fixture: &Fixture) {
    let arguments = table! {
        "x-delayed-retry-min" => 600_000, "x-delayed-retry-max" => 600_000,
        "x-delayed-retry-multiplier" => 2,
    };
    fixture.declare("stop", &arguments);
    fixture.publish("stop", &["a1", "a2", "a3"]);
    let mut client = fixture.client();
    client.consume(1, "stop", "worker").unwrap();
    let jobs = client.await_deliveries(1, 3).unwrap();
    client.cancel(1, "worker").unwrap();
    client.nack(1, jobs[1].tag, false, true).unwrap();
    client.ack(1, jobs[0].tag, false).unwrap();
    client.close().unwrap();
    fixture.worker("stop", Via::Consumer).expect(["a2", "a3"]);
}

fn lowest_max_unacked_applies(fixture: &Fixture, via: Via) {
    let queue = &format!("unacked-{via:?}");
    set_policy(&fixture.cluster, "policies", queue, &json!({ "max-unacked": 2 }));
    fixture.declare(queue, &table! { "x-max-unacked" => 3 });
    fixture.publish(queue, &["a1", "a2", "a3", "a4", "a5"]);
    let mut worker = fixture.worker(queue, via);
    let [first, _] = worker.expect(["a1", "a2"]);
    fixture.assert_waiting(queue, 3, "max_unacked");
    worker.ack(&first);
    worker.expect(["a3"]);
    fixture.assert_waiting(queue, 2, "max_unacked");
    set_policy(&fixture.cluster, "policies", queue, &json!({ "max-unacked": 100 }));
    worker.expect(["a4"]);
    fixture.assert_waiting(queue, 1, "max_unacked");
}

fn rate_spaces_deliveries(fixture: &Fixture, via: Via) {
    let (queue, bodies) = (&format!("rate-{via:?}"), ["a1", "a2", "a3", "a4"]);
    fixture.declare(queue, &table! { "x-delivery-rate" => "10/s" });
    fixture.publish(queue, &bodies);
    let started = Instant::now();
    fixture.worker(queue, via).expect(bodies);
    // A delivery may be 20 ms early.
    assert_took_at_least(started, 3 * 100 - 20);
}

fn pause_and_rate_change_while_a_worker_waits(fixture: &Fixture, via: Via) {
    let queue = &format!("pause-{via:?}");
    let set_rate = |rate: &str| {
        let definition = json!({ "delivery-rate": rate, "delivery-burst": 3 });
        set_policy(&fixture.cluster, "policies", queue, &definition);
    };
    let request = |action: &str| {
        let path = format!("queues/%2F/{queue}/{action}");
        let response = fixture.cluster.api(fixture.node).call("PUT", &path, None);
        assert!(response.status < 300, "{path}: {}", response.text());
    };
    set_rate("1/h");
    fixture.declare(queue, &table! {});
    fixture.publish(queue, &["a1", "a2"]);
    let mut holder = fixture.worker(queue, Via::Get);
    let [held] = holder.expect(["a1"]);
    request("pause");
    fixture.assert_waiting(queue, 1, "paused");

    // Subscribing, publishing and settling continue.
    let mut worker = fixture.worker(queue, via);
    fixture.publish(queue, &["a3", "a4", "a5"]);
    holder.ack(&held);
    fixture.await_field(queue, "/messages_unacknowledged", 0);
    fixture.assert_waiting(queue, 4, "paused");

    // The first message has used a third of the burst.
    request("resume");
    worker.expect(["a2", "a3"]);
    fixture.assert_waiting(queue, 2, via.at_rate("rate"));
    set_rate("1000/s");
    worker.expect(["a4", "a5"]);
}

fn pause_and_deletions_survive_a_restart(fixture: &mut Fixture) {
    let queue = "restarted";
    let arguments = table! {
        "x-delayed-retry-min" => 3_600_000, "x-delayed-retry-max" => 3_600_000,
        "x-delayed-retry-multiplier" => 2,
    };
    fixture.declare(queue, &arguments);
    fixture.publish(queue, &["a1", "a2", "a3", "a4", "a5"]);
    let (api, path) = (fixture.cluster.api(fixture.node), format!("queues/%2F/{queue}/messages"));
    let page = api.get_json(&path);
    let id = |index: usize| page["items"][index]["id"].as_str().unwrap();
    let mut worker = fixture.worker(queue, Via::Get);
    let [failed] = worker.expect(["a1"]);
    worker.requeue(&failed);
    fixture.await_field(queue, "/messages_delayed", 1);
    fixture.ctl(&["pause_queue", queue]);
    let response = api.post(&format!("{path}/delete"), &json!({ "ids": [id(0), id(2)] }));
    assert_eq!(response.json()["deleted"], 2, "{}", response.text());
    fixture.ctl(&["delete_messages", queue, "--ids", id(4)]);
    // Its confirm shows that the deletions are on disk.
    fixture.publish(queue, &["a6"]);
    fixture.assert_waiting(queue, 3, "paused");

    fixture.kill_and_restart();
    fixture.assert_waiting(queue, 3, "paused");
    fixture.await_field(queue, "/paused", true);
    fixture.ctl(&["resume_queue", queue]);
    fixture.await_field(queue, "/waiting_for", "consumers");
    let messages = fixture.client().drain_queue(1, queue).unwrap();
    assert_eq!(messages.iter().map(Delivery::text).collect::<Vec<_>>(), ["a2", "a4", "a6"]);
    fixture.await_field(queue, "/messages", 0);
}

fn limits_apply(mut fixture: Fixture) {
    if fixture.kind != quorum_arguments() {
        fixture.assert_refuses_groups();
    }
    fixture.declare("dead", &table! {});
    for via in Via::MANUAL {
        back_off_grows_and_ends_at_the_delivery_limit(&fixture, via);
        lowest_max_unacked_applies(&fixture, via);
    }
    for via in [Via::Consumer, Via::Stomp] {
        only_the_job_that_ends_its_worker_reaches_the_limit(&fixture, via);
    }
    clean_stop_delays_no_job(&fixture);
    for via in Via::ALL {
        rate_spaces_deliveries(&fixture, via);
        pause_and_rate_change_while_a_worker_waits(&fixture, via);
    }
    pause_and_deletions_survive_a_restart(&mut fixture);
}

#[test]
fn limits_apply_to_a_local_classic_queue() {
    limits_apply(Fixture { cluster: builder().size(1).start(), node: 0, kind: table! {} });
}

#[test]
fn limits_apply_to_a_remote_classic_queue() {
    limits_apply(Fixture { cluster: builder().size(2).start(), node: 1, kind: table! {} });
}

#[test]
fn limits_apply_to_a_paired_queue() {
    let kind = table! { "x-journal" => "j" };
    limits_apply(Fixture { cluster: start_pair(builder()), node: 1, kind });
}

#[test]
fn limits_apply_to_a_quorum_queue() {
    limits_apply(Fixture { cluster: builder().start(), node: 1, kind: quorum_arguments() });
}

#[test]
fn paused_quorum_queue_logs_nothing_and_hibernates() {
    let cluster = builder().set("quorum_queue.hibernate_after", "500ms").start();
    let (fixture, queue) = (Fixture { cluster, node: 1, kind: quorum_arguments() }, "paused");
    // Both rates would need ticks if the queue were not paused.
    let arguments = table! {
        "x-delivery-rate" => "100/s", "x-group-by" => "header:key", "x-group-rate" => "100/s",
    };
    fixture.declare(queue, &arguments);
    fixture.publish(queue, &["a1", "b1"]);
    fixture.ctl(&["pause_queue", queue]);
    fixture.assert_waiting(queue, 2, "paused");
    let mut worker = fixture.worker(queue, Via::Consumer);
    let members = || {
        let status = fixture.cluster.api(0).get_json("queues/quorum/%2F/paused/status");
        [0, 1, 2].map(|row: usize| {
            (status[row]["Hibernated"] == true, status[row]["Last Log Index"].as_u64())
        })
    };
    let before = until_some("all members hibernate", || {
        Some(members()).filter(|members| members.iter().all(|(is_hibernated, _)| *is_hibernated))
    });
    // No event marks the absence of ticks.
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(members(), before);
    fixture.ctl(&["resume_queue", queue]);
    worker.expect(["a1", "b1"]);
}
