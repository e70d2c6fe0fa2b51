//! Consumer lifecycle of a classic queue: subscription, cancellation, detachment and timeouts.

use client_api::request::{ChannelId, Error, Event, Flow, Outcome};
use model::id::{ConnectionId, ConsumerId, Seq};
use queue_core::command::{Command as CoreCommand, Detach, Reply as CoreReply, Subscription};
use queue_shard::command::{ConsumeRequest, ConsumeResult, Settlement};
use queue_shard::context::{DeleteRequest, ShardContext};
use queue_shard::credit::BaseCredit;
use queue_shard::discards::DiscardReason;
use queue_shard::outboxes::OutboxId;
use queue_shard::rpc::command;
use queue_shard::rpc::reply_to::ReplyTo;
use queue_shard::rpc::response::Reply;
use queue_shard::view::ConsumerView;

use super::ClassicQueue;
use crate::outgoing::PendingDelivery;
use crate::paging::Request;

/// A consumer of this queue.
#[derive(Debug)]
pub(super) struct Consumer {
    pub(super) outbox: OutboxId,
    pub(super) view: ConsumerView,
    _credit: BaseCredit,
}

impl ClassicQueue {
    /// Handles `basic.consume`.
    pub fn consume(&mut self, cx: &mut ShardContext, consume: ConsumeRequest) {
        self.last_used_at = cx.now;
        let ConsumeRequest { spec, connection, credit, reply_to } = consume;
        let (prefetch, requires_grants) = match spec.flow {
            Flow::Prefetch(count) => (count, false),
            Flow::Granted => (0, true),
        };
        let subscription = Subscription {
            consumer: spec.consumer,
            prefetch,
            requires_grants,
            no_ack: spec.acks.no_ack(),
            exclusive: spec.exclusive,
            priority: spec.priority,
            timeout: spec.timeout,
            window_bytes: cx.consumer_window,
            credit_bytes: spec.credit,
        };
        let reply =
            self.state_machine.apply(cx.now, CoreCommand::Consume(subscription), &mut cx.effects);
        if reply == CoreReply::ExclusiveUse {
            reply_to.send(Reply::Consumed(ConsumeResult::ExclusiveUse));
            self.apply_effects(cx, None);
            return;
        }
        let timeout = spec.timeout.or(self.state_machine.settings().consumer_timeout);
        let view = ConsumerView {
            id: spec.consumer,
            connection: spec.connection,
            channel: spec.channel,
            tag: spec.tag,
            no_ack: spec.acks.no_ack(),
            exclusive: spec.exclusive,
            prefetch,
            arguments: spec.arguments,
            user: spec.user.into(),
            timeout: timeout.map(|timeout| timeout.0),
        };
        let outbox = cx.outboxes.acquire(&connection);
        self.consumers.insert(view.id, Box::new(Consumer { outbox, view, _credit: credit }));
        // The reply precedes the first deliveries, which are flushed at the end of the batch.
        if !reply_to.try_send(Reply::Consumed(ConsumeResult::Subscribed)) {
            self.detach(cx, &Detach { consumers: [spec.consumer].into(), ..Detach::default() });
            return;
        }
        self.apply_effects(cx, None);
    }

    /// Handles `basic.cancel`. Assigned but unsent messages are requeued. A `no_ack` consumer
    /// instead receives them before the reply, because the state machine has already removed them.
    pub fn cancel(&mut self, cx: &mut ShardContext, consumer: ConsumerId, reply_to: ReplyTo) {
        let Some(&ConsumerView { no_ack, connection, .. }) =
            self.consumers.get(&consumer).map(|it| &it.view)
        else {
            reply_to.send(Reply::Cancelled(false));
            return;
        };
        let mut unsent = Vec::new();
        if !no_ack {
            for (seq, _) in self.outgoing.remove_consumers(|id| id == consumer) {
                command::push_seq(&mut unsent, Some(consumer), seq);
            }
        }
        if self.cancelling.iter().any(|(id, _)| *id == consumer) {
            reply_to.send(Reply::Cancelled(false));
        } else {
            self.cancelling.push((consumer, reply_to));
        }
        self.apply(cx, CoreCommand::Cancel { consumer });
        if !unsent.is_empty() {
            self.settle(cx, &unsent, Settlement::Client(Outcome::Return));
        }
        self.cancelled_holders.retain(|(id, _)| self.state_machine.unsettled_count_for(*id) > 0);
        if self.state_machine.unsettled_count_for(consumer) > 0 {
            self.cancelled_holders.push((consumer, connection));
        }
        self.finish_cancellations(cx);
    }

    /// Removes the consumers of closed channels and requeues their messages.
    pub(crate) fn on_channels_closed(
        &mut self,
        cx: &mut ShardContext,
        connection: ConnectionId,
        mut detach: Detach,
    ) {
        self.paging.cancel(|request| {
            matches!(request, Request::Move(command, _) if command.connection == connection)
        });
        // After a failover or a broken link another connection may have fetched the message.
        detach.gets.retain(|seq| self.get_holders.get(&seq.0) == Some(&connection));
        detach.acquired.retain(|seq| self.move_holders.get(seq) == Some(&connection));
        self.detach(cx, &detach);
    }

    fn detach(&mut self, cx: &mut ShardContext, detach: &Detach) {
        let unsent = self.outgoing.remove_consumers(|id| detach.consumers.contains(&id));
        for seq in &detach.gets {
            self.get_holders.remove(&seq.0);
        }
        for seq in &detach.acquired {
            self.move_holders.remove(seq);
        }
        self.apply(cx, CoreCommand::Detach(Box::new(detach.clone())));
        self.finish_cancellations(cx);
        for &consumer in &detach.consumers {
            self.remove_consumer(cx, consumer);
        }
        self.cancelled_holders.retain(|(id, _)| !detach.consumers.contains(id));
        // Unsent `no_ack` messages are already settled, so they are lost with the channel.
        for (seq, _) in unsent.into_iter().filter(|(_, retained)| *retained) {
            cx.discard(&self.spec, DiscardReason::ConsumerGone, 1);
            self.release(seq, seq);
        }
    }

    /// Completes the cancellation of consumers that have no pending deliveries left.
    pub(super) fn finish_cancellations(&mut self, cx: &mut ShardContext) {
        if self.cancelling.is_empty() {
            return;
        }
        let waiting = self.outgoing.consumers();
        while let Some(index) = self.cancelling.iter().position(|(id, _)| !waiting.contains(id)) {
            let (consumer, reply_to) = self.cancelling.remove(index);
            let should_delete =
                self.cancelling.is_empty() && std::mem::take(&mut self.last_consumer_gone);
            // Buffered deliveries must reach the connection before the reply.
            cx.outboxes.flush();
            let replied = reply_to.try_send(Reply::Cancelled(should_delete));
            if should_delete && !replied {
                self.request_auto_delete(cx);
            }
            self.remove_consumer(cx, consumer);
        }
    }

    pub(super) fn request_auto_delete(&self, cx: &ShardContext) {
        cx.request_delete(self.spec.id, DeleteRequest::Unused);
    }

    /// Detaches connections that ended without reporting what they held. See [`Detach::failed`].
    pub(crate) fn detach_connections(
        &mut self,
        cx: &mut ShardContext,
        is_closed: impl Fn(ConnectionId) -> bool,
        failed: bool,
    ) {
        self.paging.cancel(|request| request.connection().is_some_and(&is_closed));
        let live = self.consumers.iter().map(|(id, consumer)| (*id, consumer.view.connection));
        let consumers = live.chain(self.cancelled_holders.iter().copied());
        let consumers =
            consumers.filter_map(|(id, holder)| is_closed(holder).then_some(id)).collect();
        let sent = self.get_holders.iter().map(|(seq, holder)| (Seq(*seq), *holder));
        let gets = sent.chain(self.outgoing.gets());
        let gets = gets.filter_map(|(seq, holder)| is_closed(holder).then_some(seq)).collect();
        self.outgoing.take(&gets).into_iter().for_each(PendingDelivery::cancel);
        let acquired = self.move_holders.iter().filter(|(_, holder)| is_closed(**holder));
        let acquired = acquired.map(|(seq, _)| *seq).collect();
        self.detach(cx, &Detach { consumers, gets, acquired, failed });
    }

    pub(super) fn remove_consumer(&mut self, cx: &mut ShardContext, consumer: ConsumerId) {
        if let Some(removed) = self.consumers.remove(&consumer) {
            cx.outboxes.release(removed.outbox);
        }
    }

    pub(super) fn notify_consumer(
        &self,
        cx: &mut ShardContext,
        consumer: ConsumerId,
        event: impl FnOnce(ChannelId) -> Event,
    ) {
        if let Some(recipient) = self.consumers.get(&consumer) {
            cx.outboxes.push(recipient.outbox, event(recipient.view.channel));
        }
    }

    pub(super) fn on_consumer_timeout(
        &self,
        cx: &mut ShardContext,
        consumer: ConsumerId,
        returned: u64,
    ) {
        let Some(recipient) = self.consumers.get(&consumer) else { return };
        let timeout = recipient.view.timeout.unwrap_or_default();
        tracing::warn!(
            queue = %self.spec.name, vhost = %self.spec.vhost, consumer = %recipient.view.tag,
            returned, timeout_ms = timeout,
            "consumer did not acknowledge deliveries in time; acknowledge sooner or \
             increase the consumer timeout"
        );
        let channel = recipient.view.channel;
        let error = Error::ack_timeout(channel, timeout);
        cx.outboxes.push(recipient.outbox, Event::ConsumerTimedOut { channel, consumer, error });
    }
}
