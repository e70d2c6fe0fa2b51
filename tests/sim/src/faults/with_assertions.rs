//! Faults in a healthy cluster whose effect is known, and is checked while they last.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{Fault, minority, outage, partition, reset_peer_links};
use crate::client::amqp::Client;
use crate::client::http;
use crate::entropy::{pick, sleep_up_to};
use crate::operator::{JOURNAL, Operator, QueueKind, eventually, health_check, node_name};
use crate::world::{self, FOREIGN, host, network};

pub(super) async fn publish(node: usize, queue: &str) -> Result<()> {
    publish_on(Client::connect(node, "guest").await?, queue).await
}

async fn publish_on(mut client: Client, queue: &str) -> Result<()> {
    client.select_confirms().await?;
    client.publish("", queue, vec![0]).await?;
    ensure!(client.next_confirm().await?.is_ack);
    Ok(())
}

async fn succeeds_promptly<T>(action: impl Future<Output = Result<T>>) -> bool {
    matches!(timeout(Duration::from_secs(1), action).await, Ok(Ok(_)))
}

/// Leaves the foreign host with the data directory of a cluster that no longer exists.
pub(crate) async fn prepare_foreign_node(operator: &Operator) {
    let members = [0, FOREIGN];
    for node in members {
        host(node).start(operator.plan.config(node, &members));
    }
    eventually("form the earlier cluster", async || {
        health_check(FOREIGN, "ready-to-serve-clients").await
    })
    .await;
    let queue = QueueKind::Quorum.declaration(json!({}));
    eventually("declare a queue", async || http::request(0, "PUT", "queues/%2F/old", &queue).await)
        .await;
    join_all(members.map(|node| host(node).terminate())).await;
    host(0).wipe();
}

pub(super) async fn start_foreign_node(operator: &Operator) -> bool {
    host(FOREIGN).start(operator.plan.config(FOREIGN, &[0, FOREIGN]));
    sleep(Duration::from_secs(3)).await;
    let is_ready = health_check(FOREIGN, "ready-to-serve-clients").await.is_ok();
    assert!(!is_ready, "a node of an earlier cluster serves clients");
    // Its queue has the same ID as one of this cluster.
    let subscribe = async { Client::connect(FOREIGN, "guest").await?.consume("old", 1).await };
    assert!(!succeeds_promptly(subscribe).await, "a node of an earlier cluster reached a queue");
    host(FOREIGN).kill().await;
    true
}

/// A node that may have missed changes must not serve clients before it has caught up.
pub(super) async fn start_without_majority(operator: &Operator) {
    let first = pick(&operator.nodes());
    let others = operator.nodes_except(first);
    host(first).terminate().await;
    sleep_up_to(5000).await;
    join_all(others.iter().map(|node| host(*node).terminate())).await;
    operator.start(first);
    sleep(Duration::from_secs(5)).await;
    let is_ready = health_check(first, "ready-to-serve-clients").await.is_ok();
    let is_admitted = succeeds_promptly(Client::connect(first, "guest")).await;
    assert!(!is_ready && !is_admitted, "a node that started without a majority serves clients");
    for node in others {
        operator.start(node);
    }
}

pub(super) async fn isolate_bystander(operator: &Operator) -> bool {
    let mut candidates = operator.nodes();
    candidates.retain(|node| !operator.plan.pair.is_some_and(|pair| pair.contains(node)));
    let bystander = pick(&candidates);
    let observer = operator.nodes_except(bystander)[0];
    let terms = async || {
        let status = http::get(observer, "queues/quorum/%2F/flow0.0.0/status").await.ok()?;
        let leader = status.as_array()?.iter().find(|member| member["Raft State"] == "leader")?;
        let journal = http::get(observer, &format!("journals/{JOURNAL}")).await.unwrap_or_default();
        Some([&leader["Node Name"], &leader["Term"], &journal["term"]].map(Value::clone))
    };
    if terms().await.is_some_and(|[leader, ..]| leader == node_name(bystander)) {
        let successor = json!({"node": node_name(observer)});
        drop(
            http::request(observer, "PUT", "queues/quorum/%2F/flow0.0.0/leader", &successor).await,
        );
    }
    // Let a failback finish, and latent damage be found.
    sleep(Duration::from_secs(5)).await;
    let before = terms().await.filter(|[leader, ..]| *leader != node_name(bystander));
    if before.is_none() || operator.is_victim_damaged.get() {
        return false;
    }
    let took_effect = partition(
        operator,
        pick(&[Fault::Isolation, Fault::PartialPartition, Fault::OneWayPartition]),
        bystander,
    )
    .await;
    operator.wait_until_healthy().await;
    assert_eq!(
        terms().await,
        before,
        "cutting off node {} disturbed the others",
        host(bystander).name
    );
    took_effect
}

/// A memory alarm must block a new connection to its node from the first message.
pub(super) async fn raise_memory_alarm(node: usize) -> bool {
    host(node).resident_bytes.set(u64::MAX / 2);
    // Nodes take a sample at least once per second.
    sleep(Duration::from_millis(1500)).await;
    let is_ready = health_check(node, "ready-to-serve-clients").await.is_ok();
    if is_ready {
        let probe = timeout(Duration::from_secs(1), wait_until_unblocked(node)).await;
        assert!(probe.is_err(), "node {} accepted a message during its alarm", host(node).name);
    }
    outage().await;
    host(node).resident_bytes.set(0);
    is_ready
}

/// Completes once `node` has routed a message. The message is unroutable, so it needs no resources.
async fn wait_until_unblocked(node: usize) {
    while !publish(node, "absent").await.is_err_and(|error| error.to_string() == "NO_ROUTE") {
        sleep(Duration::from_millis(20)).await;
    }
}

/// A pair must not confirm while either disk hangs, and neither node may serve by itself.
pub(super) async fn split_pair(operator: &Operator) -> bool {
    let Some(pair) = operator.plan.pair.filter(|_| !operator.is_victim_damaged.get()) else {
        return false;
    };
    operator.declare_queue("split", QueueKind::Paired, json!({})).await;
    let publish = |node| publish(node, "split");
    // Let a failback finish.
    sleep(Duration::from_secs(5)).await;
    for node in pair {
        operator.wait_until_healthy().await;
        host(node).disk_hung_until.set(world::now() + 1200);
        sleep(Duration::from_millis(100)).await;
        assert!(!succeeds_promptly(publish(node)).await, "the pair confirmed without both disks");
    }
    let node = pair[0];
    let blocked: Vec<_> = operator.nodes().into_iter().map(|other| (node, other)).collect();
    reset_peer_links(node);
    network()
        .block(&blocked, async {
            for _ in 0..3 {
                assert!(!succeeds_promptly(publish(node)).await, "an isolated node confirmed");
            }
        })
        .await;
    // Without a backup to wait for, only the lease stops an isolated node.
    operator.wait_until_healthy().await;
    host(pair[1]).kill().await;
    eventually("serve without a backup", async || publish(node).await).await;
    let client = eventually("connect", async || Client::connect(node, "guest").await).await;
    network()
        .block(&blocked, async {
            sleep(Duration::from_millis(2200)).await;
            let is_confirmed = succeeds_promptly(publish_on(client, "split")).await;
            assert!(!is_confirmed, "a node confirmed without a lease");
        })
        .await;
    operator.start(pair[1]);
    true
}

/// A member must not be promoted before it has the log, and the next leader must finish the change.
pub(super) async fn interrupt_promotion(operator: &Operator) -> bool {
    if operator.is_victim_damaged.get() {
        return false;
    }
    let target = pick(&operator.nodes());
    let others = operator.nodes_except(target);
    restart_readded_member(operator, target).await;
    let change = async |method, action| {
        let path = format!("queues/quorum/%2F/flow0.0.0/replicas/{action}");
        http::request(others[0], method, &path, &json!({"node": node_name(target)})).await
    };
    host(target).disk_hung_until.set(world::now() + 4000);
    if !succeeds_promptly(change("DELETE", "delete")).await {
        return false;
    }
    let added = timeout(Duration::from_secs(2), change("POST", "add")).await;
    assert!(!matches!(added, Ok(Ok(_))), "a member was promoted without a log");
    sleep_up_to(2500).await;
    join_all(others.iter().map(|node| host(*node).kill())).await;
    for node in others {
        operator.start(node);
    }
    true
}

/// A node whose member was removed and added again must restart with the record of the new member,
/// although its metadata store has missed both changes and no peer can tell it about them.
async fn restart_readded_member(operator: &Operator, node: usize) {
    let (path, name) = ("queues/quorum/%2F/flow0.0.0", node_name(node));
    // The API does not show a member's stream, so the cluster name tells the two records apart.
    let marker = format!("removed{}", world::now());
    host(node).is_store_hung.set(true);
    operator.apply("DELETE", &format!("{path}/replicas/delete"), json!({"node": name})).await;
    operator.apply("PUT", "cluster-name", json!({"name": marker})).await;
    operator.apply("POST", &format!("{path}/replicas/add"), json!({"node": name})).await;
    host(node).cut_power().await;
    host(node).is_store_hung.set(false);
    let restart = async {
        operator.start(node);
        eventually("restart with the new member", async || {
            ensure!(http::get(node, "overview").await?["cluster_name"] == marker.as_str());
            let members = http::get(node, &format!("{path}/status")).await?.to_string();
            ensure!(members.contains(&name), "{members}");
            Ok(())
        })
        .await;
    };
    network().block(&minority::links(operator, node), restart).await;
    operator.wait_until_healthy().await;
}

/// Replaying the log must not revive a message that has expired.
pub(super) async fn restart_after_expiry(operator: &Operator) -> bool {
    let node = pick(&operator.nodes());
    operator.declare_queue("expiring", QueueKind::Quorum, json!({"x-message-ttl": 3000})).await;
    eventually("publish", async || publish(node, "expiring").await).await;
    sleep(Duration::from_secs(5)).await;
    join_all(operator.nodes().into_iter().map(|node| host(node).kill())).await;
    for node in operator.nodes() {
        operator.start(node);
    }
    operator.wait_until_healthy().await;
    let receive = async {
        let mut client = Client::connect(node, "guest").await?;
        client.consume("expiring", 1).await?;
        client.next_delivery().await
    };
    assert!(!succeeds_promptly(receive).await, "an expired message was delivered");
    true
}

/// A starting node must not miss the changes to its queues that arrive before its shards run.
pub(super) async fn start_slowly(operator: &Operator) -> bool {
    let Some([node, other]) = operator.plan.pair.filter(|_| !operator.is_victim_damaged.get())
    else {
        return false;
    };
    operator.declare_queue("split", QueueKind::Paired, json!({})).await;
    // Let the node store the declaration, so that the queue is in the state that it starts with.
    sleep(Duration::from_secs(1)).await;
    let path = format!("journals/{JOURNAL}");
    let before = http::get(other, &path).await.unwrap_or_default();
    host(node).kill().await;
    sleep(Duration::from_secs(4)).await;
    let after = http::get(other, &path).await.unwrap_or_default();
    host(node).startup_delay.set(Some(Duration::from_secs(3)));
    operator.start(node);
    operator.wait_until_healthy().await;
    eventually("publish after a slow start", async || publish(node, "split").await).await;
    host(node).startup_delay.take().is_none() && before["term"] != after["term"]
}
