//! A hostile tenant shares a fair queue with healthy ones, and their workers fail, hang and crash.
//!
//! The hostile tenant floods the queue past its length limit with jobs that rarely succeed. The healthy
//! ones must keep their order, their share of the deliveries and all their jobs. In a [`MessageId`],
//! `publisher` is the tenant, and `number` gives the order of sending.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::{AMQPValue, FieldTable};
use anyhow::{Result, ensure};
use futures_util::future::{join, join_all};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::client::amqp::{Client, Delivery};
use crate::client::http;
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::operator::{Operator, QueueKind, eventually};
use crate::oracle::MessageId;
use crate::trace;
use crate::workload::repeat;

const QUEUE: &str = "tenants";
const HOSTILE: u32 = 0;
const HEALTHY: [u32; 2] = [1, 2];
const WORKERS: usize = 3;
const MAX_LENGTH: u64 = 60;
/// A healthy tenant waits at this many jobs, far below its third of [`MAX_LENGTH`].
const MAX_BACKLOG: usize = 6;
const CONSUMER_TIMEOUT: Duration = Duration::from_secs(2);

/// A job of a healthy tenant.
#[derive(Debug, Default)]
struct Job {
    is_confirmed: bool,
    /// Whether an acknowledgement was sent. It may have been lost.
    is_acknowledged: bool,
}

pub(crate) struct TenantFlow<'a> {
    operator: &'a Operator,
    sent: Cell<u64>,
    jobs: RefCell<BTreeMap<MessageId, Job>>,
    pub(crate) is_publishing: Cell<bool>,
}

impl<'a> TenantFlow<'a> {
    /// Returns `None` if the plan does not include this workload.
    pub(crate) async fn declare(operator: &'a Operator) -> Option<Self> {
        if !operator.plan.has_work_queues {
            return None;
        }
        let arguments = json!({
            "x-group-by": "header:tenant",
            "x-group-mode": "fair",
            "x-group-concurrency": 1,
            "x-max-length": MAX_LENGTH,
            "x-delivery-limit": -1,
            "x-consumer-timeout": CONSUMER_TIMEOUT.as_millis(),
            "x-delayed-retry-min": 100,
            "x-delayed-retry-max": 400,
            "x-delayed-retry-multiplier": 1.5,
            "x-history-length": 100_000,
        });
        operator.declare_queue(QUEUE, QueueKind::Quorum, arguments).await;
        let (sent, jobs) = (Cell::new(0), RefCell::default());
        Some(Self { operator, sent, jobs, is_publishing: Cell::new(true) })
    }

    /// Checks that the tenants take turns. Under faults, a client cannot tell whose turn it is.
    pub(crate) async fn check_without_faults(&self) {
        let check = async {
            let mut client = Client::connect(pick(&self.operator.nodes()), "guest").await?;
            client.select_confirms().await?;
            for tenant in [[HOSTILE; 12].as_slice(), &HEALTHY, &HEALTHY, &HEALTHY].concat() {
                self.send(&mut client, tenant).await?;
            }
            client.consume(QUEUE, 1).await?;
            let mut tenants = Vec::new();
            for _ in 0..9 {
                let delivery = client.next_delivery().await?;
                let id = MessageId::from_body(&delivery.body);
                tenants.push(id.publisher);
                self.acknowledge(&mut client, id, delivery.tag).await?;
            }
            assert_eq!(tenants, [0, 1, 2, 0, 1, 2, 0, 1, 2], "{QUEUE} is not shared equally");
            anyhow::Ok(())
        };
        let result = timeout(Duration::from_secs(60), check).await;
        result.expect("a new queue does not respond").expect("a client failed without a fault");
    }

    /// Runs the publishers and workers forever.
    pub(crate) async fn run(&self) {
        let is_working = &Cell::new(true);
        let publishers = [HOSTILE, HEALTHY[0], HEALTHY[1]].map(|tenant| {
            repeat(self.operator, &self.is_publishing, async move |it| {
                self.publish(it, tenant).await
            })
        });
        let workers = [(); WORKERS]
            .map(|()| repeat(self.operator, is_working, async |node| self.work(node).await));
        join(join_all(publishers), join_all(workers)).await;
    }

    /// Checks that every confirmed job was done, and that the history knows the last ones. The cluster
    /// must be healthy.
    pub(crate) async fn check_outcome(&self) {
        let node = self.operator.intact_node();
        eventually("finish the jobs of the tenants", async || {
            for tenant in HEALTHY {
                let open = self.open_jobs(tenant, u64::MAX);
                ensure!(open.is_empty(), "{QUEUE} lost or withholds {open:?} of tenant {tenant}");
            }
            let queue = http::get(node, &format!("queues/%2F/{QUEUE}")).await?;
            ensure!(queue["messages"] == 0, "{QUEUE} has {} messages", queue["messages"]);
            Ok(())
        })
        .await;
        let done: Vec<MessageId> =
            self.jobs.borrow().iter().filter(|(_, it)| it.is_confirmed).map(|it| *it.0).collect();
        for id in [done[0], pick(&done), done[done.len() - 1]] {
            eventually("find a job in the history", async || find_once(node, id).await).await;
        }
    }

    /// The jobs of `tenant` before `end` that are certainly in the queue.
    fn open_jobs(&self, publisher: u32, end: u64) -> Vec<u64> {
        let jobs = self.jobs.borrow();
        let [first, end] = [0, end].map(|number| MessageId { publisher, number });
        let open = jobs.range(first..end).filter(|(_, it)| it.is_confirmed && !it.is_acknowledged);
        open.map(|(id, _)| id.number).collect()
    }

    /// The jobs of `tenant` that may be in the queue, even without a confirm.
    fn backlog(&self, tenant: u32) -> usize {
        let jobs = self.jobs.borrow();
        let own = jobs.iter().rev().filter(|(id, _)| id.publisher == tenant);
        own.take_while(|(_, job)| !job.is_acknowledged).count()
    }

    async fn publish(&self, node: usize, tenant: u32) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        client.select_confirms().await?;
        while self.is_publishing.get() {
            if tenant == HOSTILE || self.backlog(tenant) < MAX_BACKLOG {
                self.send(&mut client, tenant).await?;
            }
            sleep_up_to(if tenant == HOSTILE { 150 } else { 1500 }).await;
        }
        Ok(())
    }

    async fn send(&self, client: &mut Client, tenant: u32) -> Result<()> {
        let id = MessageId { publisher: tenant, number: self.sent.replace(self.sent.get() + 1) };
        if tenant != HOSTILE {
            self.jobs.borrow_mut().insert(id, Job::default());
        }
        let properties = with_headers([("tenant", tenant.into())]).with_message_id(name(id).into());
        client.publish_with("", QUEUE, id.body(), properties).await?;
        ensure!(client.next_confirm().await?.is_ack, "a publish to {QUEUE} was nacked");
        self.jobs.borrow_mut().entry(id).and_modify(|job| job.is_confirmed = true);
        Ok(())
    }

    async fn work(&self, node: usize) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        client.consume(QUEUE, pick(&[1, 1, 3])).await?;
        loop {
            let Delivery { tag, headers, body, .. } = client.next_delivery().await?;
            let id = MessageId::from_body(&body);
            trace::record(id);
            let earlier = self.open_jobs(id.publisher, id.number);
            assert!(earlier.is_empty(), "{QUEUE} delivered {id:?} before {earlier:?} were done");
            if let Some(error) = headers.inner().get("x-last-error") {
                assert_eq!(*error, AMQPValue::LongString(name(id).into()), "another job's error");
                trace::count("tenant jobs redelivered with their error");
            }
            sleep_up_to(50).await;
            let choices = if id.publisher == HOSTILE { 8 } else { 30 };
            let is_calm = !self.is_publishing.get();
            match if is_calm { choices } else { rand::random_range(0..choices) } {
                0 => return Ok(()),
                1 => {
                    trace::count("tenant jobs that hang");
                    sleep(2 * CONSUMER_TIMEOUT).await;
                    return Ok(());
                }
                2..=4 => report(&mut client, "retry", id, tag).await?,
                5 => report(&mut client, "return", id, tag).await?,
                6 => {
                    for _ in 0..3 {
                        sleep(CONSUMER_TIMEOUT / 2).await;
                        report(&mut client, "working", id, tag).await?;
                    }
                    self.acknowledge(&mut client, id, tag).await?;
                }
                _ => self.acknowledge(&mut client, id, tag).await?,
            }
        }
    }

    async fn acknowledge(&self, client: &mut Client, id: MessageId, tag: u64) -> Result<()> {
        self.jobs.borrow_mut().entry(id).and_modify(|job| job.is_acknowledged = true);
        trace::count(if id.publisher == HOSTILE {
            "hostile jobs done"
        } else {
            "tenant jobs done"
        });
        client.ack(tag).await
    }
}

/// Serves as the message ID and the error text of a job.
fn name(id: MessageId) -> String {
    format!("tenant-job-{}", id.number)
}

fn with_headers(entries: impl IntoIterator<Item = (&'static str, i64)>) -> BasicProperties {
    let mut headers = FieldTable::default();
    for (name, value) in entries {
        headers.insert(name.into(), AMQPValue::LongLongInt(value));
    }
    BasicProperties::default().with_headers(headers)
}

async fn report(client: &mut Client, command: &str, id: MessageId, tag: u64) -> Result<()> {
    let delay = (command != "working" && one_in(2)).then(|| ("x-delay", pick(&[0, 700])));
    let properties = with_headers(delay.into_iter().chain([("x-delivery-tag", tag.cast_signed())]));
    client.publish_plainly("amq.jobs", command, name(id).into_bytes(), properties).await
}

/// Checks that the history has one record of the job `id`, which was acknowledged.
async fn find_once(node: usize, id: MessageId) -> Result<()> {
    let (mut outcomes, mut cursor) = (Vec::new(), String::new());
    loop {
        let step = http::get(node, &format!("find/%2F?message_id={}{cursor}", name(id))).await?;
        let settled = step["settled"].as_array().into_iter().flatten();
        outcomes.extend(settled.map(|record| record["outcome"].clone()));
        let Some(next) = step["next"].as_str() else { break };
        cursor = format!("&cursor={next}");
    }
    ensure!(outcomes == ["acknowledged"], "the history of {QUEUE} has {outcomes:?} for {id:?}");
    Ok(())
}
