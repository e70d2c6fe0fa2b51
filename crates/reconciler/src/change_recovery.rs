//! Completes interrupted membership changes of the quorum queues that this node leads.
//!
//! ```text
//!  member record       Raft group                 action
//!  not started         voter with a log           record as started (batched)
//!  started or not      learner                    promote once the node is reachable
//!  not started         absent                     add once the node is reachable
//!  lost                any                        replace
//!  not started, lost   absent, node wiped/gone    add new incarnation, or remove the record
//!  started             absent                     remove the record
//!  replaces another    voter                      delete the other member
//!  none                present                    remove from the group
//! ```
//!
//! The Raft membership is authoritative and the records follow it, except that the record of a
//! member that has not started requests an add. Each node runs one task, which scans
//! after gaining leadership of a queue, after a peer connects, and periodically.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use metadata::command::{Command, MemberRef};
use metadata::objects::member::{Member, MemberStage};
use metadata::objects::queue::Queue;
use metadata::state::State;
use model::id::{NodeId, QueueId};
use raft::api::Role;
use raft::status::GroupStatus;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::change_executor::{ChangeExecutor, MemberChange};
use crate::members::MembershipService;
use crate::membership_backend::MembershipBackend;

/// Time between scans when nothing wakes the task.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
const DEBOUNCE_DELAY: Duration = Duration::from_millis(200);
/// Scanning many queues is expensive, so after a scan that finds nothing the interval scales with
/// the number of queues, up to `MAX_SCAN_INTERVAL`.
const IDLE_INTERVAL_PER_QUEUE: Duration = Duration::from_millis(3);
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// How often a scan also covers queues whose members are all recorded as started.
const FULL_SCAN_INTERVAL: Duration = Duration::from_mins(1);
const MAX_CONCURRENT_RECOVERIES: usize = 8;
const MAX_MEMBERS_PER_COMMAND: usize = 500;

/// The actions that make a queue's member records and Raft membership consistent.
#[derive(Debug, Default, PartialEq, Eq)]
struct RecoveryPlan {
    started: Vec<MemberRef>,
    to_add: Vec<NodeId>,
    stale_records: Vec<Member>,
    to_remove: Vec<NodeId>,
    /// Members whose replacement on another node votes.
    relocated: Vec<NodeId>,
}

/// Queues waiting for or undergoing recovery. Recoveries run concurrently, so a large log or a slow
/// node delays neither other queues nor the next scan.
#[derive(Debug, Default)]
struct RecoveryQueue {
    waiting: VecDeque<QueueId>,
    in_progress: BTreeSet<QueueId>,
}

impl RecoveryQueue {
    /// Replaces the result of the previous scan.
    fn replace_waiting(&mut self, queues: Vec<QueueId>) {
        self.waiting = queues.into();
    }

    /// Marks the next waiting queue as in progress and returns it, if the concurrency limit allows.
    fn start_next(&mut self) -> Option<QueueId> {
        if self.in_progress.len() >= MAX_CONCURRENT_RECOVERIES {
            return None;
        }
        loop {
            // Skip queues that are still in progress; the next scan finds any remaining work.
            let next = self.waiting.pop_front()?;
            if self.in_progress.insert(next) {
                return Some(next);
            }
        }
    }

    fn complete(&mut self, queue: QueueId) {
        self.in_progress.remove(&queue);
    }
}

/// Runs the recovery loop until shutdown.
pub async fn run(members: Arc<MembershipService>) {
    let group = &members.cluster.metadata_group;
    let mut backlog = RecoveryQueue::default();
    let mut tasks: JoinSet<QueueId> = JoinSet::new();
    let (mut next_full_scan, mut next_scan) = (Instant::now(), Instant::now() + SCAN_INTERVAL);
    loop {
        tokio::select! {
            Some(result) = tasks.join_next(), if !tasks.is_empty() => match result {
                Ok(queue) => backlog.complete(queue),
                Err(error) => tracing::error!(%error, "membership recovery task panicked or was cancelled"),
            },
            _ = tokio::time::timeout_at(next_scan, members.triggers.recovery_wakeup.notified()) => {
                tokio::time::sleep(DEBOUNCE_DELAY).await;
                let started_at = Instant::now();
                let mut interval = SCAN_INTERVAL;
                if group.proposer.is_available() {
                    let full_scan = next_full_scan <= started_at;
                    if full_scan {
                        next_full_scan = started_at + FULL_SCAN_INTERVAL;
                    }
                    let led_queues = members.queues.led_queues();
                    let pending = scan(&members.executor, &led_queues, full_scan).await;
                    if pending.is_empty() {
                        let count = u32::try_from(led_queues.len()).unwrap_or(u32::MAX);
                        interval = IDLE_INTERVAL_PER_QUEUE.saturating_mul(count).clamp(SCAN_INTERVAL, MAX_SCAN_INTERVAL);
                    }
                    backlog.replace_waiting(pending);
                    drain_if_in_maintenance(&members).await;
                }
                next_scan = Instant::now() + interval;
            }
        }
        while let Some(queue) = backlog.start_next() {
            let (members, metadata) = (Arc::clone(&members), Arc::clone(&members.metadata));
            let work =
                runtime::task::spawn(async move { recover_queue(&members.executor, queue).await });
            tasks.spawn(async move {
                // The nested task ensures that a panic does not leave the queue marked as in
                // progress.
                if let Err(error) = work.await {
                    let (vhost, name) = metadata.state().queue_label(queue);
                    tracing::error!(%vhost, queue = %name, %error, "membership recovery task panicked or was cancelled");
                }
                queue
            });
        }
    }
}

/// Records started members in batches and returns the queues that need further recovery. Queues
/// whose records show no unfinished change are skipped unless `full_scan` is set.
pub async fn scan<S: MembershipBackend>(
    executor: &ChangeExecutor<S>,
    led_queues: &[QueueId],
    full_scan: bool,
) -> Vec<QueueId> {
    let mut started = Vec::new();
    let mut pending = Vec::new();
    {
        let state = executor.backend.state();
        for id in led_queues.iter().copied() {
            let Some(queue) = state.queue_by_id(id) else { continue };
            let is_settled =
                |member: &Member| member.stage == MemberStage::Started && member.replaces.is_none();
            if (queue.members.iter().all(is_settled) && !full_scan) || executor.is_busy(id) {
                continue;
            }
            let Ok(status) = executor.leader_status(id) else { continue };
            let mut plan =
                plan_recovery(&state, queue, &status, |node| executor.backend.is_up(node));
            started.append(&mut plan.started);
            if plan != RecoveryPlan::default() {
                pending.push(id);
            }
        }
    }
    for chunk in started.chunks(MAX_MEMBERS_PER_COMMAND) {
        let command = Command::MembersStarted(chunk.to_vec());
        if let Err(refusal) = executor.backend.submit(command).await {
            tracing::info!(%refusal, "failed to record members as started; will retry");
            return Vec::new();
        }
    }
    // The local metadata may lag. Once this no-op is applied, so are all earlier commands.
    let barrier = Command::barrier();
    if pending.is_empty() || executor.backend.submit(barrier).await.is_err() {
        return Vec::new();
    }
    pending
}

/// Transfers any queue leadership that this node has gained while in maintenance mode, unless all
/// running nodes are drained and would only pass it around.
async fn drain_if_in_maintenance(members: &Arc<MembershipService>) {
    let state = members.metadata.state();
    if state.node(members.cluster.local.node).is_some_and(|node| node.maintenance)
        && !members.eligible_nodes().is_empty()
        && let Some(_guard) = members.try_lock_drain()
    {
        let (moved, _) = members.transfer_all_leadership().await;
        if moved > 0 {
            tracing::info!(
                moved,
                "transferred quorum queue leadership away from this drained node"
            );
        }
    }
}

/// Computes and executes the recovery plan of one queue.
pub async fn recover_queue<S: MembershipBackend>(executor: &ChangeExecutor<S>, id: QueueId) {
    let (to_add, relocated) = {
        let Some(_guard) = executor.try_lock(id) else { return };
        let state = executor.backend.state();
        let Some(queue) = state.queue_by_id(id) else { return };
        let Ok(status) = executor.leader_status(id) else { return };
        let RecoveryPlan { to_add, stale_records, to_remove, relocated, .. } =
            plan_recovery(&state, queue, &status, |node| executor.backend.is_up(node));
        for node in to_remove {
            tracing::warn!(
                vhost = %queue.vhost, queue = %queue.name, node = %state.node_name(node),
                "removing Raft member that has no member record"
            );
            if let Err(error) = executor.remove_from_group(id, node, false).await {
                tracing::warn!(
                    vhost = %queue.vhost, queue = %queue.name, node = %state.node_name(node),
                    %error,
                    "failed to remove unrecorded member"
                );
            }
        }
        for member in stale_records {
            let node = member.node;
            tracing::info!(
                vhost = %queue.vhost, queue = %queue.name, node = %state.node_name(node),
                "removing stale member record"
            );
            if let Err(error) = executor.remove_record(id, &member).await {
                tracing::warn!(
                    vhost = %queue.vhost, queue = %queue.name, node = %state.node_name(node),
                    %error,
                    "failed to remove stale member record"
                );
            }
        }
        (to_add, relocated)
    };
    for node in relocated {
        if let Err(error) = executor.execute(id, node, MemberChange::Delete { force: false }).await
        {
            let (vhost, name) = executor.backend.state().queue_label(id);
            tracing::info!(
                %vhost, queue = %name, node = %executor.backend.state().node_name(node), %error,
                "failed to remove replaced member; will retry"
            );
        }
    }
    for node in to_add {
        if let Err(error) = executor.execute(id, node, MemberChange::Add).await {
            let (vhost, name) = executor.backend.state().queue_label(id);
            tracing::info!(
                %vhost, queue = %name, node = %executor.backend.state().node_name(node), %error,
                "failed to add pending member; will retry"
            );
        }
    }
}

/// State of the node of a member that is recorded but not in the Raft group.
enum NodeState {
    Current,
    /// The node was wiped and has rejoined with this ID.
    ReplacedBy(NodeId),
    /// The node was forgotten, or has no new incarnation that can host queues.
    Removed,
}

fn node_state(state: &State, node: NodeId) -> NodeState {
    let Some(record) = state.node(node) else { return NodeState::Removed };
    if !record.lost {
        return NodeState::Current;
    }
    let mut others = state.nodes().filter(|other| other.name == record.name);
    others
        .find(|other| other.can_host_queues())
        .map_or(NodeState::Removed, |other| NodeState::ReplacedBy(other.id))
}

fn plan_recovery(
    state: &State,
    queue: &Queue,
    status: &GroupStatus,
    is_up: impl Fn(NodeId) -> bool,
) -> RecoveryPlan {
    let mut plan = RecoveryPlan::default();
    if !matches!(status.role, Role::Leader { .. }) || status.is_changing {
        return plan;
    }
    // A leader is always a member, so a status that omits it is incomplete. Treating the missing
    // members as removed would delete their data.
    if status.members.iter().all(|peer| Some(peer.node) != status.leader) {
        return plan;
    }
    for member in &queue.members {
        let raft_member = status.members.iter().find(|peer| peer.node == member.node);
        match (raft_member, member.stage) {
            // The previous leader failed between catch-up and promotion.
            (Some(raft_member), MemberStage::Started)
                if !raft_member.is_voter && is_up(member.node) =>
            {
                plan.to_add.push(member.node);
            }
            (Some(_), MemberStage::Started) => {}
            (None, MemberStage::Lost | MemberStage::Unstarted | MemberStage::Initial)
                if !matches!(node_state(state, member.node), NodeState::Current) =>
            {
                match node_state(state, member.node) {
                    // Adding the new incarnation also removes the records of previous incarnations.
                    NodeState::ReplacedBy(successor) if queue.member(successor).is_none() => {
                        if is_up(successor) && !plan.to_add.contains(&successor) {
                            plan.to_add.push(successor);
                        }
                    }
                    NodeState::Current | NodeState::ReplacedBy(_) | NodeState::Removed => {
                        plan.stale_records.push(*member);
                    }
                }
            }
            (_, MemberStage::Lost) if is_up(member.node) => plan.to_add.push(member.node),
            (_, MemberStage::Lost) => {}
            (None, MemberStage::Started) => plan.stale_records.push(*member),
            // A forced shrink is in progress; do not treat the other members as unrecorded.
            (_, MemberStage::SoleSurvivor) if status.members.len() != 1 => {
                return RecoveryPlan::default();
            }
            // The queue is unused, so its whole state can still be rebuilt from the record.
            (Some(raft_member), _) if raft_member.is_voter && status.last == Some(0) => {}
            (Some(raft_member), _) if raft_member.is_voter => {
                let is_leader = status.leader == Some(member.node);
                if is_leader || raft_member.matched.is_some() {
                    plan.started.push(MemberRef::new(queue.id, member));
                }
            }
            (Some(_) | None, _) if is_up(member.node) => plan.to_add.push(member.node),
            (Some(_) | None, _) => {}
        }
    }
    let is_voter = |node| status.members.iter().any(|peer| peer.node == node && peer.is_voter);
    let voting = queue
        .members
        .iter()
        .filter(|member| member.stage == MemberStage::Started && is_voter(member.node));
    plan.relocated = voting.filter_map(|member| member.replaces).collect();
    plan.to_add.retain(|node| !plan.relocated.contains(node));
    let recorded = |node: NodeId| queue.member(node).is_some();
    let unrecorded = status.members.iter().filter(|peer| !recorded(peer.node));
    plan.to_remove = unrecorded.map(|peer| peer.node).collect();
    plan
}

#[cfg(test)]
mod tests {
    use metadata::command::PutNode;
    use metadata::objects::node::NodeRole;
    use metadata::objects::queue::QueueKind;
    use model::id::StreamId;
    use raft::status::MemberStatus;

    use super::*;

    fn queue(members: &[(u64, MemberStage)]) -> Queue {
        let member = |(node, stage): &(u64, MemberStage)| Member {
            node: NodeId(*node),
            stream: StreamId(9),
            stage: *stage,
            group: 0,
            replaces: None,
            is_addition: false,
        };
        Queue {
            id: QueueId(9),
            vhost: "/".into(),
            name: "q".into(),
            kind: QueueKind::Quorum,
            durable: true,
            auto_delete: false,
            exclusive_owner: None,
            arguments: amq_protocol_types::FieldTable::default(),
            user_who_performed_action: "guest".into(),
            home: NodeId(1),
            journal: None,
            delayed_exchange: None,
            members: members.iter().map(member).collect(),
        }
    }

    /// Nodes 1 to 4.
    fn cluster() -> State {
        let mut state = State::new();
        for id in 1..=4 {
            put_node(&mut state, id, &format!("n{id}"), NodeRole::Full);
        }
        state
    }

    fn put_node(state: &mut State, id: u64, name: &str, role: NodeRole) {
        let (name, address, boot_nonces) = (name.into(), String::new(), Vec::new());
        let put = PutNode {
            id,
            name,
            address,
            role,
            boot: 1,
            boot_nonces,
            zone: None,
            feature_level: None,
        };
        state.apply(Command::PutNode(put)).expect("register node");
    }

    /// Builds the status of leader 1 from `(node, is_voter, matched)`. `matched` is `None` until
    /// the member has responded.
    fn status(members: &[(u64, bool, Option<u64>)]) -> GroupStatus {
        let member = |(node, is_voter, matched): &(u64, bool, Option<u64>)| MemberStatus {
            node: NodeId(*node),
            is_voter: *is_voter,
            matched: *matched,
        };
        GroupStatus {
            role: Role::Leader { term: 3 },
            leader: Some(NodeId(1)),
            term: 3,
            last: Some(7),
            last_term: 3,
            committed: Some(7),
            applied: Some(7),
            snapshot: None,
            purged: None,
            body_bytes: 0,
            log_bytes: 0,
            catch_up_bytes: 0,
            members: members.iter().map(member).collect(),
            is_changing: false,
            has_failed: false,
            is_hibernating: false,
        }
    }

    fn names(members: &[MemberRef]) -> Vec<u64> {
        members.iter().map(|member| member.node).collect()
    }

    fn nodes(members: &[Member]) -> Vec<u64> {
        members.iter().map(|member| member.node.0).collect()
    }

    #[test]
    fn slow_queue_does_not_block_others() {
        let queues = |range: std::ops::Range<u64>| range.map(QueueId).collect::<Vec<_>>();
        let start_all = |backlog: &mut RecoveryQueue| {
            std::iter::from_fn(|| backlog.start_next()).collect::<Vec<_>>()
        };
        let (mut backlog, limit) = (RecoveryQueue::default(), MAX_CONCURRENT_RECOVERIES as u64);
        backlog.replace_waiting(queues(0..limit + 2));
        assert_eq!(start_all(&mut backlog), queues(0..limit));
        // All but queue 0 complete. The next scan finds queue 0 again, along with others.
        (1..limit).for_each(|queue| backlog.complete(QueueId(queue)));
        backlog.replace_waiting([queues(0..1), queues(50..51), queues(1..2)].concat());
        assert_eq!(
            start_all(&mut backlog),
            [QueueId(50), QueueId(1)],
            "queue 0 is still in progress"
        );
        backlog.complete(QueueId(0));
        assert_eq!(start_all(&mut backlog), [], "a skipped queue waits for the next scan");
        backlog.replace_waiting(queues(0..1));
        assert_eq!(start_all(&mut backlog), queues(0..1));
    }

    #[test]
    fn voters_with_a_log_are_recorded_as_started() {
        use MemberStage::Initial;
        let queue = queue(&[(1, Initial), (2, Initial), (3, Initial)]);
        let status = status(&[(1, true, None), (2, true, Some(1)), (3, true, None)]);
        let plan = plan_recovery(&cluster(), &queue, &status, |_| true);
        assert_eq!(names(&plan.started), [1, 2], "node 3 has not responded");
        assert_eq!(RecoveryPlan { started: Vec::new(), ..plan }, RecoveryPlan::default());
    }

    #[test]
    fn members_of_unused_queue_are_not_recorded_as_started() {
        let queue = queue(&[(1, MemberStage::Initial), (2, MemberStage::Initial)]);
        let unused = GroupStatus { last: Some(0), ..status(&[(1, true, None), (2, true, None)]) };
        assert_eq!(plan_recovery(&cluster(), &queue, &unused, |_| true), RecoveryPlan::default());
        let with_unrecorded =
            GroupStatus { last: Some(0), ..status(&[(1, true, None), (5, true, None)]) };
        assert_eq!(
            plan_recovery(&cluster(), &queue, &with_unrecorded, |_| true).to_remove,
            [NodeId(5)]
        );
    }

    /// A failed group may report an incomplete membership, which must not cause removals.
    #[test]
    fn status_that_omits_the_leader_is_ignored() {
        let queue = queue(&[
            (1, MemberStage::Started),
            (2, MemberStage::Started),
            (3, MemberStage::Started),
        ]);
        for members in [&[][..], &[(2, true, Some(7))]] {
            assert_eq!(
                plan_recovery(&cluster(), &queue, &status(members), |_| true),
                RecoveryPlan::default()
            );
        }
    }

    #[test]
    fn unstarted_member_is_added_once_reachable() {
        use MemberStage::{Started, Unstarted};
        let queue = queue(&[(1, Started), (2, Unstarted), (3, Unstarted)]);
        let status = status(&[(1, true, None), (3, false, Some(4))]);
        let plan = plan_recovery(&cluster(), &queue, &status, |node| node != NodeId(2));
        assert_eq!(plan.to_add, [NodeId(3)], "the reachable learner is resumed");
        let plan = plan_recovery(&cluster(), &queue, &status, |_| true);
        assert_eq!(plan.to_add, [NodeId(2), NodeId(3)]);
        assert!(
            plan.started.is_empty() && plan.stale_records.is_empty() && plan.to_remove.is_empty()
        );
    }

    #[test]
    fn started_learner_is_promoted() {
        use MemberStage::Started;
        let queue = queue(&[(1, Started), (2, Started)]);
        let status = status(&[(1, true, None), (2, false, Some(7))]);
        let expected = RecoveryPlan { to_add: vec![NodeId(2)], ..RecoveryPlan::default() };
        assert_eq!(plan_recovery(&cluster(), &queue, &status, |_| true), expected);
        assert_eq!(
            plan_recovery(&cluster(), &queue, &status, |node| node != NodeId(2)),
            RecoveryPlan::default()
        );
    }

    #[test]
    fn lost_member_is_replaced() {
        use MemberStage::{Lost, Started};
        let queue = queue(&[(1, Started), (2, Lost), (3, Started)]);
        // The lost member may or may not still be in the Raft group.
        for status in [
            status(&[(1, true, None), (2, true, Some(4)), (3, true, Some(7))]),
            status(&[(1, true, None), (3, true, Some(7))]),
        ] {
            let plan = plan_recovery(&cluster(), &queue, &status, |_| true);
            let expected = RecoveryPlan { to_add: vec![NodeId(2)], ..RecoveryPlan::default() };
            assert_eq!(plan, expected);
            assert_eq!(
                plan_recovery(&cluster(), &queue, &status, |node| node != NodeId(2)),
                RecoveryPlan::default()
            );
        }
    }

    #[test]
    fn pending_member_of_wiped_node_moves_to_its_successor() {
        use MemberStage::{Lost, Started, Unstarted};
        let status = status(&[(1, true, None)]);
        let mut state = cluster();
        put_node(&mut state, 33, "n3", NodeRole::Full);
        put_node(&mut state, 34, "n3", NodeRole::Full);
        for stage in [Lost, Unstarted] {
            // Wiped twice.
            let queue = queue(&[(1, Started), (3, stage), (33, stage)]);
            let plan = plan_recovery(&state, &queue, &status, |_| true);
            assert_eq!(plan, RecoveryPlan { to_add: vec![NodeId(34)], ..RecoveryPlan::default() });
            let plan = plan_recovery(&state, &queue, &status, |node| node != NodeId(34));
            assert_eq!(plan, RecoveryPlan::default(), "waits for the successor to connect");
        }
        // The new incarnation is recorded already.
        let queue = queue(&[(1, Started), (3, Lost), (34, Unstarted)]);
        let plan = plan_recovery(&state, &queue, &status, |_| true);
        assert_eq!((nodes(&plan.stale_records), plan.to_add), (vec![3], vec![NodeId(34)]));
    }

    #[test]
    fn pending_member_of_removed_node_is_dropped() {
        use MemberStage::{Lost, Started, Unstarted};
        let status = status(&[(1, true, None)]);
        let mut state = cluster();
        put_node(&mut state, 33, "n3", NodeRole::Witness);
        for (node, stage) in [(9, Lost), (9, Unstarted), (3, Lost), (3, Unstarted)] {
            let queue = queue(&[(1, Started), (node, stage)]);
            let plan = plan_recovery(&state, &queue, &status, |_| true);
            assert_eq!(nodes(&plan.stale_records), [node], "{stage:?}");
            assert_eq!(RecoveryPlan { stale_records: Vec::new(), ..plan }, RecoveryPlan::default());
        }
        // The record stays while the member is in the Raft group.
        let queue = queue(&[(1, Started), (9, Lost)]);
        let in_group = GroupStatus {
            members: self::status(&[(1, true, None), (9, true, None)]).members,
            ..status
        };
        assert_eq!(
            plan_recovery(&state, &queue, &in_group, |node| node != NodeId(9)),
            RecoveryPlan::default()
        );
    }

    #[test]
    fn stale_records_and_unrecorded_members_are_removed() {
        use MemberStage::Started;
        let queue = queue(&[(1, Started), (2, Started)]);
        let status = status(&[(1, true, None), (4, true, Some(7))]);
        let plan = plan_recovery(&cluster(), &queue, &status, |_| true);
        assert_eq!(nodes(&plan.stale_records), [2]);
        assert_eq!(plan.to_remove, [NodeId(4)]);
        let changing = GroupStatus { is_changing: true, ..status };
        assert_eq!(plan_recovery(&cluster(), &queue, &changing, |_| true), RecoveryPlan::default());
    }
}
