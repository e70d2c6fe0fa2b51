//! Peeks at a message of a quorum queue. The request is served by the queue's leader.

use admin_api::admin_request::{self, AdminRequest};
use admin_api::view::message::{PeekError, PeekedMessage};
use amq_protocol_types::AMQPValue;
use model::id::QueueId;
use model::message::Message;
use queue_quorum::queue::QuorumEvent;
use queue_quorum::replica::peek::{self, PeekRequest};
use queue_shard::command::Command;
use queue_shard::{cc_bcc, dead_letter};

use crate::admin::rpc::{QUERY_TIMEOUT, send};
use crate::node::Node;

type PeekResult = Result<PeekedMessage, PeekError>;

/// Returns the message at the 0-based `position` in delivery order, with its body truncated to
/// `max_bytes`.
pub(super) async fn peek(
    node: &Node,
    queue: QueueId,
    position: u64,
    max_bytes: usize,
) -> PeekResult {
    let leader = node.members.find_leader(queue).await.ok_or(PeekError::NoLeader)?;
    if leader == node.cluster.local.node {
        return peek_local(node, queue, position, max_bytes).await;
    }
    let request = AdminRequest::Peek { queue, offset: position, max_bytes };
    let response = send(node, leader, request, QUERY_TIMEOUT).await;
    let response = response.ok_or(PeekError::LeaderUnreachable)?;
    admin_request::decode::<PeekResult>(&response).map_err(|_| PeekError::LeaderUnreachable)?
}

/// Like [`peek`], for a queue that this node leads.
pub(super) async fn peek_local(
    node: &Node,
    queue: QueueId,
    position: u64,
    max_bytes: usize,
) -> PeekResult {
    let command = |reply| {
        Command::internal(queue, QuorumEvent::Peek { peek: PeekRequest::new(position, reply) })
    };
    match node.gateway.call_shard(queue, command).await {
        Some(Ok(peeked)) => Ok(to_peeked_message(&peeked, max_bytes)),
        Some(Err(peek::PeekError::NoMessage)) => Err(PeekError::NoMessage),
        Some(Err(peek::PeekError::Unreadable)) => Err(PeekError::Unreadable),
        Some(Err(peek::PeekError::NotLeader)) | None => Err(PeekError::NotLeader),
    }
}

fn to_peeked_message(peeked: &peek::PeekedMessage, max_bytes: usize) -> PeekedMessage {
    let peek::PeekedMessage { message, header } = peeked;
    let body = message.body();
    // Unlike a delivery, a peek includes `x-delivery-count` even when it is 0.
    let count = AMQPValue::LongLongInt(i64::from(header.delivery_count));
    let with_count =
        dead_letter::with_header(&cc_bcc::strip_bcc(message.clone()), "x-delivery-count", count);
    let payload_bytes = body.len() as u64;
    let body = &body[..truncated_len(body, max_bytes)];
    let (exchange, routing_key) = (message.exchange(), message.routing_key());
    let message = Message::from_parts(exchange, routing_key, with_count.properties(), body);
    PeekedMessage { message, payload_bytes, redelivered: header.delivered }
}

/// Returns the length to truncate `body` to, such that valid UTF-8 stays valid.
fn truncated_len(body: &[u8], max_bytes: usize) -> usize {
    match std::str::from_utf8(body) {
        Ok(text) => text.floor_char_boundary(max_bytes),
        Err(_) => body.len().min(max_bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::truncated_len;

    #[test]
    fn truncation_respects_utf8_boundaries() {
        assert_eq!(truncated_len("aü".as_bytes(), 2), 1);
        assert_eq!(truncated_len("aü".as_bytes(), 3), 3);
        assert_eq!(truncated_len("aü".as_bytes(), 64), 3);
        assert_eq!(truncated_len(&[0xff, 0xfe, 0xfd], 2), 2);
        assert_eq!(truncated_len(b"", 64), 0);
    }
}
