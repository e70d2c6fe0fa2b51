//! Converts between `PUBLISH` packets and stored messages.
//!
//! Properties with an AMQP 0.9.1 equivalent are stored as in RabbitMQ. The rest travels in `x-mqtt-`
//! headers, each only if it is needed. Any publisher can set those, so they are validated on the way
//! out.

use std::collections::BTreeSet;
use std::hash::Hasher as _;
use std::num::{NonZeroU16, NonZeroU32};

use bytes::BufMut;
use client_api::request::{Publish, PublishOptions};
use connection_driver::protocol::{CHANNEL, Core};
use message::mqtt::{CORRELATION_DATA, RESPONSE_KEY, TOPIC_HEADER};
use message::properties::{MessageExt as _, Properties};
use message::table::{self, Value};
use model::message::Message;
use model::{mqtt, varint};
use rmqtt_codec::types;
use rmqtt_codec::v5::{DisconnectReasonCode as Reason, PublishProperties, QoS};

use crate::history::Tag;
use crate::packet::{self, Failure, PUBLISH, Version, property, put_string, take_string};

const QOS: &str = "x-mqtt-qos";
/// The fields of a [`Tag`], as one hexadecimal number.
const TAG: &str = "x-mqtt-tag";
const RETAIN: &str = "x-mqtt-retain";
const UTF8_PAYLOAD: &str = "x-mqtt-utf8";
/// The publisher, if it has a subscription with No Local.
const CLIENT_ID: &str = "x-mqtt-client-id";
/// All user properties as pairs of MQTT strings, if the other headers cannot represent them.
const USER_PROPERTIES: &str = "x-mqtt-user-properties";
/// The response topic, if its routing key does not preserve it.
const RESPONSE_TOPIC: &str = "x-mqtt-response-topic";

const TRUE: Value<'_> = Value { tag: b't', bytes: &[1] };

/// Whether a header reaches MQTT subscribers as a user property. The broker adds `x-` headers.
fn is_plain_header(name: &str) -> bool {
    !name.starts_with("x-") && !matches!(name, "CC" | "BCC") && name.len() <= 255
}

/// Whether a user property becomes a header, so that `x-delay` works, for example.
fn may_be_header(name: &str) -> bool {
    is_plain_header(name)
        || (name.starts_with("x-")
            && name.len() <= 255
            && !name.starts_with("x-mqtt-")
            && !matches!(name, RESPONSE_KEY | CORRELATION_DATA))
}

/// Converts a `PUBLISH` whose topic alias is resolved. `client_id` is given for No Local.
pub(crate) fn to_publish(
    packet: &types::Publish,
    exchange: &str,
    client_id: Option<&str>,
    tag: Option<Tag>,
    core: &Core,
) -> Result<Publish, Failure> {
    let (topic, none) = (&*packet.topic, PublishProperties::default());
    let source = packet.properties.as_ref().unwrap_or(&none);
    packet::check_strings(
        &source.user_properties,
        source.content_type.as_deref().into_iter().chain([topic]),
    )?;
    if !mqtt::is_valid_topic(topic) || topic.len() > 255 {
        let text = "a topic must have 1 to 255 bytes, and no wildcards";
        return Err(Failure::new(Reason::TopicNameInvalid, text));
    }
    let mut headers = user_headers(source)?;
    let mut add = |name, value: Option<Value<'_>>| {
        if let Some(value) = value {
            table::append(&mut headers, name, value);
        }
    };
    let response_topic = source.response_topic.as_deref();
    let response_key = response_topic.map(mqtt::routing_key);
    let correlation = source.correlation_data.as_deref();
    let correlation_id =
        correlation.filter(|data| data.len() <= 255 && Value::string(data).as_text().is_some());
    add(TOPIC_HEADER, text(Some(topic).filter(|topic| topic.contains('.'))));
    add(QOS, (packet.qos == QoS::ExactlyOnce).then_some(Value { tag: b'b', bytes: &[2] }));
    let tag = tag.map(|it| format!("{:x}{:04x}{:016x}", it.publisher, it.unfinished, it.key));
    add(TAG, text(tag.as_deref()));
    add(RETAIN, packet.retain.then_some(TRUE));
    add(UTF8_PAYLOAD, source.is_utf8_payload.then_some(TRUE));
    add(CLIENT_ID, text(client_id));
    add(RESPONSE_KEY, text(response_key.as_deref()));
    add(RESPONSE_TOPIC, text(response_topic.filter(|topic| topic.contains('.'))));
    add(
        CORRELATION_DATA,
        correlation.filter(|_| correlation_id.is_none()).map(|bytes| Value { tag: b'x', bytes }),
    );
    // The queues accept a time to live of at most ten years.
    let expiry =
        source.message_expiry_interval.filter(|seconds| seconds.get() <= 10 * 365 * 86_400);
    let expiration = expiry.map(|seconds| format!("{seconds}000"));
    let properties = Properties {
        content_type: source.content_type.as_deref().map(str::as_bytes),
        headers: (!headers.is_empty()).then_some(&headers),
        delivery_mode: Some(if packet.qos == QoS::AtMostOnce { 1 } else { 2 }),
        correlation_id,
        expiration: expiration.as_deref().map(str::as_bytes),
        timestamp: expiry.map(|_| core.timers.wall_time() / 1000),
        ..Properties::default()
    };
    let message = core.limits.build_message(
        exchange,
        &mqtt::routing_key(topic),
        &properties,
        &packet.payload,
    );
    let message = message.map_err(|error| Failure::new(Reason::PacketTooLarge, error.text))?;
    let (retain, alternative_keys) = (packet.retain, mqtt::alternative_keys(topic));
    let options = (retain || !alternative_keys.is_empty()).then(|| {
        Box::new(PublishOptions { retain, alternative_keys, ..PublishOptions::default() })
    });
    Ok(Publish { channel: CHANNEL, confirm: None, mandatory: false, message, options })
}

fn text(text: Option<&str>) -> Option<Value<'_>> {
    text.map(|text| Value::string(text.as_bytes()))
}

/// Validates the properties, and returns the headers for the user properties.
fn user_headers(source: &PublishProperties) -> Result<Vec<u8>, Failure> {
    if source.response_topic.as_deref().is_some_and(|topic| !mqtt::is_valid_topic(topic)) {
        return Err(Failure::protocol_error("the response topic is invalid"));
    }
    if !source.subscription_ids.is_empty() {
        return Err(Failure::protocol_error(
            "a client may not publish with a subscription identifier",
        ));
    }
    let pairs = &source.user_properties;
    let (mut headers, mut names, mut is_exact) = (Vec::new(), BTreeSet::new(), true);
    for (name, value) in pairs {
        let is_new = may_be_header(name) && names.insert(name);
        if is_new {
            table::append(&mut headers, name, Value::string(value.as_bytes()));
        }
        is_exact &= is_new && is_plain_header(name);
    }
    if !is_exact {
        let mut bytes = Vec::new();
        for text in pairs.iter().flat_map(|(name, value)| [name, value]) {
            put_string(&mut bytes, text.as_bytes());
        }
        table::append(&mut headers, USER_PROPERTIES, Value { tag: b'x', bytes: &bytes });
    }
    Ok(headers)
}

/// A stored message, as MQTT subscribers see it.
#[derive(Debug)]
pub(crate) struct Outgoing<'a> {
    pub(crate) message: &'a Message,
    properties: Properties<'a>,
    pub(crate) topic: String,
    /// The QoS with which it was published.
    pub(crate) qos: QoS,
}

/// The fields that differ between the deliveries of one message.
#[derive(Debug, Default)]
pub(crate) struct Envelope {
    /// Absent for QoS 0.
    pub(crate) packet_id: Option<(NonZeroU16, QoS)>,
    pub(crate) dup: bool,
    pub(crate) retain: bool,
    pub(crate) subscription_ids: Vec<NonZeroU32>,
}

impl<'a> Outgoing<'a> {
    pub(crate) fn new(message: &'a Message) -> Self {
        let properties = message.properties();
        let qos = match properties.header(QOS).and_then(|value| value.as_integer()) {
            _ if properties.is_transient() => QoS::AtMostOnce,
            Some(2) => QoS::ExactlyOnce,
            _ => QoS::AtLeastOnce,
        };
        Self { message, properties, topic: message::mqtt::topic(message), qos }
    }

    /// The key covers the topic and the payload, so a forged header cannot suppress another message.
    #[expect(clippy::cast_possible_truncation, reason = "selects the bits of each field")]
    pub(crate) fn tag(&self) -> Option<Tag> {
        let header = self.properties.header(TAG)?.bytes;
        let bits = u128::from_str_radix(str::from_utf8(header).ok()?, 16).ok()?;
        #[expect(deprecated, reason = "keys are stored, and `DefaultHasher` may change")]
        let mut hasher = std::hash::SipHasher::new_with_keys(bits as u64, 0);
        for part in [self.topic.as_bytes(), b"\0", self.message.body()] {
            hasher.write(part);
        }
        let key = hasher.finish();
        Some(Tag { key, publisher: (bits >> 80) as u32, unfinished: (bits >> 64) as u16 })
    }

    /// Whether it was published with the RETAIN flag.
    pub(crate) fn is_retained(&self) -> bool {
        self.properties.header(RETAIN) == Some(TRUE)
    }

    pub(crate) fn is_from(&self, client_id: &str) -> bool {
        self.properties.header(CLIENT_ID) == text(Some(client_id))
    }

    /// Writes the packet up to its payload to `out`, which must be empty. The library would copy the
    /// payload, which all subscribers share. Returns the length of the packet, unless no packet can
    /// hold the message.
    pub(crate) fn encode_head(
        &self,
        version: Version,
        envelope: &Envelope,
        (topic, alias): (&str, Option<u16>),
        now_ms: u64,
        out: &mut Vec<u8>,
    ) -> Option<usize> {
        let Envelope { packet_id, dup, retain, .. } = *envelope;
        let mut properties = Vec::new();
        if version == Version::V5 {
            if let Some(alias) = alias {
                properties.push(property::TOPIC_ALIAS);
                properties.put_u16(alias);
            }
            self.put_properties(&mut properties, &envelope.subscription_ids, now_ms);
        }
        let properties_len = if version == Version::V5 {
            properties.len() + length_len(properties.len())
        } else {
            0
        };
        let body_len = self.message.body().len();
        let length = 2 + topic.len() + packet_id.map_or(0, |_| 2) + properties_len + body_len;
        let qos = packet_id.map_or(0, |(_, qos)| qos.value());
        out.push(PUBLISH << 4 | u8::from(dup) << 3 | qos << 1 | u8::from(retain));
        varint::put(out, length as u64);
        put_string(out, topic.as_bytes());
        out.extend(packet_id.iter().flat_map(|(id, _)| id.get().to_be_bytes()));
        if version == Version::V5 {
            varint::put(out, properties.len() as u64);
            out.extend_from_slice(&properties);
        }
        (length <= packet::MAX_LENGTH).then_some(out.len() + body_len)
    }

    fn put_properties(&self, out: &mut Vec<u8>, subscription_ids: &[NonZeroU32], now_ms: u64) {
        let stored = &self.properties;
        for id in subscription_ids {
            out.push(property::SUBSCRIPTION_ID);
            varint::put(out, id.get().into());
        }
        if let Some(seconds) = self.remaining_secs(now_ms) {
            out.push(property::MESSAGE_EXPIRY);
            out.put_u32(seconds);
        }
        if stored.header(UTF8_PAYLOAD) == Some(TRUE) {
            out.extend([property::PAYLOAD_FORMAT, 1]);
        }
        let mut put = |id: u8, strings: &[&[u8]]| {
            let is_valid = |string: &&[u8]| {
                u16::try_from(string.len()).is_ok()
                    && (id == property::CORRELATION_DATA
                        || str::from_utf8(string).is_ok_and(mqtt::is_valid_string))
            };
            if strings.iter().all(is_valid) {
                out.push(id);
                for string in strings {
                    put_string(out, string);
                }
            }
        };
        let as_text = |bytes| Value::string(bytes).as_text();
        if let Some(Value { mut bytes, .. }) = stored.header(USER_PROPERTIES) {
            while let Some((name, value)) = take_string(&mut bytes)
                .and_then(as_text)
                .zip(take_string(&mut bytes).and_then(as_text))
            {
                put(property::USER, &[name.as_bytes(), value.as_bytes()]);
            }
        } else {
            for (name, value) in table::entries(stored.headers.unwrap_or_default()) {
                if let Some(value) =
                    value.as_text().filter(|_| str::from_utf8(name).is_ok_and(is_plain_header))
                {
                    put(property::USER, &[name, value.as_bytes()]);
                }
            }
        }
        let header_text = |name| stored.header(name)?.as_text();
        let response_topic = header_text(RESPONSE_TOPIC)
            .or_else(|| Some(mqtt::topic_of_key(&header_text(RESPONSE_KEY)?).into()));
        if let Some(topic) = response_topic.filter(|topic| mqtt::is_valid_topic(topic)) {
            put(property::RESPONSE_TOPIC, &[topic.as_bytes()]);
        }
        if let Some(data) =
            stored.header(CORRELATION_DATA).map(|value| value.bytes).or(stored.correlation_id)
        {
            put(property::CORRELATION_DATA, &[data]);
        }
        if let Some(content_type) = stored.content_type.and_then(as_text) {
            put(property::CONTENT_TYPE, &[content_type.as_bytes()]);
        }
    }

    /// The lifetime that is left, if the message has one and says when it began.
    fn remaining_secs(&self, now_ms: u64) -> Option<u32> {
        let lifetime_ms: u64 = str::from_utf8(self.properties.expiration?).ok()?.parse().ok()?;
        let age = (now_ms / 1000).saturating_sub(self.properties.timestamp?);
        lifetime_ms.div_ceil(1000).saturating_sub(age).max(1).try_into().ok()
    }
}

/// The number of bytes that [`varint::put`] writes.
fn length_len(length: usize) -> usize {
    1 + length.max(1).ilog2() as usize / 7
}
