//! A blocking, low-level AMQP client.
//!
//! Frames are read only while a call is waiting. Events that the call does not match stay in a
//! per-channel queue (the inbox), in order, so a test can inspect replies, deliveries and confirms
//! in any order.

pub mod basic;
pub mod confirms;
pub mod connect;
pub mod topology;

use std::collections::{BTreeMap, VecDeque};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::codec::{Reader, Writer, frame};
use crate::content::Properties;
use crate::wait::DEFAULT_TIMEOUT;

/// A method frame.
pub const METHOD: u8 = 1;
/// A content header frame.
pub const HEADER: u8 = 2;
/// A content body frame.
pub const BODY: u8 = 3;
/// A heartbeat frame.
pub const HEARTBEAT: u8 = 8;

/// The reason a client call failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientError {
    /// The broker sent `channel.close`.
    Channel {
        code: u16,
        text: String,
        /// Class and method ID of the failing method.
        cause: (u16, u16),
    },
    /// The broker sent `connection.close`.
    Connection {
        code: u16,
        text: String,
        /// Class and method ID of the failing method.
        cause: (u16, u16),
    },
    /// The socket was closed without `connection.close`.
    Disconnected,
    /// The expected event did not arrive in time.
    Timeout,
    /// The received bytes are not valid frames.
    Malformed(String),
}

impl ClientError {
    /// Returns the reply code and text of a channel or connection error.
    pub fn reply(&self) -> Option<(u16, &str)> {
        match self {
            Self::Channel { code, text, .. } | Self::Connection { code, text, .. } => {
                Some((*code, text))
            }
            Self::Disconnected | Self::Timeout | Self::Malformed(_) => None,
        }
    }
}

impl From<crate::codec::Malformed> for ClientError {
    fn from(malformed: crate::codec::Malformed) -> Self {
        Self::Malformed(malformed.to_string())
    }
}

/// The result of a client call.
pub type ClientResult<T> = Result<T, ClientError>;

/// A received method, with its content if any.
#[derive(Debug, Clone, PartialEq)]
pub struct Event {
    /// Class and method ID.
    pub id: (u16, u16),
    /// The encoded arguments, without the IDs.
    pub arguments: Vec<u8>,
    /// Properties and body.
    pub content: Option<(Properties, Vec<u8>)>,
}

/// A raw received frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// 1 method, 2 header, 3 body, 8 heartbeat.
    pub kind: u8,
    pub channel: u16,
    /// Excludes the frame header and the end octet.
    pub payload: Vec<u8>,
}

/// A connection to the broker.
#[derive(Debug)]
pub struct Client {
    stream: TcpStream,
    input: Vec<u8>,
    consumed: usize,
    output: Vec<u8>,
    inbox: BTreeMap<u16, VecDeque<Event>>,
    partial: BTreeMap<u16, (Event, u64)>,
    channel_failures: BTreeMap<u16, ClientError>,
    failure: Option<ClientError>,
    /// How long a call waits for its reply.
    pub timeout: Duration,
    /// Whether to reply to the broker's `close` methods automatically. Defaults to `true`.
    pub auto_close_ok: bool,
    /// The negotiated maximum frame size.
    pub frame_max: u32,
    /// Size of the largest frame received, including the header and the end octet.
    pub largest_frame: usize,
    /// `server_properties` of `connection.start`.
    pub server_properties: crate::codec::Table,
    /// Number of heartbeat frames received.
    pub heartbeats: usize,
}

impl Client {
    fn from_stream(stream: TcpStream) -> Self {
        Self {
            stream,
            input: Vec::new(),
            consumed: 0,
            output: Vec::new(),
            inbox: BTreeMap::new(),
            partial: BTreeMap::new(),
            channel_failures: BTreeMap::new(),
            failure: None,
            timeout: DEFAULT_TIMEOUT,
            auto_close_ok: true,
            frame_max: 8192,
            largest_frame: 0,
            server_properties: crate::codec::Table::default(),
            heartbeats: 0,
        }
    }

    /// Returns the socket, for tests that manipulate it directly.
    pub fn stream(&self) -> &TcpStream {
        &self.stream
    }

    /// Writes arbitrary bytes and flushes.
    pub fn write(&mut self, bytes: &[u8]) -> ClientResult<()> {
        self.output.extend_from_slice(bytes);
        self.flush()
    }

    /// Ends the stream, which the broker takes for a disconnect. Its replies can still be read.
    pub fn shut_down_writes(&mut self) -> std::io::Result<()> {
        self.stream.shutdown(std::net::Shutdown::Write)
    }

    /// Writes the buffered output.
    pub fn flush(&mut self) -> ClientResult<()> {
        let output = std::mem::take(&mut self.output);
        if output.is_empty() {
            return Ok(());
        }
        let error = match self.stream.write_all(&output) {
            Ok(()) => return Ok(()),
            Err(error) => error,
        };
        if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) {
            // After a partial write the stream is no longer at a frame boundary.
            self.failure = Some(ClientError::Timeout);
            return Err(ClientError::Timeout);
        }
        // The broker may have sent a close reason, which the next read reports.
        if let Some(failure) = &self.failure { Err(failure.clone()) } else { Ok(()) }
    }

    /// Buffers bytes until the next blocking call, or until 64 KiB have accumulated.
    pub fn buffer(&mut self, bytes: &[u8]) -> ClientResult<()> {
        self.output.extend_from_slice(bytes);
        if self.output.len() >= 64 * 1024 { self.flush() } else { Ok(()) }
    }

    /// Buffers a method without waiting for a reply.
    pub fn send(&mut self, channel: u16, method: &Writer) -> ClientResult<()> {
        self.buffer(&method.frame(METHOD, channel))
    }

    /// Sends a method and waits for the method `reply_id`.
    pub fn call(
        &mut self,
        channel: u16,
        method: &Writer,
        reply_id: (u16, u16),
    ) -> ClientResult<Event> {
        self.send(channel, method)?;
        self.await_event(channel, |event| event.id == reply_id)
    }

    /// Waits for the first event on `channel` that matches `predicate`. Other events stay queued.
    pub fn await_event(
        &mut self,
        channel: u16,
        predicate: impl Fn(&Event) -> bool,
    ) -> ClientResult<Event> {
        let deadline = Instant::now() + self.timeout;
        self.flush()?;
        let mut scanned = 0;
        loop {
            let inbox = self.inbox.entry(channel).or_default();
            if let Some(index) = inbox.iter().skip(scanned).position(&predicate) {
                return Ok(inbox.remove(scanned + index).expect("index is in bounds"));
            }
            scanned = inbox.len();
            if let Some(failure) = self.channel_failures.remove(&channel) {
                return Err(failure);
            }
            if let Some(failure) = &self.failure {
                return Err(failure.clone());
            }
            self.process_next_frame(deadline)?;
        }
    }

    /// Removes the first matching event from the inbox without reading from the socket.
    pub fn take_event(
        &mut self,
        channel: u16,
        predicate: impl Fn(&Event) -> bool,
    ) -> Option<Event> {
        let inbox = self.inbox.entry(channel).or_default();
        let index = inbox.iter().position(predicate)?;
        inbox.remove(index)
    }

    /// Returns the IDs of the events queued on `channel`, in order.
    pub fn pending_methods(&self, channel: u16) -> Vec<(u16, u16)> {
        self.inbox.get(&channel).map_or_default(|q| q.iter().map(|e| e.id).collect())
    }

    /// Reads until the broker closes the channel or the connection, and returns the error.
    pub fn await_failure(&mut self, channel: u16) -> ClientError {
        match self.await_event(channel, |_| false) {
            Err(failure) => failure,
            Ok(event) => unreachable!("the predicate matches no event, got {event:?}"),
        }
    }

    /// Takes the error with which the broker closed `channel`, without reading from the socket.
    pub fn take_channel_failure(&mut self, channel: u16) -> Option<ClientError> {
        self.channel_failures.remove(&channel)
    }

    /// Flushes, then reads frames until none arrives within a millisecond.
    pub fn read_available(&mut self) {
        self.flush().ok();
        let deadline = || Instant::now() + Duration::from_millis(1);
        while self.failure.is_none() && self.process_next_frame(deadline()).is_ok() {}
    }

    fn process_next_frame(&mut self, deadline: Instant) -> ClientResult<()> {
        let frame = match self.read_frame(deadline) {
            Ok(frame) => frame,
            Err(ClientError::Timeout) => return Err(ClientError::Timeout),
            Err(failure) => {
                self.failure = Some(failure.clone());
                return Err(failure);
            }
        };
        if let Err(malformed) = self.dispatch_frame(&frame) {
            let failure = ClientError::from(malformed);
            self.failure = Some(failure.clone());
            return Err(failure);
        }
        Ok(())
    }

    fn dispatch_frame(&mut self, frame: &Frame) -> Result<(), crate::codec::Malformed> {
        let channel = frame.channel;
        match frame.kind {
            METHOD => {
                let mut reader = Reader(&frame.payload);
                let id = (reader.u16()?, reader.u16()?);
                let event = Event { id, arguments: reader.0.to_vec(), content: None };
                match id {
                    (10, 50) => {
                        self.failure = Some(parse_close(&event.arguments, true)?);
                        if self.auto_close_ok {
                            self.write(&Writer::method(10, 51).frame(METHOD, 0)).ok();
                        }
                    }
                    (20, 40) => {
                        self.channel_failures
                            .insert(channel, parse_close(&event.arguments, false)?);
                        if self.auto_close_ok {
                            self.write(&Writer::method(20, 41).frame(METHOD, channel)).ok();
                        }
                    }
                    (60, 50 | 60 | 71) => {
                        self.partial.insert(channel, (event, 0));
                    }
                    _ => self.inbox.entry(channel).or_default().push_back(event),
                }
            }
            HEADER => {
                let mut reader = Reader(&frame.payload);
                reader.raw(4)?;
                let size = reader.u64()?;
                let properties = Properties::decode(&mut reader)?;
                let (event, remaining) = self
                    .partial
                    .get_mut(&channel)
                    .ok_or(crate::codec::Malformed("unexpected content header"))?;
                event.content = Some((properties, Vec::new()));
                *remaining = size;
                self.complete_content(channel);
            }
            BODY => {
                let (event, remaining) = self
                    .partial
                    .get_mut(&channel)
                    .ok_or(crate::codec::Malformed("unexpected body frame"))?;
                let (_, body) =
                    event.content.as_mut().ok_or(crate::codec::Malformed("body before header"))?;
                body.extend_from_slice(&frame.payload);
                *remaining = remaining
                    .checked_sub(frame.payload.len() as u64)
                    .ok_or(crate::codec::Malformed("body exceeds the declared size"))?;
                self.complete_content(channel);
            }
            HEARTBEAT => self.heartbeats += 1,
            _ => return Err(crate::codec::Malformed("unknown frame type")),
        }
        Ok(())
    }

    fn complete_content(&mut self, channel: u16) {
        if self.partial.get(&channel).is_some_and(|(_, remaining)| *remaining == 0)
            && let Some((event, _)) = self.partial.remove(&channel)
        {
            self.inbox.entry(channel).or_default().push_back(event);
        }
    }

    /// Reads one raw frame, bypassing the inbox and the automatic replies.
    pub fn read_frame(&mut self, deadline: Instant) -> ClientResult<Frame> {
        self.fill(7, deadline)?;
        let header =
            self.input.get(self.consumed..self.consumed + 7).expect("buffer was filled above");
        let mut reader = Reader(header);
        let kind = reader.u8()?;
        let channel = reader.u16()?;
        let size = reader.u32()? as usize;
        self.fill(size + 8, deadline)?;
        let start = self.consumed + 7;
        let payload =
            self.input.get(start..start + size).expect("buffer was filled above").to_vec();
        if self.input.get(start + size) != Some(&0xCE) {
            return Err(ClientError::Malformed("frame end octet is missing".into()));
        }
        self.consumed += size + 8;
        self.largest_frame = self.largest_frame.max(size + 8);
        Ok(Frame { kind, channel, payload })
    }

    /// Reads unframed bytes, such as a protocol header.
    pub fn read_bytes(&mut self, count: usize) -> ClientResult<Vec<u8>> {
        self.flush()?;
        self.fill(count, Instant::now() + self.timeout)?;
        let bytes = self
            .input
            .get(self.consumed..self.consumed + count)
            .expect("buffer was filled above")
            .to_vec();
        self.consumed += count;
        Ok(bytes)
    }

    /// Makes `count` unread bytes available.
    fn fill(&mut self, count: usize, deadline: Instant) -> ClientResult<()> {
        if self.consumed > 256 * 1024 {
            self.input.drain(..self.consumed);
            self.consumed = 0;
        }
        while self.input.len() - self.consumed < count {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(ClientError::Timeout);
            }
            self.stream.set_read_timeout(Some(remaining)).map_err(|_| ClientError::Disconnected)?;
            let mut buffer = [0; 16 * 1024];
            match self.stream.read(&mut buffer) {
                Ok(0) => return Err(ClientError::Disconnected),
                Ok(read) => self
                    .input
                    .extend_from_slice(buffer.get(..read).expect("read length is in bounds")),
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted
                    ) => {}
                Err(_) => return Err(ClientError::Disconnected),
            }
        }
        Ok(())
    }

    /// Appends a content header and body frames of at most `frame_max` bytes to `out`.
    pub fn encode_content(
        &self,
        channel: u16,
        properties: &Properties,
        body: &[u8],
        out: &mut Vec<u8>,
    ) {
        let header =
            Writer::default().u16(60).u16(0).u64(body.len() as u64).raw(&properties.encode());
        out.extend(header.frame(HEADER, channel));
        for chunk in body.chunks(self.frame_max as usize - 8) {
            out.extend(frame(BODY, channel, chunk));
        }
    }
}

fn parse_close(
    arguments: &[u8],
    is_connection: bool,
) -> Result<ClientError, crate::codec::Malformed> {
    let mut reader = Reader(arguments);
    let (code, text) = (reader.u16()?, reader.short_str()?);
    let cause = (reader.u16()?, reader.u16()?);
    Ok(if is_connection {
        ClientError::Connection { code, text, cause }
    } else {
        ClientError::Channel { code, text, cause }
    })
}

/// Truncates a reply text as the broker does: to 255 bytes, ending in `...`.
pub fn truncate_reply_text(text: &str) -> String {
    if text.len() <= 255 {
        text.to_owned()
    } else {
        format!("{}...", text.get(..252).unwrap_or(text))
    }
}

/// Asserts that the call was refused with `channel.close`, this code and this text.
#[track_caller]
pub fn assert_channel_error<T: std::fmt::Debug>(result: ClientResult<T>, code: u16, text: &str) {
    match result {
        Err(ClientError::Channel { code: actual_code, text: actual_text, .. }) => {
            assert_eq!((actual_code, actual_text.as_str()), (code, text));
        }
        other => panic!("expected channel error {code} {text:?}, got {other:?}"),
    }
}

/// Asserts that the call was refused with `connection.close`, this code and this text.
#[track_caller]
pub fn assert_connection_error<T: std::fmt::Debug>(result: ClientResult<T>, code: u16, text: &str) {
    match result {
        Err(ClientError::Connection { code: actual_code, text: actual_text, .. }) => {
            assert_eq!((actual_code, actual_text.as_str()), (code, text));
        }
        other => panic!("expected connection error {code} {text:?}, got {other:?}"),
    }
}
