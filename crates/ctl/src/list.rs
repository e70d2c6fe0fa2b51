//! Fetching and column selection for the `list_*` commands.

use serde_json::Value;

use crate::client::Client;
use crate::exit::{CommandError, Exit};
use crate::output::Table;

/// The endpoint and columns of a `list_*` command.
#[derive(Debug)]
pub(crate) struct ListSpec {
    /// The noun printed in the "Listing ..." line.
    pub(crate) label: &'static str,
    /// The path below `/api`.
    pub(crate) path: String,
    pub(crate) default_columns: &'static [&'static str],
    /// Maps `rabbitmqctl` column names to dotted JSON paths where they differ.
    pub(crate) aliases: &'static [(&'static str, &'static str)],
    pub(crate) is_vhost_scoped: bool,
}

pub(crate) const QUEUE_ALIASES: &[(&str, &str)] =
    &[("pid", "node"), ("owner_pid", "owner_pid_details.name")];

pub(crate) const BINDING_ALIASES: &[(&str, &str)] = &[
    ("source_name", "source"),
    ("destination_name", "destination"),
    ("destination_kind", "destination_type"),
];

pub(crate) const CONNECTION_ALIASES: &[(&str, &str)] = &[("pid", "name")];

pub(crate) const CHANNEL_ALIASES: &[(&str, &str)] =
    &[("pid", "name"), ("connection", "connection_details.name")];

pub(crate) const CONSUMER_ALIASES: &[(&str, &str)] =
    &[("queue_name", "queue.name"), ("channel_pid", "channel_details.name")];

pub(crate) const USER_ALIASES: &[(&str, &str)] = &[("user", "name")];

pub(crate) const NO_ALIASES: &[(&str, &str)] = &[];

impl ListSpec {
    /// Fetches the listing. An empty `columns` selects the default columns.
    ///
    /// # Errors
    /// Returns an error if the request fails or a column is unknown.
    pub(crate) fn fetch(&self, client: &Client, columns: &[String]) -> Result<Table, CommandError> {
        let columns: Vec<String> = if columns.is_empty() {
            self.default_columns.iter().map(|column| (*column).to_owned()).collect()
        } else {
            columns.to_vec()
        };
        let Value::Array(items) = client.get(&self.path)? else {
            return Err(CommandError::new(
                Exit::Software,
                "unexpected response from the node: expected a JSON array",
            ));
        };
        select_columns(&items, columns, self.aliases)
    }
}

/// Projects JSON objects onto `columns`.
///
/// # Errors
/// Returns an error if `items` is not empty and no item has a requested column.
pub(crate) fn select_columns(
    items: &[Value],
    columns: Vec<String>,
    aliases: &[(&str, &str)],
) -> Result<Table, CommandError> {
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
