//! The clients of the `soak` scenario.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use e2e::client::confirms::Confirms;
use e2e::client::topology::{DURABLE, EXCLUSIVE};
use e2e::cluster::{Cluster, channel_with_timeout, quorum_arguments};
use e2e::content::Properties;
use e2e::http::Api;
use e2e::mqtt::{self, QoS};
use e2e::{pair, stomp, table};
use serde_json::json;

pub(super) const BODY_SIZE: usize = 4096;
/// How long a client waits for a response or a message before it moves to the next node.
pub(super) const TIMEOUT: Duration = Duration::from_secs(4);
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);
const RECONNECT_DELAY: Duration = Duration::from_millis(300);
const RETAINED_TOPICS: usize = 100;
const SESSION_EXPIRY_SECONDS: u32 = 3600;

/// Uses one node until it fails or the work is done, and is then called with the next node.
type Client = fn(&Flow, &Endpoints) -> Outcome;
type Outcome = Result<(), Failure>;

const FLOWS: [(&str, &[Client]); 12] = [
    ("classic", &[publish_amqp, consume_amqp]),
    ("priority", &[publish_amqp, consume_amqp]),
    ("stream", &[publish_amqp, consume_amqp]),
    ("delayed", &[publish_amqp, consume_amqp]),
    ("ttl", &[publish_amqp, consume_amqp]),
    ("shovel", &[publish_amqp, consume_amqp]),
    ("stomp", &[publish_stomp, consume_stomp]),
    ("mqtt", &[publish_mqtt, consume_mqtt]),
    ("retained", &[update_retained]),
    ("wills", &[trigger_will]),
    ("exclusive", &[use_exclusive_queues]),
    ("http", &[poll_http]),
];

/// The error of any protocol's client.
struct Failure(String);

impl<E: Debug> From<E> for Failure {
    fn from(error: E) -> Self {
        Self(format!("{error:?}"))
    }
}

struct Endpoints {
    amqp: SocketAddr,
    mqtt: SocketAddr,
    stomp: SocketAddr,
    http: SocketAddr,
    metrics: SocketAddr,
}

impl Endpoints {
    fn mqtt_options(&self, client_id: &str) -> mqtt::Options {
        mqtt::Options::new(self.mqtt, client_id).timeout(TIMEOUT)
    }
}

/// Numbered messages or requests that take one path through the cluster.
#[derive(Default)]
pub(super) struct Flow {
    pub(super) name: &'static str,
    clients: &'static [Client],
    is_publishing: AtomicBool,
    ledger: Mutex<Ledger>,
}

#[derive(Default)]
pub(super) struct Ledger {
    last_number: usize,
    pub(super) confirmed: usize,
    pub(super) received: BTreeSet<usize>,
    /// Confirmed, but not yet received.
    pub(super) missing: BTreeSet<usize>,
    pub(super) last_error: String,
}

impl Flow {
    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the next message is due and returns its number, unless publishing has stopped.
    fn next_number(&self) -> Option<usize> {
        thread::sleep(PUBLISH_INTERVAL);
        let mut ledger = self.ledger();
        ledger.last_number += 1;
        self.is_publishing.load(Ordering::Relaxed).then_some(ledger.last_number)
    }

    fn confirm(&self, number: usize) {
        let mut ledger = self.ledger();
        ledger.confirmed += 1;
        if !ledger.received.contains(&number) {
            ledger.missing.insert(number);
        }
    }

    fn receive(&self, number: usize) {
        let mut ledger = self.ledger();
        ledger.received.insert(number);
        ledger.missing.remove(&number);
    }
}

pub(super) struct Flows {
    pub(super) flows: [Flow; FLOWS.len()],
    nodes: [Endpoints; 3],
}

impl Flows {
    /// Declares the topology through n0, including the queues `quorum` and `q` (paired).
    pub(super) fn declare(cluster: &Cluster) -> Self {
        let nodes = std::array::from_fn(|node| Endpoints {
            amqp: cluster.amqp(node),
            mqtt: cluster.listener(node, "mqtt"),
            stomp: cluster.listener(node, "stomp"),
            http: cluster.nodes[node].http,
            metrics: cluster.nodes[node].metrics,
        });
        if let Err(Failure(error)) = declare_topology(cluster).and(create_session(&nodes[0])) {
            panic!("failed to declare the topology: {error}");
        }
        let flows = FLOWS.map(|(name, clients)| Flow { name, clients, ..Flow::default() });
        Self { flows, nodes }
    }

    /// Runs all clients until `body` returns.
    pub(super) fn run<T>(&self, body: impl FnOnce() -> T) -> T {
        let is_running = &AtomicBool::new(true);
        thread::scope(|scope| {
            for (index, flow) in self.flows.iter().enumerate() {
                flow.is_publishing.store(true, Ordering::Relaxed);
                for (offset, client) in flow.clients.iter().enumerate() {
                    let nodes = self.nodes.iter().cycle().skip(index + offset);
                    scope.spawn(move || {
                        for node in nodes.take_while(|_| is_running.load(Ordering::Relaxed)) {
                            if let Err(Failure(error)) = client(flow, node) {
                                flow.ledger().last_error = error;
                            }
                            thread::sleep(RECONNECT_DELAY);
                        }
                    });
                }
            }
            // The scope waits for the clients even after a panic.
            let result = catch_unwind(AssertUnwindSafe(body));
            self.stop_publishing();
            is_running.store(false, Ordering::Relaxed);
            result.unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    pub(super) fn stop_publishing(&self) {
        for flow in &self.flows {
            flow.is_publishing.store(false, Ordering::Relaxed);
        }
    }

    /// Fails if a confirmed message is missing, a queue has a backlog or a temporary queue remains.
    pub(super) fn check_consumed(&self, cluster: &Cluster) -> Result<(), String> {
        if let Some(flow) = self.flows.iter().find(|flow| !flow.ledger().missing.is_empty()) {
            return Err(format!("{} has not delivered all confirmed messages", flow.name));
        }
        let queues = cluster.api(0).get_json("queues");
        for queue in queues.as_array().expect("the listing is an array") {
            let (name, messages) = (&queue["name"], &queue["messages"]);
            let keeps_messages = name == "stream" || name == "amq.mqtt.retained";
            if queue["durable"] == false || (*messages != 0 && !keeps_messages) {
                return Err(format!("queue {name} remains with {messages} messages"));
            }
        }
        Ok(())
    }
}

/// An AMQP flow enters through the exchange and leaves through the queue that have its name.
fn declare_topology(cluster: &Cluster) -> Outcome {
    let put = |path: &str, body| {
        let response = cluster.api(0).put(path, &body);
        assert_eq!(response.status, 201, "PUT {path}: {}", response.text());
    };
    put("journals/j", json!({ "node": "n0", "backup": "n1" }));
    pair::await_in_sync(cluster, 0);
    let mut client = cluster.channel(0);
    client.declare_queue(1, "q", DURABLE, &table! { "x-journal" => "j" })?;
    for queue in ["quorum", "stomp", "ttl", "shovel"] {
        client.declare_queue(1, queue, DURABLE, &quorum_arguments())?;
    }
    let stream = table! { "x-queue-type" => "stream", "x-max-length-bytes" => 4_000_000 };
    let expiring = table! {
        "x-queue-type" => "quorum",
        "x-message-ttl" => 1000,
        "x-dead-letter-exchange" => "",
        "x-dead-letter-routing-key" => "ttl",
    };
    for (exchange, queue, arguments) in [
        ("classic", "classic", table! {}),
        ("priority", "priority", table! { "x-max-priority" => 4 }),
        ("stream", "stream", stream),
        ("delayed", "delayed", quorum_arguments()),
        ("ttl", "ttl.source", expiring),
        ("shovel", "shovel.source", quorum_arguments()),
    ] {
        let (kind, exchange_arguments) = match exchange {
            "delayed" => ("x-delayed-message", table! { "x-delayed-type" => "fanout" }),
            _ => ("fanout", table! {}),
        };
        client.declare_exchange(1, exchange, kind, DURABLE, &exchange_arguments)?;
        client.declare_queue(1, queue, DURABLE, &arguments)?;
        client.bind(1, queue, exchange, "", &table! {})?;
    }
    let shovel = json!({
        "src-uri": "amqp://", "src-queue": "shovel.source",
        "dest-uri": "amqp://", "dest-queue": "shovel",
    });
    put("parameters/shovel/%2F/soak", json!({ "value": shovel }));
    Ok(())
}

fn format_body(number: usize) -> String {
    format!("{number:<BODY_SIZE$}")
}

fn parse_body(body: &[u8]) -> Result<usize, Failure> {
    Ok(std::str::from_utf8(body)?.trim_end().parse()?)
}

fn publish_amqp(flow: &Flow, node: &Endpoints) -> Outcome {
    let mut client = channel_with_timeout(node.amqp, TIMEOUT)?;
    client.confirm_select(1)?;
    let mut confirms = Confirms::default();
    for (sent, number) in (1..).zip(std::iter::from_fn(|| flow.next_number())) {
        let properties = Properties {
            priority: Some(u8::try_from(number % 5)?),
            headers: Some(table! { "x-delay" => i32::try_from(number % 20 * 100)? }),
            ..Properties::persistent()
        };
        client.publish(1, flow.name, "", &properties, format_body(number))?;
        client.await_confirms(1, &mut confirms, sent)?;
        if confirms.acked().contains(&(sent as u64)) {
            flow.confirm(number);
        }
        confirms.prune();
    }
    Ok(())
}

fn consume_amqp(flow: &Flow, node: &Endpoints) -> Outcome {
    let mut client = channel_with_timeout(node.amqp, TIMEOUT)?;
    let arguments = match flow.name {
        "stream" => {
            table! { "x-stream-offset" => "first", "x-stream-automatic-offset-tracking" => true }
        }
        _ => table! {},
    };
    client.qos(1, 100, false)?;
    client.consume_with(1, flow.name, "soak", 0, &arguments)?;
    loop {
        let message = client.await_delivery(1)?;
        flow.receive(parse_body(&message.body)?);
        client.ack(1, message.tag, false)?;
    }
}

fn publish_stomp(flow: &Flow, node: &Endpoints) -> Outcome {
    let mut client = stomp::Client::connect_with_timeout(node.stomp, TIMEOUT)?;
    let headers = [("destination", "/amq/queue/stomp"), ("persistent", "true")];
    while let Some(number) = flow.next_number() {
        client.call("SEND", &headers, &format_body(number))?;
        flow.confirm(number);
    }
    Ok(())
}

fn consume_stomp(flow: &Flow, node: &Endpoints) -> Outcome {
    let mut client = stomp::Client::connect_with_timeout(node.stomp, TIMEOUT)?;
    let headers = [("destination", "/amq/queue/stomp"), ("id", "1"), ("ack", "client-individual")];
    client.send("SUBSCRIBE", &headers, "")?;
    loop {
        let frame = client.receive("MESSAGE")?;
        flow.receive(parse_body(frame.body.as_bytes())?);
        client.send("ACK", &[("id", frame.header("ack").unwrap_or_default())], "")?;
    }
}

#[tokio::main(flavor = "current_thread")]
async fn create_session(node: &Endpoints) -> Outcome {
    let mut client = node.mqtt_options("device").session(SESSION_EXPIRY_SECONDS).connect().await?;
    client.subscribe("jobs", QoS::AtLeastOnce).await?;
    Ok(client.disconnect().await?)
}

#[tokio::main(flavor = "current_thread")]
async fn publish_mqtt(flow: &Flow, node: &Endpoints) -> Outcome {
    let mut client = node.mqtt_options("publisher").connect().await?;
    while let Some(number) = flow.next_number() {
        let qos = [QoS::AtLeastOnce, QoS::ExactlyOnce][number % 2];
        if u8::from(client.publish(mqtt::message("jobs", format_body(number), qos)).await?) < 0x80 {
            flow.confirm(number);
        }
    }
    Ok(())
}

/// Resumes the replicated session for about ten seconds.
#[tokio::main(flavor = "current_thread")]
async fn consume_mqtt(flow: &Flow, node: &Endpoints) -> Outcome {
    let mut client = node.mqtt_options("device").session(SESSION_EXPIRY_SECONDS).connect().await?;
    for _ in 0..100 {
        let message = client.next_message().await?;
        flow.receive(parse_body(&message.payload)?);
        client.acknowledge(&message).await?;
    }
    Ok(())
}

/// Reads the last confirmed update, which went through another node, and publishes the next.
#[tokio::main(flavor = "current_thread")]
async fn update_retained(flow: &Flow, node: &Endpoints) -> Outcome {
    let topic = |number| format!("state/{}", number % RETAINED_TOPICS);
    let unread = flow.ledger().missing.last().copied();
    let next = flow.next_number();
    if unread.or(next).is_none() {
        return Ok(());
    }
    let mut client = node.mqtt_options("sensor").v3().connect().await?;
    if let Some(expected) = unread {
        client.subscribe(&topic(expected), QoS::AtLeastOnce).await?;
        // An unconfirmed update can have replaced it.
        if parse_body(&client.consume().await?.payload)? < expected {
            return Err(Failure(format!("the retained update {expected} is missing")));
        }
        flow.receive(expected);
    }
    if let Some(number) = next {
        // MQTT 3 refuses a message by closing the connection.
        client.publish(mqtt::retained(&topic(number), format_body(number))).await?;
        flow.confirm(number);
    }
    Ok(client.disconnect().await?)
}

/// Uses new client IDs and topics each time, to expose state that is kept for them.
#[tokio::main(flavor = "current_thread")]
async fn trigger_will(flow: &Flow, node: &Endpoints) -> Outcome {
    let Some(number) = flow.next_number() else { return Ok(()) };
    let topic = format!("wills/{number}");
    let mut watcher = node.mqtt_options(&format!("watcher-{number}")).connect().await?;
    watcher.subscribe(&topic, QoS::AtLeastOnce).await?;
    let will = mqtt::will(&topic, number.to_string());
    drop(node.mqtt_options(&format!("dying-{number}")).will(will).connect().await?);
    flow.receive(parse_body(&watcher.consume().await?.payload)?);
    Ok(watcher.disconnect().await?)
}

/// Leaves a message unacknowledged on each of three channels. Every other connection ends abruptly.
fn use_exclusive_queues(flow: &Flow, node: &Endpoints) -> Outcome {
    let Some(number) = flow.next_number() else { return Ok(()) };
    let mut client = channel_with_timeout(node.amqp, TIMEOUT)?;
    let queue = client.declare_queue(1, "", EXCLUSIVE, &table! {})?.name;
    client.bind(1, &queue, "amq.direct", &queue, &table! {})?;
    for channel in 2..5 {
        client.open_channel(channel)?;
        client.consume(channel, &queue, "")?;
        client.publish(1, "amq.direct", &queue, &Properties::default(), format_body(number))?;
        client.await_delivery(channel)?;
        client.close_channel(channel)?;
    }
    flow.receive(number);
    if number.is_multiple_of(2) {
        client.close()?;
    }
    Ok(())
}

fn poll_http(flow: &Flow, node: &Endpoints) -> Outcome {
    let Some(number) = flow.next_number() else { return Ok(()) };
    let requests = [
        (node.http, "/api/overview"),
        (node.http, "/api/queues"),
        (node.http, "/api/connections"),
        (node.metrics, "/metrics"),
        (node.metrics, "/metrics/per-object"),
    ];
    let (address, path) = requests[number % requests.len()];
    let status = Api::new(address).request("GET", path, None)?.status;
    if status != 200 {
        return Err(Failure(format!("GET {path} returned {status}")));
    }
    flow.receive(number);
    Ok(())
}
