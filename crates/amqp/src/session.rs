//! The state machine of one connection: bytes in, requests out; replies and events in, bytes out.
//!
//! ```text
//!            bytes                          requests
//!   client ─────────►  next_request  ─────────────────────►  broker
//!          ◄─────────  output        ◄── on_reply, on_event ──
//!
//!   AwaitingHeader ► Starting ► Tuning ► Opening ► Running ► Closing ► Closed
//!                       └─────────────── Lingering ──────────────────────┘
//! ```
//!
//! The session is deterministic and performs no I/O. The driver sets the time with
//! [`Session::on_tick`], passes input to [`Session::next_request`] until that returns `None`,
//! performs each request before pulling the next, and writes [`Session::output`] to the socket.
//!
//! No input is parsed while a reply is pending, an alarm blocks the connection, or the client
//! leaves too much output unread.

mod ack_timeout;
mod basic;
mod close;
mod connection;
mod content;
mod event;
mod malformed;
mod memory;
mod method;
mod reply;
mod status;
mod timers;

use std::sync::Arc;

use amqp_codec::frame::{self, FrameError, FrameKind, ProtocolHeader};
use amqp_codec::output::OutputBuffer;
use bytes::{Buf, BytesMut};
use client_api::request::{ChannelId, Error, MethodFailure, Publish, Request, WrittenDeliveries};
use model::refusal::code;

use crate::channel::{ChannelSlot, Channels};
use crate::config::SessionConfig;
use crate::outbox::Outbox;
use crate::request_queue::RequestQueue;

/// Input pauses when buffered replies, confirms and returns exceed this size. One read may contain
/// thousands of `basic.get` methods that each return a large message.
const MAX_UNREAD_BYTES: u64 = 4 * 1024 * 1024;

/// The AMQP 0.9.1 protocol state of one connection and its channels.
#[derive(Debug)]
pub struct Session {
    config: Arc<SessionConfig>,
    phase: Phase,
    sent_close_ok: bool,
    /// The size limit for received frames; small until the client has authenticated.
    frame_max_in: u32,
    /// The bytes of an invalid frame that are still to be discarded.
    bytes_to_skip: u64,
    channel_max: u16,
    client: connection::ClientInfo,
    channels: Channels,
    requests: RequestQueue,
    pending: Option<reply::PendingRequest>,
    outbox: Outbox,
    /// Channels with confirms that are not written yet.
    channels_with_confirms: Vec<ChannelId>,
    /// The highest confirm number passed to the broker on any channel.
    max_confirm_number: u64,
    alarm: connection::AlarmState,
    timers: timers::Timers,
    /// State of the consumer tag generator.
    rng_state: u64,
    frames_in: u64,
    /// Why the connection ended, for the log.
    close_reason: Option<String>,
    /// Channel errors that the driver has not collected for the log yet.
    channel_failures: Vec<MethodFailure>,
}

/// The lifecycle phase of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The protocol header is expected.
    AwaitingHeader,
    /// `start` was sent.
    Starting,
    /// `tune` was sent.
    Tuning,
    /// `tune-ok` was read.
    Opening,
    /// `open-ok` was sent.
    Running,
    /// `close` was sent; `close-ok` is expected.
    Closing,
    /// A login was refused. The socket stays open briefly to slow down password guessing.
    Lingering,
    /// To be closed once the output is written.
    Closed,
}

impl Phase {
    /// RabbitMQ's name for the connection state.
    fn name(self) -> &'static str {
        match self {
            Self::AwaitingHeader | Self::Starting => "starting",
            Self::Tuning => "tuning",
            Self::Opening => "opening",
            Self::Running => "running",
            Self::Closing | Self::Lingering => "closing",
            Self::Closed => "closed",
        }
    }
}

/// The result of handling a frame: the publish that the frame completes, if any.
type FrameResult = Result<Option<Publish>, MethodFailure>;

enum Step {
    /// Input was consumed; requests may have been queued.
    Consumed,
    /// A complete publish was decoded.
    Publish(Publish),
    NeedMoreInput,
}

impl Session {
    /// Creates a session that expects the protocol header. `seed` is used to generate consumer tags
    /// and must differ between sessions. `now_ms` is a monotonic time.
    pub fn new(config: Arc<SessionConfig>, seed: u64, now_ms: u64) -> Self {
        let mut outbox = Outbox::default();
        outbox.frame_max = config.initial_frame_max;
        Self {
            phase: Phase::AwaitingHeader,
            sent_close_ok: false,
            frame_max_in: config.initial_frame_max,
            bytes_to_skip: 0,
            channel_max: config.channel_max,
            client: connection::ClientInfo::default(),
            channels: Channels::default(),
            requests: RequestQueue::default(),
            pending: None,
            outbox,
            channels_with_confirms: Vec::new(),
            max_confirm_number: 0,
            alarm: connection::AlarmState::default(),
            timers: timers::Timers::new(now_ms, config.handshake_timeout_ms),
            rng_state: seed,
            frames_in: 0,
            close_reason: None,
            channel_failures: Vec::new(),
            config,
        }
    }

    /// Returns the next request, or `None` if more input is needed, a reply is pending or input is
    /// paused ([`Session::wants_read`]).
    ///
    /// Consumes from `input`. Unconsumed bytes must be passed again in the next call.
    pub fn next_request(&mut self, input: &mut BytesMut) -> Option<Request> {
        loop {
            if let Some(request) = self.requests.pop() {
                return Some(request);
            }
            if self.pending.is_some() || !self.wants_read() {
                self.requests.flush_batch();
                return self.requests.pop();
            }
            match self.step(input) {
                Step::Consumed => {}
                Step::Publish(publish) => {
                    if !self.requests.has_batch() {
                        return Some(Request::Publish(publish));
                    }
                    self.requests.push(Request::Publish(publish));
                }
                Step::NeedMoreInput => {
                    self.requests.flush_batch();
                    return self.requests.pop();
                }
            }
        }
    }

    /// Whether the driver should read input. `false` while an alarm blocks the connection, while
    /// the client does not read its replies, and after the session has ended.
    pub fn wants_read(&self) -> bool {
        !self.alarm.blocked
            && !matches!(self.phase, Phase::Lingering | Phase::Closed)
            && !self.has_unread_replies()
    }

    /// Whether enough replies, confirms and returns are buffered to pause reading.
    pub fn has_unread_replies(&self) -> bool {
        self.outbox.unmarked_len() > MAX_UNREAD_BYTES
    }

    /// Whether the socket is to be closed as soon as the output is written.
    pub fn wants_close(&self) -> bool {
        self.phase == Phase::Closed
    }

    /// Whether the handshake has completed and the connection is not closing.
    pub fn is_running(&self) -> bool {
        self.phase == Phase::Running
    }

    /// Whether the connection is running and the channel is open.
    pub(crate) fn is_channel_open(&self, number: ChannelId) -> bool {
        self.is_running() && matches!(self.channels.slot(number), ChannelSlot::Running(_))
    }

    /// Handles the broker's refusal of the most recently pulled publish.
    pub fn on_publish_refused(&mut self, channel: ChannelId, error: Error) {
        self.fail(MethodFailure { channel, ids: amqp_codec::publish::IDS, error });
    }

    /// Encodes the unsent confirms and returns the output to write.
    pub fn output(&mut self) -> &OutputBuffer {
        self.flush_confirms();
        self.outbox.output()
    }

    pub fn has_output(&self) -> bool {
        !self.outbox.is_empty() || !self.channels_with_confirms.is_empty()
    }

    /// Consumes `count` bytes of output and calls `report` for completely written deliveries.
    pub fn on_written(&mut self, count: usize, report: impl FnMut(WrittenDeliveries)) {
        self.outbox.advance(count, report);
    }

    /// Releases buffer capacity left over from a burst.
    pub fn trim(&mut self) {
        self.outbox.trim();
    }

    /// Processes the protocol header, frame or complete publish at the start of `input`.
    fn step(&mut self, input: &mut BytesMut) -> Step {
        if self.phase == Phase::AwaitingHeader {
            match frame::decode_protocol_header(input) {
                None => return Step::NeedMoreInput,
                Some(ProtocolHeader::Amqp) => self.send_start(),
                Some(ProtocolHeader::Unknown(bytes)) => self.refuse_protocol_header(bytes),
            }
            return Step::Consumed;
        }
        if self.bytes_to_skip > 0 {
            let count = input.len().min(usize::try_from(self.bytes_to_skip).unwrap_or(usize::MAX));
            input.advance(count);
            self.bytes_to_skip -= count as u64;
            return if count == 0 { Step::NeedMoreInput } else { Step::Consumed };
        }
        // The frame stays in `input`. Otherwise each new connection could add one message.
        if self.alarm.is_active() && self.is_running() && self.starts_with_publish(input) {
            self.block();
            return Step::NeedMoreInput;
        }
        if let Some(result) = self.try_decode_publish(input) {
            return self.finish_step(result);
        }
        let frame = match frame::peek(input, self.frame_max_in) {
            Ok(Some(frame)) => frame,
            Ok(None) => return Step::NeedMoreInput,
            Err(error) => {
                // Skip exactly this frame, so that a `close` or `close-ok` after it is recognized
                // however the bytes are divided into reads.
                self.bytes_to_skip = frame::announced_len(input).expect("the header was parsed");
                self.on_frame_error(&error);
                return Step::Consumed;
            }
        };
        let length = frame.len();
        if self.should_wait_for_body(input, frame) {
            return Step::NeedMoreInput;
        }
        self.frames_in += 1;
        let result = self.on_frame(frame.kind, frame.channel, frame.payload);
        input.advance(length);
        self.finish_step(result)
    }

    fn finish_step(&mut self, result: FrameResult) -> Step {
        match result {
            Ok(Some(publish)) => Step::Publish(publish),
            Ok(None) => Step::Consumed,
            Err(failure) => {
                self.fail(failure);
                Step::Consumed
            }
        }
    }

    fn on_frame(&mut self, kind: FrameKind, number: ChannelId, payload: &[u8]) -> FrameResult {
        if number == 0 {
            self.on_connection_frame(kind, payload)?;
            return Ok(None);
        }
        match self.phase {
            Phase::Running => {}
            Phase::Closing | Phase::Lingering | Phase::Closed => return Ok(None),
            Phase::AwaitingHeader | Phase::Starting | Phase::Tuning | Phase::Opening => {
                return Err(unexpected_frame(kind, number, payload));
            }
        }
        if kind == FrameKind::Heartbeat {
            return Err(unexpected_frame(kind, number, payload));
        }
        match self.channels.slot(number) {
            ChannelSlot::Running(_) => {
                let publish = self.on_channel_frame(kind, number, payload)?;
                self.check_input_held(number)?;
                Ok(publish)
            }
            ChannelSlot::Closing => {
                self.on_closing_channel_frame(kind, number, payload);
                Ok(None)
            }
            ChannelSlot::Free => self.on_free_channel_frame(kind, number, payload).map(|()| None),
        }
    }
}

/// Error 505, for a frame that is not allowed in this state or on this channel.
fn unexpected_frame(kind: FrameKind, channel: ChannelId, payload: &[u8]) -> MethodFailure {
    let text = describe_frame(kind, channel, payload);
    let text = text.strip_suffix(": unknown_frame").unwrap_or(&text);
    MethodFailure { channel, ids: (0, 0), error: Error::new(code::UNEXPECTED_FRAME, text) }
}

/// Error 501 with RabbitMQ's text, for a frame that is too short for its type.
fn unknown_frame(kind: FrameKind, channel: ChannelId, payload: &[u8]) -> MethodFailure {
    let text = describe_frame(kind, channel, payload);
    MethodFailure { channel, ids: (0, 0), error: Error::new(code::FRAME_ERROR, text) }
}

fn describe_frame(kind: FrameKind, channel: ChannelId, payload: &[u8]) -> String {
    let prefix = payload[..payload.len().min(16)].to_vec();
    let is_complete = payload.len() <= 16;
    FrameError::UnknownType { kind: kind as u8, channel, prefix, is_complete }.to_string()
}
