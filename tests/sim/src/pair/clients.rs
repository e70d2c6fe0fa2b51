//! Simulated publishers and consumers that connect to random nodes and disconnect at random.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client_api::mailbox::Mailbox;
use client_api::request::{Event, Flow, Outcome, Unsettled};
use model::id::{ConnectionId, ConsumerId, NodeId, QueueId};
use model::message::Message;
use queue_shard::command::{
    Batch, Command, ConfirmTarget, ConsumeRequest, ConsumeResult, Content, Enqueue, QueueOp,
    Settlement, ShardEvent,
};
use queue_shard::connection_handle::{ConnectionHandle, InFlightBytes};
use queue_shard::event_sink::EventSink;
use raft::sim::watch;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::node::Node;
use super::oracle::{self, MessageId};
use super::world::World;
use crate::quorum_queue::rng::Rng;

/// Becomes `true` when the clients must stop.
pub(super) type StopSignal = watch::Receiver<bool>;

/// A client connection that posts commands directly to a node's shard.
pub(super) struct Connection {
    pub(super) node: Arc<Node>,
    handle: Arc<ConnectionHandle>,
    mailbox: Mailbox,
    dead: watch::Receiver<bool>,
}

/// Result of waiting for events on a connection.
pub(super) enum WaitResult {
    Events(Vec<Event>),
    TimedOut,
    NodeCrashed,
}

impl Connection {
    pub(super) fn new(node: Arc<Node>) -> Self {
        let mailbox = Mailbox::new();
        let handle = Arc::new(ConnectionHandle {
            id: ConnectionId(node.next_id()),
            sink: EventSink::new(mailbox.clone()),
            totals: Arc::default(),
            in_flight: InFlightBytes::default(),
        });
        let dead = node.dead.subscribe();
        Self { node, handle, mailbox, dead }
    }

    /// Connects to a random running node, if there is any.
    fn to_random_node(world: &World, rng: &mut Rng) -> Option<Self> {
        rng.pick(&world.live_nodes()).map(|node| Self::new(Arc::clone(node)))
    }

    fn post(&self, bytes: usize, commands: Vec<Command>) {
        let handle = Some(Arc::clone(&self.handle));
        self.node.shards.inbox(0).post(Batch { connection: handle, bytes, commands });
    }

    fn is_dead(&self) -> bool {
        *self.dead.borrow()
    }

    /// Publishes the messages in one batch.
    pub(super) fn publish(&self, world: &World, queue: QueueId, ids: &[MessageId], length: u64) {
        let mut size = 0;
        let mut commands = Vec::with_capacity(ids.len());
        for &id in ids {
            world.oracle.lock().on_published(id, queue);
            let message = Message::from_parts("", "q", &[0, 0], &oracle::encode_body(id, length));
            let enqueue = Enqueue {
                queue,
                content: Content::Owned(message),
                persistent: true,
                priority: None,
                ttl: None,
                restored: None,
                confirm_target: ConfirmTarget::Confirm { channel: 1, number: id.1 },
            };
            size += enqueue.in_flight_bytes();
            commands.push(Command::Publish(enqueue));
        }
        self.handle.in_flight.add(size);
        self.post(size, commands);
    }

    pub(super) async fn wait(&mut self, timeout: Duration) -> WaitResult {
        let mailbox = self.mailbox.clone();
        tokio::select! {
            biased;
            _ = self.dead.wait_for(|dead| *dead) => WaitResult::NodeCrashed,
            events = mailbox.recv() => WaitResult::Events(events),
            () = tokio::time::sleep(timeout) => WaitResult::TimedOut,
        }
    }

    pub(super) async fn consume(
        &mut self,
        queue: QueueId,
        consumer: ConsumerId,
        prefetch: u16,
    ) -> Option<ConsumeResult> {
        let (reply, reply_rx) = oneshot::channel();
        let consume =
            ConsumeRequest {
                queue,
                consumer,
                connection: Arc::clone(&self.handle),
                channel: 1,
                tag: "tag".into(),
                no_ack: false,
                exclusive: false,
                priority: 0,
                timeout: None,
                flow: Flow::Prefetch(prefetch),
                credit: queue_shard::credit::StandingCredit::remote(
                    if consumer.0.is_multiple_of(2) { 200 } else { 1 << 21 },
                ),
                arguments: amq_protocol_types::FieldTable::default(),
                user: "guest".into(),
                user_incarnation: 1,
                reply_tx: reply,
            };
        self.post(0, vec![Command::consume(consume)]);
        tokio::select! {
            biased;
            _ = self.dead.wait_for(|dead| *dead) => None,
            reply = tokio::time::timeout(Duration::from_secs(40), reply_rx) => reply.ok()?.ok(),
        }
    }

    /// Handles consumer events and returns the deliveries to settle. Fails if the consumer is
    /// cancelled or a delivery is invalid.
    pub(super) fn receive(
        &self,
        world: &World,
        queue: QueueId,
        consumer: ConsumerId,
        events: Vec<Event>,
        is_final_drain: bool,
    ) -> Result<Vec<(Unsettled, MessageId)>, ()> {
        let (mut deliveries, mut bytes) = (Vec::new(), 0);
        for event in events {
            match event {
                Event::Deliver(delivery) => {
                    bytes += delivery.message.body().len() as u64;
                    let Some(id) = world.on_delivered(queue, &delivery.message, is_final_drain)
                    else {
                        return Err(());
                    };
                    let seq = delivery.seq;
                    deliveries.push((Unsettled { queue, seq, consumer: delivery.consumer }, id));
                }
                Event::CreditRequest(request) => {
                    let (consumer, last) = (request.consumer, request.last);
                    self.post(0, vec![Command::Queue(queue, QueueOp::Credit { consumer, last })]);
                }
                Event::ConsumerCancelled { .. } => return Err(()),
                other => world.fail(format!("unexpected consumer event {other:?}")),
            }
        }
        if !deliveries.is_empty() {
            let messages = u32::try_from(deliveries.len()).expect("delivery count fits in u32");
            self.post(0, vec![Command::Queue(queue, QueueOp::Sent { consumer, messages, bytes })]);
        }
        Ok(deliveries)
    }

    pub(super) fn settle(&self, queue: QueueId, unsettled: Vec<Unsettled>, outcome: Outcome) {
        let outcome = Settlement::Client(outcome);
        self.post(0, vec![Command::Queue(queue, QueueOp::Settle { unsettled, outcome })]);
    }

    /// Drops the connection without cancelling consumers or settling deliveries.
    pub(super) fn disconnect(self) {
        if !self.is_dead() {
            self.post(0, vec![Command::Event(ShardEvent::ConnectionAborted(self.handle.id))]);
        }
    }
}

/// Publishes until stopped, periodically reconnecting to a random node.
pub(super) async fn run_publisher(
    world: Arc<World>,
    queue: QueueId,
    mut rng: Rng,
    stop: StopSignal,
) {
    while !*stop.borrow() {
        let Some(mut connection) = Connection::to_random_node(&world, &mut rng) else {
            tokio::time::sleep(rng.millis(5, 100)).await;
            continue;
        };
        let publisher = world.oracle.lock().next_publisher_id();
        let (mut next, mut unconfirmed) = (1, BTreeSet::new());
        let deadline = Instant::now() + rng.millis(500, 6_000);
        let window = rng.between(1, 40) as usize;
        let interval_ms = *rng.pick(&[5, 20, 60]).expect("list is not empty");
        let mut due = Instant::now();
        loop {
            let keep_publishing = !*stop.borrow() && Instant::now() < deadline;
            if keep_publishing && Instant::now() >= due && unconfirmed.len() < window {
                let burst = rng.between(1, 5);
                let ids: Vec<MessageId> =
                    (0..burst).map(|offset| (publisher, next + offset)).collect();
                next += burst;
                unconfirmed.extend(ids.iter().map(|id| id.1));
                connection.publish(&world, queue, &ids, rng.between(0, 200));
                due = Instant::now() + Duration::from_millis(interval_ms);
            }
            match connection.wait(Duration::from_millis(interval_ms)).await {
                WaitResult::NodeCrashed => break,
                WaitResult::TimedOut => {}
                WaitResult::Events(events) => {
                    record_confirms(&world, publisher, &mut unconfirmed, events);
                }
            }
            // Occasionally disconnect without waiting for outstanding confirms.
            if !keep_publishing && (unconfirmed.is_empty() || rng.chance(2)) {
                break;
            }
        }
        connection.disconnect();
    }
}

pub(super) fn record_confirms(
    world: &World,
    publisher: u64,
    unconfirmed: &mut BTreeSet<u64>,
    events: Vec<Event>,
) {
    for event in events {
        let Event::Confirmed { number, accepted, .. } = event else {
            return world.fail(format!("unexpected publisher event {event:?}"));
        };
        unconfirmed.remove(&number);
        world.on_confirm((publisher, number), accepted);
    }
}

/// Consumes until stopped. Acks most messages, requeues the rest and reconnects periodically.
pub(super) async fn run_consumer(
    world: Arc<World>,
    queue: QueueId,
    mut rng: Rng,
    stop: StopSignal,
) {
    while !*stop.borrow() {
        let Some(mut connection) = Connection::to_random_node(&world, &mut rng) else {
            tokio::time::sleep(rng.millis(5, 100)).await;
            continue;
        };
        let consumer = connection.node.next_consumer_id();
        let prefetch = rng.between(1, 20) as u16;
        let subscribed = connection.consume(queue, consumer, prefetch).await;
        let deadline = Instant::now() + rng.millis(200, 6_000);
        let mut unacked = Vec::new();
        while subscribed == Some(ConsumeResult::Subscribed)
            && !*stop.borrow()
            && Instant::now() < deadline
        {
            match connection.wait(rng.millis(1, 60)).await {
                WaitResult::NodeCrashed => break,
                WaitResult::TimedOut => {}
                WaitResult::Events(events) => {
                    match connection.receive(&world, queue, consumer, events, false) {
                        Ok(deliveries) => unacked.extend(deliveries),
                        Err(()) => break,
                    }
                }
            }
            if unacked.is_empty() || rng.chance(30) || connection.is_dead() {
                continue;
            }
            let outcome = if rng.chance(15) { Outcome::Return } else { Outcome::Accept };
            let count = (rng.between(1, 8) as usize).min(unacked.len());
            let mut unsettled = Vec::new();
            for (delivery, id) in unacked.drain(..count) {
                if outcome == Outcome::Accept {
                    world.oracle.lock().on_settled(id);
                }
                unsettled.push(delivery);
            }
            connection.settle(queue, unsettled, outcome);
        }
        connection.disconnect();
        tokio::time::sleep(rng.millis(1, 300)).await;
    }
}

/// Returns whether a publish through `node` is confirmed within `timeout`. The node may restart in
/// the meantime.
pub(super) async fn check_available(
    world: &World,
    node: NodeId,
    queue: QueueId,
    timeout: Duration,
) -> bool {
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        if let Some(node) = world.node(node) {
            if publish_until_confirmed(world, node, queue, deadline).await {
                return true;
            }
        } else {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    false
}

async fn publish_until_confirmed(
    world: &World,
    node: Arc<Node>,
    queue: QueueId,
    deadline: Instant,
) -> bool {
    let mut connection = Connection::new(node);
    let publisher = world.oracle.lock().next_publisher_id();
    let (mut unconfirmed, mut number) = (BTreeSet::new(), 0);
    while Instant::now() < deadline {
        if unconfirmed.is_empty() {
            number += 1;
            unconfirmed.insert(number);
            connection.publish(world, queue, &[(publisher, number)], 10);
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        match connection.wait(remaining).await {
            WaitResult::NodeCrashed => return false,
            WaitResult::TimedOut => break,
            WaitResult::Events(events) => {
                let before = world.oracle.lock().stats.confirmed;
                record_confirms(world, publisher, &mut unconfirmed, events);
                if world.oracle.lock().stats.confirmed > before {
                    connection.disconnect();
                    return true;
                }
            }
        }
    }
    connection.disconnect();
    false
}

/// Consumes all remaining confirmed messages. Fails the run after `idle_timeout` without progress.
pub(super) async fn drain(world: &World, node: &Arc<Node>, queue: QueueId, idle_timeout: Duration) {
    let mut connection = Connection::new(Arc::clone(node));
    let consumer = connection.node.next_consumer_id();
    let subscribed = connection.consume(queue, consumer, 100).await;
    if subscribed != Some(ConsumeResult::Subscribed) {
        return world.fail(format!("queue {queue}: drain failed to subscribe: {subscribed:?}"));
    }
    let (mut min_remaining, mut deadline) = (usize::MAX, Instant::now() + idle_timeout);
    loop {
        let remaining = world.oracle.lock().remaining(queue).len();
        if remaining < min_remaining {
            (min_remaining, deadline) = (remaining, Instant::now() + idle_timeout);
        }
        if remaining == 0 || Instant::now() > deadline {
            break;
        }
        if let WaitResult::Events(events) = connection.wait(Duration::from_millis(100)).await {
            let Ok(deliveries) = connection.receive(world, queue, consumer, events, true) else {
                return world.fail(format!("queue {queue}: drain consumer was cancelled"));
            };
            let unsettled = deliveries.into_iter().map(|(delivery, _)| delivery).collect();
            connection.settle(queue, unsettled, Outcome::Accept);
        }
    }
    let oracle = world.oracle.lock();
    let remaining = oracle.remaining(queue);
    if let Some(id) = remaining.first() {
        let details = oracle.describe();
        let count = remaining.len();
        drop(oracle);
        world.fail(format!(
            "{count} confirmed messages of queue {queue} are missing: {id:?} …; {details}"
        ));
    }
    connection.disconnect();
}
