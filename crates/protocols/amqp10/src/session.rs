//! A session, its flow control, and the end of its links.

pub(crate) mod attach;
mod deliver;
mod publish;
mod settle;
pub(crate) mod transaction;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use amqp10_codec::frame::{Flow, Layer};
use client_api::request::{ChannelId, Outcome, Publish, Request, Unsettled};
use client_api::status::{ChannelCounts, ChannelStatus, ConsumerStatus, LinkStatus};
use fe2o3_amqp_types::definitions::{Handle, SessionError};
use fe2o3_amqp_types::performatives::{Begin, Detach};
use model::discards::DiscardReason;
use model::id::ConsumerId;

use self::deliver::{Outgoing, unsettled_of};
use self::transaction::{Commit, Transaction};
use crate::context::{Context, LinkId, Pending};
use crate::failure::Failure;
use crate::link::{Link, Receiver, Sender};

const MAX_LINKS: u32 = 256;
/// Links limit the client by their credit, so the session does not.
const WINDOW: u32 = 1 << 30;

/// A delivery that the client has not settled.
#[derive(Debug, Clone, Copy)]
struct Held {
    message: Unsettled,
    handle: u32,
    can_return: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Session {
    channel: u16,
    next_incoming_id: u32,
    next_outgoing_id: u32,
    /// The frames of transfers that the client still accepts.
    remote_window: u32,
    next_delivery_id: u32,
    links: BTreeMap<u32, Link>,
    by_consumer: BTreeMap<ConsumerId, u32>,
    /// By delivery ID.
    unsettled: BTreeMap<u32, Held>,
    /// The link and the delivery ID of each publish, by its confirm number.
    unconfirmed: BTreeMap<u64, (u32, u32)>,
    /// Whether the next unrouted publish has been returned.
    is_returned: bool,
    /// A delivery whose remaining frames wait for the window.
    outgoing: Option<Outgoing>,
    /// The links whose backlog may wait for the window.
    waiting: BTreeSet<u32>,
    /// The link whose backlog is next, so that all get their turn.
    next_waiting: u32,
    transactions: BTreeMap<u64, Transaction>,
    /// The first is with the broker, or parked.
    commits: VecDeque<Commit>,
    counts: ChannelCounts,
}

fn unattached(handle: u32) -> Failure {
    Failure::session(
        SessionError::UnattachedHandle,
        format!("no link of this role has the handle {handle}"),
    )
}

impl Session {
    pub(crate) fn new(channel: u16, begin: &Begin) -> Self {
        Self {
            channel,
            next_incoming_id: begin.next_outgoing_id,
            remote_window: begin.incoming_window,
            ..Self::default()
        }
    }

    /// The number under which the broker knows the session.
    fn id(&self) -> ChannelId {
        self.channel + 1
    }

    fn link_id(&self, handle: u32) -> LinkId {
        LinkId { channel: self.channel, handle }
    }

    fn sender(&mut self, handle: u32) -> Option<&mut Sender> {
        if let Link::Sender(sender) = self.links.get_mut(&handle)? { Some(sender) } else { None }
    }

    fn receiver(&mut self, handle: u32) -> Option<&mut Receiver> {
        if let Link::Receiver(receiver) = self.links.get_mut(&handle)? {
            Some(receiver)
        } else {
            None
        }
    }

    pub(crate) fn send_begin(&self, cx: &mut Context) {
        let begin = Begin {
            remote_channel: Some(self.channel),
            next_outgoing_id: 0,
            incoming_window: WINDOW,
            outgoing_window: WINDOW,
            handle_max: Handle(MAX_LINKS - 1),
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        };
        cx.send(self.channel, &begin);
    }

    /// Sends the state of the session, and that of a link if `handle` names one.
    fn send_flow(&self, cx: &mut Context, handle: Option<u32>) {
        let state = match handle.and_then(|handle| self.links.get(&handle)) {
            Some(Link::Sender(sender)) => Some((sender.delivery_count, sender.credit, false)),
            Some(Link::Receiver(receiver)) => Some(receiver.credit.state()),
            Some(Link::Detached) | None => None,
        };
        let activity = handle.and_then(|handle| match self.links.get(&handle)? {
            Link::Receiver(receiver) => receiver.is_active,
            _ => None,
        });
        let flow = Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: WINDOW,
            next_outgoing_id: self.next_outgoing_id,
            outgoing_window: WINDOW,
            handle: state.and(handle),
            delivery_count: state.map(|it| it.0),
            link_credit: state.map(|it| it.1),
            drain: state.is_some_and(|it| it.2),
            echo: false,
            is_active: activity,
        };
        cx.send_with(Layer::Amqp, self.channel, |out| flow.write(out));
    }

    pub(crate) fn on_flow(&mut self, cx: &mut Context, flow: &Flow) -> Result<(), Failure> {
        let in_transit = self.next_outgoing_id.wrapping_sub(flow.next_incoming_id.unwrap_or(0));
        self.remote_window = flow.incoming_window.saturating_sub(in_transit);
        if let Some(handle) = flow.handle
            && let Link::Receiver(receiver) =
                self.links.get_mut(&handle).ok_or_else(|| unattached(handle))?
            && let Some(credit) = flow.link_credit
        {
            receiver.credit.on_flow(flow.delivery_count.unwrap_or(0), credit, flow.drain);
            if !receiver.backlog.is_empty() {
                self.waiting.insert(handle);
                self.return_excess(cx, handle);
            }
            cx.credited.insert(self.link_id(handle));
        }
        self.pump(cx);
        // Some clients await the end of a drain that has nothing to use up.
        if flow.echo || (flow.drain && flow.link_credit == Some(0)) {
            self.send_flow(cx, flow.handle);
        }
        Ok(())
    }

    /// Whether this link, or any if `handle` is `None`, would lose a parked message by ending.
    pub(crate) fn owes_messages(&self, handle: Option<u32>) -> bool {
        let mut links = self.links.range(handle.unwrap_or(0)..=handle.unwrap_or(u32::MAX));
        links.any(|(_, link)| matches!(link, Link::Sender(sender) if sender.owes_messages()))
    }

    pub(crate) fn on_detach(&mut self, cx: &mut Context, detach: &Detach) -> Result<(), Failure> {
        let (handle, channel) = (detach.handle.0, self.id());
        if let Link::Receiver(receiver) =
            self.links.get_mut(&handle).ok_or_else(|| unattached(handle))?
            && let Some(&ConsumerStatus { id: consumer, queue, .. }) = receiver.consumer()
        {
            receiver.is_closing = true;
            let pending = Pending::Detach(self.link_id(handle), detach.closed);
            cx.call(Request::Cancel { channel, consumer, queue }, pending);
        } else {
            self.finish_detach(cx, handle, detach.closed);
        }
        Ok(())
    }

    /// Answers the client's `detach`, once nothing more can arrive for the link.
    pub(crate) fn finish_detach(&mut self, cx: &mut Context, handle: u32, closed: bool) {
        let Some(link) = self.links.remove(&handle) else { return };
        cx.link_count -= 1;
        if !matches!(link, Link::Detached) {
            self.release_link(cx, handle, link);
            cx.send(self.channel, &Detach { handle: Handle(handle), closed, error: None });
        }
    }

    /// Ends a link from the broker's side.
    pub(crate) fn detach(&mut self, cx: &mut Context, handle: u32, failure: &Failure) {
        let Some(link) = self.links.get_mut(&handle) else { return };
        let Some(LinkStatus { name, .. }) = link.status(handle) else { return };
        match std::mem::replace(link, Link::Detached) {
            Link::Receiver(receiver) => self.abort_consumer(cx, handle, receiver),
            link => self.release_link(cx, handle, link),
        }
        self.send_detach(cx, handle, &name, failure);
    }

    fn send_detach(&self, cx: &mut Context, handle: u32, name: &str, failure: &Failure) {
        let description = format!("link '{name:.64}' was detached: {}", failure.description);
        cx.log(self.channel, &Failure { description, ..failure.clone() });
        cx.send(
            self.channel,
            &Detach { handle: Handle(handle), closed: true, error: Some(failure.to_error()) },
        );
    }

    /// Removes a consumer that may still be subscribed. Its queue requeues all that it holds.
    fn abort_consumer(&mut self, cx: &mut Context, handle: u32, receiver: Box<Receiver>) {
        if let Some(&ConsumerStatus { id: consumer, queue, .. }) = receiver.consumer() {
            if receiver.queue_consumer().is_some() {
                cx.core.requests.push(Request::ConsumerEnded { consumer, queue });
            } else {
                cx.call(Request::Cancel { channel: self.id(), consumer, queue }, Pending::Nothing);
            }
            self.unsettled.retain(|_, held| held.handle != handle);
            let commits = self.commits.iter_mut().map(|commit| &mut commit.0);
            self.transactions
                .values_mut()
                .chain(commits)
                .for_each(|it| it.on_consumer_lost(consumer));
        }
        self.release_link(cx, handle, Link::Receiver(receiver));
    }

    fn release_link(&mut self, cx: &mut Context, handle: u32, link: Link) {
        let own_queue = match link {
            Link::Sender(mut sender) => {
                sender.take_partial(cx);
                while let Some((_, Publish { message, .. })) = sender.unpark(cx) {
                    let reason = DiscardReason::QueueUnavailable;
                    cx.core.requests.push(Request::Discard { queue: None, message, reason });
                }
                self.unconfirmed.retain(|_, (link, _)| *link != handle);
                self.roll_back_all(cx, handle);
                sender.own_queue
            }
            Link::Receiver(mut receiver) => {
                self.return_deliveries(cx, handle, &mut receiver);
                receiver.own_queue
            }
            Link::Detached => None,
        };
        self.delete_queue(cx, own_queue);
    }

    /// Returns what a link that ends has not settled, and then what it has not sent.
    fn return_deliveries(&mut self, cx: &mut Context, handle: u32, receiver: &mut Receiver) {
        let held: Vec<_> = self.unsettled.extract_if(.., |_, held| held.handle == handle).collect();
        for (_, held) in held {
            self.settle(cx, held, &receiver.default_verdict);
        }
        let partial = self.outgoing.take_if(|it| it.handle == handle).map(|it| it.abandon(cx));
        let unsent: Vec<_> =
            partial.into_iter().chain(std::iter::from_fn(|| receiver.pop(cx))).collect();
        if receiver.queue_consumer().is_some() {
            cx.core
                .requests
                .settle_batch(self.id(), Outcome::Return)
                .extend(unsent.iter().map(unsettled_of));
        }
        self.waiting.remove(&handle);
        self.by_consumer.retain(|_, link| *link != handle);
    }

    fn delete_queue(&self, cx: &mut Context, queue: Option<String>) {
        if let Some(queue) = queue {
            let delete = Request::QueueDelete {
                channel: self.id(),
                queue,
                if_unused: false,
                if_empty: false,
            };
            cx.call(delete, Pending::Nothing);
        }
    }

    /// Ends the session for the broker. Its queues end with the connection if that `is_closing`.
    pub(crate) fn release(mut self, cx: &mut Context, is_closing: bool) {
        let mut unsettled: Vec<_> = self.unsettled.values().map(|held| held.message).collect();
        cx.parked_commits.remove(&self.channel);
        cx.unparked_commits.remove(&self.channel);
        let commits = std::mem::take(&mut self.commits).into_iter().map(|commit| commit.0);
        for transaction in std::mem::take(&mut self.transactions).into_values().chain(commits) {
            unsettled.extend(transaction.abandon(cx));
        }
        let consumers = self.consumers().map(|it| (it.id, it.queue)).collect();
        cx.core.requests.push(Request::ChannelClosed { channel: self.id(), consumers, unsettled });
        self.unsettled.clear();
        self.outgoing.take().map(|outgoing| outgoing.abandon(cx));
        cx.link_count -= self.links.len();
        for (handle, mut link) in std::mem::take(&mut self.links) {
            match &mut link {
                Link::Receiver(receiver) => {
                    while receiver.pop(cx).is_some() {}
                    receiver.own_queue.take_if(|_| is_closing);
                }
                Link::Sender(sender) => drop(sender.own_queue.take_if(|_| is_closing)),
                Link::Detached => {}
            }
            self.release_link(cx, handle, link);
        }
    }

    fn consumers(&self) -> impl Iterator<Item = &ConsumerStatus> {
        self.by_consumer.keys().filter_map(|id| self.consumer(*id))
    }

    pub(crate) fn consumer(&self, id: ConsumerId) -> Option<&ConsumerStatus> {
        let Link::Receiver(receiver) = self.links.get(self.by_consumer.get(&id)?)? else {
            return None;
        };
        receiver.consumer()
    }

    pub(crate) fn unsettled_count(&self) -> usize {
        let transactions = self.transactions.values().chain(self.commits.iter().map(|it| &it.0));
        self.unsettled.len() + transactions.map(Transaction::settlement_count).sum::<usize>()
    }

    pub(crate) fn status(&self) -> ChannelStatus {
        ChannelStatus {
            number: self.id(),
            unsettled: self.unsettled.len(),
            unconfirmed: self.unconfirmed.len() as u64,
            confirm: self.counts.confirmed > 0 || !self.unconfirmed.is_empty(),
            transactional: !self.transactions.is_empty(),
            uncommitted: self.transactions.values().map(Transaction::publish_count).sum(),
            uncommitted_settlements: self.unsettled_count() - self.unsettled.len(),
            counts: self.counts,
            consumers: self.consumers().cloned().collect(),
            links: self.links.iter().filter_map(|(handle, link)| link.status(*handle)).collect(),
            ..ChannelStatus::default()
        }
    }
}
