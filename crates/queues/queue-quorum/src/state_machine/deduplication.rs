//! Drops published messages whose key the queue has already accepted.
//!
//! Keys are part of the replicated state and are recorded by the log entry that enqueues the
//! message. A key is therefore known on every future leader if and only if its message was
//! committed, which makes it safe to retry a publish across a failover.

use std::collections::{BTreeSet, VecDeque};
use std::sync::LazyLock;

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

/// The deduplication key of a publish.
#[derive(Debug, Clone, Copy)]
pub(super) struct PublishKey {
    key: MessageKey,
    /// The message may be the only copy, returning to this queue from another or from a backup, so its
    /// key does not make it a duplicate.
    is_exempt: bool,
    /// The message was delayed, or is a dead letter.
    is_forwarded: bool,
}

/// Follows the keys that were in the window when the upgrade from 0.4.0 was finalised. Their messages
/// may have been delivered without a mark, and be returning after a delay. No publish has an empty key.
static END_OF_UNMARKED: LazyLock<MessageKey> = LazyLock::new(|| MessageKey::new(b""));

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
        let is_exempt = !matches!(publish.admission, Admission::Normal | Admission::Expendable)
            || publish.restored.is_some()
            || (version < V2 && table::get(headers, "x-death").is_some());
        Some(Self { key: MessageKey::new(&key), is_exempt, is_forwarded: publish.is_forwarded })
    }
}

/// The keys in the deduplication window.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(from = "VecDeque<(Timestamp, MessageKey)>")]
pub(super) struct RecentKeys {
    #[serde(skip)]
    keys: BTreeSet<MessageKey>,
    /// Each key with the time at which it was accepted, oldest first.
    order: VecDeque<(Timestamp, MessageKey)>,
}

impl From<VecDeque<(Timestamp, MessageKey)>> for RecentKeys {
    fn from(order: VecDeque<(Timestamp, MessageKey)>) -> Self {
        Self { keys: order.iter().map(|(_, key)| *key).collect(), order }
    }
}

impl RecentKeys {
    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    /// Adds a key. A key that is already present keeps its age.
    fn insert(&mut self, now: Timestamp, key: MessageKey) {
        if self.keys.insert(key) {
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
        (self.recent_keys.len() + self.keys.len()) as u64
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

    pub(super) fn raise_version(&mut self, next: u8) {
        if self.version < V2 && next >= V2 && self.recent_keys.len() > 0 {
            self.recent_keys.insert(self.timestamp, *END_OF_UNMARKED);
        }
        self.version = self.version.max(next);
    }

    pub(super) fn is_duplicate(
        &self,
        PublishKey { key, is_exempt, is_forwarded }: PublishKey,
    ) -> bool {
        let has_unmarked = || self.version < V2 || self.recent_keys.keys.contains(&END_OF_UNMARKED);
        if is_exempt || (is_forwarded && has_unmarked()) {
            return false;
        }
        if self.window().is_some() {
            return self.recent_keys.keys.contains(&key);
        }
        // A message that will no longer be delivered cannot stand in for the new one.
        self.keys.get(key).and_then(|seq| self.queue()?.message_meta(seq)).is_some_and(|original| {
            original.dead_letter_reason.is_none()
                && original.expires_at.is_none_or(|expires_at| expires_at > self.timestamp)
        })
    }

    /// Records the key of the accepted message `seq`.
    pub(super) fn remember_key(&mut self, PublishKey { key, .. }: PublishKey, seq: Seq) {
        if self.window().is_some() {
            self.recent_keys.insert(self.timestamp, key);
            self.trim_window();
        } else {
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
