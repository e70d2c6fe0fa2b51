//! The keys that publishers have attached to the messages of a queue.

use std::collections::BTreeMap;

use model::id::Seq;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The first 128 bits of a key's SHA-256, so that every key takes the same memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct MessageKey([u8; 16]);

impl MessageKey {
    pub(crate) fn new(key: &[u8]) -> Self {
        let digest = Sha256::digest(key);
        Self(std::array::from_fn(|index| digest[index]))
    }
}

/// A one-to-one map between keys and the messages that have them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(from = "BTreeMap<Seq, MessageKey>")]
pub(crate) struct MessageKeys {
    #[serde(skip)]
    by_key: BTreeMap<MessageKey, Seq>,
    by_seq: BTreeMap<Seq, MessageKey>,
}

impl From<BTreeMap<Seq, MessageKey>> for MessageKeys {
    fn from(by_seq: BTreeMap<Seq, MessageKey>) -> Self {
        Self { by_key: by_seq.iter().map(|(seq, key)| (*key, *seq)).collect(), by_seq }
    }
}

impl MessageKeys {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_seq.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.by_seq.len()
    }

    pub(crate) fn get(&self, key: MessageKey) -> Option<Seq> {
        self.by_key.get(&key).copied()
    }

    /// Gives `key` to the new message `seq`, and returns the message that had it.
    pub(crate) fn insert(&mut self, key: MessageKey, seq: Seq) -> Option<Seq> {
        self.by_seq.insert(seq, key);
        self.by_key.insert(key, seq).inspect(|previous| _ = self.by_seq.remove(previous))
    }

    /// Frees the keys of the messages `first..=last`.
    pub(crate) fn release(&mut self, first: Seq, last: Seq) {
        for (_, key) in self.by_seq.extract_if(first..=last, |_, _| true) {
            self.by_key.remove(&key);
        }
    }

    /// Frees the keys of the messages for which `is_live` is false.
    pub(crate) fn retain(&mut self, is_live: impl Fn(Seq) -> bool) {
        self.by_seq.retain(|seq, _| is_live(*seq));
        self.by_key.retain(|_, seq| is_live(*seq));
    }
}
