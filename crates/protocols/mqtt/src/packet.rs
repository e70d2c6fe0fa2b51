//! Adapts `rmqtt-codec`: the session sees the packets of MQTT 5 whatever the client's version, and
//! only packets that pass the checks which the library leaves out.

use std::num::NonZeroU16;

use bytes::{Buf, BufMut, BytesMut};
use client_api::request::Error;
use model::refusal::{RefusalKind, code};
use model::varint;
use rmqtt_codec::error::DecodeError;
use rmqtt_codec::v3;
use rmqtt_codec::v5::{self, ConnectAckReason, DisconnectReasonCode as Reason, Packet, QoS};
use tokio_util::codec::{Decoder as _, Encoder as _};

pub(crate) const CONNECT: u8 = 1;
pub(crate) const PUBLISH: u8 = 3;
const PUBREL: u8 = 6;
const SUBSCRIBE: u8 = 8;
const UNSUBSCRIBE: u8 = 10;
const PINGREQ: u8 = 12;
pub(crate) const DISCONNECT: u8 = 14;
/// The largest remaining length of a packet.
pub(crate) const MAX_LENGTH: usize = (1 << 28) - 1;

/// Mosquitto's bridges set this bit of the protocol level in MQTT 3.
const BRIDGE: u8 = 0x80;
const CLEAN_START: u8 = 0x02;
const WILL: u8 = 0x04;
const WILL_OPTIONS: u8 = 0x38;
const PASSWORD: u8 = 0x40;
const USER_NAME: u8 = 0x80;

/// The identifiers of the properties of `PUBLISH`.
pub(crate) mod property {
    pub(crate) const PAYLOAD_FORMAT: u8 = 1;
    pub(crate) const MESSAGE_EXPIRY: u8 = 2;
    pub(crate) const CONTENT_TYPE: u8 = 3;
    pub(crate) const RESPONSE_TOPIC: u8 = 8;
    pub(crate) const CORRELATION_DATA: u8 = 9;
    pub(crate) const SUBSCRIPTION_ID: u8 = 11;
    pub(crate) const TOPIC_ALIAS: u8 = 35;
    pub(crate) const USER: u8 = 38;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    V3_1,
    V3_1_1,
    V5,
}

/// Why the server closes a connection.
#[derive(Debug)]
pub(crate) struct Failure {
    /// An MQTT 5 reason code of `DISCONNECT` or, during the handshake, of `CONNACK`.
    pub(crate) code: u8,
    pub(crate) text: String,
}

impl Failure {
    pub(crate) fn new(code: impl Into<u8>, text: impl Into<String>) -> Self {
        Self { code: code.into(), text: text.into() }
    }

    pub(crate) fn malformed(text: impl std::fmt::Display) -> Self {
        Self::new(Reason::MalformedPacket, format!("malformed packet: {text}"))
    }

    pub(crate) fn protocol_error(text: &str) -> Self {
        Self::new(Reason::ProtocolError, format!("protocol error: {text}"))
    }

    /// The packet that reports the failure, if the version has one.
    pub(crate) fn to_packet(&self, version: Version, is_connected: bool) -> Option<Packet> {
        let reason_string = Some(
            self.text.split_at(self.text.floor_char_boundary(1024)).0.replace('\0', "").into(),
        );
        if is_connected {
            let reason = self.code.try_into().unwrap_or(Reason::UnspecifiedError);
            let packet =
                Packet::Disconnect(v5::Disconnect { reason_string, ..v5::Disconnect::new(reason) });
            return (version == Version::V5).then_some(packet);
        }
        let reason_code = self.code.try_into().unwrap_or(ConnectAckReason::ServerUnavailable);
        // Why a login has failed is for the log only.
        Some(Packet::ConnectAck(Box::new(v5::ConnectAck {
            reason_code,
            ..v5::ConnectAck::default()
        })))
    }
}

impl From<&Error> for Failure {
    fn from(error: &Error) -> Self {
        let reason = match (error.code, error.kind) {
            (code::RESOURCE_ERROR, _) | (_, RefusalKind::LimitReached) => Reason::QuotaExceeded,
            (code::ACCESS_REFUSED | code::NOT_ALLOWED, _) => Reason::NotAuthorized,
            (code::RESOURCE_LOCKED, _) => Reason::SessionTakenOver,
            (code::CONNECTION_FORCED, _) => Reason::AdministrativeAction,
            _ => Reason::ImplementationSpecificError,
        };
        Self::new(reason, &error.text)
    }
}

/// The fixed header of a packet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Header {
    pub(crate) kind: u8,
    body_start: usize,
    /// The length of the whole packet.
    pub(crate) len: usize,
}

impl Header {
    pub(crate) fn peek(input: &[u8]) -> Result<Option<Self>, Failure> {
        let Some((first, mut rest)) = input.split_first() else { return Ok(None) };
        match take_length(&mut rest) {
            Some(length) => {
                let body_start = input.len() - rest.len();
                Ok(Some(Self { kind: first >> 4, body_start, len: body_start + length }))
            }
            None if input.len() < 5 => Ok(None),
            None => Err(Failure::malformed("the remaining length has more than four bytes")),
        }
    }
}

/// The packet ID and the DUP flag, if `input` starts with a `PUBLISH` with QoS 2.
#[inline]
pub(crate) fn peek_exactly_once(input: &[u8]) -> Option<(NonZeroU16, bool)> {
    let first = input.first().filter(|byte| *byte & 0xf6 == PUBLISH << 4 | 0x04)?;
    let header = Header::peek(input).ok()??;
    let mut body = input.get(header.body_start..header.len)?;
    take_string(&mut body)?;
    Some((NonZeroU16::new(body.try_get_u16().ok()?)?, first & 0x08 != 0))
}

fn take_length(bytes: &mut &[u8]) -> Option<usize> {
    let mut length = 0;
    for shift in [0, 7, 14, 21] {
        let byte = bytes.try_get_u8().ok()?;
        length |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(length);
        }
    }
    None
}

pub(crate) fn take_string<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = bytes.try_get_u16().ok()?;
    bytes.split_off(..usize::from(length))
}

/// Appends a string or binary data, cut off at 65,535 bytes.
pub(crate) fn put_string(out: &mut Vec<u8>, bytes: &[u8]) {
    let length = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
    out.put_u16(length);
    out.put_slice(&bytes[..length.into()]);
}

/// The version that the complete `CONNECT` at the start of `input` asks for, and whether it comes
/// from a bridge.
pub(crate) fn version(header: Header, input: &[u8]) -> Result<(Version, bool), Failure> {
    let mut body = &input[header.body_start..header.len];
    match (take_string(&mut body), body.first()) {
        (Some(b"MQIsdp"), Some(level @ (3 | 0x83))) => Ok((Version::V3_1, level & BRIDGE != 0)),
        (Some(b"MQTT"), Some(level @ (4 | 0x84))) => Ok((Version::V3_1_1, level & BRIDGE != 0)),
        (Some(b"MQTT"), Some(5)) => Ok((Version::V5, false)),
        (Some(b"MQTT" | b"MQIsdp"), Some(level)) => {
            let text = format!("protocol level {level} is not supported");
            Err(Failure::new(ConnectAckReason::UnsupportedProtocolVersion, text))
        }
        _ => Err(Failure::malformed("the protocol name is not MQTT")),
    }
}

/// Removes the complete packet at the start of `input`.
pub(crate) fn decode(
    version: Version,
    header: Header,
    input: &mut BytesMut,
    max_properties_len: u32,
) -> Result<Packet, Failure> {
    let is_empty = header.len == header.body_start;
    if version == Version::V3_1 && matches!(header.kind, PUBREL | SUBSCRIBE | UNSUBSCRIBE) {
        // That version sets DUP when it resends these.
        input[0] &= !0x08;
    }
    match header.kind {
        CONNECT => return decode_connect(version, header, &mut input.split_to(header.len)),
        PUBLISH if input[0] & 0x0e == 0x08 => {
            return Err(Failure::malformed("DUP is set with QoS 0"));
        }
        PUBLISH if version == Version::V5 => {
            let properties = find_properties(header, input).unwrap_or_default();
            // Decoded properties take many times their size.
            if properties.len() > max_properties_len as usize {
                let text = format!("the properties of a message exceed {max_properties_len} bytes");
                return Err(Failure::new(Reason::PacketTooLarge, text));
            }
            extend_zero_expiry(properties);
        }
        SUBSCRIBE
            if has_reserved_options(version, &input[header.body_start..header.len])
                == Some(true) =>
        {
            return Err(Failure::malformed("reserved bits of the subscription options are set"));
        }
        PINGREQ if !is_empty => return Err(Failure::malformed("PINGREQ has a payload")),
        DISCONNECT if !is_empty && version != Version::V5 => {
            return Err(Failure::malformed("DISCONNECT has a payload"));
        }
        _ => {}
    }
    decode_unchecked(version, input)
}

fn decode_unchecked(version: Version, input: &mut BytesMut) -> Result<Packet, Failure> {
    let packet = match version {
        Version::V5 => v5::Codec::default().decode(input).map(|it| it.map(|(packet, _)| packet)),
        _ => {
            v3::Codec::default().decode(input).map(|it| it.and_then(|(packet, _)| upgrade(packet)))
        }
    };
    let packet = packet.map_err(|error| match error {
        DecodeError::InvalidClientId => {
            Failure::new(ConnectAckReason::ClientIdentifierNotValid, "a session needs a client ID")
        }
        error => Failure::malformed(error),
    })?;
    packet.ok_or_else(|| Failure::protocol_error("only a server may send this packet"))
}

fn decode_connect(
    version: Version,
    header: Header,
    packet: &mut BytesMut,
) -> Result<Packet, Failure> {
    let flags_at = header.body_start + if version == Version::V3_1 { 9 } else { 7 };
    let flags = *packet.get(flags_at).ok_or_else(|| Failure::malformed("CONNECT is truncated"))?;
    packet[flags_at - 1] &= !BRIDGE;
    if flags & WILL == 0 && flags & WILL_OPTIONS != 0 {
        return Err(Failure::malformed("will flags are set without a will"));
    }
    if version != Version::V5 && flags & (USER_NAME | PASSWORD) == PASSWORD {
        return Err(Failure::malformed("a password is given without a user name"));
    }
    if version == Version::V5 {
        // The library demands this flag with an empty client ID, but MQTT 5 does not.
        packet[flags_at] |= CLEAN_START;
    }
    // The library ignores bytes after the last field, in which case a shorter packet is valid too.
    let mut shorter = vec![packet[0]];
    varint::put(&mut shorter, (header.len - header.body_start - 1) as u64);
    shorter.extend_from_slice(&packet[header.body_start..header.len - 1]);
    if decode_unchecked(version, &mut shorter[..].into()).is_ok() {
        return Err(Failure::malformed("CONNECT has bytes after its last field"));
    }
    let mut decoded = decode_unchecked(version, packet)?;
    if let Packet::Connect(connect) = &mut decoded {
        connect.clean_start = flags & CLEAN_START != 0;
    }
    Ok(decoded)
}

fn has_reserved_options(version: Version, mut body: &[u8]) -> Option<bool> {
    body.split_off(..2)?;
    let reserved = if version == Version::V5 {
        let length = take_length(&mut body)?;
        body.split_off(..length)?;
        0xc0
    } else {
        0xfc
    };
    Some(
        std::iter::from_fn(|| take_string(&mut body).and(body.try_get_u8().ok()))
            .any(|options| options & reserved != 0),
    )
}

/// The encoded properties of a `PUBLISH`.
fn find_properties(header: Header, packet: &mut [u8]) -> Option<&mut [u8]> {
    let mut rest = &packet[header.body_start..header.len];
    take_string(&mut rest)?;
    rest.split_off(..if packet[0] & 0x06 == 0 { 0 } else { 2 })?;
    let length = take_length(&mut rest)?;
    let start = header.len - rest.len();
    packet[start..header.len].get_mut(..length)
}

/// Turns a Message Expiry Interval of 0, which the library refuses, into one second.
fn extend_zero_expiry(all: &mut [u8]) -> Option<()> {
    let mut properties = &*all;
    loop {
        match properties.try_get_u8().ok()? {
            property::MESSAGE_EXPIRY => break,
            property::PAYLOAD_FORMAT => properties.split_off(..1)?,
            property::TOPIC_ALIAS => properties.split_off(..2)?,
            property::USER => take_string(&mut properties).and(take_string(&mut properties))?,
            _ => take_string(&mut properties)?,
        };
    }
    let last_byte = properties.starts_with(&[0; 4]).then(|| all.len() - properties.len() + 3)?;
    all[last_byte] = 1;
    Some(())
}

/// Refuses control characters, which the library accepts.
pub(crate) fn check_strings<'a>(
    properties: &'a v5::UserProperties,
    others: impl IntoIterator<Item = &'a str>,
) -> Result<(), Failure> {
    let mut strings = properties.iter().flat_map(|(name, value)| [&**name, &**value]).chain(others);
    if !strings.all(model::mqtt::is_valid_string) {
        return Err(Failure::malformed("a string contains a control character or noncharacter"));
    }
    Ok(())
}

pub(crate) fn ack(packet_id: NonZeroU16, reason_code: v5::PublishAckReason) -> v5::PublishAck {
    v5::PublishAck { packet_id, reason_code, properties: Vec::new(), reason_string: None }
}

/// The content of `PUBREL` or `PUBCOMP`.
pub(crate) fn release(packet_id: NonZeroU16, is_known: bool) -> v5::PublishAck2 {
    use v5::PublishAck2Reason::{PacketIdNotFound, Success};
    let reason_code = if is_known { Success } else { PacketIdNotFound };
    v5::PublishAck2 { packet_id, reason_code, properties: Vec::new(), reason_string: None }
}

/// The MQTT 5 form of a packet from a client.
fn upgrade(packet: v3::Packet) -> Option<Packet> {
    let success = v5::PublishAckReason::Success;
    Some(match packet {
        v3::Packet::Connect(connect) => {
            let v3::Connect {
                clean_session,
                keep_alive,
                last_will,
                client_id,
                username,
                password,
                ..
            } = *connect;
            let last_will =
                last_will.map(|v3::LastWill { qos, retain, topic, message }| v5::LastWill {
                    qos,
                    retain,
                    topic,
                    message,
                    will_delay_interval_sec: None,
                    correlation_data: None,
                    message_expiry_interval: None,
                    content_type: None,
                    user_properties: Vec::new(),
                    is_utf8_payload: None,
                    response_topic: None,
                });
            Packet::Connect(Box::new(v5::Connect {
                clean_start: clean_session,
                session_expiry_interval_secs: if clean_session { 0 } else { u32::MAX },
                keep_alive,
                last_will,
                client_id,
                username,
                password,
                ..v5::Connect::default()
            }))
        }
        v3::Packet::Publish(publish) => Packet::Publish(publish),
        v3::Packet::PublishAck { packet_id } => Packet::PublishAck(ack(packet_id, success)),
        v3::Packet::PublishReceived { packet_id } => {
            Packet::PublishReceived(ack(packet_id, success))
        }
        v3::Packet::PublishRelease { packet_id } => {
            Packet::PublishRelease(release(packet_id, true))
        }
        v3::Packet::PublishComplete { packet_id } => {
            Packet::PublishComplete(release(packet_id, true))
        }
        v3::Packet::Subscribe { packet_id, topic_filters } => {
            let with_options = |(filter, qos)| {
                (filter, v5::SubscriptionOptions { qos, ..v5::SubscriptionOptions::default() })
            };
            let topic_filters = topic_filters.into_iter().map(with_options).collect();
            Packet::Subscribe(v5::Subscribe {
                packet_id,
                id: None,
                user_properties: Vec::new(),
                topic_filters,
            })
        }
        v3::Packet::Unsubscribe { packet_id, topic_filters } => {
            Packet::Unsubscribe(v5::Unsubscribe {
                packet_id,
                user_properties: Vec::new(),
                topic_filters,
            })
        }
        v3::Packet::PingRequest => Packet::PingRequest,
        v3::Packet::Disconnect => {
            Packet::Disconnect(v5::Disconnect::new(Reason::NormalDisconnection))
        }
        _ => return None,
    })
}

/// The MQTT 3 form of a packet from the server, if it has one.
fn downgrade(version: Version, packet: Packet) -> Option<v3::Packet> {
    Some(match packet {
        Packet::ConnectAck(ack) => v3::Packet::ConnectAck(v3::ConnectAck {
            session_present: ack.session_present && version != Version::V3_1,
            return_code: match ack.reason_code {
                ConnectAckReason::Success => v3::ConnectAckReason::ConnectionAccepted,
                ConnectAckReason::UnsupportedProtocolVersion => {
                    v3::ConnectAckReason::UnacceptableProtocolVersion
                }
                ConnectAckReason::ClientIdentifierNotValid => {
                    v3::ConnectAckReason::IdentifierRejected
                }
                ConnectAckReason::BadUserNameOrPassword => {
                    v3::ConnectAckReason::BadUserNameOrPassword
                }
                ConnectAckReason::NotAuthorized => v3::ConnectAckReason::NotAuthorized,
                ConnectAckReason::ServerUnavailable | ConnectAckReason::QuotaExceeded => {
                    v3::ConnectAckReason::ServiceUnavailable
                }
                _ => return None,
            },
        }),
        Packet::PublishAck(ack) => v3::Packet::PublishAck { packet_id: ack.packet_id },
        Packet::PublishReceived(ack) => v3::Packet::PublishReceived { packet_id: ack.packet_id },
        Packet::PublishRelease(ack) => v3::Packet::PublishRelease { packet_id: ack.packet_id },
        Packet::PublishComplete(ack) => v3::Packet::PublishComplete { packet_id: ack.packet_id },
        Packet::SubscribeAck(ack) => {
            let code = |reason| {
                QoS::try_from(u8::from(reason))
                    .map_or(v3::SubscribeReturnCode::Failure, v3::SubscribeReturnCode::Success)
            };
            v3::Packet::SubscribeAck {
                packet_id: ack.packet_id,
                status: ack.status.into_iter().map(code).collect(),
            }
        }
        Packet::UnsubscribeAck(ack) => v3::Packet::UnsubscribeAck { packet_id: ack.packet_id },
        Packet::PingResponse => v3::Packet::PingResponse,
        _ => return None,
    })
}

/// Writes a packet other than `PUBLISH` to the empty `out`, or nothing if the version cannot express it.
pub(crate) fn encode(version: Version, packet: Packet, out: &mut BytesMut) {
    let result = match version {
        Version::V5 => v5::Codec::default().encode(packet, out),
        _ => downgrade(version, packet).map_or(Ok(()), |it| v3::Codec::default().encode(it, out)),
    };
    debug_assert!(result.is_ok(), "{result:?}");
    // An acknowledgement may omit empty properties, and then a reason code of 0.
    if let [0x40..=0x70, length @ 4, _, _, reason, 0] = &mut out[..] {
        *length = if *reason == 0 { 2 } else { 3 };
        let end = 2 + usize::from(*length);
        out.truncate(end);
    }
}
