//! Responses from a queue's leader to a node: command results and consumer deliveries.
//!
//! ```text
//! response = queue u64 · term u64 · boot u64 · first u64 · up_to u64 · expected u64 · event*
//! event    = length of the rest u32 · kind u8 · command number or consumer u64 · fields
//! ```

use admin_api::stream::OffsetReply;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use model::DecodeError;
use model::id::{ConsumerId, QueueId, Seq};
use model::message::Message;

use crate::command::{ConsumeResult, DeleteResult, InternalEvent, QueueCounts};
use crate::rpc::command::{
    put_bytes, put_frame, put_header, put_seqs, take_bytes, take_seqs, take_string,
};
use crate::rpc::stream;

/// A message from a queue's leader to the client on one node.
#[derive(Debug, Clone)]
pub struct QueueResponse {
    pub queue: QueueId,
    /// The leader's term. Responses from older terms are ignored.
    pub term: u64,
    /// The boot of the receiving node that the response is addressed to.
    pub boot: u64,
    /// Number of the first applied command.
    pub first: u64,
    /// Number of the last applied command; 0 if none is reported.
    pub up_to: u64,
    /// The command number to resend from after a gap; 0 if there is no gap.
    pub expected: u64,
    pub events: Vec<QueueEvent>,
}

/// One element of a [`QueueResponse`].
#[derive(Debug, Clone)]
pub enum QueueEvent {
    /// The publish with this number was refused.
    Refused { number: u64 },
    /// The reply to the request with this number.
    Reply { number: u64, reply: Reply },
    /// A delivery. If `resent` is set, the consumer may already have received it.
    Deliver { consumer: ConsumerId, seq: Seq, redelivered: bool, resent: bool, message: Message },
    /// Start of the attach with this command number. From here on deliveries are complete and in
    /// order: first the unsettled ones, then new ones.
    Attaching { number: u64 },
    /// End of the attach with this command number. All unsettled deliveries have been resent.
    Attached { number: u64 },
    /// The queue cancelled a consumer.
    Cancelled { consumer: ConsumerId },
    /// A consumer exceeded its acknowledgement timeout. Carries the AMQP reply code and text.
    TimedOut { consumer: ConsumerId, code: u16, text: String },
    /// Messages are ready for a consumer that has no grant left.
    Demand { consumer: ConsumerId },
    /// Deliveries up to `last` wait for this many bytes of credit.
    CreditRequest { consumer: ConsumerId, last: Seq, bytes: u64 },
    /// The first offset of a stream consumer. Repeated after a leader change.
    Started { consumer: ConsumerId, offset: u64 },
    /// A grant was not used.
    GrantUnused { consumer: ConsumerId, count: u32 },
}

/// The result of a command that has a waiting caller.
#[derive(Debug, Clone)]
pub enum Reply {
    Consumed(ConsumeResult),
    /// Holds `true` if the last consumer left and the queue must be auto-deleted.
    Cancelled(bool),
    Counted(QueueCounts),
    GetOk {
        seq: Seq,
        redelivered: bool,
        message: Message,
        remaining: u64,
    },
    Empty,
    /// The next message has this size, which exceeds the limit of the get.
    TooLarge(u64),
    /// The request was already applied or was malformed, and no result is available.
    Lost,
    /// `basic.get` was refused because the queue has a single active consumer.
    SingleActive,
    /// The messages that a move step acquired or removed.
    Moved(Vec<Seq>),
    Offsets(OffsetReply),
    Purged(u64),
    Deleted(DeleteResult),
    /// Whether the message to cancel was still pending.
    DelayedCancelled(bool),
}

const UNKNOWN_EVENT: DecodeError = DecodeError("unknown event kind");

mod kind {
    pub(super) const REFUSED: u8 = 1;
    pub(super) const DELIVER: u8 = 2;
    pub(super) const ATTACHED: u8 = 3;
    pub(super) const CONSUMER_CANCELLED: u8 = 4;
    pub(super) const TIMED_OUT: u8 = 5;
    pub(super) const DEMAND: u8 = 6;
    pub(super) const GRANT_UNUSED: u8 = 7;
    pub(super) const ATTACHING: u8 = 8;
    pub(super) const CREDIT_REQUEST: u8 = 9;
    pub(super) const STARTED: u8 = 10;
    pub(super) const CONSUMED: u8 = 16;
    pub(super) const CANCELLED: u8 = 17;
    pub(super) const GET_OK: u8 = 18;
    pub(super) const EMPTY: u8 = 19;
    pub(super) const SINGLE_ACTIVE: u8 = 20;
    pub(super) const PURGED: u8 = 21;
    pub(super) const DELETED: u8 = 22;
    pub(super) const COUNTED: u8 = 23;
    pub(super) const LOST: u8 = 24;
    pub(super) const TOO_LARGE: u8 = 25;
    pub(super) const MOVED: u8 = 26;
    pub(super) const OFFSETS: u8 = 27;
    pub(super) const DELAYED_CANCELLED: u8 = 28;
}

impl InternalEvent for QueueResponse {}

impl QueueResponse {
    /// Approximate encoded size of the events in bytes.
    pub fn size_hint(&self) -> usize {
        self.events.iter().map(QueueEvent::size_hint).sum()
    }

    /// Splits the response into parts of at most `max_bytes`; a single event may exceed the limit.
    /// The first part holds the applied range and all refusals, which must arrive together.
    pub fn split(&self, max_bytes: usize) -> Vec<Self> {
        let is_refusal = |event: &QueueEvent| matches!(event, QueueEvent::Refused { .. });
        let (refusals, rest): (Vec<_>, Vec<_>) = self.events.iter().cloned().partition(is_refusal);
        let mut parts = vec![Self { events: refusals, ..*self }];
        let mut size = max_bytes;
        for event in rest {
            size += event.size_hint();
            match parts.last_mut() {
                Some(part) if size <= max_bytes => part.events.push(event),
                _ => {
                    size = event.size_hint();
                    let events = vec![event];
                    parts.push(Self { first: 0, up_to: 0, expected: 0, events, ..*self });
                }
            }
        }
        parts
    }

    /// Extends the applied range with `first..=last`. A range after a gap is ignored; its commands
    /// will be resent.
    pub fn add_applied(&mut self, first: u64, last: u64) {
        if self.up_to == 0 {
            (self.first, self.up_to) = (first, last);
        } else if first <= self.up_to + 1 {
            (self.first, self.up_to) = (self.first.min(first), self.up_to.max(last));
        }
    }

    /// Moves the report of applied commands, which confirms publishes, to a response of its own.
    /// Returns `None` if there is no report, or if other parts of the response depend on it.
    pub fn split_off_applied(&mut self) -> Option<Self> {
        let is_for_consumer = |event: &QueueEvent| {
            matches!(event, QueueEvent::Deliver { .. } | QueueEvent::CreditRequest { .. })
        };
        if self.up_to == 0 || self.expected > 0 || !self.events.iter().all(is_for_consumer) {
            return None;
        }
        let applied = Self { events: Vec::new(), ..*self };
        (self.first, self.up_to) = (0, 0);
        Some(applied)
    }

    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(48 + self.size_hint());
        let Self { queue, term, boot, first, up_to, expected, .. } = *self;
        for number in [queue.0, term, boot, first, up_to, expected] {
            out.put_u64_le(number);
        }
        for event in &self.events {
            put_frame(&mut out, |out| event.encode(out));
        }
        out.freeze()
    }

    pub fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let mut response = Self {
            queue: QueueId(bytes.try_get_u64_le()?),
            term: bytes.try_get_u64_le()?,
            boot: bytes.try_get_u64_le()?,
            first: bytes.try_get_u64_le()?,
            up_to: bytes.try_get_u64_le()?,
            expected: bytes.try_get_u64_le()?,
            events: Vec::new(),
        };
        while bytes.has_remaining() {
            let event = take_bytes(&mut bytes)?;
            match QueueEvent::decode(event) {
                // An event of a later release must not discard the confirms and deliveries.
                Err(UNKNOWN_EVENT) => {}
                event => response.events.push(event?),
            }
        }
        Ok(response)
    }
}

impl QueueEvent {
    /// Approximate encoded size in bytes.
    pub fn size_hint(&self) -> usize {
        match self {
            Self::Deliver { message, .. }
            | Self::Reply { reply: Reply::GetOk { message, .. }, .. } => message.encoded_len() + 40,
            Self::Reply { reply: Reply::Moved(seqs), .. } => 40 + seqs.len() * 8,
            _ => 40,
        }
    }

    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Refused { number } => put_header(out, kind::REFUSED, *number),
            Self::Deliver { consumer, seq, redelivered, resent, message } => {
                put_header(out, kind::DELIVER, consumer.0);
                out.put_u64_le(seq.0);
                out.put_u8(u8::from(*redelivered) | (u8::from(*resent) << 1));
                message.encode_into(out);
            }
            Self::Attaching { number } => put_header(out, kind::ATTACHING, *number),
            Self::Attached { number } => put_header(out, kind::ATTACHED, *number),
            Self::Cancelled { consumer } => put_header(out, kind::CONSUMER_CANCELLED, consumer.0),
            Self::TimedOut { consumer, code, text } => {
                put_header(out, kind::TIMED_OUT, consumer.0);
                out.put_u16_le(*code);
                put_bytes(out, text.as_bytes());
            }
            Self::Demand { consumer } => put_header(out, kind::DEMAND, consumer.0),
            Self::CreditRequest { consumer, last, bytes } => {
                put_header(out, kind::CREDIT_REQUEST, consumer.0);
                out.put_u64_le(last.0);
                out.put_u64_le(*bytes);
            }
            Self::Started { consumer, offset } => {
                put_header(out, kind::STARTED, consumer.0);
                out.put_u64_le(*offset);
            }
            Self::GrantUnused { consumer, count } => {
                put_header(out, kind::GRANT_UNUSED, consumer.0);
                out.put_u32_le(*count);
            }
            Self::Reply { number, reply } => match reply {
                Reply::Consumed(consumed) => {
                    put_header(out, kind::CONSUMED, *number);
                    out.put_u8(match consumed {
                        ConsumeResult::Subscribed => 0,
                        ConsumeResult::ExclusiveUse => 1,
                        ConsumeResult::NoQueue => 2,
                        ConsumeResult::TooManyOffsets => 3,
                    });
                }
                Reply::Cancelled(last) => {
                    put_header(out, kind::CANCELLED, *number);
                    out.put_u8(u8::from(*last));
                }
                Reply::Counted(counts) => {
                    put_header(out, kind::COUNTED, *number);
                    out.put_u64_le(counts.ready);
                    out.put_u64_le(counts.consumers);
                    out.put_u8(counts.is_draining.into());
                }
                Reply::GetOk { seq, redelivered, message, remaining } => {
                    put_header(out, kind::GET_OK, *number);
                    out.put_u64_le(seq.0);
                    out.put_u8(u8::from(*redelivered));
                    out.put_u64_le(*remaining);
                    message.encode_into(out);
                }
                Reply::Empty => put_header(out, kind::EMPTY, *number),
                Reply::TooLarge(bytes) => {
                    put_header(out, kind::TOO_LARGE, *number);
                    out.put_u64_le(*bytes);
                }
                Reply::Lost => put_header(out, kind::LOST, *number),
                Reply::SingleActive => put_header(out, kind::SINGLE_ACTIVE, *number),
                Reply::DelayedCancelled(found) => {
                    put_header(out, kind::DELAYED_CANCELLED, *number);
                    out.put_u8(u8::from(*found));
                }
                Reply::Moved(seqs) => {
                    put_header(out, kind::MOVED, *number);
                    put_seqs(out, seqs);
                }
                Reply::Offsets(reply) => {
                    put_header(out, kind::OFFSETS, *number);
                    stream::put_offset_reply(out, reply);
                }
                Reply::Purged(count) => {
                    put_header(out, kind::PURGED, *number);
                    out.put_u64_le(*count);
                }
                Reply::Deleted(deleted) => {
                    put_header(out, kind::DELETED, *number);
                    let (status, count) = match deleted {
                        DeleteResult::Deleted(count) => (0, *count),
                        DeleteResult::InUse => (1, 0),
                        DeleteResult::NotEmpty => (2, 0),
                        DeleteResult::NoQueue => (3, 0),
                    };
                    out.put_u8(status);
                    out.put_u64_le(count);
                }
            },
        }
    }

    fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let kind = bytes.try_get_u8()?;
        let number = bytes.try_get_u64_le()?;
        let consumer = ConsumerId(number);
        let reply = |reply| Self::Reply { number, reply };
        Ok(match kind {
            kind::REFUSED => Self::Refused { number },
            kind::DELIVER => {
                let seq = Seq(bytes.try_get_u64_le()?);
                let flags = bytes.try_get_u8()?;
                let (redelivered, resent) = (flags & 1 != 0, flags & 2 != 0);
                let message = Message::decode(bytes)?;
                Self::Deliver { consumer, seq, redelivered, resent, message }
            }
            kind::ATTACHING => Self::Attaching { number },
            kind::ATTACHED => Self::Attached { number },
            kind::CONSUMER_CANCELLED => Self::Cancelled { consumer },
            kind::TIMED_OUT => Self::TimedOut {
                consumer,
                code: bytes.try_get_u16_le()?,
                text: take_string(&mut bytes)?,
            },
            kind::DEMAND => Self::Demand { consumer },
            kind::CREDIT_REQUEST => Self::CreditRequest {
                consumer,
                last: Seq(bytes.try_get_u64_le()?),
                bytes: bytes.try_get_u64_le()?,
            },
            kind::STARTED => Self::Started { consumer, offset: bytes.try_get_u64_le()? },
            kind::GRANT_UNUSED => Self::GrantUnused { consumer, count: bytes.try_get_u32_le()? },
            kind::CONSUMED => reply(Reply::Consumed(match bytes.try_get_u8()? {
                0 => ConsumeResult::Subscribed,
                1 => ConsumeResult::ExclusiveUse,
                3 => ConsumeResult::TooManyOffsets,
                _ => ConsumeResult::NoQueue,
            })),
            kind::CANCELLED => reply(Reply::Cancelled(bytes.try_get_u8()? != 0)),
            kind::COUNTED => reply(Reply::Counted(QueueCounts {
                ready: bytes.try_get_u64_le()?,
                consumers: bytes.try_get_u64_le()?,
                is_draining: bytes.try_get_u8()? != 0,
            })),
            kind::GET_OK => {
                let seq = Seq(bytes.try_get_u64_le()?);
                let redelivered = bytes.try_get_u8()? != 0;
                let remaining = bytes.try_get_u64_le()?;
                let message = Message::decode(bytes)?;
                reply(Reply::GetOk { seq, redelivered, message, remaining })
            }
            kind::EMPTY => reply(Reply::Empty),
            kind::TOO_LARGE => reply(Reply::TooLarge(bytes.try_get_u64_le()?)),
            kind::LOST => reply(Reply::Lost),
            kind::SINGLE_ACTIVE => reply(Reply::SingleActive),
            kind::DELAYED_CANCELLED => reply(Reply::DelayedCancelled(bytes.try_get_u8()? != 0)),
            kind::MOVED => reply(Reply::Moved(take_seqs(&mut bytes)?)),
            kind::OFFSETS => reply(Reply::Offsets(stream::take_offset_reply(&mut bytes)?)),
            kind::PURGED => reply(Reply::Purged(bytes.try_get_u64_le()?)),
            kind::DELETED => {
                let (status, count) = (bytes.try_get_u8()?, bytes.try_get_u64_le()?);
                reply(Reply::Deleted(match status {
                    0 => DeleteResult::Deleted(count),
                    1 => DeleteResult::InUse,
                    2 => DeleteResult::NotEmpty,
                    _ => DeleteResult::NoQueue,
                }))
            }
            _ => return Err(UNKNOWN_EVENT),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::golden;

    #[test]
    fn split_preserves_events_and_puts_refusals_first() {
        let deliver = |seq: u64, bytes: usize| QueueEvent::Deliver {
            consumer: ConsumerId(9),
            seq: Seq(seq),
            redelivered: false,
            resent: false,
            message: Message::from_parts("", "key", &[0, 0], &vec![0; bytes]),
        };
        let events = vec![
            deliver(1, 400),
            QueueEvent::Refused { number: 76 },
            deliver(2, 400),
            deliver(3, 5000),
            QueueEvent::Attached { number: 8 },
            QueueEvent::Refused { number: 77 },
        ];
        let queue = QueueId(16);
        let response =
            QueueResponse { queue, term: 2, boot: 5, first: 70, up_to: 77, expected: 78, events };
        let parts = response.split(1000);
        let headers: Vec<_> = parts.iter().map(|part| (part.up_to, part.expected)).collect();
        assert_eq!(headers, [(77, 78), (0, 0), (0, 0), (0, 0)]);
        let bytes = |response: &QueueResponse| response.encode();
        assert!(parts.iter().all(|part| (part.queue, part.term, part.boot)
            == (response.queue, response.term, response.boot)));
        assert!(parts.iter().all(|part| part.size_hint() <= 1000 || part.events.len() == 1));
        // All refusals first, the rest in order.
        let ordered =
            [1, 5, 0, 2, 3, 4].map(|index: usize| response.events[index].clone()).to_vec();
        let ordered = bytes(&QueueResponse { events: ordered, ..response });
        let events = parts.into_iter().flat_map(|part| part.events).collect();
        assert_eq!(bytes(&QueueResponse { events, ..response }), ordered);
    }

    #[test]
    fn applied_range_never_spans_a_gap() {
        let (queue, events) = (QueueId(16), Vec::new());
        let mut response =
            QueueResponse { queue, term: 2, boot: 5, first: 0, up_to: 0, expected: 0, events };
        let mut add = |first, last| {
            response.add_applied(first, last);
            (response.first, response.up_to)
        };
        assert_eq!(add(5, 7), (5, 7));
        assert_eq!(add(8, 9), (5, 9));
        assert_eq!(add(11, 12), (5, 9), "command 10 has not been reported");
        assert_eq!(add(2, 10), (2, 10));
        assert_eq!(add(3, 4), (2, 10));
    }

    fn sample_response() -> QueueResponse {
        let message = golden::sample_message();
        let consumer = ConsumerId(9);
        let reply = |reply| QueueEvent::Reply { number: 3, reply };
        QueueResponse {
            queue: QueueId(16),
            term: 2,
            boot: 5,
            first: 70,
            up_to: 77,
            expected: 0,
            events: vec![
                QueueEvent::Refused { number: 76 },
                QueueEvent::Deliver {
                    consumer,
                    seq: Seq(4),
                    redelivered: true,
                    resent: false,
                    message: message.clone(),
                },
                QueueEvent::Attaching { number: 8 },
                QueueEvent::Attached { number: 8 },
                QueueEvent::Cancelled { consumer },
                QueueEvent::TimedOut { consumer, code: 406, text: "late".into() },
                QueueEvent::Demand { consumer },
                QueueEvent::GrantUnused { consumer, count: 8 },
                QueueEvent::CreditRequest { consumer, last: Seq(3), bytes: 9 },
                reply(Reply::TooLarge(7)),
                reply(Reply::Consumed(ConsumeResult::ExclusiveUse)),
                reply(Reply::Cancelled(true)),
                reply(Reply::Counted(QueueCounts { ready: 5, consumers: 6, is_draining: true })),
                reply(Reply::GetOk { seq: Seq(1), redelivered: false, message, remaining: 12 }),
                reply(Reply::Empty),
                reply(Reply::Lost),
                reply(Reply::SingleActive),
                reply(Reply::Purged(7)),
                reply(Reply::Deleted(DeleteResult::Deleted(7))),
                reply(Reply::Deleted(DeleteResult::InUse)),
                reply(Reply::Deleted(DeleteResult::NotEmpty)),
                reply(Reply::Deleted(DeleteResult::NoQueue)),
                reply(Reply::Consumed(ConsumeResult::Subscribed)),
                reply(Reply::Consumed(ConsumeResult::NoQueue)),
            ],
        }
    }

    #[test]
    fn unknown_event_is_skipped() {
        let known = sample_response().encode();
        let (header, events) = known.split_at(48);
        let mut extended = BytesMut::from(header);
        put_frame(&mut extended, |out| put_header(out, u8::MAX, 1));
        extended.put_slice(events);
        assert_eq!(QueueResponse::decode(extended.freeze()).unwrap().encode(), known);
    }

    #[test]
    fn round_trips() {
        let response = sample_response();
        let bytes = response.encode();
        let decoded = QueueResponse::decode(bytes.clone()).expect("valid encoding");
        assert_eq!(
            (decoded.events.len(), decoded.encode()),
            (response.events.len(), bytes.clone())
        );
        for length in 0..bytes.len() {
            let truncated = QueueResponse::decode(bytes.slice(..length));
            assert!(
                truncated.map_or(true, |truncated| truncated.events.len() < response.events.len())
            );
        }
    }

    #[test]
    fn moved_reply_encoding_is_stable() {
        let event = QueueEvent::Reply { number: 3, reply: Reply::Moved(vec![Seq(9)]) };
        let bytes = golden::capture(|out| event.encode(out));
        assert_eq!(bytes[..], [26, 3, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(format!("{:?}", QueueEvent::decode(bytes).unwrap()), format!("{event:?}"));
    }

    #[test]
    fn stream_event_encoding_is_stable() {
        let reply = |reply| QueueEvent::Reply { number: 3, reply };
        let (three, nine) = (3_u64.to_le_bytes(), 9_u64.to_le_bytes());
        let tracked = admin_api::stream::TrackedOffset { name: "n".to_owned(), offset: 9, lag: 3 };
        let listed = [&[0, 1, 0, 0, 0, b'n'][..], &nine, &three].concat();
        for (event, kind, fields) in [
            (QueueEvent::Started { consumer: ConsumerId(3), offset: 9 }, 10, &nine[..]),
            (reply(Reply::Consumed(ConsumeResult::TooManyOffsets)), 16, &[3]),
            (reply(Reply::Offsets(OffsetReply::Listed(vec![tracked]))), 27, &listed),
            (reply(Reply::Offsets(OffsetReply::Changed)), 27, &[1]),
            (reply(Reply::Offsets(OffsetReply::NotFound)), 27, &[2]),
            (reply(Reply::Offsets(OffsetReply::LimitReached)), 27, &[3]),
            (reply(Reply::Offsets(OffsetReply::NextOffset(9))), 27, &[4, 9, 0, 0, 0, 0, 0, 0, 0]),
        ] {
            let bytes = golden::capture(|out| event.encode(out));
            assert_eq!(bytes, [&[kind][..], &three, fields].concat());
            assert_eq!(format!("{:?}", QueueEvent::decode(bytes).unwrap()), format!("{event:?}"));
        }
    }

    #[test]
    fn responses_match_golden() {
        use QueueEvent as E;
        let mut response = sample_response();
        // `Moved`, `Offsets` and `Started` have separate tests.
        golden::assert_covers! { response.events;
            E::Refused { .. }, E::Deliver { .. }, E::Attaching { .. }, E::Attached { .. },
            E::Cancelled { .. }, E::TimedOut { .. }, E::Demand { .. }, E::CreditRequest { .. },
            E::GrantUnused { .. }, E::Reply { reply: Reply::Consumed(..), .. },
            E::Reply { reply: Reply::Cancelled(..), .. },
            E::Reply { reply: Reply::Counted(..), .. }, E::Reply { reply: Reply::GetOk { .. }, .. },
            E::Reply { reply: Reply::Empty, .. }, E::Reply { reply: Reply::TooLarge(..), .. },
            E::Reply { reply: Reply::Lost, .. }, E::Reply { reply: Reply::SingleActive, .. },
            E::Reply { reply: Reply::Purged(..) | Reply::Moved(..) | Reply::Offsets(..), .. }
                | E::Started { .. },
            E::Reply { reply: Reply::Deleted(..) | Reply::DelayedCancelled(..), .. },
        };
        golden::assert_values(
            "queue-events",
            &response.events,
            |event| golden::capture(|out| event.encode(out)),
            |bytes| QueueEvent::decode(bytes).unwrap(),
        );
        response.events.truncate(2);
        golden::assert_values("queue-responses", &[response], QueueResponse::encode, |bytes| {
            QueueResponse::decode(bytes).unwrap()
        });
    }
}
