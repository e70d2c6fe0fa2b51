//! Reports the progress of an import to its client.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use admin_api::body::definitions::ImportProgress;
use futures_util::stream::unfold;
use serde_json::json;

use super::ImportPlan;
use crate::api::context::RequestContext;
use crate::http::error::ApiError;
use crate::http::response::ApiResponse;

/// Runs an import while its response is sent. Sends a line at once, and then every second.
pub(super) fn stream(cx: RequestContext, plan: ImportPlan) -> ApiResponse {
    let (done, total) = (plan.done.clone(), plan.commands.len());
    let import = Box::pin(async move {
        let result = plan.apply(&*cx.node, &cx.actor).await;
        drop(cx.body_memory);
        let nodes_behind = cx.node.nodes_behind().await;
        let error = result.as_ref().err().map(ApiError::body);
        ImportProgress { skipped: result.ok(), error, nodes_behind, done: 0, total }
    });
    let lines = unfold(Some((import, done, Duration::ZERO)), move |running| async move {
        let (mut import, done, wait) = running?;
        let last = tokio::time::timeout(wait, &mut import).await.ok();
        let (is_running, count) = (last.is_none(), done.load(Ordering::Relaxed).min(total));
        let line = json!(ImportProgress { done: count, total, ..last.unwrap_or_default() });
        let running = is_running.then_some((import, done, Duration::from_secs(1)));
        Some((Ok::<_, Infallible>(format!("{line}\n")), running))
    });
    ApiResponse::Lines(axum::body::Body::from_stream(lines))
}
