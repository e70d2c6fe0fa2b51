//! Elections, replication, crashes and restarts of a three-node group.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use journal::handle::JournalHandle as _;
use journal::op::Op;
use model::id::Seq;

use crate::api::Role;
use crate::group::GroupId;
use crate::tests::support::{Cluster, GROUP, Recorded, node};

fn groups() -> BTreeSet<GroupId> {
    BTreeSet::from([GROUP])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicates_entries_of_all_sizes_in_order() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    let count = 10_000;
    for number in 0..count {
        // Mostly small entries, some large, and one that spans several chunks.
        let length = match number % 1000 {
            0 => 200_000,
            1 => 70_000,
            500 if number == 500 => 3 << 20,
            other => 8 + other % 500,
        };
        let mut payload = vec![u8::try_from(number % 251).unwrap(); length];
        payload[..8].copy_from_slice(&(number as u64).to_le_bytes());
        cluster.propose(leader, payload);
        if number % 500 == 0 {
            cluster
                .recorder(leader)
                .wait_until("apply progress", |recorded| recorded.entries.len() + 600 > number)
                .await;
        }
    }
    cluster.wait_for_entries(&cluster.ids(), count).await;
    assert_eq!(cluster.recorded(node(2)).voters, cluster.ids());
}

/// With hibernation disabled, the leader lease must outlast any idle period.
#[tokio::test(start_paused = true)]
async fn group_accepts_proposals_after_years_idle() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    tokio::time::advance(Duration::from_hours(10 * 365 * 24)).await;
    cluster.propose(leader, "two");
    cluster.wait_for_entries(&cluster.ids(), 2).await;
    assert_eq!(cluster.host(leader).status(GROUP).unwrap().term, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_member_recovers_and_catches_up() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    (0..50).for_each(|number| cluster.propose(leader, format!("one {number}")));
    cluster.wait_for_entries(&cluster.ids(), 50).await;
    cluster.kill(node(3)).await;
    (0..50).for_each(|number| cluster.propose(leader, format!("two {number}")));
    cluster.wait_for_entries(&[node(1), node(2)], 100).await;
    cluster.restart(node(3), &groups()).await;
    cluster.wait_for_entries(&cluster.ids(), 100).await;
    let recorded = cluster.recorded(node(3));
    assert!(
        recorded.roles.iter().all(|role| matches!(role, Role::Follower { .. })),
        "{:?}",
        recorded.roles
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashed_leader_is_replaced_and_rejoins_as_follower() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    (0..100).for_each(|number| cluster.propose(leader, format!("one {number}")));
    cluster.wait_for_entries(&cluster.ids(), 100).await;
    cluster.kill(leader).await;
    let new_leader = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
    let term = cluster.wait_for_leader(new_leader).await;
    assert!(term > 1);
    (0..100).for_each(|number| cluster.propose(new_leader, format!("two {number}")));
    cluster.wait_for_entries(&[node(2), node(3)], 200).await;
    cluster.restart(leader, &groups()).await;
    cluster.wait_for_entries(&cluster.ids(), 200).await;
    let follower = Role::Follower { term, leader: Some(new_leader) };
    cluster
        .recorder(leader)
        .wait_until("a follower", |recorded| recorded.role == Some(follower))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reachable_leader_is_not_deposed() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "known to all");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.net.disconnect(leader, node(2));
    // Node 2 has lost the leader, but node 3 has not and rejects the vote.
    cluster.host(node(2)).campaign(GROUP).await.unwrap();
    cluster.propose(leader, "still leading");
    cluster.wait_for_entries(&[leader, node(3)], 2).await;
    assert_eq!(cluster.host(leader).role(GROUP), Some(Role::Leader { term: 1 }));
    assert!(
        !cluster.recorded(node(2)).roles.iter().any(|role| matches!(role, Role::Leader { .. }))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsynced_tail_of_crashed_leader_is_discarded() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "kept");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    // The leader can neither sync nor send, so these entries exist only in its memory.
    cluster.nodes[&leader].log.set_stalled(true);
    cluster.net.mute(leader);
    (0..20).for_each(|number| cluster.propose(leader, format!("lost {number}")));
    cluster.net.disconnect(leader, node(2));
    cluster.net.disconnect(leader, node(3));
    cluster.net.unmute(leader);
    let new_leader = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
    cluster.propose(new_leader, "new");
    cluster.wait_for_entries(&[node(2), node(3)], 2).await;
    cluster.kill(leader).await;
    cluster.restart(leader, &groups()).await;
    cluster.wait_for_entries(&cluster.ids(), 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uncommitted_synced_tail_is_truncated() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "kept");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.net.mute(leader);
    (0..20).for_each(|number| cluster.propose(leader, format!("lost {number}")));
    cluster.net.disconnect(leader, node(2));
    cluster.net.disconnect(leader, node(3));
    cluster.net.unmute(leader);
    let new_leader = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
    cluster.propose(new_leader, "new");
    cluster.wait_for_entries(&[node(2), node(3)], 2).await;
    // The old leader learns of the new term when it reconnects.
    cluster.net.connect(leader, node(2));
    cluster.net.connect(leader, node(3));
    cluster.propose(new_leader, "newer");
    cluster.wait_for_entries(&cluster.ids(), 3).await;
    let is_following =
        |recorded: &Recorded| matches!(recorded.role, Some(Role::Follower { leader: Some(_), .. }));
    cluster.recorder(leader).wait_until("a follower", is_following).await;
    assert!(cluster.host(leader).propose(GROUP, Bytes::from("no")).is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_committed_by_followers_survive_leader_crash() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.nodes[&leader].log.set_stalled(true);
    (0..20).for_each(|number| cluster.propose(leader, format!("held {number}")));
    // Committed by the followers alone.
    cluster.wait_for_entries(&[node(2), node(3)], 20).await;
    cluster.kill(leader).await;
    cluster.restart(leader, &groups()).await;
    // The old leader may campaign, but cannot win without its lost tail.
    let new_leader = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
    cluster.propose(new_leader, "more");
    cluster.wait_for_entries(&cluster.ids(), 21).await;
}

#[tokio::test(start_paused = true)]
async fn follower_whose_log_went_backwards_catches_up() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    let keyspace = GROUP.keyspace();
    let first = cluster.nodes[&node(3)].log.positions(keyspace).pop().unwrap().next();
    cluster.propose(leader, "two");
    cluster.wait_for_entries(&cluster.ids(), 2).await;
    cluster.kill(node(3)).await;
    cluster.crashed_journal(node(3)).submit(vec![Op::Release {
        keyspace,
        first,
        last: Seq(u64::MAX),
    }]);
    cluster.restart(node(3), &groups()).await;
    cluster.propose(leader, "three");
    cluster.wait_for_entries(&cluster.ids(), 3).await;
}

#[tokio::test(start_paused = true)]
async fn appends_to_an_old_address_are_sent_again() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    let address = GroupId(700);
    for id in cluster.ids().into_iter().filter(|id| *id != leader) {
        cluster.host(id).set_address(GROUP, address).unwrap();
    }
    cluster.propose(leader, "one");
    // The paused clock advances only after the appends have been sent.
    tokio::time::sleep(Duration::from_millis(10)).await;
    cluster.host(leader).set_address(GROUP, address).unwrap();
    cluster.wait_for_entries(&cluster.ids(), 1).await;
}
