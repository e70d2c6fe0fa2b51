//! Conditions of the node that need an operator, for alert rules.

use std::collections::BTreeMap;

use admin_api::view::node::{ListenerCertificates, NodeStats};
use model::holders::{LargestHolder, Report};

use super::family::{MetricFamilies, to_f64};

pub fn write(families: &mut MetricFamilies, node: &NodeStats, listeners: &[ListenerCertificates]) {
    let help = "Whether the node is in maintenance mode or shutting down";
    families.gauge("leveret_node_draining", help, u64::from(node.draining));
    let help = "Whether the node has lost journal data that no operator has acknowledged";
    families.gauge("leveret_journal_data_loss", help, u64::from(node.journal_loss.is_some()));
    let help = "Whether writes to the node's journal make no progress";
    families.gauge("leveret_journal_stalled", help, u64::from(node.journal_stalled));
    let seconds = |ms: i64| to_f64(ms.unsigned_abs()) / if ms < 0 { -1000.0 } else { 1000.0 };
    let help = "How far the system clock is ahead of that of a majority of the nodes";
    families.float_gauge("leveret_clock_skew_seconds", help, seconds(node.clock_skew_ms));
    let help = "How far the system clocks of a majority are ahead of the time that queues use";
    families.float_gauge(
        "leveret_clock_correction_seconds",
        help,
        seconds(node.clock_correction_ms),
    );
    let help = "AMQP connections that the file descriptor limit allows";
    families.gauge("rabbitmq_process_max_tcp_sockets", help, node.amqp_socket_limit);

    // Prometheus treats an empty label as absent.
    let no_holder = LargestHolder::default();
    let capacities = node.capacities.iter().map(|Report { resource, usage, largest }| {
        let holder = largest.as_ref().unwrap_or(&no_holder);
        let labels = vec![
            ("resource", resource.as_str()),
            ("holder", holder.name.as_str()),
            ("connection_name", holder.connection_name.as_str()),
            ("address", holder.address.as_str()),
        ];
        (labels, to_f64(usage.used) / to_f64(usage.capacity.max(1)))
    });
    let help = "Used part of a capacity that users share, and from 80% who holds the most";
    families.gauges("leveret_capacity_used_ratio", help, capacities);

    // A protocol can have several listeners, but must have only one series.
    let mut expiries = BTreeMap::new();
    for ListenerCertificates { listener, chain, authorities } in listeners {
        // A chain needs all its certificates, whereas one valid authority may be enough.
        let limits = [chain.expires_at_ms.iter().min(), authorities.expires_at_ms.iter().max()];
        for &at_ms in limits.into_iter().flatten() {
            let earliest = expiries.entry(listener.protocol.as_str()).or_insert(at_ms);
            *earliest = at_ms.min(*earliest);
        }
    }
    families.gauges(
        "leveret_certificate_expiry_timestamp_seconds",
        "Unix time at which a listener's certificate chain or its last authority expires",
        expiries
            .into_iter()
            .map(|(protocol, at_ms)| (vec![("protocol", protocol)], to_f64(at_ms / 1000))),
    );
}

#[cfg(test)]
mod tests {
    use admin_api::view::node::{CertificateFile, Listener};
    use model::holders::Usage;

    use super::*;

    fn samples(node: &NodeStats, listeners: &[ListenerCertificates]) -> Vec<String> {
        let mut families = MetricFamilies::default();
        write(&mut families, node, listeners);
        families.encode().lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
    }

    #[test]
    fn gauges_follow_node_conditions() {
        let healthy = samples(&NodeStats::default(), &[]);
        assert!(healthy.iter().all(|sample| sample.ends_with(" 0")), "{healthy:?}");
        let node = NodeStats {
            draining: true,
            journal_loss: Some("segment 1 is missing".into()),
            journal_stalled: true,
            clock_skew_ms: -1500,
            clock_correction_ms: 7_200_000,
            amqp_socket_limit: 704,
            ..NodeStats::default()
        };
        let expected = [
            "leveret_node_draining 1",
            "leveret_journal_data_loss 1",
            "leveret_journal_stalled 1",
            "leveret_clock_skew_seconds -1.5",
            "leveret_clock_correction_seconds 7200",
            "rabbitmq_process_max_tcp_sockets 704",
        ];
        assert_eq!(samples(&node, &[]), expected);
    }

    #[test]
    fn holder_of_a_low_capacity_is_named() {
        let report = |resource, used| {
            let holder = LargestHolder { name: "user 'app'".into(), ..LargestHolder::default() };
            Report::new(resource, Usage { used, capacity: 8 }, || Some(holder))
        };
        let capacities = vec![report("connections", 4), report("queues", 7)];
        let mut samples = samples(&NodeStats { capacities, ..NodeStats::default() }, &[]);
        samples.retain(|sample| sample.starts_with("leveret_capacity"));
        let [connections, queues] = &samples[..] else { panic!("{samples:?}") };
        assert!(connections.contains("holder=\"\"") && connections.ends_with(" 0.5"));
        assert!(queues.contains("holder=\"user 'app'\"") && queues.ends_with(" 0.875"));
    }

    #[test]
    fn expiry_is_first_of_chain_or_last_of_authorities() {
        let listener = |protocol: &str, chain: Vec<u64>, authorities: Vec<u64>| {
            let file = |expires_at_ms| CertificateFile { path: None, expires_at_ms };
            let listener =
                Listener { protocol: protocol.into(), address: "::".into(), port: 1, tls: true };
            ListenerCertificates { listener, chain: file(chain), authorities: file(authorities) }
        };
        let listeners = [
            listener("amqp/ssl", vec![5000, 3000], vec![1000, 9000]),
            listener("amqp/ssl", vec![4000], vec![]),
            listener("clustering", vec![5000], vec![2000]),
        ];
        let expected = [
            "leveret_certificate_expiry_timestamp_seconds{protocol=\"amqp/ssl\"} 3",
            "leveret_certificate_expiry_timestamp_seconds{protocol=\"clustering\"} 2",
        ];
        assert_eq!(samples(&NodeStats::default(), &listeners)[6..], expected);
    }
}
