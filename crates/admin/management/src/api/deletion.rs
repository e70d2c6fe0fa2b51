//! `/queues/VHOST/NAME/messages/delete`: deleting single messages, or those of one group.
//!
//! The oldest message is deleted last. It may hold up its group, whose next message would otherwise
//! be delivered before it could be deleted too.

use admin_api::body::messages::{DeletedMessages, MessageDeletion};
use metadata::objects::queue::Queue;
use model::groups::MemberPage;
use model::id::Seq;
use model::scheduling::GroupId;

use super::access::Access;
use super::context::RequestContext;
use super::groups::{find_usable, no_groups};
use super::moves::parse_ids;
use super::router::{Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;

/// A classic queue may have to load a page of its backlog for each ID of a batch.
const BATCH_IDS: usize = 256;

pub(super) fn routes() -> Vec<Route> {
    vec![Route::new(Access::VhostPermission, handler!(delete))]
}

/// Deletes messages that are ready or wait for a retry, by ID or by message group.
///
/// They are not dead-lettered. Messages that join the group during the request remain. Requires
/// read permission on the queue, which must not be exclusive or a stream. After a 503, some of the
/// messages may have been deleted.
#[utoipa::path(post, path = "/queues/{vhost}/{name}/messages/delete",
    request_body = MessageDeletion, responses((status = 200, body = DeletedMessages)))]
async fn delete(cx: RequestContext) -> ApiResult {
    let queue = find_usable(&cx, "deleting messages").await?;
    let MessageDeletion { ids, group, group_id } = cx.decode()?;
    let mut deletion = Deletion { cx: &cx, queue: &queue, count: 0 };
    let mut not_deleted = Vec::new();
    match (ids, group, group_id) {
        (Some(ids), None, None) => {
            let mut remaining = parse_ids(&ids)?;
            let seqs: Vec<Seq> = remaining.iter().copied().map(Seq).collect();
            for batch in seqs.rchunks(BATCH_IDS) {
                for seq in deletion.delete_batch(batch).await? {
                    remaining.remove(&seq.0);
                }
            }
            not_deleted.extend(remaining.iter().map(ToString::to_string));
        }
        (None, Some(key), None) => deletion.delete_group(cx.node.group_id(key.as_bytes())).await?,
        (None, None, Some(id)) => {
            let id = u64::from_str_radix(&id, 16)
                .map_err(|_| ApiError::bad_request("group_id must be the id of a listed group"))?;
            deletion.delete_group(GroupId(id)).await?;
        }
        _ => return Err(ApiError::bad_request("give exactly one of ids, group and group_id")),
    }
    Ok(ApiResponse::json(&DeletedMessages { deleted: deletion.count, not_deleted }))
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

    async fn delete_group(&mut self, id: GroupId) -> ApiResult<()> {
        let mut page = self.cx.node.group_members(self.queue.id, id, Seq(0)).await?;
        let last_seq = page.as_ref().ok_or_else(|| no_groups(self.queue))?.last_seq;
        let mut oldest = None;
        while let Some(MemberPage { mut seqs, next, .. }) = page {
            seqs.retain(|seq| *seq <= last_seq);
            if oldest.is_none() && !seqs.is_empty() {
                oldest = Some(seqs.remove(0));
            }
            self.delete_batch(&seqs).await?;
            let Some(next) = next.filter(|next| *next <= last_seq) else { break };
            page = self.cx.node.group_members(self.queue.id, id, next).await?;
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
