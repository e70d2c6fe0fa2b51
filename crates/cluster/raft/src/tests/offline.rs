//! Offline forced shrink to the sole surviving member.

use std::collections::BTreeSet;

use bytes::Bytes;
use journal::op::{Op, Payload, PutClass};
use model::id::Seq;

use crate::host::FailureDetection;
use crate::offline::{OfflineLog, ReplayItem};
use crate::record::RecordHeader;
use crate::recovered::RecoveredLog;
use crate::tests::support::{Cluster, GROUP, node};
use crate::types::{log_id, vote};

fn groups() -> BTreeSet<crate::group::GroupId> {
    BTreeSet::from([GROUP])
}

/// Crashes all nodes, force-shrinks the log of node 3 `rounds` times and restarts that node.
async fn check_force_shrink(snapshot_entries: u64, rounds: usize) {
    let mut cluster = Cluster::new(3);
    cluster.snapshot_entries = snapshot_entries;
    cluster.minimize_retention();
    let leader = cluster.create_group().await;
    for number in 0..50 {
        cluster.propose(leader, format!("one {number}"));
        // Commit one entry at a time so that snapshots are taken in between.
        cluster.wait_for_entries(&cluster.ids(), number + 1).await;
    }
    let before = cluster.recorded(node(3)).entries;
    for id in cluster.ids() {
        cluster.kill(id).await;
    }
    let log = cluster.crashed_journal(node(3));
    let mut markers = Vec::new();
    for round in 0..rounds {
        let offline_log =
            OfflineLog::new(GROUP.keyspace(), log.recovered(GROUP.keyspace())).unwrap();
        let (mut next, mut snapshots) = (None, 0);
        let visit = |item| {
            match item {
                ReplayItem::Snapshot(index, _) => {
                    snapshots += 1;
                    next = Some(index + 1);
                }
                ReplayItem::Entries(entries) => {
                    for entry in entries {
                        assert_eq!(entry.index, next.unwrap_or(0));
                        next = Some(entry.index + 1);
                    }
                }
            }
            Ok(())
        };
        offline_log.replay::<std::convert::Infallible>(&*log, visit).unwrap();
        assert_eq!(next, Some(offline_log.end().index + 1));
        assert_eq!(snapshots > 0, snapshot_entries < 50);
        markers.push(Bytes::from(format!("marker {round}")));
        journal::handle::JournalHandle::submit(
            &*log,
            offline_log.force_shrink(node(3), markers.last().cloned()),
        );
        log.sync();
        let reopened = OfflineLog::new(GROUP.keyspace(), log.recovered(GROUP.keyspace())).unwrap();
        assert!(reopened.end().term > offline_log.end().term, "each shrink starts a new term");
    }
    cluster.restart(node(3), &groups()).await;
    cluster.wait_for_leader(node(3)).await;
    cluster.propose(node(3), "alone");
    let total = 50 + rounds + 1;
    let recorded = cluster
        .recorder(node(3))
        .wait_until("all entries", |recorded| recorded.entries.len() == total)
        .await;
    assert_eq!(recorded.entries[..50], before);
    let rest: Vec<Bytes> =
        recorded.entries[50..].iter().map(|(_, payload)| payload.clone()).collect();
    assert_eq!(rest, [markers, vec![Bytes::from_static(b"alone")]].concat());
    assert_eq!(recorded.voters, [node(3)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_shrink_keeps_all_entries() {
    check_force_shrink(u64::MAX, 1).await;
    check_force_shrink(7, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_shrink_can_be_repeated() {
    check_force_shrink(7, 3).await;
}

#[test]
fn force_shrink_continues_after_a_snapshot_that_is_ahead_of_the_log() {
    let mut recovered = RecoveredLog::new(Seq(0));
    recovered.add_record(Seq(1), RecordHeader::Snapshot(log_id(2, 9)).encode().as_slice(), 0);
    let log = OfflineLog::new(GROUP.keyspace(), recovered.clone()).unwrap();
    for op in log.force_shrink(node(1), None) {
        if let Op::Put { seq, meta, .. } = op {
            recovered.add_record(seq, meta.as_slice(), 0);
        }
    }
    let end = OfflineLog::new(GROUP.keyspace(), recovered).unwrap().end();
    assert_eq!((end.term, end.index), (3, 10));
}

#[test]
fn empty_log_is_rejected() {
    let empty = OfflineLog::new(GROUP.keyspace(), RecoveredLog::new(Seq(0)));
    assert_eq!(empty.unwrap_err().to_string(), "the Raft log has no entries");
}

/// Restarts a sole voter that has stored a later vote of node 2.
async fn sole_voter_with_foreign_vote(detection: FailureDetection, is_committed: bool) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.detection = detection;
    let id = cluster.create_group().await;
    cluster.kill(id).await;
    let (log, keyspace) = (cluster.crashed_journal(id), GROUP.keyspace());
    let (seq, meta) = (Seq(1000), RecordHeader::Vote(vote(9, 2, is_committed)).encode());
    let (class, payload) = (PutClass::Reserved, Payload::Bytes(Bytes::new()));
    journal::handle::JournalHandle::submit(
        &*log,
        vec![Op::Put { keyspace, seq, class, meta, payload }],
    );
    log.sync();
    cluster.restart(id, &groups()).await;
    cluster
}

/// A re-added member has received only the first entries from the leader.
#[tokio::test]
async fn former_sole_voter_does_not_campaign_on_a_prefix_of_the_log() {
    let cluster = sole_voter_with_foreign_vote(FailureDetection::Supervised, true).await;
    assert!(cluster.host(node(1)).campaign(GROUP).await.is_err());
}

/// A power failure has undone a promotion on the leader, but not on the learner. The learner has
/// campaigned in vain, and its term has deposed the sole voter.
#[tokio::test]
async fn sole_voter_is_elected_after_a_learner_has_campaigned() {
    let cluster = sole_voter_with_foreign_vote(FailureDetection::Supervised, false).await;
    cluster.host(node(1)).campaign(GROUP).await.unwrap();
    cluster.wait_for_leader(node(1)).await;
}

#[tokio::test]
async fn election_timer_elects_a_sole_voter_that_may_not_campaign() {
    let cluster = sole_voter_with_foreign_vote(FailureDetection::Heartbeats, false).await;
    assert!(cluster.host(node(1)).campaign(GROUP).await.is_err());
    cluster.wait_for_leader(node(1)).await;
}
