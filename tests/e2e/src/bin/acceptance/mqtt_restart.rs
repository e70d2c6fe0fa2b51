//! `mqtt-restart`: replicated MQTT sessions go through a rolling restart and a kill.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use e2e::cluster::{Cluster, ClusterBuilder};
use e2e::mqtt::{Client, Options, QoS, message, will};
use e2e::wait::{until_ok_within, until_some_within};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::Measurement;

/// The node of each fault, and whether it is killed instead of stopped.
const FAULTS: [(usize, bool); 4] = [(0, false), (1, false), (2, false), (1, true)];
const PUBLISHERS: usize = 3;
const PUBLISH_INTERVAL: Duration = Duration::from_millis(30);
const CONNACK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long each step of the scenario may take.
const STEP_TIMEOUT: Duration = Duration::from_mins(5);

/// State shared between the client tasks, which record their connections and messages, and the
/// main thread, which injects the faults and checks the results.
#[derive(Default)]
struct Ledger {
    /// The index of the current fault, and its node until that runs again.
    fault: usize,
    stopped: Option<usize>,
    /// The clients of each node.
    online: [usize; 3],
    /// Devices that stay away until the end, when they collect their messages.
    absent: BTreeSet<usize>,
    is_publishing: bool,
    /// The devices whose will was published since they last connected.
    wills: BTreeSet<usize>,
    published: usize,
    acknowledged: BTreeSet<usize>,
    received: BTreeSet<usize>,
    retries: usize,
    /// Disconnections from a running node, and lost sessions.
    errors: Vec<String>,
}

/// The clients are numbered: the devices, one that watches the wills, and the publishers.
struct Fleet {
    devices: usize,
    addresses: [SocketAddr; 3],
    ledger: Mutex<Ledger>,
    /// Set after the last fault, so that the absent devices return.
    is_ending: watch::Sender<bool>,
}

pub(crate) fn measure(devices: usize) -> Vec<Measurement> {
    let mut cluster = ClusterBuilder::new()
        .listeners(&["mqtt"])
        .set("journal.segment_size", "32MiB")
        .set("shutdown_timeout", "10s")
        .start();
    let addresses = [0, 1, 2].map(|node| cluster.listener(node, "mqtt"));
    let is_ending = watch::Sender::new(false);
    let fleet = Arc::new(Fleet { devices, addresses, ledger: Mutex::default(), is_ending });
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("create a runtime");
    let clients = devices + 1 + PUBLISHERS;
    for number in 0..clients {
        runtime.spawn(Arc::clone(&fleet).run_client(number));
    }
    let is_settled = |it: &Ledger| {
        it.online.iter().sum::<usize>() + it.absent.len() == clients
            && it.stopped.is_none_or(|node| it.online[node] == 0)
    };
    let mut measurements =
        vec![fleet.wait_until(&format!("{devices} devices subscribe"), is_settled)];
    cluster.await_copies(0, "mqtt-subscription-d0qos1");
    fleet.ledger().is_publishing = true;
    for (fault, (node, is_killed)) in FAULTS.into_iter().enumerate() {
        let acknowledged = fleet.ledger().acknowledged.len();
        until_some_within(STEP_TIMEOUT, "messages flow before the fault", || {
            (fleet.ledger().acknowledged.len() > acknowledged).then_some(())
        });
        await_redundancy(&cluster, node);
        let absent_before = {
            let mut ledger = fleet.ledger();
            (ledger.fault, ledger.stopped) = (fault, Some(node));
            ledger.absent.len()
        };
        if is_killed {
            cluster.kill(node);
        } else {
            cluster.node(node).signal_stop();
            until_some_within(STEP_TIMEOUT, "the node exits", || cluster.node(node).try_wait());
        }
        let name = format!("n{node} is {}", if is_killed { "killed" } else { "stopped" });
        measurements.push(fleet.wait_until(&format!("{name}; its clients move"), is_settled));
        let absent = fleet.ledger().absent.len() - absent_before;
        let step = format!("{name}; the wills of {absent} absent devices arrive");
        let wills = fleet.wait_until(&step, |it| it.absent.is_subset(&it.wills));
        measurements.push(Measurement { passed: wills.passed && absent > 0, ..wills });
        cluster.spawn(node);
        until_some_within(STEP_TIMEOUT, "the node is ready", || {
            cluster.node(node).is_ready().then_some(())
        });
        fleet.ledger().stopped = None;
    }
    fleet.ledger().is_publishing = false;
    fleet.is_ending.send_replace(true);
    measurements.push(fleet.wait_until("all devices return and have their messages", |it| {
        it.absent.is_empty() && is_settled(it) && it.acknowledged.is_subset(&it.received)
    }));
    let ledger = fleet.ledger();
    let lost = ledger.acknowledged.difference(&ledger.received).count();
    measurements.push(Measurement {
        summary: format!(
            "{lost} of {} acknowledged messages lost; {} failed attempts to connect; {} \
             disconnections from running nodes or lost sessions {:?}",
            ledger.acknowledged.len(),
            ledger.retries,
            ledger.errors.len(),
            ledger.errors.iter().take(5).collect::<Vec<_>>()
        ),
        passed: lost == 0 && !ledger.acknowledged.is_empty() && ledger.errors.is_empty(),
    });
    measurements
}

/// Waits until `node` may stop, as an operator would.
fn await_redundancy(cluster: &Cluster, node: usize) {
    until_some_within(STEP_TIMEOUT, "no queue depends on the node", || {
        let path = "/api/health/checks/node-is-quorum-critical";
        cluster.api(node).request("GET", path, None).ok().filter(|it| it.status == 200)
    });
}

impl Fleet {
    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().expect("no client has panicked")
    }

    fn wait_until(&self, step: &str, condition: impl Fn(&Ledger) -> bool) -> Measurement {
        let started = Instant::now();
        let probe = || condition(&self.ledger()).then_some(()).ok_or(());
        let passed = until_ok_within(STEP_TIMEOUT, probe).is_ok();
        Measurement { summary: format!("{step}: {:.1?}", started.elapsed()), passed }
    }

    async fn run_client(self: Arc<Self>, number: usize) {
        let (mut node, mut has_session) = (number % 3, false);
        loop {
            let Ok(mut client) = self.connect(number, node, has_session).await else {
                self.ledger().retries += 1;
                sleep(Duration::from_millis(1000 + number as u64 % 1000)).await;
                node = self.next_node(number, node);
                continue;
            };
            {
                let mut ledger = self.ledger();
                ledger.online[node] += 1;
                ledger.wills.remove(&number);
                if has_session && !client.session_present {
                    ledger.errors.push(format!("d{number} has lost its session"));
                }
            }
            has_session = number <= self.devices;
            let error = loop {
                let result = if has_session {
                    self.receive(&mut client).await
                } else {
                    self.publish(&mut client).await
                };
                if let Err(error) = result {
                    break error;
                }
            };
            drop(client);
            if self.on_disconnected(number, node, &error) {
                self.is_ending.subscribe().wait_for(|it| *it).await.expect("the fleet exists");
                self.ledger().absent.remove(&number);
            }
            node = self.next_node(number, node);
        }
    }

    /// Returns whether the client stays away, as a twentieth of the devices do at each fault.
    fn on_disconnected(&self, number: usize, node: usize, error: &io::Error) -> bool {
        let mut ledger = self.ledger();
        ledger.online[node] -= 1;
        if ledger.stopped != Some(node) {
            ledger.errors.push(format!("d{number} on n{node}: {error}"));
            return false;
        }
        number < self.devices && number / 6 % 20 == ledger.fault && ledger.absent.insert(number)
    }

    fn next_node(&self, number: usize, node: usize) -> usize {
        let step = 1 + number / 3 % 2;
        let next = (node + step) % 3;
        if self.ledger().stopped == Some(next) { (next + step) % 3 } else { next }
    }

    async fn connect(&self, number: usize, node: usize, has_session: bool) -> io::Result<Client> {
        let mut options = Options::new(self.addresses[node], &format!("d{number}")).v3();
        options = options.timeout(STEP_TIMEOUT);
        if number > self.devices {
            return timeout(CONNACK_TIMEOUT, options.connect()).await?;
        }
        options = options.session(86_400).will(will(&format!("status/{number}"), "offline"));
        let mut client = timeout(CONNACK_TIMEOUT, options.connect()).await??;
        if !has_session {
            let is_device = number < self.devices;
            let filter =
                if is_device { format!("command/{number}") } else { "status/#".to_owned() };
            client.subscribe(&filter, QoS::AtLeastOnce).await?;
        }
        client.timeout = Duration::from_hours(24);
        Ok(client)
    }

    async fn receive(&self, client: &mut Client) -> io::Result<()> {
        let message = client.next_message().await?;
        if let Some(device) = message.topic.strip_prefix("status/") {
            self.ledger().wills.insert(device.parse().expect("a device number"));
        } else {
            let number =
                String::from_utf8_lossy(&message.payload).parse().expect("a message number");
            self.ledger().received.insert(number);
        }
        client.acknowledge(&message).await
    }

    async fn publish(&self, client: &mut Client) -> io::Result<()> {
        sleep(PUBLISH_INTERVAL).await;
        let number = {
            let mut ledger = self.ledger();
            ledger.published += 1;
            ledger.is_publishing.then_some(ledger.published)
        };
        let Some(number) = number else { return client.ping().await };
        // A prime step reaches the devices in an order that is unrelated to their nodes and fates.
        let topic = format!("command/{}", number * 7919 % self.devices);
        client.publish(message(&topic, number.to_string(), QoS::AtLeastOnce)).await?;
        self.ledger().acknowledged.insert(number);
        Ok(())
    }
}
