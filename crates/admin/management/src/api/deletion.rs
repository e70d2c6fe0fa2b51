//! `/queues/VHOST/NAME/messages/delete`: deleting single messages, or those of one group.
//!
//! The oldest message is deleted last. It may hold up its group, whose next message would otherwise
//! be delivered before it could be deleted too.

use std::collections::BTreeSet;

use admin_api::body::messages::{DeletedMessages, MessageDeletion};
use metadata::objects::queue::Queue;
use model::groups::MemberPage;
use model::id::Seq;
use model::scheduling::GroupId;

use super::access::Access;
use super::context::RequestContext;
use super::groups::{find_usable, no_groups};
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
/// stream. After a 503, some of the messages may have been deleted.
#[utoipa::path(post, path = "/queues/{vhost}/{name}/messages/delete",
    request_body = MessageDeletion, responses((status = 200, body = DeletedMessages)))]
async fn delete(cx: RequestContext) -> ApiResult {
    let queue = find_usable(&cx, "deleting messages").await?;
    let mut deletion = Deletion { cx: &cx, queue: &queue, count: 0 };
    let mut not_deleted = Vec::new();
    match select(&cx)? {
        Selection::Ids(mut remaining) => {
            let seqs: Vec<Seq> = remaining.iter().copied().map(Seq).collect();
            for batch in seqs.rchunks(BATCH_IDS) {
                for seq in deletion.delete_batch(batch).await? {
                    remaining.remove(&seq.0);
                }
            }
            not_deleted.extend(remaining.iter().map(ToString::to_string));
        }
        Selection::Group(members) => deletion.delete_group(members).await?,
    }
    Ok(ApiResponse::json(&DeletedMessages { deleted: deletion.count, not_deleted }))
}

/// Returns the number of messages that the request selects, and for a group the highest ID that it
/// covers.
pub(super) async fn count(cx: &RequestContext, queue: &Queue) -> ApiResult<(u64, u64)> {
    let (mut count, mut members) = match select(cx)? {
        Selection::Ids(ids) => return Ok((ids.len() as u64, 0)),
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

fn select(cx: &RequestContext) -> ApiResult<Selection> {
    let MessageDeletion { ids, group, group_id } = cx.decode()?;
    let id = match (ids, group, group_id) {
        (Some(ids), None, None) => return parse_ids(&ids).map(Selection::Ids),
        (None, Some(key), None) => cx.node.group_id(key.as_bytes()),
        (None, None, Some(id)) => u64::from_str_radix(&id, 16)
            .map(GroupId)
            .map_err(|_| ApiError::bad_request("group_id must be the id of a listed group"))?,
        _ => return Err(ApiError::bad_request("give exactly one of ids, group and group_id")),
    };
    Ok(Selection::Group(Members { id, next: Some(Seq(0)), last: loss::shown_mark(cx)?.map(Seq) }))
}

/// A scan of the messages that a group had at its preview, or else has at the first page.
struct Members {
    id: GroupId,
    next: Option<Seq>,
    last: Option<Seq>,
}

impl Members {
    async fn read(&mut self, cx: &RequestContext, queue: &Queue) -> ApiResult<Option<Vec<Seq>>> {
        let Some(first) = self.next else { return Ok(None) };
        let page = cx.node.group_members(queue.id, self.id, first).await?;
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
