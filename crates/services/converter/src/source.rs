//! A queue to convert, on the shard of the node's journal or on that of a named journal.

use std::sync::Arc;

use metadata::objects::queue::Queue;
use metadata::state::State;
use queue_classic::conversion::Step;
use queue_classic::local_queues::ClassicEvent;
use queue_shard::command::{Batch, Command, QueueOp};
use queue_shard::spec::{JournalOwner, journal_owner};
use tokio::sync::oneshot;

use crate::Services;

/// An estimate of the properties of a message, and the journal's overhead for it.
const MESSAGE_OVERHEAD_BYTES: u64 = 256;

pub(crate) struct Source<'a> {
    pub(crate) services: &'a Services,
    pub(crate) queue: Arc<Queue>,
    journal: Option<JournalOwner>,
    /// The size of the queue before its conversion.
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

impl<'a> Source<'a> {
    /// Returns `None` if the queue is not running.
    pub(crate) async fn measure(
        services: &'a Services,
        state: &State,
        queue: Arc<Queue>,
    ) -> Option<Self> {
        let journal = journal_owner(state, &queue);
        let source = Self { services, queue, journal, messages: 0, bytes: 0 };
        let (reply_tx, reply_rx) = oneshot::channel();
        source.post(Command::Queue(source.queue.id, QueueOp::View { reply_tx }));
        let view = tokio::time::timeout(crate::CHECK_INTERVAL, reply_rx).await.ok()?.ok()??;
        let bodies =
            view.ready_bytes + view.unsettled_bytes + view.delayed_bytes + view.dead_letter_bytes;
        let messages = view.messages();
        Some(Self { messages, bytes: bodies + messages * MESSAGE_OVERHEAD_BYTES, ..source })
    }

    pub(crate) fn send(&self, step: Step) {
        self.post(Command::internal(self.queue.id, ClassicEvent::Convert(step)));
    }

    pub(crate) async fn ask<T>(
        &self,
        step: impl FnOnce(oneshot::Sender<T>) -> Step,
    ) -> Result<T, String> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.send(step(reply_tx));
        reply_rx.await.map_err(|_| "the queue has stopped".to_owned())
    }

    fn post(&self, command: Command) {
        match self.journal {
            Some(owner) => self.services.pairs.post(owner.journal, || command),
            None => self.services.shards.post(self.queue.id, Batch::single(command)),
        }
    }
}
