//! The local replica of a queue of any replicated type: its state machine and the leader's duties.
//!
//! ```text
//!  batches of all nodes ─► proposals ─► Raft ─► committed ─► state machine ─► outputs
//!
//!  outputs ─┬─► every replica: release bodies
//!           ├─► leader: `outgoing`     ─ wait for bodies ─► responses to nodes
//!           └─► leader: `forwarder`    ─ wait for bodies ─► target queues
//! ```
//!
//! At most `MAX_IN_FLIGHT_ENTRIES` proposals are uncommitted at a time. Commands that arrive
//! meanwhile are batched into the next entry. `deferral` lets acknowledgements wait for that
//! entry, and `delivery_priority` lets confirms wait for deliveries.

mod browse;
pub mod compaction;
mod deferral;
mod delivery_priority;
mod discards;
mod fetch;
mod forwarding;
pub mod read;
pub(crate) mod snapshot;
pub mod stream;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use amq_protocol_types::AMQPValue;
use bytes::{BufMut, Bytes, BytesMut};
use client_api::request::Error;
use model::DecodeError;
use model::cancel::CancelReason;
use model::id::{ConsumerId, KeyspaceId, NodeId, QueueId, Seq};
use model::message::Message;
use model::scheduling::WaitReason;
use model::sequencing::NodeBoot;
use model::time::{Millis, Timestamp};
use parking_lot::Mutex;
use queue_core::effect::Effect;
use queue_core::queue::Queue;
use queue_shard::body_cache::{BodyCache, CachedBody, MemoryUsage};
use queue_shard::cc_bcc;
use queue_shard::command::Settlement;
use queue_shard::context::{ReaperRequest, ShardContext};
use queue_shard::dead_letter::with_header;
use queue_shard::forwarder::{Cause, Forwarder};
use queue_shard::memory::PoolKind;
use queue_shard::read_retry::{READ_RETRY_DELAY, ReadAction};
use queue_shard::rpc::command::{self, LEADER_SENDER, PublishedMessage, QueueCommand, SeqRange};
use queue_shard::rpc::response::{QueueEvent, QueueResponse, Reply};
use queue_shard::rpc::version::{self, FormatError};
use queue_shard::spec::QueueSpec;
use queue_shard::totals::Counters;
use queue_shard::view::{ConsumerView, QueueView};
use raft::api::CommittedEntry;
use raft::records::GroupRecords;
use tokio::time::Instant;

use self::deferral::Deferral;
use self::delivery_priority::{DeliveryPriority, Progress};
use crate::body_index::{BodyIndex, BodyLocation};
use crate::entry_span::EntrySpan;
use crate::replica_host::ReplicaHost;
use crate::state_machine::{GetDelivery, Output, QueueStateMachine};

const MAX_IN_FLIGHT_ENTRIES: usize = 2;
/// Delay before retrying the read of a record that was not yet durable.
const DURABILITY_DELAY_MS: u64 = 20;
/// Delay before an entry that the Raft host did not accept is proposed again.
const PROPOSE_RETRY_DELAY: Millis = Millis(5);
const MAX_READ_MESSAGES: usize = 512;

/// An event that waits for its body to be read, or for an earlier event.
#[derive(Debug)]
enum Outgoing {
    Deliver { consumer: ConsumerId, seq: Seq, redelivered: bool, delivery_count: u32, resent: bool },
    GetDelivery(GetDelivery),
    Attaching(NodeBoot, u64),
    Attached(NodeBoot, u64),
}

impl Outgoing {
    fn seq(&self) -> Option<Seq> {
        match self {
            Self::Deliver { seq, .. } => Some(*seq),
            Self::GetDelivery(get) => Some(get.seq),
            Self::Attaching(..) | Self::Attached(..) => None,
        }
    }
}

/// Volatile state of the leader for one term.
#[derive(Debug, Default)]
struct LeaderState {
    term: u64,
    /// See [`command::target_entry_bytes`].
    target_entry_bytes: usize,
    /// When each uncommitted entry was proposed.
    in_flight: VecDeque<Instant>,
    /// Time from proposal to commit of the last entry.
    commit_latency: Option<Duration>,
    /// An entry that the Raft host did not accept and that must be proposed again.
    rejected_entry: Option<Bytes>,
    /// Encoded batches for the next entry.
    pending_batches: VecDeque<Bytes>,
    deferral: Deferral,
    priority: DeliveryPriority,
    /// When the confirms that are being held must be sent, by the local clock.
    confirms_due_at: Option<Timestamp>,
    /// The leader's internal commands for the next entry.
    internal_commands: Vec<QueueCommand>,
    /// Settings that make no difference until the next command, and are deferred until then.
    deferred_configure: Option<QueueCommand>,
    /// See [`Replica::withhold_settings`].
    withholds_settings: bool,
    /// A version upgrade, deferred until the next command.
    pending_version: Option<u8>,
    /// Responses to send at the next flush.
    responses: BTreeMap<NodeBoot, QueueResponse>,
    outgoing: VecDeque<Outgoing>,
    forwarder: Forwarder,
    /// Messages that the state machine has released but `outgoing` still needs. They are released
    /// once sent.
    deferred_releases: BTreeSet<Seq>,
    /// Unreadable messages whose removal may not be committed yet.
    discarded: BTreeSet<Seq>,
    /// Whether a tick has been submitted but not yet committed.
    tick_pending: bool,
    /// The highest version submitted in this term.
    proposed_version: u8,
    /// Nodes whose consumers may have missed deliveries from an earlier leader. To preserve
    /// ordering, they get no new deliveries until they attach.
    unattached: BTreeSet<NodeBoot>,
}

impl LeaderState {
    /// The number and total size of the pending batches that make up the next entry.
    ///
    /// A batch above the target size is a single large message. It gets an entry of its own,
    /// because reading a message usually loads its whole entry.
    fn batches_for_entry(&self) -> (usize, usize) {
        let target = self.target_entry_bytes;
        let (mut count, mut size) = (0, 0);
        for batch in &self.pending_batches {
            if count > 0 && (size >= target || batch.len() > target) {
                break;
            }
            (count, size) = (count + 1, size + batch.len());
        }
        (count, size)
    }
}

/// The state of a replica's group, as last reported by the Raft host.
#[derive(Debug, Default)]
pub(crate) struct Group {
    /// `None` until the group has started on this node.
    pub(crate) records: Option<GroupRecords>,
    pub(crate) voters: Vec<NodeId>,
    pub(crate) learners: Vec<NodeId>,
}

/// Applies committed entries and, on the leader, builds proposals and sends deliveries.
#[derive(Debug)]
pub(crate) struct Replica {
    /// The keyspace that holds the replica's records.
    keyspace: KeyspaceId,
    pub(crate) group: Group,
    machine: QueueStateMachine,
    body_index: Arc<Mutex<BodyIndex>>,
    bodies: BodyCache,
    leader: Option<LeaderState>,
    /// How long acknowledgements may wait for another command.
    ack_delay: Millis,
    /// Upper bound for [`command::target_entry_bytes`].
    entry_limit: usize,
    /// The last term in which this replica was leader since the node booted.
    last_leader_term: Option<u64>,
    outputs: Vec<Output>,
    /// Locations of the consumers that the current entry removes, needed for the outputs that
    /// precede the removal.
    removed_consumers: BTreeMap<ConsumerId, (NodeBoot, bool)>,
    /// The bodies being read, with their locations when the read started.
    pending_read: Option<Vec<(Seq, BodyLocation)>>,
    /// All applied entries are durable locally once the journal has synced this LSN.
    applied_lsn: journal::op::Lsn,
    /// When to retry a read of records that failed or were not yet durable.
    read_retry_at: Option<Timestamp>,
    failed_records: Arc<read::FailedRecords>,
    /// Has an owner while discarded messages are being read, whose records must stay until then.
    discard_reader: std::sync::Weak<()>,
    /// Unreadable bodies to fetch from other replicas.
    fetch: fetch::FetchState,
    /// First sequence number of the container being compacted.
    compacting: Option<Seq>,
    /// The error that stopped the replica, if any.
    stop_reason: Option<String>,
    reported_memory: MemoryUsage,
    counters: Counters,
    reported: Counters,
}

impl Replica {
    /// Creates an empty replica that stores its records in `keyspace`.
    pub(crate) fn new(keyspace: KeyspaceId, body_index: Arc<Mutex<BodyIndex>>) -> Self {
        Self {
            keyspace,
            group: Group::default(),
            machine: QueueStateMachine::new(version::LATEST),
            body_index,
            bodies: BodyCache::default(),
            leader: None,
            ack_delay: Millis(0),
            entry_limit: usize::MAX,
            last_leader_term: None,
            outputs: Vec::new(),
            removed_consumers: BTreeMap::new(),
            pending_read: None,
            applied_lsn: journal::op::Lsn(0),
            read_retry_at: None,
            failed_records: Arc::default(),
            discard_reader: std::sync::Weak::new(),
            fetch: fetch::FetchState::default(),
            compacting: None,
            stop_reason: None,
            reported_memory: MemoryUsage::default(),
            counters: Counters::default(),
            reported: Counters::default(),
        }
    }

    /// Lets acknowledgements wait up to `ack_delay` to share an entry. By default they do not wait.
    pub(crate) fn with_ack_delay(self, ack_delay: Millis) -> Self {
        Self { ack_delay, ..self }
    }

    /// Completes an entry at `bytes` at the latest. An entry that exceeds a small journal segment
    /// could not use the log reserve.
    pub(crate) fn with_entry_limit(self, bytes: u64) -> Self {
        Self { entry_limit: usize::try_from(bytes).unwrap_or(usize::MAX), ..self }
    }

    pub(crate) fn keyspace(&self) -> KeyspaceId {
        self.keyspace
    }

    /// Frees cached bodies when the replica is removed or the queue is deleted.
    pub(crate) fn close(&mut self, cx: &mut ShardContext) {
        self.step_down();
        self.bodies = BodyCache::default();
        self.report_stats(cx);
    }

    pub(crate) fn machine(&self) -> &QueueStateMachine {
        &self.machine
    }

    /// The current term if this replica is the leader.
    pub(crate) fn leader_term(&self) -> Option<u64> {
        self.leader.as_ref().map(|leader| leader.term)
    }

    pub(crate) fn counters(&self) -> Counters {
        self.machine.stats().merge(&self.counters)
    }

    /// The statistics that the replica knows.
    pub(crate) fn view(&self, spec: &QueueSpec) -> QueueView {
        let default_timeout = spec.settings.consumer_timeout();
        let consumers = self.machine.subscriptions().values().map(|subscription| ConsumerView {
            id: subscription.consumer,
            connection: subscription.connection,
            channel: subscription.channel,
            tag: subscription.tag.clone(),
            no_ack: subscription.acks.no_ack(),
            exclusive: subscription.exclusive,
            prefetch: subscription.flow.prefetch(),
            arguments: Arc::clone(&subscription.arguments),
            user: subscription.user.as_str().into(),
            timeout: subscription.timeout.or(default_timeout).map(|timeout| timeout.0),
        });
        let leader = self.leader.as_ref();
        let stalled_since = leader.and_then(|leader| leader.forwarder.stalled_since());
        QueueView {
            in_memory: self.bodies.len() as u64,
            in_memory_bytes: self.bodies.bytes(),
            forwarding_stalled_at: stalled_since.map(|at| at.0),
            commit_latency: leader.and_then(|leader| leader.commit_latency),
            term: self.leader_term(),
            voters: self.group.voters.clone(),
            learners: self.group.learners.clone(),
            counters: self.counters(),
            ..self.machine.view(spec, consumers.collect())
        }
    }

    /// Takes over as leader for `term`.
    pub(crate) fn become_leader(&mut self, term: u64, spec: &QueueSpec) {
        self.step_down();
        // Earlier entries are counted in the totals of the node that was leader then.
        self.reported = self.counters();
        let target_entry_bytes = command::target_entry_bytes(&spec.settings).min(self.entry_limit);
        let mut leader = LeaderState { term, target_entry_bytes, ..LeaderState::default() };
        if spec.settings.can_expire() {
            // Restart the expiry timer: clients could not use the queue during the election.
            leader.internal_commands.push(QueueCommand::Touch);
        }
        let consumers = self.machine.subscriptions().values();
        leader.unattached = consumers.map(|subscription| subscription.node_boot).collect();
        for (seq, cause) in self.machine.store().letters() {
            leader.forwarder.resume(seq, cause, self.machine.confirmed_targets(seq));
        }
        self.last_leader_term = Some(term);
        self.leader = Some(leader);
        self.configure(spec);
    }

    /// On the leader of a deleted queue, asks for its removal from the metadata. Each new leader asks
    /// again, because the node of the last one may have failed.
    pub(crate) fn request_removal(&self, cx: &ShardContext, queue: QueueId) {
        if self.leader.is_some() && self.machine.is_deleted() {
            cx.ask_reaper(queue, ReaperRequest::Stopped { term: 0 });
        }
    }

    /// Drops the leader state. Clients resend their pending commands to the next leader.
    pub(crate) fn step_down(&mut self) {
        let Some(leader) = self.leader.take() else { return };
        self.fetch = fetch::FetchState::default();
        let waiting = leader.outgoing.iter().filter_map(Outgoing::seq);
        let released: BTreeSet<Seq> =
            waiting.filter(|seq| leader.deferred_releases.contains(seq)).collect();
        for seq in released {
            self.release(seq, seq);
        }
    }

    /// Queues command batches for the next entry. Does nothing on a follower.
    ///
    /// # Errors
    /// Returns an error if the batches are invalid. They are dropped without a response.
    pub(crate) fn on_commands(&mut self, batches: Bytes) -> Result<(), DecodeError> {
        if let Some(leader) = &mut self.leader {
            command::check_batches(&batches)?;
            leader.deferral.add(&self.machine, &batches);
            leader.pending_batches.push_back(batches);
        }
        Ok(())
    }

    /// On the leader, answers a [query](command::FIRST_QUERY) from the applied state, or returns
    /// `None` if it needs a log entry. That state has every confirmed publish unless there is a
    /// later leader, which the caller must rule out afterwards.
    pub(crate) fn query(
        &mut self,
        now: Timestamp,
        spec: &QueueSpec,
        sender: NodeBoot,
        command: &QueueCommand,
    ) -> Option<Reply> {
        // A declined query returns as a command, which must follow a tick that is due.
        self.run_timers(now);
        let leader = self.leader.as_ref().filter(|_| self.stop_reason.is_none())?;
        let is_current = self.machine.next_deadline().is_none_or(|deadline| deadline > now)
            && self.machine.settings().is_none_or(|settings| *settings == spec.settings)
            && !self.machine.needs_hello(sender);
        let Reply::Counted(mut counts) = self.machine.count_reply() else { return None };
        counts.is_forwarding = leader.forwarder.is_forwarding();
        if !is_current || matches!(command, QueueCommand::Count) {
            return is_current.then_some(Reply::Counted(counts));
        }
        // A get renews an expiring queue, and is refused if the queue has a single active consumer.
        // It also does not overtake a publish or a requeue that has arrived before it.
        let settings = spec.settings.queue()?;
        let is_empty = matches!(command, QueueCommand::Get { .. })
            && (counts.ready, settings.expires, settings.single_active_consumer)
                == (0, None, false)
            && leader.internal_commands.is_empty()
            && !self.has_unapplied_commands();
        self.counters.gets_empty += u64::from(is_empty);
        is_empty.then_some(Reply::Empty)
    }

    /// Queues an internal command at the front of the next entry. Does nothing on a follower.
    pub(crate) fn submit_internal(&mut self, command: QueueCommand) {
        if let Some(leader) = &mut self.leader {
            leader.internal_commands.push(command);
        }
    }

    /// Queues an internal command that must be applied after all pending batches.
    fn submit_internal_last(&mut self, command: &QueueCommand) {
        if let Some(leader) = &mut self.leader {
            let mut batch = BytesMut::new();
            command::write_batch(&mut batch, LEADER_SENDER, 0, std::iter::once(command));
            let batch = batch.freeze();
            leader.deferral.add(&self.machine, &batch);
            leader.pending_batches.push_back(batch);
        }
    }

    /// Whether accepted batches or proposals are not yet reflected in the state machine.
    fn has_unapplied_commands(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| {
            !leader.in_flight.is_empty()
                || leader.rejected_entry.is_some()
                || !leader.pending_batches.is_empty()
        })
    }

    /// Proposes to requeue the messages of a node whose grace period has ended, if it may hold any.
    pub(crate) fn on_node_lost(&mut self, node: NodeId) {
        if self.leader.is_some()
            && (self.has_unapplied_commands() || self.machine.nodes().contains(&node))
        {
            self.submit_internal_last(&QueueCommand::NodeLost { node });
        }
    }

    /// Proposes the queue's settings if they may have changed.
    pub(crate) fn configure(&mut self, spec: &QueueSpec) {
        // An earlier change may be uncommitted, and this one may revert it.
        let may_change = self.has_unapplied_commands();
        let Some(leader) = self.leader.as_mut().filter(|it| !it.withholds_settings) else { return };
        let configure = QueueCommand::configure(&spec.settings);
        leader.internal_commands.retain(|it| !matches!(it, QueueCommand::Configure(_)));
        leader.deferred_configure = None;
        if self.machine.is_new() && !may_change && !spec.settings.can_expire() {
            leader.deferred_configure = Some(configure);
        } else if may_change || self.machine.settings() != Some(&spec.settings) {
            leader.internal_commands.insert(0, configure);
        }
    }

    /// Keeps a new leader from replacing the settings in the log until [`Self::release_settings`].
    /// If its node has missed a change of the metadata, it would otherwise undo it, and for example
    /// resume a paused queue.
    pub(crate) fn withhold_settings(&mut self) {
        if let Some(leader) = self.leader.as_mut().filter(|_| !self.machine.is_new()) {
            let is_configure = |it: &mut QueueCommand| matches!(it, QueueCommand::Configure(_));
            leader.withholds_settings =
                leader.internal_commands.extract_if(.., is_configure).count() > 0;
        }
    }

    pub(crate) fn withholds_settings(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.withholds_settings)
    }

    pub(crate) fn release_settings(&mut self, spec: &QueueSpec) {
        if let Some(leader) = &mut self.leader {
            leader.withholds_settings = false;
        }
        self.configure(spec);
    }

    /// On the leader, lets the next entry raise the effective version to `cluster_version`.
    pub(crate) fn follow_cluster_version(&mut self, cluster_version: impl FnOnce() -> u8) {
        let Some(leader) = &mut self.leader else { return };
        let current = self.machine.version().max(leader.proposed_version);
        if current < self.machine.max_version() {
            leader.pending_version = Some(cluster_version()).filter(|next| *next > current);
        }
    }

    /// When the state machine needs its next tick.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        let leader = self.leader.as_ref()?;
        self.machine.next_deadline().filter(|_| !leader.tick_pending)
    }

    /// Submits a tick unless one is pending.
    pub(crate) fn tick(&mut self) {
        if let Some(leader) = &mut self.leader
            && !leader.tick_pending
        {
            leader.tick_pending = true;
            leader.internal_commands.push(QueueCommand::Tick);
        }
    }

    /// When deferred commands or held confirms are due.
    pub(crate) fn flush_deadline(&self) -> Option<Timestamp> {
        let leader = self.leader.as_ref().filter(|_| self.stop_reason.is_none())?;
        leader.deferral.deadline().into_iter().chain(leader.confirms_due_at).min()
    }

    /// Builds the next entry, if commands are due and the in-flight limit allows it.
    pub(crate) fn next_proposal(&mut self, now: Timestamp) -> Option<Bytes> {
        let leader = self.leader.as_mut()?;
        if leader.in_flight.len() >= MAX_IN_FLIGHT_ENTRIES || self.stop_reason.is_some() {
            return None;
        }
        if let Some(rejected_entry) = leader.rejected_entry.take() {
            leader.in_flight.push_back(Instant::now());
            return Some(rejected_entry);
        }
        leader.record_forwarded();
        let is_busy = !leader.in_flight.is_empty();
        if leader.internal_commands.is_empty()
            && (leader.pending_batches.is_empty()
                || leader.deferral.try_defer(&self.machine, is_busy, now, self.ack_delay))
        {
            return None;
        }
        leader.proposed_version = leader.pending_version.unwrap_or(leader.proposed_version);
        let version = leader.pending_version.take().map(QueueCommand::Version);
        // The settings may need the new version.
        let deferred = version.into_iter().chain(leader.deferred_configure.take());
        leader.internal_commands.splice(0..0, deferred);
        let (count, size) = leader.batches_for_entry();
        let mut entry = BytesMut::with_capacity(command::ENTRY_HEADER_LEN + size + 64);
        command::begin_entry(&mut entry, self.machine.version(), now);
        if !leader.internal_commands.is_empty() {
            command::write_batch(&mut entry, LEADER_SENDER, 0, leader.internal_commands.iter());
            leader.internal_commands.clear();
        }
        for batch in leader.pending_batches.drain(..count) {
            entry.put_slice(&batch);
        }
        if leader.pending_batches.is_empty() {
            leader.deferral = Deferral::default();
        }
        leader.in_flight.push_back(Instant::now());
        Some(entry.freeze())
    }

    /// Keeps an entry that the Raft host did not accept, to retry it within this term.
    pub(crate) fn on_proposal_rejected(&mut self, entry: Bytes) {
        if let Some(leader) = &mut self.leader {
            leader.rejected_entry = Some(entry);
            leader.in_flight.pop_back();
        }
    }

    /// When the earliest timer of the leader is due. The delay of a rejected entry counts from
    /// `used_at`, the last use or tick of the queue.
    pub(crate) fn next_deadline(&self, used_at: Timestamp) -> Option<Timestamp> {
        let leader = self.leader.as_ref()?;
        let proposal = leader.rejected_entry.is_some().then(|| used_at + PROPOSE_RETRY_DELAY);
        let retries =
            [proposal, self.read_retry_at, leader.forwarder.deadline(), self.fetch.deadline()];
        retries.into_iter().chain([self.deadline(), self.flush_deadline()]).flatten().min()
    }

    /// Submits a tick if one is due, and clears the retry timers that are due. [`Self::poll`] then
    /// performs the retries.
    pub(crate) fn run_timers(&mut self, now: Timestamp) {
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            self.tick();
        }
        self.read_retry_at.take_if(|due| *due <= now);
        self.expire_fetch_timer(now);
    }

    /// Applies committed entries and executes their outputs. Does nothing on a stopped replica.
    ///
    /// # Errors
    /// Returns an error and stops the replica if an entry needs a newer version.
    pub(crate) fn on_committed(
        &mut self,
        cx: &mut ShardContext,
        spec: &QueueSpec,
        entries: Vec<CommittedEntry>,
    ) -> Result<(), FormatError> {
        if self.stop_reason.is_some() {
            return Ok(());
        }
        for CommittedEntry { index, term, position, payload } in entries {
            let first = self.machine.last_seq().next();
            if payload.is_empty() {
                self.body_index
                    .lock()
                    .add_entry(EntrySpan { index, term, first, count: 0 }, position);
                continue;
            }
            if let Some(leader) = &mut self.leader
                && leader.term == term
            {
                leader.commit_latency =
                    leader.in_flight.pop_front().map(|proposed_at| proposed_at.elapsed());
                let is_tick = |command: &QueueCommand| matches!(command, QueueCommand::Tick);
                leader.tick_pending = leader.internal_commands.iter().any(is_tick);
            }
            let mut outputs = std::mem::take(&mut self.outputs);
            let count = self.machine.apply(payload, &mut outputs).inspect_err(|error| {
                self.stop_reason = Some(error.to_string());
            })?;
            self.body_index.lock().add_entry(EntrySpan { index, term, first, count }, position);
            // Only the node that proposed an entry counts it: not followers, and not a replay.
            if self.last_leader_term == Some(term) {
                self.record_discards(cx, spec, &outputs);
            }
            if let Some(leader) = &mut self.leader
                && let Some(latency) = leader.commit_latency
                && let Some(queue) = self.machine.queue()
            {
                let counters = self.machine.stats();
                // Holding confirms cannot help consumers that a limit keeps waiting.
                let is_deliverable = queue.waiting_for() == Some(WaitReason::Consumers);
                let progress = Progress {
                    enqueued: counters.enqueued,
                    delivered: counters.delivered,
                    ready: if is_deliverable { queue.ready_count() } else { 0 },
                    unsettled: queue.unsettled_count(),
                };
                leader.priority.on_commit(Instant::now(), latency, progress);
            }
            self.execute_outputs(cx, spec, &mut outputs);
            self.outputs = outputs;
        }
        // An empty submission returns an LSN that covers all applied entries.
        let lsn = cx.journal.submit(Vec::new());
        self.bodies.on_submitted(lsn, self.machine.last_seq(), cx.durable_lsn);
        self.applied_lsn = lsn;
        Ok(())
    }

    fn execute_outputs(
        &mut self,
        cx: &mut ShardContext,
        spec: &QueueSpec,
        outputs: &mut Vec<Output>,
    ) {
        // The state machine has applied the whole entry and has already removed these consumers.
        self.removed_consumers.extend(outputs.iter().filter_map(|output| match output {
            Output::Unsubscribed { consumer, previous } => Some((*consumer, (*previous)?)),
            _ => None,
        }));
        let mut purged_letters = 0;
        for output in outputs.drain(..) {
            match output {
                Output::Malformed(error) => {
                    tracing::error!(queue = %spec.name, vhost = %spec.vhost, %error,
                        "rejected a malformed command");
                }
                Output::Stored { seq, publish: PublishedMessage { message, .. } } => {
                    if self.leader.is_some() {
                        self.bodies.insert(seq, CachedBody { message, journalled: true });
                    }
                }
                Output::Dropped { seq } => self.release(seq, seq),
                Output::Removed(_) | Output::Discarded { .. } | Output::Duplicate(_) => {}
                Output::Due { seq } => self.push_letter(seq, Cause::Due),
                Output::DuePurged | Output::Effect(Effect::DeadLettersPurged) => {
                    purged_letters = self.purge_letters(cx, spec);
                }
                Output::Effect(effect) => self.execute_effect(cx, spec, effect),
                Output::Refused { sender, number } => {
                    self.counters.refused += 1;
                    self.push_event(spec.id, sender, QueueEvent::Refused { number });
                }
                Output::Reply { sender, number, mut reply } => {
                    match (&mut reply, &self.leader) {
                        (Reply::Purged(count), _) => *count += std::mem::take(&mut purged_letters),
                        (Reply::Counted(counts), Some(leader)) => {
                            counts.is_forwarding = leader.forwarder.is_forwarding();
                        }
                        (Reply::Deleted(_), _) => self.request_removal(cx, spec.id),
                        _ => {}
                    }
                    self.push_event(spec.id, sender, QueueEvent::Reply { number, reply });
                }
                Output::GetDelivery(get) => self.send(cx, spec, Outgoing::GetDelivery(get)),
                Output::Attaching { sender, number } => {
                    self.cancel_forbidden_consumers(cx, spec, sender);
                    self.send(cx, spec, Outgoing::Attaching(sender, number));
                }
                Output::Resend { consumer, seq, redelivered, delivery_count } => {
                    let resent = true;
                    let deliver =
                        Outgoing::Deliver { consumer, seq, redelivered, delivery_count, resent };
                    self.send(cx, spec, deliver);
                }
                Output::Attached { sender, number, unknown } => {
                    if let Some(leader) = &mut self.leader {
                        leader.unattached.remove(&sender);
                    }
                    for consumer in unknown {
                        let reason = CancelReason::Disconnected;
                        self.push_event(
                            spec.id,
                            sender,
                            QueueEvent::Cancelled { consumer, reason },
                        );
                    }
                    self.send(cx, spec, Outgoing::Attached(sender, number));
                }
                Output::Started { consumer, offset } => {
                    self.notify_consumer(
                        spec.id,
                        consumer,
                        QueueEvent::Started { consumer, offset },
                    );
                }
                Output::Unsubscribed { consumer, .. } => {
                    self.removed_consumers.remove(&consumer);
                    self.cancel_outgoing(consumer);
                }
                Output::Applied { sender, first, last } => {
                    if let Some(response) = self.response_for(spec.id, sender) {
                        response.add_applied(first, last);
                    }
                }
                Output::Gap { sender, expected } => {
                    if let Some(response) = self.response_for(spec.id, sender) {
                        response.expected = expected;
                    }
                }
            }
        }
        self.forward_letters(cx, spec);
    }

    fn execute_effect(&mut self, cx: &mut ShardContext, spec: &QueueSpec, effect: Effect) {
        let queue = spec.id;
        match effect {
            Effect::Deliver { consumer, seq, redelivered, delivery_count } => {
                if self.can_deliver(consumer) {
                    let resent = false;
                    let deliver =
                        Outgoing::Deliver { consumer, seq, redelivered, delivery_count, resent };
                    self.send(cx, spec, deliver);
                }
            }
            Effect::Release { first, last } => self.release(first, last),
            Effect::DeadLetter { seq, reason } => self.push_letter(seq, Cause::DeadLetter(reason)),
            // Message metadata is persisted as part of the replicated state.
            Effect::MetaChanged { .. } => {}
            Effect::Demand { consumer } => {
                self.notify_consumer(queue, consumer, QueueEvent::Demand { consumer });
            }
            Effect::CreditRequest { consumer, last, bytes } => {
                let event = QueueEvent::CreditRequest { consumer, last, bytes };
                self.notify_consumer(queue, consumer, event);
            }
            Effect::GrantUnused { consumer, count } => {
                self.notify_consumer(queue, consumer, QueueEvent::GrantUnused { consumer, count });
            }
            Effect::ConsumerCancelled { consumer } => {
                let reason = CancelReason::QueueDeleted;
                self.notify_consumer(queue, consumer, QueueEvent::Cancelled { consumer, reason });
            }
            Effect::TimedOut { consumer, returned } => {
                let Some(subscription) = self.machine.subscriptions().get(&consumer) else {
                    return;
                };
                let timeout = subscription.timeout.or(spec.settings.consumer_timeout());
                let timeout = timeout.map_or(0, |timeout| timeout.0);
                let channel = subscription.channel;
                if self.leader.is_some() {
                    tracing::warn!(
                        queue = %spec.name, vhost = %spec.vhost, consumer = %subscription.tag,
                        returned, timeout_ms = timeout,
                        "consumer did not acknowledge deliveries in time; acknowledge sooner or \
                         increase the consumer timeout"
                    );
                }
                let Error { code, text, .. } = Error::ack_timeout(channel, timeout);
                let event = QueueEvent::TimedOut { consumer, code, text };
                self.notify_consumer(queue, consumer, event);
            }
            Effect::LastConsumerGone | Effect::DeadLettersPurged => {}
            Effect::Expired => {
                if self.leader.is_some() {
                    cx.ask_reaper(queue, ReaperRequest::Expired);
                }
            }
        }
    }

    /// Cancels the consumers of a reconnecting node whose users have lost read permission. The node
    /// learns of this before any redelivery, so it requeues those messages.
    fn cancel_forbidden_consumers(&mut self, cx: &ShardContext, spec: &QueueSpec, node: NodeBoot) {
        let consumers = self.machine.subscriptions().values();
        let forbidden: Vec<ConsumerId> = consumers
            .filter(|subscription| {
                subscription.node_boot == node
                    && !cx.cluster.may_consume(
                        &subscription.user,
                        subscription.user_incarnation,
                        spec,
                    )
            })
            .map(|subscription| subscription.consumer)
            .collect();
        for consumer in forbidden {
            let reason = CancelReason::AccessRevoked;
            self.push_event(spec.id, node, QueueEvent::Cancelled { consumer, reason });
            self.submit_internal(QueueCommand::Cancel { consumer });
        }
    }

    /// Whether new deliveries may be sent to a consumer.
    fn can_deliver(&self, consumer: ConsumerId) -> bool {
        let Some(leader) = &self.leader else { return false };
        let subscribed =
            self.machine.subscriptions().get(&consumer).map(|subscription| subscription.node_boot);
        let location =
            subscribed.or_else(|| self.removed_consumers.get(&consumer).map(|(boot, _)| *boot));
        location.is_some_and(|boot| !leader.unattached.contains(&boot))
    }

    /// The response being built for `sender`; `None` on a follower.
    fn response_for(&mut self, queue: QueueId, sender: NodeBoot) -> Option<&mut QueueResponse> {
        let leader = self.leader.as_mut()?;
        let term = leader.term;
        Some(leader.responses.entry(sender).or_insert_with(|| QueueResponse {
            queue,
            term,
            boot: sender.boot,
            first: 0,
            up_to: 0,
            expected: 0,
            events: Vec::new(),
        }))
    }

    fn push_event(&mut self, queue: QueueId, sender: NodeBoot, event: QueueEvent) {
        if let Some(response) = self.response_for(queue, sender) {
            response.events.push(event);
        }
    }

    fn notify_consumer(&mut self, queue: QueueId, consumer: ConsumerId, event: QueueEvent) {
        if let Some(subscription) = self.machine.subscriptions().get(&consumer) {
            self.push_event(queue, subscription.node_boot, event);
        }
    }

    /// Takes the responses to send, without the confirms that must wait for deliveries.
    pub(crate) fn take_responses(&mut self, now: Timestamp) -> BTreeMap<NodeBoot, QueueResponse> {
        let Some(leader) = &mut self.leader else { return BTreeMap::new() };
        let mut responses = std::mem::take(&mut leader.responses);
        let hold = leader.priority.remaining_hold(Instant::now());
        leader.confirms_due_at = hold.map(|hold| now + Millis::from(hold) + Millis(1));
        if hold.is_some() {
            responses.retain(|sender, response| {
                let Some(applied) = response.split_off_applied() else { return true };
                leader.responses.insert(*sender, applied);
                !response.events.is_empty()
            });
        }
        responses
    }

    /// Sends an event after those already queued.
    fn send(&mut self, cx: &mut ShardContext, spec: &QueueSpec, outgoing: Outgoing) {
        let Some(leader) = &mut self.leader else { return };
        leader.outgoing.push_back(outgoing);
        if leader.outgoing.len() == 1 {
            self.drain_outgoing(cx, spec);
        }
    }

    /// Sends queued events in order, and starts a read at the first body that is not cached.
    fn drain_outgoing(&mut self, cx: &mut ShardContext, spec: &QueueSpec) {
        loop {
            let Some(leader) = &mut self.leader else { return };
            let Some(front) = leader.outgoing.front() else { return };
            let message = match front.seq() {
                None => None,
                Some(seq) => match self.bodies.get(seq) {
                    Some(body) => Some(body.message.clone()),
                    None => return self.read_bodies(cx, spec),
                },
            };
            let Some(front) = leader.outgoing.pop_front() else { return };
            let seq = front.seq();
            self.send_now(spec, front, message);
            let Some(leader) = &mut self.leader else { return };
            if let Some(seq) = seq
                && leader.deferred_releases.remove(&seq)
            {
                self.release(seq, seq);
            }
        }
    }

    fn send_now(&mut self, spec: &QueueSpec, outgoing: Outgoing, message: Option<Message>) {
        match (outgoing, message) {
            (Outgoing::Attaching(sender, number), _) => {
                self.push_event(spec.id, sender, QueueEvent::Attaching { number });
            }
            (Outgoing::Attached(sender, number), _) => {
                self.push_event(spec.id, sender, QueueEvent::Attached { number });
            }
            (
                Outgoing::Deliver { consumer, seq, redelivered, delivery_count, resent },
                Some(message),
            ) => {
                tracing::trace!(target: "message_path", "deliver");
                let removed = self.removed_consumers.get(&consumer).copied();
                let Some((boot, _)) = removed.or_else(|| self.machine.consumer_location(consumer))
                else {
                    return;
                };
                let holder = Some(consumer);
                let message =
                    self.prepare_delivery(message, holder, seq, redelivered, delivery_count);
                let event = QueueEvent::Deliver { consumer, seq, redelivered, resent, message };
                self.push_event(spec.id, boot, event);
            }
            (Outgoing::GetDelivery(get), Some(message)) => {
                let GetDelivery { seq, redelivered, delivery_count, remaining, .. } = get;
                let message =
                    self.prepare_delivery(message, None, seq, redelivered, delivery_count);
                let reply = Reply::GetOk { seq, redelivered, message, remaining };
                let event = QueueEvent::Reply { number: get.number, reply };
                self.push_event(spec.id, get.sender, event);
            }
            _ => {}
        }
    }

    /// The message as its consumer sees it: a redelivery carries its non-zero counters as headers.
    fn prepare_delivery(
        &self,
        message: Message,
        holder: Option<ConsumerId>,
        seq: Seq,
        redelivered: bool,
        failures: u32,
    ) -> Message {
        let mut message = cc_bcc::strip_bcc(message);
        if redelivered && let Some(queue) = self.machine.queue() {
            let acquired = queue.acquired_count(holder, seq);
            for (name, count) in [("x-acquired-count", acquired), ("x-delivery-count", failures)] {
                if count > 0 {
                    let count = AMQPValue::LongLongInt(count.into());
                    message = with_header(&message, name, count);
                }
            }
        }
        message
    }

    /// Drops and requeues the queued deliveries of a removed consumer, except those it may already
    /// have received.
    fn cancel_outgoing(&mut self, consumer: ConsumerId) {
        let Some(leader) = &mut self.leader else { return };
        let has_unsettled = self.machine.consumer_location(consumer).is_some();
        let mut unsent = Vec::new();
        leader.outgoing.retain(|outgoing| match outgoing {
            Outgoing::Deliver { consumer: target, seq, resent, .. }
                if *target == consumer && !(*resent && has_unsettled) =>
            {
                unsent.push(*seq);
                false
            }
            _ => true,
        });
        let mut ranges = Vec::new();
        let mut released = Vec::new();
        for seq in unsent {
            if leader.deferred_releases.remove(&seq) {
                released.push(seq);
            } else {
                ranges.push(SeqRange { holder: Some(consumer), first: seq, last: seq });
            }
        }
        for seq in released {
            self.release(seq, seq);
        }
        if !ranges.is_empty() {
            // The client never saw these messages. This is a no-op if they are already requeued.
            let outcome = Settlement::Client(client_api::request::Outcome::Return);
            self.submit_internal(QueueCommand::Settle { ranges, outcome });
        }
    }

    /// Reads the bodies that queued deliveries and dead letters need, with read-ahead.
    fn read_bodies(&mut self, cx: &mut ShardContext, spec: &QueueSpec) {
        let Some(leader) = &self.leader else { return };
        if self.pending_read.is_some()
            || self.read_retry_at.is_some()
            || cx.memory.is_waiting(PoolKind::Reads, spec.id)
        {
            return;
        }
        let body_index = self.body_index.lock();
        let waiting = leader.outgoing.iter().filter_map(Outgoing::seq);
        let dead_letters = leader.forwarder.missing_bodies();
        let ahead = self.machine.queue().into_iter().flat_map(Queue::upcoming);
        let ahead = ahead.take(MAX_READ_MESSAGES).map(|(seq, _)| seq);
        let needed = waiting.chain(dead_letters).map(|seq| (seq, None));
        let read_ahead_limit = cx.cache_free_bytes().min(read::MAX_READ_BYTES);
        let mut batch = read::ReadBatch::new(leader.target_entry_bytes);
        let mut locate = body_index.locator();
        for (seq, read_ahead_limit) in needed.chain(ahead.map(|seq| (seq, Some(read_ahead_limit))))
        {
            if self.bodies.get(seq).is_some() || self.fetch.contains(seq) {
                continue;
            }
            let Some(location) = locate(seq) else {
                if self.is_live(seq) {
                    // Journal recovery has dropped the record as corrupt.
                    self.fetch.require(seq, cx.now);
                }
                continue;
            };
            let size = self.machine.store().message_size(seq).unwrap_or(0);
            let only_ahead = read_ahead_limit.is_some() && batch.is_empty();
            let limit = read_ahead_limit.unwrap_or(read::MAX_READ_BYTES);
            if only_ahead || !batch.add_at(&body_index, (seq, location), size, limit) {
                break;
            }
        }
        drop(locate);
        drop(body_index);
        if batch.is_empty() {
            return;
        }
        let (locations, bytes) = batch.finish();
        let Some(memory) = cx.reserve(PoolKind::Reads, spec.id, bytes) else { return };
        self.pending_read = Some(locations.clone());
        self.counters.disk_reads += locations.len() as u64;
        self.start_read(cx, spec.id, locations, false, memory);
    }

    fn oldest_ready(&self) -> Option<Seq> {
        self.machine.queue().and_then(Queue::oldest_ready)
    }

    /// Handles a completed journal read.
    pub(crate) fn on_read(
        &mut self,
        cx: &mut ShardContext,
        host: &dyn ReplicaHost,
        spec: &QueueSpec,
        bodies: Vec<(Seq, read::ReadResult)>,
    ) {
        let requested: BTreeMap<Seq, BodyLocation> =
            self.pending_read.take().into_iter().flatten().collect();
        if self.leader.is_none() {
            return;
        }
        let body_index = self.body_index.lock();
        let (mut unreadable, mut to_log) = (BTreeSet::new(), None);
        for (seq, result) in bodies {
            match result {
                Ok(message) if self.bodies.get(seq).is_none() => {
                    self.bodies.insert(seq, CachedBody { message, journalled: true });
                }
                Ok(_) => {}
                // Compaction moved the body during the read; it will be read again.
                Err(_) if body_index.locate(seq) != requested.get(&seq).copied() => {}
                Err((_, ReadAction::GiveUp)) => {
                    unreadable.insert(seq);
                }
                Err((error, action)) => {
                    self.fetch.request(seq);
                    self.read_retry_at =
                        Some(Timestamp(cx.now.0 + Millis::from(READ_RETRY_DELAY).0));
                    to_log = to_log.or((action == ReadAction::LogAndRetry).then_some(error));
                }
            }
        }
        drop(body_index);
        if let Some(error) = to_log {
            tracing::error!(
                queue = %spec.name, vhost = %spec.vhost, %error,
                "deliveries are waiting for a message that cannot be read; check this node's disk"
            );
        }
        if !unreadable.is_empty() && cx.journal.durable() < self.applied_lsn {
            // A new leader may have applied entries that are durable on a majority but not yet
            // locally.
            self.read_retry_at = Some(Timestamp(cx.now.0 + DURABILITY_DELAY_MS));
            return;
        }
        self.fetch_unreadable(cx, host, spec, unreadable);
        self.resume(cx, spec);
    }

    /// Continues deliveries and dead-lettering that waited for bodies or for memory.
    pub(crate) fn resume(&mut self, cx: &mut ShardContext, spec: &QueueSpec) {
        self.drain_outgoing(cx, spec);
        self.forward_letters(cx, spec);
    }

    /// Records that the log has been purged up to `index`, and starts a compaction if needed.
    pub(crate) fn on_purged(&mut self, cx: &mut ShardContext, queue: QueueId, index: u64) {
        self.body_index.lock().on_purged(index);
        self.start_compaction(cx, queue);
    }

    /// Removes messages from the body cache and the body index.
    fn release(&mut self, first: Seq, last: Seq) {
        if let Some(leader) = &mut self.leader
            && !leader.outgoing.is_empty()
        {
            let queued = leader.outgoing.iter().filter_map(Outgoing::seq);
            let needed: BTreeSet<Seq> = queued.filter(|seq| (first..=last).contains(seq)).collect();
            if !needed.is_empty() {
                // Defer the bodies that queued deliveries still need, and release the rest.
                leader.deferred_releases.extend(&needed);
                for seq in (first.0..=last.0).map(Seq).filter(|seq| !needed.contains(seq)) {
                    self.bodies.remove(seq);
                    self.body_index.lock().release(seq, seq);
                }
                return;
            }
        }
        self.bodies.remove_range(first, last);
        self.body_index.lock().release(first, last);
    }

    /// Releases the journal records that no message needs any more.
    pub(crate) fn release_records(&self) {
        let is_reading = self.discard_reader.strong_count() > 0;
        let Some(records) = self.group.records.as_ref().filter(|_| !is_reading) else { return };
        let free = self.body_index.lock().take_free();
        if !free.is_empty() {
            records.release(&free);
        }
    }

    /// Evicts cached bodies that are durable up to `lsn`, down to `cache_bytes`.
    pub(crate) fn evict_synced(&mut self, lsn: journal::op::Lsn, cache_bytes: u64) {
        self.bodies.on_synced(lsn);
        self.bodies.evict(cache_bytes, self.oldest_ready().unwrap_or(Seq(u64::MAX)));
    }

    /// Adds the changes in memory usage and counters since the last call to the shard's totals.
    pub(crate) fn report_stats(&mut self, cx: &mut ShardContext) {
        let before = std::mem::replace(&mut self.reported_memory, self.bodies.usage());
        cx.usage.apply_change(before, self.reported_memory);
        let mut body_index = self.body_index.lock();
        body_index.set_body_bytes(self.machine.store().body_bytes());
        body_index.has_groups = self.machine.queue().is_some_and(Queue::has_groups);
        drop(body_index);
        if self.leader.is_some() {
            cx.pending_counters.add_difference(&self.counters(), &self.reported);
        }
        self.reported = self.counters();
    }

    /// Proposes to requeue the messages of a node's boots before `current`, if they may hold any.
    pub(crate) fn on_node_up(&mut self, current: NodeBoot) {
        let is_earlier = |boot: NodeBoot| boot.node == current.node && boot.boot < current.boot;
        let may_hold = || {
            self.has_unapplied_commands()
                || self.machine.holders().any(|(boot, _)| is_earlier(boot))
        };
        if self.leader.is_some() && may_hold() {
            self.submit_internal_last(&QueueCommand::NodeRestarted { current });
        }
    }
}
