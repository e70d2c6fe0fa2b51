//! The status of federation links.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::links::federation::{FederationKind, FederationLink};
use crate::links::{LinkState, LinkStatus};
use crate::response;

/// The states that RabbitMQ reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FederationState {
    Starting,
    Running,
    /// The link has failed or may not run. It tries again unless `error` says otherwise.
    Error,
    /// The link was removed or replaced, and has yet to delete its queue on the upstream.
    Shutdown,
}

response! {
    /// A federation link. Its counters restart when it restarts or moves to another node.
    #[derive(Deserialize)]
    #[schema(as = FederationLink)]
    pub struct FederationStatus(link: &FederationLink, report: LinkStatus, timestamp: String, is_removed: bool) {
        id: String = link.id(),
        vhost: String = link.vhost().to_string(),
        r#type: FederationKind = link.kind,
        upstream: String = link.upstream.definition.name.to_string(),
        /// The first URI of the upstream, without credentials and query parameters.
        uri: String = link.uri().to_string(),
        /// The queue on the upstream from which the link consumes.
        upstream_queue: String = link.source_queue(),
        consumer_tag: String = link.upstream.consumer_tag.clone(),
        /// The node that runs the link; empty if no node reports it.
        node: String = report.node,
        status: FederationState = match report.progress.state {
            _ if is_removed => FederationState::Shutdown,
            LinkState::Starting => FederationState::Starting,
            LinkState::Running => FederationState::Running,
            LinkState::Terminated => FederationState::Error,
        },
        /// When the status last changed, in UTC, such as `2026-12-25 0:07:50`.
        timestamp: String = timestamp,
        /// Messages that have been received and are not yet confirmed.
        pending: u64 = report.progress.pending,
        /// Messages that this cluster has confirmed.
        forwarded: u64 = report.progress.forwarded,
    } optional {
        exchange: String = (link.kind == FederationKind::Exchange).then(|| link.name.to_string()),
        upstream_exchange: String = (link.kind == FederationKind::Exchange).then(|| link.upstream_name().to_owned()),
        queue: String = (link.kind == FederationKind::Queue).then(|| link.name.to_string()),
        /// The ready messages in `upstream_queue`, counted every five seconds while the link is connected.
        backlog: u64 = report.progress.backlog,
        /// Why the link has failed, or why a running link is held up or misses messages.
        error: String = report.progress.reason,
        /// A remark that needs no action.
        notice: String = report.progress.notice,
    }
}

impl FederationStatus {
    /// Names the local object, such as `exchange 'events'`.
    pub fn object(&self) -> String {
        format!(
            "{} '{}'",
            self.r#type,
            self.exchange.as_ref().or(self.queue.as_ref()).map_or("", |it| it)
        )
    }
}
