//! Recognises further copies of the messages with QoS 2 that a client has received.
//!
//! A copy arises when a publisher or its node repeats a publish that was not confirmed, or when a queue
//! loses an acknowledgement. A message is skipped only if its own key is here, so forgetting a key
//! can repeat a message, but never lose one.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// Keeps the history within half of [`model::mqtt::MAX_SESSION_STATE_BYTES`].
const MAX_KEYS: usize = 2048;
/// For how long, and for how many messages, the queue may still lose an acknowledgement.
const RECENT_MS: u64 = 10_000;
const RECENT_KEYS: usize = 512;

/// Identifies a publish with QoS 2. All its copies have the same `key`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tag {
    pub(crate) key: u64,
    pub(crate) publisher: u32,
    /// How many of the publisher's latest messages, including this one, it may still repeat.
    pub(crate) unfinished: u16,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Entry {
    key: u64,
    /// Set while the publisher may repeat the message.
    publisher: Option<u32>,
    /// By the clock of the connection, so an inherited entry is recent again.
    #[serde(skip)]
    received_at: u64,
}

/// Oldest first.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct History(VecDeque<Entry>);

impl History {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, key: u64) -> bool {
        self.0.iter().any(|entry| entry.key == key)
    }

    pub(crate) fn insert(&mut self, Tag { key, publisher, unfinished }: Tag, now: u64) {
        if self.contains(key) {
            return;
        }
        self.0.push_back(Entry { key, publisher: Some(publisher), received_at: now });
        let own = self.0.iter_mut().rev().filter(|entry| entry.publisher == Some(publisher));
        own.skip(unfinished.into()).for_each(|entry| entry.publisher = None);
        let mut newer = self.0.len();
        self.0.retain(|entry| {
            newer -= 1;
            let is_recent = newer < RECENT_KEYS && now < entry.received_at + RECENT_MS;
            is_recent || (entry.publisher.is_some() && newer < MAX_KEYS)
        });
    }
}
