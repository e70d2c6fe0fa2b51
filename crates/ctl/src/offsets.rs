//! Commands for the tracked consumer offsets of streams.

use serde_json::json;

use crate::cli::{Command, QueueCommand};
use crate::client::{elements, encode_segment};
use crate::exit::Result;
use crate::run::CommandContext;

/// Executes the command. Returns `false` if it belongs to another module.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    let vhost = encode_segment(&cx.arguments.vhost);
    let path = |stream: &str| format!("queues/{vhost}/{}/offsets", encode_segment(stream));
    match &cx.arguments.command {
        Command::Queue(QueueCommand::ListStreamOffsets { stream }) => {
            cx.print_info(&format!("Listing the tracked offsets of stream '{stream}' ..."))?;
            let offsets = cx.client.get(&path(stream))?;
            cx.print_columns(elements(&offsets), &["name", "offset", "lag"])?;
        }
        Command::Queue(QueueCommand::SetStreamOffset { stream, consumer, offset }) => {
            cx.print_info(&format!("Setting the offset of '{consumer}' to {offset} ..."))?;
            let body = json!({ "offset": offset });
            cx.client.put(&format!("{}/{}", path(stream), encode_segment(consumer)), &body)?;
        }
        Command::Queue(QueueCommand::DeleteStreamOffset { stream, consumer }) => {
            cx.print_info(&format!("Deleting the offset of '{consumer}' ..."))?;
            cx.client.delete(&format!("{}/{}", path(stream), encode_segment(consumer)))?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}
