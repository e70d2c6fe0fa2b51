//! A minimal AMQP client: handshake, synchronous methods and socket I/O.
//!
//! Each client has its own thread and single-threaded runtime. The caller repeatedly fills
//! [`Client::output`], calls [`Client::drive_io`] and parses the input from [`Client::buffers`].

use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::basic::AMQPMethod as Basic;
use amq_protocol::protocol::channel::{self, AMQPMethod as Channel};
use amq_protocol::protocol::connection::{self, AMQPMethod as Connection};
use amq_protocol::types::{AMQPValue, FieldTable};
use amq_protocol::uri::AMQPUri;
use amqp_codec::frame::{self, Frame, FrameKind};
use amqp_codec::method;
use anyhow::{Context as _, Result, anyhow, bail};
use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use crate::options::Options;
use crate::transport::{self, Stream};

/// Holds several maximum-size frames, or a full socket buffer.
const READ_BUFFER_BYTES: usize = 1 << 20;
/// The largest frame size to negotiate.
const FRAME_MAX: u32 = 131_072;
/// How often an idle client wakes up to check heartbeats and stop flags. With hundreds of clients,
/// a shorter interval takes significant CPU time away from the broker.
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for connecting and for each synchronous method.
const RPC_TIMEOUT: Duration = Duration::from_secs(30);

/// The channel that every client uses.
pub const CHANNEL: u16 = 1;

/// An AMQP connection with one channel.
#[derive(Debug)]
pub struct Client {
    stream: Box<dyn Stream>,
    input: Vec<u8>,
    start: usize,
    end: usize,
    /// Bytes to be written by [`Client::drive_io`].
    pub output: BytesMut,
    /// Negotiated; never 0.
    pub frame_max: u32,
    heartbeat: Option<Duration>,
    sent_at: Instant,
    received_at: Instant,
    tick: Pin<Box<Sleep>>,
    /// The broker's product name and version.
    pub server_version: String,
    /// The reason from `connection.blocked`, while the connection is blocked.
    pub blocked: Option<String>,
}

/// The result of [`Client::on_method`].
#[derive(Debug)]
pub enum BrokerEvent {
    /// `connection.blocked` or `unblocked`; [`Client::blocked`] has changed.
    Blocked,
    /// `basic.return`; its content follows.
    Returned,
    /// Anything else.
    Other(AMQPClass),
}

impl Client {
    /// Connects, authenticates and opens [`CHANNEL`].
    ///
    /// # Errors
    /// Returns an error if the URI is invalid, or if connecting or the handshake fails.
    pub async fn connect(uri: &str, name: &str, options: &Options) -> Result<Self> {
        let uri: AMQPUri = uri.parse().map_err(|error| anyhow!("bad URI {uri:?}: {error}"))?;
        let (host, port) = (&uri.authority.host, uri.authority.port);
        let stream = tokio::time::timeout(RPC_TIMEOUT, transport::connect(&uri, options.insecure))
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .with_context(|| format!("cannot connect to {host}:{port}"))?;
        let mut client = Self {
            stream,
            input: vec![0; READ_BUFFER_BYTES],
            start: 0,
            end: 0,
            output: BytesMut::new(),
            frame_max: FRAME_MAX,
            heartbeat: None,
            sent_at: Instant::now(),
            received_at: Instant::now(),
            tick: Box::pin(tokio::time::sleep(TICK_INTERVAL)),
            server_version: String::new(),
            blocked: None,
        };
        client.output.extend_from_slice(&frame::PROTOCOL_HEADER);
        client.handshake(&uri, name, options.heartbeat).await?;
        client.call(CHANNEL, AMQPClass::Channel(Channel::Open(channel::Open {}))).await?;
        Ok(client)
    }

    async fn handshake(&mut self, uri: &AMQPUri, name: &str, heartbeat: Option<u16>) -> Result<()> {
        let AMQPClass::Connection(Connection::Start(start)) = self.receive_method(0).await? else {
            bail!("expected connection.start from the broker");
        };
        let text = |key: &str| match start.server_properties.inner().get(key) {
            Some(AMQPValue::LongString(text)) => text.to_string(),
            _ => "?".to_owned(),
        };
        // Leveret reports its product as RabbitMQ, because some clients enable features by that
        // name.
        self.server_version = match text("leveret_version").as_str() {
            "?" => format!("{} {}", text("product"), text("version")),
            version => format!("Leveret {version}"),
        };
        let user = &uri.authority.userinfo;
        let start_ok = connection::StartOk {
            client_properties: client_properties(name),
            mechanism: "PLAIN".into(),
            response: format!("\0{}\0{}", user.username, user.password).into_bytes().into(),
            locale: "en_US".into(),
        };
        let reply = self.call(0, AMQPClass::Connection(Connection::StartOk(start_ok))).await?;
        let AMQPClass::Connection(Connection::Tune(tune)) = reply else {
            bail!("expected connection.tune from the broker");
        };
        let heartbeat = heartbeat.unwrap_or(tune.heartbeat);
        if tune.frame_max != 0 {
            self.frame_max = tune.frame_max.min(FRAME_MAX);
        }
        let tune_ok = connection::TuneOk {
            channel_max: tune.channel_max,
            frame_max: self.frame_max,
            heartbeat,
        };
        self.send(0, &AMQPClass::Connection(Connection::TuneOk(tune_ok)));
        self.heartbeat = (heartbeat > 0).then(|| Duration::from_secs(heartbeat.into()));
        let open = connection::Open { virtual_host: uri.vhost.as_str().into() };
        self.call(0, AMQPClass::Connection(Connection::Open(open))).await?;
        Ok(())
    }

    /// Appends a method to the output.
    pub fn send(&mut self, channel: u16, class: &AMQPClass) {
        method::write_method(&mut self.output, channel, class);
    }

    /// Sends a method and waits for the next method on the same channel.
    ///
    /// # Errors
    /// Returns an error on timeout or if the broker closes the channel or connection.
    pub async fn call(&mut self, channel: u16, class: AMQPClass) -> Result<AMQPClass> {
        self.send(channel, &class);
        self.receive_method(channel).await
    }

    async fn receive_method(&mut self, channel: u16) -> Result<AMQPClass> {
        let deadline = Instant::now() + RPC_TIMEOUT;
        loop {
            while let Some(frame) = self.next_frame()? {
                if frame.kind == FrameKind::Method
                    && let BrokerEvent::Other(class) = self.on_method(&frame.payload)?
                    && frame.channel == channel
                {
                    return Ok(class);
                }
            }
            if Instant::now() > deadline {
                bail!("no response from the broker within {} s", RPC_TIMEOUT.as_secs());
            }
            self.drive_io().await?;
        }
    }

    /// Parses a method and handles close, cancel and blocked notifications.
    ///
    /// # Errors
    /// Returns an error if the method is malformed, closes the channel or connection, or cancels
    /// the consumer.
    pub fn on_method(&mut self, payload: &[u8]) -> Result<BrokerEvent> {
        match method::parse(payload)? {
            AMQPClass::Connection(Connection::Close(close)) => {
                bail!("the broker closed the connection: {} {}", close.reply_code, close.reply_text)
            }
            AMQPClass::Channel(Channel::Close(close)) => {
                bail!("the broker closed the channel: {} {}", close.reply_code, close.reply_text)
            }
            AMQPClass::Basic(Basic::Cancel(cancel)) => {
                bail!("the broker cancelled consumer {}", cancel.consumer_tag)
            }
            AMQPClass::Connection(Connection::Blocked(blocked)) => {
                self.blocked = Some(blocked.reason.to_string());
                Ok(BrokerEvent::Blocked)
            }
            AMQPClass::Connection(Connection::Unblocked(_)) => {
                self.blocked = None;
                Ok(BrokerEvent::Blocked)
            }
            AMQPClass::Basic(Basic::Return(_)) => Ok(BrokerEvent::Returned),
            other => Ok(BrokerEvent::Other(other)),
        }
    }

    /// Borrows the unread input and the output buffer together. See [`Client::advance`].
    pub fn buffers(&mut self) -> (&[u8], &mut BytesMut) {
        (&self.input[self.start..self.end], &mut self.output)
    }

    /// Takes the next complete frame. Copies the payload, so avoid it on hot paths.
    fn next_frame(&mut self) -> Result<Option<Frame>> {
        let input = &self.input[self.start..self.end];
        let Some(frame) = frame::peek(input, self.frame_max)? else { return Ok(None) };
        self.start += frame.len();
        let payload = frame.payload.to_vec().into();
        Ok(Some(Frame { kind: frame.kind, channel: frame.channel, payload }))
    }

    /// Removes `count` bytes from the front of the input.
    pub fn advance(&mut self, count: usize) {
        self.start += count;
    }

    /// Waits until bytes are sent or received, or the next tick is due. Cancel safe.
    ///
    /// # Errors
    /// Returns an error if the connection is lost or the broker misses two heartbeats.
    pub async fn drive_io(&mut self) -> Result<()> {
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
        } else if self.end == self.input.len() {
            self.input.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        let (mut sent, mut received, mut ticked) = (0, None, false);
        std::future::poll_fn(|context| {
            if !self.output.is_empty() {
                let stream = Pin::new(&mut self.stream);
                if let Poll::Ready(count) = stream.poll_write(context, &self.output) {
                    sent = count?;
                }
            }
            // TLS buffers the records that did not fit the socket.
            if let Poll::Ready(flushed) = Pin::new(&mut self.stream).poll_flush(context) {
                flushed?;
            }
            let mut free = ReadBuf::new(&mut self.input[self.end..]);
            if let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(context, &mut free) {
                read?;
                received = Some(free.filled().len());
            }
            ticked = self.tick.as_mut().poll(context).is_ready();
            if sent == 0 && received.is_none() && !ticked {
                return Poll::Pending;
            }
            Poll::Ready(std::io::Result::Ok(()))
        })
        .await
        .context("connection lost")?;
        if sent > 0 {
            self.output.advance(sent);
            self.sent_at = Instant::now();
        }
        match received {
            Some(0) => bail!("the broker closed the socket without connection.close"),
            Some(count) => {
                self.end += count;
                self.received_at = Instant::now();
            }
            None => {}
        }
        if ticked {
            self.tick.as_mut().reset(tokio::time::Instant::now() + TICK_INTERVAL);
            self.check_heartbeat()?;
        }
        Ok(())
    }

    fn check_heartbeat(&mut self) -> Result<()> {
        let Some(interval) = self.heartbeat else { return Ok(()) };
        if self.output.is_empty() && self.sent_at.elapsed() >= interval / 2 {
            self.output.extend_from_slice(&frame::HEARTBEAT);
        }
        let silence = self.received_at.elapsed();
        if silence > interval * 2 + Duration::from_secs(1) {
            let seconds = silence.as_secs();
            bail!("missed heartbeats: nothing received from the broker for {seconds} s");
        }
        Ok(())
    }

    /// Closes the connection cleanly. Errors caused by earlier methods arrive before `close-ok`, so
    /// they are reported here.
    ///
    /// # Errors
    /// Returns an error if the broker closes the channel or connection first. I/O errors are
    /// ignored.
    pub async fn close(mut self) -> Result<()> {
        let close =
            connection::Close { reply_code: 200, reply_text: "done".into(), ..Default::default() };
        self.send(0, &AMQPClass::Connection(Connection::Close(close)));
        let deadline = Instant::now() + Duration::from_secs(5);
        while Instant::now() < deadline {
            while let Some(Frame { kind, payload, .. }) = self.next_frame()? {
                match method::ids(&payload) {
                    Some((10, 51)) if kind == FrameKind::Method => return Ok(()),
                    Some((10, 50) | (20, 40)) if kind == FrameKind::Method => {
                        self.on_method(&payload)?;
                    }
                    _ => {}
                }
            }
            if self.drive_io().await.is_err() {
                break;
            }
        }
        Ok(())
    }
}

fn client_properties(name: &str) -> FieldTable {
    let text = |text: &str| AMQPValue::LongString(text.into());
    let mut capabilities = FieldTable::default();
    for capability in [
        "publisher_confirms",
        "basic.nack",
        "consumer_cancel_notify",
        "connection.blocked",
        "authentication_failure_close",
    ] {
        capabilities.insert(capability.into(), AMQPValue::Boolean(true));
    }
    let mut properties = FieldTable::default();
    properties.insert("product".into(), text("leveret-perf"));
    properties.insert("version".into(), text(env!("CARGO_PKG_VERSION")));
    properties.insert("platform".into(), text("Rust"));
    properties.insert("connection_name".into(), text(name));
    properties.insert("capabilities".into(), AMQPValue::FieldTable(capabilities));
    properties
}
