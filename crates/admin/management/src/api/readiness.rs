//! Restricts a node that may have missed a change of users or permissions to diagnostics
//! (`docs/design/outages.md`).

use admin_api::AdminApi;
use axum::http::request::Parts;
use metadata::refusal::Refusal;

use crate::http::client::ControlSocket;

/// The routes, besides the health checks, that show why a node is cut off. A deleted user can still
/// read them there, so they must expose neither secrets nor messages.
const DIAGNOSTICS: &[&str] = &[
    "/activation",
    "/activation/{journal}",
    "/healthchecks/node",
    "/healthchecks/node/{node}",
    "/journals",
    "/journals/{name}",
    "/nodes",
    "/nodes/{node}",
    "/nodes/{node}/stop-check",
    "/overview",
    "/problems",
    "/queues",
    "/queues/quorum/{vhost}/{name}/plan",
    "/queues/quorum/{vhost}/{name}/status",
    "/queues/{vhost}",
    "/queues/{vhost}/{name}",
    "/reconciliation",
    "/replicas",
    "/whoami",
];

/// Waits until the node may check the user of a request to the route `template`.
///
/// # Errors
/// Fails if the node is not ready, unless the request only reads diagnostics or came through
/// the control socket, which has no user who could have been deleted.
pub(super) async fn wait_until_ready(
    node: &dyn AdminApi,
    template: &str,
    request: &Parts,
) -> Result<(), Refusal> {
    let is_diagnostic = request.method.is_safe()
        && (template.starts_with("/health/checks/") || DIAGNOSTICS.contains(&template));
    if is_diagnostic || request.extensions.get::<ControlSocket>().is_some() {
        return Ok(());
    }
    node.admit_client().await
}
