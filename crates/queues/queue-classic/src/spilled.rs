//! Tracks the transient messages that were written to the journal only to free memory or to move
//! them. A restart drops them.

use std::collections::BTreeMap;

use model::id::Seq;
use queue_shard::view::MessageTotals;

const WORD_BITS: u64 = u64::BITS as u64;

/// A sparse bitmap of spilled sequence numbers, which can number millions and are mostly
/// consecutive. Only non-zero 64-bit words are stored.
#[derive(Debug, Default)]
pub(crate) struct SpilledSet {
    /// Maps a word index to its bits and the total size of its bodies.
    words: BTreeMap<u64, (u64, u64)>,
    totals: MessageTotals,
}

fn bit_mask(seq: u64) -> u64 {
    1 << (seq % WORD_BITS)
}

impl SpilledSet {
    pub(crate) fn insert(&mut self, seq: Seq, size: u64) {
        let (word, bytes) = self.words.entry(seq.0 / WORD_BITS).or_default();
        *word |= bit_mask(seq.0);
        *bytes += size;
        self.totals.add(1, size);
    }

    /// The size is an estimate while a word is partly removed: its messages count as equally large.
    pub(crate) fn totals(&self) -> MessageTotals {
        self.totals
    }

    pub(crate) fn contains(&self, seq: Seq) -> bool {
        self.words.get(&(seq.0 / WORD_BITS)).is_some_and(|(word, _)| word & bit_mask(seq.0) != 0)
    }

    /// Removes an inclusive range.
    pub(crate) fn remove(&mut self, first: Seq, last: Seq) {
        let (low, high) = (first.0 / WORD_BITS, last.0 / WORD_BITS);
        if self.words.is_empty() {
            return;
        }
        let emptied = self.words.extract_if(low..=high, |&word_index, (word, bytes)| {
            // Select the bits of this word that are within `first..=last`.
            let low_mask =
                if word_index == low { u64::MAX << (first.0 % WORD_BITS) } else { u64::MAX };
            let high_mask = if word_index == high {
                u64::MAX >> (WORD_BITS - 1 - last.0 % WORD_BITS)
            } else {
                u64::MAX
            };
            let removed = u64::from((*word & low_mask & high_mask).count_ones());
            let share = *bytes * removed / u64::from(word.count_ones());
            *bytes -= share;
            self.totals.remove(removed, share);
            *word &= !(low_mask & high_mask);
            *word == 0
        });
        emptied.for_each(drop);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remove_is_exact_across_word_boundaries() {
        let mut spilled = SpilledSet::default();
        for seq in 0..300 {
            spilled.insert(Seq(seq), 10);
        }
        spilled.remove(Seq(10), Seq(10));
        spilled.remove(Seq(63), Seq(64));
        spilled.remove(Seq(70), Seq(255));
        let remaining: Vec<u64> = (0..400).filter(|seq| spilled.contains(Seq(*seq))).collect();
        let expected: Vec<u64> = (0..10).chain(11..63).chain(65..70).chain(256..300).collect();
        assert_eq!(remaining, expected);
        assert_eq!(spilled.totals(), MessageTotals { messages: 111, bytes: 1110 });
        spilled.remove(Seq(0), Seq(u64::MAX));
        assert!(spilled.words.is_empty());
    }
}
