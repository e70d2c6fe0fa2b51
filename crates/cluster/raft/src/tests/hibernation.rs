//! Hibernation of idle groups, which must be transparent to callers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::id::NodeId;

use crate::api::Role;
use crate::change::MembershipChange;
use crate::hibernation::policy::{HibernationPolicy, MAX_WAKING_LEADERS, WAKE_PERMIT_TIMEOUT};
use crate::tests::support::{Cluster, GROUP, TEST_TIMEOUT, node};

const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates a hibernating three-node group with one entry. Returns the cluster and the leader.
async fn hibernating_cluster() -> (Cluster, NodeId) {
    let mut cluster = Cluster::new(3);
    cluster.hibernate_after(IDLE_TIMEOUT);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.wait_for_hibernation(&cluster.ids()).await;
    (cluster, leader)
}

fn terms(cluster: &Cluster) -> Vec<u64> {
    let term = |id: &NodeId| cluster.host(*id).status(GROUP).unwrap().term;
    cluster.ids().iter().map(term).collect()
}

#[tokio::test(start_paused = true)]
async fn proposal_wakes_group_without_election() {
    let (cluster, leader) = hibernating_cluster().await;
    let (before, sent) = (terms(&cluster), cluster.net.messages());
    tokio::time::sleep(TEST_TIMEOUT).await;
    assert_eq!(cluster.net.messages(), sent, "a hibernating group sends no messages");
    assert_eq!(cluster.host(leader).role(GROUP), Some(Role::Leader { term: 1 }));
    for round in 2..5 {
        cluster.propose(leader, "more");
        cluster.wait_for_entries(&cluster.ids(), round).await;
        cluster.wait_for_hibernation(&cluster.ids()).await;
    }
    cluster.propose(leader, "two at");
    cluster.propose(leader, "once");
    cluster.wait_for_entries(&cluster.ids(), 6).await;
    assert_eq!(terms(&cluster), before);
    let roles = cluster.recorded(leader).roles;
    let leader_count = roles.iter().filter(|role| matches!(role, Role::Leader { .. })).count();
    assert_eq!(leader_count, 1, "{roles:?}");
}

#[tokio::test(start_paused = true)]
async fn hibernation_ends_the_sessions_to_a_member_that_is_down() {
    let (mut cluster, leader) = hibernating_cluster().await;
    cluster.kill(node(3)).await;
    cluster.propose(leader, "two");
    let instance = cluster.host(leader).group(GROUP).unwrap().wake().await.unwrap();
    let sessions = Arc::downgrade(&instance.sessions);
    drop(instance);
    cluster.wait_for_entries(&[leader, node(2)], 2).await;
    cluster.wait_for_hibernation(&[leader, node(2)]).await;
    tokio::time::sleep(IDLE_TIMEOUT).await;
    assert_eq!(sessions.strong_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn active_group_stays_awake() {
    let mut cluster = Cluster::new(3);
    cluster.hibernate_after(IDLE_TIMEOUT);
    let leader = cluster.create_group().await;
    for count in 1..30 {
        cluster.propose(leader, "again");
        cluster.wait_for_entries(&cluster.ids(), count).await;
        tokio::time::sleep(IDLE_TIMEOUT / 2).await;
        assert!(cluster.ids().iter().all(|id| !cluster.is_hibernating(*id)));
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_is_confirmed_by_a_majority_without_waking() {
    let (cluster, leader) = hibernating_cluster().await;
    let followers: Vec<_> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    assert!(cluster.host(leader).confirm_leadership(GROUP, 1).await);
    assert!(!cluster.host(leader).confirm_leadership(GROUP, 2).await);
    assert!(!cluster.host(followers[0]).confirm_leadership(GROUP, 1).await);
    assert!(cluster.ids().iter().all(|id| cluster.is_hibernating(*id)));
    for follower in followers {
        cluster.host(follower).group(GROUP).unwrap().advance_term(2).await.unwrap();
    }
    assert!(!cluster.host(leader).confirm_leadership(GROUP, 1).await);
}

#[tokio::test(start_paused = true)]
async fn status_does_not_wake_group() {
    let (cluster, leader) = hibernating_cluster().await;
    for id in cluster.ids() {
        let status = cluster.host(id).status(GROUP).unwrap();
        assert!(status.is_hibernating && !status.is_changing, "{status:?}");
        assert_eq!((status.leader, status.term), (Some(leader), 1));
        let last = status.last;
        assert!(last.is_some());
        assert_eq!((status.committed, status.applied), (last, last));
        assert_eq!(status.members.len(), 3);
        let matched = status.members.iter().filter(|member| member.matched == last).count();
        assert_eq!(matched, if id == leader { 3 } else { 0 });
    }
    cluster.wait_for_hibernation(&cluster.ids()).await;
}

#[tokio::test(start_paused = true)]
async fn hibernating_group_fails_over() {
    let (mut cluster, leader) = hibernating_cluster().await;
    cluster.kill(leader).await;
    let successor = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
    cluster.propose(successor, "two");
    cluster.wait_for_entries(&[node(2), node(3)], 2).await;
    cluster.wait_for_hibernation(&[node(2), node(3)]).await;
    // The old leader must catch up although the group is idle when it restarts.
    cluster.restart(leader, &BTreeSet::from([GROUP])).await;
    cluster.wait_for_entries(&cluster.ids(), 2).await;
    assert_eq!(cluster.host(leader).status(GROUP).unwrap().leader, Some(successor));
    cluster.wait_for_hibernation(&cluster.ids()).await;
}

#[tokio::test(start_paused = true)]
async fn up_to_date_member_restart_does_not_wake_group() {
    let (mut cluster, leader) = hibernating_cluster().await;
    for victim in [node(2), node(3)] {
        cluster.kill(victim).await;
        cluster.restart(victim, &BTreeSet::from([GROUP])).await;
        let wait = async {
            while cluster.host(victim).status(GROUP).unwrap().leader != Some(leader) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, wait).await.unwrap();
        assert!(cluster.ids().iter().all(|id| cluster.is_hibernating(*id)));
        assert_eq!(cluster.recorded(victim).entries.len(), 1, "the committed entry is recovered");
    }
    cluster.propose(leader, "two");
    cluster.wait_for_entries(&cluster.ids(), 2).await;
    assert_eq!(terms(&cluster), [1, 1, 1]);
}

/// Creates a group in which nodes 1 and 2 hibernate with two entries applied. Node 3 has the second
/// entry, but `inject_fault` runs before it learns of the commit. Returns the cluster, the leader
/// and node 3.
async fn cluster_with_stale_commit(
    inject_fault: impl Fn(&Cluster, NodeId, NodeId),
) -> (Cluster, NodeId, NodeId) {
    let (cluster, leader) = hibernating_cluster().await;
    let (other, lagging) = (node(2), node(3));
    let before = cluster.host(leader).status(GROUP).unwrap().last;
    let is_replicated = || {
        let members = cluster.host(leader).status(GROUP).unwrap().members;
        members.iter().any(|member| member.node == lagging && member.matched > before)
    };
    for log in [leader, other].map(|id| &cluster.nodes[&id].log) {
        log.set_stalled(true);
    }
    cluster.propose(leader, "two");
    let wait = async {
        while !is_replicated() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait).await.unwrap();
    inject_fault(&cluster, leader, lagging);
    for log in [leader, other].map(|id| &cluster.nodes[&id].log) {
        log.set_stalled(false);
    }
    cluster.wait_for_entries(&[leader, other], 2).await;
    assert_eq!(cluster.recorded(lagging).entries.len(), 1);
    cluster.wait_for_hibernation(&[leader, other]).await;
    assert!(is_replicated());
    (cluster, leader, lagging)
}

/// The member has all entries but was disconnected before the last commit. It learns the commit
/// index on reconnect, although the leader is hibernating.
#[tokio::test(start_paused = true)]
async fn reconnected_member_learns_commit_index() {
    let disconnect = |cluster: &Cluster, leader, lagging| cluster.net.disconnect(leader, lagging);
    let (cluster, leader, lagging) = cluster_with_stale_commit(disconnect).await;
    cluster.wait_for_hibernation(&[lagging]).await;
    assert_eq!(cluster.recorded(lagging).entries.len(), 1);
    cluster.net.connect(leader, lagging);
    cluster.wait_for_entries(&cluster.ids(), 2).await;
    cluster.wait_for_hibernation(&cluster.ids()).await;
    assert_eq!(terms(&cluster), [1, 1, 1]);
}

/// The removed node still considers itself a member and keeps probing.
#[tokio::test(start_paused = true)]
async fn removed_member_does_not_wake_group() {
    let (mut cluster, leader) = hibernating_cluster().await;
    let (successor, removed) = (node(2), node(3));
    cluster.kill(removed).await;
    cluster.host(leader).change(GROUP, MembershipChange::Remove(removed)).await.unwrap();
    cluster.host(leader).transfer_leadership(GROUP, successor).await.unwrap();
    cluster.wait_for_leader(successor).await;
    cluster.propose(successor, "two");
    cluster.wait_for_entries(&[leader, successor], 2).await;
    cluster.wait_for_hibernation(&[leader, successor]).await;
    cluster.restart(removed, &BTreeSet::from([GROUP])).await;
    let requests = cluster.net.requests();
    let hibernations = || [leader, successor].map(|id| cluster.host(id).hibernation_stats().1);
    let before = hibernations();
    tokio::time::sleep(TEST_TIMEOUT).await;
    assert!(cluster.net.requests() > requests + 10, "the removed node keeps probing");
    assert_eq!(hibernations(), before);
    assert!(cluster.is_hibernating(leader) && cluster.is_hibernating(successor));
}

#[tokio::test(start_paused = true)]
async fn full_restart_elects_leader() {
    let (mut cluster, _) = hibernating_cluster().await;
    let ids = cluster.ids();
    for id in &ids {
        cluster.kill(*id).await;
    }
    for id in &ids {
        cluster.restart(*id, &BTreeSet::from([GROUP])).await;
    }
    let leader = cluster.wait_for_any_leader(GROUP, &ids).await;
    cluster.propose(leader, "two");
    cluster.wait_for_entries(&ids, 2).await;
    assert!(
        terms(&cluster).iter().all(|term| *term > 1),
        "a restarted leader must not resume its term"
    );
    cluster.wait_for_hibernation(&ids).await;
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_steps_down_without_waking() {
    let (cluster, leader) = hibernating_cluster().await;
    cluster.net.disconnect(leader, node(2));
    cluster.net.disconnect(leader, node(3));
    assert!(cluster.host(leader).propose(GROUP, Bytes::from("no")).is_err());
    assert!(cluster.is_hibernating(leader), "stepping down does not wake the group");
    let successor = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
    cluster.propose(successor, "two");
    cluster.wait_for_entries(&[node(2), node(3)], 2).await;
    cluster.net.connect(leader, node(2));
    cluster.net.connect(leader, node(3));
    cluster.wait_for_entries(&cluster.ids(), 2).await;
    cluster.wait_for_hibernation(&cluster.ids()).await;
}

#[tokio::test(start_paused = true)]
async fn hibernating_group_recovers_from_full_partition() {
    let (cluster, leader) = hibernating_cluster().await;
    for (left, right) in [(1, 2), (1, 3), (2, 3)] {
        cluster.net.disconnect(node(left), node(right));
    }
    tokio::time::sleep(TEST_TIMEOUT).await;
    assert!(cluster.ids().iter().all(|id| cluster.is_hibernating(*id)));
    cluster.net.connect(node(2), node(3));
    let successor = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
    cluster.net.connect(leader, successor);
    cluster.propose(successor, "two");
    cluster.wait_for_entries(&cluster.ids(), 2).await;
}

#[tokio::test(start_paused = true)]
async fn stopped_hibernating_leader_is_replaced() {
    let (cluster, leader) = hibernating_cluster().await;
    cluster.host(leader).stop(GROUP).await;
    let successor = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
    cluster.propose(successor, "two");
    cluster.wait_for_entries(&[node(2), node(3)], 2).await;
}

#[tokio::test(start_paused = true)]
async fn hibernating_group_supports_leader_operations() {
    let (cluster, leader) = hibernating_cluster().await;
    cluster.host(leader).transfer_leadership(GROUP, node(2)).await.unwrap();
    cluster.wait_for_leader(node(2)).await;
    cluster.wait_for_hibernation(&cluster.ids()).await;
    assert!(cluster.host(node(2)).read_index(GROUP).await.is_ok());
    cluster.wait_for_hibernation(&cluster.ids()).await;
    cluster.host(node(2)).change(GROUP, MembershipChange::Remove(node(3))).await.unwrap();
    cluster.wait_for_hibernation(&[node(1), node(2)]).await;
    assert_eq!(cluster.host(node(1)).status(GROUP).unwrap().members.len(), 2);
    cluster.host(node(2)).take_snapshot(GROUP).await.unwrap();
    cluster.host(node(2)).delete(GROUP).await;
    assert_eq!(cluster.host(node(2)).status(GROUP), None);
}

/// openraft accepts leader operations only after a majority has acknowledged the woken leader.
#[tokio::test(start_paused = true)]
async fn membership_change_after_wake_tolerates_latency() {
    let (cluster, leader) = hibernating_cluster().await;
    cluster.net.delay(Duration::from_millis(20));
    let removed = node(3);
    cluster.host(leader).change(GROUP, MembershipChange::Remove(removed)).await.unwrap();
    cluster.wait_for_hibernation(&[leader, node(2)]).await;
    cluster.host(leader).change(GROUP, MembershipChange::AddLearner(removed)).await.unwrap();
    cluster.wait_for_hibernation(&cluster.ids()).await;
    cluster.host(leader).change(GROUP, MembershipChange::Promote(removed)).await.unwrap();
    cluster.wait_for_hibernation(&cluster.ids()).await;
    cluster.host(leader).transfer_leadership(GROUP, removed).await.unwrap();
    cluster.wait_for_leader(removed).await;
}

/// The member was disconnected before its promotion, so it still considers itself a learner.
#[tokio::test(start_paused = true)]
async fn reconnected_learner_learns_of_its_promotion() {
    let (cluster, leader) = hibernating_cluster().await;
    let (host, learner) = (cluster.host(leader), node(3));
    host.change(GROUP, MembershipChange::Remove(learner)).await.unwrap();
    host.change(GROUP, MembershipChange::AddLearner(learner)).await.unwrap();
    cluster.wait_for_hibernation(&cluster.ids()).await;
    cluster.net.disconnect(leader, learner);
    host.change(GROUP, MembershipChange::Promote(learner)).await.unwrap();
    cluster.propose(leader, "two");
    cluster.wait_for_entries(&[leader, node(2)], 2).await;
    cluster.wait_for_hibernation(&cluster.ids()).await;
    cluster.net.connect(leader, learner);
    cluster.wait_for_entries(&cluster.ids(), 2).await;
    assert_eq!(terms(&cluster), [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn unsynced_entry_prevents_hibernation() {
    let mut cluster = Cluster::new(3);
    cluster.hibernate_after(IDLE_TIMEOUT);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    // The followers commit the entry while the leader's disk is stalled.
    cluster.nodes[&leader].log.set_stalled(true);
    cluster.propose(leader, "two");
    cluster.wait_for_entries(&cluster.ids(), 2).await;
    tokio::time::sleep(IDLE_TIMEOUT * 5).await;
    assert!(!cluster.is_hibernating(leader));
    cluster.nodes[&leader].log.set_stalled(false);
    cluster.wait_for_hibernation(&cluster.ids()).await;
}

#[tokio::test(start_paused = true)]
async fn awake_limit_keeps_most_recently_used_groups() {
    let mut cluster = Cluster::new(1);
    let idle_timeout = Duration::from_hours(1);
    cluster.hibernation =
        HibernationPolicy { idle_timeout: Some(idle_timeout), max_awake: 3, max_bytes: u64::MAX };
    cluster.restart_hosts();
    let groups: Vec<_> = (100..108).map(crate::group::GroupId).collect();
    cluster.groups(&groups).await;
    let host = cluster.host(node(1));
    let awake = || -> Vec<_> {
        let is_awake =
            |group: &&crate::group::GroupId| !host.status(**group).unwrap().is_hibernating;
        groups.iter().filter(is_awake).copied().collect()
    };
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(awake().len(), 3);
    for group in &groups[..3] {
        host.propose(*group, Bytes::from("used")).unwrap();
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(awake(), groups[..3]);
}

#[tokio::test(start_paused = true)]
async fn leaders_wake_in_limited_numbers_and_slow_ones_give_way() {
    let mut cluster = Cluster::new(3);
    cluster.hibernate_after(IDLE_TIMEOUT);
    let mut groups: Vec<_> =
        (100..).map(crate::group::GroupId).take(3 * MAX_WAKING_LEADERS).collect();
    cluster.groups(&groups).await;
    tokio::time::sleep(IDLE_TIMEOUT * 3).await;
    let awake_followers = || {
        let status = |group: &crate::group::GroupId| cluster.host(node(2)).status(*group).unwrap();
        groups.iter().filter(|group| !status(group).is_hibernating).count()
    };
    assert_eq!(awake_followers(), 0);
    // Requests arrive within the timeout, and their responses after it.
    let delay = WAKE_PERMIT_TIMEOUT * 4 / 5;
    cluster.net.delay(delay);
    for group in &groups {
        cluster.host(node(1)).propose(*group, Bytes::from("wake")).unwrap();
    }
    tokio::time::sleep(delay + WAKE_PERMIT_TIMEOUT / 10).await;
    assert_eq!(awake_followers(), MAX_WAKING_LEADERS);
    tokio::time::sleep(WAKE_PERMIT_TIMEOUT).await;
    assert_eq!(awake_followers(), 2 * MAX_WAKING_LEADERS);
    let last = groups.pop().unwrap();
    let deleted =
        tokio::time::timeout(WAKE_PERMIT_TIMEOUT / 100, cluster.host(node(1)).delete(last));
    deleted.await.expect("stopping a group does not wait for a permit");
    for group in &groups {
        let member = &cluster.nodes[&node(1)].recorders[group];
        member.wait_until("commit", |recorded| recorded.entries.len() == 1).await;
    }
}

/// Responses can arrive before the leader has finished waking.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frequent_hibernation_loses_no_responses() {
    let mut cluster = Cluster::new(3);
    cluster.hibernate_after(Duration::from_millis(20));
    let groups: Vec<_> = (100..140).map(crate::group::GroupId).collect();
    cluster.groups(&groups).await;
    for round in 1..=12 {
        for group in &groups {
            cluster.host(node(1)).propose(*group, Bytes::from("again")).unwrap();
        }
        for group in &groups {
            let member = &cluster.nodes[&node(1)].recorders[group];
            member.wait_until("commit", |recorded| recorded.entries.len() >= round).await;
        }
        let is_awake = |group| !cluster.host(node(1)).status(group).unwrap().is_hibernating;
        while groups.iter().any(|group| is_awake(*group)) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

/// An unreadable record fails the leader's replica; the other members continue.
#[tokio::test(start_paused = true)]
async fn leader_that_fails_to_wake_is_replaced() {
    let (cluster, leader) = hibernating_cluster().await;
    cluster.host(leader).take_snapshot(GROUP).await.unwrap();
    cluster.wait_for_hibernation(&cluster.ids()).await;
    cluster.nodes[&leader].log.set_unreadable(true);
    cluster.propose(leader, "never replicated");
    let successor = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
    cluster.propose(successor, "two");
    cluster.wait_for_entries(&[node(2), node(3)], 2).await;
    let failed = cluster.host(leader).status(GROUP).unwrap();
    assert!(failed.has_failed && failed.members.len() == 3, "{failed:?}");
    assert!(!matches!(failed.role, Role::Leader { .. }), "{failed:?}");
    assert!(!cluster.host(successor).status(GROUP).unwrap().has_failed);
}

/// A node that was paused can miss an election without ever seeing its majority lost.
#[tokio::test(start_paused = true)]
async fn hibernating_leader_learns_of_a_later_term_from_a_probe() {
    let (mut cluster, leader) = hibernating_cluster().await;
    let follower = cluster.host(node(2));
    follower.group(GROUP).unwrap().advance_term(5).await.unwrap();
    cluster.kill(node(3)).await;
    cluster.net.disconnect(node(2), node(3));
    let has_new_leader = || {
        let role = |id| cluster.host(id).role(GROUP);
        [leader, node(2)]
            .map(role)
            .iter()
            .any(|role| matches!(role, Some(Role::Leader { term: 6.. })))
    };
    let elected = async {
        while !has_new_leader() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(5), elected).await.expect("no leader was elected");
}
