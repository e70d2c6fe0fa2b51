//! The consumers of a queue: how they begin, and the ways in which they end.

use amqp::request::{ChannelId, Error, Event, Unsettled};
use model::id::{ConnectionId, ConsumerId, Seq};
use queue::command::{Command as QueueCommand, Detach, Reply, Subscription};
use tokio::sync::oneshot;

use super::Slot;
use crate::credit::StandingCredit;
use crate::discards::DiscardReason;
use crate::shard::command::{self, Consume, Consumed, OnlyIf, Settlement};
use crate::shard::desk::{Chore, Desk};
use crate::shard::outboxes::OutboxId;
use crate::shard::view::ConsumerView;

/// A consumer of this queue.
#[derive(Debug)]
pub(super) struct Consumer {
    pub(super) id: ConsumerId,
    pub(super) outbox: OutboxId,
    pub(super) view: ConsumerView,
    /// It was cancelled, and still gets what was assigned to it.
    /// The answer says whether the queue must be auto-deleted.
    pub(super) ending: Option<oneshot::Sender<bool>>,
    _credit: StandingCredit,
}

impl Slot {
    /// A subscription.
    pub(crate) fn consume(&mut self, desk: &mut Desk, consume: Consume) {
        self.used_at = desk.now;
        let (prefetch, granted) = match consume.flow {
            amqp::request::Flow::Prefetch(count) => (count, false),
            amqp::request::Flow::Granted => (0, true),
        };
        let subscription = Subscription {
            consumer: consume.consumer,
            prefetch,
            granted,
            no_ack: consume.no_ack,
            exclusive: consume.exclusive,
            priority: consume.priority,
            timeout: consume.timeout,
            window_bytes: desk.consumer_window,
            credit_bytes: consume.credit.bytes,
        };
        let reply =
            self.machine.apply(desk.now, QueueCommand::Consume(subscription), &mut desk.effects);
        if reply == Reply::ExclusiveUse {
            command::answer(consume.answer, Consumed::ExclusiveUse);
            self.perform(desk, None);
            return;
        }
        let timeout = consume.timeout.or(self.machine.settings().consumer_timeout);
        let view = ConsumerView {
            id: consume.consumer,
            connection: consume.origin.id,
            channel: consume.channel,
            tag: consume.tag,
            no_ack: consume.no_ack,
            exclusive: consume.exclusive,
            prefetch,
            arguments: consume.arguments,
            user: consume.user,
            timeout: timeout.map(|timeout| timeout.0),
        };
        let outbox = desk.outboxes.join(&consume.origin);
        let entry =
            Consumer { id: consume.consumer, outbox, view, ending: None, _credit: consume.credit };
        let at = self.consumers.partition_point(|one| one.id < entry.id);
        self.consumers.insert(at, entry);
        // The answer overtakes the deliveries, which are flushed at the end of the turn.
        if consume.answer.send(Consumed::Done).is_err() {
            self.detach(
                desk,
                &Detach { consumers: [consume.consumer].into(), ..Detach::default() },
            );
            return;
        }
        self.perform(desk, None);
    }

    /// A consumer is cancelled: it gets nothing more. What was assigned to it and has not left for
    /// its connection goes back, unless it settles on delivery: then it is delivered first, since
    /// for the queue it is gone.
    pub(crate) fn cancel(
        &mut self,
        desk: &mut Desk,
        consumer: ConsumerId,
        answer: oneshot::Sender<bool>,
    ) {
        let Ok(at) = self.consumers.binary_search_by_key(&consumer, |one| one.id) else {
            command::answer(answer, false);
            return;
        };
        let mut unsent = Vec::new();
        if !self.consumers[at].view.no_ack {
            let queue = self.profile.id;
            unsent.extend(
                self.outgoing.drop_consumer(consumer).into_iter().map(|(seq, _)| Unsettled {
                    queue,
                    seq,
                    consumer: Some(consumer),
                }),
            );
        }
        if self.consumers[at].ending.is_some() {
            command::answer(answer, false);
        } else {
            self.ending += 1;
            self.consumers[at].ending = Some(answer);
        }
        self.apply(desk, QueueCommand::Cancel { consumer });
        if !unsent.is_empty() {
            self.settle(desk, &unsent, Settlement::Client(amqp::request::Outcome::Return));
        }
        self.ended.retain(|(ended, _)| self.machine.held_by(*ended) > 0);
        if self.machine.held_by(consumer) > 0 {
            self.ended.push((consumer, self.consumers[at].view.connection));
        }
        self.finish_endings(desk);
    }

    /// Channels of a connection have closed.
    pub(crate) fn channels_closed(
        &mut self,
        desk: &mut Desk,
        connection: ConnectionId,
        mut detach: Detach,
    ) {
        // After a failover or a broken link another connection may have fetched the message.
        detach.gets.retain(|seq| self.got.get(&seq.0) == Some(&connection));
        self.detach(desk, &detach);
    }

    fn detach(&mut self, desk: &mut Desk, detach: &Detach) {
        let unsent: Vec<_> =
            detach.consumers.iter().flat_map(|id| self.outgoing.drop_consumer(*id)).collect();
        for seq in &detach.gets {
            self.got.remove(&seq.0);
        }
        self.apply(desk, QueueCommand::Detach(Box::new(detach.clone())));
        self.finish_endings(desk);
        for &consumer in &detach.consumers {
            self.forget_consumer(desk, consumer);
        }
        self.ended.retain(|(ended, _)| !detach.consumers.contains(ended));
        // What settles on delivery is lost with its channel; the journal lets go of it.
        for (seq, _) in unsent.into_iter().filter(|(_, held)| *held) {
            desk.discards.add(DiscardReason::ConsumerGone, 1);
            self.release(seq, seq);
        }
    }

    /// Ends the cancelled consumers that have got everything.
    pub(super) fn finish_endings(&mut self, desk: &mut Desk) {
        if self.ending == 0 {
            return;
        }
        let waiting = self.outgoing.consumers();
        while let Some(at) =
            self.consumers.iter().position(|one| one.ending.is_some() && !waiting.contains(&one.id))
        {
            let consumer = self.consumers[at].id;
            self.ending -= 1;
            let delete = self.ending == 0 && std::mem::take(&mut self.last_consumer_gone);
            let ending = self.consumers[at].ending.take();
            // What was gathered for the consumer before leaves before the answer.
            desk.outboxes.flush();
            let told = ending.is_some_and(|answer| answer.send(delete).is_ok());
            if delete && !told {
                self.delete_without_consumers(desk);
            }
            self.forget_consumer(desk, consumer);
        }
    }

    pub(super) fn delete_without_consumers(&self, desk: &Desk) {
        desk.chore(Chore::DeleteQueue { queue: self.profile.id, only: OnlyIf::UNUSED });
    }

    /// Whether a connection consumes from this queue, or may hold messages of it.
    pub(crate) fn serves(&self, connection: ConnectionId) -> bool {
        self.consumers.iter().any(|one| one.view.connection == connection)
            || self.ended.iter().any(|(_, whose)| *whose == connection)
            || self.got.values().any(|whose| *whose == connection)
    }

    /// Detaches connections that ended without reporting what they held. See [`Detach::failed`].
    pub(crate) fn connections_gone(
        &mut self,
        desk: &mut Desk,
        is_gone: impl Fn(ConnectionId) -> bool,
        failed: bool,
    ) {
        let live = self.consumers.iter().map(|one| (one.id, one.view.connection));
        let consumers = live.chain(self.ended.iter().copied());
        let consumers = consumers.filter_map(|(id, by)| is_gone(by).then_some(id)).collect();
        let gets = self.got.iter().filter_map(|(seq, by)| is_gone(*by).then_some(Seq(*seq)));
        let detach = Detach { consumers, gets: gets.collect(), failed };
        self.detach(desk, &detach);
    }

    pub(super) fn forget_consumer(&mut self, desk: &mut Desk, consumer: ConsumerId) {
        if let Ok(at) = self.consumers.binary_search_by_key(&consumer, |one| one.id) {
            let gone = self.consumers.remove(at);
            desk.outboxes.leave(gone.outbox);
        }
    }

    pub(super) fn tell(
        &self,
        desk: &mut Desk,
        consumer: ConsumerId,
        event: impl FnOnce(ChannelId) -> Event,
    ) {
        if let Ok(at) = self.consumers.binary_search_by_key(&consumer, |one| one.id) {
            let to = &self.consumers[at];
            desk.outboxes.push(to.outbox, event(to.view.channel));
        }
    }

    pub(super) fn time_out(&self, desk: &mut Desk, consumer: ConsumerId, returned: u64) {
        let Ok(at) = self.consumers.binary_search_by_key(&consumer, |one| one.id) else { return };
        let to = &self.consumers[at];
        let timeout = to.view.timeout.unwrap_or_default();
        tracing::warn!(
            queue = %self.profile.name, vhost = %self.profile.vhost, consumer = %to.view.tag,
            returned, timeout_ms = timeout, "consumer held messages too long"
        );
        let channel = to.view.channel;
        let error = Error::ack_timeout(channel, timeout);
        desk.outboxes.push(to.outbox, Event::ConsumerTimedOut { channel, consumer, error });
    }
}
