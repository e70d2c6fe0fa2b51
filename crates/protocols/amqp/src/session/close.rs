//! Error handling and the closing of channels and connections.

use amq_protocol::protocol::{AMQPClass, channel, connection};
use amqp_codec::frame::{self, FrameError, FrameKind, PROTOCOL_HEADER};
use amqp_codec::method;
use bytes::BytesMut;
use client_api::request::{ChannelId, Error, MethodFailure, Request};
use model::refusal::{code, is_channel_error};

use super::{Phase, Session};
use crate::channel::ChannelSlot;
use crate::config::MIN_FRAME_MAX;
use crate::frames::Frames as _;

/// How long the socket stays open after a refused login or a framing error.
const LINGER_MS: u64 = 3_000;
const CLOSE_OK_TIMEOUT_MS: u64 = 30_000;

impl Session {
    /// Closes the channel or the connection, depending on the reply code.
    pub(super) fn fail(&mut self, failure: MethodFailure) {
        let MethodFailure { channel, ids, error } = failure;
        if channel != 0 && is_channel_error(error.code) {
            self.close_channel(channel, &error, ids);
        } else {
            self.close_connection(&error, ids);
        }
    }

    pub(super) fn on_frame_error(&mut self, error: &FrameError) {
        if !matches!(self.phase, Phase::Closing | Phase::Lingering | Phase::Closed) {
            self.close_connection(&Error::new(code::FRAME_ERROR, error.to_string()), (0, 0));
            // A client that sends invalid frames is unlikely to send `close-ok`.
            self.core.timers.close_within(LINGER_MS);
        }
    }

    /// Sends `channel.close` and releases the channel's consumers and unsettled messages.
    pub(super) fn close_channel(&mut self, number: ChannelId, error: &Error, ids: (u16, u16)) {
        self.flush_confirms();
        let Some(closed) = self.channels.take(number, ChannelSlot::Closing) else { return };
        self.core.requests.push(closed.into_close_request(number));
        self.core.channel_failures.push(MethodFailure {
            channel: number,
            ids,
            error: error.clone(),
        });
        let close = channel::Close {
            reply_code: error.code,
            reply_text: error.reply_text().into(),
            class_id: ids.0,
            method_id: ids.1,
        };
        self.core
            .outbox
            .write_method(number, &AMQPClass::Channel(channel::AMQPMethod::Close(close)));
    }

    /// Closes all channels and sends `connection.close`.
    pub(super) fn close_connection(&mut self, error: &Error, ids: (u16, u16)) {
        match self.phase {
            Phase::Closing | Phase::Lingering | Phase::Closed => return,
            Phase::AwaitingHeader => {
                self.phase = Phase::Closed;
                return;
            }
            Phase::Starting | Phase::Tuning | Phase::Opening | Phase::Running => {}
        }
        self.close_all_channels();
        let text = error.reply_text();
        self.core.close_reason.get_or_insert_with(|| format!("{} {text}", error.code));
        let close = connection::Close {
            reply_code: error.code,
            reply_text: text.into(),
            class_id: ids.0,
            method_id: ids.1,
        };
        self.core
            .outbox
            .write_method(0, &AMQPClass::Connection(connection::AMQPMethod::Close(close)));
        self.phase = Phase::Closing;
        self.core.timers.close_within(CLOSE_OK_TIMEOUT_MS);
    }

    /// Ends a handshake with 320, after which clients reconnect.
    pub(super) fn refuse_for_now(&mut self, error: &Error, ids: (u16, u16)) {
        self.close_connection(&Error::new(code::CONNECTION_FORCED, error.text.as_str()), ids);
    }

    /// Closes the connection after a delay, without sending `connection.close`.
    pub(super) fn linger(&mut self, reason: String) {
        self.core.close_reason.get_or_insert(reason);
        self.phase = Phase::Lingering;
        self.core.timers.close_within(LINGER_MS);
    }

    pub(super) fn refuse_protocol_header(&mut self, bytes: [u8; 8]) {
        self.core.close_reason = Some(describe_protocol_header(bytes));
        self.core.outbox.buffer().tail().extend_from_slice(&PROTOCOL_HEADER);
        self.phase = Phase::Closed;
    }

    /// Releases the consumers and unsettled messages of all channels.
    pub(super) fn close_all_channels(&mut self) {
        self.flush_confirms();
        for number in self.channels.running_ids() {
            if let Some(closed) = self.channels.take(number, ChannelSlot::Free) {
                self.core.requests.push(closed.into_close_request(number));
            }
        }
    }

    /// Handles a frame after `channel.close` was sent. Discards all but `close` and `close-ok`.
    pub(super) fn on_closing_channel_frame(
        &mut self,
        kind: FrameKind,
        number: ChannelId,
        payload: &[u8],
    ) {
        if kind != FrameKind::Method {
            return;
        }
        match method::ids(payload) {
            Some((20, 41)) => self.channels.free(number),
            Some((20, 40)) => {
                // Both sides closed simultaneously; the client's `close-ok` is still expected.
                let ok = channel::AMQPMethod::CloseOk(channel::CloseOk {});
                self.core.outbox.write_method(number, &AMQPClass::Channel(ok));
            }
            _ => {}
        }
    }

    /// Handles `channel.close` from the client.
    pub(super) fn on_channel_close(&mut self, number: ChannelId) {
        self.flush_confirms();
        let Some(closed) = self.channels.take(number, ChannelSlot::Free) else { return };
        self.core.requests.push(closed.into_close_request(number));
        let ok = channel::AMQPMethod::CloseOk(channel::CloseOk {});
        self.core.outbox.write_method(number, &AMQPClass::Channel(ok));
    }

    /// Handles `connection.close` from the client.
    pub(super) fn on_connection_close(&mut self) {
        if self.phase == Phase::Running {
            self.close_all_channels();
            self.core.requests.push(Request::Closing);
            self.pending = Some(super::reply::PendingRequest::Closing);
        } else {
            self.send_close_ok();
        }
    }

    pub(super) fn send_close_ok(&mut self) {
        let ok = connection::AMQPMethod::CloseOk(connection::CloseOk {});
        self.core.outbox.write_method(0, &AMQPClass::Connection(ok));
        self.phase = Phase::Closed;
        self.sent_close_ok = true;
    }
}

/// Answers each `connection.close` that a client sends after `close-ok`, and discards the rest.
pub(super) fn answer_repeated_close(input: &mut BytesMut, output: &mut BytesMut) {
    loop {
        match frame::decode(input, MIN_FRAME_MAX) {
            Ok(Some(frame)) => {
                if frame.kind == FrameKind::Method && method::ids(&frame.payload) == Some((10, 50))
                {
                    let ok = connection::AMQPMethod::CloseOk(connection::CloseOk {});
                    method::write_method(output, 0, &AMQPClass::Connection(ok));
                }
            }
            Ok(None) => return,
            Err(_) => return input.clear(),
        }
    }
}

/// Describes an unsupported protocol header for the log, recognizing HTTP and TLS.
fn describe_protocol_header(bytes: [u8; 8]) -> String {
    match &bytes {
        _ if matches!(&bytes[..4], b"GET " | b"POST" | b"PUT " | b"HEAD") => {
            "looks like an HTTP request: the HTTP API listens on another port".to_owned()
        }
        [0x16, 3, 0..=4, ..] => {
            "looks like a TLS client hello: TLS connections go to another port".to_owned()
        }
        [b'A', b'M', b'Q', b'P', id, major, minor, revision] => {
            format!("protocol version {id}.{major}.{minor}.{revision} is not supported")
        }
        _ => format!("bad protocol header '{}'", bytes.escape_ascii()),
    }
}
