//! Encoding of the replicated state for snapshots.

use bytes::{BufMut, Bytes, BytesMut};
use model::id::{ConnectionId, ConsumerId, Seq};
use model::sequencing::DedupTable;
use model::time::Timestamp;
use queue_core::queue::Queue;
use queue_rpc::command::{self, ConsumerSpec, Malformed, put_sender, take_sender};
use queue_rpc::version::{self, DecodeError};

use super::{GetDelivery, QueueStateMachine};
use crate::refusals::RefusedCommands;

impl QueueStateMachine {
    /// Encodes the state. Replicas that applied the same entries produce the same bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = BytesMut::new();
        out.put_u8(self.version);
        out.put_u64_le(self.last_seq.0);
        out.put_u64_le(self.timestamp.0);
        out.put_u8(u8::from(self.is_new) | (u8::from(self.is_deleted) << 1));
        let entries = self.dedup.entries();
        out.put_u32_le(u32::try_from(entries.len()).expect("sender count fits in u32"));
        for (sender, last) in entries {
            put_sender(&mut out, sender);
            out.put_u64_le(last);
        }
        self.refusals.encode(&mut out);
        out.put_u32_le(
            u32::try_from(self.subscriptions.len()).expect("consumer count fits in u32"),
        );
        for subscription in self.subscriptions.values() {
            subscription.encode(&mut out);
        }
        out.put_u32_le(u32::try_from(self.cancelled.len()).expect("consumer count fits in u32"));
        for (consumer, (boot, connection)) in &self.cancelled {
            out.put_u64_le(consumer.0);
            put_sender(&mut out, *boot);
            out.put_u64_le(connection.0);
        }
        out.put_u32_le(u32::try_from(self.gets.len()).expect("unsettled get count fits in u32"));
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
        let mut out = out.to_vec();
        self.queue.encode(&mut out);
        out
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// Returns an error if the input is malformed or its version exceeds `max_version`.
    pub fn decode(mut bytes: Bytes, max_version: u8) -> Result<Self, DecodeError> {
        let bytes = &mut bytes;
        let version = version::check(command::take_u8(bytes)?, max_version)?;
        let last_seq = Seq(command::take_u64(bytes)?);
        let timestamp = Timestamp(command::take_u64(bytes)?);
        let flags = command::take_u8(bytes)?;
        let mut entries = Vec::new();
        for _ in 0..command::take_u32(bytes)? {
            entries.push((take_sender(bytes)?, command::take_u64(bytes)?));
        }
        let mut machine = Self {
            version,
            last_seq,
            timestamp,
            is_new: flags & 1 != 0,
            is_deleted: flags & 2 != 0,
            dedup: DedupTable::restore(entries),
            ..Self::new(max_version)
        };
        machine.refusals = RefusedCommands::decode(bytes)?;
        for _ in 0..command::take_u32(bytes)? {
            let subscription = ConsumerSpec::decode(bytes)?;
            machine.subscriptions.insert(subscription.consumer, subscription);
        }
        for _ in 0..command::take_u32(bytes)? {
            let consumer = ConsumerId(command::take_u64(bytes)?);
            let owner = (take_sender(bytes)?, ConnectionId(command::take_u64(bytes)?));
            machine.cancelled.insert(consumer, owner);
        }
        for _ in 0..command::take_u32(bytes)? {
            let get = GetDelivery {
                sender: take_sender(bytes)?,
                number: command::take_u64(bytes)?,
                connection: ConnectionId(command::take_u64(bytes)?),
                seq: Seq(command::take_u64(bytes)?),
                redelivered: command::take_u8(bytes)? != 0,
                delivery_count: command::take_u32(bytes)?,
                remaining: command::take_u64(bytes)?,
                no_ack: false,
            };
            machine.gets.insert(get.seq, get);
        }
        machine.stats = super::Stats::decode(bytes)?;
        machine.queue = Queue::decode(bytes).map_err(|_| Malformed("invalid queue state"))?;
        Ok(machine)
    }
}
