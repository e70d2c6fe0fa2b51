//! Column selection and the `list_*` commands.

use serde_json::{Value, json};

use crate::client::path;
use crate::columns::{Aliases, Columns};
use crate::exit::{CommandError, Exit, Result};
use crate::output::Table;
use crate::run::CommandContext;

/// Prints the listing at `path` with the `requested` columns.
pub(crate) fn run(
    cx: &mut CommandContext<'_>,
    label: &str,
    path: &str,
    requested: &[String],
    columns: &Columns,
) -> Result<()> {
    let items = fetch(cx, label, path)?;
    print(cx, &items, requested, columns)
}

/// Like [`run`], for the `objects` of the selected virtual host.
pub(crate) fn run_in_vhost(
    cx: &mut CommandContext<'_>,
    objects: &str,
    requested: &[String],
    columns: &Columns,
) -> Result<()> {
    let items = fetch_in_vhost(cx, objects, path!("{}/{}", objects, cx.arguments.vhost))?;
    print(cx, &items, requested, columns)
}

/// Prints the `key_column` field and the value of each item at `path`.
pub(crate) fn print_values(
    cx: &mut CommandContext<'_>,
    path: &str,
    key_column: &str,
    value_column: &str,
) -> Result<()> {
    let items: Vec<Value> = cx.client.get(path)?;
    let row = |item: &Value| vec![item[key_column].clone(), item["value"].to_string().into()];
    let rows = items.iter().map(row).collect();
    cx.print(&Table::new(&[key_column, value_column], rows))
}

/// Prints the limits of a single user or virtual host as a JSON object.
pub(crate) fn print_limits(cx: &mut CommandContext<'_>, path: &str) -> Result<()> {
    let items: Vec<Value> = cx.client.get(path)?;
    cx.print_json(items.first().map_or(&json!({}), |item| &item["value"]))
}

pub(crate) fn fetch(cx: &mut CommandContext<'_>, label: &str, path: &str) -> Result<Vec<Value>> {
    cx.print_info(&format!("Listing {label} ..."))?;
    cx.client.get(path)
}

pub(crate) fn fetch_in_vhost(
    cx: &mut CommandContext<'_>,
    noun: &str,
    path: &str,
) -> Result<Vec<Value>> {
    fetch(cx, &format!("{noun} for vhost {}", cx.arguments.vhost), path)
}

/// Prints the `requested` columns or, if there are none, the default ones.
pub(crate) fn print(
    cx: &mut CommandContext<'_>,
    items: &[Value],
    requested: &[String],
    columns: &Columns,
) -> Result<()> {
    let selected = selected_columns(requested, columns);
    check_columns(items, &selected, columns)?;
    cx.print(&select_columns(items, selected, columns.aliases))
}

fn selected_columns(requested: &[String], columns: &Columns) -> Vec<String> {
    let names = requested.iter().flat_map(|word| word.split([',', ' ']));
    let selected: Vec<String> = names.filter(|name| !name.is_empty()).map(str::to_owned).collect();
    if selected.is_empty() {
        columns.defaults.split(' ').map(str::to_owned).collect()
    } else {
        selected
    }
}

/// The fields of the API that [`print`] needs, as the value of its `columns` parameter.
pub(crate) fn needed_fields(requested: &[String], columns: &Columns) -> String {
    let selected = selected_columns(requested, columns);
    selected.iter().map(|it| field_of(it, columns.aliases)).collect::<Vec<_>>().join(",")
}

fn field_of(column: &str, aliases: Aliases) -> &str {
    aliases.iter().find(|(name, _)| *name == column).map_or(column, |(_, path)| path)
}

/// Accepts the documented columns, and any other field of the API by its dotted path.
fn check_columns(items: &[Value], requested: &[String], columns: &Columns) -> Result<()> {
    for column in requested {
        let is_known = columns.names().any(|name| name == column.as_str())
            // Unavailable queues have no statistics, so they cannot be used to validate a path.
            || column.contains('.') && items.iter().all(is_unavailable)
            || items.iter().any(|item| lookup(item, column).is_some());
        if !is_known {
            let reason = format!("unknown column: {column}\nValid columns: {}", columns.list());
            return Err(CommandError::new(Exit::Usage, reason));
        }
    }
    Ok(())
}

pub(crate) fn is_unavailable(queue: &Value) -> bool {
    queue["state"] == "down" || queue["state"] == "minority"
}

/// Projects JSON objects onto `columns`. Missing fields are null.
pub(crate) fn select_columns(items: &[Value], columns: Vec<String>, aliases: Aliases) -> Table {
    let paths: Vec<&str> = columns.iter().map(|column| field_of(column, aliases)).collect();
    let row = |item: &Value| {
        let value = |path: &&str| match *path {
            // The API omits this field because a binding's source is always an exchange.
            "source_kind" => Value::from("exchange"),
            path => lookup(item, path).cloned().unwrap_or_default(),
        };
        paths.iter().map(value).collect()
    };
    let rows = items.iter().map(row).collect();
    Table { columns, rows }
}

fn lookup<'a>(item: &'a Value, path: &str) -> Option<&'a Value> {
    path.split('.').try_fold(item, |value, key| value.get(key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::columns;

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
        check_columns(&[], &["nmae".to_owned()], &columns::QUEUES).unwrap_err();
    }
}
