//! Failures of a minority, during which the other nodes must keep serving.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::client::amqp::Client;
use crate::client::http;
use crate::entropy::{one_in, pick};
use crate::host::State;
use crate::operator::{Operator, QueueKind, health_check, node_name, retry};
use crate::world::{self, host, network};

/// How long a failure may interrupt the service. It covers detection, a lease and an election.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// Longer than a metadata change waits for the read lease of a failed node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
/// After this time, a node with a broken link must serve its clients or fail its readiness check.
const BROKEN_LINK_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
pub(super) enum Failure {
    Stop,
    Crash,
    PowerLoss,
    Pause,
    Isolation,
    HungDisk,
    HungStore,
}

impl Failure {
    /// The failures after which the other nodes see the node as down.
    pub(super) const DOWN: [Self; 5] =
        [Self::Stop, Self::Crash, Self::PowerLoss, Self::Pause, Self::Isolation];

    pub(super) async fn begin(self, operator: &Operator, node: usize) {
        tracing::info!("{self:?} on node {}", host(node).name);
        match self {
            Self::Stop => host(node).terminate().await,
            Self::Crash => host(node).kill().await,
            Self::PowerLoss => host(node).cut_power().await,
            Self::Pause => host(node).state.set(State::Paused),
            Self::Isolation => network().start_blocking(&links(operator, node)),
            Self::HungDisk => host(node).disk_hung_until.set(u64::MAX),
            Self::HungStore => host(node).is_store_hung.set(true),
        }
    }

    pub(super) fn end(self, operator: &Operator, node: usize) {
        tracing::info!("end of {self:?} on node {}", host(node).name);
        match self {
            Self::Stop | Self::Crash | Self::PowerLoss => operator.start(node),
            Self::Pause => host(node).state.set(State::Running),
            Self::Isolation => _ = network().stop_blocking(&links(operator, node)),
            Self::HungDisk => host(node).disk_hung_until.set(0),
            Self::HungStore => host(node).is_store_hung.set(false),
        }
    }
}

pub(super) fn links(operator: &Operator, node: usize) -> Vec<(usize, usize)> {
    let others = operator.nodes_except(node).into_iter();
    others.flat_map(|other| [(node, other), (other, node)]).collect()
}

/// Any majority must serve a queue, even one that was declared while a member was down.
pub(super) async fn fail_in_turn(operator: &Operator) -> bool {
    if operator.is_victim_damaged.get() {
        return false;
    }
    let first = pick(&operator.nodes());
    let others = operator.nodes_except(first);
    let second = pick(&others);
    let (first_failure, second_failure) = (pick(&Failure::DOWN), pick(&Failure::DOWN));
    let mut queues = prepare(operator, first).await;

    first_failure.begin(operator, first).await;
    check_served(&others, &queues).await;
    // Let every node notice the failure.
    sleep(Duration::from_secs(3)).await;
    let kind = pick(&[QueueKind::Quorum, QueueKind::Stream]);
    queues.push(declare(operator, pick(&others), kind).await);
    check_served(&others, &queues[queues.len() - 1..]).await;

    second_failure.begin(operator, second).await;
    // A pair tolerates only one failure until its copies are in sync again.
    let replicated: Vec<_> =
        queues.iter().filter(|queue| queue.kind != QueueKind::Paired).cloned().collect();
    if operator.size.get() == 5 && operator.plan.group_size == 5 {
        let running: Vec<_> = others.into_iter().filter(|node| *node != second).collect();
        check_served(&running, &replicated).await;
    }
    first_failure.end(operator, first);
    check_served(&operator.nodes_except(second), &replicated).await;
    second_failure.end(operator, second);
    remove(operator, &queues).await;
    true
}

/// The other nodes must take over from a node whose disk hangs.
pub(super) async fn hang_disk(operator: &Operator) -> bool {
    if operator.is_victim_damaged.get() {
        return false;
    }
    let pair = operator.plan.pair.filter(|_| !one_in(4));
    let node = pick(&pair.map_or_else(|| operator.nodes(), Vec::from));
    let failure = pick(&[Failure::HungDisk, Failure::HungDisk, Failure::HungStore]);
    let queues = prepare(operator, node).await;
    failure.begin(operator, node).await;
    let others = operator.nodes_except(node);
    check_served(&others, &queues).await;
    // The node has now missed a change, or has applied it without its disk.
    let late = [declare(operator, pick(&others), QueueKind::Quorum).await];
    check_served(&others, &late).await;
    retry("serve or fail the readiness check", FAILOVER_TIMEOUT, ATTEMPT_TIMEOUT, async || {
        use_if_ready(node, &queues).await?;
        use_if_ready(node, &late).await
    })
    .await;
    if matches!(failure, Failure::HungDisk) {
        let summary = format!("Stalled disk on node '{}'", node_name(node));
        retry("report the hanging disk", FAILOVER_TIMEOUT, FAILOVER_TIMEOUT, async || {
            let problems = http::get(pick(&others), "problems?fresh=true").await?.to_string();
            ensure!(problems.contains(&summary), "{problems}");
            Ok(())
        })
        .await;
    }
    failure.end(operator, node);
    remove(operator, &queues).await;
    remove(operator, &late).await;
    true
}

/// Each end of a failed link must serve its clients or fail its readiness check, and must keep
/// receiving metadata changes, such as revoked permissions.
pub(super) async fn cut_one_link(operator: &Operator) -> bool {
    if operator.is_victim_damaged.get() {
        return false;
    }
    let first = pick(&operator.nodes());
    let mut bystanders = operator.nodes_except(first);
    let second = bystanders.swap_remove(rand::random_range(0..bystanders.len()));
    let queues = prepare(operator, first).await;
    let directions = [(first, second), (second, first)];
    let check = async {
        sleep(BROKEN_LINK_TIMEOUT).await;
        for node in [second, first] {
            let result = timeout(ATTEMPT_TIMEOUT, use_if_ready(node, &queues)).await;
            let name = host(node).name;
            assert!(
                matches!(result, Ok(Ok(()))),
                "node {name} is ready but does not serve: {result:?}"
            );
        }
        check_served(&bystanders, &queues).await;
        for (writer, reader) in directions {
            let path = format!("exchanges/%2F/cut{}.{writer}", world::now());
            let declared = http::request(writer, "PUT", &path, &json!({"type": "direct"})).await;
            declared.expect("a node with one failed link cannot change the metadata");
            sleep(Duration::from_secs(1)).await;
            http::get(reader, &path).await.expect("a node with one failed link has stale metadata");
        }
    };
    let took_effect = network().block(&directions[..pick(&[1, 2, 2])], check).await;
    remove(operator, &queues).await;
    took_effect
}

#[derive(Debug, Clone)]
pub(super) struct Queue {
    pub(super) name: String,
    kind: QueueKind,
}

/// Declares a queue of each replicated kind through `node`, which makes it their leader.
pub(super) async fn prepare(operator: &Operator, node: usize) -> Vec<Queue> {
    let paired = operator.plan.pair.map(|_| QueueKind::Paired);
    let kinds = [QueueKind::Quorum, QueueKind::Stream].into_iter().chain(paired);
    let queues = join_all(kinds.map(|kind| declare(operator, node, kind))).await;
    // A pair that has just become healthy may still fail back, which leaves it with one copy.
    sleep(Duration::from_secs(1)).await;
    operator.wait_until_healthy().await;
    queues
}

async fn declare(operator: &Operator, node: usize, kind: QueueKind) -> Queue {
    let name = format!("minority{}.{kind:?}", world::now());
    let (path, body) = (format!("queues/%2F/{name}"), kind.declaration(operator.full_size(kind)));
    retry("declare a queue with a majority", FAILOVER_TIMEOUT, ATTEMPT_TIMEOUT, async || {
        http::request(node, "PUT", &path, &body).await
    })
    .await;
    Queue { name, kind }
}

pub(super) async fn remove(operator: &Operator, queues: &[Queue]) {
    for Queue { name, .. } in queues {
        operator.delete(&format!("queues/%2F/{name}")).await;
    }
}

/// Each of `nodes` must soon be ready, and pass messages through all `queues`.
async fn check_served(nodes: &[usize], queues: &[Queue]) {
    let started_at = world::now();
    let check = async |queue: &Queue| {
        for &node in nodes {
            let goal = format!("use {} through node {}", queue.name, host(node).name);
            let elapsed = Duration::from_millis(world::now() - started_at);
            retry(&goal, FAILOVER_TIMEOUT.saturating_sub(elapsed), ATTEMPT_TIMEOUT, async || {
                health_check(node, "ready-to-serve-clients").await?;
                pass_message(node, &queue.name).await
            })
            .await;
        }
    };
    join_all(queues.iter().map(check)).await;
    tracing::info!("the majority served after {} ms", world::now() - started_at);
}

async fn use_if_ready(node: usize, queues: &[Queue]) -> Result<()> {
    if health_check(node, "ready-to-serve-clients").await.is_err() {
        return Ok(());
    }
    join_all(queues.iter().map(|queue| pass_message(node, &queue.name))).await.into_iter().collect()
}

/// Publishes a message and consumes it.
async fn pass_message(node: usize, queue: &str) -> Result<()> {
    let body = rand::random::<u64>().to_be_bytes();
    let mut consumer = Client::connect(node, "guest").await?;
    consumer.consume(queue, 100).await?;
    let mut publisher = Client::connect(node, "guest").await?;
    publisher.select_confirms().await?;
    publisher.publish("", queue, body.into()).await?;
    ensure!(publisher.next_confirm().await?.is_ack, "a publish was nacked");
    loop {
        let delivery = consumer.next_delivery().await?;
        consumer.ack(delivery.tag).await?;
        if delivery.body == body {
            return Ok(());
        }
    }
}
