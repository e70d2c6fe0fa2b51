//! Admits new shovels, and finds those of all nodes.

use admin_api::admin_request::AdminRequest;
use admin_api::shovels::{COMPONENT, ShovelStatus};
use metadata::command::Command;
use metadata::refusal::Refusal;
use metadata::state::State;

use crate::admin::rpc;
use crate::node::Node;

/// Applies [`admin_api::shovels::admit`] with the limit of this node.
pub(super) fn admit(node: &Node, state: &State, command: Command) -> Result<Command, Refusal> {
    admin_api::shovels::admit(state, command, node.gateway.node_limits().shovels_per_vhost)
}

/// See [`admin_api::AdminApi::shovels`].
pub(super) async fn list(node: &Node) -> Vec<ShovelStatus> {
    // Most clusters have no shovels, and need not ask their nodes.
    if !has_shovels(&node.router.state()) {
        return Vec::new();
    }
    let remote: Vec<Vec<ShovelStatus>> =
        rpc::broadcast_and_decode(node, &AdminRequest::Shovels).await;
    remote.into_iter().flatten().chain(node.shovels.list()).collect()
}

fn has_shovels(state: &State) -> bool {
    let mut parameters = state.vhosts().flat_map(|vhost| state.parameters(&vhost.name));
    parameters.any(|parameter| &*parameter.component == COMPONENT)
}

/// See [`admin_api::AdminApi::restart_shovel`].
pub(super) async fn restart(node: &Node, vhost: &str, name: &str) -> Result<(), Refusal> {
    if node.router.state().parameter(COMPONENT, vhost, name).is_none() {
        return Err(Refusal::not_found(format!("no shovel '{name}' in vhost '{vhost}'")));
    }
    let request = AdminRequest::RestartShovel { vhost: vhost.to_owned(), name: name.to_owned() };
    if node.shovels.restart(vhost, name)
        || rpc::broadcast_and_decode::<bool>(node, &request).await.contains(&true)
    {
        return Ok(());
    }
    Err(Refusal::unavailable(format!(
        "shovel '{name}' in vhost '{vhost}' is not running on any reachable node; it starts as \
         soon as a node takes it over"
    )))
}
