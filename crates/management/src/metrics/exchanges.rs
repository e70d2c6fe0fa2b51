//! Publishes of this node's clients, per exchange and per pair of an exchange and a queue.

use admin_api::view::counters::{ExchangeCounters, QueueExchangeCounter};
use admin_api::view::report::ExchangeReport;
use metadata::state::State;

use super::detailed::Selection;
use super::family::MetricFamilies;

/// A metric's name suffix, help text and accessor.
type ExchangeMetric = (&'static str, &'static str, fn(&ExchangeCounters) -> u64);

const EXCHANGE_TOTALS: [ExchangeMetric; 4] = [
    ("published", "Messages published to an exchange", |counters| counters.publish_in),
    ("confirmed", "Messages published to an exchange in confirm mode", |counters| counters.confirm),
    ("unroutable_returned", "Unroutable messages that an exchange returned", |counters| {
        counters.return_unroutable
    }),
    ("unroutable_dropped", "Unroutable messages that an exchange dropped", |counters| {
        counters.drop_unroutable
    }),
];

const ROUTED_NAME: &str = "rabbitmq_queue_exchange_messages_published_total";
const ROUTED_HELP: &str = "Published messages that exchanges routed to queues, once per queue";

/// Writes one series per selected exchange.
pub fn write_exchanges(
    families: &mut MetricFamilies,
    exchanges: &[ExchangeReport],
    selection: &Selection,
) {
    for (name, help, value) in EXCHANGE_TOTALS {
        let selected = exchanges.iter().filter(|report| selection.includes_vhost(&report.vhost));
        let series = selected.map(|report| {
            (vec![("vhost", &*report.vhost), ("exchange", &*report.name)], value(&report.counters))
        });
        families.counters(&format!("rabbitmq_exchange_messages_{name}_total"), help, series);
    }
}

/// Writes one series per exchange and selected queue.
pub fn write_routed(
    families: &mut MetricFamilies,
    state: &State,
    counters: &[QueueExchangeCounter],
    selection: &Selection,
) {
    let series = counters.iter().filter_map(|counter| {
        let queue = state.queue_by_id(counter.queue)?;
        let (vhost, name) = (&*queue.vhost, &*queue.name);
        let labels = vec![("vhost", vhost), ("exchange", &*counter.exchange), ("queue", name)];
        selection.includes_queue(vhost, name).then_some((labels, counter.published))
    });
    families.counters(ROUTED_NAME, ROUTED_HELP, series);
}

/// Writes the total over all exchanges and queues, including deleted ones.
pub fn write_routed_sum(families: &mut MetricFamilies, routed_copies: u64) {
    families.counter(ROUTED_NAME, ROUTED_HELP, routed_copies);
}
