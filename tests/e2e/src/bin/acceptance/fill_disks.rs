//! `fill-disks`: three nodes fill their small disks by a random route and restart at random.
//! Consuming or purging alone must then unblock publishers, and lose nothing that was confirmed.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use e2e::client::confirms::Confirms;
use e2e::client::topology::DURABLE;
use e2e::client::{ClientError, ClientResult};
use e2e::cluster::{Cluster, ClusterBuilder, channel, channel_with_timeout, quorum_arguments};
use e2e::content::Properties;
use e2e::ctl::leveretctl;
use e2e::load::Rng;
use e2e::node::directory_size;
use e2e::table;
use e2e::wait::{until, until_ok_within, until_some_within};
use serde_json::json;

use crate::Measurement;
use crate::full_disk::Tmpfs;

const DISK_BYTES: u64 = 128 << 20;
/// Another program takes the free space once each node has this much data.
const FILL_AT_BYTES: u64 = 60 << 20;
const TARGETS: [&str; 3] = ["quorum-1", "quorum-2", "classic"];
const ROUTES: [Route; 4] =
    [Route::Publishing, Route::DeadLetters, Route::DelayedFanOut, Route::OtherProgram];
const RESTARTS: [Restart; 4] =
    [Restart::None, Restart::StopOne, Restart::KillAll, Restart::KillOne];
const POLICY: &str = "policies/%2F/overflow";
const MAX_UNCONFIRMED: usize = 64;
const TIMEOUT: Duration = Duration::from_mins(2);

static NEXT_ID: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    Publishing,
    DeadLetters,
    DelayedFanOut,
    OtherProgram,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Restart {
    None,
    StopOne,
    KillAll,
    /// The others accept more messages while the node is down.
    KillOne,
}

pub(crate) fn measure(rounds: usize, seed: u64) -> Measurement {
    let disks: Option<Vec<Tmpfs>> = (0..3).map(|node| Tmpfs::mount(node, DISK_BYTES)).collect();
    let disks = disks.expect("mount a tmpfs, which needs root");
    let mut builder =
        ClusterBuilder::new().set("journal.segment_size", "4MiB").set("disk.free_limit", "16MiB");
    for (node, disk) in disks.iter().enumerate() {
        builder = builder.set_on(node, "data_dir", disk.0.join("data").to_string_lossy());
    }
    let mut cluster = builder.start();
    declare(&cluster).expect("declare");
    let mut rng = Rng::new(seed);
    let (mut confirmed, mut longest) = (0, Duration::ZERO);
    for round in 1..=rounds {
        let (route, restart) = (ROUTES[rng.below(4)], RESTARTS[rng.below(4)]);
        let (size, purges) = ([1 << 10, 8 << 10, 100 << 10][rng.below(3)], rng.below(3) == 0);
        eprintln!("round {round}: {route:?}, {restart:?}, {size} bytes, purge: {purges}");
        let mut ids = fill(&cluster, &disks, route, size, 1 + rng.below(3));
        let node = rng.below(3);
        match restart {
            Restart::None => {}
            Restart::StopOne => drop(cluster.node(node).stop()),
            Restart::KillAll => (0..3).for_each(|node| cluster.kill(node)),
            Restart::KillOne => {
                cluster.kill(node);
                ids.extend(publish_until_blocked(cluster.amqp((node + 1) % 3), route, size));
            }
        }
        for node in 0..3 {
            if !cluster.node(node).is_running() {
                cluster.spawn(node);
            }
        }
        cluster.await_formed();
        let started = Instant::now();
        for (queue, received) in TARGETS.iter().zip(drain(&cluster, rng.below(3), purges)) {
            let lost = ids.difference(&received).count();
            assert!(purges || lost == 0, "{queue} has lost {lost} of {} messages", ids.len());
        }
        let probe = || {
            let mut client = channel_with_timeout(cluster.amqp(node), Duration::from_secs(3))?;
            client.confirm_select(1)?;
            client.publish(1, "targets", "", &Properties::persistent(), [0xff; 8])?;
            client.collect_confirms(1, 1)?.acked().pop().ok_or(ClientError::Timeout)
        };
        until_ok_within(TIMEOUT, probe).expect("publishing resumes");
        (confirmed, longest) = (confirmed + ids.len(), longest.max(started.elapsed()));
        cluster.api(0).delete(POLICY);
        for disk in &disks {
            fs::remove_file(disk.filler()).ok();
        }
    }
    let summary = format!(
        "{rounds} rounds, {confirmed} confirmed messages, none lost; the longest recovery took \
         {longest:.1?}"
    );
    Measurement { summary, passed: true }
}

fn declare(cluster: &Cluster) -> ClientResult<()> {
    let mut client = cluster.channel(0);
    client.declare_exchange(1, "targets", "fanout", DURABLE, &table! {})?;
    let delayed = table! { "x-delayed-type" => "fanout" };
    client.declare_exchange(1, "later", "x-delayed-message", DURABLE, &delayed)?;
    let source = table! { "x-queue-type" => "quorum", "x-dead-letter-exchange" => "targets" };
    client.declare_queue(1, "source", DURABLE, &source)?;
    for (node, queue) in TARGETS.into_iter().enumerate() {
        let arguments = if queue == "classic" {
            table! {}
        } else {
            quorum_arguments()
        };
        cluster.channel(node).declare_queue(1, queue, DURABLE, &arguments)?;
        client.bind(1, queue, "targets", "", &table! {})?;
        client.bind(1, queue, "later", "", &table! {})?;
    }
    Ok(())
}

/// Returns the IDs of the confirmed messages. Another program fills the first `filled` disks.
fn fill(
    cluster: &Cluster,
    disks: &[Tmpfs],
    route: Route,
    size: usize,
    filled: usize,
) -> BTreeSet<u64> {
    let ids = thread::scope(|scope| {
        let spawn = |address| scope.spawn(move || publish_until_blocked(address, route, size));
        let publishers: Vec<_> = cluster.addresses().into_iter().map(spawn).collect();
        if route == Route::OtherProgram {
            until("the nodes have data", || {
                disks.iter().all(|disk| directory_size(&disk.0) >= FILL_AT_BYTES)
                    || publishers.iter().all(thread::ScopedJoinHandle::is_finished)
            });
            disks[..filled].iter().for_each(Tmpfs::fill);
        }
        publishers.into_iter().flat_map(|publisher| publisher.join().expect("publish")).collect()
    });
    if route == Route::DeadLetters {
        let policy = json!({ "pattern": "^source$", "definition": { "max-length": 0 } });
        assert!(cluster.api(0).put(POLICY, &policy).status < 300);
    }
    ids
}

/// Returns the IDs of the messages that were confirmed before the confirms stopped.
fn publish_until_blocked(address: SocketAddr, route: Route, size: usize) -> Vec<u64> {
    let exchange = match route {
        Route::Publishing | Route::OtherProgram => "targets",
        Route::DeadLetters => "",
        Route::DelayedFanOut => "later",
    };
    let headers = Some(table! { "x-delay" => 5000 });
    let properties = Properties { headers, ..Properties::persistent() };
    let (mut ids, mut confirms, mut body) = (Vec::new(), Confirms::default(), vec![0; size]);
    let mut client = channel(address).expect("connect");
    client.confirm_select(1).expect("enable confirms");
    client.timeout = Duration::from_secs(3);
    client.stream().set_write_timeout(Some(client.timeout)).expect("set the write timeout");
    loop {
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        body[..8].copy_from_slice(&id.to_le_bytes());
        ids.push(id);
        let count = ids.len().saturating_sub(MAX_UNCONFIRMED);
        if client.publish(1, exchange, "source", &properties, &body).is_err()
            || client.await_confirms(1, &mut confirms, count).is_err()
        {
            break;
        }
    }
    let to_id = |tag: u64| ids[usize::try_from(tag - 1).expect("the tag is an index")];
    confirms.acked().into_iter().map(to_id).collect()
}

/// Consumes the targets, or purges every queue, until all are empty. Returns the IDs received from each.
fn drain(cluster: &Cluster, node: usize, purges: bool) -> [BTreeSet<u64>; 3] {
    let mut received = [const { BTreeSet::new() }; 3];
    let mut client = cluster.channel(node);
    for (channel, queue) in (2..).zip(TARGETS).filter(|_| !purges) {
        client.open_channel(channel).expect("open a channel");
        client.qos(channel, 100, false).expect("set the prefetch");
        client.consume(channel, queue, queue).expect("consume");
    }
    let is_empty = |queue: &&str| {
        let info = cluster.queue_info(node, queue);
        info["messages"] == 0 && info["messages_dlx"].as_u64().unwrap_or(0) == 0
    };
    until_some_within(TIMEOUT, "all queues are empty", || {
        if purges {
            leveretctl(&cluster.api(node), &["purge_delayed_messages", "later"]);
            for queue in ["source"].iter().chain(&TARGETS) {
                client.purge(1, queue).expect("purge");
            }
        }
        let mut is_busy = true;
        while std::mem::take(&mut is_busy) {
            client.read_available();
            for (channel, received) in (2..).zip(&mut received) {
                while let Some(delivery) = client.take_delivery(channel) {
                    received.extend(delivery.body.first_chunk().copied().map(u64::from_le_bytes));
                    client.ack(channel, delivery.tag, false).expect("acknowledge");
                    is_busy = true;
                }
            }
            client.flush().expect("send the acknowledgements");
        }
        ["source", "amq.delayed.later"].iter().chain(&TARGETS).all(is_empty).then_some(())
    });
    received
}
