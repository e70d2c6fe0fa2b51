//! The credit of one consumer, in bytes.
//!
//! Assigning a message to a consumer costs no memory; delivering it loads its body. An assigned
//! message is delivered at once if it fits the consumer's base credit. Otherwise it waits here
//! until earlier deliveries have been sent or the consumer's connection grants credit for it.

use model::id::Seq;
use model::time::Timestamp;

use crate::error::DecodeError;
use crate::message::{Message, NEVER};
use crate::ready::indexed_fifo::IndexedFifo;
use crate::run_length;
use crate::varint::{self, Reader};

/// Counters in a snapshot are below this, so that sums cannot overflow.
const MAX_COUNTER: u64 = 1 << 48;

/// Assigned messages that wait for credit, and the state of the request for it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Credit {
    waiting: IndexedFifo,
    waiting_bytes: u64,
    /// The open request: the last message that it covers, and its size in bytes.
    pub(crate) request: Option<(Seq, u64)>,
    /// Deliveries that have not been sent, and the estimated size of their properties.
    unsent_count: u64,
    unsent_properties: u64,
    /// When the consumer's socket last accepted a delivery or had nothing to accept.
    pub(crate) progress_at: Timestamp,
}

impl Credit {
    pub(crate) fn waiting(&self) -> &IndexedFifo {
        &self.waiting
    }

    pub(crate) fn waiting_bytes(&self) -> u64 {
        self.waiting_bytes
    }

    pub(crate) fn unsent_properties(&self) -> u64 {
        self.unsent_properties
    }

    pub(crate) fn push(&mut self, message: Message) {
        self.waiting_bytes += message.size();
        self.waiting.push(message);
    }

    pub(crate) fn pop(&mut self) -> Option<Message> {
        let message = self.waiting.pop()?;
        self.waiting_bytes -= message.size();
        self.request = self.request.filter(|(last, _)| *last != message.seq);
        Some(message)
    }

    /// Opens a request for about `batch_bytes`, unless one is open or nothing waits.
    pub(crate) fn open_request(&mut self, batch_bytes: u64) -> Option<(Seq, u64)> {
        if self.request.is_some() {
            return None;
        }
        let mut bytes = 0;
        for message in self.waiting.iter() {
            bytes += message.size();
            self.request = Some((message.seq, bytes));
            if bytes >= batch_bytes {
                break;
            }
        }
        self.request
    }

    pub(crate) fn on_delivered(&mut self, message: &Message) {
        self.unsent_count += 1;
        self.unsent_properties += message.properties.bytes();
    }

    /// Connections report body bytes only, so properties are released at their average size.
    pub(crate) fn on_sent(&mut self, now: Timestamp, count: u64) {
        let average = self.unsent_properties / self.unsent_count.max(1);
        self.unsent_count = self.unsent_count.saturating_sub(count);
        self.unsent_properties = average * self.unsent_count;
        self.progress_at = now;
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let (last, bytes) = self.request.unwrap_or((Seq(0), 0));
        for number in [last.0, bytes, self.unsent_count, self.unsent_properties, self.progress_at.0]
        {
            varint::put(out, number);
        }
        varint::put_len(out, self.waiting.len());
        run_length::encode(out, 0, self.waiting.iter().map(|message| (*message, NEVER)));
    }

    /// Decodes credit state with at most `max_count` waiting messages.
    pub(crate) fn decode(max_count: u64, reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        const INVALID: DecodeError = DecodeError::Value("the credit of a consumer is inconsistent");
        let (last, bytes) = (Seq(reader.take()?), reader.take()?);
        let mut credit = Self {
            request: (bytes > 0).then_some((last, bytes)),
            unsent_count: reader.take()?,
            unsent_properties: reader.take()?,
            progress_at: reader.timestamp()?,
            ..Self::default()
        };
        let count = reader.take()?;
        if count > max_count || credit.unsent_count.max(credit.unsent_properties) > MAX_COUNTER {
            return Err(INVALID);
        }
        run_length::decode(reader, 0, count, |(message, _)| {
            if credit.waiting.find(message.seq).is_some() {
                return Err(INVALID);
            }
            credit.push(message);
            Ok(())
        })?;
        if bytes > 0 && credit.waiting.find(last).is_none() {
            return Err(INVALID);
        }
        Ok(credit)
    }
}
