//! Fills one queue on small disks, and checks that only the publishes to that queue wait.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::num::NonZeroU16;
use std::time::Duration;

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::{AMQPValue, FieldTable};
use anyhow::{Result, ensure};
use futures_util::future::join;
use rmqtt_codec::v3::{Packet, QoS};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::exhaustion::{body, consume, declare_bound};
use super::{Fault, inject_local};
use crate::client::amqp::{Answer, Client};
use crate::client::mqtt;
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::mqtt::publish_packet;
use crate::operator::{Operator, QueueKind, eventually, health_check};
use crate::world::host;
use crate::{baseline, trace};

/// The bytes that fit on each disk before the alarm. Queues are marked in the last four segments.
const HEADROOM: u64 = 896 << 10;
const MESSAGE_BYTES: u64 = 16 << 10;
/// Slow enough for a node to mark the queue before its reserve is used up.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);
/// How long a held publish may take once its cause has ended.
const RESUME_TIMEOUT: Duration = Duration::from_mins(1);
/// The fanout exchange of a classic and a quorum queue that do not grow.
const BYSTANDER: &str = "bystander";
/// The start of the reason with which a mark blocks a connection.
const MARK: &str = "a queue is filling the disk";
const FAULTS: [Fault; 6] = [
    Fault::Crash,
    Fault::PowerLoss,
    Fault::Restart,
    Fault::Pause,
    Fault::Isolation,
    Fault::PartialPartition,
];

/// Where the backlog is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Store {
    Queue(QueueKind),
    /// The messages are due, but their target is full.
    DelayQueue,
}

/// Returns whether a queue was marked after nodes had failed.
pub(super) async fn run(operator: &Operator) -> bool {
    let exchange = json!({"type": "fanout", "durable": true});
    operator.apply("PUT", &format!("exchanges/%2F/{BYSTANDER}"), exchange).await;
    for kind in [QueueKind::Classic, QueueKind::Quorum] {
        declare_bound(operator, BYSTANDER, &format!("{BYSTANDER}.{kind:?}"), kind).await;
    }
    set_policy(operator, BYSTANDER, json!({"max-length": 1})).await;

    let queues = [QueueKind::Classic, QueueKind::Quorum, QueueKind::Stream].map(Store::Queue);
    let calm = [pick(&queues), Store::DelayQueue].map(|store| (store, false));
    let faulty = queues.into_iter().chain([Store::DelayQueue]).map(|store| (store, true));
    let mut took_effect = false;
    for (number, (store, has_faults)) in calm.into_iter().chain(faulty).enumerate() {
        let round = Round::declare(operator, format!("backlog{number}"), store, has_faults).await;
        if Box::pin(round.run()).await && has_faults {
            trace::count(&format!("marks of a {store:?} after failures"));
            took_effect = true;
        }
        baseline::check(operator).await;
    }
    took_effect
}

/// One backlog, from an empty queue to a marked one and back.
struct Round<'a> {
    operator: &'a Operator,
    /// The name of the exchange, and of the queue that is bound to it.
    name: String,
    store: Store,
    /// A restarted node lets a queue grow again before it marks it, so these rounds can reach the
    /// alarm.
    has_faults: bool,
    published: Cell<u64>,
    confirmed: RefCell<BTreeSet<u64>>,
}

/// A connection whose last publish waits.
struct Held<C> {
    client: C,
    number: u64,
}

impl<'a> Round<'a> {
    async fn declare(operator: &'a Operator, name: String, store: Store, has_faults: bool) -> Self {
        let mut exchange = json!({"type": "fanout", "durable": true});
        let kind = match store {
            Store::Queue(kind) => kind,
            Store::DelayQueue => {
                exchange["type"] = "x-delayed-message".into();
                exchange["arguments"] = json!({"x-delayed-type": "fanout"});
                let full = json!({"max-length": 0, "overflow": "reject-publish"});
                set_policy(operator, &name, full).await;
                QueueKind::Classic
            }
        };
        operator.apply("PUT", &format!("exchanges/%2F/{name}"), exchange).await;
        declare_bound(operator, &name, &name, kind).await;
        let path = format!("bindings/%2F/e/amq.topic/q/{name}");
        operator.apply("POST", &path, json!({"routing_key": name})).await;
        operator.wait_until_healthy().await;
        let (published, confirmed) = (Cell::new(0), RefCell::default());
        Self { operator, name, store, has_faults, published, confirmed }
    }

    /// Returns whether the queue was marked.
    async fn run(self) -> bool {
        let operator = self.operator;
        tracing::info!(has_faults = self.has_faults, "filling {}: {:?}", self.name, self.store);
        for node in operator.nodes() {
            let disk = host(node).disk.borrow();
            disk.set_capacity(disk.used_bytes() + HEADROOM + operator.plan.disk_free_limit);
        }
        let (held, reasons, mqtt) = tokio::select! {
            () = Box::pin(self.run_bystander()) => unreachable!("the bystander runs forever"),
            held = Box::pin(self.hold_publishers()) => held,
        };
        Box::pin(self.resume(held, mqtt)).await;
        add_space(operator);
        for objects in ["exchanges", "queues", "policies"] {
            operator.delete(&format!("{objects}/%2F/{}", self.name)).await;
        }
        reasons.iter().any(|reason| reason.starts_with(MARK))
    }

    /// Returns a blocked AMQP publisher for each node, their reasons, and possibly an MQTT publisher.
    async fn hold_publishers(
        &self,
    ) -> (Vec<Held<Client>>, Vec<String>, Option<Held<mqtt::Client>>) {
        let operator = self.operator;
        if self.has_faults {
            let fill = eventually("fill the queue", async || {
                self.publish_until_blocked(pick(&operator.nodes()), false).await
            });
            let fail = async {
                sleep_up_to(8000).await;
                self.fail_node().await;
            };
            drop(Box::pin(join(fill, fail)).await);
            self.fail_node().await;
            operator.wait_until_healthy().await;
        }
        let (mut held, mut reasons, mut mqtt) = (Vec::new(), Vec::new(), None);
        let transactional = pick(&operator.nodes());
        for node in operator.nodes() {
            let publish = async || self.publish_until_blocked(node, node == transactional).await;
            let (publisher, reason) = eventually("block a publisher", publish).await;
            assert!(self.has_faults || reason.starts_with(MARK), "{} was not marked", self.name);
            held.push(publisher);
            reasons.push(reason);
        }
        if !self.has_faults {
            // MQTT cannot delay a message.
            if self.store != Store::DelayQueue {
                let publish = async || self.publish_mqtt_until_held().await;
                mqtt = Some(eventually("hold an MQTT publisher", publish).await);
            }
            for node in operator.nodes() {
                eventually("publish to other queues", async || self.publish_aside(node).await)
                    .await;
                health_check(node, "local-alarms").await.expect("the mark prevents an alarm");
            }
        }
        (held, reasons, mqtt)
    }

    async fn fail_node(&self) {
        let operator = self.operator;
        let has_one_copy = matches!(self.store, Store::Queue(kind) if operator.has_one_copy(kind));
        let node = if has_one_copy { operator.intact_node() } else { pick(&operator.nodes()) };
        Box::pin(inject_local(operator, pick(&FAULTS), node)).await;
    }

    /// Ends the shortage, and checks that the held publishes and all earlier ones arrive.
    async fn resume(&self, mut held: Vec<Held<Client>>, mut mqtt: Option<Held<mqtt::Client>>) {
        let (operator, name) = (self.operator, &self.name);
        let is_stream = self.store == Store::Queue(QueueKind::Stream);
        let adds_space = one_in(3);
        let mut expected = self.confirmed.take();
        // A lowered retention limit may remove the held messages.
        if adds_space || !is_stream {
            expected.extend(held.iter().map(|publisher| publisher.number));
            expected.extend(mqtt.iter().map(|publisher| publisher.number));
        }
        let confirms = async {
            for Held { client, .. } in &mut held {
                ensure!(client.next_answer().await? == Answer::Unblocked);
                while client.next_answer().await? != Answer::Accepted {}
            }
            if let Some(Held { client, .. }) = &mut mqtt {
                ensure!(matches!(client.receive().await?, Packet::PublishAck { .. }));
            }
            anyhow::Ok(())
        };
        let drain = async {
            if self.store == Store::DelayQueue {
                operator.delete(&format!("policies/%2F/{name}")).await;
            }
            consume(operator, name, is_stream, MESSAGE_BYTES, expected).await;
        };
        let await_confirms = async {
            let result = timeout(RESUME_TIMEOUT, confirms).await;
            result.expect("a held publish still waits").expect("a held publish failed");
        };
        tracing::info!(adds_space, "ending the shortage of {name}");
        if adds_space {
            add_space(operator);
            await_confirms.await;
            drain.await;
        } else {
            drain.await;
            if is_stream {
                // A size limit keeps the last second of messages, which is much on so small a disk.
                set_policy(operator, name, json!({"max-age": "1s"})).await;
            }
            await_confirms.await;
        }
    }

    fn next_number(&self) -> u64 {
        self.published.replace(self.published.get() + 1)
    }

    /// Also returns the reason, which names the queue.
    async fn publish_until_blocked(
        &self,
        node: usize,
        is_transactional: bool,
    ) -> Result<(Held<Client>, String)> {
        let mut client = Client::connect_with_blocked_notify(node).await?;
        if is_transactional {
            client.select_transactions().await?;
        } else {
            client.select_confirms().await?;
        }
        let mut headers = FieldTable::default();
        headers.insert("x-delay".into(), AMQPValue::LongLongInt(1));
        let properties = BasicProperties::default().with_headers(headers);
        loop {
            let number = self.next_number();
            let body = body(number, MESSAGE_BYTES);
            client.publish_with(&self.name, "", body, properties.clone()).await?;
            if is_transactional {
                client.send_commit().await?;
            }
            let answer = timeout(Duration::from_secs(5), client.next_answer()).await??;
            if let Answer::Blocked(reason) = answer {
                ensure!(reason.ends_with(&format!("{}')", self.name)), "blocked: {reason}");
                return Ok((Held { client, number }, reason));
            }
            assert_eq!(answer, Answer::Accepted);
            self.confirmed.borrow_mut().insert(number);
            sleep(PUBLISH_INTERVAL).await;
        }
    }

    /// An MQTT client is not told that it is blocked.
    async fn publish_mqtt_until_held(&self) -> Result<Held<mqtt::Client>> {
        let node = pick(&self.operator.nodes());
        let mut client = mqtt::Client::connect(node, &self.name, true).await?;
        loop {
            let number = self.next_number();
            let payload = body(number, MESSAGE_BYTES);
            let publish = publish_packet(&self.name, QoS::AtLeastOnce, NonZeroU16::MIN, payload);
            client.send(publish.into()).await?;
            let Ok(packet) = timeout(Duration::from_secs(2), client.receive()).await else {
                return Ok(Held { client, number });
            };
            assert_eq!(packet?, Packet::PublishAck { packet_id: NonZeroU16::MIN });
            self.confirmed.borrow_mut().insert(number);
            sleep(PUBLISH_INTERVAL).await;
        }
    }

    /// Publishes to the other queues forever.
    async fn run_bystander(&self) {
        loop {
            let node = pick(&self.operator.nodes());
            // Its node or its queues may be down.
            drop(timeout(Duration::from_secs(3), self.publish_aside(node)).await);
            sleep(Duration::from_millis(500)).await;
        }
    }

    async fn publish_aside(&self, node: usize) -> Result<()> {
        let mut client = Client::connect_with_blocked_notify(node).await?;
        client.select_confirms().await?;
        client.publish(BYSTANDER, "", vec![0]).await?;
        let answer = client.next_answer().await?;
        if let Answer::Blocked(reason) = &answer {
            let is_excused = self.has_faults && reason.starts_with("low on disk");
            assert!(is_excused || !reason.contains("disk"), "a bystander was blocked: {reason}");
        }
        ensure!(answer == Answer::Accepted, "{answer:?}");
        Ok(())
    }
}

fn add_space(operator: &Operator) {
    for node in operator.nodes() {
        host(node).disk.borrow().set_capacity(u64::MAX);
    }
}

/// Sets the policy `name` for the queues whose names start with it.
async fn set_policy(operator: &Operator, name: &str, definition: Value) {
    let policy =
        json!({"pattern": format!("^{name}"), "apply-to": "queues", "definition": definition});
    operator.apply("PUT", &format!("policies/%2F/{name}"), policy).await;
}
