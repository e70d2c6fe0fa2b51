//! Per-exchange message counters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metadata::objects::Name;
use metadata::routes::targets::Target;
use model::id::QueueId;
use parking_lot::Mutex;
use runtime::memory::{Pool, Reservation};

/// The number of pairs of an exchange and a queue that a node counts. Further pairs are ignored.
const MAX_PAIRS: u64 = 65_536;
/// The approximate memory of one pair.
const PAIR_BYTES: u64 = 64;
/// The capacity that [`ExchangeMeter`] keeps between batches for its counts by queue.
const RETAINED_QUEUES: usize = 64;

/// The node-wide counters of one exchange.
#[derive(Debug)]
pub struct ExchangeTotals {
    pub published_in: AtomicU64,
    pub routed: AtomicU64,
    pub published_out: AtomicU64,
    pub confirm_requested: AtomicU64,
    pub returned: AtomicU64,
    pub dropped: AtomicU64,
    /// `published_out` by queue.
    queues: Mutex<BTreeMap<QueueId, (u64, Reservation)>>,
    /// Limits the entries of `queues` over all exchanges.
    pair_memory: Pool,
}

impl ExchangeTotals {
    fn new(pair_memory: Pool) -> Self {
        Self {
            published_in: AtomicU64::new(0),
            routed: AtomicU64::new(0),
            published_out: AtomicU64::new(0),
            confirm_requested: AtomicU64::new(0),
            returned: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            queues: Mutex::default(),
            pair_memory,
        }
    }

    /// Returns the number of messages routed to each queue, and drops the counters of queues that
    /// no longer exist. Doing that on deletion would miss counts that are flushed later.
    pub fn by_queue(&self, exists: impl Fn(QueueId) -> bool) -> Vec<(QueueId, u64)> {
        let mut counts: Vec<_> =
            self.queues.lock().iter().map(|(queue, (count, _))| (*queue, *count)).collect();
        for (queue, _) in counts.extract_if(.., |(queue, _)| !exists(*queue)) {
            self.queues.lock().remove(&queue);
        }
        counts
    }

    fn add_routed(&self, counts: &[(QueueId, u64)]) {
        let mut queues = self.queues.lock();
        for &(queue, count) in counts {
            if let Some((total, _)) = queues.get_mut(&queue) {
                *total += count;
            } else if let Some(memory) = self.pair_memory.try_reserve(PAIR_BYTES) {
                queues.insert(queue, (count, memory));
            }
        }
    }
}

/// The counters of all exchanges that have had traffic, by virtual host and name.
#[derive(Debug)]
pub struct ExchangeCounts {
    exchanges: Mutex<BTreeMap<(Name, Name), Arc<ExchangeTotals>>>,
    pair_memory: Pool,
}

impl Default for ExchangeCounts {
    fn default() -> Self {
        Self { exchanges: Mutex::default(), pair_memory: Pool::new(MAX_PAIRS * PAIR_BYTES) }
    }
}

impl ExchangeCounts {
    pub(crate) fn get_or_insert(&self, vhost: &Name, exchange: &str) -> Arc<ExchangeTotals> {
        let key = (Arc::clone(vhost), exchange.into());
        let new = || Arc::new(ExchangeTotals::new(self.pair_memory.clone()));
        Arc::clone(self.exchanges.lock().entry(key).or_insert_with(new))
    }

    pub fn all(&self) -> Vec<((Name, Name), Arc<ExchangeTotals>)> {
        let exchanges = self.exchanges.lock();
        exchanges.iter().map(|(key, totals)| (key.clone(), Arc::clone(totals))).collect()
    }

    /// Drops the counters of a deleted exchange.
    pub fn remove(&self, vhost: &Name, exchange: &Name) {
        self.exchanges.lock().remove(&(Arc::clone(vhost), Arc::clone(exchange)));
    }
}

/// A connection's unflushed counts for the exchange that it last published to.
#[derive(Debug, Default)]
pub(crate) struct ExchangeMeter {
    current: Option<(String, Arc<ExchangeTotals>)>,
    published_in: u64,
    routed: u64,
    pub(crate) published_out: u64,
    /// `published_out` by queue. A queue can occur more than once.
    by_queue: Vec<(QueueId, u64)>,
    pub(crate) confirm_requested: u64,
    pub(crate) returned: u64,
    pub(crate) dropped: u64,
}

impl ExchangeMeter {
    /// Selects the exchange to count for, flushing the previous counts. Returns whether the
    /// exchange changed.
    pub(crate) fn switch_to(
        &mut self,
        counts: &ExchangeCounts,
        vhost: &Name,
        exchange: &str,
    ) -> bool {
        if self.current.as_ref().is_some_and(|(name, _)| name == exchange) {
            return false;
        }
        self.flush();
        self.current = Some((exchange.to_owned(), counts.get_or_insert(vhost, exchange)));
        true
    }

    /// Counts a message and its target queues. Consecutive messages usually have the same targets
    /// and share their entries.
    pub(crate) fn count_publish(&mut self, targets: &[Target]) {
        self.published_in += 1;
        self.routed += u64::from(!targets.is_empty());
        self.published_out += targets.len() as u64;
        let start = self.by_queue.len().saturating_sub(targets.len());
        let previous = &mut self.by_queue[start..];
        if previous.iter().map(|(queue, _)| *queue).eq(targets.iter().map(|target| target.id)) {
            for (_, count) in previous {
                *count += 1;
            }
        } else {
            self.by_queue.extend(targets.iter().map(|target| (target.id, 1)));
        }
    }

    /// Flushes and deselects the exchange, which may have been deleted and redeclared.
    pub(crate) fn reset(&mut self) {
        self.flush();
        self.current = None;
    }

    /// Adds the pending counts to the exchange's totals.
    pub(crate) fn flush(&mut self) {
        let Some((_, totals)) = &self.current else { return };
        for (pending, total) in [
            (&mut self.published_in, &totals.published_in),
            (&mut self.routed, &totals.routed),
            (&mut self.published_out, &totals.published_out),
            (&mut self.confirm_requested, &totals.confirm_requested),
            (&mut self.returned, &totals.returned),
            (&mut self.dropped, &totals.dropped),
        ] {
            if *pending > 0 {
                total.fetch_add(std::mem::take(pending), Ordering::Relaxed);
            }
        }
        if !self.by_queue.is_empty() {
            totals.add_routed(&self.by_queue);
            self.by_queue.clear();
            self.by_queue.shrink_to(RETAINED_QUEUES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Publishes one message for each list of target queues, in one batch.
    fn publish(counts: &ExchangeCounts, exchange: &str, messages: &[Vec<u64>]) {
        let mut meter = ExchangeMeter::default();
        meter.switch_to(counts, &"/".into(), exchange);
        for queues in messages {
            let targets: Vec<_> = queues.iter().map(|id| Target::new(QueueId(*id), true)).collect();
            meter.count_publish(&targets);
        }
        meter.flush();
    }

    fn by_queue(counts: &ExchangeCounts, exchange: &str) -> Vec<(QueueId, u64)> {
        counts.get_or_insert(&"/".into(), exchange).by_queue(|_| true)
    }

    #[test]
    fn messages_are_counted_by_exchange_and_queue() {
        let counts = ExchangeCounts::default();
        publish(&counts, "a", &[vec![1], vec![1, 2], vec![1, 2], vec![2], vec![], vec![1]]);
        publish(&counts, "a", &[vec![1]]);
        publish(&counts, "b", &[vec![2]]);
        assert_eq!(by_queue(&counts, "a"), [(QueueId(1), 5), (QueueId(2), 3)]);
        assert_eq!(by_queue(&counts, "b"), [(QueueId(2), 1)]);
    }

    #[test]
    fn pairs_are_limited_until_queues_or_exchanges_are_deleted() {
        let counts = ExchangeCounts::default();
        publish(&counts, "a", &[(0..MAX_PAIRS).collect()]);
        publish(&counts, "b", &[vec![1, 2]]);
        assert!(by_queue(&counts, "b").is_empty());

        counts.get_or_insert(&"/".into(), "a").by_queue(|queue| queue != QueueId(0));
        publish(&counts, "b", &[vec![1, 2]]);
        assert_eq!(by_queue(&counts, "b"), [(QueueId(1), 1)]);

        counts.remove(&"/".into(), &"a".into());
        publish(&counts, "b", &[vec![1, 2]]);
        assert_eq!(by_queue(&counts, "b"), [(QueueId(1), 2), (QueueId(2), 1)]);
    }
}
