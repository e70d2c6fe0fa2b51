//! Node-wide counters of discarded and dead-lettered messages, and of cancelled consumers.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

pub use admin_api::view::discards::DiscardReason;
use admin_api::view::discards::{DeadLetterSource, DiscardCounters};
use model::cancel::CancelReason;
use queue_core::effect::{DeadLetterReason, Removals};
use queue_core::settings::{Semantics, Settings};
use tokio::sync::Notify;

use crate::settings::TypeSettings;

/// The atomic counters behind [`DiscardCounters`].
#[derive(Debug, Default)]
pub struct Discards {
    discarded: [AtomicU64; DiscardReason::ALL.len()],
    dead_lettered: [[AtomicU64; DeadLetterReason::ALL.len()]; DeadLetterSource::ALL.len()],
    confirmed: AtomicU64,
    cancelled_consumers: [AtomicU64; CancelReason::ALL.len()],
    unreadable_added: Notify,
}

impl Discards {
    pub fn add(&self, reason: DiscardReason, count: u64) {
        add(&self.discarded[reason as usize], count);
        if count > 0 && matches!(reason, DiscardReason::Unreadable) {
            self.unreadable_added.notify_one();
        }
    }

    /// Waits until the number of messages discarded as unreadable exceeds `known`, and returns that
    /// number. Supports one waiting task.
    pub async fn wait_for_unreadable(&self, known: u64) -> u64 {
        loop {
            let total = self.discarded[DiscardReason::Unreadable as usize].load(Relaxed);
            if total > known {
                return total;
            }
            self.unreadable_added.notified().await;
        }
    }

    /// Counts refused client publishes, unless the queue dead-letters them.
    pub fn add_refused(&self, settings: &TypeSettings, count: u64) {
        if !settings.queue().is_some_and(Settings::dead_letters_refusals) {
            self.add(DiscardReason::PublishRefused, count);
        }
    }

    /// Counts an at-least-once dead letter that all its targets have confirmed.
    pub(crate) fn add_confirmed(&self) {
        add(&self.confirmed, 1);
    }

    pub fn add_cancelled_consumer(&self, reason: CancelReason) {
        add(&self.cancelled_consumers[reason as usize], 1);
    }

    /// Counts the messages removed by a queue's state machine.
    pub fn add_removals(&self, settings: &Settings, removals: &Removals) {
        use DeadLetterSource as Source;
        let (disabled, enabled) = match (settings.semantics, settings.at_least_once) {
            (Semantics::Classic, _) => (Source::ClassicDisabled, Source::ClassicAtMostOnce),
            (Semantics::Quorum, false) => (Source::QuorumDisabled, Source::QuorumAtMostOnce),
            (Semantics::Quorum, true) => (Source::QuorumDisabled, Source::QuorumAtLeastOnce),
        };
        for (index, reason) in DiscardReason::DEAD_LETTERED.into_iter().enumerate() {
            self.add(reason, removals.dropped[index]);
            add(&self.dead_lettered[disabled as usize][index], removals.dropped[index]);
            add(&self.dead_lettered[enabled as usize][index], removals.dead_lettered[index]);
        }
        self.add(DiscardReason::Purged, removals.purged);
        self.add(DiscardReason::QueueDeleted, removals.deleted);
    }

    pub fn get(&self) -> DiscardCounters {
        let load = |counter: &AtomicU64| counter.load(Relaxed);
        DiscardCounters {
            discarded: self.discarded.each_ref().map(load),
            dead_lettered: self.dead_lettered.each_ref().map(|row| row.each_ref().map(load)),
            confirmed: load(&self.confirmed),
            cancelled_consumers: self.cancelled_consumers.each_ref().map(load),
        }
    }
}

fn add(counter: &AtomicU64, count: u64) {
    if count > 0 {
        counter.fetch_add(count, Relaxed);
    }
}
