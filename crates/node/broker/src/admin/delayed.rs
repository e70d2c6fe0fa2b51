//! Lists, cancels and purges the pending messages of a delayed exchange.

use admin_api::browse::{BrowseQuery, Page};
use admin_api::delayed::{DelayedMessage, DelayedPage, DelayedQuery};
use message::delay::DelayRequest;
use message::properties::MessageExt as _;
use metadata::refusal::Refusal;
use model::cursor::{Cursor, DelayedPosition};
use model::id::{QueueId, Seq};
use model::message::Message;
use queue_shard::browse::BrowseEntry;
use queue_shard::rpc::command::QueueCommand;
use queue_shard::rpc::response::Reply;

use super::browse;
use crate::node::Node;

/// A page ends after this many reads, because large messages are read one at a time.
const MAX_BATCHES: usize = 16;

/// Serves [`admin_api::request::Delayed`]. Returns `None` unless this node leads the queue.
pub(super) async fn list_local(node: &Node, query: DelayedQuery) -> Option<DelayedPage> {
    let DelayedQuery { queue, mut after, max_messages } = query;
    let record = node.router.state().queue_by_id(queue).cloned()?;
    browse::probe(node, queue).await?;
    let _memory = browse::reserve(node, &record, 0).await?;
    let mut messages = Vec::new();
    for _ in 0..MAX_BATCHES {
        // One more than requested shows whether another page follows.
        let wanted = (max_messages - messages.len()).saturating_add(1);
        let cursor = Cursor::Due(after);
        let query = BrowseQuery { queue, cursor, max_messages: wanted, max_body_bytes: None };
        let batch = browse::read_batch(node, &record, query, Page::TARGET_BYTES).await?;
        if batch.entries.is_empty() {
            return Some(DelayedPage { messages, next: None });
        }
        for entry in batch.entries {
            if messages.len() == max_messages {
                return Some(DelayedPage { messages, next: Some(after) });
            }
            after = DelayedPosition { due_ms: entry.meta.expires_at?.0, id: entry.seq.0 };
            // A message that could not be read is listed too, so that it can be cancelled.
            messages.push(describe(after, &entry));
        }
    }
    Some(DelayedPage { messages, next: Some(after) })
}

fn describe(position: DelayedPosition, entry: &BrowseEntry) -> DelayedMessage {
    let message = entry.message.as_ref();
    let properties = message.map_or_default(Message::properties);
    let text = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(255)]).into_owned();
    DelayedMessage {
        position,
        exchange: message.map(|it| it.exchange().to_owned()),
        routing_key: message.map_or("", Message::routing_key).to_owned(),
        message_id: properties.message_id.map(text),
        delay_id: match properties.headers.and_then(DelayRequest::parse) {
            Some(DelayRequest::Schedule { id, .. }) => id.as_deref().map(text),
            _ => None,
        },
        body_bytes: entry.meta.bytes,
        is_overdue: entry.meta.dead_letter_reason.is_some(),
    }
}

/// See [`admin_api::AdminApi::cancel_delayed`].
pub(super) async fn cancel(node: &Node, queue: QueueId, id: u64) -> Result<bool, Refusal> {
    match browse::call(node, queue, QueueCommand::CancelDelayed { seq: Seq(id) }).await {
        Some(Reply::DelayedCancelled(was_pending)) => Ok(was_pending),
        _ => Err(unavailable(node, queue)),
    }
}

/// See [`admin_api::AdminApi::purge_delayed`].
pub(super) async fn purge(node: &Node, queue: QueueId) -> Result<u64, Refusal> {
    match browse::call(node, queue, QueueCommand::Purge).await {
        Some(Reply::Purged(count)) => Ok(count),
        _ => Err(unavailable(node, queue)),
    }
}

fn unavailable(node: &Node, queue: QueueId) -> Refusal {
    let (vhost, name) = node.router.state().queue_label(queue);
    Refusal::unavailable(format!(
        "delay queue '{name}' in vhost '{vhost}' has no leader or did not respond; try again"
    ))
}
