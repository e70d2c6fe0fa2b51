//! Opening and closing connections and channels.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use super::{Client, ClientError, ClientResult, Event, METHOD};
use crate::codec::{Reader, Table, Writer};
use crate::table;
use crate::wait::DEFAULT_TIMEOUT;

/// The AMQP 0.9.1 protocol header.
pub const PROTOCOL_HEADER: &[u8; 8] = b"AMQP\x00\x00\x09\x01";

/// Parameters of the connection handshake.
#[derive(Debug, Clone)]
pub struct ConnectOptions {
    pub address: SocketAddr,
    pub user: String,
    pub password: String,
    pub vhost: String,
    /// `PLAIN` or `AMQPLAIN`.
    pub mechanism: String,
    /// Overrides the SASL response derived from the mechanism and the credentials.
    pub response: Option<Vec<u8>>,
    /// Sent in `tune-ok`; `None` accepts the broker's proposal.
    pub frame_max: Option<u32>,
    /// Sent in `tune-ok`; `None` accepts the broker's proposal.
    pub channel_max: Option<u16>,
    /// Heartbeat timeout in seconds. Defaults to 0 so that slow tests are not disconnected.
    pub heartbeat: u16,
    /// Client properties; the usual capabilities by default.
    pub properties: Table,
    /// How long to wait for each reply.
    pub timeout: Duration,
}

impl ConnectOptions {
    /// Returns options for `guest` on `/`, with the capabilities of a modern client.
    pub fn new(address: SocketAddr) -> Self {
        let capabilities = table! {
            "publisher_confirms" => true,
            "exchange_exchange_bindings" => true,
            "basic.nack" => true,
            "consumer_cancel_notify" => true,
            "connection.blocked" => true,
            "authentication_failure_close" => true,
        };
        Self {
            address,
            user: "guest".into(),
            password: "guest".into(),
            vhost: "/".into(),
            mechanism: "PLAIN".into(),
            response: None,
            frame_max: None,
            channel_max: None,
            heartbeat: 0,
            properties: table! { "product" => "e2e", "capabilities" => capabilities },
            timeout: DEFAULT_TIMEOUT,
        }
    }

    #[must_use]
    pub fn login(mut self, user: &str, password: &str) -> Self {
        user.clone_into(&mut self.user);
        password.clone_into(&mut self.password);
        self
    }

    #[must_use]
    pub fn vhost(mut self, vhost: &str) -> Self {
        vhost.clone_into(&mut self.vhost);
        self
    }

    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    #[must_use]
    pub fn without_capabilities(mut self) -> Self {
        self.properties = table! { "product" => "e2e" };
        self
    }

    /// Opens the connection.
    pub fn connect(&self) -> ClientResult<Client> {
        Client::connect(self)
    }

    fn sasl_response(&self) -> Vec<u8> {
        if let Some(response) = &self.response {
            return response.clone();
        }
        if self.mechanism == "AMQPLAIN" {
            let login =
                table! { "LOGIN" => self.user.as_str(), "PASSWORD" => self.password.as_str() };
            // AMQPLAIN uses a table without the length prefix.
            return Writer::default().table(&login).0.split_off(4);
        }
        format!("\0{}\0{}", self.user, self.password).into_bytes()
    }
}

impl Client {
    /// Opens the socket without sending anything.
    pub fn connect_raw(address: SocketAddr) -> ClientResult<Self> {
        let stream = TcpStream::connect_timeout(&address, Duration::from_secs(5))
            .map_err(|_| ClientError::Disconnected)?;
        stream.set_nodelay(true).map_err(|_| ClientError::Disconnected)?;
        stream
            .set_write_timeout(Some(Duration::from_mins(20)))
            .map_err(|_| ClientError::Disconnected)?;
        Ok(Self::from_stream(stream))
    }

    /// Runs the handshake up to `connection.tune` without replying to it. Returns the client and
    /// the proposed `(channel_max, frame_max, heartbeat)`.
    pub fn connect_until_tune(options: &ConnectOptions) -> ClientResult<(Self, (u16, u32, u16))> {
        let mut client = Self::connect_raw(options.address)?;
        client.timeout = options.timeout;
        client.write(PROTOCOL_HEADER)?;
        let start = client.await_event(0, |event| event.id == (10, 10))?;
        let mut reader = Reader(&start.arguments);
        reader.u16()?;
        client.server_properties = reader.table()?;
        let start_ok = Writer::method(10, 11)
            .table(&options.properties)
            .short_str(&options.mechanism)
            .long_str(options.sasl_response())
            .short_str("en_US");
        let tune = client.call(0, &start_ok, (10, 30))?;
        let mut reader = Reader(&tune.arguments);
        let limits = (reader.u16()?, reader.u32()?, reader.u16()?);
        Ok((client, limits))
    }

    /// Opens a connection.
    pub fn connect(options: &ConnectOptions) -> ClientResult<Self> {
        let (mut client, (channel_max, frame_max, _)) = Self::connect_until_tune(options)?;
        let frame_max = options.frame_max.unwrap_or(frame_max);
        client.frame_max = if frame_max == 0 { 131_072 } else { frame_max };
        let tune_ok = Writer::method(10, 31)
            .u16(options.channel_max.unwrap_or(channel_max))
            .u32(frame_max)
            .u16(options.heartbeat);
        client.send(0, &tune_ok)?;
        let open = Writer::method(10, 40).short_str(&options.vhost).short_str("").u8(0);
        client.call(0, &open, (10, 41))?;
        Ok(client)
    }

    /// Sends `connection.close` and waits for `close-ok`.
    pub fn close(mut self) -> ClientResult<()> {
        let close = Writer::method(10, 50).u16(200).short_str("bye").u16(0).u16(0);
        self.call(0, &close, (10, 51)).map(drop)
    }

    pub fn open_channel(&mut self, channel: u16) -> ClientResult<()> {
        self.call(channel, &Writer::method(20, 10).short_str(""), (20, 11)).map(drop)
    }

    /// Closes a channel and waits for `close-ok`.
    pub fn close_channel(&mut self, channel: u16) -> ClientResult<()> {
        let close = Writer::method(20, 40).u16(200).short_str("bye").u16(0).u16(0);
        self.call(channel, &close, (20, 41)).map(drop)
    }

    /// Replies to `channel.close`, for tests that disable `auto_close_ok`.
    pub fn send_channel_close_ok(&mut self, channel: u16) -> ClientResult<()> {
        self.write(&Writer::method(20, 41).frame(METHOD, channel))
    }

    /// Waits for `connection.blocked` and returns the reason.
    pub fn await_blocked(&mut self) -> ClientResult<String> {
        let event = self.await_event(0, |event| event.id == (10, 60))?;
        Ok(Reader(&event.arguments).short_str()?)
    }

    /// Waits for `connection.unblocked`.
    pub fn await_unblocked(&mut self) -> ClientResult<Event> {
        self.await_event(0, |event| event.id == (10, 61))
    }

    /// Sends `connection.update-secret` and waits for the reply.
    pub fn update_secret(&mut self, secret: &str, reason: &str) -> ClientResult<()> {
        let update = Writer::method(10, 70).long_str(secret).short_str(reason);
        self.call(0, &update, (10, 71)).map(drop)
    }

    /// Waits until the broker closes the connection, and returns the close reason if it sent one.
    pub fn await_close(&mut self) -> ClientError {
        let deadline = Instant::now() + self.timeout;
        loop {
            if let Err(failure) = self.process_next_frame(deadline) {
                return match &self.failure {
                    Some(ClientError::Disconnected) | None => failure,
                    Some(recorded) => recorded.clone(),
                };
            }
            if let Some(failure @ ClientError::Connection { .. }) = &self.failure {
                return failure.clone();
            }
        }
    }
}
