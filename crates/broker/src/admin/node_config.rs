//! Reads and changes the configuration of any node, and stops any node.

use std::sync::Arc;

use admin_api::admin_request::{AdminRequest, decode};
use admin_api::view::config::{ConfigSetting, ReloadReport};
use metadata::refusal::Refusal;
use model::id::NodeId;
use serde::de::DeserializeOwned;

use crate::admin::{report, rpc};
use crate::audit;
use crate::config::keys::{self, Key};
use crate::node::Node;

/// See [`admin_api::AdminApi::node_config`].
pub(super) async fn list(node: &Arc<Node>, target: NodeId) -> Result<Vec<ConfigSetting>, Refusal> {
    call(node, target, AdminRequest::Config).await
}

/// See [`admin_api::AdminApi::reload_config`].
pub(super) async fn reload(
    node: &Arc<Node>,
    target: NodeId,
    by: &str,
) -> Result<ReloadReport, Refusal> {
    audited_call(node, target, AdminRequest::ReloadConfig, "reload configuration of", by).await
}

/// See [`admin_api::AdminApi::set_config`].
pub(super) async fn set(
    node: &Arc<Node>,
    target: NodeId,
    key: &str,
    value: &str,
    by: &str,
) -> Result<(), Refusal> {
    // Log only the value of a reloadable key. Other keys are refused, and may hold secrets.
    let action = if keys::find(key).is_some_and(Key::is_reloadable) {
        format!("set {key:?} to {value:?} on")
    } else {
        format!("set {key:?} on")
    };
    let request = AdminRequest::SetConfig { key: key.to_owned(), value: value.to_owned() };
    audited_call(node, target, request, &action, by).await
}

/// See [`admin_api::AdminApi::shut_down`].
pub(super) async fn shut_down(node: &Arc<Node>, target: NodeId, by: &str) -> Result<(), Refusal> {
    audited_call(node, target, AdminRequest::Shutdown, "shut down", by).await
}

async fn audited_call<T: DeserializeOwned>(
    node: &Arc<Node>,
    target: NodeId,
    request: AdminRequest,
    action: &str,
    by: &str,
) -> Result<T, Refusal> {
    let change = format!("{action} node {:?}", report::node_names(node).name_of(target));
    let entry = audit::Entry::announce(change, by);
    let result = call(node, target, request).await;
    entry.finish(result.as_ref().err());
    result
}

/// Runs `request` on `target`, which may be this node.
async fn call<T: DeserializeOwned>(
    node: &Arc<Node>,
    target: NodeId,
    request: AdminRequest,
) -> Result<T, Refusal> {
    let result: Result<T, String> = if target == node.cluster.local.node {
        let response = Box::pin(rpc::handle_request(node, request)).await;
        decode(&response).map_err(|error| Refusal::unavailable(error.to_string()))?
    } else {
        rpc::call(node, target, request).await?
    };
    result.map_err(Refusal::invalid)
}
