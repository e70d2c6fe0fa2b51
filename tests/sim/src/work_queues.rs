//! Checks order per key, concurrency, rates and pauses of work queues
//! (`docs/design/queue-features.md`).
//!
//! A client cannot tell which messages a queue counts as unacknowledged, or when the queue made a
//! delivery. The checks therefore use only what no fault changes:
//!
//! - A message stays in its queue at least until a consumer has *sent* an acknowledgement.
//! - A delivery is made after its message was sent, and before a consumer sees it.
//! - A confirmed message precedes all that were sent later, because each queue has one publisher
//!   at a time, which never sends a message again. An unconfirmed one may be anywhere, or missing.
//!
//! In a [`MessageId`], `publisher` is the group key, and `number` gives the order of sending. A
//! queue without groups uses one key, so that every limit applies to the messages of a key.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::{AMQPValue, FieldTable};
use anyhow::{Result, ensure};
use futures_util::future::{join_all, join3};
use serde_json::{Value, json};

use crate::client::amqp::Client;
use crate::client::http;
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::operator::{Operator, QueueKind, eventually};
use crate::oracle::MessageId;
use crate::workload::repeat;
use crate::{trace, world};

const KEY_HEADER: &str = "key";
/// For each queue. More than any concurrency, so that an excess delivery finds an idle consumer.
const CONSUMERS: usize = 3;
/// Publishers wait at this many outstanding messages, so that the rates let a queue drain in time.
const MAX_BACKLOG: usize = 20;
/// In milliseconds: the 20 that a rate may catch up, and the precision of the clocks.
const RATE_MARGIN: u64 = 100;

/// A message as the clients see it.
#[derive(Debug, Default)]
struct Message {
    /// The world time in milliseconds.
    sent_at: u64,
    /// [`WorkQueue::starts`] at that time.
    starts: u64,
    is_confirmed: bool,
    /// The queue has made at least this many deliveries. One that is resent counts once.
    deliveries: u64,
    /// Whether an acknowledgement was sent. It may have been lost.
    is_acknowledged: bool,
}

impl Message {
    /// Whether the message is certainly in its queue.
    fn is_outstanding(&self) -> bool {
        self.is_confirmed && !self.is_acknowledged
    }
}

#[derive(Debug, Clone, Copy)]
struct Rate {
    per_second: u64,
    burst: u64,
}

/// The limits that a queue applies to each key.
#[derive(Debug, Clone, Copy)]
struct Limits {
    keys: u32,
    /// The most unacknowledged messages.
    concurrency: usize,
    rate: Option<Rate>,
}

struct WorkQueue<'a> {
    operator: &'a Operator,
    name: &'static str,
    kind: QueueKind,
    limits: Limits,
    /// The world time before which the queue may deliver nothing. `None` while it has been paused
    /// from the start. Later pauses are not checked, because a delayed resume can overtake them.
    resumed_at: Cell<Option<u64>>,
    messages: RefCell<BTreeMap<MessageId, Message>>,
}

/// Two quorum queues with groups, and a classic and a quorum queue with delivery limits.
pub(crate) struct WorkQueueFlow<'a> {
    operator: &'a Operator,
    queues: Vec<WorkQueue<'a>>,
    pub(crate) is_publishing: Cell<bool>,
}

impl<'a> WorkQueueFlow<'a> {
    /// Returns `None` if the plan does not include this workload.
    pub(crate) async fn declare(operator: &'a Operator) -> Option<Self> {
        if !operator.plan.has_work_queues {
            return None;
        }
        let mut queues = Vec::new();
        for (name, kind, (limits, arguments)) in [
            ("work.ordered", QueueKind::Quorum, ordered_groups()),
            ("work.fair", QueueKind::Quorum, fair_groups()),
            ("work.classic", QueueKind::Classic, delivery_limits()),
            ("work.quorum", QueueKind::Quorum, delivery_limits()),
        ] {
            operator.declare_queue(name, kind, arguments).await;
            let starts_paused = one_in(4);
            if starts_paused {
                operator.apply("PUT", &format!("queues/%2F/{name}/pause"), Value::Null).await;
                trace::count("work queues paused from the start");
            }
            let resumed_at = Cell::new((!starts_paused).then_some(0));
            let messages = RefCell::default();
            queues.push(WorkQueue { operator, name, kind, limits, resumed_at, messages });
        }
        trace::count("seeds with work queues");
        Some(Self { operator, queues, is_publishing: Cell::new(true) })
    }

    /// Runs the clients of each queue, and an administrator who pauses the queues, forever.
    pub(crate) async fn run(&self) {
        let (is_publishing, is_consuming) = (&self.is_publishing, &Cell::new(true));
        let publishers = self.queues.iter().map(|queue| {
            repeat(self.operator, is_publishing, async move |node| {
                queue.publish(node, is_publishing).await
            })
        });
        let consumers = self.queues.iter().flat_map(|queue| [queue; CONSUMERS]).map(|queue| {
            repeat(self.operator, is_consuming, async move |node| queue.consume(node).await)
        });
        let pauses = repeat(self.operator, is_publishing, async |node| {
            sleep_up_to(8000).await;
            let index = rand::random_range(0..self.queues.len());
            self.queues[index].pause_briefly(node).await
        });
        join3(join_all(publishers), join_all(consumers), pauses).await;
    }

    /// Checks that every confirmed message arrives. The cluster must be healthy.
    pub(crate) async fn check_outcome(&self) {
        let node = self.operator.intact_node();
        eventually("drain the work queues", async || {
            // In every attempt, because a pause that got no answer may still take effect.
            for queue in &self.queues {
                queue.resume(node).await?;
            }
            for queue in &self.queues {
                queue.check_drained(node).await?;
            }
            Ok(())
        })
        .await;
    }
}

fn ordered_groups() -> (Limits, Value) {
    let mut arguments = json!({"x-group-by": format!("header:{KEY_HEADER}")});
    if one_in(2) {
        arguments["x-delayed-retry-type"] = "all".into();
        arguments["x-delayed-retry-min"] = 300.into();
        arguments["x-delayed-retry-max"] = 300.into();
    }
    (Limits { keys: 3, concurrency: 1, rate: None }, arguments)
}

/// Has no delayed retries, which the other messages of a group would be allowed to overtake.
fn fair_groups() -> (Limits, Value) {
    let (concurrency, rate) = (pick(&[1, 2, 2]), Rate { per_second: 2, burst: pick(&[1, 3]) });
    let arguments = json!({
        "x-group-by": format!("header:{KEY_HEADER}"),
        "x-group-mode": "fair",
        "x-group-concurrency": concurrency,
        "x-group-rate": format!("{}/s", rate.per_second),
        "x-group-burst": rate.burst,
    });
    (Limits { keys: 3, concurrency, rate: Some(rate) }, arguments)
}

fn delivery_limits() -> (Limits, Value) {
    let (concurrency, rate) = (pick(&[1, 2, 2]), Rate { per_second: 5, burst: pick(&[1, 3]) });
    let arguments = json!({
        "x-max-unacked": concurrency,
        "x-delivery-rate": format!("{}/s", rate.per_second),
        "x-delivery-burst": rate.burst,
    });
    (Limits { keys: 1, concurrency, rate: Some(rate) }, arguments)
}

impl WorkQueue<'_> {
    /// Increases whenever the queue may forget its rate, as a classic queue does at a restart.
    fn starts(&self) -> u64 {
        let home = world::host(self.operator.intact_node());
        if self.operator.has_one_copy(self.kind) { home.starts.get() } else { 0 }
    }

    fn update(&self, id: MessageId, change: impl FnOnce(&mut Message)) {
        change(self.messages.borrow_mut().get_mut(&id).expect("an unknown message was delivered"));
    }

    fn backlog(&self) -> usize {
        self.messages.borrow().values().filter(|message| message.is_outstanding()).count()
    }

    /// Sends bursts that reach the limits, with gaps in which the groups become empty.
    async fn publish(&self, node: usize, is_publishing: &Cell<bool>) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        client.select_confirms().await?;
        let mut tag = 0_u64;
        while is_publishing.get() {
            let key = rand::random_range(1..=self.limits.keys);
            let count: u32 = if self.backlog() < MAX_BACKLOG { pick(&[1, 1, 2, 6]) } else { 0 };
            let mut pending = BTreeMap::new();
            for _ in 0..count {
                tag += 1;
                pending.insert(tag, self.send(&mut client, key).await?);
            }
            while !pending.is_empty() {
                let confirm = client.next_confirm().await?;
                ensure!(confirm.is_ack, "a publish to {} was nacked", self.name);
                for (_, id) in pending.extract_if(.., |tag, _| confirm.tags.contains(tag)) {
                    tracing::debug!(queue = self.name, "confirmed {id:?}");
                    trace::count("work queue messages confirmed");
                    self.update(id, |message| message.is_confirmed = true);
                }
            }
            sleep_up_to(pick(&[300, 6000])).await;
        }
        Ok(())
    }

    async fn send(&self, client: &mut Client, key: u32) -> Result<MessageId> {
        let id = MessageId { publisher: key, number: self.messages.borrow().len() as u64 };
        let message =
            Message { sent_at: world::now(), starts: self.starts(), ..Message::default() };
        self.messages.borrow_mut().insert(id, message);
        let mut headers = FieldTable::default();
        headers.insert(KEY_HEADER.into(), AMQPValue::LongLongInt(key.into()));
        let properties = BasicProperties::default().with_headers(headers);
        client.publish_with("", self.name, id.body(), properties).await?;
        Ok(id)
    }

    /// Holds each message for a while, and then acknowledges it, requeues it or disconnects.
    async fn consume(&self, node: usize) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        client.consume(self.name, pick(&[1, 1, 3])).await?;
        loop {
            let delivery = client.next_delivery().await?;
            let id = MessageId::from_body(&delivery.body);
            let earlier = match delivery.headers.inner().get("x-acquired-count") {
                Some(AMQPValue::LongLongInt(count)) => count.cast_unsigned(),
                _ => 0,
            };
            tracing::debug!(queue = self.name, earlier, "delivered {id:?}");
            trace::record(id);
            trace::count("work queue messages delivered");
            self.update(id, |message| message.deliveries = message.deliveries.max(earlier + 1));
            let Some(resumed_at) = self.resumed_at.get() else {
                panic!("{} delivered {id:?}, but it is paused", self.name)
            };
            self.check_concurrency(id);
            self.check_rate(id.publisher, resumed_at);
            sleep_up_to(pick(&[0, 50, 50, 1200])).await;
            // The default delay doubles with each failure, and would outlast the run.
            let may_fail = earlier < 4;
            if may_fail && one_in(30) {
                trace::count("work queue messages abandoned");
                return Ok(());
            }
            if may_fail && one_in(8) {
                trace::count("work queue messages requeued");
                client.reject(delivery.tag, true).await?;
            } else {
                self.update(id, |message| message.is_acknowledged = true);
                client.ack(delivery.tag).await?;
            }
        }
    }

    /// A queue delivers a message for the first time only if no earlier one of its key is ready.
    /// Those that are still outstanding were thus unacknowledged together with it. With a
    /// concurrency of 1 there must be none, which is the order per key.
    fn check_concurrency(&self, id: MessageId) {
        let (name, limit) = (self.name, self.limits.concurrency);
        let messages = self.messages.borrow();
        let earlier = messages.range(MessageId { number: 0, ..id }..id);
        let outstanding: Vec<u64> = earlier
            .filter_map(|(other, message)| message.is_outstanding().then_some(other.number))
            .collect();
        assert!(
            outstanding.len() < limit,
            "{name} delivered {id:?} before {outstanding:?} were acknowledged, but its concurrency \
             is {limit}"
        );
        if limit > 1 && outstanding.len() + 1 == limit {
            trace::count("work queue deliveries at the concurrency limit");
        }
    }

    /// The messages that were sent since any moment were also delivered since then, however late
    /// they arrived. Checking each such period keeps an idle time from hiding a later excess.
    fn check_rate(&self, key: u32, resumed_at: u64) {
        let Some(Rate { per_second, burst }) = self.limits.rate else { return };
        let messages = self.messages.borrow();
        let (mut deliveries, mut is_at_limit) = (0, false);
        for (id, message) in messages.iter().rev().filter(|(id, _)| id.publisher == key) {
            deliveries += message.deliveries;
            let elapsed = world::now() - message.sent_at.max(resumed_at);
            let bursts = 1 + self.starts() - message.starts;
            let period = elapsed + self.operator.max_clock_gain(elapsed) + bursts * RATE_MARGIN;
            let allowed = bursts * burst + period * per_second / 1000;
            assert!(
                deliveries <= allowed,
                "{} made {deliveries} deliveries from {id:?} on in {elapsed} ms, but its rate \
                 allows {allowed}",
                self.name
            );
            is_at_limit |= deliveries == allowed && allowed > burst;
        }
        if is_at_limit {
            trace::count("work queue deliveries at the rate limit");
        }
    }

    async fn pause_briefly(&self, node: usize) -> Result<()> {
        let path = format!("queues/%2F/{}/pause", self.name);
        http::request(node, "PUT", &path, &Value::Null).await?;
        trace::count("work queues paused");
        sleep_up_to(2000).await;
        self.resume(node).await
    }

    async fn resume(&self, node: usize) -> Result<()> {
        self.resumed_at.update(|time| time.or_else(|| Some(world::now())));
        let path = format!("queues/%2F/{}/resume", self.name);
        http::request(node, "PUT", &path, &Value::Null).await.map(drop)
    }

    async fn check_drained(&self, node: usize) -> Result<()> {
        let name = self.name;
        for (id, message) in &*self.messages.borrow() {
            ensure!(!message.is_outstanding(), "{name} lost or withholds {id:?}: {message:?}");
        }
        let queue = http::get(node, &format!("queues/%2F/{name}")).await?;
        ensure!(queue["messages"] == 0, "{name} has {} messages", queue["messages"]);
        Ok(())
    }
}
