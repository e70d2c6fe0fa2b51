//! Reads retained MQTT messages from the node that leads their store.

use std::sync::{Arc, OnceLock, Weak};

use admin_api::browse::{BrowseError, Page};
use admin_api::request::{NodesExt as _, Retained};
use client_api::request::Reply;
use futures_util::future::BoxFuture;
use gateway::mqtt::retained::RetainedReader;
use metadata::objects::queue::Queue;
use metadata::refusal::Refusal;
use model::cursor::{Cursor, SeqRange};
use model::id::QueueId;
use model::mqtt::{self, TopicCursor};
use model::time::Millis;
use queue_shard::browse::{BrowseRequest, TopicSearch};
use queue_shard::command::QueueOp;
use tokio::sync::oneshot;

use crate::admin::browse::{self, MAX_READ_ATTEMPTS};
use crate::node::Node;

/// Implements the gateways' [`RetainedReader`]. The node is set once it has been assembled.
#[derive(Debug, Clone, Default)]
pub(crate) struct LeaderReader(pub(crate) Arc<OnceLock<Weak<Node>>>);

impl RetainedReader for LeaderReader {
    fn read(
        &self,
        store: QueueId,
        cursor: TopicCursor,
        max_bytes: u64,
    ) -> BoxFuture<'_, Result<Reply, Refusal>> {
        Box::pin(async move {
            let node = self.0.get().and_then(Weak::upgrade);
            let node = node.ok_or_else(|| Refusal::unavailable("the node is stopping"))?;
            let mut error = BrowseError::NoLeader;
            // The leader may change between the search and the read.
            for _ in 0..2 {
                match read(&node, store, cursor.clone(), max_bytes).await {
                    Ok(page) => return Ok(to_reply(&page, cursor)),
                    Err(BrowseError::TooLarge(bytes)) => return Ok(Reply::TooLarge(bytes)),
                    Err(failure) => error = failure,
                }
            }
            Err(Refusal::unavailable(format!("failed to read retained messages: {error}")))
        })
    }
}

fn to_reply(page: &Page, cursor: TopicCursor) -> Reply {
    let last = page.messages.last().filter(|_| page.next.is_some());
    let after = last.map(|last| message::mqtt::topic(&last.message));
    // Each message is a slice of a larger buffer.
    let messages = page.messages.iter().map(|it| it.message.detach()).collect();
    Reply::Retained { messages, next: after.map(|after| TopicCursor { after, ..cursor }) }
}

async fn read(
    node: &Node,
    store: QueueId,
    cursor: TopicCursor,
    max_bytes: u64,
) -> Result<Page, BrowseError> {
    // Sent from this node, the barrier also follows the client's own unconfirmed publishes.
    if cursor.after.is_empty() {
        browse::probe(node, store).await.ok_or(BrowseError::NoLeader)?;
    }
    let leader = browse::find_server(node, store, true).await.ok_or(BrowseError::NoLeader)?;
    if leader == node.cluster.local.node {
        return read_local(node, store, cursor, max_bytes).await.map(|(page, _)| page);
    }
    let page = node.call(leader, Retained { store, cursor, max_bytes }).await;
    page.map_err(|_| BrowseError::Unreachable(node.router.state().node_name(leader)))?.0
}

/// See [`RetainedReader::read`]. Fails unless this node leads the store.
pub(super) async fn read_local(
    node: &Node,
    store: QueueId,
    cursor: TopicCursor,
    max_bytes: u64,
) -> browse::LocalPage {
    let not_serving = || BrowseError::NotServing(node.config.node.name.clone());
    let queue = node.router.state().queue_by_id(store).cloned().ok_or_else(not_serving)?;
    let memory = browse::reserve(node, &queue, max_bytes).await.ok_or_else(not_serving)?;
    Ok((read_page(node, &queue, cursor, max_bytes).await?, memory))
}

/// The page has a `next` range if more messages may follow.
async fn read_page(
    node: &Node,
    queue: &Queue,
    mut cursor: TopicCursor,
    max_bytes: u64,
) -> Result<Page, BrowseError> {
    let name = || node.config.node.name.clone();
    let not_serving = || BrowseError::NotServing(name());
    let target_bytes = max_bytes.min(Page::TARGET_BYTES as u64);
    let (mut page, mut bytes, mut failed_seq, mut attempts) = (Page::default(), 0, None, 0);
    loop {
        let (reply_tx, reply_rx) = oneshot::channel();
        let request = BrowseRequest {
            cursor: Cursor::Range(SeqRange::ALL),
            topics: Some(TopicSearch { cursor: cursor.clone(), max_body_bytes: max_bytes }),
            max_messages: usize::MAX,
            max_bytes: target_bytes - bytes,
            reply_tx,
        };
        let batch = browse::call_local(node, queue, QueueOp::Browse(Box::new(request)), reply_rx);
        let batch = batch.await.ok_or_else(not_serving)?;
        if batch.entries.is_empty() {
            return Ok(page);
        }
        for entry in batch.entries {
            if u64::from(entry.meta.bytes) > max_bytes {
                return end_before(page, entry.meta.size());
            }
            let seq = entry.seq.0;
            // The message may have been replaced during the read.
            let Some(entry) = browse::to_browsed(entry, batch.now, None) else {
                attempts = if failed_seq.replace(seq) == Some(seq) { attempts + 1 } else { 1 };
                if attempts == MAX_READ_ATTEMPTS {
                    return Err(BrowseError::Unreadable { node: name(), seq });
                }
                break;
            };
            cursor.after = message::mqtt::topic(&entry.message);
            if mqtt::matches(&cursor.filter, &cursor.after) && entry.ttl != Some(Millis(0)) {
                bytes += entry.message.encoded_len() as u64;
                if bytes > max_bytes {
                    return end_before(page, bytes);
                }
                page.messages.push(entry);
                if bytes > target_bytes {
                    return Ok(Page { next: Some(SeqRange::ALL), ..page });
                }
            }
        }
    }
}

/// Ends a page before a message that does not fit, and that needs `bytes` if it is the first. The
/// limit is the memory that the reader has reserved, so it also bounds the traffic between nodes.
fn end_before(page: Page, bytes: u64) -> Result<Page, BrowseError> {
    if page.messages.is_empty() {
        return Err(BrowseError::TooLarge(bytes));
    }
    Ok(Page { next: Some(SeqRange::ALL), ..page })
}
