//! The part of a search that reads the histories of queues.

use admin_api::history::{MAX_MATCHES, Settled};
use admin_api::request::SearchHistory;
use admin_api::selector::MessageSelector;
use metadata::objects::queue::Queue;
use serde::Serialize;
use utoipa::ToSchema;

use super::SearchStep;
use crate::api::context::RequestContext;
use crate::api::unacknowledged::{MessageHolder, describe_holder, visible_connections};

/// A message that a queue has delivered and is done with.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct SettledMessage {
    /// The name of the queue.
    source: String,
    /// The ID that it had there.
    id: String,
    /// How it left, as in the balance of the queue, such as `acknowledged` or `dead_lettered_rejected`.
    outcome: String,
    /// In milliseconds since the Unix epoch.
    settled_at: u64,
    /// The number of failed deliveries.
    delivery_count: u32,
    /// The last error that a worker reported.
    last_error: Option<String>,
    routing_key: String,
    message_id: Option<String>,
    correlation_id: Option<String>,
    /// The client that received it last.
    holder: MessageHolder,
}

pub(super) fn has_history(cx: &RequestContext, queue: &Queue) -> bool {
    queue.has_raft_group() && cx.state.keeps_history(queue)
}

/// Adds the matches in the history of `queue`, which the user may read.
pub(super) async fn search(
    cx: &RequestContext,
    queue: &Queue,
    selector: &MessageSelector,
    step: &mut SearchStep,
) {
    let request = SearchHistory { queue: queue.id, selector: selector.clone() };
    let found = match cx.node.call_queue_server(queue.id, request).await {
        Ok(found) if found.is_empty() => return,
        Ok(found) => found,
        Err(refusal) => {
            return step
                .skipped_queues
                .entry(refusal.text)
                .or_default()
                .push(queue.name.to_string());
        }
    };
    if found.len() == MAX_MATCHES {
        let name = &queue.name;
        step.not_covered.push(format!(
            "Older history of queue '{name}': the search stops at {MAX_MATCHES} matches"
        ));
    }
    let connections = visible_connections(cx).await;
    step.settled.extend(found.into_iter().map(|it: Settled| SettledMessage {
        source: queue.name.to_string(),
        id: it.seq.to_string(),
        outcome: it.outcome,
        settled_at: runtime::clock::to_wall_time(it.left_at.0),
        delivery_count: it.failures,
        last_error: it.error,
        routing_key: it.routing_key,
        message_id: it.message_id,
        correlation_id: it.correlation_id,
        holder: describe_holder(cx, it.holder, &connections),
    }));
}
