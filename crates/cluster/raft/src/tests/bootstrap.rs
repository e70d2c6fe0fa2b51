//! Bootstrapped groups, which exchange no messages until first use.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use journal::handle::JournalHandle;
use model::id::NodeId;

use crate::api::{BoxedFuture, NotConnected, RequestError, Role, StateMachine, Transport};
use crate::bootstrap::Bootstrap;
use crate::change::MembershipChange;
use crate::host::{FailureDetection, Host, Options};
use crate::rpc::Message;
use crate::supervisor::plan::LeaderProbeReply;
use crate::tests::support::{Cluster, GROUP, MemoryJournal, Recorder, TEST_TIMEOUT, node};

const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates three nodes and bootstraps the group on the first `count`, with node 1 as leader.
async fn bootstrapped_cluster(count: u64) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.hibernate_after(IDLE_TIMEOUT);
    for number in 1..=count {
        cluster.bootstrap(node(number), true).await;
    }
    cluster
}

fn role(cluster: &Cluster, id: NodeId) -> Role {
    cluster.host(id).role(GROUP).unwrap()
}

fn voters(cluster: &Cluster, id: NodeId) -> Vec<NodeId> {
    cluster.host(id).status(GROUP).unwrap().members.iter().map(|member| member.node).collect()
}

#[tokio::test(start_paused = true)]
async fn first_member_leads_without_messages() {
    let cluster = bootstrapped_cluster(3).await;
    assert_eq!(role(&cluster, node(1)), Role::Leader { term: 1 });
    tokio::time::sleep(TEST_TIMEOUT).await;
    assert_eq!((cluster.net.messages(), cluster.net.requests()), (0, 0));
    for id in cluster.ids() {
        assert!(cluster.is_hibernating(id));
        assert_eq!(voters(&cluster, id), cluster.ids());
        assert_eq!(cluster.recorded(id).voters, cluster.ids());
        assert_eq!(cluster.host(id).status(GROUP).unwrap().leader, Some(node(1)));
    }
    cluster.propose(node(1), "one");
    cluster.propose(node(1), "two");
    cluster.wait_for_entries(&cluster.ids(), 2).await;
    assert_eq!(role(&cluster, node(1)), Role::Leader { term: 1 });
    cluster.wait_for_hibernation(&cluster.ids()).await;
}

#[tokio::test(start_paused = true)]
async fn member_that_was_down_from_the_start_is_caught_up_by_a_hibernating_leader() {
    let mut cluster = bootstrapped_cluster(2).await;
    cluster.kill(node(3)).await;
    cluster.propose(node(1), "one");
    cluster.wait_for_entries(&[node(1), node(2)], 1).await;
    cluster.wait_for_hibernation(&[node(1), node(2)]).await;
    cluster.restart(node(3), &std::collections::BTreeSet::new()).await;
    cluster.bootstrap(node(3), true).await;
    cluster.wait_for_entries(&cluster.ids(), 1).await;
}

#[tokio::test(start_paused = true)]
async fn late_member_catches_up() {
    let mut cluster = bootstrapped_cluster(2).await;
    cluster.propose(node(1), "one");
    cluster.wait_for_entries(&[node(1), node(2)], 1).await;
    cluster.bootstrap(node(3), true).await;
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.wait_for_hibernation(&cluster.ids()).await;
}

#[tokio::test(start_paused = true)]
async fn crashed_initial_leader_is_replaced() {
    let mut cluster = bootstrapped_cluster(3).await;
    cluster.kill(node(1)).await;
    let successor = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
    assert_eq!(role(&cluster, successor), Role::Leader { term: 2 });
    cluster.propose(successor, "one");
    cluster.wait_for_entries(&[node(2), node(3)], 1).await;
    // Node 1 never flushed its initial vote and membership, so it bootstraps again.
    let log = cluster.crashed_journal(node(1));
    assert!(log.recovered(GROUP.keyspace()).is_empty());
    cluster.restart(node(1), &std::collections::BTreeSet::new()).await;
    cluster.bootstrap(node(1), false).await;
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    assert_eq!(role(&cluster, node(1)), Role::Follower { term: 2, leader: Some(successor) });
}

/// The previous boot may have replicated entries that its own disk lost.
#[tokio::test(start_paused = true)]
async fn restarted_initial_leader_does_not_resume_term() {
    let mut cluster = bootstrapped_cluster(3).await;
    cluster.nodes[&node(1)].log.set_stalled(true);
    cluster.propose(node(1), "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    cluster.kill(node(1)).await;
    assert!(cluster.crashed_journal(node(1)).recovered(GROUP.keyspace()).is_empty());
    cluster.restart(node(1), &std::collections::BTreeSet::new()).await;
    cluster.bootstrap(node(1), false).await;
    assert!(cluster.host(node(1)).propose(GROUP, "no".into()).is_err());
    let successor = cluster.wait_for_any_leader(GROUP, &[node(2), node(3)]).await;
    cluster.propose(successor, "two");
    cluster.wait_for_entries(&cluster.ids(), 2).await;
}

#[tokio::test(start_paused = true)]
async fn bootstrap_records_are_flushed() {
    let mut cluster = bootstrapped_cluster(3).await;
    tokio::time::sleep(IDLE_TIMEOUT).await;
    for id in cluster.ids() {
        cluster.kill(id).await;
        let recovered = cluster.crashed_journal(id).recovered(GROUP.keyspace());
        assert!(!recovered.is_empty() && recovered.corruption().is_none());
    }
    for number in 1..=3 {
        cluster.restart(node(number), &[GROUP].into()).await;
    }
    let leader = cluster.wait_for_any_leader(GROUP, &cluster.ids()).await;
    assert_eq!(role(&cluster, leader), Role::Leader { term: 2 });
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
}

#[tokio::test(start_paused = true)]
async fn bootstrap_without_leader_holds_election() {
    let mut cluster = Cluster::new(3);
    cluster.hibernate_after(IDLE_TIMEOUT);
    for number in 1..=3 {
        cluster.bootstrap(node(number), false).await;
    }
    let leader = cluster.wait_for_any_leader(GROUP, &cluster.ids()).await;
    assert_eq!(role(&cluster, leader), Role::Leader { term: 2 });
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
}

/// Node 3 does not know that the initial leader has been replaced.
#[tokio::test(start_paused = true)]
async fn probe_from_presumed_leader_clears_contact() {
    let mut cluster = bootstrapped_cluster(2).await;
    cluster.host(node(1)).transfer_leadership(GROUP, node(2)).await.unwrap();
    cluster.wait_for_leader(node(2)).await;
    cluster.net.disconnect(node(2), node(3));
    cluster.bootstrap(node(3), true).await;
    assert_eq!(cluster.host(node(3)).status(GROUP).unwrap().leader, Some(node(1)));
    cluster.kill(node(2)).await;
    let successor = cluster.wait_for_any_leader(GROUP, &[node(1), node(3)]).await;
    cluster.propose(successor, "one");
    cluster.wait_for_entries(&[node(1), node(3)], 1).await;
}

#[tokio::test(start_paused = true)]
async fn unused_group_supports_leader_operations() {
    let cluster = bootstrapped_cluster(3).await;
    assert!(cluster.host(node(1)).read_index(GROUP).await.is_ok());
    let cluster = bootstrapped_cluster(3).await;
    cluster.host(node(1)).change(GROUP, MembershipChange::Remove(node(3))).await.unwrap();
    assert_eq!(voters(&cluster, node(1)), [node(1), node(2)]);
    let cluster = bootstrapped_cluster(3).await;
    cluster.host(node(1)).transfer_leadership(GROUP, node(2)).await.unwrap();
    cluster.wait_for_leader(node(2)).await;
    let cluster = bootstrapped_cluster(3).await;
    cluster.host(node(1)).take_snapshot(GROUP).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn stale_probe_does_not_depose_its_sender() {
    let cluster = bootstrapped_cluster(3).await;
    cluster.host(node(1)).transfer_leadership(GROUP, node(2)).await.unwrap();
    let term = cluster.wait_for_leader(node(2)).await;
    cluster.propose(node(2), "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    for follower in [node(1), node(3)] {
        let replies = cluster.host(follower).shared.handle_probe(node(2), &[(GROUP, 1, None)]);
        assert_eq!(replies, [LeaderProbeReply::Following { leader: node(2), term }]);
    }
}

#[tokio::test(start_paused = true)]
async fn bootstrap_works_without_hibernation() {
    let mut cluster = Cluster::new(3);
    for number in 1..=3 {
        cluster.bootstrap(node(number), true).await;
    }
    cluster.propose(node(1), "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    assert_eq!(role(&cluster, node(1)), Role::Leader { term: 1 });
}

/// Simulates followers that acknowledge an append before `send` returns.
#[derive(Default)]
struct InstantAckTransport(OnceLock<Host>);

impl Transport for InstantAckTransport {
    fn send(&self, to: NodeId, payload: Bytes) -> Result<(), NotConnected> {
        if let Message::Append { group, session, seq, request } = Message::decode(payload).unwrap()
        {
            let last = request.entries.last().map(|entry| entry.log_id);
            let result = Ok(last.or(request.prev_log_id));
            let response = Message::AppendResponse { group, session, seq, result };
            self.0.get().unwrap().on_messages(to, &mut vec![response.encode()]);
        }
        Ok(())
    }

    fn request(
        &self,
        _: NodeId,
        _: Bytes,
        _: Duration,
    ) -> BoxedFuture<Result<Bytes, RequestError>> {
        Box::pin(std::future::pending())
    }
}

/// A leader sends as soon as openraft starts, so responses must already be routable.
#[tokio::test(start_paused = true)]
async fn leader_receives_responses_sent_during_start() {
    let (net, log) = (Arc::new(InstantAckTransport::default()), MemoryJournal::new());
    let shared: Arc<dyn JournalHandle> = Arc::clone(&log) as _;
    let host = Host::new(Options::new(node(1)), shared, log.watermark(), Arc::clone(&net) as _);
    net.0.set(host.clone()).unwrap();
    let members: Vec<NodeId> = (1..=3).map(node).collect();
    members[1..].iter().for_each(|other| host.on_up(*other));
    let recorder = Recorder::new();
    let machine: Arc<dyn StateMachine> = Arc::clone(&recorder) as _;
    let recovered =
        log.recovered(GROUP.keyspace()).with_bootstrap(Bootstrap { members, has_leader: true });
    host.start(GROUP, FailureDetection::Supervised, machine, recovered).await.unwrap();
    host.propose(GROUP, "one".into()).unwrap();
    recorder.wait_until("commit", |recorded| recorded.entries.len() == 1).await;
}

/// Only the bootstrap vote reaches the disk, without the membership entry.
#[tokio::test(start_paused = true)]
async fn partial_bootstrap_is_repeated_after_crash() {
    let mut cluster = bootstrapped_cluster(3).await;
    for id in cluster.ids() {
        cluster.nodes[&id].log.stop_after(1);
    }
    tokio::time::sleep(IDLE_TIMEOUT).await;
    for id in cluster.ids() {
        cluster.kill(id).await;
        let recovered = cluster.crashed_journal(id).recovered(GROUP.keyspace());
        assert!(recovered.vote.is_some() && recovered.stored.is_empty());
    }
    for number in 1..=3 {
        cluster.restart(node(number), &std::collections::BTreeSet::new()).await;
        cluster.bootstrap(node(number), false).await;
    }
    let leader = cluster.wait_for_any_leader(GROUP, &cluster.ids()).await;
    cluster.propose(leader, "one");
    cluster.wait_for_entries(&cluster.ids(), 1).await;
    tokio::time::sleep(IDLE_TIMEOUT).await;
    cluster.kill(node(1)).await;
    let recovered = cluster.crashed_journal(node(1)).recovered(GROUP.keyspace());
    assert!(recovered.corruption().is_none() && recovered.stale.is_empty());
}
