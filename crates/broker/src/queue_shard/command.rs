//! The commands that a shard accepts, and their results.

use std::sync::Arc;

use bytes::Bytes;
use client_api::request::{ChannelId, Flow, Outcome, Unsettled};
use model::id::{ConnectionId, ConsumerId, NodeId, QueueId, Seq, StreamId};
use model::message::Message;
use model::sequencing::NodeBoot;
use model::time::Millis;
use queue_core::command::Detach;
use tokio::sync::oneshot;

use crate::journal_pair::initial_sync::MessageScan;
use crate::queue_quorum::body_fetch::FetchedBody;
use crate::queue_quorum::queue::RaftEvent;
use crate::queue_quorum::replica::peek::PeekRequest;
use crate::queue_rpc::client::Leader;
use crate::queue_rpc::response::QueueResponse;
use crate::queue_shard::connection_handle::{ConnectionHandle, FanoutConfirm};
use crate::queue_shard::credit::StandingCredit;
use crate::queue_shard::forwarder::{ForwardReceipt, ForwardResult};
use crate::queue_shard::spec::QueueSpec;
use crate::queue_shard::view::{QueueView, ShardView};

/// Commands posted together, which the shard applies in order.
#[derive(Debug)]
pub(crate) struct Batch {
    /// The sending connection, if any. Receives the confirms for [`ConfirmTarget::Confirm`].
    pub(crate) connection: Option<Arc<ConnectionHandle>>,
    /// Size of the publishes, charged to the connection's in-flight bytes until they complete.
    pub(crate) bytes: usize,
    pub(crate) commands: Vec<Command>,
}

impl Batch {
    /// Creates a batch of one command, without a connection or in-flight accounting.
    pub(crate) fn single(command: Command) -> Self {
        Self { connection: None, bytes: 0, commands: vec![command] }
    }
}

/// A request or notification for a shard.
#[derive(Debug)]
pub(crate) enum Command {
    /// Enqueues a message.
    Publish(Enqueue),
    /// Settles messages of one queue, listed in delivery order.
    Settle { queue: QueueId, unsettled: Vec<Unsettled>, outcome: Settlement },
    /// Deliveries to a consumer have been written to its socket.
    Sent { queue: QueueId, consumer: ConsumerId, messages: u32, bytes: u64 },
    /// Puts a consumer under a channel-wide prefetch limit, so that its deliveries require grants.
    Limit { queue: QueueId, consumer: ConsumerId },
    /// Grants a consumer `count` slots of the channel-wide prefetch limit.
    Grant { queue: QueueId, consumer: ConsumerId, count: u32 },
    /// A consumer's connection has reserved memory for its deliveries up to `last`.
    Credit { queue: QueueId, consumer: ConsumerId, last: Seq },
    /// Channels of a connection have closed: removes their consumers and requeues their messages.
    Detach { queue: QueueId, connection: ConnectionId, detach: Box<Detach> },
    /// A connection ended without detaching: removes its consumers and requeues its messages. Sent
    /// to every shard.
    ConnectionAborted { connection: ConnectionId },
    /// `basic.consume`.
    Consume(Box<Consume>),
    /// `basic.cancel`. The reply is `true` if the caller must now auto-delete the queue.
    Cancel { queue: QueueId, consumer: ConsumerId, reply_tx: oneshot::Sender<bool> },
    /// `basic.get`.
    Get {
        queue: QueueId,
        connection: ConnectionId,
        no_ack: bool,
        max_bytes: u64,
        reply_tx: oneshot::Sender<GetResult>,
    },
    /// `queue.purge`. Replies with the number of messages removed, or `None` if the queue does not
    /// exist.
    Purge { queue: QueueId, reply_tx: oneshot::Sender<Option<u64>> },
    /// Creates a newly declared queue.
    Create(Box<QueueSpec>),
    /// Opens a cluster queue that was declared before this boot.
    Open(Box<QueueSpec>),
    /// Applies an updated spec, for example after a policy change.
    Configure(Box<QueueSpec>),
    /// Stops the queue if the conditions hold. The caller then deletes the metadata record.
    Delete { queue: QueueId, conditions: DeleteConditions, reply_tx: oneshot::Sender<DeleteResult> },
    /// Drops a cluster queue whose metadata record was deleted. Local classic queues use `Delete`.
    Remove { queue: QueueId },
    /// Resets the idle timer after a redeclaration.
    Touch { queue: QueueId },
    /// Requests the counts for `declare-ok`.
    Count { queue: QueueId, reply_tx: oneshot::Sender<Option<QueueCounts>> },
    /// A journal read for a classic queue has completed. `None` marks an unreadable body.
    BodiesRead { queue: QueueId, bodies: Vec<(Seq, Option<Bytes>)> },
    /// A journal read for a quorum queue has completed. With `compact`, the bodies are to be
    /// rewritten as separate records.
    ReplicaBodiesRead {
        queue: QueueId,
        stream: StreamId,
        bodies: Vec<(Seq, Option<Message>)>,
        compact: bool,
    },
    /// The leader of a quorum queue requests bodies from the local replica.
    ServeBodies { queue: QueueId, to: NodeId, seqs: Vec<Seq> },
    /// Another replica's response to `ServeBodies`.
    BodiesFetched { queue: QueueId, from: NodeId, bodies: Vec<(Seq, FetchedBody)> },
    /// Input from the Raft host for the local replica identified by `stream`.
    Raft { queue: QueueId, stream: StreamId, input: RaftEvent },
    /// Encoded commands from another node for a queue that this node leads or hosts.
    RemoteCommands { queue: QueueId, batch: Bytes },
    /// A response from the leader or home node of a queue.
    Response(Box<QueueResponse>),
    /// A node has announced that it leads a quorum queue.
    LeaderAnnounced { queue: QueueId, leader: Leader },
    /// A node has connected. Sent to every shard.
    NodeUp { node: NodeBoot },
    /// A node has disconnected, so the queues that it led have no leader. Sent to every shard.
    NodeLost { node: NodeId },
    /// A node has been disconnected long enough for its consumers to be removed. Sent to every
    /// shard.
    NodeExpired { node: NodeId },
    /// The result of forwarding a dead letter of `queue` to one target.
    DeadLettered { queue: QueueId, result: ForwardResult },
    /// Creates a queue in a locally active paired journal, unless the queue exists.
    EnsurePaired(Box<QueueSpec>),
    /// Lists a queue's stored messages starting at `from`. Runs at the end of the batch.
    Scan { queue: QueueId, from: Seq, max_records: usize, callback: ScanCallback },
    /// Inspects one message of a quorum queue that this node leads.
    Peek { queue: QueueId, peek: PeekRequest },
    /// Requests the statistics of one queue.
    View { queue: QueueId, reply_tx: oneshot::Sender<Option<QueueView>> },
    /// Requests the statistics of all queues, optionally including queues led by other nodes.
    ViewAll { include_followers: bool, reply_tx: oneshot::Sender<ShardView> },
    /// Stops the shard after the current batch; submitted journal writes are unaffected. Replies
    /// with the highest sequence number that each durable classic queue may have delivered.
    Stop { reply_tx: oneshot::Sender<Vec<(QueueId, Seq)>> },
}

/// Receives the result of [`Command::Scan`]. Runs on the shard task, before the next batch.
pub(crate) struct ScanCallback(pub(crate) Box<dyn FnOnce(MessageScan) + Send>);

impl std::fmt::Debug for ScanCallback {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ScanCallback")
    }
}

impl Command {
    /// The target queue, or `None` for a shard-wide command.
    pub(crate) fn queue(&self) -> Option<QueueId> {
        match self {
            Self::Publish(enqueue) => Some(enqueue.queue),
            Self::Consume(consume) => Some(consume.queue),
            Self::Create(spec)
            | Self::Open(spec)
            | Self::EnsurePaired(spec)
            | Self::Configure(spec) => Some(spec.id),
            Self::Response(response) => Some(response.queue),
            Self::Settle { queue, .. }
            | Self::Sent { queue, .. }
            | Self::Limit { queue, .. }
            | Self::Grant { queue, .. }
            | Self::Credit { queue, .. }
            | Self::Detach { queue, .. }
            | Self::Cancel { queue, .. }
            | Self::Get { queue, .. }
            | Self::Purge { queue, .. }
            | Self::Delete { queue, .. }
            | Self::Remove { queue }
            | Self::Touch { queue }
            | Self::Count { queue, .. }
            | Self::BodiesRead { queue, .. }
            | Self::ReplicaBodiesRead { queue, .. }
            | Self::ServeBodies { queue, .. }
            | Self::BodiesFetched { queue, .. }
            | Self::Raft { queue, .. }
            | Self::RemoteCommands { queue, .. }
            | Self::LeaderAnnounced { queue, .. }
            | Self::Scan { queue, .. }
            | Self::DeadLettered { queue, .. }
            | Self::Peek { queue, .. }
            | Self::View { queue, .. } => Some(*queue),
            Self::ConnectionAborted { .. }
            | Self::NodeUp { .. }
            | Self::NodeLost { .. }
            | Self::NodeExpired { .. }
            | Self::ViewAll { .. }
            | Self::Stop { .. } => None,
        }
    }
}

/// Sends a reply, ignoring a dropped receiver.
pub(crate) fn send_reply<T>(reply_tx: oneshot::Sender<T>, value: T) {
    let _unsent = reply_tx.send(value);
}

/// A request to add a message to one queue.
#[derive(Debug)]
pub(crate) struct Enqueue {
    pub(crate) queue: QueueId,
    pub(crate) content: Content,
    /// `delivery_mode` 2.
    pub(crate) persistent: bool,
    pub(crate) priority: Option<u8>,
    /// From the `expiration` property.
    pub(crate) ttl: Option<Millis>,
    pub(crate) confirm_target: ConfirmTarget,
}

impl Enqueue {
    pub(crate) fn is_dead_letter(&self) -> bool {
        matches!(self.confirm_target, ConfirmTarget::DeadLetter(_))
    }

    /// Bytes charged to the connection's in-flight limit.
    pub(crate) fn in_flight_bytes(&self) -> usize {
        self.content.message().encoded_len() + Self::OVERHEAD
    }

    /// Bytes charged per in-flight message in addition to its encoded size.
    pub(crate) const OVERHEAD: usize = 256;
}

/// A message for one queue, or shared between several queues.
#[derive(Debug, Clone)]
pub(crate) enum Content {
    Owned(Message),
    /// Stored once in the journal for all target queues.
    Shared(Arc<journal::op::SharedMessage>),
}

impl Content {
    /// Wraps a message that is routed to `count` queues.
    pub(crate) fn for_targets(message: Message, count: usize) -> Self {
        // Otherwise each queue would make its own copy to release the read buffer.
        let message = if count > 4 { super::body_cache::to_detached(&message) } else { message };
        if count > 1 {
            Self::Shared(Arc::new(journal::op::SharedMessage::new(message)))
        } else {
            Self::Owned(message)
        }
    }

    pub(crate) fn message(&self) -> &Message {
        match self {
            Content::Owned(message) => message,
            Content::Shared(shared) => shared.message(),
        }
    }
}

/// The recipient of the result of an enqueue.
#[derive(Debug)]
pub(crate) enum ConfirmTarget {
    /// No confirm was requested.
    None,
    /// The connection that posted the batch.
    Confirm { channel: ChannelId, number: u64 },
    /// A confirm that combines the results of all target queues.
    Fanout(Arc<FanoutConfirm>),
    /// The source queue of a dead letter.
    DeadLetter(Box<ForwardReceipt>),
}

/// How a delivered message is settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Settlement {
    /// The client acknowledged, rejected or requeued the message.
    Client(Outcome),
    /// The node settles on behalf of a `no_ack` client, which does not count as an ack.
    AutoAck,
    /// The channel or connection has closed.
    Lost,
}

/// A request to add a consumer to a queue.
#[derive(Debug)]
pub(crate) struct Consume {
    pub(crate) queue: QueueId,
    pub(crate) consumer: ConsumerId,
    pub(crate) connection: Arc<ConnectionHandle>,
    pub(crate) channel: ChannelId,
    pub(crate) tag: String,
    pub(crate) no_ack: bool,
    pub(crate) exclusive: bool,
    pub(crate) priority: i32,
    pub(crate) timeout: Option<Millis>,
    pub(crate) flow: Flow,
    pub(crate) credit: StandingCredit,
    pub(crate) arguments: amq_protocol_types::FieldTable,
    pub(crate) user: Arc<str>,
    pub(crate) reply_tx: oneshot::Sender<ConsumeResult>,
}

/// The result of `basic.consume`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConsumeResult {
    Subscribed,
    /// The queue has an exclusive consumer, or exclusive access was requested while it has
    /// consumers.
    ExclusiveUse,
    NoQueue,
}

/// The result of `basic.get`.
#[derive(Debug)]
pub(crate) enum GetResult {
    Message {
        seq: Seq,
        redelivered: bool,
        message: Message,
        remaining: u64,
    },
    Empty,
    /// The next message has this size, which exceeds `max_bytes`. It stays in the queue.
    TooLarge(u64),
    /// Queues with a single active consumer do not serve `basic.get`.
    SingleActive,
    NoQueue,
}

/// Preconditions for deleting a queue. All conditions that are set must hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DeleteConditions {
    /// The queue has no consumers.
    pub(crate) unused: bool,
    /// The queue is empty.
    pub(crate) empty: bool,
    /// The queue has been idle for longer than `x-expires`.
    pub(crate) expired: bool,
}

impl DeleteConditions {
    /// For auto-delete. Guards against a consumer that subscribed after the deletion was requested.
    pub(crate) const UNUSED: Self = Self { unused: true, empty: false, expired: false };
    /// For queue expiry. Guards against any use after the deletion was requested.
    pub(crate) const EXPIRED: Self = Self { unused: true, empty: false, expired: true };
}

/// The result of [`Command::Delete`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeleteResult {
    /// The queue has stopped. Contains the number of ready messages dropped.
    Deleted(u64),
    InUse,
    NotEmpty,
    NoQueue,
}

/// The counts reported in `queue.declare-ok`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct QueueCounts {
    pub(crate) ready: u64,
    pub(crate) consumers: u64,
}
