//! Boots a node with a system clock that is hours wrong, and checks that nothing expires early.

use std::time::Duration;

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::{AMQPValue, FieldTable};
use anyhow::ensure;
use serde_json::json;
use tokio::time::sleep;

use crate::client::amqp::Client;
use crate::client::http;
use crate::entropy::{one_in, pick};
use crate::operator::{Operator, QueueKind, eventually, node_name};
use crate::world::host;

const HOUR_MS: i64 = 3_600_000;
/// The delayed exchange, and the queue that is bound to it.
const DELAYED: &str = "clock.delayed";
const DEDUPLICATED: &str = "clock.deduplicated";
/// Long enough for a node to notice a change of its system clock and save it.
const SETTLE_TIME: Duration = Duration::from_secs(3);

pub(super) async fn inject(operator: &Operator) {
    let queues = declare(operator).await;
    publish(operator, &queues).await;

    let node = pick(&operator.nodes());
    let (clock, is_alone) = (&host(node).clock_skew, operator.size.get() == 1);
    // A single node cannot tell a fast clock from a long downtime.
    let hours = if is_alone || one_in(2) { pick(&[-2, -48]) } else { pick(&[2, 48]) };
    let (right, wrong) = (clock.get(), hours * HOUR_MS);
    operator.clock_skew_range.update(|(low, high)| (low.min(wrong), high.max(wrong)));
    let stopped = if one_in(3) { operator.nodes() } else { vec![node] };
    restart(operator, &stopped, || clock.set(wrong)).await;
    eventually("report the wrong clock", async || {
        let problems = http::get(node, "problems").await?.to_string();
        let kind = if is_alone { "clock_changed" } else { "clock_skew" };
        ensure!(problems.contains(kind), "{problems}");
        Ok(())
    })
    .await;
    if one_in(2) {
        clock.set(right);
    }
    lead(node, &queues).await;
    publish(operator, &queues).await;

    clock.set(right);
    sleep(SETTLE_TIME).await;
    restart(operator, &[node], || ()).await;
    lead(pick(&operator.nodes()), &queues).await;
    sleep(SETTLE_TIME).await;
    for queue in queues {
        let path = format!("queues/%2F/{queue}");
        eventually("keep messages and keys after a wrong clock", async || {
            let count = http::get(operator.intact_node(), &path).await?["messages"].as_u64();
            let is_expected = match queue {
                DELAYED => count == Some(0),
                DEDUPLICATED => count == Some(1),
                // A publish may have been repeated.
                _ => count >= Some(2),
            };
            ensure!(is_expected, "{queue} has {count:?} messages");
            Ok(())
        })
        .await;
        operator.apply("DELETE", &path, json!(null)).await;
    }
    operator.apply("DELETE", &format!("exchanges/%2F/{DELAYED}"), json!(null)).await;
}

/// Declares a queue for each use of the time, and returns their names.
async fn declare(operator: &Operator) -> Vec<&'static str> {
    let ttl = json!({"x-message-ttl": HOUR_MS, "x-expires": HOUR_MS});
    let window =
        json!({"x-message-deduplication": true, "x-cache-size": 9, "x-cache-ttl": HOUR_MS});
    let mut queues = vec![
        ("clock.classic", QueueKind::Classic, ttl.clone()),
        ("clock.quorum", QueueKind::Quorum, ttl.clone()),
        ("clock.stream", QueueKind::Stream, json!({"x-max-age": "1h"})),
        (DEDUPLICATED, QueueKind::Quorum, window),
        (DELAYED, QueueKind::Quorum, json!({})),
    ];
    queues.extend(operator.plan.pair.map(|_| ("clock.paired", QueueKind::Paired, ttl)));
    for (name, kind, arguments) in &queues {
        operator.declare_queue(name, *kind, arguments.clone()).await;
    }
    let arguments = json!({"x-delayed-type": "fanout"});
    let body = json!({"type": "x-delayed-message", "durable": true, "arguments": arguments});
    operator.apply("PUT", &format!("exchanges/%2F/{DELAYED}"), body).await;
    operator.apply("POST", &format!("bindings/%2F/e/{DELAYED}/q/{DELAYED}"), json!({})).await;
    queues.into_iter().map(|(name, ..)| name).collect()
}

/// Publishes one message for each queue, always with the same deduplication key.
async fn publish(operator: &Operator, queues: &[&str]) {
    let mut headers = FieldTable::default();
    headers.insert("x-deduplication-header".into(), AMQPValue::LongLongInt(1));
    headers.insert("x-delay".into(), AMQPValue::LongLongInt(HOUR_MS));
    let properties = BasicProperties::default().with_headers(headers);
    for &queue in queues {
        let exchange = if queue == DELAYED { DELAYED } else { "" };
        eventually("publish a message with a long lifetime", async || {
            let mut client = Client::connect(pick(&operator.nodes()), "guest").await?;
            client.select_confirms().await?;
            client.publish_with(exchange, queue, vec![0], properties.clone()).await?;
            ensure!(client.next_confirm().await?.is_ack, "a publish to {queue} was nacked");
            Ok(())
        })
        .await;
    }
}

async fn restart(operator: &Operator, nodes: &[usize], meanwhile: impl FnOnce()) {
    for &node in nodes {
        if one_in(2) {
            host(node).kill().await;
        } else {
            host(node).terminate().await;
        }
    }
    meanwhile();
    for &node in nodes {
        operator.start(node);
    }
    operator.wait_until_healthy().await;
}

/// Makes `node` the leader of the queues that have a member on it.
async fn lead(node: usize, queues: &[&str]) {
    let body = json!({"node": node_name(node)});
    for queue in queues {
        drop(http::request(node, "PUT", &format!("queues/quorum/%2F/{queue}/leader"), &body).await);
    }
}
