//! Links of AMQP 1.0 to a queue of any type. No delivery may exceed its credit, and every drain must end.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use amqp10_client::{Client, Event, LinkOptions, Options};
use amqp10_codec::sections::{Sections, section};
use amqp10_codec::value::code;
use amqp10_codec::write;
use anyhow::{Result, bail, ensure};
use futures_util::future::join3;
use runtime::net::TcpStream;
use serde_json::json;
use tokio::time::timeout;

use crate::client::AMQP_PORT;
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::network::address;
use crate::operator::{Operator, QueueKind, eventually};
use crate::oracle::{MessageId, Oracle, Order, Subscription};
use crate::trace;
use crate::workload::repeat;

const QUEUE: &str = "links";
const RECEIVERS: usize = 2;

pub(crate) struct LinkFlow<'a> {
    operator: &'a Operator,
    kind: QueueKind,
    oracle: RefCell<Oracle>,
    /// The number of sending connections so far.
    senders: Cell<u32>,
    /// For each receiver, its number of drains so far, and whether the last one is in progress.
    drains: [Cell<(u64, bool)>; RECEIVERS],
    pub(crate) is_publishing: Cell<bool>,
}

async fn connect(node: usize, is_receiver: bool) -> Result<Client> {
    let stream = TcpStream::connect(&address(node, AMQP_PORT).to_string()).await?;
    let options = Options { name: "simulation", vhost: "/", user: "guest", password: "guest" };
    let link = LinkOptions { address: &format!("/queues/{QUEUE}"), is_receiver, is_settled: false };
    Client::open(Box::new(stream), options, link).await
}

/// A receiving link, and what it has allowed.
struct Receiver<'a> {
    flow: &'a LinkFlow<'a>,
    client: Client,
    subscription: Subscription,
    /// The highest delivery count that a flow has allowed, unless the broker has confirmed a lower one.
    limit: u32,
}

impl Receiver<'_> {
    fn set_credit(&mut self, credit: u32, drain: bool, echo: bool) {
        self.client.set_credit(credit, drain, echo);
        self.limit = self.limit.max(self.client.delivery_count() + credit);
    }

    /// Handles one event, and returns whether it answers an `echo`.
    async fn step(&mut self) -> Result<bool> {
        let (id, message) = match self.client.receive().await? {
            Event::Delivery { id, message } => (id, message),
            Event::Flow { drain } => return Ok(!drain),
            other => bail!("a receiver got {other:?}"),
        };
        assert!(
            self.client.delivery_count() <= self.limit,
            "a delivery exceeds the credit of its link"
        );
        let sections = Sections::parse(&message).expect("a delivery is valid");
        let [.., is_first] = sections.header.value.fields::<4>();
        let message = MessageId::from_body(sections.data.expect("a message has data"));
        let order =
            if self.flow.kind == QueueKind::Quorum { Order::FirstDeliveries } else { Order::Any };
        let oracle = &mut self.flow.oracle.borrow_mut();
        let result = oracle.on_delivery(
            message,
            is_first.as_bool() != Some(true),
            &mut self.subscription,
            order,
        );
        result.unwrap_or_else(|rule| panic!("a link got {message:?}, but {rule}"));
        oracle.on_ack(message);
        self.client.accept(id, id);
        Ok(false)
    }

    async fn listen(&mut self, millis: u64) -> Result<()> {
        let forever = async {
            loop {
                self.step().await?;
            }
        };
        timeout(Duration::from_millis(millis), forever).await.unwrap_or(Ok(()))
    }
}

impl<'a> LinkFlow<'a> {
    /// Returns `None` if the plan does not include this workload.
    pub(crate) async fn declare(operator: &'a Operator) -> Option<Self> {
        operator.plan.has_links.then_some(())?;
        let kind = pick(&[
            QueueKind::Quorum,
            QueueKind::Stream,
            operator.random_kind(),
            operator.random_kind(),
        ]);
        operator.declare_queue(QUEUE, kind, json!({})).await;
        let (oracle, senders, drains) = Default::default();
        Some(Self { operator, kind, oracle, senders, drains, is_publishing: Cell::new(true) })
    }

    /// Runs a sender and two receivers forever. The receivers have no timeout, which would hide a stall.
    pub(crate) async fn run(&self) {
        let receive = async |index: usize| {
            loop {
                let result = self.receive(pick(&self.operator.nodes()), &self.drains[index]).await;
                tracing::debug!(?result, "a receiver has ended");
                self.drains[index].update(|(count, _)| (count, false));
                sleep_up_to(1000).await;
            }
        };
        let sender = repeat(self.operator, &self.is_publishing, async |node| self.send(node).await);
        join3(sender, receive(0), receive(1)).await;
    }

    /// Sends at least one burst.
    async fn send(&self, node: usize) -> Result<()> {
        let mut client = connect(node, false).await?;
        let publisher = self.senders.replace(self.senders.get() + 1);
        loop {
            while client.credit() < 12 {
                client.receive().await?;
            }
            let mut unsettled = pick(&[1, 3, 12]);
            for _ in 0..unsettled {
                let id = MessageId { publisher, number: client.delivery_count().into() };
                let mut message = Vec::new();
                write::descriptor(&mut message, section::DATA);
                write::bytes(&mut message, code::BINARY, &id.body());
                self.oracle.borrow_mut().on_publish(id);
                client.send(&message, false);
            }
            while unsettled > 0 {
                let Event::Settled { first, last, is_accepted } = client.receive().await? else {
                    continue;
                };
                unsettled -= last - first + 1;
                for number in (first..=last).filter(|_| is_accepted) {
                    self.oracle
                        .borrow_mut()
                        .on_confirm(MessageId { publisher, number: number.into() });
                }
            }
            if !self.is_publishing.get() || one_in(8) {
                return Ok(());
            }
            sleep_up_to(1000).await;
        }
    }

    async fn receive(&self, node: usize, drains: &Cell<(u64, bool)>) -> Result<()> {
        let client = connect(node, true).await?;
        let mut link = Receiver { flow: self, client, subscription: Subscription::new(), limit: 0 };
        while !one_in(100) {
            match pick(&["top up", "top up", "drain", "withdraw"]) {
                "drain" => {
                    drains.update(|(count, _)| (count + 1, true));
                    link.set_credit(pick(&[1, 4, 100]), true, false);
                    while link.client.credit() > 0 {
                        link.step().await?;
                    }
                    drains.update(|(count, _)| (count, false));
                    trace::count("drains");
                }
                "withdraw" => {
                    link.set_credit(0, false, true);
                    while !link.step().await? {}
                    link.limit = link.client.delivery_count();
                }
                _ => link.set_credit(pick(&[1, 2, 20]), false, false),
            }
            link.listen(pick(&[1, 5, 300, 2000])).await?;
        }
        link.client.close().await
    }

    /// The cluster must be healthy, and no fault may follow before this returns.
    pub(crate) async fn check_drains(&self) {
        for drains in &self.drains {
            let (count, _) = drains.get();
            eventually("end a drain", async || {
                ensure!(drains.get() != (count, true), "the link still has credit");
                Ok(())
            })
            .await;
        }
    }

    /// The cluster must be healthy. Only a quorum queue keeps every message through every fault.
    pub(crate) async fn check_outcome(&self) {
        if self.kind == QueueKind::Quorum {
            eventually("send over AMQP 1.0", async || {
                self.send(pick(&self.operator.nodes())).await
            })
            .await;
            eventually("receive over AMQP 1.0", async || {
                let outstanding = &self.oracle.borrow().outstanding;
                ensure!(outstanding.is_empty(), "accepted messages were lost: {outstanding:?}");
                Ok(())
            })
            .await;
        }
    }
}
