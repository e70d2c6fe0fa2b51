//! A sparse index from sequence numbers to arrival times, for the age of the oldest message.
//!
//! A timestamp per message would double the memory of a backlog. Sequence numbers ascend with time,
//! so one mark per second is enough, and old marks are merged to keep the index bounded. A reported
//! age is too high by at most one second or one sixteenth, whichever is more.

use std::collections::VecDeque;

use model::id::Seq;
use model::time::Timestamp;

use crate::error::DecodeError;
use crate::varint::{self, Reader};

/// Minimum distance between two marks, in milliseconds.
const RESOLUTION_MS: u64 = 1000;
/// Old marks are merged at this length. Merging leaves fewer than 700 for a century of arrivals.
const MAX_MARKS: usize = 1024;
/// A merged mark spans at most its age divided by this.
const PRECISION: u64 = 16;

/// Marks in ascending order. Each one covers the messages up to the next mark.
#[derive(Debug, Clone, Default)]
pub(crate) struct ArrivalIndex(VecDeque<(Seq, Timestamp)>);

impl ArrivalIndex {
    /// Whether a message that arrives at `now` needs a new mark.
    #[inline]
    pub(crate) fn needs_mark(&self, now: Timestamp) -> bool {
        self.0.back().is_none_or(|(_, at)| now.0.saturating_sub(at.0) >= RESOLUTION_MS)
    }

    /// Adds a mark and drops those that only cover messages before `oldest`.
    pub(crate) fn mark(&mut self, seq: Seq, now: Timestamp, oldest: Seq) {
        self.0.push_back((seq, now));
        while self.0.get(1).is_some_and(|(next, _)| *next <= oldest) {
            self.0.pop_front();
        }
        if self.0.len() >= MAX_MARKS {
            self.merge(now);
        }
    }

    /// Adds a mark between others, if the one that covers `seq` is too early.
    pub(crate) fn insert(&mut self, seq: Seq, at: Timestamp) {
        if self.get(seq).is_some_and(|known| at.0.saturating_sub(known.0) >= RESOLUTION_MS) {
            self.0.insert(self.0.partition_point(|(first, _)| *first <= seq), (seq, at));
        }
        if let Some(&(_, newest)) = self.0.back().filter(|_| self.0.len() >= MAX_MARKS) {
            self.merge(newest);
        }
    }

    fn merge(&mut self, now: Timestamp) {
        let mut marks = std::mem::take(&mut self.0).into_iter().peekable();
        while let Some(mark) = marks.next() {
            let is_redundant =
                self.0.back().zip(marks.peek()).is_some_and(|((_, from), (_, to))| {
                    to.0.saturating_sub(from.0) <= now.0.saturating_sub(to.0) / PRECISION
                });
            if !is_redundant {
                self.0.push_back(mark);
            }
        }
    }

    pub(crate) fn get(&self, seq: Seq) -> Option<Timestamp> {
        let after = self.0.partition_point(|(first, _)| *first <= seq);
        Some(self.0[after.checked_sub(1)?].1)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        varint::put_len(out, self.0.len());
        for (seq, at) in &self.0 {
            varint::put(out, seq.0);
            varint::put(out, at.0);
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let marks = (0..reader.take()?).map(|_| Ok((Seq(reader.take()?), reader.timestamp()?)));
        marks.collect::<Result<_, _>>().map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_stays_bounded_and_precise_with_stuck_message() {
        const SECONDS: u64 = 100_000;
        let mut arrivals = ArrivalIndex::default();
        for second in 0..SECONDS {
            arrivals.mark(Seq(second), Timestamp(second * 1000), Seq(0));
            assert!(arrivals.0.len() < MAX_MARKS);
        }
        for second in 0..SECONDS {
            let error = second - arrivals.get(Seq(second)).unwrap().0 / 1000;
            assert!(error <= (SECONDS - second) / PRECISION, "{error} s at {second}");
        }
        arrivals.mark(Seq(SECONDS), Timestamp(SECONDS * 1000), Seq(SECONDS));
        assert_eq!(arrivals.0.len(), 1, "marks of consumed messages are dropped");
    }
}
