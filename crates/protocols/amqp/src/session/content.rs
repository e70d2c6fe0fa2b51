//! Assembles published messages from method, header and body frames.

use amqp_codec::content::{ContentHeader, MessageAssembler};
use amqp_codec::frame::{self, FrameKind, FrameRef};
use amqp_codec::publish;
use bytes::BytesMut;
use client_api::request::{ChannelId, Error, MethodFailure, Publish};
use model::message::Message;
use model::refusal::code;

use super::malformed::malformed_method;
use super::{FrameResult, Session, jobs, unknown_frame};
use crate::channel::{ChannelSlot, ContentState};

impl Session {
    /// Fast path: decodes a publish that is completely in `input`, without copying. Returns `None`
    /// otherwise.
    #[inline]
    pub(super) fn try_decode_publish(&mut self, input: &mut BytesMut) -> Option<FrameResult> {
        let &[_, c0, c1, _, _, _, _, _, _, _, 40] = input.first_chunk::<11>()? else { return None };
        if self.phase != super::Phase::Running {
            return None;
        }
        let channel = self.channels.get_mut(ChannelId::from_be_bytes([c0, c1]))?;
        if !matches!(channel.content, ContentState::Idle) {
            return None;
        }
        let decoded = publish::decode_complete(input, self.frame_max_in)?;
        self.core.frames_in += 1;
        if decoded.immediate {
            return Some(Err(immediate_not_implemented(decoded.channel)));
        }
        let size = decoded.message.body().len() as u64;
        if let Err(failure) = self.check_size(decoded.channel, size) {
            return Some(Err(failure));
        }
        Some(self.on_message_complete(decoded.channel, decoded.mandatory, decoded.message))
    }

    /// Whether `first`, the first frame of `input`, starts a publish whose single body frame has
    /// not fully arrived. Waiting lets the fast path decode the message without a copy.
    ///
    /// Never waits after an invalid frame: its error must not depend on the bytes that follow.
    pub(super) fn should_wait_for_body(&self, input: &[u8], first: FrameRef<'_>) -> bool {
        if first.kind != FrameKind::Method
            || !first.payload.starts_with(&[0, 60, 0, 40])
            || !publish::parse(first.payload).is_ok_and(|publish| !publish.immediate)
        {
            return false;
        }
        let (number, length) = (first.channel, first.len());
        match self.channels.slot(number) {
            ChannelSlot::Running(channel) if matches!(channel.content, ContentState::Idle) => {}
            ChannelSlot::Running(_) | ChannelSlot::Closing | ChannelSlot::Free => return false,
        }
        // Wait only while the buffered bytes are a valid prefix of such a publish.
        let peek_header = |offset: usize| {
            let &[kind, c0, c1, s0, s1, s2, s3] = input.get(offset..)?.first_chunk::<7>()?;
            let size = u32::from_be_bytes([s0, s1, s2, s3]);
            let same_channel = ChannelId::from_be_bytes([c0, c1]) == number;
            let within_limit = self.frame_max_in == 0 || size <= self.frame_max_in;
            Some((kind, size as usize, same_channel && within_limit))
        };
        let Some((kind, size, is_valid)) = peek_header(length) else { return true };
        if kind != FrameKind::Header as u8 || !is_valid || size < 14 {
            return false;
        }
        let Some(header) = input.get(length..length + frame::OVERHEAD + size) else { return true };
        let Ok(content) = ContentHeader::parse(&header[frame::HEADER_LEN..header.len() - 1]) else {
            return false;
        };
        if header.last() != Some(&frame::END)
            || (content.class, content.weight) != (60, 0)
            || content.body_size > self.core.limits.message_size
        {
            return false;
        }
        let body_offset = length + header.len();
        match peek_header(body_offset) {
            None => content.body_size != 0,
            Some((kind, size, is_valid)) => {
                is_valid
                    && kind == FrameKind::Body as u8
                    && size as u64 == content.body_size
                    && input.len() < body_offset + frame::OVERHEAD + size
            }
        }
    }

    /// Handles the method frame of `basic.publish`.
    pub(super) fn on_publish_method(&mut self, number: ChannelId, payload: &[u8]) -> FrameResult {
        let publish =
            publish::parse(payload).map_err(|error| malformed_method(number, payload, &error))?;
        if publish.immediate {
            return Err(immediate_not_implemented(number));
        }
        if let Some(channel) = self.channels.get_mut(number) {
            channel.content = ContentState::Header { method: payload.to_vec() };
        }
        Ok(None)
    }

    /// Handles a content frame, or any frame that arrives while content is expected.
    pub(super) fn on_content_frame(
        &mut self,
        kind: FrameKind,
        number: ChannelId,
        payload: &[u8],
    ) -> FrameResult {
        let Some(channel) = self.channels.get_mut(number) else { return Ok(None) };
        match std::mem::take(&mut channel.content) {
            ContentState::Idle => Err(expected_method(number)),
            ContentState::Header { method } => {
                if kind != FrameKind::Header {
                    return Err(expected_header(number, "non content header frame"));
                }
                let header = ContentHeader::parse(payload)
                    .map_err(|_| unknown_frame(kind, number, payload))?;
                if header.class != publish::IDS.0 {
                    return Err(expected_header(
                        number,
                        &format!("one for class {}", header.class),
                    ));
                }
                if header.weight != 0 {
                    return Err(expected_header(number, "non content header frame"));
                }
                // Refuse before the body arrives; the closing channel discards the body frames.
                self.check_size(number, header.body_size)?;
                let publish = publish::parse(&method)
                    .map_err(|error| malformed_method(number, &method, &error))?;
                let assembly = MessageAssembler::new(&publish, &header);
                let mandatory = publish.mandatory;
                self.continue_assembly(number, mandatory, assembly)
            }
            ContentState::Body { mandatory, mut assembly } => {
                if kind != FrameKind::Body {
                    let text = "expected content body, got non content body frame instead";
                    return Err(out_of_order(number, publish::IDS, text));
                }
                if assembly.push(payload).is_err() {
                    let text = "content body frame exceeds remaining content size";
                    let error = Error::new(code::FRAME_ERROR, text);
                    return Err(MethodFailure { channel: number, ids: publish::IDS, error });
                }
                self.continue_assembly(number, mandatory, assembly)
            }
        }
    }

    fn continue_assembly(
        &mut self,
        number: ChannelId,
        mandatory: bool,
        assembly: MessageAssembler,
    ) -> FrameResult {
        if assembly.is_complete() {
            return self.on_message_complete(number, mandatory, assembly.finish());
        }
        if let Some(channel) = self.channels.get_mut(number) {
            channel.content = ContentState::Body { mandatory, assembly };
        }
        Ok(None)
    }

    /// Returns the publish for the broker, or buffers it in the open transaction.
    #[inline]
    fn on_message_complete(
        &mut self,
        number: ChannelId,
        mandatory: bool,
        message: Message,
    ) -> FrameResult {
        let Some(channel) = self.channels.get_mut(number) else { return Ok(None) };
        channel.counts.published += 1;
        let confirm = channel.confirms.as_mut().map(|confirms| confirms.allocate_number());
        self.max_confirm_number = self.max_confirm_number.max(confirm.unwrap_or(0));
        if message.route().starts_with(jobs::EXCHANGE) {
            self.on_job_command(number, confirm, &message);
            return Ok(None);
        }
        let publish = Publish { channel: number, confirm, mandatory, message, options: None };
        let Some(transaction) = &mut channel.transaction else { return Ok(Some(publish)) };
        transaction.publish(&publish);
        self.check_input_held(number)?;
        Ok(None)
    }

    #[inline]
    fn check_size(&self, channel: ChannelId, size: u64) -> Result<(), MethodFailure> {
        let result = self.core.limits.check_message_size(size);
        result.map_err(|error| MethodFailure { channel, ids: publish::IDS, error })
    }

    /// Whether the first frame of `input` is part of a publish, or commits a transaction that has
    /// publishes. A job command does not count, because workers must go on draining their queues.
    pub(super) fn is_publish_frame(&mut self, input: &[u8]) -> bool {
        const METHOD: u8 = FrameKind::Method as u8;
        const HEADER: u8 = FrameKind::Header as u8;
        const BODY: u8 = FrameKind::Body as u8;
        match *input {
            [METHOD, _, _, _, _, _, _, 0, 60, 0, 40, ref rest @ ..] => {
                rest.iter().skip(2).zip(jobs::EXCHANGE).any(|(byte, expected)| byte != expected)
            }
            [METHOD, high, low, _, _, _, _, 0, 90, 0, 20, ..] => self
                .channels
                .get_mut(u16::from_be_bytes([high, low]))
                .and_then(|channel| channel.transaction.as_ref())
                .is_some_and(|transaction| transaction.publish_count() > 0),
            [HEADER | BODY, high, low, ..] => {
                match self.channels.get_mut(u16::from_be_bytes([high, low])).map(|it| &it.content) {
                    Some(ContentState::Header { method }) => {
                        !publish::parse(method).is_ok_and(|it| it.route.starts_with(jobs::EXCHANGE))
                    }
                    Some(ContentState::Body { assembly, .. }) => {
                        !assembly.route().starts_with(jobs::EXCHANGE)
                            || assembly.final_len() > jobs::MAX_UNBLOCKED_BYTES
                    }
                    Some(ContentState::Idle) | None => true,
                }
            }
            _ => false,
        }
    }
}

fn immediate_not_implemented(channel: ChannelId) -> MethodFailure {
    let error = Error::not_implemented("immediate=true");
    MethodFailure { channel, ids: publish::IDS, error }
}

pub(super) fn expected_method(channel: ChannelId) -> MethodFailure {
    out_of_order(channel, (0, 0), "expected method frame, got non method frame instead")
}

fn expected_header(channel: ChannelId, found: &str) -> MethodFailure {
    let text = format!("expected content header for class 60, got {found} instead");
    out_of_order(channel, publish::IDS, &text)
}

fn out_of_order(channel: ChannelId, ids: (u16, u16), text: &str) -> MethodFailure {
    MethodFailure { channel, ids, error: Error::new(code::UNEXPECTED_FRAME, text) }
}
