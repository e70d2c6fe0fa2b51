//! Notes from workers, the history, and early retries.

use model::balance::Exit;
use model::history::History;
use model::id::Seq;
use model::job::{DeliveryNote, Note};
use model::scheduling::GroupId;
use model::time::Timestamp;

use super::Queue;
use crate::effect::Effect;
use crate::message::{Message, NEVER};
use crate::notes::Notes;

impl Queue {
    /// The last error that a worker has reported for a message or a pending dead letter.
    #[inline]
    pub fn last_error(&self, seq: Seq) -> Option<&str> {
        self.notes.as_ref()?.error(seq)
    }

    /// `None` until a delivery has been noted.
    pub fn history(&self) -> Option<&History> {
        Some(&self.notes.as_ref()?.history)
    }

    /// Forgets the oldest part of the history, until the rest takes about `max_bytes`.
    pub fn shrink_history(&mut self, max_bytes: u64) {
        if let Some(notes) = &mut self.notes {
            notes.history.shrink(max_bytes);
        }
    }

    pub(super) fn add_note(&mut self, now: Timestamp, note: DeliveryNote) {
        let DeliveryNote { holder, seq, note } = note;
        let unsettled = match holder.map(|id| self.consumers.find(id)) {
            Some(Some(slot)) => &mut self.consumers.at_mut(slot).unsettled,
            Some(None) => return,
            None => &mut self.unsettled_gets,
        };
        match note {
            _ if unsettled.find(seq).is_none() => {}
            // The session enforces the timeout of a fetched message.
            Note::Working if holder.is_none() => {}
            Note::Working => unsettled.renew_from(seq, now),
            Note::Error(text) => self.notes_mut(now).change(seq, |it| it.error = Some(text)),
            Note::Trace(trace) => self.notes_mut(now).change(seq, |it| it.trace = trace.to_vec()),
        }
    }

    fn notes_mut(&mut self, now: Timestamp) -> &mut Notes {
        self.notes.get_or_insert_with(|| {
            let mut notes = Box::<Notes>::default();
            notes.now = now;
            notes.set_history_length(self.settings.history_length);
            notes
        })
    }

    /// Moves the notes of a message that has been removed to the history. With `is_kept`, it becomes a
    /// pending dead letter, which keeps its error.
    #[inline]
    pub(super) fn close_notes(&mut self, message: &Message, exit: Exit, is_kept: bool) {
        let Some(notes) = &mut self.notes else { return };
        let error = notes.on_left(message.seq, message.delivery_count, exit);
        if is_kept && error.is_some() {
            notes.change(message.seq, |it| it.error = error);
        }
    }

    /// Closes the notes of all messages that a purge is about to remove.
    pub(super) fn close_purged_notes(&mut self) {
        let Some(notes) = &mut self.notes else { return };
        for seq in notes.seqs() {
            if let Some(message) = self.delayed.find(seq).or_else(|| self.ready.find(seq)) {
                notes.on_left(seq, message.delivery_count, Exit::Purged);
            } else if self.dead_letters.reason(seq).is_some() {
                notes.remove(seq);
            }
        }
    }

    /// Ends the wait of those of `seqs` that wait for a retry, or of all such messages if `seqs` is
    /// empty. `group` limits this to one group. Returns the messages.
    pub fn retry_now(
        &mut self,
        now: Timestamp,
        group: Option<GroupId>,
        mut seqs: Vec<Seq>,
        effects: &mut Vec<Effect>,
    ) -> Vec<Seq> {
        if seqs.is_empty() {
            seqs.extend(self.delayed.seqs());
        }
        seqs.retain(|&seq| {
            let is_selected = self.delayed.due_at(seq).is_some_and(|due| due != NEVER)
                && (group.is_none() || self.group_of(seq) == group);
            let message = is_selected.then(|| self.delayed.remove(seq)).flatten();
            message.map(|message| self.delayed.push(message, now)).is_some()
        });
        self.apply(now, crate::command::Command::Tick, effects);
        seqs
    }
}
