//! Runs the scheduler and the planner against the cluster.

mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use admin_api::members::{MemberChangeResult, MemberError};
use cluster::Cluster;
use cluster::metadata_store::MetadataStore;
use metadata::command::{Command, MemberRef};
use metadata::objects::node::Node;
use metadata::objects::policy::Policy;
use metadata::state::State;
use model::id::{NodeId, QueueId};
use model::time::Millis;
use parking_lot::Mutex;
use raft::group::GroupId;
use reconciler_planner::blocker::Blocker;
use reconciler_planner::desired::DesiredState;
use reconciler_planner::observed::ObservedState;
use reconciler_planner::plan::{Plan, plan};
use reconciler_planner::scheduler::{Event, Outcome, Scheduler, Task};
use reconciler_planner::step::Step;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::clock;
use crate::config::ReconciliationConfig;
use crate::event_loop::{ReconcileLoop, run_loop};
use crate::members::MembershipService;
use crate::membership_backend::{MembershipBackend as _, fetch_progress};
use crate::observer::{NodeCache, observe};

/// How long a majority may take to confirm that this node leads.
const LEADERSHIP_CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// Time between the questions to the peers about a node that is down.
const DOWNTIME_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the free disk space of the peers is cached.
const HEADROOM_CACHE_TTL: Duration = Duration::from_secs(1);
/// Number of queues planned before yielding to the runtime.
const QUEUES_PER_YIELD: usize = 32;
const MAX_MEMBERS_PER_COMMAND: usize = 500;

/// Feeds cluster events to the scheduler and executes the tasks that it returns.
#[derive(Debug)]
pub struct Reconciler {
    cluster: Arc<Cluster>,
    metadata: Arc<MetadataStore>,
    members: Arc<MembershipService>,
    settings: Mutex<ReconciliationConfig>,
    scheduler: Mutex<Scheduler>,
    backlog: Mutex<Backlog>,
    nodes: Mutex<NodeCache>,
    /// The last result of [`Self::fetch_headroom`], and when it arrived.
    headroom: Mutex<Option<(BTreeMap<NodeId, u64>, Instant)>>,
    /// The nodes to which running steps copy each queue, and its bytes. Their headroom lacks those yet.
    transfers: Mutex<BTreeMap<QueueId, (Vec<NodeId>, u64)>>,
    /// The error of each queue whose last step failed.
    failures: Mutex<BTreeMap<QueueId, String>>,
    last_inputs: Mutex<ReconcileInputs>,
}

/// Numbers of queues in the last scan. A pass cannot count them, because it reaches a queue only
/// when that can take a step.
#[derive(Debug, Clone, Copy, Default)]
struct Backlog {
    below_target: u64,
    remaining: u64,
}

/// The nodes, policies and connections last seen, used to detect relevant changes.
#[derive(Debug, Default)]
struct ReconcileInputs {
    nodes: Vec<Arc<Node>>,
    policies: Vec<Policy>,
    policy_changes: u64,
    /// `(node, boot number)` of each connected peer.
    connected: BTreeSet<(NodeId, u64)>,
}

impl Reconciler {
    pub fn new(members: Arc<MembershipService>, settings: ReconciliationConfig) -> Self {
        let scheduler = Scheduler::new(clock::now(), settings.timing(), jitter());
        Self {
            cluster: Arc::clone(&members.cluster),
            metadata: Arc::clone(&members.metadata),
            members,
            settings: Mutex::new(settings),
            scheduler: Mutex::new(scheduler),
            backlog: Mutex::default(),
            nodes: Mutex::default(),
            headroom: Mutex::default(),
            transfers: Mutex::default(),
            failures: Mutex::default(),
            last_inputs: Mutex::default(),
        }
    }

    /// Applies reloaded settings.
    pub fn reload(&self, settings: ReconciliationConfig) {
        let before = std::mem::replace(&mut *self.settings.lock(), settings);
        if before != settings {
            tracing::info!(?settings, "membership reconciliation settings changed");
            self.dispatch(Event::Reloaded(settings.timing()));
            self.members.triggers.on_metadata_changed();
        }
    }

    pub fn settings(&self) -> ReconciliationConfig {
        *self.settings.lock()
    }

    /// Runs until shutdown.
    pub async fn run(self: Arc<Self>) {
        let members = &self.members;
        tokio::join!(
            run_loop(&self),
            self.watch_downtimes(),
            crate::repair::run(members),
            crate::homecoming::run(members),
        );
    }

    /// Keeps the observed downtimes current, and acts when one reaches `replace_after`.
    async fn watch_downtimes(&self) {
        let mut overdue = BTreeSet::new();
        loop {
            tokio::time::sleep(DOWNTIME_POLL_INTERVAL).await;
            let settings = self.settings();
            let delay = settings.replace_after.filter(|_| settings.enabled).map(Millis::from);
            let downtimes =
                if delay.is_some() { self.cluster.downtimes().await } else { BTreeMap::new() };
            let previous = std::mem::take(&mut overdue);
            let due = downtimes.iter().filter(|(_, downtime)| Some(**downtime) >= delay);
            overdue.extend(due.map(|(node, _)| *node));
            self.cluster.demote_dead_voter(&overdue).await;
            let mut nodes = self.nodes.lock();
            if !nodes.downtimes.keys().eq(downtimes.keys()) {
                self.members.triggers.on_peers_changed();
            }
            nodes.downtimes = downtimes;
            for node in overdue.difference(&previous) {
                tracing::warn!(
                    node = %self.metadata.state().node_name(*node),
                    "node has been down for longer than replace_after; its queue members are \
                     replaced where possible. Start the node, or forget it if it is lost"
                );
                self.members.triggers.request_pass();
            }
        }
    }

    fn on_leadership_lost(&self, queue: QueueId) {
        self.failures.lock().remove(&queue);
        self.dispatch(Event::LeadershipLost(queue));
    }

    fn dispatch(&self, event: Event) {
        self.scheduler.lock().on_event(clock::now(), event, jitter());
    }

    /// Plans the next step for `queue`. Returns `None` if the queue is deleted or not led by this
    /// node.
    async fn check(&self, queue: QueueId) -> Option<Plan> {
        let (mut desired, mut observed) = self.observe(queue)?;
        if plan(&desired, &observed).needs_space() {
            let mut headroom = self.fetch_headroom(queue).await;
            self.transfers.lock().values().for_each(|transfer| deduct(&mut headroom, transfer));
            (desired, observed) = self.observe(queue)?;
            observed.disk_headroom = headroom;
        }
        let plan = plan(&desired, &observed);
        self.log_blockers(queue, &plan);
        if plan.awaits_progress() {
            // A group that fails to wake logs the error itself.
            drop(self.cluster.host.wake(GroupId::from(queue)).await);
        }
        Some(plan)
    }

    /// Plans the mandatory steps of all queues that this node leads. Queues without a leader have
    /// none; their next leader scans them. Also counts the [`Backlog`].
    async fn scan(&self, tasks: &mut JoinSet<()>) {
        // Every mandatory step changes the metadata.
        if !self.cluster.metadata_group.proposer.is_available() {
            return self.dispatch(Event::Scanned(BTreeMap::new()));
        }
        let (mut steps, mut started, mut backlog) =
            (BTreeMap::new(), Vec::new(), Backlog::default());
        for queues in self.members.queues.led_queues().chunks(QUEUES_PER_YIELD) {
            for &queue in queues {
                let Some((desired, observed)) = self.observe(queue) else { continue };
                let complete = plan(&desired, &observed);
                backlog.below_target += u64::from(desired.enabled && complete.is_below_target());
                backlog.remaining += u64::from(complete.has_work());
                let plan = plan(&DesiredState::default(), &observed);
                started.extend(plan.started.iter().map(|member| MemberRef::new(queue, member)));
                if !plan.steps.is_empty() {
                    steps.insert(queue, plan.steps);
                }
            }
            tokio::task::yield_now().await;
        }
        *self.backlog.lock() = backlog;
        self.dispatch(Event::Scanned(steps));
        let members = Arc::clone(&self.members);
        tasks.spawn(async move {
            for chunk in started.chunks(MAX_MEMBERS_PER_COMMAND) {
                if let Err(refusal) =
                    members.metadata.submit(Command::MembersStarted(chunk.to_vec())).await
                {
                    tracing::info!(%refusal, "failed to record members as started; will retry");
                    break;
                }
            }
            members.drain_if_in_maintenance().await;
        });
    }

    /// Returns the bytes that each connected peer can store before it raises a disk alarm. One that
    /// does not respond has no limit. `queue` only keeps the responses small.
    pub async fn fetch_headroom(&self, queue: QueueId) -> BTreeMap<NodeId, u64> {
        let peers: Vec<NodeId> =
            self.cluster.connected_peers().iter().map(|peer| peer.id).collect();
        let cached = self.headroom.lock().clone();
        if let Some((headroom, fetched_at)) = cached
            && fetched_at.elapsed() < HEADROOM_CACHE_TTL
            && peers.iter().all(|peer| headroom.contains_key(peer))
        {
            return headroom;
        }
        let mut headroom: BTreeMap<NodeId, u64> =
            peers.iter().map(|peer| (*peer, u64::MAX)).collect();
        for (node, progress) in fetch_progress(&self.cluster, queue, peers).await {
            headroom.insert(node, progress.disk_headroom);
        }
        *self.headroom.lock() = Some((headroom.clone(), Instant::now()));
        headroom
    }

    /// Returns the planner's input for all steps, or `None` unless this node leads the queue.
    fn observe(&self, id: QueueId) -> Option<(DesiredState, ObservedState)> {
        let (now, state, executor) = (clock::now(), self.metadata.state(), &self.members.executor);
        let mut observed = observe(&executor.backend, id)?;
        observed.is_changing |= executor.is_busy(id);
        observed.failed_nodes = self.scheduler.lock().failed_nodes(now, id);
        self.nodes.lock().fill(now, &state, &mut observed.nodes);
        Some((self.settings().desired(&state, state.queue_by_id(id)?), observed))
    }

    fn log_blockers(&self, queue: QueueId, plan: &Plan) {
        for blocker in &plan.blockers {
            let (vhost, name) = self.metadata.state().queue_label(queue);
            // Warn about conditions that do not resolve themselves and are not logged elsewhere.
            if matches!(blocker, Blocker::NodeForgotten { .. } | Blocker::NoMajority { .. }) {
                tracing::warn!(%vhost, queue = %name, reason = %blocker, "cannot reconcile queue membership");
            } else {
                tracing::debug!(%vhost, queue = %name, reason = %blocker, "skipped membership change");
            }
        }
    }

    /// Executes `step`. An optional step begins a new change, so leadership is confirmed first.
    async fn perform(&self, queue: QueueId, step: &Step) -> MemberChangeResult {
        let executor = &self.members.executor;
        let confirmation = executor.backend.confirm_leadership(queue);
        if !step.is_mandatory()
            && tokio::time::timeout(LEADERSHIP_CHECK_TIMEOUT, confirmation).await != Ok(true)
        {
            return Err(MemberError::Unavailable(
                "no majority confirmed the leader in time".into(),
            ));
        }
        executor.perform(queue, step).await
    }

    /// Performs `step` and reports the outcome to the scheduler.
    async fn run_step(self: Arc<Self>, queue: QueueId, step: Step) {
        let (this, task_step) = (Arc::clone(&self), step.clone());
        // The nested task ensures that a panic does not leak the queue's concurrency slot.
        let result =
            runtime::task::spawn(async move { this.perform(queue, &task_step).await }).await;
        let transfer = self.transfers.lock().remove(&queue);
        if let (Some(transfer), Some((cached, _))) = (transfer, &mut *self.headroom.lock()) {
            deduct(cached, &transfer);
        }
        let (vhost, name) = self.metadata.state().queue_label(queue);
        let Step { action, reason } = step;
        let outcome = match result
            .unwrap_or_else(|error| Err(MemberError::Failed(error.to_string())))
        {
            Ok(outcome) => {
                self.failures.lock().remove(&queue);
                if outcome.changed {
                    tracing::info!(%vhost, queue = %name, step = %action, %reason, "reconciliation step completed");
                }
                Outcome::Done
            }
            Err(
                cause @ (MemberError::ChangeInProgress
                | MemberError::NotLeader
                | MemberError::NoLeader
                | MemberError::Unavailable(_)),
            ) => {
                tracing::info!(%vhost, queue = %name, step = %action, %reason, %cause, "reconciliation step not started");
                Outcome::NotStarted
            }
            Err(error) => {
                tracing::warn!(%vhost, queue = %name, step = %action, %reason, %error, "reconciliation step failed");
                // If leadership has moved, the new leader reports on this queue.
                if self.scheduler.lock().is_leader(queue) {
                    self.failures.lock().insert(queue, format!("{action}: {error}"));
                }
                Outcome::Failed
            }
        };
        self.dispatch(Event::Finished(queue, outcome));
    }
}

impl ReconcileLoop for Arc<Reconciler> {
    async fn wait_for_trigger(&self) {
        self.members.triggers.notified().await;
    }

    fn deadline(&self) -> Instant {
        let deadline = self.scheduler.lock().deadline();
        Instant::now() + Duration::from_millis(deadline.0.saturating_sub(clock::now().0))
    }

    /// Converts pending triggers into scheduler events.
    fn process_triggers(&self) {
        let pending = self.members.triggers.take();
        for (queue, is_leader) in pending.leadership {
            if is_leader {
                self.dispatch(Event::LeadershipGained(queue));
            } else {
                self.on_leadership_lost(queue);
            }
        }
        let mut last_inputs = self.last_inputs.lock();
        if pending.metadata_changed {
            let current = ReconcileInputs {
                connected: std::mem::take(&mut last_inputs.connected),
                ..ReconcileInputs::from_state(&self.metadata.state())
            };
            if !current.same_metadata(&last_inputs) {
                self.dispatch(Event::Trigger);
            }
            *last_inputs = current;
        }
        if pending.peers_changed {
            self.dispatch(Event::Trigger);
            let connected: Vec<(NodeId, u64)> =
                self.cluster.connected_peers().iter().map(|peer| (peer.id, peer.boot)).collect();
            for boot in connected.iter().filter(|boot| !last_inputs.connected.contains(boot)) {
                self.dispatch(Event::NodeUp(boot.0));
            }
            last_inputs.connected = connected.into_iter().collect();
        }
        if pending.pass_requested {
            self.dispatch(Event::RunNow);
        }
    }

    async fn run_due_tasks(&self, steps: &mut JoinSet<()>) {
        for count in 1_usize.. {
            let task = self.scheduler.lock().next_task(clock::now());
            match task {
                None => return,
                Some(Task::Check(queue)) => match self.check(queue).await {
                    Some(plan) => self.dispatch(Event::Checked(queue, Box::new(plan))),
                    None => self.on_leadership_lost(queue),
                },
                Some(Task::Scan) => self.scan(steps).await,
                Some(Task::Perform(queue, step)) => {
                    for node in step.action.target_nodes() {
                        self.nodes.lock().add_expected_member(node);
                    }
                    let bytes = self.observe(queue).map_or(0, |(_, it)| it.transfer_bytes);
                    self.transfers
                        .lock()
                        .insert(queue, (step.action.target_nodes().collect(), bytes));
                    steps.spawn(Arc::clone(self).run_step(queue, step));
                }
            }
            if count.is_multiple_of(QUEUES_PER_YIELD) {
                tokio::task::yield_now().await;
            }
        }
    }
}

impl ReconcileInputs {
    fn from_state(state: &State) -> Self {
        let policies = state.vhosts().flat_map(|vhost| {
            state.policies(&vhost.name).chain(state.operator_policies(&vhost.name)).cloned()
        });
        let connected = BTreeSet::new();
        Self {
            nodes: state.nodes().cloned().collect(),
            policies: policies.collect(),
            policy_changes: state.policy_changes(),
            connected,
        }
    }

    /// Also detects a drain or a policy that was reverted between two calls, because a queue that
    /// was checked meanwhile must be checked again.
    fn same_metadata(&self, other: &Self) -> bool {
        self.nodes.iter().map(Arc::as_ptr).eq(other.nodes.iter().map(Arc::as_ptr))
            && self.policy_changes == other.policy_changes
            && self.policies == other.policies
    }
}

fn deduct(headroom: &mut BTreeMap<NodeId, u64>, (nodes, bytes): &(Vec<NodeId>, u64)) {
    for (_, left) in headroom.iter_mut().filter(|(node, _)| nodes.contains(node)) {
        *left = left.saturating_sub(*bytes);
    }
}

/// Returns a random jitter in thousandths of the interval, at most ±10%.
fn jitter() -> i16 {
    rand::random_range(-100..=100)
}

#[cfg(test)]
mod tests {
    use metadata::command::PutNode;
    use metadata::objects::node::NodeRole;
    use metadata::objects::policy::ApplyTo;
    use metadata::objects::vhost::Vhost;

    use super::*;

    #[test]
    fn policy_that_has_already_been_reverted_counts_as_a_change() {
        let mut state = State::new();
        state.apply(Command::PutVhost(Vhost::named("/"))).unwrap();
        let before = ReconcileInputs::from_state(&state);
        let policy = Policy {
            owner: None,
            vhost: "/".into(),
            name: "p".into(),
            pattern: ".*".into(),
            apply_to: ApplyTo::Queues,
            definition: [("target-group-size".to_owned(), 5.into())].into_iter().collect(),
            priority: 0,
        };
        state.apply(Command::PutPolicy(policy)).unwrap();
        state.apply(Command::DeletePolicy { vhost: "/".into(), name: "p".into() }).unwrap();
        assert!(!ReconcileInputs::from_state(&state).same_metadata(&before));
    }

    #[test]
    fn drain_that_has_already_ended_counts_as_a_change() {
        let mut state = State::new();
        let (name, address) = ("a".into(), String::new());
        let (role, boot_nonces) = (NodeRole::Full, Vec::new());
        let put = PutNode {
            id: 1,
            name,
            address,
            role,
            boot: 1,
            zone: None,
            max_version: None,
            boot_nonces,
            boot_ends: Vec::new(),
        };
        state.apply(Command::PutNode(put)).unwrap();
        let before = ReconcileInputs::from_state(&state);
        assert!(ReconcileInputs::from_state(&state.clone()).same_metadata(&before));
        for enabled in [true, false] {
            state.apply(Command::SetMaintenance { id: 1, enabled }).unwrap();
        }
        assert!(!ReconcileInputs::from_state(&state).same_metadata(&before));
    }
}
