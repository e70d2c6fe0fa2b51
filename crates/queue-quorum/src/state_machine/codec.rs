//! Encoding of the replicated state for snapshots.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use model::DecodeError;
use model::id::{ConnectionId, ConsumerId, Seq};
use model::sequencing::DedupTable;
use model::time::Timestamp;
use queue_core::queue::Queue;
use queue_shard::rpc::command::{
    ConsumerSpec, put_bytes, put_len, put_sender, take_bytes, take_sender,
};
use queue_shard::rpc::version::{self, FormatError};
use stream_core::log::StreamLog;

use super::{GetDelivery, QueueStateMachine};
use crate::refusals::RefusedCommands;

impl QueueStateMachine {
    /// Encodes the state. Replicas that applied the same entries produce the same bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = BytesMut::new();
        out.put_u8(self.version);
        out.put_u64_le(self.last_seq.0);
        out.put_u64_le(self.timestamp.0);
        let has_keys = !self.keys.is_empty();
        let has_deduplicated = self.recent_keys.len() > 0 || self.duplicate_count > 0;
        out.put_u8(
            u8::from(self.is_new)
                | (u8::from(self.is_deleted) << 1)
                | (u8::from(has_keys) << 2)
                | (u8::from(has_deduplicated) << 3)
                | (u8::from(self.stream.is_some()) << 4),
        );
        let entries = self.applied_commands.entries();
        put_len(&mut out, entries.len());
        for (sender, last) in entries {
            put_sender(&mut out, sender);
            out.put_u64_le(last);
        }
        self.refusals.encode(&mut out);
        put_len(&mut out, self.subscriptions.len());
        for subscription in self.subscriptions.values() {
            subscription.encode(&mut out);
        }
        put_len(&mut out, self.cancelled.len());
        for (consumer, (boot, connection)) in &self.cancelled {
            out.put_u64_le(consumer.0);
            put_sender(&mut out, *boot);
            out.put_u64_le(connection.0);
        }
        put_len(&mut out, self.gets.len());
        for get in self.gets.values() {
            put_sender(&mut out, get.sender);
            out.put_u64_le(get.number);
            out.put_u64_le(get.connection.0);
            out.put_u64_le(get.seq.0);
            out.put_u8(u8::from(get.redelivered));
            out.put_u32_le(get.delivery_count);
            out.put_u64_le(get.remaining);
        }
        self.stats.encode(&mut out);
        if has_keys {
            self.keys.encode(&mut out);
        }
        if has_deduplicated {
            out.put_u64_le(self.duplicate_count);
            self.recent_keys.encode(&mut out);
        }
        if let Some(stream) = &self.stream {
            put_bytes(&mut out, &stream.encode());
        }
        let mut out = Vec::from(out);
        self.queue.encode(&mut out);
        out
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// Returns an error if the input is malformed or its version exceeds `max_version`.
    pub fn decode(mut bytes: Bytes, max_version: u8) -> Result<Self, FormatError> {
        let bytes = &mut bytes;
        let version = version::check(bytes.try_get_u8()?, max_version)?;
        let last_seq = Seq(bytes.try_get_u64_le()?);
        let timestamp = Timestamp(bytes.try_get_u64_le()?);
        let flags = bytes.try_get_u8()?;
        let mut entries = Vec::new();
        for _ in 0..bytes.try_get_u32_le()? {
            entries.push((take_sender(bytes)?, bytes.try_get_u64_le()?));
        }
        let mut machine = Self {
            version,
            last_seq,
            timestamp,
            is_new: flags & 1 != 0,
            is_deleted: flags & 2 != 0,
            applied_commands: DedupTable::restore(entries),
            ..Self::new(max_version)
        };
        machine.refusals = RefusedCommands::decode(bytes)?;
        for _ in 0..bytes.try_get_u32_le()? {
            let subscription = ConsumerSpec::decode(bytes)?;
            machine.subscriptions.insert(subscription.consumer, subscription);
        }
        for _ in 0..bytes.try_get_u32_le()? {
            let consumer = ConsumerId(bytes.try_get_u64_le()?);
            let owner = (take_sender(bytes)?, ConnectionId(bytes.try_get_u64_le()?));
            machine.cancelled.insert(consumer, owner);
        }
        for _ in 0..bytes.try_get_u32_le()? {
            let get = GetDelivery {
                sender: take_sender(bytes)?,
                number: bytes.try_get_u64_le()?,
                connection: ConnectionId(bytes.try_get_u64_le()?),
                seq: Seq(bytes.try_get_u64_le()?),
                redelivered: bytes.try_get_u8()? != 0,
                delivery_count: bytes.try_get_u32_le()?,
                remaining: bytes.try_get_u64_le()?,
                no_ack: false,
            };
            machine.gets.insert(get.seq, get);
        }
        machine.stats = super::Stats::decode(bytes)?;
        if flags & 4 != 0 {
            machine.keys = super::MessageKeys::decode(bytes)?;
        }
        if flags & 8 != 0 {
            machine.duplicate_count = bytes.try_get_u64_le()?;
            machine.recent_keys = super::RecentKeys::decode(bytes)?;
        }
        if flags & 16 != 0 {
            let stream = StreamLog::decode(&take_bytes(bytes)?);
            machine.stream =
                Some(Box::new(stream.map_err(|_| DecodeError("invalid stream state"))?));
        }
        machine.queue = Queue::decode(bytes).map_err(|_| DecodeError("invalid queue state"))?;
        Ok(machine)
    }
}
