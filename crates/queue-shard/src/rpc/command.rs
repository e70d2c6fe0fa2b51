//! Queue commands and their encoding, which is used both between nodes and in the Raft log.
//!
//! ```text
//! request = term of the addressed leader u64 · batch*
//! entry   = effective version u8 · timestamp u64 · batch*
//! batch   = node u64 · boot u64 · first command number u64 · count u32 · command*
//! command = length of the rest u32 · kind u8 · fields
//! ```
//!
//! Integers are little-endian. A batch from node 0 holds *internal commands*, which the leader
//! itself adds to the log and does not number. The timestamp is the leader's clock in milliseconds,
//! so that every replica applies the entry at the same logical time.
//!
//! An empty batch states that the sender's earlier commands were acknowledged. It lets the sender
//! continue with a quorum queue that has lost those commands in a salvage or a forced shrink.

use admin_api::stream::OffsetCommand;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use client_api::request::{ChannelId, Flow, Outcome, Unsettled};
use model::DecodeError;
use model::id::{ConnectionId, ConsumerId, NodeId, QueueId, Seq};
use model::message::Message;
use model::sequencing::NodeBoot;
use model::time::{Millis, Timestamp};
use queue_core::command::{Detach, RestoredState};
use queue_core::effect::DeadLetterReason;

use crate::command::{DeleteConditions, MoveCommand, MoveStep, Settlement};
use crate::forwarder::ForwardProgress;
use crate::rpc::stream::{self, StreamProgress};
use crate::rpc::version::{self, FormatError};
use crate::settings::TypeSettings;

/// Bytes before the first batch of an entry.
pub const ENTRY_HEADER_LEN: usize = 9;

/// Bytes before the first command of a batch.
pub(crate) const BATCH_HEADER_LEN: usize = 28;
/// The sender of the leader's internal commands.
pub const LEADER_SENDER: NodeBoot = NodeBoot { node: NodeId(0), boot: 0 };

/// The size in bytes at which a batch or an entry is complete, except in a delay queue or
/// a stream.
pub const TARGET_ENTRY_BYTES: usize = 2 << 20;

/// The size in bytes at which a batch or an entry of a queue is complete. An entry with several
/// messages is less than twice as large.
///
/// Reading one message reads its whole entry, and a delay queue reads in no particular order.
/// Each reader of a stream keeps one entry in memory.
pub fn target_entry_bytes(settings: &TypeSettings) -> usize {
    match settings {
        TypeSettings::Classic(_) | TypeSettings::Quorum { .. } => TARGET_ENTRY_BYTES,
        TypeSettings::Stream(_) => 512 << 10,
        TypeSettings::Delay(_) => 32 << 10,
    }
}

/// An operation on a quorum queue or a remote classic queue.
#[derive(Debug, Clone)]
pub enum QueueCommand {
    /// Enqueues a message.
    Publish(PublishedMessage),
    /// Settles messages in the given order.
    Settle { ranges: Vec<SeqRange>, outcome: Settlement },
    /// Deliveries have reached the socket.
    Sent { consumer: ConsumerId, messages: u32, bytes: u64 },
    /// Switches a consumer to grant-based flow control.
    Limit { consumer: ConsumerId },
    /// Grants a consumer `count` more deliveries.
    Grant { consumer: ConsumerId, count: u32 },
    /// A consumer's connection has reserved memory for its deliveries up to `last`.
    Credit { consumer: ConsumerId, last: Seq },
    /// Channels of a connection have closed: removes their consumers and requeues their messages.
    Detach { connection: ConnectionId, detach: Box<Detach> },
    /// Adds a consumer.
    Consume(Box<ConsumerSpec>),
    /// Cancels a consumer, which keeps its unsettled messages.
    Cancel { consumer: ConsumerId },
    /// `basic.get`, for a message of at most `max_bytes`.
    Get { connection: ConnectionId, acks: AckMode, max_bytes: u64 },
    /// Acquires or removes messages by sequence number.
    Move(MoveCommand),
    /// Streams only: reports the activity of the sender's consumers.
    Progress(Box<StreamProgress>),
    /// Streams only: lists or changes the tracked offsets.
    Offsets(OffsetCommand),
    /// A connection ended abruptly: removes its consumers and requeues its messages.
    ConnectionLost { connection: ConnectionId },
    /// Requests the message and consumer counts.
    Count,
    /// Removes ready messages.
    Purge,
    /// The queue was redeclared, which resets its expiry timer.
    Touch,
    /// Deletes the queue if the conditions hold.
    Delete(DeleteConditions),
    /// The first command of every boot. Removes the consumers of the node's earlier boots and
    /// requeues their messages.
    Hello,
    /// Asks a new leader to resend the sender's unsettled deliveries, except for `received`, which
    /// is sorted by holder and sequence number.
    Attach { consumers: Vec<ConsumerId>, received: Vec<SeqRange> },
    /// Does nothing. Replaces an abandoned command to preserve the numbering.
    Noop,
    /// Leader only: applies new settings, which are an encoded [`TypeSettings`].
    Configure(Bytes),
    /// Leader only: advances time when a deadline is due.
    Tick,
    /// Leader only: a node has reconnected. Requeues the messages of its boots before `current`.
    NodeRestarted { current: NodeBoot },
    /// Leader only: a node's grace period has ended. Removes its consumers.
    NodeLost { node: NodeId },
    /// Leader only: records which dead letters or due messages their targets have confirmed.
    Forwarded(ForwardProgress),
    /// Leader only: upgrades the effective state machine version.
    Version(u8),
    /// Delay queues only: removes a message that is not due yet.
    CancelDelayed { seq: Seq },
    /// Placeholder for a command that could not be decoded. It consumes its number and is rejected.
    Invalid { is_publish: bool, error: DecodeError },
}

/// An inclusive range of sequence numbers with one holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SeqRange {
    /// `None` for messages fetched with [`QueueCommand::Get`].
    pub holder: Option<ConsumerId>,
    pub first: Seq,
    pub last: Seq,
}

/// How deliveries are acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckMode {
    /// The AMQP client acknowledges.
    Client,
    /// The consumer's node acknowledges on receipt, on behalf of a `no_ack` client, so that
    /// messages in transit survive a leader failure.
    Node,
    /// The queue removes the message when it delivers it.
    Untracked,
}

impl AckMode {
    /// Whether the client requested `no_ack`.
    pub fn no_ack(self) -> bool {
        self != Self::Client
    }

    fn bits(self) -> u8 {
        match self {
            Self::Client => 0,
            Self::Untracked => 1,
            Self::Node => 16,
        }
    }

    fn from_bits(bits: u8) -> Self {
        match (bits & 1 != 0, bits & 16 != 0) {
            (_, true) => Self::Node,
            (true, _) => Self::Untracked,
            _ => Self::Client,
        }
    }
}

/// A message to enqueue, with its delivery options.
#[derive(Debug, Clone)]
pub struct PublishedMessage {
    /// Whether a classic queue persists the message. Quorum queues persist all messages.
    pub persistent: bool,
    pub priority: Option<u8>,
    pub ttl: Option<Millis>,
    /// Set for a message from a backup.
    pub restored: Option<RestoredState>,
    /// A dead letter or a moved message. A classic queue that dead-letters it instead of enqueueing
    /// it does not report a refusal.
    pub is_forwarded: bool,
    /// Forwarded or shovelled from another queue. It is never dropped as a duplicate.
    pub is_moved: bool,
    pub message: Message,
}

/// A subscription. Every replica stores it, so that any of them can take over as leader.
#[derive(Debug, Clone, PartialEq)]
pub struct ConsumerSpec {
    /// The boot of the node that hosts the connection.
    pub node_boot: NodeBoot,
    pub connection: ConnectionId,
    pub channel: ChannelId,
    pub consumer: ConsumerId,
    pub tag: String,
    pub acks: AckMode,
    pub exclusive: bool,
    pub priority: i32,
    pub timeout: Option<Millis>,
    pub flow: Flow,
    /// Maximum bytes in transit to the consumer's socket.
    pub window: u32,
    /// Standing credit in bytes; 0 is unlimited.
    pub credit: u32,
    pub arguments: amq_protocol_types::FieldTable,
    pub user: String,
    /// Distinguishes the user from a later one with the same name.
    pub user_incarnation: u64,
}

/// Consecutive commands of one sender, decoded on demand.
#[derive(Debug, Clone)]
pub struct CommandBatch {
    pub sender: NodeBoot,
    /// Number of the first remaining command.
    pub first: u64,
    pub count: u32,
    rest: Bytes,
}

impl CommandBatch {
    /// Decodes the next command. Yields [`QueueCommand::Invalid`] if its fields are malformed.
    pub fn next_command(&mut self) -> Option<QueueCommand> {
        self.count = self.count.checked_sub(1)?;
        self.first += 1;
        // `read_batches` has checked the framing.
        let body = take_frame(&mut self.rest).ok()?;
        let is_publish = body.first() == Some(&kind::PUBLISH);
        let invalid = |error| QueueCommand::Invalid { is_publish, error };
        Some(QueueCommand::decode(body).unwrap_or_else(invalid))
    }
}

/// Writes an entry header with the effective `version`.
pub fn begin_entry(out: &mut BytesMut, version: u8, timestamp: Timestamp) {
    out.put_u8(version);
    out.put_u64_le(timestamp.0);
}

/// Splits an entry into its timestamp and batches.
///
/// # Errors
/// Returns an error if the entry is malformed or its version exceeds `max_version`.
pub fn read_entry(
    mut bytes: Bytes,
    max_version: u8,
) -> Result<(Timestamp, Vec<CommandBatch>), FormatError> {
    if bytes.len() < ENTRY_HEADER_LEN {
        return Err(DecodeError("truncated entry header").into());
    }
    version::check(bytes.get_u8(), max_version)?;
    let timestamp = Timestamp(bytes.get_u64_le());
    Ok((timestamp, read_batches(bytes)?))
}

/// Splits concatenated batches.
pub fn read_batches(mut bytes: Bytes) -> Result<Vec<CommandBatch>, DecodeError> {
    let mut batches = Vec::new();
    while bytes.has_remaining() {
        if bytes.len() < BATCH_HEADER_LEN {
            return Err(DecodeError("truncated batch header"));
        }
        let sender = NodeBoot { node: NodeId(bytes.get_u64_le()), boot: bytes.get_u64_le() };
        let (first, count) = (bytes.get_u64_le(), bytes.get_u32_le());
        first.checked_add(u64::from(count) + 1).ok_or(DecodeError("command number overflow"))?;
        let mut remaining = bytes.clone();
        for _ in 0..count {
            take_frame(&mut remaining)?;
        }
        let length = bytes.len() - remaining.len();
        batches.push(CommandBatch { sender, first, count, rest: bytes.split_to(length) });
    }
    Ok(batches)
}

pub fn write_batch<'a>(
    out: &mut BytesMut,
    sender: NodeBoot,
    first: u64,
    commands: impl ExactSizeIterator<Item = &'a QueueCommand>,
) {
    put_sender(out, sender);
    out.put_u64_le(first);
    put_len(out, commands.len());
    for command in commands {
        command.encode(out);
    }
}

/// Splits a request into the term that it is addressed to, and its batches.
///
/// # Errors
/// Returns an error if the term is truncated.
pub fn split_term(mut request: Bytes) -> Result<(u64, Bytes), DecodeError> {
    Ok((request.try_get_u64_le()?, request))
}

/// Validates a node's batches before they are proposed, because broken framing would invalidate the
/// other batches of the entry. Command fields are not checked.
///
/// # Errors
/// Returns an error for invalid framing, or a sender or command reserved for the leader.
pub fn check_batches(bytes: &[u8]) -> Result<(), DecodeError> {
    visit_kinds(bytes, |is_from_leader, kind| match kind {
        _ if is_from_leader => Err(DecodeError("batch sender is reserved for the leader")),
        Some(kind) if LEADER_ONLY_KINDS.contains(&kind) => Err(DecodeError("leader-only command")),
        // An unknown kind passes, so that the state machine rejects it with a reply. Dropping the
        // batch would block all later commands of its sender.
        _ => Ok(()),
    })
}

/// Whether an entry contains a publish or is malformed.
pub fn has_publish(entry: &[u8]) -> bool {
    let batches = entry.get(ENTRY_HEADER_LEN..).unwrap_or_default();
    let check = |_, kind| match kind {
        Some(kind::PUBLISH) => Err(DecodeError("found a publish")),
        _ => Ok(()),
    };
    visit_kinds(batches, check).is_err()
}

/// Calls `visit` with `None` for each batch and with the kind of each of its commands, without
/// decoding them. The first argument is whether the leader is the sender.
fn visit_kinds(
    mut bytes: &[u8],
    visit: impl Fn(bool, Option<u8>) -> Result<(), DecodeError>,
) -> Result<(), DecodeError> {
    while !bytes.is_empty() {
        let header =
            bytes.split_off(..BATCH_HEADER_LEN).ok_or(DecodeError("truncated batch header"))?;
        let is_from_leader = header[..16] == [0; 16];
        visit(is_from_leader, None)?;
        let count = u32::from_le_bytes([header[24], header[25], header[26], header[27]]);
        for _ in 0..count {
            let length = bytes.try_get_u32_le()?;
            let command =
                bytes.split_off(..length as usize).ok_or(DecodeError("truncated command"))?;
            visit(is_from_leader, Some(*command.first().ok_or(DecodeError("empty command"))?))?;
        }
    }
    Ok(())
}

/// Extracts messages from an entry by their ascending `ordinals` among its publishes.
///
/// # Errors
/// Returns an error if the entry cannot be decoded or an ordinal is out of range.
pub fn messages_at(entry: Bytes, ordinals: &[u32]) -> Result<Vec<Message>, FormatError> {
    let mut found = Vec::with_capacity(ordinals.len());
    let mut wanted = ordinals.iter().copied().peekable();
    let mut ordinal = 0;
    for mut batch in read_entry(entry, version::LATEST)?.1 {
        while batch.count > 0 && wanted.peek().is_some() {
            batch.count -= 1;
            let body = take_frame(&mut batch.rest)?;
            if body.first() != Some(&kind::PUBLISH) {
                continue;
            }
            if wanted.next_if_eq(&ordinal).is_some() {
                match QueueCommand::decode(body)? {
                    QueueCommand::Publish(publish) => found.push(publish.message),
                    _ => return Err(DecodeError("not a publish").into()),
                }
            }
            ordinal += 1;
        }
    }
    if wanted.peek().is_some() {
        return Err(DecodeError("message not found in entry").into());
    }
    Ok(found)
}

fn take_frame(bytes: &mut Bytes) -> Result<Bytes, DecodeError> {
    let frame = take_bytes(bytes)?;
    if frame.is_empty() { Err(DecodeError("empty command")) } else { Ok(frame) }
}

fn take_restored(bytes: &mut Bytes) -> Result<RestoredState, DecodeError> {
    let (delivered, delivery_count) = (bytes.try_get_u8()? != 0, bytes.try_get_u32_le()?);
    let reason = bytes.try_get_u8()?.checked_sub(1).map(|index| {
        let reason = DeadLetterReason::ALL.get(usize::from(index));
        reason.copied().ok_or(DecodeError("unknown dead-letter reason"))
    });
    Ok(RestoredState { delivered, delivery_count, dead_letter_reason: reason.transpose()? })
}

mod kind {
    pub(super) const PUBLISH: u8 = 1;
    pub(super) const SETTLE: u8 = 2;
    pub(super) const SENT: u8 = 3;
    pub(super) const GRANT: u8 = 4;
    pub(super) const DETACH: u8 = 5;
    pub(super) const CONSUME: u8 = 7;
    pub(super) const CANCEL: u8 = 8;
    pub(super) const GET: u8 = 9;
    pub(super) const PURGE: u8 = 10;
    pub(super) const DELETE: u8 = 11;
    pub(super) const HELLO: u8 = 12;
    pub(super) const CONFIGURE: u8 = 14;
    pub(super) const TICK: u8 = 15;
    pub(super) const NODE_LOST: u8 = 16;
    pub(super) const NOOP: u8 = 17;
    pub(super) const LIMIT: u8 = 18;
    pub(super) const CONNECTION_LOST: u8 = 19;
    pub(super) const COUNT: u8 = 20;
    pub(super) const NODE_RESTARTED: u8 = 21;
    pub(super) const TOUCH: u8 = 22;
    pub(super) const FORWARDED: u8 = 23;
    pub(super) const VERSION: u8 = 24;
    pub(super) const ATTACH: u8 = 25;
    pub(super) const CREDIT: u8 = 26;
    pub(super) const MOVE: u8 = 27;
    pub(super) const PROGRESS: u8 = 28;
    pub(super) const OFFSETS: u8 = 29;
    pub(super) const CANCEL_DELAYED: u8 = 30;
}

const LEADER_ONLY_KINDS: [u8; 6] = [
    kind::CONFIGURE,
    kind::TICK,
    kind::NODE_LOST,
    kind::NODE_RESTARTED,
    kind::FORWARDED,
    kind::VERSION,
];

impl QueueCommand {
    pub fn get(connection: ConnectionId, acks: AckMode, max_bytes: u64) -> Self {
        Self::Get { connection, acks, max_bytes }
    }

    pub fn configure(settings: &TypeSettings) -> Self {
        Self::Configure(model::codec::encode(settings))
    }

    /// Whether this is a publish, valid or not.
    pub fn is_publish(&self) -> bool {
        matches!(self, Self::Publish(_) | Self::Invalid { is_publish: true, .. })
    }

    /// Approximate encoded size in bytes.
    pub fn size_hint(&self) -> usize {
        match self {
            Self::Publish(publish) => publish.message.encoded_len() + 32,
            Self::Settle { ranges, .. } => 32 + ranges.len() * 24,
            Self::Attach { consumers, received } => 32 + consumers.len() * 8 + received.len() * 24,
            Self::Detach { detach, .. } => {
                32 + (detach.consumers.len() + detach.gets.len() + detach.acquired.len()) * 8
            }
            Self::Move(command) => 32 + command.seqs.len() * 8,
            Self::Progress(progress) => 32 + progress.offsets.len() * 64,
            _ => 64,
        }
    }

    /// Encodes the command with a length prefix.
    pub fn encode(&self, out: &mut BytesMut) {
        put_frame(out, |out| self.encode_body(out));
    }

    fn encode_body(&self, out: &mut BytesMut) {
        match self {
            Self::Publish(publish) => {
                let PublishedMessage {
                    persistent,
                    priority,
                    ttl,
                    restored,
                    is_forwarded,
                    is_moved,
                    message,
                } = publish;
                out.put_u8(kind::PUBLISH);
                out.put_u8(
                    u8::from(priority.is_some())
                        | (u8::from(ttl.is_some()) << 1)
                        | (u8::from(*persistent) << 2)
                        | (u8::from(restored.is_some()) << 3)
                        | (u8::from(*is_forwarded) << 4)
                        | (u8::from(*is_moved) << 5),
                );
                if let Some(priority) = priority {
                    out.put_u8(*priority);
                }
                if let Some(ttl) = ttl {
                    out.put_u64_le(ttl.0);
                }
                if let Some(state) = restored {
                    out.put_u8(state.delivered.into());
                    out.put_u32_le(state.delivery_count);
                    out.put_u8(state.dead_letter_reason.map_or(0, |reason| reason as u8 + 1));
                }
                message.encode_into(out);
            }
            Self::Settle { ranges, outcome } => {
                out.put_u8(kind::SETTLE);
                out.put_u8(match outcome {
                    Settlement::Client(Outcome::Accept) => 0,
                    Settlement::AutoAck => 8,
                    Settlement::Client(Outcome::Return) => 1,
                    Settlement::Client(Outcome::Retry) => 2,
                    Settlement::Client(Outcome::Discard) => 3,
                    Settlement::Lost => 4,
                });
                put_ranges(out, ranges);
            }
            Self::Sent { consumer, messages, bytes } => {
                put_header(out, kind::SENT, consumer.0);
                out.put_u32_le(*messages);
                out.put_u64_le(*bytes);
            }
            Self::Grant { consumer, count } => {
                put_header(out, kind::GRANT, consumer.0);
                out.put_u32_le(*count);
            }
            Self::Credit { consumer, last } => {
                put_header(out, kind::CREDIT, consumer.0);
                out.put_u64_le(last.0);
            }
            Self::Detach { connection, detach } => {
                put_header(out, kind::DETACH, connection.0);
                put_detach(out, detach);
            }
            Self::Cancel { consumer } => put_header(out, kind::CANCEL, consumer.0),
            Self::Consume(subscription) => {
                out.put_u8(kind::CONSUME);
                subscription.encode(out);
            }
            Self::Limit { consumer } => put_header(out, kind::LIMIT, consumer.0),
            Self::ConnectionLost { connection } => {
                put_header(out, kind::CONNECTION_LOST, connection.0);
            }
            Self::Get { connection, acks, max_bytes } => {
                put_header(out, kind::GET, connection.0);
                out.put_u8(acks.bits());
                out.put_u64_le(*max_bytes);
            }
            Self::Move(MoveCommand { connection, step, seqs }) => {
                put_header(out, kind::MOVE, connection.0);
                out.put_u8(match step {
                    MoveStep::Acquire => 0,
                    MoveStep::Remove => 1,
                });
                put_seqs(out, seqs);
            }
            Self::Progress(progress) => {
                out.put_u8(kind::PROGRESS);
                progress.encode(out);
            }
            Self::Offsets(command) => {
                out.put_u8(kind::OFFSETS);
                stream::put_offset_command(out, command);
            }
            Self::Count => out.put_u8(kind::COUNT),
            Self::Purge => out.put_u8(kind::PURGE),
            Self::Touch => out.put_u8(kind::TOUCH),
            Self::Delete(conditions) => {
                out.put_u8(kind::DELETE);
                let DeleteConditions { unused, empty, expired } = *conditions;
                out.put_u8(u8::from(unused) | (u8::from(empty) << 1) | (u8::from(expired) << 2));
            }
            Self::Hello => out.put_u8(kind::HELLO),
            Self::Attach { consumers, received } => {
                out.put_u8(kind::ATTACH);
                put_len(out, consumers.len());
                for consumer in consumers {
                    out.put_u64_le(consumer.0);
                }
                put_ranges(out, received);
            }
            // A kind without its fields decodes as `Invalid` again.
            Self::Invalid { is_publish: true, .. } => out.put_u8(kind::PUBLISH),
            Self::Invalid { is_publish: false, .. } => out.put_u8(kind::CONSUME),
            Self::Noop => out.put_u8(kind::NOOP),
            Self::Configure(settings) => {
                out.put_u8(kind::CONFIGURE);
                out.put_slice(settings);
            }
            Self::Tick => out.put_u8(kind::TICK),
            Self::NodeRestarted { current } => {
                out.put_u8(kind::NODE_RESTARTED);
                put_sender(out, *current);
            }
            Self::NodeLost { node } => put_header(out, kind::NODE_LOST, node.0),
            Self::Forwarded(progress) => {
                out.put_u8(kind::FORWARDED);
                model::codec::put(out, progress);
            }
            Self::CancelDelayed { seq } => put_header(out, kind::CANCEL_DELAYED, seq.0),
            Self::Version(version) => out.put_slice(&[kind::VERSION, *version]),
        }
    }

    /// Decodes a command whose length prefix has been removed.
    pub fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let kind = bytes.try_get_u8()?;
        let command = match kind {
            kind::PUBLISH => {
                let flags = bytes.try_get_u8()?;
                let priority = (flags & 1 != 0).then(|| bytes.try_get_u8()).transpose()?;
                let ttl = (flags & 2 != 0).then(|| bytes.try_get_u64_le()).transpose()?.map(Millis);
                let restored = (flags & 8 != 0).then(|| take_restored(&mut bytes)).transpose()?;
                let message = Message::decode(bytes)?;
                let persistent = flags & 4 != 0;
                return Ok(Self::Publish(PublishedMessage {
                    persistent,
                    priority,
                    ttl,
                    restored,
                    is_forwarded: flags & 16 != 0,
                    is_moved: flags & 32 != 0,
                    message,
                }));
            }
            kind::SETTLE => {
                let outcome = match bytes.try_get_u8()? {
                    0 => Settlement::Client(Outcome::Accept),
                    8 => Settlement::AutoAck,
                    1 => Settlement::Client(Outcome::Return),
                    2 => Settlement::Client(Outcome::Retry),
                    3 => Settlement::Client(Outcome::Discard),
                    4 => Settlement::Lost,
                    _ => return Err(DecodeError("unknown settlement outcome")),
                };
                Self::Settle { ranges: take_ranges(&mut bytes)?, outcome }
            }
            kind::SENT => Self::Sent {
                consumer: ConsumerId(bytes.try_get_u64_le()?),
                messages: bytes.try_get_u32_le()?,
                bytes: bytes.try_get_u64_le()?,
            },
            kind::GRANT => Self::Grant {
                consumer: ConsumerId(bytes.try_get_u64_le()?),
                count: bytes.try_get_u32_le()?,
            },
            kind::CREDIT => Self::Credit {
                consumer: ConsumerId(bytes.try_get_u64_le()?),
                last: Seq(bytes.try_get_u64_le()?),
            },
            kind::DETACH => Self::Detach {
                connection: ConnectionId(bytes.try_get_u64_le()?),
                detach: Box::new(take_detach(&mut bytes)?),
            },
            kind::CANCEL => Self::Cancel { consumer: ConsumerId(bytes.try_get_u64_le()?) },
            kind::CONSUME => Self::Consume(Box::new(ConsumerSpec::decode(&mut bytes)?)),
            kind::LIMIT => Self::Limit { consumer: ConsumerId(bytes.try_get_u64_le()?) },
            kind::CONNECTION_LOST => {
                Self::ConnectionLost { connection: ConnectionId(bytes.try_get_u64_le()?) }
            }
            kind::GET => Self::Get {
                connection: ConnectionId(bytes.try_get_u64_le()?),
                acks: AckMode::from_bits(bytes.try_get_u8()?),
                max_bytes: bytes.try_get_u64_le()?,
            },
            kind::MOVE => Self::Move(MoveCommand {
                connection: ConnectionId(bytes.try_get_u64_le()?),
                step: match bytes.try_get_u8()? {
                    0 => MoveStep::Acquire,
                    1 => MoveStep::Remove,
                    _ => return Err(DecodeError("unknown move step")),
                },
                seqs: take_seqs(&mut bytes)?,
            }),
            kind::PROGRESS => Self::Progress(Box::new(StreamProgress::decode(&mut bytes)?)),
            kind::OFFSETS => Self::Offsets(stream::take_offset_command(&mut bytes)?),
            kind::COUNT => Self::Count,
            kind::PURGE => Self::Purge,
            kind::TOUCH => Self::Touch,
            kind::DELETE => {
                let flags = bytes.try_get_u8()?;
                let has = |flag| flags & flag != 0;
                Self::Delete(DeleteConditions { unused: has(1), empty: has(2), expired: has(4) })
            }
            kind::HELLO => Self::Hello,
            kind::ATTACH => {
                let mut consumers = Vec::new();
                for _ in 0..bytes.try_get_u32_le()? {
                    consumers.push(ConsumerId(bytes.try_get_u64_le()?));
                }
                Self::Attach { consumers, received: take_ranges(&mut bytes)? }
            }
            kind::NOOP => Self::Noop,
            kind::CONFIGURE => Self::Configure(std::mem::take(&mut bytes)),
            kind::TICK => Self::Tick,
            kind::NODE_RESTARTED => Self::NodeRestarted { current: take_sender(&mut bytes)? },
            kind::NODE_LOST => Self::NodeLost { node: NodeId(bytes.try_get_u64_le()?) },
            kind::FORWARDED => Self::Forwarded(model::codec::take(&mut bytes)?),
            kind::CANCEL_DELAYED => Self::CancelDelayed { seq: Seq(bytes.try_get_u64_le()?) },
            kind::VERSION => Self::Version(bytes.try_get_u8()?),
            _ => return Err(DecodeError("unknown command kind")),
        };
        if bytes.has_remaining() {
            return Err(DecodeError("trailing bytes after command"));
        }
        Ok(command)
    }
}

impl ConsumerSpec {
    pub fn encode(&self, out: &mut BytesMut) {
        put_sender(out, self.node_boot);
        out.put_u64_le(self.connection.0);
        out.put_u16_le(self.channel);
        out.put_u64_le(self.consumer.0);
        out.put_u8(
            self.acks.bits()
                | (u8::from(self.exclusive) << 1)
                | (u8::from(self.flow == Flow::Granted) << 2)
                | (u8::from(self.timeout.is_some()) << 3),
        );
        out.put_i32_le(self.priority);
        out.put_u64_le(self.timeout.map_or(0, |timeout| timeout.0));
        out.put_u16_le(match self.flow {
            Flow::Prefetch(count) => count,
            Flow::Granted => 0,
        });
        out.put_u32_le(self.window);
        out.put_u32_le(self.credit);
        out.put_u64_le(self.user_incarnation);
        put_bytes(out, self.tag.as_bytes());
        put_bytes(out, self.user.as_bytes());
        // Skip the table's own big-endian length prefix.
        put_bytes(out, &amqp_codec::table::encode(&self.arguments)[4..]);
    }

    pub fn decode(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let node_boot = take_sender(bytes)?;
        let connection = ConnectionId(bytes.try_get_u64_le()?);
        let channel = bytes.try_get_u16_le()?;
        let consumer = ConsumerId(bytes.try_get_u64_le()?);
        let flags = bytes.try_get_u8()?;
        let priority = bytes.try_get_i32_le()?;
        let timeout = bytes.try_get_u64_le()?;
        let prefetch = bytes.try_get_u16_le()?;
        let window = bytes.try_get_u32_le()?;
        let credit = bytes.try_get_u32_le()?;
        let user_incarnation = bytes.try_get_u64_le()?;
        let (tag, user, table) = (take_string(bytes)?, take_string(bytes)?, take_bytes(bytes)?);
        let arguments = amqp_codec::table::parse(&table)
            .map_err(|_| DecodeError("invalid consumer arguments"))?;
        Ok(Self {
            node_boot,
            connection,
            channel,
            consumer,
            tag,
            acks: AckMode::from_bits(flags),
            exclusive: flags & 2 != 0,
            priority,
            timeout: (flags & 8 != 0).then_some(Millis(timeout)),
            flow: if flags & 4 != 0 { Flow::Granted } else { Flow::Prefetch(prefetch) },
            window,
            credit,
            arguments,
            user,
            user_incarnation,
        })
    }
}

/// Coalesces deliveries of one queue into ranges, preserving their order.
pub(crate) fn to_ranges(unsettled: &[Unsettled]) -> Vec<SeqRange> {
    let mut ranges: Vec<SeqRange> = Vec::new();
    for delivery in unsettled {
        push_seq(&mut ranges, delivery.consumer, delivery.seq);
    }
    ranges
}

/// Appends `seq`, extending the last range if possible.
pub(crate) fn push_seq(ranges: &mut Vec<SeqRange>, holder: Option<ConsumerId>, seq: Seq) {
    match ranges.last_mut() {
        Some(range) if range.holder == holder && range.last.next() == seq => range.last = seq,
        _ => ranges.push(SeqRange { holder, first: seq, last: seq }),
    }
}

/// Lists the deliveries in `ranges`, preserving their order.
pub fn expand_ranges(queue: QueueId, ranges: &[SeqRange]) -> Vec<Unsettled> {
    let deliveries = ranges
        .iter()
        .flat_map(|range| (range.first.0..=range.last.0).map(move |seq| (Seq(seq), range.holder)));
    deliveries.map(|(seq, consumer)| Unsettled { queue, seq, consumer }).collect()
}

pub fn put_sender(out: &mut BytesMut, sender: NodeBoot) {
    out.put_u64_le(sender.node.0);
    out.put_u64_le(sender.boot);
}

pub fn take_sender(bytes: &mut Bytes) -> Result<NodeBoot, DecodeError> {
    Ok(NodeBoot { node: NodeId(bytes.try_get_u64_le()?), boot: bytes.try_get_u64_le()? })
}

fn put_ranges(out: &mut BytesMut, ranges: &[SeqRange]) {
    for range in ranges {
        out.put_u64_le(range.holder.map_or(0, |holder| holder.0));
        out.put_u64_le(range.first.0);
        out.put_u64_le(range.last.0);
    }
}

/// Consumes the rest of `bytes`.
fn take_ranges(bytes: &mut Bytes) -> Result<Vec<SeqRange>, DecodeError> {
    let mut ranges = Vec::with_capacity(bytes.len() / 24);
    while bytes.has_remaining() {
        let holder = bytes.try_get_u64_le()?;
        ranges.push(SeqRange {
            holder: (holder != 0).then_some(ConsumerId(holder)),
            first: Seq(bytes.try_get_u64_le()?),
            last: Seq(bytes.try_get_u64_le()?),
        });
    }
    Ok(ranges)
}

pub(crate) fn put_seqs(out: &mut BytesMut, seqs: &[Seq]) {
    for seq in seqs {
        out.put_u64_le(seq.0);
    }
}

/// Consumes the rest of `bytes`.
pub(crate) fn take_seqs(bytes: &mut Bytes) -> Result<Vec<Seq>, DecodeError> {
    let mut seqs = Vec::with_capacity(bytes.len() / 8);
    while bytes.has_remaining() {
        seqs.push(Seq(bytes.try_get_u64_le()?));
    }
    Ok(seqs)
}

fn put_detach(out: &mut BytesMut, detach: &Detach) {
    out.put_u8(u8::from(detach.failed));
    put_len(out, detach.consumers.len());
    for consumer in &detach.consumers {
        out.put_u64_le(consumer.0);
    }
    model::codec::put(out, &detach.acquired);
    for seq in &detach.gets {
        out.put_u64_le(seq.0);
    }
}

/// Consumes the rest of `bytes`.
fn take_detach(bytes: &mut Bytes) -> Result<Detach, DecodeError> {
    let mut detach = Detach { failed: bytes.try_get_u8()? != 0, ..Detach::default() };
    for _ in 0..bytes.try_get_u32_le()? {
        detach.consumers.insert(ConsumerId(bytes.try_get_u64_le()?));
    }
    detach.acquired = model::codec::take(bytes)?;
    while bytes.has_remaining() {
        detach.gets.insert(Seq(bytes.try_get_u64_le()?));
    }
    Ok(detach)
}

/// Writes the kind of a command or event, and its first field.
pub(crate) fn put_header(out: &mut BytesMut, kind: u8, field: u64) {
    out.put_u8(kind);
    out.put_u64_le(field);
}

/// Writes the output of `encode` with a `u32` length prefix.
pub(crate) fn put_frame(out: &mut BytesMut, encode: impl FnOnce(&mut BytesMut)) {
    let start = out.len();
    out.put_u32_le(0);
    encode(out);
    let length = u32::try_from(out.len() - start - 4).expect("messages are below 4 GiB");
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Writes a length or count as a `u32`.
pub fn put_len(out: &mut BytesMut, len: usize) {
    out.put_u32_le(u32::try_from(len).expect("length fits in u32"));
}

/// Writes `bytes` with a `u32` length prefix.
pub fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    put_len(out, bytes.len());
    out.put_slice(bytes);
}

/// Reads the output of [`put_bytes`].
pub fn take_bytes(bytes: &mut Bytes) -> Result<Bytes, DecodeError> {
    let length = bytes.try_get_u32_le()? as usize;
    if bytes.len() < length {
        return Err(DecodeError("truncated byte string"));
    }
    Ok(bytes.split_to(length))
}

/// Reads a length-prefixed string.
pub(crate) fn take_string(bytes: &mut Bytes) -> Result<String, DecodeError> {
    String::from_utf8(take_bytes(bytes)?.to_vec()).map_err(|_| DecodeError("invalid UTF-8"))
}

#[cfg(test)]
mod tests;
