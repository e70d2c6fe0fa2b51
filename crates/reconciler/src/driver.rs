//! Runs the scheduler and the planner against the cluster.

mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use admin_api::members::MemberError;
use cluster::Cluster;
use cluster::metadata_store::MetadataStore;
use metadata::objects::node::Node;
use metadata::objects::policy::Policy;
use metadata::state::State;
use model::id::{NodeId, QueueId};
use model::time::{Millis, Timestamp};
use parking_lot::Mutex;
use raft::api::Role;
use raft::group::GroupId;
use rand::Rng as _;
use reconciler_planner::blocker::Blocker;
use reconciler_planner::desired::DesiredState;
use reconciler_planner::observed::ObservedState;
use reconciler_planner::plan::{Plan, plan};
use reconciler_planner::scheduler::{Event, Outcome, Scheduler, Task};
use reconciler_planner::step::{Action, Step};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::clock;
use crate::config::ReconciliationConfig;
use crate::event_loop::{ReconcileLoop, run_loop};
use crate::members::MembershipService;
use crate::membership_backend::fetch_progress;
use crate::observer::{ObserveContext, Observer};

/// How long a majority may take to confirm that this node leads.
const LEADERSHIP_CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// Time between the questions to the peers about a node that is down.
const DOWNTIME_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the free disk space of the peers is cached.
const HEADROOM_CACHE_TTL: Duration = Duration::from_secs(1);
/// Number of scheduler tasks handled before yielding to the runtime.
const TASKS_PER_YIELD: u32 = 32;

/// Feeds cluster events to the scheduler and executes the tasks that it returns.
#[derive(Debug)]
pub struct Reconciler {
    cluster: Arc<Cluster>,
    metadata: Arc<MetadataStore>,
    members: Arc<MembershipService>,
    settings: Mutex<ReconciliationConfig>,
    scheduler: Mutex<Scheduler>,
    observer: Mutex<Observer>,
    /// The last result of [`Self::fetch_headroom`], and when it arrived.
    headroom: Mutex<Option<(BTreeMap<NodeId, u64>, Instant)>>,
    /// The error of each queue whose last step failed.
    failures: Mutex<BTreeMap<QueueId, String>>,
    last_inputs: Mutex<ReconcileInputs>,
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

/// A step and its result. `Ok(true)` means that the membership changed.
type FinishedStep = (QueueId, Step, Result<bool, StepError>);

/// The reason why a step did not complete.
#[derive(Debug)]
pub(crate) enum StepError {
    /// A transient condition prevented the step. Not counted as a failure.
    NotStarted(String),
    /// The step failed or its outcome is unknown.
    Failed(String),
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
            observer: Mutex::default(),
            headroom: Mutex::default(),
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
        tokio::join!(run_loop(&self), self.watch_downtimes(), crate::repair::run(&self.members));
    }

    /// Keeps the observed downtimes current, and starts a pass when one reaches `replace_after`.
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
            let mut observer = self.observer.lock();
            if !observer.downtimes.keys().eq(downtimes.keys()) {
                self.members.triggers.on_peers_changed();
            }
            observer.downtimes = downtimes;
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
        match self.cluster.host.role(GroupId::from(queue))? {
            Role::Leader { .. } => {}
            Role::Follower { .. } => return None,
        }
        let (mut desired, mut observed) = self.observe(queue)?;
        if plan(&desired, &observed).needs_space() {
            let headroom = self.fetch_headroom(queue).await;
            (desired, observed) = self.observe(queue)?;
            observed.disk_headroom = headroom;
        }
        let plan = plan(&desired, &observed);
        self.log_blockers(&observed, &plan);
        if plan.awaits_progress() {
            // A group that fails to wake logs the error itself.
            drop(self.cluster.host.wake(GroupId::from(queue)).await);
        }
        Some(plan)
    }

    /// Returns the bytes that each connected peer can store before it raises a disk alarm. One that
    /// does not respond has no limit. `queue` only keeps the responses small.
    async fn fetch_headroom(&self, queue: QueueId) -> BTreeMap<NodeId, u64> {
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

    /// Calls [`Observer::observe`] with the current settings and scheduler state.
    pub fn observe(&self, id: QueueId) -> Option<(DesiredState, ObservedState)> {
        let now = clock::now();
        let cx = ObserveContext {
            now,
            settings: self.settings(),
            is_busy: self.members.is_busy(id),
            failed_nodes: self.scheduler.lock().failed_nodes(now, id),
        };
        self.observer.lock().observe(&self.members.executor.backend, id, cx)
    }

    fn log_blockers(&self, observed: &ObservedState, plan: &Plan) {
        // Warn about conditions that do not resolve themselves and are not logged elsewhere.
        for blocker in &plan.blockers {
            let state = self.metadata.state();
            let queue = state.queue_by_id(observed.queue);
            let (vhost, name) =
                queue.map(|queue| (&*queue.vhost, &*queue.name)).unwrap_or_default();
            if matches!(blocker, Blocker::NodeForgotten { .. } | Blocker::NoMajority { .. }) {
                tracing::warn!(vhost, queue = name, reason = %blocker, "cannot reconcile queue membership");
            } else {
                tracing::debug!(vhost, queue = name, reason = %blocker, "skipped membership change");
            }
        }
    }

    /// Confirms leadership and executes `step`. Returns whether the membership changed.
    async fn perform(&self, queue: QueueId, step: &Step) -> Result<bool, StepError> {
        let confirmation = self.cluster.host.read_index(GroupId::from(queue));
        match tokio::time::timeout(LEADERSHIP_CHECK_TIMEOUT, confirmation).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => return Err(StepError::NotStarted(error.to_string())),
            Err(_) => return Err(StepError::NotStarted(Blocker::Unconfirmed.to_string())),
        }
        let result = match &step.action {
            // For a replacement, the add finds the old member in the metadata and removes it first.
            Action::Add { node }
            | Action::Promote { node }
            | Action::Replace { replacement: node, .. } => {
                self.members.add_as_leader(queue, node.id).await
            }
            Action::Relocate { from, to } => {
                self.members.executor.relocate(queue, from.id, to.id).await
            }
            Action::Remove { node } => self.members.delete_as_leader(queue, node.id, false).await,
        };
        Ok(result?.changed)
    }
}

impl ReconcileLoop for Arc<Reconciler> {
    type StepOutput = FinishedStep;

    async fn wait_for_trigger(&self) {
        self.members.triggers.notified().await;
    }

    fn deadline(&self) -> Option<Instant> {
        self.scheduler.lock().deadline().map(to_instant)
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

    async fn run_due_tasks(&self, steps: &mut JoinSet<FinishedStep>) {
        for count in 1_u32.. {
            let task = self.scheduler.lock().next_task(clock::now());
            match task {
                None => return,
                Some(Task::Check(queue)) => match self.check(queue).await {
                    Some(plan) => self.dispatch(Event::Checked(queue, Box::new(plan))),
                    None => self.on_leadership_lost(queue),
                },
                Some(Task::Perform(queue, step)) => {
                    if let Some(node) = step.action.target_node() {
                        self.observer.lock().add_expected_member(node);
                    }
                    let this = Arc::clone(self);
                    steps.spawn(async move {
                        let task_step = step.clone();
                        let work = async move { this.perform(queue, &task_step).await };
                        // The nested task ensures that a panic does not leak the queue's
                        // concurrency slot.
                        let result = runtime::task::spawn(work).await;
                        let result = result.map_err(|error| StepError::Failed(error.to_string()));
                        (queue, step, result.flatten())
                    });
                }
            }
            if count.is_multiple_of(TASKS_PER_YIELD) {
                tokio::task::yield_now().await;
            }
        }
    }

    fn on_step_finished(&self, (queue, step, result): FinishedStep) {
        let state = self.metadata.state();
        let record = state.queue_by_id(queue);
        let (vhost, name) = record.map(|queue| (&*queue.vhost, &*queue.name)).unwrap_or_default();
        let outcome = match result {
            Ok(changed) => {
                self.failures.lock().remove(&queue);
                if changed {
                    tracing::info!(vhost, queue = name, step = %step.action, reason = %step.reason, "reconciliation step completed");
                }
                Outcome::Done
            }
            Err(StepError::NotStarted(cause)) => {
                tracing::info!(vhost, queue = name, step = %step.action, reason = %step.reason, cause, "reconciliation step not started");
                Outcome::NotStarted
            }
            Err(StepError::Failed(error)) => {
                tracing::warn!(vhost, queue = name, step = %step.action, reason = %step.reason, error, "reconciliation step failed");
                // If leadership has moved, the new leader reports on this queue.
                if self.scheduler.lock().is_leader(queue) {
                    self.failures.lock().insert(queue, format!("{}: {error}", step.action));
                }
                Outcome::Failed
            }
        };
        self.dispatch(Event::Finished { queue, step, outcome });
    }
}

impl From<MemberError> for StepError {
    fn from(error: MemberError) -> Self {
        match error {
            MemberError::ChangeInProgress
            | MemberError::NotLeader
            | MemberError::NoLeader
            | MemberError::Unavailable(_) => Self::NotStarted(error.to_string()),
            _ => Self::Failed(error.to_string()),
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

/// Returns a random jitter in thousandths of the interval, at most ±10%.
fn jitter() -> i16 {
    rand::rng().random_range(-100..=100)
}

fn to_instant(at: Timestamp) -> Instant {
    Instant::now() + Duration::from_millis(at.0.saturating_sub(clock::now().0))
}

#[cfg(test)]
mod tests {
    use metadata::command::{Command, PutNode};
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
            feature_level: None,
            boot_nonces,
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
