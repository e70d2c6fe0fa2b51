//! Consumes with automatic acknowledgement from queues without arguments, and checks that no
//! confirmed message is lost while the connections of their consumers stay open.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::{join, join_all};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::client::amqp::{Client, Delivery};
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::operator::{JOURNAL, Operator, eventually};
use crate::oracle::{MessageId, Oracle, Order, Subscription};
use crate::trace;
use crate::workload::repeat;
use crate::world::{self, network};

/// Long enough for both ends to close a link.
const PARTITION_TIME: Duration = Duration::from_secs(5);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(12);
const TAG: &str = "auto";

pub(crate) struct AutoAckFlow<'a> {
    operator: &'a Operator,
    queues: Vec<Queue>,
    is_publishing: Cell<bool>,
}

struct Queue {
    name: String,
    oracle: RefCell<Oracle>,
    /// The publishes since a consumer last lost its connection, which may take messages with it.
    protected: RefCell<Vec<MessageId>>,
}

impl<'a> AutoAckFlow<'a> {
    /// Returns `None` if the plan does not include this workload.
    pub(crate) async fn declare(operator: &'a Operator) -> Option<Self> {
        operator.plan.has_auto_ack.then_some(())?;
        let mut kinds = vec![("classic", json!({})), ("quorum", json!({"x-queue-type": "quorum"}))];
        kinds.extend(operator.plan.pair.map(|_| ("paired", json!({"x-journal": JOURNAL}))));
        let mut queues = Vec::new();
        for (kind, arguments) in kinds {
            let name = format!("auto_ack.{kind}");
            let body = json!({"durable": true, "arguments": arguments});
            operator.apply("PUT", &format!("queues/%2F/{name}"), body).await;
            queues.push(Queue { name, oracle: RefCell::default(), protected: RefCell::default() });
        }
        Some(Self { operator, queues, is_publishing: Cell::new(true) })
    }

    /// Runs a publisher for each queue, and a consumer for each queue and node, forever.
    pub(crate) async fn run(&self) {
        let clients = self.queues.iter().map(|queue| {
            let publish = async |node| queue.publish(node, &self.is_publishing).await;
            let consumers = self.operator.nodes().into_iter().map(|node| queue.consume(node));
            join(repeat(self.operator, &self.is_publishing, publish), join_all(consumers))
        });
        join_all(clients).await;
    }

    /// Cuts a node off while another one publishes. Most runs also stop nodes, which excuses any
    /// earlier loss, so this is checked on its own.
    pub(crate) async fn check_partition(&self) {
        let home = self.operator.intact_node();
        let others = self.operator.nodes_except(home);
        if others.is_empty() {
            return;
        }
        let node = pick(&others);
        let peers = self.operator.nodes_except(node).into_iter();
        let directions: Vec<_> = peers.flat_map(|peer| [(node, peer), (peer, node)]).collect();
        let publishers = self.queues.iter().map(|queue| queue.publish(home, &self.is_publishing));
        let publishers = timeout(PARTITION_TIME, join_all(publishers));
        network().block(&directions, join(publishers, sleep(PARTITION_TIME))).await;
        self.check_delivered().await;
        trace::count("partitions with automatic acknowledgement");
    }

    pub(crate) async fn check_outcome(&self) {
        self.is_publishing.set(false);
        self.check_delivered().await;
    }

    /// Waits for the delivery of the messages that have been confirmed so far.
    async fn check_delivered(&self) {
        self.operator.wait_until_healthy().await;
        for Queue { name, oracle, protected } in &self.queues {
            let confirmed = oracle.borrow().outstanding.clone();
            eventually("deliver with automatic acknowledgement", async || {
                let mut lost = protected.borrow().clone();
                lost.retain(|id| {
                    confirmed.contains(id) && oracle.borrow().outstanding.contains(id)
                });
                ensure!(lost.is_empty(), "{name} lost confirmed messages: {lost:?}");
                Ok(())
            })
            .await;
        }
    }
}

impl Queue {
    async fn publish(&self, node: usize, is_publishing: &Cell<bool>) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        client.select_confirms().await?;
        let publisher = rand::random();
        for number in (1..=20).take_while(|_| is_publishing.get()) {
            let id = MessageId { publisher, number };
            self.oracle.borrow_mut().on_publish(id);
            self.protected.borrow_mut().push(id);
            client.publish("", &self.name, id.body()).await?;
            ensure!(client.next_confirm().await?.is_ack, "a publish to {} was nacked", self.name);
            self.oracle.borrow_mut().on_confirm(id);
            sleep_up_to(400).await;
        }
        Ok(())
    }

    /// Consumes through `node` forever. It has no timeout, because leaving would excuse a loss.
    async fn consume(&self, node: usize) {
        loop {
            let login = Client::connect_with_cancel_notify(node, "guest");
            if let Ok(Ok(client)) = timeout(LOGIN_TIMEOUT, login).await
                && let Err(error) = self.receive(client).await
            {
                tracing::debug!(node = %world::host(node).name, "consumer failed: {error:#}");
                // These follow all deliveries, and leave the connection open.
                let text = error.to_string();
                if !text.starts_with("NOT_FOUND") && text != "the consumer was cancelled" {
                    self.protected.borrow_mut().clear();
                }
            }
            sleep_up_to(1000).await;
        }
    }

    /// Polls for a while, or subscribes and then cancels its subscription.
    async fn receive(&self, mut client: Client) -> Result<()> {
        let mut subscription = Subscription::new();
        if one_in(5) {
            for _ in 0..10 {
                if let Some(delivery) = client.take(&self.name).await? {
                    self.on_delivery(&delivery, &mut subscription);
                }
                sleep_up_to(500).await;
            }
            return Ok(());
        }
        client.consume_without_acks(&self.name, TAG).await?;
        for _ in 0..pick(&[3, 100, 100]) {
            self.on_delivery(&client.next_delivery().await?, &mut subscription);
        }
        client.send_cancel(TAG).await?;
        while let Some(delivery) = client.next_delivery_until_cancelled().await? {
            self.on_delivery(&delivery, &mut subscription);
        }
        Ok(())
    }

    fn on_delivery(&self, delivery: &Delivery, subscription: &mut Subscription) {
        let (id, mut oracle) = (MessageId::from_body(&delivery.body), self.oracle.borrow_mut());
        tracing::debug!(queue = self.name, delivery.redelivered, "delivered {id:?}");
        oracle
            .on_delivery(id, delivery.redelivered, subscription, Order::FirstDeliveries)
            .unwrap_or_else(|rule| panic!("{} delivered {id:?}, but {rule}", self.name));
        oracle.on_ack(id);
    }
}
