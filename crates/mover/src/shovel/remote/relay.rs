//! Copies frames between the socket and lapin, and takes incoming messages out of the stream.
//!
//! lapin would buffer deliveries without limit, parse their headers with unlimited recursion, fail
//! on properties that are not UTF-8, and attach a returned message to an arbitrary confirm. After
//! `connection.blocked` it would also stop sending acknowledgements.

use std::io;
use std::time::Duration;

use amqp_codec::content::{ContentHeader, MessageAssembler};
use amqp_codec::frame::{self, FrameKind, FrameRef};
use amqp_codec::method;
use amqp_codec::properties::Properties;
use amqp_codec::publish::Publish;
use bytes::{Buf as _, BytesMut};
use lapin::protocol::{AMQPClass, basic, connection};
use model::message::Message;
use runtime::net::Socket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};

use crate::shovel::endpoint::{DeliveryBudget, EndpointResult, HeldMessage};

/// The largest frame in bytes, which is also RabbitMQ's default.
pub(super) const FRAME_MAX: u32 = 128 << 10;
/// The largest body that RabbitMQ can be configured to accept.
const MAX_BODY_BYTES: u64 = 512 << 20;
const READ_BYTES: usize = 64 << 10;
/// Half of the shortest heartbeat timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// An event that the relay intercepts. Each is sent before lapin sees any later frame.
#[derive(Debug)]
pub(super) enum Incoming {
    Delivery {
        tag: u64,
        message: HeldMessage,
    },
    /// The [`fingerprint`] of a message that the broker could not route.
    Returned(u32),
    /// `connection.blocked` with its reason, or `connection.unblocked`.
    Blocked(Option<String>),
}

/// Stops a source from reading further deliveries while its budget has no room.
#[derive(Debug)]
pub(super) struct Throttle {
    pub(super) budget: DeliveryBudget,
    /// While this is false the source discards deliveries, so reading continues. Otherwise the
    /// reply to `basic.cancel` could not arrive.
    pub(super) is_subscribed: watch::Receiver<bool>,
}

impl Throttle {
    fn is_open(&self) -> bool {
        self.budget.has_room() || !*self.is_subscribed.borrow()
    }

    async fn wait_for_change(&mut self) {
        tokio::select! {
            () = self.budget.wait_for_room() => {}
            Ok(()) = self.is_subscribed.changed() => {}
        }
    }
}

/// A checksum that a message and its return share. Brokers may change the properties.
pub(super) fn fingerprint(message: &Message) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(message.route());
    hasher.update(message.body());
    hasher.finalize()
}

/// Runs until the broker or lapin closes its end. A destination has no `throttle`.
pub(super) async fn run(
    socket: Box<dyn Socket>,
    pipe: DuplexStream,
    throttle: Option<Throttle>,
    incoming: &mpsc::UnboundedSender<Incoming>,
) -> EndpointResult {
    let (from_broker, mut to_broker) = tokio::io::split(socket);
    let (mut from_client, to_client) = tokio::io::split(pipe);
    let incoming = incoming.clone();
    let reader = Reader { to_client, throttle, incoming, content: None, kept_alive_at: None };
    let result = tokio::select! {
        result = reader.run(from_broker) => result,
        result = tokio::io::copy(&mut from_client, &mut to_broker) => result.map(drop),
    };
    match result.as_ref().map_err(io::Error::kind) {
        // lapin has ended, or the broker has disconnected without a TLS `close_notify`.
        Err(io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof) => Ok(()),
        _ => result.map_err(|error| error.to_string()),
    }
}

/// Handles the frames that the broker sends.
struct Reader {
    to_client: WriteHalf<DuplexStream>,
    throttle: Option<Throttle>,
    incoming: mpsc::UnboundedSender<Incoming>,
    content: Option<Content>,
    kept_alive_at: Option<Instant>,
}

/// A message whose frames are arriving.
struct Content {
    /// `None` for a returned message.
    tag: Option<u64>,
    /// An empty message with the exchange and routing key.
    route: Message,
    /// Set by the header frame.
    assembler: Option<MessageAssembler>,
}

impl Reader {
    async fn run(mut self, mut socket: ReadHalf<Box<dyn Socket>>) -> io::Result<()> {
        let mut buffer = BytesMut::new();
        loop {
            // The frame error is left out because it quotes the data, which may be anything.
            while let Some(frame) = frame::peek(&buffer, FRAME_MAX)
                .map_err(|_| invalid("data that is not AMQP 0.9.1; check the scheme and port"))?
            {
                let length = frame.len();
                if self.intercept(frame).await? {
                    self.keep_alive().await?;
                } else {
                    self.to_client.write_all(&buffer[..length]).await?;
                }
                buffer.advance(length);
            }
            buffer.reserve(READ_BYTES);
            if socket.read_buf(&mut buffer).await? == 0 {
                return Ok(());
            }
        }
    }

    /// Returns `false` if the frame is for lapin.
    async fn intercept(&mut self, frame: FrameRef<'_>) -> io::Result<bool> {
        match frame.kind {
            FrameKind::Heartbeat => return Ok(false),
            FrameKind::Header | FrameKind::Body => return self.on_content(frame).map(|()| true),
            FrameKind::Method => {}
        }
        // Parsing also protects lapin from deeply nested tables.
        let method = method::parse(frame.payload)
            .map_err(|error| invalid(&format!("an invalid method: {error}")))?;
        let (tag, exchange, routing_key) = match method {
            AMQPClass::Basic(basic::AMQPMethod::Deliver(deliver)) => {
                (Some(deliver.delivery_tag), deliver.exchange, deliver.routing_key)
            }
            AMQPClass::Basic(basic::AMQPMethod::Return(returned)) => {
                (None, returned.exchange, returned.routing_key)
            }
            AMQPClass::Connection(connection::AMQPMethod::Blocked(blocked)) => {
                self.emit(Incoming::Blocked(Some(blocked.reason.to_string())));
                return Ok(true);
            }
            AMQPClass::Connection(connection::AMQPMethod::Unblocked(_)) => {
                self.emit(Incoming::Blocked(None));
                return Ok(true);
            }
            _ => return Ok(false),
        };
        let route = Message::from_parts(exchange.as_str(), routing_key.as_str(), &[], &[]);
        if self.content.replace(Content { tag, route, assembler: None }).is_some() {
            return Err(invalid("an incomplete message"));
        }
        while let Some(throttle) = &mut self.throttle
            && !throttle.is_open()
        {
            timeout(KEEPALIVE_INTERVAL, throttle.wait_for_change()).await.unwrap_or_default();
            self.keep_alive().await?;
        }
        Ok(true)
    }

    fn on_content(&mut self, frame: FrameRef<'_>) -> io::Result<()> {
        let unexpected = || invalid("an unexpected content frame");
        let Content { tag, route, assembler } = self.content.take().ok_or_else(unexpected)?;
        let assembler = match (frame.kind, assembler) {
            (FrameKind::Header, None) => start_message(&route, frame.payload)?,
            (FrameKind::Body, Some(mut assembler)) => {
                assembler.push(frame.payload).map_err(|_| unexpected())?;
                assembler
            }
            _ => return Err(unexpected()),
        };
        if !assembler.is_complete() {
            self.content = Some(Content { tag, route, assembler: Some(assembler) });
            return Ok(());
        }
        let message = assembler.finish();
        self.emit(match (tag, &self.throttle) {
            (None, _) => Incoming::Returned(fingerprint(&message)),
            (Some(tag), Some(throttle)) => {
                Incoming::Delivery { tag, message: throttle.budget.hold(message) }
            }
            (Some(_), None) => return Err(unexpected()),
        });
        Ok(())
    }

    fn emit(&self, incoming: Incoming) {
        drop(self.incoming.send(incoming));
    }

    /// Sends lapin heartbeats in place of the frames that it does not see, so that it does not
    /// consider the broker dead.
    async fn keep_alive(&mut self) -> io::Result<()> {
        if self.kept_alive_at.is_none_or(|at| at.elapsed() >= KEEPALIVE_INTERVAL) {
            self.kept_alive_at = Some(Instant::now());
            self.to_client.write_all(&frame::HEARTBEAT).await?;
        }
        Ok(())
    }
}

fn start_message(route: &Message, header: &[u8]) -> io::Result<MessageAssembler> {
    let header = ContentHeader::parse(header).map_err(|_| invalid("a truncated content header"))?;
    if header.body_size > MAX_BODY_BYTES {
        return Err(invalid("a message that is larger than 512 MiB"));
    }
    Properties::parse(header.properties)
        .map_err(|error| invalid(&format!("a message with invalid properties: {error}")))?;
    let publish = Publish {
        route: route.route(),
        exchange: route.exchange(),
        routing_key: route.routing_key(),
        mandatory: false,
        immediate: false,
    };
    Ok(MessageAssembler::new(&publish, &header))
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the broker sent {what}"))
}

#[cfg(test)]
mod tests {
    use memory_budget::Pool;

    use super::*;

    /// A `correlation_id` that is not UTF-8.
    const PROPERTIES: &[u8] = &[0x04, 0, 1, 0xff];

    fn encode_frame(kind: FrameKind, parts: &[&[u8]]) -> Vec<u8> {
        let payload = parts.concat();
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&[kind as u8, 0, 1][..], &length[..], &payload[..], &[frame::END][..]].concat()
    }

    fn encode_delivery(tag: u64) -> Vec<u8> {
        let method: [&[u8]; 3] = [&[0, 60, 0, 60, 1, b'c'], &tag.to_be_bytes(), &[0, 0, 1, b'q']];
        let header: [&[u8]; 3] = [&[0, 60, 0, 0], &1_u64.to_be_bytes(), PROPERTIES];
        [
            encode_frame(FrameKind::Method, &method),
            encode_frame(FrameKind::Header, &header),
            encode_frame(FrameKind::Body, &[b"x"]),
        ]
        .concat()
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_budget_stops_deliveries_until_the_source_unsubscribes() {
        let (mut broker, socket) = tokio::io::duplex(1024);
        let (mut client, pipe) = tokio::io::duplex(1024);
        let (subscription, is_subscribed) = watch::channel(true);
        let throttle = Throttle { budget: DeliveryBudget::new(Pool::new(1)), is_subscribed };
        let (sender, mut incoming) = mpsc::unbounded_channel();
        let relay =
            tokio::spawn(async move { run(Box::new(socket), pipe, Some(throttle), &sender).await });
        broker.write_all(&[encode_delivery(1), encode_delivery(2)].concat()).await.unwrap();

        let Some(Incoming::Delivery { tag: 1, message: first }) = incoming.recv().await else {
            panic!("expected the first delivery");
        };
        assert_eq!((first.message.properties(), first.message.body()), (PROPERTIES, &b"x"[..]));
        let mut heartbeats = [0; 24];
        client.read_exact(&mut heartbeats).await.unwrap();
        assert_eq!(heartbeats.to_vec(), frame::HEARTBEAT.repeat(3));
        assert!(incoming.is_empty());

        subscription.send_replace(false);
        assert!(matches!(incoming.recv().await, Some(Incoming::Delivery { tag: 2, .. })));
        drop(broker);
        assert_eq!(relay.await.unwrap(), Ok(()));
    }
}
