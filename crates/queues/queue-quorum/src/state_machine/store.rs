//! The interface between the shared state machine and the messages of one queue type.

use std::ops::{Deref, DerefMut, RangeInclusive};

use model::cursor::Cursor;
use model::id::{ConnectionId, ConsumerId, QueueId, Seq};
use model::sequencing::NodeBoot;
use model::time::Timestamp;
use queue_core::command::Detach;
use queue_core::effect::Effect;
use queue_core::queue::Queue;
use queue_shard::browse::Messages;
use queue_shard::command::{ConsumeResult, DeleteConditions, DeleteResult};
use queue_shard::forwarder::{Backlog, Cause};
use queue_shard::rpc::command::{
    ConsumerSpec, GetDelivery, LEADER_SENDER, PublishedMessage, QueueCommand, SeqRange,
};
use queue_shard::rpc::response::Reply;
use queue_shard::settings::TypeSettings;
use queue_shard::view::{ConsumerView, QueueView};
use serde::{Deserialize, Serialize};

use super::Output;
use super::delay::DelayStore;
use super::queue::QueueStore;
use super::retained::RetainedStore;
use super::stats::Stats;
use super::stream::StreamStore;

/// A connection, and the boot of the node that hosts it.
pub(crate) type Owner = (NodeBoot, ConnectionId);

/// The time, origin and outputs of the command that is being applied.
#[derive(Debug)]
pub(crate) struct Context<'a> {
    pub(super) now: Timestamp,
    pub(super) sender: NodeBoot,
    pub(super) number: u64,
    pub(super) outputs: &'a mut Vec<Output>,
}

impl Context<'_> {
    /// Replies to the command, unless the leader has added it to the log itself.
    pub(super) fn reply(&mut self, reply: Reply) {
        if self.sender != LEADER_SENDER {
            self.outputs.push(Output::Reply { sender: self.sender, number: self.number, reply });
        }
    }

    /// Ignores a command that is meant for another queue type, without leaving its sender waiting.
    pub(super) fn ignore(&mut self, command: &QueueCommand) {
        match command {
            QueueCommand::Purge => self.reply(Reply::Purged(0)),
            QueueCommand::Get { .. }
            | QueueCommand::Move(_)
            | QueueCommand::Offsets(_)
            | QueueCommand::CancelDelayed { .. } => self.reply(Reply::Empty),
            _ => {}
        }
    }

    /// Frees the bodies of messages that the store has removed.
    pub(super) fn release(&mut self, seqs: RangeInclusive<Seq>) {
        let (first, last) = seqs.into_inner();
        self.outputs.push(Output::Effect(Effect::Release { first, last }));
    }

    /// Like [`Self::release`], with one output for each run of consecutive `seqs`.
    pub(super) fn release_all(&mut self, seqs: impl Iterator<Item = Seq>) {
        let seqs: Vec<Seq> = seqs.collect();
        for run in seqs.chunk_by(|seq, next| seq.next() == *next) {
            self.release(run[0]..=run[run.len() - 1]);
        }
    }
}

/// The result of [`MessageStore::publish`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Published {
    /// The store needs the body until it releases the message.
    Stored,
    /// The message was an instruction to the store. It is confirmed but not kept.
    Executed,
    /// The store is full, so the publisher is nacked.
    Refused,
    /// Like `Refused`, but the store needs the body for a dead letter.
    DeadLettered,
}

/// The replicated messages of one queue type, without their bodies, which stay in the log.
///
/// A store is deterministic, and sees each command once. The provided methods suit a store that has
/// no consumers, holds no messages for clients and forwards nothing.
pub(crate) trait MessageStore {
    /// Applies changed settings. The type of a queue never changes.
    fn configure(&mut self, cx: &mut Context<'_>, settings: &TypeSettings);

    /// Adds a message. `seq` is higher than that of every earlier publish.
    fn publish(&mut self, cx: &mut Context<'_>, seq: Seq, publish: PublishedMessage) -> Published;

    /// Applies a command that only some types support, or passes it to [`Context::ignore`].
    fn apply(&mut self, cx: &mut Context<'_>, stats: &mut Stats, command: QueueCommand);

    /// Recalls the messages that a consumer holds ahead, and returns whether any are outstanding.
    fn recall(&mut self, _: &mut Context<'_>) -> bool {
        false
    }

    /// Called after the last command of each log entry.
    fn finish_entry(&mut self, _: &mut Context<'_>) {}

    /// Cancels the subscribed `consumers` and stops the queue, if the conditions hold. Bodies need
    /// not be released, because the whole log is about to be deleted.
    fn delete(
        &mut self,
        cx: &mut Context<'_>,
        conditions: DeleteConditions,
        consumers: &[ConsumerId],
    ) -> DeleteResult;

    /// When a [`QueueCommand::Tick`] is needed.
    fn next_deadline(&self) -> Option<Timestamp>;

    /// The approximate size of a message in bytes, or `None` if its body is no longer needed.
    fn message_size(&self, seq: Seq) -> Option<u64>;

    /// The messages whose bodies are needed, in no particular order.
    fn live_ranges(&self) -> Box<dyn Iterator<Item = RangeInclusive<Seq>> + '_>;

    /// The total size of those messages in bytes.
    fn body_bytes(&self) -> u64;

    /// The number of messages, except for those in the [`Self::backlog`].
    fn message_count(&self) -> u64;

    /// The number of messages that a new consumer could receive.
    fn ready_count(&self) -> u64 {
        0
    }

    /// The statistics of the messages and consumers.
    fn view(&self, id: QueueId, consumers: Vec<ConsumerView>) -> QueueView;

    /// The messages at `cursor`, for listings and backups.
    fn browse(&self, cursor: Cursor) -> Messages<'_>;

    /// When a message that [`Self::browse`] lists arrived, if that is known.
    fn arrived_at(&self, _: Seq) -> Option<Timestamp> {
        None
    }

    // Consumers.

    fn subscribe(&mut self, _: &mut Context<'_>, _: &ConsumerSpec) -> ConsumeResult {
        ConsumeResult::NoQueue
    }

    /// Repeats the result of [`Self::subscribe`] for a resent command.
    fn repeat_subscribe(
        &self,
        _: &mut Context<'_>,
        _: ConsumerId,
        _was_refused: bool,
    ) -> ConsumeResult {
        ConsumeResult::NoQueue
    }

    /// Repeats the notifications for a consumer, which may have been lost with a leader.
    fn repeat_notifications(&self, _: &mut Context<'_>, _: ConsumerId) {}

    /// Removes a consumer, which keeps its unsettled messages.
    fn cancel(&mut self, _: &mut Context<'_>, _: &ConsumerSpec) {}

    /// Removes consumers and takes back their messages.
    fn detach(&mut self, _: &mut Context<'_>, _: &Detach) {}

    // Messages that clients hold.

    /// The connections that hold messages other than through a subscribed consumer. May contain
    /// duplicates.
    fn owners(&self) -> Vec<Owner> {
        Vec::new()
    }

    /// The holdings of the matching connections among [`Self::owners`].
    fn held_by(&self, _is_owner: &dyn Fn(Owner) -> bool) -> Detach {
        Detach::default()
    }

    /// The connection of a cancelled consumer that still has unsettled messages.
    fn cancelled_owner(&self, _: ConsumerId) -> Option<Owner> {
        None
    }

    /// The unsettled `basic.get` of a message.
    fn get(&self, _: Seq) -> Option<GetDelivery> {
        None
    }

    /// The unsettled `basic.get` that answered a command.
    fn find_get(&self, _sender: NodeBoot, _number: u64) -> Option<GetDelivery> {
        None
    }

    /// Sends the deliveries in `held` again, except for `received`.
    fn resend(&self, _: &mut Context<'_>, _held: &Detach, _received: &[SeqRange]) {}

    // Forwarding.

    /// The dead letters or due messages that the leader must forward.
    fn backlog(&self) -> Option<&dyn Backlog> {
        None
    }

    /// The content of the backlog, in the order in which a new leader forwards it.
    fn letters(&self) -> Vec<(Seq, Cause)> {
        Vec::new()
    }

    /// Releases a message of the backlog. Ignores any other message.
    fn remove_letter(&mut self, _: &mut Context<'_>, _: Seq) {}
}

/// The [`MessageStore`] of any queue type.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Store {
    Queue(Box<QueueStore>),
    Stream(StreamStore),
    Delay(DelayStore),
    Retained(RetainedStore),
}

impl Store {
    /// Creates an empty store whose timers start at `now`.
    pub(crate) fn new(settings: &TypeSettings, now: Timestamp) -> Self {
        match settings {
            TypeSettings::Classic(queue) | TypeSettings::Quorum { queue, .. } => {
                Self::Queue(Box::new(QueueStore::new(Queue::new(queue.clone(), now))))
            }
            TypeSettings::Stream(settings) => Self::Stream(StreamStore::new(settings)),
            TypeSettings::Delay(settings) => Self::Delay(DelayStore::new(settings.clone())),
            TypeSettings::Retained(settings) => Self::Retained(RetainedStore::new(*settings)),
        }
    }
}

impl Deref for Store {
    type Target = dyn MessageStore;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Queue(store) => &**store,
            Self::Stream(store) => store,
            Self::Delay(store) => store,
            Self::Retained(store) => store,
        }
    }
}

impl DerefMut for Store {
    fn deref_mut(&mut self) -> &mut Self::Target {
        match self {
            Self::Queue(store) => &mut **store,
            Self::Stream(store) => store,
            Self::Delay(store) => store,
            Self::Retained(store) => store,
        }
    }
}
