//! The replicated state machine of every queue type that has a Raft group.
//!
//! ```text
//!                                                 ┌─► queue:    ready and unsettled messages
//!  log entry ─► DedupTable: new, duplicate, gap ──┼─► stream:   retained messages, offsets   ─► outputs
//!                                                 ├─► delay:    pending and due messages
//!                                                 └─► retained: the last message of each MQTT topic
//! ```
//!
//! This module decodes an entry and applies each of its commands once. The rest of what the types
//! share is in `commands`, `holders` and `deduplication`. The messages themselves belong to the
//! `MessageStore` of the type.
//!
//! Every replica applies every entry and reaches the same state. Only the leader executes the
//! outputs, except that all replicas release bodies. The state machine is deterministic: time comes
//! from the leader's timestamp in each entry.
//!
//! Every publish consumes a sequence number, even a refused or duplicate one, so that sequence
//! numbers map directly to locations in the log.

mod codec;
mod commands;
mod deduplication;
pub(crate) mod delay;
mod holders;
mod keys;
mod output;
pub(crate) mod queue;
pub(crate) mod retained;
mod standby;
pub mod stats;
pub(crate) mod store;
pub(crate) mod stream;

use std::collections::BTreeMap;

use bytes::Bytes;
use model::balance::{Balance, Exit};
use model::id::{ConsumerId, QueueId, Seq};
use model::sequencing::{DedupTable, NodeBoot, SeqCheck};
use model::time::Timestamp;
use queue_core::effect::Effect;
use queue_core::queue::Queue;
use queue_core::settings::{Semantics, Settings};
use queue_shard::conversion::{RunningQueue, SenderProgress};
use queue_shard::rpc::command::{self, ConsumerSpec, LEADER_SENDER, QueueCommand};
use queue_shard::rpc::version::{self, FormatError};
use queue_shard::settings::TypeSettings;
use queue_shard::spec::QueueSpec;
use queue_shard::view::{ConsumerView, QueueView};
use serde::{Deserialize, Serialize};
use stream_core::log::StreamLog;

pub use self::output::Output;
use crate::refusals::RefusedCommands;
use crate::state_machine::deduplication::RecentKeys;
use crate::state_machine::keys::MessageKeys;
use crate::state_machine::queue::QueueStore;
use crate::state_machine::stats::Stats;
use crate::state_machine::store::{Context, Store};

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
    /// then, requests find no queue. Publishes are answered with `Reply::Stopped`; the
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

    /// Continues a classic queue that had one copy, from the time `now`.
    pub(crate) fn converted(running: RunningQueue, now: Timestamp) -> Self {
        let RunningQueue { settings, last_seq, subscriptions, senders, .. } = running;
        let RunningQueue { queue, cancelled, gets, moves, .. } = running;
        let mut machine = Self {
            version: model::version::V2,
            settings: Some(settings),
            store: Store::Queue(Box::new(QueueStore::held(queue, &cancelled, gets, moves))),
            last_seq,
            confirmed_targets: running.confirmed_targets,
            timestamp: now,
            subscriptions: subscriptions.into_iter().map(|it| (it.consumer, it)).collect(),
            ..Self::new(version::LATEST)
        };
        for SenderProgress { sender, last_applied, after_refusal } in senders {
            machine.applied_commands.skip_to(sender, last_applied + 1);
            machine.refusals.add_all_before(sender, after_refusal);
        }
        machine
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

    /// The messages and consumers of a quorum or classic queue; `None` for other types.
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
            standbys: self.standbys(),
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
}

#[cfg(test)]
mod tests;
