//! The in-memory message bodies of one queue.
//!
//! A journalled body can be evicted once it is durable and is read back on demand. A body that is
//! not journalled stays in memory until its message is removed.
//!
//! A journalled body initially points into the buffer that it was read into, and pins that whole
//! buffer. Most messages are consumed quickly, so copying every body would be wasteful. Instead,
//! the shard counts the pinned buffers ([`BodyCache::take_new_pins`]) and calls
//! [`BodyCache::detach_oldest`] when there are too many.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use journal::op::Lsn;
use model::id::Seq;
use model::message::Message;

use crate::sparse_map::SparseMap;
use crate::view::MessageTotals;

/// A message held in memory.
#[derive(Debug)]
pub struct CachedBody {
    pub message: Message,
    /// Whether the message is in the journal or in the next journal write.
    pub journalled: bool,
}

impl CachedBody {
    fn size(&self) -> u64 {
        self.message.body().len() as u64
    }

    /// Bytes charged to the budget, including properties and overhead.
    fn memory_size(&self) -> u64 {
        (self.message.encoded_len() + size_of::<CachedBody>()) as u64
    }
}

/// The typical size of a read buffer. Bodies of at least half this size are not worth copying out.
pub(crate) const READ_BUFFER_BYTES: usize = 128 * 1024;

/// A run of bodies that pin one buffer, or two buffers that are adjacent in memory.
#[derive(Debug)]
struct PinnedRange {
    /// Memory address of the first message.
    address: usize,
    first: u64,
    last: u64,
}

/// Memory used by message bodies, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryUsage {
    /// Bodies that are also in the journal and can be evicted.
    pub cached: u64,
    /// Bodies that exist only in memory.
    pub memory_only: u64,
}

impl MemoryUsage {
    fn counter_mut(&mut self, journalled: bool) -> &mut u64 {
        if journalled { &mut self.cached } else { &mut self.memory_only }
    }

    /// Updates a total after one queue's usage has changed from `before` to `after`.
    pub fn apply_change(&mut self, before: Self, after: Self) {
        self.cached = self.cached + after.cached - before.cached;
        self.memory_only = self.memory_only + after.memory_only - before.memory_only;
    }
}

/// The bodies of one queue by sequence number, with memory accounting and eviction.
#[derive(Debug, Default)]
pub struct BodyCache {
    entries: SparseMap<CachedBody>,
    usage: MemoryUsage,
    /// Indexed by [`CachedBody::journalled`].
    totals: [MessageTotals; 2],
    /// Pending journal writes: the LSN and the highest sequence number of each.
    unsynced: VecDeque<(Lsn, u64)>,
    /// Journalled bodies up to this sequence number are durable and may be evicted.
    durable_up_to: u64,
    /// No journalled body is cached up to this sequence number, so eviction skips that range.
    evicted_up_to: u64,
    /// Bodies that pin larger buffers, oldest first.
    pinned: VecDeque<PinnedRange>,
    /// Ranges added to `pinned` since the last call to `take_new_pins`.
    new_pins: usize,
}

impl BodyCache {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn usage(&self) -> MemoryUsage {
        self.usage
    }

    /// The size of all bodies, without properties and overhead.
    pub fn bytes(&self) -> u64 {
        self.totals[0].bytes + self.totals[1].bytes
    }

    /// The messages that are not in the journal.
    pub fn memory_only(&self) -> MessageTotals {
        self.totals[0]
    }

    pub fn insert(&mut self, seq: Seq, body: CachedBody) {
        *self.usage.counter_mut(body.journalled) += body.memory_size();
        self.totals[usize::from(body.journalled)].add(1, body.size());
        if body.journalled {
            self.evicted_up_to = self.evicted_up_to.min(seq.0.saturating_sub(1));
            if pins_buffer(&body.message) {
                self.track_pin(seq, &body.message);
            }
        }
        if let Some(old) = self.entries.insert(seq.0, body) {
            *self.usage.counter_mut(old.journalled) -= old.memory_size();
            self.totals[usize::from(old.journalled)].remove(1, old.size());
        }
    }

    /// Records that a body pins its read buffer.
    fn track_pin(&mut self, seq: Seq, message: &Message) {
        let address = message.route().as_ptr().addr();
        if let Some(range) = self.pinned.back_mut()
            && range.last < seq.0
            && (range.address..range.address.saturating_add(READ_BUFFER_BYTES)).contains(&address)
        {
            range.last = seq.0;
            return;
        }
        self.pinned.push_back(PinnedRange { address, first: seq.0, last: seq.0 });
        self.new_pins += 1;
    }

    /// Returns the number of buffers pinned since the last call. The caller must eventually call
    /// [`BodyCache::detach_oldest`] once for each.
    pub fn take_new_pins(&mut self) -> usize {
        std::mem::take(&mut self.new_pins)
    }

    /// Copies the remaining bodies of the oldest pinned range out of their buffer.
    pub fn detach_oldest(&mut self) {
        let Some(PinnedRange { first, last, .. }) = self.pinned.pop_front() else { return };
        self.entries.for_each_mut(first, last, |body| {
            if body.journalled && pins_buffer(&body.message) {
                body.message = body.message.detach();
            }
        });
    }

    pub fn get(&self, seq: Seq) -> Option<&CachedBody> {
        self.entries.get(seq.0)
    }

    /// Removes a body and returns whether the message has a journal record to release. A message
    /// that is not cached is assumed to be on disk.
    pub fn remove(&mut self, seq: Seq) -> bool {
        let Some(body) = self.entries.remove(seq.0) else { return true };
        *self.usage.counter_mut(body.journalled) -= body.memory_size();
        self.totals[usize::from(body.journalled)].remove(1, body.size());
        body.journalled
    }

    /// Removes an inclusive range and returns whether it may have journal records to release.
    pub fn remove_range(&mut self, first: Seq, last: Seq) -> bool {
        if first == last {
            return self.remove(first);
        }
        let Self { entries, usage, totals, .. } = self;
        let mut transient = 0;
        entries.remove_range(first.0, last.0, |_, body| {
            *usage.counter_mut(body.journalled) -= body.memory_size();
            totals[usize::from(body.journalled)].remove(1, body.size());
            transient += u64::from(!body.journalled);
        });
        transient <= last.0 - first.0
    }

    /// Records that the messages up to `last` were submitted to the journal at `lsn`, when it was
    /// durable up to `durable`.
    pub fn on_submitted(&mut self, lsn: Lsn, last: Seq, durable: Lsn) {
        self.on_synced(durable);
        self.unsynced.push_back((lsn, last.0));
    }

    /// Makes the bodies submitted up to `lsn` evictable.
    pub fn on_synced(&mut self, lsn: Lsn) {
        while let Some((_, seq)) = self.unsynced.pop_front_if(|(write_lsn, _)| *write_lsn <= lsn) {
            self.durable_up_to = self.durable_up_to.max(seq);
        }
    }

    /// The highest sequence number up to which journalled messages are durable.
    pub fn durable_up_to(&self) -> Seq {
        Seq(self.durable_up_to)
    }

    /// Whether every message in `seqs` is in the journal.
    pub fn is_journalled(&self, seqs: &RangeInclusive<Seq>) -> bool {
        let mut cached =
            self.entries.keys_between_rev(seqs.start().0.saturating_sub(1), seqs.end().0);
        self.totals[0].messages == 0
            || cached.all(|seq| self.entries.get(seq).is_none_or(|body| body.journalled))
    }

    /// Marks the messages up to `last` as durable, after recovery.
    pub fn mark_durable(&mut self, last: Seq) {
        self.durable_up_to = self.durable_up_to.max(last.0);
    }

    /// Keeps the bodies from `seq` on in memory until the next write is durable, because that write
    /// includes `seq`.
    pub fn mark_unsynced(&mut self, seq: Seq) {
        self.durable_up_to = self.durable_up_to.min(seq.0 - 1);
        self.unsynced.clear();
    }

    /// The messages up to `last` that are not in the journal, newest first.
    pub fn list_memory_only(&self, last: Seq) -> Vec<(Seq, Message)> {
        let seqs = self.entries.keys_between_rev(0, last.0);
        let bodies = seqs.filter_map(|seq| Some((Seq(seq), self.entries.get(seq)?)));
        let bodies = bodies.filter(|(_, body)| !body.journalled);
        bodies.map(|(seq, body)| (seq, body.message.clone())).collect()
    }

    /// Evicts durable bodies until at most `max_bytes` are cached or none is evictable.
    ///
    /// Bodies before `oldest_ready` go first, because they have been delivered and are needed only
    /// after a requeue. Ready bodies follow, newest first.
    pub fn evict(&mut self, max_bytes: u64, oldest_ready: Seq) {
        if self.usage.cached <= max_bytes || self.durable_up_to <= self.evicted_up_to {
            return;
        }
        let mut excess = self.usage.cached - max_bytes;
        let mut victims = Vec::new();
        let last_delivered =
            oldest_ready.0.saturating_sub(1).clamp(self.evicted_up_to, self.durable_up_to);
        let seqs = self.entries.keys_between_rev(self.evicted_up_to, last_delivered);
        for seq in seqs.chain(self.entries.keys_between_rev(last_delivered, self.durable_up_to)) {
            if excess == 0 {
                break;
            }
            if let Some(body) = self.entries.get(seq)
                && body.journalled
            {
                excess = excess.saturating_sub(body.memory_size());
                victims.push(seq);
            }
        }
        if excess > 0 {
            self.evicted_up_to = self.durable_up_to;
        }
        for seq in victims {
            self.remove(Seq(seq));
        }
    }
}

/// Returns the message in a buffer of its own, copying only if necessary.
pub fn to_detached(message: &Message) -> Message {
    let owns_buffer = message.buffer_len() == message.encoded_len() - Message::OVERHEAD;
    if owns_buffer { message.clone() } else { message.detach() }
}

/// Whether a message is small and shares a larger buffer.
fn pins_buffer(message: &Message) -> bool {
    let length = message.encoded_len();
    message.buffer_len() > length - Message::OVERHEAD && length < READ_BUFFER_BYTES / 2
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn body(journalled: bool) -> CachedBody {
        CachedBody { message: Message::from_parts("", "q", &[0, 0], &[0; 1000]), journalled }
    }

    fn in_memory(bodies: &BodyCache) -> Vec<u64> {
        (0..100).filter(|seq| bodies.get(Seq(*seq)).is_some()).collect()
    }

    #[test]
    fn durable_writes_are_forgotten_without_eviction() {
        let mut bodies = BodyCache::default();
        for lsn in 1..=100 {
            bodies.on_submitted(Lsn(lsn), Seq(lsn), Lsn(lsn - 1));
        }
        assert_eq!((bodies.unsynced.len(), bodies.durable_up_to()), (1, Seq(99)));
    }

    #[test]
    fn wide_fanout_shares_one_detached_copy() {
        let message = Message::from_spans(Bytes::from(vec![0; 100]), 0..2, 2..4, 4..50).unwrap();
        let content = crate::command::Content::for_targets(message, 100);
        let (first, second) = (to_detached(content.message()), to_detached(content.message()));
        assert_eq!((first.body().as_ptr(), first.buffer_len()), (second.body().as_ptr(), 50));
    }

    #[test]
    fn evicts_only_durable_bodies_newest_first() {
        let mut bodies = BodyCache::default();
        for seq in 1..=8 {
            bodies.insert(Seq(seq), body(seq > 3));
        }
        bodies.on_submitted(Lsn(5), Seq(6), Lsn(0));
        bodies.evict(0, Seq(1));
        assert_eq!(in_memory(&bodies), [1, 2, 3, 4, 5, 6, 7, 8], "nothing is durable");
        bodies.on_synced(Lsn(5));
        let one_less = bodies.usage().cached - 1;
        bodies.evict(one_less, Seq(1));
        assert_eq!(in_memory(&bodies), [1, 2, 3, 4, 5, 7, 8]);
        bodies.evict(0, Seq(1));
        assert_eq!(in_memory(&bodies), [1, 2, 3, 7, 8], "transient bodies are never evicted");
        // A body read back from disk can be below `evicted_up_to`.
        bodies.insert(Seq(4), body(true));
        bodies.evict(0, Seq(1));
        assert_eq!(in_memory(&bodies), [1, 2, 3, 7, 8]);
    }

    #[test]
    fn evicts_delivered_bodies_before_ready_bodies() {
        let mut bodies = BodyCache::default();
        for seq in 1..=6 {
            bodies.insert(Seq(seq), body(true));
        }
        bodies.mark_durable(Seq(6));
        let size = bodies.usage().cached / 6;
        bodies.evict(size * 5, Seq(4));
        assert_eq!(in_memory(&bodies), [1, 2, 4, 5, 6]);
        bodies.evict(size * 2, Seq(4));
        assert_eq!(in_memory(&bodies), [4, 5]);
        bodies.insert(Seq(1), body(true));
        bodies.evict(0, Seq(u64::MAX));
        assert!(in_memory(&bodies).is_empty(), "delivered bodies are evictable");
    }

    #[test]
    fn remove_range_reports_journalled_messages() {
        let mut bodies = BodyCache::default();
        bodies.insert(Seq(1), body(false));
        bodies.insert(Seq(2), body(false));
        assert!(!bodies.remove_range(Seq(1), Seq(2)), "neither message is journalled");
        bodies.insert(Seq(3), body(false));
        assert!(bodies.remove_range(Seq(3), Seq(4)), "message 4 is on disk");
        assert_eq!((bodies.len(), bodies.usage()), (0, MemoryUsage::default()));
    }

    /// Returns `count` messages of 16 bytes, spread evenly over `buffer`.
    fn bodies_from_buffer(buffer: &Bytes, count: usize) -> impl Iterator<Item = CachedBody> {
        let size = READ_BUFFER_BYTES / count;
        (0..count).map(move |index| {
            let slice = buffer.slice(index * size..(index + 1) * size);
            let message =
                Message::from_spans(slice, 0..2, 2..4, 8..20).expect("zeroed spans are valid");
            CachedBody { message, journalled: true }
        })
    }

    #[test]
    fn detach_oldest_releases_read_buffers() {
        let buffers: Vec<Bytes> =
            (0..10).map(|_| Bytes::from(vec![0; READ_BUFFER_BYTES])).collect();
        let mut bodies = BodyCache::default();
        let mut new_pins = 0;
        let mut next = 0;
        for buffer in &buffers {
            // Keep one of the two messages in each buffer.
            for body in bodies_from_buffer(buffer, 2) {
                next += 1;
                bodies.insert(Seq(next), body);
            }
            bodies.remove(Seq(next));
            new_pins += bodies.take_new_pins();
            while new_pins > 3 {
                bodies.detach_oldest();
                new_pins -= 1;
            }
        }
        let usage = bodies.usage();
        let pinned = buffers.iter().filter(|buffer| !buffer.is_unique()).count();
        assert!((1..=6).contains(&pinned), "each range pins one or two buffers: {pinned}");
        for _ in 0..new_pins {
            bodies.detach_oldest();
        }
        assert!(buffers.iter().all(Bytes::is_unique));
        assert_eq!((bodies.len(), bodies.usage()), (10, usage));
        assert_eq!(bodies.get(Seq(1)).expect("body is cached").message.body(), [0; 12]);
        assert!(bodies.pinned.is_empty());
    }

    #[test]
    fn bodies_in_one_buffer_count_as_one_pin() {
        let buffer = Bytes::from(vec![0; READ_BUFFER_BYTES]);
        let mut bodies = BodyCache::default();
        for (body, seq) in bodies_from_buffer(&buffer, 100).zip(1..) {
            bodies.insert(Seq(seq), body);
        }
        assert_eq!(bodies.take_new_pins(), 1);
        // A body that fills all or most of its buffer does not count as a pin.
        bodies.insert(Seq(101), body(true));
        let large = Message::from_spans(buffer.slice(..), 0..2, 2..4, 8..READ_BUFFER_BYTES);
        let large = large.expect("zeroed spans are valid");
        bodies.insert(Seq(102), CachedBody { message: large, journalled: true });
        assert_eq!(bodies.take_new_pins(), 0);
    }
}
