//! The replicated state of a stream: which messages it retains, and where consumers start.
//!
//! ```text
//!  sequence number   1 2 3 4 5 6 7 8 9     every publish in the Raft log; locates the body
//!  offset            0 1 2 - - 3 4 5 6     accepted publishes only; visible to consumers
//!  segment           └───┘     └─┘ └─┘
//! ```
//!
//! A *segment* is a run of messages that are consecutive in both numberings and arrived in the same
//! second. Segments are the index for offsets and times, and the unit of retention. Nothing is
//! stored per message, and a segment takes a few bytes.

mod codec;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use message::properties::MessageExt as _;
use message::table;
use model::id::{ConsumerId, Seq};
use model::message::Message;
use model::packed::{PackedMap, Row};
use model::settings::{Exemption, Retention};
use model::time::{Millis, Timestamp};

use crate::options::{ConsumerOptions, OFFSET, Start};

/// The maximum number of consumer names whose offsets a stream tracks.
pub const MAX_TRACKED_OFFSETS: usize = 10_000;

/// More offsets than lost log entries can have assigned.
pub const LOST_OFFSETS: u64 = 1 << 30;
/// A restore and a salvage skip a multiple of this many offsets.
pub const SKIP_UNIT: u64 = 1 << 20;
/// Leaves room for appends within the signed integer that carries an offset in AMQP.
const MAX_SKIP_OFFSET: u64 = 1 << 62;
/// A segment of several messages is at most this size, and `1 / MIN_SEGMENTS` of the size limit.
const MAX_SEGMENT_BYTES: u64 = 1 << 20;
const MIN_SEGMENTS: u64 = 8;
/// An idle stream keeps expired segments for `1 / EXPIRY_DELAY_DIVISOR` of the maximum age, within
/// [`EXPIRY_DELAY_MS`], so that one log entry removes many.
const EXPIRY_DELAY_DIVISOR: u64 = 16;
const EXPIRY_DELAY_MS: RangeInclusive<u64> = 1000..=60_000;

/// The size of a message from a backup, in bytes. The backup added the offset header, which must
/// not push a full stream over its size limit.
pub fn restored_len(message: &Message) -> usize {
    let added = message.headers().map_or(0, |headers| {
        let others = table::without_key(headers, OFFSET).len();
        headers.len() - others + if others == 0 { size_of::<u32>() } else { 0 }
    });
    message.encoded_len() - added
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Segment {
    /// The offset of the first message.
    offset: u64,
    /// The sequence number of the first message.
    seq: u64,
    count: u64,
    bytes: u64,
    /// The arrival time in seconds since the Unix epoch.
    second: u64,
    /// The sum of `count` over all earlier segments. Only differences are meaningful.
    preceding_count: u64,
}

/// The key is the last sequence number. The other positions are stored relative to it, so that they
/// take no space.
impl Row<6> for Segment {
    fn to_columns(self) -> [u64; 6] {
        let [offset, preceding] =
            [self.offset, self.preceding_count].map(|it| it.wrapping_sub(self.seq));
        [self.seqs().end().0, self.count, self.bytes, self.second, offset, preceding]
    }

    fn from_columns([last, count, bytes, second, offset, preceding]: [u64; 6]) -> Self {
        let seq = last.wrapping_add(1).wrapping_sub(count);
        let [offset, preceding_count] = [offset, preceding].map(|it| it.wrapping_add(seq));
        Self { offset, seq, count, bytes, second, preceding_count }
    }
}

impl Segment {
    fn end_offset(&self) -> u64 {
        self.offset + self.count
    }

    fn seqs(&self) -> RangeInclusive<Seq> {
        Seq(self.seq)..=Seq(self.seq + self.count - 1)
    }

    fn expires_at(&self, retention: Retention) -> Option<Timestamp> {
        retention.deadline(Timestamp((self.second + 1).saturating_mul(1000)))
    }
}

/// A retained message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredMessage {
    pub offset: u64,
    pub seq: Seq,
    /// The average size in bytes of the messages in its segment.
    pub estimated_bytes: u64,
}

/// The number of messages that had the offsets `from..to`, without the offsets that a restore or a
/// salvage has skipped. Across such a skip, it is the remainder modulo 2^20.
pub fn messages_between(from: u64, to: u64) -> u64 {
    let gap = to.saturating_sub(from);
    if gap < LOST_OFFSETS && !gap.is_multiple_of(SKIP_UNIT) { gap } else { gap % SKIP_UNIT }
}

/// The retained messages and the consumer positions of a stream.
#[derive(Debug, Clone, Default)]
pub struct StreamLog {
    /// All segments except the newest.
    closed: PackedMap<Segment, 6>,
    newest: Option<Segment>,
    next_offset: u64,
    bytes: u64,
    /// The offset at which each named consumer resumes.
    tracked: BTreeMap<String, u64>,
    /// The offset at which each subscription started, to repeat if the reply is lost.
    starts: BTreeMap<ConsumerId, u64>,
}

impl StreamLog {
    /// Adds a message of `bytes`. `seq` must increase and `now` must not decrease between calls.
    pub fn append(&mut self, now: Timestamp, seq: Seq, bytes: u64, retention: Retention) {
        let share = retention.max_bytes.map_or(u64::MAX, |limit| limit / MIN_SEGMENTS);
        let (offset, second) = (self.next_offset, now.0 / 1000);
        match &mut self.newest {
            Some(last)
                if (last.end_offset(), last.seq + last.count) == (offset, seq.0)
                    && last.second >= second
                    && last.bytes + bytes <= share.min(MAX_SEGMENT_BYTES) =>
            {
                last.count += 1;
                last.bytes += bytes;
            }
            last => {
                // A salvage can append entries whose timestamps are out of order.
                let (second, preceding_count) = last.map_or((second, 0), |last| {
                    (second.max(last.second), last.preceding_count + last.count)
                });
                self.push(Segment { offset, seq: seq.0, count: 1, bytes, second, preceding_count });
            }
        }
        self.next_offset += 1;
        self.bytes += bytes;
    }

    fn push(&mut self, segment: Segment) {
        if let Some(previous) = self.newest.replace(segment) {
            self.closed.insert(previous);
        }
    }

    fn oldest(&self) -> Option<Segment> {
        self.closed.first().or(self.newest)
    }

    fn segments(&self) -> impl Iterator<Item = Segment> {
        self.closed.iter().chain(self.newest)
    }

    /// The segments from the first one for which `is_before` is false.
    fn segments_after(
        &self,
        is_before: impl Fn(Segment) -> bool + Copy,
    ) -> impl Iterator<Item = Segment> {
        // Most consumers are at the end of the stream.
        let needs_search = self.closed.last().is_some_and(|last| !is_before(last));
        let closed = needs_search.then(|| self.closed.iter_after(is_before));
        closed.into_iter().flatten().chain(self.newest.filter(|newest| !is_before(*newest)))
    }

    /// Gives the next message the offset `offset`, unless that has been used already.
    pub fn skip_to(&mut self, offset: u64) {
        self.next_offset = self.next_offset.max(offset.min(MAX_SKIP_OFFSET));
    }

    /// Skips the offsets that lost log entries may have assigned. Consumers may have seen them, and
    /// would miss new messages with the same offsets.
    pub fn skip_lost_offsets(&mut self) {
        self.skip_to(self.next_offset + LOST_OFFSETS);
    }

    /// Removes the oldest segment if it exceeds a limit, and returns its sequence numbers. The size
    /// limit keeps the newest segment, so that consumers can receive a message above the limit.
    pub fn pop_excess(
        &mut self,
        now: Timestamp,
        retention: Retention,
    ) -> Option<RangeInclusive<Seq>> {
        let is_too_large =
            !self.closed.is_empty() && retention.max_bytes.is_some_and(|limit| self.bytes > limit);
        let oldest = self.oldest()?;
        let is_too_old = oldest.expires_at(retention).is_some_and(|deadline| deadline <= now);
        if retention.exemption == Exemption::Everything || !(is_too_large || is_too_old) {
            return None;
        }
        self.closed.remove([oldest.seqs().end().0]).or_else(|| self.newest.take());
        self.bytes -= oldest.bytes;
        Some(oldest.seqs())
    }

    /// When [`Self::pop_excess`] must be called if nothing else happens to the stream.
    pub fn next_deadline(&self, retention: Retention) -> Option<Timestamp> {
        let max_age = retention.max_age?;
        let (min, max) = EXPIRY_DELAY_MS.into_inner();
        let delay = Millis((max_age.0 / EXPIRY_DELAY_DIVISOR).clamp(min, max));
        Some(self.oldest()?.expires_at(retention)? + delay)
    }

    /// The offset of the oldest message, or [`Self::next_offset`] if there is none.
    pub fn first_offset(&self) -> u64 {
        self.oldest().map_or(self.next_offset, |segment| segment.offset)
    }

    /// The offset that the next message will get.
    pub fn next_offset(&self) -> u64 {
        self.next_offset
    }

    /// The arrival time of the oldest message, rounded down to a second.
    pub fn first_timestamp(&self) -> Option<Timestamp> {
        self.oldest().map(|segment| Timestamp(segment.second.saturating_mul(1000)))
    }

    pub fn segment_count(&self) -> u64 {
        self.closed.len() + u64::from(self.newest.is_some())
    }

    /// The total size of the retained messages.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The number of retained messages from `offset` on.
    pub fn count_from(&self, offset: u64) -> u64 {
        let (Some(first), Some(last)) = (self.segments_from(offset).next(), self.newest) else {
            return 0;
        };
        last.preceding_count + last.count
            - first.preceding_count
            - offset.saturating_sub(first.offset)
    }

    fn segments_from(&self, offset: u64) -> impl Iterator<Item = Segment> {
        self.segments_after(move |segment| segment.end_offset() <= offset)
    }

    /// The retained messages from `offset` on.
    pub fn messages_from(&self, offset: u64) -> impl Iterator<Item = StoredMessage> {
        self.segments_from(offset).flat_map(move |segment| {
            let estimated_bytes = segment.bytes / segment.count;
            (offset.max(segment.offset)..segment.end_offset()).map(move |offset| {
                let seq = Seq(segment.seq + (offset - segment.offset));
                StoredMessage { offset, seq, estimated_bytes }
            })
        })
    }

    /// See [`StoredMessage::estimated_bytes`]. Returns `None` unless the message is retained.
    pub fn estimated_bytes(&self, seq: Seq) -> Option<u64> {
        let segment = self.closed.iter_from([seq.0]).next().or(self.newest);
        let segment = segment.filter(|segment| segment.seqs().contains(&seq))?;
        Some(segment.bytes / segment.count)
    }

    /// The sequence numbers of the retained messages, in ascending order.
    pub fn seq_ranges(&self) -> impl Iterator<Item = RangeInclusive<Seq>> {
        self.segments().map(|segment| segment.seqs())
    }

    /// Adds a subscription and returns its first offset. Returns `None` if its name cannot be tracked
    /// because of [`MAX_TRACKED_OFFSETS`].
    pub fn subscribe(
        &mut self,
        now: Timestamp,
        consumer: ConsumerId,
        tag: &str,
        options: &ConsumerOptions,
    ) -> Option<u64> {
        let stored = self.tracked.get(tag).copied().filter(|_| options.is_tracked);
        let offset = stored.unwrap_or_else(|| self.resolve(now, options.start));
        // Storing it at once keeps a consumer that fails early from starting at a later `next`.
        // An offset beyond the end may be a mistake, which must not outlast the subscription.
        if options.is_tracked && !self.set_tracked(tag, offset.min(self.next_offset)) {
            return None;
        }
        self.starts.insert(consumer, offset);
        Some(offset)
    }

    /// The offset of the first message that arrived in or after the second of `time`.
    pub fn first_since(&self, time: Timestamp) -> u64 {
        let mut later = self.segments_after(move |segment| segment.second < time.0 / 1000);
        later.next().map_or(self.next_offset, |segment| segment.offset)
    }

    /// The start of the second in which a retained message arrived.
    pub fn arrived_at(&self, offset: u64) -> Option<Timestamp> {
        let segment = self.segments_from(offset).next().filter(|it| it.offset <= offset)?;
        Some(Timestamp(segment.second * 1000))
    }

    fn resolve(&self, now: Timestamp, start: Start) -> u64 {
        match start {
            Start::First => self.first_offset(),
            Start::Last => self.newest.map_or(self.next_offset, |last| last.end_offset() - 1),
            Start::Next => self.next_offset,
            Start::Offset(offset) => offset,
            Start::Time(time) => self.first_since(time),
            Start::Ago(age) => self.first_since(Timestamp(now.0.saturating_sub(age.0))),
        }
    }

    /// The result of [`Self::subscribe`] for a current subscription.
    pub fn start_of(&self, consumer: ConsumerId) -> Option<u64> {
        self.starts.get(&consumer).copied()
    }

    pub fn unsubscribe(&mut self, consumer: ConsumerId) {
        self.starts.remove(&consumer);
    }

    /// The tracked offsets by consumer name.
    pub fn tracked(&self) -> &BTreeMap<String, u64> {
        &self.tracked
    }

    /// Sets a tracked offset. Returns `false` if a new name would exceed [`MAX_TRACKED_OFFSETS`].
    pub fn set_tracked(&mut self, name: &str, offset: u64) -> bool {
        let fits = self.tracked.len() < MAX_TRACKED_OFFSETS || self.tracked.contains_key(name);
        if fits {
            self.tracked.insert(name.to_owned(), offset);
        }
        fits
    }

    /// Records a consumer's progress. It never moves backwards, because an earlier consumer of the
    /// same name may report late, and it does not recreate a deleted name. A consumer that waits
    /// beyond the end has made no progress.
    pub fn advance_tracked(&mut self, name: &str, offset: u64) {
        if let Some(stored) = self.tracked.get_mut(name).filter(|_| offset <= self.next_offset) {
            *stored = offset.max(*stored);
        }
    }

    /// Returns whether the name was tracked.
    pub fn delete_tracked(&mut self, name: &str) -> bool {
        self.tracked.remove(name).is_some()
    }
}
