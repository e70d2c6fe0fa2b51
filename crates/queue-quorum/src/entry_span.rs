//! The messages of a log entry, and the encoding of a list of such entries in snapshots.
//!
//! Each entry is described relative to its predecessor, and equal steps form a run. All fields are
//! varints:
//!
//! ```text
//!  per run: length · index step · term step · skipped messages · message count;  then 0
//! ```

use model::id::Seq;
use queue_core::varint::{self, Reader};

/// A committed log entry and the consecutive messages it published. The same on every member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EntrySpan {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) first: Seq,
    /// Number of messages, including released ones.
    pub(crate) count: u32,
}

impl EntrySpan {
    const ORIGIN: Self = Self { index: 0, term: 0, first: Seq(0), count: 0 };

    /// The sequence number after the last message.
    pub(crate) fn end(&self) -> u64 {
        self.first.0 + u64::from(self.count)
    }
}

/// Encodes non-empty spans, which must be in log order.
pub(crate) fn encode(spans: impl Iterator<Item = EntrySpan>) -> Vec<u8> {
    let mut previous = EntrySpan::ORIGIN;
    let to_step = |span: EntrySpan| {
        let base = std::mem::replace(&mut previous, span);
        let skipped = span.first.0 - base.end();
        [span.index - base.index, span.term - base.term, skipped, u64::from(span.count)]
    };
    let mut steps = spans.map(to_step).peekable();
    let mut out = Vec::new();
    while let Some(step) = steps.next() {
        let repeats = std::iter::from_fn(|| steps.next_if_eq(&step)).count();
        varint::put(&mut out, 1 + repeats as u64);
        for field in step {
            varint::put(&mut out, field);
        }
    }
    varint::put(&mut out, 0);
    out
}

/// Decodes the output of [`encode`]. Returns `None` if the input is malformed or lists a message
/// after `last_seq`.
pub(crate) fn decode(bytes: &[u8], last_seq: Seq) -> Option<Vec<EntrySpan>> {
    let mut reader = Reader::new(bytes);
    let mut take = || reader.take().ok();
    let (mut spans, mut span) = (Vec::new(), EntrySpan::ORIGIN);
    while let length @ 1.. = take()? {
        let (index_step, term_step, skipped, count) = (take()?, take()?, take()?, take()?);
        for _ in 0..length {
            span = EntrySpan {
                index: span.index.checked_add(index_step)?,
                term: span.term.checked_add(term_step)?,
                first: Seq(span.end().checked_add(skipped)?),
                count: u32::try_from(count).ok()?,
            };
            if count == 0 || span.first.0.checked_add(count)? - 1 > last_seq.0 {
                return None;
            }
            spans.push(span);
        }
    }
    Some(spans)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regular_backlog_takes_a_few_bytes() {
        let span = |n| EntrySpan { index: 2 * n, term: 1 + n / 60_000, first: Seq(n), count: 1 };
        let spans: Vec<EntrySpan> = (1..=100_000).map(span).collect();
        let bytes = encode(spans.iter().copied());
        assert!(bytes.len() < 32, "{} bytes", bytes.len());
        assert_eq!(decode(&bytes, Seq(100_000)), Some(spans));
        assert_eq!(decode(&bytes, Seq(99_999)), None);
        for length in 0..bytes.len() {
            assert_eq!(decode(&bytes[..length], Seq(100_000)), None);
        }
    }
}
