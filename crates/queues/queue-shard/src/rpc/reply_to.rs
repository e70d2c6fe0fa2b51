//! The destination of a reply: a caller on this node, or the queue client on another.

use std::sync::Arc;

use model::id::QueueId;
use model::sequencing::NodeBoot;
use tokio::sync::oneshot;

use crate::rpc::response::{QueueEvent, QueueResponse, Reply};
use crate::rpc::transport::QueueTransport;

/// Receives the [`Reply`] to a command.
#[derive(Debug)]
pub enum ReplyTo {
    /// The command has no reply, or nobody waits for it.
    None,
    /// A task on this node.
    Local(oneshot::Sender<Reply>),
    /// The sender of the command with this number. Boxed, because every shard command, including a
    /// publish, would otherwise grow.
    Remote { client: Box<RemoteClient>, number: u64 },
}

impl ReplyTo {
    /// Returns a local destination and the receiver of its reply.
    pub fn channel() -> (Self, oneshot::Receiver<Reply>) {
        let (reply_tx, reply_rx) = oneshot::channel();
        (Self::Local(reply_tx), reply_rx)
    }

    /// Sends the reply, whether or not it is still awaited.
    pub fn send(self, reply: Reply) {
        self.try_send(reply);
    }

    /// Sends the reply. Returns `false` if it is known that nobody will receive it.
    pub fn try_send(self, reply: Reply) -> bool {
        match self {
            Self::None => false,
            Self::Local(reply_tx) => reply_tx.send(reply).is_ok(),
            Self::Remote { client, number } => {
                client.send(vec![QueueEvent::Reply { number, reply }]);
                true
            }
        }
    }

    /// The sender and the number of a command from another node.
    pub fn remote_command(&self) -> Option<(NodeBoot, u64)> {
        if let Self::Remote { client, number } = self { Some((client.to, *number)) } else { None }
    }

    pub(crate) fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }

    /// Whether a local caller has stopped waiting.
    pub(crate) fn is_closed(&self) -> bool {
        matches!(self, Self::Local(reply_tx) if reply_tx.is_closed())
    }
}

/// The address of another node's client for a classic queue that this node serves.
#[derive(Debug, Clone)]
pub struct RemoteClient {
    pub transport: Arc<dyn QueueTransport>,
    pub queue: QueueId,
    pub to: NodeBoot,
}

impl RemoteClient {
    /// Sends a [`QueueResponse`] with these fields.
    pub fn send_response(&self, first: u64, up_to: u64, expected: u64, events: Vec<QueueEvent>) {
        let term = self.transport.local_boot().boot;
        let (queue, boot) = (self.queue, self.to.boot);
        let response = QueueResponse { queue, term, boot, first, up_to, expected, events };
        self.transport.send_response(self.to.node, &response);
    }

    /// Sends events without acknowledging any command.
    pub fn send(&self, events: Vec<QueueEvent>) {
        self.send_response(0, 0, 0, events);
    }
}
