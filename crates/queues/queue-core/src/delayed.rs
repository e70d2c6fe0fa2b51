//! Messages that wait for a delayed retry.

use std::collections::BTreeMap;

use model::id::Seq;
use model::time::Timestamp;

use crate::error::DecodeError;
use crate::message::{Message, NEVER};
use crate::run_length;
use crate::varint::{self, Reader};

/// Delayed messages, ordered by due time and then sequence number.
#[derive(Debug, Clone)]
pub(crate) struct DelayedMessages {
    /// Earliest due time, or [`NEVER`]. Cached because every command checks it.
    next_due: Timestamp,
    waiting: BTreeMap<(Timestamp, Seq), Message>,
    due_by_seq: BTreeMap<Seq, Timestamp>,
    bytes: u64,
}

impl Default for DelayedMessages {
    fn default() -> Self {
        Self { next_due: NEVER, waiting: BTreeMap::new(), due_by_seq: BTreeMap::new(), bytes: 0 }
    }
}

impl DelayedMessages {
    pub(crate) fn len(&self) -> u64 {
        self.waiting.len() as u64
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn push(&mut self, message: Message, due: Timestamp) {
        let previous = self.due_by_seq.insert(message.seq, due);
        debug_assert!(previous.is_none(), "message delayed twice");
        self.waiting.insert((due, message.seq), message);
        self.next_due = self.next_due.min(due);
        self.bytes += u64::from(message.bytes);
    }

    /// The earliest due time, or [`NEVER`].
    pub(crate) fn deadline(&self) -> Timestamp {
        self.next_due
    }

    #[inline]
    pub(crate) fn pop_due(&mut self, now: Timestamp) -> Option<Message> {
        if self.next_due > now {
            return None;
        }
        let (&(_, seq), _) = self.waiting.first_key_value()?;
        self.remove(seq)
    }

    pub(crate) fn due_at(&self, seq: Seq) -> Option<Timestamp> {
        self.due_by_seq.get(&seq).copied()
    }

    pub(crate) fn remove(&mut self, seq: Seq) -> Option<Message> {
        let due = self.due_by_seq.remove(&seq)?;
        let message = self.waiting.remove(&(due, seq))?;
        self.next_due = self.waiting.first_key_value().map_or(NEVER, |((due, _), _)| *due);
        self.bytes -= u64::from(message.bytes);
        Some(message)
    }

    pub(crate) fn find(&self, seq: Seq) -> Option<Message> {
        let due = *self.due_by_seq.get(&seq)?;
        self.waiting.get(&(due, seq)).copied()
    }

    /// Iterates in sequence number order, starting at `first`.
    pub(crate) fn iter_from(&self, first: Seq) -> impl Iterator<Item = Message> {
        self.due_by_seq.range(first..).map(|(seq, due)| self.waiting[&(*due, *seq)])
    }

    /// Sequence numbers in ascending order.
    pub(crate) fn seqs(&self) -> impl Iterator<Item = Seq> {
        self.due_by_seq.keys().copied()
    }

    /// Iterates in order of due time.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Message> {
        self.waiting.values()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        varint::put(out, self.len());
        run_length::encode(out, 0, self.waiting.iter().map(|((due, _), message)| (*message, *due)));
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut delayed = Self::default();
        let count = reader.take()?;
        run_length::decode(reader, 0, count, |(message, due)| {
            if delayed.due_by_seq.contains_key(&message.seq) {
                return Err(DecodeError::Value("duplicate delayed message"));
            }
            delayed.push(message, due);
            Ok(())
        })?;
        Ok(delayed)
    }
}
