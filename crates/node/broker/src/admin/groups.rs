//! Reads the message groups and the history of a queue from its leader.

use std::sync::Arc;
use std::time::Duration;

use admin_api::browse::{BrowseError, BrowseQuery, Page, truncated_len};
use admin_api::history::{self, Settled};
use admin_api::selector::MessageSelector;
use message::group::{group_id, group_key};
use metadata::objects::queue::Queue;
use metadata::refusal::Refusal;
use model::cursor::{Cursor, SeqRange};
use model::groups::{GroupKey, GroupList, MemberPage};
use model::id::{QueueId, Seq};
use model::message::Message;
use model::scheduling::{GroupBy, GroupId, GroupSelection, GroupState};
use queue_shard::command::QueueOp;
use queue_shard::groups::GroupsRequest;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::browse;
use crate::node::Node;

/// A key is read with its whole message, so large ones could make a listing time out. The keys that
/// remain after this time are left out.
const KEYS_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves [`admin_api::request::Groups`].
pub(super) async fn list_local(
    node: &Node,
    queue: QueueId,
    selection: GroupSelection,
) -> Result<Option<GroupList>, Refusal> {
    let queue = find_current(node, queue).await?;
    let _memory = browse::reserve(node, &queue, 0).await.ok_or_else(|| not_serving(node))?;
    let mut list =
        ask(node, &queue, |reply_tx| GroupsRequest::List { selection, reply_tx }).await?;
    if let Some(GroupList { groups, by: Some(by), .. }) = &mut list {
        let read_keys = async {
            for group in groups {
                group.key = read_key(node, &queue, by, group.state).await;
            }
        };
        let _timed_out = timeout(KEYS_TIMEOUT, read_keys).await;
    }
    Ok(list)
}

/// Serves [`admin_api::request::GroupMembers`].
pub(super) async fn members_local(
    node: &Node,
    queue: QueueId,
    id: GroupId,
    first: Seq,
) -> Result<Option<MemberPage>, Refusal> {
    let queue = find_current(node, queue).await?;
    ask(node, &queue, |reply_tx| GroupsRequest::Members { id, first, reply_tx }).await
}

/// Serves [`admin_api::request::SearchHistory`].
pub(super) async fn search_history(
    node: &Node,
    queue: QueueId,
    selector: MessageSelector,
) -> Result<Vec<Settled>, Refusal> {
    let queue = find_current(node, queue).await?;
    let _memory = browse::reserve(node, &queue, 0).await.ok_or_else(|| not_serving(node))?;
    let (history, length) =
        ask(node, &queue, |reply_tx| GroupsRequest::History { reply_tx }).await?;
    let search = move || history::search(&history, length, &selector);
    runtime::task::spawn_blocking(search).await.map_err(|_| not_serving(node))
}

/// Looks up the queue behind a read barrier, so that no confirmed message is missed.
async fn find_current(node: &Node, queue: QueueId) -> Result<Arc<Queue>, Refusal> {
    browse::probe(node, queue).await.ok_or_else(|| not_serving(node))?;
    node.router.state().queue_by_id(queue).cloned().ok_or_else(|| not_serving(node))
}

async fn ask<T>(
    node: &Node,
    queue: &Queue,
    request: impl FnOnce(oneshot::Sender<T>) -> GroupsRequest,
) -> Result<T, Refusal> {
    let (reply_tx, reply_rx) = oneshot::channel();
    let op = QueueOp::Groups(Box::new(request(reply_tx)));
    browse::call_local(node, queue, op, reply_rx).await.ok_or_else(|| not_serving(node))
}

fn not_serving(node: &Node) -> Refusal {
    BrowseError::NotServing(node.config.node.name.clone()).into()
}

async fn read_key(node: &Node, queue: &Queue, by: &GroupBy, group: GroupState) -> Option<GroupKey> {
    let GroupState { id, oldest: first, .. } = group;
    let mut message = read_message(node, queue, first).await;
    if message.is_none() {
        // A busy group has settled its oldest message by now. One further back lasts longer.
        let page =
            ask(node, queue, |reply_tx| GroupsRequest::Members { id, first, reply_tx }).await;
        let seq = page.ok()??.seqs.pop()?;
        message = read_message(node, queue, seq).await;
    }
    let message = message?;
    // Messages stay in their groups when `by` changes.
    let key = group_key(by, &message).filter(|key| group_id(key) == id)?;
    let len = truncated_len(&key, GroupKey::MAX_BYTES);
    Some(GroupKey { bytes: key[..len].to_vec(), is_truncated: len < key.len() })
}

async fn read_message(node: &Node, queue: &Queue, seq: Seq) -> Option<Message> {
    let cursor = Cursor::Range(SeqRange { first: seq.0, last: seq.0 });
    let query = BrowseQuery { queue: queue.id, cursor, max_messages: 1, max_body_bytes: None };
    browse::read_batch(node, queue, query, Page::TARGET_BYTES).await?.entries.pop()?.message
}
