//! An asynchronous MQTT 5 and 3.1.1 client.
//!
//! The client has no background task and sends nothing unasked, so a test can stop at any step of
//! an exchange. Packets of both versions are represented by the types of MQTT 5.

use std::collections::VecDeque;
use std::io::{Error, ErrorKind, Result};
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::time::Duration;

pub use rmqtt_codec::types::{Publish, QoS};
pub use rmqtt_codec::v5::{
    self, ConnectAckReason, DisconnectReasonCode, LastWill, Packet, PublishAckReason,
    SubscribeAckReason,
};
use rmqtt_codec::{MqttCodec, MqttPacket, v3};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::bytes::BytesMut;
use tokio_util::codec::{Decoder, Encoder};

use crate::wait::DEFAULT_TIMEOUT;

/// Returns a message without the retain flag or properties.
pub fn message(topic: &str, payload: impl Into<Vec<u8>>, qos: QoS) -> Publish {
    let (topic, payload) = (topic.into(), payload.into().into());
    Publish { dup: false, retain: false, qos, topic, packet_id: None, payload, properties: None }
}

/// Returns a retained message with QoS 1.
pub fn retained(topic: &str, payload: impl Into<Vec<u8>>) -> Publish {
    Publish { retain: true, ..message(topic, payload, QoS::AtLeastOnce) }
}

/// Returns a will with QoS 1 and no delay.
pub fn will(topic: &str, payload: impl Into<Vec<u8>>) -> LastWill {
    LastWill {
        qos: QoS::AtLeastOnce,
        retain: false,
        topic: topic.into(),
        message: payload.into().into(),
        will_delay_interval_sec: None,
        correlation_data: None,
        message_expiry_interval: None,
        content_type: None,
        user_properties: Vec::new(),
        is_utf8_payload: None,
        response_topic: None,
    }
}

/// Connection options. The default is MQTT 5 as `guest`, with a clean start and no keep alive.
#[derive(Debug, Clone)]
pub struct Options {
    pub address: SocketAddr,
    pub connect: v5::Connect,
    /// Whether to use MQTT 3.1.1.
    pub v3: bool,
    /// How long to wait for each packet.
    pub timeout: Duration,
}

impl Options {
    pub fn new(address: SocketAddr, client_id: &str) -> Self {
        let connect = v5::Connect { clean_start: true, ..v5::Connect::default() };
        Self { address, connect: connect.client_id(client_id), v3: false, timeout: DEFAULT_TIMEOUT }
            .login("guest", "guest")
    }

    #[must_use]
    pub fn login(mut self, user: &str, password: &str) -> Self {
        self.connect.username = Some(user.into());
        self.connect.password = Some(password.to_owned().into());
        self
    }

    /// Resumes or creates a session that outlives the connection by `expiry_seconds`.
    #[must_use]
    pub fn session(mut self, expiry_seconds: u32) -> Self {
        self.connect.clean_start = false;
        self.connect.session_expiry_interval_secs = expiry_seconds;
        self
    }

    #[must_use]
    pub fn will(mut self, will: LastWill) -> Self {
        self.connect.last_will = Some(will);
        self
    }

    #[must_use]
    pub fn v3(mut self) -> Self {
        self.v3 = true;
        self
    }

    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Connects. A refusal is an error that names the reason code.
    pub async fn connect(&self) -> Result<Client> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        let codec = if self.v3 {
            MqttCodec::V3(v3::Codec::new(0))
        } else {
            MqttCodec::V5(v5::Codec::new(0, 0))
        };
        let mut client = Client {
            stream,
            codec,
            input: BytesMut::new(),
            skipped: VecDeque::new(),
            last_id: NonZeroU16::MAX,
            session_present: false,
            timeout: self.timeout,
        };
        client.send(Packet::Connect(Box::new(self.connect.clone()))).await?;
        match client.receive().await? {
            Packet::ConnectAck(ack) if ack.reason_code == ConnectAckReason::Success => {
                client.session_present = ack.session_present;
                Ok(client)
            }
            other => Err(unexpected(&other)),
        }
    }
}

/// A connection. Dropping it closes the socket without a DISCONNECT packet.
#[derive(Debug)]
pub struct Client {
    stream: TcpStream,
    codec: MqttCodec,
    input: BytesMut,
    /// Packets that arrived while another was awaited.
    skipped: VecDeque<Packet>,
    last_id: NonZeroU16,
    pub session_present: bool,
    /// How long to wait for each packet.
    pub timeout: Duration,
}

impl Client {
    pub async fn send(&mut self, packet: Packet) -> Result<()> {
        let packet = match self.codec {
            MqttCodec::V3(_) => MqttPacket::V3(to_v3(packet)?),
            _ => MqttPacket::V5(packet),
        };
        let mut output = BytesMut::new();
        self.codec.encode(packet, &mut output).map_err(Error::other)?;
        self.stream.write_all(&output).await
    }

    /// Returns the next packet. Fails with `TimedOut`, or with `UnexpectedEof` or `ConnectionReset`
    /// once the connection is closed. Cancel safe.
    pub async fn receive(&mut self) -> Result<Packet> {
        match self.skipped.pop_front() {
            Some(packet) => Ok(packet),
            None => self.read().await,
        }
    }

    async fn read(&mut self) -> Result<Packet> {
        loop {
            match self.codec.decode(&mut self.input).map_err(Error::other)? {
                Some((MqttPacket::V5(packet), _)) => return Ok(packet),
                Some((MqttPacket::V3(packet), _)) => return from_v3(packet),
                _ => {}
            }
            let read = self.stream.read_buf(&mut self.input);
            if tokio::time::timeout(self.timeout, read).await?? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Returns the first packet that `select` accepts, and keeps the others for later calls. A
    /// DISCONNECT packet is an error. Cancel safe.
    pub async fn receive_if<T>(&mut self, select: impl Fn(&Packet) -> Option<T>) -> Result<T> {
        let found = self.skipped.iter().enumerate().find_map(|(i, p)| Some((i, select(p)?)));
        if let Some((index, value)) = found {
            self.skipped.remove(index);
            return Ok(value);
        }
        loop {
            let packet = self.read().await?;
            if let Some(value) = select(&packet) {
                return Ok(value);
            }
            let error = matches!(packet, Packet::Disconnect(_)).then(|| unexpected(&packet));
            self.skipped.push_back(packet);
            error.map_or(Ok(()), Err)?;
        }
    }

    fn next_id(&mut self) -> NonZeroU16 {
        self.last_id = self.last_id.checked_add(1).unwrap_or(NonZeroU16::MIN);
        self.last_id
    }

    /// Sends a message without waiting, and returns its packet identifier. One is assigned if the
    /// message needs one and has none.
    pub async fn send_publish(&mut self, mut message: Publish) -> Result<Option<NonZeroU16>> {
        if message.qos != QoS::AtMostOnce && message.packet_id.is_none() {
            message.packet_id = Some(self.next_id());
        }
        let id = message.packet_id;
        self.send(Packet::Publish(Box::new(message))).await?;
        Ok(id)
    }

    /// Waits for the PUBACK or PUBREC packet of a message.
    pub async fn await_ack(&mut self, id: NonZeroU16) -> Result<PublishAckReason> {
        self.receive_if(|packet| match packet {
            Packet::PublishAck(ack) | Packet::PublishReceived(ack) if ack.packet_id == id => {
                Some(ack.reason_code)
            }
            _ => None,
        })
        .await
    }

    /// Sends PUBREL and waits for PUBCOMP.
    pub async fn release(&mut self, packet_id: NonZeroU16) -> Result<v5::PublishAck2Reason> {
        self.send(Packet::PublishRelease(ack2(packet_id))).await?;
        self.receive_if(|packet| match packet {
            Packet::PublishComplete(ack) if ack.packet_id == packet_id => Some(ack.reason_code),
            _ => None,
        })
        .await
    }

    /// Publishes a message and completes the exchange that its QoS requires.
    pub async fn publish(&mut self, message: Publish) -> Result<PublishAckReason> {
        let qos = message.qos;
        let Some(id) = self.send_publish(message).await? else {
            return Ok(PublishAckReason::Success);
        };
        let reason = self.await_ack(id).await?;
        if qos == QoS::ExactlyOnce && u8::from(reason) < 0x80 {
            self.release(id).await?;
        }
        Ok(reason)
    }

    /// Subscribes. A refusal is an error that names the reason code.
    pub async fn subscribe(&mut self, filter: &str, qos: QoS) -> Result<()> {
        let options = v5::SubscriptionOptions { qos, ..v5::SubscriptionOptions::default() };
        let subscribe = v5::Subscribe {
            packet_id: self.next_id(),
            id: None,
            user_properties: Vec::new(),
            topic_filters: vec![(filter.into(), options)],
        };
        self.send(Packet::Subscribe(subscribe)).await?;
        let status = |packet: &Packet| match packet {
            Packet::SubscribeAck(ack) => ack.status.first().copied(),
            _ => None,
        };
        match self.receive_if(status).await? {
            reason if u8::from(reason) < 0x80 => Ok(()),
            reason => Err(unexpected(&reason)),
        }
    }

    /// Returns the next message without acknowledging it. Cancel safe.
    pub async fn next_message(&mut self) -> Result<Publish> {
        self.receive_if(|packet| match packet {
            Packet::Publish(message) => Some(Publish::clone(message)),
            _ => None,
        })
        .await
    }

    /// Completes the exchange that the QoS of a received message requires.
    pub async fn acknowledge(&mut self, message: &Publish) -> Result<()> {
        let Some(id) = message.packet_id else { return Ok(()) };
        if message.qos == QoS::AtLeastOnce {
            return self.send(Packet::PublishAck(ack(id))).await;
        }
        self.send(Packet::PublishReceived(ack(id))).await?;
        self.receive_if(|packet| {
            matches!(packet, Packet::PublishRelease(release) if release.packet_id == id)
                .then_some(())
        })
        .await?;
        self.send(Packet::PublishComplete(ack2(id))).await
    }

    /// Returns the next message after acknowledging it.
    pub async fn consume(&mut self) -> Result<Publish> {
        let message = self.next_message().await?;
        self.acknowledge(&message).await?;
        Ok(message)
    }

    /// Sends PINGREQ and waits for PINGRESP.
    pub async fn ping(&mut self) -> Result<()> {
        self.send(Packet::PingRequest).await?;
        self.receive_if(|packet| matches!(packet, Packet::PingResponse).then_some(())).await
    }

    /// Disconnects normally and waits until the broker has closed the connection.
    pub async fn disconnect(mut self) -> Result<()> {
        self.send(Packet::Disconnect(v5::Disconnect::default())).await?;
        self.closed().await.map(drop)
    }

    /// Discards packets until the broker closes the connection. Returns the reason code of its
    /// DISCONNECT packet, if it sent one.
    pub async fn closed(mut self) -> Result<Option<DisconnectReasonCode>> {
        loop {
            match self.receive().await {
                Ok(Packet::Disconnect(packet)) => return Ok(Some(packet.reason_code)),
                Ok(_) => {}
                Err(error) => {
                    return match error.kind() {
                        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => Ok(None),
                        _ => Err(error),
                    };
                }
            }
        }
    }
}

/// Returns the body of a successful PUBACK or PUBREC packet.
pub fn ack(packet_id: NonZeroU16) -> v5::PublishAck {
    v5::PublishAck { packet_id, ..v5::PublishAck::default() }
}

/// Returns the body of a successful PUBREL or PUBCOMP packet.
pub fn ack2(packet_id: NonZeroU16) -> v5::PublishAck2 {
    v5::PublishAck2 { packet_id, ..v5::PublishAck2::default() }
}

fn unexpected(what: &impl std::fmt::Debug) -> Error {
    Error::other(format!("unexpected {what:?}"))
}

fn to_v3(packet: Packet) -> Result<v3::Packet> {
    Ok(match packet {
        Packet::Connect(connect) => v3::Packet::Connect(Box::new(v3::Connect {
            clean_session: connect.clean_start,
            keep_alive: connect.keep_alive,
            last_will: connect.last_will.map(|LastWill { qos, retain, topic, message, .. }| {
                v3::LastWill { qos, retain, topic, message }
            }),
            client_id: connect.client_id,
            username: connect.username,
            password: connect.password,
            ..v3::Connect::default()
        })),
        Packet::Publish(message) => v3::Packet::Publish(message),
        Packet::PublishAck(ack) => v3::Packet::PublishAck { packet_id: ack.packet_id },
        Packet::PublishReceived(ack) => v3::Packet::PublishReceived { packet_id: ack.packet_id },
        Packet::PublishRelease(ack) => v3::Packet::PublishRelease { packet_id: ack.packet_id },
        Packet::PublishComplete(ack) => v3::Packet::PublishComplete { packet_id: ack.packet_id },
        Packet::Subscribe(v5::Subscribe { packet_id, topic_filters, .. }) => {
            let filters = topic_filters.into_iter().map(|(filter, options)| (filter, options.qos));
            v3::Packet::Subscribe { packet_id, topic_filters: filters.collect() }
        }
        Packet::PingRequest => v3::Packet::PingRequest,
        Packet::Disconnect(_) => v3::Packet::Disconnect,
        other => return Err(unexpected(&other)),
    })
}

fn from_v3(packet: v3::Packet) -> Result<Packet> {
    Ok(match packet {
        v3::Packet::ConnectAck(v3::ConnectAck {
            return_code: v3::ConnectAckReason::ConnectionAccepted,
            session_present,
        }) => Packet::ConnectAck(Box::new(v5::ConnectAck {
            session_present,
            ..v5::ConnectAck::default()
        })),
        v3::Packet::Publish(message) => Packet::Publish(message),
        v3::Packet::PublishAck { packet_id } => Packet::PublishAck(ack(packet_id)),
        v3::Packet::PublishReceived { packet_id } => Packet::PublishReceived(ack(packet_id)),
        v3::Packet::PublishRelease { packet_id } => Packet::PublishRelease(ack2(packet_id)),
        v3::Packet::PublishComplete { packet_id } => Packet::PublishComplete(ack2(packet_id)),
        v3::Packet::SubscribeAck { packet_id, status } => {
            let status = status.into_iter().map(|code| match code {
                v3::SubscribeReturnCode::Success(QoS::AtMostOnce) => {
                    SubscribeAckReason::GrantedQos0
                }
                v3::SubscribeReturnCode::Success(QoS::AtLeastOnce) => {
                    SubscribeAckReason::GrantedQos1
                }
                v3::SubscribeReturnCode::Success(QoS::ExactlyOnce) => {
                    SubscribeAckReason::GrantedQos2
                }
                v3::SubscribeReturnCode::Failure => SubscribeAckReason::UnspecifiedError,
            });
            Packet::SubscribeAck(v5::SubscribeAck {
                packet_id,
                properties: Vec::new(),
                reason_string: None,
                status: status.collect(),
            })
        }
        v3::Packet::PingResponse => Packet::PingResponse,
        other => return Err(unexpected(&other)),
    })
}
