//! Acquires and removes the messages that are moved out of a classic queue.

use queue_core::command::{Command as CoreCommand, Reply};
use queue_shard::command::{MoveCommand, MoveStep};
use queue_shard::context::ShardContext;
use queue_shard::rpc::reply_to::ReplyTo;
use queue_shard::rpc::response;

use super::ClassicQueue;
use crate::paging::Request;

impl ClassicQueue {
    /// Replies with the listed messages that the connection now holds, or that were removed.
    pub(crate) fn apply_move(
        &mut self,
        cx: &mut ShardContext,
        command: MoveCommand,
        reply_to: ReplyTo,
    ) {
        // A removal must not overtake the acquisition before it, which would then never end.
        let is_earlier = |request: &Request| matches!(request, Request::Move(earlier, _) if earlier.connection == command.connection);
        if !self.pages_for_move(&command).is_empty() || self.paging.waiting.iter().any(is_earlier) {
            return self.paging.waiting.push(Request::Move(command, reply_to));
        }
        let MoveCommand { connection, step, mut seqs } = command;
        self.last_used_at = cx.now;
        seqs.retain(|&seq| {
            let is_held = self.move_holders.get(&seq) == Some(&connection);
            match step {
                MoveStep::Acquire if !is_held => {
                    let acquire = CoreCommand::Acquire { seq };
                    let reply = self.state_machine.apply(cx.now, acquire, &mut cx.effects);
                    if reply == Reply::Acquired {
                        self.move_holders.insert(seq, connection);
                    }
                    reply == Reply::Acquired
                }
                MoveStep::Remove if is_held => {
                    self.move_holders.remove(&seq);
                    let remove = CoreCommand::RemoveAcquired { seq };
                    self.state_machine.apply(cx.now, remove, &mut cx.effects);
                    true
                }
                _ => is_held,
            }
        });
        self.apply_effects(cx, None);
        reply_to.send(response::Reply::Moved(seqs));
    }
}
