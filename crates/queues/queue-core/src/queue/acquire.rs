//! Moves and deletions, which select messages by sequence number.

use std::collections::BTreeSet;

use model::balance::Exit;
use model::id::Seq;
use model::time::Timestamp;

use super::{Queue, release};
use crate::command::Reply;
use crate::effect::Effect;
use crate::groups::Removal;
use crate::message::Message;

impl Queue {
    /// Whether `seq` is held by [`crate::command::Command::Acquire`].
    pub(super) fn is_acquired(&self, seq: Seq) -> bool {
        self.acquired.find(seq).is_some()
    }

    pub(super) fn acquire(&mut self, now: Timestamp, seq: Seq, effects: &mut Vec<Effect>) -> Reply {
        self.mark_used(now);
        // Expiry only removes messages at the head, so `ready` can contain expired messages.
        let live = self.ready.find(seq).filter(|message| message.expires_at > now);
        let Some(message) = live.and_then(|_| self.ready.remove(seq, Removal::Move)) else {
            return Reply::Empty;
        };
        self.unsettled_count += 1;
        self.unsettled_bytes += u64::from(message.bytes);
        self.acquired.insert(message, now);
        self.expire(now, effects);
        Reply::Acquired
    }

    pub(super) fn remove_acquired(&mut self, now: Timestamp, seq: Seq, effects: &mut Vec<Effect>) {
        if let Some(message) = self.take_acquired(now, seq) {
            self.ready.on_finished(seq);
            self.close_notes(&message, Exit::Moved, false);
            self.balance.add_left(Exit::Moved, 1);
            release(effects, seq);
        }
    }

    pub(super) fn delete_message(
        &mut self,
        now: Timestamp,
        seq: Seq,
        effects: &mut Vec<Effect>,
    ) -> Reply {
        let removed = self.ready.remove(seq, Removal::Discard).or_else(|| self.delayed.remove(seq));
        let Some(message) = removed else { return Reply::Count(0) };
        self.ready.on_finished(seq);
        self.close_notes(&message, Exit::Deleted, false);
        self.on_removed(Exit::Deleted, 1, [(seq, message.size())]);
        self.evicted += 1;
        release(effects, seq);
        self.expire(now, effects);
        Reply::Count(1)
    }

    /// Makes the acquired messages among `seqs` ready again, in order of arrival.
    pub(super) fn put_back_acquired(&mut self, now: Timestamp, seqs: &BTreeSet<Seq>) {
        for &seq in seqs {
            if let Some(message) = self.take_acquired(now, seq) {
                self.ready.requeue_in_place(message);
            }
        }
    }

    fn take_acquired(&mut self, now: Timestamp, seq: Seq) -> Option<Message> {
        let message = self.acquired.find(seq)?;
        self.acquired.take(seq, seq, |_| {});
        self.untrack_unsettled(&message);
        self.mark_used(now);
        Some(message)
    }
}
