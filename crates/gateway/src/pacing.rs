//! Spreads the fan-out of a large message over time.
//!
//! Local classic queues share one copy of a body. Every other target encodes its own, so posting
//! all of them at once would multiply the memory of a message by the number of queues. The gateway
//! therefore posts these copies only as the publish window allows.

use std::collections::VecDeque;
use std::time::Duration;

use model::id::QueueId;
use queue_shard::command::Command;
use tokio::time::Instant;

/// The next copy is posted after this long even if the window is still full, so that an unavailable
/// queue does not hold up the other targets.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// Copies that wait for room in the publish window, and the later commands that must follow them.
#[derive(Debug, Default)]
pub(crate) struct PacedCommands {
    commands: VecDeque<(QueueId, Command)>,
    /// When the first command is posted at the latest. `None` until it has had to wait.
    deadline: Option<Instant>,
}

impl PacedCommands {
    pub(crate) fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    pub(crate) fn push(&mut self, queue: QueueId, command: Command) {
        self.commands.push_back((queue, command));
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Takes the next command if it is due. `has_room` says whether the window admits a publish.
    pub(crate) fn pop(&mut self, has_room: bool) -> Option<(QueueId, Command)> {
        if !has_room && matches!(self.commands.front()?, (_, Command::Publish(_))) {
            let now = Instant::now();
            if now < *self.deadline.get_or_insert(now + MAX_WAIT) {
                return None;
            }
        }
        self.deadline = None;
        self.commands.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use model::message::Message;
    use queue_shard::command::{ConfirmTarget, Content, Enqueue, QueueOp};

    use super::*;

    fn push_publish(paced: &mut PacedCommands, queue: QueueId) {
        let enqueue = Enqueue {
            queue,
            content: Content::Owned(Message::from_parts("", "", &[0, 0], b"body")),
            persistent: true,
            priority: None,
            ttl: None,
            restored: None,
            confirm_target: ConfirmTarget::None,
        };
        paced.push(queue, Command::Publish(enqueue));
    }

    fn pop(paced: &mut PacedCommands, has_room: bool) -> Option<u64> {
        paced.pop(has_room).map(|(queue, _)| queue.0)
    }

    #[tokio::test(start_paused = true)]
    async fn copies_wait_for_room_but_not_for_an_unavailable_queue() {
        let mut paced = PacedCommands::default();
        push_publish(&mut paced, QueueId(1));
        paced.push(QueueId(2), Command::Queue(QueueId(2), QueueOp::Touch));
        push_publish(&mut paced, QueueId(3));
        push_publish(&mut paced, QueueId(4));
        assert_eq!(pop(&mut paced, false), None, "later commands do not overtake a copy");
        assert_eq!(pop(&mut paced, true), Some(1));
        assert_eq!(pop(&mut paced, false), Some(2), "only publishes need room");
        assert_eq!(pop(&mut paced, false), None);
        tokio::time::advance(MAX_WAIT).await;
        assert_eq!(pop(&mut paced, false), Some(3));
        assert_eq!(pop(&mut paced, false), None, "every copy waits anew");
    }
}
