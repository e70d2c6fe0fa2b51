//! A FIFO of messages with lookup by sequence number.

use std::collections::{BTreeMap, VecDeque};

use model::capacity::shrink_if_sparse;
use model::id::Seq;

use crate::message::Message;

/// Holds the requeued messages of a quorum queue, or the messages that wait for a consumer's
/// credit.
#[derive(Debug, Clone, Default)]
pub(crate) struct IndexedFifo {
    /// `None` is a hole left by [`Self::remove`]. Never starts with a hole.
    messages: VecDeque<Option<Message>>,
    /// Position of each message, counted from the first push.
    positions: BTreeMap<Seq, u64>,
    front_position: u64,
}

impl IndexedFifo {
    pub(crate) fn len(&self) -> usize {
        self.positions.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(crate) fn push(&mut self, message: Message) {
        let position = self.front_position + self.messages.len() as u64;
        let previous = self.positions.insert(message.seq, position);
        debug_assert!(previous.is_none(), "message pushed twice");
        self.messages.push_back(Some(message));
    }

    pub(crate) fn front(&self) -> Option<&Message> {
        self.messages.front()?.as_ref()
    }

    pub(crate) fn pop(&mut self) -> Option<Message> {
        let seq = self.front()?.seq;
        self.remove(seq)
    }

    pub(crate) fn remove(&mut self, seq: Seq) -> Option<Message> {
        let index = self.positions.remove(&seq)? - self.front_position;
        let message = self.messages.get_mut(usize::try_from(index).ok()?)?.take();
        while self.messages.front().is_some_and(Option::is_none) {
            self.messages.pop_front();
            self.front_position += 1;
        }
        shrink_if_sparse(&mut self.messages);
        message
    }

    pub(crate) fn oldest(&self) -> Option<Seq> {
        self.positions.keys().next().copied()
    }

    pub(crate) fn find(&self, seq: Seq) -> Option<Message> {
        let index = self.positions.get(&seq)? - self.front_position;
        self.messages.get(usize::try_from(index).ok()?).copied().flatten()
    }

    /// Iterates in insertion order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Message> {
        self.messages.iter().flatten()
    }

    /// Iterates in sequence number order, starting at `first`.
    pub(crate) fn iter_from(&self, first: Seq) -> impl Iterator<Item = Message> {
        self.positions.range(first..).filter_map(|(seq, _)| self.find(*seq))
    }

    /// Sequence numbers in ascending order.
    pub(crate) fn seqs(&self) -> impl Iterator<Item = Seq> {
        self.positions.keys().copied()
    }
}
