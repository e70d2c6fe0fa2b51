//! Connects a quorum queue's leader to its dead-letter [`Forwarder`].
//!
//! Pending dead letters are replicated state. An [`Order::Bury`] removes them once they are
//! forwarded, so a new leader continues where the last one stopped.

use model::time::Timestamp;

use super::{Leading, Replica};
use crate::discards::DiscardReason;
use crate::replicated::order::Order;
use crate::shard::desk::Desk;
use crate::shard::forwarder::{Answer, Forwarder, Source};
use crate::shard::profile::Profile;

impl Replica {
    /// When a body is read again, or a dead message sent again.
    pub(crate) fn again_deadline(&self) -> Option<Timestamp> {
        let leading = self.leading.as_ref()?;
        let dead = leading.dead.deadline();
        self.reread.into_iter().chain(dead).chain(self.wanted.due()).min()
    }

    /// That time has come: follow with [`Replica::go_on`].
    pub(crate) fn again(&mut self, now: Timestamp) {
        if self.reread.is_some_and(|due| due <= now) {
            self.reread = None;
        }
        self.ask_again(now);
    }

    /// Sends what waits and is no longer held up.
    pub(crate) fn go_on(&mut self, desk: &mut Desk, profile: &Profile) {
        self.ask_others(desk, profile);
        self.pump(desk, profile);
        self.pump_dead(desk, profile);
    }

    fn forwarder<'a>(
        &'a mut self,
        profile: &'a Profile,
    ) -> Option<(&'a mut Forwarder, Source<'a>)> {
        let source = Source { profile, queue: self.machine.queue(), bodies: &self.bodies };
        Some((&mut self.leading.as_mut()?.dead, source))
    }

    pub(crate) fn pump_dead(&mut self, desk: &mut Desk, profile: &Profile) {
        if let Some((forwarder, source)) = self.forwarder(profile)
            && forwarder.pump(desk, source)
        {
            self.read(desk, profile);
        }
    }

    pub(crate) fn dead_lettered(&mut self, desk: &Desk, profile: &Profile, answer: Answer) {
        if let Some((forwarder, source)) = self.forwarder(profile) {
            forwarder.on_answer(desk, source, answer);
        }
    }

    /// Stops forwarding after a purge, and returns how many dead letters that removed.
    pub(super) fn purge_dead(&mut self, desk: &mut Desk, profile: &Profile) -> u64 {
        let Some((forwarder, source)) = self.forwarder(profile) else { return 0 };
        forwarder.abandon(desk, source, DiscardReason::Purged)
    }

    /// On the leader, counts what is left when the queue is removed from the topology.
    pub(crate) fn count_deleted(&mut self, desk: &mut Desk, profile: &Profile) {
        let Some((forwarder, source)) = self.forwarder(profile) else { return };
        forwarder.abandon(desk, source, DiscardReason::QueueDeleted);
        let live = source.queue.ready() + source.queue.delayed() + source.queue.unsettled();
        desk.discards.add(DiscardReason::QueueDeleted, live);
    }
}

impl Leading {
    /// Adds the finished dead letters to the next log entry.
    pub(super) fn bury(&mut self) {
        let seqs = self.dead.take_finished();
        if !seqs.is_empty() {
            self.own.push(Order::Bury { seqs });
        }
    }
}
