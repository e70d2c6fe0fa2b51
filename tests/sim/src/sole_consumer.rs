//! A replicated queue with a backlog and one fast consumer, whose node receives messages ahead of its
//! prefetch.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Buf;
use futures_util::future::join3;
use serde_json::json;
use tokio::time::timeout;

use crate::client::amqp::{Client, Delivery};
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::operator::{Operator, QueueKind, eventually};
use crate::oracle::{MessageId, Oracle, Order, Subscription};
use crate::trace;
use crate::workload::repeat;

const QUEUE: &str = "sole";
const BURST: u64 = 80;

pub(crate) struct SoleConsumerFlow<'a> {
    operator: &'a Operator,
    oracle: RefCell<Oracle>,
    pub(crate) is_publishing: Cell<bool>,
}

/// Only the ID, because the flow has many messages.
fn body(id: MessageId) -> Vec<u8> {
    [&id.publisher.to_be_bytes()[..], &id.number.to_be_bytes()].concat()
}

fn id_of(delivery: &Delivery) -> MessageId {
    let mut body = &delivery.body[..];
    MessageId { publisher: body.get_u32(), number: body.get_u64() }
}

impl<'a> SoleConsumerFlow<'a> {
    pub(crate) async fn declare(operator: &'a Operator) -> Option<Self> {
        if !operator.plan.has_sole_consumer {
            return None;
        }
        let kind = pick(&[QueueKind::Classic, QueueKind::Quorum]);
        operator.declare_queue(QUEUE, kind, json!({})).await;
        Some(Self { operator, oracle: RefCell::default(), is_publishing: Cell::new(true) })
    }

    /// A consumer that stops after a fast start must hold only its prefetch, and the other messages
    /// must be as if they had never left.
    pub(crate) async fn check_without_faults(&self) {
        let check = async {
            let node = || pick(&self.operator.nodes());
            self.publish(node()).await?;
            let (mut consumer, mut other) =
                (Client::connect(node(), "guest").await?, Client::connect(node(), "guest").await?);
            consumer.consume(QUEUE, 1).await?;
            for number in 1..=BURST / 2 {
                let delivery = consumer.next_delivery().await?;
                assert_eq!((id_of(&delivery).number, delivery.redelivered), (number, false));
                if number < BURST / 2 {
                    self.oracle.borrow_mut().on_ack(id_of(&delivery));
                    consumer.ack(delivery.tag).await?;
                }
            }
            let extra = timeout(Duration::from_secs(2), consumer.next_delivery()).await;
            assert!(extra.is_err(), "a consumer got more than its prefetch");
            assert_eq!(u64::from(other.count(QUEUE).await?), BURST / 2);
            let next = other.get(QUEUE, false).await?.map(|it| (id_of(&it).number, it.redelivered));
            assert_eq!(next, Some((BURST / 2 + 1, false)), "a slow consumer keeps other messages");
            anyhow::Ok(())
        };
        check.await.expect("a client failed without a fault");
        trace::count("slow consumers checked");
    }

    pub(crate) async fn run(&self) {
        let (operator, always) = (self.operator, &Cell::new(true));
        let publisher = repeat(operator, &self.is_publishing, async |node| {
            sleep_up_to(3000).await;
            let has_room = (self.oracle.borrow().outstanding.len() as u64) < BURST;
            if has_room { self.publish(node).await } else { Ok(()) }
        });
        let consumer =
            repeat(operator, always, async |node| self.consume(node, pick(&[30, 1000])).await);
        let visitor = repeat(operator, &self.is_publishing, async |node| {
            sleep_up_to(8000).await;
            timeout(Duration::from_secs(1), self.consume(node, 2)).await?
        });
        join3(publisher, consumer, visitor).await;
    }

    async fn publish(&self, node: usize) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        client.select_confirms().await?;
        let publisher = rand::random();
        let mut pending: BTreeSet<_> =
            (1..=BURST).map(|number| MessageId { publisher, number }).collect();
        for &id in &pending {
            self.oracle.borrow_mut().on_publish(id);
            client.publish("", QUEUE, body(id)).await?;
        }
        while !pending.is_empty() {
            let confirm = client.next_confirm().await?;
            ensure!(confirm.is_ack, "a publish to {QUEUE} was nacked");
            for id in pending.extract_if(.., |id| confirm.tags.contains(&id.number)) {
                self.oracle.borrow_mut().on_confirm(id);
            }
        }
        Ok(())
    }

    async fn consume(&self, node: usize, count: usize) -> Result<()> {
        let mut subscription = Subscription::new();
        let mut client = Client::connect(node, "guest").await?;
        client.consume(QUEUE, pick(&[1, 1, 3])).await?;
        for _ in 0..count {
            let delivery = client.next_delivery().await?;
            let (id, order) = (id_of(&delivery), Order::FirstDeliveries);
            let checked = self.oracle.borrow_mut().on_delivery(
                id,
                delivery.redelivered,
                &mut subscription,
                order,
            );
            checked.unwrap_or_else(|rule| panic!("{QUEUE} delivered {id:?}, but {rule}"));
            if one_in(100) {
                sleep_up_to(200).await;
            }
            if one_in(100) {
                client.reject(delivery.tag, true).await?;
            } else {
                self.oracle.borrow_mut().on_ack(id);
                client.ack(delivery.tag).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn check_outcome(&self) {
        eventually("drain the queue of the sole consumer", async || {
            let missing = &self.oracle.borrow().outstanding;
            ensure!(
                missing.is_empty(),
                "{QUEUE} lost confirmed messages, such as {:?}",
                missing.first()
            );
            Ok(())
        })
        .await;
    }
}
