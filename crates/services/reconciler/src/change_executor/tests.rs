//! Tests that the next leader completes a membership change interrupted at any step.
//!
//! The Raft group is modelled as a member list, and a new member catches up as soon as its node
//! starts it. For every n, the leader crashes just before or after its n-th step; another voter
//! then takes over and takes the mandatory steps of the planner.

use std::collections::{BTreeMap, BTreeSet};

use admin_api::view::raft::RaftMember;
use metadata::boot::{self, DefaultUser};
use metadata::command::{DeclareQueue, PutNode};
use metadata::objects::user::HashingAlgorithm;
use metadata::outcome::Outcome;
use metadata::state::State;
use raft::status::MemberStatus;
use reconciler_planner::dry_run::dry_run;
use tokio::sync::watch;

use super::promotion::{NO_PROGRESS_TIMEOUT, REPLICA_TIMEOUT};
use super::*;

/// The state of the whole cluster, and the faults to inject.
#[expect(clippy::struct_excessive_bools, reason = "the faults are independent")]
struct Fixture {
    state: State,
    queue: QueueId,
    leader: NodeId,
    /// Raft members; `true` for voters.
    group: BTreeMap<NodeId, bool>,
    down: BTreeSet<NodeId>,
    lost_keyspaces: BTreeSet<u64>,
    /// Nodes whose replica has failed until the next boot.
    failed: BTreeSet<NodeId>,
    /// Number of steps until the leader crashes, and whether the last step takes effect.
    crash_point: Option<(usize, bool)>,
    /// A node that goes down as soon as a member is recorded as started.
    fails_before_promotion: Option<NodeId>,
    /// The leader loses leadership during every Raft membership change.
    interrupt_changes: bool,
    /// A hibernating leader does not replicate to learners.
    hibernating: bool,
    /// The membership as seen by a deposed leader, and whether it knows that it was deposed.
    stale_view: Option<(BTreeMap<NodeId, bool>, bool)>,
    /// Nodes whose replica runs but has unreadable records.
    damaged: BTreeSet<NodeId>,
    /// The local replica is lost, but has records to salvage.
    can_salvage: bool,
    /// A node that does not catch up.
    lagging: Option<NodeId>,
    /// A node that starts while the survivor of a forced shrink restores its records.
    returns_during_restore: Option<NodeId>,
    /// When a learner is added, a new leader takes over unnoticed and promotes it.
    depose_on_add_learner: bool,
    /// A member is recorded as started just before its record would be withdrawn.
    starts_before_withdrawal: bool,
    /// A node with outdated metadata, where the replica of an earlier member still acknowledges.
    outdated: Option<NodeId>,
    /// A node whose new replica is empty, although the leader has a match index for it.
    empty: Option<NodeId>,
    /// A node that has a disk alarm while it is in the Raft group.
    small_disk: Option<NodeId>,
    /// The index of the leader's last entry.
    last: u64,
    /// A node that restarts when it is added, so that an earlier replica acknowledges the log.
    restarts_as_learner: Option<NodeId>,
    /// A committed command that the local metadata applies only with the next one.
    unapplied: Option<Command>,
}

struct FakeBackend {
    fixture: Mutex<Fixture>,
    crashed: watch::Sender<bool>,
}

impl FakeBackend {
    /// Counts a step. Returns `None` if the leader crashes before it, and `Some(true)` if it
    /// crashes after it.
    fn count_step(&self) -> Option<bool> {
        let mut fixture = self.fixture.lock();
        let Some((remaining, takes_effect)) = &mut fixture.crash_point else { return Some(false) };
        if *remaining > 1 {
            *remaining -= 1;
            return Some(false);
        }
        takes_effect.then_some(true)
    }

    /// Runs `action` as one step. Never returns if the leader crashes at this step.
    async fn run_step<T>(&self, action: impl FnOnce(&mut Fixture) -> T) -> T {
        let step = self.count_step();
        let result = step.map(|_| action(&mut self.fixture.lock()));
        if let (Some(false), Some(result)) = (step, result) {
            return result;
        }
        self.crashed.send_replace(true);
        std::future::pending().await
    }
}

impl Fixture {
    fn queue(&self) -> &Queue {
        self.state.queue_by_id(self.queue).expect("queue exists")
    }

    /// Returns whether `node` is reachable and has a recorded member with intact data.
    fn has_data(&self, node: NodeId) -> bool {
        let is_reachable =
            !self.down.contains(&node) && self.state.node(node).is_some_and(|record| !record.lost);
        let member = self.queue().member(node);
        is_reachable
            && member.is_some_and(|member| !self.lost_keyspaces.contains(&member.keyspace.0))
    }

    /// Simulates a new leader that finds the pending member on `node` and promotes it.
    fn promote_by_new_leader(&mut self, node: NodeId, knows_deposed: bool) {
        let member = *self.queue().member(node).expect("member is recorded");
        let stale_view = self.stale_view.replace((self.group.clone(), knows_deposed));
        assert_eq!(stale_view, None, "the leader is deposed only once");
        self.group.insert(node, true);
        let started = Command::MembersStarted(vec![MemberRef::new(self.queue, &member)]);
        self.state.apply(started).expect("record member as started");
    }

    fn stage(&self, node: u64) -> Option<MemberStage> {
        self.queue().member(NodeId(node)).map(|member| member.stage)
    }

    fn voters_by_health(&self) -> (Vec<u64>, Vec<u64>) {
        let voters = self.group.iter().filter(|(_, is_voter)| **is_voter).map(|(node, _)| *node);
        let (healthy, unhealthy): (Vec<NodeId>, Vec<NodeId>) =
            voters.partition(|node| self.has_data(*node));
        let to_ids = |nodes: Vec<NodeId>| nodes.iter().map(|node| node.0).collect();
        (to_ids(healthy), to_ids(unhealthy))
    }
}

impl MembershipBackend for FakeBackend {
    fn local_id(&self) -> NodeId {
        self.fixture.lock().leader
    }

    fn state(&self) -> Arc<State> {
        Arc::new(self.fixture.lock().state.clone())
    }

    fn is_up(&self, node: NodeId) -> bool {
        let fixture = self.fixture.lock();
        !fixture.down.contains(&node) && fixture.state.node(node).is_some_and(|node| !node.lost)
    }

    fn has_disk_alarm(&self, node: NodeId) -> bool {
        let fixture = self.fixture.lock();
        fixture.small_disk == Some(node) && fixture.group.contains_key(&node)
    }

    fn status(&self, _: QueueId) -> Option<GroupStatus> {
        let fixture = self.fixture.lock();
        let member = |(node, is_voter): (&NodeId, &bool)| MemberStatus {
            node: *node,
            is_voter: *is_voter,
            matched: {
                let is_replicating =
                    (*is_voter || !fixture.hibernating) && fixture.lagging != Some(*node);
                (fixture.has_data(*node) && is_replicating).then_some(7)
            },
        };
        let role = match fixture.stale_view {
            Some((_, true)) => Role::Follower { term: 4, leader: None },
            _ => Role::Leader { term: 3 },
        };
        let group = fixture.stale_view.as_ref().map_or(&fixture.group, |(group, _)| group);
        Some(GroupStatus {
            role,
            leader: Some(fixture.leader),
            term: 3,
            last: Some(fixture.last),
            last_term: 3,
            committed: Some(7),
            applied: Some(7),
            snapshot: None,
            purged: None,
            body_bytes: 0,
            log_bytes: 0,
            received_chunks: 0,
            catch_up_bytes: 0,
            snapshot_cost: 0,
            members: group.iter().map(member).collect(),
            is_changing: false,
            has_failed: false,
            is_hibernating: fixture.hibernating,
        })
    }

    async fn fetch_voters(&self, _: &Queue) -> Vec<NodeId> {
        let fixture = self.fixture.lock();
        fixture.group.iter().filter(|(_, is_voter)| **is_voter).map(|(node, _)| *node).collect()
    }

    async fn wake(&self, _: QueueId) {
        self.fixture.lock().hibernating = false;
    }

    async fn confirm_leadership(&self, _: QueueId) -> bool {
        self.run_step(|fixture| fixture.stale_view.is_none()).await
    }

    async fn change_membership(
        &self,
        _: QueueId,
        change: MembershipChange,
    ) -> Result<(), GroupError> {
        self.run_step(|fixture| {
            fixture.hibernating = false;
            if fixture.interrupt_changes {
                return Err(GroupError::Interrupted);
            }
            if let (true, MembershipChange::AddLearner(node)) =
                (fixture.depose_on_add_learner, change)
            {
                fixture.promote_by_new_leader(node, false);
            }
            if fixture.stale_view.is_some() {
                return Err(GroupError::Refused("stale leader".into()));
            }
            match change {
                MembershipChange::AddLearner(node) => {
                    // A new replica must not reuse the record of its predecessor.
                    let stage = fixture.queue().member(node).map(|member| member.stage);
                    assert!(stage.is_some_and(is_unstarted), "{node} starts as {stage:?}");
                    assert_ne!(fixture.outdated, Some(node), "an earlier replica joins");
                    fixture.empty.take_if(|empty| *empty == node);
                    fixture.empty = fixture.empty.or(fixture.restarts_as_learner);
                    fixture.last = 7;
                    fixture.group.insert(node, false);
                }
                MembershipChange::Promote(node) => {
                    assert!(fixture.has_data(node), "{node} votes without data");
                    fixture.group.insert(node, true);
                }
                MembershipChange::PromoteBoth(first, second) => {
                    assert!(fixture.has_data(first) && fixture.has_data(second));
                    fixture.group.extend([(first, true), (second, true)]);
                }
                MembershipChange::Swap { old, new } => {
                    assert!(fixture.has_data(new), "{new} votes without data");
                    fixture.group.remove(&old);
                    fixture.group.insert(new, true);
                }
                MembershipChange::Demote(_) => unreachable!("queue members are not demoted"),
                MembershipChange::Remove(node) => {
                    fixture.group.remove(&node);
                }
            }
            Ok(())
        })
        .await
    }

    async fn transfer_leadership(&self, _: QueueId, to: NodeId) -> Result<(), GroupError> {
        self.run_step(|fixture| {
            fixture.leader = to;
            Ok(())
        })
        .await
    }

    async fn submit(&self, command: Command) -> Result<Outcome, Refusal> {
        self.run_step(|fixture| {
            if let Some(earlier) = fixture.unapplied.take() {
                fixture.state.apply(earlier)?;
            }
            if matches!(&command, Command::MembersStarted(members) if !members.is_empty()) {
                fixture.down.extend(fixture.fails_before_promotion);
            }
            if let (true, Command::WithdrawMember(member)) =
                (fixture.starts_before_withdrawal, &command)
            {
                fixture.state.apply(Command::MembersStarted(vec![*member]))?;
            }
            let shrunk_to = match &command {
                Command::ForceShrink(member) => Some(NodeId(member.node)),
                _ => None,
            };
            let outcome = fixture.state.apply(command)?;
            if let Some(survivor) = shrunk_to {
                fixture.group.retain(|node, _| *node == survivor);
            }
            // An unstarted member starts empty, so it must not inherit its predecessor's vote.
            let is_voter = |member: &&Member| fixture.group.get(&member.node) == Some(&true);
            let voters = fixture.queue().members.iter().filter(is_voter);
            let mut added = voters.filter(|member| member.keyspace.0 != fixture.queue.0);
            assert!(added.all(|member| !is_unstarted(member.stage)));
            Ok(outcome)
        })
        .await
    }

    fn can_salvage(&self, _: QueueId) -> bool {
        self.fixture.lock().can_salvage
    }

    async fn restore_replica(&self, _: QueueId) -> std::io::Result<()> {
        let mut fixture = self.fixture.lock();
        if let Some(node) = fixture.returns_during_restore {
            fixture.down.remove(&node);
        }
        Ok(())
    }

    async fn find_newer_replica(&self, _: &Queue) -> Result<Option<NodeId>, NodeId> {
        Ok(None)
    }

    async fn verify_replica(&self, _: QueueId) -> std::io::Result<()> {
        let fixture = self.fixture.lock();
        if fixture.damaged.contains(&fixture.leader) {
            Err(std::io::Error::other("damaged"))
        } else {
            Ok(())
        }
    }

    async fn fetch_replica(&self, queue: QueueId, node: NodeId) -> Option<RaftMember> {
        let fixture = self.fixture.lock();
        let keyspace = fixture.queue().member(node).map(|member| member.keyspace.0);
        let is_lost = keyspace.is_some_and(|keyspace| fixture.lost_keyspaces.contains(&keyspace));
        let is_damaged = fixture.damaged.contains(&node);
        let role = if fixture.failed.contains(&node) {
            RaftRole::Failed
        } else if is_lost && !is_damaged {
            RaftRole::Lost
        } else {
            RaftRole::Follower
        };
        let has_log = fixture.group.contains_key(&node)
            && fixture.empty != Some(node)
            && fixture.lagging != Some(node);
        Some(RaftMember {
            queue,
            role,
            has_leader: true,
            term: 3,
            last_index: if has_log { 7 } else { 0 },
            last_term: 3,
            commit_index: 0,
            applied_index: 0,
            snapshot_index: 0,
            log_bytes: 0,
            body_bytes: 0,
            received_chunks: 0,
            hibernated: false,
            damaged: is_damaged || is_lost,
            blocked: false,
            machine_version: None,
            keyspace: keyspace.filter(|_| fixture.has_data(node) && fixture.outdated != Some(node)),
        })
    }
}

fn is_unstarted(stage: MemberStage) -> bool {
    stage == MemberStage::Unstarted
}

fn put_node(state: &mut State, id: u64, name: &str) {
    let (name, address) = (name.into(), String::new());
    let (role, boot_nonces) = (NodeRole::Full, Vec::new());
    let put = PutNode {
        id,
        name,
        address,
        role,
        boot: 1,
        zone: None,
        max_version: None,
        boot_nonces,
        boot_ends: Vec::new(),
    };
    state.apply(Command::PutNode(put)).expect("register node");
}

/// Nodes 1 to 4, and a queue with members 1, 2 and 3 led by node 1.
fn fixture() -> Fixture {
    let mut fixture = with_unused_queue();
    let members = fixture.queue().members.iter();
    let started = members.map(|member| MemberRef::new(fixture.queue, member)).collect();
    fixture.state.apply(Command::MembersStarted(started)).expect("record members as started");
    fixture
}

/// Like [`fixture`], but the members are still in the initial stage.
fn with_unused_queue() -> Fixture {
    let mut state = State::new();
    let user = DefaultUser {
        name: "guest".into(),
        password_hash: String::new(),
        hashing_algorithm: HashingAlgorithm::Sha256,
        tags: Vec::new(),
    };
    for command in boot::commands("/", user) {
        state.apply(command).expect("create default definitions");
    }
    for id in 1..=4 {
        put_node(&mut state, id, &format!("n{id}"));
    }
    let mut arguments = amq_protocol_types::FieldTable::default();
    let kind = amq_protocol_types::AMQPValue::LongString("quorum".into());
    arguments.insert("x-queue-type".into(), kind);
    let members: Vec<NodeId> = (1..=3).map(NodeId).collect();
    let declare = DeclareQueue {
        vhost: "/".into(),
        name: "q".into(),
        generated: false,
        durable: true,
        auto_delete: false,
        exclusive_owner: None,
        arguments,
        user: "guest".into(),
        home: NodeId(1),
        members: members.clone(),
        offline_members: Vec::new(),
    };
    let queue = state
        .apply(Command::DeclareQueue(declare))
        .expect("declare queue")
        .queue
        .expect("outcome has a queue");
    Fixture {
        state,
        queue: queue.id,
        leader: NodeId(1),
        group: members.into_iter().map(|node| (node, true)).collect(),
        down: BTreeSet::new(),
        lost_keyspaces: BTreeSet::new(),
        failed: BTreeSet::new(),
        crash_point: None,
        fails_before_promotion: None,
        interrupt_changes: false,
        hibernating: true,
        stale_view: None,
        damaged: BTreeSet::new(),
        can_salvage: false,
        lagging: None,
        returns_during_restore: None,
        depose_on_add_learner: false,
        starts_before_withdrawal: false,
        outdated: None,
        empty: None,
        small_disk: None,
        last: 7,
        restarts_as_learner: None,
        unapplied: None,
    }
}

/// A membership change and its acceptable results.
struct Case {
    change: MemberChange,
    node: u64,
    fixture: fn() -> Fixture,
    /// The voter sets that are valid after recovery.
    allowed_voters: &'static [&'static [u64]],
}

fn with_wiped_node() -> Fixture {
    let mut fixture = fixture();
    put_node(&mut fixture.state, 33, "n3");
    fixture
}

/// Node 3 keeps its identity, but its replica has lost its data.
fn with_lost_replica() -> Fixture {
    let mut fixture = fixture();
    // Re-add node 3 so that its keyspace ID differs from that of the other members.
    let id = fixture.queue;
    let old = MemberRef { queue: id, node: 3, keyspace: fixture.queue.0 };
    fixture.state.apply(Command::RemoveMember(old)).expect("remove member");
    fixture.state.apply(Command::AddMember { queue: id, node: 3 }).expect("add member");
    let keyspace = fixture.queue().member(NodeId(3)).expect("member is recorded").keyspace.0;
    let name = MemberRef { queue: id, node: 3, keyspace };
    fixture.state.apply(Command::MembersStarted(vec![name])).expect("record member as started");
    fixture.lost_keyspaces.insert(keyspace);
    fixture
}

fn with_stopped_node() -> Fixture {
    let mut fixture = fixture();
    fixture.down.insert(NodeId(3));
    fixture
}

const CASES: &[Case] = &[
    Case {
        change: MemberChange::Add,
        node: 4,
        fixture,
        allowed_voters: &[&[1, 2, 3], &[1, 2, 3, 4]],
    },
    // An interrupted replacement must not leave the queue permanently one member short.
    Case {
        change: MemberChange::Add,
        node: 33,
        fixture: with_wiped_node,
        allowed_voters: &[&[1, 2, 33]],
    },
    Case {
        change: MemberChange::Add,
        node: 3,
        fixture: with_lost_replica,
        allowed_voters: &[&[1, 2, 3]],
    },
    Case {
        change: MemberChange::Delete { force: false },
        node: 3,
        fixture: with_stopped_node,
        allowed_voters: &[&[1, 2], &[1, 2, 3]],
    },
    Case {
        change: MemberChange::Delete { force: false },
        node: 2,
        fixture,
        allowed_voters: &[&[1, 3], &[1, 2, 3]],
    },
];

/// Runs a change. Returns `None` if the leader crashed.
async fn run_change(
    executor: &ChangeExecutor<FakeBackend>,
    case: &Case,
) -> Option<MemberChangeResult> {
    let queue = executor.backend.fixture.lock().queue;
    let mut crashed = executor.backend.crashed.subscribe();
    tokio::select! {
        biased;
        result = executor.execute(queue, NodeId(case.node), case.change) => Some(result),
        _ = crashed.wait_for(|crashed| *crashed) => None,
    }
}

/// Returns the next mandatory step, after recording the started members as a scan does.
async fn scan(executor: &ChangeExecutor<FakeBackend>, queue: QueueId) -> Option<Step> {
    let plan = plan(&DesiredState::default(), &observe(&executor.backend, queue)?);
    let started = plan.started.iter().map(|member| MemberRef::new(queue, member)).collect();
    executor
        .backend
        .submit(Command::MembersStarted(started))
        .await
        .expect("record started members");
    plan.steps.into_iter().next()
}

/// Makes another healthy voter the leader, or restarts a sole voter. It must take exactly the steps of its dry run.
async fn fail_over(executor: ChangeExecutor<FakeBackend>) -> ChangeExecutor<FakeBackend> {
    let mut fixture = executor.backend.fixture.into_inner();
    (fixture.crash_point, fixture.hibernating) = (None, true);
    let healthy = fixture.voters_by_health().0;
    let successor = healthy.iter().map(|node| NodeId(*node)).find(|node| *node != fixture.leader);
    assert!(successor.is_some() || healthy.len() == 1, "another healthy voter exists");
    fixture.leader = successor.unwrap_or(fixture.leader);
    let queue = fixture.queue;
    let executor = executor_for(fixture);
    let observed = observe(&executor.backend, queue).expect("the voter leads");
    for plan in dry_run(&DesiredState::default(), observed, 8) {
        let step = scan(&executor, queue).await;
        assert_eq!(step.as_ref(), plan.steps.first());
        if let Some(step) = step {
            executor.perform(queue, &step).await.expect("the step succeeds");
        }
    }
    assert_eq!(scan(&executor, queue).await, None);
    executor
}

#[tokio::test(start_paused = true)]
async fn interrupted_change_completes_or_has_no_effect() {
    let mut crashes = 0;
    for (number, case) in CASES.iter().enumerate() {
        for (step, takes_effect) in (1..30).flat_map(|step| [(step, false), (step, true)]) {
            let fixture = Fixture { crash_point: Some((step, takes_effect)), ..(case.fixture)() };
            let executor = executor_for(fixture);
            let result = run_change(&executor, case).await;
            let completed = result.is_some();
            if let Some(result) = result {
                assert!(result.expect("change succeeds").changed, "case {number}");
            } else {
                crashes += 1;
            }
            let executor = fail_over(executor).await;
            let before = executor.backend.fixture.lock().voters_by_health();
            let is_untouched = {
                let fixture = executor.backend.fixture.lock();
                fixture.group == (case.fixture)().group
            };
            if is_untouched && case.change == MemberChange::Add && !before.1.is_empty() {
                // The replacement never started, so the caller retries it.
                assert!(!completed);
                run_change(&executor, case).await.expect("no crash").expect("retry succeeds");
            }
            let fixture = executor.backend.fixture.lock();
            let voters: Vec<u64> = fixture.group.keys().map(|node| node.0).collect();
            let context =
                format!("case {number}, crash at step {step}, {takes_effect}: {voters:?}");
            assert!(case.allowed_voters.contains(&&*voters), "{context}");
            assert!(fixture.group.values().all(|is_voter| *is_voter), "{context}");
            let recorded: BTreeSet<u64> = fixture.queue().nodes().map(|node| node.0).collect();
            assert_eq!(recorded, voters.iter().copied().collect(), "{context}");
            assert!(
                fixture.queue().members.iter().all(|member| member.stage == MemberStage::Started),
                "{context}"
            );
            if completed {
                break;
            }
        }
    }
    assert!(crashes > 20, "only {crashes} changes were interrupted");
}

fn executor_for(fixture: Fixture) -> ChangeExecutor<FakeBackend> {
    ChangeExecutor::new(FakeBackend {
        fixture: Mutex::new(fixture),
        crashed: watch::Sender::new(false),
    })
}

#[tokio::test(start_paused = true)]
async fn learner_is_added_only_once_its_node_runs_the_new_replica() {
    let node = NodeId(4);
    let executor = executor_for(Fixture { outdated: Some(node), ..fixture() });
    let queue = executor.backend.fixture.lock().queue;
    let result = executor.execute(queue, node, MemberChange::Add).await;
    assert!(matches!(result, Err(MemberError::Failed(_))), "{result:?}");
    assert_eq!(executor.backend.fixture.lock().stage(4), None);

    let apply_metadata = async {
        tokio::time::sleep(REPLICA_TIMEOUT / 2).await;
        executor.backend.fixture.lock().outdated = None;
    };
    let (result, ()) =
        tokio::join!(executor.execute(queue, node, MemberChange::Add), apply_metadata);
    assert_eq!(result, Ok(MemberChangeOutcome { changed: true, size: 4 }));
}

#[tokio::test(start_paused = true)]
async fn recovery_does_not_promote_a_learner_for_what_an_earlier_replica_acknowledged() {
    let node = NodeId(4);
    for (outdated, empty) in [(Some(node), None), (None, Some(node))] {
        let mut fixture = Fixture { outdated, empty, ..fixture() };
        let queue = fixture.queue;
        let add = Command::AddMember { queue, node: node.0 };
        fixture.state.apply(add).expect("add member");
        fixture.group.insert(node, false);
        let executor = executor_for(fixture);
        let step = scan(&executor, queue).await.expect("the learner needs a step");
        assert!(executor.perform(queue, &step).await.is_err());
        {
            let mut fixture = executor.backend.fixture.lock();
            assert_eq!(fixture.group.get(&node), None);
            assert_eq!(fixture.stage(4), Some(MemberStage::Unstarted));
            fixture.outdated = None;
        }
        let fixture = fail_over(executor).await.backend.fixture.into_inner();
        assert_eq!(fixture.group.get(&node), Some(&true));
    }
}

#[tokio::test(start_paused = true)]
async fn empty_replica_of_an_unused_queue_is_not_promoted() {
    let node = NodeId(4);
    let executor =
        executor_for(Fixture { last: 0, restarts_as_learner: Some(node), ..with_unused_queue() });
    let queue = executor.backend.fixture.lock().queue;
    let result = executor.execute(queue, node, MemberChange::Add).await;
    assert!(matches!(result, Err(MemberError::Failed(_))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn mandatory_step_yields_to_an_operator() {
    let (executor, node) = (executor_for(fixture()), NodeId(4));
    let queue = executor.backend.fixture.lock().queue;
    let add = Command::AddMember { queue, node: node.0 };
    executor.backend.submit(add).await.expect("record the member");
    let step = scan(&executor, queue).await.expect("the member needs a step");
    let operator = executor.try_lock(queue);
    assert_eq!(executor.perform(queue, &step).await, Err(MemberError::ChangeInProgress));
    drop(operator);
    // The member is deleted while the step waits for a slot.
    executor.execute(queue, node, MemberChange::Delete { force: false }).await.unwrap();
    assert_eq!(executor.perform(queue, &step).await, Err(MemberError::ChangeInProgress));
    assert_eq!(executor.backend.fixture.lock().stage(4), None);
}

#[tokio::test(start_paused = true)]
async fn member_whose_record_arrives_late_is_not_removed() {
    let mut fixture = fixture();
    fixture.group.insert(NodeId(4), false);
    let (queue, executor) = (fixture.queue, executor_for(fixture));
    let step = scan(&executor, queue).await.expect("the member looks unrecorded");
    let add = Command::AddMember { queue, node: 4 };
    executor.backend.fixture.lock().unapplied = Some(add);
    assert_eq!(executor.perform(queue, &step).await, Err(MemberError::ChangeInProgress));
    assert!(executor.backend.fixture.lock().group.contains_key(&NodeId(4)));
}

#[tokio::test(start_paused = true)]
async fn unrecorded_member_is_removed() {
    let mut fixture = fixture();
    let before = fixture.group.clone();
    fixture.group.insert(NodeId(4), true);
    assert_eq!(fail_over(executor_for(fixture)).await.backend.fixture.into_inner().group, before);
}

/// Node 3 was down when the queue was declared, so it is an unstarted voter.
fn with_unstarted_voter() -> Fixture {
    let mut fixture = Fixture { down: [NodeId(3)].into(), ..with_unused_queue() };
    let members = fixture.queue().members[..2].iter();
    let started = members.map(|member| MemberRef::new(fixture.queue, member)).collect();
    fixture.state.apply(Command::MembersStarted(started)).expect("record members as started");
    assert_eq!(fixture.stage(3), Some(MemberStage::Unstarted));
    fixture
}

#[tokio::test(start_paused = true)]
async fn interrupted_relocation_keeps_the_size_even_if_the_node_returns() {
    let fixtures: [fn() -> Fixture; 2] = [with_stopped_node, with_unstarted_voter];
    let faults = [(false, false), (false, true), (true, false), (true, true)];
    for (fixture, (takes_effect, returns)) in
        fixtures.into_iter().flat_map(|fixture| faults.map(|fault| (fixture, fault)))
    {
        for step in 1.. {
            let executor =
                executor_for(Fixture { crash_point: Some((step, takes_effect)), ..fixture() });
            let queue = executor.backend.fixture.lock().queue;
            let mut crashed = executor.backend.crashed.subscribe();
            let result = tokio::select! {
                biased;
                result = executor.relocate(queue, NodeId(3), NodeId(4)) => Some(result),
                _ = crashed.wait_for(|crashed| *crashed) => None,
            };
            let context = format!("crash at step {step}, {takes_effect}, returns: {returns}");
            let expected = {
                let mut fixture = executor.backend.fixture.lock();
                let voters = fixture.group.values().filter(|is_voter| **is_voter).count();
                assert_eq!(voters, 3, "{context}");
                assert!(result.is_none() || fixture.stage(3).is_none(), "{result:?}");
                if returns {
                    fixture.down.clear();
                }
                if fixture.stage(4).is_some() { [1, 2, 4] } else { [1, 2, 3] }.map(NodeId)
            };
            let fixture = fail_over(executor).await.backend.fixture.into_inner();
            assert_eq!(fixture.group, expected.map(|node| (node, true)).into(), "{context}");
            assert!(fixture.queue().nodes().eq(expected), "{context}");
            if result.is_some() {
                assert!(step > 5, "{context}");
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_sole_voter_never_passes_through_two() {
    let voters = |executor: &ChangeExecutor<FakeBackend>| {
        executor.backend.fixture.lock().group.values().filter(|is_voter| **is_voter).count()
    };
    for takes_effect in [false, true] {
        for step in 1.. {
            let executor = executor_for(fixture());
            let queue = executor.backend.fixture.lock().queue;
            for node in [2, 3] {
                executor.delete_member(queue, NodeId(node), false).await.unwrap();
            }
            let sole = executor.backend.fixture.into_inner();
            let crash_point = Some((step, takes_effect));
            let executor = executor_for(Fixture { crash_point, ..sole });
            let mut crashed = executor.backend.crashed.subscribe();
            let result = tokio::select! {
                biased;
                result = executor.add_both(queue, NodeId(2), NodeId(3)) => Some(result),
                _ = crashed.wait_for(|crashed| *crashed) => None,
            };
            assert_ne!(voters(&executor), 2, "crash at step {step}");
            let recorded = executor.backend.fixture.lock().queue().members.len();
            assert_eq!(voters(&fail_over(executor).await), recorded, "crash at step {step}");
            assert_ne!(recorded, 2, "crash at step {step}");
            if let Some(result) = result {
                assert_eq!(result.map(|outcome| outcome.size), Ok(3));
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failed_relocation_keeps_the_old_member() {
    let executor =
        executor_for(Fixture { fails_before_promotion: Some(NodeId(4)), ..with_stopped_node() });
    let before = executor.backend.fixture.lock().queue().clone();
    let result = executor.relocate(before.id, NodeId(3), NodeId(4)).await;
    assert_eq!(result, Err(MemberError::NodeNotRunning));
    let fixture = fail_over(executor).await.backend.fixture.into_inner();
    assert_eq!(fixture.queue().members, before.members);
}

#[tokio::test(start_paused = true)]
async fn learner_that_fills_its_disk_is_withdrawn() {
    let (from, to) = (NodeId(3), NodeId(4));
    for case in ["addition", "resumed addition", "relocation", "resumed relocation"] {
        let executor = executor_for(Fixture { small_disk: Some(to), ..with_stopped_node() });
        let before = executor.backend.fixture.lock().queue().clone();
        let queue = before.id;
        let recorded = match case {
            "resumed addition" => Command::AddMember { queue, node: to.0 },
            "resumed relocation" => Command::RelocateMember { queue, from: from.0, to: to.0 },
            _ => Command::barrier(),
        };
        executor.backend.submit(recorded).await.expect("record the change");
        let result = if case == "relocation" {
            executor.relocate(before.id, from, to).await
        } else {
            executor.execute(before.id, to, MemberChange::Add).await
        };
        assert!(result.is_err_and(|error| error.to_string().contains("disk alarm")), "{case}");
        let fixture = executor.backend.fixture.lock();
        assert_eq!(fixture.queue().members, before.members, "{case}");
        assert!(!fixture.group.contains_key(&to), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn member_is_replaced_on_its_own_node_during_a_disk_alarm() {
    for (node, fixture) in [(NodeId(3), with_lost_replica()), (NodeId(33), with_wiped_node())] {
        let executor = executor_for(Fixture { small_disk: Some(node), ..fixture });
        let queue = executor.backend.fixture.lock().queue;
        let result = executor.execute(queue, node, MemberChange::Add).await;
        assert_eq!(result, Ok(MemberChangeOutcome { changed: true, size: 3 }));
    }
}

#[tokio::test(start_paused = true)]
async fn unstarted_voter_counts_towards_the_majority_that_refuses_a_forced_shrink() {
    let executor = executor_for(Fixture {
        can_salvage: true,
        down: BTreeSet::new(),
        ..with_unstarted_voter()
    });
    let queue = executor.backend.fixture.lock().queue;
    let result = executor.force_shrink(queue).await;
    assert_eq!(result, Err(MemberError::HasQuorum { running: 2, voters: 3 }));
}

#[tokio::test(start_paused = true)]
async fn unstarted_voter_does_not_delay_the_replacement_of_a_damaged_member() {
    let executor = executor_for(Fixture {
        damaged: [NodeId(2)].into(),
        down: BTreeSet::new(),
        ..with_unstarted_voter()
    });
    let queue = executor.backend.fixture.lock().queue;
    assert_eq!(executor.wait_for_other_voters(queue, NodeId(2)).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn refused_change_has_no_effect() {
    let assert_refused =
        |fixture: Fixture, node: u64, change: MemberChange, expected: MemberError| async move {
            let before = (fixture.state.queue_by_id(fixture.queue).cloned(), fixture.group.clone());
            let backend =
                FakeBackend { fixture: Mutex::new(fixture), crashed: watch::Sender::new(false) };
            let (executor, queue) =
                (ChangeExecutor::new(backend), before.0.as_ref().expect("queue exists").id);
            assert_eq!(executor.execute(queue, NodeId(node), change).await, Err(expected));
            let fixture = executor.backend.fixture.lock();
            assert_eq!((fixture.state.queue_by_id(queue).cloned(), fixture.group.clone()), before);
        };
    let delete = MemberChange::Delete { force: false };
    assert_refused(fixture(), 9, MemberChange::Add, MemberError::UnknownNode).await;
    assert_refused(with_wiped_node(), 3, MemberChange::Add, MemberError::UnknownNode).await;
    let offline = Fixture { down: [NodeId(4)].into(), ..fixture() };
    assert_refused(offline, 4, MemberChange::Add, MemberError::NodeNotRunning).await;
    // The previous incarnation stays while the new incarnation is offline.
    let offline = Fixture { down: [NodeId(33)].into(), ..with_wiped_node() };
    assert_refused(offline, 33, MemberChange::Add, MemberError::NodeNotRunning).await;
    let critical = Fixture { down: [NodeId(2)].into(), ..with_wiped_node() };
    assert_refused(
        critical,
        33,
        MemberChange::Add,
        MemberError::NoQuorum { running: 1, voters: 3 },
    )
    .await;
    let would_lose_quorum = MemberError::WouldLoseQuorum { running: 1, voters: 2 };
    // Node 2 is running, but its replica has failed.
    let failed = Fixture { failed: [NodeId(2)].into(), ..with_stopped_node() };
    assert_refused(failed, 3, delete, would_lose_quorum.clone()).await;
    assert_refused(with_stopped_node(), 2, delete, would_lose_quorum.clone()).await;
    // Node 3 is running, but its replica is lost.
    assert_refused(with_lost_replica(), 2, delete, would_lose_quorum).await;
    let mut last = fixture();
    last.group = [(NodeId(1), true)].into();
    assert_refused(last, 1, delete, MemberError::LastMember).await;
}

#[tokio::test(start_paused = true)]
async fn force_shrink_is_refused_if_a_majority_returns_during_the_restore() {
    let down = [NodeId(2), NodeId(3)].into();
    let fixture = Fixture { down, returns_during_restore: Some(NodeId(2)), ..fixture() };
    let queue = fixture.queue;
    let backend = FakeBackend { fixture: Mutex::new(fixture), crashed: watch::Sender::new(false) };
    let result = ChangeExecutor::new(backend).force_shrink(queue).await;
    assert_eq!(result, Err(MemberError::HasQuorum { running: 2, voters: 3 }));
}

#[tokio::test(start_paused = true)]
async fn force_shrink_does_not_count_a_voter_that_is_stuck_behind_damage() {
    for (is_damaged, is_lagging) in [(true, true), (true, false), (false, true)] {
        let damaged = is_damaged.then_some(NodeId(1)).into_iter().collect();
        let lagging = is_lagging.then_some(NodeId(2));
        let fixture = Mutex::new(Fixture { damaged, lagging, ..with_lost_replica() });
        let queue = fixture.lock().queue;
        let backend = FakeBackend { fixture, crashed: watch::Sender::new(false) };
        let result = ChangeExecutor::new(backend).force_shrink(queue).await;
        assert_eq!(result.is_ok(), is_damaged && is_lagging, "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn force_shrink_accepts_an_unstarted_member_only_if_it_has_data() {
    for (can_salvage, is_voter) in [(true, false), (false, true), (false, false)] {
        let mut fixture = Fixture { can_salvage, down: [NodeId(2), NodeId(3)].into(), ..fixture() };
        let queue = fixture.queue;
        let old = MemberRef { queue, node: 1, keyspace: queue.0 };
        fixture.state.apply(Command::RemoveMember(old)).expect("remove member");
        fixture.state.apply(Command::AddMember { queue, node: 1 }).expect("add member");
        fixture.group.insert(NodeId(1), can_salvage || is_voter);
        let executor = executor_for(fixture);
        let result = executor.force_shrink(queue).await;
        let expected = if can_salvage || is_voter {
            (Ok(MemberChangeOutcome { changed: true, size: 1 }), Some(MemberStage::SoleSurvivor))
        } else {
            (Err(MemberError::NoLocalMember), Some(MemberStage::Unstarted))
        };
        assert_eq!((result, executor.backend.fixture.lock().stage(1)), expected);
    }
}

/// Running nodes whose replicas are lost do not count towards a majority.
#[tokio::test(start_paused = true)]
async fn force_shrink_does_not_count_lost_replicas() {
    let force_shrink = |fixture: Fixture| async move {
        let queue = fixture.queue;
        let executor = executor_for(fixture);
        let result = executor.force_shrink(queue).await;
        let stage = executor.backend.fixture.lock().stage(1);
        (result, stage)
    };
    let has_quorum = |running| Err(MemberError::HasQuorum { running, voters: 3 });
    assert_eq!(force_shrink(fixture()).await, (has_quorum(3), Some(MemberStage::Started)));
    assert_eq!(
        force_shrink(with_lost_replica()).await,
        (has_quorum(2), Some(MemberStage::Started))
    );
    let (result, stage) =
        force_shrink(Fixture { down: [NodeId(2)].into(), ..with_lost_replica() }).await;
    assert_eq!(
        (result, stage),
        (Ok(MemberChangeOutcome { changed: true, size: 1 }), Some(MemberStage::SoleSurvivor))
    );
    let mut fixture = with_lost_replica();
    let name = MemberRef { queue: fixture.queue, node: 2, keyspace: fixture.queue.0 };
    fixture.state.apply(Command::MemberLost(name)).expect("record member as lost");
    let (result, stage) = force_shrink(fixture).await;
    assert_eq!(
        (result, stage),
        (Ok(MemberChangeOutcome { changed: true, size: 1 }), Some(MemberStage::SoleSurvivor))
    );
}

#[tokio::test(start_paused = true)]
async fn promotion_requires_reachable_learner_and_majority() {
    // Just before promotion, either the learner or a voter needed for the majority goes down.
    for (fixture, fails_before_promotion, expected) in [
        (fixture(), 4, MemberError::NodeNotRunning),
        (with_stopped_node(), 2, MemberError::NoQuorum { running: 2, voters: 4 }),
        (with_lost_replica(), 2, MemberError::NoQuorum { running: 2, voters: 4 }),
    ] {
        let fixture =
            Fixture { fails_before_promotion: Some(NodeId(fails_before_promotion)), ..fixture };
        let (before, queue) = (fixture.group.clone(), fixture.queue);
        let executor = ChangeExecutor::new(FakeBackend {
            fixture: Mutex::new(fixture),
            crashed: watch::Sender::new(false),
        });
        assert_eq!(executor.execute(queue, NodeId(4), MemberChange::Add).await, Err(expected));
        let voters = |group: &BTreeMap<NodeId, bool>| {
            group
                .iter()
                .filter(|(_, is_voter)| **is_voter)
                .map(|(node, _)| *node)
                .collect::<Vec<_>>()
        };
        assert_eq!(voters(&executor.backend.fixture.lock().group), voters(&before));
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_loss_times_out_without_rollback() {
    for (node, change) in [(4, MemberChange::Add), (3, MemberChange::Delete { force: false })] {
        let fixture = Fixture { interrupt_changes: true, ..fixture() };
        let queue = fixture.queue;
        let executor = ChangeExecutor::new(FakeBackend {
            fixture: Mutex::new(fixture),
            crashed: watch::Sender::new(false),
        });
        assert_eq!(executor.execute(queue, NodeId(node), change).await, Err(MemberError::TimedOut));
        // The change may still commit, so it is not rolled back.
        let fixture = executor.backend.fixture.lock();
        assert!(fixture.queue().member(NodeId(node)).is_some(), "{change:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_keeps_member_promoted_by_successor() {
    let four = NodeId(4);
    // The leader learns that it was deposed while waiting for the learner to catch up.
    let before = Fixture { lagging: Some(four), ..fixture() };
    let (queue, crashed) = (before.queue, watch::Sender::new(false));
    let executor =
        Arc::new(ChangeExecutor::new(FakeBackend { fixture: Mutex::new(before), crashed }));
    let add_task = tokio::spawn({
        let executor = Arc::clone(&executor);
        async move { executor.execute(queue, four, MemberChange::Add).await }
    });
    let deadline = Instant::now() + NO_PROGRESS_TIMEOUT;
    while executor.backend.fixture.lock().group.get(&four) != Some(&false) {
        assert!(Instant::now() < deadline, "no learner");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    executor.backend.fixture.lock().promote_by_new_leader(four, true);
    assert_eq!(add_task.await.expect("task does not panic"), Err(MemberError::NotLeader));
    assert_eq!(executor.backend.fixture.lock().stage(4), Some(MemberStage::Started));
    // The leader is deposed without noticing, and its change is rejected.
    let before = Fixture { depose_on_add_learner: true, ..fixture() };
    let crashed = watch::Sender::new(false);
    let executor = ChangeExecutor::new(FakeBackend { fixture: Mutex::new(before), crashed });
    let refused = Err(MemberError::Failed("stale leader".into()));
    assert_eq!(executor.execute(queue, four, MemberChange::Add).await, refused);
    assert_eq!(executor.backend.fixture.lock().stage(4), Some(MemberStage::Started));
    // The deposed leader takes the new record for stale, but must not remove it.
    let step = scan(&executor, queue).await.expect("the record looks stale");
    assert!(executor.perform(queue, &step).await.is_err());
    let delete = MemberChange::Delete { force: false };
    assert_eq!(executor.execute(queue, four, delete).await, Err(MemberError::TimedOut));
    assert_eq!(executor.backend.fixture.lock().stage(4), Some(MemberStage::Started));
}

#[tokio::test(start_paused = true)]
async fn failed_add_leaves_no_record() {
    let before = Fixture { lagging: Some(NodeId(4)), ..fixture() };
    let (queue, crashed) = (before.queue, watch::Sender::new(false));
    let executor =
        Arc::new(ChangeExecutor::new(FakeBackend { fixture: Mutex::new(before), crashed }));
    let add_task = tokio::spawn({
        let executor = Arc::clone(&executor);
        async move { executor.execute(queue, NodeId(4), MemberChange::Add).await }
    });
    let deadline = Instant::now() + NO_PROGRESS_TIMEOUT;
    while executor.backend.fixture.lock().group.len() < 4 {
        assert!(Instant::now() < deadline, "no learner");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    executor.backend.fixture.lock().down.insert(NodeId(4));
    assert_eq!(add_task.await.expect("task does not panic"), Err(MemberError::NodeNotRunning));
    let fixture = executor.backend.fixture.lock();
    assert_eq!((fixture.stage(4), fixture.group.len()), (None, 3));
}

#[test]
fn change_guard_is_exclusive_until_dropped() {
    let (fixture, crashed) = (fixture(), watch::Sender::new(false));
    let queue = fixture.queue;
    let executor = ChangeExecutor::new(FakeBackend { fixture: Mutex::new(fixture), crashed });
    let guard = executor.try_lock(queue).expect("queue is not locked");
    for _ in 0..2 {
        assert!(executor.try_lock(queue).is_none());
        assert!(executor.is_busy(queue));
    }
    drop(guard);
    assert!(!executor.is_busy(queue) && executor.try_lock(queue).is_some());
}

#[tokio::test(start_paused = true)]
async fn running_member_is_replaced_only_if_the_others_have_its_data() {
    for case in ["healthy", "damaged leader", "lagging voter", "two voters"] {
        let mut fixture = fixture();
        fixture.damaged.insert(NodeId(2));
        match case {
            "damaged leader" => _ = fixture.damaged.insert(NodeId(1)),
            "lagging voter" => fixture.lagging = Some(NodeId(3)),
            "two voters" => _ = fixture.group.remove(&NodeId(3)),
            _ => {}
        }
        let (queue, crashed) = (fixture.queue, watch::channel(false).0);
        let executor = ChangeExecutor::new(FakeBackend { fixture: Mutex::new(fixture), crashed });
        let result = executor.execute(queue, NodeId(2), MemberChange::Add).await;
        assert_eq!(result.is_ok_and(|outcome| outcome.changed), case == "healthy", "{case}");
        assert_eq!(executor.backend.fixture.lock().stage(2), Some(MemberStage::Started), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_member_that_was_never_recorded_as_started_is_replaced() {
    for stage in [MemberStage::Initial, MemberStage::Unstarted] {
        let mut fixture = Fixture { damaged: [NodeId(2)].into(), ..with_unused_queue() };
        let queue = fixture.queue;
        if stage == MemberStage::Unstarted {
            let others = [1, 3].map(|node| MemberRef { queue, node, keyspace: queue.0 });
            fixture.state.apply(Command::MembersStarted(others.into())).unwrap();
        }
        assert_eq!(fixture.stage(2), Some(stage));
        let executor = executor_for(fixture);
        assert!(executor.execute(queue, NodeId(2), MemberChange::Add).await.unwrap().changed);
        let fixture = executor.backend.fixture.lock();
        assert_ne!(fixture.queue().member(NodeId(2)).unwrap().keyspace.0, queue.0);
        assert_eq!(fixture.voters_by_health(), (vec![1, 2, 3], vec![]));
    }
}

#[tokio::test(start_paused = true)]
async fn member_with_the_only_intact_copy_is_removed_only_with_force() {
    // Node 1 leads. In the last case, the member to remove has no data.
    for (start, damaged, node, force, is_refused) in [
        (fixture(), vec![1, 2], 3, false, true),
        (with_stopped_node(), vec![1, 2], 3, false, true),
        (fixture(), vec![2, 3], 1, false, true),
        (fixture(), vec![1, 2], 3, true, false),
        (fixture(), vec![2], 3, false, false),
        (with_lost_replica(), vec![1, 2], 3, false, false),
    ] {
        let (queue, crashed) = (start.queue, watch::Sender::new(false));
        let damaged = damaged.into_iter().map(NodeId).collect();
        let fixture = Mutex::new(Fixture { damaged, ..start });
        let executor = ChangeExecutor::new(FakeBackend { fixture, crashed });
        let result = executor.execute(queue, NodeId(node), MemberChange::Delete { force }).await;
        assert_eq!(matches!(result, Err(MemberError::Failed(_))), is_refused, "{result:?}");
        let fixture = executor.backend.fixture.lock();
        assert_eq!((fixture.leader, fixture.stage(node).is_some()), (NodeId(1), is_refused));
    }
}

#[tokio::test(start_paused = true)]
async fn member_that_starts_during_its_removal_is_removed() {
    let start = Fixture { starts_before_withdrawal: true, ..with_unused_queue() };
    let (queue, crashed) = (start.queue, watch::Sender::new(false));
    let executor = ChangeExecutor::new(FakeBackend { fixture: Mutex::new(start), crashed });
    let result = executor.execute(queue, NodeId(3), MemberChange::Delete { force: false }).await;
    assert_eq!(result, Ok(MemberChangeOutcome { changed: true, size: 2 }));
    assert_eq!(executor.backend.fixture.lock().stage(3), None);
}

#[tokio::test(start_paused = true)]
async fn leadership_moves_to_a_damaged_member_only_with_force() {
    for (damaged, force, leader) in
        [(vec![3], false, 2), (vec![3], true, 2), (vec![2, 3], false, 1), (vec![2, 3], true, 3)]
    {
        let start = Fixture { damaged: damaged.into_iter().map(NodeId).collect(), ..fixture() };
        let (queue, crashed) = (start.queue, watch::Sender::new(false));
        let executor = ChangeExecutor::new(FakeBackend { fixture: Mutex::new(start), crashed });
        let view = executor.leader_view(queue).expect("node 1 leads");
        assert_eq!(executor.transfer_leadership(&view, force).await.is_ok(), leader != 1);
        assert_eq!(executor.backend.local_id(), NodeId(leader));
    }
}
