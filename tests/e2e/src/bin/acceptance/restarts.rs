//! `restarts`: disk usage and startup time must not grow over many restarts.

use std::time::Duration;

use e2e::client::connect::ConnectOptions;
use e2e::client::topology::DURABLE;
use e2e::node::NodeBuilder;
use e2e::table;

use crate::{Measurement, format_mib};

pub(crate) fn measure(rounds: usize) -> Measurement {
    let mut node = NodeBuilder::new().start();
    let mut client = ConnectOptions::new(node.amqp).connect().expect("connect");
    client.open_channel(1).expect("open channel");
    client.declare_queue(1, "q", DURABLE, &table! {}).expect("declare");
    client.confirm_select(1).expect("enable confirms");
    client.publish_to_queue(1, "q", "m").expect("publish");
    client.collect_confirms(1, 1).expect("await confirms");
    drop(client);
    let mut times = Vec::with_capacity(rounds);
    let mut disk_samples = Vec::with_capacity(rounds);
    for round in 0..rounds {
        times.push(if round % 2 == 0 { node.restart() } else { node.kill_and_restart() });
        disk_samples.push(node.disk_usage());
    }
    let tenth = (rounds / 10).max(1);
    let first: Duration = times.iter().take(tenth).sum();
    let last: Duration = times.iter().rev().take(tenth).sum();
    // Segments are reclaimed in the background, so single samples differ by several segments.
    let disk_at_start = disk_samples.iter().take(tenth).min().copied().unwrap_or_default();
    let disk_at_end = disk_samples.iter().rev().take(tenth).min().copied().unwrap_or_default();
    let disk_peak = disk_samples.iter().max().copied().unwrap_or_default();
    Measurement {
        summary: format!(
            "{rounds} restarts: first tenth {first:?}, last tenth {last:?}; lowest disk usage {} \
             and {}, peak {}",
            format_mib(disk_at_start),
            format_mib(disk_at_end),
            format_mib(disk_peak)
        ),
        passed: last < first * 2 && disk_at_end < disk_at_start + (16 << 20),
    }
}
