//! Restores shovels with their positions in streams.
//!
//! The positions are part of the definitions, which a backup reads before any queue. Every message
//! before a position was therefore in its destination when that was read.

use admin_api::links::{
    EndpointUri, ExchangeQueue, LinkSpec, Origin, Owner, Position, StoredShovel, StreamPosition,
    Target, with_exported_owner,
};
use metadata::command::Command;
use metadata::object_name::ObjectName;
use metadata::objects::parameter::Parameter;
use metadata::state::State;
use model::id::QueueId;

pub(super) fn parse(parameter: &Parameter) -> Option<LinkSpec> {
    LinkSpec::of_shovel(&parameter.name, &StoredShovel::from_parameter(parameter)?.definition).ok()
}

/// The virtual hosts of those `uris` that lead to this cluster.
pub(super) fn local_vhosts(uris: &[EndpointUri]) -> impl Iterator<Item = &str> {
    uris.iter().filter(|uri| uri.remote.is_none()).map(|uri| &*uri.vhost)
}

/// Names the owner of a shovel and its local queues. Without them, it would get the rights of
/// another user of that name, or declare a queue with other arguments.
pub(super) fn required_objects(parameter: &Parameter) -> Vec<ObjectName> {
    let mut objects = Vec::new();
    if let Some(Owner::Named(name)) = Owner::of(parameter) {
        objects.push(ObjectName::new("user", &name, None));
    }
    let Some(LinkSpec { source, destination, .. }) = parse(parameter) else { return objects };
    let mut add_queue = |uris, name| {
        let queue = |vhost: &str| ObjectName::new("queue", name, Some(&vhost.into()));
        objects.extend(local_vhosts(uris).map(queue));
    };
    if let Origin::Queue(queue) = &source.origin {
        add_queue(&source.uris, &queue.name);
    }
    if let Target::Queue { queue, .. } = &destination.target {
        add_queue(&destination.uris, &queue.name);
    }
    objects
}

/// Returns the command that creates the shovel `parameter` at its position in `source`.
pub(super) fn restore(
    source: &State,
    parameter: &Parameter,
    warnings: &mut Vec<String>,
) -> Command {
    let parameter = &with_exported_owner(source, parameter);
    let unchanged = Command::PutParameter(parameter.clone());
    let Some(mut shovel) = StoredShovel::from_parameter(parameter) else { return unchanged };
    let (vhost, name) = (&parameter.vhost, &parameter.name);
    let mut position = StreamPosition::load(source, parameter);
    // A restored stream has a new ID, so the shovel recognises it by a message instead.
    if let Some(id) = position.queue_id.take() {
        if source.queue_by_id(QueueId(id)).is_none() {
            position = StreamPosition::first(None);
        } else if let Position::Time(_) = position.start {
            warnings.push(format!(
                "shovel '{name}' in vhost '{vhost}' had not received a message yet, and may \
                 forward all restored messages of its stream"
            ));
        }
    }
    // The target may still have a position that an interrupted restore saved.
    shovel.revision = rand::random::<u32>().into();
    shovel.restored_position = Some(position);
    let queue = ExchangeQueue::load(source, parameter);
    shovel.restored_queue = queue.map(|queue| queue.name).or(shovel.restored_queue);
    let command = Command::PutParameter(shovel.into_parameter(vhost, name));
    if command.encode_checked().is_ok() {
        return command;
    }
    warnings.push(format!("shovel '{name}' in vhost '{vhost}' is too large to keep its position"));
    unchanged
}
