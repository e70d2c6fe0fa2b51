//! Checks that an alarm holds only the publishes that need its node.

use std::num::NonZeroU16;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rmqtt_codec::v3::{Packet, QoS};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::exhaustion::{body, consume, take_free_space};
use crate::client::amqp::{Answer, Client};
use crate::client::{http, mqtt};
use crate::entropy::pick;
use crate::mqtt::publish_packet;
use crate::operator::{Operator, QueueKind, eventually, health_check, node_name};
use crate::world::host;

/// A quorum queue with a member on each node.
const REPLICATED: &str = "replicated";
const MESSAGE_BYTES: u64 = 16 << 10;
/// More than the free segments of a journal can take.
const BACKLOG_SEGMENTS: u64 = 12;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) async fn run(operator: &Operator) {
    let declaration = QueueKind::Classic.declaration(json!({}));
    for node in operator.nodes() {
        let path = format!("queues/%2F/{}", classic_queue(node));
        let declare = async || http::request(node, "PUT", &path, &declaration).await;
        eventually("declare a queue", declare).await;
    }
    operator.declare_queue(REPLICATED, QueueKind::Quorum, json!({})).await;
    operator.wait_until_healthy().await;
    Box::pin(check_memory_alarm(operator, pick(&operator.nodes()))).await;
    Box::pin(check_full_disk(operator, pick(&operator.nodes()))).await;
}

async fn check_memory_alarm(operator: &Operator, node: usize) {
    eventually("retain a message", async || retain(node, vec![1]).await).await;
    host(node).resident_bytes.set(u64::MAX / 2);
    await_alarm(operator).await;
    // The node buffers the messages of its own connections, so it blocks them all.
    let held = check_holds(operator, node, &operator.nodes_except(node), "low on memory").await;
    let deletion = timeout(ANSWER_TIMEOUT, retain(node, Vec::new())).await;
    deletion.expect("the deletion of a retained message waits").expect("the deletion failed");
    host(node).resident_bytes.set(0);
    check_resumed(operator, held).await;
}

async fn check_full_disk(operator: &Operator, node: usize) {
    let (name, observer) = (node_name(node), operator.nodes_except(node)[0]);
    eventually("move the leader", async || {
        if leader(observer).await? != name {
            let path = format!("queues/quorum/%2F/{REPLICATED}/leader");
            http::request(observer, "PUT", &path, &json!({"node": name})).await?;
        }
        ensure!(leader(observer).await? == name);
        Ok(())
    })
    .await;
    take_free_space(node);
    await_alarm(operator).await;
    let held = check_holds(operator, node, &operator.nodes(), "low on disk").await;

    let count = BACKLOG_SEGMENTS * operator.plan.segment_size / MESSAGE_BYTES;
    let mut publishers = Vec::new();
    for node in operator.nodes() {
        publishers.push(connect(node).await);
    }
    for (number, index) in (0..count).zip((0..publishers.len()).cycle()) {
        let reason = publish(&mut publishers[index], REPLICATED, number).await;
        assert_eq!(reason, None, "one full member holds a quorum queue");
    }
    eventually("leave the full journal", async || {
        ensure!(leader(observer).await? != name, "{name} still leads the queue");
        Ok(())
    })
    .await;
    consume(operator, REPLICATED, false, MESSAGE_BYTES, (0..count).collect()).await;
    host(node).disk.borrow().set_capacity(u64::MAX);
    check_resumed(operator, held).await;
}

/// Publishes through the nodes `entries` to every queue. Only the classic queue of `node` may be held.
/// Returns its publishers.
async fn check_holds(
    operator: &Operator,
    node: usize,
    entries: &[usize],
    alarm: &str,
) -> Vec<Client> {
    let mut others: Vec<_> = operator.nodes_except(node).into_iter().map(classic_queue).collect();
    others.push(REPLICATED.to_owned());
    let queue = classic_queue(node);
    let expected = format!("{alarm} (node '{}', queue '{queue}')", host(node).name);
    let mut held = Vec::new();
    for &entry in entries {
        let mut client = connect(entry).await;
        for other in &others {
            assert_eq!(publish(&mut client, other, u64::MAX).await, None, "{other} is held");
        }
        let reason = publish(&mut client, &queue, u64::MAX).await;
        assert_eq!(reason.as_deref(), Some(expected.as_str()));
        held.push(client);
    }
    held
}

async fn check_resumed(operator: &Operator, held: Vec<Client>) {
    for mut client in held {
        assert_eq!(next_answer(&mut client).await, Answer::Unblocked);
        assert_eq!(next_answer(&mut client).await, Answer::Accepted);
    }
    for node in operator.nodes() {
        eventually("clear the alarm", async || health_check(node, "alarms").await).await;
    }
    operator.wait_until_healthy().await;
}

fn classic_queue(node: usize) -> String {
    format!("classic.{}", host(node).name)
}

/// Waits until every node knows of an alarm.
async fn await_alarm(operator: &Operator) {
    for node in operator.nodes() {
        eventually("raise the alarm", async || {
            let error = health_check(node, "alarms").await.err().context("no alarm")?;
            ensure!(format!("{error:#}").contains("\"resource\""), "{error:#}");
            Ok(())
        })
        .await;
    }
    // A queue that grows while the alarm is being raised would be marked.
    sleep(Duration::from_secs(2)).await;
}

async fn leader(observer: usize) -> Result<String> {
    let status = http::get(observer, &format!("queues/quorum/%2F/{REPLICATED}/status")).await?;
    let is_leader = |member: &&Value| member["Raft State"] == "leader";
    let leader = status.as_array().and_then(|members| members.iter().find(is_leader));
    leader.and_then(|leader| leader["Node Name"].as_str()).map(str::to_owned).context("no leader")
}

async fn connect(node: usize) -> Client {
    eventually("connect", async || {
        let mut client = Client::connect_with_blocked_notify(node).await?;
        client.select_confirms().await?;
        Ok(client)
    })
    .await
}

/// Returns `None` once the message is confirmed, or why it waits for memory or disk space.
async fn publish(client: &mut Client, queue: &str, number: u64) -> Option<String> {
    client.publish("", queue, body(number, MESSAGE_BYTES)).await.expect("failed to publish");
    loop {
        match next_answer(client).await {
            Answer::Accepted => return None,
            Answer::Blocked(reason) if !reason.contains("majority") => return Some(reason),
            Answer::Blocked(_) | Answer::Unblocked => {}
        }
    }
}

async fn next_answer(client: &mut Client) -> Answer {
    let answer = timeout(ANSWER_TIMEOUT, client.next_answer()).await;
    answer.expect("a publish got no answer").expect("a publish failed")
}

/// An empty `payload` deletes the retained message.
async fn retain(node: usize, payload: Vec<u8>) -> Result<()> {
    let mut client = mqtt::Client::connect(node, "retainer", true).await?;
    let mut publish = publish_packet("state", QoS::AtLeastOnce, NonZeroU16::MIN, payload);
    publish.retain = true;
    client.send(publish.into()).await?;
    assert_eq!(client.receive().await?, Packet::PublishAck { packet_id: NonZeroU16::MIN });
    Ok(())
}
