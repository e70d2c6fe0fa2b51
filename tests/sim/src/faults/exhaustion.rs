//! Fills small disks, and checks that clients can free them without getting more space.
//!
//! The nodes do not notice the shortage before the alarm, as if the disks filled up between two
//! samples. Otherwise they would mark the queues, and never reach an alarm or a full journal.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::{AMQPValue, FieldTable};
use anyhow::{Result, ensure};
use bytes::Buf;
use futures_util::future::{join_all, select_all, try_join_all};
use rand::seq::SliceRandom;
use runtime::disk::Disk;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::with_assertions;
use crate::client::amqp::{Answer, Client};
use crate::client::http;
use crate::entropy::{one_in, pick};
use crate::operator::{Operator, QueueKind, eventually, health_check};
use crate::world::{self, host};
use crate::{baseline, trace};

/// The bytes that fit on each disk before publishers are blocked.
const HEADROOM: u64 = 4 << 20;
const MESSAGE_BYTES: u64 = 8 << 10;
/// The total size of the unconfirmed messages of one publisher.
const BURST_BYTES: u64 = 64 << 10;
/// Delayed messages are due this many milliseconds after the first, when the disks are usually full.
const DELAY: u64 = 7000;
/// Each keeps almost half a segment in its log unless the node limits their sum.
const EMPTIED_QUEUES: usize = 32;

/// The cause of the full disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    Publishers,
    OtherProgram,
    /// A backlog is dead-lettered to several queues.
    DeadLetters,
    /// Delayed messages for several queues become due.
    DelayedMessages,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Remedy {
    Consume,
    Purge,
    Delete,
    LowerLimit,
}

/// Runs one round for each kind of queue.
pub(super) async fn run(operator: &Operator) {
    let mut kinds = vec![QueueKind::Classic, QueueKind::Quorum, QueueKind::Stream];
    kinds.extend(operator.plan.pair.map(|_| QueueKind::Paired));
    let mut causes =
        [Cause::Publishers, Cause::OtherProgram, Cause::DeadLetters, Cause::DelayedMessages];
    causes.shuffle(&mut rand::rng());
    let limit = operator.plan.disk_free_limit;
    for node in operator.nodes() {
        host(node).noticed_free_bytes.set(limit);
    }
    for (kind, cause) in kinds.into_iter().zip(causes) {
        Box::pin(Round::declare(operator, kind, cause).await.run()).await;
        baseline::check(operator).await;
    }
    if limit > 0 {
        use_many_queues(operator).await;
    }
}

/// Leaves many queues that were used and emptied. The final check limits what they may hold.
async fn use_many_queues(operator: &Operator) {
    operator.apply("PUT", "exchanges/%2F/many", json!({"type": "fanout", "durable": true})).await;
    let queues: Vec<_> = (0..EMPTIED_QUEUES).map(|index| format!("many.{index}")).collect();
    join_all(queues.iter().map(|queue| declare_bound(operator, "many", queue, QueueKind::Quorum)))
        .await;
    let count = operator.plan.segment_size / 2 / MESSAGE_BYTES - 1;
    eventually("publish to many queues", async || {
        let mut client = Client::connect(operator.intact_node(), "guest").await?;
        client.select_confirms().await?;
        for number in 0..count {
            client.publish("many", "", body(number, MESSAGE_BYTES)).await?;
            ensure!(client.next_confirm().await?.is_ack, "a publish was nacked");
        }
        Ok(())
    })
    .await;
    let consume = |queue| consume(operator, queue, false, MESSAGE_BYTES, (0..count).collect());
    join_all(queues.iter().map(String::as_str).map(consume)).await;
}

/// One backlog, from an empty disk to a full one and back.
struct Round<'a> {
    operator: &'a Operator,
    kind: QueueKind,
    cause: Cause,
    /// The name of the fanout exchange and of the queue that dead-letters to it.
    name: String,
    /// The queues that are bound to the exchange.
    targets: Vec<String>,
    /// The world time at which the delayed messages are due.
    due_at: u64,
    message_bytes: u64,
    published: Cell<u64>,
    confirmed: RefCell<BTreeSet<u64>>,
}

impl<'a> Round<'a> {
    async fn declare(operator: &'a Operator, kind: QueueKind, cause: Cause) -> Self {
        let name = format!("{kind:?}.{cause:?}");
        let mut exchange = json!({"type": "fanout", "durable": true});
        if cause == Cause::DelayedMessages {
            exchange["type"] = "x-delayed-message".into();
            exchange["arguments"] = json!({"x-delayed-type": "fanout"});
        }
        operator.apply("PUT", &format!("exchanges/%2F/{name}"), exchange).await;
        if cause == Cause::DeadLetters {
            let kind = if kind == QueueKind::Stream { QueueKind::Quorum } else { kind };
            operator.declare_queue(&name, kind, json!({"x-dead-letter-exchange": name})).await;
        }
        let count = if cause.is_fan_out() { 3 } else { 1 };
        let targets: Vec<_> = (0..count).map(|index| format!("{name}.{index}")).collect();
        join_all(targets.iter().map(|queue| declare_bound(operator, &name, queue, kind))).await;
        operator.wait_until_healthy().await;
        let (due_at, published, confirmed) =
            (world::now() + DELAY, Cell::new(0), RefCell::default());
        // Without the alarm, only the log reserve has room for a large message from each node.
        let is_large = operator.plan.disk_free_limit == 0
            && operator.size.get() <= 3
            && !cause.is_fan_out()
            && one_in(2);
        let message_bytes = if is_large { operator.plan.segment_size / 2 } else { MESSAGE_BYTES };
        Self { operator, kind, cause, name, targets, due_at, message_bytes, published, confirmed }
    }

    async fn run(self) {
        let operator = self.operator;
        self.fill().await;
        let capacities: Vec<_> = operator.nodes().into_iter().map(capacity).collect();
        // A pair writes its state files after every restart. A fan-out would need the space.
        let is_refilled = self.kind == QueueKind::Paired && !self.cause.is_fan_out();
        if is_refilled || one_in(2) {
            restart_some_nodes(operator, is_refilled).await;
            // A node deletes its ballast file in order to start.
            self.publish_until_blocked().await;
        }
        if is_refilled {
            // Deleting the queue would succeed without an active node.
            let body = json!({"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"});
            operator.apply("POST", &format!("queues/%2F/{}/get", self.targets[0]), body).await;
        }
        let remedy = if self.kind == QueueKind::Stream {
            pick(&[Remedy::Delete, Remedy::LowerLimit])
        } else {
            pick(&[
                Remedy::Consume,
                Remedy::Consume,
                Remedy::Purge,
                Remedy::Delete,
                Remedy::LowerLimit,
            ])
        };
        tracing::info!(used = ?used_bytes(operator), "{remedy:?} after filling {}", self.name);
        self.free(remedy).await;
        if remedy == Remedy::Consume && self.cause.is_fan_out() {
            // Copies whose confirm was lost are forwarded again after the consumers have left.
            eventually("consume the repeated copies", async || {
                sleep(Duration::from_secs(5)).await;
                self.free(remedy).await;
                health_check(operator.intact_node(), "alarms").await
            })
            .await;
        }
        for (node, bytes) in capacities.into_iter().enumerate() {
            host(node).disk.borrow().set_capacity(bytes);
        }
        eventually(&format!("end the alarm of {} by {remedy:?}", self.name), async || {
            health_check(operator.intact_node(), "alarms").await
        })
        .await;
        if remedy != Remedy::Delete {
            for node in operator.nodes() {
                let publish = async || with_assertions::publish(node, &self.targets[0]).await;
                eventually("unblock the publishers", publish).await;
            }
        }
        operator.wait_until_healthy().await;
        trace::count("full disks freed");
        for node in operator.nodes() {
            host(node).disk.borrow().set_capacity(u64::MAX);
        }
        self.delete().await;
    }

    async fn fill(&self) {
        let operator = self.operator;
        let (limit, initial) = (operator.plan.disk_free_limit, used_bytes(operator));
        tracing::info!(?initial, "filling {}", self.name);
        if self.cause == Cause::OtherProgram {
            self.publish(HEADROOM).await;
            // A node without a copy of the backlog would have nothing to free.
            for (node, used) in used_bytes(operator).into_iter().enumerate() {
                if used >= initial[node] + HEADROOM * 3 / 4 {
                    take_free_space(node);
                } else {
                    // Publishers are not blocked while a majority of the members has space.
                    host(node).disk.borrow().set_capacity(used + 2 * HEADROOM + limit);
                }
            }
        } else {
            for (node, used) in initial.into_iter().enumerate() {
                host(node).disk.borrow().set_capacity(used + HEADROOM + limit);
            }
        }
        if self.cause.is_fan_out() {
            if limit > 0 && !one_in(4) {
                self.publish_until_blocked().await;
                self.fan_out_during_alarm().await;
            } else {
                // If the source fills the journal, its targets have nothing to free at first.
                // A classic source would also have to store its own blocked publishes.
                let is_replicated = self.cause == Cause::DelayedMessages
                    || matches!(self.kind, QueueKind::Quorum | QueueKind::Stream);
                let fills_journal = limit == 0 && is_replicated && one_in(2);
                self.publish(if fills_journal { u64::MAX } else { HEADROOM / 2 }).await;
                self.fan_out().await;
            }
        }
        self.publish_until_blocked().await;
    }

    /// Starts the fan-out, and gives it time.
    async fn fan_out(&self) {
        if self.cause == Cause::DeadLetters {
            self.set_policy("source", "$", json!({"max-length": 0})).await;
        } else {
            sleep(Duration::from_millis(self.due_at.saturating_sub(world::now()))).await;
        }
        sleep(Duration::from_secs(2)).await;
    }

    /// Without consumers, a fan-out to queues that an alarm holds must not use the space that the
    /// alarm protects.
    async fn fan_out_during_alarm(&self) {
        let operator = self.operator;
        // Copies that were sent before the alarm may still be in flight.
        if self.cause == Cause::DelayedMessages && self.due_at <= world::now() {
            return;
        }
        let before = used_bytes(operator);
        let probes = operator.nodes().into_iter().map(|node| Box::pin(self.wait_out_alarm(node)));
        // Compaction can end the alarm, and the fan-out may then run until the next sample.
        let was_unblocked = Cell::new(false);
        let watch = async {
            drop(select_all(probes).await);
            was_unblocked.set(true);
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = watch => {}
            () = self.fan_out() => {}
        }
        if was_unblocked.get() {
            return;
        }
        trace::count("fan-outs during an alarm");
        for (node, used) in used_bytes(operator).into_iter().enumerate() {
            let growth = used.saturating_sub(before[node]);
            assert!(
                growth <= operator.plan.disk_free_limit / 2,
                "{} took {growth} bytes on node {} during the disk alarm",
                self.name,
                host(node).name
            );
        }
    }

    /// Completes unless an alarm holds the publishes to the targets through `node`.
    async fn wait_out_alarm(&self, node: usize) -> Result<()> {
        let probe = async {
            let mut client = Client::connect_with_blocked_notify(node).await?;
            client.select_confirms().await?;
            client.publish(&self.name, "", body(u64::MAX, self.message_bytes)).await?;
            let answer = client.next_answer().await?;
            ensure!(matches!(answer, Answer::Blocked(reason) if reason.starts_with("low on disk")));
            anyhow::Ok(client)
        };
        let mut client = timeout(Duration::from_secs(1), probe).await??;
        client.next_answer().await.map(drop)
    }

    /// Publishes a backlog of `bytes`, or less if publishers are blocked before.
    async fn publish(&self, bytes: u64) {
        let is_done = || self.confirmed.borrow().len() as u64 >= bytes / self.message_bytes;
        // Without the alarm, enough must be in flight to fill the journals of all members.
        let publishers = if self.operator.plan.disk_free_limit > 0 { 1 } else { 6 };
        let publisher = async || -> Result<()> {
            let mut client = Client::connect(pick(&self.operator.nodes()), "guest").await?;
            client.select_confirms().await?;
            let mut tags = 1..;
            while !is_done() {
                let burst = self.publish_burst(&mut client, &mut tags);
                timeout(Duration::from_secs(1), burst).await??;
                // Slow enough for a node to raise its alarm before the disk is full.
                sleep(Duration::from_millis(30)).await;
            }
            Ok(())
        };
        eventually(&format!("fill {}", self.name), async || {
            let results = join_all((0..publishers).map(|_| publisher())).await;
            let alarms = health_check(self.operator.intact_node(), "alarms").await;
            let has_alarm = alarms.is_err_and(|error| format!("{error:#}").contains("\"disk\""));
            ensure!(is_done() || has_alarm, "publishing ended without an alarm: {results:?}");
            Ok(())
        })
        .await;
    }

    async fn publish_until_blocked(&self) {
        self.publish(u64::MAX).await;
    }

    async fn publish_burst(
        &self,
        client: &mut Client,
        tags: &mut impl Iterator<Item = u64>,
    ) -> Result<()> {
        let count = BURST_BYTES.div_ceil(self.message_bytes);
        let first = self.published.replace(self.published.get() + count);
        let mut pending: Vec<_> = (first..first + count).zip(tags).collect();
        let exchange = if self.cause == Cause::DeadLetters { "" } else { &self.name };
        for (number, _) in &pending {
            let delay = self.due_at.saturating_sub(world::now()).max(1).cast_signed();
            let mut headers = FieldTable::default();
            headers.insert("x-delay".into(), AMQPValue::LongLongInt(delay));
            let properties = BasicProperties::default().with_headers(headers);
            let body = body(*number, self.message_bytes);
            client.publish_with(exchange, &self.name, body, properties).await?;
        }
        while !pending.is_empty() {
            let confirm = client.next_confirm().await?;
            ensure!(confirm.is_ack, "a publish was nacked");
            let confirmed = pending.extract_if(.., |(_, tag)| confirm.tags.contains(tag));
            self.confirmed.borrow_mut().extend(confirmed.map(|(number, _)| number));
        }
        Ok(())
    }

    async fn free(&self, remedy: Remedy) {
        let (operator, name) = (self.operator, &self.name);
        let is_stream = self.kind == QueueKind::Stream;
        // Reading a stream frees nothing, so a fan-out to it would not finish.
        if remedy == Remedy::Consume || (is_stream && !self.cause.is_fan_out()) {
            let confirmed = self.confirmed.take();
            let consume =
                |queue| consume(operator, queue, is_stream, self.message_bytes, confirmed.clone());
            join_all(self.targets.iter().map(String::as_str).map(consume)).await;
        }
        let purge = async |path: String| {
            operator.apply("DELETE", &format!("{path}/contents"), Value::Null).await;
        };
        match (remedy, self.cause) {
            (Remedy::Consume, _) => return,
            (Remedy::Delete, _) => {
                self.delete().await;
                if self.cause.is_fan_out() {
                    // Letters that outlive their exchange are set aside, as space permits.
                    eventually("purge the store", async || {
                        baseline::purge_store(operator.intact_node()).await?;
                        sleep(Duration::from_secs(5)).await;
                        health_check(operator.intact_node(), "alarms").await
                    })
                    .await;
                }
                return;
            }
            (_, Cause::DeadLetters) => purge(format!("queues/%2F/{name}")).await,
            (_, Cause::DelayedMessages) => purge(format!("exchanges/%2F/{name}")).await,
            (_, Cause::Publishers | Cause::OtherProgram) => {}
        }
        if remedy == Remedy::Purge {
            eventually("purge the targets", async || {
                join_all(self.targets.iter().map(|queue| purge(format!("queues/%2F/{queue}"))))
                    .await;
                if self.cause.is_fan_out() {
                    // The copies that were waiting for space can fill the disk again.
                    sleep(Duration::from_secs(5)).await;
                    health_check(operator.intact_node(), "alarms").await?;
                }
                Ok(())
            })
            .await;
        } else {
            self.set_policy("targets", r"\.", json!({"max-length-bytes": MESSAGE_BYTES * 2})).await;
        }
    }

    /// Sets a policy for the queues whose names continue with the pattern `suffix`.
    async fn set_policy(&self, policy: &str, suffix: &str, definition: Value) {
        let pattern = format!("^{}{suffix}", self.name);
        let body = json!({"pattern": pattern, "apply-to": "queues", "definition": definition});
        self.operator.apply("PUT", &format!("policies/%2F/{}.{policy}", self.name), body).await;
    }

    async fn delete(&self) {
        self.operator.delete(&format!("exchanges/%2F/{}", self.name)).await;
        for queue in [&self.name].into_iter().chain(&self.targets) {
            self.operator.delete(&format!("queues/%2F/{queue}")).await;
        }
    }
}

impl Cause {
    fn is_fan_out(self) -> bool {
        matches!(self, Self::DeadLetters | Self::DelayedMessages)
    }
}

pub(super) fn body(number: u64, bytes: u64) -> Vec<u8> {
    (0..bytes / 8).flat_map(|_| number.to_be_bytes()).collect()
}

fn used_bytes(operator: &Operator) -> Vec<u64> {
    operator.nodes().into_iter().map(|node| host(node).disk.borrow().used_bytes()).collect()
}

fn capacity(node: usize) -> u64 {
    let disk = host(node).disk.borrow();
    disk.used_bytes() + disk.free_bytes(Path::new("/")).expect("the disk has no faults")
}

/// Takes all free space, as another program could.
pub(super) fn take_free_space(node: usize) {
    let disk = host(node).disk.borrow();
    // Otherwise a power failure could bring back deleted files, which would exceed the capacity.
    disk.sync_dir(Path::new("/")).expect("the disk has no faults");
    disk.set_capacity(disk.used_bytes());
}

pub(super) async fn declare_bound(
    operator: &Operator,
    exchange: &str,
    queue: &str,
    kind: QueueKind,
) {
    operator.declare_queue(queue, kind, operator.full_size(kind)).await;
    operator.apply("POST", &format!("bindings/%2F/e/{exchange}/q/{queue}"), json!({})).await;
}

/// Consumes until every one of the `confirmed` messages has arrived, and the queue is idle.
pub(super) async fn consume(
    operator: &Operator,
    queue: &str,
    is_stream: bool,
    message_bytes: u64,
    confirmed: BTreeSet<u64>,
) {
    let missing = RefCell::new(confirmed);
    eventually(&format!("consume {queue}"), async || {
        let mut arguments = FieldTable::default();
        if is_stream {
            arguments.insert("x-stream-offset".into(), AMQPValue::LongString("first".into()));
        }
        let mut client = Client::connect(pick(&operator.running_nodes()), "guest").await?;
        client.consume_with(queue, 30, "", arguments).await?;
        let idle_timeout = || Duration::from_secs(if missing.borrow().is_empty() { 1 } else { 5 });
        while let Ok(delivery) = timeout(idle_timeout(), client.next_delivery()).await {
            let delivery = delivery?;
            let number = delivery.body.as_slice().get_u64();
            assert!(
                delivery.body == body(number, message_bytes),
                "message {number} of {queue} is corrupt"
            );
            missing.borrow_mut().remove(&number);
            client.ack(delivery.tag).await?;
        }
        let missing = missing.borrow();
        ensure!(missing.is_empty(), "{} confirmed messages have not arrived", missing.len());
        Ok(())
    })
    .await;
}

/// With `is_refilled`, another program takes all free space before the restart, and again as soon as
/// a node has opened its files.
async fn restart_some_nodes(operator: &Operator, is_refilled: bool) {
    if is_refilled {
        operator.nodes().into_iter().for_each(take_free_space);
    }
    let mut nodes = operator.nodes();
    nodes.shuffle(&mut rand::rng());
    nodes.truncate(pick(&[1, nodes.len()]));
    join_all(nodes.into_iter().map(async |node| {
        match rand::random_range(0..3) {
            0 => host(node).terminate().await,
            1 => host(node).kill().await,
            _ => host(node).cut_power().await,
        }
        operator.start(node);
        if is_refilled {
            let listening = timeout(Duration::from_mins(1), http::wait_until_listening(node));
            listening.await.expect("the node starts on a full disk");
            take_free_space(node);
        }
    }))
    .await;
    eventually("start on a full disk", async || {
        let ready = |node| health_check(node, "ready-to-serve-clients");
        try_join_all(operator.nodes().into_iter().map(ready)).await
    })
    .await;
}
