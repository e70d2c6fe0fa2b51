//! Benchmarks many Raft groups. `groups [GROUPS]` runs three nodes in one process, with on-disk
//! journals and an in-memory network. It reports time and memory for initialization, proposals,
//! idling, failover and rejoin.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use journal::disk::real::RealDisk;
use journal::journal::Journal;
use model::id::{NodeId, Seq};
use parking_lot::Mutex;
use raft::api::{
    BodyRecords, BoxedFuture, CommittedEntry, NotConnected, RequestError, Role, StateMachine,
    Transport,
};
use raft::group::GroupId;
use raft::host::{FailureDetection, Host, Options};
use raft::records::GroupRecords;
use raft::recovered::RecoveredLog;
use raft::watermark::Watermark;
use tokio::sync::{mpsc, oneshot};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Counters shared by all state machines of a node.
#[derive(Default)]
struct Counts {
    leaders: AtomicU64,
    payloads: AtomicU64,
}

struct CountingStateMachine {
    counts: Arc<Counts>,
    is_leader: Mutex<bool>,
}

impl StateMachine for CountingStateMachine {
    fn display_name(&self) -> String {
        "counter".to_owned()
    }

    fn on_open(&self, _: GroupRecords) {}

    fn apply(&self, entries: Vec<CommittedEntry>) {
        let payloads = entries.iter().filter(|entry| !entry.payload.is_empty()).count() as u64;
        self.counts.payloads.fetch_add(payloads, Ordering::Relaxed);
    }

    fn on_role_change(&self, role: Role) {
        let is_leader = matches!(role, Role::Leader { .. });
        let was_leader = std::mem::replace(&mut *self.is_leader.lock(), is_leader);
        match (was_leader, is_leader) {
            (false, true) => self.counts.leaders.fetch_add(1, Ordering::Relaxed),
            (true, false) => self.counts.leaders.fetch_sub(1, Ordering::Relaxed),
            _ => 0,
        };
    }

    fn snapshot(&self, response: oneshot::Sender<Bytes>) {
        response.send(Bytes::new()).ok();
    }

    fn install_snapshot(&self, _: u64, _: Bytes, _: BodyRecords, done: oneshot::Sender<()>) {
        done.send(()).ok();
    }

    fn on_purged(&self, _: u64) {}

    fn on_membership_change(&self, _: Vec<NodeId>, _: Vec<NodeId>) {}

    fn on_failure(&self, error: String) {
        eprintln!("Raft group failed: {error}");
    }
}

#[derive(Default)]
struct Network {
    hosts: Mutex<BTreeMap<NodeId, Host>>,
    queues: Mutex<BTreeMap<(NodeId, NodeId), mpsc::UnboundedSender<Bytes>>>,
}

struct ChannelTransport {
    local_id: NodeId,
    net: Weak<Network>,
}

impl Network {
    fn connect(&self, from: NodeId, to: NodeId) {
        let host = self.hosts.lock()[&to].clone();
        let (sender, mut receiver) = mpsc::unbounded_channel::<Bytes>();
        self.queues.lock().insert((from, to), sender);
        host.on_up(from);
        tokio::spawn(async move {
            let mut batch = Vec::new();
            while receiver.recv_many(&mut batch, 256).await > 0 {
                host.on_messages(from, &mut batch);
            }
        });
    }

    fn disconnect(&self, from: NodeId, to: NodeId) {
        self.queues.lock().remove(&(from, to));
        self.hosts.lock()[&to].clone().on_down(from);
    }
}

impl Transport for ChannelTransport {
    fn send(&self, to: NodeId, payload: Bytes) -> Result<(), NotConnected> {
        let net = self.net.upgrade().ok_or(NotConnected)?;
        let queues = net.queues.lock();
        let queue = queues.get(&(self.local_id, to)).ok_or(NotConnected)?;
        queue.send(Bytes::copy_from_slice(&payload)).map_err(|_| NotConnected)
    }

    fn request(
        &self,
        to: NodeId,
        payload: Bytes,
        timeout: Duration,
    ) -> BoxedFuture<Result<Bytes, RequestError>> {
        let (net, local_id) = (self.net.clone(), self.local_id);
        Box::pin(async move {
            let net = net.upgrade().ok_or(RequestError::NotConnected)?;
            if !net.queues.lock().contains_key(&(local_id, to)) {
                return Err(RequestError::NotConnected);
            }
            let host = net.hosts.lock()[&to].clone();
            let (sender, response) = oneshot::channel();
            host.on_request(local_id, payload, Box::new(move |bytes| drop(sender.send(bytes))));
            match tokio::time::timeout(timeout, response).await {
                Ok(Ok(bytes)) => Ok(bytes),
                Ok(Err(_)) => Err(RequestError::Refused("dropped".into())),
                Err(_) => Err(RequestError::TimedOut),
            }
        })
    }
}

/// CPU time used by the process so far.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").expect("failed to read /proc/self/stat");
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or("").split_whitespace().collect();
    let ticks: u64 = fields[11..13].iter().filter_map(|field| field.parse::<u64>().ok()).sum();
    Duration::from_millis(ticks * 10)
}

fn resident_mib() -> f64 {
    let status =
        std::fs::read_to_string("/proc/self/statm").expect("failed to read /proc/self/statm");
    let pages: f64 = status.split(' ').nth(1).and_then(|pages| pages.parse().ok()).unwrap_or(0.0);
    pages * 4096.0 / (1024.0 * 1024.0)
}

fn print_line(line: &str) {
    writeln!(std::io::stdout(), "{line}").expect("failed to write to stdout");
}

/// Runs `work` and prints wall time, CPU time and resident memory.
async fn measure<T>(label: &str, work: impl Future<Output = T>) -> T {
    let (wall, before) = (Instant::now(), cpu_time());
    let result = work.await;
    let (wall, cpu) = (wall.elapsed(), cpu_time().saturating_sub(before));
    print_line(&format!(
        "{label:32} {wall:>9.2?} wall {cpu:>9.2?} cpu {:>7.0} MiB",
        resident_mib()
    ));
    result
}

async fn wait_until(predicate: impl Fn() -> bool) {
    while !predicate() {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

#[tokio::main]
#[expect(clippy::too_many_lines, reason = "one benchmark run")]
async fn main() {
    let count: u64 = std::env::args().nth(1).and_then(|count| count.parse().ok()).unwrap_or(1000);
    let dir = tempfile::tempdir().expect("failed to create journal directory");
    let net = Arc::new(Network::default());
    let ids: Vec<NodeId> = (1..=3).map(NodeId).collect();
    let counts: Vec<Arc<Counts>> = ids.iter().map(|_| Arc::default()).collect();
    for id in &ids {
        let watermark = Arc::new(Watermark::default());
        let options = journal::options::Options::new(dir.path().join(id.to_string()));
        let listener = Arc::clone(&watermark);
        let (journal, recovery) =
            Journal::open(options, Arc::new(RealDisk), listener).expect("failed to open journal");
        drop(recovery);
        let port = ChannelTransport { local_id: *id, net: Arc::downgrade(&net) };
        let host = Host::new(Options::new(*id), Arc::new(journal), watermark, Arc::new(port));
        net.hosts.lock().insert(*id, host);
    }
    let pairs = || ids.iter().flat_map(|from| ids.iter().map(move |to| (*from, *to)));
    for (from, to) in pairs().filter(|(from, to)| from != to) {
        net.connect(from, to);
    }
    let hosts: Vec<Host> = net.hosts.lock().values().cloned().collect();
    let groups: Vec<GroupId> = (100..100 + count).map(GroupId).collect();
    print_line(&format!("{count} groups on 3 nodes"));
    measure("start", async {
        for group in &groups {
            for (host, counts) in hosts.iter().zip(&counts) {
                let counter = CountingStateMachine {
                    counts: Arc::clone(counts),
                    is_leader: Mutex::new(false),
                };
                let machine: Arc<dyn StateMachine> = Arc::new(counter);
                let started = host
                    .start(*group, FailureDetection::Supervised, machine, RecoveredLog::new(Seq(0)))
                    .await;
                started.expect("failed to start group");
            }
        }
    })
    .await;
    let leaders = |node: usize| counts[node].leaders.load(Ordering::Relaxed);
    let all_have_leader = || leaders(0) + leaders(1) + leaders(2) == count;
    measure("initialize and elect", async {
        for (number, group) in groups.iter().enumerate() {
            let host = &hosts[number % 3];
            host.initialise(*group, &ids).await.expect("failed to initialize group");
        }
        wait_until(all_have_leader).await;
    })
    .await;
    let all_applied = |expected: u64| {
        let has_applied =
            |counts: &Arc<Counts>| counts.payloads.load(Ordering::Relaxed) >= expected;
        counts.iter().all(has_applied)
    };
    for round in 1..=3 {
        measure("commit 1 KiB per group", async {
            for group in &groups {
                let payload = Bytes::from(vec![7; 1024]);
                let proposed =
                    hosts.iter().any(|host| host.propose(*group, payload.clone()).is_ok());
                assert!(proposed, "{group} has no leader");
            }
            wait_until(|| all_applied(round * count)).await;
        })
        .await;
    }
    measure("idle for 10 s", tokio::time::sleep(Duration::from_secs(10))).await;
    print_line(&format!("leaders per node: {} {} {}", leaders(0), leaders(1), leaders(2)));
    measure("fail over from node 1", async {
        for other in [ids[1], ids[2]] {
            net.disconnect(ids[0], other);
            net.disconnect(other, ids[0]);
        }
        wait_until(|| leaders(1) + leaders(2) == count).await;
    })
    .await;
    print_line(&format!("leaders per node: {} {} {}", leaders(0), leaders(1), leaders(2)));
    measure("idle for 10 s, one node down", tokio::time::sleep(Duration::from_secs(10))).await;
    measure("node 1 rejoins", async {
        for other in [ids[1], ids[2]] {
            net.connect(ids[0], other);
            net.connect(other, ids[0]);
        }
        wait_until(all_have_leader).await;
    })
    .await;
    measure("commit 1 KiB per group", async {
        for group in &groups {
            let payload = Bytes::from(vec![7; 1024]);
            let leader = [1, 2]
                .into_iter()
                .find(|index| matches!(hosts[*index].role(*group), Some(Role::Leader { .. })));
            let proposed = hosts[leader.expect("the group has no leader")].propose(*group, payload);
            proposed.expect("the leader rejected the proposal");
        }
        wait_until(|| all_applied(4 * count)).await;
    })
    .await;
    measure("stop", async {
        for group in &groups {
            for host in &hosts {
                host.stop(*group).await;
            }
        }
    })
    .await;
}
