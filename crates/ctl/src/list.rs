//! Column selection and the `list_*` commands.

use serde_json::Value;

use crate::cli::{
    Command, ConnectionCommand, PolicyCommand, QueueCommand, StatusCommand, UserCommand,
    VhostCommand,
};
use crate::client::{encode_segment, error_for_status};
use crate::columns::{self, Aliases, Columns};
use crate::exit::{CommandError, Exit, Result};
use crate::output::Table;
use crate::run::CommandContext;

/// Executes a `list_*` command. Fails for any other command.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<()> {
    let vhost = encode_segment(&cx.arguments.vhost);
    match &cx.arguments.command {
        Command::Queue(QueueCommand::ListQueues { columns }) => {
            let items = fetch_in_vhost(cx, "queues", &format!("queues/{vhost}"))?;
            print(cx, &items, columns, &columns::QUEUES)
        }
        Command::Queue(QueueCommand::ListExchanges { columns }) => {
            let items = fetch_in_vhost(cx, "exchanges", &format!("exchanges/{vhost}"))?;
            print(cx, &items, columns, &columns::EXCHANGES)
        }
        Command::Queue(QueueCommand::ListBindings { columns }) => {
            let items = fetch_in_vhost(cx, "bindings", &format!("bindings/{vhost}"))?;
            print(cx, &items, columns, &columns::BINDINGS)
        }
        Command::Connection(ConnectionCommand::ListConnections { columns }) => {
            let items = fetch(cx, "connections", "connections")?;
            print(cx, &items, columns, &columns::CONNECTIONS)
        }
        Command::Connection(ConnectionCommand::ListChannels { columns }) => {
            let items = fetch(cx, "channels", "channels")?;
            print(cx, &items, columns, &columns::CHANNELS)
        }
        Command::Connection(ConnectionCommand::ListConsumers { columns }) => {
            let items = fetch_in_vhost(cx, "consumers", &format!("consumers/{vhost}"))?;
            print(cx, &items, columns, &columns::CONSUMERS)
        }
        Command::Vhost(VhostCommand::ListVhosts { columns }) => {
            let items = fetch(cx, "vhosts", "vhosts")?;
            print(cx, &items, columns, &columns::VHOSTS)
        }
        Command::User(UserCommand::ListUsers) => {
            let items = fetch(cx, "users", "users")?;
            print(cx, &items, &[], &columns::USERS)
        }
        Command::User(UserCommand::ListPermissions) => {
            let items = fetch_in_vhost(cx, "permissions", &format!("vhosts/{vhost}/permissions"))?;
            cx.print_columns(&items, &["user", "configure", "write", "read"])
        }
        Command::User(UserCommand::ListUserPermissions { username }) => {
            let path = format!("users/{}/permissions", encode_segment(username));
            let items = fetch(cx, "permissions", &path)?;
            cx.print_columns(&items, &["vhost", "configure", "write", "read"])
        }
        Command::User(UserCommand::ListTopicPermissions) => {
            let path = format!("vhosts/{vhost}/topic-permissions");
            let items = fetch_in_vhost(cx, "topic permissions", &path)?;
            cx.print_columns(&items, &["user", "exchange", "write", "read"])
        }
        Command::User(UserCommand::ListUserTopicPermissions { username }) => {
            let path = format!("users/{}/topic-permissions", encode_segment(username));
            let items = fetch(cx, "topic permissions", &path)?;
            cx.print_columns(&items, &["vhost", "exchange", "write", "read"])
        }
        Command::Policy(PolicyCommand::ListPolicies | PolicyCommand::ListOperatorPolicies) => {
            let operator = matches!(
                cx.arguments.command,
                Command::Policy(PolicyCommand::ListOperatorPolicies)
            );
            let endpoint = if operator { "operator-policies" } else { "policies" };
            let items = fetch_in_vhost(cx, "policies", &format!("{endpoint}/{vhost}"))?;
            let columns = ["vhost", "name", "pattern", "apply-to", "definition", "priority"];
            cx.print_columns(&items, &columns)
        }
        Command::Status(StatusCommand::ListFeatureFlags { columns }) => {
            let items = fetch(cx, "feature flags", "feature-flags")?;
            print(cx, &items, columns, &columns::FEATURE_FLAGS)
        }
        other => Err(CommandError::new(Exit::Software, format!("unhandled command: {other:?}"))),
    }
}

fn fetch(cx: &mut CommandContext<'_>, label: &str, path: &str) -> Result<Vec<Value>> {
    cx.print_info(&format!("Listing {label} ..."))?;
    into_items(cx.client.get(path)?)
}

pub(crate) fn fetch_in_vhost(
    cx: &mut CommandContext<'_>,
    noun: &str,
    path: &str,
) -> Result<Vec<Value>> {
    let vhost = &cx.arguments.vhost;
    cx.print_info(&format!("Listing {noun} for vhost {vhost} ..."))?;
    let response = cx.client.get_response(path)?;
    if response.status == 404 {
        let reason = format!("Virtual host '{vhost}' does not exist, or the user cannot access it");
        return Err(CommandError::data(reason));
    }
    into_items(error_for_status(response)?.body)
}

fn into_items(body: Value) -> Result<Vec<Value>> {
    let Value::Array(items) = body else {
        let reason = "unexpected response from the node: expected a JSON array";
        return Err(CommandError::new(Exit::Software, reason));
    };
    Ok(items)
}

/// Prints the `requested` columns or, if there are none, the default ones.
fn print(
    cx: &mut CommandContext<'_>,
    items: &[Value],
    requested: &[String],
    columns: &Columns,
) -> Result<()> {
    check_columns(items, requested, columns)?;
    let selected = match requested {
        [] => columns.defaults.split(' ').map(str::to_owned).collect(),
        _ => requested.to_vec(),
    };
    cx.print(&select_columns(items, selected, columns.aliases))
}

/// Accepts the documented columns, and any other field of the API by its dotted path.
fn check_columns(items: &[Value], requested: &[String], columns: &Columns) -> Result<()> {
    // Unavailable queues have no statistics, so they cannot be used to validate columns.
    let is_unavailable = |item: &Value| item["state"] == "down" || item["state"] == "minority";
    for column in requested {
        let is_known = columns.names().any(|name| name == column.as_str())
            || items.iter().all(is_unavailable)
            || items.iter().any(|item| lookup(item, column).is_some());
        if !is_known {
            let reason = format!("unknown column: {column}\nValid columns: {}", columns.list());
            return Err(CommandError::new(Exit::Usage, reason));
        }
    }
    Ok(())
}

/// Projects JSON objects onto `columns`. Missing fields are null.
pub(crate) fn select_columns(items: &[Value], columns: Vec<String>, aliases: Aliases) -> Table {
    let path = |column: &str| {
        let alias = aliases.iter().find(|(name, _)| *name == column);
        alias.map_or(column.to_owned(), |(_, path)| (*path).to_owned())
    };
    let paths: Vec<String> = columns.iter().map(|column| path(column)).collect();
    let row = |item: &Value| {
        let value = |path: &String| match path.as_str() {
            // The API omits this field because a binding's source is always an exchange.
            "source_kind" => Value::from("exchange"),
            path => lookup(item, path).cloned().unwrap_or_default(),
        };
        paths.iter().map(value).collect()
    };
    Table { rows: items.iter().map(row).collect(), columns }
}

fn lookup<'a>(item: &'a Value, path: &str) -> Option<&'a Value> {
    path.split('.').try_fold(item, |value, key| value.get(key))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn columns_use_rabbitmqctl_names() {
        let items = [json!({"source": "x", "destination": "q", "routing_key": "k"})];
        let columns = ["source_name", "source_kind", "routing_key"].map(str::to_owned).to_vec();
        let rows = select_columns(&items, columns, columns::BINDINGS.aliases);
        assert_eq!(rows.rows, [[json!("x"), json!("exchange"), json!("k")]]);
    }

    #[test]
    fn unknown_columns_are_refused() {
        let check = |column: &str| {
            check_columns(&[json!({"name": "q"})], &[column.to_owned()], &columns::QUEUES)
        };
        let error = check("nmae").unwrap_err();
        assert_eq!(error.exit, Exit::Usage);
        assert!(error.reason.starts_with("unknown column: nmae\nValid columns: name, messages, "));
        check("policy").unwrap();
    }
}
