//! Repairs the local replicas that are damaged, have failed, cannot start or are blocked by a full
//! disk, and reports the queues that need an operator. Runs even if reconciliation is disabled.
//!
//! A quorum queue member asks its leader to replace it. The leader runs one change at a time and
//! checks the majority again, so members that are damaged together cannot all give up their data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use admin_api::view::raft::{RaftMember, RaftRole};
use cluster::METADATA_GROUP;
use futures_util::future::join_all;
use metadata::command::{Command, MemberRef};
use metadata::objects::Name;
use metadata::objects::member::{Member, MemberStage};
use metadata::objects::queue::Queue;
use metadata::state::State;
use model::id::{NodeId, QueueId};
use queue_quorum::restore::RestoreSources;
use raft::api::Role;
use raft::group::GroupId;
use tokio::time::{Instant, sleep, timeout};

use crate::members::MembershipService;
use crate::membership_backend::fetch_members;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between scans of the metadata for queues without a majority.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
const BLOCKED_SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// A member that fails again right after its replacement must not be copied continuously.
const REPLACEMENT_BACKOFF: Duration = Duration::from_secs(10);
/// Time between the snapshots of a damaged member that is kept, which may find more damage.
const SNAPSHOT_BACKOFF: Duration = Duration::from_secs(30);
/// How long one repair may delay the others. A replacement continues on the leader.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_CONCURRENT_REPAIRS: usize = 8;

/// The next step for a damaged or blocked member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RepairStep {
    TransferLeadership(NodeId),
    Replace,
    /// The member still votes, and is kept because it may have records that the others lack.
    Keep,
    /// The member has stopped, and the others cannot commit its removal.
    NoMajority,
}

/// The outcome of one repair step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RepairOutcome {
    Replaced,
    SnapshotAttempted,
    Pending,
}

/// `role` is `None` if the local member has stopped. `others` are the members that responded.
fn plan_repair(
    role: Option<Role>,
    voters: usize,
    others: &BTreeMap<NodeId, RaftMember>,
) -> RepairStep {
    let voting = || others.iter().filter(|(_, member)| member.role.is_voting());
    let mut intact = voting().filter(|(_, member)| !member.needs_replacement());
    let has_majority = voting().count() * 2 > voters;
    match role {
        None if has_majority => RepairStep::Replace,
        None => RepairStep::NoMajority,
        Some(Role::Leader { .. }) => intact
            .filter(|(_, member)| member.has_leader)
            .max_by_key(|(_, member)| member.last_index)
            .map_or(RepairStep::Keep, |(node, _)| RepairStep::TransferLeadership(*node)),
        Some(Role::Follower { .. }) => {
            let has_intact_leader = intact.any(|(_, member)| member.role == RaftRole::Leader);
            if has_majority && has_intact_leader { RepairStep::Replace } else { RepairStep::Keep }
        }
    }
}

/// Runs until shutdown.
pub(crate) async fn run(members: &MembershipService) {
    tokio::join!(repair_replicas(members), report_lost_data(members), find_blocked(members));
}

/// Requests the replacement of local members that cannot catch up on a full disk.
///
/// Such a member never learns that its messages were consumed, because it cannot store the entries
/// before that. It would keep its disk full, and all publishers blocked, indefinitely.
async fn find_blocked(members: &MembershipService) {
    let (host, local_id) = (&members.cluster.host, members.cluster.local.node);
    let mut previous = BTreeSet::new();
    loop {
        sleep(BLOCKED_SCAN_INTERVAL).await;
        let blocked: BTreeSet<GroupId> = host.blocked_groups().into_iter().collect();
        let state = members.metadata.state();
        let mut replaceable = BTreeSet::new();
        for group in blocked.intersection(&previous) {
            let Some(queue) = state.queue_by_id(QueueId(group.0)) else { continue };
            let (Some(keyspace), Some(local)) = (queue.keyspace(local_id), host.status(*group))
            else {
                continue;
            };
            let others = fetch_members(&members.cluster, queue.id, queue.nodes().collect()).await;
            // The others must commit without this member, and a new copy must be much smaller.
            let is_replacement = |other: &RaftMember| {
                other.role.is_voting()
                    && Some(other.commit_index) >= local.last
                    && other.body_bytes * 2 <= local.body_bytes.max(local.log_bytes)
            };
            replaceable.extend(others.values().any(is_replacement).then_some(keyspace));
        }
        *members.blocked.lock() = replaceable;
        previous = blocked;
    }
}

async fn repair_replicas(members: &MembershipService) {
    let (damaged, local_id) =
        (members.cluster.host.damaged_keyspaces(), members.cluster.local.node);
    let mut last_steps: BTreeMap<QueueId, RepairStep> = BTreeMap::new();
    let mut replaced_at: BTreeMap<QueueId, Instant> = BTreeMap::new();
    let mut snapshot_at: BTreeMap<QueueId, Instant> = BTreeMap::new();
    loop {
        sleep(POLL_INTERVAL).await;
        let previous = std::mem::take(&mut last_steps);
        let mut keyspaces = damaged.to_set();
        keyspaces.extend(members.blocked.lock().iter());
        if keyspaces.is_empty() {
            continue;
        }
        if keyspaces.remove(&METADATA_GROUP.keyspace()) {
            damaged.remove(METADATA_GROUP.keyspace());
            if timeout(REPAIR_TIMEOUT, repair_metadata(members)).await != Ok(true) {
                damaged.insert(METADATA_GROUP.keyspace());
            }
        }
        replaced_at.retain(|_, at| at.elapsed() < REPLACEMENT_BACKOFF);
        snapshot_at.retain(|_, at| at.elapsed() < SNAPSHOT_BACKOFF);
        let mut pending = Vec::new();
        for queue in members.metadata.state().all_queues() {
            match queue.member(local_id) {
                // The leader's reconciler replaces a member that is recorded as lost.
                Some(member)
                    if keyspaces.remove(&member.keyspace)
                        && (members.cluster.host.recheck_damage(member.keyspace)
                            || members.is_blocked(member.keyspace))
                        && member.stage != MemberStage::Lost
                        && !replaced_at.contains_key(&queue.id) =>
                {
                    pending.push((Arc::clone(queue), *member));
                }
                None if queue
                    .keyspace(local_id)
                    .is_some_and(|keyspace| keyspaces.contains(&keyspace)) =>
                {
                    tracing::error!(
                        vhost = %queue.vhost, queue = %queue.name,
                        "stored messages of a classic queue are damaged and have no other copy; \
                         check this node's disk and publish them again"
                    );
                }
                Some(_) | None => {}
            }
        }
        // These belong to no member, or to a member that has been replaced.
        for keyspace in keyspaces {
            damaged.remove(keyspace);
        }
        for chunk in pending.chunks(MAX_CONCURRENT_REPAIRS) {
            let mut repairs = Vec::new();
            for (queue, member) in chunk {
                repairs.push(repair_member(
                    members,
                    queue,
                    member,
                    previous.get(&queue.id).copied(),
                    !snapshot_at.contains_key(&queue.id),
                ));
            }
            let outcomes = join_all(repairs).await;
            for ((queue, _), (step, outcome)) in chunk.iter().zip(outcomes) {
                last_steps.insert(queue.id, step);
                match outcome {
                    RepairOutcome::Replaced => replaced_at.insert(queue.id, Instant::now()),
                    RepairOutcome::SnapshotAttempted => {
                        snapshot_at.insert(queue.id, Instant::now())
                    }
                    RepairOutcome::Pending => None,
                };
            }
        }
    }
}

/// Rewrites the metadata log from the state in memory. Returns whether that succeeded.
async fn repair_metadata(members: &MembershipService) -> bool {
    // A leader cannot purge entries that it is trying to send.
    members.cluster.transfer_metadata_leadership().await;
    // The empty command makes a new snapshot possible.
    let is_repaired = members.metadata.submit(Command::barrier()).await.is_ok()
        && members.cluster.host.rewrite_log(METADATA_GROUP).await.is_ok();
    if is_repaired {
        tracing::warn!("replaced damaged records of the metadata log; check this node's disk");
    }
    is_repaired
}

/// Takes the next step, and logs it unless it equals `previous`.
async fn repair_member(
    members: &MembershipService,
    queue: &Queue,
    member: &Member,
    previous: Option<RepairStep>,
    may_snapshot: bool,
) -> (RepairStep, RepairOutcome) {
    let (host, group) = (&members.cluster.host, GroupId::from(queue.id));
    let status = host.status(group).filter(|status| !status.has_failed);
    let role = status.as_ref().map(|status| status.role);
    let is_damaged = host.damaged_keyspaces().contains(member.keyspace);
    let mut others = fetch_members(&members.cluster, queue.id, queue.nodes().collect()).await;
    if let (Some(Role::Leader { .. }), Some(status)) = (role, &status) {
        // A follower that is stuck behind the damage cannot win an election.
        others.retain(|_, other| other.last_index >= status.committed.unwrap_or(0));
    }
    let step = plan_repair(role, members.executor.voters(queue).await.len(), &others);
    if previous != Some(step) {
        log_step(queue, step, is_damaged);
    }
    let are_all_damaged = is_damaged && others.values().all(|other| other.damaged);
    if step == RepairStep::Keep && may_snapshot && are_all_damaged {
        repair_in_place(members, queue, member, &others).await;
        return (step, RepairOutcome::SnapshotAttempted);
    }
    let repair = async {
        match step {
            RepairStep::TransferLeadership(to) => drop(host.transfer_leadership(group, to).await),
            RepairStep::Replace => {
                // The leader does not check unstarted members for damage, so record the loss here.
                if role.is_none() && member.stage != MemberStage::Started {
                    let lost = Command::MemberLost(MemberRef::new(queue.id, member));
                    return members.metadata.submit(lost).await.is_ok();
                }
                // Adding a member on a node whose member is damaged or blocked replaces that member.
                match members.add(queue.id, member.node).await {
                    Ok(outcome) => return outcome.changed,
                    Err(error) if previous != Some(step) => tracing::warn!(
                        vhost = %queue.vhost, queue = %queue.name, %error,
                        "failed to replace the local member; retrying"
                    ),
                    Err(_) => {}
                }
            }
            RepairStep::Keep | RepairStep::NoMajority => {}
        }
        false
    };
    let is_replaced = timeout(REPAIR_TIMEOUT, repair).await == Ok(true);
    (step, if is_replaced { RepairOutcome::Replaced } else { RepairOutcome::Pending })
}

/// Takes a snapshot, so that a restart does not replay a damaged entry, and copies the messages in
/// damaged records from `others`. The member is intact once those records are released.
async fn repair_in_place(
    members: &MembershipService,
    queue: &Queue,
    member: &Member,
    others: &BTreeMap<NodeId, RaftMember>,
) {
    let cluster = &members.cluster;
    let snapshot = timeout(REPAIR_TIMEOUT, cluster.host.rewrite_log(queue.id.into())).await;
    if snapshot.is_err() {
        tracing::warn!(
            vhost = %queue.vhost, queue = %queue.name,
            "the snapshot of a damaged member timed out; copying its damaged records anyway"
        );
    }
    if matches!(snapshot, Ok(Err(_))) || cluster.alarms.local_alarms().disk {
        return;
    }
    let reachable = queue.members.iter().filter(|other| others.contains_key(&other.node));
    let sources = RestoreSources {
        cluster: Arc::clone(cluster),
        queue: queue.id,
        members: reachable.map(|other| (other.node, other.keyspace)).collect(),
    };
    let is_damaged =
        |position| cluster.host.damaged_keyspaces().contains_record(member.keyspace, position);
    let deadline = Some(Instant::now() + REPAIR_TIMEOUT);
    if let Err(error) = sources.restore_running(member.keyspace, is_damaged, deadline).await {
        tracing::warn!(
            vhost = %queue.vhost, queue = %queue.name, %error,
            "failed to copy damaged records from the other members; retrying"
        );
    }
}

fn log_step(queue: &Queue, step: RepairStep, is_damaged: bool) {
    let condition = if is_damaged {
        "is damaged (check this node's disk)"
    } else {
        "cannot catch up because the disk is full"
    };
    let action = match step {
        RepairStep::TransferLeadership(_) => "transferring leadership to an intact member",
        RepairStep::Replace => "replacing it with a copy from the leader",
        RepairStep::Keep if !is_damaged => {
            "it can be replaced only if the other members are a majority with a leader; start their \
             nodes, or free disk space"
        }
        RepairStep::Keep if queue.members.len() == 1 => {
            "it is the only member, so the messages in the damaged records may be lost"
        }
        RepairStep::Keep => {
            "it keeps voting until the other members are a majority with an intact leader; start \
             their nodes, or run `leveretctl add_member` if the queue has fewer than three members. \
             If every member is damaged, each copies its damaged messages from the others. \
             If the queue is unavailable although all nodes run, `leveretctl force_shrink` it to \
             the member with the latest log"
        }
        RepairStep::NoMajority => return log_no_majority(queue),
    };
    tracing::warn!(
        vhost = %queue.vhost, queue = %queue.name,
        "the local quorum queue member {condition}; {action}"
    );
}

fn log_no_majority(queue: &Queue) {
    let Queue { vhost, name, .. } = queue;
    tracing::error!(
        %vhost, queue = %name,
        "quorum queue has no majority of intact members; start any stopped nodes. If that does not \
         help, find the intact member with the latest log with `leveretctl quorum_status --vhost \
         '{vhost}' '{name}'` and run `leveretctl force_shrink --vhost '{vhost}' '{name}' NODE \
         --force`. If no member is intact, that command salvages the readable messages of a lost \
         member; restart the node of a failed member first. If every member has logged \
         \"replica data is missing\", nothing can be salvaged: run `leveretctl delete_queue \
         --vhost '{vhost}' '{name}'` instead and declare the queue again"
    );
}

fn log_no_members(queue: &Queue) {
    let Queue { vhost, name, .. } = queue;
    tracing::error!(
        %vhost, queue = %name,
        "quorum queue is down and its messages are lost, because the nodes of all its members were \
         wiped or forgotten; run `leveretctl delete_queue --vhost '{vhost}' '{name}'` and declare \
         the queue again"
    );
}

/// Logs the journals whose only copy was on a wiped node, except those in `previous`. Returns the
/// UIDs of all such journals.
fn report_lost_journals(state: &State, previous: &BTreeSet<Name>) -> BTreeSet<Name> {
    let mut lost = BTreeSet::new();
    for journal in state.journals() {
        let has_one_copy = !journal.paired || journal.peer_of(journal.node).is_none();
        if !has_one_copy || state.node(journal.node).is_none_or(|node| !node.lost) {
            continue;
        }
        lost.insert(Name::clone(&journal.uid));
        if !previous.contains(&journal.uid) {
            let name = &journal.name;
            tracing::error!(
                journal = %name, node = %state.node_name(journal.node),
                "journal is down, because its only copy was on a node that rejoined without its \
                 data. If that node was reincarnated, its quarantined copy is still on disk: see \
                 'Recover manually' in docs/journal-pairs.md. Otherwise delete the queues, run \
                 `leveretctl journal delete '{name}'`, and create the journal and its queues again"
            );
        }
    }
    lost
}

/// Logs once for each queue with a local member when half of its voters are known to be gone, and
/// once for each queue or journal that has no copy left on any node.
async fn report_lost_data(members: &MembershipService) {
    let (mut scanned, mut reported) = (Weak::<State>::new(), BTreeSet::new());
    let mut lost_journals = BTreeSet::new();
    loop {
        sleep(SCAN_INTERVAL).await;
        let state = members.metadata.state();
        if std::mem::replace(&mut scanned, Arc::downgrade(&state)).ptr_eq(&scanned) {
            continue;
        }
        lost_journals = report_lost_journals(&state, &lost_journals);
        let is_node_gone =
            |id: NodeId| state.was_forgotten(id) || state.node(id).is_some_and(|node| node.lost);
        let previous = std::mem::take(&mut reported);
        for queue in state.all_queues() {
            let is_gone = |id: NodeId| {
                is_node_gone(id)
                    || queue.member(id).is_some_and(|member| member.stage == MemberStage::Lost)
            };
            if !queue.members.iter().any(|member| is_gone(member.node)) {
                continue;
            }
            if queue.members.iter().all(|member| is_node_gone(member.node)) {
                reported.insert(queue.id);
                if !previous.contains(&queue.id) {
                    log_no_members(queue);
                }
                continue;
            }
            let Some(status) = members.cluster.host.status(queue.id.into()) else { continue };
            let voters = || status.members.iter().filter(|member| member.is_voter);
            let gone = voters().filter(|voter| is_gone(voter.node)).count();
            if gone > 0 && gone * 2 >= voters().count() {
                reported.insert(queue.id);
                if !previous.contains(&queue.id) {
                    log_no_majority(queue);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_replaced_only_if_the_others_can_continue() {
        use RaftRole::{Failed, Follower, Leader, Learner};
        use RepairStep::{Keep, NoMajority, Replace, TransferLeadership};
        let member = |(role, damaged)| RaftMember {
            queue: QueueId(9),
            role,
            has_leader: true,
            term: 1,
            last_index: 5,
            last_term: 1,
            commit_index: 5,
            applied_index: 5,
            snapshot_index: 0,
            log_bytes: 0,
            body_bytes: 0,
            received_chunks: 0,
            hibernated: false,
            damaged,
            blocked: false,
            machine_version: None,
            keyspace: None,
        };
        let leader = Some(Role::Leader { term: 1 });
        let follower = Some(Role::Follower { term: 1, leader: None });
        for (role, others, expected) in [
            (None, [(Leader, false), (Follower, false)], Replace),
            (None, [(Leader, false), (Failed, true)], NoMajority),
            (follower, [(Leader, false), (Follower, true)], Replace),
            (follower, [(Leader, true), (Follower, false)], Keep),
            (follower, [(Leader, false), (Learner, false)], Keep),
            (leader, [(Follower, false), (Follower, true)], TransferLeadership(NodeId(1))),
            (leader, [(Follower, true), (Learner, false)], Keep),
        ] {
            let others = (1..).map(NodeId).zip(others.map(member)).collect();
            assert_eq!(plan_repair(role, 3, &others), expected, "{role:?} {others:?}");
        }
    }
}
