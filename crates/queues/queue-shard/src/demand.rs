//! Tells federation links when the consumers of a queue begin or cease to wait for messages.

use std::collections::HashMap;

use model::id::QueueId;
use tokio::sync::oneshot;

use crate::command::send_reply;

/// Asks whether a queue [wants messages](queue_core::queue::Queue::wants_messages). It is answered once
/// that differs from `known`, and dropped unless the shard leads or hosts the queue.
#[derive(Debug)]
pub struct DemandRequest {
    pub known: Option<bool>,
    pub reply_tx: oneshot::Sender<bool>,
}

/// The unanswered requests of one shard.
#[derive(Debug, Default)]
pub(crate) struct DemandWatch(HashMap<QueueId, Vec<DemandRequest>>);

impl DemandWatch {
    pub(crate) fn add(&mut self, queue: QueueId, request: DemandRequest) {
        self.0.entry(queue).or_default().push(request);
    }

    /// Answers the requests for a queue that may have changed.
    pub(crate) fn update(&mut self, queue: QueueId, demand: impl FnOnce() -> Option<bool>) {
        let Some(requests) = self.0.get_mut(&queue) else { return };
        let demand = demand();
        let is_due = |it: &mut DemandRequest| {
            demand.is_none() || it.known != demand || it.reply_tx.is_closed()
        };
        for request in requests.extract_if(.., is_due) {
            if let Some(demand) = demand {
                send_reply(request.reply_tx, demand);
            }
        }
        if requests.is_empty() {
            self.0.remove(&queue);
        }
    }
}
