//! Scripted regression tests, reduced from failures found by random fault injection.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client_api::request::Outcome;
use model::id::NodeId;
use queue_shard::command::ConsumeResult;
use tokio::time::Instant;

use super::clients::{self, Connection, WaitResult};
use super::crash_point::CrashPoint;
use super::disk::SyncLatency;
use super::node::Node;
use super::plan::Plan;
use super::world::{CrashKind, PAIR, World};
use super::{RECOVERY_TIMEOUT, run_script, start_cluster};
use crate::quorum_queue::rng::Rng;

const WITNESS: NodeId = NodeId(3);

/// A consumer acks a message that was not yet durable when the pair lost power. The ack must not
/// remove a message published after the restart.
#[test]
fn ack_of_lost_message_does_not_settle_newer_message() {
    let outcome = run_script(Plan::scripted(), |world| async move {
        start_cluster(&world, &mut Rng::new(1));
        let queue = world.queues()[0];
        assert!(clients::check_available(&world, WITNESS, queue, RECOVERY_TIMEOUT).await);
        let witness = world.node(WITNESS).expect("node is up");
        clients::drain(&world, &witness, queue, RECOVERY_TIMEOUT).await;
        let mut consumer = Connection::new(Arc::clone(&witness));
        let id = witness.next_consumer_id();
        assert_eq!(consumer.consume(queue, id, 10).await, Some(ConsumeResult::Subscribed));
        for drive in world.drives() {
            drive.set_latency(SyncLatency { min_ms: 60_000, max_ms: 60_000 });
        }
        let lost = Connection::new(world.node(PAIR[1]).expect("node is up"));
        lost.publish(&world, queue, &[(900, 1)], 0);
        let unacked = next_deliveries(&world, &mut consumer, queue, id).await;
        for node in PAIR {
            world.crash_node(node, CrashKind::PowerLoss);
        }
        for drive in world.drives() {
            drive.set_latency(SyncLatency { min_ms: 1, max_ms: 1 });
        }
        for node in PAIR {
            world.boot(node);
        }
        // The consumer stops reading, so new deliveries stay in its mailbox.
        let mut publisher = Connection::new(witness);
        // Publishes are nacked until a node is active.
        for number in 1..50 {
            publisher.publish(&world, queue, &[(901, number)], 0);
            let mut unconfirmed = BTreeSet::from([number]);
            if let WaitResult::Events(events) = publisher.wait(RECOVERY_TIMEOUT).await {
                clients::record_confirms(&world, 901, &mut unconfirmed, events);
            }
            if world.oracle.lock().stats.confirmed == 2 {
                break;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        consumer.settle(queue, unacked, Outcome::Accept);
        tokio::time::sleep(Duration::from_secs(1)).await;
        consumer.disconnect();
        let node = world.node(PAIR[0]).expect("node is up");
        clients::drain(&world, &node, queue, RECOVERY_TIMEOUT).await;
        0
    });
    assert_eq!(outcome.failure, None);
    assert_eq!(outcome.stats.confirmed, 2, "expected the availability check and one publish");
}

/// The active node's disk hangs without an error. The backup, whose writes complete, takes over.
#[test]
fn hung_disk_on_active_node_causes_failover() {
    let outcome = run_script(Plan::scripted(), |world| async move {
        start_cluster(&world, &mut Rng::new(1));
        let queue = world.queues()[0];
        assert!(clients::check_available(&world, WITNESS, queue, RECOVERY_TIMEOUT).await);
        while world.oracle.lock().stats.synced == 0 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        // Obtain a first confirm that involves both copies.
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert!(clients::check_available(&world, WITNESS, queue, RECOVERY_TIMEOUT).await);
        let activations = world.oracle.lock().stats.activations;
        let hang = SyncLatency { min_ms: 600_000, max_ms: 600_000 };
        world.drive(PAIR[0]).set_latency(hang);
        let since = Instant::now();
        assert!(clients::check_available(&world, WITNESS, queue, RECOVERY_TIMEOUT).await);
        // Allow for the replica timeout, the lease and the activation.
        let limit = world.plan.settings.replica_timeout + world.plan.settings.lease;
        let elapsed = since.elapsed();
        assert!(elapsed <= limit + Duration::from_secs(1), "{elapsed:?}");
        assert_eq!(world.oracle.lock().stats.activations, activations + 1);
        0
    });
    assert_eq!(outcome.failure, None);
}

/// Starts the cluster and waits until both copies are in sync.
async fn start_in_sync(world: &Arc<World>) {
    start_cluster(world, &mut Rng::new(1));
    let queue = world.queues()[0];
    assert!(clients::check_available(world, WITNESS, queue, RECOVERY_TIMEOUT).await);
    while world.oracle.lock().stats.synced == 0 {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // Obtain a first confirm that involves both copies.
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(clients::check_available(world, WITNESS, queue, RECOVERY_TIMEOUT).await);
}

async fn wait_until_hung(world: &World, node: NodeId) {
    let is_hung = async {
        while !world.node(node).is_some_and(|node| node.process.is_hung()) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(RECOVERY_TIMEOUT, is_hung).await.expect("node reaches the hang point");
}

/// Asserts that the peer takes over from `hung`, which holds the lock but confirms nothing, so the
/// two copies are equivalent.
async fn assert_peer_takes_over(world: &Arc<World>, hung: NodeId, timeout: Duration) {
    let (queue, activations) = (world.queues()[0], world.oracle.lock().stats.activations);
    let since = Instant::now();
    assert!(clients::check_available(world, WITNESS, queue, RECOVERY_TIMEOUT).await);
    // Allow for the lease and the activation on top of the timeout.
    let limit = timeout + world.plan.settings.lease;
    let elapsed = since.elapsed();
    assert!(elapsed <= limit + Duration::from_secs(1), "{elapsed:?}");
    assert_eq!(world.oracle.lock().stats.activations, activations + 1);
    // Once its disk recovers, the hung node syncs from the new active node.
    let synced = world.oracle.lock().stats.synced;
    world.node(hung).expect("node is up").process.resume_io();
    let resynced = async {
        while world.oracle.lock().stats.synced == synced {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(RECOVERY_TIMEOUT, resynced).await.expect("initial sync completes");
    assert!(clients::check_available(world, WITNESS, queue, RECOVERY_TIMEOUT).await);
}

/// The activating node hangs while writing the claimed sequence or while opening its journal.
#[test]
fn peer_takes_over_when_disk_hangs_during_activation() {
    for (point, stall_secs) in [(CrashPoint::File, 0), (CrashPoint::Lock, 10)] {
        let outcome = run_script(Plan::scripted(), |world| async move {
            start_in_sync(&world).await;
            *world.hangs_at.lock() = Some((PAIR[1], point));
            world.crash_node(PAIR[0], CrashKind::Kill);
            wait_until_hung(&world, PAIR[1]).await;
            world.boot(PAIR[0]);
            let timeout = world.plan.settings.replica_timeout.max(Duration::from_secs(stall_secs));
            assert_peer_takes_over(&world, PAIR[1], timeout).await;
            0
        });
        assert_eq!(outcome.failure, None, "{point:?}");
    }
}

/// The active node hangs while closing its journal.
#[test]
fn peer_takes_over_when_disk_hangs_during_switchover() {
    let outcome = run_script(Plan::scripted(), |world| async move {
        start_in_sync(&world).await;
        *world.hangs_at.lock() = Some((PAIR[0], CrashPoint::Switchover));
        let node = world.node(PAIR[0]).expect("node is up");
        let pairs = Arc::clone(&node.pairs);
        tokio::spawn(async move { pairs.switch_over_all().await });
        wait_until_hung(&world, PAIR[0]).await;
        assert_peer_takes_over(&world, PAIR[0], world.plan.settings.replica_timeout).await;
        0
    });
    assert_eq!(outcome.failure, None);
}

/// The active node releases the lock before the lease expires, and the peer must be the node that
/// acquires it.
#[test]
fn disk_hang_shorter_than_lease_causes_failover() {
    let mut plan = Plan::scripted();
    plan.settings.replica_timeout = Duration::from_millis(300);
    plan.settings.lease = Duration::from_millis(2_000);
    let outcome = run_script(plan, |world| async move {
        start_in_sync(&world).await;
        let (queue, activations) = (world.queues()[0], world.oracle.lock().stats.activations);
        let normal_latency = world.plan.sync_latency;
        let (drive, node) = (world.drive(PAIR[0]), world.node(PAIR[0]).expect("node is up"));
        drive.set_latency(SyncLatency { min_ms: 1_000, max_ms: 1_000 });
        // Closing the journal hangs too, so the peer finds the lock held and waits.
        node.process.hang_io();
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(1_000)).await;
            drive.set_latency(normal_latency);
            node.process.resume_io();
        });
        assert!(clients::check_available(&world, WITNESS, queue, RECOVERY_TIMEOUT).await);
        assert_eq!(world.oracle.lock().stats.activations, activations + 1);
        assert_eq!(world.oracle.lock().check_active(PAIR[1]), Ok(()));
        0
    });
    assert_eq!(outcome.failure, None);
}

/// Publishes that together do not fit on a disk that cannot allocate another segment.
struct PublishBurst {
    connection: Connection,
    unconfirmed: BTreeSet<u64>,
}

impl PublishBurst {
    const PUBLISHER: u64 = 900;

    fn start(world: &World, queue: model::id::QueueId) -> Self {
        let connection = Connection::new(world.node(WITNESS).expect("node is up"));
        let unconfirmed: BTreeSet<u64> = (1..=60).collect();
        for number in &unconfirmed {
            connection.publish(world, queue, &[(Self::PUBLISHER, *number)], 100_000);
        }
        Self { connection, unconfirmed }
    }

    /// Waits until every publish is acked or nacked, or no event arrives for `timeout`.
    async fn wait_for_confirms(&mut self, world: &World, timeout: Duration) {
        while !self.unconfirmed.is_empty()
            && let WaitResult::Events(events) = self.connection.wait(timeout).await
        {
            clients::record_confirms(world, Self::PUBLISHER, &mut self.unconfirmed, events);
        }
    }
}

/// Limits the disk to the space that its files already occupy.
fn fill_disk(world: &World, node: NodeId) {
    let disk = &world.drive(node).disk;
    disk.set_capacity(disk.used_bytes());
}

/// Asserts that another initial sync completes and that none of `nodes` has failed or restarted.
async fn assert_resyncs(world: &World, synced: u64, nodes: &[Arc<Node>]) {
    let resynced = async {
        while world.oracle.lock().stats.synced == synced {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(RECOVERY_TIMEOUT, resynced).await.expect("initial sync completes");
    assert!(clients::check_available(world, WITNESS, world.queues()[0], RECOVERY_TIMEOUT).await);
    for node in nodes {
        assert_eq!(*node.failed.borrow(), None);
        assert!(world.is_alive(node.local), "node must not restart");
    }
}

/// A backup with a full disk drops out of sync, and both nodes keep running.
#[test]
fn full_backup_resyncs_once_space_is_freed() {
    let mut plan = Plan::scripted();
    plan.settings.replica_timeout = Duration::from_millis(300);
    let outcome = run_script(plan, |world| async move {
        start_in_sync(&world).await;
        let nodes = PAIR.map(|node| world.node(node).expect("node is up"));
        let synced = world.oracle.lock().stats.synced;
        fill_disk(&world, PAIR[1]);
        let mut burst = PublishBurst::start(&world, world.queues()[0]);
        burst.wait_for_confirms(&world, RECOVERY_TIMEOUT).await;
        assert!(burst.unconfirmed.is_empty(), "active node must confirm without its backup");
        // Leave time for several failed sync attempts.
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(world.oracle.lock().stats.synced, synced);
        assert_eq!(world.oracle.lock().check_active(PAIR[0]), Ok(()));
        world.drive(PAIR[1]).disk.set_capacity(u64::MAX);
        assert_resyncs(&world, synced, &nodes).await;
        0
    });
    assert_eq!(outcome.failure, None);
}

#[test]
fn full_active_node_switches_over_and_keeps_running() {
    let mut plan = Plan::scripted();
    plan.settings.replica_timeout = Duration::from_millis(300);
    let outcome = run_script(plan, |world| async move {
        start_in_sync(&world).await;
        let nodes = PAIR.map(|node| world.node(node).expect("node is up"));
        let synced = world.oracle.lock().stats.synced;
        fill_disk(&world, PAIR[0]);
        let mut burst = PublishBurst::start(&world, world.queues()[0]);
        burst.wait_for_confirms(&world, RECOVERY_TIMEOUT).await;
        assert!(
            clients::check_available(&world, WITNESS, world.queues()[0], RECOVERY_TIMEOUT).await
        );
        assert_eq!(world.oracle.lock().check_active(PAIR[1]), Ok(()));
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(world.oracle.lock().stats.synced, synced);
        world.drive(PAIR[0]).disk.set_capacity(u64::MAX);
        assert_resyncs(&world, synced, &nodes).await;
        0
    });
    assert_eq!(outcome.failure, None);
}

/// With a single copy on a full disk, publishers are blocked instead of nacked, and consumers free
/// the space.
#[test]
fn consumers_continue_when_disk_is_full() {
    let outcome = run_script(Plan::scripted(), |world| async move {
        start_in_sync(&world).await;
        let queue = world.queues()[0];
        world.crash_node(PAIR[1], CrashKind::Kill);
        assert!(clients::check_available(&world, WITNESS, queue, RECOVERY_TIMEOUT).await);
        let node = world.node(PAIR[0]).expect("node is up");
        fill_disk(&world, PAIR[0]);
        let before = world.oracle.lock().stats.confirmed;
        let mut burst = PublishBurst::start(&world, queue);
        burst.wait_for_confirms(&world, Duration::from_secs(30)).await;
        assert!(!burst.unconfirmed.is_empty() && node.alarms.local_alarms().disk);
        let mut consumer = Connection::new(world.node(WITNESS).expect("node is up"));
        let id = consumer.node.next_consumer_id();
        assert_eq!(consumer.consume(queue, id, 10).await, Some(ConsumeResult::Subscribed));
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while !burst.unconfirmed.is_empty() || node.alarms.is_blocked() {
            assert!(
                Instant::now() < deadline,
                "timed out with {} unconfirmed publishes",
                burst.unconfirmed.len()
            );
            if let WaitResult::Events(events) = consumer.wait(Duration::from_millis(10)).await {
                let deliveries = consumer.receive(&world, queue, id, events, false);
                let deliveries = deliveries.expect("consumer is active").into_iter();
                consumer.settle(
                    queue,
                    deliveries.map(|(delivery, _)| delivery).collect(),
                    Outcome::Accept,
                );
            }
            burst.wait_for_confirms(&world, Duration::from_millis(1)).await;
        }
        consumer.disconnect();
        assert_eq!(world.oracle.lock().stats.confirmed, before + 60, "no publish may be nacked");
        // Consuming alone has cleared the alarm.
        assert!(!node.alarms.is_blocked());
        assert_eq!(*node.failed.borrow(), None);
        world.drive(PAIR[0]).disk.set_capacity(u64::MAX);
        world.boot(PAIR[1]);
        0
    });
    assert_eq!(outcome.failure, None);
}

/// Waits for the consumer's next non-empty batch of deliveries.
async fn next_deliveries(
    world: &World,
    consumer: &mut Connection,
    queue: model::id::QueueId,
    id: model::id::ConsumerId,
) -> Vec<client_api::request::Unsettled> {
    loop {
        let WaitResult::Events(events) = consumer.wait(RECOVERY_TIMEOUT).await else {
            panic!("no delivery arrived");
        };
        let deliveries =
            consumer.receive(world, queue, id, events, false).expect("consumer is active");
        if !deliveries.is_empty() {
            return deliveries.into_iter().map(|(delivery, _)| delivery).collect();
        }
    }
}
