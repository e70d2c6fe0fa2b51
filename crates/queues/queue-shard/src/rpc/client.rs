//! A node's client for a queue whose leader may be on any node.
//!
//! The client numbers the commands of local connections, buffers them until the leader has applied
//! them, and routes deliveries to local consumers.
//!
//! ```text
//!  connections ─► submit ─► ResendBuffer ── batches ──────────► leader
//!  connections ◄─ confirms, replies, deliveries ◄─ QueueResponse ─┘
//! ```
//!
//! The client does no I/O. The caller takes batches from it and sends them; results reach
//! connections through their event sinks, the shard's outboxes and the reply channels of requests.
//!
//! A command stays in `resend_buffer` until the leader reports it as applied. A publish is then
//! confirmed, or moves to `after_deletion` if the queue was deleted. A request moves to
//! `awaiting_reply`. `publishes` lists where a publish can wait.
//!
//! The caller only reports who leads the queue; `failover` decides what the loss
//! of a leader means for the commands and consumers, and `retry` has the rules for each command.
//!
//! # Attaching
//!
//! Deliveries and replies can be lost with a leader or with the link to it, although the queue has
//! recorded them. The client recovers them by attaching to each new leader:
//!
//! | Step | The leader | The client |
//! |---|---|---|
//! | 1 | | Resends the pending commands, then `Attach` with its consumers and the unsettled messages that they hold. It skips deliveries from now on, because they may follow a gap |
//! | 2 | Applies `Attach` and sends `Attaching` | Accepts deliveries again |
//! | 3 | Resends the node's other unsettled deliveries and `get` replies, in order | Skips those that a consumer holds or has settled since step 1 |
//! | 4 | Cancels the consumers that it does not know, and sends `Attached` | Knows that no earlier reply will arrive. It resolves those requests as `retry` says, and returns lost grants |
//!
//! A leader change at any step starts again at step 1, and events of the earlier attach are
//! ignored. The leader also answers a duplicate `Attach`; the client skips those resent deliveries.
//! Deliveries that the queue does not track are never skipped or resent. A classic queue resends
//! nothing: in step 2 it removes the node's consumers and requeues their messages.

mod ahead;
mod conversion;
pub(super) mod failover;
mod outage;
mod publishes;
mod query;
pub mod retry;
mod traces;
pub mod waiter;
mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use client_api::request::{ChannelId, CreditRequest, Delivery, Error, Event, Flow, Outcome};
use model::cancel::CancelReason;
use model::flow::FlowReason::{QueueDeleted, QueueFull, QueueUnavailable};
use model::id::{ConnectionId, ConsumerId, NodeId, QueueId, Seq};
use model::job::DeliveryNote;
use model::sequencing::{NodeBoot, ResendBuffer};
use model::time::{Millis, Timestamp};
use model::unacknowledged::Holder;
use model::version;
use serde::{Deserialize, Serialize};

use self::waiter::{Destination, Patience};
use crate::command::{ConfirmTarget, ConsumeResult, Settlement};
use crate::confirms::PendingConfirms;
use crate::connection_handle::ConnectionHandle;
use crate::credit::BaseCredit;
use crate::discards::{DiscardReason, Origin};
use crate::outboxes::Outboxes;
use crate::rpc::client::failover::Failover;
use crate::rpc::client::retry::{LostReply, retry_policy};
pub use crate::rpc::client::waiter::{PendingPublish, Waiter};
use crate::rpc::client::window::SendWindow;
use crate::rpc::command::{self, AckMode, ConsumerSpec, QueueCommand, SeqRange};
use crate::rpc::local_consumer::LocalConsumer;
use crate::rpc::reply_to::ReplyTo;
use crate::rpc::response::{QueueEvent, QueueResponse, Reply};
use crate::spec::{QueueRole, QueueSpec};

const MAX_BATCH_COMMANDS: usize = 4096;

/// Maximum number of ranges that a new leader is asked not to resend. Messages beyond the limit are
/// resent and then skipped by the client.
const MAX_RECEIVED_RANGES: usize = 1 << 16;

/// In-flight commands are resent after this long without a response.
const RESEND_TIMEOUT: Millis = Millis(5000);
/// How long to wait for a leader to announce itself before using the *hint*, the leader that the
/// local replica reports.
const LEADER_HINT_DELAY: Millis = Millis(1000);
/// An answered command stays until all earlier ones are durable. Behind this many commands, the
/// reply to a poll is delayed, so that a stalled disk cannot make them pile up at full speed.
const MAX_UNACKNOWLEDGED: usize = 8192;
const SLOW_POLL_DELAY: Millis = Millis(1000);

/// The leader of a queue, as known to this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leader {
    pub node: NodeId,
    pub term: u64,
}

/// Where the client sends its commands.
#[derive(Debug, Clone, Copy)]
enum KnownLeader {
    None,
    /// Taken from the hint, and has not responded yet. Until it is ready, it drops commands.
    Hinted(Leader),
    Confirmed(Leader),
}

#[derive(Debug)]
struct PendingCommand {
    command: QueueCommand,
    waiter: Waiter,
    submitted_at: Timestamp,
}

impl PendingCommand {
    /// Takes the command and its waiter. A no-op remains, so that later commands keep their numbers.
    fn withdraw(&mut self) -> (QueueCommand, Waiter) {
        let command = std::mem::replace(&mut self.command, QueueCommand::Noop);
        (command, std::mem::replace(&mut self.waiter, Waiter::None))
    }

    /// Fails a publish. If that confirms it, [`QueueCommand::Skipped`] takes its number.
    fn fail_publish(&mut self, queue: &Destination) {
        if let (command, Waiter::Publisher(publish)) = self.withdraw() {
            let is_reported = queue.cluster_version >= version::V2 && publish.has_confirm();
            if publish.fail(queue, &command, QueueUnavailable) && is_reported {
                self.command = QueueCommand::Skipped;
            }
        }
    }

    fn is_publish(&self) -> bool {
        matches!(self.waiter, Waiter::Publisher(_))
    }

    fn outwaits(&self, queue: &Destination) -> bool {
        matches!(&self.waiter, Waiter::Publisher(publish) if publish.patience(queue) == Patience::Unlimited)
    }
}

/// A command whose reply is outstanding.
#[derive(Debug)]
struct Request {
    command: QueueCommand,
    reply_to: ReplyTo,
}

/// Whether the caller has stopped waiting for a command that is pointless without its reply.
fn is_abandoned(command: &QueueCommand, reply_to: &ReplyTo) -> bool {
    reply_to.is_closed() && !retry_policy(command).outlives_caller
}

/// The consumer that a command subscribes.
fn subscriber(command: &QueueCommand) -> Option<ConsumerId> {
    if let QueueCommand::Consume(spec) = command { Some(spec.consumer) } else { None }
}

/// An [attach](self#attaching) in progress.
#[derive(Debug, Default)]
struct AttachState {
    /// Number of the `Attach` command.
    number: u64,
    /// Whether `Attaching` has arrived. Until then, deliveries have gaps.
    is_resending: bool,
    /// Messages settled since the request, which must not be delivered again.
    settled: BTreeSet<(ConsumerId, Seq)>,
    /// The grants since the request, which cannot have been lost.
    granted: BTreeMap<ConsumerId, u32>,
}

/// Submits this node's commands to one queue and tracks its local consumers across leader changes.
#[derive(Debug)]
pub struct QueueClient {
    queue: QueueId,
    destination: Destination,
    local_boot: NodeBoot,
    leader: KnownLeader,
    failover: Failover,
    /// The leader may not know the commands before this number, and must skip them. It is set when
    /// the leader asks for commands that were acknowledged, and in every flush of a classic queue.
    skip_to: Option<u64>,
    /// Commands from this number on have never been sent. A rewind does not lower it.
    first_never_sent: u64,
    window: SendWindow,
    /// Time of the last response, leader change, or submission to an empty buffer.
    last_progress: Timestamp,
    resend_buffer: ResendBuffer<PendingCommand>,
    /// Requests that were applied but have no reply yet, by command number.
    awaiting_reply: BTreeMap<u64, Request>,
    /// The replies that [`MAX_UNACKNOWLEDGED`] delays, each with the time when it is due.
    slow_polls: VecDeque<(Timestamp, ReplyTo, Reply)>,
    /// The unanswered queries, by number.
    queries: BTreeMap<u64, PendingCommand>,
    last_query: u64,
    /// The last get left messages behind, so the leader would decline the next as a query.
    has_ready: bool,
    consumers: BTreeMap<ConsumerId, LocalConsumer>,
    ahead: ahead::Ahead,
    pub(super) keeps_history: bool,
    /// The deliveries that the next command will be preceded by.
    traces: Vec<DeliveryNote>,
    /// The attach in progress, if any.
    attaching: Option<AttachState>,
    /// When the queue's disk was last seen full. Publish timeouts start no earlier than this.
    disk_full_at: Timestamp,
    /// Publishes that reached the queue after its deletion, oldest first. They are answered when
    /// the queue is removed from the metadata, or time out if it stays visible there.
    after_deletion: Vec<PendingCommand>,
    /// Unsent publishes that wait for the home node to return, oldest first. They have no number.
    parked: Vec<PendingCommand>,
    /// The latest cutoff of [`Self::expire_publishes`].
    expired_until: Timestamp,
    refused: Vec<QueueCommand>,
    /// Only a single command may exceed this size.
    max_batch_bytes: usize,
}

impl QueueClient {
    /// Creates an idle client without a leader. Its first command will be preceded by
    /// [`QueueCommand::Hello`].
    pub(super) fn new(spec: &QueueSpec, local_boot: NodeBoot, failover: Failover) -> Self {
        Self {
            queue: spec.id,
            destination: Destination {
                vhost: Arc::clone(&spec.vhost),
                name: Arc::clone(&spec.name),
                is_temporary: !spec.durable,
                doubt_until: None,
                cluster_version: version::INITIAL,
                keeps_consumers: spec.durable && QueueRole::of(&spec.name) != QueueRole::Ordinary,
                is_private: Origin::from(spec).is_private,
            },
            local_boot,
            leader: KnownLeader::None,
            failover,
            skip_to: None,
            first_never_sent: 0,
            window: SendWindow::default(),
            last_progress: Timestamp(0),
            resend_buffer: ResendBuffer::default(),
            awaiting_reply: BTreeMap::new(),
            slow_polls: VecDeque::new(),
            queries: BTreeMap::new(),
            last_query: command::FIRST_QUERY,
            has_ready: false,
            consumers: BTreeMap::new(),
            ahead: ahead::Ahead::default(),
            keeps_history: spec.settings.keeps_history(),
            traces: Vec::new(),
            attaching: None,
            disk_full_at: Timestamp(0),
            after_deletion: Vec::new(),
            parked: Vec::new(),
            expired_until: Timestamp(0),
            refused: Vec::new(),
            max_batch_bytes: command::target_entry_bytes(&spec.settings),
        }
    }

    pub fn local_boot(&self) -> NodeBoot {
        self.local_boot
    }

    /// Cancels a consumer from the broker's side and notifies its session.
    pub(crate) fn cancel_consumer(
        &mut self,
        outboxes: &mut Outboxes,
        consumer: ConsumerId,
        reason: CancelReason,
    ) {
        let event = |channel| Event::ConsumerCancelled { channel, consumer, reason };
        self.notify_consumer(outboxes, consumer, event);
        self.deactivate_consumer(outboxes, consumer);
    }

    /// Whether consumers outlast an outage, because the broker has subscribed them for clients that
    /// could not subscribe again.
    pub(super) fn keeps_consumers(&self) -> bool {
        self.destination.keeps_consumers
    }

    pub(super) fn has_consumers(&self) -> bool {
        !self.consumers.is_empty()
    }

    /// The consumers that are subscribed or subscribing.
    fn active_consumers(&self) -> impl Iterator<Item = &ConsumerSpec> {
        self.consumers.values().filter(|state| !state.is_cancelled()).map(|state| &*state.spec)
    }

    /// Cancels the consumers without waiting for a leader. Subscriptions in progress continue.
    pub(super) fn cancel_subscribed(&mut self, now: Timestamp, outboxes: &mut Outboxes) {
        let pending = self.resend_buffer.pending().map(|pending| &pending.command);
        let commands = pending.chain(self.awaiting_reply.values().map(|request| &request.command));
        let subscribing: BTreeSet<_> = commands.filter_map(subscriber).collect();
        let is_subscribed = |spec: &ConsumerSpec| !subscribing.contains(&spec.consumer);
        self.cancel_consumers(now, outboxes, CancelReason::Disconnected, is_subscribed);
    }

    /// Cancels the local consumers that `is_selected` selects, here and on the queue.
    pub fn cancel_consumers(
        &mut self,
        now: Timestamp,
        outboxes: &mut Outboxes,
        reason: CancelReason,
        is_selected: impl Fn(&ConsumerSpec) -> bool,
    ) {
        let selected = self.active_consumers().filter(|spec| is_selected(spec));
        for consumer in selected.map(|spec| spec.consumer).collect::<Vec<_>>() {
            self.cancel_consumer(outboxes, consumer, reason);
            self.submit(now, QueueCommand::Cancel { consumer }, Waiter::None);
        }
    }

    pub fn leader(&self) -> Option<Leader> {
        match self.leader {
            KnownLeader::None => None,
            KnownLeader::Hinted(leader) | KnownLeader::Confirmed(leader) => Some(leader),
        }
    }

    /// Whether the queue is available and takes publishes.
    pub(crate) fn is_responsive(&self, now: Timestamp) -> bool {
        self.is_available(now) && !self.is_holding_publishes()
    }

    /// Whether the queue has a leader, and no command has timed out.
    pub fn is_available(&self, now: Timestamp) -> bool {
        self.leader().is_some() && !self.is_backlogged(now)
    }

    /// Whether a command has been waiting for longer than the resend timeout.
    pub fn is_backlogged(&self, now: Timestamp) -> bool {
        let oldest = self.resend_buffer.pending().next();
        oldest.is_some_and(|pending| now >= pending.submitted_at + RESEND_TIMEOUT)
    }

    /// Takes the client publishes that the queue has refused since the last call.
    pub fn take_refused(&mut self) -> Vec<QueueCommand> {
        std::mem::take(&mut self.refused)
    }

    /// Whether commands are waiting for a leader.
    pub fn needs_leader(&self) -> bool {
        self.leader().is_none() && self.resend_buffer.len() > 0
    }

    /// Numbers a command and buffers it for the next batch.
    pub fn submit(&mut self, now: Timestamp, command: QueueCommand, waiter: Waiter) {
        self.submit_queries(now);
        if self.is_unused() {
            self.push(now, QueueCommand::Hello, Waiter::None);
        }
        self.submit_traces(now);
        self.end_ahead_before(now, &command);
        match &command {
            QueueCommand::Settle { ranges, .. } | QueueCommand::SettleFetched { ranges, .. } => {
                self.on_settled(ranges);
            }
            QueueCommand::Grant { consumer, count } => {
                if let Some(state) = self.consumers.get_mut(consumer) {
                    state.add_grant(*count);
                }
                if let Some(attaching) = &mut self.attaching {
                    let granted = attaching.granted.entry(*consumer).or_default();
                    *granted = granted.saturating_add(*count);
                }
            }
            QueueCommand::Limit { consumer } => {
                if let Some(state) = self.consumers.get_mut(consumer) {
                    state.spec.flow = Flow::Granted;
                }
            }
            // The user may have lost its permission, and a session cannot return a delivery that
            // this node has acknowledged.
            QueueCommand::Cancel { consumer } => {
                if let Some(state) = self.consumers.get_mut(consumer) {
                    state.refuses_deliveries = state.spec.acks == AckMode::Node;
                }
            }
            _ => {}
        }
        self.push_or_defer(now, command, waiter);
    }

    fn on_settled(&mut self, ranges: &[SeqRange]) {
        for range in ranges {
            let Some(consumer) = range.holder else { continue };
            if let Some(attaching) = &mut self.attaching {
                attaching.settled.extend(range.seqs().map(|seq| (consumer, Seq(seq))));
            }
            if let Some(state) = self.consumers.get_mut(&consumer) {
                state.on_settled(range.first, range.last);
                if state.is_finished() {
                    self.consumers.remove(&consumer);
                }
            }
        }
    }

    fn is_unused(&self) -> bool {
        self.resend_buffer.next_number() == 1
    }

    /// Buffers a command and returns its number. The number is provisional until the command is
    /// first sent, so [`Self::move_publishes_last`] must update every field that stores it.
    ///
    /// This is for the commands that the client generates in response to the queue. Other commands
    /// go through [`Self::submit`], which also updates the consumers and may defer them.
    fn push(&mut self, now: Timestamp, command: QueueCommand, waiter: Waiter) -> u64 {
        if self.resend_buffer.len() == 0 {
            self.last_progress = now;
        }
        self.resend_buffer.push(PendingCommand { command, waiter, submitted_at: now })
    }

    /// Registers a local consumer that is about to subscribe.
    pub(crate) fn add_consumer(
        &mut self,
        outboxes: &mut Outboxes,
        connection: &Arc<ConnectionHandle>,
        spec: Box<ConsumerSpec>,
        credit: BaseCredit,
    ) {
        let consumer = spec.consumer;
        let state = LocalConsumer::new(Some(outboxes.acquire(connection)), spec, credit);
        if let Some(mut old) = self.consumers.insert(consumer, state) {
            old.deactivate(outboxes);
        }
    }

    pub(super) fn remove_consumer(&mut self, outboxes: &mut Outboxes, consumer: ConsumerId) {
        if let Some(mut state) = self.consumers.remove(&consumer) {
            state.deactivate(outboxes);
        }
    }

    /// Stops deliveries to a consumer. Its unsettled messages remain tracked.
    fn deactivate_consumer(&mut self, outboxes: &mut Outboxes, consumer: ConsumerId) {
        if let Some(state) = self.consumers.get_mut(&consumer) {
            state.deactivate(outboxes);
            if state.is_finished() {
                self.consumers.remove(&consumer);
            }
        }
    }

    /// Removes the consumers of a closed connection.
    pub(super) fn remove_connection(&mut self, outboxes: &mut Outboxes, connection: ConnectionId) {
        let removed = self.consumers.extract_if(.., |_, state| state.spec.connection == connection);
        for (_, mut state) in removed {
            state.deactivate(outboxes);
        }
    }

    /// The part of a leader change that all failover policies share. The pending commands are
    /// resent to the new leader in order, followed by an `Attach`.
    pub(super) fn switch_leader(&mut self, now: Timestamp, leader: Option<Leader>) {
        let (previous, was_hinted) = (self.leader(), matches!(self.leader, KnownLeader::Hinted(_)));
        if leader != previous {
            self.submit_queries(now);
        }
        self.leader = leader.map_or(KnownLeader::None, KnownLeader::Confirmed);
        if leader == previous {
            if was_hinted {
                self.resend(now);
            }
        } else if leader.is_none() {
            self.last_progress = now;
            self.resend_buffer.rewind();
        } else {
            self.resend(now);
            if previous.is_some() || !self.is_unused() {
                self.attach(now);
            }
        }
    }

    /// Asks the leader to resend the unsettled deliveries that local consumers have not received.
    fn attach(&mut self, now: Timestamp) {
        // A pending earlier attach would be answered on the basis of outdated ranges.
        for pending in self.resend_buffer.pending_mut() {
            if matches!(pending.command, QueueCommand::Attach { .. }) {
                pending.command = QueueCommand::Noop;
            }
        }
        // The queue then has no earlier grants, so each is used, returned or known to be lost.
        let links = self.active_consumers().filter(|spec| spec.flow == Flow::Link);
        for consumer in links.map(|spec| spec.consumer).collect::<Vec<_>>() {
            self.push(now, QueueCommand::Reclaim { consumer, drain: false }, Waiter::None);
        }
        let consumers = self.active_consumers().map(|spec| spec.consumer).collect();
        let unsettled = self.consumers.iter().flat_map(|(consumer, state)| {
            let holder = Some(*consumer);
            state.unsettled().map(move |(first, last)| SeqRange { holder, first, last })
        });
        let received = unsettled.take(MAX_RECEIVED_RANGES).collect();
        let number = self.push(now, QueueCommand::Attach { consumers, received }, Waiter::None);
        self.ahead.on_attach_submitted();
        self.attaching = Some(AttachState { number, ..AttachState::default() });
    }

    /// When [`Self::tick`] must be called next.
    pub fn deadline(&self) -> Option<Timestamp> {
        let deadlines = [self.resend_deadline(), self.deferral_deadline(), self.query_deadline()];
        let slow_poll = self.slow_polls.front().map(|poll| poll.0);
        deadlines.into_iter().chain([slow_poll, self.ahead.deadline()]).flatten().min()
    }

    fn resend_deadline(&self) -> Option<Timestamp> {
        if self.resend_buffer.len() == 0 {
            return None;
        }
        if self.leader().is_some() {
            return Some(self.last_progress + RESEND_TIMEOUT);
        }
        let (_, hinted_at) = self.failover.hint()?;
        Some(self.last_progress.max(hinted_at) + LEADER_HINT_DELAY)
    }

    /// Submits the deferred requests that are due. Recovers from lost messages after the deadline,
    /// by resending or by using the leader hint.
    pub fn tick(&mut self, now: Timestamp) {
        while let Some((_, reply_to, reply)) = self.slow_polls.pop_front_if(|poll| poll.0 <= now) {
            reply_to.send(reply);
        }
        if self.ahead.deadline().is_some_and(|deadline| deadline <= now) {
            self.end_ahead(now);
        }
        if self.query_deadline().is_some_and(|deadline| deadline <= now) {
            self.submit_queries(now);
        }
        if self.deferral_deadline().is_some_and(|deadline| deadline <= now) {
            self.submit_deferred(now);
        }
        if self.resend_deadline().is_none_or(|deadline| deadline > now) {
            return;
        }
        match (self.leader(), self.failover.hint()) {
            (None, Some((leader, _))) => {
                self.switch_leader(now, Some(leader));
                self.leader = KnownLeader::Hinted(leader);
            }
            _ => self.resend(now),
        }
    }

    /// Restarts the resend timeout, because the commands have not left this node yet.
    pub(super) fn postpone_resend(&mut self, now: Timestamp) {
        self.last_progress = now;
    }

    /// Resends all pending commands. The queue deduplicates them.
    pub(super) fn resend(&mut self, now: Timestamp) {
        self.last_progress = now;
        self.drop_abandoned();
        self.resend_buffer.rewind();
    }

    /// Replaces requests whose caller has timed out with no-ops. The caller may have reported a
    /// failure, so they should not run later. Commands that an earlier leader has logged still take
    /// effect.
    fn drop_abandoned(&mut self) {
        for pending in self.resend_buffer.pending_mut() {
            if let Waiter::Reply(reply_to) = &pending.waiter
                && is_abandoned(&pending.command, reply_to)
            {
                pending.withdraw();
            }
        }
    }

    /// Encodes the next batch, as a [`command::CommandRequest`]. Returns `None` if there is nothing
    /// to send or no leader.
    pub fn next_batch(&mut self) -> Option<(Leader, Bytes)> {
        let leader = self.leader()?;
        let max_commands = self.sendable_commands();
        let (first, pending) = self.resend_buffer.take_unsent_within(
            max_commands,
            self.max_batch_bytes,
            |pending| pending.command.size_hint(),
        )?;
        let pending: Vec<&QueueCommand> = pending.map(|pending| &pending.command).collect();
        let end = first + pending.len() as u64;
        let size: usize = pending.iter().map(|command| command.size_hint()).sum();
        if end > self.first_never_sent {
            self.first_never_sent = end;
            self.window.on_sent(end, size);
        }
        let mut out = BytesMut::with_capacity(16 + 2 * command::BATCH_HEADER_LEN + size);
        out.put_u64_le(leader.term);
        out.put_u64_le(self.failover.repeats_before());
        if let Some(next) = self.skip_to.take() {
            command::write_batch(&mut out, self.local_boot, next, std::iter::empty());
        }
        command::write_batch(&mut out, self.local_boot, first, pending.into_iter());
        Some((leader, out.freeze()))
    }

    /// Handles a response from the leader.
    ///
    /// For example, if commands 5 to 9 are pending and have been sent:
    ///
    /// | The response reports | Meaning | Effect |
    /// |---|---|---|
    /// | Applied 5 to 7 | The normal case | 5 to 7 are acknowledged |
    /// | Applied 7 to 9 | The response for 5 and 6 was lost | All are resent, to learn their results |
    /// | Resend from 8 | The leader has not received 8 | 8 and 9 are resent |
    /// | Resend from 3 | The queue has forgotten 3 and 4 | All are resent, and the queue skips to 5 |
    pub fn on_response(
        &mut self,
        now: Timestamp,
        outboxes: &mut Outboxes,
        response: QueueResponse,
    ) {
        let Some(leader) = self.leader() else { return };
        if leader.term != response.term || response.boot != self.local_boot.boot {
            return;
        }
        // An answered query is no sign that the numbered commands have arrived.
        if self.on_query_response(now, &response) {
            return;
        }
        (self.last_progress, self.leader) = (now, KnownLeader::Confirmed(leader));
        if let Some((first, last)) = response.applied() {
            if first <= self.resend_buffer.first_number() {
                self.on_applied(last, &response.events);
            } else {
                // Responses to earlier commands were lost, and may have contained refusals.
                self.resend_buffer.rewind();
            }
        }
        if let Some(expected) = response.resend_from() {
            self.resend_buffer.rewind_to(expected);
            let first_pending = self.resend_buffer.first_number();
            self.skip_to = (expected < first_pending).then_some(first_pending);
        }
        // The deliveries that this node acknowledges on behalf of `no_ack` consumers.
        let mut auto_acks = Vec::new();
        for event in response.events {
            self.on_event(now, outboxes, event, &mut auto_acks);
        }
        if !auto_acks.is_empty() {
            let settle = QueueCommand::Settle { ranges: auto_acks, outcome: Settlement::AutoAck };
            self.submit(now, settle, Waiter::None);
        }
    }

    fn on_applied(&mut self, up_to: u64, events: &[QueueEvent]) {
        let (mut refused, mut deleted) = (BTreeSet::new(), BTreeSet::new());
        for event in events {
            match event {
                QueueEvent::Refused { number } => refused.insert(*number),
                QueueEvent::Reply { number, reply: Reply::Stopped } => deleted.insert(*number),
                _ => false,
            };
        }
        let mut confirms = PendingConfirms::default();
        for (number, pending) in self.resend_buffer.acknowledge(up_to) {
            match pending.waiter {
                Waiter::None => {}
                Waiter::Publisher(_) if deleted.contains(&number) => {
                    self.after_deletion.push(pending);
                }
                Waiter::Publisher(PendingPublish { connection, bytes, confirm }) => {
                    let previous = confirms.connection.as_ref().map(Arc::as_ptr);
                    if previous != connection.as_ref().map(Arc::as_ptr) {
                        std::mem::take(&mut confirms).send();
                        confirms.connection = connection;
                    }
                    confirms.bytes += bytes;
                    if refused.contains(&number) {
                        self.refused
                            .extend(confirms.connection.is_some().then_some(pending.command));
                        confirm.refuse(
                            confirms.connection.as_deref(),
                            QueueFull.of_queue(&self.destination.name),
                        );
                        continue;
                    }
                    match confirm {
                        ConfirmTarget::Forwarder(receipt) => receipt.complete(true),
                        confirm => confirms.add(confirm),
                    }
                }
                Waiter::Reply(reply_to) => {
                    let request = Request { command: pending.command, reply_to };
                    self.awaiting_reply.insert(number, request);
                }
            }
        }
        confirms.send();
        self.window.on_applied(up_to);
    }

    fn on_event(
        &mut self,
        now: Timestamp,
        outboxes: &mut Outboxes,
        event: QueueEvent,
        auto_acks: &mut Vec<SeqRange>,
    ) {
        match event {
            QueueEvent::Refused { .. } => {}
            QueueEvent::Reply { number, reply } => {
                if let Some(request) = self.awaiting_reply.remove(&number) {
                    return self.on_reply(now, outboxes, request, reply);
                }
                let Some(request) = self.take_early_request(number) else { return };
                let is_poll = matches!(reply, Reply::Empty | Reply::Counted(_));
                if is_poll && self.resend_buffer.len() > MAX_UNACKNOWLEDGED {
                    self.slow_polls.push_back((now + SLOW_POLL_DELAY, request.reply_to, reply));
                } else {
                    self.on_reply(now, outboxes, request, reply);
                }
            }
            QueueEvent::Deliver { consumer, .. } if self.ahead.drops(consumer) => {}
            QueueEvent::Recall { .. } => self.end_ahead(now),
            QueueEvent::TakenBack { consumer } => self.ahead.on_taken_back(consumer),
            QueueEvent::Deliver { consumer, seq, redelivered, resent, message } => {
                if let Some(channel) = self.accept_delivery(now, consumer, seq, resent, auto_acks) {
                    if self.keeps_history {
                        self.trace_delivery(consumer, seq, &message);
                    }
                    let (queue, to) = (self.queue, Some(consumer));
                    let delivery =
                        Delivery { channel, consumer: to, queue, seq, redelivered, message };
                    self.deliver(now, outboxes, delivery);
                }
            }
            QueueEvent::Attaching { number } => {
                if let Some(attaching) = self.attaching.as_mut().filter(|it| it.number == number) {
                    attaching.is_resending = true;
                    self.ahead.on_attaching();
                }
            }
            QueueEvent::Attached { number } => {
                if let Some(attach) = self.attaching.take_if(|it| it.number == number) {
                    self.resolve_lost_replies(now, outboxes, number);
                    self.return_lost_grants(outboxes, &attach.granted);
                }
            }
            // The session keeps its unsettled messages: a cancel that races with a leader change
            // ends up here.
            QueueEvent::Cancelled { consumer, reason } => {
                self.end_ahead(now);
                self.cancel_consumer(outboxes, consumer, reason);
            }
            QueueEvent::TimedOut { consumer, code, text } => {
                self.end_ahead(now);
                let error = Error::new(code, text);
                let event = |channel| Event::ConsumerTimedOut { channel, consumer, error };
                self.notify_consumer(outboxes, consumer, event);
            }
            QueueEvent::Demand { consumer } => {
                let event = |channel| Event::Demand { channel, consumer };
                self.notify_consumer(outboxes, consumer, event);
            }
            QueueEvent::CreditRequest { consumer, last, bytes } => {
                let queue = self.queue;
                self.notify_consumer(outboxes, consumer, |channel| {
                    Event::CreditRequest(CreditRequest { channel, consumer, queue, last, bytes })
                });
            }
            QueueEvent::Started { consumer, offset } => {
                if let Some(state) = self.consumers.get_mut(&consumer) {
                    state.start_offset = Some(offset);
                }
            }
            QueueEvent::Activity { consumer, is_active } => {
                let event = |channel| Event::Activity { channel, consumer, is_active };
                self.notify_consumer(outboxes, consumer, event);
            }
            QueueEvent::GrantUnused { consumer, count } => {
                self.return_grant(outboxes, consumer, count);
            }
            QueueEvent::Interrupted { code, text } => {
                for consumer in self.consumers.keys().copied().collect::<Vec<_>>() {
                    let error = Error::new(code, text.clone());
                    let event = |channel| Event::CloseChannel { channel, error };
                    self.notify_consumer(outboxes, consumer, event);
                    self.remove_consumer(outboxes, consumer);
                }
            }
        }
    }

    /// Takes the request for a reply that arrives before its command is reported as applied.
    ///
    /// That report is cumulative, so it waits for all earlier publishes, indefinitely if the disk
    /// is full. Consumers must not wait for that, and the reply itself proves that the command was
    /// applied.
    fn take_early_request(&mut self, number: u64) -> Option<Request> {
        let pending = self.resend_buffer.get_mut(number).filter(|pending| !pending.is_publish())?;
        // The next leader must not repeat the command.
        let (command, Waiter::Reply(reply_to)) = pending.withdraw() else { return None };
        Some(Request { command, reply_to })
    }

    /// Posts an event to the session of a consumer, unless the consumer has been cancelled.
    pub fn notify_consumer(
        &self,
        outboxes: &mut Outboxes,
        consumer: ConsumerId,
        event: impl FnOnce(ChannelId) -> Event,
    ) {
        if let Some(state) = self.consumers.get(&consumer)
            && let Some(outbox) = state.outbox
        {
            outboxes.push(outbox, event(state.spec.channel));
        }
    }

    /// Records a delivery and returns its channel, or `None` if the delivery must be skipped.
    ///
    /// After the leader or the link to it was lost, deliveries have gaps until the leader starts
    /// resending unsettled messages. Deliveries skipped until then are part of that resend.
    fn accept_delivery(
        &mut self,
        now: Timestamp,
        consumer: ConsumerId,
        seq: Seq,
        resent: bool,
        auto_acks: &mut Vec<SeqRange>,
    ) -> Option<ChannelId> {
        let state = self.consumers.get_mut(&consumer);
        if let Some(state) = &state
            && state.spec.acks == AckMode::Untracked
        {
            return Some(state.spec.channel);
        }
        match &self.attaching {
            // The attach was sent twice and has already completed.
            None if resent => return None,
            Some(attaching) if !attaching.is_resending => return None,
            Some(attaching) if resent && attaching.settled.contains(&(consumer, seq)) => {
                return None;
            }
            _ => {}
        }
        match state {
            Some(state) if resent && state.holds(seq) => None,
            Some(state) if !state.is_cancelled() && !state.refuses_deliveries => {
                state.on_delivered(seq);
                if state.spec.acks == AckMode::Node {
                    command::push_seq(auto_acks, Some(consumer), seq);
                }
                Some(state.spec.channel)
            }
            // The consumer was cancelled, so requeue the message.
            _ => {
                self.requeue(now, Some(consumer), seq);
                None
            }
        }
    }

    /// Returns a message that no client has seen, so its delivery has not failed.
    fn requeue(&mut self, now: Timestamp, holder: Option<ConsumerId>, seq: Seq) {
        let ranges = vec![SeqRange::single(holder, seq)];
        let outcome = Settlement::Client(Outcome::Return);
        self.push(now, QueueCommand::Settle { ranges, outcome }, Waiter::None);
    }

    fn on_reply(
        &mut self,
        now: Timestamp,
        outboxes: &mut Outboxes,
        request: Request,
        reply: Reply,
    ) {
        self.has_ready = matches!(reply, Reply::GetOk { remaining: 1.., .. });
        match reply {
            // Unless the request is retried, dropping it closes its channel.
            Reply::Lost => {
                if matches!(retry_policy(&request.command).lost_reply, LostReply::Retry) {
                    self.retry(now, request);
                }
            }
            Reply::Recalling => self.retry(now, request),
            Reply::GetOk { seq, ref message, .. } => {
                if let (true, QueueCommand::Get { connection, .. }) =
                    (self.keeps_history, &request.command)
                {
                    self.trace(None, Holder::Get { connection: Some(connection.0) }, seq, message);
                }
                // A caller that has stopped waiting will never settle the message.
                if !request.reply_to.try_send(reply) {
                    self.requeue(now, None, seq);
                }
            }
            _ => self.complete(outboxes, request, reply),
        }
    }

    /// Updates the consumer that a request concerns, and passes on the reply.
    fn complete(&mut self, outboxes: &mut Outboxes, request: Request, reply: Reply) {
        match (request.command, &reply) {
            (_, Reply::Consumed(ConsumeResult::Subscribed)) => {}
            (QueueCommand::Consume(spec), _) => {
                // The session of a resubscribed consumer learns of the refusal in no other way.
                if request.reply_to.is_none() {
                    self.cancel_consumer(outboxes, spec.consumer, CancelReason::Disconnected);
                }
                self.remove_consumer(outboxes, spec.consumer);
            }
            // The session forgets the consumer whether or not the queue has applied the command, so
            // nothing else would deactivate it.
            (QueueCommand::Cancel { consumer }, _) => {
                self.deactivate_consumer(outboxes, consumer);
                // Buffered deliveries must reach the session before the reply.
                outboxes.flush();
            }
            _ => {}
        }
        request.reply_to.send(reply);
    }

    /// Fails a publish, or answers a request with "no queue".
    fn fail(&mut self, outboxes: &mut Outboxes, command: QueueCommand, waiter: Waiter) {
        match waiter {
            Waiter::None => {}
            Waiter::Publisher(publish) => {
                publish.fail(&self.destination, &command, QueueUnavailable);
            }
            Waiter::Reply(reply_to) => {
                self.complete(outboxes, Request { command, reply_to }, Reply::NoQueue);
            }
        }
    }

    /// Cancels and removes all local consumers.
    fn drop_consumers(&mut self, outboxes: &mut Outboxes, reason: CancelReason) {
        for consumer in self.consumers.keys().copied().collect::<Vec<_>>() {
            self.cancel_consumer(outboxes, consumer, reason);
            self.remove_consumer(outboxes, consumer);
        }
    }

    /// The first offset of a stream consumer, once the leader has reported it.
    pub fn start_offset(&self, consumer: ConsumerId) -> Option<u64> {
        self.consumers.get(&consumer)?.start_offset
    }

    /// Whether a local consumer is subscribed or subscribing.
    pub fn is_active(&self, consumer: ConsumerId) -> bool {
        self.consumers.get(&consumer).is_some_and(|state| !state.is_cancelled())
    }

    /// Resolves requests before `number` that were applied, but whose replies were lost with the
    /// leader or the link. Replies to unsettled gets have already been resent at this point.
    fn resolve_lost_replies(&mut self, now: Timestamp, outboxes: &mut Outboxes, number: u64) {
        let later = self.awaiting_reply.split_off(&number);
        for request in std::mem::replace(&mut self.awaiting_reply, later).into_values() {
            let reply = match retry_policy(&request.command).lost_reply {
                // Had the subscription been refused, the attach would have cancelled the consumer.
                LostReply::GuessFromConsumer(consumer) if self.is_active(consumer) => {
                    Reply::Consumed(ConsumeResult::Subscribed)
                }
                // The real reason is unknown. Every refusal leaves the session without a consumer,
                // so a wrong guess changes only the error that it reports.
                LostReply::GuessFromConsumer(_) => Reply::Consumed(ConsumeResult::ExclusiveUse),
                LostReply::Guess(reply) => reply,
                LostReply::Fail => continue,
                LostReply::Retry => {
                    self.retry(now, request);
                    continue;
                }
            };
            self.complete(outboxes, request, reply);
        }
    }

    /// Returns the outstanding grants to their sessions, except those `in_flight` since the attach.
    ///
    /// Used grants are accounted for by the resent deliveries. The rest were reported as unused in
    /// a lost response, and a session would wait for them forever.
    fn return_lost_grants(
        &mut self,
        outboxes: &mut Outboxes,
        in_flight: &BTreeMap<ConsumerId, u32>,
    ) {
        let unused = self.consumers.iter().filter_map(|(consumer, state)| {
            let in_flight = in_flight.get(consumer).copied().unwrap_or_default();
            Some((*consumer, state.granted.checked_sub(in_flight).filter(|count| *count > 0)?))
        });
        for (consumer, count) in unused.collect::<Vec<_>>() {
            self.return_grant(outboxes, consumer, count);
        }
    }

    fn return_grant(&mut self, outboxes: &mut Outboxes, consumer: ConsumerId, count: u32) {
        if let Some(state) = self.consumers.get_mut(&consumer) {
            state.return_grant(count);
        }
        let event = |channel| Event::GrantUnused { channel, consumer, count };
        self.notify_consumer(outboxes, consumer, event);
    }

    /// Resubmits a request, unless its caller has timed out and could not receive the result.
    fn retry(&mut self, now: Timestamp, Request { command, reply_to }: Request) {
        if !is_abandoned(&command, &reply_to) {
            self.push(now, command, Waiter::Reply(reply_to));
        }
    }

    /// Handles the deletion of the queue: answers publishes as
    /// [`ConfirmTarget::accepts_deleted_queue`] decides and requests with "no queue", and cancels
    /// consumers.
    pub fn close(mut self, outboxes: &mut Outboxes) {
        let mut unnumbered = std::mem::take(&mut self.after_deletion);
        unnumbered.append(&mut self.parked);
        unnumbered.extend(std::mem::take(&mut self.queries).into_values());
        for pending in unnumbered.into_iter().chain(self.resend_buffer.take_all()) {
            match pending.waiter {
                Waiter::Publisher(publish)
                    if publish.confirm.accepts_deleted_queue(publish.connection.as_deref()) =>
                {
                    let reason = DiscardReason::QueueDeleted;
                    publish.confirm_dropped(&self.destination, &pending.command, reason);
                }
                Waiter::Publisher(publish) => {
                    publish.fail(&self.destination, &pending.command, QueueDeleted);
                }
                waiter => self.fail(outboxes, pending.command, waiter),
            }
        }
        self.slow_polls.drain(..).for_each(|(_, reply_to, reply)| reply_to.send(reply));
        let awaiting = std::mem::take(&mut self.awaiting_reply).into_values();
        for request in awaiting.chain(self.failover.take_deferred()) {
            self.complete(outboxes, request, Reply::NoQueue);
        }
        self.drop_consumers(outboxes, CancelReason::QueueDeleted);
    }
}

#[cfg(test)]
mod tests;
