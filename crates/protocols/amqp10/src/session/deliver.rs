//! Sends deliveries within the credit of their link, the window of the session and the size of a frame.

use amqp10_codec::frame::{self, Layer, Transfer};
use bytes::Bytes;
use client_api::request::{Delivery, Event, Outcome, Reply, Request, Unsettled};
use client_api::status::ConsumerStatus;
use fe2o3_amqp_types::definitions::{AmqpError, LinkError};
use model::cancel::CancelReason;
use model::id::{ConsumerId, QueueId, Seq};
use model::message::Message;

use super::{Held, Session};
use crate::context::Context;
use crate::credit::Action;
use crate::failure::Failure;
use crate::link::{Feed, Link, Target};
use crate::management;

/// The responses that may wait for the credit of a management link.
const MAX_WAITING_RESPONSES: usize = 1000;
/// Limits the frames for a client that accepts any size, so that other frames can follow an eviction.
const MAX_PART_BYTES: usize = 1 << 20;

/// A delivery that takes several frames.
#[derive(Debug)]
pub(super) struct Outgoing {
    pub(super) handle: u32,
    transfer: Transfer<'static>,
    delivery: Delivery,
    /// The unsent bytes of the sections before the body, and of the body.
    head: Bytes,
    body: Bytes,
}

impl Outgoing {
    pub(super) fn abandon(self, cx: &mut Context) -> Delivery {
        cx.withheld_bytes -= self.delivery.message.encoded_len() as u64;
        self.delivery
    }
}

pub(super) fn unsettled_of(delivery: &Delivery) -> Unsettled {
    Unsettled { queue: delivery.queue, seq: delivery.seq, consumer: delivery.consumer }
}

impl Session {
    /// Returns whether the delivery is settled as it is sent, or `None` if its consumer has ended.
    #[inline]
    pub(crate) fn on_delivery(&mut self, cx: &mut Context, delivery: &Delivery) -> Option<bool> {
        let handle = *self.by_consumer.get(&delivery.consumer?)?;
        let is_idle = self.outgoing.is_none() && self.remote_window > 0;
        let receiver = self.receiver(handle)?;
        let is_settled = (!receiver.is_closing).then_some(receiver.is_settled);
        if is_idle
            && receiver.backlog.is_empty()
            && receiver.credit.has_credit()
            && !receiver.is_closing
        {
            self.send_delivery(cx, handle, delivery);
        } else {
            receiver.push(cx, delivery.clone());
            self.waiting.insert(handle);
            self.return_excess(cx, handle);
        }
        is_settled
    }

    /// Gives the backlog of a link without credit to other consumers, if its queue can take it back.
    pub(super) fn return_excess(&mut self, cx: &mut Context, handle: u32) {
        let channel = self.id();
        let Some(receiver) = self.receiver(handle) else { return };
        if receiver.credit.has_credit() || receiver.is_closing || !receiver.can_return() {
            return;
        }
        while let Some(delivery) = receiver.pop(cx) {
            cx.core.requests.settle_batch(channel, Outcome::Return).push(unsettled_of(&delivery));
            cx.core.outbox.mark_delivery(&delivery, cx.core.outbox.queued_total());
            receiver.credit.on_finished(1);
        }
        self.follow_credit(cx, handle);
    }

    /// Sends what has waited, one delivery of each link in turn.
    pub(super) fn pump(&mut self, cx: &mut Context) {
        self.send_parts(cx);
        while self.outgoing.is_none()
            && self.remote_window > 0
            && let Some(&handle) =
                self.waiting.range(self.next_waiting..).next().or(self.waiting.first())
        {
            self.next_waiting = handle + 1;
            let receiver =
                self.receiver(handle).filter(|it| it.credit.has_credit() && !it.is_closing);
            if let Some(delivery) = receiver.and_then(|it| it.pop(cx)) {
                self.send_delivery(cx, handle, &delivery);
            } else {
                self.waiting.remove(&handle);
                self.return_excess(cx, handle);
            }
        }
    }

    /// Needs credit, a window and no [`Outgoing`].
    #[inline]
    fn send_delivery(&mut self, cx: &mut Context, handle: u32, delivery: &Delivery) {
        let (channel, id, message) = (self.channel, self.next_delivery_id, &delivery.message);
        let Some(receiver) = self.receiver(handle) else { return };
        let transfer = Transfer {
            handle,
            delivery_id: Some(id),
            settled: receiver.is_settled,
            ..Transfer::default()
        };
        frame::begin(&mut cx.frame, Layer::Amqp, channel);
        transfer.write(&mut cx.frame);
        let head_start = cx.frame.len();
        if delivery.consumer.is_some() {
            cx.converter.restore(message, delivery.redelivered, &mut cx.frame);
        }
        let (size, limit) = (
            (cx.frame.len() - head_start + message.body().len()) as u64,
            receiver.max_message_size,
        );
        if size > limit {
            let text = format!(
                "the next message has {size} bytes, but the link's max-message-size is {limit}"
            );
            return self.detach(cx, handle, &Failure::link(LinkError::MessageSizeExceeded, text));
        }
        receiver.credit.take();
        self.next_delivery_id = id.wrapping_add(1);
        if cx.frame.len() + message.body().len() <= cx.peer_frame_size.min(MAX_PART_BYTES) {
            let start = cx.core.outbox.queued_total();
            frame::finish(&mut cx.frame, message.body().len());
            cx.core.outbox.write_message(&cx.frame, message, &[]);
            self.on_frame_sent();
            self.on_sent(cx, &transfer, delivery, start);
        } else {
            let (head, body) =
                (Bytes::copy_from_slice(&cx.frame[head_start..]), message.body_bytes());
            cx.withheld_bytes += message.encoded_len() as u64;
            self.outgoing =
                Some(Outgoing { handle, transfer, delivery: delivery.clone(), head, body });
            self.send_parts(cx);
        }
    }

    /// Sends the frames of the [`Outgoing`] delivery for which the window has room.
    fn send_parts(&mut self, cx: &mut Context) {
        let start = cx.core.outbox.queued_total();
        while self.remote_window > 0
            && let Some(Outgoing { transfer, head, body, .. }) = &mut self.outgoing
        {
            // The flag does not change the size of the frame.
            let begin = |frame: &mut Vec<u8>, more| {
                frame::begin(frame, Layer::Amqp, self.channel);
                Transfer { more, ..*transfer }.write(frame);
                frame.len()
            };
            let room = cx.peer_frame_size.min(MAX_PART_BYTES) - begin(&mut cx.frame, true);
            let is_last = head.len() + body.len() <= room;
            if is_last {
                begin(&mut cx.frame, false);
            }
            let from_head = head.split_to(head.len().min(room));
            let part = body.split_to(body.len().min(room - from_head.len()));
            cx.frame.extend_from_slice(&from_head);
            frame::finish(&mut cx.frame, part.len());
            cx.core.outbox.write_part(&cx.frame, part);
            self.on_frame_sent();
            if let Some(outgoing) = self.outgoing.take_if(|_| is_last) {
                let (transfer, delivery) = (outgoing.transfer, outgoing.abandon(cx));
                self.on_sent(cx, &transfer, &delivery, start);
            }
        }
    }

    #[inline]
    fn on_frame_sent(&mut self) {
        self.remote_window -= 1;
        self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
    }

    /// Records a delivery whose last frames are in the output from `start` on.
    #[inline]
    fn on_sent(
        &mut self,
        cx: &mut Context,
        transfer: &Transfer<'_>,
        delivery: &Delivery,
        start: u64,
    ) {
        let (handle, channel) = (transfer.handle, self.id());
        cx.core.outbox.mark_delivery(delivery, start);
        let Some(receiver) = self.receiver(handle) else { return };
        receiver.credit.on_finished(1);
        let (message, can_return) = (unsettled_of(delivery), receiver.can_return());
        let is_tracked = receiver.queue_consumer().is_some();
        if let Some(id) = transfer.delivery_id.filter(|_| !transfer.settled) {
            self.unsettled.insert(id, Held { message, handle, can_return });
            self.counts.delivered += 1;
        } else if is_tracked {
            cx.core.requests.settle_batch(channel, Outcome::Accept).push(message);
            self.counts.delivered_no_ack += 1;
        }
        self.counts.redelivered += u64::from(delivery.redelivered);
        self.follow_credit(cx, handle);
    }

    /// Makes the queue follow the credit of a link, and ends a drain.
    #[inline]
    pub(crate) fn follow_credit(&mut self, cx: &mut Context, handle: u32) {
        while self.outgoing.as_ref().is_none_or(|outgoing| outgoing.handle != handle)
            && let Some(receiver) = self.receiver(handle).filter(|it| !it.is_closing)
            && let Some(action) = receiver.credit.next_action()
        {
            match (action, receiver.queue_consumer()) {
                (Action::Drained, _) => self.send_flow(cx, Some(handle)),
                (Action::Grant(count), Some(&ConsumerStatus { id: consumer, queue, .. })) => {
                    cx.core.requests.push(Request::Grant { consumer, queue, count });
                }
                (Action::Reclaim { drain }, Some(&ConsumerStatus { id: consumer, queue, .. })) => {
                    cx.core.requests.push(Request::Reclaim { consumer, queue, drain });
                }
                (Action::Grant(_), None) => {}
                (Action::Reclaim { .. }, None) => receiver.credit.on_finished(u32::MAX),
            }
        }
    }

    pub(crate) fn on_consumer_event(
        &mut self,
        cx: &mut Context,
        consumer: ConsumerId,
        event: &Event,
    ) {
        let Some(&handle) = self.by_consumer.get(&consumer) else { return };
        let Some(receiver) = self.receiver(handle) else { return };
        let queue = receiver.consumer().map_or("", |it| &it.queue_name);
        let failure = match *event {
            Event::GrantUnused { count, .. } => {
                receiver.credit.on_finished(count);
                return self.follow_credit(cx, handle);
            }
            Event::Activity { is_active, .. } if receiver.is_active != Some(is_active) => {
                receiver.is_active = Some(is_active);
                return self.send_flow(cx, Some(handle));
            }
            Event::ConsumerRevoked { .. } => return receiver.is_closing = true,
            Event::ConsumerTimedOut { .. } => Failure::link(
                AmqpError::PreconditionFailed,
                format!(
                    "a delivery from queue '{queue}' was not settled in time; raise its consumer timeout"
                ),
            ),
            Event::ConsumerCancelled { reason: CancelReason::QueueDeleted, .. } => {
                Failure::link(AmqpError::ResourceDeleted, format!("queue '{queue}' was deleted"))
            }
            Event::ConsumerCancelled { reason: CancelReason::AccessRevoked, .. } => Failure::link(
                AmqpError::UnauthorizedAccess,
                format!("the user may no longer read queue '{queue}'"),
            ),
            Event::ConsumerCancelled { .. } => Failure::link(
                LinkError::DetachForced,
                format!("queue '{queue}' became unavailable; attach again"),
            ),
            _ => return,
        };
        self.detach(cx, handle, &failure);
    }

    /// Sends the response to a request on the management link `handle`.
    pub(crate) fn respond(
        &mut self,
        cx: &mut Context,
        handle: u32,
        call: &management::Call,
        reply: &Reply,
    ) -> Result<(), Failure> {
        let Some(Link::Sender(sender)) = self.links.get(&handle) else { return Ok(()) };
        let is_partner = |link: &Link| match (link, &sender.target) {
            (Link::Receiver(receiver), Target::Management(name)) => {
                matches!(&receiver.feed, Feed::Management(it) if it == name)
                    && receiver.backlog.len() < MAX_WAITING_RESPONSES
            }
            _ => false,
        };
        let handle =
            self.links.iter().find(|(_, link)| is_partner(link)).map(|(handle, _)| *handle);
        let handle = handle.ok_or_else(|| {
            let text = "a request to /management needs a receiver from /management with the same name and with credit";
            Failure::session(AmqpError::PreconditionFailed, text)
        })?;
        let message = Message::from_parts("", "", &[0, 0], &call.respond(reply, &cx.core.vhost));
        let response = Delivery {
            channel: self.id(),
            consumer: None,
            queue: QueueId(0),
            seq: Seq(0),
            redelivered: false,
            message,
        };
        self.receiver(handle).into_iter().for_each(|receiver| receiver.push(cx, response.clone()));
        self.waiting.insert(handle);
        self.pump(cx);
        Ok(())
    }
}
