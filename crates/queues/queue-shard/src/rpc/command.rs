//! Queue commands and their encoding, which is used both between nodes and in the Raft log.
//!
//! ```text
//! request = term of the addressed leader u64 · `repeats_before` u64 · batch*
//! entry   = effective version u8 · timestamp u64 · batch*
//! batch   = node u64 · boot u64 · first command number u64 · count u32 · command*
//! command = length of the rest u32 · `QueueCommand` in the derived encoding
//! ```
//!
//! Integers are little-endian. The first byte of a [`QueueCommand`], its *kind*, is the index of the
//! variant. A batch from node 0 holds *internal commands*, which the leader itself adds to the log
//! and does not number. The timestamp is the leader's clock in milliseconds, so that every replica
//! applies the entry at the same logical time.
//!
//! An empty batch states that the sender's earlier commands were acknowledged. It lets the sender
//! continue with a quorum queue that has lost those commands in a salvage or a forced shrink.

use std::ops::{Range, RangeInclusive};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use client_api::request::{ChannelId, Flow, Unsettled};
use model::id::{ConnectionId, ConsumerId, NodeId, Seq};
use model::job::DeliveryNote;
use model::message::Message;
use model::sequencing::NodeBoot;
use model::stream::OffsetCommand;
use model::time::{Millis, Timestamp};
use model::{DecodeError, codec};
use queue_core::command::{
    Command as CoreCommand, Detach, NewMessage, RestoredState, Subscription,
};
use queue_core::settings::Semantics;
use serde::{Deserialize, Serialize};

use crate::command::{DeleteConditions, MoveCommand, Settlement};
use crate::forwarder::ForwardProgress;
use crate::rpc::stream::StreamProgress;
use crate::rpc::version::{self, FormatError};
use crate::settings::TypeSettings;

/// Bytes before the first batch of an entry.
pub const ENTRY_HEADER_LEN: usize = 9;

/// Bytes before the first command of a batch.
pub(crate) const BATCH_HEADER_LEN: usize = 28;
/// The sender of the leader's internal commands.
pub const LEADER_SENDER: NodeBoot = NodeBoot { node: NodeId(0), boot: 0 };
/// A request whose batch has this number or a higher one is a *query*: a count or a get that the
/// leader answers without the log, or declines with `Reply::Lost`.
pub const FIRST_QUERY: u64 = 1 << 63;

/// The size in bytes at which a batch or an entry is complete, except in a delay queue or
/// a stream.
pub const TARGET_ENTRY_BYTES: usize = 2 << 20;

/// The size in bytes at which a batch or an entry of a queue is complete. An entry with several
/// messages is less than twice as large.
///
/// Delayed and retained messages are read in no particular order, and compacted in whole entries.
/// Each reader of a stream keeps one entry in memory.
pub fn target_entry_bytes(settings: &TypeSettings) -> usize {
    match settings {
        TypeSettings::Classic(_) | TypeSettings::Quorum { .. } => TARGET_ENTRY_BYTES,
        TypeSettings::Stream(_) => 512 << 10,
        TypeSettings::Delay(_) | TypeSettings::Retained(_) => 32 << 10,
    }
}

/// The kind of [`QueueCommand::Publish`].
const PUBLISH_KIND: u8 = 0;
/// The kinds from [`QueueCommand::Configure`] to [`QueueCommand::Version`].
const LEADER_ONLY_KINDS: RangeInclusive<u8> = 21..=26;

/// An operation on a queue of any type, on this node or another.
#[derive(Debug, Clone, Serialize, Deserialize)]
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
    /// Removes the consumers of the sender's node and requeues their messages. The first command of
    /// every boot, and of a client that has reset its state for a queue that is now a Raft group.
    Hello,
    /// Asks a new leader to resend the sender's unsettled deliveries, except for `received`, which
    /// is sorted by holder and sequence number.
    Attach { consumers: Vec<ConsumerId>, received: Vec<SeqRange> },
    /// Does nothing. Replaces an abandoned command to preserve the numbering.
    Noop,
    /// Leader only: applies new settings, which are an encoded [`TypeSettings`].
    Configure(#[serde(with = "codec::byte_string")] Bytes),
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
    /// Removes all but the newest `keep` keys from the deduplication window, and the part of the history
    /// that exceeds the memory of the rest.
    ForgetKeys { keep: u32 },
    /// Like `ConnectionLost`, for a connection of any node. Its deliveries do not count as failed.
    Evict { connection: ConnectionId },
    /// From cluster version 2: like `Settle`, but a queue without a Raft group ignores the fetched
    /// messages that `connection` does not hold.
    SettleFetched { connection: ConnectionId, ranges: Vec<SeqRange>, outcome: Settlement },
    /// Temporary queues only, from cluster version 2: replaces a publish that was confirmed without
    /// the queue. If that publish has arrived after all, this is a duplicate and has no effect.
    Skipped,
    /// Raft groups only, from cluster version 2: asks for up to `count` deliveries beyond the prefetch.
    RunAhead { consumer: ConsumerId, count: u16 },
    /// Ends `RunAhead`. The consumer has received only the inclusive ranges `seen`. Its node drops all
    /// deliveries to it until [`QueueEvent::TakenBack`](super::response::QueueEvent::TakenBack).
    TakeBack { consumer: ConsumerId, seen: Vec<(Seq, Seq)> },
    /// Classic and quorum queues only, from cluster version 2: records facts about deliveries.
    Notes(Vec<DeliveryNote>),
    /// From cluster version 2: returns the unused grants of a consumer with [`Flow::Link`]. With `drain`,
    /// they are first used for the available messages.
    Reclaim { consumer: ConsumerId, drain: bool },
    /// Placeholder for a command that could not be decoded. It consumes its number and is rejected.
    /// Must remain the last variant, because serde does not count a skipped one when it decodes.
    #[serde(skip)]
    Invalid { is_publish: bool, error: DecodeError },
}

/// An inclusive range of sequence numbers with one holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeqRange {
    /// `None` for messages fetched with [`QueueCommand::Get`].
    pub holder: Option<ConsumerId>,
    pub first: Seq,
    pub last: Seq,
}

impl SeqRange {
    /// The range of one message.
    pub fn single(holder: Option<ConsumerId>, seq: Seq) -> Self {
        Self { holder, first: seq, last: seq }
    }

    /// The sequence numbers, in ascending order.
    pub fn seqs(&self) -> RangeInclusive<u64> {
        self.first.0..=self.last.0
    }
}

/// How deliveries are acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AckMode {
    /// The AMQP client acknowledges.
    Client,
    /// The client's node acknowledges on receipt, on behalf of a `no_ack` client, so that
    /// messages in transit survive the failure of a leader or a link.
    Node,
    /// The queue removes the message when it delivers it. Only for the consumers of its own node.
    Untracked,
}

impl AckMode {
    /// Whether the client requested `no_ack`.
    pub fn no_ack(self) -> bool {
        self != Self::Client
    }
}

/// A message fetched with `basic.get`. Snapshots store it until it is settled, so a new field needs
/// a new version.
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

/// A message to enqueue, with its delivery options.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PublishedMessage {
    /// Whether a queue with one copy persists the message. A Raft group persists all messages.
    pub persistent: bool,
    pub priority: Option<u8>,
    pub ttl: Option<Millis>,
    /// Set for a message from a backup.
    pub restored: Option<RestoredState>,
    /// A dead letter or a moved message. A classic queue that dead-letters it instead of enqueueing
    /// it does not report a refusal.
    pub is_forwarded: bool,
    pub admission: Admission,
    pub message: Message,
}

/// When a queue may drop a new message. Logs of 0.3.0 have a boolean for the first two variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admission {
    Normal,
    /// It may be returning to this queue, so it is never dropped as a duplicate.
    Moved,
    /// A queue with a backlog drops the message, which an MQTT session gets with QoS 0.
    Expendable,
    /// Like `Moved`, but a full queue refuses the message whatever its overflow mode. Sent from
    /// cluster version 2 on.
    MovedIfRoom,
    /// Like `MovedIfRoom`, for a dead letter that returns to the front of its group.
    Replayed,
    /// It has only waited since this time, or an earlier one, for a delay or a TTL. It is a duplicate
    /// unless a consumer may have published it as a retry. Sent from cluster version 2 on.
    Delayed {
        published_by: Timestamp,
    },
}

impl Admission {
    /// Whether a full queue refuses the message whatever its overflow mode.
    pub fn needs_room(self) -> bool {
        matches!(self, Self::MovedIfRoom | Self::Replayed)
    }

    /// The command that adds `message` to a classic or quorum queue.
    pub fn command(self, message: NewMessage) -> CoreCommand {
        match self {
            Self::Normal | Self::Moved | Self::Delayed { .. } => CoreCommand::Enqueue(message),
            Self::Expendable => CoreCommand::EnqueueExpendable(message),
            Self::MovedIfRoom => CoreCommand::EnqueueIfRoom(message),
            Self::Replayed => CoreCommand::EnqueueReplayed(message),
        }
    }
}

/// A subscription. Every replica stores it, so that any of them can take over as leader.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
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
    /// Base credit in bytes; 0 is unlimited.
    pub credit: u32,
    #[serde(with = "field_table")]
    pub arguments: std::sync::Arc<amq_protocol_types::FieldTable>,
    pub user: String,
    /// Distinguishes the user from a later one with the same name.
    pub user_incarnation: u64,
}

impl ConsumerSpec {
    /// Lets the node acknowledge for an untracked consumer, whose deliveries a failover could lose.
    pub fn track(&mut self) {
        if self.acks == AckMode::Untracked {
            self.acks = AckMode::Node;
        }
    }

    /// Returns the subscription for the state machine of a queue with these `semantics`.
    pub fn to_subscription(&self, semantics: Semantics, window_bytes: u32) -> Subscription {
        // The client of a tracked `no_ack` consumer may read as slowly as that of an untracked one.
        const NO_ACK_TIMEOUT: Millis = Millis(365 * 24 * 3_600_000);
        let is_exempt = semantics == Semantics::Classic && self.acks == AckMode::Node;
        Subscription {
            consumer: self.consumer,
            prefetch: self.flow.prefetch(),
            requires_grants: self.flow == Flow::Granted,
            has_link_credit: self.flow == Flow::Link,
            no_ack: self.acks == AckMode::Untracked,
            exclusive: self.exclusive,
            priority: self.priority,
            timeout: if is_exempt { Some(NO_ACK_TIMEOUT) } else { self.timeout },
            window_bytes,
            credit_bytes: self.credit,
        }
    }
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
        let body = codec::take_frame(&mut self.rest).ok()?;
        let is_publish = body.first() == Some(&PUBLISH_KIND);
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
        let mut remaining = &bytes[..];
        for _ in 0..count {
            skip_command(&mut remaining)?;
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

/// The commands that a node sends to a queue.
#[derive(Debug)]
pub struct CommandRequest {
    /// The term that the request is addressed to.
    pub term: u64,
    /// Commands with lower numbers were sent before a failover or reconnect of a journal pair, which
    /// may have applied them and forgotten their numbers.
    pub repeats_before: u64,
    pub batches: Bytes,
}

impl CommandRequest {
    /// Reads the header of a request.
    ///
    /// # Errors
    /// Returns an error if it is truncated.
    pub fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let (term, repeats_before) = (bytes.try_get_u64_le()?, bytes.try_get_u64_le()?);
        Ok(Self { term, repeats_before, batches: bytes })
    }
}

/// The sender, number and command of a [query](FIRST_QUERY); `None` for any other request.
pub fn read_query(batches: &Bytes) -> Option<(NodeBoot, u64, QueueCommand)> {
    let number = batches.get(16..)?.try_get_u64_le().ok().filter(|it| *it >= FIRST_QUERY)?;
    let mut batch = read_batches(batches.clone()).ok()?.pop()?;
    Some((batch.sender, number, batch.next_command()?))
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
        Some(PUBLISH_KIND) => Err(DecodeError("found a publish")),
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
            visit(is_from_leader, Some(skip_command(&mut bytes)?))?;
        }
    }
    Ok(())
}

/// Removes a command from the front of `bytes` and returns its kind.
fn skip_command(bytes: &mut &[u8]) -> Result<u8, DecodeError> {
    let length = bytes.try_get_u32_le()?;
    let command = bytes.split_off(..length as usize).ok_or(DecodeError("truncated command"))?;
    command.first().copied().ok_or(DecodeError("empty command"))
}

/// The range of each publish in an entry, for [`QueueCommand::decode`], if they are likely to be
/// read one at a time: because their priorities differ, or because the queue `is_unordered`.
pub fn scattered_publishes(entry: &[u8], is_unordered: bool) -> Option<Vec<Range<u32>>> {
    let mut bytes = entry.get(ENTRY_HEADER_LEN..)?;
    let offset = |rest: &[u8]| u32::try_from(entry.len() - rest.len()).ok();
    let (mut ranges, mut first_priority, mut is_scattered) = (Vec::new(), None, is_unordered);
    while let Some(header) = bytes.split_off(..BATCH_HEADER_LEN) {
        for _ in 0..u32::from_le_bytes(*header[24..].first_chunk()?) {
            let (start, command) = (offset(bytes)? + 4, bytes.get(4..)?);
            if skip_command(&mut bytes).ok()? == PUBLISH_KIND {
                // The kind, and the first fields of `PublishedMessage`.
                let (_, _, priority): (u8, bool, Option<u8>) = codec::peek(command).ok()?;
                is_scattered |= *first_priority.get_or_insert(priority) != priority;
                ranges.push(start..offset(bytes)?);
            }
        }
    }
    (is_scattered && ranges.len() > 2).then_some(ranges)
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
            let body = codec::take_frame(&mut batch.rest)?;
            if body.first() != Some(&PUBLISH_KIND) {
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

impl QueueCommand {
    /// The message of a publish.
    pub fn message(&self) -> Option<&Message> {
        if let Self::Publish(publish) = self { Some(&publish.message) } else { None }
    }

    pub fn get(connection: ConnectionId, acks: AckMode, max_bytes: u64) -> Self {
        Self::Get { connection, acks, max_bytes }
    }

    pub fn configure(settings: &TypeSettings) -> Self {
        Self::Configure(codec::encode(settings))
    }

    /// Whether this is a publish, valid or not.
    pub fn is_publish(&self) -> bool {
        matches!(self, Self::Publish(_) | Self::Invalid { is_publish: true, .. })
    }

    /// An upper bound of the encoded size in bytes.
    pub fn size_hint(&self) -> usize {
        match self {
            Self::Publish(publish) => publish.message.encoded_len() + 40,
            Self::Invalid { .. } => 32,
            _ => 32 + codec::encoded_len(self),
        }
    }

    /// Encodes the command with a length prefix.
    pub fn encode(&self, out: &mut BytesMut) {
        codec::put_frame(out, |out| match self {
            // Both decode as `Invalid` again: a publish without fields, and an unknown kind.
            Self::Invalid { is_publish: true, .. } => out.put_u8(PUBLISH_KIND),
            Self::Invalid { is_publish: false, .. } => out.put_u8(u8::MAX),
            _ => codec::put(out, self),
        });
    }

    /// Decodes a command whose length prefix has been removed. A message shares `bytes`.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        match bytes.first() {
            Some(&PUBLISH_KIND) => PublishedMessage::decode(bytes).map(Self::Publish),
            // The codec also accepts a padded variant index, which would hide the kind from the
            // functions that read only the first byte.
            Some(0x80..) => Err(codec::UNKNOWN_VALUE),
            _ => codec::decode_shared(bytes),
        }
    }
}

impl PublishedMessage {
    /// Decodes a publish command. Every replica does so for every message, and the derived code for
    /// a whole [`QueueCommand`] is much slower.
    fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        bytes.advance(1);
        let (persistent, priority, ttl, restored, is_forwarded, admission) =
            codec::take(&mut bytes)?;
        let message = Message::decode_fields(bytes)?;
        Ok(Self { persistent, priority, ttl, restored, is_forwarded, admission, message })
    }
}

/// Keeps a table in its AMQP encoding, whose parser limits the nesting, unlike the derived one.
mod field_table {
    use std::sync::Arc;

    use amq_protocol_types::FieldTable;
    use message::table;
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(fields: &FieldTable, to: S) -> Result<S::Ok, S::Error> {
        // Skip the table's own length prefix.
        to.serialize_bytes(&table::encode(fields)[4..])
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Arc<FieldTable>, D::Error> {
        table::parse(<&[u8]>::deserialize(from)?).map(Arc::new).map_err(D::Error::custom)
    }
}

/// Coalesces deliveries of one queue into ranges, preserving their order.
pub fn to_ranges(unsettled: Vec<Unsettled>) -> Vec<SeqRange> {
    // The elements have the same size, so this reuses the allocation.
    let to_range = |delivery: Unsettled| SeqRange::single(delivery.consumer, delivery.seq);
    let mut ranges: Vec<SeqRange> = unsettled.into_iter().map(to_range).collect();
    ranges.dedup_by(|next, range| {
        let is_adjacent = range.holder == next.holder && range.last.next() == next.first;
        if is_adjacent {
            range.last = next.last;
        }
        is_adjacent
    });
    ranges
}

/// Appends `seq`, extending the last range if possible.
pub fn push_seq(ranges: &mut Vec<SeqRange>, holder: Option<ConsumerId>, seq: Seq) {
    match ranges.last_mut() {
        Some(range) if range.holder == holder && range.last.next() == seq => range.last = seq,
        _ => ranges.push(SeqRange { holder, first: seq, last: seq }),
    }
}

pub fn put_sender(out: &mut BytesMut, sender: NodeBoot) {
    out.put_u64_le(sender.node.0);
    out.put_u64_le(sender.boot);
}

/// Writes a length or count as a `u32`.
pub fn put_len(out: &mut BytesMut, len: usize) {
    out.put_u32_le(u32::try_from(len).expect("length fits in u32"));
}

#[cfg(test)]
mod tests;
