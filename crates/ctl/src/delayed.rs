//! Commands for the pending messages of delayed exchanges.

use crate::browse::list_pages;
use crate::cli::{Command, Paging, QueueCommand};
use crate::client::encode_segment;
use crate::exit::Result;
use crate::run::CommandContext;

const COLUMNS: &str = "id due routing_key message_id delay_id payload_bytes";

/// Executes the command. Returns `false` if it belongs to another module.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<bool> {
    let vhost = encode_segment(&cx.arguments.vhost);
    let path = |exchange: &str| format!("exchanges/{vhost}/{}/delayed", encode_segment(exchange));
    match &cx.arguments.command {
        Command::Queue(QueueCommand::ListDelayedMessages { exchange, limit, cursor }) => {
            let paging = Paging { limit: *limit, cursor: cursor.clone() };
            list_pages(cx, &path(exchange), &[], &paging, COLUMNS)?;
        }
        Command::Queue(QueueCommand::CancelDelayedMessage { exchange, id }) => {
            cx.print_info(&format!("Cancelling message {id} of exchange '{exchange}' ..."))?;
            cx.client.delete(&format!("{}/{id}", path(exchange)))?;
        }
        Command::Queue(QueueCommand::PurgeDelayedMessages { exchange }) => {
            cx.print_info(&format!("Purging the delayed messages of exchange '{exchange}' ..."))?;
            cx.client
                .delete(&format!("exchanges/{vhost}/{}/contents", encode_segment(exchange)))?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}
