//! Resends messages to a deduplicating quorum queue, and checks that each key is enqueued once.
//!
//! In a [`MessageId`], `number` is the key and `publisher` counts the attempts to publish it. Two
//! enqueued copies therefore have different bodies, whereas a redelivery repeats the body.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::{AMQPValue, FieldTable};
use anyhow::{Result, ensure};
use futures_util::future::{join_all, join3};
use journal::sim::SimRng;
use serde_json::json;
use tokio::time::sleep;

use crate::client::amqp::Client;
use crate::client::http;
use crate::operator::{Operator, QueueKind, eventually};
use crate::oracle::MessageId;
use crate::polling::PollingFlow;
use crate::trace;
use crate::workload::repeat;

const QUEUE: &str = "deduplicated";
/// The most unconfirmed publishes on one connection.
const MAX_BURST: usize = 20;

#[derive(Debug, Default)]
struct Key {
    attempts: u32,
    /// The attempt that the queue has delivered.
    delivered: Option<u32>,
    /// Whether a delivery lacked the `redelivered` flag.
    was_delivered_as_new: bool,
}

/// A quorum queue with a deduplication window that holds every key of the run.
pub(crate) struct DeduplicationFlow<'a> {
    operator: &'a Operator,
    rng: RefCell<SimRng>,
    keys: RefCell<BTreeMap<u64, Key>>,
    /// The keys to send until they are acked. The publishers share them, so copies of a key also
    /// race through different nodes.
    unconfirmed: RefCell<BTreeSet<u64>>,
    /// Uses a queue of its own, in the same runs.
    polling: PollingFlow<'a>,
    pub(crate) is_publishing: Cell<bool>,
}

impl<'a> DeduplicationFlow<'a> {
    /// Returns `None` if the plan does not include this workload.
    pub(crate) async fn declare(operator: &'a Operator) -> Option<Self> {
        let rng = RefCell::new(SimRng(operator.plan.deduplication_seed?));
        let arguments = json!({"x-message-deduplication": true, "x-cache-size": 1_000_000});
        operator.declare_queue(QUEUE, QueueKind::Quorum, arguments).await;
        trace::count("seeds with deduplication");
        Some(Self {
            operator,
            rng,
            keys: RefCell::default(),
            unconfirmed: RefCell::default(),
            polling: PollingFlow::declare(operator).await,
            is_publishing: Cell::new(true),
        })
    }

    /// Runs two publishers and a consumer forever.
    pub(crate) async fn run(&self) {
        let is_consuming = Cell::new(true);
        let publishers = (0..2).map(|_| {
            repeat(self.operator, &self.is_publishing, async |node| self.publish(node).await)
        });
        let consumer = repeat(self.operator, &is_consuming, async |node| self.consume(node).await);
        join3(join_all(publishers), consumer, self.polling.run(&self.is_publishing)).await;
    }

    fn random_below(&self, limit: u64) -> u64 {
        self.rng.borrow_mut().below(limit)
    }

    fn update<T>(&self, key: u64, change: impl FnOnce(&mut Key) -> T) -> T {
        change(self.keys.borrow_mut().get_mut(&key).expect("an unknown key was delivered"))
    }

    fn add_key(&self) {
        let mut keys = self.keys.borrow_mut();
        let key = keys.len() as u64;
        keys.insert(key, Key::default());
        self.unconfirmed.borrow_mut().insert(key);
    }

    /// Sends bursts until every key is confirmed and `is_publishing` is cleared.
    async fn publish(&self, node: usize) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        client.select_confirms().await?;
        let mut tag = 0_u64;
        while self.is_publishing.get() || !self.unconfirmed.borrow().is_empty() {
            if self.is_publishing.get() && self.unconfirmed.borrow().len() < MAX_BURST {
                for _ in 0..=self.random_below(4) {
                    self.add_key();
                }
            }
            let burst: Vec<u64> =
                self.unconfirmed.borrow().iter().copied().take(MAX_BURST).collect();
            let mut pending = BTreeMap::new();
            for key in burst {
                tag += 1;
                pending.insert(tag, key);
                self.send(&mut client, key).await?;
            }
            // Losing confirms on purpose causes duplicates even between the faults.
            if self.is_publishing.get() && self.random_below(8) == 0 {
                return Ok(());
            }
            while !pending.is_empty() {
                let confirm = client.next_confirm().await?;
                ensure!(confirm.is_ack, "a publish to {QUEUE} was nacked");
                for (_, key) in pending.extract_if(.., |tag, _| confirm.tags.contains(tag)) {
                    tracing::debug!(queue = QUEUE, key, "confirmed");
                    self.unconfirmed.borrow_mut().remove(&key);
                }
            }
            if self.is_publishing.get() {
                sleep(Duration::from_millis(self.random_below(1000))).await;
            }
        }
        Ok(())
    }

    async fn send(&self, client: &mut Client, key: u64) -> Result<()> {
        let attempt = self.update(key, |state| {
            state.attempts += 1;
            state.attempts
        });
        if attempt > 1 {
            trace::count("deduplication keys resent");
        }
        let mut headers = FieldTable::default();
        headers.insert("x-deduplication-header".into(), AMQPValue::LongLongInt(key.cast_signed()));
        let body = MessageId { publisher: attempt, number: key }.body();
        client.publish_with("", QUEUE, body, BasicProperties::default().with_headers(headers)).await
    }

    async fn consume(&self, node: usize) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        client.consume(QUEUE, 30).await?;
        loop {
            let delivery = client.next_delivery().await?;
            let id = MessageId::from_body(&delivery.body);
            let MessageId { publisher: attempt, number: key } = id;
            tracing::debug!(queue = QUEUE, key, attempt, delivery.redelivered, "delivered");
            trace::record(id);
            self.update(key, |state| {
                if state.delivered.is_none() {
                    trace::count("deduplication keys delivered");
                }
                let first = *state.delivered.get_or_insert(attempt);
                assert!(
                    first == attempt && (delivery.redelivered || !state.was_delivered_as_new),
                    "{QUEUE} enqueued key {key} twice, as attempts {first} and {attempt}"
                );
                state.was_delivered_as_new |= !delivery.redelivered;
            });
            client.ack(delivery.tag).await?;
        }
    }

    /// Checks that every key arrives, and that the queue still knows all of them. The cluster must
    /// be healthy.
    pub(crate) async fn check_outcome(&self) {
        // Draining first prevents the second round from replacing a message that was lost.
        self.publish_and_drain().await;
        self.unconfirmed.borrow_mut().extend(self.keys.borrow().keys().copied());
        self.publish_and_drain().await;
    }

    async fn publish_and_drain(&self) {
        let node = self.operator.intact_node();
        // The new key is sent last. Its arrival shows that earlier copies have been dispatched.
        self.add_key();
        eventually("resend the unconfirmed keys", async || self.publish(node).await).await;
        eventually("drain the deduplicating queue", async || self.check_drained(node).await).await;
    }

    async fn check_drained(&self, node: usize) -> Result<()> {
        for (key, state) in &*self.keys.borrow() {
            ensure!(state.delivered.is_some(), "confirmed key {key} was lost: {state:?}");
        }
        let queue = http::get(node, &format!("queues/%2F/{QUEUE}")).await?;
        ensure!(queue["messages"] == 0, "{QUEUE} has {} messages", queue["messages"]);
        Ok(())
    }
}
