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
//! Messages with a group key are not in these lists, but in [`Groups`].
//!
//! A queue with one copy keeps only the ends of a backlog in memory; see [`crate::queue::paging`].

pub(crate) mod backlog;
pub(crate) mod indexed_fifo;
mod snapshot;

use std::collections::BTreeMap;

use model::id::Seq;
use model::scheduling::{GroupId, GroupRules};
use model::time::Timestamp;

use crate::groups::protection::Protection;
use crate::groups::{Groups, Next, Removal};
use crate::message::{Message, NEVER, SortedRun};
use crate::queue::paging::Page;
use crate::ready::backlog::Backlog;
use crate::ready::indexed_fifo::IndexedFifo;
use crate::settings::{Semantics, Settings};

/// All ready messages of a queue.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReadyMessages {
    semantics: Semantics,
    /// Requeued messages of a quorum queue, in requeue order.
    requeued: IndexedFifo,
    /// Highest priority first; levels appear when they are first used.
    levels: Vec<PriorityLevel>,
    /// Exists while the queue has groups, or a message with a key.
    groups: Option<Box<Groups>>,
    len: u64,
    bytes: u64,
    /// Number of messages with a TTL.
    expiring: u64,
    /// Number of messages that need a trial.
    suspects: u64,
    /// See [`Queue::set_resident_messages`](crate::queue::Queue::set_resident_messages). `None` for a
    /// queue whose driver does not page.
    pub(crate) resident: Option<usize>,
}

impl ReadyMessages {
    pub(crate) fn new(semantics: Semantics) -> Self {
        Self { semantics, ..Self::default() }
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
        let levels = self.levels.iter().filter(|level| !level.is_empty());
        levels.map(|level| (level.priority, level.requeued.len() as u64 + level.backlog.len()))
    }

    /// Whether any message has a TTL.
    pub(crate) fn has_deadlines(&self) -> bool {
        self.expiring > 0
    }

    #[inline]
    pub(crate) fn has_suspects(&self) -> bool {
        self.suspects > 0
    }

    /// Whether a quorum queue has requeued messages, which precede all others.
    pub(crate) fn has_requeued(&self) -> bool {
        !self.requeued.is_empty()
    }

    /// Appends a message, which must be newer than every message ever pushed to its level.
    pub(crate) fn push(&mut self, message: Message) {
        self.track(&message);
        let resident = self.resident;
        self.level_mut(message.priority).backlog.push(&message, resident);
    }

    /// Like [`Self::push`], for a message with a key.
    pub(crate) fn push_keyed(&mut self, message: Message, group: GroupId) {
        self.track(&message);
        self.groups.get_or_insert_default().push(message, group);
    }

    #[inline]
    pub(crate) fn groups(&self) -> Option<&Groups> {
        self.groups.as_deref()
    }

    pub(crate) fn groups_mut(&mut self) -> Option<&mut Groups> {
        self.groups.as_deref_mut()
    }

    /// Applies the rules of the queue's groups, if it has any or has had them.
    pub(crate) fn configure_groups(&mut self, now: Timestamp, settings: &Settings) {
        let rules = settings.scheduling.groups.as_ref().map(|it| it.rules);
        if rules.is_some() || self.groups.is_some() {
            let groups = self.groups.get_or_insert_default();
            groups.configure(now, rules.unwrap_or(GroupRules::UNLIMITED));
            groups.set_protection(Protection::of(settings));
        }
    }

    /// See [`Groups::advance`]. Unless the queue `has_groups`, they end with their last message.
    pub(crate) fn advance(&mut self, now: Timestamp, has_groups: bool) {
        self.groups.take_if(|groups| !has_groups && groups.is_unused());
        if let Some(groups) = &mut self.groups {
            groups.advance(now);
        }
    }

    /// See [`Groups::on_finished`].
    #[inline]
    pub(crate) fn on_finished(&mut self, seq: Seq) {
        if let Some(groups) = &mut self.groups {
            groups.on_finished(seq);
        }
    }

    /// Like [`Self::push`], for the messages of a page.
    pub(crate) fn push_page(&mut self, page: Page) {
        self.len += u64::from(page.len);
        self.bytes += page.bytes;
        self.expiring += u64::from(page.expiring);
        self.level_mut(page.priority).backlog.push_page(page);
    }

    /// Replaces a page with its messages, if the queue still has it. See [`Backlog::page_in`].
    pub(crate) fn page_in(&mut self, page: Page, messages: &[Message], keep_loaded: bool) {
        let level = self.levels.iter_mut().find(|level| level.priority == page.priority);
        if level.is_some_and(|level| level.backlog.page_in(page, messages, keep_loaded)) {
            self.len -= u64::from(page.len);
            self.bytes -= page.bytes;
            self.expiring -= u64::from(page.expiring);
            for message in messages {
                self.track(message);
            }
        }
    }

    pub(crate) fn backlogs(&self) -> impl Iterator<Item = &Backlog> {
        self.levels.iter().map(|level| &level.backlog)
    }

    /// The backlogs with their priorities.
    pub(crate) fn backlogs_mut(&mut self) -> impl Iterator<Item = (u8, &mut Backlog)> {
        self.levels.iter_mut().map(|level| (level.priority, &mut level.backlog))
    }

    /// Whether the next message to deliver is paged out.
    pub(crate) fn is_head_paged(&self) -> bool {
        let level = self.levels.iter().find(|level| !level.is_empty());
        level.is_some_and(PriorityLevel::is_front_paged)
    }

    /// Requeues a popped message as the queue type prescribes.
    pub(crate) fn requeue(&mut self, message: Message) {
        if self.semantics == Semantics::Classic {
            return self.requeue_in_place(message);
        }
        self.track(&message);
        if !self.return_to_group(message) {
            self.requeued.push(message);
        }
    }

    fn return_to_group(&mut self, message: Message) -> bool {
        self.groups.as_mut().is_some_and(|groups| groups.put_back(message))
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
        if self.return_to_group(message) {
            return;
        }
        let level = self.level_mut(message.priority);
        if level.backlog.front_seq().is_some_and(|front| front < message.seq) {
            level.backlog.insert(&message);
            // A backlog has no room for the suspicion.
            self.suspects -= u64::from(message.is_suspect());
            return;
        }
        let previous = level.requeued.insert(message.seq, message);
        debug_assert!(previous.is_none(), "message requeued twice");
    }

    /// Chooses among the ready messages, of which there must be one. `unsettled` is the queue's
    /// count. Returns `None` if the groups allow no delivery.
    pub(crate) fn select(&self, unsettled: u64) -> Option<Next> {
        let Some(groups) = &self.groups else { return Some(Next::Keyless) };
        groups.select(self.oldest_keyless(), unsettled)
    }

    /// The selected message, unless it is paged out.
    pub(crate) fn get(&self, next: Next) -> Option<Message> {
        match next {
            Next::Keyless => self.nth(0)?.ok(),
            Next::Keyed(seq) => self.groups()?.find(seq),
        }
    }

    /// Removes the selected message for its delivery, unless it is paged out.
    pub(crate) fn take(&mut self, next: Next) -> Option<Message> {
        match (next, &mut self.groups) {
            (Next::Keyed(seq), _) => return self.remove_keyed(seq, Removal::Delivery),
            (Next::Keyless, Some(groups)) => groups.on_keyless_delivery(),
            (Next::Keyless, None) => {}
        }
        self.pop()
    }

    /// Removes the first message without a key, whatever its TTL. Returns `None` while that is
    /// paged out.
    pub(crate) fn pop(&mut self) -> Option<Message> {
        let message = match self.requeued.pop() {
            Some(message) => message,
            None => self.levels.iter_mut().find(|level| !level.is_empty())?.pop()?,
        };
        self.untrack(&message);
        Some(message)
    }

    /// Removes a message from any position.
    pub(crate) fn remove(&mut self, seq: Seq, removal: Removal) -> Option<Message> {
        let in_level = || self.levels.iter_mut().find_map(|level| level.remove(seq));
        let Some(message) = self.requeued.remove(seq).or_else(in_level) else {
            return self.remove_keyed(seq, removal);
        };
        self.untrack(&message);
        Some(message)
    }

    fn remove_keyed(&mut self, seq: Seq, removal: Removal) -> Option<Message> {
        self.groups.as_mut()?.remove(seq, removal).inspect(|message| self.untrack(message))
    }

    fn oldest_keyed(&self) -> Option<Message> {
        self.groups()?.oldest()
    }

    /// Removes an expired message from the head of any level, or the oldest one with a key.
    pub(crate) fn pop_expired(&mut self, now: Timestamp) -> Option<Message> {
        if self.expiring == 0 {
            return None;
        }
        if let Some(message) = self.oldest_keyed().filter(|message| message.expires_at <= now) {
            return self.remove_keyed(message.seq, Removal::Discard);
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
    /// otherwise the oldest message of the lowest priority. A message with a key goes first if it is
    /// the oldest of all. Ignores messages after `last`.
    pub(crate) fn drop_head(&mut self, last: Seq) -> Option<Message> {
        if let Some(message) = self.oldest_keyed().filter(|it| Some(it.seq) == self.oldest()) {
            return self.remove_keyed(message.seq, Removal::Discard);
        }
        self.drop_keyless(last)
    }

    /// See [`Groups::select_drop`].
    pub(crate) fn select_drop(&self) -> Option<Next> {
        let groups = self.groups().filter(|_| !self.is_empty())?;
        groups.select_drop(
            self.len - groups.len(),
            self.bytes - groups.bytes,
            self.oldest_keyless(),
        )
    }

    /// Like [`Self::drop_head`], among the messages without a key.
    pub(crate) fn drop_keyless(&mut self, last: Seq) -> Option<Message> {
        let message = match self.requeued.pop() {
            Some(message) => message,
            None => self.levels.iter_mut().rfind(|level| level.has_message_up_to(last))?.pop()?,
        };
        self.untrack(&message);
        Some(message)
    }

    /// Removes the oldest message without a key of the lowest priority, if that is at most `max`.
    pub(crate) fn evict(&mut self, max: u8) -> Option<Message> {
        let lowest = self.levels.iter_mut().rfind(|level| !level.is_empty());
        let message = lowest.filter(|level| level.priority <= max)?.pop()?;
        self.untrack(&message);
        Some(message)
    }

    /// Whether [`Self::drop_head`] would have to wait for a page.
    pub(crate) fn is_next_drop_paged(&self, last: Seq) -> bool {
        let level = self.levels.iter().rfind(|level| level.has_message_up_to(last));
        level.is_some_and(PriorityLevel::is_front_paged)
    }

    /// The earliest expiry time among the heads of the levels, or [`NEVER`].
    pub(crate) fn deadline(&self) -> Timestamp {
        if self.expiring == 0 {
            return NEVER;
        }
        let heads = self.requeued.front().copied().into_iter().chain(self.oldest_keyed());
        let levels = self.levels.iter().map(PriorityLevel::deadline);
        heads.map(|message| message.expires_at).chain(levels).fold(NEVER, Timestamp::min)
    }

    /// The lowest sequence number.
    pub(crate) fn oldest(&self) -> Option<Seq> {
        self.oldest_keyed()
            .map(|message| message.seq)
            .into_iter()
            .chain(self.oldest_keyless())
            .min()
    }

    fn oldest_keyless(&self) -> Option<Seq> {
        let requeued = self.requeued.oldest();
        self.levels.iter().filter_map(PriorityLevel::oldest).chain(requeued).min()
    }

    pub(crate) fn find(&self, seq: Seq) -> Option<Message> {
        let in_level = || self.levels.iter().find_map(|level| level.find(seq));
        self.requeued.find(seq).or_else(in_level).or_else(|| self.groups()?.find(seq))
    }

    fn keyed_from(&self, first: Seq) -> impl Iterator<Item = Message> {
        self.groups().into_iter().flat_map(move |groups| groups.iter_from(first))
    }

    /// The messages from sequence number `first` on.
    pub(crate) fn runs_from(&self, first: Seq) -> Vec<SortedRun<'_>> {
        let mut runs: Vec<SortedRun<'_>> =
            vec![Box::new(self.requeued.iter_from(first)), Box::new(self.keyed_from(first))];
        for level in &self.levels {
            runs.push(Box::new(level.requeued.range(first..).map(|(_, message)| *message)));
            runs.push(Box::new(level.backlog.iter_from(first, level.priority)));
        }
        runs
    }

    /// The messages in delivery order, which is an estimate for groups. Ends at the first page.
    pub(crate) fn upcoming(&self) -> impl Iterator<Item = Message> {
        let levels = self.levels.iter().flat_map(|level| {
            level.requeued.values().copied().map(Some).chain(level.backlog.in_order(level.priority))
        });
        let mut keyless = self.requeued.iter().copied().chain(levels.map_while(|message| message));
        let mut keyed = self.groups().into_iter().flat_map(Groups::upcoming);
        // Either kind may be served next.
        let pairs = std::iter::repeat_with(move || [keyless.next(), keyed.next()]);
        pairs.take_while(|pair| *pair != [None, None]).flatten().flatten()
    }

    /// The message at the zero-based `position` in delivery order, or the page that has it.
    /// Messages with a key follow the others, in order of arrival.
    pub(crate) fn nth(&self, position: u64) -> Option<Result<Message, Page>> {
        let mut remaining = usize::try_from(position).ok()?;
        if let Some(message) = self.requeued.iter().nth(remaining) {
            return Some(Ok(*message));
        }
        remaining -= self.requeued.len();
        for level in &self.levels {
            if let Some(message) = level.requeued.values().nth(remaining) {
                return Some(Ok(*message));
            }
            remaining -= level.requeued.len();
            if let Some(found) = level.backlog.nth(&mut remaining, level.priority) {
                return Some(found);
            }
        }
        self.keyed_from(Seq(0)).nth(remaining).map(Ok)
    }

    /// Removes all messages, passing their sequence numbers to `on_removed` in ascending order,
    /// except those that are paged out. The groups also forget their delayed messages.
    pub(crate) fn clear(&mut self, mut on_removed: impl FnMut(Seq)) {
        if let [level] = &self.levels[..]
            && level.backlog.len() == self.len
        {
            level.backlog.seqs().for_each(on_removed);
        } else {
            let mut seqs: Vec<Seq> = self.seqs().collect();
            seqs.sort_unstable();
            seqs.into_iter().for_each(&mut on_removed);
        }
        if let Some(groups) = &mut self.groups {
            groups.clear();
        }
        let groups = self.groups.take();
        *self = Self { resident: self.resident, groups, ..Self::new(self.semantics) };
    }

    fn track(&mut self, message: &Message) {
        self.len += 1;
        self.bytes += u64::from(message.bytes);
        self.expiring += u64::from(message.expires_at != NEVER);
        self.suspects += u64::from(message.is_suspect());
    }

    fn untrack(&mut self, message: &Message) {
        self.len -= 1;
        self.bytes -= u64::from(message.bytes);
        self.expiring -= u64::from(message.expires_at != NEVER);
        self.suspects -= u64::from(message.is_suspect());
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

    fn is_empty(&self) -> bool {
        self.requeued.is_empty() && self.backlog.len() == 0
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

    fn has_message_up_to(&self, seq: Seq) -> bool {
        self.oldest().is_some_and(|oldest| oldest <= seq)
    }

    fn is_front_paged(&self) -> bool {
        self.requeued.is_empty() && self.backlog.is_front_paged()
    }

    fn find(&self, seq: Seq) -> Option<Message> {
        self.requeued.get(&seq).copied().or_else(|| self.backlog.find(seq, self.priority))
    }

    fn remove(&mut self, seq: Seq) -> Option<Message> {
        self.requeued.remove(&seq).or_else(|| self.backlog.remove(seq, self.priority))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::SizeClass;

    fn message(seq: u64) -> Message {
        Message {
            seq: Seq(seq),
            properties: SizeClass(0),
            expires_at: NEVER,
            bytes: 1,
            delivery_count: 0,
            acquired_count: 0,
            suspicion: 0,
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
            backlog.push(&message, None);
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
        backlog.push(&message(u64::MAX), None);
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
            assert_eq!(ready.remove(messages[index].seq, Removal::Move), Some(messages[index]));
            assert_eq!(ready.remove(messages[index].seq, Removal::Move), None);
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
            let peeked: Vec<Message> =
                (0..).map_while(|position| ready.nth(position)?.ok()).collect();
            assert_eq!(peeked.len() as u64, ready.len());
            assert!(ready.upcoming().eq(peeked.iter().copied()));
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
        assert_eq!(ready.remove(Seq(1), Removal::Move), Some(message(1)));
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
