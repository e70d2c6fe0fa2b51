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

/// After this long without room, the bytes in flight count as stalled and no longer occupy the
/// window, so that an unavailable queue does not hold up the other targets.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// After this many consecutive stalls, all remaining copies are posted.
const MAX_STALLS: u32 = 5;

/// Copies that wait for room in the publish window, and the later commands that must follow them.
#[derive(Debug, Default)]
pub(crate) struct PacedCommands {
    commands: VecDeque<(QueueId, Command)>,
    /// When the first command is posted at the latest. `None` until it has had to wait.
    deadline: Option<Instant>,
    stalled_bytes: usize,
    stalls: u32,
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

    /// The next copy is due when fewer than this many bytes are in flight.
    pub(crate) fn limit(&self, window: usize) -> usize {
        window.saturating_add(self.stalled_bytes)
    }

    /// Takes the next command if it is due. `in_flight` and the publish `window` are in bytes.
    pub(crate) fn pop(&mut self, in_flight: usize, window: usize) -> Option<(QueueId, Command)> {
        self.stalled_bytes = self.stalled_bytes.min(in_flight);
        let is_publish = matches!(self.commands.front()?, (_, Command::Publish(_)));
        if is_publish && in_flight >= self.limit(window) && self.stalls < MAX_STALLS {
            let now = Instant::now();
            if now < *self.deadline.get_or_insert(now + STALL_TIMEOUT) {
                return None;
            }
            (self.stalled_bytes, self.stalls) = (in_flight, self.stalls + 1);
        } else if self.deadline.is_some() {
            self.stalls = 0;
        }
        self.deadline = None;
        let command = self.commands.pop_front();
        if self.commands.is_empty() {
            *self = Self::default();
        }
        command
    }
}

#[cfg(test)]
mod tests {
    use model::message::Message;
    use queue_shard::command::{ConfirmTarget, Content, Enqueue, QueueOp};
    use queue_shard::rpc::command::Admission;

    use super::*;

    fn push_publish(paced: &mut PacedCommands, queue: QueueId) {
        let enqueue = Enqueue {
            queue,
            content: Content::Owned(Message::from_parts("", "", &[0, 0], b"body")),
            persistent: true,
            priority: None,
            ttl: None,
            restored: None,
            admission: Admission::Normal,
            confirm_target: ConfirmTarget::None,
        };
        paced.push(queue, Command::Publish(enqueue));
    }

    const WINDOW: usize = 10;

    fn pop(paced: &mut PacedCommands, in_flight: usize) -> Option<u64> {
        paced.pop(in_flight, WINDOW).map(|(queue, _)| queue.0)
    }

    #[tokio::test(start_paused = true)]
    async fn copies_wait_for_room_but_not_for_an_unavailable_queue() {
        let mut paced = PacedCommands::default();
        push_publish(&mut paced, QueueId(1));
        paced.push(QueueId(2), Command::Queue(QueueId(2), QueueOp::Tick));
        (3..=5).for_each(|id| push_publish(&mut paced, QueueId(id)));
        assert_eq!(pop(&mut paced, 10), None, "later commands do not overtake a copy");
        assert_eq!(pop(&mut paced, 0), Some(1));
        assert_eq!(pop(&mut paced, 10), Some(2), "only publishes need room");
        assert_eq!(pop(&mut paced, 10), None);
        tokio::time::advance(STALL_TIMEOUT).await;
        assert_eq!(pop(&mut paced, 10), Some(3));
        assert_eq!(pop(&mut paced, 20), None, "the other copies are still paced");
        assert_eq!(pop(&mut paced, 10), Some(4), "the stalled copy does not count");
    }

    #[tokio::test(start_paused = true)]
    async fn wait_is_bounded_if_all_queues_are_unavailable() {
        let (mut paced, mut in_flight, started_at) = (PacedCommands::default(), 0, Instant::now());
        (0..100).for_each(|id| push_publish(&mut paced, QueueId(id)));
        while !paced.is_empty() {
            match pop(&mut paced, in_flight) {
                Some(_) => in_flight += WINDOW,
                None => tokio::time::sleep_until(paced.deadline().expect("a copy waits")).await,
            }
        }
        assert_eq!(started_at.elapsed(), STALL_TIMEOUT * MAX_STALLS);
    }
}
