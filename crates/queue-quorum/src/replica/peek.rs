//! Reads a ready message without consuming it.

use std::sync::Arc;

use model::id::QueueId;
use model::message::Message;
use queue_core::meta::MessageMeta;
use queue_shard::command::{self, Batch, Command};
use queue_shard::context::ShardContext;
use tokio::sync::oneshot;

use crate::body_index::BodyLocation;
use crate::queue::QuorumEvent;
use crate::replica::Replica;

/// The result of a successful peek.
#[derive(Debug)]
pub struct PeekedMessage {
    pub message: Message,
    pub header: MessageMeta,
}

/// The reason a peek failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeekError {
    /// This node is not the queue's leader.
    NotLeader,
    /// The position is beyond the last ready message.
    NoMessage,
    /// The body is unreadable or not yet durable.
    Unreadable,
}

/// A request to read the message at a position in the queue.
#[derive(Debug)]
pub struct PeekRequest {
    /// Zero-based position in delivery order.
    position: u64,
    /// The location at which the previous read failed.
    failed_location: Option<BodyLocation>,
    reply_to: oneshot::Sender<Result<PeekedMessage, PeekError>>,
}

impl PeekRequest {
    pub fn new(position: u64, reply_to: oneshot::Sender<Result<PeekedMessage, PeekError>>) -> Self {
        Self { position, failed_location: None, reply_to }
    }

    pub(crate) fn reply(self, result: Result<PeekedMessage, PeekError>) {
        command::send_reply(self.reply_to, result);
    }
}

impl Replica {
    /// Replies with the requested message. Only the leader serves peeks.
    pub(crate) fn peek(&self, cx: &ShardContext, queue: QueueId, peek: PeekRequest) {
        if self.leader.is_none() {
            return peek.reply(Err(PeekError::NotLeader));
        }
        let Some((seq, header)) = self.machine.queue().peek(peek.position) else {
            return peek.reply(Err(PeekError::NoMessage));
        };
        if let Some(body) = self.bodies.get(seq) {
            return peek.reply(Ok(PeekedMessage { message: body.message.clone(), header }));
        }
        let location = self.body_index.lock().locate(seq);
        // Retry a failed read only if compaction has moved the body since.
        let Some(location) = location.filter(|location| peek.failed_location != Some(*location))
        else {
            return peek.reply(Err(PeekError::Unreadable));
        };
        let inbox = Arc::clone(&cx.inbox);
        self.read_in_background(cx, queue, vec![(seq, location)], move |mut bodies| {
            if let Some((_, Some(message))) = bodies.pop() {
                return peek.reply(Ok(PeekedMessage { message, header }));
            }
            let peek = PeekRequest { failed_location: Some(location), ..peek };
            inbox.post(Batch::single(Command::internal(queue, QuorumEvent::Peek { peek })));
        });
    }
}
