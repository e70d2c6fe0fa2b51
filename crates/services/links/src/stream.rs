//! The position of a shovel in a stream.
//!
//! A stream ignores requeues, so each subscription names the first message that the shovel needs.
//! That offset means nothing in a stream that was declared again. A local stream is recognised by
//! its ID. In any other, the shovel reads a known message again, and starts with the oldest one if
//! it gets something else. If retention has removed the known message, that repeats nothing.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) use admin_api::links::Position;
use admin_api::links::{Fingerprint, Origin, STREAM_OFFSET, SourceSpec, StreamPosition};
use message::properties::MessageExt as _;
use model::message::Message;
use stream_core::log::messages_between;

/// How long the known message may take to arrive before the status reports it.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Only a stream accepts an offset. RabbitMQ and Leveret refuse it with this text.
pub(crate) const OFFSET_REFUSED: &str = "invalid arg 'x-stream-offset'";
const REPLACED: &str = "the source stream was declared again; starting with its first message";

/// The offset in the header of a delivery.
pub(crate) fn offset_of(message: &Message) -> Option<u64> {
    u64::try_from(message.header(STREAM_OFFSET)?.as_integer()?).ok()
}

/// What to do with a delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Forward,
    /// The shovel has had it already.
    Discard,
    /// Drop it and all later ones, and subscribe again.
    Resubscribe,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Reading,
    /// Expects the known message until this time, or with `None`, has waited too long.
    Verifying(Option<Duration>),
    /// The known message is gone, so the next delivery must be the oldest message.
    ReadingFromStart,
    /// Has subscribed again without an offset. If the source is a stream, that skipped messages.
    /// A source that has messages must be one if it delivers none until this time.
    DetectingType(Option<Duration>),
    /// The source is not a stream, although messages may have an offset from an earlier hop.
    Queue,
}

/// Tracks the messages of a stream that a shovel has received.
#[derive(Debug, Default)]
pub(crate) struct StreamCursor {
    /// Whether the definition has an offset.
    has_configured_offset: bool,
    /// The phase of a new connection. Any remote queue may turn out to be a stream.
    first_phase: Phase,
    is_filtered: bool,
    started_at_secs: u64,
    phase: Phase,
    /// The ID of the connected stream, if it is local.
    queue_id: Option<u64>,
    /// Whether the source had ready messages when it connected.
    has_messages: bool,
    /// The position after the messages that are confirmed or held.
    next: StreamPosition,
    /// The position of each held message, by offset.
    unconfirmed: BTreeMap<u64, StreamPosition>,
    last_confirmed: Option<u64>,
    /// A position at or before the first unforwardable message.
    first_unforwardable: Option<StreamPosition>,
    /// RabbitMQ also gives offsets to entries that are not messages. Gaps up to this are normal.
    tolerated_gap: u64,
    skipped: u64,
    warning: Option<String>,
    warn_at: Duration,
}

impl StreamCursor {
    /// `started_at_secs` is Unix time.
    pub(crate) fn new(spec: &SourceSpec, next: StreamPosition, started_at_secs: u64) -> Self {
        let is_remote_queue = matches!(spec.origin, Origin::Queue(_)) && spec.is_remote();
        let may_be_stream = spec.is_stream() || (is_remote_queue && spec.may_be_stream);
        let phase = if may_be_stream { Phase::Reading } else { Phase::Queue };
        Self {
            has_configured_offset: spec.is_stream(),
            first_phase: phase,
            is_filtered: spec.consumer_arguments.contains_key(stream_core::options::FILTER),
            started_at_secs,
            phase,
            next,
            ..Self::default()
        }
    }

    /// Where to resume if the unconfirmed messages are lost.
    pub(crate) fn resume_position(&self) -> StreamPosition {
        *self.unconfirmed.values().next().unwrap_or(&self.next)
    }

    /// Where a restarted shovel resumes. It tries the unforwardable messages again.
    pub(crate) fn restart_position(&self) -> StreamPosition {
        self.first_unforwardable.unwrap_or_else(|| self.resume_position())
    }

    pub(crate) fn on_unforwardable(&mut self, message: &Message) {
        self.first_unforwardable = Some(self.restart_position());
        self.on_confirmed(message);
    }

    pub(crate) fn has_configured_offset(&self) -> bool {
        self.has_configured_offset
    }

    /// Whether the source must be expected not to redeliver. If its offsets are from an earlier
    /// hop, the next subscription is refused, which corrects this.
    pub(crate) fn is_stream(&self) -> bool {
        self.has_configured_offset || self.next.start.offset().is_some()
    }

    /// The number of offsets that the stream removed before the shovel had read them.
    pub(crate) fn skipped(&self) -> u64 {
        self.skipped
    }

    /// Only a local stream has a `stream_id`.
    pub(crate) fn on_opened(&mut self, ready: u64, stream_id: Option<u64>) {
        (self.has_messages, self.queue_id) = (ready > 0, stream_id);
        let Some(queue_id) = stream_id else { return };
        if self.next.queue_id.is_some_and(|saved| saved != queue_id) {
            (self.next, self.warning) = (StreamPosition::first(None), Some(REPLACED.to_owned()));
        }
        if self.next.fingerprint.is_none() {
            self.next.queue_id = self.queue_id;
        }
    }

    /// Returns the start of a new subscription, or `None` if that must wait for confirms.
    pub(crate) fn subscribe(&mut self, now: Duration) -> Option<Position> {
        let is_identified = self.queue_id.is_some() && self.queue_id == self.next.queue_id;
        match (self.phase, self.next.start, self.next.fingerprint) {
            (Phase::Queue, ..) => {}
            // The offsets of two streams must not be held together.
            (Phase::ReadingFromStart, ..) => {
                return self.unconfirmed.is_empty().then_some(Position::Offset(0));
            }
            (_, Position::Initial, _) => self.next.start = Position::Time(self.started_at_secs),
            (Phase::Reading, Position::Time(_), _) if !self.has_configured_offset => {
                self.phase = Phase::DetectingType(self.has_messages.then(|| now + VERIFY_TIMEOUT));
            }
            (_, _, Some(known)) if !is_identified => {
                self.phase = Phase::Verifying(Some(now + VERIFY_TIMEOUT));
                return Some(Position::Offset(known.offset));
            }
            (_, start, _) => {
                self.phase = Phase::Reading;
                return Some(start);
            }
        }
        Some(Position::Initial)
    }

    /// `body_len` exceeds the length of the body if that was too large to be read.
    pub(crate) fn on_delivery(&mut self, message: &Message, body_len: u64) -> Verdict {
        let Some(offset) = (self.phase != Phase::Queue).then(|| offset_of(message)).flatten()
        else {
            // Properties that are too large are not read, so they prove nothing.
            if !message.encoded_properties().is_empty() {
                self.on_ordinary_queue();
            }
            return Verdict::Forward;
        };
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(message.encoded_properties());
        hasher.update(&body_len.to_be_bytes());
        // The known message may have been too large until the limit was raised.
        let without_body = Some(Fingerprint { offset, checksum: hasher.clone().finalize() });
        hasher.update(message.body());
        let fingerprint = Some(Fingerprint { offset, checksum: hasher.finalize() });
        let expected = self.next.start.offset().unwrap_or(offset);
        let gap = if self.is_filtered { 0 } else { messages_between(expected, offset) };
        let may_be_normal = self.phase == Phase::Reading && self.queue_id.is_none();
        match self.phase {
            Phase::DetectingType(_) => return Verdict::Resubscribe,
            Phase::Verifying(_)
                if ![fingerprint, without_body].contains(&self.next.fingerprint) =>
            {
                (self.phase, self.tolerated_gap) = (Phase::ReadingFromStart, 0);
                return Verdict::Resubscribe;
            }
            Phase::Verifying(_) if offset < expected => {
                (self.phase, self.next.queue_id) = (Phase::Reading, self.queue_id);
                return Verdict::Discard;
            }
            Phase::ReadingFromStart
                if self.next.fingerprint.is_some_and(|old| offset <= old.offset) =>
            {
                (self.last_confirmed, self.warning) = (None, Some(REPLACED.to_owned()));
            }
            // Retention removes the oldest messages, so a gap is normal if the previous one remains.
            _ if may_be_normal && self.has_configured_offset && gap > self.tolerated_gap => {
                self.tolerated_gap = 2 * gap;
                return Verdict::Resubscribe;
            }
            _ if !may_be_normal && gap > 0 => {
                self.skipped += gap;
                self.warning = Some(format!(
                    "the source stream removed messages before the shovel read them, {} so far; \
                     raise its retention limits",
                    self.skipped
                ));
            }
            _ => {}
        }
        let at = |start| StreamPosition { start, queue_id: self.queue_id, fingerprint };
        self.unconfirmed.insert(offset, at(Position::Offset(offset)));
        (self.next, self.phase) = (at(Position::Offset(offset + 1)), Phase::Reading);
        Verdict::Forward
    }

    pub(crate) fn on_ordinary_queue(&mut self) {
        if !self.has_configured_offset {
            (self.phase, self.next) = (Phase::Queue, StreamPosition::default());
            (self.last_confirmed, self.first_unforwardable) = (None, None);
            self.unconfirmed.clear();
        }
    }

    pub(crate) fn on_confirmed(&mut self, message: &Message) {
        let offset = self.is_stream().then(|| offset_of(message)).flatten();
        let offset = offset.filter(|offset| self.unconfirmed.remove(offset).is_some());
        self.last_confirmed = self.last_confirmed.max(offset);
    }

    /// How many later messages may be confirmed, which reading `offset` again would duplicate.
    pub(crate) fn confirmed_after(&self, offset: Option<u64>) -> u64 {
        self.last_confirmed.zip(offset).map_or(0, |(last, offset)| last.saturating_sub(offset))
    }

    /// Makes the next subscription start at `message`. Call for each dropped message, last first.
    pub(crate) fn rewind_to(&mut self, message: &Message) {
        let dropped = offset_of(message).and_then(|offset| self.unconfirmed.remove(&offset));
        self.next = dropped.unwrap_or(self.next);
    }

    /// Makes the next subscription start at the first unconfirmed message.
    pub(crate) fn on_source_failed(&mut self, error: &str) {
        (self.next, self.phase) = (self.resume_position(), self.first_phase);
        (self.unconfirmed, self.last_confirmed) = (BTreeMap::new(), None);
        if error.contains(OFFSET_REFUSED) {
            self.on_ordinary_queue();
        }
    }

    /// Returns a warning to log. Call after inputs and at [`Self::deadline`].
    pub(crate) fn poll(&mut self, now: Duration) -> Option<String> {
        if let Phase::Verifying(deadline) = &mut self.phase {
            deadline.take_if(|at| *at <= now);
        }
        let warning = self.warning.take_if(|_| self.warn_at <= now)?;
        self.warn_at = now + WARNING_INTERVAL;
        Some(warning)
    }

    /// Whether to subscribe again because the source has delivered nothing.
    pub(crate) fn is_overdue(&self, now: Duration) -> bool {
        matches!(self.phase, Phase::DetectingType(Some(deadline)) if deadline <= now)
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        let verify_at = if let Phase::Verifying(deadline) = self.phase { deadline } else { None };
        verify_at.into_iter().chain(self.warning.as_ref().map(|_| self.warn_at)).min()
    }

    /// A stream that is shorter than the position delivers nothing, and AMQP cannot query its end.
    pub(crate) fn blocked_reason(&self) -> Option<&'static str> {
        (self.phase == Phase::Verifying(None)).then_some(
            "the source stream has delivered nothing at the saved offset; if it was declared \
             again, delete the shovel and create it again",
        )
    }
}
