//! The delay queues of the fake node.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use admin_api::delayed::{DelayedMessage, DelayedPage, DelayedQuery};
use metadata::refusal::Refusal;
use model::cursor::DelayedPosition;
use model::id::{QueueId, Seq};

use super::FakeNode;

impl FakeNode {
    pub(crate) fn add_delayed(&self, queue: QueueId, position: DelayedPosition) {
        self.inner.lock().delayed.entry(queue).or_default().insert(position);
    }

    pub(super) fn read_delayed(&self, query: &DelayedQuery) -> Result<DelayedPage, Refusal> {
        self.with_delayed(query.queue, |pending| {
            let mut rest = pending.iter().copied().filter(|position| *position > query.after);
            let message = |position: DelayedPosition| DelayedMessage {
                position,
                routing_key: "key".to_owned(),
                message_id: None,
                exchange: Some("later".into()),
                delay_id: Some(format!("job-{}", position.id)),
                body_bytes: 3,
                is_overdue: false,
            };
            let messages: Vec<_> = rest.by_ref().take(query.max_messages).map(message).collect();
            let next = rest.next().and(messages.last()).map(|last| last.position);
            DelayedPage { messages, next }
        })
    }

    /// Removes the message `id`, or all messages. Returns the number removed.
    pub(super) fn remove_delayed(&self, queue: QueueId, id: Option<u64>) -> Result<u64, Refusal> {
        self.with_delayed(queue, |pending| {
            let before = pending.len();
            pending.retain(|position| id.is_some_and(|id| id != position.id));
            (before - pending.len()) as u64
        })
    }

    /// Removes the messages `seqs`, or all messages, and returns them.
    pub(super) fn end_delayed(&self, queue: QueueId, seqs: &[Seq]) -> Result<Vec<Seq>, Refusal> {
        self.with_delayed(queue, |pending| {
            let ended = pending.extract_if(.., |it| seqs.is_empty() || seqs.contains(&Seq(it.id)));
            ended.map(|position| Seq(position.id)).collect()
        })
    }

    fn with_delayed<T>(
        &self,
        queue: QueueId,
        operation: impl FnOnce(&mut BTreeSet<DelayedPosition>) -> T,
    ) -> Result<T, Refusal> {
        if self.no_majority.load(Ordering::Relaxed) {
            return Err(Refusal::unavailable("the delay queue has no leader"));
        }
        Ok(operation(self.inner.lock().delayed.entry(queue).or_default()))
    }
}
