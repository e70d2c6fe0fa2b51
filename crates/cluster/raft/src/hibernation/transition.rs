//! Transitions into and out of hibernation (*suspending* and *waking*). A *resumed leader* has
//! woken and continues its term without an election.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use model::id::NodeId;
use openraft::raft::ClientWriteResult;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};

use super::{MembershipSummary, Phase, ProposalGate, RaftInstance, Transition};
use crate::config;
use crate::group::Group;
use crate::group_log::storage::LogStore;
use crate::hibernation::policy::{Activity, WAKE_PERMIT_TIMEOUT};
use crate::host::{FailureDetection, GroupError, HostShared, NotLeader};
use crate::inbox::Raft;
use crate::network::NetworkFactory;
use crate::rpc::Message;
use crate::session::{AppendSessions, HibernatingLeader};
use crate::snapshot_transfer::SnapshotSender;
use crate::state_machine_adapter::StateMachineAdapter;
use crate::types::{
    Callback, LogId, ProposalData, Types, Vote, VoteRequest, is_joint, log_id, vote,
};

static NEXT_INSTANCE_ID: AtomicU64 = AtomicU64::new(1);

impl Transition {
    /// Wakes all waiters so that they re-check the phase.
    fn finish(self) {
        for waiter in self.waiters {
            // The waiter may have been cancelled.
            let _ignored = waiter.send(());
        }
    }
}

/// Runs a new instance as the leader that `vote`, the stored vote, has elected.
///
/// openraft starts every instance as a follower, because a restarted leader may have lost entries
/// that its followers hold. It leads again once it receives its own committed vote, and then appends
/// a no-op entry. That is safe only if the log holds every entry of the term; see
/// `docs/design/raft.md`.
async fn run_as_leader(raft: &Raft, vote: Vote) -> Result<(), String> {
    // A sole voter would otherwise campaign at once.
    raft.runtime_config().elect(false);
    raft.run();
    let request = VoteRequest::new(vote, Some(log_id(vote.leader_id.term, u64::MAX)));
    let response = raft.vote(request).await.map_err(|error| error.to_string())?;
    // openraft does not promise that granting this vote makes a leader. A peer may have deposed it.
    let leads =
        raft.with_raft_state(move |it| it.server_state.is_leader() || *it.vote_ref() != vote);
    let leads = leads.await.map_err(|error| error.to_string())?;
    raft.runtime_config().elect(raft.config().enable_elect);
    (response.vote_granted && leads).then_some(()).ok_or_else(|| format!("failed to resume {vote}"))
}

/// Waits until openraft accepts leader operations in `term`, moves to a later term, or stops.
async fn wait_for_leadership(
    instance: &RaftInstance,
    term: u64,
    timeout: Option<Duration>,
) -> Result<(), GroupError> {
    let is_resolved = move |metrics: &openraft::RaftMetrics<Types>| {
        let voters = metrics.membership_config.membership().voter_ids().count();
        metrics.last_quorum_acked.is_some()
            || voters == 1
            || metrics.current_term > term
            || metrics.running_state.is_err()
    };
    let wait = instance.raft.wait(timeout);
    let result = wait.metrics(is_resolved, "leader acknowledged by a majority").await;
    result.map(drop).map_err(GroupError::refused)
}

impl Group {
    /// Passes a proposal to openraft without blocking.
    pub(super) fn submit_proposal(
        self: &Arc<Self>,
        instance: &RaftInstance,
        payload: Bytes,
    ) -> Result<(), NotLeader> {
        let term = self.state_machine.leader_term().ok_or(NotLeader)?;
        let group = Arc::downgrade(self);
        let callback = Callback(Box::new(move |result: ClientWriteResult<Types>| {
            if let Some(group) = result.err().and_then(|_| group.upgrade()) {
                group.on_proposal_refused(term);
            }
        }));
        let proposed = instance.raft.client_write_ff(ProposalData::Opaque(payload), Some(callback));
        // The future only waits for capacity in a channel far larger than the number of proposals
        // in flight. `unconstrained` keeps Tokio's cooperative budget from making it yield.
        match tokio::task::unconstrained(proposed).now_or_never() {
            Some(Ok(())) => Ok(()),
            Some(Err(_)) | None => Err(NotLeader),
        }
    }

    /// Steps down, because the proposer waits until its entry is applied or leadership is lost.
    /// openraft refuses entries, and stays leader, while a majority has not acknowledged it recently.
    /// New voters may not have done so at all.
    fn on_proposal_refused(&self, term: u64) {
        if self.state_machine.leader_term() == Some(term)
            && let Some(shared) = self.host.upgrade()
        {
            self.election.lock().quorum_lost_term = Some(term);
            shared.wakeup.check_group(self.id);
        }
    }

    /// Starts waking the group in the background if it is hibernating.
    pub(super) fn start_waking(self: &Arc<Self>, phase: &mut Phase, mut transition: Transition) {
        let Phase::Hibernating(summary) = phase else { return };
        let summary = std::mem::take(summary);
        let (throttle, is_urgent) = oneshot::channel();
        let may_throttle = self.detection == FailureDetection::Supervised
            && !transition.proposals.is_empty()
            && !transition.wake_requested
            && !self.inbox.has_pending();
        transition.throttle = may_throttle.then_some(throttle);
        *phase = Phase::Waking(transition, summary);
        let group = Arc::clone(self);
        let waking = group.finish_waking(is_urgent);
        match self.detection {
            FailureDetection::Supervised => self.inbox.tasks.spawn(waking),
            // Applying entries takes time in the metadata group, and must not delay its heartbeats.
            FailureDetection::Heartbeats => drop(Types::spawn(waking)),
        }
    }

    async fn finish_waking(self: Arc<Self>, is_urgent: oneshot::Receiver<Infallible>) {
        let Some(shared) = self.host.upgrade() else { return };
        let permit = tokio::select! {
            biased;
            _ = is_urgent => None,
            permit = Arc::clone(&shared.wake_permits).acquire_owned() => permit.ok(),
        };
        // A leader with an unchanged vote resumes its term. Any other replica starts as it would
        // after a restart, even if it voted for itself.
        let committed_vote = self.log.vote().filter(|vote| vote.committed);
        let resumed_term = self.state_machine.leader_term().filter(|term| {
            committed_vote.is_some_and(|vote| {
                vote.leader_id.term == *term
                    && vote.leader_id.voted_for == shared.options.local_id.0
            })
        });
        let result = self.start_instance(&shared, resumed_term).await;
        if self.detection == FailureDetection::Supervised
            && shared.options.hibernation.idle_timeout.is_some()
        {
            shared.awake_groups.lock().insert(self.id);
        }
        let mut phase = self.hibernation.phase.lock();
        let Phase::Waking(transition, summary) = &mut *phase else { return };
        let (mut transition, summary) = (std::mem::take(transition), summary.clone());
        match result {
            Ok(instance) => {
                let instance = Arc::new(instance);
                if !transition.leader_hibernated {
                    instance.touch(self.now_millis());
                }
                let proposals = std::mem::take(&mut transition.proposals);
                let gate = resumed_term.map(|_| ProposalGate { proposals });
                if let Some(term) = resumed_term {
                    let (group, instance) = (Arc::clone(&self), Arc::clone(&instance));
                    drop(Types::spawn(
                        async move { group.open_gate(instance, term, permit).await },
                    ));
                }
                self.inbox.serve_pending(&instance.raft);
                *phase = Phase::Awake(instance, gate);
            }
            Err(error) => {
                *phase = Phase::Stopped(error.clone(), summary);
                drop(phase);
                if shared.group(self.id).is_some_and(|group| Arc::ptr_eq(&group, &self)) {
                    tracing::error!(
                        group = self.state_machine.display_name.as_str(),
                        error,
                        "failed to wake Raft group; the local replica is offline until it is \
                         replaced or restarted"
                    );
                    self.fail(error);
                }
                return transition.finish();
            }
        }
        drop(phase);
        transition.finish();
    }

    /// Creates an openraft instance on the existing log.
    async fn start_instance(
        &self,
        shared: &Arc<HostShared>,
        resumed_term: Option<u64>,
    ) -> Result<RaftInstance, String> {
        let (log, state_machine) = (Arc::clone(&self.log), Arc::clone(&self.state_machine));
        let sessions = Arc::new(AppendSessions::default());
        *self.sessions.lock() = Some(Arc::clone(&sessions));
        let network = NetworkFactory {
            links: Arc::clone(&shared.links),
            sessions: Arc::clone(&sessions),
            running: watch::Sender::default(),
            // Only the metadata group has heartbeats, and every node reads its own replica of it.
            delays_commits: self.detection == FailureDetection::Supervised,
            snapshot_sender: SnapshotSender {
                address: self.address.clone(),
                transport: Arc::clone(&shared.transport),
                log: Arc::clone(&log),
                state_machine: Arc::clone(&state_machine),
            },
        };
        let instance_id = NEXT_INSTANCE_ID.fetch_add(1, Ordering::Relaxed);
        let (alive, adapter_dropped) = oneshot::channel();
        let applied = Arc::clone(&self.applied_state);
        let (id, events) = (self.id, shared.events.clone());
        let adapter =
            StateMachineAdapter::new(id, instance_id, log, state_machine, applied, events, alive);
        let store = LogStore(Arc::clone(&self.log));
        let config = config::for_detection(self.detection);
        let local_id = shared.options.local_id.0;
        let first_index = self.log.last().map_or(0, |id| id.index);
        let raft = Raft::build(local_id, config, network, store, adapter).await;
        let raft = raft.map_err(|error| error.to_string())?;
        match resumed_term {
            Some(term) => run_as_leader(&raft, vote(term, local_id, true)).await?,
            None => raft.run(),
        }
        // After one round trip through the Raft core, the metrics contain the membership.
        let ready = raft.with_raft_state(|_| ()).await;
        ready.map_err(|error| error.to_string())?;
        let adapter_dropped = Mutex::new(Some(adapter_dropped));
        let last_used = AtomicU64::new(0);
        Ok(RaftInstance {
            raft,
            sessions,
            id: instance_id,
            first_index,
            is_resumed: resumed_term.is_some(),
            last_used,
            adapter_dropped,
        })
    }

    /// Submits the buffered proposals once a majority has acknowledged the resumed leader; openraft
    /// would reject them earlier. Drops them if leadership is lost.
    async fn open_gate(
        self: Arc<Self>,
        instance: Arc<RaftInstance>,
        term: u64,
        permit: Option<OwnedSemaphorePermit>,
    ) {
        let result = wait_for_leadership(&instance, term, Some(WAKE_PERMIT_TIMEOUT)).await;
        drop(permit);
        if result.is_err() {
            // Without a timeout, an error means that openraft has stopped.
            drop(wait_for_leadership(&instance, term, None).await);
        }
        let mut phase = self.hibernation.phase.lock();
        let Phase::Awake(_, gate) = &mut *phase else { return };
        let Some(gate) = gate.take() else { return };
        if self.state_machine.leader_term() != Some(term) {
            // The proposer has been notified of the role change.
            return;
        }
        for payload in gate.proposals {
            // A rejected proposal is also reported as a role change.
            let _ignored = self.submit_proposal(&instance, payload);
        }
    }

    /// Wakes the group for a leader-only operation. Waits up to `timeout` for a majority to
    /// acknowledge a resumed leader, as openraft requires.
    pub(crate) async fn wake_as_leader(
        self: &Arc<Self>,
        timeout: Duration,
    ) -> Result<Arc<RaftInstance>, GroupError> {
        let instance = self.wake().await?;
        if let Some(term) = self.state_machine.leader_term() {
            wait_for_leadership(&instance, term, Some(timeout)).await?;
        }
        Ok(instance)
    }

    /// Collects the inputs of the hibernation policy.
    fn activity(&self, shared: &HostShared, instance: &RaftInstance) -> Activity {
        let last = self.log.last();
        let (elected_term, leader_term) =
            (self.state_machine.elected_term(), self.state_machine.leader_term());
        let applied = self.applied();
        let is_receiving = !self.inbox.is_empty() || self.incoming_snapshot.lock().is_some();
        let idle = self.now_millis().saturating_sub(instance.last_used());
        instance.with_metrics(|metrics| {
            let mut followers = metrics.replication.iter().flatten();
            let is_lagging = |(node, matched): (&u64, &Option<LogId>)| {
                shared.is_up(NodeId(*node)) && *matched < last && *node != shared.options.local_id.0
            };
            Activity {
                idle: Duration::from_millis(idle),
                last,
                committed: metrics.local_committed,
                applied,
                is_durable: self.log.is_durable() || self.log.commits_early(),
                has_failed: metrics.running_state.is_err(),
                elected_term,
                leader_term,
                is_changing: metrics.membership_config != metrics.committed_membership_config
                    || is_joint(&metrics.membership_config),
                has_lagging_follower: followers.any(is_lagging),
                is_receiving,
                is_sending_snapshot: instance.sessions.is_sending_snapshot(),
                is_voting: self.state_machine.ballot.is_busy(|node| shared.is_up(node)),
            }
        })
    }

    /// Hibernates the group if it has been idle for `idle_timeout` and has no work in progress.
    /// Returns whether the group hibernated.
    pub(crate) async fn try_hibernate(
        self: &Arc<Self>,
        shared: &HostShared,
        idle_timeout: Duration,
    ) -> bool {
        let instance = {
            let mut phase = self.hibernation.phase.lock();
            let Phase::Awake(instance, None) = &*phase else { return false };
            let is_in_use = Arc::strong_count(instance) > 1;
            if is_in_use || self.activity(shared, instance).check_hibernation(idle_timeout).is_err()
            {
                return false;
            }
            let instance = Arc::clone(instance);
            *phase = Phase::Suspending(Transition::default(), Arc::clone(&instance));
            instance
        };
        // Barrier: once this call returns, openraft has processed all earlier requests.
        let is_running = instance.raft.with_raft_state(|_| ()).await.is_ok();
        let activity = self.activity(shared, &instance);
        if !is_running || activity.check_hibernation(Duration::ZERO).is_err() {
            self.cancel_suspend();
            return false;
        }
        // Announce the state that was checked above, even if it has advanced since.
        let current_term = self.state_machine.leader_term();
        let leader_term = activity.leader_term.filter(|term| current_term == Some(*term));
        let vote = leader_term.map(|term| vote(term, shared.options.local_id.0, true));
        let leader = vote.map(|vote| HibernatingLeader { vote, last: activity.committed });
        instance.sessions.set_hibernating(leader);
        // An error means that openraft had already stopped, which its metrics report.
        drop(instance.raft.shutdown().await);
        let adapter_dropped = instance.adapter_dropped.lock().take();
        if let Some(adapter_dropped) = adapter_dropped {
            // Nothing is ever sent; the channel closes when the adapter is dropped.
            drop(adapter_dropped.await);
        }
        let summary = instance.summary(self);
        // A group with heartbeats hibernates only to commit early, and must not wait for a full disk.
        let is_supervised = self.detection == FailureDetection::Supervised;
        let mut synced = Ok(());
        if is_supervised {
            synced = self.log.wait_synced().await;
            self.log.flush_commit();
            self.log.trim_cache();
        }
        let mut phase = self.hibernation.phase.lock();
        let Phase::Suspending(transition, _) = &mut *phase else { return false };
        let mut transition = std::mem::take(transition);
        if let Err(error) = synced {
            *phase = Phase::Stopped(error.to_string(), summary);
            drop(phase);
            transition.finish();
            return false;
        }
        *self.sessions.lock() = None;
        shared.awake_groups.lock().remove(&self.id);
        shared.hibernation_count.fetch_add(is_supervised.into(), Ordering::Relaxed);
        *phase = Phase::Hibernating(summary);
        let proposals = std::mem::take(&mut transition.proposals).into_iter();
        transition.proposals =
            proposals.skip_while(|payload| self.commit_without_waking(payload)).collect();
        if transition.wake_requested || !transition.proposals.is_empty() || self.inbox.has_pending()
        {
            let waiters = std::mem::take(&mut transition.waiters);
            self.start_waking(&mut phase, transition);
            drop(phase);
            Transition { waiters, ..Transition::default() }.finish();
        }
        true
    }

    /// Returns a suspending group to the awake phase because of new activity.
    fn cancel_suspend(self: &Arc<Self>) {
        let mut phase = self.hibernation.phase.lock();
        let Phase::Suspending(transition, instance) = &mut *phase else { return };
        let (mut transition, instance) = (std::mem::take(transition), Arc::clone(instance));
        instance.touch(self.now_millis());
        for payload in std::mem::take(&mut transition.proposals) {
            // The proposer learns of a rejection through the role change.
            let _ignored = self.submit_proposal(&instance, payload);
        }
        self.inbox.serve_pending(&instance.raft);
        *phase = Phase::Awake(instance, None);
        drop(phase);
        transition.finish();
    }

    /// Stops the group permanently. A hibernating leader notifies its followers.
    pub(crate) async fn stop(&self) {
        let previous = loop {
            match self.try_mark_stopped() {
                Ok(previous) => break previous,
                // The transition has finished even if the sender was dropped.
                Err(finished) => drop(finished.await),
            }
        };
        self.log.stopping.notify_one();
        match previous {
            // An error means that openraft had already stopped.
            Phase::Awake(instance, _) => drop(instance.raft.shutdown().await),
            Phase::Hibernating(summary) if self.state_machine.leader_term().is_some() => {
                self.announce_stop(summary.matched.iter().map(|(node, _)| *node));
            }
            // A hibernating follower, or a group that another caller has stopped.
            Phase::Hibernating(_)
            | Phase::Waking(..)
            | Phase::Suspending(..)
            | Phase::Stopped(..) => {}
        }
        self.log.flush_commit();
        self.state_machine.close();
    }

    /// Marks the group as stopped and returns the previous phase. During a transition, returns a
    /// receiver to wait on before retrying.
    fn try_mark_stopped(&self) -> Result<Phase, oneshot::Receiver<()>> {
        let mut phase = self.hibernation.phase.lock();
        if let Phase::Waking(transition, _) | Phase::Suspending(transition, _) = &mut *phase {
            let (sender, finished) = oneshot::channel();
            transition.throttle = None;
            transition.waiters.push(sender);
            return Err(finished);
        }
        let stopped =
            Phase::Stopped("the Raft group was stopped".into(), MembershipSummary::default());
        Ok(std::mem::replace(&mut *phase, stopped))
    }

    /// Takes the replica offline after openraft has failed, and requests its repair.
    pub(crate) fn fail(&self, error: String) {
        self.state_machine.fail(error);
        self.log.mark_damaged();
        // Until now, probes were answered as before, even if the append sessions had already ended.
        self.announce_stop(self.view().members.iter().map(|member| member.node));
    }

    /// Makes those of `members` that follow this node without an append session look for a leader.
    fn announce_stop(&self, members: impl Iterator<Item = NodeId>) {
        let Some(shared) = self.host.upgrade() else { return };
        let message = Message::LeaderClosed { group: self.address.get(), session: 0 }.encode();
        for node in members.filter(|node| *node != shared.options.local_id) {
            // A disconnected follower already considers this leader lost.
            drop(shared.transport.send(node, message.clone()));
        }
    }
}
