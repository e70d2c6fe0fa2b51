//! The journal records of a classic queue: writes, releases, scans and the record metadata format.

use std::io;

use journal::op::{Lsn, Op, PutClass, RecordMeta};
use journal::recovery::{RecordRun, RecordVisitor, Recovery};
use model::id::Seq;
use model::time::Timestamp;
use queue_core::meta::MessageMeta;
use queue_core::queue::paging::Page;
use queue_shard::forwarder::Cause;

use super::ClassicQueue;

/// Record metadata is the state machine's `MessageMeta` followed by a little-endian `u32`, the arrival
/// time in seconds since [`ARRIVAL_EPOCH`].
///
/// The flags and the priority are where [`RecordMeta`] has its tag, and the body size is its weight.
const RECORD_META_LEN: usize = MessageMeta::LEN + 4;
/// Set in the first byte for a spilled message, which a restart drops.
const SPILLED: u8 = 1 << 7;

/// 2025-01-01 in Unix seconds; 32 bits last from then until 2161.
const ARRIVAL_EPOCH: u64 = 1_735_689_600;

/// Limit on the sequence numbers examined by one scan.
const MAX_SCAN_SPAN: u64 = 100_000;

/// Recovery pages out after this many messages that it has restored one by one.
const PAGE_OUT_INTERVAL: u64 = 1024;

/// The result of scanning a queue's stored messages from a given sequence number.
#[derive(Debug, Clone)]
pub struct MessageScan {
    /// The records found, in ascending order.
    pub records: Vec<(Seq, RecordMeta)>,
    /// The last sequence number that the scan covers.
    pub last_scanned: Seq,
    /// The last sequence number that the queue has assigned.
    pub last_assigned: Seq,
    /// The scanned messages that have left the queue but await a `no_ack` delivery.
    pub retained: Vec<Seq>,
}

/// Passes recovered records to a queue, and releases those that it drops.
pub(crate) struct Restore<'a> {
    pub(crate) queue: &'a mut ClassicQueue,
    pub(crate) ops: &'a mut Vec<Op>,
    pub(crate) count: u64,
}

impl Restore<'_> {
    fn release(&mut self, first: Seq, last: Seq) {
        let keyspace = self.queue.keyspace();
        match self.ops.last_mut() {
            Some(Op::Release { keyspace: other, last: end, .. })
                if *other == keyspace && end.next() == first =>
            {
                *end = last;
            }
            _ => self.ops.push(Op::Release { keyspace, first, last }),
        }
    }
}

impl RecordVisitor for Restore<'_> {
    fn on_run(&mut self, &RecordRun { first, last, count, weight, meta }: &RecordRun) -> bool {
        let Some(StoredMeta { meta, is_spilled, arrived_at }) = StoredMeta::decode(meta.as_slice())
        else {
            return false;
        };
        let len = u16::try_from(count).expect("a run has at most 256 records");
        let expiring = if meta.expires_at.is_some() { len } else { 0 };
        let page = Page { first, last, bytes: weight, len, expiring, priority: meta.priority };
        let queue = &mut *self.queue;
        queue.gaps.mark_used(first);
        queue.gaps.mark_used(last);
        if is_spilled {
            self.release(first, last);
            return true;
        }
        if meta.dead_letter_reason.is_some() || queue.state_machine.restore_page(page).is_err() {
            return false;
        }
        queue.state_machine.record_arrival(first, arrived_at);
        true
    }

    fn on_record(&mut self, seq: Seq, meta: &[u8], _: u32) {
        if !self.queue.restore_message(seq, meta) {
            self.release(seq, seq);
        }
        self.count += 1;
        if self.count.is_multiple_of(PAGE_OUT_INTERVAL) {
            self.queue.state_machine.page_out(seq, |_| true);
        }
    }
}

impl ClassicQueue {
    /// Restores the stored messages. Appends releases to `ops` for those that a restart drops.
    pub fn recover(&mut self, recovery: &Recovery, ops: &mut Vec<Op>) -> io::Result<()> {
        recovery.visit(self.keyspace(), &mut Restore { queue: self, ops, count: 0 })
    }

    /// Restores a message from its journal metadata. Returns `false` if the message was only
    /// spilled or its header is corrupt; the caller must then release the record.
    pub(crate) fn restore_message(&mut self, seq: Seq, header: &[u8]) -> bool {
        self.gaps.mark_used(seq);
        let Some(StoredMeta { meta, is_spilled, arrived_at }) = StoredMeta::decode(header) else {
            self.unreadable += 1;
            tracing::error!(vhost = %self.spec.vhost, queue = %self.spec.name, %seq,
                "dropping stored message with a corrupt header");
            return false;
        };
        let maybe_delivered = Some(seq) <= self.delivered_before_restart;
        if is_spilled || self.state_machine.restore_message(seq, &meta, maybe_delivered).is_err() {
            return false;
        }
        if let Some(reason) = meta.dead_letter_reason {
            self.forwarder.push(seq, Cause::DeadLetter(reason));
        }
        self.state_machine.record_arrival(seq, arrived_at);
        true
    }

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
            self.bodies.on_submitted(lsn, Seq(self.next_seq.0 - 1), durable);
        }
    }

    /// Lists up to `max_records` messages starting at `from`, including pending dead letters. The
    /// result may include messages that are not in the journal. Call only after the batch has been
    /// flushed. Returns `None` while `from` is paged out.
    pub fn scan(&self, from: Seq, max_records: usize) -> Option<MessageScan> {
        let last = self.next_seq.0 - 1;
        let end = self.state_machine.loaded_until(from).map_or(last + 1, |end| end.0);
        if end == from.0 && from.0 <= last {
            return None;
        }
        let mut records = Vec::new();
        let mut cursor = from.0;
        let mut scanned = 0;
        while cursor < end && scanned <= MAX_SCAN_SPAN && records.len() < max_records {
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
        let retained = self.outgoing.retained_in(from.0..cursor);
        Some(MessageScan {
            records,
            last_scanned: Seq(cursor - 1),
            last_assigned: Seq(last),
            retained,
        })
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
    let mut bytes = [0; RECORD_META_LEN];
    bytes[..MessageMeta::LEN].copy_from_slice(&message_meta.encode());
    bytes[MessageMeta::LEN..]
        .copy_from_slice(&u32::try_from(seconds).unwrap_or(u32::MAX).to_le_bytes());
    bytes[0] |= if spilled { SPILLED } else { 0 };
    RecordMeta::new(&bytes)
}

/// The contents of a record's metadata.
#[derive(Debug)]
pub struct StoredMeta {
    pub meta: MessageMeta,
    pub(crate) is_spilled: bool,
    pub(crate) arrived_at: Timestamp,
}

impl StoredMeta {
    pub fn decode(stored: &[u8]) -> Option<Self> {
        let (&(mut meta), seconds) = stored.split_first_chunk::<{ MessageMeta::LEN }>()?;
        let seconds = u64::from(u32::from_le_bytes(seconds.try_into().ok()?));
        let is_spilled = meta[0] & SPILLED != 0;
        meta[0] &= !SPILLED;
        let arrived_at = Timestamp((seconds + ARRIVAL_EPOCH) * 1000);
        Some(Self { meta: MessageMeta::decode(&meta).ok()?, is_spilled, arrived_at })
    }
}

#[cfg(test)]
mod tests {
    use model::id::{NodeId, QueueId};
    use queue_core::settings::{Semantics, Settings};
    use queue_shard::spec::{Placement, QueueSpec};

    use super::*;
    use crate::tests::delivery;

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
        for seq in (1..=MESSAGE_COUNT).filter(|seq| !seq.is_multiple_of(1000)) {
            queue.outgoing.push(delivery(1, seq, true));
        }
        queue.next_seq = Seq(4);
        assert_eq!(queue.scan(Seq(2), 10).unwrap().retained, [Seq(2), Seq(3)]);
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
