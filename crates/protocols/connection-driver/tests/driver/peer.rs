//! A client of any protocol, over a plain stream or WebSocket.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use client_api::mailbox::Mailbox;
use connection_driver::driver::{Connection, serve};
use connection_driver::websocket::WebSocketConfig;
use runtime::memory::MemoryBudget;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use crate::broker::{BrokerState, EchoBroker};
use crate::driver::ServerHandle;
use crate::protocols::{Protocol, Received};

/// The key is the example of RFC 6455. The empty line is missing.
pub(crate) const UPGRADE: &str = "GET /ws HTTP/1.1\r\nConnection: keep-alive, Upgrade\r\n\
    Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Protocol: mqtt, v12.stomp, amqp\r\n";

/// The first bytes of unfragmented WebSocket frames.
pub(crate) const TEXT: u8 = 0x81;
pub(crate) const BINARY: u8 = 0x82;
pub(crate) const CLOSE: u8 = 0x88;

/// A protocol and its transport.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Variant {
    pub(crate) protocol: Protocol,
    pub(crate) is_websocket: bool,
}

/// Prints each variant, so that the output of a failed test names it.
pub(crate) fn variants() -> impl Iterator<Item = Variant> {
    [Protocol::Amqp, Protocol::Amqp10, Protocol::Stomp, Protocol::Mqtt3, Protocol::Mqtt5]
        .into_iter()
        .flat_map(|protocol| [false, true].map(|is_websocket| Variant { protocol, is_websocket }))
        .filter(|it| !(it.protocol == Protocol::Amqp && it.is_websocket))
        .inspect(|variant| eprintln!("{variant:?}"))
}

impl Variant {
    pub(crate) fn websocket(self) -> Option<WebSocketConfig> {
        let subprotocol = match self.protocol {
            Protocol::Amqp | Protocol::Amqp10 => amqp10::SUBPROTOCOL,
            Protocol::Stomp => stomp::SUBPROTOCOL,
            Protocol::Mqtt3 | Protocol::Mqtt5 => mqtt::SUBPROTOCOL,
        };
        let config = WebSocketConfig { subprotocol, path: "/ws".into(), allow_origins: Vec::new() };
        self.is_websocket.then_some(config)
    }

    pub(crate) fn connection(self, shared: &Arc<BrokerState>, memory: &MemoryBudget) -> Connection {
        let mailbox = Mailbox::new();
        let broker = Box::new(EchoBroker::new(Arc::clone(shared), mailbox.clone()));
        Connection {
            alternative: None,
            broker,
            mailbox,
            session: self.protocol.session(),
            memory: memory.clone(),
        }
    }

    /// Serves a connection over a pipe of `capacity` bytes.
    pub(crate) fn start(self, capacity: usize, memory: &MemoryBudget) -> (Peer, ServerHandle) {
        let (client, mut stream) = tokio::io::duplex(capacity);
        let shared = Arc::default();
        let connection = self.connection(&shared, memory);
        let mailbox = connection.mailbox.clone();
        let task = tokio::spawn(async move {
            let websocket = match self.websocket() {
                Some(config) => Some(config.accept(&mut stream).await.unwrap()),
                None => None,
            };
            serve(stream, websocket, connection, None).await
        });
        (Peer::new(self, client), ServerHandle { shared, mailbox, task })
    }

    pub(crate) async fn connect_with(self, memory: &MemoryBudget) -> (Peer, ServerHandle) {
        let (mut peer, server) = self.start(4096, memory);
        peer.upgrade("").await;
        peer.call(&self.protocol.login()).await;
        (peer, server)
    }

    pub(crate) async fn connect(self) -> (Peer, ServerHandle) {
        self.connect_with(&MemoryBudget::default()).await
    }

    pub(crate) async fn subscribe(self) -> (Peer, ServerHandle) {
        let (mut peer, server) = self.connect().await;
        peer.call(&self.protocol.subscribe()).await;
        (peer, server)
    }
}

/// A masked WebSocket frame.
pub(crate) fn websocket_frame(first: u8, payload: &[u8]) -> Vec<u8> {
    const MASK: [u8; 4] = [0x11, 0x22, 0x44, 0x88];
    let mut frame = match payload.len() {
        length @ ..126 => vec![first, 0x80 | length as u8],
        length @ ..0x1_0000 => [&[first, 0xfe][..], &(length as u16).to_be_bytes()].concat(),
        length => [&[first, 0xff][..], &(length as u64).to_be_bytes()].concat(),
    };
    frame.extend(MASK);
    frame.extend(payload.iter().enumerate().map(|(index, byte)| byte ^ MASK[index % 4]));
    frame
}

pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

pub(crate) struct Peer {
    variant: Variant,
    pub(crate) stream: Box<dyn Stream>,
    /// What was read, and the part of that which has no WebSocket framing any more.
    raw: BytesMut,
    input: BytesMut,
    body: (Vec<u8>, usize),
}

impl Peer {
    pub(crate) fn new(variant: Variant, stream: impl Stream + 'static) -> Self {
        let (raw, input, body) = Default::default();
        Self { variant, stream: Box::new(stream), raw, input, body }
    }

    /// Performs the WebSocket handshake with these further headers, if the variant has one.
    pub(crate) async fn upgrade(&mut self, headers: &str) {
        if self.variant.is_websocket {
            self.write(format!("{UPGRADE}{headers}\r\n").as_bytes()).await;
            self.read_upgrade_response().await;
        }
    }

    pub(crate) async fn read_upgrade_response(&mut self) {
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            response.push(self.stream.read_u8().await.unwrap());
        }
        assert!(response.starts_with(b"HTTP/1.1 101 "));
    }

    pub(crate) async fn write(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
        self.stream.flush().await.unwrap();
    }

    fn wrap(&self, frames: &[u8]) -> Vec<u8> {
        if self.variant.is_websocket { websocket_frame(BINARY, frames) } else { frames.to_vec() }
    }

    pub(crate) async fn send(&mut self, frames: &[u8]) {
        let bytes = self.wrap(frames);
        self.write(&bytes).await;
    }

    pub(crate) async fn call(&mut self, frames: &[u8]) {
        self.send(frames).await;
        assert_eq!(self.next().await, Received::Ready);
    }

    pub(crate) async fn publish(&mut self, number: u8, size: usize) {
        self.send(&self.variant.protocol.publish(number, size)).await;
    }

    /// The first `length` bytes that a publish puts on the stream.
    pub(crate) fn start_of_publish(&self, size: usize, length: usize) -> Vec<u8> {
        self.wrap(&self.variant.protocol.publish(1, size))[..length].to_vec()
    }

    /// Returns `None` at the end of the stream.
    async fn fill(&mut self) -> Option<()> {
        self.raw.reserve(4096);
        let read = timeout(Duration::from_secs(100), self.stream.read_buf(&mut self.raw)).await;
        (read.expect("the server is silent").unwrap() > 0).then_some(())
    }

    /// The first byte and the payload of the next WebSocket frame.
    pub(crate) async fn next_websocket_frame(&mut self) -> Option<(u8, Vec<u8>)> {
        loop {
            let mut rest = &self.raw[..];
            let length = match rest.try_get_u16().map(|start| start as u8) {
                Ok(126) => rest.try_get_u16().map(usize::from),
                Ok(127) => rest.try_get_u64().map(|length| length as usize),
                length => length.map(usize::from),
            };
            if let Some(payload) = length.ok().and_then(|length| rest.split_off(..length)) {
                let (frame, length) =
                    ((self.raw[0], payload.to_vec()), self.raw.len() - rest.len());
                self.raw.advance(length);
                return Some(frame);
            }
            self.fill().await?;
        }
    }

    pub(crate) async fn next_frame(&mut self) -> Received {
        loop {
            if let Some(received) = self.variant.protocol.parse(&mut self.input, &mut self.body) {
                return received;
            }
            if self.variant.is_websocket {
                assert!(self.input.is_empty(), "each frame is one WebSocket message");
                match self.next_websocket_frame().await {
                    Some((TEXT | BINARY, payload)) => self.input.extend_from_slice(&payload),
                    Some((CLOSE, _)) => return Received::Closed,
                    other => panic!("unexpected WebSocket frame {other:?}"),
                }
            } else if self.fill().await.is_some() {
                self.input.extend_from_slice(&self.raw.split());
            } else {
                return Received::Closed;
            }
        }
    }

    /// Skips heartbeats, and frames that other protocols do not have.
    pub(crate) async fn next(&mut self) -> Received {
        for _ in 0..1000 {
            match self.next_frame().await {
                Received::Heartbeat | Received::Other => {}
                received => return received,
            }
        }
        panic!("the server sends only heartbeats");
    }

    /// Lets a minute pass while a publish waits. Only AMQP 1.0 is read meanwhile, and must show signs of life.
    pub(crate) async fn wait_while_blocked(&mut self) {
        for _ in 0..6 {
            tokio::time::sleep(Duration::from_secs(10)).await;
            if self.variant.protocol == Protocol::Amqp10 {
                self.send(Protocol::Amqp10.heartbeat()).await;
            }
        }
    }

    pub(crate) async fn expect_silence(&mut self) {
        assert_eq!(timeout(Duration::from_secs(1), self.next()).await.ok(), None);
    }

    /// Skips deliveries up to the error of AMQP, STOMP, MQTT 5 or AMQP 1.0. With an empty one, and in
    /// MQTT 3.1.1, the connection is closed without an error.
    pub(crate) async fn expect_error(&mut self, [amqp, stomp, mqtt, amqp10]: [&str; 4]) {
        let expected = match [amqp, stomp, "", mqtt, amqp10][self.variant.protocol as usize] {
            "" => Received::Closed,
            error => Received::Error(error.to_owned()),
        };
        let mut received = self.next().await;
        while matches!(received, Received::Delivery(_)) {
            received = self.next().await;
        }
        assert_eq!(received, expected);
    }
}
