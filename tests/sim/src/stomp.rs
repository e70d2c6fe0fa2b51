//! Sends STOMP messages to a quorum queue, and checks that each with a `RECEIPT` arrives.

use std::cell::{Cell, RefCell};

use anyhow::{Result, ensure};
use futures_util::future::join;
use serde_json::json;

use crate::client::stomp::Client;
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::operator::{Operator, QueueKind, eventually};
use crate::oracle::{MessageId, Oracle, Order, Subscription};
use crate::trace;
use crate::workload::repeat;

const QUEUE: &str = "stomp";

pub(crate) struct StompFlow<'a> {
    operator: &'a Operator,
    oracle: RefCell<Oracle>,
    /// The number of publishing connections so far.
    publishers: Cell<u32>,
    pub(crate) is_publishing: Cell<bool>,
}

impl<'a> StompFlow<'a> {
    /// Returns `None` if the plan does not include this workload.
    pub(crate) async fn declare(operator: &'a Operator) -> Option<Self> {
        operator.plan.has_mqtt_and_stomp.then_some(())?;
        operator.declare_queue(QUEUE, QueueKind::Quorum, json!({})).await;
        Some(Self {
            operator,
            oracle: RefCell::default(),
            publishers: Cell::new(0),
            is_publishing: Cell::new(true),
        })
    }

    /// Runs a publisher and a subscriber forever.
    pub(crate) async fn run(&self) {
        let is_subscribing = Cell::new(true);
        join(
            repeat(self.operator, &self.is_publishing, async |node| self.publish(node).await),
            repeat(self.operator, &is_subscribing, async |node| self.subscribe(node).await),
        )
        .await;
    }

    /// Sends at least one burst.
    async fn publish(&self, node: usize) -> Result<()> {
        let mut client = Client::connect(node).await?;
        let publisher = self.publishers.replace(self.publishers.get() + 1);
        let mut burst = 0..0;
        loop {
            burst = burst.end..burst.end + pick(&[1, 2, 5]);
            for number in burst.clone() {
                let id = MessageId { publisher, number };
                self.oracle.borrow_mut().on_publish(id);
                let head = format!("SEND\ndestination:/amq/queue/{QUEUE}\nreceipt:{number}");
                client.send(&head, &id.body()).await?;
            }
            for number in burst.clone() {
                let receipt = client.receive("RECEIPT").await?;
                let expected = number.to_string();
                assert_eq!(receipt.header("receipt-id"), Some(&*expected), "a receipt is missing");
                trace::count("STOMP receipts");
                self.oracle.borrow_mut().on_confirm(MessageId { publisher, number });
            }
            if !self.is_publishing.get() || one_in(8) {
                return Ok(());
            }
            sleep_up_to(1500).await;
        }
    }

    async fn subscribe(&self, node: usize) -> Result<()> {
        let mut client = Client::connect(node).await?;
        let mut subscription = Subscription::new();
        let mode = pick(&["client", "client-individual"]);
        let head = format!(
            "SUBSCRIBE\nid:0\ndestination:/amq/queue/{QUEUE}\nack:{mode}\nprefetch-count:10"
        );
        client.send(&head, &[]).await?;
        loop {
            let message = client.receive("MESSAGE").await?;
            let id = MessageId::from_body(&message.body);
            let redelivered = message.header("redelivered") == Some("true");
            tracing::debug!(queue = QUEUE, ?id, redelivered, "delivered");
            let order = Order::FirstDeliveries;
            let result =
                self.oracle.borrow_mut().on_delivery(id, redelivered, &mut subscription, order);
            result.unwrap_or_else(|rule| panic!("the STOMP subscriber got {id:?}, but {rule}"));
            // The message must then be delivered again.
            if one_in(30) {
                return Ok(());
            }
            self.oracle.borrow_mut().on_ack(id);
            let ack = message.header("ack").expect("a message has an ack header");
            client.send(&format!("ACK\nid:{ack}"), &[]).await?;
        }
    }

    /// The cluster must be healthy.
    pub(crate) async fn check_outcome(&self) {
        let node = pick(&self.operator.nodes());
        eventually("send with STOMP after the faults", async || self.publish(node).await).await;
        eventually("receive the STOMP messages", async || {
            let outstanding = &self.oracle.borrow().outstanding;
            ensure!(outstanding.is_empty(), "messages with a receipt were lost: {outstanding:?}");
            Ok(())
        })
        .await;
    }
}
