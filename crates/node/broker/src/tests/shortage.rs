//! A node that is short of memory or disk space, and the queues that it marks as the cause.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use admin_api::AdminApi;
use admin_api::links::StoredShovel;
use amq_protocol_types::{AMQPValue, FieldTable};
use client_api::request::{
    Binding, Consume, Delivery, Event, ExchangeDeclare, Flow, Outcome, Publish, PublishOptions,
    QueueDeclare, Request,
};
use client_api::session::ClientSession;
use config::{Config, MemoryLimit};
use message::properties::Properties;
use metadata::command::Command;
use metadata::objects::policy::{ApplyTo, Policy};
use metadata::store::{KvStore, MemoryStore, StoreError};
use model::flow::{FlowCause, FlowReason};
use model::message::Message;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::fixture::{Client, Fixture, queue, until, with_argument};
use crate::admin::AdminBackend;
use crate::limits::ResourceLimits;
use crate::node::Node;
use crate::platform::{Platform, System};

const MIB: u64 = 1 << 20;
const MEMORY_LIMIT: u64 = 64 * MIB;
const DISK_FREE_LIMIT: u64 = 256 * MIB;
const AMPLE_SPACE: u64 = 1 << 40;
const MESSAGE_BYTES: usize = 128 << 10;
/// A queue with this many messages is named as a cause.
const NAMED_MESSAGES: u64 = 4;
/// A queue that has grown to this many messages is marked.
const MARKED_MESSAGES: u64 = 20;
const TIMEOUT: Duration = Duration::from_secs(30);

/// A machine whose usage is set by the test.
#[derive(Debug)]
struct Host {
    resident: AtomicU64,
    disk_free: AtomicU64,
}

impl Platform for Host {
    fn open_store(&self, _: &Path) -> Result<Arc<dyn KvStore>, StoreError> {
        Ok(Arc::new(MemoryStore::new()))
    }

    fn resource_limits(&self, config: &Config) -> ResourceLimits {
        System.resource_limits(config)
    }

    fn resident_bytes(&self) -> io::Result<u64> {
        Ok(self.resident.load(Ordering::Relaxed))
    }

    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        Ok(self.disk_free.load(Ordering::Relaxed))
    }

    fn has_unix_sockets(&self) -> bool {
        false
    }
}

/// A node with one client.
struct Scenario {
    client: Client,
    fixture: Fixture,
    host: &'static Host,
}

impl Scenario {
    async fn start(queues: Vec<QueueDeclare>) -> Self {
        let host = Host { resident: AtomicU64::new(0), disk_free: AtomicU64::new(AMPLE_SPACE) };
        let host: &'static Host = Box::leak(Box::new(host));
        let fixture = Fixture::start_on(host, |config| {
            config.memory.limit = MemoryLimit::Bytes(MEMORY_LIMIT);
            config.disk.free_limit = DISK_FREE_LIMIT;
            config.journal.segment_size = MIB;
        });
        let fixture = Box::pin(fixture).await;
        let mut client = fixture.client().await;
        for queue in queues {
            client.declare(queue).await;
        }
        Self { client, fixture, host }
    }

    fn node(&self) -> &Arc<Node> {
        &self.fixture.running.node
    }

    /// Takes the steps of a connection. Returns whether the message was confirmed or nacked, or why
    /// it must wait.
    async fn offer(&mut self, publish: Publish) -> Result<bool, FlowCause> {
        let gateway = &mut self.client.gateway;
        if !gateway.can_publish_at_once(&publish)
            && let Some(hold) = gateway.hold(&publish).await
        {
            return Err(hold.cause);
        }
        gateway.authorize_and_publish(publish).await.unwrap();
        gateway.end_of_batch();
        loop {
            let events = timeout(TIMEOUT, self.client.mailbox().recv()).await;
            let events = events.expect("the publish is confirmed");
            if let Some((_, nack)) = events.iter().find_map(Event::confirm) {
                return Ok(nack.is_none());
            }
        }
    }

    /// Fills `queues` until the node has marked them for `reason`.
    async fn mark(&mut self, queues: &[&str], reason: FlowReason) {
        let is_persistent = reason == FlowReason::DiskShortage;
        for queue in queues {
            for _ in 0..NAMED_MESSAGES {
                let properties = Properties {
                    delivery_mode: Some(1 + u8::from(is_persistent)),
                    ..Properties::default()
                };
                let publish = publish_with("", queue, &properties, &vec![0; MESSAGE_BYTES]);
                assert_eq!(self.offer(publish).await, Ok(true));
            }
        }
        if is_persistent {
            self.host.disk_free.store(DISK_FREE_LIMIT + MIB, Ordering::Relaxed);
        } else {
            self.host.resident.store(MEMORY_LIMIT - MIB, Ordering::Relaxed);
        }
        // Growth counts from the first measurement.
        self.await_reported(queues, false).await;
        for queue in queues {
            for _ in NAMED_MESSAGES..MARKED_MESSAGES {
                self.client.publish(queue, is_persistent, &vec![0; MESSAGE_BYTES]);
            }
            assert_eq!(self.ready(queue).await, MARKED_MESSAGES);
        }
        self.await_reported(queues, true).await;
    }

    async fn await_reported(&self, queues: &[&str], is_held: bool) {
        let reported = || self.node().filling_queues.lock().clone();
        let is_reported =
            |name: &&str| reported().iter().any(|it| it.name == *name && it.is_held == is_held);
        assert!(until(async || queues.iter().all(is_reported)).await, "{:?}", reported());
    }

    async fn await_holds(&self, has_holds: bool) {
        assert!(until(async || self.node().resource_alarms.may_hold_queues() == has_holds).await);
    }

    async fn end_shortage(&self) {
        self.host.resident.store(0, Ordering::Relaxed);
        self.host.disk_free.store(AMPLE_SPACE, Ordering::Relaxed);
        self.await_holds(false).await;
    }

    async fn ready(&self, queue: &str) -> u64 {
        self.fixture.view(queue).await.ready
    }

    async fn await_ready(&self, queue: &str, count: u64) {
        assert!(until(async || self.ready(queue).await == count).await, "{queue}");
    }

    async fn next_delivery(&mut self, queue: &str) -> Delivery {
        assert!(until(async || self.ready(queue).await > 0).await, "no message reaches {queue}");
        self.client.get(queue).await.expect("a message is ready")
    }

    async fn bind(&mut self, queue: &str, exchange: &str, key: &str) {
        let binding = Binding {
            channel: 1,
            source: exchange.into(),
            destination: queue.into(),
            to_queue: true,
            routing_key: key.into(),
            arguments: FieldTable::default(),
        };
        self.client.call(Request::Bind(binding)).await;
    }

    async fn submit(&self, command: Command) {
        AdminBackend::new(Arc::clone(self.node())).submit(command, "test").await.unwrap();
    }

    async fn set_policy(&self, queue: &str, key: &str, value: Value) {
        let policy = Policy {
            owner: None,
            vhost: "/".into(),
            name: queue.into(),
            pattern: format!("^{queue}$"),
            apply_to: ApplyTo::Queues,
            definition: [(key.to_owned(), value)].into_iter().collect(),
            priority: 0,
        };
        self.submit(Command::PutPolicy(policy)).await;
    }
}

fn publish_with(exchange: &str, key: &str, properties: &Properties<'_>, body: &[u8]) -> Publish {
    let message = Message::from_parts(exchange, key, &properties.encode(), body);
    Publish { channel: 1, confirm: Some(1), mandatory: false, message, options: None }
}

/// A small persistent message.
fn publish(exchange: &str, key: &str) -> Publish {
    let properties = Properties { delivery_mode: Some(2), ..Properties::default() };
    publish_with(exchange, key, &properties, b"x")
}

fn retained(topic: &str, body: &[u8]) -> Publish {
    let options = Some(Box::new(PublishOptions { retain: true, ..PublishOptions::default() }));
    Publish { options, ..publish_with("amq.topic", topic, &Properties::default(), body) }
}

fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(value.into())
}

fn dead_lettering_to(mut queue: QueueDeclare, target: &str) -> QueueDeclare {
    queue.arguments.insert("x-dead-letter-exchange".into(), text(""));
    queue.arguments.insert("x-dead-letter-routing-key".into(), text(target));
    queue
}

#[tokio::test]
async fn a_mark_holds_only_the_publishes_to_its_queue() {
    for reason in [FlowReason::DiskShortage, FlowReason::MemoryShortage] {
        let mut scenario = Scenario::start(vec![queue("backlog"), queue("other")]).await;
        for queue in ["backlog", "other"] {
            scenario.bind(queue, "amq.fanout", "").await;
        }
        scenario.mark(&["backlog"], reason).await;
        for exchange in ["", "amq.fanout"] {
            let cause = scenario.offer(publish(exchange, "backlog")).await.unwrap_err();
            assert_eq!((cause.reason, cause.queue.as_deref()), (reason, Some("backlog")));
        }
        assert_eq!(scenario.offer(publish("", "other")).await, Ok(true));
        assert_eq!(scenario.ready("other").await, 1, "a held fan-out waits as a whole");
        assert!(!scenario.node().resource_alarms.has_alarm());

        scenario.end_shortage().await;
        assert_eq!(scenario.offer(publish("amq.fanout", "")).await, Ok(true));
    }
}

#[tokio::test]
async fn a_worker_that_publishes_results_ends_the_mark_of_its_queue() {
    let mut scenario = Scenario::start(vec![queue("jobs"), queue("results")]).await;
    scenario.mark(&["jobs"], FlowReason::DiskShortage).await;
    for _ in 0..MARKED_MESSAGES {
        let job = scenario.next_delivery("jobs").await;
        assert_eq!(scenario.offer(publish("", "results")).await, Ok(true));
        scenario.client.settle(&job, Outcome::Accept);
    }
    // The disk is as short as before.
    scenario.await_holds(false).await;
    assert_eq!(scenario.offer(publish("", "jobs")).await, Ok(true));
}

#[tokio::test]
async fn a_policy_replaces_the_wait_with_a_nack_if_the_publisher_uses_confirms() {
    let mut scenario = Scenario::start(vec![queue("backlog"), queue("other")]).await;
    for queue in ["backlog", "other"] {
        scenario.bind(queue, "amq.fanout", "").await;
    }
    scenario.set_policy("backlog", "shortage-action", json!("reject-publish")).await;
    scenario.mark(&["backlog"], FlowReason::DiskShortage).await;
    for exchange in ["", "amq.fanout"] {
        let unconfirmed = Publish { confirm: None, ..publish(exchange, "backlog") };
        assert!(scenario.offer(unconfirmed).await.is_err(), "the message would be lost");
        assert_eq!(scenario.offer(publish(exchange, "backlog")).await, Ok(false));
    }
    assert_eq!(scenario.ready("backlog").await, MARKED_MESSAGES);
    assert_eq!(scenario.ready("other").await, 1);

    scenario.end_shortage().await;
    assert_eq!(scenario.offer(publish("", "backlog")).await, Ok(true));
}

#[tokio::test]
async fn dead_letters_and_due_messages_wait_for_a_marked_target() {
    let source = dead_lettering_to(with_argument(queue("source"), "x-message-ttl", 0), "target");
    let mut scenario = Scenario::start(vec![source, queue("target")]).await;
    let mut arguments = FieldTable::default();
    arguments.insert("x-delayed-type".into(), text("fanout"));
    let declare = ExchangeDeclare {
        channel: 1,
        exchange: "later".into(),
        kind: "x-delayed-message".into(),
        passive: false,
        durable: true,
        auto_delete: false,
        internal: false,
        arguments,
    };
    scenario.client.call(Request::ExchangeDeclare(declare)).await;
    scenario.bind("target", "later", "").await;
    scenario.mark(&["target"], FlowReason::DiskShortage).await;

    let mut headers = FieldTable::default();
    headers.insert("x-delay".into(), AMQPValue::LongLongInt(1));
    let headers = message::table::encode(&headers);
    let properties = Properties { headers: Some(&headers[4..]), ..Properties::default() };
    for publish in [publish("", "source"), publish_with("later", "", &properties, b"x")] {
        assert_eq!(scenario.offer(publish).await, Ok(true));
    }
    // No event shows that a message has not been forwarded.
    sleep(Duration::from_millis(300)).await;
    assert_eq!(scenario.ready("target").await, MARKED_MESSAGES);

    scenario.end_shortage().await;
    scenario.await_ready("target", MARKED_MESSAGES + 2).await;
}

#[tokio::test]
async fn a_retry_loop_of_two_marked_queues_continues() {
    let (jobs, retry) = (queue("jobs"), queue("retry"));
    let queues = vec![dead_lettering_to(jobs, "retry"), dead_lettering_to(retry, "jobs")];
    let mut scenario = Scenario::start(queues).await;
    scenario.mark(&["jobs", "retry"], FlowReason::DiskShortage).await;
    // The queue has a consumer, which gets nothing without grants. The test fetches for it.
    let consume = Consume {
        channel: 1,
        queue: "jobs".into(),
        tag: "worker".into(),
        no_ack: false,
        exclusive: false,
        arguments: FieldTable::default(),
        flow: Flow::Granted,
    };
    scenario.client.call(Request::Consume(consume)).await;
    for _ in 0..MARKED_MESSAGES {
        let job = scenario.next_delivery("jobs").await;
        scenario.client.settle(&job, Outcome::Discard);
    }
    // Like a TTL, this sends every message back.
    scenario.set_policy("retry", "max-length", json!(0)).await;
    for _ in 0..2 * MARKED_MESSAGES {
        let job = scenario.next_delivery("jobs").await;
        scenario.client.settle(&job, Outcome::Accept);
    }
    scenario.await_holds(false).await;
}

#[tokio::test]
async fn a_shovel_waits_for_a_marked_destination_even_if_that_prefers_a_nack() {
    for (key, destination) in [("dest-queue", "target"), ("dest-exchange", "amq.fanout")] {
        let mut scenario = Scenario::start(vec![queue("source"), queue("target")]).await;
        scenario.bind("target", "amq.fanout", "").await;
        scenario.set_policy("target", "shortage-action", json!("reject-publish")).await;
        scenario.mark(&["target"], FlowReason::DiskShortage).await;
        assert_eq!(scenario.offer(publish("", "source")).await, Ok(true));
        let mut definition =
            json!({"src-uri": "amqp://", "src-queue": "source", "dest-uri": "amqp://"});
        definition[key] = destination.into();
        let shovel = StoredShovel::new(definition, None, None, 0);
        scenario.submit(Command::PutParameter(shovel.into_parameter("/", "s"))).await;

        let reason = || scenario.node().links.list().pop().and_then(|it| it.progress.reason);
        let is_blocked = async || reason().is_some_and(|text| text.contains("queue 'target')"));
        assert!(until(is_blocked).await, "{:?}", reason());
        assert_eq!(scenario.ready("target").await, MARKED_MESSAGES);

        scenario.end_shortage().await;
        scenario.await_ready("target", MARKED_MESSAGES + 1).await;
        assert!(until(async || reason().is_none()).await, "{:?}", reason());
    }
}

#[tokio::test]
async fn the_deletion_of_a_retained_message_is_never_held() {
    for reason in [FlowReason::MemoryAlarm, FlowReason::DiskAlarm, FlowReason::DiskShortage] {
        let mut scenario = Scenario::start(vec![queue("subscriber")]).await;
        assert_eq!(scenario.offer(retained("a", b"x")).await, Ok(true));
        scenario.bind("subscriber", "amq.topic", "a").await;
        match reason {
            FlowReason::MemoryAlarm => scenario.host.resident.store(u64::MAX, Ordering::Relaxed),
            FlowReason::DiskAlarm => scenario.host.disk_free.store(0, Ordering::Relaxed),
            _ => scenario.mark(&["subscriber"], reason).await,
        }
        scenario.await_holds(true).await;
        let ready = scenario.ready("subscriber").await;

        // The second deletion finds nothing to delete, so it would only fill the subscriber's queue.
        let (value, deletion): (&[u8], &[u8]) = (b"y", b"");
        for (body, expected) in
            [(value, Err(reason)), (deletion, Ok(true)), (deletion, Err(reason))]
        {
            let outcome = scenario.offer(retained("a", body)).await;
            assert_eq!(outcome.map_err(|cause| cause.reason), expected);
        }
        assert_eq!(scenario.ready("subscriber").await, ready + 1);
    }
}
