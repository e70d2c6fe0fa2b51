//! The store of retained MQTT messages: the last message of each topic, until it expires.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use model::cursor::Cursor;
use model::discards::DiscardReason;
use model::id::{ConsumerId, QueueId, Seq};
use model::mqtt::{self, TopicCursor};
use model::time::Timestamp;
use queue_core::meta::{MessageMeta, SizeClass};
use queue_core::queue::browse::Stage;
use queue_shard::browse::Messages;
use queue_shard::command::{DeleteConditions, DeleteResult};
use queue_shard::rpc::command::{PublishedMessage, QueueCommand};
use queue_shard::rpc::response::Reply;
use queue_shard::settings::{RetainedSettings, TypeSettings};
use queue_shard::view::{ConsumerView, QueueView};
use serde::{Deserialize, Serialize};

use super::Output;
use super::stats::Stats;
use super::store::{Context, MessageStore, Published};

/// Ticks are due only at multiples of this, because each is a log entry. Reads skip the messages
/// that have expired meanwhile.
const TICK_RESOLUTION_MS: u64 = 1000;
/// Bounds the work of one tick or read, during which the shard serves no other queue.
const MAX_TOPICS_PER_STEP: usize = 4096;

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Entry {
    topic: Arc<str>,
    /// Body size.
    bytes: u32,
    properties: SizeClass,
    expires_at: Option<Timestamp>,
}

impl Entry {
    fn new(now: Timestamp, publish: &PublishedMessage) -> Self {
        let message = &publish.message;
        Self {
            topic: message::mqtt::topic(message).into(),
            bytes: u32::try_from(message.body().len()).unwrap_or(u32::MAX),
            properties: SizeClass::from_len(message.encoded_properties().len()),
            expires_at: publish.ttl.map(|ttl| now + ttl),
        }
    }

    fn meta(&self) -> MessageMeta {
        let Self { bytes, properties, expires_at, .. } = *self;
        MessageMeta {
            bytes,
            properties,
            priority: 0,
            expires_at,
            delivery_count: 0,
            delivered: false,
            dead_letter_reason: None,
        }
    }
}

/// Messages by sequence number, topic and expiry. Snapshots contain only `by_seq`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(from = "BTreeMap<Seq, Entry>")]
struct TopicIndex {
    by_seq: BTreeMap<Seq, Entry>,
    #[serde(skip)]
    by_topic: BTreeMap<Arc<str>, Seq>,
    #[serde(skip)]
    by_expiry: BTreeSet<(Timestamp, Seq)>,
    /// Total body size.
    #[serde(skip)]
    bytes: u64,
}

impl From<BTreeMap<Seq, Entry>> for TopicIndex {
    fn from(entries: BTreeMap<Seq, Entry>) -> Self {
        let mut index = Self::default();
        for (seq, entry) in entries {
            index.replace(seq, entry);
        }
        index
    }
}

impl TopicIndex {
    /// Removes and returns the message of the topic, and adds `entry` unless its body is empty.
    fn replace(&mut self, seq: Seq, entry: Entry) -> Option<Seq> {
        let previous = self.by_topic.get(&entry.topic).copied().inspect(|seq| self.remove(*seq));
        if entry.bytes > 0 {
            self.bytes += u64::from(entry.bytes);
            self.by_topic.insert(Arc::clone(&entry.topic), seq);
            self.by_expiry.extend(entry.expires_at.map(|at| (at, seq)));
            self.by_seq.insert(seq, entry);
        }
        previous
    }

    fn remove(&mut self, seq: Seq) {
        let Some(entry) = self.by_seq.remove(&seq) else { return };
        self.bytes -= u64::from(entry.bytes);
        self.by_topic.remove(&entry.topic);
        if let Some(at) = entry.expires_at {
            self.by_expiry.remove(&(at, seq));
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RetainedStore {
    pub(crate) settings: RetainedSettings,
    index: TopicIndex,
}

impl RetainedStore {
    pub(crate) fn new(settings: RetainedSettings) -> Self {
        Self { settings, index: TopicIndex::default() }
    }

    /// A copy with only the messages whose bodies a salvage has found.
    pub(crate) fn filtered(&self, is_stored: impl Fn(Seq) -> bool) -> Self {
        let mut entries = self.index.by_seq.clone();
        entries.retain(|seq, _| is_stored(*seq));
        Self { settings: self.settings, index: entries.into() }
    }

    /// Adds a salvaged publish, regardless of the limits.
    pub(crate) fn add_salvaged(&mut self, now: Timestamp, seq: Seq, publish: &PublishedMessage) {
        self.index.replace(seq, Entry::new(now, publish));
    }

    /// See [`BrowseRequest::topics`](queue_shard::browse::BrowseRequest::topics).
    pub(crate) fn find(&self, cursor: &TopicCursor, now: Timestamp) -> Messages<'_> {
        let (filter, after) = (cursor.filter.clone(), cursor.after.as_str());
        let prefix = mqtt::literal_prefix(&filter).to_owned();
        let start =
            if after < &*prefix { Bound::Included(&*prefix) } else { Bound::Excluded(after) };
        let topics = self.index.by_topic.range::<str, _>((start, Bound::Unbounded));
        let is_exact = prefix == filter;
        let candidates = topics.take_while(move |(topic, _)| {
            if is_exact { ***topic == *prefix } else { topic.starts_with(&prefix) }
        });
        Box::new(candidates.zip(1..=MAX_TOPICS_PER_STEP).filter_map(
            move |((topic, seq), count)| {
                let meta = self.index.by_seq.get(seq)?.meta();
                let is_wanted =
                    mqtt::matches(&filter, topic) && meta.expires_at.is_none_or(|at| at > now);
                (is_wanted || count == MAX_TOPICS_PER_STEP).then_some((*seq, meta, Stage::Ready))
            },
        ))
    }

    /// Whether `new` is within the limits, or does not get closer to those that it exceeds.
    fn fits(&self, new: &Entry) -> bool {
        let old = self.index.by_topic.get(&new.topic).and_then(|seq| self.index.by_seq.get(seq));
        let growth = u64::from(new.bytes.saturating_sub(old.map_or(0, |old| old.bytes)));
        let RetainedSettings { max_length, max_length_bytes } = self.settings;
        growth == 0
            || ((old.is_some() || max_length.is_none_or(|max| self.message_count() < max))
                && max_length_bytes.is_none_or(|max| self.index.bytes + growth <= max))
    }
}

impl MessageStore for RetainedStore {
    fn configure(&mut self, _: &mut Context<'_>, settings: &TypeSettings) {
        if let TypeSettings::Retained(settings) = settings {
            self.settings = *settings;
        }
    }

    fn publish(&mut self, cx: &mut Context<'_>, seq: Seq, publish: PublishedMessage) -> Published {
        let entry = Entry::new(cx.now, &publish);
        if publish.restored.is_none() && !self.fits(&entry) {
            return Published::Refused;
        }
        let is_deletion = entry.bytes == 0;
        if let Some(previous) = self.index.replace(seq, entry) {
            cx.release(previous..=previous);
        }
        if is_deletion {
            return Published::Executed;
        }
        cx.outputs.push(Output::Stored { seq, publish });
        Published::Stored
    }

    fn apply(&mut self, cx: &mut Context<'_>, _: &mut Stats, command: QueueCommand) {
        if matches!(command, QueueCommand::Purge) {
            let count = self.message_count();
            cx.outputs.push(Output::Discarded { reason: DiscardReason::Purged, count, seq: None });
            cx.release_all(std::mem::take(&mut self.index).by_seq.into_keys());
            return cx.reply(Reply::Purged(count));
        }
        if !matches!(command, QueueCommand::Tick) {
            return cx.ignore(&command);
        }
        for _ in 0..MAX_TOPICS_PER_STEP {
            let expired = self.index.by_expiry.first().filter(|(at, _)| *at <= cx.now);
            let Some(&(_, seq)) = expired else { return };
            self.index.remove(seq);
            // Not listed, because permissions on the store do not separate its topics.
            cx.outputs.push(Output::Discarded {
                reason: DiscardReason::Expired,
                count: 1,
                seq: None,
            });
            cx.release(seq..=seq);
        }
    }

    fn delete(
        &mut self,
        _: &mut Context<'_>,
        conditions: DeleteConditions,
        _: &[ConsumerId],
    ) -> DeleteResult {
        match self.message_count() {
            1.. if conditions.empty.tolerance().is_some() => DeleteResult::NotEmpty,
            count => DeleteResult::Deleted(count),
        }
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        let (at, _) = self.index.by_expiry.first()?;
        at.0.checked_next_multiple_of(TICK_RESOLUTION_MS).map(Timestamp)
    }

    fn message_size(&self, seq: Seq) -> Option<u64> {
        Some(self.index.by_seq.get(&seq)?.meta().size())
    }

    fn live_ranges(&self) -> Box<dyn Iterator<Item = RangeInclusive<Seq>> + '_> {
        Box::new(self.index.by_seq.keys().map(|seq| *seq..=*seq))
    }

    fn body_bytes(&self) -> u64 {
        self.index.bytes
    }

    fn message_count(&self) -> u64 {
        self.index.by_seq.len() as u64
    }

    fn ready_count(&self) -> u64 {
        self.message_count()
    }

    fn view(&self, id: QueueId, _: Vec<ConsumerView>) -> QueueView {
        QueueView {
            id,
            ready: self.ready_count(),
            ready_bytes: self.index.bytes,
            ..QueueView::default()
        }
    }

    fn browse(&self, cursor: Cursor) -> Messages<'_> {
        let describe = |(seq, entry): (&Seq, &Entry)| (*seq, entry.meta(), Stage::Ready);
        match cursor {
            Cursor::Range(range) => {
                let entries = self.index.by_seq.range(Seq(range.first)..);
                Box::new(entries.take_while(move |(seq, _)| seq.0 <= range.last).map(describe))
            }
            Cursor::Position(position) => {
                let position = usize::try_from(position).unwrap_or(usize::MAX);
                Box::new(self.index.by_seq.iter().nth(position).map(describe).into_iter())
            }
            Cursor::Due(_) | Cursor::Since(_) => Box::new(std::iter::empty()),
        }
    }
}
