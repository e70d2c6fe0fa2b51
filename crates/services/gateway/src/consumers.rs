//! A connection's consumers and fetched messages, and the resources reserved for them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client_api::request::{ChannelId, Consume, Error, Flow, LinkSource, Reply, Unsettled};
use metadata::access::Access;
use metadata::objects::queue::Queue;
use model::id::{ConsumerId, QueueId, Seq};
use queue_core::command::Detach;
use queue_shard::credit::BaseCredit;
use queue_shard::rpc::command::QueueCommand;
use runtime::memory::Pool;

use crate::connections::{ConnectionRecord, ConsumerRecord};
use crate::context::GatewayContext;
use crate::outbox::Outbox;
use crate::phase::VhostSession;
use crate::reply_to;

/// Estimated memory of a consumer without arguments in its connection and its queue.
const CONSUMER_BYTES: u64 = 1024;
/// The consumers of a connection that a leak on other connections cannot deny it, unless they have
/// large arguments.
const GUARANTEED_CONSUMERS: u64 = 16;
/// Limits the consumers of a connection, and with them the time for which their removal occupies a shard.
const MAX_CONSUMERS: u64 = 32_768;

#[derive(Debug)]
pub(crate) struct Consumers {
    cx: Arc<GatewayContext>,
    record: Arc<ConnectionRecord>,
    /// This connection's share of the base credit of the node.
    credit: Pool,
    /// One unit for each consumer that the connection may have.
    slots: Pool,
    /// The queues in which this connection may have consumers or messages.
    used_queues: BTreeSet<QueueId>,
    /// The channel that has last fetched each unsettled message. Queues know only the connection.
    fetched: BTreeMap<(QueueId, Seq), ChannelId>,
    /// Consumers and fetched messages of closed channels. Collected before staging, so that all
    /// channels of a closing connection reach each queue as one command.
    detached: BTreeMap<QueueId, Detach>,
    /// Queues that lost a consumer to a channel close that has not been answered yet.
    unsubscribed: BTreeSet<QueueId>,
    /// The address under which the direct reply-to consumer of each channel is registered.
    reply_addresses: BTreeMap<ChannelId, String>,
}

impl Consumers {
    pub(crate) fn new(cx: Arc<GatewayContext>, record: Arc<ConnectionRecord>) -> Self {
        Self {
            credit: Pool::new(cx.memory.consumer_credit.capacity() / 4),
            slots: Pool::new(
                (cx.memory.consumers.capacity() / 2 / CONSUMER_BYTES).min(MAX_CONSUMERS),
            ),
            cx,
            record,
            used_queues: BTreeSet::new(),
            fetched: BTreeMap::new(),
            detached: BTreeMap::new(),
            unsubscribed: BTreeSet::new(),
            reply_addresses: BTreeMap::new(),
        }
    }

    /// Reserves the credit of a new consumer. The result also holds its slot and its memory.
    pub(crate) fn reserve(
        &self,
        session: &VhostSession,
        queue: &Queue,
        consume: &Consume,
        argument_bytes: usize,
    ) -> Result<BaseCredit, Error> {
        let (pools, window) = (&self.cx.memory, self.cx.config.consumer_window);
        // Without a prefetch limit, a larger window would let a slow consumer hoard messages.
        let is_large = !consume.no_ack
            && matches!(consume.flow, Flow::Prefetch(1..) | Flow::Link)
            && queue.has_raft_group();
        let mut credit =
            BaseCredit::reserve(&pools.consumer_credit, &self.credit, window, is_large);
        // The session and the queue each keep the arguments and the tag.
        let bytes = CONSUMER_BYTES + 2 * (argument_bytes + consume.tag.len()) as u64;
        let is_guaranteed = self.slots.used() < GUARANTEED_CONSUMERS && bytes <= 4 * CONSUMER_BYTES;
        let pool = &session.account.consumers;
        let memory = if is_guaranteed { Some(pool.charge(bytes)) } else { pool.try_reserve(bytes) };
        let slots = self.slots.try_reserve(1).zip(memory).ok_or_else(|| {
            Error::limit_reached(format!(
                "cannot consume from queue '{}' in vhost '{}': this connection, virtual host or \
                 node has as many consumers as its memory allows; cancel some or raise memory.limit",
                consume.queue, session.vhost
            ))
        })?;
        credit.hold(slots.into());
        Ok(credit)
    }

    /// Call before requesting a consumer or a message.
    pub(crate) fn track_use(&mut self, queue: QueueId) {
        if self.used_queues.insert(queue) && self.used_queues.len().is_power_of_two() {
            let state = self.cx.router.state();
            self.used_queues.retain(|queue| state.queue_by_id(*queue).is_some());
        }
    }

    pub(crate) fn used_queues(&self) -> &BTreeSet<QueueId> {
        &self.used_queues
    }

    pub(crate) fn on_fetched(&mut self, channel: ChannelId, queue: QueueId, seq: Seq) {
        self.fetched.insert((queue, seq), channel);
    }

    pub(crate) fn fetched_count(&self, queue: QueueId) -> u64 {
        self.fetched.range((queue, Seq(0))..=(queue, Seq(u64::MAX))).count() as u64
    }

    /// Forgets the fetched messages that `channel` gives up. Removes those from `unsettled` that a
    /// failure has requeued, and another channel has fetched since.
    pub(crate) fn release_fetched(&mut self, channel: ChannelId, unsettled: &mut Vec<Unsettled>) {
        if self.fetched.is_empty() {
            return;
        }
        unsettled.retain(|&Unsettled { queue, seq, consumer }| {
            let holder = self.fetched.get(&(queue, seq)).copied().filter(|_| consumer.is_none());
            if holder == Some(channel) {
                self.fetched.remove(&(queue, seq));
            }
            holder.is_none_or(|holder| holder == channel)
        });
    }

    pub(crate) fn on_channel_closed(
        &mut self,
        channel: ChannelId,
        consumers: Vec<(ConsumerId, QueueId)>,
        mut unsettled: Vec<Unsettled>,
    ) {
        self.cancel_replies(channel);
        self.release_fetched(channel, &mut unsettled);
        self.detach_holders(unsettled);
        for (consumer, queue) in consumers {
            self.record.remove_consumer(consumer);
            if queue != reply_to::PSEUDO_QUEUE_ID {
                self.unsubscribed.insert(queue);
                self.detached.entry(queue).or_default().consumers.insert(consumer);
            }
        }
    }

    /// Takes a queue that may have lost its last consumer to a channel close.
    pub(crate) fn pop_unsubscribed(&mut self) -> Option<QueueId> {
        self.unsubscribed.pop_first()
    }

    pub(crate) fn detach(&self, outbox: &mut Outbox, consumer: ConsumerId, queue: QueueId) {
        self.record.remove_consumer(consumer);
        let detach = Box::new(Detach { consumers: [consumer].into(), ..Detach::default() });
        outbox.stage(queue, QueueCommand::Detach { connection: self.record.id, detach });
    }

    /// Detaches the holders of these messages, whose channel is closing.
    pub(crate) fn detach_holders(&mut self, unsettled: impl IntoIterator<Item = Unsettled>) {
        for Unsettled { queue, seq, consumer } in unsettled {
            let detach = self.detached.entry(queue).or_default();
            match consumer {
                Some(consumer) => detach.consumers.insert(consumer),
                None => detach.gets.insert(seq),
            };
        }
    }

    /// Must precede any later request, which could otherwise cause a delivery to a closed channel.
    #[inline]
    pub(crate) fn stage_detached(&mut self, outbox: &mut Outbox) {
        while let Some((queue, mut detach)) = self.detached.pop_first() {
            detach.failed = !self.record.is_force_closed();
            let (connection, detach) = (self.record.id, Box::new(detach));
            outbox.stage(queue, QueueCommand::Detach { connection, detach });
        }
    }

    /// Registers a direct reply-to consumer. Each channel can have at most one.
    pub(crate) fn consume_replies(
        &mut self,
        access: &Access,
        consume: &Consume,
    ) -> Result<Reply, Error> {
        access.check_not_revoked()?;
        let vhost = access.vhost_incarnation;
        if !consume.no_ack {
            return Err(Error::precondition("reply consumer cannot acknowledge"));
        }
        if self.reply_addresses.contains_key(&consume.channel) {
            return Err(Error::precondition("reply consumer already set"));
        }
        let consumer = self.cx.next_consumer_id();
        let name = self.cx.reply_to.register(vhost, &self.record.handle, consume.channel, consumer);
        self.reply_addresses.insert(consume.channel, name.clone());
        let (channel, queue) = (consume.channel, reply_to::PSEUDO_QUEUE_ID);
        let record = ConsumerRecord { channel, queue, no_ack: false, is_subscribed: true };
        self.record.add_consumer(consumer, record);
        Ok(match consume.flow {
            Flow::Link => Reply::Linked { consumer, queue, source: LinkSource::Replies(name) },
            _ => Reply::Consuming { consumer, queue, timeout: None },
        })
    }

    pub(crate) fn reply_address(&self, channel: ChannelId) -> Option<&String> {
        self.reply_addresses.get(&channel)
    }

    pub(crate) fn cancel_replies(&mut self, channel: ChannelId) {
        if let Some(address) = self.reply_addresses.remove(&channel) {
            self.cx.reply_to.unregister(&address);
        }
    }

    pub(crate) fn cancel_all_replies(&mut self) {
        while let Some((_, address)) = self.reply_addresses.pop_first() {
            self.cx.reply_to.unregister(&address);
        }
    }
}
