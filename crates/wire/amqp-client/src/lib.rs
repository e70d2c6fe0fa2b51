//! A small AMQP 0.9.1 client with one channel, for links and the load generator.
//!
//! It has no task of its own. The caller repeatedly fills [`Client::output`], awaits
//! [`Client::drive_io`] and takes events from [`Client::input`]. The broker is not trusted: whatever
//! it sends passes through a read buffer of fixed size. Methods are costly to parse, so a caller
//! yields after each one that it has not requested.

mod decoder;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::channel::{self, AMQPMethod as Channel};
use amq_protocol::protocol::connection::{self, AMQPMethod as Connection};
use amq_protocol::types::{AMQPValue, FieldTable};
use amqp_codec::output::OutputBuffer;
use amqp_codec::{frame, method};
use bytes::Buf as _;
use runtime::net::Socket;
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};
use tokio::time::{Instant, Sleep};

pub use self::decoder::{Decoder, Delivery, Event, Start};

/// The number of the client's channel.
pub const CHANNEL: u16 = 1;
/// The frame sizes to negotiate: the protocol's minimum, and RabbitMQ's default.
const FRAME_MAX_RANGE: (u32, u32) = (4096, 128 << 10);
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a client cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// `object` is `channel` or `connection`.
    #[error("the broker closed the {object}: {code} {text}")]
    Closed { object: &'static str, code: u16, text: String },
    #[error("the broker cancelled the consumer; its queue was deleted or is unavailable")]
    Cancelled,
    #[error("the broker sent {0}")]
    Protocol(&'static str),
    #[error("the broker has not responded for {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("the connection was lost: {0}")]
    Io(#[from] io::Error),
}

impl Error {
    /// The broker has sent something that was not requested.
    pub const UNSOLICITED: Self = Self::Protocol("an unexpected method");
    const NOT_AMQP: Self = Self::Protocol("data that is not AMQP 0.9.1; check the scheme and port");
}

/// How a client logs in and uses its socket.
#[derive(Clone, Copy)]
#[expect(missing_debug_implementations, reason = "contains a password")]
pub struct Options<'a> {
    /// Shown in the broker's list of connections.
    pub name: &'a str,
    /// At most 255 bytes.
    pub vhost: &'a str,
    /// The user name and password, or `None` to log in with the client certificate.
    pub credentials: Option<(&'a str, &'a str)>,
    /// The heartbeat timeout in seconds. 0 disables it, and `None` accepts the broker's.
    pub heartbeat: Option<u16>,
    pub read_buffer_bytes: usize,
    /// How often [`Client::drive_io`] returns while idle. At most half the heartbeat timeout.
    pub tick: Duration,
}

/// An open connection with one channel.
#[derive(Debug)]
pub struct Client {
    pub input: Decoder,
    pub output: OutputBuffer,
    /// The negotiated size of the largest frame to send.
    pub frame_max: u32,
    /// The product name and version that the broker reports, with `?` for a missing part.
    pub server_version: String,
    /// The name that the broker reports for its cluster, or an empty one.
    pub cluster_name: String,
    socket: Box<dyn Socket>,
    read_since_yield: usize,
    heartbeat: Duration,
    sent_at: Instant,
    received_at: Instant,
    tick: Duration,
    next_tick: Pin<Box<Sleep>>,
}

impl Client {
    /// Logs in on a connected `socket` and opens the channel.
    ///
    /// # Errors
    /// Fails like [`Self::call`].
    pub async fn open(socket: Box<dyn Socket>, options: Options<'_>) -> Result<Self, Error> {
        let mut client = Self {
            input: Decoder::new(options.read_buffer_bytes),
            output: OutputBuffer::new(),
            frame_max: FRAME_MAX_RANGE.1,
            server_version: String::new(),
            cluster_name: String::new(),
            socket,
            read_since_yield: 0,
            heartbeat: Duration::ZERO,
            sent_at: Instant::now(),
            received_at: Instant::now(),
            tick: options.tick,
            next_tick: Box::pin(tokio::time::sleep(options.tick)),
        };
        client.output.tail().extend_from_slice(&frame::PROTOCOL_HEADER);
        let AMQPClass::Connection(Connection::Start(start)) = client.reply(false).await? else {
            return Err(Error::UNSOLICITED);
        };
        client.server_version = server_version(&start.server_properties);
        client.cluster_name = text(&start.server_properties, "cluster_name").unwrap_or_default();
        // Nested values take far more memory than on the wire, so they are not kept while waiting.
        drop(start);
        let (mechanism, response) = match options.credentials {
            Some((user, password)) => ("PLAIN", format!("\0{user}\0{password}")),
            None => ("EXTERNAL", String::new()),
        };
        let start_ok = connection::StartOk {
            client_properties: client_properties(options.name),
            mechanism: mechanism.into(),
            response: response.into_bytes().into(),
            locale: "en_US".into(),
        };
        let reply = client.call(AMQPClass::Connection(Connection::StartOk(start_ok))).await?;
        let AMQPClass::Connection(Connection::Tune(tune)) = reply else {
            return Err(Error::UNSOLICITED);
        };
        if tune.frame_max != 0 {
            client.frame_max = tune.frame_max.clamp(FRAME_MAX_RANGE.0, FRAME_MAX_RANGE.1);
        }
        let heartbeat = options.heartbeat.unwrap_or(tune.heartbeat);
        client.heartbeat = Duration::from_secs(heartbeat.into());
        let (channel_max, frame_max) = (tune.channel_max, client.frame_max);
        let tune_ok = connection::TuneOk { channel_max, frame_max, heartbeat };
        client.send(&AMQPClass::Connection(Connection::TuneOk(tune_ok)));
        let open = connection::Open { virtual_host: options.vhost.into() };
        client.call(AMQPClass::Connection(Connection::Open(open))).await?;
        client.call(AMQPClass::Channel(Channel::Open(channel::Open {}))).await?;
        Ok(client)
    }

    /// Opens the channel again after the broker has closed it. Not for a channel that has consumed.
    ///
    /// # Errors
    /// Fails like [`Self::call`].
    pub async fn reopen_channel(&mut self) -> Result<(), Error> {
        self.send(&AMQPClass::Channel(Channel::CloseOk(channel::CloseOk {})));
        self.call(AMQPClass::Channel(Channel::Open(channel::Open {}))).await.map(drop)
    }

    /// Appends a method to the output.
    pub fn send(&mut self, method: &AMQPClass) {
        let channel = if matches!(method, AMQPClass::Connection(_)) { 0 } else { CHANNEL };
        method::write_method(self.output.tail(), channel, method);
    }

    /// Sends a method and returns the reply.
    ///
    /// # Errors
    /// Fails like [`Decoder::next_event`] and [`Self::drive_io`], if a message or a confirm arrives
    /// first, and after 30 seconds.
    pub async fn call(&mut self, method: AMQPClass) -> Result<AMQPClass, Error> {
        self.send(&method);
        self.reply(false).await
    }

    async fn reply(&mut self, is_closing: bool) -> Result<AMQPClass, Error> {
        let deadline = Instant::now() + REPLY_TIMEOUT;
        while Instant::now() < deadline {
            match self.input.next_event()? {
                None => self.drive_io().await?,
                Some(Event::Method(reply @ (AMQPClass::Channel(_) | AMQPClass::Connection(_)))) => {
                    return Ok(reply);
                }
                Some(Event::Method(reply)) if !is_closing => return Ok(reply),
                Some(ignored @ (Event::Method(_) | Event::Blocked)) => {
                    drop(ignored);
                    tokio::task::yield_now().await;
                }
                Some(_) if is_closing => {}
                Some(_) => return Err(Error::UNSOLICITED),
            }
        }
        Err(Error::Timeout(REPLY_TIMEOUT))
    }

    /// Waits until bytes are sent or received, or for the next tick. Cancel safe.
    ///
    /// # Errors
    /// Fails if the connection is lost, or the broker misses two heartbeats.
    pub async fn drive_io(&mut self) -> Result<(), Error> {
        // Tokio's budget counts reads instead of bytes, so a broker that sends without pause would
        // hold the thread for megabytes at a time.
        if self.read_since_yield >= self.input.capacity() {
            self.read_since_yield = 0;
            tokio::task::yield_now().await;
        }
        std::future::poll_fn(|cx| {
            let mut socket = Pin::new(&mut self.socket);
            // Reading comes first, so that a failed write does not hide the broker's reason.
            let mut spare = ReadBuf::new(self.input.spare());
            let is_full = spare.remaining() == 0;
            let has_read = !is_full && socket.as_mut().poll_read(cx, &mut spare)?.is_ready();
            let count = spare.filled().len();
            if has_read && count == 0 {
                return Poll::Ready(Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()));
            }
            self.input.commit(count);
            self.read_since_yield += count;
            let mut has_written = false;
            if !self.output.is_empty() {
                let mut slices = [IoSlice::new(&[]); 16];
                let count = self.output.chunks_vectored(&mut slices);
                match socket.as_mut().poll_write_vectored(cx, &slices[..count]) {
                    Poll::Ready(Ok(count)) => {
                        self.output.advance(count);
                        has_written = true;
                    }
                    Poll::Ready(Err(error)) if !has_read => return Poll::Ready(Err(error.into())),
                    _ => {}
                }
            }
            // TLS buffers the records that did not fit the socket. An error recurs when reading.
            drop(socket.poll_flush(cx));
            let has_ticked = self.next_tick.as_mut().poll(cx).is_ready();
            if !has_read && !has_written && !has_ticked {
                return Poll::Pending;
            }
            let now = Instant::now();
            if has_read || is_full {
                self.received_at = now;
            }
            if has_written {
                self.sent_at = now;
            }
            Poll::Ready(if has_ticked { self.on_tick(now) } else { Ok(()) })
        })
        .await
    }

    fn on_tick(&mut self, now: Instant) -> Result<(), Error> {
        self.next_tick.as_mut().reset(now + self.tick);
        if self.heartbeat.is_zero() {
            return Ok(());
        }
        if self.output.is_empty() && now - self.sent_at >= self.heartbeat / 2 {
            self.output.tail().extend_from_slice(&frame::HEARTBEAT);
        }
        let silence = now - self.received_at;
        if silence > self.heartbeat * 2 + self.tick { Err(Error::Timeout(silence)) } else { Ok(()) }
    }

    /// Closes the channel and the connection, and discards the messages that still arrive. Success
    /// shows that the broker has processed everything that was sent.
    ///
    /// # Errors
    /// Fails like [`Self::call`], also for an earlier method that has no reply.
    pub async fn close(mut self) -> Result<(), Error> {
        let close = channel::Close { reply_code: 200, ..Default::default() };
        self.send(&AMQPClass::Channel(Channel::Close(close)));
        self.reply(true).await?;
        let close = connection::Close { reply_code: 200, ..Default::default() };
        self.send(&AMQPClass::Connection(Connection::Close(close)));
        self.reply(true).await.map(drop)
    }
}

/// Returns the start of a property that is text.
fn text(properties: &FieldTable, key: &str) -> Option<String> {
    Some(format!("{:.255}", properties.inner().get(key)?.as_long_string()?.to_string()))
}

fn server_version(properties: &FieldTable) -> String {
    let text = |key: &str| text(properties, key);
    // Leveret reports its product as RabbitMQ, because some clients enable features by that name.
    if let Some(version) = text("leveret_version") {
        return format!("Leveret {version}");
    }
    ["product", "version"].map(|key| text(key).unwrap_or_else(|| "?".to_owned())).join(" ")
}

fn client_properties(name: &str) -> FieldTable {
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
    properties.insert("capabilities".into(), AMQPValue::FieldTable(capabilities));
    let version = env!("CARGO_PKG_VERSION");
    for (key, text) in [("product", "Leveret"), ("version", version), ("connection_name", name)] {
        properties.insert(key.into(), AMQPValue::LongString(text.into()));
    }
    properties
}

#[cfg(test)]
mod tests {
    use amqp_codec::deliver::{self, Deliver};
    use model::message::Message;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    /// Opens a client on a broker that sends `script` and then stays silent.
    async fn open_error(mut script: OutputBuffer) -> Error {
        let (mut broker, socket) = tokio::io::duplex(1 << 20);
        broker.write_all_buf(&mut script).await.unwrap();
        let options = Options {
            name: "test",
            vhost: "/",
            credentials: None,
            heartbeat: Some(1),
            read_buffer_bytes: 0,
            tick: Duration::from_millis(500),
        };
        Client::open(Box::new(socket), options).await.unwrap_err()
    }

    #[tokio::test(start_paused = true)]
    async fn flooded_client_yields_after_each_read_buffer_and_unrequested_method() {
        let heartbeats =
            frame::HEARTBEAT.repeat(Decoder::new(0).capacity() / frame::HEARTBEAT.len());
        let unblocked = AMQPClass::Connection(Connection::Unblocked(<_>::default()));
        let mut script = OutputBuffer::new();
        for _ in 0..32 {
            script.tail().extend_from_slice(&heartbeats);
            method::write_method(script.tail(), 0, &unblocked);
        }
        script.tail().extend_from_slice(b"not a frame");
        let (mut open, mut polls) = (Box::pin(open_error(script)), 0);
        let counted = std::future::poll_fn(|cx| {
            polls += 1;
            open.as_mut().poll(cx)
        });
        assert!(matches!(counted.await, Error::Protocol(_)));
        // A read falls short of a buffer if a partial frame remains, so a turn can take two reads.
        assert!(polls >= 32 + 16, "{polls}");
    }

    #[tokio::test(start_paused = true)]
    async fn silence_and_unsolicited_messages_end_the_handshake() {
        assert!(matches!(open_error(OutputBuffer::new()).await, Error::Timeout(REPLY_TIMEOUT)));

        let mut script = OutputBuffer::new();
        for method in [Connection::Start(<_>::default()), Connection::Tune(<_>::default())] {
            method::write_method(script.tail(), 0, &AMQPClass::Connection(method));
        }
        assert!(matches!(open_error(script).await, Error::Timeout(after) if after.as_secs() == 3));

        let mut script = OutputBuffer::new();
        let deliver = Deliver { consumer_tag: "c", delivery_tag: 1, redelivered: false };
        let message = Message::from_parts("", "q", &[0, 0], b"");
        deliver::write_deliver(&mut script, CHANNEL, &deliver, &message, 0);
        assert!(matches!(open_error(script).await, Error::Protocol(_)));
    }
}
