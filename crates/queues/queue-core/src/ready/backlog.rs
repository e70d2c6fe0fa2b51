//! A FIFO of messages in sequence number order, in chunks that are loaded or paged out.
//!
//! A loaded message takes 8 bytes. If any message in a chunk has a TTL or a delivery count, every
//! message in that chunk takes 16 more. Clones share the chunks, which makes a snapshot cheap.

use std::collections::{BTreeSet, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use model::id::Seq;
use model::time::Timestamp;

use crate::message::{Message, NEVER};
use crate::meta::SizeClass;
use crate::queue::paging::Page;

/// Messages per chunk. At 2 KiB of slots, small queues stay small and the chunk overhead is below
/// half a byte per message.
const CHUNK_LEN: usize = 256;
/// Loading a page reads every record in its range, so a chunk that has a smaller share of them stays
/// in memory.
const MAX_SPARSENESS: u64 = 64;

#[derive(Debug, Clone, Default)]
pub(crate) struct Backlog {
    /// A chunk may be empty only if it is the only one. It is kept so that a queue that repeatedly
    /// fills and drains does not allocate.
    chunks: VecDeque<Chunk>,
    len: u64,
    page_count: usize,
    /// The bases of the loaded chunks that [`Self::page_out`] has yet to consider.
    candidates: BTreeSet<u64>,
    /// The highest sequence number that was removed from the middle.
    last_removed: Option<Seq>,
}

#[derive(Debug, Clone)]
enum Chunk {
    Loaded(Loaded),
    Paged(Page),
}

#[derive(Debug, Clone)]
struct Loaded {
    /// Sequence number of the first message that was pushed. Slot offsets are relative to it.
    base: u64,
    /// Number of leading slots that were already popped.
    consumed: usize,
    /// The chunk could not be rebuilt from the records in its range, because some belong to messages
    /// that have been taken out, or are damaged.
    is_kept: bool,
    contents: Arc<Contents>,
}

#[derive(Debug, Clone, Default)]
struct Contents {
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
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// `resident` is `None` if the backlog is never paged out.
    pub(crate) fn push(&mut self, message: &Message, resident: Option<usize>) {
        self.len += 1;
        let max_len = resident.map_or(CHUNK_LEN, |resident| (resident / 4).clamp(1, CHUNK_LEN));
        match self.chunks.back_mut() {
            Some(Chunk::Loaded(chunk)) if chunk.can_append(message.seq, max_len) => {
                chunk.push(message);
                chunk.is_kept |= self.last_removed >= Some(Seq(chunk.base));
            }
            last => {
                if let (Some(Chunk::Loaded(full)), Some(_)) = (&last, resident) {
                    self.candidates.insert(full.base);
                }
                let mut chunk = Loaded::with_capacity(if last.is_some() { max_len } else { 4 });
                chunk.push(message);
                self.chunks.push_back(Chunk::Loaded(chunk));
            }
        }
    }

    pub(crate) fn push_page(&mut self, page: Page) {
        if let Some(Chunk::Loaded(last)) = self.chunks.back() {
            self.candidates.insert(last.base);
        }
        self.chunks.pop_back_if(|last| last.len() == 0);
        self.chunks.push_back(Chunk::Paged(page));
        self.len += u64::from(page.len);
        self.page_count += 1;
    }

    /// Returns `None` if the backlog is empty or its first message is paged out.
    pub(crate) fn pop(&mut self, priority: u8) -> Option<Message> {
        let Chunk::Loaded(chunk) = self.chunks.front_mut()? else { return None };
        let message = chunk.message(chunk.remaining().next()?, priority);
        chunk.consumed += 1;
        self.len -= 1;
        if chunk.remaining().is_empty() {
            self.recycle(0);
        }
        Some(message)
    }

    pub(crate) fn remove(&mut self, seq: Seq, priority: u8) -> Option<Message> {
        let (index, slot) = self.locate(seq)?;
        let Chunk::Loaded(chunk) = &mut self.chunks[index] else { return None };
        let message = chunk.message(slot, priority);
        let Contents { slots, extras } = Arc::make_mut(&mut chunk.contents);
        slots.remove(slot);
        if !extras.is_empty() {
            extras.remove(slot);
        }
        chunk.is_kept = true;
        self.last_removed = self.last_removed.max(Some(seq));
        self.len -= 1;
        if chunk.remaining().is_empty() {
            self.recycle(index);
        }
        Some(message)
    }

    /// Drops the chunk at `index`, which has no messages left, or resets it if it is the only one.
    fn recycle(&mut self, index: usize) {
        self.candidates.remove(&self.chunks[index].base());
        if self.chunks.len() > 1 {
            self.chunks.remove(index);
        } else if let Chunk::Loaded(chunk) = &mut self.chunks[index] {
            let Contents { slots, extras } = Arc::make_mut(&mut chunk.contents);
            slots.clear();
            extras.clear();
            (chunk.consumed, chunk.is_kept) = (0, false);
        }
    }

    /// Puts back a removed message that is newer than the first one. Its chunk is split if it
    /// overflows.
    pub(crate) fn insert(&mut self, message: &Message) {
        let index = self.chunks.partition_point(|chunk| chunk.base() <= message.seq.0) - 1;
        let mut messages: Vec<Message> = self.chunks[index].messages(message.priority).collect();
        let position = messages.partition_point(|other| other.seq < message.seq);
        messages.insert(position, *message);
        self.len += 1;
        // Chunks that lost a message stay loaded, so the message lies behind a page, not in it.
        let replaced = match self.chunks[index] {
            Chunk::Loaded(_) => index..index + 1,
            Chunk::Paged(_) => index + 1..index + 1,
        };
        self.splice(replaced, &messages, true);
    }

    /// Replaces the chunks at `indexes` with as many loaded ones as `messages` need.
    fn splice(&mut self, indexes: Range<usize>, messages: &[Message], keep_loaded: bool) {
        let mut rebuilt = Self::default();
        for message in messages {
            rebuilt.push(message, None);
        }
        let mut parts = rebuilt.chunks;
        for part in &mut parts {
            if let Chunk::Loaded(part) = part {
                part.is_kept = keep_loaded;
            }
        }
        for index in indexes.clone().rev() {
            self.candidates.remove(&self.chunks[index].base());
            match parts.pop_back() {
                Some(part) => self.chunks[index] = part,
                None => drop(self.chunks.remove(index)),
            }
        }
        for part in parts.into_iter().rev() {
            self.chunks.insert(indexes.start, part);
        }
    }

    /// Pages out the chunks behind the first `resident` messages, except the last. `is_stored`
    /// returns whether the journal has every message in a range.
    pub(crate) fn page_out(
        &mut self,
        priority: u8,
        resident: usize,
        durable_up_to: Seq,
        is_stored: &dyn Fn(RangeInclusive<Seq>) -> bool,
    ) {
        if self.candidates.is_empty() {
            return;
        }
        let Some(from) = self.chunks.get(self.head(resident).count()).map(Chunk::base) else {
            return;
        };
        while let Some(&base) = self.candidates.range(from..).next() {
            let index = self.chunks.partition_point(|chunk| chunk.base() < base);
            if let Some(Chunk::Loaded(chunk)) = self.chunks.get(index)
                && let Some(page) = chunk.to_page(priority)
            {
                if page.last > durable_up_to {
                    return;
                }
                if index + 1 < self.chunks.len() && is_stored(page.seqs()) {
                    self.chunks[index] = Chunk::Paged(page);
                    self.page_count += 1;
                }
            }
            self.candidates.remove(&base);
        }
    }

    /// Replaces `page` with `messages`, and returns whether the backlog had it. The messages are
    /// never paged out again if `keep_loaded` is set.
    pub(crate) fn page_in(&mut self, page: Page, messages: &[Message], keep_loaded: bool) -> bool {
        let index = self.chunks.partition_point(|chunk| chunk.base() < page.first.0);
        if !matches!(self.chunks.get(index), Some(Chunk::Paged(found)) if *found == page) {
            return false;
        }
        self.splice(index..index + 1, messages, keep_loaded);
        self.candidates.extend(messages.first().filter(|_| !keep_loaded).map(|first| first.seq.0));
        self.len = self.len + messages.len() as u64 - u64::from(page.len);
        self.page_count -= 1;
        true
    }

    /// The chunks that hold the first `count` messages.
    fn head(&self, mut count: usize) -> impl Iterator<Item = &Chunk> {
        self.chunks.iter().take_while(move |chunk| {
            let is_needed = count > 0;
            count = count.saturating_sub(chunk.len());
            is_needed
        })
    }

    /// The pages among the first `count` messages.
    pub(crate) fn head_pages(&self, count: usize) -> impl Iterator<Item = Page> {
        self.head(if self.has_pages() { count } else { 0 }).filter_map(Chunk::page)
    }

    /// The first page that ends at or after `seq`.
    pub(crate) fn page_from(&self, seq: Seq) -> Option<Page> {
        if !self.has_pages() {
            return None;
        }
        let start = self.chunks.partition_point(|chunk| chunk.base() <= seq.0).saturating_sub(1);
        self.chunks.range(start..).filter_map(Chunk::page).find(|page| seq <= page.last)
    }

    pub(crate) fn has_pages(&self) -> bool {
        self.page_count > 0
    }

    pub(crate) fn is_front_paged(&self) -> bool {
        matches!(self.chunks.front(), Some(Chunk::Paged(_)))
    }

    pub(crate) fn front_seq(&self) -> Option<Seq> {
        match self.chunks.front()? {
            Chunk::Loaded(chunk) => Some(chunk.seq(chunk.remaining().next()?)),
            Chunk::Paged(page) => Some(page.first),
        }
    }

    pub(crate) fn newest(&self) -> Option<Seq> {
        match self.chunks.back()? {
            Chunk::Loaded(chunk) => Some(chunk.seq(chunk.remaining().next_back()?)),
            Chunk::Paged(page) => Some(page.last),
        }
    }

    /// [`NEVER`] while the first message is paged out.
    pub(crate) fn front_deadline(&self) -> Timestamp {
        let Some(Chunk::Loaded(chunk)) = self.chunks.front() else { return NEVER };
        chunk.contents.extras.get(chunk.consumed).map_or(NEVER, |extra| extra.expires_at)
    }

    /// The sequence numbers of the loaded messages.
    pub(crate) fn seqs(&self) -> impl Iterator<Item = Seq> {
        let loaded = self.chunks.iter().filter_map(Chunk::loaded);
        loaded.flat_map(|chunk| chunk.remaining().map(|index| chunk.seq(index)))
    }

    /// The messages, with one `None` for each page.
    pub(crate) fn in_order(&self, priority: u8) -> impl Iterator<Item = Option<Message>> {
        self.chunks.iter().flat_map(move |chunk| {
            chunk.messages(priority).map(Some).chain(chunk.page().map(|_| None))
        })
    }

    /// The loaded messages from `first` on, up to the next page.
    pub(crate) fn iter_from(&self, first: Seq, priority: u8) -> impl Iterator<Item = Message> {
        let start = self.chunks.partition_point(|chunk| chunk.base() <= first.0).saturating_sub(1);
        let chunks = self.chunks.range(start..);
        let chunks = chunks.take_while(move |chunk| chunk.page().is_none_or(|it| it.last < first));
        let messages = chunks.flat_map(move |chunk| chunk.messages(priority));
        messages.skip_while(move |message| message.seq < first)
    }

    /// The message at index `remaining`, or its page. If the backlog is too short, subtracts its
    /// length from `remaining` and returns `None`.
    pub(crate) fn nth(&self, remaining: &mut usize, priority: u8) -> Option<Result<Message, Page>> {
        for chunk in &self.chunks {
            if *remaining < chunk.len() {
                return Some(match chunk {
                    Chunk::Loaded(chunk) => {
                        Ok(chunk.message(chunk.consumed + *remaining, priority))
                    }
                    Chunk::Paged(page) => Err(*page),
                });
            }
            *remaining -= chunk.len();
        }
        None
    }

    /// Finds a loaded message.
    pub(crate) fn find(&self, seq: Seq, priority: u8) -> Option<Message> {
        let (index, slot) = self.locate(seq)?;
        Some(self.chunks[index].loaded()?.message(slot, priority))
    }

    /// The index of the loaded chunk that contains `seq`, and of its slot.
    fn locate(&self, seq: Seq) -> Option<(usize, usize)> {
        let index = self.chunks.partition_point(|chunk| chunk.base() <= seq.0).checked_sub(1)?;
        let chunk = self.chunks[index].loaded()?;
        let remaining = &chunk.contents.slots[chunk.consumed..];
        let offset = seq.0 - chunk.base;
        let found = remaining.binary_search_by_key(&offset, |slot| slot.offset().into()).ok()?;
        Some((index, chunk.consumed + found))
    }
}

impl Chunk {
    fn base(&self) -> u64 {
        match self {
            Self::Loaded(chunk) => chunk.base,
            Self::Paged(page) => page.first.0,
        }
    }

    fn len(&self) -> usize {
        match self {
            Self::Loaded(chunk) => chunk.remaining().len(),
            Self::Paged(page) => page.len.into(),
        }
    }

    fn loaded(&self) -> Option<&Loaded> {
        if let Self::Loaded(chunk) = self { Some(chunk) } else { None }
    }

    fn page(&self) -> Option<Page> {
        if let Self::Paged(page) = self { Some(*page) } else { None }
    }

    /// Empty for a page.
    fn messages(&self, priority: u8) -> impl Iterator<Item = Message> {
        let loaded = self.loaded().into_iter();
        loaded
            .flat_map(move |chunk| chunk.remaining().map(move |slot| chunk.message(slot, priority)))
    }
}

impl Loaded {
    fn with_capacity(slots: usize) -> Self {
        let contents = Arc::new(Contents { slots: Vec::with_capacity(slots), extras: Vec::new() });
        Self { base: 0, consumed: 0, is_kept: false, contents }
    }

    /// The slots that have not been popped.
    fn remaining(&self) -> Range<usize> {
        self.consumed..self.contents.slots.len()
    }

    fn can_append(&self, seq: Seq, max_len: usize) -> bool {
        let len = self.contents.slots.len();
        len == 0 || (len < max_len && seq.0 - self.base <= MAX_OFFSET)
    }

    fn push(&mut self, message: &Message) {
        let Contents { slots, extras } = Arc::make_mut(&mut self.contents);
        if slots.is_empty() {
            self.base = message.seq.0;
        }
        let offset = u32::try_from(message.seq.0 - self.base).expect("checked by can_append");
        let flag = if message.delivered { DELIVERED } else { 0 };
        let Message { expires_at, delivery_count, acquired_count, .. } = *message;
        let extra = ExtraFields { expires_at, delivery_count, acquired_count };
        if !extras.is_empty() {
            extras.push(extra);
        } else if extra != ExtraFields::NONE {
            // Reserve for the whole chunk, since all later messages will need an entry too.
            extras.reserve_exact(slots.capacity().max(slots.len() + 1));
            extras.resize(slots.len(), ExtraFields::NONE);
            extras.push(extra);
        }
        let class = u32::from(message.properties.0) << CLASS_SHIFT;
        slots.push(PackedMessage { offset: offset | class | flag, bytes: message.bytes });
    }

    fn seq(&self, index: usize) -> Seq {
        Seq(self.base + u64::from(self.contents.slots[index].offset()))
    }

    fn message(&self, index: usize, priority: u8) -> Message {
        let slot = self.contents.slots[index];
        let extra = self.contents.extras.get(index).copied().unwrap_or(ExtraFields::NONE);
        Message {
            seq: Seq(self.base + u64::from(slot.offset())),
            expires_at: extra.expires_at,
            bytes: slot.bytes,
            properties: SizeClass(((slot.offset >> CLASS_SHIFT) & 31) as u8),
            delivery_count: extra.delivery_count,
            acquired_count: extra.acquired_count,
            suspicion: 0,
            priority,
            delivered: slot.offset & DELIVERED != 0,
        }
    }

    /// Describes the chunk, unless it must stay in memory.
    fn to_page(&self, priority: u8) -> Option<Page> {
        let Contents { slots, extras } = &*self.contents;
        let expiring = extras.iter().filter(|extra| extra.expires_at != NEVER).count();
        let page = Page {
            first: Seq(self.base),
            last: self.seq(self.remaining().next_back()?),
            bytes: slots.iter().map(|slot| u64::from(slot.bytes)).sum(),
            len: slots.len().try_into().ok()?,
            expiring: expiring.try_into().ok()?,
            priority,
        };
        let is_dense = page.last.0 - page.first.0 < MAX_SPARSENESS * u64::from(page.len);
        (is_dense && !self.is_kept && self.consumed == 0).then_some(page)
    }
}

impl PackedMessage {
    fn offset(self) -> u32 {
        self.offset & OFFSET_MASK
    }
}
