//! Messages from the client. `PUBACK` and `PUBREC` follow the confirm, in the order of the publishes.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;

use client_api::request::Error;
use connection_driver::protocol::{Phase, Step};
use connection_driver::responses::OrderedResponses;
use model::flow::FlowCause;
use model::refusal::code;
use rmqtt_codec::types;
use rmqtt_codec::v5::{DisconnectReasonCode as Reason, Packet, PublishAckReason, QoS};

use super::Session;
use super::state::Saving;
use crate::history::Tag;
use crate::message;
use crate::packet::{self, Failure, Header, Version};

pub(super) const MAX_TOPIC_ALIAS: u16 = 16;
/// How many unfinished publishes an MQTT 5 client may have.
pub(super) const RECEIVE_MAXIMUM: NonZeroU16 = NonZeroU16::new(1024).expect("not zero");
/// The publishers without a stored session count as one, because most never return. This is how
/// many of their messages their nodes are expected to repeat.
const UNSTORED_UNFINISHED: u16 = 64;

#[derive(Debug)]
struct Acknowledgement {
    id: NonZeroU16,
    kind: AckKind,
    reason: PublishAckReason,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AckKind {
    Ack,
    Received,
    /// Waits only if `PUBREL` has arrived before the confirm.
    Complete,
}

/// The state of a publish with QoS 2 whose `PUBREL` has not arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Received {
    Unconfirmed,
    Confirmed,
    /// Confirmed on an earlier connection.
    Inherited,
}

#[derive(Debug, Default)]
pub(super) struct Publishes {
    acknowledgements: OrderedResponses<Acknowledgement>,
    /// The confirm number of the latest publish.
    last_confirm: Option<u64>,
    /// The cause of the latest nack, for the log.
    last_nack: String,
    received: BTreeMap<NonZeroU16, Received>,
    /// Whether messages with QoS 2 get a [`Tag`].
    pub(super) has_tags: bool,
    /// A random number for each unconfirmed publish with QoS 2. It is stored before the message is
    /// routed, so that the message has the same key if the client sends it again.
    pub(super) tokens: BTreeMap<NonZeroU16, u64>,
    /// The IDs of the `tokens` that an earlier connection has issued.
    inherited_tokens: BTreeSet<NonZeroU16>,
    aliases: BTreeMap<NonZeroU16, String>,
}

impl Publishes {
    pub(super) fn is_full(&self) -> bool {
        self.acknowledgements.is_full()
    }

    pub(super) fn unconfirmed(&self) -> u64 {
        self.acknowledgements.len() as u64
    }

    /// Whether it is still open if a publish with QoS 2 must be taken for a duplicate when it is resent.
    pub(super) fn has_unconfirmed(&self) -> bool {
        self.received.values().any(|state| *state == Received::Unconfirmed)
    }

    pub(super) fn awaiting_release(&self) -> Vec<NonZeroU16> {
        self.received
            .iter()
            .filter(|(_, state)| **state != Received::Unconfirmed)
            .map(|(id, _)| *id)
            .collect()
    }

    pub(super) fn inherit(&mut self, ids: Vec<NonZeroU16>) {
        self.received.extend(ids.into_iter().map(|id| (id, Received::Inherited)));
        self.inherited_tokens = self.tokens.keys().copied().collect();
    }

    /// The state of the publish that one with this ID repeats.
    fn original(&self, id: NonZeroU16, dup: bool) -> Option<Received> {
        // A client that has lost its own state starts again with IDs that it had used.
        self.received.get(&id).copied().filter(|state| dup || *state != Received::Inherited)
    }

    fn needs_token(&self, (id, dup): (NonZeroU16, bool)) -> bool {
        let is_outdated = !dup && self.inherited_tokens.contains(&id);
        (is_outdated || !self.tokens.contains_key(&id)) && self.original(id, dup).is_none()
    }

    fn resolve_alias(&mut self, packet: &mut types::Publish) -> Result<(), Failure> {
        let Some(alias) = packet.properties.as_ref().and_then(|it| it.topic_alias) else {
            let is_missing = packet.topic.is_empty();
            return if is_missing {
                Err(Failure::protocol_error("PUBLISH has neither a topic nor an alias"))
            } else {
                Ok(())
            };
        };
        if alias.get() > MAX_TOPIC_ALIAS {
            return Err(Failure::new(
                Reason::TopicAliasInvalid,
                format!("the highest topic alias is {MAX_TOPIC_ALIAS}"),
            ));
        }
        if packet.topic.is_empty() {
            let topic = self
                .aliases
                .get(&alias)
                .ok_or_else(|| Failure::protocol_error("the topic alias is not defined"))?;
            packet.topic = topic.as_str().into();
        } else if packet.topic.len() > 255 {
            self.aliases.remove(&alias);
        } else {
            self.aliases.insert(alias, packet.topic.to_string());
        }
        Ok(())
    }
}

impl Session {
    /// Whether `input` starts with a publish whose token is not stored yet. The publishes behind it
    /// get their tokens too, so that one write stores them all.
    #[inline]
    pub(super) fn awaits_token(&mut self, mut input: &[u8]) -> bool {
        let Some(first) = packet::peek_exactly_once(input) else { return false };
        if self.saving == Saving::Done || self.saving == Saving::Due {
            if !self.publishes.needs_token(first) {
                return false;
            }
            while let Ok(Some(header)) = Header::peek(input)
                && let Some(packet) = input.split_off(..header.len)
            {
                let found = packet::peek_exactly_once(packet);
                if let Some((id, _)) = found.filter(|it| self.publishes.needs_token(*it)) {
                    self.publishes.received.remove(&id);
                    self.publishes.inherited_tokens.remove(&id);
                    self.publishes.tokens.insert(id, self.core.next_random());
                }
            }
            self.saving = Saving::DueWithTokens;
        }
        self.saving == Saving::DueWithTokens
    }

    /// The tag of a publish with QoS 2, with its token in place of the key.
    fn tag(&mut self, id: NonZeroU16) -> Tag {
        let Some(&key) = self.publishes.tokens.get(&id) else {
            let key = self.core.next_random();
            return Tag { key, publisher: 0, unfinished: UNSTORED_UNFINISHED };
        };
        let unfinished = u16::try_from(self.publishes.received.len() + 1).unwrap_or(u16::MAX);
        Tag { key, publisher: crc32fast::hash(self.client.id.as_bytes()), unfinished }
    }

    pub(super) fn on_publish(&mut self, mut packet: types::Publish) -> Result<Step, Failure> {
        self.publishes.resolve_alias(&mut packet)?;
        let kind = if packet.qos == QoS::ExactlyOnce { AckKind::Received } else { AckKind::Ack };
        // The protocol allows such a topic, so the connection stays open if it can.
        if let Some(id) = packet.packet_id
            && packet.topic.len() > 255
            && self.version == Version::V5
            && model::mqtt::is_valid_topic(&packet.topic)
        {
            self.respond(id, kind, PublishAckReason::TopicNameInvalid);
            return Ok(Step::Consumed);
        }
        let is_tagged = kind == AckKind::Received && self.publishes.has_tags;
        let tag = packet.packet_id.filter(|_| is_tagged).map(|id| self.tag(id));
        let client_id = self.subscriptions.has_no_local().then_some(self.client.id.as_str());
        let mut publish =
            message::to_publish(&packet, &self.config.exchange, client_id, tag, &self.core)?;
        if let Some(id) = packet.packet_id {
            if kind == AckKind::Received && !self.receive_once(id, packet.dup)? {
                return Ok(Step::Consumed);
            }
            let acknowledgement = Acknowledgement { id, kind, reason: PublishAckReason::Success };
            publish.confirm = Some(self.publishes.acknowledgements.push(acknowledgement, 0));
        }
        self.publishes.last_confirm = publish.confirm;
        self.counts.published += 1;
        Ok(Step::Publish(publish))
    }

    /// Records a publish with QoS 2, and returns whether it is new.
    fn receive_once(&mut self, id: NonZeroU16, dup: bool) -> Result<bool, Failure> {
        if let Some(state) = self.publishes.original(id, dup) {
            if state != Received::Unconfirmed {
                self.respond(id, AckKind::Received, PublishAckReason::Success);
            }
            return Ok(false);
        }
        let (received, limit) = (&mut self.publishes.received, usize::from(RECEIVE_MAXIMUM.get()));
        let mut current = received.values().filter(|state| **state != Received::Inherited);
        if self.version == Version::V5
            && received.len() >= limit
            && current.nth(limit - 1).is_some()
        {
            let text = format!("more than {limit} publishes are unfinished");
            return Err(Failure::new(Reason::ReceiveMaximumExceeded, text));
        }
        received.insert(id, Received::Unconfirmed);
        Ok(true)
    }

    /// Sends an acknowledgement that waits only for the earlier ones.
    fn respond(&mut self, id: NonZeroU16, kind: AckKind, reason: PublishAckReason) {
        self.publishes.acknowledgements.push(Acknowledgement { id, kind, reason }, 0);
        self.publishes.acknowledgements.resolve(self.publishes.acknowledgements.last_number());
        self.write_acknowledgements();
    }

    pub(super) fn on_confirmed(&mut self, number: u64, is_routed: bool) {
        use PublishAckReason::{NoMatchingSubscribers, Success};
        self.counts.confirmed += 1;
        self.acknowledge(number, if is_routed { Success } else { NoMatchingSubscribers });
    }

    pub(super) fn on_nacked(&mut self, number: u64, cause: &FlowCause) {
        use PublishAckReason::{ImplementationSpecificError, QuotaExceeded};
        self.publishes.last_nack = cause.to_string();
        let is_quota = cause.reason.is_quota();
        self.acknowledge(
            number,
            if is_quota { QuotaExceeded } else { ImplementationSpecificError },
        );
    }

    pub(super) fn refuse_publish(&mut self, error: &Error) {
        let is_tolerated =
            error.code == code::ACCESS_REFUSED && !self.config.disconnect_on_unauthorized;
        let confirm = self.publishes.last_confirm;
        if !is_tolerated || (confirm.is_some() && self.version != Version::V5) {
            self.fail(&error.into());
        }
        if let Some(number) = confirm {
            self.acknowledge(number, PublishAckReason::NotAuthorized);
        }
    }

    fn acknowledge(&mut self, number: u64, reason: PublishAckReason) {
        let Publishes { acknowledgements, received, tokens, .. } = &mut self.publishes;
        let Some(acknowledgement) = acknowledgements.resolve(number) else { return };
        acknowledgement.reason = reason;
        if acknowledgement.kind == AckKind::Received {
            // An MQTT 3 client repeats a refused message, which other queues may have accepted.
            if self.version == Version::V5 || !is_refusal(reason) {
                tokens.remove(&acknowledgement.id);
            }
            if is_refusal(reason) {
                received.remove(&acknowledgement.id);
            } else if let Some(state) = received.get_mut(&acknowledgement.id) {
                *state = Received::Confirmed;
            }
        }
        self.write_acknowledgements();
    }

    fn write_acknowledgements(&mut self) {
        while self.phase == Phase::Running
            && let Some(Acknowledgement { id, kind, reason }) =
                self.publishes.acknowledgements.pop()
        {
            if is_refusal(reason) && self.version != Version::V5 {
                // MQTT 3 cannot refuse a publish. The client sends it again after it has reconnected,
                // which a full queue would refuse too, while the others store another copy.
                if reason == PublishAckReason::QuotaExceeded {
                    continue;
                }
                let text = format!("a message was refused: {}", self.publishes.last_nack);
                return self.fail(&Failure::new(Reason::UnspecifiedError, text));
            }
            self.write(match kind {
                AckKind::Ack => Packet::PublishAck(packet::ack(id, reason)),
                AckKind::Received if is_refusal(reason) => {
                    Packet::PublishReceived(packet::ack(id, reason))
                }
                AckKind::Received => {
                    Packet::PublishReceived(packet::ack(id, PublishAckReason::Success))
                }
                AckKind::Complete => Packet::PublishComplete(packet::release(id, true)),
            });
        }
    }

    /// Handles `PUBREL`.
    pub(super) fn on_release(&mut self, id: NonZeroU16) {
        match self.publishes.received.remove(&id) {
            Some(Received::Unconfirmed) => {
                self.respond(id, AckKind::Complete, PublishAckReason::Success);
            }
            state => self.write(Packet::PublishComplete(packet::release(id, state.is_some()))),
        }
    }
}

pub(super) fn is_refusal(reason: PublishAckReason) -> bool {
    u8::from(reason) >= 0x80
}
