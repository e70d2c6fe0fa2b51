//! Snapshot encoding of a queue.
//!
//! ```text
//!  version · flags · settings · [last seq] · [highest delivered] · last used at · [next timeout]
//!  unsettled count · arrival times · ready messages · delayed messages · consumers
//!  unsettled `basic.get` messages · [pending dead letters] · [acquired messages] · [evicted count]
//! ```
//!
//! Fields in brackets are present only if their flag is set.
//!
//! A decoded queue behaves exactly like the original and encodes to the same bytes. Memory layout
//! and spare capacity are omitted, so replicas with the same history produce identical snapshots.

use model::id::Seq;

use super::Queue;
use crate::arrivals::ArrivalIndex;
use crate::consumers::Consumers;
use crate::dead_letters::PendingDeadLetters;
use crate::delayed::DelayedMessages;
use crate::error::DecodeError;
use crate::message::{Message, NEVER};
use crate::ready::ReadyMessages;
use crate::settings::{Semantics, Settings};
use crate::unsettled::Unsettled;
use crate::varint::{self, Reader};

const VERSION: u8 = 1;

const LAST_SEQ: u8 = 1;
const HIGHEST_DELIVERED: u8 = 1 << 1;
const DISPATCH_DEFERRED: u8 = 1 << 2;
const EXPIRED: u8 = 1 << 3;
const TIMEOUT: u8 = 1 << 4;
const DEAD_LETTERS: u8 = 1 << 5;
const ACQUIRED: u8 = 1 << 6;
const EVICTED: u8 = 1 << 7;

impl Queue {
    /// Appends a snapshot to `out`. The bytes depend only on the command history, even if the queue
    /// passed through [`Queue::decode`] in between.
    ///
    /// A message in a long backlog takes about three bytes, or almost none if its metadata equals
    /// its predecessor's. A TTL or a failed delivery adds a few bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let flag = |set: bool, flag: u8| if set { flag } else { 0 };
        out.push(VERSION);
        out.push(
            flag(self.last_seq.is_some(), LAST_SEQ)
                | flag(self.highest_delivered.is_some(), HIGHEST_DELIVERED)
                | flag(self.dispatch_deferred, DISPATCH_DEFERRED)
                | flag(self.expired, EXPIRED)
                | flag(self.next_timeout != NEVER, TIMEOUT)
                | flag(!self.dead_letters.is_empty(), DEAD_LETTERS)
                | flag(!self.acquired.is_empty(), ACQUIRED)
                | flag(self.evicted > 0, EVICTED),
        );
        let settings = self.settings.encode();
        varint::put_len(out, settings.len());
        out.extend(settings);
        for seq in [self.last_seq, self.highest_delivered].into_iter().flatten() {
            varint::put(out, seq.0);
        }
        varint::put(out, self.last_used_at.0);
        if self.next_timeout != NEVER {
            varint::put(out, self.next_timeout.0);
        }
        varint::put(out, self.unsettled_count);
        self.arrivals.encode(out);
        self.ready.encode(out);
        self.delayed.encode(out);
        self.consumers.encode(out);
        self.unsettled_gets.encode(out);
        if !self.dead_letters.is_empty() {
            self.dead_letters.encode(out);
        }
        if !self.acquired.is_empty() {
            self.acquired.encode(out);
        }
        if self.evicted > 0 {
            varint::put(out, self.evicted);
        }
    }

    /// Decodes a snapshot written by [`Queue::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let reader = &mut Reader::new(bytes);
        let version = reader.byte()?;
        if version != VERSION {
            return Err(DecodeError::Version(version));
        }
        let flags = reader.byte()?;
        let has = |flag| flags & flag != 0;
        let settings_len = reader.take_as()?;
        let settings = Settings::decode(reader.bytes(settings_len)?)?;
        if settings != settings.clone().normalize() {
            return Err(DecodeError::Value("settings are not valid for the queue type"));
        }
        let last_seq = has(LAST_SEQ).then(|| reader.take()).transpose()?.map(Seq);
        if last_seq == Some(Seq(u64::MAX)) {
            return Err(DecodeError::Value("sequence numbers are exhausted"));
        }
        let highest_delivered = has(HIGHEST_DELIVERED).then(|| reader.take()).transpose()?.map(Seq);
        let last_used_at = reader.timestamp()?;
        let next_timeout = if has(TIMEOUT) { reader.timestamp()? } else { NEVER };
        let unsettled_count = reader.take()?;
        let arrivals = ArrivalIndex::decode(reader)?;
        let ready = ReadyMessages::decode(settings.semantics, reader)?;
        let delayed = DelayedMessages::decode(reader)?;
        let consumers =
            Consumers::decode(Self::single_active_policy(&settings), unsettled_count, reader)?;
        let unsettled_gets = Unsettled::decode(unsettled_count, reader)?;
        let dead_letters = if has(DEAD_LETTERS) {
            PendingDeadLetters::decode(reader)?
        } else {
            PendingDeadLetters::default()
        };
        if has(DEAD_LETTERS) && dead_letters.is_empty() {
            return Err(DecodeError::Value("empty dead letter section"));
        }
        let acquired = has(ACQUIRED).then(|| Unsettled::decode(unsettled_count, reader));
        let acquired = acquired.transpose()?.unwrap_or_default();
        let evicted = if has(EVICTED) { reader.take()? } else { 0 };
        reader.finish()?;
        let mut queue = Self {
            last_seq,
            highest_delivered,
            dispatch_deferred: has(DISPATCH_DEFERRED),
            expired: has(EXPIRED),
            next_timeout,
            ready,
            arrivals,
            delayed,
            dead_letters,
            consumers,
            unsettled_gets,
            acquired,
            unsettled_count,
            evicted,
            ..Self::new(settings, last_used_at)
        };
        let unsettled_messages = queue.unsettled_messages();
        if unsettled_messages.len() as u64 != unsettled_count {
            return Err(DecodeError::Value("unsettled count does not match the holders"));
        }
        queue.unsettled_bytes =
            unsettled_messages.iter().map(|message| u64::from(message.bytes)).sum();
        if queue.settings.semantics == Semantics::Classic && !queue.delayed.is_empty() {
            return Err(DecodeError::Value("classic queue has delayed messages"));
        }
        let mut not_ready = unsettled_messages;
        not_ready.extend(queue.delayed.iter());
        not_ready.sort_unstable_by_key(|message| message.seq);
        queue.ready.validate(&not_ready, last_seq)?;
        let is_live = |seq| {
            queue.ready.find(seq).is_some()
                || not_ready.binary_search_by_key(&seq, |message| message.seq).is_ok()
        };
        if queue.dead_letters().any(|(seq, _)| Some(seq) > last_seq || is_live(seq)) {
            return Err(DecodeError::Value("a dead letter is also live, or was never enqueued"));
        }
        Ok(queue)
    }

    /// Every message for which [`Queue::message_meta`] returns a value, in no particular order.
    pub fn live_seqs(&self) -> impl Iterator<Item = Seq> {
        let not_ready = self.unsettled_messages().into_iter().chain(self.delayed.iter().copied());
        let dead_letters = self.dead_letters().map(|(seq, _)| seq);
        self.ready.seqs().chain(not_ready.map(|message| message.seq)).chain(dead_letters)
    }

    /// All unsettled messages, including those that wait for credit.
    fn unsettled_messages(&self) -> Vec<Message> {
        let delivered = self.holders().flat_map(Unsettled::deliveries).map(|(message, _)| message);
        let waiting = self.consumers.iter().flat_map(|consumer| consumer.credit.waiting().iter());
        delivered.chain(waiting.copied()).collect()
    }
}
