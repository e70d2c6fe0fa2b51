//! Connects a classic queue to its dead-letter [`Forwarder`].

use model::time::Timestamp;
use queue::command::Command as QueueCommand;

use super::Slot;
use crate::shard::desk::Desk;
use crate::shard::forwarder::{Answer, Forwarder, Source};

/// Most dead letters marked in the journal per turn, so that a mass expiry makes no huge batch.
const MARKS_PER_TURN: usize = 4096;

impl Slot {
    pub(super) fn forwarder(&mut self) -> (&mut Forwarder, Source<'_>) {
        (
            &mut self.dead,
            Source { profile: &self.profile, queue: &self.machine, bodies: &self.bodies },
        )
    }

    pub(super) fn pump_dead(&mut self, desk: &mut Desk) {
        let (forwarder, source) = self.forwarder();
        if forwarder.pump(desk, source) {
            self.read(desk);
        }
    }

    pub(crate) fn dead_letter_deadline(&self) -> Option<Timestamp> {
        self.dead.deadline()
    }

    pub(crate) fn on_dead_lettered(&mut self, desk: &Desk, answer: Answer) {
        let (forwarder, source) = self.forwarder();
        forwarder.on_answer(desk, source, answer);
    }

    /// Ends a turn: forwards dead letters, releases the finished ones, and marks the others in the
    /// journal so that a restart does not make them ready again.
    pub(crate) fn flush_dead_letters(&mut self, desk: &mut Desk) {
        self.release_finished(desk);
        self.pump_dead(desk);
        self.release_finished(desk);
        if !self.unmarked.is_empty() {
            // The newest first: they will wait longest.
            let newest = self.unmarked.len().saturating_sub(MARKS_PER_TURN);
            self.notes.extend(self.unmarked.drain(newest..));
            self.unmarked.shrink_to(newest * 2);
        }
    }

    fn release_finished(&mut self, desk: &mut Desk) {
        for seq in self.dead.take_finished() {
            self.machine.apply(desk.now, QueueCommand::Bury { seq }, &mut desk.effects);
        }
        self.perform(desk, None);
    }
}
