//! Checks that the balance of each queue adds up, and that it agrees with what clients have seen.
//!
//! Every run checks the equation. The comparison with clients has runs of its own, because a restart
//! resets the counts of classic queues and exchanges.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use futures_util::future::{join_all, join4};
use model::balance::{Balance, Exit};
use serde_json::{Value, json};

use crate::client::amqp::Client;
use crate::client::http;
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::faults::{self, Fault};
use crate::operator::{Operator, QueueKind, eventually};
use crate::trace;
use crate::workload::repeat;
use crate::world::host;

/// The faults that no node restarts for.
pub(crate) const FAULTS: [Fault; 5] = [
    Fault::Isolation,
    Fault::PartialPartition,
    Fault::OneWayPartition,
    Fault::ConnectionReset,
    Fault::Pause,
];
/// The fields of a queue that [`check_equations`] needs.
pub(crate) const COLUMNS: &str = "name,type,arguments,effective_policy_definition,messages,\
                                  messages_ready,messages_dlx,message_balance";

const EXCHANGE: &str = "balance";
const KEY: &str = "routed";
const MAX_LENGTH: u64 = 3;

fn parse(queue: &Value) -> Option<Balance> {
    let balance = queue.get("message_balance")?;
    Some(Balance {
        initial: balance["initial"].as_u64()?,
        entered: balance["entered"].as_u64()?,
        left: Exit::ALL.map(|exit| balance["left"][exit.label()].as_u64().unwrap_or(0)),
    })
}

/// Checks the balances in a response of the HTTP API, which describes one queue or several.
pub(crate) fn check_equations(response: &Value) {
    for queue in response.as_array().map_or(std::slice::from_ref(response), Vec::as_slice) {
        let Some(balance) = parse(queue) else { continue };
        let count = |field: &str| queue[field].as_u64().expect("a queue with a balance has counts");
        let present = if queue["type"] == "stream" {
            count("messages_ready")
        } else {
            count("messages") - count("messages_dlx")
        };
        // A classic queue does not report the paged-out messages that its limit is about to drop.
        let limits = [
            &queue["arguments"]["x-max-length"],
            &queue["effective_policy_definition"]["max-length"],
        ];
        let is_dropping = queue["type"] == "classic"
            && limits.contains(&&queue["messages_ready"])
            && balance.initial + balance.entered > balance.left.iter().sum::<u64>() + present;
        if !is_dropping {
            assert!(
                balance.adds_up_to(present),
                "{} has {present} messages, but its balance is {}",
                queue["name"],
                queue["message_balance"]
            );
            trace::count("balances checked");
        }
    }
}

/// What becomes of all messages of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// Acknowledged or rejected, depending on the message alone, so that a redelivery shares it.
    Settled,
    Expired,
    DeadLettered,
    Displaced,
    Purged,
    Kept,
}

struct Queue {
    name: String,
    outcome: Outcome,
    /// The messages that consumers have tried to settle.
    acknowledged: RefCell<BTreeSet<u64>>,
    rejected: RefCell<BTreeSet<u64>>,
}

/// The publishes with one outcome. Those without an answer may or may not have had it.
#[derive(Debug, Default)]
struct Publishes {
    attempted: Cell<u64>,
    answered: Cell<u64>,
}

impl Publishes {
    fn check(&self, name: &str, count: u64) -> Result<()> {
        let possible = self.answered.get()..=self.attempted.get();
        ensure!(possible.contains(&count), "{name} is {count}, but clients expect {possible:?}");
        Ok(())
    }
}

/// An exchange that routes [`KEY`] to one queue for each type and outcome.
#[derive(Default)]
struct Workload {
    queues: Vec<Queue>,
    routed: Publishes,
    dropped: Publishes,
    returned: Publishes,
}

/// Compares the counts with the clients' after [`FAULTS`], and then checks the equation across crashes.
pub(crate) async fn run(operator: &Operator) {
    let workload = Workload::declare(operator).await;
    operator.wait_until_healthy().await;
    let (always, is_publishing) = (&Cell::new(true), &Cell::new(true));
    let with_outcome =
        |outcome: Outcome| workload.queues.iter().filter(move |queue| queue.outcome == outcome);
    let consumers = with_outcome(Outcome::Settled)
        .map(|queue| repeat(operator, always, async |node| queue.consume(node).await));
    let purgers = with_outcome(Outcome::Purged)
        .map(|queue| repeat(operator, always, async |node| queue.purge(node).await));
    let clients = join4(
        repeat(operator, is_publishing, async |node| workload.publish(node).await),
        join_all(consumers),
        join_all(purgers),
        repeat(operator, always, async |node| {
            sleep_up_to(1000).await;
            http::get(node, &format!("queues?columns={COLUMNS}")).await.map(drop)
        }),
    );
    let script = async {
        for fault in [Fault::Isolation, pick(&FAULTS), pick(&FAULTS)] {
            sleep_up_to(2000).await;
            faults::inject(operator, fault).await;
        }
        is_publishing.set(false);
        operator.wait_until_healthy().await;
        let node = pick(&operator.nodes());
        eventually("publish after the faults", async || workload.publish(node).await).await;
        let has_restarted = operator.nodes().into_iter().any(|it| host(it).starts.get() > 1);
        assert!(!has_restarted, "a node has restarted, and lost its counts");
        eventually("agree with the clients", async || workload.compare(node).await).await;
        trace::count("balances compared with clients");

        is_publishing.set(true);
        sleep_up_to(2000).await;
        faults::inject(operator, Fault::Blackout).await;
        operator.wait_until_healthy().await;
        eventually("publish after the crash", async || workload.publish(node).await).await;
    };
    tokio::select! {
        _ = Box::pin(clients) => unreachable!("clients run forever"),
        () = Box::pin(script) => {}
    }
}

impl Workload {
    async fn declare(operator: &Operator) -> Self {
        let exchange = json!({"type": "direct", "durable": true});
        operator.apply("PUT", &format!("exchanges/%2F/{EXCHANGE}"), exchange).await;
        let mut declarations = vec![(QueueKind::Stream, Outcome::Kept, json!({}))];
        for kind in [QueueKind::Classic, QueueKind::Quorum] {
            let dead_letter = json!({"x-message-ttl": 300, "x-dead-letter-exchange": "amq.fanout"});
            declarations.extend([
                (kind, Outcome::Settled, json!({})),
                (kind, Outcome::Expired, json!({"x-message-ttl": pick(&[0, 300])})),
                (kind, Outcome::DeadLettered, dead_letter),
                (kind, Outcome::Displaced, json!({"x-max-length": MAX_LENGTH})),
                (kind, Outcome::Purged, json!({})),
            ]);
        }
        let mut queues = Vec::new();
        for (kind, outcome, arguments) in declarations {
            let name = format!("{kind:?}.{outcome:?}");
            operator.declare_queue(&name, kind, arguments).await;
            let path = format!("bindings/%2F/e/{EXCHANGE}/q/{name}");
            operator.apply("POST", &path, json!({"routing_key": KEY})).await;
            let (acknowledged, rejected) = Default::default();
            queues.push(Queue { name, outcome, acknowledged, rejected });
        }
        Self { queues, ..Self::default() }
    }

    /// Publishes some messages that are routed, one that is dropped and one that is returned.
    async fn publish(&self, node: usize) -> Result<()> {
        let increment = |count: &Cell<u64>| count.replace(count.get() + 1);
        let mut client = Client::connect(node, "guest").await?;
        client.select_confirms().await?;
        for _ in 0..10 {
            let number = increment(&self.routed.attempted);
            client.publish(EXCHANGE, KEY, number.to_be_bytes().into()).await?;
            ensure!(client.next_confirm().await?.is_ack, "a publish was nacked");
            increment(&self.routed.answered);
            sleep_up_to(200).await;
        }
        increment(&self.dropped.attempted);
        client.publish_without_return(EXCHANGE, "unbound", vec![0]).await?;
        ensure!(client.next_confirm().await?.is_ack, "a publish was nacked");
        increment(&self.dropped.answered);

        increment(&self.returned.attempted);
        client.publish(EXCHANGE, "unbound", vec![0]).await?;
        let error = client.next_confirm().await.err().context("a publish was not returned")?;
        ensure!(error.to_string() == "NO_ROUTE", "a publish was not returned: {error}");
        increment(&self.returned.answered);
        Ok(())
    }

    /// Fails while a queue still has messages to pass on.
    async fn compare(&self, node: usize) -> Result<()> {
        let exchange = http::get(node, &format!("exchanges/%2F/{EXCHANGE}")).await?;
        let stats = &exchange["message_balance"];
        let mut outcomes = 0;
        for (field, publishes) in
            [("routed", &self.routed), ("unroutable", &self.dropped), ("returned", &self.returned)]
        {
            let count = stats[field].as_u64().context(field)?;
            publishes.check(field, count)?;
            outcomes += count;
        }
        ensure!(stats["received"] == outcomes, "the exchange does not add up: {stats}");
        for queue in &self.queues {
            let status = http::get(node, &format!("queues/%2F/{}", queue.name)).await?;
            let balance = parse(&status).with_context(|| format!("{} is down", queue.name))?;
            self.routed.check(&format!("`entered` of {}", queue.name), balance.entered)?;
            let exits: BTreeMap<_, _> = balance.exits().collect();
            let expected = queue.expected_exits(balance.entered);
            ensure!(
                balance.initial == 0 && exits == expected,
                "{} has {}, but clients expect {expected:?}",
                queue.name,
                status["message_balance"]
            );
            let present = match queue.outcome {
                Outcome::Kept => balance.entered,
                Outcome::Displaced => MAX_LENGTH,
                _ => 0,
            };
            ensure!(balance.adds_up_to(present), "{} is not drained", queue.name);
        }
        Ok(())
    }
}

impl Queue {
    fn expected_exits(&self, entered: u64) -> BTreeMap<Exit, u64> {
        match self.outcome {
            Outcome::Settled => BTreeMap::from([
                (Exit::Acknowledged, self.acknowledged.borrow().len() as u64),
                (Exit::Rejected, self.rejected.borrow().len() as u64),
            ]),
            Outcome::Expired => BTreeMap::from([(Exit::Expired, entered)]),
            Outcome::DeadLettered => BTreeMap::from([(Exit::DeadLetteredExpired, entered)]),
            Outcome::Displaced => BTreeMap::from([(Exit::MaxLen, entered - MAX_LENGTH)]),
            Outcome::Purged => BTreeMap::from([(Exit::Purged, entered)]),
            Outcome::Kept => BTreeMap::new(),
        }
    }

    /// Settles some messages, and leaves with the prefetched ones.
    async fn consume(&self, node: usize) -> Result<()> {
        let mut client = Client::connect(node, "guest").await?;
        client.consume(&self.name, 5).await?;
        for _ in 0..pick(&[5, 100]) {
            let delivery = client.next_delivery().await?;
            let number = u64::from_be_bytes(delivery.body[..].try_into()?);
            if one_in(10) {
                client.reject(delivery.tag, true).await?;
            } else if number.is_multiple_of(3) {
                self.rejected.borrow_mut().insert(number);
                client.reject(delivery.tag, false).await?;
            } else {
                self.acknowledged.borrow_mut().insert(number);
                client.ack(delivery.tag).await?;
            }
        }
        Ok(())
    }

    async fn purge(&self, node: usize) -> Result<()> {
        sleep_up_to(2000).await;
        let path = format!("queues/%2F/{}/contents", self.name);
        http::request(node, "DELETE", &path, &Value::Null).await.map(drop)
    }
}
