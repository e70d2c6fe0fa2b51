//! Records the statistics of all objects, and adds their history to responses.
//!
//! Fields are matched by name: a field in one of the groups that [`read`] uses gets a history
//! wherever a response has its `*_details` object.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use admin_api::body::statistics::{
    Churn, DeliveryStats, DiskStats, ExchangeStats, JournalActivity, Kind, NodeUsage, PublishStats,
    QueueTotals, RateHistory, RoutingStats, Sample, Statistics, Traffic,
};
use admin_api::body::with_fields;
use admin_api::view::queue::QueueDepth;
use admin_api::view::report::{NodeReport, QueueReport};
use metadata::state::State;
use model::counters::MessageCounters;
use model::id::{NodeId, QueueId};
use serde::Serialize;
use serde_json::{Value, json};

use super::context::RequestContext;
use crate::history::Range;
use crate::history::readings::{Field, Object, Readings, Source};
use crate::http::error::{ApiError, ApiResult};
use crate::http::object::ListItem as _;
use crate::http::uri::Query;
use crate::http::{list, range};
use crate::sampler::Rates;

/// Maximum number of samples in a response, which take about 45 bytes each.
const MAX_SAMPLES: usize = 250_000;

/// All recorded fields by name.
static FIELDS: LazyLock<BTreeMap<&str, Field>> = LazyLock::new(|| {
    let groups = [
        names::<PublishStats>(),
        names::<RoutingStats>(),
        names::<DeliveryStats>(),
        names::<DiskStats>(),
        names::<ExchangeStats>(),
        names::<QueueTotals>(),
        names::<Traffic>(),
        names::<Churn>(),
        names::<NodeUsage>(),
        names::<JournalActivity>(),
    ];
    let numbered = groups.into_iter().flatten().zip(0..=u8::MAX);
    numbered.map(|((name, is_gauge), index)| (name, Field { index, is_gauge })).collect()
});

/// Looks up a recorded field, such as `publish`.
pub(crate) fn field(name: &str) -> Field {
    FIELDS[name]
}

/// The names in a group, and whether each is a gauge.
fn names<S: Statistics>() -> Vec<(&'static str, bool)> {
    S::FIELDS.iter().map(|(name, _)| (*name, S::KIND == Kind::Gauges)).collect()
}

/// Extracts the values of all objects from the reports of one sample.
pub(crate) fn read(state: &Arc<State>, reports: &[NodeReport]) -> Readings {
    let mut readings = Readings::new(Arc::clone(state));
    let incarnation = |name: &str| state.vhost(name).map(|vhost| vhost.incarnation);
    let mut queues: BTreeMap<QueueId, (NodeId, &QueueReport)> = BTreeMap::new();
    for report in reports {
        let source = Source::Node(report.id);
        readings.add_source(source, report.id);
        let churn = || values::<Churn>(&report.churn);
        readings.set(Object::Cluster, source, message_values(&report.messages).chain(churn()));
        if let Some(node) = &report.node {
            let usage = values::<NodeUsage>(node).chain(values::<JournalActivity>(node));
            readings.set(Object::Node(node.name.as_str().into()), source, usage.chain(churn()));
        }
        for vhost in state.vhosts() {
            let messages = report.vhosts.get(&*vhost.name).into_iter().flat_map(message_values);
            let bytes =
                report.vhost_bytes.get(&*vhost.name).into_iter().flat_map(values::<Traffic>);
            readings.set(Object::Vhost(vhost.incarnation), source, messages.chain(bytes));
        }
        for exchange in &report.exchanges {
            let Some(vhost) = incarnation(&exchange.vhost) else { continue };
            let object = Object::Exchange(vhost, exchange.name.as_str().into());
            readings.set(object, source, values::<ExchangeStats>(&exchange.counters));
        }
        for connection in &report.connections {
            let source = Source::Connection(connection.id);
            readings.add_source(source, report.id);
            let bytes = connection.bytes();
            readings.set(Object::Connection(connection.id), source, values::<Traffic>(&bytes));
        }
        for channel in &report.channels {
            let object = Object::Channel(channel.connection, channel.number);
            let source = Source::Connection(channel.connection);
            readings.set(object, source, message_values(&channel.counters));
        }
        for queue in &report.queues {
            // If two nodes claim to lead a queue, the higher term wins.
            if queues.get(&queue.id).is_none_or(|(_, other)| other.term < queue.term) {
                queues.insert(queue.id, (report.id, queue));
            }
        }
    }
    for (id, (node, queue)) in queues {
        let vhost = state.queue_by_id(id).and_then(|record| incarnation(&record.vhost));
        let Some(vhost) = vhost else { continue };
        let (source, counters) = (Source::Queue(id), &queue.stats.counters);
        let depth = QueueDepth::from_stats(&queue.stats);
        readings.add_source(source, node);
        let lengths = || values::<QueueTotals>(&depth);
        readings.set(Object::Queue(id), source, lengths().chain(message_values(counters)));
        readings.set(Object::Vhost(vhost), source, lengths().chain(values::<DiskStats>(counters)));
        readings.set(Object::Cluster, source, lengths());
    }
    readings
}

/// Skips the lookup for zeros, which most values of most objects are.
fn values<S: Statistics>(source: &S::Source) -> impl Iterator<Item = (Field, u64)> {
    let named = S::FIELDS.iter().map(move |(name, read)| (*name, read(source)));
    named.filter(|(_, value)| *value != 0).map(|(name, value)| (FIELDS[name], value))
}

fn message_values(counters: &MessageCounters) -> impl Iterator<Item = (Field, u64)> {
    let publishes = values::<PublishStats>(counters).chain(values::<RoutingStats>(counters));
    publishes.chain(values::<DeliveryStats>(counters)).chain(values::<DiskStats>(counters))
}

/// An object of a response.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum Item<T> {
    Plain(T),
    Extended(Value),
}

/// Adds the history that a request asks for to the objects in its response.
pub(super) struct HistoryWriter<'a> {
    rates: &'a Rates,
    query: &'a Query,
    lengths: Option<Range>,
    msg_rates: Option<Range>,
    data_rates: Option<Range>,
    node_stats: Option<Range>,
    sample_count: usize,
}

impl<'a> HistoryWriter<'a> {
    /// Fails with 400 if a range is invalid.
    pub(super) fn new(cx: &'a RequestContext) -> ApiResult<Self> {
        Ok(Self {
            rates: &cx.rates,
            query: &cx.query,
            lengths: range::parse(&cx.query, "lengths")?,
            msg_rates: range::parse(&cx.query, "msg_rates")?,
            data_rates: range::parse(&cx.query, "data_rates")?,
            node_stats: range::parse(&cx.query, "node_stats")?,
            sample_count: 0,
        })
    }

    pub(super) fn is_requested(&self) -> bool {
        self.lengths.or(self.msg_rates).or(self.data_rates).or(self.node_stats).is_some()
    }

    /// Like [`list::respond_one`], with the history of the sum of `objects`.
    pub(super) fn respond_one(mut self, item: impl Serialize, objects: &[Object]) -> ApiResult {
        Ok(list::respond_one(self.with_history(item, objects)?, self.query))
    }

    /// Like [`list::respond`], with the history of the items on the page.
    pub(super) fn respond<T: Copy, B: Serialize>(
        mut self,
        items: impl IntoIterator<Item = T>,
        to_body: impl Fn(T) -> B,
        object: impl Fn(T) -> Object,
    ) -> ApiResult {
        let (items, envelope) =
            list::select(items, self.query, |item, by| to_body(*item).select(by), |_| 0)?;
        envelope.respond(items.into_iter().map(|item| self.extended(to_body(item), object(item))))
    }

    /// Gives an item of a listing the history of `object`.
    pub(super) fn extended<T: Serialize>(&mut self, item: T, object: Object) -> ApiResult<Item<T>> {
        self.with_history(item, &[object])
    }

    fn with_history<T: Serialize>(&mut self, item: T, objects: &[Object]) -> ApiResult<Item<T>> {
        if !self.is_requested() {
            return Ok(Item::Plain(item));
        }
        let mut item = json!(item);
        self.extend(&mut item, objects)?;
        Ok(Item::Extended(item))
    }

    /// Extends the `*_details` objects in `item`. Fails with 400 if the response gets too large.
    fn extend(&mut self, item: &mut Value, objects: &[Object]) -> ApiResult<()> {
        let Value::Object(fields) = item else { return Ok(()) };
        for (key, value) in fields {
            // Other nested objects, such as `arguments`, have keys that clients choose.
            let is_group = match key.as_str() {
                "message_stats" | "queue_totals" => true,
                "churn_rates" => matches!(objects, [Object::Cluster]),
                _ => false,
            };
            if is_group {
                self.extend(value, objects)?;
            } else if value.is_object()
                && let Some(name) = key.strip_suffix("_details")
                && let Some(&field) = FIELDS.get(name)
                && let Some(range) = self.range_for(objects, name, field)
            {
                let samples = self.rates.history().samples(objects, field, range);
                self.sample_count += samples.len();
                if self.sample_count > MAX_SAMPLES {
                    return Err(ApiError::bad_request(format!(
                        "the response would have more than {MAX_SAMPLES} samples; request a \
                         smaller page, a shorter age or a longer increment"
                    )));
                }
                *value = with_fields(value.take(), describe(&samples));
            }
        }
        Ok(())
    }

    fn range_for(&self, objects: &[Object], name: &str, field: Field) -> Option<Range> {
        match objects {
            [Object::Node(_)] => self.node_stats,
            // As in RabbitMQ, the first sample of a queue's length is the latest one.
            [Object::Queue(_)] if field.is_gauge => {
                self.lengths.map(|range| Range { round_up: true, ..range })
            }
            _ if field.is_gauge => self.lengths,
            _ if Traffic::FIELDS.iter().any(|data| data.0 == name) => self.data_rates,
            _ => self.msg_rates,
        }
    }
}

/// The input is `(timestamp_ms, value)`, newest first.
#[expect(clippy::cast_precision_loss, reason = "averages are shown with a few digits")]
fn describe(samples: &[(u64, i64)]) -> RateHistory {
    let sum: f64 = samples.iter().map(|(_, value)| *value as f64).sum();
    let average = if samples.is_empty() { 0.0 } else { sum / samples.len() as f64 };
    let average_rate = match samples {
        [(to_ms, after), .., (from_ms, before)] => {
            (after - before) as f64 * 1000.0 / (to_ms - from_ms) as f64
        }
        _ => 0.0,
    };
    let samples = samples.iter().map(|&(timestamp, sample)| Sample { sample, timestamp }).collect();
    RateHistory { samples, avg: average, avg_rate: average_rate }
}
