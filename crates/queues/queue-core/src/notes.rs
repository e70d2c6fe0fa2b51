//! The last error and the last recipient of delivered messages, and the history that they end in.

use std::collections::BTreeMap;

use model::balance::Exit;
use model::history::{History, Record};
use model::id::Seq;
use model::time::Timestamp;
use serde::{Deserialize, Serialize};

/// Beyond this, the notes of the oldest messages are forgotten. Logs are replayed with it.
const MAX_BYTES: u64 = 32 << 20;
/// The memory of an entry without its texts.
const ENTRY_BYTES: u64 = 100;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) error: Option<String>,
    /// Empty unless the queue keeps a history.
    pub(crate) trace: Vec<u8>,
}

impl Entry {
    fn bytes(&self) -> u64 {
        ENTRY_BYTES + (self.error.as_ref().map_or(0, String::len) + self.trace.len()) as u64
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Notes {
    by_seq: BTreeMap<Seq, Entry>,
    bytes: u64,
    pub(crate) history: History,
    /// See [`Settings::history_length`](crate::settings::Settings::history_length).
    length: u32,
    /// The time of the current command.
    pub(crate) now: Timestamp,
}

impl Notes {
    pub(crate) fn error(&self, seq: Seq) -> Option<&str> {
        self.by_seq.get(&seq)?.error.as_deref()
    }

    pub(crate) fn set_history_length(&mut self, length: u32) {
        self.length = length;
        if length == 0 {
            self.history = History::default();
        }
        self.history.truncate(length);
    }

    pub(crate) fn change(&mut self, seq: Seq, change: impl FnOnce(&mut Entry)) {
        let entry = self.by_seq.entry(seq).and_modify(|it| self.bytes -= it.bytes()).or_default();
        change(entry);
        self.bytes += entry.bytes();
        while self.bytes > MAX_BYTES
            && let Some((_, oldest)) = self.by_seq.pop_first()
        {
            self.bytes -= oldest.bytes();
        }
    }

    pub(crate) fn remove(&mut self, seq: Seq) -> Option<Entry> {
        self.by_seq.remove(&seq).inspect(|entry| self.bytes -= entry.bytes())
    }

    /// Moves the notes of a message to the history, and returns its error.
    pub(crate) fn on_left(&mut self, seq: Seq, failures: u32, exit: Exit) -> Option<String> {
        let Entry { error, trace } = self.remove(seq)?;
        if self.length > 0 && !trace.is_empty() {
            let (left_at, exit, error) = (self.now, exit as u8, error.as_deref());
            let record = Record { seq, left_at, exit, failures, error, trace: &trace };
            self.history.push(&record, self.length);
        }
        error
    }

    /// The messages that have notes.
    pub(crate) fn seqs(&self) -> Vec<Seq> {
        self.by_seq.keys().copied().collect()
    }
}
