//! Computes per-second rates from the last two samples of each counter.
//!
//! ```text
//!   total   0 ───── 50 ───── 50 ───── 150
//!   time    0 s     5 s      10 s     15 s
//!   rate        10       0        20          (finite, never negative)
//! ```
//!
//! The server takes a sample every [`MIN_INTERVAL`], or less often if there are many objects. An
//! object that is missing from either sample has a rate of 0.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin_api::body::statistics::SamplePair;
use admin_api::cluster_stats::{self, NodeInfo, NodeNames};
use admin_api::view::queue::QueueDepth;
use admin_api::view::report::{NodeReport, QueueReport, QueueSum};
use model::counters::{ByteCounters, ChurnCounters, ExchangeCounters, MessageCounters};
use model::id::{ConnectionId, QueueId};
use parking_lot::{Mutex, MutexGuard};

use crate::history::History;
use crate::history::readings::Readings;

pub const MIN_INTERVAL: Duration = Duration::from_secs(5);

/// Bounds the overhead, since sampling ten thousand queues is expensive for every node.
const INTERVAL_PER_OBJECT: Duration = Duration::from_millis(5);

const MAX_INTERVAL: Duration = Duration::from_mins(1);

/// The delay after a sample of `objects` objects. It does not depend on how long the sample took,
/// so that all nodes have the same resolution, and keep it while one of them is slow.
pub fn interval(objects: usize) -> Duration {
    let objects = u32::try_from(objects).unwrap_or(u32::MAX);
    INTERVAL_PER_OBJECT.saturating_mul(objects).clamp(MIN_INTERVAL, MAX_INTERVAL)
}

/// All counters at one point in time.
#[derive(Debug, Clone, Default)]
pub struct Sample {
    pub at_ms: u64,
    /// The values for the history, which [`SharedRates::push`] takes.
    pub readings: Readings,
    /// Each node of the cluster, by name.
    pub nodes: BTreeMap<String, NodeInfo>,
    /// The sum over `nodes`, computed by [`Rates::push`].
    pub messages: MessageCounters,
    /// The sum over `nodes`, computed by [`Rates::push`].
    pub churn: ChurnCounters,
    /// The sum over `queues`.
    pub depth: QueueDepth,
    pub queues: BTreeMap<QueueId, (MessageCounters, QueueDepth)>,
    /// The sums of `queues` by virtual host.
    pub vhosts: BTreeMap<String, QueueSum>,
    /// Exchanges by virtual host and name.
    pub exchanges: BTreeMap<(String, String), ExchangeCounters>,
    pub connections: BTreeMap<ConnectionId, ByteCounters>,
    /// Channels by connection and channel number.
    pub channels: BTreeMap<(ConnectionId, u16), MessageCounters>,
}

impl Sample {
    pub fn object_count(&self) -> usize {
        self.queues.len() + self.exchanges.len() + self.connections.len() + self.channels.len()
    }

    /// Builds a sample. If two nodes claim to lead a queue, the higher term wins.
    pub fn from_reports(at_ms: u64, reports: Vec<NodeReport>, names: &NodeNames) -> Self {
        let exchanges = cluster_stats::sum_exchange_counters(&reports);
        let mut sample = Self { at_ms, exchanges, ..Self::default() };
        let mut entries = Vec::new();
        for report in reports {
            entries.extend(report.queues.iter().map(|QueueReport { id, term, stats, .. }| {
                let depth = QueueDepth::from_stats(stats);
                ((*id, *term), (stats.counters, depth))
            }));
            let connections = report.connections.iter();
            sample
                .connections
                .extend(connections.map(|connection| (connection.id, connection.bytes())));
            let channels = report.channels.iter();
            sample.channels.extend(
                channels.map(|channel| ((channel.connection, channel.number), channel.counters)),
            );
            let (messages, churn, stats) = (report.messages, report.churn, report.node);
            let (vhosts, vhost_bytes) = (report.vhosts, report.vhost_bytes);
            let info = NodeInfo { messages, vhosts, vhost_bytes, churn, stats };
            sample.nodes.insert(names.name_of(report.id).to_owned(), info);
        }
        entries.sort_unstable_by_key(|(key, _)| *key);
        // The last entry for each ID, which has the highest term, overwrites the others.
        sample.queues = entries.into_iter().map(|((id, _), totals)| (id, totals)).collect();
        for (_, depth) in sample.queues.values() {
            sample.depth.add(*depth);
        }
        sample
    }
}

/// The latest rates. Readers get an immutable snapshot that later samples do not affect.
#[derive(Debug, Default)]
pub struct SharedRates {
    rates: Mutex<Arc<Rates>>,
}

impl SharedRates {
    /// The rates as of the last sample.
    pub fn read(&self) -> Arc<Rates> {
        Arc::clone(&self.rates.lock())
    }

    /// Adds a sample and publishes the new rates. The history may use `history_bytes` of memory.
    pub fn push(&self, mut sample: Sample, history_bytes: usize) {
        let mut rates = Rates::clone(&self.read());
        rates.history().record(sample.at_ms, std::mem::take(&mut sample.readings), history_bytes);
        rates.push(sample);
        *self.rates.lock() = Arc::new(rates);
    }
}

/// The last two samples, and the history.
#[derive(Debug, Clone, Default)]
pub struct Rates {
    previous: Arc<Sample>,
    latest: Arc<Sample>,
    history: Arc<Mutex<History>>,
}

impl Rates {
    /// Adds a sample, unless it is no newer than the latest sample.
    pub fn push(&mut self, mut sample: Sample) {
        if sample.at_ms <= self.latest.at_ms {
            return;
        }
        // Keep the previous counters of nodes that did not respond, so that the totals do not drop.
        for (name, node) in &self.latest.nodes {
            sample.nodes.entry(name.clone()).or_insert_with(|| node.clone());
        }
        for node in sample.nodes.values() {
            sample.messages.add(&node.messages);
            sample.churn.add(&node.churn);
        }
        self.previous = std::mem::replace(&mut self.latest, Arc::new(sample));
    }

    /// Applies `extract` to both samples. The rate is 0 if it returns `None` for either.
    pub fn map<T: Default>(&self, extract: impl Fn(&Sample) -> Option<T>) -> SamplePair<T> {
        let elapsed_ms = match self.previous.at_ms {
            0 => 0,
            before => self.latest.at_ms.saturating_sub(before),
        };
        SamplePair { before: &self.previous, after: &self.latest, elapsed_ms }
            .map(|sample| extract(sample))
    }

    /// The history of all objects. Unlike the rates, it includes later samples.
    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }
}

#[cfg(test)]
mod tests {
    use admin_api::body::statistics::Kind;
    use admin_api::view::queue::QueueStats;
    use model::id::NodeId;

    use super::*;

    fn published(publish: u64) -> NodeInfo {
        let messages = MessageCounters { publish, ..MessageCounters::default() };
        NodeInfo { messages, ..NodeInfo::default() }
    }

    fn sample(at_ms: u64, publish: u64) -> Sample {
        Sample {
            at_ms,
            nodes: BTreeMap::from([("a".to_owned(), published(publish))]),
            ..Sample::default()
        }
    }

    #[test]
    fn leader_with_highest_term_wins() {
        let report = |node, term, ready| NodeReport {
            queues: vec![QueueReport {
                id: QueueId(7),
                term,
                stats: QueueStats { ready, ..QueueStats::default() },
                voters: Vec::new(),
                learners: Vec::new(),
                catching_up: Vec::new(),
                consumers: Vec::new(),
            }],
            ..NodeReport::empty(NodeId(node))
        };
        let names = NodeNames::new(BTreeMap::from([(NodeId(1), "a".into())]));
        let reports = vec![report(1, 2, 10), report(2, 4, 30), report(3, 3, 20)];
        let sample = Sample::from_reports(1, reports, &names);
        assert_eq!(sample.queues[&QueueId(7)].1.ready, 30);
        assert_eq!(sample.depth.ready, 30);
    }

    fn publish_rate(rates: &Rates) -> serde_json::Value {
        let samples = rates.map(|sample| Some(sample.messages.publish));
        samples.rate(Kind::Gauges, |count| *count).rate.into()
    }

    #[test]
    fn rates_are_growth_per_second() {
        let mut rates = Rates::default();
        rates.push(sample(1_000, 50));
        assert_eq!(publish_rate(&rates), 0.0, "one sample gives no rate");
        rates.push(sample(1_000, 90));
        rates.push(sample(6_000, 100));
        assert_eq!(publish_rate(&rates), 10.0);
    }

    #[test]
    fn missing_node_report_does_not_distort_rates() {
        let mut rates = Rates::default();
        let with = |at_ms, b: Option<u64>| {
            let mut sample = sample(at_ms, 100);
            sample.nodes.extend(b.map(|b| ("b".to_owned(), published(b))));
            sample
        };
        rates.push(with(1_000, Some(5_000)));
        rates.push(with(2_000, None));
        assert_eq!(publish_rate(&rates), 0.0);
        rates.push(with(3_000, Some(5_010)));
        assert_eq!(publish_rate(&rates), 10.0);
    }

    #[test]
    fn interval_grows_with_the_number_of_objects() {
        assert_eq!(interval(1000), MIN_INTERVAL);
        assert_eq!(interval(3000), Duration::from_secs(15));
        assert_eq!(interval(usize::MAX), MAX_INTERVAL);
    }
}
