//! The state machine's internal representation of a message.

use model::id::Seq;
use model::time::Timestamp;

use crate::meta::{MessageMeta, SizeClass};

/// Sentinel for an absent deadline. Compares later than any real time.
pub(crate) const NEVER: Timestamp = Timestamp(u64::MAX);

/// Messages in ascending order of sequence number.
pub(crate) type SortedRun<'a> = Box<dyn Iterator<Item = Message> + 'a>;

/// A message's sequence number and metadata. Cheap to copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) seq: Seq,
    /// [`NEVER`] if the message has no TTL.
    pub(crate) expires_at: Timestamp,
    pub(crate) bytes: u32,
    pub(crate) properties: SizeClass,
    pub(crate) delivery_count: u32,
    /// Number of requeues, failed or not. Stored in snapshots, but not in [`MessageMeta`].
    pub(crate) acquired_count: u32,
    /// Grows with the requeues that the message may have caused. Stored like `acquired_count`.
    pub(crate) suspicion: u8,
    pub(crate) priority: u8,
    /// Whether the message was delivered before, not counting a current unsettled delivery.
    pub(crate) delivered: bool,
}

// Moved by value on the hot path: it should stay within half a cache line.
const _: () = assert!(size_of::<Message>() == 32);

impl Message {
    pub(crate) fn from_meta(seq: Seq, meta: &MessageMeta) -> Self {
        Self {
            seq,
            expires_at: meta.expires_at.unwrap_or(NEVER),
            bytes: meta.bytes,
            properties: meta.properties,
            delivery_count: meta.delivery_count,
            acquired_count: 0,
            suspicion: 0,
            priority: meta.priority,
            delivered: meta.delivered,
        }
    }

    /// See [`MessageMeta::size`].
    pub(crate) fn size(&self) -> u64 {
        self.meta().size()
    }

    pub(crate) fn meta(&self) -> MessageMeta {
        MessageMeta {
            bytes: self.bytes,
            properties: self.properties,
            priority: self.priority,
            expires_at: (self.expires_at != NEVER).then_some(self.expires_at),
            delivery_count: self.delivery_count,
            delivered: self.delivered,
            dead_letter_reason: None,
        }
    }
}
