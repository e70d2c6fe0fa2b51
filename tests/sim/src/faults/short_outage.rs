//! Ordinary failures that end before the publish timeout must only delay clients.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::{join, join_all};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::minority::{self, Failure};
use crate::client::amqp::Client;
use crate::entropy::{pick, sleep_up_to};
use crate::operator::Operator;
use crate::world::{self, host};

const MAX_OUTAGE: Duration = Duration::from_secs(20);
/// How long the clients keep working after the outage.
const AFTERMATH: Duration = Duration::from_secs(3);
/// Covers a slow shutdown, the outage and the recovery.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(90);
/// A publisher sends its next message when it has had no confirm for this time.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(400);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    ConfirmingPublisher,
    PlainPublisher,
    /// Declares, binds and deletes exclusive queues on one connection.
    Subscriber,
}

/// No client of a node that keeps running may see a nack or a closed connection.
pub(super) async fn inject(operator: &Operator) -> bool {
    let publish_timeout = Duration::from_millis(operator.plan.publish_timeout_ms());
    if operator.is_victim_damaged.get() || publish_timeout <= MAX_OUTAGE {
        return false;
    }
    let leader = pick(&operator.nodes());
    let (failure, failed) = match pick(&[0, 0, 1, 2]) {
        0 => (pick(&Failure::DOWN), vec![leader]),
        1 => (Failure::Isolation, pick(&[vec![leader], operator.nodes()])),
        _ => (Failure::HungDisk, pick(&[vec![leader], operator.nodes()])),
    };
    let duration = pick(&[MAX_OUTAGE / 10, MAX_OUTAGE / 2, MAX_OUTAGE]);
    let is_stopped = matches!(failure, Failure::Stop | Failure::Crash | Failure::PowerLoss);

    let queues = minority::prepare(operator, leader).await;
    let exchange = &format!("outage{}", world::now());
    let path = format!("exchanges/%2F/{exchange}");
    operator.apply("PUT", &path, json!({"type": "fanout", "durable": true})).await;
    for queue in &queues {
        let path = format!("bindings/%2F/e/{exchange}/q/{}", queue.name);
        operator.apply("POST", &path, json!({})).await;
    }
    let mut clients = Vec::new();
    for node in operator.nodes() {
        for role in [Role::ConfirmingPublisher, Role::PlainPublisher, Role::Subscriber] {
            let client = Client::connect(node, "guest").await;
            clients.push((node, role, client.expect("a healthy node refused a login")));
        }
    }

    let is_working = &Cell::new(true);
    let clients = clients.into_iter().map(async |(node, role, client)| {
        let work = async {
            match role {
                Role::Subscriber => subscribe(client, exchange, node, is_working).await,
                _ => publish(client, exchange, role, is_working).await,
            }
        };
        let result = timeout(CLIENT_TIMEOUT, work).await;
        // After the grace period, an absent node loses its temporary queues.
        let has_lost_queue = role == Role::Subscriber
            && duration >= Duration::from_millis(operator.plan.grace_period_ms())
            && failed == [node]
            && matches!(failure, Failure::Pause | Failure::Isolation)
            && matches!(&result, Ok(Err(error)) if error.to_string().starts_with("NOT_FOUND"));
        assert!(
            matches!(result, Ok(Ok(()))) || (is_stopped && node == leader) || has_lost_queue,
            "{failure:?} of {:?} for {duration:?} failed a {role:?} on node {}: {result:?}",
            failed.iter().map(|node| host(*node).name).collect::<Vec<_>>(),
            host(node).name,
        );
    });
    let outage = async {
        sleep(Duration::from_secs(1)).await;
        join_all(failed.iter().map(|node| failure.begin(operator, *node))).await;
        sleep(duration).await;
        for &node in &failed {
            failure.end(operator, node);
        }
        sleep(AFTERMATH).await;
        is_working.set(false);
    };
    join(join_all(clients), outage).await;
    operator.delete(&path).await;
    minority::remove(operator, &queues).await;
    true
}

async fn publish(
    mut client: Client,
    exchange: &str,
    role: Role,
    is_working: &Cell<bool>,
) -> Result<()> {
    if role == Role::ConfirmingPublisher {
        client.select_confirms().await?;
    }
    let (mut last_tag, mut pending) = (0, BTreeSet::new());
    while is_working.get() || !pending.is_empty() {
        if is_working.get() {
            client.publish(exchange, "", vec![0]).await?;
            last_tag += 1;
            pending.extend((role == Role::ConfirmingPublisher).then_some(last_tag));
        }
        // Without confirms, this only waits for the broker to close the connection.
        while let Ok(confirm) = timeout(PUBLISH_INTERVAL, client.next_confirm()).await {
            let confirm = confirm?;
            ensure!(confirm.is_ack, "a publish was nacked");
            pending.retain(|tag| !confirm.tags.contains(tag));
        }
    }
    // A connection that is still blocked does not reply.
    client.select_confirms().await
}

async fn subscribe(
    mut client: Client,
    exchange: &str,
    node: usize,
    is_working: &Cell<bool>,
) -> Result<()> {
    while is_working.get() {
        let queue = format!("{exchange}.{node}.{}", world::now());
        client.declare_exclusive(&queue).await?;
        client.bind(&queue, exchange).await?;
        sleep_up_to(2000).await;
        client.delete_queue(&queue).await?;
    }
    Ok(())
}
