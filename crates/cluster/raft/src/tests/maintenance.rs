//! Snapshots, lagging members, membership changes and leadership transfer.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::id::NodeId;
use tokio::time::Instant;

use crate::api::{BodyRecord, Role};
use crate::change::MembershipChange;
use crate::group::GroupId;
use crate::rpc::Request;
use crate::tests::support::{Cluster, GROUP, Recorded, digest, node};
use crate::types::{VoteRequest, vote};

fn groups() -> BTreeSet<GroupId> {
    BTreeSet::from([GROUP])
}

/// Returns a test payload; every 40th is large.
fn payload(number: usize) -> Bytes {
    let length = if number % 40 == 7 { 1_500_000 } else { 20 + number % 200 };
    let mut payload = vec![u8::try_from(number % 251).unwrap(); length];
    payload[..8].copy_from_slice(&(number as u64).to_le_bytes());
    Bytes::from(payload)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_purges_log_and_is_restored_on_restart() {
    let mut cluster = Cluster::new(3);
    cluster.minimize_retention();
    let leader = cluster.create_group().await;
    (0..50).for_each(|number| cluster.propose(leader, payload(number)));
    cluster.wait_for_entries(&cluster.ids(), 50).await;
    cluster.host(node(2)).take_snapshot(GROUP).await.unwrap();
    cluster.recorder(node(2)).wait_until("log purge", |recorded| recorded.purged > 0).await;
    let status = cluster.host(node(2)).status(GROUP).unwrap();
    assert_eq!(status.snapshot, status.applied);
    assert_eq!(status.purged.map(|purged| purged + 1), status.snapshot);
    (50..60).for_each(|number| cluster.propose(leader, payload(number)));
    cluster.wait_for_entries(&cluster.ids(), 60).await;
    let before = cluster.recorded(node(2));
    cluster.kill(node(2)).await;
    cluster.restart(node(2), &groups()).await;
    let after = cluster
        .recorder(node(2))
        .wait_until("recovery", |recorded| recorded.entries.len() == 60)
        .await;
    assert_eq!(before.entries, after.entries);
    assert_eq!(after.installs, 1);
    // The purged entries remain at their positions as body records.
    for (index, position) in &before.positions {
        assert_eq!(after.positions.get(index), Some(position));
    }
    assert!(after.purged > 0);
    // The log still accepts entries.
    cluster.propose(leader, "more");
    cluster.wait_for_entries(&cluster.ids(), 61).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_member_receives_snapshot_and_bodies() {
    let mut cluster = Cluster::new(3);
    cluster.minimize_retention();
    let leader = cluster.create_group().await;
    (0..10).for_each(|number| cluster.propose(leader, payload(number)));
    cluster.wait_for_entries(&cluster.ids(), 10).await;
    cluster.kill(node(3)).await;
    (10..100).for_each(|number| cluster.propose(leader, payload(number)));
    cluster.wait_for_entries(&[leader, node(2)], 100).await;
    cluster.host(leader).take_snapshot(GROUP).await.unwrap();
    cluster.recorder(leader).wait_until("log purge", |recorded| recorded.purged > 90).await;
    (100..110).for_each(|number| cluster.propose(leader, payload(number)));
    cluster.restart(node(3), &groups()).await;
    cluster.wait_for_entries(&cluster.ids(), 110).await;
    let recorded = cluster.recorded(node(3));
    assert_eq!(recorded.installs, 1);
    let standalone =
        recorded.bodies.iter().filter(|body| matches!(body, BodyRecord::Standalone { .. })).count();
    assert_eq!(standalone, 90, "only the missed bodies are sent");
    check_bodies(&cluster, &recorded).await;
    // The received snapshot and bodies survive a restart.
    cluster.kill(node(3)).await;
    cluster.restart(node(3), &groups()).await;
    let restarted = cluster
        .recorder(node(3))
        .wait_until("recovery", |recorded| recorded.entries.len() == 110)
        .await;
    assert_eq!(restarted.entries, recorded.entries);
    assert_eq!(restarted.positions, recorded.positions);
    check_bodies(&cluster, &restarted).await;
}

#[tokio::test(start_paused = true)]
async fn catch_up_survives_crash_after_any_write_and_leader_change() {
    for writes in 0.. {
        let mut cluster = Cluster::new(3);
        cluster.minimize_retention();
        let leader = cluster.create_group().await;
        // Node 3 has a snapshot, purged entries and log entries when it stops.
        for count in 1..=12 {
            cluster.propose(leader, format!("body {count}"));
            cluster.wait_for_entries(&cluster.ids(), count).await;
            match count {
                4 => cluster.host(node(3)).take_snapshot(GROUP).await.unwrap(),
                7 => cluster.kill(node(3)).await,
                _ => {}
            }
        }
        for id in cluster.ids() {
            cluster.host(id).take_snapshot(GROUP).await.unwrap();
            cluster.recorder(id).wait_until("log purge", |recorded| recorded.purged > 10).await;
        }
        let journal = cluster.crashed_journal(node(3));
        journal.stop_after(writes);
        cluster.restart(node(3), &groups()).await;
        // The paused clock advances only when every task is waiting.
        tokio::time::sleep(Duration::from_secs(10)).await;
        cluster.kill(node(3)).await;
        cluster.kill(leader).await;
        cluster.restart(node(3), &groups()).await;
        let leader = cluster.wait_for_any_leader(GROUP, &cluster.ids()).await;
        cluster.propose(leader, "more");
        cluster.wait_for_entries(&cluster.ids(), 13).await;
        check_bodies(&cluster, &cluster.recorded(node(3))).await;
        if !journal.has_stopped() {
            assert!(writes > 8, "five bodies, the snapshot and the purge were written");
            break;
        }
    }
}

/// Asserts that every body on node 3 matches the proposed payload.
async fn check_bodies(cluster: &Cluster, recorded: &Recorded) {
    let log = cluster.host(node(3)).shared.group(GROUP).unwrap().log.clone();
    for (index, entry) in &recorded.entries {
        let position = recorded.positions[index];
        let read = log.read_payloads(vec![position]).await.unwrap().pop().unwrap();
        assert_eq!(&digest(&read.unwrap()), entry, "entry {index}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_growth_triggers_snapshot() {
    let mut cluster = Cluster::new(3);
    cluster.minimize_retention();
    cluster.snapshot_entries = 100;
    cluster.restart_hosts();
    let leader = cluster.create_group().await;
    (0..1000).for_each(|number| cluster.propose(leader, format!("{number}")));
    cluster.wait_for_entries(&cluster.ids(), 1000).await;
    for id in cluster.ids() {
        cluster.recorder(id).wait_until("log purge", |recorded| recorded.purged > 50).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_is_replaced_by_promoted_learner() {
    let mut cluster = Cluster::new(4);
    cluster.minimize_retention();
    let initial = [node(1), node(2), node(3)];
    for id in initial {
        cluster.start(id, GROUP).await;
    }
    cluster.host(node(1)).initialise(GROUP, &initial).await.unwrap();
    cluster.wait_for_leader(node(1)).await;
    (0..60).for_each(|number| cluster.propose(node(1), payload(number)));
    cluster.wait_for_entries(&initial, 60).await;
    cluster.host(node(1)).take_snapshot(GROUP).await.unwrap();
    cluster.recorder(node(1)).wait_until("log purge", |recorded| recorded.purged > 50).await;
    cluster.start(node(4), GROUP).await;
    let host = cluster.host(node(1)).clone();
    host.change(GROUP, MembershipChange::AddLearner(node(4))).await.unwrap();
    cluster.wait_for_entries(&cluster.ids(), 60).await;
    host.change(GROUP, MembershipChange::Promote(node(4))).await.unwrap();
    host.change(GROUP, MembershipChange::Remove(node(3))).await.unwrap();
    let remaining = [node(1), node(2), node(4)];
    for id in remaining {
        cluster
            .recorder(id)
            .wait_until("membership change", |recorded| recorded.voters == remaining)
            .await;
    }
    let status = host.status(GROUP).unwrap();
    assert!(!status.is_changing);
    let members: Vec<_> = status.members.iter().map(|member| member.node).collect();
    assert_eq!(members, remaining);
    cluster.propose(node(1), "more");
    cluster.wait_for_entries(&remaining, 61).await;
    // The new member can lead.
    cluster.kill(node(1)).await;
    let new_leader = cluster.wait_for_any_leader(GROUP, &[node(2), node(4)]).await;
    cluster.propose(new_leader, "and more");
    cluster.wait_for_entries(&[node(2), node(4)], 62).await;
}

/// A sole voter can commit a change before openraft next publishes its metrics. The race needs a
/// second thread, so the test repeats the change.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn status_reflects_a_membership_change_when_the_call_returns() {
    let mut cluster = Cluster::new(1);
    let leader = cluster.create_group().await;
    let host = cluster.host(leader).clone();
    // A task on a worker thread is resumed sooner than the test's own thread.
    let changes = tokio::spawn(async move {
        for round in 0..300 {
            for (change, size) in
                [(MembershipChange::AddLearner(node(2)), 2), (MembershipChange::Remove(node(2)), 1)]
            {
                host.change(GROUP, change).await.unwrap();
                let status = host.status(GROUP).unwrap();
                assert_eq!((status.members.len(), status.is_changing), (size, false), "{round}");
            }
        }
    });
    changes.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_transfer_keeps_entries() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    (0..100).for_each(|number| cluster.propose(leader, payload(number)));
    cluster.host(leader).transfer_leadership(GROUP, node(3)).await.unwrap();
    assert!(cluster.host(leader).propose(GROUP, Bytes::from("no")).is_err());
    cluster.wait_for_leader(node(3)).await;
    cluster.propose(node(3), "more");
    cluster.wait_for_entries(&cluster.ids(), 101).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_accepts_proposals_after_failed_transfer() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.kill(node(3)).await;
    assert!(cluster.host(leader).transfer_leadership(GROUP, node(3)).await.is_err());
    let has_left_term =
        |recorded: &Recorded| !matches!(recorded.role, Some(Role::Leader { term: 1 }));
    cluster.recorder(leader).wait_until("the end of term 1", has_left_term).await;
    let new_leader = cluster.wait_for_any_leader(GROUP, &[leader, node(2)]).await;
    cluster.propose(new_leader, "more");
    cluster.wait_for_entries(&[leader, node(2)], 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_index_requires_leader_with_majority() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    (0..10).for_each(|number| cluster.propose(leader, payload(number)));
    let index = cluster.host(leader).read_index(GROUP).await.unwrap();
    assert!(cluster.recorded(leader).last >= Some(index));
    let last = cluster.host(leader).status(GROUP).unwrap().last.unwrap();
    let proposals = cluster.host(leader).proposals_after(GROUP, last - 2).await.unwrap();
    assert_eq!(proposals, [payload(8), payload(9)]);
    assert!(cluster.host(node(2)).read_index(GROUP).await.is_err());
    cluster.net.disconnect(leader, node(2));
    cluster.net.disconnect(leader, node(3));
    assert!(cluster.host(leader).read_index(GROUP).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn journal_failure_is_reported_to_state_machine() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.nodes[&node(2)].log.set_stalled(true);
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&[leader, node(3)], 1).await;
    drop(cluster.nodes[&node(2)].log.crash());
    cluster
        .recorder(node(2))
        .wait_until("group failure", |recorded| recorded.failed.is_some())
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_leader_is_replaced() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.nodes[&leader].log.set_stalled(true);
    cluster.propose(leader, "two");
    drop(cluster.nodes[&leader].log.crash());
    cluster
        .recorder(leader)
        .wait_until("group failure", |recorded| recorded.failed.is_some())
        .await;
    // The failed leader is still connected and may have the longest log.
    let others: Vec<NodeId> = cluster.ids().into_iter().filter(|node| *node != leader).collect();
    let new_leader = cluster.wait_for_any_leader(GROUP, &others).await;
    cluster.propose(new_leader, "three");
    assert!(!matches!(cluster.host(leader).role(GROUP), Some(Role::Leader { .. })));
}

#[tokio::test(start_paused = true)]
async fn close_releases_journal_promptly() {
    // Close the leader's host after it has lost zero, one or both followers.
    for lost in 0..=2 {
        let mut cluster = Cluster::new(3);
        let leader = cluster.create_group().await;
        cluster.propose(leader, "one");
        cluster.wait_for_entries(&cluster.ids(), 1).await;
        cluster.net.delay(Duration::from_millis(10));
        for number in 0..lost {
            cluster.kill(node(3 - number)).await;
        }
        if lost == 0 {
            // Put a probe and an election in flight.
            cluster.host(leader).stop(GROUP).await;
            cluster.start(leader, GROUP).await;
            cluster.host(leader).campaign(GROUP).await.unwrap();
        }
        // Leave a request waiting for a group that is never started.
        let request = VoteRequest::new(vote(1, 2, false), None);
        let request = Request::Vote { group: GroupId(1), request };
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let reply = Box::new(move |bytes| drop(sender.send(bytes)));
        cluster.host(leader).on_request(node(2), request.encode(), reply);
        tokio::task::yield_now().await;
        let started_at = Instant::now();
        let log = cluster.close(leader).await;
        assert!(receiver.await.is_err());
        // Only messages already in flight may delay the release.
        while Arc::strong_count(&log) > 1 {
            assert!(started_at.elapsed() <= Duration::from_millis(20), "with {lost} lost");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

/// Chunks stay in memory until they are synced, so the sender must wait for the disk.
#[tokio::test(start_paused = true)]
async fn stalled_disk_throttles_snapshot_transfer() {
    let mut cluster = Cluster::new(3);
    cluster.minimize_retention();
    let leader = cluster.create_group().await;
    cluster.wait_for_entries(&cluster.ids(), 0).await;
    cluster.kill(node(3)).await;
    let body = Bytes::from(vec![7; 1 << 20]);
    (0..12).for_each(|_| cluster.propose(leader, body.clone()));
    cluster.wait_for_entries(&[leader, node(2)], 12).await;
    cluster.host(leader).take_snapshot(GROUP).await.unwrap();
    cluster.recorder(leader).wait_until("log purge", |recorded| recorded.purged > 10).await;
    cluster.crashed_journal(node(3)).set_stalled(true);
    cluster.restart(node(3), &groups()).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    let unsynced = cluster.nodes[&node(3)].log.unsynced_bytes();
    assert!((1 << 20..4 << 20).contains(&unsynced), "{unsynced} bytes");
    cluster.nodes[&node(3)].log.set_stalled(false);
    cluster.wait_for_entries(&cluster.ids(), 12).await;
}

#[tokio::test(start_paused = true)]
async fn requests_for_unknown_groups_do_not_leak_waiters() {
    let cluster = Cluster::new(2);
    let shared = &cluster.host(node(1)).shared;
    for number in 500..600 {
        let request = Request::Vote {
            group: GroupId(number),
            request: VoteRequest::new(vote(1, 2, false), None),
        };
        cluster.host(node(1)).on_request(node(2), request.encode(), Box::new(|_| ()));
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(shared.start_waiters.lock().len(), 100);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(shared.start_waiters.lock().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn idle_group_transfers_leadership_to_restarted_follower() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.kill(node(3)).await;
    cluster.restart(node(3), &BTreeSet::from([GROUP])).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.host(leader).transfer_leadership(GROUP, node(3)).await.unwrap();
    cluster.wait_for_leader(node(3)).await;
}

/// The caller drops the transfer future, and the target never takes over.
#[tokio::test(start_paused = true)]
async fn group_recovers_from_cancelled_transfer_to_stalled_node() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.nodes[&node(2)].log.set_stalled(true);
    let host = cluster.host(leader).clone();
    let transfer = host.transfer_leadership(GROUP, node(2));
    let cancelled = tokio::time::timeout(Duration::from_millis(100), transfer).await;
    assert!(cancelled.is_err(), "{cancelled:?}");
    let successor = cluster.wait_for_any_leader(GROUP, &[leader, node(3)]).await;
    cluster.propose(successor, "two");
    cluster.wait_for_entries(&[leader, node(3)], 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_voter_change_is_completed() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    let mut removed = cluster.ids();
    removed.retain(|id| *id != leader);
    let instance = cluster.host(leader).group(GROUP).unwrap().wake().await.unwrap();
    let change = openraft::ChangeMembers::RemoveVoters(removed.iter().map(|id| id.0).collect());
    // A change of two voters needs a joint membership. One poll proposes only that.
    let first_step = instance.raft.change_membership(change, false);
    drop(futures_util::FutureExt::now_or_never(first_step));
    cluster
        .recorder(leader)
        .wait_until("uniform membership", |recorded| recorded.voters == [leader])
        .await;
}

#[tokio::test(start_paused = true)]
async fn promotion_needs_a_majority_of_the_old_voters() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    let mut others = cluster.ids();
    others.retain(|id| *id != leader);
    cluster.host(leader).change(GROUP, MembershipChange::Demote(others[0])).await.unwrap();
    cluster.nodes[&others[1]].log.set_stalled(true);
    let promotion = cluster.host(leader).change(GROUP, MembershipChange::Promote(others[0]));
    let mut promotion = std::pin::pin!(promotion);
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut promotion).await.is_err());
    cluster.nodes[&others[1]].log.set_stalled(false);
    promotion.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn new_leader_commits_although_it_cannot_read_entries_that_the_followers_have() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    (0..3).for_each(|number| cluster.propose(leader, payload(number)));
    cluster.wait_for_entries(&cluster.ids(), 3).await;
    // The restart empties the entry cache.
    cluster.nodes[&node(3)].log.sync();
    cluster.kill(node(3)).await;
    cluster.restart(node(3), &groups()).await;
    cluster.propose(leader, "after the restart");
    cluster.wait_for_entries(&cluster.ids(), 4).await;
    cluster.nodes[&node(3)].log.set_unreadable(true);
    cluster.host(leader).transfer_leadership(GROUP, node(3)).await.unwrap();
    cluster.wait_for_leader(node(3)).await;
    cluster.propose(node(3), "more");
    cluster.wait_for_entries(&cluster.ids(), 5).await;
}

#[tokio::test(start_paused = true)]
async fn hibernating_members_give_up_their_logs_when_space_is_short() {
    let mut cluster = Cluster::new(3);
    cluster.hibernate_after(Duration::from_secs(2));
    let leader = cluster.create_group().await;
    (0..10).for_each(|number| cluster.propose(leader, payload(number)));
    cluster.wait_for_entries(&cluster.ids(), 10).await;
    cluster.wait_for_hibernation(&cluster.ids()).await;
    for id in cluster.ids() {
        assert_eq!(cluster.recorded(id).purged, 0, "the log is within the budget");
        cluster.host(id).set_space_short(true, true);
        cluster.recorder(id).wait_until("log purge", |recorded| recorded.purged >= 10).await;
    }
    cluster.propose(leader, "more");
    cluster.wait_for_entries(&cluster.ids(), 11).await;
}

#[tokio::test(start_paused = true)]
async fn member_that_missed_its_promotion_votes_after_the_leader_is_lost() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.create_group().await;
    let (informed, unaware) = (node(2), node(3));
    for follower in [informed, unaware] {
        cluster.host(leader).change(GROUP, MembershipChange::Demote(follower)).await.unwrap();
    }
    cluster.recorder(unaware).wait_until("one voter", |it| it.voters == [leader]).await;
    cluster.net.disconnect(leader, unaware);
    let promotion = MembershipChange::PromoteBoth(informed, unaware);
    cluster.host(leader).change(GROUP, promotion).await.unwrap();
    cluster.propose(leader, "committed");
    cluster.wait_for_entries(&[leader, informed], 1).await;

    cluster.kill(leader).await;
    cluster.wait_for_leader(informed).await;
    cluster.wait_for_entries(&[informed, unaware], 1).await;
}
