//! The journal records of a classic queue: writes, releases, scans and the record metadata format.

use std::io;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};

use journal::op::{Lsn, Op, Payload, PutClass, RecordMeta};
use journal::recovery::{RecordRun, RecordVisitor, Recovery};
use model::id::{QueueId, Seq};
use model::time::Timestamp;
use queue_core::command::NewMessage;
use queue_core::meta::MessageMeta;
use queue_core::queue::paging::Page;
use queue_shard::body_cache::CachedBody;
use queue_shard::command::{Content, Enqueue};
use queue_shard::context::ShardContext;
use queue_shard::forwarder::Cause;
use queue_shard::rpc::command::Admission;
use queue_shard::spec::QueueSpec;

use super::ClassicQueue;
use crate::gaps::SeqGaps;

/// Record metadata is the state machine's `MessageMeta` followed by a little-endian `u32`, the arrival
/// time in seconds since [`ARRIVAL_EPOCH`].
///
/// The flags and the priority are where [`RecordMeta`] has its tag, and the body size is its weight.
const RECORD_META_LEN: usize = MessageMeta::LEN + 4;
/// Set in the first byte for a spilled message, which a restart drops unless the queue
/// [keeps it](QueueSpec::keeps_transient).
const SPILLED: u8 = 1 << 7;

/// 2025-01-01 in Unix seconds; 32 bits last from then until 2161.
const ARRIVAL_EPOCH: u64 = 1_735_689_600;

/// Limit on the sequence numbers examined by one scan.
const MAX_SCAN_SPAN: u64 = 100_000;

/// Recovery pages out after this many messages that it has restored one by one.
const PAGE_OUT_INTERVAL: u64 = 1024;

/// Maximum dead letters marked in the journal per batch, which bounds the write after a mass
/// expiry.
const MAX_MARKS_PER_BATCH: usize = 4096;

/// A queue's keyspace in the journal, and the changes to it that wait for the end of the batch.
#[derive(Debug, Default)]
pub(crate) struct Persistence {
    keyspace: KeyspaceState,
    /// The highest sequence number assigned, or 0.
    last_seq: u64,
    gaps: SeqGaps,
    /// `None` unless the queue was recovered.
    previous_boot: Option<PreviousBoot>,
    /// In ascending order.
    puts: Vec<(Seq, RecordMeta, Payload)>,
    meta_updates: Vec<Seq>,
    /// Inclusive ranges.
    releases: Vec<(Seq, Seq)>,
    /// Discarded messages that are being read for the record of recent discards, until that is done.
    delayed_release: Option<(RangeInclusive<Seq>, Weak<()>)>,
    /// Dead letters that a restart would make ready again, because their records are not marked.
    unmarked_dead_letters: Vec<Seq>,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum KeyspaceState {
    /// The queue has never written a record, so there is none to update, release or drop.
    #[default]
    Unused,
    /// [`ClassicQueue::flush`] has handed over puts, whose LSN is not known yet.
    Submitting,
    Written,
}

/// The highest sequence numbers that earlier boots assigned and may have delivered.
#[derive(Debug, Clone, Copy)]
struct PreviousBoot {
    last_seq: Seq,
    highest_delivered: Seq,
    /// Whether recovery has kept the spilled messages.
    kept_spilled: bool,
}

impl Persistence {
    pub(crate) fn next_seq(&self) -> Seq {
        Seq(self.last_seq + 1)
    }

    /// Whether the queue has ever written to the journal.
    pub(crate) fn is_in_journal(&self) -> bool {
        self.keyspace != KeyspaceState::Unused
    }

    /// Rewrites a record's metadata from the state machine at the end of the batch.
    pub(crate) fn update_meta(&mut self, seq: Seq) {
        self.meta_updates.push(seq);
    }

    /// Keeps the records of the sorted `seqs` while `reader` has an owner. Returns `false` if others
    /// are being kept.
    pub(crate) fn delay_release(&mut self, seqs: &[Seq], reader: Weak<()>) -> bool {
        let is_free = self.delayed_seqs().is_none();
        if let (true, Some(first), Some(last)) = (is_free, seqs.first(), seqs.last()) {
            self.delayed_release = Some((*first..=*last, reader));
        }
        is_free
    }

    /// Includes all releases in the next write.
    pub(crate) fn end_delay(&mut self) {
        self.delayed_release = None;
    }

    fn delayed_seqs(&mut self) -> Option<RangeInclusive<Seq>> {
        self.delayed_release.take_if(|(_, reader)| reader.strong_count() == 0);
        self.delayed_release.as_ref().map(|(seqs, _)| seqs.clone())
    }

    /// Leaves a dead letter for [`Self::mark_dead_letters`].
    pub(crate) fn on_dead_letter(&mut self, seq: Seq) {
        self.unmarked_dead_letters.push(seq);
    }

    pub(crate) fn on_dead_letters_purged(&mut self) {
        self.unmarked_dead_letters = Vec::new();
    }

    pub(crate) fn has_unmarked_dead_letters(&self) -> bool {
        !self.unmarked_dead_letters.is_empty()
    }

    /// Marks up to [`MAX_MARKS_PER_BATCH`] dead letters in the next write.
    pub(crate) fn mark_dead_letters(&mut self) {
        if self.has_unmarked_dead_letters() {
            // The newest first: they will wait longest.
            let newest = self.unmarked_dead_letters.len().saturating_sub(MAX_MARKS_PER_BATCH);
            self.meta_updates.extend(self.unmarked_dead_letters.drain(newest..));
            self.unmarked_dead_letters.shrink_to(newest * 2);
        }
    }

    /// Forgets the pending changes of a deleted queue, whose keyspace is dropped as a whole.
    pub(crate) fn discard_changes(&mut self) {
        self.puts.clear();
        self.meta_updates.clear();
        self.releases.clear();
        self.unmarked_dead_letters.clear();
    }

    /// The metadata of a stored message as of this boot. `None` if a restart has dropped it.
    pub(crate) fn current_meta(&self, seq: Seq, stored: &StoredMeta) -> Option<MessageMeta> {
        let Some(boot) = self.previous_boot else { return Some(stored.meta) };
        let delivered = stored.meta.delivered || seq <= boot.highest_delivered;
        let was_dropped = stored.is_spilled && self.drops_spilled() && seq <= boot.last_seq;
        (!was_dropped).then_some(MessageMeta { delivered, ..stored.meta })
    }

    fn drops_spilled(&self) -> bool {
        self.previous_boot.is_none_or(|boot| !boot.kept_spilled)
    }
}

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
        queue.persistence.gaps.mark_used(first);
        queue.persistence.gaps.mark_used(last);
        if is_spilled && queue.persistence.drops_spilled() {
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
    /// Creates a queue to be filled by [`ClassicQueue::recover`].
    ///
    /// Messages up to `highest_delivered` may have been delivered before the restart. With `None`,
    /// any message may have been.
    pub fn for_recovery(
        spec: QueueSpec,
        next_seq: Seq,
        highest_delivered: Option<Seq>,
        now: Timestamp,
    ) -> Self {
        let last_seq = Seq(next_seq.0 - 1);
        let highest_delivered = highest_delivered.unwrap_or(last_seq);
        let boot = PreviousBoot { last_seq, highest_delivered, kept_spilled: spec.keeps_transient };
        let mut queue = Self::new(spec, now);
        queue.persistence.keyspace = KeyspaceState::Written;
        queue.persistence.last_seq = last_seq.0;
        queue.persistence.previous_boot = Some(boot);
        queue.bodies.mark_durable(last_seq);
        queue
    }

    /// Ensures that new messages get sequence numbers greater than `seq`. Call it after recovery and
    /// before the first publish.
    pub(crate) fn advance_seq_past(&mut self, seq: Seq) {
        self.persistence.last_seq = self.persistence.last_seq.max(seq.0);
        self.persistence.gaps.mark_used(Seq(self.persistence.last_seq));
    }

    /// The highest sequence number that may have been delivered. `None` if the queue is transient
    /// or has delivered nothing.
    pub(crate) fn highest_delivered(&self) -> Option<(QueueId, Seq)> {
        let before_restart = self.persistence.previous_boot.map(|boot| boot.highest_delivered);
        let highest = self.state_machine.highest_delivered().max(before_restart);
        highest.filter(|_| self.spec.durable).map(|highest| (self.spec.id, highest))
    }

    /// Restores the stored messages. Appends releases to `ops` for those that a restart drops.
    pub fn recover(&mut self, recovery: &Recovery, ops: &mut Vec<Op>) -> io::Result<()> {
        recovery.visit(self.keyspace(), &mut Restore { queue: self, ops, count: 0 })
    }

    /// Restores a message from its journal metadata. Returns `false` if the message was only
    /// spilled or its header is corrupt; the caller must then release the record.
    pub(crate) fn restore_message(&mut self, seq: Seq, header: &[u8]) -> bool {
        self.persistence.gaps.mark_used(seq);
        let Some(StoredMeta { meta, is_spilled, arrived_at }) = StoredMeta::decode(header) else {
            self.stats.unreadable += 1;
            tracing::error!(vhost = %self.spec.vhost, queue = %self.spec.name, %seq,
                "dropping stored message with a corrupt header");
            return false;
        };
        let maybe_delivered =
            self.persistence.previous_boot.is_some_and(|boot| seq <= boot.highest_delivered);
        if (is_spilled && self.persistence.drops_spilled())
            || self.state_machine.restore_message(seq, &meta, None, maybe_delivered).is_err()
        {
            return false;
        }
        if let Some(reason) = meta.dead_letter_reason {
            self.forwarder.push(seq, Cause::DeadLetter(reason));
        }
        self.state_machine.record_arrival(seq, arrived_at);
        true
    }

    /// Uses up the sequence number of a message that the state machine has taken, and adds the
    /// message to the next write if it is durable or must be spilled. Returns whether it did.
    pub(crate) fn store(
        &mut self,
        cx: &ShardContext,
        enqueue: &Enqueue,
        entry: &NewMessage,
        accepted: bool,
    ) -> bool {
        let seq = entry.seq;
        self.persistence.last_seq = seq.0;
        let durable = enqueue.persistent && self.spec.durable;
        // Otherwise one large message in an idle queue could use up the budget of the shard.
        let held = self.bodies.usage().memory_only + u64::from(entry.bytes);
        let consumers = self.state_machine.consumer_count();
        if !durable && !self.spec.keeps_transient && !cx.should_spill(held, consumers > 0) {
            return false;
        }
        let mut meta = self.state_machine.initial_meta(cx.now, entry);
        if !accepted || enqueue.admission == Admission::Expendable {
            // Otherwise it would be loaded with the page that surrounds it.
            meta.dead_letter_reason = self.state_machine.dead_letter_reason(seq);
        }
        let payload = match &enqueue.content {
            Content::Owned(message) => Payload::Message(message.clone()),
            Content::Shared(shared) => Payload::Shared(Arc::clone(shared)),
        };
        self.persistence.puts.push((seq, encode_record_meta(meta, !durable, cx.now), payload));
        if !durable {
            self.spilled.insert(seq, entry.bytes.into());
        }
        true
    }

    /// Adds the messages that are only in memory to the next write, if the queue is about to
    /// continue from its records.
    pub(crate) fn spill_if_moving(&mut self, cx: &mut ShardContext) {
        if !self.spec.keeps_transient || self.bodies.memory_only().messages == 0 {
            return;
        }
        let (keyspace, last) = (self.keyspace(), Seq(self.persistence.last_seq));
        for (seq, message) in self.bodies.list_memory_only(last).into_iter().rev() {
            // A message that awaits a `no_ack` delivery has left the queue.
            let Some(meta) = self.state_machine.message_meta(seq) else { continue };
            let meta = encode_record_meta(
                meta,
                true,
                self.state_machine.arrived_at(seq).unwrap_or(cx.now),
            );
            self.spilled.insert(seq, message.body().len() as u64);
            self.bodies.insert(seq, CachedBody { message: message.clone(), journalled: true });
            self.bodies.mark_unsynced(seq);
            self.persistence.keyspace = KeyspaceState::Submitting;
            let payload = Payload::Message(message);
            cx.ops.push(Op::Put { keyspace, seq, class: PutClass::Bulk, meta, payload });
        }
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
        let puts = &mut self.persistence.puts;
        let mut cancelled_puts = 0;
        while puts.pop_if(|(seq, ..)| first <= *seq && *seq <= last).is_some() {
            cancelled_puts += 1;
        }
        if cancelled_puts == 0 && !puts.is_empty() {
            let from = puts.partition_point(|(seq, ..)| *seq < first);
            let to = puts.partition_point(|(seq, ..)| *seq <= last);
            cancelled_puts += (to - from) as u64;
            puts.drain(from..to);
        }
        if !stored || !self.persistence.is_in_journal() || cancelled_puts == last.0 - first.0 + 1 {
            return;
        }
        tracing::trace!(target: "message_path", "release");
        match self.persistence.releases.last_mut() {
            Some((_, end)) if end.next() == first => *end = last,
            _ => self.persistence.releases.push((first, last)),
        }
    }

    /// Appends the queue's pending journal operations to `ops`. Returns whether they include puts.
    pub fn flush(&mut self, ops: &mut Vec<Op>) -> bool {
        let keyspace = self.keyspace();
        let has_puts = !self.persistence.puts.is_empty();
        if has_puts {
            self.persistence.keyspace = KeyspaceState::Submitting;
        }
        self.stats.counters.disk_writes += self.persistence.puts.len() as u64;
        for (seq, meta, payload) in self.persistence.puts.drain(..) {
            ops.push(Op::Put { keyspace, seq, class: PutClass::Bulk, meta, payload });
        }
        for seq in std::mem::take(&mut self.persistence.meta_updates) {
            // Transient messages have no record; the journal ignores updates for missing records.
            if self.persistence.is_in_journal()
                && let Some(meta) = self.record_meta(seq)
            {
                ops.push(Op::UpdateMeta { keyspace, seq, meta });
            }
        }
        let (delayed, mut kept) = (self.persistence.delayed_seqs(), Vec::new());
        for (first, last) in self.persistence.releases.drain(..) {
            let overlap = delayed.as_ref().map(|it| (first.max(*it.start()), last.min(*it.end())));
            let Some((from, to)) = overlap.filter(|(from, to)| from <= to) else {
                ops.push(Op::Release { keyspace, first, last });
                continue;
            };
            kept.push((from, to));
            let others = [(first, Seq(from.0 - 1)), (to.next(), last)].into_iter();
            let others = others.filter(|(first, last)| first <= last);
            ops.extend(others.map(|(first, last)| Op::Release { keyspace, first, last }));
        }
        self.persistence.releases.append(&mut kept);
        has_puts
    }

    /// Records that the flushed operations were submitted at `lsn`. `durable` is the current
    /// durable watermark.
    pub fn on_submitted(&mut self, lsn: Lsn, durable: Lsn) {
        if self.persistence.keyspace == KeyspaceState::Submitting {
            self.persistence.keyspace = KeyspaceState::Written;
            self.bodies.on_submitted(lsn, Seq(self.persistence.last_seq), durable);
        }
    }

    /// Lists up to `max_records` messages starting at `from`, including pending dead letters. The
    /// result may include messages that are not in the journal. Call only after the batch has been
    /// flushed. Returns `None` while `from` is paged out.
    pub fn scan(&self, from: Seq, max_records: usize) -> Option<MessageScan> {
        let last = self.persistence.last_seq;
        let end = self.state_machine.loaded_until(from).map_or(last + 1, |end| end.0);
        if end == from.0 && from.0 <= last {
            return None;
        }
        let mut records = Vec::new();
        let mut cursor = from.0;
        let mut scanned = 0;
        while cursor < end && scanned <= MAX_SCAN_SPAN && records.len() < max_records {
            if let Some(after_gap) = self.persistence.gaps.next_after_gap(cursor) {
                cursor = after_gap;
                continue;
            }
            scanned += 1;
            records.extend(self.record_meta(Seq(cursor)).map(|meta| (Seq(cursor), meta)));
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

    /// `None` if the message has been removed or is paged out.
    fn record_meta(&self, seq: Seq) -> Option<RecordMeta> {
        let message_meta = self.state_machine.message_meta(seq)?;
        let arrived_at = self.state_machine.arrived_at(seq).unwrap_or(self.stats.last_used_at);
        Some(encode_record_meta(message_meta, self.spilled.contains(seq), arrived_at))
    }

    /// Evicts bodies that are durable at `lsn`, down to `max_bytes`.
    pub(crate) fn evict_synced(&mut self, lsn: Lsn, max_bytes: u64) {
        self.bodies.on_synced(lsn);
        self.bodies.evict(max_bytes, self.state_machine.oldest_ready().unwrap_or(Seq(u64::MAX)));
    }
}

/// See [`RECORD_META_LEN`] for the format.
fn encode_record_meta(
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
    is_spilled: bool,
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
    use model::id::NodeId;
    use queue_core::settings::{Semantics, Settings};
    use queue_shard::spec::Placement;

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
            keeps_transient: false,
            settings: Settings::new(Semantics::Classic).into(),
            dead_letter: None,
            placement: Placement::Home(NodeId(1)),
        };
        let mut queue = ClassicQueue::new(spec, Timestamp(1));
        queue.persistence.keyspace = KeyspaceState::Written;
        for seq in (1..=MESSAGE_COUNT).filter(|seq| !seq.is_multiple_of(1000)) {
            queue.outgoing.push(delivery(1, seq, true));
        }
        queue.persistence.last_seq = 3;
        assert_eq!(queue.scan(Seq(2), 10).unwrap().retained, [Seq(2), Seq(3)]);
        queue.bodies.mark_durable(Seq(MESSAGE_COUNT));
        queue.release(Seq(1), Seq(MESSAGE_COUNT));
        let released: Vec<u64> =
            queue.persistence.releases.iter().map(|(first, _)| first.0).collect();
        assert_eq!(
            released,
            (1..=MESSAGE_COUNT / 1000).map(|index| index * 1000).collect::<Vec<_>>()
        );
        assert!(queue.persistence.releases.iter().all(|(first, last)| first == last));
    }
}
