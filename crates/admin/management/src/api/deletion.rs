//! `/queues/VHOST/NAME/messages/delete`: deleting single messages, or those of one group.
//!
//! The oldest message is deleted last. It may hold up its group, whose next message would otherwise
//! be delivered before it could be deleted too.

use std::collections::BTreeSet;
use std::sync::Arc;

use admin_api::body::messages::{DeletedMessages, MessageDeletion};
use admin_api::browse::{MessageState, Page};
use admin_api::request::GroupMembers;
use message::group;
use message::set_aside::Label;
use metadata::objects::queue::Queue;
use model::cursor::{Cursor, SeqRange};
use model::groups::MemberPage;
use model::id::Seq;
use model::scheduling::GroupId;

use super::access::Access;
use super::browse::read_page;
use super::context::RequestContext;
use super::groups::{call_leader, find_usable, no_groups};
use super::loss::{self, Removal};
use super::moves::parse_ids;
use super::router::{Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;

/// A classic queue may have to load a page of its backlog for each ID of a batch.
const BATCH_IDS: usize = 256;

pub(super) fn routes() -> Vec<Route> {
    vec![Route::new(Access::VhostPermission, handler!(delete)).removes(Removal::Messages)]
}

/// Deletes messages that are ready or wait for a retry, by ID or by message group.
///
/// They are not dead-lettered. Messages that join the group during the request, or after the preview
/// in `shown`, remain. Requires read permission on the queue, which must not be exclusive or a
/// stream. In `amq.set-aside`, a group is a source, and the user must be able to read that. After a
/// 503, some of the messages may have been deleted.
#[utoipa::path(post, path = "/queues/{vhost}/{name}/messages/delete",
    request_body = MessageDeletion, responses((status = 200, body = DeletedMessages)))]
async fn delete(cx: RequestContext) -> ApiResult {
    let queue = find_queue(&cx).await?;
    Ok(ApiResponse::json(&execute(&cx, &queue, Removal::Messages).await?))
}

pub(super) async fn find_queue(cx: &RequestContext) -> ApiResult<Arc<Queue>> {
    let [vhost, name] = cx.params();
    match cx.state.queue(vhost, name).filter(|queue| queue.is_set_aside_store()) {
        Some(store) => Ok(Arc::clone(store)),
        None => find_usable(cx, "deleting messages").await,
    }
}

/// Whether a purge of `queue` must leave the messages of other users, and so is a deletion.
pub(super) fn is_partial_purge(cx: &RequestContext, queue: &Queue) -> bool {
    queue.is_set_aside_store() && !cx.user.is_administrator()
}

pub(super) async fn execute(
    cx: &RequestContext,
    queue: &Queue,
    removal: Removal,
) -> ApiResult<DeletedMessages> {
    let mut deletion = Deletion { cx, queue, count: 0 };
    let mut not_deleted = Vec::new();
    match select(cx, removal)? {
        Selection::Ids(mut remaining) => {
            let seqs = if is_partial_purge(cx, queue) {
                deletable(cx, queue, &remaining).await?
            } else {
                remaining.iter().copied().map(Seq).collect()
            };
            for batch in seqs.rchunks(BATCH_IDS) {
                for seq in deletion.delete_batch(batch).await? {
                    remaining.remove(&seq.0);
                }
            }
            not_deleted.extend(remaining.iter().map(ToString::to_string));
        }
        Selection::Group(members) => deletion.delete_group(members).await?,
    }
    Ok(DeletedMessages { deleted: deletion.count, not_deleted })
}

/// Those of `ids` that are in the queue, readable by the user, and not held by a client.
async fn deletable(cx: &RequestContext, queue: &Queue, ids: &BTreeSet<u64>) -> ApiResult<Vec<Seq>> {
    let (mut seqs, mut next) = (Vec::new(), ids.first());
    while let Some(&first) = next {
        let nearby = ids.range(first..=first.saturating_add(BATCH_IDS as u64));
        let last = nearby.last().copied().unwrap_or(first);
        let page = read(cx, queue, SeqRange { first, last }).await?;
        let free = page.messages.iter().filter(|it| it.state != MessageState::Unacknowledged);
        seqs.extend(free.map(|it| it.seq).filter(|seq| ids.contains(&seq.0)));
        let rest = page.next.map(|rest| rest.first).or(last.checked_add(1));
        next = rest.and_then(|rest| ids.range(rest..).next());
    }
    Ok(seqs)
}

async fn read(cx: &RequestContext, queue: &Queue, range: SeqRange) -> ApiResult<Page> {
    let _memory = cx.memory.reserve(2 * Page::TARGET_BYTES).await?;
    read_page(cx, queue.id, Cursor::Range(range), 4 * BATCH_IDS, 0).await
}

/// Returns the number of messages that the request selects, and its mark: a hash of the IDs, or for a
/// group the highest ID that it covers.
pub(super) async fn count(
    cx: &RequestContext,
    queue: &Queue,
    removal: Removal,
) -> ApiResult<(u64, u64)> {
    let (mut count, mut members) = match select(cx, removal)? {
        Selection::Ids(ids) => {
            let mark = ids.iter().copied().fold(0, loss::mix);
            return Ok((deletable(cx, queue, &ids).await?.len() as u64, mark));
        }
        Selection::Group(members) => (0, members),
    };
    while let Some(seqs) = members.read(cx, queue).await? {
        count += seqs.len() as u64;
    }
    Ok((count, members.last.map_or(0, |last| last.0)))
}

enum Selection {
    Ids(BTreeSet<u64>),
    Group(Members),
}

fn select(cx: &RequestContext, removal: Removal) -> ApiResult<Selection> {
    let (next, last) = (Some(Seq(0)), loss::shown_mark(cx)?.map(Seq));
    if matches!(removal, Removal::Purge) {
        return Ok(Selection::Group(Members { id: None, next, last }));
    }
    let MessageDeletion { ids, group, group_id } = cx.decode()?;
    let id = match (ids, group, group_id) {
        (Some(ids), None, None) => return parse_ids(&ids).map(Selection::Ids),
        (None, Some(key), None) => group::group_id(key.as_bytes()),
        (None, None, Some(id)) => u64::from_str_radix(&id, 16)
            .map(GroupId)
            .map_err(|_| ApiError::bad_request("group_id must be the id of a listed group"))?,
        _ => return Err(ApiError::bad_request("give exactly one of ids, group and group_id")),
    };
    Ok(Selection::Group(Members { id: Some(id), next, last }))
}

/// A scan of the messages that a group had at its preview, or else has at the first page.
struct Members {
    /// `None` for all sources of the messages that were set aside.
    id: Option<GroupId>,
    next: Option<Seq>,
    last: Option<Seq>,
}

impl Members {
    async fn read(&mut self, cx: &RequestContext, queue: &Queue) -> ApiResult<Option<Vec<Seq>>> {
        let Some(first) = self.next else { return Ok(None) };
        let page = if let Some(id) = self.id.filter(|_| !queue.is_set_aside_store()) {
            call_leader(cx, queue, GroupMembers { queue: queue.id, id, first }).await?
        } else {
            let range = SeqRange { first: first.0, ..SeqRange::ALL };
            let Page { mut messages, next } = read(cx, queue, range).await?;
            let newest = messages.last().map_or(Seq(0), |entry| entry.seq);
            let source = |label: Label<'_>| group::group_id(label.source.as_bytes());
            messages
                .retain(|it| self.id.is_none() || self.id == Label::read(&it.message).map(source));
            Some(MemberPage {
                seqs: messages.iter().map(|entry| entry.seq).collect(),
                next: next.map(|next| Seq(next.first)),
                last_seq: next.map_or(newest, |next| Seq(next.last)),
            })
        };
        let Some(MemberPage { mut seqs, next, last_seq }) = page else {
            return if first == Seq(0) { Err(no_groups(queue)) } else { Ok(None) };
        };
        let last = *self.last.get_or_insert(last_seq);
        seqs.retain(|seq| *seq <= last);
        self.next = next.filter(|next| *next <= last);
        Ok(Some(seqs))
    }
}

/// A running deletion. It is logged on drop, because an error or a disconnect can end it early.
struct Deletion<'a> {
    cx: &'a RequestContext,
    queue: &'a Queue,
    count: u64,
}

impl Deletion<'_> {
    /// Returns those of the ascending `seqs` that were deleted.
    async fn delete_batch(&mut self, seqs: &[Seq]) -> ApiResult<Vec<Seq>> {
        if seqs.is_empty() {
            return Ok(Vec::new());
        }
        let newest_first = seqs.iter().rev().copied().collect();
        let deleted = self.cx.node.delete_messages(&self.cx.user, self.queue, newest_first).await?;
        self.count += deleted.len() as u64;
        Ok(deleted)
    }

    async fn delete_group(&mut self, mut members: Members) -> ApiResult<()> {
        let mut oldest = None;
        while let Some(mut seqs) = members.read(self.cx, self.queue).await? {
            if oldest.is_none() && !seqs.is_empty() {
                oldest = Some(seqs.remove(0));
            }
            self.delete_batch(&seqs).await?;
        }
        self.delete_batch(oldest.as_slice()).await.map(drop)
    }
}

impl Drop for Deletion<'_> {
    fn drop(&mut self) {
        let (by, count) = (self.cx.actor.as_str(), self.count);
        let [vhost, queue] = self.cx.params();
        if count > 0 {
            tracing::info!(target: "audit", by, vhost, queue, count, "deleted messages");
        }
    }
}
