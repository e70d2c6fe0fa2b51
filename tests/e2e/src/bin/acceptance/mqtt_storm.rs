//! `mqtt-storm`: a fleet that connects at once must get in about as fast as one that is paced.
//!
//! The devices of each node run in a child process, because one process may not have enough file
//! descriptors for all.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use e2e::client::topology::{DURABLE, EXCLUSIVE};
use e2e::cluster::{Cluster, ClusterBuilder, channel, quorum_arguments};
use e2e::mqtt::{Client, Options, QoS, message, will};
use e2e::table;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::Measurement;

/// Makes the process a fleet. Its value is `ADDRESS FIRST_DEVICE WINDOW`.
const FLEET_VARIABLE: &str = "E2E_MQTT_FLEET";
/// The devices of each node that connect at a time when they are paced.
const PACED_WINDOW: usize = 16;
const CONNACK_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_ATTEMPTS: usize = 20;
/// The longest acceptable wait of the other clients.
const MAX_WAIT: Duration = Duration::from_secs(10);

pub(crate) fn measure(count: usize) -> Vec<Measurement> {
    if let Ok(fleet) = std::env::var(FLEET_VARIABLE) {
        run_fleet(&fleet, count);
        return Vec::new();
    }
    let (paced_time, _, mut measurements) = run("paced", count, PACED_WINDOW);
    let (time, attempts, storm) = run("at once", count, count);
    measurements.extend(storm);
    measurements.push(Measurement {
        summary: format!(
            "{} attempts per 100 devices (limit 150) in {} % of the paced time (limit 200 %)",
            attempts * 100 / count,
            time.as_millis() * 100 / paced_time.as_millis().max(1)
        ),
        passed: attempts * 2 <= count * 3 && time <= paced_time * 2,
    });
    measurements
}

/// Connects and disconnects a fleet on a new cluster. Returns the time and the attempts to connect.
fn run(name: &str, count: usize, window: usize) -> (Duration, usize, Vec<Measurement>) {
    let builder = ClusterBuilder::new().listeners(&["mqtt"]).set("journal.segment_size", "32MiB");
    let cluster = builder.start();
    let is_done = Arc::new(AtomicBool::new(false));
    let probes = start_probes(&cluster, &is_done);
    let (started, memory, cpu) = (Instant::now(), cluster.resident_bytes(), cluster.cpu_time());
    let mut fleets = [0, 1, 2].map(|node| {
        let (address, first) = (cluster.listener(node, "mqtt"), count * node / 3);
        Command::new(std::env::current_exe().expect("find this program"))
            .args(["mqtt-storm", &(count * (node + 1) / 3 - first).to_string()])
            .env(FLEET_VARIABLE, format!("{address} {first} {window}"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("start a fleet")
    });
    let results = fleets.each_mut().map(read_result);
    let (time, memory) = (started.elapsed(), cluster.resident_bytes().saturating_sub(memory));
    let connect_cpu = cluster.cpu_time().saturating_sub(cpu);
    let [connected, attempts] = [0, 1].map(|i| results.iter().map(|it| it[i]).sum::<usize>());

    let runtime = runtime();
    let mut watcher = runtime.block_on(subscriber(&cluster, "status/#", QoS::AtMostOnce));
    let (started, mut wills) = (Instant::now(), BTreeSet::new());
    for fleet in &mut fleets {
        drop(fleet.stdin.take());
    }
    while wills.len() < connected
        && let Ok(will) = runtime.block_on(watcher.consume())
    {
        wills.insert(will.topic.to_string());
    }
    let (will_time, total_cpu) = (started.elapsed(), cluster.cpu_time().saturating_sub(cpu));
    for fleet in &mut fleets {
        fleet.wait().expect("wait for a fleet");
    }
    is_done.store(true, Ordering::Relaxed);

    let mut measurements = vec![Measurement {
        summary: format!(
            "{name}: {connected} of {count} devices subscribed in {time:.1?} with {attempts} \
             attempts; {} wills in {will_time:.1?}; per device, over three nodes: {} KiB, {} µs of \
             CPU to connect and {} µs with the disconnection",
            wills.len(),
            memory / 1024 / count as u64,
            connect_cpu.as_micros() / count as u128,
            total_cpu.as_micros() / count as u128
        ),
        passed: connected == count && wills.len() == count,
    }];
    for (client, probe) in probes {
        let (wait, errors) = probe.join().expect("join a probe");
        measurements.push(Measurement {
            summary: format!(
                "{name}: {client} waited at most {wait:.1?} (limit {MAX_WAIT:?}), {errors} errors"
            ),
            passed: wait <= MAX_WAIT && errors == 0,
        });
    }
    (time, attempts, measurements)
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("create a runtime")
}

async fn subscriber(cluster: &Cluster, filter: &str, qos: QoS) -> Client {
    let options = Options::new(cluster.listener(1, "mqtt"), filter.trim_end_matches("/#"));
    let mut client = options.connect().await.expect("connect");
    client.subscribe(filter, qos).await.expect("subscribe");
    client
}

/// Returns the longest time and the failures of an operation that it repeats.
type Probe = JoinHandle<(Duration, usize)>;

fn probe(is_done: &Arc<AtomicBool>, mut works: impl FnMut() -> bool + Send + 'static) -> Probe {
    let is_done = Arc::clone(is_done);
    thread::spawn(move || {
        let (mut longest, mut errors) = (Duration::ZERO, 0);
        while !is_done.load(Ordering::Relaxed) {
            let started = Instant::now();
            errors += usize::from(!works());
            longest = longest.max(started.elapsed());
            thread::sleep(Duration::from_millis(200));
        }
        (longest, errors)
    })
}

fn start_probes(cluster: &Cluster, is_done: &Arc<AtomicBool>) -> [(&'static str, Probe); 3] {
    let mut publisher = cluster.channel(0);
    publisher.declare_queue(1, "orders", DURABLE, &quorum_arguments()).expect("declare");
    publisher.confirm_select(1).expect("enable confirms");
    let (mut confirms, mut published) = (e2e::client::confirms::Confirms::default(), 0);
    let publish = move || {
        published += 1;
        publisher.publish_to_queue(1, "orders", "m").is_ok()
            && publisher.await_confirms(1, &mut confirms, published).is_ok()
            && confirms.nacked().is_empty()
    };
    let address = cluster.amqp(2);
    let declare = move || {
        channel(address).and_then(|mut it| it.declare_queue(1, "", EXCLUSIVE, &table! {})).is_ok()
    };
    let runtime = runtime();
    let mut device = runtime.block_on(subscriber(cluster, "echo", QoS::AtLeastOnce));
    let echo = move || {
        runtime.block_on(device.publish(message("echo", "m", QoS::AtLeastOnce))).is_ok()
            && runtime.block_on(device.consume()).is_ok()
    };
    [
        ("an AMQP publisher", probe(is_done, publish)),
        ("a new AMQP connection with a declaration", probe(is_done, declare)),
        ("a connected device", probe(is_done, echo)),
    ]
}

/// Waits for the number of connected devices and of attempts.
fn read_result(fleet: &mut Child) -> Vec<usize> {
    let mut line = String::new();
    let mut output = BufReader::new(fleet.stdout.as_mut().expect("the output is piped"));
    output.read_line(&mut line).expect("read the result of a fleet");
    line.split_whitespace().map(|number| number.parse().expect("a number")).collect()
}

/// Connects the devices, prints the result, and drops them when the standard input ends.
fn run_fleet(settings: &str, count: usize) {
    let settings: Vec<&str> = settings.split(' ').collect();
    let address: SocketAddr = settings[0].parse().expect("an address");
    let [first, window] = [1, 2].map(|i| settings[i].parse::<usize>().expect("a number"));
    let (runtime, window) = (runtime(), Arc::new(Semaphore::new(window)));
    let start = |number| runtime.spawn(connect_device(address, number, Arc::clone(&window)));
    let devices: Vec<_> = (first..first + count).map(start).collect();
    let (mut clients, mut attempts) = (Vec::new(), 0);
    for device in devices {
        let (client, device_attempts) = runtime.block_on(device).expect("join a device");
        clients.extend(client);
        attempts += device_attempts;
    }
    writeln!(std::io::stdout(), "{} {attempts}", clients.len()).expect("report the result");
    std::io::stdin().read_line(&mut String::new()).expect("wait for the end");
}

/// Returns the subscribed client, and the number of attempts.
async fn connect_device(
    address: SocketAddr,
    number: usize,
    window: Arc<Semaphore>,
) -> (Option<Client>, usize) {
    let options = Options::new(address, &format!("d{number}")).v3();
    let options =
        options.will(will(&format!("status/{number}"), "offline")).timeout(Duration::from_mins(10));
    let _permit = window.acquire().await.expect("the semaphore is open");
    for attempt in 1..=MAX_ATTEMPTS {
        if let Ok(Ok(mut client)) = timeout(CONNACK_TIMEOUT, options.connect()).await
            && client.subscribe(&format!("command/{number}"), QoS::AtLeastOnce).await.is_ok()
        {
            return (Some(client), attempt);
        }
        sleep(Duration::from_millis(1000 + number as u64 % 1000)).await;
    }
    (None, MAX_ATTEMPTS)
}
