//! Reads and changes the tracked consumer offsets of a stream.

use metadata::objects::queue::QueueKind;
use metadata::refusal::Refusal;
use model::id::QueueId;
use model::stream::{OffsetCommand, OffsetReply};
use queue_shard::rpc::command::QueueCommand;
use queue_shard::rpc::response::Reply;

use crate::admin::browse;
use crate::node::Node;

/// See [`admin_api::AdminApi::stream_offsets`].
pub(super) async fn offsets(
    node: &Node,
    id: QueueId,
    command: OffsetCommand,
) -> Result<OffsetReply, Refusal> {
    let deleted = || Refusal::not_found("the stream has been deleted");
    let queue = node.router.state().queue_by_id(id).cloned().ok_or_else(deleted)?;
    let object = format!("queue '{}' in vhost '{}'", queue.name, queue.vhost);
    if queue.kind != QueueKind::Stream {
        return Err(Refusal::invalid(format!("{object} is not a stream, so it has no offsets")));
    }
    let call = async |command| match browse::call(node, id, QueueCommand::Offsets(command)).await {
        Some(Reply::Offsets(reply)) => Ok(reply),
        Some(_) => Err(deleted()),
        None => Err(Refusal::unavailable(format!(
            "{object}: no majority of its members responded in time; try again"
        ))),
    };
    match &command {
        // A consumer tag is a short string, and an offset is delivered as a signed integer.
        OffsetCommand::Set { name, .. } if !(1..=255).contains(&name.len()) => {
            return Err(Refusal::invalid("a consumer name must have 1 to 255 bytes"));
        }
        OffsetCommand::Set { offset, .. } if i64::try_from(*offset).is_err() => {
            return Err(Refusal::invalid(format!("an offset must not exceed {}", i64::MAX)));
        }
        OffsetCommand::Set { name, .. }
            if node.gateway.hold_of(&queue).is_some_and(|cause| !cause.reason.is_shortage())
                && call(OffsetCommand::Find { name: name.clone() }).await?
                    == OffsetReply::NotFound =>
        {
            return Err(Refusal::unavailable(format!(
                "{object}: cannot track the new consumer '{name}' during a resource alarm; try \
                 again when it has cleared"
            )));
        }
        OffsetCommand::Delete { name } if name.len() > 255 => return Ok(OffsetReply::NotFound),
        _ => {}
    }
    call(command).await
}
