//! The ready messages, in delivery order.
//!
//! ```text
//!  quorum queues only:  [ requeued ]   delivered first, in requeue order
//!
//!  level 9   [ requeued, by seq ] [ backlog: chunk chunk chunk ]
//!  level 4   [ requeued, by seq ] [ backlog: chunk ]
//!  level 0   …
//! ```
//!
//! A backlog is a FIFO in `Seq` order, so every message popped from it is older than those that
//! remain. A requeued message therefore regains its position through the small ordered map in front
//! of the backlog. Only a move removes messages from the middle of a backlog or puts them back
//! there, which rewrites one chunk.
//!
//! A ready message takes 8 bytes. If any message in a chunk has a TTL or a delivery count, every
//! message in that chunk takes 16 more.

pub(crate) mod indexed_fifo;
mod snapshot;

use std::collections::{BTreeMap, VecDeque};

use model::id::Seq;
use model::time::Timestamp;

use crate::message::{Message, NEVER, SortedRun};
use crate::meta::SizeClass;
use crate::ready::indexed_fifo::IndexedFifo;
use crate::settings::Semantics;

/// Messages per chunk. At 2 KiB of slots, small queues stay small and the chunk overhead is below
/// half a byte per message.
const CHUNK_LEN: usize = 256;

/// All ready messages of a queue.
#[derive(Debug, Clone)]
pub(crate) struct ReadyMessages {
    semantics: Semantics,
    /// Requeued messages of a quorum queue, in requeue order.
    requeued: IndexedFifo,
    /// Highest priority first; levels appear when they are first used.
    levels: Vec<PriorityLevel>,
    len: u64,
    bytes: u64,
    /// Number of messages with a TTL.
    expiring: u64,
}

impl ReadyMessages {
    pub(crate) fn new(semantics: Semantics) -> Self {
        Self {
            semantics,
            requeued: IndexedFifo::default(),
            levels: Vec::new(),
            len: 0,
            bytes: 0,
            expiring: 0,
        }
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The non-empty levels and their lengths, highest priority first.
    pub(crate) fn level_lengths(&self) -> impl Iterator<Item = (u8, u64)> {
        let levels = self.levels.iter().filter(|level| level.oldest().is_some());
        levels.map(|level| (level.priority, level.requeued.len() as u64 + level.backlog.len))
    }

    /// Whether any message has a TTL.
    pub(crate) fn has_deadlines(&self) -> bool {
        self.expiring > 0
    }

    /// Appends a message, which must be newer than every message ever pushed to its level.
    pub(crate) fn push(&mut self, message: Message) {
        self.track(&message);
        self.level_mut(message.priority).backlog.push(&message);
    }

    /// Requeues a popped message as the queue type prescribes.
    pub(crate) fn requeue(&mut self, message: Message) {
        match self.semantics {
            Semantics::Classic => self.requeue_in_place(message),
            Semantics::Quorum => {
                self.track(&message);
                self.requeued.push(message);
            }
        }
    }

    /// Sorts the requeued messages of a quorum queue by priority, then age.
    pub(crate) fn sort_requeued(&mut self) {
        let mut messages: Vec<Message> =
            std::mem::take(&mut self.requeued).iter().copied().collect();
        messages.sort_unstable_by_key(|message| (std::cmp::Reverse(message.priority), message.seq));
        for message in messages {
            self.requeued.push(message);
        }
    }

    /// Requeues a popped or removed message at its original position.
    pub(crate) fn requeue_in_place(&mut self, message: Message) {
        self.track(&message);
        let level = self.level_mut(message.priority);
        if level.backlog.front_seq().is_some_and(|front| front < message.seq) {
            return level.backlog.insert(&message);
        }
        let previous = level.requeued.insert(message.seq, message);
        debug_assert!(previous.is_none(), "message requeued twice");
    }

    /// Removes the next message to deliver, without checking its TTL.
    pub(crate) fn pop(&mut self) -> Option<Message> {
        let message = match self.requeued.pop() {
            Some(message) => message,
            None => self.levels.iter_mut().find_map(PriorityLevel::pop)?,
        };
        self.untrack(&message);
        Some(message)
    }

    /// Removes a message from any position.
    pub(crate) fn remove(&mut self, seq: Seq) -> Option<Message> {
        let message = match self.requeued.remove(seq) {
            Some(message) => message,
            None => self.levels.iter_mut().find_map(|level| level.remove(seq))?,
        };
        self.untrack(&message);
        Some(message)
    }

    /// Removes an expired message from the head of any level.
    pub(crate) fn pop_expired(&mut self, now: Timestamp) -> Option<Message> {
        if self.expiring == 0 {
            return None;
        }
        let message = if self.requeued.front().is_some_and(|message| message.expires_at <= now) {
            self.requeued.pop()?
        } else {
            self.levels.iter_mut().find(|level| level.deadline() <= now)?.pop()?
        };
        self.untrack(&message);
        Some(message)
    }

    /// Removes the message to drop on overflow: the first requeued message of a quorum queue,
    /// otherwise the oldest message of the lowest priority.
    pub(crate) fn drop_head(&mut self) -> Option<Message> {
        let message = match self.requeued.pop() {
            Some(message) => message,
            None => self.levels.iter_mut().rev().find_map(PriorityLevel::pop)?,
        };
        self.untrack(&message);
        Some(message)
    }

    /// The earliest expiry time among the heads of the levels, or [`NEVER`].
    pub(crate) fn deadline(&self) -> Timestamp {
        if self.expiring == 0 {
            return NEVER;
        }
        let requeued = self.requeued.front().map_or(NEVER, |message| message.expires_at);
        self.levels.iter().map(PriorityLevel::deadline).fold(requeued, Timestamp::min)
    }

    /// The lowest sequence number.
    pub(crate) fn oldest(&self) -> Option<Seq> {
        let requeued = self.requeued.oldest();
        self.levels.iter().filter_map(PriorityLevel::oldest).chain(requeued).min()
    }

    pub(crate) fn find(&self, seq: Seq) -> Option<Message> {
        self.requeued.find(seq).or_else(|| self.levels.iter().find_map(|level| level.find(seq)))
    }

    /// The messages from sequence number `first` on.
    pub(crate) fn runs_from(&self, first: Seq) -> Vec<SortedRun<'_>> {
        let mut runs: Vec<SortedRun<'_>> = vec![Box::new(self.requeued.iter_from(first))];
        for level in &self.levels {
            runs.push(Box::new(level.requeued.range(first..).map(|(_, message)| *message)));
            runs.push(Box::new(level.backlog.iter_from(first, level.priority)));
        }
        runs
    }

    /// The message at the zero-based `position` in delivery order.
    pub(crate) fn nth(&self, position: u64) -> Option<Message> {
        let mut remaining = usize::try_from(position).ok()?;
        if let Some(message) = self.requeued.iter().nth(remaining) {
            return Some(*message);
        }
        remaining -= self.requeued.len();
        for level in &self.levels {
            if let Some(message) = level.requeued.values().nth(remaining) {
                return Some(*message);
            }
            remaining -= level.requeued.len();
            if let Some(message) = level.backlog.nth(&mut remaining, level.priority) {
                return Some(message);
            }
        }
        None
    }

    /// Removes all messages, passing their sequence numbers to `on_removed` in ascending order.
    pub(crate) fn clear(&mut self, mut on_removed: impl FnMut(Seq)) {
        if let [level] = &mut self.levels[..]
            && level.requeued.is_empty()
            && self.requeued.is_empty()
        {
            level.backlog.seqs().for_each(on_removed);
        } else {
            let mut seqs: Vec<Seq> = self.requeued.seqs().collect();
            for level in &self.levels {
                seqs.extend(level.requeued.keys());
                seqs.extend(level.backlog.seqs());
            }
            seqs.sort_unstable();
            seqs.into_iter().for_each(&mut on_removed);
        }
        *self = Self::new(self.semantics);
    }

    pub(crate) fn shrink(&mut self) {
        self.requeued.shrink();
        self.levels.retain(|level| level.oldest().is_some());
        self.levels.shrink_to_fit();
        for level in &mut self.levels {
            level.backlog.shrink();
        }
    }

    fn track(&mut self, message: &Message) {
        self.len += 1;
        self.bytes += u64::from(message.bytes);
        self.expiring += u64::from(message.expires_at != NEVER);
    }

    fn untrack(&mut self, message: &Message) {
        self.len -= 1;
        self.bytes -= u64::from(message.bytes);
        self.expiring -= u64::from(message.expires_at != NEVER);
    }

    fn level_mut(&mut self, priority: u8) -> &mut PriorityLevel {
        let index = match &self.levels[..] {
            [only] if only.priority == priority => 0,
            levels => match levels.binary_search_by(|level| priority.cmp(&level.priority)) {
                Ok(index) => index,
                Err(index) => {
                    self.levels.insert(index, PriorityLevel::new(priority));
                    index
                }
            },
        };
        &mut self.levels[index]
    }
}

/// The messages of one priority.
#[derive(Debug, Clone)]
struct PriorityLevel {
    priority: u8,
    /// Messages requeued at their original position. All are older than the backlog.
    requeued: BTreeMap<Seq, Message>,
    backlog: Backlog,
}

impl PriorityLevel {
    fn new(priority: u8) -> Self {
        Self { priority, requeued: BTreeMap::new(), backlog: Backlog::default() }
    }

    fn pop(&mut self) -> Option<Message> {
        let requeued = self.requeued.pop_first().map(|(_, message)| message);
        requeued.or_else(|| self.backlog.pop(self.priority))
    }

    /// The expiry time of the first message, or [`NEVER`].
    fn deadline(&self) -> Timestamp {
        match self.requeued.first_key_value() {
            Some((_, message)) => message.expires_at,
            None => self.backlog.front_deadline(),
        }
    }

    fn oldest(&self) -> Option<Seq> {
        self.requeued.keys().next().copied().or_else(|| self.backlog.front_seq())
    }

    fn find(&self, seq: Seq) -> Option<Message> {
        self.requeued.get(&seq).copied().or_else(|| self.backlog.find(seq, self.priority))
    }

    fn remove(&mut self, seq: Seq) -> Option<Message> {
        self.requeued.remove(&seq).or_else(|| self.backlog.remove(seq, self.priority))
    }
}

/// A chunked FIFO of messages in sequence number order.
#[derive(Debug, Clone, Default)]
struct Backlog {
    /// A chunk may be empty only if it is the only one. It is kept so that a queue that repeatedly
    /// fills and drains does not allocate.
    chunks: VecDeque<Chunk>,
    len: u64,
}

#[derive(Debug, Clone)]
struct Chunk {
    /// Sequence number of the first message that was pushed. Slot offsets are relative to it.
    base: u64,
    /// Number of leading slots that were already popped.
    consumed: usize,
    slots: Vec<PackedMessage>,
    /// Either empty or parallel to `slots`.
    extras: Vec<ExtraFields>,
}

/// The fields that every message needs, in 8 bytes.
#[derive(Debug, Clone, Copy)]
struct PackedMessage {
    /// The offset from the chunk's base, the size class and the [`DELIVERED`] flag.
    offset: u32,
    bytes: u32,
}

const DELIVERED: u32 = 1 << 31;
/// The five bits below [`DELIVERED`] hold the size class of the properties.
const CLASS_SHIFT: u32 = 26;
const OFFSET_MASK: u32 = (1 << CLASS_SHIFT) - 1;
const MAX_OFFSET: u64 = OFFSET_MASK as u64;
const _: () = assert!(size_of::<PackedMessage>() == 8);

/// Fields that are stored only in chunks that need them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ExtraFields {
    expires_at: Timestamp,
    delivery_count: u32,
    acquired_count: u32,
}

impl ExtraFields {
    const NONE: Self = Self { expires_at: NEVER, delivery_count: 0, acquired_count: 0 };
}

impl Backlog {
    fn push(&mut self, message: &Message) {
        self.len += 1;
        match self.chunks.back_mut() {
            Some(chunk) if chunk.can_append(message.seq) => chunk.push(message),
            last => {
                let mut chunk = Chunk::with_capacity(if last.is_some() { CHUNK_LEN } else { 4 });
                chunk.push(message);
                self.chunks.push_back(chunk);
            }
        }
    }

    fn pop(&mut self, priority: u8) -> Option<Message> {
        let chunk = self.chunks.front_mut()?;
        if chunk.consumed == chunk.slots.len() {
            return None;
        }
        let message = chunk.message(chunk.consumed, priority);
        chunk.consumed += 1;
        self.len -= 1;
        if chunk.consumed == chunk.slots.len() {
            self.recycle(0);
        }
        Some(message)
    }

    fn remove(&mut self, seq: Seq, priority: u8) -> Option<Message> {
        let (index, slot) = self.locate(seq)?;
        let chunk = &mut self.chunks[index];
        let message = chunk.message(slot, priority);
        chunk.slots.remove(slot);
        self.len -= 1;
        if !chunk.extras.is_empty() {
            chunk.extras.remove(slot);
        }
        if chunk.consumed == chunk.slots.len() {
            self.recycle(index);
        }
        Some(message)
    }

    /// Drops the chunk at `index`, which has no messages left, or resets it if it is the only one.
    fn recycle(&mut self, index: usize) {
        if self.chunks.len() > 1 {
            self.chunks.remove(index);
        } else {
            let chunk = &mut self.chunks[index];
            chunk.slots.clear();
            chunk.extras.clear();
            chunk.consumed = 0;
        }
    }

    /// Inserts a message that is newer than the first one. Its chunk is split if it overflows.
    fn insert(&mut self, message: &Message) {
        let index = self.chunks.partition_point(|chunk| chunk.base <= message.seq.0) - 1;
        let chunk = &self.chunks[index];
        let slots = chunk.consumed..chunk.slots.len();
        let mut messages: Vec<Message> =
            slots.map(|slot| chunk.message(slot, message.priority)).collect();
        let position = messages.partition_point(|other| other.seq < message.seq);
        messages.insert(position, *message);
        self.len += 1;
        let mut rebuilt = Self::default();
        for message in &messages {
            rebuilt.push(message);
        }
        let mut parts = rebuilt.chunks.into_iter();
        self.chunks[index] = parts.next().expect("a message was pushed");
        for part in parts.rev() {
            self.chunks.insert(index + 1, part);
        }
    }

    fn front_seq(&self) -> Option<Seq> {
        let chunk = self.chunks.front()?;
        (chunk.consumed < chunk.slots.len()).then(|| chunk.seq(chunk.consumed))
    }

    fn front_deadline(&self) -> Timestamp {
        self.chunks
            .front()
            .and_then(|chunk| chunk.extras.get(chunk.consumed))
            .map_or(NEVER, |extra| extra.expires_at)
    }

    fn seqs(&self) -> impl Iterator<Item = Seq> {
        self.chunks
            .iter()
            .flat_map(|chunk| (chunk.consumed..chunk.slots.len()).map(|index| chunk.seq(index)))
    }

    fn iter_from(&self, first: Seq, priority: u8) -> impl Iterator<Item = Message> {
        let start = self.chunks.partition_point(|chunk| chunk.base <= first.0).saturating_sub(1);
        let messages = self.chunks.range(start..).flat_map(move |chunk| {
            (chunk.consumed..chunk.slots.len()).map(move |index| chunk.message(index, priority))
        });
        messages.skip_while(move |message| message.seq < first)
    }

    /// The message at index `remaining`. If the backlog is too short, subtracts its length from
    /// `remaining` and returns `None`.
    fn nth(&self, remaining: &mut usize, priority: u8) -> Option<Message> {
        for chunk in &self.chunks {
            let waiting = chunk.slots.len() - chunk.consumed;
            if *remaining < waiting {
                return Some(chunk.message(chunk.consumed + *remaining, priority));
            }
            *remaining -= waiting;
        }
        None
    }

    fn find(&self, seq: Seq, priority: u8) -> Option<Message> {
        let (index, slot) = self.locate(seq)?;
        Some(self.chunks[index].message(slot, priority))
    }

    /// The index of the chunk that contains `seq`, and of its slot.
    fn locate(&self, seq: Seq) -> Option<(usize, usize)> {
        let index = self.chunks.partition_point(|chunk| chunk.base <= seq.0).checked_sub(1)?;
        let chunk = &self.chunks[index];
        let remaining = &chunk.slots[chunk.consumed..];
        let offset = seq.0 - chunk.base;
        let found = remaining.binary_search_by_key(&offset, |slot| slot.offset().into()).ok()?;
        Some((index, chunk.consumed + found))
    }

    fn shrink(&mut self) {
        self.chunks.retain(|chunk| chunk.consumed < chunk.slots.len());
        self.chunks.shrink_to_fit();
        for chunk in &mut self.chunks {
            chunk.slots.shrink_to_fit();
            chunk.extras.shrink_to_fit();
        }
    }
}

impl Chunk {
    fn with_capacity(slots: usize) -> Self {
        Self { base: 0, consumed: 0, slots: Vec::with_capacity(slots), extras: Vec::new() }
    }

    fn can_append(&self, seq: Seq) -> bool {
        self.slots.is_empty() || (self.slots.len() < CHUNK_LEN && seq.0 - self.base <= MAX_OFFSET)
    }

    fn push(&mut self, message: &Message) {
        if self.slots.is_empty() {
            self.base = message.seq.0;
        }
        let offset =
            u32::try_from(message.seq.0 - self.base).expect("checked by Chunk::can_append");
        let flag = if message.delivered { DELIVERED } else { 0 };
        let Message { expires_at, delivery_count, acquired_count, .. } = *message;
        let extra = ExtraFields { expires_at, delivery_count, acquired_count };
        if !self.extras.is_empty() {
            self.extras.push(extra);
        } else if extra != ExtraFields::NONE {
            // Reserve for the whole chunk, since all later messages will need an entry too.
            self.extras.reserve_exact(self.slots.capacity().max(self.slots.len() + 1));
            self.extras.resize(self.slots.len(), ExtraFields::NONE);
            self.extras.push(extra);
        }
        let class = u32::from(message.properties.0) << CLASS_SHIFT;
        self.slots.push(PackedMessage { offset: offset | class | flag, bytes: message.bytes });
    }

    fn seq(&self, index: usize) -> Seq {
        Seq(self.base + u64::from(self.slots[index].offset()))
    }

    fn message(&self, index: usize, priority: u8) -> Message {
        let slot = self.slots[index];
        let extra = self.extras.get(index).copied().unwrap_or(ExtraFields::NONE);
        Message {
            seq: Seq(self.base + u64::from(slot.offset())),
            expires_at: extra.expires_at,
            bytes: slot.bytes,
            properties: SizeClass(((slot.offset >> CLASS_SHIFT) & 31) as u8),
            delivery_count: extra.delivery_count,
            acquired_count: extra.acquired_count,
            priority,
            delivered: slot.offset & DELIVERED != 0,
        }
    }
}

impl PackedMessage {
    fn offset(self) -> u32 {
        self.offset & OFFSET_MASK
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(seq: u64) -> Message {
        Message {
            seq: Seq(seq),
            properties: SizeClass(0),
            expires_at: NEVER,
            bytes: 1,
            delivery_count: 0,
            acquired_count: 0,
            priority: 0,
            delivered: false,
        }
    }

    #[test]
    fn backlog_preserves_message_fields() {
        let mut backlog = Backlog::default();
        let mut messages = Vec::new();
        for index in 0..2_000_u64 {
            let mut message = message(index * 3 + (index / 700) * (1 << 33));
            message.bytes = u32::try_from(index).unwrap();
            message.delivered = index % 5 == 0;
            if index % 401 == 17 {
                message.expires_at = Timestamp(index);
                message.delivery_count = 2;
            }
            backlog.push(&message);
            messages.push(message);
        }
        for message in &messages {
            assert_eq!(backlog.find(message.seq, 0), Some(*message));
            assert_eq!(backlog.find(message.seq.next(), 0), None);
        }
        assert!(backlog.seqs().eq(messages.iter().map(|message| message.seq)));
        for (popped, message) in messages.iter().enumerate() {
            assert_eq!(backlog.front_seq(), Some(message.seq), "after {popped}");
            assert_eq!(backlog.front_deadline(), message.expires_at);
            assert_eq!(backlog.pop(0), Some(*message));
            assert_eq!(backlog.find(message.seq, 0), None);
        }
        assert_eq!(backlog.pop(0), None);
        assert_eq!(backlog.front_seq(), None);
        backlog.push(&message(u64::MAX));
        assert_eq!(backlog.pop(0), Some(message(u64::MAX)));
    }

    #[test]
    fn messages_removed_from_the_middle_regain_their_positions() {
        let to_message = |index: u64| Message {
            acquired_count: u32::from(index % 300 == 7),
            ..message(index * 3 + (index / 700) * (1 << 33))
        };
        let messages: Vec<Message> = (0..2_000).map(to_message).collect();
        let mut ready = ReadyMessages::new(Semantics::Classic);
        for message in &messages {
            ready.push(*message);
        }
        assert_eq!(ready.pop(), Some(messages[0]));
        // Empties whole chunks, including the last, so that their neighbours must be split.
        let selected = || (1..2_000_usize).filter(|index| index % 3 == 1 || index % 1_000 > 400);
        for index in selected() {
            assert_eq!(ready.remove(messages[index].seq), Some(messages[index]));
            assert_eq!(ready.remove(messages[index].seq), None);
        }
        assert_eq!(ready.len(), 1_999 - selected().count() as u64);
        let (odd, even): (Vec<usize>, Vec<usize>) = selected().partition(|index| index % 2 == 1);
        for index in even.into_iter().rev().chain(odd) {
            ready.requeue_in_place(messages[index]);
        }
        assert!(messages[1..].iter().all(|message| ready.find(message.seq) == Some(*message)));
        assert_eq!(std::iter::from_fn(|| ready.pop()).collect::<Vec<_>>(), &messages[1..]);
    }

    #[test]
    fn nth_matches_pop_order() {
        for semantics in [Semantics::Classic, Semantics::Quorum] {
            let mut ready = ReadyMessages::new(semantics);
            for seq in 0..2000 {
                ready.push(Message { priority: (seq % 3) as u8, ..message(seq) });
            }
            let taken: Vec<Message> = (0..700).map_while(|_| ready.pop()).collect();
            for message in taken[40..60].iter().chain(&taken[690..]).rev() {
                ready.requeue(*message);
            }
            let peeked: Vec<Message> = (0..).map_while(|position| ready.nth(position)).collect();
            assert_eq!(peeked.len() as u64, ready.len());
            let mut copy = ready.clone();
            assert!(peeked.iter().eq(&std::iter::from_fn(|| copy.pop()).collect::<Vec<_>>()));
            assert_eq!(ready.nth(ready.len()), None);
            assert_eq!(ready.nth(u64::MAX), None);
            ready.clear(|_| ());
            assert_eq!(ready.nth(0), None);
        }
    }

    #[test]
    fn level_lengths_exclude_the_requeued_messages_of_a_quorum_queue() {
        let mut ready = ReadyMessages::new(Semantics::Quorum);
        ready.push(Message { priority: 9, ..message(0) });
        for seq in 1..=1000 {
            ready.push(Message { priority: (seq % 2) as u8, ..message(seq) });
        }
        assert!(ready.level_lengths().eq([(9, 1), (1, 500), (0, 500)]));
        let taken: Vec<Message> = (0..301).map_while(|_| ready.pop()).collect();
        ready.requeue(taken[0]);
        ready.requeue_in_place(taken[300]);
        assert!(ready.level_lengths().eq([(1, 201), (0, 500)]));
        ready.clear(|_| ());
        assert_eq!(ready.level_lengths().count(), 0);
    }

    #[test]
    fn level_lengths_follow_removal_from_and_return_to_the_middle() {
        let mut ready = ReadyMessages::new(Semantics::Classic);
        for seq in 0..3 {
            ready.push(message(seq));
        }
        assert_eq!(ready.remove(Seq(1)), Some(message(1)));
        assert!(ready.level_lengths().eq([(0, 2)]));
        ready.requeue_in_place(message(1));
        assert!(ready.level_lengths().eq([(0, 3)]));
    }

    #[test]
    fn clear_reports_seqs_in_ascending_order() {
        for semantics in [Semantics::Classic, Semantics::Quorum] {
            let mut ready = ReadyMessages::new(semantics);
            for seq in 0..10 {
                ready.push(Message { priority: (seq % 3) as u8, ..message(seq) });
            }
            let taken = [ready.pop().unwrap(), ready.pop().unwrap()];
            ready.requeue(taken[1]);
            ready.requeue(taken[0]);
            let mut seqs = Vec::new();
            ready.clear(|seq| seqs.push(seq.0));
            assert_eq!(seqs, (0..10).collect::<Vec<_>>());
            assert!(ready.is_empty() && ready.bytes() == 0 && ready.oldest().is_none());
        }
    }
}
