//! The checks of a restore that `leveretctl` and the node share.

use metadata::object_name::ObjectName;
use metadata::objects::exchange::is_predeclared;
use metadata::state::State;

/// Names an object that makes `target` non-empty. Users, vhosts and named journals do not count.
/// Nor do limits and operator policies, which the configuration can give to a new node, or messages
/// that were set aside, which any early publisher causes.
pub fn find_existing_object(target: &State) -> Option<String> {
    if let Some(queue) = target.all_queues().find(|queue| !queue.is_set_aside_store()) {
        return Some(ObjectName::new("queue", &queue.name, Some(&queue.vhost)).to_string());
    }
    target.vhosts().find_map(|vhost| {
        let vhost = &vhost.name;
        let exchanges = target.exchanges(vhost).filter(|exchange| !is_predeclared(&exchange.name));
        let (kind, name) = exchanges
            .map(|exchange| ("exchange", &exchange.name))
            .chain(target.policies(vhost).map(|policy| ("policy", &policy.name)))
            .chain(target.bindings(vhost).map(|binding| ("a binding from", &binding.source)))
            .chain(target.parameters(vhost).map(|it| (&*it.component, &it.name)))
            .next()?;
        Some(format!("{kind} '{name}' in vhost '{vhost}'"))
    })
}
