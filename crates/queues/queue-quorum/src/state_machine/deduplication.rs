//! Drops published messages whose key the queue has already accepted.
//!
//! Keys are part of the replicated state and are recorded by the log entry that enqueues the
//! message. A key is therefore known on every future leader if and only if its message was
//! committed, which makes it safe to retry a publish across a failover.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use message::properties::MessageExt as _;
use message::table;
use model::history::History;
use model::id::Seq;
use model::settings::{Deduplication, DeduplicationWindow};
use model::time::{Millis, Timestamp};
use model::version::V2;
use queue_core::queue::Queue;
use queue_shard::rpc::command::{Admission, PublishedMessage};
use serde::{Deserialize, Serialize};

use super::QueueStateMachine;
use super::keys::MessageKey;
use super::store::Store;

/// How long expired keys may stay in memory, so that an idle queue removes them in batches.
const TRIM_DELAY: Millis = Millis(1000);

/// Covers the difference between the cluster times of two nodes.
const CLOCK_MARGIN: Millis = Millis(1000);

/// The deduplication key of a publish.
#[derive(Debug, Clone, Copy)]
pub(super) struct PublishKey {
    key: MessageKey,
    origin: Origin,
}

/// Where a message comes from, which decides whether a known key makes it a duplicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Publisher,
    /// It may be the only copy, returning to this queue from another or from a backup.
    Returning,
    /// It has waited since this time. It is a consumer's retry, and the only copy, if the message with
    /// its key had been delivered by then.
    Delayed(Timestamp),
}

impl PublishKey {
    /// Returns `None` if the header is missing, void or empty.
    pub(super) fn new(
        settings: &Deduplication,
        publish: &PublishedMessage,
        version: u8,
    ) -> Option<Self> {
        let headers = publish.message.headers()?;
        let key = table::get(headers, &settings.header)?.as_key().filter(|key| !key.is_empty())?;
        // From version 2, the publisher's node reads `x-death`, because it knows the queue's name.
        let has_died = || version < V2 && table::get(headers, "x-death").is_some();
        let origin = match publish.admission {
            _ if publish.restored.is_some() || has_died() => Origin::Returning,
            Admission::Delayed { published_by } => Origin::Delayed(published_by),
            Admission::Normal | Admission::Expendable if !publish.is_forwarded => Origin::Publisher,
            _ => Origin::Returning,
        };
        Some(Self { key: MessageKey::new(&key), origin })
    }
}

/// The keys in the deduplication window.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(from = "VecDeque<(Timestamp, MessageKey)>")]
pub(super) struct RecentKeys {
    #[serde(skip)]
    keys: BTreeMap<MessageKey, Timestamp>,
    /// Each key with the time at which it was accepted, oldest first.
    order: VecDeque<(Timestamp, MessageKey)>,
}

impl From<VecDeque<(Timestamp, MessageKey)>> for RecentKeys {
    fn from(order: VecDeque<(Timestamp, MessageKey)>) -> Self {
        Self { keys: order.iter().map(|(at, key)| (*key, *at)).collect(), order }
    }
}

impl RecentKeys {
    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    /// Adds a key. A key that is already present keeps its age.
    fn insert(&mut self, now: Timestamp, key: MessageKey) {
        if let Entry::Vacant(entry) = self.keys.entry(key) {
            entry.insert(now);
            self.order.push_back((now, key));
        }
    }

    /// Removes the keys that are too old or too many for `window`.
    fn trim(&mut self, now: Timestamp, window: DeduplicationWindow) {
        while let Some(&(accepted_at, key)) = self.order.front()
            && (self.order.len() > window.size as usize
                || window.ttl.is_some_and(|ttl| accepted_at + ttl < now))
        {
            self.order.pop_front();
            self.keys.remove(&key);
        }
        if self.order.len() < self.order.capacity() / 4 {
            self.order.shrink_to(self.order.len() * 2);
        }
    }
}

impl QueueStateMachine {
    /// The number of keys that currently make a publish a duplicate.
    pub(super) fn deduplication_key_count(&self) -> u64 {
        if self.window().is_some() { self.recent_keys.len() as u64 } else { self.keys.len() as u64 }
    }

    pub(super) fn deduplication(&self) -> Option<&Deduplication> {
        self.settings()?.deduplication()
    }

    /// The size of the window and the history, in keys. No length limit of the queue bounds it.
    pub(crate) fn window_key_count(&self) -> u64 {
        let history_bytes = self.queue().and_then(Queue::history).map_or(0, History::bytes);
        self.recent_keys.len() as u64 + history_bytes / Deduplication::KEY_BYTES
    }

    /// When an entry should be applied to remove expired keys.
    pub(super) fn trim_deadline(&self) -> Option<Timestamp> {
        let (accepted_at, _) = self.recent_keys.order.front()?;
        Some(*accepted_at + self.window()?.ttl? + TRIM_DELAY)
    }

    fn window(&self) -> Option<DeduplicationWindow> {
        self.deduplication()?.window
    }

    pub(super) fn is_duplicate(&self, PublishKey { key, origin }: PublishKey) -> bool {
        let accepted_at = self.recent_keys.keys.get(&key);
        // A message that will no longer be delivered cannot stand in for the new one.
        let original = || {
            self.queue()?.message_meta(self.keys.get(key)?).filter(|original| {
                original.dead_letter_reason.is_none()
                    && original.expires_at.is_none_or(|expires_at| expires_at > self.timestamp)
            })
        };
        match (origin, self.window()) {
            (Origin::Returning, _) => false,
            (Origin::Publisher, Some(_)) => accepted_at.is_some(),
            (Origin::Publisher, None) => original().is_some(),
            (Origin::Delayed(_), Some(_)) if accepted_at.is_none() => false,
            (Origin::Delayed(published_by), _) => {
                accepted_at.is_some_and(|at| published_by + CLOCK_MARGIN < *at)
                    || original().is_some_and(|original| !original.delivered)
            }
        }
    }

    /// Records the key of the accepted message `seq`. A window also follows a delayed message until it
    /// leaves, because a repeat of its publish will arrive late too.
    pub(super) fn remember_key(&mut self, PublishKey { key, origin }: PublishKey, seq: Seq) {
        let has_window = self.window().is_some();
        if has_window {
            self.recent_keys.insert(self.timestamp, key);
            self.trim_window();
        }
        if !has_window || (matches!(origin, Origin::Delayed(_)) && self.queue().is_some()) {
            self.keys.insert(key, seq);
        }
    }

    pub(super) fn trim_window(&mut self) {
        if let Some(window) = self.window() {
            self.recent_keys.trim(self.timestamp, window);
        }
    }

    /// Removes all but the newest `keep` keys from the window, which can then grow again. The history
    /// gets the memory that remains.
    pub(super) fn forget_keys(&mut self, keep: u32) {
        self.recent_keys.trim(self.timestamp, DeduplicationWindow { size: keep, ttl: None });
        if let Store::Queue(store) = &mut self.store {
            store.shrink_history(
                (u64::from(keep) - self.recent_keys.len() as u64) * Deduplication::KEY_BYTES,
            );
        }
    }

    /// Adapts the keys to the current settings. Keys of another header or mode are meaningless,
    /// whereas a resized window keeps those that still fit.
    pub(super) fn on_deduplication_changed(&mut self, previous: Option<&Deduplication>) {
        fn mode(settings: &Deduplication) -> (&str, bool) {
            (&settings.header, settings.window.is_some())
        }
        if previous.map(mode) != self.deduplication().map(mode) {
            self.recent_keys = RecentKeys::default();
            self.keys = super::MessageKeys::default();
        }
        self.trim_window();
    }
}
