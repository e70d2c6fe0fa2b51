//! The journal records of a classic queue: writes, releases, scans and the record metadata format.

use journal::op::{Lsn, Op, PutClass, RecordMeta};
use model::id::Seq;
use model::time::Timestamp;
use queue_core::meta::MessageMeta;

use super::ClassicQueue;

/// Record metadata is the state machine's `MessageMeta` followed by a little-endian `u32`. Bit 0
/// marks a spilled message, which a restart drops. The other bits are the arrival time in seconds
/// since [`ARRIVAL_EPOCH`].
const RECORD_META_LEN: usize = MessageMeta::LEN + 4;

/// 2025-01-01 in Unix seconds; 31 bits last from then until 2093.
const ARRIVAL_EPOCH: u64 = 1_735_689_600;

/// Limit on the sequence numbers examined by one scan.
const MAX_SCAN_SPAN: u64 = 100_000;

/// The result of scanning a queue's stored messages from a given sequence number.
#[derive(Debug, Clone)]
pub struct MessageScan {
    /// The records found, in ascending order.
    pub records: Vec<(Seq, RecordMeta)>,
    /// The last sequence number that the scan covers.
    pub last_scanned: Seq,
    /// Whether the scan reached the end of the queue.
    pub is_last: bool,
}

impl ClassicQueue {
    /// Removes an inclusive range of messages from the cache, the pending puts and the journal.
    pub fn release(&mut self, first: Seq, last: Seq) {
        if !self.outgoing.has_retained() {
            return self.release_range(first, last);
        }
        // Messages retained for a pending delivery are released when they are sent.
        for (first, last) in self.outgoing.releasable_ranges(first, last) {
            self.release_range(first, last);
        }
    }

    fn release_range(&mut self, first: Seq, last: Seq) {
        self.spilled.remove(first, last);
        let stored = self.bodies.remove_range(first, last);
        let mut cancelled_puts = 0;
        while let Some((seq, ..)) = self.puts.last()
            && first <= *seq
            && *seq <= last
        {
            self.puts.pop();
            cancelled_puts += 1;
        }
        if cancelled_puts == 0 && !self.puts.is_empty() {
            let from = self.puts.partition_point(|(seq, ..)| *seq < first);
            let to = self.puts.partition_point(|(seq, ..)| *seq <= last);
            cancelled_puts += (to - from) as u64;
            self.puts.drain(from..to);
        }
        if !stored || !self.in_journal || cancelled_puts == last.0 - first.0 + 1 {
            return;
        }
        tracing::trace!(target: "message_path", "release");
        match self.releases.last_mut() {
            Some((_, end)) if end.next() == first => *end = last,
            _ => self.releases.push((first, last)),
        }
    }

    /// Appends the queue's pending journal operations to `ops`. Returns whether they include puts.
    pub fn flush(&mut self, ops: &mut Vec<Op>) -> bool {
        let keyspace = self.keyspace();
        let has_puts = !self.puts.is_empty();
        self.has_flushed_puts = has_puts;
        self.counters.disk_writes += self.puts.len() as u64;
        self.in_journal |= has_puts;
        for (seq, meta, payload) in self.puts.drain(..) {
            let class = PutClass::Bulk;
            ops.push(Op::Put { keyspace, seq, class, meta, payload });
        }
        for seq in std::mem::take(&mut self.meta_updates) {
            // Transient messages have no record; the journal ignores updates for missing records.
            if self.in_journal
                && let Some(message_meta) = self.state_machine.message_meta(seq)
            {
                let meta = self.record_meta(seq, message_meta);
                ops.push(Op::UpdateMeta { keyspace, seq, meta });
            }
        }
        for (first, last) in self.releases.drain(..) {
            ops.push(Op::Release { keyspace, first, last });
        }
        has_puts
    }

    /// Records that the flushed operations were submitted at `lsn`. `durable` is the current
    /// durable watermark.
    pub fn on_submitted(&mut self, lsn: Lsn, durable: Lsn) {
        if std::mem::take(&mut self.has_flushed_puts) {
            self.bodies.on_synced(durable);
            self.bodies.on_submitted(lsn, Seq(self.next_seq.0 - 1));
        }
    }

    /// Lists up to `max_records` messages starting at `from`, including pending dead letters. The
    /// result may include messages that are not in the journal. Call only after the batch has been
    /// flushed.
    pub fn scan(&self, from: Seq, max_records: usize) -> MessageScan {
        let last = self.next_seq.0 - 1;
        let mut records = Vec::new();
        let mut cursor = from.0;
        let mut scanned = 0;
        while cursor <= last && scanned <= MAX_SCAN_SPAN && records.len() < max_records {
            if let Some(after_gap) = self.gaps.next_after_gap(cursor) {
                cursor = after_gap;
                continue;
            }
            scanned += 1;
            if let Some(message_meta) = self.state_machine.message_meta(Seq(cursor)) {
                records.push((Seq(cursor), self.record_meta(Seq(cursor), message_meta)));
            }
            cursor += 1;
        }
        MessageScan { records, last_scanned: Seq(cursor - 1), is_last: cursor > last }
    }

    fn record_meta(&self, seq: Seq, message_meta: MessageMeta) -> RecordMeta {
        let arrived_at = self.state_machine.arrived_at(seq).unwrap_or(self.last_used_at);
        encode_record_meta(message_meta, self.spilled.contains(seq), arrived_at)
    }

    /// Evicts bodies that are durable at `lsn`, down to `max_bytes`.
    pub(crate) fn evict_synced(&mut self, lsn: Lsn, max_bytes: u64) {
        self.bodies.on_synced(lsn);
        self.bodies.evict(max_bytes, self.state_machine.oldest_ready().unwrap_or(Seq(u64::MAX)));
    }
}

/// See [`RECORD_META_LEN`] for the format.
pub(super) fn encode_record_meta(
    message_meta: MessageMeta,
    spilled: bool,
    arrived_at: Timestamp,
) -> RecordMeta {
    let seconds = (arrived_at.0 / 1000).saturating_sub(ARRIVAL_EPOCH);
    let suffix = u32::try_from(seconds << 1).unwrap_or(!1) | u32::from(spilled);
    let mut bytes = [0; RECORD_META_LEN];
    bytes[..MessageMeta::LEN].copy_from_slice(&message_meta.encode());
    bytes[MessageMeta::LEN..].copy_from_slice(&suffix.to_le_bytes());
    RecordMeta::new(&bytes)
}

/// Splits record metadata into the `MessageMeta`, the spilled flag and the arrival time.
pub(super) fn decode_record_meta(stored: &[u8]) -> Option<(&[u8], bool, Timestamp)> {
    let (message_meta, suffix) = stored.split_last_chunk()?;
    let suffix = u64::from(u32::from_le_bytes(*suffix));
    Some((message_meta, suffix & 1 == 1, Timestamp(((suffix >> 1) + ARRIVAL_EPOCH) * 1000)))
}

#[cfg(test)]
mod tests {
    use model::id::{ConsumerId, NodeId, QueueId};
    use queue_core::settings::{Semantics, Settings};
    use queue_shard::spec::{Placement, QueueSpec};

    use super::*;
    use crate::outgoing::PendingDelivery;

    /// Enough to overflow the stack if `release` recursed per message.
    const MESSAGE_COUNT: u64 = 200_000;

    #[test]
    fn release_skips_any_number_of_retained_messages() {
        let spec = QueueSpec {
            id: QueueId(1),
            vhost: "/".into(),
            name: "q".into(),
            durable: true,
            settings: Settings::new(Semantics::Classic).into(),
            dead_letter: None,
            placement: Placement::Home(NodeId(1)),
        };
        let mut queue = ClassicQueue::new(spec, Timestamp(1));
        queue.in_journal = true;
        let consumer = ConsumerId(1);
        for seq in (1..=MESSAGE_COUNT).map(Seq).filter(|seq| !seq.0.is_multiple_of(1000)) {
            let pending =
                PendingDelivery::Deliver { consumer, seq, redelivered: false, delivery_count: 0 };
            queue.outgoing.push(pending, true);
        }
        queue.bodies.mark_durable(Seq(MESSAGE_COUNT));
        queue.release(Seq(1), Seq(MESSAGE_COUNT));
        let released: Vec<u64> = queue.releases.iter().map(|(first, _)| first.0).collect();
        assert_eq!(
            released,
            (1..=MESSAGE_COUNT / 1000).map(|index| index * 1000).collect::<Vec<_>>()
        );
        assert!(queue.releases.iter().all(|(first, last)| first == last));
    }
}
