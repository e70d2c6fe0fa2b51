//! Publishes, replaces and cancels delayed messages, and checks which arrive and when.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::{AMQPValue, FieldTable};
use anyhow::{Result, ensure};
use futures_util::future::{join, join_all};
use journal::sim::SimRng;
use serde_json::json;
use tokio::time::sleep;

use crate::client::amqp::Client;
use crate::client::http;
use crate::operator::{Operator, QueueKind, eventually};
use crate::oracle::MessageId;
use crate::workload::repeat;
use crate::{trace, world};

const EXCHANGE: &str = "delayed";
const TARGETS: [&str; 2] = ["delayed.0", "delayed.1"];
/// In milliseconds. Longer than the 10 s for which the delay queue caches bodies.
const MAX_DELAY: u64 = 20_000;
/// A removal must take effect if it is confirmed this many milliseconds before the due time.
const REMOVAL_MARGIN: u64 = 100;

/// A message as its publisher sees it. Times are world times in milliseconds.
#[derive(Debug, Default)]
struct Message {
    sent_at: u64,
    delay: u64,
    delay_id: Option<String>,
    /// Whether it was confirmed, and no cancellation or replacement has been sent.
    must_arrive: bool,
    /// When its cancellation or replacement was confirmed.
    removed_at: Option<u64>,
    arrived_in: BTreeSet<&'static str>,
}

impl Message {
    fn earliest_due_time(&self, operator: &Operator) -> u64 {
        self.sent_at + self.delay.saturating_sub(operator.max_clock_gain(self.delay))
    }

    fn was_removed_in_time(&self, operator: &Operator) -> bool {
        self.removed_at.is_some_and(|at| at + REMOVAL_MARGIN < self.earliest_due_time(operator))
    }
}

/// A delayed fanout exchange with two target queues.
pub(crate) struct DelayedFlow<'a> {
    operator: &'a Operator,
    rng: RefCell<SimRng>,
    messages: RefCell<BTreeMap<MessageId, Message>>,
    /// Confirmed messages with a delay ID. An ID is abandoned after an unconfirmed operation, which
    /// could still take effect at any later time.
    removable: RefCell<Vec<MessageId>>,
    pub(crate) is_publishing: Cell<bool>,
}

impl<'a> DelayedFlow<'a> {
    /// Returns `None` if the plan does not include this workload.
    pub(crate) async fn declare(operator: &'a Operator) -> Option<Self> {
        let rng = RefCell::new(SimRng(operator.plan.delayed_seed?));
        let arguments = json!({"x-delayed-type": "fanout"});
        let body = json!({"type": "x-delayed-message", "durable": true, "arguments": arguments});
        operator.apply("PUT", &format!("exchanges/%2F/{EXCHANGE}"), body).await;
        for (queue, kind) in TARGETS.into_iter().zip([QueueKind::Quorum, operator.random_kind()]) {
            operator.declare_queue(queue, kind, json!({})).await;
            let path = format!("bindings/%2F/e/{EXCHANGE}/q/{queue}");
            operator.apply("POST", &path, json!({})).await;
        }
        trace::count("seeds with delayed messages");
        Some(Self {
            operator,
            rng,
            messages: RefCell::default(),
            removable: RefCell::default(),
            is_publishing: Cell::new(true),
        })
    }

    /// Runs two publishers and a consumer for each target forever.
    pub(crate) async fn run(&self) {
        let is_consuming = &Cell::new(true);
        let publishers = (0..2).map(|_| {
            repeat(self.operator, &self.is_publishing, async |node| self.publish(node).await)
        });
        let consumers = TARGETS.into_iter().map(|queue| {
            repeat(self.operator, is_consuming, async move |node| self.consume(node, queue).await)
        });
        join(join_all(publishers), join_all(consumers)).await;
    }

    fn random_below(&self, limit: u64) -> u64 {
        self.rng.borrow_mut().below(limit)
    }

    async fn publish(&self, node: usize) -> Result<()> {
        let mut client = connect(node).await?;
        while self.is_publishing.get() {
            let delay = match self.random_below(16) {
                0 => 0,
                1 => 1 + self.random_below(MAX_DELAY),
                2..6 => 1 + self.random_below(100),
                _ => 1 + self.random_below(5000),
            };
            let previous = if self.random_below(4) == 0 { self.take_removable() } else { None };
            match previous {
                Some(previous) if delay == 0 || self.random_below(2) == 0 => {
                    self.cancel(&mut client, previous).await?;
                }
                _ => {
                    let has_id = previous.is_some() || (delay > 0 && self.random_below(2) == 0);
                    let id = self.schedule(&mut client, delay, has_id, previous).await?;
                    self.removable.borrow_mut().extend(has_id.then_some(id));
                }
            }
            sleep(Duration::from_millis(self.random_below(500))).await;
        }
        Ok(())
    }

    /// Takes one of the latest messages, which may or may not be due yet.
    fn take_removable(&self) -> Option<MessageId> {
        let mut removable = self.removable.borrow_mut();
        let age = usize::try_from(self.random_below(5)).expect("a small number");
        let index = removable.len().checked_sub(age + 1)?;
        Some(removable.remove(index))
    }

    fn update<T>(&self, id: MessageId, change: impl FnOnce(&mut Message) -> T) -> T {
        let mut messages = self.messages.borrow_mut();
        change(messages.get_mut(&id).expect("a cancellation or an unknown message was delivered"))
    }

    /// Publishes a message that replaces `previous`, if any, and waits for the confirm.
    async fn schedule(
        &self,
        client: &mut Client,
        delay: u64,
        has_id: bool,
        previous: Option<MessageId>,
    ) -> Result<MessageId> {
        let id = MessageId { publisher: 0, number: self.messages.borrow().len() as u64 + 1 };
        let delay_id = match previous {
            Some(previous) => Some(self.begin_removal(previous)),
            None => has_id.then(|| id.number.to_string()),
        };
        let mut headers = FieldTable::default();
        headers.insert("x-delay".into(), AMQPValue::LongLongInt(delay.cast_signed()));
        if let Some(delay_id) = delay_id.clone() {
            headers.insert("x-delay-id".into(), AMQPValue::LongString(delay_id.into()));
        }
        let message = Message { sent_at: world::now(), delay, delay_id, ..Message::default() };
        self.messages.borrow_mut().insert(id, message);
        send(client, id, headers).await?;
        tracing::debug!(delay, ?previous, "confirmed delayed {id:?}");
        trace::count("delayed messages confirmed");
        self.update(id, |message| message.must_arrive = true);
        if let Some(previous) = previous {
            self.confirm_removal(previous, "replaced");
        }
        Ok(id)
    }

    async fn cancel(&self, client: &mut Client, id: MessageId) -> Result<()> {
        let (mut headers, delay_id) = (FieldTable::default(), self.begin_removal(id));
        headers.insert("x-delay-cancel".into(), AMQPValue::LongString(delay_id.into()));
        // This body is not in `messages`, so its delivery fails the run.
        send(client, MessageId { publisher: 1, number: 0 }, headers).await?;
        self.confirm_removal(id, "cancelled");
        Ok(())
    }

    /// Returns the delay ID of a message that is about to be cancelled or replaced.
    fn begin_removal(&self, id: MessageId) -> String {
        self.update(id, |message| {
            message.must_arrive = false;
            message.delay_id.clone().expect("the message has a delay ID")
        })
    }

    fn confirm_removal(&self, id: MessageId, action: &str) {
        tracing::debug!("{action} delayed {id:?}");
        self.update(id, |message| {
            message.removed_at = Some(world::now());
            let timing =
                if message.was_removed_in_time(self.operator) { "in time" } else { "late" };
            trace::count(&format!("delayed messages {action} {timing}"));
        });
    }

    async fn consume(&self, node: usize, queue: &'static str) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        client.consume(queue, 30).await?;
        loop {
            let delivery = client.next_delivery().await?;
            let id = MessageId::from_body(&delivery.body);
            tracing::debug!(queue, "delivered delayed {id:?}");
            trace::record(id);
            trace::count("delayed messages delivered");
            let header = match delivery.headers.inner().get("x-delay") {
                Some(AMQPValue::LongInt(value)) => Some(i64::from(*value)),
                Some(AMQPValue::LongLongInt(value)) => Some(*value),
                _ => None,
            };
            self.update(id, |message| {
                let rules = [
                    (world::now() >= message.earliest_due_time(self.operator), "it is not due"),
                    (!message.was_removed_in_time(self.operator), "it was cancelled or replaced"),
                    (header == Some(-message.delay.cast_signed()), "x-delay is not negated"),
                ];
                for (holds, rule) in rules {
                    assert!(holds, "{queue} delivered {id:?}, but {rule}: {header:?}, {message:?}");
                }
                message.arrived_in.insert(queue);
            });
            client.ack(delivery.tag).await?;
        }
    }

    /// Checks that every node accepts each operation, and that all messages arrive. The cluster
    /// must be healthy.
    pub(crate) async fn check_outcome(&self) {
        for node in self.operator.nodes() {
            eventually("replace and cancel a delayed message", async || {
                let mut client = connect(node).await?;
                let first = self.schedule(&mut client, MAX_DELAY, true, None).await?;
                let second = self.schedule(&mut client, MAX_DELAY, true, Some(first)).await?;
                self.cancel(&mut client, second).await
            })
            .await;
        }
        eventually("drain the delay queue", async || self.check_drained().await).await;
        // Nothing waits for a message that was routed by mistake. Once a later message has
        // arrived, the consumers have seen that one too.
        eventually("publish the last delayed message", async || {
            let mut client = connect(self.operator.intact_node()).await?;
            self.schedule(&mut client, 1, false, None).await
        })
        .await;
        eventually("deliver the last delayed message", async || self.check_drained().await).await;
    }

    async fn check_drained(&self) -> Result<()> {
        for (id, message) in &*self.messages.borrow() {
            let has_arrived = message.arrived_in.len() == TARGETS.len();
            ensure!(has_arrived || !message.must_arrive, "{id:?} was lost: {message:?}");
        }
        let path = format!("exchanges/%2F/{EXCHANGE}");
        let exchange = http::get(self.operator.intact_node(), &path).await?;
        ensure!(
            exchange["messages_delayed"] == 0 && exchange["messages_due"] == 0,
            "the delay queue is not empty: {exchange}"
        );
        Ok(())
    }
}

async fn connect(node: usize) -> Result<Client> {
    let mut client = Client::connect(node, "guest").await?;
    client.select_confirms().await?;
    Ok(client)
}

async fn send(client: &mut Client, id: MessageId, headers: FieldTable) -> Result<()> {
    let properties = BasicProperties::default().with_headers(headers);
    client.publish_with(EXCHANGE, "", id.body(), properties).await?;
    ensure!(client.next_confirm().await?.is_ack, "a publish to {EXCHANGE} was nacked");
    Ok(())
}
