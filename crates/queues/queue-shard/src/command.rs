//! The commands that a shard accepts, and their results.

use std::any::Any;
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use client_api::request::{ChannelId, Event, Outcome};
use model::flow::{FlowCause, FlowReason};
use model::groups::ParkedAction;
use model::id::{ConnectionId, NodeId, QueueId, Seq};
use model::message::Message;
use model::scheduling::GroupId;
use model::sequencing::NodeBoot;
use model::time::Millis;
use queue_core::command::RestoredState;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::browse::BrowseRequest;
use crate::connection_handle::{ConnectionHandle, FanoutConfirm};
use crate::credit::BaseCredit;
use crate::demand::DemandRequest;
use crate::forwarder::{ForwardReceipt, ForwardResult};
use crate::groups::GroupsRequest;
use crate::rpc::command::{Admission, ConsumerSpec, QueueCommand};
use crate::rpc::reply_to::ReplyTo;
use crate::rpc::response::QueueResponse;
use crate::spec::{QueueRole, QueueSpec};
use crate::unacknowledged::UnacknowledgedRequest;
use crate::view::{QueueView, Scope, ShardView};

/// Commands posted together, which the shard applies in order.
#[derive(Debug)]
pub struct Batch {
    /// The sending connection, if any. Receives the confirms for [`ConfirmTarget::Confirm`].
    pub connection: Option<Arc<ConnectionHandle>>,
    /// Size of the publishes, charged to the connection's in-flight bytes until they complete.
    pub bytes: usize,
    pub commands: Vec<Command>,
}

impl Batch {
    /// Creates a batch of one command, without a connection or in-flight accounting.
    pub fn single(command: Command) -> Self {
        Self { connection: None, bytes: 0, commands: vec![command] }
    }

    /// The queue whose settings the batch changes, if that is all it does.
    pub fn configured_queue(&self) -> Option<QueueId> {
        if let [Command::Queue(id, QueueOp::Configure(_))] = self.commands[..] {
            Some(id)
        } else {
            None
        }
    }
}

/// A request or notification for a shard.
#[derive(Debug)]
pub enum Command {
    /// Enqueues a message.
    Publish(Enqueue),
    /// Applies an operation to one queue.
    Queue(QueueId, QueueOp),
    /// Waits for a change in the demand of one queue.
    Demand(QueueId, DemandRequest),
    /// Starts running a queue, unless it is running already.
    Open(Box<QueueSpec>),
    /// Notifies all queues.
    Event(ShardEvent),
    /// Requests the statistics of the queues that this node hosts or leads, and of its leaderless
    /// replicas.
    ViewAll { scope: Scope, reply_tx: oneshot::Sender<ShardView> },
    /// Stops the shard after the current batch; submitted journal writes are unaffected. Replies
    /// with the highest sequence number that each durable classic queue may have delivered.
    Stop { reply_tx: oneshot::Sender<Vec<(QueueId, Seq)>> },
}

impl Command {
    /// Sends a queue a command whose reply goes to `reply_to`.
    pub fn request(queue: QueueId, command: QueueCommand, reply_to: ReplyTo) -> Self {
        Self::Queue(queue, QueueOp::Request(command, reply_to))
    }

    /// Sends a queue a command without waiting for a reply.
    pub fn cast(queue: QueueId, command: QueueCommand) -> Self {
        Self::request(queue, command, ReplyTo::None)
    }

    /// Adds a consumer to a queue.
    pub fn consume(queue: QueueId, consume: ConsumeRequest) -> Self {
        Self::Queue(queue, QueueOp::Consume(Box::new(consume)))
    }

    /// Applies an updated spec to its queue.
    pub fn configure(spec: Box<QueueSpec>) -> Self {
        Self::Queue(spec.id, QueueOp::Configure(spec))
    }

    /// Passes a leader's response to the client of its queue.
    pub fn response(response: QueueResponse) -> Self {
        Self::Queue(response.queue, QueueOp::Response(Box::new(response)))
    }

    /// Sends a queue an event that its type defines.
    pub fn internal(queue: QueueId, event: impl InternalEvent) -> Self {
        Self::Queue(queue, QueueOp::Internal(Box::new(event)))
    }
}

/// Marks the one event type of a queue type. Its type is erased in [`QueueOp::Internal`] only because
/// the shard does not depend on the crates of the queue types.
pub trait InternalEvent: Any + Send {}

/// For a queue type without events.
impl InternalEvent for Infallible {}

/// An operation on one queue.
#[derive(Debug)]
pub enum QueueOp {
    /// A command for the queue, wherever it runs. Publishes and subscriptions carry resources of
    /// this node, so they arrive as [`Command::Publish`] and [`Self::Consume`] instead.
    Request(QueueCommand, ReplyTo),
    /// `basic.consume`.
    Consume(Box<ConsumeRequest>),
    /// Applies an updated spec, for example after a policy change.
    Configure(Box<QueueSpec>),
    /// Drops a queue whose metadata record was deleted.
    Remove,
    /// Requests the statistics of one queue.
    View { reply_tx: oneshot::Sender<Option<QueueView>> },
    /// Requests the node to which this one sends the queue's commands, unless it serves them itself.
    Leader { reply_tx: oneshot::Sender<Option<NodeId>> },
    /// Reads messages without changing them. Dropped unless this shard leads or hosts the queue.
    Browse(Box<BrowseRequest>),
    /// Lists unacknowledged messages. Dropped unless this shard leads or hosts the queue.
    Unacknowledged(Box<UnacknowledgedRequest>),
    /// Reads the message groups or the history of a queue. Dropped unless this shard leads its Raft
    /// group.
    Groups(Box<GroupsRequest>),
    /// Encoded commands from another node for a queue that this node leads or hosts.
    RemoteCommands { batch: Bytes },
    /// A response from the leader or home node to the commands of this node.
    Response(Box<QueueResponse>),
    /// The result of forwarding a dead letter to one target.
    DeadLettered { result: ForwardResult },
    /// The queue's deadline has passed. Sent by the shard.
    Tick,
    /// A memory pool that the queue waits for has capacity. Sent by the shard.
    Resume,
    /// The queue must copy its oldest pinned bodies out of their read buffer. Sent by the shard.
    Unpin,
    /// An [`InternalEvent`]. Dropped if the queue has been removed.
    Internal(Box<dyn Any + Send>),
}

/// An event that is sent to every shard, because it may affect any queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShardEvent {
    /// A node has connected.
    NodeUp(NodeBoot),
    /// A node has disconnected, so the queues that it led have no leader.
    NodeDisconnected(NodeId),
    /// A disconnected node has terminated or outlasted its grace period: removes its consumers.
    NodeTimedOut(NodeId),
}

/// Sends a reply, ignoring a dropped receiver.
pub fn send_reply<T>(reply_tx: oneshot::Sender<T>, value: T) {
    let _unsent = reply_tx.send(value);
}

/// A request to add a message to one queue.
#[derive(Debug)]
pub struct Enqueue {
    pub queue: QueueId,
    pub content: Content,
    /// `delivery_mode` 2.
    pub persistent: bool,
    pub priority: Option<u8>,
    /// From the `expiration` property.
    pub ttl: Option<Millis>,
    /// Set for a message from a backup.
    pub restored: Option<RestoredState>,
    pub admission: Admission,
    pub confirm_target: ConfirmTarget,
}

impl Enqueue {
    /// Whether the message comes from another queue: a dead letter, or a delayed or moved message.
    pub fn is_forwarded(&self) -> bool {
        matches!(self.confirm_target, ConfirmTarget::Forwarder(_))
    }

    /// Bytes charged to the connection's in-flight limit.
    pub fn in_flight_bytes(&self) -> usize {
        self.content.message().encoded_len() + Self::OVERHEAD
    }

    /// Bytes charged per in-flight message in addition to its encoded size.
    pub const OVERHEAD: usize = 256;
}

/// A message for one queue, or shared between several queues.
#[derive(Debug, Clone)]
pub enum Content {
    Owned(Message),
    /// Stored once in the journal for all target queues.
    Shared(Arc<journal::op::SharedMessage>),
}

impl Content {
    /// Wraps a message that is routed to `count` queues.
    pub fn for_targets(message: Message, count: usize) -> Self {
        // Otherwise each queue would make its own copy to release the read buffer.
        let message = if count > 4 { super::body_cache::to_detached(&message) } else { message };
        if count > 1 {
            Self::Shared(Arc::new(journal::op::SharedMessage::new(message)))
        } else {
            Self::Owned(message)
        }
    }

    pub fn message(&self) -> &Message {
        match self {
            Content::Owned(message) => message,
            Content::Shared(shared) => shared.message(),
        }
    }
}

/// The recipient of the result of an enqueue.
#[derive(Debug)]
pub enum ConfirmTarget {
    /// No confirm was requested.
    None,
    /// The connection that posted the batch.
    Confirm {
        channel: ChannelId,
        number: u64,
        /// See [`Self::accepts_deleted_queue`].
        requires_queue: bool,
    },
    /// A confirm that combines the results of all target queues.
    Fanout(Arc<FanoutConfirm>),
    /// Whatever forwards the message from another queue: that queue, for a dead letter or a delayed
    /// message, or the task of a move. Unlike a publisher, it is not told that a deleted queue has
    /// accepted the message.
    Forwarder(Box<ForwardReceipt>),
}

impl ConfirmTarget {
    /// Reports that the queue has not stored the message. A publisher that skips subscribers
    /// gets a confirm instead if the queue is that of one subscriber, and full.
    pub(crate) fn refuse(self, connection: Option<&ConnectionHandle>, cause: FlowCause) {
        let is_skipped = connection.is_some_and(|it| it.policy().skips_subscribers)
            && cause.reason == FlowReason::QueueFull
            && cause.queue.as_deref().map(QueueRole::of) == Some(QueueRole::Subscriber);
        let refusal = (!is_skipped).then_some(cause);
        match (self, connection) {
            (Self::Confirm { channel, number, .. }, Some(connection)) => {
                let nack = refusal.map(|cause| Event::Nacked { channel, number, cause });
                connection.sink.post_one(nack.unwrap_or(Event::Confirmed { channel, number }));
            }
            (Self::Fanout(fanout), _) => fanout.complete_one(refusal),
            (Self::Forwarder(receipt), _) => receipt.complete(false),
            (Self::None | Self::Confirm { .. }, _) => {}
        }
    }

    /// Whether a publish to a deleted queue is confirmed, like one that has no route. That would
    /// mislead the publisher of a mandatory message that no other queue takes, so a fan-out counts
    /// the queues for which this returns `true`.
    pub fn accepts_deleted_queue(&self, connection: Option<&ConnectionHandle>) -> bool {
        match self {
            _ if connection.is_some_and(|it| it.policy().moves_messages) => false,
            Self::Confirm { requires_queue, .. } => !requires_queue,
            Self::Fanout(fanout) => fanout.try_miss_queue(),
            Self::None | Self::Forwarder(_) => true,
        }
    }

    /// Whether a publish is confirmed without a temporary queue that cannot be reached. The rule is
    /// that for a deleted queue, except that a client that moves messages must not repeat one for
    /// its other queues.
    pub(crate) fn may_skip_queue(&self, connection: Option<&ConnectionHandle>) -> bool {
        self.accepts_deleted_queue(connection.filter(|_| !matches!(self, Self::Fanout(_))))
    }
}

/// How a delivered message is settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Settlement {
    /// The client acknowledged, rejected or requeued the message.
    Client(Outcome),
    /// The node settles on behalf of a `no_ack` client, which does not count as an ack.
    AutoAck,
}

impl From<Settlement> for queue_core::command::Outcome {
    fn from(settlement: Settlement) -> Self {
        match settlement {
            Settlement::Client(Outcome::Accept) | Settlement::AutoAck => Self::Accept,
            Settlement::Client(Outcome::Return) => Self::Return,
            Settlement::Client(Outcome::Retry) => Self::Retry,
            Settlement::Client(Outcome::Nack) => Self::Nack,
            Settlement::Client(Outcome::Discard) => Self::Discard,
            Settlement::Client(Outcome::GiveUp) => Self::GiveUp,
            Settlement::Client(Outcome::Reschedule { is_failure, delay_ms }) => {
                Self::Reschedule { is_failure, delay: delay_ms.map(|ms| Millis(ms.into())) }
            }
        }
    }
}

/// A request to add a consumer to a queue.
#[derive(Debug)]
pub struct ConsumeRequest {
    pub spec: ConsumerSpec,
    /// Receives the deliveries.
    pub connection: Arc<ConnectionHandle>,
    /// Reserves [`ConsumerSpec::credit`] for as long as the consumer exists.
    pub credit: BaseCredit,
    pub reply_to: ReplyTo,
}

/// The result of `basic.consume`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsumeResult {
    Subscribed,
    /// The queue has an exclusive consumer, or exclusive access was requested while it has
    /// consumers.
    ExclusiveUse,
    /// The stream already tracks the offsets of the maximum number of consumer names.
    TooManyOffsets,
    NoQueue,
}

/// One step of moving or deleting the messages of a queue. Repeating a step is harmless.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveCommand {
    /// Holds the acquired messages. They are put back when they are listed in a
    /// [`QueueCommand::Detach`] of this connection, or when its node is lost.
    pub connection: ConnectionId,
    pub step: MoveStep,
    pub seqs: Vec<Seq>,
}

/// The operation that a [`MoveCommand`] applies to its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveStep {
    /// Acquires the ready messages for the connection, which hides them from consumers.
    Acquire,
    /// Removes the messages that the connection has acquired.
    Remove,
    /// Removes messages that are ready or wait for a retry, in the given order. The reply waits
    /// until that is durable.
    Delete,
    /// Quorum queues only, from cluster version 2. Ignores the messages that are not parked.
    Parked(ParkedAction),
    /// From cluster version 2: ends the wait of the listed messages, or of all if none is listed. In a
    /// classic or quorum queue, those wait for a retry, and can be limited to one group.
    EndDelay(Option<GroupId>),
}

/// Preconditions for deleting a queue. All conditions that are set must hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteConditions {
    /// The queue has no consumers.
    pub unused: bool,
    pub empty: IfEmpty,
    /// The queue has been idle for longer than `x-expires`.
    pub expired: bool,
}

/// Whether a queue must be empty for its deletion. The first two variants encode like a `bool`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum IfEmpty {
    #[default]
    No,
    Yes,
    /// It may have this many unsettled messages, which the deleting connection has fetched. Needs
    /// cluster version 2.
    ExceptFetched(u64),
}

impl IfEmpty {
    /// The number of unsettled messages that the queue may have; `None` if it need not be empty.
    pub fn tolerance(self) -> Option<u64> {
        match self {
            Self::No => None,
            Self::Yes => Some(0),
            Self::ExceptFetched(count) => Some(count),
        }
    }
}

impl DeleteConditions {
    /// For auto-delete. Guards against a consumer that subscribed after the deletion was requested.
    pub const UNUSED: Self = Self { unused: true, empty: IfEmpty::No, expired: false };
    /// For queue expiry. Guards against any use after the deletion was requested.
    pub const EXPIRED: Self = Self { unused: true, empty: IfEmpty::No, expired: true };
}

/// The result of [`QueueCommand::Delete`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeleteResult {
    /// The queue has stopped, and has dropped this number of ready messages. It asks for its own
    /// removal from the metadata.
    Deleted(u64),
    InUse,
    NotEmpty,
}

/// The counts reported in `queue.declare-ok`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueCounts {
    pub ready: u64,
    pub consumers: u64,
    /// Whether consumers remove what the queue receives; see [`Queue::is_draining`].
    ///
    /// [`Queue::is_draining`]: queue_core::queue::Queue::is_draining
    pub is_draining: bool,
    /// Whether dead letters wait to be routed or confirmed. A purge or deletion could drop them.
    pub is_forwarding: bool,
}
