//! Restores shovels with their positions in streams.
//!
//! The positions are part of the definitions, which a backup reads before any queue. Every message
//! before a position was therefore in its destination when that was read.

use admin_api::shovels::{Position, StoredShovel, StreamPosition, with_exported_owner};
use metadata::command::Command;
use metadata::objects::parameter::Parameter;
use metadata::state::State;
use model::id::QueueId;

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
    let command = Command::PutParameter(shovel.into_parameter(vhost, name));
    if command.encode_checked().is_ok() {
        return command;
    }
    warnings.push(format!("shovel '{name}' in vhost '{vhost}' is too large to keep its position"));
    unchanged
}
