//! Limits the publishes that a client has sent and the queue has not yet applied.
//!
//! A publish in a Raft log must be stored before any later command can commit, so it must not get
//! there unless the members have space for it. Until it is first sent, its number can still change.
//!
//! A classic queue has no such window. Its commands are capped by their number instead.

use std::collections::VecDeque;

use super::{MAX_BATCH_COMMANDS, QueueClient};
use crate::rpc::command::QueueCommand;

/// The commands that may wait for a classic queue's disk. Below this, its consumers are served
/// meanwhile.
pub(super) const MAX_IN_FLIGHT_COMMANDS: usize = 1 << 16;

/// The batches in flight and their limit.
#[derive(Debug, Default)]
pub(super) struct SendWindow {
    /// See [`QueueClient::set_send_window`].
    limit: Option<usize>,
    /// The size of each batch, with the number that follows its last command.
    batches: VecDeque<(u64, usize)>,
    bytes: usize,
    /// Whether [`MAX_IN_FLIGHT_COMMANDS`] applies.
    pub(super) is_capped: bool,
}

impl SendWindow {
    pub(super) fn on_sent(&mut self, end: u64, bytes: usize) {
        if self.limit.is_some() {
            self.batches.push_back((end, bytes));
            self.bytes += bytes;
        }
    }

    pub(super) fn on_applied(&mut self, up_to: u64) {
        while let Some((_, bytes)) = self.batches.pop_front_if(|(end, _)| *end <= up_to + 1) {
            self.bytes -= bytes;
        }
    }
}

impl QueueClient {
    /// Sends no new publish while `bytes` or more are in flight. With 0, later commands overtake
    /// the publishes that are held. By default there is no limit.
    pub fn set_send_window(&mut self, bytes: usize) {
        self.window.limit = Some(bytes);
        if bytes == 0 {
            self.drop_abandoned();
            self.move_publishes_last();
        }
    }

    /// Moves the publishes that have never been sent behind the other unsent commands, and keeps
    /// the order within both groups. This renumbers them, so it also updates the number of the
    /// attach, which is the only one stored before its command is sent.
    pub(super) fn move_publishes_last(&mut self) {
        let first = self.first_never_sent.max(self.resend_buffer.first_number());
        let unsent = self.resend_buffer.items_from(first);
        unsent.sort_by_key(|pending| match &pending.command {
            // It would take the queue for empty, and drop the publishes.
            QueueCommand::Delete(conditions) => conditions.empty.tolerance().is_some(),
            command => command.is_publish(),
        });
        let mut numbered = (first..).zip(unsent.iter());
        if let Some(attaching) = &mut self.attaching
            && let Some((number, _)) =
                numbered.find(|(_, pending)| matches!(pending.command, QueueCommand::Attach { .. }))
        {
            attaching.number = number;
        }
    }

    /// The size of the batches in flight, if there is a send window.
    pub fn in_flight_bytes(&self) -> usize {
        self.window.bytes
    }

    /// Whether some commands have never been sent.
    pub fn has_never_sent_commands(&self) -> bool {
        self.first_never_sent.max(self.resend_buffer.first_number())
            < self.resend_buffer.next_number()
    }

    /// Whether publishes wait because the send window is 0.
    pub fn is_holding_publishes(&self) -> bool {
        self.window.limit == Some(0) && self.has_never_sent_commands()
    }

    /// Whether a dead letter or a delayed message has never been sent.
    pub fn has_unsent_forwarded_message(&self) -> bool {
        self.resend_buffer.unsent().any(|(number, pending)| {
            number >= self.first_never_sent
                && matches!(&pending.command, QueueCommand::Publish(publish) if publish.is_forwarded)
        })
    }

    /// The number of commands that the next batch may contain.
    pub(super) fn sendable_commands(&self) -> usize {
        if self.window.is_capped {
            let in_flight = self.resend_buffer.in_flight();
            return MAX_IN_FLIGHT_COMMANDS.saturating_sub(in_flight).min(MAX_BATCH_COMMANDS);
        }
        let Some(limit) = self.window.limit else { return MAX_BATCH_COMMANDS };
        let mut bytes = self.window.bytes;
        let unsent = self.resend_buffer.unsent().take(MAX_BATCH_COMMANDS);
        let sendable = unsent.take_while(|(number, pending)| {
            if *number < self.first_never_sent || !pending.command.is_publish() {
                return true;
            }
            let fits = bytes < limit;
            bytes += pending.command.size_hint();
            fits
        });
        sendable.count()
    }
}
