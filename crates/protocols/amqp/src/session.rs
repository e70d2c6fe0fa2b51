//! The state machine of one connection.
//!
//! ```text
//!   AwaitingHeader ► Starting ► Tuning ► Opening ► Running ► Closing ► Closed
//!                       └─────────────── Lingering ──────────────────────┘
//! ```

mod ack_timeout;
mod basic;
mod close;
mod connection;
mod content;
mod event;
mod jobs;
mod malformed;
mod method;
mod reply;
mod status;

use std::sync::Arc;

use amqp_codec::frame::{self, FrameError, FrameKind, ProtocolHeader};
use bytes::{Buf, BytesMut};
use client_api::request::{ChannelId, Delivery, Error, Event, MethodFailure, Publish, Reply};
use client_api::status::SessionStatus;
use connection_driver::protocol::{self, CloseResponder, Core, InputUsage, Protocol, Step};
use model::flow::FlowCause;
use model::id::ConsumerId;
use model::refusal::code;

use crate::channel::{Channel, ChannelSlot, Channels};
use crate::config::SessionConfig;
use crate::transaction::Transaction;

/// The AMQP 0.9.1 protocol state of one connection and its channels.
#[derive(Debug)]
pub struct Session {
    core: Core,
    config: Arc<SessionConfig>,
    phase: Phase,
    sent_close_ok: bool,
    /// The size limit for received frames; small until the client has authenticated.
    frame_max_in: u32,
    frame_max_out: u32,
    /// The negotiated interval in seconds; 0 means disabled.
    heartbeat: u16,
    /// The bytes of an invalid frame that are still to be discarded.
    bytes_to_skip: u64,
    channel_max: u16,
    client: connection::ClientInfo,
    channels: Channels,
    pending: Option<reply::PendingRequest>,
    /// Why the credentials could not be checked. It answers `connection.open`, because clients take
    /// any refusal before `connection.tune` for a wrong password.
    login_failure: Option<Box<Error>>,
    /// Channels with confirms that are not written yet.
    channels_with_confirms: Vec<ChannelId>,
    /// The highest confirm number passed to the broker on any channel.
    max_confirm_number: u64,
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

impl Session {
    /// Creates a session that expects the protocol header. `seed` is used to generate consumer tags
    /// and must differ between sessions. `now_ms` is a monotonic time.
    pub fn new(config: Arc<SessionConfig>, seed: u64, now_ms: u64) -> Self {
        Self {
            core: Core::new(config.limits, seed, now_ms),
            phase: Phase::AwaitingHeader,
            sent_close_ok: false,
            frame_max_in: config.limits.initial_frame_size,
            frame_max_out: config.limits.initial_frame_size,
            heartbeat: 0,
            bytes_to_skip: 0,
            channel_max: config.channel_max,
            client: connection::ClientInfo::default(),
            channels: Channels::default(),
            pending: None,
            login_failure: None,
            channels_with_confirms: Vec::new(),
            max_confirm_number: 0,
            config,
        }
    }

    /// A session for the driver. The cast compiles the driver's generic code in this crate, which
    /// every profile optimises.
    pub fn boxed(
        config: Arc<SessionConfig>,
        seed: u64,
    ) -> Box<dyn connection_driver::session::Session> {
        Box::new(Self::new(config, seed, 0))
    }

    /// Refuses a channel's last publish if the connection now holds more than its share.
    fn check_input_held(&mut self, channel: ChannelId) -> Result<(), MethodFailure> {
        self.channels.update_input_held(channel);
        let result = self.core.check_input_usage(self.channels.input_usage);
        result.map_err(|error| MethodFailure { channel, ids: amqp_codec::publish::IDS, error })
    }

    /// Processes the protocol header, frame or complete publish at the start of `input`.
    #[inline]
    fn decode(&mut self, input: &mut BytesMut) -> Step {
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
        self.core.frames_in += 1;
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

impl Protocol for Session {
    fn core(&self) -> &Core {
        &self.core
    }

    fn core_mut(&mut self) -> &mut Core {
        &mut self.core
    }

    fn phase(&self) -> protocol::Phase {
        match self.phase {
            Phase::AwaitingHeader | Phase::Starting | Phase::Tuning | Phase::Opening => {
                protocol::Phase::Opening
            }
            Phase::Running => protocol::Phase::Running,
            Phase::Closing => protocol::Phase::Closing,
            Phase::Lingering => protocol::Phase::Lingering,
            Phase::Closed => protocol::Phase::Closed,
        }
    }

    fn step(&mut self, input: &mut BytesMut) -> Step {
        self.decode(input)
    }

    fn starts_with_publish(&mut self, input: &[u8]) -> bool {
        self.is_publish_frame(input)
    }

    fn input_usage(&self) -> InputUsage {
        self.channels.input_usage
    }

    fn unsettled_count(&self) -> usize {
        let count = |channel: &Channel| {
            let transaction = channel.transaction.as_deref();
            channel.unsettled.len() + transaction.map_or(0, Transaction::settlement_count)
        };
        self.channels.iter().map(|(_, channel)| count(channel)).sum()
    }

    fn handle_reply(&mut self, reply: Reply) {
        self.complete_request(reply);
    }

    fn wants_events_before_reply(&self) -> bool {
        !self.pending.as_ref().is_some_and(reply::PendingRequest::precedes_events)
    }

    fn handle_event(&mut self, event: Event) {
        self.apply_event(event);
    }

    fn on_delivery(&mut self, delivery: &Delivery) -> Option<bool> {
        self.deliver(delivery)
    }

    fn on_publish_refused(&mut self, channel: ChannelId, error: Error) {
        self.fail(MethodFailure { channel, ids: amqp_codec::publish::IDS, error });
    }

    fn on_blocked(&mut self, cause: Option<&FlowCause>) {
        self.notify_blocked(cause.map(ToString::to_string).as_deref());
    }

    fn flush(&mut self) {
        self.flush_confirms();
    }

    fn write_heartbeat(&mut self) {
        self.core.outbox.buffer().tail().extend_from_slice(&frame::HEARTBEAT);
    }

    fn on_unavailable(&mut self, error: &Error) {
        // `connection.close` takes the place of `connection.start`, and is not waited for.
        self.phase = Phase::Starting;
        self.refuse_for_now(error, (0, 0));
        self.phase = Phase::Closed;
    }

    fn on_deadline(&mut self) {
        self.check_ack_timeouts();
    }

    fn close(&mut self, error: &Error) {
        // Unauthenticated clients get no `connection.close`.
        if matches!(self.phase, Phase::AwaitingHeader | Phase::Starting) {
            self.close_now(&error.text);
        } else {
            self.close_connection(error, (0, 0));
        }
    }

    fn close_now(&mut self, reason: &str) {
        self.core.set_close_reason(reason);
        self.close_all_channels();
        self.phase = Phase::Closed;
    }

    fn handle_disconnect(&mut self) {
        self.pending = None;
        // A client that has sent nothing is a port probe, which is not an error.
        if matches!(self.phase, Phase::Starting | Phase::Tuning | Phase::Opening) {
            self.core.set_close_reason("client closed the connection during the handshake");
        }
        self.close_all_channels();
        self.phase = Phase::Closed;
    }

    /// Clients that read on a separate thread report a lost connection if they see the end of the
    /// stream before they have processed `close-ok`.
    fn close_responder(&self) -> Option<CloseResponder> {
        self.sent_close_ok.then_some(close::answer_repeated_close)
    }

    fn describe_consumer(&mut self, channel: ChannelId, id: ConsumerId) -> Option<(&str, &str)> {
        let consumer = self.channels.get_mut(channel)?.consumers.get_mut(id)?;
        Some((&consumer.queue_name, &consumer.tag))
    }

    fn is_channel_open(&self, number: ChannelId) -> bool {
        self.phase == Phase::Running
            && matches!(self.channels.slot(number), ChannelSlot::Running(_))
    }

    fn describe(&self, status: &mut SessionStatus) {
        self.complete_status(status);
    }
}

/// Error 505, for a frame that is not allowed in this state or on this channel.
fn unexpected_frame(kind: FrameKind, channel: ChannelId, payload: &[u8]) -> MethodFailure {
    let text = describe_frame(kind, payload);
    let text = text.strip_suffix(": unknown_frame").unwrap_or(&text);
    MethodFailure { channel, ids: (0, 0), error: Error::new(code::UNEXPECTED_FRAME, text) }
}

/// Error 501 with RabbitMQ's text, for a frame that is too short for its type.
fn unknown_frame(kind: FrameKind, channel: ChannelId, payload: &[u8]) -> MethodFailure {
    let text = describe_frame(kind, payload);
    MethodFailure { channel, ids: (0, 0), error: Error::new(code::FRAME_ERROR, text) }
}

fn describe_frame(kind: FrameKind, payload: &[u8]) -> String {
    let prefix = payload[..payload.len().min(16)].to_vec();
    let is_complete = payload.len() <= 16;
    FrameError::UnknownType { kind: kind as u8, prefix, is_complete }.to_string()
}
