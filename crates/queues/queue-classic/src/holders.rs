//! The holders of a classic queue's messages, which are consumers, gets and moves: subscription,
//! cancellation, acquisition, detachment and timeouts.

use std::collections::{BTreeMap, BTreeSet};

use client_api::request::{ChannelId, Error, Event, Outcome};
use model::id::{ConnectionId, ConsumerId, Seq};
use model::sequencing::NodeBoot;
use queue_core::command::{Command as CoreCommand, Detach, Reply as CoreReply};
use queue_core::queue::Queue;
use queue_core::queue::browse::HolderId;
use queue_core::settings::Semantics;
use queue_shard::command::{ConsumeRequest, ConsumeResult, MoveCommand, MoveStep, Settlement};
use queue_shard::context::{ReaperRequest, ShardContext};
use queue_shard::conversion::RunningQueue;
use queue_shard::credit::BaseCredit;
use queue_shard::discards::DiscardReason;
use queue_shard::outboxes::{OutboxId, Outboxes};
use queue_shard::rpc::client::QueueClient;
use queue_shard::rpc::command::{self, AckMode, ConsumerSpec, GetDelivery, SeqRange};
use queue_shard::rpc::reply_to::ReplyTo;
use queue_shard::rpc::response::Reply;
use queue_shard::unacknowledged::Holder;

use super::ClassicQueue;
use crate::outgoing::PendingDelivery;
use crate::paging::Request;

/// A consumer of this queue.
#[derive(Debug)]
pub(super) struct Consumer {
    pub(super) outbox: OutboxId,
    pub(super) spec: Box<ConsumerSpec>,
    credit: BaseCredit,
}

impl Consumer {
    /// Whether its messages leave the queue as they are delivered. A `no_ack` consumer on another
    /// node is tracked, and that node acknowledges what it receives.
    pub(super) fn is_untracked(&self) -> bool {
        self.spec.acks == AckMode::Untracked
    }
}

/// A reply to `basic.get`, which a Raft group that continues the queue may have to repeat.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fetched {
    pub(super) connection: ConnectionId,
    /// See [`ReplyTo::remote_command`].
    pub(super) command: Option<(NodeBoot, u64)>,
    pub(super) redelivered: bool,
    pub(super) delivery_count: u32,
    pub(super) remaining: u64,
}

/// The consumers of a queue, and the connection that holds each unsettled message. The state machine
/// knows no connections, so this tells it what to requeue when one ends.
#[derive(Debug, Default)]
pub(super) struct Holders {
    /// Includes those in `cancelling`.
    consumers: BTreeMap<ConsumerId, Consumer>,
    /// The cancelled consumers that still have pending deliveries. The reply says whether the queue
    /// must be auto-deleted.
    cancelling: Vec<(ConsumerId, ReplyTo)>,
    /// Whether the reply to the last of `cancelling` must ask for the auto-delete.
    is_auto_delete_deferred: bool,
    /// Cancelled consumers that may still hold unsettled messages.
    cancelled: Vec<ConsumerSpec>,
    /// The messages that were sent in reply to `basic.get`.
    gets: BTreeMap<Seq, Fetched>,
    /// The messages that moves have acquired, each with the node of its connection if that is another.
    moves: BTreeMap<Seq, (Option<NodeBoot>, ConnectionId)>,
    /// Whether the queue has missed confirmed messages, and has had no consumer to tell.
    has_unreported_gap: bool,
}

impl Holders {
    pub(super) fn consumer(&self, id: ConsumerId) -> Option<&Consumer> {
        self.consumers.get(&id)
    }

    pub(super) fn consumers(&self) -> impl ExactSizeIterator<Item = &ConsumerSpec> {
        self.consumers.values().map(|consumer| &*consumer.spec)
    }

    /// Whether a cancelled consumer is still being sent its messages.
    pub(super) fn is_cancelling(&self) -> bool {
        !self.cancelling.is_empty()
    }

    pub(super) fn on_fetched(&mut self, seq: Seq, get: Fetched) {
        self.gets.insert(seq, get);
    }

    fn fetched_by(&self, seq: Seq) -> Option<ConnectionId> {
        self.gets.get(&seq).map(|get| get.connection)
    }

    fn acquired_by(&self, seq: Seq) -> Option<ConnectionId> {
        self.moves.get(&seq).map(|(_, connection)| *connection)
    }

    /// Adds the holders to the state for a Raft group. This node is `local`.
    pub(super) fn export(&self, local: NodeBoot, running: &mut RunningQueue) {
        for consumer in self.consumers.values() {
            let mut spec = ConsumerSpec::clone(&consumer.spec);
            if consumer.is_untracked() {
                spec.track();
                let timeout = spec.to_subscription(Semantics::Classic, 0).timeout;
                running.queue.track_deliveries(spec.consumer, timeout);
            }
            running.subscriptions.push(spec);
        }
        let holds = |spec: &&ConsumerSpec| running.queue.unsettled_count_for(spec.consumer) > 0;
        running.cancelled = self.cancelled.iter().filter(holds).cloned().collect();
        for (&seq, &Fetched { connection, command, redelivered, delivery_count, remaining }) in
            &self.gets
        {
            // No command has the number 0.
            let (sender, number) = command.unwrap_or((local, 0));
            running.gets.push(GetDelivery {
                sender,
                number,
                connection,
                seq,
                redelivered,
                delivery_count,
                remaining,
                no_ack: false,
            });
        }
        for (&seq, &(node, connection)) in &self.moves {
            running.moves.push((seq, (node.unwrap_or(local), connection)));
        }
    }

    /// Passes the consumers of the node of `client` to it, and drops the others.
    pub(super) fn hand_over(
        self,
        outboxes: &mut Outboxes,
        queue: &Queue,
        mut client: Option<&mut QueueClient>,
    ) {
        let subscribed =
            self.consumers.into_values().map(|it| (it.spec, Some((it.outbox, it.credit))));
        let cancelled =
            self.cancelled.into_iter().filter(|it| queue.unsettled_count_for(it.consumer) > 0);
        for (spec, subscription) in subscribed.chain(cancelled.map(|it| (Box::new(it), None))) {
            if let Some(client) = client.as_mut().filter(|it| it.local_boot() == spec.node_boot) {
                let unsettled = queue.unsettled_deliveries(spec.consumer).map(|it| it.seq);
                let granted = queue.link_credit(spec.consumer);
                client.adopt_consumer(spec, subscription, unsettled, granted);
            } else if let Some((outbox, _)) = subscription {
                outboxes.release(outbox);
            }
        }
    }

    /// Removes the fetched messages that `connection` does not hold from `ranges`. A failover or a
    /// broken link requeues them, and another connection may have fetched them since.
    pub(super) fn held_by(&self, connection: ConnectionId, ranges: &[SeqRange]) -> Vec<SeqRange> {
        let mut held = Vec::new();
        for range in ranges {
            if range.holder.is_some() {
                held.push(*range);
                continue;
            }
            let gets = self.gets.range(range.first..).take_while(|(seq, _)| **seq <= range.last);
            for (&seq, _) in gets.filter(|(_, get)| get.connection == connection) {
                command::push_seq(&mut held, None, seq);
            }
        }
        held
    }

    pub(super) fn on_settled(&mut self, ranges: &[SeqRange]) {
        if !self.gets.is_empty() {
            // A range from another node may be of any length.
            for range in ranges.iter().filter(|it| it.holder.is_none() && it.first <= it.last) {
                self.gets.extract_if(range.first..=range.last, |_, _| true).for_each(drop);
            }
        }
    }

    /// Drops the consumers of a deleted queue and completes their cancellations.
    pub(super) fn on_queue_deleted(&mut self, cx: &mut ShardContext) {
        for consumer in std::mem::take(&mut self.consumers).into_values() {
            cx.outboxes.release(consumer.outbox);
        }
        for (_, reply_to) in std::mem::take(&mut self.cancelling) {
            reply_to.send(Reply::Cancelled(false));
        }
    }

    pub(super) fn describe(&self, holder: HolderId, seq: Seq) -> Holder {
        let consumer = match holder {
            HolderId::Consumer(consumer) => consumer,
            HolderId::Get => {
                return Holder::Get { connection: self.fetched_by(seq).map(|id| id.0) };
            }
            HolderId::Move => return Holder::Move,
        };
        let Some(Consumer { spec, .. }) = self.consumer(consumer) else {
            let cancelled = self.cancelled.iter().find(|spec| spec.consumer == consumer);
            return Holder::CancelledConsumer {
                connection: cancelled.map(|spec| spec.connection.0),
            };
        };
        Holder::Consumer {
            connection: spec.connection.0,
            channel: spec.channel,
            tag: spec.tag.clone(),
            user: spec.user.clone(),
        }
    }
}

impl ClassicQueue {
    /// Handles `basic.consume`.
    pub fn consume(&mut self, cx: &mut ShardContext, consume: ConsumeRequest) {
        self.stats.last_used_at = cx.now;
        let ConsumeRequest { spec, connection, credit, reply_to } = consume;
        if std::mem::take(&mut self.holders.has_unreported_gap) {
            // Without a subscription, an auto-delete queue keeps its messages for the next attempt.
            reply_to.send(Reply::Consumed(ConsumeResult::Subscribed));
            let (channel, error) = (spec.channel, self.gap_error());
            return connection.sink.post_one(Event::CloseChannel { channel, error });
        }
        let subscription = spec.to_subscription(Semantics::Classic, cx.consumer_window);
        let reply =
            self.state_machine.apply(cx.now, CoreCommand::Consume(subscription), &mut cx.effects);
        if reply == CoreReply::ExclusiveUse {
            reply_to.send(Reply::Consumed(ConsumeResult::ExclusiveUse));
            self.apply_effects(cx, None);
            return;
        }
        let (id, outbox) = (spec.consumer, cx.outboxes.acquire(&connection));
        self.holders.consumers.insert(id, Consumer { outbox, spec: Box::new(spec), credit });
        // The reply precedes the first deliveries, which are flushed at the end of the batch.
        if !reply_to.try_send(Reply::Consumed(ConsumeResult::Subscribed)) {
            self.detach(cx, &Detach { consumers: [id].into(), ..Detach::default() });
            return;
        }
        self.apply_effects(cx, None);
    }

    /// Handles `basic.cancel`. Assigned but unsent messages are requeued. An untracked consumer
    /// instead receives them before the reply, because the state machine has already removed them.
    pub fn cancel(&mut self, cx: &mut ShardContext, consumer: ConsumerId, reply_to: ReplyTo) {
        let Some(subscribed) = self.holders.consumer(consumer) else {
            return reply_to.send(Reply::Cancelled(false));
        };
        let (spec, is_untracked) =
            (ConsumerSpec::clone(&subscribed.spec), subscribed.is_untracked());
        let mut unsent = Vec::new();
        if !is_untracked {
            for (seq, _) in self.outgoing.remove_consumers(|id| id == consumer) {
                command::push_seq(&mut unsent, Some(consumer), seq);
            }
        }
        if self.holders.cancelling.iter().any(|(id, _)| *id == consumer) {
            reply_to.send(Reply::Cancelled(false));
        } else {
            self.holders.cancelling.push((consumer, reply_to));
        }
        self.apply(cx, CoreCommand::Cancel { consumer });
        if !unsent.is_empty() {
            self.settle(cx, &unsent, Settlement::Client(Outcome::Return));
        }
        self.holders.cancelled.retain(|it| self.state_machine.unsettled_count_for(it.consumer) > 0);
        if self.state_machine.unsettled_count_for(consumer) > 0 {
            self.holders.cancelled.push(spec);
        }
        self.finish_cancellations(cx);
    }

    /// Closes the channels of the consumers, or that of the next one, because a confirmed publish
    /// has skipped this queue.
    pub(crate) fn on_skipped(&mut self, cx: &mut ShardContext) {
        let consumers: BTreeSet<_> = self.holders.consumers.keys().copied().collect();
        self.holders.has_unreported_gap = consumers.is_empty();
        for &consumer in &consumers {
            let event = |channel| Event::CloseChannel { channel, error: self.gap_error() };
            self.notify_consumer(cx, consumer, event);
        }
        self.detach(cx, &Detach { consumers, ..Detach::default() });
    }

    fn gap_error(&self) -> Error {
        Error::precondition(format!(
            "queue '{}' in vhost '{}' missed messages while its node was unreachable; subscribe \
             again, and use a quorum queue if no message may be missed",
            self.spec.name, self.spec.vhost
        ))
    }

    /// Applies a step of a move. Replies with the listed messages that the connection now holds, or
    /// that were removed.
    pub(crate) fn apply_move(
        &mut self,
        cx: &mut ShardContext,
        command: MoveCommand,
        reply_to: ReplyTo,
    ) {
        if self.must_defer_move(&command) {
            return self.paging.defer(Request::Move(command, reply_to));
        }
        let MoveCommand { connection, step, mut seqs } = command;
        self.stats.last_used_at = cx.now;
        if let MoveStep::EndDelay(group) = step {
            seqs = self.state_machine.retry_now(cx.now, group, seqs, &mut cx.effects);
        }
        seqs.retain(|&seq| {
            let is_held = self.holders.acquired_by(seq) == Some(connection);
            match step {
                MoveStep::Acquire if !is_held => {
                    let acquire = CoreCommand::Acquire { seq };
                    let reply = self.state_machine.apply(cx.now, acquire, &mut cx.effects);
                    if reply == CoreReply::Acquired {
                        let node = reply_to.remote_command().map(|(node, _)| node);
                        self.holders.moves.insert(seq, (node, connection));
                    }
                    reply == CoreReply::Acquired
                }
                MoveStep::Remove if is_held => {
                    self.holders.moves.remove(&seq);
                    let remove = CoreCommand::RemoveAcquired { seq };
                    self.state_machine.apply(cx.now, remove, &mut cx.effects);
                    true
                }
                MoveStep::Delete => {
                    let remove = CoreCommand::DeleteMessage { seq };
                    self.state_machine.apply(cx.now, remove, &mut cx.effects) == CoreReply::Count(1)
                }
                MoveStep::EndDelay(_) => true,
                _ => is_held,
            }
        });
        self.apply_effects(cx, None);
        if step == MoveStep::Delete {
            self.reply_when_durable(cx, reply_to, Reply::Moved(seqs));
        } else {
            reply_to.send(Reply::Moved(seqs));
        }
    }

    /// Removes the consumers of closed channels and requeues their messages.
    pub(crate) fn on_channels_closed(
        &mut self,
        cx: &mut ShardContext,
        connection: ConnectionId,
        mut detach: Detach,
    ) {
        self.paging.cancel(|request| request.is_move_by(connection));
        // After a failover or a broken link another connection may have fetched the message.
        detach.gets.retain(|seq| self.holders.fetched_by(*seq) == Some(connection));
        detach.acquired.retain(|seq| self.holders.acquired_by(*seq) == Some(connection));
        self.detach(cx, &detach);
    }

    fn detach(&mut self, cx: &mut ShardContext, detach: &Detach) {
        let unsent = self.outgoing.remove_consumers(|id| detach.consumers.contains(&id));
        for seq in &detach.gets {
            self.holders.gets.remove(seq);
        }
        for seq in &detach.acquired {
            self.holders.moves.remove(seq);
        }
        self.apply(cx, CoreCommand::Detach(Box::new(detach.clone())));
        self.finish_cancellations(cx);
        for &consumer in &detach.consumers {
            self.remove_consumer(cx, consumer);
        }
        self.holders.cancelled.retain(|it| !detach.consumers.contains(&it.consumer));
        // Unsent `no_ack` messages are already settled, so they are lost with the channel.
        for (seq, _) in unsent.into_iter().filter(|(_, retained)| *retained) {
            let message = self.bodies.get(seq).map(|body| &body.message);
            cx.discard_one(&self.spec, DiscardReason::ConsumerGone, message);
            self.release(seq, seq);
        }
    }

    /// Completes the cancellation of consumers that have no pending deliveries left.
    pub(super) fn finish_cancellations(&mut self, cx: &mut ShardContext) {
        if self.holders.cancelling.is_empty() {
            return;
        }
        let waiting = self.outgoing.consumers();
        while let Some(index) =
            self.holders.cancelling.iter().position(|(id, _)| !waiting.contains(id))
        {
            let (consumer, reply_to) = self.holders.cancelling.remove(index);
            let should_delete = self.holders.cancelling.is_empty()
                && std::mem::take(&mut self.holders.is_auto_delete_deferred);
            // Buffered deliveries must reach the connection before the reply.
            cx.outboxes.flush();
            let replied = reply_to.try_send(Reply::Cancelled(should_delete));
            if should_delete && !replied {
                self.request_auto_delete(cx);
            }
            self.remove_consumer(cx, consumer);
        }
    }

    pub(super) fn on_last_consumer_gone(&mut self, cx: &ShardContext) {
        if self.holders.is_cancelling() {
            // Cancelled consumers must receive their pending deliveries first.
            self.holders.is_auto_delete_deferred = true;
        } else {
            self.request_auto_delete(cx);
        }
    }

    fn request_auto_delete(&self, cx: &ShardContext) {
        cx.ask_reaper(self.spec.id, ReaperRequest::Unused);
    }

    /// Detaches connections that ended without reporting what they held. See [`Detach::failed`].
    pub(crate) fn detach_connections(
        &mut self,
        cx: &mut ShardContext,
        is_closed: impl Fn(ConnectionId) -> bool,
        failed: bool,
    ) {
        self.paging.cancel(|request| request.connection().is_some_and(&is_closed));
        let consumers = self.holders.consumers().chain(&self.holders.cancelled);
        let consumers =
            consumers.filter(|it| is_closed(it.connection)).map(|it| it.consumer).collect();
        let sent = self.holders.gets.iter().map(|(seq, get)| (*seq, get.connection));
        let gets = sent.chain(self.outgoing.gets());
        let gets = gets.filter_map(|(seq, holder)| is_closed(holder).then_some(seq)).collect();
        self.outgoing.take(&gets).into_iter().for_each(PendingDelivery::cancel);
        let acquired = self.holders.moves.iter().filter(|(_, (_, holder))| is_closed(*holder));
        let acquired = acquired.map(|(seq, _)| *seq).collect();
        self.detach(cx, &Detach { consumers, gets, acquired, failed });
    }

    fn remove_consumer(&mut self, cx: &mut ShardContext, consumer: ConsumerId) {
        if let Some(removed) = self.holders.consumers.remove(&consumer) {
            cx.outboxes.release(removed.outbox);
        }
    }

    pub(super) fn notify_consumer(
        &self,
        cx: &mut ShardContext,
        consumer: ConsumerId,
        event: impl FnOnce(ChannelId) -> Event,
    ) {
        if let Some(recipient) = self.holders.consumer(consumer) {
            cx.outboxes.push(recipient.outbox, event(recipient.spec.channel));
        }
    }

    pub(super) fn on_consumer_timeout(
        &self,
        cx: &mut ShardContext,
        consumer: ConsumerId,
        returned: u64,
    ) {
        let Some(recipient) = self.holders.consumer(consumer) else { return };
        let timeout = recipient.spec.timeout.or(self.spec.settings.consumer_timeout());
        let timeout = timeout.map_or(0, |timeout| timeout.0);
        tracing::warn!(
            queue = %self.spec.name, vhost = %self.spec.vhost, consumer = %recipient.spec.tag,
            returned, timeout_ms = timeout,
            "consumer did not acknowledge deliveries in time; acknowledge sooner or \
             increase the consumer timeout"
        );
        let channel = recipient.spec.channel;
        let error = Error::ack_timeout(channel, timeout);
        cx.outboxes.push(recipient.outbox, Event::ConsumerTimedOut { channel, consumer, error });
    }
}
