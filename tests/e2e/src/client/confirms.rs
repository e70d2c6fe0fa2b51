//! Publisher confirms and transactions.

use std::collections::BTreeMap;

use super::{Client, ClientResult};
use crate::codec::{Reader, Writer};

/// The publisher confirms received on a channel, by publish sequence number.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Confirms {
    /// `true` for an ack, `false` for a nack.
    pub results: BTreeMap<u64, bool>,
    /// Sequence numbers that were confirmed more than once.
    pub duplicates: Vec<u64>,
    /// Nacked sequence numbers that a later `multiple` ack also covered.
    pub acked_after_nack: Vec<u64>,
    /// All sequence numbers up to and including this value have been acked or nacked.
    resolved_through: u64,
    pruned: usize,
}

impl Confirms {
    pub fn acked(&self) -> Vec<u64> {
        self.results.iter().filter(|(_, ack)| **ack).map(|(seq, _)| *seq).collect()
    }

    pub fn nacked(&self) -> Vec<u64> {
        self.results.iter().filter(|(_, ack)| !**ack).map(|(seq, _)| *seq).collect()
    }

    /// Excludes sequence numbers up to and including `seq`, which were confirmed earlier.
    pub fn skip_through(&mut self, seq: u64) {
        self.resolved_through = seq;
    }

    /// Returns the number of acked or nacked publishes.
    pub fn count(&self) -> usize {
        self.pruned + self.results.len()
    }

    /// Drops the results of the contiguous confirmed prefix. They remain counted.
    pub fn prune(&mut self) {
        let rest = self.results.split_off(&(self.resolved_through + 1));
        self.pruned += std::mem::replace(&mut self.results, rest).len();
    }

    fn record(&mut self, seq: u64, multiple: bool, ack: bool) {
        if multiple {
            for seq in self.resolved_through + 1..=seq {
                if ack && self.results.get(&seq) == Some(&false) {
                    self.acked_after_nack.push(seq);
                }
                self.results.entry(seq).or_insert(ack);
            }
        } else if seq <= self.resolved_through || self.results.insert(seq, ack).is_some() {
            self.duplicates.push(seq);
        }
        while self.results.contains_key(&(self.resolved_through + 1)) {
            self.resolved_through += 1;
        }
    }
}

impl Client {
    /// Puts the channel into confirm mode.
    pub fn confirm_select(&mut self, channel: u16) -> ClientResult<()> {
        self.call(channel, &Writer::method(85, 10).u8(0), (85, 11)).map(drop)
    }

    /// Reads into `confirms` until `count` publishes have been acked or nacked.
    pub fn await_confirms(
        &mut self,
        channel: u16,
        confirms: &mut Confirms,
        count: usize,
    ) -> ClientResult<()> {
        while confirms.count() < count {
            let event = self.await_event(channel, |event| matches!(event.id, (60, 80 | 120)))?;
            let mut reader = Reader(&event.arguments);
            let seq = reader.u64()?;
            let multiple = reader.u8()? & 1 != 0;
            confirms.record(seq, multiple, event.id == (60, 80));
        }
        Ok(())
    }

    /// Records the buffered confirms without reading from the socket.
    pub fn take_confirms(&mut self, channel: u16, confirms: &mut Confirms) {
        while let Some(event) = self.take_event(channel, |event| matches!(event.id, (60, 80 | 120)))
        {
            let mut reader = Reader(&event.arguments);
            let (Ok(seq), Ok(bits)) = (reader.u64(), reader.u8()) else { return };
            confirms.record(seq, bits & 1 != 0, event.id == (60, 80));
        }
    }

    /// Waits until the first `count` publishes on the channel have been acked or nacked.
    pub fn collect_confirms(&mut self, channel: u16, count: usize) -> ClientResult<Confirms> {
        let mut confirms = Confirms::default();
        self.await_confirms(channel, &mut confirms, count)?;
        Ok(confirms)
    }

    /// Puts the channel into transaction mode.
    pub fn tx_select(&mut self, channel: u16) -> ClientResult<()> {
        self.call(channel, &Writer::method(90, 10), (90, 11)).map(drop)
    }

    pub fn tx_commit(&mut self, channel: u16) -> ClientResult<()> {
        self.call(channel, &Writer::method(90, 20), (90, 21)).map(drop)
    }

    pub fn tx_rollback(&mut self, channel: u16) -> ClientResult<()> {
        self.call(channel, &Writer::method(90, 30), (90, 31)).map(drop)
    }
}
