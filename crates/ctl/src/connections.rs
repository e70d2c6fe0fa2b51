//! Commands for client connections.

use ureq::http::Method;

use crate::cli::ConnectionCommand;
use crate::client::{Client, error_for_status, path};
use crate::exit::Result;
use crate::run::CommandContext;
use crate::{columns, list};

pub(crate) fn execute(cx: &mut CommandContext<'_>, command: &ConnectionCommand) -> Result<()> {
    match command {
        ConnectionCommand::ListConnections { columns } => {
            list::run(cx, "connections", "connections", columns, &columns::CONNECTIONS)
        }
        ConnectionCommand::ListChannels { columns } => {
            list::run(cx, "channels", "channels", columns, &columns::CHANNELS)
        }
        ConnectionCommand::ListConsumers { columns } => {
            list::run_in_vhost(cx, "consumers", columns, &columns::CONSUMERS)
        }
        ConnectionCommand::CloseConnection { name, reason } => {
            cx.print_info(&format!("Closing connection {name}, reason: {reason}..."))?;
            close(&cx.client, path!("connections/{}", name), reason)
        }
        ConnectionCommand::CloseAllConnections { reason } => {
            cx.print_info(&format!("Closing connections, reason: {reason}..."))?;
            close(&cx.client, path!("vhosts/{}/connections", cx.arguments.vhost), reason)
        }
        ConnectionCommand::CloseAllUserConnections { username, reason } => {
            cx.print_info(&format!("Closing connections of {username}, reason: {reason}..."))?;
            close(&cx.client, path!("connections/username/{}", username), reason)
        }
    }
}

fn close(client: &Client, path: &str, reason: &str) -> Result<()> {
    error_for_status(client.send(Method::DELETE, path, None, &[("x-reason", reason)])?).map(drop)
}
