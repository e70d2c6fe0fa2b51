//! Message counters of a quorum queue. They are replicated, so they survive a change of leader.

use bytes::{BufMut, Bytes, BytesMut};

use crate::replicated::order::{self, Malformed};
use crate::totals::Counters;

/// Counts since the queue was created. See [`Counters`] for the fields.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Stats {
    pub(super) enqueued: u64,
    pub(super) delivered: u64,
    pub(super) delivered_no_ack: u64,
    pub(super) got: u64,
    pub(super) got_no_ack: u64,
    pub(super) got_empty: u64,
    pub(super) redelivered: u64,
    pub(super) acknowledged: u64,
}

impl Stats {
    /// Combines them with the counters that a replica keeps for itself.
    pub(crate) fn with(&self, local: &Counters) -> Counters {
        Counters {
            enqueued: self.enqueued,
            disk_writes: self.enqueued,
            delivered: self.delivered,
            delivered_no_ack: self.delivered_no_ack,
            got: self.got,
            got_no_ack: self.got_no_ack,
            got_empty: self.got_empty,
            redelivered: self.redelivered,
            acknowledged: self.acknowledged,
            ..*local
        }
    }

    fn fields(&mut self) -> [&mut u64; 8] {
        [
            &mut self.enqueued,
            &mut self.delivered,
            &mut self.delivered_no_ack,
            &mut self.got,
            &mut self.got_no_ack,
            &mut self.got_empty,
            &mut self.redelivered,
            &mut self.acknowledged,
        ]
    }

    pub(super) fn encode(mut self, out: &mut BytesMut) {
        for field in self.fields() {
            out.put_u64_le(*field);
        }
    }

    pub(super) fn decode(bytes: &mut Bytes) -> Result<Self, Malformed> {
        let mut stats = Self::default();
        for field in stats.fields() {
            *field = order::u64_of(bytes)?;
        }
        Ok(stats)
    }
}
