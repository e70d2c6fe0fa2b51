//! Runs a local shovel between two quorum queues, and checks what arrives and in which order.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures_util::future::join;
use journal::sim::SimRng;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::client::amqp::Client;
use crate::client::http;
use crate::operator::{Operator, QueueKind, eventually};
use crate::oracle::MessageId;
use crate::workload::repeat;
use crate::{trace, world};

const SOURCE: &str = "shovel.source";
const DESTINATION: &str = "shovel.destination";
const PARAMETER: &str = "parameters/shovel/%2F/shovel";
/// A quorum queue adds these to a redelivery, and the shovel forwards them.
const REDELIVERY_HEADERS: [&str; 2] = ["x-acquired-count", "x-delivery-count"];

/// The history of a message. Times are world times in milliseconds.
#[derive(Debug, Default)]
struct Message {
    sent_at: u64,
    is_confirmed: bool,
    arrivals: u32,
    /// Whether either queue has delivered it more than once.
    was_redelivered: bool,
    /// When it arrived after a later message of the same publisher.
    overtaken_at: Option<u64>,
}

/// A shovel with a publisher at its source and a consumer at its destination.
pub(crate) struct ShovelFlow<'a> {
    operator: &'a Operator,
    rng: RefCell<SimRng>,
    /// Whether the destination has a small length limit and a slow consumer.
    is_limited: bool,
    /// The number of publishing connections so far.
    publishers: Cell<u32>,
    messages: RefCell<BTreeMap<MessageId, Message>>,
    pub(crate) is_publishing: Cell<bool>,
}

impl<'a> ShovelFlow<'a> {
    /// Returns `None` if the plan does not include this workload.
    pub(crate) async fn declare(operator: &'a Operator) -> Option<Self> {
        let mut rng = SimRng(operator.plan.shovel_seed?);
        let is_limited = rng.one_in(3);
        let arguments = if is_limited {
            json!({"x-max-length": 2 + rng.below(8), "x-overflow": "reject-publish"})
        } else {
            json!({})
        };
        operator.declare_queue(SOURCE, QueueKind::Quorum, json!({})).await;
        operator.declare_queue(DESTINATION, QueueKind::Quorum, arguments).await;
        let prefetch: u64 = 1 << (3 * rng.below(4));
        let definition = json!({
            "src-uri": "amqp://", "src-queue": SOURCE, "src-predeclared": true,
            "dest-uri": "amqp://", "dest-queue": DESTINATION, "dest-predeclared": true,
            "src-prefetch-count": prefetch, "reconnect-delay": 1,
        });
        operator.apply("PUT", PARAMETER, json!({"value": definition})).await;
        trace::count("seeds with a shovel");
        Some(Self {
            operator,
            rng: RefCell::new(rng),
            is_limited,
            publishers: Cell::new(0),
            messages: RefCell::default(),
            is_publishing: Cell::new(true),
        })
    }

    /// Runs the publisher and the consumer forever.
    pub(crate) async fn run(&self) {
        let is_consuming = Cell::new(true);
        join(
            repeat(self.operator, &self.is_publishing, async |node| self.publish(node).await),
            repeat(self.operator, &is_consuming, async |node| self.consume(node).await),
        )
        .await;
    }

    fn random_below(&self, limit: u64) -> u64 {
        self.rng.borrow_mut().below(limit)
    }

    fn update(&self, id: MessageId, change: impl FnOnce(&mut Message)) {
        change(self.messages.borrow_mut().get_mut(&id).expect("an unknown message was shovelled"));
    }

    /// Publishes one burst, and more for as long as `is_publishing` is set.
    async fn publish(&self, node: usize) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        client.select_confirms().await?;
        let publisher = self.publishers.replace(self.publishers.get() + 1);
        let mut number = 0;
        loop {
            let mut pending = BTreeSet::new();
            for _ in 0..=self.random_below(6) {
                number += 1;
                let id = MessageId { publisher, number };
                let message = Message { sent_at: world::now(), ..Message::default() };
                self.messages.borrow_mut().insert(id, message);
                pending.insert(id);
                client.publish("", SOURCE, id.body()).await?;
            }
            while !pending.is_empty() {
                let confirm = client.next_confirm().await?;
                ensure!(confirm.is_ack, "a publish to {SOURCE} was nacked");
                for id in pending.extract_if(.., |id| confirm.tags.contains(&id.number)) {
                    tracing::debug!(queue = SOURCE, "confirmed {id:?}");
                    trace::count("shovel messages confirmed");
                    self.update(id, |message| message.is_confirmed = true);
                }
            }
            if !self.is_publishing.get() {
                return Ok(());
            }
            sleep(Duration::from_millis(self.random_below(1000))).await;
        }
    }

    async fn consume(&self, node: usize) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        client.consume(DESTINATION, if self.is_limited { 1 } else { 30 }).await?;
        // The highest number of each publisher that this subscription has received.
        let mut highest = BTreeMap::<u32, u64>::new();
        loop {
            let delivery = client.next_delivery().await?;
            let id = MessageId::from_body(&delivery.body);
            let is_redelivery = delivery.redelivered
                || REDELIVERY_HEADERS.iter().any(|name| delivery.headers.contains_key(name));
            tracing::debug!(queue = DESTINATION, is_redelivery, "delivered {id:?}");
            trace::record(id);
            trace::count("shovel messages delivered");
            let latest = highest.entry(id.publisher).or_default();
            let is_overtaken = id.number < *latest;
            *latest = id.number.max(*latest);
            self.update(id, |message| {
                message.arrivals += 1;
                message.was_redelivered |= is_redelivery;
                message.overtaken_at = is_overtaken.then(world::now);
            });
            if self.is_limited && self.is_publishing.get() {
                sleep(Duration::from_millis(self.random_below(400))).await;
            }
            client.ack(delivery.tag).await?;
        }
    }

    /// Checks that one node runs the shovel, that all messages arrive, and that the shovel can be
    /// deleted. The cluster must be healthy.
    pub(crate) async fn check_outcome(&self) {
        for node in self.operator.nodes() {
            eventually("publish to the shovel", async || self.publish(node).await).await;
        }
        eventually("run the shovel on one node", async || self.check_one_owner().await).await;
        eventually("drain the shovel", async || self.check_drained().await).await;
        if !self.is_limited {
            self.check_order();
        }
        let node = self.operator.intact_node();
        eventually("delete the shovel", async || {
            // An earlier attempt may have taken effect, or the shovel may still be stopping.
            if http::get(node, PARAMETER).await.is_ok() {
                http::request(node, "DELETE", PARAMETER, &Value::Null).await?;
            }
            let shovels = http::get(node, "shovels").await?;
            ensure!(shovels == json!([]), "the shovel is still listed: {shovels}");
            self.check_queue(SOURCE, "consumers", 0).await
        })
        .await;
    }

    async fn check_queue(&self, name: &str, field: &str, expected: u64) -> Result<()> {
        let queue = http::get(self.operator.intact_node(), &format!("queues/%2F/{name}")).await?;
        ensure!(queue[field] == expected, "{name} has {} {field}, not {expected}", queue[field]);
        Ok(())
    }

    async fn check_one_owner(&self) -> Result<()> {
        let mut owners = BTreeSet::new();
        for node in self.operator.nodes() {
            let shovels = http::get(node, "shovels").await?;
            match shovels.as_array().map(Vec::as_slice) {
                Some([shovel]) if shovel["state"] == "running" => {
                    owners.insert(shovel["node"].to_string());
                }
                _ => bail!("expected one running shovel: {shovels}"),
            }
        }
        ensure!(owners.len() == 1, "the nodes report different owners: {owners:?}");
        // Unlike the listing, this does not depend on what the shovel reports about itself.
        self.check_queue(SOURCE, "consumers", 1).await
    }

    async fn check_drained(&self) -> Result<()> {
        self.check_queue(SOURCE, "messages", 0).await?;
        self.check_queue(DESTINATION, "messages", 0).await?;
        for (id, message) in &*self.messages.borrow() {
            ensure!(message.arrivals > 0 || !message.is_confirmed, "{id:?} was lost: {message:?}");
        }
        Ok(())
    }

    /// Runs after the drain, because a publish of a former owner can arrive late, and only its
    /// duplicate shows that.
    fn check_order(&self) {
        // The margin allows for clocks that slew.
        let timeout = self.operator.plan.publish_timeout_ms() * 9 / 10;
        for (id, message) in &*self.messages.borrow() {
            let Some(arrived_at) = message.overtaken_at else { continue };
            let may_have_timed_out = arrived_at - message.sent_at >= timeout;
            assert!(
                message.was_redelivered || message.arrivals > 1 || may_have_timed_out,
                "the shovel reordered {id:?}: {message:?}"
            );
            trace::count("shovel messages reordered by faults");
        }
    }
}
