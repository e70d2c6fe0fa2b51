//! Uses queues as an application does that has read nothing, and checks that every confirmed message
//! is acknowledged or still in the place where the manual says that it is kept.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::{AMQPValue, FieldTable};
use anyhow::{Context, Result, bail, ensure};
use futures_util::future::{join, join_all};
use serde_json::{Value, json};

use crate::client::amqp::Client;
use crate::client::http;
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::operator::{JOURNAL, Operator, STORE, eventually};
use crate::trace;
use crate::workload::repeat;

const DELAYED_EXCHANGE: &str = "defaults.later";
/// The numbers of the jobs that crash every worker.
const POISON: [u64; 2] = [3, 12];

/// What an application does with one queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Case {
    /// Nobody consumes from a classic queue.
    Backlog,
    /// Workers of a quorum queue crash on some jobs.
    Crashing,
    /// Likewise in an ordered queue.
    Ordered,
    /// Messages expire, and their dead letter exchange does not exist.
    NoExchange,
    /// Their target is full.
    Refused,
    /// The policy with their dead letter exchange skips the queue.
    Skipped,
    /// A delayed exchange has no binding.
    Unbound,
    /// The queue does not exist.
    NoQueue,
}

struct Flow {
    case: Case,
    name: String,
    published: Cell<u64>,
    confirmed: RefCell<BTreeSet<u64>>,
    acknowledged: RefCell<BTreeSet<u64>>,
}

pub(crate) struct DefaultsFlow<'a> {
    operator: &'a Operator,
    flows: Vec<Flow>,
    pub(crate) is_publishing: Cell<bool>,
}

impl<'a> DefaultsFlow<'a> {
    /// Returns `None` if the plan does not include this workload.
    pub(crate) async fn declare(operator: &'a Operator) -> Option<Self> {
        use Case::{Backlog, Crashing, NoExchange, NoQueue, Ordered, Refused, Skipped, Unbound};
        operator.plan.has_defaults.then_some(())?;
        let declare = async |name: &str, arguments: Value| {
            let body = json!({"durable": true, "arguments": arguments});
            operator.apply("PUT", &format!("queues/%2F/{name}"), body).await;
        };
        let expiring = |exchange: &str| {
            let mut arguments = match operator.plan.pair {
                Some(_) if one_in(3) => json!({"x-journal": JOURNAL}),
                _ => json!({"x-queue-type": pick(&["classic", "quorum"])}),
            };
            arguments["x-message-ttl"] = pick(&[1, 1000]).into();
            arguments["x-dead-letter-exchange"] = exchange.into();
            arguments["x-dead-letter-routing-key"] = "defaults.full".into();
            arguments
        };
        let mut flows = Vec::new();
        for case in [Backlog, Crashing, Ordered, NoExchange, Refused, Skipped, Unbound, NoQueue] {
            let name = format!("defaults.{case:?}");
            match case {
                Backlog => declare(&name, json!({})).await,
                Crashing => declare(&name, json!({"x-queue-type": "quorum"})).await,
                Ordered => {
                    // With the default limit, the back-off would take a quarter of an hour.
                    let arguments = json!({"x-queue-type": "quorum", "x-group-by": "routing-key", "x-delivery-limit": 2});
                    declare(&name, arguments).await;
                }
                NoExchange => declare(&name, expiring("missing")).await,
                Refused => {
                    let full = json!({"x-max-length": 0, "x-overflow": "reject-publish"});
                    declare("defaults.full", full).await;
                    declare(&name, expiring("")).await;
                }
                Skipped => {
                    let definition =
                        json!({"dead-letter-exchange": "amq.fanout", "delivery-limit": 5});
                    let policy = json!({"pattern": name, "definition": definition});
                    operator.apply("PUT", "policies/%2F/defaults", policy).await;
                    declare(&name, json!({"x-message-ttl": 100})).await;
                }
                Unbound => {
                    let arguments = json!({"x-delayed-type": "direct"});
                    let body = json!({"type": "x-delayed-message", "durable": true, "arguments": arguments});
                    operator.apply("PUT", &format!("exchanges/%2F/{DELAYED_EXCHANGE}"), body).await;
                }
                NoQueue => {}
            }
            let (published, confirmed, acknowledged) = Default::default();
            flows.push(Flow { case, name, published, confirmed, acknowledged });
        }
        Some(Self { operator, flows, is_publishing: Cell::new(true) })
    }

    /// Runs the publishers and workers forever. They start late in some runs, so that the store is
    /// declared during a fault.
    pub(crate) async fn run(&self) {
        sleep_up_to(pick(&[1, 10_000])).await;
        let clients = self.flows.iter().map(async |flow| {
            let has_workers = Cell::new(matches!(flow.case, Case::Crashing | Case::Ordered));
            let workers = (0..pick(&[1, 2]))
                .map(|_| repeat(self.operator, &has_workers, async |node| flow.work(node).await));
            let publish = async |node| flow.publish(node, &self.is_publishing).await;
            join(repeat(self.operator, &self.is_publishing, publish), join_all(workers)).await
        });
        join_all(clients).await;
    }

    pub(crate) async fn check_outcome(&self) {
        let node = pick(&self.operator.nodes());
        for flow in &self.flows {
            eventually("account for every confirmed message", async || flow.check(node).await)
                .await;
            trace::count("default settings checked");
        }
    }
}

impl Flow {
    /// Publishes with confirms, and with neither `mandatory` nor a delivery mode.
    async fn publish(&self, node: usize, is_publishing: &Cell<bool>) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        client.select_confirms().await?;
        let (mut exchange, mut headers) = ("", FieldTable::default());
        if self.case == Case::Unbound {
            exchange = DELAYED_EXCHANGE;
            headers.insert("x-delay".into(), AMQPValue::LongInt(pick(&[1, 2000])));
        }
        while is_publishing.get() {
            let number = self.published.replace(self.published.get() + 1);
            let properties = BasicProperties::default().with_headers(headers.clone());
            client
                .publish_plainly(exchange, &self.name, number.to_string().into(), properties)
                .await?;
            ensure!(client.next_confirm().await?.is_ack, "a publish to {} was nacked", self.name);
            self.confirmed.borrow_mut().insert(number);
            // The first jobs are a backlog, which a worker receives together.
            sleep_up_to(if number < 15 { 1 } else { 2000 }).await;
        }
        Ok(())
    }

    async fn work(&self, node: usize) -> Result<()> {
        let mut client = Client::connect_with_cancel_notify(node, "guest").await?;
        client.consume(&self.name, pick(&[0, 10])).await?;
        loop {
            let delivery = client.next_delivery().await?;
            let number: u64 = std::str::from_utf8(&delivery.body)?.parse()?;
            trace::record((&self.name, number));
            if POISON.contains(&number) {
                trace::count("workers crashed");
                bail!("job {number} of {} has crashed its worker", self.name);
            }
            self.acknowledged.borrow_mut().insert(number);
            client.ack(delivery.tag).await?;
        }
    }

    async fn check(&self, node: usize) -> Result<()> {
        let mut expected = &*self.confirmed.borrow() - &*self.acknowledged.borrow();
        let place =
            if matches!(self.case, Case::Backlog | Case::Ordered) { &self.name } else { STORE };
        let found =
            if expected.is_empty() { BTreeSet::new() } else { self.browse(node, place).await? };
        if self.case == Case::Crashing {
            let innocent: Vec<_> = found.iter().filter(|job| !POISON.contains(job)).collect();
            assert!(innocent.is_empty(), "{} has given up the jobs {innocent:?}", self.name);
        }
        expected.retain(|number| !found.contains(number));
        ensure!(
            expected.is_empty(),
            "the messages {expected:?} of {} are not in {place}",
            self.name
        );
        if self.case == Case::Ordered {
            let first = POISON.into_iter().find(|job| self.confirmed.borrow().contains(job));
            let last = self.acknowledged.borrow().last().copied();
            assert!(first.is_none() || last < first, "job {last:?} has overtaken job {first:?}");
        }
        Ok(())
    }

    /// The numbers of this flow's messages in `queue`.
    async fn browse(&self, node: usize, queue: &str) -> Result<BTreeSet<u64>> {
        let (mut found, mut cursor) = (BTreeSet::new(), Some("0".to_owned()));
        while let Some(next) = cursor {
            let query = format!("count=500&routing_key={}&cursor={next}", self.name);
            let page = http::get(node, &format!("queues/%2F/{queue}/messages?{query}")).await?;
            for item in page["items"].as_array().context("no items")? {
                found.insert(item["payload"].as_str().context("no payload")?.parse()?);
            }
            cursor = page["next"].as_str().map(str::to_owned);
        }
        Ok(found)
    }
}
