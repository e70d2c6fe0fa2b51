//! Requests from a session to the broker, and the broker's replies and events.
//!
//! The driver pulls one [`Request`] at a time from the session and performs it. If the request has
//! a reply, the driver passes that to the session before pulling the next. Such a request is
//! therefore never reordered with any other request of its connection.

use amq_protocol::types::FieldTable;
use model::cancel::CancelReason;
use model::discards::DiscardReason;
use model::flow::{FlowCause, FlowReason};
use model::id::{ConsumerId, QueueId, Seq};
use model::job::Note;
use model::message::Message;
use model::mqtt::TopicCursor;
use model::time::Millis;
use serde::{Deserialize, Serialize};

use crate::mqtt::{CloseSession, OpenSession, StoredSession};

/// How the name starts of the queue that a STOMP subscription binds to an exchange.
pub const STOMP_SUBSCRIPTION_PREFIX: &str = "stomp-subscription-";
/// The same for a link of AMQP 1.0.
pub const LINK_SUBSCRIPTION_PREFIX: &str = "amqp-subscription-";

/// A channel number, 1 to the negotiated maximum.
pub type ChannelId = u16;

/// An operation that a session requests from the broker.
///
/// A request that [expects a reply](Request::expects_reply) is followed by exactly one call of
/// `Session::on_reply`. Names are as the client sent them, except that line breaks are removed and
/// an empty queue name that refers to the channel's last declared queue is resolved.
#[derive(Debug)]
pub enum Request {
    /// SASL response. Answered by [`Reply::Authenticated`] or an error.
    Authenticate {
        /// The credentials, for one of the mechanisms that were offered.
        mechanism: SaslCredentials,
        /// `client_properties` of `start-ok`, to be shown by the management API.
        client_properties: FieldTable,
        /// The virtual host, if authentication backends are to know it.
        vhost: Option<String>,
    },
    /// Describes a client that sends its properties after the login. Precedes `Open`. No reply.
    Identify { protocol: &'static str, client_properties: FieldTable },
    /// `connection.open`. Answered by [`Reply::Done`] or an error.
    Open { vhost: String },
    /// `connection.update-secret` renews credentials. Answered by [`Reply::Done`] or an error.
    UpdateSecret { secret: Vec<u8> },
    /// `channel.open`. Answered by [`Reply::Done`] or a connection error (per-user limits).
    ChannelOpen { channel: ChannelId },
    /// The channel has closed, for any reason. Its consumers are cancelled. In-flight deliveries
    /// that are not in `unsettled` are requeued as if they had never been delivered. Late confirms
    /// for the channel are ignored. No reply.
    ChannelClosed {
        channel: ChannelId,
        /// Consumers that were still subscribed.
        consumers: Vec<(ConsumerId, QueueId)>,
        /// Messages to requeue, in order.
        unsettled: Vec<Unsettled>,
    },
    /// Answered by [`Reply::Done`] or an error.
    ExchangeDeclare(ExchangeDeclare),
    /// Answered by [`Reply::Done`] or an error.
    ExchangeDelete {
        channel: ChannelId,
        exchange: String,
        /// Refuse if the exchange is the source of a binding.
        if_unused: bool,
    },
    /// `queue.bind`, `exchange.bind`. Answered by [`Reply::Done`] or an error.
    Bind(Binding),
    /// `queue.unbind`, `exchange.unbind`. Answered by [`Reply::Done`] or an error.
    Unbind(Binding),
    /// Answered by [`Reply::QueueDeclared`] or an error.
    QueueDeclare(QueueDeclare),
    /// Like `QueueDeclare`, but answered by [`Reply::Queue`].
    InspectQueue(QueueDeclare),
    /// Finds the bindings that equal this one but for their arguments. Answered by [`Reply::Bindings`] or
    /// an error.
    ListBindings(Binding),
    /// Checks that messages may be published to an exchange, and that a queue exists. Answered by
    /// [`Reply::Done`] or an error.
    CheckTarget { exchange: String, queue: Option<String> },
    /// Answered by [`Reply::Count`] or an error.
    QueuePurge { channel: ChannelId, queue: String },
    /// Answered by [`Reply::Count`] or an error.
    QueueDelete {
        channel: ChannelId,
        queue: String,
        /// Refuse if the queue has consumers.
        if_unused: bool,
        /// Refuse if the queue has ready messages.
        if_empty: bool,
    },
    /// Answered by [`Reply::Consuming`], [`Reply::Linked`] or an error.
    Consume(Consume),
    /// Cancels a consumer; its deliveries stay unsettled. Answered by [`Reply::Done`], after which
    /// the consumer gets no more deliveries.
    Cancel { channel: ChannelId, consumer: ConsumerId, queue: QueueId },
    /// Answered by [`Reply::Get`] or an error.
    Get {
        channel: ChannelId,
        queue: String,
        /// Settle the message when it is sent.
        no_ack: bool,
        /// The largest message to return; see [`Reply::TooLarge`].
        max_bytes: u64,
    },
    /// Publishes a message. No reply: `ClientSession::publish` returns a refusal synchronously,
    /// which closes the channel or the connection.
    Publish(Publish),
    /// Settles messages delivered to this session. No reply.
    Settle {
        channel: ChannelId,
        /// The messages, in the order of their delivery tags.
        unsettled: Vec<Unsettled>,
        outcome: Outcome,
    },
    /// Checks that the queue of a delivery accepts the commands of workers, and passes `note` to it.
    /// Answered by [`Reply::Done`] or an error.
    Note { delivery: Unsettled, note: Option<Note> },
    /// `tx.commit`: all publishes, then all settlements. Answered by [`Reply::Done`] once they are
    /// durable in every queue, or by an error.
    Commit {
        channel: ChannelId,
        /// In the order in which the client sent them.
        publishes: Vec<Publish>,
        /// In the order in which the client sent them.
        settlements: Vec<(Vec<Unsettled>, Outcome)>,
    },
    /// Removes a timed-out consumer from its queue after the session has cancelled it. No reply.
    ConsumerEnded { consumer: ConsumerId, queue: QueueId },
    /// Switches an existing consumer to [`Flow::Granted`] because a global prefetch count was set
    /// on its channel. No reply.
    RequireGrants { consumer: ConsumerId, queue: QueueId },
    /// Allows `count` more deliveries to a consumer with [`Flow::Granted`] or [`Flow::Link`]. No reply.
    Grant {
        consumer: ConsumerId,
        queue: QueueId,
        /// The queue returns unused slots with [`Event::GrantUnused`].
        count: u32,
    },
    /// Asks for the unused grants of a consumer with [`Flow::Link`]. With `drain`, the queue first uses
    /// them for its available messages. No reply.
    Reclaim { consumer: ConsumerId, queue: QueueId, drain: bool },
    /// The client sent `connection.close`. The broker must delete the connection's exclusive queues
    /// before replying with [`Reply::Done`], which triggers `close-ok`.
    Closing,
    /// Answered by [`Reply::Session`] or an error.
    OpenSession(Box<OpenSession>),
    /// Replaces the will of an earlier connection with that of this one, which is about to be
    /// accepted. Answered by [`Reply::Done`] or an error.
    AcceptSession,
    /// Stores a [`CloseSession::state`] in case the connection cannot leave one. Answered by
    /// [`Reply::Done`] or an error.
    SaveSession(bytes::Bytes),
    /// Takes effect when the connection has closed. No reply.
    CloseSession(CloseSession),
    /// Reads retained messages. Answered by [`Reply::Retained`] or an error.
    ReadRetained {
        channel: ChannelId,
        cursor: TopicCursor,
        /// Their maximum total size; see [`Reply::TooLarge`].
        max_bytes: u64,
    },
    /// Asks whether an MQTT client may receive a message of `queue` whose topic matches none of its
    /// filters. Answered by [`Reply::Checked`] or an error.
    CheckDelivery { queue: QueueId, message: Message },
    /// Records that the session has not sent a message, but does not settle it. `queue` is `None`
    /// for a retained message. No reply.
    Discard { queue: Option<QueueId>, message: Message, reason: DiscardReason },
}

impl Request {
    /// Whether the session waits for a [`Reply`] before it continues.
    #[inline]
    pub fn expects_reply(&self) -> bool {
        !matches!(
            self,
            Self::Publish(_)
                | Self::Settle { .. }
                | Self::RequireGrants { .. }
                | Self::Grant { .. }
                | Self::Reclaim { .. }
                | Self::Identify { .. }
                | Self::ConsumerEnded { .. }
                | Self::ChannelClosed { .. }
                | Self::CloseSession(_)
                | Self::Discard { .. }
        )
    }
}

/// The decoded SASL response of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SaslCredentials {
    /// `PLAIN` or `AMQPLAIN`.
    Password {
        /// The mechanism's name, for the error text.
        name: &'static str,
        user: String,
        password: Vec<u8>,
    },
    /// `EXTERNAL`: the user comes from the client certificate that the server verified.
    External,
    /// `ANONYMOUS`: logs in as the configured anonymous user.
    Anonymous,
}

impl SaslCredentials {
    /// The name of the mechanism.
    pub fn mechanism(&self) -> &'static str {
        match self {
            Self::Password { name, .. } => name,
            Self::External => "EXTERNAL",
            Self::Anonymous => "ANONYMOUS",
        }
    }
}

/// `exchange.declare`.
#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "these are the flags of the method")]
pub struct ExchangeDeclare {
    pub channel: ChannelId,
    pub exchange: String,
    /// The exchange type, such as `topic`.
    pub kind: String,
    /// Only check that the exchange exists.
    pub passive: bool,
    /// Survives a restart.
    pub durable: bool,
    /// Delete the exchange when its last binding is removed.
    pub auto_delete: bool,
    /// Refuse direct publishes from clients.
    pub internal: bool,
    /// Such as `alternate-exchange`.
    pub arguments: FieldTable,
}

/// `queue.declare`.
#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "these are the flags of the method")]
pub struct QueueDeclare {
    pub channel: ChannelId,
    /// If empty, the broker generates a name.
    pub queue: String,
    /// Only check that the queue exists.
    pub passive: bool,
    /// Survives a restart.
    pub durable: bool,
    /// Belongs to this connection.
    pub exclusive: bool,
    /// Delete the queue when its last consumer is cancelled.
    pub auto_delete: bool,
    /// Such as `x-message-ttl`.
    pub arguments: FieldTable,
}

/// `queue.bind`, `queue.unbind`, `exchange.bind`, `exchange.unbind`.
#[derive(Debug, Clone)]
pub struct Binding {
    pub channel: ChannelId,
    /// The source exchange.
    pub source: String,
    /// The destination queue or exchange.
    pub destination: String,
    /// Whether the destination is a queue.
    pub to_queue: bool,
    /// The binding key.
    pub routing_key: String,
    /// Such as `x-match`.
    pub arguments: FieldTable,
}

/// `basic.consume`. The session has already checked that the tag is not in use.
#[derive(Debug, Clone)]
pub struct Consume {
    pub channel: ChannelId,
    pub queue: String,
    /// The consumer tag. Never empty: the session generates a tag if the client sent none.
    pub tag: String,
    /// Messages are settled when they are sent.
    pub no_ack: bool,
    /// The only consumer of its queue.
    pub exclusive: bool,
    /// Such as `x-priority`.
    pub arguments: FieldTable,
    pub flow: Flow,
}

/// The flow control mode that limits a consumer's unsettled deliveries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Flow {
    /// A per-consumer prefetch count (`basic.qos` with `global=false`). 0 means unlimited,
    /// or 2,000 for a quorum queue.
    Prefetch(u16),
    /// Each delivery needs a grant from the session (`basic.qos` with `global=true`).
    Granted,
    /// Each delivery needs a grant, which the queue keeps until [`Request::Reclaim`]. The session settles
    /// every delivery, also with `no_ack`. From cluster version 2.
    Link,
}

impl Flow {
    /// The per-consumer prefetch count, or 0 if there is none.
    pub fn prefetch(self) -> u16 {
        if let Self::Prefetch(count) = self { count } else { 0 }
    }
}

/// `basic.publish` with its content.
#[derive(Debug, Clone)]
pub struct Publish {
    pub channel: ChannelId,
    /// The confirm number, if the channel is in confirm mode. Never reused for a channel number of
    /// this connection, even after the channel is reopened.
    pub confirm: Option<u64>,
    /// Return the message if it is unroutable.
    pub mandatory: bool,
    pub message: Message,
    pub options: Option<Box<PublishOptions>>,
}

impl Publish {
    /// See [`PublishOptions::retain`].
    #[inline]
    pub fn is_retained(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.retain)
    }

    /// See [`PublishOptions::is_scheduled`].
    #[inline]
    pub fn is_scheduled(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.is_scheduled)
    }

    /// Whether the publish deletes the retained message of its topic.
    pub fn deletes_retained(&self) -> bool {
        self.is_retained() && self.message.body().is_empty()
    }
}

/// Options of other protocols that `basic.publish` lacks.
#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the options are independent")]
pub struct PublishOptions {
    /// Refuse with 404 if the routing key names no queue, and nack if the queue has just been deleted.
    pub requires_queue: bool,
    /// Nack if the queue is full, whatever its overflow mode. Only for a link that names its queue.
    pub needs_room: bool,
    /// Refuse with 406 if no queue would get the message.
    pub requires_route: bool,
    /// Also store the message as the retained message of its topic; an empty body deletes that.
    /// Needs `ClientSession::authorize_and_publish`.
    pub retain: bool,
    /// Route the message only after its `x-delay`, whatever the type of its exchange.
    pub is_scheduled: bool,
    /// See [`model::mqtt::alternative_keys`]. They select only the queues of MQTT subscriptions.
    pub alternative_keys: Vec<String>,
}

/// Identifies a message that was delivered but not yet settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unsettled {
    pub queue: QueueId,
    pub seq: Seq,
    /// `None` for `basic.get`.
    pub consumer: Option<ConsumerId>,
}

/// How a message is settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Acknowledged (`basic.ack`).
    Accept,
    /// Requeued without counting a failed delivery (`basic.recover`, or the broker's own requeue).
    Return,
    /// Requeued and counted as a failed delivery (`basic.reject` with requeue).
    Retry,
    /// Dropped or dead-lettered (`basic.nack` and `basic.reject` without requeue).
    Discard,
    /// Requeued by `basic.nack`. Counts as a failed delivery if the queue's retries have a multiplier.
    Nack,
    /// Requeued after the given time, or else the back-off of the queue. Needs a [`Request::Note`].
    Reschedule { is_failure: bool, delay_ms: Option<u32> },
    /// Dead-lettered, parked or set aside. Needs a [`Request::Note`].
    GiveUp,
}

/// A queue's request to send deliveries beyond a consumer's base credit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CreditRequest {
    pub channel: ChannelId,
    pub consumer: ConsumerId,
    pub queue: QueueId,
    /// The sequence number of the last delivery.
    pub last: Seq,
    /// The total size of the deliveries.
    pub bytes: u64,
}

/// The broker's reply to a [`Request`].
#[derive(Debug)]
pub enum Reply {
    Done,
    /// The next message has this size, which exceeds `max_bytes` of the request, and stays
    /// in its queue. The driver reserves memory and retries.
    TooLarge(u64),
    Authenticated {
        user: String,
    },
    /// The queue exists.
    QueueDeclared {
        queue: String,
        /// Ready messages.
        messages: u32,
        consumers: u32,
    },
    /// Messages purged or deleted.
    Count(u32),
    /// The consumer is registered; deliveries follow.
    Consuming {
        consumer: ConsumerId,
        queue: QueueId,
        /// The acknowledgement timeout, which the session enforces after `basic.cancel`.
        timeout: Option<Millis>,
    },
    /// Like `Consuming`, for [`Flow::Link`].
    Linked {
        consumer: ConsumerId,
        queue: QueueId,
        source: LinkSource,
    },
    /// The driver gives back the publishes of a commit that must wait, if the session parks publishes.
    Held(Vec<Publish>),
    Queue(Box<QueueDetails>),
    /// The arguments of each binding.
    Bindings(Vec<FieldTable>),
    /// `basic.get`: a message, or `None` if the queue is empty.
    Get(Option<FetchedMessage>),
    Session(Box<StoredSession>),
    Retained {
        messages: Vec<Message>,
        /// Where to continue; `None` after the last message.
        next: Option<TopicCursor>,
    },
    /// Whether the message may be sent, or why it must be discarded.
    Checked(Result<(), DiscardReason>),
    Refused(Error),
}

/// What a consumer with [`Flow::Link`] reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkSource {
    Queue,
    /// A delivery that is returned does not come again.
    Stream,
    /// The direct replies to this name. They need no grants, and cannot be returned.
    Replies(String),
}

/// A queue, its nodes and its counts.
#[derive(Debug)]
pub struct QueueDetails {
    pub declaration: QueueDeclare,
    /// Whether the request has created it.
    pub is_new: bool,
    pub kind: &'static str,
    pub leader: Option<String>,
    pub replicas: Vec<String>,
    /// Ready messages.
    pub messages: u32,
    pub consumers: u32,
}

/// The result of a successful `basic.get`.
#[derive(Debug)]
pub struct FetchedMessage {
    pub delivery: Delivery,
    /// How many messages remain ready.
    pub remaining: u32,
    /// The channel is closed if the message stays unacknowledged this long.
    pub timeout: Option<Millis>,
}

/// A message to deliver to the client.
#[derive(Debug, Clone)]
pub struct Delivery {
    pub channel: ChannelId,
    /// `None` for `basic.get`.
    pub consumer: Option<ConsumerId>,
    pub queue: QueueId,
    pub seq: Seq,
    /// Whether the message was delivered before.
    pub redelivered: bool,
    pub message: Message,
}

/// An asynchronous notification from the broker to a session.
#[derive(Debug)]
pub enum Event {
    /// A message for a consumer.
    Deliver(Delivery),
    /// An unroutable mandatory message. Precedes the confirm of that message.
    Returned {
        channel: ChannelId,
        /// 312 `NO_ROUTE` or 313 `NO_CONSUMERS`.
        reply_code: u16,
        reply_text: &'static str,
        message: Message,
    },
    /// The broker has accepted a publish. Confirms and nacks may arrive in any order; the session
    /// coalesces them.
    Confirmed {
        channel: ChannelId,
        /// The confirm number.
        number: u64,
    },
    /// The broker has refused a publish, or does not know whether it was stored.
    Nacked { channel: ChannelId, number: u64, cause: FlowCause },
    /// Confirms a publish that reached no queue. As in RabbitMQ, it gets a `basic.ack` of its own,
    /// in order with any `basic.return`.
    ConfirmedUnrouted {
        channel: ChannelId,
        /// The confirm number.
        number: u64,
    },
    /// The broker cancelled the consumer.
    ConsumerCancelled { channel: ChannelId, consumer: ConsumerId, reason: CancelReason },
    /// The consumer may no longer read its queue. Until [`Self::ConsumerCancelled`] follows, the
    /// session requeues deliveries that need an acknowledgement instead of sending them.
    ConsumerRevoked { channel: ChannelId, consumer: ConsumerId },
    /// The consumer exceeded its acknowledgement timeout and its messages were requeued. The
    /// session cancels the consumer if the client supports `consumer_cancel_notify`, and closes the
    /// channel otherwise.
    ConsumerTimedOut {
        channel: ChannelId,
        consumer: ConsumerId,
        /// The channel error for clients without `consumer_cancel_notify`.
        error: Error,
    },
    /// A queue has messages for a consumer with [`Flow::Granted`] that has no grant left.
    Demand { channel: ChannelId, consumer: ConsumerId },
    /// Handled by the driver, which responds with `ClientSession::grant_credit`.
    CreditRequest(CreditRequest),
    /// The queue returned granted slots that it could not use.
    GrantUnused { channel: ChannelId, consumer: ConsumerId, count: u32 },
    /// Whether a consumer with [`Flow::Link`] is its queue's single active consumer. May be repeated.
    Activity { channel: ChannelId, consumer: ConsumerId, is_active: bool },
    /// The connection may publish nothing, so its next publish is not read.
    Blocked(FlowReason),
    /// The reason for [`Event::Blocked`] has ended.
    Unblocked,
    /// The broker closes a channel (permission revoked).
    CloseChannel { channel: ChannelId, error: Error },
    /// The broker closes the connection (operator, shutdown).
    Close(Error),
}

impl Event {
    /// The number of the publish that the event answers, if any, and the cause of a nack.
    pub fn confirm(&self) -> Option<(u64, Option<&FlowCause>)> {
        match *self {
            Self::Confirmed { number, .. } | Self::ConfirmedUnrouted { number, .. } => {
                Some((number, None))
            }
            Self::Nacked { number, ref cause, .. } => Some((number, Some(cause))),
            _ => None,
        }
    }

    /// The consumer that the event ends, if any, and why.
    pub fn cancellation(&self) -> Option<(ChannelId, ConsumerId, CancelReason)> {
        match *self {
            Self::ConsumerCancelled { channel, consumer, reason } => {
                Some((channel, consumer, reason))
            }
            Self::ConsumerTimedOut { channel, consumer, .. } => {
                Some((channel, consumer, CancelReason::Timeout))
            }
            _ => None,
        }
    }
}

/// An AMQP error to send to the client.
pub type Error = model::refusal::Refusal;

/// Deliveries to one consumer that have been written to the socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WrittenDeliveries {
    pub consumer: ConsumerId,
    pub queue: QueueId,
    pub count: u32,
    /// Total size of the message bodies.
    pub bytes: u64,
}

/// An error and the class and method IDs of its cause; `(0, 0)` if no method caused it.
#[derive(Debug)]
pub struct MethodFailure {
    /// The channel; 0 is the connection itself.
    pub channel: ChannelId,
    pub ids: (u16, u16),
    pub error: Error,
}

impl MethodFailure {
    /// The name of the method that caused a channel error; `None` if the broker initiated it.
    pub fn method_name(&self) -> Option<&'static str> {
        Some(match self.ids {
            (40, 10) => "exchange.declare",
            (40, 20) => "exchange.delete",
            (40, 30) => "exchange.bind",
            (40, 40) => "exchange.unbind",
            (50, 10) => "queue.declare",
            (50, 20) => "queue.bind",
            (50, 30) => "queue.purge",
            (50, 40) => "queue.delete",
            (50, 50) => "queue.unbind",
            (60, 20) => "basic.consume",
            (60, 40) => "basic.publish",
            (60, 70) => "basic.get",
            (60, 80) => "basic.ack",
            (60, 90) => "basic.reject",
            (60, 120) => "basic.nack",
            (85, 10) => "confirm.select",
            (90, 10) => "tx.select",
            (90, 20) => "tx.commit",
            (90, 30) => "tx.rollback",
            _ => return None,
        })
    }
}

/// The result of a publish that waits for its confirm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PublishOutcome {
    /// At least one queue accepted the message, durably if it is persistent.
    Routed,
    /// The message was not routed to any queue.
    Unroutable,
    /// A full queue with `reject-publish` refused the message (`basic.nack`).
    Rejected(FlowCause),
    /// The confirm did not arrive in time.
    TimedOut,
    /// The message was not published, because it would have to wait for memory or disk space.
    Blocked(FlowCause),
}
