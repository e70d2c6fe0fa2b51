//! The history of publishes and deliveries of the stream, and the checks on it.
//!
//! In a [`MessageId`], `number` is the key and `publisher` counts the attempts to publish it, so
//! every publish has a different body.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Result, ensure};

use crate::oracle::MessageId;
use crate::{trace, world};

/// An upper bound on the bytes that retention counts for a message's properties and route.
const MAX_OVERHEAD: u64 = 256;

/// Returns the `x-stream-filter-value` of the messages with this key.
pub(super) fn filter_value(key: u64) -> Option<&'static str> {
    match key % 5 {
        0 => None,
        1 | 2 => Some("red"),
        3 => Some("green"),
        _ => Some("redder"),
    }
}

/// The messages that a reader asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Filter {
    All,
    Values { values: &'static [&'static str], match_unfiltered: bool },
}

impl Filter {
    fn matches(self, id: MessageId) -> bool {
        match self {
            Self::All => true,
            Self::Values { values, match_unfiltered } => {
                filter_value(id.number).map_or(match_unfiltered, |value| values.contains(&value))
            }
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Reader {
    pub(super) name: &'static str,
    pub(super) filter: Filter,
}

struct Publish {
    sent_at: u64,
    body_size: u64,
    is_confirmed: bool,
    /// Where a reader has found it.
    offset: Option<u64>,
}

/// Offsets that a reader did not receive. Its filter or retention must explain each of them.
struct Gap {
    reader: Reader,
    offsets: Range<u64>,
    seen_at: u64,
}

#[derive(Default)]
pub(super) struct History {
    is_deduplicating: bool,
    max_bytes: Option<u64>,
    publishes: BTreeMap<MessageId, Publish>,
    /// The message at each offset that any reader has received.
    log: BTreeMap<u64, MessageId>,
    /// The offset of each message that may be stored only once; see [`Self::identity`].
    offsets: BTreeMap<MessageId, u64>,
    gaps: Vec<Gap>,
}

impl History {
    pub(super) fn new(is_deduplicating: bool, max_bytes: Option<u64>) -> Self {
        Self { is_deduplicating, max_bytes, ..Self::default() }
    }

    /// With deduplication, all attempts to publish a key count as one message.
    fn identity(&self, id: MessageId) -> MessageId {
        if self.is_deduplicating { MessageId { publisher: 0, ..id } } else { id }
    }

    /// Records the next attempt to publish `key`, and returns its ID.
    pub(super) fn on_publish(&mut self, key: u64) -> MessageId {
        let mut id = MessageId { publisher: 1, number: key };
        while self.publishes.contains_key(&id) {
            id.publisher += 1;
        }
        let (sent_at, body_size) = (world::now(), id.body().len() as u64);
        let publish = Publish { sent_at, body_size, is_confirmed: false, offset: None };
        self.publishes.insert(id, publish);
        id
    }

    pub(super) fn on_confirm(&mut self, id: MessageId) {
        self.publishes.get_mut(&id).expect("the message was sent").is_confirmed = true;
    }

    /// Checks a delivery to a reader that needs the messages from offset `expected` on.
    pub(super) fn on_delivery(
        &mut self,
        reader: Reader,
        expected: u64,
        offset: u64,
        id: MessageId,
    ) {
        let name = reader.name;
        let Some(publish) = self.publishes.get_mut(&id) else {
            panic!("the {name} reader got {id:?} at offset {offset}, which was never published")
        };
        publish.offset = Some(offset);
        assert!(reader.filter.matches(id), "{reader:?} got {id:?}, which does not match");
        let known = *self.log.entry(offset).or_insert(id);
        assert_eq!(id, known, "the {name} reader got a different message at offset {offset}");
        let identity = self.identity(id);
        let known = *self.offsets.entry(identity).or_insert(offset);
        assert_eq!(offset, known, "the {name} reader found a second copy of {id:?}");
        if offset > expected {
            self.gaps.push(Gap { reader, offsets: expected..offset, seen_at: world::now() });
        }
    }

    /// Returns the first of `offsets` that is known to hold a message for `filter`.
    pub(super) fn first_match(&self, filter: Filter, offsets: Range<u64>) -> Option<u64> {
        let mut rest = self.log.range(offsets.start..);
        let (offset, _) = rest.find(|(_, id)| filter.matches(**id))?;
        offsets.contains(offset).then_some(*offset)
    }

    /// Checks the contents of the stream, after a reader has read the `retained` offsets.
    pub(super) fn check_contents(&self, retained: &Range<u64>) -> Result<()> {
        ensure!(
            self.max_bytes.is_some() || retained.start == 0,
            "a stream without a limit retains only {retained:?}"
        );
        let stored = self.log.range(retained.clone());
        let sizes: Vec<u64> = stored.map(|(_, id)| self.publishes[id].body_size).collect();
        ensure!(
            sizes.len() as u64 == retained.end - retained.start,
            "only {} of the offsets {retained:?} were delivered",
            sizes.len()
        );
        // The newest segment is always kept, and one message can make it larger than the limit.
        let bytes = sizes.iter().sum::<u64>() - sizes.iter().max().copied().unwrap_or(0);
        ensure!(
            self.max_bytes.is_none_or(|limit| bytes <= limit),
            "the offsets {retained:?} hold over {bytes} bytes, but the limit is {:?}",
            self.max_bytes
        );
        // Each offset that retention removed before any reader got it accounts for one message.
        let unread = retained.start - self.log.range(..retained.start).count() as u64;
        let confirmed = self.publishes.iter().filter(|(_, publish)| publish.is_confirmed);
        let missing: BTreeSet<MessageId> = confirmed
            .map(|(id, _)| self.identity(*id))
            .filter(|identity| !self.offsets.contains_key(identity))
            .collect();
        ensure!(
            missing.len() as u64 <= unread,
            "{} confirmed messages are missing, such as {:?}, but only {unread} expired unread",
            missing.len(),
            missing.first()
        );
        Ok(())
    }

    /// Checks that readers missed only what retention was entitled to remove. Call this last,
    /// because a gap can be judged only when the messages in and after it are known.
    pub(super) fn check_gaps(&self) {
        for Gap { reader, offsets, seen_at } in &self.gaps {
            let is_wanted = |offset: &u64| match self.log.get(offset) {
                Some(id) => reader.filter.matches(*id),
                None => reader.filter == Filter::All,
            };
            let Some(missed) = offsets.clone().rev().find(is_wanted) else { continue };
            // Retention removes whole segments, so it can keep somewhat less than the limit.
            assert!(
                self.max_bytes.is_some_and(|max| self.max_bytes_from(missed, *seen_at) > max / 2),
                "{reader:?} skipped offset {missed} of {offsets:?} at {seen_at} ms"
            );
            trace::count("stream readers overtaken by retention");
        }
    }

    /// Returns an upper bound on the size of the messages from `offset` on at world time `time`.
    fn max_bytes_from(&self, offset: u64, time: u64) -> u64 {
        let end = self.log.last_key_value().map_or(offset, |(last, _)| last + 1);
        let has_unread = (self.log.range(offset..).count() as u64) < end - offset;
        self.publishes
            .values()
            .filter(|publish| publish.sent_at <= time)
            .filter(|publish| publish.offset.map_or(has_unread, |found| found >= offset))
            .map(|publish| publish.body_size + MAX_OVERHEAD)
            .sum()
    }
}
