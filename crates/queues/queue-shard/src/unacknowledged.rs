//! The part of [`QueueOp::Unacknowledged`](crate::command::QueueOp::Unacknowledged) that all queue
//! types share.

use model::cursor::SeqRange;
use model::id::Seq;
use model::time::Timestamp;
pub use model::unacknowledged::Holder;
use model::unacknowledged::{HeldMessage, UnacknowledgedPage, UnacknowledgedQuery};
use queue_core::queue::Queue;
use queue_core::queue::browse::HolderId;
use tokio::sync::oneshot;

use crate::command::send_reply;

/// A request for a page of unacknowledged messages.
#[derive(Debug)]
pub struct UnacknowledgedRequest {
    pub query: UnacknowledgedQuery,
    pub reply_tx: oneshot::Sender<UnacknowledgedPage>,
}

impl UnacknowledgedRequest {
    /// Replies for a queue type that does not track unacknowledged messages.
    pub fn reply_empty(self, now: Timestamp) {
        send_reply(
            self.reply_tx,
            UnacknowledgedPage { messages: Vec::new(), next: None, now: now.0 },
        );
    }

    /// Sends the page.
    pub fn reply(
        self,
        queue: &Queue,
        now: Timestamp,
        describe_holder: impl Fn(HolderId, Seq) -> Holder,
    ) {
        let UnacknowledgedQuery { range, max_messages, .. } = self.query;
        let last = range.last.min(queue.last_seq().map_or(0, |seq| seq.0));
        let mut unsettled =
            queue.browse_unsettled(Seq(range.first)).take_while(|(seq, ..)| seq.0 <= last);
        let messages = unsettled
            .by_ref()
            .take(max_messages.clamp(1, UnacknowledgedPage::MAX_MESSAGES))
            .map(|(seq, meta, holder)| HeldMessage {
                seq: seq.0,
                body_bytes: meta.bytes,
                redelivered: meta.delivered,
                delivery_count: meta.delivery_count,
                delivered_at: queue.delivered_at(holder, seq).map(|at| at.0),
                holder: describe_holder(holder, seq),
            })
            .collect();
        let next = unsettled.next().map(|(seq, ..)| SeqRange { first: seq.0, last });
        send_reply(self.reply_tx, UnacknowledgedPage { messages, next, now: now.0 });
    }
}
