//! Collects metric families and encodes them in the Prometheus text format.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::AddAssign;

use model::counters::{MESSAGE_SIZE_BOUNDS, MessageSizes};
use model::latency::{LATENCY_BOUNDS_MICROS, LatencyHistogram};
use prometheus::TextEncoder;
use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};

/// The `le` labels of the message size histogram. Dashboards match their spelling literally.
const SIZE_LABELS: [&str; 9] =
    ["100.0", "1000.0", "10000.0", "100000.0", "1e+06", "1e+07", "5e+07", "1e+08", "+Inf"];

const _: () = assert!(MESSAGE_SIZE_BOUNDS.len() + 1 == SIZE_LABELS.len());

/// Names and values of labels.
pub type Labels<'a> = &'a [(&'a str, &'a str)];

/// The metric families of one scrape. Each family must be added only once.
#[derive(Debug, Default)]
pub struct MetricFamilies {
    text: String,
    prefix: Option<&'static str>,
    /// Whether the labels that name users' objects are removed, and their series added up.
    hides_names: bool,
}

impl MetricFamilies {
    /// Families for a client that has not logged in.
    pub fn without_names() -> Self {
        Self { hides_names: true, ..Self::default() }
    }

    /// Replaces `rabbitmq_` with `prefix` in the names of families added after this call.
    pub fn set_prefix(&mut self, prefix: &'static str) {
        self.prefix = Some(prefix);
    }

    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: u64) {
        self.float_gauge(name, help, to_f64(value));
    }

    /// Adds a fractional gauge without labels.
    pub fn float_gauge(&mut self, name: &str, help: &str, value: f64) {
        self.gauges(name, help, [(vec![], value)]);
    }

    /// Adds a counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.counters(name, help, [(vec![], value)]);
    }

    /// Adds a fractional counter without labels.
    pub fn float_counter(&mut self, name: &str, help: &str, value: f64) {
        let mut counter = Counter::default();
        counter.set_value(value);
        let mut metric = Metric::default();
        metric.set_counter(counter);
        self.push(name, help, MetricType::COUNTER, vec![metric]);
    }

    /// Adds a gauge with one series per item.
    pub fn gauges<'a>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Vec<(&'a str, &'a str)>, f64)>,
    ) {
        let metrics = self.visible(series).into_iter().map(|(labels, value)| {
            let mut gauge = Gauge::default();
            gauge.set_value(value);
            let mut metric = Metric::from_label(label_pairs(&labels));
            metric.set_gauge(gauge);
            metric
        });
        self.push(name, help, MetricType::GAUGE, metrics.collect());
    }

    /// Adds a counter with one series per item.
    pub fn counters<'a>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (Vec<(&'a str, &'a str)>, u64)>,
    ) {
        let metrics = self.visible(series).into_iter().map(|(labels, value)| {
            let mut counter = Counter::default();
            counter.set_value(to_f64(value));
            let mut metric = Metric::from_label(label_pairs(&labels));
            metric.set_counter(counter);
            metric
        });
        self.push(name, help, MetricType::COUNTER, metrics.collect());
    }

    /// Adds the histogram of message sizes.
    pub fn message_sizes(&mut self, labels: Labels<'_>, sizes: &MessageSizes) {
        let help = "Size of messages received from publishers";
        let buckets = SIZE_LABELS.into_iter().zip(sizes.buckets);
        self.histogram("rabbitmq_message_size_bytes", help, labels, buckets, to_f64(sizes.sum));
    }

    /// Adds a histogram in seconds, without labels.
    pub fn latencies(
        &mut self,
        name: &str,
        help: &str,
        counts: &LatencyHistogram,
        sum_micros: u64,
    ) {
        let bounds = LATENCY_BOUNDS_MICROS.map(|micros| to_seconds(micros).to_string());
        let buckets = bounds.iter().map(String::as_str).chain(["+Inf"]).zip(counts.buckets);
        self.histogram(name, help, &[], buckets, to_seconds(sum_micros));
    }

    /// Written by hand, since `le` has to be spelled as RabbitMQ does. Labels are not escaped.
    fn histogram<'a>(
        &mut self,
        name: &str,
        help: &str,
        labels: Labels<'_>,
        buckets: impl Iterator<Item = (&'a str, u64)>,
        sum: f64,
    ) {
        let mut formatted = String::new();
        for (label, value) in labels {
            let _ = write!(formatted, "{label}=\"{value}\",");
        }
        let text = &mut self.text;
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} histogram");
        let mut count = 0;
        for (bound, bucket) in buckets {
            count += bucket;
            let _ = writeln!(text, "{name}_bucket{{{formatted}le=\"{bound}\"}} {count}");
        }
        let braced = formatted.strip_suffix(',').map(|labels| format!("{{{labels}}}"));
        let braced = braced.unwrap_or_default();
        let _ = writeln!(text, "{name}_count{braced} {count}\n{name}_sum{braced} {sum}");
    }

    /// The families in text format 0.0.4.
    pub fn encode(self) -> String {
        self.text
    }

    fn visible<'a, T: AddAssign + Default>(
        &self,
        series: impl IntoIterator<Item = (Vec<(&'a str, &'a str)>, T)>,
    ) -> Vec<(Vec<(&'a str, &'a str)>, T)> {
        if !self.hides_names {
            return series.into_iter().collect();
        }
        let mut sums = BTreeMap::<_, T>::new();
        for (mut labels, value) in series {
            labels.retain(|(label, _)| !["vhost", "queue", "exchange", "name"].contains(label));
            *sums.entry(labels).or_default() += value;
        }
        sums.into_iter().collect()
    }

    fn push(&mut self, name: &str, help: &str, kind: MetricType, metrics: Vec<Metric>) {
        if metrics.is_empty() {
            return;
        }
        let mut family = MetricFamily::default();
        family.set_name(match (self.prefix, name.strip_prefix("rabbitmq_")) {
            (Some(prefix), Some(rest)) => format!("{prefix}{rest}"),
            _ => name.to_owned(),
        });
        family.set_help(help.to_owned());
        family.set_field_type(kind);
        family.set_metric(metrics);
        // The library's form of all families would take ten times the memory of their text.
        TextEncoder::new()
            .encode_utf8(&[family], &mut self.text)
            .expect("every family has a name and at least one series");
    }
}

fn label_pairs(labels: Labels<'_>) -> Vec<LabelPair> {
    let pair = |(name, value): &(&str, &str)| {
        let mut pair = LabelPair::default();
        pair.set_name((*name).to_owned());
        pair.set_value((*value).to_owned());
        pair
    };
    labels.iter().map(pair).collect()
}

/// Converts an integer to a Prometheus sample value.
#[expect(clippy::cast_precision_loss, reason = "values stay below 2^53 in practice")]
pub fn to_f64(value: u64) -> f64 {
    value as f64
}

/// Converts microseconds to a Prometheus sample value.
pub fn to_seconds(micros: u64) -> f64 {
    to_f64(micros) / 1e6
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_families_and_omits_empty_ones() {
        let mut families = MetricFamilies::default();
        families.gauge("rabbitmq_queues", "Queues available", 3);
        families.counters("a_total", "A", [(vec![("protocol", "amqp091")], 7)]);
        families.gauges("none", "Nothing to say", []);
        let text = families.encode();
        assert_eq!(
            text,
            "# HELP rabbitmq_queues Queues available\n# TYPE rabbitmq_queues gauge\n\
             rabbitmq_queues 3\n# HELP a_total A\n# TYPE a_total counter\n\
             a_total{protocol=\"amqp091\"} 7\n"
        );
    }

    #[test]
    fn latencies_are_in_seconds() {
        let (mut families, mut counts) = (MetricFamilies::default(), LatencyHistogram::default());
        counts.record(200);
        counts.record(20_000_000);
        families.latencies("a", "A", &counts, 20_000_200);
        let text = families.encode();
        assert!(text.contains("a_bucket{le=\"0.0001\"} 0\na_bucket{le=\"0.00025\"} 1\n"));
        assert!(text.ends_with("a_bucket{le=\"+Inf\"} 2\na_count 2\na_sum 20.0002\n"), "{text}");
    }

    #[test]
    fn size_buckets_are_cumulative() {
        let mut families = MetricFamilies::default();
        let sizes = MessageSizes { buckets: [1, 2, 0, 0, 0, 0, 0, 0, 4], sum: 900 };
        families.message_sizes(&[("protocol", "amqp091")], &sizes);
        let text = families.encode();
        assert!(text.contains("_bucket{protocol=\"amqp091\",le=\"100.0\"} 1\n"));
        assert!(text.contains("_bucket{protocol=\"amqp091\",le=\"1e+08\"} 3\n"));
        assert!(text.contains("_bucket{protocol=\"amqp091\",le=\"+Inf\"} 7\n"));
        assert!(text.contains("_count{protocol=\"amqp091\"} 7\n"));
        assert!(text.contains("_sum{protocol=\"amqp091\"} 900\n"));
    }

    #[test]
    fn series_without_names_are_added_up() {
        let mut families = MetricFamilies::without_names();
        let series = [("a", "x", 1.0), ("b", "x", 2.0), ("b", "y", 4.0)];
        families.gauges(
            "m",
            "Help",
            series.map(|(vhost, state, it)| (vec![("vhost", vhost), ("state", state)], it)),
        );
        assert!(families.encode().ends_with("m{state=\"x\"} 3\nm{state=\"y\"} 4\n"));
    }
}
