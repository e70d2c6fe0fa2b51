//! Responses from a queue's leader to a node: command results and consumer deliveries.
//!
//! ```text
//! response = `QueueResponse` without its events · event*
//! event    = length of the rest u32 · `QueueEvent`
//! ```
//!
//! Both types have the derived encoding.

use bytes::{Bytes, BytesMut};
use model::cancel::CancelReason;
use model::id::{ConsumerId, QueueId, Seq};
use model::message::Message;
use model::stream::OffsetReply;
use model::{DecodeError, codec};
use serde::{Deserialize, Serialize};

use crate::command::{ConsumeResult, DeleteResult, QueueCounts};

/// A message from a queue's leader to the client on one node.
#[derive(Debug, Clone, Serialize, Deserialize)]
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
    #[serde(skip)]
    pub events: Vec<QueueEvent>,
}

/// One element of a [`QueueResponse`].
#[derive(Debug, Clone, Serialize, Deserialize)]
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
    Cancelled { consumer: ConsumerId, reason: CancelReason },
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
    /// A temporary queue has missed messages, and has removed its consumers. Carries the AMQP reply
    /// code and text that close their channels.
    Interrupted { code: u16, text: String },
    /// The consumer may no longer run ahead.
    Recall { consumer: ConsumerId },
    /// The queue has taken back the earlier deliveries that the consumer has not received.
    TakenBack { consumer: ConsumerId },
    /// Whether a consumer with link credit is the single active consumer.
    Activity { consumer: ConsumerId, is_active: bool },
}

/// The result of a command that has a waiting caller.
#[derive(Debug, Clone, Serialize, Deserialize)]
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
    /// The queue has accepted its deletion, and is about to leave the metadata. Answers a count or a
    /// publish.
    Stopped,
    /// The queue is deleted, or the node that serves it is unreachable.
    NoQueue,
    /// The request has had no effect, because a consumer holds ready messages ahead. The queue client
    /// repeats it.
    Recalling,
}

impl QueueResponse {
    /// The numbers of the first and the last command that are reported as applied, if any.
    pub(crate) fn applied(&self) -> Option<(u64, u64)> {
        (self.up_to > 0).then_some((self.first, self.up_to))
    }

    /// The number of the command that the queue expects next, if it has found a gap.
    pub(crate) fn resend_from(&self) -> Option<u64> {
        (self.expected > 0).then_some(self.expected)
    }

    /// An upper bound of the encoded size of the events in bytes.
    pub fn size_hint(&self) -> usize {
        self.events.iter().map(QueueEvent::size_hint).sum()
    }

    /// Splits the response into parts of at most `max_bytes`; a single event may exceed the limit.
    /// The first part holds the applied range and all refusals, which must arrive together.
    pub fn split(&self, max_bytes: usize) -> Vec<Self> {
        let is_refusal = |event: &QueueEvent| {
            matches!(
                event,
                QueueEvent::Refused { .. }
                    | QueueEvent::Reply { reply: Reply::Recalling | Reply::Stopped, .. }
            )
        };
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
        let mut out = BytesMut::with_capacity(codec::encoded_len(self) + self.size_hint());
        codec::put(&mut out, self);
        for event in &self.events {
            codec::put_frame(&mut out, |out| codec::put(out, event));
        }
        out.freeze()
    }

    /// Decodes the output of [`Self::encode`]. Messages share `bytes`.
    pub fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let mut response: Self = codec::take(&mut bytes)?;
        while !bytes.is_empty() {
            match codec::decode_shared(codec::take_frame(&mut bytes)?) {
                // An event of a later release must not discard the confirms and deliveries.
                Err(error @ codec::UNKNOWN_VALUE) => {
                    tracing::warn!(queue_id = response.queue.0, %error, "skipping a queue event");
                }
                event => response.events.push(event?),
            }
        }
        Ok(response)
    }
}

impl QueueEvent {
    /// An upper bound of the encoded size in bytes.
    pub fn size_hint(&self) -> usize {
        match self {
            Self::Deliver { message, .. } => message.encoded_len() + 40,
            _ => 32 + codec::encoded_len(self),
        }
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
            QueueEvent::Reply { number: 77, reply: Reply::Recalling },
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
        let tracked = model::stream::TrackedOffset { name: "n".to_owned(), offset: 9, lag: 3 };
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
                QueueEvent::Cancelled { consumer, reason: CancelReason::Timeout },
                QueueEvent::TimedOut { consumer, code: 406, text: "late".into() },
                QueueEvent::Demand { consumer },
                QueueEvent::GrantUnused { consumer, count: 8 },
                QueueEvent::CreditRequest { consumer, last: Seq(3), bytes: 9 },
                reply(Reply::TooLarge(7)),
                reply(Reply::Consumed(ConsumeResult::ExclusiveUse)),
                reply(Reply::Cancelled(true)),
                reply(Reply::Counted(QueueCounts {
                    ready: 5,
                    consumers: 6,
                    is_draining: true,
                    is_forwarding: false,
                })),
                reply(Reply::GetOk { seq: Seq(1), redelivered: false, message, remaining: 12 }),
                reply(Reply::Empty),
                reply(Reply::Lost),
                reply(Reply::NoQueue),
                reply(Reply::DelayedCancelled(true)),
                reply(Reply::SingleActive),
                reply(Reply::Purged(7)),
                reply(Reply::Deleted(DeleteResult::Deleted(7))),
                reply(Reply::Deleted(DeleteResult::InUse)),
                reply(Reply::Deleted(DeleteResult::NotEmpty)),
                reply(Reply::Stopped),
                reply(Reply::Consumed(ConsumeResult::Subscribed)),
                reply(Reply::Consumed(ConsumeResult::NoQueue)),
                reply(Reply::Consumed(ConsumeResult::TooManyOffsets)),
                reply(Reply::Moved(vec![Seq(9)])),
                QueueEvent::Started { consumer, offset: 9 },
                reply(Reply::Offsets(OffsetReply::Listed(vec![tracked]))),
                reply(Reply::Offsets(OffsetReply::Changed)),
                reply(Reply::Offsets(OffsetReply::NotFound)),
                reply(Reply::Offsets(OffsetReply::LimitReached)),
                reply(Reply::Offsets(OffsetReply::NextOffset(9))),
                QueueEvent::Interrupted { code: 406, text: "gap".into() },
                QueueEvent::Recall { consumer: ConsumerId(5) },
                QueueEvent::TakenBack { consumer: ConsumerId(5) },
                reply(Reply::Recalling),
                QueueEvent::Activity { consumer, is_active: true },
            ],
        }
    }

    #[test]
    fn unknown_event_is_skipped() {
        let known = sample_response().encode();
        let (header, events) = known.split_at(codec::encoded_len(&sample_response()));
        let mut extended = BytesMut::from(header);
        codec::put_frame(&mut extended, |out| out.extend_from_slice(&[99, 1]));
        extended.extend_from_slice(events);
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
    fn responses_match_golden() {
        use QueueEvent as E;
        let mut response = sample_response();
        golden::assert_covers! { response.events;
            E::Refused { .. }, E::Deliver { .. }, E::Attaching { .. }, E::Attached { .. },
            E::Cancelled { .. }, E::TimedOut { .. }, E::Demand { .. }, E::CreditRequest { .. },
            E::GrantUnused { .. }, E::Reply { reply: Reply::Consumed(..), .. },
            E::Reply { reply: Reply::Cancelled(..), .. },
            E::Reply { reply: Reply::Counted(..), .. }, E::Reply { reply: Reply::GetOk { .. }, .. },
            E::Reply { reply: Reply::Empty, .. }, E::Reply { reply: Reply::TooLarge(..), .. },
            E::Reply { reply: Reply::Lost, .. }, E::Reply { reply: Reply::SingleActive, .. },
            E::Reply { reply: Reply::Purged(..), .. }, E::Reply { reply: Reply::Moved(..), .. },
            E::Reply { reply: Reply::Offsets(..), .. }, E::Started { .. },
            E::Reply { reply: Reply::NoQueue, .. }, E::Reply { reply: Reply::Stopped, .. },
            E::Reply { reply: Reply::DelayedCancelled(..), .. },
            E::Reply { reply: Reply::Deleted(..), .. }, E::Interrupted { .. },
            E::Recall { .. }, E::TakenBack { .. }, E::Reply { reply: Reply::Recalling, .. },
            E::Activity { .. },
        };
        golden::assert_values("queue-events", &response.events, codec::encode, |bytes| {
            codec::decode_shared(bytes).unwrap()
        });
        response.events.truncate(2);
        golden::assert_values("queue-responses", &[response], QueueResponse::encode, |bytes| {
            QueueResponse::decode(bytes).unwrap()
        });
    }
}
