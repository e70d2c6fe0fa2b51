//! The parts of MQTT shared subscriptions that exports and backups leave out.

use metadata::objects::binding::{Binding, Destination};
use metadata::objects::queue::Queue;
use metadata::state::State;

/// Whether `binding` is the membership of a session that ends with its connection.
pub fn is_transient_membership(state: &State, binding: &Binding) -> bool {
    let member = binding.member_queue();
    member.is_some_and(|name| state.queue(&binding.vhost, &name).is_none_or(|it| !it.durable))
}

/// Whether `queue` has only transient memberships, and is therefore deleted with their connections.
pub fn is_transient_group(state: &State, queue: &Queue) -> bool {
    let destination = Destination::Queue(queue.name.clone());
    let mut bindings = state.bindings_to(&queue.vhost, &destination).peekable();
    bindings.peek().is_some() && bindings.all(|binding| is_transient_membership(state, binding))
}
