//! The replicated state machine of a quorum queue: `queue-core` plus the detection of resent commands.
//!
//! ```text
//!  log entry ─► DedupTable: new, duplicate, gap ─► queue-core ─► outputs
//! ```
//!
//! Every replica applies every entry and reaches the same state. Only the leader executes the
//! outputs, except that all replicas release bodies. The state machine is deterministic: time comes
//! from the leader's timestamp in each entry.
//!
//! Every publish consumes a sequence number, even a refused or duplicate one, so that sequence
//! numbers map directly to locations in the log.

mod codec;
mod deduplication;
pub(crate) mod keys;
mod moves;
pub(crate) mod publish;
pub mod stats;
pub(crate) mod stream;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use client_api::request::{Flow, Outcome};
use model::DecodeError;
use model::id::{ConnectionId, ConsumerId, NodeId, Seq};
use model::sequencing::{DedupTable, NodeBoot, SeqCheck};
use model::time::Timestamp;
use queue_core::command::{
    Command, Detach, Outcome as CoreOutcome, Reply as CoreReply, Subscription,
};
use queue_core::effect::{Effect, Removals};
use queue_core::queue::Queue;
use queue_core::settings::{Semantics, Settings};
use queue_shard::command::{
    ConsumeResult, DeleteConditions, DeleteResult, QueueCounts, Settlement,
};
use queue_shard::rpc::command::{
    self, AckMode, ConsumerSpec, LEADER_SENDER, PublishedMessage, QueueCommand, SeqRange,
};
use queue_shard::rpc::response::Reply;
use queue_shard::rpc::version::{self, FormatError};
use queue_shard::unacknowledged::Holder;
use stream_core::log::StreamLog;

use crate::refusals::RefusedCommands;
use crate::state_machine::deduplication::RecentKeys;
use crate::state_machine::keys::MessageKeys;
use crate::state_machine::stats::Stats;

/// A result of applying an entry. Outputs must be executed in order.
#[derive(Debug)]
pub enum Output {
    /// A publish was enqueued as `seq`.
    Stored { seq: Seq, publish: PublishedMessage },
    /// A publish consumed `seq` but was not enqueued, for example a refused or duplicate one.
    Dropped { seq: Seq },
    /// An effect of the `queue-core` state machine.
    Effect(Effect),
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
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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

/// The state of a quorum queue that Raft replicates.
#[derive(Debug, Clone)]
pub struct QueueStateMachine {
    /// The effective state machine version of the group.
    version: u8,
    /// The newest version that this node supports.
    max_version: u8,
    queue: Queue,
    /// Set for a stream, whose `queue` has consumers but no messages.
    stream: Option<Box<StreamLog>>,
    applied_commands: DedupTable,
    refusals: RefusedCommands,
    stats: Stats,
    /// Sequence number of the last publish.
    last_seq: Seq,
    /// The highest entry timestamp so far, which keeps time monotonic.
    timestamp: Timestamp,
    /// No settings have been applied yet.
    is_new: bool,
    /// The queue was deleted, and the deleting node is about to remove it from the metadata. Until
    /// then, requests find no queue. Publishes are answered with [`DeleteResult::NoQueue`]; the
    /// publisher's node confirms them after the removal.
    is_deleted: bool,
    subscriptions: BTreeMap<ConsumerId, ConsumerSpec>,
    /// Cancelled consumers that still have unsettled messages, with their connections.
    cancelled: BTreeMap<ConsumerId, (NodeBoot, ConnectionId)>,
    /// Unsettled messages that were fetched with `basic.get` or acquired for a move.
    gets: BTreeMap<Seq, GetDelivery>,
    /// The keys of queued messages: `x-delay-id` in a delay queue, and deduplication keys in a queue
    /// without a window.
    keys: MessageKeys,
    recent_keys: RecentKeys,
    duplicate_count: u64,
    /// Reusable buffer for the effects of `queue-core`; empty between commands.
    effects: Vec<Effect>,
}

impl QueueStateMachine {
    /// Creates an empty queue. The settings arrive with the first log entry.
    pub fn new(max_version: u8) -> Self {
        Self {
            version: version::INITIAL,
            max_version,
            queue: Queue::new(Settings::new(Semantics::Quorum), Timestamp(0)),
            stream: None,
            applied_commands: DedupTable::default(),
            refusals: RefusedCommands::default(),
            stats: Stats::default(),
            last_seq: Seq(0),
            timestamp: Timestamp(0),
            is_new: true,
            is_deleted: false,
            subscriptions: BTreeMap::new(),
            cancelled: BTreeMap::new(),
            gets: BTreeMap::new(),
            keys: MessageKeys::default(),
            recent_keys: RecentKeys::default(),
            duplicate_count: 0,
            effects: Vec::new(),
        }
    }

    /// Replaces the contents with salvaged ones, which have no consumers or unsettled messages.
    pub(crate) fn with_contents(
        mut self,
        queue: Queue,
        stream: Option<StreamLog>,
        keys: MessageKeys,
        last_seq: Seq,
    ) -> Self {
        self.stream = stream.map(Box::new);
        while let Some((&consumer, _)) = self.subscriptions.first_key_value() {
            self.remove_subscription(consumer);
        }
        self.cancelled.clear();
        self.gets.clear();
        // A deduplication key may belong to a lost message, which must not make a retry a duplicate.
        self.recent_keys = RecentKeys::default();
        self.keys = if queue.settings().is_delay_queue { keys } else { MessageKeys::default() };
        Self { queue, last_seq, is_new: false, ..self }
    }

    pub(crate) fn keys(&self) -> &MessageKeys {
        &self.keys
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
        self.is_new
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

    pub fn queue(&self) -> &Queue {
        &self.queue
    }

    /// The approximate size of a message in bytes, or `None` if its body is no longer needed.
    pub(crate) fn message_size(&self, seq: Seq) -> Option<u64> {
        match &self.stream {
            Some(stream) => stream.estimated_bytes(seq),
            None => self.queue.message_meta(seq).map(|meta| meta.size()),
        }
    }

    /// Whether the body of a message is still needed.
    pub(crate) fn is_live(&self, seq: Seq) -> bool {
        self.message_size(seq).is_some()
    }

    /// The messages for which [`Self::is_live`] holds, in no particular order.
    pub(crate) fn live_ranges(&self) -> impl Iterator<Item = RangeInclusive<Seq>> {
        let retained = self.stream().into_iter().flat_map(StreamLog::seq_ranges);
        self.queue.live_seqs().map(|seq| seq..=seq).chain(retained)
    }

    /// The total size of the live messages in bytes.
    pub(crate) fn body_bytes(&self) -> u64 {
        self.stream().map_or_else(|| self.queue.body_bytes(), StreamLog::bytes)
    }

    /// The number of ready messages. All retained messages of a stream are ready.
    pub(crate) fn ready_count(&self) -> u64 {
        self.stream().map_or_else(|| self.queue.ready_count(), |stream| stream.count_from(0))
    }

    /// When an entry must be applied to run timers.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let deadlines =
            [self.queue.next_deadline(), self.trim_deadline(), self.retention_deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// See [`Queue::take_removals`].
    pub(crate) fn take_removals(&mut self) -> Option<Box<Removals>> {
        self.queue.take_removals()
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
            None => self.cancelled.get(&consumer).map(|(boot, _)| (*boot, false)),
        }
    }

    /// The connections that have consumers or unsettled messages. May contain duplicates.
    pub fn holders(&self) -> impl Iterator<Item = (NodeBoot, ConnectionId)> + '_ {
        let consumers = self.subscriptions.values().map(|spec| (spec.node_boot, spec.connection));
        let gets = self.gets.values().map(|get| (get.sender, get.connection));
        consumers.chain(self.cancelled.values().copied()).chain(gets)
    }

    /// Describes the holder of an unsettled message. `consumer` is `None` for `basic.get`.
    pub(crate) fn find_holder(&self, consumer: Option<ConsumerId>, seq: Seq) -> Holder {
        let Some(consumer) = consumer else {
            return Holder::Get { connection: self.gets.get(&seq).map(|get| get.connection.0) };
        };
        let Some(spec) = self.subscriptions.get(&consumer) else {
            let connection = self.cancelled.get(&consumer).map(|(_, id)| id.0);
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
        self.apply_retention(outputs);
        Ok(u32::try_from(self.last_seq.0 - before.0)
            .expect("publish count of an entry fits in u32"))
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
                self.apply_command(sender, 0, command, outputs);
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
            match check {
                SeqCheck::New => self.apply_command(sender, number, command, outputs),
                SeqCheck::Duplicate => self.apply_duplicate(sender, number, command, outputs),
                SeqCheck::Gap { expected } => {
                    gap = Some(expected);
                    self.skip(&command, outputs);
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
    /// lost.
    fn apply_duplicate(
        &mut self,
        sender: NodeBoot,
        number: u64,
        command: QueueCommand,
        outputs: &mut Vec<Output>,
    ) {
        self.skip(&command, outputs);
        let was_refused = self.refusals.contains(sender, number);
        let reply = match command {
            _ if was_refused && command.is_publish() => {
                return outputs.push(Output::Refused { sender, number });
            }
            QueueCommand::Publish(_) if self.is_deleted => Reply::Deleted(DeleteResult::NoQueue),
            // A refused delete changed nothing, so it is safe to evaluate it again.
            QueueCommand::Delete(_) if was_refused => {
                return self.apply_command(sender, number, command, outputs);
            }
            QueueCommand::Attach { consumers, received } => {
                return self.attach(sender, number, consumers, &received, outputs);
            }
            QueueCommand::Consume(_) if self.is_deleted => Reply::Consumed(ConsumeResult::NoQueue),
            QueueCommand::Consume(spec) if self.subscriptions.contains_key(&spec.consumer) => {
                self.emit_start(spec.consumer, outputs);
                Reply::Consumed(ConsumeResult::Subscribed)
            }
            QueueCommand::Consume(_) if was_refused && self.stream.is_some() => {
                Reply::Consumed(ConsumeResult::TooManyOffsets)
            }
            // The subscription was removed since, which the sender learns when it attaches.
            QueueCommand::Consume(_) if self.stream.is_some() => {
                Reply::Consumed(ConsumeResult::Subscribed)
            }
            QueueCommand::Consume(_) => Reply::Consumed(ConsumeResult::ExclusiveUse),
            QueueCommand::Invalid { is_publish: false, .. } | QueueCommand::Offsets(_) => {
                Reply::Lost
            }
            // The result is not kept. The sender repeats the step under a new number.
            QueueCommand::Move(_) => Reply::Empty,
            QueueCommand::Cancel { .. } => Reply::Cancelled(false),
            QueueCommand::Count => self.count_reply(),
            QueueCommand::Purge => Reply::Purged(0),
            QueueCommand::Delete(_) => Reply::Deleted(DeleteResult::Deleted(0)),
            QueueCommand::Get { .. } => {
                let held =
                    self.gets.values().find(|get| get.sender == sender && get.number == number);
                match held {
                    Some(get) => return outputs.push(Output::GetDelivery(*get)),
                    None => Reply::Lost,
                }
            }
            _ => return,
        };
        outputs.push(Output::Reply { sender, number, reply });
    }

    fn apply_command(
        &mut self,
        sender: NodeBoot,
        number: u64,
        command: QueueCommand,
        outputs: &mut Vec<Output>,
    ) {
        let reply = |outputs: &mut Vec<Output>, reply| {
            if sender != LEADER_SENDER {
                outputs.push(Output::Reply { sender, number, reply });
            }
        };
        match command {
            QueueCommand::Publish(publish) => self.publish(sender, number, publish, outputs),
            QueueCommand::Settle { ranges, outcome } => {
                self.settle(sender, &ranges, outcome, outputs);
            }
            QueueCommand::Sent { consumer, messages, bytes } => {
                self.apply_to_queue(Command::Sent { consumer, messages, bytes }, outputs);
            }
            QueueCommand::Grant { consumer, count } => {
                self.apply_to_queue(Command::Grant { consumer, count }, outputs);
            }
            QueueCommand::Credit { consumer, last } => {
                self.apply_to_queue(Command::Credit { consumer, last }, outputs);
            }
            QueueCommand::Limit { consumer } => {
                self.apply_to_queue(Command::RequireGrants { consumer }, outputs);
            }
            QueueCommand::Detach { connection, mut detach } => {
                // If the sender's grace period ended, another connection may have fetched these
                // messages since.
                let is_owner =
                    |get: &GetDelivery| get.sender == sender && get.connection == connection;
                detach.gets.retain(|seq| self.gets.get(seq).is_some_and(is_owner));
                self.detach(*detach, outputs);
            }
            QueueCommand::Consume(_) if self.is_deleted => {
                reply(outputs, Reply::Consumed(ConsumeResult::NoQueue));
            }
            QueueCommand::Consume(spec) => {
                let consumed = self.consume(*spec, outputs);
                if consumed == ConsumeResult::TooManyOffsets {
                    self.record_refusal(sender, number);
                }
                reply(outputs, Reply::Consumed(consumed));
            }
            QueueCommand::Cancel { consumer } => {
                self.apply_to_queue(Command::Cancel { consumer }, outputs);
                let previous = self.consumer_location(consumer);
                if let Some(subscription) = self.remove_subscription(consumer)
                    && self.queue.unsettled_count_for(consumer) > 0
                {
                    self.cancelled
                        .insert(consumer, (subscription.node_boot, subscription.connection));
                }
                outputs.push(Output::Unsubscribed { consumer, previous });
                reply(outputs, Reply::Cancelled(false));
            }
            QueueCommand::Get { connection, acks, max_bytes } => {
                let size = self.queue.next_size(self.timestamp, &mut self.effects);
                self.emit_effects(outputs);
                if size > max_bytes {
                    return reply(outputs, Reply::TooLarge(size));
                }
                self.get(sender, number, connection, acks, outputs);
            }
            QueueCommand::Move(_) if self.is_deleted => reply(outputs, Reply::Empty),
            QueueCommand::Move(command) => {
                let seqs = self.apply_move(sender, command, outputs);
                reply(outputs, Reply::Moved(seqs));
            }
            QueueCommand::ConnectionLost { connection } => {
                let is_lost = |boot, owner| boot == sender && owner == connection;
                self.detach_matching(is_lost, true, outputs);
            }
            QueueCommand::ForgetKeys { keep } => self.forget_keys(keep),
            QueueCommand::Progress(progress) => self.apply_progress(&progress),
            QueueCommand::Offsets(command) => reply(outputs, self.apply_offset_command(&command)),
            QueueCommand::Count => reply(outputs, self.count_reply()),
            QueueCommand::Purge => {
                let count = match self.apply_to_queue(Command::Purge, outputs) {
                    CoreReply::Count(count) => count,
                    _ => 0,
                };
                reply(outputs, Reply::Purged(count));
            }
            QueueCommand::Delete(conditions) => {
                let deleted = self.delete(conditions, outputs);
                if !matches!(deleted, DeleteResult::Deleted(_)) {
                    self.record_refusal(sender, number);
                }
                reply(outputs, Reply::Deleted(deleted));
            }
            QueueCommand::Hello => self.on_hello(sender, outputs),
            QueueCommand::Attach { consumers, received } => {
                self.attach(sender, number, consumers, &received, outputs);
            }
            QueueCommand::Invalid { is_publish, error } => {
                outputs.push(Output::Malformed(error));
                self.skip(&command, outputs);
                if is_publish {
                    outputs.push(Output::Refused { sender, number });
                    self.record_refusal(sender, number);
                } else if sender != LEADER_SENDER {
                    reply(outputs, Reply::Lost);
                }
            }
            QueueCommand::Noop => {}
            QueueCommand::Configure(settings) => {
                // The leader encoded the settings in a version that all members support.
                if let Ok(settings) = Settings::decode(&settings) {
                    self.configure(settings, outputs);
                }
            }
            QueueCommand::Touch => {
                self.apply_to_queue(Command::Touch, outputs);
            }
            QueueCommand::Tick => {
                self.apply_to_queue(Command::Tick, outputs);
            }
            QueueCommand::NodeRestarted { current } => self.detach_earlier_boots(current, outputs),
            QueueCommand::NodeLost { node } => {
                self.detach_matching(|boot, _| boot.node == node, false, outputs);
            }
            // Never downgrade: two leaders may have proposed different versions.
            QueueCommand::Version(next) => self.version = self.version.max(next),
            QueueCommand::AckDeadLetters { seqs } => {
                for seq in seqs {
                    self.apply_to_queue(Command::AckDeadLetter { seq }, outputs);
                }
            }
        }
    }

    fn configure(&mut self, settings: Settings, outputs: &mut Vec<Output>) {
        let has_shrunk = settings.shrink_epoch != self.queue.settings().shrink_epoch;
        if self.is_new {
            // The queue's timers start now, not when the replica was created.
            self.is_new = false;
            self.queue = Queue::new(settings.clone(), self.timestamp);
            self.stream = settings.retention.map(|_| Box::default());
        }
        if let Some(stream) = self.stream.as_mut().filter(|_| has_shrunk) {
            stream.skip_lost_offsets();
        }
        let previous = self.queue.settings().deduplication.clone();
        self.apply_to_queue(Command::Configure(settings), outputs);
        self.on_deduplication_changed(previous.as_deref());
    }

    fn apply_to_queue(&mut self, command: Command, outputs: &mut Vec<Output>) -> CoreReply {
        let reply = self.queue.apply(self.timestamp, command, &mut self.effects);
        self.emit_effects(outputs);
        reply
    }

    fn emit_effects(&mut self, outputs: &mut Vec<Output>) {
        for effect in &self.effects {
            if let Effect::Release { first, last } = effect
                && !self.keys.is_empty()
            {
                self.keys.release(*first, *last);
            }
            if let Effect::Deliver { consumer, redelivered, .. } = effect {
                let no_ack =
                    self.subscriptions.get(consumer).is_some_and(|spec| spec.acks.no_ack());
                self.stats.delivered += u64::from(!no_ack);
                self.stats.delivered_no_ack += u64::from(no_ack);
                self.stats.redelivered += u64::from(*redelivered);
            }
        }
        outputs.extend(self.effects.drain(..).map(Output::Effect));
    }

    /// Records a refusal so that it can be repeated if the response is lost.
    fn record_refusal(&mut self, sender: NodeBoot, number: u64) {
        if !self.refusals.contains(sender, number) {
            self.refusals.add(sender, number);
        }
    }

    fn settle(
        &mut self,
        sender: NodeBoot,
        ranges: &[SeqRange],
        outcome: Settlement,
        outputs: &mut Vec<Output>,
    ) {
        if outcome == Settlement::Client(Outcome::Accept) && sender != LEADER_SENDER {
            // Ranges come from other nodes, so clamp them to keep the sum from overflowing.
            let held = self.queue.unsettled_count();
            let lengths =
                ranges.iter().map(|range| range.last.0.saturating_sub(range.first.0).min(held) + 1);
            self.stats.acknowledged += lengths.sum::<u64>().min(held);
        }
        let outcome = CoreOutcome::from(outcome);
        for (index, range) in ranges.iter().enumerate() {
            let more = index + 1 < ranges.len();
            let Some(holder) = range.holder else {
                self.settle_gets(sender, range, outcome, more, outputs);
                continue;
            };
            let SeqRange { holder: consumer, first, last } = *range;
            self.apply_to_queue(Command::Settle { consumer, first, last, outcome, more }, outputs);
            if !self.cancelled.is_empty() && self.queue.unsettled_count_for(holder) == 0 {
                self.cancelled.remove(&holder);
            }
        }
    }

    /// Settles messages that the sender fetched with `basic.get`. Ownership is checked because a
    /// message may have been requeued and fetched by another node since.
    fn settle_gets(
        &mut self,
        sender: NodeBoot,
        range: &SeqRange,
        outcome: CoreOutcome,
        more: bool,
        outputs: &mut Vec<Output>,
    ) {
        let held = self.gets.range(range.first..).take_while(|(seq, _)| **seq <= range.last);
        let is_owner = |get: &GetDelivery| {
            !get.is_acquired() && (sender == LEADER_SENDER || get.sender == sender)
        };
        let owned: Vec<Seq> = held.filter(|(_, get)| is_owner(get)).map(|(seq, _)| *seq).collect();
        for (index, &seq) in owned.iter().enumerate() {
            self.gets.remove(&seq);
            let more = more || index + 1 < owned.len();
            let (consumer, first, last) = (None, seq, seq);
            let command = Command::Settle { consumer, first, last, outcome, more };
            self.apply_to_queue(command, outputs);
        }
        if owned.is_empty() && !more {
            // Finish with an empty range, so that messages requeued by the earlier ranges are
            // dispatched.
            let (consumer, first, last) = (None, Seq(1), Seq(0));
            self.apply_to_queue(Command::Settle { consumer, first, last, outcome, more }, outputs);
        }
    }

    fn consume(&mut self, spec: ConsumerSpec, outputs: &mut Vec<Output>) -> ConsumeResult {
        if !self.subscribe_to_stream(&spec) {
            return ConsumeResult::TooManyOffsets;
        }
        let consumer = spec.consumer;
        let (prefetch, requires_grants) = match spec.flow {
            Flow::Prefetch(count) => (count, false),
            Flow::Granted => (0, true),
        };
        let subscription = Subscription {
            consumer,
            prefetch,
            requires_grants,
            no_ack: spec.acks == AckMode::Untracked,
            exclusive: spec.exclusive,
            priority: spec.priority,
            timeout: spec.timeout,
            window_bytes: spec.window,
            credit_bytes: spec.credit,
        };
        let command = Command::Consume(subscription);
        let reply = self.queue.apply(self.timestamp, command, &mut self.effects);
        let result = if reply == CoreReply::ExclusiveUse {
            ConsumeResult::ExclusiveUse
        } else {
            self.subscriptions.insert(consumer, spec);
            self.emit_start(consumer, outputs);
            ConsumeResult::Subscribed
        };
        self.emit_effects(outputs);
        result
    }

    fn remove_subscription(&mut self, consumer: ConsumerId) -> Option<ConsumerSpec> {
        if let Some(stream) = &mut self.stream {
            stream.unsubscribe(consumer);
        }
        self.subscriptions.remove(&consumer)
    }

    fn get(
        &mut self,
        sender: NodeBoot,
        number: u64,
        connection: ConnectionId,
        acks: AckMode,
        outputs: &mut Vec<Output>,
    ) {
        let no_ack = acks == AckMode::Untracked;
        let reply = self.queue.apply(self.timestamp, Command::Get { no_ack }, &mut self.effects);
        match reply {
            CoreReply::GetOk { seq, redelivered, delivery_count, remaining } => {
                let get = GetDelivery {
                    sender,
                    number,
                    connection,
                    seq,
                    redelivered,
                    delivery_count,
                    remaining,
                    no_ack,
                };
                if !no_ack {
                    self.gets.insert(seq, get);
                }
                self.stats.gets += u64::from(!acks.no_ack());
                self.stats.gets_no_ack += u64::from(acks.no_ack());
                self.stats.redelivered += u64::from(redelivered);
                // Must precede the effect that releases the body.
                outputs.push(Output::GetDelivery(get));
            }
            CoreReply::SingleActiveConsumer => {
                outputs.push(Output::Reply { sender, number, reply: Reply::SingleActive });
            }
            _ => {
                self.stats.gets_empty += 1;
                outputs.push(Output::Reply { sender, number, reply: Reply::Empty });
            }
        }
        self.emit_effects(outputs);
    }

    fn delete(&mut self, conditions: DeleteConditions, outputs: &mut Vec<Output>) -> DeleteResult {
        if self.is_deleted {
            return DeleteResult::Deleted(0);
        }
        if conditions.expired && !self.queue.has_expired() {
            return DeleteResult::InUse;
        }
        let delete = Command::Delete { if_unused: conditions.unused, if_empty: conditions.empty };
        match self.apply_to_queue(delete, outputs) {
            CoreReply::Count(count) => {
                self.is_deleted = true;
                DeleteResult::Deleted(count)
            }
            CoreReply::InUse => DeleteResult::InUse,
            _ => DeleteResult::NotEmpty,
        }
    }

    fn count_reply(&self) -> Reply {
        if self.is_deleted {
            return Reply::Empty;
        }
        let consumers = self.subscriptions.len() as u64;
        let is_draining = self.stream().is_none() && self.queue.is_draining();
        Reply::Counted(QueueCounts { ready: self.ready_count(), consumers, is_draining })
    }

    fn detach(&mut self, detach: Detach, outputs: &mut Vec<Output>) {
        self.apply_to_queue(Command::Detach(Box::new(detach.clone())), outputs);
        for seq in detach.gets {
            self.gets.remove(&seq);
        }
        for consumer in detach.consumers {
            let previous = self.consumer_location(consumer);
            self.remove_subscription(consumer);
            self.cancelled.remove(&consumer);
            outputs.push(Output::Unsubscribed { consumer, previous });
        }
    }

    /// Requeues the messages of a restarted node's earlier boots and drops their state.
    fn on_hello(&mut self, sender: NodeBoot, outputs: &mut Vec<Output>) {
        self.detach_earlier_boots(sender, outputs);
        self.applied_commands.remove_earlier_boots(sender);
        self.refusals.remove_earlier_boots(sender);
    }

    fn detach_earlier_boots(&mut self, current: NodeBoot, outputs: &mut Vec<Output>) {
        let is_earlier = |boot: NodeBoot, _| boot.node == current.node && boot.boot < current.boot;
        self.detach_matching(is_earlier, false, outputs);
    }

    /// The consumers of matching connections, including cancelled ones with unsettled messages.
    fn matching_consumers(
        &self,
        is_owner: impl Fn(NodeBoot, ConnectionId) -> bool,
    ) -> BTreeSet<ConsumerId> {
        let subscribed = self.subscriptions.iter().map(|(consumer, subscription)| {
            (*consumer, (subscription.node_boot, subscription.connection))
        });
        let cancelled = self.cancelled.iter().map(|(consumer, owner)| (*consumer, *owner));
        let owned =
            subscribed.chain(cancelled).filter(|(_, (boot, owner))| is_owner(*boot, *owner));
        owned.map(|(consumer, _)| consumer).collect()
    }

    /// Detaches all matching connections in one step. See [`Detach::failed`].
    fn detach_matching(
        &mut self,
        should_detach: impl Fn(NodeBoot, ConnectionId) -> bool,
        failed: bool,
        outputs: &mut Vec<Output>,
    ) {
        let consumers = self.matching_consumers(&should_detach);
        let gets = self.gets.values().filter(|get| should_detach(get.sender, get.connection));
        let gets = gets.map(|get| get.seq).collect();
        self.detach(Detach { consumers, gets, failed }, outputs);
    }

    /// Resends a node's unsettled deliveries, except for `received`. A new leader cannot know which
    /// of them its predecessor sent.
    ///
    /// Cancelled consumers are included; their node requeues the messages they never received.
    fn attach(
        &mut self,
        sender: NodeBoot,
        number: u64,
        consumers: Vec<ConsumerId>,
        received: &[SeqRange],
        outputs: &mut Vec<Output>,
    ) {
        outputs.push(Output::Attaching { sender, number });
        let was_received = |consumer: ConsumerId, seq: Seq| {
            let after = received
                .partition_point(|range| (range.holder, range.first) <= (Some(consumer), seq));
            after.checked_sub(1).is_some_and(|index| {
                let range = received[index];
                range.holder == Some(consumer) && seq <= range.last
            })
        };
        for consumer in self.matching_consumers(|boot, _| boot == sender) {
            let held = self.queue.unsettled_deliveries(consumer);
            let missing = held.filter(|held| !was_received(consumer, held.seq));
            outputs.extend(missing.map(|held| Output::Resend {
                consumer,
                seq: held.seq,
                redelivered: held.redelivered,
                delivery_count: held.delivery_count,
            }));
        }
        let gets = self.gets.values().filter(|get| get.sender == sender && !get.is_acquired());
        outputs.extend(gets.copied().map(Output::GetDelivery));
        let unknown = consumers.into_iter().filter(|id| !self.subscriptions.contains_key(id));
        outputs.push(Output::Attached { sender, number, unknown: unknown.collect() });
        // Demand, credit request and timeout notifications may have been lost as well.
        let owned = self.subscriptions.values().filter(|spec| spec.node_boot == sender);
        for consumer in owned.map(|spec| spec.consumer) {
            self.emit_start(consumer, outputs);
            if self.queue.has_pending_demand(consumer) {
                outputs.push(Output::Effect(Effect::Demand { consumer }));
            }
            outputs.extend(self.queue.credit_request(consumer).map(Output::Effect));
            let returned = self.queue.overdue_count(consumer) as u64;
            if returned > 0 {
                outputs.push(Output::Effect(Effect::TimedOut { consumer, returned }));
            }
        }
    }
}

#[cfg(test)]
mod tests;
