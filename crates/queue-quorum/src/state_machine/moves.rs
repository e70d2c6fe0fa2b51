//! Acquires and removes the messages that are moved out of a quorum queue.
//!
//! An acquired message is recorded like a fetched one, so that it is put back when its connection
//! or node is lost.

use model::id::Seq;
use model::sequencing::NodeBoot;
use queue_core::command::{Command, Reply};
use queue_shard::command::{MoveCommand, MoveStep};

use super::{GetDelivery, Output, QueueStateMachine};

/// The [`GetDelivery::number`] of an acquired message. Command numbers start at 1.
const ACQUIRED: u64 = 0;

impl GetDelivery {
    /// Whether a move holds the message. No client waits for it or may settle it.
    pub(super) fn is_acquired(&self) -> bool {
        self.number == ACQUIRED
    }
}

impl QueueStateMachine {
    /// Returns the listed messages that the connection now holds, or that were removed.
    pub(super) fn apply_move(
        &mut self,
        sender: NodeBoot,
        command: MoveCommand,
        outputs: &mut Vec<Output>,
    ) -> Vec<Seq> {
        let MoveCommand { connection, step, mut seqs } = command;
        seqs.retain(|&seq| {
            let holding = GetDelivery {
                sender,
                number: ACQUIRED,
                connection,
                seq,
                redelivered: false,
                delivery_count: 0,
                remaining: 0,
                no_ack: false,
            };
            let is_held = self.gets.get(&seq) == Some(&holding);
            match step {
                MoveStep::Acquire if !is_held => {
                    let acquire = Command::Acquire { seq };
                    let reply = self.queue.apply(self.timestamp, acquire, &mut self.effects);
                    if reply == Reply::Acquired {
                        self.gets.insert(seq, holding);
                    }
                    reply == Reply::Acquired
                }
                MoveStep::Remove if self.queue.settings().is_delay_queue => {
                    let cancel = Command::CancelDelayed { seq };
                    self.queue.apply(self.timestamp, cancel, &mut self.effects) == Reply::Count(1)
                }
                MoveStep::Remove if is_held => {
                    self.gets.remove(&seq);
                    let remove = Command::RemoveAcquired { seq };
                    self.queue.apply(self.timestamp, remove, &mut self.effects);
                    true
                }
                _ => is_held,
            }
        });
        self.emit_effects(outputs);
        seqs
    }
}
