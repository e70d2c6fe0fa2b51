//! Publishes of this node's clients, per exchange and per pair of an exchange and a queue, and the
//! messages of delayed exchanges.

use admin_api::view::report::{ExchangeReport, QueueReport};
use metadata::state::State;
use model::counters::{ExchangeCounters, QueueExchangeCounter};

use super::detailed::{QueueMetric, Selection};
use super::family::{MetricFamilies, to_f64};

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

/// The totals that RabbitMQ does not have.
const BALANCE_TOTALS: [ExchangeMetric; 3] = [
    ("routed", "Messages that an exchange routed to at least one queue", |counters| {
        counters.routed
    }),
    ("refused", "Routed copies that their queue refused or did not confirm", |counters| {
        counters.refused
    }),
    ("duplicate", "Routed copies that their queue dropped as duplicates", |counters| {
        counters.duplicate
    }),
];

const DELAYED_GAUGES: [QueueMetric; 2] = [
    ("delayed", "Messages of a delayed exchange that are not due yet", |queue| queue.delayed),
    ("due", "Due messages that their target queues have not confirmed", |queue| queue.dead_letters),
];

const ROUTED_NAME: &str = "rabbitmq_queue_exchange_messages_published_total";
const ROUTED_HELP: &str = "Published messages that exchanges routed to queues, once per queue";

/// Writes one series per selected exchange.
pub fn write_exchanges(
    families: &mut MetricFamilies,
    exchanges: &[ExchangeReport],
    selection: &Selection,
) {
    let standard = EXCHANGE_TOTALS.into_iter().map(|metric| ("rabbitmq", metric));
    let own = BALANCE_TOTALS.into_iter().map(|metric| ("leveret", metric));
    for (prefix, (name, help, value)) in standard.chain(own) {
        let selected = exchanges.iter().filter(|report| selection.includes_vhost(&report.vhost));
        let series = selected.map(|report| {
            (vec![("vhost", &*report.vhost), ("exchange", &*report.name)], value(&report.counters))
        });
        families.counters(&format!("{prefix}_exchange_messages_{name}_total"), help, series);
    }
}

/// Writes one series per selected exchange whose delay queue is among `queues`.
pub fn write_delayed(
    families: &mut MetricFamilies,
    state: &State,
    queues: &[QueueReport],
    selection: &Selection,
) {
    for (name, help, value) in DELAYED_GAUGES {
        let series = queues.iter().filter_map(|report| {
            let queue = state.queue_by_id(report.id)?;
            let (vhost, exchange) = (&*queue.vhost, queue.delayed_exchange.as_deref()?);
            let labels = vec![("vhost", vhost), ("exchange", exchange)];
            selection.includes_vhost(vhost).then_some((labels, to_f64(value(&report.stats))))
        });
        families.gauges(&format!("leveret_exchange_messages_{name}"), help, series);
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
