//! Pending dead letters: messages that stay in their source queue until they are forwarded.
//!
//! Only the size and the reason are kept, because a whole backlog can expire at once.

use std::collections::BTreeMap;

use model::id::Seq;
use model::time::Timestamp;

use crate::effect::DeadLetterReason;
use crate::error::DecodeError;
use crate::message::Message;
use crate::meta::{MessageMeta, SizeClass};
use crate::run_length;
use crate::varint::{self, Reader};

/// Body size, properties size and reason of each pending dead letter.
#[derive(Debug, Clone, Default)]
pub(crate) struct PendingDeadLetters {
    by_seq: BTreeMap<Seq, (u32, SizeClass, DeadLetterReason)>,
    bytes: u64,
}

impl PendingDeadLetters {
    pub(crate) fn len(&self) -> u64 {
        self.by_seq.len() as u64
    }

    /// Total body size.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn push(&mut self, message: Message, reason: DeadLetterReason) {
        self.bytes += u64::from(message.bytes);
        let previous = self.by_seq.insert(message.seq, (message.bytes, message.properties, reason));
        debug_assert!(previous.is_none(), "message dead-lettered twice");
    }

    /// Removes a dead letter and returns whether it was pending.
    pub(crate) fn remove(&mut self, seq: Seq) -> bool {
        let Some((bytes, ..)) = self.by_seq.remove(&seq) else { return false };
        self.bytes -= u64::from(bytes);
        true
    }

    pub(crate) fn meta(&self, seq: Seq) -> Option<MessageMeta> {
        self.by_seq
            .get(&seq)
            .map(|&(bytes, properties, reason)| MessageMeta::dead_letter(bytes, properties, reason))
    }

    pub(crate) fn reason(&self, seq: Seq) -> Option<DeadLetterReason> {
        self.by_seq.get(&seq).map(|(.., reason)| *reason)
    }

    /// Iterates in sequence number order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Message, DeadLetterReason)> + '_ {
        self.by_seq.iter().map(|(&seq, &(bytes, properties, reason))| {
            (Message::from_meta(seq, &MessageMeta::dead_letter(bytes, properties, reason)), reason)
        })
    }

    /// Iterates in sequence number order, starting at `first`.
    pub(crate) fn iter_from(&self, first: Seq) -> impl Iterator<Item = (Seq, MessageMeta)> {
        self.by_seq.range(first..).filter_map(|(seq, _)| Some((*seq, self.meta(*seq)?)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_seq.is_empty()
    }

    /// Encodes the dead letters grouped by reason.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for wanted in DeadLetterReason::ALL {
            let matching = || self.iter().filter(|(_, reason)| *reason == wanted);
            varint::put(out, matching().count() as u64);
            run_length::encode(out, 0, matching().map(|(message, _)| (message, Timestamp(0))));
        }
    }

    pub(crate) fn decode(
        last_seq: Option<Seq>,
        reader: &mut Reader<'_>,
    ) -> Result<Self, DecodeError> {
        let mut dead_letters = Self::default();
        for reason in DeadLetterReason::ALL {
            let count = reader.take()?;
            run_length::decode(reader, 0, count, |(message, _)| {
                if Some(message.seq) > last_seq || dead_letters.reason(message.seq).is_some() {
                    return Err(DecodeError::Value(
                        "a dead letter is repeated, or was never enqueued",
                    ));
                }
                dead_letters.push(message, reason);
                Ok(())
            })?;
        }
        Ok(dead_letters)
    }
}
