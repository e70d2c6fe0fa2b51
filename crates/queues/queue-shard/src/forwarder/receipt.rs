//! Carries the answer of a target back to the queue or task that has sent it a message.

use std::sync::Arc;

use model::id::{QueueId, Seq};
use runtime::memory::Reservation;
use tokio::sync::oneshot;

use super::group_lanes::LaneId;
use crate::command::{Batch, Command, QueueOp, send_reply};
use crate::context::ShardContext;
use crate::inbox::Inbox;
use crate::spec::QueueSpec;

/// The result of publishing one dead letter to one target.
#[derive(Debug, Clone, Copy)]
pub struct ForwardResult {
    pub(super) seq: Seq,
    pub(super) lane: LaneId,
    /// `None`: the target is unavailable, and may or may not have the message.
    pub(super) accepted: Option<bool>,
}

/// Accompanies a dead letter or a moved message and reports the result on drop, so that no failure
/// path can lose the result or leak the memory reservation.
#[derive(Debug)]
pub struct ForwardReceipt {
    recipient: Recipient,
    pub(super) result: ForwardResult,
}

#[derive(Debug)]
enum Recipient {
    Queue { inbox: Arc<Inbox>, source: QueueId, _memory: Reservation, posted: Option<Arc<()>> },
    Task(Option<oneshot::Sender<bool>>),
}

impl ForwardReceipt {
    /// Creates a receipt whose receiver yields whether `target` accepted the message. The receiver
    /// fails if the target is deleted or unavailable; it may then have the message or not.
    pub fn channel(seq: Seq, target: QueueId) -> (Self, oneshot::Receiver<bool>) {
        let (sender, receiver) = oneshot::channel();
        let result = ForwardResult { seq, lane: (target, None), accepted: None };
        (Self { recipient: Recipient::Task(Some(sender)), result }, receiver)
    }

    /// Creates a receipt that reports to the queue `source`, and charges `bytes` until then.
    pub(super) fn for_queue(
        cx: &mut ShardContext,
        source: &QueueSpec,
        seq: Seq,
        lane: LaneId,
        bytes: u64,
    ) -> Self {
        let recipient = Recipient::Queue {
            inbox: Arc::clone(&cx.inbox),
            source: source.id,
            _memory: cx.memory.budget.dead_letters.charge(bytes),
            posted: Some(Arc::clone(&cx.background(&source.vhost).posted_letters)),
        };
        Self { recipient, result: ForwardResult { seq, lane, accepted: None } }
    }

    /// Called when the shard of the target has taken the message from its inbox.
    pub(crate) fn on_arrived(&mut self) {
        if let Recipient::Queue { posted, .. } = &mut self.recipient {
            *posted = None;
        }
    }

    /// Reports the decision of the target. Without this call the target counts as unavailable.
    pub fn complete(mut self, accepted: bool) {
        self.result.accepted = Some(accepted);
    }
}

impl Drop for ForwardReceipt {
    fn drop(&mut self) {
        let result = self.result;
        match &mut self.recipient {
            Recipient::Queue { inbox, source, .. } => {
                let command = Command::Queue(*source, QueueOp::DeadLettered { result });
                inbox.post(Batch::single(command));
            }
            Recipient::Task(sender) => {
                if let Some((sender, accepted)) = sender.take().zip(result.accepted) {
                    send_reply(sender, accepted);
                }
            }
        }
    }
}
