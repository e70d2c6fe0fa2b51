//! Publishers and consumers. They connect to random nodes and reconnect after any error.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::{join, join_all};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::client::amqp::Client;
use crate::client::http;
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::operator::{Operator, QueueKind};
use crate::oracle::{MessageId, Oracle, Order, Subscription};
use crate::{trace, world};

/// A client gives up on a connection after this time.
const SESSION_TIMEOUT: Duration = Duration::from_secs(12);

/// A fanout exchange and the queues that its messages end up in.
pub(crate) struct Flow {
    name: String,
    /// The kinds of the queues that are bound to the exchange.
    pub(crate) bound: Vec<QueueKind>,
    /// Queues whose consumer rejects every message into the next queue.
    relays: Vec<String>,
    /// Requests that move the messages of a queue into the next queue.
    moves: Vec<Value>,
    sinks: Vec<Sink>,
    /// The longest pause between bursts of messages, in milliseconds.
    max_pause: u64,
    pub(crate) is_publishing: Cell<bool>,
    pub(crate) is_consuming: Cell<bool>,
}

struct Sink {
    queue: String,
    order: Order,
    oracle: RefCell<Oracle>,
}

impl Flow {
    /// Declares a random topology whose first queue is of `kind`.
    pub(crate) async fn declare(operator: &Operator, name: String, mut kind: QueueKind) -> Self {
        operator
            .apply(
                "PUT",
                &format!("exchanges/%2F/{name}"),
                json!({"type": "fanout", "durable": true}),
            )
            .await;
        let (mut bound, mut relays, mut sinks) = (Vec::new(), Vec::new(), Vec::new());
        let mut moves = Vec::new();
        for branch in 0..pick(&[1, 1, 1, 2, 3]) {
            let queue = |hop| format!("{name}.{branch}.{hop}");
            bound.push(kind);
            let hops = pick(&[0, 0, 0, 1, 2]);
            for hop in 0..hops {
                let mut arguments = json!({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue(hop + 1)});
                match pick(&[0, 0, 0, 1, 1, 2, 2, 2, 2]) {
                    0 => relays.push(queue(hop)),
                    1 => moves.push(json!({"source": queue(hop), "destination": queue(hop + 1)})),
                    _ => arguments["x-message-ttl"] = pick(&[1, 300, 3000]).into(),
                }
                if kind == QueueKind::Quorum && one_in(2) {
                    arguments["x-dead-letter-strategy"] = "at-least-once".into();
                    arguments["x-overflow"] = "reject-publish".into();
                }
                operator.declare_queue(&queue(hop), kind, arguments).await;
                kind = operator.random_kind();
            }
            let order = if hops > 0 { Order::Any } else { Order::FirstDeliveries };
            operator
                .declare_queue(&queue(hops), kind, json!({"x-single-active-consumer": one_in(3)}))
                .await;
            operator
                .apply("POST", &format!("bindings/%2F/e/{name}/q/{}", queue(0)), json!({}))
                .await;
            sinks.push(Sink { queue: queue(hops), order, oracle: RefCell::default() });
            kind = operator.random_kind();
        }
        // Without consumers, a backlog builds up and has to survive every fault.
        let (is_publishing, is_consuming) = (Cell::new(true), Cell::new(!one_in(4)));
        Self {
            name,
            bound,
            relays,
            moves,
            sinks,
            max_pause: pick(&[100, 500, 500, 3000]),
            is_publishing,
            is_consuming,
        }
    }

    /// Runs the clients of this flow forever.
    pub(crate) async fn run(&self, operator: &Operator) {
        let publisher = repeat(operator, &self.is_publishing, async |node| {
            self.publish(node, pick(&[3, 50])).await
        });
        let consumers = self.sinks.iter().chain(&self.sinks).map(|sink| {
            repeat(operator, &self.is_consuming, async |node| sink.consume(node).await)
        });
        let relays = self.relays.iter().map(|queue| {
            repeat(operator, &self.is_consuming, async |node| reject_all(node, queue).await)
        });
        let moves = self.moves.iter().map(|request| {
            repeat(operator, &self.is_consuming, async |node| move_all(node, request).await)
        });
        join(join(publisher, join_all(moves)), join(join_all(consumers), join_all(relays))).await;
    }

    /// Publishes up to `bursts` bursts through `node`, with confirms or in transactions. Succeeds if
    /// all messages were accepted.
    pub(crate) async fn publish(&self, node: usize, bursts: usize) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        let is_transactional = one_in(4);
        if is_transactional {
            client.select_transactions().await?;
        } else {
            client.select_confirms().await?;
        }
        let publisher = rand::random();
        let mut ids = (1..).map(|number| MessageId { publisher, number });
        for burst in 1..=bursts {
            if is_transactional && one_in(4) {
                client.publish(&self.name, "", MessageId { publisher, number: 0 }.body()).await?;
                client.roll_back().await?;
            }
            let mut pending: BTreeSet<_> = ids.by_ref().take(pick(&[1, 1, 2, 6])).collect();
            for &id in &pending {
                self.oracles().for_each(|mut oracle| oracle.on_publish(id));
                client.publish(&self.name, "", id.body()).await?;
            }
            while !pending.is_empty() {
                let tags = if is_transactional {
                    client.commit().await.map(|()| 0..=u64::MAX)?
                } else {
                    let confirm = client.next_confirm().await?;
                    ensure!(confirm.is_ack, "a publish to {} was nacked", self.name);
                    confirm.tags
                };
                for id in pending.extract_if(.., |id| tags.contains(&id.number)) {
                    tracing::debug!(exchange = self.name, node = %world::host(node).name, "confirmed {id:?}");
                    trace::count("messages confirmed");
                    self.oracles().for_each(|mut oracle| oracle.on_confirm(id));
                }
            }
            if burst == bursts || !self.is_publishing.get() {
                break;
            }
            sleep_up_to(self.max_pause).await;
        }
        Ok(())
    }

    fn oracles(&self) -> impl Iterator<Item = std::cell::RefMut<'_, Oracle>> {
        self.sinks.iter().map(|sink| sink.oracle.borrow_mut())
    }

    /// Fails if any queue has a confirmed message that has not been consumed.
    pub(crate) fn check_drained(&self) -> Result<()> {
        for Sink { queue, oracle, .. } in &self.sinks {
            let missing = &oracle.borrow().outstanding;
            ensure!(
                missing.is_empty(),
                "{queue} lost {} confirmed messages, such as {:?}",
                missing.len(),
                missing.first()
            );
        }
        Ok(())
    }
}

impl Sink {
    /// Consumes some messages, then leaves without acknowledging the prefetched ones.
    async fn consume(&self, node: usize) -> Result<()> {
        let (queue, mut subscription) = (&self.queue, Subscription::new());
        let mut client = Client::connect(node, "guest").await?;
        client.consume(queue, pick(&[1, 3, 30])).await?;
        for _ in 0..pick(&[2, 20, 2000]) {
            let delivery = client.next_delivery().await?;
            let id = MessageId::from_body(&delivery.body);
            tracing::debug!(queue, node = %world::host(node).name, delivery.redelivered, "delivered {id:?}");
            if let Err(rule) = self.oracle.borrow_mut().on_delivery(
                id,
                delivery.redelivered,
                &mut subscription,
                self.order,
            ) {
                panic!("{queue} delivered {id:?}, but {rule}");
            }
            if one_in(10) {
                client.reject(delivery.tag, true).await?;
            } else {
                self.oracle.borrow_mut().on_ack(id);
                client.ack(delivery.tag).await?;
            }
        }
        sleep_up_to(500).await;
        if one_in(2) { client.close_channel().await } else { Ok(()) }
    }
}

async fn reject_all(node: usize, queue: &str) -> Result<()> {
    let mut client = Client::connect(node, "guest").await?;
    client.consume(queue, 20).await?;
    loop {
        let tag = client.next_delivery().await?.tag;
        client.reject(tag, false).await?;
    }
}

/// Starts a move and waits for its end, or sometimes cancels it. A move outlives this future, so
/// several may compete for the same messages.
async fn move_all(node: usize, request: &Value) -> Result<()> {
    let started = http::request(node, "POST", "moves/%2F", request).await?;
    let path = format!("moves/%2F/{}", started["id"].as_str().unwrap_or_default());
    loop {
        sleep_up_to(1000).await;
        let method = if one_in(5) { "DELETE" } else { "GET" };
        let status = http::request(node, method, &path, &Value::Null).await?;
        if !status["finished_at"].is_null() {
            trace::count("moves finished");
            return Ok(());
        }
    }
}

/// Runs `session` against random nodes whenever `is_enabled`.
pub(crate) async fn repeat(
    operator: &Operator,
    is_enabled: &Cell<bool>,
    session: impl AsyncFn(usize) -> Result<()>,
) {
    loop {
        let node = pick(&operator.nodes());
        if is_enabled.get()
            && let Ok(Err(error)) = timeout(SESSION_TIMEOUT, session(node)).await
        {
            tracing::debug!(node = %world::host(node).name, "client failed: {error:#}");
        }
        sleep_up_to(400).await;
    }
}

/// Checks that the successor of a single active consumer gets the requeued messages first. This
/// holds only without faults, because an unreachable consumer keeps its messages for a while.
pub(crate) async fn check_single_active_consumer(operator: &Operator) -> Result<()> {
    operator
        .declare_queue("ordered", operator.random_kind(), json!({"x-single-active-consumer": true}))
        .await;
    let connect = async || Client::connect(pick(&operator.nodes()), "guest").await;
    let (mut active, mut successor) = (connect().await?, connect().await?);
    active.select_confirms().await?;
    for number in 0..3 {
        active.publish("", "ordered", vec![number]).await?;
        ensure!(active.next_confirm().await?.is_ack);
    }
    active.consume("ordered", 1).await?;
    active.next_delivery().await?;
    successor.consume("ordered", 0).await?;
    if one_in(2) {
        active.close_channel().await?;
    }
    drop(active);
    for number in 0..3 {
        assert_eq!(successor.next_delivery().await?.body, [number], "delivered out of order");
    }
    operator.apply("DELETE", "queues/%2F/ordered", Value::Null).await;
    Ok(())
}

/// Declares a queue, uses it and deletes it.
pub(crate) async fn churn(operator: &Operator, node: usize) -> Result<()> {
    sleep_up_to(3000).await;
    let kind = operator.random_kind();
    // An unreplicated queue on the victim would be lost.
    let node = if operator.has_one_copy(kind) { operator.intact_node() } else { node };
    let name = format!("churn.{kind:?}");
    let path = format!("queues/%2F/{name}");
    http::request(node, "PUT", &path, &kind.declaration(json!({}))).await?;
    let mut client = Client::connect(node, "guest").await?;
    client.publish("", &name, b"churn".into()).await?;
    sleep_up_to(200).await;
    http::request(node, "DELETE", &path, &Value::Null).await?;
    trace::count("queues deleted");
    Ok(())
}

/// Revokes the access of a consumer on `node`, and checks that it gets no later message of `queue`.
pub(crate) async fn revoke_access(operator: &Operator, node: usize, queue: &str) -> Result<()> {
    sleep_up_to(2000).await;
    // With a new user each time, a delayed grant cannot overtake a revocation.
    let (admin, user) = (pick(&operator.nodes()), format!("user{}", world::now()));
    let permissions = format!("permissions/%2F/{user}");
    let grant = |read| json!({"configure": "", "write": "", "read": read});
    http::request(admin, "PUT", &format!("users/{user}"), &json!({"password": user, "tags": ""}))
        .await?;
    http::request(admin, "PUT", &permissions, &grant(".*")).await?;
    let mut consumer = Client::connect(node, &user).await?;
    consumer.consume(queue, 0).await?;
    sleep_up_to(2000).await;
    http::request(admin, "PUT", &permissions, &grant("")).await?;
    let mut client = Client::connect(admin, &user).await?;
    assert!(client.consume(queue, 0).await.is_err(), "{user} subscribed after its revocation");
    trace::count("revocations");
    // A partitioned node keeps using the old permissions. Nodes cancel consumers asynchronously.
    while http::get(node, &permissions).await?["read"] != "" {
        sleep(Duration::from_millis(500)).await;
    }
    sleep(Duration::from_secs(1)).await;
    let mut publisher = Client::connect(admin, "guest").await?;
    publisher.publish("", queue, user.clone().into()).await?;
    sleep_up_to(100).await;
    loop {
        let delivery = consumer.next_delivery().await?;
        assert!(
            delivery.body != user.as_bytes(),
            "{user} on node {} got a message after its revocation",
            world::host(node).name
        );
        consumer.ack(delivery.tag).await?;
    }
}
