//! Messages to the client: those of its queues, and retained ones.

use std::collections::{BTreeSet, VecDeque};
use std::num::NonZeroU16;

use client_api::request::{Delivery, Outcome, Request, Unsettled};
use connection_driver::protocol::{CHANNEL, Phase};
use model::discards::DiscardReason;
use model::id::{QueueId, Seq};
use model::message::Message;
use model::mqtt::{TopicCursor, is_valid_topic};
use rmqtt_codec::v5::{self, Packet, QoS};

use super::publish::is_refusal;
use super::{Action, Session};
use crate::message::{Envelope, Outgoing};
use crate::packet::{self, Failure};
use crate::subscription::Source;
use crate::window::{self, InFlight, Origin, Stage};

/// How long messages wait for a client that may ignore unknown `PUBREL`s, once it can answer.
const RELEASE_TIMEOUT_MS: u64 = 1000;
/// How long they wait in any case.
const MAX_RELEASE_TIMEOUT_MS: u64 = 60_000;

/// The messages that cannot be sent yet. Retained ones go first, so that an old value of a topic never
/// follows a new one.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The filters whose retained messages have not been read.
    filters: BTreeSet<String>,
    /// The filter whose retained messages are being sent.
    current: Option<String>,
    page: VecDeque<Message>,
    next_page: Option<TopicCursor>,
    /// Bounded by the windows of the consumers, because they are not reported as written.
    live: VecDeque<Delivery>,
    /// The broker's answer to [`Request::CheckDelivery`] for the first of `live`.
    pub(super) checked: Option<Result<(), DiscardReason>>,
    /// The size of `page` and `live`.
    pub(super) bytes: u64,
}

impl Backlog {
    pub(super) fn request_retained(&mut self, filter: String) {
        self.filters.insert(filter);
    }

    pub(super) fn cancel_retained(&mut self, filter: &str) {
        self.filters.remove(filter);
    }

    pub(super) fn has_retained(&self) -> bool {
        self.current.is_some() || !self.filters.is_empty()
    }

    pub(super) fn retained_filters(&self) -> impl Iterator<Item = String> {
        self.filters.iter().chain(&self.current).cloned()
    }

    pub(super) fn add_page(&mut self, messages: Vec<Message>, next: Option<TopicCursor>) {
        self.bytes += messages.iter().map(size).sum::<u64>();
        (self.page, self.next_page) = (messages.into(), next);
    }

    /// Drops all messages, and returns those of queues.
    pub(super) fn take_live(&mut self) -> Vec<Unsettled> {
        (self.page, self.bytes) = (VecDeque::new(), 0);
        std::mem::take(&mut self.live).iter().map(unsettled).collect()
    }
}

fn size(message: &Message) -> u64 {
    (size_of::<Delivery>() + message.encoded_len()) as u64
}

fn unsettled(&Delivery { queue, seq, consumer, .. }: &Delivery) -> Unsettled {
    Unsettled { queue, seq, consumer }
}

impl Session {
    pub(super) fn deliver(&mut self, delivery: &Delivery) -> Option<bool> {
        let no_ack = self.consumer(delivery.consumer?).map(|consumer| consumer.status.no_ack);
        let is_next =
            self.actions.is_empty() && self.backlog.live.is_empty() && !self.backlog.has_retained();
        if self.phase != Phase::Closed && !(is_next && self.try_deliver(delivery)) {
            self.backlog.bytes += size(&delivery.message);
            // The message may be a slice of a much larger buffer.
            self.backlog
                .live
                .push_back(Delivery { message: delivery.message.detach(), ..*delivery });
        }
        no_ack
    }

    /// Sends what the window allows. Returns `true` if it has a request for the broker.
    #[inline]
    pub(super) fn send_backlog(&mut self) -> bool {
        if self.phase != Phase::Running {
            return false;
        }
        while self.backlog.has_retained() {
            if let Some(message) = self.backlog.page.pop_front() {
                if !self.try_send_retained(&message) {
                    self.backlog.page.push_front(message);
                    return false;
                }
                self.backlog.bytes -= size(&message);
            } else if self.backlog.current.is_some() && self.backlog.next_page.is_none() {
                self.backlog.current = None;
            } else if self.backlog.current.is_some() && !self.core.outbox.is_empty() {
                return false;
            } else {
                self.read_retained();
                return true;
            }
        }
        while let Some(delivery) = self.backlog.live.pop_front() {
            if !self.try_deliver(&delivery) {
                self.backlog.live.push_front(delivery);
                break;
            }
            self.backlog.bytes -= size(&delivery.message);
            if self.backlog.live.is_empty() {
                self.backlog.live.shrink_to(16);
            }
        }
        !self.actions.is_empty()
    }

    fn read_retained(&mut self) {
        let Backlog { filters, current, next_page, .. } = &mut self.backlog;
        let cursor = next_page.take().unwrap_or_else(|| {
            let filter = current.insert(filters.pop_first().unwrap_or_default()).clone();
            TopicCursor { filter, after: String::new() }
        });
        self.core.requests.push(Request::ReadRetained {
            channel: CHANNEL,
            cursor,
            max_bytes: u64::MAX,
        });
    }

    /// Returns `false` if the message must wait for an acknowledgement.
    fn try_send_retained(&mut self, message: &Message) -> bool {
        let filter = self.backlog.current.clone().unwrap_or_default();
        let Some(subscription) = self.subscriptions.get(&filter) else {
            self.backlog.next_page = None;
            return true;
        };
        let outgoing = Outgoing::new(message);
        let qos = outgoing.qos.min(subscription.options.qos);
        let subscription_ids = subscription.id.into_iter().collect();
        let assigned = (qos != QoS::AtMostOnce).then(|| self.assign_id(None, qos, None));
        let Ok(packet_id) = assigned.transpose() else { return false };
        let envelope = Envelope { packet_id, dup: false, retain: true, subscription_ids };
        if !self.write_publish(&outgoing, &envelope) {
            self.discard(None, message, DiscardReason::PacketTooLarge);
        } else if let Some((id, qos)) = packet_id {
            let in_flight = InFlight {
                qos,
                stage: Stage::Sent,
                origin: Origin::Retained(filter),
                tag: None,
                fingerprint: None,
            };
            self.window.in_flight.insert(id, in_flight);
        }
        true
    }

    fn discard(&mut self, queue: Option<QueueId>, message: &Message, reason: DiscardReason) {
        self.core.requests.push(Request::Discard { queue, message: message.clone(), reason });
    }

    /// Sends or skips a delivery. Returns `false` if it must wait.
    fn try_deliver(&mut self, delivery: &Delivery) -> bool {
        let start = self.core.outbox.queued_total();
        let consumer = delivery.consumer.and_then(|id| self.consumer(id));
        let no_ack = consumer.is_some_and(|consumer| consumer.status.no_ack);
        let Ok(outcome) = self.send_delivery(delivery, no_ack) else { return false };
        self.backlog.checked = None;
        if outcome == Some(Outcome::Discard) {
            self.discard(Some(delivery.queue), &delivery.message, DiscardReason::PacketTooLarge);
        }
        if let Some(outcome) = outcome.filter(|_| !no_ack) {
            self.core.requests.settle_batch(CHANNEL, outcome).push(unsettled(delivery));
        }
        self.core.outbox.mark_delivery(delivery, start);
        true
    }

    /// Returns the outcome of the delivery, unless the client's acknowledgement decides that.
    fn send_delivery(
        &mut self,
        delivery: &Delivery,
        no_ack: bool,
    ) -> Result<Option<Outcome>, MustWait> {
        // The consumer of a shared subscription has ended, and the other members get the message.
        let Some(consumer) = delivery.consumer.and_then(|id| self.consumer(id)) else {
            return Ok(Some(Outcome::Return));
        };
        let plain = message::amqp10::unwrap_body(&delivery.message);
        let outgoing = Outgoing::new(&plain);
        let Some(found) = self.subscriptions.find(&consumer.source, &outgoing, &self.client.id)
        else {
            return Ok(Some(Outcome::Accept));
        };
        let is_redeliverable = self.window.derives_ids && consumer.source == Source::Own(1);
        let Delivery { queue, message, .. } = delivery;
        let checked = match self.backlog.checked {
            _ if !is_valid_topic(&outgoing.topic) => Err(DiscardReason::InvalidTopic),
            _ if found.is_exact => Ok(()),
            Some(checked) => checked,
            None => {
                let request = Request::CheckDelivery { queue: *queue, message: message.clone() };
                self.actions.push_back(Action::call(request));
                return Err(MustWait);
            }
        };
        if let Err(reason) = checked {
            self.discard(Some(*queue), message, reason);
            return Ok(Some(Outcome::Accept));
        }
        let qos = if no_ack { QoS::AtMostOnce } else { outgoing.qos.min(found.qos) };
        let mut envelope =
            Envelope { retain: found.retain, subscription_ids: found.ids, ..Envelope::default() };
        if qos == QoS::AtMostOnce && is_redeliverable && delivery.redelivered {
            // An earlier connection may have sent it.
            self.discard(Some(*queue), message, DiscardReason::ConsumerGone);
            return Ok(Some(Outcome::Accept));
        }
        if qos == QoS::AtMostOnce {
            self.counts.delivered_no_ack += 1;
            return Ok(Some(if self.write_publish(&outgoing, &envelope) {
                Outcome::Accept
            } else {
                Outcome::Discard
            }));
        }
        let seq = is_redeliverable.then_some(delivery.seq);
        let tag = if qos == QoS::ExactlyOnce { outgoing.tag() } else { None };
        if let Some(tag) = tag
            && self.window.has_finished(tag.key).map_err(|_| MustWait)?
        {
            return Ok(Some(Outcome::Accept));
        }
        let fingerprint = (is_redeliverable && qos == QoS::ExactlyOnce)
            .then(|| tag.map_or_else(|| window::fingerprint(delivery), |tag| tag.key));
        let may_be_known = delivery.redelivered || tag.is_some();
        let (id, qos) = self.assign_id(seq, qos, fingerprint.filter(|_| may_be_known))?;
        let inherited = self.window.inherited.remove(&id);
        let stage = inherited.map_or(Stage::Sent, |it| it.stage);
        envelope.packet_id = Some((id, qos));
        envelope.dup = is_redeliverable && (delivery.redelivered || inherited.is_some());
        if let Some(tag) = tag.filter(|_| stage != Stage::Sent) {
            self.window.history.insert(tag, self.core.timers.now());
        }
        match stage {
            Stage::Completed => return Ok(Some(Outcome::Accept)),
            Stage::Sent if !self.write_publish(&outgoing, &envelope) => {
                // An earlier connection may have accepted the packet, so its ID is still in use.
                self.window.inherited.extend(inherited.map(|it| (id, it)));
                return Ok(Some(Outcome::Discard));
            }
            Stage::Sent | Stage::Released => {}
        }
        self.counts.delivered += 1;
        self.counts.redelivered += u64::from(delivery.redelivered);
        self.window.in_flight.insert(
            id,
            InFlight { qos, stage, origin: Origin::Queue(unsettled(delivery)), tag, fingerprint },
        );
        Ok(None)
    }

    /// See [`Window::assign_id`](window::Window::assign_id).
    fn assign_id(
        &mut self,
        seq: Option<Seq>,
        qos: QoS,
        fingerprint: Option<u64>,
    ) -> Result<(NonZeroU16, QoS), MustWait> {
        self.window.assign_id(seq, qos, fingerprint).map_err(|wait| {
            if !wait.release.is_empty() {
                self.client.released_at = self.core.timers.now();
                self.check_release_timeout();
            }
            for id in wait.release {
                self.write(Packet::PublishRelease(packet::release(id, true)));
            }
            MustWait
        })
    }

    /// Ends the wait for the answer to a release, or sets the timer that does. A later answer
    /// restores QoS 2.
    pub(super) fn check_release_timeout(&mut self) {
        let (timers, released_at) = (&mut self.core.timers, self.client.released_at);
        let mut deadline = released_at + MAX_RELEASE_TIMEOUT_MS;
        if !self.window.has_answered_release() {
            deadline = deadline.min(timers.last_paused_at().max(released_at) + RELEASE_TIMEOUT_MS);
        }
        if deadline <= timers.now() {
            self.window.on_release_timeout();
        } else if self.window.awaits_release() {
            timers.protocol_deadline = deadline;
        }
    }

    /// Returns `false` if the packet is larger than the client accepts.
    fn write_publish(&mut self, outgoing: &Outgoing<'_>, envelope: &Envelope) -> bool {
        let (head, topics) = (&mut self.scratch.1, &mut self.client.aliased_topics);
        // The first topics keep their aliases for the whole connection.
        let known = topics.iter().position(|topic| *topic == outgoing.topic);
        let alias = u16::try_from(known.unwrap_or(topics.len()) + 1)
            .ok()
            .filter(|it| *it <= self.client.max_topic_alias);
        let topic = (if known.is_some() { "" } else { outgoing.topic.as_str() }, alias);
        head.clear();
        let length =
            outgoing.encode_head(self.version, envelope, topic, self.core.timers.wall_time(), head);
        let fits = length.is_some_and(|length| length <= self.client.max_packet_size);
        if fits {
            self.core.outbox.write_message(head, outgoing.message, &[]);
            topics.extend((alias.is_some() && known.is_none()).then(|| outgoing.topic.clone()));
        }
        head.shrink_to(1024);
        if let Some((_, QoS::ExactlyOnce)) = envelope.packet_id {
            self.saving.request();
        }
        fits
    }

    /// Handles `PUBACK`, or `PUBREC` if `is_receipt`.
    pub(super) fn on_ack(&mut self, ack: &v5::PublishAck, is_receipt: bool) -> Result<(), Failure> {
        let (id, is_refused) = (ack.packet_id, is_refusal(ack.reason_code));
        if let Some(message) = self.window.in_flight.get(&id) {
            if (message.qos == QoS::ExactlyOnce) != is_receipt {
                return Err(Failure::protocol_error("the acknowledgement does not match the QoS"));
            }
            // No other packet proves that the client has read the `CONNACK`.
            self.client.may_hold_old_ids = false;
        }
        if is_receipt && !is_refused {
            let is_known = self.window.on_received(id, self.core.timers.now());
            self.write(Packet::PublishRelease(packet::release(id, is_known)));
        } else {
            let finished = self.window.in_flight.remove(&id);
            self.settle(finished, if is_refused { Outcome::Discard } else { Outcome::Accept });
        }
        Ok(())
    }

    /// Handles `PUBCOMP`.
    pub(super) fn on_complete(&mut self, id: NonZeroU16) -> Result<(), Failure> {
        // In a resumed session, it may be meant for an earlier message with that ID.
        if !self.window.derives_ids
            && self.window.in_flight.get(&id).is_some_and(|it| it.stage == Stage::Sent)
        {
            return Err(Failure::protocol_error("PUBCOMP precedes PUBREL"));
        }
        let finished = self.window.on_completed(id);
        self.settle(finished, Outcome::Accept);
        Ok(())
    }

    fn settle(&mut self, finished: Option<InFlight>, outcome: Outcome) {
        if let Some(Origin::Queue(message)) = finished.map(|it| it.origin) {
            self.counts.acked += u64::from(outcome == Outcome::Accept);
            self.core.requests.settle_batch(CHANNEL, outcome).push(message);
        }
    }
}

/// A delivery must wait until the client has acknowledged another, or the broker has checked it.
struct MustWait;
