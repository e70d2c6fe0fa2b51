//! Snapshot encoding of the ready messages without a key.
//!
//! ```text
//!  total count · requeued count, runs · level count · per level, highest first:
//!      priority · requeued count, runs · backlog count, runs
//! ```
//!
//! Runs are defined in `crate::run_length`. Requeued messages stay separate from the others (the
//! backlog), as in memory. Empty levels, chunk boundaries and spare capacity are omitted.

use model::id::Seq;

use super::{PriorityLevel, ReadyMessages};
use crate::delayed::DelayedMessages;
use crate::error::DecodeError;
use crate::groups::Groups;
use crate::message::{Message, NEVER};
use crate::run_length;
use crate::settings::Semantics;
use crate::varint::{self, Reader};

const DUPLICATE_MESSAGE: DecodeError = DecodeError::Value("duplicate or misplaced message");
const OUT_OF_ORDER: DecodeError = DecodeError::Value("messages are not in order");

impl ReadyMessages {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        varint::put(out, self.len - self.groups().map_or(0, Groups::len));
        varint::put_len(out, self.requeued.len());
        run_length::encode(out, 0, self.requeued.iter().map(|message| (*message, NEVER)));
        let levels = self.levels.iter().filter(|level| level.oldest().is_some());
        varint::put_len(out, levels.clone().count());
        for level in levels {
            out.push(level.priority);
            varint::put_len(out, level.requeued.len());
            let requeued = level.requeued.values();
            run_length::encode(out, level.priority, requeued.map(|message| (*message, NEVER)));
            varint::put(out, level.backlog.len());
            let backlog = level.backlog.iter_from(Seq(0), level.priority);
            run_length::encode(out, level.priority, backlog.map(|message| (message, NEVER)));
        }
    }

    pub(crate) fn decode(
        semantics: Semantics,
        reader: &mut Reader<'_>,
    ) -> Result<Self, DecodeError> {
        let mut ready = Self::new(semantics);
        let total = reader.take()?;
        let read_count = |ready: &Self, reader: &mut Reader<'_>| match reader.take()? {
            count if count <= total - ready.len => Ok(count),
            _ => Err(DecodeError::Value("more ready messages than the declared total")),
        };
        let requeued = read_count(&ready, reader)?;
        if requeued > 0 && semantics != Semantics::Quorum {
            return Err(DecodeError::Value("classic queue has a quorum requeue list"));
        }
        run_length::decode(reader, 0, requeued, |(message, _)| {
            if ready.requeued.find(message.seq).is_some() {
                return Err(DUPLICATE_MESSAGE);
            }
            ready.track(&message);
            ready.requeued.push(message);
            Ok(())
        })?;
        let mut previous_priority = None;
        for _ in 0..reader.take()? {
            let priority = reader.byte()?;
            if previous_priority.is_some_and(|previous_priority| previous_priority <= priority) {
                return Err(DecodeError::Value("priority levels are not in order"));
            }
            previous_priority = Some(priority);
            let mut level = PriorityLevel::new(priority);
            let requeued = read_count(&ready, reader)?;
            run_length::decode(reader, priority, requeued, |(message, _)| {
                if level.requeued.keys().next_back().is_some_and(|last| *last >= message.seq) {
                    return Err(OUT_OF_ORDER);
                }
                level.check_priority(&message)?;
                ready.track(&message);
                level.requeued.insert(message.seq, message);
                Ok(())
            })?;
            let mut last = level.requeued.keys().next_back().copied();
            let backlog_len = read_count(&ready, reader)?;
            run_length::decode(reader, priority, backlog_len, |(message, _)| {
                if last >= Some(message.seq) {
                    return Err(OUT_OF_ORDER);
                }
                last = Some(message.seq);
                level.check_priority(&message)?;
                ready.track(&message);
                level.backlog.push(&message, ready.resident);
                Ok(())
            })?;
            ready.levels.push(level);
        }
        if ready.len != total {
            return Err(DecodeError::Value("fewer ready messages than the declared total"));
        }
        Ok(ready)
    }

    /// Adds deserialized groups.
    pub(crate) fn restore_groups(&mut self, mut groups: Box<Groups>, delayed: &DelayedMessages) {
        groups.rebuild(delayed, |message| self.track(message));
        self.groups = Some(groups);
    }

    /// Checks the ready messages against `not_ready`, which must be sorted. Every message must
    /// occur once and be no newer than `last_seq`.
    pub(crate) fn validate(
        &self,
        not_ready: &[Message],
        last_seq: Option<Seq>,
    ) -> Result<(), DecodeError> {
        if not_ready.windows(2).any(|pair| pair[0].seq >= pair[1].seq) {
            return Err(DUPLICATE_MESSAGE);
        }
        if not_ready.iter().any(|message| self.find(message.seq).is_some()) {
            return Err(DUPLICATE_MESSAGE);
        }
        let last = not_ready.last().map(|message| message.seq);
        let last = last.max(self.requeued.seqs().last());
        let last = self.levels.iter().filter_map(PriorityLevel::newest).chain(last).max();
        if last > last_seq {
            return Err(DecodeError::Value("sequence number is above the last one enqueued"));
        }
        self.check_duplicates()
    }

    /// Sequence numbers in no particular order.
    pub(crate) fn seqs(&self) -> impl Iterator<Item = Seq> {
        let keyed = self.keyed_from(Seq(0)).map(|message| message.seq);
        self.requeued.seqs().chain(self.levels.iter().flat_map(PriorityLevel::seqs)).chain(keyed)
    }

    /// Checks that no ready message occurs twice.
    fn check_duplicates(&self) -> Result<(), DecodeError> {
        let is_in_level = |seq| self.levels.iter().any(|level| level.find(seq).is_some());
        if self.requeued.seqs().any(is_in_level) {
            return Err(DUPLICATE_MESSAGE);
        }
        if self.levels.len() < 2 {
            return Ok(());
        }
        let mut levels: Vec<_> = self.levels.iter().map(|level| level.seqs().peekable()).collect();
        let mut last = None;
        let head =
            |(index, seqs): (usize, &mut std::iter::Peekable<_>)| Some((*seqs.peek()?, index));
        while let Some((seq, index)) = levels.iter_mut().enumerate().filter_map(head).min() {
            if last == Some(seq) {
                return Err(DUPLICATE_MESSAGE);
            }
            last = Some(seq);
            levels[index].next();
        }
        Ok(())
    }
}

impl PriorityLevel {
    fn check_priority(&self, message: &Message) -> Result<(), DecodeError> {
        let matches = message.priority == self.priority;
        matches.then_some(()).ok_or(DecodeError::Value("message priority does not match its level"))
    }

    /// Sequence numbers in ascending order.
    fn seqs(&self) -> impl Iterator<Item = Seq> {
        self.requeued.keys().copied().chain(self.backlog.seqs())
    }

    fn newest(&self) -> Option<Seq> {
        self.backlog.newest().or_else(|| self.requeued.keys().next_back().copied())
    }
}
