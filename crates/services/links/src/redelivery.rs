//! Tracks what the lost connections of a source do to the messages of its queue.

use std::collections::{BTreeMap, VecDeque};

use model::message::Message;

/// Bounds the memory of a shovel, and the search for each redelivered message.
const MAX_SUSPECTS: usize = 8192;

/// Recognises messages that are delivered again because their acknowledgement was lost.
#[derive(Debug, Default)]
pub(crate) struct LostAcks {
    /// The checksums of the messages that were last acknowledged on this connection.
    recent: VecDeque<u32>,
    /// The same for earlier connections, oldest first.
    suspects: VecDeque<u32>,
    /// Suspects beyond [`MAX_SUSPECTS`], each of which may be any redelivered message.
    forgotten: usize,
}

impl LostAcks {
    /// The source has received all acknowledgements but the last `prefetch`.
    pub(crate) fn on_acknowledged(&mut self, message: &Message, prefetch: u16) {
        if self.recent.len() >= prefetch.into() {
            self.recent.pop_front();
        }
        self.recent.push_back(checksum(message));
    }

    pub(crate) fn on_connection_lost(&mut self) {
        self.suspects.append(&mut self.recent);
        let excess = self.suspects.len().saturating_sub(MAX_SUSPECTS);
        self.forgotten += self.suspects.drain(..excess).len();
    }

    /// Whether a redelivered message may be one whose acknowledgement was lost.
    pub(crate) fn take(&mut self, message: &Message) -> bool {
        let checksum = checksum(message);
        if let Some(index) = self.suspects.iter().position(|suspect| *suspect == checksum) {
            return self.suspects.remove(index).is_some();
        }
        let is_possible = self.forgotten > 0;
        self.forgotten -= usize::from(is_possible);
        is_possible
    }
}

/// Omits the properties, which a redelivery can change.
fn checksum(message: &Message) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(message.route());
    hasher.update(message.body());
    hasher.finalize()
}

/// Estimates the failed deliveries of the messages that a source has been sent.
///
/// A remote quorum queue counts each lost connection against all unacknowledged messages, and drops
/// those that exceed its delivery limit. It redelivers in order, so the messages that are still in
/// transit have failed no more often than the last one that arrived.
#[derive(Debug, Default)]
pub(crate) struct DeliveryCounts {
    /// The counts of the unacknowledged messages that have one, by tag.
    held: BTreeMap<u64, u64>,
    /// The count that the next message is assumed to have.
    next: u64,
    /// Messages that were ready when the source connected, and have not arrived.
    outstanding: u64,
}

impl DeliveryCounts {
    pub(crate) fn on_opened(&mut self, ready: u64) {
        self.outstanding = ready;
    }

    pub(crate) fn on_count(&mut self, tag: u64, count: u64) {
        self.held.insert(tag, count);
    }

    pub(crate) fn on_arrived(&mut self, tag: u64) {
        self.next = self.held.get(&tag).copied().unwrap_or(0);
        self.outstanding = self.outstanding.saturating_sub(1);
    }

    pub(crate) fn on_settled(&mut self, tag: u64) {
        self.held.remove(&tag);
    }

    /// Forgets the messages that were requeued.
    pub(crate) fn retain(&mut self, tags: &[u64]) {
        self.held = tags.iter().filter_map(|tag| self.held.remove_entry(tag)).collect();
    }

    /// The highest count that a message of the current connection can have.
    pub(crate) fn highest(&self) -> u64 {
        let in_transit = if self.outstanding > 0 { self.next } else { 0 };
        self.held.values().copied().fold(in_transit, u64::max)
    }

    /// Counts the loss of a connection that has consumed. Returns the new highest count.
    pub(crate) fn on_connection_lost(&mut self) -> u64 {
        *self = Self { next: self.highest().saturating_add(1), ..Self::default() };
        self.next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_counted_beyond_the_remembered_messages() {
        let message = |number: usize| Message::from_parts("", "", &[0, 0], &number.to_le_bytes());
        let mut lost = LostAcks::default();
        for number in 0..=MAX_SUSPECTS {
            lost.on_acknowledged(&message(number), 1);
            lost.on_connection_lost();
        }
        assert!(lost.take(&message(0)));
        assert!(!lost.take(&message(0)));
    }
}
