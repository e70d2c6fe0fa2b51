//! Commands for client connections.

use ureq::http::Method;

use crate::cli::ConnectionCommand;
use crate::client::{Client, error_for_status, path};
use crate::columns::Columns;
use crate::exit::{CommandError, Result};
use crate::run::CommandContext;
use crate::{columns, list};

pub(crate) fn execute(cx: &mut CommandContext<'_>, command: &ConnectionCommand) -> Result<()> {
    match command {
        ConnectionCommand::ListConnections { columns } => {
            list::run(cx, "connections", "connections", columns, &columns::CONNECTIONS)
        }
        ConnectionCommand::ListMqttConnections { columns } => {
            list_protocol(cx, "MQTT", columns, &columns::MQTT_CONNECTIONS)
        }
        ConnectionCommand::ListStompConnections { columns } => {
            list_protocol(cx, "STOMP", columns, &columns::CONNECTIONS)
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

fn list_protocol(
    cx: &mut CommandContext<'_>,
    protocol: &str,
    requested: &[String],
    columns: &Columns,
) -> Result<()> {
    let mut items = list::fetch(cx, &format!("{protocol} connections"), "connections")?;
    items.retain(|item| item["protocol"].as_str().is_some_and(|name| name.contains(protocol)));
    list::print(cx, &items, requested, columns)
}

fn close(client: &Client, path: &str, reason: &str) -> Result<()> {
    let response = client.send(Method::DELETE, path, None, &[("x-reason", reason)])?;
    error_for_status(response).map(drop).map_err(|error| match client.nodes_missing.get() {
        Some(_) => CommandError::incomplete(error.reason),
        None => error,
    })
}
