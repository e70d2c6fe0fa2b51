//! The replicated state machine of every queue type that has a Raft group.
//!
//! ```text
//!                                                 ┌─► queue:    ready and unsettled messages
//!  log entry ─► DedupTable: new, duplicate, gap ──┼─► stream:   retained messages, offsets   ─► outputs
//!                                                 ├─► delay:    pending and due messages
//!                                                 └─► retained: the last message of each MQTT topic
//! ```
//!
//! This module has what the types share: it applies each command once, repeats the replies to
//! resent commands, drops duplicate messages and registers subscriptions. The messages themselves
//! belong to the `MessageStore` of the type.
//!
//! Every replica applies every entry and reaches the same state. Only the leader executes the
//! outputs, except that all replicas release bodies. The state machine is deterministic: time comes
//! from the leader's timestamp in each entry.
//!
//! Every publish consumes a sequence number, even a refused or duplicate one, so that sequence
//! numbers map directly to locations in the log.

mod codec;
mod deduplication;
pub(crate) mod delay;
mod keys;
pub(crate) mod queue;
pub(crate) mod retained;
pub mod stats;
pub(crate) mod store;
pub(crate) mod stream;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use model::DecodeError;
use model::balance::{Balance, Exit};
use model::id::{ConnectionId, ConsumerId, NodeId, QueueId, Seq};
use model::message::Message;
use model::sequencing::{DedupTable, NodeBoot, SeqCheck};
use model::time::Timestamp;
use queue_core::command::Detach;
use queue_core::effect::{Effect, Removals};
use queue_core::queue::Queue;
use queue_core::queue::browse::HolderId;
use queue_core::settings::{Semantics, Settings};
use queue_shard::command::{ConsumeResult, DeleteConditions, DeleteResult, QueueCounts};
use queue_shard::discards::DiscardReason;
use queue_shard::forwarder::ForwardProgress;
use queue_shard::rpc::command::{
    self, ConsumerSpec, LEADER_SENDER, PublishedMessage, QueueCommand, SeqRange,
};
use queue_shard::rpc::response::Reply;
use queue_shard::rpc::version::{self, FormatError};
use queue_shard::settings::TypeSettings;
use queue_shard::spec::QueueSpec;
use queue_shard::unacknowledged::Holder;
use queue_shard::view::{ConsumerView, QueueView};
use serde::{Deserialize, Serialize};
use stream_core::log::StreamLog;

use crate::refusals::RefusedCommands;
use crate::state_machine::deduplication::{PublishKey, RecentKeys};
use crate::state_machine::keys::MessageKeys;
use crate::state_machine::stats::Stats;
use crate::state_machine::store::{Context, Owner, Published, Store};

/// A result of applying an entry. Outputs must be executed in order.
#[derive(Debug)]
pub enum Output {
    /// A publish was accepted as `seq`, and its body is worth caching.
    Stored { seq: Seq, publish: PublishedMessage },
    /// A publish consumed `seq` but was not enqueued, for example a refused or duplicate one.
    Dropped { seq: Seq },
    /// An effect as `queue-core` defines it. Other stores use those that apply to them.
    Effect(Effect),
    /// The delay of a message has ended, so it must be forwarded.
    Due { seq: Seq },
    /// A purge removed the due messages: stop forwarding them. Their releases follow.
    DuePurged,
    /// The messages that an entry removed from a quorum queue without a consumer accepting them.
    Removed(Box<Removals>),
    /// Messages were removed from an internal queue. `seq` is set if it was a single one.
    Discarded { reason: DiscardReason, count: u64, seq: Option<Seq> },
    /// A publish was dropped because of its deduplication key.
    Duplicate(Message),
    /// A publish was refused.
    Refused { sender: NodeBoot, number: u64 },
    /// The reply to a request.
    Reply { sender: NodeBoot, number: u64, reply: Reply },
    /// A message for `basic.get`.
    GetDelivery(GetDelivery),
    /// Start of an attach. The unsettled deliveries of the sender's consumers follow, before any
    /// new ones.
    Attaching { sender: NodeBoot, number: u64 },
    /// An unsettled delivery that the consumer may not have received.
    Resend { consumer: ConsumerId, seq: Seq, redelivered: bool, delivery_count: u32 },
    /// End of an attach. `unknown` lists the sender's consumers that have no subscription.
    Attached { sender: NodeBoot, number: u64, unknown: Vec<ConsumerId> },
    /// The first offset of a stream consumer.
    Started { consumer: ConsumerId, offset: u64 },
    /// A consumer was removed. `previous` holds its node boot and `no_ack` flag.
    Unsubscribed { consumer: ConsumerId, previous: Option<(NodeBoot, bool)> },
    /// The sender's commands `first..=last` have been applied.
    Applied { sender: NodeBoot, first: u64, last: u64 },
    /// A command is missing. The sender must resend from `expected`.
    Gap { sender: NodeBoot, expected: u64 },
    /// An entry or a command was rejected as malformed.
    Malformed(DecodeError),
}

/// A message fetched with `basic.get`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetDelivery {
    pub sender: NodeBoot,
    pub number: u64,
    pub connection: ConnectionId,
    pub seq: Seq,
    pub redelivered: bool,
    pub delivery_count: u32,
    pub remaining: u64,
    pub no_ack: bool,
}

/// The state that the Raft group of a queue replicates.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct QueueStateMachine {
    /// The effective state machine version of the group. It is the first byte of a snapshot.
    version: u8,
    /// The newest version that this node supports.
    #[serde(skip)]
    max_version: u8,
    /// `None` until the first entry, whose settings also decide the type of `store`.
    settings: Option<TypeSettings>,
    store: Store,
    applied_commands: DedupTable,
    refusals: RefusedCommands,
    stats: Stats,
    /// Sequence number of the last publish.
    last_seq: Seq,
    /// The highest entry timestamp so far, which keeps time monotonic.
    timestamp: Timestamp,
    /// The queue was deleted, and its leader's node is about to remove it from the metadata. Until
    /// then, requests find no queue. Publishes are answered with [`Reply::Stopped`]; the
    /// publisher's node confirms them after the removal.
    is_deleted: bool,
    subscriptions: BTreeMap<ConsumerId, ConsumerSpec>,
    /// The deduplication keys of the queued messages, in a queue without a window.
    keys: MessageKeys,
    recent_keys: RecentKeys,
    duplicate_count: u64,
    /// For dead letters and due messages that wait for a target, the targets that are done with
    /// them, in ascending order.
    confirmed_targets: BTreeMap<Seq, Vec<QueueId>>,
}

impl QueueStateMachine {
    /// Creates an empty queue. The settings arrive with the first log entry.
    pub fn new(max_version: u8) -> Self {
        Self {
            version: version::INITIAL,
            max_version,
            settings: None,
            store: Store::new(&Settings::new(Semantics::Quorum).into(), Timestamp(0)),
            applied_commands: DedupTable::default(),
            refusals: RefusedCommands::default(),
            stats: Stats::default(),
            last_seq: Seq(0),
            timestamp: Timestamp(0),
            is_deleted: false,
            subscriptions: BTreeMap::new(),
            keys: MessageKeys::default(),
            recent_keys: RecentKeys::default(),
            duplicate_count: 0,
            confirmed_targets: BTreeMap::new(),
        }
    }

    /// Replaces the store with a salvaged one, which has no consumers or unsettled messages.
    pub(crate) fn with_store(
        mut self,
        settings: TypeSettings,
        store: Store,
        last_seq: Seq,
    ) -> Self {
        self.subscriptions.clear();
        self.confirmed_targets.retain(|seq, _| store.message_size(*seq).is_some());
        // A deduplication key may belong to a lost message, which must not make a retry a duplicate.
        self.recent_keys = RecentKeys::default();
        self.keys = MessageKeys::default();
        Self { settings: Some(settings), store, last_seq, ..self }
    }

    /// The effective state machine version of the group.
    pub(crate) fn version(&self) -> u8 {
        self.version
    }

    /// The newest version that this node supports.
    pub(crate) fn max_version(&self) -> u8 {
        self.max_version
    }

    /// Whether the queue is still unused and has no settings.
    pub(crate) fn is_new(&self) -> bool {
        self.settings.is_none()
    }

    pub(crate) fn settings(&self) -> Option<&TypeSettings> {
        self.settings.as_ref()
    }

    /// Whether the queue was deleted and awaits removal from the metadata.
    pub(crate) fn is_deleted(&self) -> bool {
        self.is_deleted
    }

    /// The highest entry timestamp so far.
    pub(crate) fn timestamp(&self) -> Timestamp {
        self.timestamp
    }

    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    /// The messages and consumers of a quorum queue; `None` for other types.
    pub fn queue(&self) -> Option<&Queue> {
        if let Store::Queue(store) = &self.store { Some(store.queue()) } else { None }
    }

    /// The log of a stream; `None` for other types, and until the settings have been applied.
    pub fn stream(&self) -> Option<&StreamLog> {
        if let Store::Stream(store) = &self.store { Some(&store.log) } else { None }
    }

    /// Whether the body of a message is still needed.
    pub(crate) fn is_live(&self, seq: Seq) -> bool {
        self.store.message_size(seq).is_some()
    }

    /// The targets that are done with a dead letter or a due message, in ascending order.
    pub(crate) fn confirmed_targets(&self, seq: Seq) -> &[QueueId] {
        self.confirmed_targets.get(&seq).map_or(&[], Vec::as_slice)
    }

    /// When an entry must be applied to run timers.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.store.next_deadline().into_iter().chain(self.trim_deadline()).min()
    }

    pub(crate) fn last_seq(&self) -> Seq {
        self.last_seq
    }

    pub fn subscriptions(&self) -> &BTreeMap<ConsumerId, ConsumerSpec> {
        &self.subscriptions
    }

    /// The node boot and `no_ack` flag of a subscribed or cancelled consumer.
    pub(crate) fn consumer_location(&self, consumer: ConsumerId) -> Option<(NodeBoot, bool)> {
        match self.subscriptions.get(&consumer) {
            Some(spec) => Some((spec.node_boot, spec.acks.no_ack())),
            None => self.store.cancelled_owner(consumer).map(|(boot, _)| (boot, false)),
        }
    }

    /// The connections that have consumers or unsettled messages. May contain duplicates.
    pub fn holders(&self) -> impl Iterator<Item = (NodeBoot, ConnectionId)> + '_ {
        let consumers = self.subscriptions.values().map(|spec| (spec.node_boot, spec.connection));
        consumers.chain(self.store.owners())
    }

    /// Describes the holder of the unsettled message `seq`.
    pub(crate) fn describe_holder(&self, holder: HolderId, seq: Seq) -> Holder {
        let consumer = match holder {
            HolderId::Consumer(consumer) => consumer,
            HolderId::Get => {
                return Holder::Get { connection: self.store.get(seq).map(|get| get.connection.0) };
            }
            HolderId::Move => return Holder::Move,
        };
        let Some(spec) = self.subscriptions.get(&consumer) else {
            let connection = self.store.cancelled_owner(consumer).map(|(_, id)| id.0);
            return Holder::CancelledConsumer { connection };
        };
        Holder::Consumer {
            connection: spec.connection.0,
            channel: spec.channel,
            tag: spec.tag.clone(),
            user: spec.user.clone(),
        }
    }

    /// The nodes that have consumers or unsettled messages.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.holders().map(|(boot, _)| boot.node).collect()
    }

    /// The statistics that are part of the replicated state.
    pub(crate) fn view(&self, spec: &QueueSpec, consumers: Vec<ConsumerView>) -> QueueView {
        // An unused queue commits its settings with its first command.
        let unused = self.is_new().then(|| Store::new(&spec.settings, self.timestamp));
        let settings = self.settings().unwrap_or(&spec.settings);
        let mut view = unused.as_ref().unwrap_or(&self.store).view(spec.id, consumers);
        if view.stream.is_some() {
            // Only retention removes messages from a stream.
            let mut balance = Balance { entered: self.stats.enqueued, ..Balance::default() };
            balance.add_left(Exit::Retention, self.stats.enqueued.saturating_sub(view.ready));
            view.balance = Some(balance);
        }
        QueueView {
            deduplication_keys: settings.deduplication().map(|_| self.deduplication_key_count()),
            duplicates: self.duplicate_count,
            machine_version: Some(self.version),
            ..view
        }
    }

    /// Applies an entry and returns the number of publishes in it. Malformed entries and commands
    /// are rejected, identically on every replica and in every replay.
    ///
    /// # Errors
    /// Returns an error if the entry needs a newer version. The state is unchanged and the replica
    /// must stop.
    pub fn apply(&mut self, entry: Bytes, outputs: &mut Vec<Output>) -> Result<u32, FormatError> {
        let (timestamp, batches) = match command::read_entry(entry, self.max_version) {
            Err(FormatError::Malformed(error)) => {
                outputs.push(Output::Malformed(error));
                return Ok(0);
            }
            result => result?,
        };
        let mut decoded = Vec::with_capacity(batches.len());
        for mut batch in batches {
            let mut commands = Vec::with_capacity(batch.count as usize);
            let (sender, first) = (batch.sender, batch.first);
            while let Some(command) = batch.next_command() {
                if let QueueCommand::Version(next @ 1..) = command {
                    version::check(next, self.max_version)?;
                }
                commands.push(command);
            }
            decoded.push((sender, first, commands));
        }
        self.timestamp = self.timestamp.max(timestamp);
        self.trim_window();
        let before = self.last_seq;
        for (sender, first, commands) in decoded {
            self.apply_batch(sender, first, commands, outputs);
        }
        let start = outputs.len();
        let cx = &mut self.context(LEADER_SENDER, 0, outputs);
        self.store.finish_entry(cx);
        self.on_outputs(&outputs[start..]);
        Ok(u32::try_from(self.last_seq.0 - before.0)
            .expect("publish count of an entry fits in u32"))
    }

    fn context<'a>(
        &self,
        sender: NodeBoot,
        number: u64,
        outputs: &'a mut Vec<Output>,
    ) -> Context<'a> {
        Context { now: self.timestamp, sender, number, outputs }
    }

    fn apply_batch(
        &mut self,
        sender: NodeBoot,
        first: u64,
        commands: Vec<QueueCommand>,
        outputs: &mut Vec<Output>,
    ) {
        if sender == LEADER_SENDER {
            for command in commands {
                self.apply_command(&mut self.context(sender, 0, outputs), command);
            }
            return;
        }
        if commands.is_empty() {
            self.applied_commands.skip_to(sender, first);
        }
        let mut gap = None;
        let mut last_applied = None;
        for (number, command) in (first..).zip(commands) {
            let check = match gap {
                Some(expected) => SeqCheck::Gap { expected },
                None => self.applied_commands.check_and_record(sender, number),
            };
            let cx = &mut self.context(sender, number, outputs);
            match check {
                SeqCheck::New => self.apply_command(cx, command),
                SeqCheck::Duplicate => self.apply_duplicate(cx, command),
                SeqCheck::Gap { expected } => {
                    gap = Some(expected);
                    self.skip(&command, cx.outputs);
                    continue;
                }
            }
            last_applied = Some(number);
        }
        // Report only this batch. Other applied commands may have been refused, which is reported
        // when they are resent.
        if let Some(last) = last_applied {
            outputs.push(Output::Applied { sender, first, last });
        }
        if let Some(expected) = gap {
            outputs.push(Output::Gap { sender, expected });
        }
    }

    /// Skips a command. A skipped publish still consumes a sequence number.
    fn skip(&mut self, command: &QueueCommand, outputs: &mut Vec<Output>) {
        if command.is_publish() {
            self.last_seq = self.last_seq.next();
            outputs.push(Output::Dropped { seq: self.last_seq });
        }
    }

    /// Replies again to a command that was already applied, because the first reply may have been
    /// lost. It may also have arrived, so this must not change the queue.
    fn apply_duplicate(&mut self, cx: &mut Context<'_>, command: QueueCommand) {
        self.skip(&command, cx.outputs);
        let (sender, number) = (cx.sender, cx.number);
        let was_refused = self.refusals.contains(sender, number);
        let reply = match command {
            _ if was_refused && command.is_publish() => {
                return cx.outputs.push(Output::Refused { sender, number });
            }
            QueueCommand::Publish(_) if self.is_deleted => Reply::Stopped,
            QueueCommand::Attach { consumers, received } => {
                return self.attach(cx, consumers, &received);
            }
            QueueCommand::Consume(_) if self.is_deleted => Reply::Consumed(ConsumeResult::NoQueue),
            QueueCommand::Consume(spec) => {
                Reply::Consumed(self.store.repeat_subscribe(cx, spec.consumer, was_refused))
            }
            // The caller of a delete may already have a refusal, so only the sender may repeat it.
            QueueCommand::Delete(_)
            | QueueCommand::Invalid { is_publish: false, .. }
            | QueueCommand::Offsets(_)
            | QueueCommand::CancelDelayed { .. } => Reply::Lost,
            // The result is not kept. The sender repeats the step under a new number.
            QueueCommand::Move(_) => Reply::Empty,
            QueueCommand::Cancel { .. } => Reply::Cancelled(false),
            QueueCommand::Count => self.count_reply(),
            QueueCommand::Purge => Reply::Purged(0),
            QueueCommand::Get { .. } => match self.store.find_get(sender, number) {
                Some(get) => return cx.outputs.push(Output::GetDelivery(get)),
                None => Reply::Lost,
            },
            _ => return,
        };
        cx.reply(reply);
    }

    fn apply_command(&mut self, cx: &mut Context<'_>, command: QueueCommand) {
        let (sender, start) = (cx.sender, cx.outputs.len());
        match command {
            QueueCommand::Publish(publish) => self.publish(cx, publish),
            QueueCommand::Detach { connection, mut detach } => {
                // If the sender's grace period ended, another connection may have taken these
                // messages since.
                if !detach.gets.is_empty() || !detach.acquired.is_empty() {
                    let held = self.store.held_by(&|owner| owner == (sender, connection));
                    detach.gets.retain(|seq| held.gets.contains(seq));
                    detach.acquired.retain(|seq| held.acquired.contains(seq));
                }
                self.detach(cx, &detach);
            }
            QueueCommand::Consume(spec) => self.consume(cx, *spec),
            QueueCommand::Cancel { consumer } => {
                let previous = self.consumer_location(consumer);
                if let Some(spec) = self.subscriptions.remove(&consumer) {
                    self.store.cancel(cx, &spec);
                }
                cx.outputs.push(Output::Unsubscribed { consumer, previous });
                cx.reply(Reply::Cancelled(false));
            }
            QueueCommand::Move(_) | QueueCommand::Offsets(_) if self.is_deleted => {
                cx.reply(Reply::Empty);
            }
            QueueCommand::ConnectionLost { connection } => {
                self.detach_matching(cx, &|owner| owner == (sender, connection), true);
            }
            QueueCommand::Evict { connection } => {
                self.detach_matching(cx, &|(_, owner)| owner == connection, false);
            }
            QueueCommand::ForgetKeys { keep } => self.forget_keys(keep),
            QueueCommand::Count => cx.reply(self.count_reply()),
            QueueCommand::Delete(conditions) => self.delete(cx, conditions),
            QueueCommand::Hello => {
                self.detach_earlier_boots(cx, sender);
                self.applied_commands.remove_earlier_boots(sender);
                self.refusals.remove_earlier_boots(sender);
            }
            QueueCommand::Attach { consumers, received } => self.attach(cx, consumers, &received),
            QueueCommand::Invalid { is_publish, error } => {
                cx.outputs.push(Output::Malformed(error));
                self.skip(&command, cx.outputs);
                if is_publish {
                    self.refuse_publish(cx);
                } else {
                    cx.reply(Reply::Lost);
                }
            }
            // The last two are sent only to classic queues.
            QueueCommand::Noop | QueueCommand::SettleFetched { .. } | QueueCommand::Skipped => {}
            QueueCommand::Configure(settings) => {
                // The leader encoded the settings in a version that all members support.
                if let Ok(settings) = model::codec::decode(&settings) {
                    self.configure(cx, settings);
                }
            }
            QueueCommand::NodeRestarted { current } => self.detach_earlier_boots(cx, current),
            QueueCommand::NodeLost { node } => {
                let held = self.held_by(&|(boot, _)| boot.node == node);
                self.detach(cx, &held);
                if !held.consumers.is_empty() && self.queue().is_some() {
                    self.store.apply(cx, &mut self.stats, command);
                }
            }
            // Never downgrade: two leaders may have proposed different versions.
            QueueCommand::Version(next) => self.version = self.version.max(next),
            QueueCommand::Forwarded(progress) => self.on_forwarded(cx, progress),
            QueueCommand::Settle { .. }
            | QueueCommand::Sent { .. }
            | QueueCommand::Grant { .. }
            | QueueCommand::Credit { .. }
            | QueueCommand::Limit { .. }
            | QueueCommand::Get { .. }
            | QueueCommand::Move(_)
            | QueueCommand::Progress(_)
            | QueueCommand::Offsets(_)
            | QueueCommand::CancelDelayed { .. }
            | QueueCommand::Purge
            | QueueCommand::Touch
            | QueueCommand::Tick => self.store.apply(cx, &mut self.stats, command),
        }
        self.on_outputs(&cx.outputs[start..]);
    }

    /// Counts the deliveries of the store, and forgets the messages that it has released.
    fn on_outputs(&mut self, outputs: &[Output]) {
        for output in outputs {
            match *output {
                Output::Effect(Effect::Release { first, last }) => {
                    if !self.keys.is_empty() {
                        self.keys.release(first, last);
                    }
                    if !self.confirmed_targets.is_empty() {
                        self.confirmed_targets.extract_if(first..=last, |_, _| true).for_each(drop);
                    }
                }
                Output::Effect(Effect::Deliver { consumer, redelivered, .. }) => {
                    let no_ack =
                        self.subscriptions.get(&consumer).is_some_and(|spec| spec.acks.no_ack());
                    self.stats.delivered += u64::from(!no_ack);
                    self.stats.delivered_no_ack += u64::from(no_ack);
                    self.stats.redelivered += u64::from(redelivered);
                }
                _ => {}
            }
        }
    }

    fn configure(&mut self, cx: &mut Context<'_>, settings: TypeSettings) {
        if self.is_new() {
            // The queue's timers start now, not when the replica was created.
            self.store = Store::new(&settings, cx.now);
        }
        self.store.configure(cx, &settings);
        let previous = self.settings.replace(settings);
        self.on_deduplication_changed(previous.as_ref().and_then(TypeSettings::deduplication));
    }

    fn publish(&mut self, cx: &mut Context<'_>, publish: PublishedMessage) {
        self.last_seq = self.last_seq.next();
        let seq = self.last_seq;
        if self.is_deleted {
            cx.outputs.push(Output::Dropped { seq });
            return cx.reply(Reply::Stopped);
        }
        let key = self.deduplication().and_then(|settings| PublishKey::new(settings, &publish));
        if key.is_some_and(|key| self.is_duplicate(key)) {
            // Without a refusal the publish is confirmed, like the original earlier in the log.
            self.duplicate_count += 1;
            cx.outputs.push(Output::Duplicate(publish.message));
            return cx.outputs.push(Output::Dropped { seq });
        }
        match self.store.publish(cx, seq, publish) {
            Published::Stored => {
                self.stats.enqueued += 1;
                // Keys are recorded only now, so that a refused publish can be retried.
                if let Some(key) = key {
                    self.remember_key(key, seq);
                }
            }
            Published::Executed => cx.outputs.push(Output::Dropped { seq }),
            Published::Refused => {
                cx.outputs.push(Output::Dropped { seq });
                self.refuse_publish(cx);
            }
        }
    }

    fn refuse_publish(&mut self, cx: &mut Context<'_>) {
        cx.outputs.push(Output::Refused { sender: cx.sender, number: cx.number });
        self.record_refusal(cx);
    }

    /// Records a refusal so that it can be repeated if the response is lost.
    fn record_refusal(&mut self, cx: &Context<'_>) {
        if !self.refusals.contains(cx.sender, cx.number) {
            self.refusals.add(cx.sender, cx.number);
        }
    }

    fn on_forwarded(&mut self, cx: &mut Context<'_>, progress: ForwardProgress) {
        for (seq, target) in progress.confirmed {
            // The message may have been purged since the leader proposed this.
            if self.is_live(seq) {
                let targets = self.confirmed_targets.entry(seq).or_default();
                if let Err(index) = targets.binary_search(&target) {
                    targets.insert(index, target);
                }
            }
        }
        for seq in progress.finished {
            self.store.remove_letter(cx, seq);
        }
    }

    fn consume(&mut self, cx: &mut Context<'_>, spec: ConsumerSpec) {
        let result =
            if self.is_deleted { ConsumeResult::NoQueue } else { self.store.subscribe(cx, &spec) };
        if result == ConsumeResult::Subscribed {
            self.subscriptions.insert(spec.consumer, spec);
        } else {
            self.record_refusal(cx);
        }
        cx.reply(Reply::Consumed(result));
    }

    fn delete(&mut self, cx: &mut Context<'_>, conditions: DeleteConditions) {
        let result = if self.is_deleted {
            DeleteResult::Deleted(0)
        } else if conditions.expired && !self.queue().is_some_and(Queue::has_expired) {
            DeleteResult::InUse
        } else {
            let consumers: Vec<ConsumerId> = self.subscriptions.keys().copied().collect();
            self.store.delete(cx, conditions, &consumers)
        };
        self.is_deleted = matches!(result, DeleteResult::Deleted(_));
        cx.reply(Reply::Deleted(result));
    }

    /// Whether the `Hello` of `sender` is outstanding, and would requeue messages of earlier boots.
    pub(crate) fn needs_hello(&self, sender: NodeBoot) -> bool {
        self.applied_commands.last_applied(sender) == 0 && self.nodes().contains(&sender.node)
    }

    pub(crate) fn count_reply(&self) -> Reply {
        if self.is_deleted {
            return Reply::Stopped;
        }
        let consumers = self.subscriptions.len() as u64;
        let is_draining = self.queue().is_some_and(Queue::is_draining);
        let ready = self.store.ready_count();
        // Only the leader forwards, and it completes the reply.
        Reply::Counted(QueueCounts { ready, consumers, is_draining, is_forwarding: false })
    }

    fn detach(&mut self, cx: &mut Context<'_>, detach: &Detach) {
        let unsubscribed = |&consumer: &ConsumerId| Output::Unsubscribed {
            consumer,
            previous: self.consumer_location(consumer),
        };
        let unsubscribed: Vec<Output> = detach.consumers.iter().map(unsubscribed).collect();
        self.store.detach(cx, detach);
        for consumer in &detach.consumers {
            self.subscriptions.remove(consumer);
        }
        cx.outputs.extend(unsubscribed);
    }

    /// Requeues the messages of a restarted node's earlier boots.
    fn detach_earlier_boots(&mut self, cx: &mut Context<'_>, current: NodeBoot) {
        let is_earlier = |(boot, _): Owner| boot.node == current.node && boot.boot < current.boot;
        self.detach_matching(cx, &is_earlier, false);
    }

    /// The consumers and unsettled messages of the matching connections.
    fn held_by(&self, is_owner: &dyn Fn(Owner) -> bool) -> Detach {
        let mut held = self.store.held_by(is_owner);
        let specs = self.subscriptions.values();
        let owned = specs.filter(|spec| is_owner((spec.node_boot, spec.connection)));
        held.consumers.extend(owned.map(|spec| spec.consumer));
        held
    }

    /// Detaches all matching connections in one step. See [`Detach::failed`].
    fn detach_matching(
        &mut self,
        cx: &mut Context<'_>,
        is_owner: &dyn Fn(Owner) -> bool,
        failed: bool,
    ) {
        self.detach(cx, &Detach { failed, ..self.held_by(is_owner) });
    }

    /// Resends a node's unsettled deliveries, except for `received`. A new leader cannot know which
    /// of them its predecessor sent.
    ///
    /// Cancelled consumers are included; their node requeues the messages they never received.
    fn attach(&self, cx: &mut Context<'_>, consumers: Vec<ConsumerId>, received: &[SeqRange]) {
        let (sender, number) = (cx.sender, cx.number);
        cx.outputs.push(Output::Attaching { sender, number });
        self.store.resend(cx, &self.held_by(&|(boot, _)| boot == sender), received);
        let unknown = consumers.into_iter().filter(|id| !self.subscriptions.contains_key(id));
        cx.outputs.push(Output::Attached { sender, number, unknown: unknown.collect() });
        for spec in self.subscriptions.values().filter(|spec| spec.node_boot == sender) {
            self.store.repeat_notifications(cx, spec.consumer);
        }
    }
}

#[cfg(test)]
mod tests;
