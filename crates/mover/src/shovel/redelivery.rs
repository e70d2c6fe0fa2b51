//! Keeps a shovel from using up the delivery limit of a remote quorum queue.
//!
//! Each lost connection counts as a failed delivery of all unacknowledged messages, and the queue
//! drops those that exceed its limit. The queue redelivers in order, so the messages that are still
//! in transit have failed no more often than the last one that arrived.

use std::collections::BTreeMap;

/// Estimates the failed deliveries of the messages that a source has been sent.
#[derive(Debug, Default)]
pub(super) struct DeliveryCounts {
    /// The counts of the unacknowledged messages that have one, by tag.
    held: BTreeMap<u64, u64>,
    /// The count that the next message is assumed to have.
    next: u64,
    /// Messages that were ready when the source connected, and have not arrived.
    outstanding: u64,
}

impl DeliveryCounts {
    pub(super) fn on_opened(&mut self, ready: u64) {
        self.outstanding = ready;
    }

    pub(super) fn on_count(&mut self, tag: u64, count: u64) {
        self.held.insert(tag, count);
    }

    pub(super) fn on_arrived(&mut self, tag: u64) {
        self.next = self.held.get(&tag).copied().unwrap_or(0);
        self.outstanding = self.outstanding.saturating_sub(1);
    }

    pub(super) fn on_settled(&mut self, tag: u64) {
        self.held.remove(&tag);
    }

    /// Forgets the messages that were requeued.
    pub(super) fn retain(&mut self, tags: &[u64]) {
        self.held = tags.iter().filter_map(|tag| self.held.remove_entry(tag)).collect();
    }

    /// The highest count that a message of the current connection can have.
    pub(super) fn highest(&self) -> u64 {
        let in_transit = if self.outstanding > 0 { self.next } else { 0 };
        self.held.values().copied().fold(in_transit, u64::max)
    }

    /// Counts the loss of a connection that has consumed. Returns the new highest count.
    pub(super) fn on_connection_lost(&mut self) -> u64 {
        *self = Self { next: self.highest().saturating_add(1), ..Self::default() };
        self.next
    }
}
