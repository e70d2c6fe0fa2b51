//! Sends the local node's metadata commands to the Raft leader and returns their results.
//!
//! ```text
//!  submit ─► resend buffer ─► leader ─► Raft log ─► applied locally ─► result
//!                  ▲            │
//!                  └────────────┘ leader changed: resend unapplied commands
//! ```

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use metadata::outcome::Outcome;
use metadata::refusal::Refusal;
use model::id::NodeId;
use model::sequencing::{NodeBoot, ResendBuffer};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::proposal::Proposal;

const MAX_BATCH_COMMANDS: usize = 256;
/// Bytes of commands in one proposal; a single command may exceed it.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// The least time for which a command waits for a majority to become reachable. Also the interval at
/// which waiting commands check availability.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(1);
/// The least time for which a command waits for a majority to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The least time for which a command waits while a leader appears to be available.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node that has reconnected to a majority may take to reconnect to the other nodes.
pub(crate) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before resending a proposal that the leader did not accept.
const RETRY_DELAY: Duration = Duration::from_millis(30);
/// How long accepted commands may remain unapplied before they are resent.
const RESEND_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of a metadata command.
pub type CommandResult = Result<Outcome, Refusal>;

/// Delivers proposals to the metadata leader.
pub trait ProposalTransport: Send + Sync + 'static {
    /// Proposes to the local replica. Returns `false` if it is not the leader.
    fn propose_local(&self, proposal: Bytes) -> bool;

    /// Forwards a proposal to `leader`. Returns `false` if that node is unreachable or no longer
    /// leads.
    fn forward(&self, leader: NodeId, proposal: Bytes) -> impl Future<Output = bool> + Send;
}

/// Numbers, batches and resends metadata commands, and tracks whether the metadata group is
/// available.
#[derive(Debug)]
pub struct Proposer {
    local: NodeBoot,
    state: Mutex<State>,
    wake: Notify,
}

#[derive(Debug)]
struct PendingCommand {
    /// Empty after cancellation, so that the sequence number is still consumed.
    command: Bytes,
    /// Keep retrying even after the caller has timed out.
    must_apply: bool,
    reply: Option<oneshot::Sender<CommandResult>>,
}

#[derive(Debug)]
struct State {
    resend_buffer: ResendBuffer<PendingCommand>,
    /// Term and ID of the last known leader, which may be disconnected.
    leader: Option<(u64, NodeId)>,
    voters: Vec<NodeId>,
    learners: Vec<NodeId>,
    connected: BTreeSet<NodeId>,
    /// `None` while a majority is reachable.
    no_majority_since: Option<Instant>,
    /// `None` while no majority is reachable.
    majority_since: Option<Instant>,
    /// `None` while a leader is reachable.
    leaderless_since: Option<Instant>,
    /// `None` unless a majority is reachable and no leader is.
    cut_off_since: Option<Instant>,
    /// Start of the resend timeout for the in-flight commands.
    sent_at: Instant,
}

impl State {
    fn is_up(&self, local_id: NodeId, node: NodeId) -> bool {
        node == local_id || self.connected.contains(&node)
    }

    fn update_availability(&mut self, local_id: NodeId) {
        let reachable = self.voters.iter().filter(|voter| self.is_up(local_id, **voter)).count();
        let has_majority = reachable > self.voters.len() / 2;
        let has_leader = self.leader.is_some_and(|(_, leader)| self.is_up(local_id, leader));
        track_since(&mut self.no_majority_since, !has_majority);
        track_since(&mut self.majority_since, has_majority);
        track_since(&mut self.leaderless_since, !has_leader);
        track_since(&mut self.cut_off_since, has_majority && !has_leader);
    }

    fn is_available(&self) -> bool {
        self.no_majority_since.is_none() && self.leaderless_since.is_none()
    }

    /// Returns whether the group has been unavailable for too long to keep commands waiting.
    /// Elections get the longer timeout because they end soon, whereas a majority may be gone
    /// indefinitely.
    fn should_fail_fast(&self, max_wait: Duration) -> bool {
        let exceeds = |since: Option<Instant>, timeout| {
            since.is_some_and(|since: Instant| since.elapsed() >= max_wait.max(timeout))
        };
        exceeds(self.no_majority_since, MAJORITY_TIMEOUT)
            || exceeds(self.leaderless_since, ELECTION_TIMEOUT)
    }
}

fn track_since(start: &mut Option<Instant>, active: bool) {
    if active {
        start.get_or_insert_with(Instant::now);
    } else {
        *start = None;
    }
}

/// Returns the refusal for a command submitted while the metadata group is unavailable.
pub fn no_majority() -> Refusal {
    Refusal::unavailable("metadata: no majority of the cluster is reachable")
}

/// The command may already be in the log of a leader.
fn timed_out() -> Refusal {
    Refusal::unavailable(format!("{}; the change may still take effect", no_majority().text))
}

fn unknown_outcome() -> Refusal {
    Refusal::unavailable("metadata: the outcome of the change is not known")
}

impl Proposer {
    pub fn new(local: NodeBoot) -> Self {
        let now = Instant::now();
        let state = State {
            resend_buffer: ResendBuffer::default(),
            leader: None,
            voters: Vec::new(),
            learners: Vec::new(),
            connected: BTreeSet::new(),
            no_majority_since: Some(now),
            leaderless_since: Some(now),
            cut_off_since: None,
            majority_since: None,
            sent_at: now,
        };
        Self { local, state: Mutex::new(state), wake: Notify::new() }
    }

    /// Returns the boot that identifies this proposer's commands in the log.
    pub fn local(&self) -> NodeBoot {
        self.local
    }

    /// Submits a command and waits until it is applied locally or `give_up` completes. With
    /// `must_apply`, the command stays queued in the second case.
    ///
    /// # Errors
    /// Returns the state machine's refusal, or an error after `give_up`. In the latter case the
    /// command may or may not be applied.
    pub async fn submit(
        &self,
        command: Bytes,
        must_apply: bool,
        give_up: impl Future<Output = ()>,
    ) -> CommandResult {
        let mut give_up = pin!(give_up);
        if give_up.as_mut().now_or_never().is_some() {
            if must_apply {
                self.submit_detached(command);
            }
            return Err(no_majority());
        }
        let (reply, mut reply_rx) = oneshot::channel();
        let pending = PendingCommand { command, must_apply, reply: Some(reply) };
        let seq = self.state.lock().resend_buffer.push(pending);
        self.wake.notify_one();
        tokio::select! {
            biased;
            result = &mut reply_rx => return result.unwrap_or_else(|_| Err(unknown_outcome())),
            () = give_up => self.cancel(seq),
        }
        // The result may have arrived just before the cancellation.
        reply_rx.try_recv().unwrap_or_else(|_| Err(timed_out()))
    }

    /// Completes once the caller has waited for `max_wait`, or the group has been unavailable for
    /// that long. Even a `max_wait` of zero outlasts a reconnect or an election.
    pub async fn time_out(&self, max_wait: Duration) {
        let deadline = Instant::now() + max_wait.max(COMMAND_TIMEOUT);
        while Instant::now() < deadline && !self.state.lock().should_fail_fast(max_wait) {
            tokio::time::sleep(MAJORITY_TIMEOUT).await;
        }
    }

    /// Queues a command without waiting for its result. The command is retried until it is applied.
    pub fn submit_detached(&self, command: Bytes) {
        let pending = PendingCommand { command, must_apply: true, reply: None };
        self.state.lock().resend_buffer.push(pending);
        self.wake.notify_one();
    }

    /// Returns whether an identical command has been submitted and not yet applied.
    pub(crate) fn is_pending(&self, command: &Bytes) -> bool {
        self.state.lock().resend_buffer.pending_mut().any(|pending| pending.command == *command)
    }

    fn cancel(&self, seq: u64) {
        let mut state = self.state.lock();
        let first_seq = state.resend_buffer.next_number() - state.resend_buffer.len() as u64;
        let Some(Ok(offset)) = seq.checked_sub(first_seq).map(usize::try_from) else { return };
        if let Some(pending) = state.resend_buffer.pending_mut().nth(offset) {
            pending.reply = None;
            if !pending.must_apply {
                pending.command = Bytes::new();
            }
        }
    }

    /// Records the current leader, if known. A new leader is sent all unapplied commands again.
    pub fn on_leader_changed(&self, term: u64, leader: Option<NodeId>) {
        let mut state = self.state.lock();
        let leader = leader.map(|leader| (term, leader));
        if state.leader != leader {
            state.leader = leader;
            state.resend_buffer.rewind();
        }
        state.update_availability(self.local.node);
        drop(state);
        self.wake.notify_one();
    }

    /// Returns the last known leader, which may be disconnected.
    pub fn leader(&self) -> Option<NodeId> {
        self.state.lock().leader.map(|(_, leader)| leader)
    }

    /// Waits until [`Self::is_available`].
    pub async fn wait_available(&self) {
        while !self.is_available() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    pub(crate) fn is_connected(&self, node: NodeId) -> bool {
        self.state.lock().connected.contains(&node)
    }

    /// Returns whether both the leader and a majority are reachable.
    pub fn is_available(&self) -> bool {
        self.state.lock().is_available()
    }

    pub(crate) fn has_majority(&self) -> bool {
        self.state.lock().no_majority_since.is_none()
    }

    /// Returns whether this node reached a majority so recently that its other links may follow.
    pub(crate) fn is_reconnecting(&self) -> bool {
        self.state.lock().majority_since.is_some_and(|since| since.elapsed() < RECONNECT_TIMEOUT)
    }

    /// Returns whether a majority, but no leader, has been reachable for some time.
    pub(crate) fn is_cut_off_from_leader(&self) -> bool {
        self.state.lock().cut_off_since.is_some_and(|since| since.elapsed() >= RECONNECT_TIMEOUT)
    }

    /// Returns `(voters, learners)`.
    pub fn members(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        let state = self.state.lock();
        (state.voters.clone(), state.learners.clone())
    }

    pub fn on_members_changed(&self, voters: Vec<NodeId>, learners: Vec<NodeId>) {
        let mut state = self.state.lock();
        (state.voters, state.learners) = (voters, learners);
        state.update_availability(self.local.node);
    }

    pub fn on_up(&self, node: NodeId) {
        let mut state = self.state.lock();
        state.connected.insert(node);
        state.update_availability(self.local.node);
        drop(state);
        self.wake.notify_one();
    }

    pub fn on_down(&self, node: NodeId) {
        let mut state = self.state.lock();
        state.connected.remove(&node);
        state.update_availability(self.local.node);
    }

    /// Records that this proposer's command `seq` was applied locally.
    pub fn on_command_applied(&self, seq: u64, result: CommandResult) {
        let mut state = self.state.lock();
        let mut result = Some(result);
        state.sent_at = Instant::now();
        for (completed_seq, pending) in state.resend_buffer.acknowledge(seq) {
            let Some(reply) = pending.reply else { continue };
            let result = result.take_if(|_| completed_seq == seq);
            // The caller may have stopped waiting.
            drop(reply.send(result.unwrap_or_else(|| Err(unknown_outcome()))));
        }
    }

    /// Completes the commands up to `seq`, which an installed snapshot covers. Snapshots contain no
    /// results, so their outcome is reported as unknown.
    pub fn on_snapshot_installed(&self, seq: u64) {
        let mut state = self.state.lock();
        for (_, pending) in state.resend_buffer.acknowledge(seq) {
            if let Some(reply) = pending.reply {
                drop(reply.send(Err(unknown_outcome())));
            }
        }
    }

    /// Resends from `seq`, which is missing from the log.
    pub fn on_gap(&self, seq: u64) {
        self.state.lock().resend_buffer.rewind_to(seq);
        self.wake.notify_one();
    }

    /// Sends queued commands to the leader. Runs until shutdown.
    pub async fn run(self: Arc<Self>, transport: Arc<impl ProposalTransport>) {
        loop {
            drop(tokio::time::timeout(RESEND_TIMEOUT / 4, self.wake.notified()).await);
            // The other tasks that the last batch has woken add their commands to the same entry.
            tokio::task::yield_now().await;
            self.check_resend_timeout();
            while let Some((leader, first_seq, proposal)) = self.next_proposal() {
                let accepted = if leader == self.local.node {
                    transport.propose_local(proposal)
                } else {
                    transport.forward(leader, proposal).await
                };
                if !accepted {
                    self.state.lock().resend_buffer.rewind_to(first_seq);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    fn check_resend_timeout(&self) {
        let mut state = self.state.lock();
        if state.resend_buffer.in_flight() > 0 && state.sent_at.elapsed() >= RESEND_TIMEOUT {
            state.resend_buffer.rewind();
        }
    }

    fn next_proposal(&self) -> Option<(NodeId, u64, Bytes)> {
        let mut state = self.state.lock();
        let (_, leader) = state.leader?;
        if !state.is_up(self.local.node, leader) {
            return None;
        }
        if state.resend_buffer.in_flight() == 0 {
            state.sent_at = Instant::now();
        }
        let size = |pending: &PendingCommand| pending.command.len();
        let (first_seq, items) =
            state.resend_buffer.take_unsent_within(MAX_BATCH_COMMANDS, MAX_BATCH_BYTES, size)?;
        let commands = items.map(|pending| pending.command.clone()).collect();
        Some((leader, first_seq, Proposal { sender: self.local, first_seq, commands }.encode()))
    }
}

#[cfg(test)]
mod tests;
