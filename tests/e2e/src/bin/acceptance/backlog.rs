//! `backlog`: memory usage and restart time with a large backlog of messages.

use std::time::{Duration, Instant};

use e2e::client::confirms::Confirms;
use e2e::client::connect::ConnectOptions;
use e2e::client::topology::DURABLE;
use e2e::node::NodeBuilder;
use e2e::{table, wait};

use crate::{Measurement, format_mib};

pub(crate) fn measure(count: usize, size: usize, max_memory: u64) -> Measurement {
    let mut node = NodeBuilder::new().set("journal.segment_size", "32MiB").start();
    let empty_memory = node.anonymous_bytes();
    let mut client = ConnectOptions::new(node.amqp).connect().expect("connect");
    client.open_channel(1).expect("open channel");
    client.declare_queue(1, "q", DURABLE, &table! {}).expect("declare");
    client.confirm_select(1).expect("enable confirms");
    let mut confirms = Confirms::default();
    let body = vec![b'x'; size];
    let started = Instant::now();
    for n in 1..=count {
        client.publish_to_queue(1, "q", &body).expect("publish");
        if n > 2000 && n.is_multiple_of(200) {
            client.await_confirms(1, &mut confirms, n - 2000).expect("await confirms");
            confirms.prune();
        }
    }
    client.await_confirms(1, &mut confirms, count).expect("await confirms");
    let fill_time = started.elapsed();
    drop(confirms);
    let filled = node.anonymous_bytes();
    drop(client);
    let clean_restart = time_restart(&mut node, false);
    let after_stop = await_stable_memory(&node);
    let crash_restart = time_restart(&mut node, true);
    let after_kill = await_stable_memory(&node);
    let mut client = ConnectOptions::new(node.amqp).connect().expect("connect");
    client.open_channel(1).expect("open channel");
    let remaining = client.inspect_queue(1, "q").expect("inspect queue").messages as usize;
    let peak_memory = filled.max(after_stop).max(after_kill);
    Measurement {
        summary: format!(
            "backlog of {count} messages of {size} B, published in {fill_time:?}: memory {} ({} \
             when empty), {} after a stop, {} after a kill (limit {}); restart took \
             {clean_restart:?} after a stop, {crash_restart:?} after a kill; {remaining} messages \
             recovered",
            format_mib(filled),
            format_mib(empty_memory),
            format_mib(after_stop),
            format_mib(after_kill),
            format_mib(max_memory),
        ),
        passed: peak_memory <= max_memory
            && remaining == count
            && (count > 1_000_000
                || (clean_restart < Duration::from_millis(500)
                    && crash_restart < Duration::from_secs(3))),
    }
}

/// Restarts the node and returns the time from process start until a client can see queue `q`.
pub(crate) fn time_restart(node: &mut e2e::node::Node, kill: bool) -> Duration {
    if kill {
        node.kill();
    } else {
        node.stop();
    }
    let started = Instant::now();
    node.spawn();
    wait::until_some("the queue is available over AMQP", || {
        let mut client = ConnectOptions::new(node.amqp).connect().ok()?;
        client.open_channel(1).ok()?;
        client.inspect_queue(1, "q").ok()
    });
    started.elapsed()
}

/// Returns the memory without the pages of the executable, in bytes, once it stops falling.
pub(crate) fn await_stable_memory(node: &e2e::node::Node) -> u64 {
    let mut last = node.anonymous_bytes();
    let started = Instant::now();
    wait::until("memory usage is stable", || {
        let current = node.anonymous_bytes();
        let done = current >= last && started.elapsed() > Duration::from_secs(1);
        last = current;
        done
    });
    last
}
