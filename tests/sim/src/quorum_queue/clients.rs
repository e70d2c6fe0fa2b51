//! Simulated clients that publish, consume, get, purge and disconnect at random.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client_api::mailbox::Mailbox;
use client_api::request::{Delivery, Event, Flow, Outcome, Unsettled};
use model::id::{ConnectionId, ConsumerId, QueueId, Seq};
use model::message::Message;
use queue_shard::command::{
    Batch, Command, ConfirmTarget, ConsumeRequest, ConsumeResult, Content, Enqueue, GetResult,
    QueueOp, Settlement, ShardEvent,
};
use queue_shard::connection_handle::{ConnectionHandle, InFlightBytes};
use queue_shard::event_sink::EventSink;
use raft::sim::watch;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::node::Node;
use super::oracle::{self, MessageId};
use super::rng::Rng;
use super::world::World;

/// A client connection that posts commands directly to a node's shard.
pub(super) struct Connection {
    node: Arc<Node>,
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

    pub(super) fn is_dead(&self) -> bool {
        *self.dead.borrow()
    }

    /// Publishes the messages in one batch.
    pub(super) fn publish(&self, world: &World, queue: QueueId, ids: &[MessageId], length: u64) {
        let mut size = 0;
        let commands = ids.iter().map(|&id| {
            world.oracle.lock().on_published(id, queue, world.elapsed());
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
            Command::Publish(enqueue)
        });
        let commands = commands.collect();
        self.handle.in_flight.add(size);
        self.post(size, commands);
    }

    pub(super) async fn wait(&mut self, timeout: Duration) -> WaitResult {
        let mailbox = self.mailbox.clone();
        let mut events = tokio::select! {
            biased;
            _ = self.dead.wait_for(|dead| *dead) => return WaitResult::NodeCrashed,
            events = mailbox.recv() => events,
            () = tokio::time::sleep(timeout) => return WaitResult::TimedOut,
        };
        events.retain(|event| {
            let Event::CreditRequest(request) = event else { return true };
            let (queue, consumer, last) = (request.queue, request.consumer, request.last);
            self.post(0, vec![Command::Queue(queue, QueueOp::Credit { consumer, last })]);
            false
        });
        WaitResult::Events(events)
    }

    /// Sends a command and waits for the reply. Returns `None` on a node crash or timeout.
    async fn request<T>(
        &mut self,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Option<T> {
        let (reply, reply_rx) = oneshot::channel();
        self.post(0, vec![command(reply)]);
        tokio::select! {
            biased;
            _ = self.dead.wait_for(|dead| *dead) => None,
            reply = tokio::time::timeout(Duration::from_secs(40), reply_rx) => reply.ok()?.ok(),
        }
    }

    pub(super) async fn consume(
        &mut self,
        queue: QueueId,
        consumer: ConsumerId,
        prefetch: u16,
        no_ack: bool,
    ) -> Option<ConsumeResult> {
        let handle = Arc::clone(&self.handle);
        self.request(|reply| {
            Command::consume(ConsumeRequest {
                queue,
                consumer,
                connection: handle,
                channel: 1,
                tag: "tag".into(),
                no_ack,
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
            })
        })
        .await
    }

    pub(super) fn settle(&self, queue: QueueId, unsettled: Vec<Unsettled>, outcome: Outcome) {
        let outcome = Settlement::Client(outcome);
        self.post(0, vec![Command::Queue(queue, QueueOp::Settle { unsettled, outcome })]);
    }

    pub(super) fn report_sent(
        &self,
        queue: QueueId,
        consumer: ConsumerId,
        messages: u32,
        bytes: u64,
    ) {
        self.post(0, vec![Command::Queue(queue, QueueOp::Sent { consumer, messages, bytes })]);
    }

    /// Drops the connection without cancelling consumers or settling deliveries.
    pub(super) fn disconnect(self) {
        self.post(0, vec![Command::Event(ShardEvent::ConnectionAborted(self.handle.id))]);
    }
}

/// Becomes `true` when the clients must stop.
pub(super) type StopSignal = watch::Receiver<bool>;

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
        let window = rng.between(1, 60) as usize;
        let pause = rng.between(5, 150);
        // Most intervals are long, to keep runs cheap. The interval is never zero: confirms can be
        // instant too, and virtual time would then never advance.
        let interval_ms = *rng.pick(&[1, 5, 20, 60]).expect("list is not empty");
        let mut due = Instant::now();
        loop {
            if Instant::now() >= due
                && unconfirmed.len() < window
                && !*stop.borrow()
                && Instant::now() < deadline
            {
                let burst = rng.between(1, 6);
                let ids: Vec<MessageId> =
                    (0..burst).map(|offset| (publisher, next + offset)).collect();
                next += burst;
                unconfirmed.extend(ids.iter().map(|id| id.1));
                let length = rng.between(0, 200);
                connection.publish(&world, queue, &ids, length);
                due = Instant::now() + Duration::from_millis(interval_ms);
            }
            match connection.wait(rng.millis(1, pause)).await {
                WaitResult::NodeCrashed => break,
                WaitResult::TimedOut => {}
                WaitResult::Events(events) => {
                    for event in events {
                        record_confirm(&world, publisher, &mut unconfirmed, event);
                    }
                }
            }
            // Occasionally disconnect without waiting for outstanding confirms.
            let finished = *stop.borrow() || Instant::now() >= deadline;
            if finished && (unconfirmed.is_empty() || rng.chance(2)) {
                break;
            }
        }
        if !connection.is_dead() {
            connection.disconnect();
        }
    }
}

fn record_confirm(world: &World, publisher: u64, unconfirmed: &mut BTreeSet<u64>, event: Event) {
    let Event::Confirmed { number, accepted, .. } = event else {
        return world.fail(format!("unexpected publisher event {event:?}"));
    };
    unconfirmed.remove(&number);
    world.on_confirm((publisher, number), accepted);
}

/// Client-side state of a consumer, used to detect duplicate and reordered deliveries.
struct ConsumerState {
    consumer: ConsumerId,
    unacked: BTreeMap<Seq, MessageId>,
    /// Messages settled without requeueing.
    accepted: BTreeSet<Seq>,
    /// Number of the last first-time delivery from each publisher.
    last_by_publisher: BTreeMap<u64, u64>,
    manual_ack: bool,
    cancelled: bool,
    /// Messages and bytes received since the last report to the queue.
    written: (u32, u64),
}

impl ConsumerState {
    fn new(consumer: ConsumerId) -> Self {
        Self {
            consumer,
            unacked: BTreeMap::new(),
            accepted: BTreeSet::new(),
            last_by_publisher: BTreeMap::new(),
            manual_ack: true,
            cancelled: false,
            written: (0, 0),
        }
    }

    fn on_event(&mut self, world: &World, received: Event) {
        match received {
            Event::Deliver(delivery) => self.on_delivery(world, delivery),
            Event::ConsumerCancelled { .. } => self.cancelled = true,
            other => world.fail(format!("unexpected consumer event {other:?}")),
        }
    }

    fn on_delivery(&mut self, world: &World, received: Delivery) {
        let Delivery { queue, seq, consumer, redelivered, message, .. } = received;
        if consumer != Some(self.consumer) {
            return;
        }
        self.written.0 += 1;
        self.written.1 += message.body().len() as u64;
        let Some(id) = world.on_delivered(queue, consumer, seq, &message, redelivered) else {
            return;
        };
        if self.accepted.contains(&seq) {
            world.fail(format!("{id:?} was redelivered to the consumer that settled it"));
        }
        if !redelivered
            && !world.oracle.lock().is_received_dead_letter(queue, seq)
            && let Some(last) = self.last_by_publisher.insert(id.0, id.1)
            && last > id.1
        {
            world.fail(format!("{id:?} was received out of order, after {last}"));
        }
        if !self.manual_ack {
            world.oracle.lock().on_consumed(id);
            self.accepted.insert(seq);
            return;
        }
        if self.unacked.insert(seq, id).is_some() {
            world.fail(format!("{id:?} was redelivered to the consumer that holds it"));
        }
    }

    /// Settles up to `count` unacked messages, lowest sequence number first.
    fn settle(
        &mut self,
        world: &World,
        connection: &Connection,
        queue: QueueId,
        count: usize,
        outcome: Outcome,
    ) {
        let seqs: Vec<Seq> = self.unacked.keys().copied().take(count).collect();
        let mut unsettled = Vec::new();
        for seq in seqs {
            let Some(id) = self.unacked.remove(&seq) else { continue };
            if !matches!(outcome, Outcome::Return | Outcome::Retry) {
                let mut oracle = world.oracle.lock();
                if outcome == Outcome::Discard && world.dead_letter_target(queue).is_some() {
                    oracle.on_discarded(id);
                } else {
                    oracle.on_settled(id);
                }
                drop(oracle);
                self.accepted.insert(seq);
            }
            unsettled.push(Unsettled { queue, seq, consumer: Some(self.consumer) });
        }
        if !unsettled.is_empty() {
            connection.settle(queue, unsettled, outcome);
        }
    }

    /// Reports the received deliveries to the queue as written to the socket.
    fn report_written(&mut self, connection: &Connection, queue: QueueId) {
        let (messages, bytes) = std::mem::take(&mut self.written);
        if messages > 0 {
            connection.report_sent(queue, self.consumer, messages, bytes);
        }
    }
}

/// Consumes until stopped. Acks most messages, requeues or rejects the rest, and periodically
/// cancels or disconnects.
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
        let prefetch = if rng.chance(10) { 0 } else { rng.between(1, 30) as u16 };
        let mut state = ConsumerState::new(connection.node.next_consumer_id());
        let subscribed = connection.consume(queue, state.consumer, prefetch, false).await;
        if subscribed != Some(ConsumeResult::Subscribed) {
            if subscribed.is_some() {
                world.fail(format!("unexpected consume result {subscribed:?}"));
            }
            if !connection.is_dead() {
                connection.disconnect();
            }
            continue;
        }
        let deadline = Instant::now() + rng.millis(200, 8_000);
        let pause = rng.between(1, 60);
        loop {
            match connection.wait(rng.millis(1, pause)).await {
                WaitResult::NodeCrashed => break,
                WaitResult::TimedOut => {}
                WaitResult::Events(events) => {
                    for event in events {
                        state.on_event(&world, event);
                    }
                }
            }
            state.report_written(&connection, queue);
            let outcome = match rng.below(20) {
                0 | 1 => Outcome::Return,
                2 => Outcome::Discard,
                3 | 4 if world.plan.delivery_limit > 0 => Outcome::Retry,
                _ => Outcome::Accept,
            };
            if rng.chance(70) {
                let count = rng.between(1, 10) as usize;
                state.settle(&world, &connection, queue, count, outcome);
            }
            if *stop.borrow() || state.cancelled || Instant::now() >= deadline {
                break;
            }
        }
        if connection.is_dead() {
            continue;
        }
        if rng.chance(30) {
            let consumer = state.consumer;
            let cancel =
                |reply| Command::Queue(queue, QueueOp::Cancel { consumer, reply_tx: reply });
            if connection.request(cancel).await.is_some() {
                while let WaitResult::Events(events) = connection.wait(Duration::ZERO).await {
                    for event in events {
                        state.on_event(&world, event);
                    }
                }
                let count = state.unacked.len();
                state.settle(&world, &connection, queue, count, Outcome::Accept);
                if rng.chance(50) {
                    // Model a clean close, of which the queue is not notified.
                    continue;
                }
            }
        }
        if !connection.is_dead() {
            connection.disconnect();
        }
    }
}

/// Consumes in no-ack mode until stopped, resubscribing periodically.
pub(super) async fn run_no_ack_consumer(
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
        let mut state = ConsumerState::new(connection.node.next_consumer_id());
        state.manual_ack = false;
        world.oracle.lock().register_no_ack_client(state.consumer.0);
        let subscribed = connection.consume(queue, state.consumer, 0, true).await;
        let deadline = Instant::now() + rng.millis(100, 2_000);
        while subscribed == Some(ConsumeResult::Subscribed)
            && !*stop.borrow()
            && !state.cancelled
            && Instant::now() < deadline
        {
            match connection.wait(rng.millis(1, 60)).await {
                WaitResult::NodeCrashed => break,
                WaitResult::TimedOut => {}
                WaitResult::Events(events) => {
                    for event in events {
                        state.on_event(&world, event);
                    }
                }
            }
            state.report_written(&connection, queue);
        }
        let consumer = state.consumer;
        let cancel = |reply| Command::Queue(queue, QueueOp::Cancel { consumer, reply_tx: reply });
        let mut received_all = connection.request(cancel).await.is_some();
        while received_all {
            match connection.wait(Duration::ZERO).await {
                WaitResult::Events(events) => {
                    for event in events {
                        state.on_event(&world, event);
                    }
                }
                WaitResult::TimedOut => break,
                WaitResult::NodeCrashed => received_all = false,
            }
        }
        if !received_all {
            world.oracle.lock().allow_loss(consumer.0);
        }
        if !connection.is_dead() {
            connection.disconnect();
        }
        tokio::time::sleep(rng.millis(1, 1_000)).await;
    }
}

/// Polls with `basic.get` until stopped, and occasionally purges if the plan allows it.
pub(super) async fn run_getter(world: Arc<World>, queue: QueueId, mut rng: Rng, stop: StopSignal) {
    while !*stop.borrow() {
        let Some(mut connection) = Connection::to_random_node(&world, &mut rng) else {
            tokio::time::sleep(rng.millis(5, 100)).await;
            continue;
        };
        for _ in 0..rng.between(1, 20) {
            tokio::time::sleep(rng.millis(1, 200)).await;
            if *stop.borrow() || connection.is_dead() {
                break;
            }
            if world.plan.purges && rng.chance(5) {
                // An unanswered purge may take effect at any later time.
                world.oracle.lock().on_purge(queue, u64::MAX);
                connection
                    .request(|reply| Command::Queue(queue, QueueOp::Purge { reply_tx: reply }))
                    .await;
                continue;
            }
            let connection_id = connection.handle.id;
            let no_ack = connection_id.0 % 3 == 0;
            if no_ack {
                world.oracle.lock().register_no_ack_client(connection_id.0);
            }
            let get = |reply| {
                Command::Queue(
                    queue,
                    QueueOp::Get {
                        connection: connection_id,
                        no_ack,
                        max_bytes: u64::MAX,
                        reply_tx: reply,
                    },
                )
            };
            match connection.request(get).await {
                None if no_ack => world.oracle.lock().allow_loss(connection_id.0),
                Some(GetResult::Message { seq, redelivered, message, .. }) => {
                    let Some(id) = world.on_delivered(queue, None, seq, &message, redelivered)
                    else {
                        continue;
                    };
                    if no_ack {
                        world.oracle.lock().on_consumed(id);
                        continue;
                    }
                    let outcome = if rng.chance(20) { Outcome::Return } else { Outcome::Accept };
                    if outcome == Outcome::Accept {
                        world.oracle.lock().on_settled(id);
                    }
                    connection.settle(
                        queue,
                        vec![Unsettled { queue, seq, consumer: None }],
                        outcome,
                    );
                }
                Some(GetResult::Empty) | None => {}
                Some(other) => world.fail(format!("unexpected get result {other:?}")),
            }
        }
        if !connection.is_dead() {
            connection.disconnect();
        }
    }
}

/// Returns whether a publish through `node` is eventually confirmed.
pub(super) async fn check_available(world: &World, node: &Arc<Node>, queue: QueueId) -> bool {
    let mut connection = Connection::new(Arc::clone(node));
    let publisher = world.oracle.lock().next_publisher_id();
    let mut confirmed = false;
    // Retry, because publishes time out with a nack while there is no leader.
    for number in 1.. {
        connection.publish(world, queue, &[(publisher, number)], 10);
        let reply = match connection.wait(Duration::from_secs(30)).await {
            WaitResult::Events(events) => events,
            WaitResult::TimedOut => {
                world.fail(format!("queue {queue}, node {}: confirm timed out", node.local.node));
                return false;
            }
            WaitResult::NodeCrashed => return false,
        };
        for event in reply {
            if let Event::Confirmed { accepted, number, .. } = event {
                world.on_confirm((publisher, number), accepted);
                confirmed |= accepted;
            }
        }
        if confirmed || number > 20 {
            break;
        }
    }
    connection.disconnect();
    confirmed
}

/// Consumes until the queue is empty. Fails the run after `idle_timeout` without progress.
pub(super) async fn drain(world: &World, node: &Arc<Node>, queue: QueueId, idle_timeout: Duration) {
    let mut connection = Connection::new(Arc::clone(node));
    let mut state = ConsumerState::new(connection.node.next_consumer_id());
    let subscribed = connection.consume(queue, state.consumer, 100, false).await;
    if subscribed != Some(ConsumeResult::Subscribed) {
        return world.fail(format!("queue {queue}: drain failed to subscribe: {subscribed:?}"));
    }
    let (mut min_remaining, mut deadline) = (u64::MAX, Instant::now() + idle_timeout);
    loop {
        let remaining = world.oracle.lock().message_count(queue);
        if remaining < min_remaining {
            (min_remaining, deadline) = (remaining, Instant::now() + idle_timeout);
        }
        if remaining == 0 || Instant::now() > deadline {
            break;
        }
        if let WaitResult::Events(events) = connection.wait(Duration::from_millis(100)).await {
            for event in events {
                state.on_event(world, event);
            }
        }
        if state.cancelled {
            return world.fail(format!("queue {queue}: drain consumer was cancelled"));
        }
        for id in state.unacked.values() {
            world.oracle.lock().on_consumed(*id);
        }
        state.report_written(&connection, queue);
        let count = state.unacked.len();
        state.settle(world, &connection, queue, count, Outcome::Accept);
    }
    let remaining = world.oracle.lock().message_count(queue);
    if remaining > 0 {
        let oracle = world.oracle.lock();
        let details = oracle.describe(queue);
        drop(oracle);
        world.fail(format!("queue {queue} is stuck with {remaining} messages: {details}"));
    }
    connection.disconnect();
}
