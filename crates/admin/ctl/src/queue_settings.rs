//! `list_queue_settings`, `change_queue`, and the dry run of a policy.

use serde_json::{Map, Value};
use ureq::http::Method;

use crate::cli::LossOptions;
use crate::client::{elements, path};
use crate::exit::{CommandError, Exit, Result};
use crate::output::{escape_controls, to_text};
use crate::run::CommandContext;

const COLUMNS: [&str; 4] = ["name", "value", "source", "overruled"];

pub(crate) fn list(cx: &mut CommandContext<'_>, queue: &str) -> Result<()> {
    let rows: Vec<Value> =
        cx.client.get(path!("queues/{}/{}/settings", cx.arguments.vhost, queue))?;
    cx.print_columns(&rows, &COLUMNS)
}

pub(crate) fn change(
    cx: &mut CommandContext<'_>,
    queue: &str,
    pairs: &[String],
    loss: &LossOptions,
) -> Result<()> {
    let mut changes = Map::new();
    for pair in pairs {
        let usage = || CommandError::new(Exit::Usage, format!("'{pair}' is not KEY=VALUE"));
        let (key, text) = pair.split_once('=').ok_or_else(usage)?;
        let value = text.parse().map_or_else(|_| text.into(), Value::Number);
        let key = key.strip_prefix("x-").unwrap_or(key).to_owned();
        changes.insert(key, if text.is_empty() { Value::Null } else { value });
    }
    let path = path!("queues/{}/{}/settings", cx.arguments.vhost, queue);
    let request = (Method::PUT, path.as_str(), Some(&Value::Object(changes)));
    let rows = loss.send(cx, &format!("Changing queue '{queue}' ..."), request)?;
    rows.map_or(Ok(()), |rows| cx.print_columns(elements(&rows), &COLUMNS))
}

/// Prints what a policy would change in each queue and exchange.
pub(crate) fn print_effects(cx: &mut CommandContext<'_>, dry_run: &Value) -> Result<()> {
    let (applies, count) = (&dry_run["applies"], &dry_run["count"]);
    cx.print_result(&format!("The policy would apply to {applies} of {count} matching objects."))?;
    for object in elements(&dry_run["objects"]) {
        let other =
            object["other_policy"].as_str().map_or_default(|it| format!(" (policy '{it}')"));
        let (name, result) = (to_text(&object["name"]), to_text(&object["result"]));
        cx.print_result(&escape_controls(&format!("  '{name}': {result}{other}")))?;
        for line in elements(&object["changes"]).iter().chain(elements(&object["warnings"])) {
            cx.print_result(&escape_controls(&format!("    {}", to_text(line))))?;
        }
    }
    Ok(())
}
