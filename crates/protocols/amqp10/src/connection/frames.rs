//! Reads frames, and begins and ends sessions.

use amqp10_codec::frame::{self, Frame, HEADER_BYTES, Layer, Performative};
use amqp10_codec::value::Value;
use amqp10_codec::write;
use bytes::{Buf, BytesMut};
use client_api::request::{Publish, Request};
use connection_driver::protocol::Step;
use fe2o3_amqp_types::definitions::{AmqpError, ConnectionError};
use fe2o3_amqp_types::performatives::{self as rare, Begin, End};
use serde::de::DeserializeOwned;

use super::{Connection, Stage};
use crate::context::Pending;
use crate::failure::Failure;
use crate::session::Session;

/// The library gets only what has been validated.
pub(super) fn decode<T: DeserializeOwned>(value: Value<'_>) -> Result<T, Failure> {
    let mut bytes = Vec::new();
    write::for_library(&mut bytes, value);
    serde_amqp::from_slice(&bytes).map_err(Failure::malformed)
}

fn framing_error(text: impl Into<String>) -> Failure {
    Failure::connection(ConnectionError::FramingError, text)
}

impl Connection {
    /// Handles the header or the frame at the start of `input`.
    #[inline]
    pub(super) fn read(&mut self, input: &mut BytesMut) -> Result<Step, Failure> {
        if matches!(self.stage, Stage::SaslHeader | Stage::AmqpHeader) {
            let Some(&header) = input.first_chunk() else { return Ok(Step::NeedMoreInput) };
            input.advance(header.len());
            self.on_header(header);
            return Ok(Step::Consumed);
        }
        let Some(size) = frame::announced_size(input) else { return Ok(Step::NeedMoreInput) };
        let limits = &self.config.limits;
        let limit = if self.stage == Stage::SaslInit {
            limits.initial_frame_size
        } else {
            limits.frame_size
        };
        if !(HEADER_BYTES..=limit as usize).contains(&size) {
            return Err(framing_error(format!(
                "a frame has {size} bytes, but must have {HEADER_BYTES} to {limit}"
            )));
        }
        let partial_bytes = if input.len() < size { size as u64 } else { 0 };
        self.cx
            .usage
            .replace(std::mem::replace(&mut self.partial_bytes, partial_bytes), partial_bytes);
        let Some(bytes) = input.get(..size) else { return Ok(Step::NeedMoreInput) };
        let publish = self.on_frame(Frame::parse(bytes).map_err(Failure::malformed)?)?;
        if self.awaits_parked {
            return Ok(Step::NeedMoreInput);
        }
        self.cx.core.frames_in += 1;
        input.advance(size);
        Ok(publish.map_or(Step::Consumed, Step::Publish))
    }

    #[inline]
    fn on_frame(
        &mut self,
        Frame { layer, channel, mut body }: Frame<'_>,
    ) -> Result<Option<Publish>, Failure> {
        if body.is_empty() {
            return Ok(None);
        }
        let performative = Performative::take(&mut body).map_err(Failure::malformed)?;
        let result = match (self.stage, layer, performative) {
            (Stage::SaslInit, Layer::Sasl, Performative::Other(init)) => {
                self.on_sasl_init(&decode(init)?)
            }
            (Stage::Open, Layer::Amqp, Performative::Other(open)) => {
                self.on_open(&decode(open)?, open)
            }
            (Stage::Running, Layer::Amqp, Performative::Other(value)) => {
                self.on_rare_frame(channel, value)
            }
            (Stage::Running, Layer::Amqp, _) => {
                match (self.sessions.get_mut(&channel), performative) {
                    (Some(session), Performative::Transfer(transfer)) => {
                        match session.on_transfer(&mut self.cx, &transfer, body) {
                            Ok(publish) => return Ok(publish),
                            Err(failure) => Err(failure),
                        }
                    }
                    (Some(session), Performative::Flow(flow)) => {
                        session.on_flow(&mut self.cx, &flow)
                    }
                    (Some(session), Performative::Disposition(it)) => {
                        session.on_disposition(&mut self.cx, &it)
                    }
                    _ => self.check_ended(channel),
                }
            }
            _ => Err(framing_error("the frame is not the next one of the handshake")),
        };
        if let Err(failure) = result {
            self.fail(channel, &failure);
        }
        Ok(None)
    }

    /// Ignores a frame that has crossed the broker's `end`.
    fn check_ended(&self, channel: u16) -> Result<(), Failure> {
        if self.ended.contains(&channel) {
            return Ok(());
        }
        Err(Failure::connection(
            AmqpError::IllegalState,
            format!("no session has begun on channel {channel}"),
        ))
    }

    fn on_rare_frame(&mut self, channel: u16, value: Value<'_>) -> Result<(), Failure> {
        let performative = decode(value)?;
        // A client that has ended something in good order expects its settled messages to have arrived.
        let owes = |handle| self.sessions.get(&channel).is_some_and(|it| it.owes_messages(handle));
        self.awaits_parked = match &performative {
            rare::Performative::Detach(detach) => owes(Some(detach.handle.0)),
            rare::Performative::End(_) => owes(None),
            rare::Performative::Close(_) => self.sessions.values().any(|it| it.owes_messages(None)),
            _ => false,
        };
        match (performative, self.sessions.get_mut(&channel)) {
            _ if self.awaits_parked => Ok(()),
            (rare::Performative::Begin(begin), None) if !self.ended.contains(&channel) => {
                self.on_begin(channel, &begin)
            }
            (rare::Performative::Attach(attach), Some(session)) => {
                session.on_attach(&mut self.cx, attach, value)
            }
            (rare::Performative::Detach(detach), Some(session)) => {
                session.on_detach(&mut self.cx, &detach)
            }
            (rare::Performative::Attach(_) | rare::Performative::Detach(_), None) => {
                self.check_ended(channel)
            }
            (rare::Performative::End(_), _) => self.on_end(channel),
            (rare::Performative::Close(close), _) => {
                if let Some(error) = close.error {
                    let text = error.description.unwrap_or_default();
                    self.cx
                        .core
                        .set_close_reason(&format!("the client reported an error: {text:.255}"));
                }
                self.release_sessions();
                self.stage = Stage::Closing;
                self.cx.call(Request::Closing, Pending::Close);
                Ok(())
            }
            _ => Err(Failure::connection(
                AmqpError::IllegalState,
                format!("channel {channel} is open already"),
            )),
        }
    }

    fn on_begin(&mut self, channel: u16, begin: &Begin) -> Result<(), Failure> {
        if channel > self.max_channel() {
            return Err(framing_error(format!(
                "a connection may have {} sessions; end some, or raise limits.channels_per_connection",
                self.max_channel() + 1
            )));
        }
        self.sessions.insert(channel, Session::new(channel, begin));
        self.cx.call(Request::ChannelOpen { channel: channel + 1 }, Pending::Begin(channel));
        Ok(())
    }

    fn on_end(&mut self, channel: u16) -> Result<(), Failure> {
        if let Some(session) = self.sessions.remove(&channel) {
            session.release(&mut self.cx, false);
            self.cx.send(channel, &End { error: None });
        } else {
            self.check_ended(channel)?;
            self.ended.remove(&channel);
        }
        Ok(())
    }
}
