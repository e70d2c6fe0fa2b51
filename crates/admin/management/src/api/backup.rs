//! `/backup` and `/restore`: the requests of `leveretctl backup` and `leveretctl restore`.

use std::collections::BTreeMap;

use admin_api::browse::{BrowseQuery, Page, RESTORE_PARAMETER};
use admin_api::request::{NodesExt as _, SyncMetadata};
use admin_api::restore::find_existing_object;
use axum::http::StatusCode;
use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use metadata::command::{Command, JournalChange};
use metadata::refusal::Refusal;
use metadata::store::dump;
use model::cursor::{Cursor, SeqRange};
use model::id::QueueId;
use model::stream::OffsetCommand;
use runtime::memory::Reservation;
use utoipa::ToSchema;

use super::access::Access;
use super::context::RequestContext;
use super::definitions::batch;
use super::offsets;
use super::router::{BodyKind, Route, handler};
use crate::http::error::{ApiError, ApiResult};
use crate::http::response::ApiResponse;

/// Bounds the per-message overhead of a page of small messages.
const MAX_PAGE_MESSAGES: usize = 4096;
/// Limits on one request that restores offsets, which are all set concurrently.
const MAX_RESTORED_OFFSETS: usize = 1024;
const MAX_RESTORED_OFFSETS_BYTES: usize = 1 << 20;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Access::Administrator, handler!(read_definitions)),
        Route::new(Access::Administrator, handler!(read_messages)),
        Route::new(Access::Administrator, handler!(read_offsets)),
        Route::new(Access::Administrator, handler!(read_next_offset)),
        Route::new(Access::Administrator, handler!(restore_definitions)).body(BodyKind::Backup),
        Route::new(Access::Administrator, handler!(restore_messages)).body(BodyKind::Backup),
        Route::new(Access::Administrator, handler!(restore_offsets)).body(BodyKind::Backup),
        Route::new(Access::Administrator, handler!(restore_next_offset)).body(BodyKind::Backup),
    ]
}

/// The binary format of `leveretctl backup`.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "only describes bodies")]
struct BackupData(Vec<u8>);

fn respond(bytes: Vec<u8>, mut memory: Reservation) -> ApiResponse {
    memory.resize(bytes.len() as u64);
    ApiResponse::Binary(Bytes::from_owner(runtime::memory::attach(bytes, memory)))
}

fn queue_not_found() -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, "queue_not_found", "the queue does not exist")
}

/// Returns a binary snapshot of the metadata, including password hashes.
#[utoipa::path(get, path = "/backup/definitions",
    responses((status = 200, body = BackupData, content_type = "application/octet-stream")))]
async fn read_definitions(cx: RequestContext) -> ApiResult {
    cx.node.sync_metadata().await?;
    tracing::info!(target: "audit", by = cx.actor.as_str(), "read definitions for a backup or restore");
    let memory = cx.memory.pool.reserve(0).await;
    let mut snapshot = BytesMut::new();
    dump::write(&cx.node.state(), &mut snapshot);
    Ok(respond(snapshot.into(), memory))
}

/// Returns a binary page of the messages with sequence numbers from `first` to `last`.
#[utoipa::path(get, path = "/backup/queues/{id}",
    params(("first" = u64, Query), ("last" = u64, Query, description = "Inclusive.")),
    responses((status = 200, body = BackupData, content_type = "application/octet-stream")))]
async fn read_messages(cx: RequestContext) -> ApiResult {
    let first = parse_number(cx.query.get("first"))?;
    let last = parse_number(cx.query.get("last"))?;
    let queue = find_by_id(&cx).await?;
    // The client chooses the range, so auditing only the first page could be evaded.
    tracing::info!(target: "audit", by = cx.actor.as_str(), queue_id = queue.0, first, "read messages");
    let memory = cx.memory.pool.reserve(2 * Page::TARGET_BYTES as u64).await;
    let cursor = Cursor::Range(SeqRange { first, last });
    // No message has that number. The backup asks for it to learn the last one that is used.
    let max_messages = if first == u64::MAX { 0 } else { MAX_PAGE_MESSAGES };
    let query = BrowseQuery { queue, cursor, max_messages, max_body_bytes: None };
    let page = cx.node.browse(query).await;
    Ok(respond(page.map_err(|error| ApiError::unavailable(error.to_string()))?.encode(), memory))
}

/// Returns the tracked offsets of a stream, as a JSON object from consumer names to offsets.
#[utoipa::path(get, path = "/backup/queues/{id}/offsets",
    responses((status = 200, body = BackupData, content_type = "application/octet-stream")))]
async fn read_offsets(cx: RequestContext) -> ApiResult {
    let queue = find_by_id(&cx).await?;
    let memory = cx.memory.pool.reserve(offsets::LIST_BYTES as u64).await;
    let listed = offsets::execute(&*cx.node, queue, OffsetCommand::List).await;
    cx.node.state().queue_by_id(queue).ok_or_else(queue_not_found)?;
    let by_name: serde_json::Value =
        listed?.into_iter().map(|tracked| (tracked.name, tracked.offset)).collect();
    Ok(respond(by_name.to_string().into_bytes(), memory))
}

/// Returns the offset that the next message of a stream will get, in decimal.
#[utoipa::path(get, path = "/backup/queues/{id}/next-offset",
    responses((status = 200, body = BackupData, content_type = "application/octet-stream")))]
async fn read_next_offset(cx: RequestContext) -> ApiResult {
    let queue = find_by_id(&cx).await?;
    let offset = offsets::next_offset(&*cx.node, queue).await;
    cx.node.state().queue_by_id(queue).ok_or_else(queue_not_found)?;
    Ok(ApiResponse::Binary(offset?.to_string().into()))
}

fn parse_number(text: Option<&str>) -> ApiResult<u64> {
    let number = text.and_then(|text| text.parse::<u64>().ok());
    number.ok_or_else(|| ApiError::bad_request("the queue ID, first and last must be numbers"))
}

/// Looks up the queue with the `id` in the path.
async fn find_by_id(cx: &RequestContext) -> ApiResult<QueueId> {
    let queue = QueueId(parse_number(cx.param("id"))?);
    if cx.state.queue_by_id(queue).is_none() {
        // The client takes 404 to mean that the queue was deleted, so the state must be current.
        cx.node.sync_metadata().await?;
        cx.node.state().queue_by_id(queue).ok_or_else(queue_not_found)?;
    }
    Ok(queue)
}

/// Fences a restore that another run has replaced. Before the first run, `run` is empty.
fn check_run(cx: &RequestContext) -> ApiResult<()> {
    let marker = cx.state.global_parameter(RESTORE_PARAMETER);
    let current = marker.and_then(|marker| marker.value.as_str()).unwrap_or_default();
    if cx.query.get("run") == Some(current) {
        return Ok(());
    }
    Err(ApiError::bad_request("this restore was cancelled or replaced by another restore"))
}

/// Applies encoded metadata commands, one per line, and waits until all nodes have applied them.
///
/// In every request of a restore, `run` is its ID, which is empty before it has started.
#[utoipa::path(post, path = "/restore/definitions", params(("run" = String, Query)),
    request_body(content = BackupData, content_type = "application/octet-stream"),
    responses((status = 204)))]
async fn restore_definitions(cx: RequestContext) -> ApiResult {
    check_run(&cx)?;
    let mut in_progress = cx.state.global_parameter(RESTORE_PARAMETER).is_some();
    if !in_progress {
        // The client has checked this, but its request may have been delayed.
        cx.node.sync_metadata().await?;
        if let Some(object) = find_existing_object(&cx.node.state()) {
            return Err(ApiError::bad_request(format!("the target is not empty: it has {object}")));
        }
    }
    let mut commands = Vec::new();
    for line in cx.raw_body.split(|byte| *byte == b'\n') {
        let command =
            Command::decode(line).map_err(|error| ApiError::bad_request(error.to_string()))?;
        if !is_definition(&command) {
            return Err(ApiError::bad_request("the command is not allowed in a restore"));
        }
        match &command {
            Command::PutGlobalParameter(marker) if &*marker.name == RESTORE_PARAMETER => {
                in_progress = true;
            }
            _ if !in_progress => return Err(ApiError::bad_request("no restore is in progress")),
            Command::DeleteGlobalParameter { name } if &**name == RESTORE_PARAMETER => {
                in_progress = false;
            }
            _ => {}
        }
        commands.push(command);
    }
    let mut rest = commands.as_slice();
    while let Some(first) = rest.first() {
        let count = batch::submit(&*cx.node, rest, &cx.actor).await.map_err(|refusal| Refusal {
            text: format!("failed to restore {}: {}", first.object_name(), refusal.text),
            ..refusal
        })?;
        rest = &rest[count..];
    }
    // A node that lacks a binding or policy would drop the dead letters that are restored next.
    if in_progress {
        cx.node.broadcast(SyncMetadata).await.into_iter().try_for_each(|(_, outcome)| outcome)?;
    }
    Ok(ApiResponse::NoContent)
}

/// Whether a restore may submit `command`. Node, member and lock commands could break replication.
fn is_definition(command: &Command) -> bool {
    matches!(
        command,
        Command::PutVhost(_)
            | Command::PutVhostLimit { .. }
            | Command::DeleteVhostLimit { .. }
            | Command::PutUser(_)
            | Command::PutUserLimit { .. }
            | Command::PutPermission(_)
            | Command::DeletePermission { .. }
            | Command::PutTopicPermission(_)
            | Command::DeclareExchange(_)
            | Command::DeleteExchange { .. }
            | Command::DeclareQueue(_)
            | Command::DeleteQueue { .. }
            | Command::SetQueuePaused { .. }
            | Command::SetGroupPaused { .. }
            | Command::ChangeQueue { .. }
            | Command::Bind(_)
            | Command::PutPolicy(_)
            | Command::DeletePolicy { .. }
            | Command::PutOperatorPolicy(_)
            | Command::DeleteOperatorPolicy { .. }
            | Command::PutParameter(_)
            | Command::DeleteParameter { .. }
            | Command::PutGlobalParameter(_)
            | Command::DeleteGlobalParameter { .. }
            | Command::ChangeJournal(JournalChange::Create { .. })
    )
}

/// Appends a binary page of messages to a queue. After 503, none of them was enqueued.
#[utoipa::path(post, path = "/restore/queues/{vhost}/{name}", params(("run" = String, Query)),
    request_body(content = BackupData, content_type = "application/octet-stream"),
    responses((status = 204)))]
async fn restore_messages(cx: RequestContext) -> ApiResult {
    let queue = find_restored(&cx)?;
    let page = Page::decode_checked(cx.raw_body.clone()).map_err(ApiError::bad_request)?;
    let result = cx.node.restore_messages(queue, page.messages).await;
    // Publishes to a deleted queue are confirmed.
    cx.node.state().queue_by_id(queue).ok_or_else(queue_not_found)?;
    result?;
    Ok(ApiResponse::NoContent)
}

/// Sets up to 1,024 tracked offsets of a stream, given as a JSON object from names to offsets.
#[utoipa::path(post, path = "/restore/queues/{vhost}/{name}/offsets",
    params(("run" = String, Query)),
    request_body(content = BackupData, content_type = "application/octet-stream"),
    responses((status = 204)))]
async fn restore_offsets(cx: RequestContext) -> ApiResult {
    let queue = find_restored(&cx)?;
    let too_many = || ApiError::bad_request("too many offsets; send them in several requests");
    if cx.raw_body.len() > MAX_RESTORED_OFFSETS_BYTES {
        return Err(too_many());
    }
    let by_name: BTreeMap<String, u64> = serde_json::from_slice(&cx.raw_body)
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    if by_name.len() > MAX_RESTORED_OFFSETS {
        return Err(too_many());
    }
    let mut changes = Vec::new();
    for (name, offset) in by_name {
        changes.push(offsets::execute(&*cx.node, queue, OffsetCommand::Set { name, offset }));
    }
    for result in join_all(changes).await {
        result?;
    }
    Ok(ApiResponse::NoContent)
}

/// Continues a stream at the offset that is given in decimal.
#[utoipa::path(post, path = "/restore/queues/{vhost}/{name}/next-offset",
    params(("run" = String, Query)),
    request_body(content = BackupData, content_type = "application/octet-stream"),
    responses((status = 204)))]
async fn restore_next_offset(cx: RequestContext) -> ApiResult {
    let queue = find_restored(&cx)?;
    let next_offset = serde_json::from_slice(&cx.raw_body)
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    offsets::execute(&*cx.node, queue, OffsetCommand::SkipTo { next_offset }).await?;
    Ok(ApiResponse::NoContent)
}

/// Looks up the queue in the path, provided that the request belongs to the restore in progress.
fn find_restored(cx: &RequestContext) -> ApiResult<QueueId> {
    check_run(cx)?;
    if cx.state.global_parameter(RESTORE_PARAMETER).is_none() {
        return Err(ApiError::bad_request("no restore is in progress"));
    }
    let [vhost, name] = cx.params();
    Ok(cx.state.queue(vhost, name).ok_or_else(queue_not_found)?.id)
}
