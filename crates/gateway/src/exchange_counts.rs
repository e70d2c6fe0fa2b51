//! Per-exchange message counters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metadata::objects::Name;
use parking_lot::Mutex;

/// The node-wide counters of one exchange.
#[derive(Debug, Default)]
pub struct ExchangeTotals {
    pub published_in: AtomicU64,
    pub published_out: AtomicU64,
    pub confirm_requested: AtomicU64,
    pub returned: AtomicU64,
    pub dropped: AtomicU64,
}

/// The counters of all exchanges that have had traffic, by virtual host and name.
#[derive(Debug, Default)]
pub struct ExchangeCounts {
    exchanges: Mutex<BTreeMap<(Name, Name), Arc<ExchangeTotals>>>,
}

impl ExchangeCounts {
    pub(crate) fn get_or_insert(&self, vhost: &Name, exchange: &str) -> Arc<ExchangeTotals> {
        let key = (Arc::clone(vhost), exchange.into());
        Arc::clone(self.exchanges.lock().entry(key).or_default())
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
    pub(crate) published_in: u64,
    pub(crate) published_out: u64,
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
            (&mut self.published_out, &totals.published_out),
            (&mut self.confirm_requested, &totals.confirm_requested),
            (&mut self.returned, &totals.returned),
            (&mut self.dropped, &totals.dropped),
        ] {
            if *pending > 0 {
                total.fetch_add(std::mem::take(pending), Ordering::Relaxed);
            }
        }
    }
}
