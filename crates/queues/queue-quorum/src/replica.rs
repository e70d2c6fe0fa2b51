//! The local replica of a queue of any replicated type: its state machine and the leader's duties.
//!
//! ```text
//!  batches of all nodes ─► `proposals` ─► Raft ─► `apply` ─► state machine ─► outputs
//!
//!  outputs ─┬─► every replica: release bodies
//!           ├─► leader: `deliveries` ─ wait for bodies ─► `responses` to nodes
//!           └─► leader: `forwarding` ─ wait for bodies ─► target queues
//!
//!  bodies: cache ◄─ `body_reads` from the journal ◄─ `fetch` from other replicas
//! ```
//!
//! The parts share the state machine and the bodies. Each keeps the rest of its state private, and
//! reports its deadline to `Replica::next_deadline`. What only a leader has is in `LeaderState` and
//! `fetch`, and is dropped with the term. `deferral` lets acknowledgements wait for the next entry,
//! and `delivery_priority` lets confirms wait for deliveries.

mod apply;
mod body_reads;
mod browse;
pub mod compaction;
mod deferral;
mod deliveries;
mod delivery_priority;
mod discards;
mod fetch;
mod forwarding;
mod proposals;
pub mod read;
mod removal_counts;
mod responses;
pub(crate) mod snapshot;
pub mod stream;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use model::DecodeError;
use model::id::{ConsumerId, KeyspaceId, NodeId, QueueId, Seq};
use model::sequencing::NodeBoot;
use model::time::{Millis, Timestamp};
use parking_lot::Mutex;
use queue_core::queue::Queue;
use queue_core::settings::Semantics;
use queue_shard::body_cache::{BodyCache, MemoryUsage};
use queue_shard::context::{ReaperRequest, ShardContext};
use queue_shard::forwarder::Forwarder;
use queue_shard::head_timestamp::{self, BodyRecord, HeadTimestamp};
use queue_shard::rpc::command::{self, QueueCommand};
use queue_shard::rpc::response::{QueueEvent, QueueResponse, Reply};
use queue_shard::rpc::version::{self};
use queue_shard::spec::QueueSpec;
use queue_shard::totals::Counters;
use queue_shard::view::{ConsumerView, QueueView};
use raft::records::GroupRecords;

use self::body_reads::BodyReads;
use self::deliveries::Deliveries;
use self::proposals::Proposals;
use self::removal_counts::RemovalCounts;
use self::responses::Responses;
use crate::body_index::{BodyIndex, BodyLocation};
use crate::state_machine::{Output, QueueStateMachine};

const MAX_READ_MESSAGES: usize = 512;

/// The volatile state of the leader of one term.
#[derive(Debug, Default)]
struct LeaderState {
    term: u64,
    proposals: Proposals,
    deliveries: Deliveries,
    responses: Responses,
    forwarder: Forwarder,
    /// Whether the deletion of an abandoned auto-delete queue has been requested.
    is_auto_deleting: bool,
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
    /// The nodes of the consumers that the current entry removes, needed for the outputs that
    /// precede the removal.
    removed_consumers: BTreeMap<ConsumerId, NodeBoot>,
    removal_counts: RemovalCounts,
    reads: BodyReads,
    /// All applied entries are durable locally once the journal has synced this LSN.
    applied_lsn: journal::op::Lsn,
    failed_records: Arc<read::FailedRecords>,
    /// Has an owner while discarded messages are being read, whose records must stay until then.
    discard_reader: std::sync::Weak<()>,
    /// Unreadable bodies to fetch from other replicas.
    fetch: fetch::FetchState,
    /// First sequence number of the container being compacted.
    compacting: Option<Seq>,
    /// The error that stopped the replica, if any.
    stop_reason: Option<String>,
    head_timestamp: head_timestamp::Cache,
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
            removal_counts: RemovalCounts::default(),
            reads: BodyReads::default(),
            applied_lsn: journal::op::Lsn(0),
            failed_records: Arc::default(),
            discard_reader: std::sync::Weak::new(),
            fetch: fetch::FetchState::default(),
            compacting: None,
            stop_reason: None,
            head_timestamp: Arc::default(),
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
        let counters = self.machine.stats().merge(&self.counters);
        // Deliveries that were taken back count when they are repeated, and a counter must not fall.
        Counters { delivered: counters.delivered.max(self.reported.delivered), ..counters }
    }

    /// The statistics that the replica knows.
    pub(crate) fn view(&self, spec: &QueueSpec) -> QueueView {
        let default_timeout = spec.settings.consumer_timeout();
        let subscriptions = self.machine.subscriptions().values();
        let consumers = subscriptions.map(|it| ConsumerView::new(it, default_timeout));
        let leader = self.leader.as_ref();
        let stalled_since = leader.and_then(|leader| leader.forwarder.stalled_since());
        QueueView {
            in_memory: self.bodies.len() as u64,
            in_memory_bytes: self.bodies.bytes(),
            forwarding_stalled_at: stalled_since.map(|at| at.0),
            commit_latency: leader.and_then(|leader| leader.proposals.commit_latency()),
            term: self.leader_term(),
            voters: self.group.voters.clone(),
            learners: self.group.learners.clone(),
            counters: self.counters(),
            ..self.machine.view(spec, consumers.collect())
        }
    }

    /// The `timestamp` property of a classic queue's oldest message.
    pub(crate) fn head_timestamp(&self, cx: &ShardContext) -> HeadTimestamp {
        let queue = self.machine.queue().filter(|it| it.settings().semantics == Semantics::Classic);
        let Some(seq) = queue.and_then(Queue::oldest) else { return HeadTimestamp::default() };
        if let Some(body) = self.bodies.get(seq) {
            return HeadTimestamp::from_message(&body.message);
        }
        let location = self.body_index.lock().locate(seq);
        location.map_or_else(HeadTimestamp::default, |BodyLocation { position, ordinal }| {
            let record = BodyRecord { keyspace: self.keyspace, position, ordinal };
            HeadTimestamp::on_disk(seq, record, &cx.journal, &self.head_timestamp)
        })
    }

    /// Takes over as leader for `term`.
    pub(crate) fn become_leader(&mut self, term: u64, spec: &QueueSpec) {
        self.step_down();
        // Earlier entries are counted in the totals of the node that was leader then.
        self.reported = self.counters();
        let target_entry_bytes = command::target_entry_bytes(&spec.settings).min(self.entry_limit);
        let mut leader = LeaderState {
            term,
            proposals: Proposals::new(target_entry_bytes, self.ack_delay),
            deliveries: Deliveries::new(&self.machine),
            ..LeaderState::default()
        };
        if spec.settings.can_expire() {
            // Restart the expiry timer: clients could not use the queue during the election.
            leader.proposals.push_internal(QueueCommand::Touch);
        }
        for (seq, cause) in self.machine.store().letters() {
            leader.forwarder.resume(seq, cause, self.machine.confirmed_targets(seq));
        }
        self.last_leader_term = Some(term);
        self.leader = Some(leader);
        self.configure(spec);
    }

    /// On the leader of a deleted queue, asks for its removal from the metadata. Each new leader asks
    /// again, because the node of the last one may have failed.
    pub(crate) fn request_removal(&mut self, cx: &ShardContext, queue: QueueId) {
        if self.leader.is_some() && self.machine.is_deleted() {
            cx.ask_reaper(queue, ReaperRequest::Stopped { term: 0 });
        }
        self.request_auto_delete(cx, queue);
    }

    /// On the leader, asks for the deletion of an auto-delete queue whose consumers have gone, and
    /// again if it has been used since.
    fn request_auto_delete(&mut self, cx: &ShardContext, queue: QueueId) {
        let Some(leader) = &mut self.leader else { return };
        let is_due =
            self.machine.queue().is_some_and(|it| it.is_abandoned() && it.dead_letter_count() == 0);
        if !std::mem::replace(&mut leader.is_auto_deleting, is_due) && is_due {
            cx.ask_reaper(queue, ReaperRequest::Unused);
        }
    }

    /// Drops the leader state. Clients resend their pending commands to the next leader.
    pub(crate) fn step_down(&mut self) {
        let Some(leader) = self.leader.take() else { return };
        self.fetch = fetch::FetchState::default();
        for seq in leader.deliveries.abandon() {
            self.release(vec![(seq, seq)]);
        }
    }

    /// Queues command batches for the next entry. Does nothing on a follower.
    ///
    /// # Errors
    /// Returns an error if the batches are invalid. They are dropped without a response.
    pub(crate) fn on_commands(&mut self, batches: Bytes) -> Result<(), DecodeError> {
        if let Some(leader) = &mut self.leader {
            command::check_batches(&batches)?;
            leader.proposals.push_batches(&self.machine, batches);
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
            && !leader.proposals.has_internal()
            && !leader.proposals.has_unapplied();
        self.counters.gets_empty += u64::from(is_empty);
        is_empty.then_some(Reply::Empty)
    }

    /// Queues an internal command at the front of the next entry. Does nothing on a follower.
    pub(crate) fn submit_internal(&mut self, command: QueueCommand) {
        if let Some(leader) = &mut self.leader {
            leader.proposals.push_internal(command);
        }
    }

    /// Proposes to requeue the messages of a node whose grace period has ended, if it may hold any.
    pub(crate) fn on_node_lost(&mut self, node: NodeId) {
        self.requeue_held(&QueueCommand::NodeLost { node }, |boot| boot.node == node);
    }

    /// Proposes to requeue the messages of a node's boots before `current`, if they may hold any.
    pub(crate) fn on_node_up(&mut self, current: NodeBoot) {
        let is_earlier = |boot: NodeBoot| boot.node == current.node && boot.boot < current.boot;
        self.requeue_held(&QueueCommand::NodeRestarted { current }, is_earlier);
    }

    /// The command goes last, because the pending ones may still give the gone boots messages.
    fn requeue_held(&mut self, command: &QueueCommand, is_gone: impl Fn(NodeBoot) -> bool) {
        if let Some(LeaderState { proposals, .. }) = &mut self.leader
            && (proposals.has_unapplied() || self.machine.holders().any(|(boot, _)| is_gone(boot)))
        {
            proposals.push_internal_last(&self.machine, command);
        }
    }

    /// Proposes the queue's settings if they may have changed.
    pub(crate) fn configure(&mut self, spec: &QueueSpec) {
        if let Some(leader) = &mut self.leader {
            leader.proposals.configure(&self.machine, &spec.settings);
        }
    }

    /// See [`Proposals::withhold_settings`].
    pub(crate) fn withhold_settings(&mut self) {
        if let Some(leader) = &mut self.leader {
            leader.proposals.withhold_settings(&self.machine);
        }
    }

    pub(crate) fn withholds_settings(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.proposals.withholds_settings())
    }

    pub(crate) fn release_settings(&mut self, spec: &QueueSpec) {
        if let Some(leader) = &mut self.leader {
            leader.proposals.release_settings(&self.machine, &spec.settings);
        }
    }

    /// On the leader, lets the next entry raise the effective version to `cluster_version`.
    pub(crate) fn follow_cluster_version(&mut self, cluster_version: impl FnOnce() -> u8) {
        if let Some(leader) = &mut self.leader {
            leader.proposals.follow_cluster_version(&self.machine, cluster_version);
        }
    }

    /// When deferred commands or held confirms are due. A stopped replica would never clear them.
    pub(crate) fn flush_deadline(&self) -> Option<Timestamp> {
        let leader = self.leader.as_ref().filter(|_| self.stop_reason.is_none())?;
        leader.proposals.deferral_deadline().into_iter().chain(leader.responses.deadline()).min()
    }

    /// Builds the next entry, if commands are due and the in-flight limit allows it.
    pub(crate) fn next_proposal(&mut self, now: Timestamp) -> Option<Bytes> {
        let leader = self.leader.as_mut().filter(|_| self.stop_reason.is_none())?;
        leader.proposals.next_entry(&self.machine, now, || {
            let progress = leader.forwarder.take_progress();
            (progress.len() > 0).then_some(QueueCommand::Forwarded(progress))
        })
    }

    /// Keeps an entry that the Raft host did not accept, to retry it within this term.
    pub(crate) fn on_proposal_rejected(&mut self, entry: Bytes) {
        if let Some(leader) = &mut self.leader {
            leader.proposals.on_rejected(entry);
        }
    }

    /// When the earliest timer of the leader is due. The delay of a rejected entry counts from
    /// `used_at`, the last use or tick of the queue.
    pub(crate) fn next_deadline(&self, used_at: Timestamp) -> Option<Timestamp> {
        let leader = self.leader.as_ref()?;
        let deadlines = [
            leader.proposals.tick_deadline(&self.machine),
            leader.proposals.retry_deadline(used_at),
            leader.forwarder.deadline(),
            self.flush_deadline(),
            self.reads.deadline(),
            self.fetch.deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Submits a tick if one is due, and clears the retry timers that are due. [`Self::poll`] then
    /// performs the retries. A query also calls this, so it must be cheap and repeatable.
    pub(crate) fn run_timers(&mut self, now: Timestamp) {
        if let Some(LeaderState { proposals, .. }) = &mut self.leader
            && proposals.tick_deadline(&self.machine).is_some_and(|deadline| deadline <= now)
        {
            proposals.tick();
        }
        self.reads.run_timer(now);
        self.expire_fetch_timer(now);
    }

    /// The response being built for `sender`; `None` on a follower.
    fn response_for(&mut self, queue: QueueId, sender: NodeBoot) -> Option<&mut QueueResponse> {
        let leader = self.leader.as_mut()?;
        Some(leader.responses.for_node(queue, leader.term, sender))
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
        self.leader.as_mut().map_or_default(|leader| leader.responses.take(now))
    }

    fn oldest_ready(&self) -> Option<Seq> {
        self.machine.queue().and_then(Queue::oldest_ready)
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
}
