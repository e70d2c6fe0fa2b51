//! The supervisor elects leaders automatically and avoids unnecessary elections.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::api::Role;
use crate::group::GroupId;
use crate::host::FailureDetection;
use crate::tests::support::{Cluster, GROUP, MemoryJournal, Recorded, node};

fn is_leader(recorded: &Recorded) -> bool {
    matches!(recorded.role, Some(Role::Leader { .. }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_with_longest_log_is_elected() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    // Node 2 misses the next entry.
    cluster.net.disconnect(leader, node(2));
    cluster.propose(leader, "two");
    cluster.wait_for_entries(&[leader, node(3)], 2).await;
    cluster.kill(leader).await;
    cluster.wait_for_leader(node(3)).await;
    cluster.propose(node(3), "three");
    cluster.wait_for_entries(&[node(2), node(3)], 3).await;
    // The old leader's return must not cause an election.
    cluster.restart(leader, &BTreeSet::from([GROUP])).await;
    cluster.wait_for_entries(&cluster.ids(), 3).await;
    let terms: BTreeSet<u64> = cluster
        .recorded(node(2))
        .roles
        .iter()
        .map(|role| match role {
            Role::Leader { term } | Role::Follower { term, .. } => *term,
        })
        .collect();
    assert!(terms.len() <= 3, "{terms:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_are_spread_over_survivors() {
    let mut cluster = Cluster::new(3);
    let groups: Vec<GroupId> = (100..160).map(GroupId).collect();
    cluster.groups(&groups).await;
    cluster.kill(node(1)).await;
    let mut leader_counts = [0; 2];
    for group in &groups {
        let leader = cluster.wait_for_any_leader(*group, &[node(2), node(3)]).await;
        leader_counts[usize::try_from(leader.0 - 2).unwrap()] += 1;
    }
    assert!(leader_counts.iter().all(|count| *count > 10), "{leader_counts:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_is_elected_after_all_nodes_crash() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "kept");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    for number in 1..=3 {
        cluster.kill(node(number)).await;
    }
    let groups = BTreeSet::from([GROUP]);
    cluster.restart(node(1), &groups).await;
    // One node is not a majority.
    tokio::task::yield_now().await;
    assert!(!is_leader(&cluster.recorded(node(1))));
    cluster.restart(node(3), &groups).await;
    let leader = cluster.wait_for_any_leader(GROUP, &[node(1), node(3)]).await;
    cluster.propose(leader, "more");
    cluster.wait_for_entries(&[node(1), node(3)], 2).await;
    cluster.restart(node(2), &groups).await;
    cluster.wait_for_entries(&cluster.ids(), 2).await;
}

#[tokio::test(start_paused = true)]
async fn partial_partition_keeps_leader_stable() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "known to all");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.net.disconnect(leader, node(2));
    // Node 2 keeps probing, but node 3 is still in contact with the leader.
    for number in 0..30 {
        cluster.propose(leader, format!("{number}"));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.wait_for_entries(&[leader, node(3)], 31).await;
    assert_eq!(cluster.host(leader).role(GROUP), Some(Role::Leader { term: 1 }));
    assert_eq!(cluster.host(node(3)).role(GROUP).map(term), Some(1));
    cluster.net.connect(leader, node(2));
    cluster.wait_for_entries(&cluster.ids(), 31).await;
}

fn term(role: Role) -> u64 {
    match role {
        Role::Leader { term } | Role::Follower { term, .. } => term,
    }
}

#[tokio::test(start_paused = true)]
async fn crashed_member_causes_no_traffic() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.kill(node(3)).await;
    cluster.propose(leader, "two");
    cluster.wait_for_entries(&[leader, node(2)], 2).await;
    let before = cluster.net.messages();
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(cluster.net.messages() - before < 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeat_group_fails_over() {
    let mut cluster = Cluster::new(3);
    cluster.detection = FailureDetection::Heartbeats;
    let leader = cluster.create_group().await;
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.kill(leader).await;
    let new_leader = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
    cluster.propose(new_leader, "two");
    cluster.wait_for_entries(&[node(2), node(3)], 2).await;
    cluster.restart(leader, &BTreeSet::from([GROUP])).await;
    cluster.wait_for_entries(&cluster.ids(), 2).await;
}

/// Groups that send heartbeats wait only for the reserved watermark, so their entries must be
/// reserved puts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeat_group_persists_entries_on_full_disk() {
    let mut cluster = Cluster::new(3);
    cluster.detection = FailureDetection::Heartbeats;
    let leader = cluster.create_group().await;
    cluster.nodes[&node(3)].log.set_full(true);
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.kill(node(3)).await;
    let recovered = cluster.crashed_journal(node(3)).recovered(GROUP.keyspace());
    let last = recovered.last_entry().map(|entry| entry.id.index);
    let leader_last = cluster.host(leader).status(GROUP).unwrap().last;
    assert_eq!(last, leader_last);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_leader_on_live_node_is_replaced() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.host(leader).stop(GROUP).await;
    let new_leader = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
    cluster.propose(new_leader, "two");
    cluster.wait_for_entries(&[node(2), node(3)], 2).await;
}

#[tokio::test(start_paused = true)]
async fn failover_is_batched_and_prioritizes_active_group() {
    const DELAY: Duration = Duration::from_millis(1);
    let mut cluster = Cluster::new(3);
    let groups: Vec<GroupId> = (100..300).map(GroupId).collect();
    cluster.groups(&groups).await;
    // Make a group in the middle the most recently used.
    let urgent = groups[100];
    cluster.host(node(1)).propose(urgent, "in use".into()).unwrap();
    for id in cluster.ids() {
        let is_applied = |recorded: &Recorded| recorded.entries.len() == 1;
        cluster.nodes[&id].recorders[&urgent].wait_until("commit", is_applied).await;
    }
    // Isolate the old leader without stopping it.
    cluster.net.delay(DELAY);
    let (started_at, requests) = (Instant::now(), cluster.net.requests());
    cluster.net.disconnect(node(1), node(2));
    cluster.net.disconnect(node(1), node(3));
    cluster.wait_for_any_leader(urgent, &[node(2), node(3)]).await;
    // One round trip each for the probe, the vote and the first entry, plus the batching delay
    // before a second probe if one survivor noticed first.
    let urgent_time = started_at.elapsed();
    assert!(urgent_time <= 10 * DELAY, "{urgent_time:?}");
    for group in &groups {
        cluster.wait_for_any_leader(*group, &[node(2), node(3)]).await;
    }
    // Each survivor wins half of the groups, in waves of 16 elections.
    let total_time = started_at.elapsed();
    assert!(total_time <= 70 * DELAY, "{total_time:?}");
    let requests = cluster.net.requests() - requests;
    assert!(requests <= 220, "{requests} requests");
    for group in &groups {
        let terms = [node(2), node(3)].map(|id| cluster.host(id).role(*group).map(term));
        assert_eq!(terms, [Some(2); 2], "one election was enough");
    }
}

#[tokio::test(start_paused = true)]
async fn groups_wanted_by_a_non_member_are_elected_first() {
    const DELAY: Duration = Duration::from_millis(10);
    for connects_late in [false, true] {
        let mut cluster = Cluster::new(3);
        let groups: Vec<GroupId> = (100..600).map(GroupId).collect();
        cluster.groups(&groups).await;
        cluster.boot(node(4), MemoryJournal::new());
        cluster.net.delay(DELAY);
        let survivors = [node(2), node(3)];
        for id in survivors {
            cluster.net.disconnect(node(1), id);
            if connects_late {
                cluster.net.disconnect(node(4), id);
            }
        }
        // The idle groups are already being elected when the client arrives.
        tokio::time::sleep(5 * DELAY).await;
        let wanted: Vec<GroupId> = groups.iter().copied().step_by(70).collect();
        for group in &wanted {
            cluster.host(node(4)).prioritize_election(*group);
        }
        if connects_late {
            tokio::time::sleep(5 * DELAY).await;
            for id in survivors {
                cluster.net.connect(node(4), id);
            }
        }
        let started_at = Instant::now();
        for group in &wanted {
            cluster.wait_for_any_leader(*group, &survivors).await;
        }
        // Electing all groups takes 16 waves of at least two round trips each.
        let elapsed = started_at.elapsed();
        assert!(elapsed <= 30 * DELAY, "{elapsed:?}, connects late: {connects_late}");
        for group in &groups {
            cluster.wait_for_any_leader(*group, &survivors).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failover_is_fast_with_appends_in_flight() {
    for steps in 0..60 {
        let mut cluster = Cluster::new(3);
        let leader = cluster.create_group().await;
        cluster.propose(leader, "known to all");
        cluster.wait_for_entries(&cluster.ids(), 1).await;
        // The followers' logs are still growing at different rates when the leader fails.
        cluster.net.disconnect(leader, if steps % 2 == 0 { node(2) } else { node(3) });
        for number in 0..steps {
            cluster.propose(leader, format!("{number}"));
            tokio::task::yield_now().await;
        }
        let started_at = Instant::now();
        cluster.kill(leader).await;
        let new_leader = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
        assert!(
            started_at.elapsed() < Duration::from_millis(100),
            "{steps}: {:?}",
            started_at.elapsed()
        );
        cluster.propose(new_leader, "more");
        let count = cluster
            .recorder(new_leader)
            .wait_until("commit", |recorded| has_entry(recorded, "more"))
            .await
            .entries
            .len();
        cluster.wait_for_entries(&[node(2), node(3)], count).await;
    }
}

fn has_entry(recorded: &Recorded, text: &str) -> bool {
    recorded.entries.iter().any(|(_, entry)| entry == text)
}

#[tokio::test(start_paused = true)]
async fn split_vote_resolves_without_timeout() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "known to all");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.net.delay(Duration::from_millis(1));
    let started_at = Instant::now();
    cluster.kill(leader).await;
    for id in [node(2), node(3)] {
        cluster.host(id).campaign(GROUP).await.unwrap();
    }
    let new_leader = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
    assert!(started_at.elapsed() < Duration::from_millis(20), "{:?}", started_at.elapsed());
    cluster.propose(new_leader, "more");
    cluster.wait_for_entries(&[node(2), node(3)], 2).await;
}

#[tokio::test(start_paused = true)]
async fn leader_without_majority_steps_down_and_can_be_reelected() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "known to all");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.net.disconnect(leader, node(2));
    assert_eq!(cluster.host(leader).role(GROUP), Some(Role::Leader { term: 1 }));
    cluster.propose(leader, "two are enough");
    cluster.wait_for_entries(&[leader, node(3)], 2).await;
    // Isolate all three nodes.
    cluster.net.disconnect(node(2), node(3));
    cluster.net.disconnect(leader, node(3));
    for id in cluster.ids() {
        let status = cluster.host(id).status(GROUP).unwrap();
        assert!(matches!(status.role, Role::Follower { leader: None, .. }), "{id}: {status:?}");
        assert_eq!(status.leader, None, "{id}");
        assert!(cluster.host(id).propose(GROUP, Bytes::from("no")).is_err());
    }
    // The old leader must leave its term, because another leader may exist by the time it
    // reconnects.
    tokio::time::sleep(Duration::from_secs(20)).await;
    let terms: Vec<Option<u64>> =
        cluster.ids().iter().map(|id| cluster.host(*id).role(GROUP).map(term)).collect();
    assert_eq!(terms, [Some(2), Some(1), Some(1)], "no node campaigned");
    let started_at = Instant::now();
    cluster.net.connect(leader, node(2));
    // Node 2 lacks an entry.
    assert_eq!(cluster.wait_for_any_leader(GROUP, &[leader, node(2)]).await, leader);
    assert!(started_at.elapsed() < Duration::from_millis(100), "{:?}", started_at.elapsed());
    cluster.net.connect(leader, node(3));
    cluster.net.connect(node(2), node(3));
    cluster.propose(leader, "three");
    cluster.wait_for_entries(&cluster.ids(), 3).await;
}

#[tokio::test(start_paused = true)]
async fn follower_status_omits_lost_leader() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "known to all");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.kill(node(3)).await;
    assert_eq!(cluster.host(node(2)).status(GROUP).unwrap().leader, Some(leader));
    cluster.kill(leader).await;
    assert_eq!(cluster.host(node(2)).status(GROUP).unwrap().leader, None);
}

/// Cuts every subset of the links of a follower and of the leader, for longer than any timer.
#[tokio::test(start_paused = true)]
async fn returning_node_does_not_depose_leader() {
    const ALL_TIMERS: Duration = Duration::from_secs(15);
    let partitions: [(u64, &[u64]); 4] = [(2, &[1]), (2, &[3]), (2, &[1, 3]), (1, &[2, 3])];
    for detection in [FailureDetection::Supervised, FailureDetection::Heartbeats] {
        for (absent, peers) in partitions {
            let mut cluster = Cluster::new(3);
            cluster.detection = detection;
            let first_leader = cluster.create_group().await;
            cluster.propose(first_leader, "one");
            cluster.wait_for_entries(&cluster.ids(), 1).await;
            for peer in peers {
                cluster.net.disconnect(node(absent), node(*peer));
            }
            tokio::time::sleep(ALL_TIMERS).await;
            let leader = cluster.wait_for_any_leader(GROUP, &cluster.ids()).await;
            for peer in peers.iter().rev() {
                cluster.net.connect(node(absent), node(*peer));
                tokio::time::sleep(ALL_TIMERS).await;
            }
            let term = if node(absent) == first_leader { 2 } else { 1 };
            let role = cluster.host(leader).role(GROUP);
            assert_eq!(role, Some(Role::Leader { term }), "{detection:?}: {absent}, {peers:?}");
            cluster.propose(leader, "two");
            cluster.wait_for_entries(&cluster.ids(), 2).await;
        }
    }
}

/// The followers notice a silent leader at different times.
#[tokio::test(start_paused = true)]
async fn heartbeat_group_elects_as_soon_as_majority_has_lost_leader() {
    let mut cluster = Cluster::new(3);
    cluster.detection = FailureDetection::Heartbeats;
    let leader = cluster.create_group().await;
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.net.disconnect(leader, node(2));
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.net.disconnect(leader, node(3));
    let started_at = Instant::now();
    let leader = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
    assert!(started_at.elapsed() < Duration::from_millis(100), "{:?}", started_at.elapsed());
    assert_eq!(cluster.wait_for_leader(leader).await, 2);
}

#[tokio::test(start_paused = true)]
async fn heartbeat_group_replaces_stuck_leader_on_connected_node() {
    let mut cluster = Cluster::new(3);
    cluster.detection = FailureDetection::Heartbeats;
    let leader = cluster.create_group().await;
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.net.mute(leader);
    cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
}

#[tokio::test(start_paused = true)]
async fn heartbeat_group_confirms_its_leader_but_commits_nothing_on_stalled_disks() {
    let mut cluster = Cluster::new(3);
    cluster.detection = FailureDetection::Heartbeats;
    let leader = cluster.create_group().await;
    let term = cluster.wait_for_leader(leader).await;
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let committed = cluster.host(leader).read_index(GROUP).await.unwrap();
    let stall = |is_stalled| {
        for number in [2, 3] {
            cluster.nodes[&node(number)].log.set_stalled(is_stalled);
        }
    };
    stall(true);
    cluster.propose(leader, "two");
    for _ in 0..20 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.host(leader).read_index(GROUP).await.unwrap(), committed);
    }
    stall(false);
    cluster.wait_for_entries(&cluster.ids(), 2).await;
    assert_eq!(cluster.host(leader).role(GROUP), Some(Role::Leader { term }));
}

#[tokio::test(start_paused = true)]
async fn leader_steps_down_if_its_proposal_is_refused() {
    let mut cluster = Cluster::new(3);
    cluster.detection = FailureDetection::Heartbeats;
    let leader = cluster.create_group().await;
    let term = cluster.wait_for_leader(leader).await;
    for follower in [node(2), node(3)] {
        cluster.host(follower).set_election_timer(GROUP, false).await;
        cluster.net.mute(follower);
    }
    // The leader's lease expires.
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(cluster.recorded(leader).role, Some(Role::Leader { term }));
    cluster.propose(leader, "refused");
    let has_stepped_down = |recorded: &Recorded| recorded.role != Some(Role::Leader { term });
    cluster.recorder(leader).wait_until("a change of role", has_stepped_down).await;
}
