//! Tests on a three-node cluster in one process, with real shards, journals and Raft groups. The
//! network delivers messages immediately or not at all.

mod harness;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client_api::request::{Event, Flow, Outcome, Unsettled};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use harness::{TestCluster, TestNode, wait_until};
use journal::error::ReadError;
use metadata::objects::member::{Member, MemberStage};
use model::id::{ConsumerId, KeyspaceId, NodeId, QueueId, Seq};
use model::message::Message;
use model::settings::{Deduplication, DeduplicationWindow};
use queue_core::settings::{Semantics, Settings};
use queue_shard::command::{ConsumeResult, DeleteResult, Settlement};
use queue_shard::dead_letter::with_header;
use queue_shard::rpc::command::{self, LEADER_SENDER, QueueCommand};
use queue_shard::rpc::response::Reply;
use queue_shard::rpc::version::LATEST;
use queue_shard::settings::{StreamSettings, TypeSettings};
use raft::change::MembershipChange;
use raft::group::GroupId;

const QUEUE: QueueId = QueueId(100);

fn delivered_bodies(events: &[Event]) -> Vec<String> {
    events
        .iter()
        .filter_map(|event| match event {
            Event::Deliver(delivery) => {
                Some(String::from_utf8_lossy(delivery.message.body()).into_owned())
            }
            _ => None,
        })
        .collect()
}

fn numbers(range: std::ops::Range<u64>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

/// Pipelines the publishes, then waits for all confirms.
async fn publish(node: &TestNode, range: std::ops::Range<u64>) {
    let client = node.client();
    for number in range.clone() {
        client.publish(QUEUE, number, number.to_string().as_bytes());
    }
    client.wait_for_confirms(range.count()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chunk_waits_for_the_budget_of_its_link_and_is_not_repeated() {
    let cluster = TestCluster::new(1);
    cluster.declare_with(QUEUE, &TypeSettings::Stream(StreamSettings::default())).await;
    publish(&cluster.nodes()[0], 0..2).await;
    let pool = cluster.chunk_budget().pool(0);
    let congestion = pool.charge(pool.capacity());
    cluster.request_chunk(QUEUE, 0);
    wait_until(|| pool.has_waiters()).await;
    drop(congestion);
    wait_until(|| !cluster.sent_chunks().is_empty()).await;
    assert!(pool.used() > 0);
    cluster.request_chunk(QUEUE, 0);
    cluster.request_chunk(QUEUE, 1);
    wait_until(|| cluster.sent_chunks().contains(&1)).await;
    assert_eq!(cluster.sent_chunks(), [0, 1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chunk_that_exceeds_its_estimate_waits_for_the_budget_of_its_real_size() {
    let cluster = TestCluster::new(1);
    cluster.declare_with(QUEUE, &TypeSettings::Stream(StreamSettings::default())).await;
    let (client, size) = (cluster.nodes()[0].client(), 500_000);
    for number in 0..100 {
        client.publish(QUEUE, number, &vec![0; if number == 99 { size } else { 1 }]);
    }
    client.wait_for_confirms(100).await;
    let pool = cluster.chunk_budget().pool(size as u64);
    let congestion = pool.charge(pool.capacity());
    cluster.request_chunk(QUEUE, 99);
    wait_until(|| pool.has_waiters()).await;
    drop(congestion);
    wait_until(|| cluster.sent_chunks() == [99]).await;
    assert!(pool.used() >= size as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_publishes_and_any_node_consumes() {
    let cluster = TestCluster::new(3);
    cluster.declare(QUEUE).await;
    for (index, node) in cluster.nodes().iter().enumerate() {
        let first = index as u64 * 10;
        publish(node, first..first + 10).await;
    }
    for node in cluster.nodes() {
        let client = node.client();
        let consumer = ConsumerId(node.local.node.0 * 10);
        assert_eq!(
            client.consume(QUEUE, consumer, Flow::Prefetch(10)).await,
            ConsumeResult::Subscribed
        );
        let events = client.events(10).await;
        assert_eq!(delivered_bodies(&events).len(), 10);
        client.cancel(QUEUE, consumer).await;
        client.settle(QUEUE, unsettled(&events), Settlement::Client(Outcome::Accept));
    }
    assert!(matches!(cluster.nodes()[1].client().get(QUEUE).await, Reply::Empty));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn window_beyond_the_quota_forgets_its_oldest_keys() {
    let cluster = TestCluster::new(3);
    cluster.declare(QUEUE).await;
    let window = Some(DeduplicationWindow { size: 1000, ttl: None });
    let deduplication = Some(Deduplication { header: "id".to_owned(), window });
    let queue = Settings::new(Semantics::Quorum);
    cluster.configure(QUEUE, &TypeSettings::Quorum { queue, deduplication });
    let client = cluster.leader(QUEUE).await.client();
    let is_enqueued = async |key: i64| {
        let message = with_header(&Message::from_parts("", "q", &[0, 0], b""), "id", key);
        client.publish_message(QUEUE, 1, message);
        client.wait_for_confirms(1).await;
        client.purge(QUEUE).await == Some(1)
    };
    // The nodes of the test cluster have room for 100 keys.
    for key in 0..140 {
        assert!(is_enqueued(key).await);
    }
    assert!(is_enqueued(0).await && !is_enqueued(100).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_applies_settings_that_changed_during_the_election() {
    let cluster = TestCluster::new(3);
    cluster.declare(QUEUE).await;
    let leader = cluster.leader(QUEUE).await;
    publish(leader, 0..1).await;
    cluster.kill(leader.local.node).await;
    let limited = Settings { max_length: Some(2), ..Settings::new(Semantics::Quorum) };
    cluster.configure(QUEUE, &limited.into());
    let survivor = cluster.nodes().iter().find(|node| node.local != leader.local).unwrap();
    publish(survivor, 1..5).await;
    assert_eq!(survivor.client().purge(QUEUE).await, Some(2));
}

fn unsettled(events: &[Event]) -> Vec<Unsettled> {
    let held = events.iter().filter_map(|event| match event {
        Event::Deliver(delivery) => {
            Some(Unsettled { queue: QUEUE, seq: delivery.seq, consumer: delivery.consumer })
        }
        _ => None,
    });
    held.collect()
}

/// The settlement triggers new deliveries before the cancel, within the same log entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settle_and_cancel_in_one_batch_leaks_no_messages() {
    let cluster = TestCluster::new(3);
    cluster.declare(QUEUE).await;
    publish(&cluster.nodes()[0], 0..40).await;
    let mut remaining: BTreeSet<u64> = (0..40).collect();
    for (index, node) in cluster.nodes().iter().enumerate() {
        let (client, consumer) = (node.client(), ConsumerId(index as u64 + 1));
        assert_eq!(
            client.consume(QUEUE, consumer, Flow::Prefetch(10)).await,
            ConsumeResult::Subscribed
        );
        let events = client.events(10).await;
        let outcome = Settlement::Client([Outcome::Accept, Outcome::Return][index % 2]);
        if index % 2 == 0 {
            for text in delivered_bodies(&events) {
                assert!(remaining.remove(&text.parse().unwrap()), "{text} was delivered twice");
            }
        }
        client.settle_and_cancel(QUEUE, unsettled(&events), outcome, consumer).await;
        // Requeue the deliveries that preceded the cancel, as a session does when its channel
        // closes.
        let held = unsettled(&client.drain_events().await);
        client.settle(QUEUE, held, Settlement::Client(Outcome::Return));
    }
    let client = cluster.nodes()[1].client();
    let mut found = BTreeSet::new();
    while let Reply::GetOk { message, .. } = client.get(QUEUE).await {
        found.insert(String::from_utf8_lossy(message.body()).parse::<u64>().unwrap());
    }
    assert_eq!(found, remaining);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_work_from_any_node() {
    let cluster = TestCluster::new(3);
    cluster.declare(QUEUE).await;
    let (a, c) = (cluster.nodes()[0].client(), cluster.nodes()[2].client());
    publish(&cluster.nodes()[1], 0..5).await;
    let Reply::GetOk { seq, message, remaining, .. } = c.get(QUEUE).await else {
        panic!("expected a message");
    };
    assert_eq!((message.body(), remaining), (&b"0"[..], 4));
    c.settle(
        QUEUE,
        vec![Unsettled { queue: QUEUE, seq, consumer: None }],
        Settlement::Client(Outcome::Accept),
    );
    assert_eq!(a.consume(QUEUE, ConsumerId(1), Flow::Prefetch(1)).await, ConsumeResult::Subscribed);
    assert_eq!(delivered_bodies(&a.events(1).await), ["1"]);
    assert_eq!(c.delete(QUEUE, true, false).await, DeleteResult::InUse);
    a.cancel(QUEUE, ConsumerId(1)).await;
    assert_eq!(c.purge(QUEUE).await, Some(3));
    assert_eq!(c.delete(QUEUE, true, true).await, DeleteResult::Deleted(0));
}

/// A new member receives all live bodies, including those that are no longer in the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_reports_snapshot_transfer_size() {
    let cluster = TestCluster::new(3);
    cluster.declare(QUEUE).await;
    let client = cluster.nodes()[0].client();
    for number in 0..20 {
        client.publish(QUEUE, number, &[7; 5_000]);
    }
    client.wait_for_confirms(20).await;
    let (leader, group) = (cluster.leader(QUEUE).await, GroupId::from(QUEUE));
    leader.host().take_snapshot(group).await.expect("the group is running");
    let snapshot_bytes = || {
        let status = leader.host().status(group).expect("the group is running");
        status.catch_up_bytes - status.log_bytes
    };
    wait_until(|| (100_000..110_000).contains(&snapshot_bytes())).await;
    assert_eq!(client.purge(QUEUE).await, Some(20));
    wait_until(|| snapshot_bytes() < 10_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_failure_loses_no_confirmed_messages() {
    let cluster = TestCluster::new(3);
    cluster.declare(QUEUE).await;
    let leader = cluster.leader(QUEUE).await;
    let others: Vec<&TestNode> =
        cluster.nodes().iter().filter(|node| node.local != leader.local).collect();
    let (publisher, consumer_client) = (others[0].client(), others[1].client());
    publish(others[0], 0..100).await;
    let consumer = ConsumerId(7);
    assert_eq!(
        consumer_client.consume(QUEUE, consumer, Flow::Prefetch(10)).await,
        ConsumeResult::Subscribed
    );
    assert_eq!(delivered_bodies(&consumer_client.events(10).await), numbers(0..10));
    for number in 100..200 {
        publisher.publish(QUEUE, number, number.to_string().as_bytes());
    }
    cluster.kill(leader.local.node).await;
    publisher.wait_for_confirms(100).await;
    // The consumer keeps its unsettled messages and continues after them.
    let first =
        (1..=5).map(|seq| Unsettled { queue: QUEUE, seq: Seq(seq), consumer: Some(consumer) });
    consumer_client.settle(QUEUE, first.collect(), Settlement::Client(Outcome::Accept));
    assert_eq!(delivered_bodies(&consumer_client.new_events(Seq(10), 5).await), numbers(10..15));
}

/// A body with a unique prefix by which it can be found on disk.
fn large_body(number: u64) -> Vec<u8> {
    let mut body = format!("the body with the number {number:08} of this very test").into_bytes();
    body.resize(300_000, b'.');
    body
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_member_receives_only_missed_bodies() {
    async fn publish_large(node: &TestNode, range: std::ops::Range<u64>) {
        let client = node.client();
        range.clone().for_each(|number| client.publish(QUEUE, number, &large_body(number)));
        client.wait_for_confirms(range.count()).await;
    }

    let (group, away, body_bytes) = (GroupId::from(QUEUE), NodeId(3), large_body(0).len());
    for restarts_again in [false, true] {
        let mut cluster = TestCluster::new(3);
        cluster.declare(QUEUE).await;
        let leader = cluster.leader(QUEUE).await;
        let status = |node: &TestNode| node.host().status(group).expect("the group is running");
        publish_large(leader, 0..40).await;
        let last_seen = status(leader).last;
        cluster.wait_caught_up(QUEUE, away).await;
        wait_until(|| status(&cluster.nodes()[2]).applied >= last_seen).await;
        cluster.kill(away).await;
        // Consume two of every three messages, so that the leader compacts records that the absent
        // member still has whole.
        let (client, mut expected, mut held) = (leader.client(), BTreeSet::new(), Vec::new());
        for number in 0..12 {
            let Reply::GetOk { seq, .. } = client.get(QUEUE).await else {
                panic!("expected a message");
            };
            let message = Unsettled { queue: QUEUE, seq, consumer: None };
            if number % 3 == 0 {
                expected.insert(large_body(number));
                held.push(message);
            } else {
                client.settle(QUEUE, vec![message], Settlement::Client(Outcome::Accept));
            }
        }
        client.settle(QUEUE, held, Settlement::Client(Outcome::Return));
        publish_large(leader, 40..52).await;
        expected.extend((12..52).map(large_body));
        leader.host().take_snapshot(group).await.expect("the group is running");
        wait_until(|| status(leader).purged > last_seen).await;

        cluster.take_received_bytes(away);
        cluster.restart(2).await;
        cluster.wait_caught_up(QUEUE, away).await;
        let received = cluster.take_received_bytes(away);
        assert!((12 * body_bytes..18 * body_bytes).contains(&received), "{received} bytes");

        if restarts_again {
            cluster.restart(2).await;
            cluster.nodes()[2].wait_for_replica(QUEUE, true).await;
        }
        let leader = cluster.leader(QUEUE).await;
        // A restarted member accepts a leadership transfer only after an append.
        publish(leader, 0..1).await;
        expected.insert(b"0".to_vec());
        cluster.wait_caught_up(QUEUE, away).await;
        leader.host().transfer_leadership(group, away).await.expect("the member has caught up");
        cluster.nodes()[2].wait_for_leadership(QUEUE, &[1, 2, 3].map(NodeId)).await;
        let client = cluster.nodes()[2].client();
        while let Reply::GetOk { message, .. } = client.get(QUEUE).await {
            assert!(expected.remove(message.body()));
        }
        assert_eq!(expected.len(), 0);
        assert!(cluster.take_received_bytes(away) < body_bytes, "all bodies were stored locally");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_bodies_are_fetched_from_another_replica() {
    let cluster = TestCluster::new(3);
    cluster.declare(QUEUE).await;
    let leader = cluster.leader(QUEUE).await;
    let others: Vec<&TestNode> =
        cluster.nodes().iter().filter(|node| node.local != leader.local).collect();
    // Publish more than the body cache holds.
    let client = leader.client();
    for number in 0..12 {
        client.publish(QUEUE, number, &large_body(number));
    }
    client.wait_for_confirms(12).await;
    for node in &others {
        cluster.wait_caught_up(QUEUE, node.local.node).await;
    }
    for number in 0..12 {
        let prefix = &large_body(number)[..40];
        for node in [leader, others[0]] {
            assert!(cluster.corrupt(node.local.node, prefix) > 0, "{number} on {:?}", node.local);
        }
    }
    // The client's node has no intact copy either.
    let client = others[0].client();
    for number in 0..12 {
        let Reply::GetOk { message, .. } = client.get(QUEUE).await else {
            panic!("message {number} is lost");
        };
        assert!(message.body() == large_body(number), "{number}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishes_time_out_without_majority_unless_they_wait_for_space() {
    let (full, other) = (TestCluster::new(3), TestCluster::new(3));
    let mut clients = Vec::new();
    for cluster in [&full, &other] {
        cluster.declare(QUEUE).await;
        publish(&cluster.nodes()[0], 0..5).await;
        cluster.kill(cluster.nodes()[1].local.node).await;
        cluster.kill(cluster.nodes()[2].local.node).await;
        let client = cluster.nodes()[0].client();
        client.publish(QUEUE, 5, b"5");
        clients.push(client);
    }
    full.report_full_journal(full.nodes()[0].local.node);
    let events = clients[1].events(1).await;
    assert!(matches!(events[..], [Event::Nacked { number: 5, .. }]));
    assert!(clients[0].drain_events().await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_recovers_from_journal() {
    let mut cluster = TestCluster::new(3);
    cluster.declare(QUEUE).await;
    publish(&cluster.nodes()[0], 0..50).await;
    for index in [0, 1, 2] {
        cluster.restart(index).await;
        let first = 50 + 10 * index as u64;
        tokio::time::timeout(
            Duration::from_secs(20),
            publish(&cluster.nodes()[index], first..first + 10),
        )
        .await
        .expect("the queue is available after the restart");
    }
    let client = cluster.nodes()[1].client();
    assert_eq!(
        client.consume(QUEUE, ConsumerId(3), Flow::Prefetch(0)).await,
        ConsumeResult::Subscribed
    );
    assert_eq!(delivered_bodies(&client.events(80).await), numbers(0..80));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn classic_queue_serves_remote_nodes() {
    let cluster = TestCluster::new(3);
    cluster.declare_classic(QUEUE).await;
    for (index, node) in cluster.nodes().iter().enumerate() {
        let first = index as u64 * 10;
        publish(node, first..first + 10).await;
    }
    let (b, c) = (cluster.nodes()[1].client(), cluster.nodes()[2].client());
    let consumer = ConsumerId(3);
    assert_eq!(c.consume(QUEUE, consumer, Flow::Prefetch(25)).await, ConsumeResult::Subscribed);
    let events = c.events(25).await;
    assert_eq!(delivered_bodies(&events), numbers(0..25));
    assert!(matches!(b.get(QUEUE).await, Reply::GetOk { remaining: 4, .. }));
    let unsettled = events[..20].iter().filter_map(|event| match event {
        Event::Deliver(delivery) => {
            Some(Unsettled { queue: QUEUE, seq: delivery.seq, consumer: delivery.consumer })
        }
        _ => None,
    });
    c.settle(QUEUE, unsettled.collect(), Settlement::Client(Outcome::Accept));
    assert_eq!(delivered_bodies(&c.events(4).await), numbers(26..30));
    c.cancel(QUEUE, consumer).await;
    assert_eq!(b.purge(QUEUE).await, Some(0));
    assert_eq!(b.delete(QUEUE, true, true).await, DeleteResult::Deleted(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn classic_queue_requeues_messages_of_lost_node() {
    let cluster = TestCluster::new(3);
    cluster.declare_classic(QUEUE).await;
    publish(&cluster.nodes()[0], 0..5).await;
    let (b, c) = (cluster.nodes()[1].client(), cluster.nodes()[2].client());
    assert_eq!(c.consume(QUEUE, ConsumerId(3), Flow::Prefetch(5)).await, ConsumeResult::Subscribed);
    assert_eq!(delivered_bodies(&c.events(5).await), numbers(0..5));
    cluster.kill(cluster.nodes()[2].local.node).await;
    assert_eq!(b.consume(QUEUE, ConsumerId(2), Flow::Prefetch(5)).await, ConsumeResult::Subscribed);
    let events = b.events(5).await;
    assert_eq!(delivered_bodies(&events), numbers(0..5));
    assert!(
        events
            .iter()
            .all(|event| matches!(event, Event::Deliver(delivery) if delivery.redelivered))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn classic_queue_is_unavailable_without_home_node() {
    let cluster = TestCluster::new(3);
    cluster.declare_classic(QUEUE).await;
    let b = cluster.nodes()[1].client();
    assert_eq!(b.consume(QUEUE, ConsumerId(3), Flow::Prefetch(5)).await, ConsumeResult::Subscribed);
    cluster.kill(cluster.nodes()[0].local.node).await;
    assert!(matches!(b.events(1).await[..], [Event::ConsumerCancelled { .. }]));
    assert_eq!(b.consume(QUEUE, ConsumerId(4), Flow::Prefetch(5)).await, ConsumeResult::NoQueue);
    b.publish(QUEUE, 1, b"1");
    assert!(matches!(b.events(1).await[..], [Event::Nacked { number: 1, .. }]));
}

/// Builds started members from `(node, keyspace)` pairs.
fn started_members(members: &[(u64, u64)]) -> Vec<Member> {
    let member = |(node, keyspace): &(u64, u64)| Member {
        node: NodeId(*node),
        keyspace: KeyspaceId(*keyspace),
        stage: MemberStage::Started,
        group: 0,
        replaces: None,
        is_addition: false,
    };
    members.iter().map(member).collect()
}

/// The new member must not see records left by the earlier member on the same node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_rejoins_with_new_keyspace() {
    let mut cluster = TestCluster::new(3);
    cluster.declare(QUEUE).await;
    let leader = cluster.leader(QUEUE).await.local.node;
    let index = cluster.nodes().iter().position(|node| node.local.node != leader).unwrap();
    let removed = cluster.nodes()[index].local.node;
    publish(&cluster.nodes()[index], 0..50).await;
    cluster.wait_caught_up(QUEUE, removed).await;
    let initial_keyspace = QUEUE.0;
    cluster.change(QUEUE, MembershipChange::Remove(removed)).await;
    let rest: Vec<(u64, u64)> =
        (1..=3).filter(|node| *node != removed.0).map(|node| (node, initial_keyspace)).collect();
    cluster.set_members(QUEUE, &started_members(&rest));
    cluster.nodes()[index].wait_for_replica(QUEUE, false).await;
    cluster.nodes()[index].wait_for_keyspace(KeyspaceId(initial_keyspace), false).await;
    // Clients can still use the queue through the removed node.
    publish(&cluster.nodes()[index], 50..60).await;

    let keyspace = KeyspaceId(500);
    let mut members = started_members(&rest);
    members.push(Member::unstarted(keyspace, removed));
    cluster.set_members(QUEUE, &members);
    cluster.change(QUEUE, MembershipChange::AddLearner(removed)).await;
    cluster.wait_caught_up(QUEUE, removed).await;
    cluster.set_members(QUEUE, &started_members(&[&rest[..], &[(removed.0, 500)]].concat()));
    cluster.change(QUEUE, MembershipChange::Promote(removed)).await;
    cluster.nodes()[index].wait_for_keyspace(keyspace, true).await;
    // The replica recovers from its new keyspace, and its vote counts.
    cluster.restart(index).await;
    let other = rest.iter().map(|(node, _)| NodeId(*node)).find(|node| *node != leader).unwrap();
    cluster.kill(other).await;
    publish(&cluster.nodes()[index], 60..70).await;
    cluster.kill(leader).await;
    cluster.nodes()[index].wait_for_replica(QUEUE, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_recorded_as_lost_does_not_start() {
    let mut cluster = TestCluster::new(3);
    cluster.declare(QUEUE).await;
    publish(&cluster.nodes()[0], 0..20).await;
    cluster.wait_caught_up(QUEUE, NodeId(3)).await;
    let mut members = started_members(&[(1, QUEUE.0), (2, QUEUE.0), (3, QUEUE.0)]);
    members[2].stage = MemberStage::Lost;
    cluster.set_stale_members(QUEUE, &members);
    cluster.restart(2).await;
    cluster.nodes()[2].wait_for_lost_replica(QUEUE).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_replica_does_not_start_and_is_replaced() {
    let mut cluster = TestCluster::new(3);
    cluster.declare(QUEUE).await;
    publish(&cluster.nodes()[0], 0..20).await;
    let leader = cluster.leader(QUEUE).await.local.node;
    let index = cluster.nodes().iter().position(|node| node.local.node != leader).unwrap();
    let wiped = cluster.nodes()[index].local.node;
    let initial_keyspace = QUEUE.0;
    cluster.set_members(
        QUEUE,
        &started_members(&[(1, initial_keyspace), (2, initial_keyspace), (3, initial_keyspace)]),
    );
    cluster.wipe(index).await;
    cluster.nodes()[index].wait_for_lost_replica(QUEUE).await;
    publish(&cluster.nodes()[index], 20..30).await;

    cluster.change(QUEUE, MembershipChange::Remove(wiped)).await;
    let rest: Vec<(u64, u64)> =
        (1..=3).filter(|node| *node != wiped.0).map(|node| (node, initial_keyspace)).collect();
    let mut members = started_members(&rest);
    members.push(Member::unstarted(KeyspaceId(500), wiped));
    cluster.set_members(QUEUE, &members);
    cluster.change(QUEUE, MembershipChange::AddLearner(wiped)).await;
    cluster.wait_caught_up(QUEUE, wiped).await;
    cluster.change(QUEUE, MembershipChange::Promote(wiped)).await;
    cluster.nodes()[index].wait_for_replica(QUEUE, true).await;
    let client = cluster.nodes()[index].client();
    assert_eq!(
        client.consume(QUEUE, ConsumerId(3), Flow::Prefetch(0)).await,
        ConsumeResult::Subscribed
    );
    assert_eq!(delivered_bodies(&client.events(30).await), numbers(0..30));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_shrunk_queue_ignores_former_members() {
    let mut cluster = TestCluster::new(3);
    cluster.declare(QUEUE).await;
    publish(&cluster.nodes()[0], 0..20).await;
    let first = cluster.leader(QUEUE).await.local.node;
    let index = cluster.nodes().iter().position(|node| node.local.node != first).unwrap();
    let sole = cluster.nodes()[index].local.node;
    cluster.wait_caught_up(QUEUE, sole).await;
    let initial_keyspace = QUEUE.0;
    let all =
        started_members(&[(1, initial_keyspace), (2, initial_keyspace), (3, initial_keyspace)]);
    cluster.set_members(QUEUE, &all);
    let removed: Vec<NodeId> = (1..=3).map(NodeId).filter(|node| *node != sole).collect();
    for node in &removed {
        cluster.kill(*node).await;
    }
    let sole_member = |stage| Member {
        node: sole,
        keyspace: KeyspaceId(initial_keyspace),
        stage,
        group: 700,
        replaces: None,
        is_addition: false,
    };
    cluster.set_members(QUEUE, &[sole_member(MemberStage::SoleSurvivor)]);
    cluster.nodes()[index].wait_for_leadership(QUEUE, &[sole]).await;
    publish(&cluster.nodes()[index], 20..30).await;

    // The other nodes restart with stale metadata and form a majority of the old membership.
    cluster.set_stale_members(QUEUE, &all);
    for node in &removed {
        let position =
            cluster.nodes().iter().position(|candidate| candidate.local.node == *node).unwrap();
        cluster.restart(position).await;
    }
    cluster.nodes()[index].wait_for_leadership(QUEUE, &[sole]).await;
    publish(&cluster.nodes()[index], 30..40).await;
    cluster.nodes()[index].wait_for_leadership(QUEUE, &[sole]).await;

    // The survivor also restarts with stale metadata; then its member record is updated.
    cluster.restart(index).await;
    cluster.nodes()[index].wait_for_leadership(QUEUE, &[sole]).await;
    cluster.set_members(QUEUE, &[sole_member(MemberStage::Started)]);
    cluster.nodes()[index].wait_for_leadership(QUEUE, &[sole]).await;
    for node in &removed {
        let position =
            cluster.nodes().iter().position(|candidate| candidate.local.node == *node).unwrap();
        cluster.nodes()[position].wait_for_replica(QUEUE, false).await;
        cluster.nodes()[position].wait_for_keyspace(KeyspaceId(initial_keyspace), false).await;
    }
    // A former member rejoins as a new replica.
    let fresh = Member { group: 700, ..Member::unstarted(KeyspaceId(701), removed[0]) };
    cluster.set_members(QUEUE, &[sole_member(MemberStage::Started), fresh]);
    cluster.change(QUEUE, MembershipChange::AddLearner(removed[0])).await;
    cluster.wait_caught_up(QUEUE, removed[0]).await;
    cluster.change(QUEUE, MembershipChange::Promote(removed[0])).await;
    let client = cluster.nodes()[index].client();
    assert_eq!(
        client.consume(QUEUE, ConsumerId(3), Flow::Prefetch(0)).await,
        ConsumeResult::Subscribed
    );
    assert_eq!(delivered_bodies(&client.events(40).await), numbers(0..40));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_version_halts_the_replicas_that_apply_it() {
    let cluster = TestCluster::new(3);
    cluster.declare(QUEUE).await;
    let leader = cluster.leader(QUEUE).await;
    publish(leader, 0..10).await;
    let mut entry = bytes::BytesMut::new();
    command::begin_entry(&mut entry, LATEST, model::time::Timestamp(1));
    command::write_batch(&mut entry, LEADER_SENDER, 0, [QueueCommand::Version(LATEST + 1)].iter());
    leader.host().propose(QUEUE.into(), entry.freeze()).expect("the node is leader");
    let halts = cluster.nodes().iter().map(async |node| {
        // A snapshot would claim to include an entry that was not applied.
        while node.host().take_snapshot(QUEUE.into()).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        node
    });
    // Once a majority has halted, the last replica may never learn that the entry is committed.
    let majority = halts.collect::<FuturesUnordered<_>>().take(2).collect::<Vec<_>>();
    for node in tokio::time::timeout(Duration::from_secs(20), majority).await.expect("two halt") {
        assert!(
            node.host().campaign(QUEUE.into()).await.is_err(),
            "a halted replica does not campaign"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_transfer_fetches_a_damaged_16_mib_body() {
    let (group, away) = (GroupId::from(QUEUE), NodeId(3));
    let mut cluster = TestCluster::new(3);
    cluster.declare(QUEUE).await;
    let leader = cluster.leader(QUEUE).await;
    let status = || leader.host().status(group).expect("the group is running");
    cluster.kill(away).await;
    let mut body = b"a huge body".to_vec();
    body.resize(16 << 20, 7);
    let client = leader.client();
    client.publish(QUEUE, 0, &body);
    client.wait_for_confirms(1).await;
    // The large entry also triggers a snapshot, which may cover only earlier entries, and a purge
    // that cannot proceed is not retried.
    let purged = async {
        while status().log_bytes >= body.len() as u64 {
            leader.host().take_snapshot(group).await.expect("the group is running");
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), purged).await.expect("the log is purged");
    assert!(cluster.corrupt(leader.local.node, b"a huge body") > 0);

    cluster.restart(2).await;
    let leader = cluster.leader(QUEUE).await;
    publish(leader, 0..1).await;
    cluster.wait_caught_up(QUEUE, away).await;
    leader.host().transfer_leadership(group, away).await.expect("the member has caught up");
    cluster.nodes()[2].wait_for_leadership(QUEUE, &[1, 2, 3].map(NodeId)).await;
    cluster.take_received_bytes(away);
    let Reply::GetOk { message, .. } = cluster.nodes()[2].client().get(QUEUE).await else {
        panic!("expected a message");
    };
    assert!(message.body() == body, "the body has changed");
    assert!(cluster.take_received_bytes(away) < body.len(), "the body was stored locally");
}

/// Fails reads of the only intact copy, which is on the last node, with `errors`.
async fn assert_read_errors_lose_nothing(nodes: u64, errors: Vec<ReadError>) {
    let cluster = TestCluster::new(nodes);
    cluster.declare(QUEUE).await;
    let (intact, damaged) = cluster.nodes().split_last().expect("the cluster has a node");
    // Publish more than the body cache holds.
    let client = cluster.leader(QUEUE).await.client();
    for number in 0..12 {
        client.publish(QUEUE, number, &large_body(number));
    }
    client.wait_for_confirms(12).await;
    // The intact member must have applied the large messages.
    publish(intact, 0..1).await;
    publish(intact, 1..2).await;
    for node in damaged {
        for number in 0..12 {
            assert!(cluster.corrupt(node.local.node, &large_body(number)[..40]) > 0);
        }
    }
    *intact.read_errors.lock() = errors;
    for number in 0..12 {
        let result = client.get(QUEUE).await;
        let Reply::GetOk { message, .. } = result else { panic!("{number} is lost") };
        assert!(message.body() == large_body(number), "{number} is lost");
    }
    assert!(intact.read_errors.lock().is_empty(), "all errors were injected");
}

fn transient_errors() -> Vec<ReadError> {
    const EIO: i32 = 5;
    let errors = [std::io::Error::from_raw_os_error(EIO), std::io::Error::other("injected")];
    errors.map(|error| ReadError::Io(Arc::new(error))).into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_errors_on_the_only_member_discard_nothing() {
    assert_read_errors_lose_nothing(1, transient_errors()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_errors_on_a_follower_discard_nothing() {
    assert_read_errors_lose_nothing(2, transient_errors()).await;
}
