//! `fill-disks`: three nodes fill their small disks by a random route and restart at random.
//! Consuming or purging, and lowering the retention limit of a stream, must then unblock publishers
//! and lose nothing that was confirmed.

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
use e2e::wait::{until, until_ok_within};
use e2e::{pair, table};
use serde_json::{Value, json};

use crate::Measurement;
use crate::full_disk::Tmpfs;

const DISK_BYTES: u64 = 192 << 20;
/// Another program takes the free space once each node has this much data.
const FILL_AT_BYTES: u64 = 100 << 20;
/// A little less than `disk.free_limit`.
const ALARM_FREE_BYTES: u64 = 15 << 20;
/// The largest is almost half a segment, like `limits.message_size` with the default settings.
const SIZES: [usize; 5] = [1 << 10, 8 << 10, 100 << 10, 512 << 10, 2 << 20];
const TARGETS: [&str; 4] = ["quorum-1", "quorum-2", "classic", "paired"];
const ROUTES: [Route; 4] =
    [Route::Publishing, Route::DeadLetters, Route::DelayedFanOut, Route::OtherProgram];
const RESTARTS: [Restart; 4] =
    [Restart::None, Restart::StopOne, Restart::KillAll, Restart::KillOne];
/// The limits for the unconfirmed messages of each publisher.
const MAX_UNCONFIRMED: usize = 64;
const MAX_UNCONFIRMED_BYTES: usize = 4 << 20;
const TIMEOUT: Duration = Duration::from_mins(2);

static NEXT_ID: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    Publishing,
    DeadLetters,
    DelayedFanOut,
    OtherProgram,
}

impl Route {
    /// Reading a stream frees nothing, so a fan-out that waits for space would never reach its end.
    fn includes_stream(self) -> bool {
        matches!(self, Self::Publishing | Self::OtherProgram)
    }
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
    let Some(disks) = disks else {
        return Measurement {
            summary: "failed to mount a tmpfs; run as root".into(),
            passed: false,
        };
    };
    let mut builder = ClusterBuilder::new()
        .set("journal.segment_size", "4224KiB")
        .set("disk.free_limit", "16MiB");
    for (node, disk) in disks.iter().enumerate() {
        builder = builder.set_on(node, "data_dir", disk.0.join("data").to_string_lossy());
    }
    let mut cluster = builder.start();
    declare(&cluster).expect("declare");
    let mut rng = Rng::new(seed);
    let (mut consumed, mut purge_rounds, mut longest) = (0, 0, Duration::ZERO);
    for round in 1..=rounds {
        let (route, restart) = (ROUTES[rng.below(4)], RESTARTS[rng.below(4)]);
        let (size, purges) = (SIZES[rng.below(SIZES.len())], rng.below(3) == 0);
        let name = format!("round {round} ({route:?}, {restart:?}, {size} bytes, purge: {purges})");
        eprintln!("{name}");
        let mut ids = fill(&cluster, &disks, route, size, 1 + rng.below(3));
        if ids.is_empty() {
            return Measurement {
                summary: format!("{name}: nothing was confirmed"),
                passed: false,
            };
        }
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
        let expected = (!purges).then_some(&ids);
        if let Err(reason) = recover(&cluster, rng.below(3), route, expected) {
            cluster.save_logs();
            return Measurement { summary: format!("{name}: {reason}"), passed: false };
        }
        longest = longest.max(started.elapsed());
        consumed += expected.map_or(0, BTreeSet::len);
        purge_rounds += usize::from(purges);
        cluster.api(0).delete("policies/%2F/stream");
        for disk in &disks {
            fs::remove_file(disk.filler()).ok();
        }
    }
    let summary = format!(
        "{} rounds consumed all {consumed} confirmed messages, and {purge_rounds} purged them; the \
         longest recovery took {longest:.1?}",
        rounds - purge_rounds
    );
    Measurement { summary, passed: true }
}

fn declare(cluster: &Cluster) -> ClientResult<()> {
    assert_eq!(
        cluster.api(0).put("journals/j", &json!({ "node": "n0", "backup": "n1" })).status,
        201
    );
    pair::await_in_sync(cluster, 0);
    let mut client = cluster.channel(0);
    for exchange in ["all", "targets"] {
        client.declare_exchange(1, exchange, "fanout", DURABLE, &table! {})?;
    }
    let delayed = table! { "x-delayed-type" => "fanout" };
    client.declare_exchange(1, "later", "x-delayed-message", DURABLE, &delayed)?;
    let source = table! { "x-queue-type" => "quorum", "x-dead-letter-exchange" => "targets" };
    client.declare_queue(1, "source", DURABLE, &source)?;
    client.declare_queue(1, "stream", DURABLE, &table! { "x-queue-type" => "stream" })?;
    client.bind(1, "stream", "all", "", &table! {})?;
    let arguments =
        [quorum_arguments(), quorum_arguments(), table! {}, table! { "x-journal" => "j" }];
    for ((queue, arguments), node) in TARGETS.into_iter().zip(arguments).zip([0, 1, 2, 0]) {
        cluster.channel(node).declare_queue(1, queue, DURABLE, &arguments)?;
        for exchange in ["all", "targets", "later"] {
            client.bind(1, queue, exchange, "", &table! {})?;
        }
    }
    Ok(())
}

/// Returns whether the policy for `queue` was accepted.
fn set_policy(cluster: &Cluster, queue: &str, definition: &Value) -> bool {
    let policy = json!({ "pattern": format!("^{queue}$"), "definition": definition });
    cluster.api(0).put(&format!("policies/%2F/{queue}"), &policy).status < 300
}

/// Returns the IDs of the confirmed messages. Another program fills the first `filled` disks.
fn fill(
    cluster: &Cluster,
    disks: &[Tmpfs],
    route: Route,
    size: usize,
    filled: usize,
) -> BTreeSet<u64> {
    if route == Route::DeadLetters {
        // The limit stays between these rounds, because publishes that were blocked can arrive after
        // a recovery, and nothing else empties the source.
        cluster.api(0).delete("policies/%2F/source");
    }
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
    if route != Route::OtherProgram {
        // The publishers of a growing queue are blocked before they can raise the alarm.
        for disk in &disks[..filled] {
            disk.fill_except(ALARM_FREE_BYTES);
        }
    }
    if route == Route::DeadLetters {
        assert!(set_policy(cluster, "source", &json!({ "max-length": 0 })));
    }
    ids
}

/// Returns the IDs of the messages that were confirmed before the confirms stopped.
fn publish_until_blocked(address: SocketAddr, route: Route, size: usize) -> Vec<u64> {
    let exchange = match route {
        Route::Publishing | Route::OtherProgram => "all",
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
        let count = ids.len().saturating_sub(MAX_UNCONFIRMED.min(MAX_UNCONFIRMED_BYTES / size));
        if client.publish(1, exchange, "source", &properties, &body).is_err()
            || client.await_confirms(1, &mut confirms, count).is_err()
        {
            break;
        }
    }
    let to_id = |tag: u64| ids[usize::try_from(tag - 1).expect("the tag is an index")];
    confirms.acked().into_iter().map(to_id).collect()
}

/// Empties all queues through `node`, and waits until it accepts publishes again. With `expected`,
/// consumes those messages; otherwise purges them.
fn recover(
    cluster: &Cluster,
    node: usize,
    route: Route,
    expected: Option<&BTreeSet<u64>>,
) -> Result<(), String> {
    if let Some(ids) = expected.filter(|_| route.includes_stream()) {
        drain(cluster, node, &["stream"], ids, &[])?;
    }
    if !set_policy(cluster, "stream", &json!({ "max-age": "1s" })) {
        return Err("failed to lower the retention limit".into());
    }
    let queues = [&TARGETS[..], &["source", "amq.delayed.later", "stream"]].concat();
    match expected {
        Some(ids) => drain(cluster, node, &TARGETS, ids, &queues)?,
        None => until_ok_within(TIMEOUT, || {
            leveretctl(&cluster.api(node), &["purge_delayed_messages", "later"]);
            for queue in ["source"].iter().chain(&TARGETS) {
                let purged = cluster.channel(node).purge(1, queue);
                purged.map_err(|error| format!("failed to purge {queue}: {error:?}"))?;
            }
            check_empty(cluster, node, &queues)
        })?,
    }
    let probe = || {
        let mut client = channel_with_timeout(cluster.amqp(node), Duration::from_secs(3))?;
        client.confirm_select(1)?;
        client.publish(1, "all", "", &Properties::persistent(), [0xff; 8])?;
        client.collect_confirms(1, 1)?.acked().pop().map(drop).ok_or(ClientError::Timeout)
    };
    until_ok_within(TIMEOUT, probe)
        .map_err(|error| format!("publishing has not resumed: {error:?}"))
}

/// Consumes `queues` until each has delivered all `ids` and the queues in `emptied` are empty.
fn drain(
    cluster: &Cluster,
    node: usize,
    queues: &[&str],
    ids: &BTreeSet<u64>,
    emptied: &[&str],
) -> Result<(), String> {
    let describe = |error: ClientError| format!("failed to consume {queues:?}: {error:?}");
    let mut client = cluster.channel(node);
    for (channel, &queue) in (2..).zip(queues) {
        let arguments = if queue == "stream" {
            table! { "x-stream-offset" => "first" }
        } else {
            table! {}
        };
        client.open_channel(channel).map_err(describe)?;
        client.qos(channel, 100, false).map_err(describe)?;
        client.consume_with(channel, queue, queue, 0, &arguments).map_err(describe)?;
    }
    let mut missing = vec![ids.clone(); queues.len()];
    until_ok_within(TIMEOUT, || {
        let mut is_busy = true;
        while std::mem::take(&mut is_busy) {
            client.read_available();
            for (channel, missing) in (2..).zip(&mut missing) {
                while let Some(delivery) = client.take_delivery(channel) {
                    let id = delivery.body.first_chunk().expect("a body begins with its ID");
                    missing.remove(&u64::from_le_bytes(*id));
                    client.ack(channel, delivery.tag, false).map_err(describe)?;
                    is_busy = true;
                }
            }
            client.flush().map_err(describe)?;
        }
        check_empty(cluster, node, emptied)?;
        match queues.iter().zip(&missing).find(|(_, missing)| !missing.is_empty()) {
            Some((queue, missing)) => Err(format!(
                "{queue} has not delivered {} of {} messages",
                missing.len(),
                ids.len()
            )),
            None => Ok(()),
        }
    })
}

fn check_empty(cluster: &Cluster, node: usize, queues: &[&str]) -> Result<(), String> {
    queues.iter().try_for_each(|queue| {
        let info = cluster.queue_info(node, queue);
        let (messages, dead_letters) =
            (&info["messages"], info["messages_dlx"].as_u64().unwrap_or(0));
        (*messages == 0 && dead_letters == 0).then_some(()).ok_or_else(|| {
            format!("{queue} still has {messages} messages and {dead_letters} dead letters")
        })
    })
}
