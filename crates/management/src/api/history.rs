//! Records the statistics of all objects, and adds their history to responses.
//!
//! Fields are matched by name: a field in one of the tables that [`read`] uses gets a history
//! wherever a response has its `*_details` object.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use admin_api::view::counters::ByteCounters;
use admin_api::view::report::{NodeReport, QueueReport};
use metadata::state::State;
use model::id::{NodeId, QueueId};
use serde_json::{Map, Value, json};

use super::context::RequestContext;
use super::stats::{self, DEPTH_FIELDS, EXCHANGE_FIELDS, MESSAGE_FIELDS};
use super::{nodes, overview};
use crate::history::Range;
use crate::history::readings::{Field, Object, Readings, Source};
use crate::http::error::{ApiError, ApiResult};
use crate::http::object::{JsonText, ListItem};
use crate::http::uri::Query;
use crate::http::{list, range};
use crate::sampler::{QueueDepth, Rates};

/// Maximum number of samples in a response, which take about 45 bytes each.
const MAX_SAMPLES: usize = 250_000;

const DATA_FIELDS: [stats::Field<ByteCounters>; 2] = [
    ("recv_oct", "recv_oct_details", |bytes| bytes.received),
    ("send_oct", "send_oct_details", |bytes| bytes.sent),
];

/// The node statistics that are not counters.
const NODE_GAUGES: [&str; 4] = ["mem_used", "fd_used", "sockets_used", "disk_free"];

/// All recorded fields by name.
static FIELDS: LazyLock<BTreeMap<&str, Field>> = LazyLock::new(|| {
    let mut gauges = NODE_GAUGES.to_vec();
    gauges.extend(DEPTH_FIELDS.map(|field| field.0));
    let mut names = gauges.clone();
    names.extend(MESSAGE_FIELDS.map(|field| field.0));
    names.extend(EXCHANGE_FIELDS.map(|field| field.0));
    names.extend(DATA_FIELDS.map(|field| field.0));
    names.extend(overview::CHURN_FIELDS.map(|field| field.0));
    names.extend(nodes::FIELDS_WITH_RATES.map(|field| field.0));
    let numbered = names.into_iter().zip(0..=u8::MAX);
    numbered
        .map(|(name, index)| (name, Field { index, is_gauge: gauges.contains(&name) }))
        .collect()
});

/// Extracts the values of all objects from the reports of one sample.
pub(crate) fn read(state: &Arc<State>, reports: &[NodeReport]) -> Readings {
    let mut readings = Readings::new(Arc::clone(state));
    let incarnation = |name: &str| state.vhost(name).map(|vhost| vhost.incarnation);
    let mut queues: BTreeMap<QueueId, (NodeId, &QueueReport)> = BTreeMap::new();
    for report in reports {
        let source = Source::Node(report.id);
        readings.add_source(source, report.id);
        let churn =
            overview::CHURN_FIELDS.map(|(name, value)| (FIELDS[name], value(&report.churn)));
        let totals = values(&MESSAGE_FIELDS, &report.messages).chain(churn);
        readings.set(Object::Cluster, source, totals);
        if let Some(node) = &report.node {
            let usage = nodes::FIELDS_WITH_RATES.map(|(name, value)| (FIELDS[name], value(node)));
            let object = Object::Node(node.name.as_str().into());
            readings.set(object, source, usage.into_iter().chain(churn));
        }
        for vhost in state.vhosts() {
            let messages = report.vhosts.get(&*vhost.name).into_iter();
            let messages = messages.flat_map(|counters| values(&MESSAGE_FIELDS, counters));
            let bytes = report.vhost_bytes.get(&*vhost.name).into_iter();
            let bytes = bytes.flat_map(|bytes| values(&DATA_FIELDS, bytes));
            readings.set(Object::Vhost(vhost.incarnation), source, messages.chain(bytes));
        }
        for exchange in &report.exchanges {
            let Some(vhost) = incarnation(&exchange.vhost) else { continue };
            let object = Object::Exchange(vhost, exchange.name.as_str().into());
            readings.set(object, source, values(&EXCHANGE_FIELDS, &exchange.counters));
        }
        for connection in &report.connections {
            let source = Source::Connection(connection.id);
            readings.add_source(source, report.id);
            let (received, sent) = (connection.received_bytes, connection.sent_bytes);
            let bytes = ByteCounters { received, sent };
            readings.set(Object::Connection(connection.id), source, values(&DATA_FIELDS, &bytes));
        }
        for channel in &report.channels {
            let object = Object::Channel(channel.connection, channel.number);
            let source = Source::Connection(channel.connection);
            readings.set(object, source, values(&MESSAGE_FIELDS, &channel.counters));
        }
        for queue in &report.queues {
            // If two nodes claim to lead a queue, the higher term wins.
            if queues.get(&queue.id).is_none_or(|(_, other)| other.term < queue.term) {
                queues.insert(queue.id, (report.id, queue));
            }
        }
    }
    let [_, _, disk_fields] = stats::QUEUE_FIELD_GROUPS;
    for (id, (node, queue)) in queues {
        let vhost = state.queue_by_id(id).and_then(|record| incarnation(&record.vhost));
        let Some(vhost) = vhost else { continue };
        let (source, counters) = (Source::Queue(id), &queue.stats.counters);
        let depth = QueueDepth::from_stats(&queue.stats);
        readings.add_source(source, node);
        for (object, fields) in [
            (Object::Queue(id), &MESSAGE_FIELDS[..]),
            (Object::Vhost(vhost), disk_fields),
            (Object::Cluster, &[][..]),
        ] {
            let all = values(&DEPTH_FIELDS, &depth).chain(values(fields, counters));
            readings.set(object, source, all);
        }
    }
    readings
}

/// Skips the lookup for zeros, which most values of most objects are.
fn values<'a, T>(
    fields: &'a [stats::Field<T>],
    of: &'a T,
) -> impl Iterator<Item = (Field, u64)> + 'a {
    let named = fields.iter().map(move |(name, _, value)| (*name, value(of)));
    named.filter(|(_, value)| *value != 0).map(|(name, value)| (FIELDS[name], value))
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
    pub(super) fn new<N>(cx: &'a RequestContext<N>) -> ApiResult<Self> {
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
    pub(super) fn respond_one(mut self, mut item: Value, objects: &[Object]) -> ApiResult {
        self.extend(&mut item, objects)?;
        Ok(list::respond_one(item, self.query))
    }

    /// Like [`list::respond`], with the history of the items on the page.
    pub(super) fn respond<T>(
        mut self,
        items: impl IntoIterator<Item = T>,
        to_json: impl Fn(&T) -> Value,
        object: impl Fn(&T) -> Object,
    ) -> ApiResult {
        let (items, envelope) = list::select(items, self.query, &to_json)?;
        envelope.respond(items.iter().map(|item| self.serialize(to_json(item), object(item))))
    }

    /// Serializes an item of a listing with the history of `object`.
    pub(super) fn serialize(&mut self, item: impl ListItem, object: Object) -> ApiResult<JsonText> {
        if !self.is_requested() {
            return Ok(JsonText::new(item));
        }
        let mut item = item.into_value();
        self.extend(&mut item, &[object])?;
        Ok(JsonText::new(item))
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
            } else if let Value::Object(details) = value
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
                add_samples(details, &samples);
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
            _ if DATA_FIELDS.iter().any(|data| data.0 == name) => self.data_rates,
            _ => self.msg_rates,
        }
    }
}

/// Adds `samples`, `avg` and `avg_rate`. The input is `(timestamp_ms, value)`, newest first.
#[expect(clippy::cast_precision_loss, reason = "averages are shown with a few digits")]
fn add_samples(details: &mut Map<String, Value>, samples: &[(u64, i64)]) {
    let sum: f64 = samples.iter().map(|(_, value)| *value as f64).sum();
    let average = if samples.is_empty() { 0.0 } else { sum / samples.len() as f64 };
    let average_rate = match samples {
        [(to_ms, after), .., (from_ms, before)] => {
            (after - before) as f64 * 1000.0 / (to_ms - from_ms) as f64
        }
        _ => 0.0,
    };
    let list = samples.iter().map(|(at_ms, value)| json!({"sample": value, "timestamp": at_ms}));
    details.insert("samples".to_owned(), list.collect());
    details.insert("avg".to_owned(), json!(average));
    details.insert("avg_rate".to_owned(), json!(average_rate));
}
