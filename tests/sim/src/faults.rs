//! Faults and administrative operations. Each ends by itself and leaves its nodes started.

pub(crate) mod conversion;
mod damage;
mod exhaustion;
mod failover;
mod local_alarm;
mod minority;
mod short_outage;
mod shortage;
pub(crate) mod with_assertions;
mod wrong_clock;

use std::time::Duration;

use futures_util::future::{join, join_all};
use journal::sim::Fault as DiskFault;
use rand::seq::{IndexedRandom, SliceRandom};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::client::http;
use crate::entropy::{one_in, pick, sleep_up_to};
use crate::host::State;
use crate::operator::{JOURNAL, Operator, node_name};
use crate::trace;
use crate::world::{self, MAX_NODES, host, network};

macro_rules! faults {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Fault { $($(#[$doc])* $name,)* }

        impl Fault {
            pub(crate) const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

faults! {
    // These affect one node, and overlap with faults on other nodes.
    Crash,
    PowerLoss,
    /// Power is lost between two disk operations, such as a write and its sync.
    TornWrite,
    /// A sync fails, the process restarts with the same page cache, and that is lost later.
    FailedSync,
    Restart,
    Pause,
    Isolation,
    PartialPartition,
    OneWayPartition,
    ConnectionReset,
    ClockJump,
    FullDisk,
    SlowDisk,
    MemoryAlarm,
    Drain,
    /// Adds or removes a quorum queue member, moves a leader or takes a snapshot.
    ReplicaOperation,
    // These affect the cluster.
    /// All nodes lose power at once.
    Blackout,
    RestartAfterExpiry,
    /// Two nodes fail one after the other, and the one with the older data returns first.
    StaleNodeFirst,
    /// All nodes stop, and the one that stopped first runs alone for a while.
    StartWithoutMajority,
    /// A node boots with a clock that is hours wrong.
    WrongClock,
    /// Backlogs grow unnoticed, until the disk alarm blocks publishers.
    DiskAlarm,
    /// Likewise with the alarm disabled, until the journals are full.
    FullJournal,
    /// Backlogs grow until their queues are marked, while nodes fail.
    Shortage,
    /// One node has a memory alarm, then a disk alarm and a full journal.
    LocalAlarm,
    /// A queue is to get three copies while one disk is too small for it.
    SmallDisk,
    Join,
    /// A policy gives all classic queues three copies, while the next faults are injected.
    Mirroring,
    /// A node of an earlier cluster with the same name and secret starts.
    ForeignNode,
    /// A node is cut off, which must not affect the leaders and pairs on the other nodes.
    BystanderIsolation,
    LastingPartialPartition,
    SplitPair,
    /// A queue is declared while one node is down. Then another fails, and the first returns.
    MinorityFailure,
    /// The whole disk of one node hangs, or only its metadata store.
    HungDisk,
    /// One node fails, or all links or disks do, for less than the publish timeout.
    ShortOutage,
    /// A node learns of the failover of its pair while it is still restoring its queues.
    SlowStart,
    InterruptedPromotion,
    /// A queue with clients on every node is converted. In half of the cases its node fails meanwhile.
    Conversion,
    /// The leader of an auto-delete queue fails, with and without a consumer.
    AutoDelete,
    /// Two of four nodes fail, one after the other.
    Demotion,
    // These destroy data on the victim.
    BitFlip,
    TruncatedFile,
    MissingFile,
    Wipe,
    /// The home node of a converted queue is wiped as soon as the API reports two further copies.
    EarlyWipe,
    /// The data directory is replaced with a copy from an earlier boot.
    Restore,
    /// The data directory is replaced with a copy from the last boot.
    Revert,
    Forget,
}

impl Fault {
    pub(crate) fn first_for_seed(seed: u64) -> Self {
        Self::ALL[usize::try_from(seed % Self::ALL.len() as u64).expect("a small number")]
    }

    fn is_local(self) -> bool {
        self < Self::Blackout
    }

    /// Whether the fault brings its own clients, because it must account for all disk usage.
    pub(crate) fn runs_alone(self) -> bool {
        matches!(
            self,
            Self::DiskAlarm
                | Self::FullJournal
                | Self::Shortage
                | Self::LocalAlarm
                | Self::SmallDisk
        )
    }

    pub(crate) fn applies_to(self, nodes: usize) -> bool {
        match self {
            Self::Isolation
            | Self::PartialPartition
            | Self::OneWayPartition
            | Self::ConnectionReset
            | Self::ForeignNode
            | Self::StaleNodeFirst
            | Self::StartWithoutMajority => nodes >= 2,
            Self::Join => nodes < MAX_NODES,
            Self::Shortage | Self::LocalAlarm | Self::SmallDisk => nodes == 3,
            Self::Demotion => nodes == 4,
            _ => self < Self::BystanderIsolation || nodes >= 3,
        }
    }
}

/// Waits for the duration of a fault: shorter than, close to or longer than the broker's timeouts.
async fn outage() {
    sleep_up_to(pick(&[50, 1000, 4000, 8000])).await;
}

/// Injects `fault`, possibly with others. Returns whether it took effect.
pub(crate) async fn inject(operator: &Operator, fault: Fault) -> bool {
    let mut nodes = operator.nodes();
    // Nodes that join later do not make it safe to destroy data that predates them.
    if !fault.applies_to(nodes.len()) || !fault.applies_to(operator.plan.nodes) {
        return false;
    }
    if !fault.is_local() {
        return record(fault, Box::pin(inject_global(operator, fault)).await);
    }
    nodes.shuffle(&mut rand::rng());
    let mut candidates = operator.plan.faults.clone();
    candidates.retain(|fault| fault.is_local() && fault.applies_to(nodes.len()));
    let others = nodes[1..].iter().take(pick(&[0, 1, 1, 2])).map(async |&node| {
        // A node logs when it changes state, which is when a second fault is most dangerous.
        for _ in 0..pick(&[1, 2, 4]) {
            timeout(Duration::from_secs(2), host(node).logged.notified()).await.unwrap_or(());
        }
        sleep_up_to(pick(&[0, 30, 1000])).await;
        let fault = pick(&candidates);
        record(fault, inject_local(operator, fault, node).await);
    });
    record(fault, join(inject_local(operator, fault, nodes[0]), join_all(others)).await.0)
}

fn record(fault: Fault, took_effect: bool) -> bool {
    tracing::info!(took_effect, "end of {fault:?}");
    if took_effect {
        trace::count(&format!("{fault:?}"));
    }
    took_effect
}

async fn inject_local(operator: &Operator, fault: Fault, node: usize) -> bool {
    let (host, disk) = (host(node), host(node).disk.borrow().clone());
    if host.state.get() != State::Running {
        return false;
    }
    tracing::info!("{fault:?} on node {}", host.name);
    match fault {
        Fault::Crash => host.kill().await,
        Fault::PowerLoss => lose_power(operator, node).await,
        Fault::TornWrite => {
            disk.fail_at(disk.steps() + pick(&[0, 1, 2, 3, 5, 8, 13]), DiskFault::Offline);
            let has_fired = || disk.is_offline() || host.state.get() == State::Failed;
            let deadline = world::now() + 3000;
            while !has_fired() && world::now() < deadline {
                sleep(Duration::from_millis(1)).await;
            }
            if !has_fired() {
                disk.clear_faults();
                return false;
            }
            host.cut_power().await;
        }
        Fault::FailedSync => {
            if !restart_after_failed_sync(operator, node).await {
                return false;
            }
        }
        Fault::Restart => host.terminate().await,
        Fault::Pause => {
            host.state.set(State::Paused);
            outage().await;
            host.state.set(State::Running);
            return network().has_unread_data(node);
        }
        Fault::Isolation | Fault::PartialPartition | Fault::OneWayPartition => {
            return partition(operator, fault, node).await;
        }
        Fault::ConnectionReset if !network().has_peer_link(node) => return false,
        Fault::ConnectionReset => reset_peer_links(node),
        Fault::ClockJump => {
            let skew: i64 = rand::random_range(-20_000..20_000);
            host.clock_skew.set(skew);
            operator.clock_skew_range.update(|(low, high)| (low.min(skew), high.max(skew)));
            if one_in(2) {
                host.kill().await;
            }
        }
        Fault::FullDisk => {
            let refused_writes = disk.refused_writes();
            disk.set_capacity(disk.used_bytes());
            sleep_up_to(10_000).await;
            if disk.refused_writes() == refused_writes {
                // A light load fits in the preallocated segments, but the metadata store must grow.
                let path = format!("exchanges/%2F/full{}", world::now());
                let body = json!({"type": "fanout", "durable": true});
                drop(
                    timeout(Duration::from_secs(1), http::request(node, "PUT", &path, &body)).await,
                );
            }
            disk.set_capacity(u64::MAX);
            // A node that was starting may have failed to write its identity file.
            if host.state.get() == State::Failed {
                trace::count("exits on a full disk");
                operator.start(node);
            }
            return disk.refused_writes() > refused_writes;
        }
        Fault::SlowDisk => {
            let steps = host.disk.borrow().steps();
            host.disk_hung_until.set(world::now() + pick(&[0, 1000, 5000]));
            let latency = host.disk_latency.replace(300);
            sleep(Duration::from_secs(5)).await;
            host.disk_latency.set(latency);
            return host.disk.borrow().steps() > steps;
        }
        Fault::MemoryAlarm => return with_assertions::raise_memory_alarm(node).await,
        Fault::Drain => {
            let post = async |action| {
                http::request(
                    node,
                    "POST",
                    &format!("nodes/{}/{action}", node_name(node)),
                    &json!({}),
                )
                .await
            };
            let is_drained = post("drain").await.is_ok();
            outage().await;
            if !is_drained || post("revive").await.is_err() {
                // The drain may still be running.
                host.terminate().await;
                operator.start(node);
            }
            return is_drained;
        }
        _ => return operate_on_replicas(operator, node).await,
    }
    if host.state.get() == State::Stopped {
        outage().await;
        operator.start(node);
    }
    true
}

fn reset_peer_links(node: usize) {
    network().reset_connections(node, |other| other < MAX_NODES);
}

/// Returns whether a sync failed. The node may be left without power.
async fn restart_after_failed_sync(operator: &Operator, node: usize) -> bool {
    let (host, disk) = (host(node), host(node).disk.borrow().clone());
    let failed_syncs = disk.failed_syncs();
    disk.fail_at(disk.steps() + pick(&[0, 1, 2, 3, 5, 8, 13]), DiskFault::FailedSync);
    let deadline = world::now() + 3000;
    while disk.failed_syncs() == failed_syncs && world::now() < deadline {
        sleep(Duration::from_millis(5)).await;
    }
    disk.clear_faults();
    if disk.failed_syncs() == failed_syncs {
        return false;
    }
    // The node exits by itself, unless it can do without the file.
    sleep_up_to(pick(&[50, 3000])).await;
    host.kill().await;
    operator.start(node);
    sleep_up_to(pick(&[1000, 5000])).await;
    if one_in(3) {
        disk.evict();
    } else {
        host.cut_power().await;
    }
    true
}

/// Cuts the power, often after a period in which the node must not have confirmed anything by itself.
async fn lose_power(operator: &Operator, node: usize) {
    let period = pick(&[100, 1000]);
    let mut blocked = Vec::new();
    if one_in(3) {
        host(node).disk_hung_until.set(world::now() + period);
    } else if one_in(2) {
        reset_peer_links(node);
        sleep_up_to(20).await;
        blocked.extend(operator.nodes().into_iter().map(|other| (node, other)));
    }
    network()
        .block(&blocked, async {
            sleep_up_to(period).await;
            host(node).cut_power().await;
        })
        .await;
}

/// Returns whether the partition held back any data.
async fn partition(operator: &Operator, fault: Fault, node: usize) -> bool {
    let mut others = operator.nodes_except(node);
    if fault == Fault::PartialPartition || (fault == Fault::OneWayPartition && one_in(2)) {
        others = vec![pick(&others)];
    }
    let mut directions: Vec<_> =
        others.iter().flat_map(|&other| [(node, other), (other, node)]).collect();
    if fault == Fault::OneWayPartition {
        let is_outbound = one_in(2);
        directions.retain(|(from, _)| (*from == node) == is_outbound);
    }
    tracing::info!("blocking {directions:?}");
    network().block(&directions, outage()).await
}

async fn operate_on_replicas(operator: &Operator, node: usize) -> bool {
    let queues = operator.groups(node).await.unwrap_or_default();
    let Some((queue, _)) = queues.choose(&mut rand::rng()) else { return false };
    let (method, action) = pick(&[
        ("POST", "replicas/add"),
        ("DELETE", "replicas/delete"),
        ("PUT", "leader"),
        ("POST", "checkpoint"),
    ]);
    if method == "DELETE" && operator.is_victim_damaged.get() {
        // Together with latent damage, this would leave no majority of intact members.
        return false;
    }
    let body = json!({"node": node_name(pick(&operator.nodes()))});
    let result =
        http::request(node, method, &format!("queues/quorum/%2F/{queue}/{action}"), &body).await;
    tracing::info!("{action} {queue} {body}: {result:?}");
    result.is_ok()
}

async fn inject_global(operator: &Operator, fault: Fault) -> bool {
    if fault != Fault::Blackout {
        operator.wait_until_healthy().await;
    }
    let victim = host(operator.plan.victim);
    tracing::info!("{fault:?}");
    match fault {
        Fault::Blackout => {
            join_all(operator.nodes().into_iter().map(async |node| {
                host(node).disk_hung_until.set(world::now() + pick(&[0, 600]));
                sleep(Duration::from_millis(500)).await;
                host(node).cut_power().await;
                outage().await;
                operator.start(node);
            }))
            .await;
        }
        Fault::StaleNodeFirst => {
            let mut nodes = operator.plan.pair.map_or_else(|| operator.nodes(), Vec::from);
            nodes.shuffle(&mut rand::rng());
            for &node in &nodes[..2] {
                lose_power(operator, node).await;
                outage().await;
            }
            operator.start(nodes[0]);
            sleep_up_to(8000).await;
            operator.start(nodes[1]);
        }
        Fault::Join => {
            let node = operator.size.replace(operator.size.get() + 1);
            if node == 1 {
                // A single node has no peer listener yet.
                host(0).terminate().await;
                operator.start(0);
            }
            operator.start(node);
        }
        Fault::StartWithoutMajority => with_assertions::start_without_majority(operator).await,
        Fault::WrongClock => wrong_clock::inject(operator).await,
        Fault::ForeignNode => return with_assertions::start_foreign_node(operator).await,
        Fault::BystanderIsolation => return with_assertions::isolate_bystander(operator).await,
        Fault::RestartAfterExpiry => return with_assertions::restart_after_expiry(operator).await,
        Fault::LastingPartialPartition => return minority::cut_one_link(operator).await,
        Fault::MinorityFailure => return minority::fail_in_turn(operator).await,
        Fault::HungDisk => return minority::hang_disk(operator).await,
        Fault::ShortOutage => return short_outage::inject(operator).await,
        Fault::DiskAlarm | Fault::FullJournal => exhaustion::run(operator).await,
        Fault::Shortage => return Box::pin(shortage::run(operator)).await,
        Fault::LocalAlarm => Box::pin(local_alarm::run(operator)).await,
        Fault::SmallDisk => Box::pin(conversion::with_small_disk(operator)).await,
        Fault::Mirroring => conversion::mirror_all(operator).await,
        Fault::Conversion => Box::pin(conversion::under_load(operator)).await,
        Fault::EarlyWipe => Box::pin(conversion::then_wipe(operator)).await,
        Fault::AutoDelete => return Box::pin(failover::fail_auto_delete_queue(operator)).await,
        Fault::Demotion => return Box::pin(failover::fail_two_of_four(operator)).await,
        Fault::SlowStart => return with_assertions::start_slowly(operator).await,
        Fault::SplitPair => return with_assertions::split_pair(operator).await,
        Fault::InterruptedPromotion => return with_assertions::interrupt_promotion(operator).await,
        Fault::Wipe | Fault::Forget => {
            victim.cut_power().await;
            victim.wipe();
            outage().await;
            if fault == Fault::Forget {
                forget_and_rejoin(operator, victim.index).await;
            } else {
                operator.start(victim.index);
            }
        }
        Fault::Restore => {
            victim.terminate().await;
            let copy = damage::copy_disk(&victim.disk.borrow());
            operator.start(victim.index);
            sleep(Duration::from_secs(3)).await;
            operator.wait_until_healthy().await;
            victim.kill().await;
            victim.disk.replace(copy);
            operator.is_victim_damaged.set(true);
            operator.start(victim.index);
        }
        _ => damage::damage_victim(operator, fault).await,
    }
    true
}

async fn forget_and_rejoin(operator: &Operator, node: usize) {
    operator
        .apply("DELETE", &format!("nodes/{}", node_name(node)), json!({"keep_members": one_in(2)}))
        .await;
    operator.start(node);
    if operator.plan.pair.is_some_and(|pair| pair.contains(&node)) {
        operator
            .apply("PUT", &format!("journals/{JOURNAL}/backup"), json!({"node": node_name(node)}))
            .await;
    }
}
