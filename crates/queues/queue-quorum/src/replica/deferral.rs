//! Lets acknowledgements share a log entry with the next publish.
//!
//! Every delivery is followed by a report that it has reached the socket, and usually by an
//! acknowledgement. An entry for each would triple the syncs per message. The leader therefore
//! defers both until it has another command to propose, a delivery depends on them, or the
//! acknowledgement delay has passed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use client_api::request::Outcome;
use model::id::ConsumerId;
use model::job::Note;
use model::time::{Millis, Timestamp};
use queue_shard::command::Settlement;
use queue_shard::rpc::command::{self, QueueCommand, SeqRange};

use crate::state_machine::QueueStateMachine;

/// Batches beyond this total size are worth an entry of their own.
const MAX_DEFERRED_BYTES: usize = 4096;

/// Decides whether the batches that are pending for the next entry can wait.
#[derive(Debug, Default)]
pub(super) struct Deferral {
    /// A pending command is neither a report nor an acknowledgement.
    is_urgent: bool,
    bytes: usize,
    /// The acknowledged messages.
    acks: u64,
    /// The consumers with a pending report of sent deliveries.
    reporters: BTreeSet<ConsumerId>,
    /// The consumers with a pending grant, and the sum of these.
    grants: BTreeMap<ConsumerId, u32>,
    /// Set when the batches are first deferred.
    deadline: Option<Timestamp>,
}

impl Deferral {
    /// Classifies batches that have been added to the pending ones.
    pub(super) fn add(&mut self, machine: &QueueStateMachine, batches: &Bytes) {
        self.bytes += batches.len();
        self.is_urgent |= self.bytes > MAX_DEFERRED_BYTES;
        if self.is_urgent {
            return;
        }
        // Closing the channel of a subscribed consumer is a command, which flushes its
        // acknowledgements. After `basic.get` or a cancellation, the channel could close first.
        let is_subscribed = |range: &SeqRange| {
            range.holder.is_some_and(|consumer| machine.subscriptions().contains_key(&consumer))
        };
        for mut batch in command::read_batches(batches.clone()).unwrap_or_default() {
            while let Some(command) = batch.next_command() {
                match command {
                    QueueCommand::Sent { consumer, .. } => _ = self.reporters.insert(consumer),
                    QueueCommand::Grant { consumer, count } => {
                        let granted = self.grants.entry(consumer).or_default();
                        *granted = granted.saturating_add(count);
                    }
                    QueueCommand::Notes(notes)
                        if notes.iter().all(|it| matches!(it.note, Note::Trace(_))) => {}
                    QueueCommand::Settle {
                        ranges,
                        outcome: Settlement::Client(Outcome::Accept) | Settlement::AutoAck,
                    } if ranges.iter().all(is_subscribed) => {
                        let lengths = ranges.iter().map(|it| it.last.0.saturating_sub(it.first.0));
                        self.acks = lengths
                            .fold(self.acks, |sum, it| sum.saturating_add(it).saturating_add(1));
                    }
                    _ => return self.is_urgent = true,
                }
            }
        }
    }

    /// Defers the pending batches if they can still wait, and returns whether it did. `delay`
    /// counts from the first call. `has_uncommitted` says whether entries are in flight, which may
    /// add messages.
    pub(super) fn try_defer(
        &mut self,
        machine: &QueueStateMachine,
        has_uncommitted: bool,
        now: Timestamp,
        delay: Millis,
    ) -> bool {
        // Only quorum queues replicate reports and acknowledgements.
        let Some(queue) = machine.queue() else { return false };
        // Link credit is needed once the consumer has used half of it. Any other consumer has none.
        self.is_urgent |= self.grants.iter().any(|(id, count)| queue.link_credit(*id) < *count);
        let needs_acks = (queue.counts_unacknowledged() || !queue.has_available_consumer())
            && (queue.ready_count() > 0 || has_uncommitted);
        self.is_urgent = self.is_urgent
            || now >= *self.deadline.get_or_insert(now + delay)
            // A consumer that runs ahead needs more messages once it has used half of them.
            || (self.acks > queue.ahead_count() / 2 && needs_acks)
            || self.reporters.iter().any(|consumer| queue.is_waiting_for_socket(*consumer));
        !self.is_urgent
    }

    /// When the deferred batches must be proposed.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.deadline.filter(|_| !self.is_urgent)
    }
}
