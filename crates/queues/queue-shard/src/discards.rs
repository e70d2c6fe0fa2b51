//! Counters and logs of discarded and dead-lettered messages, cancelled consumers and held publishes.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use model::cancel::CancelReason;
pub use model::discards::DiscardReason;
use model::discards::{DeadLetterSource, DiscardCounters};
use model::flow::{FlowAction, FlowReason};
use model::id::QueueId;
use model::time::{Millis, Timestamp};
use queue_core::effect::{DeadLetterReason, Removals};
use queue_core::settings::{Semantics, Settings};
use tokio::sync::Notify;

use crate::context::ShardContext;
use crate::spec::QueueSpec;

/// In this time, a shard logs one line per queue and reason, and [`MAX_LOG_LINES`] in all.
const LOG_INTERVAL: Millis = Millis(60_000);
const MAX_LOG_LINES: usize = 100;

/// The atomic counters behind [`DiscardCounters`].
#[derive(Debug, Default)]
pub struct Discards {
    discarded: [AtomicU64; DiscardReason::ALL.len()],
    dead_lettered: [[AtomicU64; DeadLetterReason::ALL.len()]; DeadLetterSource::ALL.len()],
    confirmed: AtomicU64,
    cancelled_consumers: [AtomicU64; CancelReason::ALL.len()],
    held: [[AtomicU64; FlowReason::ALL.len()]; 2],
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

    /// Counts an at-least-once dead letter that all its targets have confirmed.
    pub(crate) fn add_confirmed(&self) {
        add(&self.confirmed, 1);
    }

    pub fn add_cancelled_consumer(&self, reason: CancelReason) {
        add(&self.cancelled_consumers[reason as usize], 1);
    }

    /// Counts the beginning of a wait, or a nack.
    pub fn add_held(&self, action: FlowAction, reason: FlowReason) {
        add(&self.held[action as usize][reason as usize], 1);
    }

    pub fn get(&self) -> DiscardCounters {
        let load = |counter: &AtomicU64| counter.load(Relaxed);
        DiscardCounters {
            discarded: self.discarded.each_ref().map(load),
            dead_lettered: self.dead_lettered.each_ref().map(|row| row.each_ref().map(load)),
            confirmed: load(&self.confirmed),
            cancelled_consumers: self.cancelled_consumers.each_ref().map(load),
            held: self.held.each_ref().map(|row| row.each_ref().map(load)),
        }
    }
}

/// The discards that a shard has logged in the current [`LOG_INTERVAL`].
#[derive(Debug, Default)]
pub(crate) struct DiscardLog {
    logged: BTreeSet<(QueueId, u8)>,
    ends_at: Timestamp,
}

impl ShardContext {
    /// Counts and logs `count` messages that a queue has discarded.
    pub fn discard(&mut self, queue: &QueueSpec, reason: DiscardReason, count: u64) {
        if count == 0 {
            return;
        }
        self.discards.add(reason, count);
        let log = &mut self.discard_log;
        if log.ends_at <= self.now {
            *log = DiscardLog { logged: BTreeSet::new(), ends_at: self.now + LOG_INTERVAL };
        }
        if log.logged.len() < MAX_LOG_LINES && log.logged.insert((queue.id, reason as u8)) {
            tracing::info!(
                queue = %queue.name, vhost = %queue.vhost, reason = reason.label(), count,
                "discarded messages; further ones are logged at most once a minute"
            );
        }
    }

    /// Reports refused client publishes, unless the queue dead-letters them.
    pub fn discard_refused(&mut self, queue: &QueueSpec, count: u64) {
        if !queue.settings.queue().is_some_and(Settings::dead_letters_refusals) {
            self.discard(queue, DiscardReason::PublishRefused, count);
        }
    }

    /// Reports the messages that a state machine with `settings` has removed.
    pub fn report_removals(&mut self, queue: &QueueSpec, settings: &Settings, removals: &Removals) {
        use DeadLetterSource as Source;
        let (disabled, enabled) = match (settings.semantics, settings.at_least_once) {
            (Semantics::Classic, _) => (Source::ClassicDisabled, Source::ClassicAtMostOnce),
            (Semantics::Quorum, false) => (Source::QuorumDisabled, Source::QuorumAtMostOnce),
            (Semantics::Quorum, true) => (Source::QuorumDisabled, Source::QuorumAtLeastOnce),
        };
        for (index, reason) in DiscardReason::DEAD_LETTERED.into_iter().enumerate() {
            self.discard(queue, reason, removals.dropped[index]);
            let dead_lettered = &self.discards.dead_lettered;
            add(&dead_lettered[disabled as usize][index], removals.dropped[index]);
            add(&dead_lettered[enabled as usize][index], removals.dead_lettered[index]);
        }
        self.discard(queue, DiscardReason::Purged, removals.purged);
        self.discard(queue, DiscardReason::QueueDeleted, removals.deleted);
    }
}

fn add(counter: &AtomicU64, count: u64) {
    if count > 0 {
        counter.fetch_add(count, Relaxed);
    }
}
