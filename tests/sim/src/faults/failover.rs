//! Node failures that must neither delete a queue in use nor stop the metadata.

use std::time::Duration;

use anyhow::ensure;
use rand::seq::SliceRandom;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::minority::Failure;
use crate::client::amqp::Client;
use crate::client::http;
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::operator::{Operator, eventually, node_name};
use crate::world::{self, host};

/// Covers `replace_after`, the evidence of the downtime and the change of the voters.
const DEMOTION_TIME: Duration = Duration::from_secs(25);

pub(super) async fn fail_auto_delete_queue(operator: &Operator) -> bool {
    if operator.is_victim_damaged.get() {
        return false;
    }
    let name = &format!("auto{}", world::now());
    let (path, leader) = (&format!("queues/%2F/{name}"), pick(&operator.nodes()));
    let node = pick(&operator.nodes_except(leader));
    operator.set_copies(name, 3).await;
    let declaration = json!({"durable": true, "auto_delete": true});
    eventually("declare a queue", async || http::request(leader, "PUT", path, &declaration).await)
        .await;
    operator.wait_until_healthy().await;
    let mut consumer =
        Client::connect_with_cancel_notify(node, "guest").await.expect("failed to connect");
    consumer.consume(name, 1).await.expect("failed to subscribe");

    let failure = pick(&Failure::DOWN);
    failure.begin(operator, leader).await;
    sleep(Duration::from_secs(12)).await;
    failure.end(operator, leader);
    operator.wait_until_healthy().await;
    consumer.publish("", name, vec![0]).await.expect("a failover has closed a connection");
    let delivery = timeout(Duration::from_secs(30), consumer.next_delivery()).await;
    let delivery = delivery.expect("a failover has dropped a consumer");
    let tag = delivery.expect("a failover has deleted a queue that has a consumer").tag;
    consumer.ack(tag).await.expect("failed to acknowledge");
    consumer.count(name).await.expect("failed to count");

    // The consumer leaves with its node, or the leader fails before it has deleted the queue.
    let status = eventually("find the leader", async || http::get(node, path).await).await;
    let mut failed = operator.nodes().into_iter().find(|it| status["leader"] == node_name(*it));
    if one_in(2) {
        failed = Some(node);
    } else {
        consumer.close_channel().await.expect("failed to close a channel");
        failed = failed.filter(|leader| *leader != node);
    }
    if let Some(failed) = failed {
        sleep_up_to(pick(&[10, 60])).await;
        host(failed).kill().await;
        sleep_up_to(4000).await;
        operator.start(failed);
    }
    eventually("delete a queue whose last consumer has left", async || {
        let error = http::get(node, path).await.err();
        ensure!(
            error.is_some_and(|it| it.root_cause().to_string().starts_with("404")),
            "{name} exists"
        );
        Ok(())
    })
    .await;
    operator.delete(&format!("policies/%2F/{name}")).await;
    true
}

/// The second round needs the vote of the node that has lost it in the first.
pub(super) async fn fail_two_of_four(operator: &Operator) -> bool {
    if operator.is_victim_damaged.get() || !operator.plan.replaces_nodes {
        return false;
    }
    let mut nodes = operator.nodes();
    nodes.shuffle(&mut rand::rng());
    for (first, second, survivor) in
        [(nodes[0], nodes[1], nodes[2]), (nodes[2], nodes[3], nodes[0])]
    {
        host(first).cut_power().await;
        sleep(DEMOTION_TIME).await;
        host(second).cut_power().await;
        eventually("change the metadata with two of four nodes", async || {
            http::request(
                survivor,
                "PUT",
                "vhosts/probe",
                &json!({"description": world::now().to_string()}),
            )
            .await
        })
        .await;
        operator.start(first);
        operator.start(second);
        operator.wait_until_healthy().await;
    }
    true
}
