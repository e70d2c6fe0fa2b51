//! Keeps only the head and the tail of a backlog in memory, if the driver asks for that. A Raft
//! group does not, because its members must agree on every transition.
//!
//! The journal has the metadata of each stored message, so the middle of a backlog is reduced to
//! [`Page`]s. The driver calls [`Queue::page_out`] as messages become durable, and loads the pages
//! of [`Queue::pages_for_head`] before consumers reach them. Until a page at the head is loaded,
//! its messages are counted, but nothing delivers, expires or drops them or those behind them.

use std::iter::successors;
use std::ops::RangeInclusive;

use model::balance::Exit;
use model::id::Seq;
use model::settings::Overflow;

use super::Queue;
use crate::effect::{DeadLetterReason, Effect};
use crate::error::DecodeError;
use crate::message::Message;
use crate::meta::MessageMeta;
use crate::ready::backlog::Backlog;
use crate::settings::Settings;

/// How much of the head is loaded, as a multiple of the resident messages.
const READ_AHEAD: usize = 2;
/// Dropping must keep up with a publisher that adds many messages per load.
const READ_AHEAD_WHILE_DROPPING: usize = 32;

/// Messages that are paged out. They are the stored messages from `first` to `last` that have this
/// priority and are not dead letters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Page {
    pub first: Seq,
    pub last: Seq,
    /// Total body size.
    pub bytes: u64,
    pub len: u16,
    /// The number of messages with a TTL.
    pub expiring: u16,
    pub priority: u8,
}

impl Page {
    pub fn seqs(&self) -> RangeInclusive<Seq> {
        self.first..=self.last
    }
}

impl Queue {
    /// Sets how many messages at the head of each priority stay in memory. Until this is called,
    /// the queue pages nothing out.
    pub fn set_resident_messages(&mut self, count: usize) {
        self.ready.resident = Some(count.max(1));
    }

    /// Dropping waits for pages while publishes continue. With priorities, it could then take new
    /// messages that fit. Such a queue stays in memory, where its length limit bounds it.
    pub(super) fn must_stay_loaded(&self) -> bool {
        let Settings { max_length, max_length_bytes, overflow, max_priority, .. } = self.settings;
        let is_limited = max_length.is_some() || max_length_bytes.is_some();
        is_limited && overflow == Overflow::DropHead && max_priority.is_some()
    }

    /// Drops the paged-out messages that exceed a new limit, and returns whether that is done.
    /// Messages that have arrived since are ignored, because they may fit afterwards.
    pub(super) fn finish_dropping(&mut self, effects: &mut Vec<Effect>) -> bool {
        let Some(last) = self.dropping_up_to.filter(|_| self.must_stay_loaded()) else {
            self.dropping_up_to = None;
            return true;
        };
        if self.ready.is_next_drop_paged(last) {
            return false;
        }
        let newer = self.ready.runs_from(last.next()).into_iter().flatten();
        let (len, bytes) =
            newer.fold((0, 0), |(len, bytes), it| (len + 1, bytes + u64::from(it.bytes)));
        while self.is_over_limit(self.ready.len() - len, self.ready.bytes() - bytes) {
            let Some(message) = self.ready.drop_head(last) else { return false };
            self.discard(message, DeadLetterReason::MaxLen, effects);
        }
        self.dropping_up_to = None;
        true
    }

    /// Like [`Queue::restore_message`], for all messages of a page.
    ///
    /// # Errors
    /// Returns an error if the page is out of order, or if the queue is not paged.
    pub fn restore_page(&mut self, page: Page) -> Result<(), DecodeError> {
        if !self.is_new_seq(page.first) {
            return Err(DecodeError::Value("messages are not in ascending order"));
        }
        if self.must_stay_loaded() {
            return Err(DecodeError::Value("the queue is not paged"));
        }
        self.last_seq = Some(page.last);
        self.balance.initial += u64::from(page.len);
        self.ready.push_page(page);
        Ok(())
    }

    /// Pages out what is not needed soon. The records of stored messages must be readable up to
    /// `durable_up_to`. `is_stored` returns whether every message in a range has one.
    pub fn page_out(
        &mut self,
        durable_up_to: Seq,
        is_stored: impl Fn(RangeInclusive<Seq>) -> bool,
    ) {
        let Some(resident) = self.ready.resident.filter(|_| !self.must_stay_loaded()) else {
            return;
        };
        for (priority, backlog) in self.ready.backlogs_mut() {
            backlog.page_out(priority, resident, durable_up_to, &is_stored);
        }
    }

    /// Replaces a page with its messages, in ascending order, unless it has been purged. They are
    /// not paged out again if `keep_loaded` is set. A [`Command::Tick`](crate::command::Command::Tick) must
    /// follow.
    pub fn page_in(&mut self, page: Page, messages: &[(Seq, MessageMeta)], keep_loaded: bool) {
        let messages: Vec<_> =
            messages.iter().map(|(seq, meta)| Message::from_meta(*seq, meta)).collect();
        let before = self.ready.len();
        self.ready.page_in(page, &messages, keep_loaded);
        self.balance.add_left(Exit::Unreadable, before.saturating_sub(self.ready.len()));
    }

    /// Whether the next message to deliver is paged out.
    pub fn is_head_paged(&self) -> bool {
        self.ready.is_head_paged()
    }

    pub(super) fn has_pages(&self) -> bool {
        self.ready.backlogs().any(Backlog::has_pages)
    }

    /// The pages to load now, highest priority first.
    pub fn pages_for_head(&self) -> impl Iterator<Item = Page> {
        let resident =
            if self.must_stay_loaded() { usize::MAX } else { self.ready.resident.unwrap_or(0) };
        let is_dropping = self.settings.overflow == Overflow::DropHead && self.exceeds_limits(None);
        let count = resident.saturating_mul(if is_dropping {
            READ_AHEAD_WHILE_DROPPING
        } else {
            READ_AHEAD
        });
        let backlogs = self.ready.backlogs();
        let backlogs =
            backlogs.filter(move |backlog| backlog.head_pages(resident).next().is_some());
        backlogs.flat_map(move |backlog| backlog.head_pages(count))
    }

    /// The next page of each priority that ends at or after `seq`.
    pub fn pages_from(&self, seq: Seq) -> impl Iterator<Item = Page> {
        self.ready.backlogs().filter_map(move |backlog| backlog.page_from(seq))
    }

    /// The pages that overlap `seqs`.
    pub fn pages_in(&self, seqs: RangeInclusive<Seq>) -> impl Iterator<Item = Page> {
        let (first, last) = seqs.into_inner();
        self.ready.backlogs().flat_map(move |backlog| {
            successors(backlog.page_from(first), |page| backlog.page_from(page.last.next()))
                .take_while(move |page| page.first <= last)
        })
    }

    /// The page with the ready message at `position` in delivery order, if that is paged out.
    pub fn page_at(&self, position: u64) -> Option<Page> {
        self.ready.nth(position)?.err()
    }

    /// The first sequence number from `seq` on that may belong to a message that is paged out.
    pub fn loaded_until(&self, seq: Seq) -> Option<Seq> {
        self.pages_from(seq).map(|page| page.first.max(seq)).min()
    }

    /// Removes the ready and delayed messages. The sequence numbers in a page are unknown, so this
    /// releases all except those of unsettled messages.
    pub(super) fn purge_pages(&mut self, effects: &mut Vec<Effect>) {
        let delayed = std::mem::take(&mut self.delayed);
        let oldest = self.ready.oldest().into_iter().chain(delayed.seqs().next()).min();
        let (Some(mut first), Some(last)) = (oldest, self.last_seq) else { return };
        self.ready.clear(|_| {});
        let mut kept: Vec<Seq> = self.unsettled_messages().iter().map(|it| it.seq).collect();
        kept.sort_unstable();
        for end in kept.into_iter().chain([last.next()]) {
            if first < end {
                effects.push(Effect::Release { first, last: Seq(end.0 - 1) });
            }
            first = first.max(end.next());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use model::time::{Millis, Timestamp};
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::command::{Command, Detach, NewMessage, Reply};
    use crate::settings::Semantics;

    /// A queue and the metadata in its journal.
    struct Driver {
        queue: Queue,
        journal: BTreeMap<Seq, MessageMeta>,
    }

    impl Driver {
        fn new(resident: usize, max_priority: Option<u8>, max_length: Option<u64>) -> Self {
            let settings = Settings::new(Semantics::Classic);
            let settings = Settings { max_length, max_priority, ..settings };
            let mut queue = Queue::new(settings, Timestamp(0));
            queue.set_resident_messages(resident);
            Self { queue, journal: BTreeMap::new() }
        }

        fn load(&mut self, page: Page, keep_loaded: bool) {
            let records = self.journal.range(page.seqs()).map(|(seq, meta)| (*seq, *meta));
            let messages: Vec<_> =
                records.filter(|(_, meta)| meta.priority == page.priority).collect();
            assert_eq!(messages.len(), usize::from(page.len));
            self.queue.page_in(page, &messages, keep_loaded);
        }

        fn run(&mut self, now: Timestamp, command: Command) -> Reply {
            let mut effects = Vec::new();
            let reply = self.queue.apply(now, command, &mut effects);
            assert!(self.queue.balance().adds_up_to(self.queue.present_count()));
            for effect in effects {
                if let Effect::Release { first, last } = effect {
                    self.journal.retain(|seq, _| !(first..=last).contains(seq));
                }
            }
            reply
        }

        fn apply(&mut self, now: Timestamp, command: Command) -> Reply {
            self.run(now, Command::Tick);
            self.load_head(now);
            match &command {
                Command::Enqueue(new) => {
                    self.journal.insert(new.seq, self.queue.initial_meta(now, new));
                }
                Command::Acquire { seq } => {
                    for page in self.queue.pages_from(*seq).collect::<Vec<_>>() {
                        self.load(page, false);
                    }
                }
                _ => {}
            }
            let reply = self.run(now, command);
            self.load_head(now);
            self.queue.page_out(Seq(u64::MAX), |_| true);
            reply
        }

        fn load_head(&mut self, now: Timestamp) {
            while let pages @ [_, ..] = &self.queue.pages_for_head().collect::<Vec<_>>()[..] {
                for page in pages {
                    self.load(*page, true);
                }
                self.run(now, Command::Tick);
            }
        }
    }

    #[test]
    fn priority_queue_drops_at_once() {
        let mut driver = Driver::new(1, Some(2), Some(20));
        for seq in (1..=40).map(Seq) {
            let (priority, ttl, restored) = (None, None, None);
            let new = NewMessage {
                seq,
                bytes: 1,
                properties_bytes: 0,
                priority,
                ttl,
                group: None,
                restored,
            };
            driver.run(Timestamp(0), Command::Enqueue(new));
            driver.queue.page_out(seq, |_| true);
        }
        assert_eq!(driver.queue.ready_bytes(), 20);
    }

    #[test]
    fn new_limit_on_pages_keeps_a_later_message_that_fits() {
        let mut driver = Driver::new(1, Some(2), None);
        let enqueue = |seq, bytes, priority| {
            let (seq, priority, ttl, restored) = (Seq(seq), Some(priority), None, None);
            Command::Enqueue(NewMessage {
                seq,
                bytes,
                properties_bytes: 0,
                priority,
                ttl,
                group: None,
                restored,
            })
        };
        for seq in 1..=40 {
            driver.apply(Timestamp(0), enqueue(seq, 10, 2));
        }
        let settings = Settings { max_length_bytes: Some(25), ..driver.queue.settings.clone() };
        driver.run(Timestamp(0), Command::Configure(settings));
        driver.run(Timestamp(0), enqueue(41, 5, 0));
        driver.load_head(Timestamp(0));
        assert_eq!(driver.queue.ready_by_priority().collect::<Vec<_>>(), [(2, 2), (0, 1)]);
    }

    proptest! {
        #[test]
        fn paging_does_not_change_the_behaviour(
            steps in vec((0..100_u8, 0..60_u64), 0..300),
            resident in 1..12_usize,
            max_priority in proptest::option::of(Just(2)),
            max_length in proptest::option::of(20..60_u64),
        ) {
            let mut drivers = [resident, usize::MAX].map(|resident| Driver::new(resident, max_priority, max_length));
            let mut next = 1;
            for (now, (action, value)) in (0..).map(Timestamp).zip(steps) {
                let seq = Seq(next - value % next);
                let command = match action {
                    0..70 => Command::Enqueue(NewMessage {
                        seq: Seq(next),
                        bytes: action.into(),
                        properties_bytes: 0,
                        priority: Some(action / 30),
                        ttl: (value > 40).then_some(Millis(value)),
                        group: None,
                        restored: None,
                    }),
                    70..78 => Command::Get { no_ack: value > 20 },
                    78..88 => Command::Acquire { seq },
                    88..94 => Command::RemoveAcquired { seq },
                    94..99 => Command::Detach(Box::new(Detach {
                        acquired: (seq.0..next).map(Seq).collect(),
                        ..Detach::default()
                    })),
                    _ => Command::Purge,
                };
                next += u64::from(action < 70);
                let [paged, plain] = drivers.each_mut().map(|driver| {
                    let mut reply = driver.apply(now, command.clone());
                    // This count includes expired messages whose page is not loaded yet.
                    if let Reply::GetOk { remaining, .. } = &mut reply {
                        *remaining = 0;
                    }
                    let queue = &driver.queue;
                    (reply, queue.ready_count(), queue.ready_bytes(), queue.next_deadline())
                });
                prop_assert_eq!(paged, plain);
                prop_assert_eq!(&drivers[0].journal, &drivers[1].journal);
            }
        }
    }
}
