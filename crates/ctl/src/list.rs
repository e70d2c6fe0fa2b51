//! Column selection and the `list_*` commands.

use serde_json::Value;

use crate::cli::Command;
use crate::client::encode_segment;
use crate::exit::{CommandError, Exit, Result};
use crate::output::Table;
use crate::run::CommandContext;

/// Maps `rabbitmqctl` column names to dotted JSON paths where they differ.
type Aliases = &'static [(&'static str, &'static str)];

const QUEUE_ALIASES: Aliases = &[("pid", "node"), ("owner_pid", "owner_pid_details.name")];
const BINDING_ALIASES: Aliases = &[
    ("source_name", "source"),
    ("destination_name", "destination"),
    ("destination_kind", "destination_type"),
];

/// Executes a `list_*` command. Fails for any other command.
pub(crate) fn execute(cx: &mut CommandContext<'_>) -> Result<()> {
    let vhost_name = &cx.arguments.vhost;
    let vhost = encode_segment(vhost_name);
    let in_vhost = |noun: &str| format!("{noun} for vhost {vhost_name}");
    match &cx.arguments.command {
        Command::ListQueues { columns } => {
            let items = fetch(cx, &in_vhost("queues"), &format!("queues/{vhost}"))?;
            print(cx, &items, columns, "name messages", QUEUE_ALIASES)
        }
        Command::ListExchanges { columns } => {
            let items = fetch(cx, &in_vhost("exchanges"), &format!("exchanges/{vhost}"))?;
            print(cx, &items, columns, "name type", &[])
        }
        Command::ListBindings { columns } => {
            let items = fetch(cx, &in_vhost("bindings"), &format!("bindings/{vhost}"))?;
            let defaults =
                "source_name source_kind destination_name destination_kind routing_key arguments";
            print(cx, &items, columns, defaults, BINDING_ALIASES)
        }
        Command::ListConnections { columns } => {
            let items = fetch(cx, "connections", "connections")?;
            print(cx, &items, columns, "user peer_host peer_port state", &[("pid", "name")])
        }
        Command::ListChannels { columns } => {
            let items = fetch(cx, "channels", "channels")?;
            let aliases = &[("pid", "name"), ("connection", "connection_details.name")];
            print(cx, &items, columns, "pid user consumer_count messages_unacknowledged", aliases)
        }
        Command::ListConsumers { columns } => {
            let items = fetch(cx, &in_vhost("consumers"), &format!("consumers/{vhost}"))?;
            let defaults =
                "queue_name channel_pid consumer_tag ack_required prefetch_count active arguments";
            let aliases = &[("queue_name", "queue.name"), ("channel_pid", "channel_details.name")];
            print(cx, &items, columns, defaults, aliases)
        }
        Command::ListVhosts { columns } => {
            let items = fetch(cx, "vhosts", "vhosts")?;
            print(cx, &items, columns, "name", &[])
        }
        Command::ListUsers => {
            let items = fetch(cx, "users", "users")?;
            print(cx, &items, &[], "user tags", &[("user", "name")])
        }
        Command::ListPermissions => {
            let items =
                fetch(cx, &in_vhost("permissions"), &format!("vhosts/{vhost}/permissions"))?;
            cx.print_columns(&items, &["user", "configure", "write", "read"])
        }
        Command::ListUserPermissions { username } => {
            let path = format!("users/{}/permissions", encode_segment(username));
            let items = fetch(cx, "permissions", &path)?;
            cx.print_columns(&items, &["vhost", "configure", "write", "read"])
        }
        Command::ListPolicies | Command::ListOperatorPolicies => {
            let operator = matches!(cx.arguments.command, Command::ListOperatorPolicies);
            let endpoint = if operator { "operator-policies" } else { "policies" };
            let items = fetch(cx, &in_vhost("policies"), &format!("{endpoint}/{vhost}"))?;
            let columns = ["vhost", "name", "pattern", "apply-to", "definition", "priority"];
            cx.print_columns(&items, &columns)
        }
        Command::ListFeatureFlags { columns } => {
            let items = fetch(cx, "feature flags", "feature-flags")?;
            print(cx, &items, columns, "name state", &[])
        }
        other => Err(CommandError::new(Exit::Software, format!("unhandled command: {other:?}"))),
    }
}

fn fetch(cx: &mut CommandContext<'_>, label: &str, path: &str) -> Result<Vec<Value>> {
    cx.print_info(&format!("Listing {label} ..."))?;
    let Value::Array(items) = cx.client.get(path)? else {
        let reason = "unexpected response from the node: expected a JSON array";
        return Err(CommandError::new(Exit::Software, reason));
    };
    Ok(items)
}

/// Prints the `requested` columns or, if there are none, the space-separated `defaults`.
fn print(
    cx: &mut CommandContext<'_>,
    items: &[Value],
    requested: &[String],
    defaults: &str,
    aliases: Aliases,
) -> Result<()> {
    let columns = match requested {
        [] => defaults.split(' ').map(str::to_owned).collect(),
        _ => requested.to_vec(),
    };
    cx.print(&select_columns(items, columns, aliases)?)
}

/// Projects JSON objects onto `columns`.
///
/// # Errors
/// Returns an error if `items` is not empty and no item has a requested column.
pub(crate) fn select_columns(
    items: &[Value],
    columns: Vec<String>,
    aliases: Aliases,
) -> Result<Table> {
    let path = |column: &str| {
        let alias = aliases.iter().find(|(name, _)| *name == column);
        alias.map_or(column.to_owned(), |(_, path)| (*path).to_owned())
    };
    let paths: Vec<String> = columns.iter().map(|column| path(column)).collect();
    for (column, path) in columns.iter().zip(&paths) {
        // Unavailable queues have no statistics, so they cannot be used to validate columns.
        let is_unavailable = |item: &Value| item["state"] == "down" || item["state"] == "minority";
        let is_known = items.iter().all(is_unavailable)
            || items.iter().any(|item| lookup(item, path).is_some());
        let optional = ["policy", "operator_policy", "owner_pid_details.name", "idle_since"];
        if !is_known && !optional.contains(&path.as_str()) && column != "source_kind" {
            return Err(CommandError::new(Exit::Usage, format!("unknown column: {column}")));
        }
    }
    let row = |item: &Value| {
        let value = |path: &String| match path.as_str() {
            // The API omits this field because a binding's source is always an exchange.
            "source_kind" => Value::from("exchange"),
            path => lookup(item, path).cloned().unwrap_or_default(),
        };
        paths.iter().map(value).collect()
    };
    Ok(Table { rows: items.iter().map(row).collect(), columns })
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
        let rows = select_columns(&items, columns, BINDING_ALIASES).unwrap();
        assert_eq!(rows.rows, [[json!("x"), json!("exchange"), json!("k")]]);
    }

    #[test]
    fn unknown_columns_are_refused() {
        let error = select_columns(&[json!({"name": "q"})], vec!["nmae".into()], QUEUE_ALIASES)
            .unwrap_err();
        assert_eq!(error, CommandError::new(Exit::Usage, "unknown column: nmae"));
        assert!(
            select_columns(&[json!({"name": "q"})], vec!["policy".into()], QUEUE_ALIASES).is_ok()
        );
    }
}
