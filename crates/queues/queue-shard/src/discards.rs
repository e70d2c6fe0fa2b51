//! Records discarded messages, and counts dead letters, cancelled consumers and held publishes.
//!
//! [`Discards::record`] is the only function that counts a discard, for all protocols and queue types.

mod departed;
mod recent;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use metadata::objects::Name;
use metadata::objects::queue::Queue;
use model::balance::Exit;
use model::cancel::CancelReason;
use model::discards::{DeadLetterSource, DiscardCounters, DiscardSeries, Publisher};
pub use model::discards::{DiscardReason, Source};
use model::flow::{FlowAction, FlowReason};
use model::id::{QueueId, Seq};
use model::message::Message;
use model::time::{Millis, Timestamp};
use parking_lot::{Mutex, MutexGuard};
use queue_core::effect::DeadLetterReason;
use queue_core::effect::Removals;
use queue_core::settings::{Semantics, Settings};
use runtime::memory::Reservation;
use tokio::sync::Notify;

pub use self::departed::DepartedQueues;
use self::recent::RecentDiscards;
pub use self::recent::Sample;
use crate::command::{Batch, Command, QueueOp};
use crate::context::ShardContext;
use crate::inbox::Inbox;
use crate::settings::TypeSettings;
use crate::spec::QueueSpec;

/// In this time, a shard logs one line per queue and reason, and [`MAX_LOG_LINES`] in all.
const LOG_INTERVAL: Millis = Millis(60_000);
const MAX_LOG_LINES: usize = 100;
/// The number of exchanges of a virtual host for which refusals are counted. A stored message can
/// name any exchange.
const MAX_EXCHANGES: usize = 16_384;
/// The bytes that a queue reads from disk at once, only to list discarded messages.
const MAX_READ_BYTES: u64 = 2 << 20;

/// Where a message is discarded.
#[derive(Debug, Clone, Copy, Hash)]
pub struct Origin<'a> {
    pub vhost: &'a str,
    pub source: Source<&'a str>,
    /// See [`DiscardSeries::is_private`].
    pub is_private: bool,
}

impl<'a> Origin<'a> {
    pub fn exchange(vhost: &'a str, name: &'a str) -> Self {
        Self { vhost, source: Source::Exchange(name), is_private: false }
    }
}

impl<'a> From<&'a QueueSpec> for Origin<'a> {
    fn from(queue: &'a QueueSpec) -> Self {
        let is_internal =
            matches!(queue.settings, TypeSettings::Delay(_) | TypeSettings::Retained(_));
        let is_store = &*queue.name == model::set_aside::QUEUE;
        let is_private = is_internal || is_store || !queue.durable;
        Self { vhost: &queue.vhost, source: Source::Queue(&queue.name), is_private }
    }
}

impl<'a> From<&'a Queue> for Origin<'a> {
    fn from(queue: &'a Queue) -> Self {
        let is_private = queue.is_internal() || !queue.durable;
        Self { vhost: &queue.vhost, source: Source::Queue(&queue.name), is_private }
    }
}

/// The copies of an exchange's messages that their queues have not stored.
#[derive(Debug, Clone, Copy, Default)]
pub struct RejectedCopies {
    pub refused: u64,
    pub duplicate: u64,
}

/// The node's recent discards, and the atomic counters behind [`DiscardCounters`].
#[derive(Debug, Default)]
pub struct Discards {
    pub departed: DepartedQueues,
    recent: Mutex<RecentDiscards>,
    /// By virtual host and exchange.
    rejected_copies: Mutex<BTreeMap<Name, BTreeMap<Name, RejectedCopies>>>,
    /// By name, the newest queue that was deleted together with its virtual host.
    deleted_vhosts: Mutex<BTreeMap<Name, QueueId>>,
    discarded: [AtomicU64; DiscardReason::ALL.len()],
    dead_lettered: [[AtomicU64; DeadLetterReason::ALL.len()]; DeadLetterSource::ALL.len()],
    confirmed: AtomicU64,
    cancelled_consumers: [AtomicU64; CancelReason::ALL.len()],
    held: [[AtomicU64; FlowReason::ALL.len()]; 2],
    unreadable_added: Notify,
}

impl Discards {
    /// Counts `count` discards. Pass their messages to [`Self::list`] with the result, as far as they
    /// are at hand.
    pub fn record(&self, origin: Origin<'_>, reason: DiscardReason, count: u64) -> Sample {
        self.record_some(origin, reason, count, count)
    }

    /// Like [`Self::record`], if only `available` of the messages can be listed.
    pub fn record_some(
        &self,
        origin: Origin<'_>,
        reason: DiscardReason,
        count: u64,
        available: u64,
    ) -> Sample {
        if count == 0 {
            return Sample::default();
        }
        add(&self.discarded[reason as usize], count);
        if reason == DiscardReason::Unreadable {
            self.unreadable_added.notify_one();
        }
        let (now, key) = (runtime::clock::now(), recent::key_of(origin, reason));
        self.recent.lock().count(now, key, origin, reason, count, available)
    }

    /// Counts one discard, and lists its message if that is at hand.
    pub fn record_one(&self, origin: Origin<'_>, reason: DiscardReason, message: Option<&Message>) {
        let sample = self.record(origin, reason, 1);
        if let Some(message) = message {
            self.list(sample, message, None);
        }
    }

    /// Adds a message to the recent discards, unless `sample` is empty.
    pub fn list(&self, sample: Sample, message: &Message, publisher: Option<Publisher>) {
        if !sample.is_empty() {
            self.recent.lock().list(sample, message, publisher);
        }
    }

    /// Like [`Self::record_one`], for a message that was routed to `queue` but is not stored there.
    pub fn record_copy(&self, queue: Origin<'_>, reason: DiscardReason, message: Option<&Message>) {
        use DiscardReason::{Duplicate, PublishRefused, QueueUnavailable, Shortage};
        self.record_one(queue, reason, message);
        let is_rejected =
            matches!(reason, Duplicate | PublishRefused | QueueUnavailable | Shortage);
        let Some(message) = message.filter(|_| is_rejected) else { return };
        let mut vhosts = self.rejected_copies.lock();
        let exchanges = match vhosts.get_mut(queue.vhost) {
            Some(exchanges) => exchanges,
            None => vhosts.entry(queue.vhost.into()).or_default(),
        };
        if !exchanges.contains_key(message.exchange()) && exchanges.len() < MAX_EXCHANGES {
            exchanges.insert(message.exchange().into(), RejectedCopies::default());
        }
        match exchanges.get_mut(message.exchange()) {
            Some(copies) if reason == Duplicate => copies.duplicate += 1,
            Some(copies) => copies.refused += 1,
            None => {}
        }
    }

    /// Returns the results of `describe` for the series of recent discards, in no particular order.
    pub fn recent<T>(&self, mut describe: impl FnMut(&DiscardSeries) -> Option<T>) -> Vec<T> {
        let (mut found, mut next) = (Vec::new(), Some(0));
        while let Some(first) = next {
            // Shards wait for this lock, so it is held for one series at a time.
            let recent = self.recent.lock();
            let Some((key, series)) = recent.next_from(first) else { break };
            found.extend(describe(series));
            next = key.checked_add(1);
            MutexGuard::unlock_fair(recent);
        }
        found
    }

    /// Lists the exchanges that have had refusals or duplicates, each with its virtual host.
    pub fn rejected_copies(&self) -> Vec<((Name, Name), RejectedCopies)> {
        let vhosts = self.rejected_copies.lock();
        let all = vhosts.iter().flat_map(|(vhost, exchanges)| {
            exchanges
                .iter()
                .map(|(name, copies)| ((Name::clone(vhost), Name::clone(name)), *copies))
        });
        all.collect()
    }

    /// Drops the counts of a deleted exchange. Its recent discards stay.
    pub fn forget_exchange(&self, vhost: &str, exchange: &str) {
        let mut vhosts = self.rejected_copies.lock();
        let is_last = vhosts.get_mut(vhost).is_some_and(|exchanges| {
            exchanges.remove(exchange);
            exchanges.is_empty()
        });
        if is_last {
            vhosts.remove(vhost);
        }
    }

    /// Call when a virtual host is created: its users must not see the discards of a predecessor,
    /// which continue after the deletion.
    pub fn forget_vhost(&self, vhost: &str) {
        self.recent.lock().retain(|series| &*series.vhost != vhost);
        self.rejected_copies.lock().remove(vhost);
    }

    /// Call for each queue of a deleted virtual host. Its shard may discard its messages only after
    /// a successor has been created.
    pub fn on_deleted_with_vhost(&self, queue: &Queue) {
        let mut deleted = self.deleted_vhosts.lock();
        let newest = deleted.entry(Name::clone(&queue.vhost)).or_insert(queue.id);
        *newest = queue.id.max(*newest);
    }

    /// A queue that has outlasted its virtual host belongs to none, so no user sees its discards.
    fn origin_of<'a>(&self, queue: &'a QueueSpec) -> Origin<'a> {
        let newest = self.deleted_vhosts.lock().get(&queue.vhost).copied();
        let vhost = if newest.is_some_and(|id| queue.id <= id) { "" } else { &*queue.vhost };
        Origin { vhost, ..Origin::from(queue) }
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
    logged: BTreeSet<(QueueId, DiscardReason)>,
    ends_at: Timestamp,
}

/// Discarded messages whose bodies must be read before they can be listed. The queue keeps their
/// records while [`Self::in_progress`] has an owner, and is then resumed.
#[derive(Debug)]
pub struct UnreadDiscards {
    /// Each with its size.
    messages: BTreeMap<Seq, (u64, Sample)>,
    discards: Arc<Discards>,
    queue: (QueueId, Arc<Inbox>),
    in_progress: Arc<()>,
    _memory: Reservation,
}

impl UnreadDiscards {
    /// The messages in ascending order, with their sizes.
    pub fn messages(&self) -> impl Iterator<Item = (Seq, u64)> {
        self.messages.iter().map(|(seq, (size, _))| (*seq, *size))
    }

    pub fn in_progress(&self) -> Weak<()> {
        Arc::downgrade(&self.in_progress)
    }

    /// Lists the messages that could be read.
    pub fn complete(self, read: impl IntoIterator<Item = (Seq, Message)>) {
        for (seq, message) in read {
            if let Some((_, sample)) = self.messages.get(&seq) {
                self.discards.list(*sample, &message, None);
            }
        }
        drop(self.in_progress);
        let (queue, inbox) = self.queue;
        inbox.post(Batch::single(Command::Queue(queue, QueueOp::Resume)));
    }
}

/// The result of [`ShardContext::report_removals`].
#[derive(Debug, Default)]
pub struct ReportedRemovals {
    /// The messages to list that are not in memory, unless there is no memory to read them.
    pub unread: Option<UnreadDiscards>,
    /// An exit that has more messages than its sample.
    pub flooded: Option<Exit>,
}

impl ShardContext {
    /// Records and logs `count` messages that a queue has discarded.
    pub fn discard(&mut self, queue: &QueueSpec, reason: DiscardReason, count: u64) -> Sample {
        if count > 0 {
            self.log_discards(queue, reason, count);
        }
        self.discards.record(self.discards.origin_of(queue), reason, count)
    }

    /// Logs discards, unless the log has recently named their queue and reason.
    pub fn log_discards(&mut self, queue: &QueueSpec, reason: DiscardReason, count: u64) {
        let log = &mut self.discard_log;
        if log.ends_at <= self.now {
            *log = DiscardLog { logged: BTreeSet::new(), ends_at: self.now + LOG_INTERVAL };
        }
        if log.logged.len() < MAX_LOG_LINES && log.logged.insert((queue.id, reason)) {
            tracing::info!(
                queue = %queue.name, vhost = %queue.vhost, reason = reason.label(), count,
                "discarded messages; further ones are logged at most once a minute"
            );
        }
    }

    /// Like [`Self::discard`] for one message, which is listed if it is at hand.
    pub fn discard_one(
        &mut self,
        queue: &QueueSpec,
        reason: DiscardReason,
        message: Option<&Message>,
    ) {
        let sample = self.discard(queue, reason, 1);
        if let Some(message) = message {
            self.discards.list(sample, message, None);
        }
    }

    /// Records a refused client publish, unless the queue dead-letters it.
    pub fn discard_refused(&mut self, queue: &QueueSpec, message: Option<&Message>) {
        if !queue.settings.queue().is_some_and(Settings::dead_letters_refusals) {
            let reason = DiscardReason::PublishRefused;
            self.log_discards(queue, reason, 1);
            self.discards.record_copy(queue.into(), reason, message);
        }
    }

    /// Records the messages that a state machine with `settings` has removed. `find` returns a body
    /// that is in memory.
    pub fn report_removals<'a>(
        &mut self,
        queue: &QueueSpec,
        settings: &Settings,
        removals: &Removals,
        find: impl Fn(Seq) -> Option<&'a Message>,
    ) -> ReportedRemovals {
        use DeadLetterSource as Kind;
        let kinds = match (settings.semantics, settings.at_least_once) {
            (Semantics::Classic, _) => [Kind::ClassicDisabled, Kind::ClassicAtMostOnce],
            (Semantics::Quorum, false) => [Kind::QuorumDisabled, Kind::QuorumAtMostOnce],
            (Semantics::Quorum, true) => [Kind::QuorumDisabled, Kind::QuorumAtLeastOnce],
        };
        for (index, exits) in
            DeadLetterReason::ALL.map(DeadLetterReason::exits).into_iter().enumerate()
        {
            for (kind, exit) in kinds.into_iter().zip(exits) {
                let counter = &self.discards.dead_lettered[kind as usize][index];
                add(counter, removals.counts[exit as usize]);
            }
        }
        let mut samples = Exit::ALL.map(|exit| {
            let count = removals.counts[exit as usize];
            let reason = exit.discard_reason().filter(|_| count > 0)?;
            let listed = removals.discarded.iter().filter(|(.., other)| *other == exit).count();
            self.log_discards(queue, reason, count);
            let origin = self.discards.origin_of(queue);
            Some(self.discards.record_some(origin, reason, count, listed as u64))
        });
        let (mut messages, mut bytes, mut flooded) = (BTreeMap::new(), 0, None);
        for &(seq, size, exit) in &removals.discarded {
            let Some(sample) = samples[exit as usize].as_mut().and_then(Sample::split_off) else {
                flooded = Some(exit);
                continue;
            };
            if let Some(message) = find(seq) {
                self.discards.list(sample, message, None);
            } else if bytes + size <= MAX_READ_BYTES {
                messages.insert(seq, (size, sample));
                bytes += size;
            }
        }
        let reserve = || self.memory.budget.account(&queue.vhost).reads.try_reserve(bytes);
        let unread = (!messages.is_empty()).then(reserve).flatten().map(|memory| UnreadDiscards {
            _memory: memory,
            messages,
            discards: Arc::clone(&self.discards),
            queue: (queue.id, Arc::clone(&self.inbox)),
            in_progress: Arc::default(),
        });
        ReportedRemovals { unread, flooded }
    }
}

fn add(counter: &AtomicU64, count: u64) {
    if count > 0 {
        counter.fetch_add(count, Relaxed);
    }
}
